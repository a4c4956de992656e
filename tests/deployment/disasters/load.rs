//! Continuous lookups and connections on several machines, with a record of every outcome.

use std::fmt;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use causeway_testkit::deployment::Machine;
use causeway_testkit::harness::{StopOnDrop, TEST_TIMEOUT, pace_until, wait};
use hickory_proto::rr::{RData, RecordType};

/// The port of all instances.
pub(super) const PORT: u16 = 8080;
/// Interval between two requests of a probe, and so the resolution of the measured times.
const REQUEST_INTERVAL: Duration = Duration::from_millis(200);
/// Time after which an impatient probe gives a connection up. The gateways would keep it for
/// minutes.
const PATIENCE: Duration = Duration::from_secs(1);

/// A way of asking for a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    Dns,
    Http,
    Connection,
}

const WAYS: [Way; 3] = [Way::Dns, Way::Http, Way::Connection];

/// The datacenter that answered, or the error.
pub(super) type Outcome = Result<String, String>;

struct Sample {
    began: Instant,
    ended: Instant,
    outcome: Outcome,
}

/// A program that asks for one service in one way, again and again.
pub(super) struct Probe<'a> {
    machine: &'a Machine,
    pub(super) service: &'static str,
    pub(super) way: Way,
    is_impatient: AtomicBool,
    is_stopped: AtomicBool,
    /// Held for as long as it runs.
    running: Mutex<()>,
    samples: Mutex<Vec<Sample>>,
}

impl fmt::Display for Probe<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} by {:?} in {}", self.service, self.way, self.caller())
    }
}

impl Probe<'_> {
    /// The datacenter in which it runs.
    pub(super) fn caller(&self) -> &str {
        &self.machine.datacenter
    }

    fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::SeqCst)
    }

    fn run(&self) {
        let _running = self.running.lock().unwrap();
        while !self.is_stopped() {
            let began = Instant::now();
            let outcome = match self.way {
                Way::Dns => self.ask_dns(),
                Way::Http => self.ask_http(),
                Way::Connection => self.connect(began),
            };
            let ended = Instant::now();
            self.samples.lock().unwrap().push(Sample {
                began,
                ended,
                outcome,
            });
            pace_until(began + REQUEST_INTERVAL);
        }
    }

    fn record(&self, kind: RecordType) -> Result<RData, String> {
        let reply = self
            .machine
            .dig(&format!("{}.service.consul", self.service), kind)?;
        reply
            .answers
            .first()
            .cloned()
            .ok_or_else(|| format!("{kind}: {reply:?}"))
    }

    fn ask_dns(&self) -> Outcome {
        self.record(RecordType::A)?;
        Ok(self
            .record(RecordType::TXT)?
            .to_string()
            .replace("datacenter=", ""))
    }

    fn ask_http(&self) -> Outcome {
        let path = format!("/v1/health/service/{}?passing", self.service);
        let list = self.machine.get(&path, "").json()?;
        let datacenter = list[0]["Node"]["Datacenter"].as_str();
        datacenter
            .map(str::to_owned)
            .ok_or_else(|| list.to_string())
    }

    fn connect(&self, began: Instant) -> Outcome {
        let address: Ipv4Addr = match self.record(RecordType::A)? {
            RData::A(found) if found.is_loopback() || found.0 == self.machine.address => found.0,
            other => return Err(format!("there is no route to {other}")),
        };
        let exchange = || {
            let mut stream = TcpStream::connect_timeout(&(address, PORT).into(), TEST_TIMEOUT)?;
            stream.set_read_timeout(Some(REQUEST_INTERVAL))?;
            stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
            let mut response = Vec::new();
            while let Err(error) = stream.read_to_end(&mut response) {
                let is_impatient = self.is_impatient.load(Ordering::SeqCst);
                let limit = if is_impatient { PATIENCE } else { TEST_TIMEOUT };
                if error.kind() != ErrorKind::WouldBlock
                    || began.elapsed() > limit
                    || self.is_stopped()
                {
                    return Err(error);
                }
            }
            Ok(String::from_utf8_lossy(&response).into_owned())
        };
        let response = self
            .machine
            .within(exchange)
            .map_err(|error| format!("{address}: {error}"))?;
        let datacenter = response
            .lines()
            .last()
            .and_then(|name| name.strip_suffix("-agent"));
        datacenter
            .map(str::to_owned)
            .ok_or_else(|| format!("{address} responded with {response:?}"))
    }
}

/// A probe for each machine, service and way.
pub(super) struct Load<'a>(Vec<Probe<'a>>);

impl<'a> Load<'a> {
    /// Runs the probes for as long as `work` takes.
    pub(super) fn during(
        machines: &[&'a Machine],
        services: &[&'static str],
        work: impl FnOnce(&Self),
    ) {
        let mut probes = Vec::new();
        for machine in machines {
            for service in services {
                probes.extend(WAYS.map(|way| Probe {
                    machine,
                    service,
                    way,
                    is_impatient: AtomicBool::new(false),
                    is_stopped: AtomicBool::new(false),
                    running: Mutex::default(),
                    samples: Mutex::default(),
                }));
            }
        }
        let load = Self(probes);
        std::thread::scope(|scope| {
            let _stops: Vec<_> = load
                .0
                .iter()
                .map(|probe| StopOnDrop(&probe.is_stopped))
                .collect();
            for probe in &load.0 {
                scope.spawn(|| probe.run());
            }
            work(&load);
        });
    }

    /// Ends the probes of a datacenter, which count no more. A query to an agent that is killed
    /// would wait for its whole timeout.
    pub(super) fn stop_in(&self, datacenter: &str) {
        for probe in self.probes().filter(|probe| probe.caller() == datacenter) {
            probe.is_stopped.store(true, Ordering::SeqCst);
            drop(probe.running.lock());
        }
    }

    fn probes(&self) -> impl Iterator<Item = &Probe<'a>> {
        self.0.iter().filter(|probe| !probe.is_stopped())
    }

    /// Lets exactly these probes give up connections that hang. A slow machine fails no other
    /// probe.
    pub(super) fn set_impatient(&self, selects: impl Fn(&Probe<'_>) -> bool) {
        for probe in &self.0 {
            probe.is_impatient.store(selects(probe), Ordering::SeqCst);
        }
    }

    /// Waits until the latest request of every probe began after `since` and has the right outcome.
    /// Describes the time that the slowest probe of each way took to get there.
    pub(super) fn await_outcomes(
        &self,
        what: &str,
        since: Instant,
        is_right: impl Fn(&Probe<'_>, &Outcome) -> bool,
    ) -> String {
        let time_of = |probe: &Probe<'_>| {
            let samples = probe.samples.lock().unwrap();
            let is_good =
                |sample: &&Sample| sample.began >= since && is_right(probe, &sample.outcome);
            let first = samples.iter().rev().take_while(is_good).last();
            let last = samples.last().map(|last| &last.outcome);
            first
                .map(|first| first.ended - since)
                .ok_or_else(|| format!("{probe}: {last:?}"))
        };
        let times: Vec<(Duration, &Probe<'_>)> = wait(what, TEST_TIMEOUT, || {
            self.probes()
                .map(|probe| Ok((time_of(probe)?, probe)))
                .collect()
        });
        let slowest = WAYS.map(|way| {
            let of_way = times.iter().filter(|(_, probe)| probe.way == way);
            let (time, probe) = of_way.max_by_key(|(time, _)| *time).unwrap();
            format!("{time:.1?} ({probe})")
        });
        slowest.join(", ")
    }

    /// Asserts that no request of these probes has failed since then, those in flight included.
    /// Returns the number of requests.
    pub(super) fn assert_no_failure(
        &self,
        what: &str,
        since: Instant,
        selects: impl Fn(&Probe<'_>) -> bool,
    ) -> usize {
        let now = Instant::now();
        let mut count = 0;
        let mut failures = Vec::new();
        for probe in self.probes().filter(|probe| selects(probe)) {
            wait(&format!("a request for {probe}"), TEST_TIMEOUT, || {
                let samples = probe.samples.lock().unwrap();
                let last = samples.last().filter(|last| last.began >= now);
                last.map(drop).ok_or_else(|| "it hangs".to_owned())
            });
            let samples = probe.samples.lock().unwrap();
            for sample in samples.iter().filter(|sample| sample.began >= since) {
                count += 1;
                if let Err(error) = &sample.outcome {
                    failures.push(format!(
                        "after {:.1?}, {probe}: {error}",
                        sample.began - since
                    ));
                }
            }
        }
        assert!(
            count > 0 && failures.is_empty(),
            "{what}: {} of {count} requests failed: {failures:#?}",
            failures.len()
        );
        count
    }
}
