//! Selects instances for prepared queries of other datacenters.

use causeway_proto::catalog::ServiceHealth;
use causeway_proto::query::ServiceQuery;

/// Whether an instance matches, by Consul's rules: no check is critical (or all pass, if
/// requested), except ignored ones, and tags and metadata match. A tag after `!` must be absent.
pub(super) fn matches_query(instance: &ServiceHealth, query: &ServiceQuery) -> bool {
    let ignored = |id: &str| {
        query
            .ignore_check_ids
            .iter()
            .flat_map(|list| &list.values)
            .any(|ignored| ignored == id)
    };
    let is_healthy = |status: &str| {
        if query.only_passing {
            status == "passing"
        } else {
            status != "critical"
        }
    };
    let (Some(node), Some(service)) = (&instance.node, &instance.service) else {
        return false;
    };
    let has = |tag: &str| service.tags.iter().any(|own| own.eq_ignore_ascii_case(tag));
    let mut tags = query.tags.iter().flat_map(|list| &list.values);
    let mut node_meta = query.node_meta.iter().flat_map(|map| &map.values);
    let mut service_meta = query.service_meta.iter().flat_map(|map| &map.values);
    instance
        .checks
        .iter()
        .all(|check| is_healthy(&check.status) || ignored(&check.id))
        && tags.all(|tag| {
            tag.strip_prefix('!')
                .map_or_else(|| has(tag), |unwanted| !has(unwanted))
        })
        && node_meta.all(|(key, value)| node.meta.get(key) == Some(value))
        && service_meta.all(|(key, value)| service.meta.get(key) == Some(value))
}

#[cfg(test)]
mod tests {
    use causeway_proto::catalog::{Check, Node, Service, StringList};
    use causeway_proto::query::StringMap;

    use super::*;

    #[test]
    fn checks_tags_and_metadata_decide() {
        let instance = |status: &str| ServiceHealth {
            node: Some(Node {
                meta: [("rack".into(), "7".into())].into(),
                ..Node::default()
            }),
            service: Some(Service {
                tags: vec!["v1".into()],
                ..Service::default()
            }),
            checks: vec![Check {
                id: "up".into(),
                status: status.into(),
                ..Check::default()
            }],
        };
        let tags = |tag: &str| ServiceQuery {
            tags: Some(StringList {
                values: vec![tag.into()],
            }),
            ..ServiceQuery::default()
        };
        let rack = |value: &str| ServiceQuery {
            node_meta: Some(StringMap {
                values: [("rack".into(), value.into())].into(),
            }),
            ..ServiceQuery::default()
        };
        let ignoring = ServiceQuery {
            ignore_check_ids: Some(StringList {
                values: vec!["up".into()],
            }),
            ..ServiceQuery::default()
        };
        let strict = ServiceQuery {
            only_passing: true,
            ..ServiceQuery::default()
        };
        for (status, query, yes) in [
            ("passing", ServiceQuery::default(), true),
            ("warning", ServiceQuery::default(), true),
            ("warning", strict, false),
            ("critical", ServiceQuery::default(), false),
            ("critical", ignoring, true),
            ("passing", tags("V1"), true),
            ("passing", tags("!v1"), false),
            ("passing", tags("v2"), false),
            ("passing", rack("7"), true),
            ("passing", rack("8"), false),
        ] {
            assert_eq!(
                matches_query(&instance(status), &query),
                yes,
                "{status} {query:?}"
            );
        }
    }
}
