//! Programs that keep running during a move, and the record of what they saw.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

use causeway_testkit::harness::{TEST_TIMEOUT, dns, pace_until, wait};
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
    /// The agents and sessions whose programs rely on the lock.
    holders: Mutex<Vec<(usize, String)>>,
    /// The keys whose locks must not change hands, with their sessions. All agents try to take them.
    kept: Mutex<BTreeMap<String, String>>,
    /// For each agent, the number of times that it held the lock.
    pub(crate) held: Vec<AtomicUsize>,
    pub(crate) queries: AtomicUsize,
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
            holders: Mutex::default(),
            kept: Mutex::default(),
            held: counters(),
            queries: AtomicUsize::new(0),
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
        for (at, target) in
            (0..self.agents.len()).flat_map(|other| [(agent, other), (other, agent)])
        {
            wait("the instance in DNS", TEST_TIMEOUT, || {
                self.resolve(at, target)
            });
        }
        self.switches[agent].fetch_add(1, SeqCst);
    }

    /// Asks one agent for the instance on another.
    fn resolve(&self, at: usize, target: usize) -> Result<(), String> {
        let name = format!("{}.web.service.consul", self.agents[target].name);
        self.look_up(at, &name)
    }

    pub(crate) fn look_up(&self, at: usize, name: &str) -> Result<(), String> {
        let timeout = Duration::from_secs(20);
        let reply = dns::query_at(self.agents[at].at(8600), name, RecordType::A, timeout);
        match reply {
            Ok(reply) if !reply.answers.is_empty() => Ok(()),
            other => Err(format!("{name} at {}: {other:?}", self.agents[at].name)),
        }
    }

    pub(crate) fn query_dns(&self, at: usize) {
        let mut others = (0..self.agents.len()).cycle();
        self.repeat(|| {
            let target = others.next().unwrap();
            let switches = || [at, target].map(|agent| self.switches[agent].load(SeqCst));
            let before = switches();
            if before.iter().all(|count| count % 2 == 0) {
                let result = self.resolve(at, target);
                self.queries.fetch_add(1, SeqCst);
                if let Some(error) = result.err().filter(|_| before == switches()) {
                    self.violate(&error);
                }
            }
        });
    }

    /// Looks up names that must have an answer whenever the asking agent runs.
    pub(crate) fn query_names(&self, at: usize, names: &[&str]) {
        let mut names = names.iter().cycle();
        self.repeat(|| {
            let before = self.switches[at].load(SeqCst);
            if before % 2 == 1 {
                return;
            }
            let result = self.look_up(at, names.next().unwrap());
            self.queries.fetch_add(1, SeqCst);
            if let Some(error) = result
                .err()
                .filter(|_| before == self.switches[at].load(SeqCst))
            {
                self.violate(&error);
            }
        });
    }

    /// Writes new keys of this datacenter through an agent of another one.
    pub(crate) fn write_from(&self, agent: &Machine, datacenter: &str) {
        let mut number = 0;
        self.repeat(|| {
            number += 1;
            let key = format!("remote/{number}");
            if agent
                .http("PUT", &format!("/v1/kv/{key}?dc={datacenter}"), APP, "1")
                .json()
                == Ok(true.into())
            {
                self.written.lock().unwrap().push(key);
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

    /// Judges a grant of the lock while the program of another session still relies on it.
    ///
    /// That is a violation, except in one case in which Causeway takes no part: the earlier session
    /// has ended with its agent, and Consul has skipped the lock delay for an agent of its own.
    fn judge_overlap(&self, agent: &Machine, asked_consul: bool, earlier: &(usize, String)) {
        let (at, session) = earlier;
        let is_switched = self.switches[*at].load(SeqCst) % 2 == 1;
        let found = agent.get(&format!("/v1/session/info/{session}?consistent"), APP);
        let text = format!(
            "{} got the lock while {} relied on it, with the session {found}",
            agent.name, self.agents[*at].name
        );
        if asked_consul && is_switched && found == json!([]) {
            println!("Consul skipped its lock delay: {text}");
        } else {
            self.violate(&text);
        }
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
            let (asked, asked_consul) = (Instant::now(), agent.runs_consul());
            let is_held = put(&format!("/v1/kv/lock?acquire={session}"), "") == Ok(true.into());
            if is_held && asked.elapsed() < Duration::from_secs(2) {
                {
                    // The earlier holders wait here, so that they cannot end their sessions yet.
                    let mut holders = self.holders.lock().unwrap();
                    for earlier in holders.iter() {
                        self.judge_overlap(agent, asked_consul, earlier);
                    }
                    holders.push((at, session.to_owned()));
                }
                pace_until(Instant::now() + PACE);
                self.holders.lock().unwrap().retain(|it| it.0 != at);
                self.held[at].fetch_add(1, SeqCst);
            }
            // If these fail, the session's TTL frees the lock.
            let _ = put(&format!("/v1/kv/lock?release={session}"), "");
            let kept = self.kept.lock().unwrap().clone();
            for (key, owner) in kept {
                let is_granted =
                    put(&format!("/v1/kv/{key}?acquire={session}"), "") == Ok(true.into());
                if is_granted && self.kept.lock().unwrap().contains_key(&key) {
                    self.violate(&format!(
                        "{} took {key} from the session {owner}",
                        agent.name
                    ));
                }
            }
            let _ = put(&format!("/v1/session/destroy/{session}"), "");
        });
    }

    /// Acquires a lock that an agent must keep until [`Load::end_keeping`].
    pub(crate) fn keep_lock(&self, agent: &Machine) {
        let (key, session) = (
            format!("kept/{}", agent.name),
            agent.session(APP, &json!({})),
        );
        assert!(agent.acquire(&key, APP, &session));
        self.kept.lock().unwrap().insert(key, session);
    }

    /// Checks that an agent has kept its lock.
    pub(crate) fn end_keeping(&self, agent: &Machine) {
        let key = format!("kept/{}", agent.name);
        let found = agent.get(&format!("/v1/kv/{key}"), APP);
        let session = self.kept.lock().unwrap().remove(&key).unwrap();
        if found[0]["Session"] != session {
            self.violate(&format!("{} has lost its lock: {found}", agent.name));
        }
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
