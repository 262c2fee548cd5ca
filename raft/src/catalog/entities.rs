//! The stored records of tenants, keys, functions, versions, regions and nodes. Their encoding never changes: later settings are
//! stored beside them.

use crate::member::{FolderId, Pace, Survive};
use pontoon_proto::id::{FunctionId, KeyId, NodeBoot, NodeId, RegionId, TenantId, VersionId};
use serde::{Deserialize, Serialize};

/// An account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenant {
    /// Minted by the proposer.
    pub id: TenantId,
    /// Unique among tenants; 1..=128 bytes.
    pub name: String,
    /// Who did it, for the audit trail.
    pub actor: String,
}

/// A credential, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key {
    /// Public name of the key.
    pub id: KeyId,
    /// SHA-256 of the whole secret.
    pub hash: [u8; 32],
    /// What it opens.
    pub kind: KeyKind,
    /// Who the key is (`nvcf-sub`); at most 256 bytes.
    pub subject: String,
    /// Seconds since 1970 by the checking node's wall clock; none: never.
    pub expires_unix: Option<u64>,
    /// Revoked keys stay, so that lists can show them.
    pub revoked: bool,
    /// Who did it, for the audit trail.
    pub actor: String,
}

/// What a key opens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyKind {
    /// Calls of a tenant's functions.
    Client {
        /// The account.
        tenant: TenantId,
        /// Which functions; empty: all that the tenant may call.
        functions: Vec<FunctionId>,
    },
    /// Attaching workers of one version.
    Worker {
        /// The account.
        tenant: TenantId,
        /// The version.
        version: VersionId,
    },
    /// The admin API.
    Admin(Role),
}

/// What an admin key may do; each includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Read.
    Viewer,
    /// End sessions, drain, move.
    Operator,
    /// Everything, keys included.
    Admin,
}

/// Something to invoke.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Function {
    /// Minted by the proposer.
    pub id: FunctionId,
    /// Its owner.
    pub tenant: TenantId,
    /// For people and `nvcf-function-name`; 1..=128 bytes.
    pub name: String,
    /// Who did it, for the audit trail.
    pub actor: String,
}

/// A revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// Minted by the proposer.
    pub id: VersionId,
    /// Of what.
    pub function: FunctionId,
    /// Whether it takes calls.
    pub state: VersionState,
    /// How its sessions behave.
    pub policy: VersionPolicy,
    /// Who did it, for the audit trail.
    pub actor: String,
}

/// Whether a version takes calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VersionState {
    /// It does.
    Active,
    /// `function not found`.
    Inactive,
}

/// How a version's sessions behave.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionPolicy {
    /// Sessions per worker, 1..=16384.
    pub slots: u32,
    /// Time for which a session without connections is held, in milliseconds.
    pub window_ms: u64,
    /// Maximum window that a client may ask for, in milliseconds.
    pub window_max_ms: u64,
    /// Time for which a connection without an open call counts as one of its session, in milliseconds.
    pub idle_ms: u64,
    /// Maximum time that an open waits for a slot, in milliseconds.
    pub wait_ms: u64,
    /// Whether credentials reach the worker.
    pub forward_credentials: bool,
    /// Whether calls without an id stay with their connection's session.
    pub pin: Pin,
}

/// Whether calls without an id stay with their connection's session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Pin {
    /// They do.
    Connection,
    /// Each such call opens a session.
    Never,
}

impl Default for VersionPolicy {
    fn default() -> Self {
        Self {
            slots: 1,
            window_ms: 30_000,
            window_max_ms: 300_000,
            idle_ms: 30_000,
            wait_ms: 30_000,
            forward_credentials: false,
            pin: Pin::Connection,
        }
    }
}

/// A region and its group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Region {
    /// 1..=4095, never reused.
    pub number: RegionId,
    /// Unique; a DNS label.
    pub name: String,
    /// What its group outlives.
    pub survive: Survive,
    /// Rises with each `recover`.
    pub generation: u64,
    /// Who initializes this generation of the group, and with exactly this set.
    pub voters: Vec<FirstVoter>,
    /// A recovered group starts from its first voter's replica, not from nothing.
    pub seeded: bool,
    /// How patient the group is.
    pub pace: Pace,
    /// The other regions, the nearest first; those that are not named are the farthest.
    pub nearest: Vec<RegionId>,
    /// It was removed; its number is never used again.
    pub gone: bool,
}

impl Region {
    /// A region that was just born.
    pub fn new(number: RegionId, name: &str, survive: Survive, voters: Vec<FirstVoter>) -> Region {
        Region {
            number,
            name: name.to_owned(),
            survive,
            generation: 1,
            voters,
            seeded: false,
            pace: Pace::Wan,
            nearest: Vec::new(),
            gone: false,
        }
    }
}

/// One of the voters that a group is born with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FirstVoter {
    /// Which node, ...
    pub node: NodeId,
    /// ... in which of its lives: a later one has another log and may not give birth.
    pub life: u32,
}

/// A node as others find it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its number and present boot; an older boot never overwrites a newer one.
    pub at: NodeBoot,
    /// Unique.
    pub name: String,
    /// Its region's number.
    pub region: RegionId,
    /// host:port as others reach them: client, worker, peer, admin and ops.
    pub client: String,
    /// Worker port.
    pub worker: String,
    /// Peer port.
    pub peer: String,
    /// Admin port.
    pub admin: String,
    /// Ops port.
    pub ops: String,
    /// Minted with its data folder.
    pub folder: FolderId,
    /// Which of the data folders that it has had this is, from 1. A node that lost its folder comes
    /// back in another life, as another voter, because it can't know what it had promised.
    pub life: u32,
    /// The newest entry format that its build reads.
    pub format: u16,
    /// What the cluster makes of it; not for the node to say.
    pub standing: Standing,
}

/// What the cluster makes of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    /// It may vote.
    #[default]
    Member,
    /// It has been silent for long: its places are given to others until it is heard again.
    Dead,
    /// It left for good.
    Removed,
}
