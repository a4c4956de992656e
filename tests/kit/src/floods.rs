//! Floods that an attacker can send without a certificate, at the rate of one machine. Their
//! connections stay open until the returned value is dropped. Tests assert how the process behaves
//! meanwhile, `benches/figures` measures how fast.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query};
use hickory_proto::rr::rdata::opt::{EdnsCode, EdnsOption};
use hickory_proto::rr::{Name, RecordType};

use crate::harness::target::{Target, resident_kib};
use crate::harness::{self, StopOnDrop, TEST_TIMEOUT, dns};

/// What a local DNS client observed during a flood.
pub struct FloodImpact {
    /// Latency of each query, with its retries; sorted.
    pub took: Vec<Duration>,
    /// Queries that had to be retried.
    pub lost: usize,
    /// Largest growth of the process's resident memory.
    pub more_kib: u64,
}

/// Runs `flood` while a local client queries DNS continuously. Each query must be answered, if need
/// be after retries: a full socket buffer drops packets.
pub fn during<T>(target: &Target, flood: impl FnOnce() -> T) -> (T, FloodImpact) {
    let over = AtomicBool::new(false);
    let mut seen = FloodImpact {
        took: Vec::new(),
        lost: 0,
        more_kib: 0,
    };
    let result = std::thread::scope(|scope| {
        let client = scope.spawn(|| {
            while !over.load(Ordering::Relaxed) || seen.took.is_empty() {
                let began = Instant::now();
                loop {
                    let answer = dns::query_within(
                        target.node.dns,
                        "one.node.consul.",
                        RecordType::A,
                        Duration::from_secs(2),
                    );
                    if answer.as_ref().is_ok_and(|reply| reply.answers.len() == 1) {
                        break;
                    }
                    seen.lost += 1;
                    assert!(
                        began.elapsed() < TEST_TIMEOUT,
                        "DNS did not go on: {answer:?}"
                    );
                }
                seen.took.push(began.elapsed());
                if seen.took.len().is_multiple_of(8) {
                    seen.more_kib = seen.more_kib.max(resident_kib(&target.node));
                }
                harness::short_poll_delay();
            }
        });
        let ends = StopOnDrop(&over);
        let result = flood();
        drop(ends);
        client
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        result
    });
    seen.more_kib = seen
        .more_kib
        .max(resident_kib(&target.node))
        .saturating_sub(target.resident_kib);
    seen.took.sort_unstable();
    (result, seen)
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 4;

/// Headers of a gRPC request, in HPACK without table or Huffman coding.
fn head() -> Vec<u8> {
    let text = |text: &str| [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
    // POST, http, then the path.
    let mut out = [&[0x83, 0x86, 0x04][..], &text("/causeway.kv.v1.Kv/Get")].concat();
    for (name, value) in [("content-type", "application/grpc"), ("te", "trailers")] {
        out.extend([&[0][..], &text(name), &text(value)].concat());
    }
    out
}

/// Opens an HTTP/2 connection with this write timeout.
fn open(target: &Target, timeout: Duration) -> TcpStream {
    let mut stream = target.tcp(target.node.rpc);
    stream.set_write_timeout(Some(timeout)).unwrap();
    stream
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        .unwrap();
    stream.write_all(&frame(SETTINGS, 0, 0, &[])).unwrap();
    stream
}

/// Writes chunks until the server closes the connection or `max_bytes` bytes are sent. Returns the
/// bytes sent and whether it was closed.
fn pour(
    stream: &mut TcpStream,
    max_bytes: usize,
    mut chunk: impl FnMut() -> Vec<u8>,
) -> (usize, bool) {
    let mut sent = 0;
    while sent < max_bytes {
        let bytes = chunk();
        if let Err(error) = stream.write_all(&bytes) {
            // A server that stops reading is not overrun either; the connection is still open.
            let full = matches!(
                error.kind(),
                std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut
            );
            return (sent, !full);
        }
        sent += bytes.len();
    }
    (sent, false)
}

/// HTTP/2 rapid reset (CVE-2023-44487): the server must close each connection.
pub fn rapid_reset(target: &Target) -> Vec<TcpStream> {
    let head = head();
    let mut connections: Vec<TcpStream> = (0..4).map(|_| open(target, TEST_TIMEOUT)).collect();
    for stream in &mut connections {
        let mut id = 1_u32;
        let (_, cut) = pour(stream, 4 << 20, || {
            let calls = (0..64).flat_map(|_| {
                id += 2;
                let reset = frame(RST_STREAM, 0, id - 2, &8_u32.to_be_bytes());
                [frame(HEADERS, END_HEADERS, id - 2, &head), reset].concat()
            });
            calls.collect()
        });
        assert!(
            cut,
            "{} calls were made and given up at once, and nobody minded",
            id / 2
        );
    }
    connections
}

/// Makes this many calls and cancels them, all in one write. Returns whether the server still
/// answers a ping on that connection.
pub fn survives_cancelled_calls(target: &Target, count: u32) -> bool {
    const CANCEL: [u8; 4] = 8_u32.to_be_bytes();
    let mut bytes = Vec::new();
    for id in (0..count).map(|call| 2 * call + 1) {
        bytes.extend(frame(HEADERS, END_HEADERS, id, &head()));
        bytes.extend(frame(RST_STREAM, 0, id, &CANCEL));
    }
    bytes.extend(frame(PING, 0, 0, b"survived"));
    let mut stream = open(target, TEST_TIMEOUT);
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    if stream.write_all(&bytes).is_err() {
        return false;
    }
    let mut received = Vec::<u8>::new();
    let mut part = [0; 4096];
    while let Ok(count @ 1..) = stream.read(&mut part) {
        received.extend(&part[..count]);
        if received.windows(8).any(|text| text == b"survived") {
            return true;
        }
    }
    false
}

/// Endless CONTINUATION frames (CVE-2024-27316): the server must close each connection within 16
/// MiB.
pub fn endless_headers(target: &Target) -> Vec<TcpStream> {
    let mut connections: Vec<TcpStream> = (0..4).map(|_| open(target, TEST_TIMEOUT)).collect();
    for stream in &mut connections {
        stream.write_all(&frame(HEADERS, 0, 1, &head())).unwrap();
        // New fields in each frame, up to the frame size limit.
        let field = [&[0, 5][..], b"x-abc", &[100], &[b'v'; 100]].concat();
        let fields = field.repeat(16_000 / field.len());
        let (sent, cut) = pour(stream, 64 << 20, || frame(CONTINUATION, 0, 1, &fields));
        assert!(cut && sent < 16 << 20, "{sent} bytes of headers were taken");
    }
    connections
}

/// Empty DATA frames (CVE-2019-9518), and PING and SETTINGS frames whose acknowledgements are never
/// read.
pub fn empty_frames(target: &Target) -> Vec<TcpStream> {
    let mut connections = Vec::new();
    for (first, chunk) in [
        (
            frame(HEADERS, END_HEADERS, 1, &head()),
            frame(DATA, 0, 1, &[]),
        ),
        (Vec::new(), frame(PING, 0, 0, &[7; 8])),
        (Vec::new(), frame(SETTINGS, 0, 0, &[])),
    ] {
        connections.clear();
        for _ in 0..2 {
            // A server may stop reading once its responses queue up; the write then times out.
            let mut stream = open(target, Duration::from_secs(2));
            stream.write_all(&first).unwrap();
            let chunk = chunk.repeat(512);
            pour(&mut stream, 8 << 20, || chunk.clone());
            connections.push(stream);
        }
    }
    connections
}

/// Connects from another loopback address; all of 127.0.0.0/8 is local.
pub fn from(ip: Ipv4Addr, to: u16) -> Option<TcpStream> {
    use rustix::net::{AddressFamily, SocketType, bind, connect, socket};
    let socket = socket(AddressFamily::INET, SocketType::STREAM, None).ok()?;
    bind(&socket, &SocketAddrV4::new(ip, 0)).ok()?;
    connect(&socket, &SocketAddrV4::new(Ipv4Addr::LOCALHOST, to)).ok()?;
    Some(TcpStream::from(socket))
}

/// Idle connections from a hundred addresses to each port. Every second one sends an incomplete
/// request first.
pub fn idle_connections(target: &Target, count: usize) -> Vec<TcpStream> {
    let ports = [
        target.node.http,
        target.node.http,
        target.node.rpc,
        target.node.dns,
        target.node.serf,
    ];
    let mut connections = Vec::new();
    for n in 0..count {
        let ip = Ipv4Addr::new(127, 0, 1, 1 + u8::try_from(n % 100).unwrap());
        let port = ports[n / 100 % ports.len()];
        let Some(mut stream) = from(ip, port) else {
            continue;
        };
        if n % 2 == 0 {
            let begin: &[u8] = match port {
                p if p == target.node.http => b"PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nX-Slow: ",
                p if p == target.node.rpc => b"PRI * HTTP/2.0\r\n",
                _ => &[1],
            };
            let _ = stream.write_all(begin);
        }
        connections.push(stream);
    }
    assert!(
        connections.len() > count * 9 / 10,
        "{} connections of {count}: more files may have to be allowed",
        connections.len()
    );
    connections
}

/// A TLS ClientHello.
pub fn client_hello() -> Vec<u8> {
    let provider = causeway_certs::verify::provider();
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    let name = "server.dc1.consul".try_into().unwrap();
    let mut client = rustls::ClientConnection::new(Arc::new(config), name).unwrap();
    let mut hello = Vec::new();
    client.write_tls(&mut hello).unwrap();
    hello
}

/// A query with an EDNS buffer of 4,096 bytes.
pub fn question(name: &str, kind: RecordType, cookie: Option<&[u8]>) -> Message {
    let mut message = Message::new(7, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    let mut edns = Edns::new();
    edns.set_max_payload(4096);
    if let Some(cookie) = cookie {
        edns.options_mut().insert(EdnsOption::Unknown(
            u16::from(EdnsCode::Cookie),
            cookie.to_vec(),
        ));
    }
    message.set_edns(edns);
    message
}

/// A socket in 127.0.3.0/24, the network of a victim whose addresses are spoofed.
pub fn victim(target: &Target, last: u8) -> UdpSocket {
    let socket = UdpSocket::bind((IpAddr::from([127, 0, 3, last]), 0)).unwrap();
    socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    socket
        .connect(SocketAddr::from((Ipv4Addr::LOCALHOST, target.node.dns)))
        .unwrap();
    socket
}

/// Traffic of a flood with spoofed source addresses.
#[derive(Debug, Default)]
pub struct Spoofed {
    pub questions: usize,
    pub bytes_in: usize,
    pub bytes_out: usize,
    /// Responses that are not truncated.
    pub whole: usize,
    pub time: Duration,
}

/// Sends 30,000 queries for `web`, up to 10,000 a second, with spoofed addresses of ten victims.
pub fn spoofed_questions(target: &Target) -> Spoofed {
    let sockets: Vec<UdpSocket> = (10..20).map(|last| victim(target, last)).collect();
    for socket in &sockets {
        socket.set_nonblocking(true).unwrap();
    }
    let kinds = [
        RecordType::SRV,
        RecordType::A,
        RecordType::ANY,
        RecordType::TXT,
    ];
    let questions: Vec<Vec<u8>> = kinds
        .iter()
        .map(|kind| {
            question("web.service.consul.", *kind, None)
                .to_vec()
                .unwrap()
        })
        .collect();
    let (mut all, mut buffer) = (Spoofed::default(), [0; 65_535]);
    let mut collect = |all: &mut Spoofed| {
        for socket in &sockets {
            while let Ok(len) = socket.recv(&mut buffer) {
                all.bytes_out += len;
                all.whole += usize::from(buffer[2] & 0x02 == 0);
            }
        }
        all.bytes_out
    };
    let began = Instant::now();

    for beat in 1..=750 {
        harness::pace_until(began + Duration::from_millis(4) * beat);
        for socket in &sockets {
            for question in &questions {
                if let Ok(len) = socket.send(question) {
                    (all.questions, all.bytes_in) = (all.questions + 1, all.bytes_in + len);
                }
            }
        }
        collect(&mut all);
    }

    harness::wait("the last answers", TEST_TIMEOUT, || {
        let before = all.bytes_out;
        harness::poll_delay();
        if collect(&mut all) == before {
            Ok(())
        } else {
            Err(format!("{all:?}"))
        }
    });
    all.time = began.elapsed();
    all
}
