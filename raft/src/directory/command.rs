//! What can be said to a region's directory, and what it answers.
//!
//! The order of variants is part of the log format: append, never insert (a test pins the indices).
//! Every command is idempotent by its own ids, so that a retry after an unknown outcome is safe:
//! `Open` by its request id, `Enter` and `Leave` by (node, boot, sequence), the rest by nature.

use super::released;
use crate::machine::{Clock, ISOLATION_FORMAT};
use pontoon_proto::id::{FunctionId, KeyId, NodeBoot, RequestId, TenantId, VersionId, WorkerId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

/// A proposal to the directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// A sidecar's control stream is open at a node.
    AttachWorker {
        /// Whose sidecar.
        worker: WorkerId,
        /// For display; at most 128 bytes, cut by the proposer.
        name: String,
        /// What the worker runs.
        function: FunctionId,
        /// What the worker runs.
        version: VersionId,
        /// min(the version's, the sidecar's), 1..=16384. Only `Admit` and `ResizeWorker` change it.
        slots: u32,
        /// Where, and in which life of that node.
        at: NodeBoot,
        /// Rises with each control stream of that node's life: a late detach of an older stream
        /// does not undo a newer attach.
        stream: u64,
    },
    /// The control stream ended.
    DetachWorker {
        /// Whose sidecar.
        worker: WorkerId,
        /// Where it was attached.
        at: NodeBoot,
        /// Which of the streams.
        stream: u64,
    },
    /// Adds or removes one reason for not giving this worker new sessions.
    DrainWorker {
        /// Which worker.
        worker: WorkerId,
        /// Who wants it.
        reason: DrainReason,
        /// Whether the reason holds.
        on: bool,
    },
    /// The worker is gone for good; its sessions end.
    WorkerDead {
        /// Which worker.
        worker: WorkerId,
    },
    /// An open without options.
    Open(Open),
    /// The proposer gave the open up. Leaves a tombstone also for an id never seen; ends a session
    /// that was bound in the meantime.
    CancelOpen {
        /// Which open.
        id: RequestId,
    },
    /// A node's count of connections in a session went from 0 to 1.
    Enter {
        /// Which session.
        id: RequestId,
        /// The node, in its present life.
        at: NodeBoot,
        /// Older numbers of the same (node, boot) are ignored; a retry repeats its own.
        seq: u64,
        /// A window that the client asked for, milliseconds, capped by the proposer; the largest
        /// one counts.
        window_ms: Option<u64>,
    },
    /// A node's count of connections in a session went from 1 to 0.
    Leave {
        /// Which session.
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
        /// Which session.
        id: RequestId,
        /// Why.
        reason: EndReason,
    },
    /// A node lives in this boot; entries, attachments and queued opens of older boots go.
    NodeUp {
        /// The node and its present boot.
        at: NodeBoot,
    },
    /// A node was silent for too long; what it did in this boot and before goes.
    NodeLost {
        /// The node and the boot that was lost.
        at: NodeBoot,
    },
    /// Lets time act: expiry of holds, tombstones, queued opens, detached workers.
    Tick,
    /// A tunnel to this worker came up; it clears the count of failed links.
    LinkUp {
        /// Which worker.
        worker: WorkerId,
    },
    /// As `Leave`, and says how; from format [`LEFT_FORMAT`](super::session::LEFT_FORMAT) on.
    Depart {
        /// Which session.
        id: RequestId,
        /// The node.
        at: NodeBoot,
        /// As in `Enter`.
        seq: u64,
        /// How.
        leaving: Leaving,
    },
    /// These, one after the other, in one entry; the answer is that to the last one. From format
    /// [`LEFT_FORMAT`](super::session::LEFT_FORMAT) on.
    All(Vec<Command>),
    /// See [`released`].
    Share(released::Wrapper<Vec<VersionId>>),
    /// See [`released`]. This and the following commands need format [`ACCESS_FORMAT`](crate::machine::ACCESS_FORMAT).
    Own(released::Wrapper<(RequestId, Owner)>),
    /// Runs an `AttachWorker` with the worker's key and health, so that no waiting open is bound in between.
    Admit {
        /// The `AttachWorker`.
        attach: Box<Command>,
        /// The key that the sidecar presented.
        key: KeyId,
        /// If false, only a worker that is known with this key attaches, and it drains.
        key_valid: bool,
        /// If false, the worker drains for its health.
        serving: bool,
        /// The sidecar that attaches.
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
    /// See [`released`].
    Avoid(released::Wrapper<BTreeSet<WorkerId>>),
    /// See [`released`].
    OpenedBy(released::Wrapper<(RequestId, Owner)>),
    /// See [`released`].
    Named(released::Wrapper<(RequestId, NameClaim)>),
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
    /// See [`released`].
    Pack(released::Wrapper<()>),
    /// See [`released`].
    WithCredential(released::Wrapper<(RequestId, Credential)>),
    /// An open with options; from format [`ISOLATION_FORMAT`] on. Build it with [`Command::open`].
    OpenWith(Box<(Open, OpenOptions)>),
    /// An `Admit` with the sidecar's machine; from [`ISOLATION_FORMAT`] on.
    AdmitFrom {
        /// The `Admit`.
        admit: Box<Command>,
        /// Where the sidecar runs.
        host: SidecarHost,
        /// Reject a new worker that has a [twin](super::Directory::twin).
        exclusive: bool,
    },
}

impl Command {
    /// The command for an open, in the form that a cluster of this format can read.
    pub fn open(open: Open, options: OpenOptions, format: u16) -> Self {
        if format < ISOLATION_FORMAT {
            return released::wrap(open, options);
        }
        Self::OpenWith(Box::new((open, options)))
    }
}

/// The request for a new session. It is also the session's first `Enter`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Open {
    /// Minted by the proposer, with this group's region in it.
    pub id: RequestId,
    /// Who calls.
    pub tenant: TenantId,
    /// What is called.
    pub function: FunctionId,
    /// Which revision.
    pub version: VersionId,
    /// The entry node.
    pub at: NodeBoot,
    /// The first sequence number of (entry node, session).
    pub seq: u64,
    /// The state clock that the proposer saw: an `Open` older than the tombstones is rejected.
    pub asked: Clock,
    /// Maximum time in the queue, in milliseconds. 0: reply with `NoSlot` instead of queueing.
    pub wait_ms: u64,
    /// The reconnect window, milliseconds, capped by the proposer.
    pub window_ms: u64,
    /// Starts held and unentered; never preempted.
    pub absorbed: bool,
    /// The client asked for this window itself: never preempted.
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
    /// The key that signs the application's session ids. Formats before [`ISOLATION_FORMAT`] drop it.
    pub envelope_key: Option<EnvelopeKey>,
    /// The caller, for its turn in the queue and its limit. Formats before [`ISOLATION_FORMAT`] drop it.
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

/// The account that an ended session is billed to.
#[derive(Clone, Debug, PartialEq, Eq)]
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
    /// Tells it from other sidecars under the same worker id. A later one has a higher number.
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

/// Why a worker gets no new sessions. A set of these: one never undoes another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum DrainReason {
    /// It answers `not serving`.
    Health,
    /// Its sidecar got SIGTERM.
    Sidecar,
    /// An operator said so.
    Operator,
    /// Three opens in a row got no tunnel.
    NoLink,
    /// Its key was revoked or has expired.
    Key,
    /// As `Sidecar`, but a successor may take over, so sessions without a connection are kept.
    Restart,
}

/// How a session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum EndReason {
    /// A client or operator was done with it.
    Released,
    /// Its reconnect window passed.
    Expired,
    /// Its worker died or was lost.
    WorkerLost,
    /// Its open was given up.
    Cancelled,
    /// No tunnel came up for its open.
    NoLink,
    /// A waiting open needed its slot.
    Preempted,
    /// It waited for a slot until its deadline.
    TimedOut,
    /// The node that waited for it is gone.
    NodeLost,
    /// An operator ended it.
    Operator,
    /// It waited in a full queue, and its user had the most opens there. From format [`ISOLATION_FORMAT`] on.
    QueueFull,
}

/// Where a session lives: written once, never changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binding {
    /// The worker.
    pub worker: WorkerId,
    /// Its slot, 0-based.
    pub slot: u32,
    /// Higher is newer, for fencing by slot; no two bindings of a directory share one.
    ///
    /// It is `max(last + 1, log index << 16)`. One entry may bind several sessions, and may end one
    /// and bind another to the same slot, so the log index alone would not tell them apart. The
    /// shift leaves 65,536 numbers per entry, where one command binds at most 1,000, and 2^48
    /// entries; `index >> 16` still names the entry for people who read logs.
    pub index: u64,
}

/// What the directory answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Done, or already so.
    Done,
    /// `AttachWorker`: the attach stands.
    Attached,
    /// `AttachWorker`: not under this id.
    AttachRefused(AttachRefusal),
    /// `Open` and `Enter`: the session is bound.
    Bound(Binding),
    /// `Open` and `Enter`: it waits; watch the replica.
    Queued,
    /// `Open` with no wait: no worker of the version has a free slot here.
    NoSlot,
    /// `Open`: the queue of the version or tenant is full, or the whole directory.
    QueueFull,
    /// `Open`: too old by the state clock, or another region's id. `Open`, `Enter`, `Leave`,
    /// `NodeUp`: from a boot that is over. Nothing was done.
    Stale,
    /// `Open`, `Enter`, `End`: the session has ended so (a tombstone), ...
    Ended(EndReason),
    /// ... or is not known at all.
    NotFound,
    /// An open that shares or has a name: this session exists already.
    Shared(RequestId),
    /// `RetireNames`: the function has named sessions. `Open`: the user is at its limit.
    InUse,
}

/// Why an attach was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AttachRefusal {
    /// This worker id was declared lost or dead: mint a new one.
    Lost,
    /// Slots, function or version differ from what the id stands for, or slots are not 1..=16384.
    Changed,
    /// The attaching boot of the node is not its present one.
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
        /// Which.
        id: RequestId,
        /// Where it lives now.
        binding: Binding,
    },
    /// A session ended; tunnels close, the sidecar lets go.
    Ended {
        /// Which.
        id: RequestId,
        /// Why.
        reason: EndReason,
        /// Where it lived; none when it was never bound.
        binding: Option<Binding>,
        /// How long there was a session, in milliseconds during which the group had a leader.
        lasted_ms: u64,
        /// Its name, if it had one.
        name: Option<Arc<Name>>,
        /// Known for sessions that were opened in format 7 or later.
        account: Option<Arc<Account>>,
    },
    /// A worker was lost.
    WorkerLost {
        /// Which.
        worker: WorkerId,
    },
    /// An operator evicted a worker.
    WorkerEvicted {
        /// Which.
        worker: WorkerId,
    },
    /// A node's boot, and those before it, were declared over; it may be the reader's own.
    BootOver {
        /// The newest that is over.
        at: NodeBoot,
    },
    /// There is a new session, bound or queued.
    Opened {
        /// Whose.
        tenant: TenantId,
        /// On what.
        version: VersionId,
        /// Its entry node.
        at: NodeBoot,
    },
}

/// How the last connection of a node left a session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leaving {
    /// How long ago a connection broke there, in milliseconds, if one did: a call was cut, or its client vanished.
    pub broken_ms: Option<u64>,
    /// Somebody came back to the session there.
    pub returned: bool,
    /// How long its version protects a session that was left in good order, in milliseconds.
    pub protect_ms: u64,
}
