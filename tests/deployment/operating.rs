//! An agent restarts, and a datacenter is backed up and restored, with the packaged systemd units.

use std::fs;

use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use serde_json::json;

use crate::fixture::{Deployment, Machine, Options};

/// The value of a setting in a unit.
fn setting<'a>(unit: &'a str, key: &str) -> &'a str {
    let mut values = unit
        .lines()
        .filter_map(|line| line.strip_prefix(key)?.strip_prefix('='));
    values
        .next()
        .unwrap_or_else(|| panic!("the unit has no {key}"))
}

#[test]
fn a_restart_by_the_unit_keeps_services_and_sessions() {
    // A busy machine may take longer to start an agent than gossip waits by default.
    let prepare = |machine: &Machine| {
        machine.write_config(
            "patient.json",
            &json!({ "gossip_lan": { "suspicion_mult": 100 } }),
        )
    };
    let deployment = Deployment::start_with(
        "restart",
        &Options {
            prepare: &prepare,
            ..Options::default()
        },
    );
    let (server, agent, token) = (
        deployment.server("dc2"),
        deployment.agent("dc2"),
        &deployment.token("dc2"),
    );
    let session = wait("a session", TEST_TIMEOUT, || {
        agent.put("/v1/session/create", token, "").json()
    });
    let renewal = format!("/v1/session/renew/{}", session["ID"].as_str().unwrap());
    let registered_at =
        || server.get("/v1/catalog/service/web", token).json().unwrap()[0]["CreateIndex"].as_u64();
    let before = registered_at();
    assert!(before.is_some());

    let unit = fs::read_to_string(server.config_dir.join("causeway.service")).unwrap();
    for _ in 0..3 {
        agent.stop_with(setting(&unit, "RestartKillSignal").trim_start_matches("SIG"));
        assert!(agent.log().trim_end().ends_with("ended"), "{}", agent.log());
        assert_eq!(registered_at(), before);
        agent.start();
        wait("the agent to reach its server", TEST_TIMEOUT, || {
            agent.get("/v1/status/leader", "").ok()
        });
        server.put(&renewal, token, "").ok().unwrap();
    }
    assert_eq!(registered_at(), before);
}
