//! Encodes findings for another datacenter.

use super::{CheckResult, Finding};
use crate::link::connection::message::{Report, ReportedFinding};

/// Most findings in a report.
const MAX: usize = 256;
/// Longest text in a report, in characters.
const MAX_TEXT: usize = 300;
/// Checks whose results are sent to another datacenter.
const REPORTED_CHECKS: [&str; 5] = ["udp", "tcp", "mtu", "certificate", "clock"];

/// The other gateway refused to run the checks, for this reason.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct CheckRefused(String);

/// Makes text from another datacenter safe for a terminal.
fn clean(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(MAX_TEXT).collect()
}

impl Report {
    /// Includes results only: details might reveal our own network.
    pub(crate) fn of(nonce: u64, found: Vec<Finding>) -> Self {
        let tell = |f: Finding| ReportedFinding {
            verdict: f.verdict.as_str().to_owned(),
            check: f.check.to_owned(),
            subject: f.subject,
            ..ReportedFinding::default()
        };
        let findings = found.into_iter().filter(|f| REPORTED_CHECKS.contains(&f.check)).take(MAX).map(tell);
        Self { nonce, findings: findings.collect(), error: String::new() }
    }

    pub(crate) fn refused(nonce: u64, reason: &str) -> Self {
        Self { nonce, findings: Vec::new(), error: reason.to_owned() }
    }

    /// Findings at that datacenter. Unknown results and checks are skipped.
    pub(crate) fn findings(self, at: &str) -> Result<Vec<Finding>, CheckRefused> {
        if !self.error.is_empty() {
            return Err(CheckRefused(clean(&self.error)));
        }

        let of = |t: ReportedFinding| {
            let verdict = [CheckResult::Pass, CheckResult::Fail, CheckResult::Skip]
                .into_iter()
                .find(|v| v.as_str() == t.verdict)?;
            let check = super::CHECKS.into_iter().find(|c| *c == t.check)?;
            let mut advice = clean(&t.advice);
            if verdict == CheckResult::Fail && advice.is_empty() {
                advice = format!("`causeway federation doctor` in {at} says why");
            }
            Some(Finding {
                at: at.to_owned(),
                verdict,
                check,
                subject: clean(&t.subject),
                found: clean(&t.found),
                advice,
            })
        };
        Ok(self.findings.into_iter().take(MAX).filter_map(of).collect())
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn verdicts_cross_without_a_word_of_why() {
        let finding =
            Finding::new(CheckResult::Fail, "udp", "a:1", "10.0.0.7: connection refused".to_owned(), "ask them");
        let own = Finding::new(CheckResult::Pass, "proxy", "proxy.internal:3128", "connected".to_owned(), "");
        let report = Report::of(7, vec![finding.clone(), own]);
        let mut report = Report::decode(report.encode_to_vec().as_slice()).unwrap();
        let advice = "`causeway federation doctor` in dc2 says why".to_owned();
        let told = Finding { at: "dc2".into(), found: String::new(), advice, ..finding };
        assert_eq!(report.clone().findings("dc2"), Ok(vec![told]));
        report.findings[0].check = "new".into();
        assert_eq!(report.findings("dc2"), Ok(vec![]));
        assert_eq!(Report::refused(7, "too often").findings("dc2"), Err(CheckRefused("too often".into())));
    }

    /// Older gateways send details, and a peer may send any text.
    #[test]
    fn text_of_others_is_short_and_steers_no_terminal() {
        let text = format!("\u{1b}[2J\n{}", "x".repeat(5000));
        let told =
            ReportedFinding { verdict: "PASS".into(), check: "udp".into(), found: text, ..ReportedFinding::default() };
        let found = Report { nonce: 1, findings: vec![told], error: String::new() }.findings("dc2").unwrap();
        assert!(found[0].found.starts_with("[2Jx") && found[0].found.len() == MAX_TEXT, "{found:?}");
    }
}
