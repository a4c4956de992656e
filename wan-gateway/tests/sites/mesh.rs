//! Several datacenters with several gateways.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use causeway_gateway_testkit::support::*;
use causeway_proto::catalog::SummaryReply;
use causeway_proto::federation::v1::directory_client::DirectoryClient;
use causeway_proto::federation::v1::{DirectoryRequest, GatewayState, GatewayStatus};
use causeway_proto::member::{Member, MemberStatus};

#[tokio::test(flavor = "multi_thread")]
async fn datacenters_that_cannot_be_dialled_are_known_and_unreachable_to_each_other() {
    let federation = Federation::new(&["dc1", "dc2", "dc3"]);
    // The datacenter in the middle does not relay either.
    let two = federation
        .datacenter("dc2")
        .with(|c| c.relay = false)
        .start()
        .await;
    let one = federation
        .datacenter("dc1")
        .outbound_only()
        .dials(&[two.addr()])
        .start()
        .await;
    let three = federation
        .datacenter("dc3")
        .outbound_only()
        .dials(&[two.addr()])
        .start()
        .await;
    one.linked("dc2").await;
    one.state("dc3", Some(GatewayState::Unreachable), TEST_TIMEOUT)
        .await;
    two.linked("dc3").await;
    assert_eq!(
        send_request(&two.channel(), GET, "dc3", "x")
            .await
            .unwrap()
            .0,
        "dc3"
    );
    let refusal = send_request(&one.channel(), GET, "dc3", "x")
        .await
        .unwrap_err();
    assert!(
        refusal
            .1
            .starts_with("Remote DC has no server currently reachable"),
        "{}",
        refusal.1
    );
    drop(three);
}

#[tokio::test(flavor = "multi_thread")]
async fn addresses_survive_a_restart() {
    let federation = Federation::new(&["dc1", "dc2"]);
    let dir = Dir::new();
    let two = federation.datacenter("dc2").start().await;
    let one = federation
        .datacenter("dc1")
        .dials(&[two.addr()])
        .with(|c| c.data_dir = Some(dir.0.clone()))
        .start()
        .await;
    one.linked("dc2").await;
    wait_for_saved_address(&dir.0, two.addr()).await;
    let mut plan = one.kill().await;
    plan.config.peers.clear();
    let one = plan.start().await;
    one.linked("dc2").await;
    assert_eq!(
        send_request(&one.channel(), GET, "dc2", "x")
            .await
            .unwrap()
            .0,
        "dc2"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_under_way_is_answered_by_the_other_gateway_when_one_dies() {
    let federation = Federation::new(&["dc1", "dc2"]);
    let a = federation
        .datacenter("dc2")
        .with(|c| c.node_name = "a".into())
        .start()
        .await;
    let b = federation
        .datacenter("dc2")
        .with(|c| c.node_name = "b".into())
        .start()
        .await;
    let one = federation
        .datacenter("dc1")
        .dials(&[a.addr(), b.addr()])
        .start()
        .await;
    until("links to both", || {
        one.is_up("a", "quic") && one.is_up("b", "quic")
    })
    .await;
    // A call that never ends occupies one gateway. The stub servers show which.
    let channel = one.channel();
    let stuck = tokio::spawn(async move { send_request(&channel, NEVER, "dc2", "").await });
    until("the call arrives", || {
        a.toy.begun.load(Ordering::SeqCst) + b.toy.begun.load(Ordering::SeqCst) > 0
    })
    .await;
    let (dies, lives) = if a.toy.begun.load(Ordering::SeqCst) > 0 {
        (a, b)
    } else {
        (b, a)
    };
    dies.kill().await;
    until("the call is made again", || {
        lives.toy.begun.load(Ordering::SeqCst) > 0
    })
    .await;
    assert!(send_request(&one.channel(), GET, "dc2", "x").await.is_ok());
    stuck.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_are_told_and_the_directory_is_served() {
    let federation = Federation::new(&["dc1", "dc2"]);
    let two = federation.datacenter("dc2").start().await;
    let one = federation
        .datacenter("dc1")
        .dials(&[two.addr()])
        .start()
        .await;
    one.linked("dc2").await;
    let tags = BTreeMap::from([
        ("role".to_owned(), "consul".to_owned()),
        ("port".to_owned(), "8300".to_owned()),
    ]);
    let server = Member {
        name: "s1".into(),
        addr: "10.0.0.1:8301".parse().unwrap(),
        tags,
        status: MemberStatus::Alive,
    };
    two.members.send_replace(Arc::new(vec![server]));

    // Gateways announce servers only once these have allowed it by a summary.
    two.toy.catalog.send_replace(SummaryReply {
        index: 1,
        ..SummaryReply::default()
    });
    let mut datacenters = one.gateway().statuses();
    let reported = datacenters.wait_for(|datacenters| {
        datacenters
            .iter()
            .filter_map(|s| s.record.as_ref())
            .any(|s| s.servers.iter().any(|s| s.address == "10.0.0.1:8300"))
    });
    tokio::time::timeout(TEST_TIMEOUT, reported)
        .await
        .unwrap()
        .unwrap();

    let end = Instant::now() + TEST_TIMEOUT;
    loop {
        let reply = DirectoryClient::new(one.channel())
            .sites(DirectoryRequest::default())
            .await
            .unwrap()
            .into_inner();
        let name = |s: &GatewayStatus| (s.record.clone().unwrap_or_default().datacenter, s.local);
        let listed: Vec<_> = reply.gateways.iter().map(name).collect();
        assert_eq!(
            listed,
            [("dc1".to_owned(), true), ("dc2".to_owned(), false)]
        );
        // Measurements take some time, and become more precise.
        let remote = &reply.gateways[1];
        if remote.rtt_us > 0 && remote.path == "quic" && remote.clock_skew_ms.abs() < 1000 {
            break;
        }
        assert!(Instant::now() < end, "{remote:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn catalogs_are_told_through_the_middle() {
    // dc1 and dc3 only dial dc2, and are linked through it.
    let federation = Federation::new(&["dc1", "dc2", "dc3"]);
    let two = federation.datacenter("dc2").start().await;
    let one = federation
        .datacenter("dc1")
        .outbound_only()
        .dials(&[two.addr()])
        .start()
        .await;
    let three = federation
        .datacenter("dc3")
        .outbound_only()
        .dials(&[two.addr()])
        .start()
        .await;
    one.linked("dc3").await;
    let reported = |datacenter: &TestDatacenter, index: u64| {
        let datacenters = datacenter.gateway().statuses();
        let datacenters = datacenters.borrow();
        let datacenter = datacenters
            .iter()
            .filter_map(|s| s.record.as_ref())
            .find(|s| s.datacenter == "dc1");
        datacenter
            .and_then(|s| s.catalog)
            .is_some_and(|c| c.index == index && c.services == 3 && c.critical == 1)
    };
    for index in [7, 9] {
        let summary = SummaryReply {
            index,
            digest: index,
            services: 3,
            critical: 1,
            ..SummaryReply::default()
        };
        one.toy.catalog.send_replace(summary);
        until("dc3 knows", || {
            reported(&three, index) && reported(&one, index)
        })
        .await;
    }
}
