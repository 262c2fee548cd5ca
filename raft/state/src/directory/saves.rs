//! The saves of ended sessions on versions with `--saved`, for which their names wait (C-SAV).
//!
//! ```text
//!   end of a session ──▶ Awaited ── its sidecar's report ──────────────▶ Finished ── 60 s ──▶ nothing
//!                           │                                               ▲
//!                           ├── no report for --grace ──▶ Overdue ──────────┤
//!                           └── an operator ────────────▶ Discarded ────────┘
//! ```
//!
//! An overdue save is awaited again if its sidecar returns before an open has released the claim.
//!
//! While a save is awaited, its session keeps a [claim](super::claims) on the name. Each report of its sidecar renews that lease, so
//! it depends on no worker id: a sidecar with `--recycle` gets a new one before it has saved, and so does one that has restarted.

use super::command::{Account, Effect, EndCause, EndReason, Name, Reply, WorkerNames};
use super::due::Due;
use super::names::Scoped;
pub use super::save_reports::{Progress, SaveReport, Serial, StateId, Transfer, Trouble};
use super::session::TOMBSTONE;
use super::{Directory, Session, Step, Worker};
use crate::machine::Clock;
use imbl::OrdMap;
use pontoon_proto::id::{FunctionId, RequestId, WorkerId};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// How often a node repeats a sidecar's report while that has unsaved sessions.
pub const RENEW_INTERVAL: Duration = Duration::from_secs(2);

/// How much longer than the grace period a lease lasts. The sidecar may have been reachable until just before the next renewal.
const LEASE_MARGIN: Duration = Duration::from_secs(3);

/// How long a save that no name waits for is remembered without a report.
const REMEMBERED_FOR: Duration = Duration::from_hours(24);

/// The saves of one directory.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Saves {
    pub(super) by_session: OrdMap<RequestId, Arc<Save>>,
    /// The highest serial that this directory has assigned or seen.
    last_serial: u64,
}

impl Saves {
    pub(super) fn is_empty(&self) -> bool {
        self.by_session.is_empty() && self.last_serial == 0
    }
}

/// The save of one ended session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Save {
    /// The session's function.
    pub function: FunctionId,
    /// The worker that had the session, or else the one whose sidecar has reported it.
    worker: WorkerNames,
    /// The latest worker of that sidecar that has reported it.
    reporter: WorkerId,
    /// The sidecar that must report on it.
    pub saver: u64,
    /// The state to save.
    pub state: StateId,
    /// The session's name, unless the directory had forgotten the session.
    pub name: Option<Arc<Scoped>>,
    /// Its user, on the same condition.
    pub account: Option<Arc<Account>>,
    /// The reason for its end.
    pub reason: EndReason,
    /// Its progress.
    pub phase: Phase,
    /// The end of that phase, unless a report renews it.
    pub(super) deadline: Clock,
}

/// The progress of a save; see the module's diagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The name waits for it.
    Awaited,
    /// The name no longer waits. The sidecar may still save late.
    Overdue,
    /// An operator has given it up, and the sidecar has not confirmed that.
    Discarded,
    /// The record only identifies repeated reports.
    Finished,
}

impl Session {
    /// Identifies its state, if its version has `--saved`. The key depends on nothing that a new version or a restored backup changes.
    pub fn state_id(&self) -> Option<StateId> {
        let (name, _) = &**self.name.as_ref().filter(|_| self.serial > 0)?;
        let owner = self
            .owner
            .map(|owner| hex::encode(owner.0))
            .unwrap_or_default();
        let text = format!("{} {} {owner} {}", name.tenant, name.function, name.text);
        Some(StateId {
            key: pontoon_proto::key::hash(&text),
            serial: self.serial,
        })
    }
}

impl Directory {
    /// The save of an ended session.
    pub fn save(&self, id: RequestId) -> Option<&Save> {
        self.saves.by_session.get(&id).map(AsRef::as_ref)
    }

    /// The saves that a sidecar has not finished.
    pub fn saves_of(&self, saver: u64) -> impl Iterator<Item = (RequestId, &Save)> {
        let all = self.saves.by_session.iter();
        all.filter(move |(_, save)| save.saver == saver && save.phase != Phase::Finished)
            .map(|(id, save)| (*id, &**save))
    }

    /// Whether a session has ended, and its name must wait for its save.
    pub fn is_saving(&self, id: RequestId) -> bool {
        // A session of a lost worker has ended, but gets its save only when it is swept.
        let is_unswept = || {
            let record = self.sessions.get(&id);
            record.is_some_and(|session| session.serial > 0) && self.session(id).is_none()
        };
        self.save(id)
            .map_or_else(is_unswept, |save| save.phase == Phase::Awaited)
    }

    /// The highest serial that this directory has assigned or seen.
    pub fn last_serial(&self) -> u64 {
        self.saves.last_serial
    }

    /// A save's name, unless an open has released its claim.
    fn claimed_name<'a>(&self, id: RequestId, save: &'a Save) -> Option<&'a Scoped> {
        let is_claimed = |name: &&Scoped| self.claims.get(*name).is_some_and(|(of, _)| *of == id);
        save.name.as_deref().filter(is_claimed)
    }

    fn set_save(&mut self, id: RequestId, save: Option<Save>) {
        let deadline = save.as_ref().map(|save| save.deadline);
        let before = match save {
            Some(save) => self.saves.by_session.insert(id, Arc::new(save)),
            None => self.saves.by_session.remove(&id),
        };
        self.indexes
            .moved(Due::Save(id), before.map(|save| save.deadline), deadline);
    }
}

impl Step<'_> {
    /// The serial for a new session.
    pub(super) fn serial(&mut self, source: Serial) -> u64 {
        let last = &mut self.state.saves.last_serial;
        let serial = match source {
            Serial::Next(at_least) => at_least.max(*last + 1),
            Serial::Assigned(serial) => serial,
        };
        *last = serial.max(*last);
        serial
    }

    /// Makes the name of a session that is about to end wait for its save.
    pub(super) fn begin_save(&mut self, id: RequestId, reason: EndReason) {
        let Some(session) = self
            .state
            .sessions
            .get(&id)
            .filter(|session| session.serial > 0)
        else {
            return;
        };
        let (Some(state), Some(binding)) = (session.state_id(), session.binding()) else {
            return;
        };
        let Some(worker) = self.state.workers.get(&binding.worker) else {
            return;
        };
        let grace_ms = worker.contact.map_or(0, |contact| contact.grace_ms);
        let is_dormant = worker.is_dormant();
        let save = Save {
            function: session.function,
            worker: worker.names(),
            reporter: worker.id,
            saver: worker.saver.unwrap_or_default(),
            state,
            name: session.name.clone(),
            account: self.state.account(session).map(Arc::new),
            reason,
            phase: Phase::Awaited,
            deadline: worker.lost_at.unwrap_or_else(|| self.lease(grace_ms)),
        };
        let claim = save
            .name
            .as_deref()
            .map(|name| (name.clone(), (id, Some((binding, reason)))));
        self.state.claims.extend(claim);
        match reason {
            EndReason::RestoreFailed => {
                self.settle(id, save, Phase::Finished, Some(Transfer::RestoreFailed))
            }
            EndReason::Discarded => {
                self.settle(id, save, Phase::Discarded, Some(Transfer::Discarded))
            }
            _ if is_dormant => self.settle(id, save, Phase::Overdue, Some(Transfer::SaveOverdue)),
            _ => self.state.set_save(id, Some(save)),
        }
    }

    fn lease(&self, grace_ms: u64) -> Clock {
        self.now()
            .after(Duration::from_millis(grace_ms) + LEASE_MARGIN)
    }

    /// Moves a save to a phase in which its name doesn't wait.
    fn settle(&mut self, id: RequestId, save: Save, phase: Phase, outcome: Option<Transfer>) {
        if let Some(name) = self
            .state
            .claimed_name(id, &save)
            .filter(|_| phase != Phase::Overdue)
        {
            self.state.claims.remove(name);
        }
        let name = save.name.as_ref().map(|name| Arc::clone(&name.0));
        if let Some(outcome) = outcome {
            self.announce_transfer(
                id,
                outcome,
                (save.state, save.worker.clone()),
                name,
                save.account.clone(),
            );
        }
        let kept = if phase == Phase::Finished {
            TOMBSTONE
        } else {
            REMEMBERED_FOR
        };
        let deadline = self.now().after(kept);
        self.state.set_save(
            id,
            Some(Save {
                phase,
                deadline,
                ..save
            }),
        );
    }

    fn announce_transfer(
        &mut self,
        id: RequestId,
        outcome: Transfer,
        (state, worker): (StateId, WorkerNames),
        name: Option<Arc<Name>>,
        account: Option<Arc<Account>>,
    ) {
        self.effects.push(Effect::Transferred {
            id,
            outcome,
            state: Arc::new(state),
            worker,
            name,
            account,
        });
    }

    /// Handles the deadline of a save.
    pub(super) fn save_due(&mut self, id: RequestId) {
        let Some(save) = self.state.save(id).cloned() else {
            return;
        };
        if save.phase != Phase::Awaited {
            self.state.set_save(id, None);
        } else if [save.worker.id, save.reporter]
            .iter()
            .any(|id| self.state.worker(*id).is_some())
        {
            // The worker's grace period may have begun later than the lease, and a partitioned node serves its sessions until then.
            let deadline = self.lease(0);
            self.state.set_save(id, Some(Save { deadline, ..save }));
        } else {
            self.settle(id, save, Phase::Overdue, Some(Transfer::SaveOverdue));
        }
    }

    /// Gives up a save that has not finished.
    pub(super) fn discard_save(&mut self, id: RequestId) -> Reply {
        match self.state.save(id).cloned() {
            Some(save) if matches!(save.phase, Phase::Awaited | Phase::Overdue) => {
                let save = Save {
                    reason: EndReason::Discarded,
                    ..save
                };
                self.settle(id, save, Phase::Discarded, Some(Transfer::Discarded));
                Reply::Done
            }
            Some(save) if save.reason == EndReason::Discarded => Reply::Done,
            _ => Reply::NotFound,
        }
    }

    /// Applies a sidecar's report. Each node where it is attached proposes a copy, in any order.
    pub(super) fn report_saves(&mut self, report: SaveReport) -> Reply {
        for &(id, state, progress) in &report.sessions {
            if let Some(session) = self.state.sessions.get(&id).cloned() {
                if session.function != report.function || session.serial == 0 {
                    continue;
                }
                self.report_on_session(&report, &session, progress);
            }
            if progress != Progress::Restored && id.region() == Some(self.state.region) {
                self.report_on_save(&report, id, state, progress);
            }
        }
        if let Some(worker) = self
            .state
            .worker(report.worker)
            .filter(|worker| worker.troubles != report.troubles)
        {
            let version = worker.version;
            let is_blocked = report.troubles.iter().any(|trouble| trouble.is_save);
            self.state
                .edit_worker(report.worker, |worker| worker.troubles = report.troubles);
            if is_blocked {
                // Waiting opens must not count on a process that starts only after this save.
                self.state.set_restart((version, report.worker), None);
                self.serve(version);
            }
        }
        Reply::Done
    }

    /// Every step but the restore means that the sidecar has ended the session.
    fn report_on_session(&mut self, report: &SaveReport, session: &Session, progress: Progress) {
        let id = session.id;
        let worker = session
            .binding()
            .and_then(|binding| self.state.workers.get(&binding.worker));
        let reason = match progress {
            Progress::Restored => {
                let place = session.state_id().zip(worker.map(|worker| worker.names()));
                if let Some(place) = place.filter(|_| !session.is_restored) {
                    let name = self.state.name_of(id).cloned();
                    let account = self.state.account(session).map(Arc::new);
                    self.announce_transfer(id, Transfer::Restored, place, name, account);
                    self.put_session(Session {
                        is_restored: true,
                        ..session.clone()
                    });
                }
                return;
            }
            Progress::RestoreFailed => EndReason::RestoreFailed,
            Progress::Unneeded => EndReason::Cancelled,
            Progress::Unsaved | Progress::Saved | Progress::Lost => EndReason::WorkerLost,
        };
        let cause = match worker {
            _ if report.is_stopping => EndCause::SidecarStopped,
            Some(worker) if worker.saver != Some(report.saver) => EndCause::SidecarCrashed,
            Some(worker) if worker.is_dormant() => EndCause::Unreachable,
            _ => EndCause::WorkerDied,
        };
        self.with_loss(cause, |step| step.finish(id, reason));
        self.serve(session.version);
    }

    fn report_on_save(
        &mut self,
        report: &SaveReport,
        id: RequestId,
        state: StateId,
        progress: Progress,
    ) {
        let save = match self.state.save(id) {
            Some(save) if save.function != report.function || save.phase == Phase::Finished => {
                return;
            }
            Some(save) => Save {
                reporter: report.worker,
                saver: report.saver,
                ..save.clone()
            },
            // The sidecar has been away for a long time, or the directory was recovered.
            None if progress == Progress::Unsaved => Save {
                function: report.function,
                worker: self.state.worker(report.worker).map_or_else(
                    || WorkerNames {
                        id: report.worker,
                        name: "".into(),
                        host: None,
                    },
                    Worker::names,
                ),
                reporter: report.worker,
                saver: report.saver,
                state,
                name: None,
                account: None,
                reason: EndReason::WorkerLost,
                phase: Phase::Overdue,
                deadline: self.now(),
            },
            None => return,
        };
        let phase = match save.phase {
            Phase::Overdue if self.state.claimed_name(id, &save).is_some() => Phase::Awaited,
            phase => phase,
        };
        let outcome = match (progress, phase) {
            (Progress::Unsaved, Phase::Awaited) => {
                let deadline = self.lease(report.grace_ms);
                return self.state.set_save(
                    id,
                    Some(Save {
                        phase,
                        deadline,
                        ..save
                    }),
                );
            }
            (Progress::Unsaved, phase) => return self.settle(id, save, phase, None),
            (Progress::Saved, Phase::Awaited) => Some(Transfer::Saved),
            (Progress::Saved, _) => Some(Transfer::SavedLate),
            (Progress::Lost, _) => Some(Transfer::StateLost),
            (Progress::RestoreFailed, _) => Some(Transfer::RestoreFailed),
            (Progress::Restored | Progress::Unneeded, _) => None,
        };
        self.settle(id, save, Phase::Finished, outcome);
    }
}
