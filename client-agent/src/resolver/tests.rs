//! Tests of the resolver: examples of rules, and a comparison with a model on generated
//! federations.
#![allow(clippy::disallowed_methods, reason = "a test's clock")]

use std::collections::BTreeMap;

use causeway_api::config_entry::config_entry;
use causeway_proto::catalog::{ServicePort, Weights};
use causeway_proto::config::{Import, Imports};
use causeway_proto::selector::{Selector, normalized};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde_json::{Value, json};

use super::*;
use crate::views::fake::{check, instance};

fn rules_with(entries: &[Value], imports: Option<Imports>) -> Arc<Rules> {
    let parse = |entry: &Value| {
        let mut entry = entry.clone();
        entry["Kind"] = "service-resolver".into();
        config_entry(&entry).unwrap()
    };
    Arc::new(Rules::new(
        "dc1",
        &entries.iter().map(parse).collect::<Vec<_>>(),
        imports,
    ))
}

fn rules(entries: &[Value]) -> Arc<Rules> {
    rules_with(entries, None)
}

fn known(name: &str, rtt_us: Option<u64>, linked: bool) -> KnownDatacenter {
    KnownDatacenter {
        datacenter: name.into(),
        rtt_us,
        linked,
    }
}

/// The names of a request's targets, in the order of preference.
fn targets(rules: &Arc<Rules>, request: &Request, datacenters: &[KnownDatacenter]) -> Vec<String> {
    let plan = rules.plan(request).unwrap();
    let fallbacks = plan
        .fallbacks(datacenters)
        .0
        .into_iter()
        .map(|fallback| fallback.target);
    std::iter::once(plan.first)
        .chain(fallbacks)
        .map(|target| target.id.to_string())
        .collect()
}

fn web_in(datacenter: &str) -> Request {
    Request {
        place: Place::Datacenter(datacenter.into()),
        ..Request::plain("web")
    }
}

fn subset(name: &str) -> Request {
    Request {
        subset: name.into(),
        ..Request::plain("web")
    }
}

#[test]
fn a_service_has_its_own_entry_or_the_one_for_all() {
    let rules = rules(&[
        json!({"Name": "Web", "Failover": {"*": {"Datacenters": ["dc2"]}}, "Hysteresis": "3s"}),
        json!({"Name": "*", "Failover": {"*": {"Nearest": true}}}),
        json!({"Name": "db"}),
    ]);
    let plan = |name| rules.plan(&Request::plain(name)).unwrap();
    assert_eq!(
        [plan("web"), plan("other")].map(|plan| plan.hysteresis.as_secs()),
        [3, 10]
    );
    assert_eq!(
        ["web", "other", "db", "consul"].map(|name| plan(name).can_fail_over()),
        [true, true, false, false]
    );
}

#[test]
fn datacenters_are_ordered_by_the_list_or_by_round_trip() {
    let datacenters = [
        known("dc1", None, true),
        known("far", Some(80_000), true),
        known("near", Some(2_000), true),
        known("new", None, true),
        known("cut", Some(1_000), false),
        known("stranger", Some(1), true),
    ];
    let import = |from: &str| Import {
        from: from.into(),
        services: vec!["*".into()],
    };
    let imports = Imports {
        rules: ["far", "near", "new", "cut", "unheard"].map(import).into(),
    };
    let order = |failover: Value| {
        let rules = rules_with(
            &[json!({"Name": "web", "Failover": {"*": failover}})],
            Some(imports.clone()),
        );
        targets(&rules, &Request::plain("web"), &datacenters)
            .join(" ")
            .replace("web.service.", "")
    };
    assert_eq!(order(json!({"Nearest": true})), "dc1 near far new cut");
    assert_eq!(
        order(json!({"Nearest": true, "Datacenters": ["cut", "far"]})),
        "dc1 far cut"
    );
    assert_eq!(
        order(json!({"Datacenters": ["far", "dc1", "stranger", "unheard"]})),
        "dc1 far unheard"
    );
}

#[test]
fn the_serving_datacenter_stays_when_many_without_the_service_become_nearer() {
    let rules = rules(&[json!({"Name": "web", "Failover": {"*": {"Nearest": true}}})]);
    let plan = rules.plan(&Request::plain("web")).unwrap();
    let view = |target: &Target| {
        let has_web = &*target.id.datacenter == "with-web";
        let web = has_web.then(|| Arc::new(instance("n1", "10.0.0.1", "w", "web", 80)));
        Some(Snapshot::of(
            Arc::new(ServiceView {
                instances: web.into_iter().collect(),
            }),
            true,
        ))
    };

    let mut machine = Machine::default();
    for rtt_us in [10_000, 30_000] {
        let others = (0..20).map(|n| known(&format!("spoke-{n}"), Some(20_000), true));
        let all: Vec<_> = others
            .chain([known("with-web", Some(rtt_us), true)])
            .collect();
        let resolution = resolve(&plan, &all, &mut machine, Instant::now(), view);
        assert_eq!(&*resolution.target.id.datacenter, "with-web", "{rtt_us}");
    }
}

#[test]
fn a_misspelt_datacenter_is_reported() {
    let rules = rules(&[
        json!({"Name": "web", "Failover": {"*": {"Nearest": true}}, "Shares": {"dc1": 1, "dc22": 1}}),
    ]);
    let plan = rules.plan(&Request::plain("web")).unwrap();
    let (_, errors) = plan.fallbacks(&[known("dc2", None, true)]);
    assert_eq!(errors, [RuleError::UnknownDatacenter("dc22".into())]);
}

#[test]
fn redirects_are_followed_but_never_move_a_named_datacenter() {
    let rules = rules(&[
        json!({"Name": "web", "Redirect": {"Service": "shop"}}),
        json!({"Name": "shop", "Redirect": {"Datacenter": "dc2"}, "DefaultSubset": "v1", "Subsets": {"v1": {}, "v2": {}},
            "Failover": {"*": {"Datacenters": ["dc1", "dc2"]}}}),
    ]);
    let targets = |request| targets(&rules, &request, &[]);
    assert_eq!(
        targets(Request::plain("web")),
        ["v1.subset.shop.service.dc2", "v1.subset.shop.service.dc1"]
    );
    assert_eq!(
        targets(subset("v2")),
        ["v2.subset.shop.service.dc2", "v2.subset.shop.service.dc1"]
    );
    assert_eq!(targets(web_in("dc3")), ["v1.subset.shop.service.dc3"]);
    assert_eq!(targets(subset(UNRESOLVED)), ["web.service.dc1"]);
}

#[test]
fn a_redirect_does_not_replace_the_subset_that_a_lookup_names() {
    let rules = rules(&[
        json!({"Name": "web", "Redirect": {"Service": "shop", "ServiceSubset": "v1"}}),
        json!({"Name": "shop", "Subsets": {"v1": {}, "v2": {}}}),
    ]);
    assert_eq!(
        targets(&rules, &subset(""), &[]),
        ["v1.subset.shop.service.dc1"]
    );
    assert_eq!(
        targets(&rules, &subset("v2"), &[]),
        ["v2.subset.shop.service.dc1"]
    );
    assert!(!rules.has_subset("web", "v3"));
}

#[test]
fn failover_leads_to_other_subsets_and_services() {
    let rules = rules(&[
        json!({"Name": "web", "DefaultSubset": "v2", "Subsets": {"v1": {}, "v2": {}}, "Failover": {
            "v2": {"Targets": [{"ServiceSubset": "v1"}, {"Datacenter": "dc2"}, {"Service": "sorry", "Peer": "dc3"}]},
            "*": {"Service": "old"}}}),
        json!({"Name": "old", "Redirect": {"Service": "sorry", "Datacenter": "dc2"}}),
    ]);
    assert_eq!(
        targets(&rules, &Request::plain("web"), &[]),
        [
            "v2.subset.web.service.dc1",
            "v1.subset.web.service.dc1",
            "v2.subset.web.service.dc2",
            "sorry.service.dc3"
        ]
    );
    assert_eq!(
        targets(&rules, &subset("v1"), &[]),
        ["v1.subset.web.service.dc1", "sorry.service.dc2"]
    );
}

#[test]
fn rules_that_lead_nowhere_are_errors_and_not_all_instances() {
    let rules = rules_with(
        &[
            json!({"Name": "a", "Redirect": {"Service": "b"}}),
            json!({"Name": "b", "Redirect": {"Service": "a"}}),
            json!({"Name": "c", "Redirect": {"Service": "web", "ServiceSubset": "v9"}}),
            json!({"Name": "d", "Redirect": {"Datacenter": "dc2"}}),
        ],
        Some(Imports::default()),
    );
    let error = |name| rules.plan(&Request::plain(name)).unwrap_err();
    assert!(matches!(error("a"), RuleError::RedirectLoop(_)));
    assert!(matches!(error("c"), RuleError::UnknownSubset { .. }));
    assert!(matches!(error("d"), RuleError::NotImported(_)));

    let mut later = config_entry(&json!({"Kind": "service-resolver", "Name": "web"})).unwrap();
    later.other = json!({"Redirect": {"Galaxy": "far"}}).to_string();
    let rules = Arc::new(Rules::new("dc1", &[later], None));
    assert!(matches!(
        rules.plan(&Request::plain("web")),
        Err(RuleError::Unreadable { .. })
    ));
}

#[test]
fn names_of_ports_are_tags_of_a_kind() {
    let mut one = instance("n1", "10.0.0.1", "web", "web", 8080);
    let service = one.service.as_mut().unwrap();
    service.tags = vec!["V1".into(), "old.port".into()];
    service.ports = vec![ServicePort {
        name: "HTTP".into(),
        port: 8080,
        default: true,
    }];
    let matches = |tag| Matcher::of_dns(Some(tag), false).check("dc1", &one).is_ok();
    assert!(["http.port", "v1", "old.port"].into_iter().all(matches));
    assert!(!["http", "port", "udp.port"].into_iter().any(matches));
}

#[test]
fn instances_come_first_in_proportion_to_their_weights() {
    let mut rng = SmallRng::seed_from_u64(7);
    let mut firsts = [0; 4];
    for _ in 0..10_000 {
        let order = order_by_weight([(0, 0), (1, 1), (2, 9), (3, 90)], &mut rng);
        assert_eq!(order[3], 0, "weight 0 is the last resort");
        firsts[order[0]] += 1;
    }
    assert!(
        (60..140).contains(&firsts[1]) && (780..1020).contains(&firsts[2]),
        "{firsts:?}"
    );
}

/// An instance of the model.
#[derive(Debug, Clone)]
struct Fact {
    datacenter: usize,
    service: &'static str,
    is_primary: bool,
    version: usize,
    status: &'static str,
}

/// The entry of `web`, and a lookup of it.
#[derive(Debug, Clone)]
struct Case {
    facts: Vec<Fact>,
    /// Datacenters whose views are old.
    cut: [bool; 4],
    default_subset: Option<usize>,
    entry_only_passing: bool,
    redirect: Option<usize>,
    /// Service, subset and datacenter of each fallback.
    failover: Vec<(&'static str, Option<usize>, usize)>,
    wants_primary: bool,
    wants_version: Option<usize>,
    wants_subset: Option<usize>,
    wants_passing: bool,
    wants_datacenter: Option<usize>,
}

fn cases() -> impl Strategy<Value = Case> {
    let service = || prop::sample::select(&["web", "web", "spare"][..]);
    let version = || prop::option::of(1..3_usize);
    let datacenter = || prop::option::weighted(0.25, 1..4_usize);
    let status = prop::sample::select(&["passing", "warning", "critical"][..]);
    let fact = (1..4_usize, service(), any::<bool>(), 1..3_usize, status).prop_map(
        |(datacenter, service, is_primary, version, status)| Fact {
            datacenter,
            service,
            is_primary,
            version,
            status,
        },
    );
    let fallback = (service(), version(), 1..4_usize).prop_map(|(service, subset, datacenter)| {
        (service, subset.filter(|_| service == "web"), datacenter)
    });

    let entry = (
        version(),
        any::<bool>(),
        datacenter(),
        prop::collection::vec(fallback, 0..6),
    );
    let lookup = (
        any::<bool>(),
        prop::option::weighted(0.2, 1..3_usize),
        version(),
        any::<bool>(),
        datacenter(),
    );
    (
        prop::collection::vec(fact, 0..40),
        any::<[bool; 4]>(),
        entry,
        lookup,
    )
        .prop_map(|(facts, cut, entry, lookup)| Case {
            facts,
            cut,
            default_subset: entry.0,
            entry_only_passing: entry.1,
            redirect: entry.2,
            failover: entry.3,
            wants_primary: lookup.0,
            wants_version: lookup.1,
            wants_subset: lookup.2,
            wants_passing: lookup.3,
            wants_datacenter: lookup.4,
        })
}

impl Case {
    /// The numbers of the instances that answer, with their weights. It shares no code with the
    /// resolver.
    fn model(&self) -> BTreeMap<usize, u16> {
        let subset = self.wants_subset.or(self.default_subset);
        let mut order = vec![(
            "web",
            subset,
            self.wants_datacenter.or(self.redirect).unwrap_or(1),
        )];
        if self.wants_datacenter.is_none() {
            let inherited = |service, own: Option<usize>| {
                if service == "web" {
                    own.or(subset)
                } else {
                    None
                }
            };
            order.extend(
                self.failover.iter().map(|&(service, own, datacenter)| {
                    (service, inherited(service, own), datacenter)
                }),
            );
        }

        let answer = |&(service, subset, datacenter): &(&str, Option<usize>, usize)| {
            let is_strict = self.wants_passing
                || service == "web" && (self.entry_only_passing || subset == Some(2));
            let fits = |fact: &Fact| {
                (fact.service, fact.datacenter) == (service, datacenter)
                    && [subset, self.wants_version]
                        .iter()
                        .flatten()
                        .all(|version| *version == fact.version)
                    && (fact.is_primary || !self.wants_primary)
                    && (fact.status == "passing" || fact.status == "warning" && !is_strict)
            };
            let facts = self.facts.iter().enumerate().filter(|(_, fact)| fits(fact));
            let weights: BTreeMap<_, _> = facts
                .map(|(n, fact)| (n, if fact.status == "passing" { 10 } else { 3 }))
                .collect();
            (datacenter != 1 && self.cut[datacenter], weights)
        };
        let answers = order
            .iter()
            .map(answer)
            .filter(|(_, weights)| !weights.is_empty());
        answers
            .min_by_key(|(is_old, _)| *is_old)
            .map(|(_, weights)| weights)
            .unwrap_or_default()
    }

    fn entry(&self) -> Value {
        let name = |subset: Option<usize>| subset.map(|n| format!("v{n}"));
        let target = |&(service, subset, datacenter): &(&str, Option<usize>, usize)| json!({"Service": service, "ServiceSubset": name(subset), "Datacenter": format!("dc{datacenter}")});
        let targets: Vec<Value> = self.failover.iter().map(target).collect();
        json!({
            "Name": "web", "DefaultSubset": name(self.default_subset), "OnlyPassing": self.entry_only_passing,
            "Subsets": {
                "v1": {"Filter": "Service.Meta.version == 1"},
                "v2": {"Filter": "Service.Meta.version == 2", "OnlyPassing": true},
            },
            "Redirect": self.redirect.map(|n| json!({"Datacenter": format!("dc{n}")})),
            "Failover": (!targets.is_empty()).then(|| json!({"*": {"Targets": targets}})),
        })
    }

    fn request(&self) -> Request {
        let selector = Selector {
            tags: normalized(self.wants_primary.then_some("Primary")),
            filters: self
                .wants_version
                .iter()
                .map(|n| format!("Service.Meta.version == {n}"))
                .collect(),
            only_passing: self.wants_passing,
            ..Selector::default()
        };
        Request {
            service: "web".into(),
            subset: self
                .wants_subset
                .map(|n| format!("v{n}").into())
                .unwrap_or_default(),
            place: self.wants_datacenter.map_or(Place::Default, |n| {
                Place::Datacenter(format!("dc{n}").into())
            }),
            matcher: Matcher::new(selector).unwrap(),
        }
    }

    fn snapshot(&self, id: &TargetId) -> Snapshot {
        let datacenter: usize = id.datacenter[2..].parse().unwrap();
        let record = |(n, fact): (usize, &Fact)| {
            let mut record = instance("node", "10.0.0.1", &n.to_string(), fact.service, 80);
            record.checks.push(check(fact.status));
            let service = record.service.as_mut().unwrap();
            service.tags.push(
                if fact.is_primary {
                    "PRIMARY"
                } else {
                    "replica"
                }
                .into(),
            );
            service
                .meta
                .insert("version".into(), fact.version.to_string());
            service.weights = Some(Weights {
                passing: 10,
                warning: 3,
            });
            Arc::new(record)
        };
        let facts = self.facts.iter().enumerate();
        let facts =
            facts.filter(|(_, fact)| fact.datacenter == datacenter && fact.service == &*id.service);
        Snapshot::of(
            Arc::new(ServiceView {
                instances: facts.map(record).collect(),
            }),
            !self.cut[datacenter],
        )
    }
}

proptest! {
    #![proptest_config(Config { cases: 2000, rng_seed: RngSeed::Fixed(43), failure_persistence: None, ..Config::default() })]

    #[test]
    fn the_resolver_agrees_with_a_model(case in cases()) {
        let plan = rules(&[case.entry()]).plan(&case.request()).unwrap();
        let view = |target: &Target| Some(case.snapshot(&target.id));
        let target = resolve(&plan, &[], &mut Machine::default(), Instant::now(), view).target;

        let view = case.snapshot(&target.id).view;
        let number = |one: &Weighted<'_>| one.instance.service.as_ref().unwrap().id.parse::<usize>().unwrap();
        let found: BTreeMap<usize, u16> = target.select(&view).map(|one| (number(&one), one.weight)).collect();
        prop_assert_eq!(found, case.model());
    }
}
