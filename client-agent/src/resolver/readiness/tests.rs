use std::time::Instant;

use causeway_api::config_entry::config_entry;
use causeway_proto::config::{Drain, Imports};
use serde_json::{Value, json};

use super::*;
use crate::resolver::machine::Machine;
use crate::resolver::{Snapshot, resolve};
use crate::views::ServiceView;
use crate::views::fake::instance;

use Obstacle::{ConnectExport, Networks, NodeRead, ReadExport, ServiceRead};

const OPEN: Obstacle = Obstacle::None;

fn entry(name: &str, failover: &Value) -> causeway_proto::config::Entry {
    let fields = json!({"Kind": "service-resolver", "Name": name, "Failover": {"*": failover}});
    config_entry(&fields).unwrap()
}

fn nearest() -> Value {
    json!({"Nearest": true})
}

fn listed() -> Value {
    json!({"Datacenters": ["dc2", "dc3"]})
}

/// The survey of dc1 with one entry.
fn survey(name: &str, failover: &Value, services: &[(&str, &str, Obstacle)]) -> Survey {
    let catalog = |datacenter: &str| {
        let here = services.iter().filter(|it| it.0 == datacenter);
        let states = here.map(|&(_, name, obstacle)| ServiceReadiness {
            name: name.into(),
            obstacle: obstacle.into(),
            address: "10.2.0.7".into(),
            ..ServiceReadiness::default()
        });
        let (hidden, services) =
            states.partition(|it| [ReadExport, ServiceRead].contains(&it.obstacle()));
        let reply = |services| ReadinessReply {
            version: 1,
            services,
            hides: true,
        };
        let mut catalog = Catalog::from(reply(services));
        let wanted = BTreeSet::from(["web".to_owned(), "db".to_owned()]);
        catalog.clarify(&wanted, catalog.doubtful(&wanted), reply(hidden));
        assert_eq!(catalog.doubtful(&wanted), [""; 0]);
        (datacenter.into(), Arc::new(catalog))
    };
    let known = |(name, rtt_us): (&str, u64)| KnownDatacenter {
        datacenter: name.into(),
        rtt_us: Some(rtt_us),
        linked: true,
    };
    Survey {
        failing: Failing::default(),
        own: "dc1".into(),
        rules: Arc::new(Rules::new("dc1", &[entry(name, failover)], None)),
        datacenters: [("dc2", 1), ("dc3", 9_000)].map(known).into(),
        catalogs: ["dc1", "dc2", "dc3"].map(catalog).into(),
        down: BTreeMap::new(),
        reports: BTreeMap::new(),
    }
}

fn brief(survey: &Survey, is_whole: bool) -> String {
    let text = |it: Finding| {
        format!(
            "{} {} {}",
            it.severity().word(),
            it.subject,
            it.services.join("+")
        )
    };
    Vec::from_iter(survey.findings(is_whole).into_iter().map(text)).join(", ")
}

/// Lets `web` fail here, while these datacenters have a healthy instance.
fn take_down(survey: &mut Survey, healthy: &[&str]) {
    let plan = survey.rules.plan(&Request::plain("web")).unwrap();
    let view = |target: &Target| {
        let one = healthy.contains(&&*target.id.datacenter);
        let one = one.then(|| Arc::new(instance("n", "10.0.0.1", "web", "web", 80)));
        let instances = one.into_iter().collect();
        Some(Snapshot::of(Arc::new(ServiceView { instances }), true))
    };
    #[allow(clippy::disallowed_methods, reason = "any instant does")]
    let now = Instant::now();
    let found = resolve(
        &plan,
        &survey.datacenters,
        &mut Machine::default(),
        now,
        view,
    );
    survey.down.insert("web".into(), found.considered);
}

fn substitutes(survey: &Survey) -> Vec<&str> {
    let targets = survey.substitutes("web").unwrap().into_iter();
    targets.map(|it| &*it.id.datacenter).collect()
}

#[test]
fn one_cause_is_one_finding_with_the_line_to_add() {
    let services = [
        ("dc1", "web", OPEN),
        ("dc1", "db", OPEN),
        ("dc2", "web", ConnectExport),
        ("dc2", "db", ConnectExport),
        ("dc3", "db", Networks),
    ];
    let survey = survey("*", &nearest(), &services);
    assert_eq!(brief(&survey, false), "warning dc2 db+web, warning dc3 db");
    let found = survey.findings(false);
    assert_eq!(found[0].summary, "db, web cannot fail over from dc1 to dc2");
    let line = r#"exports { to = "dc1" services = ["db", "web"] operations = ["connect"] }"#;
    assert!(found[0].advice.contains(line) && found[0].advice.contains("routed_datacenters"));
    assert!(found[1].advice.contains(r#"networks = ["10.2.0.7/32"]"#));
}

#[test]
fn an_assumed_route_serves_nothing_behind_a_doubtful_one() {
    let services = [
        ("dc1", "web", OPEN),
        ("dc2", "web", ConnectExport),
        ("dc3", "web", OPEN),
    ];
    let mut survey = survey("web", &listed(), &services);
    take_down(&mut survey, &["dc2", "dc3"]);
    assert_eq!(substitutes(&survey), ["dc3"]);

    let without_exports = Arc::make_mut(survey.catalogs.get_mut("dc3").unwrap());
    without_exports.listed.get_mut("web").unwrap().addresses = vec!["10.3.0.1".into()];
    assert_eq!(substitutes(&survey), [""; 0]);
    assert_eq!(brief(&survey, false), "failure dc2 web, failure dc3 web");
    take_down(&mut survey, &["dc3"]);
    assert_eq!(substitutes(&survey), ["dc3"]);
}

#[test]
fn the_rule_for_all_services_expects_no_export_of_a_quorum() {
    let mut services = vec![("dc1", "quorum-a-peer", OPEN)];
    for name in ["quorum-a", "quorum-a-health", "quorum-b"] {
        services.extend([("dc1", name, OPEN), ("dc2", name, ConnectExport)]);
    }
    let of = |rule, is_whole| brief(&survey(rule, &nearest(), &services), is_whole);
    assert_eq!(of("*", false), "warning dc2 quorum-b");
    assert!(of("*", true).ends_with("planned dc2 quorum-a+quorum-a-health"));
    assert_eq!(of("quorum-a", false), "warning dc2 quorum-a");
}

#[test]
fn only_a_service_that_this_datacenter_uses_can_have_a_fault() {
    let here = ("dc1", "web", OPEN);
    let [forgotten, other] = [("dc2", "web", ConnectExport), ("dc3", "web", OPEN)];
    let [hidden, also_hidden] = ["dc2", "dc3"].map(|at| (at, "web", ServiceRead));
    let [seen, also_seen] = ["dc2", "dc3"].map(|at| (at, "db", OPEN));
    for (name, rule, services, expected) in [
        ("*", nearest(), vec![here], ""),
        ("*", nearest(), vec![forgotten], ""),
        ("web", listed(), vec![forgotten], ""),
        ("*", nearest(), vec![forgotten, other], "warning dc2 web"),
        ("db", nearest(), vec![here, forgotten], ""),
        (
            "*",
            nearest(),
            vec![here, ("dc2", "web", NodeRead)],
            "warning dc2 web",
        ),
        // The token of the servers publishes nothing.
        ("web", listed(), vec![("dc1", "web", NodeRead), hidden], ""),
        // A hidden service may not exist.
        (
            "*",
            listed(),
            vec![here, hidden, also_hidden, seen, also_seen],
            "",
        ),
        ("web", nearest(), vec![here, hidden, other], ""),
        ("*", nearest(), vec![here, hidden, also_seen], ""),
        (
            "web",
            listed(),
            vec![here, hidden, seen, other],
            "warning dc2 web",
        ),
        ("*", listed(), vec![here, hidden, other], "warning dc2 web"),
        (
            "*",
            nearest(),
            vec![here, hidden, also_hidden],
            "warning dc2 web, warning dc3 web",
        ),
        ("*", listed(), vec![here, ("dc2", "web", ReadExport)], ""),
        (
            "web",
            listed(),
            vec![here, ("dc2", "web", ReadExport)],
            "warning dc2 web",
        ),
        ("*", json!({"Datacenters": ["dc2", "dc4"]}), vec![here], ""),
        // A datacenter may join later, so a typo counts only if it leaves no target.
        (
            "*",
            json!({"Datacenters": ["dc22"]}),
            vec![here],
            "warning dc22 web",
        ),
        (
            "web",
            json!({"Datacenters": ["dc22"], "Nearest": true}),
            vec![here],
            "warning dc22 web",
        ),
        (
            "web",
            json!({"Datacenters": ["dc22", "dc3"]}),
            vec![here, other],
            "",
        ),
    ] {
        let found = brief(&survey(name, &rule, &services), false);
        assert_eq!(found, expected, "{name} {rule} {services:?}");
    }
}

#[test]
fn a_forecast_also_gets_the_obstacles_that_seem_intended() {
    let mut survey = survey("*", &listed(), &[("dc2", "web", ConnectExport)]);
    assert_eq!(brief(&survey, true), "note dc2 web");
    let imports = Some(Imports::default());
    survey.rules = Arc::new(Rules::new("dc1", &[entry("*", &listed())], imports));
    assert_eq!(brief(&survey, false), "");
    assert_eq!(brief(&survey, true), "planned dc2 web, planned dc3 web");
}

#[test]
fn an_obstacle_is_a_failure_while_no_other_target_serves() {
    let services = [
        ("dc1", "web", OPEN),
        ("dc2", "web", ConnectExport),
        ("dc3", "web", OPEN),
    ];
    let mut survey = survey("web", &listed(), &services);
    for (drained, expected) in [(&["dc1"][..], "warning"), (&["dc1", "dc3"], "failure")] {
        let mut rules = Rules::new("dc1", &[entry("web", &listed())], None);
        rules.drains.extend(drained.iter().map(|name| Drain {
            datacenter: (*name).into(),
            ..Drain::default()
        }));
        survey.rules = Arc::new(rules);
        assert_eq!(brief(&survey, false), format!("{expected} dc2 web"));
    }

    take_down(&mut survey, &["dc2", "dc3"]);
    assert_eq!(
        (substitutes(&survey), &*brief(&survey, false)),
        (vec!["dc3"], "warning dc2 web")
    );
    take_down(&mut survey, &["dc2"]);
    assert_eq!(substitutes(&survey), [""; 0]);
    assert_eq!(brief(&survey, false), "failure dc2 web");
}

#[test]
fn the_report_of_an_agent_joins_the_finding_that_explains_it() {
    let report = |survey: &mut Survey, is_stranded| {
        let blocked = Blocked::parse("0 dc2 web").unwrap();
        let nodes = vec!["app-1".into(), "app-2".into()];
        survey
            .reports
            .insert(blocked, AgentReports { nodes, is_stranded });
    };
    // The local instance has stopped cleanly, so only the agents know that the name is in use.
    let mut forgotten = survey("web", &listed(), &[("dc2", "web", ConnectExport)]);
    report(&mut forgotten, true);
    assert_eq!(brief(&forgotten, false), "failure dc2 web");

    let mut firewall = survey(
        "web",
        &listed(),
        &[("dc2", "web", OPEN), ("dc3", "web", OPEN)],
    );
    take_down(&mut firewall, &["dc2", "dc3"]);
    report(&mut firewall, false);
    let targets = firewall.substitutes("web").unwrap().into_iter();
    assert_eq!(
        Vec::from_iter(targets.map(|it| firewall.is_reported(it))),
        [true, false]
    );
    let [found] = firewall.findings(false).try_into().unwrap();
    assert_eq!(
        (found.severity(), &*found.summary),
        (
            Severity::Warning,
            "connections from app-1 and 1 more to web in dc2 fail"
        )
    );
    assert!(found.advice.starts_with("`causeway resolve web` on app-1"));

    let blocked = Blocked::parse("0 dc2 my shop;id").unwrap();
    let found = findings::of_report(&blocked, &["app-1".into()], Severity::Warning);
    assert!(
        found
            .advice
            .starts_with("`causeway resolve 'my shop;id'` on app-1")
    );
}
