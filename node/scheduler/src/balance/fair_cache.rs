//! A size-limited map that all users share. At its limit, it evicts the least recently written entry of the user with the most.

use super::queue::User;
use std::collections::{BTreeMap, BTreeSet};

/// The number of entries: about 2 MiB.
const ENTRIES_MAX: usize = 16_384;

/// Each key must belong to one user.
#[derive(Debug)]
pub(super) struct FairCache<K, V> {
    /// Each value, with the number of its write.
    values: BTreeMap<K, (V, u64)>,
    /// The keys by user and by that number.
    by_age: BTreeMap<(User, u64), K>,
    counts: BTreeMap<User, usize>,
    by_count: BTreeSet<(usize, User)>,
    last_write: u64,
}

impl<K, V> Default for FairCache<K, V> {
    fn default() -> Self {
        Self {
            values: BTreeMap::new(),
            by_age: BTreeMap::new(),
            counts: BTreeMap::new(),
            by_count: BTreeSet::new(),
            last_write: 0,
        }
    }
}

impl<K: Copy + Ord, V: Copy> FairCache<K, V> {
    pub(super) fn get(&self, key: K) -> Option<V> {
        self.values.get(&key).map(|(value, _)| *value)
    }

    pub(super) fn insert(&mut self, user: User, key: K, value: V) {
        self.last_write += 1;
        let old = self.values.insert(key, (value, self.last_write));
        self.by_age.insert((user, self.last_write), key);
        if old
            .and_then(|(_, write)| self.by_age.remove(&(user, write)))
            .is_none()
        {
            self.count(user, 1);
        }
        if self.by_age.len() > ENTRIES_MAX
            && let Some(&(_, most)) = self.by_count.last()
            && let Some((&oldest, &key)) = self.by_age.range((most, 0)..).next()
        {
            self.by_age.remove(&oldest);
            self.values.remove(&key);
            self.count(most, -1);
        }
    }

    fn count(&mut self, user: User, change: isize) {
        let before = self.counts.remove(&user).unwrap_or(0);
        self.by_count.remove(&(before, user));
        let after = before.saturating_add_signed(change);
        if after > 0 {
            self.counts.insert(user, after);
            self.by_count.insert((after, user));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::queue::tests::user;
    use super::*;

    /// Proves C-ANY-9b.
    #[test]
    fn c_any_9_flood_of_one_user_evicts_only_that_users_oldest_entries() {
        let mut all = FairCache::default();
        all.insert(user(1, 1), 0, ());
        for key in 2..2 * ENTRIES_MAX {
            all.insert(user(1, 2), key, ());
            all.insert(user(1, 2), 1, ());
        }
        assert_eq!(
            [0, 1, 2].map(|key| all.get(key)),
            [Some(()), Some(()), None]
        );
        assert_eq!(
            [all.values.len(), all.by_age.len(), all.by_count.len()],
            [ENTRIES_MAX, ENTRIES_MAX, 2]
        );
    }
}
