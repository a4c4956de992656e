//! Judges the reference company after a fault, without help from an operator:
//!
//! 1. Every way of asking equals a consistent read at the source, and every watcher has heard of it.
//! 2. No reader got an answer without instances for a service that it knew.
//! 3. The bytes on each line return to their earlier rate.
//! 4. The verdict is green again. Each fault first waits for it to name the cause.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use hickory_proto::rr::RecordType;

use super::readers::{Instances, instances};
use super::{Company, Program};
use crate::harness::{TEST_TIMEOUT, pace_until, printed, wait};

/// The time over which a rate is measured. Replicas repeat their queries as often.
const RATE_INTERVAL: Duration = Duration::from_secs(5);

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
        let background = self.catalog.keep_changing();
        fault(self);
        let port = self.catalog.move_service();
        for branch in &self.branches {
            wait(
                &format!("the new port in {}", branch.name),
                TEST_TIMEOUT,
                || self.has_port(branch.name, port),
            );
        }
        drop(background);

        self.await_answers();
        self.await_replicas();
        self.await_quiet_lines();
        self.await_verdict("dc1", 0, "healthy");
        let empty = self.readers.0.lock().empty.clone();
        assert!(
            empty.is_empty(),
            "after {name}, healthy services had no instances: {empty:?}"
        );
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

    fn await_answers(&self) {
        let watched = self.readers.0.lock().watched.len();
        for service in 0..watched {
            let expected = Ok(self.source(self.serving, service));
            wait(
                &format!("the load balancer to have s{service}"),
                TEST_TIMEOUT,
                || same(&self.readers.0.lock().watched[&service], &expected),
            );
        }

        for service in 0..self.catalog.size.names {
            let expected = self.source("dc1", service);
            let port = expected
                .first()
                .map(|(_, port, _)| u16::try_from(*port).unwrap());
            for datacenter in self.deployment.datacenters() {
                let agent = self.deployment.agent(datacenter);
                let path = format!("/v1/health/service/s{service}?passing&dc=dc1");
                wait(
                    &format!("s{service} at {}", agent.name),
                    TEST_TIMEOUT,
                    || {
                        let stale = agent.get(&format!("{path}&stale"), "");
                        same(&instances(&stale)?, &expected)?;
                        same(&stale.header("x-consul-knownleader"), &Some("true"))?;
                        // Such a read crosses the line each time, so one service stands for all.
                        if service == 1 {
                            same(&instances(&agent.get(&path, ""))?, &expected)?;
                        }
                        let reply = agent
                            .dig(&format!("s{service}.service.dc1.consul"), RecordType::SRV)?;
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

    /// Measures the bytes a second that each branch receives.
    pub fn rates(&self) -> Vec<u64> {
        let received = || {
            self.branches
                .iter()
                .map(|branch| self.deployment.namespaces().bytes(branch.name)[0])
        };
        let (before, began) = (received().collect::<Vec<_>>(), Instant::now());
        pace_until(began + RATE_INTERVAL);
        let rate =
            |(after, before)| ((after - before) as f64 / began.elapsed().as_secs_f64()) as u64;
        received().zip(before).map(rate).collect()
    }

    fn await_quiet_lines(&mut self) {
        let rates = wait("quiet lines", TEST_TIMEOUT, || {
            let rates = self.rates();
            for (branch, rate) in self.branches.iter().zip(&rates) {
                // Probes are most of the idle traffic, and the number of links varies.
                let half_full = u64::from(branch.kbit) * 1000 / 8 / 2;
                let limit = branch
                    .idle_rate
                    .map_or(half_full, |idle| half_full.min(3 * idle));
                if *rate > limit {
                    return Err(format!(
                        "{} receives {rate} B/s, more than {limit}",
                        branch.name
                    ));
                }
            }
            Ok(rates)
        });
        println!("bytes a second at rest: {rates:?}");
        for (branch, rate) in self.branches.iter_mut().zip(rates) {
            branch.idle_rate.get_or_insert(rate);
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
