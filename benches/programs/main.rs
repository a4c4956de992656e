//! Measures what a request costs on the path that programs take: through a client agent, with TLS
//! between the nodes and with a token. A cost is the CPU time of all nodes, less their use at rest.
//!
//! `CONSUL_BIN=/path/to/consul cargo bench --bench programs [-- GROUP ...]`. The groups are `remote`,
//! `local`, `watchers`, `commands`, `keys` and `bulk`, of which the last needs HAProxy. `ROUNDS=3` sets
//! the number of rounds, which alternate between the products, and `SIZES=1000,10000` the numbers of
//! instances and keys. `OTHER_BIN` adds a column for another build of Causeway.
#![allow(clippy::disallowed_methods, reason = "a benchmark touches the world")]
#![allow(unreachable_pub, reason = "a benchmark is a crate of its own")]

mod bulk;
mod commands;
mod operations;
mod subject;
mod watchers;

use std::env::var;
use std::path::PathBuf;

use causeway_testkit::table::Table;
use operations::Operation;
use subject::{Product, Subject};

const UNIT: &str = "µs";

fn main() {
    let selected = Vec::from_iter(std::env::args().skip(1).filter(|arg| !arg.starts_with('-')));
    let is_on = |group: &str| selected.is_empty() || selected.iter().any(|name| name == group);
    let rounds = var("ROUNDS").map_or(3, |text| text.parse().expect("ROUNDS is a number"));
    let sizes = var("SIZES").unwrap_or_else(|_| "1000,10000".to_owned());
    let mut products = vec![Product::Causeway];
    match var("CONSUL_BIN") {
        Ok(path) => products.push(Product::Consul(path)),
        Err(_) => println!("CONSUL_BIN is not set: the peer's column stays empty"),
    }
    if let Ok(path) = var("OTHER_BIN") {
        products.push(Product::Other(PathBuf::from(path)));
    }
    let start = |servers: &[usize], size: usize| {
        let start = |product| Subject::start(product, servers, size);
        Vec::from_iter(products.iter().map(start))
    };

    let mut table = Table::new(&["causeway", "consul", "other", "haproxy"]);
    for size in sizes.split(',') {
        let size = size.parse().expect("SIZES is a list of numbers");
        if is_on("remote") {
            let mut subjects = start(&[1, 1], size);
            for round in 0..rounds {
                measure(&mut table, &mut subjects, &operations::remote(), round);
            }
        }
        if is_on("local") || is_on("watchers") {
            let mut subjects = start(&[1], size);
            for round in 0..rounds {
                if is_on("local") {
                    measure(&mut table, &mut subjects, &operations::local(), round);
                }
                if is_on("watchers") {
                    watchers::measure(&mut table, &subjects);
                }
            }
        }
        if is_on("commands") {
            let mut subjects = start(&[1], size);
            for _ in 0..rounds {
                commands::measure(&mut table, &mut subjects);
            }
        }
    }
    if is_on("keys") {
        let mut subjects = start(&[3], 1000);
        for round in 0..rounds {
            // An agent keeps the server that it has drawn, which is the leader one time in three.
            subjects.iter_mut().for_each(Subject::restart_agent);
            measure(&mut table, &mut subjects, &operations::keys(), round);
        }
    }
    if is_on("bulk") {
        bulk::measure(&mut table, &products, rounds);
    }
    table.print();
}

fn measure(
    table: &mut Table,
    subjects: &mut [Subject<'_>],
    operations: &[Operation],
    round: usize,
) {
    for operation in operations {
        for subject in &mut *subjects {
            if operation.instances_per_name.is_some() {
                subject.restart_agent();
            }
            let row = format!("{} ({})", operation.name, subject.size);
            let cost = operation.cost(subject, round);
            table.add(&row, UNIT, false, subject.column, cost);
        }
    }
}

/// The clients share one thread, which leaves the nodes as much of the machine as possible.
fn runtime() -> tokio::runtime::Runtime {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().build().unwrap()
}
