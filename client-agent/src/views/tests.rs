//! Tests views against a gRPC service in this process.
#![allow(clippy::disallowed_methods, reason = "a test's clock and tasks")]

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use causeway_proto::rejection::Reason;
use causeway_proto::view::view_event::Change;
use causeway_proto::view::{ServiceHealthChange, TopicKind};
use tokio_util::sync::CancellationToken;

use super::fake::{Fake, instance};
use super::saved::file::SavedFile;
use super::table::Reader;
use super::{Limits, Lookup, ViewError, Views};
use crate::{TEST_TIMEOUT, until};

pub(super) struct Stage {
    pub(super) fake: Fake,
    pub(super) views: Views,
    stop: CancellationToken,
}

pub(super) fn stage() -> Stage {
    let fake = Fake::new();
    let stop = CancellationToken::new();
    fake.put("dc1", instance("n1", "10.0.0.1", "w1", "web", 80));
    fake.put("dc2", instance("n2", "10.2.0.1", "w1", "Web", 80));
    let views = Views::start(
        fake.channel(),
        "dc1".into(),
        Limits::default(),
        stop.clone(),
    );
    Stage { fake, views, stop }
}

pub(super) fn soon() -> Instant {
    Instant::now() + TEST_TIMEOUT
}

#[tokio::test]
async fn first_lookup_then_warm_then_changes() {
    let s = stage();
    assert!(s.views.peek_service("dc1", "web").is_none());
    let fresh = s.views.service(None, "web", soon()).await.unwrap();
    assert_eq!((fresh.value.instances.len(), fresh.age), (1, None));
    assert!(s.views.peek_service("dc1", "web").is_some());
    s.fake
        .put("dc1", instance("n3", "10.0.0.3", "w1", "web", 81));
    until("the change arrives", || {
        s.views
            .peek_service("dc1", "web")
            .is_some_and(|v| v.instances.len() == 2)
    })
    .await;
    s.fake.remove("dc1", "n1", "w1");
    until("the removal arrives", || {
        s.views
            .peek_service("dc1", "web")
            .is_some_and(|v| v.instances.len() == 1)
    })
    .await;
}

/// After [`Views::wait_for_writes`] returns, views include this agent's writes, whatever they held
/// before.
#[tokio::test]
async fn views_show_what_was_written_here() {
    let s = stage();
    s.views.service(None, "web", soon()).await.unwrap();
    assert!(
        s.views
            .service(None, "new", soon())
            .await
            .unwrap()
            .value
            .instances
            .is_empty()
    );
    for (round, name) in ["web", "new", "web", "new"].into_iter().enumerate() {
        let before = s
            .views
            .service(None, name, soon())
            .await
            .unwrap()
            .value
            .instances
            .len();
        s.fake.put(
            "dc1",
            instance(&format!("n-{round}"), "10.0.0.9", "x", name, 80),
        );
        s.views.record_write(name, *s.fake.version.borrow());
        s.views.wait_for_writes([name]).await;
        let after = s
            .views
            .service(None, name, soon())
            .await
            .unwrap()
            .value
            .instances
            .len();
        assert_eq!(after, before + 1, "round {round}");
    }
    // A stream that is down is not waited for.
    s.fake.refuse("dc1", Some(Reason::Unreachable));
    until(
        "the stream is down",
        || matches!(s.views.cached_service("dc1", "web"), Lookup::Warm(l) if !l.up),
    )
    .await;
    s.views.record_write("web", u64::MAX);
    s.views.wait_for_writes(["web"]).await;
}

#[tokio::test]
async fn names_in_another_spelling_and_another_datacenter() {
    let s = stage();
    let fresh = s.views.service(Some("DC2"), "web", soon()).await.unwrap();
    assert_eq!(fresh.value.instances.len(), 1);
    let names = s.views.service_names(Some("dc2"), soon()).await.unwrap();
    assert_eq!(names.value.find("web").map(|n| &**n), Some("Web"));
}

#[tokio::test]
async fn a_new_service_wakes_few_of_those_who_wait_for_other_names() {
    let s = stage();
    s.views.service_names(Some("dc2"), soon()).await.unwrap();
    let waiting = Vec::from_iter((0..100).map(|number| {
        let mut inputs = super::Inputs::default();
        s.views
            .tracked_service("dc2", &format!("new-{number}"), &mut inputs);
        inputs
    }));
    s.fake
        .put("dc2", instance("n2", "10.2.0.1", "new", "New-0", 80));
    tokio::time::timeout(TEST_TIMEOUT, waiting[0].changed())
        .await
        .unwrap();
    let woken = |all: &[super::Inputs]| {
        all.iter()
            .filter(|it| !it.are_current(Instant::now()))
            .count()
    };
    assert!(woken(&waiting) < 20);

    s.fake.refuse("dc2", Some(Reason::Unreachable));
    until("the outage wakes all", || woken(&waiting) == 100).await;
}

#[tokio::test]
async fn a_view_has_no_task_of_its_own() {
    let s = stage();
    // The fake starts no task for a subscription that it holds.
    s.fake.hold(Some("dc2"));
    let tasks = || {
        tokio::runtime::Handle::current()
            .metrics()
            .num_alive_tasks()
    };
    let before = tasks();
    for number in 0..50 {
        let _ = s
            .views
            .node(Some("dc2"), &format!("n{number}"), Instant::now())
            .await;
    }
    until("all are asked for", || {
        s.fake.streams.load(Ordering::SeqCst) >= 50
    })
    .await;
    assert_eq!(tasks(), before);
}

#[tokio::test]
async fn names_that_do_not_exist_cost_no_streams() {
    let s = stage();
    let fresh = s.views.service(None, "nope0", soon()).await.unwrap();
    assert!(fresh.value.instances.is_empty());
    s.views.service_names(None, soon()).await.unwrap();
    let before = s.fake.streams.load(Ordering::SeqCst);
    for i in 0..500 {
        let fresh = s
            .views
            .service(None, &format!("nope{i}"), soon())
            .await
            .unwrap();
        assert!(fresh.value.instances.is_empty());
    }
    assert_eq!(s.fake.streams.load(Ordering::SeqCst), before);
    until("only the names are kept", || s.views.len() == 1).await;
    // A name that comes into being is found.
    s.fake
        .put("dc1", instance("n1", "10.0.0.1", "x", "nope7", 1));
    until("the name arrives", || {
        matches!(s.views.cached_service("dc1", "nope7"), Lookup::Cold)
    })
    .await;
    assert_eq!(
        s.views
            .service(None, "nope7", soon())
            .await
            .unwrap()
            .value
            .instances
            .len(),
        1
    );
}

#[tokio::test]
async fn nodes_and_their_absence() {
    let s = stage();
    let fresh = s.views.node(None, "N1", soon()).await.unwrap();
    assert_eq!(fresh.value.node.as_ref().unwrap().address, "10.0.0.1");
    assert!(
        s.views
            .node(None, "nope", soon())
            .await
            .unwrap()
            .value
            .node
            .is_none()
    );
    let before = s.fake.streams.load(Ordering::SeqCst);
    until("the absence is remembered", || {
        matches!(s.views.cached_node("dc1", "nope"), Lookup::Warm(_))
    })
    .await;
    assert!(
        s.views
            .node(None, "nope", soon())
            .await
            .unwrap()
            .value
            .node
            .is_none()
    );
    assert_eq!(s.fake.streams.load(Ordering::SeqCst), before);
    until("no stream stays", || s.views.len() == 1).await;
}

#[tokio::test]
async fn a_broken_stream_leaves_the_old_content_and_comes_back() {
    let s = stage();
    s.views.service(None, "web", soon()).await.unwrap();
    s.fake.refuse("dc1", Some(Reason::Unreachable));
    until(
        "the stream is down",
        || matches!(s.views.cached_service("dc1", "web"), Lookup::Warm(l) if !l.up),
    )
    .await;
    let fresh = s.views.service(None, "web", soon()).await.unwrap();
    assert_eq!(fresh.value.instances.len(), 1);
    assert!(fresh.age.is_some_and(|a| a < TEST_TIMEOUT));
    s.fake.refuse("dc1", None);
    until(
        "the stream is up again",
        || matches!(s.views.cached_service("dc1", "web"), Lookup::Warm(l) if l.up),
    )
    .await;
}

/// Names of a removed datacenter disappear at once, unlike those of an unreachable one.
#[tokio::test]
async fn names_of_a_removed_datacenter_are_gone() {
    let s = stage();
    assert_eq!(
        s.views
            .service(Some("dc2"), "Web", soon())
            .await
            .unwrap()
            .value
            .instances
            .len(),
        1
    );
    s.fake.world.lock().unwrap().removed = true;
    s.fake.refuse("dc2", Some(Reason::NoPath));
    until("its names are gone", || {
        s.views.peek_service("dc2", "web").is_none()
    })
    .await;
    assert_eq!(
        s.views
            .service(Some("dc2"), "Web", soon())
            .await
            .unwrap_err(),
        ViewError::NoPath("dc2".into())
    );
}

#[tokio::test]
async fn failures_are_told_apart_and_remembered() {
    let s = stage();
    for (reason, want) in [
        (Reason::NoPath, ViewError::NoPath("dc9".into())),
        (Reason::Unreachable, ViewError::Unreachable("dc9".into())),
        (Reason::Denied, ViewError::Denied),
    ] {
        s.fake.refuse("dc9", Some(reason));
        tokio::time::sleep(Duration::from_millis(260)).await;
        assert_eq!(
            s.views
                .service(Some("dc9"), "web", soon())
                .await
                .unwrap_err(),
            want
        );
        let before = s.fake.streams.load(Ordering::SeqCst);
        let started = Instant::now();
        for _ in 0..200 {
            assert_eq!(
                s.views
                    .service(Some("dc9"), "web", soon())
                    .await
                    .unwrap_err(),
                want
            );
        }
        let more = s.fake.streams.load(Ordering::SeqCst) - before;
        let max_streams =
            2 * (1 + usize::try_from(started.elapsed().as_millis()).unwrap() / 250) + 2;
        assert!(
            more <= max_streams,
            "{more} streams for a flood of 200 questions"
        );
    }
}

#[tokio::test]
async fn no_answer_ends_at_the_deadline() {
    let s = stage();
    s.fake.world.lock().unwrap().mute = true;
    let deadline = Instant::now() + Duration::from_millis(80);
    let ended = tokio::time::timeout(TEST_TIMEOUT, s.views.service(None, "web", deadline)).await;
    assert_eq!(ended.expect("an end").unwrap_err(), ViewError::Deadline);
}

#[tokio::test]
async fn a_token_taken_away_closes_the_view() {
    let s = stage();
    s.views.service(None, "web", soon()).await.unwrap();
    s.fake.refuse("dc1", Some(Reason::Denied));
    until("nothing is shown", || {
        s.views.peek_service("dc1", "web").is_none()
    })
    .await;
    assert_eq!(
        s.views.service(None, "web", soon()).await.unwrap_err(),
        ViewError::Denied
    );
}

#[tokio::test]
async fn views_are_bounded_and_dropped_when_idle() {
    let fake = Fake::new();
    let stop = CancellationToken::new();
    for i in 0..60 {
        fake.put(
            "dc1",
            instance("n1", "10.0.0.1", &format!("s{i}"), &format!("s{i}"), 1),
        );
    }
    let limits = Limits {
        views: 16,
        idle: Duration::from_secs(1),
    };
    let views = Views::start(fake.channel(), "dc1".into(), limits, stop.clone());
    for i in 0..60 {
        assert_eq!(
            views
                .service(None, &format!("s{i}"), soon())
                .await
                .unwrap()
                .value
                .instances
                .len(),
            1
        );
        assert!(views.len() <= 17);
    }
    until("idle views are dropped", || views.is_empty()).await;
    stop.cancel();
    tokio::time::timeout(TEST_TIMEOUT, views.stopped())
        .await
        .unwrap();
}

#[tokio::test]
async fn everything_ends_with_the_stop_token() {
    let s = stage();
    s.views.service(None, "web", soon()).await.unwrap();
    s.stop.cancel();
    tokio::time::timeout(TEST_TIMEOUT, s.views.stopped())
        .await
        .unwrap();
    assert!(s.views.service(None, "other", soon()).await.is_err());
}

#[tokio::test]
async fn addresses_back_to_names() {
    let s = stage();
    let mut own = instance("n1", "10.0.0.1", "w2", "web", 81);
    own.service.as_mut().unwrap().address = "10.1.0.2".into();
    s.fake.put("dc1", own);
    assert_eq!(
        s.views
            .reverse_lookup([10, 0, 0, 1].into(), soon())
            .await
            .unwrap()
            .nodes[0],
        "n1"
    );
    assert_eq!(
        s.views
            .reverse_lookup([10, 1, 0, 2].into(), soon())
            .await
            .unwrap()
            .services,
        ["web"]
    );
    assert!(
        s.views
            .reverse_lookup([10, 9, 9, 9].into(), soon())
            .await
            .unwrap()
            .is_empty()
    );
}

#[tokio::test]
async fn a_reused_address_has_the_name_of_its_live_owner() {
    let s = stage();
    // The node, its address, the service, the service's address, and the critical check.
    for (node, address, name, own, failed) in [
        ("dead", "10.5.0.1", "a", "", "serfHealth"),
        ("next", "10.5.0.1", "a", "", "disk"),
        ("gone", "10.5.0.2", "b", "10.5.0.4", "serfHealth"),
        ("lost", "10.5.0.3", "c", "", "serfHealth"),
        ("host", "10.5.0.9", "pod", "10.5.0.3", ""),
        ("host", "10.5.0.9", "old", "10.5.0.4", "service:old"),
        ("host", "10.5.0.9", "new", "10.5.0.4", ""),
        ("host", "10.5.0.9", "sick", "10.5.0.5", "service:sick"),
    ] {
        let mut one = instance(node, address, name, name, 80);
        one.service.as_mut().unwrap().address = own.into();
        one.checks.extend(
            (!failed.is_empty()).then(|| causeway_proto::catalog::Check {
                node: node.into(),
                id: failed.into(),
                service_id: failed.strip_prefix("service:").unwrap_or_default().into(),
                ..super::fake::check("critical")
            }),
        );
        s.fake.put("dc1", one);
    }
    for (last, expected) in [
        (1, "next"),
        (2, "gone"),
        (3, "pod"),
        (4, "new"),
        (5, "sick"),
    ] {
        let owners = s.views.reverse_lookup([10, 5, 0, last].into(), soon());
        let owners = owners.await.unwrap();
        assert_eq!([owners.nodes, owners.services].concat(), [expected]);
    }
}

/// Concurrent first lookups of one name get the same answer and share its two streams.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_crowd_at_a_cold_name() {
    for (name, instances) in [("nope", 0), ("web", 1)] {
        for _ in 0..20 {
            let s = stage();
            let mut crowd = tokio::task::JoinSet::new();
            for _ in 0..40 {
                let views = s.views.clone();
                crowd.spawn(async move {
                    views
                        .service(None, name, soon())
                        .await
                        .map(|f| f.value.instances.len())
                });
            }
            while let Some(got) = crowd.join_next().await {
                assert_eq!(got.unwrap(), Ok(instances), "{name}");
            }
            let streams = s.fake.streams.load(Ordering::SeqCst);
            assert!(streams <= 4, "{streams} streams");
            s.stop.cancel();
        }
    }
}

/// An agent that knows nothing of an unreachable datacenter gets what its gateways have cached.
#[tokio::test]
async fn names_that_other_agents_knew_are_known() {
    let s = stage();
    let age = Duration::from_secs(5);
    s.fake
        .put("dc2", instance("n4", "10.2.0.4", "d1", "db", 81));
    s.fake.world.lock().unwrap().last_known = Some(age);
    s.fake.refuse("dc2", Some(Reason::Unreachable));
    let old = s.views.service(Some("dc2"), "db", soon()).await.unwrap();
    assert!(
        old.value.instances.len() == 1 && old.age.is_some_and(|reported| reported >= age),
        "{:?}",
        old.age
    );
    until(
        "the reason",
        || matches!(s.views.cached_service("dc2", "db"), Lookup::Warm(live) if live.down.is_some()),
    )
    .await;
    s.fake
        .put("dc2", instance("n3", "10.2.0.3", "d1", "db", 80));
    s.fake.refuse("dc2", None);
    until("the change", || {
        s.views
            .peek_service("dc2", "db")
            .is_some_and(|v| v.instances.len() == 2)
    })
    .await;
}

#[tokio::test]
async fn an_agent_that_restarts_while_a_datacenter_is_cut_off_knows_its_names() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("views");
    let s = stage();
    s.views.save_in(file.clone()).await;
    assert_eq!(
        s.views
            .service(Some("dc2"), "web", soon())
            .await
            .unwrap()
            .value
            .instances
            .len(),
        1
    );
    s.stop.cancel();
    s.views.stopped().await;

    s.fake.refuse("dc2", Some(Reason::Unreachable));
    s.fake.refuse("dc3", Some(Reason::Unreachable));
    let stop = CancellationToken::new();
    let views = Views::start(
        s.fake.channel(),
        "dc1".into(),
        Limits::default(),
        stop.clone(),
    );
    views.save_in(file.clone()).await;
    // The failure of a name that was not saved must not hide the others.
    assert!(views.node(Some("dc2"), "new", soon()).await.is_err());
    let old = views.service(Some("dc2"), "web", soon()).await.unwrap();
    assert_eq!(
        (old.value.instances.len(), old.down),
        (1, Some(Reason::Unreachable))
    );
    assert!(old.age.is_some(), "its age is told");
    assert!(
        views.service(Some("dc3"), "web", soon()).await.is_err(),
        "of that nothing is known"
    );

    // Current content replaces the saved one as soon as the datacenter is reachable.
    s.fake
        .put("dc2", instance("n3", "10.2.0.3", "w1", "Web", 80));
    s.fake.refuse("dc2", None);
    until("the change", || {
        views
            .peek_service("dc2", "web")
            .is_some_and(|v| v.instances.len() == 2)
    })
    .await;
    stop.cancel();
    views.stopped().await;

    // Another token may have other rights.
    s.fake.refuse("dc2", Some(Reason::Unreachable));
    let views = Views::start(
        s.fake.channel(),
        "dc1".into(),
        Limits::default(),
        CancellationToken::new(),
    );
    views.set_token(Some("another".into()));
    views.save_in(file.clone()).await;
    assert!(views.service(Some("dc2"), "web", soon()).await.is_err());
}

/// The gateways' copy may be newer or older than the one that the agent saved.
#[tokio::test]
async fn an_agent_that_restarts_while_a_datacenter_is_cut_off_takes_the_newer_copy() {
    let minutes = |n: u64| Duration::from_secs(60 * n);
    for (gateways, node) in [(minutes(1), "n2"), (minutes(120), "saved")] {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("views");
        let before = SavedFile::default();
        before.open(file.clone(), None);
        let upsert = vec![instance("saved", "10.2.0.9", "w1", "Web", 80)];
        let mut content = Vec::new();
        Change::ServiceHealth(ServiceHealthChange {
            upsert,
            remove: Vec::new(),
        })
        .encode(&mut content);
        before.insert(
            TopicKind::ServiceHealth,
            "dc2/web",
            7,
            minutes(60),
            &content.into(),
            Reader {
                token_version: before.token_version(),
                permissions: 0,
            },
        );
        before.write(Instant::now(), true);

        let s = stage();
        s.views.save_in(file.clone()).await;
        s.fake.world.lock().unwrap().last_known = Some(gateways);
        s.fake.refuse("dc2", Some(Reason::Unreachable));
        let old = s.views.service(Some("dc2"), "web", soon()).await.unwrap();
        let nodes: Vec<_> = old
            .value
            .instances
            .iter()
            .map(|i| i.node.as_ref().unwrap().name.as_str())
            .collect();
        assert_eq!(nodes, [node], "{gateways:?}");
        assert!(
            old.age.is_some_and(|age| age >= gateways.min(minutes(60))),
            "{:?}",
            old.age
        );
        s.stop.cancel();
        s.views.stopped().await;
    }
}
