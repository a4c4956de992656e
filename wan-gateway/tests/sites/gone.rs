//! Gateways that were removed for good.

use causeway_gateway::federation::membership::GatewayError;
use causeway_gateway_testkit::rogue::eventually;
use causeway_gateway_testkit::support::*;

/// The record of the removed gateway would remain valid for days, and other gateways could send it
/// again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_that_is_gone_is_forgotten_everywhere() {
    let federation = Federation::new(&["dc1", "dc2", "dc3"]);
    let gateway = |name: &str| {
        federation
            .datacenter("dc2")
            .with(|c| c.node_name = name.to_owned())
    };
    let a = gateway("a").start().await;
    let b = gateway("b").start().await;
    let one = federation
        .datacenter("dc1")
        .dials(&[a.addr(), b.addr()])
        .start()
        .await;
    // dc3 knows both from dc1 only.
    let three = federation
        .datacenter("dc3")
        .outbound_only()
        .dials(&[one.addr()])
        .start()
        .await;
    let known = |datacenter: &TestDatacenter| -> Vec<String> {
        let datacenters = datacenter.gateway().statuses().borrow().clone();
        let two = datacenters
            .iter()
            .filter_map(|s| s.record.as_ref())
            .find(|s| s.datacenter == "dc2");
        two.map_or_else(Vec::new, |s| {
            s.gateways.iter().map(|g| g.name.clone()).collect()
        })
    };
    eventually("both are known", || {
        [&a, &one, &three]
            .iter()
            .all(|datacenter| known(datacenter) == ["a", "b"])
    })
    .await;
    b.kill().await;
    let unknown = a.gateway().remove_gateway("c".into()).await;
    assert!(
        matches!(unknown, Err(GatewayError::Unknown(_))),
        "{unknown:?}"
    );
    a.gateway().remove_gateway("b".into()).await.unwrap();
    eventually("b is forgotten", || {
        [&a, &one, &three]
            .iter()
            .all(|datacenter| known(datacenter) == ["a"])
    })
    .await;
}
