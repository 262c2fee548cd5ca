//! A relayed tunnel as a flow-controlled byte stream over gRPC frames. Both nodes use it.
//!
//! A sender may have as many unacknowledged data frames as the receiver's [`RelayWindow`] allows, and a dedicated task reads
//! frames from the peer connection as they arrive. So a relay with a slow reader buffers a limited number of bytes, and doesn't
//! block other relays on that connection. A half-close is a frame; a stream that ends without one was reset.

use super::delivery::{DeliveryState, Rejection};
use bytes::{Buf as _, Bytes};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use pontoon_net::budget::BudgetReservation;
use pontoon_net::tasks;
use pontoon_proto::peer::relay_frame::Frame;
use pontoon_proto::peer::{RelayFinished, RelayFrame};
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::{CancellationToken, DropGuard, PollSemaphore};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

/// The maximum payload of a data frame, in bytes.
pub(super) const DATA_MAX: usize = 64 << 10;

/// The typical payload: one TLS record.
pub(super) const DATA_USUAL: usize = 16 << 10;

/// The default window in each direction, in data frames: 1 MiB.
pub(super) const WINDOW: usize = 64;

/// The additional frames per millisecond of round trip: 1 GB/s.
const WINDOW_PER_MS: usize = 64;

/// The maximum window: 128 MiB.
const WINDOW_MAX: usize = 8192;

/// The number of frames that are read before they are acknowledged.
const ACK_EVERY: u32 = WINDOW as u32 / 2;

/// The capacity of the send queue: a full window of data, two acknowledgements, the half-close and a response. So it never
/// fills up.
const OUTGOING: usize = WINDOW_MAX + 4;

/// Frames from the other node.
pub type Frames = BoxStream<'static, Result<RelayFrame, Status>>;

/// Frames for the other node.
pub type Outgoing = mpsc::Sender<RelayFrame>;

/// This node's receive window for one relay, in data frames.
#[derive(Debug)]
pub struct RelayWindow(BudgetReservation);

impl RelayWindow {
    /// Sizes the window for a round trip, as far as the memory budget for windows allows.
    pub fn over(distance: Option<Duration>) -> Self {
        let ms = distance.unwrap_or_default().as_millis() as usize;
        let more = (ms * WINDOW_PER_MS).min(WINDOW_MAX - WINDOW);
        let mut booked = BudgetReservation::default();
        booked.reserve(more * DATA_USUAL);
        Self(booked)
    }

    /// The window's size in frames.
    pub fn frames(&self) -> u32 {
        (WINDOW + self.0.bytes() / DATA_USUAL) as u32
    }
}

/// The two ends of the queue of frames for the other node.
pub fn outgoing() -> (Outgoing, mpsc::Receiver<RelayFrame>) {
    mpsc::channel(OUTGOING)
}

/// Wraps one kind of frame.
pub(super) fn frame(frame: Frame) -> RelayFrame {
    RelayFrame { frame: Some(frame) }
}

/// One relayed tunnel. Dropping it closes it cleanly, like a socket; [`Relayed::reset`] makes the other side see a reset.
pub struct Relayed {
    pub(super) reading: ReadHalf,
    pub(super) writing: WriteHalf,
    /// Cancelled when the incoming frame stream has ended.
    ended: CancellationToken,
    _window: RelayWindow,
    _listen: AbortOnDropHandle<()>,
}

/// The read half.
pub(super) struct ReadHalf {
    received: mpsc::Receiver<Received>,
    /// The reason why the incoming frame stream ended.
    broken: Broken,
    /// Received bytes that have not been read yet.
    rest: Bytes,
    at_end: bool,
    /// The number of frames read since the last acknowledgement.
    taken: u32,
    outgoing: Outgoing,
}

/// The write half.
pub(super) struct WriteHalf {
    outgoing: Outgoing,
    /// The half-close was sent, or must not be sent because of a reset.
    finished: bool,
    permits: PollSemaphore,
    broken: Broken,
}

/// Why a relay broke.
#[derive(Clone, Default)]
struct Broken(Arc<OnceLock<String>>);

impl Broken {
    fn error(&self) -> io::Error {
        let text = self.0.get().map_or("the relay failed", String::as_str);
        io::Error::new(io::ErrorKind::ConnectionReset, text)
    }
}

enum Received {
    Data(Bytes),
    Finished,
}

impl Relayed {
    /// Creates the byte stream after both sides have sent their first frame. `peer_window` is the peer's window, and `ours` this
    /// node's.
    pub fn new(frames: Frames, outgoing: Outgoing, theirs: u32, ours: RelayWindow) -> Self {
        Self::start(frames, outgoing, theirs, ours, None)
    }

    /// The same before the other side has sent its first frame, which settles `delivery`.
    pub fn reaching(
        frames: Frames,
        outgoing: Outgoing,
        ours: RelayWindow,
        delivery: Arc<DeliveryState>,
    ) -> Self {
        Self::start(frames, outgoing, 0, ours, Some(delivery))
    }

    fn start(
        frames: Frames,
        outgoing: Outgoing,
        peer_window: u32,
        ours: RelayWindow,
        delivery: Option<Arc<DeliveryState>>,
    ) -> Self {
        let (sender, received) = mpsc::channel(ours.frames() as usize + 1);
        let peer_window = (peer_window as usize).clamp(WINDOW, WINDOW_MAX);
        let room = Arc::new(Semaphore::new(peer_window));
        let broken = Broken::default();
        let ended = CancellationToken::new();
        let listen = ReadTask {
            _ended: ended.clone().drop_guard(),
            received: sender,
            permits: Arc::clone(&room),
            peer_window,
            delivery,
            broken: broken.clone(),
        };
        let listen = tasks::spawn(tasks::Kind::Worker, "relay-listen", listen.run(frames));
        Self {
            reading: ReadHalf {
                received,
                broken: broken.clone(),
                rest: Bytes::new(),
                at_end: false,
                taken: 0,
                outgoing: outgoing.clone(),
            },
            writing: WriteHalf {
                outgoing,
                finished: false,
                permits: PollSemaphore::new(room),
                broken,
            },
            ended,
            _window: ours,
            _listen: AbortOnDropHandle::new(listen),
        }
    }

    /// Cancelled when the incoming frame stream has ended.
    pub fn over(&self) -> CancellationToken {
        self.ended.clone()
    }

    /// Ends it so that the other side sees a reset.
    pub fn reset(mut self) {
        self.writing.finished = true;
    }

    /// The same, but waits until the other side has closed. Dropping its frames cancels the call, and with it the data that is
    /// still queued here.
    pub(super) async fn reset_after_data(mut self, within: Duration) {
        self.writing.finished = true;
        let ReadHalf {
            received: _until_closed,
            outgoing,
            ..
        } = self.reading;
        drop((self.writing, outgoing));
        let _or_late = tokio::time::timeout(within, self.ended.cancelled()).await;
    }
}

/// Queues a frame. The queue never fills up (see [`OUTGOING`]), so false means that the connection is closed.
fn enqueue(outgoing: &Outgoing, what: Frame) -> bool {
    outgoing.try_send(frame(what)).is_ok()
}

impl WriteHalf {
    /// Half-closes the stream. Data that was sent before is still delivered.
    pub(super) fn finish(&mut self) {
        if !std::mem::replace(&mut self.finished, true) {
            enqueue(&self.outgoing, Frame::Finished(RelayFinished {}));
        }
    }

    /// Sends a chunk of at most [`DATA_MAX`] bytes, once the peer's window allows it.
    pub(super) async fn send(&mut self, piece: Bytes) -> io::Result<()> {
        poll_fn(|cx| self.poll_room(cx)).await?;
        if enqueue(&self.outgoing, Frame::Data(piece)) {
            Ok(())
        } else {
            Err(self.broken.error())
        }
    }

    /// Waits for space in the peer's window, and reserves one frame of it.
    fn poll_room(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.finished {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let Some(room) = ready!(self.permits.poll_acquire(cx)) else {
            return Poll::Ready(Err(self.broken.error()));
        };
        room.forget();
        Poll::Ready(Ok(()))
    }
}

impl Drop for WriteHalf {
    fn drop(&mut self) {
        self.finish();
    }
}

impl ReadHalf {
    /// The next chunk as it was received; `None` at EOF.
    pub(super) async fn next(&mut self) -> io::Result<Option<Bytes>> {
        poll_fn(|cx| self.poll_rest(cx)).await?;
        let piece = std::mem::take(&mut self.rest);
        Ok((!piece.is_empty()).then_some(piece))
    }

    /// Ready when `rest` has data, at EOF, or on an error.
    fn poll_rest(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.rest.is_empty() && !self.at_end {
            match ready!(self.received.poll_recv(cx)) {
                Some(Received::Data(data)) => {
                    self.rest = data;
                    self.taken += 1;
                    if self.taken >= ACK_EVERY {
                        enqueue(&self.outgoing, Frame::Taken(self.taken));
                        self.taken = 0;
                    }
                }
                Some(Received::Finished) => self.at_end = true,
                None => return Poll::Ready(Err(self.broken.error())),
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// The task that reads frames from the connection as they arrive.
struct ReadTask {
    _ended: DropGuard,
    received: mpsc::Sender<Received>,
    permits: Arc<Semaphore>,
    /// The peer's window, in frames.
    peer_window: usize,
    /// Settled by the peer's first frame; `None` once that has arrived.
    delivery: Option<Arc<DeliveryState>>,
    broken: Broken,
}

impl ReadTask {
    async fn run(mut self, mut frames: Frames) {
        let why = loop {
            match frames.next().await {
                Some(Ok(RelayFrame { frame })) => {
                    if let Err(why) = self.take(frame) {
                        break why.to_owned();
                    }
                }
                Some(Err(status)) => break format!("the relay failed: {}", status.message()),
                None => break "the relay ended".to_owned(),
            }
        };
        if let Some(delivery) = &self.delivery {
            delivery.lose();
        }
        let _first = self.broken.0.set(why);
        self.permits.close();
    }

    fn take(&mut self, frame: Option<Frame>) -> Result<(), &'static str> {
        let received = match frame {
            Some(Frame::Data(data)) => Received::Data(data),
            Some(Frame::Finished(_)) => Received::Finished,
            Some(Frame::Taken(frames)) => {
                let frames = frames as usize;
                if frames
                    > self
                        .peer_window
                        .saturating_sub(self.permits.available_permits())
                {
                    return Err("the peer acknowledged more data than was sent");
                }
                self.permits.add_permits(frames);
                return Ok(());
            }
            Some(Frame::Answer(answer)) if let Some(delivery) = self.delivery.take() => {
                if !answer.refused.is_empty() {
                    tracing::info!(refused = answer.refused, "a peer could not open a tunnel");
                    delivery.reject(if answer.no_way {
                        Rejection::Unreachable
                    } else {
                        Rejection::Retry
                    });
                    return Err("the peer could not open a tunnel");
                }
                delivery.open();
                let theirs = (answer.window as usize).clamp(WINDOW, WINDOW_MAX);
                self.permits.add_permits(theirs - self.peer_window);
                self.peer_window = theirs;
                return Ok(());
            }
            Some(Frame::Open(_) | Frame::Reach(_) | Frame::Answer(_)) | None => {
                return Err("the peer sent an unexpected frame");
            }
        };
        match self.received.try_send(received) {
            // The read half may be dropped while the write half is still in use.
            Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => Ok(()),
            Err(mpsc::error::TrySendError::Full(_)) => {
                Err("the peer exceeded the flow control window")
            }
        }
    }
}

impl pontoon_net::link::Io for Relayed {}

impl AsyncRead for Relayed {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let reading = &mut self.get_mut().reading;
        ready!(reading.poll_rest(cx))?;
        let n = reading.rest.len().min(buf.remaining());
        buf.put_slice(&reading.rest[..n]);
        reading.rest.advance(n);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Relayed {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let writing = &mut self.get_mut().writing;
        let n = slices
            .iter()
            .map(|slice| slice.len())
            .sum::<usize>()
            .min(DATA_MAX);
        if n == 0 {
            return Poll::Ready(Ok(0));
        }
        ready!(writing.poll_room(cx))?;
        let mut piece = Vec::with_capacity(n);
        for slice in slices {
            piece.extend_from_slice(&slice[..slice.len().min(n - piece.len())]);
        }
        let piece = Bytes::from(piece);
        if enqueue(&writing.outgoing, Frame::Data(piece)) {
            Poll::Ready(Ok(n))
        } else {
            Poll::Ready(Err(writing.broken.error()))
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().writing.finish();
        Poll::Ready(Ok(()))
    }
}
