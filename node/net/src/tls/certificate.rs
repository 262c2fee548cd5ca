//! Chooses the certificate of an HTTP/1.1 port such as the ops port (the node's own, or the one for clients), and performs the
//! server's TLS handshake with it.

use super::frontend::FrontendTls;
use super::material::HTTP1;
use super::{Tls, explain};
use rustls::ServerConfig;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

/// The certificate to present. Each handshake uses the most recently loaded files.
#[derive(Clone)]
pub enum Certificate {
    /// The node's own, as on the admin port.
    Node(Tls),
    /// The certificate for clients.
    Client(FrontendTls),
}

impl Certificate {
    /// Prefers the node's certificate, which has its machine's name, to the one for clients.
    pub fn of(node: Option<Tls>, clients: Option<FrontendTls>) -> Option<Self> {
        node.map(Self::Node).or(clients.map(Self::Client))
    }

    /// Performs the server's side of a handshake.
    ///
    /// # Errors
    ///
    /// A text for operators, see [`explain`].
    pub async fn accept_http1<IO>(&self, stream: IO) -> Result<TlsStream<IO>, String>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let config = match self {
            Self::Node(tls) => tls.config_for_others(),
            Self::Client(tls) => tls.config(),
        };
        let mut config = ServerConfig::clone(&config);
        config.alpn_protocols = vec![HTTP1.to_vec()];
        let accepted = TlsAcceptor::from(Arc::new(config)).accept(stream).await;
        accepted.map_err(|error| explain::io(&error))
    }
}
