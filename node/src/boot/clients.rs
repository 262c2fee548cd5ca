//! The ports for clients: open while the node serves, closed while it drains, once load balancers had the time to
//! notice, and open again when it serves again.
//!
//! Closed, and not merely unanswered: a load balancer that connects to see who lives sends its clients
//! elsewhere at once.

use super::parts::Parts;
use crate::config::raw::Clients;
use pontoon_net::cores::Cores;
use pontoon_net::drain::{Draining, Stage};
use pontoon_net::socket::{self, TcpListener};
use pontoon_net::tls::frontend::FrontendTls;
use pontoon_proxy::auth::session_token::LinkBase;
use pontoon_proxy::call::Context;
use pontoon_proxy::listen::{self, Listener};
use pontoon_proxy::proxies::Proxies;
use pontoon_proxy::session::Sessions;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The pause after a port could not be bound again.
const RETRY: Duration = Duration::from_millis(200);

/// One port.
struct Port {
    address: SocketAddr,
    tls: Option<FrontendTls>,
    proxies: Proxies,
}

/// The ports for clients.
pub(super) struct ClientPorts {
    listeners: Vec<TcpListener>,
    ports: Vec<Port>,
    cores: Cores,
}

impl ClientPorts {
    /// Takes the ports of a node, which are bound already.
    pub(super) fn new(
        parts: &Parts,
        clear: TcpListener,
        tls: Option<TcpListener>,
        cores: Cores,
    ) -> io::Result<ClientPorts> {
        let mut all = ClientPorts {
            ports: vec![Port {
                address: clear.local_addr()?,
                tls: None,
                proxies: parts.config.client_proxies.clone(),
            }],
            listeners: vec![clear],
            cores,
        };
        if let (Some(listener), Some(front)) = (tls, parts.clients.front.clone()) {
            all.ports.push(Port {
                address: listener.local_addr()?,
                tls: Some(front),
                proxies: parts.config.client_tls_proxies.clone(),
            });
            all.listeners.push(listener);
        }
        Ok(all)
    }

    /// Serves for as long as the process lives. What was accepted before a drain that was cancelled
    /// goes on beside what comes later, and counts against another limit on connections.
    pub(super) async fn serve(
        mut self,
        cx: Arc<Context<Sessions>>,
        mut draining: Draining,
        listening: Arc<AtomicBool>,
    ) {
        loop {
            let listeners = std::mem::take(&mut self.listeners);
            let doors = self
                .ports
                .iter()
                .zip(listeners)
                .map(|(port, listener)| Listener {
                    listener,
                    tls: port.tls.clone(),
                    proxies: port.proxies.clone(),
                });
            let serving = listen::serve(
                doors.collect(),
                self.cores.clone(),
                cx.clone(),
                draining.clone(),
            );
            self.cores.spawn_acceptor("client listeners", serving);
            draining.reached(Stage::Draining).await;
            listening.store(false, Ordering::Relaxed);
            if !draining.resumed().await {
                return;
            }
            for port in &self.ports {
                self.listeners.push(bind_again(port.address).await);
            }
            listening.store(true, Ordering::Relaxed);
        }
    }
}

/// The address of links. Their cookie needs a secure origin, which is `https` or a host under `localhost`.
pub(super) fn link_base(
    config: &Clients,
    clear: &TcpListener,
    tls: Option<&TcpListener>,
) -> Option<LinkBase> {
    let domain = config
        .function_domain
        .clone()
        .filter(|domain| !domain.is_empty())?;
    let is_local = domain.rsplit('.').next() == Some("localhost");
    // Without a TLS port, a load balancer terminates TLS.
    let listener = if is_local { Some(clear) } else { tls };
    let own_port = listener
        .and_then(|listener| listener.local_addr().ok())
        .map(|address| address.port());
    Some(LinkBase {
        domain,
        tls: !is_local,
        port: config.link_port.map(u16::from).or(own_port).unwrap_or(443),
    })
}

/// Binds a port again, however long it takes: the node is not ready before.
async fn bind_again(address: SocketAddr) -> TcpListener {
    let mut logged = false;
    loop {
        match socket::listen("clients", &address.to_string()).await {
            Ok(listener) => return listener,
            Err(error) => {
                if !std::mem::replace(&mut logged, true) {
                    tracing::warn!(%error, "cannot bind a client port again after a drain was cancelled; retrying");
                }
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}
