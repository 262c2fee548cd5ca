//! Explains why a call or a new session got no slot before its deadline (C-QUE-3).

use super::Balancer;
use crate::admission::{self, CallRequest};
use pontoon_net::clock;
use pontoon_proto::id::VersionId;

impl Balancer {
    pub(super) fn timeout_reason(&self, request: &CallRequest) -> &'static str {
        let cluster = &self.0.limiter.cluster;
        let allowed = admission::candidates(cluster, &self.0.region, &request.versions);
        let served = allowed
            .iter()
            .filter(|(one, group)| group.state().has_worker(one.version.id));
        let served: Vec<VersionId> = served.map(|(one, _)| one.version.id).collect();
        if served.is_empty() {
            let is_anywhere = |id| {
                cluster
                    .regions()
                    .iter()
                    .any(|(_, group)| group.state().has_worker(id))
            };
            let has_worker = request
                .versions
                .iter()
                .any(|version| is_anywhere(version.id));
            return if has_worker {
                "no worker in the allowed regions"
            } else {
                "no worker"
            };
        }
        let is_limited = |id: &VersionId| match self.find(*id) {
            Some(version) => version.lock().shares.room((request.tenant, request.owner)) == 0,
            None => {
                let held = cluster.regions().into_iter().map(|(_, group)| {
                    let state = group.state();
                    state.bound_slots_of_user(*id, request.tenant, request.owner)
                });
                let limit = cluster.catalog().state().per_user(*id);
                limit.is_some_and(|limit| held.sum::<u32>() >= limit)
            }
        };
        let is_connected = |id: &VersionId| {
            self.find(*id)
                .is_none_or(|version| version.lock().is_connected(clock::now()))
        };
        if served.iter().all(is_limited) {
            "per-user limit"
        } else if served.iter().any(is_connected) {
            "all slots busy"
        } else {
            "no worker"
        }
    }
}
