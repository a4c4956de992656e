//! DNS queries at a fixed rate, independent of the responses (an open-loop load), which is the only
//! way to measure queueing delays.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

/// The number of sockets, each of which allows 65,536 outstanding queries.
const SOCKETS: usize = 16;
/// How long to wait for responses after the last query.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);

/// The results.
pub struct Paced {
    /// Queries sent per second, which may be less than requested if this machine is too slow.
    pub offered: f64,
    /// The latency of each response, in ms.
    pub times: Vec<f64>,
    /// How long queries were sent.
    pub time: Duration,
}

impl Paced {
    /// Responses per second with at most this latency.
    pub fn good(&self, age: Duration) -> f64 {
        let limit = age.as_secs_f64() * 1e3;
        self.times.iter().filter(|t| **t <= limit).count() as f64 / self.time.as_secs_f64()
    }
}

/// Encodes a query for the A records of a name.
fn question(name: &str) -> Vec<u8> {
    let mut bytes = vec![0, 0, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.trim_end_matches('.').split('.') {
        bytes.push(u8::try_from(label.len()).unwrap());
        bytes.extend_from_slice(label.as_bytes());
    }
    bytes.extend_from_slice(&[0, 0, 1, 0, 1]);
    bytes
}

/// Queries these names in turn, at this rate and for this time.
pub fn send_queries(port: u16, names: &[String], rate: f64, time: Duration) -> Paced {
    let sockets: Vec<UdpSocket> = (0..SOCKETS)
        .map(|_| {
            let socket = UdpSocket::bind(("127.0.0.1", 0)).unwrap();
            socket.connect(("127.0.0.1", port)).unwrap();
            socket.set_nonblocking(true).unwrap();
            socket
        })
        .collect();
    let mut questions: Vec<Vec<u8>> = names.iter().map(|n| question(n)).collect();
    let mut sent: Vec<Vec<Option<Instant>>> = vec![vec![None; 65_536]; SOCKETS];
    let mut times = Vec::new();
    let mut buffer = [0; 4096];
    let began = Instant::now();
    let mut number = 0;
    let mut last = began;

    loop {
        let now = Instant::now();
        let running = now - began < time;
        if !running && now - last > RESPONSE_TIMEOUT {
            break;
        }
        let due = if running {
            ((now - began).as_secs_f64() * rate) as usize
        } else {
            number
        };
        // Read responses in between, even if sending is behind schedule.
        let until = due.min(number + 64);
        while number < until {
            let socket = number % SOCKETS;
            let id = number / SOCKETS % 65_536;
            let which = number % questions.len();
            let question = &mut questions[which];
            question[..2].copy_from_slice(&u16::try_from(id).unwrap().to_be_bytes());
            sent[socket][id] = Some(Instant::now());
            let _ = sockets[socket].send(question);
            number += 1;
            last = now;
        }
        for (socket, sent) in sockets.iter().zip(&mut sent) {
            while let Ok(n) = socket.recv(&mut buffer) {
                let id = usize::from(u16::from_be_bytes([buffer[0], buffer[1]]));
                // Count only responses with records, not errors or truncated ones.
                if n > 12
                    && u16::from_be_bytes([buffer[6], buffer[7]]) > 0
                    && let Some(at) = sent[id].take()
                {
                    times.push(at.elapsed().as_secs_f64() * 1e3);
                }
            }
        }
    }
    Paced {
        offered: number as f64 / time.as_secs_f64(),
        times,
        time,
    }
}

/// A UDP server that sends each packet back, marked as having an answer: the lower bound for the
/// latency of a DNS server. Stops on drop.
pub struct Echo {
    pub port: u16,
    stop: std::sync::Arc<std::sync::atomic::AtomicBool>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Echo {
    /// Starts on a free port.
    pub fn start() -> Self {
        let socket = UdpSocket::bind(("127.0.0.1", 0)).unwrap();
        socket
            .set_read_timeout(Some(Duration::from_millis(100)))
            .unwrap();
        let port = socket.local_addr().unwrap().port();
        let stop = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
        let stop_flag = stop.clone();
        let thread = std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while !stop_flag.load(std::sync::atomic::Ordering::Relaxed) {
                if let Ok((n, from)) = socket.recv_from(&mut buffer) {
                    buffer[7] = 1;
                    let _ = socket.send_to(&buffer[..n], from);
                }
            }
        });
        Self {
            port,
            stop,
            thread: Some(thread),
        }
    }
}

impl Drop for Echo {
    fn drop(&mut self) {
        self.stop.store(true, std::sync::atomic::Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
