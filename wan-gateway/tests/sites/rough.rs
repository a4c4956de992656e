//! Permanently bad networks: loss, high latency, little bandwidth, flapping neighbours. No call
//! fails. `benches/outages` measures latencies.

use causeway_gateway_testkit::load::{ms, watch_time};
use causeway_gateway_testkit::scenes;

#[tokio::test(flavor = "multi_thread")]
async fn a_satellite_link_holds() {
    scenes::satellite(watch_time(20)).await.assert_no_failures();
}

#[tokio::test(flavor = "multi_thread")]
async fn loss_fails_no_call() {
    let (little, much) = tokio::join!(
        scenes::loss(50, 50 << 10, ms(8000)),
        scenes::loss(10, 400 << 10, ms(8000))
    );
    little.assert_no_failures();
    much.assert_no_failures();
}

#[tokio::test(flavor = "multi_thread")]
async fn large_transfers_fail_no_small_call() {
    scenes::beside_transfers(ms(4000))
        .await
        .assert_no_failures();
}

/// The source address changes during calls, finally to another port of the same host.
#[tokio::test(flavor = "multi_thread")]
#[cfg(target_os = "linux")]
async fn a_new_address_of_the_dialling_datacenter_fails_no_call() {
    scenes::addresses_change(4).await.assert_no_failures();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_datacenter_that_comes_and_goes_fails_no_call_of_the_others() {
    for figures in scenes::flapping(4, 2).await {
        figures.assert_no_failures();
    }
}
