//! Each name belongs to one datacenter.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use causeway_certs::signed_statement::sign_as_self;
use causeway_gateway::SharedState;
use causeway_gateway_testkit::rogue::{FRAME, Rogue, Silent, eventually, record};
use causeway_gateway_testkit::support::*;
use causeway_proto::federation::v1::{
    CertificateChain, GatewayRecord, GatewayStatus, GossipFrame, NameClaim, Server, SignedRecord,
};
use causeway_proto::frame;
use causeway_proto::member::{Member, MemberStatus, tag};
use causeway_proto::meta::DATACENTER;
use prost::Message;

/// A separate cluster that is called dc2, too, and dials one gateway.
async fn cluster(federation: &Federation, name: &str, dials: &TestDatacenter) -> TestDatacenter {
    let plan = federation
        .datacenter("dc2")
        .outbound_only()
        .dials(&[dials.addr()])
        .with(|c| c.node_name = name.to_owned());
    Plan {
        shared_state: Some(SharedState::memory()),
        ..plan
    }
    .start()
    .await
}

fn status(dc: &TestDatacenter, datacenter: &str) -> GatewayStatus {
    let datacenters = dc.gateway().statuses().borrow().clone();
    datacenters
        .iter()
        .find(|s| {
            s.record
                .as_ref()
                .is_some_and(|s| s.datacenter == datacenter)
        })
        .cloned()
        .unwrap_or_default()
}

/// Identity of the dc2 that a gateway knows.
fn identity(datacenter: &TestDatacenter) -> String {
    status(datacenter, "dc2")
        .record
        .unwrap_or_default()
        .identity
}

/// Waits until a gateway reports this about the name dc2, also among its warnings.
async fn says(datacenter: &TestDatacenter, words: &str) {
    let text = || {
        let status = status(datacenter, "dc2");
        status.name_taken.contains(words) && status.warnings.contains(&status.name_taken)
    };
    eventually(
        &format!("{} says {words:?}", datacenter.plan.config.node_name),
        text,
    )
    .await;
}

/// Two clusters with certificates for one name: the second is refused, and all gateways say why.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_datacenters_do_not_answer_to_one_name() {
    let federation = Federation::new(&["dc1", "dc2"]);
    let one = federation.datacenter("dc1").start().await;
    let first = cluster(&federation, "first", &one).await;
    eventually("the identity of dc2 is known", || {
        !identity(&one).is_empty()
    })
    .await;
    let second = cluster(&federation, "second", &one).await;
    says(&one, "the gateway second").await;
    says(&second, "dc1 refuses").await;
    says(
        &first,
        "another datacenter answers to the name dc2 of this one, as seen from dc1",
    )
    .await;

    let found = second.gateway().doctor(None).await.unwrap();
    let mut named = found
        .iter()
        .filter(|f| f.name == "name" && f.severity().result() == "FAIL");
    let words = "give one of the two datacenters another name, or stop it";
    assert!(
        named
            .any(|f| f.summary.ends_with("answers to the name dc2 there")
                && f.advice.contains(words)),
        "{found:?}"
    );

    // The first cluster stays linked.
    eventually("the first is linked", || first.path("dc1") == "quic").await;
    answered(&one, "dc2").await;

    // The gateway of the second cluster is never listed as one of the first, neither now nor after
    // its end.
    second.kill().await;
    eventually("the first has one gateway", || {
        let gateways = status(&one, "dc2").record.unwrap_or_default().gateways;
        gateways
            .iter()
            .map(|gateway| gateway.name.as_str())
            .eq(["first"])
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_is_no_clone_and_a_clone_takes_no_calls() {
    let federation = Federation::new(&["dc1", "dc2"]);
    let mut one = federation.datacenter("dc1").start().await;
    let plan = federation.datacenter("dc2").outbound_only();
    let mut original = plan.dials(&[one.addr()]).start().await;
    for _ in 0..3 {
        answered(&one, "dc2").await;
        original = original.kill().await.start().await;
    }
    answered(&one, "dc2").await;
    answered(&original, "dc1").await;
    for gateway in [&one, &original] {
        assert_eq!(status(gateway, "dc2").name_taken, "");
    }

    let clone = original.plan.start().await;
    says(&clone, "dc1 refuses this process as a clone").await;
    for restarted in ["nobody", "dc1", "the original"] {
        match restarted {
            "dc1" => one = one.kill().await.start().await,
            "the original" => original = original.kill().await.start().await,
            _ => {}
        }
        says(&original, "the gateway gw-dc2 has a clone").await;
        says(&one, "a gateway of dc2 has a clone").await;
        for _ in 0..20 {
            answered(&one, "dc2").await;
        }
        assert_eq!(clone.toy.begun.load(Ordering::SeqCst), 0, "{restarted}");
    }

    original.kill().await;
    answered(&one, "dc2").await;
    assert_ne!(clone.toy.begun.load(Ordering::SeqCst), 0);
}

/// A gateway may send a call right behind its greeting. If the greeting is refused, the call must
/// have no effect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_is_served_only_after_the_greeting_has_been_accepted() {
    let federation = Federation::new(&["dc1", "dc2"]);
    let one = federation.datacenter("dc1").start().await;
    let call_early = async || {
        let rogue = Rogue::dial(&federation, "dc2", &one).await;
        let mut head = http::HeaderMap::new();
        head.insert(DATACENTER, "dc1".parse().unwrap());
        let (mut send, recv) = rogue.conn().open_bi().await.unwrap();
        let head = frame::request_head(APPLY, &head).unwrap();
        send.write_all(&head).await.unwrap();
        send.finish().unwrap();
        (rogue, recv)
    };

    // The gateway closes the link for lack of a greeting.
    let (_silent, mut response) = call_early().await;
    assert!(response.read_to_end(1 << 16).await.is_err());
    assert_eq!(one.toy.begun.load(Ordering::SeqCst), 0);

    let (greeter, mut response) = call_early().await;
    greeter.send_records(vec![greeter.record()]).await;
    response.read_to_end(1 << 16).await.unwrap();
    assert_eq!(one.toy.begun.load(Ordering::SeqCst), 1);
}

/// Two clusters of one name are linked with different datacenters before these meet. A copied
/// cluster has the same names of gateways, too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_two_datacenters_that_are_linked_already_the_second_is_cut_off() {
    let federation = Federation::new(&["dc1", "dc2", "dc3", "dc4"]);
    // The gossiped addresses do not answer, so that dc2 is linked only where it is configured to
    // dial.
    let silent = Silent::start().await;
    let nowhere = vec![format!("127.0.0.1:{}", silent.port)];
    let apart = async |name| {
        federation
            .datacenter(name)
            .with(|c| c.advertise = nowhere.clone())
            .start()
            .await
    };
    let one = apart("dc1").await;
    let three = apart("dc3").await;
    let first = cluster(&federation, "gw-dc2", &one).await;
    eventually("dc1 knows the identity of the first", || {
        !identity(&one).is_empty()
    })
    .await;
    let second = cluster(&federation, "gw-dc2", &three).await;
    eventually("dc3 knows the identity of the second", || {
        !identity(&three).is_empty()
    })
    .await;
    // A gateway of the previous release has no identity: it stays linked whatever happens to the
    // others.
    let old = federation
        .datacenter("dc2")
        .outbound_only()
        .dials(&[three.addr()])
        .with(|c| c.node_name = "old".into());
    let old = old.start().await;
    old.linked("dc3").await;
    eventually("both are linked", || {
        first.path("dc1") == "quic" && second.path("dc3") == "quic"
    })
    .await;

    let four = federation
        .datacenter("dc4")
        .outbound_only()
        .dials(&[one.addr(), three.addr()])
        .start()
        .await;
    says(&three, "is refused while the other one is linked with dc1").await;
    says(&second, "dc3 refuses").await;
    // Other datacenters that met the second one may report it as well.
    says(
        &first,
        "another datacenter answers to the name dc2 of this one, as seen from dc",
    )
    .await;
    for datacenter in [&one, &four] {
        says(datacenter, "two datacenters answer to the name dc2").await;
    }
    // The name belongs to the first cluster everywhere, and the records of the second are dropped.
    for datacenter in [&one, &three, &four] {
        eventually("the name is the first one's", || {
            identity(datacenter) == identity(&first)
        })
        .await;
    }
    assert_ne!(identity(&second), identity(&first));
    eventually("these stay linked", || {
        first.path("dc1") == "quic" && old.path("dc3") == "quic"
    })
    .await;

    second.kill().await;
    let third = cluster(&federation, "third", &three).await;
    says(&three, "the gateway third").await;
    says(&third, "dc3 refuses").await;
}

/// Gateways of one datacenter are not linked with each other, and each may have met another cluster
/// first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateways_of_one_datacenter_agree_on_who_has_a_name() {
    let federation = Federation::new(&["dc1", "dc2"]);
    let shared_state = SharedState::memory();
    let gateway = async |name: &str| {
        let plan = federation
            .datacenter("dc1")
            .with(|c| c.node_name = name.to_owned());
        Plan {
            shared_state: Some(shared_state.clone()),
            ..plan
        }
        .start()
        .await
    };
    let a = gateway("a").await;
    let b = gateway("b").await;
    let first = cluster(&federation, "first", &a).await;
    eventually("a knows the identity of the first", || {
        !identity(&a).is_empty()
    })
    .await;

    let second = cluster(&federation, "second", &b).await;
    eventually("b knows the identity of the second", || {
        !identity(&b).is_empty()
    })
    .await;
    // Now each cluster learns of the other gateway of dc1, and dials it.
    let member = |datacenter: &TestDatacenter| Member {
        name: datacenter.plan.config.node_name.clone(),
        addr: datacenter.addr(),
        tags: [
            (tag::GATEWAY, datacenter.addr().port().to_string()),
            (tag::GATEWAY_WAN, datacenter.addr().to_string()),
        ]
        .map(|(name, value)| (name.to_owned(), value))
        .into(),
        status: MemberStatus::Alive,
    };
    let members = Arc::new(vec![member(&a), member(&b)]);
    for datacenter in [&a, &b] {
        datacenter.members.send_replace(Arc::clone(&members));
    }
    eventually("the name is the first one's at both", || {
        [&a, &b]
            .iter()
            .all(|datacenter| identity(datacenter) == identity(&first))
    })
    .await;
    says(&second, "dc1 refuses").await;
    answered(&b, "dc2").await;
    eventually("the first alone is linked", || {
        first.path("dc1") == "quic" && second.path("dc1").is_empty()
    })
    .await;
}

/// A third datacenter presents what the old cluster signed, and claims to be linked with it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_datacenter_that_was_built_anew_is_linked_whatever_others_kept_of_the_old_one() {
    let federation = Federation::new(&["dc1", "dc2", "dc3"]);
    let one = federation.datacenter("dc1").start().await;
    let liar = Rogue::link(&federation, "dc3", &one).await;
    let now = unix_time();
    let old = GatewayRecord {
        identity: "old".into(),
        until: now + 3600,
        ..record("dc2", "gone", 1)
    };
    // Signed half an hour ago, when the old cluster was still there.
    let name = GatewayRecord {
        until: now - 900,
        gateways: Vec::new(),
        ..old.clone()
    };
    let linked = GatewayRecord {
        neighbours: vec!["dc3".into()],
        ..old
    };
    tell(
        &federation,
        &liar,
        vec![linked, linked_with(&federation, &liar, 2, &name)],
    )
    .await;
    eventually("the old dc2 is known", || identity(&one) == "old").await;
    let new = cluster(&federation, "new", &one).await;
    says(&one, "the gateway new").await;
    // As no proof arrives that the old cluster is alive, the new one is accepted after some
    // refusals.
    answered(&one, "dc2").await;
    eventually("the new dc2 is linked", || new.path("dc1") == "quic").await;
}

/// By the clock of the first cluster its proof is a day old. It signs the challenge of dc1.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_datacenter_whose_clock_is_wrong_keeps_its_name() {
    let federation = Federation::new(&["dc1", "dc2", "dc3"]);
    let one = federation.datacenter("dc1").start().await;
    let second = cluster(&federation, "second", &one).await;
    eventually("dc1 knows the identity of the second", || {
        !identity(&one).is_empty()
    })
    .await;
    // The first cluster is linked with dc3.
    let three = Rogue::link(&federation, "dc3", &one).await;
    let first = GatewayRecord {
        identity: "first".into(),
        until: unix_time() + 3600,
        ..record("dc2", "first", 1)
    };
    let name = GatewayRecord {
        until: unix_time() - 86_400,
        gateways: Vec::new(),
        ..first.clone()
    };
    tell(
        &federation,
        &three,
        vec![first, linked_with(&federation, &three, 2, &name)],
    )
    .await;
    eventually("dc1 asks who is there", || question(&three) != 0).await;
    let name = GatewayRecord {
        answers: vec![question(&three)],
        ..name
    };
    tell(
        &federation,
        &three,
        vec![linked_with(&federation, &three, 3, &name)],
    )
    .await;
    says(&one, "the gateway second").await;
    says(&one, "is refused while the other one is linked with dc3").await;
    says(&second, "dc1 refuses").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whoever_has_a_disputed_name_signs_what_others_ask() {
    let federation = Federation::new(&["dc2", "dc3"]);
    let two = federation.datacenter("dc2");
    let two = Plan {
        shared_state: Some(SharedState::memory()),
        ..two
    }
    .start()
    .await;
    let three = Rogue::link(&federation, "dc3", &two).await;
    let asks = GatewayRecord {
        contested: vec!["dc2".into()],
        question: 77,
        version: 2,
        ..three.record()
    };
    tell(
        &federation,
        &three,
        vec![GatewayRecord {
            until: unix_time() + 3600,
            ..asks
        }],
    )
    .await;
    let answers = || {
        let names = three.frames().into_iter().filter_map(|frame| frame.name);
        names
            .filter_map(|name| GatewayRecord::decode(name.record.as_slice()).ok())
            .any(|name| name.answers == [77])
    };
    eventually("dc2 answers", answers).await;
}

/// The rogue disputes another name in each record. dc1 then reports both names steadily, instead of
/// changing its own record each time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disputes_that_change_all_the_time_are_told_of_once() {
    let federation = Federation::new(&["dc1", "dc2", "dc3", "dc4"]);
    let one = federation.datacenter("dc1").start().await;
    let mut others = Vec::new();
    for name in ["dc2", "dc4"] {
        let plan = federation
            .datacenter(name)
            .outbound_only()
            .dials(&[one.addr()]);
        others.push(
            Plan {
                shared_state: Some(SharedState::memory()),
                ..plan
            }
            .start()
            .await,
        );
        one.linked(name).await;
    }

    let liar = Rogue::link(&federation, "dc3", &one).await;
    for turn in 0..8 {
        let contested = vec![["dc2", "dc4"][turn % 2].to_owned()];
        let version = 2 + turn as u64;
        let says = GatewayRecord {
            contested,
            version,
            until: unix_time() + 3600,
            ..liar.record()
        };
        tell(&federation, &liar, vec![says]).await;
        // dc1 checks disputed names once per second.
        tokio::time::sleep(Duration::from_millis(1500)).await;
    }

    let names = |record: &GatewayRecord| {
        let proofs = record
            .claims
            .iter()
            .filter_map(|claim| claim.proof.as_ref());
        Vec::from_iter(proofs.map(|proof| {
            GatewayRecord::decode(proof.record.as_slice())
                .unwrap()
                .datacenter
        }))
    };
    let claimed = || {
        let mut reported: Vec<GatewayRecord> = records(&liar, "dc1").collect();
        reported.sort_by_key(|record| record.version);
        let mut claimed: Vec<Vec<String>> = reported.iter().map(names).collect();
        claimed.dedup();
        claimed
    };
    let is_told_of_both =
        |claimed: &[Vec<String>]| claimed.last().is_some_and(|names| names == &["dc2", "dc4"]);
    eventually("dc1 tells of both", || {
        is_told_of_both(&claimed()) || claimed().len() > 5
    })
    .await;
    let claimed = claimed();
    assert!(claimed.len() <= 5, "{claimed:?}");
}

/// The only neighbour of dc1 has another clock, so dc1 assumes that other datacenters share that
/// clock. A record from a later start then counts as newer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_whose_clock_is_behind_prefers_the_newer_record() {
    const HOUR: u64 = 3600;
    let federation = Federation::new(&["dc1", "dc2", "dc3"]);
    let one = federation.datacenter("dc1").start().await;
    let three = Rogue::link(&federation, "dc3", &one).await;
    let time = unix_time() + 3 * HOUR;
    eventually("dc1 knows the other clock", || {
        three.show_clock(Duration::from_secs(3 * HOUR));
        status(&one, "dc3").clock_skew_ms > 7_200_000
    })
    .await;
    let name = GatewayRecord {
        identity: "three".into(),
        until: time + 900,
        ..record("dc3", "gw-dc3", 1)
    };
    let started = |server: &str, at: u64| {
        let server = Server {
            name: server.into(),
            address: String::new(),
        };
        GatewayRecord {
            incarnation: at * 1000,
            servers: vec![server],
            until: time + HOUR,
            ..record("dc2", "g", 1)
        }
    };
    let of_before = started("old", time - 24 * HOUR);
    let shows = |name: &str| {
        status(&one, "dc2")
            .record
            .is_some_and(|datacenter| datacenter.servers.iter().any(|s| s.name == name))
    };
    tell_with(&federation, &three, vec![of_before], Some(name.clone())).await;
    eventually("the old record is known", || shows("old")).await;
    tell_with(
        &federation,
        &three,
        vec![started("new", time - HOUR / 2)],
        Some(name),
    )
    .await;
    eventually("the newer record counts", || shows("new")).await;
}

fn unix_time() -> u64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap()
        .as_secs()
}

/// Signed records of a datacenter that the rogue received.
fn records(rogue: &Rogue, datacenter: &'static str) -> impl Iterator<Item = GatewayRecord> + use<> {
    let signed = rogue.frames().into_iter().flat_map(|frame| frame.signed);
    let records = signed.map(|signed| GatewayRecord::decode(signed.record.as_slice()).unwrap());
    records.filter(move |record| record.datacenter == datacenter)
}

/// Challenge of dc1 for the clusters that dispute a name; 0: none.
fn question(rogue: &Rogue) -> u32 {
    records(rogue, "dc1")
        .map(|record| record.question)
        .find(|asked| *asked != 0)
        .unwrap_or(0)
}

/// Record of a rogue that claims to have been linked forever with the dc2 of this name.
fn linked_with(
    federation: &Federation,
    rogue: &Rogue,
    version: u64,
    name: &GatewayRecord,
) -> GatewayRecord {
    let short = ring::digest::digest(&ring::digest::SHA256, name.identity.as_bytes());
    GatewayRecord {
        neighbours: vec!["dc2".into()],
        neighbour_identities: vec![u32::from_be_bytes(*short.as_ref().first_chunk().unwrap())],
        claims: vec![NameClaim {
            since: 1,
            proof: Some(signed(federation, "dc2", name)),
        }],
        until: unix_time() + 3600,
        version,
        ..rogue.record()
    }
}

/// Sends records, each signed by a gateway of its datacenter.
async fn tell(federation: &Federation, rogue: &Rogue, records: Vec<GatewayRecord>) {
    tell_with(federation, rogue, records, None).await;
}

/// Also sends a proof of the rogue's own name.
async fn tell_with(
    federation: &Federation,
    rogue: &Rogue,
    records: Vec<GatewayRecord>,
    name: Option<GatewayRecord>,
) {
    let chains = ["dc2", "dc3"].map(|dc| CertificateChain {
        certificates: federation
            .material(dc)
            .chain()
            .iter()
            .map(|certificate| certificate.to_vec())
            .collect(),
    });
    let frame = GossipFrame {
        from_datacenter: rogue.datacenter.clone(),
        from_gateway: rogue.gateway.clone(),
        signed: records
            .iter()
            .map(|record| signed(federation, &record.datacenter, record))
            .collect(),
        chains: chains.into(),
        name: name.map(|name| signed(federation, &rogue.datacenter, &name)),
        ..GossipFrame::default()
    };
    rogue.send_message(FRAME, &frame.encode_to_vec()).await;
}

/// Signs a record as a gateway of that datacenter does.
fn signed(federation: &Federation, datacenter: &str, record: &GatewayRecord) -> SignedRecord {
    let material = federation.material(datacenter);
    let body = record.encode_to_vec();
    let certificate = ring::digest::digest(&ring::digest::SHA256, &material.chain()[0])
        .as_ref()
        .to_vec();
    let signature = sign_as_self(&material, "gateway record", &body).unwrap();
    SignedRecord {
        record: body,
        certificate,
        scheme: u32::from(signature.scheme),
        signature: signature.bytes,
    }
}
