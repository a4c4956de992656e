//! Limits the datacenters that are checked when the operator names none.

use std::collections::BTreeSet;

use causeway_proto::federation::v1::{GatewayState, GatewayStatus};
use causeway_proto::findings::Kind;
use causeway_proto::verdict::{Finding, Severity};

use super::has_link;

/// More datacenters would take minutes, and bury the failures under thousands of lines.
const MAX_DATACENTERS: usize = 32;

/// The datacenters that a run of the doctor leaves out.
#[derive(Debug, Default)]
pub(crate) struct Omitted {
    names: BTreeSet<String>,
    unreachable: usize,
}

impl Omitted {
    /// Leaves out the datacenters beyond the limit, unless one is requested. Unreachable ones are
    /// checked first, then those with a warning, then those with a link.
    pub(crate) fn of(statuses: &[GatewayStatus], requested: Option<&str>) -> Self {
        let is_unreachable = |s: &GatewayStatus| s.state() == GatewayState::Unreachable;
        let mut others: Vec<(&GatewayStatus, &String)> = statuses
            .iter()
            .filter(|status| !status.local && requested.is_none())
            .filter_map(|status| Some((status, &status.record.as_ref()?.datacenter)))
            .collect();
        others.sort_by_key(|(s, name)| {
            (
                !is_unreachable(s),
                s.warnings.is_empty(),
                !has_link(s),
                *name,
            )
        });
        let omitted = others.iter().skip(MAX_DATACENTERS);
        Self {
            unreachable: omitted.clone().filter(|(s, _)| is_unreachable(s)).count(),
            names: omitted.map(|(_, name)| (*name).clone()).collect(),
        }
    }

    pub(crate) fn contains(&self, datacenter: &str) -> bool {
        self.names.contains(datacenter)
    }

    /// The line that tells the operator what was left out.
    pub(super) fn finding(&self) -> Option<Finding> {
        let example = self.names.first()?;
        let found = format!(
            "one run checks {MAX_DATACENTERS} datacenters, starting with the unreachable ones; \
             unreachable among the rest: {}",
            self.unreachable
        );
        let subject = format!("{} more", self.names.len());
        let advice = format!("check one by name: causeway federation doctor {example}");
        Some(Finding::new(Kind::Datacenters, Severity::Unknown, &subject, found).advises(advice))
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::federation::v1::GatewayRecord;

    use super::*;

    #[test]
    fn unreachable_datacenters_are_checked_first_and_the_rest_is_counted() {
        let status = |n: usize| GatewayStatus {
            record: Some(GatewayRecord {
                datacenter: format!("dc{n}"),
                ..GatewayRecord::default()
            }),
            state: if n < 960 {
                GatewayState::Linked
            } else {
                GatewayState::Unreachable
            }
            .into(),
            ..GatewayStatus::default()
        };
        let all: Vec<GatewayStatus> = (0..1000).map(status).collect();
        let omitted = Omitted::of(&all, None);
        assert!(omitted.contains("dc0") && !omitted.contains("dc960"));
        let finding = omitted.finding().unwrap();
        assert_eq!(finding.subject, "968 more");
        assert!(finding.summary.ends_with("among the rest: 8"));
        assert!(Omitted::of(&all, Some("dc0")).finding().is_none());
        assert!(Omitted::of(&all[..32], None).finding().is_none());
    }
}
