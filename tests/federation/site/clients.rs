//! Clients of a simulated datacenter: their requests, and the guarantees once they were answered.

use std::sync::Arc;
use std::time::Duration;

use causeway_gateway::federation::join::Refusal;
use causeway_proto::acl::Token;
use causeway_proto::command::command::Command as Kind;
use causeway_proto::command::{Command, Outcome};
use causeway_proto::kv::{ApplyRequest, Verb};
use causeway_proto::member::take_derived;
use causeway_proto::session::DestroyRequest;
use causeway_server::access::acl::copies::are_as_before;
use causeway_server::feature;
use causeway_server::leader::expiry::Renewal;
use causeway_server::store::State;
use rand::RngExt;

use super::locks::LOCK;
use super::{
    Copier, GATEWAY, KEYS, MADE, Read, ReadKind, SERVERS, SERVICE, SESSIONS, Site, TOKENS, begin, index_of, is_kept,
    register, set, uuid,
};
use crate::joining::{self, Request, Step};
use crate::tokens::{self, PRIMARY};

impl Site {
    /// A server that leads or believes so, which clients use; a random one of several.
    fn leader(&mut self) -> Option<usize> {
        let leads = |at: &usize| self.hosts[*at].server.as_ref().is_some_and(|server| server.raft.leads());
        let leaders: Vec<usize> = (0..SERVERS).filter(|at| self.runs(*at)).filter(leads).collect();
        (!leaders.is_empty()).then(|| leaders[self.rng.random_range(0..leaders.len())])
    }

    /// Starts a linearizable read.
    fn begin_read(&mut self, at: usize, what: ReadKind) {
        self.asked += 1;
        let (now, number, gone) = (self.now, self.asked, self.gone.len());
        let Some(server) = &mut self.hosts[at].server else { return };
        if server.raft.read(now, number) {
            server.reads.insert(number, Read { began: now, gone, what });
        }
    }

    /// The leader ends expired sessions.
    pub(super) fn keep_sessions(&mut self, at: usize) {
        let (start, now) = (self.start, self.now);
        let Some(server) = &mut self.hosts[at].server else { return };
        let keeps = server.raft.is_ready().then(|| server.raft.term());
        if keeps != server.keeps {
            server.keeps = keeps;
            let sessions = server.store.state().sessions(None).0;
            match keeps {
                Some(_) => server.expiry.lead(start + now, sessions.iter().map(|it| (it.id.clone(), it.ttl_ms))),
                None => server.expiry.follow(),
            }
        }
        let due = server.expiry.due(start + now, SESSIONS);
        for id in due {
            let end = Command { call: None, command: Some(Kind::SessionDestroy(DestroyRequest { id: id.clone() })) };
            self.write(at, end);
            // The owner renews it at the last moment.
            self.begin_read(at, ReadKind::Renewal(id));
        }
        self.serve(at);
    }

    /// A client's write, requested at `began`, is acknowledged.
    pub(super) fn wrote(&mut self, at: usize, key: String, began: Duration, outcome: &Outcome) {
        let index = outcome.index;
        if key == LOCK {
            // The lock is taken, or the session has ended: a valid response as well.
            return self.detail(format_args!("server {at} says of the lock at {index}: {}", outcome.done));
        }
        assert!(outcome.error.is_empty(), "{}: {key} was refused: {}", self.name, outcome.error);
        self.detail(format_args!("server {at} wrote {key} at {index}"));
        self.learn(&key, index);
        self.served |= self.healed.is_some_and(|first| key == format!("once/{first}"));
        let number = |prefix| key.strip_prefix(prefix).and_then(|number: &str| number.parse::<u64>().ok());
        if let Some(token) = number("made/") {
            self.tokens.push(token);
        } else if let Some(token) = number("gone/") {
            self.gone.push(token);
        } else if let Some(token) = number("offer/") {
            self.offers.push(token);
        } else if let Some(id) = key.strip_prefix("session/") {
            self.sessions.insert(id.to_owned(), began);
        } else if key == SERVICE {
            let newest = self.registered.last().map_or(0, |(_, newest)| *newest);
            self.registered.push((self.now, index.max(newest)));
        } else if key.starts_with("once/") {
            self.written.insert(key);
        }
    }

    fn learn(&mut self, key: &str, index: u64) {
        match self.known.get_mut(key) {
            Some(known) => *known = index.max(*known),
            None => drop(self.known.insert(key.to_owned(), index)),
        }
        let newest = self.acknowledged.last().map_or(0, |(_, newest)| *newest);
        self.acknowledged.push((self.now, index.max(newest)));
    }

    /// A client sends a request.
    pub(super) fn ask(&mut self) {
        let any = self.rng.random_range(0..SERVERS);
        self.check_times(any);
        let Some(at) = self.leader() else { return };
        let chosen = KEYS[self.rng.random_range(0..KEYS.len())].to_owned();
        let (reads, once, registers) =
            (self.rng.random_bool(0.4), self.rng.random_bool(0.2), self.rng.random_bool(0.5));
        let makes = self.name == PRIMARY && self.rng.random_bool(0.3);
        // After the last fault, a write that can be told from others, until one is acknowledged.
        let wanted = self.healed.filter(|_| !self.served);
        if reads && wanted.is_none() {
            let what = if once && registers && !self.sessions.is_empty() {
                let one = self.rng.random_range(0..self.sessions.len());
                self.sessions.keys().nth(one).cloned().map(ReadKind::Lock)
            } else {
                // Every second session is abandoned by its owner.
                self.sessions.keys().find(|id| once && is_kept(id)).cloned().map(ReadKind::Renewal)
            };
            let known = self.known.get(&chosen).copied().unwrap_or_default();
            self.begin_read(at, what.unwrap_or(ReadKind::Key(chosen, known)));
        } else {
            self.asked += 1;
            let number = self.asked;
            let oldest = if self.tokens.len() > TOKENS { Some(self.tokens.remove(0)) } else { None };
            let name = match wanted {
                Some(first) => format!("once/{first}"),
                None if once => format!("once/{number}"),
                None if registers && makes => MADE.to_owned(),
                None if registers => SERVICE.to_owned(),
                None => chosen,
            };
            let begins = self.sessions.len() < SESSIONS && !self.registered.is_empty();
            let (name, command) = match oldest {
                Some(token) if wanted.is_none() => (format!("gone/{token}"), tokens::revoke(token)),
                _ if name == SERVICE && begins => (format!("session/{}", uuid(number)), begin(number)),
                _ if name == SERVICE => (name, register(number, self.ill <= self.now)),
                _ if name == MADE => (format!("made/{number}"), tokens::make(number, self.wall_ms(at))),
                _ => (name.clone(), set(&name, number)),
            };
            self.propose(at, name, command);
        }
        self.serve(at);
    }

    /// Proposes a write, whose acknowledgement carries this name.
    fn propose(&mut self, at: usize, name: String, command: Kind) {
        let command = Command { call: None, command: Some(command) };
        if let Some((term, index)) = self.write(at, command)
            && let Some(server) = &mut self.hosts[at].server
        {
            server.writes.insert(index, (term, name, self.now));
        }
    }

    /// An expired token never becomes valid again at the same server, whatever its clock does.
    fn check_times(&mut self, at: usize) {
        if self.tokens.is_empty() || !self.runs(at) {
            return;
        }
        let wall_ns = self.wall_ms(at) * 1_000_000;
        let Some(server) = &mut self.hosts[at].server else { return };
        let now_ms = server.clock.tell(wall_ns, self.start + self.now) / 1_000_000;
        let state = server.store.state();
        for token in self.tokens.iter().filter(|token| tokens::opens(&state, **token)) {
            if tokens::is_valid(&state, *token, now_ms) {
                let was_over = server.over.contains(token);
                assert!(!was_over, "{}: server {at} lets in who shows token {token}, whose time was over", self.name);
            } else {
                server.over.insert(*token);
            }
        }
    }

    /// Completes a read and asserts that it is no older than what was acknowledged before it began.
    pub(super) fn read(&mut self, at: usize, number: u64) {
        let Some(server) = &mut self.hosts[at].server else { return };
        let Some(Read { began, gone, what }) = server.reads.remove(&number) else { return };
        let state = server.store.state();
        let opens = self.gone[..gone].iter().rev().take(TOKENS).find(|token| tokens::opens(&state, **token));
        assert_eq!(opens, None, "{}: server {at} lets in who shows a token that was deleted before", self.name);
        let (key, known) = match what {
            ReadKind::Key(key, known) => (key, known),
            ReadKind::Renewal(id) => {
                let lives = server.expiry.renew(self.start + self.now, &id) != Renewal::Ending;
                if let Some(asked) = self.sessions.get_mut(&id).filter(|_| lives && state.session(&id).0.is_some()) {
                    *asked = began.max(*asked);
                }
                return;
            }
            ReadKind::Lock(id) => return self.take_turn(at, &id),
            ReadKind::Tokens(copier) => {
                let is_old = self.hosts[at].is.knows == feature::FIRST;
                let list = tokens::list(&state, &format!("dc{}", copier.site), copier.derived, is_old);
                return self.lists.push((copier, list));
            }
            ReadKind::Join(request) => return self.redeem(at, request),
        };
        let index = index_of(&state, &key);
        self.detail(format_args!("server {at} read {key}: {index}"));
        assert!(
            index >= known,
            "{}: a read of {key} at server {at} gave index {index}, and {known} was answered before it began",
            self.name
        );
        self.learn(&key, index);
    }

    /// The owner of this session has read the lock: it acquires a free one, and sometimes releases its own.
    fn take_turn(&mut self, at: usize, id: &str) {
        let (start, now) = (self.start, self.now);
        let Some(server) = &self.hosts[at].server else { return };
        let entry = server.store.state().kv_get(LOCK).0;
        let holder = entry.as_ref().map_or("", |entry| entry.session.as_str());
        let verb = match holder {
            "" => Verb::Lock,
            holder if holder == id && self.rng.random_bool(0.2) => Verb::Unlock,
            _ => return,
        };
        if verb == Verb::Lock {
            // The service checks the delay before it writes.
            let is_delayed = server.expiry.is_delayed(start + now, LOCK);
            let due = self.lock.free_at(server.delayed_by);
            assert!(
                is_delayed || due <= now,
                "{}: server {at} gives away a lock whose holder died, {:?} too early",
                self.name,
                due.saturating_sub(now)
            );
            if is_delayed {
                return;
            }
        }
        let request =
            ApplyRequest { verb: verb.into(), key: LOCK.to_owned(), session: id.to_owned(), ..ApplyRequest::default() };
        self.propose(at, LOCK.to_owned(), Kind::Kv(request));
    }

    // Tokens for other datacenters.

    /// A request for the tokens of the first datacenter, by a server that leads or believes so.
    pub(crate) fn copier(&mut self) -> Option<Copier> {
        let leader = self.leader()?;
        let host = &self.hosts[leader];
        let server = host.server.as_ref()?;
        // Servers of the first release look up tokens by their secrets only.
        let derived = take_derived(&host.gossip.members()) && !are_as_before(&server.store.state());
        let term = server.raft.term();
        self.asked += 1;
        self.copier = Some(Copier { site: self.number, leader: (leader, term), number: self.asked, derived });
        self.copier.clone()
    }

    /// Another datacenter requests all tokens.
    pub(crate) fn ask_for_tokens(&mut self, copier: Copier) {
        if let Some(at) = self.leader() {
            self.begin_read(at, ReadKind::Tokens(copier));
            self.serve(at);
        }
    }

    /// Lists of tokens that are ready.
    pub(crate) fn lists(&mut self) -> Vec<(Copier, Vec<Token>)> {
        std::mem::take(&mut self.lists)
    }

    /// Handles the response to a request for tokens. It is ignored if the request was not the last one, or its sender no longer leads.
    pub(crate) fn copy(&mut self, copier: &Copier, list: Vec<Token>) {
        let (at, term) = copier.leader;
        if self.copier.as_ref() != Some(copier) || !self.runs(at) {
            return;
        }
        let Some(server) = self.hosts[at].server.as_ref().filter(|server| server.raft.term() == term) else { return };
        let state = server.store.state();
        let has_secrets = state.acl_tokens().any(|token| !token.secret_id.is_empty());
        assert!(self.was_old || !has_secrets, "a copy of a token in {} has its secret", self.name);
        for command in tokens::copy(&state, &self.name, copier.derived, list) {
            self.write(at, Command { call: None, command: Some(command) });
        }
        self.serve(at);
    }

    /// Tokens whose creation was acknowledged, without deleted ones.
    pub(crate) fn valid(&self) -> &[u64] {
        &self.tokens
    }

    /// One of these tokens that a server here does not know, by the lookup of its release.
    pub(crate) fn unknown(&self, tokens: &[u64]) -> Option<u64> {
        let servers = self.hosts.iter().filter_map(|host| Some((host.is.knows, host.server.as_ref()?.store.state())));
        let unknown = |(knows, state): (u32, Arc<State>)| {
            let opens = |token: &u64| {
                if knows == feature::FIRST { tokens::has_secret(&state, *token) } else { tokens::opens(&state, *token) }
            };
            tokens.iter().copied().find(|token| !opens(token))
        };
        servers.filter_map(unknown).next()
    }

    /// The last deleted tokens.
    pub(crate) fn gone(&self) -> &[u64] {
        &self.gone[self.gone.len().saturating_sub(TOKENS)..]
    }

    /// One of these tokens that is still known here.
    pub(crate) fn still_open(&self, gone: &[u64]) -> Option<u64> {
        let states = self.hosts.iter().filter_map(|host| Some(host.server.as_ref()?.store.state()));
        states.flat_map(|state| gone.iter().copied().filter(move |token| tokens::opens(&state, *token))).next()
    }

    // Datacenters that join.

    /// An operator creates a join token for another datacenter.
    pub(crate) fn offer(&mut self, token: u64, datacenter: &str) {
        if let Some(at) = self.leader() {
            let value = joining::record(token, datacenter, self.wall_ms(GATEWAY) / 1000);
            let request =
                ApplyRequest { verb: Verb::Set.into(), key: joining::place(token), value, ..ApplyRequest::default() };
            self.propose(at, format!("offer/{token}"), Kind::Kv(request));
            self.serve(at);
        }
    }

    /// Whether the token's creation was acknowledged.
    pub(crate) fn has_offered(&self, token: u64) -> bool {
        self.offers.contains(&token)
    }

    /// A join token is presented to the gateway, which reads its record from the servers.
    pub(crate) fn ask_to_join(&mut self, request: Request) {
        if let Some(at) = self.leader() {
            self.begin_read(at, ReadKind::Join(request));
            self.serve(at);
        }
    }

    /// Handles the record of a join token. The response is stored before it is sent, and only if the record is unchanged, since two
    /// requests may be concurrent.
    fn redeem(&mut self, at: usize, request: Request) {
        let unix = self.wall_ms(GATEWAY) / 1000;
        self.asked += 1;
        let Some(server) = &self.hosts[at].server else { return };
        let kept = server.store.state().kv_get(&joining::place(request.token)).0;
        let kept = kept.unwrap_or_else(|| panic!("{} has lost join token {}", self.name, request.token));
        match request.decide(&kept.value, unix, self.asked) {
            Step::Keep { record, answer } => {
                let write = ApplyRequest {
                    verb: Verb::Cas.into(),
                    key: joining::place(request.token),
                    value: record,
                    index: kept.modify_index,
                    ..ApplyRequest::default()
                };
                let write = Command { call: None, command: Some(Kind::Kv(write)) };
                if let Some((term, index)) = self.write(at, write)
                    && let Some(server) = &mut self.hosts[at].server
                {
                    server.joins.insert(index, (term, request, answer));
                }
            }
            Step::Answer(answer) => self.answer_to_join(request, answer),
            Step::Refuse(refusal) => self.answers.push((request, Err(refusal))),
        }
    }

    /// The response to a token is stored: send it.
    pub(super) fn answer_to_join(&mut self, request: Request, answer: Vec<u8>) {
        let first = self.bought.entry(request.token).or_insert_with(|| answer.clone());
        assert_eq!(*first, answer, "{}: join token {} buys two answers", self.name, request.token);
        self.answers.push((request, Ok(answer)));
    }

    /// Responses to join requests.
    pub(crate) fn answers(&mut self) -> Vec<(Request, Result<Vec<u8>, Refusal>)> {
        std::mem::take(&mut self.answers)
    }
}
