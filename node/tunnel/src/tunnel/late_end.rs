//! Delays the end of a tunnel's byte stream, so that calls can read the responses that arrived just before it.
//!
//! A worker that rejects an upload early responds, and closes the connection while the request is still being sent. If a write then
//! fails, h2 and hyper discard the response that they have not read yet. Over HTTP/2, an end that a read finds is delayed too,
//! because it fails the upload immediately.

use super::state::TunnelState;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

/// Calls take all received frames out of h2 when they are woken, so the delay only needs to cover their scheduling. It has
/// several steps, because a single timer could expire while the thread is not running.
const STEP: Duration = Duration::from_millis(8);
const STEPS: u8 = 6;

/// A byte stream whose end or error is reported up to [`STEPS`] steps late, while it has calls.
pub(super) struct LateEnd<T> {
    inner: T,
    tunnel: Arc<TunnelState>,
    /// Whether an end that a read finds is delayed too, and not only one that a write finds.
    delays_reads: bool,
    ending: Option<Box<Ending>>,
}

struct Ending {
    delay: Pin<Box<Sleep>>,
    steps_left: u8,
    /// `None` for a clean end.
    error: Option<io::Error>,
    /// A failed write leaves received bytes to read.
    readable: bool,
}

impl<T> LateEnd<T> {
    pub(super) fn http1(inner: T, tunnel: Arc<TunnelState>) -> Self {
        Self {
            inner,
            tunnel,
            delays_reads: false,
            ending: None,
        }
    }

    pub(super) fn http2(inner: T, tunnel: Arc<TunnelState>) -> Self {
        Self {
            delays_reads: true,
            ..Self::http1(inner, tunnel)
        }
    }

    fn end(&mut self, error: Option<io::Error>) -> &mut Ending {
        // No new call may begin on it.
        self.tunnel.closed.store(true, Ordering::Release);
        self.ending.get_or_insert_with(|| {
            Box::new(Ending {
                delay: Box::pin(sleep(STEP)),
                steps_left: STEPS,
                error,
                readable: true,
            })
        })
    }

    /// Discards what can't be written, and leaves the error for a later read.
    fn written<R>(
        &mut self,
        cx: &Context<'_>,
        result: io::Result<R>,
        discarded: R,
    ) -> Poll<io::Result<R>> {
        Poll::Ready(match result {
            Err(error) if self.ending.is_some() || self.tunnel.is_active() => {
                if self.ending.is_none() {
                    // The next read polls the timer.
                    cx.waker().wake_by_ref();
                }
                self.end(Some(error));
                Ok(discarded)
            }
            result => result,
        })
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for LateEnd<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.ending.as_ref().is_none_or(|ending| ending.readable) {
            let before = buf.remaining();
            match Pin::new(&mut self.inner).poll_read(cx, buf) {
                Poll::Pending => {}
                Poll::Ready(Ok(())) if buf.remaining() < before || before == 0 => {
                    return Poll::Ready(Ok(()));
                }
                Poll::Ready(ended)
                    if self.ending.is_none() && !(self.delays_reads && self.tunnel.is_active()) =>
                {
                    return Poll::Ready(ended);
                }
                Poll::Ready(ended) => self.end(ended.err()).readable = false,
            }
        }
        let Self {
            ending: Some(ending),
            tunnel,
            ..
        } = &mut *self
        else {
            return Poll::Pending;
        };
        let is_active = tunnel.is_active();
        while is_active && ending.steps_left > 0 {
            ready!(ending.delay.as_mut().poll(cx));
            ending.steps_left -= 1;
            ending.delay.set(sleep(STEP));
        }
        Poll::Ready(ending.error.take().map_or(Ok(()), Err))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for LateEnd<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.inner).poll_write_vectored(cx, bufs));
        self.written(cx, result, bufs.iter().map(|buf| buf.len()).sum())
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.inner).poll_flush(cx));
        self.written(cx, result, ())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }
}
