//! A federation that is too large for links between all of its datacenters.

use std::time::{Duration, Instant};

use causeway_gateway_testkit::hub::{Hub, SPOKES, gateways_of};
use causeway_gateway_testkit::support::*;
use causeway_proto::federation::v1::directory_client::DirectoryClient;
use causeway_proto::federation::v1::{ExamineRequest, GatewayState, GatewayStatus};
use causeway_proto::meta::BACKGROUND;
use causeway_proto::rejection::Reason;
use causeway_testkit::disturbance::assert_timely;

const DATACENTERS: usize = 24;

/// Starts a hub, `dc0`, and datacenters that know only its address.
async fn start() -> (Federation, Vec<TestDatacenter>) {
    let names: Vec<String> = (0..DATACENTERS).map(|n| format!("dc{n}")).collect();
    let federation = Federation::new(&names.iter().map(String::as_str).collect::<Vec<_>>());
    let mut all = vec![federation.datacenter("dc0").start().await];
    for name in &names[1..] {
        let plan = federation.datacenter(name).dials(&[all[0].addr()]);
        all.push(plan.outbound_only().start().await);
    }
    for datacenter in &all {
        all_linked(datacenter, DATACENTERS - 1).await;
    }
    (federation, all)
}

fn others(at: &TestDatacenter) -> Vec<GatewayStatus> {
    let statuses = at.gateway().statuses().borrow().to_vec();
    statuses.into_iter().filter(|s| !s.local).collect()
}

fn name(status: &GatewayStatus) -> String {
    status.record.as_ref().unwrap().datacenter.clone()
}

fn links(at: &TestDatacenter) -> usize {
    others(at).iter().map(|status| status.links.len()).sum()
}

/// The results of the doctor's checks of one datacenter's clock, at this end.
async fn clock_results(at: &TestDatacenter, requested: &str, subject: &str) -> Vec<String> {
    let request = ExamineRequest {
        datacenter: requested.to_owned(),
    };
    let reply = DirectoryClient::new(at.channel()).examine(request).await;
    let findings = reply.unwrap().into_inner().findings.into_iter();
    findings
        .filter(|finding| finding.check == "clock" && finding.subject == subject)
        .map(|finding| finding.result)
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_spoke_has_one_link_and_reaches_all_others() {
    let _machine = exclusive_machine();
    let (_federation, mut all) = start().await;
    // The first ones began in a small federation, with standbys and relayed links.
    until("one link each", || {
        all[1..].iter().all(|spoke| links(spoke) == 1)
    })
    .await;
    for spoke in &all[1..] {
        all_linked(spoke, DATACENTERS - 1).await;
    }
    assert_eq!(all[1].path("dc2"), "relay via dc0, when asked for");

    let hub = all.remove(0).kill().await;
    all[0]
        .state("dc2", Some(GatewayState::Unreachable), TEST_TIMEOUT)
        .await;
    all.insert(0, hub.start().await);
    for spoke in &all[1..] {
        all_linked(spoke, DATACENTERS - 1).await;
        let relayed = others(spoke).into_iter().filter(|s| name(s) != "dc0");
        assert_eq!(
            relayed.flat_map(|s| s.links).count(),
            0,
            "after the hub's restart"
        );
    }

    let mut replication = request(GET, "dc0", "x");
    replication.headers_mut().insert(BACKGROUND, 1.into());
    let response = all[6].channel().call(replication).await.unwrap();
    assert_eq!(read(response).await.unwrap().0, "dc0");

    let (by, _) = send_request(&all[1].channel(), GET, "dc2", "x")
        .await
        .unwrap();
    assert_eq!(by, "dc2");
    until("standbys on the way", || {
        all[1].is_up("gw-dc0", "tcp") && all[2].is_up("gw-dc0", "tcp")
    })
    .await;

    assert_eq!(clock_results(&all[3], "", "dc4").await, ["SKIP"]);
    assert_eq!(clock_results(&all[3], "dc4", "dc4").await, ["PASS"]);

    all.remove(5).kill().await;
    all[1]
        .state("dc5", Some(GatewayState::Unreachable), TEST_TIMEOUT)
        .await;
    // On a busy machine TCP may win a dial. A standby would stay for five minutes.
    let is_idle = until("one link", || links(&all[5]) == 1);
    let outcome = tokio::time::timeout(TEST_TIMEOUT / 2, is_idle).await;
    outcome.expect("replication opened a standby");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_call_waits_for_a_direct_dial_if_nobody_relays() {
    let _machine = exclusive_machine();
    let names: Vec<String> = (0..DATACENTERS).map(|n| format!("dc{n}")).collect();
    let federation = Federation::new(&names.iter().map(String::as_str).collect::<Vec<_>>());
    let plan = |name: &str| federation.datacenter(name).with(|c| c.relay = false);
    let mut all = vec![plan("dc0").start().await];
    for name in &names[1..DATACENTERS - 1] {
        all.push(plan(name).dials(&[all[0].addr()]).start().await);
    }
    let know_all = |at: &TestDatacenter| others(at).len() == DATACENTERS - 2;
    until("all know each other", || all.iter().all(know_all)).await;
    // The last one never was in a full mesh, and dials only a few of the others at a time. It
    // does not listen, because all others would dial it at once when they find no path to it.
    let caller = plan(&names[DATACENTERS - 1])
        .dials(&[all[0].addr()])
        .outbound_only()
        .start()
        .await;
    until("a standing link", || {
        let known = others(&caller);
        let is_standing = |s: &GatewayStatus| name(s) != "dc0" && s.state() == GatewayState::Linked;
        known.len() == DATACENTERS - 1 && known.iter().any(is_standing)
    })
    .await;
    let mut unlinked = others(&caller).into_iter().filter(|s| s.links.is_empty());
    let [alive, dead] = [(); 2].map(|()| name(&unlinked.next().unwrap()));

    let answer = send_request(&caller.channel(), GET, &alive, "x").await;
    assert_eq!(answer.unwrap().0, alive);

    let position = names.iter().position(|name| *name == dead).unwrap();
    all.remove(position).kill().await;
    let channel = caller.channel();
    let answer = tokio::time::timeout(TEST_TIMEOUT, send_request(&channel, GET, &dead, "x")).await;
    assert_eq!(answer.unwrap().unwrap_err().0, Reason::Unreachable);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_gateways_of_a_hub_share_its_spokes_and_stand_in_for_each_other() {
    let _machine = exclusive_machine();
    let mut hub = Hub::start(4, Duration::ZERO).await;
    let (one, other) = hub
        .spokes_apart()
        .expect("all spokes chose the same gateways");
    answered(&hub.spokes[one], SPOKES[other]).await;
    for gateway in &hub.gateways {
        all_linked(gateway, SPOKES.len()).await;
        answered(gateway, SPOKES[one]).await;
    }

    let lost = gateways_of(&hub.spokes[other]);
    for gateway in &lost {
        hub.kill(gateway).await;
    }
    until("every spoke has links to the two that are left", || {
        let mut chosen = hub.spokes.iter().map(gateways_of);
        chosen.all(|chosen| chosen.len() == 2 && chosen.is_disjoint(&lost))
    })
    .await;
    answered(&hub.spokes[one], SPOKES[other]).await;
}

#[test]
fn first_calls_wait_while_idle_links_change_to_tcp() {
    repeat_if_stalled(async || {
        let _machine = exclusive_machine();
        let hub = Hub::start(1, Duration::ZERO).await;
        let started = Instant::now();
        hub.wans[0].block_udp(true);
        let calls = [(15, APPLY), (16, APPLY), (17, GET)].map(async |(caller, method)| {
            let channel = hub.spokes[caller].channel();
            let answer = send_request(&channel, method, SPOKES[caller + 3], "x").await;
            println!("{method} took {:?}", started.elapsed());
            // The change takes half of the time that a call waits, so even a short stall matters.
            let was_disturbed = longest_stall(started) > Duration::from_millis(100);
            assert_timely(answer.is_ok(), was_disturbed, format_args!("{answer:?}"));
        });
        futures::future::join_all(calls).await;
    });
}
