//! Publishes a gauge whose labels come from users. Its series end with what they count.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::Series;

/// How long an ended series stays at 0. A collector such as StatsD would otherwise keep its last value.
const LINGER_TIME: Duration = Duration::from_secs(300);

/// A gauge that counts things by `N` labels.
#[derive(Debug)]
pub struct Counts<const N: usize> {
    name: &'static str,
    labels: [&'static str; N],
    keeps_zeros: bool,
    /// Each series, and since when it is 0.
    series: BTreeMap<[String; N], (Series, Option<Instant>)>,
}

impl<const N: usize> Counts<N> {
    /// A gauge without series.
    pub fn new(name: &'static str, labels: [&'static str; N]) -> Self {
        Self {
            name,
            labels,
            keeps_zeros: false,
            series: BTreeMap::new(),
        }
    }

    /// Lets ended series stay at 0, which suits labels with few values.
    #[must_use]
    pub fn keeping_zeros(self) -> Self {
        Self {
            keeps_zeros: true,
            ..self
        }
    }

    /// Replaces all counts.
    pub fn set<'a>(&mut self, now: Instant, things: impl Iterator<Item = [&'a str; N]>) {
        let mut counts = BTreeMap::<_, u32>::new();
        for values in things {
            *counts.entry(values.map(str::to_owned)).or_default() += 1;
        }
        self.series.retain(|values, (series, ended_at)| {
            if counts.contains_key(values) {
                return true;
            }
            series.set(0.0);
            self.keeps_zeros || now < *ended_at.get_or_insert(now) + LINGER_TIME
        });
        for (values, count) in counts {
            let (series, ended_at) = self.series.entry(values).or_insert_with_key(|values| {
                let labels = Vec::from_iter(self.labels.into_iter().zip(values));
                (Series::new(self.name, &labels), None)
            });
            series.set(count.into());
            *ended_at = None;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "a test's clock")]
    use super::super::matching;
    use super::*;

    #[test]
    fn an_ended_series_is_zero_before_it_is_removed() {
        let (mut counts, now) = (Counts::new("ended", ["subject"]), Instant::now());
        counts.set(now, [["preview"]].into_iter());
        counts.set(now, [["database"]; 2].into_iter());
        let database = r#"ended{subject="database"} 2"#;
        assert_eq!(
            matching("ended{"),
            [database, r#"ended{subject="preview"} 0"#]
        );
        counts.set(now + LINGER_TIME, [["database"]; 2].into_iter());
        assert_eq!(matching("ended{"), [database]);
    }
}
