//! Maps a group's Raft log to keys and values of the storage engine. Splits entries into pieces for writing; on reading,
//! reassembles them and detects gaps and corruption.
//!
//! ```text
//! 0 name                 a mark (a small named record): vote, purged, committed, tip
//! 1 index(8) part(2)     a piece of the framed record of that entry, big endian
//! ```
//!
//! Records are split into pieces, because the engine moves long values into files that it never syncs.

use super::engine::{Engine, Tree, VALUE_MAX, Write};
use crate::codec::{self, Corrupt, HEADER, Header, Role};
use bytes::Bytes;
use std::io;

/// The lower bound of entry keys, and the upper bound of mark keys.
pub(super) const ENTRIES: [u8; 1] = [1];

/// The upper bound of entry keys.
pub(super) const END: [u8; 1] = [2];

/// Greater than any possible key.
pub(super) const BEYOND: [u8; 16] = [0xff; 16];

pub(super) fn mark_key(name: u8) -> Vec<u8> {
    vec![0, name]
}

pub(super) fn entry_key(index: u64, part: u16) -> Vec<u8> {
    let mut key = Vec::with_capacity(11);
    key.push(1);
    key.extend_from_slice(&index.to_be_bytes());
    key.extend_from_slice(&part.to_be_bytes());
    key
}

fn index_of(key: &[u8]) -> Option<(u64, u16)> {
    let rest = key.strip_prefix(&ENTRIES)?;
    let (index, part) = rest.split_first_chunk::<8>()?;
    Some((
        u64::from_be_bytes(*index),
        u16::from_be_bytes(part.try_into().ok()?),
    ))
}

/// The index of the entry that begins with this key.
pub(super) fn begins(key: &[u8]) -> Option<u64> {
    index_of(key).and_then(|(index, part)| (part == 0).then_some(index))
}

/// Adds the writes of one record. A truncation always precedes an overwrite, so no piece of a longer old record can remain.
pub(super) fn put(writes: &mut Vec<Write>, index: u64, record: &Bytes) {
    for (part, piece) in record.chunks(VALUE_MAX).enumerate() {
        writes.push(Write::Put(entry_key(index, part as u16), piece.to_vec()));
    }
}

/// An error from reading a log's entries.
#[derive(Debug, thiserror::Error)]
pub(super) enum EntryReadError {
    /// A record is invalid.
    #[error("entry {index} is invalid: {why}")]
    Record {
        /// The entry's index.
        index: u64,
        /// The decoding error.
        why: Corrupt,
    },
    /// A key is missing or unexpected.
    #[error("entry {index}: {why}")]
    Order {
        /// The entry's index.
        index: u64,
        /// A description of the problem.
        why: String,
    },
    /// The engine failed.
    #[error("{error}")]
    Engine {
        /// The index of the first entry that was not read.
        index: u64,
        /// The engine's error.
        error: io::Error,
    },
}

/// Visits the entries with `from <= index < to`, which must have no gap, until `each` returns false. Returns the index after
/// the last one.
pub(super) fn entries(
    engine: &mut dyn Engine,
    tree: Tree,
    from: u64,
    to: Option<u64>,
    each: &mut dyn FnMut(u64, Bytes) -> bool,
) -> Result<u64, EntryReadError> {
    let mut joiner = Joiner::default();
    let mut next = from;
    let mut flaw = None;
    let mut more = true;
    let mut piece = |key: &[u8], value: &[u8]| {
        match joiner.take(key, value) {
            Ok(None) => {}
            Ok(Some((index, record))) if index == next => {
                next += 1;
                more = each(index, record);
            }
            Ok(Some((index, _))) => {
                let why = format!("it is missing; the next one is {index}");
                flaw = Some(EntryReadError::Order { index: next, why });
            }
            Err(found) => flaw = Some(found),
        }
        more && flaw.is_none()
    };
    let end = to.map_or(END.to_vec(), |to| entry_key(to, 0));
    let scanned = engine.scan(tree, &entry_key(from, 0), &end, &mut piece);
    if let Some(flaw) = flaw {
        return Err(flaw);
    }
    scanned.map_err(|error| EntryReadError::Engine { index: next, error })?;
    if more && joiner.want > 0 {
        let why = "its end is missing".into();
        return Err(EntryReadError::Order {
            index: joiner.index,
            why,
        });
    }
    Ok(next)
}

/// Reassembles records from their pieces, in order.
#[derive(Default)]
struct Joiner {
    index: u64,
    parts: u16,
    bytes: Vec<u8>,
    want: usize,
}

impl Joiner {
    /// Takes the next piece; returns a record when it is complete.
    fn take(&mut self, key: &[u8], value: &[u8]) -> Result<Option<(u64, Bytes)>, EntryReadError> {
        let Some((index, part)) = index_of(key) else {
            let why = format!("an unknown key {key:02x?}");
            return Err(EntryReadError::Order {
                index: self.index,
                why,
            });
        };
        if self.want == 0 {
            let header =
                Header::read(value).map_err(|why| EntryReadError::Record { index, why })?;
            self.want = HEADER + header.len;
            self.index = index;
            self.parts = 0;
        }
        if (index, part) != (self.index, self.parts) {
            let why = format!("chunk {} is missing", self.parts);
            return Err(EntryReadError::Order {
                index: self.index,
                why,
            });
        }
        self.parts += 1;
        self.bytes.extend_from_slice(value);
        if self.bytes.len() < self.want {
            return Ok(None);
        }
        self.want = 0;
        let record = Bytes::from(std::mem::take(&mut self.bytes));
        codec::unframe_at(Role::Entry, 0, index, &record)
            .map_err(|why| EntryReadError::Record { index, why })?;
        Ok(Some((index, record)))
    }
}
