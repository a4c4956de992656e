//! Authorises the operations of a transaction. A refusal is the same whether or not a hidden object
//! exists.

use bytes::Bytes;
use causeway_proto::access::{Access, Authorizer, Kind, Permission};
use causeway_proto::catalog::{Check, Service};
use causeway_proto::name::is_reserved_key;
use causeway_proto::txn::{Op, OpError, TxnRequest, op};
use tonic::Status;

use super::{AccessDecision, denied, must_session, must_write_replaced, require, require_write};
use crate::access::frame::{body, message};
use crate::store::State;

/// A prefix that no key has, since it was chosen at random.
const UNUSED_PREFIX: &str = "b1d7c4a0-6f3e-4c59-9a82-5e0d7f41c6b3/";

/// The refused operations. As in Consul, reads are not listed beside refused writes.
pub(super) fn refusals(
    authorizer: &Authorizer,
    request: &TxnRequest,
    state: &State,
) -> Vec<OpError> {
    let refused = |check: &dyn Fn(usize, &Op) -> Option<Status>| -> Vec<OpError> {
        let errors = request.ops.iter().enumerate().filter_map(|(at, op)| {
            Some(OpError {
                op_index: u32::try_from(at).unwrap_or(u32::MAX),
                what: check(at, op)?.message().to_owned(),
            })
        });
        errors.collect()
    };
    let errors = refused(&|_, op| authorize_op(authorizer, op, state).err());
    if !errors.is_empty() {
        return errors;
    }
    refused(&|at, op| {
        let needed = lacks_for_get(authorizer, op, state)?;
        // The caller knows of what it has just written.
        let is_own = request.ops[..at]
            .iter()
            .take(crate::store::MAX_TXN_OPS)
            .any(|earlier| creates(earlier, op));
        (!is_own).then(|| denied(authorizer, needed))
    })
}

fn id_of(service: &Service) -> &str {
    if service.id.is_empty() {
        &service.name
    } else {
        &service.id
    }
}

fn id_of_check(check: &Check) -> (&str, &str) {
    (
        &check.node,
        if check.id.is_empty() {
            &check.name
        } else {
            &check.id
        },
    )
}

fn creates(write: &Op, read: &Op) -> bool {
    let (verb, is_same) = match (&write.op, &read.op) {
        (Some(op::Op::Node(a)), Some(op::Op::Node(b))) => (
            &a.verb,
            a.node
                .as_ref()
                .zip(b.node.as_ref())
                .is_some_and(|(a, b)| !a.id.is_empty() && a.id == b.id),
        ),
        (Some(op::Op::Service(a)), Some(op::Op::Service(b))) => (
            &a.verb,
            a.node == b.node && a.service.as_ref().map(id_of) == b.service.as_ref().map(id_of),
        ),
        (Some(op::Op::Check(a)), Some(op::Op::Check(b))) => (
            &a.verb,
            a.check.as_ref().map(id_of_check) == b.check.as_ref().map(id_of_check),
        ),
        _ => return false,
    };
    is_same && matches!(verb.as_str(), "set" | "cas")
}

/// Turns each `get` of a hidden key into an operation that cannot fail, so that its result is
/// omitted whether or not the key exists. `None`: there is no such `get`.
///
/// That operation lists a prefix that no key has. During a move, the transaction goes to Consul,
/// whose older releases lack `get-or-empty`.
pub(crate) fn with_hidden_keys_optional(authorizer: &Authorizer, request: &Bytes) -> Option<Bytes> {
    let mut request: TxnRequest = message(request).ok()?;
    let mut is_changed = false;
    for op in &mut request.ops {
        if let Some(op::Op::Kv(op)) = &mut op.op
            && op.verb == "get"
            && let Some(entry) = &mut op.entry
            && !authorizer.key(&entry.key, Access::Read)
            && !is_reserved_key(&entry.key)
        {
            "get-tree".clone_into(&mut op.verb);
            UNUSED_PREFIX.clone_into(&mut entry.key);
            is_changed = true;
        }
    }
    is_changed.then(|| body(&request))
}

/// The permission that a `get` of the catalog lacks. That verb fails for a missing object, so filtering its result
/// would reveal that a hidden one exists.
fn lacks_for_get<'a>(authorizer: &Authorizer, op: &'a Op, state: &State) -> Option<Permission<'a>> {
    let read = |kind, name| Permission::Of(kind, name, Access::Read);
    // An ID that names nothing could have belonged to any name.
    let sees = |kind, name: Option<&str>| match name {
        Some(name) => authorizer.allows(Permission::Of(kind, name, Access::Read)),
        None => authorizer.can_read_all(kind),
    };
    let (kind, shown, name) = match op.op.as_ref()? {
        op::Op::Node(op) if op.verb == "get" => {
            let node = op.node.as_ref()?;
            let name = match node.id.as_str() {
                "" => Some(
                    state
                        .node(&node.name)
                        .map_or(&node.name, |row| &row.node().name),
                ),
                id => state.node_or_id(id).map(|row| &row.node().name),
            };
            (Kind::Node, node.name.as_str(), name.map(String::as_str))
        }
        op::Op::Service(op) if op.verb == "get" => {
            let id = id_of(op.service.as_ref()?);
            let found = state
                .node(&op.node)
                .and_then(|row| row.services().find(|it| it.id == id));
            (Kind::Service, "", found.map(|it| it.name.as_str()))
        }
        op::Op::Check(op) if op.verb == "get" => {
            let (node, id) = id_of_check(op.check.as_ref()?);
            if !sees(Kind::Node, Some(node)) {
                return Some(read(Kind::Node, node));
            }
            match state
                .node(node)
                .and_then(|row| row.checks().find(|it| it.id == id))
            {
                Some(check) if check.service_name.is_empty() => return None,
                found => (Kind::Service, "", found.map(|it| it.service_name.as_str())),
            }
        }
        _ => return None,
    };
    (!sees(kind, name)).then(|| read(kind, shown))
}

fn authorize_op(authorizer: &Authorizer, op: &Op, state: &State) -> Result<AccessDecision, Status> {
    use Access::{Read, Write};
    let verb = match &op.op {
        Some(op::Op::Kv(op)) => &op.verb,
        Some(op::Op::Node(op)) => &op.verb,
        Some(op::Op::Service(op)) => &op.verb,
        Some(op::Op::Check(op)) => &op.verb,
        Some(op::Op::Session(op)) => &op.verb,
        None => return Ok(AccessDecision::Whole),
    };
    // Reads are filtered in the response, or refused by `lacks_for_get`.
    if verb.starts_with("get") {
        return Ok(AccessDecision::Whole);
    }

    match &op.op {
        Some(op::Op::Kv(op)) => {
            let key = op.entry.as_ref().map_or("", |entry| entry.key.as_str());
            match op.verb.as_str() {
                "check-session" | "check-index" | "check-not-exists" => {
                    require(authorizer, Permission::Of(Kind::Key, key, Read))
                }
                "delete-tree" => require(authorizer, Permission::KeyTree(key)),
                _ => require(authorizer, super::to_write_key(key)),
            }
        }
        Some(op::Op::Node(op)) => {
            let Some(node) = &op.node else {
                return Ok(AccessDecision::Whole);
            };
            require(authorizer, Permission::Of(Kind::Node, &node.name, Write))?;
            must_write_replaced(authorizer, node, state)
        }
        Some(op::Op::Service(op)) => {
            let service = op.service.clone().unwrap_or_default();
            let id = id_of(&service);
            let row = state.node(&op.node);
            let old =
                row.and_then(|row| row.services().find(|s| s.id == id).map(|s| s.name.clone()));
            if !service.name.is_empty() {
                require(
                    authorizer,
                    Permission::Of(Kind::Service, &service.name, Write),
                )?;
            }
            match &old {
                Some(old) if !authorizer.service(old, Read) => {
                    Err(denied(authorizer, Permission::Of(Kind::Service, id, Write)))
                }
                Some(old) => require_write(authorizer, Kind::Service, old),
                None if !service.name.is_empty() => Ok(AccessDecision::Whole),
                // The service does not exist and the request gives no name: use the ID.
                None => require(authorizer, Permission::Of(Kind::Service, id, Write)),
            }
        }
        Some(op::Op::Check(op)) => {
            let check = op.check.clone().unwrap_or_default();
            let row = state.node(&check.node);
            let service = |id: &str| {
                row.as_ref()
                    .and_then(|row| row.services().find(|s| s.id == id).map(|s| s.name.clone()))
            };
            let old = row
                .as_ref()
                .and_then(|row| row.checks().find(|c| c.id == check.id).cloned());
            let may = |check: &Check, service: Option<String>| match service {
                Some(name) => require_write(authorizer, Kind::Service, &name),
                None if !check.service_id.is_empty() && !check.service_name.is_empty() => require(
                    authorizer,
                    Permission::Of(Kind::Service, &check.service_name, Write),
                ),
                // A check of the node, whatever service name it states.
                None => require(authorizer, Permission::Of(Kind::Node, &check.node, Write)),
            };
            let owner = service(&check.service_id);
            if owner
                .as_ref()
                .is_some_and(|name| !authorizer.service(name, Read))
            {
                may(&check, None)?;
            }
            may(&check, owner)?;
            old.map_or(Ok(AccessDecision::Whole), |old| {
                may(&old, service(&old.service_id))
            })
        }
        Some(op::Op::Session(op)) => must_session(authorizer, &op.id, state),
        None => Ok(AccessDecision::Whole),
    }
}
