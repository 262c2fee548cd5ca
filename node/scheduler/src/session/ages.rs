//! Measures how long the sessions of a directory last, by this node's clock. The directory's own clock advances only with its
//! entries, so it misses most of a quiet period.

use pontoon_net::clock;
use pontoon_proto::id::RequestId;
use pontoon_raft::directory::command::Effect;
use pontoon_raft::directory::{Directory, Session};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

struct Age {
    /// When this node first saw the session.
    since: Instant,
    /// The slot time that has not been counted yet: this much, and all since `in_use`.
    earlier: Duration,
    /// `None` while the session is preemptible or dormant, because it then keeps no slot from others.
    in_use: Option<Instant>,
    /// Its opening has been recorded, or has happened before this node saw it.
    is_announced: bool,
}

impl Age {
    fn new() -> Self {
        let now = clock::now();
        Self {
            since: now,
            earlier: Duration::ZERO,
            in_use: Some(now),
            is_announced: false,
        }
    }

    fn set_preemptible(&mut self, is_preemptible: bool) {
        self.earlier = self.take();
        self.in_use = (!is_preemptible).then(clock::now);
    }

    fn take(&mut self) -> Duration {
        let now = clock::now();
        let running = self
            .in_use
            .as_mut()
            .map(|since| now - std::mem::replace(since, now));
        std::mem::take(&mut self.earlier) + running.unwrap_or_default()
    }
}

#[derive(Default)]
pub(super) struct Ages(BTreeMap<RequestId, Age>);

impl Ages {
    /// Catches up after effects were missed.
    pub(super) fn resync(&mut self, state: &Directory) {
        let age = |(session, is_free): (&Session, bool)| {
            let unseen = || Age {
                is_announced: session.binding().is_some(),
                ..Age::new()
            };
            let mut age = self.0.remove(&session.id).unwrap_or_else(unseen);
            age.set_preemptible(is_free);
            (session.id, age)
        };
        let live = state
            .sessions()
            .map(|session| (session, session.is_takeable()));
        let dormant = state.dormant_sessions().map(|session| (session, true));
        self.0 = live.chain(dormant).map(age).collect();
    }

    /// The time of each session since the last call. Counting it regularly limits what a node's restart loses.
    pub(super) fn take(&mut self) -> impl Iterator<Item = (RequestId, Duration)> {
        self.0
            .iter_mut()
            .map(|(id, age)| (*id, age.take()))
            .filter(|(_, time)| !time.is_zero())
    }

    /// Returns true only once for each session.
    pub(super) fn announce(&mut self, id: RequestId) -> bool {
        self.0
            .get_mut(&id)
            .is_some_and(|age| !std::mem::replace(&mut age.is_announced, true))
    }

    /// Corrects the duration of a session that has ended, and returns the rest of its slot time.
    pub(super) fn apply(&mut self, effect: &mut Effect) -> Duration {
        match effect {
            Effect::Opened { id, .. } => _ = self.0.insert(*id, Age::new()),
            Effect::Bound { id, .. } => _ = self.0.get_mut(id).map(Age::take),
            Effect::Preemptible { id, is_preemptible } => {
                self.0
                    .entry(*id)
                    .and_modify(|age| age.set_preemptible(*is_preemptible));
            }
            Effect::Ended { id, lasted_ms, .. } => {
                let mut age = self.0.remove(id).unwrap_or_else(Age::new);
                *lasted_ms = (age.since.elapsed().as_millis() as u64).max(*lasted_ms);
                return age.take();
            }
            _ => {}
        }
        Duration::ZERO
    }
}
