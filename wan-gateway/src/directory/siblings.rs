//! Reports of the other gateways of our datacenter about their links, which complete our own
//! status.
//!
//! A report holds only what its gateway knows by itself, never what it has from other reports. So a
//! link that is lost cannot stay alive in reports that confirm each other.

use std::collections::BTreeMap;

use causeway_proto::federation::v1::{Candidate, GatewayState, GatewayStatus};

use super::NameStatus;

/// The last report of each sibling, by node name.
#[derive(Debug, Default)]
pub struct SiblingReports(BTreeMap<String, Report>);

#[derive(Debug)]
struct Report {
    sites: Vec<GatewayStatus>,
    /// Why the sibling no longer answers. Its datacenters stay known then, but its links do not
    /// count.
    failure: Option<String>,
}

/// One sibling's status of one datacenter.
#[derive(Clone, Copy)]
struct Entry<'a> {
    gateway: &'a str,
    status: &'a GatewayStatus,
    failure: Option<&'a str>,
}

fn datacenter(status: &GatewayStatus) -> &str {
    status
        .record
        .as_ref()
        .map_or("", |record| record.datacenter.as_str())
}

impl Entry<'_> {
    fn is_linked(&self) -> bool {
        self.failure.is_none() && self.status.state() == GatewayState::Linked
    }

    /// Whether a link is established. A datacenter that is linked on demand may have none.
    fn has_link(&self) -> bool {
        self.status.links.iter().any(|link| link.state == "up")
    }

    /// Order of preference: working links by their transport, then links that were lost with their
    /// gateway. Round trips are left out, so that the choice is stable.
    fn rank(&self) -> (bool, i32, u8) {
        let transport = match self
            .status
            .links
            .iter()
            .find(|link| link.chosen)
            .map(|link| link.transport.as_str())
        {
            Some("quic") => 0,
            Some("relay") => 2,
            Some(_) => 1,
            None => 3,
        };
        (!self.is_linked(), self.status.state, transport)
    }

    /// Why the datacenter cannot be reached through this sibling.
    fn error(&self) -> String {
        match self.failure {
            Some(reason) => format!(
                "the gateway {} of this datacenter does not answer: {reason}",
                self.gateway
            ),
            None => self.status.last_error.clone(),
        }
    }

    /// Our status of a datacenter that is reached through this sibling. `own`: the one without the
    /// sibling.
    fn through(&self, own: Option<&GatewayStatus>) -> GatewayStatus {
        let prefix = format!("through the gateway {} of this datacenter", self.gateway);
        let mut status = self.status.clone();
        for link in &mut status.links {
            link.reason = format!("{prefix}: {}", link.reason);
        }
        for candidate in &mut status.candidates {
            candidate.reason = format!("{prefix}: {}", candidate.reason);
        }

        let Some(own) = own else { return status };
        status
            .candidates
            .extend(own.candidates.iter().map(|candidate| Candidate {
                chosen: false,
                reason: format!("from this gateway: {}", candidate.reason),
                ..candidate.clone()
            }));
        status.warnings.extend(
            own.warnings
                .iter()
                .filter(|own| !self.status.warnings.contains(own))
                .cloned(),
        );
        if !own.name_taken.is_empty() {
            status.name_taken.clone_from(&own.name_taken);
        }
        status
    }

    /// Our status of a datacenter that only this sibling knows, and does not reach.
    fn unreached(&self) -> GatewayStatus {
        let state = if self.status.state() == GatewayState::Left {
            GatewayState::Left
        } else {
            GatewayState::Unreachable
        };
        GatewayStatus {
            record: self.status.record.clone(),
            state: state.into(),
            last_error: self.error(),
            ..GatewayStatus::default()
        }
    }
}

impl SiblingReports {
    /// Replaces the report of a sibling.
    pub fn received(&mut self, gateway: &str, statuses: Vec<GatewayStatus>) {
        self.0.insert(
            gateway.to_owned(),
            Report {
                sites: statuses,
                failure: None,
            },
        );
    }

    /// Whether no sibling has reported.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Notes that a sibling does not answer. The first reason is kept.
    pub fn failed(&mut self, gateway: &str, reason: &str) {
        if let Some(report) = self.0.get_mut(gateway) {
            report.failure.get_or_insert_with(|| reason.to_owned());
        }
    }

    /// Drops the reports of gateways that are no members any longer.
    pub fn retain(&mut self, is_member: impl Fn(&str) -> bool) {
        self.0.retain(|gateway, _| is_member(gateway));
    }

    /// The entries for each other datacenter, the best one first.
    fn entries(&self) -> BTreeMap<&str, Vec<Entry<'_>>> {
        let mut all: BTreeMap<&str, Vec<Entry<'_>>> = BTreeMap::new();
        for (gateway, report) in &self.0 {
            for status in report
                .sites
                .iter()
                .filter(|status| !status.local && status.record.is_some())
            {
                let entry = Entry {
                    gateway,
                    status,
                    failure: report.failure.as_deref(),
                };
                all.entry(datacenter(status)).or_default().push(entry);
            }
        }
        all.values_mut()
            .for_each(|entries| entries.sort_by_key(Entry::rank));
        all
    }

    /// The siblings that have a link or would open one, by datacenter, the best one first.
    pub fn linked(&self) -> BTreeMap<&str, Vec<&str>> {
        self.preferred(|_| false)
    }

    /// As [`SiblingReports::linked`], but only those with an established link count for a
    /// datacenter to which this gateway has a path itself.
    pub fn preferred(&self, has_path: impl Fn(&str) -> bool) -> BTreeMap<&str, Vec<&str>> {
        let mut linked = BTreeMap::new();
        for (datacenter, entries) in self.entries() {
            let gateways: Vec<&str> = entries
                .iter()
                .filter(|entry| entry.is_linked() && (entry.has_link() || !has_path(datacenter)))
                .map(|entry| entry.gateway)
                .collect();
            if !gateways.is_empty() {
                linked.insert(datacenter, gateways);
            }
        }
        linked
    }

    /// The siblings that have a direct link, each with the datacenter at its other end.
    pub fn direct_links(&self) -> impl Iterator<Item = (&str, &str)> {
        let answering = self.0.iter().filter(|(_, report)| report.failure.is_none());
        answering.flat_map(|(gateway, report)| {
            let linked = report.sites.iter().filter(|status| {
                let mut links = status.links.iter();
                links.any(|link| link.state == "up" && link.transport != "relay")
            });
            linked.map(|status| (gateway.as_str(), datacenter(status)))
        })
    }

    /// Adds the datacenters that siblings know to those that we know.
    pub fn complete_names<'a>(&'a self, known: &mut BTreeMap<&'a str, NameStatus>) {
        for (datacenter, entries) in self.entries() {
            match entries.first() {
                Some(best) if best.is_linked() => {
                    known.insert(datacenter, NameStatus::Yes);
                }
                Some(best) if best.status.state() != GatewayState::Left => {
                    known.entry(datacenter).or_insert(NameStatus::Yes);
                }
                _ => {}
            }
        }
    }

    /// Completes our own status of all datacenters: each is linked if any gateway of ours has a
    /// link, and known if any knows it.
    pub fn complete_status(&self, statuses: &mut Vec<GatewayStatus>) {
        let names = statuses.iter().map(|status| datacenter(status).to_owned());
        let positions: BTreeMap<String, usize> = names.zip(0..).collect();
        for (name, entries) in self.entries() {
            let Some(best) = entries.first() else {
                continue;
            };
            match positions.get(name).and_then(|at| statuses.get_mut(*at)) {
                None if best.is_linked() => statuses.push(best.through(None)),
                None => statuses.push(best.unreached()),
                Some(own) if own.state() == GatewayState::Linked => {}
                Some(own) if best.is_linked() => *own = best.through(Some(&*own)),
                Some(own) if own.state() == GatewayState::Left => {}
                Some(own) if own.last_error.is_empty() => own.last_error = best.error(),
                Some(own) if best.status.state() == GatewayState::Linked => {
                    own.last_error = format!("{}; {}", best.error(), own.last_error);
                }
                Some(_) => {}
            }
        }

        // Siblings of earlier releases send no record, which would name their neighbours.
        let answering = self
            .0
            .values()
            .filter(|report| report.failure.is_none())
            .flat_map(|report| &report.sites);
        let theirs = answering
            .filter(|status| status.local)
            .filter_map(|status| status.record.as_ref());
        if let Some(own) = statuses
            .iter_mut()
            .find(|status| status.local)
            .and_then(|status| status.record.as_mut())
        {
            own.neighbours
                .extend(theirs.flat_map(|record| &record.neighbours).cloned());
            own.neighbours.sort_unstable();
            own.neighbours.dedup();
        }
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::federation::v1::{GatewayRecord, LinkStatus};

    use super::*;

    /// The status of dc2, with a link over this transport; `""`: it is unreachable.
    fn dc2(transport: &str) -> GatewayStatus {
        let link = LinkStatus {
            transport: transport.to_owned(),
            chosen: true,
            state: "up".into(),
            ..LinkStatus::default()
        };
        GatewayStatus {
            record: Some(GatewayRecord {
                datacenter: "dc2".into(),
                ..GatewayRecord::default()
            }),
            state: if transport.is_empty() {
                GatewayState::Unreachable
            } else {
                GatewayState::Linked
            }
            .into(),
            path: transport.to_owned(),
            links: if transport.is_empty() {
                Vec::new()
            } else {
                vec![link]
            },
            ..GatewayStatus::default()
        }
    }

    fn completed(reports: &SiblingReports, mut own: Vec<GatewayStatus>) -> GatewayStatus {
        reports.complete_status(&mut own);
        assert_eq!(own.len(), 1);
        own.remove(0)
    }

    #[test]
    fn our_own_link_comes_first_and_then_the_best_of_a_sibling() {
        let mut reports = SiblingReports::default();
        for (gateway, transport) in [("a", ""), ("b", "relay"), ("c", "tcp"), ("d", "quic")] {
            reports.received(gateway, vec![dc2(transport)]);
        }
        assert_eq!(reports.linked()["dc2"], ["d", "c", "b"]);

        assert_eq!(completed(&reports, vec![dc2("relay")]), dc2("relay"));
        for own in [vec![], vec![dc2("")]] {
            let status = completed(&reports, own);
            assert_eq!(
                (status.state(), status.path.as_str()),
                (GatewayState::Linked, "quic")
            );
            assert_eq!(
                status.links[0].reason,
                "through the gateway d of this datacenter: "
            );
        }
    }

    #[test]
    fn a_sibling_without_a_link_is_used_only_if_we_have_no_path() {
        let mut reports = SiblingReports::default();
        let mut on_demand = dc2("relay");
        on_demand.links.clear();
        reports.received("a", vec![on_demand]);
        assert!(reports.preferred(|_| true).is_empty());

        reports.received("b", vec![dc2("relay")]);
        assert_eq!(reports.preferred(|_| true)["dc2"], ["b"]);
        assert_eq!(reports.preferred(|_| false)["dc2"], ["b", "a"]);
    }

    #[test]
    fn a_datacenter_stays_known_when_the_sibling_with_its_link_fails() {
        let mut reports = SiblingReports::default();
        reports.received("a", vec![dc2("quic")]);
        reports.failed("a", "connection refused");

        let mut known = BTreeMap::new();
        reports.complete_names(&mut known);
        assert_eq!(known["dc2"], NameStatus::Yes);
        assert!(reports.linked().is_empty());
        for own in [vec![], vec![dc2("")]] {
            let status = completed(&reports, own);
            assert_eq!(status.state(), GatewayState::Unreachable);
            assert_eq!(
                status.last_error,
                "the gateway a of this datacenter does not answer: connection refused"
            );
        }

        reports.retain(|_| false);
        assert!(reports.entries().is_empty());
    }
}
