//! Tests each method with and without the permissions it needs.

use causeway_proto::access::{DENIED, DefaultPolicy, Ruleset};
use causeway_proto::catalog::{Locality, Node, Service, ServiceNode};
use causeway_proto::command::{Command, command};
use causeway_proto::kv::{Entry as KvEntry, GetRequest as KvGet, ListReply};
use causeway_proto::method;
use causeway_proto::txn::{TxnRequest, op};
use causeway_proto::view::{NamesChange, NodeChange, ServiceHealthChange};

use super::*;
use crate::store::Store;

fn authorizer_of(rules: &str) -> Authorizer {
    Authorizer::new(&Ruleset::parse(rules).unwrap(), DefaultPolicy::Deny)
}

fn node(name: &str) -> Node {
    Node {
        name: name.into(),
        address: "127.0.0.1".into(),
        ..Node::default()
    }
}

fn service(id: &str, name: &str) -> Service {
    Service {
        id: id.into(),
        name: name.into(),
        ..Service::default()
    }
}

/// A node `n` with the service `web` (ID `w`) and a check of the node.
fn state() -> std::sync::Arc<State> {
    let store = Store::new();
    let check = Check {
        node: "n".into(),
        id: "c".into(),
        status: "passing".into(),
        ..Check::default()
    };
    let register = RegisterRequest {
        node: Some(node("n")),
        service: Some(service("w", "web")),
        checks: vec![check],
        skip_node_update: false,
    };
    store.apply(
        2,
        &Command {
            call: None,
            command: Some(command::Command::Register(register)),
        },
    );
    let other = RegisterRequest {
        node: Some(Node {
            id: "11".into(),
            ..node("o")
        }),
        ..RegisterRequest::default()
    };
    store.apply(
        3,
        &Command {
            call: None,
            command: Some(command::Command::Register(other)),
        },
    );
    store.state()
}

fn enter_with(need: Need, rules: &str, request: &impl Message) -> Result<AccessDecision, String> {
    authorize(need, &authorizer_of(rules), &body(request), &state(), false)
        .map_err(|status| status.message().to_owned())
}

/// The refusal for a missing permission.
fn lacking(permission: &str) -> String {
    format!("{DENIED}: provided token lacks permission {permission}")
}

/// The table and the methods must agree: a method without a row would be refused.
#[test]
fn every_method_has_its_row() {
    let methods: Vec<_> = method::TABLE.iter().map(|row| row.path).collect();
    let rows: Vec<_> = TABLE.iter().map(|(path, _)| *path).collect();
    assert_eq!(methods, rows);
    assert_eq!(need("/causeway.kv.v1.Kv/New"), None);
    assert_eq!(need("/causeway.kv.v1.Kv/Get"), Some(Need::KvGet));
}

/// Methods open to everybody, to be reviewed when they change.
#[test]
fn few_methods_need_nothing() {
    let open: Vec<_> = TABLE
        .iter()
        .filter(|(_, need)| *need == Need::Open)
        .map(|(path, _)| *path)
        .collect();
    let between = |path: &&&str| !path.contains(".raft.") && !path.contains(".federation.");
    let open: Vec<_> = open
        .iter()
        .filter(between)
        .map(|path| path.rsplit('.').next().unwrap())
        .collect();
    assert_eq!(
        open,
        [
            "Acl/AnnouncePrimary",
            "Acl/Bootstrap",
            "Acl/Login",
            "Acl/Logout",
            "Acl/Own",
            "Acl/Replication",
            "Acl/Resolve",
            "Machines/Greet",
            "Machines/Join",
            "Catalog/Datacenters",
            "Catalog/Summary",
            "Coordinates/Datacenters",
            "Signing/Sign",
            "Status/Files",
            "Status/Leader",
            "Status/Peers",
            "Status/RaftConfiguration",
            "Status/Stats",
            "Verdicts/Hash",
            "Verdicts/Inspect",
            "Verdicts/Readiness",
        ]
    );
}

/// A token without rules never gets more than a filtered response, whatever the method and request.
#[test]
fn without_rules_nothing_is_written_and_nothing_seen_whole() {
    let nobody = authorizer_of("");
    for (path, need) in TABLE {
        if *need == Need::Open {
            continue;
        }
        // A request of each kind, with names where it has any.
        let requests = [
            body(&kv::ApplyRequest {
                key: "a".into(),
                verb: kv::Verb::Set.into(),
                ..Default::default()
            }),
            Bytes::from_static(&[0, 0, 0, 0, 0]),
        ];
        for request in requests {
            let entry = authorize(*need, &nobody, &request, &state(), true);
            let method = method::find(path).unwrap();
            let named = !matches!(
                need,
                Need::CoordinateUpdate
                    | Need::SessionCreate
                    | Need::SessionDestroy
                    | Need::SessionRenew
                    | Need::QueryApply
                    | Need::Txn
            );
            match entry {
                Ok(AccessDecision::Whole) if named => panic!("{path} is open"),
                Ok(AccessDecision::Part(_)) if named && method.kind == method::Kind::Write => {
                    panic!("{path} is written")
                }
                _ => {}
            }
        }
    }
}

/// The exports of this datacenter are public; the readers of a service are not.
#[test]
fn readers_of_a_service_are_seen_by_who_reads_it() {
    let exports = "/causeway.status.v1.Status/Exports";
    let readers_of = |name: &str| ExportsRequest {
        readers_of: name.into(),
        with_pending: false,
        alone: true,
    };
    assert_eq!(need_of(exports, &body(&readers_of(""))), Some(Need::Open));
    assert_eq!(
        need_of(exports, &body(&readers_of("web"))),
        Some(Need::Readers)
    );
    assert_eq!(
        enter_with(Need::Readers, "", &readers_of("web")),
        Err(lacking("'service:read' on \"web\""))
    );
    assert_eq!(
        enter_with(
            Need::Readers,
            "service \"web\" { policy = \"read\" }",
            &readers_of("web")
        ),
        Ok(AccessDecision::Whole)
    );
}

#[test]
fn keys() {
    let read = "key \"a\" { policy = \"read\" }";
    let get = KvGet { key: "a".into() };
    assert_eq!(
        enter_with(Need::KvGet, read, &get),
        Ok(AccessDecision::Whole)
    );
    assert_eq!(
        enter_with(Need::KvGet, "", &get),
        Err(lacking("'key:read' on \"a\""))
    );
    let no_write = Err(lacking("'key:write' on \"a\""));
    let apply = |verb: kv::Verb| kv::ApplyRequest {
        key: "a".into(),
        verb: verb.into(),
        ..Default::default()
    };
    for verb in [
        kv::Verb::Set,
        kv::Verb::Cas,
        kv::Verb::Lock,
        kv::Verb::Unlock,
        kv::Verb::Delete,
        kv::Verb::DeleteCas,
    ] {
        assert_eq!(enter_with(Need::KvApply, read, &apply(verb)), no_write);
        assert_eq!(
            enter_with(
                Need::KvApply,
                "key \"a\" { policy = \"write\" }",
                &apply(verb)
            ),
            Ok(AccessDecision::Whole)
        );
    }

    let tree = apply(kv::Verb::DeleteTree);
    assert_eq!(
        enter_with(Need::KvApply, "key \"a\" { policy = \"write\" }", &tree),
        no_write
    );
    assert_eq!(
        enter_with(
            Need::KvApply,
            "key_prefix \"a\" { policy = \"write\" }",
            &tree
        ),
        Ok(AccessDecision::Whole)
    );
    // Listing needs no permission, unless the configuration requires `list`.
    let list = body(&kv::ListRequest { prefix: "a".into() });
    let reads = authorizer_of("key_prefix \"a\" { policy = \"read\" }");
    assert_eq!(
        authorize(Need::KvList, &reads, &list, &state(), false).unwrap(),
        AccessDecision::Part(ReplyFilter::Entries)
    );
    assert!(authorize(Need::KvList, &reads, &list, &state(), true).is_err());

    let lists = authorizer_of("key_prefix \"a\" { policy = \"list\" }");
    assert!(authorize(Need::KvList, &lists, &list, &state(), true).is_ok());
    let entry = |key: &str| KvEntry {
        key: key.into(),
        ..KvEntry::default()
    };
    let answer = ListReply {
        entries: vec![entry("a"), entry("b")],
    }
    .encode_to_vec();
    let (seen, less) = filter_reply(ReplyFilter::Entries, &reads, answer.into()).unwrap();
    assert_eq!(
        (ListReply::decode(seen).unwrap().entries.len(), less),
        (1, true)
    );
}

#[test]
fn a_forecast_gets_numbers_only_with_a_token_that_sees_the_whole_catalog() {
    use causeway_proto::verdict::Outlook;
    let report = ReportReply {
        outlook: Some(Outlook {
            counts: Some(causeway_proto::catalog::ServiceCounts::default()),
            ..Outlook::default()
        }),
        ..ReportReply::default()
    };
    let nodes = r#"node_prefix "" { policy = "read" }"#;
    let services = r#"service_prefix "" { policy = "read" }"#;
    let exception = r#"service "db" { policy = "deny" }"#;
    for (rules, has_numbers) in [
        (format!("{nodes} {services}"), true),
        (format!("{nodes} {services} {exception}"), false),
        (nodes.to_owned(), false),
        (services.to_owned(), false),
    ] {
        let answer = report.encode_to_vec().into();
        let (seen, _) = filter_reply(ReplyFilter::Verdict, &authorizer_of(&rules), answer).unwrap();
        let outlook = ReportReply::decode(seen).unwrap().outlook.unwrap();
        assert_eq!(outlook.counts.is_some(), has_numbers, "{rules}");
    }
}

/// In-process responses contain what the filter would let through.
#[test]
fn instances_are_left_out_where_their_node_or_service_is_not_seen() {
    let instance = |on: &str, service_name: &str| ServiceHealth {
        node: Some(node(on)),
        service: Some(service("w", service_name)),
        ..ServiceHealth::default()
    };
    let all = vec![instance("n", "web"), instance("o", "web")];
    let answer = Bytes::from(
        ServiceHealthReply {
            instances: all.clone(),
        }
        .encode_to_vec(),
    );
    for (rules, seen) in [
        (
            r#"service "web" { policy = "read" } node_prefix "" { policy = "read" }"#,
            2,
        ),
        (
            r#"service "web" { policy = "read" } node "n" { policy = "read" }"#,
            1,
        ),
        (
            r#"service "db" { policy = "read" } node_prefix "" { policy = "read" }"#,
            0,
        ),
        ("", 0),
    ] {
        let reads = authorizer_of(rules);
        let mut instances = all.clone();
        let less = filter_instances(&reads, &mut instances);
        assert_eq!((instances.len(), less), (seen, seen < 2), "{rules}");
        let (answer, left) = filter_reply(ReplyFilter::Health, &reads, answer.clone()).unwrap();
        assert_eq!(
            (ServiceHealthReply::decode(answer).unwrap().instances, left),
            (instances, less),
            "{rules}"
        );
    }
}

#[test]
fn registrations() {
    let registration = |n: Node, s: Option<Service>, checks: Vec<Check>| RegisterRequest {
        node: Some(n),
        service: s,
        checks,
        skip_node_update: false,
    };
    let check = |id: &str, service: &str| Check {
        id: id.into(),
        service_id: service.into(),
        ..Check::default()
    };
    let web = "service \"web\" { policy = \"write\" }";
    let both = "service_prefix \"\" { policy = \"write\" } node_prefix \"\" { policy = \"write\" }";
    let moved = Node {
        address: "1.1.1.1".into(),
        ..node("n")
    };
    let elsewhere = Locality {
        region: "eu".into(),
        zone: String::new(),
    };
    let elsewhere = Node {
        locality: Some(elsewhere.into()),
        ..node("n")
    };

    for (request, rules, allowed) in [
        (
            registration(node("n"), Some(service("w", "web")), vec![]),
            web,
            true,
        ),
        (
            registration(node("new"), Some(service("w", "web")), vec![]),
            web,
            false,
        ),
        (
            registration(moved.clone(), Some(service("w", "web")), vec![]),
            web,
            false,
        ),
        (
            registration(moved, Some(service("w", "web")), vec![]),
            both,
            true,
        ),
        (
            registration(elsewhere.clone(), Some(service("w", "web")), vec![]),
            web,
            false,
        ),
        (
            registration(elsewhere, Some(service("w", "web")), vec![]),
            both,
            true,
        ),
        (
            registration(node("n"), Some(service("w2", "db")), vec![]),
            web,
            false,
        ),
        // A registration cannot take over another service's ID.
        (
            registration(node("n"), Some(service("w", "db")), vec![]),
            "service \"db\" { policy = \"write\" }",
            false,
        ),
        (
            registration(node("n"), Some(service("w", "web")), vec![check("x", "w")]),
            web,
            true,
        ),
        (
            registration(node("n"), Some(service("w", "web")), vec![check("x", "")]),
            web,
            false,
        ),
        (
            registration(node("n"), None, vec![check("x", "w")]),
            web,
            true,
        ),
        (
            registration(node("n"), None, vec![check("x", "gone")]),
            both,
            false,
        ),
        (
            registration(node("n"), None, vec![check("x", "")]),
            "node \"n\" { policy = \"write\" }",
            true,
        ),
        // A service cannot take over a check of the node by its ID, nor the reverse.
        (
            registration(node("n"), Some(service("w", "web")), vec![check("c", "w")]),
            web,
            false,
        ),
        (
            registration(node("n"), Some(service("w", "web")), vec![check("c", "w")]),
            both,
            true,
        ),
        (
            registration(
                Node {
                    id: "11".into(),
                    ..node("new")
                },
                None,
                vec![],
            ),
            "node \"new\" { policy = \"write\" }",
            false,
        ),
        (
            registration(
                Node {
                    id: "11".into(),
                    ..node("new")
                },
                None,
                vec![],
            ),
            both,
            true,
        ),
    ] {
        assert_eq!(
            enter_with(Need::Register, rules, &request).is_ok(),
            allowed,
            "{rules} {request:?}"
        );
    }

    let off = |service: &str, check: &str| DeregisterRequest {
        node: "n".into(),
        service_id: service.into(),
        check_id: check.into(),
    };
    assert_eq!(
        enter_with(Need::Deregister, web, &off("w", "")),
        Ok(AccessDecision::Whole)
    );
    assert_eq!(
        enter_with(
            Need::Deregister,
            r#"service_prefix "" { policy = "write" } node "n" { policy = "read" }"#,
            &off("x", "")
        ),
        Err("Unknown service 'x'".into())
    );

    let no_node = Err(lacking("'node:write' on \"n\""));
    assert_eq!(enter_with(Need::Deregister, web, &off("", "c")), no_node);
    assert_eq!(enter_with(Need::Deregister, web, &off("", "")), no_node);
    assert_eq!(
        enter_with(
            Need::Deregister,
            "node \"n\" { policy = \"write\" }",
            &off("", "")
        ),
        Ok(AccessDecision::Whole)
    );
}

/// An agent whose service token was deleted can report that the service fails, but nothing else
/// about it.
#[test]
fn who_may_write_a_node_may_say_that_a_check_on_it_fails() {
    let store = Store::new();
    let check = |status: &str| Check {
        id: "c".into(),
        name: "alive".into(),
        service_id: "w".into(),
        status: status.into(),
        ..Check::default()
    };

    let register = |service: Option<Service>, check: Check| RegisterRequest {
        node: Some(node("n")),
        skip_node_update: service.is_none(),
        service,
        checks: vec![check],
    };
    let first = register(Some(service("w", "web")), check("passing"));
    store.apply(
        2,
        &Command {
            call: None,
            command: Some(command::Command::Register(first)),
        },
    );

    let may = |rules: &str, check: Check| {
        authorize(
            Need::Register,
            &authorizer_of(rules),
            &body(&register(None, check)),
            &store.state(),
            false,
        )
        .is_ok()
    };
    let agent = "node \"n\" { policy = \"write\" }";
    assert!(may(agent, check("critical")));
    assert!(!may("node \"o\" { policy = \"write\" }", check("critical")));
    assert!(!may(agent, check("passing")) && !may(agent, check("warning")));
    for other in [
        Check {
            id: "new".into(),
            ..check("critical")
        },
        Check {
            name: "another".into(),
            ..check("critical")
        },
        Check {
            service_id: "x".into(),
            ..check("critical")
        },
    ] {
        assert!(!may(agent, other.clone()), "{other:?}");
    }
}

#[test]
fn transactions_say_which_operation_is_refused() {
    use causeway_proto::txn::{KvOp, Op};
    let kv = |verb: &str, key: &str| Op {
        op: Some(op::Op::Kv(KvOp {
            verb: verb.into(),
            entry: Some(KvEntry {
                key: key.into(),
                ..KvEntry::default()
            }),
        })),
    };
    let rules = "key_prefix \"a\" { policy = \"write\" } key \"r\" { policy = \"read\" }";
    let ops = [
        "set a",
        "set r",
        "get x",
        "get-or-empty x",
        "check-index x",
        "delete-tree ",
    ];
    let ops = ops
        .into_iter()
        .filter_map(|op| op.split_once(' '))
        .map(|(verb, key)| kv(verb, key))
        .collect();
    let Ok(AccessDecision::Answer(answer)) = enter_with(Need::Txn, rules, &TxnRequest { ops })
    else {
        panic!()
    };
    let reply: TxnReply = message(&answer).unwrap();
    let refused: Vec<_> = reply
        .errors
        .iter()
        .map(|e| (e.op_index, e.what.as_str()))
        .collect();
    let lacks = ["'key:write' on \"r\"", "'key:read' on \"x\"", "'key:write'"].map(lacking);
    assert_eq!(
        refused,
        [
            (1, lacks[0].as_str()),
            (4, lacks[1].as_str()),
            (5, lacks[2].as_str())
        ]
    );
    let fine = vec![kv("set", "a/b"), kv("check-index", "r")];
    assert_eq!(
        enter_with(Need::Txn, rules, &TxnRequest { ops: fine }),
        Ok(AccessDecision::Part(ReplyFilter::Txn))
    );
}

#[test]
fn a_check_of_the_node_is_no_services_by_the_name_it_says() {
    use causeway_proto::txn::{CheckOp, Op};
    let set = |service_id: &str, service: &str| TxnRequest {
        ops: vec![Op {
            op: Some(op::Op::Check(CheckOp {
                verb: "set".into(),
                check: Some(Check {
                    node: "n".into(),
                    id: "new".into(),
                    service_id: service_id.into(),
                    service_name: service.into(),
                    status: "critical".into(),
                    ..Check::default()
                }),
            })),
        }],
    };
    let may = |rules: &str, request: TxnRequest| {
        matches!(
            enter_with(Need::Txn, rules, &request),
            Ok(AccessDecision::Part(ReplyFilter::Txn))
        )
    };
    let web = "service \"web\" { policy = \"write\" }";
    assert!(may(web, set("w", "")) && !may(web, set("", "web")) && !may(web, set("", "")));
    assert!(may("node \"n\" { policy = \"write\" }", set("", "web")));
}

#[test]
fn queries_without_a_name_are_in_no_list_but_of_those_who_may_see_all() {
    let query = |id: &str, name: &str| PreparedQuery {
        id: id.into(),
        name: name.into(),
        ..PreparedQuery::default()
    };
    let all = QueriesReply {
        queries: vec![query("1", ""), query("2", "geo")],
    }
    .encode_to_vec();
    for (sees, rules, count) in [
        (ReplyFilter::AllQueries, "", 0),
        (
            ReplyFilter::AllQueries,
            "query \"geo\" { policy = \"read\" }",
            1,
        ),
        (
            ReplyFilter::AllQueries,
            "acl = \"write\" query_prefix \"\" { policy = \"read\" }",
            2,
        ),
        (ReplyFilter::Queries, "", 1),
    ] {
        let (seen, _) = filter_reply(sees, &authorizer_of(rules), all.clone().into()).unwrap();
        assert_eq!(
            QueriesReply::decode(seen).unwrap().queries.len(),
            count,
            "{sees:?} {rules}"
        );
    }
    assert_eq!(
        need("/causeway.query.v1.Queries/List"),
        Some(Need::QueryList)
    );
}

#[test]
fn answers_lose_what_may_not_be_seen_and_say_so() {
    let rules = authorizer_of(
        "node_prefix \"\" { policy = \"read\" } service \"web\" { policy = \"read\" }",
    );
    let instance = |name: &str| ServiceNode {
        node: Some(node("n")),
        service: Some(service(name, name)),
    };
    let all = ServiceNodesReply {
        instances: vec![instance("web"), instance("db")],
    }
    .encode_to_vec();
    let (seen, less) = filter_reply(ReplyFilter::ServiceNodes, &rules, all.clone().into()).unwrap();
    let seen = ServiceNodesReply::decode(seen).unwrap();
    assert_eq!((seen.instances.len(), less), (1, true));

    let (same, less) = filter_reply(
        ReplyFilter::ServiceNodes,
        &rules,
        seen.encode_to_vec().into(),
    )
    .unwrap();
    assert_eq!(
        (same.as_ref(), less),
        (seen.encode_to_vec().as_slice(), false)
    );
    // A readable service is not enough: its node must be readable, too.
    let (none, less) = filter_reply(
        ReplyFilter::ServiceNodes,
        &authorizer_of("service \"web\" { policy = \"read\" }"),
        all.into(),
    )
    .unwrap();
    assert_eq!((none.len(), less), (0, true));

    let event = |change| ViewEvent {
        change: Some(change),
        ..ViewEvent::default()
    };
    let names = NamesChange {
        upsert: vec!["web".into(), "db".into()],
        remove: vec!["db".into()],
    };
    let (seen, less) = filter_reply(
        ReplyFilter::View,
        &rules,
        event(Change::Names(names)).encode_to_vec().into(),
    )
    .unwrap();
    let Some(Change::Names(seen)) = ViewEvent::decode(seen).unwrap().change else {
        panic!()
    };
    assert_eq!(
        (seen.upsert, seen.remove, less),
        (vec!["web".to_owned()], vec![], true)
    );

    let of_node = event(Change::Node(NodeChange {
        node: Some(node("n")),
    }))
    .encode_to_vec();
    let (seen, _) = filter_reply(ReplyFilter::View, &authorizer_of(""), of_node.into()).unwrap();
    let Some(Change::Node(seen)) = ViewEvent::decode(seen).unwrap().change else {
        panic!()
    };
    assert_eq!(seen.node, None);
    let health = ServiceHealthChange {
        upsert: vec![causeway_proto::catalog::ServiceHealth {
            node: Some(node("n")),
            service: Some(service("d", "db")),
            ..Default::default()
        }],
        remove: vec![],
    };

    let (seen, less) = filter_reply(
        ReplyFilter::View,
        &rules,
        event(Change::ServiceHealth(health)).encode_to_vec().into(),
    )
    .unwrap();
    let Some(Change::ServiceHealth(seen)) = ViewEvent::decode(seen).unwrap().change else {
        panic!()
    };
    assert!(seen.upsert.is_empty() && less);
}

#[test]
fn journal_tells_of_what_may_be_read() {
    use causeway_proto::journal::{
        self, HealthChange, KeyChange, LeaderChange, RegistrationChange,
    };
    let health = |node: &str, service: &str| {
        JournalChange::Health(HealthChange {
            node: node.into(),
            service_name: service.into(),
            ..HealthChange::default()
        })
    };
    let registration = |node: &str, service: &str| {
        let node = node.into();
        let service_name = service.into();
        JournalChange::Registration(RegistrationChange {
            node,
            service_name,
            ..RegistrationChange::default()
        })
    };
    let key = |key: &str| {
        JournalChange::Key(KeyChange {
            key: key.into(),
            ..KeyChange::default()
        })
    };
    let leader = |node: &str| JournalChange::Leader(LeaderChange { node: node.into() });
    let reply = |all: Vec<JournalChange>| {
        let changes = all.into_iter().map(|what| journal::Change {
            change: Some(what),
            ..journal::Change::default()
        });
        ChangesReply {
            changes: changes.collect(),
            complete_after: 0,
            authors: journal::Authors::Hidden.into(),
        }
    };
    let seen = vec![
        health("n", ""),
        health("n", "web"),
        registration("n", "web"),
        key("a/1"),
        leader("n"),
    ];
    let hidden = vec![
        health("o", ""),
        health("n", "db"),
        health("o", "web"),
        registration("o", ""),
        key("b/1"),
        leader("o"),
    ];
    let all = reply([seen.clone(), hidden].concat()).encode_to_vec();
    let rules = authorizer_of(
        "node \"n\" { policy = \"read\" } service \"web\" { policy = \"read\" } key_prefix \"a/\" { policy = \"read\" }",
    );
    let (left, less) = filter_reply(ReplyFilter::Changes, &rules, all.clone().into()).unwrap();
    assert_eq!(
        (ChangesReply::decode(left).unwrap(), less),
        (reply(seen), true)
    );
    let (left, _) = filter_reply(ReplyFilter::Changes, &authorizer_of(""), all.into()).unwrap();
    assert_eq!(ChangesReply::decode(left).unwrap(), reply(vec![]));
}

#[test]
fn secrets_are_for_who_may_write() {
    use causeway_proto::acl::{Item, Token};
    let token = Token {
        accessor_id: "a".into(),
        secret_id: "secret".into(),
        ..Token::default()
    };
    let all = ItemsReply {
        items: vec![Item {
            item: Some(AclItem::Token(token)),
        }],
        ..ItemsReply::default()
    };
    let entry = enter_with(
        need("/causeway.acl.v1.Acl/List").unwrap(),
        "acl = \"read\"",
        &kv::GetRequest::default(),
    );
    assert_eq!(entry, Ok(AccessDecision::Part(ReplyFilter::Tokens)));
    let (seen, _) = filter_reply(
        ReplyFilter::Tokens,
        &authorizer_of("acl = \"read\""),
        all.encode_to_vec().into(),
    )
    .unwrap();
    let seen = ItemsReply::decode(seen).unwrap();
    assert!(
        seen.redacted
            && matches!(&seen.items[0].item, Some(AclItem::Token(t)) if t.secret_id == HIDDEN)
    );
    assert!(
        enter_with(
            Need::Acl(Access::Write),
            "acl = \"read\"",
            &kv::GetRequest::default()
        )
        .is_err()
    );
    assert!(
        enter_with(
            Need::Acl(Access::Read),
            "operator = \"write\"",
            &kv::GetRequest::default()
        )
        .is_err()
    );
}

/// A reader of a view learns of removals only for instances that it was sent.
#[test]
fn the_going_of_what_was_not_seen_is_not_told() {
    let rules = authorizer_of(
        "node_prefix \"\" { policy = \"read\" } service \"web\" { policy = \"read\" }",
    );
    let event = |reset, change| {
        ViewEvent {
            reset,
            change: Some(Change::ServiceHealth(change)),
            ..ViewEvent::default()
        }
        .encode_to_vec()
        .into()
    };
    let instance_of = |id: &str, name: &str| ServiceHealth {
        node: Some(node("n")),
        service: Some(service(id, name)),
        ..ServiceHealth::default()
    };
    let gone = |ids: &[&str]| ServiceHealthChange {
        remove: ids
            .iter()
            .map(|id| InstanceKey {
                node: "n".into(),
                service_id: (*id).into(),
            })
            .collect(),
        upsert: vec![],
    };
    let mut credential = VisibleInstances::default();
    let mut next_event = |event: Bytes| {
        let (seen, less) = credential.filter(&rules, event).unwrap();
        let Some(Change::ServiceHealth(seen)) = ViewEvent::decode(seen).unwrap().change else {
            panic!()
        };
        let ids: Vec<_> = seen.remove.into_iter().map(|key| key.service_id).collect();
        (seen.upsert.len(), ids, less)
    };
    let all = ServiceHealthChange {
        upsert: vec![instance_of("w", "web"), instance_of("d", "db")],
        remove: vec![],
    };
    assert_eq!(next_event(event(true, all.clone())), (1, vec![], true));
    assert_eq!(
        next_event(event(false, gone(&["w", "d"]))),
        (0, vec!["w".to_owned()], true)
    );
    assert_eq!(
        next_event(event(false, gone(&["w"]))),
        (0, vec![], true),
        "once"
    );
    assert_eq!(next_event(event(false, all)), (1, vec![], true));
    assert_eq!(
        next_event(event(true, gone(&["w"]))),
        (0, vec![], true),
        "nor of what was before a new beginning"
    );
}

/// A replica without the permission to read captured tokens is told so; it must not take the
/// placeholder for a token.
#[test]
fn a_hidden_token_counts_as_left_out() {
    let query = |token: &str| PreparedQuery {
        name: "q".into(),
        token: token.into(),
        ..PreparedQuery::default()
    };
    let reader = authorizer_of("query_prefix \"\" { policy = \"read\" }");
    for (authorizer_of, token, less) in [
        (&reader, "secret", true),
        (&reader, "", false),
        (
            &authorizer_of("acl = \"write\" query_prefix \"\" { policy = \"read\" }"),
            "secret",
            false,
        ),
    ] {
        let all = QueriesReply {
            queries: vec![query(token)],
        }
        .encode_to_vec();
        let (seen, left) =
            filter_reply(ReplyFilter::AllQueries, authorizer_of, all.into()).unwrap();
        assert_eq!(left, less, "{token:?}");
        assert_eq!(
            QueriesReply::decode(seen).unwrap().queries[0].token == HIDDEN,
            less
        );
        let one = ExplainReply {
            query: Some(query(token)),
        }
        .encode_to_vec();
        assert_eq!(
            filter_reply(ReplyFilter::Explain, authorizer_of, one.into())
                .unwrap()
                .1,
            less,
            "explained"
        );
    }
}

/// Otherwise a replica would delete what its source hides.
#[tokio::test]
async fn what_is_copied_is_whole_or_nothing() {
    for hidden in [false, true] {
        let source = causeway_proto::channel::Channel::from_fn(move |_| async move {
            let mut response = crate::access::acl::resolver::filter::answer(bytes::Bytes::new());
            if hidden {
                response.headers_mut().insert(
                    causeway_proto::meta::FILTERED,
                    http::HeaderValue::from_static("true"),
                );
            }
            Ok(response)
        });
        let http_request = http::Request::new(tonic::body::Body::empty());
        let answer = crate::access::acl::outbound::require_complete(source)
            .call(http_request)
            .await
            .unwrap();
        assert_eq!(
            tonic::Status::from_header_map(answer.headers()).is_some(),
            hidden
        );
    }
}

/// A refusal names an object that the request does not name only to tokens that may read it.
#[test]
fn refusals_tell_no_names_that_the_token_may_not_read() {
    let other_service = DeregisterRequest {
        node: "n".into(),
        service_id: "w".into(),
        ..DeregisterRequest::default()
    };
    let reads = "service \"web\" { policy = \"read\" }";
    assert_eq!(
        enter_with(Need::Deregister, reads, &other_service),
        Err(lacking("'service:write' on \"web\""))
    );
    assert_eq!(
        enter_with(Need::Deregister, "", &other_service),
        Err(lacking("'node:write' on \"n\""))
    );
}

#[test]
fn listing_the_shared_items_needs_acl_write() {
    let path = "/causeway.acl.v1.Acl/DescribePrimary";
    for (items, access) in [(false, Access::Read), (true, Access::Write)] {
        let request = body(&DescribeRequest { items });
        assert_eq!(need_of(path, &request), Some(Need::Acl(access)));
    }
}
