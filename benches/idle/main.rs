//! The cost of an idle federation, for Causeway and, if `CONSUL_BIN` is set, Consul. Each
//! datacenter is one process, and all run on the loopback of one network namespace.
//!
//! `CONSUL_BIN=/path/to/consul cargo bench --bench idle [-- SHAPE:DATACENTERS ...]`, as root. The
//! shapes are `hub`, where all but the first datacenter only dial out, `reachable`, `consul`, and
//! `replicating`, whose hub has three gateways and is the primary for ACLs and 100 config entries.
//! `crowd` is like `hub`, but the datacenters beyond 33 are minimal spokes within this process.
//! `SETTLE` sets the seconds before the measurement; by default, they depend on the shape.
#![allow(clippy::disallowed_methods, reason = "a benchmark touches the world")]
#![allow(unreachable_pub, reason = "a benchmark is a crate of its own")]

#[cfg(target_os = "linux")]
mod rows;

#[cfg(not(target_os = "linux"))]
fn main() {
    println!("idle: needs Linux; nothing is measured here");
}

#[cfg(target_os = "linux")]
fn main() {
    use causeway_testkit::lab;

    if let Some(reason) = lab::unavailable_reason() {
        println!("idle: needs root, ip and nft; nothing is measured here ({reason})");
        return;
    }
    let arguments = std::env::args().skip(1);
    let mut selected: Vec<String> = arguments.filter(|a| !a.starts_with('-')).collect();
    if selected.is_empty() {
        let has_consul = std::env::var_os("CONSUL_BIN").is_some();
        let shapes = ["hub", "reachable", "replicating", "consul"].into_iter();
        for shape in shapes.filter(|shape| has_consul || *shape != "consul") {
            selected.extend([5, 15, 50].map(|count| format!("{shape}:{count}")));
        }
    }

    println!("{}", rows::HEADER);
    for row in selected {
        let parsed = row.split_once(':');
        let (shape, count) = parsed
            .and_then(|(shape, count)| Some((shape, count.parse().ok().filter(|n| *n > 2)?)))
            .expect("a row is a shape and a number above 2, such as hub:50");
        lab::Space::new("idle").within(|| rows::measure(shape, count));
    }
}
