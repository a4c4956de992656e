//! Tests of the sync from the API server's objects to the catalog, with seeded histories.
#![allow(clippy::disallowed_methods, reason = "virtual time needs a start")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::catalog::{
    Catalog, CatalogError, Change, HttpCatalog, MAX_CHANGES, Registered, Response,
};
use crate::instances::{Desired, Instance, OWN_SERVICE, desired};
use crate::mirror::{STALE_AFTER, Scope};
use crate::objects::{EndpointSlice, Object, Service};
use crate::reconciler::REREAD_INTERVAL;
use crate::{Mirror, Reconciler};

/// A marked Service with the ports `http` and `admin`, and more annotations without their prefix.
fn service(namespace: &str, name: &str, more: &[(&str, &str)]) -> Object<Service> {
    let settings = [("sync", "true")].iter().chain(more);
    let annotations: BTreeMap<_, _> = settings
        .map(|(key, value)| (format!("consul.hashicorp.com/service-{key}"), value))
        .collect();
    serde_json::from_value(json!({
        "metadata": { "namespace": namespace, "name": name, "annotations": annotations, "creationTimestamp": "2026-01-02T00:00:00Z" },
        "spec": { "ipFamilies": ["IPv4", "IPv6"], "ports": [{ "name": "http", "port": 80 }, { "name": "admin", "port": 81 }] },
    }))
    .unwrap()
}

fn slice(
    (namespace, service): (&str, &str),
    number: u32,
    endpoints: &[(String, Value)],
) -> Object<EndpointSlice> {
    let endpoints = endpoints
        .iter()
        .map(|(address, conditions)| json!({ "addresses": [address], "conditions": conditions }));
    serde_json::from_value(json!({
        "metadata": { "namespace": namespace, "name": format!("{service}-{number}"), "labels": { "kubernetes.io/service-name": service } },
        "addressType": "IPv4", "endpoints": Value::from_iter(endpoints),
        "ports": [{ "name": "admin", "port": 8081 }, { "name": "http", "port": 8080 }],
    }))
    .unwrap()
}

fn one_pod(service: &Object<Service>, conditions: Value) -> Desired {
    let pods = [("10.0.0.1".to_owned(), conditions)];
    let slices = [slice(("shop", "web"), 0, &pods)];
    desired([service].into_iter(), slices.iter())
}

#[test]
fn annotations_shape_the_instance() {
    let instance = |more: &[(&str, &str)]| {
        let mut desired = one_pod(&service("shop", "web", more), json!({}));
        desired.instances.remove("web.shop.10.0.0.1").unwrap()
    };
    let plain = instance(&[]);
    assert_eq!((&*plain.name, plain.port), ("web-shop", 8080));
    assert_eq!(instance(&[("port", "admin")]).port, 8081);
    let shaped = instance(&[
        ("name", "store"),
        ("port", "9"),
        ("tags", r"a, b\,c,,"),
        ("weight", "7"),
        ("meta-team", "x"),
    ]);
    assert_eq!((&*shaped.name, shaped.port, shaped.weight), ("store", 9, 7));
    assert_eq!(shaped.tags, ["k8s", "a", "b,c"]);
    assert_eq!(shaped.meta["team"], "x");
}

#[test]
fn a_service_that_cannot_be_synced_is_named() {
    let mut import = service("shop", "web", &[]);
    let labels = &mut import.metadata.labels;
    labels.insert("causeway/import".to_owned(), "true".to_owned());
    let mut external = service("shop", "web", &[]);
    external.body.spec.kind = "ExternalName".to_owned();
    let invalid = [
        ("sync", "yes"),
        ("name", "a.b"),
        ("name", "Consul"),
        ("name", OWN_SERVICE),
        ("port", "grpc"),
        ("port", "70000"),
    ];
    let invalid = invalid.map(|setting| service("shop", "web", &[setting]));
    for bad in invalid.iter().chain([&import, &external]) {
        let found = one_pod(bad, json!({}));
        assert!(found.instances.is_empty(), "{bad:?}");
        assert!(found.problems[0].starts_with("shop/web is not synced"));
    }
    let unmarked = service("shop", "web", &[("sync", "false")]);
    assert_eq!(one_pod(&unmarked, json!({})), Desired::default());
}

#[test]
fn a_mistake_in_an_optional_annotation_deregisters_nothing() {
    let plain = one_pod(&service("shop", "web", &[]), json!({}));
    for setting in [
        ("weight", "0"),
        ("meta-external-source", "other"),
        ("tag", "a"),
    ] {
        let found = one_pod(&service("shop", "web", &[setting]), json!({}));
        assert_eq!(found.instances, plain.instances);
        assert!(found.problems[0].contains(setting.0), "{found:?}");
    }
}

#[test]
fn only_a_ready_pod_passes() {
    for (conditions, status) in [
        (json!({}), "passing"),
        (json!({ "ready": true, "serving": true }), "passing"),
        (json!({ "ready": false }), "critical"),
        (json!({ "ready": true, "serving": false }), "critical"),
        (json!({ "ready": true, "terminating": true }), "critical"),
    ] {
        let found = one_pod(&service("shop", "web", &[]), conditions);
        assert_eq!(found.instances["web.shop.10.0.0.1"].status, status);
    }
}

#[test]
fn a_name_belongs_to_the_namespace_that_had_it_first() {
    let mut services = [service("c", "a-b", &[]), service("b-c", "a", &[])];
    services[0].metadata.creation_timestamp = "2026-01-01T00:00:00Z".to_owned();
    let pods = [("10.0.0.1".to_owned(), json!({}))];
    let mut slices = vec![slice(("c", "a-b"), 0, &pods), slice(("b-c", "a"), 0, &pods)];
    // The same pod in the Service's second address family.
    slices.push(slice(("c", "a-b"), 1, &[("fd00::1".to_owned(), json!({}))]));
    slices[2].body.address_type = "IPv6".to_owned();
    let mut found = desired(services.iter(), slices.iter());
    found.assign_names(&BTreeMap::new());
    assert_eq!(Vec::from_iter(found.instances.keys()), ["a-b.c.10.0.0.1"]);
    assert!(found.problems[0].starts_with("b-c/a is not synced"));
}

/// A catalog that refuses the service `bad-n0`, and loses some requests and responses.
struct FakeCatalog {
    content: Registered,
    applied: Vec<Change>,
    loss: f64,
    rng: StdRng,
}

impl Catalog for FakeCatalog {
    fn read(&mut self) -> Result<Registered, CatalogError> {
        Ok(self.content.clone())
    }

    fn apply(&mut self, changes: &[Change]) -> Result<(), CatalogError> {
        assert!(changes.len() <= MAX_CHANGES);
        let is_bad = |change: &Change| matches!(change, Change::Put(_, it) if it.name == "bad-n0");
        if changes.iter().any(is_bad) {
            return Err(CatalogError::Refused("it is bad".to_owned()));
        }
        let is_lost = self.rng.random_bool(self.loss);
        if !is_lost || self.rng.random() {
            for change in changes {
                self.content.record(change);
                self.applied.push(change.clone());
            }
        }
        if is_lost {
            return Err(CatalogError::Failed("lost".to_owned()));
        }
        Ok(())
    }
}

/// An instance that another program has registered under an ID of the sync.
const FOREIGN: &str = "web.n0.10.0.0.0";

/// A random cluster, and whether each of its instances should pass.
struct World {
    services: Vec<Object<Service>>,
    slices: Vec<Object<EndpointSlice>>,
    expected: BTreeMap<String, bool>,
}

impl World {
    fn draw(rng: &mut StdRng) -> Self {
        let (mut services, mut slices) = (Vec::new(), Vec::new());
        let mut expected = BTreeMap::new();
        for key @ (namespace, name) in [("n0", "web"), ("n1", "web"), ("n0", "bad"), ("n1", "db")] {
            let is_marked = rng.random_bool(0.8);
            let mark = [("sync", if is_marked { "true" } else { "false" })];
            services.push(service(namespace, name, &mark));
            for number in 0..rng.random_range(0..3) {
                let mut pods = Vec::new();
                for _ in 0..rng.random_range(0..30) {
                    let address = format!("10.0.0.{}", rng.random_range(0..40));
                    let is_ready: bool = rng.random();
                    if is_marked && name != "bad" {
                        let id = format!("{name}.{namespace}.{address}");
                        *expected.entry(id).or_insert(false) |= is_ready;
                    }
                    pods.push((address, json!({ "ready": is_ready })));
                }
                slices.push(slice(key, number, &pods));
            }
        }
        slices.shuffle(rng);
        expected.remove(FOREIGN);
        Self {
            services,
            slices,
            expected,
        }
    }
}

/// A sync and its catalog, in virtual time.
struct Run {
    mirror: Mirror,
    reconciler: Reconciler,
    catalog: FakeCatalog,
    now: Instant,
}

impl Run {
    fn new(seed: u64) -> Self {
        let now = Instant::now();
        let content = Registered {
            foreign: BTreeSet::from([FOREIGN.to_owned()]),
            ..Registered::default()
        };
        Self {
            mirror: Mirror::new(&[], now),
            reconciler: Reconciler::default(),
            catalog: FakeCatalog {
                content,
                applied: Vec::new(),
                loss: 0.0,
                rng: StdRng::seed_from_u64(seed),
            },
            now,
        }
    }

    fn scope(&mut self) -> &mut Scope {
        self.mirror.scopes.get_mut(&None).unwrap()
    }

    fn list_services(&mut self, world: &World) {
        let now = self.now;
        self.scope().services.replace(world.services.clone());
        self.scope().services.watched(now);
    }

    fn list(&mut self, world: &World) {
        let now = self.now;
        self.list_services(world);
        self.scope().slices.replace(world.slices.clone());
        self.scope().slices.watched(now);
    }

    fn restart(&mut self) {
        self.mirror = Mirror::new(&[], self.now);
        self.reconciler.forget();
    }

    /// Runs a round, and returns the changes that reached the catalog.
    fn round(&mut self, loss: f64) -> Vec<Change> {
        self.catalog.loss = loss;
        let knowledge = self.mirror.knowledge(self.now);
        let result = self
            .reconciler
            .reconcile(knowledge, &mut self.catalog, self.now);
        assert!(result.is_ok() || loss > 0.0, "{result:?}");
        std::mem::take(&mut self.catalog.applied)
    }

    fn health(&self) -> BTreeMap<String, bool> {
        let own = self.catalog.content.own.iter();
        own.filter(|(id, _)| *id != OWN_SERVICE)
            .map(|(id, instance)| (id.clone(), instance.status == "passing"))
            .collect()
    }
}

#[test]
fn the_catalog_converges_and_loses_nothing_that_the_cluster_has() {
    for seed in 0..40 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut run = Run::new(seed);
        for _ in 0..8 {
            // Some states of the cluster pass before the sync has written all of them.
            let passing = World::draw(&mut rng);
            run.list(&passing);
            run.round(0.5);

            let world = World::draw(&mut rng);
            run.list(&world);
            let changes = [run.round(0.3), run.round(0.0)].concat();
            for change in &changes {
                match change {
                    Change::Put(id, _) => assert_ne!(id, FOREIGN, "seed {seed}"),
                    Change::Delete(id) => assert!(!world.expected.contains_key(id), "seed {seed}"),
                    Change::Node { .. } => {}
                }
            }
            assert_eq!(run.health(), world.expected, "seed {seed}");
            assert_eq!(run.catalog.content.is_stale, Some(false), "seed {seed}");

            run.restart();
            assert_eq!(run.round(0.0), [], "seed {seed}: before any list");
            run.list_services(&world);
            assert_eq!(run.round(0.0), [], "seed {seed}: after one of two lists");
            run.list(&world);
            assert_eq!(run.round(0.0), [], "seed {seed}: after a restart");
        }
    }
}

#[test]
fn instances_are_marked_and_kept_while_the_api_server_is_away() {
    for seed in 0..20 {
        let world = World::draw(&mut StdRng::seed_from_u64(seed));
        let mut run = Run::new(seed);
        run.list(&world);
        run.round(0.0);
        let before = run.catalog.content.clone();

        match seed % 3 {
            0 => run.restart(),
            1 => run.scope().slices.failed("refused".to_owned()),
            // The connection is silent.
            _ => {}
        }
        run.now += STALE_AFTER;
        assert_eq!(run.round(0.0), [], "seed {seed}");
        run.now += Duration::from_secs(1);
        run.round(0.0);
        assert_eq!(run.catalog.content.is_stale, Some(true), "seed {seed}");
        assert_eq!(run.catalog.content.own[OWN_SERVICE].status, "critical");
        assert_eq!(run.health(), world.expected, "seed {seed}");

        run.list(&world);
        run.round(0.0);
        assert_eq!(run.catalog.content, before, "seed {seed}");
    }
}

#[test]
fn events_refusals_and_changes_by_others_are_followed() {
    let pods = [("10.0.0.1".to_owned(), json!({}))];
    let world = World {
        services: vec![service("n0", "bad", &[]), service("n0", "web", &[])],
        slices: vec![
            slice(("n0", "bad"), 0, &pods),
            slice(("n0", "web"), 0, &pods),
        ],
        expected: [("web.n0.10.0.0.1".to_owned(), true)].into(),
    };
    let mut run = Run::new(0);
    run.list(&world);
    run.round(0.0);
    let own = &run.catalog.content.own[OWN_SERVICE];
    assert!(own.status == "warning" && own.output.starts_with("bad-n0 is not synced"));

    run.scope().services.remove(&world.services[0]);
    run.round(0.0);
    assert_eq!(run.catalog.content.own[OWN_SERVICE].status, "passing");

    run.catalog.content.own.clear();
    run.now += REREAD_INTERVAL;
    run.list(&world);
    run.round(0.0);
    assert_eq!(run.health(), world.expected);
}

#[test]
fn an_older_service_cannot_take_a_name_that_is_in_use() {
    let pods = [("10.0.0.1".to_owned(), json!({}))];
    let world = World {
        services: vec![service("shop", "web", &[])],
        slices: vec![
            slice(("shop", "web"), 0, &pods),
            slice(("lab", "old"), 0, &pods),
        ],
        expected: [("web.shop.10.0.0.1".to_owned(), true)].into(),
    };
    let mut run = Run::new(0);
    run.list(&world);
    run.round(0.0);

    let mut older = service("lab", "old", &[("name", "Web-Shop")]);
    older.metadata.creation_timestamp = "2020-01-01T00:00:00Z".to_owned();
    run.scope().services.insert(older);
    run.reconciler.forget();
    run.round(0.0);
    assert_eq!(run.health(), world.expected);

    run.scope().services.remove(&world.services[0]);
    run.round(0.0);
    assert_eq!(
        Vec::from_iter(run.health().into_keys()),
        ["old.lab.10.0.0.1"]
    );
}

#[test]
fn readiness_is_followed_while_a_new_definition_is_refused() {
    let mut run = Run::new(0);
    for (name, is_ready) in [("web", true), ("bad-n0", false), ("bad-n0", true)] {
        let pods = [("10.0.0.1".to_owned(), json!({ "ready": is_ready }))];
        let world = World {
            services: vec![service("n0", "web", &[("name", name)])],
            slices: vec![slice(("n0", "web"), 0, &pods)],
            expected: [("web.n0.10.0.0.1".to_owned(), is_ready)].into(),
        };
        run.list(&world);
        run.round(0.0);
        assert_eq!(run.health(), world.expected);
    }
}

#[test]
fn only_marked_nodes_and_instances_count_as_written_by_the_sync() {
    let read = |node_meta: Value, is_filtered: bool| {
        let node = json!({
            "Node": "k8s", "Meta": node_meta,
            "Services": [{ "ID": "a", "Service": "a", "Meta": { "external-source": "kubernetes" } }, { "ID": "b", "Service": "b" }],
            "Checks": [{ "CheckID": "service:a", "Status": "critical" }],
        });
        let mut catalog = HttpCatalog {
            node: "k8s".to_owned(),
            request: |_: &str, _: &str, _: String| {
                Ok(Response {
                    code: 200,
                    is_filtered,
                    body: node.to_string().into_bytes(),
                })
            },
        };
        catalog.read()
    };
    let marked = json!({ "external-source": "kubernetes" });
    let found = read(marked.clone(), false).unwrap();
    let own = Instance {
        status: "critical".to_owned(),
        ..Instance::of("a")
    };
    assert_eq!(found.own, [("a".to_owned(), own)].into());
    assert_eq!(found.foreign, ["b".to_owned()].into());
    assert!(matches!(read(marked, true), Err(CatalogError::Failed(_))));
    let foreign = read(Value::Null, false);
    assert!(matches!(foreign, Err(CatalogError::ForeignNode(_))));
}

#[test]
fn a_lost_namespace_keeps_its_instances_and_holds_up_no_other() {
    let mut run = Run::new(0);
    run.mirror = Mirror::new(&["a".to_owned(), "b".to_owned()], run.now);
    let list = |run: &mut Run, namespace: &str, address: &str, more: &[(&str, &str)]| {
        let scope = run
            .mirror
            .scopes
            .get_mut(&Some(namespace.to_owned()))
            .unwrap();
        scope
            .services
            .replace(vec![service(namespace, "web", more)]);
        scope.slices.replace(vec![slice(
            (namespace, "web"),
            0,
            &[(address.to_owned(), json!({}))],
        )]);
        scope.services.watched(run.now);
        scope.slices.watched(run.now);
        run.round(0.0);
        Vec::from_iter(run.health().into_keys())
    };
    assert_eq!(run.round(0.0), []);
    assert_eq!(list(&mut run, "a", "10.0.0.1", &[]), ["web.a.10.0.0.1"]);
    assert_eq!(run.catalog.content.is_stale, Some(true));
    list(&mut run, "b", "10.0.0.2", &[]);
    assert_eq!(run.catalog.content.is_stale, Some(false));

    run.now += 2 * STALE_AFTER;
    assert_eq!(
        list(&mut run, "a", "10.0.0.3", &[]),
        ["web.a.10.0.0.3", "web.b.10.0.0.2"]
    );
    let own = &run.catalog.content.own[OWN_SERVICE];
    assert!(
        own.status == "critical" && own.output.contains("namespace b"),
        "{own:?}"
    );
    assert_eq!(
        list(&mut run, "a", "10.0.0.3", &[("name", "web-b")]),
        ["web.b.10.0.0.2"]
    );
}

#[test]
fn a_pod_with_two_families_has_its_ipv4_address() {
    let mut service = service("shop", "web", &[]);
    service.body.spec.ip_families.reverse();
    assert_eq!(one_pod(&service, json!({})).instances.len(), 1);
}
