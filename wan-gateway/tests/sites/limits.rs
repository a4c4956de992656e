//! One datacenter exhausts each of its limits in turn. The refusal names the limit, a metric names
//! the datacenter, and calls between the other datacenters succeed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use causeway_gateway_testkit::greedy::*;
use causeway_gateway_testkit::load::both;
use causeway_gateway_testkit::rogue::*;
use causeway_gateway_testkit::support::*;
use tokio::task::JoinSet;

/// Two datacenters that call each other all the time.
pub(super) struct CallingPair {
    answered: Arc<[AtomicUsize; 2]>,
    _asking: JoinSet<()>,
}

impl CallingPair {
    pub(super) fn ask_each_other(one: &TestDatacenter, two: &TestDatacenter) -> Self {
        let (answered, mut asking) = (Arc::<[AtomicUsize; 2]>::default(), JoinSet::new());
        for (way, (channel, to)) in both(one, two).into_iter().enumerate() {
            let answered = Arc::clone(&answered);
            asking.spawn(async move {
                loop {
                    let answer = send_request(&channel, GET, to, "x").await;
                    answered[way].fetch_add(usize::from(answer.is_ok()), Ordering::SeqCst);
                    // Leaves processor time to other tests.
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            });
        }
        Self {
            answered,
            _asking: asking,
        }
    }

    fn count(&self) -> [usize; 2] {
        [0, 1].map(|way| self.answered[way].load(Ordering::SeqCst))
    }

    /// Waits until both datacenters have received some more answers.
    pub(super) async fn are_answered(&self) {
        let before = self.count();
        let more = || {
            self.count()
                .iter()
                .zip(before)
                .all(|(now, before)| *now >= before + 20)
        };
        eventually("the others are answered", more).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_datacenter_that_uses_up_each_limit_is_refused_by_its_name_and_others_are_answered() {
    metrics();
    // Much gossip delays all further gossip of its datacenter, so each of these has a datacenter
    // and gateways of its own.
    let name_for = |limit: &str| match limit {
        "gossip_record" | "gossip_records" => "greedy-records",
        "gossip_frame" => "greedy-frames",
        "gossip_bytes" => "greedy-bytes",
        _ => "greedy",
    };
    let mut shares = BTreeMap::<&'static str, Vec<&'static str>>::new();
    // The tests of the agent's servers reach that limit in memory.
    for limit in LIMITS.into_iter().filter(|limit| *limit != ANSWER_BYTES) {
        shares.entry(name_for(limit)).or_default().push(limit);
    }
    futures::future::join_all(
        shares
            .into_iter()
            .map(|(name, limits)| uses_up(name, limits)),
    )
    .await;
}

/// The datacenter of this name exhausts these limits of a new gateway in turn.
async fn uses_up(name: &'static str, limits: Vec<&'static str>) {
    let federation = Arc::new(Federation::new(&["dc1", "dc2", name]));
    let two = Plan {
        wrap: Some(limited),
        ..federation.datacenter("dc2")
    }
    .with(|config| {
        let limits = &mut config.limits;
        limits.calls_in = 8;
        limits.views_in = 4;
        limits.relayed = 4;
        limits.streams_in = 40;
        limits.relayed_rate = 64 << 10;
        limits.flow_streams = 8;
        limits.calls_out = 8;
        limits.view_bytes = 16 << 20;
    });
    let two = two.start().await;
    let one = federation
        .datacenter("dc1")
        .dials(&[two.addr()])
        .start()
        .await;
    one.linked("dc2").await;
    two.linked("dc1").await;
    let silent = Silent::start().await;
    let others = CallingPair::ask_each_other(&one, &two);

    for limit in limits {
        let rogue = Rogue::link(&federation, name, &two).await;
        let mut target = LimitTarget::new(&federation, &two, rogue, &silent);
        if matches!(limit, "gossip_records" | "gossip_frame") {
            // A single frame exceeds these limits, and costs an unoptimised gateway much processor
            // time.
            target.at_once = 0;
            target.pause = Duration::from_secs(5);
        }
        let greedy = Greedy::at(limit, target);
        eventually(&format!("{limit} is counted"), || is_counted(name, limit)).await;
        if ANSWERED.contains(&limit) {
            let text = format!("{name} has reached the limit {limit:?}");
            let reported = || {
                greedy
                    .refusals
                    .lock()
                    .unwrap()
                    .iter()
                    .any(|refusal| refusal.contains(&text))
            };
            eventually(&format!("it is told of {limit}"), reported).await;
        }
        others.are_answered().await;
    }
}

/// Several greedy datacenters at once, each at another limit.
#[tokio::test(flavor = "multi_thread")]
async fn several_greedy_datacenters_at_once_harm_nobody_else() {
    metrics();
    let names = ["greedy-1", "greedy-2", "greedy-3", "greedy-4"];
    let federation = Arc::new(Federation::new(&[&["dc1", "dc2"], &names[..]].concat()));
    let two = federation.datacenter("dc2").with(|config| {
        let limits = &mut config.limits;
        limits.calls_in = 4;
        limits.streams_in = 40;
        limits.relayed_rate = 64 << 10;
    });
    let two = two.start().await;
    let one = federation
        .datacenter("dc1")
        .dials(&[two.addr()])
        .start()
        .await;
    one.linked("dc2").await;
    two.linked("dc1").await;
    let silent = Silent::start().await;
    let others = CallingPair::ask_each_other(&one, &two);
    let limits = ["calls", "streams", "relayed_bytes", "gossip_record"];
    let mut all = Vec::new();
    for (name, limit) in names.into_iter().zip(limits) {
        let rogue = Rogue::link(&federation, name, &two).await;
        all.push(Greedy::at(
            limit,
            LimitTarget::new(&federation, &two, rogue, &silent),
        ));
    }
    for (name, limit) in names.into_iter().zip(limits) {
        eventually(&format!("{name} has used up {limit}"), || {
            is_counted(name, limit)
        })
        .await;
    }
    others.are_answered().await;
}
