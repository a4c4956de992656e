//! Recognises the registrations whose log entries need feature level 3.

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
