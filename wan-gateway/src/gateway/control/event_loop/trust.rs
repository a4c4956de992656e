//! Closes links of removed datacenters and of certificates that are no longer trusted, and replaces
//! links after our certificate changed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::connections::Connections;
use super::context::Context;
use super::effect::Effect;
use super::records::Records;
use crate::link::{ConnId, Event, State};
use crate::transport::CloseCode;

/// Interval between two checks of peers' certificates for expiry.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Links that are checked for expiry at a time. Each check verifies signatures, and delays the loop.
const MAX_LINKS_PER_CHECK: usize = 128;

/// The checks that links must keep passing after their handshake.
pub(super) struct Trust {
    context: Arc<Context>,
    /// When certificates of peers are checked again.
    check_at: Instant,
    /// The links whose turn in the current round of checks has not come yet.
    unchecked: Vec<ConnId>,
    /// The certificate that our links were established with.
    own_certificate: Vec<u8>,
}

impl Trust {
    pub(super) fn new(context: Arc<Context>, now: Instant) -> Self {
        let own_certificate = context.pki.certificate_der();
        Self {
            context,
            check_at: now + CERTIFICATE_CHECK_INTERVAL,
            unchecked: Vec::new(),
            own_certificate,
        }
    }

    /// Closes the links of removed datacenters, and checks the certificates of peers if that is
    /// due.
    pub(super) fn review(&mut self, now: Instant, connections: &Connections) {
        if !self.context.removed.load().is_empty() {
            self.close_removed_links(connections);
        }
        if now >= self.check_at {
            self.check_at = now + CERTIFICATE_CHECK_INTERVAL;
            if self.unchecked.is_empty() {
                self.unchecked.extend(connections.active.keys());
            }
            let later = self.unchecked.len().saturating_sub(MAX_LINKS_PER_CHECK);
            let due = self.unchecked.split_off(later);
            self.close_untrusted_links(connections, due.iter());
        }
    }

    /// Applies a change in the list of removed datacenters: closes their links, and informs the
    /// others. Their records stay, so that a readmitted one can be dialled.
    pub(super) fn apply_removals(&self, connections: &Connections, records: &mut Records) {
        self.close_removed_links(connections);
        records.invalidate_topology();

        let removed = self.context.removed.load_full();
        let notices = self.context.removals.notices();
        for (id, active) in &connections.active {
            if connections.links.state(*id) == State::Up
                && !removed.contains(&active.link.datacenter)
            {
                self.context
                    .send(&active.link, self.context.notice_frames(&notices));
            }
        }
    }

    /// Applies a change of our certificate or of the CAs.
    pub(super) fn apply_certificates(
        &mut self,
        connections: &mut Connections,
        records: &mut Records,
    ) {
        self.close_untrusted_links(connections, connections.active.keys());

        let now = self.context.now();
        let untrusted = records.signer.review(self.context.certificate_time());
        if records.directory.distrust(&untrusted) {
            records.mark_changed(now);
            records.invalidate_topology();
        }

        let certificate = self.context.pki.certificate_der();
        if certificate == self.own_certificate {
            return;
        }
        self.own_certificate = certificate;
        tracing::info!(
            links = connections.active.len(),
            "certificate renewed: replacing and draining links"
        );
        connections.renew_links(|_| true);
        connections.links.handle(now, Event::Renewed);
        records.renew_own_record(now, true, connections);
    }

    fn close_removed_links(&self, connections: &Connections) {
        let removed = self.context.removed.load();
        for active in connections
            .active
            .values()
            .filter(|active| removed.contains(&active.link.datacenter))
        {
            active.link.close(CloseCode::Removed);
            self.context
                .emit(Effect::EndUntrustedFlows(active.link.datacenter.clone()));
        }
    }

    /// Closes links whose peer would no longer be accepted. TLS checks certificates during the
    /// handshake only.
    fn close_untrusted_links<'a>(
        &self,
        connections: &Connections,
        ids: impl Iterator<Item = &'a ConnId>,
    ) {
        let now = self.context.certificate_time();
        for (id, active) in ids.filter_map(|id| connections.active.get_key_value(id)) {
            let chain = active.link.conn.chain();
            let datacenter = &active.link.datacenter;
            let Err(reason) = self.context.pki.verify_gateway(&chain, datacenter, now) else {
                continue;
            };

            if connections.links.state(*id) == State::Draining {
                // This is expected: a link with a renewed certificate replaced it.
                tracing::debug!(
                    datacenter,
                    link = id,
                    why = reason.to_string(),
                    "closed a link that was replaced"
                );
            } else {
                tracing::warn!(
                    datacenter,
                    link = id,
                    why = reason.to_string(),
                    "closed a link: the peer's certificate is no longer valid"
                );
            }
            active.link.close(CloseCode::Distrusted);
            // Flows that are just moving to a renewed certificate have no connection for a moment.
            let mut links = connections
                .active
                .values()
                .filter(|other| other.link.datacenter == *datacenter);
            let is_replaced = connections.links.state(*id) == State::Draining
                && links.any(|other| {
                    self.context
                        .pki
                        .verify_gateway(&other.link.conn.chain(), datacenter, now)
                        .is_ok()
                });
            if !is_replaced {
                self.context
                    .emit(Effect::EndUntrustedFlows(datacenter.clone()));
            }
        }
    }
}
