//! A DNS worker: packets in, responses out, from its cache if possible.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use causeway_agent::resolver::runtime::Resolver;
use causeway_agent::views::Views;
use hickory_net::xfer::Protocol;
use hickory_proto::op::ResponseCode;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::cache::{AnswerCache, CacheMiss};
use super::request::{self, Handler, ParsedQuery};
use crate::lookup::answer::Setup;
use crate::message::packet;
use crate::message::packet::{MAX_KEY_BYTES, Packet};
use crate::message::reply::{MAX_UDP, Reply};
use crate::response_limit::{Admission, ClientLimit, LimitReason};

/// Flag in cache keys: the response is for clients on this machine.
const LOCAL_CLIENT_FLAG: u8 = 4;

/// Result of a packet.
#[derive(Debug)]
pub enum Outcome {
    /// The response is in [`Worker::answer`].
    Answered,
    Wait(Box<ParsedQuery>),
    /// The response in [`Worker::answer`] is truncated, so that the client retries over TCP.
    Limited(LimitReason),
    /// The packet gets no response.
    Ignored,
}

pub struct Worker {
    views: Views,
    resolver: Option<Resolver>,
    setup: Arc<Setup>,
    cache: AnswerCache,
    rng: SmallRng,
    answer: Vec<u8>,
    /// Number of responses from the cache.
    pub hits: u64,
}

impl Worker {
    /// Creates a worker with an empty cache.
    pub fn new(views: Views, setup: Arc<Setup>, rng: SmallRng) -> Self {
        Self::failing_over(views, None, setup, rng)
    }

    /// Creates a worker that also answers from other datacenters, as the resolver decides.
    pub fn failing_over(
        views: Views,
        resolver: Option<Resolver>,
        setup: Arc<Setup>,
        rng: SmallRng,
    ) -> Self {
        Self {
            views,
            resolver,
            setup,
            cache: AnswerCache::default(),
            rng,
            answer: Vec::with_capacity(4096),
            hits: 0,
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
        client: SocketAddr,
        now: Instant,
        unix: u64,
    ) -> Outcome {
        match entry {
            Admission::Answer(max_bytes) => self.handle_within(bytes, client, now, unix, max_bytes),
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
    pub fn take(&mut self, bytes: &[u8], client: SocketAddr, now: Instant, unix: u64) -> Outcome {
        self.handle_within(bytes, client, now, unix, MAX_UDP)
    }

    /// Handles a packet with a response of at most `max_bytes` bytes (at least 512), regardless of
    /// the client's limit.
    fn handle_within(
        &mut self,
        bytes: &[u8],
        client: SocketAddr,
        now: Instant,
        unix: u64,
        max_bytes: u16,
    ) -> Outcome {
        let mut fast = match packet::read(bytes) {
            Packet::Ignore => return Outcome::Ignored,
            Packet::Other => {
                return self.handle_uncached(bytes, client, now, unix, max_bytes, None);
            }
            // Its answers depend on its network, which the key of the cache does not have.
            Packet::FastQuery(_) if request::has_listener(&self.setup, client) => {
                return self.handle_uncached(bytes, client, now, unix, max_bytes, None);
            }
            Packet::FastQuery(fast) => fast,
        };

        // The size is limited before the key is built, so that queries with the same limit share an
        // entry.
        fast.edns = fast
            .edns
            .map(|(size, dnssec_ok)| (size.min(max_bytes), dnssec_ok));
        let mut key = [0; MAX_KEY_BYTES];
        let len = packet::key(&fast, &mut key);
        let key = &mut key[..len];
        if let Some(flags) = key
            .last_mut()
            .filter(|_| request::uses_virtual_addresses(&self.setup, client))
        {
            *flags |= LOCAL_CLIENT_FLAG;
        }

        match self.cache.serve(key, &fast, now, &mut self.answer) {
            Ok(()) => {
                self.hits += 1;
                Outcome::Answered
            }
            Err(first) => {
                let miss = CacheMiss {
                    key,
                    query: &fast,
                    first: first.unwrap_or_else(|| self.rng.random_range(0..usize::MAX)),
                };
                self.handle_uncached(bytes, client, now, unix, max_bytes, Some(miss))
            }
        }
    }

    /// Handles a packet that the cache cannot answer. `miss` is `None` if its response is never
    /// cached.
    fn handle_uncached(
        &mut self,
        bytes: &[u8],
        client: SocketAddr,
        now: Instant,
        unix: u64,
        max_udp_bytes: u16,
        miss: Option<CacheMiss<'_>>,
    ) -> Outcome {
        let handler = Handler {
            setup: &self.setup,
            views: &self.views,
            resolver: self.resolver.as_ref(),
            now,
            unix,
            max_udp_bytes,
            first_instance: miss.as_ref().map(|miss| miss.first),
        };
        let request = request::parse(bytes, client, Protocol::Udp);
        let (parsed, ready) =
            match request.and_then(|request| handler.handle(&request, &mut self.rng)) {
                Ok((parsed, Some(ready))) => (parsed, ready),
                Ok((parsed, None)) => return Outcome::Wait(Box::new(parsed)),
                Err(code) => return self.bare(bytes, code),
            };

        let Some(message) = parsed.encode(&self.setup, &ready.reply) else {
            return self.bare(bytes, ResponseCode::ServFail);
        };
        self.answer.clear();
        self.answer.extend_from_slice(&message);

        if let (Some(miss), Some(source)) = (miss, ready.source) {
            self.cache.insert(
                miss,
                &ready.reply,
                source,
                message,
                self.setup.style().compress,
            );
        }
        Outcome::Answered
    }

    /// Refuses a query because too many are waiting.
    pub fn shed(&mut self, waiting: &ParsedQuery) -> Outcome {
        match waiting.encode(&self.setup, &Reply::empty(ResponseCode::ServFail)) {
            Some(message) => {
                self.answer = message;
                Outcome::Answered
            }
            None => Outcome::Ignored,
        }
    }

    fn bare(&mut self, bytes: &[u8], code: ResponseCode) -> Outcome {
        let Some(answer) = packet::bare(bytes, code.low()) else {
            return Outcome::Ignored;
        };
        self.answer.clear();
        self.answer.extend_from_slice(&answer);
        Outcome::Answered
    }
}
