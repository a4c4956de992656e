//! A federation that is too large for links between all of its datacenters, while some of them run
//! an earlier release.

use causeway_testkit::harness::{Federation, Node, TEST_TIMEOUT, earlier_release, wait};
use serde_json::json;

const DATACENTERS: usize = 22;

fn reads(caller: &Node, callee: &Node) {
    let path = format!("/v1/catalog/nodes?dc={}", callee.dc);
    let what = format!("{} answers {}", callee.dc, caller.dc);
    wait(&what, TEST_TIMEOUT, || caller.get(&path).ok());
}

/// Every second datacenter only dials out. `old` lists the positions of those of the earlier
/// release; the first datacenter is the hub.
fn all_reach_each_other(name: &str, old: &[usize]) {
    let mut federation = Federation::prepare(name, DATACENTERS, 1);
    let hub = format!("127.0.0.1:{}", federation.nodes[0].wan);
    federation.one_process_each(|node| {
        let number: usize = node.dc["dc".len()..].parse().unwrap();
        let own = format!("127.0.0.1:{}", node.wan);
        let peers = if own == hub { vec![] } else { vec![&hub] };
        json!({"listen": if number % 2 == 1 { &own } else { "none" }, "peers": peers})
    });
    for (i, node) in federation.nodes.iter_mut().enumerate() {
        node.program = old.contains(&i).then(earlier_release);
        node.start_quietly();
    }

    let all_pairs = |nodes: &[Node]| {
        let sample = [0, 1, 2, 18, 19, 20, 21].map(|i| &nodes[i]);
        for caller in sample {
            sample.iter().for_each(|callee| reads(caller, callee));
        }
    };
    all_pairs(&federation.nodes);
    federation.nodes[0].kill();
    federation.nodes[0].start_quietly();
    all_pairs(&federation.nodes);
}

#[test]
#[ignore = "needs release 0.2.0"]
fn spokes_of_an_earlier_release_stay_linked() {
    all_reach_each_other("old-spokes", &[1, 2, 20, 21]);
}

#[test]
#[ignore = "needs release 0.2.0"]
fn a_hub_of_an_earlier_release_links_new_spokes() {
    all_reach_each_other("old-hub", &[0]);
}
