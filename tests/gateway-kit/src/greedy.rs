//! A datacenter with a valid certificate that exhausts one limit of a gateway after another.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use causeway_agent::servers::Servers;
use causeway_proto::channel::Channel;
use causeway_proto::federation::v1::{Gateway, GatewayRecord, GossipFrame, Notice};
use causeway_proto::frame;
use causeway_proto::member::Members;
use causeway_proto::view::view_event::Change;
use causeway_proto::view::{NamesChange, ViewEvent};
use causeway_rpc::dial::Dialer;
use causeway_testkit::peer::{answer, answer_as_of};
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body_util::BodyExt;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use prost::Message;
use quinn::{RecvStream, SendStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::rogue::*;
use crate::support::*;

/// Limits of a gateway for each other datacenter, named as in its metrics.
pub const LIMITS: [&str; 20] = [
    "gossip_signature",
    "calls",
    "request_bytes",
    ANSWER_BYTES,
    "calls_out",
    "views",
    "view_changes",
    "view_bytes",
    "relayed_links",
    "streams",
    "flow_streams",
    "flow_links",
    "relayed_bytes",
    "dials",
    "doctor",
    "links",
    "gossip_record",
    "gossip_records",
    "gossip_frame",
    // The last one: the gateway delays all further gossip of that datacenter.
    "gossip_bytes",
];
/// Limit of an agent that takes 256 MiB to reach.
pub const ANSWER_BYTES: &str = "answer_bytes";
/// Limits whose refusal names them in the answer.
pub const ANSWERED: [&str; 9] = [
    "calls",
    "request_bytes",
    ANSWER_BYTES,
    "calls_out",
    "views",
    "view_bytes",
    "relayed_links",
    "streams",
    "flow_streams",
];
/// Links that one datacenter may have to a gateway.
const MAX_LINKS_PER_DATACENTER: usize = 64;
/// Bytes of a request that never ends: five exceed the limit.
const LONG_REQUEST_BYTES: usize = 7 << 20;
/// Bytes of an answer: six exceed the limit.
const LONG_ANSWER_BYTES: usize = 48 << 20;
/// Bytes of an event of a view: more than the views of one datacenter may have in these tests.
const LONG_EVENT_BYTES: usize = 5 << 20;

/// Metrics of this process. Tests that share it use different names of datacenters.
pub fn metrics() -> &'static PrometheusHandle {
    static METRICS: OnceLock<PrometheusHandle> = OnceLock::new();
    METRICS.get_or_init(|| PrometheusBuilder::new().install_recorder().unwrap())
}

/// Channel to servers as agents and gateways have it, with its limits for requests and answers of
/// other datacenters.
pub fn limited(servers: Channel, datacenter: &str) -> Channel {
    let dialer = Dialer::new(None, datacenter, "consul");
    let members = watch::channel(Members::default()).1;
    Servers::new(
        members,
        dialer,
        datacenter.to_owned(),
        Some(servers),
        CancellationToken::new(),
    )
    .channel()
}

/// Whether a gateway or agent of this process counted a refusal of this datacenter at this limit.
pub fn is_counted(datacenter: &str, limit: &str) -> bool {
    let labels = [
        format!("datacenter={datacenter:?}"),
        format!("limit={limit:?}"),
    ];
    let page = metrics().render();
    let mut series = page.lines().filter(|line| line.contains("_refused_total{"));
    series.any(|line| labels.iter().all(|label| line.contains(label)))
}

/// Task that exhausts one limit. Dropping it stops the task.
pub struct Greedy {
    /// Refusals received.
    pub refusals: Arc<Mutex<Vec<String>>>,
    task: JoinHandle<()>,
}

impl Drop for Greedy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A gateway and the means to exhaust its limits.
#[derive(Clone)]
pub struct LimitTarget {
    pub federation: Arc<Federation>,
    pub datacenter: &'static str,
    pub gateway: std::net::SocketAddr,
    /// Channel of an agent beside the gateway.
    pub agent: Channel,
    /// Datacenter that is linked with the gateway, as target of relayed links.
    pub beyond: &'static str,
    /// Link of the greedy datacenter. The gateway closes it when a busy machine keeps it silent for
    /// too long.
    pub rogue: Arc<Rogue>,
    /// Port that never answers.
    pub silent: u16,
    /// Attempts without a pause, and the pause between later ones, which leaves processor time to
    /// other tests.
    pub at_once: u64,
    pub pause: Duration,
}

impl LimitTarget {
    /// dc2, linked with dc1, for a test that runs beside others.
    pub fn new(
        federation: &Arc<Federation>,
        two: &TestDatacenter,
        rogue: Rogue,
        silent: &Silent,
    ) -> Self {
        Self {
            federation: Arc::clone(federation),
            datacenter: "dc2",
            gateway: two.addr(),
            agent: limited(two.channel(), "dc2"),
            beyond: "dc1",
            rogue: Arc::new(rogue),
            silent: silent.port,
            at_once: 16,
            pause: Duration::from_millis(20),
        }
    }
}

type Stream = (SendStream, RecvStream);

/// Opens a stream, sends these first bytes and leaves it open; `None`: the connection is closed.
async fn begin(rogue: &Peer, first: &[u8]) -> Option<Stream> {
    let (mut send, recv) = rogue.conn().open_bi().await.ok()?;
    send.write_all(first).await.ok()?;
    Some((send, recv))
}

/// Opens a stream with the head of this call.
async fn open(rogue: &Peer, path: &str, headers: &[(&'static str, &str)]) -> Option<Stream> {
    let fixed = [("content-type", "application/grpc"), ("te", "trailers")];
    let header = |(name, value): &(&'static str, &str)| {
        (
            HeaderName::from_static(name),
            HeaderValue::from_str(value).unwrap(),
        )
    };
    let head: HeaderMap = fixed.iter().chain(headers).map(header).collect();
    begin(rogue, &frame::request_head(path, &head).unwrap()).await
}

/// Opens a stream with this call, whose message is empty.
async fn request_of(rogue: &Peer, path: &str, headers: &[(&'static str, &str)]) -> Option<Stream> {
    let (mut send, recv) = open(rogue, path, headers).await?;
    send.finish().ok()?;
    Some((send, recv))
}

/// Sends this many bytes of a body. The other end may refuse them, and answers then.
async fn send_body(stream: &mut Option<Stream>, length: usize) {
    let Some((send, _)) = stream else { return };
    for chunk in frame::data(Bytes::from(vec![0; length])) {
        if send.write_all(&chunk).await.is_err() {
            return;
        }
    }
}

/// Has calls to this gateway answered in the way that exhausts the limit.
fn prepare(peer: &Peer, limit: &str) {
    let names = |length| NamesChange {
        upsert: vec!["x".repeat(length)],
        ..NamesChange::default()
    };
    match limit {
        "calls_out" => peer.answer(NEVER, |_| Vec::new()),
        "view_bytes" => {
            let change = Some(Change::Names(names(LONG_EVENT_BYTES)));
            let event = answer_as_of(
                1,
                &ViewEvent {
                    filtered: false,
                    index: 1,
                    reset: true,
                    complete: true,
                    change,
                },
            );
            peer.answer(SUBSCRIBE, move |_| event.clone());
        }
        ANSWER_BYTES => {
            let long = answer(&names(LONG_ANSWER_BYTES));
            peer.answer(GET, move |_| long.clone());
        }
        _ => {}
    }
}

/// Calls the greedy datacenter, and records a refusal.
async fn call(agent: Channel, path: &'static str, to: String, refusals: Arc<Mutex<Vec<String>>>) {
    if let Err((_, reason)) = send_request(&agent, path, &to, &[0; 5][..]).await {
        refusals.lock().unwrap().push(reason);
    }
}

/// Reads most of a long answer of the greedy datacenter and leaves the rest, or records a refusal.
async fn read_most(agent: Channel, to: String, refusals: Arc<Mutex<Vec<String>>>) {
    let mut body = agent
        .call(request(GET, &to, "x"))
        .await
        .unwrap()
        .into_body();
    let mut size = 0;
    while size < LONG_ANSWER_BYTES - (1 << 20) {
        match body.frame().await {
            Some(Ok(frame)) => size += frame.data_ref().map_or(0, Bytes::len),
            Some(Err(refused)) => {
                return refusals.lock().unwrap().push(refused.message().to_owned());
            }
            None => return,
        }
    }
    std::future::pending().await
}

impl Greedy {
    pub fn at(limit: &'static str, prey: LimitTarget) -> Self {
        let refusals = Arc::<Mutex<Vec<String>>>::default();
        let task = tokio::spawn(use_up(limit, prey, Arc::clone(&refusals)));
        Self { refusals, task }
    }
}

/// Holds the stream open until it ends, and records a refusal.
async fn hold((send, mut recv): Stream, refusals: Arc<Mutex<Vec<String>>>) {
    let mut answer = Vec::new();
    while let Ok(Some(chunk)) = recv.read_chunk(64 << 10, true).await {
        answer.extend_from_slice(&chunk.bytes);
        let text = String::from_utf8_lossy(&answer);
        if text.contains("%20limit%20") {
            return refusals
                .lock()
                .unwrap()
                .push(text.replace("%20", " ").replace("%22", "\""));
        }
        // A view never ends: keep only what a match may need.
        answer.drain(..answer.len().saturating_sub(64));
    }
    drop(send);
}

async fn use_up(limit: &'static str, prey: LimitTarget, refusals: Arc<Mutex<Vec<String>>>) {
    let name = prey.rogue.datacenter.clone();
    let to = [("causeway-dc", prey.datacenter), ("grpc-timeout", "300S")];
    let own = name.as_str();
    let relay = |target| {
        [
            ("causeway-relay-to", target),
            ("causeway-relay-passed", own),
        ]
    };
    let mut pending = tokio::task::JoinSet::new();
    let mut links = Vec::<Peer>::new();
    let mut linked_again = None::<Peer>;
    let material = prey.federation.material(own);
    prepare(&prey.rogue, limit);

    for turn in 1_u64.. {
        if linked_again
            .as_ref()
            .unwrap_or(&prey.rogue)
            .conn()
            .close_reason()
            .is_some()
        {
            let peer = Peer::dial(&material, own, prey.datacenter, prey.gateway).await;
            prepare(&peer, limit);
            peer.send_records(vec![record(own, &peer.gateway, 1)]).await;
            linked_again = Some(peer);
        }
        let rogue = linked_again.as_ref().unwrap_or(&prey.rogue);
        let stream = match limit {
            "calls" => request_of(rogue, NEVER, &to).await,
            "views" | "view_changes" => request_of(rogue, SUBSCRIBE, &to).await,
            "request_bytes" => {
                let mut stream = open(rogue, NEVER, &to).await;
                send_body(&mut stream, LONG_REQUEST_BYTES).await;
                stream
            }
            ANSWER_BYTES => {
                // Those that are refused end.
                while pending.len() >= 8 {
                    pending.join_next().await;
                }
                pending.spawn(read_most(
                    prey.agent.clone(),
                    name.clone(),
                    Arc::clone(&refusals),
                ));
                None
            }
            "calls_out" => {
                pending.spawn(call(
                    prey.agent.clone(),
                    NEVER,
                    name.clone(),
                    Arc::clone(&refusals),
                ));
                None
            }
            "view_bytes" => {
                call(
                    prey.agent.clone(),
                    SUBSCRIBE,
                    name.clone(),
                    Arc::clone(&refusals),
                )
                .await;
                None
            }
            "relayed_links" => open(rogue, "/causeway.relay/Open", &relay(prey.datacenter)).await,
            "streams" => begin(rogue, &[0]).await,
            "flow_streams" => {
                links.retain(|link| link.conn().close_reason().is_none());
                if links.is_empty() {
                    links.push(
                        Peer::dial_for_flows(&material, own, prey.datacenter, prey.gateway).await,
                    );
                }
                begin(&links[0], &[0]).await
            }
            "relayed_bytes" => {
                let mut stream = open(rogue, "/causeway.relay/Open", &relay(prey.beyond)).await;
                send_body(&mut stream, 1 << 20).await;
                if let Some((send, _)) = &mut stream {
                    // The stream ends when no handshake follows.
                    let _ = send.finish();
                }
                stream
            }
            "gossip_signature" => {
                let forged = |n: u64| Notice {
                    datacenter: format!("made-up-{n}"),
                    removed: true,
                    version: turn + 1,
                    scheme: 0x0403,
                    signature: vec![7; 70],
                    ..Notice::default()
                };
                let frame = GossipFrame {
                    from_datacenter: own.to_owned(),
                    from_gateway: rogue.gateway.clone(),
                    notices: (0..16).map(forged).collect(),
                    ..GossipFrame::default()
                };
                rogue.send_message(FRAME, &frame.encode_to_vec()).await;
                None
            }
            "gossip_records" => {
                // One more than a directory holds.
                rogue
                    .send_records(
                        (0..=4096)
                            .map(|n| record(&format!("{own}-{n}"), "g", turn))
                            .collect(),
                    )
                    .await;
                None
            }
            "gossip_frame" => {
                rogue.send_message(FRAME, &vec![0; 4 << 20]).await;
                None
            }
            "gossip_record" | "gossip_bytes" => {
                let length = if limit == "gossip_record" {
                    64 << 10
                } else {
                    3 << 20
                };
                let neighbours = vec!["x".repeat(length)];
                rogue
                    .send_records(vec![GatewayRecord {
                        neighbours,
                        ..record(own, "long", turn)
                    }])
                    .await;
                None
            }
            "dials" => {
                let made_up = |n: u64| {
                    let addresses = vec![format!("127.66.{}.{n}:{}", turn % 250, prey.silent)];
                    let gateways = vec![Gateway {
                        name: format!("g{n}"),
                        addresses,
                    }];
                    GatewayRecord {
                        gateways,
                        ..record(own, &format!("g{n}"), turn)
                    }
                };
                rogue.send_records((1..=8).map(made_up).collect()).await;
                tokio::time::sleep(Duration::from_millis(100)).await;
                None
            }
            "doctor" => {
                rogue
                    .send_message(EXAMINE, &[&[9][..], &turn.to_le_bytes()].concat())
                    .await;
                None
            }
            "links" => {
                // The gateway closes links that do not greet within five seconds: one at a time is
                // too slow on a busy machine.
                let open = links
                    .iter()
                    .filter(|link| link.conn().close_reason().is_none())
                    .count();
                let mut dials = Vec::new();
                for _ in 0..MAX_LINKS_PER_DATACENTER.saturating_sub(open).clamp(1, 8) {
                    dials.push(Peer::dial(&material, own, prey.datacenter, prey.gateway));
                }
                links.extend(futures::future::join_all(dials).await);
                links.drain(..links.len().saturating_sub(200));
                None
            }
            "flow_links" => {
                links.push(
                    Peer::dial_for_flows(&material, own, prey.datacenter, prey.gateway).await,
                );
                links.drain(..links.len().saturating_sub(50));
                None
            }
            other => panic!("{other} is no limit"),
        };
        if let Some(stream) = stream {
            pending.spawn(hold(stream, Arc::clone(&refusals)));
        }
        while pending.try_join_next().is_some() {}
        if turn > prey.at_once {
            tokio::time::sleep(prey.pause).await;
        }
    }
}
