//! The cost of watching, for docs/sizing.md. `CAUSEWAY_BIN` selects another executable.
//!
//! ```text
//! CONSUL_BIN=/path/to/consul cargo bench --bench agents [-- ROW ...]
//! change restart node resolvers names    ten real agents in each of two datacenters, beside Consul
//! 100 1000 10000, or any other number    that many stand-in agents, which Consul cannot serve
//! INSTANCES=5000                         for `change`
//! SERVERS=1                              for the stand-ins
//! ```
//!
//! It requires `ss`. A server accepts connections up to a quarter of its limit of open files. If that
//! is too few, stand-ins share connections, which the output says.
#![allow(clippy::disallowed_methods, reason = "a benchmark touches the world")]
#![allow(unreachable_pub, reason = "a benchmark is a crate of its own")]

mod crowd;
mod stand_in;
mod subject;
mod watchers;

use causeway_testkit::table::Table;
use subject::Subject;

/// A number from an environment variable.
fn setting(name: &str, otherwise: usize) -> usize {
    std::env::var(name).map_or(otherwise, |value| value.parse().expect(name))
}

fn main() {
    let mut selected: Vec<String> = std::env::args()
        .skip(1)
        .filter(|a| !a.starts_with('-'))
        .collect();
    if selected.is_empty() {
        let rows = watchers::ROWS.iter().map(|(name, _)| *name);
        selected = rows
            .chain(["100", "1000", "10000"])
            .map(str::to_owned)
            .collect();
    }
    let sizes: Vec<usize> = selected
        .iter()
        .filter_map(|size| size.parse().ok())
        .collect();
    let mut rows = watchers::ROWS.to_vec();
    rows.retain(|(name, _)| selected.iter().any(|row| row == name));
    assert_eq!(
        sizes.len() + rows.len(),
        selected.len(),
        "an unknown row: {selected:?}"
    );

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut table = Table::new(&["causeway", "consul"]);
    if !rows.is_empty() {
        let consul = std::env::var("CONSUL_BIN").ok().map(Some);
        for consul in [None].into_iter().chain(consul) {
            let subject = Subject::start(&runtime, consul, &[1, 1], 10);
            for (_, row) in &rows {
                row(&subject, &mut |name, unit, value| {
                    table.add(name, unit, false, subject.kind(), value)
                });
            }
        }
    }
    for size in sizes {
        crowd::rows(&runtime, size, &mut |name, unit, value| {
            table.add(
                &format!("{size} agents: {name}"),
                unit,
                false,
                "causeway",
                value,
            );
        });
    }
    table.print();
}

/// Takes the name, unit and value of a figure.
type Report<'a> = &'a mut dyn FnMut(&str, &'static str, f64);
