//! The rows of the table. Each queries the agent in dc1 for services in dc2.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use causeway_testkit::harness::{self, poll_delay, wait};
use causeway_testkit::usage;
use serde_json::json;

use crate::reads::{self, ReadResult, by_dns, by_http, pass, percentile};
use crate::subject::{Kind, ONE_WAY_DELAY, Subject};
use crate::table::{Figure, Table};

/// The configured round trip time in ms.
const RTT_MS: f64 = 2.0 * ONE_WAY_DELAY.as_millis() as f64;
const ROW_TIMEOUT: Duration = Duration::from_secs(120);
/// Names per round for measuring the first query.
const COLD_NAMES: usize = 50;
/// Concurrent readers during packet loss.
const READERS: usize = 200;
/// Changes per round, for each way to observe them.
const CHANGES: u32 = 11;
/// How long the concurrent readers send requests.
const LOAD_DURATION: Duration = Duration::from_secs(5);

/// The path of a read in default consistency mode.
fn current(service: &str) -> String {
    format!("/v1/health/service/{service}?dc=dc2")
}

/// The path of a stale read.
fn stale(service: &str) -> String {
    format!("/v1/health/service/{service}?dc=dc2&stale")
}

fn domain(service: &str) -> String {
    format!("{service}.service.dc2.consul.")
}

/// The HTTP and DNS ports of the agent in dc1.
fn ports(subject: &Subject) -> (u16, u16) {
    let agent = subject.node("dc1-agent");
    (agent.http, agent.dns)
}

/// Waits until reads in all modes and over DNS succeed three times in a row, without delays due to
/// earlier packet loss.
fn settle(subject: &Subject, service: &str) {
    let (http, dns) = ports(subject);
    let mut well = 0;
    wait(
        &format!("{} to answer well", subject.kind().name()),
        ROW_TIMEOUT,
        || {
            let seen = subject.within("dc1", || {
                [
                    by_http(http, &current(service)),
                    by_http(http, &stale(service)),
                    by_dns(dns, &domain(service)),
                ]
            });
            let good = seen.iter().all(|s| s.good && s.took < ONE_WAY_DELAY * 8);
            well = if good { well + 1 } else { 0 };
            if well == 3 {
                Ok(())
            } else {
                Err(format!("{seen:?}"))
            }
        },
    );
}

/// The round trip of a UDP packet, as a reference.
pub fn bare(subject: &Subject, table: &mut Table) {
    let figure = Figure {
        number: 0,
        name: "round trip of a bare UDP packet, p50",
        unit: "ms",
        goal: "80",
    };
    table.add(figure, subject.kind(), subject.round_trip(), "");
}

fn summarize(kind: &str, seen: &[ReadResult]) -> String {
    let bad: Vec<&ReadResult> = seen.iter().filter(|s| !s.good).collect();
    match bad.first() {
        None => String::new(),
        Some(first) => format!(
            "{} of {} {kind} failed: {}",
            bad.len(),
            seen.len(),
            first.summary
        ),
    }
}

/// Row 7 of the printed table: the latency of the first query for a name, for many names in
/// sequence.
pub fn cold(subject: &Subject, round: usize, table: &mut Table) {
    let (http, dns) = ports(subject);
    let names = |by: &str| {
        (0..COLD_NAMES)
            .map(|n| format!("cold-{by}-{round}-{n}"))
            .collect::<Vec<_>>()
    };
    let for_http = names("http");
    let for_dns = names("dns");
    subject.fill(&[for_http.clone(), for_dns.clone(), vec!["any".to_owned()]].concat());
    settle(subject, "any");
    let bare = subject.round_trip();
    let path: &[&str] = match subject.kind() {
        Kind::Causeway => &["dc1", "dc1", "dc1", "dc2", "dc2"],
        Kind::Consul => &["dc1", "dc1", "dc2"],
    };
    let unit = "ms above round trip";
    let figure = Figure {
        number: 7,
        name: "a UDP packet through as many bare processes, p50",
        unit,
        goal: "–",
    };
    table.add(
        figure,
        subject.kind(),
        subject.through_relays(path) - bare,
        &format!("{} processes", path.len()),
    );
    let (answers, cpu) =
        usage::measured(&[subject.pids("dc1"), subject.pids("dc2")].concat(), || {
            [
                (
                    "HTTP",
                    subject.within("dc1", || {
                        for_http
                            .iter()
                            .map(|n| by_http(http, &current(n)))
                            .collect::<Vec<_>>()
                    }),
                ),
                (
                    "DNS",
                    subject.within("dc1", || {
                        for_dns
                            .iter()
                            .map(|n| by_dns(dns, &domain(n)))
                            .collect::<Vec<_>>()
                    }),
                ),
            ]
        });
    let figure = Figure {
        number: 7,
        name: "CPU of all nodes from one such query to the next",
        unit: "ms",
        goal: "–",
    };
    table.add(
        figure,
        subject.kind(),
        cpu * 1e3 / (2 * COLD_NAMES) as f64,
        "",
    );

    for (by, seen) in answers {
        let times: Vec<f64> = seen.iter().map(ReadResult::ms).collect();
        println!(
            "  {} {by}: least {:.1}, quarter {:.1}, three quarters {:.1} ms",
            subject.kind().name(),
            percentile(&times, 0),
            percentile(&times, 25),
            percentile(&times, 75)
        );
        for (percent, goal) in [(50, "1.5"), (99, "4")] {
            let name = format!("first remote query of a name, {by}, p{percent}");
            let figure = Figure {
                number: 7,
                name: &name,
                unit,
                goal,
            };
            table.add(
                figure,
                subject.kind(),
                percentile(&times, percent) - bare,
                &summarize("reads", &seen),
            );
        }
    }
}

/// Row 8: many concurrent reads with packet loss, which applies to all IP packets in both
/// directions.
pub fn loss(subject: &Subject, round: usize, table: &mut Table) {
    let (http, dns) = ports(subject);
    for (percent, goal) in [(0, "– (the machine's own share)"), (1, "2.1"), (5, "2.7")] {
        let names: Vec<String> = (0..READERS)
            .map(|n| format!("loss-{percent}-{round}-{n}"))
            .collect();
        subject.fill(&[names.clone(), vec!["any".to_owned()]].concat());
        settle(subject, "any");
        let lost = subject.pair.lost();
        subject.pair.lose(percent);
        let answers = subject.within("dc1", || {
            let by_name = |n: usize| &names[n];
            [
                (
                    "DNS, cold",
                    reads::at_once(READERS, Duration::ZERO, |n| {
                        by_dns(dns, &domain(by_name(n)))
                    }),
                ),
                (
                    "HTTP, current",
                    reads::at_once(READERS, LOAD_DURATION, |n| {
                        by_http(http, &current(by_name(n)))
                    }),
                ),
            ]
        });
        println!(
            "  {} lost {} packets",
            subject.kind().name(),
            subject.pair.lost() - lost
        );
        subject.pair.lose(0);
        for (by, seen) in answers {
            let times: Vec<f64> = seen.iter().map(ReadResult::ms).collect();
            let name = format!("{READERS} at once at {percent} % loss, {by}, p99");
            let good = seen.iter().filter(|s| s.good).count();
            let summary = format!("p50 {:.2}, {good} answers", percentile(&times, 50) / RTT_MS);
            let summary = [summary, summarize("reads", &seen)]
                .into_iter()
                .filter(|s| !s.is_empty())
                .collect::<Vec<_>>()
                .join(", ");
            let figure = Figure {
                number: 8,
                name: &name,
                unit: "RTT",
                goal,
            };
            table.add(
                figure,
                subject.kind(),
                percentile(&times, 99) / RTT_MS,
                &summary,
            );
        }
    }
}

/// Row 13: the latency from sending a write to the leader of dc2 until dc1 has the change: in a
/// blocking query, and in the cache of the agent.
pub fn change(subject: &Subject, table: &mut Table) {
    let (http, _) = ports(subject);
    let leader = subject.node("dc2-server-1").http;
    let write = |port: u32| {
        let body = json!({
            "Node": "ext-change", "Address": "10.9.0.3",
            "Service": {"ID": "change", "Service": "change", "Address": "10.9.0.4", "Port": port},
        });
        harness::http::request(
            leader,
            "PUT",
            "/v1/catalog/register",
            body.to_string().as_bytes(),
        )
        .ok()
        .map(|_| ())
        .unwrap();
    };
    let has = |answer: &harness::http::Answer, port: u32| {
        answer.text().contains(&format!("\"Port\":{port}"))
    };
    subject.within("dc2", || write(1999));
    settle_on(subject, "change", 1999);
    let one_way = subject.round_trip() / 2.0;

    // Both functions read until the service has this port, and return the time.
    let waiting = |port: u32| {
        let mut index = 0;
        let ready = Instant::now();
        while ready.elapsed() < ROW_TIMEOUT {
            let path = format!("{}&index={index}&wait=30s", current("change"));
            let answer = harness::http::request(http, "GET", &path, b"");
            if has(&answer, port) {
                return Some(Instant::now());
            }
            index = answer.index();
        }
        None
    };
    let copy = |port: u32| {
        let path = format!("{}&cached", current("change"));
        let ready = Instant::now();
        while ready.elapsed() < ROW_TIMEOUT {
            if has(&harness::http::request(http, "GET", &path, b""), port) {
                return Some(Instant::now());
            }
            std::thread::park_timeout(Duration::from_millis(1));
        }
        None
    };

    for (role, from) in [
        ("a waiting reader", 2000),
        ("the agent's copy (`?cached`)", 3000),
    ] {
        let reader = |port| {
            if from == 2000 {
                waiting(port)
            } else {
                copy(port)
            }
        };
        let mut times = Vec::new();
        for port in from..from + CHANGES {
            let seen = std::thread::scope(|scope| {
                let reader = scope.spawn(|| subject.within("dc1", || reader(port)));
                // Give the blocking query time to reach the other datacenter.
                pass(ONE_WAY_DELAY * 8);
                let sent = Instant::now();
                subject.within("dc2", || write(port));
                reader.join().unwrap().map(|at| at.duration_since(sent))
            });
            times.push(seen.map_or(f64::NAN, |took| took.as_secs_f64() * 1e3));
        }
        let name = format!("a change in dc2 to {role} in dc1, p50");
        let figure = Figure {
            number: 13,
            name: &name,
            unit: "ms above one way",
            goal: "3",
        };
        table.add(figure, subject.kind(), percentile(&times, 50) - one_way, "");
    }
}

/// Waits until dc1 has this value.
fn settle_on(subject: &Subject, service: &str, port: u32) {
    let (http, _) = ports(subject);
    let path = current(service);
    wait("the first value", ROW_TIMEOUT, || {
        let answer = subject.within("dc1", || harness::http::request(http, "GET", &path, b""));
        if answer.text().contains(&format!("\"Port\":{port}")) {
            Ok(())
        } else {
            Err(answer.text())
        }
    });
}

/// Reads over a link that is known to be down.
const READS_OVER_DOWN_LINK: usize = 11;

/// Reads concurrently in default mode, in stale mode, and over DNS.
fn three(subject: &Subject) -> [ReadResult; 3] {
    let (http, dns) = ports(subject);
    subject.within("dc1", || {
        std::thread::scope(|scope| {
            let first = scope.spawn(|| by_http(http, &current("any")));
            let second = scope.spawn(|| by_http(http, &stale("any")));
            let third = scope.spawn(|| by_dns(dns, &domain("any")));
            [first, second, third].map(|read| read.join().unwrap())
        })
    })
}

fn show_three(
    table: &mut Table,
    kind: Kind,
    when: &str,
    seen: &[ReadResult; 3],
    goals: [&'static str; 3],
) {
    let names = [
        "a read that must be current",
        "a read that may be stale",
        "DNS",
    ];
    for ((seen, goal), what) in seen.iter().zip(goals).zip(names) {
        let name = format!("link cut, {when}: {what}");
        table.add(
            Figure {
                number: 20,
                name: &name,
                unit: "ms",
                goal,
            },
            kind,
            seen.ms(),
            &seen.summary,
        );
    }
}

/// Rows 20 and 21: partitions the datacenters until dc1 has detected it, and then for 5 s; measures
/// reads in between and the recovery.
pub fn cut(subject: &Subject, table: &mut Table) {
    let kind = subject.kind();
    subject.fill(&["any".to_owned()]);
    settle(subject, "any");

    subject.pair.cut(true);
    let begun = Instant::now();
    let (seen, known) = std::thread::scope(|scope| {
        let known = scope.spawn(|| {
            wait("dc1 to know", ROW_TIMEOUT, || {
                if subject.knows_dead() {
                    Ok(())
                } else {
                    Err("not yet".to_owned())
                }
            });
            begun.elapsed()
        });
        (three(subject), known.join().unwrap())
    });
    let deadline = "its deadline (HTTP client's, or 10 s)";
    show_three(
        table,
        kind,
        "at that moment",
        &seen,
        [deadline, "local speed, age shown", "local speed"],
    );
    let figure = Figure {
        number: 20,
        name: "link cut until dc1's own list says so",
        unit: "s",
        goal: "1.5",
    };
    table.add(figure, kind, known.as_secs_f64(), "");

    // Latencies are in milliseconds from now on: use the median of several reads.
    let mut rounds: Vec<[ReadResult; 3]> =
        (0..READS_OVER_DOWN_LINK).map(|_| three(subject)).collect();
    let seen = [0, 1, 2].map(|what| {
        rounds.sort_by_key(|round| round[what].took);
        rounds[READS_OVER_DOWN_LINK / 2][what].clone()
    });
    show_three(
        table,
        kind,
        "known dead",
        &seen,
        ["5", "local speed, age shown", "local speed"],
    );
    let reads = Duration::from_secs(5);
    let long = (begun.elapsed() + reads).as_secs();
    let [healed, copy] = heal(subject, reads);
    let figure = Figure {
        number: 21,
        name: "healed after it was known dead, first good answer",
        unit: "s",
        goal: "0.5",
    };
    table.add(figure, kind, healed, &format!("cut for {long} s"));
    let figure = Figure {
        number: 21,
        name: "the same: a read that may be stale is current",
        unit: "s",
        goal: "–",
    };
    table.add(figure, kind, copy, "");
    settle(subject, "any");

    let long = std::env::var("LONG_CUT").ok().and_then(|s| s.parse().ok());
    for seconds in [Some(5), long].into_iter().flatten() {
        subject.pair.cut(true);
        let [healed, _] = heal(subject, Duration::from_secs(seconds));
        let name = format!("healed after {seconds} s, first good answer");
        table.add(
            Figure {
                number: 21,
                name: &name,
                unit: "s",
                goal: "0.5",
            },
            kind,
            healed,
            "",
        );
        settle(subject, "any");
    }
    subject.await_links();
}

/// Reads ten times per second, ends the partition after this time, and returns the seconds until
/// the first successful response, and until a read that may be stale is current as well.
fn heal(subject: &Subject, after: Duration) -> [f64; 2] {
    let (http, _) = ports(subject);
    let stop = AtomicBool::new(false);
    let first = Mutex::new(None::<(Instant, Duration)>);
    let path = current("any");
    let read = || {
        let seen = by_http(http, &path);
        if seen.good {
            first
                .lock()
                .unwrap()
                .get_or_insert_with(|| (Instant::now(), seen.took));
        }
        seen
    };
    std::thread::scope(|scope| {
        scope.spawn(|| {
            subject.within("dc1", || {
                reads::steadily(Duration::from_millis(100), &stop, read)
            })
        });
        pass(after);
        // Ignore responses that were in transit when the partition began.
        *first.lock().unwrap() = None;
        subject.pair.cut(false);
        let healed = Instant::now();
        let mut took = None;
        while took.is_none() && healed.elapsed() < ROW_TIMEOUT {
            poll_delay();
            took = first
                .lock()
                .unwrap()
                .map(|(at, read)| (at.saturating_duration_since(healed), read));
        }
        println!(
            "  {} healed: first good answer after, of a read that took: {took:?}",
            subject.kind().name()
        );
        stop.store(true, Ordering::SeqCst);
        wait("a current copy", ROW_TIMEOUT, || {
            match subject.within("dc1", || by_http(http, &stale("any"))) {
                seen if seen.good && !seen.is_old => Ok(()),
                seen => Err(seen.summary),
            }
        });
        [
            took.map_or(f64::NAN, |(took, _)| took.as_secs_f64()),
            healed.elapsed().as_secs_f64(),
        ]
    })
}

/// Row 25: the impact on local clients in dc1 when all processes of dc2 hang and dc1 keeps sending
/// requests to them.
pub fn hung(subject: &Subject, table: &mut Table) {
    let kind = subject.kind();
    let (http, dns) = ports(subject);
    subject.fill_in("dc1", &["here".to_owned()]);
    subject.fill(&["any".to_owned()]);
    settle(subject, "any");
    let local = || {
        let stop = AtomicBool::new(false);
        let seen = std::thread::scope(|scope| {
            let read = || by_dns(dns, "here.service.consul.");
            let stop = &stop;
            let load = scope.spawn(move || {
                subject.within("dc1", || {
                    reads::steadily(Duration::from_millis(5), stop, read)
                })
            });
            pass(LOAD_DURATION);
            stop.store(true, Ordering::SeqCst);
            load.join().unwrap()
        });
        let failed = seen.iter().filter(|(_, s)| !s.good).count();
        (
            percentile(&seen.iter().map(|(_, s)| s.ms()).collect::<Vec<_>>(), 99),
            failed,
        )
    };

    // The same readers of dc2 run in both measurements, so that only the hang differs.
    let beside_readers = || {
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let request = || by_http(http, &current("any"));
            let stop = &stop;
            scope.spawn(move || {
                subject.within("dc1", || {
                    reads::steadily(Duration::from_millis(10), stop, request)
                })
            });
            let ((p99, failed), memory) = (local(), subject.memory("dc1"));
            stop.store(true, Ordering::SeqCst);
            subject.freeze("dc2", false);
            (p99, failed, memory)
        })
    };

    // Warms up.
    beside_readers();
    let (first, ..) = beside_readers();
    let (quiet, _, memory) = beside_readers();
    subject.freeze("dc2", true);
    let ((loud, failed, grown), cpu) = usage::measured(&subject.pids("dc1"), beside_readers);
    let grown = grown - memory;
    let name = "all of dc2 hangs, 100 reads/s of it: p99 of local DNS against before";
    let summary = format!("{quiet:.2} to {loud:.2} ms, {failed} failed");
    table.add(
        Figure {
            number: 25,
            name,
            unit: "x",
            goal: "1.1",
        },
        kind,
        loud / quiet,
        &summary,
    );
    let name = "the same: memory of dc1's processes, more than before";
    table.add(
        Figure {
            number: 25,
            name,
            unit: "MB",
            goal: "flat",
        },
        kind,
        grown,
        "",
    );
    let name = "the same: CPU of dc1's processes";
    table.add(
        Figure {
            number: 25,
            name,
            unit: "s",
            goal: "–",
        },
        kind,
        cpu,
        "",
    );
    let name = "two such measurements without a hang: the greater p99 against the other";
    table.add(
        Figure {
            number: 25,
            name,
            unit: "x",
            goal: "–",
        },
        kind,
        (first / quiet).max(quiet / first),
        "",
    );
    settle(subject, "any");
    subject.await_links();
}

/// Row 22: kills each of several gateways (with Consul, each follower in dc2) while dc1 reads.
pub fn gateway(subject: &mut Subject, table: &mut Table) {
    let kind = subject.kind();
    subject.fill(&["any".to_owned()]);
    settle(subject, "any");
    let (http, _) = ports(subject);
    let mut failed = 0;
    let mut reads = 0;
    let mut worst = f64::NEG_INFINITY;
    let mut first = String::new();
    for victim in subject.victims() {
        let space = subject.pair.datacenters[0].name.clone();
        let stop = AtomicBool::new(false);
        let seen = std::thread::scope(|scope| {
            let load = scope.spawn(|| {
                causeway_testkit::lab::enter(&space);
                let path = current("any");
                reads::steadily(Duration::from_millis(20), &stop, || by_http(http, &path))
            });
            pass(Duration::from_secs(1));
            subject.kill(&victim);
            pass(Duration::from_secs(4));
            stop.store(true, Ordering::SeqCst);
            load.join().unwrap()
        });
        let times: Vec<f64> = seen
            .iter()
            .filter(|(_, s)| s.good)
            .map(|(_, s)| s.ms())
            .collect();
        let extra = (percentile(&times, 100) - percentile(&times, 50)) / RTT_MS;
        let bad: Vec<&ReadResult> = seen.iter().map(|(_, s)| s).filter(|s| !s.good).collect();
        println!(
            "  {} {victim} killed: {} of {} reads failed, worst extra {extra:.2} RTT",
            kind.name(),
            bad.len(),
            seen.len()
        );
        if let (true, Some(bad)) = (first.is_empty(), bad.first()) {
            first = format!("{} after {:.0} ms", bad.summary, bad.ms());
        }
        (failed, reads, worst) = (failed + bad.len(), reads + seen.len(), worst.max(extra));
        subject.restart(&victim);
        settle(subject, "any");
    }

    let summary = format!(
        "of {reads}{}{first}",
        if first.is_empty() { "" } else { ": " }
    );
    let figure = Figure {
        number: 22,
        name: "gateway killed (Consul: a server of dc2): reads failed",
        unit: "reads",
        goal: "0",
    };
    table.add(figure, kind, failed as f64, &summary);
    let figure = Figure {
        number: 22,
        name: "the same: the worst good read above p50",
        unit: "RTT",
        goal: "2",
    };
    table.add(figure, kind, worst, "");
}
