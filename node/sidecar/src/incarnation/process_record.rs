//! Saves which process has each session, so that the next sidecar keeps it there, or ends it if that process has exited (K-ATT-8d).
//!
//! The file is written in the background, so it may lack the newest sessions. A takeover ends those, because it can't guess their process.

use super::WorkerIncarnation;
use crate::options::Settings;
use crate::state_file;
use crate::worker::identity::processes;
use pontoon_net::{platform, tasks};
use pontoon_proto::id::RequestId;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Maximum number of bytes read from the file: enough for 100,000 sessions. A longer one counts as empty.
const FILE_MAX: u64 = 16 << 20;

/// The pause after a write, which limits the disk's load during a burst of new sessions.
const WRITE_PAUSE: Duration = Duration::from_millis(100);

/// The path of the file, if a takeover can work with these settings. No sidecar follows the processes of `--grpc-worker`, and a pod's
/// sidecar must not count on a successor.
pub(crate) fn file(settings: &Settings) -> Option<PathBuf> {
    if settings.grpc_worker.is_some() || settings.is_in_pod {
        return None;
    }
    let directory = settings.state_directory.as_ref()?;
    let Settings {
        worker,
        name,
        region,
        version,
        ..
    } = settings;
    // Machines may share a home directory.
    let host = platform::host_name();
    let version = version.map(|id| id.to_string()).unwrap_or_default();
    let hash = pontoon_proto::key::hash(&format!("{host} {worker} {name} {region} {version}"));
    Some(directory.join(format!("processes-{}.json", hex::encode(&hash[..16]))))
}

/// Creates the file if it is missing, and returns whether it is writable.
pub(crate) fn prepare(settings: &Settings) -> bool {
    let Some(file) = file(settings) else {
        return false;
    };
    let opened = platform::create_state_directory(file.parent().unwrap_or(&file))
        .and_then(|()| File::options().create(true).append(true).open(&file));
    let opened = opened.inspect_err(|error| log_failure(&file, error));
    opened.is_ok()
}

fn log_failure(file: &Path, error: &std::io::Error) {
    tracing::warn!(%error, file = %file.display(), "cannot save which process has each session, so no successor can take over from this sidecar; set STATE_DIRECTORY to a writable directory");
}

/// Keeps the file up to date until the worker incarnation ends.
pub(crate) async fn save(incarnation: Arc<WorkerIncarnation>) {
    let Some(file) = incarnation.process.and(file(&incarnation.settings)) else {
        return;
    };
    let mut has_failed = false;
    loop {
        tokio::select! {
            () = incarnation.ended.cancelled() => return,
            () = incarnation.attributed.notified() => {}
        }
        let sessions: Vec<(RequestId, u32)> = {
            let state = incarnation.lock();
            // A sidecar that stops has dropped the sessions that its successor inherits.
            if state.ended {
                return;
            }
            let held = state.held.iter();
            held.filter_map(|(id, held)| Some((*id, held.process?)))
                .collect()
        };
        let path = file.clone();
        let written =
            tasks::blocking_io(move || state_file::write(&path, &encode(&sessions))).await;
        if let (Err(error), false) = (&written, has_failed) {
            log_failure(&file, error);
        }
        has_failed = written.is_err();
        sleep(WRITE_PAUSE).await;
    }
}

/// A JSON object with the identity of each session's process, by request id.
fn encode(sessions: &[(RequestId, u32)]) -> String {
    let pids = BTreeSet::from_iter(sessions.iter().map(|(_, pid)| *pid));
    let identities = BTreeMap::from_iter(pids.into_iter().filter_map(identified));
    let entry = |(id, pid): &(RequestId, u32)| Some((id.to_string(), identities.get(pid)?));
    serde_json::json!(BTreeMap::from_iter(sessions.iter().filter_map(entry))).to_string()
}

fn identified(pid: u32) -> Option<(u32, String)> {
    Some((pid, processes::identity(pid)?))
}

/// The saved sessions, each with the id of its process if that is one of `candidates`.
pub(super) fn load(settings: &Settings, candidates: &[u32]) -> BTreeMap<RequestId, Option<u32>> {
    let text = file(settings).and_then(|file| state_file::read(&file, FILE_MAX).ok());
    let saved: BTreeMap<String, String> = text
        .and_then(|text| serde_json::from_str(&text).ok())
        .unwrap_or_default();
    let alive = candidates.iter().copied().filter_map(identified);
    let pids = BTreeMap::from_iter(alive.map(|(pid, identity)| (identity, pid)));
    let entry =
        |(id, identity): (String, String)| Some((id.parse().ok()?, pids.get(&identity).copied()));
    saved.into_iter().filter_map(entry).collect()
}
