//! Permanently bad networks: loss, high latency, little bandwidth, flapping neighbours. No call
//! fails. `benches/outages` measures latencies.

use causeway_gateway_testkit::load::{ms, watch_time};
use causeway_gateway_testkit::scenes;
use causeway_gateway_testkit::support::repeat_if_stalled;

#[test]
fn a_satellite_link_holds() {
    repeat_if_stalled(async || {
        scenes::satellite(watch_time(20)).await.assert_no_failures();
    });
}

#[test]
fn loss_fails_no_call() {
    repeat_if_stalled(async || {
        let (little, much) = tokio::join!(
            scenes::loss(50, 50 << 10, ms(8000)),
            scenes::loss(10, 400 << 10, ms(8000))
        );
        little.assert_no_failures();
        much.assert_no_failures();
    });
}

#[test]
fn large_transfers_fail_no_small_call() {
    repeat_if_stalled(async || {
        scenes::beside_transfers(ms(4000))
            .await
            .assert_no_failures();
    });
}

/// The source address changes during calls, finally to another port of the same host.
#[test]
#[cfg(target_os = "linux")]
fn a_new_address_of_the_dialling_datacenter_fails_no_call() {
    repeat_if_stalled(async || {
        scenes::addresses_change(4).await.assert_no_failures();
    });
}

#[test]
fn a_datacenter_that_comes_and_goes_fails_no_call_of_the_others() {
    repeat_if_stalled(async || {
        for figures in scenes::flapping(4, 2).await {
            figures.assert_no_failures();
        }
    });
}
