//! Relays: a CONNECT that lands on another node than the one that issued its ticket is carried to
//! that one, so that workers and nodes can sit behind plain TCP load balancers.
//!
//! ```text
//! sidecar ══ CONNECT ══ the node that it landed on ══ Relay (gRPC) ══ the entry node ══ client
//! ```
//!
//! One hop, never two: whoever gets a `Relay` judges the ticket itself or refuses it. Only the process
//! that issued a ticket judges it, so a relaying node knows nothing of tickets but whose they are. It
//! asks only nodes that the catalog knows, and a source whose tickets were refused too often is not
//! served for a while ([`sources`]).
//!
//! [`stream`] is the byte stream over frames that both nodes have. The connection between the nodes is
//! one of its own, so that no relay ever stands in front of Raft or of a message for a sidecar.

mod delivery;
mod sources;
mod stream;
#[cfg(test)]
mod tests;

pub(crate) use delivery::{AttemptId, DeliveryState, Rejection};
pub(crate) use sources::Sources;
pub(crate) use stream::{Frames, Outgoing, RelayWindow, Relayed, outgoing};

use crate::io::prefixed::ByteStream;
use crate::timeouts;
use bytes::BytesMut;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use pontoon_net::socket::ResetLatch;
use pontoon_proto::peer::relay_frame::Frame;
use pontoon_proto::peer::{RelayAnswer, RelayFrame, RelayOpen};
use pontoon_raft::group::network::Unreachable;
use std::io;
use std::time::Duration;
use stream::{DATA_MAX, DATA_USUAL, Reading, Writing, frame};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

/// How many relays one node carries at once; at about 50 KiB each when idle, 800 MiB.
pub(crate) const CARRIED_MAX: usize = 16_384;

/// How long a worker may go on with a tunnel that its entry node has left: it may have more to say than is taken, or
/// not have noticed.
const LEFT_MAX: Duration = Duration::from_secs(60);

/// How long the bytes that a sidecar sent before its connection broke may take to reach the entry node.
const LAST_BYTES_WITHIN: Duration = Duration::from_millis(400);

/// How an attempt to relay came out, for the metric.
pub(crate) const RESULTS: [&str; 5] = ["ok", "refused", "unreachable", "unknown_node", "limited"];

/// Why a CONNECT was not relayed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NotRelayed {
    /// The node that issued the ticket refused it, for this reason.
    #[error("the ticket was rejected: {0}")]
    Refused(String),
    /// That node can't be reached, and has surely seen nothing.
    #[error("the node that issued the ticket is unreachable: {0}")]
    Unreachable(String),
    /// That node gave no answer.
    #[error("the node that issued the ticket did not respond: {0}")]
    Silent(String),
}

impl NotRelayed {
    /// Its label among [`RESULTS`].
    pub(crate) fn label(&self) -> &'static str {
        match self {
            NotRelayed::Refused(_) => "refused",
            NotRelayed::Unreachable(_) | NotRelayed::Silent(_) => "unreachable",
        }
    }
}

/// Presents a CONNECT to the node that issued its ticket. `call` opens the stream of frames to that node.
pub(crate) async fn open(
    call: impl FnOnce(
        RelayOpen,
        mpsc::Receiver<RelayFrame>,
    ) -> BoxFuture<'static, Result<Frames, Unreachable>>,
    mut open: RelayOpen,
    room: RelayWindow,
) -> Result<Relayed, NotRelayed> {
    open.window = room.frames();
    let (outgoing, sent) = outgoing();
    let answered = timeout(timeouts::RELAY_OPEN, async {
        let mut frames = call(open, sent).await.map_err(|error| match error.unsent {
            true => NotRelayed::Unreachable(error.cause),
            false => NotRelayed::Silent(error.cause),
        })?;
        let silent = |cause: &str| Err(NotRelayed::Silent(cause.to_owned()));
        match frames.next().await {
            Some(Ok(RelayFrame {
                frame: Some(Frame::Answer(answer)),
            })) => Ok((answer, frames)),
            Some(Ok(_)) => silent("its first frame is not a response"),
            Some(Err(status)) => silent(status.message()),
            None => silent("the stream ended"),
        }
    });
    match answered.await {
        Ok(Ok((answer, frames))) if answer.refused.is_empty() => {
            Ok(Relayed::new(frames, outgoing, answer.window, room))
        }
        Ok(Ok((answer, _))) => Err(NotRelayed::Refused(answer.refused)),
        Ok(Err(cause)) => Err(cause),
        Err(_) => Err(NotRelayed::Silent("timed out".to_owned())),
    }
}

/// The entry node's side: what the other node sends becomes a byte stream if `judge` finds its CONNECT
/// good, and what it gets is given back. `judge` gives who takes the stream, or why it is refused.
pub(crate) fn answer<T>(
    frames: Frames,
    judged: Result<T, &str>,
    (theirs, ours): (u32, RelayWindow),
    take: impl FnOnce(T, Relayed),
) -> Frames {
    let (outgoing, answers) = outgoing_frames();
    let refused = judged.as_ref().err().map_or("", |refused| refused);
    say_answer(&outgoing, refused.to_owned(), false, &ours);
    if let Ok(judged) = judged {
        take(judged, Relayed::new(frames, outgoing, theirs, ours));
    }
    answers
}

/// The queue of frames for the other node, with its end as the answer to a call.
pub(crate) fn outgoing_frames() -> (Outgoing, Frames) {
    let (outgoing, sent) = outgoing();
    (outgoing, ReceiverStream::new(sent).map(Ok).boxed())
}

/// Says the first frame of whoever was called.
pub(crate) fn say_answer(outgoing: &Outgoing, refused: String, no_way: bool, ours: &RelayWindow) {
    let answer = RelayAnswer {
        refused,
        window: ours.frames(),
        no_way,
    };
    let _or_gone = outgoing.try_send(frame(Frame::Answer(answer)));
}

/// How a relay ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum End {
    /// Both sides had finished.
    Finished,
    /// The connection of the sidecar broke.
    SidecarBroke,
    /// The entry node broke it, or can't be reached any more.
    EntryBroke,
    /// This node stops.
    NodeStopping,
}

impl End {
    /// All of them, for metrics that exist from the start.
    pub(crate) const ALL: [End; 4] = [
        End::Finished,
        End::SidecarBroke,
        End::EntryBroke,
        End::NodeStopping,
    ];

    /// The label on the metric and in the log.
    pub(crate) fn label(self) -> &'static str {
        match self {
            End::Finished => "finished",
            End::SidecarBroke => "sidecar_broke",
            End::EntryBroke => "entry_broke",
            End::NodeStopping => "node_stopping",
        }
    }
}

/// The labels of all ends.
pub(crate) fn ends() -> [&'static str; 4] {
    End::ALL.map(End::label)
}

/// What a relay carried, and how it ended.
#[derive(Debug)]
pub(crate) struct Carried {
    pub(crate) end: End,
    /// The error that ended it.
    pub(crate) text: String,
    pub(crate) to_worker: u64,
    pub(crate) from_worker: u64,
}

/// Carries until both sides have finished, one breaks, or `stop`. The other node sees a reset when it
/// was one; resetting the sidecar's connection is the caller's, who has its socket.
pub(crate) async fn carry(
    sidecar: &mut impl ByteStream,
    relayed: Relayed,
    stop: &CancellationToken,
) -> Carried {
    let (mut to_worker, mut from_worker) = (0, 0);
    let over = relayed.over();
    let left = async {
        over.cancelled().await;
        sleep(LEFT_MAX).await;
    };
    let (mut above, mut below) = (relayed, sidecar);
    let ended = {
        let (read_below, write_below) = split(&mut below);
        let (reset, all_read) = (ResetLatch::default(), CancellationToken::new());
        let up = async {
            let _when_done = all_read.drop_guard_ref();
            ascend(read_below, &mut above.writing, &mut from_worker, &reset).await
        };
        let down = async {
            let ended = descend(&mut above.reading, write_below, &mut to_worker).await;
            if let Err((Broke::Writing, error)) = &ended {
                // The sidecar may have sent a response before it closed.
                reset.write_failed(error);
                let _or_late = tokio::time::timeout(LAST_BYTES_WITHIN, all_read.cancelled()).await;
            }
            ended
        };
        let both = async {
            // The first that breaks ends both.
            let up = async { up.await.map_err(|(at, error)| (at.going_up(), error)) };
            let down = async { down.await.map_err(|(at, error)| (at.going_down(), error)) };
            tokio::try_join!(up, down)
        };
        tokio::select! {
            both = both => both.map(drop),
            () = stop.cancelled() => Err((End::NodeStopping, io::ErrorKind::Interrupted.into())),
            () = left => Err((End::EntryBroke, io::ErrorKind::TimedOut.into())),
        }
    };
    let (end, text) = match ended {
        Ok(()) => (End::Finished, String::new()),
        Err((end, error)) => {
            match end {
                End::SidecarBroke => above.reset_after_data(LAST_BYTES_WITHIN).await,
                _ => above.reset(),
            }
            (end, error.to_string())
        }
    };
    Carried {
        end,
        text,
        to_worker,
        from_worker,
    }
}

/// Which end of a flow broke.
enum Broke {
    Reading,
    Writing,
}

impl Broke {
    /// Of a flow from the sidecar to the entry node.
    fn going_up(self) -> End {
        match self {
            Broke::Reading => End::SidecarBroke,
            Broke::Writing => End::EntryBroke,
        }
    }

    /// Of a flow from the entry node to the sidecar.
    fn going_down(self) -> End {
        match self {
            Broke::Reading => End::EntryBroke,
            Broke::Writing => End::SidecarBroke,
        }
    }
}

/// Moves bytes from the sidecar to the entry node until their end, and passes that on; counts them.
async fn ascend(
    mut from: impl AsyncRead + Unpin,
    to: &mut Writing,
    moved: &mut u64,
    reset: &ResetLatch,
) -> Result<(), (Broke, io::Error)> {
    let (mut buffer, mut room) = (BytesMut::new(), DATA_USUAL);
    loop {
        buffer.reserve(room);
        let mut piece = (&mut from).take(DATA_MAX as u64);
        let n = piece.read_buf(&mut buffer).await;
        let n = n.map_err(|error| (Broke::Reading, error))?;
        if n == 0 {
            reset.check_eof().map_err(|error| (Broke::Reading, error))?;
            to.finish();
            return Ok(());
        }
        let sent = to.send(buffer.split().freeze()).await;
        sent.map_err(|error| (Broke::Writing, error))?;
        *moved += n as u64;
        room = if n >= room {
            (n * 2).min(DATA_MAX)
        } else {
            room
        };
    }
}

/// Moves them the other way.
async fn descend(
    from: &mut Reading,
    mut to: impl AsyncWrite + Unpin,
    moved: &mut u64,
) -> Result<(), (Broke, io::Error)> {
    let writing = |error| (Broke::Writing, error);
    let reading = |error| (Broke::Reading, error);
    while let Some(piece) = from.next().await.map_err(reading)? {
        to.write_all(&piece).await.map_err(writing)?;
        to.flush().await.map_err(writing)?;
        *moved += piece.len() as u64;
    }
    to.shutdown().await.map_err(writing)
}
