//! Finds the outages that explain other findings, across datacenters. Pure.

use std::collections::{BTreeMap, BTreeSet};

use causeway_api::documents::verdict::Cause;
use causeway_proto::findings::Kind;
use causeway_proto::verdict::{Finding, ReportReply, Severity};

pub(super) struct Outages {
    /// The most basic outage, by the datacenter at fault and the one that lists it.
    basic: BTreeMap<[String; 2], Finding>,
    /// The datacenters that have lost all their gateways.
    cut_off: BTreeSet<String>,
}

impl Outages {
    pub(super) fn of(reports: &BTreeMap<String, ReportReply>) -> Self {
        let mut outages = BTreeMap::new();
        let mut cut_off = BTreeSet::new();
        for (name, report) in reports {
            let has_no_gateway = |finding: &Finding| {
                finding.is(Kind::Gateways) && finding.severity() == Severity::Failure
            };
            if report.findings.iter().any(has_no_gateway) {
                cut_off.insert(name.clone());
            }
            let mut all = Vec::from_iter(
                report
                    .findings
                    .iter()
                    .filter(|finding| finding.outage_rank().is_some()),
            );
            all.sort_by_key(|finding| {
                (
                    finding.outage_rank(),
                    finding.origin(name) != finding.subject,
                )
            });
            for finding in all {
                let key = |at: &str| [at, name].map(str::to_owned);
                let root = outages
                    .entry(key(finding.origin(name)))
                    .or_insert_with(|| finding.clone())
                    .clone();
                // A datacenter may be unreachable because its hub is.
                if finding.is(Kind::Link) {
                    outages.entry(key(&finding.subject)).or_insert(root);
                }
            }
        }
        Self {
            basic: outages,
            cut_off,
        }
    }

    /// The datacenter whose lost gateways explain a finding that `reporter` lists.
    fn without_gateways(&self, reporter: &str, finding: &Finding) -> Option<&String> {
        let origin = finding.origin(reporter);
        match finding.kind() {
            Some(Kind::Gateways) if origin != reporter => self.cut_off.get(origin),
            // Only the finding on a gateway names a node.
            Some(Kind::Redundancy) if !finding.node.is_empty() => self.cut_off.get(reporter),
            _ if origin != reporter => self.cut_off.get(reporter),
            _ => None,
        }
    }

    /// The cause of a finding that `reporter` lists. A link that a third datacenter misses explains nothing.
    pub(super) fn cause(&self, reporter: &str, finding: &Finding) -> Option<Cause> {
        if let Some(datacenter) = self.without_gateways(reporter, finding) {
            return Some(Cause {
                datacenter: datacenter.clone(),
                name: Kind::Gateways.name().to_owned(),
            });
        }
        let origin = finding.origin(reporter);
        let mut known = [origin, reporter]
            .into_iter()
            .filter_map(|lister| self.basic.get(&[origin, lister].map(str::to_owned)));
        let mut outage = known.find(|outage| finding.follows_from(outage))?;
        // The outage may itself have a cause in a third datacenter.
        let basic = outage.origin(origin);
        if let Some(deeper) = self.basic.get(&[basic, basic].map(str::to_owned))
            && outage.is(Kind::Link)
            && deeper.is(Kind::Link)
        {
            outage = deeper;
        }
        if finding == outage {
            return None;
        }
        Some(Cause {
            datacenter: outage.subject.clone(),
            name: outage.name.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::findings::Kind::{
        AclReplication, Agent, Gateways, Link, Server, Servers, Service,
    };

    use super::*;

    /// The names of the causes of findings, each given by its reporter, kind and subject.
    fn causes(all: &[(&str, Kind, &str)]) -> Vec<String> {
        let finding = |(name, kind, subject): &(&str, Kind, &str)| {
            Finding::new(*kind, Severity::Failure, subject, *name)
        };
        let mut reports: BTreeMap<String, ReportReply> = BTreeMap::new();
        for one in all {
            reports
                .entry(one.0.to_owned())
                .or_default()
                .findings
                .push(finding(one));
        }
        let outages = Outages::of(&reports);
        all.iter()
            .map(|it| outages.cause(it.0, &finding(it)).unwrap_or_default().name)
            .collect()
    }

    #[test]
    fn an_outage_explains_only_what_depends_on_it() {
        let majority = [
            ("a", Servers, "a"),
            ("a", Server, "s1"),
            ("a", Service, "web"),
            ("b", AclReplication, "a"),
            ("b", Server, "s2"),
        ];
        assert_eq!(causes(&majority), ["", "servers", "", "servers", ""]);
        let one_link = [
            ("b", Link, "a"),
            ("b", AclReplication, "a"),
            ("c", AclReplication, "a"),
        ];
        assert_eq!(causes(&one_link), ["", "link", ""]);
        let cut_off = [
            ("b", Gateways, "b"),
            ("b", AclReplication, "a"),
            ("b", Agent, "n1"),
        ];
        assert_eq!(causes(&cut_off), ["", "gateways", ""]);
    }
}
