//! Registrations with fields that release 0.1.0 does not store.

use crate::catalog::{Check, Node, RegisterRequest, Service};
use crate::txn::{Op, TxnRequest, op};

/// First feature level that stores all fields of a registration.
pub const FEATURE_LEVEL: u32 = 3;

/// Whether servers below [`FEATURE_LEVEL`] would drop some of its fields.
pub fn needs_feature_level_3(request: &RegisterRequest) -> bool {
    request.node.iter().any(node_needs_level_3)
        || request.service.iter().any(service_needs_level_3)
        || request.checks.iter().any(check_needs_level_3)
}

/// [`needs_feature_level_3`] for a transaction.
pub fn txn_needs_feature_level_3(request: &TxnRequest) -> bool {
    request.ops.iter().any(|Op { op }| match op {
        Some(op::Op::Node(op)) => op.node.iter().any(node_needs_level_3),
        Some(op::Op::Service(op)) => op.service.iter().any(service_needs_level_3),
        Some(op::Op::Check(op)) => op.check.iter().any(check_needs_level_3),
        _ => false,
    })
}

/// The registration without fields that are new since release 0.1.0; `None`: it has none.
pub fn without_level_3_fields(request: &RegisterRequest) -> Option<RegisterRequest> {
    if !needs_feature_level_3(request) {
        return None;
    }
    let mut reduced = request.clone();
    reduced.node.iter_mut().for_each(reduce_node);
    reduced.service.iter_mut().for_each(reduce_service);
    reduced.checks.iter_mut().for_each(reduce_check);
    Some(reduced)
}

/// [`without_level_3_fields`] for a transaction.
pub fn txn_without_level_3_fields(request: &TxnRequest) -> Option<TxnRequest> {
    if !txn_needs_feature_level_3(request) {
        return None;
    }
    let mut reduced = request.clone();
    for Op { op } in &mut reduced.ops {
        match op {
            Some(op::Op::Node(op)) => op.node.iter_mut().for_each(reduce_node),
            Some(op::Op::Service(op)) => op.service.iter_mut().for_each(reduce_service),
            Some(op::Op::Check(op)) => op.check.iter_mut().for_each(reduce_check),
            _ => {}
        }
    }
    Some(reduced)
}

fn reduce_node(node: &mut Node) {
    node.locality = None;
}

fn reduce_service(service: &mut Service) {
    service.ports.clear();
    service.locality = None;
}

fn reduce_check(check: &mut Check) {
    if let Some(d) = &mut check.definition {
        d.tcp_use_tls = false;
        d.grpc_use_tls = false;
        for text in [
            &mut d.tls_server_name,
            &mut d.os_service,
            &mut d.session_name,
        ] {
            text.clear();
        }
    }
}

fn node_needs_level_3(node: &Node) -> bool {
    node.locality.is_some()
}

fn service_needs_level_3(service: &Service) -> bool {
    !service.ports.is_empty() || service.locality.is_some()
}

fn check_needs_level_3(check: &Check) -> bool {
    check.definition.as_ref().is_some_and(|d| {
        let texts = [&d.tls_server_name, &d.os_service, &d.session_name];
        d.tcp_use_tls || d.grpc_use_tls || texts.iter().any(|text| !text.is_empty())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::{CheckDefinition, Locality, ServicePort};
    use crate::txn::ServiceOp;

    type Change = fn(&mut RegisterRequest, Option<Box<Locality>>);

    #[test]
    fn what_the_first_release_leaves_out_is_told_and_taken_out() {
        let here = || {
            Some(
                Locality {
                    region: "r".into(),
                    zone: String::new(),
                }
                .into(),
            )
        };
        let plain = RegisterRequest {
            node: Some(Node {
                name: "n".into(),
                ..Node::default()
            }),
            service: Some(Service {
                name: "web".into(),
                port: 80,
                ..Service::default()
            }),
            checks: vec![Check {
                definition: Some(
                    CheckDefinition {
                        tcp: "a:1".into(),
                        ..CheckDefinition::default()
                    }
                    .into(),
                ),
                ..Check::default()
            }],
            ..RegisterRequest::default()
        };
        assert_eq!(without_level_3_fields(&plain), None);
        let changes: [Change; 4] = [
            |r, at| r.node.as_mut().unwrap().locality = at,
            |r, at| r.service.as_mut().unwrap().locality = at,
            |r, _| {
                r.service
                    .as_mut()
                    .unwrap()
                    .ports
                    .push(ServicePort::default())
            },
            |r, _| r.checks[0].definition.as_mut().unwrap().tcp_use_tls = true,
        ];
        for change in changes {
            let mut more = plain.clone();
            change(&mut more, here());
            assert_eq!(
                without_level_3_fields(&more),
                Some(plain.clone()),
                "{more:?}"
            );
        }
        let txn = |service| {
            let op = ServiceOp {
                verb: "set".into(),
                node: "n".into(),
                service: Some(service),
            };
            TxnRequest {
                ops: vec![Op {
                    op: Some(op::Op::Service(op)),
                }],
            }
        };
        assert_eq!(txn_without_level_3_fields(&txn(Service::default())), None);
        let more = txn(Service {
            locality: here(),
            ..Service::default()
        });
        assert_eq!(
            txn_without_level_3_fields(&more),
            Some(txn(Service::default()))
        );
    }
}
