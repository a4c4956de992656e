//! The findings on exports: servers whose files differ, and exports that would keep this datacenter
//! from following a promoted standby.

use causeway_proto::findings::Kind;
use causeway_proto::meta::Meta;
use causeway_proto::status::status_client::StatusClient;
use causeway_proto::status::{ExportsReply, ExportsRequest, PendingChange};
use causeway_proto::verdict::{Finding, Severity};
use futures::future::join_all;

use super::QUESTION_TIMEOUT;
use crate::access::exports::in_force::InForce;
use crate::access::exports::replication;
use crate::gateways::client::client;
use crate::primary::Primary;

/// One finding for each server whose files do not apply.
pub(super) fn differing_files(pending: &[PendingChange]) -> Vec<Finding> {
    let mut findings = Vec::new();
    // If nobody is awaited, the leader is about to store the change, or its absence is reported.
    for change in pending.iter().filter(|change| !change.awaited.is_empty()) {
        for server in &change.servers {
            let summary = format!(
                "the exports or imports in the files of {server} differ from those that apply"
            );
            let impact = if change.narrowed.contains(server) {
                "It has already ended any grant that they withdraw, so answers may depend on the \
                 server that gives them"
            } else {
                "Its files have no effect now, but would decide if it were the only server left"
            };
            let finding = Finding::new(Kind::Exports, Severity::Warning, server, summary)
                .because(format!("they wait for {}", change.awaited.join(", ")))
                .costs(
                    impact,
                    "If its files are outdated or lack the blocks, copy those of another server. If \
                     they are the new ones, give them to the others. Run `causeway reload` on each \
                     server that you change",
                );
            findings.push(finding);
        }
    }
    findings
}

/// Checks both directions between this datacenter and each standby. Every datacenter does that for
/// itself, so no standby has to ask hundreds of others.
pub(super) async fn standbys(primary: &Primary, exports: &InForce) -> Vec<Finding> {
    let Some(acls) = primary.acls() else {
        return Vec::new();
    };
    let own = &primary.parts.datacenter;
    let mut standbys = acls.known_standbys();
    standbys.remove(own);
    standbys.remove(&primary.record().datacenter);
    if standbys.is_empty() {
        return Vec::new();
    }
    // The list outlives a datacenter that was removed.
    let members = primary.others().await.unwrap_or_default();
    standbys.retain(|name| members.contains(name));

    let replies = join_all(standbys.iter().map(|name| exports_of(primary, name))).await;
    let mut findings = Vec::new();
    for (standby, reply) in standbys.iter().zip(replies) {
        findings.extend(refused_promotion(exports, own, standby));
        // A standby that does not answer has a finding for its link or its servers.
        if let Some(reply) = reply {
            findings.extend(refused_replication(&reply, own, standby));
        }
    }
    findings
}

async fn exports_of(primary: &Primary, datacenter: &str) -> Option<ExportsReply> {
    let meta = Meta {
        datacenter: Some(datacenter.to_owned()),
        is_background: true,
        hops: 1,
        ..Meta::default()
    };
    let request = ExportsRequest::default();
    let gateways = &primary.parts.gateways;
    let call = gateways.call(
        &meta,
        QUESTION_TIMEOUT,
        request,
        client!(StatusClient::exports),
    );
    Some(call.await.ok()?.into_inner())
}

fn refused_promotion(exports: &InForce, own: &str, standby: &str) -> Option<Finding> {
    let rights = exports.rights(standby, own);
    if replication::accepts_promotion(&rights) {
        return None;
    }
    let summary =
        format!("the exports of {own} would refuse the promotion of the standby {standby}");
    let finding = Finding::new(Kind::Standby, Severity::Warning, own, summary);
    Some(finding.costs(
        format!("{own} would keep the lost primary, and accept tokens that are deleted afterwards"),
        replication::advice(&rights, own, standby, true),
    ))
}

fn refused_replication(reply: &ExportsReply, own: &str, standby: &str) -> Option<Finding> {
    if replication::serves_replica(reply, own) {
        return None;
    }
    let summary = format!("the exports of the standby {standby} would not let {own} replicate");
    let finding = Finding::new(Kind::Standby, Severity::Warning, standby, summary);
    Some(finding.costs(
        format!("After a promotion of {standby}, no change or revocation would reach {own}"),
        replication::advice(&replication::rights_in(reply, own), standby, own, true),
    ))
}
