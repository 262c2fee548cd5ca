//! The traits through which calls open, resume and end sessions. Tests of `call` implement them without a cluster.

use crate::admission::CallRequest;
use pontoon_auth::{SessionScope, named_by};
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{RequestId, VersionId};
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::EnvelopeKey;
use pontoon_tunnel::{CallKind, Purpose, WorkerStream};
use std::net::IpAddr;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// A stream for the call that opens a session in a remote region. Its bytes reach the worker once the session is open, or never.
pub struct SpeculativeStream {
    /// The session's id.
    pub id: RequestId,
    /// Its version.
    pub version: VersionId,
    /// The key for the envelope of its first request.
    pub envelope_key: Option<EnvelopeKey>,
    /// The stream on which the first call is sent.
    pub stream: WorkerStream,
}

/// The relation between a request and the session with some id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// There is no such live session.
    Unknown,
    /// The caller may resume and end it.
    Usable,
    /// It matches the request, but is another caller's private session, or beyond the [`SessionScope`] of a session token.
    Private,
    /// It has the request's tenant and function, but another version. That may be newer than this node's catalog.
    OtherVersion,
    /// It belongs to another tenant or function.
    Foreign,
}

impl Relation {
    pub(super) fn of(directory: &Directory, id: RequestId, request: &CallRequest) -> Self {
        match directory.session(id) {
            None => Self::Unknown,
            Some(session)
                if (session.tenant, session.function) != (request.tenant, request.function) =>
            {
                Self::Foreign
            }
            Some(session) if !request.allows(session.version) => Self::OtherVersion,
            Some(session) => {
                let may_use = match request.reach {
                    SessionScope::Tenant => directory.is_open_to(id, request.owner),
                    SessionScope::Minter => {
                        let subject = session
                            .credential
                            .as_ref()
                            .and_then(|one| one.subject.as_deref());
                        directory.is_open_to(id, request.owner)
                            || subject.is_some_and(|subject| {
                                directory.is_opened_by(id, named_by(request.owner, subject))
                            })
                    }
                    SessionScope::Subject => directory.is_opened_by(id, request.owner),
                    SessionScope::Granted(key) => {
                        directory.is_open_to(id, request.owner) || directory.is_open_to(id, key)
                    }
                };
                if may_use { Self::Usable } else { Self::Private }
            }
        }
    }

    /// Whether the session exists, and the caller may not use it.
    pub fn is_denied(self) -> bool {
        !matches!(self, Self::Unknown | Self::Usable)
    }
}

/// The nodes that can serve a session, by the local replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mobility {
    /// It has ended.
    Ended,
    /// Other nodes can serve it at least as well as this one.
    Anywhere,
    /// This node has no quorum, and the nodes with one may not reach the session's worker.
    OnlyHere,
}

/// Opens, resumes and ends sessions.
///
/// `SessionNotFound` is returned only if it is certain, and for all sessions that the caller may not use (C-ERR-6). Otherwise a
/// group without a quorum causes `DirectoryUnavailable`.
pub trait SessionService: Send + Sync + 'static {
    /// One connection's membership in a session.
    type Handle: SessionHandle;

    /// Opens a session, and returns once its first tunnel is up. Dropping the future cancels the open. If the worker is remote,
    /// `speculative` receives a stream before that.
    ///
    /// # Errors
    ///
    /// `NoWorkerInTime` at the deadline, `LimitReached` if a limit of the tenant or of all versions is exhausted, and
    /// `RateExceeded` if the queue is full.
    fn open(
        &self,
        request: &CallRequest,
        speculative: oneshot::Sender<SpeculativeStream>,
    ) -> impl Future<Output = Result<Self::Handle, Fault>> + Send;

    /// Opens a session that starts held, without a connection (C-ABS-1).
    fn absorb(
        &self,
        request: &CallRequest,
    ) -> impl Future<Output = Result<RequestId, Fault>> + Send;

    /// Joins an existing session, and returns once it has a tunnel. `NoWorkerInTime` if no dial succeeds before the deadline,
    /// and immediately if its worker is dormant.
    fn resume(
        &self,
        id: RequestId,
        request: &CallRequest,
    ) -> impl Future<Output = Result<Self::Handle, Fault>> + Send;

    /// Ends a session, and returns once its sidecar has confirmed that (C-ABS-2, H-19).
    fn release(
        &self,
        id: RequestId,
        request: &CallRequest,
    ) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Whether a session's calls wait for its restore, by the local replica.
    fn is_restoring(&self, id: RequestId) -> bool;

    /// Whether a request's name waits for the save of its previous session, by the local replicas.
    fn awaits_save(&self, request: &CallRequest) -> bool;

    /// Whether a session's worker is dormant, by the local replica.
    fn is_dormant(&self, id: RequestId) -> bool;

    /// A call needs this session. If its worker is dormant, that returns now, or the session ends with `SessionNotFound` (K-ATT-9).
    fn require(
        &self,
        id: RequestId,
        request: &CallRequest,
    ) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Returns once a session's worker is not dormant, or at `until`. It doesn't end the session.
    fn await_revival(&self, id: RequestId, until: Instant) -> impl Future<Output = ()> + Send;

    /// Returns once a session has ended, even if this node has no connection in it.
    fn ended(&self, id: RequestId) -> impl Future<Output = ()> + Send;

    /// Waits until no node admits a resume of a session that was not found. That takes no time unless the session has just
    /// ended. Call it before a client gets that error (C-RSM-10).
    fn confirm_end(&self, id: RequestId, request: &CallRequest) -> impl Future<Output = ()> + Send;

    /// The live session that this request shares by its key or its name, by the local replica.
    fn shared(&self, request: &CallRequest) -> Option<RequestId>;

    /// The session that has this request's name, by a linearizable read. It may have ended.
    fn named(
        &self,
        request: &CallRequest,
    ) -> impl Future<Output = Result<Option<RequestId>, Fault>> + Send;

    /// The relation between a request and a session, by the local replica.
    fn relation(&self, id: RequestId, request: &CallRequest) -> Relation;

    /// The `--grace` of a session's version if its worker is unreachable, or has been while a call waited since that time.
    fn outage_grace(&self, id: RequestId, since: Instant) -> Option<Duration>;

    /// The later deadline of a call that has failed to reach its session's unreachable worker, if it has time left (K-ATT-6b).
    /// `timeout` is the call's own.
    fn outage_deadline(
        &self,
        id: RequestId,
        began: Instant,
        timeout: Option<Duration>,
    ) -> Option<Instant> {
        let grace = self.outage_grace(id, began)?;
        let deadline = began + timeout.map_or(grace, |timeout| timeout.min(grace));
        (deadline > pontoon_net::clock::now()).then_some(deadline)
    }

    /// Whether a session's client may move to another node.
    fn mobility(&self, id: RequestId) -> Mobility;

    /// Whether a session's sidecar waits for its end in order to exit, by the local replica.
    fn delays_stop(&self, id: RequestId) -> bool;

    /// Records a rejected call that named this session or belonged to it.
    fn rejected(&self, id: RequestId, client: IpAddr, fault: Fault);
}

/// One client connection's membership in a session. Dropping it leaves the session.
pub trait SessionHandle: Send + Sync + 'static {
    /// The session.
    fn id(&self) -> RequestId;

    /// The version that it runs on.
    fn version(&self) -> VersionId;

    /// How long the session keeps its slot after its last connection has left: its version's `--protect`.
    fn protect(&self) -> Duration;

    /// The key that signs its application's session ids, if it has one (C-APP-4).
    fn envelope_key(&self) -> Option<EnvelopeKey>;

    /// A stream to the worker, on one of the connection's tunnels or a new one. Failed dials are retried until `deadline`.
    fn stream(
        &self,
        kind: CallKind,
        purpose: Purpose,
        deadline: Instant,
    ) -> impl Future<Output = Result<WorkerStream, Fault>> + Send;

    /// A call requested this reconnect window. The longest one counts (C-RSM-3).
    fn request_window(&self, window: Duration);

    /// A call has the session's id or cookie, so its client can return. Such sessions are preempted later (C-SCH-2).
    fn mark_identified(&self);

    /// The client closes the connection or no longer uses it. Without this mark it counts as broken.
    fn mark_clean(&self);

    /// A call was aborted, so its client may return: the connection counts as broken however it closes.
    fn mark_cut(&self);

    /// This node's drain ends the connection. It counts as broken, and its client is expected at another node.
    fn mark_drained(&self);

    /// Leaves the session now, as a broken connection does, but keeps the streams. The handle never rejoins: a resume yields a new
    /// one. From here on, it doesn't notice the session's end.
    fn suspend(&self);

    /// Whether the session has ended.
    fn ended(&self) -> bool;
}
