//! Datacenters that are linked through others.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Instant;

use causeway_gateway_testkit::load::ms;
use causeway_gateway_testkit::support::*;
use causeway_gateway_testkit::wan::Wan;
use causeway_proto::federation::v1::{Candidate, GatewayState, GatewayStatus};

fn status(dc: &TestDatacenter, datacenter: &str) -> GatewayStatus {
    let datacenters = dc.gateway().statuses().borrow().clone();
    let found = datacenters.iter().find(|s| {
        s.record
            .as_ref()
            .is_some_and(|s| s.datacenter == datacenter)
    });
    found.cloned().unwrap_or_default()
}

/// Waits until the condition holds for the status of a datacenter.
async fn shows(
    dc: &TestDatacenter,
    datacenter: &str,
    what: &str,
    so: impl Fn(&GatewayStatus) -> bool,
) {
    let own = &dc.plan.config.datacenter;
    let end = Instant::now() + TEST_TIMEOUT;
    loop {
        let status = status(dc, datacenter);
        if so(&status) {
            return;
        }
        assert!(
            Instant::now() < end,
            "{own}, {datacenter}: not within {TEST_TIMEOUT:?}: {what}; {status:#?}"
        );
        tokio::time::sleep(ms(5)).await;
    }
}

/// Waits until a datacenter is linked by this path.
async fn path(dc: &TestDatacenter, datacenter: &str, expected: &str) {
    shows(dc, datacenter, expected, |s| {
        s.path == expected && s.state() == GatewayState::Linked
    })
    .await;
}

/// Waits until calls take the path through this neighbour, with this number of links.
async fn way(dc: &TestDatacenter, datacenter: &str, via: &str, links: u32) {
    let what = format!("{links} links by {via}");
    let chosen = |c: &Candidate| c.chosen && c.via == via && c.links == links;
    shows(dc, datacenter, &what, |s| {
        s.candidates.first().is_some_and(chosen)
    })
    .await;
}

async fn asks(dc: &TestDatacenter, datacenter: &str) {
    let answer = send_request(&dc.channel(), GET, datacenter, "x").await;
    assert_eq!(
        answer.map(|(by, body)| (by, body.to_vec())),
        Ok((datacenter.to_owned(), b"x".to_vec()))
    );
}

/// A datacenter that only dials out to these addresses.
async fn spoke(federation: &Federation, datacenter: &str, peers: &[SocketAddr]) -> TestDatacenter {
    federation
        .datacenter(datacenter)
        .outbound_only()
        .dials(peers)
        .start()
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn two_spokes_are_linked_through_their_hub() {
    let federation = Federation::new(&["dc1", "dc2", "dc3"]);
    let two = federation.datacenter("dc2").start().await;
    let one = spoke(&federation, "dc1", &[two.addr()]).await;
    let three = spoke(&federation, "dc3", &[two.addr()]).await;
    path(&one, "dc3", "relay via dc2").await;
    path(&three, "dc1", "relay via dc2").await;
    asks(&one, "dc3").await;
    asks(&three, "dc1").await;

    // Servers see the certificate of the caller, not that of the relaying datacenter.
    assert!(gateway_of(&three.toy, "dc1") && gateway_of(&one.toy, "dc3"));
    assert_eq!(
        two.toy.begun.load(Ordering::SeqCst),
        0,
        "the hub's servers see none of it"
    );

    // Gossip does not list relayed links as edges. Links take a moment to be gossiped.
    for datacenter in [&one, &two, &three] {
        for dc in ["dc1", "dc3"] {
            let neighbours = |s: &GatewayStatus| {
                s.record
                    .as_ref()
                    .is_some_and(|datacenter| datacenter.neighbours == ["dc2"])
            };
            shows(
                datacenter,
                dc,
                "dc2 is its neighbour, and no other",
                neighbours,
            )
            .await;
        }
    }

    way(&one, "dc3", "dc2", 2).await;
    let direct = |c: &Candidate| c.path == "direct" && !c.chosen && c.reason.contains("no address");
    shows(&one, "dc3", "why it is not dialled", |s| {
        s.candidates.iter().any(direct)
    })
    .await;

    // A link that the other end made serves calls of this end, too, also large ones.
    let large = vec![7_u8; 3 << 20];
    let answer = send_request(&one.channel(), GET, "dc3", large.clone())
        .await
        .unwrap();
    assert!(answer.1 == large);
}

/// A path through two relaying datacenters. Gateways can dial their neighbours only.
#[tokio::test(flavor = "multi_thread")]
async fn a_line_of_four() {
    let federation = Federation::new(&["dc1", "dc2", "dc3", "dc4"]);
    let nowhere = |c: &mut causeway_gateway::Config| c.advertise = vec!["127.0.0.1:9".into()];
    let two = federation.datacenter("dc2").with(nowhere).start().await;
    let three = federation
        .datacenter("dc3")
        .with(nowhere)
        .dials(&[two.addr()])
        .start()
        .await;
    let one = spoke(&federation, "dc1", &[two.addr()]).await;
    let four = spoke(&federation, "dc4", &[three.addr()]).await;
    let datacenters = [&one, &two, &three, &four];
    for (i, from) in datacenters.into_iter().enumerate() {
        for (j, to) in datacenters.into_iter().enumerate().filter(|(j, _)| *j != i) {
            let dc = &to.plan.config.datacenter;
            from.linked(dc).await;
            // A relayed link is made on demand, and the first dial may fail.
            answered(from, dc).await;
            let relayed = i.abs_diff(j) > 1;
            let what = if relayed { "relayed" } else { "direct" };
            shows(from, dc, what, |s| {
                !s.path.is_empty() && s.path.starts_with("relay") == relayed
            })
            .await;
        }
    }

    way(&one, "dc4", "dc2", 3).await;
    answered(&one, "dc4").await;
    assert!(gateway_of(&four.toy, "dc1"), "who asks is the real one");
}

/// Two paths from dc1 to dc3, through dc2 and dc4. The one through dc2 is shorter.
struct Ring {
    one: TestDatacenter,
    two: TestDatacenter,
    three: TestDatacenter,
    _four: TestDatacenter,
    by_two: Wan,
    _by_four: Wan,
}

impl Ring {
    async fn new() -> Self {
        let federation = Federation::new(&["dc1", "dc2", "dc3", "dc4"]);
        // The announced addresses do not answer, so that all traffic crosses the emulated networks.
        let nowhere = |c: &mut causeway_gateway::Config| c.advertise = vec!["127.0.0.1:9".into()];
        let two = federation.datacenter("dc2").with(nowhere).start().await;
        let four = federation.datacenter("dc4").with(nowhere).start().await;
        let by_two = Wan::to(two.addr()).await;
        let by_four = Wan::to(four.addr()).await;
        by_two.delay(ms(5), ms(0));
        by_four.delay(ms(40), ms(0));
        let one = spoke(&federation, "dc1", &[by_two.addr, by_four.addr]).await;
        let three = spoke(&federation, "dc3", &[two.addr(), four.addr()]).await;
        path(&one, "dc3", "relay via dc2").await;
        path(&three, "dc1", "relay via dc2").await;
        Self {
            one,
            two,
            three,
            _four: four,
            by_two,
            _by_four: by_four,
        }
    }
}

/// The relaying datacenter is killed: the other path takes over, and a read in flight is retried
/// over it.
#[tokio::test(flavor = "multi_thread")]
async fn a_dead_middle_is_gone_around() {
    let Ring {
        one,
        two,
        three,
        _four,
        by_two,
        _by_four,
    } = Ring::new().await;
    asks(&one, "dc3").await;
    let channel = one.channel();
    let in_flight = tokio::spawn(async move { send_request(&channel, NEVER, "dc3", "").await });
    until("the call at dc3", || {
        three.toy.begun.load(Ordering::SeqCst) >= 2
    })
    .await;
    two.kill().await;
    drop(by_two);
    path(&one, "dc3", "relay via dc4").await;
    until("the call at dc3 again", || {
        three.toy.begun.load(Ordering::SeqCst) >= 3
    })
    .await;
    in_flight.abort();
    asks(&one, "dc3").await;
    path(&three, "dc1", "relay via dc4").await;
    asks(&three, "dc1").await;
}

/// The shorter path becomes the longer one: calls move over, and none fails.
#[tokio::test(flavor = "multi_thread")]
async fn a_path_that_becomes_dear_is_left() {
    // Runs alone, as other tests would distort the measured round trips.
    let _machine = exclusive_machine();
    let Ring {
        one,
        two: _two,
        three: _three,
        _four,
        by_two,
        _by_four,
    } = Ring::new().await;
    asks(&one, "dc3").await;
    let channel = one.channel();
    by_two.delay(ms(600), ms(0));
    let end = Instant::now() + TEST_TIMEOUT;
    while status(&one, "dc3").path != "relay via dc4" {
        send_request(&channel, GET, "dc3", "x").await.unwrap();
        assert!(
            Instant::now() < end,
            "not re-routed: {:#?}",
            status(&one, "dc3")
        );
    }
    // The old path is no longer chosen, and its status says why.
    way(&one, "dc3", "dc4", 2).await;
    let left = |c: &Candidate| c.via == "dc2" && !c.chosen && !c.reason.is_empty();
    shows(&one, "dc3", "why it is not by dc2", |s| {
        s.candidates.iter().any(left)
    })
    .await;
}
