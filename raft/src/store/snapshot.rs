//! Snapshot files. Each group keeps one, which is checksummed per chunk, written to a temporary file, synced, and then renamed.
//!
//! ```text
//! meta frame, body: format, metadata | chunk frames, numbered from 0
//! | end frame, numbered with the count, body: total bytes
//! ```
//!
//! The encoded state is never in memory as a whole: it is streamed one chunk at a time ([`SnapshotWriter`],
//! [`SnapshotReader`]). A transfer sends the file unchanged, so the receiver verifies the same checksums. All functions block,
//! so callers run them on a blocking thread.

mod stream;
#[cfg(test)]
mod tests;

pub use stream::{SnapshotReader, SnapshotWriter};

use bytes::Bytes;
use pontoon_proto::id::GroupId;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The bytes of state in one frame, and of file in one transferred message.
pub const CHUNK: usize = 512 * 1024;

/// The snapshot format. A build reads no other: a node that receives a newer one stays behind until it is upgraded.
pub const FORMAT: u16 = 1;

/// Free space to leave for the logs, which grow while a snapshot is written.
const ROOM: u64 = 16 * 1024 * 1024;

/// The file, beside the snapshots, that marks a replica which differs from its leader.
const DIVERGENCE: &str = "differs";

/// Numbers the temporary files. It is process-wide, because a stopped replica may still be writing when its successor starts.
static NEXT_TEMPORARY: AtomicU64 = AtomicU64::new(0);

/// The filesystem directory with one group's snapshots.
#[derive(Clone, Debug)]
pub struct Snapshots {
    dir: PathBuf,
    damaged: Damaged,
}

/// Set if the check before a transfer finds the snapshot damaged, until `take_damage` resets it.
type Damaged = Arc<AtomicBool>;

/// One snapshot, finished or not.
#[derive(Clone, Debug)]
pub struct SnapshotFile {
    path: PathBuf,
    damaged: Damaged,
}

impl Snapshots {
    /// Opens the group's snapshots, and removes temporary files that a crash has left.
    pub fn open(data_dir: &Path, group: GroupId) -> io::Result<Self> {
        let dir = data_dir
            .join("snapshots")
            .join(format!("group-{}", group.number()));
        fs::create_dir_all(&dir)?;
        for entry in fs::read_dir(&dir)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "tmp") {
                remove(&path)?;
            }
        }
        Ok(Self {
            dir,
            damaged: Damaged::default(),
        })
    }

    /// Whether the disk has space for another snapshot that is an eighth larger than the current one. Blocks for microseconds.
    pub fn has_room(&self) -> bool {
        let size = |path: &PathBuf| fs::metadata(path).map_or(0, |file| file.len());
        let last = self.finished().unwrap_or_default().iter().map(size).max();
        // If the query fails, the next write reports the error.
        let free = super::disk::free(&self.dir).unwrap_or(u64::MAX);
        free >= last.unwrap_or(0) / 8 * 9 + ROOM
    }

    /// Writes a snapshot up to `index`, and makes it the current one. `fill` serializes the state.
    pub fn write(
        &self,
        index: u64,
        machine: u8,
        meta: &[u8],
        fill: impl FnOnce(&mut SnapshotWriter) -> io::Result<()>,
    ) -> io::Result<SnapshotFile> {
        let temporary = self.temporary_file();
        let written = SnapshotWriter::create(&temporary.path, index, machine, meta)
            .and_then(|mut writer| fill(&mut writer).and_then(|()| writer.finish()));
        if let Err(error) = written {
            fs::remove_file(&temporary.path).ok();
            return Err(error);
        }
        self.place(index, temporary)
    }

    /// A new temporary file, for a snapshot that is being written or received.
    pub fn temporary_file(&self) -> SnapshotFile {
        let number = NEXT_TEMPORARY.fetch_add(1, Ordering::Relaxed);
        // After a reload, the old process may still be writing one.
        self.file(
            self.dir
                .join(format!("{}-{number}.tmp", std::process::id())),
        )
    }

    /// Makes a complete file, up to `index`, the current snapshot, and removes the older ones.
    pub fn place(&self, index: u64, file: SnapshotFile) -> io::Result<SnapshotFile> {
        let path = self.path_of(index);
        if file.path != path {
            File::open(&file.path)?.sync_all()?;
            fs::rename(&file.path, &path)?;
            File::open(&self.dir)?.sync_all()?;
        }
        for other in self.finished()? {
            if other < path {
                remove(&other)?;
            }
        }
        Ok(self.file(path))
    }

    /// Removes the snapshots that are newer than `index`: damaged ones, which would hide a salvaged state.
    pub fn remove_after(&self, index: u64) -> io::Result<()> {
        let kept = self.path_of(index);
        for newer in self.finished()?.iter().filter(|path| **path > kept) {
            remove(newer)?;
        }
        File::open(&self.dir)?.sync_all()
    }

    fn path_of(&self, index: u64) -> PathBuf {
        self.dir.join(format!("{index:020}.snap"))
    }

    /// Whether the newest snapshot was found damaged since the last call.
    pub fn take_damage(&self) -> bool {
        self.damaged.swap(false, Ordering::Relaxed)
    }

    /// The newest snapshot and its metadata; the state is not read.
    pub fn current(&self) -> io::Result<Option<(Bytes, SnapshotFile)>> {
        loop {
            let Some(path) = self.finished()?.into_iter().max() else {
                return Ok(None);
            };
            let file = self.file(path);
            match file.open() {
                Ok((meta, _)) => return Ok(Some((meta, file))),
                // A newer snapshot has replaced it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Whether the newest snapshot is intact and covers all purged entries, which are those before `first`. An `InvalidData`
    /// error means that it is damaged.
    pub fn reaches(&self, first: Option<u64>) -> io::Result<bool> {
        let Some(path) = self.finished()?.into_iter().max() else {
            return Ok(first.is_none());
        };
        let index = path
            .file_stem()
            .and_then(|stem| stem.to_str()?.parse::<u64>().ok());
        self.file(path).read()?;
        Ok(index.is_some_and(|index| index + 1 >= first.unwrap_or(0)))
    }

    /// The stored note that this replica differs from its leader.
    pub fn divergence(&self) -> io::Result<Option<String>> {
        match fs::read(self.dir.join(DIVERGENCE)) {
            Ok(text) => Ok(Some(String::from_utf8_lossy(&text).into_owned())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Stores or removes that note.
    pub fn set_divergence(&self, text: Option<String>) -> io::Result<()> {
        let path = self.dir.join(DIVERGENCE);
        match text {
            Some(text) => {
                fs::write(&path, text)?;
                File::open(&path)?.sync_all()?;
            }
            None => remove(&path)?,
        }
        File::open(&self.dir)?.sync_all()
    }

    /// Removes all snapshots, and that note.
    pub fn remove(&self) -> io::Result<()> {
        for path in self.finished()? {
            fs::remove_file(path)?;
        }
        self.set_divergence(None)
    }

    fn file(&self, path: PathBuf) -> SnapshotFile {
        SnapshotFile {
            path,
            damaged: self.damaged.clone(),
        }
    }

    fn finished(&self) -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            if path
                .extension()
                .is_some_and(|extension| extension == "snap")
            {
                paths.push(path);
            }
        }
        Ok(paths)
    }
}

impl SnapshotFile {
    /// Reads the whole file and verifies all checksums. Returns the metadata.
    pub fn read(&self) -> io::Result<Bytes> {
        let (meta, mut reader) = self.open()?;
        reader.skip().map_err(|error| self.damaged(error))?;
        Ok(meta)
    }

    /// Verifies the file before a transfer, since the receiver would reject a damaged one on every retry. Damage is recorded,
    /// so that the next request for the snapshot rebuilds it.
    pub fn check(&self) -> io::Result<()> {
        let checked = self.read().map(drop);
        // A missing file was replaced by a newer snapshot.
        let damaged = |error: &io::Error| {
            !matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::Unsupported
            )
        };
        if checked.as_ref().is_err_and(damaged) {
            self.damaged.store(true, Ordering::Relaxed);
        }
        checked
    }

    /// Returns the metadata, and a reader for the state.
    pub fn open(&self) -> io::Result<(Bytes, SnapshotReader)> {
        SnapshotReader::open(&self.path).map_err(|error| self.damaged(error))
    }

    /// Appends to a snapshot that is being received. Fails before the disk is full: the logs share it, and a log that can't
    /// grow stops its node.
    pub fn extend(&self, out: &mut File, data: &[u8]) -> io::Result<()> {
        let free = super::disk::free(&self.path).unwrap_or(u64::MAX);
        if free < ROOM + data.len() as u64 {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "not enough disk space",
            ));
        }
        out.write_all(data)
    }

    /// The file's path, for sending or receiving it.
    pub fn path(&self) -> &Path {
        &self.path
    }

    fn damaged(&self, error: io::Error) -> io::Error {
        io::Error::new(
            error.kind(),
            format!("snapshot {}: {error}", self.path.display()),
        )
    }
}

/// Removes a file, and tolerates its absence: a build and an installation may clean up concurrently.
fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
