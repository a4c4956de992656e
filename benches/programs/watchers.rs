//! The cost of a change that does not concern the blocking queries that wait meanwhile.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use causeway_testkit::client::Conn;
use causeway_testkit::table::Table;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::subject::Subject;
use crate::{UNIT, runtime};

const WATCHERS: usize = 40;
const CHANGES: usize = 300;

pub fn measure(table: &mut Table, subjects: &[Subject<'_>]) {
    for subject in subjects {
        let new_output = |number: usize| {
            let check = json!({
                "CheckID": "other", "Name": "other", "Status": "passing", "Output": number.to_string(),
            });
            json!({"Node": "changing", "Address": "192.0.2.1", "Check": check})
        };
        let watched = "/v1/health/state/critical";
        under_watchers(table, subject, watched, "/v1/catalog/register", new_output);

        let create = "/v1/session/create";
        let session = subject.manage(create, &json!({}));
        let watched = format!("/v1/session/info/{}", session["ID"].as_str().unwrap());
        under_watchers(table, subject, &watched, create, |_| json!({}));
    }
}

fn under_watchers(
    table: &mut Table,
    subject: &Subject<'_>,
    watched: &str,
    changed: &str,
    body: impl Fn(usize) -> Value,
) {
    let port = subject.agent().http;
    let index = subject.agent().get(watched).ok().unwrap().index();
    let responses = Arc::new(AtomicUsize::new(0));
    let runtime = runtime();
    let mut watchers = JoinSet::new();
    for number in 0..WATCHERS {
        // Different waits keep the agent from merging the queries.
        let path = format!("{watched}?wait={}s", 300 + number);
        let watcher = watch(port, path, index, Arc::clone(&responses));
        watchers.spawn_on(watcher, runtime.handle());
    }
    let change = async |numbers: std::ops::Range<usize>| {
        let mut conn = Conn::open(port).await.unwrap();
        for number in numbers {
            let body = body(number).to_string();
            let answer = conn.call("PUT", changed, body.as_bytes()).await.unwrap();
            assert_eq!(answer.code, 200, "{changed}");
        }
    };
    // The queries arrive during these changes. One that arrives after the first is answered at once.
    runtime.block_on(change(0..WATCHERS));
    responses.store(0, Ordering::Relaxed);
    let cost = subject.cost(CHANGES, || {
        runtime.block_on(change(WATCHERS..WATCHERS + CHANGES));
    });

    let endpoint = Vec::from_iter(watched.split('/').skip(2).take(2)).join("/");
    let row = format!("An unrelated change under {WATCHERS} watchers of {endpoint}");
    let size = subject.size;
    table.add(
        &format!("{row} ({size})"),
        UNIT,
        false,
        subject.column,
        cost,
    );
    let responses = responses.load(Ordering::Relaxed) as f64 / CHANGES as f64;
    let row = format!("{row}: responses ({size})");
    table.add(&row, "per change", false, subject.column, responses);
}

async fn watch(port: u16, path: String, mut index: u64, responses: Arc<AtomicUsize>) {
    let mut conn = Conn::open(port).await.unwrap();
    loop {
        let answer = conn
            .call("GET", &format!("{path}&index={index}"), b"")
            .await;
        index = answer.unwrap().index;
        responses.fetch_add(1, Ordering::Relaxed);
    }
}
