//! Encodes findings for another datacenter.

use causeway_proto::findings::Kind;
use causeway_proto::verdict::{Finding, Severity};

use crate::link::connection::message::{Report, ReportedFinding};

/// Most findings in a report.
const MAX_FINDINGS: usize = 256;
/// Longest text in a report, in characters.
const MAX_TEXT_CHARS: usize = 300;
/// Checks whose results are sent to another datacenter.
const REPORTED_CHECKS: [Kind; 5] = [
    Kind::Udp,
    Kind::Tcp,
    Kind::Mtu,
    Kind::Certificate,
    Kind::Clock,
];

/// The other gateway refused to run the checks, for this reason.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct CheckRefused(String);

/// Makes text from another datacenter safe for a terminal.
fn sanitize(text: &str) -> String {
    text.chars()
        .filter(|c| !c.is_control())
        .take(MAX_TEXT_CHARS)
        .collect()
}

impl Report {
    /// Includes results only: details might reveal our own network.
    pub(crate) fn of(nonce: u64, found: Vec<Finding>) -> Self {
        let to_wire = |f: Finding| ReportedFinding {
            verdict: f.severity().result().to_owned(),
            check: f.name,
            subject: f.subject,
            ..ReportedFinding::default()
        };
        let findings = found
            .into_iter()
            .filter(|f| REPORTED_CHECKS.iter().any(|kind| f.is(*kind)))
            .take(MAX_FINDINGS)
            .map(to_wire);
        Self {
            nonce,
            findings: findings.collect(),
            error: String::new(),
        }
    }

    pub(crate) fn refused(nonce: u64, reason: &str) -> Self {
        Self {
            nonce,
            findings: Vec::new(),
            error: reason.to_owned(),
        }
    }

    /// Findings at that datacenter. Unknown results and checks are skipped.
    pub(crate) fn findings(self, at: &str) -> Result<Vec<Finding>, CheckRefused> {
        if !self.error.is_empty() {
            return Err(CheckRefused(sanitize(&self.error)));
        }

        let to_finding = |t: ReportedFinding| {
            let verdict = Severity::of_result(&t.verdict)?;
            let kind = Kind::named(&t.check)?;
            let mut advice = sanitize(&t.advice);
            if verdict == Severity::Failure && advice.is_empty() {
                advice = format!("`causeway federation doctor` in {at} says why");
            }
            Some(
                Finding::new(kind, verdict, &sanitize(&t.subject), sanitize(&t.found))
                    .advises(advice)
                    .found_at(at),
            )
        };
        Ok(self
            .findings
            .into_iter()
            .take(MAX_FINDINGS)
            .filter_map(to_finding)
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn a_report_holds_results_and_no_details() {
        let finding = Finding::new(
            Kind::Udp,
            Severity::Failure,
            "a:1",
            "10.0.0.7: connection refused",
        )
        .advises("ask them");
        let own = Finding::new(
            Kind::Proxy,
            Severity::Pass,
            "proxy.internal:3128",
            "connected",
        );
        let report = Report::of(7, vec![finding.clone(), own]);
        let mut report = Report::decode(report.encode_to_vec().as_slice()).unwrap();
        let advice = "`causeway federation doctor` in dc2 says why".to_owned();
        let received = Finding {
            at: "dc2".into(),
            summary: String::new(),
            advice,
            ..finding
        };
        assert_eq!(report.clone().findings("dc2"), Ok(vec![received]));
        report.findings[0].check = "new".into();
        assert_eq!(report.findings("dc2"), Ok(vec![]));
        assert_eq!(
            Report::refused(7, "too often").findings("dc2"),
            Err(CheckRefused("too often".into()))
        );
    }

    /// Older gateways send details, and a peer may send any text.
    #[test]
    fn text_of_others_is_short_and_steers_no_terminal() {
        let text = format!("\u{1b}[2J\n{}", "x".repeat(5000));
        let received = ReportedFinding {
            verdict: "PASS".into(),
            check: "udp".into(),
            found: text,
            ..ReportedFinding::default()
        };
        let found = Report {
            nonce: 1,
            findings: vec![received],
            error: String::new(),
        }
        .findings("dc2")
        .unwrap();
        assert!(
            found[0].summary.starts_with("[2Jx") && found[0].summary.len() == MAX_TEXT_CHARS,
            "{found:?}"
        );
    }
}
