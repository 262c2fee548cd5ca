//! DNS metrics, and rate-limited logging of rejected queries. `docs/reference/metrics.md` explains each series.

use super::answer::{Dropped, Outcome};
use pontoon_net::metrics::{Counter, Gauge, header, sample};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use trust_dns_resolver::proto::op::Query;
use trust_dns_resolver::proto::rr::RecordType;

/// The values of the `type` label. `none` is for messages without a valid question.
const TYPES: [(&str, Option<RecordType>); 8] = [
    ("A", Some(RecordType::A)),
    ("AAAA", Some(RecordType::AAAA)),
    ("SRV", Some(RecordType::SRV)),
    ("NS", Some(RecordType::NS)),
    ("SOA", Some(RecordType::SOA)),
    ("ANY", Some(RecordType::ANY)),
    ("other", None),
    ("none", None),
];

const OTHER: usize = TYPES.len() - 2;
const NONE: usize = TYPES.len() - 1;

/// The minimum interval between two log lines for the same outcome.
const LINE_EVERY: Duration = Duration::from_secs(1);

/// The DNS server's counters.
#[derive(Debug, Default)]
pub struct Counters {
    queries: [[Counter; Outcome::ALL.len()]; TYPES.len()],
    dropped: [Counter; Dropped::ALL.len()],
    pub(super) limited: Counter,
    pub(super) connections: Arc<Gauge>,
    pub(super) connections_refused: Counter,
    refusals: [LogLimit; Outcome::ALL.len()],
}

/// Limits logging to one line per second.
#[derive(Debug, Default)]
struct LogLimit {
    /// The earliest time of the next line, in milliseconds.
    next: AtomicU64,
    /// Number of lines suppressed since the last one.
    skipped: AtomicU64,
}

impl Counters {
    pub(super) fn dropped(&self, why: Dropped) {
        self.dropped[why as usize].add();
    }

    /// Counts a response. Logs errors, at most once per second for each outcome.
    pub(super) fn answered(
        &self,
        outcome: Outcome,
        question: Option<&Query>,
        from: SocketAddr,
        now: Duration,
    ) {
        let kind = question.map_or(NONE, |question| {
            let kind = Some(question.query_type());
            TYPES.iter().position(|one| one.1 == kind).unwrap_or(OTHER)
        });
        self.queries[kind][outcome as usize].add();
        match outcome {
            // These outcomes are routine.
            Outcome::Answered | Outcome::NoData | Outcome::NxDomain | Outcome::Truncated => return,
            Outcome::FormErr
            | Outcome::ServFail
            | Outcome::NotImp
            | Outcome::Refused
            | Outcome::BadVers => {}
        }
        if let Some(skipped) = self.refusals[outcome as usize].allow(now) {
            let outcome = outcome.label();
            let name = question.map(|question| question.name().to_ascii());
            let kind = question.map(|question| question.query_type().to_string());
            let class = question.map(|question| question.query_class().to_string());
            tracing::info!(
                outcome, %from, name, kind, class, more_since_the_last_line = skipped,
                "rejected a DNS query"
            );
        }
    }

    /// Renders the counters as Prometheus metrics, including series that are still zero.
    pub fn render(&self, out: &mut String) {
        let get = |count: &Counter| count.get() as f64;
        let name = "pontoon_dns_queries_total";
        header(out, name, "DNS queries answered.", "counter");
        for ((kind, _), outcomes) in TYPES.iter().zip(&self.queries) {
            for (outcome, count) in Outcome::ALL.iter().zip(outcomes) {
                let labels = [("type", *kind), ("outcome", outcome.label())];
                sample(out, name, &labels, get(count));
            }
        }
        let name = "pontoon_dns_dropped_total";
        header(
            out,
            name,
            "DNS messages dropped without a response.",
            "counter",
        );
        for (why, count) in Dropped::ALL.iter().zip(&self.dropped) {
            sample(out, name, &[("reason", why.label())], get(count));
        }
        let single = [
            (
                "limited_total",
                "counter",
                "DNS queries that exceeded their source's rate limit.",
                get(&self.limited),
            ),
            (
                "tcp_connections",
                "gauge",
                "DNS connections over TCP.",
                self.connections.get() as f64,
            ),
            (
                "tcp_refused_total",
                "counter",
                "DNS connections over TCP rejected at the connection limit.",
                get(&self.connections_refused),
            ),
        ];
        for (name, kind, help, count) in single {
            let name = format!("pontoon_dns_{name}");
            header(out, &name, help, kind);
            sample(out, &name, &[], count);
        }
    }
}

impl LogLimit {
    /// If a line may be logged now, returns the number of lines suppressed since the last one.
    fn allow(&self, now: Duration) -> Option<u64> {
        let now = now.as_millis() as u64;
        let next = self.next.load(Relaxed);
        let then = now + LINE_EVERY.as_millis() as u64;
        let mine = now >= next
            && self
                .next
                .compare_exchange(next, then, Relaxed, Relaxed)
                .is_ok();
        if mine {
            Some(self.skipped.swap(0, Relaxed))
        } else {
            self.skipped.fetch_add(1, Relaxed);
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trust_dns_resolver::proto::rr::Name;

    #[test]
    fn questions_are_counted_by_type_and_outcome() {
        let counters = Counters::default();
        let from = ([127, 0, 0, 1], 53).into();
        let ask = |kind, outcome| {
            let question = Query::query(Name::root(), kind);
            counters.answered(outcome, Some(&question), from, Duration::ZERO);
        };
        ask(RecordType::A, Outcome::Answered);
        ask(RecordType::A, Outcome::Answered);
        ask(RecordType::TXT, Outcome::NoData);
        counters.answered(Outcome::NotImp, None, from, Duration::ZERO);
        counters.dropped(Dropped::Response);
        for (place, outcome) in Outcome::ALL.into_iter().enumerate() {
            assert_eq!(outcome as usize, place);
        }
        let mut page = String::new();
        counters.render(&mut page);
        for line in [
            "pontoon_dns_queries_total{type=\"A\",outcome=\"answered\"} 2",
            "pontoon_dns_queries_total{type=\"other\",outcome=\"nodata\"} 1",
            "pontoon_dns_queries_total{type=\"none\",outcome=\"notimp\"} 1",
            "pontoon_dns_queries_total{type=\"SRV\",outcome=\"badvers\"} 0",
            "pontoon_dns_dropped_total{reason=\"response\"} 1",
            "pontoon_dns_dropped_total{reason=\"rate\"} 0",
            "pontoon_dns_tcp_connections 0",
        ] {
            assert!(page.lines().any(|found| found == line), "{line}\n{page}");
        }
    }

    #[test]
    fn logs_once_per_second_and_counts_suppressed_lines() {
        let line = LogLimit::default();
        let said = |ms| line.allow(Duration::from_millis(ms));
        assert_eq!(said(0), Some(0));
        for ms in 1..1_000 {
            assert_eq!(said(ms), None);
        }
        assert_eq!(said(1_000), Some(999));
        assert_eq!(said(1_001), None);
        assert_eq!(said(5_000), Some(1));
    }
}
