//! Which keys were used lately, so that operators see which ones nobody needs.

use parking_lot::Mutex;
use pontoon_proto::id::KeyId;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Number of keys that are recognized without the lock: 32 KiB. Of two keys that share a place each takes it from the other,
/// and then a call costs a lock more.
const PLACES: usize = 4096;

/// The keys that were used since somebody asked.
#[derive(Debug)]
pub struct KeyUses {
    /// The last key of each place, by half of its id.
    last: Box<[AtomicU64]>,
    used: Mutex<BTreeSet<KeyId>>,
}

impl Default for KeyUses {
    fn default() -> Self {
        Self {
            last: (0..PLACES).map(|_| AtomicU64::new(0)).collect(),
            used: Mutex::default(),
        }
    }
}

impl KeyUses {
    /// Notes a use. For a key that is in use all the time this is one read of memory that nobody writes.
    pub fn note(&self, key: KeyId) {
        let half = key.0.as_u64_pair().1;
        let last = &self.last[half as usize % PLACES];
        if last.load(Relaxed) == half {
            return;
        }
        let mut used = self.used.lock();
        used.insert(key);
        last.store(half, Relaxed);
    }

    /// The keys that were used since the last time; from now on uses are noted anew.
    pub fn take(&self) -> BTreeSet<KeyId> {
        let mut used = self.used.lock();
        for last in &self.last {
            last.store(0, Relaxed);
        }
        std::mem::take(&mut *used)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_taken_once_for_all_its_uses_and_again_after_its_next() {
        let uses = KeyUses::default();
        // The last two share a place.
        let keys = [1, 2, 2 + PLACES as u64].map(|half| {
            let id = (7_u128 << 64) | u128::from(half);
            KeyId(uuid::Uuid::from_u128(id))
        });
        for key in keys.iter().cycle().take(9) {
            uses.note(*key);
        }
        assert_eq!(uses.take(), BTreeSet::from(keys));
        assert!(uses.take().is_empty());
        uses.note(keys[0]);
        assert_eq!(uses.take(), BTreeSet::from([keys[0]]));
    }
}
