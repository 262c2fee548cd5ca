//! Opens and closes the client ports. They close during a drain, once load balancers have had time to notice it, and
//! reopen if the drain is cancelled.
//!
//! The sockets are really closed, so that a load balancer's TCP health check fails immediately.

use super::listeners::{CLIENT, CLIENT_TLS, Sockets, tcp_listener};
use super::parts::Parts;
use crate::config::Config;
use crate::config::raw::host_of;
use pontoon_admin::ClientAccess;
use pontoon_auth::LinkBase;
use pontoon_net::cores::Cores;
use pontoon_net::drain::{Draining, Stage};
use pontoon_net::socket::{self, TcpListener};
use pontoon_net::tls::frontend::FrontendTls;
use pontoon_proxy::Active;
use pontoon_proxy::{Listener, Proxies};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The delay before retrying a failed bind.
const RETRY: Duration = Duration::from_millis(200);

/// The settings needed to reopen one port.
struct Port {
    name: &'static str,
    address: SocketAddr,
    tls: Option<FrontendTls>,
    proxies: Proxies,
}

/// The ports for clients.
pub(super) struct ClientPorts {
    listeners: Vec<TcpListener>,
    ports: Vec<Port>,
    cores: Cores,
    sockets: Sockets,
}

impl Port {
    fn new(parts: &Parts, name: &'static str, listener: &TcpListener) -> io::Result<Self> {
        let is_tls = name == CLIENT_TLS;
        let proxies = if is_tls {
            &parts.config.client_tls_proxies
        } else {
            &parts.config.client_proxies
        };
        Ok(Self {
            name,
            address: listener.local_addr()?,
            tls: parts.clients.frontend.clone().filter(|_| is_tls),
            proxies: proxies.clone(),
        })
    }

    fn with(&self, listener: TcpListener) -> Listener {
        Listener {
            listener,
            tls: self.tls.clone(),
            proxies: self.proxies.clone(),
        }
    }
}

/// In a retired process, serves the connections that wait at the client ports which its successor has left `unused`.
pub(super) fn serve_backlog(parts: &Parts, active: &Active, unused: &[String]) {
    let names = [CLIENT, CLIENT_TLS]
        .into_iter()
        .filter(|name| unused.iter().any(|unused| unused == name));
    let listeners = names.filter_map(|name| {
        let listener = tcp_listener(parts.sockets.remove(name)?).ok()?;
        Some(Port::new(parts, name, &listener).ok()?.with(listener))
    });
    let serving = pontoon_proxy::serve(
        listeners.collect(),
        active.cores.clone(),
        active.cx.clone(),
        active.registry.clone(),
        active.draining.clone(),
    );
    active.cores.spawn_critical("old client listeners", serving);
}

impl ClientPorts {
    /// Takes over listeners that are already bound.
    pub(super) fn new(
        parts: &Parts,
        clear: TcpListener,
        tls: Option<TcpListener>,
        cores: Cores,
    ) -> io::Result<ClientPorts> {
        let listeners = Vec::from_iter(std::iter::once(clear).chain(tls));
        let ports = [CLIENT, CLIENT_TLS]
            .into_iter()
            .zip(&listeners)
            .map(|(name, listener)| Port::new(parts, name, listener));
        Ok(ClientPorts {
            ports: ports.collect::<io::Result<_>>()?,
            listeners,
            cores,
            sockets: parts.sockets.clone(),
        })
    }

    /// Serves until the process exits. Connections accepted before a cancelled drain continue, and count against a
    /// separate connection limit from later ones.
    pub(super) async fn serve(
        mut self,
        active: Active,
        mut draining: Draining,
        listening: Arc<AtomicBool>,
    ) {
        loop {
            let listeners = std::mem::take(&mut self.listeners);
            let doors = self
                .ports
                .iter()
                .zip(listeners)
                .map(|(port, listener)| port.with(listener));
            let serving = pontoon_proxy::serve(
                doors.collect(),
                self.cores.clone(),
                active.cx.clone(),
                active.registry.clone(),
                draining.clone(),
            );
            self.cores.spawn_critical("client listeners", serving);
            draining.reached(Stage::Draining).await;
            listening.store(false, Ordering::Relaxed);
            self.sockets
                .retain(|name| ![CLIENT, CLIENT_TLS].contains(&name));
            if !draining.resumed().await {
                return;
            }
            for port in &self.ports {
                let listener = bind_again(port.address).await;
                // Without the copy, a successor can't bind this port, and its reload fails.
                let _or_no_reload = self.sockets.insert_tcp(port.name, port.address, &listener);
                self.listeners.push(listener);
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
