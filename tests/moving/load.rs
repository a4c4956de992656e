//! Programs that keep running during a move, and the record of what they saw.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

use causeway_testkit::harness::{TEST_TIMEOUT, dns, pace_until, wait};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::json;

use crate::machine::Machine;
use crate::site::APP;

/// The pause between the rounds of each program.
const PACE: Duration = Duration::from_millis(100);

pub(crate) struct Load<'a> {
    agents: &'a [Machine],
    pub(crate) stop: AtomicBool,
    /// For each agent, a number that is odd while it is being switched.
    switches: Vec<AtomicUsize>,
    /// The keys whose writes were acknowledged.
    pub(crate) written: Mutex<Vec<String>>,
    /// The values to which the counter was raised by check-and-set.
    pub(crate) counted: Mutex<BTreeSet<u64>>,
    holders: AtomicUsize,
    /// For each agent, the number of times that it held the lock.
    pub(crate) held: Vec<AtomicUsize>,
    pub(crate) queries: AtomicUsize,
    /// Whether a server of Consul is dead. Consul's own agents then fail some DNS queries, with or
    /// without a move: they do not retry when that server refuses their connection.
    pub(crate) is_consul_server_dead: AtomicBool,
    /// The number of those failures.
    pub(crate) failures_of_consul: AtomicUsize,
    pub(crate) violations: Mutex<Vec<String>>,
    /// The step of the move, for the violations.
    pub(crate) step: Mutex<String>,
}

impl<'a> Load<'a> {
    pub(crate) fn new(agents: &'a [Machine]) -> Self {
        let counters = || agents.iter().map(|_| AtomicUsize::new(0)).collect();
        Self {
            agents,
            stop: AtomicBool::new(false),
            switches: counters(),
            written: Mutex::default(),
            counted: Mutex::default(),
            holders: AtomicUsize::new(0),
            held: counters(),
            queries: AtomicUsize::new(0),
            is_consul_server_dead: AtomicBool::new(false),
            failures_of_consul: AtomicUsize::new(0),
            violations: Mutex::default(),
            step: Mutex::default(),
        }
    }

    pub(crate) fn violate(&self, text: &str) {
        let text = format!("{}: {text}", self.step.lock().unwrap());
        eprintln!("violation during {text}");
        self.violations.lock().unwrap().push(text);
    }

    /// Repeats a round until the load is stopped.
    pub(crate) fn repeat(&self, mut round: impl FnMut()) {
        while !self.stop.load(SeqCst) {
            round();
            pace_until(Instant::now() + PACE);
        }
    }

    /// Excuses an agent, and its instance, from DNS while it is switched.
    pub(crate) fn switching(&self, agent: usize, switch: impl FnOnce(&Machine)) {
        self.switches[agent].fetch_add(1, SeqCst);
        switch(&self.agents[agent]);
        for (at, of) in (0..self.agents.len()).flat_map(|other| [(agent, other), (other, agent)]) {
            wait("the instance in DNS", TEST_TIMEOUT, || self.resolve(at, of));
        }
        self.switches[agent].fetch_add(1, SeqCst);
    }

    /// Asks one agent for the instance on another.
    fn resolve(&self, at: usize, of: usize) -> Result<(), String> {
        let name = format!("{}.web.service.consul", self.agents[of].name);
        let timeout = Duration::from_secs(20);
        let is_excused =
            || self.is_consul_server_dead.load(SeqCst) && self.agents[at].runs_consul();
        let was_excused = is_excused();
        let reply = dns::query_at(self.agents[at].at(8600), &name, RecordType::A, timeout);
        match reply {
            Ok(reply) if !reply.answers.is_empty() => Ok(()),
            Ok(reply) if reply.code == ResponseCode::ServFail && (was_excused || is_excused()) => {
                self.failures_of_consul.fetch_add(1, SeqCst);
                Ok(())
            }
            other => Err(format!("{name} at {}: {other:?}", self.agents[at].name)),
        }
    }

    pub(crate) fn query_dns(&self, at: usize) {
        let mut others = (0..self.agents.len()).cycle();
        self.repeat(|| {
            let of = others.next().unwrap();
            let switches = || [at, of].map(|agent| self.switches[agent].load(SeqCst));
            let before = switches();
            if before.iter().all(|count| count % 2 == 0) {
                let result = self.resolve(at, of);
                self.queries.fetch_add(1, SeqCst);
                if let Some(error) = result.err().filter(|_| before == switches()) {
                    self.violate(&error);
                }
            }
        });
    }

    /// Writes new keys, and raises a counter that all agents share.
    pub(crate) fn write_keys(&self, at: usize) {
        let agent = &self.agents[at];
        let is_done =
            |path: &str, body: &str| agent.http("PUT", path, APP, body).json() == Ok(true.into());
        let mut number = 0;
        self.repeat(|| {
            number += 1;
            let key = format!("written/{}/{number}", agent.name);
            if is_done(&format!("/v1/kv/{key}"), "1") {
                self.written.lock().unwrap().push(key);
            }

            let Ok(found) = agent.http("GET", "/v1/kv/counter", APP, "").json() else {
                return;
            };
            let next = found[0]["Flags"].as_u64().unwrap() + 1;
            let path = format!(
                "/v1/kv/counter?flags={next}&cas={}",
                found[0]["ModifyIndex"]
            );
            if is_done(&path, "") && !self.counted.lock().unwrap().insert(next) {
                self.violate(&format!("the counter was raised to {next} twice"));
            }
        });
    }

    /// Competes for one lock. A holder relies on it for much less than its lock delay.
    pub(crate) fn take_turns(&self, at: usize) {
        let agent = &self.agents[at];
        let put = |path: &str, body: &str| agent.http("PUT", path, APP, body).json();
        let settings = json!({"TTL": "10s", "LockDelay": "5s"}).to_string();
        self.repeat(|| {
            let Ok(created) = put("/v1/session/create", &settings) else {
                return;
            };
            let session = created["ID"].as_str().unwrap();
            let asked = Instant::now();
            let is_held = put(&format!("/v1/kv/lock?acquire={session}"), "") == Ok(true.into());
            if is_held && asked.elapsed() < Duration::from_secs(2) {
                if self.holders.fetch_add(1, SeqCst) > 0 {
                    self.violate(&format!("{} is a second holder of the lock", agent.name));
                }
                pace_until(Instant::now() + PACE);
                self.holders.fetch_sub(1, SeqCst);
                self.held[at].fetch_add(1, SeqCst);
            }
            // If these fail, the session's TTL frees the lock.
            let _ = put(&format!("/v1/kv/lock?release={session}"), "");
            let _ = put(&format!("/v1/session/destroy/{session}"), "");
        });
    }

    /// Waits until every agent has held the lock and written a key again.
    pub(crate) fn wait_for_progress(&self) {
        let counts = || -> Vec<usize> {
            let written = self.written.lock().unwrap();
            let keys = |agent: &Machine| {
                written
                    .iter()
                    .filter(|key| key.contains(&agent.name))
                    .count()
            };
            let held = self.held.iter().map(|count| count.load(SeqCst));
            held.chain(self.agents.iter().map(keys)).collect()
        };
        let before = counts();
        wait("progress on every agent", TEST_TIMEOUT, || {
            let now = counts();
            let has_grown = now.iter().zip(&before).all(|(now, before)| now > before);
            has_grown
                .then_some(())
                .ok_or_else(|| format!("{before:?} {now:?}"))
        });
    }
}
