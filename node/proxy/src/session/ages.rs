//! Measures how long the sessions of a directory last, by this node's clock. The directory's own clock advances only with its
//! entries, so it misses most of a quiet period.

use pontoon_net::clock;
use pontoon_proto::id::RequestId;
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::Effect;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

struct Age {
    /// When this node first saw the session.
    since: Instant,
    /// The start of the slot time that has not been counted yet.
    counted: Instant,
}

impl Age {
    fn new() -> Self {
        let now = clock::now();
        Self {
            since: now,
            counted: now,
        }
    }
}

#[derive(Default)]
pub(super) struct Ages(BTreeMap<RequestId, Age>);

impl Ages {
    /// Catches up after effects were missed.
    pub(super) fn resync(&mut self, state: &Directory) {
        let mut age = |id| (id, self.0.remove(&id).unwrap_or_else(Age::new));
        self.0 = state.sessions().map(|session| age(session.id)).collect();
    }

    /// The time of each session since the last call. Counting it regularly limits what a node's restart loses.
    pub(super) fn take(&mut self) -> impl Iterator<Item = (RequestId, Duration)> {
        let now = clock::now();
        self.0
            .iter_mut()
            .map(move |(id, age)| (*id, now - std::mem::replace(&mut age.counted, now)))
    }

    /// Corrects the duration of a session that has ended, and returns the rest of its slot time.
    pub(super) fn apply(&mut self, effect: &mut Effect) -> Duration {
        match effect {
            Effect::Opened { id, .. } => _ = self.0.insert(*id, Age::new()),
            Effect::Bound { id, .. } => {
                _ = self
                    .0
                    .entry(*id)
                    .and_modify(|age| age.counted = clock::now())
            }
            Effect::Ended { id, lasted_ms, .. } => {
                let age = self.0.remove(id).unwrap_or_else(Age::new);
                *lasted_ms = (age.since.elapsed().as_millis() as u64).max(*lasted_ms);
                return age.counted.elapsed();
            }
            _ => {}
        }
        Duration::ZERO
    }
}
