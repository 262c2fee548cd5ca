//! `Prefixed` wraps a byte stream, and returns bytes that were read ahead (as for protocol detection) before the rest.
//! `ByteStream` is the trait of any stream that a tunnel can run over.

use crate::link::Io;
use bytes::{Buf as _, Bytes};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

/// Any byte stream that a tunnel can run over: a socket, TLS, a relay.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> ByteStream for T {}

/// Returns bytes that were read ahead, and continues with the inner stream in the same read. Writes pass through.
///
/// A short first read would split a request in two, and make hyper allocate a second buffer for the rest.
#[derive(Debug)]
pub struct Prefixed<T> {
    prefix: Bytes,
    /// The inner stream failed in the read that returned the prefix. The next read reports it.
    error: Option<io::Error>,
    inner: T,
}

impl<T: Io> Io for Prefixed<T> {
    fn settle(&mut self) {
        self.inner.settle();
    }
}

impl<T> Prefixed<T> {
    /// `prefix` comes before what `inner` still holds.
    pub fn new(prefix: Bytes, inner: T) -> Self {
        // An empty slice would keep its buffer allocated.
        let prefix = if prefix.is_empty() {
            Bytes::new()
        } else {
            prefix
        };
        Self {
            prefix,
            error: None,
            inner,
        }
    }

    /// Whether bytes or an error are buffered for the next read.
    pub fn has_unread(&self) -> bool {
        !self.prefix.is_empty() || self.error.is_some()
    }

    /// The number of bytes that were read ahead and not returned yet.
    pub fn prefix_len(&self) -> usize {
        self.prefix.len()
    }

    /// Makes the next read return these bytes first.
    pub fn unread(&mut self, bytes: &[u8]) {
        self.prefix = [bytes, &self.prefix[..]].concat().into();
    }

    /// The inner stream.
    pub fn get_ref(&self) -> &T {
        &self.inner
    }

    /// The inner stream, mutably.
    pub fn get_mut(&mut self) -> &mut T {
        &mut self.inner
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Prefixed<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(error) = self.error.take() {
            return Poll::Ready(Err(error));
        }
        if self.prefix.is_empty() {
            return Pin::new(&mut self.inner).poll_read(cx, buf);
        }
        let n = self.prefix.len().min(buf.remaining());
        buf.put_slice(&self.prefix[..n]);
        self.prefix.advance(n);
        if self.prefix.is_empty() {
            self.prefix = Bytes::new();
        }
        if buf.remaining() > 0
            && let Poll::Ready(Err(error)) = Pin::new(&mut self.inner).poll_read(cx, buf)
        {
            self.error = Some(error);
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Prefixed<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }
}

impl<T: Connected> Connected for Prefixed<T> {
    type ConnectInfo = T::ConnectInfo;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.inner.connect_info()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt as _;

    #[tokio::test]
    async fn k_con_1_prefix_is_read_first() {
        let mut stream = Prefixed::new(Bytes::from_static(b"ahead, "), &b"behind"[..]);
        let mut buffer = [0; 64];
        let length = stream.read(&mut buffer).await.unwrap();
        assert_eq!(&buffer[..length], b"ahead, behind");
    }

    #[tokio::test]
    async fn error_is_reported_after_the_prefix() {
        let reset: io::Result<Bytes> = Err(io::ErrorKind::ConnectionReset.into());
        let inner = tokio_util::io::StreamReader::new(futures::stream::iter([reset]));
        let mut stream = Prefixed::new(Bytes::from_static(b"ahead"), inner);
        let mut bytes = Vec::new();
        let error = stream.read_to_end(&mut bytes).await.unwrap_err();
        assert_eq!(bytes, b"ahead");
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }
}
