//! The command that attaches a worker. [`super::released`] has its nested form of formats up to 13.

use super::Step;
use super::command::{
    AttachRefusal, DrainReason, Recycling, Reply, SidecarHost, SidecarInfo, Terms,
};
use super::contact::Arrival;
use super::worker::Worker;
use crate::format::{
    ACCESS_FORMAT, ISOLATION_FORMAT, RESERVATION_FORMAT, SAFE_DEFAULTS_FORMAT, SCHEDULER_FORMAT,
    WHOLE_RECORDS_FORMAT,
};
use crate::machine::SLOTS_MAX;
use crate::record::record;
use pontoon_proto::id::{FunctionId, KeyId, NodeBoot, VersionId, WorkerId};
use std::sync::Arc;

record! {
    /// Everything that a node reports when a sidecar has opened a control stream.
    pub struct Attach: AttachField {
        /// The worker.
        worker: WorkerId,
        /// Its name, for display.
        name: String,
        /// Its function.
        function: FunctionId,
        /// Its version.
        version: VersionId,
        /// The lower of the version's and the sidecar's slot counts, 1..=16384.
        slots: u32,
        /// The node that has the control stream.
        at: NodeBoot,
        /// Increases with each control stream in that boot epoch, so that a late detach of an older stream can't undo a newer attach.
        stream: u64,
    } optional {
        /// The stream's key.
        key: Option<KeyId> => Key(ACCESS_FORMAT),
        /// That key is revoked or expired. Only a worker that is known with it attaches, and it drains.
        is_key_invalid: bool => IsKeyInvalid(ACCESS_FORMAT),
        /// The worker drains for its health.
        is_unhealthy: bool => IsUnhealthy(ACCESS_FORMAT),
        /// The sidecar's process.
        sidecar: Option<SidecarInfo> => Sidecar(ACCESS_FORMAT),
        /// The sidecar's machine.
        host: Option<Arc<SidecarHost>> => Host(ISOLATION_FORMAT),
        /// Reject a new worker that has a [twin](super::Directory::twin).
        exclusive: bool => Exclusive(ISOLATION_FORMAT),
        /// The delay of a spare worker, in milliseconds.
        spare_after_ms: Option<u64> => SpareAfterMs(SCHEDULER_FORMAT),
        /// The terms of its sessions; `None` for a stateless worker.
        terms: Option<Terms> => Terms(RESERVATION_FORMAT),
        /// The version's `--per-user`. If the worker was dormant, its sessions beyond that limit become preemptible.
        per_user: Option<u32> => PerUser(SAFE_DEFAULTS_FORMAT),
        /// Identifies the sidecar's process, if that restores and saves sessions.
        saver: Option<u64> => Saver(WHOLE_RECORDS_FORMAT),
        /// A new worker starts with an operator's drain, which its predecessor had.
        is_drained: bool => IsDrained(WHOLE_RECORDS_FORMAT),
    }
}

impl Step<'_> {
    /// A control stream opened: creates the worker or adds to it, and serves waiting opens. The order of these steps decides the
    /// bindings, so it must not change.
    pub(super) fn attach(&mut self, attach: Attach) -> Reply {
        let id = attach.worker;
        let arrival = match self.admission(&attach) {
            Ok(arrival) => arrival,
            Err(refusal) => return Reply::AttachRefused(refusal),
        };
        let was_dormant = self.state.is_dormant(id);
        let is_new = self.state.worker_or_dormant(id).is_none();
        // The indexes rely on a worker that recycles to keep doing so.
        let recycled = self
            .state
            .terms(id)
            .filter(|before| before.recycling == Recycling::On);
        let terms = attach.terms.map(|terms| Terms {
            recycling: recycled.unwrap_or(terms).recycling,
            ..terms
        });
        self.state
            .edit_worker(id, |worker| worker.terms = terms.or(worker.terms));
        self.open_stream(&attach, arrival, terms);
        let is_reachable = self.state.worker(id).is_some() && !self.state.is_unreachable(id);
        self.state.edit_worker(id, |worker| {
            worker.key = attach.key.or(worker.key);
            // A late copy of an attach leaves its stream closed.
            if let Some(sidecar) = attach.sidecar.filter(|_| is_reachable) {
                arrival.record(worker, &sidecar);
            }
            if attach.host.is_some() {
                worker.host = attach.host;
                worker.spare_after_ms = attach.spare_after_ms;
            }
        });
        if is_reachable {
            self.announce_takeover(id, arrival);
        }
        if terms.is_some_and(|terms| terms.recycling == Recycling::On) {
            self.admit_recycled(id, is_new);
        }
        if let Some(limit) = attach.per_user.filter(|_| was_dormant) {
            self.limit_returned(id, limit);
        }
        Reply::Attached
    }

    /// Decides whether a sidecar may attach.
    fn admission(&self, attach: &Attach) -> Result<Arrival, AttachRefusal> {
        let state = &*self.state;
        let id = attach.worker;
        let process = attach.sidecar.and_then(|sidecar| sidecar.process);
        let process = process.filter(|_| attach.exclusive && state.worker(id).is_none());
        if process
            .is_some_and(|process| state.twin(process, attach.version, &attach.name).is_some())
        {
            return Err(AttachRefusal::Twin);
        }
        if attach.is_key_invalid && !attach.key.is_some_and(|key| state.may_reattach(id, key)) {
            return Err(AttachRefusal::Key);
        }
        let arrival = attach
            .sidecar
            .map(|sidecar| state.arrival(id, &sidecar))
            .transpose()?;
        let known = state.workers.get(&id);
        if state.lost.contains_key(&id) || known.is_some_and(|worker| worker.lost) {
            return Err(AttachRefusal::Lost);
        }
        // The version's slots may have changed, except before format 7.
        let is_same = known.is_none_or(|worker| {
            (worker.function, worker.version) == (attach.function, attach.version)
                && (attach.sidecar.is_some() || worker.slots == attach.slots)
        });
        if !is_same || !(1..=SLOTS_MAX).contains(&attach.slots) {
            return Err(AttachRefusal::Changed);
        }
        if state.boot_over(attach.at) {
            return Err(AttachRefusal::StaleNode);
        }
        Ok(arrival.unwrap_or_default())
    }

    /// Records the control stream with the worker's key and health, so that no waiting open is bound in between.
    fn open_stream(&mut self, attach: &Attach, arrival: Arrival, terms: Option<Terms>) {
        let id = attach.worker;
        self.retire_before(attach.at);
        let mut worker = match self.state.worker_or_dormant(id) {
            Some(known) => self.settled_copy(known),
            None => Worker {
                terms,
                saver: attach.saver,
                draining: attach
                    .is_drained
                    .then_some(DrainReason::Operator)
                    .into_iter()
                    .collect(),
                ..Worker::new(
                    id,
                    &attach.name,
                    attach.function,
                    attach.version,
                    attach.slots,
                )
            },
        };
        if !worker.note(attach.at, attach.stream, true) {
            return;
        }
        worker.lost_at = None;
        worker.slots = attach.slots;
        if worker.draining.remove(&DrainReason::Dormant) {
            self.report_slots(id, false);
        }
        arrival.prepare(&mut worker);
        if attach.is_key_invalid {
            worker.draining.insert(DrainReason::Key);
        } else if attach.key.is_some() {
            worker.draining.remove(&DrainReason::Key);
        }
        // Only the sidecar's later reports end this drain.
        worker
            .draining
            .extend(attach.is_unhealthy.then_some(DrainReason::Health));
        self.state.put_worker(worker);
        self.serve(attach.version);
    }
}
