//! Runs the connectivity checks: resolves, dials and measures.
#![allow(
    clippy::disallowed_methods,
    reason = "resolves names, dials, reads the clock and the environment"
)]

mod dials;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use causeway_certs::material::Material;
use causeway_proto::federation::v1::{GatewayState, GatewayStatus, PathChange};
use causeway_proto::findings::Kind;
use causeway_proto::verdict::{Finding, Severity};
use futures::StreamExt;
use futures::future::BoxFuture;
use tokio::sync::watch;

use super::outage::Outage;
use super::{Address, DialResult, UnknownDatacenter, idle};
use crate::config::Config;
use crate::directory::Anomalies;
use crate::link::State;
use crate::transport::TransportKind;
use crate::transport::address::{Address as GatewayAddress, is_websocket};
use crate::transport::dialler::Dialler;
use crate::transport::fault::{DialError, Fault};

/// Timeout for a lookup, a handshake or a connection.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// Most addresses checked.
const MAX_ADDRESSES: usize = 64;
/// Most addresses checked at the request of another datacenter.
const MAX_ADDRESSES_FOR_PEERS: usize = 8;
/// Concurrent checks of addresses.
const MAX_CONCURRENT_CHECKS: usize = 8;

/// Findings about an address, and the result of each transport.
type AddressReport = (Vec<Finding>, Vec<DialResult>);

/// Dependencies of the checks.
pub(crate) struct Doctor {
    pub(crate) config: Arc<Config>,
    pub(crate) dialler: Dialler,
    pub(crate) material: Arc<Material>,
    pub(crate) statuses: watch::Receiver<Arc<Vec<GatewayStatus>>>,
    pub(crate) anomalies: Arc<Anomalies>,
    pub(crate) removed: Arc<BTreeSet<String>>,
    /// Addresses with which links were established, by datacenter.
    pub(crate) peer_addresses: BTreeMap<String, BTreeSet<IpAddr>>,
}

impl Doctor {
    /// Checks one datacenter, or all of them. `history` returns the changes of the links so far.
    pub(crate) async fn examine(
        self,
        requested: Option<String>,
        history: impl Fn() -> Vec<PathChange>,
    ) -> Result<Vec<Finding>, UnknownDatacenter> {
        let statuses = self.statuses.borrow().clone();
        let mut found = vec![self.own_certificate()];
        found.push(self.check_proxy().await);
        let omitted = super::scope::Omitted::of(&statuses, requested.as_deref());
        let is_selected =
            |dc: &str| requested.as_ref().is_none_or(|w| w == dc) && !omitted.contains(dc);
        let removed = self.removed.iter().filter(|dc| is_selected(dc));
        found.extend(removed.map(|dc| super::removed(dc, requested.is_some())));
        let mut known = found.len() > 2;

        let mut addresses: Vec<Address> = Vec::new();
        for status in statuses.iter().filter(|s| !s.name_taken.is_empty()) {
            let name = status
                .record
                .as_ref()
                .map_or("", |record| record.datacenter.as_str());
            if status.local || requested.as_ref().is_none_or(|w| w == name) {
                found.push(super::name_taken(name, &status.name_taken));
            }
        }

        let changes = history();
        for status in statuses.iter().filter(|s| !s.local) {
            let Some(record) = status
                .record
                .as_ref()
                .filter(|record| is_selected(&record.datacenter))
            else {
                continue;
            };
            let dc = &record.datacenter;
            known = true;
            if status.state() == GatewayState::Left {
                continue;
            }
            found.push(super::clock(dc, super::measured_skew_ms(status)));
            found.extend(
                self.anomalies
                    .split
                    .get(dc)
                    .map(|clusters| super::split(dc, clusters)),
            );
            found.extend(idle::not_compared(status));

            let is_on_demand = idle::is_on_demand(status, &statuses);
            let has_known_path = Outage::find(&changes, dc).is_some_and(|outage| {
                outage.relay().is_some() || self.peer_addresses.contains_key(dc)
            });
            let before = addresses.len();
            for gateway in &record.gateways {
                let identity = (dc.clone(), gateway.name.clone());
                addresses.extend(gateway.addresses.iter().map(|address| {
                    Address {
                        text: address.clone(),
                        datacenter: Some(dc.clone()),
                        gateway: Some(gateway.name.clone()),
                        retired: self.anomalies.retired.contains(&identity),
                        dials_us: super::dials_us(status, &gateway.name),
                        is_on_demand,
                        has_known_path,
                        has_alternative: requested.is_none()
                            && gateway
                                .addresses
                                .iter()
                                .any(|other| is_websocket(other) != is_websocket(address))
                            && super::has_link(status)
                            && is_websocket(address)
                                != (status.path == TransportKind::WebSocket.as_str()),
                        is_requested: requested.is_some(),
                        ..Address::default()
                    }
                }));
            }
            if addresses.len() == before {
                let text = "no advertised address (outbound only)".to_owned();
                found.push(Finding::new(Kind::Udp, Severity::Unknown, dc, text));
            }
        }

        match &requested {
            // For our own datacenter, only certificate and proxy are checked.
            Some(name) if *name == self.config.datacenter => {}
            Some(name) if !known => return Err(UnknownDatacenter(name.clone())),
            Some(_) => {}
            None => {
                for peer in &self.config.peers {
                    if !addresses.iter().any(|address| address.text == *peer) {
                        addresses.push(Address {
                            text: peer.clone(),
                            ..Address::default()
                        });
                    }
                }
            }
        }
        let unchecked = addresses.split_off(addresses.len().min(MAX_ADDRESSES));

        let is_shared = |address: &&Address| {
            addresses
                .iter()
                .filter(|other| other.text == address.text)
                .count()
                > 1
        };
        let shared_by: Vec<Option<String>> = addresses
            .iter()
            .map(|address| Some(address).filter(is_shared)?.gateway.clone())
            .collect();
        let checks: Vec<BoxFuture<'_, AddressReport>> = addresses
            .into_iter()
            .map(|address| Box::pin(self.check_address(address)) as BoxFuture<'_, AddressReport>)
            .collect();
        let reports: Vec<AddressReport> = futures::stream::iter(checks)
            .buffered(MAX_CONCURRENT_CHECKS)
            .collect()
            .await;
        let (mut findings, results): (Vec<_>, Vec<_>) = reports.into_iter().unzip();
        for (found, gateway) in findings.iter_mut().zip(shared_by) {
            let Some(gateway) = gateway else { continue };
            found
                .iter_mut()
                .filter(|finding| !finding.is(Kind::Request))
                .for_each(|finding| finding.summary.push_str(&format!(" (for {gateway})")));
        }

        // General findings come first.
        let mut results: Vec<DialResult> = results.into_iter().flatten().collect();
        // Read the state again: links that had just failed at the start are reported as down by
        // now.
        let statuses = self.statuses.borrow().clone();
        let linked = self.linked();
        let named = |status: &&GatewayStatus| {
            status
                .record
                .as_ref()
                .is_some_and(|record| is_selected(&record.datacenter))
        };
        let others: Vec<&GatewayStatus> = statuses
            .iter()
            .filter(|status| !status.local)
            .filter(named)
            .collect();
        for record in others.iter().filter_map(|status| status.record.as_ref()) {
            let dc = &record.datacenter;
            let is_reported = results.iter().any(|(subject, result)| {
                subject.as_ref() == Some(dc) && result.is_err_and(Fault::concerns_certificate)
            });
            if !is_reported
                && !linked.contains(dc)
                && let Some(reason) = self.material.refused_caller(dc, SystemTime::now())
            {
                let reason = DialError::from(std::io::Error::other(reason));
                found.push(super::refused_caller(dc, &reason));
                results.push((Some(dc.clone()), Err(reason.fault)));
            }
        }

        let links = others
            .iter()
            .filter_map(|status| super::link(&self.config.datacenter, status, &results, &linked));
        let summary = links.chain(super::uplink(&results, &linked));
        found.splice(0..0, self.lead_with_outages(summary, &history(), &linked));
        found.extend(findings.into_iter().flatten());
        found.extend(unchecked.iter().map(|address| {
            let subject = address.datacenter.as_ref().unwrap_or(&address.text);
            let text = format!(
                "{} was not checked, because one run checks {MAX_ADDRESSES} addresses",
                address.text
            );
            let advice = "check one datacenter at a time: causeway federation doctor DATACENTER";
            Finding::new(Kind::Udp, Severity::Unknown, subject, text).advises(advice)
        }));
        found.extend(omitted.finding());
        for finding in &mut found {
            finding.at.clone_from(&self.config.datacenter);
        }
        Ok(found)
    }

    /// Adds the last working path to each failed link. Failures come first, and among them the
    /// direct links, because relayed links depend on those.
    fn lead_with_outages(
        &self,
        findings: impl Iterator<Item = Finding>,
        history: &[PathChange],
        linked: &BTreeSet<String>,
    ) -> Vec<Finding> {
        let mut ranked = Vec::new();
        for mut finding in findings {
            let has_failed = finding.severity() == Severity::Failure;
            let outage = Outage::find(history, &finding.subject).filter(|_| has_failed);
            if let Some(outage) = &outage {
                let addresses = self.peer_addresses.get(&finding.subject);
                outage.explain(&mut finding, addresses, linked);
            }
            let was_direct = outage.is_some_and(|outage| outage.relay().is_none());
            ranked.push(((!has_failed, !was_direct), finding));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, finding)| finding).collect()
    }

    /// Other datacenters that are linked now.
    fn linked(&self) -> BTreeSet<String> {
        let statuses = self.statuses.borrow();
        let linked = statuses
            .iter()
            .filter(|status| !status.local && status.state() == GatewayState::Linked);
        linked
            .filter_map(|status| Some(status.record.as_ref()?.datacenter.clone()))
            .collect()
    }

    /// Checks the path to a datacenter at the request of its gateway. The requester advertises the
    /// addresses, and could use this to scan our network (SSRF), so only addresses with which links
    /// were established are checked.
    pub(crate) async fn examine_for(self, datacenter: &str) -> Vec<Finding> {
        let mut found = vec![self.own_certificate()];
        let is_requested = |s: &&GatewayStatus| {
            s.record
                .as_ref()
                .is_some_and(|record| record.datacenter == datacenter)
        };
        let statuses = self.statuses.borrow().clone();
        let Some(status) = statuses.iter().find(is_requested) else {
            return found;
        };
        found.push(super::clock(datacenter, super::measured_skew_ms(status)));

        let mut advertised: Vec<(&String, bool)> = Vec::new();
        for gateway in status.record.iter().flat_map(|record| &record.gateways) {
            let dials_us = super::dials_us(status, &gateway.name);
            advertised.extend(gateway.addresses.iter().map(|address| (address, dials_us)));
        }
        // Gateways behind a load balancer share an address.
        let mut seen = BTreeSet::new();
        advertised.retain(|(address, _)| seen.insert(*address));
        advertised.truncate(MAX_ADDRESSES_FOR_PEERS);

        let mut addresses: Vec<(&String, SocketAddr, bool)> = Vec::new();
        for (address, dials_us) in advertised {
            let Ok(parsed) = address.parse::<GatewayAddress>() else {
                continue;
            };
            let resolved = self.resolve(&parsed.authority(), CHECK_TIMEOUT).await;
            let resolved = resolved.unwrap_or_default().first().copied();
            if let Some(addr) = resolved.filter(|addr| self.was_linked_at(datacenter, addr.ip())) {
                addresses.push((address, addr, dials_us));
            }
        }

        let this = &self;
        let is_on_demand = idle::is_on_demand(status, &statuses);
        let checks = addresses.iter().map(|(text, at, dials_us)| async move {
            let address = Address {
                text: (*text).clone(),
                at: Some(*at),
                datacenter: Some(datacenter.to_owned()),
                dials_us: *dials_us,
                is_on_demand,
                ..Address::default()
            };
            this.check_address(address).await.0
        });
        found.extend(
            futures::future::join_all(checks)
                .await
                .into_iter()
                .flatten(),
        );
        found
    }

    /// Whether the gateway at this address has opened a link over TCP, which is up.
    fn dials_us_over_tcp(&self, address: &Address) -> bool {
        let statuses = self.statuses.borrow();
        let theirs = statuses.iter().filter(|it| {
            it.record.as_ref().map(|record| &record.datacenter) == address.datacenter.as_ref()
        });
        theirs.flat_map(|status| &status.links).any(|link| {
            !link.dialled
                && [TransportKind::Tcp, TransportKind::WebSocket]
                    .iter()
                    .any(|kind| link.transport == kind.as_str())
                && link.state == State::Up.as_str()
                && address
                    .gateway
                    .as_ref()
                    .is_none_or(|name| *name == link.gateway)
        })
    }

    /// Whether the datacenter was linked at this address.
    fn was_linked_at(&self, datacenter: &str, ip: IpAddr) -> bool {
        self.peer_addresses
            .get(datacenter)
            .is_some_and(|peer_addresses| peer_addresses.contains(&ip.to_canonical()))
    }

    fn own_certificate(&self) -> Finding {
        let names: Vec<String> = self
            .material
            .identities()
            .iter()
            .map(causeway_proto::peer::Identity::dns_name)
            .collect();
        let expected = format!("gateway.{}.{}", self.config.datacenter, self.config.domain);
        let now = SystemTime::now();
        let left = self.material.not_after().duration_since(now).ok();
        let notice = self.material.expiry_notice(now);
        super::certificate(
            &self.config.datacenter,
            &names,
            &expected,
            left,
            notice.as_deref(),
        )
    }
}
