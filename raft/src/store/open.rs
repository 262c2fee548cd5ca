//! The storage thread's state of one open Raft log: turns appends, truncations and purges into pending engine writes, and
//! maintains the log's *tip*, its position and checksums.

use super::durable::{Chain, Tip};
use super::engine::{Tree, Write};
use super::layout;
use super::log::{PURGED, TIP};
use crate::maps::SortedMap;
use bytes::Bytes;
use std::io;

/// One open log.
pub(super) struct OpenLog {
    pub(super) tree: Tree,
    sequence: u64,
    chain: Chain,
    marks: SortedMap<u8, Bytes>,
    /// Writes that have not been applied to the engine yet.
    pending: Vec<Write>,
    /// Marks that are written with the next sync.
    lazy: SortedMap<u8, Bytes>,
}

impl OpenLog {
    /// Creates the state of a recovered log.
    pub(super) fn new(
        tree: Tree,
        sequence: u64,
        chain: Chain,
        marks: SortedMap<u8, Bytes>,
    ) -> OpenLog {
        OpenLog {
            tree,
            sequence,
            chain,
            marks,
            pending: Vec::new(),
            lazy: SortedMap::default(),
        }
    }

    /// The log's tip, including pending writes.
    pub(super) fn tip(&self) -> Tip {
        let mut marks = 0;
        for (name, record) in self.marks.iter() {
            marks = crc32c::crc32c_append(crc32c::crc32c_append(marks, &[*name]), record);
        }
        Tip {
            sequence: self.sequence,
            marks,
            ..self.chain.tip()
        }
    }

    /// Number of batches that were applied to the engine.
    pub(super) fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Index of the first entry that is not purged.
    pub(super) fn first(&self) -> u64 {
        self.chain.first()
    }

    /// Index of the next entry.
    pub(super) fn next(&self) -> u64 {
        self.chain.next()
    }

    /// Adds the next entry. Fails if it would leave a gap or replace an entry.
    pub(super) fn append(&mut self, index: u64, record: &Bytes) -> io::Result<()> {
        if index != self.chain.next() {
            let next = self.chain.next();
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("entry {index} can't be appended: the next one is {next}"),
            ));
        }
        self.chain.push(record);
        layout::put(&mut self.pending, index, record);
        Ok(())
    }

    pub(super) fn mark(&mut self, name: u8, record: Bytes) {
        // An earlier lazy mark must not overwrite this one.
        self.lazy.remove(&name);
        let write = Write::Put(layout::mark_key(name), record.to_vec());
        self.pending.push(write);
        self.marks.insert(name, record);
    }

    pub(super) fn mark_lazily(&mut self, name: u8, record: Bytes) {
        self.lazy.insert(name, record);
    }

    /// Moves the lazy marks into the pending writes.
    pub(super) fn fold(&mut self) {
        for (name, record) in std::mem::take(&mut self.lazy) {
            self.mark(name, record);
        }
    }

    /// Sets the purge mark. Returns whether it has advanced.
    pub(super) fn purge(&mut self, upto: u64, mark: Bytes) -> bool {
        let is_news = self.chain.purge(upto);
        if is_news {
            self.mark(PURGED, mark);
        }
        is_news
    }

    /// Removes the entries from an index on; `deletes` removes their keys.
    pub(super) fn truncate(&mut self, from: u64, deletes: Vec<Write>) {
        self.chain.truncate(from);
        self.pending.extend(deletes);
    }

    /// Takes the pending writes and the new tip, which must be applied atomically.
    pub(super) fn seal(&mut self) -> io::Result<Option<Vec<Write>>> {
        if self.pending.is_empty() {
            return Ok(None);
        }
        self.sequence += 1;
        let tip = self.tip().record().map_err(io::Error::other)?;
        let mut writes = std::mem::take(&mut self.pending);
        writes.push(Write::Put(layout::mark_key(TIP), tip.to_vec()));
        Ok(Some(writes))
    }
}
