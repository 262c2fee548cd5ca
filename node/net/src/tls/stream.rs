//! One stream type for connections in plaintext, over TLS or inside a WebSocket.

use super::verify;
use crate::socket::TcpStream;
use crate::websocket::WebSocket;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsStream;
use tonic::transport::server::Connected;

/// A connection in plaintext or over TLS, or a byte stream inside a WebSocket over such a connection.
#[derive(Debug)]
pub struct Stream {
    io: Io,
    caller: Caller,
    /// The last read from TLS was pending, so only the socket can have more.
    is_drained: bool,
}

#[derive(Debug)]
enum Io {
    Clear(TcpStream),
    /// Boxed, because rustls's state is about 1 KiB.
    Tls(Box<TlsStream<TcpStream>>),
    WebSocket(Box<WebSocket<Stream>>),
}

/// The identity and address of a connection's peer.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    /// The nodes in its certificate, usually one; `None` if no certificate was requested.
    pub nodes: Option<Arc<[String]>>,
    /// Its address.
    pub address: Option<SocketAddr>,
}

impl Stream {
    fn new(io: Io) -> Self {
        Self {
            io,
            caller: Caller::default(),
            is_drained: false,
        }
    }

    /// A plaintext connection.
    pub fn clear(stream: TcpStream) -> Self {
        Self::new(Io::Clear(stream))
    }

    /// A TLS connection after its handshake.
    pub fn tls(stream: TlsStream<TcpStream>) -> Self {
        Self::new(Io::Tls(Box::new(stream)))
    }

    /// A TLS connection from a node of this cluster, after its handshake.
    pub(super) fn with_node(stream: TlsStream<TcpStream>, cluster: &str) -> Self {
        let certificates = stream.get_ref().1.peer_certificates();
        let nodes = certificates
            .and_then(|certificates| Some(verify::nodes(certificates.first()?, cluster).into()));
        Self {
            caller: Caller {
                nodes,
                address: None,
            },
            ..Self::tls(stream)
        }
    }

    /// The byte stream inside a WebSocket.
    pub fn websocket(socket: WebSocket<Stream>) -> Self {
        Self::new(Io::WebSocket(Box::new(socket)))
    }

    /// The TCP socket.
    pub fn socket(&self) -> &TcpStream {
        match &self.io {
            Io::Clear(stream) => stream,
            Io::Tls(stream) => stream.get_ref().0,
            Io::WebSocket(socket) => socket.inner.socket(),
        }
    }

    /// See [`TcpStream::move_to_current_runtime`].
    pub fn settle(&mut self) -> io::Result<()> {
        match &mut self.io {
            Io::Clear(stream) => stream.move_to_current_runtime(),
            Io::Tls(stream) => stream.get_mut().0.move_to_current_runtime(),
            Io::WebSocket(socket) => socket.inner.settle(),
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
        match &mut this.io {
            Io::Clear(stream) => Pin::new(stream).poll_read(cx, buf),
            Io::Tls(stream) => {
                // Each chunk in one direction also polls the other, and rustls prepares its buffer even for a read that finds nothing.
                if this.is_drained {
                    ready!(stream.get_ref().0.poll_readable(cx))?;
                }
                let read = Pin::new(stream.as_mut()).poll_read(cx, buf);
                this.is_drained = read.is_pending();
                read
            }
            Io::WebSocket(socket) => Pin::new(socket.as_mut()).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match &mut self.get_mut().io {
            Io::Clear(stream) => Pin::new(stream).poll_write(cx, buf),
            Io::Tls(stream) => Pin::new(stream.as_mut()).poll_write(cx, buf),
            Io::WebSocket(socket) => Pin::new(socket.as_mut()).poll_write(cx, buf),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().io {
            Io::Clear(stream) => Pin::new(stream).poll_flush(cx),
            Io::Tls(stream) => Pin::new(stream.as_mut()).poll_flush(cx),
            Io::WebSocket(socket) => Pin::new(socket.as_mut()).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().io {
            Io::Clear(stream) => Pin::new(stream).poll_shutdown(cx),
            Io::Tls(stream) => Pin::new(stream.as_mut()).poll_shutdown(cx),
            Io::WebSocket(socket) => Pin::new(socket.as_mut()).poll_shutdown(cx),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut self.get_mut().io {
            Io::Clear(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
            Io::Tls(stream) => Pin::new(stream.as_mut()).poll_write_vectored(cx, bufs),
            Io::WebSocket(socket) => Pin::new(socket.as_mut()).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match &self.io {
            Io::Clear(stream) => stream.is_write_vectored(),
            Io::Tls(stream) => stream.is_write_vectored(),
            Io::WebSocket(socket) => socket.is_write_vectored(),
        }
    }
}

impl Connected for Stream {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        Caller {
            address: self.socket().peer_addr().ok(),
            ..self.caller.clone()
        }
    }
}
