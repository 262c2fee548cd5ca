//! `Link`, a connection that a sidecar has dialed to a node, and that carries one tunnel at a time. Reads and writes its frames
//! while it is idle, sends keepalives, and measures its round trip with pings.

use super::Io;
use crate::clock;
use bytes::{Buf, BytesMut};
use pontoon_proto::link::{Decoder, Frame, Item, Liveness, RoundTrip, Tunnel, Violation};
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::thread::{self, ThreadId};
use std::time::Duration;
use tokio::io::ReadBuf;
use tokio::time::Instant;

/// The longest time without a frame on a link. Load balancers close idle connections after 50 s or more.
pub(super) const KEEPALIVE: Duration = Duration::from_secs(20);

/// The silence after which an idle link counts as dead: two keepalives are missing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(50);

/// The number of reads after which an idle link yields, so that a flood of pings blocks nothing else.
const READS_MAX: usize = 16;

/// A connection that carries frames.
pub struct Link {
    io: Box<dyn Io>,
    pub(super) decoder: Decoder,
    /// Bytes that were read ahead.
    unparsed: BytesMut,
    /// Frames that are being written. A tunnel's payload may follow them.
    output: Vec<u8>,
    /// Frames that wait for the end of that payload.
    queued: Vec<u8>,
    /// The latest ping of the peer, until its pong is in the output. So a peer that does not read can't grow a queue.
    pong: Option<u64>,
    needs_flush: bool,
    pub(super) liveness: Liveness,
    /// This end dialed, so it measures the round trip for both.
    is_dialer: bool,
    started: Instant,
    /// The age at the last keepalive.
    kept_alive: Duration,
    /// The thread whose runtime has the socket, once a tunnel has moved it.
    thread: Option<ThreadId>,
    /// The instance of a sidecar that accepts data right behind an `Open`.
    instance: Option<u64>,
}

impl Link {
    /// The node's end. `round_trip` is an estimate until the sidecar reports one.
    pub fn accepted(io: Box<dyn Io>, round_trip: Duration) -> Self {
        Self {
            io,
            decoder: Decoder::default(),
            unparsed: BytesMut::new(),
            output: Vec::new(),
            queued: Vec::new(),
            pong: None,
            needs_flush: false,
            liveness: Liveness::new(round_trip),
            is_dialer: false,
            started: clock::now(),
            kept_alive: Duration::ZERO,
            thread: None,
            instance: None,
        }
    }

    /// The sidecar's end. `ahead` followed the response to its CONNECT, and `round_trip` is the first estimate.
    pub fn dialed(io: Box<dyn Io>, ahead: &[u8], round_trip: RoundTrip) -> Self {
        let mut link = Self {
            unparsed: ahead.into(),
            is_dialer: true,
            ..Self::accepted(io, round_trip.min)
        };
        link.liveness.set_round_trip(round_trip);
        link.send(&Frame::RoundTrip(link.round_trip()));
        link
    }

    /// The current estimate.
    pub fn round_trip(&self) -> RoundTrip {
        self.liveness.round_trip()
    }

    /// The instance of the sidecar, if it has announced that data may follow an `Open` on this link.
    pub fn instance(&self) -> Option<u64> {
        self.instance
    }

    /// Whether the peer has closed the link, as far as a short read ahead shows. Nothing is consumed.
    pub fn is_closed_by_peer(&mut self) -> bool {
        let cx = &mut Context::from_waker(Waker::noop());
        let mut buffer = [0; 512];
        for _ in 0..READS_MAX {
            let mut read = ReadBuf::new(&mut buffer);
            match Pin::new(&mut *self.io).poll_read(cx, &mut read) {
                Poll::Pending => return false,
                Poll::Ready(Ok(())) if !read.filled().is_empty() => {
                    self.unparsed.extend_from_slice(read.filled());
                }
                Poll::Ready(_) => return true,
            }
        }
        false
    }

    /// Whether the socket belongs to this thread's runtime.
    pub fn is_local(&self) -> bool {
        self.thread == Some(thread::current().id())
    }

    /// Moves the socket to this thread's runtime. All threads of a sidecar share one.
    pub fn settle(&mut self) {
        if !self.is_dialer && !self.is_local() {
            self.io.settle();
            self.thread = Some(thread::current().id());
        }
    }

    /// Queues a frame. It is written by [`Self::next`], or by the tunnel that gets this link.
    pub fn send(&mut self, frame: &Frame) {
        frame.encode(&mut self.queued);
    }

    /// Queues a frame, unless others are still waiting. So a peer that does not read can't grow the queue.
    pub(super) fn send_once(&mut self, frame: &Frame) {
        if self.queued.is_empty() {
            self.send(frame);
        }
    }

    /// Writes the queued frames of a link that ends after them.
    ///
    /// # Errors
    ///
    /// If the connection fails.
    pub async fn flush(&mut self) -> io::Result<()> {
        poll_fn(|cx| self.poll_write(cx, None)).await
    }

    /// Waits for the next frame of a link without a tunnel, and handles pings meanwhile. Cancel safe.
    ///
    /// # Errors
    ///
    /// If the connection ends or fails, or the peer violates the protocol.
    pub async fn next(&mut self) -> io::Result<Frame> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// As [`Self::next`].
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Frame>> {
        let mut buffer = [0; 512];
        for _ in 0..READS_MAX {
            let _or_later = self.poll_write(cx, None)?;
            let mut read = ReadBuf::new(&mut buffer);
            ready!(self.poll_read(cx, &mut read))?;
            let mut input = read.filled();
            while let Some(item) = self.decoder.next(&mut input)? {
                let Item::Frame(frame) = item else {
                    return Poll::Ready(Err(Violation("data without a tunnel").into()));
                };
                if !self.on_frame(&frame) {
                    self.unread(input);
                    return Poll::Ready(Ok(frame));
                }
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Queues the keepalive of an idle link if it is due. Call it every few seconds.
    ///
    /// # Errors
    ///
    /// If the peer's keepalives are missing.
    pub fn keep_alive(&mut self) -> io::Result<()> {
        let now = self.age();
        if self.liveness.silence(now) >= IDLE_TIMEOUT {
            return Err(io::ErrorKind::TimedOut.into());
        }
        if now - self.kept_alive >= KEEPALIVE {
            self.kept_alive = now;
            self.send_keepalive();
        }
        Ok(())
    }

    pub(super) fn send_keepalive(&mut self) {
        self.pong.get_or_insert(0);
    }

    pub(super) fn age(&self) -> Duration {
        self.started.elapsed()
    }

    /// Pings if the CONNECT may have spanned an outage. The link must have a tunnel, because a node reads idle ones too rarely.
    pub(super) fn confirm_round_trip(&mut self) {
        if self.is_dialer && self.round_trip().is_doubtful() {
            self.ping();
        }
    }

    /// Queues a ping, unless one is in flight.
    pub(super) fn ping(&mut self) {
        if let Some(number) = self.liveness.ping(self.age()) {
            if self.is_dialer {
                self.send(&Frame::RoundTrip(self.round_trip()));
            }
            self.send(&Frame::Ping(number));
        }
    }

    /// Handles a frame of the link itself; false for any other.
    pub(super) fn on_frame(&mut self, frame: &Frame) -> bool {
        match *frame {
            Frame::Ping(number) => self.pong = Some(number),
            Frame::Pong(number) => self.liveness.pong(self.age(), number),
            Frame::RoundTrip(round_trip) => self.liveness.set_round_trip(round_trip),
            Frame::Instance(instance) => self.instance = Some(instance),
            _ => return false,
        }
        true
    }

    /// Reads at least one byte. The end of the stream is an error: only frames end a tunnel.
    pub(super) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.unparsed.is_empty() {
            let count = self.unparsed.len().min(buffer.remaining());
            buffer.put_slice(&self.unparsed[..count]);
            if count == self.unparsed.len() {
                self.unparsed = BytesMut::new();
            } else {
                self.unparsed.advance(count)
            }
            return Poll::Ready(Ok(()));
        }
        let before = buffer.remaining();
        ready!(Pin::new(&mut *self.io).poll_read(cx, buffer))?;
        if buffer.remaining() == before {
            let closed = io::Error::new(io::ErrorKind::UnexpectedEof, "the link was closed");
            return Poll::Ready(Err(closed));
        }
        self.liveness.received(self.age());
        Poll::Ready(Ok(()))
    }

    /// Puts back bytes that were read ahead.
    pub(super) fn unread(&mut self, bytes: &[u8]) {
        if !bytes.is_empty() {
            self.unparsed = [bytes, &self.unparsed[..]].concat()[..].into();
        }
    }

    /// Makes `frame` the first one, in a write of its own: a path that drops large packets still passes it.
    pub(super) fn begin_with(&mut self, frame: &Frame) {
        self.output.append(&mut self.queued);
        frame.encode(&mut self.output);
    }

    /// Writes all that the link and its tunnel have to send.
    pub(super) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        mut tunnel: Option<&mut Tunnel>,
    ) -> Poll<io::Result<()>> {
        loop {
            let has_payload = tunnel.as_deref().is_some_and(Tunnel::has_payload);
            if self.output.is_empty() && !has_payload {
                self.output.append(&mut self.queued);
                if let Some(number) = self.pong.take() {
                    Frame::Pong(number).encode(&mut self.output);
                }
                if let Some(tunnel) = &mut tunnel {
                    tunnel.transmit(&mut self.output);
                }
                if self.output.is_empty() {
                    break;
                }
            }
            let [first, second] = tunnel.as_ref().map_or([&[][..]; 2], |t| t.payload());
            let slices = [&self.output[..], first, second].map(IoSlice::new);
            let written = ready!(Pin::new(&mut *self.io).poll_write_vectored(cx, &slices))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.needs_flush = true;
            let own = written.min(self.output.len());
            self.output.drain(..own);
            if let Some(tunnel) = &mut tunnel {
                tunnel.advance(written - own);
            }
        }
        if self.needs_flush {
            ready!(Pin::new(&mut *self.io).poll_flush(cx))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }
}
