//! Deduplicates retried writes by their idempotency key: a retry gets the response of the first
//! attempt.
//!
//! A sender whose connection or leader fails during a write cannot know whether it was applied. It
//! retries with the same key, so the log may contain the write twice. This table makes the second
//! entry a lookup.
//!
//! The table is sans-I/O and part of the replicated state. The store drives it: it calls
//! [`DedupTable::look_up`] before it applies a command, and [`DedupTable::record`] afterwards.
//! Snapshots include the table, so a new leader recognises the writes of its predecessor.
//!
//! # States of a key
//!
//! ```text
//! unknown --(applied or refused)--> recorded --(evicted)--> unknown
//! ```
//!
//! | The command has | [`Lookup`] | The store |
//! |---|---|---|
//! | no key of 16 bytes | `NoKey` | applies it, and records nothing |
//! | a recorded key, and the same request | `Retry` | returns the recorded response |
//! | a recorded key, and another request | `KeyReused` | refuses it |
//! | an unknown key, newer than every evicted record | `New` | applies and records it |
//! | any other unknown key | `Expired` | reports that the outcome is unknown |
//!
//! # Time
//!
//! Servers must evict the same records, so the table reads no clock. Each command carries the time
//! since the leader's previous one, and their sum is the *log time*. It never runs faster than a
//! clock: a new leader starts counting at its own first command, and one command adds at most
//! [`MAX_TIME_STEP_MS`], in case a clock leaps. A command also carries the age of its key. A key
//! that is younger than the log time since the newest evicted record was created after that record
//! was written, so it cannot have been evicted.
//!
//! # Invariants
//!
//! * No write is applied twice. One whose record may have been evicted is refused.
//! * Refusals are recorded too, so a late duplicate cannot apply what its sender knows as refused.
//! * Records are evicted in the order of the log, which is also the order of their log times.
//! * The table has at most [`MAX_RECORDS`] records of [`MAX_TABLE_BYTES`] in all. Recording a write
//!   evicts those older than [`MAX_RECORD_AGE_MS`], which is far longer than a call's default
//!   deadline.
//!
//! `DedupTable::check_invariants` checks the last two, and the property tests check the first two.
//!
//! # Failures
//!
//! Under a flood of writes, records are evicted early. A write that was delayed for longer than the
//! table reaches back is then refused as `Expired`, even if it is new, and its sender has to read
//! the current value. A response of more than [`MAX_RESPONSE_BYTES`] is recorded without its
//! results; a retry gets [`RESPONSE_TOO_LARGE`] instead.

use std::sync::Arc;
use std::time::Duration;

use causeway_proto::command::{Call, CallRecord, CallTime, Outcome};
use causeway_proto::meta::IdempotencyKey;
use imbl::OrdMap;
use prost::Message as _;

/// Upper bound on the records.
pub(super) const MAX_RECORDS: usize = 16_384;
/// Upper bound on the bytes of recorded responses.
const MAX_TABLE_BYTES: usize = 16 << 20;
/// Longest response that is recorded completely, bytes.
const MAX_RESPONSE_BYTES: usize = 16 << 10;
/// Upper bound on the age of a record, in milliseconds of the log's time.
pub(super) const MAX_RECORD_AGE_MS: u64 = 300_000;
/// Upper bound on the log time that one command adds, milliseconds.
const MAX_TIME_STEP_MS: u64 = 1000;

/// The error for a write with an unknown key, whose record may have expired.
pub(super) const EXPIRED: &str = "outcome unknown: the record of this write has expired; read the \
                                  current value before you retry";
/// The error for the retry of a transaction whose response was not recorded.
pub(super) const RESPONSE_TOO_LARGE: &str =
    "this transaction was applied; its response was too large to keep for a retry";

/// The error for a write with the key of another one.
pub(super) const KEY_REUSED: &str = "the idempotency key (x-causeway-call) was used for another \
                                     write: use a new one for each write";

/// Digest of a write's request as received. The router attaches it before anything changes the
/// request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestDigest(pub(crate) [u8; 16]);

impl RequestDigest {
    /// Digests a method and its encoded request.
    pub(crate) fn of(path: &str, body: &[u8]) -> Self {
        let mut hasher = ring::digest::Context::new(&ring::digest::SHA256);
        hasher.update(path.as_bytes());
        hasher.update(&[0]);
        hasher.update(body);
        let mut out = [0; 16];
        out.iter_mut()
            .zip(hasher.finish().as_ref())
            .for_each(|(to, from)| *to = *from);
        Self(out)
    }
}

/// The idempotency key of a write, and the digest of its request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeyedWrite {
    pub(crate) id: u128,
    /// Time since the key was created.
    pub(crate) age: Duration,
    /// `None`: the write did not come through the router.
    pub(crate) digest: Option<RequestDigest>,
}

impl KeyedWrite {
    pub(crate) fn new(call: IdempotencyKey, digest: RequestDigest) -> Self {
        Self {
            id: call.id,
            age: call.age,
            digest: Some(digest),
        }
    }
}

type Id = [u8; 16];

/// Idempotency key of a write, and the digest of its request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Key {
    id: Id,
    /// Digest of the request; empty: unknown.
    digest: Box<[u8]>,
}

/// The response to one write.
#[derive(Debug, Clone)]
struct Record {
    /// Log index of the write.
    index: u64,
    /// Log time of the write.
    at_ms: u64,
    outcome: Outcome,
    /// Whether the results were left out for their size.
    cut: bool,
    /// Digest of the request; empty: unknown.
    digest: Box<[u8]>,
}

impl Record {
    /// Whether this record is of the same request. Unknown if either was written by an earlier
    /// version.
    fn matches_request(&self, digest: &[u8]) -> bool {
        self.digest.is_empty() || digest.is_empty() || *self.digest == *digest
    }

    fn bytes(&self) -> usize {
        self.outcome.encoded_len() + self.digest.len()
    }
}

/// Records of the latest writes by idempotency key. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct DedupTable {
    /// The log time.
    now_ms: u64,
    /// Records of this log time and earlier may have been evicted.
    evicted_ms: Option<u64>,
    /// Sum of the sizes of the records.
    bytes: usize,
    by_id: OrdMap<Id, Arc<Record>>,
    /// Keys by log index.
    order: OrdMap<u64, Id>,
}

/// Result of looking up a write.
#[derive(Debug, PartialEq)]
pub(super) enum Lookup {
    /// Apply it, then call [`DedupTable::record`].
    New(Key),
    /// Apply it: it has no key.
    NoKey,
    /// Already applied; this is the first response.
    Retry(Outcome),
    /// The key belongs to another write.
    KeyReused,
    /// Unknown, since its record may have been evicted.
    Expired,
}

impl DedupTable {
    /// Advances the log's time and looks up a write.
    pub(super) fn look_up(&mut self, call: Option<&Call>) -> Lookup {
        let Some(call) = call else {
            return Lookup::NoKey;
        };
        let Ok(id) = Id::try_from(call.id.as_slice()) else {
            return Lookup::NoKey;
        };
        self.now_ms = self
            .now_ms
            .saturating_add(call.elapsed_ms.min(MAX_TIME_STEP_MS));

        if let Some(recorded) = self.by_id.get(&id) {
            if !recorded.matches_request(&call.asked) {
                return Lookup::KeyReused;
            }
            let mut outcome = recorded.outcome.clone();
            if recorded.cut {
                outcome.error = RESPONSE_TOO_LARGE.to_owned();
                outcome.unknown = true;
            }
            return Lookup::Retry(outcome);
        }

        match self.evicted_ms {
            // The log's time never runs faster than a clock. So a key that is at least as old as
            // the time since the last eviction may have had a record.
            Some(evicted) if call.age_ms >= self.now_ms.saturating_sub(evicted) => Lookup::Expired,
            _ => Lookup::New(Key {
                id,
                digest: call.asked.as_slice().into(),
            }),
        }
    }

    /// Records the response to a write, applied or refused, of this log index.
    pub(super) fn record(&mut self, key: Key, index: u64, outcome: &Outcome) {
        let cut = outcome.encoded_len() > MAX_RESPONSE_BYTES;
        let mut outcome = outcome.clone();
        if cut {
            outcome.txn = None;
            outcome.error.clear();
        }

        self.insert(
            key.id,
            Record {
                index,
                at_ms: self.now_ms,
                outcome,
                cut,
                digest: key.digest,
            },
        );
        while self.order.len() > MAX_RECORDS
            || self.bytes > MAX_TABLE_BYTES
            || self.is_oldest_expired()
        {
            self.evict_oldest();
        }
    }

    /// Whether there is a record of this key and request.
    pub(super) fn knows(&self, id: u128, digest: &[u8]) -> bool {
        self.by_id
            .get(&id.to_be_bytes())
            .is_some_and(|recorded| recorded.matches_request(digest))
    }

    /// The records, for a snapshot.
    pub(super) fn records(&self) -> impl Iterator<Item = CallRecord> {
        self.order.values().filter_map(|id| {
            let recorded = self.by_id.get(id)?;
            Some(CallRecord {
                id: id.to_vec(),
                index: recorded.index,
                at_ms: recorded.at_ms,
                outcome: Some(recorded.outcome.clone()),
                cut: recorded.cut,
                asked: recorded.digest.to_vec(),
            })
        })
    }

    /// The log's time, for a snapshot; `None`: no write ever had a key.
    pub(super) fn time(&self) -> Option<CallTime> {
        let time = CallTime {
            now_ms: self.now_ms,
            forgot_ms: self.evicted_ms.unwrap_or_default(),
            forgot: self.evicted_ms.is_some(),
        };
        (time != CallTime::default()).then_some(time)
    }

    /// Restores a record from a snapshot; `false`: it is invalid.
    pub(super) fn restore(&mut self, record: CallRecord) -> bool {
        let CallRecord {
            id,
            index,
            at_ms,
            outcome,
            cut,
            asked: digest,
        } = record;
        let (Ok(id), Some(outcome)) = (Id::try_from(id.as_slice()), outcome) else {
            return false;
        };
        self.insert(
            id,
            Record {
                index,
                at_ms,
                outcome,
                cut,
                digest: digest.into(),
            },
        );
        true
    }

    /// Restores the log's time from a snapshot.
    pub(super) fn restore_time(&mut self, time: &CallTime) {
        self.now_ms = time.now_ms;
        self.evicted_ms = time.forgot.then_some(time.forgot_ms);
    }

    /// Panics if the table contradicts itself or exceeds its limits.
    #[cfg(test)]
    pub(super) fn check_invariants(&self) {
        assert_eq!(
            self.order.len(),
            self.by_id.len(),
            "the two indexes have different numbers of records"
        );
        assert!(
            self.order.len() <= MAX_RECORDS,
            "the table has {} records",
            self.order.len()
        );
        assert!(
            self.bytes <= MAX_TABLE_BYTES,
            "the table has {} bytes",
            self.bytes
        );

        let mut bytes = 0;
        let mut oldest_ms = None;
        let mut previous_ms = self.evicted_ms.unwrap_or(0);
        for (index, id) in &self.order {
            let Some(record) = self.by_id.get(id) else {
                panic!("the key at index {index} has no record")
            };
            assert_eq!(
                record.index, *index,
                "a record is listed under another index"
            );
            assert!(
                record.at_ms >= previous_ms,
                "record {index} is older than an earlier or evicted one"
            );
            let age_ms = record.at_ms - *oldest_ms.get_or_insert(record.at_ms);
            assert!(
                age_ms <= MAX_RECORD_AGE_MS,
                "record {index} did not evict one that was {age_ms} ms old"
            );
            assert!(
                record.outcome.encoded_len() <= MAX_RESPONSE_BYTES,
                "the response of record {index} is too long"
            );
            previous_ms = record.at_ms;
            bytes += record.bytes();
        }

        assert!(
            previous_ms <= self.now_ms,
            "a record or an eviction is ahead of the log time"
        );
        assert_eq!(
            self.bytes, bytes,
            "the size of the table is not the sum of its records"
        );
    }

    fn insert(&mut self, id: Id, recorded: Record) {
        self.bytes += recorded.bytes();
        self.order.insert(recorded.index, id);
        self.by_id.insert(id, Arc::new(recorded));
    }

    fn is_oldest_expired(&self) -> bool {
        let oldest = self.order.get_min().and_then(|(_, id)| self.by_id.get(id));
        oldest.is_some_and(|recorded| {
            self.now_ms - recorded.at_ms.min(self.now_ms) > MAX_RECORD_AGE_MS
        })
    }

    fn evict_oldest(&mut self) {
        let Some((index, id)) = self.order.get_min().copied() else {
            return;
        };
        self.order.remove(&index);
        if let Some(recorded) = self.by_id.remove(&id) {
            self.bytes -= recorded.bytes().min(self.bytes);
            self.evicted_ms = Some(recorded.at_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::{any, prop_oneof, proptest};
    use proptest::sample::Index;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn call(id: u128, age_ms: u64, elapsed_ms: u64) -> Call {
        Call {
            id: id.to_be_bytes().to_vec(),
            age_ms,
            elapsed_ms,
            asked: Vec::new(),
        }
    }

    fn outcome(index: u64) -> Outcome {
        Outcome {
            index,
            done: true,
            ..Outcome::default()
        }
    }

    /// For all rates, ages and repetitions: no write is applied twice, only old ones are refused,
    /// and the table stays small.
    #[test]
    fn nothing_is_done_twice() {
        for seed in 0..4 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut calls = DedupTable::default();
            let mut recorded = BTreeMap::new();
            let mut clock_ms = 0_u64;
            let mut seen = Vec::<(u128, u64)>::new();
            let mut refused = 0;

            // No log takes more than [`MAX_RECORDS`] writes a millisecond, so that time always
            // passes.
            let gap = [1, 2, 40, 400][seed as usize];
            // Twice as many as the table holds.
            for index in 1..40_000_u64 {
                let elapsed = rng.random_range(0..=gap);
                clock_ms += elapsed;
                let (id, created_ms) = match seen.len() {
                    n if n > 0 && rng.random_bool(0.3) => {
                        let far = [5, 1000, 30_000][rng.random_range(0..3)];
                        let back = rng.random_range(1..=n.min(far));
                        seen[n - back]
                    }
                    _ => (rng.random(), clock_ms),
                };

                // The client measures the key's age by its own clock.
                match calls.look_up(Some(&call(id, clock_ms - created_ms, elapsed))) {
                    Lookup::New(key) => {
                        assert!(
                            recorded.insert(id, index).is_none(),
                            "seed {seed}: {index} is done twice"
                        );
                        seen.push((id, created_ms));
                        calls.record(key, index, &outcome(index));
                    }
                    Lookup::Retry(answer) => {
                        assert_eq!(Some(&answer.index), recorded.get(&id), "seed {seed}")
                    }
                    Lookup::Expired => {
                        refused += 1;
                        assert!(
                            recorded.contains_key(&id),
                            "seed {seed}: refused though it is new"
                        );
                    }
                    Lookup::NoKey | Lookup::KeyReused => panic!("it has a key, and no digest"),
                }

                assert!(
                    calls.order.len() <= MAX_RECORDS && calls.order.len() == calls.by_id.len(),
                    "seed {seed}"
                );
                // The table is too large for the whole check after every step.
                if index % 1000 == 0 {
                    calls.check_invariants();
                }
            }
            println!(
                "seed {seed}: {} done, {refused} refused, {} remembered",
                recorded.len(),
                calls.order.len()
            );
        }
    }

    proptest! {
        #![proptest_config(crate::proptest_config(32))]

        /// Most steps add a second of log time, so that the longer runs evict records by age.
        #[test]
        fn invariants_hold_across_retries_evictions_and_snapshots(
            steps in proptest::collection::vec(
                (
                    prop_oneof![1 => 0..MAX_TIME_STEP_MS, 4 => MAX_TIME_STEP_MS..3 * MAX_TIME_STEP_MS],
                    proptest::option::weighted(0.3, any::<Index>()),
                    prop_oneof![9 => 0..100_usize, 1 => MAX_RESPONSE_BYTES - 20..MAX_RESPONSE_BYTES + 20],
                    proptest::bool::weighted(0.01),
                ),
                0..900,
            ),
        ) {
            let mut table = DedupTable::default();
            let mut clock_ms = 0;
            // The log index of each applied write, which is also its key, and the time of its
            // creation.
            let mut applied: Vec<(u64, u64)> = Vec::new();

            for (index, (elapsed_ms, retry, response_bytes, snapshot)) in (1_u64..).zip(steps) {
                clock_ms += elapsed_ms;
                let retried = retry.filter(|_| !applied.is_empty()).map(|retry| *retry.get(&applied));
                let (id, created_ms) = retried.unwrap_or((index, clock_ms));
                match table.look_up(Some(&call(id.into(), clock_ms - created_ms, elapsed_ms))) {
                    Lookup::New(key) => {
                        assert!(retried.is_none(), "write {id} is applied again at {index}");
                        table.record(key, index, &Outcome { error: "x".repeat(response_bytes), ..outcome(index) });
                        applied.push((id, created_ms));
                    }
                    Lookup::Retry(response) => assert!(retried.is_some() && response.index == id),
                    Lookup::Expired => assert!(clock_ms - created_ms > MAX_RECORD_AGE_MS, "write {id} expired early"),
                    other => panic!("a write with a key and no digest is {other:?}"),
                }

                if snapshot {
                    let mut restored = DedupTable::default();
                    restored.restore_time(&table.time().unwrap_or_default());
                    table.records().for_each(|record| assert!(restored.restore(record)));
                    table = restored;
                }
                table.check_invariants();
            }
        }
    }

    #[test]
    fn a_new_call_is_done_in_a_flood() {
        let mut calls = DedupTable::default();
        for n in 0..25_000_u64 {
            // Ten a millisecond, each in flight for up to 300 ms.
            let Lookup::New(id) =
                calls.look_up(Some(&call(u128::from(n), n % 300, u64::from(n % 10 == 0))))
            else {
                panic!("{n} is refused")
            };
            calls.record(id, n, &outcome(n));
        }
        assert_eq!(calls.order.len(), MAX_RECORDS);
        assert_eq!(calls.look_up(Some(&call(1, 3999, 0))), Lookup::Expired);
        assert!(
            matches!(calls.look_up(Some(&call(24_000, 100, 0))), Lookup::Retry(o) if o.index == 24_000)
        );
    }

    #[test]
    fn old_calls_go_and_time_is_bounded() {
        let mut calls = DedupTable::default();
        let Lookup::New(id) = calls.look_up(Some(&call(1, 0, u64::MAX))) else {
            panic!("new")
        };
        calls.record(id, 1, &outcome(1));
        assert_eq!(
            calls.now_ms, MAX_TIME_STEP_MS,
            "a clock that leaps moves it a second"
        );
        for n in 2..=MAX_RECORD_AGE_MS / MAX_TIME_STEP_MS + 3 {
            let Lookup::New(id) = calls.look_up(Some(&call(u128::from(n), 0, MAX_TIME_STEP_MS)))
            else {
                panic!("new")
            };
            calls.record(id, n, &outcome(n));
        }
        assert!(!calls.knows(1, &[]) && calls.knows(9, &[]));
    }

    #[test]
    fn an_eviction_in_the_future_refuses_unknown_writes() {
        let mut calls = DedupTable::default();
        calls.restore_time(&CallTime {
            now_ms: 1,
            forgot_ms: 9,
            forgot: true,
        });
        assert_eq!(calls.look_up(Some(&call(1, 0, 0))), Lookup::Expired);
    }

    #[test]
    fn a_long_answer_is_not_kept() {
        let mut calls = DedupTable::default();
        let Lookup::New(id) = calls.look_up(Some(&call(1, 0, 0))) else {
            panic!("new")
        };
        let what = "x".repeat(MAX_RESPONSE_BYTES);
        let errors = vec![causeway_proto::txn::OpError { op_index: 0, what }];
        let txn = Some(causeway_proto::txn::TxnReply {
            errors,
            ..Default::default()
        });
        calls.record(id, 1, &Outcome { txn, ..outcome(1) });
        assert!(calls.bytes < 100);
        assert!(
            matches!(calls.look_up(Some(&call(1, 0, 0))), Lookup::Retry(o) if o.error == RESPONSE_TOO_LARGE)
        );
        assert_eq!(calls.look_up(None), Lookup::NoKey);
        assert_eq!(
            calls.look_up(Some(&Call {
                id: vec![1; 15],
                ..Call::default()
            })),
            Lookup::NoKey
        );
    }

    #[test]
    fn a_key_is_good_for_one_command() {
        let mut calls = DedupTable::default();
        let digest = |what: &[u8]| Call {
            asked: what.to_vec(),
            ..call(1, 0, 0)
        };
        let Lookup::New(key) = calls.look_up(Some(&digest(b"one"))) else {
            panic!("new")
        };
        calls.record(key, 1, &outcome(1));
        let mut again = DedupTable::default();
        calls
            .records()
            .for_each(|record| assert!(again.restore(record)));
        for mut calls in [calls, again] {
            assert!(
                matches!(calls.look_up(Some(&digest(b"one"))), Lookup::Retry(o) if o.index == 1)
            );
            assert_eq!(calls.look_up(Some(&digest(b"two"))), Lookup::KeyReused);
            assert!(calls.knows(1, b"one") && !calls.knows(1, b"two"));
            // A request without a digest, as from an earlier version, matches any.
            assert!(matches!(
                calls.look_up(Some(&call(1, 0, 0))),
                Lookup::Retry(_)
            ));
        }
    }
}
