//! Buffers the HTTP/2 DATA frames of one wakeup, and sends them in one write.
//!
//! h2 batches small frames itself, but writes and flushes each payload of 256 bytes or more separately, as the second
//! slice of a vectored write. Copying a few KiB costs a tenth of that system call, so such writes are buffered until
//! the flush with which h2 ends each poll.
//!
//! A server's first SETTINGS frame is buffered too, and sent with its acknowledgement of the client's.

use bytes::{Buf as _, BytesMut};
use pontoon_proto::connect::PREFACE;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum number of buffered bytes. The allocator doesn't cache larger blocks.
const KEPT_MAX: usize = 32 << 10;

/// The byte stream of an HTTP/2 connection.
pub struct Gather<IO> {
    io: IO,
    /// The buffer. It holds no allocation between polls.
    kept: BytesMut,
    /// The last write was buffered, so the flush that follows it is skipped.
    skips_flush: bool,
    /// The number of bytes of the client's preface that a server has yet to read.
    preface_left: usize,
}

impl<IO: AsyncWrite + Unpin> Gather<IO> {
    /// For a connection on which this side is the server.
    pub fn server(io: IO) -> Self {
        Self {
            io,
            kept: BytesMut::new(),
            skips_flush: false,
            preface_left: PREFACE.len(),
        }
    }

    /// Writes the whole buffer, and returns how many bytes of `behind` were written with it.
    fn poll_kept(
        &mut self,
        cx: &mut Context<'_>,
        behind: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let slice = |index: usize| behind.get(index).copied().unwrap_or(IoSlice::new(&[]));
        while !self.kept.is_empty() {
            let all = [IoSlice::new(&self.kept), slice(0), slice(1)];
            let written = ready!(Pin::new(&mut self.io).poll_write_vectored(cx, &all))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            if let Some(along) = written.checked_sub(self.kept.len()) {
                self.kept = BytesMut::new();
                return Poll::Ready(Ok(along));
            }
            self.kept.advance(written);
        }
        Poll::Ready(Ok(0))
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for Gather<IO> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let length: usize = bufs.iter().map(|buf| buf.len()).sum();
        let is_more_coming = bufs.len() > 1 || this.preface_left > 0;
        this.skips_flush = is_more_coming && this.kept.len() + length <= KEPT_MAX;
        if this.skips_flush {
            this.kept.reserve(KEPT_MAX - this.kept.len());
            for buf in bufs {
                this.kept.extend_from_slice(buf);
            }
            return Poll::Ready(Ok(length));
        }
        match ready!(this.poll_kept(cx, bufs))? {
            0 => Pin::new(&mut this.io).poll_write_vectored(cx, bufs),
            along => Poll::Ready(Ok(along)),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if std::mem::take(&mut this.skips_flush) {
            // In case a version of h2 stops polling here, this makes it flush again.
            cx.waker().wake_by_ref();
            return Poll::Ready(Ok(()));
        }
        ready!(this.poll_kept(cx, &[]))?;
        Pin::new(&mut this.io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_kept(cx, &[]))?;
        Pin::new(&mut this.io).poll_shutdown(cx)
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncRead for Gather<IO> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buf.filled().len();
        let read = Pin::new(&mut this.io).poll_read(cx, buf);
        if this.preface_left > 0 && read.is_pending() {
            // The library doesn't flush while it waits for the preface.
            ready!(Pin::new(&mut *this).poll_flush(cx))?;
        }
        this.preface_left = this
            .preface_left
            .saturating_sub(buf.filled().len() - before);
        read
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use futures::poll;
    use std::pin::pin;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex, join};
    use tokio_util::io::InspectWriter;

    fn established<IO: AsyncWrite + Unpin>(io: IO) -> Gather<IO> {
        Gather {
            preface_left: 0,
            ..Gather::server(io)
        }
    }

    #[tokio::test]
    async fn messages_of_one_poll_are_one_write() {
        let (near, _far) = duplex(1 << 20);
        let (read, write) = tokio::io::split(near);
        let longest = Arc::new(AtomicUsize::new(0));
        let seen = Arc::clone(&longest);
        let write = InspectWriter::new(write, move |slice| {
            seen.fetch_max(slice.len(), Ordering::Relaxed);
        });
        let io = established(join(read, write));
        let (mut sender, connection) = h2::client::handshake(io).await.unwrap();
        let mut calls = Vec::new();
        for _ in 0..20 {
            let request = http::Request::post("http://worker/").body(()).unwrap();
            let (answer, mut body) = sender.send_request(request, false).unwrap();
            body.send_data(Bytes::from(vec![0; 1000]), true).unwrap();
            calls.push((answer, body));
        }
        assert!(poll!(pin!(connection)).is_pending());
        assert!(longest.load(Ordering::Relaxed) > 20_000, "{longest:?}");
    }

    const SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";
    const SETTINGS_ACK: &[u8] = b"\0\0\0\x04\x01\0\0\0\0";

    /// Serves a client that has sent `request`, and returns the server's writes until it waits for more.
    async fn server_writes(request: &[u8]) -> Vec<Vec<u8>> {
        let (mut client, read) = duplex(1 << 10);
        client.write_all(request).await.unwrap();
        let mut writes = Writes::default();
        let serve = async {
            let io = Gather::server(join(read, &mut writes));
            h2::server::handshake(io).await.unwrap().accept().await
        };
        assert!(poll!(pin!(serve)).is_pending());
        writes.0
    }

    /// Records each write, vectored or not.
    #[derive(Default)]
    struct Writes(Vec<Vec<u8>>);

    impl AsyncWrite for Writes {
        fn poll_write(
            self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            buf: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.poll_write_vectored(cx, &[IoSlice::new(buf)])
        }

        fn poll_write_vectored(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bufs: &[IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            let bytes: Vec<u8> = bufs.iter().flat_map(|buf| buf.to_vec()).collect();
            let length = bytes.len();
            self.get_mut().0.push(bytes);
            Poll::Ready(Ok(length))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn server_settings_and_ack_are_one_write() {
        let writes = server_writes(&[PREFACE, SETTINGS].concat()).await;
        assert_eq!(writes, [[SETTINGS, SETTINGS_ACK].concat()]);
    }

    #[tokio::test]
    async fn server_settings_do_not_wait_for_the_client() {
        for length in [0, 10, PREFACE.len()] {
            assert_eq!(server_writes(&PREFACE[..length]).await, [SETTINGS]);
        }
    }

    #[tokio::test]
    async fn a_slow_reader_gets_all_bytes_in_order_and_no_memory_stays() {
        let (near, mut far) = duplex(777);
        let bytes: Vec<u8> = (0..400_000_u32).map(|at| (at % 251) as u8).collect();
        let write = async {
            let mut gather = established(near);
            let mut rest = &bytes[..];
            for (head, payload) in [
                (9, 300),
                (40, 0),
                (9, 20_000),
                (9, 20_000),
                (9, 50_000),
                (9, 5),
            ]
            .into_iter()
            .cycle()
            {
                let Some((frame, later)) = rest.split_at_checked(head + payload) else {
                    break;
                };
                let mut frame = bytes::Buf::chain(&frame[..head], &frame[head..]);
                gather.write_all_buf(&mut frame).await.unwrap();
                gather.flush().await.unwrap();
                rest = later;
            }
            gather.shutdown().await.unwrap();
            assert_eq!(gather.kept.capacity(), 0);
            bytes.len() - rest.len()
        };
        let mut read = Vec::new();
        let (written, ended) = tokio::join!(write, far.read_to_end(&mut read));
        assert_eq!(ended.unwrap(), written);
        assert!(read == bytes[..written]);
    }
}
