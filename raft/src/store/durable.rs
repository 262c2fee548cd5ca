//! Detects lost writes, by recording how far each group's log is durable (H-33).
//!
//! Sled truncates its own log at the first bad record, so a damaged log merely looks short. But a replica that has lost a vote
//! or an acknowledged entry must not vote again. Two records reveal the loss:
//!
//! * The **tip** is in the group's tree, and is updated atomically with every batch. It has a sequence number and checksums
//!   over all entries and marks, so it reveals a stale or lost page.
//! * [`Durable`] is in a slot outside the engine, and has the tips as of the last sync. An engine whose tip is behind it has
//!   lost a batch that may have been acknowledged, votes included.
//!
//! A slot is written after its batch was synced, so it is never ahead. It is durable before the next batch is acknowledged, so
//! it is at most one batch behind. The last batch before a crash is therefore undecidable: if it is damaged and its slot did
//! not reach the disk, it may never have been complete. The two slots alternate, so a torn write leaves the previous one, which
//! is one more batch behind.

use super::error::StoreError;
use crate::codec::{self, Corrupt, HEADER, MAGIC, Role, VERSION};
use crate::maps::SortedMap;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::io;
use std::path::Path;

/// The position and checksums of a group's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tip {
    /// Number of batches that were applied to the tree.
    pub(crate) sequence: u64,
    /// Index of the first entry that is not purged.
    pub(crate) first: u64,
    /// Index of the next entry.
    pub(crate) next: u64,
    /// The chain before `first`.
    pub(crate) base: u32,
    /// The chain after the last entry.
    pub(crate) chain: u32,
    /// The checksum over all marks but this one.
    pub(crate) marks: u32,
}

impl std::fmt::Display for Tip {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "batch {}, entries {}..{}, checksums {:08x}/{:08x}/{:08x}",
            self.sequence, self.first, self.next, self.base, self.chain, self.marks
        )
    }
}

impl Tip {
    /// Encodes the tip as a framed record.
    pub(crate) fn record(&self) -> Result<Bytes, Corrupt> {
        codec::frame(Role::Tip, 0, self.sequence, &codec::encode(self)?)
    }

    /// Decodes a framed tip.
    pub(crate) fn read(record: &Bytes) -> Result<Tip, Corrupt> {
        codec::decode(&codec::unframe(Role::Tip, 0, record)?.1)
    }
}

/// The durable position of one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Known {
    /// The epoch of its current tree.
    pub(crate) epoch: u32,
    /// That tree's tip as of the last sync.
    pub(crate) tip: Tip,
}

/// The content of a slot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Durable {
    /// Incremented for every slot write. Its lowest bit selects the slot.
    generation: u64,
    /// Whether this record was ever lost. If so, a group that it does not list counts as lost too.
    pub(crate) lost: bool,
    /// By group number.
    pub(crate) groups: SortedMap<u16, Known>,
}

impl Durable {
    /// The number of slots that are durable for certain: the last one may not be yet.
    pub(crate) fn written(&self) -> u64 {
        self.generation.saturating_sub(1)
    }

    /// The number of slots that were written before this record was read. After a power loss that is still at least what the
    /// previous process has reported as [`Durable::written`].
    pub(crate) fn found(&self) -> u64 {
        self.generation
    }

    /// Returns the next slot to write, and its record.
    pub(crate) fn next_slot(&mut self) -> io::Result<(usize, Bytes)> {
        self.generation += 1;
        let body = codec::encode(&(self.lost, &self.groups)).map_err(io::Error::other)?;
        let record = codec::frame(Role::Durable, 0, self.generation, &body);
        Ok((
            (self.generation & 1) as usize,
            record.map_err(io::Error::other)?,
        ))
    }
}

/// The result of reading the slots.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Found {
    /// Nothing was ever written.
    Nothing,
    /// The newest record.
    Whole(Durable),
    /// Neither slot has a valid record.
    Damaged(Corrupt),
}

/// The reason why the slot file must not be modified.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum IncompatibleSlots {
    /// See [`StoreError::Future`].
    Future(u8),
    /// See [`StoreError::Foreign`].
    Foreign,
}

impl IncompatibleSlots {
    /// Converts this to an error about the file at `path`.
    pub(crate) fn of_file(self, path: &Path) -> StoreError {
        let path = path.display().to_string();
        match self {
            IncompatibleSlots::Future(version) => StoreError::Future {
                what: path,
                version,
            },
            IncompatibleSlots::Foreign => StoreError::Foreign { path },
        }
    }
}

/// Reads both slots.
pub(crate) fn read(slots: &[Bytes; 2]) -> Result<Found, IncompatibleSlots> {
    let is_empty = |slot: &Bytes| slot.iter().all(|byte| *byte == 0);
    if slots.iter().all(is_empty) {
        return Ok(Found::Nothing);
    }
    if !slots.iter().any(|slot| slot.starts_with(&MAGIC)) {
        return Err(IncompatibleSlots::Foreign);
    }
    let [zero, one] = slots.each_ref().map(read_one);
    for slot in [&zero, &one] {
        match slot {
            Err(Corrupt::Version(version)) if *version > VERSION => {
                return Err(IncompatibleSlots::Future(*version));
            }
            _ => {}
        }
    }
    Ok(match (zero, one) {
        (Ok(zero), Ok(one)) if zero.generation > one.generation => Found::Whole(zero),
        (_, Ok(one)) => Found::Whole(one),
        (Ok(zero), Err(_)) => Found::Whole(zero),
        (Err(why), Err(_)) => Found::Damaged(why),
    })
}

/// Reads one slot. Bytes after the record are left over from an older, longer one.
fn read_one(slot: &Bytes) -> Result<Durable, Corrupt> {
    let header = codec::Header::read(slot)?;
    let end = (HEADER + header.len).min(slot.len());
    let (generation, body) = codec::unframe(Role::Durable, 0, &slot.slice(..end))?;
    let (lost, groups) = codec::decode(&body)?;
    Ok(Durable {
        generation,
        lost,
        groups,
    })
}

/// The checksum chain over a log: each entry's value covers it and all before it.
///
/// The values of all live entries are kept, 4 bytes each, so that a truncation finds the one before
/// it and a purge the new base: 100 KiB for the 25,000 entries that a log has at most between two
/// snapshots.
#[derive(Clone, Debug, Default)]
pub(crate) struct Chain {
    first: u64,
    base: u32,
    values: VecDeque<u32>,
}

impl Chain {
    /// The chain of an empty log that begins at `first`.
    pub(crate) fn new(first: u64, base: u32) -> Chain {
        Chain {
            first,
            base,
            values: VecDeque::new(),
        }
    }

    /// Index of the first entry, or of the next one if the log is empty.
    pub(crate) fn first(&self) -> u64 {
        self.first
    }

    /// Index of the next entry.
    pub(crate) fn next(&self) -> u64 {
        self.first + self.values.len() as u64
    }

    /// Adds the next framed entry. Only its header is hashed, which has its index and the checksum of its body.
    pub(crate) fn push(&mut self, record: &[u8]) {
        let header = &record[..HEADER.min(record.len())];
        self.values
            .push_back(crc32c::crc32c_append(self.last(), header));
    }

    /// Removes the entries from this index on.
    pub(crate) fn truncate(&mut self, from: u64) {
        self.values
            .truncate(from.saturating_sub(self.first) as usize);
    }

    /// Removes the entries up to this index. Returns whether that changed anything.
    pub(crate) fn purge(&mut self, upto: u64) -> bool {
        if upto < self.first {
            return false;
        }
        let count = (upto - self.first + 1).min(self.values.len() as u64) as usize;
        if let Some(base) = self.values.drain(..count).next_back() {
            self.base = base;
        }
        self.first = upto + 1;
        true
    }

    /// The value after the last entry.
    pub(crate) fn last(&self) -> u32 {
        self.values.back().copied().unwrap_or(self.base)
    }

    /// The tip, without its sequence and marks.
    pub(crate) fn tip(&self) -> Tip {
        Tip {
            first: self.first,
            next: self.next(),
            base: self.base,
            chain: self.last(),
            ..Tip::default()
        }
    }
}
