mod shortcut;
mod stale_reads;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use causeway_proto::member::{Member, MemberStatus};

use super::*;
use crate::TEST_TIMEOUT;

type Answer =
    Arc<dyn Fn(usize) -> BoxFuture<'static, Result<Response, TransportError>> + Send + Sync>;

/// Servers from 10.0.0.1 on with the given responses. Counts calls.
struct Fakes {
    answers: Vec<Answer>,
    calls: Arc<AtomicUsize>,
}

fn ok() -> Result<Response, TransportError> {
    Ok(Response::new(Body::empty()))
}

fn refusal(reason: Reason) -> Result<Response, TransportError> {
    Ok(reason.status("x").into_http())
}

fn members(n: u8) -> Members {
    let tags = |n: u8| {
        BTreeMap::from([
            ("role", "consul".to_owned()),
            ("dc", "dc1".to_owned()),
            ("port", (8300 + u16::from(n)).to_string()),
        ])
        .into_iter()
        .map(|(k, v)| (k.to_owned(), v))
        .collect()
    };
    let member = |n: u8| Member {
        name: format!("s{n}"),
        addr: SocketAddr::from(([10, 0, 0, n], 8301)),
        tags: tags(n),
        status: MemberStatus::Alive,
    };
    Arc::new((1..=n).map(member).collect())
}

impl Fakes {
    /// All servers share one function, which gets the number of earlier calls.
    fn all(
        answer: impl Fn(usize) -> Result<Response, TransportError> + Send + Sync + 'static,
    ) -> Self {
        let answer = Arc::new(answer);
        Self::slow(move |n| {
            let answer = answer(n);
            Box::pin(async move { answer })
        })
    }

    fn slow(
        answer: impl Fn(usize) -> BoxFuture<'static, Result<Response, TransportError>>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        Self {
            answers: vec![Arc::new(answer)],
            calls: Arc::default(),
        }
    }

    fn servers(&self, n: u8, local: Option<Channel>) -> (Servers, watch::Sender<Members>) {
        let (sender, receiver) = watch::channel(members(n));
        let answer = self.answers[0].clone();
        let calls = self.calls.clone();
        let dial = move |_| {
            let answer = answer.clone();
            let calls = calls.clone();
            Channel::from_fn(move |_| answer(calls.fetch_add(1, Ordering::SeqCst)))
        };
        (
            Servers::with_dial(
                receiver,
                dial,
                "dc1".into(),
                local,
                CancellationToken::new(),
            ),
            sender,
        )
    }

    fn calls(&self) -> usize {
        self.calls.load(Ordering::SeqCst)
    }
}

fn request(path: &str) -> Request {
    let mut request = Request::new(Body::empty());
    *request.uri_mut() = format!("http://x{path}").parse().unwrap();
    request
}

const READ: &str = "/causeway.kv.v1.Kv/Get";
const WRITE: &str = "/causeway.kv.v1.Kv/Apply";

fn reason(answer: Result<Response, TransportError>) -> Option<Reason> {
    tonic::Status::from_header_map(answer.unwrap().headers()).map(|s| Reason::from_status(&s))
}

#[tokio::test]
async fn no_server_known() {
    let fakes = Fakes::all(|_| ok());
    let (servers, _keep) = fakes.servers(0, None);
    let answer = servers.channel().call(request(READ)).await.unwrap();
    let status = tonic::Status::from_header_map(answer.headers()).unwrap();
    assert_eq!(
        (Reason::from_status(&status), status.message()),
        (Reason::NoLeader, "No known Consul servers")
    );
}

#[tokio::test]
async fn reads_go_on_to_another_server_and_stay_there() {
    let fakes = Fakes::all(|n| {
        if n == 0 {
            Err(TransportError::in_flight("reset"))
        } else {
            ok()
        }
    });
    let (servers, _keep) = fakes.servers(3, None);
    let before = servers.addresses();
    assert_eq!(reason(servers.channel().call(request(READ)).await), None);
    assert_eq!(fakes.calls(), 2);
    assert_eq!(servers.addresses()[0], before[1]);
    servers.channel().call(request(READ)).await.unwrap();
    assert_eq!(
        (fakes.calls(), servers.addresses()[0]),
        (3, before[1]),
        "sticks"
    );
}

#[tokio::test]
async fn reads_are_tried_four_times_at_most() {
    let fakes = Fakes::all(|_| Err(TransportError::in_flight("reset")));
    let (servers, _keep) = fakes.servers(7, None);
    assert!(
        servers
            .channel()
            .call(request(READ))
            .await
            .is_err_and(|broken| broken.sent)
    );
    assert_eq!(fakes.calls(), 4);
}

/// A caller that sees only the last failure must still learn that the call may have been executed.
#[tokio::test]
async fn what_one_try_sent_was_sent() {
    let fakes = Fakes::all(|n| {
        Err(if n == 0 {
            TransportError::in_flight("reset")
        } else {
            TransportError::unsent("refused")
        })
    });
    let (servers, _keep) = fakes.servers(2, None);
    let broken = servers.channel().call(request(READ)).await.unwrap_err();
    assert_eq!(
        (broken.text.as_str(), broken.sent, fakes.calls()),
        ("refused", true, 2)
    );
}

/// A server that refuses the retry of a write knows nothing of the attempt that another one may
/// have executed.
#[tokio::test]
async fn a_refused_retry_leaves_the_outcome_open() {
    for (path, first, leaves_doubt) in [
        (WRITE, TransportError::in_flight("reset"), true),
        (WRITE, TransportError::unsent("connection refused"), false),
        (READ, TransportError::in_flight("reset"), false),
    ] {
        for refused in [Reason::NoLeader, Reason::Draining] {
            let broken = first.clone();
            let fakes = Fakes::all(move |n| {
                if n == 0 {
                    Err(broken.clone())
                } else {
                    refusal(refused)
                }
            });
            let (servers, _keep) = fakes.servers(2, None);
            let expected = if leaves_doubt {
                Reason::OutcomeUnknown
            } else {
                refused
            };
            assert_eq!(
                reason(servers.channel().call(request(path)).await),
                Some(expected),
                "{path} {first} {refused:?}"
            );
        }
    }
}

#[tokio::test]
async fn writes_are_repeated_by_their_name() {
    for (first, calls) in [
        (Err(TransportError::in_flight("reset")), 2),
        (Err(TransportError::unsent("connection refused")), 2),
        (Ok(Reason::Draining), 2),
        (Ok(Reason::Unreachable), 1),
    ] {
        let first_reply = first.clone();
        let shown = format!("{first:?}");
        let fakes = Fakes::all(move |n| match (n, &first_reply) {
            (0, Err(broken)) => Err(broken.clone()),
            (0, Ok(reason)) => refusal(*reason),
            _ => ok(),
        });
        let (servers, _keep) = fakes.servers(3, None);
        let _ = servers.channel().call(request(WRITE)).await;
        assert_eq!(fakes.calls(), calls, "{shown}");
    }
}

#[tokio::test]
async fn the_server_in_this_process_comes_first() {
    let fakes = Fakes::all(|_| ok());
    let (servers, _keep) =
        fakes.servers(3, Some(Channel::closed(Reason::NotFound.status("local"))));
    assert_eq!(
        reason(servers.channel().call(request(READ)).await),
        Some(Reason::NotFound)
    );
    assert_eq!(fakes.calls(), 0);
    let (servers, _keep) =
        fakes.servers(3, Some(Channel::closed(Reason::Draining.status("going"))));
    assert_eq!(reason(servers.channel().call(request(READ)).await), None);
    assert_eq!(fakes.calls(), 1, "it drains, so another is asked");
}

#[tokio::test(start_paused = true)]
async fn a_silent_server_does_not_hold_up_a_read() {
    let fakes = Fakes::slow(|n| {
        Box::pin(async move {
            if n == 0 {
                std::future::pending::<()>().await;
            }
            ok()
        })
    });
    let (servers, _keep) = fakes.servers(3, None);
    let start = Instant::now();
    let before = servers.addresses();
    servers.channel().call(request(READ)).await.unwrap();
    assert_eq!((start.elapsed().as_secs(), fakes.calls()), (2, 2));
    assert_eq!(
        servers.addresses()[0],
        before[1],
        "the silent one is not asked first again"
    );
}

/// The server is stopped or its machine is busy: connections time out one after the other.
#[tokio::test(start_paused = true)]
async fn the_only_server_may_be_silent_for_a_while() {
    let silent_for = |tries: usize| {
        Fakes::slow(move |n| {
            Box::pin(async move {
                if n >= tries {
                    return ok();
                }
                tokio::time::sleep(CONNECT_TIMEOUT).await;
                Err(TransportError::unsent("no answer within 1 s"))
            })
        })
    };
    for path in [READ, WRITE] {
        let fakes = silent_for(3);
        let (servers, _keep) = fakes.servers(1, None);
        assert_eq!(
            (
                reason(servers.channel().call(request(path)).await),
                fakes.calls()
            ),
            (None, 4),
            "{path}"
        );
    }

    let fakes = silent_for(usize::MAX);
    let (servers, _keep) = fakes.servers(1, None);
    assert_eq!(
        reason(servers.channel().call(request(READ)).await),
        Some(Reason::Deadline)
    );
    // A blocking read may watch a lock.
    let mut blocking = request(READ);
    let start = Instant::now();
    meta::Meta {
        min_index: 7,
        ..meta::Meta::default()
    }
    .write(blocking.headers_mut());
    assert!(servers.channel().call(blocking).await.is_err());
    assert!(
        start.elapsed() < 2 * choose::DEFAULT_DEADLINE,
        "{:?}",
        start.elapsed()
    );

    let fakes = Fakes::all(|_| Err(TransportError::unsent("connection refused")));
    let (servers, _keep) = fakes.servers(1, None);
    assert!(servers.channel().call(request(READ)).await.is_err());
    assert_eq!(fakes.calls(), 1, "who is gone is not asked again");
}

#[tokio::test(start_paused = true)]
async fn every_call_ends_at_its_deadline() {
    let fakes = Fakes::slow(|_| Box::pin(std::future::pending()));
    let (servers, _keep) = fakes.servers(3, None);
    for (path, timeout, seconds, calls) in [
        (WRITE, None, 10, 1),
        (READ, None, 10, 3),
        (WRITE, Some("3S"), 3, 1),
    ] {
        let before = fakes.calls();
        let start = Instant::now();
        let mut request = request(path);
        if let Some(timeout) = timeout {
            request
                .headers_mut()
                .insert("grpc-timeout", timeout.parse().unwrap());
        }
        assert_eq!(
            reason(servers.channel().call(request).await),
            Some(Reason::Deadline)
        );
        assert_eq!(
            (start.elapsed().as_secs(), fakes.calls() - before),
            (seconds, calls),
            "{path}"
        );
    }
}

#[tokio::test]
async fn members_are_followed() {
    let fakes = Fakes::all(|_| ok());
    let (servers, sender) = fakes.servers(1, None);
    assert_eq!(servers.addresses().len(), 1);
    sender.send_replace(members(3));
    tokio::time::timeout(TEST_TIMEOUT, async {
        while servers.addresses().len() != 3 {
            tokio::task::yield_now().await;
        }
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn a_body_is_sent_again_whole_and_large_ones_are_refused() {
    let (servers, _keep) = {
        let (sender, receiver) = watch::channel(members(3));
        let calls = Arc::new(AtomicUsize::new(0));
        let dial = move |_| {
            let calls = calls.clone();
            Channel::from_fn(move |request: Request| {
                let n = calls.fetch_add(1, Ordering::SeqCst);
                async move {
                    let body = request.into_body().collect().await.unwrap().to_bytes();
                    assert_eq!(body, "hello");
                    if n == 0 {
                        Err(TransportError::in_flight("reset"))
                    } else {
                        ok()
                    }
                }
            })
        };
        (
            Servers::with_dial(receiver, dial, "dc1".into(), None, CancellationToken::new()),
            sender,
        )
    };
    let with = |text: Vec<u8>| request(READ).map(|_| Body::new(Full::new(Bytes::from(text))));
    assert_eq!(
        reason(servers.channel().call(with(b"hello".to_vec())).await),
        None
    );
    assert_eq!(
        reason(
            servers
                .channel()
                .call(with(vec![0; MAX_REQUEST_BYTES + 1]))
                .await
        ),
        Some(Reason::TooLarge)
    );
}

/// A response without end is aborted, and those of other datacenters continue.
#[tokio::test]
async fn answers_of_one_datacenter_have_their_part_of_the_memory() {
    let chunk = Bytes::from(vec![0; 1 << 20]);
    let fakes = Fakes::all(move |_| {
        let chunk = chunk.clone();
        let chunks = futures::stream::repeat_with(move || {
            Ok::<_, tonic::Status>(hyper::body::Frame::data(chunk.clone()))
        });
        Ok(Response::new(Body::new(http_body_util::StreamBody::new(
            chunks,
        ))))
    });
    let (servers, _keep) = fakes.servers(1, None);

    // MiB received before an error, up to `expected`, and the response, which has not ended.
    let read = async |datacenter: &str, count: usize| {
        let mut request = request(READ);
        request
            .headers_mut()
            .insert(meta::DATACENTER, datacenter.parse().unwrap());
        let mut body = servers.channel().call(request).await.unwrap().into_body();
        for came in 0..count {
            if body.frame().await.unwrap().is_err() {
                return (came, body);
            }
        }
        (count, body)
    };

    let (first, open_body) = read("dc2", 200).await;
    assert_eq!(
        (first, read("dc2", 200).await.0, read("dc3", 200).await.0),
        (200, 56, 200)
    );
    assert_eq!(
        read("dc1", 600).await.0,
        600,
        "the own datacenter is not counted"
    );
    drop(open_body);
    assert_eq!(read("dc2", 200).await.0, 200);
}

/// Requests of other datacenters are buffered for retries. A datacenter that starts many and
/// completes none is limited.
#[tokio::test]
async fn requests_of_one_datacenter_have_their_part_of_the_memory() {
    let fakes = Fakes::all(|_| ok());
    let (servers, _keep) = fakes.servers(1, None);
    let channel = servers.channel();
    let call = |from: &'static str, ends: bool| {
        let first = futures::stream::iter([Ok::<_, tonic::Status>(hyper::body::Frame::data(
            Bytes::from(vec![0; 6 << 20]),
        ))]);
        let rest = futures::stream::once(async move {
            if ends {
                None
            } else {
                std::future::pending().await
            }
        });
        let body =
            http_body_util::StreamBody::new(first.chain(rest.filter_map(|end| async move { end })));
        let mut request = request(READ);
        let channel = channel.clone();
        *request.body_mut() = Body::new(body);
        request
            .headers_mut()
            .insert(meta::FROM, from.parse().unwrap());
        async move { reason(channel.call(request).await) }
    };

    let mut running: FuturesUnordered<_> =
        (0..8).map(|_| Box::pin(call("dc9,dc3", false))).collect();
    for _ in 0..3 {
        assert_eq!(
            running.next().await,
            Some(Some(Reason::Overloaded)),
            "five of 6 MiB are all that fit"
        );
    }
    assert_eq!(
        (call("dc3", true).await, call("dc2", true).await),
        (Some(Reason::Overloaded), None)
    );
    drop(running);
    assert_eq!((call("dc3", true).await, fakes.calls()), (None, 2));
}
