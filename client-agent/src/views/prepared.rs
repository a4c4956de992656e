//! Prepared queries for DNS. No view follows them, so each request asks a server.

use std::collections::HashSet;
use std::time::Instant;

use causeway_proto::meta::{Meta, ResponseMeta};
use causeway_proto::query::queries_client::QueriesClient;
use causeway_proto::query::{ExecuteReply, ExecuteRequest, InstanceId};
use causeway_proto::rejection::Reason;
use causeway_proto::selector::Selector;
use tokio::time::timeout_at;

use super::{MAX_MESSAGE_BYTES, ViewError, Views};

impl Views {
    /// Executes a prepared query in a datacenter; `None` if there is none of that name.
    pub async fn prepared(
        &self,
        dc: Option<&str>,
        mut request: ExecuteRequest,
        now: Instant,
        deadline: Instant,
    ) -> Result<Option<ExecuteReply>, ViewError> {
        let (channel, meta) = self.local();
        let meta = Meta {
            datacenter: dc.map(str::to_owned),
            ..meta
        };
        let mut client = QueriesClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        loop {
            let mut attempt = meta.request(request.clone());
            // The server gets less time, so that its response arrives before the deadline even if it
            // is an error.
            attempt.set_timeout(deadline.saturating_duration_since(now).mul_f64(0.9));
            let response = match timeout_at(deadline.into(), client.execute(attempt)).await {
                Ok(Ok(response)) => response,
                Ok(Err(status)) if Reason::from_status(&status) == Reason::NotFound => {
                    return Ok(None);
                }
                Ok(Err(status)) => return Err(ViewError::of(dc.unwrap_or_default(), &status)),
                Err(_) => return Err(ViewError::Deadline),
            };
            let has_leader = ResponseMeta::from_response(&response).known_leader;
            let mut reply = response.into_inner();
            if has_leader || !self.exclude_failed(&mut request, &mut reply) {
                return Ok(Some(reply));
            }
        }
    }

    /// Moves the instances that the agent knows to have failed from the result of a server without
    /// a leader to the request. Returns whether to execute that again, so that it can fail over.
    pub fn exclude_failed(&self, request: &mut ExecuteRequest, reply: &mut ExecuteReply) -> bool {
        if reply.datacenter != self.datacenter() {
            return false;
        }
        self.correct(&mut reply.instances);
        let selector = reply.query.as_ref().map(Selector::from).unwrap_or_default();
        // A server of an earlier release returns them again.
        let known: HashSet<InstanceId> = request.failed.iter().cloned().collect();
        let before = request.failed.len();
        reply.instances.retain(|one| {
            let (Some(node), Some(service)) = (&one.node, &one.service) else {
                return true;
            };
            let is_healthy = selector.check_health(service, &one.checks).is_ok();
            let id = InstanceId {
                node: node.name.clone(),
                service_id: service.id.clone(),
            };
            if !is_healthy && !known.contains(&id) {
                request.failed.push(id);
            }
            is_healthy
        });
        request.failed.len() > before
    }
}
