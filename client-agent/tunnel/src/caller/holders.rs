//! Names the nodes that may take the early bytes of a new flow.
//!
//! A program's first bytes travel with the first stream, so that the response takes one round trip.
//! If that stream is lost, they may or may not have reached an instance. So the caller names their
//! possible holders beforehand, and asks each of them before it sends the bytes anywhere else.
//!
//! The caller draws an instance from its own view. The holder is the agent of that instance or, if
//! there is none, whichever gateway gets the stream. A wrong guess costs a round trip and nothing
//! else: the node that accepts the flow skips the early bytes, and the caller repeats them.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use causeway_proto::catalog::ServiceHealth;
use rand::RngExt;
use rand::seq::IndexedRandom;
use tokio::time::Instant;

use crate::frame::{Receipt, Target};
use crate::instances::{has_agent, registered_ports};

/// Maximum number of services of one datacenter in [`Holders::held_by_gateways`].
const MAX_SERVICES: usize = 4096;
/// The time beyond the line's round trip after which a receipt is overdue, and flows stop naming the
/// gateways. If a gateway has crashed, those flows are reset, whereas one that names none loses a round trip.
const MAX_RECEIPT_DELAY: Duration = Duration::from_millis(250);
/// Flows that begin within this time share an entry of [`Holders::unanswered`], which limits its length.
const START_RESOLUTION: Duration = Duration::from_millis(10);

/// What a draw needs of an instance, so that its view need not stay decoded.
pub(super) struct Drawable {
    pub(super) node: Box<str>,
    ports: Box<[u16]>,
    weight: u16,
    has_agent: bool,
}

impl Drawable {
    pub(super) fn new(instance: &ServiceHealth, weight: u16) -> Option<Self> {
        Some(Self {
            node: instance.node.as_ref()?.name.as_str().into(),
            ports: registered_ports(instance.service.as_ref()?).collect(),
            weight,
            has_agent: has_agent(instance),
        })
    }
}

/// The node to which a flow should go.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Drawn {
    pub(super) node: String,
    pub(super) has_agent: bool,
}

/// Draws one of the instances that have the target's port, by weight.
pub(super) fn draw(
    instances: &[Drawable],
    target: &Target,
    rng: &mut impl RngExt,
) -> Option<Drawn> {
    let listens = |one: &Drawable| one.ports.iter().any(|port| u32::from(*port) == target.port);
    // A port that no instance has registered is a further one of the export, which all of them have.
    let is_further = !instances.iter().any(listens);
    let weight = |one: &Drawable| match is_further || listens(one) {
        true => u64::from(one.weight),
        false => 0,
    };
    match instances.choose_weighted(rng, weight) {
        Ok(one) => Some(Drawn {
            node: one.node.to_string(),
            has_agent: one.has_agent,
        }),
        Err(_) if target.node.is_empty() => None,
        Err(_) => Some(Drawn {
            node: target.node.clone(),
            has_agent: true,
        }),
    }
}

/// What the receipts of one datacenter have said about its holders.
#[derive(Default)]
pub(super) struct Holders {
    gateways: Vec<String>,
    /// Services whose last flow ended at a gateway although its node is a member. Such a node runs
    /// Consul, or its agent cannot reach the gateways.
    held_by_gateways: HashSet<String>,
    /// The starts of the flows that have named the gateways, and are newer than any flow with a receipt.
    /// Receipts for older flows prove nothing, since a full line delivers them for a while after a crash.
    unanswered: VecDeque<Instant>,
    /// The shortest of the recent waits for a receipt. A full line lengthens only the others.
    round_trip: Option<Duration>,
}

impl Holders {
    /// The nodes that may take the early bytes of a flow to this service that has begun at `now`.
    /// `usual_wait`: the time that a receipt takes.
    pub(super) fn expected(
        &mut self,
        service: &str,
        drawn: Option<&Drawn>,
        now: Instant,
        usual_wait: Duration,
    ) -> Vec<String> {
        let has_agent = |it: &&Drawn| it.has_agent && !self.held_by_gateways.contains(service);
        if let Some(drawn) = drawn.filter(has_agent) {
            return vec![drawn.node.clone()];
        }
        // A gateway may have crashed. It could never say whether it has taken the bytes, and the flow
        // would have to be reset.
        let round_trip = self.round_trip.unwrap_or_default();
        let patience = (round_trip + MAX_RECEIPT_DELAY).min(2 * usual_wait);
        if self
            .unanswered
            .front()
            .is_some_and(|oldest| now > *oldest + patience)
        {
            return Vec::new();
        }
        if self
            .unanswered
            .back()
            .is_none_or(|latest| now >= *latest + START_RESOLUTION)
        {
            self.unanswered.push_back(now);
        }
        self.gateways.clone()
    }

    /// Notes when a flow has begun, and for how long it has waited for its receipt.
    pub(super) fn learn_wait(&mut self, started: Instant, wait: Duration) {
        self.unanswered.retain(|start| *start > started);
        // The estimate grows slowly, in case the path has become longer.
        let earlier = self
            .round_trip
            .map_or(wait, |round_trip| round_trip * 9 / 8);
        self.round_trip = Some(wait.min(earlier));
    }

    /// `expects_agent`: whether the flow's drawn node has an agent.
    pub(super) fn learn(&mut self, service: &str, expects_agent: bool, receipt: &Receipt) {
        if receipt.gateways.is_empty() {
            self.held_by_gateways.remove(service);
            return;
        }
        self.gateways.clone_from(&receipt.gateways);
        if expects_agent {
            if self.held_by_gateways.len() >= MAX_SERVICES {
                self.held_by_gateways.clear();
            }
            self.held_by_gateways.insert(service.to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    #[test]
    fn a_node_is_drawn_by_weight_among_those_with_the_port() {
        let instance = |node: &str, port, weight| Drawable {
            node: node.into(),
            ports: [port].into(),
            weight,
            has_agent: true,
        };
        let instances = [
            instance("a", 80, 3),
            instance("b", 80, 1),
            instance("c", 80, 0),
            instance("d", 81, 4),
        ];
        let mut rng = StdRng::seed_from_u64(1);
        for (port, expected) in [(80, [6, 2, 0, 0]), (81, [0, 0, 0, 8]), (9090, [3, 1, 0, 4])] {
            let target = Target {
                port,
                ..Target::default()
            };
            let drawn: Vec<String> = (0..8000)
                .map(|_| draw(&instances, &target, &mut rng).unwrap().node)
                .collect();
            let thousands = ["a", "b", "c", "d"]
                .map(|node| (drawn.iter().filter(|it| *it == node).count() + 500) / 1000);
            assert_eq!(thousands, expected, "port {port}");
        }
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "any instant will do")]
    fn gateways_are_named_where_they_have_stood_in() {
        let drawn = |has_agent| Drawn {
            node: "db-1".to_owned(),
            has_agent,
        };
        let (member, external) = (drawn(true), drawn(false));
        let from_gateway = Receipt {
            gateways: vec!["gateway-1".to_owned(), "gateway-2".to_owned()],
            ..Receipt::default()
        };
        let (now, wait) = (Instant::now(), Duration::from_millis(50));
        let mut holders = Holders::default();
        assert!(
            holders
                .expected("db", Some(&external), now, wait)
                .is_empty()
        );

        holders.learn("db", false, &from_gateway);
        assert_eq!(
            holders.expected("db", Some(&external), now, wait),
            from_gateway.gateways
        );
        assert_eq!(holders.expected("db", Some(&member), now, wait), ["db-1"]);

        let overdue = now + 3 * wait;
        assert!(
            holders
                .expected("db", Some(&external), overdue, wait)
                .is_empty()
        );
        assert_eq!(
            holders.expected("db", Some(&member), overdue, wait),
            ["db-1"]
        );

        holders.learn_wait(now, wait);
        holders.learn("db", true, &from_gateway);
        assert_eq!(
            holders.expected("db", Some(&member), now, wait),
            from_gateway.gateways
        );
        assert_eq!(holders.expected("web", Some(&member), now, wait), ["db-1"]);

        holders.learn("db", true, &Receipt::default());
        assert_eq!(holders.expected("db", Some(&member), now, wait), ["db-1"]);
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "any instant will do")]
    fn gateways_are_named_for_a_round_trip_but_not_for_the_wait_on_a_full_line() {
        let receipt = Receipt {
            gateways: vec!["gateway-1".to_owned()],
            ..Receipt::default()
        };
        let (now, millis) = (Instant::now(), Duration::from_millis);
        for (waits, are_named) in [([600, 650], true), ([100, 2000], false)] {
            let mut holders = Holders::default();
            holders.learn("db", false, &receipt);
            for wait in waits {
                holders.learn_wait(now, millis(wait));
            }
            let mut named_at = |at| {
                !holders
                    .expected("db", None, at, millis(waits[1]))
                    .is_empty()
            };
            assert!(named_at(now));
            assert_eq!(named_at(now + millis(700)), are_named, "{waits:?}");
        }
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "any instant will do")]
    fn the_receipt_of_an_older_flow_does_not_excuse_an_overdue_one() {
        let receipt = Receipt {
            gateways: vec!["gateway-1".to_owned()],
            ..Receipt::default()
        };
        let (now, millis) = (Instant::now(), Duration::from_millis);
        let (at, wait) = (|time| now + millis(time), millis(500));
        let mut holders = Holders::default();
        holders.learn("db", false, &receipt);
        for start in [0, 100] {
            assert!(!holders.expected("db", None, at(start), wait).is_empty());
        }

        holders.learn_wait(at(0), wait);
        assert!(!holders.expected("db", None, at(800), wait).is_empty());
        assert!(holders.expected("db", None, at(900), wait).is_empty());

        holders.learn_wait(at(900), wait);
        assert!(!holders.expected("db", None, at(1400), wait).is_empty());
    }
}
