//! Waiting for a slot, in the queue of one version in one region.
//!
//! Where a slot frees in another region, or of another version that the call may get, the first of the queue move there.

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

/// How often a queued open looks for a free slot elsewhere, ...
const LOOK_AROUND: Duration = Duration::from_millis(250);

/// ... and how often this many of the first do, whose turn it is to move.
const LOOK_AROUND_FIRST: Duration = Duration::from_millis(100);
const FIRST: usize = 16;

/// How long an open is the first of its queue before it moves there, and a round trip more: by then, those before it have
/// asked for their slots.
const SETTLED: Duration = Duration::from_millis(100);

/// How long slots stay free that the first of the queue can't use, for want of a way there or because they are of
/// another version, before others move.
const PASSED_OVER: Duration = Duration::from_secs(3);

/// How many of a queue move between two looks at most, so that a look costs little.
const MOVE_MAX: usize = 256;

/// What a queued open sees of other regions, and of other versions in its own.
#[derive(Default)]
struct Elsewhere {
    /// The number of free slots.
    free: usize,
    /// Whether some have been free for [`PASSED_OVER`]: looks come too seldom to see one that is taken and free again.
    passed_over: bool,
    /// The longest round trip to a leader there.
    trip: Duration,
    /// The groups that have the slots.
    groups: Vec<Group<Directory>>,
}

/// Waits until this replica shows what a group was asked before, and returns whether it does. A read would not wait for entries
/// that are still on their way to the disks.
async fn catch_up(group: &Group<Directory>, within: Duration) -> bool {
    match group.propose(Command::Tick, within).await {
        Ok(tick) => group.applied_at_least(tick.index, within).await.is_ok(),
        Err(_) => false,
    }
}

impl OpenGuard<'_> {
    /// Waits until the queue has served this open. `None`: it has left the queue, because there is a free slot elsewhere or it
    /// may not live here any more.
    pub(super) async fn wait_in_queue(
        &mut self,
        request: &CallRequest,
        region: RegionId,
        version: VersionId,
    ) -> Result<Option<Binding>, Fault> {
        let (mut free_since, mut first_since) = (None, None);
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
                // Cancelled by a loss of this node's boot: not in the queue any more.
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
            // Who moves to a slot that is taken loses its place.
            if is_next && !caught_up {
                let within = request.left().min(timeouts::GROUP) / 2;
                let groups = join_all(groups.iter().map(|group| catch_up(group, within))).await;
                caught_up = groups.contains(&true);
                // A group that takes no proposal has no slot to give.
                first_since = first_since.filter(|_| caught_up);
                continue;
            }
            caught_up = false;
            // No more of the others at once than can be served.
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
            let nap = match state.is_among_first(self.id, FIRST) {
                true => LOOK_AROUND_FIRST,
                false => LOOK_AROUND,
            };
            let nap = nap.min(request.left());
            if let Some(waiter) = &self.waiter {
                waiter.woken(nap).await;
            }
        }
    }

    /// Looks for free slots that the open could have instead.
    fn elsewhere(&self, request: &CallRequest, version: VersionId) -> Elsewhere {
        let limiter = &self.sessions.0.limiter;
        let mut found = Elsewhere::default();
        for (candidate, group) in self.sessions.candidates(request) {
            let other = candidate.version.id;
            let is_here = group.id() == self.group.id() && other == version;
            // This version's limits have let it through.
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
