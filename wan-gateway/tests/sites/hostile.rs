//! A misbehaving member of the federation: it has a valid certificate, and the other datacenters
//! must not be affected.

use std::time::{Duration, Instant};

use causeway_gateway_testkit::greedy::{is_counted, metrics};
use causeway_gateway_testkit::rogue::{
    EXAMINE, FLOWS, FRAME, REPORT, Rogue, Silent, eventually, record,
};
use causeway_gateway_testkit::support::*;
use causeway_proto::federation::v1::{
    Gateway, GatewayRecord, GatewayState, GatewayStatus, GossipFrame, Server,
};
use prost::Message;

use crate::limits::CallingPair;

/// Whether a gateway lists this datacenter.
fn knows(dc: &TestDatacenter, datacenter: &str) -> bool {
    dc.gateway()
        .statuses()
        .borrow()
        .iter()
        .filter_map(|s| s.record.as_ref())
        .any(|s| s.datacenter == datacenter)
}

/// Waits until a gateway has processed everything that the rogue sent so far. Frames are processed
/// in order.
async fn seen(rogue: &Rogue, by: &TestDatacenter) {
    let server = Server {
        name: "last".into(),
        address: String::new(),
    };
    rogue
        .send_records(vec![GatewayRecord {
            servers: vec![server.clone()],
            version: 99,
            ..rogue.record()
        }])
        .await;
    let is_told = |s: &GatewayStatus| {
        s.record
            .as_ref()
            .is_some_and(|datacenter| datacenter.servers.contains(&server))
    };
    eventually("the last record is known", || {
        by.gateway().statuses().borrow().iter().any(is_told)
    })
    .await;
}

/// Record with a server whose name has this many bytes.
fn with_long_name(record: GatewayRecord, bytes: usize) -> GatewayRecord {
    GatewayRecord {
        servers: vec![Server {
            name: "x".repeat(bytes),
            address: String::new(),
        }],
        ..record
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn records_and_frames_that_are_too_long_keep_nobody_apart() {
    let federation = Federation::new(&["dc1", "dc2", "dc3"]);
    let dir = Dir::new();
    let two = federation
        .datacenter("dc2")
        .with(|c| c.data_dir = Some(dir.0.clone()))
        .start()
        .await;
    let one = federation
        .datacenter("dc1")
        .outbound_only()
        .dials(&[two.addr()])
        .start()
        .await;
    one.linked("dc2").await;
    let rogue = Rogue::link(&federation, "dc3", &two).await;
    for name in ["a", "b"] {
        rogue
            .send_records(vec![with_long_name(record("dc3", name, 1), 3 << 20)])
            .await;
    }
    rogue.send_message(FRAME, &vec![0; 5 << 20]).await;
    seen(&rogue, &two).await;
    eventually("a frame that is too long ends no link", || {
        two.path("dc3") == "quic"
    })
    .await;
    drop(rogue);
    let two = two.kill().await.start().await;
    // Both ways, as a call over the link from before the restart may still fail.
    answered(&one, "dc2").await;
    answered(&two, "dc1").await;
}

/// Oversized records in the file of an older release do not prevent links, and are removed from the
/// file.
#[tokio::test(flavor = "multi_thread")]
async fn a_file_with_records_that_are_too_long_is_read_and_healed() {
    let federation = Federation::new(&["dc1", "dc2"]);
    let two = federation.datacenter("dc2").start().await;
    let dir = Dir::new();
    let gateway = Gateway {
        name: "gw-dc2".into(),
        addresses: vec![two.addr().to_string()],
    };
    let good = GatewayRecord {
        gateways: vec![gateway],
        ..record("dc2", "gw-dc2", 1)
    };
    let long = |name| with_long_name(record("dc3", name, 1), 9 << 20);
    let frame = GossipFrame {
        records: vec![long("a"), good, long("b")],
        ..GossipFrame::default()
    };
    let file = dir.0.join("wan-sites.pb");
    std::fs::write(&file, frame.encode_to_vec()).unwrap();
    let one = federation
        .datacenter("dc1")
        .with(|c| c.data_dir = Some(dir.0.clone()))
        .start()
        .await;
    one.linked("dc2").await;
    eventually("the file is healed", || {
        std::fs::metadata(&file).unwrap().len() < 64 << 10
    })
    .await;
    assert!(!knows(&one, "dc3"));
}

/// The rogue invents datacenters that are linked with it, and gateways of an existing datacenter.
#[tokio::test(flavor = "multi_thread")]
async fn datacenters_and_gateways_that_others_make_up_are_shown_nowhere() {
    let federation = Federation::new(&["dc1", "dc2", "dc3"]);
    let two = federation.datacenter("dc2").start().await;
    let one = federation
        .datacenter("dc1")
        .dials(&[two.addr()])
        .start()
        .await;
    two.linked("dc1").await;
    let rogue = Rogue::link(&federation, "dc3", &two).await;
    let linked = |record: GatewayRecord| GatewayRecord {
        neighbours: vec!["dc3".into()],
        ..record
    };
    let server = Server {
        name: "made-up".into(),
        address: String::new(),
    };
    let gateway = GatewayRecord {
        servers: vec![server],
        incarnation: 9,
        ..record("dc1", "made-up", 1)
    };
    let names = vec!["made-up".to_owned(), "dc2".to_owned()];
    rogue
        .send_records(vec![GatewayRecord {
            neighbours: names,
            version: 2,
            ..rogue.record()
        }])
        .await;
    rogue
        .send_records(vec![linked(record("made-up", "g", 1)), linked(gateway)])
        .await;
    seen(&rogue, &two).await;
    for datacenter in [&one, &two] {
        let listed = format!("{:?}", datacenter.gateway().statuses().borrow());
        assert!(
            !knows(datacenter, "made-up") && !listed.contains("name: \"made-up\""),
            "{listed}"
        );
        assert!(
            send_request(&datacenter.channel(), GET, "made-up", "x")
                .await
                .is_err()
        );
    }
    answered(&one, "dc2").await;
}

/// 256 invented gateways with ten addresses each, in one message.
#[tokio::test(flavor = "multi_thread")]
async fn made_up_gateways_are_dialled_a_few_at_a_time() {
    let federation = Federation::new(&["dc1", "dc2", "dc3"]);
    let two = federation.datacenter("dc2").start().await;
    let one = federation
        .datacenter("dc1")
        .dials(&[two.addr()])
        .start()
        .await;
    one.linked("dc2").await;
    let silent = Silent::start().await;
    let rogue = Rogue::link(&federation, "dc3", &two).await;
    let gateway = |record: u8, n: u8| Gateway {
        name: format!("g{record}-{n}"),
        addresses: (1..=10)
            .map(|host| format!("127.{}.{n}.{host}:{}", record + 1, silent.port))
            .collect(),
    };

    let records = (0..16).map(|r| GatewayRecord {
        gateways: (0..16).map(|n| gateway(r, n)).collect(),
        ..record("dc3", &format!("g{r}-0"), 1)
    });
    rogue.send_records(records.collect()).await;
    eventually("it is dialled", || {
        silent.dials().0 > 0 && silent.dials().1 > 0
    })
    .await;
    let started = Instant::now();
    tokio::time::sleep(Duration::from_secs(5)).await;

    // Upper bound: two gateways with two dials at a time to eight addresses each, twice in 1.5 s.
    let ((quic, tcp), time) = (silent.dials(), started.elapsed());
    println!("{quic} handshakes over QUIC and {tcp} connections over TCP in {time:?}");
    let max = 120 * usize::try_from(time.as_secs()).unwrap();
    assert!(quic < max && tcp < max, "{quic} {tcp}");
    assert!(send_request(&one.channel(), GET, "dc2", "x").await.is_ok());
}

/// The rogue announces addresses and asks for a connectivity check.
#[tokio::test(flavor = "multi_thread")]
async fn nobody_has_us_look_through_our_own_network() {
    let federation = Federation::new(&["dc2", "dc3"]);
    let two = federation.datacenter("dc2").start().await;
    let silent = Silent::start().await;
    let rogue = Rogue::link(&federation, "dc3", &two).await;

    // The rogue is linked from the first address. The second one stands for another machine in the
    // network of dc2.
    let addresses = ["127.0.0.1", "127.77.0.1"]
        .map(|ip| format!("{ip}:{}", silent.port))
        .to_vec();
    let gateways = vec![Gateway {
        name: rogue.gateway.clone(),
        addresses: addresses.clone(),
    }];
    rogue
        .send_records(vec![GatewayRecord {
            gateways,
            version: 2,
            ..rogue.record()
        }])
        .await;
    let reported = || {
        let datacenters = two.gateway().statuses().borrow().clone();
        datacenters.iter().any(|s| {
            s.record
                .as_ref()
                .is_some_and(|s| s.gateways.iter().any(|g| g.addresses == addresses))
        })
    };
    eventually("the addresses are known", reported).await;

    let question = |nonce: u64| [&[9][..], &nonce.to_le_bytes()].concat();
    rogue.send_message(EXAMINE, &question(1)).await;
    eventually("an answer", || !rogue.heard(REPORT).is_empty()).await;
    let answer = String::from_utf8_lossy(&rogue.heard(REPORT)[0]).into_owned();

    // The rogue dials dc2 itself, so dc2 does not have to reach it.
    assert!(
        answer.contains("SKIP") && answer.contains(&addresses[0]),
        "{answer:?}"
    );
    for word in [
        addresses[1].as_str(),
        "timed out",
        "answer",
        "refused",
        "firewall",
        "proxy",
    ] {
        assert!(!answer.contains(word), "{word}: {answer:?}");
    }

    // The limit of one check per minute holds across links.
    let other = Rogue::link(&federation, "dc3", &two).await;
    other.send_message(EXAMINE, &question(2)).await;
    eventually("a refusal", || !other.heard(REPORT).is_empty()).await;
    let answer = String::from_utf8_lossy(&other.heard(REPORT)[0]).into_owned();
    assert!(
        answer.contains("ask again in a minute") && !answer.contains(&addresses[0]),
        "{answer:?}"
    );
}

/// The rogue keeps requesting a connection for application flows, but cannot be dialled.
#[tokio::test(flavor = "multi_thread")]
async fn nobody_has_dials_wait_without_end() {
    metrics();
    let federation = Federation::new(&["dc1", "dc2", "nagging"]);
    let two = federation.datacenter("dc2").start().await;
    let one = federation
        .datacenter("dc1")
        .dials(&[two.addr()])
        .start()
        .await;
    one.linked("dc2").await;
    let rogue = Rogue::link(&federation, "nagging", &two).await;
    for _ in 0..64 {
        rogue.send_message(FLOWS, &[]).await;
    }
    eventually("that is counted", || is_counted("nagging", "dials")).await;
    answered(&one, "dc2").await;
}

/// The rogue names more datacenters than there is room for, and claims that one of them left.
#[tokio::test(flavor = "multi_thread")]
async fn nobody_speaks_for_another_datacenter() {
    metrics();
    let federation = Federation::new(&["dc1", "dc2", "talker", "dc4", "dc5"]);
    let two = federation.datacenter("dc2").start().await;
    let one = federation
        .datacenter("dc1")
        .outbound_only()
        .dials(&[two.addr()])
        .start()
        .await;
    let four = federation
        .datacenter("dc4")
        .outbound_only()
        .dials(&[two.addr()])
        .start()
        .await;
    one.linked("dc4").await;
    let rogue = Rogue::link(&federation, "talker", &two).await;
    let highest = GatewayRecord {
        left: true,
        incarnation: u64::MAX,
        ..record("dc4", "gw-dc4", u64::MAX)
    };
    rogue.send_records(vec![highest.clone()]).await;
    rogue
        .send_records(
            (0..=4096)
                .map(|n| record(&format!("made-up-{n}"), "g", 1))
                .collect(),
        )
        .await;
    eventually("there is no room for all", || {
        is_counted("talker", "gossip_records")
    })
    .await;

    // dc1 learns of a new datacenter through the flooded one.
    let five = federation
        .datacenter("dc5")
        .outbound_only()
        .dials(&[two.addr()])
        .start()
        .await;
    answered(&one, "dc5").await;

    // dc1 knows dc4 by gossip only, too.
    answered(&one, "dc4").await;
    // A plausible incarnation changes nothing either.
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap();
    let soon = u64::try_from(now.as_millis()).unwrap() + 60_000;
    rogue
        .send_records(vec![GatewayRecord {
            incarnation: soon,
            ..highest
        }])
        .await;
    let mut datacenters = one.gateway().statuses();
    let left = |s: &GatewayStatus| {
        s.record.as_ref().is_some_and(|s| s.datacenter == "dc4") && s.state() == GatewayState::Left
    };
    let gone = datacenters.wait_for(|datacenters| datacenters.iter().any(left));
    assert!(
        tokio::time::timeout(Duration::from_secs(2), gone)
            .await
            .is_err(),
        "dc4 is taken for one that left"
    );

    answered(&one, "dc4").await;
    drop((four, five));
}

/// All of the above and more in turn, while the other datacenters call each other.
#[tokio::test(flavor = "multi_thread")]
async fn others_under_load_are_answered_whatever_a_datacenter_says() {
    let federation = Federation::new(&["dc1", "dc2", "dc3"]);
    let two = federation.datacenter("dc2").start().await;
    let one = federation
        .datacenter("dc1")
        .dials(&[two.addr()])
        .start()
        .await;
    one.linked("dc2").await;
    two.linked("dc1").await;
    let silent = Silent::start().await;
    let others = CallingPair::ask_each_other(&one, &two);
    let rogue = Rogue::link(&federation, "dc3", &two).await;
    let dead = |n: u8| {
        let addresses = vec![format!("127.{n}.0.1:{}", silent.port)];
        GatewayRecord {
            gateways: vec![Gateway {
                name: format!("g{n}"),
                addresses,
            }],
            ..record("dc3", &format!("g{n}"), 1)
        }
    };

    for records in [
        vec![with_long_name(record("dc3", "long", 1), 3 << 20)],
        (1..=16).map(dead).collect(),
        (0..2000)
            .map(|n| record(&format!("made-up-{n}"), "g", 1))
            .collect(),
        vec![GatewayRecord {
            left: true,
            incarnation: u64::MAX,
            ..record("dc1", "gw-dc1", u64::MAX)
        }],
    ] {
        rogue.send_records(records).await;
        others.are_answered().await;
    }
    rogue.send_message(FRAME, &vec![0; 5 << 20]).await;
    rogue
        .send_message(EXAMINE, &[&[9][..], &1_u64.to_le_bytes()].concat())
        .await;
    eventually("it is told what is in the way", || {
        !rogue.heard(REPORT).is_empty()
    })
    .await;
    others.are_answered().await;
}

/// Three hundred datacenters that are all linked with each other and update their records all the
/// time.
#[tokio::test(flavor = "multi_thread")]
async fn calls_are_answered_beside_a_made_up_graph() {
    let federation = Federation::new(&["dc1", "dc2", "dc3"]);
    let two = federation.datacenter("dc2").start().await;
    let one = federation
        .datacenter("dc1")
        .dials(&[two.addr()])
        .start()
        .await;
    one.linked("dc2").await;
    two.linked("dc1").await;
    let mut rogue = Rogue::link(&federation, "dc3", &two).await;

    // As gateways do: the link may end by itself while the test gets no processor time.
    rogue.redial();
    let names: Vec<String> = (0..300).map(|n| format!("s{n}")).collect();
    let graph = |version| names.iter().map(move |name| (name, version));
    let mut took = Vec::new();

    for version in 1..=8 {
        let reported = graph(version).map(|(name, version)| GatewayRecord {
            neighbours: names.clone(),
            ..record(name, "g", version)
        });
        rogue.send_records(reported.collect()).await;
        for _ in 0..5 {
            took.push(answered(&one, "dc2").await);
        }
    }

    seen(&rogue, &two).await;
    assert!(!knows(&two, "s1"));
    took.sort();
    println!(
        "calls beside a graph of 300: p50 {:?}, worst {:?}",
        took[took.len() / 2],
        took[took.len() - 1]
    );
}
