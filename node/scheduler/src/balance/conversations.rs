//! Remembers which workers have a prompt in their cache, as far as this node knows: the last worker of each conversation (C-ANY-9), and
//! the workers that have received the start of a long prompt (C-ANY-14).

use super::fair_cache::FairCache;
use super::queue::{User, decrement};
use super::rank::{Cached, Order, mix};
use pontoon_llm::Prefixes;
use pontoon_proto::id::WorkerId;
use std::collections::BTreeMap;
use std::num::NonZero;

/// A history of this many bytes is worth waiting behind one more call.
const BYTES_PER_CALL: u32 = 16 << 10;

const SLACK_MAX: u32 = 3;

/// The slack of a worker whose prompt cache has `cached_bytes` of a request.
fn slack_for(cached_bytes: u32) -> u32 {
    (cached_bytes / BYTES_PER_CALL).min(SLACK_MAX)
}

/// The conversation of a call. A completion is treated like a first turn that has no second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Conversation {
    /// The same at all nodes, and different for each user.
    pub(super) key: u64,
    /// The hash of its user and its model.
    scope: u64,
    prefixes: Prefixes,
    kind: PromptKind,
}

/// The place of a request in its conversation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PromptKind {
    /// A chat without output of the model.
    FirstTurn,
    /// A chat with earlier output of the model.
    LaterTurn {
        /// The size of its prompt.
        bytes: u32,
        /// Whether the client has named the conversation.
        has_cache_key: bool,
    },
    /// A prompt without messages.
    Completion,
}

impl Conversation {
    /// `model` and `start` are the hashes of the model and of the conversation's start.
    pub fn new(
        (tenant, owner): User,
        [model, start]: [u32; 2],
        kind: PromptKind,
        prefixes: Prefixes,
    ) -> Self {
        let user = tenant.0.as_u128() ^ u128::from_be_bytes(owner.0);
        let parts = [(user >> 64) as u64, user as u64, model.into()];
        let scope = parts.into_iter().fold(0, |key, part| mix(key ^ part));
        Self {
            key: mix(scope ^ u64::from(start)),
            scope,
            prefixes,
            kind,
        }
    }

    /// The number of calls by which its worker may be busier than the least busy one.
    fn slack(self) -> u32 {
        match self.kind {
            PromptKind::LaterTurn {
                bytes,
                has_cache_key,
            } => slack_for(bytes).max(has_cache_key.into()),
            PromptKind::FirstTurn | PromptKind::Completion => 0,
        }
    }

    fn is_completion(self) -> bool {
        self.kind == PromptKind::Completion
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

/// A call that [`Conversations`] counts as in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Begun {
    /// The key of its conversation, or those of a completion's prefixes.
    keys: [Option<NonZero<u64>>; 4],
    /// Its worker is one that was remembered for it.
    pub(super) is_remembered: bool,
}

/// The conversations of one version.
#[derive(Debug, Default)]
pub(super) struct Conversations {
    workers: FairCache<u64, WorkerId>,
    /// The key of each prefix, with each worker that has received it. Chats have the first map and completions the second, so
    /// that a batch job displaces no chat.
    prefixes: [FairCache<(u64, WorkerId), ()>; 2],
    /// The number of calls in flight for each key of a conversation, or of a completion's prefix.
    in_flight: BTreeMap<u64, usize>,
}

impl Conversations {
    /// `open` are the workers that take calls, sorted.
    pub(super) fn order(
        &self,
        conversation: Conversation,
        open: impl Iterator<Item = WorkerId> + Clone,
    ) -> Order {
        let key = conversation.key;
        Order::Conversation {
            key,
            last: self.workers.get(key),
            // Concurrent calls with one key are not turns of one conversation, and would all queue at its worker.
            slack: if self.in_flight.contains_key(&key) {
                0
            } else {
                conversation.slack()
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
        if matches!(conversation.kind, PromptKind::LaterTurn { .. }) {
            return None;
        }
        conversation.prefix_keys().find_map(|(bytes, key)| {
            let workers = Vec::from_iter(
                open.clone()
                    .filter(|id| self.has_prefix(conversation, key, *id)),
            );
            // Concurrent completions with one prefix are a batch, which finishes sooner if each worker reads that prefix once.
            let slack = if self.in_flight.contains_key(&key) {
                0
            } else {
                slack_for(bytes)
            };
            (!workers.is_empty()).then_some(Cached { workers, slack })
        })
    }

    fn has_prefix(&self, conversation: Conversation, key: u64, worker: WorkerId) -> bool {
        self.prefixes[usize::from(conversation.is_completion())]
            .get((key, worker))
            .is_some()
    }

    /// Records a call. `is_forced` is whether it has preferred another worker.
    pub(super) fn begin(
        &mut self,
        user: User,
        conversation: Conversation,
        worker: WorkerId,
        is_forced: bool,
    ) -> Begun {
        let prefix_keys = || conversation.prefix_keys().map(|(_, key)| key);
        let mut keys = [None; 4];
        let is_remembered = if conversation.is_completion() {
            keys.iter_mut()
                .zip(prefix_keys())
                .for_each(|(place, key)| *place = NonZero::new(key));
            prefix_keys().any(|key| self.has_prefix(conversation, key, worker))
        } else {
            keys[0] = NonZero::new(conversation.key);
            let last = self.workers.get(conversation.key);
            if !is_forced {
                self.workers.insert(user, conversation.key, worker);
            }
            last == Some(worker)
        };
        for key in prefix_keys() {
            self.prefixes[usize::from(conversation.is_completion())].insert(
                user,
                (key, worker),
                (),
            );
        }
        for key in keys.into_iter().flatten() {
            *self.in_flight.entry(key.get()).or_default() += 1;
        }
        Begun {
            keys,
            is_remembered,
        }
    }

    pub(super) fn end(&mut self, call: Begun) {
        for key in call.keys.into_iter().flatten() {
            decrement(&mut self.in_flight, key.get());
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
                PromptKind::LaterTurn {
                    bytes: kib << 10,
                    has_cache_key,
                },
            )
            .slack()
        };
        assert_eq!(
            [
                slack(15, false),
                slack(1, true),
                slack(32, false),
                slack(999, true),
                of(1, PromptKind::FirstTurn).slack()
            ],
            [0, 1, 2, 3, 0]
        );
        assert_ne!(
            of(1, PromptKind::FirstTurn).key,
            of(2, PromptKind::FirstTurn).key
        );
    }
}
