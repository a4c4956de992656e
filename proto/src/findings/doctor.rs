//! The form in which the doctor sends and shows findings.

use crate::federation::DoctorRow;
use crate::verdict::{Finding, Severity};

impl Severity {
    /// Its name in the doctor's table.
    pub fn result(self) -> &'static str {
        match self {
            Self::Pass => "PASS",
            Self::Note | Self::Planned => "NOTE",
            Self::Warning => "WARN",
            Self::Failure => "FAIL",
            Self::Unknown => "SKIP",
        }
    }

    /// Reads the [result](Self::result) of a gateway's probe.
    pub fn of_result(result: &str) -> Option<Self> {
        [Self::Pass, Self::Failure, Self::Unknown]
            .into_iter()
            .find(|severity| severity.result() == result)
    }
}

impl From<Finding> for DoctorRow {
    fn from(finding: Finding) -> Self {
        Self {
            result: finding.severity().result().to_owned(),
            at: finding.at,
            check: finding.name,
            subject: finding.subject,
            found: finding.summary,
            advice: finding.advice,
        }
    }
}

impl From<DoctorRow> for Finding {
    fn from(row: DoctorRow) -> Self {
        Self {
            severity: Severity::of_result(&row.result)
                .unwrap_or(Severity::Unknown)
                .into(),
            at: row.at,
            name: row.check,
            subject: row.subject,
            summary: row.found,
            advice: row.advice,
            ..Self::default()
        }
    }
}
