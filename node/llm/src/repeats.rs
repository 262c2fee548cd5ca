//! Sums the texts of a response, and counts repeated text once (C-USR-4). Pure.
//!
//! A stream may send each piece of its output once, repeat all its output so far in each event, or close with events that repeat
//! whole items. So this keeps two sums, neither of which counts much twice, and takes the larger one.

use std::collections::BTreeMap;

/// The number of bytes by which a text is recognized. A shorter one is always a piece.
pub(super) const START: usize = 16;

/// The maximum number of remembered texts, at about 50 bytes each. Beyond that, they are forgotten.
const REMEMBERED_MAX: usize = 1_024;

/// A piece weighs at most this many times the mean of the earlier ones, and [`PIECE_MARGIN`] more.
const PIECE_FACTOR: u64 = 4;
const PIECE_MARGIN: u64 = 400;

/// The weights of a response's texts, in hundredths of a token.
#[derive(Clone, Debug, Default)]
pub(super) struct Output {
    /// The sum of the pieces: texts of the stream's usual size that extend no earlier one.
    pieces: u64,
    piece_count: u64,
    /// The sum of the longest text with each start.
    wholes: u64,
    /// For each start, the weights of the first text and of the longest.
    by_start: BTreeMap<[u8; START], (u64, u64)>,
}

impl Output {
    pub(super) fn add(&mut self, start: Option<[u8; START]>, weight: u64) {
        if weight == 0 {
            return;
        }
        if let Some(start) = start {
            if self.by_start.len() >= REMEMBERED_MAX && !self.by_start.contains_key(&start) {
                self.by_start.clear();
            }
            let (first, longest) = self.by_start.entry(start).or_insert((weight, 0));
            self.wholes += weight.saturating_sub(*longest);
            *longest = weight.max(*longest);
            let mean = self.pieces.checked_div(self.piece_count);
            if weight > *first
                || mean.is_some_and(|mean| weight > PIECE_FACTOR * mean + PIECE_MARGIN)
            {
                return;
            }
        }
        self.pieces += weight;
        self.piece_count += 1;
    }

    pub(super) fn total(&self) -> u64 {
        self.pieces.max(self.wholes)
    }
}
