//! Finds the stored policies that have rules without effect.

use causeway_proto::access::Ruleset;
use causeway_proto::findings::Kind;
use causeway_proto::verdict::{Finding, Severity};
use causeway_util::shell;

use crate::store::State;

/// The number of policies that are reported at a time.
const MAX_FINDINGS: usize = 20;

/// The findings name policies only by ID, since their readers need no `acl:read`. Replicas are left
/// to the datacenter that can correct them.
pub(super) fn findings(state: &State) -> Vec<Finding> {
    let own = state
        .acl_policies()
        .filter(|policy| policy.origin.is_empty());
    let findings = own.filter_map(|policy| {
        let flaw = Ruleset::flaw(&policy.rules)?;
        let id = &policy.id;
        let summary = format!("the policy {id} has a rule without effect");
        let finding = Finding::new(Kind::Policy, Severity::Warning, id, summary);
        Some(finding.because(flaw.to_string()).costs(
            "Its tokens may have more or fewer permissions than its author intended",
            format!(
                "Read it with `causeway acl policy read -id {}`, and correct it with \
                 `causeway acl policy update`",
                shell::word(id)
            ),
        ))
    });
    findings.take(MAX_FINDINGS).collect()
}
