//! The components of a running node. `wiring` builds and starts them.

use super::binary::Binary;
use super::drain::DrainHandle;
use super::listeners::Sockets;
use super::replicas::Replicas;
use super::retired::RetiredProcesses;
use super::upgrade::Upgrade;
use crate::config::Config;
use crate::ops::ready::Readiness;
use crate::waits::Waits;
use futures::FutureExt as _;
use pontoon_auth::Authority;
use pontoon_health::Activity;
use pontoon_net::tasks::{self, Kind};
use pontoon_net::tls::frontend::FrontendTls;
use pontoon_peer::Peers;
use pontoon_proxy::Active;
use pontoon_proxy::{Counters, InFlight};
use pontoon_raft::cluster::Cluster;
use pontoon_scheduler::{Balancer, Sessions};
use pontoon_tunnel::Upstream;
use pontoon_tunnel::{Metrics, WorkerPort};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// The components of a running node.
pub(super) struct Parts {
    pub(super) config: Arc<Config>,
    pub(super) cluster: Cluster,
    pub(super) peers: Peers,
    pub(super) activity: Activity,
    pub(super) upgrade: Upgrade,
    pub(super) port: Arc<WorkerPort>,
    pub(super) upstream: Arc<Upstream>,
    pub(super) sessions: Sessions,
    pub(super) balancer: Balancer,
    pub(super) counters: Arc<Counters>,
    pub(super) in_flight: Arc<InFlight>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) clients: Clients,
    pub(super) drain: DrainHandle,
    /// Remembers whether this node has been ready before.
    pub(super) readiness: Arc<Readiness>,
    /// Whether clients are accepted.
    pub(super) listening: Arc<AtomicBool>,
    /// The calls that wait for a free slot.
    pub(super) waits: Waits,
    pub(super) deliveries: crate::waits::Deliveries,
    pub(super) replicas: Replicas,
    pub(super) authority: Option<Authority>,
    /// The DNS server, if it is configured.
    pub(super) dns: Option<pontoon_dns::Server>,
    /// `None` on a simulated host.
    pub(super) binary: Option<Binary>,
    /// The listeners, for a successor.
    pub(super) sockets: Sockets,
    pub(super) retired: Arc<RetiredProcesses>,
    /// Set from the announcement of a reload until the successor is active.
    pub(super) reloading: Arc<AtomicBool>,
    /// Cancelled once this process may serve clients, probes, DNS queries and operators.
    pub(super) is_active: CancellationToken,
}

/// The handles of a node's servers.
pub(super) struct Servers {
    pub(super) active: Active,
    /// Cancelling it makes the admin and ops ports stop accepting.
    pub(super) operators: CancellationToken,
    pub(super) admin: JoinHandle<()>,
}

/// The settings of the client listeners.
pub(super) struct Clients {
    /// TLS towards clients.
    pub(super) frontend: Option<FrontendTls>,
    /// The process's file descriptor limit. `None` if it is unlimited.
    pub(super) descriptors: Option<u64>,
}

impl Parts {
    /// Spawns a critical task that begins once this process is the active one.
    pub(super) fn spawn_when_active(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<()> {
        tasks::spawn(
            Kind::Critical,
            name,
            self.is_active.clone().cancelled_owned().then(|()| task),
        )
    }
}
