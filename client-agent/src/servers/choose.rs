//! Order of servers for a call, and the rules for retries, hedging and deadlines.

use std::net::SocketAddr;
use std::time::Duration;

use causeway_proto::meta;
use causeway_proto::method::{self, Kind};
use causeway_proto::rejection::Reason;
use http::{HeaderMap, Uri};
use rand::RngExt;
use rand::seq::SliceRandom;
use tonic::Status;

/// Attempts of one call in a round, the first included.
pub const MAX_ATTEMPTS: usize = 4;
/// After this time without a response, a non-blocking read is hedged: another server is asked as
/// well.
pub const HEDGE_DELAY: Duration = Duration::from_secs(2);
/// Deadline of a call that sets none.
pub const DEFAULT_DEADLINE: Duration = Duration::from_secs(10);
/// Time that a blocking read gets on top of its wait.
pub const BLOCKING_READ_MARGIN: Duration = Duration::from_secs(5);

/// Servers in order of preference. Calls stick to the first one until it fails.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Order {
    servers: Vec<SocketAddr>,
}

impl Order {
    /// Updates the live servers. Known ones keep their places. New ones are inserted at random
    /// behind the first, so that agents spread over all servers and none switches without need.
    /// Returns whether the order changed.
    pub fn update(&mut self, mut alive: Vec<SocketAddr>, rng: &mut impl RngExt) -> bool {
        alive.sort();
        alive.dedup();
        let before = self.servers.clone();
        self.servers.retain(|s| alive.contains(s));
        alive.retain(|s| !self.servers.contains(s));
        if self.servers.is_empty() {
            alive.shuffle(rng);
            self.servers = alive;
        } else {
            for server in alive {
                let at = rng.random_range(1..=self.servers.len());
                self.servers.insert(at, server);
            }
        }
        self.servers != before
    }

    /// Moves a failed server behind all others, and returns whether the order changed. It need not
    /// be the first, since calls skip the servers that are behind.
    pub fn broke(&mut self, server: SocketAddr) -> bool {
        let Some(at) = self.servers.iter().position(|listed| *listed == server) else {
            return false;
        };
        self.servers[at..].rotate_left(1);
        at + 1 < self.servers.len()
    }

    /// The order.
    pub fn servers(&self) -> &[SocketAddr] {
        &self.servers
    }
}

/// Retries, hedging and deadline of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Plan {
    /// The kind of the method, if it is known.
    pub kind: Option<Kind>,
    /// Whether it is a read that waits for a change.
    pub is_blocking: bool,
    /// Whether a retry is safe even if an earlier attempt was executed.
    pub repeatable: bool,
    /// When to ask another server while the first is silent; `None`: never.
    pub hedge: Option<Duration>,
    /// Deadline for the start of the response.
    pub deadline: Duration,
}

/// The plan of a call.
pub fn plan(uri: &Uri, headers: &HeaderMap) -> Plan {
    let kind = method::find(uri.path()).map(|m| m.kind);
    let call_meta = meta::Meta::read(headers);
    // Servers deduplicate writes by their idempotency key.
    let named = kind == Some(Kind::Write) && call_meta.idempotency_key.is_some();
    let repeatable = named || matches!(kind, Some(Kind::Read | Kind::Stream | Kind::Local));
    let blocking = call_meta.min_index > 0;
    let requested_timeout = meta::grpc_timeout(headers);
    let deadline = match (requested_timeout, blocking) {
        // The maximum, since the server adds jitter of up to a sixteenth.
        (None, true) => call_meta.wait_time(1.0) + BLOCKING_READ_MARGIN,
        (None, false) => DEFAULT_DEADLINE,
        (Some(requested_timeout), _) => requested_timeout,
    };
    // The silence may be the other datacenter's. Hedging would only multiply its calls.
    let away = call_meta.datacenter.is_some();
    let hedge = (matches!(kind, Some(Kind::Read | Kind::Local)) && !blocking && !away)
        .then_some(HEDGE_DELAY);
    Plan {
        kind,
        is_blocking: blocking && kind == Some(Kind::Read),
        repeatable,
        hedge,
        deadline,
    }
}

/// Whether a call is a stale read of this datacenter.
pub(super) fn is_stale_read(plan: Plan, headers: &HeaderMap, datacenter: &str) -> bool {
    let consistency = headers.get(meta::CONSISTENCY);
    let target = headers.get(meta::DATACENTER);
    plan.kind == Some(Kind::Read)
        && consistency.is_some_and(|value| value == meta::Consistency::Stale.as_str())
        && target.is_none_or(|value| value == datacenter)
}

/// Whether a call is a short one that only the leader of this datacenter can answer. Blocking
/// queries stay spread over the servers.
pub(super) fn is_for_leader(plan: Plan, headers: &HeaderMap, datacenter: &str) -> bool {
    let consistency = headers.get(meta::CONSISTENCY);
    let target = headers.get(meta::DATACENTER);
    matches!(plan.kind, Some(Kind::Read | Kind::Write))
        && !plan.is_blocking
        && consistency.is_none_or(|named| named != meta::Consistency::Stale.as_str())
        && target.is_none_or(|named| named == datacenter)
        && !headers.contains_key(meta::FROM)
}

/// The leader that has answered, if the response came through a follower.
pub(super) fn named_leader(headers: &HeaderMap) -> Option<SocketAddr> {
    headers.get(meta::LEADER)?.to_str().ok()?.parse().ok()
}

/// Whether the response says that the server is shutting down and did nothing, so that another one
/// should be asked.
pub fn is_draining(headers: &HeaderMap) -> bool {
    headers
        .get(meta::REASON)
        .is_some_and(|v| v.as_bytes() == Reason::Draining.as_str().as_bytes())
}

/// Whether this refusal of a retried write says nothing about an earlier attempt, which may have
/// been executed.
pub fn leaves_doubt(path: &str, headers: &HeaderMap) -> bool {
    let is_write = method::find(path).is_some_and(|method| method.kind == Kind::Write);
    let reason = Status::from_header_map(headers).map(|refused| Reason::from_status(&refused));
    is_write
        && matches!(
            reason,
            Some(Reason::NoLeader | Reason::Deadline | Reason::Draining | Reason::Overloaded)
        )
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    fn addr(n: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, n], 8300))
    }

    #[test]
    fn agents_spread_over_all_servers() {
        let mut firsts = [0; 3];
        for seed in 0..300 {
            let mut order = Order::default();
            order.update(
                vec![addr(0), addr(1), addr(2)],
                &mut StdRng::seed_from_u64(seed),
            );
            let first = order.servers()[0];
            let at = (0..3).find(|n| addr(*n) == first).unwrap();
            firsts[usize::from(at)] += 1;
        }
        assert!(firsts.iter().all(|n| *n > 60), "{firsts:?}");
    }

    #[test]
    fn the_one_in_use_stays_until_it_breaks_or_goes() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut order = Order::default();
        assert!(order.update(vec![addr(1)], &mut rng));
        for n in 2..9 {
            order.update((1..=n).map(addr).collect(), &mut rng);
            assert_eq!(order.servers()[0], addr(1));
        }
        assert!(
            !order.update((1..9).map(addr).collect(), &mut rng),
            "nothing new"
        );
        assert!(order.broke(addr(1)));
        let next = order.servers()[0];
        assert_ne!(next, addr(1));
        assert!(!order.broke(addr(1)), "a late report");
        assert_eq!(order.servers()[0], next);
        assert_eq!(order.servers().len(), 8);
        order.update(vec![addr(1)], &mut rng);
        assert!(!order.broke(addr(1)), "there is no other");
        order.update(vec![], &mut rng);
        assert!(order.servers().is_empty());
    }

    #[test]
    fn a_silent_server_behind_an_avoided_one_loses_its_place() {
        let mut order = Order {
            servers: [1, 2, 3].map(addr).into(),
        };
        order.broke(addr(2));
        assert_eq!(order.servers(), [1, 3, 2].map(addr));
    }

    #[test]
    fn plans() {
        let plan_of = |path: &str, headers: &[(http::HeaderName, &str)]| {
            let headers: HeaderMap = headers
                .iter()
                .map(|(k, v)| (k.clone(), v.parse().unwrap()))
                .collect();
            plan(&format!("http://x{path}").parse().unwrap(), &headers)
        };
        let read = "/causeway.kv.v1.Kv/Get";
        let ten = DEFAULT_DEADLINE;
        assert_eq!(
            plan_of(read, &[]),
            Plan {
                kind: Some(Kind::Read),
                is_blocking: false,
                repeatable: true,
                hedge: Some(HEDGE_DELAY),
                deadline: ten
            }
        );
        let blocking = plan_of(read, &[(meta::INDEX, "7"), (meta::WAIT, "16000")]);
        assert_eq!(
            blocking,
            Plan {
                kind: Some(Kind::Read),
                is_blocking: true,
                repeatable: true,
                hedge: None,
                deadline: Duration::from_secs(17 + 5)
            }
        );
        assert_eq!(
            plan_of(read, &[(meta::GRPC_TIMEOUT, "500m")]).deadline,
            Duration::from_millis(500)
        );
        let write = plan_of("/causeway.kv.v1.Kv/Apply", &[]);
        assert_eq!(
            write,
            Plan {
                kind: Some(Kind::Write),
                is_blocking: false,
                repeatable: false,
                hedge: None,
                deadline: ten
            }
        );
        assert!(!plan_of("/unknown/Method", &[]).repeatable);
        let stream = plan_of("/causeway.view.v1.Views/Subscribe", &[]);
        assert_eq!((stream.repeatable, stream.hedge), (true, None));
    }
}
