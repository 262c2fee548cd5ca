//! Wraps a tunnel's byte stream to count its bytes, to hold back its writes while its client is gone, and to abort it when the
//! tunnel must close.

use bytes::{Buf as _, BytesMut};
use futures::task::AtomicWaker;
use pontoon_net::io::burst::Burst;
use pontoon_net::io::prefixed::ByteStream;
use pontoon_net::on_wake::OnWake;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, DropGuard, WaitForCancellationFutureOwned};

/// The maximum number of bytes that are held back: the acknowledgements of 3,800 PINGs. Further writes block, and h2 then stops
/// reading too.
const HELD_MAX: usize = 64 << 10;

/// The byte counters of a stream.
#[derive(Debug, Default)]
pub(super) struct Meter {
    received: AtomicU64,
    sent: AtomicU64,
    finished: AtomicBool,
    is_held: AtomicBool,
    /// The task that has bytes to write after the hold.
    writer: AtomicWaker,
}

impl Meter {
    pub(super) fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }

    pub(super) fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    pub(super) fn is_held(&self) -> bool {
        self.is_held.load(Ordering::Acquire)
    }

    pub(super) fn set_held(&self, is_held: bool) {
        self.is_held.store(is_held, Ordering::Release);
        self.writer.wake();
    }

    /// Whether a read has returned EOF.
    pub(super) fn is_finished(&self) -> bool {
        self.finished.load(Ordering::Relaxed)
    }
}

/// A byte stream that updates a `Meter`.
pub(super) struct Metered {
    inner: Box<dyn ByteStream>,

    burst: Burst,
    meter: Arc<Meter>,
    /// The bytes that were written during a hold.
    held: Option<Box<BytesMut>>,
    /// Aborts the stream from outside, even after an upgrade has moved it to another owner.
    abort: Option<OnWake<WaitForCancellationFutureOwned>>,
    dropped: CancellationToken,
    _dropped: DropGuard,
}

impl Metered {
    pub(super) fn new(inner: Box<dyn ByteStream>, meter: Arc<Meter>) -> Self {
        let dropped = CancellationToken::new();
        Self {
            inner,

            burst: Burst::default(),
            meter,
            held: None,
            abort: None,
            _dropped: dropped.clone().drop_guard(),
            dropped,
        }
    }

    /// Makes reads fail once `abort` is cancelled.
    pub(super) fn cut_by(self, cut: CancellationToken) -> Self {
        Self {
            abort: Some(OnWake::new(cut.cancelled_owned())),
            ..self
        }
    }

    /// Cancelled when the stream is dropped.
    pub(super) fn dropped(&self) -> CancellationToken {
        self.dropped.clone()
    }

    /// Whether writes are held back. If so, this task is woken when that ends.
    fn is_held(&self, cx: &Context<'_>) -> bool {
        self.meter.is_held() && {
            self.meter.writer.register(cx.waker());
            self.meter.is_held()
        }
    }

    /// Writes the bytes of a hold that has ended.
    fn poll_release(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(held) = &mut self.held {
            let written = ready!(Pin::new(&mut self.inner).poll_write(cx, held))?;
            self.meter.sent.fetch_add(written as u64, Ordering::Relaxed);
            held.advance(written);
            if held.is_empty() {
                self.held = None;
            } else if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
        }
        Poll::Ready(Ok(()))
    }

    fn is_cut(&mut self, cx: &mut Context<'_>) -> bool {
        let cut = self.abort.as_mut();
        cut.is_some_and(|cut| Pin::new(cut).poll(cx).is_ready())
    }
}

impl AsyncRead for Metered {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_cut(cx) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let before = buf.filled().len();
        let room = buf.remaining() > 0;
        let Self { inner, burst, .. } = &mut *self;
        let result = burst.poll_read(Pin::new(inner), cx, buf);
        if matches!(result, Poll::Ready(Ok(()))) {
            let n = buf.filled().len() - before;
            self.meter.received.fetch_add(n as u64, Ordering::Relaxed);
            if n == 0 && room {
                self.meter.finished.store(true, Ordering::Relaxed);
            }
        }
        result
    }
}

impl AsyncWrite for Metered {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_held(cx) {
            ready!(self.poll_release(cx))?;
        }
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_release(cx))?;
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // The bytes are accepted, because a codec that can't write doesn't notice that the worker has closed.
        if self.is_held(cx) {
            let held = self.held.get_or_insert_default();
            let before = held.len();
            if before >= HELD_MAX {
                return Poll::Pending;
            }
            bufs.iter().for_each(|buf| held.extend_from_slice(buf));
            return Poll::Ready(Ok(held.len() - before));
        }
        ready!(self.poll_release(cx))?;
        let result = Pin::new(&mut self.inner).poll_write_vectored(cx, bufs);
        if let Poll::Ready(Ok(n)) = &result {
            self.meter.sent.fetch_add(*n as u64, Ordering::Relaxed);
        }
        result
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }
}
