//! Runs the mirror between two stores, of which one stands for Consul's.

use causeway_proto::command::{Command, command};
use causeway_proto::moving::change::Change;
use causeway_proto::moving::{self, Mirror, Source};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::store::Store;

const NAMES: [&str; 3] = ["a", "b", "c"];

struct Side {
    store: Store,
    /// The status of each member.
    members: BTreeMap<&'static str, MemberStatus>,
}

impl Side {
    fn new() -> Self {
        Self {
            store: Store::new(),
            members: BTreeMap::new(),
        }
    }

    fn apply(&self, command: command::Command) {
        let command = Command {
            call: None,
            command: Some(command),
        };
        let applied = self.store.apply(self.store.state().index() + 1, &command);
        assert_eq!(applied.outcome.error, "", "{command:?}");
    }

    fn change(&self, change: Change) {
        let change = Some(change);
        self.apply(command::Command::Moving(moving::Change { change }));
    }

    fn deregister(&self, node: &str, service_id: &str, check_id: &str) {
        self.apply(command::Command::Deregister(DeregisterRequest {
            node: node.into(),
            service_id: service_id.into(),
            check_id: check_id.into(),
        }));
    }

    fn nodes(&self) -> Vec<NodeInventory> {
        let rows = self.store.state().inventory("").0;
        rows.iter().map(|row| row.to_inventory()).collect()
    }

    /// The services of a node, each with whether it is healthy.
    fn instances(&self, name: &str) -> Vec<(String, bool)> {
        let state = self.store.state();
        let Some(row) = state.node(name) else {
            return Vec::new();
        };
        let is_healthy = |id| {
            row.checks_of("")
                .chain(row.checks_of(id))
                .all(|it| it.status == "passing")
        };
        row.services()
            .map(|it| (it.id.clone(), is_healthy(&it.id)))
            .collect()
    }

    fn register(&self, name: &str, service: Option<&str>, check: &str, status: &str) {
        self.apply(command::Command::Register(RegisterRequest {
            node: Some(Node {
                name: name.into(),
                ..Node::default()
            }),
            service: service.map(|id| Service {
                id: id.into(),
                name: id.into(),
                ..Service::default()
            }),
            checks: vec![Check {
                id: check.into(),
                service_id: service.unwrap_or_default().into(),
                status: status.into(),
                ..Check::default()
            }],
            skip_node_update: false,
        }));
    }

    /// An agent joins, or changes its services.
    fn run_agent(&mut self, name: &'static str, rng: &mut StdRng) {
        self.members.insert(name, MemberStatus::Alive);
        self.register(name, None, SERF_CHECK, "passing");
        for service in ["web", "db"] {
            match rng.random_range(0..3) {
                0 => self.deregister(name, service, ""),
                1 => self.register(name, Some(service), service, "passing"),
                _ => self.register(name, Some(service), service, "critical"),
            }
        }
    }

    fn stop_agent(&mut self, name: &'static str, leaves: bool) {
        if leaves {
            self.members.insert(name, MemberStatus::Left);
            self.deregister(name, "", "");
        } else {
            self.members.insert(name, MemberStatus::Failed);
            self.register(name, None, SERF_CHECK, "critical");
        }
    }
}

/// Carries out one plan, and returns whether it had anything to do.
fn round(here: &Side, there: &mut Side) -> bool {
    let member = |(name, status): (&&str, &MemberStatus)| Machine {
        name: (*name).to_owned(),
        status: status.as_str().to_owned(),
        ..Machine::default()
    };
    let catalog = ConsulCatalog {
        nodes: there.nodes(),
        members: there.members.iter().map(member).collect(),
        index: 0,
    };
    let alive = here
        .members
        .iter()
        .filter(|(_, status)| **status == MemberStatus::Alive);
    let alive = alive.map(|(name, _)| (*name).to_owned()).collect();
    let plan = plan(&here.nodes(), &alive, &catalog);
    let has_work = plan != Plan::default();

    here.change(Change::Mirror(Mirror {
        nodes: plan.copies,
        removed: plan.removed,
        consul_index: 0,
    }));
    for node in &plan.adopted {
        here.deregister(node, "", MIRRORED_SERF_HEALTH);
    }
    for push in plan.pushes.into_iter().flatten() {
        match push {
            Push::Register(request) => there.apply(command::Command::Register(*request)),
            Push::Deregister(request) => there.apply(command::Command::Deregister(request)),
            Push::Remove(node) => there.deregister(&node.name, "", ""),
            Push::Prune(name) => {
                assert_ne!(there.members.remove(&*name), Some(MemberStatus::Alive))
            }
        }
    }
    has_work
}

#[test]
fn both_catalogs_agree_however_machines_are_switched_and_fail() {
    for seed in 0..200 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut sides = [Side::new(), Side::new()];
        sides[0].change(Change::Start(Source::default()));
        // The side and the services of each running agent.
        let mut running = BTreeMap::<&str, (usize, _)>::new();

        for _ in 0..30 {
            let name = NAMES[rng.random_range(0..NAMES.len())];
            let side = running.remove(name).map(|(side, _)| side);
            match side {
                Some(side) if rng.random() => sides[side].stop_agent(name, rng.random()),
                _ => {
                    let side = side.unwrap_or_else(|| rng.random_range(0..2));
                    sides[side].run_agent(name, &mut rng);
                    sides[side].deregister(name, "", MIRRORED_SERF_HEALTH);
                    running.insert(name, (side, sides[side].instances(name)));
                }
            }
            if rng.random() {
                continue;
            }

            let [here, there] = &mut sides;
            assert!(
                (0..5).any(|_| !round(here, there)),
                "seed {seed}: it never ends"
            );
            for (name, side) in NAMES
                .iter()
                .flat_map(|name| sides.iter().map(move |it| (name, it)))
            {
                let found = side.instances(name);
                match running.get(name) {
                    Some((_, services)) => assert_eq!(&found, services, "seed {seed}: {name}"),
                    None => assert!(
                        !found.iter().any(|it| it.1),
                        "seed {seed}: {name} looks healthy"
                    ),
                }
            }
        }
    }
}

#[test]
fn agents_and_the_programs_of_servers_are_obstacles() {
    let member = |name: &str, is_server, status: &str| Machine {
        name: name.into(),
        runs_consul: true,
        is_server,
        status: status.into(),
    };
    let there = Side::new();
    there.register("server", Some(SERVERS), "up", "passing");
    let mut catalog = ConsulCatalog {
        nodes: there.nodes(),
        members: vec![member("server", true, "alive"), member("a", false, "left")],
        index: 0,
    };
    assert_eq!(obstacles(&catalog, false), [""; 0]);

    there.register("server", Some("web"), "web", "passing");
    catalog.nodes = there.nodes();
    assert_eq!(
        [false, true].map(|force| obstacles(&catalog, force).len()),
        [1, 0]
    );
    catalog
        .members
        .extend([member("b", false, "failed"), member("c", false, "leaving")]);
    assert_eq!(obstacles(&catalog, true).len(), 2);

    let on = |node: &str| {
        let session = Session {
            node: node.into(),
            ..Session::default()
        };
        sessions_on_servers(&catalog, &[session]).is_some()
    };
    assert!(on("server") && !on("a"));
}
