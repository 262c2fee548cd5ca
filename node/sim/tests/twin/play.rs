//! Plays one side of a call, and records what that side observes.

use super::draw::{Body, Conversation, Cue, End, Group, Protocol};
use super::wire::{Receiver, Sender};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// The header with the numbers of a call's group and of the call, in both directions.
const CALL: &str = "x-call";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    Client,
    Server,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId {
    pub group: usize,
    pub number: usize,
}

/// One side's view of the direction that it receives.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Observed {
    /// The path or the status, and the header [`CALL`].
    pub head: Option<(String, Option<CallId>)>,
    pub bytes: usize,
    /// A byte differs from the one that was sent at its position.
    pub is_corrupt: bool,
    pub grpc_status: Option<HeaderValue>,
    pub ending: Ending,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ending {
    #[default]
    Open,
    Complete,
    Broken,
    /// This side has aborted the call.
    Left,
}

pub type Observations = BTreeMap<(CallId, Side), Observed>;

/// The state that both sides of one run share.
pub struct Run {
    pub talk: Conversation,
    pub observations: Mutex<Observations>,
    pub last_group: CancellationToken,
}

/// The path or status of a message, its headers and its body.
pub type Incoming<'a> = (String, HeaderMap, Receiver<'a>);

impl CallId {
    pub fn of(headers: &HeaderMap) -> Option<Self> {
        let (group, number) = headers.get(CALL)?.to_str().ok()?.split_once('.')?;
        Some(Self {
            group: group.parse().ok()?,
            number: number.parse().ok()?,
        })
    }
}

impl Run {
    pub fn new(talk: Conversation) -> Arc<Self> {
        Arc::new(Self {
            talk,
            observations: Mutex::default(),
            last_group: CancellationToken::new(),
        })
    }

    pub fn group(&self, call: CallId) -> &Group {
        &self.talk.groups[call.group]
    }

    /// The headers that precede a body.
    pub fn headers(&self, call: CallId, body: &Body, is_http2: bool) -> HeaderMap {
        let mut headers = HeaderMap::new();
        let mut add = |name, value: &str| headers.insert(name, value.parse().expect("a value"));
        add(CALL, &format!("{}.{}", call.group, call.number));
        match self.talk.protocol {
            Protocol::Grpc => add("content-type", "application/grpc"),
            Protocol::Http => add("content-type", "application/json"),
            Protocol::Upgrade if is_http2 => None,
            Protocol::Upgrade => add("connection", "upgrade").or(add("upgrade", "websocket")),
        };
        if body.has_length {
            let length = body.content(call.number).len();
            add("content-length", &length.to_string());
        } else if !is_http2 && self.talk.protocol == Protocol::Http {
            add("transfer-encoding", "chunked");
        }
        headers
    }

    /// Plays both directions. `sender` is awaited when this side begins to write. Returns whether both have ended cleanly.
    pub async fn play<'a>(
        &self,
        (call, side): (CallId, Side),
        sender: impl Future<Output = Option<Sender<'a>>>,
        receiver: impl Future<Output = Option<Incoming<'a>>>,
    ) -> bool {
        let group = self.group(call);
        let (own, other) = match side {
            Side::Client => (&group.request, &group.response),
            Side::Server => (&group.response, &group.request),
        };
        let player = Player {
            run: self,
            call,
            side,
            all_bytes: CancellationToken::new(),
            other_end: CancellationToken::new(),
            own_end: CancellationToken::new(),
        };
        let read = async {
            let is_complete = player.read(other, receiver).await.is_some();
            player.observe(|observed| {
                observed.ending = [Ending::Broken, Ending::Complete][usize::from(is_complete)];
            });
            player.all_bytes.cancel();
            player.other_end.cancel();
            Ok(is_complete)
        };
        let write = async {
            let is_written = player.write(own, sender).await.is_some();
            player.own_end.cancel();
            (own.end == End::Finish).then_some(is_written).ok_or(())
        };
        let both = tokio::try_join!(biased; read, write);
        player.observe(|observed| {
            if observed.ending == Ending::Open {
                observed.ending = Ending::Left;
            }
        });
        both == Ok((true, true))
    }
}

struct Player<'a> {
    run: &'a Run,
    call: CallId,
    side: Side,
    all_bytes: CancellationToken,
    other_end: CancellationToken,
    own_end: CancellationToken,
}

impl Player<'_> {
    fn observe(&self, change: impl FnOnce(&mut Observed)) {
        let mut observations = self.run.observations.lock();
        change(observations.entry((self.call, self.side)).or_default());
    }

    async fn wait_for(&self, cue: Cue) {
        match cue {
            Cue::Nothing => {}
            Cue::Pause(pause) => sleep(pause).await,
            Cue::AllBytes => self.all_bytes.cancelled().await,
            Cue::OtherEnd => self.other_end.cancelled().await,
            Cue::OwnEnd => self.own_end.cancelled().await,
            Cue::Never => std::future::pending().await,
            Cue::LastGroup => self.run.last_group.cancelled().await,
        }
    }

    async fn write(
        &self,
        body: &Body,
        sender: impl Future<Output = Option<Sender<'_>>>,
    ) -> Option<()> {
        self.wait_for(body.write_after).await;
        let mut sender = sender.await?;
        let mut content = body.content(self.call.number);
        while !content.is_empty() {
            let message = content.split_to(body.size.min(content.len()));
            sender.send(message).await?;
        }
        self.wait_for(body.end_after).await;
        match body.end {
            End::Abort => {
                sender.abort(body.messages > 0).await;
                return None;
            }
            End::Close => return None,
            End::Finish | End::FinishAndLeave => {}
        }
        let status = (
            http::HeaderName::from_static("grpc-status"),
            (self.call.number % 2 * 3).into(),
        );
        let trailers = body.has_trailers.then(|| HeaderMap::from_iter([status]));
        sender.finish(trailers).await
    }

    async fn read(
        &self,
        body: &Body,
        receiver: impl Future<Output = Option<Incoming<'_>>>,
    ) -> Option<()> {
        self.observe(|_| {});
        let (target, headers, mut receiver) = receiver.await?;
        self.observe(|observed| observed.head = Some((target, CallId::of(&headers))));
        self.wait_for(body.read_after).await;
        let mut expected: Bytes = body.content(self.call.number);
        loop {
            let data = receiver.receive().await?;
            if data.is_empty() {
                break;
            }
            let is_corrupt = expected.split_to(data.len().min(expected.len())) != data;
            self.observe(|observed| {
                observed.bytes += data.len();
                observed.is_corrupt |= is_corrupt;
            });
            if expected.is_empty() {
                self.all_bytes.cancel();
            }
        }
        let trailers = receiver.trailers().await.unwrap_or(headers);
        self.observe(|observed| observed.grpc_status = trailers.get("grpc-status").cloned());
        Some(())
    }
}
