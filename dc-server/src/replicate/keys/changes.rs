//! Changes that make a replica equal to its source. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::kv::Entry;
use causeway_proto::name::is_reserved_key;
use causeway_proto::txn::{KvOp, Op, TxnRequest, op};

use super::ReplicatedPrefix;
use crate::store::{MAX_KEY_BYTES, MAX_TXN_OPS};

/// Bytes of values in one transaction, unless a single value is larger.
const MAX_BATCH_BYTES: usize = 256 << 10;
/// Upper bound on the average bytes a second written for a source, since each goes through this
/// datacenter's log.
const MAX_BYTES_PER_SECOND: u64 = 4 << 20;
/// Minimum cost of a key, in bytes.
const MIN_KEY_COST_BYTES: u64 = 1 << 10;

/// Writes that make a replica equal to its source.
#[derive(Debug, Default, PartialEq)]
pub struct Changes {
    /// Transactions, in order.
    pub batches: Vec<TxnRequest>,
    /// Keys set.
    pub set: u64,
    /// Keys deleted.
    pub deleted: u64,
    /// Keys that would be too long or reserved here.
    pub skipped: u64,
    /// Cost of the writes, in bytes.
    pub cost: u64,
}

impl Changes {
    /// Delay after these writes, which limits a source to its share of this datacenter's write
    /// capacity.
    pub fn throttle(&self) -> Duration {
        Duration::from_millis(self.cost * 1000 / MAX_BYTES_PER_SECOND)
    }
}

/// Computes the changes from the local entries below the target to those of the source. Equal
/// values are not written again, and keys missing at the source are deleted. Locks belong to one
/// datacenter and are not copied.
pub fn changes(prefix: &ReplicatedPrefix, source: &[Entry], local: &[Arc<Entry>]) -> Changes {
    let mut gone: BTreeMap<&str, &Entry> =
        local.iter().map(|e| (e.key.as_str(), e.as_ref())).collect();
    let mut out = Changes::default();
    let mut batch = TxnRequest::default();
    let mut bytes = 0;
    let mut cost = 0;
    let mut push = |batches: &mut Vec<TxnRequest>, verb: &str, entry: Entry| {
        let more = entry.key.len() + entry.value.len();
        cost += MIN_KEY_COST_BYTES.max(more as u64);
        if batch.ops.len() >= MAX_TXN_OPS
            || (bytes + more > MAX_BATCH_BYTES && !batch.ops.is_empty())
        {
            batches.push(std::mem::take(&mut batch));
            bytes = 0;
        }
        bytes += more;
        batch.ops.push(Op {
            op: Some(op::Op::Kv(KvOp {
                verb: verb.to_owned(),
                entry: Some(entry),
            })),
        });
    };

    for entry in source {
        // Ignores keys outside of the requested prefix.
        let Some(rest) = entry.key.strip_prefix(prefix.source.as_str()) else {
            continue;
        };
        let key = format!("{}{rest}", prefix.target);
        if key.is_empty() || key.len() > MAX_KEY_BYTES || is_reserved_key(&key) {
            out.skipped += 1;
            continue;
        }
        let old = gone.remove(key.as_str());
        if old.is_some_and(|old| old.value == entry.value && old.flags == entry.flags) {
            continue;
        }
        out.set += 1;
        push(
            &mut out.batches,
            "set",
            Entry {
                key,
                value: entry.value.clone(),
                flags: entry.flags,
                ..Entry::default()
            },
        );
    }

    for key in gone.into_keys() {
        out.deleted += 1;
        push(
            &mut out.batches,
            "delete",
            Entry {
                key: key.to_owned(),
                ..Entry::default()
            },
        );
    }
    if !batch.ops.is_empty() {
        out.batches.push(batch);
    }
    out.cost = cost;
    out
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn prefix() -> ReplicatedPrefix {
        ReplicatedPrefix {
            from: "dc2".into(),
            source: "shared/".into(),
            target: "copy/".into(),
            ..ReplicatedPrefix::default()
        }
    }

    fn entry(key: &str, value: &str) -> Entry {
        Entry {
            key: key.into(),
            value: value.as_bytes().to_vec(),
            ..Entry::default()
        }
    }

    fn verbs(changes: &Changes) -> Vec<String> {
        let ops = changes.batches.iter().flat_map(|b| &b.ops);
        ops.map(|op| match &op.op {
            Some(op::Op::Kv(kv)) => format!(
                "{} {}",
                kv.verb,
                kv.entry.as_ref().map_or("", |e| e.key.as_str())
            ),
            _ => "?".into(),
        })
        .collect()
    }

    #[test]
    fn equal_values_are_not_written_and_what_is_gone_is_deleted() {
        let source = [
            entry("shared/a", "1"),
            entry("shared/b", "2"),
            entry("other", "x"),
        ];
        let local = [
            entry("copy/a", "1"),
            entry("copy/b", "old"),
            entry("copy/c", "3"),
        ]
        .map(Arc::new);
        let changes = changes(&prefix(), &source, &local);
        assert_eq!(verbs(&changes), ["set copy/b", "delete copy/c"]);
        assert_eq!((changes.set, changes.deleted, changes.skipped), (1, 1, 0));
    }

    #[test]
    fn batches_are_bounded_and_long_keys_left_out() {
        let source: Vec<_> = (0..200)
            .map(|i| entry(&format!("shared/{i:03}"), "v"))
            .collect();
        let got = changes(&prefix(), &source, &[]);
        assert_eq!(
            got.batches.iter().map(|b| b.ops.len()).collect::<Vec<_>>(),
            [128, 72]
        );
        let large: Vec<_> = (0..3)
            .map(|i| entry(&format!("shared/{i}"), &"v".repeat(200 << 10)))
            .collect();
        assert_eq!(changes(&prefix(), &large, &[]).batches.len(), 3);
        let long = [entry(&format!("shared/{}", "k".repeat(MAX_KEY_BYTES)), "v")];
        assert_eq!(
            changes(&prefix(), &long, &[]),
            Changes {
                skipped: 1,
                ..Changes::default()
            }
        );
    }

    #[test]
    fn a_source_that_changes_all_the_time_leaves_room_for_other_writes() {
        let small: Vec<_> = (0..64)
            .map(|i| entry(&format!("shared/{i}"), "v"))
            .collect();
        assert!(changes(&prefix(), &small, &[]).throttle() < Duration::from_millis(20));
        let large: Vec<_> = (0..32)
            .map(|i| entry(&format!("shared/{i}"), &"v".repeat(512 << 10)))
            .collect();
        let first = changes(&prefix(), &large, &[]);
        assert!(
            (4000..4100).contains(&first.throttle().as_millis()),
            "{:?}",
            first.throttle()
        );
        let many: Vec<_> = (0..16_384)
            .map(|i| entry(&format!("shared/{i}"), ""))
            .collect();
        assert_eq!(
            changes(&prefix(), &many, &[]).throttle(),
            Duration::from_secs(4)
        );
        let same: Vec<_> = small
            .iter()
            .map(|e| Arc::new(entry(&e.key.replace("shared/", "copy/"), "v")))
            .collect();
        assert_eq!(changes(&prefix(), &small, &same).throttle(), Duration::ZERO);
    }

    /// Whatever both sides contain, the changes make them equal; after that there are no changes.
    #[test]
    fn a_copy_becomes_its_source() {
        let seed = 5;
        let mut rng = StdRng::seed_from_u64(seed);
        for round in 0..200 {
            let mut side = |prefix: &str| -> BTreeMap<String, Entry> {
                let keys = (0..12).filter(|_| rng.random()).collect::<Vec<u32>>();
                keys.into_iter()
                    .map(|k| {
                        (
                            format!("{prefix}{k}"),
                            entry(&format!("{prefix}{k}"), ["x", "y"][rng.random_range(0..2)]),
                        )
                    })
                    .collect()
            };

            let source = side("shared/");
            let mut local = side("copy/");
            let source: Vec<Entry> = source.into_values().collect();
            let arcs = |local: &BTreeMap<String, Entry>| {
                local.values().cloned().map(Arc::new).collect::<Vec<_>>()
            };
            for op in changes(&prefix(), &source, &arcs(&local))
                .batches
                .into_iter()
                .flat_map(|b| b.ops)
            {
                let Some(op::Op::Kv(KvOp {
                    verb,
                    entry: Some(entry),
                })) = op.op
                else {
                    panic!("no KV")
                };
                if verb == "set" {
                    local.insert(entry.key.clone(), entry)
                } else {
                    local.remove(&entry.key)
                };
            }

            let want: Vec<_> = source
                .iter()
                .map(|e| (e.key.replace("shared/", "copy/"), e.value.clone()))
                .collect();
            let got: Vec<_> = local
                .values()
                .map(|e| (e.key.clone(), e.value.clone()))
                .collect();
            assert!(
                want.iter().all(|w| got.contains(w)) && want.len() == got.len(),
                "seed {seed} round {round}"
            );
            assert_eq!(
                changes(&prefix(), &source, &arcs(&local)),
                Changes::default()
            );
        }
    }
}
