//! Measures many services and thin lines with the reference company. It needs root.
//!
//! Arguments select the rows: `views`, `replicas`, `idle`, `monitored`, `websocket`, and for blocking queries
//! `watch`, `local` and `consul`, which needs `CONSUL_BIN`. `SERVICES` (500) and `PROGRAMS` (1) set the
//! number of those queries, and `PATIENCE` (300) the seconds after which a figure counts as never reached.
#![allow(clippy::disallowed_methods, reason = "a benchmark touches the world")]

mod watches;
mod websocket;

use std::thread::sleep;
use std::time::{Duration, Instant};

use causeway_testkit::company::{Company, READS_CATALOG, Size, VALUE_BYTES};
use causeway_testkit::deployment::Machine;
use causeway_testkit::traffic::{self, Program, Site};
use causeway_testkit::usage;

fn setting(name: &str, default: usize) -> usize {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

/// The seconds until a condition holds, or infinity.
fn seconds_until(mut holds: impl FnMut() -> bool) -> f64 {
    let (began, patience) = (Instant::now(), setting("PATIENCE", 300) as u64);
    while !holds() {
        if began.elapsed().as_secs() >= patience {
            return f64::INFINITY;
        }
        sleep(Duration::from_millis(50));
    }
    began.elapsed().as_secs_f64()
}

/// Whether an agent has a current view of a service. The tag keeps the response short.
fn is_current(agent: &Machine, datacenter: &str, service: usize) -> bool {
    let answer = agent.get(
        &format!("/v1/health/service/s{service}?dc={datacenter}&cached&tag=none"),
        "",
    );
    answer.header("x-causeway-view-age") == Some("0")
}

fn until_current(agent: &Machine, datacenter: &str, services: usize) -> f64 {
    seconds_until(|| (0..services).all(|service| is_current(agent, datacenter, service)))
}

/// Starts the company with one key, and waits until these branches are at rest. Its rules name dc3,
/// so it is healthy only with that branch.
fn start(size: Size, branches: &[&'static str]) -> Company {
    let mut company = Company::start("bench", Size { keys: 1, ..size }, &|_| {});
    for branch in branches {
        company.open_branch(branch, &|_| {});
        seconds_until(|| company.has_replicas(branch).is_ok());
    }
    company.await_verdict("dc1", 0, "healthy");
    // The other links of a new branch follow its first.
    sleep(Duration::from_secs(5));
    company
}

/// The first copy of 8,000 instances, and their return after a cut of 8 s.
fn views() {
    let size = Size {
        services: 80,
        names: 80,
        instances: 100,
        large: 100,
        ..Size::at_scale(1.0)
    };
    let company = &start(size, &["dc3", "dc4"]);
    let deployment = &company.deployment;
    let both = |row: &(dyn Fn(&str) + Sync)| {
        std::thread::scope(|scope| {
            for branch in &company.branches {
                scope.spawn(move || row(branch.name));
            }
        });
    };
    let measure = |branch: &str, name: &str| {
        let before = deployment.namespaces().bytes(branch);
        let seconds = until_current(deployment.agent(branch), "dc1", size.names);
        let after = deployment.namespaces().bytes(branch);
        let [received, sent] = [0, 1].map(|way| (after[way] - before[way]) / 1000);
        println!("{branch}, {name}: {seconds:.1} s, {received} kB received, {sent} kB sent");
    };
    both(&|branch| {
        company.look_up_names(branch);
        measure(branch, "the first copy of 8,000 instances");
    });
    sleep(Duration::from_secs(10));
    println!("bytes a second at rest, both ways: {:?}", company.rates());
    both(&|branch| {
        deployment.cut(branch);
        sleep(Duration::from_secs(8));
        deployment.heal(branch);
        measure(branch, "all views after a cut");
    });
}

/// The transfer of 2 MB of keys, and small changes meanwhile.
fn replicas() {
    const KEYS: usize = 100;
    let company = &start(Size::at_scale(0.1), &["dc3", "dc4"]);
    let deployment = &company.deployment;
    let token = &deployment.create_token(READS_CATALOG);
    for branch in &company.branches {
        until_current(deployment.agent(branch.name), "dc1", 2);
    }
    std::thread::scope(|scope| {
        for branch in &company.branches {
            scope.spawn(move || {
                let (name, last) = (branch.name, format!("/v1/kv/shared/{}", KEYS - 1));
                let operator = deployment.token(name);
                let seconds =
                    seconds_until(|| deployment.agent(name).get(&last, &operator).code == 200);
                let ideal = (KEYS * VALUE_BYTES * 8) as f64 / f64::from(branch.kbit * 1000);
                println!(
                    "{name}, 2 MB of keys: {seconds:.1} s, {:.2} times their bytes",
                    seconds / ideal
                );
            });
        }
        company.write_keys(KEYS);
        sleep(Duration::from_secs(2));
        let port = company.catalog.move_service();
        let path = format!("/v1/acl/token/{}", token.accessor);
        company
            .catalog
            .operator
            .request("DELETE", &path, "")
            .ok()
            .unwrap();
        for name in company.branches.iter().map(|branch| branch.name) {
            scope.spawn(move || {
                let seconds = seconds_until(|| company.has_port(name, port).is_ok());
                println!("{name}, a change meanwhile: {seconds:.2} s");
            });
            scope.spawn(move || {
                let read = || {
                    deployment
                        .agent(name)
                        .get("/v1/catalog/services", &token.secret)
                };
                println!(
                    "{name}, a revocation meanwhile: {:.2} s",
                    seconds_until(|| read().code == 403)
                );
            });
        }
    });
}

/// The traffic of a client agent for names that do not change.
fn idle() {
    let company = start(
        Size {
            instances: 2,
            ..Size::at_scale(0.4)
        },
        &["dc3"],
    );
    let agent = company.deployment.agent("dc1");
    for names in [1, 200] {
        for datacenter in ["dc1", "dc2"] {
            until_current(agent, datacenter, names);
        }
        let bytes = || {
            agent
                .space
                .as_ref()
                .unwrap()
                .bytes("eth0")
                .iter()
                .sum::<u64>()
        };
        let before = bytes();
        sleep(Duration::from_secs(10));
        println!(
            "{names} local and {names} remote names: {} bytes a second",
            (bytes() - before) / 10
        );
    }
}

/// The cost of the whole company while nothing is wrong, and Prometheus scrapes every server.
fn monitored() {
    const SCRAPE_INTERVAL: Duration = Duration::from_secs(15);
    let company = start(Size::at_scale(1.0), &["dc3", "dc4"]);
    let deployment = &company.deployment;
    company.watch("dc1", 1, company.catalog.size.names, false);
    let running = Vec::from_iter(deployment.machines.iter().filter(|it| it.is_running()));
    let (pids, token) = (
        Vec::from_iter(running.iter().map(|it| it.pid())),
        deployment.token("dc1"),
    );
    let totals = || {
        let lines = ["dc2", "dc3", "dc4"].map(|name| deployment.namespaces().bytes(name));
        (usage::cpu(&pids), lines.as_flattened().iter().sum::<u64>())
    };
    let scrape = |times| {
        for _ in 0..times {
            for server in running.iter().filter(|it| it.is_server()) {
                server
                    .get("/v1/agent/metrics?format=prometheus", &token)
                    .ok()
                    .unwrap();
            }
            sleep(SCRAPE_INTERVAL);
        }
    };
    scrape(3);
    let (before, began) = (totals(), Instant::now());
    scrape(8);
    let (after, seconds) = (totals(), began.elapsed().as_secs_f64());
    println!(
        "all nodes: {:.1} % of a core, {:.0} bytes a second on all lines",
        100.0 * (after.0 - before.0) / seconds,
        (after.1 - before.1) as f64 / seconds
    );
    print!("{}", deployment.server("dc1").run(&["health"]));
}

/// The failed requests of real programs, and how soon they arrive again.
fn requests() {
    let outcomes = traffic::run(Site::DialsOut, &Program::ALL);
    for event in outcomes.chunk_by(|a, b| a.event == b.event) {
        let sum = |count: fn(&traffic::Outcome) -> usize| event.iter().map(count).sum::<usize>();
        println!(
            "{}: {} requests, {} failed, {} at a wrong server",
            event[0].event,
            sum(|one| one.requests),
            sum(|one| one.failed.len()),
            sum(|one| one.wrong.len())
        );
        for one in event.iter().filter(|one| !one.failed.is_empty()) {
            println!("  {}: failures for {:.1?}", one.stream, one.outage);
        }
    }
}

fn main() {
    let rows: [(&str, fn()); 9] = [
        ("requests", requests),
        ("websocket", websocket::compare),
        ("views", views),
        ("replicas", replicas),
        ("idle", idle),
        ("monitored", monitored),
        ("watch", watches::through_a_drain),
        ("local", watches::without_a_rule),
        ("consul", watches::on_consul),
    ];
    let chosen: Vec<String> = std::env::args()
        .skip(1)
        .filter(|word| word != "--bench")
        .collect();
    for word in &chosen {
        assert!(
            rows.iter().any(|(name, _)| name == word),
            "there is no row {word:?}"
        );
    }
    for (name, row) in rows {
        let can_run = name != "consul" || std::env::var_os("CONSUL_BIN").is_some();
        if chosen.is_empty() && can_run || chosen.iter().any(|word| word == name) {
            row();
        }
    }
}
