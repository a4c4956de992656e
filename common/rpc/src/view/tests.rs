use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use causeway_proto::catalog::{Node, Service, ServiceHealth};
use causeway_proto::view::view_event::Change;
use causeway_proto::view::{InstanceKey, NamesChange, NodeChange, ServiceHealthChange, ViewEvent};
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

fn instance(node: &str, version: u32) -> ServiceHealth {
    ServiceHealth {
        node: Some(Node {
            name: node.into(),
            ..Node::default()
        }),
        service: Some(Service {
            id: "web".into(),
            tags: vec![format!("{version:1000}")],
            ..Service::default()
        }),
        checks: Vec::new(),
    }
}

fn event(change: Change) -> Event {
    let event = ViewEvent {
        change: Some(change),
        ..ViewEvent::default()
    };
    Event::decode(&*event.encode_to_vec()).unwrap()
}

fn instances(upsert: Vec<ServiceHealth>, remove: Vec<InstanceKey>) -> Event {
    event(Change::ServiceHealth(ServiceHealthChange {
        upsert,
        remove,
    }))
}

fn service(count: u32) -> Content {
    let all = (0..count).map(|n| instance(&format!("n{n}"), n));
    let mut content = Content::default();
    content.apply(instances(all.collect(), vec![])).unwrap();
    content
}

/// The changes in a snapshot, as an agent decodes them.
fn changes(content: &Content, have: &Digests) -> Vec<Change> {
    let decode = |bytes: Bytes| ViewEvent::decode(&bytes[PREFIX_BYTES..]).unwrap().change;
    content.snapshot(have).filter_map(decode).collect()
}

fn sent_instances(content: &Content, have: &Digests) -> Vec<ServiceHealth> {
    let upserts = |change| match change {
        Change::ServiceHealth(change) => change.upsert,
        other => panic!("{other:?}"),
    };
    changes(content, have)
        .into_iter()
        .flat_map(upserts)
        .collect()
}

/// Brings a copy up to date through a stream that arrives in pieces of this size.
fn catch_up(copy: Content, source: &Content, piece: usize) -> Content {
    let have = Digests::parse(&copy.digests().to_header());
    let stream: Vec<u8> = source.snapshot(&have).flat_map(compressed).collect();
    let mut decoder = Decoder::new(Some(Arc::new(copy)));
    for bytes in stream.chunks(piece) {
        decoder.push(bytes);
        while let Some(update) = decoder.take().unwrap() {
            if let Update::Snapshot(content, _) = update {
                return content;
            }
        }
    }
    panic!("the snapshot is incomplete");
}

#[test]
fn any_copy_catches_up_with_its_source() {
    for seed in 0..20 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (mut source, mut copy) = (service(0), Content::default());
        let mut model = BTreeMap::new();
        for _ in 0..8 {
            for _ in 0..[0, 1, 5, 200][rng.random_range(0..4)] {
                let number = rng.random_range(100..400);
                let node = format!("{}{number}", ["n", "N"][rng.random_range(0..2)]);
                let change = if rng.random_bool(0.7) {
                    model.insert(number, instance(&node, rng.random()));
                    instances(vec![model[&number].clone()], vec![])
                } else {
                    model.remove(&number);
                    let service_id = "web".into();
                    instances(vec![], vec![InstanceKey { node, service_id }])
                };
                source.apply(change).unwrap();
            }
            copy = catch_up(copy, &source, rng.random_range(1..2000));
            assert!(copy == source, "seed {seed}");
            let all = sent_instances(&copy, &Digests::default());
            assert!(all.iter().eq(model.values()), "seed {seed}");
        }
    }
}

#[test]
fn a_change_costs_one_bucket() {
    let mut source = service(1000);
    let have = source.digests();
    assert!(have.to_header().len() < 1000);
    assert_eq!(sent_instances(&source, &have).len(), 0);
    let change = instances(vec![instance("n7", 0)], vec![]);
    source.apply(change).unwrap();
    assert!((1..40).contains(&sent_instances(&source, &have).len()));
}

#[test]
fn names_and_nodes_keep_their_meaning() {
    let names = |upsert: &[&str], remove: &[&str]| {
        Change::Names(NamesChange {
            upsert: upsert.iter().map(ToString::to_string).collect(),
            remove: remove.iter().map(ToString::to_string).collect(),
        })
    };
    let node = |name: Option<&str>| {
        let node = name.and_then(|name| instance(name, 0).node);
        Change::Node(NodeChange { node })
    };
    for [first, second, expected] in [
        [
            names(&["a", "b"], &[]),
            names(&["c"], &["a"]),
            names(&["b", "c"], &[]),
        ],
        [node(Some("a")), node(Some("a")), node(Some("a"))],
        [node(Some("a")), node(Some("A")), node(Some("A"))],
        [node(Some("a")), node(None), node(None)],
    ] {
        let mut source = Content::default();
        source.apply(event(first)).unwrap();
        let copy = source.clone();
        source.apply(event(second)).unwrap();
        let copy = catch_up(copy, &source, 3);
        assert_eq!(changes(&copy, &Digests::default()), [expected]);
    }
}

#[test]
fn bad_events_are_refused() {
    let take = |bytes: &[u8]| {
        let mut decoder = Decoder::default();
        decoder.push(bytes);
        decoder.take()
    };
    assert_eq!(take(&[0, 0, 0]), Ok(None));
    assert_eq!(take(&[0, 0xff, 0, 0, 0]), Err(EventError::Large));
    assert_eq!(
        take(&[0, 0, 0, 0, 2, 0xff, 0xff]),
        Err(EventError::Malformed)
    );
    assert_eq!(take(&[2, 0, 0, 0, 0]), Err(EventError::Malformed));

    let delta = instances(vec![], vec![]).to_bytes();
    let without_copy = service(1).snapshot(&service(1).digests()).next().unwrap();
    for bytes in [delta, without_copy] {
        assert_eq!(take(&bytes), Err(EventError::NoSnapshot));
    }

    let names = |upsert| {
        event(Change::Names(NamesChange {
            upsert,
            remove: vec![],
        }))
        .to_bytes()
    };
    assert_eq!(
        take(&names(vec![String::new(); 300_000])),
        Err(EventError::Large)
    );
    let padded = compressed(names(vec!["x".repeat(1 << 20)]));
    assert!(Event::from_bytes(&padded).is_ok());
    let unpadded = &padded[..padded.len() / 2];
    assert_eq!(Event::from_bytes(unpadded), Err(EventError::Large));
}

#[test]
fn a_copy_passes_on_the_index_of_a_restore_and_the_mark_of_acls() {
    let mut content = Content::default();
    for (index, filtered) in [(9, true), (5, false)] {
        let change = instances(vec![instance("a", 1)], vec![]);
        content
            .apply(Event {
                index,
                filtered,
                ..change
            })
            .unwrap();
    }
    let snapshot = content.snapshot(&Digests::default()).next().unwrap();
    let event = ViewEvent::decode(&snapshot[PREFIX_BYTES..]).unwrap();
    assert_eq!((event.index, event.filtered), (5, true));
}
