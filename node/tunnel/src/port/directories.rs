//! The worker port's interface to the replicated state: the directories and the catalog.
//!
//! The node's cluster implements it. Unit tests have an implementation in memory, and run nodes and sidecars without Raft.

use pontoon_proto::id::{
    FunctionId, KeyId, NodeBoot, NodeId, RegionId, RequestId, TenantId, VersionId, WorkerId,
};
use pontoon_proto::worker as pb;
use pontoon_raft::cluster::AttachedWorkers;
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::{Binding, Command, Effect, Reply};
use pontoon_raft::directory::session::Session;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{broadcast, watch};

/// The permissions of a worker key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The account.
    pub tenant: TenantId,
    /// The function.
    pub function: FunctionId,
    /// The only version that it may attach workers of.
    pub version: VersionId,
    /// That version's slots per worker.
    pub slots: u32,
    /// Whether its calls have no sessions.
    pub stateless: bool,
    /// Whether it has the API `openai`.
    pub is_openai: bool,
    /// The version has `--saved`.
    pub is_saved: bool,
    /// The key.
    pub key: KeyId,
    /// False if the key is revoked or expired: then only a known worker may reattach, and it drains.
    pub key_valid: bool,
    /// The key has expired, and is not revoked.
    pub key_expired: bool,
}

/// The reason why a worker key was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyRejection {
    /// Unknown or of another kind; certain, by a linearizable read.
    Key,
    /// The key is good, but its version does not exist.
    Version,
    /// The catalog is unavailable.
    Unavailable,
    /// This node serves no sidecars for now, for this reason.
    NotServing(&'static str),
}

/// No response: a proposal may or may not have been applied. All commands proposed here are idempotent, so callers retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the request to the group timed out")]
pub struct NoResponse;

/// The directories of all regions and the catalog, as one node sees them.
#[tonic::async_trait]
pub trait Directories: Send + Sync + 'static {
    /// This node's current boot epoch, and later ones.
    fn boots(&self) -> watch::Receiver<NodeBoot>;

    /// The permissions of a worker key. A key that the local replica does not know is rejected only after a linearizable read.
    async fn worker_key(&self, secret: &str) -> Result<Grant, KeyRejection>;

    /// Whether a worker key is neither revoked nor expired; `None` if the local replica can't tell.
    fn is_key_valid(&self, key: KeyId) -> Option<bool>;

    /// Whether a worker key was revoked with its calls, and its sidecars have had time to present another (K-ATT-4c).
    fn is_cut_off(&self, key: KeyId) -> bool;

    /// How long an unreachable worker of a version keeps its sessions and streams, by the local replica.
    fn grace(&self, version: VersionId) -> Duration;

    /// A version's `--protect`, by the local replica.
    fn protect(&self, version: VersionId) -> Duration;

    /// Whether the stored format has the flat command for an attach.
    fn has_whole_records(&self) -> bool;

    /// A version's `--per-user`.
    fn per_user(&self, version: VersionId) -> Option<u32>;

    /// A version's current slots per worker, by the local replica.
    fn slots(&self, version: VersionId) -> Option<u32>;

    /// The models of a version with `--models`, by the local replica.
    fn models(&self, version: VersionId) -> Option<Arc<pontoon_raft::catalog::Models>>;

    /// Proposes to the catalog. The caller compares the replica later, and repeats a lost proposal.
    async fn propose_to_catalog(&self, command: pontoon_raft::catalog::command::Command);

    /// The catalog incarnation. [`Self::worker_key`] accepts no key until there is one.
    fn incarnation(&self) -> Option<[u8; 16]>;

    /// The catalog incarnation by a linearizable read.
    async fn read_incarnation(&self) -> Result<Option<[u8; 16]>, NoResponse>;

    /// The number of a region; `None` only when a linearizable read does not know it either.
    async fn region(&self, name: &str) -> Result<Option<RegionId>, NoResponse>;

    /// Whether a region was removed, by the local replica.
    fn is_removed(&self, region: RegionId) -> bool;

    /// The regions whose groups this node has a replica of.
    fn regions(&self) -> Vec<RegionId>;

    /// The generation of a region's group; 0 when it is not known here.
    fn generation(&self, region: RegionId) -> u64;

    /// Whether the catalog must have started this generation of a region's group, and lacks it by a linearizable read.
    async fn has_lost_generation(
        &self,
        region: RegionId,
        generation: u64,
    ) -> Result<bool, NoResponse>;

    /// Whether a quorum of a region's group has recently confirmed a heartbeat of this node.
    fn has_quorum(&self, region: RegionId) -> bool;

    /// Whether this process has had such a quorum, and has none now.
    fn has_lost_quorum(&self, region: RegionId) -> bool;

    /// Proposes to a region's group.
    async fn propose(
        &self,
        region: RegionId,
        command: Command,
        within: Duration,
    ) -> Result<Reply, NoResponse>;

    /// A region's directory by a linearizable read.
    async fn read(&self, region: RegionId, within: Duration) -> Result<Arc<Directory>, NoResponse>;

    /// A region's directory by the local replica: a hint.
    fn replica(&self, region: RegionId) -> Option<Arc<Directory>>;

    /// That replica, with the stateless workers that are attached here, whether or not that is committed.
    fn local_directory(&self, region: RegionId) -> Option<Arc<Directory>>;

    /// The stateless workers that are attached here.
    fn attached(&self) -> &AttachedWorkers;

    /// Subscribes to a region's effects, which are hints.
    fn effects(&self, region: RegionId) -> Option<broadcast::Receiver<Effect>>;

    /// Changes whenever an entry of a region's group is applied here.
    fn applied(&self, region: RegionId) -> Option<watch::Receiver<u64>>;

    /// Changes when a region's directory has changed without effects: by a snapshot, a replay or a new generation.
    fn restored(&self, region: RegionId) -> Option<watch::Receiver<u64>>;

    /// The region of a node.
    fn home(&self, node: NodeId) -> Option<RegionId>;

    /// Whether the catalog has a node of this number.
    fn is_node(&self, node: NodeId) -> bool;

    /// The nodes that sidecars may attach to.
    fn nodes(&self) -> Vec<pb::NodeAddress>;
}

/// The binding of a live session.
pub fn binding(directory: &Directory, id: RequestId) -> Option<Binding> {
    directory.session(id).and_then(Session::binding)
}

/// Whether a live session is bound to this worker by the binding with this index.
pub(super) fn is_bound(directory: &Directory, id: RequestId, worker: WorkerId, index: u64) -> bool {
    binding(directory, id).is_some_and(|b| (b.worker, b.index) == (worker, index))
}
