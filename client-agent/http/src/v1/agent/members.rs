//! `/v1/agent/members`, `join` and `force-leave`: members of the datacenter.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use causeway_api::filter_fields;
use causeway_api::render::{MemberJson, member_tags};
use causeway_proto::access::{Access, HIDDEN, Kind};
use causeway_proto::catalog::DeregisterRequest;
use causeway_proto::catalog::catalog_client::CatalogClient;
use causeway_proto::federation::directory_client::DirectoryClient;
use causeway_proto::federation::{
    DirectoryReply, DirectoryRequest, GatewayRecord, GatewayState, GatewayStatus, Server,
};
use causeway_proto::health::NodeChecksRequest;
use causeway_proto::health::health_client::HealthClient;
use causeway_proto::member::{Member, MemberStatus, tag};

use crate::call::{Call, call_once};
use crate::message::failure::Failure;
use crate::message::filter::Filter;
use crate::message::params;
use crate::message::reply::{NOTICE, Reply};

const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// A member as JSON. `addr`: its IP address as text.
pub(crate) fn shown<'a>(call: &Call<'_>, member: &'a Member, addr: &'a str) -> MemberJson<'a> {
    let mut tags = member_tags(member);
    if let Some(report) = tags.get_mut(tag::TROUBLE)
        && !reads_reasons(call)
    {
        *report = report
            .split_once(':')
            .map_or(HIDDEN, |(outcome, _)| outcome);
    }
    MemberJson {
        name: &member.name,
        addr,
        port: member.addr.port(),
        tags,
        status: member.status,
    }
}

/// Whether the token may know why a member reports trouble. A reason is free text, also of later
/// releases, so this needs all that the whole verdict does.
fn reads_reasons(call: &Call<'_>) -> bool {
    call.may(|token| {
        token.operator(Access::Read)
            && token.can_read_all(Kind::Service)
            && token.can_read_all(Kind::Node)
    })
}

pub(crate) async fn list(call: &Call<'_>) -> Result<Reply, Failure> {
    super::token(call)?;
    // Consul's command line sends `_all`.
    if !matches!(call.params.get("segment"), "" | "_all") {
        let text = match call.ctx.info.server {
            true => "Network segments are not supported in this version of Consul".to_owned(),
            false => format!("segment {:?} not found", call.params.get("segment")),
        };
        return Err(Failure::internal(text));
    }
    let filter = params::filter(&call.params)?;
    if !call.params.get("wan").is_empty() {
        return wan(call, filter.as_ref()).await;
    }
    let members = call.ctx.members.members();
    let seen = |name: &str| call.may(|authorizer| authorizer.node(name, Access::Read));
    let left_out = members.iter().any(|member| !seen(&member.name));
    let members: Vec<_> = members.iter().filter(|member| seen(&member.name)).collect();
    let addrs: Vec<String> = members
        .iter()
        .map(|member| member.ip().to_string())
        .collect();
    let members = members
        .iter()
        .zip(&addrs)
        .map(|(member, addr)| shown(call, member, addr));
    Ok(call
        .list(members, filter.as_ref(), &filter_fields::MEMBER)?
        .filtered(left_out))
}

/// A server of any datacenter, as a member of Consul's WAN pool: named `node.dc`.
#[derive(Debug, PartialEq, Eq)]
struct WanMember {
    name: String,
    addr: String,
    port: u16,
    datacenter: String,
    status: MemberStatus,
    /// The datacenter's clock minus the local one, in milliseconds; `None` for the local datacenter
    /// and for one without a link.
    clock_skew_ms: Option<String>,
}

/// Servers of all datacenters, by name. Those of an unreachable datacenter count as failed.
fn wan_members(reply: &DirectoryReply) -> Vec<WanMember> {
    let mut all: Vec<WanMember> = Vec::new();
    for status in &reply.gateways {
        let Some(record) = &status.record else {
            continue;
        };
        let alive = match status.state() {
            _ if status.local => MemberStatus::Alive,
            GatewayState::Unreachable => MemberStatus::Failed,
            GatewayState::Left => MemberStatus::Left,
            GatewayState::Linked | GatewayState::Unspecified => MemberStatus::Alive,
        };
        let linked = !status.local && status.state() == GatewayState::Linked;
        let skew = linked.then(|| status.clock_skew_ms.to_string());
        for server in &record.servers {
            let (addr, port) = match server.address.parse::<SocketAddr>() {
                Ok(addr) => (addr.ip().to_string(), addr.port()),
                Err(_) => (server.address.clone(), 0),
            };
            all.push(WanMember {
                name: format!("{}.{}", server.name, record.datacenter),
                addr,
                port,
                datacenter: record.datacenter.clone(),
                status: alive,
                clock_skew_ms: skew.clone(),
            });
        }
    }

    all.sort_by(|a, b| a.name.cmp(&b.name));
    all
}

/// The local servers, for a datacenter without a gateway.
fn own_site(members: &[Member], datacenter: &str) -> DirectoryReply {
    let servers = members.iter().filter_map(|member| {
        Some(Server {
            name: member.name.clone(),
            address: member.rpc_addr()?.to_string(),
        })
    });
    let record = GatewayRecord {
        datacenter: datacenter.to_owned(),
        servers: servers.collect(),
        ..GatewayRecord::default()
    };
    DirectoryReply {
        gateways: vec![GatewayStatus {
            record: Some(record),
            local: true,
            ..GatewayStatus::default()
        }],
        ..DirectoryReply::default()
    }
}

/// Tags of a server in the WAN pool.
fn wan_tags<'a>(
    member: &'a WanMember,
    acls: &'a str,
    build: &'a str,
    port: &'a str,
) -> BTreeMap<String, &'a str> {
    let skew = member
        .clock_skew_ms
        .as_deref()
        .map(|skew| ("clock_skew_ms".to_owned(), skew));
    let known = [
        (tag::DC, member.datacenter.as_str()),
        (tag::ROLE, "consul"),
        (tag::PORT, port),
        // All datacenters speak the interfaces of one version of Consul.
        (tag::BUILD, build),
        // Access control is on in all datacenters of a federation or in none.
        ("acls", acls),
        ("ft_fs", "1"),
        ("raft_vsn", "3"),
        ("segment", ""),
        ("vsn", "2"),
        ("vsn_min", "2"),
        ("vsn_max", "3"),
    ];
    let known = known.map(|(name, value)| (name.to_owned(), value));
    known.into_iter().chain(skew).collect()
}

async fn wan(call: &Call<'_>, filter: Option<&Filter>) -> Result<Reply, Failure> {
    let known = call.ctx.members.members();
    let reply = if known.iter().any(|member| member.gateway_addr().is_some()) {
        let meta = causeway_proto::meta::Meta {
            datacenter: None,
            ..call.meta()?
        };
        call_once!(
            call,
            meta,
            DirectoryClient<_>,
            sites,
            DirectoryRequest::default()
        )?
        .0
    } else {
        own_site(&known, &call.ctx.info.datacenter)
    };
    let mut members = wan_members(&reply);
    let all = members.len();
    members.retain(|member| call.may(|authorizer| authorizer.node(&member.name, Access::Read)));
    let left_out = members.len() < all;
    let build = format!("{}:", call.ctx.info.version);
    let acls = if call.ctx.acls.is_some() { "1" } else { "0" };
    let ports: Vec<String> = members
        .iter()
        .map(|member| member.port.to_string())
        .collect();
    let members = members.iter().zip(&ports).map(|(member, port)| MemberJson {
        name: &member.name,
        addr: &member.addr,
        port: member.port,
        tags: wan_tags(member, acls, &build, port),
        status: member.status,
    });
    Ok(call
        .list(members, filter, &filter_fields::MEMBER)?
        .filtered(left_out))
}

pub(crate) async fn join(call: &Call<'_>) -> Result<Reply, Failure> {
    super::token(call)?;
    if !call.params.get("wan").is_empty() {
        return Err(Failure::internal(
            "agents do not join over the WAN: gateways link datacenters (retry_join_wan, or a join token)",
        ));
    }
    let address = call.named("Missing address to join")?.to_owned();
    call.ctx.members.join(vec![address], JOIN_TIMEOUT).await?;
    Ok(Reply::empty())
}

pub(crate) async fn force_leave(call: &Call<'_>) -> Result<Reply, Failure> {
    super::token(call)?;
    let members = call.ctx.members.members();
    let member = members.iter().find(|member| member.name == call.rest);
    let known = member.is_some();
    // A machine that died while all servers were down is in the catalog, but not in gossip.
    if !known && is_removable(call).await.unwrap_or(false) {
        let meta = call.meta()?;
        let request = DeregisterRequest {
            node: call.rest.clone(),
            ..DeregisterRequest::default()
        };
        call_once!(call, meta, CatalogClient<_>, deregister, request)?;
        return Ok(Reply::empty());
    }
    if !known {
        return Err(Failure::internal(format!(
            "agent: No node found with name '{}'",
            call.rest
        )));
    }
    // As in Consul, whose agent refutes the message and answers 200.
    if call.rest == call.ctx.info.node_name {
        let text = "this agent is running and stays a member; `causeway leave` ends it";
        return Ok(Reply::empty().header(NOTICE, text));
    }
    if member.is_some_and(|member| member.is_alive()) {
        let text = "that node is alive and stays a member; stop its agent, or shut it out with \
                    `causeway federation lock-out`";
        return Ok(Reply::empty().header(NOTICE, text));
    }
    call.ctx
        .members
        .force_leave(call.rest.clone(), call.params.has("prune"))
        .await?;
    Ok(Reply::empty())
}

/// Whether this datacenter's catalog has the node of the path as a failed agent, or as any agent
/// with `prune`: one from a snapshot keeps the status that it had.
async fn is_removable(call: &Call<'_>) -> Result<bool, Failure> {
    let meta = call.meta()?;
    if meta.datacenter.is_some() {
        return Ok(false);
    }
    let request = NodeChecksRequest {
        node: call.rest.clone(),
    };
    let (reply, _) = call_once!(call, meta, HealthClient<_>, node_checks, request)?;
    Ok(reply.checks.iter().any(|check| {
        check.id == "serfHealth" && (check.status == "critical" || call.params.has("prune"))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datacenters_as_wan_members() {
        let record = |dc: &str, state: GatewayState, local: bool| GatewayStatus {
            record: Some(GatewayRecord {
                datacenter: dc.into(),
                servers: vec![Server {
                    name: "s1".into(),
                    address: "10.0.0.1:8300".into(),
                }],
                ..GatewayRecord::default()
            }),
            state: state.into(),
            local,
            clock_skew_ms: 1_900_000,
            ..GatewayStatus::default()
        };
        let reply = DirectoryReply {
            gateways: vec![
                record("dc3", GatewayState::Linked, false),
                record("dc2", GatewayState::Unreachable, false),
                record("dc1", GatewayState::Linked, true),
            ],
            ..DirectoryReply::default()
        };
        let members = wan_members(&reply);
        let shown: Vec<_> = members
            .iter()
            .map(|m| (m.name.as_str(), m.port, m.status))
            .collect();
        let alive = MemberStatus::Alive;
        let failed = MemberStatus::Failed;
        assert_eq!(
            shown,
            [
                ("s1.dc1", 8300, alive),
                ("s1.dc2", 8300, failed),
                ("s1.dc3", 8300, alive)
            ]
        );
        let skews: Vec<_> = members
            .iter()
            .map(|m| {
                wan_tags(m, "0", "1.8.7:", "1")
                    .get("clock_skew_ms")
                    .copied()
            })
            .collect();
        assert_eq!(skews, [None, None, Some("1900000")]);
    }
}
