//! The leader's findings on the primary, and on everything that this datacenter replicates.

use std::time::Instant;

use causeway_proto::acl::ReplicationReply;
use causeway_proto::config::Source;
use causeway_proto::jobs;
use causeway_proto::status::Replication;
use causeway_proto::verdict::{Finding, Severity};

use super::now_ms;
use crate::primary::Primary;
use crate::replicate::keys::ReplicatedPrefixes;
use crate::store::history::Progress;

/// Lag from which a replica counts as stuck. A healthy one is confirmed every 2 s, and retried
/// after 5 s at most.
const MAX_LAG_MS: u64 = 10_000;

pub(super) fn findings(primary: &Primary, prefixes: &ReplicatedPrefixes) -> Vec<Finding> {
    let parts = &primary.parts;
    let own = &parts.datacenter;
    // Both texts end with their repair.
    let explained = |name, summary: String, impact: &str, text: String| {
        let (detail, advice) = text.split_once(". ").unwrap_or(("", &text));
        Finding::new(name, Severity::Failure, own, summary)
            .because(detail)
            .costs(impact, advice)
    };
    let mut findings = Vec::new();
    findings.extend(primary.split().or_else(|| primary.dissent()).map(|text| {
        let impact =
            "A token that is deleted in one part of the federation keeps working in the other";
        explained(
            "primary",
            "the datacenters follow different primaries".to_owned(),
            impact,
            text,
        )
    }));
    findings.extend(primary.continuity.problem().map(|text| {
        let impact =
            "The replicas keep serving what they have, but no change or revocation reaches them";
        explained(
            "hold",
            format!("replication is on hold in {own}"),
            impact,
            text,
        )
    }));

    if primary.was_replaced_while_empty() {
        let summary = format!("the former primary {own} started empty, and has not been restored");
        findings.push(Finding::new("restore", Severity::Note, own, summary).costs(
            "It lacks the keys, catalog entries and local tokens that it had, because a promotion does not move them",
            format!("To get them back, run `causeway snapshot restore` in {own}"),
        ));
    }

    let acls = parts.acls.as_ref().map(|acls| acls.replication());
    let is_token_refused = acls.as_ref().is_some_and(|it| it.refused);
    findings.extend(acls.filter(|it| it.enabled).map(|it| tokens(own, &it)));
    if let Some(source) = primary.config_source() {
        findings.push(config_entries(own, &source));
        let (state, from) = (parts.store.state(), &source.datacenter);
        findings.extend(queries(own, from).filter(|_| parts.copies_queries));
        let progress = state.progress(Progress::CONFIG_ENTRIES, from, Some(state.primary_term()));
        if source.known && progress.position.is_none() {
            findings.push(
                Finding::new(
                    "release",
                    Severity::Note,
                    from,
                    format!("the replicas in {own} are not protected"),
                )
                .because(format!("their source {from} runs release 0.3.0 or earlier"))
                .costs(
                    format!("If {from} comes back empty, they are erased"),
                    format!("Upgrade the servers of {from}"),
                ),
            );
        }
    }
    findings.extend(
        prefixes
            .status(own)
            .copies
            .iter()
            .map(|prefix| keys(own, prefix)),
    );

    // A hold explains why its replicas are behind, and has the repair. Only a refused token has
    // advice of its own.
    if !is_token_refused && findings.iter().any(|it| it.name == "hold") {
        let failing = findings
            .iter_mut()
            .filter(|it| it.name.ends_with("-replication") && !it.advice.is_empty());
        for finding in failing {
            finding.detail.clear();
            "End the hold first".clone_into(&mut finding.advice);
        }
    }
    findings
}

/// The state of one replica.
struct Replica<'a> {
    name: &'a str,
    what: &'a str,
    source: &'a str,
    /// The time since it was last current; `None`: it has not been under this leader.
    lag_ms: Option<u64>,
    error: &'a str,
    /// Whether retrying cannot cure the error.
    is_refused: bool,
}

impl Replica<'_> {
    fn finding(&self, own: &str, advice: &str) -> Finding {
        let Self {
            name, what, source, ..
        } = self;
        let (severity, verb) = match self.lag_ms {
            Some(..MAX_LAG_MS) if !self.is_refused => {
                return Finding::new(
                    name,
                    Severity::Pass,
                    source,
                    format!("{what} are replicated from {source}"),
                );
            }
            None if self.error.is_empty() => (Severity::Unknown, "have not yet been"),
            _ => (Severity::Failure, "are not"),
        };
        Finding::new(
            name,
            severity,
            source,
            format!("{what} {verb} replicated from {source} to {own}"),
        )
        .because(self.error)
        .since(self.lag_ms.map_or(0, |lag| now_ms().saturating_sub(lag)))
        .costs(
            format!("Changes and deletions in {source} have no effect in {own}"),
            advice,
        )
    }
}

fn check_link(source: &str, method: &str) -> String {
    format!(
        "Check the link to {source}. If {source} has \"exports\", it needs a block with methods = [\"{method}\"]"
    )
}

fn tokens(own: &str, reply: &ReplicationReply) -> Finding {
    let source = &reply.source;
    let advice = match reply.refused {
        true => format!(
            "Set the tokens described {own}-servers and {own}-replication as \"agent\" and \"replication\" of \"acl.tokens\" in the configuration of the servers of {own}, and run `causeway reload` there. In {source}, `causeway acl token list` names them, and `causeway acl token read -id ACCESSOR` shows their secrets"
        ),
        false => check_link(source, "acl"),
    };
    let lag_ms = if reply.error.is_empty() {
        0
    } else {
        reply.lag_ms
    };
    let replica = Replica {
        name: "acl-replication",
        what: "tokens and policies",
        source,
        lag_ms: reply.running.then_some(lag_ms),
        error: &reply.error,
        is_refused: reply.refused,
    };
    replica.finding(own, &advice)
}

fn config_entries(own: &str, source: &Source) -> Finding {
    let replica = Replica {
        name: "config-replication",
        what: "config entries",
        source: &source.datacenter,
        lag_ms: source.known.then_some(source.age_ms),
        error: "",
        is_refused: false,
    };
    replica.finding(own, &check_link(replica.source, "config"))
}

/// A finding if the last round has failed.
fn queries(own: &str, source: &str) -> Option<Finding> {
    let job = jobs::list(Instant::now())
        .into_iter()
        .find(|job| job.name == "query-replication")?;
    let (_, error) = job
        .last_error
        .filter(|(failed, _)| job.last_run.is_none_or(|ran| *failed < ran))?;
    let replica = Replica {
        name: job.name,
        what: "prepared queries",
        source,
        lag_ms: job.last_run.and_then(|ago| ago.as_millis().try_into().ok()),
        error: &error,
        is_refused: false,
    };
    let advice = format!(
        "{}. To do without them, set replicate_prepared_queries = false",
        check_link(source, "query")
    );
    Some(replica.finding(own, &advice)).filter(|it| it.severity() != Severity::Pass)
}

fn keys(own: &str, prefix: &Replication) -> Finding {
    let what = format!("the keys below {:?}", prefix.target);
    let replica = Replica {
        name: "kv-replication",
        what: &what,
        source: &prefix.from,
        lag_ms: match prefix.state.as_str() {
            "in-sync" => Some(0),
            _ => (prefix.index > 0).then_some(prefix.lag_ms),
        },
        error: &prefix.error,
        is_refused: matches!(prefix.state.as_str(), "loop" | "refused"),
    };
    replica.finding(own, "`causeway kv replication` shows the details")
}
