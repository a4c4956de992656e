//! Replication of tokens: the requests of a secondary datacenter's leader, the primary's responses,
//! and which tokens the servers know.
//!
//! This is a model of the follower, without positions, holds or blocking queries. It shows what
//! elections do to the copies. The real follower needs an asynchronous runtime, and runs
//! in `dc-server/src/simulation.rs`.

use causeway_proto::acl::Token;
use causeway_proto::command::Command;

use super::{Datacenter, MAX_TOKENS, ReadKind, TokenRequest};
use crate::tokens;

impl Datacenter {
    /// A request for the tokens of the first datacenter, by a server that leads or believes so.
    pub(crate) fn token_request(&mut self) -> Option<TokenRequest> {
        let leader = self.leader()?;
        let host = &self.hosts[leader];
        let server = host.server.as_ref()?;
        let term = server.raft.term();
        self.request_count += 1;
        self.token_request = Some(TokenRequest {
            datacenter: self.number,
            leader: (leader, term),
            number: self.request_count,
        });
        self.token_request.clone()
    }

    /// Another datacenter requests all tokens.
    pub(crate) fn request_tokens(&mut self, token_request: TokenRequest) {
        if let Some(at) = self.leader() {
            self.begin_read(at, ReadKind::Tokens(token_request));
            self.drive_raft(at);
        }
    }

    /// Lists of tokens that are ready.
    pub(crate) fn lists(&mut self) -> Vec<(TokenRequest, Vec<Token>)> {
        std::mem::take(&mut self.lists)
    }

    /// Handles the response to a request for tokens. It is ignored if the request was not the last
    /// one, or its sender no longer leads.
    pub(crate) fn copy(&mut self, token_request: &TokenRequest, list: Vec<Token>) {
        let (at, term) = token_request.leader;
        if self.token_request.as_ref() != Some(token_request) || !self.runs(at) {
            return;
        }
        let Some(server) = self.hosts[at]
            .server
            .as_ref()
            .filter(|server| server.raft.term() == term)
        else {
            return;
        };
        let state = server.store.state();
        let has_secrets = state.acl_tokens().any(|token| !token.secret_id.is_empty());
        assert!(
            !has_secrets,
            "a copy of a token in {} has its secret",
            self.name
        );
        for command in tokens::copy(&state, &self.name, list) {
            self.write(
                at,
                Command {
                    call: None,
                    command: Some(command),
                },
            );
        }
        self.drive_raft(at);
    }

    /// Tokens whose creation was acknowledged, without deleted ones.
    pub(crate) fn valid(&self) -> &[u64] {
        &self.tokens
    }

    /// One of these tokens that a server here does not know.
    pub(crate) fn unknown(&self, tokens: &[u64]) -> Option<u64> {
        for server in self.hosts.iter().filter_map(|host| host.server.as_ref()) {
            let state = server.store.state();
            if let Some(token) = tokens.iter().find(|token| !tokens::opens(&state, **token)) {
                return Some(*token);
            }
        }
        None
    }

    /// The last deleted tokens.
    pub(crate) fn gone(&self) -> &[u64] {
        &self.gone[self.gone.len().saturating_sub(MAX_TOKENS)..]
    }

    /// One of these tokens that is still known here.
    pub(crate) fn still_open(&self, gone: &[u64]) -> Option<u64> {
        let states = self
            .hosts
            .iter()
            .filter_map(|host| Some(host.server.as_ref()?.store.state()));
        states
            .flat_map(|state| {
                gone.iter()
                    .copied()
                    .filter(move |token| tokens::opens(&state, *token))
            })
            .next()
    }
}
