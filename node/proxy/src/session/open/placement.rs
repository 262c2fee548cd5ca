//! Chooses the region and the version for the next attempt to open a session, and the workers that it avoids there.
//!
//! Directories know neither the protocols nor the health of workers, so each open names those to avoid: ejected ones, stalled ones
//! while another has a slot (C-EJE), and for gRPC those that only support HTTP/1.1 (C-ANY-7). A directory's queue would bind an open
//! to such a worker, so while only they have free slots, it waits in this node's [`super::lines`].

use super::Sessions;
use super::http1::WORKERS_MAX;
use crate::admission::route::{self, Candidate};
use crate::admission::{self, CallRequest};
use crate::health::HealthState;
use crate::tunnel::CallKind;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{VersionId, WorkerId};
use pontoon_raft::catalog::command::Version;
use pontoon_raft::directory::Directory;
use pontoon_raft::group::Group;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The target of an attempt.
pub(super) struct Placement {
    pub(super) group: Group<Directory>,
    pub(super) version: Arc<Version>,
    /// No slot is free, so it may be queued there.
    pub(super) wait: bool,
    pub(super) avoid: BTreeSet<WorkerId>,
}

/// The workers that an open avoids.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Avoid {
    Http1AndEjected,
    Http1,
}

/// The availability of the workers that an open does not avoid.
enum Others {
    /// None is avoided, or all are.
    Any,
    Free(Placement),
    Busy,
}

impl Sessions {
    /// The request without the versions at whose per-user limit the caller is, with `claimed` opens in flight; `None` if that is all.
    pub(super) fn within_user_limit<'a>(
        &self,
        request: &'a CallRequest,
        claimed: u32,
    ) -> Option<Cow<'a, CallRequest>> {
        let has_room = |version: &&Arc<Version>| {
            admission::sessions_left(&self.0.cluster, request, version.id, None)
                .is_none_or(|left| left > claimed)
        };
        if request.versions.iter().all(|version| has_room(&version)) {
            return Some(Cow::Borrowed(request));
        }
        let versions: Arc<[_]> = request.versions.iter().filter(has_room).cloned().collect();
        (!versions.is_empty()).then(|| Cow::Owned(request.with_versions(versions)))
    }

    /// The target of the next attempt; `None` while only avoided workers have free slots, apart from `claimed` ones.
    pub(super) fn place(
        &self,
        request: &CallRequest,
        claimed: u32,
    ) -> Result<Option<Placement>, Fault> {
        let (group, version, wait) = self.choose(request)?;
        let mut placement = Placement {
            group,
            version,
            wait,
            avoid: BTreeSet::new(),
        };
        if wait {
            return Ok(Some(placement));
        }
        let others = match self.others(request, Avoid::Http1AndEjected, claimed) {
            Others::Any => self.others(request, Avoid::Http1, claimed),
            others => others,
        };
        match others {
            Others::Any => {}
            Others::Free(free) => placement = free,
            Others::Busy => return Ok(None),
        }
        self.apply_health(&mut placement);
        Ok(Some(placement))
    }

    /// Whether a gRPC call has workers that may support HTTP/2.
    pub(super) fn has_http2_worker(&self, request: &CallRequest) -> bool {
        !matches!(self.others(request, Avoid::Http1, 0), Others::Any)
    }

    /// Whether a queue has bound an open to an ejected worker, although there are others.
    pub(super) fn is_misplaced(
        &self,
        request: &CallRequest,
        version: VersionId,
        worker: WorkerId,
    ) -> bool {
        self.suspects(version)
            .contains(&(worker, HealthState::Ejected))
            && !matches!(self.others(request, Avoid::Http1AndEjected, 0), Others::Any)
    }

    fn others(&self, request: &CallRequest, avoid: Avoid, claimed: u32) -> Others {
        let avoids_http1 = request.kind == CallKind::Grpc && self.port().supports_links();
        let avoids_ejected = |version: &Arc<Version>| {
            avoid == Avoid::Http1AndEjected && !self.suspects(version.id).is_empty()
        };
        let has_http1 =
            |version: &Arc<Version>| avoids_http1 && self.0.http1_workers.has(version.id);
        if !request
            .versions
            .iter()
            .any(|version| avoids_ejected(version) || has_http1(version))
        {
            return Others::Any;
        }
        let mut has_avoided = false;
        let mut has_other = false;
        let mut slots = 0;
        let mut free = None;
        for (Candidate { version, .. }, group) in self.candidates(request) {
            let state = group.state();
            let mut avoided = BTreeSet::new();
            if avoids_http1 {
                avoided = self.0.http1_workers.of(version.id, &state);
            }
            if avoid == Avoid::Http1AndEjected {
                avoided.extend(self.with_health(HealthState::Ejected, version.id, &state));
            }
            has_avoided |= !avoided.is_empty();
            if group.connected() && state.has_worker_except(version.id, &avoided) {
                has_other = true;
                if state.has_slot_except(version.id, &avoided) {
                    slots += state.free_slots_except(version.id, &avoided).max(1);
                    if free.is_none() && slots > claimed {
                        free = Some(Placement {
                            group,
                            version,
                            wait: false,
                            avoid: avoided,
                        });
                    }
                }
            }
        }
        if has_avoided && has_other {
            free.map_or(Others::Busy, Others::Free)
        } else {
            Others::Any
        }
    }

    /// Directs an open to a worker whose trial is due, or away from stalled workers.
    fn apply_health(
        &self,
        Placement {
            group,
            version,
            avoid,
            ..
        }: &mut Placement,
    ) {
        let state = group.state();
        let version = version.id;
        let is_free = |id: &WorkerId| !avoid.contains(id) && state.free_slots_at(*id) > 0;
        let trial = self
            .with_health(HealthState::Trial, version, &state)
            .into_iter()
            .find(is_free);
        if let Some(trial) = trial.and_then(|id| self.port().health.worker(id)) {
            let others = state
                .workers()
                .filter(|one| one.version == version && one.id != trial.id);
            *avoid = others.map(|one| one.id).take(WORKERS_MAX).collect();
            return trial.choose();
        }
        let mut more = self.with_health(HealthState::LastChoice, version, &state);
        if !more.is_empty() {
            more.extend(&*avoid);
            if state.has_slot_except(version, &more) {
                *avoid = more;
            }
        }
    }

    /// The workers of a version in one directory that are in this state.
    fn with_health(
        &self,
        wanted: HealthState,
        version: VersionId,
        state: &Directory,
    ) -> BTreeSet<WorkerId> {
        let suspects = self.suspects(version).into_iter();
        let found = suspects
            .filter(|(id, health_state)| *health_state == wanted && state.worker(*id).is_some());
        found.map(|(id, _)| id).take(WORKERS_MAX).collect()
    }

    fn suspects(&self, version: VersionId) -> Vec<(WorkerId, HealthState)> {
        let mut suspects = self.port().health.suspects(version);
        // Avoiding workers needs format 7, which is also the format that introduced links.
        suspects.retain(|_| self.port().supports_links());
        suspects
    }

    /// The group and version for the next attempt, and whether it may be queued there.
    fn choose(
        &self,
        request: &CallRequest,
    ) -> Result<(Group<Directory>, Arc<Version>, bool), Fault> {
        let candidates = self.candidates(request);
        if candidates.is_empty() {
            let catalog = self.0.cluster.catalog().state();
            let mut versions = request.versions.iter();
            if !versions.any(|version| route::is_active(&catalog, version.id)) {
                return Err(Fault::FunctionNotFound);
            }
        }
        let connected = || candidates.iter().filter(|(_, group)| group.connected());
        let free = |(candidate, group): &&(Candidate, Group<Directory>)| {
            let version = candidate.version.id;
            let freeing = self.0.leaves.freeing(candidate.region, version);
            freeing > 0 || group.state().free_slots(version) > 0
        };
        if let Some(first) = connected().find(free) {
            // Prefer an unused slot in the same region, so that a session whose client has left keeps its slot.
            let near = connected().filter(|(one, _)| one.region == first.0.region);
            let mut unused =
                near.filter(|(one, group)| group.state().unused_slots(one.version.id) > 0);
            let (candidate, group) = unused.next().unwrap_or(first);
            return Ok((group.clone(), candidate.version.clone(), false));
        }
        let served = |(candidate, group): &&(Candidate, Group<Directory>)| {
            group.state().has_worker(candidate.version.id)
        };
        let nearest = connected().find(served).or_else(|| connected().next());
        let nearest = nearest.ok_or(Fault::DirectoryUnavailable)?;
        let near = connected().filter(|(one, _)| one.region == nearest.0.region);
        let queues = near.filter(served);
        let shortest = queues.min_by_key(|(one, group)| group.state().queued(one.version.id));
        let (candidate, group) = shortest.unwrap_or(nearest);
        Ok((group.clone(), candidate.version.clone(), true))
    }
}
