//! Backs off when nodes repeatedly reject the worker id. Two clusters that both claim a sidecar would otherwise make it
//! start over several times a second (K-ATT-5d).

use pontoon_proto::backoff::Backoff;
use std::time::Duration;

/// The first and the longest interval between two fresh starts. A worker id that has lasted for the longest one resets it.
const INTERVAL: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));

/// The recent fresh starts.
#[derive(Default)]
pub(crate) struct FreshStarts {
    count: u32,
}

impl FreshStarts {
    /// The pause after the rejection of a worker id that has `lasted` this long. The first rejection has none.
    pub(crate) fn pause(&mut self, lasted: Duration) -> Duration {
        if lasted >= INTERVAL.1 {
            self.count = 0;
        }
        let earlier = self.count.checked_sub(1);
        self.count = self.count.saturating_add(1);
        let interval = earlier.map(|earlier| Backoff::new(INTERVAL.0, INTERVAL.1).delay(earlier));
        interval.unwrap_or_default().saturating_sub(lasted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves K-ATT-5d.
    #[test]
    fn k_att_5_intervals_double_until_a_worker_id_lasts() {
        let mut starts = FreshStarts::default();
        let lasted = [0, 0, 0, 300, 0, 0, 0, 9_000, 10_000, 0];
        let pauses = lasted.map(|ms| starts.pause(Duration::from_millis(ms)).as_millis());
        assert_eq!(
            pauses,
            [0, 500, 1_000, 1_700, 4_000, 8_000, 10_000, 1_000, 0, 500]
        );
    }
}
