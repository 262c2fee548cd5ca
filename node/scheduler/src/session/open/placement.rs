//! Chooses the region and the version for the next attempt to open a session, by the [`rank`] of their workers.
//!
//! Directories know neither the protocols nor the health of workers. So each open has this node's [`Ranking`], and for gRPC it names
//! the workers that only support HTTP/1.1 (C-ANY-7). A directory's queue would bind an open to those, so while only they have free
//! slots, it waits in this node's [`super::local_queues`]. So does an open whose user is at the per-user limit.

use super::Sessions;
use super::http1::WORKERS_MAX;
use crate::admission::route::{self, Candidate};
use crate::admission::{self, CallRequest};
use crate::balance::rank::{CandidateFacts, Offer, Rank, Tier, rank};
use pontoon_health::{HealthState, HealthStates, slots_ceded, user_key};
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{RegionId, VersionId, WorkerId};
use pontoon_raft::catalog::command::Version;
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::Ranking;
use pontoon_raft::group::Group;
use pontoon_tunnel::CallKind;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The target of an attempt.
pub(super) struct Placement {
    pub(super) group: Group<Directory>,
    pub(super) version: Arc<Version>,
    /// No slot is free, so it may be queued there.
    pub(super) wait: bool,
    pub(super) avoid: BTreeSet<WorkerId>,
    pub(super) ranking: Ranking,
    pub(super) trial: Option<WorkerId>,
    /// Another site has an unused slot, so no named session may be preempted (C-SCH-2).
    pub(super) keeps_named: bool,
}

/// The opens that have left this node's lines, and that the replicas don't show yet.
#[derive(Clone, Copy, Default)]
pub(super) struct Claimed {
    pub(super) by_all: usize,
    pub(super) by_user: usize,
}

/// One version in one region, as this node sees it.
pub(super) struct Site {
    pub(super) region: RegionId,
    pub(super) group: Group<Directory>,
    pub(super) version: Arc<Version>,
    pub(super) state: Arc<Directory>,
    /// The position of its version in the order that was drawn by weights; 0 without weights.
    draw: usize,
    /// The position of its region in the open's order.
    position: u64,
    /// Its ready workers that are not trusted.
    health: HealthStates,
    /// Its workers that can't serve the call, or that are releasing a session while others have unused slots.
    excluded: BTreeSet<WorkerId>,
}

/// A rank, the number of its slots, and their worker unless that is any trusted one.
type Slots = (Rank, u32, Option<WorkerId>);

/// Identifies a [`Site`].
pub(in crate::session) type SiteId = (RegionId, VersionId);

impl Site {
    pub(super) fn id(&self) -> SiteId {
        (self.region, self.version.id)
    }

    fn workers_in(&self, is_in: impl Fn(HealthState) -> bool) -> BTreeSet<WorkerId> {
        let workers = self.health.iter().filter(|(_, state)| is_in(**state));
        workers.map(|(id, _)| *id).take(WORKERS_MAX).collect()
    }

    pub(super) fn ranking(&self) -> Ranking {
        let is_absent = |state| matches!(state, HealthState::Ejected | HealthState::TrialDue);
        Ranking {
            failed: self.workers_in(is_absent),
            suspects: self.workers_in(|state| !is_absent(state)),
        }
    }

    /// The workers that can't serve the call, or are in such a state.
    fn unusable(&self, is_in: impl Fn(HealthState) -> bool) -> BTreeSet<WorkerId> {
        &self.workers_in(is_in) | &self.excluded
    }

    /// Whether it has a worker that has not failed, or one is restarting after its session.
    pub(super) fn works(&self) -> bool {
        self.state
            .has_worker_except(self.version.id, &self.unusable(|state| !state.is_working()))
            || self.restarts() > 0
    }

    fn restarts(&self) -> u32 {
        self.state.restarts(self.version.id)
    }

    /// The number of further opens for which a worker with `--recycle` would restart.
    pub(super) fn recyclable_slots(&self) -> u32 {
        self.state.recyclable_slots(self.version.id)
    }

    /// Whether a worker is restarting for each open that waits here.
    pub(super) fn is_restarting_for_all(&self) -> bool {
        (1..=self.restarts()).contains(&self.state.queued(self.version.id))
    }

    /// The free slots of the workers that have not failed.
    pub(super) fn free_slots(&self) -> u32 {
        self.state
            .free_slots_except(self.version.id, &self.unusable(|state| !state.is_working()))
    }

    /// Those of them that have no session.
    pub(super) fn unused_slots(&self) -> u32 {
        self.unused_slots_except(&self.unusable(|state| !state.is_working()))
    }

    fn has_unused_slot_besides(&self, workers: &[WorkerId]) -> bool {
        let mut unusable = self.unusable(|state| !state.is_working());
        unusable.extend(workers.iter().filter(|id| {
            self.state
                .worker(**id)
                .is_some_and(|worker| worker.version == self.version.id)
        }));
        self.unused_slots_except(&unusable) > 0
    }

    fn unused_slots_except(&self, workers: &BTreeSet<WorkerId>) -> u32 {
        let theirs: u32 = workers
            .iter()
            .map(|id| self.state.unused_slots_at(*id))
            .sum();
        self.state
            .unused_slots(self.version.id)
            .saturating_sub(theirs)
    }

    /// Whether an open could get a slot that no named session has.
    fn has_slot_besides_names(&self) -> bool {
        self.state
            .has_slot_except(self.version.id, &(&self.ranking().failed | &self.excluded))
            || self.has_unused_trial()
    }

    fn has_unused_trial(&self) -> bool {
        let due = self.workers_in(|state| state == HealthState::TrialDue);
        due.difference(&self.excluded)
            .any(|id| self.state.unused_slots_at(*id) > 0)
    }

    /// Whether a failed worker could get its trial.
    pub(super) fn has_trial(&self) -> bool {
        let mut due = self
            .workers_in(|state| state == HealthState::TrialDue)
            .into_iter();
        due.any(|id| !self.excluded.contains(&id) && self.state.free_slots_at(id) > 0)
    }

    fn add_to(&self, rivals: &mut CandidateFacts) {
        let version = self.version.id;
        let others = self.unusable(|_| true);
        if self.state.has_worker_except(version, &others) {
            let is_idle = |id| {
                !others.contains(&id)
                    && self.state.slots_used(id) == 0
                    && self.state.spare_after(id).is_none()
            };
            // Only the trial of a suspect depends on this.
            let has_idle =
                !self.health.is_empty() && self.state.ready_workers_of(version).any(is_idle);
            rivals.add(HealthState::Trusted, has_idle);
        }
        self.health
            .values()
            .for_each(|state| rivals.add(*state, false));
    }

    /// Its free slots. `freeing` more become preemptible with the leaves that go with the open.
    fn slots(&self, freeing: u32, rivals: CandidateFacts) -> Vec<Slots> {
        let state = &self.state;
        let version = self.version.id;
        let others = self.unusable(|_| true);

        let trusted = (
            None,
            HealthState::Trusted,
            self.unused_slots_except(&others),
            state.free_slots_except(version, &others) + freeing,
        );
        let untrusted = self
            .health
            .iter()
            .filter(|(id, _)| !self.excluded.contains(id));
        let untrusted = untrusted.map(|(id, health)| {
            (
                Some(*id),
                *health,
                state.unused_slots_at(*id),
                state.free_slots_at(*id),
            )
        });
        let with_slots = untrusted.chain([trusted]).filter(|(.., free)| *free > 0);
        let ranked = with_slots.filter_map(|(worker, health, unused, free)| {
            // A suspect's trial is not due while it has calls at this node.
            let offer = Offer {
                health,
                distance: Duration::from_secs(self.position),
                preempts: unused == 0,
                is_idle: true,
                is_spare: false,
            };
            Some((rank(offer, rivals)?, free, worker))
        });
        ranked.collect()
    }

    fn placement(&self, wait: bool, trial: Option<WorkerId>) -> Placement {
        Placement {
            group: self.group.clone(),
            version: Arc::clone(&self.version),
            wait,
            avoid: self.excluded.clone(),
            ranking: self.ranking(),
            trial,
            keeps_named: false,
        }
    }
}

impl Sessions {
    /// The versions and regions that an open may use now, best first.
    pub(super) fn sites(&self, request: &CallRequest) -> Vec<Site> {
        let mut sites: Vec<Site> = Vec::new();
        let is_weighted = request.is_weighted(&self.0.cluster.catalog().state());
        for (
            Candidate {
                region, version, ..
            },
            group,
        ) in self.candidates(request)
        {
            if !group.connected() {
                continue;
            }
            let state = group.state();
            let same_region = sites.iter().find(|site| site.region == region);
            let position = same_region.map_or(sites.len() as u64, |site| site.position);
            let mut http1 = BTreeSet::new();
            if request.kind == CallKind::Grpc {
                http1 = self.0.http1_workers.of(version.id, &state);
            }
            let draw = request
                .versions
                .iter()
                .position(|one| is_weighted && one.id == version.id);
            sites.push(Site {
                region,
                group,
                draw: draw.unwrap_or(0),
                version,
                state,
                position,
                health: HealthStates::new(),
                excluded: http1,
            });
        }
        if !sites.iter().any(|site| {
            site.state
                .has_worker_except(site.version.id, &site.excluded)
        }) {
            sites.iter_mut().for_each(|site| site.excluded.clear());
        }
        for version in request.versions.iter() {
            for (worker, state) in self.health_states(version.id) {
                let home = sites.iter_mut().find(|site| {
                    site.version.id == version.id && site.state.worker(worker).is_some()
                });
                home.map(|site| site.health.insert(worker, state));
            }
        }
        if !request.releasing.is_empty()
            && sites
                .iter()
                .any(|site| site.has_unused_slot_besides(&request.releasing))
        {
            for site in &mut sites {
                let is_here = |id: &&WorkerId| {
                    site.state
                        .worker(**id)
                        .is_some_and(|worker| worker.version == site.version.id)
                };
                site.excluded
                    .extend(request.releasing.iter().filter(is_here));
            }
        }
        sites
    }

    /// Whether an open could take an unused slot at a worker that it has not found releasing a session.
    pub(super) fn has_unused_slot_elsewhere(&self, request: &CallRequest) -> bool {
        self.sites(request)
            .iter()
            .any(|site| site.has_unused_slot_besides(&request.releasing))
    }

    /// The [`Self::sites`] that have a worker, or all if none has.
    pub(super) fn served_sites(&self, request: &CallRequest) -> Vec<Site> {
        let mut sites = self.sites(request);
        let has_worker =
            |site: &Site| site.state.has_worker(site.version.id) || site.restarts() > 0;
        if sites.iter().any(has_worker) {
            sites.retain(has_worker);
        }
        sites
    }

    fn health_states(&self, version: VersionId) -> HealthStates {
        let cluster = &self.0.cluster;
        let workers = || pontoon_health::Fleet::ready_workers(cluster, version, &None);
        let ejects = cluster.catalog().state().ejects(version);
        self.port()
            .health
            .version(version)
            .states(&None, workers, ejects, clock::now())
    }

    /// The number of sessions that the per-user limit allows a caller in one region; `None` without a limit.
    pub(super) fn user_limit_in(
        &self,
        request: &CallRequest,
        version: VersionId,
        region: RegionId,
    ) -> Option<u32> {
        let limit = self.0.cluster.catalog().state().per_user(version)?;
        let elsewhere =
            admission::sessions_of_user(&self.0.cluster, request, version, |state, _| {
                state.region() != region
            });
        Some(limit.saturating_sub(elsewhere))
    }

    /// Whether the per-user limit allows one more session at a site, besides those that are left to other nodes.
    pub(super) fn is_within_user_limit(
        &self,
        request: &CallRequest,
        site: &Site,
        claimed: usize,
    ) -> bool {
        let version = site.version.id;
        self.user_limit_in(request, version, site.region)
            .is_none_or(|limit| {
                let held =
                    site.state
                        .slots_of_user(version, request.tenant, request.owner, |session| {
                            !site.state.yields_to_its_user(session)
                        });
                let usage = &self.0.limiter.usage;
                let user = user_key(version, (request.tenant, request.owner));
                let ceded = slots_ceded(
                    &usage.waits_elsewhere(user),
                    usage.wait_here(user),
                    clock::now(),
                );
                held as usize + claimed + ceded < limit as usize
            })
    }

    /// The target of the next attempt; `None` if the open must wait at this node.
    pub(super) fn place(
        &self,
        request: &CallRequest,
        claimed: Claimed,
    ) -> Result<Option<Placement>, Fault> {
        let catalog = self.0.cluster.catalog().state();
        let mut sites = self.served_sites(request);
        if sites.is_empty() {
            let is_active = request
                .versions
                .iter()
                .any(|version| route::is_active(&catalog, version.id));
            return Err(if is_active {
                Fault::DirectoryUnavailable
            } else {
                Fault::FunctionNotFound
            });
        }
        sites.retain(|site| self.is_within_user_limit(request, site, claimed.by_user));
        let mut rivals = CandidateFacts::default();
        sites.iter().for_each(|site| site.add_to(&mut rivals));
        let keeps_named = |site: &Site| {
            sites
                .iter()
                .any(|other| other.id() != site.id() && other.unused_slots() > 0)
        };
        let slots = sites.iter().flat_map(|site| {
            let freeing = self.0.leaves.freeing(site.region, site.version.id) as u32;
            let is_usable = freeing > 0 || !keeps_named(site) || site.has_slot_besides_names();
            site.slots(freeing, rivals)
                .into_iter()
                .filter(move |_| is_usable)
                .map(move |slots| (site, slots))
        });
        let slots = Vec::from_iter(slots);
        let would_be_misplaced = sites.iter().any(|site| {
            site.excluded
                .iter()
                .any(|id| site.state.free_slots_at(*id) > 0)
        });
        let free: usize = slots.iter().map(|(_, (_, count, _))| *count as usize).sum();
        if would_be_misplaced && free <= claimed.by_all {
            return Ok(None);
        }
        let best = slots
            .iter()
            .min_by_key(|(site, (rank, ..))| (rank.is_last_resort, site.draw, *rank));
        let Some(&(site, (best, _, worker))) = best else {
            return Ok(queue_site(&sites).map(|site| site.placement(true, None)));
        };
        let trial = worker.filter(|_| best.tier == Tier::Trial);
        Ok(Some(Placement {
            keeps_named: keeps_named(site),
            ..site.placement(false, trial)
        }))
    }

    /// A place in the queue of a site, if the open may still use that.
    pub(super) fn place_in_queue(&self, request: &CallRequest, id: SiteId) -> Option<Placement> {
        let sites = self.sites(request);
        let site = sites
            .iter()
            .find(|site| site.id() == id && self.is_within_user_limit(request, site, 0))?;
        Some(site.placement(true, None))
    }

    /// Whether a gRPC call has workers that may support HTTP/2.
    pub(super) fn has_http2_worker(&self, request: &CallRequest) -> bool {
        self.sites(request)
            .iter()
            .any(|site| !site.excluded.is_empty())
    }

    /// Whether the workers of an open are there, and busy rather than failed.
    pub(in crate::session) fn is_busy(&self, request: &CallRequest) -> bool {
        self.sites(request).iter().any(Site::works)
    }
}

/// The shortest queue in the nearest region with a working worker, or else with any. Queues that get a new process come first.
fn queue_site(sites: &[Site]) -> Option<&Site> {
    let order = |site: &&Site| {
        let queued = site.state.queued(site.version.id);
        (
            !site.works(),
            site.restarts() <= queued,
            site.recyclable_slots() == 0,
            site.draw,
            site.position,
            queued,
        )
    };
    sites.iter().min_by_key(order)
}
