//! A fair queue of the calls that wait for a free worker: round-robin among tenants, and among the users of each tenant
//! (C-QUE-1).
//!
//! It reads no clock.

use crate::admission::Eligible;
use crate::tunnel::CallKind;
use pontoon_proto::id::{TenantId, WorkerId};
use pontoon_raft::directory::command::Owner;
use pontoon_raft::directory::queue::{QUEUE_MAX, QUEUE_TENANT_MAX};
use std::collections::{BTreeMap, VecDeque};
use tokio::time::Instant;

pub(super) type User = (TenantId, Owner);

/// The properties of a call on which its turn and its worker depend.
#[derive(Clone, Debug)]
pub(super) struct QueuedCall {
    pub(super) user: User,
    pub(super) kind: CallKind,
    /// Calls with the same value prefer the same worker.
    pub(super) affinity: Option<u64>,
    /// For a retry, the worker at which the call has failed.
    pub(super) except: Option<WorkerId>,
    pub(super) eligible: Eligible,
}

/// Identifies a waiting call.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    user: User,
    number: u64,
}

#[derive(Debug)]
pub(super) struct Call<T> {
    pub(super) place: Place,
    pub(super) need: QueuedCall,
    pub(super) since: Instant,
    waiter: T,
}

/// The waiting calls of one user, by arrival.
pub(super) type Line<T> = BTreeMap<u64, Call<T>>;

#[derive(Debug)]
struct Tenant {
    /// Its users, in the order of their turns.
    owners: VecDeque<Owner>,
    calls: usize,
    /// The time of its last turn, or of the arrival of its first call.
    since: Instant,
}

/// The waiting calls of one version at one node.
#[derive(Debug)]
pub(super) struct Queue<T> {
    lines: BTreeMap<User, Line<T>>,
    tenants: BTreeMap<TenantId, Tenant>,
    turns: VecDeque<TenantId>,
    len: usize,
    last: u64,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self {
            lines: BTreeMap::new(),
            tenants: BTreeMap::new(),
            turns: VecDeque::new(),
            len: 0,
            last: 0,
        }
    }
}

impl<T> Queue<T> {
    /// Whether one more call may wait. The limits are those of sessions, plus `spare`. A full queue evicts the newest call of
    /// the user with the most calls, if that user has at least two more than this one.
    pub(super) fn make_room(&mut self, user: User, spare: usize) -> bool {
        let is_tenant_full = self.calls_of(user.0) >= QUEUE_TENANT_MAX as usize + spare;
        if !is_tenant_full && self.len < QUEUE_MAX as usize + spare {
            return true;
        }
        let rivals = self
            .lines
            .iter()
            .filter(|(other, _)| !is_tenant_full || other.0 == user.0);
        let longest = rivals.map(|(_, line)| line).max_by_key(|line| line.len());
        let last = longest
            .filter(|line| line.len() > self.len_of(user) + 1)
            .and_then(|line| line.values().next_back());
        last.map(|call| call.place)
            .and_then(|place| self.remove(place))
            .is_some()
    }

    pub(super) fn push(&mut self, need: QueuedCall, since: Instant, waiter: T) -> Place {
        self.last += 1;
        self.len += 1;
        let user @ (id, owner) = need.user;
        let number = self.last;
        let tenant = self.tenants.entry(id).or_insert_with(|| {
            self.turns.push_back(id);
            Tenant {
                owners: VecDeque::new(),
                calls: 0,
                since,
            }
        });
        tenant.calls += 1;
        let line = self.lines.entry(user).or_insert_with(|| {
            tenant.owners.push_back(owner);
            Line::new()
        });
        let place = Place { user, number };
        line.insert(
            number,
            Call {
                place,
                need,
                since,
                waiter,
            },
        );
        place
    }

    /// The users with their lines, in the order of their turns. Each has the time of its tenant's last turn.
    pub(super) fn in_turn(&self) -> impl Iterator<Item = (User, &Line<T>, Instant)> {
        let tenants = self
            .turns
            .iter()
            .filter_map(|id| self.tenants.get_key_value(id));
        tenants.flat_map(move |(id, tenant)| {
            let users = tenant.owners.iter().map(move |owner| (*id, *owner));
            users.filter_map(move |user| Some((user, self.lines.get(&user)?, tenant.since)))
        })
    }

    /// Removes a call that is served, and moves its user and its tenant to the back.
    pub(super) fn serve(&mut self, place: Place, now: Instant) -> Option<T> {
        let (id, owner) = place.user;
        let waiter = self.remove(place)?;
        if let Some(tenant) = self.tenants.get_mut(&id) {
            tenant.since = now;
            if take(&mut tenant.owners, &owner) {
                tenant.owners.push_back(owner);
            }
            take(&mut self.turns, &id);
            self.turns.push_back(id);
        }
        Some(waiter)
    }

    pub(super) fn remove(&mut self, Place { user, number }: Place) -> Option<T> {
        let line = self.lines.get_mut(&user)?;
        let tenant = self.tenants.get_mut(&user.0)?;
        let call = line.remove(&number)?;
        self.len -= 1;
        tenant.calls -= 1;
        if line.is_empty() {
            self.lines.remove(&user);
            take(&mut tenant.owners, &user.1);
        }
        if tenant.calls == 0 {
            self.tenants.remove(&user.0);
            take(&mut self.turns, &user.0);
        }
        Some(call.waiter)
    }

    /// An upper bound of the number of calls that will have been served once one more of this user is.
    pub(super) fn ahead_of(&self, user: User) -> usize {
        let in_turns = |own: usize, others: usize, parties: usize| own + others.min(own * parties);
        let of_user = self.len_of(user);
        let of_tenant = self.calls_of(user.0);
        let users = self
            .tenants
            .get(&user.0)
            .map_or(0, |tenant| tenant.owners.len());
        let in_tenant = in_turns(
            of_user + 1,
            of_tenant - of_user,
            users - usize::from(of_user > 0),
        );
        in_turns(
            in_tenant,
            self.len - of_tenant,
            self.tenants.len() - usize::from(of_tenant > 0),
        )
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn len_of(&self, user: User) -> usize {
        self.lines.get(&user).map_or(0, Line::len)
    }

    fn calls_of(&self, tenant: TenantId) -> usize {
        self.tenants.get(&tenant).map_or(0, |tenant| tenant.calls)
    }
}

/// Removes an item, which is usually the first. Returns whether it was there.
fn take<I: PartialEq>(turns: &mut VecDeque<I>, item: &I) -> bool {
    let at = turns.iter().position(|other| other == item);
    at.and_then(|at| turns.remove(at)).is_some()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use pontoon_net::clock;

    pub(in crate::balance) fn need(tenant: u8, owner: u8) -> QueuedCall {
        QueuedCall {
            user: (TenantId::from_random([tenant; 16]), Owner([owner; 16])),
            kind: CallKind::Plain,
            affinity: None,
            except: None,
            eligible: Eligible::All,
        }
    }

    fn pop<T>(queue: &mut Queue<T>) -> Option<T> {
        let place = queue.in_turn().next()?.1.values().next()?.place;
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
            queue.push(need(tenant, owner), now, call);
        }
        let leaves = queue.push(need(3, 1), now, "d1");
        assert_eq!(
            [queue.remove(leaves), queue.remove(leaves)],
            [Some("d1"), None]
        );
        let ahead = [(1, 1), (1, 3), (9, 1)]
            .map(|(tenant, owner)| queue.ahead_of(need(tenant, owner).user));
        assert_eq!(ahead, [7, 5, 3]);
        let served: Vec<_> = std::iter::from_fn(|| pop(&mut queue)).collect();
        assert_eq!(served, ["a1", "c1", "b1", "c2", "a2", "a3"]);
        assert_eq!(
            (queue.len(), queue.turns.len(), queue.lines.len()),
            (0, 0, 0)
        );
    }

    #[test]
    fn c_any_6_a_full_queue_rejects_the_user_with_the_most_calls() {
        let mut queue = Queue::default();
        let now = clock::now();
        let mut fill = |need: QueuedCall| {
            std::iter::from_fn(|| {
                queue
                    .make_room(need.user, 0)
                    .then(|| queue.push(need.clone(), now, ()))
            })
            .count()
        };
        assert_eq!([1, 2].map(|owner| fill(need(0, owner))), [1_000, 500]);
        assert!((1..10).all(|tenant| fill(need(tenant, 1)) == 1_000));
        assert_eq!(fill(need(10, 1)), 900);
        let lengths =
            [(0, 1), (0, 2), (1, 1)].map(|(tenant, owner)| queue.len_of(need(tenant, owner).user));
        assert_eq!((lengths, queue.len()), ([500, 500, 900], 10_000));
        assert!(
            queue.make_room(need(1, 1).user, 1),
            "a call for a free slot only waits for its credit"
        );
    }
}
