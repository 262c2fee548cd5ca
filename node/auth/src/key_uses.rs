//! Records which API keys were used recently, so that operators can find unused ones.

use parking_lot::Mutex;
use pontoon_proto::id::KeyId;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The number of entries in the lock-free cache of recorded keys: 32 KiB. Two keys that map to the same entry evict each
/// other, which costs their calls one more lock.
const CACHE_ENTRIES: usize = 4096;

/// The keys that were used since the last `take`.
#[derive(Debug)]
pub struct KeyUses {
    /// The lock-free cache: 64 bits of the id of the last key that mapped to each entry.
    last: Box<[AtomicU64]>,
    used: Mutex<BTreeSet<KeyId>>,
}

impl Default for KeyUses {
    fn default() -> Self {
        Self {
            last: (0..CACHE_ENTRIES).map(|_| AtomicU64::new(0)).collect(),
            used: Mutex::default(),
        }
    }
}

impl KeyUses {
    /// Records a use. For a key that is in constant use, this is one uncontended atomic load.
    pub fn note(&self, key: KeyId) {
        let half = key.0.as_u64_pair().1;
        let last = &self.last[half as usize % CACHE_ENTRIES];
        if last.load(Relaxed) == half {
            return;
        }
        let mut used = self.used.lock();
        used.insert(key);
        last.store(half, Relaxed);
    }

    /// Returns and clears the keys that were used since the last call.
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
    fn take_returns_each_used_key_once() {
        let uses = KeyUses::default();
        // The last two map to the same cache entry.
        let keys = [1, 2, 2 + CACHE_ENTRIES as u64].map(|half| {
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
