//! A steady stream of requests for one service through one program.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::programs::Program;
use crate::deployment::Machine;
use crate::harness::{http, pace_until};
use crate::lab;

const INTERVAL: Duration = Duration::from_millis(100);
/// The number of equal responses in a row after which a program has followed a change.
const STEADY: usize = 10;

/// The end of a request, with the name of the machine that has answered it.
pub(super) type Response = (Instant, Result<String, String>);

/// The requests go on until it is dropped.
pub(super) struct Stream {
    pub(super) name: String,
    pub(super) program: Program,
    pub(super) service: &'static str,
    pub(super) responses: Arc<Mutex<Vec<Response>>>,
}

fn request(program: Program, service: &str) -> Result<String, String> {
    let get = |path: &str| http::request(program.port(), "GET", path, b"").ok();
    if program != Program::Prometheus {
        return Ok(get(&format!("/call/{service}"))?.text());
    }
    let all = get("/api/v1/targets?state=active")?.json()?;
    let targets = all["data"]["activeTargets"]
        .as_array()
        .into_iter()
        .flatten();
    let nodes = targets.filter_map(|one| one["discoveredLabels"]["__meta_consul_node"].as_str());
    Ok(Vec::from_iter(nodes).join(" "))
}

impl Stream {
    pub(super) fn start(machine: &Machine, program: Program, service: &'static str) -> Self {
        let responses = Arc::new(Mutex::new(Vec::new()));
        let (owner, space) = (
            Arc::downgrade(&responses),
            machine.space.as_ref().unwrap().name.clone(),
        );
        std::thread::spawn(move || {
            lab::enter(&space);
            while let Some(responses) = owner.upgrade() {
                let next = Instant::now() + INTERVAL;
                let result = request(program, service);
                responses.lock().push((Instant::now(), result));
                pace_until(next);
            }
        });
        Self {
            name: format!("{program:?} on {} for {service}", machine.name),
            program,
            service,
            responses,
        }
    }

    /// Fails unless this machine has answered the last requests, all of them after `since`.
    pub(super) fn is_at(&self, machine: &str, since: Instant) -> Result<(), String> {
        let responses = self.responses.lock();
        let last = responses
            .iter()
            .rev()
            .take_while(|(at, result)| *at > since && result.as_deref() == Ok(machine));
        match last.count() {
            STEADY.. => Ok(()),
            _ => Err(format!(
                "{} has {:?}",
                self.name,
                responses.last().map(|(_, result)| result)
            )),
        }
    }
}
