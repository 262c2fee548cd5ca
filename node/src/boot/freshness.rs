//! Decides whether this node's replicas are current enough to accept credentials (C-KEY-5, O-DIV-1).
//!
//! A stale replica may lack a revocation, and so may one that differs from its leader. The node is then not ready, and rejects new calls; calls in flight continue.

use pontoon_net::tasks;
use pontoon_proto::id::GroupId;
use pontoon_raft::cluster::Cluster;
use pontoon_raft::group::Divergence;
use pontoon_raft::wakes;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The interval at which the groups are checked. Their heartbeats, from which they know their lag, have the same one.
const CHECK_EVERY: Duration = Duration::from_secs(1);

const STUCK: &str = "a replica has been stuck behind its leader for 10 s: check that the other nodes can reach this node's peer address";
const DIFFERS: &str = "a replica differs from its leader's: see `pontoon cluster health`";

/// The file in the data directory with an export of a catalog that differs.
const DIFFERING_EXPORT: &str = "catalog-differs.json";

const NO_QUORUM: &str =
    "the catalog has had no quorum for longer than cluster.credentials_without_quorum_ms";

/// The first of this node's replicas that differs from its leader.
fn divergence(cluster: &Cluster) -> Option<(GroupId, Divergence)> {
    let of_catalog = cluster
        .catalog()
        .divergence()
        .map(|found| (GroupId::Catalog, found));
    let mut regions = cluster.regions().into_iter();
    of_catalog.or_else(|| regions.find_map(|(_, group)| Some((group.id(), group.divergence()?))))
}

/// The freshness of one node's replicas. Cheap to clone.
#[derive(Clone)]
pub(super) struct Freshness {
    cluster: Cluster,
    /// `cluster.credentials_without_quorum_ms`.
    without_quorum: Option<Duration>,
    /// The result of the last check, so that calls take no lock for it.
    is_stuck: Arc<AtomicBool>,
    differs: Arc<AtomicBool>,
}

impl Freshness {
    pub(super) fn new(cluster: Cluster, without_quorum: Option<Duration>) -> Self {
        Self {
            differs: Arc::new(AtomicBool::new(divergence(&cluster).is_some())),
            cluster,
            without_quorum,
            is_stuck: Arc::default(),
        }
    }

    /// Why the replicas are stale, if they are.
    pub(super) fn stale(&self) -> Option<&'static str> {
        if self.differs.load(Ordering::Relaxed) {
            return Some(DIFFERS);
        }
        if self.is_stuck.load(Ordering::Relaxed) {
            return Some(STUCK);
        }
        let limit = self.without_quorum?;
        let catalog = self.cluster.catalog();
        // After a restart, the replica's age is unknown.
        let is_over =
            !catalog.connected() && catalog.heartbeat_age().is_none_or(|age| age >= limit);
        is_over.then_some(NO_QUORUM)
    }

    /// The same for an operator, with the group and the leader of a replica that differs.
    pub(super) fn trouble(&self) -> Option<String> {
        let Some((group, found)) = divergence(&self.cluster) else {
            return self.stale().map(str::to_owned);
        };
        let catalog = self.cluster.catalog().state();
        let leader = catalog
            .node(found.leader)
            .map_or_else(|| found.leader.to_string(), |node| node.name.clone());
        let group = match group {
            GroupId::Region(number) => catalog
                .region(number)
                .map_or_else(|| number.to_string(), |region| region.name.clone()),
            GroupId::Catalog => "catalog".to_owned(),
        };
        Some(format!(
            "its replica of group {group} differs from that of node {leader} at entry {}, so it rejects calls (see \"Replicas differ\" in the operating guide)",
            found.index
        ))
    }

    /// Saves the catalog, whose changes the leader may lack.
    fn export_catalog(&self) {
        let identity = Arc::clone(self.cluster.identity());
        let catalog = self.cluster.catalog().state();
        tasks::spawn(tasks::Kind::Worker, "export of the catalog", async move {
            let path = identity.dir().join(DIFFERING_EXPORT);
            let file = path.display().to_string();
            match tasks::blocking(move || pontoon_admin::save(&catalog, &identity.cluster(), &path))
                .await
            {
                Ok(Ok(())) => tracing::warn!(
                    file,
                    "saved this node's catalog, which differs from the leader's"
                ),
                failed => tracing::error!(file, ?failed, "cannot save this node's catalog"),
            }
        });
    }

    /// Checks the groups for as long as the node runs, and logs each change.
    pub(super) async fn watch(self) {
        let mut check = wakes::ticks(CHECK_EVERY);
        let mut logged = self.stale();
        let mut exported = None;
        let mut region_begun = self.cluster.region_begun();
        loop {
            // A replica may start with a stored finding.
            tokio::select! {
                biased;
                _ = check.tick() => {}
                Ok(()) = region_begun.changed() => {}
            }
            // An empty directory serves no calls, and stays empty while the autopilot is paused.
            let regions = self.cluster.regions();
            let mut begun = regions
                .iter()
                .filter(|(_, group)| *group.changed().borrow() > 0);
            let is_stuck =
                self.cluster.catalog().is_stuck() || begun.any(|(_, group)| group.is_stuck());
            self.is_stuck.store(is_stuck, Ordering::Relaxed);
            self.differs
                .store(divergence(&self.cluster).is_some(), Ordering::Relaxed);
            let found = self.cluster.catalog().divergence();
            if std::mem::replace(&mut exported, found) != found && found.is_some() {
                self.export_catalog();
            }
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
