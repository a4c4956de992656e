//! The client and server applications, and their measurements. All of this runs in the network
//! namespace of its datacenter.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use causeway_testkit::harness::{self, dns, http};
use hickory_proto::rr::RecordType;
use serde_json::Value;

use super::{FLOW_TIMEOUT, PORT};

/// New connections per round, in sequence.
const SEQUENTIAL_CONNECTIONS: usize = 20;
/// Concurrent new connections, and their total number.
const CONCURRENCY: usize = 64;
const TOTAL_CONNECTIONS: usize = 2000;
/// The warm-up time of bulk transfers, and the duration of the measurement.
const WARM_UP_TIME: Duration = Duration::from_secs(3);
const MEASUREMENT_TIME: Duration = Duration::from_secs(6);
/// Requests and datagrams per round, and the interval between them.
pub(super) const CALLS: usize = 100;
const CALL_INTERVAL: Duration = Duration::from_millis(20);

/// Bytes that were received after the service had closed its direction, and connections that
/// clients reset.
pub(super) static AFTER_END: AtomicU64 = AtomicU64::new(0);
pub(super) static RESET: AtomicU64 = AtomicU64::new(0);

/// The byte at this offset of the endless data that the service sends.
pub(super) fn pattern(at: u64) -> u8 {
    (at / 8).to_le_bytes()[(at % 8) as usize]
}

/// Echoes 256 bytes at a time, and sends `bye` after the client has closed its direction. Special
/// requests begin with `D` (send endless data, see [`pattern`]), `E` (close this direction) or `R`
/// (reset the connection).
pub(super) fn serve(listener: &TcpListener) {
    for stream in listener.incoming() {
        let Ok(stream) = stream else { return };
        // Use small stacks, as there are thousands of idle connections.
        let _ = std::thread::Builder::new()
            .stack_size(96 << 10)
            .spawn(move || talk(stream));
    }
}

fn talk(mut stream: TcpStream) {
    let _ = stream.set_nodelay(true);
    let mut buffer = [0; 256];
    loop {
        match (stream.read(&mut buffer), buffer[0]) {
            (Ok(0), _) => return drop(stream.write_all(b"bye")),
            (Ok(_), b'D') => {
                let mut numbers = vec![0; 64 << 10];
                for block in 0.. {
                    let first = block * numbers.len() as u64 / 8;
                    for (number, bytes) in (first..).zip(numbers.as_chunks_mut().0) {
                        *bytes = number.to_le_bytes();
                    }
                    if stream.write_all(&numbers).is_err() {
                        return;
                    }
                }
            }
            (Ok(_), b'E') => {
                let _ = stream.shutdown(Shutdown::Write);
                while let Ok(n @ 1..) = stream.read(&mut buffer) {
                    AFTER_END.fetch_add(n as u64, Ordering::SeqCst);
                }
                return;
            }
            (Ok(_), b'R') => return reset(stream),
            (Ok(n), _) if stream.write_all(&buffer[..n]).is_ok() => {}
            (Err(e), _) if e.kind() == ErrorKind::ConnectionReset => {
                RESET.fetch_add(1, Ordering::SeqCst);
                return;
            }
            _ => return,
        }
    }
}

/// Closes a connection with a reset.
pub(super) fn reset(stream: TcpStream) {
    rustix::net::sockopt::set_socket_linger(&stream, Some(Duration::ZERO)).unwrap();
    drop(stream);
}

/// Echoes UDP datagrams.
pub(super) fn serve_udp() {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT)).unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0; 2048];
        while let Ok((len, from)) = socket.recv_from(&mut buffer) {
            let _ = socket.send_to(&buffer[..len], from);
        }
    });
}

pub(super) fn connect(at: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(at).unwrap();
    stream.set_nodelay(true).unwrap();
    stream.set_read_timeout(Some(FLOW_TIMEOUT)).unwrap();
    stream
}

/// Sends a request; returns the latency of the response in ms.
pub(super) fn round_trip(stream: &mut TcpStream) -> std::io::Result<f64> {
    let (began, mut answer) = (Instant::now(), [0; 256]);
    stream.write_all(&[b'?'; 256])?;
    stream.read_exact(&mut answer)?;
    Ok(began.elapsed().as_secs_f64() * 1000.0)
}

pub(super) fn first_answers(at: SocketAddr) -> Vec<f64> {
    round_trip(&mut connect(at)).unwrap();
    let one = |_| {
        let began = Instant::now();
        round_trip(&mut connect(at)).unwrap();
        began.elapsed().as_secs_f64() * 1000.0
    };
    (0..SEQUENTIAL_CONNECTIONS).map(one).collect()
}

/// Returns the number of connections, and connections per second.
pub(super) fn many_at_once(at: SocketAddr) -> (usize, f64) {
    let left = AtomicUsize::new(TOTAL_CONNECTIONS);
    let began = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..CONCURRENCY {
            scope.spawn(|| {
                while left
                    .try_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1))
                    .is_ok()
                {
                    round_trip(&mut connect(at)).unwrap();
                }
            });
        }
    });
    (
        TOTAL_CONNECTIONS,
        TOTAL_CONNECTIONS as f64 / began.elapsed().as_secs_f64(),
    )
}

/// Connections that receive data as fast as possible.
struct Bulk {
    stop: Arc<AtomicBool>,
    taken: Vec<Arc<AtomicU64>>,
    threads: Vec<JoinHandle<()>>,
}

impl Bulk {
    fn start(at: SocketAddr, flows: usize) -> Self {
        let (stop, taken): (Arc<AtomicBool>, Vec<Arc<AtomicU64>>) =
            (Arc::default(), (0..flows).map(|_| Arc::default()).collect());
        let reader = |taken: &Arc<AtomicU64>| {
            let stop = stop.clone();
            let taken = taken.clone();
            let mut stream = connect(at);
            std::thread::spawn(move || {
                let mut buffer = vec![0; 256 << 10];
                stream.write_all(b"D").unwrap();
                while !stop.load(Ordering::Relaxed) {
                    let Ok(n @ 1..) = stream.read(&mut buffer) else {
                        return;
                    };
                    taken.fetch_add(n as u64, Ordering::Relaxed);
                }
            })
        };
        let threads = taken.iter().map(reader).collect();
        Self {
            stop,
            taken,
            threads,
        }
    }

    fn read(&self) -> Vec<f64> {
        self.taken
            .iter()
            .map(|taken| taken.load(Ordering::Relaxed) as f64)
            .collect()
    }

    fn end(self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads {
            let _ = thread.join();
        }
    }
}

/// The results of bulk transfers.
pub(super) struct Rates {
    pub(super) mbit: f64,
    pub(super) fairness: f64,
    /// The latency of small requests during the transfers, in ms.
    pub(super) beside: Vec<f64>,
    /// The total, including the warm-up.
    pub(super) bytes: f64,
}

pub(super) fn bulk(at: SocketAddr, flows: usize) -> Rates {
    let mut small = connect(at);
    let bulk = Bulk::start(at, flows);
    harness::pace_until(Instant::now() + WARM_UP_TIME);
    let before = bulk.read();
    let began = Instant::now();
    let mut beside = Vec::new();
    while began.elapsed() < MEASUREMENT_TIME {
        beside.push(round_trip(&mut small).unwrap());
    }
    let seconds = began.elapsed().as_secs_f64();
    let after = bulk.read();
    bulk.end();
    let taken: Vec<f64> = after
        .iter()
        .zip(&before)
        .map(|(after, before)| after - before)
        .collect();
    let (sum, squares): (f64, f64) = taken
        .iter()
        .fold((0.0, 0.0), |(a, b), n| (a + n, b + n * n));
    let fairness = sum * sum / squares.max(1.0) / taken.len() as f64;
    Rates {
        mbit: sum * 8.0 / seconds / 1e6,
        fairness,
        beside,
        bytes: after.iter().sum(),
    }
}

/// The throughput of two connections that share the link, in Mbit/s.
pub(super) fn together(at: [SocketAddr; 2]) -> [f64; 2] {
    let both = at.map(|at| Bulk::start(at, 1));
    harness::pace_until(Instant::now() + WARM_UP_TIME);
    let began = Instant::now();
    let before = both.each_ref().map(Bulk::read);
    harness::pace_until(began + MEASUREMENT_TIME);
    let after = both.each_ref().map(Bulk::read);
    let seconds = began.elapsed().as_secs_f64();
    both.into_iter().for_each(Bulk::end);
    [0, 1].map(|n| (after[n][0] - before[n][0]) * 8.0 / seconds / 1e6)
}

/// Runs a function during bulk transfers.
pub(super) fn beside<T>(at: SocketAddr, flows: usize, work: impl FnOnce() -> T) -> T {
    let bulk = Bulk::start(at, flows);
    harness::pace_until(Instant::now() + WARM_UP_TIME);
    let done = work();
    bulk.end();
    done
}

/// The latency of calls at a fixed rate, in ms.
fn steadily(call: impl Fn(usize)) -> Vec<f64> {
    let began = Instant::now();
    let timed = |n: usize| {
        harness::pace_until(began + CALL_INTERVAL * u32::try_from(n).unwrap());
        let began = Instant::now();
        call(n);
        began.elapsed().as_secs_f64() * 1000.0
    };
    (0..CALLS).map(timed).collect()
}

/// Requests to the other datacenter through the agent at this port.
pub(super) fn calls(port: u16) -> Vec<f64> {
    steadily(|_| {
        let answer = http::request(port, "GET", "/v1/catalog/nodes?dc=dc2", b"");
        assert_eq!(answer.code, 200, "{}", answer.text());
    })
}

/// First DNS queries for services of the other datacenter.
pub(super) fn names(port: u16, names: &[String]) -> Vec<f64> {
    steadily(|n| {
        let reply = dns::query_within(
            port,
            &format!("{}.service.dc2.consul.", names[n]),
            RecordType::A,
            FLOW_TIMEOUT,
        )
        .unwrap();
        assert_eq!(reply.answers.len(), 1, "{}: {:?}", names[n], reply.code);
    })
}

/// The round trip of the link that gateway gossip uses, as measured by the gateway at this port.
pub(super) fn links(port: u16) -> Vec<f64> {
    let began = Instant::now();
    let rtt = |n: usize| {
        harness::pace_until(began + CALL_INTERVAL * u32::try_from(n).unwrap());
        let federation: Value = http::request(port, "GET", "/v1/internal/federation", b"")
            .json()
            .unwrap();
        let links = federation["Sites"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|datacenter| datacenter["Links"].as_array());
        let rtt = links.flatten().find_map(|link| link["RttUs"].as_f64());
        rtt.unwrap_or_else(|| panic!("{federation}")) / 1000.0
    };
    (0..CALLS).map(rtt).collect()
}

/// The latency of requests on a single connection.
pub(super) fn questions(at: SocketAddr) -> Vec<f64> {
    let mut stream = connect(at);
    (0..CALLS)
        .map(|_| round_trip(&mut stream).unwrap())
        .collect()
}

/// The round trip of UDP datagrams to the service, in ms. Lost ones count as one second.
pub(super) fn datagrams(at: SocketAddr) -> Vec<f64> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
    socket.connect(at).unwrap();
    socket
        .set_read_timeout(Some(Duration::from_secs(1)))
        .unwrap();
    let one = |n: usize| {
        let (began, mut answer) = (Instant::now(), [0; 2048]);
        let mut datagram = [b'?'; 1200];
        datagram[..8].copy_from_slice(&n.to_be_bytes());
        socket.send(&datagram).unwrap();
        while socket
            .recv(&mut answer)
            .is_ok_and(|len| answer[..len.min(8)] != datagram[..8])
        {}
        began.elapsed().as_secs_f64() * 1000.0
    };
    // Skip the first one, which opens the session.
    (0..=CALLS).map(one).skip(1).collect()
}
