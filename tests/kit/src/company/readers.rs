//! The programs of the reference company, which note every answer that must never occur.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_proto::rr::RecordType;
use parking_lot::Mutex;

use super::Program;
use crate::deployment::Machine;
use crate::harness::http::{self, Answer};
use crate::harness::{dns, pace_until};
use crate::lab;

/// The time after which a program repeats a lookup or a failed request.
const INTERVAL: Duration = Duration::from_secs(2);
/// The number of DNS queries in a row that may go unanswered on a busy machine.
const MAX_UNANSWERED: u32 = 15;

/// An instance in a list.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Instance {
    pub(super) node: String,
    pub(super) address: String,
    pub(super) port: u16,
    version: String,
}

pub(super) type Instances = BTreeSet<Instance>;

/// The instances in a health list, or in the result of a prepared query.
pub(super) fn instances(answer: &Answer) -> Result<Instances, String> {
    let body = answer.json()?;
    let list = body.get("Nodes").unwrap_or(&body);
    let rows = list.as_array().unwrap().iter().map(|row| Instance {
        node: row["Node"]["Node"].as_str().unwrap().to_owned(),
        address: row["Node"]["Address"].as_str().unwrap().to_owned(),
        port: row["Service"]["Port"].as_u64().unwrap().try_into().unwrap(),
        version: row["Service"]["Meta"]["version"].to_string(),
    });
    Ok(rows.collect())
}

/// A blocking query for a plain name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Watch {
    /// The datacenter of its program.
    pub(super) datacenter: &'static str,
    pub(super) service: usize,
    /// Tells the queries of several programs apart, so that the agent cannot merge them.
    pub(super) program: usize,
}

#[derive(Default)]
pub(super) struct Notes {
    /// The last response to each watch.
    pub(super) watched: BTreeMap<Watch, Result<Instances, String>>,
    /// The answers that must never occur. Every service always has a healthy instance somewhere.
    pub(super) wrong: BTreeSet<String>,
}

/// The readers. Each ends after its next response once this is dropped.
#[derive(Default)]
pub struct Readers(pub(super) Arc<Mutex<Notes>>);

impl Readers {
    /// The number of watches whose last response has instances of a datacenter.
    pub fn served_by(&self, datacenter: &str) -> usize {
        let notes = self.0.lock();
        let first = notes.watched.values().flatten().filter_map(BTreeSet::first);
        first.filter(|one| one.node.starts_with(datacenter)).count()
    }

    /// One of the errors that the watches have now.
    pub fn error(&self) -> Option<String> {
        self.0
            .lock()
            .watched
            .values()
            .find_map(|last| last.as_ref().err().cloned())
    }

    /// The answers so far that must never occur.
    pub fn wrong(&self) -> BTreeSet<String> {
        self.0.lock().wrong.clone()
    }

    /// Lets a program in dc1 watch this many services, with further parameters such as `&dc=dc2`.
    pub fn watch_all(&self, program: &Program, services: usize, params: &'static str) {
        for service in 0..services {
            self.watch(
                program,
                Watch {
                    datacenter: "dc1",
                    service,
                    program: 0,
                },
                params,
                false,
            );
        }
    }

    /// Starts a watch. `may_fail`: whether the faults include the loss of its own servers, which is
    /// the only reason for which a plain name may fail.
    pub(super) fn watch(
        &self,
        program: &Program,
        watch: Watch,
        params: &'static str,
        may_fail: bool,
    ) {
        let none = Err("no response yet".to_owned());
        self.0.lock().watched.insert(watch, none);
        let (notes, program) = (Arc::downgrade(&self.0), program.clone());
        std::thread::spawn(move || {
            lab::enter(&program.space.name);
            let Program { space, token } = program;
            drop(space);
            let (mut index, mut is_known) = (0, false);
            loop {
                // The wait is longer than that of the judge, so a missed change is noticed.
                let path = format!(
                    "/v1/health/service/s{}?passing&stale&program={}&index={index}&wait=9m{params}",
                    watch.service, watch.program
                );
                let answer =
                    http::request_with(8500, "GET", &path, &[("X-Consul-Token", &token)], b"");
                let found = instances(&answer);
                let wrong = match found.as_ref().map(BTreeSet::first) {
                    Ok(None) => Some("no instances"),
                    // The second fallback is never needed.
                    Ok(Some(one)) => one.node.starts_with("dc3").then_some("a detour"),
                    Err(error) => (!may_fail || answer.code == 429).then_some(error.as_str()),
                };
                let wrong = wrong
                    .filter(|_| is_known)
                    .map(|what| format!("{watch:?}: {what}"));
                is_known |= found.as_ref().is_ok_and(|all| !all.is_empty());
                {
                    let Some(notes) = notes.upgrade() else { return };
                    let mut notes = notes.lock();
                    notes.wrong.extend(wrong);
                    notes.watched.insert(watch, found);
                }
                index = answer.index();
                if answer.code != 200 {
                    pace_until(Instant::now() + INTERVAL);
                }
            }
        });
    }

    /// Looks a name up by DNS, again and again.
    pub(super) fn look_up(&self, agent: &Machine, name: String) {
        let notes = Arc::downgrade(&self.0);
        let (space, machine) = (
            agent.space.as_ref().unwrap().name.clone(),
            agent.name.clone(),
        );
        std::thread::spawn(move || {
            lab::enter(&space);
            let (mut is_known, mut unanswered) = (false, 0);
            loop {
                let reply = dns::query_within(8600, &name, RecordType::SRV, INTERVAL);
                let Some(notes) = notes.upgrade() else { return };
                unanswered = if reply.is_ok() { 0 } else { unanswered + 1 };
                let wrong = match reply {
                    Ok(reply) if !reply.answers.is_empty() => {
                        is_known = true;
                        None
                    }
                    Ok(reply) => Some(reply.code.to_string()),
                    Err(error) => (unanswered > MAX_UNANSWERED).then_some(error),
                };
                let wrong = wrong
                    .filter(|_| is_known)
                    .map(|what| format!("{name} at {machine}: {what}"));
                notes.lock().wrong.extend(wrong);
                drop(notes);
                pace_until(Instant::now() + INTERVAL);
            }
        });
    }
}
