//! Renders records of a snapshot as documents of the API, for `snapshot decode`.

use causeway_api::config_entry;
use causeway_api::documents::coordinate::Coordinate;
use causeway_api::render::{CheckJson, EntryJson, NodeJson, Rendering, ServiceJson, SessionJson};
use causeway_proto::acl::item::Item as Of;
use causeway_proto::command::snapshot_record::Record;
use serde::Serialize;
use serde_json::{Value, json};

use super::v1::{acl, query};

/// Type and document of a record; `None`: it describes the snapshot itself.
pub fn document(record: &Record) -> serde_json::Result<Option<(&'static str, Value)>> {
    // Records do not name their datacenter.
    let rendering = Rendering {
        datacenter: "",
        translate: false,
        virtual_address: None,
    };
    let (kind, document) = match record {
        Record::Node(node) => ("Node", value(&NodeJson(node, rendering))?),
        Record::Service(on) => {
            let service = on.service.clone().unwrap_or_default();
            let shown = value(&ServiceJson {
                service: &service,
                rendering,
                tags_null: false,
            })?;
            ("Service", json!({ "Node": on.node, "Service": shown }))
        }
        Record::Check(check) => ("Check", value(&CheckJson::new(check))?),
        Record::Kv(entry) => ("KVS", value(&EntryJson(entry))?),
        Record::Federation(entry) => ("Federation", value(&EntryJson(entry))?),
        Record::Session(session) => ("Session", value(&SessionJson(session))?),
        Record::Tombstone(gone) => (
            "Tombstone",
            json!({ "Key": gone.key, "Index": gone.index, "Tree": gone.tree }),
        ),
        Record::Index(index) => ("Index", json!({ "Key": index.name, "Value": index.index })),
        Record::Query(found) => ("PreparedQuery", value(&query::shown(found))?),
        Record::Config(entry) => ("ConfigEntry", value(&config_entry::render(entry))?),
        Record::Coordinate(found) => {
            let coordinate = value(&found.coord.as_ref().map(Coordinate::from))?;
            (
                "Coordinate",
                json!({ "Node": found.node, "Coord": coordinate }),
            )
        }
        Record::Acl(item) => match &item.item {
            Some(item) => (kind(item), acl::document(item)?),
            None => return Ok(None),
        },
        Record::Header(_)
        | Record::End(_)
        | Record::Call(_)
        | Record::CallTime(_)
        | Record::Autopilot(_)
        | Record::Drain(_)
        | Record::Moving(_)
        | Record::Authority(_)
        | Record::AclSeat(_)
        | Record::Staged(_) => return Ok(None),
    };
    Ok(Some((kind, document)))
}

fn value(shown: &impl Serialize) -> serde_json::Result<Value> {
    serde_json::to_value(shown)
}

fn kind(item: &Of) -> &'static str {
    match item {
        Of::Token(_) => "ACLToken",
        Of::Policy(_) => "ACLPolicy",
        Of::Role(_) => "ACLRole",
        Of::AuthMethod(_) => "ACLAuthMethod",
        Of::BindingRule(_) => "ACLBindingRule",
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::acl::{Item, Token};
    use causeway_proto::command::SnapshotHeader;
    use causeway_proto::kv::Entry;

    use super::*;

    #[test]
    fn records_are_documents_of_the_api() {
        let entry = Entry {
            key: "a".into(),
            value: b"v".to_vec(),
            ..Entry::default()
        };
        let (kind, shown) = document(&Record::Kv(entry)).unwrap().unwrap();
        assert_eq!(
            (kind, &shown["Key"], &shown["Value"]),
            ("KVS", &json!("a"), &json!("dg=="))
        );
        let token = Token {
            accessor_id: "t".into(),
            ..Token::default()
        };
        let (kind, shown) = document(&Record::Acl(Item {
            item: Some(Of::Token(token)),
        }))
        .unwrap()
        .unwrap();
        assert_eq!((kind, &shown["AccessorID"]), ("ACLToken", &json!("t")));
        assert_eq!(
            document(&Record::Header(SnapshotHeader::default())).unwrap(),
            None
        );
    }
}
