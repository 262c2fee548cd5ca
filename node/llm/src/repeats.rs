//! Sums the texts of a response, and counts repeated text once (C-USR-4). Pure.
//!
//! A stream may send each piece of its output once, repeat all its output so far in each event, or close with events that repeat
//! whole items. So this keeps two sums, neither of which counts much twice, and takes the larger one.

use std::collections::BTreeMap;

/// The number of bytes by which a text is recognized. A shorter one is always a piece.
pub(super) const START: usize = 16;

/// The maximum number of remembered texts, at about 100 bytes each. Beyond that, they are forgotten.
const REMEMBERED_MAX: usize = 1_024;

/// A piece weighs at most this many times the mean of the earlier ones, and [`PIECE_MARGIN`] more.
const PIECE_FACTOR: u64 = 4;
const PIECE_MARGIN: u64 = 400;

/// A text that equals an earlier one is a repetition if it weighs more than this, or has another key.
const EQUAL_PIECE_MAX: u64 = 10_000;

/// The weights of a response's texts, in hundredths of a token.
#[derive(Clone, Debug, Default)]
pub(super) struct Output {
    /// The sum of the pieces: texts of the stream's usual size that extend no earlier one.
    pieces: u64,
    piece_count: u64,
    /// The sum of the longest weights in `seen`.
    wholes: u64,
    /// The texts by their start, and by their position among those with that start in one event.
    seen: BTreeMap<([u8; START], u32), Seen>,
    /// The number of the current event's texts with each start.
    in_event: BTreeMap<[u8; START], u32>,
}

#[derive(Clone, Copy, Debug)]
struct Seen {
    first_key: u64,
    first_weight: u64,
    longest: u64,
}

impl Output {
    /// Adds a text of the current event. `key` identifies the key whose value it is.
    pub(super) fn add(&mut self, key: u64, start: Option<[u8; START]>, weight: u64) {
        if weight > 0 && start.is_none_or(|start| self.add_whole(key, start, weight)) {
            self.pieces += weight;
            self.piece_count += 1;
        }
    }

    /// Returns whether the text may also be a piece.
    fn add_whole(&mut self, key: u64, start: [u8; START], weight: u64) -> bool {
        if self.seen.len() >= REMEMBERED_MAX {
            self.seen.clear();
            self.in_event.clear();
        }
        let position = self.in_event.entry(start).or_default();
        *position += 1;
        let seen = self.seen.entry((start, *position)).or_insert(Seen {
            first_key: key,
            first_weight: weight,
            longest: 0,
        });
        let is_repeated = seen.longest > 0
            && (weight > seen.first_weight.min(EQUAL_PIECE_MAX) || key != seen.first_key);
        self.wholes += weight.saturating_sub(seen.longest);
        seen.longest = weight.max(seen.longest);
        let mean = self.pieces.checked_div(self.piece_count);
        !is_repeated && mean.is_none_or(|mean| weight <= PIECE_FACTOR * mean + PIECE_MARGIN)
    }

    /// The texts of one event never repeat each other: they are the outputs of a batch, which may begin alike.
    pub(super) fn end_event(&mut self) {
        self.in_event.clear();
    }

    pub(super) fn total(&self) -> u64 {
        self.pieces.max(self.wholes)
    }
}
