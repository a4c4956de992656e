//! Authorises RPC methods by the caller's token, and filters their responses. Pure.
//!
//! [`TABLE`] has a row for every method. A method without one is refused at run time, and fails a
//! test. Like Consul, this refuses with `Permission denied` or filters the response, which a header
//! then says ([`causeway_proto::meta::FILTERED`]).

pub(crate) mod txn;

use std::collections::BTreeSet;

use bytes::Bytes;
pub use causeway_proto::access::needs::{Need, ReplyFilter, TABLE};
use causeway_proto::access::{Access, Authorizer, DerivedToken, HIDDEN, Kind, Permission};
use causeway_proto::acl::item::Item as AclItem;
use causeway_proto::acl::{DescribeRequest, ItemReply, ItemsReply};
use causeway_proto::catalog::{
    Check, DeregisterRequest, InventoryReply, Node, NodeServicesReply, NodesReply, RegisterRequest,
    ServiceHealth, ServiceNodesReply, ServicesReply,
};
use causeway_proto::config::{
    ApplyRequest as ConfigApply, EntriesReply, ListRequest as ConfigList,
};
use causeway_proto::consul::MANIFEST_PREFIX;
use causeway_proto::coordinate::{NodeRequest, NodesReply as CoordinatesReply, UpdateRequest};
use causeway_proto::event::FireRequest;
use causeway_proto::health::{ChecksReply, ServiceHealthReply};
use causeway_proto::journal::ChangesReply;
use causeway_proto::journal::change::Change as JournalChange;
use causeway_proto::keyring::{OperateRequest, Verb as KeyVerb};
use causeway_proto::kv;
use causeway_proto::query::{
    ApplyRequest as QueryApply, ExecuteReply, ExecuteRequest, ExplainReply, GetRequest,
    ListRequest as QueryList, PreparedQuery, QueriesReply,
};
use causeway_proto::rejection::Reason;
use causeway_proto::session::{self, SessionsReply};
use causeway_proto::status::ExportsRequest;
use causeway_proto::txn::{Result as Done, TxnReply, result};
use causeway_proto::verdict::ReportReply;
use causeway_proto::view::view_event::Change;
use causeway_proto::view::{InstanceKey, ViewEvent};
use prost::Message;
use tonic::Status;

use crate::access::frame::{body, message};
use crate::access::journal::hide_authors;
use crate::access::login::config::hide_credential;
use crate::store::State;
use crate::store::query::is_template;

/// The permission that a method needs; `None`: it has no row, and is refused.
pub fn need(path: &str) -> Option<Need> {
    TABLE
        .binary_search_by(|(row, _)| (*row).cmp(path))
        .ok()
        .map(|at| TABLE[at].1)
}

/// The permission that a request needs, which may differ from its method's.
pub fn need_of(path: &str, request: &Bytes) -> Option<Need> {
    // The list names all config entries and prepared queries, whatever else the token may read.
    if path == "/causeway.acl.v1.Acl/DescribePrimary"
        && !matches!(
            message::<DescribeRequest>(request),
            Ok(DescribeRequest { items: false })
        )
    {
        return Some(Need::Acl(Access::Write));
    }
    let names_none =
        || message::<ExportsRequest>(request).is_ok_and(|decoded| decoded.readers_of.is_empty());
    // Failover rules apply whatever an agent's tokens may read. The handler returns nothing else,
    // and only inside this datacenter.
    let is_for_failover =
        || message::<ConfigList>(request).is_ok_and(|decoded| decoded.known.is_some());
    need(path).map(|need| match need {
        Need::Readers if names_none() => Need::Open,
        Need::ConfigList if is_for_failover() => Need::Open,
        need => need,
    })
}

/// How a request is handled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AccessDecision {
    /// Executed; the whole response is returned.
    Whole,
    /// Executed; the response is filtered.
    Part(ReplyFilter),
    /// Not executed; this is the response, one message with its gRPC prefix.
    Answer(Bytes),
}

fn denied(authorizer: &Authorizer, needed: Permission<'_>) -> Status {
    Reason::Denied.status(authorizer.refusal(needed))
}

/// Refuses a token without this permission.
fn require(authorizer: &Authorizer, needed: Permission<'_>) -> Result<AccessDecision, Status> {
    if authorizer.allows(needed) {
        Ok(AccessDecision::Whole)
    } else {
        Err(denied(authorizer, needed))
    }
}

/// Requires write permission on an object that the request does not name. The refusal names it only
/// if the token may read it.
fn require_write(
    authorizer: &Authorizer,
    kind: Kind,
    name: &str,
) -> Result<AccessDecision, Status> {
    let seen = authorizer.allows(Permission::Of(kind, name, Access::Read));
    match authorizer.allows(Permission::Of(kind, name, Access::Write)) {
        true => Ok(AccessDecision::Whole),
        false => Err(denied(
            authorizer,
            Permission::Of(kind, if seen { name } else { "" }, Access::Write),
        )),
    }
}

/// The manifest of a move decides which ACL items the leader deletes.
fn to_write_key(key: &str) -> Permission<'_> {
    if key.starts_with(MANIFEST_PREFIX) {
        Permission::Acl(Access::Write)
    } else {
        Permission::Of(Kind::Key, key, Access::Write)
    }
}

fn to_apply(decoded: &kv::ApplyRequest) -> Permission<'_> {
    match decoded.verb() {
        kv::Verb::DeleteTree => Permission::KeyTree(&decoded.key),
        _ => to_write_key(&decoded.key),
    }
}

/// Whether a key, or all keys with a prefix, may be written.
pub fn may_apply(authorizer: &Authorizer, decoded: &kv::ApplyRequest) -> bool {
    authorizer.allows(to_apply(decoded))
}

/// Decides how a request is handled. `lists`: whether listing keys needs the `list` permission.
pub fn authorize(
    need: Need,
    authorizer: &Authorizer,
    request: &Bytes,
    state: &State,
    lists: bool,
) -> Result<AccessDecision, Status> {
    use Access::{List, Read, Write};
    match need {
        Need::Open => Ok(AccessDecision::Whole),
        Need::Sees(sees) => Ok(AccessDecision::Part(sees)),
        Need::KvApply => require(authorizer, to_apply(&message(request)?)),
        Need::KvGet => require(
            authorizer,
            Permission::Of(Kind::Key, &message::<kv::GetRequest>(request)?.key, Read),
        ),
        Need::KvList => {
            if lists {
                require(
                    authorizer,
                    Permission::Of(
                        Kind::Key,
                        &message::<kv::ListRequest>(request)?.prefix,
                        List,
                    ),
                )?;
            }
            Ok(AccessDecision::Part(ReplyFilter::Entries))
        }
        Need::KvKeys => {
            if lists {
                require(
                    authorizer,
                    Permission::Of(
                        Kind::Key,
                        &message::<kv::KeysRequest>(request)?.prefix,
                        List,
                    ),
                )?;
            }
            Ok(AccessDecision::Part(ReplyFilter::Keys))
        }
        Need::Txn => {
            let errors = txn::refusals(authorizer, &message(request)?, state);
            if errors.is_empty() {
                return Ok(AccessDecision::Part(ReplyFilter::Txn));
            }
            Ok(AccessDecision::Answer(body(&TxnReply {
                errors,
                ..TxnReply::default()
            })))
        }
        Need::Register => register(authorizer, &message(request)?, state),
        Need::Deregister => deregister(authorizer, &message(request)?, state),
        Need::CoordinateOf => {
            require(
                authorizer,
                Permission::Of(Kind::Node, &message::<NodeRequest>(request)?.node, Read),
            )?;
            Ok(AccessDecision::Part(ReplyFilter::Coordinates))
        }
        Need::CoordinateUpdate => {
            let decoded: UpdateRequest = message(request)?;
            decoded.update.map_or(Ok(AccessDecision::Whole), |update| {
                require(authorizer, Permission::Of(Kind::Node, &update.node, Write))
            })
        }
        Need::SessionCreate => {
            let decoded: session::CreateRequest = message(request)?;
            let create = |session: session::Session| {
                require(
                    authorizer,
                    Permission::Of(Kind::Session, &session.node, Write),
                )
            };
            decoded.session.map_or(Ok(AccessDecision::Whole), create)
        }
        Need::SessionDestroy => must_session(
            authorizer,
            &message::<session::DestroyRequest>(request)?.id,
            state,
        ),
        Need::SessionRenew => must_session(
            authorizer,
            &message::<session::RenewRequest>(request)?.id,
            state,
        ),
        Need::QueryApply => {
            let decoded: QueryApply = message(request)?;
            let query = decoded.query.unwrap_or_default();
            let old = state.query(&query.id).0;
            if let Some(name) = query_name(&query) {
                require(authorizer, Permission::Of(Kind::Query, name, Write))?;
            } else if old.is_none() && !authorizer.query("", Write) {
                // No rule names such a query, so it belongs to whoever may write its session.
                must_session(authorizer, &query.session, state)?;
            }
            match old.as_ref().and_then(|old| query_name(old)) {
                Some(name) => require_write(authorizer, Kind::Query, name),
                None => Ok(AccessDecision::Whole),
            }
        }
        Need::QueryGet => {
            let decoded: GetRequest = message(request)?;
            let query = state.query(&decoded.id).0;
            if let Some(name) = query.as_ref().and_then(|query| query_name(query)) {
                must_read_query(authorizer, name)?;
            }
            // A query without a name is visible to callers that know its ID.
            Ok(AccessDecision::Part(ReplyFilter::Queries))
        }
        Need::QueryList => {
            // A replica must not take filtered queries for deleted ones.
            let copies = message::<QueryList>(request)?.copies && authorizer.acl(Read);
            Ok(AccessDecision::Part(if copies {
                ReplyFilter::Queries
            } else {
                ReplyFilter::AllQueries
            }))
        }
        Need::ConfigApply => {
            let entry = message::<ConfigApply>(request)?.entry.unwrap_or_default();
            match to_config(&entry.kind, &entry.name, Write) {
                Some(needed) => require(authorizer, needed),
                None => Ok(AccessDecision::Whole),
            }
        }
        Need::ConfigList => {
            let decoded: ConfigList = message(request)?;
            let names_one_entry = !decoded.kind.is_empty() && !decoded.name.is_empty();
            if names_one_entry && let Some(needed) = to_config(&decoded.kind, &decoded.name, Read) {
                require(authorizer, needed)?;
            }
            Ok(AccessDecision::Part(ReplyFilter::Configs))
        }
        Need::Event => {
            let event = message::<FireRequest>(request)?.event.unwrap_or_default();
            require(authorizer, Permission::Of(Kind::Event, &event.name, Write))
        }
        Need::Keyring => {
            let decoded: OperateRequest = message(request)?;
            match decoded.verb() {
                KeyVerb::List if authorizer.keyring(Read) => Ok(AccessDecision::Whole),
                KeyVerb::List => Err(Reason::Refused.status("Reading keyring denied by ACLs")),
                // Other datacenters may call this, so an open default policy does not suffice.
                KeyVerb::Authority => require(authorizer, Permission::Acl(Write)),
                _ if authorizer.keyring(Write) => Ok(AccessDecision::Whole),
                _ => Err(Reason::Refused.status("Modifying keyring denied due to ACLs")),
            }
        }
        Need::Readers => {
            // Names from DNS are in lower case, and rules apply to the name in the catalog. The
            // refusal must not reveal that one.
            let decoded = message::<ExportsRequest>(request)?.readers_of;
            let name = state
                .service(&decoded)
                .map_or(decoded.as_str(), |row| &**row.name());
            match authorizer.service(name, Read) {
                true => Ok(AccessDecision::Whole),
                false => Err(denied(
                    authorizer,
                    Permission::Of(Kind::Service, &decoded, Read),
                )),
            }
        }
        Need::Operator(access) => require(authorizer, Permission::Operator(access)),
        Need::Verdict => require(authorizer, Permission::Operator(Read))
            .map(|_| AccessDecision::Part(ReplyFilter::Verdict)),
        Need::Drains => require(authorizer, Permission::Operator(Read))
            .map(|_| AccessDecision::Part(ReplyFilter::Drains)),
        Need::Snapshot => require(authorizer, Permission::Acl(Write)),
        Need::Acl(access) => require(authorizer, Permission::Acl(access)),
        Need::AclItems(filter) => {
            require(authorizer, Permission::Acl(Read))?;
            // The handler checks the items; this only protects secrets.
            Ok(if authorizer.acl(Write) {
                AccessDecision::Whole
            } else {
                AccessDecision::Part(filter)
            })
        }
    }
}

/// A node registered with the ID of another one replaces it and everything on it, so both must be
/// writable.
fn must_write_replaced(
    authorizer: &Authorizer,
    node: &Node,
    state: &State,
) -> Result<AccessDecision, Status> {
    if !node.id.is_empty()
        && let Some(owner) = state.node_or_id(&node.id)
        && !owner.node().name.eq_ignore_ascii_case(&node.name)
    {
        return require_write(authorizer, Kind::Node, &owner.node().name);
    }
    Ok(AccessDecision::Whole)
}

/// Whether a check is an existing one of the node, with the same identity.
fn is_of_same(check: &Check, old: &Check, node: &str) -> bool {
    (check.node.is_empty() || check.node.eq_ignore_ascii_case(node))
        && (&check.id, &check.name, &check.service_id, &check.r#type)
            == (&old.id, &old.name, &old.service_id, &old.r#type)
}

/// Authorises a registration. Without a change to the node itself, no permission to write the node
/// is needed.
pub fn register(
    authorizer: &Authorizer,
    decoded: &RegisterRequest,
    state: &State,
) -> Result<AccessDecision, Status> {
    use Access::Write;
    let node = decoded.node.clone().unwrap_or_default();
    let known = state.node(&node.name);
    let same = known.as_ref().is_some_and(|row| {
        let old = row.node();
        decoded.skip_node_update
            || (&old.address, &old.tagged_addresses, &old.meta)
                == (&node.address, &node.tagged_addresses, &node.meta)
                && old.locality == node.locality
                && (node.id.is_empty() || node.id == old.id)
    });

    let of_node = Permission::Of(Kind::Node, &node.name, Write);
    if !same {
        require(authorizer, of_node)?;
    }
    must_write_replaced(authorizer, &node, state)?;
    let registered = |id: &str| {
        known
            .as_ref()
            .and_then(|row| row.services().find(|s| s.id == id).cloned())
    };

    // A token that may deregister a check may also set it to critical: so the agent can do so after
    // the service's token was deleted.
    let known_check = |check: &Check| {
        known
            .as_ref()
            .is_some_and(|row| row.checks().any(|old| is_of_same(check, old, &node.name)))
    };
    let fails = |check: &Check| check.status == "critical" && known_check(check);
    if decoded.skip_node_update
        && decoded.service.is_none()
        && decoded.checks.iter().all(fails)
        && authorizer.node(&node.name, Write)
    {
        return Ok(AccessDecision::Whole);
    }

    let mut own = None;
    if let Some(service) = &decoded.service {
        let id = if service.id.is_empty() {
            service.name.as_str()
        } else {
            service.id.as_str()
        };
        own = Some(id);
        require(
            authorizer,
            Permission::Of(Kind::Service, &service.name, Write),
        )?;
        if let Some(other) = registered(id) {
            require_write(authorizer, Kind::Service, &other.name)?;
        }
    }

    for check in &decoded.checks {
        if !check.node.is_empty() && !check.node.eq_ignore_ascii_case(&node.name) {
            let text = format!(
                "Node '{}' for check '{}' doesn't match register request node '{}'",
                check.node, check.id, node.name
            );
            return Err(Reason::Refused.status(text));
        }

        // Nor may a registration take over the ID of another service's check.
        if let Some(old) = known
            .as_ref()
            .and_then(|row| row.checks().find(|c| c.id == check.id))
        {
            match registered(&old.service_id) {
                Some(service) => require_write(authorizer, Kind::Service, &service.name)?,
                None => require(authorizer, of_node)?,
            };
        }

        if check.service_id.is_empty() {
            require(authorizer, of_node)?;
        } else if own != Some(check.service_id.as_str()) {
            let Some(service) = registered(&check.service_id) else {
                let text = format!(
                    "Unknown service '{}' for check '{}'",
                    check.service_id, check.id
                );
                return Err(Reason::Refused.status(text));
            };
            require_write(authorizer, Kind::Service, &service.name)?;
        }
    }
    Ok(AccessDecision::Whole)
}

fn deregister(
    authorizer: &Authorizer,
    decoded: &DeregisterRequest,
    state: &State,
) -> Result<AccessDecision, Status> {
    let of_node = require(
        authorizer,
        Permission::Of(Kind::Node, &decoded.node, Access::Write),
    );
    if of_node.is_ok() {
        return of_node;
    }
    let row = state.node(&decoded.node);
    let (kind, id, owner) = match (&decoded.service_id, &decoded.check_id) {
        (id, _) if !id.is_empty() => (
            "service",
            id,
            row.and_then(|row| row.services().find(|service| service.id == *id))
                .map(|service| &service.name),
        ),
        (_, id) if !id.is_empty() => (
            "check",
            id,
            row.and_then(|row| row.checks().find(|check| check.id == *id))
                .map(|check| &check.service_name),
        ),
        _ => return of_node,
    };
    let sees_all =
        authorizer.can_read_all(Kind::Service) && authorizer.node(&decoded.node, Access::Read);
    match owner {
        Some(name) if !name.is_empty() && authorizer.service(name, Access::Read) => {
            require_write(authorizer, Kind::Service, name)
        }
        None if sees_all => Err(Reason::Refused.status(format!("Unknown {kind} '{id}'"))),
        // A hidden object and a missing one get the same refusal.
        _ => of_node,
    }
}

fn must_session(
    authorizer: &Authorizer,
    id: &str,
    state: &State,
) -> Result<AccessDecision, Status> {
    match state.session(id).0 {
        Some(session) => require_write(authorizer, Kind::Session, &session.node),
        // The handler reports a missing session.
        None => Ok(AccessDecision::Whole),
    }
}

/// A caller that knows a query's ID but may not read it does not learn its name.
fn must_read_query(authorizer: &Authorizer, name: &str) -> Result<(), Status> {
    match authorizer.query(name, Access::Read) {
        true => Ok(()),
        false => Err(denied(
            authorizer,
            Permission::Of(Kind::Query, "", Access::Read),
        )),
    }
}

/// The name to which the rules of a query apply; `None`: knowing its ID suffices.
fn query_name(query: &PreparedQuery) -> Option<&str> {
    if query.name.is_empty() && !is_template(query) {
        return None;
    }
    Some(query.name.as_str())
}

/// The permission that a config entry needs; `None`: none.
fn to_config<'a>(kind: &str, name: &'a str, access: Access) -> Option<Permission<'a>> {
    match kind {
        "proxy-defaults" | "mesh" | "exported-services" => {
            (access != Access::Read).then_some(Permission::Operator(access))
        }
        _ => Some(Permission::Of(Kind::Service, name, access)),
    }
}

fn may_config(authorizer: &Authorizer, kind: &str, name: &str, access: Access) -> bool {
    to_config(kind, name, access).is_none_or(|needed| authorizer.allows(needed))
}

/// Removes the instances whose node or service the token may not read, and returns whether there
/// were any.
pub fn filter_instances(authorizer: &Authorizer, instances: &mut Vec<ServiceHealth>) -> bool {
    let sees = |instance: &ServiceHealth| {
        instance
            .node
            .as_ref()
            .is_some_and(|node| authorizer.node(&node.name, Access::Read))
            && instance
                .service
                .as_ref()
                .is_some_and(|service| authorizer.service(&service.name, Access::Read))
    };
    !authorizer.allows_everything() && retain(instances, sees)
}

/// Filters one message of a response (without prefix), and returns whether anything was removed.
pub fn filter_reply(
    sees: ReplyFilter,
    authorizer: &Authorizer,
    answer: Bytes,
) -> Result<(Bytes, bool), Status> {
    use Access::{Read, Write};
    let node = |name: &str| authorizer.node(name, Read);
    let service = |name: &str| authorizer.service(name, Read);
    let check = |check: &Check| {
        node(&check.node) && (check.service_name.is_empty() || service(&check.service_name))
    };
    let of_node = |row: &Option<causeway_proto::catalog::Node>| {
        row.as_ref().is_some_and(|row| node(&row.name))
    };
    let of_service = |row: &Option<causeway_proto::catalog::Service>| {
        row.as_ref().is_some_and(|row| service(&row.name))
    };
    Ok(match sees {
        ReplyFilter::Nodes => edit(answer, |reply: &mut NodesReply| {
            retain(&mut reply.nodes, |n| node(&n.name))
        })?,
        ReplyFilter::Services => edit(answer, |reply: &mut ServicesReply| {
            let before = reply.services.len();
            reply.services.retain(|name, _| service(name));
            reply.services.len() != before
        })?,
        ReplyFilter::ServiceNodes => edit(answer, |reply: &mut ServiceNodesReply| {
            retain(&mut reply.instances, |i| {
                of_node(&i.node) && of_service(&i.service)
            })
        })?,
        ReplyFilter::NodeServices => edit(answer, |reply: &mut NodeServicesReply| {
            if reply.node.is_some() && !of_node(&reply.node) {
                *reply = NodeServicesReply::default();
                return true;
            }
            retain(&mut reply.services, |s| service(&s.name))
        })?,
        ReplyFilter::Inventory => edit(answer, |reply: &mut InventoryReply| {
            let mut left = retain(&mut reply.nodes, |n| of_node(&n.node));
            for row in &mut reply.nodes {
                left |= retain(&mut row.services, |s| service(&s.name));
                left |= retain(&mut row.checks, check);
            }
            left
        })?,
        ReplyFilter::Checks => edit(answer, |reply: &mut ChecksReply| {
            retain(&mut reply.checks, check)
        })?,
        ReplyFilter::Health => edit(answer, |reply: &mut ServiceHealthReply| {
            filter_instances(authorizer, &mut reply.instances)
        })?,
        ReplyFilter::Coordinates => edit(answer, |reply: &mut CoordinatesReply| {
            retain(&mut reply.nodes, |n| node(&n.node))
        })?,
        ReplyFilter::Sessions => edit(answer, |reply: &mut SessionsReply| {
            retain(&mut reply.sessions, |s| authorizer.session(&s.node, Read))
        })?,
        ReplyFilter::Entries => edit(answer, |reply: &mut kv::ListReply| {
            retain(&mut reply.entries, |e| authorizer.key(&e.key, Read))
        })?,
        ReplyFilter::Keys => edit(answer, |reply: &mut kv::KeysReply| {
            retain(&mut reply.keys, |key| authorizer.key(key, Read))
        })?,
        ReplyFilter::Queries | ReplyFilter::AllQueries => {
            edit(answer, |reply: &mut QueriesReply| {
                let unnamed = sees == ReplyFilter::Queries || authorizer.acl(Write);
                let mut left = retain(&mut reply.queries, |q| {
                    query_name(q).map_or(unnamed, |name| authorizer.query(name, Read))
                });
                for query in &mut reply.queries {
                    left |= hide_captured_token(authorizer, query);
                }
                left
            })?
        }
        ReplyFilter::Execute => edit(answer, |reply: &mut ExecuteReply| {
            retain(&mut reply.instances, |i| {
                of_node(&i.node) && of_service(&i.service)
            })
        })?,
        ReplyFilter::Explain => {
            let mut reply: ExplainReply = decode(answer)?;
            let mut left = false;
            if let Some(query) = reply.query.as_mut() {
                if let Some(name) = query_name(query) {
                    must_read_query(authorizer, name)?;
                }
                left = hide_captured_token(authorizer, query);
            }
            (reply.encode_to_vec().into(), left)
        }
        ReplyFilter::Configs => edit(answer, |reply: &mut EntriesReply| {
            retain(&mut reply.entries, |e| {
                may_config(authorizer, &e.kind, &e.name, Read)
            })
        })?,
        ReplyFilter::Txn => edit(answer, |reply: &mut TxnReply| {
            retain(&mut reply.results, |Done { result }| match result {
                Some(result::Result::Kv(entry)) => authorizer.key(&entry.key, Read),
                Some(result::Result::Node(row)) => node(&row.name),
                Some(result::Result::Service(row)) => service(&row.name),
                Some(result::Result::Check(row)) => check(row),
                None => true,
            })
        })?,
        ReplyFilter::Changes => edit(answer, |reply: &mut ChangesReply| {
            if !authorizer.acl(Read) {
                hide_authors(reply);
            }
            retain(&mut reply.changes, |change| match &change.change {
                Some(JournalChange::Health(changed)) => {
                    node(&changed.node)
                        && (changed.service_name.is_empty() || service(&changed.service_name))
                }
                Some(JournalChange::Registration(changed)) => {
                    node(&changed.node)
                        && (changed.service_name.is_empty() || service(&changed.service_name))
                }
                Some(JournalChange::Key(changed)) => authorizer.key(&changed.key, Read),
                Some(JournalChange::Leader(changed)) => node(&changed.node),
                Some(JournalChange::Acl(_)) => authorizer.acl(Read),
                Some(JournalChange::Config(changed)) => {
                    may_config(authorizer, &changed.r#type, &changed.name, Read)
                }
                Some(JournalChange::Drain(changed)) => {
                    may_see_drain(authorizer, &changed.service_name)
                }
                None => false,
            })
        })?,
        ReplyFilter::Drains => edit(
            answer,
            |reply: &mut causeway_proto::operator::ListDrainsReply| {
                retain(&mut reply.drains, |drain| {
                    may_see_drain(authorizer, &drain.service)
                })
            },
        )?,
        ReplyFilter::Verdict => edit(answer, |reply: &mut ReportReply| {
            if !authorizer.can_read_all(Kind::Node) || !authorizer.can_read_all(Kind::Service) {
                reply.hide_counts();
            }
            reply.restrict("ACLs hide a failing service or node", |on, service_name| {
                (on.is_empty() || node(on)) && (service_name.is_empty() || service(service_name))
            })
        })?,
        // A single event, before which nothing was sent.
        ReplyFilter::View => VisibleInstances::default().filter(authorizer, answer)?,
        ReplyFilter::Tokens => edit(answer, |reply: &mut ItemsReply| {
            for item in &mut reply.items {
                reply.redacted |= hide_secret(item);
            }
            false
        })?,
        ReplyFilter::Token => edit(answer, |reply: &mut ItemReply| {
            reply.item.as_mut().map(hide_secret);
            false
        })?,
    })
}

/// Whether a token may know of a drain of this service, or with an empty name of all services.
fn may_see_drain(authorizer: &Authorizer, service: &str) -> bool {
    let reads_service = service.is_empty() || authorizer.service(service, Access::Read);
    authorizer.operator(Access::Write) || (authorizer.operator(Access::Read) && reads_service)
}

/// Hides an item's secret, and returns whether there was one. A copy for another datacenter carries
/// a derived key; whether it includes the secret was decided before.
fn hide_secret(item: &mut causeway_proto::acl::Item) -> bool {
    match &mut item.item {
        Some(AclItem::Token(token)) if token.derived.is_empty() && !token.secret_id.is_empty() => {
            HIDDEN.clone_into(&mut token.secret_id);
            true
        }
        Some(AclItem::AuthMethod(method)) => hide_credential(&mut method.config),
        _ => false,
    }
}

/// Hides the token that a query captured, unless the caller may write access control. Returns
/// whether it did: a replica must not take the placeholder for a token.
fn hide_captured_token(authorizer: &Authorizer, query: &mut PreparedQuery) -> bool {
    let derived = || DerivedToken::parse(&query.token).is_some();
    let hidden = !query.token.is_empty() && !authorizer.acl(Access::Write) && !derived();
    if hidden {
        HIDDEN.clone_into(&mut query.token);
    }
    hidden
}

/// Instances that a view has sent to its reader. Removals are reported only for these, since node
/// names and service IDs are information, too.
#[derive(Debug, Default)]
pub struct VisibleInstances(BTreeSet<(String, String)>);

impl VisibleInstances {
    /// Filters an event (without prefix), and returns whether anything was removed.
    pub fn filter(
        &mut self,
        authorizer: &Authorizer,
        event: Bytes,
    ) -> Result<(Bytes, bool), Status> {
        let node = |name: &str| authorizer.node(name, Access::Read);
        let service = |name: &str| authorizer.service(name, Access::Read);
        edit(event, |event: &mut ViewEvent| {
            if event.reset {
                self.0.clear();
            }
            match &mut event.change {
                Some(Change::ServiceHealth(change)) => {
                    // Removals come first, as for the reader.
                    let left = retain(&mut change.remove, |key: &InstanceKey| {
                        self.0.remove(&(key.node.clone(), key.service_id.clone()))
                    });
                    let mut is_visible = |health: &ServiceHealth| {
                        let (Some(on), Some(instance)) = (&health.node, &health.service) else {
                            return false;
                        };
                        let key = (on.name.clone(), instance.id.clone());
                        let seen = node(&on.name) && service(&instance.name);
                        if seen {
                            self.0.insert(key);
                        }
                        seen
                    };
                    event.filtered = retain(&mut change.upsert, &mut is_visible);
                    event.filtered | left
                }
                Some(Change::Names(names)) => {
                    let left = retain(&mut names.upsert, |name| service(name));
                    retain(&mut names.remove, |name| service(name)) | left
                }
                Some(Change::Node(change))
                    if change
                        .node
                        .as_ref()
                        .is_some_and(|changed| !node(&changed.name)) =>
                {
                    change.node = None;
                    true
                }
                Some(Change::Node(_) | Change::Heartbeat(_)) | None => false,
            }
        })
    }
}

fn decode<M: Message + Default>(answer: Bytes) -> Result<M, Status> {
    M::decode(answer).map_err(|_| Reason::Internal.status("an answer of our own cannot be read"))
}

/// Edits an encoded message; `change` returns whether anything was removed.
fn edit<M: Message + Default>(
    answer: Bytes,
    change: impl FnOnce(&mut M) -> bool,
) -> Result<(Bytes, bool), Status> {
    let mut reply: M = decode(answer)?;
    let left = change(&mut reply);
    Ok((reply.encode_to_vec().into(), left))
}

/// Keeps visible items, and returns whether any were removed.
fn retain<T>(list: &mut Vec<T>, seen: impl FnMut(&T) -> bool) -> bool {
    let before = list.len();
    list.retain(seen);
    list.len() != before
}

/// Whether a method executes a prepared query for another datacenter, which may have a copy of it.
pub fn executes_copy(path: &str) -> bool {
    path.ends_with("Queries/ExecuteRemote")
}

/// The token captured by a prepared query, with which it is executed for every caller. Also returns
/// whether the query is a copy, whose token was derived by its original's datacenter.
pub fn captured(path: &str, request: &Bytes, state: &State) -> Option<(String, bool)> {
    if !path.ends_with("Queries/Execute") {
        return None;
    }
    let decoded: ExecuteRequest = message(request).ok()?;
    let query = state.resolve_query(&decoded.id_or_name)?;
    if query.token.is_empty() {
        return None;
    }
    // A promoted datacenter has made its copies its own, with their derived keys.
    let is_copied = !query.origin.is_empty() || DerivedToken::parse(&query.token).is_some();
    Some((query.token.clone(), is_copied))
}

#[cfg(test)]
mod tests;
