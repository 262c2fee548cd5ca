//! Draws a legal conversation between a client and a server, whose outcome doesn't depend on timing.

use bytes::Bytes;
use pontoon_host::Host;
use pontoon_sim::secs;
use std::sync::LazyLock;
use std::time::Duration;

/// The sizes of real messages: a token, 20 ms and 100 ms of audio, both sides of HTTP/2's default frame and window, an image as
/// bytes and as floats, gRPC's largest message, and a recording.
const SIZES: [usize; 13] = [
    1,
    20,
    640,
    3_200,
    16_384,
    16_385,
    65_535,
    65_536,
    150_528,
    602_112,
    1_000_000,
    4 << 20,
    10_000_000,
];

/// The limits of one direction of a group, which keep a seed fast.
const BYTES_MAX: usize = 12 << 20;
const MESSAGES_MAX: usize = 1_000;

/// HTTP/2's default window, which Node.js and Python's h2 keep.
const DEFAULT_WINDOW: u32 = 65_535;

/// A connection window that its streams can't use up, like those of gRPC's libraries.
pub const AMPLE_WINDOW: u32 = 1 << 30;

/// Letters with a prime period, so that lost, repeated and reordered chunks show.
static LETTERS: LazyLock<Bytes> = LazyLock::new(|| {
    let random = Host::new(0);
    let period = Vec::from_iter((0..10_007).map(|_| b'a' + (random.random() % 26) as u8));
    period.repeat(BYTES_MAX / period.len() + 2).into()
});

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// A request, and then its response. Either side may pause.
    Exchange,
    /// Both directions at the same time.
    Duplex,
    /// The server ends its direction first, and then reads.
    HalfClose,
    /// Many large calls wait for few slots.
    Batch,
    /// Calls stream tiny messages while they wait for the only slot.
    Tokens,
    /// Responses stay unread until other calls have ended.
    UnreadResponses,
    /// The same for requests.
    UnreadRequests,
    /// An unread request uses up the server's connection window, while another client calls.
    FullConnection,
    /// A server's first calls exceed its limit of streams.
    Burst,
    /// Many calls are cancelled immediately, while another continues on their connection.
    Cancellations,
    /// More consecutive calls than the server takes on one HTTP/2 connection.
    Churn,
    /// The server responds without reading the request, and the client reads only after it has written.
    EarlyResponse,
    /// The server fails directly after its last byte.
    ServerFails,
    /// The same for the client.
    ClientFails,
}

/// Consecutive seeds have consecutive shapes.
pub const SHAPES: [Shape; 14] = [
    Shape::Exchange,
    Shape::Duplex,
    Shape::HalfClose,
    Shape::Batch,
    Shape::Tokens,
    Shape::UnreadResponses,
    Shape::UnreadRequests,
    Shape::FullConnection,
    Shape::Burst,
    Shape::Cancellations,
    Shape::Churn,
    Shape::EarlyResponse,
    Shape::ServerFails,
    Shape::ClientFails,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Grpc,
    Http,
    /// Raw bytes after an HTTP/1.1 upgrade or an extended CONNECT.
    Upgrade,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Sessions,
    Stateless,
    /// Stateless, and routed by the model in the body.
    Routed,
}

/// The client's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry {
    OnlyNode,
    /// The sidecar reaches it only through another node.
    Relayed,
    /// It is in another region than the worker.
    Remote,
}

#[derive(Clone, Debug)]
pub struct Conversation {
    pub shape: Shape,
    pub protocol: Protocol,
    pub mode: Mode,
    pub slots: usize,
    pub entry: Entry,
    pub uses_connect: bool,
    pub sidecar_flags: &'static [&'static str],
    /// The node's `limits.window_bytes`.
    pub window_budget: i64,
    pub client: ClientSettings,
    pub server: ServerSettings,
    pub groups: Vec<Group>,
}

#[derive(Clone, Copy, Debug)]
pub struct ClientSettings {
    pub is_http2: bool,
    /// The number of HTTP/2 connections. Over HTTP/1.1, each concurrent call has one.
    pub connections: usize,
    pub window: u32,
}

#[derive(Clone, Copy, Debug)]
pub struct ServerSettings {
    /// It supports HTTP/2 besides HTTP/1.1.
    pub has_http2: bool,
    /// It closes a connection that exceeds this limit, as grpclib does.
    pub streams: u32,
    pub window: u32,
    pub connection_window: u32,
    /// It closes an HTTP/2 connection instead of responding to a further call, as Hypercorn does.
    pub calls_per_connection: usize,
}

/// Calls that behave alike.
#[derive(Clone, Copy, Debug)]
pub struct Group {
    pub calls: usize,
    pub concurrency: usize,
    pub delay: Duration,
    /// Another client makes them.
    pub has_own_connection: bool,
    /// False if the outcome depends on timing.
    pub is_compared: bool,
    pub status: u16,
    pub request: Body,
    pub response: Body,
}

/// One direction of a call.
#[derive(Clone, Copy, Debug)]
pub struct Body {
    pub messages: usize,
    pub size: usize,
    pub has_length: bool,
    pub has_trailers: bool,
    pub is_json: bool,
    pub write_after: Cue,
    pub read_after: Cue,
    pub end_after: Cue,
    pub end: End,
}

/// An event that one side of a call waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cue {
    Nothing,
    Pause(Duration),
    /// It has received all bytes of the other direction.
    AllBytes,
    /// It has seen the other direction end.
    OtherEnd,
    /// It has stopped writing.
    OwnEnd,
    Never,
    /// All calls of the last group have ended.
    LastGroup,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    Finish,
    /// A reset of the HTTP/2 stream, or a close of any other connection.
    Abort,
    /// A server closes its HTTP/2 connection.
    Close,
    /// A complete body, after which that side reads nothing more.
    FinishAndLeave,
}

impl Body {
    const fn of(messages: usize, size: usize) -> Self {
        Self {
            messages,
            size,
            has_length: false,
            has_trailers: false,
            is_json: false,
            write_after: Cue::Nothing,
            read_after: Cue::Nothing,
            end_after: Cue::Nothing,
            end: End::Finish,
        }
    }

    /// The bytes of the call with this number.
    pub fn content(&self, call: usize) -> Bytes {
        let letters = LETTERS.slice(call..call + self.messages * self.size);
        if !self.is_json {
            return letters;
        }
        [br#"{"model":"m","input":""#, &letters[..], br#""}"#]
            .concat()
            .into()
    }
}

impl Group {
    /// Concurrent calls whose responses follow their requests.
    fn of(calls: usize, request: Body, response: Body) -> Self {
        Self {
            calls,
            concurrency: calls,
            delay: Duration::ZERO,
            has_own_connection: false,
            is_compared: true,
            status: 200,
            request,
            response: Body {
                write_after: Cue::OtherEnd,
                ..response
            },
        }
    }

    /// A few ordinary calls, which must not suffer from earlier ones.
    fn bystanders(has_own_connection: bool) -> Self {
        Self {
            concurrency: 1,
            delay: secs(4),
            has_own_connection,
            ..Self::of(2, Body::of(1, 150_528), Body::of(1, 150_528))
        }
    }
}

struct Draw(Host);

impl Draw {
    fn one_of<T: Copy>(&self, choices: &[T]) -> T {
        choices[(self.0.random() % choices.len() as u64) as usize]
    }

    fn flag(&self) -> bool {
        self.one_of(&[false, true])
    }

    fn body(&self, calls: usize) -> Body {
        let size = self.one_of(&SIZES).min(BYTES_MAX / calls);
        let most = (BYTES_MAX / calls / size).min(MESSAGES_MAX / calls).max(1);
        Body {
            has_length: self.flag(),
            read_after: self.pause(),
            ..Body::of(self.one_of(&[1, 1, 3, 30, 1_000]).min(most), size)
        }
    }

    /// Pauses are shorter than the 25 s for which an HTTP/1.1 client may stall (C-FWD-7).
    fn pause(&self) -> Cue {
        match self.one_of(&[0, 0, 0, 2, 11]) {
            0 => Cue::Nothing,
            seconds => Cue::Pause(secs(seconds)),
        }
    }

    /// The settings that every shape starts from.
    fn settings(&self, shape: Shape) -> Conversation {
        use Protocol::{Grpc, Http, Upgrade};
        let protocol = self.one_of(match shape {
            Shape::HalfClose => &[Upgrade, Upgrade, Http],
            Shape::Batch | Shape::Tokens | Shape::Cancellations | Shape::EarlyResponse => {
                &[Grpc, Http]
            }
            Shape::UnreadResponses | Shape::UnreadRequests => &[Grpc, Grpc, Http, Upgrade],
            Shape::FullConnection | Shape::Burst => &[Grpc, Grpc, Http],
            Shape::Churn => &[Http],
            Shape::ServerFails => &[Grpc, Http, Http, Upgrade],
            Shape::Exchange | Shape::Duplex | Shape::ClientFails => &[Grpc, Http, Upgrade],
        });
        let windows = [
            DEFAULT_WINDOW,
            DEFAULT_WINDOW,
            DEFAULT_WINDOW,
            1 << 20,
            4 << 20,
        ];
        Conversation {
            shape,
            protocol,
            mode: self.one_of(&[Mode::Sessions, Mode::Stateless]),
            slots: 2_000,
            entry: self.one_of(&[
                Entry::OnlyNode,
                Entry::OnlyNode,
                Entry::Relayed,
                Entry::Remote,
            ]),
            uses_connect: self.one_of(&[false, false, true]),
            sidecar_flags: &[],
            window_budget: self.one_of(&[16 << 20, 256 << 20]),
            client: ClientSettings {
                is_http2: protocol == Grpc || self.flag(),
                connections: self.one_of(&[1, 1, 2, 8]),
                window: self.one_of(&windows),
            },
            server: ServerSettings {
                has_http2: protocol == Grpc || self.flag(),
                streams: 10_000,
                window: self.one_of(&windows),
                connection_window: AMPLE_WINDOW,
                calls_per_connection: usize::MAX,
            },
            groups: Vec::new(),
        }
    }

    fn groups(&self, talk: &mut Conversation) -> Vec<Group> {
        let is_multiplexed = talk.protocol == Protocol::Grpc;
        let calls = self.one_of(&[1, 1, 2, 5, 20, 70, if is_multiplexed { 400 } else { 100 }]);
        let mut group = Group::of(calls, self.body(calls), self.body(calls));
        match talk.shape {
            Shape::Exchange => {
                group.status = self.one_of(&[200, 200, 201, 400, 404]);
                if talk.protocol == Protocol::Http && self.flag() {
                    talk.mode = Mode::Routed;
                }
                if talk.mode != Mode::Sessions && self.flag() {
                    talk.slots = calls.div_ceil(4);
                }
            }
            Shape::Duplex => group.response.write_after = Cue::Nothing,
            Shape::HalfClose => {
                group.response.write_after = Cue::Nothing;
                group.request.write_after = Cue::OtherEnd;
            }
            Shape::Batch => {
                let (calls, size) = self.one_of(&[(80, 602_112), (150, 150_528), (1_000, 20_000)]);
                let is_routed = talk.protocol == Protocol::Http && self.flag();
                talk.mode = [Mode::Stateless, Mode::Routed][usize::from(is_routed)];
                talk.slots = self.one_of(&[1, 4, 16]);
                talk.client.is_http2 = true;
                talk.client.connections = 1;
                group = Group::of(calls, Body::of(1, size), Body::of(1, 4_000));
            }
            Shape::Tokens => {
                talk.mode = Mode::Stateless;
                talk.slots = 1;
                talk.client.is_http2 = true;
                talk.client.connections = 1;
                let mut first = Group::of(1, Body::of(1, 20), Body::of(1, 20));
                first.request.end_after = Cue::Pause(secs(5));
                group = Group::of(36, Body::of(2_000, 20), Body::of(1, 20));
                group.delay = secs(1);
                return vec![first, group];
            }
            Shape::UnreadResponses | Shape::UnreadRequests => {
                let (calls, size) =
                    self.one_of(&[(1, 10_000_000), (70, 1_000_000), (100, 400_000)]);
                let unread = Body {
                    read_after: Cue::LastGroup,
                    ..Body::of(1, size)
                };
                talk.client.connections = 1;
                group = match talk.shape {
                    Shape::UnreadResponses => Group::of(calls, Body::of(1, 20), unread),
                    _ => Group::of(calls, unread, Body::of(1, 20)),
                };
                return vec![group, Group::bystanders(self.flag())];
            }
            Shape::FullConnection => {
                let (window, calls, size) = self.one_of(&[
                    (4 << 20, 1, 10_000_000),
                    (DEFAULT_WINDOW, 1, 65_536),
                    (DEFAULT_WINDOW, 30, 3_200),
                ]);
                talk.server.has_http2 = true;
                talk.server.window = window;
                talk.server.connection_window = window;
                group = Group::of(calls, Body::of(1, size), Body::of(1, 20));
                group.request.read_after = Cue::LastGroup;
                return vec![group, Group::bystanders(true)];
            }
            Shape::Burst => {
                let (streams, calls) = self.one_of(&[(1, 5), (4, 20), (100, 300)]);
                talk.client.is_http2 = true;
                talk.server.has_http2 = true;
                talk.server.streams = streams;
                talk.sidecar_flags = self.one_of(&[
                    &[][..],
                    &["--health", "tcp"],
                    &["--grpc-worker", "127.0.0.2:8001"],
                ]);
                group = Group::of(calls, Body::of(1, 640), Body::of(1, 640));
                group.request.read_after = Cue::Pause(secs(1));
            }
            Shape::Cancellations => {
                talk.client.is_http2 = true;
                talk.client.connections = 1;
                let mut lasting = Group::of(1, Body::of(1, 20), Body::of(1, 20));
                lasting.request.end_after = Cue::LastGroup;
                group = Group::of(self.one_of(&[60, 100]), Body::of(0, 1), Body::of(1, 20));
                group.request.end = End::Abort;
                group.is_compared = false;
                group.delay = secs(2);
                return vec![lasting, group, Group::bystanders(false)];
            }
            Shape::Churn => {
                talk.entry = Entry::OnlyNode;
                talk.client.is_http2 = false;
                talk.server.has_http2 = true;
                talk.server.calls_per_connection = 1_000;
                group = Group::of(1_010, Body::of(1, 20), Body::of(1, 20));
                group.concurrency = 1;
            }
            Shape::EarlyResponse => {
                talk.client.is_http2 = true;
                talk.server.has_http2 = true;
                group.request.read_after = Cue::Never;
                group.response = Body {
                    read_after: Cue::OwnEnd,
                    end: End::FinishAndLeave,
                    ..Body::of(1, self.one_of(&[20, 16_384]))
                };
                group.status = 413;
            }
            Shape::ServerFails if talk.protocol == Protocol::Grpc && self.flag() => {
                group.calls = 1;
                group.concurrency = 1;
                // The client's last frames would turn an immediate close into a reset, which loses unsent bytes.
                group.response.end_after = Cue::Pause(secs(1));
                group.response.end = End::Close;
            }
            Shape::ServerFails => {
                group.response.end = End::Abort;
                group.response.has_length = false;
                // A worker that fails many calls in a row is ejected (C-EJE-1).
                group.calls = calls.min(4);
                group.concurrency = group.calls;
            }
            Shape::ClientFails => {
                // The response shows that the call has reached the server.
                group.response = Body {
                    end_after: Cue::OtherEnd,
                    ..Body::of(1, 20)
                };
                if talk.protocol != Protocol::Upgrade {
                    group.request = Body::of(self.one_of(&[1, 3]), self.one_of(&[20, 3_200]));
                }
                group.request.write_after = Cue::AllBytes;
                group.request.end = End::Abort;
            }
        }
        vec![group]
    }
}

/// The conversation of a seed. It has a generator of its own, so that no change of the product alters it.
pub fn conversation(seed: u64) -> Conversation {
    let draw = Draw(Host::new(seed));
    let mut talk = draw.settings(SHAPES[seed as usize % SHAPES.len()]);
    talk.groups = draw.groups(&mut talk);
    for group in &mut talk.groups {
        group.request.is_json = talk.mode == Mode::Routed;
        if talk.protocol != Protocol::Http {
            group.status = 200;
            group.request.has_length = false;
            group.response.has_length = false;
        }
        group.response.has_trailers = talk.protocol == Protocol::Grpc;
    }
    talk
}
