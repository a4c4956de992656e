//! Idle connections, connection shutdown, and failures of links and gateways.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use causeway_testkit::harness::{self, short_poll_delay};

use super::load::{self, connect, round_trip};
use super::table::{Goal, Table};
use super::{FLOW_TIMEOUT, FLOWS, Route, number};
use crate::reads::percentile;
use crate::subject::Subject;

/// Connections that are opened concurrently.
const CONCURRENCY: usize = 64;
/// Timeout for detecting that a connection was closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Idle connections per tunnel during a partition.
const IDLE_CONNECTIONS: usize = 10;
/// Time after a fault in which data may still arrive that was sent before it.
const IN_FLIGHT_TIME: Duration = Duration::from_millis(200);

/// The memory of a process, in kB.
fn memory(pid: u32) -> f64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .unwrap_or_default();
    line.split_whitespace()
        .next()
        .and_then(|n| n.parse().ok())
        .unwrap_or(f64::NAN)
}

/// Opens a connection, and waits for a response.
fn answered(at: SocketAddr) -> TcpStream {
    let mut stream = connect(at);
    round_trip(&mut stream).unwrap();
    stream
}

/// Opens this number of connections.
fn open(at: SocketAddr, count: usize) -> Vec<TcpStream> {
    let part = |n: usize| (0..n).map(|_| answered(at)).collect::<Vec<_>>();
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..CONCURRENCY)
            .map(|n| {
                scope
                    .spawn(move || part(count / CONCURRENCY + usize::from(n < count % CONCURRENCY)))
            })
            .collect();
        threads
            .into_iter()
            .flat_map(|thread| thread.join().unwrap())
            .collect()
    })
}

/// Counts the connections that still respond.
fn alive(streams: &mut [TcpStream]) -> usize {
    std::thread::scope(|scope| {
        let size = streams.len().div_ceil(CONCURRENCY).max(1);
        let threads: Vec<_> = streams
            .chunks_mut(size)
            .map(|part| {
                scope.spawn(|| {
                    part.iter_mut()
                        .filter_map(|stream| round_trip(stream).ok())
                        .count()
                })
            })
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .sum()
    })
}

/// The memory per idle connection in the process with the highest usage, and the impact on the
/// latency of other connections.
pub(super) fn idle(subject: &Subject, route: &Route, table: &mut Table) {
    let count = number("IDLE", 2000);
    subject.within("dc1", || drop(open(route.at, count.min(200))));
    let alone = subject.within("dc1", || load::questions(route.at));
    let before: Vec<f64> = route.pids.iter().map(|pid| memory(*pid)).collect();
    let connections = subject.within("dc1", || open(route.at, count));
    let each: Vec<f64> = route
        .pids
        .iter()
        .zip(&before)
        .map(|(pid, before)| (memory(*pid) - before) / count as f64)
        .collect();
    let worst = each.iter().copied().fold(0.0, f64::max);
    if !route.pids.is_empty() {
        table.add(
            Goal(9, "20"),
            &format!("one of {count} idle connections, in any process, kB"),
            route,
            worst,
        );
        println!("{:16}by process: {each:.1?}", "");
    }
    let beside = subject.within("dc1", || load::questions(route.at));
    let more = percentile(&beside, 99) - percentile(&alone, 99);
    table.add(
        Goal(9, "0"),
        &format!("what {count} idle connections add to the p99 of another, ms"),
        route,
        more,
    );
    drop(connections);
}

/// Waits until a counter of the service has increased by this amount; returns false after a
/// timeout.
fn grows(counter: &AtomicU64, from: u64, by: u64) -> bool {
    let began = Instant::now();
    while counter.load(Ordering::SeqCst) < from + by {
        if began.elapsed() > CLOSE_TIMEOUT {
            return false;
        }
        short_poll_delay();
    }
    true
}

/// Whether half-closed and reset connections are forwarded correctly, in both directions.
pub(super) fn ends(subject: &Subject, route: &Route, table: &mut Table) {
    let connect = || {
        let stream = answered(route.at);
        stream.set_read_timeout(Some(CLOSE_TIMEOUT)).unwrap();
        stream
    };
    let caller_ends = || {
        let mut stream = connect();
        stream.shutdown(Shutdown::Write).unwrap();
        let mut rest = Vec::new();
        stream.read_to_end(&mut rest).is_ok() && rest == b"bye"
    };
    let service_ends = || {
        let mut stream = connect();
        let before = load::AFTER_END.load(Ordering::SeqCst);
        let ended = stream.write_all(b"E").is_ok() && stream.read(&mut [0]).is_ok_and(|n| n == 0);
        ended && stream.write_all(&[b'.'; 1000]).is_ok() && grows(&load::AFTER_END, before, 1000)
    };
    let service_aborts = || {
        let mut stream = connect();
        let ended = stream.write_all(b"R").and_then(|()| stream.read(&mut [0]));
        ended.is_err_and(|e| e.kind() == ErrorKind::ConnectionReset)
    };
    let caller_aborts = || {
        let stream = connect();
        let before = load::RESET.load(Ordering::SeqCst);
        load::reset(stream);
        grows(&load::RESET, before, 1)
    };
    let passed = subject.within("dc1", || {
        [
            caller_ends(),
            service_ends(),
            service_aborts(),
            caller_aborts(),
        ]
    });
    let count = passed.iter().filter(|passed| **passed).count();
    table.add(
        Goal(14, "4"),
        "ends and resets, of 4, that arrive as they are",
        route,
        count as f64,
    );
}

/// The number of idle connections that are lost in a partition.
pub(super) fn cut(subject: &Subject, routes: &[&Route], table: &mut Table) {
    let mut connections: Vec<Vec<TcpStream>> = routes
        .iter()
        .map(|route| subject.within("dc1", || open(route.at, IDLE_CONNECTIONS)))
        .collect();
    let seconds = number("LONG", 40);
    subject.pair.cut(true);
    harness::pace_until(Instant::now() + Duration::from_secs(seconds as u64));
    subject.pair.cut(false);
    let live: Vec<usize> = std::thread::scope(|scope| {
        let threads: Vec<_> = connections
            .iter_mut()
            .map(|connections| scope.spawn(|| alive(connections)))
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect()
    });
    for (route, live) in routes.iter().zip(live) {
        let name = format!("of {IDLE_CONNECTIONS} idle connections, lost by a cut of {seconds} s");
        table.add(
            Goal(10, "0"),
            &name,
            route,
            (IDLE_CONNECTIONS - live) as f64,
        );
    }
}

/// A connection that receives data continuously, and verifies each byte.
#[derive(Default)]
struct Checked {
    /// When the last byte arrived, in ms since the start.
    last: AtomicU64,
    /// Whether the connection was closed, or a byte was wrong.
    lost: AtomicBool,
}

struct Busy {
    began: Instant,
    stop: Arc<AtomicBool>,
    flows: Vec<Arc<Checked>>,
    threads: Vec<JoinHandle<()>>,
}

impl Busy {
    fn start(at: SocketAddr) -> Self {
        let began = Instant::now();
        let stop = Arc::<AtomicBool>::default();
        let flows: Vec<Arc<Checked>> = (0..FLOWS).map(|_| Arc::default()).collect();
        let read = |flow: &Arc<Checked>| {
            let flow = flow.clone();
            let stop = stop.clone();
            let mut stream = connect(at);
            std::thread::spawn(move || {
                let (mut buffer, mut place) = (vec![0; 64 << 10], 0);
                stream.write_all(b"D").unwrap();
                while !stop.load(Ordering::Relaxed) {
                    let got = stream.read(&mut buffer).unwrap_or(0);
                    let right = buffer[..got]
                        .iter()
                        .zip(place..)
                        .all(|(byte, at)| *byte == load::pattern(at));
                    if got == 0 || !right {
                        return flow.lost.store(true, Ordering::SeqCst);
                    }
                    place += got as u64;
                    flow.last
                        .store(began.elapsed().as_millis() as u64, Ordering::SeqCst);
                }
            })
        };
        let threads = flows.iter().map(read).collect();
        Self {
            began,
            stop,
            flows,
            threads,
        }
    }

    /// Returns the seconds until all remaining connections have received data again; at least
    /// [`IN_FLIGHT_TIME`].
    fn resumed(&self) -> f64 {
        let now = Instant::now();
        let since = (now.duration_since(self.began) + IN_FLIGHT_TIME).as_millis() as u64;
        let waits = |flow: &Arc<Checked>| {
            !flow.lost.load(Ordering::SeqCst) && flow.last.load(Ordering::SeqCst) <= since
        };
        while self.flows.iter().any(waits) {
            if now.elapsed() > FLOW_TIMEOUT {
                return f64::NAN;
            }
            short_poll_delay();
        }
        now.elapsed().as_secs_f64()
    }

    /// Stops; returns the number of lost connections.
    fn end(self) -> usize {
        self.stop.store(true, Ordering::SeqCst);
        for thread in self.threads {
            let _ = thread.join();
        }
        self.flows
            .iter()
            .filter(|flow| flow.lost.load(Ordering::SeqCst))
            .count()
    }
}

/// Firewall rules that drop UDP on the link, and the command that removes all rules.
const NO_UDP: &str = "table ip faults {
    chain output { type filter hook output priority 0; oifname \"wan\" meta l4proto udp drop; }
    chain input { type filter hook input priority 0; iifname \"wan\" meta l4proto udp drop; }
}";
/// NAT rules that change the address of this datacenter.
const OTHER_ADDRESS: &str = "198.51.100.77";
const NAT: &str = "table ip faults {
    chain post { type nat hook postrouting priority 100; oifname \"wan\" meta l4proto udp snat to 198.51.100.77; }
}";
const REMOVE_FAULTS: &str = "table ip faults\ndelete table ip faults";

/// Active and idle connections while gateways restart and the network path changes.
pub(super) fn faults(subject: &mut Subject, route: &Route, table: &mut Table) {
    let count = number("IDLE", 2000);
    let mut idle = subject.within("dc1", || open(route.at, count));
    let busy = subject.within("dc1", || Busy::start(route.at));
    busy.resumed();
    let mut stall = |fault: &str, seconds: f64| {
        table.add(
            Goal(10, "2"),
            &format!("{fault}: until all of {FLOWS} busy connections go on, s"),
            route,
            seconds,
        );
    };
    for gateway in ["dc1-gateway", "dc2-gateway"] {
        subject.terminate(gateway);
        subject.launch(gateway);
        stall(&format!("{gateway} restarted"), busy.resumed());
        subject.await_links();
        subject.kill(gateway);
        subject.launch(gateway);
        stall(&format!("{gateway} killed and started"), busy.resumed());
        subject.await_links();
    }

    let [near, far] = &subject.pair.datacenters;
    far.ip(&format!("addr add {OTHER_ADDRESS}/24 dev wan"));
    far.nft(NAT);
    far.flush_conntrack();
    stall("a new address", busy.resumed());
    far.nft(REMOVE_FAULTS);
    far.flush_conntrack();
    busy.resumed();
    near.nft(NO_UDP);
    stall("UDP lost", busy.resumed());
    near.nft(REMOVE_FAULTS);
    stall("UDP back", busy.resumed());
    let seconds = number("LONG", 40);
    subject.pair.cut(true);
    harness::pace_until(Instant::now() + Duration::from_secs(seconds as u64));
    subject.pair.cut(false);
    stall(&format!("a cut of {seconds} s over"), busy.resumed());
    let live = subject.within("dc1", || alive(&mut idle));
    let name = format!("of {count} idle and {FLOWS} busy connections, lost by all of these faults");
    table.add(
        Goal(10, "0"),
        &name,
        route,
        (count - live + busy.end()) as f64,
    );
}
