//! Passes a sidecar's reports on its restores and saves to its directory, and reminds it of the saves that the directory awaits
//! (C-SAV-3).

use super::Control;
use crate::port::propose;
use crate::port::sidecars::{end_session, try_send};
use pontoon_net::clock;
use pontoon_proto::connect::{TEXT_MAX, printable_name};
use pontoon_proto::id::RequestId;
use pontoon_proto::worker::session_state::Step;
use pontoon_proto::worker::{self as pb, SessionState};
use pontoon_raft::directory::command::{Command, EndReason};
use pontoon_raft::directory::saves::{Progress, RENEW_INTERVAL, SaveReport, StateId, Trouble};
use std::time::Duration;
use tokio::time::Instant;

/// The maximum number of troubles in a worker's record: about 10 KB.
const TROUBLES_MAX: usize = 16;

/// The maximum number of sessions in one command, and of the reminders in one round.
const SESSIONS_MAX: usize = 128;

/// The part of a sidecar's last report that stays true until the next.
#[derive(Default)]
pub(super) struct Reported {
    unsaved: Vec<(RequestId, StateId, Progress)>,
    troubles: Vec<Trouble>,
    /// The number of saves among all its troubles.
    blocked_slots: u32,
    renewed: Option<Instant>,
    is_stopping: bool,
}

impl Reported {
    /// The number of slots that no new session should wait for.
    pub(super) fn blocked_slots(&self) -> u32 {
        self.blocked_slots
    }
}

fn session(state: &SessionState) -> Option<(RequestId, StateId, Progress)> {
    let progress = match state.step() {
        Step::Unspecified => return None,
        Step::Restored => Progress::Restored,
        Step::RestoreFailed => Progress::RestoreFailed,
        Step::Unsaved => Progress::Unsaved,
        Step::Saved => Progress::Saved,
        Step::Lost => Progress::Lost,
        Step::Discarded | Step::Unneeded => Progress::Unneeded,
    };
    let id = StateId {
        key: state.key[..].try_into().unwrap_or_default(),
        serial: state.serial,
    };
    Some((RequestId::from_slice(&state.request_id)?, id, progress))
}

fn trouble(trouble: &pb::Trouble) -> Option<Trouble> {
    Some(Trouble {
        id: RequestId::from_slice(&trouble.request_id)?,
        name: printable_name(&trouble.name, TEXT_MAX),
        is_save: trouble.is_save,
        has_failed: trouble.has_failed,
        output: printable_name(&trouble.output, TEXT_MAX),
    })
}

impl Control<'_> {
    pub(super) fn report_saves(&mut self, saves: pb::Saves) {
        let sessions = saves.sessions.iter().filter_map(session);
        let (unsaved, mut steps): (Vec<_>, Vec<_>) =
            sessions.partition(|(.., progress)| *progress == Progress::Unsaved);
        // The others are in the next renewal.
        steps.extend(
            unsaved
                .iter()
                .filter(|one| !self.saves.unsaved.contains(one)),
        );
        let troubles = saves.troubles.iter().take(TROUBLES_MAX);
        self.saves.troubles = troubles.filter_map(trouble).collect();
        self.saves.blocked_slots = saves.troubles.iter().filter(|one| one.is_save).count() as u32;
        self.saves.unsaved = unsaved;
        self.saves.is_stopping = saves.is_stopping;
        for command in self.save_reports(&steps) {
            self.propose(command, Duration::ZERO);
        }
        self.sync_slots();
    }

    /// Keeps the names of the unsaved sessions waiting. Only a message from the sidecar may cause that.
    pub(super) fn renew_saves(&mut self) {
        let is_due = self
            .saves
            .renewed
            .is_none_or(|at| at.elapsed() >= RENEW_INTERVAL / 2);
        if is_due && !self.saves.unsaved.is_empty() {
            self.saves.renewed = Some(clock::now());
            for command in self.save_reports(&self.saves.unsaved) {
                propose::once(&self.port.directories, self.hello.region, command);
            }
        }
    }

    /// Repairs lost messages: the sidecar responds to the end of a session with its step.
    pub(super) fn sync_saves(&self) {
        let (Some(saver), Some(replica)) = (self.hello.saver, self.replica()) else {
            return;
        };
        let generation = self.port.directories.generation(self.hello.region);
        let is_known = |id| {
            self.saves
                .unsaved
                .iter()
                .any(|(unsaved, ..)| *unsaved == id)
        };
        let saves = replica.saves_of(saver);
        let saves =
            saves.filter(|(id, save)| save.reason == EndReason::Discarded || !is_known(*id));
        for (id, save) in saves.take(SESSIONS_MAX) {
            try_send(
                &self.sender,
                end_session(id, 0, Some(save.reason), generation),
            );
        }
        let worker = replica.worker(self.hello.worker);
        if worker.is_some_and(|worker| worker.troubles != self.saves.troubles) {
            for command in self.save_reports(&[]) {
                propose::once(&self.port.directories, self.hello.region, command);
            }
        }
    }

    /// The commands that report these sessions and the troubles; at least one on a version with `--saved`.
    fn save_reports(&self, sessions: &[(RequestId, StateId, Progress)]) -> Vec<Command> {
        let Some(saver) = self.hello.saver else {
            return Vec::new();
        };
        let parts = sessions
            .chunks(SESSIONS_MAX)
            .chain(sessions.is_empty().then_some(sessions));
        let report = |sessions: &[_]| SaveReport {
            worker: self.hello.worker,
            function: self.hello.grant.function,
            saver,
            grace_ms: self.grace().as_millis() as u64,
            is_stopping: self.saves.is_stopping,
            sessions: sessions.to_vec(),
            troubles: self.saves.troubles.clone(),
        };
        parts
            .map(|part| Command::ReportSaves(Box::new(report(part))))
            .collect()
    }
}
