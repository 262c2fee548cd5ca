//! The socket wrapper below hyper's HTTP/1.1 codec. It adds what hyper lacks: writing interim responses, detecting a
//! client's half-close, and resetting the connection so that an aborted response doesn't look complete.

use super::acceptor::ClientStream;
use super::h1_state::{Event, Input, State};
use crate::call::exchange::interim::Interim;
use bytes::{BufMut as _, Bytes};
use parking_lot::Mutex;
use pontoon_net::io::linger::Linger;
use pontoon_net::io::prefixed::Prefixed;
use pontoon_net::platform::PeerState;
use pontoon_net::socket::PeerMonitor;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio_util::io::poll_read_buf;

/// The number of unacknowledged keepalive probes that a session's WebSocket outlasts. They are 5 s apart, which makes five minutes.
const WEBSOCKET_PROBES: u32 = 58;

/// The state that a connection's task, its calls and its stream share.
#[derive(Default)]
pub(super) struct Signals {
    state: Mutex<State>,
    /// Interim responses to write before the final one.
    pub(super) interim: Arc<Interim>,
    /// The response that is being written begins a session's WebSocket.
    pub(super) begins_websocket: AtomicBool,
    /// Set once that has been written.
    monitor: OnceLock<PeerMonitor>,
    is_silent: AtomicBool,
    /// A silent client has sent something.
    pub(super) returned: Notify,
    /// An aborted response waits for a flush.
    awaits_flush: AtomicBool,
    is_flushed: AtomicBool,
}

impl Signals {
    /// Ready once a flush has completed after the first call. The codec flushes whenever a body is pending, and that wakes it.
    pub(super) fn poll_flushed(&self) -> Poll<()> {
        if self.is_flushed.load(Ordering::Relaxed) {
            return Poll::Ready(());
        }
        self.awaits_flush.store(true, Ordering::Relaxed);
        Poll::Pending
    }

    /// `None` unless the connection is a session's WebSocket, and the kernel reports its state.
    pub(super) fn peer_state(&self) -> Option<PeerState> {
        self.monitor.get()?()
    }

    pub(super) fn has_monitor(&self) -> bool {
        self.monitor.get().is_some()
    }

    /// Returns the previous value.
    pub(super) fn set_silent(&self, is_silent: bool) -> bool {
        self.is_silent.swap(is_silent, Ordering::Relaxed)
    }

    pub(super) fn state(&self) -> State {
        *self.state.lock()
    }

    pub(super) fn step(&self, event: Event) {
        self.state.lock().step(event);
    }

    /// Records the end of the client's input, and wakes the connection's task for it.
    fn end(&self, event: Event) {
        if self.state().is_open() {
            self.step(event);
            self.interim.wake.notify_one();
        }
    }
}

/// The socket of an HTTP/1.1 connection.
pub(super) struct Stream {
    /// The prefix holds the bytes that [`Self::look_ahead`] has read.
    io: Prefixed<Box<dyn ClientStream>>,
    signals: Arc<Signals>,
    linger: Linger,
    /// The codec has a read pending.
    reads: bool,
    /// The number of bytes read since the last write.
    received: usize,
}

/// The sizes of a read. The codec's buffer grows with them, and it stays that large while a request waits.
const READ_MIN: usize = 16 << 10;
pub(super) const READ_MAX: usize = 128 << 10;

/// Between those limits, a read has at most this fraction of the request's earlier bytes.
const READ_PART: usize = 3;

/// Maximum number of bytes to read ahead of the codec.
const AHEAD: usize = 1024;

impl Stream {
    pub(super) fn new(io: Box<dyn ClientStream>, signals: Arc<Signals>) -> Self {
        Self {
            io: Prefixed::new(Bytes::new(), io),
            signals,
            linger: Linger::default(),
            reads: false,
            received: 0,
        }
    }

    /// Writes interim responses. The codec flushes only once its own output is written, so they don't interleave.
    fn poll_interim(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut interim = self.signals.interim.bytes();
        while !interim.is_empty() {
            let written = ready!(Pin::new(&mut self.io).poll_write(cx, interim.make_contiguous()))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            interim.drain(..written);
        }
        Poll::Ready(Ok(()))
    }
}

impl Stream {
    /// Replaces the kernel's timeout with [`super::websocket`], if that can work here.
    #[cold]
    fn begin_websocket(&mut self) {
        self.signals
            .begins_websocket
            .store(false, Ordering::Relaxed);
        let Some(socket) = self.io.get_ref().socket() else {
            return;
        };
        let monitor = socket.monitor();
        if monitor().is_some() && socket.outlast_probes(WEBSOCKET_PROBES).is_ok() {
            self.signals.monitor.get_or_init(|| monitor);
        }
    }

    /// Reads ahead to detect a disconnect, because the codec doesn't read while a request waits for its response.
    fn look_ahead(&mut self, cx: &mut Context<'_>) {
        let signals = &self.signals;
        if std::mem::take(&mut self.reads) || self.io.has_unread() || !signals.state().is_open() {
            return;
        }
        let mut room = [0; AHEAD];
        let mut ahead = ReadBuf::new(&mut room);
        match Pin::new(&mut self.io).poll_read(cx, &mut ahead) {
            Poll::Pending => {}
            Poll::Ready(Ok(())) if !ahead.filled().is_empty() => {
                self.io.unread(ahead.filled());
            }
            Poll::Ready(Ok(())) => signals.end(Event::Eof),
            Poll::Ready(Err(_)) => signals.end(Event::Reset),
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        if self.signals.state().needs_reset() {
            self.io.get_mut().reset_on_close();
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let room = buf.remaining();
        let allowed = (this.received / READ_PART).max(READ_MIN);
        let read = poll_read_buf(Pin::new(&mut this.io), cx, &mut buf.limit(allowed));
        this.reads = read.is_pending();
        let length = ready!(read)?;
        if length > 0 {
            this.received += length;
            this.signals.step(Event::Bytes);
            if this.signals.is_silent.load(Ordering::Relaxed) {
                this.signals.returned.notify_one();
            }
        } else if room > 0 {
            this.signals.end(Event::Eof);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_interim(cx))?;
        this.received = 0;
        Pin::new(&mut this.io).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_interim(cx))?;
        this.received = 0;
        Pin::new(&mut this.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_interim(cx))?;
        if this.signals.begins_websocket.load(Ordering::Relaxed) {
            this.begin_websocket();
        }
        this.look_ahead(cx);
        ready!(Pin::new(&mut this.io).poll_flush(cx))?;
        let signals = &this.signals;
        if signals.awaits_flush.load(Ordering::Relaxed)
            && !signals.is_flushed.swap(true, Ordering::Relaxed)
        {
            cx.waker().wake_by_ref();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let state = this.signals.state();
        if state.needs_reset() {
            return Poll::Ready(Ok(()));
        }
        // This is only a half-close, and the client's further bytes are for the worker.
        if state.input == Input::Upgraded {
            return Pin::new(&mut this.io).poll_shutdown(cx);
        }
        this.linger.poll_shutdown(&mut this.io, cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_net::socket::TcpStream;
    use std::future::poll_fn;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    #[tokio::test]
    async fn look_ahead_does_not_shorten_later_reads() {
        const SENT: usize = 32 * 1024;
        let listener = pontoon_net::socket::listen("a test", "127.0.0.1:0")
            .await
            .unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(&[7; SENT]).await.unwrap();
        client.shutdown().await.unwrap();
        let (io, _) = listener.accept().await.unwrap();
        // Wait until the whole upload has arrived.
        while io.peek(&mut [0; SENT]).await.unwrap() < SENT {}
        let io = Box::new(Prefixed::new(Bytes::new(), io));
        let mut stream = Stream::new(io, Arc::default());
        poll_fn(|cx| Pin::new(&mut stream).poll_flush(cx))
            .await
            .unwrap();
        assert_eq!(stream.io.prefix_len(), AHEAD);
        let mut piece = vec![0; READ_MIN];
        assert_eq!(stream.read(&mut piece).await.unwrap(), piece.len());
        let mut rest = Vec::new();
        stream.read_to_end(&mut rest).await.unwrap();
        assert_eq!(rest, [7; SENT / 2]);
    }
}
