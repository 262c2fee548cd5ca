//! The `Engine` trait: an ordered key-value map that survives a crash once synced.
//!
//! [`Engine`] has two implementations: the real disk in [`super::disk`], and the simulated one in [`super::memory`], which
//! loses unsynced writes.
//!
//! An engine also has two small slots, stored outside the map. The storage thread records each group's durable position in
//! them, to detect a map that has lost writes; see [`super::durable`].

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::io;

/// Persistent corruption in an engine: the next process could not read the data either.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Unreadable(pub(super) String);

impl Unreadable {
    /// Whether an engine's error is of this type.
    pub(super) fn is(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|inner| inner.is::<Self>())
    }
}

impl From<Unreadable> for io::Error {
    fn from(unreadable: Unreadable) -> Self {
        io::Error::new(io::ErrorKind::InvalidData, unreadable)
    }
}

/// The longest value that an engine must accept. Sled moves an item that takes a quarter of a segment into a file of its own,
/// which it never syncs. A leaf holds up to 17 values before it splits, and 17 * 8 KiB < 1 MiB / 4.
pub const VALUE_MAX: usize = 8 * 1024;

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Write {
    /// Sets a key.
    Put(
        #[serde(with = "serde_bytes")] Vec<u8>,
        #[serde(with = "serde_bytes")] Vec<u8>,
    ),
    /// Deletes a key.
    Delete(#[serde(with = "serde_bytes")] Vec<u8>),
}

/// The keyspace of one group. A wipe gives the group a new tree, so that even a stale page of the old one can't be mistaken for
/// its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Tree {
    /// The group's number.
    pub group: u16,
    /// Starts at 1, and increases with each wipe of the group on this node.
    pub epoch: u32,
}

impl fmt::Display for Tree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "group-{}-{}", self.group, self.epoch)
    }
}

impl Tree {
    /// The reverse of `Display`.
    pub fn parse(name: &str) -> Option<Tree> {
        let (group, epoch) = name.strip_prefix("group-")?.split_once('-')?;
        Some(Tree {
            group: group.parse().ok()?,
            epoch: epoch.parse().ok()?,
        })
    }
}

/// An ordered map per tree. It has one owner, the storage thread, and may block.
///
/// Errors of the kinds [`io::ErrorKind::InvalidData`] and [`io::ErrorKind::UnexpectedEof`] mean that the stored data is
/// damaged. All others mean that the disk is currently unusable.
pub trait Engine: Send + 'static {
    /// Visits all pairs with `from <= key < to` in order, until `each` returns false.
    fn scan(
        &mut self,
        tree: Tree,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()>;

    /// Reads one value.
    fn get(&mut self, tree: Tree, key: &[u8]) -> io::Result<Option<Vec<u8>>>;

    /// Applies writes atomically and in order. They are readable immediately, and durable after the next [`Engine::sync`]. A
    /// crash keeps a prefix of the unsynced batches.
    fn apply(&mut self, tree: Tree, writes: Vec<Write>) -> io::Result<()>;

    /// Makes all applied writes and the slots durable. After an error nothing more may be acknowledged: the kernel may have
    /// dropped the pages that it could not write.
    fn sync(&mut self) -> io::Result<()>;

    /// Moves durable writes from the journal to their final place. It is slower than a sync, so it runs after callers have been
    /// acknowledged.
    fn settle(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// All trees that were ever written to and have not been dropped.
    fn trees(&mut self) -> io::Result<Vec<Tree>>;

    /// Removes a tree. It may come back after a crash, until the next sync.
    fn drop_tree(&mut self, tree: Tree) -> io::Result<()>;

    /// Reads both slots. They are empty if they were never written.
    fn slots(&mut self) -> io::Result<[Bytes; 2]>;

    /// Replaces the content of one slot. A crash before the next [`Engine::sync`] may leave the old
    /// content, the new one, or neither; the other slot is not touched.
    fn write_slot(&mut self, slot: usize, record: &[u8]) -> io::Result<()>;

    /// Tests whether a new process could write here: there is room, and a write can be synced. It changes no stored data, and may be
    /// called after an error.
    fn probe(&mut self) -> io::Result<()> {
        self.sync()
    }

    /// The reason why the map is unreadable, if it is. The slots are usable either way.
    fn broken(&self) -> Option<String>;

    /// Tries to open a broken map, to read what is left. That may modify its files.
    fn open_broken(&mut self) {}

    /// Moves the map aside, even a damaged one, and starts with an empty one.
    fn restart(&mut self) -> io::Result<()>;
}
