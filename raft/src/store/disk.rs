//! The on-disk engine: sled, a write-ahead journal in front of it, and the slot file.
//!
//! ```text
//! log/            sled's files
//! log.journal     batches that sled does not have yet
//! log.journal.previous   the journal that this process found
//! log.durable     the slots
//! log.damaged/    sled's files, moved aside when they were unreadable and a group was wiped; then log.damaged-2, and so on
//! ```
//!
//! A batch is durable once it is in the journal. It stays in memory until it is applied to sled together with others, and is
//! replayed from the journal after a crash. If sled has later batches of a tree by then, the journal's are skipped.
//!
//! Sled's types do not leave this file. Sled panics on some corruption, so every call catches panics and reports them as
//! damage.

use super::durable::{self, Durable, Tip};
use super::engine::{Engine, Tree, Unreadable, Write};
use super::error::{StoreError, is_damage};
use super::journal::Journal;
use super::layout;
use super::log::TIP;
use super::slots::SlotFile;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

/// Minimum free space for a start: the engine begins with a few MiB and grows by segments of 1 MiB.
pub(crate) const SPACE_MIN: u64 = 64 * 1024 * 1024;

/// The on-disk engine.
pub struct SledEngine {
    path: PathBuf,
    slots: SlotFile,
    sled: Result<Sled, String>,
}

struct Sled {
    db: sled::Db,
    file: File,
    journal: Journal,
    /// Writes that have not been applied to sled yet.
    pending: BTreeMap<Tree, Pending>,
}

/// The last write of each key: its value, or `None` for a deletion.
type Pending = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

impl SledEngine {
    /// Sled's segment size, which can't change after creation. See [`super::engine::VALUE_MAX`].
    const SEGMENT: usize = 1024 * 1024;

    /// The free disk space that sled may need for the pending writes.
    const ROOM: u64 = Self::SEGMENT as u64;

    /// The size of sled's page cache. Recent entries are cached in a higher layer, so it only serves lagging followers.
    const CACHE: u64 = 32 * 1024 * 1024;

    /// Opens or creates the engine in its own filesystem directory, with the slot file next to it.
    ///
    /// Sled modifies damaged files when it opens them, and accepts any content as a log. So it is opened only if the slots are
    /// intact. Otherwise the engine is marked broken, and nothing is touched until a group is wiped.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        let beside = path.with_extension("durable");
        let mut slots = SlotFile::open(&beside).map_err(StoreError::Engine)?;
        let found = slots.read().map_err(StoreError::Engine)?;
        let found = durable::read(&found).map_err(|flaw| flaw.of_file(&beside))?;
        let used = is_used(path).map_err(StoreError::Engine)?;
        let sled = match (found, used) {
            (durable::Found::Whole(_), _) => open(path)?,
            (durable::Found::Nothing, false) => {
                begin(path, &mut slots).map_err(StoreError::Engine)?;
                open(path)?
            }
            (durable::Found::Nothing, true) if !slots.exists() => {
                Err(format!("{} is missing", beside.display()))
            }
            (durable::Found::Nothing | durable::Found::Damaged(_), _) => {
                Err(format!("{} is damaged", beside.display()))
            }
        };
        Ok(Self {
            path: path.into(),
            slots,
            sled,
        })
    }

    fn sled(&mut self) -> io::Result<&mut Sled> {
        self.sled
            .as_mut()
            .map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why.clone()))
    }
}

fn journal(path: &Path) -> PathBuf {
    path.with_extension("journal")
}

/// Removes the journal, which is meaningless without its sled database.
fn remove_journal(path: &Path) -> io::Result<()> {
    match fs::remove_file(journal(path)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Whether sled's filesystem directory has any files.
fn is_used(path: &Path) -> io::Result<bool> {
    match fs::read_dir(path) {
        Ok(mut entries) => Ok(entries.next().is_some()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Writes the initial slots. They are durable before sled creates its first file, so that a crash in between does not look like
/// data loss.
fn begin(path: &Path, slots: &mut SlotFile) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    remove_journal(path)?;
    let mut first = Durable::default();
    for _ in 0..2 {
        let (slot, record) = first.next_slot()?;
        slots.write(slot, &record)?;
        slots.sync()?;
    }
    Ok(())
}

/// Opens sled. The inner error means that it can't be read.
fn open(path: &Path) -> Result<Result<Sled, String>, StoreError> {
    match Sled::open(path) {
        Ok(sled) => Ok(Ok(sled)),
        Err(error) if is_damage(&error) => Ok(Err(error.to_string())),
        Err(error) => Err(StoreError::Engine(error)),
    }
}

impl Sled {
    fn open(path: &Path) -> io::Result<Self> {
        fs::create_dir_all(path)?;
        remove_unfinished(path)?;
        // Data that a killed process left in the page cache must be durable before sled writes and syncs a checkpoint of it.
        if let Ok(file) = File::open(path.join("db")) {
            file.sync_all()?;
        }
        let db = guard(|| {
            sled::Config::new()
                .path(path)
                .segment_size(SledEngine::SEGMENT)
                .cache_capacity(SledEngine::CACHE)
                .flush_every_ms(None)
                .open()
        })?;
        let file = File::open(path.join("db"))?;
        file.sync_all()?;
        File::open(path.join("conf"))?.sync_all()?;
        File::open(path)?.sync_all()?;
        if let Some(parent) = path.parent() {
            File::open(parent)?.sync_all()?;
        }
        let mut sled = Self {
            db,
            file,
            journal: Journal::create(&journal(path))?,
            pending: BTreeMap::new(),
        };
        for (tree, writes) in Journal::read(&journal(path))? {
            sled.add(tree, writes);
        }
        for (tree, writes) in std::mem::take(&mut sled.pending) {
            if !sled.is_ahead(tree, &writes)? {
                sled.pending.insert(tree, writes);
            }
        }
        sled.settle()?;
        sled.journal.begin(&journal(path))?;
        Ok(sled)
    }

    fn add(&mut self, tree: Tree, writes: Vec<Write>) {
        let pending = self.pending.entry(tree).or_default();
        for write in writes {
            match write {
                Write::Put(key, value) => pending.insert(key, Some(value)),
                Write::Delete(key) => pending.insert(key, None),
            };
        }
    }

    /// Whether sled has later batches of a tree than these.
    fn is_ahead(&self, tree: Tree, writes: &Pending) -> io::Result<bool> {
        let sequence = |record: &[u8]| {
            let tip = Tip::read(&Bytes::copy_from_slice(record));
            tip.ok().map(|tip| tip.sequence)
        };
        let key = layout::mark_key(TIP);
        let open = self.tree(tree)?;
        let stored = guard(|| open.get(&key))?;
        let written = writes.get(&key).and_then(|tip| sequence(tip.as_deref()?));
        Ok(stored.and_then(|tip| sequence(&tip)) > written)
    }

    /// Applies the pending writes to sled, syncs it, and resets the journal.
    fn settle(&mut self) -> io::Result<()> {
        if self.pending.is_empty() {
            return Ok(());
        }
        for (tree, writes) in &self.pending {
            let open = self.tree(*tree)?;
            let mut batch = sled::Batch::default();
            for (key, value) in writes {
                match value {
                    Some(value) => batch.insert(&key[..], &value[..]),
                    None => batch.remove(&key[..]),
                }
            }
            guard(|| open.apply_batch(batch))?;
        }
        // On Linux sled's flush only starts the write-out (sync_file_range), so sync the file as well.
        guard(|| self.db.flush())?;
        self.file.sync_data()?;
        self.pending.clear();
        self.journal.restart();
        Ok(())
    }

    /// Opens a tree for reading, after applying its pending writes.
    fn whole(&mut self, tree: Tree) -> io::Result<sled::Tree> {
        if self.pending.contains_key(&tree) {
            self.settle()?;
        }
        self.tree(tree)
    }

    fn tree(&self, tree: Tree) -> io::Result<sled::Tree> {
        guard(|| self.db.open_tree(tree.to_string()))
    }
}

impl Engine for SledEngine {
    fn scan(
        &mut self,
        tree: Tree,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()> {
        let mut pairs = self.sled()?.whole(tree)?.range(from..to);
        while let Some((key, value)) = guard(|| pairs.next().transpose())? {
            if !each(&key, &value) {
                break;
            }
        }
        Ok(())
    }

    fn get(&mut self, tree: Tree, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let tree = self.sled()?.whole(tree)?;
        let value = guard(|| tree.get(key))?;
        Ok(value.map(|value| value.to_vec()))
    }

    fn apply(&mut self, tree: Tree, writes: Vec<Write>) -> io::Result<()> {
        let sled = self.sled()?;
        sled.journal.push(tree, &writes);
        sled.add(tree, writes);
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        let Ok(sled) = &mut self.sled else {
            return self.slots.sync();
        };
        // Finish the slot's write first, so that the following sync covers it.
        self.slots.settle()?;
        // The journal is preallocated, but its contents must also fit into sled.
        if free(&self.path).is_ok_and(|free| free < Self::ROOM) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        if sled.journal.is_complete() {
            sled.journal.sync()
        } else {
            sled.settle()
        }
    }

    fn settle(&mut self) -> io::Result<()> {
        self.sled.as_mut().map_or(Ok(()), Sled::settle)
    }

    fn trees(&mut self) -> io::Result<Vec<Tree>> {
        let sled = self.sled()?;
        sled.settle()?;
        let names = sled.db.tree_names();
        let names = names
            .iter()
            .filter_map(|name| std::str::from_utf8(name).ok());
        Ok(names.filter_map(Tree::parse).collect())
    }

    fn drop_tree(&mut self, tree: Tree) -> io::Result<()> {
        let sled = self.sled()?;
        drop(sled.whole(tree)?);
        guard(|| sled.db.drop_tree(tree.to_string())).map(|_| ())
    }

    fn slots(&mut self) -> io::Result<[Bytes; 2]> {
        self.slots.read()
    }

    fn write_slot(&mut self, slot: usize, record: &[u8]) -> io::Result<()> {
        self.slots.write(slot, record)
    }

    fn probe(&mut self) -> io::Result<()> {
        if free(self.path.parent().unwrap_or(&self.path))? < SPACE_MIN {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let path = self.path.with_extension("probe");
        let written = File::create(&path).and_then(|mut file| {
            file.write_all(&[0; 4096])?;
            file.sync_all()
        });
        written.and(fs::remove_file(path))
    }

    fn broken(&self) -> Option<String> {
        self.sled.as_ref().err().cloned()
    }

    fn open_broken(&mut self) {
        if self.sled.is_err()
            && let Ok(sled) = Sled::open(&self.path)
        {
            self.sled = Ok(sled);
        }
    }

    fn restart(&mut self) -> io::Result<()> {
        self.sled = Err("it is being moved aside".into());
        let mut aside = self.path.with_extension("damaged");
        for number in 2_u32.. {
            if !aside.try_exists()? {
                break;
            }
            aside = self.path.with_extension(format!("damaged-{number}"));
        }
        remove_journal(&self.path)?;
        if is_used(&self.path)? {
            fs::rename(&self.path, &aside)?;
        }
        self.sled = Ok(Sled::open(&self.path)?);
        Ok(())
    }
}

/// A crash in the middle of sled's own checkpoint leaves a file behind that makes its open fail.
fn remove_unfinished(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        let path: PathBuf = entry?.path();
        let name = path
            .file_name()
            .and_then(|name| name.to_str())
            .unwrap_or_default();
        if name.starts_with("snap.") && name.ends_with(".generating") {
            fs::remove_file(&path)?;
        }
    }
    Ok(())
}

/// Calls sled; its panics become errors.
fn guard<T>(call: impl FnOnce() -> sled::Result<T>) -> io::Result<T> {
    match catch_unwind(AssertUnwindSafe(call)) {
        Ok(result) => result.map_err(plain),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
            let text = text.unwrap_or("it panicked");
            Err(io::Error::new(io::ErrorKind::InvalidData, text.to_owned()))
        }
    }
}

fn plain(error: sled::Error) -> io::Error {
    match error {
        sled::Error::Io(error) => error,
        damage @ sled::Error::Corruption { .. } => Unreadable(damage.to_string()).into(),
        sled::Error::Unsupported(why) => io::Error::new(io::ErrorKind::Unsupported, why),
        other => io::Error::new(io::ErrorKind::InvalidData, other),
    }
}

/// The free space on a path's file system, in bytes.
pub(crate) fn free(dir: &Path) -> io::Result<u64> {
    let space = rustix::fs::statvfs(dir)?;
    Ok(space.f_bavail.saturating_mul(space.f_frsize))
}
