//! Gives the proxy access to this node's replicas of the catalog and the directories, by implementing its traits.

use super::freshness::Freshness;
use super::{isolation, old_format};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use pontoon_auth::KeyUses;
use pontoon_dns::Isolation;
use pontoon_net::clock;
use pontoon_proto::id::{KeyId, NodeBoot, NodeId, RegionId, VersionId};
use pontoon_proto::key;
use pontoon_proto::worker as pb;
use pontoon_proxy::CatalogReplica;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Command as CatalogCommand, KeyKind, NodeStatus};
use pontoon_raft::cluster::{AttachedWorkers, Cluster};
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::{Command, Effect, Reply};
use pontoon_raft::group::Group;
use pontoon_tunnel::{Directories, Grant, KeyRejection, NoResponse, WorkerPort};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{broadcast, watch};

/// The timeout of a linearizable read.
const READ_WAIT: Duration = Duration::from_secs(4);

/// How long a worker whose key is revoked may take to present another one, in milliseconds.
const REKEY_TIMEOUT_MS: u64 = 10_000;

/// The replicas of one node.
#[derive(Clone)]
pub(super) struct Replicas {
    pub(super) cluster: Cluster,
    /// The keys recently used on this node.
    pub(super) key_uses: Arc<KeyUses>,
    pub(super) freshness: Freshness,
    /// `cluster.withdraw_without_quorum`.
    pub(super) may_withdraw: bool,
    /// Set later, because the worker port needs the replicas.
    pub(super) port: Arc<OnceLock<Weak<WorkerPort>>>,
}

impl Replicas {
    pub(super) fn isolation(&self) -> Isolation {
        let port = self.port.get().and_then(Weak::upgrade);
        isolation::of(&self.cluster, self.may_withdraw, port.as_deref())
    }

    fn directory(&self, region: RegionId) -> Result<Group<Directory>, NoResponse> {
        self.cluster.region(region).ok_or(NoResponse)
    }

    fn grant(&self, catalog: &Catalog, secret: &str) -> Option<Result<Grant, KeyRejection>> {
        let key = catalog.key_by_hash(&key::hash(secret))?;
        let KeyKind::Worker { tenant, version } = key.kind else {
            return Some(Err(KeyRejection::Key));
        };
        let key_valid = key.is_valid(clock::unix_seconds());
        let Some(found) = catalog.version(version) else {
            return Some(Err(if key_valid {
                KeyRejection::Version
            } else {
                KeyRejection::Key
            }));
        };
        if key_valid {
            self.key_uses.note(key.id);
        }
        Some(Ok(Grant {
            tenant,
            function: found.function,
            version,
            slots: found.slots,
            stateless: found.is_stateless(),
            is_openai: found.is_openai(),
            is_saved: found.saved,
            key: key.id,
            key_valid,
            key_expired: !key_valid && !key.revoked,
        }))
    }

    /// Returns whether sidecars may attach. Waits if the catalog is about to get its format or its incarnation, as in a cluster's
    /// first moments: a sidecar that attached before would not know which cluster its sessions belong to.
    async fn await_incarnation(&self) -> bool {
        let catalog = self.cluster.catalog();
        let mut changed = catalog.changed();
        let is_ready = || {
            let state = catalog.state();
            state.can_serve() && state.incarnation().is_some()
        };
        let is_decided = |_: &u64| is_ready() || old_format::trouble(&self.cluster).is_some();
        let _or_late = tokio::time::timeout(READ_WAIT, changed.wait_for(is_decided)).await;
        is_ready()
    }
}

#[tonic::async_trait]
impl Directories for Replicas {
    fn boots(&self) -> watch::Receiver<NodeBoot> {
        self.cluster.boots()
    }

    async fn worker_key(&self, secret: &str) -> Result<Grant, KeyRejection> {
        if key::check(secret).is_err() {
            return Err(KeyRejection::Key);
        }
        if !self.await_incarnation().await || self.freshness.stale().is_some() {
            let reason = old_format::rejection(&self.cluster);
            return Err(reason.map_or(KeyRejection::Unavailable, KeyRejection::NotServing));
        }
        if let Some(Ok(grant)) = self.grant(&self.cluster.catalog().state(), secret) {
            return Ok(grant);
        }
        // The replica may lag (H-7), so a key is only rejected after a linearizable read.
        let certain = self
            .cluster
            .catalog()
            .read(READ_WAIT)
            .await
            .map_err(|_| KeyRejection::Unavailable)?;
        self.grant(&certain, secret)
            .unwrap_or(Err(KeyRejection::Key))
    }

    fn is_key_valid(&self, key: KeyId) -> Option<bool> {
        let is_valid = self
            .cluster
            .catalog()
            .state()
            .key(key)?
            .is_valid(clock::unix_seconds());
        // Revocation is permanent, so even a stale replica can report it.
        (!is_valid || self.freshness.stale().is_none()).then_some(is_valid)
    }

    fn is_cut_off(&self, key: KeyId) -> bool {
        // A time in the future comes from a wrong clock, which must not delay the cut.
        let aborted_at = self
            .cluster
            .catalog()
            .state()
            .key(key)
            .and_then(|key| key.aborted_at);
        aborted_at.is_some_and(|at| at.abs_diff(clock::unix_ms()) >= REKEY_TIMEOUT_MS)
    }

    fn grace(&self, version: VersionId) -> Duration {
        self.cluster.catalog().state().grace(version)
    }

    fn protect(&self, version: VersionId) -> Duration {
        self.cluster.catalog().state().protect(version)
    }

    fn has_whole_records(&self) -> bool {
        self.cluster.catalog().state().has_whole_records()
    }

    fn per_user(&self, version: VersionId) -> Option<u32> {
        self.cluster.catalog().state().per_user(version)
    }

    fn slots(&self, version: VersionId) -> Option<u32> {
        Some(self.cluster.catalog().state().version(version)?.slots)
    }

    fn models(&self, version: VersionId) -> Option<Arc<pontoon_raft::catalog::Models>> {
        self.cluster.catalog().state().models(version).cloned()
    }

    async fn propose_to_catalog(&self, command: CatalogCommand) {
        let _or_repeated = self.cluster.catalog().propose(command, READ_WAIT).await;
    }

    fn incarnation(&self) -> Option<[u8; 16]> {
        Some(self.cluster.catalog().state().incarnation()?.id)
    }

    async fn read_incarnation(&self) -> Result<Option<[u8; 16]>, NoResponse> {
        let catalog = self.cluster.catalog().read(READ_WAIT).await;
        Ok(catalog
            .map_err(|_| NoResponse)?
            .incarnation()
            .map(|one| one.id))
    }

    async fn region(&self, name: &str) -> Result<Option<RegionId>, NoResponse> {
        let known = |catalog: &Catalog| catalog.region_by_name(name).map(|region| region.number);
        if let Some(number) = known(&self.cluster.catalog().state()) {
            return Ok(Some(number));
        }
        let certain = self.cluster.catalog().read(READ_WAIT).await;
        certain
            .map(|catalog| known(&catalog))
            .map_err(|_| NoResponse)
    }

    fn is_removed(&self, region: RegionId) -> bool {
        self.cluster
            .catalog()
            .state()
            .region(region)
            .is_some_and(|region| region.is_removed)
    }

    fn regions(&self) -> Vec<RegionId> {
        let regions = self.cluster.regions();
        regions.into_iter().map(|(region, _)| region).collect()
    }

    fn generation(&self, region: RegionId) -> u64 {
        self.cluster
            .region(region)
            .map_or(0, |group| group.generation())
    }

    async fn has_lost_generation(
        &self,
        region: RegionId,
        generation: u64,
    ) -> Result<bool, NoResponse> {
        let catalog = self.cluster.catalog().read(READ_WAIT).await;
        Ok(catalog
            .map_err(|_| NoResponse)?
            .has_lost_generation(region, generation))
    }

    fn has_quorum(&self, region: RegionId) -> bool {
        self.cluster
            .region(region)
            .is_some_and(|group| group.connected())
    }

    fn has_lost_quorum(&self, region: RegionId) -> bool {
        let group = self.cluster.region(region);
        group.is_some_and(|group| group.heartbeat_age().is_some() && !group.connected())
    }

    async fn propose(
        &self,
        region: RegionId,
        command: Command,
        within: Duration,
    ) -> Result<Reply, NoResponse> {
        let proposed = self.directory(region)?.propose(command, within).await;
        proposed
            .map(|proposed| proposed.reply)
            .map_err(|_| NoResponse)
    }

    async fn read(&self, region: RegionId, within: Duration) -> Result<Arc<Directory>, NoResponse> {
        let state = self.directory(region)?.read(within).await;
        state.map_err(|_| NoResponse)
    }

    fn replica(&self, region: RegionId) -> Option<Arc<Directory>> {
        self.cluster.region(region).map(|group| group.state())
    }

    fn local_directory(&self, region: RegionId) -> Option<Arc<Directory>> {
        Some(self.cluster.local_directory(&self.cluster.region(region)?))
    }

    fn attached(&self) -> &AttachedWorkers {
        self.cluster.attached()
    }

    fn effects(&self, region: RegionId) -> Option<broadcast::Receiver<Effect>> {
        self.cluster.region(region).map(|group| group.effects())
    }

    fn applied(&self, region: RegionId) -> Option<watch::Receiver<u64>> {
        self.cluster.region(region).map(|group| group.changed())
    }

    fn restored(&self, region: RegionId) -> Option<watch::Receiver<u64>> {
        self.cluster.region(region).map(|group| group.restored())
    }

    fn home(&self, node: NodeId) -> Option<RegionId> {
        Some(self.cluster.catalog().state().node(node)?.region)
    }

    fn is_node(&self, node: NodeId) -> bool {
        self.cluster.catalog().state().node(node).is_some()
    }

    fn nodes(&self) -> Vec<pb::NodeAddress> {
        let catalog = self.cluster.catalog().state();
        // Dead nodes are omitted, or sidecars would keep dialing them. They register again when they are back.
        let living = catalog.nodes();
        let living = living.filter(|node| node.status == NodeStatus::Member);
        living
            .map(|node| pb::NodeAddress {
                name: node.name.clone(),
                region: catalog
                    .region(node.region)
                    .map(|region| region.name.clone())
                    .unwrap_or_default(),
                worker: node.worker.clone(),
                node: u64::from(node.at.node.0),
            })
            .collect()
    }
}

impl CatalogReplica for Replicas {
    fn state(&self) -> Arc<Catalog> {
        self.cluster.local_catalog()
    }

    fn stale(&self) -> Option<&'static str> {
        old_format::rejection(&self.cluster).or_else(|| self.freshness.stale())
    }

    fn is_connected(&self) -> bool {
        self.cluster.catalog().connected()
    }

    fn is_failing_open(&self) -> bool {
        self.isolation() == Isolation::FailingOpen
    }

    fn is_withdrawn(&self) -> bool {
        // The sidecars' reports don't matter here.
        isolation::of(&self.cluster, self.may_withdraw, None) == Isolation::Withdrawn
    }

    fn read(&self) -> BoxFuture<'_, Option<Arc<Catalog>>> {
        async move {
            let current = self.cluster.catalog().read(READ_WAIT).await.ok()?;
            Some(self.cluster.attached().catalog(current))
        }
        .boxed()
    }

    fn write(&self, command: CatalogCommand) -> BoxFuture<'_, Option<Arc<Catalog>>> {
        async move {
            let group = self.cluster.catalog();
            let proposed = group.propose(command, READ_WAIT).await.ok()?;
            group.applied_at_least(proposed.index, READ_WAIT).await.ok()
        }
        .boxed()
    }
}
