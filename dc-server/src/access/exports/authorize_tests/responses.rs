//! Tests that responses contain only what is exported.

use super::*;

#[test]
fn a_forecast_gets_no_numbers_that_include_unexported_services() {
    use causeway_proto::verdict::{Outlook, ReportReply};
    let report = ReportReply {
        outlook: Some(Outlook {
            counts: Some(catalog::ServiceCounts::default()),
            ..Outlook::default()
        }),
        ..ReportReply::default()
    };
    let seen: ReportReply = left(Filter::Verdict, Family::Health, &report).unwrap();
    assert_eq!(seen.outlook, Some(Outlook::default()));
}

#[test]
fn answers_lose_what_is_not_exported() {
    let node = |name: &str| Node {
        name: name.into(),
        ..Node::default()
    };
    let nodes = NodesReply {
        nodes: vec![node("n1"), node("n2"), node("n3")],
    };
    let left_nodes: NodesReply = left(Filter::Nodes, Family::Catalog, &nodes).unwrap();
    assert_eq!(left_nodes.nodes, [node("n1")]);

    let list =
        BTreeMap::from(["web", "db"].map(|name| (name.to_owned(), catalog::StringList::default())));
    let services = ServicesReply {
        services: list.into_iter().collect(),
    };
    let services: ServicesReply = left(Filter::Services, Family::Catalog, &services).unwrap();
    assert_eq!(services.services.keys().collect::<Vec<_>>(), ["web"]);

    let on = |names: &[&str]| NodeServicesReply {
        node: Some(node("n1")),
        services: names
            .iter()
            .map(|n| Service {
                name: (*n).into(),
                ..Service::default()
            })
            .collect(),
    };
    let visible: NodeServicesReply =
        left(Filter::NodeServices, Family::Catalog, &on(&["db", "web"])).unwrap();
    assert_eq!((visible.node.is_some(), visible.services.len()), (true, 1));
    let visible: NodeServicesReply =
        left(Filter::NodeServices, Family::Catalog, &on(&["db"])).unwrap();
    assert_eq!(
        visible,
        NodeServicesReply::default(),
        "as if there were no such node"
    );

    let check = |node: &str, service: &str| Check {
        node: node.into(),
        service_name: service.into(),
        ..Check::default()
    };
    let all = ChecksReply {
        checks: vec![
            check("n1", ""),
            check("n2", ""),
            check("n1", "web"),
            check("n1", "db"),
        ],
    };
    let checks: ChecksReply = left(Filter::Checks, Family::Health, &all).unwrap();
    assert_eq!(checks.checks, [check("n1", ""), check("n1", "web")]);

    let on = |name: &str, services: &[&str]| catalog::NodeInventory {
        node: Some(node(name)),
        services: services
            .iter()
            .map(|n| Service {
                name: (*n).into(),
                ..Service::default()
            })
            .collect(),
        checks: services
            .iter()
            .chain(&[""])
            .map(|service| check(name, service))
            .collect(),
    };
    let all = catalog::InventoryReply {
        is_by_address: false,
        nodes: vec![on("n1", &["db", "web"]), on("n2", &["db"]), on("n3", &[])],
        counts: None,
    };
    let all: catalog::InventoryReply = left(Filter::Inventory, Family::Catalog, &all).unwrap();
    assert_eq!(all.nodes, [on("n1", &["web"])]);

    let names = NamesChange {
        upsert: texts(&["db", "web"]),
        remove: texts(&["old"]),
    };
    let event = ViewEvent {
        filtered: false,
        index: 3,
        reset: true,
        complete: true,
        change: Some(Change::Names(names)),
    };
    let event: ViewEvent = left(Filter::Names, Family::View, &event).unwrap();
    let want = NamesChange {
        upsert: texts(&["web"]),
        remove: Vec::new(),
    };
    assert_eq!(
        (event.reset, event.change),
        (true, Some(Change::Names(want)))
    );

    let about = |service: &str| ExecuteReply {
        service: service.into(),
        ..ExecuteReply::default()
    };
    assert!(left::<ExecuteReply>(Filter::Execute, Family::Query, &about("web")).is_ok());
    let refused = left::<ExecuteReply>(Filter::Execute, Family::Query, &about("db")).unwrap_err();
    assert_eq!(
        (Reason::from_status(&refused), refused.message()),
        (Reason::NotFound, "Query not found")
    );

    let query = |service: &str| PreparedQuery {
        name: service.into(),
        service: Some(ServiceQuery {
            service: service.into(),
            ..ServiceQuery::default()
        }),
        ..PreparedQuery::default()
    };
    let queries = query::QueriesReply {
        queries: vec![query("db"), query("web")],
    };
    let queries: query::QueriesReply = left(Filter::Queries, Family::Query, &queries).unwrap();
    assert_eq!(queries.queries, [query("web")]);
    let explained = query::ExplainReply {
        query: Some(query("db")),
    };
    assert!(left::<query::ExplainReply>(Filter::Explain, Family::Query, &explained).is_err());

    let entry = |kind: &str, name: &str| config::Entry {
        kind: kind.into(),
        name: name.into(),
        ..config::Entry::default()
    };
    let entries = ["web", "payroll", "*"].map(|name| entry("service-resolver", name));
    let entries = entries
        .into_iter()
        .chain([entry("proxy-defaults", "web")])
        .collect();
    let entries = config::EntriesReply {
        entries,
        ..config::EntriesReply::default()
    };
    let entries: config::EntriesReply = left(Filter::Configs, Family::Config, &entries).unwrap();
    assert_eq!(entries.entries, [entry("service-resolver", "web")]);

    let copy = |target: &str| status::Replication {
        target: target.into(),
        ..status::Replication::default()
    };
    let copies = status::ReplicationReply {
        copies: vec![copy("a/"), copy("b/")],
        ..status::ReplicationReply::default()
    };
    let copies: status::ReplicationReply = left(Filter::Copies, Family::Status, &copies).unwrap();
    assert_eq!(copies.copies, [], "no keys are exported");
}

#[test]
fn journal_tells_of_what_is_exported() {
    use causeway_proto::journal::change::Change as JournalChange;
    use causeway_proto::journal::{
        ChangesReply, HealthChange, KeyChange, LeaderChange, RegistrationChange,
    };
    let health = |node: &str, service: &str, output: &str| {
        let node = node.into();
        let service_name = service.into();
        let output = output.into();
        JournalChange::Health(HealthChange {
            node,
            service_name,
            output,
            ..HealthChange::default()
        })
    };
    let registration = |service: &str| {
        let node = "n1".into();
        let service_name = service.into();
        JournalChange::Registration(RegistrationChange {
            node,
            service_name,
            ..RegistrationChange::default()
        })
    };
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
    let all = vec![
        health("n1", "", "secret"),
        health("n2", "", "secret"),
        health("n1", "web", "of web"),
        health("n1", "db", "of db"),
        registration(""),
        registration("web"),
        registration("db"),
        JournalChange::Key(KeyChange {
            key: "k".into(),
            ..KeyChange::default()
        }),
        JournalChange::Leader(LeaderChange { node: "n1".into() }),
        JournalChange::Acl(journal::ItemChange::default()),
        JournalChange::Config(journal::ItemChange {
            name: "db".into(),
            ..Default::default()
        }),
        JournalChange::Drain(journal::DrainChange::default()),
    ];
    let seen: ChangesReply = left(Filter::Journal, Family::Catalog, &reply(all)).unwrap();
    assert_eq!(
        seen,
        reply(vec![
            health("n1", "", ""),
            health("n1", "web", "of web"),
            registration("web")
        ])
    );
}

/// Services are exported with the status of their checks, but not with the checks' definitions or
/// the output of node checks.
#[test]
fn output_of_node_checks_stays_here() {
    let check = |service: &str, output: &str| Check {
        node: "n1".into(),
        status: "critical".into(),
        service_name: service.into(),
        output: output.into(),
        ..Check::default()
    };

    // A check over HTTP may send a token of its own.
    let header = catalog::StringList {
        values: vec!["Bearer secret".into()],
    };
    let definition = catalog::CheckDefinition {
        header: [("Authorization".to_owned(), header)].into(),
        ..catalog::CheckDefinition::default()
    };
    let defined = |check: Check| Check {
        definition: Some(Box::new(definition.clone())),
        ..check
    };
    let input = [
        defined(check("", "secret")),
        defined(check("web", "of web")),
    ];
    let expected = [check("", ""), check("web", "of web")];
    let instance = |checks: &[Check]| catalog::ServiceHealth {
        checks: checks.to_vec(),
        ..Default::default()
    };
    let family = Family::Health;
    let checks = ChecksReply {
        checks: input.to_vec(),
    };
    assert_eq!(
        left::<ChecksReply>(Filter::Checks, family, &checks)
            .unwrap()
            .checks,
        expected
    );

    let health = health::ServiceHealthReply {
        instances: vec![instance(&input)],
    };
    let health: health::ServiceHealthReply = left(Filter::Health, family, &health).unwrap();
    assert_eq!(health.instances, [instance(&expected)]);
    for filter in [Filter::Execute, Filter::Instances] {
        let reply = ExecuteReply {
            service: "web".into(),
            instances: vec![instance(&input)],
            ..Default::default()
        };
        let reply: ExecuteReply = left(filter, Family::Query, &reply).unwrap();
        assert_eq!(reply.instances, [instance(&expected)]);
    }

    let change = |checks: &[Check]| {
        let change = ServiceHealthChange {
            upsert: vec![instance(checks)],
            ..Default::default()
        };
        Some(Change::ServiceHealth(change))
    };
    let event = ViewEvent {
        change: change(&input),
        ..ViewEvent::default()
    };
    assert_eq!(
        left::<ViewEvent>(Filter::Changes, Family::View, &event)
            .unwrap()
            .change,
        change(&expected)
    );
}
