//! Findings from what the gateways of this datacenter already know. No link is opened for them.

use std::collections::{BTreeMap, BTreeSet};

use causeway_proto::channel::MAX_MESSAGE_BYTES;
use causeway_proto::federation::directory_client::DirectoryClient;
use causeway_proto::federation::{DirectoryRequest, GatewayState};
use causeway_proto::findings::LINK;
use causeway_proto::verdict::{Finding, Severity};
use futures::future::join_all;
use tokio::time::timeout;

use super::{QUESTION_TIMEOUT, now_ms};
use crate::primary::Parts;

/// Also returns the names of all other datacenters.
pub(super) async fn findings(parts: &Parts) -> (Vec<Finding>, Vec<String>) {
    let own = &parts.datacenter;
    let ask = |channel| async move {
        let mut client = DirectoryClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let reply = timeout(QUESTION_TIMEOUT, client.sites(DirectoryRequest::default())).await;
        Some(reply.ok()?.ok()?.into_inner())
    };
    let replies = join_all(parts.gateways.channels().into_iter().map(ask)).await;
    let mut findings = Vec::new();
    if parts.gateways.exist() && replies.iter().all(Option::is_none) {
        findings.push(
            Finding::new(
                "gateways",
                Severity::Failure,
                own,
                format!("no gateway of {own} answers"),
            )
            .costs(
                "It is cut off from all other datacenters, whose health is not known there",
                "Start a gateway, and check that the servers reach its \"gateway.lan_port\"",
            ),
        );
    }

    let mut linked = BTreeSet::new();
    // The earliest time at which a gateway lost each of the others.
    let mut lost: BTreeMap<String, u64> = BTreeMap::new();
    let mut errors = BTreeMap::new();
    for mut reply in replies.into_iter().flatten() {
        if !reply.certificate_notice.is_empty() {
            findings.push(Finding::certificate(
                &reply.gateway,
                &reply.certificate_notice,
            ));
        }
        for status in reply.gateways {
            let is_linked = status.state() == GatewayState::Linked;
            let name = status.record.unwrap_or_default().datacenter;
            if !status.name_taken.is_empty() {
                let (detail, advice) = status
                    .name_taken
                    .rsplit_once(". ")
                    .unwrap_or(("", &status.name_taken));
                findings.push(
                    Finding::new(
                        "name",
                        Severity::Failure,
                        &name,
                        format!("a gateway that claims to be {name} is refused"),
                    )
                    .because(detail)
                    .costs(
                        "Programs behind the refused gateway are cut off from the federation",
                        advice,
                    ),
                );
            }
            if is_linked || status.local {
                linked.insert(name);
            } else {
                if !status.last_error.is_empty() {
                    errors.entry(name.clone()).or_insert(status.last_error);
                }
                reply
                    .lost_at_ms
                    .entry(name)
                    .or_insert(now_ms().saturating_sub(status.since_ms));
            }
        }
        for (name, at) in reply.lost_at_ms {
            lost.entry(name)
                .and_modify(|first| *first = at.min(*first))
                .or_insert(at);
        }
    }

    lost.retain(|name, _| !linked.contains(name));
    findings.extend(lost.iter().map(|(name, at)| {
        let error = errors.get(name).map_or("", String::as_str);
        Finding::new(LINK, Severity::Failure, name, format!("{name} is unreachable from {own}")).since(*at).because(error).costs(
            "Requests and connections to it fail, and its names are answered from old data or not at all",
            format!("Start its gateways, or find the obstacle with `causeway federation doctor`. If it is gone for good, run `causeway federation remove {name}`"),
        )
    }));
    linked.remove(own);
    (
        findings,
        linked.into_iter().chain(lost.into_keys()).collect(),
    )
}
