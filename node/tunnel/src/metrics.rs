//! The metrics of sessions, tunnels and relays.
//!
//! Existing dashboards and alerts read the names with the prefix `nvcf_grpc_proxy_service_` (O-MET-1); all others begin with
//! `pontoon_`.

use crate::tunnel::close;
use parking_lot::Mutex;
use pontoon_net::metrics::{Counter, Counters, Gauge, Histogram, PREFIX, header, sample, tasks};
use pontoon_peer::relay;
use pontoon_proto::id::{FunctionId, TenantId, VersionId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A function's series is removed after this long without a new session.
const SERIES_EXPIRE: Duration = Duration::from_secs(6 * 60 * 60);

/// Maximum number of functions with their own series. Each takes about 200 bytes in memory and per scrape, 2 MB in
/// total. Further functions are not counted separately.
const FUNCTIONS_MAX: usize = 10_000;

/// The results of a CONNECT on the worker port (K-CON-2): the label between nodes, and the label on the metric.
const CONNECT_RESULTS: [(&str, &str); 8] = [
    ("ok", "accepted"),
    ("missing_auth", "rejected_missing_auth"),
    ("missing_id", "rejected_missing_requestid"),
    ("invalid_id", "rejected_invalid_requestid"),
    ("wrong_id", "rejected_requestid_mismatch"),
    ("expired", "rejected_token_expired"),
    ("used", "used"),
    ("unknown", "rejected_token_unknown"),
];

/// The reasons for rejecting a new session (C-ERR-8): a limit, or a full queue.
pub const OPENS_REFUSED: [&str; 7] = [
    "tenant_sessions",
    "tenant_rate",
    "version_sessions",
    "version_rate",
    "user_rate",
    "user_tokens",
    "queue",
];

/// The results of an attempt to open a tunnel on an idle link.
pub(crate) const SPARE_RESULTS: [&str; 3] = ["adopted", "refused", "broken"];

/// A function's label values.
type Function = (FunctionId, VersionId, TenantId);

/// The metrics of sessions and tunnels. `call::Counters` has those of the client side.
#[derive(Debug)]
#[expect(missing_docs, reason = "each is named and explained in `render`")]
pub struct Metrics {
    pub worker_connections_active: Arc<Gauge>,
    pub session_opens: Histogram,
    pub session_resumes: Histogram,
    pub worker_connection_duration: Histogram,
    pub worker_connection_opened: Counter,
    pub worker_connection_closed: Counters,
    pub worker_connection_close_code: Counters,
    worker_connect: Counters,
    /// By result, in the order of [`CONNECT_RESULTS`].
    token_ages: [Histogram; CONNECT_RESULTS.len()],
    pub worker_token_issued: Counter,
    pub opens_refused: Counters,
    pub relays_active: Arc<Gauge>,
    pub relays: Counters,
    pub relays_closed: Counters,
    pub relay_bytes: Counters,
    pub spares: Counters,
    pub spares_idle: Arc<Gauge>,
    functions: Mutex<BTreeMap<Function, Opens>>,
}

/// The counts of a function's new sessions.
#[derive(Clone, Copy, Debug)]
struct Opens {
    opened: u64,
    /// Those that had to wait for a slot.
    waited: u64,
    last: Instant,
}

impl Default for Metrics {
    fn default() -> Self {
        Self {
            worker_connections_active: Default::default(),
            session_opens: Histogram::default(),
            session_resumes: Histogram::default(),
            worker_connection_duration: Histogram::default(),
            worker_connection_opened: Counter::default(),
            worker_connection_closed: Counters::new("reason", &close::METRIC_REASONS),
            worker_connection_close_code: Counters::new("code", &close::METRIC_CODES),
            worker_connect: Counters::new("result", &CONNECT_RESULTS.map(|(_, name)| name)),
            token_ages: Default::default(),
            worker_token_issued: Counter::default(),
            opens_refused: Counters::new("limit", &OPENS_REFUSED),
            relays_active: Default::default(),
            relays: Counters::new("result", &relay::RESULTS),
            relays_closed: Counters::new("reason", &relay::ends()),
            relay_bytes: Counters::new("direction", &["to_worker", "from_worker"]),
            spares: Counters::new("result", &SPARE_RESULTS),
            spares_idle: Default::default(),
            functions: Mutex::default(),
        }
    }
}

impl Metrics {
    /// Counts the result of a CONNECT, and the age of its ticket if it had one.
    pub fn connected(&self, result: &str, age: Option<Duration>) {
        let results = CONNECT_RESULTS.iter().zip(&self.token_ages);
        for ((_, name), ages) in results.filter(|((known, _), _)| *known == result) {
            self.worker_connect.add(name);
            if let Some(age) = age {
                ages.observe(age);
            }
        }
    }

    /// Counts a new session. `took` is the time from the request's headers to the first tunnel.
    pub fn session_opened(
        &self,
        function: FunctionId,
        version: VersionId,
        tenant: TenantId,
        now: Instant,
        took: Duration,
    ) {
        self.session_opens.observe(took);
        self.count((function, version, tenant), now, |opens| opens.opened += 1);
    }

    /// Counts a new session that has to wait for a slot.
    pub fn session_waits(
        &self,
        function: FunctionId,
        version: VersionId,
        tenant: TenantId,
        now: Instant,
    ) {
        self.count((function, version, tenant), now, |opens| opens.waited += 1);
    }

    fn count(&self, function: Function, now: Instant, count: impl FnOnce(&mut Opens)) {
        let mut functions = self.functions.lock();
        if functions.len() < FUNCTIONS_MAX || functions.contains_key(&function) {
            let opens = functions.entry(function).or_insert(Opens {
                opened: 0,
                waited: 0,
                last: now,
            });
            count(opens);
            opens.last = now;
        }
    }

    /// Renders the metrics in the Prometheus text format.
    pub fn render(&self, now: Instant) -> String {
        let mut out = String::with_capacity(32 << 10);
        let single = |out: &mut String, name: &str, help, kind, value: u64| {
            header(out, name, help, kind);
            sample(out, name, &[], value as f64);
        };
        let name = format!("{PREFIX}worker_connections_active");
        single(
            &mut out,
            &name,
            "Open tunnels.",
            "gauge",
            self.worker_connections_active.get(),
        );
        type Series<'a> = (&'a [(&'a str, &'a str)], &'a Histogram);
        let result = CONNECT_RESULTS.map(|(_, name)| [("result", name)]);
        let ages: Vec<Series<'_>> = result
            .iter()
            .zip(&self.token_ages)
            .map(|(labels, ages)| (&labels[..], ages))
            .collect();
        let histograms: [(&str, &str, &[Series<'_>]); 3] = [
            (
                "session_init_seconds_total",
                "Time from a call's request headers until it has a session and a tunnel.",
                &[
                    (&[("is_reconnect", "false")], &self.session_opens),
                    (&[("is_reconnect", "true")], &self.session_resumes),
                ],
            ),
            (
                "worker_connection_duration_seconds",
                "Lifetime of tunnels.",
                &[(&[], &self.worker_connection_duration)],
            ),
            (
                "worker_connect_token_age_seconds",
                "Age of tickets at use.",
                &ages,
            ),
        ];
        for (name, help, series) in histograms {
            let name = format!("{PREFIX}{name}");
            header(&mut out, &name, help, "histogram");
            for (labels, histogram) in series {
                histogram.render(&mut out, &name, labels);
            }
        }
        let name = format!("{PREFIX}worker_connection_opened_total");
        let opened = self.worker_connection_opened.get();
        single(&mut out, &name, "Tunnels opened.", "counter", opened);
        let name = format!("{PREFIX}worker_token_issued_total");
        let issued = self.worker_token_issued.get();
        single(&mut out, &name, "Tickets issued.", "counter", issued);
        let families = [
            (
                "worker_connection_closed_total",
                "Tunnels closed, by reason.",
                &self.worker_connection_closed,
            ),
            (
                "worker_connection_close_code_total",
                "Tunnels closed, by code.",
                &self.worker_connection_close_code,
            ),
            (
                "worker_connect_total",
                "CONNECTs of sidecars, by result.",
                &self.worker_connect,
            ),
        ];
        for (name, help, family) in families {
            family.render(&mut out, &format!("{PREFIX}{name}"), help);
        }
        let name = "pontoon_relays_active";
        let help = "Tunnels that this node relays to other nodes.";
        single(&mut out, name, help, "gauge", self.relays_active.get());
        let name = "pontoon_spare_tunnels";
        let help = "Idle links available for tunnels.";
        single(&mut out, name, help, "gauge", self.spares_idle.get());
        let families = [
            (
                "pontoon_opens_refused_total",
                "New sessions rejected, by limit.",
                &self.opens_refused,
            ),
            (
                "pontoon_relays_total",
                "CONNECTs whose ticket another node issued, by result.",
                &self.relays,
            ),
            (
                "pontoon_relays_closed_total",
                "Relays ended, by reason.",
                &self.relays_closed,
            ),
            (
                "pontoon_relay_bytes_total",
                "Bytes relayed, counted at the end of each relay.",
                &self.relay_bytes,
            ),
            (
                "pontoon_spare_tunnels_total",
                "Attempts to open a tunnel on an idle link, by result.",
                &self.spares,
            ),
        ];
        for (name, help, family) in families {
            family.render(&mut out, name, help);
        }
        tasks(&mut out);
        self.render_functions(&mut out, now);
        out
    }

    fn render_functions(&self, out: &mut String, now: Instant) {
        // Calls wait for the lock, so nothing is written while it is held.
        let functions: Vec<(Function, Opens)> = {
            let mut functions = self.functions.lock();
            functions.retain(|_, opens| now.saturating_duration_since(opens.last) < SERIES_EXPIRE);
            functions.iter().map(|(of, opens)| (*of, *opens)).collect()
        };
        type Count = fn(&Opens) -> u64;
        let families: [(&str, &str, Count); 2] = [
            (
                "function_request_total",
                "New sessions by function.",
                |opens| opens.opened,
            ),
            (
                "pontoon_session_waits_total",
                "New sessions that had to wait for a free slot, by function.",
                |opens| opens.waited,
            ),
        ];
        for (name, help, count) in families {
            header(out, name, help, "counter");
            for ((function, version, tenant), opens) in &functions {
                let function = function.to_string();
                let version = version.to_string();
                let tenant = tenant.to_string();
                let labels = [
                    ("function_id", function.as_str()),
                    ("function_version_id", version.as_str()),
                    ("nca_id", tenant.as_str()),
                ];
                sample(out, name, &labels, count(opens) as f64);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn o_met_1_every_bounded_label_value_exists_from_the_start() {
        let page = Metrics::default().render(pontoon_net::clock::now());
        for line in [
            "nvcf_grpc_proxy_service_worker_connections_active 0",
            "nvcf_grpc_proxy_service_worker_connect_total{result=\"used\"} 0",
            "nvcf_grpc_proxy_service_worker_connection_closed_total{reason=\"worker_closed\"} 0",
            "nvcf_grpc_proxy_service_session_init_seconds_total_count{is_reconnect=\"true\"} 0",
            "nvcf_grpc_proxy_service_worker_connect_token_age_seconds_bucket{result=\"accepted\",le=\"+Inf\"} 0",
            "pontoon_opens_refused_total{limit=\"tenant_rate\"} 0",
            "# TYPE function_request_total counter",
        ] {
            assert!(page.lines().any(|found| found == line), "{line}");
        }
    }

    #[test]
    fn a_functions_series_disappears_after_six_quiet_hours() {
        let metrics = Metrics::default();
        let now = pontoon_net::clock::now();
        metrics.session_opened(
            FunctionId::from_random([1; 16]),
            VersionId::from_random([2; 16]),
            TenantId::from_random([3; 16]),
            now,
            Duration::ZERO,
        );
        assert!(
            metrics
                .render(now)
                .contains("function_request_total{function_id=")
        );
        assert!(
            !metrics
                .render(now + SERIES_EXPIRE)
                .contains("function_request_total{")
        );
    }
}
