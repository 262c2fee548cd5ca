//! A bounded memory of answers that were dear: it forgets what nobody has asked for lately.

use std::collections::BTreeMap;
use std::mem;

/// SHA-256 of what was asked.
pub(crate) type Hash = [u8; 32];

/// Remembers the values that were asked for last: at least half of its size, at most all of it.
pub(crate) struct Recent<V> {
    young: BTreeMap<Hash, V>,
    /// What was young before; it goes when the young ones are too many.
    old: BTreeMap<Hash, V>,
    half: usize,
}

impl<V> Recent<V> {
    /// A memory of at most `size` values.
    pub(crate) fn new(size: usize) -> Self {
        Self {
            young: BTreeMap::new(),
            old: BTreeMap::new(),
            half: size / 2,
        }
    }

    /// What is known, if anything is.
    pub(crate) fn get(&mut self, key: &Hash) -> Option<&V> {
        if let Some(value) = self.old.remove(key) {
            self.put(*key, value);
        }
        self.young.get(key)
    }

    /// Remembers a value, in place of any that was known.
    pub(crate) fn put(&mut self, key: Hash, value: V) {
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
    fn it_is_bounded_and_keeps_what_is_asked_for() {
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
