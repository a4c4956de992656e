//! Metric series that end with their subject, such as a service or a finding.
//!
//! The recorder of the `metrics` crate keeps each series for the life of the process, which suits labels
//! with few values. A [`Series`] is a field of its subject's table entry, and is read only while that
//! entry exists. Entries with equal labels share one value. Both kinds are read as [`Sample`]s.

mod counts;
mod sample;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;

pub use self::counts::Counts;
pub use self::sample::{Key, Sample, Summary, Value};

/// The series that have a holder.
static ALL: Mutex<BTreeMap<Arc<Key>, Arc<Shared>>> = Mutex::new(BTreeMap::new());

#[derive(Debug)]
struct Shared {
    key: Arc<Key>,
    /// The bits of an `f64` for a gauge.
    value: AtomicU64,
}

/// One holder of a series. It is a counter if its name ends in `_total`, and otherwise a gauge.
#[derive(Debug)]
pub struct Series {
    /// It is `None` only during the drop.
    shared: Option<Arc<Shared>>,
}

fn is_counter(name: &str) -> bool {
    name.ends_with("_total")
}

impl Series {
    /// Holds the series with this name and these labels. A new one begins at 0.
    pub fn new(name: &'static str, labels: &[(&str, impl AsRef<str>)]) -> Self {
        let labels = labels.iter().map(|(label, value)| (*label, value.as_ref()));
        let key = Arc::new(Key::new(name, labels));
        let mut all = ALL.lock();
        let shared = all.entry(Arc::clone(&key)).or_insert_with(|| {
            Arc::new(Shared {
                key,
                value: AtomicU64::new(0),
            })
        });
        Self {
            shared: Some(Arc::clone(shared)),
        }
    }

    /// Adds to a counter.
    pub fn increment(&self, by: u64) {
        if let Some(shared) = &self.shared {
            shared.value.fetch_add(by, Relaxed);
        }
    }

    pub fn set(&self, value: f64) {
        self.update(|_| value);
    }

    pub fn add(&self, by: f64) {
        self.update(|value| value + by);
    }

    fn update(&self, next: impl Fn(f64) -> f64) {
        if let Some(shared) = &self.shared {
            let next = |bits| Some(next(f64::from_bits(bits)).to_bits());
            let _ = shared.value.try_update(Relaxed, Relaxed, next);
        }
    }
}

impl Drop for Series {
    fn drop(&mut self) {
        // Holders come and go only under this lock, so the count is exact.
        let mut all = ALL.lock();
        if let Some(shared) = self.shared.take()
            && Arc::strong_count(&shared) == 2
        {
            all.remove(&shared.key);
        }
    }
}

/// The current values of all series.
pub fn read() -> Vec<Sample> {
    let mut samples = Vec::new();
    for (key, shared) in ALL.lock().iter() {
        let bits = shared.value.load(Relaxed);
        let value = if is_counter(&key.name) {
            Value::Counter(bits)
        } else {
            Value::Gauge(f64::from_bits(bits))
        };
        samples.push(Sample {
            key: Arc::clone(key),
            value,
        });
    }
    samples
}

/// The series that contain a text, as Prometheus gets them, for tests.
pub fn matching(part: &str) -> Vec<String> {
    let mut text = String::new();
    for sample in read() {
        sample.write(&sample.key.name, &mut text);
    }
    let lines = text.lines().filter(|line| line.contains(part));
    lines.map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_is_shared_and_ends_with_its_last_holder() {
        let new = || Series::new("shared_total", &[("name", "a\"\\\nb")]);
        let (first, second) = (new(), new());
        first.increment(1);
        second.increment(2);
        let expected = [r#"shared_total{name="a\"\\\nb"} 3"#];
        drop(first);
        assert_eq!(matching("shared_"), expected);

        drop(second);
        assert!(ALL.lock().keys().all(|key| &*key.name != "shared_total"));
    }

    #[test]
    fn a_gauge_goes_up_and_down() {
        let gauge = Series::new("level", &[("a", "1"), ("b", "2")]);
        gauge.set(2.5);
        gauge.add(-3.0);
        assert_eq!(matching("level{"), [r#"level{a="1",b="2"} -0.5"#]);
    }
}
