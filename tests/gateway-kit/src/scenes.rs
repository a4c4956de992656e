//! Scenes of a failing network between two datacenters, with calls both ways. Each returns the
//! outcome of the calls. Tests assert what must hold at any speed; `benches/outages` prints
//! latencies beside the goals.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use causeway_proto::federation::v1::GatewayState;
use http_body_util::BodyExt;
use tokio_util::sync::CancellationToken;

use crate::load::*;
use crate::support::*;
use crate::wan::Wan;

/// Lets the scene go on for this time.
pub async fn pass(time: Duration) {
    tokio::time::sleep(time).await;
}

/// The NAT in front of dc1 loses its mapping repeatedly. The link survives.
pub async fn nat_forgets(times: usize) -> Figures {
    let (_federation, wan, one, two) = pair_over_quic().await;
    let links = wan.handshakes();
    let load = Load::start(both(&one, &two), ms(20));
    for _ in 0..times {
        pass(ms(700)).await;
        wan.rebind();
    }
    pass(ms(700)).await;
    let figures = load.end().await;
    figures.assert_same_link(&wan, links);
    figures
}

/// The source address of dc1 changes repeatedly, finally to another port of the same host. The link
/// survives.
#[cfg(target_os = "linux")]
pub async fn addresses_change(times: u8) -> Figures {
    let (_federation, wan, one, two) = pair().await;
    standby(&one, &two).await;
    let links = wan.handshakes();
    let load = Load::start(both(&one, &two), ms(20));
    for turn in 0..times {
        pass(ms(700)).await;
        wan.set_source([127, 0, 0, 2 + turn % 3].into());
    }
    pass(ms(1000)).await;
    let figures = load.end().await;
    figures.assert_same_link(&wan, links);
    figures
}

/// The network drops everything for three seconds. Gateways notice it, and a view continues over
/// the same connection.
pub async fn blackout() -> Figures {
    let (_federation, wan, one, two) = pair().await;
    let mut view = two
        .channel()
        .call(request(SUBSCRIBE, "dc1", ""))
        .await
        .unwrap()
        .into_body();
    assert!(view.frame().await.unwrap().unwrap().is_data());
    let load = Load::start(both(&one, &two), ms(20));
    pass(ms(500)).await;
    wan.blackout(true);
    let light = async {
        pass(ms(3000)).await;
        wan.blackout(false);
    };
    tokio::join!(
        one.state("dc2", Some(GatewayState::Unreachable), TEST_TIMEOUT),
        light
    );
    one.linked("dc2").await;
    pass(ms(1500)).await;

    let figures = load.end().await;
    // Numbers from the far end's buffers come first.
    for _ in 0..50 {
        let frame = tokio::time::timeout(TEST_TIMEOUT, view.frame())
            .await
            .expect("the view hangs");
        assert!(
            frame.expect("the view ended").unwrap().is_data(),
            "the view broke"
        );
    }
    figures
}

/// UDP is blocked during calls, which continue over the standby TCP link. Also returns how long the
/// failover took.
pub async fn udp_dies() -> (Figures, Duration) {
    let (_federation, wan, one, two) = pair().await;
    standby(&one, &two).await;
    let load = Load::start(both(&one, &two), ms(20));
    pass(ms(500)).await;
    wan.block_udp(true);
    let dead = Instant::now();
    until("TCP", || one.path("dc2") == "tcp").await;
    let noticed = dead.elapsed();
    pass(ms(1000)).await;
    (load.end().await, noticed)
}

/// Satellite link with a round trip of 1 s and 7 % loss each way. The link survives.
pub async fn satellite(time: Duration) -> Figures {
    let (_federation, wan, one, two) = pair_over_quic().await;
    wan.delay(ms(500), Duration::ZERO);
    wan.loss(70);
    pass(ms(3000)).await;
    let links = wan.handshakes();
    let load = Load::start(both(&one, &two), ms(100));
    pass(time).await;
    let figures = load.end().await;
    figures.assert_same_link(&wan, links);
    figures
}

/// Loss per thousand packets each way, at this rate in bytes per second.
pub async fn loss(per_thousand: u32, rate: u64, time: Duration) -> Figures {
    let (_federation, wan, one, two) = pair().await;
    wan.loss(per_thousand);
    wan.rate(Some(rate));
    let load = Load::start(both(&one, &two), ms(20));
    pass(time).await;
    load.end().await
}

/// Small calls during transfers of 1 MB both ways, at 1 % loss and 50 Mbit/s.
pub async fn beside_transfers(time: Duration) -> Figures {
    let (_federation, wan, one, two) = pair().await;
    wan.loss(10);
    wan.rate(Some(50_000_000 / 8));
    let stop = CancellationToken::new();
    let channel = one.channel();
    let stopped = stop.clone();
    let bulk = tokio::spawn(async move {
        while !stopped.is_cancelled() {
            send_request(&channel, GET, "dc2", vec![7; 1 << 20])
                .await
                .unwrap();
        }
    });
    let load = Load::start(both(&one, &two), ms(20));
    pass(time).await;
    stop.cancel();
    let figures = load.end().await;
    bulk.await.unwrap();
    figures
}

/// One of two gateways of dc2 is killed while both take calls.
pub async fn gateway_killed() -> Figures {
    let federation = Federation::new(&["dc1", "dc2"]);
    let mut far = Vec::new();
    for name in ["a", "b"] {
        let datacenter = federation
            .datacenter("dc2")
            .with(|c| c.node_name = name.into())
            .with(|c| c.advertise = vec!["127.0.0.1:1".into()])
            .start()
            .await;
        let wan = Wan::to(datacenter.addr()).await;
        wan.delay(RTT / 2, Duration::ZERO);
        far.push((datacenter, wan));
    }

    let one = federation
        .datacenter("dc1")
        .outbound_only()
        .dials(&[far[0].1.addr, far[1].1.addr])
        .start()
        .await;
    for (datacenter, _) in &far {
        standby(&one, datacenter).await;
    }
    let load = Load::start(vec![(one.channel(), "dc2")], ms(10));
    until("calls at both", || {
        far.iter()
            .all(|(datacenter, _)| datacenter.toy.begun.load(Ordering::SeqCst) > 20)
    })
    .await;
    let (dies, _wan) = far.pop().unwrap();
    dies.kill().await;
    pass(ms(2500)).await;
    load.end().await
}

/// A hub with `count` datacenters. Measures calls between the hub and the first one while all is
/// quiet, and while the last one is killed and restarted `times` times, a second each.
pub async fn flapping(count: usize, times: usize) -> [Figures; 2] {
    let names: Vec<String> = (0..=count).map(|n| format!("dc{n}")).collect();
    let federation = Federation::new(&names.iter().map(String::as_str).collect::<Vec<_>>());
    let hub = federation
        .datacenter("dc0")
        .with(|c| c.advertise = vec!["127.0.0.1:1".into()])
        .start()
        .await;
    let mut datacenters = Vec::new();
    for name in &names[1..] {
        let datacenter = federation
            .datacenter(name)
            .outbound_only()
            .dials(&[hub.addr()])
            .start()
            .await;
        datacenter.linked("dc0").await;
        datacenters.push(datacenter);
    }

    let mut flaps = datacenters.pop().unwrap();
    let load = || {
        Load::start(
            vec![(hub.channel(), "dc1"), (datacenters[0].channel(), "dc0")],
            ms(10),
        )
    };
    let quiet = load();
    pass(ms(2000) * u32::try_from(times).unwrap()).await;
    let quiet = quiet.end().await;
    let beside = load();
    for _ in 0..times {
        let plan = flaps.kill().await;
        pass(ms(1000)).await;
        flaps = plan.start().await;
        pass(ms(1000)).await;
    }
    [quiet, beside.end().await]
}
