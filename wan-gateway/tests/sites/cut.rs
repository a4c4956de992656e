//! The only path between two datacenters is cut for good.

use causeway_gateway_testkit::load::{pair, standby};
use causeway_gateway_testkit::support::{GET, TEST_TIMEOUT, TestDatacenter, send_request};
use causeway_proto::federation::v1::GatewayState;
use causeway_proto::rejection::Reason;
use tokio::task::JoinSet;

/// Starts ten calls at once, which all return their refusal.
fn ask_all(calls: &mut JoinSet<(Reason, String)>, datacenter: &TestDatacenter) {
    for _ in 0..10 {
        let channel = datacenter.channel();
        calls.spawn(async move { send_request(&channel, GET, "dc2", "x").await.unwrap_err() });
    }
}

/// Calls in flight at the cut, and calls made while the link is only suspect, wait for the network
/// to recover. They fail with the cause when the links are given up.
#[tokio::test(flavor = "multi_thread")]
async fn calls_end_with_a_reason_when_the_links_are_given_up() {
    let (_federation, wan, one, two) = pair().await;
    standby(&one, &two).await;
    let mut calls = JoinSet::new();
    wan.blackout(true);
    ask_all(&mut calls, &one);
    one.state("dc2", Some(GatewayState::Unreachable), TEST_TIMEOUT)
        .await;
    ask_all(&mut calls, &one);
    for (reason, text) in calls.join_all().await {
        assert_eq!(reason, Reason::Unreachable, "{text}");
        assert!(
            text.starts_with("Remote DC has no server currently reachable: no link to dc2 for "),
            "{text}"
        );
    }
    assert_eq!(
        send_request(&one.channel(), GET, "dc2", "x")
            .await
            .unwrap_err()
            .0,
        Reason::Unreachable
    );
}
