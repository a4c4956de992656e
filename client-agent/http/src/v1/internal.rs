//! `/v1/internal/*`: rights of other datacenters, replicated key prefixes, and services that are read across datacenters.

pub(crate) mod link_status;
pub(crate) mod reach;
pub(crate) mod ui;

use std::time::Duration;

use causeway_agent::failover::{Failover, RemoteServices};
use causeway_api::render::Seq;
use causeway_proto::access::Access;
use causeway_proto::status::status_client::StatusClient;
use causeway_proto::status::{ExportRule, ExportsRequest, Reader, Replication, ReplicationRequest};
use http::HeaderName;
use serde::Serialize;

use crate::call::{Call, ask};
use crate::message::failure::Failure;
use crate::message::reply::Reply;

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ExportsJson<'a> {
    datacenter: &'a str,
    /// Whether nothing is configured, so that linked datacenters have all rights.
    open: bool,
    rules: Vec<RuleJson<'a>>,
}

#[derive(Serialize)]
struct RuleJson<'a> {
    #[serde(rename = "To")]
    to: &'a str,
    #[serde(rename = "Services")]
    services: &'a [String],
    /// Key prefixes; `*`: all keys.
    #[serde(rename = "KV")]
    kv: Vec<&'a str>,
    #[serde(rename = "Sessions")]
    sessions: bool,
    #[serde(rename = "Operations")]
    operations: &'a [String],
    /// Empty: all.
    #[serde(rename = "Methods")]
    methods: &'a [String],
    /// Calls per second at each server; 0: unlimited.
    #[serde(rename = "Rate")]
    rate: u32,
    /// For connections: additional ports, and limits on their number; 0: the default.
    #[serde(rename = "Ports")]
    ports: &'a [u32],
    #[serde(rename = "UDPPorts")]
    udp_ports: &'a [u32],
    #[serde(rename = "Networks", skip_serializing_if = "<[String]>::is_empty")]
    networks: &'a [String],
    #[serde(rename = "Flows")]
    flows: u32,
    #[serde(rename = "FlowsPerClient")]
    flows_per_client: u32,
    #[serde(rename = "ProxyProtocol")]
    proxy_protocol: bool,
}

impl<'a> From<&'a ExportRule> for RuleJson<'a> {
    fn from(rule: &'a ExportRule) -> Self {
        Self {
            to: &rule.site,
            services: &rule.services,
            kv: rule.kv.iter().map(|prefix| if prefix.is_empty() { "*" } else { prefix.as_str() }).collect(),
            sessions: rule.sessions,
            operations: &rule.operations,
            methods: &rule.methods,
            rate: rule.rate,
            ports: &rule.ports,
            udp_ports: &rule.udp_ports,
            networks: &rule.networks,
            flows: rule.flows,
            flows_per_client: rule.flows_per_client,
            proxy_protocol: rule.proxy_protocol,
        }
    }
}

/// Rights of all datacenters in this one, or, with `?dc=`, those of this one there.
pub(crate) async fn exports(call: &Call<'_>) -> Result<Reply, Failure> {
    let meta = call.meta()?;
    let (reply, _) = ask!(call, meta, StatusClient<_>, exports, ExportsRequest::default())?;
    let rules = reply.rules.iter().map(RuleJson::from).collect();
    call.json(&ExportsJson { datacenter: &reply.datacenter, open: reply.open, rules })
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ReaderJson<'a> {
    datacenter: &'a str,
    /// Whether it follows changes. Otherwise it reads from time to time.
    follows: bool,
    /// Milliseconds since its last read began or ended.
    ago_ms: u64,
}

impl<'a> From<&'a Reader> for ReaderJson<'a> {
    fn from(reader: &'a Reader) -> Self {
        Self { datacenter: &reader.datacenter, follows: reader.follows, ago_ms: reader.ago_ms }
    }
}

/// Other datacenters that read a service of this datacenter, or of `?dc=`.
pub(crate) async fn readers(call: &Call<'_>) -> Result<Reply, Failure> {
    let meta = call.meta()?;
    let request = ExportsRequest { readers_of: call.named("Missing service name")?.to_owned(), alone: false };
    let (reply, _) = ask!(call, meta, StatusClient<_>, exports, request)?;
    call.json(&Seq(reply.readers.iter().map(ReaderJson::from)))
}

/// Number of services without a healthy instance here that no other datacenter has been asked for yet.
const UNASKED: HeaderName = HeaderName::from_static("x-causeway-unasked");
/// Timeout for finding datacenters that have a service.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct RemoteServiceJson<'a> {
    service: &'a str,
    datacenter: &'a str,
}

/// Services of this datacenter that another one currently answers for.
pub(crate) async fn elsewhere(call: &Call<'_>) -> Result<Reply, Failure> {
    let Some(failover) = &call.ctx.failover else { return call.json(&Seq(std::iter::empty::<()>())) };
    let own = super::health::client_failover(call, failover, None).await;
    let failover: &Failover = own.as_deref().map_or(failover, |own| own);
    let RemoteServices { mut found, unasked } = failover.elsewhere(failover.deadline(LOOKUP_TIMEOUT)).await;
    let is_seen = |service: &str| call.may(|who| who.service(service, Access::Read));
    found.retain(|(service, _)| is_seen(service));
    let unasked = unasked.iter().filter(|service| is_seen(service)).count();
    let reply = call.json(&Seq(found.iter().map(|(service, datacenter)| RemoteServiceJson { service, datacenter })))?;
    Ok(reply.header(UNASKED, &unasked.to_string()))
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct CopyJson<'a> {
    from: &'a str,
    prefix: &'a str,
    to_prefix: &'a str,
    /// `starting`, `in-sync`, `behind`, `loop` or `refused`; `unknown` at a server that is not the leader.
    state: &'a str,
    /// Milliseconds since the replica was last known to be equal; null: it never was.
    lag_ms: Option<u64>,
    index: u64,
    keys: u64,
    written: u64,
    deleted: u64,
    error: &'a str,
}

impl<'a> From<&'a Replication> for CopyJson<'a> {
    fn from(copy: &'a Replication) -> Self {
        Self {
            from: &copy.from,
            prefix: &copy.source,
            to_prefix: &copy.target,
            state: if copy.state.is_empty() { "unknown" } else { &copy.state },
            lag_ms: (copy.index > 0).then_some(copy.lag_ms),
            index: copy.index,
            keys: copy.keys,
            written: copy.written,
            deleted: copy.deleted,
            error: &copy.error,
        }
    }
}

pub(crate) async fn replication(call: &Call<'_>) -> Result<Reply, Failure> {
    let meta = call.meta()?;
    let (reply, _) = ask!(call, meta, StatusClient<_>, replication, ReplicationRequest {})?;
    call.json(&reply.copies.iter().map(CopyJson::from).collect::<Vec<_>>())
}
