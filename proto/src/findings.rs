//! Builds the findings of the health verdict, and marks the checks that fail by plan.

mod doctor;
mod kind;
pub mod trouble;

use std::collections::BTreeSet;

pub use self::kind::Kind;
use crate::catalog::Check;
use crate::verdict::{Finding, ReportReply, Severity};

/// The key in a service's metadata that lists the datacenters among which one instance at a time is
/// healthy.
pub const ROLE_KEY: &str = "causeway-one-of";
/// The status of the checks of a node or an instance that is out of service by plan.
pub const MAINTENANCE: &str = "maintenance";
/// The status of the checks of an instance whose role another one holds.
pub const STANDBY: &str = "standby";
/// The number of names that a finding spells out.
const MAX_NAMES: usize = 10;

impl Severity {
    /// Its name in the API and in the metric.
    pub fn word(self) -> &'static str {
        self.row().1
    }

    /// Its place in a list that begins with the worst.
    pub fn rank(self) -> u8 {
        self.row().0
    }

    fn row(self) -> (u8, &'static str) {
        match self {
            Self::Failure => (0, "failure"),
            Self::Warning => (1, "warning"),
            Self::Unknown => (2, "unknown"),
            Self::Planned => (3, "planned"),
            Self::Note => (4, "note"),
            Self::Pass => (5, "pass"),
        }
    }
}

impl Finding {
    /// A finding without explanations.
    pub fn new(kind: Kind, severity: Severity, subject: &str, summary: impl Into<String>) -> Self {
        Self {
            name: kind.name().to_owned(),
            severity: severity.into(),
            subject: subject.to_owned(),
            summary: summary.into(),
            ..Self::default()
        }
    }

    /// Adds the evidence.
    pub fn because(self, detail: impl Into<String>) -> Self {
        Self {
            detail: detail.into(),
            ..self
        }
    }

    /// Adds what users lose, and the next step.
    pub fn costs(self, impact: impl Into<String>, advice: impl Into<String>) -> Self {
        Self {
            impact: impact.into(),
            advice: advice.into(),
            ..self
        }
    }

    /// Adds the next step.
    pub fn advises(self, advice: impl Into<String>) -> Self {
        self.costs("", advice)
    }

    /// Names the datacenter in which the doctor found it.
    pub fn found_at(self, datacenter: &str) -> Self {
        Self {
            at: datacenter.to_owned(),
            ..self
        }
    }

    /// Names the datacenter in which the cause lies.
    pub fn rooted_in(self, source: &str) -> Self {
        Self {
            source: source.to_owned(),
            ..self
        }
    }

    /// Adds the Unix time in milliseconds since which it holds.
    pub fn since(self, since_ms: u64) -> Self {
        Self { since_ms, ..self }
    }

    /// The finding on a datacenter in which no leader answers.
    pub fn no_leader(datacenter: &str) -> Self {
        let summary = format!("the servers of {datacenter} have no leader or do not answer");
        Self::new(Kind::Servers, Severity::Failure, datacenter, summary).costs(
            "Writes and current reads fail there, and its catalog no longer changes",
            "Start the missing servers, which `causeway operator raft list-peers -stale` lists \
             there. If an agent finds none, check its \"retry_join\" and its firewall",
        )
    }

    /// The finding on a node whose certificates need an operator. `notice` says what to do.
    pub fn certificate(node: &str, notice: &str) -> Self {
        let summary = format!("the certificates of {node} need an operator");
        Self::new(Kind::Certificate, Severity::Failure, node, summary)
            .costs("Others refuse a node whose certificate has expired", notice)
    }

    /// The finding that stands for those which the caller may not see.
    pub fn hidden(detail: impl Into<String>) -> Self {
        Self::new(
            Kind::Hidden,
            Severity::Unknown,
            "",
            "a part of the verdict is hidden",
        )
        .because(detail)
        .costs(
            "Failures may go unnoticed",
            "Use a global token with operator:read, node:read and service:read. If \"exports\" \
             hide it, ask in that datacenter",
        )
    }
}

impl ReportReply {
    /// Removes the numbers of instances, which would include hidden ones.
    pub fn hide_counts(&mut self) {
        if let Some(outlook) = &mut self.outlook {
            outlook.counts = None;
        }
    }

    /// Keeps what `sees` allows, given a node and a service of which either may be empty. If that
    /// hides a fault, a finding with this reason says so, and the result is `true`.
    pub fn restrict(&mut self, reason: &str, sees: impl Fn(&str, &str) -> bool) -> bool {
        let mut hides_fault = false;
        let mut hides_applications = true;
        self.checks
            .retain(|check| sees(&check.node, &check.service_name));
        self.findings.retain(|finding| {
            let is_seen = sees(&finding.node, &finding.service)
                && finding.services.iter().all(|service| sees("", service));
            if !is_seen && finding.severity().rank() <= Severity::Unknown.rank() {
                hides_fault = true;
                hides_applications &= finding.is_application();
            }
            is_seen
        });
        if hides_fault {
            self.findings.push(Finding {
                hides_applications,
                ..Finding::hidden(reason)
            });
        }
        hides_fault
    }
}

/// The first of some names, and the number of the others.
pub fn some_of(names: &[String]) -> String {
    match names.split_at_checked(MAX_NAMES) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

/// Gives every check of a node or an instance in maintenance the status [`MAINTENANCE`].
pub fn mark_maintenance(checks: &mut [Check]) {
    let planned: BTreeSet<(String, String)> = checks
        .iter()
        .filter(|check| {
            check.id == "_node_maintenance" || check.id.starts_with("_service_maintenance:")
        })
        .map(|check| (check.node.clone(), check.service_id.clone()))
        .collect();
    for check in checks {
        let has = |service: &str| planned.contains(&(check.node.clone(), service.to_owned()));
        if has("") || has(&check.service_id) {
            MAINTENANCE.clone_into(&mut check.status);
        }
    }
}
