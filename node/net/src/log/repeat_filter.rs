//! Suppresses repeated log lines about the same peer or address: one line per problem, not one per connection attempt.

use crate::clock;
use parking_lot::Mutex;
use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The default time for which a persistent problem is not logged again, so the last quarter of an hour of the log always has it.
const REPEAT_AFTER: Duration = Duration::from_secs(15 * 60);

/// Maximum number of subjects. A full table is cleared, and some lines are repeated.
const SUBJECTS_MAX: usize = 1024;

/// Limits the lines about each subject, such as a node or a caller's address.
#[derive(Debug)]
pub struct RepeatFilter<K = String> {
    interval: Duration,
    burst: u32,
    subjects: Mutex<BTreeMap<K, Subject>>,
}

/// The last problem of a subject, and the lines about it in the current interval.
#[derive(Debug, Default)]
struct Subject {
    problem: String,
    since: Option<Instant>,
    written: u32,
    suppressed: u64,
}

impl Default for RepeatFilter {
    fn default() -> Self {
        Self::every(REPEAT_AFTER)
    }
}

impl<K: Ord> RepeatFilter<K> {
    /// A filter that lets a persistent problem through once per `interval`.
    pub fn every(interval: Duration) -> Self {
        Self {
            interval,
            burst: 1,
            subjects: Mutex::default(),
        }
    }

    /// The same with this many lines per interval.
    pub fn with_burst(self, burst: u32) -> Self {
        Self { burst, ..self }
    }

    /// Counts a line. Returns 0 if it is to be logged, otherwise the number of lines suppressed since
    /// [`Self::take_suppressed`]. Allocates only for a new subject or problem.
    pub fn suppress<Q>(&self, subject: &Q, problem: &str) -> u64
    where
        K: Borrow<Q>,
        Q: Ord + ToOwned<Owned = K> + ?Sized,
    {
        let now = clock::now();
        let mut subjects = self.subjects.lock();
        let subject = match subjects.get_mut(subject) {
            Some(known) => known,
            None => {
                if subjects.len() >= SUBJECTS_MAX {
                    subjects.clear();
                }
                subjects.entry(subject.to_owned()).or_default()
            }
        };
        if subject.problem != problem
            || subject
                .since
                .is_none_or(|since| now - since >= self.interval)
        {
            problem.clone_into(&mut subject.problem);
            subject.since = Some(now);
            subject.written = 0;
        }
        if subject.written < self.burst {
            subject.written += 1;
            return 0;
        }
        subject.suppressed += 1;
        subject.suppressed
    }

    /// Whether to log a line about this subject, if the line's content doesn't matter.
    pub fn is_due<Q>(&self, subject: &Q) -> bool
    where
        K: Borrow<Q>,
        Q: Ord + ToOwned<Owned = K> + ?Sized,
    {
        self.suppress(subject, "") == 0
    }

    /// Returns and resets the number of suppressed lines about a subject.
    pub fn take_suppressed(&self, subject: &K) -> u64 {
        let mut subjects = self.subjects.lock();
        let subject = subjects.get_mut(subject);
        subject.map_or(0, |subject| std::mem::take(&mut subject.suppressed))
    }
}

impl RepeatFilter {
    /// Whether to log this problem: the subject had another one or none before, or it was logged long ago.
    pub fn is_new(&self, subject: &str, problem: &str) -> bool {
        self.suppress(subject, problem) == 0
    }

    /// Forgets the subject's problem after it was resolved. Returns whether there was one.
    pub fn clear(&self, subject: &str) -> bool {
        self.subjects.lock().remove(subject).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_flood_gets_a_burst_per_interval_and_the_rest_is_counted() {
        let filter = RepeatFilter::every(Duration::from_secs(1)).with_burst(3);
        for _ in 0..3 {
            for line in 0..1000_u64 {
                assert_eq!(filter.suppress(&7, ""), line.saturating_sub(2));
                tokio::time::advance(Duration::from_millis(1)).await;
            }
            assert_eq!(filter.take_suppressed(&7), 997);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn problem_is_logged_again_if_it_changes_or_persists() {
        let filter = RepeatFilter::default();
        assert!(filter.is_new("n2", "expired"));
        assert!(!filter.is_new("n2", "expired"));
        assert!(filter.is_new("n3", "expired"));
        assert!(filter.is_new("n2", "unknown CA"));
        tokio::time::advance(REPEAT_AFTER).await;
        assert!(filter.is_new("n2", "unknown CA"));
        assert!(filter.clear("n2"));
        assert!(!filter.clear("n2"));
        assert!(filter.is_new("n2", "unknown CA"));
    }

    #[tokio::test(start_paused = true)]
    async fn each_subject_is_due_once_per_interval() {
        let filter = RepeatFilter::every(Duration::from_secs(60));
        assert!(filter.is_due("a"));
        tokio::time::advance(Duration::from_secs(30)).await;
        assert!(!filter.is_due("a") && filter.is_due("b"));
        tokio::time::advance(Duration::from_secs(30)).await;
        assert!(filter.is_due("a") && !filter.is_due("b"));
    }
}
