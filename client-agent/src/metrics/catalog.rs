//! The catalog of metrics, from which their help texts and their reference page are made.

/// One line for each metric, with tabs between its name, type, labels and help text.
const CATALOG: &str = include_str!("catalog.tsv");

const INTRODUCTION: &str = "# Metrics

`causeway reference metrics` generates this page from the catalog of metrics; do not edit it.

These are the names in Prometheus's format. A process reports only the metrics of its roles, and most counters appear with their first event.
[Monitoring](../monitoring.md) describes how to collect them.

For Consul's dashboards, two durations are also reported in milliseconds under Consul's names: `consul_dns_domain_query`, and one summary for each
HTTP method and path, such as `consul_http_GET_v1_kv__`.

| Metric | Type | Labels | Meaning |
|---|---|---|---|
";

/// The help text of a metric, by its Prometheus name with the default prefix.
pub(super) fn help(name: &str) -> Option<&'static str> {
    let mut lines = CATALOG.lines();
    let fields = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix('\t'))?;
    fields.rsplit('\t').next()
}

/// The reference page, in Markdown.
pub fn page() -> String {
    let mut page = INTRODUCTION.to_owned();
    for (name, fields) in CATALOG.lines().filter_map(|line| line.split_once('\t')) {
        page.push_str(&format!("| `{name}` | {} |\n", fields.replace('\t', " | ")));
    }
    page
}
