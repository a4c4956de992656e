//! Findings from what the gateways of this datacenter already know. No link is opened for them.

use std::collections::{BTreeMap, BTreeSet};

use causeway_proto::channel::MAX_MESSAGE_BYTES;
use causeway_proto::federation::directory_client::DirectoryClient;
use causeway_proto::federation::{DirectoryRequest, GatewayState};
use causeway_proto::findings::{Kind, some_of};
use causeway_proto::member::{Member, MemberStatus};
use causeway_proto::verdict::{Finding, Severity};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::{QUESTION_TIMEOUT, now_ms, skewed_clock};
use crate::primary::Primary;

/// Also returns the names of all other datacenters. `last_known` keeps them for the time in which no
/// gateway answers.
pub(super) async fn findings(
    primary: &Primary,
    last_known: &Mutex<Vec<String>>,
) -> (Vec<Finding>, Vec<String>) {
    let parts = &primary.parts;
    let own = &parts.datacenter;
    let ask = |channel| async move {
        let mut client = DirectoryClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let reply = timeout(QUESTION_TIMEOUT, client.sites(DirectoryRequest::default())).await;
        Some(reply.ok()?.ok()?.into_inner())
    };
    let replies = join_all(parts.gateways.channels().into_iter().map(ask)).await;
    if parts.gateways.exist() && replies.iter().all(Option::is_none) {
        let members = parts.gateways.members.borrow().clone();
        return (vec![no_gateway(own, &members)], last_known.lock().clone());
    }

    let mut findings = Vec::new();
    let mut linked = BTreeSet::new();
    // The earliest time at which a gateway lost each of the others.
    let mut lost: BTreeMap<String, u64> = BTreeMap::new();
    let mut errors = BTreeMap::new();
    let mut removed_by = BTreeSet::new();
    for mut reply in replies.into_iter().flatten() {
        findings.append(&mut reply.findings);
        if !reply.certificate_notice.is_empty() {
            findings.push(Finding::certificate(
                &reply.gateway,
                &reply.certificate_notice,
            ));
        }
        for status in reply.gateways {
            let is_linked = status.state() == GatewayState::Linked;
            let name = status.record.unwrap_or_default().datacenter;
            if status.has_removed_us {
                removed_by.insert(name.clone());
            }
            if !status.name_taken.is_empty() {
                let (detail, advice) = status
                    .name_taken
                    .rsplit_once(". ")
                    .unwrap_or(("", &status.name_taken));
                findings.push(
                    Finding::new(
                        Kind::Name,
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
            if is_linked {
                findings.extend(skewed_clock(
                    &name,
                    own,
                    status.clock_skew_ms.unsigned_abs(),
                ));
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
    linked.remove(own);
    // Where no other datacenter is left, one fault has cut all links.
    let common = primary
        .source()
        .filter(|source| linked.is_empty() && lost.contains_key(source))
        .unwrap_or_default();
    let expired = findings
        .iter()
        .find(|finding| finding.is(Kind::Address) && finding.severity() == Severity::Failure);
    let first = expired.map(|finding| {
        format!(
            "If it dials {}, renew that certificate first. ",
            finding.subject
        )
    });
    findings.extend(lost.iter().map(|(name, at)| {
        let error = errors.get(name).map_or("", String::as_str);
        let mut finding = if removed_by.contains(name) {
            removed(own, name)
        } else {
            unreachable(primary, name, linked.is_empty() && lost.len() > 1)
        };
        finding
            .advice
            .insert_str(0, first.as_deref().unwrap_or_default());
        finding.since(*at).because(error).rooted_in(&common)
    }));
    let names = Vec::from_iter(linked.into_iter().chain(lost.into_keys()));
    last_known.lock().clone_from(&names);
    (findings, names)
}

fn no_gateway(own: &str, members: &[Member]) -> Finding {
    let mut names = Vec::new();
    for member in members {
        if member.status != MemberStatus::Left && member.gateway_addr().is_some() {
            names.push(member.name.clone());
        }
    }
    let summary = format!("no gateway of {own} answers");
    Finding::new(Kind::Gateways, Severity::Failure, own, summary)
        .because(format!("the servers have tried {}", some_of(&names)))
        .costs(
            "It is cut off from all other datacenters, whose health is not known there",
            "Start a gateway, and check that the servers reach its \"gateway.lan_port\"",
        )
}

fn lost_link(own: &str, name: &str) -> Finding {
    Finding::new(
        Kind::Link,
        Severity::Failure,
        name,
        format!("{name} is unreachable from {own}"),
    )
}

/// The finding on `name`, which refuses `own` as removed. Nothing is wrong with `name`.
fn removed(own: &str, name: &str) -> Finding {
    lost_link(own, name).costs(
        format!("{name} has refused {own} as removed, so no request passes between them"),
        format!(
            "If {own} should return, run `causeway federation remove -undo {own}` where it was \
             removed, and follow what that prints. If {own} has left the federation for good, stop its gateways"
        ),
    )
}

fn unreachable(primary: &Primary, name: &str, is_cut_off: bool) -> Finding {
    let own = &primary.parts.datacenter;
    let finding = lost_link(own, name);
    let first = format!(
        "Start it, or find the obstacle with `causeway federation doctor {name}`. If it is lost,"
    );
    let is_primary = primary.source().as_deref() == Some(name);
    // The standby also loses all links if the primary was the hub.
    let may_take_over = is_primary && primary.standby().as_ref() == Some(own);
    if is_cut_off && !may_take_over {
        return finding.costs(
            format!("{own} reaches no other datacenter, and answers their names from old data"),
            format!(
                "Check the line of {own} with `causeway federation doctor {name}`, and run \
                 `causeway health` in another datacenter"
            ),
        );
    }
    if !is_primary {
        return finding.costs(
            "Requests and connections to it fail, and its names are answered from old data or not \
             at all",
            format!("{first} run `causeway federation remove {name}`"),
        );
    }
    let repair = match primary.standby() {
        Some(standby) => {
            format!("run `causeway federation promote -force {standby}` in the standby {standby}")
        }
        None => format!(
            "promote its standby. Without one, run `causeway federation promote -force {own}` in \
             {own}"
        ),
    };
    finding.costs(
        "It is the primary, so no rule or global token can be written, and its names are answered \
         from old data",
        format!("{first} {repair}, with the management token"),
    )
}
