//! Membership of a federation while links are up: removal, renewed certificates, authorities that
//! are no longer trusted, changed addresses, and what the doctor reports at both ends.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

use causeway_certs::authority::Authority;
use causeway_certs::certificates::{Kind, Subject};
use causeway_certs::material::{Files, Material};
use causeway_gateway::federation::membership::{Readmission, RemoveError};
use causeway_gateway::{Dependencies, Extras, Gateway, SharedState};
use causeway_gateway_testkit::support::*;
use causeway_proto::federation::v1::{GatewayState, GatewayStatus};
use causeway_proto::member::Members;
use causeway_proto::verdict::Severity;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// A gateway with all optional parts.
struct Full {
    gateway: Gateway,
    _members: watch::Sender<Members>,
}

async fn full(plan: Plan, extras: Extras) -> Full {
    let toy = Arc::new(StubServer {
        datacenter: plan.config.datacenter.clone(),
        ..StubServer::default()
    });
    let (members, watch) = watch::channel(Members::default());
    let world = Dependencies {
        material: plan.material,
        servers: channel(&toy),
        members: watch,
    };
    let gateway = Gateway::start_with(plan.config, world, extras, CancellationToken::new())
        .await
        .unwrap();
    Full {
        gateway,
        _members: members,
    }
}

fn authority(federation: &Federation) -> Arc<Authority> {
    let read = |name: &str| std::fs::read(federation.dir.0.join(name)).unwrap();
    Arc::new(
        Authority::from_pem(
            &read("consul-agent-ca.pem"),
            &read("consul-agent-ca-key.pem"),
        )
        .unwrap(),
    )
}

fn state(gateway: &Gateway, datacenter: &str) -> Option<GatewayState> {
    let datacenters = gateway.statuses();
    let datacenters = datacenters.borrow();
    let is_wanted = |s: &&GatewayStatus| {
        s.record
            .as_ref()
            .is_some_and(|s| s.datacenter == datacenter)
    };
    datacenters.iter().find(is_wanted).map(GatewayStatus::state)
}

async fn becomes(what: &str, gateway: &Gateway, datacenter: &str, expected: Option<GatewayState>) {
    until(&format!("{what}: {datacenter} {expected:?}"), || {
        state(gateway, datacenter) == expected
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_datacenter_is_cut_off_everywhere_and_stays_out_over_restarts() {
    let federation = Federation::new(&["a", "b", "c"]);
    let shared_state = SharedState::memory();
    let signs = || Extras {
        authority: Some(authority(&federation)),
        shared_state: Some(shared_state.clone()),
        ..Extras::default()
    };
    let a = full(federation.datacenter("a"), signs()).await;
    // Another gateway of the same datacenter, without the authority's key.
    let second = federation
        .datacenter("a")
        .with(|c| c.node_name = "gw-a2".into());
    let second = full(
        second,
        Extras {
            authority: None,
            shared_state: Some(shared_state.clone()),
            ..Extras::default()
        },
    )
    .await;
    let dir = federation.dir.0.join("b-data");
    let saved = dir.clone();
    let b = federation
        .datacenter("b")
        .dials(&[a.gateway.local_addr()])
        .with(|c| c.data_dir = Some(saved))
        .start()
        .await;
    let peers = [
        a.gateway.local_addr(),
        b.addr(),
        second.gateway.local_addr(),
    ];
    let c = federation
        .datacenter("c")
        .outbound_only()
        .dials(&peers)
        .start()
        .await;
    let created = SystemTime::now();
    for (name, gateway) in [
        ("a", &a.gateway),
        ("a2", &second.gateway),
        ("b", b.gateway()),
    ] {
        becomes(name, gateway, "c", Some(GatewayState::Linked)).await;
    }
    // Calls in flight end, too.
    let channel = b.channel();
    let under_way = tokio::spawn(async move { send_request(&channel, NEVER, "c", "").await });
    until("the call at c", || c.toy.begun.load(Ordering::SeqCst) > 0).await;

    a.gateway.remove("c".into()).await.unwrap();
    for (name, gateway) in [
        ("a", &a.gateway),
        ("a2", &second.gateway),
        ("b", b.gateway()),
    ] {
        becomes(name, gateway, "c", None).await;
    }
    assert!(under_way.await.unwrap().is_err());
    assert!(send_request(&b.channel(), GET, "c", "x").await.is_err());
    // c learns why, and stays out.
    until("c to be told", || {
        let datacenters = c.gateway().statuses();
        let datacenters = datacenters.borrow();
        datacenters
            .iter()
            .any(|s| s.last_error.contains("removed from the federation"))
    })
    .await;
    // b has no configured peers after its restart, and still knows of the removal.
    let again = async |b: TestDatacenter| {
        let b = b.kill().await.with(|c| c.peers.clear()).start().await;
        becomes("b, again", b.gateway(), "a", Some(GatewayState::Linked)).await;
        assert!(
            !stays(&b, "c", Duration::from_secs(1)).await,
            "c is back at b"
        );
        b
    };
    let b = again(b).await;
    // The time of issue in certificates has a resolution of one second.
    until("certificates to be from before", || {
        created
            .elapsed()
            .is_ok_and(|age| age > Duration::from_secs(1))
    })
    .await;
    // Readmission for all datacenters needs the key, and old certificates stay refused.
    assert!(
        second
            .gateway
            .readmit("c".into(), Readmission::NewCertificates)
            .await
            .is_err()
    );
    assert!(
        a.gateway
            .readmit("c".into(), Readmission::NewCertificates)
            .await
            .unwrap()
    );
    until("c to be told of its certificate", || {
        let datacenters = c.gateway().statuses();
        let datacenters = datacenters.borrow();
        datacenters
            .iter()
            .any(|s| s.last_error.contains("before c was readmitted"))
    })
    .await;
    let b = again(b).await;
    let authority = authority(&federation);
    write(&c.plan.material.files(), "c", &[&authority], &authority);
    assert!(c.plan.material.reload().unwrap());
    for (name, gateway) in [
        ("a", &a.gateway),
        ("a2", &second.gateway),
        ("b", b.gateway()),
    ] {
        becomes(name, gateway, "c", Some(GatewayState::Linked)).await;
    }
    // Without the key, a removal applies to this gateway only, and must be asked for as such.
    assert!(matches!(
        second.gateway.remove("c".into()).await,
        Err(RemoveError::NoKey(_))
    ));
    assert!(matches!(
        a.gateway.remove_locally("c".into()).await,
        Err(RemoveError::NotLocal(_))
    ));
    second.gateway.remove_locally("c".into()).await.unwrap();
    becomes("a2", &second.gateway, "c", None).await;
    assert_eq!(state(&a.gateway, "c"), Some(GatewayState::Linked));
    // Undoes a removal by mistake.
    assert!(
        !second
            .gateway
            .readmit("c".into(), Readmission::AllCertificates)
            .await
            .unwrap()
    );
    becomes("a2", &second.gateway, "c", Some(GatewayState::Linked)).await;
}

/// An operator may accept the old certificates later, too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_certificates_are_accepted_again_after_a_readmission_without_them() {
    let federation = Federation::new(&["a", "b"]);
    let signs = Extras {
        authority: Some(authority(&federation)),
        ..Extras::default()
    };
    let created = SystemTime::now();
    let a = full(federation.datacenter("a"), signs).await;
    let a = &a.gateway;
    let b = federation
        .datacenter("b")
        .dials(&[a.local_addr()])
        .start()
        .await;
    becomes("a", a, "b", Some(GatewayState::Linked)).await;

    let readmit = |how| a.readmit("b".into(), how);
    assert!(matches!(
        readmit(Readmission::NewCertificates).await,
        Err(RemoveError::Member(_))
    ));
    a.remove("b".into()).await.unwrap();
    becomes("a", a, "b", None).await;

    // The time of issue in certificates has a resolution of one second.
    until("certificates to be from before", || {
        created
            .elapsed()
            .is_ok_and(|age| age > Duration::from_secs(1))
    })
    .await;
    assert!(readmit(Readmission::NewCertificates).await.unwrap());
    until("b to be told of its certificate", || {
        let datacenters = b.gateway().statuses();
        let datacenters = datacenters.borrow();
        datacenters
            .iter()
            .any(|s| s.last_error.contains("before b was readmitted"))
    })
    .await;
    assert!(a.readmitted_at("b").is_some());

    // Repeating it changes nothing.
    for _ in 0..2 {
        assert!(readmit(Readmission::AllCertificates).await.unwrap());
        assert_eq!(a.readmitted_at("b"), None);
    }
    becomes("a", a, "b", Some(GatewayState::Linked)).await;
    assert!(matches!(
        a.readmit("c".into(), Readmission::AllCertificates).await,
        Err(RemoveError::Unknown(_))
    ));
}

/// A datacenter that was offline learns of the removal from its links, and refuses the removed
/// datacenter, with which it was linked before.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_datacenter_that_was_away_learns_of_a_removal_when_it_is_back() {
    let federation = Federation::new(&["a", "c", "d"]);
    let extras = Extras {
        authority: Some(authority(&federation)),
        shared_state: Some(SharedState::memory()),
        ..Extras::default()
    };
    let a = full(federation.datacenter("a"), extras).await;
    let c = federation
        .datacenter("c")
        .dials(&[a.gateway.local_addr()])
        .start()
        .await;
    let saved = federation.dir.0.join("d-data");
    let peers = [a.gateway.local_addr(), c.addr()];
    let d = federation
        .datacenter("d")
        .dials(&peers)
        .with(|config| config.data_dir = Some(saved))
        .start()
        .await;
    becomes("a", &a.gateway, "c", Some(GatewayState::Linked)).await;
    becomes("d", d.gateway(), "c", Some(GatewayState::Linked)).await;
    let d = d.kill().await;
    a.gateway.remove("c".into()).await.unwrap();
    becomes("a", &a.gateway, "c", None).await;

    let d = d.start().await;
    becomes("d, again", d.gateway(), "a", Some(GatewayState::Linked)).await;
    becomes("d, again", d.gateway(), "c", None).await;
    // It dials the datacenters that it knows until it learns of the removal.
    let reported = async {
        while stays(&d, "c", Duration::from_secs(2)).await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    assert!(
        tokio::time::timeout(TEST_TIMEOUT, reported).await.is_ok(),
        "c is linked with d"
    );
    assert!(send_request(&d.channel(), GET, "c", "x").await.is_err());
}

/// Whether a datacenter is linked at any moment within this time.
async fn stays(dc: &TestDatacenter, datacenter: &str, within: Duration) -> bool {
    let end = Instant::now() + within;
    while Instant::now() < end {
        if state(dc.gateway(), datacenter) == Some(GatewayState::Linked) {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    false
}

/// Certificate files of a datacenter, which a test can renew.
struct CertificateFiles {
    files: Files,
    material: Arc<Material>,
    datacenter: String,
}

impl CertificateFiles {
    fn new(
        federation: &Federation,
        datacenter: &str,
        trusted: &[&Authority],
        issuer: &Authority,
    ) -> Self {
        let at = |name: &str| federation.dir.0.join(format!("{datacenter}-{name}"));
        let files = Files {
            ca: vec![at("bundle.pem")],
            cert: Some(at("cert.pem")),
            key: Some(at("key.pem")),
        };
        write(&files, datacenter, trusted, issuer);
        let material = Material::load(files.clone(), "consul").unwrap();
        Self {
            files,
            material,
            datacenter: datacenter.to_owned(),
        }
    }

    fn renew(&self, trusted: &[&Authority], issuer: &Authority) {
        write(&self.files, &self.datacenter, trusted, issuer);
        assert!(self.material.reload().unwrap());
    }
}

fn write(files: &Files, datacenter: &str, trusted: &[&Authority], issuer: &Authority) {
    let subject = Subject {
        kind: Kind::Gateway,
        datacenter: datacenter.to_owned(),
        domain: "consul".to_owned(),
        node: None,
        additional_dns: Vec::new(),
        additional_ips: Vec::new(),
    };
    let issued = issuer.issue(&subject, 30, SystemTime::now()).unwrap();
    let bundle: String = trusted.iter().map(|a| a.cert_pem()).collect();
    let path = |p: &Option<PathBuf>| p.clone().unwrap();
    std::fs::write(&files.ca[0], bundle).unwrap();
    std::fs::write(path(&files.cert), issued.cert_pem).unwrap();
    std::fs::write(path(&files.key), issued.key_pem).unwrap();
}

/// Calls in a loop until stopped and counts the calls. Returns the failures.
async fn load(
    channel: causeway_proto::channel::Channel,
    path: &'static str,
    to: &'static str,
    asked: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
) -> Vec<String> {
    let mut failed = Vec::new();
    while !stop.load(Ordering::SeqCst) {
        match tokio::time::timeout(TEST_TIMEOUT, send_request(&channel, path, to, "x")).await {
            Ok(Ok((by, _))) => assert_eq!(by, to),
            other => failed.push(format!("{other:?}")),
        }
        asked.fetch_add(1, Ordering::SeqCst);
        tokio::time::sleep(Duration::from_millis(15)).await;
    }
    failed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_renewals_under_load_fail_no_call() {
    let federation = Federation::new(&["a", "b"]);
    let authority = authority(&federation);
    let papers: Vec<CertificateFiles> = ["a", "b"]
        .iter()
        .map(|dc| CertificateFiles::new(&federation, dc, &[&authority], &authority))
        .collect();
    let a = Plan::new("a", Arc::clone(&papers[0].material))
        .start()
        .await;
    let b = Plan::new("b", Arc::clone(&papers[1].material))
        .outbound_only()
        .dials(&[a.addr()])
        .start()
        .await;
    a.linked("b").await;
    b.linked("a").await;

    let asked = Arc::new(AtomicUsize::new(0));
    let stop = Arc::new(AtomicBool::new(false));
    let loads: Vec<_> = [
        (a.channel(), GET, "b"),
        (b.channel(), GET, "a"),
        (a.channel(), APPLY, "b"),
        (b.channel(), APPLY, "a"),
    ]
    .into_iter()
    .map(|(channel, path, to)| {
        tokio::spawn(load(
            channel,
            path,
            to,
            Arc::clone(&asked),
            Arc::clone(&stop),
        ))
    })
    .collect();

    for turn in 0..100 {
        let before = asked.load(Ordering::SeqCst);
        papers[turn % 2].renew(&[&authority], &authority);
        tokio::time::sleep(Duration::from_millis(60)).await;
        until("calls between two renewals", || {
            asked.load(Ordering::SeqCst) > before + 1
        })
        .await;
    }
    tokio::time::sleep(Duration::from_millis(500)).await;
    stop.store(true, Ordering::SeqCst);

    let mut failed = Vec::new();
    for task in loads {
        failed.extend(task.await.unwrap());
    }
    assert!(
        failed.is_empty(),
        "{} of {asked:?} failed: {failed:?}",
        failed.len()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authorities_are_exchanged_without_a_break_and_one_that_is_dropped_cuts_links() {
    let federation = Federation::new(&["a", "b"]);
    let old = authority(&federation);
    let new = Authority::create(30, &[], SystemTime::now()).unwrap();
    let papers: Vec<CertificateFiles> = ["a", "b"]
        .iter()
        .map(|dc| CertificateFiles::new(&federation, dc, &[&old, &new], &old))
        .collect();

    // The emulator is the only path of b, so that it counts all connections.
    let a = Plan::new("a", Arc::clone(&papers[0].material))
        .with(|c| c.advertise = vec!["127.0.0.1:1".into()]);
    let a = a.start().await;
    let wan = causeway_gateway_testkit::wan::Wan::to(a.addr()).await;
    let b = Plan::new("b", Arc::clone(&papers[1].material))
        .outbound_only()
        .dials(&[wan.addr])
        .start()
        .await;
    b.linked("a").await;
    let created = || (wan.handshakes() as u64, wan.tcp_connections());

    // The standby link over TCP follows a second or two after the link.
    let links = |datacenter: &GatewayStatus| {
        datacenter
            .candidates
            .iter()
            .filter(|c| !c.gateway.is_empty())
            .count()
    };
    until("a link and its standby", || {
        b.gateway()
            .statuses()
            .borrow()
            .iter()
            .any(|datacenter| links(datacenter) == 2)
    })
    .await;
    let first = created();
    let stop = Arc::new(AtomicBool::new(false));
    let calls = tokio::spawn(load(
        b.channel(),
        GET,
        "a",
        Arc::default(),
        Arc::clone(&stop),
    ));

    // First certificates of the new authority, then bundles without the old one. Both links are
    // replaced each time.
    for (turn, bundle) in [&[&old, &new][..], &[&new]].into_iter().enumerate() {
        for paper in &papers {
            paper.renew(bundle, &new);
        }
        if turn == 0 {
            until("the link anew", || created().0 > first.0).await;
            until("its standby anew", || created().1 > first.1).await;
        }
        // Each end detects its renewal separately. All is done when no connection was made for a
        // while.
        let mut last = created();
        let mut since = Instant::now();
        until("no more to be made anew", move || {
            if created() != last {
                last = created();
                since = Instant::now();
            }
            since.elapsed() > Duration::from_secs(2)
        })
        .await;
    }
    stop.store(true, Ordering::SeqCst);

    let failed = calls.await.unwrap();
    assert!(failed.is_empty(), "{failed:?}");
    // Now a trusts another authority only, and closes the live link.
    assert_eq!(state(a.gateway(), "b"), Some(GatewayState::Linked));

    let third = Authority::create(30, &[], SystemTime::now()).unwrap();
    papers[0].renew(&[&third], &third);
    becomes("a", a.gateway(), "b", Some(GatewayState::Unreachable)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hub_that_moves_is_found_again_by_one_that_restarts() {
    let federation = Federation::new(&["a", "b", "c"]);
    let b = federation.datacenter("b").start().await;
    let a = federation.datacenter("a").dials(&[b.addr()]).start().await;
    let dir = federation.dir.0.join("c-data");
    let first = a.addr();
    let c = federation
        .datacenter("c")
        .outbound_only()
        .dials(&[first])
        .with(|c| c.data_dir = Some(dir))
        .start()
        .await;
    c.linked("a").await;

    // c knows b only from a.
    c.linked("b").await;
    // The hub restarts at another address. b, which the hub dials, passes that on.
    let moved = a
        .stop()
        .await
        .with(|c| c.listen = Some("127.0.0.1:0".parse().unwrap()));
    let a = moved.start().await;
    assert_ne!(a.addr(), first);

    c.linked("a").await;
    wait_for_saved_address(&federation.dir.0.join("c-data"), a.addr()).await;
    // The configured peer of c no longer exists, and b is stopped.
    let plan = c.kill().await;
    assert_eq!(plan.config.peers, [first.to_string()]);

    b.stop().await;
    let c = plan.start().await;
    c.linked("a").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_ends_say_what_is_in_the_way() {
    let federation = Federation::new(&["a", "b"]);
    let a = federation.datacenter("a").start().await;
    let b = federation
        .datacenter("b")
        .outbound_only()
        .dials(&[a.addr()])
        .start()
        .await;
    b.linked("a").await;
    a.linked("b").await;

    for (gateway, own, other) in [(b.gateway(), "b", "a"), (a.gateway(), "a", "b")] {
        let found = gateway.doctor(Some(other.to_owned())).await.unwrap();
        assert_eq!(
            found.first().map(|f| f.at.as_str()),
            Some(own),
            "{found:#?}"
        );
        let there: Vec<_> = found.iter().filter(|f| f.at == other).collect();
        assert!(
            there
                .iter()
                .any(|f| f.name == "certificate" && f.severity() == Severity::Pass),
            "{found:#?}"
        );
        assert!(
            !found.iter().any(|f| f.severity() == Severity::Failure),
            "{found:#?}"
        );
        let udp = found
            .iter()
            .find(|f| f.name == "udp" && f.severity() == Severity::Pass)
            .unwrap();
        assert_eq!(udp.at, "b", "only b can dial");
        assert!(
            found
                .iter()
                .any(|f| f.name == "tcp" && f.severity() == Severity::Pass && f.at == "b"),
            "{found:#?}"
        );
    }

    let a_addr = a.addr();
    a.stop().await;
    b.state("a", Some(GatewayState::Unreachable), TEST_TIMEOUT)
        .await;
    let found = b.gateway().doctor(Some("a".to_owned())).await.unwrap();
    let failed: Vec<_> = found
        .iter()
        .filter(|f| f.severity() == Severity::Failure)
        .collect();
    let at = a_addr.to_string();
    let advice = "no gateway listens there: start it in a";
    assert!(
        failed
            .iter()
            .any(|f| f.name == "udp" && f.subject == at && f.advice.contains(advice)),
        "{found:#?}"
    );
    assert!(
        found
            .iter()
            .any(|f| f.at == "a" && f.severity() == Severity::Unknown && f.name == "far end"),
        "{found:#?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_doctor_says_who_was_removed_at_both_ends() {
    let federation = Federation::new(&["a", "b"]);
    let a = federation.datacenter("a").start().await;
    let b = federation
        .datacenter("b")
        .outbound_only()
        .dials(&[a.addr()])
        .start()
        .await;
    b.linked("a").await;
    a.linked("b").await;
    a.gateway().remove_locally("b".to_owned()).await.unwrap();
    for (gateway, other, words) in [
        (a.gateway(), "b", "remove -undo b"),
        (b.gateway(), "a", "to readmit b, run"),
    ] {
        // The removed datacenter learns of it when it dials again.
        let end = Instant::now() + TEST_TIMEOUT;
        loop {
            let found = gateway.doctor(Some(other.to_owned())).await.unwrap();
            let mut removed = found
                .iter()
                .filter(|f| f.name == "membership" && f.severity() == Severity::Failure);
            if removed.any(|f| f.advice.contains(words)) {
                break;
            }
            assert!(Instant::now() < end, "{found:#?}");
        }
    }
}

/// The certificates of a readmitted datacenter are refused. Both ends say what to do, also where
/// only one of them can dial.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_doctor_says_that_a_readmitted_datacenter_needs_new_certificates() {
    for is_dialled in [true, false] {
        readmitted(is_dialled).await;
    }
}

async fn readmitted(is_dialled: bool) {
    let started = Instant::now();
    let federation = Federation::new(&["a", "c"]);
    let extras = Extras {
        authority: Some(authority(&federation)),
        shared_state: Some(SharedState::memory()),
        ..Extras::default()
    };
    let a = full(federation.datacenter("a"), extras).await;
    let c = federation.datacenter("c").dials(&[a.gateway.local_addr()]);
    let c = if is_dialled { c } else { c.outbound_only() }.start().await;
    becomes("a", &a.gateway, "c", Some(GatewayState::Linked)).await;
    becomes("c", c.gateway(), "a", Some(GatewayState::Linked)).await;
    a.gateway.remove("c".into()).await.unwrap();

    becomes("a", &a.gateway, "c", None).await;
    let found = a.gateway.doctor(None).await.unwrap();
    assert!(
        !found.iter().any(|f| f.severity() == Severity::Failure),
        "a removal is no fault: {found:#?}"
    );

    // The time of issue in certificates has a resolution of one second.
    until("a second after the certificates", || {
        started.elapsed() > Duration::from_secs(2)
    })
    .await;
    assert!(
        a.gateway
            .readmit("c".into(), Readmission::NewCertificates)
            .await
            .unwrap()
    );
    for (gateway, other) in [(c.gateway(), "a"), (&a.gateway, "c")] {
        let end = Instant::now() + TEST_TIMEOUT;
        loop {
            // The datacenter may be unknown for a moment.
            let found = gateway
                .doctor(Some(other.to_owned()))
                .await
                .unwrap_or_default();
            let mut failed = found
                .iter()
                .filter(|f| f.name == "certificate" && f.severity() == Severity::Failure);
            let words = "`causeway federation token create -renew -datacenter c`";
            if failed
                .any(|f| f.summary.contains("before c was readmitted") && f.advice.contains(words))
            {
                assert!(
                    !found.iter().any(|f| f.advice.contains("clock")),
                    "{found:#?}"
                );
                assert_eq!(
                    found
                        .iter()
                        .filter(|f| f.summary.contains("readmitted"))
                        .count(),
                    1,
                    "{found:#?}"
                );
                break;
            }
            assert!(Instant::now() < end, "{found:#?}");
        }
    }

    // `causeway federation why c` shows these reasons.
    until("a to say why there is no link", || {
        let datacenters = a.gateway.statuses();
        let datacenters = datacenters.borrow();
        let ways = datacenters
            .iter()
            .filter(|datacenter| !datacenter.local)
            .flat_map(|datacenter| &datacenter.candidates);
        let mut direct = ways.filter(|way| way.path == "direct");
        direct.any(|way| {
            way.reason.contains("it dials this gateway")
                && way.reason.contains("before c was readmitted")
        })
    })
    .await;
}
