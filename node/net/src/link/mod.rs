//! The I/O of resumable tunnels: byte streams between a node and a sidecar that survive the loss of their connection, the
//! *link*. `pontoon_proto::link` has the protocol.
//!
//! A [`Link`] is one connection. [`tunnel`] returns the two halves of one end of a tunnel: the application reads and writes the
//! [`Stream`], and a background task, the *keeper*, polls the [`Driver`] and replaces links that fail. [`drive`] runs both in
//! one task.

mod backlog;
mod connection;
mod driver;
mod state;
mod stream;
#[cfg(test)]
mod tests;

pub use backlog::Backlog;
pub use connection::Link;
pub use driver::{Driver, Event, Handle, drive};
pub use state::Side;
pub use stream::Stream;

use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};

/// A byte stream between a node and a sidecar.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {
    /// Moves the socket, if this process has it, to the current runtime: a tunnel runs on its client's core.
    fn settle(&mut self) {}
}

impl Io for crate::tls::Stream {
    fn settle(&mut self) {
        // Without a free file descriptor the socket stays where it is, which is only slower.
        let _or_stays = crate::tls::Stream::settle(self);
    }
}

impl Io for tokio::io::DuplexStream {}

impl Io for Stream {}

#[cfg(unix)]
impl Io for crate::socket::UnixStream {}

/// One end of a new tunnel. It has no link until [`Driver::attach`].
pub fn tunnel(side: Side) -> (Stream, Driver) {
    let shared = Arc::new(state::Shared::new(side));
    (Stream(Arc::clone(&shared)), Driver::new(shared))
}
