//! The measurements of a single datacenter with much data or load, for Causeway and, if available, Consul (`CONSUL_BIN`), etcd and Knot, in
//! alternating rounds.
//!
//! ```text
//! CONSUL_BIN=/path/to/consul cargo bench --bench site [-- ROW ...]
//!                     rows: names overload writes syncs change history stall readers views failure size checks lists
//! ROUNDS=5            rounds of the short rows, of which medians are printed
//! INSTANCES=100000    for `size`; READERS=10000 for `readers`; VIEWS=1000 for `views`; AGENTS=30 for `failure`
//! SERVICES=5000       for `lists`, with three instances each
//! HISTORY_MB=4096     for `history`: data written to a datacenter of 100,000 keys, before it is compared with a new one
//! ```
//!
//! A server accepts connections up to a quarter of its open file limit (`ulimit -n`), and a third of the readers connect to each. Requires
//! dnsperf and perf. `overload` requires root and cgroups version 1 to limit the CPU of the server, because a load generator on two cores
//! cannot overload a server that can use one of them.
#![allow(clippy::disallowed_methods, reason = "a benchmark touches the world")]
#![allow(unreachable_pub, reason = "a benchmark is a crate of its own")]

mod checks;
mod client;
mod etcd;
mod lists;
mod names;
mod paced;
mod quorum;
mod size;
mod subject;
mod writes;

use causeway_testkit::table::Table;
use causeway_testkit::{bare, load};
use subject::Site;

/// A number from an environment variable.
fn setting(name: &str, otherwise: usize) -> usize {
    std::env::var(name).ok().and_then(|v| v.parse().ok()).unwrap_or(otherwise)
}

fn main() {
    bare::serve_if_asked();
    let wanted: Vec<String> = std::env::args().skip(1).filter(|a| !a.starts_with('-')).collect();
    let on = |row: &str| wanted.is_empty() || wanted.iter().any(|w| w == row);
    let rounds = setting("ROUNDS", 5);
    let consul = std::env::var("CONSUL_BIN").ok();
    if consul.is_none() {
        println!("CONSUL_BIN is not set: the peer's column stays empty");
    }
    assert!(load::have("dnsperf"), "dnsperf is missing: apt-get install dnsperf");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let mut table = Table::new(&["causeway", "consul", "etcd", "knot", "floor"]);
    let make = |name: &str| -> Vec<Site> {
        let mut sites = vec![Site::causeway(&format!("{name}-ours"), 1)];
        if let Some(bin) = &consul {
            sites.push(Site::consul(bin, &format!("{name}-consul"), 1));
        }
        sites
    };
    if ["names", "overload", "writes", "syncs", "change"].into_iter().any(on) {
        let mut sites = make("site");
        for site in &mut sites {
            site.start();
        }
        if on("names") || on("overload") {
            for site in &sites {
                names::fill(&runtime, site);
            }
        }
        if on("names") {
            names::rows(&mut table, &sites, rounds);
        }
        if on("overload") {
            names::overload(&mut table, &sites);
        }
        let etcd = (on("writes") || on("syncs")).then(|| etcd::Etcd::start(&runtime)).flatten();
        if on("writes") {
            writes::rows(&runtime, &mut table, &sites, etcd.as_ref(), rounds);
        }
        if on("syncs") {
            writes::syncs(&runtime, &mut table, &sites, etcd.as_ref());
        }
        drop(etcd);
        if on("change") {
            writes::change(&runtime, &mut table, &sites, rounds);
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
        for mut site in make("stall") {
            site.start();
            writes::stall(&runtime, &mut table, &mut site);
        }
    }
    if on("readers") {
        for mut site in make("readers") {
            site.start();
            size::readers(&runtime, &mut table, &site);
        }
        for mut site in make("loners") {
            site.start();
            size::loners(&runtime, &mut table, &site);
        }
        size::bare_waiters(&runtime, &mut table);
    }
    if on("views") {
        for mut site in make("views") {
            site.start();
            size::views(&runtime, &mut table, &site);
        }
    }
    if on("failure") {
        size::failure(&mut table, consul.as_deref());
    }
    if on("size") {
        for mut site in make("size") {
            site.start();
            size::registrations(&runtime, &mut table, &site);
        }
    }
    if on("checks") {
        for mut site in make("checks") {
            site.start();
            checks::rows(&runtime, &mut table, &site);
        }
    }
    if on("lists") {
        for mut site in make("lists") {
            site.start();
            lists::rows(&runtime, &mut table, &site);
        }
    }
    table.print();
}
