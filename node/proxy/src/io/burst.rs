//! Bounds what a connection reads in one go. Its calls, which may be on the same thread, take what has come before more does: else
//! small frames pile up in the codec, which ends a connection for that.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, ReadBuf};

/// Number of bytes, of which 13,000 frames can be made.
const MOST: usize = 128 << 10;

/// What was read since the connection had to wait.
#[derive(Debug, Default)]
pub(crate) struct Burst(usize);

impl Burst {
    /// Reads, or lets everybody else run first who is ready.
    pub(crate) fn poll_read(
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
    fn a_source_without_an_end_gives_way_now_and_then() {
        let mut cx = Context::from_waker(Waker::noop());
        let (mut burst, mut zeros) = (Burst::default(), tokio::io::repeat(0));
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
