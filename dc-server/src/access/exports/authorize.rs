//! Authorises other datacenters' calls by `exports`, and filters the responses. Pure.
//!
//! Services, nodes and checks that are not exported appear not to exist, as in Consul with ACLs;
//! for keys, sessions and writes the response is "Permission denied". Neither reveals whether they
//! exist. A list of keys is returned completely or not at all: a replica must not take hidden keys
//! for deleted ones.

use bytes::Bytes;
use causeway_proto::catalog::{
    InventoryReply, InventoryRequest, NodeServicesReply, NodesReply, ServiceNodesRequest,
    ServicesReply,
};
use causeway_proto::config::EntriesReply;
use causeway_proto::event::FireRequest;
use causeway_proto::health::{
    ChecksReply, ServiceChecksRequest, ServiceHealthReply, ServiceHealthRequest,
};
use causeway_proto::journal::ChangesReply;
use causeway_proto::journal::change::Change as JournalChange;
use causeway_proto::keyring::{OperateRequest, Verb};
use causeway_proto::kv;
use causeway_proto::method::{LIST_DATACENTERS, RENEW};
use causeway_proto::query::{
    ExecuteRemoteRequest, ExecuteReply, ExplainReply, PreparedQuery, QueriesReply,
};
use causeway_proto::rejection::{Reason, not_exported as denied};
use causeway_proto::selector::hide_details;
use causeway_proto::status::ReplicationReply;
use causeway_proto::txn::{TxnRequest, op};
use causeway_proto::verdict::ReportReply;
use causeway_proto::view::view_event::Change;
use causeway_proto::view::{SubscribeRequest, TopicKind, ViewEvent};
use prost::Message;
use tonic::Status;

use super::definitions::WithChecks;
use super::policy::{Family, Op, Rights};
use crate::access::frame::{body, message};
use crate::access::journal::hide_authors;
use crate::store::State;

/// A name that no service and no node has. It replaces a requested name that is not exported.
pub const ABSENT: &str = "\u{1}not exported";
/// The event that makes nodes run a command.
const EXEC: &str = "_rexec";
/// Subject of the refusals for [`Rule::Status`].
const SERVERS: &str = "what servers say of themselves";
const VERDICT: &str = "the health verdict (methods = [\"status\"])";
const CONFIGS: &str = "reading config entries";
const ACCESS_CONTROL: &str = "the access control (methods = [\"acl\"])";
const PROMOTIONS: &str = "moving the primary datacenter";
/// How a method is authorised.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    /// Needs all services, since it concerns the whole catalog.
    Catalog(Op),
    /// Lists of nodes, services or checks: filtered.
    Filtered(Filter),
    /// Config entries, filtered by the services to which they apply.
    Configs,
    /// Concerns the service named in the request.
    ServiceNodes,
    ServiceHealth,
    ServiceChecks,
    KvApply,
    KvGet,
    KvList,
    KvKeys,
    ExecuteRemote,
    Sessions(Op),
    /// Needs write access to all services, since an event may trigger anything on any node.
    Event,
    /// State of the servers; must be granted by its method family.
    Status,
    /// Control over the datacenter: its whole state, its servers. Must be granted by its method
    /// family, whatever else is exported.
    Ruling(Op),
    /// Control over the gossip keys, depending on the operation.
    Keyring,
    /// Replacement or revocation of secrets. Reveals none, and needs a token with the permission.
    Rotation,
    /// Drains, which one operator orders in every datacenter. They need a token with the permission,
    /// or without tokens the method family.
    Drain(Op),
    /// Tokens and policies: protected by tokens if no exports are configured, else granted by
    /// method family.
    Acl(Op),
    /// Moves of the primary datacenter: like [`Rule::Acl`], but without tokens they must be granted
    /// by their method family even if no exports are configured.
    Promotion,
    /// The health verdict: like [`Rule::Status`], but a token with the permission is enough.
    Verdict,
    Open,
    Txn,
    View,
}

/// How a response is filtered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Filter {
    /// Not at all.
    Whole,
    /// Removes nodes without an exported service.
    Nodes,
    /// Removes nodes without an exported service, and on the others unexported services with their
    /// checks.
    Inventory,
    /// Removes unexported services.
    Services,
    /// Removes unexported services of the node, or the node itself.
    NodeServices,
    /// Removes checks of unexported services and nodes.
    Checks,
    /// Removes prepared queries for unexported services.
    Queries,
    /// Hides the response if it is about an unexported service.
    Execute,
    /// Hides the response if it is about an unexported service.
    Explain,
    /// Removes names of unexported services from a view.
    Names,
    /// Removes details of checks from lists of instances.
    Health,
    /// Removes details of checks from the response to another datacenter's prepared query.
    Instances,
    /// Removes details of checks from a view.
    Changes,
    /// Removes config entries for unexported services.
    Configs,
    /// Removes replications of unexported keys.
    Copies,
    /// Removes journal entries about anything not exported.
    Journal,
    /// Removes findings and checks of unexported services and nodes.
    Verdict,
}

/// The rule of a method; a method without one is refused to all other datacenters.
fn rule(path: &str) -> Option<(Family, Rule)> {
    if path == RENEW {
        // Authorised by the key of the certificate.
        return Some((Family::Status, Rule::Open));
    }
    if path == LIST_DATACENTERS {
        return Some((Family::Status, Rule::Status));
    }
    if path == "/causeway.verdict.v1.Verdicts/Report" {
        return Some((Family::Health, Rule::Verdict));
    }

    if path == "/causeway.verdict.v1.Verdicts/Readiness" {
        // The handler lists only what is exported to the caller.
        return Some((Family::View, Rule::Open));
    }

    let (service, name) = path.strip_prefix("/causeway.")?.split_once(".v1.")?;
    let family = Family::parse(service)?;
    let rule = match (family, name) {
        // A caller that presents a token may learn about that token.
        (Family::Acl, "Acl/Resolve" | "Acl/Own") => Rule::Open,
        (Family::Acl, "Acl/DescribePrimary" | "Acl/Get" | "Acl/List" | "Acl/Replication") => {
            Rule::Acl(Op::Read)
        }
        (Family::Acl, "Acl/AnnouncePrimary" | "Acl/MovePrimary") => Rule::Promotion,
        // Tokens are created and deleted where their auth method is.
        (Family::Acl, "Acl/Delete" | "Acl/Login" | "Acl/Logout" | "Acl/Set") => {
            Rule::Acl(Op::Write)
        }
        (Family::Acl, "Machines/RevokeTokens") => Rule::Rotation,
        (Family::Catalog, "Catalog/Register" | "Catalog/Deregister") => Rule::Catalog(Op::Write),
        (Family::Catalog, "Catalog/Changes") => Rule::Filtered(Filter::Journal),
        (Family::Catalog, "Catalog/Inventory") => Rule::Filtered(Filter::Inventory),
        (Family::Catalog, "Catalog/ListNodes") => Rule::Filtered(Filter::Nodes),
        (Family::Catalog, "Catalog/ListServices") => Rule::Filtered(Filter::Services),
        (Family::Catalog, "Catalog/NodeServices") => Rule::Filtered(Filter::NodeServices),
        (Family::Catalog, "Catalog/ServiceNodes") => Rule::ServiceNodes,
        // Config entries apply to the whole federation.
        (Family::Config, "Config/Apply") => Rule::Catalog(Op::Write),
        (Family::Config, "Config/List") => Rule::Configs,
        (Family::Coordinate, "Coordinates/ListNodes" | "Coordinates/Node") => {
            Rule::Catalog(Op::Read)
        }
        (Family::Coordinate, "Coordinates/Update") => Rule::Catalog(Op::Write),
        (Family::Event, "Events/Fire") => Rule::Event,
        (Family::Keyring, "Keyrings/Operate") => Rule::Keyring,
        (Family::Keyring, "Keyrings/Replace" | "Keyrings/Rotate") => Rule::Rotation,
        (Family::Health, "Health/ChecksInState" | "Health/NodeChecks") => {
            Rule::Filtered(Filter::Checks)
        }
        (Family::Health, "Health/ServiceHealth") => Rule::ServiceHealth,
        (Family::Health, "Health/ServiceChecks") => Rule::ServiceChecks,
        (Family::Kv, "Kv/Apply") => Rule::KvApply,
        (Family::Kv, "Kv/Get") => Rule::KvGet,
        (Family::Kv, "Kv/List") => Rule::KvList,
        (Family::Kv, "Kv/Keys") => Rule::KvKeys,
        (Family::Operator, "Operator/GetAutopilot" | "Operator/Health" | "Operator/Usage") => {
            Rule::Status
        }
        (
            Family::Operator,
            "Operator/RaiseFeatureLevel"
            | "Operator/RemovePeer"
            | "Operator/SetAutopilot"
            | "Operator/TransferLeader",
        ) => Rule::Ruling(Op::Write),
        (Family::Operator, "Operator/ListDrains") => Rule::Drain(Op::Read),
        (Family::Operator, "Operator/SetDrain") => Rule::Drain(Op::Write),
        (Family::Query, "Queries/Apply") => Rule::Catalog(Op::Write),
        (Family::Query, "Queries/Execute") => Rule::Filtered(Filter::Execute),
        (Family::Query, "Queries/ExecuteRemote") => Rule::ExecuteRemote,
        (Family::Query, "Queries/Explain") => Rule::Filtered(Filter::Explain),
        (Family::Query, "Queries/Get" | "Queries/List") => Rule::Filtered(Filter::Queries),
        (Family::Session, "Sessions/Create" | "Sessions/Destroy" | "Sessions/Renew") => {
            Rule::Sessions(Op::Write)
        }
        (Family::Session, "Sessions/Get" | "Sessions/List") => Rule::Sessions(Op::Read),
        (Family::Snapshot, "Snapshots/Save") => Rule::Ruling(Op::Read),
        (Family::Snapshot, "Snapshots/Restore") => Rule::Ruling(Op::Write),
        // The response only contains what concerns the caller.
        (Family::Status, "Status/Exports") => Rule::Open,
        (Family::Status, "Status/Leader" | "Status/Peers" | "Status/RaftConfiguration") => {
            Rule::Status
        }
        // Needed to detect replication loops.
        (Family::Status, "Status/Replication") => Rule::Filtered(Filter::Copies),
        (Family::Txn, "Txn/Apply" | "Txn/Read") => Rule::Txn,
        (Family::View, "Views/Subscribe") => Rule::View,
        _ => return None,
    };
    Some((family, rule))
}

/// An authorised request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Admission {
    /// The request's body, changed if it names something that is not exported.
    pub body: Bytes,
    /// How to filter the response.
    pub filter: Filter,
    /// Method family, for the filter.
    pub family: Family,
    /// For a view of a node: its name, since it may become exported or unexported meanwhile.
    pub node: Option<String>,
    /// The kind of the response, if the filter leaves definitions of checks in it.
    pub checks: Option<WithChecks>,
}

impl Admission {
    /// Whether the response is passed on as it is.
    pub fn is_whole(&self) -> bool {
        self.filter == Filter::Whole && self.checks.is_none()
    }
}

/// Requests the rows of an inventory instead of its counts, which would include hidden items.
pub(crate) fn itemized(request: &Bytes) -> Result<Bytes, Status> {
    let decoded: InventoryRequest = message(request)?;
    Ok(if decoded.counts {
        body(&InventoryRequest {
            counts: false,
            ..decoded
        })
    } else {
        request.clone()
    })
}

/// Whether a node has an exported service.
pub fn sees_node(state: &State, rights: &Rights, family: Family, name: &str) -> bool {
    rights.services(family, Op::Read)
        || state.node(name).is_some_and(|row| {
            row.services()
                .any(|s| rights.service(family, Op::Read, &s.name))
        })
}

/// Authorises a request.
pub fn authorize(
    path: &str,
    rights: &Rights,
    request: &Bytes,
    state: &State,
) -> Result<Admission, Status> {
    let Some((family, rule)) = rule(path) else {
        return Err(denied("this method"));
    };
    let mut filter = Filter::Whole;
    let mut changed = None;
    let mut node = None;
    may_rule(rule, rights, family, request)?;
    super::connectable::check_write(path, rights, request, state)?;

    let all = rights.services(family, Op::Read);
    if !rights.is_open() {
        match rule {
            // Checked by `may_rule` above.
            Rule::Open
            | Rule::Ruling(_)
            | Rule::Keyring
            | Rule::Rotation
            | Rule::Drain(_)
            | Rule::Promotion => {}
            Rule::Acl(op) if rights.named_where_limited(family, op) => {}
            Rule::Acl(_) => return Err(denied(ACCESS_CONTROL)),
            Rule::Status if rights.named_where_limited(family, Op::Read) => {}
            Rule::Status => return Err(denied(SERVERS)),
            Rule::Verdict if may_see_verdict(rights) => filter = Filter::Verdict,
            Rule::Verdict => return Err(denied(VERDICT)),
            // Secondary datacenters replicate all of them.
            Rule::Configs if rights.shows_config_entries() => {}
            Rule::Configs if rights.any(family, Op::Read) => filter = Filter::Configs,
            Rule::Configs => return Err(denied(CONFIGS)),
            Rule::Catalog(op) if rights.services(family, op) => {}
            Rule::Catalog(op) => return Err(denied(whole_catalog(op))),
            Rule::Sessions(op) if rights.sessions(family, op) => {}
            Rule::Sessions(_) => return Err(denied("what this does with sessions")),
            Rule::Event if rights.services(family, Op::Write) => {}
            Rule::Event => return Err(denied("firing events")),
            Rule::Filtered(what) => {
                filter = what;
                if what == Filter::Inventory && !all {
                    changed = Some(itemized(request)?);
                }
            }
            Rule::ServiceNodes => {
                let decoded: ServiceNodesRequest = message(request)?;
                if !decoded.service.is_empty()
                    && !rights.service(family, Op::Read, &decoded.service)
                {
                    changed = Some(body(&ServiceNodesRequest {
                        service: ABSENT.to_owned(),
                        ..decoded
                    }));
                }
            }
            Rule::ServiceHealth => {
                let decoded: ServiceHealthRequest = message(request)?;
                if !decoded.service.is_empty()
                    && !rights.service(family, Op::Read, &decoded.service)
                {
                    changed = Some(body(&ServiceHealthRequest {
                        service: ABSENT.to_owned(),
                        ..decoded
                    }));
                } else if !all {
                    filter = Filter::Health;
                }
            }
            Rule::ServiceChecks => {
                let decoded: ServiceChecksRequest = message(request)?;
                if !decoded.service.is_empty()
                    && !rights.service(family, Op::Read, &decoded.service)
                {
                    changed = Some(body(&ServiceChecksRequest {
                        service: ABSENT.to_owned(),
                        ..decoded
                    }));
                } else if !all {
                    filter = Filter::Checks;
                }
            }
            Rule::KvApply => may_key(
                rights,
                family,
                Op::Write,
                &message::<kv::ApplyRequest>(request)?.key,
            )?,
            Rule::KvGet => may_key(
                rights,
                family,
                Op::Read,
                &message::<kv::GetRequest>(request)?.key,
            )?,
            Rule::KvList => may_key(
                rights,
                family,
                Op::Read,
                &message::<kv::ListRequest>(request)?.prefix,
            )?,
            Rule::KvKeys => may_key(
                rights,
                family,
                Op::Read,
                &message::<kv::KeysRequest>(request)?.prefix,
            )?,
            Rule::ExecuteRemote => {
                let mut decoded: ExecuteRemoteRequest = message(request)?;
                if let Some(service) = decoded.query.as_mut().and_then(|q| q.service.as_mut())
                    && !rights.service(family, Op::Read, &service.service)
                {
                    ABSENT.clone_into(&mut service.service);
                    changed = Some(body(&decoded));
                } else if !all {
                    filter = Filter::Instances;
                }
            }
            Rule::Txn => message::<TxnRequest>(request)?
                .ops
                .iter()
                .try_for_each(|op| may_op(rights, family, op))?,
            Rule::View => {
                let decoded: SubscribeRequest = message(request)?;
                let seen = match decoded.kind() {
                    TopicKind::ServiceHealth => {
                        let seen = rights.service(family, Op::Read, &decoded.key);
                        if seen && !all {
                            filter = Filter::Changes;
                        }
                        seen
                    }
                    TopicKind::Node => {
                        node = Some(decoded.key.clone());
                        sees_node(state, rights, family, &decoded.key)
                    }
                    TopicKind::ServiceNames => {
                        filter = Filter::Names;
                        true
                    }
                    TopicKind::Unspecified => return Err(denied("this kind of view")),
                };
                if !seen && !decoded.key.is_empty() {
                    changed = Some(body(&SubscribeRequest {
                        key: ABSENT.to_owned(),
                        ..decoded
                    }));
                }
            }
        }
    }
    Ok(Admission {
        body: changed.unwrap_or_else(|| request.clone()),
        filter,
        family,
        node,
        checks: if all || filter == Filter::Whole {
            WithChecks::of(path)
        } else {
            None
        },
    })
}

/// Refuses a request by its path, before its body has arrived, if no body could be allowed.
pub fn precheck(path: &str, rights: &Rights) -> Result<(), Status> {
    let Some((family, rule)) = rule(path) else {
        return Err(denied("this method"));
    };
    let (may, what) = match rule {
        Rule::Ruling(op) => (rights.named(family, op), control_of(family, op)),
        Rule::Keyring | Rule::Rotation => {
            let named = rights.named(family, Op::Read) || rights.named(family, Op::Write);
            (rights.are_behind_tokens() || named, "the keyring of gossip")
        }
        Rule::Drain(op) => (
            rights.are_behind_tokens() || rights.named(family, op),
            drains(op),
        ),
        Rule::Promotion => (rights.allows_promotion(), PROMOTIONS),
        _ if rights.is_open() => return Ok(()),
        Rule::Acl(op) => (rights.named_where_limited(family, op), ACCESS_CONTROL),
        Rule::Status => (rights.named_where_limited(family, Op::Read), SERVERS),
        Rule::Verdict => (may_see_verdict(rights), VERDICT),
        Rule::Catalog(op) => (rights.services(family, op), whole_catalog(op)),
        Rule::Sessions(op) => (rights.sessions(family, op), "what this does with sessions"),
        Rule::Event => (rights.services(family, Op::Write), "firing events"),
        Rule::KvApply => (rights.any(family, Op::Write), "writing keys"),
        Rule::KvGet | Rule::KvList | Rule::KvKeys => (rights.any(family, Op::Read), "reading keys"),
        Rule::Txn => (
            rights.any(family, Op::Read) || rights.any(family, Op::Write),
            "transactions",
        ),
        // These respond as if nothing existed.
        Rule::Filtered(_) | Rule::ServiceNodes | Rule::ServiceHealth | Rule::ServiceChecks => {
            return Ok(());
        }
        Rule::ExecuteRemote | Rule::Open | Rule::View => return Ok(()),
        Rule::Configs => (rights.any(family, Op::Read), CONFIGS),
    };
    if may { Ok(()) } else { Err(denied(what)) }
}

/// Describes a request that needs all services in its refusal, with the setting that allows it.
fn whole_catalog(op: Op) -> &'static str {
    if op == Op::Read {
        return "reading the whole catalog (services = [\"*\"])";
    }
    "changing the catalog, its queries or config entries (services = [\"*\"], operations = [\"write\"])"
}

/// Describes a request for control over the datacenter in its refusal, with the setting that allows
/// it.
fn control_of(family: Family, op: Op) -> &'static str {
    match (family, op) {
        (Family::Operator, _) => {
            "changing the servers (methods = [\"operator\"], operations = [\"write\"])"
        }
        (_, Op::Read) => "the whole state (methods = [\"snapshot\"])",
        (_, Op::Write) => "the whole state (methods = [\"snapshot\"], operations = [\"write\"])",
    }
}

/// Describes a request about drains in its refusal, with the settings that allow it.
fn drains(op: Op) -> &'static str {
    match op {
        Op::Read => "listing drains (methods = [\"operator\"], operations = [\"read\"])",
        Op::Write => {
            "changing drains (methods = [\"operator\"], operations = [\"read\", \"write\"])"
        }
    }
}

/// Control over the datacenter is never implied by exported data, nor by missing `exports`: a
/// gateway key stolen in another datacenter must not suffice to take over this one.
fn may_rule(rule: Rule, rights: &Rights, family: Family, request: &Bytes) -> Result<(), Status> {
    let (op, what) = match rule {
        Rule::Ruling(op) => (op, control_of(family, op)),
        // Without tokens any gateway could trigger it repeatedly.
        Rule::Rotation if rights.are_behind_tokens() => return Ok(()),
        Rule::Rotation => (Op::Write, "the keyring of gossip"),
        Rule::Keyring => match message::<OperateRequest>(request)?.verb() {
            Verb::Authority if rights.are_behind_tokens() => return Ok(()),
            Verb::List => (Op::Read, "the keyring of gossip"),
            _ => (Op::Write, "the keyring of gossip"),
        },
        Rule::Drain(_) if rights.are_behind_tokens() => return Ok(()),
        Rule::Drain(op) => (op, drains(op)),
        Rule::Promotion if rights.allows_promotion() => return Ok(()),
        Rule::Promotion => return Err(denied(PROMOTIONS)),
        // Nodes that allow `exec` run the command in such an event.
        Rule::Event if is_exec(&message::<FireRequest>(request)?) => (Op::Write, "exec"),
        _ => return Ok(()),
    };
    if rights.named(family, op) {
        Ok(())
    } else {
        Err(denied(what))
    }
}

fn may_see_verdict(rights: &Rights) -> bool {
    rights.are_behind_tokens() || rights.named_where_limited(Family::Status, Op::Read)
}

fn is_exec(request: &FireRequest) -> bool {
    request
        .event
        .as_ref()
        .is_some_and(|event| event.name == EXEC)
}

fn may_key(rights: &Rights, family: Family, op: Op, key: &str) -> Result<(), Status> {
    let verb = if op == Op::Read { "reading" } else { "writing" };
    if rights.key(family, op, key) {
        Ok(())
    } else {
        Err(denied(&format!("{verb} {key:?}")))
    }
}

/// Authorises an operation of a transaction. Operations on the catalog and on sessions do not name
/// a service, so they need all services.
fn may_op(rights: &Rights, family: Family, op: &causeway_proto::txn::Op) -> Result<(), Status> {
    let operation_of = |verb: &str| {
        if verb.starts_with("get") || verb.starts_with("check-") {
            Op::Read
        } else {
            Op::Write
        }
    };
    let catalog = |verb: &str| {
        if rights.services(family, operation_of(verb)) {
            Ok(())
        } else {
            Err(denied("the catalog in transactions"))
        }
    };
    match &op.op {
        Some(op::Op::Kv(op)) => may_key(
            rights,
            family,
            operation_of(&op.verb),
            op.entry.as_ref().map_or("", |entry| entry.key.as_str()),
        ),
        Some(op::Op::Node(op)) => catalog(&op.verb),
        Some(op::Op::Service(op)) => catalog(&op.verb),
        Some(op::Op::Check(op)) => catalog(&op.verb),
        Some(op::Op::Session(op)) if rights.sessions(family, operation_of(&op.verb)) => Ok(()),
        Some(op::Op::Session(_)) => Err(denied("sessions in transactions")),
        None => Ok(()),
    }
}

fn query_is_seen(query: &PreparedQuery, rights: &Rights) -> bool {
    query
        .service
        .as_ref()
        .is_some_and(|s| rights.service(Family::Query, Op::Read, &s.service))
}

/// Whether config entries of this kind are named after services.
fn is_about_service(kind: &str) -> bool {
    !matches!(kind, "proxy-defaults" | "mesh" | "exported-services")
}

/// Whether a config entry is exported with the services to which it applies.
fn sees_config(rights: &Rights, kind: &str, name: &str) -> bool {
    // Entries for all services are named "*" or "global", and need `*`.
    rights.services(Family::Config, Op::Read)
        || (is_about_service(kind) && name != "*" && rights.service(Family::Config, Op::Read, name))
}

/// Filters one message of a response (without prefix).
pub fn filter_reply(
    admitted: &Admission,
    rights: &Rights,
    answer: Bytes,
    state: &State,
) -> Result<Bytes, Status> {
    let unreadable = |_| Reason::Internal.status("an answer of our own cannot be read");
    let family = admitted.family;
    let sees = |name: &str| rights.service(family, Op::Read, name);
    let all = rights.services(family, Op::Read);
    let answer = match admitted.checks {
        Some(kind) => kind.without_definitions(answer).map_err(unreadable)?,
        None => answer,
    };
    Ok(match admitted.filter {
        Filter::Whole => answer,
        Filter::Nodes => {
            let mut reply = NodesReply::decode(answer).map_err(unreadable)?;
            reply
                .nodes
                .retain(|node| sees_node(state, rights, family, &node.name));
            reply.encode_to_vec().into()
        }
        Filter::Inventory => {
            let mut reply = InventoryReply::decode(answer).map_err(unreadable)?;
            for node in &mut reply.nodes {
                node.services.retain(|service| sees(&service.name));
                node.checks
                    .retain(|check| check.service_name.is_empty() || sees(&check.service_name));
                if !all {
                    hide_details(&mut node.checks);
                }
            }
            reply.nodes.retain(|node| all || !node.services.is_empty());
            reply.encode_to_vec().into()
        }
        Filter::Services => {
            let mut reply = ServicesReply::decode(answer).map_err(unreadable)?;
            reply.services.retain(|name, _| sees(name));
            reply.encode_to_vec().into()
        }
        Filter::NodeServices => {
            let mut reply = NodeServicesReply::decode(answer).map_err(unreadable)?;
            reply.services.retain(|service| sees(&service.name));
            if reply.services.is_empty() && !rights.services(family, Op::Read) {
                reply.node = None;
            }
            reply.encode_to_vec().into()
        }
        Filter::Checks => {
            let mut reply = ChecksReply::decode(answer).map_err(unreadable)?;
            reply
                .checks
                .retain(|check| match check.service_name.as_str() {
                    "" => sees_node(state, rights, family, &check.node),
                    name => sees(name),
                });
            if !all {
                hide_details(&mut reply.checks);
            }
            reply.encode_to_vec().into()
        }
        Filter::Queries => {
            let mut reply = QueriesReply::decode(answer).map_err(unreadable)?;
            reply.queries.retain(|query| query_is_seen(query, rights));
            reply.encode_to_vec().into()
        }
        Filter::Execute => {
            let mut reply = ExecuteReply::decode(answer).map_err(unreadable)?;
            if !sees(&reply.service) {
                return Err(Reason::NotFound.status("Query not found"));
            }
            if !all {
                reply
                    .instances
                    .iter_mut()
                    .for_each(|instance| hide_details(&mut instance.checks));
            }
            reply.encode_to_vec().into()
        }
        Filter::Health => {
            let mut reply = ServiceHealthReply::decode(answer).map_err(unreadable)?;
            reply
                .instances
                .iter_mut()
                .for_each(|instance| hide_details(&mut instance.checks));
            reply.encode_to_vec().into()
        }
        Filter::Instances => {
            let mut reply = ExecuteReply::decode(answer).map_err(unreadable)?;
            reply
                .instances
                .iter_mut()
                .for_each(|instance| hide_details(&mut instance.checks));
            reply.encode_to_vec().into()
        }
        Filter::Changes => {
            let mut event = ViewEvent::decode(answer).map_err(unreadable)?;
            if let Some(Change::ServiceHealth(change)) = &mut event.change {
                change
                    .upsert
                    .iter_mut()
                    .for_each(|instance| hide_details(&mut instance.checks));
            }
            event.encode_to_vec().into()
        }
        Filter::Configs => {
            let mut reply = EntriesReply::decode(answer).map_err(unreadable)?;
            reply
                .entries
                .retain(|entry| sees_config(rights, &entry.kind, &entry.name));
            reply.encode_to_vec().into()
        }
        Filter::Copies => {
            let mut reply = ReplicationReply::decode(answer).map_err(unreadable)?;
            reply
                .copies
                .retain(|copy| rights.meets_keys(Op::Read, &copy.target));
            reply.encode_to_vec().into()
        }
        Filter::Journal => {
            let mut reply = ChangesReply::decode(answer).map_err(unreadable)?;
            let sees_acls = rights.named(Family::Acl, Op::Read);
            if !sees_acls {
                hide_authors(&mut reply);
            }
            reply.changes.retain_mut(|change| match &mut change.change {
                Some(JournalChange::Health(changed)) if changed.service_name.is_empty() => {
                    if !all {
                        changed.output.clear();
                    }
                    sees_node(state, rights, family, &changed.node)
                }
                Some(JournalChange::Health(changed)) => sees(&changed.service_name),
                Some(JournalChange::Registration(changed)) if changed.service_name.is_empty() => {
                    all
                }
                Some(JournalChange::Registration(changed)) => sees(&changed.service_name),
                Some(JournalChange::Key(changed)) => rights.key(Family::Kv, Op::Read, &changed.key),
                Some(JournalChange::Leader(_)) => rights.named(Family::Status, Op::Read),
                Some(JournalChange::Acl(_)) => sees_acls,
                Some(JournalChange::Config(changed)) => {
                    rights.named(Family::Config, Op::Read)
                        || sees_config(rights, &changed.r#type, &changed.name)
                }
                Some(JournalChange::Drain(_)) => rights.named(Family::Operator, Op::Read),
                None => false,
            });
            reply.encode_to_vec().into()
        }
        Filter::Verdict => {
            let mut reply = ReportReply::decode(answer).map_err(unreadable)?;
            reply.restrict(
                "a failing service or node is not exported",
                |node, service| {
                    (node.is_empty() || sees_node(state, rights, family, node))
                        && (service.is_empty() || sees(service))
                },
            );
            if !all {
                hide_details(&mut reply.checks);
                reply.hide_counts();
            }
            reply.encode_to_vec().into()
        }
        Filter::Explain => {
            let reply = ExplainReply::decode(answer.clone()).map_err(unreadable)?;
            if !reply
                .query
                .as_ref()
                .is_some_and(|query| query_is_seen(query, rights))
            {
                return Err(Reason::NotFound.status("Query not found"));
            }
            answer
        }
        Filter::Names => {
            let mut event = ViewEvent::decode(answer).map_err(unreadable)?;
            if let Some(Change::Names(names)) = &mut event.change {
                names.upsert.retain(|name| sees(name));
                names.remove.retain(|name| sees(name));
            }
            event.encode_to_vec().into()
        }
    })
}
