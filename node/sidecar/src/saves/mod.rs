//! Restores each session's state before its first call, and saves it after its end (K-SAV).
//!
//! This table outlives worker incarnations, because a save may run after its worker's id has died. One task takes each [`session`]
//! through its steps. Control streams send the [`report`], and [`crate::between_runs`] keeps them open while no worker runs.

mod record;
pub(crate) mod report;
mod session;

use crate::options::Settings;
use crate::worker::child::CurrentDirectory;
use crate::worker::run_directory::RunDirectory;
use pontoon_net::{random, tasks};
use pontoon_proto::id::RequestId;
use pontoon_proto::worker::SessionState;
use pontoon_proto::worker::session_state::Step;
use record::Record;
use report::Log;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The end reason with which an operator gives up a save.
const DISCARDED: &str = "discarded";

/// The restores and saves of one sidecar. Without `--save`, it stays empty.
pub(crate) struct Saves {
    /// Identifies this process to the nodes; 0 without `--save`.
    pub(crate) id: u64,
    pub(crate) settings: Arc<Settings>,
    pub(crate) current_directory: CurrentDirectory,
    /// Cancelled when the sidecar is asked to stop.
    pub(crate) is_stopping: CancellationToken,
    /// Cancelled when the sidecar's stop has used up `--drain-timeout`.
    pub(crate) out_of_time: CancellationToken,
    pub(crate) table: watch::Sender<Table>,
}

#[derive(Default)]
pub(crate) struct Table {
    /// The sessions whose tasks are running.
    sessions: BTreeMap<RequestId, Entry>,
    log: Log,
}

struct Entry {
    record: Record,
    /// `Unspecified` during the restore.
    step: Step,
    /// The reason for its end, for `--on-end`.
    reason: String,
    /// It is from an earlier sidecar, and its worker has not been identified yet.
    is_inherited: bool,
    /// The process that has its state, once it has ended.
    pid: Option<u32>,
    signals: Signals,
}

/// The events that a session's task waits for.
#[derive(Clone, Default)]
struct Signals {
    /// The session has ended.
    ended: CancellationToken,
    /// Nothing changes its state any more: its tunnels have closed, or with `--recycle` its processes have exited.
    quiet: CancellationToken,
    /// It must not be saved; its step says why.
    given_up: CancellationToken,
}

/// The result of waiting for a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Restore {
    Succeeded,
    Failed,
    /// The session has ended first.
    Ended,
}

impl Table {
    /// The number of sessions that have ended, and still occupy the worker.
    pub(crate) fn releasing(&self) -> usize {
        let ended = self
            .sessions
            .values()
            .filter(|entry| entry.signals.ended.is_cancelled());
        ended.count()
    }

    /// `None` while the restore has no result.
    pub(crate) fn restore(&self, id: RequestId) -> Option<Restore> {
        let step = self
            .sessions
            .get(&id)
            .map(|entry| entry.step)
            .or_else(|| self.log.last_step(id))?;
        match step {
            Step::Unspecified => None,
            Step::Restored => Some(Restore::Succeeded),
            Step::RestoreFailed => Some(Restore::Failed),
            _ => Some(Restore::Ended),
        }
    }

    /// Moves a session to a step, unless its result is settled already.
    fn set_step(&mut self, id: RequestId, step: Step) {
        let is_open = |entry: &&mut Entry| {
            matches!(
                entry.step,
                Step::Unspecified | Step::Restored | Step::Unsaved
            )
        };
        if let Some(entry) = self.sessions.get_mut(&id).filter(is_open) {
            entry.step = step;
            self.log.push(&entry.record, step);
        }
    }

    fn end(&mut self, id: RequestId, reason: &str) {
        let Some(entry) = self.sessions.get_mut(&id) else {
            return;
        };
        if !entry.signals.ended.is_cancelled() {
            entry.signals.ended.cancel();
            reason.clone_into(&mut entry.reason);
            let step = if entry.step == Step::Restored {
                Step::Unsaved
            } else {
                Step::Unneeded
            };
            self.set_step(id, step);
        }
        if reason == DISCARDED {
            self.give_up(id, Step::Discarded);
        }
    }

    fn give_up(&mut self, id: RequestId, step: Step) {
        self.end(id, "worker_lost");
        self.set_step(id, step);
        if let Some(entry) = self.sessions.get(&id) {
            entry.signals.given_up.cancel();
        }
    }

    fn ids(&self) -> Vec<RequestId> {
        self.sessions.keys().copied().collect()
    }
}

impl Saves {
    pub(crate) fn new(settings: Arc<Settings>) -> Arc<Self> {
        let id = settings
            .saves
            .as_ref()
            .map_or(0, |_| u64::from_le_bytes(random::bytes()).max(1));
        Arc::new(Self {
            id,
            settings,
            current_directory: CurrentDirectory::default(),
            is_stopping: CancellationToken::new(),
            out_of_time: CancellationToken::new(),
            table: watch::Sender::default(),
        })
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.id != 0
    }

    /// Takes over the restored sessions that earlier sidecars have left, and deletes their other directories. Returns whether
    /// sessions were taken over that need no worker.
    pub(crate) async fn inherit(self: &Arc<Self>) -> bool {
        if !self.is_enabled() && self.settings.command.is_empty() {
            return false;
        }
        let mut needs_no_worker = false;
        for directory in RunDirectory::abandoned(&self.settings) {
            match Record::read(&directory) {
                Ok(Some(record)) => {
                    needs_no_worker |= record.is_recycled || !self.settings.command.is_empty();
                    self.take_over(record, directory);
                }
                Ok(None) => {
                    directory.vacated().await;
                    directory.delete().await;
                }
                Err(error) => {
                    let path = directory.path().display();
                    tracing::error!(%error, %path, "cannot read the record of an unsaved session: save its files yourself, and delete the directory");
                }
            }
        }
        needs_no_worker
    }

    fn take_over(self: &Arc<Self>, record: Record, directory: RunDirectory) {
        let id = record.id;
        tracing::warn!(session = %id, "an earlier sidecar has left this session unsaved");
        // A process that the sidecar has run has died with it.
        let is_lost = if record.is_recycled {
            !record.is_intact()
        } else {
            !self.settings.command.is_empty()
        };
        self.start(
            record.clone(),
            Step::Restored,
            |saves, signals| async move {
                directory.vacated().await;
                session::finish(saves, record, signals, directory).await;
            },
        );
        self.table.send_modify(|table| {
            table.end(id, "worker_lost");
            table
                .sessions
                .entry(id)
                .and_modify(|entry| entry.is_inherited = true);
            if is_lost {
                table.give_up(id, Step::Lost);
            }
        });
    }

    /// Begins a session's restore, unless that has happened. `on_failure` ends the session.
    pub(crate) fn restore(
        self: &Arc<Self>,
        id: RequestId,
        state: &SessionState,
        process: Option<[u8; 32]>,
        on_failure: impl FnOnce() + Send + 'static,
    ) {
        if !self.table.borrow().sessions.contains_key(&id) {
            let record = Record::new(id, state, process, self.settings.recycle);
            self.start(record.clone(), Step::Unspecified, |saves, signals| {
                session::run(saves, record, signals, on_failure)
            });
        }
    }

    fn start<F>(
        self: &Arc<Self>,
        record: Record,
        step: Step,
        task: impl FnOnce(Arc<Self>, Signals) -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let id = record.id;
        let signals = Signals::default();
        let task = task(Arc::clone(self), signals.clone());
        let entry = Entry {
            record,
            step,
            reason: String::new(),
            is_inherited: false,
            pid: None,
            signals,
        };
        self.table
            .send_modify(|table| drop(table.sessions.insert(id, entry)));
        let saves = Arc::clone(self);
        tasks::spawn(tasks::Kind::Critical, "sidecar-save", async move {
            task.await;
            saves
                .table
                .send_modify(|table| drop(table.sessions.remove(&id)));
        });
    }

    /// Records the end of a session. The directory may wait for any session, so one without a task is reported again.
    pub(crate) fn end(&self, id: RequestId, reason: &str) {
        if self.is_enabled() {
            self.table.send_modify(|table| {
                let was_ended = table.sessions.get(&id).is_none_or(|entry| {
                    !matches!(
                        entry.step,
                        Step::Unspecified | Step::Restored | Step::Unsaved
                    )
                });
                table.end(id, reason);
                if was_ended {
                    table.log.repeat(id);
                }
            });
        }
    }

    /// Records the end of all sessions, because their worker incarnation has ended.
    pub(crate) fn end_all(&self) {
        self.table.send_modify(|table| {
            table
                .ids()
                .into_iter()
                .for_each(|id| table.end(id, "worker_lost"))
        });
    }

    /// Lets the saves of the selected sessions begin.
    pub(crate) fn release(&self, is_selected: impl Fn(RequestId) -> bool) {
        let table = self.table.borrow();
        let selected = table.sessions.iter().filter(|(id, _)| is_selected(**id));
        selected.for_each(|(_, entry)| entry.signals.quiet.cancel());
    }

    /// Notes the process that has a session's state, if the worker has several.
    pub(crate) fn set_process(&self, id: RequestId, process: Option<u32>) {
        self.table.send_if_modified(|table| {
            table
                .sessions
                .entry(id)
                .and_modify(|entry| entry.pid = process);
            false
        });
    }

    /// Gives up the sessions whose process `is_lost`. With `--recycle`, their files remain, and are saved.
    pub(crate) fn lose(&self, is_lost: impl Fn(RequestId, Option<u32>) -> bool) {
        self.table.send_if_modified(|table| {
            let lost = table
                .sessions
                .iter()
                .filter(|(id, entry)| !entry.record.is_recycled && is_lost(**id, entry.pid));
            let lost = Vec::from_iter(lost.map(|(id, _)| *id));
            lost.iter().for_each(|id| table.give_up(*id, Step::Lost));
            !lost.is_empty()
        });
    }

    /// Decides about the sessions of an earlier sidecar without `--recycle`: only the process that has their state can save them.
    pub(crate) fn identify_worker(&self, process: Option<[u8; 32]>) {
        self.table.send_modify(|table| {
            let mut lost = Vec::new();
            for (id, entry) in &mut table.sessions {
                if !std::mem::take(&mut entry.is_inherited) {
                    continue;
                }
                if process.is_some() && entry.record.process == process {
                    entry.signals.quiet.cancel();
                } else {
                    lost.push(*id);
                }
            }
            lost.into_iter()
                .for_each(|id| table.give_up(id, Step::Lost));
        });
    }

    /// The number of sessions that are restored, or whose command or deletion has not finished.
    pub(crate) fn len(&self) -> usize {
        self.table.borrow().sessions.len()
    }

    /// Returns when there is no such session, or the sidecar's stop is out of time.
    pub(crate) async fn finished(&self) {
        let mut table = self.table.subscribe();
        let empty = table.wait_for(|table| table.sessions.is_empty());
        let _or_out_of_time = self.out_of_time.run_until_cancelled(empty).await.is_some();
    }
}
