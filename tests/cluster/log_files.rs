//! The log and the audit log beside logrotate, and on standard output.

use std::fs;
use std::path::{Path, PathBuf};

use causeway_testkit::harness::{Federation, Node, TEST_TIMEOUT, wait, wait_for_log};
use serde_json::json;

/// One server whose logs are in the returned directory. It is not started.
fn prepare() -> (Federation, PathBuf) {
    let mut federation = Federation::prepare("log-files", 1, 1);
    federation.nodes.truncate(1);
    let logs = federation.dir.0.join("logs");
    fs::create_dir(&logs).unwrap();
    federation.configure(|_| {
        json!({"log_file": logs.join("agent"), "audit": {"path": logs.join("audit")}, "retry_join": []})
    });
    (federation, logs)
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap();
    entries.map(|entry| entry.unwrap().path()).collect()
}

/// Causes a line with the word `reload` in both logs.
fn reload(node: &Node) {
    wait("a reload", TEST_TIMEOUT, || {
        node.put("/v1/agent/reload", "").ok()
    });
}

#[test]
fn both_logs_continue_under_their_names_after_logrotate() {
    let (mut federation, logs) = prepare();
    let node = &mut federation.nodes[0];
    node.start();
    let current = files(&logs);
    assert_eq!(current.len(), 2);

    for (creates, compresses) in [(true, false), (true, true), (false, false), (false, true)] {
        for path in &current {
            let rotated = path.with_extension("log.1");
            fs::rename(path, &rotated).unwrap();
            if creates {
                fs::write(path, "").unwrap();
            }
            if compresses {
                fs::remove_file(rotated).unwrap();
            }
        }
        reload(node);
        for path in &current {
            wait_for_log("reload", || fs::read_to_string(path).unwrap_or_default());
        }
    }
}

#[test]
fn a_link_to_standard_output_is_no_prefix_of_files() {
    let (mut federation, logs) = prepare();
    for name in ["agent", "audit"] {
        std::os::unix::fs::symlink("/dev/stdout", logs.join(name)).unwrap();
    }
    let node = &mut federation.nodes[0];
    node.start();
    reload(node);
    assert_eq!(files(&logs).len(), 2, "{:?}", files(&logs));
    wait_for_log(r#""Operation":"PUT /v1/agent/reload""#, || node.log());
}
