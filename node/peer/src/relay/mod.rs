//! Relays a tunnel between two nodes, if a sidecar's CONNECT arrives at another node than the one that issued its ticket:
//! presents the CONNECT to the issuer, and copies bytes both ways. This lets workers and nodes sit behind plain TCP load
//! balancers.
//!
//! ```text
//! sidecar ══ CONNECT ══ relaying node ══ Relay (gRPC) ══ entry node ══ client
//! ```
//!
//! There is only one hop: a node that receives a `Relay` validates the ticket itself or rejects it. Only the issuing process
//! can validate a ticket, so the relaying node reads nothing from it but the issuer. It contacts only nodes in the catalog, and
//! rate-limits source addresses whose tickets are rejected too often ([`sources`]).
//!
//! [`stream`] implements the byte stream over frames, for both nodes. Relays have their own connection between the nodes, so
//! that they never delay Raft or a message for a sidecar.

mod delivery;
mod sources;
mod stream;
#[cfg(test)]
mod tests;

pub use delivery::{AttemptId, DeliveryState, Rejection};
pub use sources::Sources;
pub use stream::{Frames, Outgoing, RelayWindow, Relayed, outgoing};

use bytes::BytesMut;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use pontoon_net::io::prefixed::ByteStream;
use pontoon_net::socket::ResetLatch;
use pontoon_proto::peer::relay_frame::Frame;
use pontoon_proto::peer::{RelayAnswer, RelayFrame, RelayOpen};
use pontoon_raft::group::network::Unreachable;
use std::io;
use std::time::Duration;
use stream::{DATA_MAX, DATA_USUAL, ReadHalf, WriteHalf, frame};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

/// How long a relaying node waits for the entry node to validate a ticket.
pub const RELAY_OPEN: Duration = Duration::from_millis(1500);

/// The maximum number of concurrent relays per node. At about 50 KiB per idle relay, that is 800 MiB.
pub const RELAYS_MAX: usize = 16_384;

/// How long a relay stays open after the entry node has left it. The worker may still have data to send, or may not have
/// noticed.
const LEFT_MAX: Duration = Duration::from_secs(60);

/// How long the bytes that a sidecar sent before its connection broke may take to reach the entry node.
const LAST_BYTES_WITHIN: Duration = Duration::from_millis(400);

/// The metric labels for the result of a relay attempt.
pub const RESULTS: [&str; 5] = ["ok", "refused", "unreachable", "unknown_node", "limited"];

/// Why a CONNECT was not relayed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotRelayed {
    /// The issuing node rejected the ticket, for this reason.
    #[error("the ticket was rejected: {0}")]
    Rejected(String),
    /// The issuing node is unreachable, and has certainly received nothing.
    #[error("the node that issued the ticket is unreachable: {0}")]
    Unreachable(String),
    /// The issuing node did not respond.
    #[error("the node that issued the ticket did not respond: {0}")]
    Unresponsive(String),
}

impl NotRelayed {
    /// Its label among [`RESULTS`].
    pub fn label(&self) -> &'static str {
        match self {
            NotRelayed::Rejected(_) => "refused",
            NotRelayed::Unreachable(_) | NotRelayed::Unresponsive(_) => "unreachable",
        }
    }
}

/// Presents a CONNECT to the node that issued its ticket. `call` opens the stream of frames to that node.
pub async fn open(
    call: impl FnOnce(
        RelayOpen,
        mpsc::Receiver<RelayFrame>,
    ) -> BoxFuture<'static, Result<Frames, Unreachable>>,
    mut open: RelayOpen,
    room: RelayWindow,
) -> Result<Relayed, NotRelayed> {
    open.window = room.frames();
    let (outgoing, sent) = outgoing();
    let answered = timeout(RELAY_OPEN, async {
        let mut frames = call(open, sent).await.map_err(|error| {
            if error.unsent {
                NotRelayed::Unreachable(error.cause)
            } else {
                NotRelayed::Unresponsive(error.cause)
            }
        })?;
        let silent = |cause: &str| Err(NotRelayed::Unresponsive(cause.to_owned()));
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
        Ok(Ok((answer, _))) => Err(NotRelayed::Rejected(answer.refused)),
        Ok(Err(cause)) => Err(cause),
        Err(_) => Err(NotRelayed::Unresponsive("timed out".to_owned())),
    }
}

/// The entry node's side of a relay. Returns the frames to send to the relaying node.
///
/// `judged` is the result of validating the CONNECT: the stream's recipient, or the reason for the rejection. If it is `Ok`,
/// `take` gets the recipient and the byte stream.
pub fn answer<T>(
    frames: Frames,
    judged: Result<T, &str>,
    (theirs, ours): (u32, RelayWindow),
    take: impl FnOnce(T, Relayed),
) -> Frames {
    let (outgoing, answers) = outgoing_frames();
    let refused = judged.as_ref().err().map_or("", |refused| refused);
    send_first_frame(&outgoing, refused.to_owned(), false, &ours);
    if let Ok(judged) = judged {
        take(judged, Relayed::new(frames, outgoing, theirs, ours));
    }
    answers
}

/// Creates the queue of outgoing frames, with its receiver as a gRPC response stream.
pub fn outgoing_frames() -> (Outgoing, Frames) {
    let (outgoing, sent) = outgoing();
    (outgoing, ReceiverStream::new(sent).map(Ok).boxed())
}

/// Sends the first response frame. An empty `refused` accepts the relay.
pub fn send_first_frame(outgoing: &Outgoing, refused: String, no_way: bool, ours: &RelayWindow) {
    let answer = RelayAnswer {
        refused,
        window: ours.frames(),
        no_way,
    };
    let _or_gone = outgoing.try_send(frame(Frame::Answer(answer)));
}

/// How a relay ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum End {
    /// Both sides closed cleanly.
    Finished,
    /// The sidecar's connection broke.
    SidecarBroke,
    /// The entry node reset the relay, or became unreachable.
    EntryBroke,
    /// This node is shutting down.
    NodeStopping,
}

impl End {
    /// All variants, to register the metrics at startup.
    pub const ALL: [End; 4] = [
        End::Finished,
        End::SidecarBroke,
        End::EntryBroke,
        End::NodeStopping,
    ];

    /// The label on the metric and in the log.
    pub fn label(self) -> &'static str {
        match self {
            End::Finished => "finished",
            End::SidecarBroke => "sidecar_broke",
            End::EntryBroke => "entry_broke",
            End::NodeStopping => "node_stopping",
        }
    }
}

/// The labels of all ends.
pub fn ends() -> [&'static str; 4] {
    End::ALL.map(End::label)
}

/// The byte counts and the end of a finished relay.
#[derive(Debug)]
pub struct RelaySummary {
    /// The reason for its end.
    pub end: End,
    /// The error that ended it.
    pub text: String,
    /// The bytes sent to the worker.
    pub to_worker: u64,
    /// The bytes received from it.
    pub from_worker: u64,
}

/// Copies bytes in both directions until both sides have finished, one fails, or `stop` is cancelled. After a failure the other
/// node sees a reset. The caller owns the sidecar's socket, and must reset it.
pub async fn forward(
    sidecar: &mut impl ByteStream,
    relayed: Relayed,
    stop: &CancellationToken,
) -> RelaySummary {
    let mut to_worker = 0;
    let mut from_worker = 0;
    let over = relayed.over();
    let left = async {
        over.cancelled().await;
        sleep(LEFT_MAX).await;
    };
    let mut above = relayed;
    let mut below = sidecar;
    let ended = {
        let (read_below, write_below) = split(&mut below);
        let reset = ResetLatch::default();
        let all_read = CancellationToken::new();
        let up = async {
            let _when_done = all_read.drop_guard_ref();
            copy_to_entry(read_below, &mut above.writing, &mut from_worker, &reset).await
        };
        let down = async {
            let ended = copy_to_sidecar(&mut above.reading, write_below, &mut to_worker).await;
            if let Err((CopyFailure::Writing, error)) = &ended {
                // The sidecar may have sent a response before it closed.
                reset.write_failed(error);
                let _or_late = tokio::time::timeout(LAST_BYTES_WITHIN, all_read.cancelled()).await;
            }
            ended
        };
        let both = async {
            // An error in either direction ends both.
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
    RelaySummary {
        end,
        text,
        to_worker,
        from_worker,
    }
}

/// The operation that failed while copying in one direction.
enum CopyFailure {
    Reading,
    Writing,
}

impl CopyFailure {
    /// The relay's end after an error in the direction from the sidecar to the entry node.
    fn going_up(self) -> End {
        match self {
            CopyFailure::Reading => End::SidecarBroke,
            CopyFailure::Writing => End::EntryBroke,
        }
    }

    /// The relay's end after an error in the direction from the entry node to the sidecar.
    fn going_down(self) -> End {
        match self {
            CopyFailure::Reading => End::EntryBroke,
            CopyFailure::Writing => End::SidecarBroke,
        }
    }
}

/// Copies bytes from the sidecar to the entry node, counts them in `moved`, and forwards the EOF.
async fn copy_to_entry(
    mut from: impl AsyncRead + Unpin,
    to: &mut WriteHalf,
    moved: &mut u64,
    reset: &ResetLatch,
) -> Result<(), (CopyFailure, io::Error)> {
    let mut buffer = BytesMut::new();
    let mut room = DATA_USUAL;
    loop {
        buffer.reserve(room);
        let mut piece = (&mut from).take(DATA_MAX as u64);
        let n = piece.read_buf(&mut buffer).await;
        let n = n.map_err(|error| (CopyFailure::Reading, error))?;
        if n == 0 {
            reset
                .check_eof()
                .map_err(|error| (CopyFailure::Reading, error))?;
            to.finish();
            return Ok(());
        }
        let sent = to.send(buffer.split().freeze()).await;
        sent.map_err(|error| (CopyFailure::Writing, error))?;
        *moved += n as u64;
        room = if n >= room {
            (n * 2).min(DATA_MAX)
        } else {
            room
        };
    }
}

/// The same from the entry node to the sidecar.
async fn copy_to_sidecar(
    from: &mut ReadHalf,
    mut to: impl AsyncWrite + Unpin,
    moved: &mut u64,
) -> Result<(), (CopyFailure, io::Error)> {
    let writing = |error| (CopyFailure::Writing, error);
    let reading = |error| (CopyFailure::Reading, error);
    while let Some(piece) = from.next().await.map_err(reading)? {
        to.write_all(&piece).await.map_err(writing)?;
        to.flush().await.map_err(writing)?;
        *moved += piece.len() as u64;
    }
    to.shutdown().await.map_err(writing)
}
