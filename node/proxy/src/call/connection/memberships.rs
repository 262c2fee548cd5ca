//! The sessions that a connection has joined: it stays in each while a call uses it, and for its version's idle time afterwards.

use super::joining::WeakJoining;
use super::pin::{self, Pins};
use super::{Connection, Membership, State};
use crate::telemetry::close::CloseReason;
use pontoon_auth::SessionScope;
use pontoon_net::clock;
use pontoon_proto::id::RequestId;
use pontoon_scheduler::{CallRequest, SessionHandle};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long a connection without calls stays open for a strict pin (C-LSN-4g).
const STRICT_PIN_KEPT_FOR: Duration = Duration::from_secs(3_600);

/// A call's use of its session. The connection stays in the session while this exists.
pub(crate) struct SessionHold<M: SessionHandle> {
    connection: Arc<Connection<M>>,
    pub(crate) joined: Arc<M>,
}

impl<M: SessionHandle> Connection<M> {
    /// Until when a pinned session keeps its slot without further calls. A client that loses the connection before is locked out by
    /// its own session, because it may not know the id (C-LSN-4). With `keeps_strict`, a strict pin extends that time.
    pub(crate) fn pinned_until(&self, keeps_strict: bool) -> Instant {
        let state = self.state();
        if let Some(retired) = &state.retired {
            return retired.kept_until(state.calls.idle_since);
        }
        let memberships = state.memberships.values();
        let times = memberships.filter_map(|membership| membership.pinned_until(&state.pins));
        times.fold(state.kept_until(keeps_strict), Instant::max)
    }

    /// Leaves the sessions that have ended, or have had no open call for their version's idle time. Returns when the next
    /// sweep is due if nothing changes, which is never later than `latest`.
    pub(crate) fn sweep(&self, now: Instant, latest: Instant) -> Instant {
        let mut left = Vec::new();
        let next = {
            let state = &mut *self.state();
            if state
                .calls
                .new
                .take_if(|(_, until)| *until <= now)
                .is_some()
            {
                self.changed.notify_waiters();
            }
            let mut next = state
                .calls
                .new
                .as_ref()
                .map_or(latest, |(_, until)| latest.min(*until));
            state.memberships.retain(|_, membership| {
                // A silent client may not have read its last responses yet.
                if membership.calls > 0 || state.calls.silent.is_some() && !membership.has_ended() {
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
        if let Some(retired) = &mut self.state().retired {
            retired.is_closed = true;
        }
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

    /// Whether this connection has joined this session, and the session is live and matches the request.
    pub(in crate::call) fn is_in(&self, id: RequestId, request: &CallRequest) -> bool {
        let state = self.state();
        state
            .memberships
            .get(&id)
            .is_some_and(|membership| membership.fits(request))
    }

    /// Acquires a session that this connection has already joined, if it matches the request.
    pub(in crate::call) fn hold(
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
    pub(crate) fn hold_new(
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
            .map_or(Duration::ZERO, |known| Duration::from_millis(known.idle_ms));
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
}

impl<M: SessionHandle> State<M> {
    /// Until when the connection stays open for pins whose sessions it has left.
    pub(super) fn kept_until(&self, keeps_strict: bool) -> Instant {
        if keeps_strict && self.pins.entries().any(pin::Entry::is_strict_for_grpc) {
            self.pinned_until
                .max(self.calls.idle_since + STRICT_PIN_KEPT_FOR)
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
            SessionScope::Tenant | SessionScope::Minter | SessionScope::Granted(_) => {
                let reaches_as_far =
                    own.reach != SessionScope::Minter || request.reach == own.reach;
                own.owner == request.owner && reaches_as_far || !request.private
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
    /// Sets the request with which the connection would resume the session.
    pub(crate) fn replace_request(&self, request: CallRequest) {
        if let Some(membership) = self
            .connection
            .state()
            .memberships
            .get_mut(&self.joined.id())
        {
            membership.request = request;
        }
    }

    /// The connection's handle on the session. It differs from the call's own after a suspension.
    pub(crate) fn current(&self) -> Arc<M> {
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
