//! The leader's findings on the primary, and on everything that this datacenter replicates.

use std::time::Instant;

use causeway_proto::access::{ANONYMOUS, REPLACED_BY};
use causeway_proto::acl::ReplicationReply;
use causeway_proto::config::Source;
use causeway_proto::findings::Kind;
use causeway_proto::jobs;
use causeway_proto::status::Replication;
use causeway_proto::verdict::{Finding, Severity};
use causeway_util::uuid;

use super::now_ms;
use crate::primary::Primary;
use crate::replicate::keys::ReplicatedPrefixes;

/// Lag from which a replica counts as stuck. A healthy one is confirmed every 2 s, and retried
/// after 5 s at most.
const MAX_LAG_MS: u64 = 10_000;

pub(super) fn findings(primary: &Primary, prefixes: &ReplicatedPrefixes) -> Vec<Finding> {
    let parts = &primary.parts;
    let own = &parts.datacenter;
    let mut findings = Vec::new();
    if let Some(text) = primary.split().or_else(|| primary.dissent()) {
        let summary = "the datacenters follow different primaries".to_owned();
        let impact =
            "A token that is deleted in one part of the federation keeps working in the other";
        findings.push(explained(Kind::Primary, own, summary, impact, &text));
    }
    findings.extend(hold(primary));

    if primary.started_empty() {
        let summary = format!("{own} started empty, and has not been restored");
        findings.push(
            Finding::new(Kind::Restore, Severity::Failure, own, summary).costs(
                "It lacks its keys, catalog entries and local tokens, so its services may be \
                 unable to register",
                format!(
                    "Run `causeway snapshot restore` with its last good snapshot in {own}. To go \
                     on without, run `causeway federation accept -accept-loss` there"
                ),
            ),
        );
    }

    findings.extend(unfinished_rotation(primary));
    if let Some(acls) = &parts.acls {
        let replication = acls.replication();
        if replication.enabled {
            findings.push(tokens(own, &replication));
        }
    }
    if let Some(source) = primary.config_source() {
        findings.push(config_entries(own, &source));
        if parts.copies_queries {
            findings.extend(queries(own, &source.datacenter));
        }
    }
    findings.extend(
        prefixes
            .status(own)
            .copies
            .iter()
            .map(|prefix| keys(own, prefix)),
    );
    findings
}

/// A failure in `own`. The first sentence of `text` is its evidence, and the rest is the repair.
fn explained(kind: Kind, own: &str, summary: String, impact: &str, text: &str) -> Finding {
    let (detail, advice) = text.split_once(". ").unwrap_or(("", text));
    Finding::new(kind, Severity::Failure, own, summary)
        .because(detail)
        .costs(impact, advice)
}

/// Finds replication that is on hold, either from this datacenter or to it.
fn hold(primary: &Primary) -> Option<Finding> {
    let own = &primary.parts.datacenter;
    let text = primary.continuity.problem()?;
    let impact =
        "The replicas keep serving what they have, but no change or revocation reaches them";
    let holders = primary.continuity.holders();
    if holders.is_empty() {
        let source = primary
            .continuity
            .held_source()
            .or_else(|| primary.source());
        let summary = format!("replication is on hold in {own}");
        let finding = explained(Kind::Hold, own, summary, impact, &text);
        return Some(finding.rooted_in(&source.unwrap_or_default()));
    }

    let summary = format!("{own} has lost data");
    let mut finding = explained(Kind::Hold, own, summary, impact, &text);
    if let Some(standby) = primary.standby()
        && holders.iter().any(|holder| holder.progress.term.is_some())
    {
        finding.advice = format!(
            "Run `causeway federation promote -force {standby}` in the standby {standby}, with \
             the management token. docs/disasters.md has other repairs"
        );
    }
    Some(finding)
}

/// Finds tokens to which `federation rotate tokens` has given a successor, and which it has not deleted.
fn unfinished_rotation(primary: &Primary) -> Option<Finding> {
    if primary.source().is_some() {
        return None;
    }
    let state = primary.parts.store.state();
    let successors = state
        .acl_tokens()
        .filter_map(|token| Some(token.description.rsplit_once(REPLACED_BY)?.1));
    let count = successors.filter(|id| uuid::is_valid(id)).count();
    if count == 0 {
        return None;
    }
    let own = &primary.parts.datacenter;
    let summary = "a rotation of tokens has not finished";
    let advice =
        format!("Unless it is still running, repeat `causeway federation rotate tokens` in {own}");
    let finding = Finding::new(Kind::Rotation, Severity::Warning, own, summary)
        .because(format!("replaced tokens that are still valid: {count}"))
        .costs(
            "Whoever has one of the old tokens keeps its permissions",
            advice,
        );
    Some(finding)
}

/// Finds a standby that a promotion would leave without the secrets of the tokens.
pub(super) fn standby(primary: &Primary, has_ca_key: bool) -> Option<Finding> {
    let own = &primary.parts.datacenter;
    let source = primary.source()?;
    let acls = primary.acls()?;
    // Release 0.3.0 gave a standby only the key.
    let is_standby = acls.is_standby(own) || (has_ca_key && acls.settings().standbys.is_empty());
    if !is_standby {
        return None;
    }
    let state = primary.parts.store.state();
    let mut global_tokens = state
        .acl_tokens()
        .filter(|token| !token.local && token.accessor_id != ANONYMOUS)
        .peekable();
    if global_tokens.peek().is_none() || global_tokens.any(|token| !token.secret_id.is_empty()) {
        return None;
    }
    let summary = format!("the standby {own} lacks the secrets of the tokens");
    let finding = Finding::new(Kind::Standby, Severity::Warning, own, summary);
    Some(finding.costs(
        "After a promotion by force, they could be neither read nor rotated",
        format!(
            "List {source} and {own} in \"acl.standby_datacenters\" on the servers of both, \
             and restart them one at a time"
        ),
    ))
}

/// The state of one replica.
struct Replica<'a> {
    name: Kind,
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
        } = *self;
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

fn check_link(source: &str, own: &str) -> String {
    format!(
        "Check the link to {source}, and with ACLs \"acl.tokens.replication\" on the servers of {own}. \
         If {source} has \"exports\", one of them must cover {own}, as \
         exports {{ to = \"{own}\" }} does, and none may have replication = false. Without ACLs, \
         that block also needs methods = [\"config\"]"
    )
}

fn tokens(own: &str, reply: &ReplicationReply) -> Finding {
    let source = &reply.source;
    let advice = match reply.refused {
        true => format!(
            "Set the tokens described {own}-servers and {own}-replication as \"agent\" and \
             \"replication\" of \"acl.tokens\" in the configuration of the servers of {own}, and \
             run `causeway reload` there. In {source}, `causeway acl token list` names them, and \
             `causeway acl token read -id ACCESSOR` shows their secrets"
        ),
        false => check_link(source, own),
    };
    let lag_ms = if reply.error.is_empty() {
        0
    } else {
        reply.lag_ms
    };
    let replica = Replica {
        name: Kind::AclReplication,
        what: "tokens and policies",
        source,
        lag_ms: reply.running.then_some(lag_ms),
        error: &reply.error,
        is_refused: reply.refused,
    };
    // A refused token needs its own repair, whatever else is wrong with the source.
    replica
        .finding(own, &advice)
        .rooted_in(if reply.refused { own } else { source })
}

fn config_entries(own: &str, source: &Source) -> Finding {
    let replica = Replica {
        name: Kind::ConfigReplication,
        what: "config entries",
        source: &source.datacenter,
        lag_ms: source.known.then_some(source.age_ms),
        error: "",
        is_refused: false,
    };
    replica.finding(own, &check_link(replica.source, own))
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
        name: Kind::QueryReplication,
        what: "prepared queries",
        source,
        lag_ms: job.last_run.and_then(|ago| ago.as_millis().try_into().ok()),
        error: &error,
        is_refused: false,
    };
    let advice = format!(
        "{}. To do without them, set replicate_prepared_queries = false",
        check_link(source, own)
    );
    let finding = replica.finding(own, &advice);
    if finding.severity() == Severity::Pass {
        return None;
    }
    Some(finding)
}

fn keys(own: &str, prefix: &Replication) -> Finding {
    let what = format!("the keys below {:?}", prefix.target);
    let replica = Replica {
        name: Kind::KvReplication,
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
