//! Follows the datacenters of the federation at a gateway: whether they are reachable, and their
//! round-trip times.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use causeway_proto::federation::directory_client::DirectoryClient;
use causeway_proto::federation::{DirectoryRequest, GatewayState, GatewayStatus};
use causeway_proto::meta::{Meta, ResponseMeta};
use tokio::time::{sleep, timeout};

use super::{FIRST_LOOKUP_TIMEOUT, Inner, MAX_RESPONSE_BYTES, RPC_TIMEOUT};
use crate::resolver::KnownDatacenter;
use crate::resolver::machine::is_clearly_nearer;
use crate::views::view::STREAM_TIMEOUT;

/// How long a gateway blocks a request for datacenters, and so roughly the maximum age of round
/// trip times. Changes of reachability are reported at once.
const DATACENTERS_QUERY_WAIT: Duration = Duration::from_secs(5);
/// Minimum delay between requests for datacenters, if the gateway blocks them.
const DATACENTERS_QUERY_DELAY: Duration = Duration::from_millis(200);
/// The same delay if the gateway answers at once, or not at all.
const DATACENTERS_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The known datacenters.
#[derive(Debug, Default)]
pub(super) struct Datacenters {
    pub(super) list: Vec<KnownDatacenter>,
    /// Whether a gateway has reported them.
    pub(super) known: bool,
}

/// The gateway that has sent the last reports.
///
/// One that has just started calls every datacenter unreachable until it has dialled it, although its
/// siblings have links. So a gateway's first reports take down only the links that it has had itself.
/// If a link is really down, a later report says so.
#[derive(Debug)]
pub(super) struct Reporter {
    gateway: String,
    since: Instant,
    /// The datacenters that it has reported as linked.
    linked: BTreeSet<Arc<str>>,
}

impl Reporter {
    /// Corrects a report. `last`: the datacenters before it.
    fn review(&mut self, now: Instant, last: &[KnownDatacenter], report: &mut [KnownDatacenter]) {
        if now >= self.since + STREAM_TIMEOUT {
            return;
        }
        let were_linked = last.iter().filter(|known| known.linked);
        let were_linked = BTreeSet::from_iter(were_linked.map(|known| &known.datacenter));
        for known in report {
            if known.linked {
                self.linked.insert(known.datacenter.clone());
            } else if !self.linked.contains(&known.datacenter) {
                known.linked = were_linked.contains(&known.datacenter);
            }
        }
    }
}

/// Keeps the round-trip times that have hardly changed. The spokes of a hub are about equally far
/// away, so noise would bring each of them among the nearest in turn, and open a link to it.
fn without_noise(
    last: &[KnownDatacenter],
    measured: impl Iterator<Item = KnownDatacenter>,
) -> Vec<KnownDatacenter> {
    let last: HashMap<&str, u64> = last
        .iter()
        .filter_map(|known| Some((&*known.datacenter, known.rtt_us?)))
        .collect();
    let damp = |mut known: KnownDatacenter| {
        if let (Some(&old), Some(new)) = (last.get(&*known.datacenter), known.rtt_us)
            && !is_clearly_nearer(old.min(new), old.max(new))
        {
            known.rtt_us = Some(old);
        }
        known
    };
    measured.map(damp).collect()
}

impl Inner {
    pub(super) fn request_datacenters(&self) {
        if !self.needs_datacenters.swap(true, Ordering::AcqRel) {
            self.wake.notify_one();
        }
    }

    pub(super) fn set_datacenters(&self, list: Vec<KnownDatacenter>) {
        let last = self.datacenters.load();
        if last.known && last.list == list {
            return;
        }
        let links = |all: &[KnownDatacenter]| {
            BTreeSet::from_iter(all.iter().map(|one| (one.datacenter.clone(), one.linked)))
        };
        let has_other_links = links(&last.list) != links(&list);
        self.datacenters
            .store(Arc::new(Datacenters { list, known: true }));
        self.datacenters_version.invalidate();
        if has_other_links {
            self.links_version.invalidate();
        }
    }

    /// Requests the datacenters and returns the response's index. `index`: the known one; 0: answer
    /// at once.
    pub(super) async fn fetch_datacenters(&self, index: u64) -> Option<u64> {
        let mut client = DirectoryClient::new(self.channel.clone())
            .max_decoding_message_size(MAX_RESPONSE_BYTES);
        let meta = Meta {
            min_index: index,
            wait: Some(DATACENTERS_QUERY_WAIT),
            ..Meta::default()
        };
        let within = if index > 0 {
            meta.wait_time(1.0) + FIRST_LOOKUP_TIMEOUT
        } else {
            RPC_TIMEOUT
        };
        match timeout(
            within,
            client.sites(meta.request(DirectoryRequest::default())),
        )
        .await
        {
            Ok(Ok(reply)) => {
                let convert = |s: GatewayStatus| {
                    let linked = s.state() == GatewayState::Linked;
                    if s.local || s.state() == GatewayState::Left {
                        return None;
                    }
                    let rtt_us = Some(s.rtt_us).filter(|rtt| *rtt > 0);
                    let datacenter = s.record?.datacenter;
                    Some(KnownDatacenter {
                        datacenter: datacenter.as_str().into(),
                        rtt_us,
                        linked,
                    })
                };
                let index = ResponseMeta::from_response(&reply).index;
                let reply = reply.into_inner();
                let now = Instant::now();
                let last = self.datacenters.load();
                let measured = reply.gateways.into_iter().filter_map(convert);
                let mut list = without_noise(&last.list, measured);
                let mut reporter = self.reporter.lock();
                reporter.take_if(|last| last.gateway != reply.gateway);
                let new = || Reporter {
                    gateway: reply.gateway,
                    since: now,
                    linked: BTreeSet::new(),
                };
                reporter
                    .get_or_insert_with(new)
                    .review(now, &last.list, &mut list);
                self.set_datacenters(list);
                return Some(index);
            }
            // The last known datacenters stay valid, since the views know their own age.
            Ok(Err(status)) => {
                tracing::debug!(
                    error = status.message(),
                    "cannot list datacenters: no gateway answered"
                )
            }
            Err(_) => tracing::debug!("listing datacenters timed out"),
        }
        // The same gateway may answer next, but after a restart.
        *self.reporter.lock() = None;
        None
    }

    pub(super) async fn follow_datacenters(self: Arc<Self>) {
        let mut index = 0;
        loop {
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = async {
                    while !self.needs_datacenters.load(Ordering::Acquire) {
                        self.wake.notified().await;
                    }
                    index = self.fetch_datacenters(index).await.unwrap_or(0);
                    // Without an index, the request has failed or was not held.
                    let delay = if index > 0 { DATACENTERS_QUERY_DELAY } else { DATACENTERS_POLL_INTERVAL };
                    sleep(delay.mul_f64(0.8 + rand::random::<f64>() * 0.4)).await;
                } => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resolver::runtime::fake::{entry, plain, site, stage};

    #[tokio::test]
    async fn a_round_trip_wakes_only_the_decisions_that_rest_on_it() {
        let s = stage();
        s.resolver.define(&[entry("web", &[], true, "0s")]);
        s.until(plain("web"), "own").await;
        let inner = &s.resolver.0;
        let choice = inner.choices.read().get(&plain("web")).unwrap().clone();
        let wakes = |list| {
            let now = std::time::Instant::now();
            // The first one may wake the follower for a view that has just opened.
            (0..2).for_each(|_| inner.update_decision(&choice, now));
            s.resolver.set_datacenters(list);
            !choice
                .decided
                .load()
                .inputs
                .as_ref()
                .unwrap()
                .are_current(now)
        };
        assert!(!wakes(vec![site("dc2", 5_000), site("dc3", 80_000)]));
        assert!(wakes(vec![site("dc2", 5_000)]));
        s.set("dc1", 81, "critical");
        s.until(plain("web"), "dc2").await;
        assert!(wakes(vec![site("dc2", 90_000)]));
    }

    #[test]
    fn a_gateway_that_has_just_started_takes_down_only_its_own_links() {
        let (since, mut last) = (Instant::now(), vec![site("a", 1), site("b", 1)]);
        let mut reporter = Reporter {
            gateway: String::new(),
            since,
            linked: BTreeSet::new(),
        };
        for (seconds, reported, expected) in [
            (0, [false, false], [true, true]),
            (1, [true, false], [true, true]),
            (2, [false, false], [false, true]),
            (4, [false, false], [false, false]),
        ] {
            let mut report = last.clone();
            (report[0].linked, report[1].linked) = reported.into();
            reporter.review(since + Duration::from_secs(seconds), &last, &mut report);
            assert_eq!([report[0].linked, report[1].linked], expected, "{seconds}");
            last = report;
        }
    }

    #[test]
    fn only_a_clear_change_of_a_round_trip_counts() {
        let last = [site("a", 40_000), site("b", 40_000), site("gone", 1)];
        let measured = [site("a", 37_000), site("b", 46_000), site("new", 5)];
        assert_eq!(
            without_noise(&last, measured.into_iter()),
            [site("a", 40_000), site("b", 46_000), site("new", 5)]
        );
    }
}
