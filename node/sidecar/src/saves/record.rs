//! The file which says that a directory's session was restored, and so must be saved, also by a later sidecar (K-SAV-3).

use crate::worker::run_directory::RunDirectory;
use pontoon_net::host::atomic_file::{self, Options};
use pontoon_net::{platform, tasks};
use pontoon_proto::id::RequestId;
use pontoon_proto::worker::SessionState;
use pontoon_proto::worker::session_state::Step;
use serde::{Deserialize, Serialize};
use std::{fs, io};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) id: RequestId,
    pub(super) key: Vec<u8>,
    pub(super) serial: u64,
    pub(super) name: String,
    /// The state is in the directory. Otherwise it is in `process`.
    pub(super) is_recycled: bool,
    /// The worker's fingerprint.
    pub(super) process: Option<[u8; 32]>,
    /// The machine's boot id, until the restored files are on the disk.
    unsynced_in: Option<String>,
}

impl Record {
    pub(super) fn new(
        id: RequestId,
        state: &SessionState,
        process: Option<[u8; 32]>,
        is_recycled: bool,
    ) -> Self {
        Self {
            id,
            key: state.key.to_vec(),
            serial: state.serial,
            name: state.name.clone(),
            is_recycled,
            process,
            unsynced_in: platform::boot_id(),
        }
    }

    /// `None` if the directory's session was never restored, or is saved.
    pub(super) fn read(directory: &RunDirectory) -> io::Result<Option<Self>> {
        match fs::read(directory.record()) {
            Ok(text) if text.is_empty() => Ok(None),
            Ok(text) => Ok(Some(serde_json::from_slice(&text)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Writes it for a restart of the sidecar. The session's first call waits for this, so it doesn't wait for the disk.
    pub(super) fn write(&self, directory: &RunDirectory) -> io::Result<()> {
        fs::write(directory.record(), serde_json::to_vec(self)?)
    }

    /// Whether a power loss could truncate the restored files. A simulated host has no disk of its own.
    pub(super) fn needs_sync(&self) -> bool {
        self.is_recycled && self.unsynced_in.is_some() && !pontoon_net::host::is_simulated()
    }

    /// Writes it for a power loss. The restored files must be on the disk.
    pub(super) async fn write_synced(&self, directory: &RunDirectory) -> io::Result<()> {
        let text = serde_json::to_vec(&Self {
            unsynced_in: None,
            ..self.clone()
        })?;
        let path = directory.record();
        tasks::blocking_io(move || {
            atomic_file::write(&path, &path.with_extension("new"), &text, Options::DURABLE)
        })
        .await
    }

    /// False if a power loss may have truncated the restored files. A save of those would replace the complete state.
    pub(super) fn is_intact(&self) -> bool {
        self.unsynced_in.is_none() || self.unsynced_in == platform::boot_id()
    }

    pub(super) fn to_message(&self, step: Step) -> SessionState {
        SessionState {
            request_id: self.id.to_bytes().to_vec().into(),
            key: self.key.clone().into(),
            serial: self.serial,
            name: String::new(),
            step: step.into(),
        }
    }
}
