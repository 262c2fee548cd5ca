//! The values that commands and effects have for [saved sessions](super::saves).

use pontoon_proto::id::{FunctionId, RequestId, WorkerId};
use serde::{Deserialize, Serialize};

/// Identifies one stored state, for the commands of a sidecar.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateId {
    /// The same for all sessions of a name and its owner.
    pub key: [u8; 32],
    /// Higher for each later session of that key.
    pub serial: u64,
}

/// The source of a new session's serial. The directory that holds a function's names assigns them, because it orders their opens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Serial {
    /// This directory assigns one that is at least this high.
    Next(u64),
    /// Another directory has assigned this one.
    Assigned(u64),
}

impl StateId {
    /// The key and the serial, as the commands get them.
    pub fn texts(&self) -> [String; 2] {
        pontoon_proto::state_texts(&self.key, self.serial)
    }
}

/// A step that a sidecar reports for a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Progress {
    /// The restore has succeeded.
    Restored,
    /// The restore has failed.
    RestoreFailed,
    /// The session has ended, and its save has not succeeded yet.
    Unsaved,
    /// The save has succeeded.
    Saved,
    /// The state has died with its worker.
    Lost,
    /// There is nothing to save: the session was never restored, or its state was discarded.
    Unneeded,
}

/// The result of a restore or a save.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transfer {
    /// The restore has succeeded.
    Restored,
    /// The restore has failed.
    RestoreFailed,
    /// The save has succeeded while the name waited.
    Saved,
    /// It has succeeded after that.
    SavedLate,
    /// The name no longer waits, because the sidecar has been unreachable for the grace period.
    SaveOverdue,
    /// The state has died with its worker.
    StateLost,
    /// An operator has given the save up.
    Discarded,
}

impl Transfer {
    /// Its name in logs and in the admin API.
    pub fn label(self) -> &'static str {
        match self {
            Self::Restored => "restored",
            Self::RestoreFailed => "restore_failed",
            Self::Saved => "saved",
            Self::SavedLate => "saved_late",
            Self::SaveOverdue => "save_overdue",
            Self::StateLost => "state_lost",
            Self::Discarded => "discarded",
        }
    }
}

/// A command of a sidecar that fails, or has run for a long time. The proposer limits the texts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trouble {
    /// The session.
    pub id: RequestId,
    /// Its name.
    pub name: String,
    /// The command is `--save`, and not `--restore`.
    pub is_save: bool,
    /// It has failed; otherwise it is slow.
    pub has_failed: bool,
    /// The end of its output.
    pub output: String,
}

/// A sidecar's report on its restores and saves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SaveReport {
    /// The sidecar's current worker, which may be lost by now.
    pub worker: WorkerId,
    /// The function of its key. It can't report on the sessions of another.
    pub function: FunctionId,
    /// Its process.
    pub saver: u64,
    /// Its version's grace period, in milliseconds.
    pub grace_ms: u64,
    /// The sidecar was asked to stop.
    pub is_stopping: bool,
    /// The steps of its sessions, oldest first.
    pub sessions: Vec<(RequestId, StateId, Progress)>,
    /// All its troubles.
    pub troubles: Vec<Trouble>,
}
