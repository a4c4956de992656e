//! WAN emulator in user space: one port, UDP and TCP, that forwards to a gateway. Its conditions
//! can change at any time.
//!
//! UDP: delay, jitter (no reordering), random loss, bursty loss (Gilbert-Elliott, counted in
//! packets), a rate with a queue of 500 ms, an MTU above which packets are silently dropped, a
//! firewall that drops all packets or all after the first few, a NAT that loses its state. TCP is
//! forwarded as bytes: delay and rate apply, data waits during a blackout, and connections can be
//! cut.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Packets queued in one direction of one flow.
const MAX_QUEUED_PACKETS: usize = 4096;
/// Longest queueing delay of a rate limit; later packets are dropped.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(500);
/// Headers of IPv4 and UDP.
const HEADER_BYTES: usize = 28;

/// Direction of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// From the dialler to the gateway.
    Out,
    /// From the gateway to the dialler.
    Back,
}

#[derive(Debug, Clone, Copy)]
struct Conditions {
    no_udp: bool,
    no_tcp: bool,
    dark: bool,
    /// Direction in which nothing passes.
    hushed: Option<Direction>,
    /// One way.
    delay: Duration,
    jitter: Duration,
    /// Share of UDP packets lost.
    loss: f64,
    /// Mean length of a loss burst, packets; 1: independent losses.
    burst: f64,
    /// Bytes a second, each way.
    rate: Option<u64>,
    /// Largest packet with its headers, bytes.
    mtu: usize,
    /// UDP packets that still pass; `None`: no limit.
    passes: Option<u64>,
}

impl Default for Conditions {
    fn default() -> Self {
        Self {
            no_udp: false,
            no_tcp: false,
            dark: false,
            hushed: None,
            delay: Duration::ZERO,
            jitter: Duration::ZERO,
            loss: 0.0,
            burst: 1.0,
            rate: None,
            mtu: 65_535,
            passes: None,
        }
    }
}

/// State of one direction.
#[derive(Debug)]
struct Pipe {
    /// Gilbert-Elliott state: inside a loss burst.
    bad: bool,
    /// When the last accepted byte has left, at the configured rate.
    free: Instant,
    /// When the last packet arrives.
    last: Instant,
}

#[derive(Debug)]
struct Shared {
    /// Gateway for new flows.
    target: Mutex<SocketAddr>,
    conditions: watch::Sender<Conditions>,
    pipes: [Mutex<Pipe>; 2],
    rebind: AtomicBool,
    /// Source address of packets to the gateway.
    source: Mutex<Option<IpAddr>>,
    dialled: AtomicU64,
    packets: AtomicU64,
    bytes: AtomicU64,
    lost: AtomicU64,
    /// Source connection IDs of QUIC Initial packets.
    handshakes: Mutex<HashSet<Vec<u8>>>,
}

impl Shared {
    fn now(&self) -> Conditions {
        *self.conditions.borrow()
    }

    /// Waits until TCP passes in this direction.
    async fn speaks(&self, direction: Direction) {
        let passes = |c: &Conditions| !c.dark && !c.no_tcp && c.hushed != Some(direction);
        // Cannot fail: `self` holds the sender.
        let _ = self.conditions.subscribe().wait_for(passes).await;
    }

    /// Arrival time of a UDP packet; `None`: lost.
    fn packet(&self, direction: Direction, len: usize) -> Option<Instant> {
        self.packets.fetch_add(1, Ordering::SeqCst);
        self.bytes.fetch_add(len as u64, Ordering::SeqCst);
        let arrives = self.fate(direction, len);
        if arrives.is_none() {
            self.lost.fetch_add(1, Ordering::SeqCst);
        }
        arrives
    }

    /// Takes one packet from the remaining budget, if there is any.
    fn spend(&self) -> bool {
        self.conditions.send_if_modified(|c| {
            let left = c.passes.and_then(|left| left.checked_sub(1));
            c.passes = left.or(Some(0));
            left.is_some()
        })
    }

    fn fate(&self, direction: Direction, len: usize) -> Option<Instant> {
        let c = self.now();
        if c.no_udp
            || c.dark
            || c.hushed == Some(direction)
            || len + HEADER_BYTES > c.mtu
            || (c.passes.is_some() && !self.spend())
        {
            return None;
        }
        let mut pipe = self.pipes[direction as usize].lock();
        if c.burst > 1.0 {
            let leave = 1.0 / c.burst;
            let enter = c.loss / (1.0 - c.loss) / c.burst;
            let turns = if pipe.bad { leave } else { enter };
            pipe.bad ^= rand::random_bool(turns);
            if pipe.bad {
                return None;
            }
        } else if rand::random_bool(c.loss) {
            return None;
        }
        pipe.due(&c, len, true)
    }
}

impl Pipe {
    fn due(&mut self, c: &Conditions, len: usize, drop_late: bool) -> Option<Instant> {
        let now = Instant::now();
        let mut out = now;
        if let Some(rate) = c.rate {
            out = self.free.max(now) + Duration::from_secs_f64(len as f64 / rate as f64);
            if drop_late && out > now + MAX_QUEUE_DELAY {
                return None;
            }
            self.free = out;
        }
        let jitter = c.jitter.mul_f64(rand::random_range(0.0..=1.0));
        self.last = self.last.max(out + c.delay + jitter);
        Some(self.last)
    }
}

/// The network between a dialler and one gateway.
pub struct Wan {
    pub addr: SocketAddr,
    shared: Arc<Shared>,
    cut: watch::Sender<u64>,
    tasks: Vec<JoinHandle<()>>,
}

impl Wan {
    pub async fn to(target: SocketAddr) -> Self {
        let (near, listener) = loop {
            let near = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            if let Ok(listener) = TcpListener::bind(near.local_addr().unwrap()).await {
                break (near, listener);
            }
        };
        let addr = near.local_addr().unwrap();
        let now = Instant::now();
        let pipe = || {
            Mutex::new(Pipe {
                bad: false,
                free: now,
                last: now,
            })
        };
        let shared = Arc::new(Shared {
            target: Mutex::new(target),
            conditions: watch::Sender::new(Conditions::default()),
            pipes: [pipe(), pipe()],
            rebind: AtomicBool::new(false),
            source: Mutex::default(),
            dialled: AtomicU64::new(0),
            packets: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            lost: AtomicU64::new(0),
            handshakes: Mutex::default(),
        });
        let cut = watch::Sender::new(0);
        let tasks = vec![
            tokio::spawn(udp(Arc::new(near), Arc::clone(&shared))),
            tokio::spawn(tcp(listener, Arc::clone(&shared), cut.subscribe())),
        ];
        Self {
            addr,
            shared,
            cut,
            tasks,
        }
    }

    fn set(&self, change: impl FnOnce(&mut Conditions)) {
        self.shared.conditions.send_modify(change);
    }

    /// Drops UDP, both ways.
    pub fn block_udp(&self, block: bool) {
        self.set(|c| c.no_udp = block);
    }

    /// Stalls TCP, new and established connections alike.
    pub fn block_tcp(&self, block: bool) {
        self.set(|c| c.no_tcp = block);
    }

    /// Lets only this many more UDP packets pass, both ways together.
    pub fn half_block_udp(&self, packets: u64) {
        self.set(|c| c.passes = Some(packets));
    }

    /// Drops UDP and stalls TCP.
    pub fn blackout(&self, dark: bool) {
        self.set(|c| c.dark = dark);
    }

    /// Blocks one direction only; `None`: neither.
    pub fn block_direction(&self, direction: Option<Direction>) {
        self.set(|c| c.hushed = direction);
    }

    /// Gives flows a new source port, as after a NAT lost its state.
    pub fn rebind(&self) {
        self.shared.rebind.store(true, Ordering::SeqCst);
    }

    /// Leads all packets and new TCP connections to another gateway, as a load balancer whose
    /// health check failed.
    pub fn set_target(&self, target: SocketAddr) {
        *self.shared.target.lock() = target;
        self.rebind();
    }

    /// Gives flows this source address. On Linux, all of 127.0.0.0/8 is local.
    pub fn set_source(&self, source: IpAddr) {
        *self.shared.source.lock() = Some(source);
        self.rebind();
    }

    /// Closes all TCP connections.
    pub fn cut_tcp(&self) {
        self.cut.send_modify(|n| *n += 1);
    }

    /// Sets the one-way delay and jitter of both directions.
    pub fn delay(&self, delay: Duration, jitter: Duration) {
        self.set(|c| (c.delay, c.jitter) = (delay, jitter));
    }

    /// Random loss of UDP packets, per thousand.
    pub fn loss(&self, per_thousand: u32) {
        self.burst_loss(per_thousand, 1.0);
    }

    /// Random loss of UDP packets, per thousand, in bursts of this mean length.
    pub fn burst_loss(&self, per_thousand: u32, burst: f64) {
        self.set(|c| (c.loss, c.burst) = (f64::from(per_thousand) / 1000.0, burst));
    }

    /// Bytes a second, each way; `None`: no limit.
    pub fn rate(&self, rate: Option<u64>) {
        self.set(|c| c.rate = rate);
    }

    /// Drops UDP packets that are larger than this with their headers.
    pub fn mtu(&self, mtu: usize) {
        self.set(|c| c.mtu = mtu);
    }

    /// TCP connections forwarded so far.
    pub fn tcp_connections(&self) -> u64 {
        self.shared.dialled.load(Ordering::SeqCst)
    }

    /// QUIC connections attempted so far.
    pub fn handshakes(&self) -> usize {
        self.shared.handshakes.lock().len()
    }

    /// The bytes in all UDP packets received so far.
    pub fn udp_bytes(&self) -> u64 {
        self.shared.bytes.load(Ordering::SeqCst)
    }

    /// UDP packets received so far, and how many of them were lost.
    pub fn packets(&self) -> (u64, u64) {
        (
            self.shared.packets.load(Ordering::SeqCst),
            self.shared.lost.load(Ordering::SeqCst),
        )
    }
}

impl Drop for Wan {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
        self.cut_tcp();
    }
}

/// Source connection ID of a QUIC Initial packet.
fn first_of_quic(packet: &[u8]) -> Option<Vec<u8>> {
    if packet.first()? & 0xf0 != 0xc0 {
        return None;
    }
    let source = 6 + usize::from(*packet.get(5)?);
    let len = usize::from(*packet.get(source)?);
    packet.get(source + 1..source + 1 + len).map(<[u8]>::to_vec)
}

/// One direction of a flow: sends packets in order, each when it is due.
fn lane(
    socket: Arc<UdpSocket>,
    to: SocketAddr,
) -> (mpsc::Sender<(Instant, Vec<u8>)>, JoinHandle<()>) {
    let (queue, mut waiting) = mpsc::channel::<(Instant, Vec<u8>)>(MAX_QUEUED_PACKETS);
    let task = tokio::spawn(async move {
        while let Some((due, bytes)) = waiting.recv().await {
            if due > Instant::now() {
                tokio::time::sleep_until(due).await;
            }
            let _ = socket.send_to(&bytes, to).await;
        }
    });
    (queue, task)
}

/// NAT state of one client.
struct Flow {
    out: mpsc::Sender<(Instant, Vec<u8>)>,
    tasks: [JoinHandle<()>; 3],
}

impl Flow {
    async fn new(near: &Arc<UdpSocket>, from: SocketAddr, shared: &Arc<Shared>) -> Self {
        let (source, target) = (*shared.source.lock(), *shared.target.lock());
        let far = UdpSocket::bind((source.unwrap_or(Ipv4Addr::LOCALHOST.into()), 0))
            .await
            .unwrap();
        let far = Arc::new(far);
        let (out, outward) = lane(Arc::clone(&far), target);
        let (back, inward) = lane(Arc::clone(near), from);
        let shared = Arc::clone(shared);
        let read = tokio::spawn(async move {
            let mut buffer = vec![0; 65536];
            loop {
                let Ok((len, _)) = far.recv_from(&mut buffer).await else {
                    continue;
                };
                if let Some(due) = shared.packet(Direction::Back, len) {
                    let _ = back.try_send((due, buffer[..len].to_vec()));
                }
            }
        });
        Self {
            out,
            tasks: [outward, inward, read],
        }
    }
}

impl Drop for Flow {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

async fn udp(near: Arc<UdpSocket>, shared: Arc<Shared>) {
    let mut flows: HashMap<SocketAddr, Flow> = HashMap::new();
    let mut buffer = vec![0; 65536];
    loop {
        let Ok((len, from)) = near.recv_from(&mut buffer).await else {
            continue;
        };
        if shared.rebind.swap(false, Ordering::SeqCst) {
            flows.clear();
        }
        if let Some(id) = first_of_quic(&buffer[..len]) {
            shared.handshakes.lock().insert(id);
        }
        let Some(due) = shared.packet(Direction::Out, len) else {
            continue;
        };
        let flow = match flows.entry(from) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(Flow::new(&near, from, &shared).await),
        };
        let _ = flow.out.try_send((due, buffer[..len].to_vec()));
    }
}

async fn tcp(listener: TcpListener, shared: Arc<Shared>, cut: watch::Receiver<u64>) {
    loop {
        let Ok((client, _)) = listener.accept().await else {
            continue;
        };
        let shared = Arc::clone(&shared);
        let mut cut = cut.clone();
        cut.mark_unchanged();
        tokio::spawn(async move {
            let passed = async {
                // While blocked, the SYN is lost and retransmitted.
                shared.speaks(Direction::Out).await;
                shared.dialled.fetch_add(1, Ordering::SeqCst);
                let target = *shared.target.lock();
                let Ok(server) = TcpStream::connect(target).await else {
                    return;
                };
                let ((client_in, client_out), (server_in, server_out)) =
                    (client.into_split(), server.into_split());
                // Half-close: each end learns of the other's end after all earlier data.
                tokio::join!(
                    pour(client_in, server_out, &shared, Direction::Out),
                    pour(server_in, client_out, &shared, Direction::Back)
                );
            };
            tokio::select! {
                () = passed => {}
                _ = cut.changed() => {}
            }
        });
    }
}

/// Forwards bytes in order. In a blackout they wait, since TCP would retransmit them.
async fn pour(
    mut from: tokio::net::tcp::OwnedReadHalf,
    mut to: tokio::net::tcp::OwnedWriteHalf,
    shared: &Shared,
    direction: Direction,
) {
    let (queue, mut waiting) = mpsc::channel::<(Instant, Vec<u8>)>(256);
    let read = async move {
        let mut buffer = vec![0; 65536];
        while let Ok(len @ 1..) = from.read(&mut buffer).await {
            let due = shared.pipes[direction as usize]
                .lock()
                .due(&shared.now(), len, false)
                .unwrap_or_else(Instant::now);
            if queue.send((due, buffer[..len].to_vec())).await.is_err() {
                return;
            }
        }
    };
    let write = async move {
        while let Some((due, bytes)) = waiting.recv().await {
            tokio::time::sleep_until(due).await;
            shared.speaks(direction).await;
            if to.write_all(&bytes).await.is_err() {
                return;
            }
        }
    };
    let mut write = std::pin::pin!(write);
    tokio::select! {
        () = read => write.await,
        () = &mut write => {}
    }
}
