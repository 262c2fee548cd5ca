//! Tracks the evidence that a worker hangs or fails, which puts it in doubt (K-HLT-4), and the evidence that it works.
//!
//! Nodes report stalls, failures and output in their pings. Pure: times are durations since the worker incarnation began.

use pontoon_proto::worker::Ping;
use std::time::Duration;

/// A report is outdated if no ping has repeated it for this long. Nodes learn of each other's reports at different times.
const REPORTED_WITHIN: Duration = Duration::from_secs(3);

/// How long pongs report a passed canary.
const PASS_REPORTED_FOR: Duration = Duration::from_secs(60);

/// The reason for a doubt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    Stall,
    Failures,
    /// `GET /health` has returned 503 after an earlier 200.
    HealthCheck,
}

impl Cause {
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::Stall => "calls have stalled",
            Self::Failures => "calls have failed",
            Self::HealthCheck => "its health path returns 503",
        }
    }
}

/// The latest time of each event.
#[derive(Debug, Default)]
pub(crate) struct Doubts {
    stall_reported: Option<Duration>,
    stalled: Option<Duration>,
    /// Nodes don't report failures if the version has `--eject off`.
    failing_reported: Option<Duration>,
    failed: Option<Duration>,
    unhealthy: Option<Duration>,
    output: Option<Duration>,
    passed: Option<Duration>,
}

impl Doubts {
    pub(crate) fn on_ping(&mut self, ping: &Ping, now: Duration) {
        let ago = |ms| now.saturating_sub(Duration::from_millis(ms));
        if let Some(stall) = ping.stall {
            self.stall_reported = Some(now);
            self.stalled = self.stalled.max(Some(ago(stall.stalled_ms)));
            self.output = self.output.max(stall.output_ms.map(ago));
        }
        if let Some(failing) = ping.failing {
            self.failing_reported = Some(now);
            self.failed = self.failed.max(failing.failed_ms.map(ago));
            self.output = self.output.max(failing.output_ms.map(ago));
        }
    }

    /// Records a result of the health path.
    pub(crate) fn on_health_check(&mut self, is_failing: bool, now: Duration) {
        self.unhealthy = is_failing.then_some(now);
    }

    /// Whether this reason has occurred since the worker last worked, and nodes still report it.
    pub(crate) fn has(&self, cause: Cause, now: Duration) -> bool {
        let (reported, occurred) = match cause {
            Cause::Stall => (self.stall_reported, self.stalled),
            Cause::Failures => (self.failing_reported, self.failed),
            Cause::HealthCheck => (self.failing_reported, self.unhealthy),
        };
        occurred > self.passed
            && occurred >= self.output
            && reported.is_some_and(|at| now < at + REPORTED_WITHIN)
    }

    /// Whether any node has seen output after this time.
    pub(crate) fn has_output_since(&self, time: Duration) -> bool {
        self.output > Some(time)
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
    use pontoon_proto::worker::{Failing, Stall};

    const SECOND: Duration = Duration::from_secs(1);

    /// Reports a cause that has occurred `age` milliseconds ago.
    fn report(doubts: &mut Doubts, cause: Cause, age: u64, output_ms: Option<u64>, now: Duration) {
        let mut ping = Ping::default();
        let failed_ms = (cause == Cause::Failures).then_some(age);
        match cause {
            Cause::Stall => {
                ping.stall = Some(Stall {
                    stalled_ms: age,
                    output_ms,
                })
            }
            _ => {
                ping.failing = Some(Failing {
                    failed_ms,
                    output_ms,
                })
            }
        }
        if cause == Cause::HealthCheck {
            doubts.on_health_check(true, now - Duration::from_millis(age));
        }
        doubts.on_ping(&ping, now);
    }

    /// Proves K-HLT-4b.
    #[test]
    fn k_hlt_4_doubt_lasts_while_it_is_reported_without_later_output_or_a_passed_canary() {
        for cause in [Cause::Stall, Cause::Failures, Cause::HealthCheck] {
            let mut doubts = Doubts::default();
            doubts.on_ping(&Ping::default(), 99 * SECOND);
            assert!(!doubts.has(cause, 99 * SECOND));
            report(&mut doubts, cause, 1_000, Some(50_000), 100 * SECOND);
            doubts.on_ping(&Ping::default(), 101 * SECOND);
            assert!(doubts.has(cause, 102 * SECOND) && !doubts.has(cause, 103 * SECOND));
            doubts.pass(101 * SECOND);
            report(&mut doubts, cause, 3_000, None, 102 * SECOND);
            assert!(!doubts.has(cause, 102 * SECOND));
            assert_eq!(doubts.passed_ms(103 * SECOND), Some(2_000));
            report(&mut doubts, cause, 0, None, 130 * SECOND);
            assert!(doubts.has(cause, 130 * SECOND));
            report(&mut doubts, cause, 2_000, Some(1_000), 132 * SECOND);
            assert!(!doubts.has(cause, 132 * SECOND) && doubts.has_output_since(130 * SECOND));
        }
    }

    #[test]
    fn k_hlt_4_health_check_counts_only_if_nodes_report_it_and_until_it_recovers() {
        let mut doubts = Doubts::default();
        doubts.on_health_check(true, SECOND);
        assert!(!doubts.has(Cause::HealthCheck, SECOND));
        report(&mut doubts, Cause::HealthCheck, 0, None, SECOND);
        assert!(doubts.has(Cause::HealthCheck, SECOND));
        doubts.on_health_check(false, 2 * SECOND);
        assert!(!doubts.has(Cause::HealthCheck, 2 * SECOND));
    }
}
