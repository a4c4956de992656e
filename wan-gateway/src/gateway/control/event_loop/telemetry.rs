//! Reports the metrics of links, and keeps the history of their transports.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use super::connections::Connections;
use crate::diagnostics::link_status::measured::MeasuredGateways;
use crate::diagnostics::link_status::{TransportHistory, collector};
use crate::directory::{Directory, NameStatus};
use crate::link::{ConnId, State};
use crate::transport::TransportKind;

/// The measurements of an idle link are part of one in so many reports.
const IDLE_REPORT_PERIOD: u64 = 10;

/// What is remembered about links for metrics and for operators.
#[derive(Default)]
pub(super) struct Telemetry {
    /// Present and former transports of the calls to each gateway.
    pub(super) transports: TransportHistory,
    /// Gateways that have metrics of their own.
    measured: MeasuredGateways,
    /// Datacenter, gateway and transport of the links that were up at the last report.
    last_up: BTreeSet<(String, String, TransportKind)>,
    /// Datacenters that are reported as linked or as unreachable.
    reported: BTreeSet<String>,
    /// Number of reports about links so far.
    reports: u64,
}

fn set_linked(datacenter: &str, value: f64) {
    metrics::gauge!("causeway_gateway_site_linked", "datacenter" => datacenter.to_owned())
        .set(value);
}

impl Telemetry {
    /// Reports for each member whether it is among the linked ones. A metric cannot be
    /// deleted, so a removed datacenter is reported as NaN, which ends alerts.
    pub(super) fn report_linked(
        &mut self,
        directory: &Directory,
        removed: &BTreeSet<String>,
        linked: &BTreeSet<&str>,
    ) {
        let members = directory.counted(removed);
        for datacenter in members.keys() {
            set_linked(datacenter, f64::from(u8::from(linked.contains(datacenter))));
            if !self.reported.contains(*datacenter) {
                self.reported.insert((*datacenter).to_owned());
            }
        }
        self.reported.retain(|datacenter| {
            let is_gone = !members.contains_key(datacenter.as_str());
            if is_gone {
                set_linked(datacenter, f64::NAN);
            }
            !is_gone
        });
    }

    /// Reports the metrics of the established links, given with their datacenter and gateway, and
    /// which links went down.
    pub(super) fn report_links(
        &mut self,
        now: Instant,
        up: &[(ConnId, String, String)],
        connections: &Connections,
    ) {
        self.reports += 1;
        let mut now_up = BTreeSet::new();
        for (id, datacenter, gateway) in up {
            let Some(active) = connections.active.get(id) else {
                continue;
            };
            let peer = self.measured.of(now, datacenter, gateway);
            let kind = active.link.conn.kind();
            let key = (datacenter.clone(), peer.gateway.clone(), kind);
            if !connections.links.is_idle_and_well(*id)
                || (self.reports + id).is_multiple_of(IDLE_REPORT_PERIOD)
                || !self.last_up.contains(&key)
            {
                collector::gauges(peer, kind, &active.metrics);
                collector::up(peer, kind, true);
            }
            now_up.insert(key);
        }

        for (datacenter, gateway, kind) in self.last_up.difference(&now_up) {
            collector::up(self.measured.of(now, datacenter, gateway), *kind, false);
        }
        self.last_up = now_up;
        self.measured.expire(now);
    }

    /// Records when calls to a gateway change to another transport.
    pub(super) fn record_transports(&mut self, now: Instant, connections: &Connections) {
        let mut gateways: BTreeMap<(&str, &str), Vec<(TransportKind, &str)>> = BTreeMap::new();
        for (id, active) in &connections.active {
            let Some(gateway) = connections.links.gateway(*id) else {
                continue;
            };
            let up = gateways
                .entry((&active.link.datacenter, gateway))
                .or_default();
            if connections.links.state(*id) == State::Up {
                up.push((active.link.conn.kind(), &active.origin));
            }
        }

        self.transports
            .set_linked(|datacenter, gateway| gateways.contains_key(&(datacenter, gateway)));
        for ((datacenter, gateway), up) in gateways {
            if let Some(change) = self.transports.record(now, datacenter, gateway, &up) {
                collector::changed(
                    self.measured.of(now, datacenter, gateway),
                    datacenter,
                    gateway,
                    &change,
                );
            }
        }
    }

    /// Forgets the transports of datacenters that have left the directory.
    pub(super) fn forget_unknown(&mut self, directory: &Directory) {
        self.transports
            .retain(|datacenter| directory.known(datacenter) != NameStatus::No);
    }
}
