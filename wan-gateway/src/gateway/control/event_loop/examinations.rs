//! Requests connectivity checks from other datacenters, and answers theirs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::oneshot;

use super::connections::Connections;
use super::context::Context;
use super::effect::Effect;
use crate::link::ConnId;
use crate::link::connection::message::{LinkMessage, Question, Report};
use crate::link::peer_limits::{Bound, CONNECTIVITY_CHECK_INTERVAL};

/// Most requests for connectivity checks in flight.
const MAX_PENDING_REQUESTS: usize = 64;

/// The connectivity checks that cross a link.
pub(super) struct Examinations {
    context: Arc<Context>,
    /// The checks that we requested, by nonce, each with its link and its requester.
    pending: BTreeMap<u64, (ConnId, oneshot::Sender<Report>)>,
    /// When each datacenter last requested a check.
    requested_at: BTreeMap<String, Instant>,
}

impl Examinations {
    pub(super) fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            pending: BTreeMap::new(),
            requested_at: BTreeMap::new(),
        }
    }

    /// Requests a connectivity check from a gateway of that datacenter.
    pub(super) fn request(
        &mut self,
        datacenter: &str,
        done: oneshot::Sender<Report>,
        connections: &Connections,
    ) {
        self.pending.retain(|_, (_, done)| !done.is_closed());
        let up = connections
            .links
            .up()
            .find(|(_, dc, _, _)| *dc == datacenter)
            .map(|(id, ..)| id);
        // Dropping `done` reports that there is no link for the request.
        let Some(id) = up.filter(|_| self.pending.len() < MAX_PENDING_REQUESTS) else {
            return;
        };
        let Some(active) = connections.active.get(&id) else {
            return;
        };

        let question = Question {
            nonce: self.context.random(),
        };
        self.pending.insert(question.nonce, (id, done));
        self.context
            .send(&active.link, [LinkMessage::Question(question)]);
    }

    /// Passes a report to its requester, if it arrived over the link on which it was requested.
    pub(super) fn receive_report(&mut self, id: ConnId, report: Report) {
        if self
            .pending
            .get(&report.nonce)
            .is_some_and(|(link, _)| *link == id)
            && let Some((_, done)) = self.pending.remove(&report.nonce)
        {
            // The requester may have gone.
            let _ = done.send(report);
        }
    }

    /// Checks the connectivity to the datacenter that requests it, and sends it a report.
    pub(super) fn answer(
        &mut self,
        now: Instant,
        id: ConnId,
        question: Question,
        connections: &Connections,
    ) {
        let Some(active) = connections.active.get(&id) else {
            return;
        };
        let link = Arc::clone(&active.link);
        let datacenter = link.datacenter.clone();
        let context = &self.context;

        self.requested_at
            .retain(|_, at| now.saturating_duration_since(*at) < CONNECTIVITY_CHECK_INTERVAL);
        if self.requested_at.contains_key(&datacenter) {
            let reason =
                "a gateway of your datacenter asked within the last minute; ask again in a minute";
            let report = Report::refused(question.nonce, reason);
            context.send(&link, [LinkMessage::Report(report)]);
            if let Some(budget) = connections.budget(&datacenter) {
                budget.charge_refused_check(now);
            }
            return context.limit_exceeded(now, &datacenter, Bound::Examine);
        }
        self.requested_at.insert(datacenter.clone(), now);

        let addresses = connections.peer_addresses().get(&datacenter).cloned();
        context.emit(Effect::Examine {
            link,
            nonce: question.nonce,
            addresses,
        });
    }
}
