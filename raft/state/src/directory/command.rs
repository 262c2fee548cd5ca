//! The commands, replies and effects of a region's directory.
//!
//! The order of variants is part of the log format: append, never insert (a test pins the indices). Every command is
//! idempotent, so that a retry after an unknown outcome is safe: `Open` by its request id, `Enter` and `Leave` by (node, boot
//! epoch, sequence number), the rest inherently.

pub use super::end_reason::EndCause;
pub use super::end_reason::{EndReason, EndTexts};

use super::save_reports::{SaveReport, Serial, StateId, Transfer};
use crate::format::{SPARED_NAMES_FORMAT, WHOLE_RECORDS_FORMAT};
use crate::machine::Clock;
use crate::record::{Whole, record};
use pontoon_proto::id::{
    FunctionId, KeyId, NodeBoot, NodeId, RequestId, TenantId, VersionId, WorkerId,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

/// A proposal to the directory. The hidden variants belong to formats up to 13; see [`super::released`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    #[doc(hidden)]
    AttachWorker {
        worker: WorkerId,
        name: String,
        function: FunctionId,
        version: VersionId,
        slots: u32,
        at: NodeBoot,
        stream: u64,
    },
    /// The control stream ended.
    DetachWorker {
        /// The sidecar's worker.
        worker: WorkerId,
        /// The node at which it was attached.
        at: NodeBoot,
        /// The number of the stream.
        stream: u64,
    },
    /// Adds or removes one reason for not giving this worker new sessions.
    DrainWorker {
        /// The worker.
        worker: WorkerId,
        /// The reason to add or remove.
        reason: DrainReason,
        /// True adds the reason, false removes it.
        on: bool,
    },
    /// The worker is permanently dead. Ends its sessions.
    WorkerDead {
        /// The worker.
        worker: WorkerId,
    },
    /// An open without options.
    Open(Open),
    /// Cancels an open, and ends its session if it was bound in the meantime. Leaves a tombstone even for an unknown id.
    CancelOpen {
        /// The open's id.
        id: RequestId,
    },
    /// A node's count of connections in a session went from 0 to 1.
    Enter {
        /// The session.
        id: RequestId,
        /// The node and its current boot epoch.
        at: NodeBoot,
        /// The sequence number. Older ones from the same node and boot epoch are ignored; a retry reuses its number.
        seq: u64,
        /// The reconnect window that the client requested, in milliseconds, capped by the proposer. The largest one applies.
        window_ms: Option<u64>,
    },
    /// A node's count of connections in a session went from 1 to 0.
    Leave {
        /// The session.
        id: RequestId,
        /// The node.
        at: NodeBoot,
        /// As in `Enter`.
        seq: u64,
        /// Whether the connection closed cleanly (then preemption may end the hold early).
        clean: bool,
    },
    /// Ends a session.
    End {
        /// The session.
        id: RequestId,
        /// The reason.
        reason: EndReason,
    },
    /// Announces a node's boot epoch. Removes the entries, attachments and queued opens of its older epochs.
    NodeUp {
        /// The node and its current boot epoch.
        at: NodeBoot,
    },
    /// Declares an unresponsive node lost. Removes the entries, attachments and queued opens of this and older boot epochs.
    NodeLost {
        /// The node and the boot epoch that was lost.
        at: NodeBoot,
    },
    /// Expires holds, tombstones, queued opens and detached workers that are due.
    Tick,
    /// A tunnel to this worker was established. Resets its count of failed links.
    LinkUp {
        /// The worker.
        worker: WorkerId,
    },
    /// Like `Leave`, with details of how the client left. From format 6 on.
    Depart {
        /// The session.
        id: RequestId,
        /// The node.
        at: NodeBoot,
        /// As in `Enter`.
        seq: u64,
        /// How the client left.
        leaving: Leaving,
    },
    /// Applies several commands in order, in one entry, and returns the last one's reply. From format
    /// format 6 on.
    All(Vec<Command>),
    #[doc(hidden)]
    Share(Wrapper<Vec<VersionId>>),
    #[doc(hidden)]
    Own(Wrapper<(RequestId, Owner)>),
    #[doc(hidden)]
    Admit {
        attach: Box<Command>,
        key: KeyId,
        key_valid: bool,
        serving: bool,
        sidecar: SidecarInfo,
    },
    /// A valid key becomes the worker's key, and ends a drain for the previous one. An invalid key drains the worker, unless
    /// it has another key by now.
    SetWorkerKey {
        /// The worker.
        worker: WorkerId,
        /// The key.
        key: KeyId,
        /// Whether it is neither revoked nor expired.
        valid: bool,
    },
    /// As `WorkerDead`, and nodes also close the worker's tunnels for calls without sessions.
    EvictWorker {
        /// The worker.
        worker: WorkerId,
    },
    /// As `DetachWorker`, with the facts from which the grace period is counted.
    CloseStream {
        /// The worker.
        worker: WorkerId,
        /// The node of the stream.
        at: NodeBoot,
        /// The number of the stream.
        stream: u64,
        /// The time since the last message of the stream, in milliseconds.
        silent_ms: u64,
        /// The sidecar reported that it exits, and that its worker lives on.
        stopped: bool,
    },
    /// Updates the facts about an attached worker that change over time.
    UpdateWorker {
        /// The worker.
        worker: WorkerId,
        /// Its version's grace period, in milliseconds.
        grace_ms: u64,
        /// The round trip of its control stream, in microseconds.
        round_trip_us: u64,
        /// The number of tunnels that its sidecar has resumed.
        resumed_tunnels: u64,
    },
    #[doc(hidden)]
    Avoid(Wrapper<BTreeSet<WorkerId>>),
    #[doc(hidden)]
    OpenedBy(Wrapper<(RequestId, Owner)>),
    #[doc(hidden)]
    Named(Wrapper<(RequestId, NameClaim)>),
    /// From now on, a function's names of this epoch are `Stale`. If it has named sessions, the reply is `InUse` instead.
    RetireNames {
        /// The function.
        function: FunctionId,
        /// The epoch of its lock in the catalog.
        epoch: u64,
    },
    /// Changes a worker's number of slots. Sessions beyond the new number continue.
    ResizeWorker {
        /// The worker.
        worker: WorkerId,
        /// 1..=16384.
        slots: u32,
    },
    #[doc(hidden)]
    Pack(Wrapper<()>),
    #[doc(hidden)]
    WithCredential(Wrapper<(RequestId, Credential)>),
    /// An open with options; from format 8 on.
    OpenWith(Box<(Open, OpenOptions)>),
    #[doc(hidden)]
    AdmitFrom {
        admit: Box<Command>,
        host: SidecarHost,
        exclusive: bool,
    },
    #[doc(hidden)]
    OpenRanked(Box<RankedOpen>),
    /// Replaces the ranking that applies to a node's waiting opens.
    Rank {
        /// The version for which they wait.
        version: VersionId,
        /// Their entry node.
        node: NodeId,
        /// Its new ranking.
        ranking: Ranking,
    },
    /// Claims a name for a session in another region.
    ClaimName {
        /// The name.
        claim: NameClaim,
        /// The only session that may open with it.
        id: RequestId,
    },
    /// Removes claims whose sessions can neither open nor serve a call.
    ReleaseClaims(Vec<Claim>),
    /// As `RetireNames`, even if the function has named sessions.
    FenceNames {
        /// The function.
        function: FunctionId,
        /// Opens and claims up to this epoch are rejected.
        epoch: u64,
    },
    #[doc(hidden)]
    AdmitSpare { admit: Box<Command>, after_ms: u64 },
    #[doc(hidden)]
    AdmitWithTerms {
        admit: Box<Command>,
        worker: WorkerId,
        terms: Terms,
    },
    /// A node has disconnected a client, so the session does not yield to its user's other clients for its window (C-QUE-2).
    Interrupt {
        /// The session.
        id: RequestId,
    },
    #[doc(hidden)]
    OpenKeepingNamed(Box<RankedOpen>),
    /// Records the address of a worker's server on its machine, for display.
    SetServer {
        /// The worker.
        worker: WorkerId,
        /// The proposer limits its length.
        address: String,
    },
    /// A client has sent the session's id, so it can return to the session. That only changes the order of preemption. From
    /// format 11 on.
    Identify {
        /// The session.
        id: RequestId,
    },
    /// Ends a session if its worker is still dormant. From format 12 on.
    EndDormant {
        /// The session.
        id: RequestId,
    },
    #[doc(hidden)]
    AdmitLimited {
        admit: Box<Command>,
        worker: WorkerId,
        per_user: u32,
    },
    /// A sidecar's control stream is open at a node. This and the following commands need format 14.
    Attach(Box<Whole<super::Attach>>),
    /// An open that considers the health of workers, or has optional fields.
    OpenWhole(Box<Whole<RankedOpen>>),
    /// A sidecar reports on its restores and saves.
    ReportSaves(Box<SaveReport>),
    /// Gives up the save of an ended session.
    DiscardSave {
        /// The session.
        id: RequestId,
    },
    /// Raises [`super::Directory::last_serial`], for a session that opens in another region.
    AssignSerial {
        /// The proposer's time, in milliseconds since 1970, or a higher serial that it knows.
        at_least: u64,
    },
}

/// The terms of one worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    /// Its version's `--protect`, in milliseconds.
    pub protect_ms: u64,
    /// Whether its process serves only one session.
    pub recycling: Recycling,
}

/// Whether a worker's sidecar has `--recycle`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Recycling {
    /// It may have, but is 0.5.0 or older. Then it drains from its first session on, so its drain need not be a stop.
    #[default]
    Unknown,
    /// It has not.
    Off,
    /// It has.
    On,
}

/// A name that is reserved for one session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The name.
    pub name: Arc<Name>,
    /// The owner of a private session.
    pub owner: Option<Owner>,
    /// The session.
    pub id: RequestId,
    /// Its binding and the reason, if it has left this claim at its end.
    pub end: Option<(Binding, EndReason)>,
}

record! {
    /// An open with its entry node's view of the workers.
    pub struct RankedOpen: OpenField {
        /// The open.
        open: Open,
        /// Its options.
        options: OpenOptions,
        /// It also replaces the ranking of the node's waiting opens.
        ranking: Ranking,
        /// The worker that should get the session, as a trial.
        trial: Option<WorkerId>,
    } optional {
        /// It preempts no named session, because another region or version has an unused slot. It should not wait.
        keeps_named: bool => KeepsNamed(SPARED_NAMES_FORMAT),
        /// Set if its version has `--saved`.
        serial: Option<Serial> => Serial(WHOLE_RECORDS_FORMAT),
        /// Its version's `--max-age`, in milliseconds.
        max_age_ms: u64 => MaxAgeMs(WHOLE_RECORDS_FORMAT),
        /// The proposer's time, in seconds since 1970.
        opened_unix: u64 => OpenedUnix(WHOLE_RECORDS_FORMAT),
    }
}

/// The workers of a version that a node does not trust.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ranking {
    /// Their slots count as absent, unless the directory has no other ready worker.
    pub failed: BTreeSet<WorkerId>,
    /// Their unused slots come after the other unused ones, and likewise their preemptible ones.
    pub suspects: BTreeSet<WorkerId>,
}

/// An open, or another wrapper, with one option.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wrapper<T>(pub(super) Box<Command>, pub(super) T);

/// The request for a new session. It is also the session's first `Enter`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Open {
    /// Generated by the proposer. It encodes this group's region.
    pub id: RequestId,
    /// The caller's tenant.
    pub tenant: TenantId,
    /// The function called.
    pub function: FunctionId,
    /// The function's version.
    pub version: VersionId,
    /// The entry node.
    pub at: NodeBoot,
    /// The first sequence number of (entry node, session).
    pub seq: u64,
    /// The state clock that the proposer saw. An `Open` older than the lifetime of tombstones is rejected.
    pub asked: Clock,
    /// Maximum time in the queue, in milliseconds. 0: reply with `NoSlot` instead of queueing.
    pub wait_ms: u64,
    /// The reconnect window, milliseconds, capped by the proposer.
    pub window_ms: u64,
    /// The call was absorbed: the session starts held, with no node inside, and is never preempted.
    pub absorbed: bool,
    /// The client requested this window, so the session is never preempted.
    pub window_asked: bool,
}

/// The options of an open: how its worker is chosen, who may use the session, and how other calls find it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenOptions {
    /// Bind it to the busiest worker that has a slot, instead of the least busy one.
    pub pack: bool,
    /// Bind it to none of these workers. The queue ignores them, so the open should not wait.
    pub avoid: BTreeSet<WorkerId>,
    /// If the caller has a live session on one of these versions whose id has the same prefix, the reply is `Shared`.
    pub share: Option<Vec<VersionId>>,
    /// The session's name. If a live session has it, the reply is `Shared`.
    pub name: Option<NameClaim>,
    /// The only caller that may resume or end the session.
    pub owner: Option<Owner>,
    /// The subject of the session token that opens it.
    pub opened_by: Option<Owner>,
    /// The caller's credential.
    pub credential: Option<Credential>,
    /// The key that signs the application's session ids. Formats before 8 drop it.
    pub envelope_key: Option<EnvelopeKey>,
    /// The caller, for its turn in the queue and its limit. Formats before 8 drop it.
    pub user: Option<User>,
}

/// A sidecar's machine, for display. The proposer limits the texts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SidecarHost {
    /// Its host name.
    pub name: String,
    /// The IP address from which the sidecar has connected.
    pub address: String,
    /// The sidecar's version.
    pub build: String,
}

/// The caller of an open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// Its identity within its tenant.
    pub owner: Owner,
    /// The number of the version's slots that it may hold in this region. At that limit the reply is `InUse`.
    pub limit: Option<u32>,
}

/// A secret of one private session, which binds the application's own session ids to it (C-APP-4).
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnvelopeKey(pub [u8; 16]);

impl fmt::Debug for EnvelopeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EnvelopeKey(..)")
    }
}

/// The credential that has opened a session, without any secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    /// The client key, or the key that has minted the session token.
    pub key: Option<KeyId>,
    /// The subject of a token. The catalog has that of a key.
    pub subject: Option<Arc<str>>,
}

/// A worker, as operators know it after the directory has forgotten it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerNames {
    /// Its id.
    pub id: WorkerId,
    /// Its name.
    pub name: Arc<str>,
    /// Its machine.
    pub host: Option<Arc<SidecarHost>>,
}

/// The account that an ended session is billed to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// The caller's tenant.
    pub tenant: TenantId,
    /// The function called.
    pub function: FunctionId,
    /// Its version.
    pub version: VersionId,
    /// The credential of the first call.
    pub credential: Credential,
}

/// The name of a session.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Name {
    /// The function called. It comes first, so that the names of a function are adjacent.
    pub function: FunctionId,
    /// The caller's tenant.
    pub tenant: TenantId,
    /// The client's text, at most 256 bytes.
    pub text: String,
}

/// An open's request for a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameClaim {
    /// The name.
    pub name: Arc<Name>,
    /// The caller.
    pub caller: Owner,
    /// The session is private, so other callers may use the same name.
    pub private: bool,
    /// The epoch of the function's lock on this region, by the proposer's catalog.
    pub epoch: u64,
}

/// The sidecar of an attaching worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SidecarInfo {
    /// Distinguishes sidecars under the same worker id. A later one has a higher number.
    pub instance: u64,
    /// The worker's process, if the sidecar can identify it.
    pub process: Option<ProcessId>,
    /// The worker id is a predecessor's.
    pub takes_over: bool,
    /// The version's grace period, in milliseconds.
    pub grace_ms: u64,
    /// A first estimate of the round trip, in microseconds.
    pub round_trip_us: u64,
}

/// A hash that identifies one process and its listening sockets, across machines and reboots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessId(pub [u8; 32]);

/// Identifies the caller that owns a private session: a hash of its kind of credential, its issuer and its subject.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Owner(pub [u8; 16]);

/// A reason why a worker gets no new sessions. A worker has a set of them, so removing one does not affect another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum DrainReason {
    /// Its health check reports `not serving`.
    Health,
    /// Its sidecar got SIGTERM.
    Sidecar,
    /// An operator drained it.
    Operator,
    /// Three opens in a row got no tunnel.
    NoLink,
    /// Its key was revoked or has expired.
    Key,
    /// As `Sidecar`, but a successor may take over, so sessions without a connection are kept.
    Restart,
    /// With `--recycle`, its only session has ended. From format 10 on.
    Spent,
    /// Its grace period has expired. From format 12 on.
    Dormant,
}

/// A session's worker and slot. Immutable once assigned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binding {
    /// The worker.
    pub worker: WorkerId,
    /// Its slot, 0-based.
    pub slot: u32,
    /// Higher is newer, for fencing by slot; no two bindings of a directory share one.
    ///
    /// It is `max(last + 1, log index << 16)`. The log index alone is not unique: one entry may bind several sessions, or end
    /// one and bind another to the same slot. The shift leaves 65,536 numbers per entry (one command binds at most 1,000) and
    /// 2^48 entries. `index >> 16` still identifies the entry when reading logs.
    pub index: u64,
}

/// The directory's reply to a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The command was applied, or had been already.
    Done,
    /// `Attach`: the worker is attached.
    Attached,
    /// `Attach`: the attach was rejected.
    AttachRefused(AttachRefusal),
    /// `Open` and `Enter`: the session is bound.
    Bound(Binding),
    /// `Open` and `Enter`: the session is queued. Watch the replica for its binding.
    Queued,
    /// `Open` with no wait: no worker of the version has a free slot here.
    NoSlot,
    /// `Open`: the queue of the version or tenant is full, or the whole directory.
    QueueFull,
    /// Nothing was changed. `Open`: too old by the state clock, or another region's id. `Open`, `Enter`, `Leave`, `NodeUp`:
    /// from a boot epoch that has ended.
    Stale,
    /// `Open`, `Enter`, `End`: the session has ended for this reason, and has a tombstone.
    Ended(EndReason),
    /// The session or worker is unknown.
    NotFound,
    /// An open that shares or has a name: this session exists already.
    Shared(RequestId),
    /// `RetireNames`: the function has named sessions. `Open`: the user is at its limit. `Open` and `ClaimName`: another
    /// session has claimed the name.
    InUse,
}

/// The reason why an attach was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AttachRefusal {
    /// This worker id was declared lost or dead. The sidecar must generate a new one.
    Lost,
    /// The slots, function or version differ from those recorded for the id, or slots are not 1..=16384.
    Changed,
    /// The attaching node's boot epoch has ended.
    StaleNode,
    /// The key is invalid, and the worker is unknown or has another one.
    Key,
    /// Another sidecar has taken over this worker id.
    Replaced,
    /// Another sidecar serves the same process under the same name.
    Twin,
}

/// A hint that something changed; nodes act on those that concern them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// A queued session got its slot.
    Bound {
        /// The session.
        id: RequestId,
        /// Its worker and slot.
        binding: Binding,
    },
    /// A session ended. Its tunnels are closed, and the sidecar releases the slot.
    Ended {
        /// The session.
        id: RequestId,
        /// The reason.
        reason: EndReason,
        /// Its worker and slot; `None` if it was never bound.
        binding: Option<Binding>,
        /// The session's duration in milliseconds, excluding periods in which the group had no leader.
        lasted_ms: u64,
        /// Its name, if it had one.
        name: Option<Arc<Name>>,
        /// Known for sessions that were opened in format 7 or later.
        account: Option<Arc<Account>>,
        /// Its worker, if it had one.
        worker: Option<WorkerNames>,
        /// The cause behind `reason`, if that is known.
        cause: Option<EndCause>,
    },
    /// The restore or the save of a session has a result.
    Transferred {
        /// The session.
        id: RequestId,
        /// The result.
        outcome: Transfer,
        /// The state that it concerns.
        state: Arc<StateId>,
        /// The session's worker.
        worker: WorkerNames,
        /// Its name, if that is still known.
        name: Option<Arc<Name>>,
        /// Its user, if that is still known.
        account: Option<Arc<Account>>,
    },
    /// A restarted sidecar has taken over a worker.
    TakenOver {
        /// The worker.
        worker: WorkerNames,
        /// The time since its last message, in milliseconds.
        paused_ms: u64,
    },
    /// A session has become preemptible or dormant, or is in use again.
    Preemptible {
        /// The session.
        id: RequestId,
        /// Its new state.
        is_preemptible: bool,
    },
    /// A worker was lost. It may be dormant.
    WorkerLost {
        /// The worker.
        worker: WorkerId,
    },
    /// An operator evicted a worker.
    WorkerEvicted {
        /// The worker.
        worker: WorkerId,
    },
    /// A node's boot epoch and all earlier ones have ended. It may be the reader's own.
    BootOver {
        /// The newest epoch that has ended.
        at: NodeBoot,
    },
    /// There is a new session, bound or queued.
    Opened {
        /// The session.
        id: RequestId,
        /// The caller's tenant.
        tenant: TenantId,
        /// The version called.
        version: VersionId,
        /// Its entry node.
        at: NodeBoot,
    },
}

/// How the last connection of a node left a session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leaving {
    /// Milliseconds since a connection at that node broke, if one did: a call was aborted, or its client vanished.
    pub broken_ms: Option<u64>,
    /// A client resumed the session at that node.
    pub returned: bool,
    /// How long its version protects the slot after a clean close, in milliseconds.
    pub protect_ms: u64,
}

/// A user of one version.
pub(super) type UserId = (VersionId, TenantId, Owner);
