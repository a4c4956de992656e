//! State shared by all DNS workers. Also answers queries over streams: TCP, TLS, HTTPS or QUIC.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwap;
use causeway_agent::resolver::runtime::Resolver;
use causeway_agent::views::Views;
use causeway_proto::trace::Trace;
use causeway_util::clock::millis;
use hickory_net::xfer::Protocol;
use hickory_proto::op::ResponseCode;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::sync::Semaphore;
use tracing::Instrument;

use super::metrics::DnsMetrics;
use super::request::{self, Handler, ParsedQuery};
use crate::lookup::answer::{QueryContext, Setup};
use crate::lookup::resolve;
use crate::message::packet;
use crate::message::packet::Packet;
use crate::message::reply::{MAX_UDP, Reply};
use crate::response_limit::ResponseLimiter;

/// Sources of time and randomness.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    /// Monotonic time.
    pub now: fn() -> Instant,
    /// Wall-clock time.
    pub unix: fn() -> SystemTime,
    /// An unpredictable random number.
    pub random: fn() -> u64,
}

impl Clock {
    /// Seconds since 1970.
    pub fn seconds(&self) -> u64 {
        (self.unix)()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |d| d.as_secs())
    }
}

/// State shared by all DNS workers.
#[derive(Debug)]
pub struct Shared {
    /// Views of the catalog.
    pub views: Views,
    /// Applies the rules to service names; `None`: no rules and no failover.
    pub resolver: Option<Resolver>,
    pub setup: ArcSwap<Setup>,
    /// Limits the number of waiting queries.
    pub waiting: Arc<Semaphore>,
    /// Sources of time and randomness.
    pub clock: Clock,
    pub metrics: DnsMetrics,
    /// Response rate limiting over UDP.
    pub limiter: ResponseLimiter,
    /// Origin of the limiter's time.
    pub began: Instant,
}

/// Response to a query over a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    pub message: Vec<u8>,
    /// Time to live in seconds: the minimum among its records.
    pub ttl: u32,
}

/// A query over a stream that must wait.
#[derive(Debug)]
pub struct StreamQuery {
    parsed: ParsedQuery,
    setup: Arc<Setup>,
}

/// First result of a message over a stream.
#[derive(Debug)]
pub enum StreamOutcome {
    /// The message gets no response.
    Ignored,
    Answered(Answer),
    /// The query must wait: call [`Shared::finish`].
    Waits(Box<StreamQuery>),
}

impl Shared {
    /// Resolves a question that must wait, under a new trace that all its calls carry.
    pub async fn resolve(&self, setup: &Setup, context: &QueryContext, deadline: Instant) -> Reply {
        let random = self.clock.random;
        let began = (self.clock.now)();
        let trace = Trace::new(
            (u128::from(random()) << 64) | u128::from(random()),
            random(),
        );
        let id = trace.id();
        let own = trace.span();
        let span = tracing::debug_span!("dns", trace = %id, span = %own, name = %context.owner, kind = %context.qtype);

        let views = self.views.with_trace(trace);
        let tcp = context.udp.is_none();
        let work = resolve::resolve(
            setup,
            &views,
            self.resolver.as_ref(),
            context,
            tcp,
            deadline,
            self.clock.now,
        )
        .instrument(span.clone());
        let late = || Reply::empty(ResponseCode::ServFail);
        let reply = tokio::time::timeout_at(deadline.into(), work)
            .await
            .unwrap_or_else(|_| late());

        let elapsed = (self.clock.now)().saturating_duration_since(began);
        self.metrics.waited(elapsed);
        let ms = millis(elapsed);
        span.in_scope(|| tracing::debug!(ms, code = %reply.code, answers = reply.answers.len(), "DNS query answered"));
        reply
    }

    /// Timeout of a query: the configured one, or the sum of the recursors' timeouts if that is
    /// longer, up to 10 s.
    pub fn query_timeout(&self, setup: &Setup) -> Duration {
        let recursors = u32::try_from(setup.config.recursors.len()).unwrap_or(u32::MAX);
        let recursion = setup.config.recursor_timeout.saturating_mul(recursors);
        recursion
            .min(Duration::from_secs(10))
            .max(setup.config.query_timeout)
    }

    /// Answers a message over a stream; `None`: it gets no response.
    pub async fn over_stream(
        &self,
        bytes: &[u8],
        client: SocketAddr,
        protocol: Protocol,
    ) -> Option<Answer> {
        match self.begin(bytes, client, protocol) {
            StreamOutcome::Ignored => None,
            StreamOutcome::Answered(answer) => Some(answer),
            StreamOutcome::Waits(query) => self.finish(*query).await,
        }
    }

    /// Handles a message over a stream, and answers it if that needs no waiting.
    pub fn begin(&self, bytes: &[u8], client: SocketAddr, protocol: Protocol) -> StreamOutcome {
        if matches!(packet::read(bytes), Packet::Ignore) {
            return StreamOutcome::Ignored;
        }

        let setup = self.setup.load_full();
        let handler = Handler {
            setup: &setup,
            views: &self.views,
            resolver: self.resolver.as_ref(),
            now: (self.clock.now)(),
            unix: self.clock.seconds(),
            max_udp_bytes: MAX_UDP,
            first_instance: None,
        };
        let mut rng = SmallRng::seed_from_u64((self.clock.random)());
        let request = request::parse(bytes, client, protocol);

        let answer = match request.and_then(|request| handler.handle(&request, &mut rng)) {
            Ok((parsed, None)) => {
                return StreamOutcome::Waits(Box::new(StreamQuery { parsed, setup }));
            }
            Ok((parsed, Some(ready))) => {
                self.answered(&StreamQuery { parsed, setup }, &ready.reply)
            }
            Err(code) => {
                self.metrics.answered(&[(code.low(), 1)]);
                packet::bare(bytes, code.low()).map(|header| Answer {
                    message: header.to_vec(),
                    ttl: 0,
                })
            }
        };
        answer.map_or(StreamOutcome::Ignored, StreamOutcome::Answered)
    }

    /// Answers a query that must wait.
    pub async fn finish(&self, query: StreamQuery) -> Option<Answer> {
        let reply = match self.waiting.try_acquire() {
            Err(_) => Reply::empty(ResponseCode::ServFail),
            Ok(_permit) => {
                let deadline = (self.clock.now)() + self.query_timeout(&query.setup);
                self.resolve(&query.setup, &query.parsed.context, deadline)
                    .await
            }
        };
        self.answered(&query, &reply)
    }

    fn answered(&self, query: &StreamQuery, reply: &Reply) -> Option<Answer> {
        self.metrics.answered(&[(reply.code.low(), 1)]);
        let message = query.parsed.encode(&query.setup, reply)?;
        Some(Answer {
            message,
            ttl: reply.ttl(),
        })
    }
}
