//! The commands, replies and effects of the catalog's state machine.
//!
//! The order of variants is part of the log format: append, never insert. Creates are idempotent by the id that the proposer
//! generated: a repeat returns `Done`, and different content under the same id returns `Conflict`.
//!
//! The log does not store the names of fields and variants. Catalog exports do, for limits, policies, states and key kinds, so
//! those names must not change either.

pub use super::entities::*;
pub use super::interface::{Api, Interface, SessionKey};
pub use super::key::{Key, KeyField};
pub use super::parts::{PolicyChange, Restrictions, Setting, TrustRules};
pub use super::reply::{Effect, Reply};
pub use super::token_secret::TokenSecret;
pub use super::trust_rules::{SigningKeys, Trust, TrustField};
pub use super::version::{Version, VersionField};

use crate::member::{DataDirId, Survive, TimingProfile};
use crate::record::Whole;
use pontoon_proto::id::{
    FunctionId, GroupId, KeyId, NodeId, RegionId, TenantId, VersionId, WorkerId,
};
use serde::{Deserialize, Serialize};

/// A proposal to the catalog. The hidden variants belong to formats up to 13; see `split`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Creates a tenant.
    CreateTenant(Tenant),
    #[doc(hidden)]
    CreateKey(Key),
    /// Revokes a key, which is rejected from the next call on.
    RevokeKey {
        /// The key.
        id: KeyId,
        /// The actor in the audit trail.
        actor: String,
    },
    /// Creates a function.
    CreateFunction(Function),
    #[doc(hidden)]
    CreateVersion(Version),
    #[doc(hidden)]
    SetVersionState {
        id: VersionId,
        state: VersionState,
        actor: String,
    },
    /// Creates a region, with the number, generation and initial voters of its directory.
    AddRegion(Region),
    /// Records a node's name, region, boot epoch and addresses. Proposed each time the node starts.
    PutNode(Node),
    /// Advances the state clock.
    Tick,
    /// Assigns a node number and a data epoch to a node with an empty data directory.
    AdmitNode(Admission),
    /// Marks an unresponsive node as dead, or as alive again. Proposed by the catalog's leader.
    MarkNode {
        /// The node.
        node: NodeId,
        /// If true, its votes are reassigned to other nodes.
        dead: bool,
    },
    /// Removes a node permanently.
    RemoveNode {
        /// The node.
        node: NodeId,
        /// The actor in the audit trail.
        actor: String,
    },
    /// Sets the kind of failure that a region's directory must tolerate.
    SetSurvive {
        /// The region.
        region: RegionId,
        /// The failure to tolerate.
        survive: Survive,
        /// The actor in the audit trail.
        actor: String,
    },
    /// Sets a group's timing, its profile of Raft timeouts.
    SetPace {
        /// The group.
        group: GroupId,
        /// The new timing.
        profile: TimingProfile,
    },
    /// Orders the other regions by their distance from one region.
    SetNearest {
        /// The region from which distances are measured.
        region: RegionId,
        /// The other regions, nearest first.
        nearest: Vec<RegionId>,
    },
    /// Restarts a region's directory under a new generation, from one node's replica. Entries that this replica lacks are lost.
    RecoverRegion {
        /// The region.
        region: RegionId,
        /// The new generation; see [`super::Catalog::next_generation`].
        generation: u64,
        /// The node whose replica is used.
        seed: NodeId,
        /// The actor in the audit trail.
        actor: String,
    },
    /// Permanently removes a region that has no nodes, along with its sessions.
    RemoveRegion {
        /// The region.
        region: RegionId,
        /// The actor in the audit trail.
        actor: String,
    },
    /// Pauses or resumes the autopilot, which changes the groups' membership.
    SetAutopilot {
        /// False pauses it.
        on: bool,
        /// The actor in the audit trail.
        actor: String,
    },
    /// Raises the entry format that leaders write.
    RaiseFormat {
        /// The new format. A lower one is ignored.
        format: u16,
    },
    /// Records a step of the autopilot in the audit trail.
    Note {
        /// A description of the step.
        what: String,
    },
    /// Sets or removes the limit on new sessions of a tenant or version. Needs format 2.
    SetLimit {
        /// The tenant or version.
        of: Limited,
        /// The new values.
        change: LimitChange,
        /// The actor in the audit trail.
        actor: String,
    },
    /// Sets the weights that split a function's calls between its versions, for calls that name no version. Needs
    /// format 3.
    SetWeights {
        /// The function.
        function: FunctionId,
        /// Replaces all weights. An unlisted version has weight 0, and an empty list removes the weights.
        weights: Vec<(VersionId, u32)>,
        /// The actor in the audit trail.
        actor: String,
    },
    #[doc(hidden)]
    SetSpill {
        version: VersionId,
        region_policy: RegionPolicy,
        actor: String,
    },
    /// Adds an audit entry for an operator's action on a process, which changes no record. Needs format 3.
    Record {
        /// A description of the action, of at most [`RECORD_MAX`] bytes.
        what: String,
        /// The actor in the audit trail.
        actor: String,
    },
    /// Shares a function with another tenant, or stops sharing it. Needs format 4.
    SetShare {
        /// The function.
        function: FunctionId,
        /// The guest tenant.
        tenant: TenantId,
        /// Whether the guest may call it.
        shared: bool,
        /// The actor in the audit trail.
        actor: String,
    },
    #[doc(hidden)]
    Set {
        setting: Setting,
        value: u64,
        actor: String,
    },
    /// Applies several commands atomically. Needs format 6.
    All(Vec<Command>),
    /// Restarts the catalog from one node's replica, and raises the format to 6. Entries that this replica
    /// lacks are lost.
    Recover(Recovery),
    #[doc(hidden)]
    SetStateless {
        version: VersionId,
        affinity: String,
        actor: String,
    },
    /// Wraps a command with its origin, for the audit trail. Needs format 6.
    By {
        /// When it was proposed, and by whom.
        origin: Origin,
        /// The command to apply.
        command: Box<Command>,
    },
    /// Records when keys were created and last used. Not audited. Needs format 6.
    KeyTimes(Vec<(KeyId, KeyTimes)>),
    /// Renames a tenant, function or version, which keeps its id. Needs format 6.
    Rename {
        /// The record to rename. Versions have names from format 7 on.
        entity: Entity,
        /// Its new name.
        name: String,
        /// The actor in the audit trail.
        actor: String,
    },
    /// Deletes a tenant, function or version that nothing depends on. Needs format 6.
    Delete {
        /// The record to delete.
        entity: Entity,
        /// The actor in the audit trail.
        actor: String,
    },
    /// Adds or removes a trust, which lets an external party authenticate callers for a tenant. Needs format 6.
    SetTrust {
        /// The issuer or account.
        party: TrustedParty,
        /// The tenant.
        tenant: TenantId,
        /// False removes the trust.
        trusted: bool,
        /// The actor in the audit trail.
        actor: String,
    },
    #[doc(hidden)]
    SetTrustRules {
        party: TrustedParty,
        restrictions: Option<Restrictions>,
        keys: Option<SigningKeys>,
        actor: String,
    },
    /// Records the catalog incarnation, unless it is set. Needs format 7.
    SetIncarnation(Incarnation),
    #[doc(hidden)]
    SetInterface {
        version: VersionId,
        interface: Interface,
        actor: String,
    },
    /// Adds or removes an alias of a function. This and the following commands need format 7 too.
    SetAlias {
        /// The function.
        function: FunctionId,
        /// The alias.
        alias: String,
        /// False removes it.
        present: bool,
        /// For the audit trail.
        actor: String,
    },
    /// Locks a function's named sessions to its only region, unless they are locked.
    LockNames {
        /// The function.
        function: FunctionId,
        /// The proposer's wall clock, in milliseconds since 1970.
        unix_ms: u64,
    },
    /// Releases that lock, after the region's directory has retired it.
    UnlockNames {
        /// The function.
        function: FunctionId,
        /// The epoch of the lock.
        epoch: u64,
    },
    /// Sets the secret of session tokens.
    SetTokenSecret {
        /// Random.
        secret: TokenSecret,
        /// For the audit trail. Without it, an existing secret stays.
        rotated_by: Option<String>,
    },
    #[doc(hidden)]
    ChangePolicy {
        version: VersionId,
        change: PolicyChange,
        actor: String,
    },
    /// Locks a function's named sessions to a region, unless they have a lock other than `retired`. Needs format 8.
    MoveNames {
        /// The function.
        function: FunctionId,
        /// The epoch of the current lock, which its directory has retired.
        retired: Option<u64>,
        /// The new region.
        region: RegionId,
        /// The proposer's wall clock, in milliseconds since 1970.
        unix_ms: u64,
    },
    #[doc(hidden)]
    SetModels {
        version: VersionId,
        only: Vec<String>,
        actor: String,
    },
    /// Records the models of a worker. Needs format 8.
    ListModels {
        /// The worker's version.
        version: VersionId,
        /// The worker.
        worker: WorkerId,
        /// Its models.
        list: super::ModelList,
        /// Dead workers of the version, whose lists are removed.
        gone: Vec<WorkerId>,
    },
    #[doc(hidden)]
    SetAllow {
        key: KeyId,
        rules: Vec<String>,
        actor: String,
    },
    /// Records a step towards a host's public certificate. Needs format 8.
    Acme {
        /// The host's name, in lower case.
        host: String,
        /// The step.
        step: super::acme::Step,
    },
    /// Replaces the lists of departed workers with a memory of their models, and forgets old ones. This and the next command need
    /// format 9.
    RetireModels {
        /// The workers' version.
        version: VersionId,
        /// The workers.
        gone: Vec<WorkerId>,
        /// The proposer's wall clock, in seconds since 1970.
        unix: u64,
    },
    /// Forgets a model that no present worker lists.
    ForgetModel {
        /// Its version.
        version: VersionId,
        /// Its name.
        model: String,
        /// For the audit trail.
        actor: String,
    },
    #[doc(hidden)]
    SetTrustManage {
        party: TrustedParty,
        may_manage: bool,
        actor: String,
    },
    /// Changes the limits of a tenant's users. Needs format 13.
    SetUserLimit {
        /// The tenant.
        tenant: TenantId,
        /// The users that it applies to; empty for all.
        subject: String,
        /// The new values.
        change: UserLimitChange,
        /// For the audit trail.
        actor: String,
    },
    #[doc(hidden)]
    SetUserHeader {
        key: KeyId,
        header: String,
        actor: String,
    },
    /// Creates a version. This and the following commands need format 14; see [`super::Catalog::for_log`].
    AddVersion(Box<Whole<Version>>),
    /// Creates a key.
    AddKey(Box<Whole<Key>>),
    /// Sets fields of a version.
    ChangeVersion {
        /// The version.
        id: VersionId,
        /// The new values.
        fields: Vec<VersionField>,
        /// For the audit trail.
        actor: String,
    },
    /// Sets fields of a key.
    ChangeKey {
        /// The key.
        id: KeyId,
        /// The new values.
        fields: Vec<KeyField>,
        /// For the audit trail.
        actor: String,
    },
    /// Sets fields of a trust.
    ChangeTrust {
        /// The trust.
        party: TrustedParty,
        /// The new values.
        fields: Vec<TrustField>,
        /// For the audit trail.
        actor: String,
    },
    /// Suspends or resumes a tenant.
    SetSuspended {
        /// The tenant.
        tenant: TenantId,
        /// Whether its calls are rejected.
        suspended: bool,
        /// For the audit trail.
        actor: String,
    },
}

impl From<Version> for Command {
    fn from(version: Version) -> Self {
        Self::AddVersion(Box::new(Whole(version)))
    }
}

impl From<Key> for Command {
    fn from(key: Key) -> Self {
        Self::AddKey(Box::new(Whole(key)))
    }
}

impl Command {
    /// The commands that revoke a key. With `abort_at`, in milliseconds since 1970, they also abort its calls.
    pub fn revocation(id: KeyId, abort_at: Option<u64>, actor: &str) -> Vec<Self> {
        let actor = || actor.to_owned();
        let fields = vec![KeyField::AbortedAt(abort_at)];
        let abort = abort_at.map(|_| Self::ChangeKey {
            id,
            fields,
            actor: actor(),
        });
        [Self::RevokeKey { id, actor: actor() }]
            .into_iter()
            .chain(abort)
            .collect()
    }
}

/// The catalog incarnation, which identifies one bootstrap of a cluster. The cluster id can't: it hashes the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incarnation {
    /// Random.
    pub id: [u8; 16],
    /// The proposer's wall clock, in milliseconds since 1970. Shows which of two clusters with the same id is older.
    pub unix_ms: u64,
}

/// The origin of a command, for the audit trail. It includes the time, because the state machine has no wall clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// Milliseconds since 1970, by the wall clock of the node that proposed the command; 0: unknown.
    pub unix_ms: u64,
    /// The method of the admin API, such as `CreateTenant`. Empty for the cluster's automatic changes.
    pub action: String,
    /// The id or name of the request's target.
    pub target: String,
    /// The role of the operator's key.
    pub role: Option<Role>,
    /// The subject of that key.
    pub subject: String,
    /// The IP address and port of the requester.
    pub address: String,
}

/// A record that operators can rename or delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Entity {
    /// A tenant.
    Tenant(TenantId),
    /// A function.
    Function(FunctionId),
    /// A version.
    Version(VersionId),
}

/// A new generation of the catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// The generation's number; see [`super::recovery::next_generation`].
    pub generation: u64,
    /// The highest numbers in use on the reachable nodes.
    pub held: HighestNumbers,
    /// The actor in the audit trail.
    pub actor: String,
}

/// The highest numbers in use on a set of nodes. A recovery must not assign them again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HighestNumbers {
    /// The highest node number.
    pub node: u32,
    /// The highest data epoch of any node.
    pub data_epoch: u32,
    /// The highest region number.
    pub region: u16,
}

/// Maximum length of such an entry, in bytes. A verb and a node's name take 100.
pub const RECORD_MAX: usize = 256;

/// The join request of a node with an empty data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    /// The id of its data directory.
    pub data_dir_id: DataDirId,
    /// Its node number, if it is an initial member.
    pub initial_member: Option<NodeId>,
    /// The number of initial members. Later nodes get higher numbers.
    pub initial_member_count: u32,
    /// The name of its region, which is created if it does not exist.
    pub region: String,
    /// The failure that the region must tolerate, if this request creates it.
    pub survive: Survive,
    /// The node's record. Its number, boot epoch, region number, `data_dir_id` and data epoch are ignored.
    pub node: Node,
}
