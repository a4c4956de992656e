//! Fairness under overload: a modest client is served while another one floods the agent. The row
//! `overload` of `benches/site` measures load shedding.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use causeway_testkit::harness::{Federation, TEST_TIMEOUT, wait};

/// Connections of the greedy client: most of the 200 that an agent accepts from one address.
const GREEDY_CONNECTIONS: u64 = 120;
/// Instances in the response that it requests. With 20, one turn of all its connections took longer
/// than a read may on a busy machine.
const INSTANCES: usize = 5;

/// Sends requests over one connection without a pause.
fn greedy(port: u16, path: &str, stop: &AtomicBool, answers: &AtomicU64) -> std::io::Result<()> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(TEST_TIMEOUT))?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: causeway\r\n\r\n");
    let mut buffer = vec![0; 256 << 10];
    while !stop.load(Ordering::Relaxed) {
        stream.write_all(request.as_bytes())?;
        // A response mostly arrives in one read. More reads only make this client slightly less
        // greedy.
        if stream.read(&mut buffer)? == 0 {
            return Ok(());
        }
        answers.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

#[test]
fn a_greedy_client_starves_nobody() {
    let federation = Federation::start_quietly("greedy", 1, 1);
    let agent = federation.agent("dc1");
    for n in 0..INSTANCES {
        agent
            .put(
                "/v1/agent/service/register",
                &format!(r#"{{"Name": "many", "ID": "many-{n}", "Port": {n}}}"#),
            )
            .ok()
            .unwrap();
    }
    wait("the instances in the catalog", TEST_TIMEOUT, || {
        let found = agent.get("/v1/health/service/many").json()?;
        if found.as_array().map_or(0, Vec::len) == INSTANCES {
            Ok(())
        } else {
            Err("not yet".into())
        }
    });

    agent.put("/v1/kv/small", "x").ok().unwrap();
    // Each connection requests the service continuously. The requests differ, since equal ones
    // would share a call.
    let stop = Arc::new(AtomicBool::new(false));
    let answers = Arc::new(AtomicU64::new(0));
    let threads: Vec<_> = (0..GREEDY_CONNECTIONS)
        .map(|n| {
            let stop = Arc::clone(&stop);
            let answers = Arc::clone(&answers);
            let port = agent.http;
            std::thread::spawn(move || {
                greedy(
                    port,
                    &format!("/v1/health/service/many?n={n}"),
                    &stop,
                    &answers,
                )
            })
        })
        .collect();
    wait(
        "the greedy client to be served",
        TEST_TIMEOUT,
        || match answers.load(Ordering::Relaxed) {
            n if n > GREEDY_CONNECTIONS => Ok(()),
            n => Err(format!("{n} answers")),
        },
    );

    // Responses that the greedy client gets before a modest one gets its own.
    let mut overtaken: Vec<u64> = (0..40)
        .map(|_| {
            let before = answers.load(Ordering::Relaxed);
            let answer = agent.get("/v1/kv/small?raw");
            assert_eq!((answer.code, answer.text().as_str()), (200, "x"));
            answers.load(Ordering::Relaxed) - before
        })
        .collect();
    overtaken.sort_unstable();
    let seen = agent.get("/v1/agent/members").json().unwrap();
    stop.store(true, Ordering::Relaxed);

    // Requests in flight then fail.
    drop(federation);
    for thread in threads {
        let _ = thread.join().unwrap();
    }

    // Independent of the machine's speed: one turn answers each greedy connection once, and a
    // client with equal priority waits about one turn. Outliers may have waited for the processor.
    let median = overtaken[20];
    let max = overtaken[35];
    assert!(
        median < 2 * GREEDY_CONNECTIONS && max < 6 * GREEDY_CONNECTIONS,
        "so many were answered before a modest client: {overtaken:?}"
    );
    // The load must not delay gossip either.
    assert!(
        seen.as_array()
            .is_some_and(|m| m.iter().all(|m| m["Status"] == 1)),
        "{seen}"
    );
}
