//! Permanently bad networks: loss, high latency, little bandwidth, flapping neighbours. No call fails. `benches/outages` measures
//! latencies.

use causeway_gateway_testkit::load::{ms, watch_time};
use causeway_gateway_testkit::scenes;

#[tokio::test(flavor = "multi_thread")]
async fn s6_a_satellite_link_holds() {
    scenes::satellite(watch_time(20)).await.assert_no_failures();
}

#[tokio::test(flavor = "multi_thread")]
async fn s7_loss_fails_no_call() {
    let (little, much) = tokio::join!(scenes::loss(50, 50 << 10, ms(8000)), scenes::loss(10, 400 << 10, ms(8000)));
    little.assert_no_failures();
    much.assert_no_failures();
}

#[tokio::test(flavor = "multi_thread")]
async fn s7_large_transfers_fail_no_small_call() {
    scenes::beside_transfers(ms(4000)).await.assert_no_failures();
}

/// The source address changes during calls, finally to another port of the same host.
#[tokio::test(flavor = "multi_thread")]
#[cfg(target_os = "linux")]
async fn s2_a_new_address_of_the_dialling_site_fails_no_call() {
    scenes::addresses_change(4).await.assert_no_failures();
}

#[tokio::test(flavor = "multi_thread")]
async fn t5_a_site_that_comes_and_goes_fails_no_call_of_the_others() {
    for figures in scenes::flapping(4, 2).await {
        figures.assert_no_failures();
    }
}
