//! Makes a new session wait for a slot in a directory's queue, which is per version and region.
//!
//! If a slot becomes free in another region, or in another version that the call may use, the opens at the front of the queue
//! move there, as [`super::waiting`] decides. While opens wait, they keep their node's ranking of the workers current in the directory.

use super::changes;
use super::guard::OpenGuard;
use super::placement::{Site, SiteId};
use super::plan::RetryReason;
use super::turns::Turns;
use super::waiting::{Decision, FIRST, Facts, PASSED_OVER, Permit, QueuedOpen, Reason};
use crate::admission::CallRequest;
use futures::future::{OptionFuture, join_all};
use pontoon_net::tasks::{self, Kind};
use pontoon_net::{clock, random};
use pontoon_proto::fault::Fault;
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::{Binding, Command, EndReason, Ranking};
use pontoon_raft::group::Group;
use pontoon_tunnel::timeouts;
use std::time::Duration;
use tokio::time::sleep_until;

/// The maximum number of opens that leave a queue per check, which keeps a check cheap.
const MOVE_MAX: usize = 256;

/// How an open has left its queue.
pub(super) enum Dequeued {
    Bound(Binding),
    /// A slot is free elsewhere, its version may no longer run in this region, or a failed worker needs a trial.
    Retry,
    /// This queue would serve it sooner.
    Move(SiteId),
}

/// The free slots that a queued open sees in other regions, and in other versions in its own region.
#[derive(Default)]
struct Elsewhere {
    /// The number of free slots.
    free: usize,
    /// Whether some have been free throughout [`PASSED_OVER`].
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
    /// Waits until this open leaves the queue. The wait may extend the request's deadline.
    pub(super) async fn wait_in_queue(
        &mut self,
        request: &mut CallRequest,
    ) -> Result<Dequeued, Fault> {
        let began = clock::now();
        let mut open = QueuedOpen::default();
        let mut turns = Turns::default();
        let health = self.sessions.port().health.version(self.version);
        loop {
            // Subscribed before the replicas are read, so that no change is missed.
            let health_changed = changes::next(health.changed.subscribe());
            let changed = self
                .sessions
                .next_change(request.versions.iter().map(|one| one.id));
            let state = self.group.state();
            if let Some(dequeued) = self.dequeued(&state) {
                return dequeued;
            }
            let sites = self.sessions.sites(request);
            let now = clock::now();
            let is_busy = || sites.iter().any(Site::works);
            let check = request
                .wait_limits
                .next_check(&mut request.deadline, is_busy, now);
            let check = check.ok_or(Fault::NoWorkerInTime)?;
            let (facts, groups) = self.facts(request, &sites, &state, &mut turns);
            drop((sites, state));

            let (changed, pause) =
                match open.decide(facts, now - began, |permit| self.is_granted(permit)) {
                    Decision::CatchUp => {
                        let within = request.left().min(timeouts::GROUP) / 2;
                        let results =
                            join_all(groups.iter().map(|group| catch_up(group, within))).await;
                        open.caught_up(results.contains(&true));
                        continue;
                    }
                    Decision::Leave(reason) => {
                        tracing::debug!(session = %self.id, ?reason, "an open leaves its queue");
                        self.cancel(request, RetryReason::NoSlot).await?;
                        return Ok(match reason {
                            Reason::FasterQueue(site) => Dequeued::Move(site),
                            _ => Dequeued::Retry,
                        });
                    }
                    Decision::Poll(pause) => (None, pause),
                    Decision::AwaitChange(pause) => (Some(changed), pause),
                };
            let next_check = async {
                OptionFuture::from(changed).await;
                sleep_until(now + pause).await;
            };
            if let Some(waiter) = &self.waiter {
                tokio::select! {
                    biased;
                    () = waiter.woken(check - now) => {}
                    () = health_changed => {}
                    () = next_check => {}
                }
            }
        }
    }

    /// The result of the wait, if the directory has bound or removed the open.
    fn dequeued(&mut self, state: &Directory) -> Option<Result<Dequeued, Fault>> {
        if let Some(binding) = state.session(self.id).and_then(|session| session.binding()) {
            return Some(Ok(Dequeued::Bound(binding)));
        }
        let reason = state.ended(self.id)?;
        self.abandon(RetryReason::NoSlot);
        Some(match reason {
            EndReason::TimedOut => Err(Fault::NoWorkerInTime),
            EndReason::QueueFull => Err(self.sessions.0.limiter.reject_full_queue()),
            // This node was declared lost.
            _ => Ok(Dequeued::Retry),
        })
    }

    /// Reads the facts from the replicas, and returns them with the groups that have free slots. Also keeps the ranking current.
    fn facts(
        &self,
        request: &CallRequest,
        sites: &[Site],
        state: &Directory,
        turns: &mut Turns,
    ) -> (Facts, Vec<Group<Directory>>) {
        let sessions = self.sessions;
        let version = self.version;
        let here = sites.iter().find(|site| self.is_here(site));
        let is_ranking_outdated = here.is_some_and(|site| self.update_ranking(site, state));
        let is_rate_limited =
            self.others(sites).count() + usize::from(here.is_some()) < sites.len();
        let elsewhere = self.elsewhere(sites);
        let free = elsewhere.free.min(MOVE_MAX);
        let faster = here
            .filter(|here| !here.is_restarting_for_all())
            .and_then(|here| {
                turns.faster_queue(
                    &sessions.0.turnover,
                    (self.id, request),
                    here,
                    self.others(sites),
                )
            });
        let facts = Facts {
            free_elsewhere: free,
            is_passed_over: elsewhere.passed_over,
            round_trip: elsewhere.trip,
            queued: state.queued(version),
            is_next: free > 0 && state.is_among_first(self.id, free),
            is_near_front: state.is_among_first(self.id, FIRST),
            is_forbidden: !sessions.may_live(request, self.region, version),
            has_only_failed_workers: here
                .is_some_and(|site| !site.works() && state.has_worker(version))
                && sites.iter().any(Site::works),
            has_trial: here.is_some_and(Site::has_trial),
            is_blocked: state.is_blocked(version) && here.is_some_and(|site| site.free_slots() > 0),
            needs_polling: is_ranking_outdated || is_rate_limited,
            faster,
        };
        (facts, elsewhere.groups)
    }

    fn is_granted(&self, permit: Permit) -> bool {
        let site = (self.region, self.version);
        match permit {
            Permit::Chance(chance) => random::fraction() < chance,
            Permit::Trial => self.sessions.0.trials.is_due(&site),
            Permit::Pass => self.sessions.0.rankings.is_due(&site),
        }
    }

    /// Proposes this node's ranking, if the directory has another one. Returns whether it has.
    fn update_ranking(&self, site: &Site, state: &Directory) -> bool {
        let sessions = &self.sessions.0;
        let version = site.version.id;
        let node = sessions.cluster.at().node;
        let ranking = site.ranking();
        let stored = state
            .ranking(version, node)
            .map(|ranking| Ranking::clone(ranking));
        let is_outdated = stored.unwrap_or_default() != ranking;
        if is_outdated && sessions.rankings.is_due(&(site.region, version)) {
            let group = site.group.clone();
            tasks::spawn(Kind::Worker, "ranking", async move {
                let _or_repeated = group
                    .propose(
                        Command::Rank {
                            version,
                            node,
                            ranking,
                        },
                        timeouts::GROUP,
                    )
                    .await;
            });
        }
        is_outdated
    }

    fn is_here(&self, site: &Site) -> bool {
        site.group.id() == self.group.id() && site.version.id == self.version
    }

    /// The other sites that the open could use.
    fn others<'a>(&self, sites: &'a [Site]) -> impl Iterator<Item = &'a Site> {
        // The open has already passed the limits of its own version.
        let is_allowed =
            |version| version == self.version || self.sessions.0.limiter.has_capacity(version);
        sites
            .iter()
            .filter(move |site| !self.is_here(site) && is_allowed(site.version.id))
    }

    /// Finds free slots elsewhere that the open could use.
    fn elsewhere(&self, sites: &[Site]) -> Elsewhere {
        let mut found = Elsewhere::default();
        // An open ends at most one session.
        let may_recycle = !sites
            .iter()
            .any(|site| self.is_here(site) && site.is_restarting_for_all());
        for site in self.others(sites) {
            let group = &site.group;
            let slots = if may_recycle {
                site.free_slots() + site.recyclable_slots()
            } else {
                site.unused_slots()
            } as usize;
            if slots > 0 {
                let leader = group.leader();
                let trip = leader.and_then(|node| self.sessions.port().nodes.distance(node));
                found.free += slots;
                found.passed_over |= !self.sessions.0.used_up.within(site.id(), PASSED_OVER);
                found.trip = found.trip.max(trip.unwrap_or_default());
                found.groups.push(group.clone());
            }
        }
        found
    }
}
