//! Counts the requests of an HTTP/2 tunnel that wait for [`super::credit`].

use parking_lot::Mutex;
use pontoon_net::clock;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;
use tokio::time::Instant;

/// A tunnel is congested while a request has had no credit for this long.
const CONGESTED_AFTER: Duration = Duration::from_secs(1);

/// The number of waiting requests, by the start of their wait.
#[derive(Debug, Default)]
pub(super) struct Waits(Mutex<BTreeMap<Instant, usize>>);

impl Waits {
    /// Returns the argument for [`Self::end`].
    pub(super) fn begin(&self) -> Instant {
        let since = clock::now();
        *self.0.lock().entry(since).or_default() += 1;
        since
    }

    pub(super) fn end(&self, since: Instant) {
        if let Entry::Occupied(mut count) = self.0.lock().entry(since) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    pub(super) fn is_congested(&self) -> bool {
        let waits = self.0.lock();
        let oldest = waits.first_key_value();
        oldest.is_some_and(|(since, _)| since.elapsed() >= CONGESTED_AFTER)
    }
}
