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

/// The node, the port and the version of each instance in a list.
pub(super) type Instances = BTreeSet<(String, u64, String)>;

pub(super) fn instances(answer: &Answer) -> Result<Instances, String> {
    let list = answer.json()?;
    let rows = list.as_array().unwrap().iter().map(|row| {
        let (node, service) = (row["Node"]["Node"].as_str().unwrap(), &row["Service"]);
        (
            node.to_owned(),
            service["Port"].as_u64().unwrap(),
            service["Meta"]["version"].to_string(),
        )
    });
    Ok(rows.collect())
}

#[derive(Default)]
pub(super) struct Notes {
    /// The last response to the load balancer for each service.
    pub(super) watched: BTreeMap<usize, Result<Instances, String>>,
    /// The answers without instances for a service that the reader knew. All are always healthy.
    pub(super) empty: BTreeSet<String>,
}

/// The readers. Each ends after its next response once this is dropped.
#[derive(Default)]
pub struct Readers(pub(super) Arc<Mutex<Notes>>);

impl Readers {
    /// The number of services that the load balancer finds in a datacenter.
    pub fn served_by(&self, datacenter: &str) -> usize {
        let notes = self.0.lock();
        let first = notes.watched.values().flatten().filter_map(BTreeSet::first);
        first
            .filter(|(node, ..)| node.starts_with(datacenter))
            .count()
    }

    /// One of the errors that the load balancer has now.
    pub fn error(&self) -> Option<String> {
        self.0
            .lock()
            .watched
            .values()
            .find_map(|last| last.as_ref().err().cloned())
    }

    /// Watches each of these services with a blocking query.
    pub(super) fn watch(&self, program: &Program, services: usize) {
        for service in 0..services {
            self.0
                .lock()
                .watched
                .insert(service, Err("no response yet".to_owned()));
            let (notes, program) = (Arc::downgrade(&self.0), program.clone());
            std::thread::spawn(move || {
                lab::enter(&program.space.name);
                let Program { space, token } = program;
                drop(space);
                let mut index = 0;
                loop {
                    // The wait is longer than that of the judge, so a missed change is noticed.
                    let path = format!(
                        "/v1/health/service/s{service}?passing&stale&index={index}&wait=9m"
                    );
                    let answer =
                        http::request_with(8500, "GET", &path, &[("X-Consul-Token", &token)], b"");
                    let found = instances(&answer);
                    {
                        let Some(notes) = notes.upgrade() else { return };
                        let mut notes = notes.lock();
                        if index > 0 && found.as_ref().is_ok_and(BTreeSet::is_empty) {
                            notes
                                .empty
                                .insert(format!("s{service} at the load balancer"));
                        }
                        notes.watched.insert(service, found);
                    }
                    index = answer.index();
                    if answer.code != 200 {
                        pace_until(Instant::now() + INTERVAL);
                    }
                }
            });
        }
    }

    /// Looks these services of dc1 up by DNS, again and again.
    pub(super) fn look_up(&self, agent: &Machine, services: usize) {
        for service in 0..services {
            let notes = Arc::downgrade(&self.0);
            let (space, machine) = (
                agent.space.as_ref().unwrap().name.clone(),
                agent.name.clone(),
            );
            std::thread::spawn(move || {
                lab::enter(&space);
                let name = format!("s{service}.service.dc1.consul");
                let mut is_known = false;
                loop {
                    let reply = dns::query_within(8600, &name, RecordType::SRV, INTERVAL);
                    let Some(notes) = notes.upgrade() else { return };
                    match reply {
                        Ok(reply) if !reply.answers.is_empty() => is_known = true,
                        Ok(reply) if is_known => {
                            notes
                                .lock()
                                .empty
                                .insert(format!("{name} at {machine}: {}", reply.code));
                        }
                        Ok(_) | Err(_) => {}
                    }
                    drop(notes);
                    pace_until(Instant::now() + INTERVAL);
                }
            });
        }
    }
}
