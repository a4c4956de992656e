//! Tests that the documents read back what [`crate::render`] writes, and what Consul writes.

use causeway_proto::member::{MemberStatus, tag};
use causeway_proto::{catalog as messages, kv};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::{acl, agent, catalog, changes, federation, operator};
use crate::render::{
    EntryJson, MemberJson, NodeJson, Rendering, ServiceHealthJson, ServiceNodeJson,
};

const DC1: Rendering<'static> = Rendering {
    datacenter: "dc1",
    translate: false,
    virtual_address: None,
};

fn read_back<T: DeserializeOwned>(rendered: &impl Serialize) -> T {
    serde_json::from_slice(&serde_json::to_vec(rendered).unwrap()).unwrap()
}

fn locality() -> Option<Box<messages::Locality>> {
    Some(Box::new(messages::Locality {
        region: "eu".into(),
        zone: "eu-1".into(),
    }))
}

/// A node in which every field that the conversion keeps is set.
fn node() -> messages::Node {
    messages::Node {
        id: "adf4238a".into(),
        name: "n1".into(),
        address: "10.0.0.1".into(),
        tagged_addresses: [("wan".into(), "192.0.2.1".into())].into(),
        meta: [("rack".into(), "7".into())].into(),
        locality: locality(),
        create_index: 1,
        modify_index: 2,
        modify_time_ms: 0,
    }
}

/// A service in which every field that the conversion keeps is set.
fn service() -> messages::Service {
    let wan = messages::ServiceAddress {
        address: "192.0.2.2".into(),
        port: 81,
    };
    messages::Service {
        id: "web-1".into(),
        name: "web".into(),
        tags: vec!["v1".into()],
        address: "10.0.0.2".into(),
        port: 80,
        ports: vec![messages::ServicePort {
            name: "http".into(),
            port: 80,
            default: true,
        }],
        tagged_addresses: [("wan".into(), wan)].into(),
        meta: [("owner".into(), "shop".into())].into(),
        weights: Some(messages::Weights {
            passing: 3,
            warning: 2,
        }),
        enable_tag_override: true,
        kind: "mesh-gateway".into(),
        locality: locality(),
        create_index: 3,
        modify_index: 4,
        ..messages::Service::default()
    }
}

#[test]
fn health_entries_are_read_back() {
    let check = messages::Check {
        node: "n1".into(),
        id: "up".into(),
        name: "HTTP".into(),
        status: "warning".into(),
        notes: "notes".into(),
        output: "slow".into(),
        service_id: "web-1".into(),
        service_name: "web".into(),
        service_tags: vec!["v1".into()],
        r#type: "http".into(),
        create_index: 5,
        modify_index: 6,
        ..messages::Check::default()
    };
    let full = messages::ServiceHealth {
        node: Some(node()),
        service: Some(service()),
        checks: vec![check],
    };

    // The empty maps of this one are written as `null`.
    let weights = Some(messages::Weights {
        passing: 1,
        warning: 1,
    });
    let empty = messages::ServiceHealth {
        node: Some(messages::Node::default()),
        service: Some(messages::Service {
            weights,
            ..messages::Service::default()
        }),
        checks: Vec::new(),
    };

    for entry in [full, empty] {
        let document: catalog::ServiceHealth = read_back(&ServiceHealthJson::new(&entry, DC1));
        assert_eq!(messages::ServiceHealth::from(document), entry);
    }
}

#[test]
fn catalog_entries_are_read_back() {
    let document: catalog::ServiceNode = read_back(&ServiceNodeJson(&node(), &service(), DC1));
    assert_eq!(document.datacenter, "dc1");

    // The entry has the indexes and the locality of the service only.
    let flattened = messages::Node {
        locality: None,
        create_index: 0,
        modify_index: 0,
        ..node()
    };
    let expected = messages::ServiceNode {
        node: Some(flattened),
        service: Some(service()),
    };
    assert_eq!(messages::ServiceNode::from(document), expected);
}

#[test]
fn times_of_changes_are_read_back() {
    let node = messages::Node {
        modify_time_ms: 1000,
        ..node()
    };
    let document: catalog::Node = read_back(&NodeJson(&node, DC1));
    assert_eq!(
        (document.datacenter.as_str(), document.modify_time.as_str()),
        ("dc1", "1970-01-01T00:00:01Z")
    );

    let service = messages::Service {
        modify_time_ms: 2000,
        ..service()
    };
    let document: catalog::ServiceNode = read_back(&ServiceNodeJson(&node, &service, DC1));
    assert_eq!(document.modify_time, "1970-01-01T00:00:02Z");
}

#[test]
fn keys_are_read_back() {
    let locked = kv::Entry {
        key: "app/a".into(),
        value: vec![0, 255],
        flags: u64::MAX,
        lock_index: 1,
        session: "s".into(),
        create_index: 2,
        modify_index: 3,
        modify_time_ms: 0,
    };
    for entry in [locked, kv::Entry::default()] {
        let document: super::kv::Entry = read_back(&EntryJson(&entry));
        assert_eq!(kv::Entry::try_from(document), Ok(entry));
    }
}

#[test]
fn members_are_read_back() {
    for status in [
        MemberStatus::Alive,
        MemberStatus::Leaving,
        MemberStatus::Left,
        MemberStatus::Failed,
    ] {
        let tags = [(tag::ROLE.to_owned(), "consul")].into();
        let member: agent::Member = read_back(&MemberJson {
            name: "s1",
            addr: "::1",
            port: 8301,
            tags,
            status,
        });
        assert_eq!(
            (member.name.as_str(), member.addr.as_str(), member.port),
            ("s1", "::1", 8301)
        );
        assert_eq!(
            (member.tag(tag::ROLE), member.tag(tag::DC), member.status()),
            ("consul", "", Some(status))
        );
    }
    assert_eq!(agent::Member::default().status(), None);
}

#[test]
fn null_missing_and_unknown_fields_are_tolerated() {
    let token = json!({"AccessorID": "a", "Policies": null, "Hash": null, "Legacy": true});
    let expected = acl::Token {
        accessor_id: "a".into(),
        ..acl::Token::default()
    };
    assert_eq!(read_back::<acl::ExpandedToken>(&token).token, expected);
    assert!(
        read_back::<acl::Policy>(&json!({"Datacenters": null}))
            .datacenters()
            .is_empty()
    );
    assert_eq!(
        read_back::<operator::Keyring>(&json!({"Keys": null, "Messages": null})),
        operator::Keyring::default()
    );

    for journal in [json!({}), json!({"Changes": null})] {
        assert_eq!(
            read_back::<changes::Journal>(&journal),
            changes::Journal::default()
        );
    }

    let status = json!({"Sites": [{"Datacenter": "dc2", "Catalogue": null, "Links": [{"ID": 3, "Later": 1}]}]});
    let status: federation::FederationStatus = read_back(&status);
    let dc2 = &status.datacenters[0];
    assert_eq!(
        (
            dc2.status.datacenter.as_str(),
            dc2.links[0].id,
            dc2.links[0].rtt_us
        ),
        ("dc2", 3, None)
    );
}

/// These documents are messages, so a change of the schema must not change their JSON.
#[test]
fn messages_keep_their_released_json() {
    fn check<T: Serialize + DeserializeOwned>(read: &str, written: &str) {
        let document: T = serde_json::from_str(read).unwrap();
        assert_eq!(serde_json::to_string(&document).unwrap(), written);
    }
    check::<acl::Link>("{}", r#"{"ID":"","Name":""}"#);
    check::<acl::NodeIdentity>("{}", r#"{"NodeName":"","Datacenter":""}"#);
    check::<acl::ServiceIdentity>(r#"{"Datacenters":null}"#, r#"{"ServiceName":""}"#);
    let limited = r#"{"ServiceName":"web","Datacenters":["dc1"]}"#;
    check::<acl::ServiceIdentity>(limited, limited);
    check::<federation::Gateway>(r#"{"Addresses":null}"#, r#"{"Name":"","Addresses":[]}"#);
    check::<federation::Traffic>("{}", r#"{"Sent":0,"Received":0}"#);
    check::<federation::CandidatePath>(
        "{}",
        r#"{"Path":"","Via":"","Gateway":"","RttUs":0,"Links":0,"Chosen":false,"Reason":""}"#,
    );
    let author = r#"{"AccessorID":"a","Datacenter":"","Node":"","Address":""}"#;
    check::<changes::Author>(r#"{"AccessorID":"a","Internal":false}"#, author);
    let leader = r#"{"AccessorID":"","Datacenter":"","Node":"","Address":"","Internal":true}"#;
    check::<changes::Author>(leader, leader);
}
