//! Decides whether a node closes a connection, so that its client resolves the cluster's name again (C-LSN-7).
//!
//! That is due after another region has returned, or after a withdrawn node has rejected a call. The listeners choose the moment.

use super::joining::WeakJoining;
use super::{Connection, State};
use crate::call::connection::pin::{Entry, Pin};
use crate::call::context::Context;
use crate::call::in_flight::Phase;
use pontoon_net::clock;
use pontoon_net::drain::{Draining, Stage};
use pontoon_net::tasks::{self, Kind};
use pontoon_proto::id::RequestId;
use pontoon_scheduler::{Mobility, SessionHandle, SessionService};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The time over which the closes after a region's return are spread, in milliseconds.
const SPREAD_MS: u64 = 10_000;

/// How long a busy connection may wait for a pause between its calls, after a region's return.
const PATIENCE: Duration = Duration::from_secs(600);

/// That time at a withdrawn node, where its calls fail.
const PATIENCE_WITHDRAWN: Duration = Duration::from_secs(10);

/// How long a connection that must stay is not examined again.
const STAY: Duration = Duration::from_secs(1);

/// The time from which a connection should close.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Due {
    pub(crate) from: Instant,
    /// From then on, an HTTP/2 connection need not be idle.
    pub(crate) forced_from: Instant,
}

/// One connection's state.
pub(super) struct Rebalancing {
    accepted: Instant,
    /// The count of [`Absences`](crate::call::Absences) that it has read.
    seen: usize,
    /// When it is due because of a region's return, or because its process must end.
    returned: Option<Instant>,
    /// When this node, while withdrawn, first rejected one of its calls.
    rejected: Option<Instant>,
    stays_until: Instant,
}

impl Rebalancing {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            accepted: now,
            seen: 0,
            returned: None,
            rejected: None,
            stays_until: now,
        }
    }

    /// Whether the connection's task waits for the end of its calls.
    pub(super) fn awaits_idle(&self, now: Instant) -> bool {
        self.rejected
            .or(self.returned)
            .is_some_and(|due| due.max(self.stays_until) <= now)
    }
}

impl<M: SessionHandle> State<M> {
    /// Whether a close would lose a session.
    pub(super) fn needs_connection(&self, sessions: &impl SessionService) -> bool {
        let is_live = |id: RequestId| match self.memberships.get(&id) {
            Some(membership) => !membership.has_ended(),
            None => sessions.mobility(id) != Mobility::Ended,
        };
        let mut used = self.memberships.keys().chain(self.cookies.sessions());
        let is_needed = |entry: &Entry<WeakJoining<M>>| match entry.pin {
            // A new connection would not report the end of a strict pin's session.
            Pin::Session(id) => !entry.is_identified && (entry.is_strict_for_grpc() || is_live(id)),
            // An open lasts only as long as its calls.
            Pin::Opening(_) => self.calls.count > 0,
        };
        self.pins.entries().any(is_needed)
            || used.any(|id| sessions.mobility(*id) == Mobility::OnlyHere)
    }
}

impl<M: SessionHandle> Connection<M> {
    /// Records that a withdrawn node has rejected a call for lack of a quorum.
    pub(in crate::call) fn mark_rejected(&self) {
        self.state()
            .rebalancing
            .rejected
            .get_or_insert_with(clock::now);
        self.sweep_soon.notify_one();
    }

    /// Makes the connection due, because its retired process must end.
    pub(crate) fn make_room(&self) {
        let now = clock::now();
        let mut state = self.state();
        state.rebalancing.returned = Some(state.rebalancing.returned.map_or(now, |at| at.min(now)));
        drop(state);
        self.sweep_soon.notify_one();
    }

    /// When the connection should close, if at all.
    pub(crate) fn rebalance_due<J: SessionService>(&self, cx: &Context<J>) -> Option<Due> {
        let due = |from, patience| Due {
            from,
            forced_from: from + patience,
        };
        if cx.in_flight.has_reached(Phase::Paused) {
            let since = self.state().rebalancing.returned;
            return since
                .filter(|_| cx.reload.leaving.is_cancelled())
                .map(|from| due(from, PATIENCE));
        }
        if !self.has_calls.load(Ordering::Relaxed) {
            return None;
        }
        let state = &mut self.state().rebalancing;
        let count = cx.absences.count();
        if std::mem::replace(&mut state.seen, count) != count && state.returned.is_none() {
            // The factor scatters consecutive numbers.
            let delay = Duration::from_millis(self.number.wrapping_mul(6_181) % SPREAD_MS);
            state.returned = cx
                .absences
                .end_of(state.accepted, self.origin.peer.ip())
                .map(|end| end + delay);
        }
        state.rejected = state.rejected.filter(|_| cx.catalog.is_withdrawn());
        let rejected = state.rejected.map(|from| due(from, PATIENCE_WITHDRAWN));
        rejected.or(state.returned.map(|from| due(from, PATIENCE)))
    }

    /// Whether the connection may close now: its client would reach another node, and lose no session.
    pub(crate) fn may_rebalance<J: SessionService>(&self, cx: &Context<J>, now: Instant) -> bool {
        let mut state = self.state();
        if now < state.rebalancing.stays_until {
            return false;
        }
        let stays = match &state.retired {
            Some(retired) => retired.status.is_pinned,
            None => cx.catalog.is_failing_open() || state.needs_connection(&cx.sessions),
        };
        if stays {
            state.rebalancing.stays_until = now + STAY;
        }
        !stays
    }

    /// Stays in the sessions of a rebalanced connection, for as long as the open connection would have.
    pub(crate) fn linger(self: Arc<Self>, mut draining: Draining) {
        if self.state().memberships.is_empty() {
            return;
        }
        tasks::spawn(Kind::Worker, "rebalanced connection", async move {
            loop {
                let now = clock::now();
                let next = self.sweep(now, now + STAY);
                if self.state().memberships.is_empty()
                    || timeout_at(next, draining.reached(Stage::Draining))
                        .await
                        .is_ok()
                {
                    return;
                }
            }
        });
    }
}
