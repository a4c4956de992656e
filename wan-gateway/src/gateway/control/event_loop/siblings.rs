//! Exchanges reports with the other gateways of our datacenter.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::federation::v1::{GatewayRecord, GatewayStatus, SignedRecord};
use rustls_pki_types::UnixTime;

use super::connections::Connections;
use super::context::Context;
use super::records::Records;
use crate::calls::siblings::Sibling;
use crate::directory::{MAX_RECORDS, SiblingReports};
use crate::gateway::control::sibling_report::SiblingReport;
use crate::link::ConnId;

/// Takes the place of the link over which a sibling's records arrived. Links are numbered from 1.
const NO_LINK: ConnId = 0;

/// The other gateways of our datacenter, and what they report.
pub(super) struct Siblings {
    context: Arc<Context>,
    /// The siblings that answer, by node name.
    reachable: BTreeMap<String, Arc<Sibling>>,
    reports: SiblingReports,
    /// The siblings that are alive, but have not answered for a long time.
    blocked: BTreeSet<String>,
}

impl Siblings {
    pub(super) fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            reachable: BTreeMap::new(),
            reports: SiblingReports::default(),
            blocked: BTreeSet::new(),
        }
    }

    /// The sibling with this node name, if it answers.
    pub(super) fn get(&self, name: &str) -> Option<&Arc<Sibling>> {
        self.reachable.get(name)
    }

    pub(super) fn reports(&self) -> &SiblingReports {
        &self.reports
    }

    /// Notes that a living sibling has not answered for a long time.
    pub(super) fn mark_blocked(&mut self, name: String) {
        self.blocked.insert(name);
    }

    /// Whether this gateway can use the links of all living siblings.
    pub(super) fn are_usable(&self) -> bool {
        self.blocked.is_empty()
    }

    /// Our report for a sibling that has the records of this digest.
    pub(super) fn own_report(
        &self,
        known_digest: u64,
        statuses: Vec<GatewayStatus>,
        records: &mut Records,
    ) -> SiblingReport {
        let Records {
            directory, signer, ..
        } = records;
        let digest = directory.digest();
        let mut report = SiblingReport {
            statuses,
            digest,
            ..SiblingReport::default()
        };
        if digest == known_digest {
            return report;
        }

        let removed = self.context.removed.load();
        let others = directory
            .gossiped()
            .into_iter()
            .filter(|record| !removed.contains(&record.datacenter));
        report.records = others
            .filter_map(|record| {
                directory
                    .proof(&record.datacenter, &record.gateway)
                    .cloned()
            })
            .collect();
        report.records.extend(signer.sign(directory.own()));
        report.chains = signer.chains(
            &report
                .records
                .iter()
                .map(|record| record.certificate.clone())
                .collect(),
        );
        report
    }

    /// Applies the report of a sibling, unless that is no longer alive. Returns whether the routes
    /// need to be rebuilt.
    pub(super) fn receive(
        &mut self,
        now: Instant,
        sibling: Arc<Sibling>,
        report: SiblingReport,
        connections: &Connections,
        records: &mut Records,
    ) -> bool {
        if !self
            .context
            .members
            .borrow()
            .iter()
            .any(|member| member.name == sibling.name && member.is_alive())
        {
            return false;
        }

        self.blocked.remove(&sibling.name);
        self.reports.received(&sibling.name, report.statuses);
        self.reachable.insert(sibling.name.clone(), sibling);

        records
            .signer
            .learn(report.chains, self.context.certificate_time());
        self.merge_records(now, report.records, connections, records);
        true
    }

    /// Merges a sibling's records, so that this gateway saves them, dials their gateways and
    /// gossips them like any others.
    fn merge_records(
        &self,
        now: Instant,
        signed: Vec<SignedRecord>,
        connections: &Connections,
        records: &mut Records,
    ) {
        let [our_ms, their_ms] = connections.record_times_ms();
        let times =
            [our_ms, their_ms].map(|ms| UnixTime::since_unix_epoch(Duration::from_millis(ms)));
        let removed = self.context.removed.load_full();
        // A linked datacenter sends its records itself, and is checked for a duplicate name then.
        let linked: BTreeSet<&str> = connections
            .links
            .up()
            .map(|(_, datacenter, ..)| datacenter)
            .collect();
        let is_needed = |record: &GatewayRecord| {
            !linked.contains(record.datacenter.as_str())
                && !removed.contains(&record.datacenter)
                && records.directory.needs(record, our_ms)
        };

        let mut verified = Vec::new();
        for proof in signed.into_iter().take(MAX_RECORDS) {
            // A record may have expired since the sibling accepted it.
            if let Ok(Some(record)) = records.signer.read(&proof, &times, is_needed) {
                verified.push((record, proof));
            }
        }

        let merged = records.directory.merge_signed(now, our_ms, verified);
        records.announce_merged(now, NO_LINK, merged);
    }

    /// Stops using a sibling until its next report. Returns whether the routes need to be rebuilt.
    pub(super) fn suspend(&mut self, name: &str, reason: &str) -> bool {
        self.reports.failed(name, reason);
        self.reachable.remove(name).is_some()
    }

    /// Applies a change of the members. Returns whether the routes need to be rebuilt.
    pub(super) fn apply_members(&mut self) -> bool {
        let members = Arc::clone(&self.context.members.borrow());
        let find = |name: &str| {
            members
                .iter()
                .find(|member| member.name == name && member.gateway_addr().is_some())
        };

        let gone = self
            .reachable
            .keys()
            .filter(|name| !find(name).is_some_and(|member| member.is_alive()));
        let gone: Vec<String> = gone.cloned().collect();
        for name in &gone {
            self.suspend(name, "gossip reports that it failed or left");
        }
        self.blocked
            .retain(|name| find(name).is_some_and(|member| member.is_alive()));
        self.reports.retain(|name| find(name).is_some());
        !gone.is_empty()
    }
}
