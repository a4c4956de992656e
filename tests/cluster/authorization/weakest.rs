//! The weakest token that a method's row allows is enough, and a weaker one learns and writes
//! nothing.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use causeway_certs::Role;
use causeway_certs::material::Material;
use causeway_proto::access::Access;
use causeway_proto::access::needs::{Need, ReplyFilter, TABLE};
use causeway_proto::method::{self, EXAMINE, Kind};
use causeway_proto::rejection::Reason;
use causeway_rpc::dial::Dialer;
use causeway_testkit::harness::{Node, TEST_TIMEOUT, wait};
use serde_json::{Value, json};

use super::certificates::{call_with, material};
use super::start_datacenter_at;
use crate::acl::{status_and_text, text, token};

/// The permissions of a row, as resources with their levels.
fn permissions(need: Need) -> &'static str {
    match need {
        Need::Open => "",
        Need::KvGet | Need::KvList | Need::KvKeys | Need::Txn => "key:read",
        Need::KvApply => "key:write",
        Need::Register | Need::Deregister | Need::CoordinateUpdate => "node:write",
        Need::CoordinateOf | Need::Sees(ReplyFilter::Nodes | ReplyFilter::Coordinates) => {
            "node:read"
        }
        Need::Sees(ReplyFilter::Sessions) => "session:read",
        Need::QueryGet | Need::QueryList | Need::Sees(ReplyFilter::Explain) => "query:read",
        Need::ConfigList | Need::Readers | Need::Sees(ReplyFilter::Services) => "service:read",
        Need::Sees(_) => "node:read service:read",
        Need::SessionCreate | Need::SessionDestroy | Need::SessionRenew => "session:write",
        Need::QueryApply => "query:write",
        Need::ConfigApply => "service:write",
        Need::Event => "event:write",
        Need::Keyring => "keyring:read",
        Need::Operator(Access::Read) | Need::Verdict | Need::Drains => "operator:read",
        Need::Operator(_) => "operator:write",
        Need::Acl(Access::Read) | Need::AclItems(_) => "acl:read",
        Need::Acl(_) | Need::Snapshot => "acl:write",
    }
}

fn rules(permissions: &str) -> String {
    let rule = |(resource, level)| match resource {
        "acl" | "keyring" | "operator" => format!("{resource} = \"{level}\"\n"),
        _ => format!("{resource}_prefix \"\" {{ policy = \"{level}\" }}\n"),
    };
    permissions
        .split(' ')
        .filter_map(|one| one.split_once(':'))
        .map(rule)
        .collect()
}

/// Encodes a short text or message as a field.
fn field(number: u8, value: impl AsRef<[u8]>) -> Vec<u8> {
    let value = value.as_ref();
    [&[(number << 3) | 2, value.len().try_into().unwrap()], value].concat()
}

/// A request about the objects of the test, which are all named `db`. Other methods get an empty one.
fn request(method: &str, session: &str, query: &str) -> Vec<u8> {
    const FIRST_VERB: [u8; 2] = [8, 1];
    let with_verb = |rest: Vec<u8>| [FIRST_VERB.to_vec(), rest].concat();
    match method {
        "Acl/List" | "Keyrings/Operate" => FIRST_VERB.to_vec(),
        "Acl/Get" => with_verb(field(2, "00000000-0000-0000-0000-000000000002")),
        "Kv/Apply" | "Views/Subscribe" => with_verb(field(2, "db")),
        "Catalog/NodeServices"
        | "Catalog/ServiceNodes"
        | "Coordinates/Node"
        | "Health/NodeChecks"
        | "Health/ServiceChecks"
        | "Health/ServiceHealth"
        | "Kv/Get"
        | "Queries/Execute"
        | "Queries/Explain"
        | "Status/Exports" => field(1, "db"),
        "Catalog/Deregister" => field(1, "gone"),
        "Health/ChecksInState" => field(1, "any"),
        "Sessions/Get" | "Sessions/Renew" => field(1, session),
        "Queries/Get" => field(1, query),
        "Queries/ExecuteRemote" => {
            let mut query = causeway_proto::query::PreparedQuery::default();
            query.service.get_or_insert_default().service = "db".to_owned();
            field(1, prost::Message::encode_to_vec(&query))
        }
        "Txn/Apply" | "Txn/Read" => field(
            1,
            field(1, [field(1, "get"), field(2, field(1, "db"))].concat()),
        ),
        _ => Vec::new(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_method_works_with_the_weakest_token_of_its_row() {
    let (federation, root) = start_datacenter_at("warn", "weakest", &json!({}));
    let server = federation.node("dc1-server-1");
    let write = |method, path, body: Value| {
        wait(path, TEST_TIMEOUT, || {
            server
                .request(method, path, &root, &body.to_string())
                .json()
        })
    };
    let check = json!({"Name": "db", "ServiceID": "db", "Status": "passing"});
    write(
        "PUT",
        "/v1/catalog/register",
        json!({"Node": "db", "Address": "192.0.2.1", "Service": {"Service": "db"}, "Check": check}),
    );
    write("PUT", "/v1/kv/db", json!(1));
    write(
        "PUT",
        "/v1/config",
        json!({"Kind": "service-resolver", "Name": "db"}),
    );
    let session = text(
        &write(
            "PUT",
            "/v1/session/create",
            json!({"Node": "db", "Checks": ["db"]}),
        ),
        "ID",
    );
    let query = text(
        &write(
            "POST",
            "/v1/query",
            json!({"Name": "db", "Service": {"Service": "db"}}),
        ),
        "ID",
    );
    let mut tokens = BTreeMap::new();
    for needed in TABLE.iter().map(|(_, need)| permissions(*need)) {
        let name = format!("weak-{}", tokens.len());
        tokens
            .entry(needed)
            .or_insert_with(|| token(server, &root, &name, &rules(needed), &json!({})).1);
    }

    hidden_objects_look_like_missing_ones(server);
    let unnamed = json!({"Session": session, "Service": {"Service": "db"}}).to_string();
    for (needed, code) in [("session:read", 403), ("session:write", 200)] {
        assert_eq!(
            server
                .request("POST", "/v1/query", &tokens[needed], &unnamed)
                .code,
            code,
            "{needed}"
        );
    }

    let files = material(&federation, &federation.dir.0.join("certs"), "dc1-client");
    let dialer = Dialer::new(
        Some(Material::load(files, "consul").unwrap()),
        "dc1",
        "consul",
    );
    let channel = dialer.channel(SocketAddr::from(([127, 0, 0, 1], server.rpc)), Role::Server);
    let mut wrong = Vec::new();
    for (path, need) in TABLE {
        let name = path.rsplit('.').next().unwrap();
        let kind = method::find(path).unwrap().kind;
        // Certificates and the gossip key admit to these, and no token does.
        if (matches!(kind, Kind::Servers | Kind::Gateways) && *path != EXAMINE)
            || name == "Signing/Sign"
        {
            continue;
        }
        let body = request(name, &session, &query);
        let (code, reason, text, _) =
            call_with(&channel, path, Some(&tokens[permissions(*need)]), &body).await;
        if code == tonic::Code::Ok {
            continue;
        }
        // Every read must get as far as its response. Another request may be refused for its content.
        let (_, with_root, ..) = call_with(&channel, path, Some(&root), &body).await;
        let must_succeed = matches!(kind, Kind::Read | Kind::Stream) && *need != Need::Open;
        if must_succeed || reason != with_root || reason == Reason::Internal {
            wrong.push(format!("{name}: {text}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

fn hidden_objects_look_like_missing_ones(server: &Node) {
    for (path, body) in [
        ("/v1/txn", r#"[{"KV": {"Verb": "get", "Key": "NAME"}}]"#),
        (
            "/v1/txn",
            r#"[{"Node": {"Verb": "get", "Node": {"Node": "NAME"}}}]"#,
        ),
        (
            "/v1/txn",
            r#"[{"Service": {"Verb": "get", "Node": "db", "Service": {"ID": "NAME"}}}]"#,
        ),
        (
            "/v1/txn",
            r#"[{"Service": {"Verb": "delete", "Node": "db", "Service": {"ID": "NAME"}}}]"#,
        ),
        (
            "/v1/txn",
            r#"[{"Check": {"Verb": "get", "Check": {"Node": "db", "CheckID": "NAME"}}}]"#,
        ),
        (
            "/v1/txn",
            r#"[{"Check": {"Verb": "set", "Check": {"Node": "db", "CheckID": "new", "ServiceID": "NAME"}}}]"#,
        ),
        (
            "/v1/catalog/deregister",
            r#"{"Node": "db", "ServiceID": "NAME"}"#,
        ),
        (
            "/v1/catalog/deregister",
            r#"{"Node": "db", "CheckID": "NAME"}"#,
        ),
    ] {
        let [hidden, missing] = ["db", "absent"].map(|name| {
            let (code, text) =
                status_and_text(&server.request("PUT", path, "", &body.replace("NAME", name)));
            (code, text.replace("absent", "db"))
        });
        assert_eq!(hidden, missing, "{body}");
        let expected = if body.starts_with(r#"[{"KV": {"Verb": "get""#) {
            r#""Results":[]"#
        } else {
            "Permission denied"
        };
        assert!(hidden.1.contains(expected), "{body}: {hidden:?}");
    }
}
