//! Tests that each instance comes first equally often, because most programs connect to the first
//! record.
#![allow(clippy::disallowed_methods, reason = "a test's clock")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use causeway_agent::views::fake::{Fake, check, instance};
use causeway_agent::views::{Limits, Views};
use causeway_proto::catalog::Weights;
use causeway_proto::rejection::Reason;
use hickory_proto::op::Message;
use hickory_proto::rr::{RData, RecordType};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio_util::sync::CancellationToken;

use crate::lookup::answer::Setup;
use crate::server::worker::{Outcome, Worker};
use crate::tests::query;
use crate::{Config, TEST_CLIENT, TEST_TIMEOUT};

/// The name, the type and the EDNS size of a query.
type Question = (&'static str, RecordType, Option<u16>);

/// `few` has 4 healthy instances among 7, and `many` has more than fit into a response or into the
/// cache. Each instance has the weight of its port.
const SERVICES: [(&str, i32, i32); 2] = [("few", 4, 7), ("many", 80, 80)];

const QUESTIONS: [(Question, usize); 5] = [
    (("few.service.dc2.consul.", RecordType::A, None), 4),
    (("few.service.dc2.consul.", RecordType::SRV, None), 4),
    // Resolvers randomise the case, and such responses are not cached.
    (("fEw.service.dc2.consul.", RecordType::SRV, None), 4),
    (("many.service.dc2.consul.", RecordType::A, None), 80),
    (
        ("many.service.dc2.consul.", RecordType::SRV, Some(1232)),
        80,
    ),
];

async fn start() -> (Fake, Views) {
    let fake = Fake::new();
    for (name, healthy, all) in SERVICES {
        for n in 1..=all {
            let mut one = instance(&format!("n{n}"), &format!("10.0.0.{n}"), name, name, n);
            one.service.as_mut().unwrap().weights = Some(Weights {
                passing: n,
                warning: 1,
            });
            one.checks.extend((n > healthy).then(|| check("critical")));
            fake.put("dc2", one);
        }
    }
    let stop = CancellationToken::new();
    let views = Views::start(fake.channel(), "dc1".into(), Limits::default(), stop);
    for (name, ..) in SERVICES {
        let deadline = Instant::now() + TEST_TIMEOUT;
        views.service(Some("dc2"), name, deadline).await.unwrap();
    }
    (fake, views)
}

fn worker(views: &Views, seed: usize) -> Worker {
    let setup = Arc::new(Setup::new(Config::default()).unwrap());
    Worker::new(views.clone(), setup, SmallRng::seed_from_u64(seed as u64))
}

fn first_record(worker: &mut Worker, (name, kind, edns): Question, now: Instant) -> String {
    let packet = query(name, kind, edns).to_vec().unwrap();
    let outcome = worker.take(&packet, TEST_CLIENT, now, 0);
    assert!(matches!(outcome, Outcome::Answered), "{outcome:?}");
    let first = Message::from_vec(worker.answer()).unwrap().answers[0]
        .data
        .clone();
    if let RData::SRV(record) = &first {
        assert_eq!(record.weight, record.port);
    }
    first.to_string()
}

/// Draws 100 first records for each instance. The limits are five standard deviations.
fn assert_even(question: Question, instances: usize, draw: impl FnMut(usize) -> String) {
    let mut counts = BTreeMap::<String, usize>::new();
    for first in (0..100 * instances).map(draw) {
        *counts.entry(first).or_default() += 1;
    }
    assert!(
        counts.len() == instances && counts.values().all(|count| (50..=150).contains(count)),
        "{question:?}: {counts:?}"
    );
}

#[tokio::test]
async fn the_first_answers_of_many_agents_are_spread() {
    let ((_fake, views), now) = (start().await, Instant::now());
    for (question, instances) in &QUESTIONS[..4] {
        assert_even(*question, *instances, |seed| {
            first_record(&mut worker(&views, seed), *question, now)
        });
    }
}

#[tokio::test]
async fn cached_answers_are_spread() {
    let ((_fake, views), now) = (start().await, Instant::now());
    let mut worker = worker(&views, 1);
    for (question, instances) in &QUESTIONS[..3] {
        assert_even(*question, *instances, |_| {
            first_record(&mut worker, *question, now)
        });
    }
    assert!(worker.hits > 700, "{} hits", worker.hits);

    // The cache holds fewer orders than there are instances, but every instance gets its turn.
    for (question, instances) in &QUESTIONS[3..] {
        let firsts = (0..100 * instances).map(|_| first_record(&mut worker, *question, now));
        assert_eq!(
            std::collections::BTreeSet::from_iter(firsts).len(),
            *instances
        );
    }
}

#[tokio::test]
async fn stale_answers_are_spread() {
    let (fake, views) = start().await;
    fake.refuse("dc2", Some(Reason::Unreachable));
    for (name, ..) in SERVICES {
        let is_down = views.wait_for_service("dc2", name, |live| !live.up);
        tokio::time::timeout(TEST_TIMEOUT, is_down).await.unwrap();
    }
    let (mut worker, now) = (worker(&views, 1), Instant::now());
    for (question, instances) in &QUESTIONS[..4] {
        assert_even(*question, *instances, |_| {
            first_record(&mut worker, *question, now)
        });
    }
    assert_eq!(worker.hits, 0);
}
