//! Stand-ins for agents. They hold what a real agent holds at a server: a connection with mutual TLS,
//! a bundle of views, and the blocking queries for their token and for the failover rules. They do
//! not gossip or register, and only their attempts to connect time out.
//!
//! They write HTTP/2 frames themselves and ignore the headers of responses, since a library would
//! take as much of the machine as the server does.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use causeway_agent::views::view::backoff;
use causeway_proto::access::ResolvedToken;
use causeway_proto::acl::{ResolveReply, ResolveRequest};
use causeway_proto::config::{KnownImports, ListRequest};
use causeway_proto::view::{Batch, SubscribeRequest, TopicKind};
use causeway_rpc::bundle::SUBSCRIBE;
use causeway_rpc::dial::CONNECT_TIMEOUT;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_rustls::TlsConnector;

pub const SERVER_NAME: &str = "server.dc1.consul";
const RESOLVE: &str = "/causeway.acl.v1.Acl/Resolve";
/// The headers of a query that waits for a first change.
const BLOCKING: [(&str, &str); 2] = [("causeway-index", "1"), ("causeway-wait-ms", "600000")];
const STALE: (&str, &str) = ("causeway-consistency", "stale");

// Frame types and flags of RFC 9113.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
/// The window of a stream, as for real agents.
const WINDOW: u32 = 1 << 20;

pub struct Shared {
    pub tls: TlsConnector,
    /// The RPC ports of the servers.
    pub ports: Vec<u16>,
    /// Whether every tenth connection stops reading.
    pub has_slow_readers: AtomicBool,
    /// Between two heartbeats. A real agent's views are stale after 2 s.
    pub longest_silence_ms: AtomicU64,
    /// From a call until its snapshot. A real agent tries again after 2 s.
    pub longest_subscription_ms: AtomicU64,
}

pub struct Agent {
    token: String,
    /// Its services. The last view, with an empty name, is the list of names.
    pub names: Vec<String>,
    /// The index that each view has reached on the current connection.
    pub indexes: Vec<AtomicU64>,
}

impl Agent {
    pub fn new(token: String, mut names: Vec<String>) -> Self {
        names.push(String::new());
        let indexes = names.iter().map(|_| AtomicU64::new(0)).collect();
        Self {
            token,
            names,
            indexes,
        }
    }

    pub fn is_ready(&self) -> bool {
        self.indexes.iter().all(|index| index.load(Relaxed) > 0)
    }
}

/// Keeps a connection from its own loopback address, and moves to the next server when it fails.
pub async fn run(shared: Arc<Shared>, number: usize, agents: Vec<Arc<Agent>>) {
    let mut failures = 0;
    for port in shared.ports.iter().cycle().skip(number) {
        let mut connection = Connection::default();
        let _ = Box::pin(connection.serve(&shared, number, *port, &agents)).await;
        failures = if agents[0].is_ready() {
            1
        } else {
            failures + 1
        };
        for index in agents.iter().flat_map(|agent| &agent.indexes) {
            index.store(0, Relaxed);
        }
        sleep(backoff(failures, rand::random())).await;
    }
}

/// A call whose response is read.
struct Stream {
    agent: Arc<Agent>,
    /// Otherwise it resolves the token.
    is_bundle: bool,
    received: Vec<u8>,
    /// Bytes that the server may not send again yet.
    used_window: u32,
    asked_at: Instant,
    heartbeat_at: Instant,
}

#[derive(Default)]
struct Connection {
    out: Vec<u8>,
    calls: u32,
    streams: BTreeMap<u32, Stream>,
    /// Agents without a bundle, and when they ask for one.
    waiting: Vec<(Instant, Arc<Agent>)>,
}

impl Connection {
    async fn serve(
        &mut self,
        shared: &Shared,
        number: usize,
        port: u16,
        agents: &[Arc<Agent>],
    ) -> io::Result<()> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((Ipv4Addr::from(0x7f3f_0001 + number as u32), 0).into())?;
        let connect = async {
            let tcp = socket.connect((Ipv4Addr::LOCALHOST, port).into()).await?;
            tcp.set_nodelay(true)?;
            shared
                .tls
                .connect(SERVER_NAME.try_into().unwrap(), tcp)
                .await
        };
        // A server's queue of connections overflows, and the kernel would retry ever more rarely.
        let mut tls = timeout(CONNECT_TIMEOUT, connect).await??;
        self.out
            .extend_from_slice(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
        self.frame(
            SETTINGS,
            0,
            0,
            &[&[0, 4][..], &WINDOW.to_be_bytes()].concat(),
        );
        self.frame(WINDOW_UPDATE, 0, 0, &(1_u32 << 30).to_be_bytes());
        self.waiting
            .extend(agents.iter().map(|agent| (Instant::now(), agent.clone())));

        let mut received = Vec::with_capacity(4096);
        loop {
            while let Some(due) = self
                .waiting
                .iter()
                .position(|(at, _)| *at <= Instant::now())
            {
                let (_, agent) = self.waiting.swap_remove(due);
                let id = self.subscribe(&agent, 0, "");
                self.expect(id, agent, true);
            }
            if !self.out.is_empty() {
                tls.write_all(&std::mem::take(&mut self.out)).await?;
                tls.flush().await?;
            }
            while number.is_multiple_of(10) && shared.has_slow_readers.load(Relaxed) {
                sleep(Duration::from_millis(100)).await;
            }
            let read = tls.read_buf(&mut received);
            let count = match self.waiting.iter().map(|(at, _)| *at).min() {
                Some(due) => timeout_at(due, read).await.ok(),
                None => Some(read.await),
            };
            if count.transpose()? == Some(0) {
                return Ok(());
            }

            let mut rest = received.as_slice();
            while let [a, b, c, kind, flags, s, t, u, v, tail @ ..] = rest
                && let Some((payload, tail)) =
                    tail.split_at_checked(u32::from_be_bytes([0, *a, *b, *c]) as usize)
            {
                let id = u32::from_be_bytes([*s, *t, *u, *v]);
                match *kind {
                    DATA => self.data(shared, id, payload),
                    HEADERS if flags & END_STREAM != 0 => self.ended(id),
                    SETTINGS if flags & ACK == 0 => self.frame(SETTINGS, ACK, 0, &[]),
                    PING if flags & ACK == 0 => self.frame(PING, ACK, 0, payload),
                    _ => {}
                }
                rest = tail;
            }
            let used = received.len() - rest.len();
            received.drain(..used);
        }
    }

    fn frame(&mut self, kind: u8, flags: u8, id: u32, payload: &[u8]) {
        let ([_, a, b, c], [s, t, u, v]) = ((payload.len() as u32).to_be_bytes(), id.to_be_bytes());
        self.out
            .extend_from_slice(&[a, b, c, kind, flags, s, t, u, v]);
        self.out.extend_from_slice(payload);
    }

    /// Returns the ID of the call's stream.
    fn call(
        &mut self,
        agent: &Agent,
        path: &str,
        more: &[(&str, &str)],
        message: &impl Message,
    ) -> u32 {
        let id = 2 * self.calls + 1;
        self.calls += 1;
        // HPACK: POST and https from the static table, then literals shorter than 127 bytes.
        let mut block = Vec::with_capacity(512);
        block.extend_from_slice(&[0x83, 0x87]);
        let always = [
            (":path", path),
            (":authority", SERVER_NAME),
            ("content-type", "application/grpc"),
            ("causeway-token", agent.token.as_str()),
        ];
        for (name, value) in always.iter().chain(more) {
            block.extend_from_slice(&[0, name.len() as u8]);
            block.extend_from_slice(name.as_bytes());
            block.push(value.len() as u8);
            block.extend_from_slice(value.as_bytes());
        }
        self.frame(HEADERS, END_HEADERS, id, &block);
        let mut body = vec![0, 0, 0, 0, message.encoded_len() as u8];
        message.encode(&mut body).unwrap();
        self.frame(DATA, END_STREAM, id, &body);
        id
    }

    fn subscribe(&mut self, agent: &Agent, view: usize, bundle: &str) -> u32 {
        let key = agent.names[view].clone();
        let kind = if key.is_empty() {
            TopicKind::ServiceNames
        } else {
            TopicKind::ServiceHealth
        };
        let request = SubscribeRequest {
            kind: kind.into(),
            key,
        };
        let ticket = format!("{view};{bundle}");
        self.call(
            agent,
            SUBSCRIBE,
            &[STALE, ("causeway-bundle", &ticket)],
            &request,
        )
    }

    fn expect(&mut self, id: u32, agent: Arc<Agent>, is_bundle: bool) {
        let stream = Stream {
            agent,
            is_bundle,
            received: Vec::new(),
            used_window: 0,
            asked_at: Instant::now(),
            heartbeat_at: Instant::now(),
        };
        self.streams.insert(id, stream);
    }

    /// A refused agent waits for as long as servers ask it to.
    fn ended(&mut self, id: u32) {
        if let Some(stream) = self.streams.remove(&id).filter(|stream| stream.is_bundle) {
            let wait = Duration::from_millis(rand::random_range(1000..5000));
            self.waiting.push((Instant::now() + wait, stream.agent));
        }
    }

    fn data(&mut self, shared: &Shared, id: u32, payload: &[u8]) {
        let Some(mut stream) = self.streams.remove(&id) else {
            return;
        };
        stream.used_window += payload.len() as u32;
        if stream.used_window > WINDOW / 2 {
            self.frame(
                WINDOW_UPDATE,
                0,
                id,
                &std::mem::take(&mut stream.used_window).to_be_bytes(),
            );
        }
        stream.received.extend_from_slice(payload);
        while let [0, a, b, c, d, tail @ ..] = stream.received.as_slice()
            && let Some(message) = tail.get(..u32::from_be_bytes([*a, *b, *c, *d]) as usize)
        {
            let length = 5 + message.len();
            if stream.is_bundle {
                let batch = Batch::decode(message).unwrap();
                self.batch(shared, &mut stream, &batch);
            } else {
                let request = ResolveRequest {
                    known_version: ResolvedToken::new(ResolveReply::decode(message).unwrap())
                        .version(),
                    ..ResolveRequest::default()
                };
                self.call(&stream.agent, RESOLVE, &BLOCKING, &request);
            }
            stream.received.drain(..length);
        }
        self.streams.insert(id, stream);
    }

    fn batch(&mut self, shared: &Shared, stream: &mut Stream, batch: &Batch) {
        let agent = &stream.agent;
        let record = |longest: &AtomicU64, since: Instant| {
            longest.fetch_max(since.elapsed().as_millis() as u64, Relaxed);
        };
        if !batch.id.is_empty() {
            record(&shared.longest_subscription_ms, stream.asked_at);
            stream.asked_at = Instant::now();
            for view in 1..agent.names.len() {
                self.subscribe(agent, view, &batch.id);
            }
            let rules = ListRequest {
                known: Some(KnownImports::default()),
                ..ListRequest::default()
            };
            self.call(
                agent,
                "/causeway.config.v1.Config/List",
                &[BLOCKING[0], BLOCKING[1], STALE],
                &rules,
            );
            let id = self.call(agent, RESOLVE, &[], &ResolveRequest::default());
            self.expect(id, agent.clone(), false);
        }
        for part in &batch.parts {
            assert_eq!(part.end, None, "the server has ended a view");
            // The index is the first field, after gRPC's prefix and its own tag.
            let index = prost::encoding::decode_varint(&mut &part.events[6..]).unwrap();
            if agent.indexes[part.view as usize].swap(index, Relaxed) == 0 {
                record(&shared.longest_subscription_ms, stream.asked_at);
            }
        }
        if batch.heartbeat.is_some() {
            record(&shared.longest_silence_ms, stream.heartbeat_at);
            stream.heartbeat_at = Instant::now();
        }
    }
}
