//! Writes across datacenters take effect exactly once, whatever happens to the links meanwhile.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use causeway_gateway_testkit::load::*;
use causeway_gateway_testkit::support::*;
use causeway_gateway_testkit::wan::Wan;
use causeway_proto::channel::Channel;
use causeway_proto::meta::{GRPC_TIMEOUT, IDEMPOTENCY_KEY, IdempotencyKey};
use causeway_proto::rejection::Reason;
use causeway_testkit::disturbance::assert_timely;
use http::HeaderValue;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

const WRITERS: u32 = 16;

/// Clients that write without a pause, each time a different word.
struct Writers {
    since: Instant,
    stop: CancellationToken,
    tasks: JoinSet<(Vec<String>, Vec<String>)>,
}

impl Writers {
    fn start(channel: &Channel, count: u32) -> Self {
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        let next = Arc::new(AtomicU32::new(0));
        for _ in 0..count {
            let channel = channel.clone();
            let stop = stop.clone();
            let next = Arc::clone(&next);
            tasks.spawn(async move {
                let mut done = Vec::new();
                let mut failed = Vec::new();
                while !stop.is_cancelled() {
                    let word = format!("word {}", next.fetch_add(1, Ordering::Relaxed));
                    let mut request = request(APPLY, "dc2", word.clone());
                    request
                        .headers_mut()
                        .insert(GRPC_TIMEOUT, HeaderValue::from_static("60S"));
                    match read(channel.call(request).await.unwrap()).await {
                        Ok(_) => done.push(word),
                        // Immediate refusals must not keep the task from being cancelled when the
                        // test fails.
                        Err(reason) => {
                            failed.push(format!("{word}: {reason:?}"));
                            tokio::task::yield_now().await;
                        }
                    }
                }
                (done, failed)
            });
        }
        Self {
            since: Instant::now(),
            stop,
            tasks,
        }
    }

    /// Asserts that each acknowledged word is stored, none is stored twice, and no write failed.
    async fn judge(mut self, what: &str, toy: &StubServer) {
        self.stop.cancel();
        let mut done = Vec::new();
        let mut failed = Vec::new();
        while let Some(writer) = self.tasks.join_next().await {
            let (d, f) = writer.unwrap();
            done.extend(d);
            failed.extend(f);
        }

        let effects = toy.effects.lock().unwrap().clone();
        let once: BTreeSet<_> = effects.values().cloned().collect();
        let arrivals = toy.arrivals.load(Ordering::SeqCst);
        println!(
            "{what}: {} writes acknowledged, {} failed; {arrivals} arrivals made {} effects",
            done.len(),
            failed.len(),
            effects.len()
        );
        assert_eq!(once.len(), effects.len(), "a word is there twice");

        for word in &done {
            assert!(
                once.contains(word),
                "{word} was acknowledged and is not there"
            );
        }
        assert_timely(
            failed.is_empty(),
            has_stalled(self.since),
            format_args!("{failed:#?}"),
        );
        assert!(
            arrivals > effects.len(),
            "no write came twice, so that nothing was tried"
        );
    }
}

async fn moment(rng: &mut StdRng, max: u64) {
    tokio::time::sleep(ms(rng.random_range(max / 4..max))).await;
}

#[test]
fn links_cut_at_random_moments() {
    repeat_if_stalled(async || {
        let (_federation, wan, one, two) = pair().await;
        standby(&one, &two).await;
        let seed = 1;
        let mut rng = StdRng::seed_from_u64(seed);
        let writers = Writers::start(&one.channel(), WRITERS);

        for round in 0..6 {
            moment(&mut rng, 400).await;
            match round % 3 {
                0 => {
                    wan.block_udp(true);
                    until("TCP", || wan.tcp_connections() > 0).await;
                    moment(&mut rng, 1500).await;
                    wan.cut_tcp();
                    wan.block_udp(false);
                }
                1 => wan.rebind(),
                _ => {
                    wan.blackout(true);
                    moment(&mut rng, 1500).await;
                    wan.blackout(false);
                }
            }
            // Outages that follow each other unnoticed would add up to one in which writes are rightly
            // refused.
            let before = two.toy.arrivals.load(Ordering::SeqCst);
            until("writes go on", || {
                two.toy.arrivals.load(Ordering::SeqCst) > before + 4 * WRITERS as usize
            })
            .await;
            standby(&one, &two).await;
        }
        moment(&mut rng, 400).await;
        writers
            .judge(&format!("links cut (seed {seed})"), &two.toy)
            .await;
    });
}

#[test]
fn one_of_two_gateways_killed() {
    repeat_if_stalled(async || {
        let federation = Federation::new(&["dc1", "dc2"]);
        // Servers behind both gateways.
        let toy = Arc::new(StubServer {
            datacenter: "dc2".into(),
            ..StubServer::default()
        });

        // So that many writes are applied but not yet answered when the gateway is killed.
        toy.slow_ms.store(200, Ordering::SeqCst);
        let mut far = Vec::new();
        for name in ["a", "b"] {
            let mut plan = federation
                .datacenter("dc2")
                .with(|c| c.node_name = name.into())
                .with(|c| c.advertise = vec!["127.0.0.1:1".into()]);
            plan.toy = Some(Arc::clone(&toy));
            let dc = plan.start().await;
            let wan = Wan::to(dc.addr()).await;
            wan.delay(RTT / 2, Duration::ZERO);
            far.push((dc, wan));
        }

        let one = federation
            .datacenter("dc1")
            .outbound_only()
            .dials(&[far[0].1.addr, far[1].1.addr])
            .start()
            .await;
        one.linked("dc2").await;
        for (dc, _) in &far {
            standby(&one, dc).await;
        }
        let writers = Writers::start(&one.channel(), WRITERS);
        until("writes", || toy.arrivals.load(Ordering::SeqCst) > 50).await;

        let chosen = {
            let datacenters = one.gateway().statuses();
            let datacenters = datacenters.borrow();
            let links = datacenters.iter().flat_map(|s| &s.links);
            links
                .into_iter()
                .find(|l| l.chosen)
                .map(|l| l.gateway.clone())
                .unwrap()
        };
        let at = far
            .iter()
            .position(|(dc, _)| dc.plan.config.node_name == chosen)
            .unwrap();
        let (dies, _wan) = far.remove(at);
        dies.kill().await;
        let before = toy.arrivals.load(Ordering::SeqCst);
        until("more writes", || {
            toy.arrivals.load(Ordering::SeqCst) > before + 200
        })
        .await;
        writers.judge("a gateway killed", &toy).await;
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_keeps_the_name_that_it_has_and_ages() {
    let (_federation, _wan, one, two) = pair().await;
    let mut named = request(APPLY, "dc2", "x");
    named.headers_mut().insert(
        IDEMPOTENCY_KEY,
        IdempotencyKey::new(7)
            .aged(Duration::from_secs(3))
            .header_value(),
    );
    let started = Instant::now();
    read(one.channel().call(named).await.unwrap())
        .await
        .unwrap();
    let call = IdempotencyKey::from_headers(&two.toy.last_headers.lock().unwrap()).unwrap();
    let ages = Duration::from_secs(3)..Duration::from_secs(4) + started.elapsed();
    assert!(call.id == 7 && ages.contains(&call.age), "{call:?}");
    // Reads have no idempotency key.
    send_request(&one.channel(), GET, "dc2", "x").await.unwrap();
    assert_eq!(
        IdempotencyKey::from_headers(&two.toy.last_headers.lock().unwrap()),
        None
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_may_have_happened_says_so() {
    let (_federation, wan, one, two) = pair().await;
    two.toy.mute.store(true, Ordering::SeqCst);
    let channel = one.channel();
    let asked = tokio::spawn(async move {
        let mut request = request(APPLY, "dc2", "x");
        request
            .headers_mut()
            .insert(GRPC_TIMEOUT, HeaderValue::from_static("3S"));
        read(channel.call(request).await.unwrap()).await
    });
    until("it arrives", || two.toy.arrivals.load(Ordering::SeqCst) > 0).await;
    wan.blackout(true);
    let (reason, text) = asked.await.unwrap().unwrap_err();
    assert_eq!(reason, Reason::OutcomeUnknown);
    assert!(
        text.ends_with("the write may or may not have happened"),
        "{text}"
    );
}
