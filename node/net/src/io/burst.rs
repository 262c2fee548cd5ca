//! Limits how much a connection reads without yielding, so that its calls, which may run on the same thread, can
//! consume the data. Otherwise small frames pile up in the HTTP/2 codec, which then closes the connection.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, ReadBuf};

/// Maximum number of bytes read without yielding. That is at most 13,000 frames.
const MOST: usize = 128 << 10;

/// Number of bytes read since the connection last yielded.
#[derive(Debug, Default)]
pub struct Burst(usize);

impl Burst {
    /// Reads, or yields to other ready tasks if the limit is reached.
    pub fn poll_read(
        &mut self,
        io: Pin<&mut (impl AsyncRead + ?Sized)>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.0 >= MOST {
            self.0 = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buf.filled().len();
        let read = io.poll_read(cx, buf);
        self.0 = match read {
            Poll::Ready(_) => self.0 + buf.filled().len() - before,
            Poll::Pending => 0,
        };
        read
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;

    #[test]
    fn endless_source_yields_periodically() {
        let mut cx = Context::from_waker(Waker::noop());
        let mut burst = Burst::default();
        let mut zeros = tokio::io::repeat(0);
        let mut space = vec![0; 40 << 10];
        for _ in 0..3 {
            let mut read = 0;
            while read < MOST {
                let mut buf = ReadBuf::new(&mut space);
                let polled = burst.poll_read(Pin::new(&mut zeros), &mut cx, &mut buf);
                assert!(polled.is_ready(), "after {read} bytes");
                read += buf.filled().len();
            }
            let mut buf = ReadBuf::new(&mut space);
            let polled = burst.poll_read(Pin::new(&mut zeros), &mut cx, &mut buf);
            assert!(polled.is_pending() && buf.filled().is_empty());
        }
    }
}
