//! Counters, gauges and histograms, and the Prometheus text format 0.0.4.
//!
//! Counters are plain atomics: counting costs a few nanoseconds and takes no lock. Every bounded label value has a
//! series from the start, so that a rate over it is never missing its first sample.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Prefix of the metrics that existing dashboards read.
pub const PREFIX: &str = "nvcf_grpc_proxy_service_";

/// Upper bounds of the histograms' buckets, seconds: a warm loopback call to a day-long stream.
pub const BUCKETS: [f64; 16] = [
    0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 300.0, 3600.0,
    86_400.0,
];

/// The index of a duration's bucket; the length of [`BUCKETS`] if it exceeds them all.
pub fn bucket(duration: Duration) -> usize {
    let seconds = duration.as_secs_f64();
    BUCKETS.partition_point(|bound| *bound < seconds)
}

/// A value that goes up and down.
#[derive(Debug, Default)]
pub struct Gauge(AtomicU64);

impl Gauge {
    /// Adds one for as long as the guard lives.
    pub fn enter(self: &std::sync::Arc<Self>) -> GaugeGuard {
        self.0.fetch_add(1, Relaxed);
        GaugeGuard(self.clone())
    }

    /// The current value.
    pub fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// Subtracts one from its [`Gauge`] when dropped.
#[derive(Debug)]
pub struct GaugeGuard(std::sync::Arc<Gauge>);

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}

/// A value that only rises.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds one.
    pub fn add(&self) {
        self.add_many(1);
    }

    /// Adds `many`.
    pub fn add_many(&self, many: u64) {
        self.0.fetch_add(many, Relaxed);
    }

    /// The current value.
    pub fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// One counter per value of a label; the values are fixed.
#[derive(Debug)]
pub struct Counters {
    label: &'static str,
    values: Vec<(&'static str, Counter)>,
}

impl Counters {
    /// Counters at zero, one for each value of the label.
    pub fn new(label: &'static str, values: &[&'static str]) -> Self {
        let values = values.iter().map(|value| (*value, Counter::default()));
        Self {
            label,
            values: values.collect(),
        }
    }

    /// Adds one to this value's counter. Values that [`Counters::new`] was not given are ignored.
    pub fn add(&self, value: &str) {
        self.add_many(value, 1);
    }

    /// Adds `many` to this value's counter.
    pub fn add_many(&self, value: &str, many: u64) {
        if let Some((_, counter)) = self.values.iter().find(|(known, _)| *known == value) {
            counter.add_many(many);
        }
    }

    /// Writes the metric with its header.
    pub fn render(&self, out: &mut String, name: &str, help: &str) {
        header(out, name, help, "counter");
        for (value, counter) in &self.values {
            let count = counter.0.load(Relaxed) as f64;
            sample(out, name, &[(self.label, value)], count);
        }
    }
}

/// A histogram of durations, in [`BUCKETS`].
#[derive(Debug, Default)]
pub struct Histogram {
    buckets: [AtomicU64; BUCKETS.len()],
    count: AtomicU64,
    sum_us: AtomicU64,
}

impl Histogram {
    /// Records one duration.
    pub fn observe(&self, duration: Duration) {
        if let Some(count) = self.buckets.get(bucket(duration)) {
            count.fetch_add(1, Relaxed);
        }
        self.count.fetch_add(1, Relaxed);
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        self.sum_us.fetch_add(micros, Relaxed);
    }

    /// Writes the samples, without a header.
    pub fn render(&self, out: &mut String, name: &str, labels: &[(&str, &str)]) {
        let mut below = 0;
        let bucket = format!("{name}_bucket");
        for (bound, count) in BUCKETS.iter().zip(&self.buckets) {
            below += count.load(Relaxed);
            let bound = bound.to_string();
            let labels = [labels, &[("le", bound.as_str())]].concat();
            sample(out, &bucket, &labels, below as f64);
        }
        // Read after the buckets: a concurrent observation must not make +Inf the smaller one.
        let count = self.count.load(Relaxed).max(below);
        sample(
            out,
            &bucket,
            &[labels, &[("le", "+Inf")]].concat(),
            count as f64,
        );
        let sum = self.sum_us.load(Relaxed) as f64 / 1e6;
        sample(out, &format!("{name}_sum"), labels, sum);
        sample(out, &format!("{name}_count"), labels, count as f64);
    }
}

/// Writes a metric's HELP and TYPE lines.
pub fn header(out: &mut String, name: &str, help: &str, kind: &str) {
    // Writing to a string can't fail.
    let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}");
}

/// Writes one sample, with escaped label values.
pub fn sample(out: &mut String, name: &str, labels: &[(&str, &str)], value: f64) {
    out.push_str(name);
    for (index, (label, text)) in labels.iter().enumerate() {
        let text = text
            .replace('\\', "\\\\")
            .replace('"', "\\\"")
            .replace('\n', "\\n");
        let _ = write!(
            out,
            "{}{label}=\"{text}\"",
            if index == 0 { '{' } else { ',' }
        );
    }
    let _ = writeln!(out, "{} {value}", if labels.is_empty() { "" } else { "}" });
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn a_histogram_counts_each_observation_in_every_bucket_above_it() {
        let histogram = Histogram::default();
        histogram.observe(Duration::from_millis(3));
        histogram.observe(Duration::from_secs(100_000));
        let mut page = String::new();
        histogram.render(&mut page, "h", &[]);
        assert!(
            page.contains("h_bucket{le=\"0.001\"} 0\nh_bucket{le=\"0.005\"} 1\n"),
            "{page}"
        );
        assert!(
            page.contains("h_bucket{le=\"86400\"} 1\nh_bucket{le=\"+Inf\"} 2\n"),
            "{page}"
        );
        assert!(page.ends_with("h_sum 100000.003\nh_count 2\n"), "{page}");
    }

    #[test]
    fn a_gauge_falls_when_its_guard_goes() {
        let gauge = Arc::new(Gauge::default());
        let one = gauge.enter();
        assert_eq!(gauge.get(), 1);
        drop(one);
        assert_eq!(gauge.get(), 0);
    }

    #[test]
    fn label_values_are_escaped() {
        let mut page = String::new();
        sample(&mut page, "m", &[("a", "x\"\\\n"), ("b", "y")], 1.5);
        assert_eq!(page, "m{a=\"x\\\"\\\\\\n\",b=\"y\"} 1.5\n");
    }
}
