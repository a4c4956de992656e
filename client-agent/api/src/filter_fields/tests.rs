//! Servers filter messages, and agents filter JSON. A server must never drop a row that the agent keeps.

use causeway_proto::catalog::{Check, Node, Service, ServiceAddress, ServiceHealth};
use causeway_proto::rows::CatalogRow;
use causeway_util::filter::{Filter, Row};
use serde_json::{Value, json};

use super::*;
use crate::render::{CheckJson, NodeJson, Rendering, ServiceHealthJson, ServiceNodeJson};

const VALUES: [&str; 8] = ["", "a", "b", "ab", "1", "2", "true", "virtual"];

fn selectors(prefix: &str, shape: &Shape) -> Vec<String> {
    let below =
        |name: &str, shape| selectors(format!("{prefix}.{name}").trim_start_matches('.'), shape);
    let mut all = match shape {
        Fields(fields) => fields
            .iter()
            .flat_map(|(name, shape)| below(name, shape))
            .collect(),
        Map(inner) => ["a", "wan", "virtual"]
            .iter()
            .flat_map(|key| below(key, inner))
            .collect(),
        List(inner @ Fields(_)) => selectors(prefix, inner),
        _ => Vec::new(),
    };
    all.push(prefix.to_owned());
    all
}

/// Every comparison that is valid for a shape.
fn comparisons(shape: &Shape) -> Vec<String> {
    let operators = [
        "==",
        "!=",
        "contains",
        "not contains",
        "matches",
        "not matches",
    ];
    let mut tails = vec!["is empty".to_owned(), "is not empty".to_owned()];
    tails.extend(
        operators
            .iter()
            .flat_map(|op| VALUES.map(|value| format!("{op} `{value}`"))),
    );
    let mut all = Vec::new();
    for selector in selectors("", shape) {
        all.extend(tails.iter().map(|tail| format!("{selector} {tail}")));
    }
    all.retain(|text| Filter::parse(text).is_ok_and(|it| it.check(shape).is_ok()));
    all
}

fn instances() -> [ServiceHealth; 3] {
    let map = |key: &str, value: &str| [(key.to_owned(), value.to_owned())].into();
    let check = |text: &str, other: &str| Check {
        node: text.into(),
        id: other.into(),
        status: text.into(),
        output: other.into(),
        service_name: text.into(),
        service_tags: vec![other.into()],
        ..Check::default()
    };
    let instance = |wan: &str, port| ServiceHealth {
        node: Some(Node {
            name: "ab".into(),
            address: "a".into(),
            tagged_addresses: map("wan", wan),
            meta: map("a", "b"),
            ..Node::default()
        }),
        service: Some(Service {
            id: "b".into(),
            name: "ab".into(),
            address: "a".into(),
            port: 1,
            tags: vec!["ab".into(), "1".into()],
            meta: map("a", ""),
            enable_tag_override: true,
            tagged_addresses: [(
                "wan".to_owned(),
                ServiceAddress {
                    address: wan.into(),
                    port,
                },
            )]
            .into(),
            ..Service::default()
        }),
        checks: vec![check("a", "b"), check("ab", "1")],
    };
    let empty = ServiceHealth {
        node: Some(Node::default()),
        service: Some(Service::default()),
        checks: Vec::new(),
    };
    [instance("a", 1), instance("b", 2), empty]
}

/// Returns the number of filters for which the server drops the row.
fn compare(shape: &Shape, row: &impl Row, rendered: &[Value]) -> usize {
    let single = comparisons(shape);
    let mut dropped = 0;
    for (one, other) in single.iter().zip(single.iter().cycle().step_by(37)) {
        for text in [
            format!("({one})"),
            format!("not {one}"),
            format!("{one} or not {other}"),
            format!("not ({one} and {other})"),
        ] {
            let filter = Filter::parse(&text).unwrap();
            if !filter.may_match(row) {
                dropped += 1;
                assert!(
                    !rendered.iter().any(|it| filter.matches(it)),
                    "{text} on {rendered:?}"
                );
            }
        }
    }
    dropped
}

#[test]
fn a_server_drops_no_row_that_matches_in_any_rendering() {
    let renderings =
        [(false, None), (true, Some([127, 0, 0, 2].into()))].map(|(translate, virtual_address)| {
            Rendering {
                datacenter: "a",
                translate,
                virtual_address,
            }
        });
    for instance in &instances() {
        let (node, service) = instance
            .node
            .as_ref()
            .zip(instance.service.as_ref())
            .unwrap();
        let mut dropped = vec![
            compare(&NODE, node, &renderings.map(|it| json!(NodeJson(node, it)))),
            compare(
                &SERVICE_NODE,
                &CatalogRow(node, service),
                &renderings.map(|it| json!(ServiceNodeJson(node, service, it))),
            ),
            compare(
                &SERVICE_HEALTH,
                instance,
                &renderings.map(|it| json!(ServiceHealthJson::new(instance, it))),
            ),
        ];
        dropped.extend(
            instance
                .checks
                .iter()
                .map(|check| compare(&CHECK, check, &[json!(CheckJson::new(check))])),
        );
        assert!(dropped.iter().all(|count| *count > 100), "{dropped:?}");
    }
}
