//! Clients of a simulated datacenter: their requests, and the guarantees once they were answered.
//!
//! A model stands in for the router and the services: it proposes commands and reads the store
//! directly. The timers of sessions and the clock of tokens are the product's code.

use std::time::Duration;

use causeway_proto::catalog::{Check, Node, RegisterRequest, Service};
use causeway_proto::command::command::Command as Kind;
use causeway_proto::command::{Command, Outcome};
use causeway_proto::kv::{ApplyRequest, Verb};
use causeway_proto::session::{DestroyRequest, Session};
use causeway_server::leader::expiry::Renewal;
use rand::RngExt;

use super::locks::{LOCK_DELAY, LOCK_KEY};
use super::{
    Datacenter, KEYS, MAX_SESSIONS, MAX_TOKENS, NEW_TOKEN_KEY, Read, ReadKind, SERVER_COUNT,
    SERVICE, SESSION_TTL, index_of,
};
use crate::tokens::{self, PRIMARY};

fn set(key: &str, number: u64) -> Kind {
    let value = number.to_string().into();
    Kind::Kv(ApplyRequest {
        verb: Verb::Set.into(),
        key: key.to_owned(),
        value,
        ..ApplyRequest::default()
    })
}

fn register(number: u64, is_healthy: bool) -> Kind {
    let node = Node {
        name: "alpha".into(),
        address: "10.0.0.1".into(),
        ..Node::default()
    };
    let port = i32::try_from(number).unwrap_or(i32::MAX);
    let service = Service {
        id: SERVICE.into(),
        name: SERVICE.into(),
        port,
        ..Service::default()
    };
    let status = if is_healthy { "passing" } else { "critical" }.into();
    let checks = vec![Check {
        id: SERVICE.into(),
        service_id: SERVICE.into(),
        status,
        ..Check::default()
    }];
    Kind::Register(RegisterRequest {
        node: Some(node),
        service: Some(service),
        checks,
        ..RegisterRequest::default()
    })
}

fn uuid(number: u64) -> String {
    format!("{number:08}-0000-4000-8000-000000000000")
}

/// Whether the owner of this session renews it.
fn is_renewed(id: &str) -> bool {
    id.as_bytes()[7].is_multiple_of(2)
}

fn begin(number: u64) -> Kind {
    let ttl_ms = SESSION_TTL.as_millis() as u64;
    let lock_delay_ms = LOCK_DELAY.as_millis() as u64;
    let session = Session {
        id: uuid(number),
        node: "alpha".into(),
        ttl_ms,
        lock_delay_ms,
        ..Session::default()
    };
    Kind::SessionCreate(session)
}

impl Datacenter {
    /// A server that leads or believes so, which clients use; a random one of several.
    pub(super) fn leader(&mut self) -> Option<usize> {
        let leads = |at: &usize| {
            self.hosts[*at]
                .server
                .as_ref()
                .is_some_and(|server| server.raft.leads())
        };
        let leaders: Vec<usize> = (0..SERVER_COUNT)
            .filter(|at| self.runs(*at))
            .filter(leads)
            .collect();
        (!leaders.is_empty()).then(|| leaders[self.rng.random_range(0..leaders.len())])
    }

    /// Starts a linearizable read.
    pub(super) fn begin_read(&mut self, at: usize, what: ReadKind) {
        self.request_count += 1;
        let now = self.now;
        let number = self.request_count;
        let gone = self.gone.len();
        let Some(server) = &mut self.hosts[at].server else {
            return;
        };
        if server.raft.read(now, number) {
            server.reads.insert(
                number,
                Read {
                    began: now,
                    gone,
                    what,
                },
            );
        }
    }

    /// The leader ends expired sessions.
    pub(super) fn expire_sessions(&mut self, at: usize) {
        let start = self.start;
        let now = self.now;
        let Some(server) = &mut self.hosts[at].server else {
            return;
        };
        let expiry_term = server.raft.is_ready().then(|| server.raft.term());
        if expiry_term != server.expiry_term {
            server.expiry_term = expiry_term;
            let sessions = server.store.state().sessions(None).0;
            match expiry_term {
                Some(_) => server.expiry.lead(
                    start + now,
                    sessions.iter().map(|it| (it.id.clone(), it.ttl_ms)),
                ),
                None => server.expiry.follow(),
            }
        }
        let due = server.expiry.due(start + now, MAX_SESSIONS);
        for id in due {
            let end = Command {
                call: None,
                command: Some(Kind::SessionDestroy(DestroyRequest { id: id.clone() })),
            };
            self.write(at, end);
            // The owner renews it at the last moment.
            self.begin_read(at, ReadKind::Renewal(id));
        }
        self.drive_raft(at);
    }

    /// A client's write, requested at `began`, is acknowledged.
    pub(super) fn on_write_acknowledged(
        &mut self,
        at: usize,
        key: String,
        began: Duration,
        outcome: &Outcome,
    ) {
        let index = outcome.index;
        if key == LOCK_KEY {
            // The lock is taken, or the session has ended: a valid response as well.
            return self.detail(format_args!(
                "server {at} says of the lock at {index}: {}",
                outcome.done
            ));
        }
        assert!(
            outcome.error.is_empty(),
            "{}: {key} was refused: {}",
            self.name,
            outcome.error
        );

        self.detail(format_args!("server {at} wrote {key} at {index}"));
        self.record_index(&key, index);
        self.served |= self
            .healed
            .is_some_and(|first| key == format!("once/{first}"));
        let number = |prefix| {
            key.strip_prefix(prefix)
                .and_then(|number: &str| number.parse::<u64>().ok())
        };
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

    fn record_index(&mut self, key: &str, index: u64) {
        match self.known.get_mut(key) {
            Some(known) => *known = index.max(*known),
            None => drop(self.known.insert(key.to_owned(), index)),
        }
        let newest = self.acknowledged.last().map_or(0, |(_, newest)| *newest);
        self.acknowledged.push((self.now, index.max(newest)));
    }

    /// A client sends a request.
    pub(super) fn send_request(&mut self) {
        let any = self.rng.random_range(0..SERVER_COUNT);
        self.check_token_expiry(any);
        let Some(at) = self.leader() else { return };
        let chosen = KEYS[self.rng.random_range(0..KEYS.len())].to_owned();
        let reads = self.rng.random_bool(0.4);
        let once = self.rng.random_bool(0.2);
        let registers = self.rng.random_bool(0.5);
        let makes = self.name == PRIMARY && self.rng.random_bool(0.3);

        // After the last fault, a write that can be told from others, until one is acknowledged.
        let expected = self.healed.filter(|_| !self.served);
        if reads && expected.is_none() {
            let what = if once && registers && !self.sessions.is_empty() {
                let one = self.rng.random_range(0..self.sessions.len());
                self.sessions.keys().nth(one).cloned().map(ReadKind::Lock)
            } else {
                // Every second session is abandoned by its owner.
                self.sessions
                    .keys()
                    .find(|id| once && is_renewed(id))
                    .cloned()
                    .map(ReadKind::Renewal)
            };
            let known = self.known.get(&chosen).copied().unwrap_or_default();
            self.begin_read(at, what.unwrap_or(ReadKind::Key(chosen, known)));
        } else {
            self.request_count += 1;
            let number = self.request_count;
            let oldest = if self.tokens.len() > MAX_TOKENS {
                Some(self.tokens.remove(0))
            } else {
                None
            };
            let name = match expected {
                Some(first) => format!("once/{first}"),
                None if once => format!("once/{number}"),
                None if registers && makes => NEW_TOKEN_KEY.to_owned(),
                None if registers => SERVICE.to_owned(),
                None => chosen,
            };
            let begins = self.sessions.len() < MAX_SESSIONS && !self.registered.is_empty();
            let (name, command) = match oldest {
                Some(token) if expected.is_none() => {
                    (format!("gone/{token}"), tokens::revoke(token))
                }
                _ if name == SERVICE && begins => {
                    (format!("session/{}", uuid(number)), begin(number))
                }
                _ if name == SERVICE => (name, register(number, self.failing_until <= self.now)),
                _ if name == NEW_TOKEN_KEY => (
                    format!("made/{number}"),
                    tokens::make(number, self.wall_ms(at)),
                ),
                _ => (name.clone(), set(&name, number)),
            };
            self.propose(at, name, command);
        }
        self.drive_raft(at);
    }

    /// Proposes a write, whose acknowledgement carries this name.
    pub(super) fn propose(&mut self, at: usize, name: String, command: Kind) {
        let command = Command {
            call: None,
            command: Some(command),
        };
        if let Some((term, index)) = self.write(at, command)
            && let Some(server) = &mut self.hosts[at].server
        {
            server.writes.insert(index, (term, name, self.now));
        }
    }

    /// An expired token never becomes valid again at the same server, whatever its clock does.
    fn check_token_expiry(&mut self, at: usize) {
        if self.tokens.is_empty() || !self.runs(at) {
            return;
        }
        let wall_ms = self.wall_ms(at);
        let Some(server) = &mut self.hosts[at].server else {
            return;
        };
        let state = server.store.state();
        server
            .clock
            .observe(wall_ms, self.start + self.now, state.index());
        for token in self
            .tokens
            .iter()
            .filter(|token| tokens::opens(&state, **token))
        {
            if tokens::is_valid(&state, *token, &server.clock) {
                let was_over = server.expired.contains(token);
                assert!(
                    !was_over,
                    "{}: server {at} lets in who shows token {token}, whose time was over",
                    self.name
                );
            } else {
                server.expired.insert(*token);
            }
        }
    }

    /// Completes a read and asserts that it is no older than what was acknowledged before it began.
    pub(super) fn read(&mut self, at: usize, number: u64) {
        let Some(server) = &mut self.hosts[at].server else {
            return;
        };
        let Some(Read { began, gone, what }) = server.reads.remove(&number) else {
            return;
        };
        let state = server.store.state();
        let opens = self.gone[..gone]
            .iter()
            .rev()
            .take(MAX_TOKENS)
            .find(|token| tokens::opens(&state, **token));
        assert_eq!(
            opens, None,
            "{}: server {at} lets in who shows a token that was deleted before",
            self.name
        );
        let (key, known) = match what {
            ReadKind::Key(key, known) => (key, known),
            ReadKind::Renewal(id) => {
                let lives = server.expiry.renew(self.start + self.now, &id) != Renewal::Ending;
                if let Some(renewed) = self
                    .sessions
                    .get_mut(&id)
                    .filter(|_| lives && state.session(&id).0.is_some())
                {
                    *renewed = began.max(*renewed);
                }
                return;
            }
            ReadKind::Lock(id) => return self.use_lock(at, &id),
            ReadKind::Tokens(token_request) => {
                let list = tokens::list(&state, &format!("dc{}", token_request.datacenter));
                return self.lists.push((token_request, list));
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
        self.record_index(&key, index);
    }

    /// The owner of this session has read the lock: it acquires a free one, and sometimes releases
    /// its own.
    fn use_lock(&mut self, at: usize, id: &str) {
        let start = self.start;
        let now = self.now;
        let Some(server) = &self.hosts[at].server else {
            return;
        };
        let entry = server.store.state().kv_get(LOCK_KEY).0;
        let holder = entry.as_ref().map_or("", |entry| entry.session.as_str());
        let verb = match holder {
            "" => Verb::Lock,
            holder if holder == id && self.rng.random_bool(0.2) => Verb::Unlock,
            _ => return,
        };

        if verb == Verb::Lock {
            // The service checks the delay before it writes.
            let is_delayed = server.expiry.is_delayed(start + now, LOCK_KEY);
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

        let request = ApplyRequest {
            verb: verb.into(),
            key: LOCK_KEY.to_owned(),
            session: id.to_owned(),
            ..ApplyRequest::default()
        };
        self.propose(at, LOCK_KEY.to_owned(), Kind::Kv(request));
    }
}
