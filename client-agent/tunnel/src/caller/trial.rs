//! Finds out whether connections reach any of a few instances. Each connection is reset at once.
//!
//! Only the other side's word, or a path that delivers nothing, makes a connection fail. A line that is
//! merely slow does not.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock and draws random numbers"
)]

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout};

use super::Inner;
use super::answer::{RETRY_DELAY, first_answer};
use crate::carrier::flow_task::{ACCEPT_TIMEOUT, OPEN_TIMEOUT};
use crate::carrier::outcome::Outcome;
use crate::carrier::stream::{StreamError, TunnelStream};
use crate::exports::Exports;
use crate::flow::Flow;
use crate::frame::{FlowId, Frame, Miss, Refusal, Target};
use crate::instances::Place;

/// The maximum number of connections in one trial.
pub(super) const MAX_TRIAL_CONNECTIONS: usize = 3;

/// What connections have shown, with the best first.
#[derive(Debug)]
pub(super) enum Evidence {
    Accepted,
    /// A machine refuses TCP at a port that is exported for UDP.
    OnlyUdp(Outcome),
    /// A limit says nothing about the path, and neither does a program that gives up.
    Inconclusive(Outcome),
    Failed(Outcome),
}

impl Evidence {
    /// Judges the end of a connection that was never accepted.
    pub(super) fn of(ended: Outcome, target: &Target, exports: &Exports) -> Self {
        let is_udp_port = || {
            let mut ports = exports.udp_ports(&target.service).into_iter();
            ports.any(|port| u32::from(port) == target.port)
        };
        match ended {
            Outcome::Refused(Refusal::NoInstance(Miss::Closed), _) if is_udp_port() => {
                Self::OnlyUdp(ended)
            }
            Outcome::Refused(Refusal::Limit | Refusal::Unknown, _)
            | Outcome::Regular
            | Outcome::Reset
            | Outcome::Withdrawn => Self::Inconclusive(ended),
            Outcome::Refused(..) | Outcome::NoGateway(_) | Outcome::Lost(_) => Self::Failed(ended),
        }
    }

    fn rank(&self) -> u8 {
        match self {
            Self::Accepted => 0,
            Self::OnlyUdp(_) => 1,
            Self::Inconclusive(_) => 2,
            // The other side's reason tells an operator more than a silent path.
            Self::Failed(Outcome::Refused(..)) => 3,
            Self::Failed(_) => 4,
        }
    }
}

/// The flows of a trial, to the first of these instances. They go to different nodes as far as there
/// are any. `target`: the flow that a program would open to a port.
pub(super) fn spread(
    mut places: Vec<Place>,
    target: impl Fn(u16) -> Option<Target>,
) -> Vec<Target> {
    let mut seen = BTreeSet::new();
    places.retain(|place| seen.insert(place.clone()));
    let mut nodes = BTreeSet::new();
    let (mut places, on_same_nodes): (Vec<_>, Vec<_>) = places
        .into_iter()
        .partition(|place| nodes.insert(place.node.clone()));
    places.extend(on_same_nodes);
    places.truncate(MAX_TRIAL_CONNECTIONS);

    let to_place = |place: &Place| {
        let others = places.iter().filter(|other| other.node != place.node);
        Some(Target {
            drawn_node: place.node.clone(),
            // The other side may draw anew, and must not choose one dead instance for all of them.
            avoided_nodes: others.map(|other| other.node.clone()).collect(),
            ..target(place.port)?
        })
    };
    places.iter().filter_map(to_place).collect()
}

impl Inner {
    /// Opens these flows, until one is accepted. `None`: there is none. Each has a head start over the
    /// next, so that a service that answers in that time sees only one.
    pub(super) async fn make_trial(
        &self,
        datacenter: &str,
        exports: &Exports,
        targets: &[Target],
        head_start: Duration,
    ) -> Option<Evidence> {
        // One gateway that does not work must not decide, even if there is only one instance.
        let gateways = (self.parts.gateways)().len().min(MAX_TRIAL_CONNECTIONS);
        let mut waiting = targets.iter().cycle().take(targets.len().max(gateways));
        let mut running = FuturesUnordered::new();
        let mut results = Vec::new();
        loop {
            running.extend(waiting.next().map(|target| async move {
                match self.try_connection(datacenter, target).await {
                    Ok(()) => Evidence::Accepted,
                    Err(ended) => Evidence::of(ended, target, exports),
                }
            }));
            match timeout(head_start, running.next()).await {
                Ok(Some(Evidence::Accepted)) => return Some(Evidence::Accepted),
                Ok(Some(result)) => results.push(result),
                Ok(None) => return results.into_iter().min_by_key(Evidence::rank),
                Err(_) => {}
            }
        }
    }

    /// Tries the gateways in turn, until the other side answers.
    async fn try_connection(&self, datacenter: &str, target: &Target) -> Result<(), Outcome> {
        let began = Instant::now();
        let mut deadline = began + OPEN_TIMEOUT;
        let mut error = None;
        while Instant::now() < deadline {
            let Some(gateway) = (self.parts.gateways)().into_iter().next() else {
                error = Some(StreamError::NoGateway("none is a live member".to_owned()));
                deadline = began + ACCEPT_TIMEOUT;
                sleep(RETRY_DELAY).await;
                continue;
            };
            let first = Frame::Open(FlowId(rand::random()), target.clone(), Flow::new(0).open());
            let stream = TunnelStream::open(&gateway, datacenter, &target.service, &first);
            stream.send_now(&Frame::Reset);
            let mut lingering = Lingering {
                inner: self,
                stream: None,
            };
            match first_answer(lingering.stream.insert(stream), deadline, drop).await {
                Some(Ok(answer)) => return answer.map(drop),
                Some(Err(reason)) => error = Some(reason),
                None => break,
            }
            // A gateway that restarts is back by then.
            deadline = began + ACCEPT_TIMEOUT;
            sleep(RETRY_DELAY).await;
        }
        Err(Outcome::unconnected(error))
    }
}

/// The stream of a trial's connection. The other end keeps a flow whose stream is dropped, so a task
/// reads this one until it has closed.
struct Lingering<'a> {
    inner: &'a Inner,
    stream: Option<TunnelStream>,
}

impl Drop for Lingering<'_> {
    fn drop(&mut self) {
        let Some(mut stream) = self.stream.take() else {
            return;
        };
        let drain = async move {
            while stream.incoming.next().await.is_ok() {}
            drop(stream);
        };
        let drain = self.inner.stop.clone().run_until_cancelled_owned(drain);
        self.inner.tasks.spawn(timeout(OPEN_TIMEOUT, drain));
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::status::{ExportRule, ExportsReply};

    use super::*;

    #[test]
    fn a_trial_prefers_different_nodes_to_further_ports() {
        let tried = |places: &[(&str, u16)]| {
            let places = places.iter().map(|(node, port)| Place::new(node, *port));
            let target = |port: u16| {
                Some(Target {
                    port: port.into(),
                    ..Target::default()
                })
            };
            let flows = spread(places.collect(), target).into_iter();
            let text = |it: Target| {
                format!(
                    "{}:{}-{}",
                    it.drawn_node,
                    it.port,
                    it.avoided_nodes.concat()
                )
            };
            Vec::from_iter(flows.map(text)).join(" ")
        };
        assert_eq!(tried(&[("a", 1), ("a", 1)]), "a:1-");
        assert_eq!(tried(&[("a", 1), ("a", 2), ("b", 1)]), "a:1-b b:1-aa a:2-b");
        assert_eq!(
            tried(&[("a", 1), ("a", 2), ("b", 1), ("c", 1), ("d", 1)]),
            "a:1-bc b:1-ac c:1-ab"
        );
    }

    #[test]
    fn a_closed_port_is_excused_only_if_it_is_exported_for_udp() {
        let rule = ExportRule {
            services: vec!["dns".into()],
            operations: vec!["connect".into()],
            udp_ports: vec![53],
            ..ExportRule::default()
        };
        let exports = Exports::of(&ExportsReply {
            rules: vec![rule],
            ..ExportsReply::default()
        });
        let judged = |refusal, port| {
            let target = Target {
                service: "dns".into(),
                port,
                ..Target::default()
            };
            Evidence::of(Outcome::Refused(refusal, String::new()), &target, &exports)
        };
        let [closed, silent] = [Miss::Closed, Miss::Silent].map(Refusal::NoInstance);
        assert!(matches!(judged(closed, 53), Evidence::OnlyUdp(_)));
        assert!(matches!(judged(closed, 54), Evidence::Failed(_)));
        assert!(matches!(judged(silent, 53), Evidence::Failed(_)));
        assert!(matches!(
            judged(Refusal::Limit, 54),
            Evidence::Inconclusive(_)
        ));
    }
}
