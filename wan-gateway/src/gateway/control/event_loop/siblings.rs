#![allow(clippy::disallowed_methods, reason = "part of the gateway's one task")]
//! Exchanges reports with the other gateways of our datacenter.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::federation::v1::{GatewayRecord, SignedRecord};
use rustls_pki_types::UnixTime;

use super::{ControlLoop, certificate_time};
use crate::calls::siblings::Sibling;
use crate::directory::MAX_RECORDS;
use crate::gateway::control::sibling_report::SiblingReport;
use crate::link::ConnId;

/// Takes the place of the link over which a sibling's records arrived. Links are numbered from 1.
const NO_LINK: ConnId = 0;

impl ControlLoop {
    /// Our report for a sibling that has the records of this digest.
    pub(super) fn report(&mut self, known_digest: u64) -> SiblingReport {
        let digest = self.directory.digest();
        let mut report = SiblingReport { sites: self.own_status.clone(), digest, ..SiblingReport::default() };
        if digest == known_digest {
            return report;
        }

        let removed = self.parts.removed.load();
        let others = self.directory.gossiped().into_iter().filter(|site| !removed.contains(&site.datacenter));
        report.records =
            others.filter_map(|site| self.directory.proof(&site.datacenter, &site.gateway).cloned()).collect();
        report.records.extend(self.signer.sign(self.directory.own()));
        report.chains = self.signer.chains(&report.records.iter().map(|record| record.certificate.clone()).collect());
        report
    }

    /// Applies the report of a sibling.
    pub(super) fn receive_report(&mut self, now: Instant, sibling: Arc<Sibling>, report: SiblingReport) {
        if !self.parts.members.borrow().iter().any(|member| member.name == sibling.name && member.is_alive()) {
            return;
        }

        self.sibling_reports.received(&sibling.name, report.sites);
        self.siblings.insert(sibling.name.clone(), sibling);
        self.changed = true;

        self.signer.learn(report.chains, certificate_time());
        self.merge_sibling_records(now, report.records);
    }

    /// Merges a sibling's records, so that this gateway saves them, dials their gateways and gossips them like any others.
    fn merge_sibling_records(&mut self, now: Instant, signed: Vec<SignedRecord>) {
        let [our_ms, their_ms] = self.times_of_records();
        let times = [our_ms, their_ms].map(|ms| UnixTime::since_unix_epoch(Duration::from_millis(ms)));
        let removed = self.parts.removed.load_full();
        // A linked datacenter sends its records itself, and is checked for a duplicate name then.
        let linked: BTreeSet<&str> = self.links.up().map(|(_, datacenter, ..)| datacenter).collect();
        let is_needed = |site: &GatewayRecord| {
            !linked.contains(site.datacenter.as_str())
                && !removed.contains(&site.datacenter)
                && self.directory.needs(site, our_ms)
        };

        let mut records = Vec::new();
        for record in signed.into_iter().take(MAX_RECORDS) {
            // A record may have expired since the sibling accepted it.
            if let Ok(Some(site)) = self.signer.read(&record, &times, is_needed) {
                records.push((site, record));
            }
        }

        let merged = self.directory.merge_signed(now, our_ms, records);
        self.announce_merged(now, NO_LINK, merged);
    }

    /// Stops using a sibling until its next report.
    pub(super) fn sibling_failed(&mut self, name: &str, reason: &str) {
        self.sibling_reports.failed(name, reason);
        self.changed |= self.siblings.remove(name).is_some();
    }

    /// Applies a change of the members to the siblings.
    pub(super) fn review_siblings(&mut self) {
        let members = Arc::clone(&self.parts.members.borrow());
        let find = |name: &str| members.iter().find(|member| member.name == name && member.gateway_addr().is_some());

        let gone = self.siblings.keys().filter(|name| !find(name).is_some_and(|member| member.is_alive()));
        for name in gone.cloned().collect::<Vec<String>>() {
            self.sibling_failed(&name, "gossip reports that it failed or left");
        }
        self.sibling_reports.retain(|name| find(name).is_some());
    }
}
