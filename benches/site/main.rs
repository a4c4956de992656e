//! The measurements of a single datacenter with much data or load, for Causeway and, if available,
//! Consul (`CONSUL_BIN`), etcd and Knot, in alternating rounds.
//!
//! ```text
//! CONSUL_BIN=/path/to/consul cargo bench --bench site [-- ROW ...]
//!                     rows: names overload writes syncs change history stall readers views failure size disk audit checks lists
//! ROUNDS=5            rounds of the short rows, of which medians are printed
//! INSTANCES=100000    for `size`; READERS=10000 for `readers`; VIEWS=1000 for `views`; AGENTS=30 for `failure`
//! SERVICES=5000       for `lists`, with three instances each
//! HISTORY_MB=4096     for `history`: data written to a datacenter of 100,000 keys, before it is compared with a new one
//! ```
//!
//! A server accepts connections up to a quarter of its open file limit (`ulimit -n`), and a third
//! of the readers connect to each. Requires dnsperf and perf. `overload` requires root and cgroups
//! version 1 to limit the CPU of the server, because a load generator on two cores cannot overload
//! a server that can use one of them.
#![allow(clippy::disallowed_methods, reason = "a benchmark touches the world")]
#![allow(unreachable_pub, reason = "a benchmark is a crate of its own")]

mod checks;
mod etcd;
mod lists;
mod names;
mod paced;
mod quorum;
mod size;
mod storage;
mod subject;
mod writes;

use causeway_testkit::table::Table;
use causeway_testkit::{bare, load};
use subject::Datacenter;

/// A number from an environment variable.
fn setting(name: &str, otherwise: usize) -> usize {
    std::env::var(name)
        .ok()
        .and_then(|v| v.parse().ok())
        .unwrap_or(otherwise)
}

fn main() {
    bare::serve_if_selected();
    let selected: Vec<String> = std::env::args()
        .skip(1)
        .filter(|a| !a.starts_with('-'))
        .collect();
    let on = |row: &str| selected.is_empty() || selected.iter().any(|w| w == row);
    let rounds = setting("ROUNDS", 5);
    let consul = std::env::var("CONSUL_BIN").ok();
    if consul.is_none() {
        println!("CONSUL_BIN is not set: the peer's column stays empty");
    }
    assert!(
        load::have("dnsperf"),
        "dnsperf is missing: apt-get install dnsperf"
    );

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let mut table = Table::new(&["causeway", "consul", "etcd", "knot", "floor"]);
    let make = |name: &str| -> Vec<Datacenter> {
        let mut datacenters = vec![Datacenter::causeway(&format!("{name}-ours"), 1)];
        if let Some(bin) = &consul {
            datacenters.push(Datacenter::consul(bin, &format!("{name}-consul"), 1));
        }
        datacenters
    };
    if ["names", "overload", "writes", "syncs", "change"]
        .into_iter()
        .any(on)
    {
        let mut datacenters = make("site");
        for datacenter in &mut datacenters {
            datacenter.start();
        }
        if on("names") || on("overload") {
            for datacenter in &datacenters {
                names::fill(&runtime, datacenter);
            }
        }
        if on("names") {
            names::rows(&mut table, &datacenters, rounds);
        }
        if on("overload") {
            names::overload(&mut table, &datacenters);
        }
        let etcd = (on("writes") || on("syncs"))
            .then(|| etcd::Etcd::start(&runtime))
            .flatten();
        if on("writes") {
            writes::rows(&runtime, &mut table, &datacenters, etcd.as_ref(), rounds);
        }
        if on("syncs") {
            writes::syncs(&runtime, &mut table, &datacenters, etcd.as_ref());
        }
        drop(etcd);
        if on("change") {
            writes::change(&runtime, &mut table, &datacenters, rounds);
        }
    }

    if on("history") {
        for (mut old, mut new) in make("old").into_iter().zip(make("new")) {
            old.start();
            new.start();
            writes::history(&runtime, &mut table, &old, &new, rounds);
        }
    }

    if on("stall") {
        for mut datacenter in make("stall") {
            datacenter.start();
            writes::stall(&runtime, &mut table, &mut datacenter);
        }
    }

    if on("readers") {
        for mut datacenter in make("readers") {
            datacenter.start();
            size::readers(&runtime, &mut table, &datacenter);
        }
        for mut datacenter in make("loners") {
            datacenter.start();
            size::loners(&runtime, &mut table, &datacenter);
        }
        size::bare_waiters(&runtime, &mut table);
    }

    if on("views") {
        for mut datacenter in make("views") {
            datacenter.start();
            size::views(&runtime, &mut table, &datacenter);
        }
    }

    if on("failure") {
        size::failure(&mut table, consul.as_deref());
    }
    if on("size") {
        for mut datacenter in make("size") {
            datacenter.start();
            size::registrations(&runtime, &mut table, &datacenter);
        }
    }

    if on("disk") {
        for mut datacenter in make("disk") {
            datacenter.start();
            storage::disk(&runtime, &mut table, &datacenter);
        }
    }
    if on("audit") {
        storage::audit(&runtime, &mut table, rounds);
    }

    if on("checks") {
        for mut datacenter in make("checks") {
            datacenter.start();
            checks::rows(&runtime, &mut table, &datacenter);
        }
    }

    if on("lists") {
        for mut datacenter in make("lists") {
            datacenter.start();
            lists::rows(&runtime, &mut table, &datacenter);
        }
    }
    table.print();
}
