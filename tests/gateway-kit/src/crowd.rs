//! Spokes that are cheap enough to run by the thousand against one real hub.
//!
//! Each has its own certificate, address and QUIC connection. It sends a signed record, requests the
//! directory, probes, and redials as an idle gateway does. It discards the records that it receives,
//! serves no calls, and never falls back to TCP.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

use causeway_certs::material::Material;
use causeway_certs::signed_statement::sign_as_self;
use causeway_gateway::link::{IDLE_PROBE_INTERVAL, SUSPECT_TIMEOUT};
use causeway_proto::federation::v1::{CertificateChain, GatewayRecord, GossipFrame, SignedRecord};
use causeway_testkit::peer::{FRAME, record, send_uni};
use prost::Message;
use quinn::Connection;
use quinn::crypto::rustls::QuicClientConfig;
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

/// First byte of a stream with an inventory.
const INVENTORY: u8 = 7;
const MAX_FRAME_BYTES: usize = 4 << 20;
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
const DIAL_SPREAD: Duration = Duration::from_secs(2);
const RECORD_LIFETIME_SECONDS: u64 = 3600;

#[derive(Clone, Copy, Message)]
pub(crate) struct Probe {
    #[prost(bool, tag = "1")]
    pub(crate) reply: bool,
    #[prost(fixed64, tag = "2")]
    pub(crate) digest: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) unix_ms: u64,
    #[prost(uint32, tag = "4")]
    pub(crate) revision: u32,
    #[prost(uint64, tag = "5")]
    pub(crate) echo_ms: u64,
}

pub(crate) fn unix_ms() -> u64 {
    u64::try_from(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap()
}

/// The spokes, which stop when this is dropped.
pub struct Crowd {
    _runtime: Runtime,
    connections: Arc<AtomicUsize>,
}

impl Crowd {
    /// Starts a spoke for each datacenter and certificate. They dial `hub` at `address`.
    pub fn start(spokes: Vec<(String, Arc<Material>)>, hub: &str, address: SocketAddr) -> Self {
        let runtime = Runtime::new().unwrap();
        let connections = Arc::<AtomicUsize>::default();
        let first_address = u32::from(Ipv4Addr::new(127, 1, 0, 1));
        for (own, (datacenter, material)) in (first_address..).zip(spokes) {
            let spoke = Spoke {
                datacenter,
                material,
                hub: hub.to_owned(),
                connections: Arc::clone(&connections),
            };
            runtime.spawn(spoke.run(own.into(), address));
        }
        Self {
            _runtime: runtime,
            connections,
        }
    }

    /// The number of handshakes that all spokes have completed.
    pub fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }
}

struct Spoke {
    datacenter: String,
    material: Arc<Material>,
    hub: String,
    connections: Arc<AtomicUsize>,
}

impl Spoke {
    fn greeting(&self) -> GossipFrame {
        let record = GatewayRecord {
            neighbours: vec![self.hub.clone()],
            neighbour_rtt_us: vec![1000],
            identity: format!("{:032x}", rand::random::<u128>()),
            takes_derived: causeway_proto::previous_release::TAKES_DERIVED,
            until: unix_ms() / 1000 + RECORD_LIFETIME_SECONDS,
            ..record(&self.datacenter, &format!("gw-{}", self.datacenter), 1)
        };
        let body = record.encode_to_vec();
        let signature = sign_as_self(&self.material, "gateway record", &body).unwrap();
        let certificate = self.material.certificate_der();
        let fingerprint = ring::digest::digest(&ring::digest::SHA256, &certificate);
        GossipFrame {
            from_datacenter: record.datacenter.clone(),
            from_gateway: record.gateway.clone(),
            records: vec![record],
            signed: vec![SignedRecord {
                record: body,
                certificate: fingerprint.as_ref().to_vec(),
                scheme: signature.scheme.into(),
                signature: signature.bytes,
            }],
            chains: vec![CertificateChain {
                certificates: vec![certificate],
            }],
            ..GossipFrame::default()
        }
    }

    async fn run(self, own: Ipv4Addr, hub: SocketAddr) {
        let tls = causeway_certs::tls_config::wan_client(&self.material, Some(&self.hub));
        let tls = Arc::new(QuicClientConfig::try_from(tls).unwrap());
        let mut endpoint = quinn::Endpoint::client((own, 0).into()).unwrap();
        endpoint.set_default_client_config(quinn::ClientConfig::new(tls));
        let server_name = format!("gateway.{}.consul", self.hub);
        let greeting = self.greeting().encode_to_vec();

        let mut is_new = true;
        loop {
            sleep(DIAL_SPREAD.mul_f64(rand::random())).await;
            let dial = endpoint.connect(hub, &server_name).unwrap();
            let Ok(Ok(conn)) = timeout(DIAL_TIMEOUT, dial).await else {
                continue;
            };
            self.connections.fetch_add(1, Ordering::Relaxed);
            tokio::select! {
                () = gossip(&conn, &greeting, &mut is_new) => {}
                () = probe(&conn) => {}
            }
        }
    }
}

/// Greets the hub, and answers its first inventory: a new spoke has no records, and one that
/// returns has all.
async fn gossip(conn: &Connection, greeting: &[u8], is_new: &mut bool) {
    send_uni(conn, FRAME, greeting).await;
    let mut has_answered = false;
    while let Ok(mut stream) = conn.accept_uni().await {
        let message = stream
            .read_to_end(MAX_FRAME_BYTES)
            .await
            .unwrap_or_default();
        if let Some((&INVENTORY, all)) = message.split_first()
            && !std::mem::replace(&mut has_answered, true)
        {
            let known = if std::mem::take(is_new) { &[] } else { all };
            send_uni(conn, INVENTORY, known).await;
        }
    }
}

/// Sends and answers probes until the connection ends or falls silent.
async fn probe(conn: &Connection) {
    let mut next = Probe {
        revision: 1,
        ..Probe::default()
    };
    let mut heard_at = Instant::now();
    let mut probe_at = heard_at + IDLE_PROBE_INTERVAL;
    while heard_at.elapsed() < SUSPECT_TIMEOUT {
        let probe = match tokio::time::timeout_at(probe_at.into(), conn.read_datagram()).await {
            Ok(Ok(bytes)) => {
                heard_at = Instant::now();
                let Some(theirs) = Probe::decode(bytes).ok().filter(|probe| !probe.reply) else {
                    continue;
                };
                next.digest = theirs.digest;
                Probe {
                    reply: true,
                    echo_ms: theirs.unix_ms,
                    ..Probe::default()
                }
            }
            Ok(Err(_)) => return,
            Err(_) => {
                probe_at = Instant::now() + IDLE_PROBE_INTERVAL;
                next
            }
        };
        let probe = Probe {
            unix_ms: unix_ms(),
            ..probe
        };
        if conn.send_datagram(probe.encode_to_vec().into()).is_err() {
            return;
        }
    }
}
