//! Connections of applications to a service in the other datacenter: through the gateways by its
//! name, and through other tunnels, which require a route or an open port. The link has 100 Mbit/s,
//! a round trip of 80 ms and a queue of 50 ms.
//!
//! The alternatives are routed TCP; two HAProxies at each end with mutual TLS; and rathole without
//! encryption (`cargo install rathole`, `RATHOLE_BIN`). Those that are not installed are skipped
//! with a message. Parts, to run only some of them: `connections bulk others idle ends faults
//! refusals`. `IDLE=10000` sets the number of idle connections (`ulimit
//! -n` must be twice as high), and `LONG=40` the duration of partitions in seconds. `WAYS=gateways,HAProxy` selects columns; `FLOWS=16` and `LOSSES=0,10`
//! (per mille) select bulk transfers.

mod faults;
mod load;
mod peers;
mod refusals;
mod table;
mod usage;

use std::fmt::Display;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use causeway_testkit::harness::wait;
use causeway_testkit::lab::Pair;
use hickory_proto::rr::{RData, RecordType};
use peers::Peers;
use serde_json::{Value, json};
use table::{Goal, Table};
use usage::Usage;

use crate::reads::percentile;
use crate::subject::Subject;

const LINK_MBIT: u32 = 100;
pub(crate) const FLOW_TIMEOUT: Duration = Duration::from_secs(60);
/// Concurrent bulk transfers.
const FLOWS: usize = 16;
/// Packet loss in per mille.
const LOSSES_PER_THOUSAND: [u32; 3] = [0, 1, 10];
pub(crate) const PORT: u16 = 5432;

/// A path to the service.
pub(crate) struct Route {
    pub(crate) name: &'static str,
    /// The address that clients in dc1 connect to.
    pub(crate) at: SocketAddr,
    /// The processes that forward the data, from the client to the service.
    pub(crate) pids: Vec<u32>,
}

pub(crate) fn number(variable: &str, default: usize) -> usize {
    std::env::var(variable)
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(default)
}

/// Whether the list in this variable has the item, or is not set.
fn is_selected(variable: &str, item: impl Display) -> bool {
    let item = item.to_string();
    std::env::var(variable).ok().is_none_or(|list| {
        list.split(',')
            .any(|expected| expected.eq_ignore_ascii_case(&item))
    })
}

/// The virtual IP address of a name, as soon as the agent has assigned one.
pub(crate) fn virtual_address(subject: &Subject, name: &str) -> IpAddr {
    let near = subject.node("dc1-agent");
    wait(
        &format!("a virtual address of {name}"),
        FLOW_TIMEOUT,
        || match subject
            .within("dc1", || near.dig(name, RecordType::A))?
            .answers
            .as_slice()
        {
            [RData::A(a)] if a.0.octets()[1] >= 64 => Ok(a.0.into()),
            other => Err(format!("{other:?}")),
        },
    )
}

/// Waits until connections end at the agent beside the service. At first its gateway ends them,
/// which takes one process less.
fn await_agent(subject: &Subject, at: SocketAddr) {
    let far = subject.node("dc2-agent");
    wait("a connection that ends at the agent", FLOW_TIMEOUT, || {
        subject
            .within("dc1", || load::round_trip(&mut load::connect(at)))
            .map_err(|e| e.to_string())?;
        let metrics = subject
            .within("dc2", || far.get("/v1/agent/metrics?format=prometheus"))
            .text();
        let is_counted = metrics
            .lines()
            .any(|line| line.starts_with("causeway_flows_total"));
        if is_counted {
            Ok(())
        } else {
            Err("none yet".to_owned())
        }
    });
}

/// The exports of dc2 that allow connections to its services.
fn exports() -> Value {
    json!([{"to": "*", "services": ["*"], "operations": ["connect"], "udp_ports": [PORT]}])
}

/// Runs one part of the measurements. If it panics, the others continue.
fn part(subject: &mut Subject, name: &str, work: impl FnOnce(&mut Subject)) {
    if catch_unwind(AssertUnwindSafe(|| work(subject))).is_err() {
        println!("FAILED: {name}");
        subject.pair.lose(0);
    }
}

/// Measures all paths in turn; `parts` is empty for all of them.
pub fn run(rounds: usize, parts: &[String]) {
    let on = |part: &str| parts.is_empty() || parts.iter().any(|expected| expected == part);
    let mut subject = Subject::causeway("flows", 1);
    subject.configure("dc2", "exports", &exports());
    subject.start();
    let listener = subject
        .within("dc2", || TcpListener::bind(("0.0.0.0", PORT)))
        .unwrap();
    std::thread::spawn(move || load::serve(&listener));
    subject.within("dc2", load::serve_udp);
    subject.register("dc2-agent", "db", PORT);
    let at = SocketAddr::new(virtual_address(&subject, "db.service.dc2.consul."), PORT);
    await_agent(&subject, at);
    let carriers = ["dc1-agent", "dc1-gateway", "dc2-gateway", "dc2-agent"]
        .map(|name| subject.node(name).pid());
    let tcp = SocketAddr::new(Pair::ADDRESSES[1].parse().unwrap(), PORT);
    let peers = Peers::start(&subject);
    let mut routes = vec![
        Route {
            name: "gateways",
            at,
            pids: carriers.to_vec(),
        },
        Route {
            name: "plain TCP",
            at: tcp,
            pids: Vec::new(),
        },
    ];
    routes.extend(peers.routes());
    subject.pair.limit(LINK_MBIT);
    let mut table = Table::default();
    let selected: Vec<&Route> = routes
        .iter()
        .filter(|route| is_selected("WAYS", route.name))
        .collect();

    for round in 0..rounds {
        for route in &selected {
            if on("connections") {
                part(&mut subject, "connections", |subject| {
                    connections(subject, route, &mut table)
                });
            }
            for (loss, flows) in LOSSES_PER_THOUSAND
                .into_iter()
                .flat_map(|loss| [(loss, 1), (loss, FLOWS)])
            {
                if on("bulk") && is_selected("FLOWS", flows) && is_selected("LOSSES", loss) {
                    part(&mut subject, "bulk", |subject| {
                        bulk(subject, route, flows, loss, &mut table)
                    });
                }
            }
        }
        if on("others") {
            part(&mut subject, "others", |subject| {
                others(subject, round, &mut table)
            });
        }
    }

    for route in &selected {
        if on("idle") {
            part(&mut subject, "idle", |subject| {
                faults::idle(subject, route, &mut table)
            });
        }
        if on("ends") {
            part(&mut subject, "ends", |subject| {
                faults::ends(subject, route, &mut table)
            });
        }
    }

    if on("faults") {
        part(&mut subject, "faults", |subject| {
            faults::cut(subject, &selected, &mut table)
        });
        part(&mut subject, "faults", |subject| {
            faults::faults(subject, &routes[0], &mut table)
        });
    }
    if on("refusals") {
        part(&mut subject, "refusals", |subject| {
            refusals::refused(subject, &routes[0], &mut table)
        });
        part(&mut subject, "refusals", |subject| {
            refusals::beside_local(subject, &routes[0], &mut table)
        });
        part(&mut subject, "refusals", |subject| {
            refusals::withdrawn(subject, &routes[0], &mut table)
        });
        // Must be the last one, as all connections fail after it.
        part(&mut subject, "refusals", |subject| {
            refusals::revoked(subject, &routes[0], &mut table)
        });
    }

    drop(peers);
    table.print(&routes.iter().map(|route| route.name).collect::<Vec<_>>());
    println!("\n13: `GALERA=1 cargo test --test clients -- galera psql`");
}

/// New connections, in sequence and concurrent.
fn connections(subject: &Subject, route: &Route, table: &mut Table) {
    let first = subject.within("dc1", || load::first_answers(route.at));
    table.add(
        Goal(1, "85"),
        "first answer on a new connection, p50, ms",
        route,
        percentile(&first, 50),
    );
    let before = Usage::of(&route.pids);
    let (count, rate) = subject.within("dc1", || load::many_at_once(route.at));
    table.add(
        Goal(8, "700"),
        "new connections a second, 64 at once",
        route,
        rate,
    );
    if !route.pids.is_empty() {
        let used = before.since().per(count as f64 / 1000.0);
        table.add(
            Goal(8, "0.5"),
            "CPU for each of them at an end, ms",
            route,
            used.cpu() / 2.0,
        );
        println!("{used}");
    }
}

fn bulk(subject: &Subject, route: &Route, flows: usize, loss: u32, table: &mut Table) {
    subject.pair.lose_of_thousand(loss);
    let before = subject.pair.overflowed();
    let usage = Usage::of(&route.pids);
    let load::Rates {
        mbit,
        fairness,
        beside,
        bytes,
    } = subject.within("dc1", || load::bulk(route.at, flows));
    let after = subject.pair.overflowed();
    let used = usage.since().per(bytes / 1e9);
    subject.pair.lose(0);
    let dropped = f64::from(after.0 - before.0) / f64::from((after.1 - before.1).max(1));
    let scenario = format!(
        "{flows} flow{}, {}.{} % loss",
        if flows == 1 { "" } else { "s" },
        loss / 10,
        loss % 10
    );
    let rate = match (flows, loss) {
        (1, 0) => Goal(2, "0.9 of TCP"),
        (1, _) => Goal(2, "76"),
        (_, 10) => Goal(3, "80"),
        _ => Goal(3, "90"),
    };
    table.add(rate, &format!("{scenario}: Mbit/s"), route, mbit);
    let small = format!("{scenario}: 256 bytes beside, p99, ms");
    if flows > 1 {
        table.add(
            Goal(3, "0.95"),
            &format!("{scenario}: fairness (Jain)"),
            route,
            fairness,
        );
        table.add(
            Goal(4, if loss == 10 { "250" } else { "160" }),
            &small,
            route,
            percentile(&beside, 99),
        );
    } else {
        table.add(Goal(4, "–"), &small, route, percentile(&beside, 99));
    }

    if loss == 0 {
        table.add(
            Goal(6, "2"),
            &format!("{scenario}: dropped by the queue, %"),
            route,
            dropped * 100.0,
        );
        if !route.pids.is_empty() {
            table.add(
                Goal(7, "1.25 times HAProxy"),
                &format!("{scenario}: CPU-s for a GB, both ends"),
                route,
                used.cpu(),
            );
            println!("{used}");
        }
    }
}

/// RPCs, DNS and gossip over the same links, and UDP, with and without bulk transfers.
fn others(subject: &Subject, round: usize, table: &mut Table) {
    let at = SocketAddr::new(virtual_address(subject, "db.service.dc2.consul."), PORT);
    let route = Route {
        name: "gateways",
        at,
        pids: Vec::new(),
    };
    let agent = subject.node("dc1-agent");
    let gateway = subject.node("dc1-gateway");
    let names = |when: &str| {
        (0..load::CALLS)
            .map(|n| format!("{when}-{round}-{n}"))
            .collect::<Vec<_>>()
    };
    let first = names("alone");
    let then = names("beside");
    subject.fill(&[first.clone(), then.clone()].concat());
    let all = |names: &[String]| {
        [
            load::calls(agent.http),
            load::names(agent.dns, names),
            load::links(gateway.http),
        ]
    };
    let alone = subject.within("dc1", || all(&first));
    let direct = SocketAddr::new(Pair::ADDRESSES[1].parse().unwrap(), PORT);
    let plain = Route {
        name: "plain TCP",
        at: direct,
        pids: Vec::new(),
    };

    // Before the transfers, which leave a queue behind.
    for route in [&route, &plain] {
        let datagrams = subject.within("dc1", || load::datagrams(route.at));
        table.add(
            Goal(16, "85"),
            "1200 bytes by UDP and back, p99, ms",
            route,
            percentile(&datagrams, 99),
        );
    }
    let beside = subject.within("dc1", || load::beside(at, FLOWS, || all(&then)));
    let what = [
        "calls to dc2",
        "first DNS queries for names of dc2",
        "the round trip that gossip has",
    ];
    for ((what, alone), beside) in what.into_iter().zip(&alone).zip(&beside) {
        table.add(
            Goal(5, "–"),
            &format!("{what}, p99, ms"),
            &route,
            percentile(alone, 99),
        );
        table.add(
            Goal(5, "1.2 times"),
            &format!("{what}, beside 16 flows, p99, ms"),
            &route,
            percentile(beside, 99),
        );
    }

    let [ours, theirs] = subject.within("dc1", || load::together([at, direct]));
    for (route, mbit) in [(&route, ours), (&plain, theirs)] {
        table.add(
            Goal(3, "–"),
            "one flow beside one plain TCP connection: Mbit/s",
            route,
            mbit,
        );
    }
}
