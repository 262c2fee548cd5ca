//! Builds the reports on restores and saves that control streams send to their nodes.

use super::Saves;
use super::record::Record;
use super::session::Command;
use pontoon_net::clock;
use pontoon_proto::id::RequestId;
use pontoon_proto::worker::session_state::Step;
use pontoon_proto::worker::{self as pb, SessionState, Trouble};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// The number of steps that are remembered. If a lost one matters, a node asks again, and learns that nothing is left to save.
const STEPS_MAX: usize = 1024;

/// The number of earlier steps that a new control stream repeats, because the previous one may have failed.
const REPEATED: u64 = 32;

/// How long a failed restore is reported, unless its key is restored here meanwhile, and the limit on the number of those.
const FAILURE_SHOWN_FOR: Duration = Duration::from_secs(600);
const FAILURES_MAX: usize = 16;

/// The recent steps and the current troubles.
#[derive(Default)]
pub(super) struct Log {
    steps: VecDeque<SessionState>,
    /// The number of all steps so far.
    count: u64,
    /// The highest count that any stream has sent.
    sent: u64,
    /// Each with its key and its time; at most one for each key and command.
    troubles: Vec<(Vec<u8>, Instant, Trouble)>,
}

impl Log {
    /// Records a step, which ends the troubles of the command before it.
    pub(super) fn push(&mut self, record: &Record, step: Step) {
        let id = record.id.to_bytes();
        self.troubles.retain(|(key, _, trouble)| match step {
            Step::Restored => trouble.is_save || *key != record.key,
            Step::RestoreFailed | Step::Unsaved => true,
            _ => trouble.request_id != id[..],
        });
        if step != Step::Unsaved {
            self.append(record.to_message(step));
        }
    }

    fn append(&mut self, state: SessionState) {
        if self.steps.len() == STEPS_MAX {
            self.steps.pop_front();
        }
        self.steps.push_back(state);
        self.count += 1;
    }

    fn last(&self, id: RequestId) -> Option<&SessionState> {
        self.steps
            .iter()
            .rfind(|state| state.request_id == id.to_bytes()[..])
    }

    pub(super) fn last_step(&self, id: RequestId) -> Option<Step> {
        self.last(id).map(SessionState::step)
    }

    /// Reports the result of a session that needs no further command.
    pub(super) fn repeat(&mut self, id: RequestId) {
        self.append(self.last(id).cloned().unwrap_or_else(|| SessionState {
            request_id: id.to_bytes().to_vec().into(),
            step: Step::Unneeded.into(),
            ..SessionState::default()
        }));
    }

    pub(super) fn note_trouble(
        &mut self,
        record: &Record,
        command: Command,
        has_failed: bool,
        output: String,
    ) {
        let trouble = Trouble {
            request_id: record.id.to_bytes().to_vec().into(),
            name: record.name.clone(),
            is_save: command == Command::Save,
            has_failed,
            output,
        };
        // A user's repeated restores are one trouble.
        self.troubles.retain(|(key, _, other)| {
            other.request_id != trouble.request_id && (other.is_save || *key != record.key)
        });
        let restores = self.troubles.iter().filter(|(.., other)| !other.is_save);
        if trouble.is_save || restores.count() < FAILURES_MAX {
            self.troubles
                .push((record.key.clone(), clock::now(), trouble));
        }
        self.troubles
            .retain(|(_, at, other)| other.is_save || at.elapsed() < FAILURE_SHOWN_FOR);
    }

    /// The troubles in a stable order, the saves first.
    fn current_troubles(&self) -> Vec<Trouble> {
        let current = self
            .troubles
            .iter()
            .filter(|(_, at, trouble)| trouble.is_save || at.elapsed() < FAILURE_SHOWN_FOR);
        let mut troubles = Vec::from_iter(current.map(|(.., trouble)| trouble.clone()));
        troubles.sort_by_key(|trouble| (!trouble.is_save, trouble.request_id.clone()));
        troubles
    }
}

/// What one control stream has reported.
#[derive(Default)]
pub(crate) struct Reported {
    count: Option<u64>,
    unsaved: Vec<SessionState>,
    troubles: Vec<Trouble>,
}

impl Saves {
    /// Calls `send` with a report, if anything has changed since the last one that it has accepted.
    pub(crate) fn report(&self, reported: &mut Reported, send: impl FnOnce(pb::Saves) -> bool) {
        if !self.is_enabled() {
            return;
        }
        self.table.send_if_modified(|table| {
            let log = &mut table.log;
            let unsaved = table
                .sessions
                .values()
                .filter(|entry| entry.step == Step::Unsaved);
            let unsaved =
                Vec::from_iter(unsaved.map(|entry| entry.record.to_message(Step::Unsaved)));
            let troubles = log.current_troubles();
            let new = log.count - reported.count.unwrap_or(log.sent.saturating_sub(REPEATED));
            if new == 0 && unsaved == reported.unsaved && troubles == reported.troubles {
                return false;
            }
            let steps = log
                .steps
                .iter()
                .skip(log.steps.len().saturating_sub(new as usize));
            let sessions = steps.chain(&unsaved).cloned().collect();
            if !send(pb::Saves {
                sessions,
                is_stopping: self.is_stopping.is_cancelled(),
                troubles: troubles.clone(),
            }) {
                return false;
            }
            *reported = Reported {
                count: Some(log.count),
                unsaved,
                troubles,
            };
            std::mem::replace(&mut log.sent, log.count) != log.count
        });
    }

    /// The number of saves that fail or are slow.
    pub(crate) fn blocked_slots(&self) -> usize {
        let table = self.table.borrow();
        table
            .log
            .troubles
            .iter()
            .filter(|(.., trouble)| trouble.is_save)
            .count()
    }

    /// Returns when a control stream has sent all steps.
    pub(crate) async fn reported(&self) {
        let mut table = self.table.subscribe();
        let _sender_is_kept = table
            .wait_for(|table| table.log.sent == table.log.count)
            .await
            .is_ok();
    }
}
