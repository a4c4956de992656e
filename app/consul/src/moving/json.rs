//! The bodies of the requests and responses of a move, from Consul 1.8 on.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use causeway_api::decode::{self, Fields};
use causeway_api::documents::{catalog, kv, nullable};
use causeway_api::render::{CheckJson, Rendering, Seq, ServiceJson};
use causeway_proto::catalog::{Check, NodeInventory, RegisterRequest, Service};
use causeway_proto::kv::Entry;
use causeway_proto::rejection::Reason;
use causeway_proto::session::Session;
use causeway_proto::txn::{self, OpError, TxnReply, TxnRequest, op, result};
use causeway_util::clock::millis;
use causeway_util::duration;
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::Status;

fn unreadable(what: &str, error: impl std::fmt::Display) -> Status {
    Reason::Internal.status(format!("{what} in Consul's response is invalid: {error}"))
}

pub(super) fn entry(entry: kv::Entry) -> Result<Entry, Status> {
    entry.try_into().map_err(|e| unreadable("a value", e))
}

/// An entry of `/v1/internal/ui/nodes`, with the fields that the documents leave out.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct NodeJson {
    #[serde(flatten)]
    node: catalog::Node,
    /// The cluster peer from which the node was imported; empty: it is the datacenter's own.
    pub(super) peer_name: String,
    #[serde(deserialize_with = "nullable")]
    services: Vec<ListedService>,
    #[serde(deserialize_with = "nullable")]
    checks: Vec<ListedCheck>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ListedService {
    #[serde(flatten)]
    service: catalog::Service,
    socket_path: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ListedCheck {
    #[serde(flatten)]
    check: catalog::Check,
    definition: Value,
}

impl From<NodeJson> for NodeInventory {
    fn from(listed: NodeJson) -> Self {
        let service = |listed: ListedService| Service {
            socket_path: listed.socket_path,
            ..listed.service.into()
        };
        // Programs such as consul-esm run the checks of external services by their definitions.
        let check = |listed: ListedCheck| {
            let wrapped = json!({"Definition": listed.definition});
            let decoded = Fields::of(&wrapped, false).and_then(|it| decode::catalog_check(&it));
            let definition = decoded.ok().and_then(|check| check.definition);
            Check {
                definition: definition.filter(|it| **it != Default::default()),
                ..listed.check.into()
            }
        };
        Self {
            node: Some(listed.node.into()),
            services: listed.services.into_iter().map(service).collect(),
            checks: listed.checks.into_iter().map(check).collect(),
        }
    }
}

/// The body of `/v1/catalog/register`.
pub(super) fn registration(datacenter: &str, request: &RegisterRequest) -> Value {
    let node = request.node.clone().unwrap_or_default();
    let service = request.service.as_ref().map(|service| ServiceJson {
        service,
        rendering: Rendering {
            datacenter,
            translate: false,
            virtual_address: None,
        },
        tags_null: true,
    });
    json!({
        "ID": node.id, "Node": node.name, "Address": node.address,
        "TaggedAddresses": node.tagged_addresses, "NodeMeta": node.meta,
        "SkipNodeUpdate": request.skip_node_update,
        "Service": service, "Checks": Seq(request.checks.iter().map(CheckJson::new)),
    })
}

/// The body of `/v1/txn`, for a transaction on keys alone.
pub(super) fn operations(request: &TxnRequest) -> Value {
    let operation = |op: &txn::Op| {
        let Some(op::Op::Kv(op)) = &op.op else {
            return json!({});
        };
        let entry = op.entry.clone().unwrap_or_default();
        json!({"KV": {
            "Verb": op.verb, "Key": entry.key, "Value": STANDARD.encode(&entry.value),
            "Flags": entry.flags, "Index": entry.modify_index, "Session": entry.session,
        }})
    };
    request.ops.iter().map(operation).collect()
}

/// The response of `/v1/txn`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct TxnReplyJson {
    #[serde(deserialize_with = "nullable")]
    results: Vec<ResultJson>,
    #[serde(deserialize_with = "nullable")]
    errors: Vec<ErrorJson>,
}

#[derive(Deserialize)]
struct ResultJson {
    #[serde(rename = "KV")]
    kv: Option<kv::Entry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ErrorJson {
    op_index: u32,
    what: String,
}

impl TryFrom<TxnReplyJson> for TxnReply {
    type Error = Status;

    fn try_from(reply: TxnReplyJson) -> Result<Self, Status> {
        let result = |found: kv::Entry| {
            let result = Some(result::Result::Kv(entry(found)?));
            Ok(txn::Result { result })
        };
        let results = reply.results.into_iter().filter_map(|it| it.kv).map(result);
        let error = |ErrorJson { op_index, what }| OpError { op_index, what };
        Ok(Self {
            results: results.collect::<Result<_, Status>>()?,
            errors: reply.errors.into_iter().map(error).collect(),
            index: 0,
        })
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct SessionJson {
    #[serde(rename = "ID")]
    pub(super) id: String,
    name: String,
    node: String,
    /// Nanoseconds.
    lock_delay: u64,
    behavior: String,
    #[serde(rename = "TTL")]
    ttl: String,
    /// The checks of a client that uses the name from before Consul 1.7.
    #[serde(deserialize_with = "nullable")]
    checks: Vec<String>,
    #[serde(deserialize_with = "nullable")]
    node_checks: Vec<String>,
    #[serde(deserialize_with = "nullable")]
    service_checks: Vec<CheckId>,
    create_index: u64,
    modify_index: u64,
}

#[derive(Deserialize)]
struct CheckId {
    #[serde(rename = "ID")]
    id: String,
}

pub(super) fn sessions(found: Vec<SessionJson>) -> Result<Vec<Session>, Status> {
    let session = |mut it: SessionJson| {
        let ttl = match it.ttl.as_str() {
            "" => Default::default(),
            text => duration::parse(text).map_err(|e| unreadable("the TTL of a session", e))?,
        };
        it.checks.retain(|check| !it.node_checks.contains(check));
        it.node_checks.append(&mut it.checks);
        Ok(Session {
            id: it.id,
            name: it.name,
            node: it.node,
            lock_delay_ms: it.lock_delay.div_ceil(1_000_000),
            behavior: it.behavior,
            ttl_ms: millis(ttl),
            node_checks: it.node_checks,
            service_checks: it.service_checks.into_iter().map(|it| it.id).collect(),
            create_index: it.create_index,
            modify_index: it.modify_index,
        })
    };
    found.into_iter().map(session).collect()
}

/// The body of `/v1/session/create`.
pub(super) fn new_session(session: &Session) -> Value {
    let text = |ms| duration::format(std::time::Duration::from_millis(ms));
    let service_checks = session.service_checks.iter().map(|id| json!({"ID": id}));
    let ttl = Some(session.ttl_ms).filter(|ms| *ms > 0).map(text);
    json!({
        "Name": session.name, "Node": session.node, "Behavior": session.behavior,
        "LockDelay": text(session.lock_delay_ms), "TTL": ttl.unwrap_or_default(),
        "NodeChecks": session.node_checks, "ServiceChecks": service_checks.collect::<Value>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_have_the_checks_of_all_three_fields() {
        let listed = r#"[{"ID":"s","Node":"n","LockDelay":1500000,"Behavior":"delete","TTL":"1m0s",
            "Checks":["old","serfHealth"],"NodeChecks":["serfHealth"],
            "ServiceChecks":[{"ID":"service:db","Namespace":""}],"Partition":"default"},
            {"ID":"t","TTL":"","NodeChecks":null,"ServiceChecks":null}]"#;
        let found = sessions(serde_json::from_str(listed).unwrap()).unwrap();
        assert_eq!(found[0].node_checks, ["serfHealth", "old"]);
        assert_eq!(found[0].service_checks, ["service:db"]);
        assert_eq!((found[0].lock_delay_ms, found[0].ttl_ms), (2, 60_000));
        assert_eq!((found[1].ttl_ms, found[1].node_checks.len()), (0, 0));
    }

    #[test]
    fn nodes_keep_socket_paths_and_definitions() {
        let listed = r#"{"Node":"db","Address":"db.example.com","Meta":null,"PeerName":"",
            "Services":[{"ID":"db","Service":"db","SocketPath":"/run/db","Tags":null}],
            "Checks":[{"CheckID":"up","Definition":{"TCP":"db:1","Interval":"10s"}},
                      {"CheckID":"plain","Definition":{}}]}"#;
        let node = NodeInventory::from(serde_json::from_str::<NodeJson>(listed).unwrap());
        assert_eq!(node.services[0].socket_path, "/run/db");
        let definition = node.checks[0].definition.as_ref().unwrap();
        assert_eq!((&*definition.tcp, definition.interval_ms), ("db:1", 10_000));
        assert_eq!(node.checks[1].definition, None);
    }
}
