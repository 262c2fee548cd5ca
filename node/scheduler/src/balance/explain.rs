//! Explains why a call or a new session got no slot before its deadline (C-QUE-3), and whether a version has a worker that works.

use super::Balancer;
use super::assignment::need;
use crate::admission::{self, CallRequest};
use pontoon_health::user_key;
use pontoon_net::clock;
use pontoon_proto::id::VersionId;
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::session::Session;

/// The state of one version for a call. Of several versions, the last state in this order is reported.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    NoWorker,
    OtherRegions,
    Limited,
    Failed,
    Busy,
}

impl Balancer {
    pub(super) fn timeout_reason(&self, request: &CallRequest) -> &'static str {
        let reasons = request
            .versions
            .iter()
            .map(|version| self.reason(request, version.id));
        match reasons.max().unwrap_or(Reason::NoWorker) {
            Reason::NoWorker => "no worker",
            Reason::OtherRegions => "no worker in the allowed regions",
            Reason::Limited => "per-user limit",
            Reason::Failed => "workers have failed",
            Reason::Busy => "all slots busy",
        }
    }

    /// Reads the directories, because this node may have no credit streams yet.
    pub(super) fn works(&self, request: &CallRequest, id: VersionId) -> bool {
        let cluster = &self.0.limiter.cluster;
        let mut ready = Vec::new();
        for (one, group) in admission::candidates(cluster, &self.0.region, &request.versions) {
            if one.version.id == id {
                ready.extend(cluster.local_directory(&group).ready_workers_of(id));
            }
        }
        let ejects = cluster.catalog().state().ejects(id);
        let health = self.0.upstream.port.health.version(id);
        let states = health.states(&None, || ready.clone(), ejects, clock::now());
        ready
            .iter()
            .any(|worker| states.get(worker).is_none_or(|state| state.is_working()))
    }

    fn reason(&self, request: &CallRequest, id: VersionId) -> Reason {
        let cluster = &self.0.limiter.cluster;
        let mut allowed = admission::candidates(cluster, &self.0.region, &request.versions);
        allowed.retain(|(one, group)| {
            one.version.id == id && cluster.local_directory(group).has_worker(id)
        });
        if allowed.is_empty() {
            let is_anywhere = cluster
                .local_directories()
                .iter()
                .any(|directory| directory.has_worker(id));
            return if is_anywhere {
                Reason::OtherRegions
            } else {
                Reason::NoWorker
            };
        }
        let now = clock::now();
        // Each worker that is there: whether it works, and whether it has a free slot.
        let workers: Vec<(bool, bool)>;
        let is_limited;
        if let Some(version) = self.find(id) {
            let pool = version.lock();
            let choice = pool.choice(&need(request), now);
            let connected = choice
                .candidates()
                .iter()
                .filter(|one| one.worker.is_connected(now));
            workers = connected
                .map(|one| (one.health.is_working(), one.worker.has_free_slot(now)))
                .collect();
            is_limited = pool.shares.room((request.tenant, request.owner)) == 0;
        } else {
            let catalog = cluster.catalog().state();
            let mut free = Vec::new();
            for (_, group) in &allowed {
                let state = group.state();
                free.extend(
                    state
                        .ready_workers_of(id)
                        .map(|worker| (worker, state.free_slots_at(worker) > 0)),
                );
            }
            let ids = || free.iter().map(|(worker, _)| *worker).collect();
            let states =
                self.0
                    .upstream
                    .port
                    .health
                    .version(id)
                    .states(&None, ids, catalog.ejects(id), now);
            workers = free
                .iter()
                .map(|(worker, is_free)| {
                    (
                        states.get(worker).is_none_or(|state| state.is_working()),
                        *is_free,
                    )
                })
                .collect();
            let is_held = |state: &Directory, session: &Session| {
                session.waiting().is_none() && !state.yields_to_its_user(session)
            };
            is_limited = catalog.per_user(id).is_some_and(|limit| {
                // Beside a free slot, the user is below the limit only for a moment, or another node has the turn.
                let user = user_key(id, (request.tenant, request.owner));
                workers.contains(&(true, true)) && self.0.limiter.usage.wait_here(user).is_some()
                    || admission::sessions_of_user(cluster, request, id, is_held) >= limit
            });
        }
        if workers.is_empty() {
            Reason::NoWorker
        } else if is_limited {
            Reason::Limited
        } else if workers.contains(&(false, true)) {
            Reason::Failed
        } else {
            Reason::Busy
        }
    }
}
