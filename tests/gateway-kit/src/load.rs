//! Calls at a steady rate over a link whose network a test can degrade.

use std::time::{Duration, Instant};

use causeway_proto::channel::Channel;
use causeway_proto::meta::GRPC_TIMEOUT;
use causeway_testkit::disturbance::assert_timely;
use http::HeaderValue;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::support::*;
use crate::wan::Wan;

pub const RTT: Duration = Duration::from_millis(80);

pub fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// How long to watch a link: `LINK_SECONDS`, or this many seconds.
pub fn watch_time(seconds: u64) -> Duration {
    Duration::from_secs(
        std::env::var("LINK_SECONDS")
            .ok()
            .and_then(|s| s.parse().ok())
            .unwrap_or(seconds),
    )
}

/// Sends reads at a steady rate without waiting for answers. A machine that cannot keep up gets
/// fewer.
pub struct Load {
    stop: CancellationToken,
    task: JoinHandle<Figures>,
}

/// Outcome of the calls of a load.
#[derive(Debug, Default)]
pub struct Figures {
    /// Latencies in ascending order.
    pub took: Vec<Duration>,
    pub failed: Vec<String>,
    /// Whether a gateway or the network between them stalled.
    pub has_stalled: bool,
}

impl Load {
    pub fn start(channels: Vec<(Channel, &'static str)>, every: Duration) -> Self {
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let started = Instant::now();
            let mut calls = JoinSet::new();
            let mut ticks = tokio::time::interval(every);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let mut next = channels.iter().cycle();
            while !stopped.is_cancelled() {
                ticks.tick().await;
                let (channel, to) = next.next().unwrap().clone();
                calls.spawn(async move {
                    let start = Instant::now();
                    let mut request = request(GET, to, "x");
                    request
                        .headers_mut()
                        .insert(GRPC_TIMEOUT, HeaderValue::from_static("60S"));
                    let answer = read(channel.call(request).await.unwrap()).await;
                    let at = start.duration_since(started);
                    (
                        start.elapsed(),
                        answer
                            .err()
                            .map(|reason| format!("to {to} at {at:?}: {reason:?}")),
                    )
                });
            }
            let mut figures = Figures::default();
            while let Some(call) = calls.join_next().await {
                let (took, failed) = call.unwrap();
                figures.took.push(took);
                figures.failed.extend(failed);
            }
            figures.took.sort();
            figures.has_stalled = has_stalled(started);
            figures
        });
        Self { stop, task }
    }

    /// Stops the load and waits for the calls in flight.
    pub async fn end(self) -> Figures {
        self.stop.cancel();
        self.task.await.unwrap()
    }
}

impl Figures {
    /// Asserts that no call failed.
    #[track_caller]
    pub fn assert_no_failures(&self) {
        assert_timely(
            self.failed.is_empty(),
            self.has_stalled,
            format_args!(
                "{} of {} calls failed: {:#?}",
                self.failed.len(),
                self.took.len(),
                self.failed
            ),
        );
    }

    /// Asserts that the link survived: the number of handshakes is still the one from before the
    /// calls.
    #[track_caller]
    pub fn assert_same_link(&self, wan: &Wan, handshakes: usize) {
        assert_timely(
            wan.handshakes() == handshakes,
            self.has_stalled,
            "a connection was begun anew",
        );
    }

    /// Latency at this percentile.
    pub fn percentile(&self, percent: usize) -> Duration {
        self.took[(self.took.len() * percent / 100).min(self.took.len() - 1)]
    }
}

/// dc1 dials dc2 through an emulator with these conditions. There is no other path.
pub async fn through(
    conditions: impl FnOnce(&Wan),
) -> (Federation, Wan, TestDatacenter, TestDatacenter) {
    let federation = Federation::new(&["dc1", "dc2"]);
    let two = federation.hub().await;
    let wan = Wan::to(two.addr()).await;
    conditions(&wan);
    let one = federation
        .datacenter("dc1")
        .outbound_only()
        .dials(&[wan.addr])
        .start()
        .await;
    one.linked("dc2").await;
    (federation, wan, one, two)
}

/// dc1 and dc2 are linked at a round trip of [`RTT`]. Both gateways show the link.
pub async fn pair() -> (Federation, Wan, TestDatacenter, TestDatacenter) {
    let (federation, wan, one, two) = through(|wan| wan.delay(RTT / 2, Duration::ZERO)).await;
    two.linked("dc1").await;
    (federation, wan, one, two)
}

/// As [`pair`], for tests that count handshakes: on a busy machine TCP may win, and QUIC is then
/// dialled again seconds later.
pub async fn pair_over_quic() -> (Federation, Wan, TestDatacenter, TestDatacenter) {
    let (federation, wan, one, two) = pair().await;
    until("a link over QUIC", || one.path("dc2") == "quic").await;
    (federation, wan, one, two)
}

/// dc1 and dc2 have a single link, for tests that count calls: with a standby link, an unanswered
/// call is sent over both.
pub async fn one_link() -> (Federation, Wan, TestDatacenter, TestDatacenter) {
    let (federation, wan, one, two) = through(|wan| wan.block_tcp(true)).await;
    two.linked("dc1").await;
    (federation, wan, one, two)
}

/// Waits until both gateways have a standby TCP link beside the QUIC link.
pub async fn standby(one: &TestDatacenter, two: &TestDatacenter) {
    let up =
        |from: &TestDatacenter, to: &TestDatacenter| from.is_up(&to.plan.config.node_name, "tcp");
    until("a TCP link that stands by", || up(one, two) && up(two, one)).await;
}

pub fn both(one: &TestDatacenter, two: &TestDatacenter) -> Vec<(Channel, &'static str)> {
    vec![(one.channel(), "dc2"), (two.channel(), "dc1")]
}
