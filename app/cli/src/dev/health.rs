//! Prints health changes, by blocking queries.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use causeway_api::documents::catalog::Check;

use super::agent_api::request;
use super::progress::print_progress;

/// Watches the checks of a datacenter until cancelled.
pub async fn health(datacenter: String, port: u16, began: Instant) {
    let mut known: BTreeMap<String, String> = BTreeMap::new();
    let mut index = 0u64;
    let mut first = true;

    loop {
        let path = format!("/v1/health/state/any?stale&index={index}&wait=30s");
        let Ok(answer) = request(port, "GET", &path, String::new(), Duration::from_secs(40)).await
        else {
            tokio::time::sleep(Duration::from_millis(500)).await;
            continue;
        };
        if answer.code != 200 {
            tokio::time::sleep(Duration::from_millis(500)).await;
            continue;
        }

        index = if answer.index < index {
            0
        } else {
            answer.index
        };
        let mut now = BTreeMap::new();
        for check in answer.document::<Vec<Check>>() {
            let what = match check.service_id.as_str() {
                "" => format!("node {}", check.node),
                id => format!("service {id} on {}", check.node),
            };
            now.insert(format!("{what}, check {:?}", check.name), check.status);
        }

        if !first {
            for (what, status) in &now {
                match known.get(what) {
                    Some(before) if before != status => {
                        print_progress(began, &datacenter, &format!("{what}: {before} -> {status}"))
                    }
                    None => print_progress(began, &datacenter, &format!("{what}: {status}")),
                    _ => {}
                }
            }
            for what in known.keys().filter(|k| !now.contains_key(*k)) {
                print_progress(began, &datacenter, &format!("{what}: gone"));
            }
        }
        first = false;
        known = now;
    }
}
