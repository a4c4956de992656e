//! Names of metrics as in Consul, and filters (`telemetry.metrics_prefix`, `prefix_filter`,
//! `filter_default`).

/// Default prefix of names.
const DEFAULT_PREFIX: &str = "consul";

/// Prefix, host and filter of metric names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricNames {
    /// Prefix in place of `consul` (`telemetry.metrics_prefix`).
    pub prefix: String,
    /// Host in the names of gauges; empty: none (`telemetry.disable_hostname`).
    pub host: String,
    /// Whether to show metrics without a matching rule (`telemetry.filter_default`).
    pub default: bool,
    /// Prefixes and whether to show matching metrics (`telemetry.prefix_filter`). The longest
    /// matching one applies.
    pub rules: Vec<(String, bool)>,
}

impl Default for MetricNames {
    fn default() -> Self {
        Self {
            prefix: DEFAULT_PREFIX.into(),
            host: String::new(),
            default: true,
            rules: Vec::new(),
        }
    }
}

impl MetricNames {
    /// Parses an entry of `telemetry.prefix_filter`: `+consul.http` or `-consul.raft`.
    pub fn rule(text: &str) -> Option<(String, bool)> {
        let (rest, shown) = match text.strip_prefix('+') {
            Some(rest) => (rest, true),
            None => (text.strip_prefix('-')?, false),
        };
        Some((rest.to_owned(), shown))
    }

    /// The configured name, without the host.
    pub(crate) fn plain(&self, dotted: &str) -> String {
        match dotted.strip_prefix(DEFAULT_PREFIX) {
            Some(rest) if rest.starts_with('.') && self.prefix != DEFAULT_PREFIX => {
                format!("{}{rest}", self.prefix)
            }
            _ => dotted.to_owned(),
        }
    }

    /// The configured name of a gauge, which includes the host.
    pub(crate) fn gauge(&self, dotted: &str) -> String {
        match dotted.strip_prefix("consul.") {
            Some(rest) if !self.host.is_empty() => format!("{}.{}.{rest}", self.prefix, self.host),
            _ => self.plain(dotted),
        }
    }

    /// Whether to show a metric, by its configured name: with the host, as Consul compares it, or
    /// without.
    pub(crate) fn shows(&self, dotted: &str, gauge: bool) -> bool {
        if self.rules.is_empty() {
            return self.default;
        }
        let verdict = |name: &str| {
            let fitting = self
                .rules
                .iter()
                .filter(|(prefix, _)| name.starts_with(prefix.as_str()));
            fitting
                .max_by_key(|(prefix, _)| prefix.len())
                .map(|(_, shown)| *shown)
        };
        let with_host = if gauge {
            verdict(&self.gauge(dotted))
        } else {
            None
        };
        with_host
            .or_else(|| verdict(&self.plain(dotted)))
            .unwrap_or(self.default)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_filters() {
        let naming = MetricNames {
            prefix: "dc".into(),
            host: "h".into(),
            default: false,
            rules: ["+dc.http", "-dc.http.GET", "+dc.h.raft", "+dc.serf"]
                .iter()
                .filter_map(|r| MetricNames::rule(r))
                .collect(),
        };
        assert_eq!(naming.plain("consul.raft.apply"), "dc.raft.apply");
        assert_eq!(naming.gauge("consul.raft.apply"), "dc.h.raft.apply");
        assert_eq!(naming.gauge("causeway_x"), "causeway_x");
        for (name, gauge, shown) in [
            ("consul.http.PUT.v1", false, true),
            ("consul.http.GET.v1", false, false),
            ("consul.raft.last_index", true, true),
            ("consul.raft.apply", false, false),
            ("consul.serf.x", true, true),
            ("causeway_x", true, false),
        ] {
            assert_eq!(naming.shows(name, gauge), shown, "{name}");
        }
        assert!(MetricNames::default().shows("consul.x", true));
        assert_eq!(MetricNames::rule("consul.x"), None);
    }
}
