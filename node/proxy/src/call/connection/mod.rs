//! The state that one client connection keeps between its calls. One lock guards it, which is never held across an await.
//!
//! | module | job |
//! | --- | --- |
//! | [`calls`], [`abandoned`] | count its open calls, and a flood of resets |
//! | [`memberships`] | stay in the sessions that it has joined |
//! | [`pin`], [`strict_pins`], [`joining`] | find the session for calls without a request id, and share its open |
//! | [`cookies`] | send each session's cookie once |
//! | [`silence`] | suspend the sessions of a silent client, whose requests then wait at [`Gates`] |
//! | [`rebalance`] | decide whether the client should move to another region |
//! | [`snapshot`], [`retired`] | move this state to the active process during a reload |

mod abandoned;
mod calls;
mod cookies;
mod joining;
mod memberships;
pub(super) mod pin;
mod rebalance;
mod retired;
mod silence;
mod snapshot;
mod strict_pins;

pub(super) use joining::{Failed, Joining, Pinned};
pub(crate) use memberships::SessionHold;
pub(crate) use rebalance::Due;
pub use strict_pins::StrictPins;

use super::cached_auth::CachedAuth;
use super::gates::{Gate, Gates};
use super::origin::Origin;
use super::rewrite::identity_headers::{IdentityHeaders, IdentityValues};
use super::wasted_calls::WastedCalls;
use abandoned::AbandonedCalls;
use calls::OpenCalls;
use cookies::SentCookies;
use joining::WeakJoining;
use parking_lot::{Mutex, MutexGuard};
use pin::Pins;
use pontoon_net::clock;
use pontoon_net::io::streams::Streams;
use pontoon_net::metrics::GaugeGuard;
use pontoon_proto::id::{RequestId, VersionId};
use pontoon_scheduler::{CallRequest, SessionHandle};
use rebalance::Rebalancing;
use silence::Suspension;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// One client connection.
pub(crate) struct Connection<M: SessionHandle> {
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
    /// Until when the pinned sessions that the connection has left keep their slots.
    pinned_until: Instant,
    /// When the next sweep is due.
    sweep_at: Instant,
    calls: OpenCalls,
    abandoned: AbandonedCalls,
    cookies: SentCookies,
    rebalancing: Rebalancing,
    cached_auth: Option<Arc<CachedAuth>>,
    /// The cached identity headers of the last call.
    identity_headers: Option<Arc<IdentityHeaders>>,
    /// Set once the active process has its sessions and pins.
    retired: Option<Box<retired::Retired>>,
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

impl<M: SessionHandle> Connection<M> {
    /// A new connection. It keeps `counted` until its first call, or for at most `new_for`.
    pub(crate) fn new(
        number: u64,
        origin: Origin,
        counted: GaugeGuard,
        new_for: Duration,
    ) -> Arc<Self> {
        let now = clock::now();
        Arc::new(Self {
            number,
            origin,
            state: Mutex::new(State {
                pins: Pins::default(),
                resuming: BTreeMap::new(),
                memberships: BTreeMap::new(),
                pinned_until: now,
                sweep_at: now,
                calls: OpenCalls::new(counted, now + new_for, now),
                abandoned: AbandonedCalls::new(now),
                cookies: SentCookies::default(),
                rebalancing: Rebalancing::new(now),
                cached_auth: None,
                identity_headers: None,
                retired: None,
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

    /// Whether this response must set the session's cookie. Returns true once per session.
    pub(super) fn needs_cookie(&self, id: RequestId) -> bool {
        self.state().cookies.insert(id)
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
}
