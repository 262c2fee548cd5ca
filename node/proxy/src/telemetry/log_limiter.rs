//! Limits the lines that calls write to the access log.
//!
//! A call in a session writes one line; successful ones can be sampled. A call that is rejected, handled locally or cancelled
//! before it has a session costs its sender almost nothing, so a flood of them gets a few lines a second and a summary.
//! `/metrics` counts all of them.

use super::counters::Counters;
use pontoon_net::log::RepeatFilter;
use pontoon_net::tasks::{self, Kind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Maximum number of lines of one kind per [`SPAN`], excluding the summary.
///
/// That is enough to identify the sender. A flood of one kind then writes 4 lines of about 400 bytes a second, 140 MB a
/// day.
const LINES: u32 = 3;

/// The rate limit's interval, after which suppressed lines are summarized.
const SPAN: Duration = Duration::from_secs(1);

/// Limits the access log of a node.
#[derive(Debug)]
pub struct LogLimiter {
    /// Keyed by the way in which a call without a session ended.
    filter: RepeatFilter<&'static str>,
    /// The fraction of completed calls that are logged.
    share: f64,
    /// Number of completed calls so far.
    whole: AtomicU64,
}

impl Default for LogLimiter {
    fn default() -> Self {
        Self::new(1.0)
    }
}

impl LogLimiter {
    /// Logs the fraction `share` of completed calls.
    pub fn new(share: f64) -> Self {
        Self {
            filter: RepeatFilter::every(SPAN).with_burst(LINES),
            share,
            whole: AtomicU64::new(0),
        }
    }

    /// Whether to log this completed call. With a share of 0.01, every hundredth is logged.
    pub(crate) fn samples(&self) -> bool {
        if self.share >= 1.0 {
            return true;
        }
        let before = self.whole.fetch_add(1, Ordering::Relaxed) as f64;
        (before * self.share).floor() < ((before + 1.0) * self.share).floor()
    }

    /// Whether a call with this ending gets its own line. If not, it is counted in a later summary.
    pub(crate) fn allows(self: &Arc<Self>, ending: &'static str, counters: &Counters) -> bool {
        let suppressed = self.filter.suppress(&ending, "");
        if suppressed == 0 {
            return true;
        }
        counters.calls_unlogged.add();
        if suppressed == 1 {
            let log_limiter = Arc::clone(self);
            tasks::spawn(Kind::Worker, "call log sum", async move {
                tokio::time::sleep(SPAN).await;
                let calls = log_limiter.filter.take_suppressed(&ending);
                tracing::info!(
                    // This target must not change: log collectors add these summaries to their counts of call lines.
                    target: "pontoon::call::chatter",
                    ending,
                    calls,
                    "suppressed log lines of calls without a session"
                );
            });
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completed_calls_are_sampled() {
        for (share, logged) in [(1.0, 1000), (0.25, 250), (0.01, 10), (0.0, 0)] {
            let limiter = LogLimiter::new(share);
            let lines = (0..1000).filter(|_| limiter.samples()).count();
            assert_eq!(lines, logged, "{share}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn kinds_are_limited_separately_and_suppressed_lines_counted() {
        let log_limiter = Arc::new(LogLimiter::default());
        let counters = Counters::default();
        let mut said = 0;
        for _ in 0..50 {
            said += u32::from(log_limiter.allows("one", &counters));
        }
        assert_eq!(said, LINES);
        assert!(log_limiter.allows("other", &counters));
        assert_eq!(counters.calls_unlogged.get(), u64::from(50 - LINES));
        tokio::time::sleep(2 * SPAN).await;
        assert_eq!(
            log_limiter.filter.take_suppressed(&"one"),
            0,
            "the sum was logged"
        );
        assert!(log_limiter.allows("one", &counters));
    }
}
