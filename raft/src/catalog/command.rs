//! What can be said to the catalog, and what it answers.
//!
//! The order of variants is part of the log format: append, never insert. Creates are idempotent by
//! the id that the proposer minted: the same again is `Done`, other content under it is `Conflict`.
//!
//! The log has no names of fields and variants. Exports of the catalog have those of limits, policies, states and kinds of
//! keys, so these names stay, too.

pub use super::entities::*;
pub use super::interface::{Api, Interface, SessionKey};
pub use super::policy::PolicyChange;
pub use super::setting::Setting;
pub use super::token_secret::TokenSecret;
pub use super::trust_rules::{Restrictions, SigningKeys, TrustRules};
use crate::member::{FolderId, Pace, Survive};
use pontoon_proto::id::{
    FunctionId, GroupId, KeyId, NodeId, RegionId, TenantId, VersionId, WorkerId,
};
use serde::{Deserialize, Serialize};
use std::fmt;

/// A proposal to the catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// An account.
    CreateTenant(Tenant),
    /// A key; only the hash of its secret is here.
    CreateKey(Key),
    /// Refused from the next call on.
    RevokeKey {
        /// Which key.
        id: KeyId,
        /// Who did it, for the audit trail.
        actor: String,
    },
    /// Something to invoke.
    CreateFunction(Function),
    /// A revision of it.
    CreateVersion(Version),
    /// Switches a version on or off.
    SetVersionState {
        /// Which version.
        id: VersionId,
        /// What it becomes.
        state: VersionState,
        /// Who did it, for the audit trail.
        actor: String,
    },
    /// A region is born with its group: its number, generation and first voters.
    AddRegion(Region),
    /// A node's name, region, boot and addresses, at each of its starts.
    PutNode(Node),
    /// Lets time act.
    Tick,
    /// A node with a fresh data folder asks for its number and life.
    AdmitNode(Admission),
    /// The catalog's leader calls a silent node dead, or alive again.
    MarkNode {
        /// Which node.
        node: NodeId,
        /// Whether its places are given to others.
        dead: bool,
    },
    /// A node leaves for good.
    RemoveNode {
        /// Which node.
        node: NodeId,
        /// Who did it, for the audit trail.
        actor: String,
    },
    /// What a region's group shall outlive from now on.
    SetSurvive {
        /// Which region.
        region: RegionId,
        /// What it outlives.
        survive: Survive,
        /// Who did it, for the audit trail.
        actor: String,
    },
    /// How patient a group shall be from now on.
    SetPace {
        /// Which group.
        group: GroupId,
        /// How patient.
        pace: Pace,
    },
    /// The other regions by distance from one.
    SetNearest {
        /// From where.
        region: RegionId,
        /// The nearest first.
        nearest: Vec<RegionId>,
    },
    /// A region's group goes on under a new generation from one node's replica; what that replica
    /// lacks is lost.
    RecoverRegion {
        /// Which region.
        region: RegionId,
        /// What follows the present one, see [`super::Catalog::next_generation`].
        generation: u64,
        /// Whose replica.
        seed: NodeId,
        /// Who did it, for the audit trail.
        actor: String,
    },
    /// A region without nodes goes for good, and its sessions with it.
    RemoveRegion {
        /// Which region.
        region: RegionId,
        /// Who did it, for the audit trail.
        actor: String,
    },
    /// Switches the changing of memberships on or off.
    SetAutopilot {
        /// Whether it may act.
        on: bool,
        /// Who did it, for the audit trail.
        actor: String,
    },
    /// From now on entries may have this format.
    RaiseFormat {
        /// The new one; a lower one changes nothing.
        format: u16,
    },
    /// A step of the autopilot, for the audit trail.
    Note {
        /// What was done.
        what: String,
    },
    /// Bounds the new sessions of a tenant or version, or lifts the bound; from format
    /// [`LIMITS_FORMAT`] on.
    SetLimit {
        /// Whose sessions.
        of: Limited,
        /// What changes.
        change: LimitChange,
        /// Who did it, for the audit trail.
        actor: String,
    },
    /// Divides the calls of a function that name no version between its versions; from format
    /// [`ROUTES_FORMAT`] on.
    SetWeights {
        /// Whose versions.
        function: FunctionId,
        /// All weights at once; a version that is not named has 0. Empty: no weights.
        weights: Vec<(VersionId, u32)>,
        /// Who did it, for the audit trail.
        actor: String,
    },
    /// Says where sessions of a version may live; from format [`ROUTES_FORMAT`] on.
    SetSpill {
        /// Which version.
        version: VersionId,
        /// Where.
        spill: Spill,
        /// Who did it, for the audit trail.
        actor: String,
    },
    /// Something that an operator did to a process and that changes no record, for the audit trail;
    /// from format [`RECORDS_FORMAT`] on.
    Record {
        /// What was done to what; at most [`RECORD_MAX`] bytes.
        what: String,
        /// Who did it.
        actor: String,
    },
    /// Lets another tenant call a function, or no longer; from format [`SHARES_FORMAT`] on.
    SetShare {
        /// Which function.
        function: FunctionId,
        /// Its guest.
        tenant: TenantId,
        /// Whether the guest may call it.
        shared: bool,
        /// Who did it, for the audit trail.
        actor: String,
    },
    /// Sets something that came after its record's format was fixed; from format [`SETTINGS_FORMAT`] on.
    Set {
        /// What, and of what.
        setting: Setting,
        /// 0 is what it is by itself.
        value: u64,
        /// Who did it, for the audit trail.
        actor: String,
    },
    /// All of these, or none of them; from format [`SETTINGS_FORMAT`] on.
    All(Vec<Command>),
    /// The catalog goes on from one node's replica; what that replica lacks is lost. It raises the format to
    /// [`SETTINGS_FORMAT`].
    Recover(Recovery),
    /// The version's workers keep nothing between calls, so calls have no sessions. Said when it is created; from format
    /// [`SETTINGS_FORMAT`] on.
    SetStateless {
        /// Which version.
        version: VersionId,
        /// The request header, in lower case, with whose value calls choose their worker.
        affinity: String,
        /// Who did it, for the audit trail.
        actor: String,
    },
    /// A command with what the audit trail says of its origin; from format [`SETTINGS_FORMAT`] on.
    By {
        /// When it was proposed, and by whom.
        origin: Origin,
        /// What is done.
        command: Box<Command>,
    },
    /// When keys were created and used last; from format [`SETTINGS_FORMAT`] on. The audit trail doesn't have it.
    KeyTimes(Vec<(KeyId, KeyTimes)>),
    /// Gives a tenant, function or version another name; its id stays. From format [`SETTINGS_FORMAT`] on.
    Rename {
        /// The record to rename. Versions have names from format 7 on.
        entity: Entity,
        /// Its new name.
        name: String,
        /// Who did it, for the audit trail.
        actor: String,
    },
    /// Removes something on which nothing depends; from format [`SETTINGS_FORMAT`] on.
    Delete {
        /// What is removed.
        entity: Entity,
        /// Who did it, for the audit trail.
        actor: String,
    },
    /// Lets somebody say who acts for a tenant, or no longer; from format [`SETTINGS_FORMAT`] on.
    SetTrust {
        /// Who says it.
        voucher: Voucher,
        /// For which tenant.
        tenant: TenantId,
        /// Whether it counts.
        trusted: bool,
        /// Who did it, for the audit trail.
        actor: String,
    },
    /// Changes the rules of a trust; from format [`ACCESS_FORMAT`](crate::machine::ACCESS_FORMAT) on.
    SetTrustRules {
        /// The trust.
        voucher: Voucher,
        /// Replaces its restrictions, if set.
        restrictions: Option<Restrictions>,
        /// Replaces the source of its signing keys, if set.
        keys: Option<SigningKeys>,
        /// Who did it, for the audit trail.
        actor: String,
    },
    /// Records the cluster's incarnation, unless it has one; from format [`ACCESS_FORMAT`](crate::machine::ACCESS_FORMAT) on.
    SetIncarnation(Incarnation),
    /// Sets the interface of a new version. This and the following commands need format 7 too.
    SetInterface {
        /// The version.
        version: VersionId,
        /// It can't be changed later.
        interface: Interface,
        /// For the audit trail.
        actor: String,
    },
    /// Adds or removes an alias of a function.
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
    /// Changes the slots or timeouts of a version.
    ChangePolicy {
        /// The version.
        version: VersionId,
        /// The new values.
        change: PolicyChange,
        /// For the audit trail.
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
    /// Routes a version's calls by the models of its workers. Needs format 8.
    SetModels {
        /// The version, which has the API `openai`.
        version: VersionId,
        /// The allowed models; empty for all.
        only: Vec<String>,
        /// The actor in the audit trail.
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
    /// Limits a client key to methods and paths. Needs format 8.
    SetAllow {
        /// The key.
        key: KeyId,
        /// Rules such as `POST /v1/chat/*`.
        rules: Vec<String>,
        /// The actor in the audit trail.
        actor: String,
    },
}

/// Identifies one founding of a cluster. The cluster id can't: it is a hash of the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incarnation {
    /// Random.
    pub id: [u8; 16],
    /// The proposer's wall clock, in milliseconds since 1970. Tells the older of two clusters with the same id.
    pub unix_ms: u64,
}

/// Where a command came from. The state machine has no clock, so the time of day is data, too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// Milliseconds since 1970, by the wall clock of the node that proposed the command; 0: unknown.
    pub unix_ms: u64,
    /// The method of the admin API, as in `CreateTenant`; empty for what the cluster does by itself.
    pub action: String,
    /// The id or name of what the request was about.
    pub target: String,
    /// The role of the operator's key.
    pub role: Option<Role>,
    /// Whom that key was made for.
    pub subject: String,
    /// Where the request came from: IP address and port.
    pub address: String,
}

/// When a key was created and used last, in seconds since 1970; 0: unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyTimes {
    /// Its creation; the earliest that was said.
    pub created: u64,
    /// Its last known use; it only rises.
    pub used: u64,
}

/// Something that operators create, and may delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Entity {
    /// An account.
    Tenant(TenantId),
    /// Something to invoke.
    Function(FunctionId),
    /// A revision of it.
    Version(VersionId),
}

/// Somebody who may say that a caller acts for a tenant.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Voucher {
    /// An identity provider, in its tokens for one audience.
    Issuer {
        /// As its tokens have it in `iss`: an URL.
        issuer: String,
        /// As they have it in `aud`.
        audience: String,
    },
    /// The authority that nodes ask, by an account of its own.
    Account(String),
}

impl fmt::Display for Voucher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Voucher::Issuer { issuer, audience } => {
                write!(f, "issuer {issuer:?} with audience {audience:?}")
            }
            Voucher::Account(account) => write!(f, "account {account:?}"),
        }
    }
}

/// A new generation of the catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// Which one; see [`super::recovery::next_generation`].
    pub generation: u64,
    /// What the nodes hold that can be reached.
    pub held: Held,
    /// Who did it, for the audit trail.
    pub actor: String,
}

/// The highest numbers that some nodes hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    /// Of a node.
    pub node: u32,
    /// Of a data folder of one node.
    pub life: u32,
    /// Of a region.
    pub region: u16,
}

/// The first entry format with settings beside the records.
pub const SETTINGS_FORMAT: u16 = 6;

/// Numbers that are given once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Skipped {
    /// Of nodes.
    Nodes,
    /// Of a node's data folders.
    Lives,
    /// Of regions.
    Regions,
}

/// The first entry format with functions that several tenants call.
pub const SHARES_FORMAT: u16 = 4;

/// The first entry format in which a first member that was removed comes back in a life that it never had.
pub const LIVES_FORMAT: u16 = 4;

/// The first entry format with weights and regions of versions.
pub const ROUTES_FORMAT: u16 = 3;

/// Where sessions of a version may live.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Spill {
    /// In the region of the node that the call came to, else in the nearest with a free slot.
    #[default]
    Any,
    /// In the region of the node that the call came to, and nowhere else.
    Home,
    /// In these regions and nowhere else, tried in this order.
    Only(Vec<RegionId>),
}

/// The first entry format with records of what operators did to processes.
pub const RECORDS_FORMAT: u16 = 3;

/// The longest such record, in bytes: a verb and a node's name take 100.
pub const RECORD_MAX: usize = 256;

/// The first entry format with limits: builds that write an older one know none.
pub const LIMITS_FORMAT: u16 = 2;

/// Whose sessions are limited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Limited {
    /// All of an account's.
    Tenant(TenantId),
    /// Those of one revision.
    Version(VersionId),
}

/// A limit on the number and the rate of new sessions. The default bounds nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limit {
    /// Sessions that exist at once, waiting ones included; none: no limit.
    pub sessions: Option<u64>,
    /// New sessions per time; none: no limit.
    pub rate: Option<Rate>,
}

/// A token bucket's size and stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rate {
    /// New sessions per 1,000 seconds, so that slow rates are whole numbers.
    pub per_1000s: u64,
    /// Number of new sessions that may come at once after a pause.
    pub burst: u64,
}

/// What changes of a limit; what is none stays as it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitChange {
    /// Sessions at once; 0: no limit.
    pub sessions: Option<u64>,
    /// New sessions per 1,000 seconds; 0: no limit, and no burst.
    pub per_1000s: Option<u64>,
    /// New sessions that may come at once. Without it a new rate may burst what it gives in one second.
    pub burst: Option<u64>,
}

/// What a node with a fresh data folder says about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    /// Minted with its data folder.
    pub folder: FolderId,
    /// Its number, when it is one of the first members.
    pub founder: Option<NodeId>,
    /// Number of first members; later nodes get higher numbers.
    pub founders: u32,
    /// Its region's name; a new one is born with it.
    pub region: String,
    /// What that region outlives when it is born here.
    pub survive: Survive,
    /// The rest; its number, boot, region number, folder and life are not looked at.
    pub node: Node,
}

/// What the catalog answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Done, or already so.
    Done,
    /// The id, name or hash is taken by something else; the text says by what.
    Conflict(String),
    /// What it refers to does not exist; the text says what.
    NotFound(String),
    /// A value is out of range; the text says which and what it may be.
    Invalid(String),
    /// `PutNode` of an older boot, life or folder than the known one.
    Stale,
    /// A node's number and life.
    Admitted {
        /// Its number.
        node: NodeId,
        /// Its life.
        life: u32,
    },
    /// Not as things are; the text says why and what to do.
    Refused(String),
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reply::Done => f.write_str("done"),
            Reply::Stale => f.write_str("the catalog has a newer record of this node"),
            Reply::Admitted { node, .. } => write!(f, "admitted as node {node}"),
            Reply::Conflict(text)
            | Reply::NotFound(text)
            | Reply::Invalid(text)
            | Reply::Refused(text) => f.write_str(text),
        }
    }
}

/// A hint that something changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// A region was born: its voters start its group.
    RegionAdded(RegionId),
    /// A node came or moved.
    NodeChanged(NodeId),
    /// A key was revoked.
    KeyRevoked(KeyId),
    /// A region's setting or generation changed.
    RegionChanged(RegionId),
}
