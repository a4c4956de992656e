//! Minimal gateway: a valid certificate and QUIC. It records all bytes that it receives, answers
//! calls with an empty message and sends whatever a test wants.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use causeway_certs::material::Material;
use causeway_proto::federation::v1::{Gateway, GatewayRecord, GossipFrame};
use causeway_proto::frame;
use causeway_proto::meta::ResponseMeta;
use http::{HeaderMap, HeaderName, HeaderValue};
use prost::Message;
use quinn::crypto::rustls::QuicClientConfig;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// First byte of a unidirectional stream with gossip.
pub const FRAME: u8 = 1;
/// Most bytes read from one stream.
const MAX_STREAM_BYTES: usize = 64 << 20;

type Heard = Arc<Mutex<Vec<Vec<u8>>>>;
/// Returns the answer to the nth call.
type Answer = Box<dyn FnMut(u64) -> Vec<u8> + Send>;
/// Prepared answers by the text in the head of a call, with the number of such calls.
type Answers = Arc<Mutex<Vec<(&'static str, u64, Answer)>>>;

pub struct Peer {
    pub datacenter: String,
    pub gateway: String,
    /// Complete unidirectional streams. `rest` has streams of calls, datagrams and the answers to
    /// its own calls.
    pub streams: Heard,
    pub rest: Heard,
    conn: watch::Sender<quinn::Connection>,
    /// Whether the peer dials again when its connection ends.
    redials: bool,
    /// The gossip frame sent last.
    told: Arc<Mutex<Vec<u8>>>,
    answers: Answers,
    dialer: Dialer,
    tasks: Arc<Mutex<Vec<JoinHandle<()>>>>,
}

/// Everything needed to connect once more.
#[derive(Clone)]
struct Dialer {
    endpoint: quinn::Endpoint,
    client: quinn::ClientConfig,
    addr: SocketAddr,
    server_name: String,
}

impl Dialer {
    async fn dial(&self) -> Result<quinn::Connection, quinn::ConnectionError> {
        self.endpoint
            .connect_with(self.client.clone(), self.addr, &self.server_name)
            .unwrap()
            .await
    }
}

impl Peer {
    /// Connects to a gateway of the datacenter `to` and sends nothing yet.
    pub async fn dial(
        material: &Arc<Material>,
        datacenter: &str,
        to: &str,
        addr: SocketAddr,
    ) -> Self {
        let tls = causeway_certs::tls_config::wan_client(material, Some(to));
        Self::dial_with(
            QuicClientConfig::try_from(tls).unwrap(),
            datacenter,
            to,
            addr,
        )
        .await
    }

    /// Connects for application flows.
    pub async fn dial_for_flows(
        material: &Arc<Material>,
        datacenter: &str,
        to: &str,
        addr: SocketAddr,
    ) -> Self {
        let mut tls = causeway_certs::tls_config::wan_client(material, Some(to))
            .as_ref()
            .clone();
        tls.alpn_protocols = vec![b"causeway-flows/1".to_vec()];
        Self::dial_with(
            QuicClientConfig::try_from(Arc::new(tls)).unwrap(),
            datacenter,
            to,
            addr,
        )
        .await
    }

    async fn dial_with(
        tls: QuicClientConfig,
        datacenter: &str,
        to: &str,
        addr: SocketAddr,
    ) -> Self {
        let dialer = Dialer {
            endpoint: quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap(),
            client: quinn::ClientConfig::new(Arc::new(tls)),
            addr,
            server_name: format!("gateway.{to}.consul"),
        };
        let conn = dialer.dial().await.unwrap();
        let peer = Self {
            datacenter: datacenter.to_owned(),
            gateway: format!("gw-{datacenter}"),
            streams: Heard::default(),
            rest: Heard::default(),
            conn: watch::Sender::new(conn.clone()),
            redials: false,
            told: Arc::default(),
            answers: Answers::default(),
            dialer,
            tasks: Arc::default(),
        };
        let tasks = peer.ears().listen(&conn);
        peer.tasks.lock().unwrap().extend(tasks);
        peer
    }

    fn ears(&self) -> Ears {
        Ears {
            streams: Arc::clone(&self.streams),
            rest: Arc::clone(&self.rest),
            answers: Arc::clone(&self.answers),
        }
    }

    /// Dials again from now on whenever the connection ends, as gateways do, and repeats the last
    /// gossip frame. On a busy machine this process may get no processor time for longer than the
    /// idle timeout.
    pub fn redial(&mut self) {
        self.redials = true;
        let conn = self.conn.clone();
        let dialer = self.dialer.clone();
        let ears = self.ears();
        let told = Arc::clone(&self.told);
        let tasks = Arc::clone(&self.tasks);
        let redialling = tokio::spawn(async move {
            loop {
                let ended = conn.borrow().clone();
                ended.closed().await;
                let Ok(next) = dialer.dial().await else {
                    let _ = tokio::task::spawn_blocking(crate::harness::poll_delay).await;
                    continue;
                };
                tasks.lock().unwrap().extend(ears.listen(&next));
                let frame = told.lock().unwrap().clone();
                send_uni(&next, FRAME, &frame).await;
                conn.send_replace(next);
            }
        });
        self.tasks.lock().unwrap().push(redialling);
    }

    /// The current connection.
    pub fn conn(&self) -> quinn::Connection {
        self.conn.borrow().clone()
    }

    /// Answers calls whose head contains this text from now on. After an empty answer, the call
    /// stays open until it is cancelled.
    pub fn answer(&self, path: &'static str, answer: impl FnMut(u64) -> Vec<u8> + Send + 'static) {
        self.answers
            .lock()
            .unwrap()
            .push((path, 0, Box::new(answer)));
    }

    /// Number of calls answered by [`Self::answer`] for this text.
    pub fn answered(&self, path: &str) -> u64 {
        self.answers
            .lock()
            .unwrap()
            .iter()
            .find(|(known, ..)| *known == path)
            .map_or(0, |(_, count, _)| *count)
    }

    /// Sends records in one gossip frame, and waits until the other end has received it.
    pub async fn send_records(&self, sites: Vec<GatewayRecord>) {
        let frame = GossipFrame {
            from_datacenter: self.datacenter.clone(),
            from_gateway: self.gateway.clone(),
            records: sites,
            ..GossipFrame::default()
        };
        let frame = frame.encode_to_vec();
        self.told.lock().unwrap().clone_from(&frame);
        self.send_message(FRAME, &frame).await;
    }

    /// Sends any bytes on a unidirectional stream, and waits until the other end has received or
    /// refused them or closed the connection.
    pub async fn send_message(&self, tag: u8, body: &[u8]) {
        send_uni(&self.conn(), tag, body).await;
    }

    /// Calls the datacenter `to`. Returns the bytes of the whole answer, with head and trailers. A
    /// peer that redials repeats a call that ended with its connection.
    pub async fn call(
        &self,
        to: &str,
        path: &str,
        headers: &[(HeaderName, &str)],
        message: &impl Message,
    ) -> Vec<u8> {
        let mut head = head(to);
        for (name, value) in headers {
            head.insert(name.clone(), HeaderValue::from_str(value).unwrap());
        }
        let request = [
            &frame::request_head(path, &head).unwrap()[..],
            &frame::data(framed(message)).concat(),
        ]
        .concat();
        let mut conns = self.conn.subscribe();
        let answer = loop {
            let conn = conns.borrow_and_update().clone();
            match exchange(&conn, &request).await {
                Some(answer) => break answer,
                None if self.redials && conn.close_reason().is_some() => {
                    conns.changed().await.unwrap()
                }
                None => panic!("{path} got no answer: {:?}", conn.close_reason()),
            }
        };
        self.rest.lock().unwrap().push(answer.clone());
        answer
    }

    /// Sends this many bytes of a request without ending it. Returns the bytes of the answer.
    pub async fn begin(&self, to: &str, path: &str, bytes: usize) -> Vec<u8> {
        let (mut send, mut recv) = self.conn().open_bi().await.unwrap();
        let asking = async {
            send.write_all(&frame::request_head(path, &head(to)).unwrap())
                .await?;
            for chunk in frame::data(Bytes::from(vec![0; bytes])) {
                send.write_all(&chunk).await?;
            }
            Ok::<_, quinn::WriteError>(())
        };
        let answer = async { recv.read_to_end(MAX_STREAM_BYTES).await.unwrap_or_default() };
        // The answer may come before the request is sent.
        let asking = async {
            let _ = asking.await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            answer = answer => answer,
            () = asking => unreachable!("it never ends"),
        }
    }

    /// Whether these bytes were received in any form.
    pub fn has_received(&self, text: &[u8]) -> bool {
        let has = |heard: &Heard| heard.lock().unwrap().iter().any(|bytes| holds(bytes, text));
        has(&self.streams) || has(&self.rest)
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.tasks
            .lock()
            .unwrap()
            .iter()
            .for_each(JoinHandle::abort);
    }
}

/// Receiving side of a peer, shared by its connections.
struct Ears {
    streams: Heard,
    rest: Heard,
    answers: Answers,
}

impl Ears {
    /// Accepts streams and datagrams of a connection until it ends.
    fn listen(&self, conn: &quinn::Connection) -> [JoinHandle<()>; 3] {
        let ears = conn.clone();
        let into = Arc::clone(&self.streams);
        let one_way = tokio::spawn(async move {
            while let Ok(mut stream) = ears.accept_uni().await {
                if let Ok(bytes) = stream.read_to_end(MAX_STREAM_BYTES).await {
                    into.lock().unwrap().push(bytes);
                }
            }
        });

        let ears = conn.clone();
        let into = Arc::clone(&self.rest);
        let known = Arc::clone(&self.answers);
        let calls = tokio::spawn(async move {
            while let Ok((mut send, mut recv)) = ears.accept_bi().await {
                let into = Arc::clone(&into);
                let known = Arc::clone(&known);
                tokio::spawn(async move {
                    let Ok(bytes) = recv.read_to_end(MAX_STREAM_BYTES).await else {
                        return;
                    };
                    let said = known
                        .lock()
                        .unwrap()
                        .iter_mut()
                        .find(|(path, ..)| holds(&bytes, path.as_bytes()))
                        .map(|(_, count, answer)| {
                            *count += 1;
                            answer(*count)
                        });
                    into.lock().unwrap().push(bytes);
                    let said = said.unwrap_or_else(|| answer(&()));
                    if said.is_empty() {
                        let _ = send.stopped().await;
                        return;
                    }
                    // The caller may have gone.
                    let _ = send.write_all(&said).await;
                    let _ = send.finish();
                });
            }
        });

        let ears = conn.clone();
        let into = Arc::clone(&self.rest);
        let datagrams = tokio::spawn(async move {
            while let Ok(bytes) = ears.read_datagram().await {
                into.lock().unwrap().push(bytes.to_vec());
            }
        });
        [one_way, calls, datagrams]
    }
}

/// Sends any bytes on a unidirectional stream, and waits until the other end has received or
/// refused them or closed the connection.
pub async fn send_uni(conn: &quinn::Connection, tag: u8, body: &[u8]) {
    let Ok(mut stream) = conn.open_uni().await else {
        return;
    };
    let all = [&[tag][..], body].concat();
    if stream.write_all(&all).await.is_ok() {
        let _ = stream.finish();
    }
    let _ = tokio::time::timeout(Duration::from_secs(20), stream.stopped()).await;
}

/// Sends a request and returns the whole answer. `None`: the connection or the stream ended early.
async fn exchange(conn: &quinn::Connection, request: &[u8]) -> Option<Vec<u8>> {
    let (mut send, mut recv) = conn.open_bi().await.ok()?;
    send.write_all(request).await.ok()?;
    send.finish().ok()?;
    recv.read_to_end(MAX_STREAM_BYTES).await.ok()
}

/// Message with the gRPC length prefix.
fn framed(message: &impl Message) -> Bytes {
    let body = message.encode_to_vec();
    [
        &[0][..],
        &u32::try_from(body.len()).unwrap().to_be_bytes(),
        &body,
    ]
    .concat()
    .into()
}

fn holds(bytes: &[u8], text: &[u8]) -> bool {
    bytes.windows(text.len()).any(|window| window == text)
}

/// Headers of a call to this datacenter.
fn head(to: &str) -> HeaderMap {
    let fixed = [
        ("causeway-dc", to),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];
    let header = |(name, value)| {
        (
            HeaderName::from_static(name),
            HeaderValue::from_str(value).unwrap(),
        )
    };
    fixed.into_iter().map(header).collect()
}

/// Refusal with this percent-encoded text.
pub fn refusal(text: &str) -> Vec<u8> {
    let fixed = [
        ("content-type", "application/grpc"),
        ("grpc-status", "7"),
        ("grpc-message", text),
    ];
    let header = |(name, value)| {
        (
            HeaderName::from_static(name),
            HeaderValue::from_str(value).unwrap(),
        )
    };
    frame::answer_head(
        http::StatusCode::OK,
        &fixed.into_iter().map(header).collect(),
    )
    .unwrap()
    .to_vec()
}

/// Answer with one message.
pub fn answer(message: &impl Message) -> Vec<u8> {
    answer_as_of(0, message)
}

/// Answer with one message as of this index.
pub fn answer_as_of(index: u64, message: &impl Message) -> Vec<u8> {
    let header = |name, value| {
        HeaderMap::from_iter([(
            HeaderName::from_static(name),
            HeaderValue::from_static(value),
        )])
    };
    let mut headers = header("content-type", "application/grpc");
    ResponseMeta {
        index,
        ..ResponseMeta::default()
    }
    .write(&mut headers);
    let head = frame::answer_head(http::StatusCode::OK, &headers).unwrap();
    let body = frame::data(framed(message)).concat();
    let trailers = frame::trailers(&header("grpc-status", "0")).unwrap();
    [&head[..], &body, &trailers].concat()
}

/// Record of a gateway without an address to dial.
pub fn record(datacenter: &str, gateway: &str, version: u64) -> GatewayRecord {
    GatewayRecord {
        datacenter: datacenter.to_owned(),
        gateway: gateway.to_owned(),
        incarnation: 1,
        version,
        gateways: vec![Gateway {
            name: gateway.to_owned(),
            addresses: Vec::new(),
        }],
        ..GatewayRecord::default()
    }
}
