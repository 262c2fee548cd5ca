//! Makes a new session wait for a slot in a directory's queue, which is per version and region.
//!
//! If a slot becomes free in another region, or in another version that the call may use, the opens at the front of the queue
//! move there.

use super::{OpenGuard, RetryReason};
use crate::admission::CallRequest;
use crate::timeouts;
use futures::future::join_all;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{RegionId, VersionId};
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::{Binding, Command, EndReason};
use pontoon_raft::group::Group;
use std::time::Duration;
use tokio::time::Instant;

/// How often a queued open checks for a free slot elsewhere.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The same interval for the first `FIRST` opens of a queue, which are the next to move.
const POLL_INTERVAL_FIRST: Duration = Duration::from_millis(100);
const FIRST: usize = 16;

/// How long an open must be at the front of its queue before it moves, plus one round trip. By then, the opens that were ahead
/// of it have requested their slots.
const SETTLED: Duration = Duration::from_millis(100);

/// How long slots must stay free before opens further back move to them. The opens at the front may be unable to use them,
/// because they can't reach that region or need another version.
const PASSED_OVER: Duration = Duration::from_secs(3);

/// The maximum number of opens that leave a queue per check, which keeps a check cheap.
const MOVE_MAX: usize = 256;

/// The free slots that a queued open sees in other regions, and in other versions in its own region.
#[derive(Default)]
struct Elsewhere {
    /// The number of free slots.
    free: usize,
    /// Whether some have been free throughout [`PASSED_OVER`]. Polling alone would miss a slot that is taken and freed again.
    passed_over: bool,
    /// The longest round trip to the leader of one of `groups`.
    trip: Duration,
    /// The groups that have the slots.
    groups: Vec<Group<Directory>>,
}

/// Waits until the local replica has applied all earlier proposals to a group; false if that fails. A linearizable read would
/// not wait for entries that are still being written to disk.
async fn catch_up(group: &Group<Directory>, within: Duration) -> bool {
    match group.propose(Command::Tick, within).await {
        Ok(tick) => group.applied_at_least(tick.index, within).await.is_ok(),
        Err(_) => false,
    }
}

impl OpenGuard<'_> {
    /// Waits until the queue has bound this open. `None` if it has left the queue, because a slot is free elsewhere or its
    /// version may no longer run in this region.
    pub(super) async fn wait_in_queue(
        &mut self,
        request: &CallRequest,
        region: RegionId,
        version: VersionId,
    ) -> Result<Option<Binding>, Fault> {
        let mut free_since = None;
        let mut first_since = None;
        let mut caught_up = false;
        loop {
            let state = self.group.state();
            if let Some(binding) = state.session(self.id).and_then(|session| session.binding()) {
                return Ok(Some(binding));
            }
            match state.ended(self.id) {
                None => {}
                Some(EndReason::TimedOut) => {
                    self.abandon(RetryReason::NoSlot);
                    return Err(Fault::NoWorkerInTime);
                }
                Some(EndReason::QueueFull) => {
                    self.abandon(RetryReason::QueueFull);
                    return Err(self.sessions.0.limiter.reject_full_queue());
                }
                // Removed from the queue, because this node was declared lost.
                Some(_) => {
                    self.abandon(RetryReason::NoSlot);
                    return Ok(None);
                }
            }
            if request.left().is_zero() {
                return Err(Fault::NoWorkerInTime);
            }
            let Elsewhere {
                free,
                passed_over,
                trip,
                groups,
            } = self.elsewhere(request, version);
            let free = free.min(MOVE_MAX);
            let lasts = |is: bool, since: &mut Option<Instant>| {
                *since = is.then(|| since.unwrap_or_else(pontoon_net::clock::now));
                since.map_or(Duration::ZERO, |since| since.elapsed())
            };
            let is_first = free > 0 && state.is_among_first(self.id, free);
            let is_next = lasts(is_first, &mut first_since) >= SETTLED + trip;
            // Catch up first: an open that moves to a slot that is already taken loses its place in the queue.
            if is_next && !caught_up {
                let within = request.left().min(timeouts::GROUP) / 2;
                let groups = join_all(groups.iter().map(|group| catch_up(group, within))).await;
                caught_up = groups.contains(&true);
                // A group that accepts no proposals can't assign a slot.
                first_since = first_since.filter(|_| caught_up);
                continue;
            }
            caught_up = false;
            // On average, only as many opens move as there are free slots.
            let chance = free as f64 / f64::from(state.queued(version).max(1));
            let is_other = lasts(free > 0, &mut free_since) >= PASSED_OVER
                && passed_over
                && pontoon_net::random::fraction() < chance;
            let must_leave = !self.sessions.may_live(request, region, version)
                || self.sessions.are_names_stranded(request);
            if is_next || is_other || must_leave {
                self.cancel(request, RetryReason::NoSlot).await?;
                return Ok(None);
            }
            let nap = if state.is_among_first(self.id, FIRST) {
                POLL_INTERVAL_FIRST
            } else {
                POLL_INTERVAL
            };
            let nap = nap.min(request.left());
            if let Some(waiter) = &self.waiter {
                waiter.woken(nap).await;
            }
        }
    }

    /// Finds free slots elsewhere that the open could use.
    fn elsewhere(&self, request: &CallRequest, version: VersionId) -> Elsewhere {
        let limiter = &self.sessions.0.limiter;
        let mut found = Elsewhere::default();
        for (candidate, group) in self.sessions.candidates(request) {
            let other = candidate.version.id;
            let is_here = group.id() == self.group.id() && other == version;
            // The open has already passed the limits of its own version.
            let is_allowed = || other == version || limiter.has_capacity(other);
            if is_here || !group.connected() || !is_allowed() {
                continue;
            }
            let slots = group.state().free_slots(other) as usize;
            if slots > 0 {
                let of = (candidate.region, other);
                let leader = group.leader();
                let trip = leader.and_then(|node| self.sessions.port().nodes.distance(node));
                found.free += slots;
                found.passed_over |= !self.sessions.0.used_up.within(of, PASSED_OVER);
                found.trip = found.trip.max(trip.unwrap_or_default());
                found.groups.push(group);
            }
        }
        found
    }
}
