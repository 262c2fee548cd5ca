//! Counts each user's calls in flight, to enforce the per-user limit of a stateless version (C-QUE-2). Calls at this node count
//! exactly, those at others as last reported.

use super::queue::User;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct Shares {
    pub(super) limit: Option<u32>,
    /// The users with calls here, in flight or waiting.
    held: BTreeMap<User, Held>,
}

#[derive(Debug, Default)]
struct Held {
    here: u32,
    elsewhere: u32,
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
    pub(super) fn take(&mut self, user: User) -> Option<User> {
        self.limit?;
        self.held.entry(user).or_default().here += 1;
        Some(user)
    }

    pub(super) fn give_back(&mut self, user: User) {
        if let Some(held) = self.held.get_mut(&user) {
            held.here -= 1;
        }
    }

    pub(super) fn set_elsewhere(&mut self, user: User, calls: u32) {
        self.held.entry(user).or_default().elsewhere = calls;
    }

    /// Updates the calls at other nodes, and forgets the users without calls here.
    pub(super) fn refresh(
        &mut self,
        waits: impl Fn(User) -> bool,
        elsewhere: impl Fn(User) -> u32,
    ) {
        self.held.retain(|user, held| {
            held.elsewhere = elsewhere(*user);
            held.here > 0 || waits(*user)
        });
    }
}
