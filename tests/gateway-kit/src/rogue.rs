//! Misbehaving gateway of another datacenter: a valid certificate, real QUIC and any frame that a
//! test wants to send.

use std::collections::BTreeSet;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use causeway_proto::federation::v1::{GatewayRecord, GossipFrame};
pub use causeway_testkit::peer::{FRAME, Peer, record};
use prost::Message;
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinHandle;

use crate::crowd::{Probe, unix_ms};
use crate::support::{Federation, TestDatacenter};

/// First bytes of unidirectional streams.
pub const EXAMINE: u8 = 4;
pub const REPORT: u8 = 5;
pub const FLOWS: u8 = 6;

/// Misbehaving gateway.
pub struct Rogue(Peer);

impl Deref for Rogue {
    type Target = Peer;

    fn deref(&self) -> &Peer {
        &self.0
    }
}

impl DerefMut for Rogue {
    fn deref_mut(&mut self) -> &mut Peer {
        &mut self.0
    }
}

impl Rogue {
    /// Connects and sends nothing yet.
    pub async fn dial(federation: &Federation, datacenter: &str, to: &TestDatacenter) -> Self {
        let own = &to.plan.config.datacenter;
        Self(Peer::dial(&federation.material(datacenter), datacenter, own, to.addr()).await)
    }

    /// Connects and sends its record, as a gateway does.
    pub async fn link(federation: &Federation, datacenter: &str, to: &TestDatacenter) -> Self {
        let rogue = Self::dial(federation, datacenter, to).await;
        rogue.send_records(vec![rogue.record()]).await;
        to.linked(datacenter).await;
        rogue
    }

    /// Record of this gateway, without an address to dial.
    pub fn record(&self) -> GatewayRecord {
        record(&self.datacenter, &self.gateway, 1)
    }

    /// Answers a probe as a gateway does whose clock is ahead by so much. The datagram may be lost.
    pub fn show_clock(&self, ahead: Duration) {
        let now_ms = unix_ms();
        let answer = Probe {
            reply: true,
            unix_ms: now_ms + u64::try_from(ahead.as_millis()).unwrap(),
            echo_ms: now_ms,
            ..Probe::default()
        };
        let datagram = answer.encode_to_vec().into();
        self.conn().send_datagram(datagram).unwrap();
    }

    /// Gossip frames that it received.
    pub fn frames(&self) -> Vec<GossipFrame> {
        let heard = [&self.streams, &self.rest]
            .map(|heard| heard.lock().unwrap().clone())
            .concat();
        let frames = heard.iter().filter(|bytes| bytes.first() == Some(&FRAME));
        frames
            .filter_map(|bytes| GossipFrame::decode(&bytes[1..]).ok())
            .collect()
    }

    /// Bodies of the received streams that have this first byte.
    pub fn heard(&self, tag: u8) -> Vec<Vec<u8>> {
        let heard = self.streams.lock().unwrap();
        heard
            .iter()
            .filter(|bytes| bytes.first() == Some(&tag))
            .map(|bytes| bytes[1..].to_vec())
            .collect()
    }
}

/// Waits until the condition holds.
pub async fn eventually(what: &str, mut so: impl FnMut() -> bool) {
    let wait = async {
        // Ever less often: some conditions render all metrics of the process.
        let mut step = Duration::from_millis(5);
        while !so() {
            tokio::time::sleep(step).await;
            step = (step * 5 / 4).min(Duration::from_millis(250));
        }
    };
    tokio::time::timeout(crate::support::TEST_TIMEOUT, wait)
        .await
        .unwrap_or_else(|_| panic!("never: {what}"));
}

/// Accepts traffic on one port of every loopback address, over UDP and TCP, and never answers.
pub struct Silent {
    pub port: u16,
    /// Connection IDs of the QUIC handshakes, and the number of TCP connections.
    quic: Arc<Mutex<BTreeSet<Vec<u8>>>>,
    tcp: Arc<AtomicUsize>,
    tasks: [JoinHandle<()>; 2],
}

impl Silent {
    pub async fn start() -> Self {
        let (listener, socket) = both_transports("0.0.0.0:0").await;
        let port = listener.local_addr().unwrap().port();
        let quic = Arc::<Mutex<BTreeSet<Vec<u8>>>>::default();
        let tcp = Arc::<AtomicUsize>::default();
        let ids = Arc::clone(&quic);
        let opened = Arc::clone(&tcp);
        let packets = tokio::spawn(async move {
            let mut packet = vec![0; 2048];
            while let Ok((length, _)) = socket.recv_from(&mut packet).await {
                // RFC 9000, 17.2: flags, version, length of the destination connection ID, that ID.
                let id = packet[..length]
                    .get(6..)
                    .and_then(|rest| rest.get(..usize::from(packet[5])));
                if packet[0] & 0x80 != 0 {
                    ids.lock().unwrap().extend(id.map(<[u8]>::to_vec));
                }
            }
        });

        let connections = tokio::spawn(async move {
            let mut open = Vec::new();
            while let Ok((stream, _)) = listener.accept().await {
                opened.fetch_add(1, Ordering::SeqCst);
                open.push(stream);
            }
        });
        Self {
            port,
            quic,
            tcp,
            tasks: [packets, connections],
        }
    }

    /// QUIC handshakes and TCP connections so far.
    pub fn dials(&self) -> (usize, usize) {
        (
            self.quic.lock().unwrap().len(),
            self.tcp.load(Ordering::SeqCst),
        )
    }
}

impl Drop for Silent {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

/// TCP and UDP sockets on one port of this address, whose port is 0. A port that is free for TCP
/// may be in use for UDP.
pub async fn both_transports(any_port: &str) -> (TcpListener, UdpSocket) {
    loop {
        let listener = TcpListener::bind(any_port).await.unwrap();
        if let Ok(socket) = UdpSocket::bind(listener.local_addr().unwrap()).await {
            return (listener, socket);
        }
    }
}
