//! Keeps the newest entries of one kind, each with its time.

use parking_lot::{Mutex, MutexGuard};
use pontoon_net::clock;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The number of entries of each kind that are kept regardless of age.
pub(super) const KEPT: usize = 1_000;

/// How long the entries beyond [`KEPT`] are kept.
const KEPT_FOR: Duration = Duration::from_secs(3600);

/// The number of entries after which a query lets a waiting writer in.
const SCANNED_MAX: usize = 512;

/// The newest entries of one kind, oldest first.
#[derive(Debug)]
pub(super) struct Ring<T> {
    capacity: usize,
    /// The number of entries that were dropped. It changes only under the lock.
    dropped: AtomicUsize,
    all: Mutex<VecDeque<(Instant, T)>>,
}

impl<T> Ring<T> {
    pub(super) fn new(capacity: usize) -> Self {
        let all = Mutex::default();
        Self {
            capacity,
            dropped: AtomicUsize::new(0),
            all,
        }
    }

    pub(super) fn push(&self, entry: T) {
        self.push_at(clock::now(), entry);
    }

    /// Adds an entry of an earlier process, which is this old. Older ones must come first.
    pub(super) fn restore(&self, ago_ms: u64, entry: T) {
        self.push_at(before(ago_ms), entry);
    }

    fn push_at(&self, now: Instant, entry: T) {
        let mut all = self.lock();
        // Two per push, so that the ring shrinks after a busy hour.
        for _ in 0..2 {
            let old = all.front().is_some_and(|(at, _)| *at + KEPT_FOR < now);
            if all.len() >= self.capacity || (old && all.len() >= KEPT) {
                all.pop_front();
                self.dropped.fetch_add(1, Ordering::Relaxed);
            }
        }
        // A ring buffer eventually writes to all of its capacity, so doubling it would double the resident memory.
        let len = all.len();
        let fitting = (len + len / 16 + 16).min(self.capacity);
        if len == all.capacity() {
            all.reserve_exact(fitting - len);
        } else if all.capacity() > 2 * fitting {
            all.shrink_to(fitting);
        }
        all.push_back((now, entry));
    }

    /// The newest `limit` matching entries. `to_proto` also gets the age of each in milliseconds.
    pub(super) fn newest<M>(
        &self,
        limit: usize,
        matches: impl Fn(&T) -> bool,
        to_proto: impl Fn(&T, u64) -> M,
    ) -> Vec<M> {
        let mut found = Vec::new();
        let mut all = self.lock();
        // The number of the next entry, plus one.
        let mut next = self.dropped.load(Ordering::Relaxed) + all.len();
        while found.len() < limit
            && let Some((at, one)) = next
                .checked_sub(self.dropped.load(Ordering::Relaxed) + 1)
                .and_then(|index| all.get(index))
        {
            found.extend(matches(one).then(|| to_proto(one, ago_ms(*at))));
            next -= 1;
            if next.is_multiple_of(SCANNED_MAX) {
                MutexGuard::bump(&mut all);
            }
        }
        found
    }

    /// Whether this entry was pushed within this time.
    pub(super) fn contains_recent(&self, entry: &T, within: Duration) -> bool
    where
        T: PartialEq,
    {
        let now = clock::now();
        let all = self.lock();
        let mut recent = all.iter().rev().take_while(|(at, _)| *at + within > now);
        recent.any(|(_, one)| one == entry)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, VecDeque<(Instant, T)>> {
        self.all.lock()
    }
}

pub(super) fn ago_ms(at: Instant) -> u64 {
    at.elapsed().as_millis() as u64
}

pub(super) fn before(ago_ms: u64) -> Instant {
    let now = clock::now();
    now.checked_sub(Duration::from_millis(ago_ms))
        .unwrap_or(now)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEPT_MAX: usize = 100_000;

    /// Proves O-WHY-1b.
    #[tokio::test(start_paused = true)]
    async fn o_why_1_a_thousand_are_kept_and_more_of_them_for_an_hour() {
        let ring = Ring::new(KEPT_MAX);
        let push = |count| (0..count).for_each(|_| ring.push(()));
        push(3 * KEPT);
        tokio::time::advance(KEPT_FOR / 2).await;
        push(KEPT);
        assert_eq!(ring.lock().len(), 4 * KEPT);
        tokio::time::advance(KEPT_FOR / 2 + Duration::from_secs(1)).await;
        push(3 * KEPT);
        // The first are gone, and those of half an hour ago are there.
        assert_eq!(ring.lock().len(), 4 * KEPT);
        push(KEPT_MAX);
        assert_eq!(ring.lock().len(), KEPT_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn ring_allocation_follows_its_length() {
        let ring = Ring::new(KEPT_MAX);
        let push = |count| (0..count).for_each(|_| ring.push(()));
        push(70_000);
        assert!(ring.lock().capacity() < 75_000);
        push(KEPT_MAX);
        assert_eq!(ring.lock().capacity(), KEPT_MAX);
        // A trickle after a busy hour.
        for _ in 0..KEPT_MAX / 100 {
            tokio::time::advance(KEPT_FOR + Duration::from_secs(1)).await;
            push(100);
        }
        assert!(ring.lock().capacity() < 3 * KEPT);
    }
}
