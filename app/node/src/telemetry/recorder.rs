//! Collects what the macros of the `metrics` crate record, and reads it as samples.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use causeway_util::series::{self, Sample, Summary, Value};
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, SharedString, Unit};
use metrics_exporter_prometheus::Distribution;
use metrics_util::registry::{AtomicStorage, Registry};
use parking_lot::Mutex;

/// The first and the last one are the minimum and the maximum of Consul's JSON.
const QUANTILES: [f64; 7] = [0.0, 0.5, 0.9, 0.95, 0.99, 0.999, 1.0];
/// Quantiles cover three periods, of which the oldest is dropped as a whole.
const PERIODS: NonZeroU32 = NonZeroU32::MIN.saturating_add(2);
const PERIOD: Duration = Duration::from_secs(20);

pub(crate) struct Recorder {
    registry: Registry<Key, AtomicStorage>,
    distributions: Mutex<BTreeMap<Arc<series::Key>, Distribution>>,
}

fn key_of(key: &Key) -> Arc<series::Key> {
    let labels = key.labels().map(|label| (label.key(), label.value()));
    Arc::new(series::Key::new(key.name(), labels))
}

impl Recorder {
    pub(super) fn new() -> Self {
        Self {
            registry: Registry::atomic(),
            distributions: Mutex::default(),
        }
    }

    /// Moves the values of each histogram, whose list would otherwise grow, into its distribution.
    pub(super) fn fold(&self) {
        let now = quanta::Instant::now();
        let mut distributions = self.distributions.lock();
        // The handles are copied, so that nobody who records has to wait for this.
        for (key, values) in self.registry.get_histogram_handles() {
            let distribution = distributions
                .entry(key_of(&key))
                .or_insert_with(|| Distribution::new_summary(Arc::default(), PERIOD, PERIODS));
            values.clear_with(|values| {
                let dated: Vec<_> = values.iter().map(|value| (*value, now)).collect();
                distribution.record_samples(&dated);
            });
        }
    }

    /// The current values of all series.
    pub(super) fn read(&self) -> Vec<Sample> {
        let mut samples = Vec::new();
        let mut add = |key, value| samples.push(Sample { key, value });
        self.registry.visit_counters(|key, total| {
            add(key_of(key), Value::Counter(total.load(Relaxed)));
        });
        self.registry.visit_gauges(|key, bits| {
            add(
                key_of(key),
                Value::Gauge(f64::from_bits(bits.load(Relaxed))),
            );
        });

        self.fold();
        for (key, distribution) in self.distributions.lock().iter() {
            let Distribution::Summary(values, _, sum) = distribution else {
                continue;
            };
            let recent = values.snapshot(quanta::Instant::now());
            let quantiles = QUANTILES.map(|at| (at, recent.quantile(at).unwrap_or(0.0)));
            let summary = Summary {
                count: values.count() as u64,
                sum: *sum,
                quantiles: quantiles.to_vec(),
            };
            add(Arc::clone(key), Value::Summary(Box::new(summary)));
        }
        samples
    }
}

/// The descriptions of metrics are in the agent's catalog of them.
impl metrics::Recorder for Recorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.registry.get_or_create_counter(key, Arc::clone))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.registry.get_or_create_gauge(key, Arc::clone))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::from_arc(self.registry.get_or_create_histogram(key, Arc::clone))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_is_read_with_its_labels_as_they_were_given() {
        let recorder = Recorder::new();
        metrics::with_local_recorder(&recorder, || {
            // Other names than literals, which would have to be in the catalog.
            let [counter, gauge, histogram] = ["c", "g", "h"];
            metrics::counter!(counter, "service" => "a\"b").increment(3);
            metrics::gauge!(gauge).set(-1.5);
            metrics::histogram!(histogram).record(1.0);
            recorder.fold();
            metrics::histogram!(histogram).record(4.0);
        });

        let samples = recorder.read();
        let expected = [
            Sample::new("c", &[("service", "a\"b")], Value::Counter(3)),
            Sample::new("g", &[], Value::Gauge(-1.5)),
        ];
        assert_eq!(samples[..2], expected);
        let Value::Summary(summary) = &samples[2].value else {
            panic!("{samples:?}");
        };
        assert_eq!((summary.count, summary.sum), (2, 5.0));
        assert_eq!(summary.quantiles[0], (0.0, 1.0));
        assert_eq!(summary.quantiles[6], (1.0, 4.0));
    }
}
