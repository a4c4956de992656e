//! Reads of services, with their latency. Callers must be in the network namespace of the node;
//! threads that are started here inherit it.

use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use causeway_testkit::harness::{dns, http};
use hickory_proto::rr::RecordType;

/// Client timeout for DNS, the same as for HTTP in the test harness: long enough for Consul's own
/// timeouts to expire first.
const DNS_TIMEOUT: Duration = Duration::from_secs(20);

/// The result of a read.
#[derive(Debug, Clone)]
pub struct ReadResult {
    pub took: Duration,
    /// Whether the response has the service.
    pub good: bool,
    /// Whether it says over HTTP that its content is old.
    pub is_old: bool,
    /// A summary of the response.
    pub summary: String,
}

impl ReadResult {
    /// The latency in ms.
    pub fn ms(&self) -> f64 {
        self.took.as_secs_f64() * 1e3
    }
}

/// Reads a service over HTTP.
pub fn by_http(port: u16, path: &str) -> ReadResult {
    let begun = Instant::now();
    let answer = http::request(port, "GET", path, b"");
    let took = begun.elapsed();
    let text = answer.text();
    let good = answer.code == 200 && text.contains("\"Service\"");
    let summary = match answer.code {
        200 if !good => "200 without it".to_owned(),
        0 => unanswered(took, &text),
        200 => "200".to_owned(),
        code => format!(
            "{code} {}",
            text.chars()
                .take(120)
                .collect::<String>()
                .trim()
                .replace('|', "/")
        ),
    };
    let summary = match (
        answer.header("x-causeway-view-age"),
        answer.header("x-causeway-reason"),
    ) {
        (Some(age), Some(reason)) => format!("{summary}, age {age} ms, {reason}"),
        (Some(age), None) => format!("{summary}, age {age} ms"),
        (None, Some(reason)) => format!("{summary}, {reason}"),
        (None, None) => summary,
    };
    ReadResult {
        took,
        good,
        is_old: answer.header("x-causeway-reason").is_some(),
        summary,
    }
}

/// Reads a service over DNS.
pub fn by_dns(port: u16, name: &str) -> ReadResult {
    let begun = Instant::now();
    let reply = dns::query_within(port, name, RecordType::A, DNS_TIMEOUT);
    let took = begun.elapsed();
    match reply {
        Ok(reply) => {
            let n = reply.answers.len();
            ReadResult {
                took,
                good: n > 0,
                is_old: false,
                summary: format!("{:?}, {n} addresses", reply.code),
            }
        }
        Err(e) => ReadResult {
            took,
            good: false,
            is_old: false,
            summary: unanswered(took, &e),
        },
    }
}

fn unanswered(took: Duration, reason: &str) -> String {
    if took >= DNS_TIMEOUT {
        format!("none in {} s", DNS_TIMEOUT.as_secs())
    } else {
        format!("no answer: {reason}")
    }
}

/// Runs concurrent readers for this time, each with at least one read; `read` gets the number of
/// the reader.
pub fn at_once(
    readers: usize,
    time: Duration,
    read: impl Fn(usize) -> ReadResult + Sync,
) -> Vec<ReadResult> {
    let read = &read;
    let start = &std::sync::Barrier::new(readers);
    std::thread::scope(|scope| {
        let all: Vec<_> = (0..readers)
            .map(|reader| {
                scope.spawn(move || {
                    start.wait();
                    let begun = Instant::now();
                    let mut seen = vec![read(reader)];
                    while begun.elapsed() < time {
                        seen.push(read(reader));
                    }
                    seen
                })
            })
            .collect();
        all.into_iter()
            .flat_map(|thread| thread.join().unwrap())
            .collect()
    })
}

/// Reads at a fixed rate, independent of the responses, until `stop` is set; returns each result
/// with the time when it arrived.
pub fn steadily(
    every: Duration,
    stop: &AtomicBool,
    read: impl Fn() -> ReadResult + Sync,
) -> Vec<(Instant, ReadResult)> {
    let read = &read;
    std::thread::scope(|scope| {
        let begun = Instant::now();
        let mut calls = Vec::new();
        for n in 0_u32.. {
            pass((every * n).saturating_sub(begun.elapsed()));
            if stop.load(Ordering::SeqCst) {
                break;
            }
            calls.push(scope.spawn(move || {
                let seen = read();
                (Instant::now(), seen)
            }));
        }
        calls.into_iter().map(|call| call.join().unwrap()).collect()
    })
}

/// Waits.
pub fn pass(time: Duration) {
    let end = Instant::now() + time;
    while let Some(left) = end
        .checked_duration_since(Instant::now())
        .filter(|left| !left.is_zero())
    {
        std::thread::park_timeout(left);
    }
}

/// A percentile of these values.
pub fn percentile(times: &[f64], percent: usize) -> f64 {
    let mut sorted = times.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted
        .get((sorted.len() * percent / 100).min(sorted.len().saturating_sub(1)))
        .copied()
        .unwrap_or(f64::NAN)
}

/// Measures the median round trip of UDP packets to a peer that echoes them, in ms.
pub fn echo(near: &UdpSocket, packets: usize) -> f64 {
    near.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    let trip = |_| {
        let begun = Instant::now();
        near.send(b"echo")
            .and_then(|_| near.recv(&mut [0; 64]))
            .ok()?;
        Some(begun.elapsed().as_secs_f64() * 1e3)
    };
    percentile(&(0..packets).filter_map(trip).collect::<Vec<_>>(), 50)
}
