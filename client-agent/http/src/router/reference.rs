//! Renders the reference page of the HTTP API from the table of endpoints.

use super::endpoints::{BlockingMode, Endpoint, TABLE};

/// Introduction: what all endpoints have in common.
const HEAD: &str = "# HTTP API

Made from the table of endpoints by `causeway reference http`; do not edit.

A path that ends in `/` is followed by a name. Responses and their fields are those of Consul \
                    1.8.7.

* **Every request** accepts `pretty` (indented JSON) and a token (`X-Consul-Token`, \
                    `Authorization: Bearer`, `?token=`). `OPTIONS` lists the
  methods of a path in `Allow`.
* **dc**: datacenter to ask. Default: the agent's own. For services, `any` selects the nearest one \
                    with healthy instances.
* **Modes**, for paths that have them: by default the leader answers. `consistent`: the leader, \
                    after a majority has confirmed its leadership.
  `stale`: any server; `max_stale` limits the staleness. `X-Consul-KnownLeader` and \
                    `X-Consul-LastContact` (ms) show how current a response is.
  `discovery_max_stale` changes the default. `cached`: the agent's own copy (`Age`, `X-Cache`), \
                    which only `health/service`,
  `catalog/service`, `catalog/services` and `catalog/datacenters` have. Other paths ignore it.
* **Waits** are blocking queries: with the `index` of the last response (`X-Consul-Index`), the \
                    next one comes after a change, or after `wait`
  (`default_query_time`, at most `max_query_time`, and up to a sixteenth more). A query waits as \
                    long as the index of its result is not higher than
  `index`; restoring a snapshot wakes it. An index has at most 14 digits. If it is lower than the \
                    last one, continue with the lower one.
  `hash` waits for another `X-Consul-ContentHash`.
* **filter** is an expression in Consul's language (`Service.Tags contains \"a\"`, `and`, `or`, \
                    `not`, `matches`, ...).
* **ns** and **partition**, or their headers, are refused with 400 by the paths marked so: there \
                    is one namespace.
* **Codes** of all paths: 200; 400 invalid request; 403 refused by the rights of the token or by \
                    the configuration
  (`http_config.block_endpoints`, `allow_write_http_from`); 404 unknown path; 405 method not \
                    allowed; 413 body too large; 429 limit reached
  (`limits`); 431 request header too large; 500 any other failure, with Consul's text. \
                    `X-Causeway-Reason` gives the reason in one word.
* **Notice**: `X-Causeway-Notice` has a notice for operators, such as the parts of a write that \
                    have no effect, or a certificate of this agent
  that expires and was not renewed. Commands print it as a warning.
";

/// Renders the page as Markdown.
pub fn page() -> String {
    let mut page = HEAD.to_owned();
    let mut family = "";
    for row in TABLE {
        let segment = row.path.split('/').nth(2).unwrap_or_default();
        if segment != family || page.len() == HEAD.len() {
            family = segment;
            let title = if segment.is_empty() {
                "/".to_owned()
            } else {
                format!("/v1/{segment}")
            };
            page.push_str(&format!(
                "\n## `{title}`\n\n| methods | path | parameters | modes | waits | ns | codes | \
                 description |\n|---|---|---|---|---|---|---|---|\n"
            ));
        }
        page.push_str(&line(row));
    }
    page
}

fn line(row: &Endpoint) -> String {
    let list = |items: Vec<String>| items.join(", ");
    let methods = list(
        row.methods
            .iter()
            .map(|method| (*method).to_owned())
            .collect(),
    );
    let params = list(row.params.iter().map(|name| format!("`{name}`")).collect());
    let waits = match row.waits {
        BlockingMode::No => "",
        BlockingMode::Index => "index",
        BlockingMode::Hash => "hash",
    };
    let codes = list(row.codes.iter().map(u16::to_string).collect());
    let modes = if row.modes { "all" } else { "" };
    let spaced = if row.spaced { "refused" } else { "" };
    format!(
        "| {methods} | `{}` | {params} | {modes} | {waits} | {spaced} | {codes} | {} |\n",
        row.path, row.doc
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_endpoint_has_its_line() {
        let page = page();
        for row in TABLE {
            assert!(
                page.contains(&format!("| `{}` |", row.path)),
                "{}",
                row.path
            );
            assert!(
                row.doc.ends_with('.') && row.doc.len() > 5,
                "{} says nothing",
                row.path
            );
            assert!(row.modes || !row.fails_as_read, "{}", row.path);
        }
        let families: std::collections::BTreeSet<_> =
            TABLE.iter().map(|row| row.path.split('/').nth(2)).collect();
        assert_eq!(
            page.matches("| methods |").count(),
            families.len(),
            "a table for each family"
        );
    }
}
