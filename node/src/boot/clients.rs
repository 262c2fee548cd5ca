//! Opens and closes the client ports. They close during a drain, once load balancers have had time to notice it, and
//! reopen if the drain is cancelled.
//!
//! The sockets are really closed, so that a load balancer's TCP health check fails immediately.

use super::parts::Parts;
use crate::config::Config;
use crate::config::raw::host_of;
use pontoon_admin::ClientAccess;
use pontoon_auth::LinkBase;
use pontoon_net::cores::Cores;
use pontoon_net::drain::{Draining, Stage};
use pontoon_net::socket::{self, TcpListener};
use pontoon_net::tls::frontend::FrontendTls;
use pontoon_proxy::{Context, Listener, Proxies};
use pontoon_scheduler::Sessions;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The delay before retrying a failed bind.
const RETRY: Duration = Duration::from_millis(200);

/// The settings needed to reopen one port.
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
    /// Takes over listeners that are already bound.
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
        if let (Some(listener), Some(front)) = (tls, parts.clients.frontend.clone()) {
            all.ports.push(Port {
                address: listener.local_addr()?,
                tls: Some(front),
                proxies: parts.config.client_tls_proxies.clone(),
            });
            all.listeners.push(listener);
        }
        Ok(all)
    }

    /// Serves until the process exits. Connections accepted before a cancelled drain continue, and count against a
    /// separate connection limit from later ones.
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
            let serving = pontoon_proxy::serve(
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

/// How clients reach a node with this client address, which is this one or has the same settings.
pub(super) fn access(parts: &Parts) -> ClientAccess {
    let config = parts.config.clone();
    let front = parts.clients.frontend.clone();
    let of_cluster =
        (config.cluster_host.clone()).map(|host| (config.public_addresses().url, host));
    Arc::new(move |address| {
        let (url, host) = match address {
            Some(address) => (
                config.client_url(address),
                host_of(address).unwrap_or_default(),
            ),
            None => of_cluster.clone()?,
        };
        let is_public = config.acme.is_some() && pontoon_schema::node_config::is_public_name(&host);
        let is_own = front.as_ref().is_some_and(FrontendTls::is_that_of_node);
        Some(pontoon_proto::admin::ClientAccess {
            needs_cluster_ca: url.starts_with("https://") && is_own && !is_public,
            has_installer: config.clients.installer,
            node: String::new(),
            url,
        })
    })
}

/// The address of links; `None` without a function domain.
pub(super) fn link_base(config: &Config) -> Option<LinkBase> {
    let domain = config.clients.function_domain.clone();
    let public = config.public_addresses();
    Some(LinkBase {
        domain: domain.filter(|domain| !domain.is_empty())?,
        tls: public.link_tls,
        orders_certificates: config.acme.is_some() && public.link_tls,
        port: public.link_port,
    })
}

/// Retries until the port is bound again. The node is not ready until then.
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
