//! Selections at the calling agent: their rules, their files and their lifetime.

use bytes::Bytes;
use serde_json::{Value, json};

use causeway_proto::selector::Selector;

use super::lone_caller::{Caller, define, next_flow, recording_gateway};
use super::*;
use crate::caller::life::{IDLE_TIMEOUT, RENEWAL_INTERVAL, UNUSED_TIMEOUT};
use crate::carrier::flow_task::OPEN_TIMEOUT;
use crate::carrier::outcome::Outcome;

fn tagged(tag: &str) -> Host {
    let selector = Selector {
        tags: vec![tag.to_owned()],
        ..Selector::default()
    };
    Host::selection("dc2", "db", "", selector)
}

#[tokio::test]
async fn watched_selections_get_more_files_and_are_never_evicted() {
    // The shares are two files, and five more for watched selections.
    let caller = Caller::start(no_rules(), 10, Arc::new(Vec::new)).await;
    let hosts = ["a", "b", "c", "d"].map(tagged);
    for host in &hosts[..3] {
        caller.listen(host).await;
        // A client is between two of its queries.
        assert!(caller.tunnel.track(host, &mut Default::default()));
    }
    caller.listen(&hosts[3]).await;
    assert_eq!(caller.names(), hosts);
}

#[tokio::test]
async fn listeners_of_selections_stay_within_their_share_of_the_files() {
    // The share is two files.
    let caller = Caller::start(no_rules(), 10, Arc::new(Vec::new)).await;
    let [a, b, c, d] = ["a", "b", "c", "d"].map(tagged);
    caller.listen(&a).await.metrics.begin();
    caller.listen(&b).await;
    let of_c = caller.listen(&c).await;
    assert_eq!(caller.names(), [a, c], "the idle one makes room");
    assert_eq!(
        caller.tunnel.cached_addressing(&b, &demand(caller.port)),
        None
    );
    caller.until_closed(&b).await;

    of_c.metrics.begin();
    let refused = caller.look_up(&d).await;
    assert!(
        matches!(&refused, Addressing::Unavailable(reason) if reason.contains("LimitNOFILE")),
        "{refused:?}"
    );
    of_c.metrics.end(&Outcome::Regular);
    until(&caller.tunnel, async || {
        caller.look_up(&d).await.virtual_address().is_some()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_selection_expires_unless_it_is_looked_up_or_connected_to() {
    let caller = Caller::start(no_rules(), 1000, Arc::new(Vec::new)).await;
    let plain = Host::new("dc2", Kind::Service, "db");
    let [unused, asked, idle, busy] = ["a", "b", "c", "d"].map(tagged);
    for host in [&plain, &unused, &asked] {
        caller.listen(host).await;
    }
    let once = caller.listen(&idle).await;
    once.metrics.begin();
    once.metrics.end(&Outcome::Regular);
    caller.listen(&busy).await.metrics.begin();
    sleep(2 * RECONCILE_INTERVAL).await;

    // Cached DNS answers are dropped, so that the next lookup gets here.
    let version = caller.tunnel.view_version().version();
    sleep(RENEWAL_INTERVAL).await;
    assert_ne!(caller.tunnel.view_version().version(), version);
    assert_eq!(caller.names().len(), 5);
    caller.listen(&asked).await;

    sleep(UNUSED_TIMEOUT).await;
    assert_eq!(caller.names(), [plain.clone(), asked, idle, busy.clone()]);
    caller.until_closed(&unused).await;

    let next_week = Instant::now() + IDLE_TIMEOUT;
    caller.tunnel.0.state.lock().expire_selections(next_week);
    assert_eq!(caller.names(), [plain, busy]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_filter_does_not_hold_up_other_names() {
    let caller = Caller::start(no_rules(), 1000, Arc::new(Vec::new)).await;
    let slow = tagged("a");
    caller.listen(&slow).await;
    let inner = &caller.tunnel.0;
    let selected = inner.selected(&slow).unwrap();

    let deadline = Instant::now() + TEST_TIMEOUT;
    std::thread::scope(|scope| {
        let _stalled = selected.stall();
        // Only a change makes the periodic reconciliation evaluate a name again.
        inner.exports_version.invalidate();
        let runtime = tokio::runtime::Handle::current();
        let slow = &slow;
        scope.spawn(move || {
            let _entered = runtime.enter();
            inner.listen(slow, None)
        });
        // The lookup and the periodic reconciliation each hold a reference while they evaluate.
        while Arc::strong_count(&selected) < 4 {
            assert!(Instant::now() < deadline, "they do not both evaluate");
            std::thread::yield_now();
        }
        assert!(inner.state.try_lock_for(TEST_TIMEOUT).is_some());
    });
}

/// An entry whose subsets `a` and `b` select by those tags.
fn with_default_subset(service: &str, default: &str) -> Value {
    let subset = |tag| json!({"Filter": format!("{tag} in Service.Tags")});
    json!({"Name": service, "DefaultSubset": default, "Subsets": {"a": subset("a"), "b": subset("b")}})
}

/// The service and the conditions of a flow.
fn describe(target: &Target) -> String {
    let selector = target.selector.as_deref().cloned().unwrap_or_default();
    format!("{} ({selector})", target.service)
}

#[tokio::test]
async fn a_udp_session_follows_a_new_default_subset_and_a_redirect() {
    let (resolver, (gateways, mut opened)) = (no_rules(), recording_gateway());
    define(&resolver, with_default_subset("mail", "a"));
    let caller = Caller::start(resolver.clone(), 1000, gateways).await;
    let host = Host::new("dc2", Kind::Service, "mail");
    caller.listen(&host).await;
    let program = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let to = (address::of(&host), caller.port);
    program.send_to(b"line", to).await.unwrap();
    let (mut old, target) = next_flow(&mut opened).await;
    assert_eq!(describe(&target), "mail (filter a in Service.Tags)");

    let mut redirect = with_default_subset("mail", "");
    redirect["Redirect"] = json!({"ServiceSubset": "a"});
    for (entry, expected) in [
        (
            with_default_subset("mail", "b"),
            "mail (filter b in Service.Tags)",
        ),
        (redirect, "mail (filter a in Service.Tags)"),
    ] {
        define(&resolver, entry);
        until(&caller.tunnel, async || {
            let has_moved = !opened.is_empty();
            if !has_moved {
                program.send_to(b"line", to).await.unwrap();
            }
            has_moved
        })
        .await;
        let (new, target) = next_flow(&mut opened).await;
        assert_eq!(describe(&target), expected);
        let ended = async { while old.incoming.next().await.is_ok() {} };
        timeout(TEST_TIMEOUT, ended).await.unwrap();
        old = new;
    }

    // A program that only receives gets nothing more from an instance that is left out.
    define(&resolver, with_default_subset("mail", "b"));
    until(&caller.tunnel, async || {
        old.send_now(&Frame::Datagram(Bytes::from_static(b"news")));
        old.out.is_closed()
    })
    .await;
}

#[tokio::test]
async fn a_stored_address_follows_a_redirect_to_another_service() {
    let (resolver, (gateways, mut opened)) = (no_rules(), recording_gateway());
    let caller = Caller::start(resolver.clone(), 1000, gateways).await;
    let host = Host::new("dc2", Kind::Service, "db");
    caller.listen(&host).await;
    define(
        &resolver,
        json!({"Name": "db", "Redirect": {"Service": "mail"}}),
    );
    // The catalog lists the service's own instances, and gives them another address now.
    let whole = resolver.rules().whole_subset("db");
    let own = Host::selection("dc2", "db", whole, Selector::default());
    caller.listen(&own).await;

    for (host, expected) in [(&host, "mail ()"), (&own, "db ()")] {
        let _program = TcpStream::connect((address::of(host), caller.port))
            .await
            .unwrap();
        let (stream, target) = next_flow(&mut opened).await;
        assert_eq!(describe(&target), expected);
        stream.send_now(&Frame::Refuse(Refusal::Other, "test".to_owned()));
    }
    // Only `mail` has a UDP port.
    until(&caller.tunnel, async || {
        caller.tunnel.list()[0].udp_ports == [caller.port]
    })
    .await;
}

/// An agent that has no rules until the test defines some.
fn unknown_rules() -> Resolver {
    let stop = CancellationToken::new();
    stop.cancel();
    let channel = Fake::new().channel();
    let views = Views::start(
        channel.clone(),
        "dc1".to_owned(),
        views::Limits::default(),
        stop.clone(),
    );
    Resolver::start(channel, views, ("n1", None), None, stop)
}

#[tokio::test(start_paused = true)]
async fn a_flow_waits_for_the_rules_and_never_goes_without_them() {
    let (resolver, (gateways, _opened)) = (unknown_rules(), recording_gateway());
    let caller = Caller::start(resolver.clone(), 1000, gateways).await;
    let plain = caller
        .listen(&Host::new("dc2", Kind::Service, "mail"))
        .await;
    let subset = caller
        .listen(&Host::selection("dc2", "mail", "b", Selector::default()))
        .await;
    let target = async |accepting: &AcceptLoop, udp| {
        let found = accepting.target(None, udp, Instant::now()).await;
        let reason = || accepting.metrics.read().error.unwrap();
        found
            .map(|(_, target)| describe(&target))
            .ok_or_else(reason)
    };

    for udp in [false, true] {
        let started = Instant::now();
        let reason = target(&plain, udp).await.unwrap_err();
        assert!(
            reason.contains("has not read the service-resolver"),
            "{reason}"
        );
        assert_eq!(started.elapsed().as_secs(), OPEN_TIMEOUT.as_secs());
    }

    let arrive = async {
        sleep(OPEN_TIMEOUT / 2).await;
        define(&resolver, with_default_subset("mail", "a"));
    };
    let (default, named, ()) = tokio::join!(target(&plain, false), target(&subset, true), arrive);
    assert_eq!(default.unwrap(), "mail (filter a in Service.Tags)");
    assert_eq!(named.unwrap(), "mail (filter b in Service.Tags)");

    // An error of the rules is not taken for their absence.
    define(&resolver, json!({"Name": "mail"}));
    let reason = target(&subset, false).await.unwrap_err();
    assert!(reason.contains("has no subset"), "{reason}");
}

#[tokio::test(start_paused = true)]
async fn a_retired_subset_is_no_fault() {
    let resolver = no_rules();
    define(&resolver, with_default_subset("db", "a"));
    let caller = Caller::start(resolver.clone(), 1000, Arc::new(Vec::new)).await;
    let host = Host::selection("dc2", "db", "b", Selector::default());
    caller.listen(&host).await;
    resolver.define(&[]);
    until(&caller.tunnel, async || caller.names().is_empty()).await;
    caller.until_closed(&host).await;
}
