//! Tracks calls that wait for a free slot, for `/metrics`, and notifies a webhook so that it can start workers.
//!
//! Only the catalog's leader sends those messages, so there is one sender. [`plan`] decides when one is due, and [`message`]
//! builds it. The webhook may also get the [`events`] of sessions. [`deliveries`] reports failures of both.

mod deliveries;
mod events;
mod message;
mod plan;
mod webhook;

pub use deliveries::Deliveries;
pub use message::{SESSION_EVENTS, Secrets};
pub use webhook::Webhook;

use crate::ops::overview::VersionFacts;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_proto::id::VersionId;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::Instant;

/// The time since which each version's queue has been continuously non-empty, as sampled by this node.
#[derive(Clone, Debug, Default)]
pub struct Waits(Arc<Mutex<BTreeMap<VersionId, Instant>>>);

impl Waits {
    /// Records which versions have waiting calls, and sets their `waited`.
    pub fn note(&self, versions: &mut [VersionFacts]) {
        let now = clock::now();
        let mut known = self.0.lock();
        let waiting = versions.iter_mut().filter(|version| version.waiting > 0);
        let waiting = waiting.map(|version| {
            let since = known.get(&version.version).copied().unwrap_or(now);
            version.waited = now.saturating_duration_since(since);
            (version.version, since)
        });
        let waiting = waiting.collect();
        *known = waiting;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_proto::id::FunctionId;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn wait_time_resets_when_the_queue_empties() {
        let waits = Waits::default();
        let look = |waiting| {
            let mut versions = [VersionFacts {
                function: FunctionId::from_random([1; 16]),
                version: VersionId::from_random([2; 16]),
                waiting,
                waited: Duration::ZERO,
                slots_free: 0,
            }];
            waits.note(&mut versions);
            versions[0].waited
        };
        assert_eq!(look(3), Duration::ZERO);
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!(look(1), Duration::from_secs(5));
        assert_eq!(look(0), Duration::ZERO);
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!(look(1), Duration::ZERO);
    }
}
