//! Fuzz target of DNS: every query gets a valid response within the client's size limit.
#![allow(clippy::disallowed_methods, reason = "a test's clock and tasks")]

use std::cell::RefCell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_agent::views::fake::{Fake, check, instance};
use causeway_agent::views::{Limits, Views};
use hickory_net::xfer::Protocol;
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio_util::sync::CancellationToken;

use super::config::Config;
use super::lookup::answer::Setup;
use super::lookup::{answer, recursor};
use super::message::packet;
use super::message::packet::Packet;
use super::message::reply::MAX_UDP;
use super::response_limit;
use super::response_limit::ResponseLimiter;
use super::server::request::{self, Handler, ParsedQuery, early_error};
use super::server::worker::{Outcome, Worker};
use crate::TEST_CLIENT;

/// Unix time in seconds.
const UNIX: u64 = 1_700_000_000;

/// A worker with complete views that do not change.
struct Stage {
    worker: Worker,
    setup: Arc<Setup>,
    views: Views,
    now: Instant,
    /// Runs the views.
    _runtime: tokio::runtime::Runtime,
}

fn question(name: &str, qtype: RecordType) -> Message {
    let mut message = Message::new(7, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(
        Name::from_ascii(name).unwrap_or_default(),
        qtype,
    ));
    message
}

impl Stage {
    fn new() -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let fake = Fake::new();
        for i in 0..40 {
            let mut one = instance(&format!("n{i}"), &format!("10.0.0.{i}"), "w", "web", 80);
            one.checks = vec![check(["passing", "warning", "critical"][i % 3])];
            fake.put("dc1", one);
        }
        fake.put("dc1", instance("s1", "10.0.9.1", "consul", "consul", 8300));
        fake.put("dc1", instance("s2", "fd00::1", "consul", "consul", 8300));
        fake.put("dc1", instance("h2", "n7.node.consul", "own", "own", 1));
        let setup = Arc::new(
            Setup::new(Config {
                enable_truncate: true,
                ..Config::default()
            })
            .unwrap(),
        );
        let guard = runtime.enter();
        let views = Views::start(
            fake.channel(),
            "dc1".into(),
            Limits::default(),
            CancellationToken::new(),
        );
        drop(guard);
        runtime.block_on(async {
            let deadline = Instant::now() + Duration::from_secs(30);
            for name in ["web", "consul", "own"] {
                views.service(None, name, deadline).await.unwrap();
            }
            views.node(None, "n7", deadline).await.unwrap();
        });
        let worker = Worker::new(
            views.clone(),
            Arc::clone(&setup),
            SmallRng::seed_from_u64(7),
        );
        Self {
            worker,
            setup,
            views,
            now: Instant::now(),
            _runtime: runtime,
        }
    }

    /// Parses a packet as the worker does. Exactly the well-formed messages with one question are
    /// accepted.
    fn parse_query(&self, data: &[u8]) -> Option<ParsedQuery> {
        let handler = Handler {
            setup: &self.setup,
            views: &self.views,
            resolver: None,
            now: self.now,
            unix: UNIX,
            max_udp_bytes: MAX_UDP,
            first_instance: None,
        };
        let request = request::parse(data, TEST_CLIENT, Protocol::Udp).ok();
        let parsed = request.and_then(|request| handler.read_query(&request));
        assert_eq!(
            parsed.is_some(),
            Message::from_vec(data).is_ok_and(|message| message.queries.len() == 1)
        );
        parsed
    }
}

thread_local! {
    static STAGE: RefCell<Stage> = RefCell::new(Stage::new());
}

/// Handles data as a packet from a client, and as a recursor's response.
pub fn packet(data: &[u8]) {
    STAGE.with_borrow_mut(|stage| {
        agree(stage, data);
        // The second response comes from the cache.
        for _ in 0..2 {
            check_response(stage, data);
        }
        foreign(stage, data);
    });
    let request = question("example.com.", RecordType::A);
    if let recursor::RecursorReply::Take(message) = recursor::classify(data, &request, false) {
        assert_eq!(message.metadata.id, request.metadata.id);
    }
}

/// If the fast path accepts a packet, the full parser must agree with it.
fn agree(stage: &Stage, data: &[u8]) {
    let (Packet::FastQuery(fast), Some(full)) = (packet::read(data), stage.parse_query(data))
    else {
        return;
    };
    assert_eq!(fast.id, full.header.id);
    assert_eq!(fast.recursion_desired, full.header.recursion_desired);
    assert_eq!(fast.checking_disabled, full.header.checking_disabled);
    assert_eq!(fast.qtype, u16::from(full.context.qtype));
    assert_eq!(
        fast.edns.map(|(_, dnssec)| dnssec),
        full.header.edns.as_ref().map(|e| e.dnssec_ok)
    );
    assert_eq!(
        fast.edns.map(|(size, _)| size.clamp(512, MAX_UDP)),
        full.header.edns.as_ref().map(|e| e.payload.max(512))
    );
    assert!(early_error(&stage.setup, &full).is_none());
    let labels: Vec<u8> = full
        .context
        .owner
        .iter()
        .flat_map(|l| [&[l.len() as u8], l].concat())
        .chain([0])
        .collect();
    assert_eq!(fast.name, labels);
}

fn check_response(stage: &mut Stage, data: &[u8]) {
    let understood = stage.parse_query(data);
    let max_bytes = understood
        .as_ref()
        .map_or(512, |waiting| waiting.header.max_udp_bytes());
    let answer = match stage.worker.take(data, TEST_CLIENT, stage.now, UNIX) {
        Outcome::Ignored => {
            assert!(
                data.len() < 12 || data[2] & 0x80 != 0,
                "a question is not left without an answer"
            );
            return;
        }
        Outcome::Wait(waiting) => {
            let reply = answer::missing(&stage.setup, &waiting.context);
            waiting
                .encode(&stage.setup, &reply)
                .expect("a waiting question can be answered")
        }
        Outcome::Answered => stage.worker.answer().to_vec(),
        Outcome::Limited(reason) => unreachable!("{reason:?}: a trusted source has no bounds"),
    };
    assert!(
        answer.len() <= max_bytes,
        "{} bytes for a client that accepts {max_bytes}",
        answer.len()
    );
    assert_eq!(answer[..2], data[..2], "the id");
    assert!(
        answer[2] & 0x80 != 0,
        "an answer says that it is one, or two servers talk for ever"
    );
    let read = Message::from_vec(&answer).expect("an answer can be read");
    match understood {
        Some(waiting) => assert_eq!(read.queries, [waiting.query], "the question comes back"),
        None => assert_ne!(read.metadata.response_code, ResponseCode::NoError),
    }
}

/// Handles data from an untrusted source: the response must respect the size limits.
fn foreign(stage: &mut Stage, data: &[u8]) {
    let from = TEST_CLIENT.ip();
    let limits = response_limit::Limits {
        rate: 0,
        ..response_limit::Limits::default()
    };
    let (entry, client_limit) =
        ResponseLimiter::new([1, 2, 3, 4]).admit(data, from, Duration::ZERO, UNIX, &limits);
    let answer = match stage
        .worker
        .admit(entry, &client_limit, data, TEST_CLIENT, stage.now, UNIX)
    {
        Outcome::Ignored => return,
        Outcome::Wait(waiting) => {
            let reply = answer::missing(&stage.setup, &waiting.context);
            let mut answer = waiting
                .encode(&stage.setup, &reply)
                .expect("a waiting question can be answered");
            client_limit.apply(data, &mut answer);
            answer
        }
        Outcome::Limited(_) => stage.worker.answer().to_vec(),
        Outcome::Answered => {
            stage.worker.limit(&client_limit, data);
            stage.worker.answer().to_vec()
        }
    };
    assert!(
        answer.len() <= data.len() * 10,
        "{} bytes for {}",
        answer.len(),
        data.len()
    );
    assert!(
        answer.len() <= usize::from(limits.max_size),
        "{} bytes",
        answer.len()
    );
    assert!(
        answer.len() >= 12 && answer[2] & 0x80 != 0,
        "an answer says that it is one"
    );
}

#[cfg(test)]
#[test]
fn corpus() {
    causeway_testkit::corpus::run("dns", 10, packet);
}
