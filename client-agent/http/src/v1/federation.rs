//! `/v1/federation/*`: the datacenters that this one knows, and commands for the gateway.

mod admission;
mod connections;
mod findings;
pub(crate) mod machine_tokens;
mod renewal;
mod single_points;

use std::time::Duration;

use causeway_api::decode;
use causeway_api::decode::Fields;
use causeway_api::documents::federation::{
    CatalogSummary, DatacenterStatus, DoctorRow, JoinToken, MembershipChange, Peering,
    PeeringRemote,
};
use causeway_api::render::Seq;
use causeway_proto::access::Secret;
use causeway_proto::acl::ReplicationRequest;
use causeway_proto::acl::acl_client::AclClient;
use causeway_proto::federation::directory_client::DirectoryClient;
use causeway_proto::federation::{
    DirectoryReply, DirectoryRequest, ExamineRequest, GatewayState, GatewayStatus,
};
use causeway_proto::findings::Kind;
use causeway_proto::meta::{Consistency, Meta};
use causeway_proto::verdict::{Finding, Severity};
use causeway_util::{duration, uuid};
use http::Method;
use serde_json::Value;

use crate::call::backend::{FederationBackend, TokenPurpose, TokenRequest};
use crate::call::{Call, call_once};
use crate::message::failure::Failure;
use crate::message::reply::Reply;

/// Maximum number of ACL tokens for a new datacenter: for its operators, its servers, and
/// replication.
const MAX_TOKENS: usize = 3;
/// Timeout of a gateway's checks, which have timeouts of their own.
const CHECK_TIMEOUT: Duration = Duration::from_secs(25);
/// Timeout for one question to the servers.
const SERVERS_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn state(state: GatewayState) -> &'static str {
    match state {
        GatewayState::Linked => "linked",
        GatewayState::Left => "left",
        GatewayState::Unreachable | GatewayState::Unspecified => "unreachable",
    }
}

pub(crate) fn status_document(status: &GatewayStatus) -> Option<DatacenterStatus> {
    let record = status.record.as_ref()?;
    Some(DatacenterStatus {
        datacenter: record.datacenter.clone(),
        local: status.local,
        state: if status.local {
            "linked"
        } else {
            state(status.state())
        }
        .to_owned(),
        since_ms: status.since_ms,
        rtt_us: status.rtt_us,
        clock_skew_ms: status.clock_skew_ms,
        path: status.path.clone(),
        last_error: status.last_error.clone(),
        gateways: record.gateways.clone(),
        servers: record.servers.iter().map(|s| s.name.clone()).collect(),
        neighbours: record.neighbours.clone(),
        catalogue: record.catalog.map(|c| CatalogSummary {
            index: c.index,
            digest: format!("{:016x}", c.digest),
            services: c.services,
            instances: c.instances,
            passing: c.passing,
            warning: c.warning,
            critical: c.critical,
        }),
        candidates: status.candidates.clone(),
        warnings: status.warnings.clone(),
    })
}

/// Asks the gateway in this process, else one of this datacenter.
pub(super) async fn query_datacenters(call: &Call<'_>) -> Result<DirectoryReply, Failure> {
    if let Some(port) = &call.ctx.federation {
        return Ok(port.list_gateways());
    }
    let meta = Meta {
        datacenter: None,
        ..call.meta()?
    };
    Ok(call_once!(
        call,
        meta,
        DirectoryClient<_>,
        sites,
        DirectoryRequest::default()
    )?
    .0)
}

pub(crate) async fn datacenters(call: &Call<'_>) -> Result<Reply, Failure> {
    let reply = query_datacenters(call).await?;
    call.json(&Seq(reply.gateways.iter().filter_map(status_document)))
}

fn gateway<'a>(call: &'a Call<'_>) -> Result<&'a dyn FederationBackend, Failure> {
    call.ctx.federation.as_deref().ok_or_else(|| {
        Failure::bad(
            "this agent is no gateway: ask one (-http-addr of a process with a \"gateway\" block)",
        )
    })
}

pub(crate) async fn token(call: &Call<'_>) -> Result<Reply, Failure> {
    let port = gateway(call)?;

    let malformed = |e: decode::DecodeError| Failure::bad(format!("Request decode failed: {e}"));
    let none = Value::Object(serde_json::Map::new());
    let body = if call.body.is_empty() {
        none
    } else {
        decode::parse(&call.body).map_err(malformed)?
    };
    let fields = Fields::of(&body, false).map_err(malformed)?;

    let datacenter = fields.text("Datacenter").map_err(malformed)?;
    if datacenter.is_empty() {
        return Err(Failure::bad(
            "Missing Datacenter: the name that the new datacenter will have",
        ));
    }
    admission::must_certify(call, &datacenter).await?;

    let lifetime = match fields.text("Expires").map_err(malformed)?.as_str() {
        "" => None,
        text => Some(
            duration::parse(text).map_err(|e| Failure::bad(format!("Expires {text:?}: {e}")))?,
        ),
    };
    let addresses = fields.texts("Addresses").map_err(malformed)?;
    let purpose = match fields.text("For").map_err(malformed)?.as_str() {
        "" => TokenPurpose::Datacenter,
        "gateway" => TokenPurpose::Gateway,
        "renewal" => TokenPurpose::Renewal,
        other => {
            return Err(Failure::bad(format!(
                "For {other:?}: a token is for a \"gateway\" or a \"renewal\""
            )));
        }
    };

    let tokens = fields.texts("Tokens").map_err(malformed)?;
    if tokens.len() > MAX_TOKENS || !tokens.iter().all(|token| uuid::is_valid(token)) {
        return Err(Failure::bad(format!(
            "Tokens: {MAX_TOKENS} secrets of tokens at most, each a UUID"
        )));
    }
    let tokens = tokens.into_iter().map(Secret).collect();
    let forgotten = fields.flag("Forgotten").map_err(malformed)?;

    let made = port
        .create_token(TokenRequest {
            datacenter,
            purpose,
            forgotten,
            lifetime,
            addresses,
            tokens,
        })
        .await?;
    call.json(&JoinToken {
        token: made.token,
        datacenter: made.datacenter,
        expires: made.expires,
        addresses: made.addresses,
    })
}

/// Whether this datacenter follows that other one as its primary. A removal may be urgent, so it
/// does not depend on an answer of the servers.
async fn is_primary(call: &Call<'_>, datacenter: &str) -> bool {
    let meta = Meta {
        consistency: Consistency::Stale,
        ..Meta::default()
    };
    // The standing names the primary also without access control.
    let request = ReplicationRequest {
        standing: true,
        ..ReplicationRequest::default()
    };
    let mut client = AclClient::new(call.channel());
    let pending = client.replication(meta.request(request));
    let Ok(Ok(reply)) = tokio::time::timeout(SERVERS_TIMEOUT, pending).await else {
        tracing::warn!(
            datacenter,
            "no server says whether the datacenter to remove is the primary"
        );
        return false;
    };
    let reply = reply.into_inner();
    let record = reply.standing.and_then(|standing| standing.primary_record);
    let primary = record.map_or(reply.primary, |record| record.datacenter);
    primary != call.ctx.info.datacenter && primary.eq_ignore_ascii_case(datacenter)
}

pub(crate) async fn remove(call: &Call<'_>) -> Result<Reply, Failure> {
    let port = gateway(call)?;
    let datacenter = call.named("Missing the name of the datacenter")?.to_owned();
    if !call.params.has("force") && is_primary(call, &datacenter).await {
        return Err(Failure::bad(format!(
            "{datacenter} is the primary: without it, no token, policy or config entry can be \
             written. Promote another datacenter first (`causeway federation promote`), or add \
             -force to cut it off at once"
        )));
    }
    let is_local = call.params.has("local");
    port.remove(datacenter, is_local).await?;
    call.json(&MembershipChange {
        everywhere: !is_local,
        issued_after: None,
    })
}

pub(crate) async fn readmit(call: &Call<'_>) -> Result<Reply, Failure> {
    admission::must_admit(call)?;
    let port = gateway(call)?;
    let datacenter = call.named("Missing the name of the datacenter")?.to_owned();
    let done = port
        .readmit(datacenter, call.params.has("old-certificates"))
        .await?;
    call.json(&MembershipChange {
        everywhere: done.everywhere,
        issued_after: done.issued_after,
    })
}

pub(crate) async fn remove_gateway(call: &Call<'_>) -> Result<Reply, Failure> {
    let port = gateway(call)?;
    let name = call.named("Missing the name of the gateway")?.to_owned();
    port.remove_gateway(name).await?;
    call.json(&true)
}

pub(crate) async fn doctor(call: &Call<'_>) -> Result<Reply, Failure> {
    let selected = Some(call.rest.clone()).filter(|name| !name.is_empty());
    let listed = call
        .ctx
        .tunnel
        .as_ref()
        .map(causeway_tunnel::Tunnel::list)
        .unwrap_or_default();
    let own = &call.ctx.info.datacenter;
    let mut connections = connections::findings(own, &listed, selected.as_deref());
    let captured = call.ctx.tunnel.iter().flat_map(|tunnel| tunnel.captured());
    connections.extend(captured.map(|address| connections::captured(own, address)));

    let look = async {
        match &call.ctx.federation {
            Some(port) => Ok(port.doctor(selected.clone()).await?),
            None => examine(call, selected.clone().unwrap_or_default()).await,
        }
    };
    // Without a gateway nothing is renewed by design, and the other checks report gateways that are
    // down.
    let federation = async {
        let Ok(known) = query_datacenters(call).await else {
            return (Vec::new(), Vec::new());
        };
        let ((renewal, only_holder), others) = tokio::join!(
            Box::pin(renewal::finding(call, &known.gateways)),
            Box::pin(findings::of_others(
                call,
                &known.gateways,
                selected.as_deref()
            ))
        );
        let members = call.ctx.members.members();
        let notes = single_points::findings(own, &known.gateways, &members, only_holder.as_deref());
        ([vec![renewal], notes, others].concat(), known.gateways)
    };

    let (looked, report, (mut federation, known)) = tokio::join!(
        look,
        Box::pin(findings::of(call, own, selected.as_deref())),
        Box::pin(federation)
    );
    federation.extend(single_points::without_standby(
        own,
        &known,
        &report.primary,
        &report.standby,
    ));
    let here = report.findings;
    let is_explained = here.iter().any(|finding| match finding.kind() {
        // The servers would have forwarded the request to a gateway.
        Some(Kind::Servers | Kind::Gateways) => call.ctx.federation.is_none(),
        // The gateway no longer has an address of the selected datacenter.
        Some(Kind::Link) => selected.is_some(),
        _ => false,
    });
    let mut findings = match looked {
        Err(_) if is_explained => Vec::new(),
        looked => looked?,
    };
    findings::merge(&mut findings, [here, federation, connections].concat());

    // The verdict covers the certificates of servers and gateways only.
    let is_found = findings
        .iter()
        .any(|finding| finding.is(Kind::Certificate) && finding.subject == call.ctx.info.node_name);
    let notice = call.ctx.notice.load_full();
    if let Some(notice) = notice.as_ref().and_then(|notice| notice.to_str().ok())
        && !is_found
    {
        let finding = Finding::new(
            Kind::Certificate,
            Severity::Failure,
            &call.ctx.info.node_name,
            "this node needs an operator",
        );
        findings.push(finding.advises(notice).found_at(own));
    }

    call.json(&Vec::from_iter(findings.into_iter().map(DoctorRow::from)))
}

/// Has a gateway of this datacenter run its checks.
async fn examine(call: &Call<'_>, datacenter: String) -> Result<Vec<Finding>, Failure> {
    let meta = Meta {
        datacenter: None,
        ..call.meta()?
    };
    let mut request = meta.request(ExamineRequest { datacenter });
    request.set_timeout(CHECK_TIMEOUT);
    let reply = DirectoryClient::new(call.channel()).examine(request).await;
    let reply = reply
        .map_err(|status| Failure::from_status(&status, false))?
        .into_inner();
    if !reply.unknown.is_empty() {
        return Err(Failure::not_found(reply.unknown));
    }
    Ok(reply.findings.into_iter().map(Finding::from).collect())
}

fn peer(status: &GatewayStatus) -> Option<Peering> {
    if status.local || status.state() == GatewayState::Left {
        return None;
    }
    let record = status.record.as_ref()?;
    Some(Peering {
        id: record.datacenter.clone(),
        name: record.datacenter.clone(),
        state: if status.state() == GatewayState::Linked {
            "ACTIVE"
        } else {
            "FAILING"
        }
        .to_owned(),
        peer_id: record.datacenter.clone(),
        peer_server_addresses: record
            .gateways
            .iter()
            .flat_map(|g| g.addresses.iter().cloned())
            .collect(),
        remote: PeeringRemote {
            datacenter: record.datacenter.clone(),
        },
    })
}

/// Known datacenters; none if this datacenter has no gateway, and thus no peers.
async fn peers(call: &Call<'_>) -> Result<DirectoryReply, Failure> {
    let members = call.ctx.members.members();
    let has_gateway = call.ctx.federation.is_some()
        || members.iter().any(|member| member.gateway_addr().is_some());
    if has_gateway {
        query_datacenters(call).await
    } else {
        Ok(DirectoryReply::default())
    }
}

pub(crate) async fn peerings(call: &Call<'_>) -> Result<Reply, Failure> {
    let reply = peers(call).await?;
    call.json(&Seq(reply.gateways.iter().filter_map(peer)))
}

pub(crate) async fn peering(call: &Call<'_>) -> Result<Reply, Failure> {
    if call.method != Method::GET {
        let text = "use `causeway federation` to link and remove datacenters, not cluster \
                    peering; nothing was changed";
        return Err(Failure::internal(text));
    }
    let name = call.named("Missing peer name")?;
    let reply = peers(call).await?;
    match reply
        .gateways
        .iter()
        .filter_map(peer)
        .find(|peer| peer.name == name)
    {
        Some(peer) => call.json(&peer),
        None => Err(Failure::not_found(format!(
            "Peering not found for {name:?}"
        ))),
    }
}
