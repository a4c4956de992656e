//! Tests of events without gossip: ring buffer, index, filters.

use std::sync::Arc;

use causeway_proto::event::events_client::EventsClient;
use causeway_proto::event::{Event as Message, FireRequest};
use causeway_proto::rejection::Reason;

use super::fake::{Echo, agent};
use super::ring::{MAX_EVENTS, index};
use super::*;

fn event(id: u128, name: &str) -> Event {
    Event {
        id,
        name: name.into(),
        version: VERSION,
        ..Event::default()
    }
}

/// Two responses of the real Consul 1.8.7: its IDs, and the indexes that it computed from them.
#[test]
fn the_index_is_consuls() {
    for (id, expected) in [
        (
            "9f8b43e1-cc52-e21a-8f05-c20eeadfcbaf",
            1_193_033_815_443_712_437,
        ),
        (
            "43253f6d-d639-1de5-3e2c-513cd5fc5d48",
            9_009_853_823_766_053_037,
        ),
    ] {
        assert_eq!(
            index(&event(uuid::parse(id).unwrap(), "x")),
            expected,
            "{id}"
        );
    }
}

#[test]
fn the_ring_keeps_the_latest() {
    let mut ring = Ring::default();
    assert_eq!(ring.list(""), (Vec::new(), 1));
    for id in 1..=300 {
        ring.push(Arc::new(event(
            id,
            if id % 2 == 0 { "even" } else { "odd" },
        )));
    }
    let (all, last) = ring.list("");
    assert_eq!((all.len(), all[0].id, last), (MAX_EVENTS, 45, 300));
    let (odd, last) = ring.list("odd");
    assert_eq!((odd.len(), odd[0].id, last), (MAX_EVENTS / 2, 45, 299));
    assert_eq!(ring.list("od"), (Vec::new(), 1));
}

fn filters(node: &str, service: &str, tag: &str) -> Result<Filters, FilterError> {
    Filters::of(&Event {
        node_filter: node.into(),
        service_filter: service.into(),
        tag_filter: tag.into(),
        ..event(1, "x")
    })
}

#[test]
fn filters_are_of_node_and_service() {
    let tags = [
        vec!["v1".to_owned(), "blue".to_owned()],
        vec!["v2".to_owned()],
    ];
    let services = [("web-1", tags[0].as_slice()), ("db", tags[1].as_slice())];
    for (node, service, tag, expected) in [
        ("", "", "", true),
        ("s", "", "", true),
        ("^s1$", "", "", true),
        ("^s$", "", "", false),
        ("", "web", "", true),
        // The filter applies to the ID, not the name, as in Consul.
        ("", "^web-1$", "", true),
        ("", "^web$", "", false),
        ("", "web", "blu", true),
        ("", "web", "^v[0-9]$", true),
        ("", "web", "v2", false),
        ("", ".", "v2", true),
        ("zzz", "web", "v1", false),
        ("", "cache", "", false),
    ] {
        let filters = filters(node, service, tag).unwrap();
        assert_eq!(
            filters.take("s1", services),
            expected,
            "{node:?} {service:?} {tag:?}"
        );
    }
    assert!(!filters("", "web", "").unwrap().take("s1", []));
}

/// The texts are those of the real Consul 1.8.7.
#[test]
fn bad_filters_are_named() {
    for (node, service, tag, expected) in [
        (
            "",
            "",
            "blu",
            "Cannot provide tag filter without service filter",
        ),
        (
            "(",
            "",
            "",
            "Invalid node filter: error parsing regexp: missing closing ): `(`",
        ),
        (
            "",
            "[",
            "",
            "Invalid service filter: error parsing regexp: missing closing ]: `[`",
        ),
        (
            "",
            "a",
            "*",
            "Invalid tag filter: error parsing regexp: missing argument to repetition operator: `*`",
        ),
    ] {
        assert_eq!(
            filters(node, service, tag).unwrap_err().to_string(),
            expected
        );
    }
    assert!(
        filters("(a{1000}){1000}", "", "").is_err(),
        "one that would fill memory"
    );
}

async fn names(events: &Events, count: usize) -> Vec<String> {
    let mut ring = events.watch();
    let full = ring.wait_for(|ring| ring.list("").0.len() >= count);
    let full = tokio::time::timeout(crate::TEST_TIMEOUT, full)
        .await
        .expect("in time")
        .unwrap();
    full.list("").0.iter().map(|e| e.name.clone()).collect()
}

#[tokio::test]
async fn only_what_is_meant_for_the_node_is_kept() {
    let echo = Echo::new();
    let events = agent(&echo);
    let mut calls = events.calls();
    for (id, name, node, service, version) in [
        (1, "all", "", "", 1),
        (2, "another's", "s2", "", 1),
        (3, "node", "^s", "", 1),
        (4, "unreadable", "(", "", 1),
        (5, "service", "", "web", 1),
        (6, "no such service", "", "db", 1),
        (7, "from the future", "", "", 2),
        (8, REMOTE_EXEC_EVENT, "", "", 1),
        (10, REMOTE_EXEC_EVENT, "s2", "", 1),
        (9, "last", "", "", 1),
    ] {
        let event = Event {
            node_filter: node.into(),
            service_filter: service.into(),
            version,
            ..event(id, name)
        };
        echo.received.send(Arc::new(event)).unwrap();
    }

    assert_eq!(names(&events, 4).await, ["all", "node", "service", "last"]);
    assert_eq!(calls.try_recv().unwrap().id, 8, "for whoever executes");
    assert!(calls.try_recv().is_err(), "another node's");
}

#[tokio::test]
async fn another_datacenter_fires_through_the_channel() {
    let echo = Echo::new();
    let events = agent(&echo);
    let mut client = EventsClient::new(events.channel());
    let message = to_message(&event(7, "far"));
    client
        .fire(FireRequest {
            event: Some(message.clone()),
        })
        .await
        .unwrap();
    assert_eq!(names(&events, 1).await, ["far"]);
    assert_eq!(
        echo.fired.lock().unwrap()[0],
        event(7, "far"),
        "the same id there as here"
    );
    for (bad, reason) in [
        (None, Reason::Invalid),
        (
            Some(Message {
                id: "x".into(),
                ..message.clone()
            }),
            Reason::Invalid,
        ),
        (
            Some(Message {
                name: String::new(),
                ..message.clone()
            }),
            Reason::Refused,
        ),
        (
            Some(Message {
                version: 256,
                ..message.clone()
            }),
            Reason::Invalid,
        ),
        (
            Some(Message {
                tag_filter: "t".into(),
                ..message.clone()
            }),
            Reason::Refused,
        ),
        (
            Some(Message {
                payload: vec![0; 500],
                ..message.clone()
            }),
            Reason::Refused,
        ),
    ] {
        let refused = client
            .fire(FireRequest { event: bad.clone() })
            .await
            .unwrap_err();
        assert_eq!(Reason::from_status(&refused), reason, "{bad:?}");
    }
    assert_eq!(echo.fired.lock().unwrap().len(), 1);
}
