//! Counts each user's calls in flight, to enforce the per-user limit of a stateless version (C-QUE-2). Calls at this node count
//! exactly, those at others as last reported.
//!
//! Nodes report how long a user has waited for the limit, so that they take turns ([`slots_ceded`]).

use super::queue::User;
use pontoon_health::slots_ceded;
use std::collections::BTreeMap;
use tokio::time::Instant;

#[derive(Debug, Default)]
pub(super) struct Shares {
    pub(super) limit: Option<u32>,
    /// The users with calls here, in flight or waiting.
    held: BTreeMap<User, Held>,
}

/// A user's state at the other nodes.
#[derive(Debug, Default)]
pub(super) struct RemoteUsage {
    pub(super) calls: u32,
    /// For each node at which the user waits for the limit, since when.
    pub(super) waits: Vec<Instant>,
}

#[derive(Debug, Default)]
struct Held {
    here: u32,
    /// The calls at other nodes, and the slots that are left to them.
    elsewhere: u32,
    /// Since when calls have waited here without one beginning.
    waits_since: Option<Instant>,
    /// Since when they have waited for the limit. Only this time is reported, because a call that waits for a worker has no use for
    /// the slots that other nodes cede.
    limited_since: Option<Instant>,
}

impl Held {
    fn set_elsewhere(&mut self, elsewhere: &RemoteUsage, now: Instant) {
        let ahead = slots_ceded(&elsewhere.waits, self.waits_since, now);
        self.elsewhere = elsewhere.calls.saturating_add(ahead as u32);
    }
}

impl Shares {
    /// The number of further calls that a user may begin.
    pub(super) fn room(&self, user: User) -> usize {
        self.limit.map_or(usize::MAX, |limit| {
            let held = self
                .held
                .get(&user)
                .map_or(0, |held| held.here.saturating_add(held.elsewhere));
            limit.saturating_sub(held) as usize
        })
    }

    /// Counts a call. Returns its user if there is a limit.
    pub(super) fn take(&mut self, user: User, now: Instant) -> Option<User> {
        self.limit?;
        let held = self.held.entry(user).or_default();
        held.here += 1;
        held.waits_since = held.waits_since.map(|_| now);
        held.limited_since = held.limited_since.map(|_| now);
        Some(user)
    }

    /// Counts a call even without a limit, which the catalog's replica may not have yet.
    pub(super) fn carry(&mut self, user: User) {
        self.held.entry(user).or_default().here += 1;
    }

    pub(super) fn give_back(&mut self, user: User) {
        if let Some(held) = self.held.get_mut(&user) {
            held.here -= 1;
        }
    }

    pub(super) fn set_elsewhere(&mut self, user: User, elsewhere: &RemoteUsage, now: Instant) {
        self.held
            .entry(user)
            .or_default()
            .set_elsewhere(elsewhere, now);
    }

    /// Forgets the users without calls here. `exchange` gets the start of a user's wait for the limit, and returns the state at the
    /// other nodes.
    pub(super) fn refresh(
        &mut self,
        waits: impl Fn(User) -> bool,
        exchange: impl Fn(User, Option<Instant>) -> RemoteUsage,
        now: Instant,
    ) {
        self.held.retain(|user, held| {
            let waits = waits(*user);
            held.waits_since = waits.then(|| held.waits_since.unwrap_or(now));
            let is_limited = self
                .limit
                .is_some_and(|limit| held.here.saturating_add(held.elsewhere) >= limit);
            held.limited_since = (waits && is_limited).then(|| held.limited_since.unwrap_or(now));
            let elsewhere = exchange(*user, held.limited_since);
            held.set_elsewhere(&elsewhere, now);
            held.here > 0 || waits
        });
    }
}
