//! The state that one client connection keeps between its calls: its pins (the sessions for calls without a request id), the
//! sessions that it has joined, the cookies sent to it, its cached authorization, and its counts of open and cancelled calls.
//!
//! One lock per connection guards this state. It is never held across an await, and connections share no state.
//!
//! [`silence`] suspends the sessions of a silent client, and [`Gates`] hold back its requests until they are resumed.
//! [`rebalance`] decides whether the client should move to another region.

mod rebalance;
mod silence;

pub use rebalance::Absences;
pub(crate) use rebalance::Due;

use super::gates::{Gate, Gates};
use super::origin::Origin;
use super::rewrite::identity_headers::{IdentityHeaders, IdentityValues};
use crate::admission::CallRequest;
use crate::call::Limits;
use crate::call::cached_auth::CachedAuth;
use crate::call::wasted_calls::WastedCalls;
use crate::io::streams::Streams;
use crate::session::SessionHandle;
use crate::session::pin::{self, Pin, Pins};
use crate::telemetry::close::CloseReason;
use futures::future::{BoxFuture, FutureExt as _, Shared, WeakShared};
use parking_lot::{Mutex, MutexGuard};
use pontoon_auth::SessionScope;
use pontoon_net::clock;
use pontoon_net::metrics::GaugeGuard;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{RequestId, VersionId};
use rebalance::Rebalancing;
use silence::Suspension;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The maximum number of sessions for which a connection remembers having sent the cookie. Beyond that the set is cleared,
/// and cookies are sent again. At most 64 KiB per connection.
const COOKIES_GIVEN_MAX: usize = 4096;

/// How long a connection without calls stays open for a strict pin (C-LSN-4g).
const STRICT_PIN_KEPT_FOR: Duration = Duration::from_secs(3_600);

/// A session open or resume that several calls of a connection may share. It runs as long as any of them waits for it.
pub(super) type Joining<M> = Shared<BoxFuture<'static, Result<Arc<M>, Failed>>>;

/// A weak reference to a shared open or resume, which does not keep it running.
pub(super) type WeakJoining<M> = WeakShared<BoxFuture<'static, Result<Arc<M>, Failed>>>;

/// The error of a shared open or resume.
#[derive(Clone, Copy, Debug)]
pub(super) struct Failed {
    pub(super) fault: Fault,
    /// The time until the deadline of the call that started the operation.
    left: Duration,
}

impl Failed {
    /// With less time left than this, the error may be due to the deadline alone.
    const HARDLY: Duration = Duration::from_millis(300);

    pub(super) fn of(fault: Fault, request: &CallRequest) -> Self {
        let left = request.left();
        Self { fault, left }
    }

    /// Whether the operation ran under another call's short deadline, and this call has more time left.
    pub(super) fn had_less_time(self, request: &CallRequest) -> bool {
        self.left < Self::HARDLY && self.left < request.left()
    }
}

/// For a call whose own deadline has expired.
impl From<Fault> for Failed {
    fn from(fault: Fault) -> Self {
        let left = Duration::MAX;
        Self { fault, left }
    }
}

/// One client connection.
pub struct Connection<M: SessionHandle> {
    /// The connection's sequence number in this process, for the log.
    pub number: u64,
    /// The client's address and transport.
    pub origin: Origin,
    state: Mutex<State<M>>,
    /// The count of unauthenticated calls, by which the connection is throttled.
    pub(crate) wasted_calls: Arc<WastedCalls>,
    /// The HTTP/2 streams whose callers are authenticated.
    pub(crate) streams: Streams,
    gates: Arc<Gates>,
    /// It has had a call other than health checks and keepalives. `pontoon connect` sends those on a connection of their own, by
    /// which it detects the loss of this node, so that one is not rebalanced.
    pub(super) has_calls: AtomicBool,
    /// Wakes the connection's task if the next sweep is due earlier than [`Connection::sweep`] returned.
    pub(crate) sweep_soon: Notify,
    /// Notified when the connection is no longer new, and when the last open call ends.
    changed: Notify,
}

struct State<M: SessionHandle> {
    pins: Pins<WeakJoining<M>>,
    resuming: BTreeMap<Box<(RequestId, pin::Key)>, WeakJoining<M>>,
    /// Boxed, because a map allocates room for eleven entries and most connections have one.
    memberships: BTreeMap<RequestId, Box<Membership<M>>>,
    cookies_given: BTreeSet<RequestId>,
    cached_auth: Option<Arc<CachedAuth>>,
    /// The cached identity headers of the last call.
    identity_headers: Option<Arc<IdentityHeaders>>,
    /// Set until the first call begins, but no longer than until that time.
    new: Option<(GaugeGuard, Instant)>,
    /// Open calls of any kind.
    calls: usize,
    /// Set while the client is silent, with a guard for each open call.
    silent_calls: Option<Vec<GaugeGuard>>,
    /// The time at which the connection last became idle.
    idle_since: Instant,
    /// Until when the pinned sessions that the connection has left keep their slots.
    pinned_until: Instant,
    /// When the next sweep is due.
    sweep_at: Instant,
    abandoned: AbandonedCalls,
    rebalancing: Rebalancing,
}

/// The number of calls that the client abandoned, minus those that completed, in the current period of
/// [`Limits::RESETS_WITHIN`]. Opening and resetting a stream is almost free for a client, but costs the node a whole call
/// (CVE-2023-44487).
struct AbandonedCalls {
    count: u32,
    since: Instant,
}

/// A session that this connection has joined.
struct Membership<M> {
    joined: Arc<M>,
    /// The request that has joined it. Another caller on the same connection can't use the session by its id alone.
    request: CallRequest,
    suspension: Option<Suspension>,
    version: VersionId,
    calls: usize,
    idle: Duration,
    idle_since: Instant,
}

/// A call's use of its session. The connection stays in the session while this exists.
pub(super) struct SessionHold<M: SessionHandle> {
    connection: Arc<Connection<M>>,
    pub(super) joined: Arc<M>,
}

/// A guard for an open call. The connection is not idle while one exists.
pub(crate) struct OpenCall<M: SessionHandle> {
    connection: Arc<Connection<M>>,
    /// See [`Connection::age_calls`].
    generation: u32,
}

impl<M: SessionHandle> Connection<M> {
    /// A new connection. It keeps `counted` until its first call, or for at most `new_for`.
    pub fn new(number: u64, origin: Origin, counted: GaugeGuard, new_for: Duration) -> Arc<Self> {
        let now = clock::now();
        Arc::new(Self {
            number,
            origin,
            state: Mutex::new(State {
                pins: Pins::default(),
                resuming: BTreeMap::new(),
                memberships: BTreeMap::new(),
                cookies_given: BTreeSet::new(),
                cached_auth: None,
                identity_headers: None,
                new: Some((counted, now + new_for)),
                calls: 0,
                silent_calls: None,
                idle_since: now,
                pinned_until: now,
                sweep_at: now,
                abandoned: AbandonedCalls {
                    count: 0,
                    since: now,
                },
                rebalancing: Rebalancing::new(now),
            }),
            wasted_calls: Arc::default(),
            streams: Streams::default(),
            gates: Arc::default(),
            has_calls: AtomicBool::new(false),
            sweep_soon: Notify::new(),
            changed: Notify::new(),
        })
    }

    fn state(&self) -> MutexGuard<'_, State<M>> {
        self.state.lock()
    }

    /// The gate that the requests of a session pass.
    pub(super) fn gate(&self, id: RequestId) -> Gate {
        self.gates.of(id)
    }

    /// Counts a call as open until the result is dropped.
    pub(crate) fn begin_call(self: &Arc<Self>) -> OpenCall<M> {
        let mut state = self.state();
        state.calls += 1;
        if state.new.take().is_some() {
            self.changed.notify_waiters();
        }
        OpenCall {
            connection: self.clone(),
            generation: state.rebalancing.generation,
        }
    }

    /// The number of open calls, and the time at which the connection last became idle.
    pub(crate) fn idle(&self) -> (usize, Instant) {
        let state = self.state();
        (state.calls, state.idle_since)
    }

    /// Until when a pinned session keeps its slot without further calls. A client that loses the connection before is locked out by
    /// its own session, because it may not know the id (C-LSN-4). With `keeps_strict`, a strict pin extends that time.
    pub(crate) fn pinned_until(&self, keeps_strict: bool) -> Instant {
        let state = self.state();
        let memberships = state.memberships.values();
        let times = memberships.filter_map(|membership| membership.pinned_until(&state.pins));
        times.fold(state.kept_until(keeps_strict), Instant::max)
    }

    /// Returns when no call is open.
    pub(crate) async fn wait_idle(&self) {
        self.wait_until(|state| state.calls == 0).await;
    }

    /// Returns once a call has begun, or the connection is too old to wait for one.
    pub(crate) async fn wait_for_first_call(&self) {
        self.wait_until(|state| state.new.is_none()).await;
    }

    async fn wait_until(&self, is_done: fn(&State<M>) -> bool) {
        loop {
            let changed = self.changed.notified();
            if is_done(&self.state()) {
                return;
            }
            changed.await;
        }
    }

    /// The number of recently abandoned calls, minus the completed ones.
    pub(crate) fn given_up(&self) -> u32 {
        self.state().abandoned.count
    }

    /// Leaves the sessions that have ended, or have had no open call for their version's idle time. Returns when the next
    /// sweep is due if nothing changes, which is never later than `latest`.
    pub(crate) fn sweep(&self, now: Instant, latest: Instant) -> Instant {
        let mut left = Vec::new();
        let next = {
            let state = &mut *self.state();
            if state.new.take_if(|(_, until)| *until <= now).is_some() {
                self.changed.notify_waiters();
            }
            let mut next = state
                .new
                .as_ref()
                .map_or(latest, |(_, until)| latest.min(*until));
            state.memberships.retain(|_, membership| {
                // A silent client may not have read its last responses yet.
                if membership.calls > 0 || state.silent_calls.is_some() && !membership.has_ended() {
                    return true;
                }
                let due = membership.idle_since + membership.idle;
                if due <= now || membership.has_ended() {
                    if let Some(until) = membership.pinned_until(&state.pins) {
                        state.pinned_until = state.pinned_until.max(until);
                    }
                    membership.joined.mark_clean();
                    left.push(membership.joined.clone());
                    return false;
                }
                next = next.min(due);
                true
            });
            state
                .resuming
                .retain(|_, joining| joining.upgrade().is_some());
            state.sweep_at = next;
            next
        };
        drop(left);
        next
    }

    /// Leaves all sessions of a closed connection, each once its last call has ended. Each call reports for itself whether it
    /// was interrupted, because a client may close after a complete response while the call is still open here.
    pub(crate) fn close(&self, reason: CloseReason) {
        if reason == CloseReason::Rebalanced {
            // They are left by `linger`.
            let state = self.state();
            return state
                .memberships
                .values()
                .for_each(|membership| membership.joined.mark_drained());
        }
        let memberships = std::mem::take(&mut self.state().memberships);
        for membership in memberships.into_values() {
            match reason {
                // `Broken` counts as clean, because a client that closes with unread frames resets the connection.
                CloseReason::Clean | CloseReason::Idle | CloseReason::Broken => {
                    membership.joined.mark_clean()
                }
                CloseReason::Drained => membership.joined.mark_drained(),
                _ => {}
            }
        }
    }

    /// Whether this response must set the session's cookie. Returns true once per session.
    pub(super) fn needs_cookie(&self, id: RequestId) -> bool {
        let mut state = self.state();
        if state.cookies_given.len() >= COOKIES_GIVEN_MAX {
            state.cookies_given.clear();
        }
        state.cookies_given.insert(id)
    }

    /// The cached authorization of an earlier call.
    pub(super) fn cached_auth(&self) -> Option<Arc<CachedAuth>> {
        self.state().cached_auth.clone()
    }

    /// Replaces the cached authorization.
    pub(super) fn cache_auth(&self, cached_auth: Option<CachedAuth>) {
        let new = cached_auth.map(Arc::new);
        let _old = std::mem::replace(&mut self.state().cached_auth, new);
    }

    /// Returns the identity headers for a call, from the cache if the previous call had the same.
    pub(super) fn identity_headers(&self, call: &IdentityValues<'_>) -> Arc<IdentityHeaders> {
        let mut state = self.state();
        let known = state
            .identity_headers
            .take()
            .filter(|known| known.matches(call));
        let known = known.unwrap_or_else(|| Arc::new(IdentityHeaders::new(call)));
        Arc::clone(state.identity_headers.insert(known))
    }

    /// Whether this connection has joined this session, and the session is live and matches the request.
    pub(super) fn is_in(&self, id: RequestId, request: &CallRequest) -> bool {
        let state = self.state();
        state
            .memberships
            .get(&id)
            .is_some_and(|membership| membership.fits(request))
    }

    /// Acquires a session that this connection has already joined, if it matches the request.
    pub(super) fn hold(
        self: &Arc<Self>,
        id: RequestId,
        request: &CallRequest,
    ) -> Option<SessionHold<M>> {
        let mut state = self.state();
        let membership = state
            .memberships
            .get_mut(&id)
            .filter(|membership| membership.fits(request))?;
        membership.calls += 1;
        Some(SessionHold {
            connection: self.clone(),
            joined: membership.joined.clone(),
        })
    }

    /// Records and acquires a session that was just joined.
    pub(super) fn hold_new(
        self: &Arc<Self>,
        joined: &Arc<M>,
        request: &CallRequest,
    ) -> SessionHold<M> {
        let id = joined.id();
        let version = joined.version();
        let idle = request
            .versions
            .iter()
            .find(|known| known.id == version)
            .or(request.versions.first())
            .map_or(Duration::ZERO, |known| {
                Duration::from_millis(known.policy.idle_ms)
            });
        let mut state = self.state();
        let membership = state.memberships.entry(id).or_insert_with(|| {
            Box::new(Membership {
                joined: joined.clone(),
                request: request.clone(),
                suspension: None,
                version,
                calls: 0,
                idle,
                idle_since: clock::now(),
            })
        });
        // Only the suspension's own resume ends it.
        let is_suspended = membership.suspension.is_some();
        let replaced = (!is_suspended && membership.joined.ended())
            .then(|| std::mem::replace(&mut membership.joined, joined.clone()));
        membership.calls += 1;
        let held = SessionHold {
            connection: self.clone(),
            joined: Arc::clone(if is_suspended {
                joined
            } else {
                &membership.joined
            }),
        };
        drop(state);
        drop(replaced);
        held
    }

    /// The state of the pin with this key.
    pub(super) fn pinned(&self, key: &pin::Key) -> Pinned<M> {
        match self.state().pins.get(key) {
            None => Pinned::No,
            Some(Pin::Session(id)) => Pinned::Session(*id),
            Some(Pin::Opening(open)) => open.upgrade().map_or(Pinned::No, Pinned::Opening),
        }
    }

    /// Starts an open that the calls with this pin key share, or returns the one that is in flight.
    pub(super) fn opens(
        &self,
        key: &pin::Key,
        open: BoxFuture<'static, Result<Arc<M>, Failed>>,
    ) -> Joining<M> {
        let state = &mut *self.state();
        if let Some(Pin::Opening(running)) = state.pins.get(key)
            && let Some(running) = running.upgrade()
        {
            return running;
        }
        let open = open.shared();
        if let Some(weak) = open.downgrade() {
            let is_idle = |pin: &Pin<WeakJoining<M>>| match pin {
                Pin::Session(id) => state.memberships.get(id).is_none_or(|one| one.calls == 0),
                Pin::Opening(_) => false,
            };
            state.pins.starts(key.clone(), weak, is_idle);
        }
        open
    }

    /// Reads or changes the pins, under the connection's lock.
    pub(super) fn with_pins<T>(&self, act: impl FnOnce(&mut Pins<WeakJoining<M>>) -> T) -> T {
        act(&mut self.state().pins)
    }

    /// Starts a resume that the same caller's calls share, or returns the one that is in flight.
    pub(super) fn resumes(
        &self,
        id: RequestId,
        key: &pin::Key,
        resume: BoxFuture<'static, Result<Arc<M>, Failed>>,
    ) -> Joining<M> {
        let mut state = self.state();
        let what = (id, key.clone());
        if let Some(running) = state.resuming.get(&what).and_then(WeakShared::upgrade) {
            return running;
        }
        let resume = resume.shared();
        if let Some(weak) = resume.downgrade() {
            state.resuming.insert(Box::new(what), weak);
        }
        resume
    }

    /// Removes a resume that has completed.
    pub(super) fn resumed(&self, id: RequestId, key: &pin::Key) {
        self.state().resuming.remove(&(id, key.clone()));
    }
}

/// The state of a pin, which all calls with its key share.
pub(super) enum Pinned<M> {
    /// No session is pinned.
    No,
    /// This session is pinned.
    Session(RequestId),
    /// A session is being opened.
    Opening(Joining<M>),
}

impl<M: SessionHandle> State<M> {
    /// Until when the connection stays open for pins whose sessions it has left.
    fn kept_until(&self, keeps_strict: bool) -> Instant {
        if keeps_strict && self.pins.entries().any(pin::Entry::is_strict_for_grpc) {
            self.pinned_until.max(self.idle_since + STRICT_PIN_KEPT_FOR)
        } else {
            self.pinned_until
        }
    }
}

impl<M: SessionHandle> Membership<M> {
    /// Until when the session keeps its slot without further calls, if it is pinned.
    fn pinned_until(&self, pins: &Pins<WeakJoining<M>>) -> Option<Instant> {
        let is_pinned = pins.has(self.joined.id()) && !self.has_ended();
        is_pinned.then(|| self.idle_since + self.idle + self.joined.protect())
    }

    fn fits(&self, request: &CallRequest) -> bool {
        let own = &self.request;
        let may_use = match request.reach {
            SessionScope::Subject => {
                (own.owner, own.reach) == (request.owner, SessionScope::Subject)
            }
            SessionScope::Tenant | SessionScope::Granted(_) => {
                own.owner == request.owner || !request.private
            }
        };
        own.tenant == request.tenant
            && may_use
            && own.function == request.function
            && request.allows(self.version)
            && self.suspension.is_none()
            && !self.joined.ended()
    }
}

impl<M: SessionHandle> SessionHold<M> {
    /// The connection's handle on the session. It differs from the call's own after a suspension.
    pub(super) fn current(&self) -> Arc<M> {
        let state = self.connection.state();
        let membership = state.memberships.get(&self.joined.id());
        Arc::clone(membership.map_or(&self.joined, |membership| &membership.joined))
    }
}

impl<M: SessionHandle> Drop for SessionHold<M> {
    fn drop(&mut self) {
        let mut state = self.connection.state();
        let sweep_at = state.sweep_at;
        let id = self.joined.id();
        // The membership is gone if the connection has closed in the meantime.
        let Some(membership) = state.memberships.get_mut(&id) else {
            return;
        };
        membership.calls = membership.calls.saturating_sub(1);
        if membership.calls == 0 {
            membership.idle_since = clock::now();
            if membership.idle_since + membership.idle < sweep_at {
                self.connection.sweep_soon.notify_one();
            }
        }
    }
}

impl<M: SessionHandle> OpenCall<M> {
    /// Ends the call. `abandoned` is whether the client abandoned it.
    pub(crate) fn end(self, given_up: bool, resets_max: u32) {
        let now = clock::now();
        let mut state = self.connection.state();
        let count = &mut state.abandoned;
        if now >= count.since + Limits::RESETS_WITHIN {
            *count = AbandonedCalls {
                count: 0,
                since: now,
            };
        }
        if given_up {
            count.count += 1;
            if count.count > resets_max {
                self.connection.sweep_soon.notify_one();
            }
        } else {
            count.count = count.count.saturating_sub(1);
        }
    }
}

impl<M: SessionHandle> Drop for OpenCall<M> {
    fn drop(&mut self) {
        let mut state = self.connection.state();
        state.calls -= 1;
        if self.generation != state.rebalancing.generation {
            state.rebalancing.old_calls -= 1;
        }
        if let Some(silent_calls) = &mut state.silent_calls {
            silent_calls.pop();
        }
        let is_idle = state.calls == 0;
        if is_idle {
            state.idle_since = clock::now();
            if state.rebalancing.awaits_idle(state.idle_since) {
                self.connection.sweep_soon.notify_one();
            }
        }
        drop(state);
        if is_idle {
            self.connection.changed.notify_waiters();
        }
    }
}
