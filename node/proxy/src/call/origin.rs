//! The source of a connection or of a call.

use std::net::SocketAddr;

/// The address and transport of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    /// The client's address, from the socket or from a trusted PROXY header.
    pub peer: SocketAddr,
    /// Whether the client uses TLS.
    pub tls: bool,
}
