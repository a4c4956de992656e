//! Classifies large reads, and estimates how long they queue.
//!
//! Listing the whole catalog takes a core for about ten milliseconds. [`executor`] computes such
//! responses on their own threads (bulkhead), so that heartbeats, votes, writes and small reads
//! never wait behind them.

pub(super) mod executor;

use std::time::Duration;

use bytes::Bytes;
use causeway_proto::catalog::{InventoryRequest, ServiceNodesRequest};
use causeway_proto::health::{ChecksInStateRequest, ServiceChecksRequest, ServiceHealthRequest};
use causeway_proto::kv;
use causeway_proto::method::Method;

use crate::access::frame::message;
use crate::store::{CheckStatus, State};

/// A response with more rows than this is large.
const LARGE_RESPONSE_ROWS: usize = 256;

/// Whether the list of a service's instances is large.
pub(crate) fn has_many_instances(state: &State, service: &str) -> bool {
    state
        .service(service)
        .is_some_and(|row| row.instances().len() > LARGE_RESPONSE_ROWS)
}

/// Whether the response to this call may be large. `request`: its body, one message with its gRPC
/// prefix.
pub(super) fn is_large(method: &Method, request: &Bytes, state: &State) -> bool {
    let service = |name: &str| has_many_instances(state, name);
    let keys = |prefix: &str| {
        state
            .kv_with_prefix(prefix)
            .nth(LARGE_RESPONSE_ROWS)
            .is_some()
    };
    // The handler refuses malformed requests.
    match method.path {
        "/causeway.acl.v1.Acl/List"
        | "/causeway.catalog.v1.Catalog/Changes"
        | "/causeway.catalog.v1.Catalog/ListNodes"
        | "/causeway.catalog.v1.Catalog/ListServices"
        | "/causeway.catalog.v1.Catalog/Summary"
        | "/causeway.coordinate.v1.Coordinates/ListNodes"
        | "/causeway.operator.v1.Operator/Usage"
        | "/causeway.query.v1.Queries/List"
        | "/causeway.session.v1.Sessions/List"
        | "/causeway.txn.v1.Txn/Read" => true,
        "/causeway.catalog.v1.Catalog/Inventory" => {
            let query = message::<InventoryRequest>(request).unwrap_or_default();
            query.address.is_empty()
        }
        "/causeway.health.v1.Health/ChecksInState" => {
            let Ok(query) = message::<ChecksInStateRequest>(request) else {
                return true;
            };
            state.may_have_more_checks(&CheckStatus::parse(&query.state), LARGE_RESPONSE_ROWS)
        }
        "/causeway.catalog.v1.Catalog/ServiceNodes" => {
            message::<ServiceNodesRequest>(request).is_ok_and(|decoded| service(&decoded.service))
        }
        "/causeway.health.v1.Health/ServiceChecks" => {
            message::<ServiceChecksRequest>(request).is_ok_and(|decoded| service(&decoded.service))
        }
        "/causeway.health.v1.Health/ServiceHealth" => {
            message::<ServiceHealthRequest>(request).is_ok_and(|decoded| service(&decoded.service))
        }
        "/causeway.kv.v1.Kv/Keys" => {
            message::<kv::KeysRequest>(request).is_ok_and(|decoded| keys(&decoded.prefix))
        }
        "/causeway.kv.v1.Kv/List" => {
            message::<kv::ListRequest>(request).is_ok_and(|decoded| keys(&decoded.prefix))
        }
        _ => false,
    }
}

/// State of the queue from which the waiting time is estimated.
#[derive(Debug, Default)]
struct Queue {
    waiting: u32,
    /// Moving average of a read's duration.
    took: Duration,
}

impl Queue {
    /// Expected time until one more read is answered, with `places` reads at a time.
    fn expected(&self, places: u32) -> Duration {
        self.took.saturating_mul(self.waiting / places.max(1) + 1)
    }

    fn ended(&mut self, took: Duration) {
        self.took = if self.took.is_zero() {
            took
        } else {
            (self.took * 7 + took) / 8
        };
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::catalog::{Node, RegisterRequest, Service};
    use causeway_proto::command::{Command, command};
    use causeway_proto::method::{Kind, TABLE, find};

    use super::*;
    use crate::access::frame::body;
    use crate::store::Store;

    #[test]
    fn the_size_of_a_service_decides_whether_its_read_is_large() {
        let store = Store::new();
        for n in 1..=LARGE_RESPONSE_ROWS as u64 + 1 {
            let node = Some(Node {
                name: format!("n{n}"),
                address: "10.0.0.1".into(),
                ..Node::default()
            });
            let service = |name: &str| {
                Some(Service {
                    name: name.into(),
                    ..Service::default()
                })
            };
            let name = if n == 1 { "few" } else { "many" };
            let request = RegisterRequest {
                node,
                service: service(name),
                ..RegisterRequest::default()
            };
            store.apply(
                n,
                &Command {
                    call: None,
                    command: Some(command::Command::Register(request)),
                },
            );
        }
        let state = store.state();
        let request_for = |service: &str| {
            let request = body(&ServiceHealthRequest {
                service: service.into(),
                ..ServiceHealthRequest::default()
            });
            is_large(
                find("/causeway.health.v1.Health/ServiceHealth").unwrap(),
                &request,
                &state,
            )
        };
        // "few" and "many" have at most `LARGE_RESPONSE_ROWS` instances so far.
        assert!(!request_for("few") && !request_for("many") && !request_for("none"));
        let node = Some(Node {
            name: "last".into(),
            address: "10.0.0.1".into(),
            ..Node::default()
        });
        let service = Some(Service {
            name: "Many".into(),
            ..Service::default()
        });
        let request = RegisterRequest {
            node,
            service,
            ..RegisterRequest::default()
        };
        store.apply(
            1000,
            &Command {
                call: None,
                command: Some(command::Command::Register(request)),
            },
        );
        let request = body(&ServiceHealthRequest {
            service: "many".into(),
            ..ServiceHealthRequest::default()
        });
        assert!(is_large(
            find("/causeway.health.v1.Health/ServiceHealth").unwrap(),
            &request,
            &store.state()
        ));
    }

    /// Writes and streams never queue behind large reads.
    #[test]
    fn only_reads_are_large() {
        let state = Store::new().state();
        let large = TABLE
            .iter()
            .filter(|method| is_large(method, &Bytes::new(), &state));
        let kinds: Vec<Kind> = large.map(|method| method.kind).collect();
        assert!(
            kinds.len() > 10 && kinds.iter().all(|kind| *kind == Kind::Read),
            "{kinds:?}"
        );
    }

    #[test]
    fn the_queue_tells_how_long_it_takes() {
        let mut queue = Queue::default();
        assert_eq!(queue.expected(2), Duration::ZERO, "nothing is known yet");
        queue.ended(Duration::from_millis(100));
        assert_eq!(queue.expected(2), Duration::from_millis(100));
        queue.waiting = 10;
        assert_eq!(queue.expected(2), Duration::from_millis(600));
        queue.ended(Duration::from_millis(900));
        assert_eq!(queue.took, Duration::from_millis(200));
    }
}
