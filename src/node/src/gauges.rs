//! Publishes a gauge whose labels come from users, with a limit on the number of its series.

use std::collections::BTreeMap;

/// The most series of one gauge. Further ones share the label [`OTHERS`].
const MAX_SERIES: usize = 2048;
const OTHERS: &str = "(others)";

/// A gauge that counts things by `N` labels. Users choose the value of the last one.
pub(super) struct Counts<const N: usize> {
    name: &'static str,
    labels: [&'static str; N],
    series: BTreeMap<[String; N], u32>,
}

impl<const N: usize> Counts<N> {
    pub(super) fn new(name: &'static str, labels: [&'static str; N]) -> Self {
        Self {
            name,
            labels,
            series: BTreeMap::new(),
        }
    }

    /// Replaces all counts. A series cannot be deleted, so one that has ended is set to 0.
    pub(super) fn set<'a>(&mut self, things: impl Iterator<Item = [&'a str; N]>) {
        self.series.values_mut().for_each(|count| *count = 0);
        for values in things {
            let mut key = values.map(str::to_owned);
            if self.series.len() >= MAX_SERIES
                && !self.series.contains_key(&key)
                && let Some(last) = key.last_mut()
            {
                OTHERS.clone_into(last);
            }
            *self.series.entry(key).or_default() += 1;
        }
        for (values, count) in &self.series {
            let labels = Vec::from_iter(self.labels.into_iter().zip(values.clone()));
            metrics::gauge!(self.name, &labels).set(*count);
        }
    }
}

/// The gauge of the names that another datacenter answers for. `source` tells its two writers apart.
pub(super) fn moved() -> Counts<4> {
    Counts::new(
        "causeway_failover_moved",
        ["source", "local", "datacenter", "service"],
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_beyond_the_limit_share_a_series_and_ended_ones_count_nothing() {
        let names = Vec::from_iter((0..MAX_SERIES + 7).map(|n| n.to_string()));
        let mut counts = Counts::new("test", ["kind", "name"]);
        counts.set(names.iter().map(|name| ["a", name]));
        assert_eq!(counts.series.len(), MAX_SERIES + 1);
        assert_eq!(counts.series[&["a".to_owned(), OTHERS.to_owned()]], 7);
        counts.set([["a", "0"]].into_iter());
        assert_eq!(counts.series.values().sum::<u32>(), 1);
    }
}
