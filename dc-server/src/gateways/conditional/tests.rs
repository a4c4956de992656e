//! Tests of a reader against a source whose responses are measured.

use std::time::Duration;

use causeway_proto::kv::kv_client::KvClient;
use causeway_proto::kv::{Entry, ListReply, ListRequest};
use causeway_proto::member::Members;
use causeway_proto::meta::Meta;
use prost::Message as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::watch;

use super::super::client::client;
use super::*;
use crate::access::acl::resolver::filter::answer;
use crate::access::frame;

#[derive(Clone, Default)]
struct Source {
    reply: ListReply,
    replicas: Arc<Replicas>,
    is_earlier_release: bool,
    refuses: bool,
    /// Whether the last byte of the response is changed.
    corrupts: bool,
    /// Whether the response is lost on its way.
    loses: bool,
    /// The link breaks after this many bytes of a response.
    breaks_after: Option<usize>,
    /// The time that a body takes.
    transfer_time: Duration,
    /// The size of the last response.
    sent_bytes: usize,
}

async fn respond(source: Arc<Mutex<Source>>, request: Request) -> Result<Response, TransportError> {
    let now = source.lock().clone();
    if now.refuses {
        return Ok(Reason::Denied.status("no").into_http());
    }
    let mut response = answer(frame::body(&now.reply));
    if !now.is_earlier_release {
        let headers = request.into_parts().0.headers;
        let shortened = now.replicas.shorten("dc2", &headers, response);
        response = shortened.await.unwrap();
    }

    if now.loses {
        return Ok(Reason::Unreachable.status("lost").into_http());
    }

    let (parts, whole) = response.into_parts();
    let whole = whole.collect().await.unwrap();
    let mut trailers = whole.trailers().cloned();
    let mut bytes = whole.to_bytes().to_vec();
    if now.corrupts {
        *bytes.last_mut().unwrap() ^= 1;
    }
    if let Some(length) = now.breaks_after.filter(|length| *length < bytes.len()) {
        bytes.truncate(length);
        let lost = Reason::Unreachable.status("link lost");
        lost.add_header(trailers.insert(HeaderMap::new())).unwrap();
    }
    source.lock().sent_bytes = bytes.len();
    let body = Full::new(Bytes::from(bytes)).with_trailers(async move {
        tokio::time::sleep(now.transfer_time).await;
        trailers.map(Ok)
    });
    Ok(Response::from_parts(parts, Body::new(body)))
}

struct Reader {
    source: Arc<Mutex<Source>>,
    gateways: Gateways,
}

impl Reader {
    fn new() -> Self {
        let source = Arc::new(Mutex::new(Source::default()));
        let shared = Arc::clone(&source);
        let gateways = Gateways {
            members: watch::Sender::new(Members::default()).subscribe(),
            dial: Arc::new(|_| Channel::closed(Status::unavailable("there is one gateway"))),
            local: Some(Channel::from_fn(move |request| {
                respond(Arc::clone(&shared), request)
            })),
        };
        let gateways = gateways.for_repeated_read();
        Self { source, gateways }
    }

    /// Checks that a read returns the source's data, and returns the number of bytes that were sent.
    async fn read(&self) -> Result<usize, Reason> {
        let meta = Meta {
            is_background: true,
            ..Meta::default()
        };
        let request = ListRequest::default();
        let call = client!(KvClient::list);
        let result = self
            .gateways
            .call(&meta, crate::TEST_TIMEOUT, request, call);
        let reply = result.await.map_err(|s| Reason::from_status(&s))?;
        let source = self.source.lock();
        assert!(*reply.get_ref() == source.reply, "the data differs");
        Ok(source.sent_bytes)
    }
}

fn entry(rng: &mut StdRng) -> Entry {
    Entry {
        key: (0..200).map(|_| rng.random_range('a'..='z')).collect(),
        ..Entry::default()
    }
}

#[tokio::test]
async fn a_reader_always_gets_the_current_data_and_unchanged_data_is_not_sent() {
    let reader = Reader::new();
    let mut rng = StdRng::seed_from_u64(1);
    let entries: Vec<Entry> = (0..60).map(|_| entry(&mut rng)).collect();
    let mut base = None;
    for round in 0..500 {
        let mut now = reader.source.lock().clone();
        now.reply.entries = entries[..[0, 1, 30, 59, 60][rng.random_range(0..5)]].to_vec();
        now.is_earlier_release = rng.random_bool(0.2);
        now.refuses = rng.random_bool(0.2);
        if rng.random_bool(0.1) {
            // Another server has become the leader.
            now.replicas = Arc::default();
        }
        *reader.source.lock() = now.clone();

        let result = reader.read().await;
        if now.refuses {
            assert_eq!(result, Err(Reason::Denied));
            continue;
        }
        let is_same = now.reply.encoded_len() >= MIN_REMEMBERED_BYTES
            && base.replace(now.reply.clone()) == Some(now.reply);
        let is_omitted = result.unwrap() == 0;
        assert_eq!(is_omitted, is_same && !now.is_earlier_release, "{round}");
    }
}

#[tokio::test]
async fn a_change_of_a_long_list_costs_a_few_kilobytes() {
    let reader = Reader::new();
    let mut rng = StdRng::seed_from_u64(1);
    reader.source.lock().reply.entries = (0..1000).map(|_| entry(&mut rng)).collect();
    assert!(reader.read().await.unwrap() > 200_000);

    for round in 0..20 {
        if round % 5 == 4 {
            // A new leader learns the base from a read that finds no change.
            reader.source.lock().replicas = Arc::default();
            assert_eq!(reader.read().await, Ok(0));
        }
        let (at, new) = (rng.random_range(0..900), entry(&mut rng));
        match round % 3 {
            0 => reader.source.lock().reply.entries.insert(at, new),
            1 => reader.source.lock().reply.entries[at] = new,
            _ => drop(reader.source.lock().reply.entries.remove(at)),
        }
        if round % 4 == 3 {
            reader.source.lock().loses = true;
            assert_eq!(reader.read().await, Err(Reason::Unreachable));
            reader.source.lock().loses = false;
        }
        let sent = reader.read().await.unwrap();
        assert!(sent < 20_000, "round {round}: {sent} bytes");
    }
}

#[tokio::test]
async fn a_wrong_delta_is_an_error_and_the_next_read_fetches_everything() {
    let reader = Reader::new();
    let mut rng = StdRng::seed_from_u64(1);
    reader.source.lock().reply.entries = (0..100).map(|_| entry(&mut rng)).collect();
    reader.read().await.unwrap();

    reader.source.lock().reply.entries.push(entry(&mut rng));
    reader.source.lock().corrupts = true;
    assert_eq!(reader.read().await, Err(Reason::Internal));
    reader.source.lock().corrupts = false;
    assert!(reader.read().await.unwrap() > 20_000);
}

#[tokio::test(start_paused = true)]
async fn a_response_that_has_begun_outlasts_the_timeout() {
    let reader = Reader::new();
    reader.source.lock().transfer_time = 10 * crate::TEST_TIMEOUT;
    assert!(reader.read().await.is_ok());
}

#[tokio::test]
async fn a_broken_response_is_continued_by_any_server_unless_its_start_has_changed() {
    let reader = Reader::new();
    let mut rng = StdRng::seed_from_u64(1);
    reader.source.lock().breaks_after = Some(6000);
    for attempts in [2, 3] {
        reader.source.lock().reply.entries = (0..100).map(|_| entry(&mut rng)).collect();
        for _ in 0..attempts {
            assert_eq!(reader.read().await, Err(Reason::Unreachable));
            reader.source.lock().replicas = Arc::default();
        }
    }
    let whole = frame::body(&reader.source.lock().reply).len();
    assert_eq!(reader.read().await, Ok(whole - 18_000));
}
