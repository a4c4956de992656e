//! Tests every method of the table with every policy and caller, and the filtering of responses.
#![allow(clippy::disallowed_methods, reason = "tests")]

mod responses;

use std::collections::BTreeMap;

use causeway_proto::catalog::{
    self, Check, ListServicesRequest, Node, NodeServicesReply, NodesReply, RegisterRequest,
    Service, ServiceNodesRequest, ServicesReply,
};
use causeway_proto::command::{Command, command};
use causeway_proto::health::{self, ChecksReply};
use causeway_proto::method::{Kind, TABLE};
use causeway_proto::query::{self, ExecuteReply, PreparedQuery, ServiceQuery};
use causeway_proto::rejection::Reason;
use causeway_proto::txn::{self, op};
use causeway_proto::view::view_event::Change;
use causeway_proto::view::{
    NamesChange, ServiceHealthChange, SubscribeRequest, TopicKind, ViewEvent,
};
use causeway_proto::{
    acl, config, coordinate, event, federation, journal, keyring, kv, operator, session, snapshot,
    status,
};
use prost::Message;

use super::authorize::{ABSENT, Admission, Filter, authorize, filter_reply, precheck};
use super::policy::{Family, Policy, Rights, Rule};
use crate::access::frame::body;
use crate::store::Store;

/// Node `n1` runs `web` and `db`; node `n2` only `db`.
fn store() -> Store {
    let store = Store::new();
    for (index, (node, service)) in [("n1", "web"), ("n1", "db"), ("n2", "db")]
        .into_iter()
        .enumerate()
    {
        let register = RegisterRequest {
            node: Some(Node {
                name: node.into(),
                address: "10.0.0.1".into(),
                ..Node::default()
            }),
            service: Some(Service {
                id: service.into(),
                name: service.into(),
                ..Service::default()
            }),
            ..RegisterRequest::default()
        };
        store.apply(
            index as u64 + 1,
            &Command {
                call: None,
                command: Some(command::Command::Register(register)),
            },
        );
    }
    store
}

fn texts(all: &[&str]) -> Vec<String> {
    all.iter().map(|t| (*t).to_owned()).collect()
}

/// The policies, in the order of the table's columns, each granted to dc2 only.
fn policies() -> Vec<(&'static str, Policy)> {
    let rule = |services: &[&str], kv: &[&str], write, methods: &[Family]| Rule {
        datacenter: "dc2".into(),
        services: texts(services),
        kv: texts(kv),
        sessions: false,
        read: true,
        write,
        methods: methods.to_vec(),
        ..Rule::default()
    };
    let policy_of = |rule| Policy {
        rules: Some(vec![rule]),
        ..Policy::default()
    };
    vec![
        ("nothing configured", Policy::default()),
        (
            "closed",
            Policy {
                rules: Some(Vec::new()),
                ..Policy::default()
            },
        ),
        ("web, read", policy_of(rule(&["web"], &[], false, &[]))),
        (
            "all services, read",
            policy_of(rule(&["*"], &[], false, &[])),
        ),
        (
            "all services, write",
            policy_of(rule(&["*"], &[], true, &[])),
        ),
        (
            "shared/, read",
            policy_of(rule(&[], &["shared/"], false, &[])),
        ),
        (
            "shared/, write",
            policy_of(rule(&[], &["shared/"], true, &[])),
        ),
        (
            "sessions, write",
            policy_of(Rule {
                sessions: true,
                ..rule(&[], &[], true, &[])
            }),
        ),
        (
            "all by health",
            policy_of(rule(&["*"], &["", "shared/"], true, &[Family::Health])),
        ),
    ]
}

fn txn_kv(verb: &str, key: &str) -> txn::TxnRequest {
    let entry = Some(kv::Entry {
        key: key.into(),
        ..kv::Entry::default()
    });
    txn::TxnRequest {
        ops: vec![txn::Op {
            op: Some(op::Op::Kv(txn::KvOp {
                verb: verb.into(),
                entry,
            })),
        }],
    }
}

fn txn_service(verb: &str) -> txn::TxnRequest {
    let service_op = txn::ServiceOp {
        verb: verb.into(),
        node: "n1".into(),
        service: Some(Service::default()),
    };
    txn::TxnRequest {
        ops: vec![txn::Op {
            op: Some(op::Op::Service(service_op)),
        }],
    }
}

fn remote(service: &str) -> query::ExecuteRemoteRequest {
    let service = Some(ServiceQuery {
        service: service.into(),
        ..ServiceQuery::default()
    });
    query::ExecuteRemoteRequest {
        query: Some(PreparedQuery {
            service,
            ..PreparedQuery::default()
        }),
        limit: 0,
    }
}

fn view(kind: TopicKind, key: &str) -> SubscribeRequest {
    SubscribeRequest {
        kind: kind.into(),
        key: key.into(),
    }
}

/// Method, request, and result for each policy: `p` passes unchanged, `f` is filtered, `b` has its
/// name replaced by one that does not exist, `d` is denied.
fn rows() -> Vec<(&'static str, bytes::Bytes, &'static str)> {
    let service_nodes = |s: &str| {
        body(&ServiceNodesRequest {
            service: s.into(),
            ..ServiceNodesRequest::default()
        })
    };
    let health = |s: &str| {
        body(&health::ServiceHealthRequest {
            service: s.into(),
            ..Default::default()
        })
    };
    let checks = |s: &str| {
        body(&health::ServiceChecksRequest {
            service: s.into(),
            ..Default::default()
        })
    };
    let put = |key: &str, verb: kv::Verb| {
        body(&kv::ApplyRequest {
            key: key.into(),
            verb: verb.into(),
            ..kv::ApplyRequest::default()
        })
    };
    let get = |key: &str| body(&kv::GetRequest { key: key.into() });
    let fire = |name: &str| {
        let event = Some(event::Event {
            name: name.into(),
            ..event::Event::default()
        });
        body(&event::FireRequest { event })
    };
    let list = |prefix: &str| {
        body(&kv::ListRequest {
            prefix: prefix.into(),
        })
    };
    let keys = |prefix: &str| {
        body(&kv::KeysRequest {
            prefix: prefix.into(),
            separator: "/".into(),
        })
    };
    vec![
        (
            "acl.v1.Acl/Delete",
            body(&acl::DeleteRequest::default()),
            "pdddddddd",
        ),
        (
            "acl.v1.Acl/Get",
            body(&acl::GetRequest::default()),
            "pdddddddd",
        ),
        (
            "acl.v1.Acl/List",
            body(&acl::ListRequest::default()),
            "pdddddddd",
        ),
        (
            "acl.v1.Acl/Login",
            body(&acl::LoginRequest::default()),
            "pdddddddd",
        ),
        (
            "acl.v1.Acl/Logout",
            body(&acl::LogoutRequest::default()),
            "pdddddddd",
        ),
        // A caller that presents a token may learn about that token.
        ("acl.v1.Acl/Own", body(&acl::OwnRequest {}), "ppppppppp"),
        (
            "acl.v1.Acl/AnnouncePrimary",
            body(&acl::AnnounceRequest::default()),
            "ddddddddd",
        ),
        (
            "acl.v1.Acl/DescribePrimary",
            body(&acl::DescribeRequest::default()),
            "pdddddddd",
        ),
        (
            "acl.v1.Acl/MovePrimary",
            body(&acl::MoveRequest::default()),
            "ddddddddd",
        ),
        (
            "acl.v1.Acl/Replication",
            body(&acl::ReplicationRequest::default()),
            "pdddddddd",
        ),
        (
            "acl.v1.Acl/Resolve",
            body(&acl::ResolveRequest::default()),
            "ppppppppp",
        ),
        (
            "acl.v1.Machines/RevokeTokens",
            body(&acl::RevokeTokensRequest::default()),
            "ddddddddd",
        ),
        (
            "acl.v1.Acl/Set",
            body(&acl::SetRequest::default()),
            "pdddddddd",
        ),
        (
            "catalog.v1.Catalog/Deregister",
            body(&catalog::DeregisterRequest::default()),
            "pdddpdddd",
        ),
        (
            "catalog.v1.Catalog/Changes",
            body(&journal::ChangesRequest::default()),
            "pffffffff",
        ),
        (
            "catalog.v1.Catalog/Inventory",
            body(&catalog::InventoryRequest::default()),
            "pffffffff",
        ),
        (
            "catalog.v1.Catalog/ListNodes",
            body(&catalog::ListNodesRequest::default()),
            "pffffffff",
        ),
        (
            "catalog.v1.Catalog/ListServices",
            body(&ListServicesRequest::default()),
            "pffffffff",
        ),
        (
            "catalog.v1.Catalog/NodeServices",
            body(&catalog::NodeServicesRequest { node: "n1".into() }),
            "pffffffff",
        ),
        (
            "catalog.v1.Catalog/Register",
            body(&RegisterRequest::default()),
            "pdddpdddd",
        ),
        (
            "catalog.v1.Catalog/ServiceNodes",
            service_nodes("web"),
            "pbpppbbbb",
        ),
        (
            "catalog.v1.Catalog/ServiceNodes",
            service_nodes("db"),
            "pbbppbbbb",
        ),
        (
            "coordinate.v1.Coordinates/ListNodes",
            body(&coordinate::ListNodesRequest {}),
            "pddppdddd",
        ),
        (
            "coordinate.v1.Coordinates/Node",
            body(&coordinate::NodeRequest { node: "n1".into() }),
            "pddppdddd",
        ),
        (
            "coordinate.v1.Coordinates/Update",
            body(&coordinate::UpdateRequest::default()),
            "pdddpdddd",
        ),
        (
            "event.v1.Events/Fire",
            body(&event::FireRequest::default()),
            "pdddpdddd",
        ),
        ("event.v1.Events/Fire", fire("_rexec"), "ddddddddd"),
        (
            "health.v1.Health/ChecksInState",
            body(&health::ChecksInStateRequest::default()),
            "pffffffff",
        ),
        (
            "health.v1.Health/NodeChecks",
            body(&health::NodeChecksRequest { node: "n1".into() }),
            "pffffffff",
        ),
        ("health.v1.Health/ServiceChecks", checks("web"), "pbfppbbbp"),
        ("health.v1.Health/ServiceChecks", checks("db"), "pbbppbbbp"),
        ("health.v1.Health/ServiceHealth", health("WEB"), "pbfppbbbp"),
        ("health.v1.Health/ServiceHealth", health("db"), "pbbppbbbp"),
        (
            "keyring.v1.Keyrings/Operate",
            body(&keyring::OperateRequest::default()),
            "ddddddddd",
        ),
        (
            "keyring.v1.Keyrings/Replace",
            body(&keyring::ReplaceRequest::default()),
            "ddddddddd",
        ),
        (
            "keyring.v1.Keyrings/Rotate",
            body(&keyring::RotateRequest::default()),
            "ddddddddd",
        ),
        (
            "federation.v1.Directory/Renew",
            body(&federation::RenewRequest::default()),
            "ppppppppp",
        ),
        (
            "federation.v1.Directory/Sites",
            body(&federation::DirectoryRequest::default()),
            "pdddddddd",
        ),
        (
            "kv.v1.Kv/Apply",
            put("shared/a", kv::Verb::Set),
            "pdddddpdd",
        ),
        (
            "kv.v1.Kv/Apply",
            put("shared/", kv::Verb::DeleteTree),
            "pdddddpdd",
        ),
        ("kv.v1.Kv/Apply", put("", kv::Verb::DeleteTree), "pdddddddd"),
        ("kv.v1.Kv/Apply", put("other", kv::Verb::Lock), "pdddddddd"),
        ("kv.v1.Kv/Get", get("shared/a"), "pddddppdd"),
        ("kv.v1.Kv/Get", get("share"), "pdddddddd"),
        ("kv.v1.Kv/Keys", keys("shared/"), "pddddppdd"),
        ("kv.v1.Kv/Keys", keys(""), "pdddddddd"),
        ("kv.v1.Kv/List", list("shared/a/"), "pddddppdd"),
        // Partly exported: an incomplete list would be taken for the whole.
        ("kv.v1.Kv/List", list("sh"), "pdddddddd"),
        (
            "config.v1.Config/Apply",
            body(&config::ApplyRequest::default()),
            "pdddpdddd",
        ),
        (
            "config.v1.Config/List",
            body(&config::ListRequest::default()),
            "pdfppfffd",
        ),
        (
            "operator.v1.Operator/GetAutopilot",
            body(&operator::GetAutopilotRequest {}),
            "pdddddddd",
        ),
        (
            "operator.v1.Operator/Health",
            body(&operator::HealthRequest {}),
            "pdddddddd",
        ),
        (
            "operator.v1.Operator/RaiseFeatureLevel",
            body(&operator::RaiseFeatureLevelRequest::default()),
            "ddddddddd",
        ),
        (
            "operator.v1.Operator/RemovePeer",
            body(&operator::RemovePeerRequest::default()),
            "ddddddddd",
        ),
        (
            "operator.v1.Operator/SetAutopilot",
            body(&operator::SetAutopilotRequest::default()),
            "ddddddddd",
        ),
        (
            "operator.v1.Operator/ListDrains",
            body(&operator::ListDrainsRequest {}),
            "ddddddddd",
        ),
        (
            "operator.v1.Operator/SetDrain",
            body(&operator::SetDrainRequest::default()),
            "ddddddddd",
        ),
        (
            "operator.v1.Operator/TransferLeader",
            body(&operator::TransferLeaderRequest::default()),
            "ddddddddd",
        ),
        (
            "operator.v1.Operator/Usage",
            body(&operator::UsageRequest {}),
            "pdddddddd",
        ),
        (
            "query.v1.Queries/Apply",
            body(&query::ApplyRequest::default()),
            "pdddpdddd",
        ),
        (
            "query.v1.Queries/Execute",
            body(&query::ExecuteRequest::default()),
            "pffffffff",
        ),
        (
            "query.v1.Queries/ExecuteRemote",
            body(&remote("web")),
            "pbfppbbbb",
        ),
        (
            "query.v1.Queries/ExecuteRemote",
            body(&remote("db")),
            "pbbppbbbb",
        ),
        (
            "query.v1.Queries/Explain",
            body(&query::ExecuteRequest::default()),
            "pffffffff",
        ),
        (
            "query.v1.Queries/Get",
            body(&query::GetRequest::default()),
            "pffffffff",
        ),
        (
            "query.v1.Queries/List",
            body(&query::ListRequest::default()),
            "pffffffff",
        ),
        (
            "session.v1.Sessions/Create",
            body(&session::CreateRequest::default()),
            "pddddddpd",
        ),
        (
            "session.v1.Sessions/Destroy",
            body(&session::DestroyRequest::default()),
            "pddddddpd",
        ),
        (
            "session.v1.Sessions/Get",
            body(&session::GetRequest::default()),
            "pddddddpd",
        ),
        (
            "session.v1.Sessions/List",
            body(&session::ListRequest::default()),
            "pddddddpd",
        ),
        (
            "session.v1.Sessions/Renew",
            body(&session::RenewRequest::default()),
            "pddddddpd",
        ),
        (
            "snapshot.v1.Snapshots/Restore",
            body(&snapshot::RestoreRequest::default()),
            "ddddddddd",
        ),
        (
            "snapshot.v1.Snapshots/Save",
            body(&snapshot::SaveRequest {}),
            "ddddddddd",
        ),
        // Every datacenter may know what is exported to it.
        (
            "status.v1.Status/Exports",
            body(&status::ExportsRequest::default()),
            "ppppppppp",
        ),
        (
            "status.v1.Status/Leader",
            body(&status::LeaderRequest {}),
            "pdddddddd",
        ),
        (
            "verdict.v1.Verdicts/Readiness",
            body(&causeway_proto::verdict::ReadinessRequest::default()),
            "ppppppppp",
        ),
        (
            "verdict.v1.Verdicts/Report",
            body(&causeway_proto::verdict::ReportRequest::default()),
            "pdddddddd",
        ),
        (
            "status.v1.Status/Peers",
            body(&status::PeersRequest {}),
            "pdddddddd",
        ),
        (
            "status.v1.Status/RaftConfiguration",
            body(&status::RaftConfigurationRequest {}),
            "pdddddddd",
        ),
        (
            "status.v1.Status/Replication",
            body(&status::ReplicationRequest {}),
            "pffffffff",
        ),
        (
            "txn.v1.Txn/Apply",
            body(&txn_kv("set", "shared/a")),
            "pdddddpdd",
        ),
        (
            "txn.v1.Txn/Apply",
            body(&txn_kv("get", "shared/a")),
            "pddddppdd",
        ),
        (
            "txn.v1.Txn/Apply",
            body(&txn_kv("set", "other")),
            "pdddddddd",
        ),
        ("txn.v1.Txn/Apply", body(&txn_service("set")), "pdddpdddd"),
        (
            "txn.v1.Txn/Read",
            body(&txn_kv("get-tree", "shared/")),
            "pddddppdd",
        ),
        ("txn.v1.Txn/Read", body(&txn_service("get")), "pddppdddd"),
        (
            "view.v1.Views/Subscribe",
            body(&view(TopicKind::ServiceHealth, "web")),
            "pbfppbbbb",
        ),
        (
            "view.v1.Views/Subscribe",
            body(&view(TopicKind::ServiceHealth, "db")),
            "pbbppbbbb",
        ),
        (
            "view.v1.Views/Subscribe",
            body(&view(TopicKind::ServiceNames, "")),
            "pffffffff",
        ),
        (
            "view.v1.Views/Subscribe",
            body(&view(TopicKind::Node, "N1")),
            "pbpppbbbb",
        ),
        (
            "view.v1.Views/Subscribe",
            body(&view(TopicKind::Node, "n2")),
            "pbbppbbbb",
        ),
    ]
}

fn outcome(path: &str, rights: &Rights, request: &bytes::Bytes, store: &Store) -> char {
    let entered = authorize(path, rights, request, &store.state());
    assert!(
        precheck(path, rights).is_ok() || entered.is_err(),
        "{path} is refused before it is read, and not after"
    );
    match entered {
        Ok(Admission { filter, .. }) if filter != Filter::Whole => 'f',
        Ok(Admission { body, .. }) if body == *request => 'p',
        Ok(Admission { body, .. }) => {
            assert!(
                String::from_utf8_lossy(&body).contains(ABSENT),
                "{path}: rewritten, but not to what is absent"
            );
            'b'
        }
        Err(status) => {
            assert_eq!(
                Reason::from_status(&status),
                Reason::Denied,
                "{path}: {status:?}"
            );
            assert!(
                status.message().starts_with("Permission denied"),
                "Consul's words first: {}",
                status.message()
            );
            'd'
        }
    }
}

#[test]
fn every_method_by_every_policy_and_caller() {
    let store = store();
    let policies = policies();
    for (method, request, expected) in rows() {
        let path = format!("/causeway.{method}");
        assert_eq!(expected.len(), policies.len(), "{method}");
        let closed = expected.chars().nth(1).unwrap();
        for ((name, policy), expected) in policies.iter().zip(expected.chars()) {
            // dc9 has no grant. Anywhere in the chain of callers, it reduces the rights to its own.
            let stranger = if policy.rules.is_some() {
                closed
            } else {
                expected
            };
            for (from, expected) in [
                ("dc2", expected),
                ("dc1,dc2", expected),
                ("dc9", stranger),
                ("dc2,dc9", stranger),
                ("dc9,dc2", stranger),
                ("dc1,dc9", stranger),
            ] {
                let got = outcome(&path, &policy.rights(from, "dc1"), &request, &store);
                assert_eq!(got, expected, "{method} under {name:?} for {from}");
            }
        }
    }
}

/// A new method without a row above fails here; one without a rule is denied to all.
#[test]
fn no_method_is_forgotten() {
    let store = store();
    let covered: Vec<String> = rows()
        .iter()
        .map(|(method, ..)| format!("/causeway.{method}"))
        .collect();
    let open = Policy::default().rights("dc2", "dc1");
    for row in TABLE {
        if row.is_cross_datacenter {
            assert!(
                covered.iter().any(|path| path == row.path),
                "{} crosses and is in no row",
                row.path
            );
        } else {
            assert!(
                authorize(
                    row.path,
                    &open,
                    &body(&status::StatsRequest {}),
                    &store.state()
                )
                .is_err(),
                "{}",
                row.path
            );
        }
        assert!(
            !row.is_cross_datacenter || !matches!(row.kind, Kind::Servers | Kind::Gateways),
            "{}",
            row.path
        );
    }
    for path in [
        "/causeway.kv.v1.Kv/New",
        "/other.v1.X/Y",
        "",
        "/causeway.v1.",
    ] {
        assert!(
            authorize(path, &open, &body(&status::StatsRequest {}), &store.state()).is_err(),
            "{path}"
        );
    }
}

#[test]
fn events_alone_can_be_granted() {
    let rule = |services: &[&str], write: bool, methods: &[Family]| Rule {
        datacenter: "dc2".into(),
        services: texts(services),
        read: !write,
        write,
        methods: methods.to_vec(),
        ..Rule::default()
    };

    let store = store();
    let fire = body(&event::FireRequest::default());
    for (rule, expected) in [
        (rule(&["*"], true, &[Family::Event]), 'p'),
        (rule(&["*"], false, &[Family::Event]), 'd'),
        (rule(&["*"], true, &[Family::Kv]), 'd'),
        (rule(&["web"], true, &[Family::Event]), 'd'),
    ] {
        let rights = Policy {
            rules: Some(vec![rule.clone()]),
            ..Policy::default()
        }
        .rights("dc2", "dc1");
        assert_eq!(
            outcome("/causeway.event.v1.Events/Fire", &rights, &fire, &store),
            expected,
            "{rule:?}"
        );
        assert_eq!(
            outcome(
                "/causeway.catalog.v1.Catalog/Register",
                &rights,
                &body(&RegisterRequest::default()),
                &store
            ),
            'd'
        );
    }
}

/// Requests without write permission for any key are refused before their body is read.
#[test]
fn requests_without_any_right_are_refused_before_their_body() {
    for (name, policy) in policies().iter().skip(1) {
        let refused = precheck("/causeway.kv.v1.Kv/Apply", &policy.rights("dc2", "dc1")).is_err();
        assert_eq!(refused, !name.contains("write"), "{name}");
        assert!(
            precheck(
                "/causeway.snapshot.v1.Snapshots/Restore",
                &policy.rights("dc2", "dc1")
            )
            .is_err(),
            "{name}"
        );
    }
}

/// Control over a datacenter must be granted by name, and then only applies to the named
/// datacenter.
#[test]
fn ruling_is_granted_by_name() {
    let store = store();
    let operate = |verb: keyring::Verb| {
        body(&keyring::OperateRequest {
            verb: verb.into(),
            ..Default::default()
        })
    };
    let event = Some(event::Event {
        name: "_rexec".into(),
        ..event::Event::default()
    });
    let rows = [
        (
            "keyring.v1.Keyrings/Operate",
            operate(keyring::Verb::List),
            Family::Keyring,
            false,
        ),
        (
            "keyring.v1.Keyrings/Operate",
            operate(keyring::Verb::Install),
            Family::Keyring,
            true,
        ),
        (
            "keyring.v1.Keyrings/Operate",
            operate(keyring::Verb::Remove),
            Family::Keyring,
            true,
        ),
        (
            "operator.v1.Operator/RemovePeer",
            body(&operator::RemovePeerRequest::default()),
            Family::Operator,
            true,
        ),
        (
            "operator.v1.Operator/SetAutopilot",
            body(&operator::SetAutopilotRequest::default()),
            Family::Operator,
            true,
        ),
        (
            "operator.v1.Operator/TransferLeader",
            body(&operator::TransferLeaderRequest::default()),
            Family::Operator,
            true,
        ),
        (
            "snapshot.v1.Snapshots/Save",
            body(&snapshot::SaveRequest {}),
            Family::Snapshot,
            false,
        ),
        (
            "snapshot.v1.Snapshots/Restore",
            body(&snapshot::RestoreRequest::default()),
            Family::Snapshot,
            true,
        ),
        (
            "acl.v1.Acl/List",
            body(&acl::ListRequest::default()),
            Family::Acl,
            false,
        ),
        (
            "acl.v1.Acl/Set",
            body(&acl::SetRequest::default()),
            Family::Acl,
            true,
        ),
        (
            "event.v1.Events/Fire",
            body(&event::FireRequest { event }),
            Family::Event,
            true,
        ),
    ];

    for (method, request, family, writes) in rows {
        let path = format!("/causeway.{method}");
        let grant = |write: bool, family: Family| {
            let methods = vec![family];
            Policy {
                rules: Some(vec![Rule {
                    datacenter: "dc2".into(),
                    services: texts(&["*"]),
                    read: !write,
                    write,
                    methods,
                    ..Rule::default()
                }]),
                ..Policy::default()
            }
        };

        for (policy, from, expected) in [
            (grant(writes, family), "dc2", 'p'),
            (grant(!writes, family), "dc2", 'd'),
            (grant(writes, Family::Kv), "dc2", 'd'),
            (grant(writes, family), "dc3", 'd'),
            (grant(writes, family), "dc3,dc2", 'd'),
        ] {
            assert_eq!(
                outcome(&path, &policy.rights(from, "dc1"), &request, &store),
                expected,
                "{method} {from} {policy:?}"
            );
        }
    }
}

#[test]
fn a_promotion_takes_tokens_or_an_export_by_name() {
    let store = store();
    let policy_of = |methods: &[Family]| Policy {
        rules: Some(vec![Rule {
            datacenter: "dc2".into(),
            services: texts(&["*"]),
            read: true,
            write: true,
            methods: methods.to_vec(),
            ..Rule::default()
        }]),
        ..Policy::default()
    };
    for (method, request) in [
        ("AnnouncePrimary", body(&acl::AnnounceRequest::default())),
        ("MovePrimary", body(&acl::MoveRequest::default())),
    ] {
        let path = format!("/causeway.acl.v1.Acl/{method}");
        for (policy, tokens, expected) in [
            (Policy::default(), false, 'd'),
            (Policy::default(), true, 'p'),
            (policy_of(&[]), true, 'd'),
            (policy_of(&[Family::Acl]), false, 'p'),
        ] {
            let rights = policy.rights("dc2", "dc1").behind_tokens(tokens);
            assert_eq!(
                outcome(&path, &rights, &request, &store),
                expected,
                "{method} {tokens} {policy:?}"
            );
        }
    }
}

#[test]
fn what_cannot_be_read_is_refused_and_no_panic() {
    let rights = Policy {
        rules: Some(Vec::new()),
        ..Policy::default()
    }
    .rights("dc2", "dc1");
    let store = store();
    for bytes in [
        &b""[..],
        b"\0",
        b"\0\0\0\0",
        b"\x01\0\0\0\0",
        b"\0\0\0\0\x02\xff\xff",
    ] {
        for path in [
            "/causeway.kv.v1.Kv/Get",
            "/causeway.txn.v1.Txn/Apply",
            "/causeway.view.v1.Views/Subscribe",
        ] {
            let refused = authorize(
                path,
                &rights,
                &bytes::Bytes::copy_from_slice(bytes),
                &store.state(),
            );
            assert!(refused.is_err(), "{path} {bytes:?}");
        }
    }
}

fn web() -> Rights {
    let rule = Rule {
        datacenter: "dc2".into(),
        services: texts(&["web"]),
        read: true,
        ..Rule::default()
    };
    Policy {
        rules: Some(vec![rule]),
        ..Policy::default()
    }
    .rights("dc2", "dc1")
}

fn left<M: Message + Default>(
    filter: Filter,
    family: Family,
    answer: &impl Message,
) -> Result<M, tonic::Status> {
    let admitted = Admission {
        body: bytes::Bytes::new(),
        filter,
        family,
        node: None,
        checks: None,
    };
    let bytes = filter_reply(
        &admitted,
        &web(),
        answer.encode_to_vec().into(),
        &store().state(),
    )?;
    Ok(M::decode(bytes).unwrap())
}

/// Another datacenter can replace secrets if a token is required for that, whatever is exported. It
/// can neither read nor choose them.
#[test]
fn rotating_takes_a_token_and_no_export() {
    let store = store();
    let operate = |verb: keyring::Verb| {
        body(&keyring::OperateRequest {
            verb: verb.into(),
            ..Default::default()
        })
    };
    let rows = [
        ("Rotate", body(&keyring::RotateRequest::default()), true),
        ("Operate", operate(keyring::Verb::Authority), true),
        ("Replace", body(&keyring::ReplaceRequest::default()), true),
        ("Operate", operate(keyring::Verb::List), false),
        ("Operate", operate(keyring::Verb::Install), false),
    ];
    for rules in [None, Some(Vec::new())] {
        let rights = Policy {
            rules,
            ..Policy::default()
        }
        .rights("dc2", "dc1");
        for (method, request, rotates) in &rows {
            let path = format!("/causeway.keyring.v1.Keyrings/{method}");
            let with_tokens = rights.clone().behind_tokens(true);
            assert_eq!(outcome(&path, &rights, request, &store), 'd', "{method}");
            assert_eq!(
                outcome(&path, &with_tokens, request, &store),
                if *rotates { 'p' } else { 'd' },
                "{method}"
            );
        }
    }
}
