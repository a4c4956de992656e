//! Clients under fault injection: each sends one request at a time and records the call, its times
//! and the response.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use causeway_testkit::harness;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value as Json, json};

use crate::check::locks;
use crate::check::registers::{self, Answer, Call, Slot, Value};
use crate::check::search::{OPEN, Op, Time};
use crate::check::stale::{Index, Sighting};
use crate::check::watch::WatchResponse;
use crate::datacenter::Endpoint;
use crate::http::{self, Client, NoResponse};

/// Timeout of a write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a read, which can be retried at once. It is short, so that requests queued at a
/// paused server started only shortly before it resumes.
const READ_TIMEOUT: Duration = Duration::from_millis(250);
/// Pairs of keys in use at a time.
pub const PAIRS: usize = 6;
/// Contended locks at a time, plus one with expiring sessions.
pub const LOCKS: usize = 2;
/// TTL of expiring sessions.
pub const SESSION_TTL: Duration = Duration::from_secs(2);
/// Number of rounds for which a lock with expiring sessions is used.
const ROUNDS_PER_EXPIRING_LOCK: usize = 8;
pub const LOCK_DELAY: Duration = Duration::from_millis(600);

/// State shared by all clients.
pub struct World {
    begun: Instant,
    /// Each round has its own keys.
    pub round: AtomicUsize,
    pub stop: AtomicBool,
    values: AtomicU32,
    /// UUIDs of the sessions of each lock, by number.
    sessions: Mutex<BTreeMap<LockId, Vec<String>>>,
}

impl World {
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            begun: Instant::now(),
            round: AtomicUsize::new(0),
            stop: AtomicBool::new(false),
            values: AtomicU32::new(1),
            sessions: Mutex::default(),
        })
    }

    pub fn now(&self) -> Time {
        u64::try_from(self.begun.elapsed().as_nanos()).unwrap()
    }

    fn goes_on(&self) -> bool {
        !self.stop.load(Ordering::SeqCst)
    }

    /// Assigns a number to a session of a lock.
    fn session(&self, lock: LockId, uuid: &str) -> locks::Session {
        let mut sessions = self.sessions.lock().unwrap();
        let of_lock = sessions.entry(lock).or_default();
        of_lock.push(uuid.to_owned());
        u32::try_from(of_lock.len() - 1).unwrap()
    }

    fn number(&self, lock: LockId, uuid: &str) -> Option<locks::Session> {
        let sessions = self.sessions.lock().unwrap();
        u32::try_from(sessions.get(&lock)?.iter().position(|u| u == uuid)?).ok()
    }

    fn value(&self) -> Value {
        self.values.fetch_add(1, Ordering::SeqCst)
    }
}

/// Round and number of a pair.
pub type PairId = (usize, usize);

/// Log of one client.
#[derive(Default)]
pub struct Registers {
    pub history: Vec<(PairId, registers::Operation)>,
    pub stale: Vec<((PairId, Slot), Sighting, Option<Value>)>,
    /// Values seen for the indexes of writes.
    pub indexes: Vec<((PairId, Slot), Index, Value)>,
}

fn key(pair: PairId, slot: Slot) -> String {
    format!("r{}/{}/{}", pair.0, pair.1, ["a", "b"][slot])
}

/// Value and index of a KV entry in JSON.
fn entry(json: &Json) -> Option<(Value, Index)> {
    let text = BASE64.decode(json["Value"].as_str()?).ok()?;
    Some((
        std::str::from_utf8(&text).ok()?.parse().ok()?,
        json["ModifyIndex"].as_u64()?,
    ))
}

/// Outcome of a request.
enum Outcome {
    Answer(http::Answer),
    /// Certainly not executed.
    Refused,
    Unknown,
}

fn outcome(result: Result<http::Answer, NoResponse>) -> Outcome {
    match result {
        Err(NoResponse::Unsent) => Outcome::Refused,
        Err(NoResponse::Unknown(_)) => Outcome::Unknown,
        Ok(answer) if answer.code == 500 && answer.text().contains("No cluster leader") => {
            Outcome::Refused
        }
        Ok(answer) if matches!(answer.code, 200 | 404 | 409) => Outcome::Answer(answer),
        Ok(_) => Outcome::Unknown,
    }
}

pub struct KeyClient {
    endpoint: Endpoint,
    world: Arc<World>,
    id: usize,
    http: Client,
    reads: Client,
    pub log: Registers,
}

impl KeyClient {
    pub fn new(endpoint: Endpoint, world: Arc<World>, id: usize) -> Self {
        let http = endpoint.client(WRITE_TIMEOUT);
        let reads = endpoint.client(READ_TIMEOUT);
        Self {
            endpoint,
            world,
            id,
            http,
            reads,
            log: Registers::default(),
        }
    }

    /// Waits for a read as long as for a write: for reads that have to succeed, while no server is
    /// paused.
    pub fn patient(mut self) -> Self {
        self.reads = self.endpoint.client(WRITE_TIMEOUT);
        self
    }

    /// Uses random keys until the run stops.
    pub fn run(mut self, seed: u64) -> Registers {
        self.endpoint.enter();
        let mut rng = StdRng::seed_from_u64(seed);
        let mut known: BTreeMap<(PairId, Slot), (Option<Value>, Index)> = BTreeMap::new();
        while self.world.goes_on() {
            let pair = (
                self.world.round.load(Ordering::SeqCst),
                rng.random_range(0..PAIRS),
            );
            known.retain(|((round, _), _), _| *round == pair.0);
            let slot = rng.random_range(0..2);
            let seen = |slot| known.get(&(pair, slot)).copied().unwrap_or((None, 0));
            let mode = ["", "?consistent"][rng.random_range(0..2)];
            // One client of each server only reads, since the others wait for their writes while it
            // is cut off.
            let responded = match rng.random_range(if self.id % 10 == 2 { 68 } else { 0 }..100) {
                0..25 => {
                    let value = self.world.value();
                    self.write(
                        pair,
                        Call::Put(slot, value),
                        &format!("/v1/kv/{}", key(pair, slot)),
                        value,
                    )
                }
                25..45 => {
                    let ((expected, index), value) = (seen(slot), self.world.value());
                    let path = format!("/v1/kv/{}?cas={index}", key(pair, slot));
                    self.write(pair, Call::Cas(slot, expected, value), &path, value)
                }
                45..50 => self.delete(pair),
                50..56 => {
                    let values = [self.world.value(), self.world.value()];
                    self.transaction(pair, Call::PutBoth(values), 0)
                }
                56..62 => {
                    let ((expected, index), values) =
                        (seen(0), [self.world.value(), self.world.value()]);
                    // Index 0 requires that the key does not exist.
                    self.transaction(pair, Call::CasBoth(expected, values), index)
                }
                62..68 => self.read_both(pair),
                68..80 => self.stale(pair),
                _ => {
                    let (responded, read) = self.read(pair, slot, mode);
                    if let Some(read) = read {
                        known.insert((pair, slot), read);
                    }
                    responded
                }
            };
            if !responded {
                harness::poll_delay();
            }
        }
        self.log
    }

    fn note(&mut self, pair: PairId, start: Time, call: Call, answer: Option<Answer>) -> bool {
        let end = if answer.is_none() {
            OPEN
        } else {
            self.world.now()
        };
        let responded = answer.as_ref().is_some_and(|a| *a != Answer::Refused);
        self.log.history.push((
            pair,
            Op {
                client: self.id,
                start,
                end,
                call,
                answer,
            },
        ));
        responded
    }

    fn saw(&mut self, pair: PairId, slot: Slot, entry: Option<(Value, Index)>) {
        self.log
            .indexes
            .extend(entry.map(|(value, index)| ((pair, slot), index, value)));
    }

    /// Writes, with or without a condition.
    fn write(&mut self, pair: PairId, call: Call, path: &str, value: Value) -> bool {
        let start = self.world.now();
        let answer = match outcome(self.http.request("PUT", path, value.to_string().as_bytes())) {
            Outcome::Answer(answer) if answer.code == 200 => {
                Some(Answer::Done(answer.text().trim() == "true"))
            }
            Outcome::Refused => Some(Answer::Refused),
            _ => None,
        };
        self.note(pair, start, call, answer)
    }

    fn delete(&mut self, pair: PairId) -> bool {
        // The second key only: the check of stale reads compares indexes, which deletions do not
        // have.
        let start = self.world.now();
        let answer = match outcome(self.http.request(
            "DELETE",
            &format!("/v1/kv/{}", key(pair, 1)),
            b"",
        )) {
            Outcome::Answer(answer) if answer.code == 200 => Some(Answer::Done(true)),
            Outcome::Refused => Some(Answer::Refused),
            _ => None,
        };
        self.note(pair, start, Call::Delete(1), answer)
    }

    fn transaction(&mut self, pair: PairId, call: Call, index: Index) -> bool {
        let set = |verb: &str, slot: Slot, value: Value| json!({"KV": {"Verb": verb, "Key": key(pair, slot), "Value": BASE64.encode(value.to_string()), "Index": index}});
        let writes = call.writes();
        let first = if matches!(call, Call::CasBoth(..)) {
            "cas"
        } else {
            "set"
        };
        let body = json!([set(first, 0, writes[0].1), set("set", 1, writes[1].1)]).to_string();
        let start = self.world.now();
        let answer = match outcome(self.http.request("PUT", "/v1/txn", body.as_bytes())) {
            Outcome::Answer(answer) if answer.code == 200 => Some(Answer::Done(true)),
            Outcome::Answer(answer) if answer.code == 409 => Some(Answer::Done(false)),
            Outcome::Refused => Some(Answer::Refused),
            _ => None,
        };
        self.note(pair, start, call, answer)
    }

    fn read_both(&mut self, pair: PairId) -> bool {
        let body = json!([{"KV": {"Verb": "get-tree", "Key": format!("r{}/{}/", pair.0, pair.1)}}])
            .to_string();
        let start = self.world.now();
        let answer = match outcome(self.http.request("PUT", "/v1/txn", body.as_bytes())) {
            Outcome::Answer(answer) if answer.code == 200 => {
                let json = answer.json();
                let entries = json["Results"].as_array().cloned().unwrap_or_default();
                let entry_in = |slot| {
                    entries
                        .iter()
                        .find(|e| e["KV"]["Key"] == key(pair, slot))
                        .and_then(|e| entry(&e["KV"]))
                };
                let both = [entry_in(0), entry_in(1)];
                both.into_iter()
                    .enumerate()
                    .for_each(|(slot, entry)| self.saw(pair, slot, entry));
                Some(Answer::Both(both.map(|e| e.map(|(value, _)| value))))
            }
            Outcome::Refused => Some(Answer::Refused),
            _ => None,
        };
        self.note(pair, start, Call::GetBoth, answer)
    }

    /// Reads the current value. Returns whether there was a response, and what it showed.
    pub fn read(
        &mut self,
        pair: PairId,
        slot: Slot,
        mode: &str,
    ) -> (bool, Option<(Option<Value>, Index)>) {
        let start = self.world.now();
        let mut seen = None;
        let answer = match outcome(self.reads.request(
            "GET",
            &format!("/v1/kv/{}{mode}", key(pair, slot)),
            b"",
        )) {
            Outcome::Answer(answer) if answer.code != 409 => {
                let entry = if answer.code == 200 {
                    entry(&answer.json()[0])
                } else {
                    None
                };
                self.saw(pair, slot, entry);
                seen = Some((entry.map(|e| e.0), entry.map_or(0, |e| e.1)));
                Some(Answer::Value(entry.map(|(value, _)| value)))
            }
            Outcome::Refused => Some(Answer::Refused),
            _ => None,
        };
        (self.note(pair, start, Call::Get(slot), answer), seen)
    }

    fn stale(&mut self, pair: PairId) -> bool {
        let start = self.world.now();
        let server = (self.endpoint.server, self.endpoint.incarnation());
        let Outcome::Answer(answer) = outcome(self.reads.request(
            "GET",
            &format!("/v1/kv/{}?stale", key(pair, 0)),
            b"",
        )) else {
            return false;
        };
        let entry = if answer.code == 200 {
            entry(&answer.json()[0])
        } else {
            None
        };
        let contact = answer.number("x-consul-lastcontact") * 1_000_000;
        let index = entry.map_or(0, |e| e.1);
        let end = self.world.now();
        // If the server restarted meanwhile, the response belongs to neither start.
        if self.endpoint.incarnation() == server.1 {
            let seen = Sighting {
                client: self.id,
                server,
                start,
                end,
                index,
                contact,
            };
            self.log.stale.push(((pair, 0), seen, entry.map(|e| e.0)));
        }
        self.saw(pair, 0, entry);
        true
    }
}

/// Round and number of a lock; number [`LOCKS`] has expiring sessions.
pub type LockId = (usize, usize);

/// Competes for locks until the run stops: with sessions that are destroyed and, for one lock, with
/// sessions that expire.
pub fn locker(
    endpoint: &Endpoint,
    world: &World,
    id: usize,
    seed: u64,
) -> Vec<(LockId, locks::Operation)> {
    endpoint.enter();
    let mut rng = StdRng::seed_from_u64(seed);
    let mut http = endpoint.client(WRITE_TIMEOUT);
    let mut history = Vec::new();

    // Own session of each lock, with its number.
    let mut own: BTreeMap<LockId, (String, locks::Session)> = BTreeMap::new();
    let mut made: BTreeMap<LockId, usize> = BTreeMap::new();
    while world.goes_on() {
        let round = world.round.load(Ordering::SeqCst);
        let current = |n| {
            if n == LOCKS {
                (round - round % ROUNDS_PER_EXPIRING_LOCK, n)
            } else {
                (round, n)
            }
        };
        let lock = current(rng.random_range(0..=LOCKS));
        own.retain(|lock, _| *lock == current(lock.1));
        let expires = lock.1 == LOCKS;
        let path = format!("/v1/kv/lock/{}/{}", lock.0, lock.1);
        let mut note = |start: Time, call, answer: Option<locks::Answer>| {
            let end = if answer.is_none() { OPEN } else { world.now() };
            history.push((
                lock,
                Op {
                    client: id,
                    start,
                    end,
                    call,
                    answer,
                },
            ));
        };
        let Some((session, number)) = own.get(&lock).cloned() else {
            // The checker has 64 numbers for all clients of a lock.
            let count = made.entry(lock).or_default();
            *count += 1;
            if *count > 10 {
                harness::poll_delay();
                continue;
            }
            let ttl = if expires {
                json!(format!("{}ms", SESSION_TTL.as_millis()))
            } else {
                json!("")
            };
            let body =
                json!({"NodeChecks": [], "LockDelay": format!("{}ms", LOCK_DELAY.as_millis()), "TTL": ttl}).to_string();
            let start = world.now();
            if let Outcome::Answer(answer) =
                outcome(http.request("PUT", "/v1/session/create", body.as_bytes()))
                && let Some(uuid) = answer.json()["ID"].as_str()
            {
                let number = world.session(lock, uuid);
                note(
                    start,
                    locks::Call::Create(number),
                    Some(locks::Answer::Done(true)),
                );
                own.insert(lock, (uuid.to_owned(), number));
            } else {
                harness::poll_delay();
            }
            continue;
        };
        let (method, path, call) = match rng.random_range(0..20) {
            0..8 => (
                "PUT",
                format!("{path}?acquire={session}"),
                locks::Call::Acquire(number),
            ),
            8..12 => (
                "PUT",
                format!("{path}?release={session}"),
                locks::Call::Release(number),
            ),
            // The client disappears, and its session has to expire.
            12 if expires && rng.random_range(0..20) == 0 => {
                own.remove(&lock);
                continue;
            }
            12..14 if !expires => (
                "PUT",
                format!("/v1/session/destroy/{session}"),
                locks::Call::Destroy(number),
            ),
            12..17 if expires => (
                "PUT",
                format!("/v1/session/renew/{session}"),
                locks::Call::Renew(number),
            ),
            _ => {
                let start = world.now();
                let answer = match outcome(http.request("GET", &path, b"")) {
                    Outcome::Answer(answer) if answer.code == 200 => {
                        let json = answer.json();
                        match json[0]["Session"].as_str() {
                            None => Some(locks::Answer::Holder(None)),
                            Some(uuid) => world
                                .number(lock, uuid)
                                .map(|n| locks::Answer::Holder(Some(n))),
                        }
                    }
                    Outcome::Answer(answer) if answer.code == 404 => {
                        Some(locks::Answer::Holder(None))
                    }
                    Outcome::Refused => Some(locks::Answer::Refused),
                    _ => None,
                };
                note(start, locks::Call::Holder, answer);
                continue;
            }
        };
        let start = world.now();
        let result = http.request(method, &path, b"held");
        let invalid = result
            .as_ref()
            .is_ok_and(|a| a.text().contains("invalid session") || a.text().contains("not found"));
        let answer = match outcome(result) {
            _ if invalid => Some(locks::Answer::NoSession),
            Outcome::Answer(answer) if answer.code == 200 => Some(locks::Answer::Done(
                matches!(call, locks::Call::Renew(_)) || answer.text().trim() == "true",
            )),
            Outcome::Refused => Some(locks::Answer::Refused),
            _ => None,
        };
        if matches!(call, locks::Call::Destroy(_)) || answer == Some(locks::Answer::NoSession) {
            own.remove(&lock);
        }
        if answer.is_none() || answer == Some(locks::Answer::Refused) {
            harness::poll_delay();
        }
        note(start, call, answer);
    }
    history
}

/// The last value that a blocking reader received.
pub type Last = Arc<Mutex<String>>;

/// Whether a read is answered from the server's own state.
pub fn is_own(path: &str) -> bool {
    path.contains("stale") || path.contains("cached")
}

/// KV entries with their values, or instances of a service with their tags.
pub fn shown(answer: &Json) -> String {
    let entries = answer.as_array().into_iter().flatten();
    entries
        .map(|e| format!("{}={}{};", e["Key"], e["Value"], e["Service"]["Tags"]))
        .collect()
}

/// Follows keys or a service by blocking queries; a view, which does not support them, by polling.
pub fn watcher(endpoint: &Endpoint, world: &World, path: &str, last: &Last) -> Vec<WatchResponse> {
    const BLOCKING_WAIT: Duration = Duration::from_secs(60);
    endpoint.enter();
    let mut http = endpoint.client(BLOCKING_WAIT + BLOCKING_WAIT / 8);
    let (mut responses, mut had): (Vec<WatchResponse>, Index) = (Vec::new(), 0);
    let mut incarnation = endpoint.incarnation();
    while world.goes_on() {
        let mark = if path.contains('?') { '&' } else { '?' };
        let start = world.now();
        let server = (endpoint.server, endpoint.incarnation());
        // After a restart, a server's own state is read from the beginning.
        if incarnation != server.1 && is_own(path) {
            (incarnation, had) = (server.1, 0);
        }
        let view = path.contains("cached");
        let wait = format!("{path}{mark}index={had}&wait={}s", BLOCKING_WAIT.as_secs());
        let result = http.request("GET", if view { path } else { &wait }, b"");
        let answer = match result {
            Ok(answer) if matches!(answer.code, 200 | 404) => answer,
            _ => {
                harness::poll_delay();
                continue;
            }
        };
        if endpoint.incarnation() != server.1 {
            continue;
        }
        let value = shown(&answer.json());
        let index = answer.number("x-consul-index");
        if view {
            harness::poll_delay();
            if responses.last().is_some_and(|last| {
                (last.server, last.index, &last.value) == (server, index, &value)
            }) {
                continue;
            }
        }
        responses.push(WatchResponse {
            server,
            start,
            end: world.now(),
            wait: u64::try_from(BLOCKING_WAIT.as_nanos()).unwrap(),
            had,
            index,
            value: value.clone(),
        });
        // Clients start again if an index goes backwards.
        had = if view || index < had { 0 } else { index };
        *last.lock().unwrap() = value;
    }
    responses
}
