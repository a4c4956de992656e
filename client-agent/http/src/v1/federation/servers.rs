//! Findings of `doctor` on the servers of a datacenter: whether they answer, and the status of ACL
//! replication.

use causeway_proto::acl::ReplicationReply;
use causeway_proto::rejection::Reason;
use tonic::Status;

use crate::call::backend::Finding;

/// Lag from which a replica counts as stuck. A healthy one is confirmed every 2 s, and retried
/// after 5 s at most.
pub(super) const MAX_REPLICATION_LAG_MS: u64 = 10_000;

/// Whether no server answered. Then other requests to the servers fail, too.
pub(super) fn are_silent(status: &Status) -> bool {
    matches!(
        Reason::from_status(status),
        Reason::NoLeader | Reason::Unreachable | Reason::Deadline
    )
}

/// A finding on servers of the local datacenter that do not answer.
pub(super) fn silent(own: &str, status: &Status) -> Finding {
    Finding {
        at: own.to_owned(),
        verdict: "FAIL",
        check: "servers".to_owned(),
        subject: own.to_owned(),
        found: format!(
            "no server answers, or the servers have no leader: {}",
            status.message()
        ),
        advice: format!(
            "check that the servers of {own} run, that \"retry_join\" in the configuration of this agent names them, and that a firewall lets this machine reach them"
        ),
    }
}

/// The findings on a datacenter's primary and on its ACL replication.
pub(super) fn findings(at: &str, reply: &ReplicationReply) -> Vec<Finding> {
    let problem = reply
        .standing
        .iter()
        .filter(|standing| !standing.problem.is_empty())
        .map(|standing| Finding {
            at: at.to_owned(),
            verdict: "FAIL",
            check: "primary".to_owned(),
            subject: at.to_owned(),
            found: standing.problem.clone(),
            advice: "`causeway federation primary` shows the state of all datacenters".to_owned(),
        });
    problem.chain(replication(at, reply)).collect()
}

/// A finding on ACL replication; `None`: the datacenter replicates nothing.
fn replication(at: &str, reply: &ReplicationReply) -> Option<Finding> {
    if !reply.enabled {
        return None;
    }

    let source = &reply.source;
    let (verdict, found) = match (reply.refused, reply.error.as_str(), reply.running) {
        (true, error, _) => (
            "FAIL",
            format!("{source} refuses the replication token of {at}: {error}"),
        ),
        (false, "", true) => (
            "PASS",
            format!("tokens, policies and roles are copied from {source}"),
        ),
        (false, "", false) => ("SKIP", format!("nothing was copied from {source} yet")),
        (false, error, true) if reply.lag_ms < MAX_REPLICATION_LAG_MS => ("SKIP", error.to_owned()),
        (false, error, _) => (
            "FAIL",
            format!("changed or deleted tokens and policies of {source} do not arrive: {error}"),
        ),
    };

    let advice = format!(
        "set the tokens described {at}-servers and {at}-replication as \"agent\" and \"replication\" of \"acl.tokens\" in the configuration of the servers of {at}, and run `causeway reload` there. In {source}, `causeway acl token list` names them, and `causeway acl token read -id ACCESSOR` shows their secrets"
    );
    Some(Finding {
        at: at.to_owned(),
        verdict,
        check: "acl-replication".to_owned(),
        subject: source.clone(),
        found,
        advice: match (reply.refused, verdict) {
            (true, _) => advice,
            (false, "FAIL") => {
                format!("check the link to {source}, and the log of the leader of {at}")
            }
            (false, _) => String::new(),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_replication_token_fails_and_says_where_the_new_one_belongs() {
        let good = ReplicationReply {
            enabled: true,
            running: true,
            source: "dc1".into(),
            ..ReplicationReply::default()
        };
        let cut_off = ReplicationReply {
            error: "cut off".into(),
            ..good.clone()
        };
        let refused = ReplicationReply {
            error: "ACL not found".into(),
            refused: true,
            ..good.clone()
        };
        for (reply, verdict) in [
            (
                ReplicationReply {
                    running: false,
                    ..good.clone()
                },
                "SKIP",
            ),
            (good, "PASS"),
            (
                ReplicationReply {
                    lag_ms: MAX_REPLICATION_LAG_MS,
                    ..cut_off.clone()
                },
                "FAIL",
            ),
            (
                ReplicationReply {
                    running: false,
                    ..cut_off.clone()
                },
                "FAIL",
            ),
            (cut_off, "SKIP"),
            (refused.clone(), "FAIL"),
        ] {
            let found = replication("dc3", &reply).unwrap();
            assert_eq!(
                (found.verdict, found.advice.is_empty()),
                (verdict, verdict != "FAIL"),
                "{found:?}"
            );
        }
        let found = replication("dc3", &refused).unwrap();
        assert!(
            found.found.contains("ACL not found") && found.advice.contains("\"acl.tokens\""),
            "{found:?}"
        );
        assert!(found.advice.contains("dc3-replication"), "{found:?}");
        assert_eq!(replication("dc1", &ReplicationReply::default()), None);
    }
}
