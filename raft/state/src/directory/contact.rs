//! Tracks a directory's contact with each worker's sidecar: the grace period of an unreachable worker, and the takeover by a
//! restarted sidecar.
//!
//! A worker is dead only if its sidecar reports that. If its last control stream ends in any other way, it is unreachable, and
//! keeps its sessions for the grace period. That value comes with the attach, so the directory never reads the catalog.
//!
//! Workers that attached before format 7 have no contact until a node attaches them again.

use super::command::{AttachRefusal, DrainReason, ProcessId, Reply, SidecarInfo};
use super::session::{Session, State};
pub use super::sidecar::{Contact, Outage};
use super::worker::{DETACH_GRACE, NODE_GRACE, Worker};
use super::{Directory, Step};
use crate::machine::Clock;
use pontoon_proto::id::{RequestId, VersionId, WorkerId};
use std::time::Duration;

/// How long the sessions of a sidecar that has stopped wait for its successor. It may be a final stop, so this does not depend
/// on the grace period, and stays below the 10 s of C-RSM-5.
pub const SUCCESSOR_WITHIN: Duration = Duration::from_secs(8);

/// The minimum remainder of a paused reconnect window. It limits how often such a session is due.
const PAUSED_WINDOW_MIN: Duration = Duration::from_secs(1);

impl Contact {
    /// Whether the sidecar has reported its exit.
    pub(super) fn has_stopped(&self) -> bool {
        self.stopped
    }

    /// How long the worker may be unreachable.
    pub fn grace(&self) -> Duration {
        if self.stopped {
            SUCCESSOR_WITHIN
        } else {
            Duration::from_millis(self.grace_ms)
        }
    }
}

/// The time that a worker always has after its last stream has closed, for an attach at another node that is not committed yet.
pub fn grace_after_close(grace: Duration) -> Duration {
    DETACH_GRACE.min(grace / 3)
}

/// The effect of an attach on a worker's contact.
#[derive(Clone, Copy, Default)]
pub(super) struct Arrival {
    /// The outage that it ends.
    outage: Option<Outage>,
    is_takeover: bool,
}

impl Worker {
    /// Records the end of a control stream. Returns when the worker is lost if that was its last one.
    pub(super) fn record_close(&mut self, now: Clock, silent: Duration, stopped: bool) -> Clock {
        let Some(contact) = &mut self.contact else {
            return now.after(DETACH_GRACE);
        };
        contact.last_received = contact.last_received.max(before(now, silent));
        contact.stopped |= stopped;
        let grace = contact.grace();
        contact
            .last_received
            .after(grace)
            .max(now.after(grace_after_close(grace)))
    }
}

impl Arrival {
    /// Records an attach that was accepted.
    pub(super) fn record(self, worker: &mut Worker, sidecar: &SidecarInfo) {
        let mut contact = worker
            .contact
            .filter(|_| !self.is_takeover)
            .unwrap_or(Contact {
                instance: sidecar.instance,
                process: sidecar.process,
                round_trip_us: sidecar.round_trip_us,
                ..Contact::default()
            });
        contact.grace_ms = sidecar.grace_ms;
        contact.last_outage = self.outage.or(contact.last_outage);
        worker.contact = Some(contact);
    }

    /// Removes the drain reasons that the attach makes obsolete.
    pub(super) fn prepare(self, worker: &mut Worker) {
        if self.outage.is_some() {
            // Tunnels fail between the start of an outage and its detection.
            worker.failed_links = 0;
            worker.draining.remove(&DrainReason::NoLink);
        }
        if self.is_takeover {
            worker.draining.remove(&DrainReason::Sidecar);
            worker.draining.remove(&DrainReason::Restart);
        }
    }
}

impl Directory {
    /// A copy of the worker without the attachments of ended boot epochs; `None` if it has no such attachment.
    pub(super) fn settled(&self, worker: &Worker) -> Option<Worker> {
        let grace = worker.contact.as_ref().map_or(NODE_GRACE, Contact::grace);
        worker.settled(&self.ended_boots, grace)
    }

    /// The contact with a worker's sidecar.
    pub fn contact(&self, id: WorkerId) -> Option<&Contact> {
        self.workers.get(&id)?.contact.as_ref()
    }

    /// Whether a worker has no control stream, and is not lost yet.
    pub fn is_unreachable(&self, id: WorkerId) -> bool {
        self.worker(id)
            .is_some_and(|worker| self.attached(worker).next().is_none())
    }

    /// The workers that a sidecar of this process could take over once they are unreachable or dormant. Scans all workers.
    pub fn workers_of_process(
        &self,
        process: ProcessId,
        version: VersionId,
    ) -> impl Iterator<Item = WorkerId> {
        let has_process = move |contact: Contact| contact.process == Some(process);
        let same = self
            .workers
            .values()
            .filter(move |worker| worker.contact.is_some_and(has_process));
        same.map(|worker| worker.id).filter(move |id| {
            let is_unused = self.is_dormant(*id) && self.indexes.first_session_of(*id).is_none();
            !is_unused
                && self
                    .worker_or_dormant(*id)
                    .is_some_and(|worker| worker.version == version)
        })
    }

    /// The reachable worker that has this process, version and name. A second sidecar for it must stand by (K-ATT-8).
    pub fn twin(&self, process: ProcessId, version: VersionId, name: &str) -> Option<WorkerId> {
        let has_name = |id: WorkerId| self.worker(id).is_some_and(|worker| *worker.name == *name);
        self.workers_of_process(process, version)
            .find(|id| has_name(*id) && !self.is_unreachable(*id))
    }

    /// The current outage of an unreachable worker, up to now.
    pub(super) fn current_outage(&self, id: WorkerId) -> Option<Outage> {
        let lost_at = self.lost_at(self.worker(id)?)?;
        let from = before(lost_at, self.contact(id)?.grace());
        Some(Outage {
            from: from.min(self.clock),
            until: self.clock,
        })
    }

    /// Decides whether a sidecar may attach under a worker id.
    pub(super) fn arrival(
        &self,
        id: WorkerId,
        sidecar: &SidecarInfo,
    ) -> Result<Arrival, AttachRefusal> {
        let outage = match self.contact(id) {
            Some(contact) if self.is_dormant(id) => contact.last_outage,
            _ => self.current_outage(id),
        };
        let is_takeover = match (self.contact(id), sidecar.takes_over) {
            (Some(known), _) if known.instance == sidecar.instance => false,
            (Some(known), true)
                if outage.is_some()
                    && known.process.is_some()
                    && known.process == sidecar.process =>
            {
                true
            }
            (_, true) => return Err(AttachRefusal::Lost),
            (Some(known), false) if known.instance > sidecar.instance => {
                return Err(AttachRefusal::Replaced);
            }
            // The recovery of a region has undone this sidecar's takeover.
            (Some(_), false) => return Err(AttachRefusal::Lost),
            (None, false) => false,
        };
        Ok(Arrival {
            outage,
            is_takeover,
        })
    }
}

impl Step<'_> {
    /// Reports an attach that is a takeover.
    pub(super) fn announce_takeover(&mut self, id: WorkerId, arrival: Arrival) {
        if let Some((outage, worker)) = arrival
            .outage
            .filter(|_| arrival.is_takeover)
            .zip(self.state.worker(id))
        {
            self.effects.push(super::command::Effect::TakenOver {
                worker: worker.names(),
                paused_ms: self.now().since(outage.from).as_millis() as u64,
            });
        }
    }

    pub(super) fn update_contact(
        &mut self,
        id: WorkerId,
        grace_ms: u64,
        round_trip_us: u64,
        resumed_tunnels: u64,
    ) -> Reply {
        let Some(&contact) = self.state.contact(id) else {
            return Reply::NotFound;
        };
        let contact = Contact {
            grace_ms,
            round_trip_us,
            resumed_tunnels,
            ..contact
        };
        self.state
            .edit_worker(id, |worker| worker.contact = Some(contact));
        Reply::Done
    }

    /// Extends a reconnect window that is due by the part of its worker's current or last outage that it overlaps. False if
    /// there is none.
    ///
    /// This is done when the window is due, because a worker's return could not touch all its sessions in one step (H-34).
    pub(super) fn pause_window(&mut self, id: RequestId) -> bool {
        let Some(mut session) = self.state.sessions.get(&id).map(|one| Session::clone(one)) else {
            return false;
        };
        let (worker, since, until) = match &mut session.state {
            State::Held(binding, hold) => (binding.worker, &mut hold.since, &mut hold.until),
            State::Left(binding, left) => (binding.worker, &mut left.since, &mut left.until),
            _ => return false,
        };
        let current = self.state.current_outage(worker);
        let last = self.state.contact(worker).and_then(|one| one.last_outage);
        // Moving `since` marks the outage as accounted for.
        let overlaps = |outage: &Outage| *since < outage.until && outage.from < *until;
        let Some(outage) = current.or(last.filter(overlaps)) else {
            return false;
        };
        let remainder = until.since(outage.from.max(*since));
        *since = outage.until;
        *until = outage.until.after(remainder.max(PAUSED_WINDOW_MIN));
        self.put_session(session);
        true
    }
}

fn before(clock: Clock, span: Duration) -> Clock {
    Clock(clock.0.saturating_sub(span.as_millis() as u64))
}
