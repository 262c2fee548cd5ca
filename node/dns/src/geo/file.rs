//! Reads the city database, and reads it again whenever its file changes. An unusable file leaves the previous database in use.

use super::{Database, FileError};
use crate::settings::GeoFile;
use arc_swap::ArcSwap;
use pontoon_net::tasks;
use pontoon_raft::wakes;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The size limit of the file. The free databases have up to 130 MB, and commercial ones several times that.
const SIZE_MAX: u64 = 2 << 30;

/// The database in use, and the error of its file.
#[derive(Clone, Debug, Default)]
pub(crate) struct Loaded {
    pub(crate) database: Option<Arc<Database>>,
    error: Option<FileError>,
}

/// The metadata that changes with a file's content or permissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stamp {
    inode: u64,
    size: u64,
    changed: (i64, i64),
}

/// Follows one file.
#[derive(Debug)]
pub(crate) struct Watcher {
    file: GeoFile,
    /// The file's state at the last check.
    seen: Option<Result<Stamp, FileError>>,
    /// `loaded` reflects that state.
    is_current: bool,
    loaded: Loaded,
}

impl Loaded {
    pub(crate) fn error(&self) -> Option<FileError> {
        let is_damaged = self.database.as_ref().is_some_and(|one| one.is_damaged());
        self.error
            .clone()
            .or(is_damaged.then_some(FileError::Damaged))
    }
}

impl Watcher {
    pub(crate) fn new(file: GeoFile) -> Self {
        Self {
            file,
            seen: None,
            is_current: false,
            loaded: Loaded::default(),
        }
    }

    /// Keeps `loaded` current.
    pub(crate) async fn follow(mut self, loaded: Arc<ArcSwap<Loaded>>) {
        loop {
            let checked = tasks::blocking(move || {
                self.check();
                self
            });
            let Ok(watcher) = checked.await else { return };
            self = watcher;
            loaded.store(Arc::new(self.loaded.clone()));
            wakes::pause(CHECK_INTERVAL).await;
        }
    }

    /// Blocks. A changed file is read at the next check at which it is unchanged, because it may still be being copied.
    pub(super) fn check(&mut self) -> &Loaded {
        let stamp = self.stamp();
        let previous = self.seen.replace(stamp.clone());
        if previous.is_some_and(|previous| previous != stamp) {
            self.is_current = false;
        } else if !self.is_current {
            self.load(stamp);
            // A read may fail temporarily, as at the limit of open files.
            self.is_current = !matches!(self.loaded.error, Some(FileError::Unreadable(_)));
        }
        &self.loaded
    }

    fn stamp(&self) -> Result<Stamp, FileError> {
        let metadata = fs::metadata(&self.file.path).map_err(read_error)?;
        if !metadata.is_file() || metadata.len() > SIZE_MAX {
            let why = "it must be a regular file of at most 2 GiB";
            return Err(FileError::Unreadable(why.to_owned()));
        }
        Ok(Stamp {
            inode: metadata.ino(),
            size: metadata.len(),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        })
    }

    fn load(&mut self, stamp: Result<Stamp, FileError>) {
        let path = &self.file.path;
        let bytes = stamp.and_then(|_| fs::read(path).map_err(read_error));
        match bytes.and_then(Database::parse) {
            Ok(database) => {
                tracing::info!(file = %path.display(), "city database loaded");
                self.loaded = Loaded {
                    database: Some(Arc::new(database)),
                    error: None,
                };
            }
            Err(FileError::Missing) if self.file.is_default => self.loaded = Loaded::default(),
            Err(error) if self.loaded.error.as_ref() == Some(&error) => {}
            Err(error) => {
                tracing::warn!(file = %path.display(), %error, "cannot use the city database");
                self.loaded.error = Some(error);
            }
        }
    }
}

fn read_error(error: io::Error) -> FileError {
    match error.kind() {
        io::ErrorKind::NotFound => FileError::Missing,
        _ => FileError::Unreadable(error.to_string()),
    }
}
