//! A busy agent sends its calls to the leader, as long as that works.

use std::sync::atomic::AtomicBool;

use causeway_proto::status::LeaderReply;
use http_body_util::StreamBody;
use hyper::body::Frame;
use prost::Message;
use tokio::time::advance;

use super::*;
use crate::servers::shortcut::{BUSY_CALLS, EVIDENCE_TIME};

/// Three servers, of which the agent's usual one is a follower.
struct Datacenter {
    servers: Servers,
    follower: SocketAddr,
    leader: SocketAddr,
    state: Arc<State>,
    _members: watch::Sender<Members>,
}

#[derive(Default)]
struct State {
    leader: Mutex<Option<SocketAddr>>,
    /// Whether the agent's connections to the leader fail.
    is_blocked: AtomicBool,
    /// The servers that the agent has sent anything to, except for probes.
    asked: Mutex<Vec<SocketAddr>>,
    probes: AtomicUsize,
}

impl State {
    fn answer(&self, server: SocketAddr, request: &Request) -> Result<Response, TransportError> {
        let leader = self.leader.lock().unwrap();
        let is_probe = request.uri().path().ends_with("/Leader");
        if is_probe {
            self.probes.fetch_add(1, Ordering::SeqCst);
        } else {
            self.asked.lock().push(server);
        }
        if server == leader && self.is_blocked.load(Ordering::SeqCst) {
            return Err(TransportError::unsent("blocked"));
        }
        if is_probe {
            return Ok(leader_reply(leader));
        }
        let mut response = Response::new(Body::empty());
        if server != leader {
            let name = leader.to_string().parse().unwrap();
            response.headers_mut().insert(meta::LEADER, name);
        }
        Ok(response)
    }
}

fn leader_reply(leader: SocketAddr) -> Response {
    let reply = LeaderReply {
        address: leader.to_string(),
    };
    // gRPC puts a flag and the length before a message.
    let mut message = vec![0];
    message.extend(u32::try_from(reply.encoded_len()).unwrap().to_be_bytes());
    message.extend(reply.encode_to_vec());
    let mut trailers = http::HeaderMap::new();
    trailers.insert("grpc-status", 0.into());
    let frames = [Frame::data(Bytes::from(message)), Frame::trailers(trailers)];
    let frames = futures::stream::iter(frames.map(Ok::<_, Status>));
    Response::new(Body::new(StreamBody::new(frames)))
}

impl Datacenter {
    fn new() -> Self {
        let state = Arc::new(State::default());
        let shared = Arc::clone(&state);
        let dial = move |server| {
            let state = Arc::clone(&shared);
            Channel::from_fn(move |request| std::future::ready(state.answer(server, &request)))
        };
        let (sender, receiver) = watch::channel(members(3));
        let stop = CancellationToken::new();
        let servers = Servers::with_dial(receiver, dial, "dc1".into(), None, stop);
        let order = servers.addresses();
        *state.leader.lock() = Some(order[2]);
        Self {
            servers,
            follower: order[0],
            leader: order[2],
            state,
            _members: sender,
        }
    }

    /// Makes a call that succeeds, and returns the servers that it has asked.
    async fn call(&self, request: Request) -> Vec<SocketAddr> {
        assert_eq!(reason(self.servers.channel().call(request).await), None);
        // The clock is paused, so this returns once a probe has done all that it can.
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        std::mem::take(&mut *self.state.asked.lock())
    }

    async fn become_busy(&self) {
        for _ in 0..BUSY_CALLS {
            assert_eq!(self.call(request(READ)).await, [self.follower]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_short_calls_that_need_the_leader_go_there() {
    let dc = Datacenter::new();
    dc.become_busy().await;
    assert_eq!(dc.call(request(READ)).await, [dc.leader]);
    assert_eq!(dc.call(request(WRITE)).await, [dc.leader]);
    for (name, value) in [
        (meta::CONSISTENCY, "stale"),
        (meta::INDEX, "7"),
        (meta::DATACENTER, "dc2"),
    ] {
        let mut other = request(READ);
        other.headers_mut().insert(&name, value.parse().unwrap());
        assert_eq!(dc.call(other).await, [dc.follower], "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_quiet_agent_never_connects_to_the_leader() {
    let dc = Datacenter::new();
    for _ in 0..3 * BUSY_CALLS {
        assert_eq!(dc.call(request(WRITE)).await, [dc.follower]);
        advance(EVIDENCE_TIME / 2).await;
    }
    assert_eq!(dc.state.probes.load(Ordering::SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn no_call_waits_for_a_leader_that_the_agent_cannot_reach() {
    let dc = Datacenter::new();
    dc.state.is_blocked.store(true, Ordering::SeqCst);
    for _ in 0..3 {
        dc.become_busy().await;
    }
    assert_eq!(dc.state.probes.load(Ordering::SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn the_follower_takes_over_after_a_failure_or_a_silence() {
    let dc = Datacenter::new();
    dc.become_busy().await;
    advance(EVIDENCE_TIME).await;
    assert_eq!(dc.call(request(WRITE)).await, [dc.follower]);
    assert_eq!(dc.call(request(WRITE)).await, [dc.leader]);

    dc.state.is_blocked.store(true, Ordering::SeqCst);
    assert_eq!(dc.call(request(WRITE)).await, [dc.leader, dc.follower]);
    assert_eq!(dc.call(request(WRITE)).await, [dc.follower]);
}

#[tokio::test(start_paused = true)]
async fn a_deposed_leader_is_asked_once() {
    let dc = Datacenter::new();
    dc.become_busy().await;
    *dc.state.leader.lock() = Some(dc.follower);
    assert_eq!(dc.call(request(READ)).await, [dc.leader]);
    assert_eq!(dc.call(request(READ)).await, [dc.follower]);
}
