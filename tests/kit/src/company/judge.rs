//! Judges the reference company after a fault, without help from an operator:
//!
//! 1. Every way of asking equals a consistent read at the source, and every watcher has heard of it.
//! 2. No reader got an answer without instances for a service that it knew, went unanswered for long,
//!    or got an error for a plain name while its own servers were up.
//! 3. The bytes on each line return to their earlier rate, and the recovery was no new first copy.
//! 4. The verdict is green again, and was not while a branch had old views. Each fault first waits for
//!    it to name the cause.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::{Duration, Instant};

use hickory_proto::rr::RecordType;

use super::readers::{Instances, Watch, instances};
use super::{Company, Program};
use crate::harness::{TEST_TIMEOUT, pace_until, printed, wait};

/// The time over which a rate is measured. Replicas repeat their queries as often.
const RATE_INTERVAL: Duration = Duration::from_secs(5);
/// The age of a view by which the verdict must have noticed it, with room for a busy machine.
const NOTICED_AGE_MS: u64 = 30_000;
/// The most that the changes in the background cost a line, in bytes a second.
const BACKGROUND_RATE: u64 = 4000;
/// The most that the handshakes of new links cost it after one fault, in bytes.
const HANDSHAKE_BYTES: u64 = 400_000;

fn same<T: PartialEq + Debug>(found: &T, expected: &T) -> Result<(), String> {
    let differs = || {
        format!(
            "{:.300} instead of {:.300}",
            format!("{found:?}"),
            format!("{expected:?}")
        )
    };
    (found == expected).then_some(()).ok_or_else(differs)
}

impl Company {
    /// Causes a fault while the catalog changes, and judges the result.
    pub fn endure(&mut self, name: &str, fault: impl FnOnce(&mut Self)) {
        let began = Instant::now();
        println!("the fault: {name}");
        let bytes_before = self.bytes();
        let background = self.catalog.keep_changing();
        fault(self);
        let port = self.catalog.move_service();
        for branch in &self.branches {
            wait(
                &format!("the new port in {}", branch.name),
                TEST_TIMEOUT,
                || {
                    self.check_verdict(branch.name);
                    self.has_port(branch.name, port)
                },
            );
        }
        drop(background);

        self.await_answers();
        self.await_replicas();
        self.check_recovery(&bytes_before, began);
        self.await_quiet_lines();
        self.await_verdict("dc1", 0, "healthy");
        let wrong = self.readers.wrong();
        assert!(wrong.is_empty(), "wrong answers after {name}: {wrong:?}");
        println!("passed after {:.0?}", began.elapsed());
    }

    /// Whether DNS in a branch has the port of [`super::Catalog::move_service`].
    pub fn has_port(&self, branch: &str, port: u16) -> Result<(), String> {
        let reply = self
            .deployment
            .agent(branch)
            .dig("s1.service.dc1.consul", RecordType::SRV)?;
        same(&reply.ports().first(), &Some(&port))
    }

    fn source(&self, datacenter: &str, service: usize) -> Instances {
        let path = format!("/v1/health/service/s{service}?passing&consistent&dc={datacenter}");
        wait(&path, TEST_TIMEOUT, || {
            instances(&self.deployment.agent(datacenter).get(&path, ""))
        })
    }

    /// The datacenter that should answer a plain name in another one, with its instances.
    fn first_choice(&self, from: &str, service: usize) -> (&'static str, Instances) {
        let here = (from == self.serving).then(|| (self.serving, self.source(from, service)));
        let here = here.filter(|(_, instances)| !instances.is_empty());
        here.unwrap_or_else(|| ("dc2", self.source("dc2", service)))
    }

    /// Fails if the verdict is green while a branch keeps answering from an old view.
    fn check_verdict(&self, branch: &str) {
        let age = || {
            let path = "/v1/health/service/s1?dc=dc1&stale";
            let answer = self.deployment.agent(branch).get(path, "");
            answer.header("x-causeway-view-age")?.parse::<u64>().ok()
        };
        if let Some(before) = age().filter(|age| *age > NOTICED_AGE_MS) {
            let token = self.deployment.token("dc1");
            let verdict = self.deployment.agent("dc1").cli_as(&token, &["health"]);
            let is_wrong = verdict.status.success() && age() > Some(before);
            assert!(
                !is_wrong,
                "{branch} is {before} ms behind: {}",
                printed(&verdict)
            );
        }
    }

    /// Waits until the watches of these services, and the plain names in DNS, have the instances
    /// that they should.
    pub fn await_plain_names(&self, is_judged: impl Fn(&usize) -> bool) {
        let mut watches = Vec::from_iter(self.readers.0.lock().watched.keys().copied());
        watches.retain(|watch| is_judged(&watch.service));
        for watch @ Watch {
            datacenter,
            service,
            ..
        } in watches
        {
            let expected = Ok(self.first_choice(datacenter, service).1);
            wait(&format!("{watch:?}"), TEST_TIMEOUT, || {
                same(&self.readers.0.lock().watched[&watch], &expected)
            });
        }
        for service in self.catalog.losable() {
            let (expected, _) = self.first_choice("dc1", service);
            let name = format!("s{service}.service.consul");
            wait(&format!("{name} from {expected}"), TEST_TIMEOUT, || {
                let reply = self.deployment.agent("dc1").dig(&name, RecordType::SRV)?;
                let record = reply.answers.first().ok_or("no record")?.to_string();
                same(&record.rsplit('.').nth(2), &Some(expected))
            });
        }
    }

    fn await_answers(&self) {
        self.await_plain_names(|_| true);
        for service in 0..self.catalog.size.names {
            let expected = self.source("dc1", service);
            let port = expected.first().map(|one| one.port);
            let addresses = BTreeSet::from_iter(expected.iter().map(|one| one.address.clone()));
            let name = format!("s{service}.service.dc1.consul");
            wait(&format!("the addresses of {name}"), TEST_TIMEOUT, || {
                let reply = self.deployment.agent("dc1").dig(&name, RecordType::A)?;
                let found = BTreeSet::from_iter(reply.answers.iter().map(ToString::to_string));
                // A response has only a few of them.
                let is_right = !found.is_empty() && found.is_subset(&addresses);
                is_right.then_some(()).ok_or(format!("{found:?}"))
            });
            for datacenter in self.deployment.datacenters() {
                let agent = self.deployment.agent(datacenter);
                let path = format!("/v1/health/service/s{service}?passing&dc=dc1");
                wait(
                    &format!("s{service} at {}", agent.name),
                    TEST_TIMEOUT,
                    || {
                        self.check_verdict(datacenter);
                        let stale = agent.get(&format!("{path}&stale"), "");
                        same(&instances(&stale)?, &expected)?;
                        same(&stale.header("x-consul-knownleader"), &Some("true"))?;
                        // Such a read crosses the line each time, so one service stands for all.
                        if service == 1 {
                            same(&instances(&agent.get(&path, ""))?, &expected)?;
                            let result = agent.get("/v1/query/s1/execute?dc=dc1", "");
                            same(&instances(&result)?, &expected)?;
                        }
                        let reply = agent.dig(&name, RecordType::SRV)?;
                        same(&reply.ports().first().copied(), &port)
                    },
                );
            }
        }
        for branch in &self.branches {
            let agent = self.deployment.agent(branch.name);
            wait(
                &format!("a connection from {}", branch.name),
                TEST_TIMEOUT,
                || {
                    same(
                        &agent.connect("web.service.dc1.consul")?.as_str(),
                        &"dc1-agent",
                    )
                },
            );
        }
    }

    /// Whether a branch has the keys and the rules of the primary.
    pub fn has_replicas(&self, branch: &str) -> Result<(), String> {
        let operator = Program::new(
            self.deployment.agent(branch),
            &self.deployment.token(branch),
        );
        for (path, field) in [
            ("/v1/kv/shared/?recurse", "Value"),
            ("/v1/config/service-resolver", "Name"),
        ] {
            let read = |program: &Program| -> Result<Vec<_>, String> {
                let list = program.request("GET", path, "").json()?;
                Ok(list
                    .as_array()
                    .unwrap()
                    .iter()
                    .map(|item| item[field].clone())
                    .collect())
            };
            same(&read(&operator)?, &read(&self.catalog.operator)?)?;
        }
        Ok(())
    }

    fn await_replicas(&self) {
        for branch in &self.branches {
            wait(
                &format!("the replicas of {}", branch.name),
                TEST_TIMEOUT,
                || self.has_replicas(branch.name),
            );
        }
    }

    /// The bytes that have crossed the line of each branch, in both directions.
    fn bytes(&self) -> Vec<u64> {
        let both = |name| self.deployment.namespaces().bytes(name).iter().sum();
        self.branches
            .iter()
            .map(|branch| both(branch.name))
            .collect()
    }

    /// Measures the bytes a second on the line of each branch.
    pub fn rates(&self) -> Vec<u64> {
        let (before, began) = (self.bytes(), Instant::now());
        pace_until(began + RATE_INTERVAL);
        let rate =
            |(after, before)| ((after - before) as f64 / began.elapsed().as_secs_f64()) as u64;
        self.bytes().into_iter().zip(before).map(rate).collect()
    }

    fn check_recovery(&self, before: &[u64], began: Instant) {
        for ((branch, before), after) in self.branches.iter().zip(before).zip(self.bytes()) {
            if let Some((rate, first_copy)) = branch.at_rest {
                let usual = (3 * rate + BACKGROUND_RATE) * began.elapsed().as_secs();
                let (used, limit) = (after - before, usual + HANDSHAKE_BYTES + first_copy / 2);
                println!("{} used {used} bytes of {limit}", branch.name);
                assert!(used <= limit, "{} copied its data again", branch.name);
            }
        }
    }

    fn await_quiet_lines(&mut self) {
        let rates = wait("quiet lines", TEST_TIMEOUT, || {
            let rates = self.rates();
            for (branch, rate) in self.branches.iter().zip(&rates) {
                // Probes are most of the idle traffic, and the number of links varies.
                let half_full = u64::from(branch.kbit) * 1000 / 8 / 2;
                let limit = branch
                    .at_rest
                    .map_or(half_full, |(idle, _)| half_full.min(3 * idle));
                if *rate > limit {
                    return Err(format!(
                        "{} uses {rate} B/s, more than {limit}",
                        branch.name
                    ));
                }
            }
            Ok(rates)
        });
        println!("bytes a second at rest: {rates:?}");
        let at_rest = rates.into_iter().zip(self.bytes());
        for (branch, now) in self.branches.iter_mut().zip(at_rest) {
            branch.at_rest.get_or_insert(now);
        }
    }

    /// Waits until `causeway health` in a datacenter exits with this code, and says these words.
    pub fn await_verdict(&self, datacenter: &str, code: i32, words: &str) {
        let (agent, token) = (
            self.deployment.agent(datacenter),
            self.deployment.token("dc1"),
        );
        wait(
            &format!("health to exit with {code} and say {words:?}"),
            TEST_TIMEOUT,
            || {
                let output = agent.cli_as(&token, &["health"]);
                let text = printed(&output);
                (output.status.code() == Some(code) && text.contains(words))
                    .then_some(())
                    .ok_or(text)
            },
        );
    }
}
