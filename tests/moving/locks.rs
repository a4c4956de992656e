//! Checks of locks that run against both the mock and the real Consul.

use std::sync::Barrier;
use std::thread;

use serde_json::{Value, json};

use crate::machine::Machine;
use crate::site::{APP, ROOT};

pub(crate) const TRIALS: usize = 50;

/// Ends a holder's session while rivals try to acquire its lock, and counts the trials in which one
/// of them succeeds.
pub(crate) fn count_skipped_delays(holder: &Machine, rival: &Machine, prefix: &str) -> usize {
    const RIVALS: usize = 4;
    let settings = json!({"LockDelay": "60s"});
    let next = rival.session(APP, &settings);
    let is_skipped = |trial: &usize| {
        let (key, session) = (format!("{prefix}/{trial}"), holder.session(APP, &settings));
        assert!(holder.acquire(&key, APP, &session));
        let running = Barrier::new(RIVALS + 1);
        let compete = || {
            rival.acquire(&key, APP, &next);
            running.wait();
            (0..2).any(|_| rival.acquire(&key, APP, &next))
        };
        thread::scope(|scope| {
            let rivals = [(); RIVALS].map(|()| scope.spawn(compete));
            running.wait();
            holder.put(&format!("/v1/session/destroy/{session}"), APP, &"");
            rivals.map(|it| it.join().unwrap()).contains(&true)
        })
    };
    (0..TRIALS).filter(is_skipped).count()
}

/// Checks that a switched machine responds to acquisitions as Consul does.
pub(crate) fn compare_responses(consul: &Machine, switched: &Machine) {
    let [holder, rival] = [(); 2].map(|()| switched.session(APP, &json!({})));
    let op = |verb, key, session| json!({"KV": {"Verb": verb, "Key": key, "Session": session}});
    let txn = |ops: Value| ("/v1/txn".to_owned(), ops.to_string());
    // These are the flags of Consul's own locks, which a floating-point number cannot hold.
    let acquire = |session: &str, size| {
        let path = format!("/v1/kv/same/a?acquire={session}&flags=3304740253564472344");
        (path, "x".repeat(size))
    };
    let requests = [
        acquire(&holder, 0),
        acquire(&holder, 512 << 10),
        acquire(&holder, 1),
        acquire(&rival, 2),
        acquire("00000000-0000-0000-0000-000000000000", 3),
        txn(json!([
            op("lock", "same/b", &rival),
            op("lock", "same/a", &rival)
        ])),
        txn(json!([
            op("unlock", "same/a", &holder),
            op("lock", "same/a", &rival),
            op("lock", "same/b", &rival)
        ])),
        // The token cannot read this key, which is omitted.
        txn(json!([
            op("get", "secret/same", &rival),
            op("get", "same/a", &rival)
        ])),
        txn(json!([
            op("get", "secret/same", &rival),
            op("set", "same/c", &rival)
        ])),
    ];
    consul.put("/v1/kv/secret/same", ROOT, &"hidden");

    let summary = |entry: &Value| {
        let length = entry["Value"].as_str().map(str::len);
        json!([
            entry["Key"],
            entry["Session"],
            entry["Flags"],
            entry["LockIndex"],
            length
        ])
    };
    let [expected, found] = [consul, switched].map(|at| {
        assert_eq!(
            at.http("DELETE", "/v1/kv/same/?recurse", ROOT, "").code,
            200
        );
        requests.each_ref().map(|(path, body)| {
            let answer = at.http("PUT", path, APP, body);
            let mut reply = serde_json::from_slice(&answer.body)
                .unwrap_or_else(|_| json!(answer.text().trim()));
            if reply.is_object() {
                let results = reply["Results"].as_array().into_iter().flatten();
                let results: Value = results.map(|it| summary(&it["KV"])).collect();
                reply = json!([results, reply["Errors"]]);
            }
            let stored = summary(&consul.get("/v1/kv/same/a", APP)[0]);
            format!("{} {reply} {stored}", answer.code)
        })
    });
    assert_eq!(found, expected);
}
