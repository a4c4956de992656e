//! Join tokens at the first datacenter: an operator creates them, and each is exchanged for one
//! response.
//!
//! This is a model of the gateway's reads and writes at its servers.

use causeway_gateway::federation::join::Refusal;
use causeway_proto::command::Command;
use causeway_proto::command::command::Command as Kind;
use causeway_proto::kv::{ApplyRequest, Verb};

use super::{Datacenter, GATEWAY, ReadKind};
use crate::joining::{self, Request, Step};

impl Datacenter {
    /// An operator creates a join token for another datacenter.
    pub(crate) fn offer(&mut self, token: u64, datacenter: &str) {
        if let Some(at) = self.leader() {
            let value = joining::record(token, datacenter, self.wall_ms(GATEWAY) / 1000);
            let request = ApplyRequest {
                verb: Verb::Set.into(),
                key: joining::place(token),
                value,
                ..ApplyRequest::default()
            };
            self.propose(at, format!("offer/{token}"), Kind::Kv(request));
            self.drive_raft(at);
        }
    }

    /// Whether the token's creation was acknowledged.
    pub(crate) fn has_offered(&self, token: u64) -> bool {
        self.offers.contains(&token)
    }

    /// A join token is presented to the gateway, which reads its record from the servers.
    pub(crate) fn request_join(&mut self, request: Request) {
        if let Some(at) = self.leader() {
            self.begin_read(at, ReadKind::Join(request));
            self.drive_raft(at);
        }
    }

    /// Handles the record of a join token. The response is stored before it is sent, and only if
    /// the record is unchanged, since two requests may be concurrent.
    pub(super) fn redeem(&mut self, at: usize, request: Request) {
        let unix = self.wall_ms(GATEWAY) / 1000;
        self.request_count += 1;
        let Some(server) = &self.hosts[at].server else {
            return;
        };
        let stored = server
            .store
            .state()
            .kv_get(&joining::place(request.token))
            .0;
        let stored =
            stored.unwrap_or_else(|| panic!("{} has lost join token {}", self.name, request.token));
        match request.decide(&stored.value, unix, self.request_count) {
            Step::Keep { record, answer } => {
                let write = ApplyRequest {
                    verb: Verb::Cas.into(),
                    key: joining::place(request.token),
                    value: record,
                    index: stored.modify_index,
                    ..ApplyRequest::default()
                };
                let write = Command {
                    call: None,
                    command: Some(Kind::Kv(write)),
                };
                if let Some((term, index)) = self.write(at, write)
                    && let Some(server) = &mut self.hosts[at].server
                {
                    server.joins.insert(index, (term, request, answer));
                }
            }
            Step::Answer(answer) => self.respond_to_join(request, answer),
            Step::Refuse(refusal) => self.answers.push((request, Err(refusal))),
        }
    }

    /// The response to a token is stored: send it.
    pub(super) fn respond_to_join(&mut self, request: Request, answer: Vec<u8>) {
        let first = self
            .redeemed
            .entry(request.token)
            .or_insert_with(|| answer.clone());
        assert_eq!(
            *first, answer,
            "{}: join token {} buys two answers",
            self.name, request.token
        );
        self.answers.push((request, Ok(answer)));
    }

    /// Responses to join requests.
    pub(crate) fn answers(&mut self) -> Vec<(Request, Result<Vec<u8>, Refusal>)> {
        std::mem::take(&mut self.answers)
    }
}
