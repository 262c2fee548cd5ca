//! Tracks the worker's stalled calls, which nodes report in their pings, and when the `--canary` command, a test inference,
//! last passed.
//!
//! Pure: times are durations since the worker incarnation began.

use pontoon_proto::worker::Ping;
use std::time::Duration;

/// A stall is over if no ping has reported it for this long. Nodes learn of each other's stalls at different times.
const REPORTED_WITHIN: Duration = Duration::from_secs(3);

/// How long pongs report a passed canary.
const PASS_REPORTED_FOR: Duration = Duration::from_secs(60);

/// The latest time of each event.
#[derive(Debug, Default)]
pub(crate) struct Stalls {
    reported: Option<Duration>,
    stalled: Option<Duration>,
    output: Option<Duration>,
    passed: Option<Duration>,
}

impl Stalls {
    pub(crate) fn on_ping(&mut self, ping: &Ping, now: Duration) {
        let Some(stall) = ping.stall else { return };
        let ago = |ms| now.saturating_sub(Duration::from_millis(ms));
        self.reported = Some(now);
        self.stalled = self.stalled.max(Some(ago(stall.stalled_ms)));
        self.output = self.output.max(stall.output_ms.map(ago));
    }

    /// Whether a call has stalled since the last canary passed, and its node has seen no output since.
    pub(crate) fn is_stalled(&self, now: Duration) -> bool {
        self.stalled > self.passed && self.reported.is_some_and(|at| now < at + REPORTED_WITHIN)
    }

    /// The time since `began`, or since any node saw output if that is later.
    pub(crate) fn silence(&self, began: Duration, now: Duration) -> Duration {
        now.saturating_sub(self.output.map_or(began, |at| at.max(began)))
    }

    pub(crate) fn pass(&mut self, now: Duration) {
        self.passed = Some(now);
    }

    /// The time since the last passed canary in milliseconds, if it is recent.
    pub(crate) fn passed_ms(&self, now: Duration) -> Option<u64> {
        let age = now.saturating_sub(self.passed?);
        (age < PASS_REPORTED_FOR).then_some(age.as_millis() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_proto::worker::Stall;

    const SECOND: Duration = Duration::from_secs(1);

    fn ping(stalled_ms: u64, output_ms: Option<u64>) -> Ping {
        Ping {
            stall: Some(Stall {
                stalled_ms,
                output_ms,
            }),
            ..Ping::default()
        }
    }

    #[test]
    fn k_hlt_4_stall_lasts_while_it_is_reported_and_no_later_canary_has_passed() {
        let mut stalls = Stalls::default();
        stalls.on_ping(&Ping::default(), 99 * SECOND);
        assert!(!stalls.is_stalled(99 * SECOND));
        stalls.on_ping(&ping(1_000, None), 100 * SECOND);
        stalls.on_ping(&Ping::default(), 101 * SECOND);
        assert!(stalls.is_stalled(102 * SECOND) && !stalls.is_stalled(103 * SECOND));
        stalls.pass(101 * SECOND);
        stalls.on_ping(&ping(3_000, None), 102 * SECOND);
        assert!(!stalls.is_stalled(102 * SECOND));
        assert_eq!(stalls.passed_ms(103 * SECOND), Some(2_000));
        stalls.on_ping(&ping(0, None), 130 * SECOND);
        assert!(stalls.is_stalled(130 * SECOND));
    }

    /// Proves K-HLT-4b.
    #[test]
    fn k_hlt_4_output_at_any_node_keeps_the_worker_alive() {
        let mut stalls = Stalls::default();
        let began = 100 * SECOND;
        stalls.on_ping(&ping(0, Some(50_000)), began);
        assert_eq!(stalls.silence(began, 110 * SECOND), 10 * SECOND);
        stalls.on_ping(&ping(0, Some(2_000)), 110 * SECOND);
        assert_eq!(stalls.silence(began, 110 * SECOND), 2 * SECOND);
    }
}
