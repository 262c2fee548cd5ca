//! The private directory of one run of a worker with `--recycle`, which is its `TMPDIR` (K-END-5). On a version with `--saved`,
//! each session has one, with the record from which a restarted sidecar saves it.
//!
//! ```text
//! pontoon-<sidecar>-<random>/               locked by the supervisors of its processes
//!                           /lock           locked while its sidecar lives
//!                           /session.json   the record
//!                           /tmp/           TMPDIR
//! ```

use super::LOCK_VARIABLE;
use crate::options::Settings;
use pontoon_net::{platform, random, tasks};
use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::sleep;

const VACATED_POLL: Duration = Duration::from_millis(20);

/// A directory that this process has locked. Dropping it keeps the files.
#[derive(Debug)]
pub(crate) struct RunDirectory {
    path: PathBuf,
    lock: File,
}

/// The parent of a sidecar's directories, and the start of their names. Unsaved files must survive a reboot.
fn location(settings: &Settings) -> (PathBuf, String) {
    let state = settings
        .saves
        .as_ref()
        .and(settings.state_directory.clone());
    let hash = pontoon_proto::key::hash(&format!("{} {}", settings.worker, settings.name));
    let prefix = format!("pontoon-{}-", hex::encode(&hash[..4]));
    (state.unwrap_or_else(std::env::temp_dir), prefix)
}

impl RunDirectory {
    pub(crate) fn create(settings: &Settings) -> io::Result<Self> {
        let (parent, prefix) = location(settings);
        platform::create_state_directory(&parent)?;
        let path = parent.join(prefix + &hex::encode(random::bytes::<4>()));
        fs::create_dir(&path)?;
        platform::make_private(&path)?;
        let directory = Self::lock(path)?;
        fs::create_dir(directory.temporary())?;
        platform::make_private(&directory.temporary())?;
        Ok(directory)
    }

    fn lock(path: PathBuf) -> io::Result<Self> {
        let lock = File::create(path.join("lock"))?;
        lock.try_lock()?;
        Ok(Self { path, lock })
    }

    /// The directories that earlier sidecars with the same worker and name have left.
    pub(crate) fn abandoned(settings: &Settings) -> Vec<Self> {
        let (parent, prefix) = location(settings);
        let mut entries = Vec::from_iter(fs::read_dir(parent).into_iter().flatten().flatten());
        entries.sort_by_key(fs::DirEntry::file_name);
        entries
            .into_iter()
            .filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix))
            .filter(|entry| {
                entry
                    .metadata()
                    .is_ok_and(|file| platform::is_own_directory(&file))
            })
            .filter_map(|entry| Self::lock(entry.path()).ok())
            .collect()
    }

    /// The variable that has a supervisor lock it, until all processes of its command have exited.
    pub(crate) fn lock_variable(&self) -> (&'static str, OsString) {
        (LOCK_VARIABLE, self.path.clone().into())
    }

    /// Returns when no supervisor of an earlier sidecar is left. Each exits within its own timeout.
    pub(crate) async fn vacated(&self) {
        let is_locked = || {
            File::open(&self.path)
                .is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
        };
        while is_locked() {
            sleep(VACATED_POLL).await;
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The worker's `TMPDIR`.
    pub(crate) fn temporary(&self) -> PathBuf {
        self.path.join("tmp")
    }

    pub(crate) fn record(&self) -> PathBuf {
        self.path.join("session.json")
    }

    /// Makes everything in it survive a power loss.
    pub(crate) async fn sync(&self) -> io::Result<()> {
        let file = self.lock.try_clone()?;
        tasks::blocking_io(move || platform::sync_filesystem(&file)).await
    }

    /// Deletes it. All processes of its run must have exited.
    pub(crate) async fn delete(self) {
        let path = self.path.clone();
        if let Err(error) = tasks::blocking_io(move || delete_tree(&self.path)).await {
            tracing::warn!(%error, path = %path.display(), "cannot delete all files of the worker's last run");
        }
    }
}

/// Deletes what it can, and crosses no link or mount. Subdirectories first move to the top, so a tree may have any depth.
fn delete_tree(root: &Path) -> io::Result<()> {
    let mut pending = vec![root.to_owned()];
    let mut emptied = Vec::new();
    let mut result = Ok(());
    while let Some(directory) = pending.pop() {
        match fs::read_dir(&directory).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
            Ok(entries) => {
                for entry in entries {
                    result = result
                        .and(delete_or_lift(&entry, root).map(|lifted| pending.extend(lifted)));
                }
            }
            Err(error) => result = Err(error),
        }
        emptied.push(directory);
    }
    emptied
        .iter()
        .rev()
        .map(fs::remove_dir)
        .fold(result, Result::and)
}

/// Deletes a file, a link or an empty directory. Moves any other directory into `root`, and returns its new path.
fn delete_or_lift(entry: &fs::DirEntry, root: &Path) -> io::Result<Option<PathBuf>> {
    let path = entry.path();
    if !entry.file_type()?.is_dir() {
        return fs::remove_file(path).map(|()| None);
    }
    match fs::remove_dir(&path) {
        // For a mount point, the error is EBUSY instead.
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {
            platform::make_private(&path)?;
            let lifted = root.join(hex::encode(random::bytes::<16>()));
            fs::rename(path, &lifted).map(|()| Some(lifted))
        }
        result => result.map(|()| None),
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    #[test]
    fn k_end_5_deletion_handles_any_depth_and_mode_and_follows_no_link() {
        let parent = tempfile::tempdir().unwrap();
        let [root, kept] = ["root", "kept"].map(|name| parent.path().join(name));
        fs::create_dir_all(root.join("deep/locked")).unwrap();
        fs::create_dir(&kept).unwrap();
        fs::write(kept.join("file"), "").unwrap();
        symlink(&kept, root.join("deep/locked/link")).unwrap();
        fs::set_permissions(root.join("deep/locked"), fs::Permissions::from_mode(0o000)).unwrap();
        // Each round adds a level above the tree, so its paths become longer than any that the system accepts.
        for _ in 0..2_000 {
            fs::create_dir(root.join("above")).unwrap();
            fs::rename(root.join("deep"), root.join("above/deep")).unwrap();
            fs::rename(root.join("above"), root.join("deep")).unwrap();
        }
        delete_tree(&root).unwrap();
        assert!(!root.exists() && kept.join("file").exists());
    }
}
