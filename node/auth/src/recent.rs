//! A size-limited cache of expensive results. It approximates LRU eviction with two generations of entries.

use std::collections::BTreeMap;
use std::mem;

/// The cache key: a SHA-256 of the request.
pub type Hash = [u8; 32];

/// A cache of the most recently used values. It retains at least half of its size, and at most all of it.
pub struct Recent<V> {
    young: BTreeMap<Hash, V>,
    /// The previous generation, which is dropped when `young` is full.
    old: BTreeMap<Hash, V>,
    half: usize,
}

impl<V> Recent<V> {
    /// A cache of at most `size` values.
    pub fn new(size: usize) -> Self {
        Self {
            young: BTreeMap::new(),
            old: BTreeMap::new(),
            half: size / 2,
        }
    }

    /// Returns a cached value, and marks it as recently used.
    pub fn get(&mut self, key: &Hash) -> Option<&V> {
        if let Some(value) = self.old.remove(key) {
            self.put(*key, value);
        }
        self.young.get(key)
    }

    /// Inserts or replaces a value.
    pub fn put(&mut self, key: Hash, value: V) {
        if self.young.len() >= self.half && !self.young.contains_key(&key) {
            self.old = mem::take(&mut self.young);
        }
        self.old.remove(&key);
        self.young.insert(key, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_is_limited_and_recently_used_entries_stay() {
        let mut recent = Recent::new(8);
        for number in 0..100_u8 {
            recent.put([number; 32], number);
            assert_eq!(recent.get(&[0; 32]), Some(&0), "{number}");
            assert!(recent.young.len() + recent.old.len() <= 8);
        }
        assert_eq!(recent.get(&[99; 32]), Some(&99));
        assert_eq!(recent.get(&[50; 32]), None);
        recent.put([99; 32], 1);
        assert_eq!(recent.get(&[99; 32]), Some(&1));
    }
}
