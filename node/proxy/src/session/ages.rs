//! Measures how long the sessions of a directory last, by this node's clock. The directory's own clock advances only with its
//! entries, so it misses most of a quiet period.

use pontoon_net::clock;
use pontoon_proto::id::RequestId;
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::Effect;
use std::collections::BTreeMap;
use tokio::time::Instant;

/// For each session, when this node first saw it, and for how many milliseconds it was queued.
#[derive(Default)]
pub(super) struct Ages(BTreeMap<RequestId, (Instant, u64)>);

impl Ages {
    /// Catches up after effects were missed.
    pub(super) fn resync(&mut self, state: &Directory) {
        let unknown = (clock::now(), 0);
        let age = |id| (id, self.0.get(&id).copied().unwrap_or(unknown));
        self.0 = state.sessions().map(|session| age(session.id)).collect();
    }

    /// Corrects the duration of a session that has ended, and returns the milliseconds for which it has held its slot.
    pub(super) fn apply(&mut self, effect: &mut Effect) -> u64 {
        let millis = |since: Instant| since.elapsed().as_millis() as u64;
        match effect {
            Effect::Opened { id, .. } => _ = self.0.insert(*id, (clock::now(), 0)),
            Effect::Bound { id, .. } => {
                _ = self
                    .0
                    .entry(*id)
                    .and_modify(|(since, queued)| *queued = millis(*since))
            }
            Effect::Ended { id, lasted_ms, .. } => {
                let (age, queued) = self
                    .0
                    .remove(id)
                    .map_or((0, 0), |(since, queued)| (millis(since), queued));
                *lasted_ms = age.max(*lasted_ms);
                return lasted_ms.saturating_sub(queued);
            }
            _ => {}
        }
        0
    }
}
