//! Remembers the last worker of each conversation at this node, because that worker has its history in its prompt cache (C-ANY-9).

use super::queue::{User, decrement};
use super::rank::{Order, mix};
use pontoon_proto::id::WorkerId;
use std::collections::{BTreeMap, BTreeSet};

/// The number of conversations that are remembered for one version: about 2 MiB.
const REMEMBERED_MAX: usize = 16_384;

/// A history of this many bytes is worth waiting behind one more call.
const BYTES_PER_CALL: u32 = 16 << 10;

const SLACK_MAX: u32 = 3;

/// The conversation of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Conversation {
    /// The same at all nodes, and different for each user.
    pub(super) key: u64,
    /// The number of calls by which its worker may be busier than the least busy one.
    slack: u32,
}

/// A request that has earlier output of the model.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LaterTurn {
    pub(crate) bytes: u32,
    pub(crate) has_cache_key: bool,
}

impl Conversation {
    /// `hashes` are those of the model and of the conversation's start.
    pub(crate) fn new((tenant, owner): User, hashes: [u32; 2], turn: Option<LaterTurn>) -> Self {
        let user = tenant.0.as_u128() ^ u128::from_be_bytes(owner.0);
        let parts = [
            (user >> 64) as u64,
            user as u64,
            hashes[0].into(),
            hashes[1].into(),
        ];
        Self {
            key: parts.into_iter().fold(0, |key, part| mix(key ^ part)),
            slack: turn.map_or(0, |turn| {
                (turn.bytes / BYTES_PER_CALL).clamp(turn.has_cache_key.into(), SLACK_MAX)
            }),
        }
    }
}

/// The conversations of one version.
#[derive(Debug, Default)]
pub(super) struct Conversations {
    /// The worker of each key, and the number of its last call.
    workers: BTreeMap<u64, (WorkerId, u64)>,
    /// The keys by user and by the number of their last call.
    by_age: BTreeMap<(User, u64), u64>,
    counts: BTreeMap<User, usize>,
    by_count: BTreeSet<(usize, User)>,
    last_call: u64,
    /// The number of calls in flight for each key.
    in_flight: BTreeMap<u64, usize>,
}

impl Conversations {
    pub(super) fn order(&self, Conversation { key, slack }: Conversation) -> Order {
        Order::Conversation {
            key,
            last: self.worker(key),
            // Concurrent calls with one key are not turns of one conversation, and would all queue at its worker.
            slack: if self.in_flight.contains_key(&key) {
                0
            } else {
                slack
            },
        }
    }

    pub(super) fn worker(&self, key: u64) -> Option<WorkerId> {
        self.workers.get(&key).map(|(worker, _)| *worker)
    }

    pub(super) fn begin(&mut self, key: u64) {
        *self.in_flight.entry(key).or_default() += 1;
    }

    pub(super) fn end(&mut self, key: u64) {
        decrement(&mut self.in_flight, key);
    }

    /// At the limit, this evicts the oldest entry of the user with the most.
    pub(super) fn remember(&mut self, user: User, key: u64, worker: WorkerId) {
        self.last_call += 1;
        let old = self.workers.insert(key, (worker, self.last_call));
        self.by_age.insert((user, self.last_call), key);
        if old
            .and_then(|(_, call)| self.by_age.remove(&(user, call)))
            .is_none()
        {
            self.count(user, 1);
        }
        if self.by_age.len() > REMEMBERED_MAX
            && let Some(&(_, most)) = self.by_count.last()
            && let Some((&oldest, &key)) = self.by_age.range((most, 0)..).next()
        {
            self.by_age.remove(&oldest);
            self.workers.remove(&key);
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

    #[test]
    fn c_any_9_flood_of_one_user_evicts_only_that_users_oldest_conversations() {
        let worker = WorkerId::from_random([1; 16]);
        let mut all = Conversations::default();
        all.remember(user(1, 1), 0, worker);
        for key in 2..2 * REMEMBERED_MAX as u64 {
            all.remember(user(1, 2), key, worker);
            all.remember(user(1, 2), 1, worker);
        }
        assert_eq!(
            [0, 1, 2].map(|key| all.worker(key)),
            [Some(worker), Some(worker), None]
        );
        assert_eq!(
            [all.workers.len(), all.by_age.len(), all.by_count.len()],
            [REMEMBERED_MAX, REMEMBERED_MAX, 2]
        );
    }

    #[test]
    fn c_any_9_slack_follows_the_size_of_a_later_turn() {
        let of = |owner, turn| Conversation::new(user(1, owner), [7, 8], turn);
        let slack = |kib: u32, has_cache_key| {
            of(
                1,
                Some(LaterTurn {
                    bytes: kib << 10,
                    has_cache_key,
                }),
            )
            .slack
        };
        assert_eq!(
            [
                slack(15, false),
                slack(1, true),
                slack(32, false),
                slack(999, true),
                of(1, None).slack
            ],
            [0, 1, 2, 3, 0]
        );
        assert_ne!(of(1, None).key, of(2, None).key);
    }
}
