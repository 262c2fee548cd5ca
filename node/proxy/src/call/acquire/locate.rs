//! Finds or opens the session that a call belongs to (C-RID-4, C-PIN). The first of these sources that applies is used:
//!
//! ```text
//! header or protocol item   that session, even on a connection that is pinned to another
//! name                      the session with that name; see `named`
//! cookie                    `nvcf-request-id`, and then that of the function and owner; see `jar`
//!   live and usable         that session
//!   of another function     ignored
//!   ended                   ignored if there is a live pin, or for a browser navigation;
//!                           replaced if a link's cookie authenticates the call;
//!                           otherwise the error "no existing session found"
//! pin                       that session, unless the pin is strict and the client has sent its id;
//!                           if the session has ended, ignored, or one error for gRPC with `--pin strict`
//! none                      a new session; concurrent calls with one key share the open
//! ```

use super::jar::Jar;
use crate::call::connection::pin::Key;
use crate::call::connection::{Connection, Failed, Joining, Pinned, SessionHold};
use crate::call::context::Context;
use crate::call::in_flight::Registration;
use crate::call::select::admit;
use crate::call::stop::{CallError, Reason};
use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use http::Method;
use pontoon_auth::Caller;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::{Head, Wanted};
use pontoon_proto::id::{RequestId, VersionId};
use pontoon_raft::catalog::command::Pin;
use pontoon_raft::directory::command::EnvelopeKey;
use pontoon_scheduler::{
    Assignment, CallRequest, Relation, SessionHandle, SessionService, SpeculativeStream,
};
use pontoon_tunnel::{CallKind, Purpose, WorkerStream};
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::timeout_at;

/// The maximum number of attempts if a pinned session has ended, or a shared open or resume had an earlier deadline. Each
/// attempt costs a whole open, so this only guards against an endless loop.
pub(crate) const ATTEMPTS: u8 = 16;

const PIN_ENDED: &str = "this connection's session has ended, and the next call gets a new one; a server without state should be \
                         published with --stateless";

const OTHER_OWNER: &str =
    "the session is private to another user; a version with --shared lets users share sessions";

/// The search for a call's session.
pub(crate) struct Lookup<'a, J: SessionService> {
    pub(crate) cx: &'a Arc<Context<J>>,
    pub(crate) connection: &'a Arc<Connection<J::Handle>>,
    pub(in crate::call) registration: &'a Registration<'a>,
    pub(crate) caller: &'a Caller,
    /// The call's headers, with the session that it asks for.
    pub(crate) head: Head<'a>,
    pub(crate) request: CallRequest,
    /// Calls of a connection with the same key may share a session.
    pub(crate) key: Key,
    /// Whether this call uses the connection's pin.
    pub(crate) pins: bool,
    /// The call is a browser navigation with a session cookie.
    pub(crate) is_navigation: bool,
    /// A link's cookie has authenticated the call, and it is not absorbed.
    pub(crate) is_signed_in: bool,
    /// A library makes this call by itself, for the health or the metadata of the server. It may use a pin that has ended.
    pub(crate) is_check: bool,
    /// The session in `nvcf-reqid`, if that decides.
    pub(crate) sent_id: Option<RequestId>,
    pub(crate) jar: Jar<'a>,
}

/// The destination of a call.
pub(crate) struct Located<M: SessionHandle> {
    /// The request id: the session's, or a stateless call's own.
    pub(crate) id: RequestId,
    pub(crate) version: VersionId,
    pub(crate) envelope_key: Option<EnvelopeKey>,
    pub(crate) backend: Backend<M>,
    /// The stream for the next attempt.
    pub(crate) stream: Option<WorkerStream>,
}

/// A call's claim on a worker, which also yields the streams for its retries.
pub(crate) enum Backend<M: SessionHandle> {
    Session(SessionHold<M>),
    /// The session is still opening, and the first attempt is speculative.
    Opening(Joining<M>),
    Stateless(Box<Assignment>),
}

impl<M: SessionHandle> Located<M> {
    pub(crate) fn session(held: SessionHold<M>, stream: Option<WorkerStream>) -> Self {
        Self {
            id: held.joined.id(),
            version: held.joined.version(),
            envelope_key: held.joined.envelope_key(),
            backend: Backend::Session(held),
            stream,
        }
    }
}

/// The result of one source of sessions; `None` to try the next.
type Search<M> = Result<Option<Located<M>>, CallError>;

/// Turns "not found" into `None`.
fn if_found<T>(result: Result<T, Fault>) -> Result<Option<T>, Fault> {
    match result {
        Err(Fault::SessionNotFound) => Ok(None),
        result => result.map(Some),
    }
}

impl<J: SessionService> Lookup<'_, J> {
    /// Finds or opens the session, and gets a stream to its worker.
    pub(crate) async fn locate(&self) -> Result<Located<J::Handle>, CallError> {
        if self.request.name.is_some() {
            return Box::pin(self.locate_by_name()).await;
        }
        if let Some(located) = self.find_named().await? {
            return Ok(located);
        }
        if let Some(id) = self.cx.sessions.shared(&self.request)
            && let Some(located) = self.join(id).await?
        {
            return Ok(located);
        }
        for _ in 0..ATTEMPTS {
            if let Some(located) = self.find_pinned_or_open().await? {
                return Ok(located);
            }
        }
        Err(Fault::NoWorkerInTime.into())
    }

    /// Handles `POST` and `DELETE` with absorb, which open or end a session without a call (C-ABS). Returns the session that a
    /// `POST` opened or found.
    pub(crate) async fn absorb(&self, method: &Method) -> Result<Option<RequestId>, CallError> {
        match (method == Method::DELETE, self.request.name.is_some()) {
            (true, true) => return self.release_by_name().await.map(|()| None),
            (true, false) => return self.release().await.map(|()| None),
            (false, true) => return Ok(Some(self.absorb_by_name().await?)),
            (false, false) => {}
        }
        Ok(Some(match self.find_named().await? {
            Some(located) => located.id,
            None => self.cx.sessions.absorb(&self.request).await?,
        }))
    }

    /// Makes a call that names no session name the pinned one.
    pub(super) fn name_pinned_session(&mut self) {
        if self.head.session == Wanted::Any
            && let Pinned::Session(id) = self.connection.pinned(&self.key, false)
        {
            self.head.session = Wanted::Named(id);
        }
    }

    /// Whether the call names a session by its id, or its connection is pinned to a live one.
    pub(super) fn has_id_or_pin(&self) -> bool {
        self.head.session != Wanted::Any
            || matches!(self.pinned(), Pinned::Session(id) if self.is_usable(id))
    }

    /// Ends the first of the named sessions that belongs to the caller. A cookie jar may also name ended ones.
    async fn release(&self) -> Result<(), CallError> {
        let sessions = &self.cx.sessions;
        let cookies = &self.head.cookies;
        let named = &match self.head.session {
            Wanted::Named(id) => vec![id],
            Wanted::Cookie => Vec::from_iter(self.cookies()),
            Wanted::Any => Vec::new(),
        };
        for id in named.iter().filter(|id| id.region().is_some()) {
            let mut released = if_found(sessions.release(*id, &self.request).await)?;
            if released.is_none()
                && let Some(request) = self.refresh_versions(*id).await?
            {
                released = if_found(sessions.release(*id, &request).await)?;
            }
            if released.is_some() {
                // The client knows of this end, so its next call may open a session.
                self.connection.with_pins(|pins| pins.ended(&self.key, *id));
                return Ok(());
            }
        }
        let has_ended = !cookies.is_empty() && named.iter().all(|id| cookies.contains(id));
        let clear_cookie = has_ended && !self.has_foreign(cookies);
        Err(self.not_found(named, clear_cookie).await)
    }

    /// The error for a call that names only sessions that were not found, once no node admits a resume of them (C-RSM-10).
    pub(crate) async fn not_found(&self, ids: &[RequestId], clear_cookie: bool) -> CallError {
        let confirm = |&id| self.cx.sessions.confirm_end(id, &self.request);
        join_all(ids.iter().map(confirm)).await;
        // The client has learned of the end, so its next call without an id may open a session.
        self.connection
            .with_pins(|pins| ids.iter().for_each(|id| pins.ended(&self.key, *id)));
        let reason = if ids.iter().any(|id| self.is_of_another_owner(*id)) {
            Reason::Logged(OTHER_OWNER)
        } else {
            Reason::None
        };
        CallError {
            clear_cookie,
            clear_own_cookie: self
                .jar
                .own
                .is_some_and(|own| ids.contains(&own) && !self.has_foreign(&[own])),
            ..CallError::because(Fault::SessionNotFound, reason)
        }
    }

    /// The session that the call names.
    async fn find_named(&self) -> Search<J::Handle> {
        let id = match &self.head.session {
            Wanted::Any => return Ok(None),
            Wanted::Cookie => return Box::pin(self.find_by_cookie()).await,
            Wanted::Named(id) => id,
        };
        if let Some(located) = self
            .join(*id)
            .await
            .map_err(|fault| CallError::of(*id, fault))?
        {
            return Ok(Some(located));
        }
        // The cookie is also cleared if none was sent: a jar may keep it for another path.
        let cookies = &self.head.cookies;
        let clear_cookie = cookies.is_empty() || cookies.contains(id);
        Err(self.not_found(std::slice::from_ref(id), clear_cookie).await)
    }

    /// The first cookie that names a live session of this tenant, function and version.
    async fn find_by_cookie(&self) -> Search<J::Handle> {
        for id in self.cookies() {
            if self.is_usable(id)
                && let Some(located) = self
                    .join(id)
                    .await
                    .map_err(|fault| CallError::of(id, fault))?
            {
                return Ok(Some(located));
            }
        }
        match self.pinned() {
            Pinned::Opening(_) => return Ok(None),
            Pinned::Session(id) if self.is_usable(id) => return Ok(None),
            _ => {}
        }
        // This replica may lag: only the home region's directory can confirm that a session has ended.
        for id in self.cookies().filter(|id| !self.jar.has_for_other(*id)) {
            if let Some(located) = self.join(id).await? {
                return Ok(Some(located));
            }
        }
        // The common cookie may be another function's or user's, so it counts only if the client has no other.
        let common = &self.head.cookies;
        let ended = if self.jar.is_empty() {
            common
        } else {
            self.jar.own.as_slice()
        };
        if ended.is_empty() || self.has_foreign(ended) {
            Ok(None)
        } else if self.is_signed_in {
            self.locate_successor(ended).await.map(Some)
        } else if self.is_navigation {
            Ok(None)
        } else {
            Err(self.not_found(ended, common.contains(&ended[0])).await)
        }
    }

    /// The sessions that the call's cookies name, in the order of their precedence.
    pub(super) fn cookies(&self) -> impl Iterator<Item = RequestId> {
        let common = &self.head.cookies;
        common
            .iter()
            .copied()
            .chain(self.jar.own.filter(|own| !common.contains(own)))
    }

    /// Finds or opens the session that replaces the ended one of a page (C-RID-6b). The page's concurrent requests all get that
    /// one, because they ask for the same id prefix.
    fn locate_successor(
        &self,
        ended: &[RequestId],
    ) -> BoxFuture<'_, Result<Located<J::Handle>, CallError>> {
        let prefix = self.caller.successor_of(ended);
        let successor = Self {
            request: CallRequest {
                shared: prefix,
                ..self.request.clone()
            },
            head: Head {
                session: Wanted::Any,
                cookies: Default::default(),
                ..self.head
            },
            key: self.key.clone(),
            pins: false,
            ..*self
        };
        async move { successor.locate().await }.boxed()
    }

    /// Whether a session is live and usable, by local state.
    pub(crate) fn is_usable(&self, id: RequestId) -> bool {
        self.connection.is_in(id, &self.request) || self.relation(id) == Relation::Usable
    }

    /// Whether a cookie names a live session of another function on the same origin. Clearing the cookie would lose that
    /// session (H-31).
    fn has_foreign(&self, cookies: &[RequestId]) -> bool {
        let is_foreign = |id: &RequestId| {
            matches!(
                self.relation(*id),
                Relation::Foreign | Relation::OtherVersion
            )
        };
        cookies.iter().any(is_foreign)
    }

    pub(super) fn is_of_another_owner(&self, id: RequestId) -> bool {
        self.request.private && self.relation(id) == Relation::Private
    }

    pub(crate) fn relation(&self, id: RequestId) -> Relation {
        self.cx.sessions.relation(id, &self.request)
    }

    pub(crate) fn pinned(&self) -> Pinned<J::Handle> {
        if self.pins {
            self.connection.pinned(&self.key, self.is_check)
        } else {
            Pinned::No
        }
    }

    /// The pinned session or a new one. `None` if the pinned one has ended, or its open had an earlier deadline.
    pub(crate) async fn find_pinned_or_open(&self) -> Search<J::Handle> {
        let pin_ended = || CallError::because(Fault::SessionNotFound, Reason::Public(PIN_ENDED));
        let is_probe = self.request.unslotted;
        if self.pins
            && self.is_grpc()
            && !is_probe
            && self
                .connection
                .with_pins(|pins| pins.take_unreported(&self.key))
        {
            return Err(pin_ended());
        }
        let id = match self.pinned() {
            Pinned::Session(id) => id,
            // Boxed, because most calls don't need its memory.
            pinned => return Box::pin(self.await_open(pinned)).await,
        };
        // Read first, so that all calls fail that have begun before the client could learn of the end.
        let reports_end = self.is_grpc()
            && self
                .connection
                .with_pins(|pins| pins.reports_end(&self.key));
        let found = self.join(id).await;
        match self.unpin_if_ended(id, found) {
            // The application doesn't see the result of a health check or of reflection.
            Ok(None) if reports_end && is_probe => {
                self.connection
                    .with_pins(|pins| pins.defer_report(&self.key));
                Ok(None)
            }
            Ok(None) if reports_end => Err(pin_ended()),
            found => found,
        }
    }

    fn is_grpc(&self) -> bool {
        self.request.kind == CallKind::Grpc
    }

    async fn await_open(&self, pinned: Pinned<J::Handle>) -> Search<J::Handle> {
        let (sender, speculative) = oneshot::channel();
        let open = match pinned {
            Pinned::Opening(open) => open,
            _ => self.open(sender),
        };
        let opened = tokio::select! {
            biased;
            Ok(SpeculativeStream { id, version, envelope_key, stream }) = speculative => {
                let backend = Backend::Opening(open);
                let stream = Some(stream);
                return Ok(Some(Located { id, version, envelope_key, backend, stream }));
            }
            opened = until(self.request.latest_deadline(), open.clone()) => opened,
        };
        let held = match opened {
            Ok(joined) => self.connection.hold_new(&joined, &self.request),
            Err(failed) if failed.had_less_time(&self.request) => return Ok(None),
            Err(failed) => return Err(failed.fault.into()),
        };
        match (held.joined.id(), self.with_stream(held).await) {
            (id, located) if self.pins => self.unpin_if_ended(id, if_found(located)),
            (_, located) => Ok(Some(located?)),
        }
    }

    fn unpin_if_ended(
        &self,
        id: RequestId,
        found: Result<Option<Located<J::Handle>>, Fault>,
    ) -> Search<J::Handle> {
        if let Ok(None) = found {
            self.connection.with_pins(|pins| pins.ended(&self.key, id));
        }
        found.map_err(|fault| CallError::of(id, fault))
    }

    /// Starts an open, which runs while any call waits for it. If the call pins, concurrent calls share the open, and its
    /// session becomes the pin.
    fn open(&self, speculative: oneshot::Sender<SpeculativeStream>) -> Joining<J::Handle> {
        let cx = self.cx.clone();
        let request = self.request.clone();
        let pin = self
            .pins
            .then(|| (self.connection.clone(), self.key.clone()));
        let open = async move {
            let joined = cx.sessions.open(&request, speculative).await.map(Arc::new);
            if let Some((connection, key)) = pin {
                // The function may also have a version that never pins.
                let pinned = joined.as_ref().ok().map(|joined| {
                    let version = request
                        .versions
                        .iter()
                        .find(|one| one.id == joined.version());
                    (joined.id(), version.map_or(Pin::Connection, |one| one.pin))
                });
                connection.with_pins(|pins| match pinned {
                    None | Some((_, Pin::Never)) => pins.failed(&key),
                    Some((id, pin)) => {
                        let strict =
                            (pin == Pin::Strict).then(|| cx.strict_pins.register(id, &key));
                        pins.opened(&key, id, strict, request.kind == CallKind::Grpc)
                    }
                });
            }
            joined.map_err(|fault| Failed::of(fault, &request))
        };
        if self.pins {
            self.connection.opens(&self.key, open.boxed())
        } else {
            open.boxed().shared()
        }
    }

    /// Joins an existing session; `None` if there is none for this caller.
    pub(crate) async fn join(&self, id: RequestId) -> Result<Option<Located<J::Handle>>, Fault> {
        let sessions = &self.cx.sessions;
        if !sessions.is_dormant(id) {
            match self.visit(id).await {
                // The grace period has expired during the wait.
                Err(Fault::NoWorkerInTime) if sessions.is_dormant(id) => {}
                joined => return joined,
            }
        }
        let after_revival = async {
            match if_found(sessions.require(id, &self.request).await)? {
                Some(()) => self.visit(id).await,
                None => Ok(None),
            }
        };
        Box::pin(after_revival).await
    }

    /// As [`Self::join`], but a session whose worker is dormant doesn't end.
    pub(super) async fn visit(&self, id: RequestId) -> Result<Option<Located<J::Handle>>, Fault> {
        let fault = match self.join_once(id).await {
            Err(fault) => fault,
            joined => return joined,
        };
        Box::pin(self.join_after_outage(id, fault)).await
    }

    /// Keeps waiting for an unreachable worker or a restore, or else returns the error of the first attempt.
    async fn join_after_outage(
        &self,
        id: RequestId,
        fault: Fault,
    ) -> Result<Option<Located<J::Handle>>, Fault> {
        let sessions = &self.cx.sessions;
        let is_restoring = fault == Fault::NoWorkerInTime && sessions.is_restoring(id);
        let deadline = sessions
            .outage_deadline(id, self.request.began, self.head.timeout)
            .max(is_restoring.then(|| self.request.latest_deadline()));
        let later = Self {
            request: CallRequest {
                deadline: deadline.ok_or(fault)?,
                ..self.request.clone()
            },
            head: Head {
                cookies: self.head.cookies.clone(),
                ..self.head
            },
            key: self.key.clone(),
            ..*self
        };
        later.join_once(id).await
    }

    async fn join_once(&self, id: RequestId) -> Result<Option<Located<J::Handle>>, Fault> {
        let held = match self.connection.hold(id, &self.request) {
            Some(held) => held,
            None if id.region().is_none() => return Ok(None),
            // Boxed, because most calls don't need its memory.
            None => match if_found(Box::pin(self.resume(id)).await)? {
                Some(held) => held,
                None => return Ok(None),
            },
        };
        if_found(self.with_stream(held).await)
    }

    async fn resume(&self, id: RequestId) -> Result<SessionHold<J::Handle>, Fault> {
        // A suspended session is resumed by its connection, once the client is back.
        let gate = self.connection.gate(id);
        until(self.request.deadline, gate.opened().map(Ok::<_, Fault>)).await?;
        if let Some(held) = self.connection.hold(id, &self.request) {
            return Ok(held);
        }
        if let Some(held) = if_found(self.shared_resume(id, &self.request).await)? {
            return Ok(held);
        }
        match self.refresh_versions(id).await? {
            Some(request) => self.shared_resume(id, &request).await,
            // The shared resume was started by another call, which knew fewer versions.
            None if self.relation(id) == Relation::Usable => {
                self.shared_resume(id, &self.request).await
            }
            None => Err(Fault::SessionNotFound),
        }
    }

    /// Waits for the resume that the caller's concurrent calls share.
    async fn shared_resume(
        &self,
        id: RequestId,
        request: &CallRequest,
    ) -> Result<SessionHold<J::Handle>, Fault> {
        // A call with a cookie must not share the resume of one that may enter more sessions.
        let key = &Key {
            reach: request.reach,
            ..self.key.clone()
        };
        for _ in 0..ATTEMPTS {
            let resume = {
                let cx = self.cx.clone();
                let connection = self.connection.clone();
                let request = request.clone();
                let key = key.clone();
                async move {
                    let joined = cx.sessions.resume(id, &request).await.map(Arc::new);
                    connection.resumed(id, &key);
                    joined.map_err(|fault| Failed::of(fault, &request))
                }
                .boxed()
            };
            match until(request.deadline, self.connection.resumes(id, key, resume)).await {
                Ok(joined) => return Ok(self.connection.hold_new(&joined, request)),
                Err(failed) if failed.had_less_time(request) => {}
                Err(failed) => return Err(failed.fault),
            }
        }
        Err(Fault::NoWorkerInTime)
    }

    /// The request with the latest versions, if a session was rejected only for its version. This replica of the catalog may
    /// not know that version yet (H-7).
    async fn refresh_versions(&self, id: RequestId) -> Result<Option<CallRequest>, Fault> {
        if self.request.named || self.relation(id) != Relation::OtherVersion {
            return Ok(None);
        }
        match self.cx.catalog.read().await {
            Some(catalog) => {
                let versions = catalog.versions_of(self.request.function);
                let versions = versions.filter(|one| self.caller.may_run(one.id));
                let mut request = self.request.with_versions(versions.cloned().collect());
                request.private = admit::any_private(&request.versions);
                Ok(Some(request))
            }
            None if matches!(self.head.session, Wanted::Named(_)) => {
                Err(Fault::DirectoryUnavailable)
            }
            // A cookie or a pin of another version counts as absent.
            None => Ok(None),
        }
    }

    async fn with_stream(&self, held: SessionHold<J::Handle>) -> Result<Located<J::Handle>, Fault> {
        let request = &self.request;
        if let Some(window) = request.window {
            held.joined.request_window(window);
        }
        let id = held.joined.id();
        self.registration.set_id(id);
        let is_identified =
            self.head.session == Wanted::Named(id) || self.cookies().any(|one| one == id);
        if is_identified {
            held.joined.mark_identified();
        }
        if self.pins {
            self.connection
                .with_pins(|pins| pins.used(&self.key, id, is_identified, self.is_grpc()));
        }
        // The session may have waited in a queue.
        let deadline = request
            .wait_limits
            .extended(request.deadline, pontoon_net::clock::now());
        let stream = until(
            deadline,
            held.joined.stream(request.kind, Purpose::Normal, deadline),
        )
        .await?;
        Ok(Located::session(held, Some(stream)))
    }
}

/// Fails with `NoWorkerInTime` at the deadline.
fn until<T, E: From<Fault>>(
    deadline: tokio::time::Instant,
    future: impl Future<Output = Result<T, E>>,
) -> impl Future<Output = Result<T, E>> {
    let in_time = timeout_at(deadline, future);
    in_time.map(|result| result.unwrap_or_else(|_elapsed| Err(Fault::NoWorkerInTime.into())))
}
