//! Counters of client connections and calls, and their rendering for `/metrics`. `docs/reference/metrics.md` explains
//! each series.

use super::close::CloseReason;
use parking_lot::Mutex;
use pontoon_auth::{Caller, KeyUses};
use pontoon_health::Traffic;
use pontoon_net::clock;
use pontoon_net::memory::Ledger;
use pontoon_net::metrics::{Counter, Gauge, Histogram, PREFIX, header, sample};
use pontoon_proto::fault::Fault;
use pontoon_proto::head::Ignored;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The client-side counters of one node.
#[derive(Debug, Default)]
pub struct Counters {
    /// Client connections that are open (gauge).
    pub connections: Arc<Gauge>,
    /// Those that are new, and have not sent their first request yet. A stopping node waits for it.
    pub new_connections: Arc<Gauge>,
    /// Client connections since the start.
    pub connections_total: Counter,
    /// How long client connections lived.
    pub connection_durations: Histogram,
    closed: [Counter; CloseReason::ALL.len()],
    /// Calls that are open (gauge).
    pub calls: Arc<Gauge>,
    /// Those whose client is silent. A drain doesn't wait for them.
    pub silent_calls: Arc<Gauge>,
    /// Calls since the start.
    pub calls_total: Counter,
    /// Calls that were sent a second time, over a fresh tunnel.
    pub calls_retried: Counter,
    /// Calls cancelled by their client.
    pub calls_cancelled: Counter,
    /// Calls that failed after their response had started (C-ERR-10).
    pub calls_broken: Counter,
    /// Calls without a session that were not logged one by one.
    pub calls_unlogged: Counter,
    /// Request body bytes forwarded.
    pub bytes_up: Counter,
    /// Response body bytes forwarded.
    pub bytes_down: Counter,
    /// Request ids that were not UUIDs.
    pub malformed_request_ids: Counter,
    /// Reconnect windows, absorb values and timeouts that were malformed.
    pub malformed_options: Counter,
    /// The recently used keys.
    pub key_uses: Arc<KeyUses>,
    /// The memory of calls.
    pub memory: Arc<Ledger>,
    /// The last user whose call the memory budget has rejected or aborted, and when.
    memory_user: Mutex<Option<(String, Instant)>>,
    faults: [Counter; Fault::ALL.len()],
    pub(crate) traffic: Traffic,
}

impl Counters {
    /// Counters that record each finished call in `traffic`, for a node whose calls may hold `memory` bytes.
    pub fn new(traffic: Traffic, memory: usize) -> Self {
        Self {
            traffic,
            memory: Arc::new(Ledger::new(memory)),
            ..Self::default()
        }
    }

    /// Records that the memory budget has rejected or aborted a call of this caller.
    pub(crate) fn note_memory_user(&self, caller: Option<&Caller>) {
        let name = caller
            .filter(|caller| !caller.is_stranger())
            .map(Caller::user);
        *self.memory_user.lock() = Some((name.unwrap_or_default(), clock::now()));
    }

    /// The last such user `within` that time. The name is empty for calls without a known user.
    pub fn memory_user(&self, within: Duration) -> Option<String> {
        let (name, at) = self.memory_user.lock().clone()?;
        (at.elapsed() < within).then_some(name)
    }

    /// Counts the end of a client connection.
    pub fn closed(&self, reason: CloseReason) {
        self.closed[reason as usize].add();
    }

    /// Number of client connections closed for `reason`.
    pub fn closes(&self, reason: CloseReason) -> u64 {
        self.closed[reason as usize].get()
    }

    /// Counts an error response.
    pub fn fault(&self, fault: Fault) {
        self.faults[fault.place()].add();
    }

    /// Every kind of error with its count, including zeros, so that every label exists from the start.
    pub fn faults(&self) -> impl Iterator<Item = (Fault, u64)> {
        Fault::ALL
            .into_iter()
            .map(|fault| (fault, self.faults[fault.place()].get()))
    }

    /// Counts the malformed header values that were ignored.
    pub fn ignored(&self, ignored: Ignored) {
        if ignored.request_id {
            self.malformed_request_ids.add();
        }
        for option in [ignored.window, ignored.absorb, ignored.timeout] {
            if option {
                self.malformed_options.add();
            }
        }
    }
}

/// A metric family's name, type and help text.
type Family = (&'static str, &'static str, &'static str);

/// The prefix of all metrics except those that existing dashboards read; see [`PREFIX`].
const OURS: &str = "pontoon_";

impl Counters {
    /// Renders the counters as Prometheus metrics, including series that are still zero.
    pub fn render(&self, out: &mut String) {
        let kept: [(Family, u64); 3] = [
            (
                (
                    "active_connections_total",
                    "gauge",
                    "Open client connections.",
                ),
                self.connections.get(),
            ),
            (
                ("active_http_requests_total", "gauge", "Open calls."),
                self.calls.get(),
            ),
            (
                (
                    "client_connection_opened_total",
                    "counter",
                    "Client connections opened.",
                ),
                self.connections_total.get(),
            ),
        ];
        for (family, count) in kept {
            write(out, PREFIX, family, &[(&[], count)]);
        }
        let name = format!("{PREFIX}client_connection_duration_seconds");
        header(out, &name, "Lifetime of client connections.", "histogram");
        self.connection_durations.render(out, &name, &[]);
        let single: [(Family, &Counter); 5] = [
            (
                ("calls_total", "counter", "Calls started."),
                &self.calls_total,
            ),
            (
                (
                    "calls_retried_total",
                    "counter",
                    "Calls retried over a new tunnel.",
                ),
                &self.calls_retried,
            ),
            (
                (
                    "calls_cancelled_total",
                    "counter",
                    "Calls cancelled by their client.",
                ),
                &self.calls_cancelled,
            ),
            (
                (
                    "calls_broken_total",
                    "counter",
                    "Calls that failed after their response had started.",
                ),
                &self.calls_broken,
            ),
            (
                (
                    "calls_unlogged_total",
                    "counter",
                    "Calls without a session that were not logged individually.",
                ),
                &self.calls_unlogged,
            ),
        ];
        for (family, count) in single {
            write(out, OURS, family, &[(&[], count.get())]);
        }
        write(
            out,
            OURS,
            (
                "window_bytes",
                "gauge",
                "Extra flow-control window currently granted to high-latency clients and workers, in bytes.",
            ),
            &[(&[], pontoon_net::budget::booked() as u64)],
        );
        for (name, help, bytes) in [
            (
                "memory_bytes",
                "Memory that is held for calls, in bytes.",
                self.memory.used(),
            ),
            (
                "memory_limit_bytes",
                "The limit of the memory for calls, in bytes.",
                self.memory.limit(),
            ),
        ] {
            write(out, OURS, (name, "gauge", help), &[(&[], bytes as u64)]);
        }
        write(
            out,
            OURS,
            (
                "call_body_bytes_total",
                "counter",
                "Body bytes forwarded: up to workers, down to clients.",
            ),
            &[
                (&[("direction", "up")], self.bytes_up.get()),
                (&[("direction", "down")], self.bytes_down.get()),
            ],
        );
        write(
            out,
            OURS,
            (
                "call_values_ignored_total",
                "counter",
                "Malformed values in calls that were ignored.",
            ),
            &[
                (&[("value", "request_id")], self.malformed_request_ids.get()),
                (&[("value", "option")], self.malformed_options.get()),
            ],
        );
        let name = format!("{OURS}call_faults_total");
        header(
            out,
            &name,
            "Error responses generated by the node, by kind of error.",
            "counter",
        );
        for (fault, count) in self.faults() {
            let row = fault.row();
            let labels = [("fault", row.label), ("blame", row.blame.label())];
            sample(out, &name, &labels, count as f64);
        }
        let name = format!("{OURS}client_connection_closed_total");
        header(
            out,
            &name,
            "Client connections closed, by reason.",
            "counter",
        );
        for reason in CloseReason::ALL {
            let labels = [("reason", reason.label())];
            sample(out, &name, &labels, self.closes(reason) as f64);
        }
    }
}

/// One sample: its labels and its value.
type Sample<'a> = (&'a [(&'a str, &'a str)], u64);

fn write(out: &mut String, prefix: &str, (name, kind, help): Family, samples: &[Sample<'_>]) {
    let name = format!("{prefix}{name}");
    header(out, &name, help, kind);
    for (labels, value) in samples {
        sample(out, &name, labels, *value as f64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_are_counted_in_their_order() {
        let counters = Counters::default();
        for (times, reason) in CloseReason::ALL.into_iter().enumerate() {
            assert_eq!(reason as usize, times);
            (0..times).for_each(|_| counters.closed(reason));
        }
        let mut page = String::new();
        counters.render(&mut page);
        let line = "pontoon_client_connection_closed_total{reason=\"flood\"} 7\n";
        assert!(page.contains(line), "{page}");
    }

    #[test]
    fn o_met_1_every_client_series_exists_from_the_start() {
        let mut page = String::new();
        Counters::default().render(&mut page);
        for line in [
            "nvcf_grpc_proxy_service_active_connections_total 0",
            "nvcf_grpc_proxy_service_active_http_requests_total 0",
            "nvcf_grpc_proxy_service_client_connection_opened_total 0",
            "nvcf_grpc_proxy_service_client_connection_duration_seconds_count 0",
            "pontoon_call_faults_total{fault=\"worker_lost\",blame=\"worker\"} 0",
            "pontoon_client_connection_closed_total{reason=\"proxy_header\"} 0",
        ] {
            assert!(page.lines().any(|found| found == line), "{line}");
        }
    }

    #[test]
    fn every_fault_has_its_own_count() {
        let counters = Counters::default();
        for (times, fault) in Fault::ALL.into_iter().enumerate() {
            for _ in 0..times {
                counters.fault(fault);
            }
        }
        for (times, (fault, count)) in counters.faults().enumerate() {
            assert_eq!(count, times as u64, "{fault:?}");
        }
    }
}
