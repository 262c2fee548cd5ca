//! The worker port: the node's listener for sidecars, which accepts their control streams and the links of their tunnels.
//!
//! [`accept`] dispatches new connections. A control stream goes through [`attach`] and [`hello`], then runs in [`control`] and
//! is listed in [`sidecars`]. A tunnel begins with a [`request`] to the sidecar, whose CONNECT presents one of the [`tickets`].
//! [`relaying`] forwards a CONNECT that arrives at another node, [`links`] keeps idle links, and [`resumes`] accepts new links
//! for running tunnels. [`reconcile`] and [`key_watch`] keep sidecars and directories consistent. [`heartbeat`] measures a
//! control stream, and [`takeover`] hands a worker to its restarted sidecar. In a burst, requests wait in the [`dial_queue`].
//! [`revival`] finds the control streams of a dormant worker, and [`quorum`] exchanges quorum reports with sidecars.
//! [`retired`] serves the tunnels that a reload has left in another process.

mod accept;
mod attach;
mod confirm;
mod control;
mod dial_queue;
mod directories;
mod heartbeat;
mod hello;
mod in_use;
mod key_watch;
mod links;
mod models;
mod nodes;
mod propose;
mod quorum;
mod reconcile;
mod relaying;
mod request;
mod restores;
mod resumes;
mod retired;
mod revival;
mod rollback;
pub(crate) mod sidecars;

mod takeover;
pub(crate) mod tickets;
mod unauthenticated;

pub use accept::serve;
pub use dial_queue::DialFor;
pub use directories::{Directories, Grant, KeyRejection, NoResponse, binding};
pub(crate) use links::WorkerLink;
pub use models::retire_models;
pub(crate) use nodes::Nodes;
pub(crate) use request::session_order;
pub(crate) use resumes::{ConnectInfo, Resumable, Secret};
pub use retired::RetiredTunnels;
pub(crate) use sidecars::Sidecars;

use crate::history::History;
use crate::metrics::Metrics;
use crate::timeouts;
use crate::tunnel::WorkerRef;
use bytes::Bytes;
use dial_queue::DialQueue;
use links::IdleLinks;
use pontoon_health::Health;
use pontoon_proto::connect::GRACE_DEFAULT;
use pontoon_proto::id::{NodeBoot, RegionId};
use pontoon_proto::worker::node_message::Message;
use pontoon_proto::worker::{NodeDraining, NodeStaying, OpenTunnel};
use pontoon_raft::directory::Directory;
use relaying::Relays;
use std::sync::Arc;
use std::time::Duration;
use tickets::Tickets;
use tokio_util::sync::CancellationToken;

/// This node, as sidecars know it.
pub struct Identity {
    /// The `host:port` at which they reach its worker port.
    pub address: String,
    /// The cluster's id.
    pub cluster: [u8; 16],
    /// The node's name.
    pub name: String,
}

/// The state of this node's worker port.
pub struct WorkerPort {
    identity: Identity,
    /// The node's replicas.
    pub directories: Arc<dyn Directories>,
    /// The other nodes.
    pub nodes: Arc<dyn Nodes>,
    /// The metrics of sessions, tunnels and relays.
    pub metrics: Arc<Metrics>,
    /// The workers' health.
    pub health: Health,
    /// The recent closes and ends.
    pub history: History,
    /// Cancelled when the node stops.
    pub stop: CancellationToken,
    /// The sidecars that are attached here.
    pub sidecars: Sidecars,
    pub(crate) tickets: Tickets,
    pub(crate) dial_queue: DialQueue,
    /// The sessions that the sidecars report as in use.
    pub in_use: in_use::InUse,
    links: IdleLinks,
    relays: Relays,
    processes: retired::Processes,
}

impl WorkerPort {
    /// A port that does not listen yet; see [`serve`]. Cancelling `stop` closes its control streams and tunnels.
    pub fn new(
        identity: Identity,
        directories: Arc<dyn Directories>,
        nodes: Arc<dyn Nodes>,
        metrics: Arc<Metrics>,
        health: Health,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let at = *directories.boots().borrow();
        Arc::new(Self {
            identity,
            directories,
            nodes,
            tickets: Tickets::new(at, Arc::clone(&metrics)),
            metrics,
            health,
            history: History::default(),
            stop,
            sidecars: Sidecars::default(),
            dial_queue: DialQueue::new(),
            in_use: in_use::InUse::default(),
            links: IdleLinks::default(),
            relays: Relays::default(),
            processes: retired::Processes::default(),
        })
    }

    /// Notifies sidecars that this node drains, so that they attach elsewhere, or that it no longer does. Their control
    /// streams and tunnels here stay open.
    pub fn set_draining(&self, is_draining: bool) {
        self.relays.is_draining.send_replace(is_draining);
        self.sidecars.broadcast(&if is_draining {
            Message::NodeDraining(NodeDraining {})
        } else {
            Message::NodeStaying(NodeStaying {})
        });
    }

    /// This node and its current boot epoch.
    pub fn at(&self) -> NodeBoot {
        *self.directories.boots().borrow()
    }

    /// The round trip between a worker's sidecar and this node if it is attached here, otherwise that to a node where it is.
    /// Zero if it is unknown.
    pub fn round_trip(&self, to: WorkerRef) -> Duration {
        let recorded = || {
            let replica = self.directory_of(to)?;
            Some(Duration::from_micros(
                replica.contact(to.worker)?.round_trip_us,
            ))
        };
        self.sidecars
            .round_trip(to.worker)
            .or_else(recorded)
            .unwrap_or_default()
    }

    /// A worker's directory: the replica, or the local view if only that can have the worker.
    fn directory_of(&self, to: WorkerRef) -> Option<Arc<Directory>> {
        let replica = self.directories.replica(to.region);
        let replica = replica.filter(|replica| {
            replica.worker(to.worker).is_some() || !self.directories.attached().contains(to.worker)
        });
        replica.or_else(|| self.directories.local_directory(to.region))
    }

    /// The address of this node's worker port.
    pub fn address(&self) -> &str {
        &self.identity.address
    }

    /// Registers a resumable tunnel, and writes its secret into `order`.
    pub(crate) fn resumable(&self, order: &mut OpenTunnel) -> Resumable {
        let resumable = self.tickets.resumes.register(self.at());
        order.resume = resumable.secret.ticket.encode();
        resumable
    }

    /// How long a suspended tunnel to this worker is kept.
    pub(crate) fn tunnel_grace(&self, to: Option<WorkerRef>) -> Duration {
        let recorded = |to: WorkerRef| Some(self.directory_of(to)?.contact(to.worker)?.grace());
        to.and_then(recorded).unwrap_or(GRACE_DEFAULT)
    }

    /// A timeout for a dial by this worker's sidecar, which follows its round trip.
    pub fn dial_timeout(&self, to: WorkerRef, base: Duration) -> Duration {
        timeouts::with_round_trips(base, self.round_trip(to))
    }

    /// The catalog incarnation as it is sent to a region's sidecars; empty if there is none yet. It is also empty without a quorum:
    /// this node may be from before a restore, and a sidecar that adopted its incarnation would be rejected by the new cluster.
    fn incarnation(&self, region: RegionId) -> Bytes {
        let incarnation = self.directories.incarnation();
        let incarnation = incarnation.filter(|_| self.directories.has_quorum(region));
        incarnation.map_or_else(Bytes::new, |id| Bytes::copy_from_slice(&id))
    }
}
