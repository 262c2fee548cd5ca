//! Remembers which workers have a prompt in their cache, as far as this node knows: the last worker of each conversation (C-ANY-9), and
//! the workers that have received the start of a long prompt (C-ANY-14).

use super::fair_cache::FairCache;
use super::queue::{User, decrement};
use super::rank::{Cached, Order, mix};
use pontoon_llm::Prefixes;
use pontoon_proto::id::WorkerId;
use std::collections::BTreeMap;

/// A history of this many bytes is worth waiting behind one more call.
const BYTES_PER_CALL: u32 = 16 << 10;

const SLACK_MAX: u32 = 3;

/// The slack of a worker whose prompt cache has `cached_bytes` of a request.
fn slack_for(cached_bytes: u32) -> u32 {
    (cached_bytes / BYTES_PER_CALL).min(SLACK_MAX)
}

/// The conversation of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Conversation {
    /// The same at all nodes, and different for each user.
    pub(super) key: u64,
    /// The number of calls by which its worker may be busier than the least busy one.
    slack: u32,
    /// The hash of its user and its model.
    scope: u64,
    prefixes: Prefixes,
    is_first_turn: bool,
}

/// A request that has earlier output of the model.
#[derive(Clone, Copy, Debug)]
pub struct LaterTurn {
    /// The size of its prompt.
    pub bytes: u32,
    /// Whether the client has named the conversation.
    pub has_cache_key: bool,
}

impl Conversation {
    /// `model` and `start` are the hashes of the model and of the conversation's start.
    pub fn new(
        (tenant, owner): User,
        [model, start]: [u32; 2],
        turn: Option<LaterTurn>,
        prefixes: Prefixes,
    ) -> Self {
        let user = tenant.0.as_u128() ^ u128::from_be_bytes(owner.0);
        let parts = [(user >> 64) as u64, user as u64, model.into()];
        let scope = parts.into_iter().fold(0, |key, part| mix(key ^ part));
        Self {
            key: mix(scope ^ u64::from(start)),
            scope,
            prefixes,
            is_first_turn: turn.is_none(),
            slack: turn.map_or(0, |turn| {
                slack_for(turn.bytes).max(turn.has_cache_key.into())
            }),
        }
    }

    /// The size and the key of each prefix, the longest first.
    fn prefix_keys(self) -> impl Iterator<Item = (u32, u64)> {
        self.prefixes.longest_first().map(move |(bytes, hash)| {
            (
                bytes,
                mix(self.scope ^ (u64::from(bytes) << 32 | u64::from(hash))),
            )
        })
    }
}

/// The conversations of one version.
#[derive(Debug, Default)]
pub(super) struct Conversations {
    workers: FairCache<u64, WorkerId>,
    /// The key of each prefix, with each worker that has received it.
    prefixes: FairCache<(u64, WorkerId), ()>,
    /// The number of calls in flight for each key.
    in_flight: BTreeMap<u64, usize>,
}

impl Conversations {
    /// `open` are the workers that take calls, sorted.
    pub(super) fn order(
        &self,
        conversation: Conversation,
        open: impl Iterator<Item = WorkerId> + Clone,
    ) -> Order {
        let Conversation { key, slack, .. } = conversation;
        Order::Conversation {
            key,
            last: self.worker(key),
            // Concurrent calls with one key are not turns of one conversation, and would all queue at its worker.
            slack: if self.in_flight.contains_key(&key) {
                0
            } else {
                slack
            },
            cached: self.longest_match(conversation, open).unwrap_or_default(),
        }
    }

    /// Later turns follow their conversation instead: agents share long prefixes, but only one worker has the history.
    fn longest_match(
        &self,
        conversation: Conversation,
        open: impl Iterator<Item = WorkerId> + Clone,
    ) -> Option<Cached> {
        let mut keys = conversation
            .prefix_keys()
            .filter(|_| conversation.is_first_turn);
        keys.find_map(|(bytes, key)| {
            let workers = Vec::from_iter(
                open.clone()
                    .filter(|id| self.prefixes.get((key, *id)).is_some()),
            );
            (!workers.is_empty()).then(|| Cached {
                workers,
                slack: slack_for(bytes),
            })
        })
    }

    pub(super) fn worker(&self, key: u64) -> Option<WorkerId> {
        self.workers.get(key)
    }

    pub(super) fn begin(&mut self, key: u64) {
        *self.in_flight.entry(key).or_default() += 1;
    }

    pub(super) fn end(&mut self, key: u64) {
        decrement(&mut self.in_flight, key);
    }

    pub(super) fn remember(&mut self, user: User, key: u64, worker: WorkerId) {
        self.workers.insert(user, key, worker);
    }

    pub(super) fn remember_prefixes(
        &mut self,
        user: User,
        conversation: Conversation,
        worker: WorkerId,
    ) {
        for (_, key) in conversation.prefix_keys() {
            self.prefixes.insert(user, (key, worker), ());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::queue::tests::user;
    use super::*;

    /// Proves C-ANY-9b.
    #[test]
    fn c_any_9_slack_follows_the_size_of_a_later_turn() {
        let of = |owner, turn| Conversation::new(user(1, owner), [7, 8], turn, Prefixes::default());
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
