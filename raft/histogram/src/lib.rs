//! Turns openraft's runtime statistics off.
//!
//! openraft creates its histograms even without its `runtime-stats` feature, when nothing can read them. The first one makes
//! `base2histogram` (0.2.3 and 0.2.4) fill lookup tables for all 16 bucket widths: 26 MB in every node. This crate has the names that
//! openraft uses, and records nothing. Delete it once either library creates them lazily.

use std::fmt;
use std::marker::PhantomData;

/// A histogram that discards its samples.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Histogram<T = ()>(PhantomData<T>);

impl<T> Histogram<T> {
    /// Allocates nothing.
    pub fn new() -> Self {
        Self(PhantomData)
    }

    /// Discards a sample.
    pub fn record(&mut self, _value: u64) {}

    /// Discards several equal samples.
    pub fn record_n(&mut self, _value: u64, _count: u64) {}

    /// Always has no samples.
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

/// The percentiles of no samples.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "all fields are zero")]
pub struct PercentileStats {
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not recorded")
    }
}

/// A chart of such histograms.
#[derive(Debug, Default)]
pub struct AsciiChart;

impl AsciiChart {
    /// An empty chart.
    pub fn new() -> Self {
        Self
    }

    /// Leaves the chart empty.
    #[must_use]
    pub fn add(self, _name: &str, _histogram: Histogram) -> Self {
        self
    }

    /// Its text.
    pub fn detailed(&self) -> PercentileStats {
        PercentileStats::default()
    }
}
