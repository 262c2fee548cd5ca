//! A worker's record and states, and the commands that detach, drain and remove it.
//!
//! ```text
//!            AttachWorker            last attachment goes               grace period           no sessions
//!   (none) ──────────────▶ attached ─────────────────────▶ unreachable ─────────────▶ dormant ────────────▶ lost
//!                             ▲          AttachWorker          │                         │     sessions swept │
//!                             └────────────────────────────────┴─────────────────────────┘                    ▼
//!                                                                              remembered for 10 min, then nothing
//! ```
//!
//! Only an attached worker without a drain reason is *ready* and gets new sessions. Reads hide a lost worker and its sessions
//! immediately, while ticks sweep them. `WorkerDead` leads there from any state. [`super::contact`] has the grace period, and
//! [`super::dormant`] the time after it.

use super::command::{DrainReason, Effect, EndReason, Reply, SidecarHost, Terms};
use super::save_reports::Trouble;
use super::sidecar::Contact;
use super::{EndedBoots, Step};
use crate::format::{
    ACCESS_FORMAT, ISOLATION_FORMAT, RESERVATION_FORMAT, SCHEDULER_FORMAT, WHOLE_RECORDS_FORMAT,
};
use crate::machine::{Clock, SLOTS_MAX};
use crate::maps::SortedMap;
use crate::record::record;
use pontoon_proto::id::{FunctionId, KeyId, NodeBoot, NodeId, VersionId, WorkerId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Maximum length of a worker's name, in bytes. Longer ones are truncated.
pub const NAME_MAX: usize = 128;

/// Time without any control stream after which a worker without a `Contact` is lost, as before format 7.
///
/// A node proposes the detach only once the stream has ended or timed out, so this only covers the race with an attach at
/// another node: one commit, elections included.
pub const DETACH_GRACE: Duration = Duration::from_secs(3);

/// The same grace if the last control stream was lost with its node. The sidecar must first notice that, and find another node,
/// with backoff.
pub const NODE_GRACE: Duration = Duration::from_secs(10);

/// How long a lost worker's id is rejected. A sidecar that still has tunnels under it learns of the loss, or exits, long
/// before.
pub const LOST_MEMORY: Duration = Duration::from_secs(600);

/// Number of consecutive opens without a tunnel after which a worker is drained.
pub const FAILED_LINKS_MAX: u32 = 3;

record! {
    /// A worker's record.
    pub struct Worker: WorkerField {
        /// Identifies one worker incarnation.
        id: WorkerId,
        /// For display.
        name: Arc<str>,
        /// The worker's function.
        function: FunctionId,
        /// The worker's version.
        version: VersionId,
        /// Maximum number of its sessions, 1..=16384. It may have more after this was lowered.
        slots: u32,
        /// The newest control stream at each node, in node order. Those of ended boot epochs are ignored. Closed ones stay, so that
        /// older messages are recognized.
        attachments: Vec<Attachment>,
        /// Why it gets no new sessions.
        draining: BTreeSet<DrainReason>,
        /// Number of opens in a row that got no tunnel.
        failed_links: u32,
        /// The end of its grace period, while it has no control stream; the next check of a dormant worker.
        lost_at: Option<Clock>,
        /// It is lost; its sessions are being swept.
        lost: bool,
    } optional {
        /// Its last valid key.
        key: Option<KeyId> => Key(ACCESS_FORMAT),
        /// The contact with its sidecar.
        contact: Option<Contact> => Contact(ACCESS_FORMAT),
        /// Its sidecar's machine.
        host: Option<Arc<SidecarHost>> => Host(ISOLATION_FORMAT),
        /// For a spare worker, how long a stateless call waits for others first, in milliseconds.
        spare_after_ms: Option<u64> => SpareAfterMs(SCHEDULER_FORMAT),
        /// The terms under which it keeps its sessions; `None` if it is stateless.
        terms: Option<Terms> => Terms(RESERVATION_FORMAT),
        /// The address of its server on its machine, if its sidecar has reported it.
        server: Option<Arc<str>> => Server(RESERVATION_FORMAT),
        /// Identifies its sidecar's process, if that restores and saves its sessions.
        saver: Option<u64> => Saver(WHOLE_RECORDS_FORMAT),
        /// The restores and saves of that sidecar that fail or are slow.
        troubles: Vec<Trouble> => Troubles(WHOLE_RECORDS_FORMAT),
    }
}

/// The newest control stream of a worker at one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// The node and its boot epoch.
    pub at: NodeBoot,
    /// The stream's number within that boot epoch.
    pub stream: u64,
    /// Whether it is open.
    pub open: bool,
}

impl Worker {
    /// A worker without attachments or optional fields.
    pub(super) fn new(
        id: WorkerId,
        name: &str,
        function: FunctionId,
        version: VersionId,
        slots: u32,
    ) -> Self {
        let name = name[..name.floor_char_boundary(NAME_MAX)].into();
        Self::of((
            id,
            name,
            function,
            version,
            slots,
            Vec::new(),
            BTreeSet::new(),
            0,
            None,
            false,
        ))
    }

    /// Whether its record shows that it takes new sessions. Attachments of ended boot epochs still count here, until it is
    /// settled.
    pub(super) fn is_ready(&self) -> bool {
        !self.lost && self.draining.is_empty() && self.attachments.iter().any(|one| one.open)
    }

    /// Whether it is draining permanently or by an operator's request, so that its preemptible sessions need not be kept.
    pub(super) fn is_leaving(&self) -> bool {
        let ends = [DrainReason::Sidecar, DrainReason::Operator];
        ends.iter().any(|reason| self.draining.contains(reason))
    }

    /// A copy of the worker without the attachments of ended boot epochs; `None` if it has no such attachment.
    pub(super) fn settled(
        &self,
        ended_boots: &SortedMap<NodeId, EndedBoots>,
        grace: Duration,
    ) -> Option<Worker> {
        let ended = |one: &Attachment| {
            ended_boots
                .get(&one.at.node)
                .filter(|boots| boots.ended(one.at))
        };
        self.attachments.iter().find_map(ended)?;
        let open = self.attachments.iter().filter(|one| one.open);
        let went = open.filter_map(ended).map(|boots| boots.ended_at).max();
        let mut next = self.clone();
        next.attachments.retain(|one| ended(one).is_none());
        if let Some(went) = went {
            next.lose_at(went.after(grace));
        }
        Some(next)
    }

    /// Sets the end of the grace period, if no control stream is left.
    fn lose_at(&mut self, at: Clock) {
        if self.lost_at.is_none() && !self.attachments.iter().any(|one| one.open) {
            self.lost_at = Some(at);
        }
    }

    /// Records that a stream opened or closed. Returns false if the report is a duplicate or outdated.
    pub(super) fn note(&mut self, at: NodeBoot, stream: u64, open: bool) -> bool {
        let attachment = Attachment { at, stream, open };
        match self
            .attachments
            .binary_search_by_key(&at.node, |known| known.at.node)
        {
            Ok(place) => {
                let known = &mut self.attachments[place];
                let newer =
                    stream > known.stream || (stream == known.stream && known.open && !open);
                if newer {
                    *known = attachment;
                }
                newer
            }
            Err(place) => {
                self.attachments.insert(place, attachment);
                true
            }
        }
    }
}

impl Step<'_> {
    /// Records the end of a control stream. Ignored if a newer stream has replaced it, or its node's boot epoch has ended.
    pub(super) fn detach(
        &mut self,
        id: WorkerId,
        at: NodeBoot,
        stream: u64,
        silent: Duration,
        stopped: bool,
    ) -> Reply {
        if self.state.boot_over(at) {
            return Reply::Done;
        }
        self.retire_before(at);
        if let Some(mut worker) = self.settled_worker(id)
            && worker.note(at, stream, false)
        {
            let lost_at = worker.record_close(self.now(), silent, stopped);
            worker.lose_at(lost_at);
            self.state.put_worker(worker);
            // A successor would have nothing to take over.
            if stopped && self.state.indexes.first_session_of(id).is_none() {
                self.dead(id);
            }
        }
        Reply::Done
    }

    /// Adds or removes a drain reason, and serves the queue. An operator's drain of a dormant worker ends its sessions.
    pub(super) fn drain(&mut self, id: WorkerId, reason: DrainReason, on: bool) -> Reply {
        if (reason, on) == (DrainReason::Operator, true) && self.state.is_dormant(id) {
            return self.dead(id);
        }
        let Some(mut worker) = self.settled_worker(id) else {
            return Reply::NotFound;
        };
        if on {
            worker.draining.insert(reason);
        } else {
            worker.draining.remove(&reason);
        }
        if reason == DrainReason::NoLink && !on {
            worker.failed_links = 0;
        }
        self.finish_restart(&worker);
        let version = worker.version;
        self.state.put_worker(worker);
        self.serve(version);
        Reply::Done
    }

    /// Changes the number of slots, and serves waiting opens.
    pub(super) fn resize(&mut self, id: WorkerId, slots: u32) -> Reply {
        let is_valid = (1..=SLOTS_MAX).contains(&slots) && self.state.contact(id).is_some();
        let Some(worker) = self.settled_worker(id).filter(|_| is_valid) else {
            return Reply::NotFound;
        };
        let version = worker.version;
        self.state.put_worker(Worker { slots, ..worker });
        self.serve(version);
        Reply::Done
    }

    /// Marks a worker as lost. From now on its sessions read as ended.
    pub(super) fn dead(&mut self, id: WorkerId) -> Reply {
        match self.state.workers.get(&id) {
            Some(worker) if !worker.lost => {
                let worker = Worker {
                    lost: true,
                    ..Worker::clone(worker)
                };
                if !worker.is_dormant() {
                    self.effects.push(Effect::WorkerLost { worker: id });
                }
                self.state.put_worker(worker);
                self.sweep_worker(id);
            }
            Some(_) => {}
            // Its attach may still be in flight, and must be rejected.
            None => self.state.remember_lost(id),
        }
        Reply::Done
    }

    /// A tunnel was established: resets the count of failed links, and ends a drain for them.
    pub(super) fn link_up(&mut self, id: WorkerId) -> Reply {
        let failed = self.state.worker(id).is_some_and(|worker| {
            worker.failed_links > 0 || worker.draining.contains(&DrainReason::NoLink)
        });
        if failed {
            self.drain(id, DrainReason::NoLink, false)
        } else {
            Reply::Done
        }
    }

    /// An open got no tunnel. Three in a row drain the worker.
    pub(super) fn link_failed(&mut self, id: WorkerId) {
        if let Some(mut worker) = self.settled_worker(id) {
            worker.failed_links += 1;
            if worker.failed_links >= FAILED_LINKS_MAX {
                worker.draining.insert(DrainReason::NoLink);
            }
            self.state.put_worker(worker);
        }
    }

    /// Handles a worker's deadline: its grace period has expired, or its sweep must continue.
    pub(super) fn worker_due(&mut self, id: WorkerId) {
        if self
            .state
            .workers
            .get(&id)
            .is_some_and(|worker| worker.lost)
        {
            self.sweep_worker(id);
        } else if !self.keep_dormant(id) {
            self.dead(id);
        }
    }

    /// Ends as many sessions of a lost worker as the step may still touch, then forgets it.
    fn sweep_worker(&mut self, id: WorkerId) {
        while let Some(session) = self.state.indexes.first_session_of(id) {
            if !self.spend() {
                return;
            }
            self.finish(session, EndReason::WorkerLost);
        }
        self.state.drop_worker(id);
        self.state.remember_lost(id);
    }

    /// A copy of the live worker without the attachments of ended boot epochs.
    fn settled_worker(&self, id: WorkerId) -> Option<Worker> {
        self.state
            .worker(id)
            .map(|worker| self.settled_copy(worker))
    }

    pub(super) fn settled_copy(&self, worker: &Worker) -> Worker {
        self.state.settled(worker).unwrap_or_else(|| worker.clone())
    }
}
