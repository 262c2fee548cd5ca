//! A fair queue of the stateless calls or the new sessions that wait at this node (C-QUE-1). It reads no clock.
//!
//! Each set of workers has its own turns: round-robin among tenants, and among the users of each tenant. So a call that is served
//! by other workers costs no turn. The sets take turns too, because they may overlap.

use pontoon_proto::id::TenantId;
use pontoon_raft::directory::command::Owner;
use pontoon_raft::directory::queue::{QUEUE_MAX, QUEUE_TENANT_MAX};
use std::collections::{BTreeMap, VecDeque};
use tokio::time::Instant;

pub(crate) type User = (TenantId, Owner);

/// Identifies a waiting call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Place {
    set: u64,
    pub user: User,
    number: u64,
}

#[derive(Debug)]
pub(crate) struct Call<T> {
    pub place: Place,
    pub since: Instant,
    pub(crate) item: T,
}

/// The calls of one user that wait for one set of workers, by arrival.
pub(crate) type UserQueue<T> = BTreeMap<u64, Call<T>>;

/// A map whose entries take turns.
#[derive(Debug)]
struct RoundRobin<K, V> {
    order: VecDeque<K>,
    entries: BTreeMap<K, V>,
}

impl<K: Copy + Ord, V> RoundRobin<K, V> {
    fn new() -> Self {
        Self {
            order: VecDeque::new(),
            entries: BTreeMap::new(),
        }
    }

    /// A new entry gets the last turn.
    fn entry(&mut self, key: K, new: impl FnOnce() -> V) -> &mut V {
        self.entries.entry(key).or_insert_with(|| {
            self.order.push_back(key);
            new()
        })
    }

    fn iter(&self) -> impl Iterator<Item = (K, &V)> {
        self.order
            .iter()
            .filter_map(|key| Some((*key, self.entries.get(key)?)))
    }

    /// Removes an entry that `is_empty`, or moves one that `has_had_turn` to the back. It is usually the first.
    fn update(&mut self, key: K, is_empty: bool, has_had_turn: bool) {
        if is_empty || has_had_turn {
            let at = self.order.iter().position(|other| *other == key);
            at.and_then(|at| self.order.remove(at));
        }
        if is_empty {
            self.entries.remove(&key);
        } else if has_had_turn {
            self.order.push_back(key);
        }
    }
}

#[derive(Debug)]
struct Tenant<T> {
    lines: RoundRobin<Owner, UserQueue<T>>,
    /// The time of its last turn, or of the arrival of its first call.
    since: Instant,
}

/// The waiting calls of one version at one node.
#[derive(Debug)]
pub(crate) struct Queue<T> {
    sets: RoundRobin<u64, RoundRobin<TenantId, Tenant<T>>>,
    of_tenant: BTreeMap<TenantId, usize>,
    of_user: BTreeMap<User, usize>,
    len: usize,
    last: u64,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self {
            sets: RoundRobin::new(),
            of_tenant: BTreeMap::new(),
            of_user: BTreeMap::new(),
            len: 0,
            last: 0,
        }
    }
}

impl<T> Queue<T> {
    /// Whether one more call may wait. The limits are those of a directory's queue, plus `spare`. A full queue drops the newest call
    /// of the user with the most calls, if that user has at least two more than this one.
    pub(crate) fn make_room(&mut self, user: User, spare: usize) -> bool {
        let is_tenant_full = self
            .of_tenant
            .get(&user.0)
            .is_some_and(|calls| *calls >= QUEUE_TENANT_MAX as usize + spare);
        if !is_tenant_full && self.len < QUEUE_MAX as usize + spare {
            return true;
        }
        let rivals = self
            .of_user
            .iter()
            .filter(|(other, _)| !is_tenant_full || other.0 == user.0);
        let most = rivals
            .max_by_key(|(_, calls)| **calls)
            .filter(|(_, calls)| **calls > self.len_of(user) + 1);
        let newest = most.and_then(|((tenant, owner), _)| {
            let lines = self
                .sets
                .entries
                .values()
                .filter_map(|set| set.entries.get(tenant)?.lines.entries.get(owner));
            let last = lines.filter_map(|line| line.values().next_back());
            last.map(|call| call.place).max_by_key(|place| place.number)
        });
        newest.and_then(|place| self.remove(place)).is_some()
    }

    /// `set` identifies the workers for which the call competes.
    pub(crate) fn push(&mut self, set: u64, user: User, since: Instant, item: T) -> Place {
        self.last += 1;
        self.len += 1;
        *self.of_tenant.entry(user.0).or_default() += 1;
        *self.of_user.entry(user).or_default() += 1;
        let place = Place {
            set,
            user,
            number: self.last,
        };
        let tenant = self
            .sets
            .entry(set, RoundRobin::new)
            .entry(user.0, || Tenant {
                lines: RoundRobin::new(),
                since,
            });
        let line = tenant.lines.entry(user.1, UserQueue::new);
        line.insert(place.number, Call { place, since, item });
        place
    }

    /// The lines with their users, in the order of their turns. Each has the time of its tenant's last turn.
    pub(crate) fn in_turn(&self) -> impl Iterator<Item = (User, &UserQueue<T>, Instant)> {
        let tenants = self.sets.iter().flat_map(|(_, tenants)| tenants.iter());
        tenants.flat_map(|(id, tenant)| {
            tenant
                .lines
                .iter()
                .map(move |(owner, line)| ((id, owner), line, tenant.since))
        })
    }

    /// Removes a call that is served, and moves its user, its tenant and its set to the back.
    pub(crate) fn serve(&mut self, place: Place, now: Instant) -> Option<T> {
        self.take(place, Some(now))
    }

    pub(crate) fn remove(&mut self, place: Place) -> Option<T> {
        self.take(place, None)
    }

    fn take(&mut self, Place { set, user, number }: Place, turn: Option<Instant>) -> Option<T> {
        let tenants = self.sets.entries.get_mut(&set)?;
        let tenant = tenants.entries.get_mut(&user.0)?;
        let line = tenant.lines.entries.get_mut(&user.1)?;
        let call = line.remove(&number)?;
        let is_empty = line.is_empty();
        tenant.lines.update(user.1, is_empty, turn.is_some());
        tenant.since = turn.unwrap_or(tenant.since);
        let is_empty = tenant.lines.entries.is_empty();
        tenants.update(user.0, is_empty, turn.is_some());
        let is_empty = tenants.entries.is_empty();
        self.sets.update(set, is_empty, turn.is_some());
        self.len -= 1;
        decrement(&mut self.of_tenant, user.0);
        decrement(&mut self.of_user, user);
        Some(call.item)
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn len_of(&self, user: User) -> usize {
        self.of_user.get(&user).copied().unwrap_or(0)
    }
}

/// Lowers a count, and removes it at 0.
pub(crate) fn decrement<K: Ord>(counts: &mut BTreeMap<K, usize>, key: K) {
    match counts.get_mut(&key) {
        Some(count @ 2..) => *count -= 1,
        _ => drop(counts.remove(&key)),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use pontoon_net::clock;

    pub(in crate::balance) fn user(tenant: u8, owner: u8) -> User {
        (TenantId::from_random([tenant; 16]), Owner([owner; 16]))
    }

    /// Serves the first call whose name passes.
    fn pop(queue: &mut Queue<&'static str>, passes: fn(&str) -> bool) -> Option<&'static str> {
        let mut calls = queue
            .in_turn()
            .filter_map(|(_, line, _)| line.values().next());
        let place = calls.find(|call| passes(call.item))?.place;
        drop(calls);
        queue.serve(place, clock::now())
    }

    #[test]
    fn c_que_1_tenants_take_turns_and_so_do_the_users_of_each() {
        let mut queue = Queue::default();
        let now = clock::now();
        for (tenant, owner, call) in [
            (1, 1, "a1"),
            (1, 1, "a2"),
            (1, 1, "a3"),
            (1, 2, "b1"),
            (2, 1, "c1"),
            (2, 1, "c2"),
        ] {
            queue.push(0, user(tenant, owner), now, call);
        }
        let leaves = queue.push(0, user(3, 1), now, "d1");
        assert_eq!(
            [queue.remove(leaves), queue.remove(leaves)],
            [Some("d1"), None]
        );
        let served: Vec<_> = std::iter::from_fn(|| pop(&mut queue, |_| true)).collect();
        assert_eq!(served, ["a1", "c1", "b1", "c2", "a2", "a3"]);
        assert_eq!(
            (queue.len(), queue.sets.order.len(), queue.of_user.len()),
            (0, 0, 0)
        );
    }

    #[test]
    fn c_sch_4_call_at_other_workers_costs_no_turn() {
        let mut queue = Queue::default();
        for (set, owner, call) in [(1, 1, "chat 1"), (1, 2, "chat 2"), (2, 1, "embedding")] {
            queue.push(set, user(1, owner), clock::now(), call);
        }
        assert!(pop(&mut queue, |call| call == "embedding").is_some());
        assert_eq!(pop(&mut queue, |_| true), Some("chat 1"));
    }

    /// Proves C-ANY-6b.
    #[test]
    fn c_any_6_a_full_queue_rejects_the_user_with_the_most_calls() {
        let mut queue = Queue::default();
        let now = clock::now();
        let mut fill = |user| {
            let push = |call: u64| {
                queue
                    .make_room(user, 0)
                    .then(|| queue.push(call % 3, user, now, ()))
            };
            (0..).map_while(push).count()
        };
        assert_eq!([1, 2].map(|owner| fill(user(0, owner))), [1_000, 500]);
        assert!((1..10).all(|tenant| fill(user(tenant, 1)) == 1_000));
        assert_eq!(fill(user(10, 1)), 900);
        let lengths =
            [(0, 1), (0, 2), (1, 1)].map(|(tenant, owner)| queue.len_of(user(tenant, owner)));
        assert_eq!((lengths, queue.len()), ([500, 500, 900], 10_000));
        assert!(
            queue.make_room(user(1, 1), 1),
            "a call for a free slot only waits for its credit"
        );
    }
}
