//! Findings of `doctor` on the config entries and KV prefixes that this datacenter replicates from
//! others.

use causeway_proto::config::config_client::ConfigClient;
use causeway_proto::config::{ListRequest, Source};
use causeway_proto::meta::Meta;
use causeway_proto::status::status_client::StatusClient;
use causeway_proto::status::{Replication, ReplicationRequest};
use tokio::time::timeout;

use super::SERVERS_TIMEOUT;
use super::servers::MAX_REPLICATION_LAG_MS;
use crate::call::Call;
use crate::call::backend::Finding;

/// Asks the leader with the caller's token. If it does not answer, the finding `servers` says so.
pub(super) async fn findings(call: &Call<'_>, meta: &Meta) -> Vec<Finding> {
    let own = &call.ctx.info.datacenter;
    let mut config = ConfigClient::new(call.channel());
    let mut status = StatusClient::new(call.channel());
    let default_rule = ListRequest {
        kind: "service-resolver".to_owned(),
        name: "*".to_owned(),
        known: None,
    };
    let (entries, prefixes) = tokio::join!(
        timeout(SERVERS_TIMEOUT, config.list(meta.request(default_rule))),
        timeout(
            SERVERS_TIMEOUT,
            status.replication(meta.request(ReplicationRequest {}))
        ),
    );

    let source = entries
        .ok()
        .and_then(Result::ok)
        .and_then(|reply| reply.into_inner().source);
    let prefixes = prefixes
        .ok()
        .and_then(Result::ok)
        .map(|reply| reply.into_inner().copies)
        .unwrap_or_default();
    let entries = source.iter().map(|source| config_entries(own, source));
    entries
        .chain(prefixes.iter().map(|prefix| kv_prefix(own, prefix)))
        .collect()
}

fn config_entries(own: &str, source: &Source) -> Finding {
    let primary = &source.datacenter;
    let (verdict, found) = match (source.known, source.age_ms) {
        (true, ..MAX_REPLICATION_LAG_MS) => (
            "PASS",
            format!("config entries are replicated from {primary}"),
        ),
        (true, age) => (
            "FAIL",
            format!(
                "config entries were last replicated from {primary} {} s ago",
                age / 1000
            ),
        ),
        (false, _) => (
            "WARN",
            format!("no config entry has been replicated from {primary} since the last election"),
        ),
    };
    let advice = format!(
        "check the link to {primary}; if {primary} has \"exports\", it needs a block with methods = [\"config\"]"
    );
    finding(own, verdict, "config-replication", primary, found, advice)
}

fn kv_prefix(own: &str, prefix: &Replication) -> Finding {
    let Replication {
        from,
        target,
        state,
        error,
        ..
    } = prefix;
    let verdict = match state.as_str() {
        "in-sync" => "PASS",
        "starting" | "" => "SKIP",
        "behind" if prefix.index > 0 && prefix.lag_ms < MAX_REPLICATION_LAG_MS => "SKIP",
        _ => "FAIL",
    };
    let reason = if error.is_empty() {
        String::new()
    } else {
        format!(": {error}")
    };
    let found = format!("the replica of {target:?} has the state {state:?}{reason}");
    finding(
        own,
        verdict,
        "kv-replication",
        from,
        found,
        "`causeway kv replication` shows the details".to_owned(),
    )
}

fn finding(
    own: &str,
    verdict: &'static str,
    check: &str,
    subject: &str,
    found: String,
    advice: String,
) -> Finding {
    let advice = if matches!(verdict, "FAIL" | "WARN") {
        advice
    } else {
        String::new()
    };
    Finding {
        at: own.to_owned(),
        verdict,
        check: check.to_owned(),
        subject: subject.to_owned(),
        found,
        advice,
    }
}
