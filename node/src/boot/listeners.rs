//! Binds the sockets of all of a node's ports at startup.

use super::error::Error;
use crate::config::Config;
use pontoon_dns::Sockets;
use pontoon_net::socket::{self, TcpListener};
use pontoon_net::tls::Tls;
use pontoon_net::tls::accept::Incoming;
use std::net::SocketAddr;

pub(super) struct Listeners {
    pub(super) client: TcpListener,
    pub(super) client_tls: Option<TcpListener>,
    pub(super) worker: TcpListener,
    pub(super) peer: Incoming,
    pub(super) admin: TcpListener,
    pub(super) ops: TcpListener,
    pub(super) dns: Option<Sockets>,
}

impl Listeners {
    pub(super) async fn bind(config: &Config, tls: Option<Tls>) -> Result<Listeners, Error> {
        let bind = async |what, address: SocketAddr| {
            socket::listen(what, &address.to_string())
                .await
                .map_err(|error| Error::Start(error.to_string()))
        };
        Ok(Listeners {
            client: bind("clients (listen.client)", config.listen.client).await?,
            client_tls: match config.frontend {
                Some(_) => Some(
                    bind(
                        "clients over TLS (listen.client_tls)",
                        config.listen.client_tls,
                    )
                    .await?,
                ),
                None => None,
            },
            worker: bind("sidecars (listen.worker)", config.listen.worker).await?,
            peer: pontoon_peer::incoming(
                bind("other nodes (listen.peer)", config.listen.peer).await?,
                tls,
            ),
            admin: bind("the admin API (listen.admin)", config.listen.admin).await?,
            ops: bind("operators (listen.ops)", config.listen.ops).await?,
            dns: match &config.dns_service {
                // The simulated network has no UDP.
                Some(settings) if !pontoon_net::host::is_simulated() => {
                    Some(bind_dns(settings.listen).await?)
                }
                _ => None,
            },
        })
    }
}

/// Binds the same port for UDP and TCP.
async fn bind_dns(address: SocketAddr) -> Result<Sockets, Error> {
    let what = "DNS queries";
    let both = async {
        let udp = socket::bind_udp(what, &address.to_string()).await?;
        // Port 0 stands for any free port: TCP takes the one that UDP got.
        let tcp = socket::listen(what, &udp.local_addr()?.to_string()).await?;
        Ok::<_, std::io::Error>(Sockets { udp, tcp })
    };
    both.await.map_err(|error| Error::Start(error.to_string()))
}
