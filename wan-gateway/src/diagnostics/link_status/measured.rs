//! Holds the metric series of the gateways at the other end of links.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use causeway_util::series::Series;

/// The number of a datacenter's gateways that have series of their own, because they choose their
/// names. All others share the label [`OTHERS_LABEL`].
const MAX_GATEWAYS: usize = 256;
const OTHERS_LABEL: &str = "(others)";
/// How long the series of a gateway outlast its last link.
const LINGER_TIME: Duration = Duration::from_secs(7 * 24 * 3600);

type Labels = Vec<(&'static str, &'static str)>;

/// The series of one gateway.
#[derive(Debug)]
pub(crate) struct Measured {
    datacenter: String,
    pub(crate) gateway: String,
    series: BTreeMap<(&'static str, Labels), Series>,
    used_at: Instant,
}

impl Measured {
    /// The series with a name, and with these labels after those of the gateway.
    pub(super) fn series(
        &mut self,
        name: &'static str,
        labels: &[(&'static str, &'static str)],
    ) -> &Series {
        let own = [
            ("datacenter", &*self.datacenter),
            ("gateway", &*self.gateway),
        ];
        let new = || Series::new(name, &[&own, labels].concat());
        self.series
            .entry((name, labels.to_vec()))
            .or_insert_with(new)
    }
}

/// The gateways that have series, by datacenter and label.
#[derive(Debug, Default)]
pub(crate) struct MeasuredGateways(BTreeMap<String, BTreeMap<String, Measured>>);

impl MeasuredGateways {
    /// The series of a gateway that has a link now, or has just lost it.
    pub(crate) fn of(&mut self, now: Instant, datacenter: &str, gateway: &str) -> &mut Measured {
        let known = self.0.entry(datacenter.to_owned()).or_default();
        let has_room = known.len() < MAX_GATEWAYS || known.contains_key(gateway);
        let label = if has_room { gateway } else { OTHERS_LABEL };
        let measured = known.entry(label.to_owned()).or_insert_with(|| Measured {
            datacenter: datacenter.to_owned(),
            gateway: label.to_owned(),
            series: BTreeMap::new(),
            used_at: now,
        });
        measured.used_at = now;
        measured
    }

    /// Ends the series of the gateways that have long had no link.
    pub(crate) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, known| {
            known.retain(|_, measured| now < measured.used_at + LINGER_TIME);
            !known.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "a test's clock")]
    use causeway_util::series::matching;

    use super::*;

    #[test]
    fn gateways_that_name_themselves_anew_make_no_metrics_without_end() {
        let (mut measured, start) = (MeasuredGateways::default(), Instant::now());
        for number in 0..2 * MAX_GATEWAYS {
            measured
                .of(start, "dc3", &format!("g{number}"))
                .series("renamed", &[]);
        }
        assert_eq!(matching("renamed{").len(), MAX_GATEWAYS + 1);
        let later = start + LINGER_TIME;
        let labels = [("dc3", "g0"), ("dc3", "g999"), ("dc2", "g999")]
            .map(|(datacenter, gateway)| measured.of(later, datacenter, gateway).gateway.clone());
        assert_eq!(labels, ["g0", OTHERS_LABEL, "g999"]);

        measured.expire(later);
        assert_eq!(matching("renamed{").len(), 2);
        assert_eq!(measured.of(later, "dc3", "g999").gateway, "g999");
    }
}
