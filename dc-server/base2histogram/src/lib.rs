//! The names that openraft needs in order to compile. Nothing can read its histograms, so nothing
//! is recorded.

use std::fmt;
use std::marker::PhantomData;

/// A histogram that stays empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Histogram<T = ()>(PhantomData<T>);

impl<T> Histogram<T> {
    /// An empty histogram.
    pub fn new() -> Self {
        Self(PhantomData)
    }

    /// Discards a value.
    pub fn record(&mut self, _value: u64) {}

    /// Discards several equal values.
    pub fn record_n(&mut self, _value: u64, _count: u64) {}

    /// The percentiles of no samples.
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

/// The number of samples, and those percentiles that openraft names.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PercentileStats {
    pub samples: u64,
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

/// A chart that is never drawn.
pub struct AsciiChart;

impl AsciiChart {
    /// An empty chart.
    pub fn new() -> Self {
        Self
    }

    /// Discards a series.
    pub fn add(self, _name: &str, _series: Histogram) -> Self {
        self
    }
}
