//! The components of a running node. `wiring` builds and starts them.

use super::drain::DrainHandle;
use super::replicas::Replicas;
use super::upgrade::Upgrade;
use crate::config::Config;
use crate::ops::ready::Readiness;
use crate::waits::Waits;
use pontoon_auth::Authority;
use pontoon_health::Activity;
use pontoon_net::tls::frontend::FrontendTls;
use pontoon_peer::Peers;
use pontoon_proxy::{Counters, InFlight};
use pontoon_raft::cluster::Cluster;
use pontoon_scheduler::{Balancer, Sessions};
use pontoon_tunnel::{Metrics, WorkerPort};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// The components of a running node.
pub(super) struct Parts {
    pub(super) config: Arc<Config>,
    pub(super) cluster: Cluster,
    pub(super) peers: Peers,
    pub(super) activity: Activity,
    pub(super) upgrade: Upgrade,
    pub(super) port: Arc<WorkerPort>,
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
    pub(super) replicas: Replicas,
    pub(super) authority: Option<Authority>,
    /// The DNS server, if it is configured.
    pub(super) dns: Option<pontoon_dns::Server>,
}

/// The settings of the client listeners.
pub(super) struct Clients {
    /// TLS towards clients.
    pub(super) frontend: Option<FrontendTls>,
    /// The process's file descriptor limit. `None` if it is unlimited.
    pub(super) descriptors: Option<u64>,
}
