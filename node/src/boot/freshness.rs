//! Decides whether this node's replicas are current enough to accept credentials (C-KEY-5).
//!
//! A stale replica may lack a revocation. The node is then not ready, and rejects new calls; calls in flight continue.

use pontoon_raft::cluster::Cluster;
use pontoon_raft::wakes;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The interval at which the groups are checked. Their heartbeats, from which they know their lag, have the same one.
const CHECK_EVERY: Duration = Duration::from_secs(1);

const STUCK: &str = "a replica has been stuck behind its leader for 10 s: check that the other nodes can reach this node's peer address";
const NO_QUORUM: &str =
    "the catalog has had no quorum for longer than cluster.credentials_without_quorum_ms";

/// The freshness of one node's replicas. Cheap to clone.
#[derive(Clone)]
pub(super) struct Freshness {
    cluster: Cluster,
    /// `cluster.credentials_without_quorum_ms`.
    without_quorum: Option<Duration>,
    /// The result of the last check, so that calls take no lock for it.
    is_stuck: Arc<AtomicBool>,
}

impl Freshness {
    pub(super) fn new(cluster: Cluster, without_quorum: Option<Duration>) -> Self {
        Self {
            cluster,
            without_quorum,
            is_stuck: Arc::default(),
        }
    }

    /// Why the replicas are stale, if they are.
    pub(super) fn stale(&self) -> Option<&'static str> {
        if self.is_stuck.load(Ordering::Relaxed) {
            return Some(STUCK);
        }
        let limit = self.without_quorum?;
        let catalog = self.cluster.catalog();
        // After a restart, the replica's age is unknown.
        let is_over = !catalog.connected() && catalog.beat_age().is_none_or(|age| age >= limit);
        is_over.then_some(NO_QUORUM)
    }

    /// Checks the groups for as long as the node runs, and logs each change.
    pub(super) async fn watch(self) {
        let mut check = wakes::ticks(CHECK_EVERY);
        let mut logged = self.stale();
        loop {
            check.tick().await;
            // An empty directory serves no calls, and stays empty while the autopilot is paused.
            let regions = self.cluster.regions();
            let mut begun = regions
                .iter()
                .filter(|(_, group)| *group.changed().borrow() > 0);
            let is_stuck =
                self.cluster.catalog().is_stuck() || begun.any(|(_, group)| group.is_stuck());
            self.is_stuck.store(is_stuck, Ordering::Relaxed);
            let stale = self.stale();
            match stale {
                _ if stale == logged => {}
                Some(why) => tracing::error!(
                    why,
                    "this node rejects new calls, because it may have missed key revocations"
                ),
                None => tracing::info!("this node's replicas are current: it accepts new calls"),
            }
            logged = stale;
        }
    }
}
