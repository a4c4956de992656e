//! `/v1/operator/autopilot/*` and `/v1/operator/feature-level`.

use std::time::Duration;

use causeway_api::decode;
use causeway_api::decode::{DecodeError, Fields};
use causeway_api::documents::operator::{
    AutopilotConfig, AutopilotServer, AutopilotState, FeatureLevels, ServerFeatureLevel,
};
use causeway_proto::operator::operator_client::OperatorClient;
use causeway_proto::operator::{
    Autopilot, GetAutopilotRequest, HealthReply, HealthRequest, RaiseFeatureLevelRequest,
    ServerHealth, SetAutopilotRequest,
};
use causeway_util::{duration, time};
use http::{Method, StatusCode, header};
use serde::Serialize;

use crate::call::{Call, call_once, read};
use crate::message::failure::Failure;
use crate::message::reply::Reply;
use crate::v1::no_effect;

fn nanos(ns: u64) -> String {
    duration::format(Duration::from_nanos(ns))
}

pub(crate) fn decode_body(body: &[u8]) -> Result<Autopilot, DecodeError> {
    let value = decode::parse(body)?;
    let f = Fields::of(&value, false)?;
    f.only(&[
        "CleanupDeadServers",
        "LastContactThreshold",
        "MaxTrailingLogs",
        "MinQuorum",
        "ServerStabilizationTime",
        "RedundancyZoneTag",
        "DisableUpgradeMigration",
        "UpgradeVersionTag",
        "CreateIndex",
        "ModifyIndex",
    ])?;

    let time = |name| {
        Ok::<_, DecodeError>(u64::try_from(f.duration(name)?.as_nanos()).unwrap_or(u64::MAX))
    };
    Ok(Autopilot {
        cleanup_dead_servers: f.flag("CleanupDeadServers")?,
        last_contact_threshold_ns: time("LastContactThreshold")?,
        max_trailing_logs: f.unsigned("MaxTrailingLogs")?,
        min_quorum: f.unsigned("MinQuorum")?,
        server_stabilization_time_ns: time("ServerStabilizationTime")?,
        redundancy_zone_tag: f.text("RedundancyZoneTag")?,
        disable_upgrade_migration: f.flag("DisableUpgradeMigration")?,
        upgrade_version_tag: f.text("UpgradeVersionTag")?,
        ..Autopilot::default()
    })
}

/// `/v1/operator/autopilot/configuration`.
pub(crate) async fn configuration(call: &Call<'_>) -> Result<Reply, Failure> {
    if call.method == Method::PUT {
        let config = decode_body(&call.body).map_err(|e| {
            Failure::bad(format!("Bad request: Error parsing autopilot config: {e}"))
        })?;
        let cas_index = call.params.number("cas").map_err(|e| {
            Failure::bad(format!("Bad request: Error parsing cas value: {}", e.text))
        })?;
        let meta = call.meta()?;
        let notice = no_effect::of_autopilot(&config);
        let request = SetAutopilotRequest {
            config: Some(config),
            cas_index,
        };
        let (reply, _) = call_once!(call, meta, OperatorClient<_>, set_autopilot, request)?;
        return Ok(no_effect::report(
            call.json(&reply.done)?,
            "autopilot",
            notice.filter(|_| reply.done),
        ));
    }

    let mut options = call.options()?;
    let (config, _) = read!(
        call,
        &mut options,
        OperatorClient<_>,
        get_autopilot,
        GetAutopilotRequest {}
    )?;
    call.json(&AutopilotConfig {
        cleanup_dead_servers: config.cleanup_dead_servers,
        last_contact_threshold: nanos(config.last_contact_threshold_ns),
        max_trailing_logs: config.max_trailing_logs,
        min_quorum: config.min_quorum,
        server_stabilization_time: nanos(config.server_stabilization_time_ns),
        redundancy_zone_tag: config.redundancy_zone_tag.clone(),
        disable_upgrade_migration: config.disable_upgrade_migration,
        upgrade_version_tag: config.upgrade_version_tag.clone(),
        create_index: config.create_index,
        modify_index: config.modify_index,
    })
}

async fn query_health(call: &Call<'_>) -> Result<HealthReply, Failure> {
    let meta = call.meta()?;
    Ok(call_once!(call, meta, OperatorClient<_>, health, HealthRequest {})?.0)
}

/// `/v1/operator/feature-level`: the feature level of the log, and the one that each server
/// supports.
pub(crate) async fn feature_level(call: &Call<'_>) -> Result<Reply, Failure> {
    if call.method == Method::PUT {
        let level = call.params.number("level")?.unwrap_or_default();
        let level = u32::try_from(level)
            .map_err(|_| Failure::bad("Bad request: there is no such feature level"))?;
        let meta = call.meta()?;
        let request = RaiseFeatureLevelRequest { level };
        let (reply, _) = call_once!(call, meta, OperatorClient<_>, raise_feature_level, request)?;
        return call.json(&serde_json::json!({"FeatureLevel": reply.level}));
    }
    let reply = query_health(call).await?;
    let servers = reply.servers.iter().map(|s| ServerFeatureLevel {
        id: s.id.clone(),
        name: s.name.clone(),
        address: s.address.clone(),
        feature_level: s.feature_level.max(1),
    });
    call.json(&FeatureLevels {
        feature_level: reply.feature_level.max(1),
        servers: servers.collect(),
    })
}

/// Unix milliseconds as `2026-11-21T19:40:46Z`.
fn utc(ms: u64) -> String {
    let [year, month, day, h, m, s] = time::date_time(ms / 1000);
    format!("{year:04}-{month:02}-{day:02}T{h:02}:{m:02}:{s:02}Z")
}

/// `-1ns`, as in Consul, if it is unknown.
fn last_contact(server: &ServerHealth) -> String {
    if server.answered {
        nanos(server.last_contact_ns)
    } else {
        "-1ns".to_owned()
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct HealthJson<'a> {
    healthy: bool,
    failure_tolerance: u32,
    /// `null` if the leader has not checked them yet.
    servers: Option<Vec<ServerJson<'a>>>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServerJson<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    name: &'a str,
    address: &'a str,
    serf_status: &'a str,
    version: &'a str,
    leader: bool,
    last_contact: String,
    last_term: u64,
    last_index: u64,
    healthy: bool,
    voter: bool,
    stable_since: String,
}

fn server(s: &ServerHealth) -> ServerJson<'_> {
    ServerJson {
        id: &s.id,
        name: &s.name,
        address: &s.address,
        serf_status: &s.serf_status,
        version: &s.version,
        leader: s.leader,
        last_contact: last_contact(s),
        last_term: s.last_term,
        last_index: s.last_index,
        healthy: s.healthy,
        voter: s.voter,
        stable_since: utc(s.stable_since_ms),
    }
}

/// `/v1/operator/autopilot/health`: 429 if a server is unhealthy.
pub(crate) async fn health(call: &Call<'_>) -> Result<Reply, Failure> {
    let reply = query_health(call).await?;
    let healthy = reply.healthy && !reply.servers.is_empty();
    let servers: Vec<_> = reply.servers.iter().map(server).collect();
    let shown = HealthJson {
        healthy,
        failure_tolerance: reply.failure_tolerance,
        servers: Some(servers).filter(|s| !s.is_empty()),
    };
    let json = call.json(&shown)?;
    if healthy {
        return Ok(json);
    }
    // Consul labels this response as text.
    Ok(json
        .status(StatusCode::TOO_MANY_REQUESTS)
        .header(header::CONTENT_TYPE, "text/plain; charset=utf-8"))
}

/// `/v1/operator/autopilot/state`, as in later releases of Consul.
pub(crate) async fn state(call: &Call<'_>) -> Result<Reply, Failure> {
    let reply = query_health(call).await?;
    let servers = reply.servers.iter().map(|s| {
        let status = match (s.leader, s.voter) {
            (true, _) => "leader",
            (_, true) => "voter",
            _ => "non-voter",
        };
        let shown = AutopilotServer {
            id: s.id.clone(),
            name: s.name.clone(),
            address: s.address.clone(),
            node_status: s.serf_status.clone(),
            version: s.version.clone(),
            last_contact: last_contact(s),
            last_term: s.last_term,
            last_index: s.last_index,
            healthy: s.healthy,
            stable_since: utc(s.stable_since_ms),
            status: status.to_owned(),
            meta: None,
            node_type: "voter".to_owned(),
        };
        (s.id.clone(), shown)
    });

    call.json(&AutopilotState {
        healthy: reply.healthy && !reply.servers.is_empty(),
        failure_tolerance: reply.failure_tolerance,
        optimistic_failure_tolerance: reply.failure_tolerance,
        servers: servers.collect(),
        leader: reply
            .servers
            .iter()
            .find(|s| s.leader)
            .map(|s| s.id.clone())
            .unwrap_or_default(),
        voters: reply
            .servers
            .iter()
            .filter(|s| s.voter)
            .map(|s| s.id.clone())
            .collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times() {
        for (seconds, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_400, "2000-02-29T00:00:00Z"),
            (1_795_290_046, "2026-11-21T19:40:46Z"),
            (4_107_542_399, "2100-02-28T23:59:59Z"),
            (4_107_542_400, "2100-03-01T00:00:00Z"),
        ] {
            assert_eq!(utc(seconds * 1000 + 7), text);
        }
    }

    #[test]
    fn configurations_are_read() {
        let body = br#"{"CleanupDeadServers":true,"LastContactThreshold":"1m30s","ServerStabilizationTime":5000,"MinQuorum":3}"#;
        let config = decode_body(body).unwrap();
        assert!(config.cleanup_dead_servers);
        assert_eq!(
            (
                config.last_contact_threshold_ns,
                config.server_stabilization_time_ns
            ),
            (90_000_000_000, 5000)
        );
        assert_eq!((config.min_quorum, config.max_trailing_logs), (3, 0));
        for (body, text) in [
            ("", "EOF"),
            (r#"{"Foo":1}"#, "json: unknown field \"Foo\""),
            (
                r#"{"LastContactThreshold":"x"}"#,
                "time: invalid duration \"x\"",
            ),
        ] {
            assert_eq!(decode_body(body.as_bytes()).unwrap_err().to_string(), text);
        }
    }
}
