//! A DNS worker: packets in, responses out, from its cache if possible.

use std::sync::Arc;
use std::time::Instant;

use causeway_agent::failover::Failover;
use causeway_agent::views::Views;
use hickory_proto::op::{Message, OpCode, Query, ResponseCode};
use hickory_proto::rr::DNSClass;
use hickory_proto::rr::rdata::opt::{EdnsCode, EdnsOption};
use rand::rngs::SmallRng;

use super::cache::AnswerCache;
use crate::lookup::answer::{QueryContext, Setup};
use crate::lookup::recursor::Dnssec;
use crate::lookup::resolve;
use crate::message::packet;
use crate::message::packet::{MAX_KEY, Packet};
use crate::message::reply::{ClientEdns, MAX_UDP, Reply, RequestHeader};
use crate::response_limit::{Admission, ClientLimit, LimitReason};

/// Flag in cache keys: the response is for clients on this machine.
const LOCAL: u8 = 4;

/// Result of a packet.
#[derive(Debug)]
pub enum Outcome {
    /// The response is in [`Worker::answer`].
    Answered,
    /// The query must wait.
    Wait(Box<PendingQuery>),
    /// The response in [`Worker::answer`] is truncated, so that the client retries over TCP.
    Limited(LimitReason),
    /// The packet gets no response.
    Ignored,
}

/// A query that must wait.
#[derive(Debug, Clone)]
pub struct PendingQuery {
    /// Header of the query.
    pub head: RequestHeader,
    /// Question of the query.
    pub query: Query,
    /// Input for the lookup.
    pub ask: QueryContext,
}

impl PendingQuery {
    /// Limits the response to `most` bytes.
    fn within(mut self, most: u16) -> Self {
        if let Some(edns) = self.head.edns.as_mut().filter(|edns| edns.payload > most) {
            edns.payload = most;
            self.ask.udp = Some(self.head.most_udp());
        }
        self
    }

    /// Encodes the response.
    pub fn encode(&self, setup: &Setup, reply: &Reply) -> Option<Vec<u8>> {
        reply.encode(&self.head, Some(&self.query), setup.style(), self.head.most_udp()).ok()
    }
}

/// A DNS worker.
pub struct Worker {
    views: Views,
    failover: Option<Failover>,
    setup: Arc<Setup>,
    cache: AnswerCache,
    rng: SmallRng,
    answer: Vec<u8>,
    /// Whether the current packet is from a client on this machine.
    local: bool,
    /// Number of responses from the cache.
    pub hits: u64,
}

impl Worker {
    /// Creates a worker with an empty cache.
    pub fn new(views: Views, setup: Arc<Setup>, rng: SmallRng) -> Self {
        Self::failing_over(views, None, setup, rng)
    }

    /// Creates a worker that also answers from other datacenters, as failover decides.
    pub fn failing_over(views: Views, failover: Option<Failover>, setup: Arc<Setup>, rng: SmallRng) -> Self {
        Self {
            views,
            failover,
            setup,
            cache: AnswerCache::default(),
            rng,
            answer: Vec::with_capacity(4096),
            hits: 0,
            local: false,
        }
    }

    /// The response to the last packet.
    pub fn answer(&self) -> &[u8] {
        &self.answer
    }

    /// Handles a packet from an untrusted source, as the limiter decided.
    pub fn admit(
        &mut self,
        entry: Admission,
        client_limit: &ClientLimit,
        bytes: &[u8],
        now: Instant,
        unix: u64,
    ) -> Outcome {
        match entry {
            Admission::Answer(most) => self.take_within(bytes, now, unix, most),
            Admission::Truncate(reason) => {
                client_limit.truncate(bytes, &mut self.answer);
                Outcome::Limited(reason)
            }
            Admission::Malformed => self.bare(bytes, ResponseCode::FormErr),
            Admission::Drop => Outcome::Ignored,
        }
    }

    /// Applies the client's limits to the response. Returns the reason if it is truncated now.
    pub fn limit(&mut self, client_limit: &ClientLimit, bytes: &[u8]) -> Option<LimitReason> {
        client_limit.apply(bytes, &mut self.answer)
    }

    /// Applies a new configuration, which empties the cache.
    pub fn reload(&mut self, setup: &Arc<Setup>) {
        if !Arc::ptr_eq(&self.setup, setup) {
            self.setup = setup.clone();
            self.cache.clear();
        }
    }

    /// Handles a packet. `unix`: Unix time in seconds.
    pub fn take(&mut self, bytes: &[u8], now: Instant, unix: u64) -> Outcome {
        self.take_within(bytes, now, unix, MAX_UDP)
    }

    /// Sets whether the next packets are from clients on this machine, which can use virtual addresses.
    pub fn set_local_clients(&mut self, local: bool) {
        self.local = local;
    }

    fn parse_query(&self, bytes: &[u8], unix: u64, most: u16) -> Option<PendingQuery> {
        let mut waiting = parse_query(bytes, unix)?.within(most);
        waiting.ask.local = self.local;
        Some(waiting)
    }

    /// Handles a packet with a response of at most `most` bytes (at least 512), regardless of the client's limit.
    fn take_within(&mut self, bytes: &[u8], now: Instant, unix: u64, most: u16) -> Outcome {
        let mut key = [0; MAX_KEY];
        let mut plain = match packet::read(bytes) {
            Packet::Ignore => return Outcome::Ignored,
            Packet::Other => return self.take_other(bytes, now, unix, most),
            Packet::FastQuery(plain) => plain,
        };
        // Before the key is built, so that queries with the same limit share an entry.
        plain.edns = plain.edns.map(|(size, dnssec_ok)| (size.min(most), dnssec_ok));
        let len = packet::key(&plain, &mut key);
        if let Some(flags) = len.checked_sub(1).and_then(|last| key.get_mut(last)).filter(|_| self.local) {
            *flags |= LOCAL;
        }
        let key = key.get(..len).unwrap_or_default();
        let first = match self.cache.serve(key, &plain, now, &mut self.answer) {
            Ok(()) => {
                self.hits += 1;
                return Outcome::Answered;
            }
            Err(orders) => orders,
        };
        let Some(waiting) = self.parse_query(bytes, unix, most) else {
            return self.take_other(bytes, now, unix, most);
        };
        let setup = self.setup.clone();
        let failover = self.failover.as_ref();
        let Some(ready) = resolve::cached(&setup, &self.views, failover, &waiting.ask, now, Some(first), &mut self.rng)
        else {
            return Outcome::Wait(Box::new(waiting));
        };
        let Some(message) = waiting.encode(&setup, &ready.reply) else {
            return self.bare(bytes, ResponseCode::ServFail);
        };
        self.answer.clear();
        self.answer.extend_from_slice(&message);
        if let Some(source) = ready.source {
            self.cache.insert(key, &plain, &ready.reply, source, message, setup.style().compress);
        }
        Outcome::Answered
    }

    /// Handles packets that are not ordinary queries with the full parser.
    fn take_other(&mut self, bytes: &[u8], now: Instant, unix: u64, most: u16) -> Outcome {
        match self.parse_query(bytes, unix, most) {
            Some(waiting) => {
                if let Some(code) = early_error(&waiting.head, &waiting.query) {
                    return self.refuse(&waiting, code);
                }
                let setup = self.setup.clone();
                let failover = self.failover.as_ref();
                match resolve::cached(&setup, &self.views, failover, &waiting.ask, now, None, &mut self.rng) {
                    None => Outcome::Wait(Box::new(waiting)),
                    Some(ready) => match waiting.encode(&setup, &ready.reply) {
                        Some(message) => {
                            self.answer = message;
                            Outcome::Answered
                        }
                        None => self.bare(bytes, ResponseCode::ServFail),
                    },
                }
            }
            None => self.bare(bytes, parse_error(bytes)),
        }
    }

    /// Refuses a query because too many are waiting.
    pub fn shed(&mut self, waiting: &PendingQuery) -> Outcome {
        self.refuse(waiting, ResponseCode::ServFail)
    }

    fn refuse(&mut self, waiting: &PendingQuery, code: ResponseCode) -> Outcome {
        let reply = Reply { authoritative: code == ResponseCode::ServFail, ..Reply::empty(code) };
        match waiting.encode(&self.setup, &reply) {
            Some(message) => {
                self.answer = message;
                Outcome::Answered
            }
            None => Outcome::Ignored,
        }
    }

    fn bare(&mut self, bytes: &[u8], code: ResponseCode) -> Outcome {
        let Some(answer) = packet::bare(bytes, code.low()) else { return Outcome::Ignored };
        self.answer.clear();
        self.answer.extend_from_slice(&answer);
        Outcome::Answered
    }
}

/// The error for a query that is refused regardless of its name.
pub fn early_error(head: &RequestHeader, query: &Query) -> Option<ResponseCode> {
    if head.op_code != OpCode::Query {
        return Some(ResponseCode::NotImp);
    }
    if head.edns.as_ref().is_some_and(|e| e.version != 0) {
        return Some(ResponseCode::BADVERS);
    }
    if !matches!(query.query_class(), DNSClass::IN | DNSClass::ANY) {
        return Some(ResponseCode::Refused);
    }
    None
}

/// The error for a message that [`parse_query`] cannot parse. Other opcodes have their own formats.
pub(crate) fn parse_error(bytes: &[u8]) -> ResponseCode {
    if bytes.get(2).is_some_and(|b| b & 0x78 != 0) { ResponseCode::NotImp } else { ResponseCode::FormErr }
}

/// Parses a packet; `None`: it is malformed, or has not exactly one question.
pub(crate) fn parse_query(bytes: &[u8], unix: u64) -> Option<PendingQuery> {
    let message = Message::from_vec(bytes).ok()?;
    let [query] = message.queries.as_slice() else { return None };
    let metadata = &message.metadata;
    let head = RequestHeader {
        id: metadata.id,
        op_code: metadata.op_code,
        recursion_desired: metadata.recursion_desired,
        checking_disabled: metadata.checking_disabled,
        edns: message.edns.as_ref().map(client_edns),
    };
    let ask = QueryContext {
        owner: query.name().clone(),
        qtype: query.query_type(),
        udp: Some(head.most_udp()),
        edns: head.edns.is_some(),
        unix,
        local: false,
        from: head.client(),
        dnssec: Dnssec {
            ok: head.edns.as_ref().is_some_and(|edns| edns.dnssec_ok),
            checking_disabled: metadata.checking_disabled,
            authentic_data: metadata.authentic_data,
        },
    };
    Some(PendingQuery { head, query: query.clone(), ask })
}

/// The client's EDNS options.
pub fn client_edns(edns: &hickory_proto::op::Edns) -> ClientEdns {
    let subnet = match edns.option(EdnsCode::Subnet) {
        Some(EdnsOption::Subnet(subnet)) => Some(*subnet),
        _ => None,
    };
    ClientEdns { payload: edns.max_payload(), version: edns.version(), dnssec_ok: edns.flags().dnssec_ok, subnet }
}
