//! `/v1/internal/federation`: the datacenters of [`crate::v1::federation`], with every link of the
//! gateway that answers.
//!
//! For an agent without a gateway, one of its datacenter's gateways answers, with its own links
//! only. Unknown values are absent, never 0: over TCP, the kernel does not report packets, loss,
//! windows and MTU.

use causeway_api::documents::federation::{
    DatacenterLinks, FederationStatus, Link, TrafficByClass,
};
use causeway_api::render::time;
use causeway_proto::access::{Access, Permission};
use causeway_proto::federation::directory_client::DirectoryClient;
use causeway_proto::federation::{
    DirectoryReply, DirectoryRequest, GatewayState, GatewayStatus, LinkStatus, PathChange,
};
use causeway_proto::meta::ResponseMeta;
use serde::ser::SerializeStruct;
use serde::{Serialize, Serializer};

use crate::call::{Call, MAX_RESPONSE_BYTES, allowed, current};
use crate::message::failure::Failure;
use crate::message::reply::Reply;
use crate::v1::federation::{state, status_document};

/// The status of the federation, with the history if it was requested.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct FederationJson<'a> {
    #[serde(flatten)]
    status: FederationStatus,
    /// Changes that this gateway recorded, the newest last; only with `?changes=`.
    #[serde(skip_serializing_if = "Option::is_none")]
    history: Option<HistoryJson<'a>>,
}

/// Recorded changes of links to other datacenters.
struct HistoryJson<'a>(&'a DirectoryReply);

impl Serialize for HistoryJson<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let Self(reply) = self;
        let mut out = s.serialize_struct("History", 2)?;
        // Earlier changes may be missing.
        time(&mut out, "Since", reply.changes_since_ms)?;
        out.serialize_field(
            "Changes",
            &reply.changes.iter().map(ChangeJson).collect::<Vec<_>>(),
        )?;
        out.end()
    }
}

struct ChangeJson<'a>(&'a PathChange);

/// Previous and current status of a datacenter's link, as JSON fields.
pub(crate) fn fields(change: &PathChange) -> [(&'static str, &str); 6] {
    // Empty: the datacenter was not known before.
    let was = if change.was() == GatewayState::Unspecified {
        ""
    } else {
        state(change.was())
    };
    [
        ("Datacenter", &change.datacenter),
        ("Was", was),
        ("WasPath", &change.was_path),
        ("State", state(change.state())),
        ("Path", &change.path),
        ("Reason", &change.reason),
    ]
}

impl Serialize for ChangeJson<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let Self(change) = self;
        let mut out = s.serialize_struct("Change", 7)?;
        time(&mut out, "Time", change.time_ms)?;
        for (name, value) in fields(change) {
            out.serialize_field(name, value)?;
        }
        out.end()
    }
}

fn link(l: &LinkStatus) -> Link {
    Link {
        id: l.id,
        gateway: l.gateway.clone(),
        transport: l.transport.clone(),
        via: l.via.clone(),
        reason: l.reason.clone(),
        remote: l.remote.clone(),
        dialled: l.dialled,
        state: l.state.clone(),
        chosen: l.chosen,
        standing: l.standing.clone(),
        since_ms: l.since_ms,
        age_ms: l.age_ms,
        rtt_us: l.rtt_us,
        sent_packets: l.sent_packets,
        lost_packets: l.lost_packets,
        congestion_events: l.congestion_events,
        black_holes: l.black_holes,
        cwnd_bytes: l.cwnd,
        mtu_bytes: l.mtu,
        migrations: l.migrations,
        bytes: TrafficByClass {
            rpc: l.rpc.unwrap_or_default(),
            gossip: l.gossip.unwrap_or_default(),
            relay: l.relay.unwrap_or_default(),
        },
        clock_skew_ms: l.clock_skew_ms,
        calls: l.calls,
        fallbacks: l.fallbacks,
        fallback_reason: l.fallback_reason.clone(),
        fallback_ms: l.fallback_ms,
        last_error: l.last_error.clone(),
    }
}

fn with_links(status: &GatewayStatus) -> Option<DatacenterLinks> {
    Some(DatacenterLinks {
        status: status_document(status)?,
        links: status.links.iter().map(link).collect(),
    })
}

/// Asks a gateway of this datacenter, or of `?dc=`, for its links and its last `changes`. The
/// gateway in this process answers if there is one.
pub(crate) async fn query_gateway(
    call: &Call<'_>,
    changes: u32,
) -> Result<(DirectoryReply, ResponseMeta), Failure> {
    let mut options = call.options()?;
    let datacenter = options.meta.datacenter.clone();
    let channel = match &call.ctx.federation {
        Some(gateway) if datacenter.is_none() => gateway.directory(),
        _ => call.channel(),
    };
    let pending = current(&channel, &mut options, |channel, meta| {
        let mut client =
            DirectoryClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let request = meta.request(DirectoryRequest {
            links: true,
            flows: false,
            changes,
        });
        async move { client.sites(request).await }
    });
    let (answer, _) = call
        .while_allowed(pending, |authorizer| {
            allowed(authorizer, Permission::Operator(Access::Read))
        })
        .await?;
    answer
}

pub(crate) async fn federation(call: &Call<'_>) -> Result<Reply, Failure> {
    let changes = match call.params.get("changes") {
        "" => 0,
        text => text
            .parse()
            .map_err(|_| Failure::bad(format!("changes is {text:?}: it must be a whole number")))?,
    };
    let (reply, answer) = query_gateway(call, changes).await?;
    let datacenters = reply.gateways.iter().filter_map(with_links).collect();
    let status = FederationStatus {
        gateway: reply.gateway.clone(),
        datacenters,
    };
    let history = (changes > 0).then_some(HistoryJson(&reply));
    Ok(call
        .json(&FederationJson { status, history })?
        .meta(&answer))
}

#[cfg(test)]
mod tests {
    use causeway_proto::federation::{GatewayRecord, LinkTraffic};

    use super::*;

    #[test]
    fn unknown_values_are_absent_and_zero_is_written() {
        let tcp = LinkStatus {
            id: 3,
            gateway: "g".into(),
            transport: "tcp".into(),
            rpc: Some(LinkTraffic {
                sent: 7,
                received: 0,
            }),
            fallbacks: 1,
            fallback_reason: "quic: no answer to probes".into(),
            fallback_ms: Some(0),
            ..LinkStatus::default()
        };
        let quic = LinkStatus {
            lost_packets: Some(0),
            clock_skew_ms: Some(-4),
            ..tcp.clone()
        };
        let status = GatewayStatus {
            record: Some(GatewayRecord {
                datacenter: "dc2".into(),
                ..GatewayRecord::default()
            }),
            state: GatewayState::Linked.into(),
            links: vec![tcp, quic],
            ..GatewayStatus::default()
        };
        let json = serde_json::to_value(with_links(&status).unwrap()).unwrap();
        assert_eq!(json["Datacenter"], "dc2");
        let tcp = &json["Links"][0];
        let quic = &json["Links"][1];
        for key in [
            "RttUs",
            "LostPackets",
            "MtuBytes",
            "Migrations",
            "ClockSkewMs",
            "Via",
            "LastError",
        ] {
            assert!(tcp.get(key).is_none(), "{key}: {tcp}");
        }
        assert_eq!(
            tcp["Bytes"]["RPC"],
            serde_json::json!({"Sent": 7, "Received": 0})
        );
        assert_eq!(
            (&tcp["Fallbacks"], &tcp["FallbackMs"]),
            (&1.into(), &0.into())
        );
        assert_eq!(
            (&quic["LostPackets"], &quic["ClockSkewMs"]),
            (&0.into(), &(-4).into())
        );
    }

    #[test]
    fn changes_say_what_was_before() {
        let change = PathChange {
            datacenter: "dc2".into(),
            time_ms: 2000,
            state: GatewayState::Unreachable.into(),
            reason: "connection refused".into(),
            ..PathChange::default()
        };
        let reply = DirectoryReply {
            changes: vec![change],
            changes_since_ms: 1000,
            ..DirectoryReply::default()
        };
        let expected = serde_json::json!({
            "Since": "1970-01-01T00:00:01Z",
            "Changes": [{
                "Time": "1970-01-01T00:00:02Z", "Datacenter": "dc2", "Was": "", "WasPath": "", "State": "unreachable",
                "Path": "", "Reason": "connection refused",
            }],
        });
        assert_eq!(serde_json::to_value(HistoryJson(&reply)).unwrap(), expected);
    }
}
