//! The health verdict, `/v1/health/verdict`.

use serde::{Deserialize, Serialize};

/// The verdict on one datacenter.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Verdict {
    /// Its name, or [`UNLISTED`].
    pub datacenter: String,
    /// `healthy`, `failing`, `unavailable` or `hidden`.
    pub state: String,
    /// The primary that it follows; empty: it has no access control, or is not known.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub primary: String,
    /// The reason why the lists may be incomplete.
    pub incomplete: Option<String>,
    /// The worst comes first.
    pub findings: Vec<Finding>,
    /// The checks that are not passing, if they were requested.
    pub checks: Vec<FailingCheck>,
}

/// The name of the entry which says that the list of datacenters may be incomplete.
pub const UNLISTED: &str = "(others)";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Finding {
    /// The stable name of its kind.
    pub name: String,
    /// `failure`, `warning`, `unknown`, `planned` or `note`.
    pub severity: String,
    /// The datacenter, node or service that it concerns.
    pub subject: String,
    /// A short clause that can stand alone.
    pub summary: String,
    /// The evidence; may be empty.
    pub detail: String,
    /// The loss for users.
    pub impact: String,
    /// The next step.
    pub advice: String,
    /// The time at which it began, or was first noticed.
    pub since: Option<String>,
    /// The finding that explains it; `None`: it needs a repair of its own.
    pub cause: Option<Cause>,
    /// Whether it reports the health checks of users' programs and machines, and not Causeway itself.
    pub application: bool,
    /// The services that cannot fail over to the datacenter in `subject`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<String>,
    /// The datacenter that can answer all the same.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub served_by: String,
}

/// Refers to the outage of a datacenter.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Cause {
    /// The subject of that finding.
    pub datacenter: String,
    pub name: String,
}

impl Finding {
    /// The summary with its evidence.
    pub fn text(&self) -> String {
        match self.detail.as_str() {
            "" => self.summary.clone(),
            detail => format!("{}: {detail}", self.summary),
        }
    }

    /// The summary with its evidence and the next step.
    pub fn with_advice(&self) -> String {
        format!("{}. {}", self.text(), self.advice)
    }
}

/// A check that is not passing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct FailingCheck {
    /// `critical`, `warning`, `maintenance` or `standby`.
    pub status: String,
    pub node: String,
    /// Empty for a check of the node.
    pub service_name: String,
    /// Empty for a check of the node.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    #[serde(rename = "CheckID")]
    pub check_id: String,
    /// The time of the last change of its status, which a Consul datacenter does not report.
    pub since: Option<String>,
    /// Its output, or else its notes.
    pub output: String,
}
