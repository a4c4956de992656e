//! Protection of services that are exported with `connect` from the writes of other datacenters.
//! Pure.
//!
//! Without `exports` for calls, every linked datacenter may write the catalog. A block with
//! `connect` alone must not add to that the choice of where connections lead. So the services that
//! it names, and the nodes that have them, are left out of the open default.

use bytes::Bytes;
use causeway_proto::catalog::{DeregisterRequest, Node, RegisterRequest, Service};
use causeway_proto::rejection::not_exported;
use causeway_proto::txn::{TxnRequest, op};
use tonic::Status;

use super::policy::Rights;
use crate::access::frame::message;
use crate::store::State;

/// Refuses a request that writes a protected service, or anything on a node that has one.
pub(super) fn check_write(
    path: &str,
    rights: &Rights,
    request: &Bytes,
    state: &State,
) -> Result<(), Status> {
    if !rights.protects_services() {
        return Ok(());
    }

    let is_protected = |service: &Option<Service>| {
        service
            .as_ref()
            .is_some_and(|s| rights.is_protected(&s.name))
    };
    let has_protected = |name_or_id: &str| {
        state
            .node_or_id(name_or_id)
            .is_some_and(|row| row.services().any(|s| rights.is_protected(&s.name)))
    };
    // A node that is registered with the ID of another one replaces it.
    let replaces = |node: &Option<Node>| {
        node.as_ref()
            .is_some_and(|n| has_protected(&n.name) || has_protected(&n.id))
    };
    let writes = |op: &op::Op| match op {
        op::Op::Node(op) => op.verb != "get" && replaces(&op.node),
        op::Op::Service(op) => {
            op.verb != "get" && (is_protected(&op.service) || has_protected(&op.node))
        }
        op::Op::Check(op) => {
            op.verb != "get"
                && op
                    .check
                    .as_ref()
                    .is_some_and(|check| has_protected(&check.node))
        }
        op::Op::Kv(_) | op::Op::Session(_) => false,
    };

    let is_refused = match path {
        "/causeway.catalog.v1.Catalog/Register" => {
            let decoded: RegisterRequest = message(request)?;
            is_protected(&decoded.service) || replaces(&decoded.node)
        }
        "/causeway.catalog.v1.Catalog/Deregister" => {
            has_protected(&message::<DeregisterRequest>(request)?.node)
        }
        "/causeway.txn.v1.Txn/Apply" => message::<TxnRequest>(request)?
            .ops
            .iter()
            .filter_map(|op| op.op.as_ref())
            .any(writes),
        _ => false,
    };
    match is_refused {
        true => Err(not_exported(
            "changing a service that has \"connect\", or its node, which takes a block of \
             \"exports\" with \"write\",",
        )),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::catalog::Check;
    use causeway_proto::command::{Command, command};
    use causeway_proto::txn::{CheckOp, NodeOp, Op, ServiceOp};

    use super::super::authorize::authorize;
    use super::super::policy::{Connect, Policy, Rule};
    use super::*;
    use crate::access::frame::body;
    use crate::store::Store;

    const ID: &str = "11111111-2222-3333-4444-555555555555";

    fn node(name: &str, id: &str) -> Option<Node> {
        Some(Node {
            name: name.into(),
            id: id.into(),
            address: "10.0.0.1".into(),
            ..Node::default()
        })
    }

    fn service(name: &str) -> Option<Service> {
        Some(Service {
            id: name.into(),
            name: name.into(),
            ..Service::default()
        })
    }

    #[test]
    fn other_datacenters_write_connectable_services_only_if_a_block_says_so() {
        let store = Store::new();
        let db = RegisterRequest {
            node: node("db-1", ID),
            service: service("db"),
            ..RegisterRequest::default()
        };
        store.apply(
            1,
            &Command {
                call: None,
                command: Some(command::Command::Register(db)),
            },
        );

        let register = |node, service| {
            let request = RegisterRequest {
                node,
                service,
                ..RegisterRequest::default()
            };
            ("/causeway.catalog.v1.Catalog/Register", body(&request))
        };
        let deregister = |node: &str| {
            let request = DeregisterRequest {
                node: node.into(),
                ..DeregisterRequest::default()
            };
            ("/causeway.catalog.v1.Catalog/Deregister", body(&request))
        };
        let txn = |op| {
            (
                "/causeway.txn.v1.Txn/Apply",
                body(&TxnRequest {
                    ops: vec![Op { op: Some(op) }],
                }),
            )
        };
        let of_service = |verb: &str, node: &str, name| {
            txn(op::Op::Service(ServiceOp {
                verb: verb.into(),
                node: node.into(),
                service: service(name),
            }))
        };
        let check = Some(Check {
            node: "db-1".into(),
            ..Check::default()
        });
        let requests = [
            (register(node("x", ""), service("DB")), false),
            (register(node("DB-1", ""), None), false),
            (register(node("x", ID), None), false),
            (deregister("db-1"), false),
            (of_service("set", "x", "db"), false),
            (of_service("cas", "db-1", "web"), false),
            (
                txn(op::Op::Node(NodeOp {
                    verb: "set".into(),
                    node: node("db-1", ""),
                })),
                false,
            ),
            (
                txn(op::Op::Check(CheckOp {
                    verb: "delete".into(),
                    check,
                })),
                false,
            ),
            (register(node("x", ""), service("web")), true),
            (deregister("x"), true),
            (of_service("get", "db-1", "db"), true),
        ];

        let connect = vec![Connect {
            datacenter: "dc2".into(),
            services: vec!["d*".into()],
            ..Connect::default()
        }];
        let open = Policy {
            rules: None,
            connect,
        };
        let write = Rule {
            datacenter: "*".into(),
            services: vec!["*".into()],
            read: true,
            write: true,
            ..Rule::default()
        };
        let written = Policy {
            rules: Some(vec![write]),
            ..open.clone()
        };
        for (at, ((path, request), is_open)) in requests.iter().enumerate() {
            let allows = |policy: &Policy, from| {
                authorize(path, &policy.rights(from, "dc1"), request, &store.state()).is_ok()
            };
            // dc3 may not connect, but it must not decide where the connections of dc2 lead either.
            assert_eq!(
                [allows(&open, "dc2"), allows(&open, "dc3")],
                [*is_open; 2],
                "request {at}"
            );
            assert!(
                allows(&written, "dc2") && allows(&open, "dc1"),
                "request {at}"
            );
        }
    }
}
