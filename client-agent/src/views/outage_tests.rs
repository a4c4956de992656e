//! Tests many views of a datacenter that does not answer.
#![allow(clippy::disallowed_methods, reason = "a test's clock")]

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use causeway_proto::rejection::Reason;

use super::fake::instance;
use super::subscriptions::outage::MAX_RETRY_INTERVAL;
use super::tests::{Stage, soon, stage};
use super::view::STALE_THRESHOLD;
use super::{LiveValue, Lookup, NodeView};
use crate::{TEST_TIMEOUT, until};

/// Names of so many nodes that their views would not all have a turn before the deadline.
fn nodes() -> impl Iterator<Item = String> {
    (0..turns_in(2 * TEST_TIMEOUT)).map(|n| format!("node-{n}"))
}

/// The most turns in this time: a few quick ones at first, and one that was under way.
fn turns_in(time: Duration) -> usize {
    6 + usize::try_from(2 * time.as_millis() / MAX_RETRY_INTERVAL.as_millis()).unwrap()
}

fn register(s: &Stage, address: &str) {
    nodes().for_each(|node| {
        s.fake
            .put("dc2", instance(&node, address, "web", "web", 80))
    });
}

async fn until_all(s: &Stage, what: &str, holds: impl Fn(&LiveValue<NodeView>) -> bool) {
    let holds_for = |node: String| matches!(s.views.cached_node("dc2", &node), Lookup::Warm(live) if holds(&live));
    until(what, || nodes().all(holds_for)).await;
}

/// An agent with a view of each node of dc2, which is cut off.
async fn cut_off() -> Stage {
    let s = stage();
    register(&s, "10.2.0.1");
    for node in nodes() {
        s.views.node(Some("dc2"), &node, soon()).await.unwrap();
    }
    s.fake.refuse("dc2", Some(Reason::Unreachable));
    until_all(&s, "all know why", |live| {
        live.down == Some(Reason::Unreachable)
    })
    .await;
    s
}

/// Waits for more retries than may be made in this time, and asserts that they took longer.
async fn assert_paced(s: &Stage, time: Duration) {
    let before = s.fake.streams.load(Ordering::SeqCst);
    let began = Instant::now();
    let retries = || s.fake.streams.load(Ordering::SeqCst) - before;
    until("they retry", || retries() > turns_in(time)).await;
    assert!(
        retries() <= turns_in(began.elapsed()),
        "{} retries in {:?}",
        retries(),
        began.elapsed()
    );
}

#[tokio::test]
async fn views_take_turns_and_come_back_together() {
    let s = cut_off().await;
    assert_paced(&s, MAX_RETRY_INTERVAL).await;
    s.fake.refuse("dc2", None);
    until_all(&s, "all are back", |live| live.up).await;
}

#[tokio::test]
async fn all_views_learn_of_a_removal() {
    let s = cut_off().await;
    s.fake.world.lock().unwrap().removed = true;
    until("no view is left", || s.views.is_empty()).await;
}

#[tokio::test]
async fn only_a_newer_copy_of_the_gateways_makes_all_views_ask() {
    let s = cut_off().await;
    {
        // An old copy without the node is sent again and again, and never taken.
        let mut world = s.fake.world.lock().unwrap();
        world.instances.remove("dc2");
        world.last_known = Some(Duration::from_millis(1));
    }
    assert_paced(&s, 2 * STALE_THRESHOLD).await;
    register(&s, "10.2.0.2");
    let is_newer = |live: &LiveValue<NodeView>| {
        live.value
            .node
            .iter()
            .any(|node| node.address == "10.2.0.2")
    };
    until_all(&s, "all have the newer copy", is_newer).await;
}
