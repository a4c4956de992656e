#![allow(clippy::disallowed_methods, reason = "part of the gateway's one task")]
//! Closes links of removed datacenters and of certificates that are no longer trusted; replaces links after our certificate changed.

use std::sync::Arc;
use std::time::{Instant, SystemTime};

use causeway_certs::signed_statement::still_gateway;
use causeway_proto::federation::v1::GatewayRecord;
use causeway_proto::member::Member;

use super::site_gossip::NOTICES;
use super::{ControlLoop, REVIEW, SAVE, certificate_time};
use crate::directory::TOMBSTONE;
use crate::federation::membership::GatewayError;
use crate::link::{Event, State, connection as links};
use crate::transport::fault::DialError;
use crate::transport::{CloseCode, TransportKind};

impl ControlLoop {
    /// Closes the links of removed datacenters.
    pub(super) fn close_removed_links(&mut self) {
        self.invalidate_topology();
        let removed = self.parts.removed.load();
        for held in self.held.values().filter(|h| removed.contains(&h.link.datacenter)) {
            held.link.close(CloseCode::Removed);
            self.parts.flows.end_untrusted(&held.link.datacenter);
        }
        self.changed = true;
    }

    /// Applies a change in the list of removed datacenters: closes their links, deletes records known only from them, informs the others.
    pub(super) fn apply_removals(&mut self) {
        self.close_removed_links();
        let now = Instant::now();
        if self.directory.forget_hearsay_from(&self.parts.removed.load()) {
            self.directory_changed = now;
            self.save_at.get_or_insert(now + SAVE);
        }
        let removed = self.parts.removed.load_full();
        let notices = self.parts.removals.notices();
        for (id, held) in &self.held {
            if self.links.state(*id) == State::Up && !removed.contains(&held.link.datacenter) {
                let frames = notices.chunks(NOTICES).map(|some| self.notices_frame(some)).collect();
                self.parts.tasks.spawn(links::send_gossip(Arc::clone(&held.link), frames));
            }
        }
    }

    /// Signs that another gateway of our datacenter left, since that one no longer can.
    pub(super) fn remove_gateway(&mut self, now: Instant, name: &str) -> Result<(), GatewayError> {
        let config = Arc::clone(&self.parts.config);
        if name == config.node_name {
            return Err(GatewayError::Own(name.to_owned()));
        }
        let alive = |m: &Member| m.name == name && m.is_alive() && m.gateway_addr().is_some();
        if self.parts.members.borrow().iter().any(alive) {
            return Err(GatewayError::Alive(name.to_owned()));
        }
        let known = self.directory.incarnation(&config.datacenter, name);
        let known = known.ok_or_else(|| GatewayError::Unknown(name.to_owned()))?;
        let record_ms = self.record_ms();
        let site = GatewayRecord {
            datacenter: config.datacenter.clone(),
            gateway: name.to_owned(),
            incarnation: record_ms.max(known.saturating_add(1)),
            version: 1,
            left: true,
            until: record_ms / 1000 + TOMBSTONE.as_secs(),
            ..GatewayRecord::default()
        };
        let proof = self.signer.sign(&site).ok_or(GatewayError::Unsigned)?;
        let merged = self.directory.merge_signed(now, record_ms, vec![(site, proof)]);
        tracing::warn!(gateway = name, "removed the record of a gateway of this datacenter");
        self.directory_changed = now;
        self.invalidate_topology();
        self.save_at.get_or_insert(now + SAVE);
        self.queue_updates(now, None, merged.news);
        Ok(())
    }

    /// Applies a change of our certificate or of the authorities.
    pub(super) fn certificates_changed(&mut self) {
        self.review();
        let now = Instant::now();
        let over = self.signer.review(certificate_time());
        if self.directory.distrust(&over) {
            self.directory_changed = now;
            self.invalidate_topology();
        }
        let shown = self.parts.tls.material().shown();
        if shown == self.shown {
            return;
        }
        self.shown = shown;
        tracing::info!(links = self.held.len(), "certificate renewed: replacing and draining links");
        self.renew(|_| true);
        self.links.handle(now, Event::Renewed);
        self.renew_record(now, true);
    }

    /// When tracing is switched on, replaces QUIC links, since a trace begins with the handshake.
    pub(super) fn qlog_changed(&mut self) {
        let on = self.parts.dialler.qlog.on();
        tracing::info!(on, "traces of QUIC connections (gateway.qlog_dir)");
        if on {
            self.renew(|kind| kind == TransportKind::Quic);
        }
    }

    /// Replaces the links with these transports; calls finish on the old ones.
    pub(super) fn renew(&mut self, wanted: impl Fn(TransportKind) -> bool) {
        let now = Instant::now();
        for (id, held) in self.held.iter().filter(|(_, h)| wanted(h.link.conn.kind())) {
            if self.links.dialled(*id) {
                self.links.handle(now, Event::Renew { conn: *id });
            } else {
                self.parts.tasks.spawn(links::ask_renewal(Arc::clone(&held.link)));
            }
        }
    }

    /// Why we refuse the certificate with which a datacenter dials us; `None`: we accept it.
    pub(super) fn refuses_certificate(&self, datacenter: &str) -> Option<String> {
        let reason = self.parts.tls.material().refused_caller(datacenter, SystemTime::now())?;
        Some(DialError::from(std::io::Error::other(reason)).text)
    }

    /// Closes links whose peer would no longer be accepted: TLS checks certificates during the handshake only.
    pub(super) fn review(&mut self) {
        self.review_at = Instant::now() + REVIEW;
        let now = certificate_time();
        for (id, held) in &self.held {
            let chain = held.link.conn.chain();
            if let Err(reason) = still_gateway(self.parts.tls.material(), &chain, &held.link.datacenter, now) {
                let datacenter = &held.link.datacenter;
                if self.links.state(*id) == State::Draining {
                    // Expected: a link with a renewed certificate replaced it.
                    tracing::debug!(datacenter, link = id, why = reason, "closed a link that was replaced");
                } else {
                    tracing::warn!(
                        datacenter,
                        link = id,
                        why = reason,
                        "closed a link: the peer's certificate is no longer valid"
                    );
                }
                held.link.close(CloseCode::Distrusted);
                self.parts.flows.end_untrusted(&held.link.datacenter);
            }
        }
    }
}
