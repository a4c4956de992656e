//! Lists Consul's ACL items, prepared queries and failover rules, without their contents.

use bytes::Bytes;
use causeway_proto::access::{ANONYMOUS, GLOBAL_MANAGEMENT_ID, GLOBAL_READ_ONLY_ID};
use causeway_proto::acl::Kind;
use causeway_proto::consul::ConsulItems;
use causeway_proto::kinds::SERVICE_RESOLVER;
use causeway_proto::moving::ConsulItem;
use causeway_proto::rejection::Reason;
use http::{Method, StatusCode};
use serde_json::Value;
use tonic::Status;

use crate::client::{Consul, refusal, response_meta};

const RESOLVERS: &str = "/v1/config/service-resolver";

/// Each list with the kind of its items, and the field that identifies one.
const LISTS: [(&str, Kind, &str); 7] = [
    ("/v1/acl/tokens", Kind::Token, "AccessorID"),
    ("/v1/acl/policies", Kind::Policy, "ID"),
    ("/v1/acl/roles", Kind::Role, "ID"),
    ("/v1/acl/auth-methods", Kind::AuthMethod, "CreateIndex"),
    ("/v1/acl/binding-rules", Kind::BindingRule, "ID"),
    ("/v1/query", Kind::Unspecified, "CreateIndex"),
    (RESOLVERS, Kind::Unspecified, "Name"),
];

/// The indexes of the creation and of the last change of a listed item.
pub fn indexes_of(item: &Value) -> [u64; 2] {
    let indexes = item.get("RaftIndex").unwrap_or(item);
    ["CreateIndex", "ModifyIndex"].map(|field| indexes[field].as_u64().unwrap_or_default())
}

/// Whether this is the response of a secondary datacenter that replicates no tokens, and so has no
/// auth methods and no binding rules.
pub fn lacks_auth_methods(code: u16, body: &[u8]) -> bool {
    code == 500
        && String::from_utf8_lossy(body).contains("Token replication is required for auth methods")
}

pub(super) async fn list(consul: &Consul, has_acls: bool) -> Result<ConsulItems, Status> {
    let mut found = ConsulItems::default();
    for (path, kind, id_field) in LISTS {
        if kind != Kind::Unspecified && !has_acls {
            continue;
        }
        let (list, list_index) = read(consul, path, kind, id_field).await?;
        found.indexes.insert(kind, list_index);
        for item in list {
            let [create_index, index] = indexes_of(&item);
            let text = |field: &str| item[field].as_str().unwrap_or_default();
            let id = match path {
                RESOLVERS => format!("{SERVICE_RESOLVER}/{}", text(id_field)),
                _ if id_field == "CreateIndex" => create_index.to_string(),
                _ => text(id_field).to_owned(),
            };
            let (is_copied, is_shared) = match kind {
                Kind::Token => (text("AuthMethod").is_empty(), item["Local"] != true),
                Kind::Policy => (
                    id != GLOBAL_MANAGEMENT_ID && id != GLOBAL_READ_ONLY_ID,
                    true,
                ),
                Kind::Role => (true, true),
                _ => (text("Session").is_empty(), path == RESOLVERS),
            };
            let name = match (text("Name"), item["Service"]["Service"].as_str()) {
                ("", Some(service)) => format!("for {service}"),
                (name, _) if name.is_empty() || kind == Kind::Token || path == RESOLVERS => {
                    id.clone()
                }
                (name, _) => name.to_owned(),
            };
            if is_copied {
                found.items.push(ConsulItem {
                    kind: kind.into(),
                    id,
                    name,
                    index,
                    is_shared,
                    copy: None,
                });
            }
        }
    }
    Ok(found)
}

/// Reads a list that is current and complete, since the copies of what it lacks are deleted.
async fn read(
    consul: &Consul,
    path: &str,
    kind: Kind,
    id_field: &str,
) -> Result<(Vec<Value>, u64), Status> {
    let target = format!("{path}?consistent");
    let (head, body) = consul.send(Method::GET, &target, Bytes::new()).await?;
    if matches!(kind, Kind::AuthMethod | Kind::BindingRule)
        && lacks_auth_methods(head.status.as_u16(), &body)
    {
        return Ok((Vec::new(), 0));
    }
    if head.status != StatusCode::OK {
        return Err(refusal(head.status, &body));
    }

    let list: Vec<Value> = consul.parse(Some(body))?;
    // Consul 1.8 does not say when it filters a list, but it always has these two items.
    let has = |id: &str| list.iter().any(|item| item[id_field] == id);
    let is_complete = match kind {
        Kind::Token => has(ANONYMOUS),
        Kind::Policy => has(GLOBAL_MANAGEMENT_ID),
        _ => true,
    };
    let filtered = head.headers.get("x-consul-results-filtered-by-acls");
    if !is_complete || filtered.is_some_and(|value| value == "true") {
        return Err(Reason::Refused.status(format!(
            "Consul hides part of {path} from the token of the move"
        )));
    }
    Ok((list, response_meta(&head).index))
}
