//! An agent restarts, and a datacenter is backed up and restored, with the packaged systemd units.

use std::fs;

use causeway_testkit::deployment::{Deployment, Machine, Options};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::manual::code_block;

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
    let deployment = Deployment::start("restart");
    let (server, agent, token) = (
        deployment.server("dc2"),
        deployment.agent("dc2"),
        &deployment.token("dc2"),
    );
    let unit = fs::read_to_string(server.config_dir.join("causeway.service")).unwrap();
    let (_, option) = setting(&unit, "ExecStart").split_once(" -hcl=").unwrap();
    fs::write(agent.config_dir.join("unit.hcl"), option).unwrap();
    agent.kill();
    agent.start();

    let session = wait("a session", TEST_TIMEOUT, || {
        agent.put("/v1/session/create", token, "").json()
    });
    let renewal = format!("/v1/session/renew/{}", session["ID"].as_str().unwrap());
    let registered_at =
        || server.get("/v1/catalog/service/web", token).json().unwrap()[0]["CreateIndex"].as_u64();
    let before = registered_at();
    assert!(before.is_some());

    for _ in 0..3 {
        agent.stop_with(setting(&unit, "RestartKillSignal").trim_start_matches("SIG"));
        assert!(agent.log().trim_end().ends_with("ended"), "{}", agent.log());
        assert_eq!(registered_at(), before);
        wait("the server to expect the agent back", TEST_TIMEOUT, || {
            let members = server.get("/v1/agent/members", token).text();
            members.contains("restarting").then_some(()).ok_or(members)
        });
        agent.start();
        wait("the agent to reach its server", TEST_TIMEOUT, || {
            agent.get("/v1/status/leader", "").ok()
        });
        server.put(&renewal, token, "").ok().unwrap();
    }
    assert_eq!(registered_at(), before);

    let log = agent.log();
    assert!(
        log.contains(&format!(" http={} ", agent.local(8500))) && !log.contains("causeway_node::"),
        "{log}"
    );
}

/// Runs the commands that the generated unit of dc2 runs before each start, with `state` in the
/// machine's home as its state directory.
fn prepare_as_the_unit(server: &Machine) {
    let unit = fs::read_to_string(server.config_dir.join("causeway.service")).unwrap();
    assert_eq!(setting(&unit, "StateDirectory"), "causeway");
    for command in unit
        .lines()
        .filter_map(|line| line.strip_prefix("ExecStartPre="))
    {
        let command = command.replace("/etc/causeway/", "");
        server
            .shell(&format!("STATE_DIRECTORY=$PWD/state {command}"))
            .unwrap();
    }
}

#[test]
fn the_unit_keeps_new_data_in_the_state_directory_and_never_hides_existing_data() {
    let prepare = |machine: &Machine| {
        if machine.name == "dc2-server-1" {
            prepare_as_the_unit(machine);
        }
    };
    let deployment = Deployment::start_with(
        "state",
        &Options {
            prepare: &prepare,
            ..Options::default()
        },
    );
    let (server, token) = (deployment.server("dc2"), &deployment.token("dc2"));
    wait("a write", TEST_TIMEOUT, || {
        server.put("/v1/kv/order", token, "1").ok()
    });
    assert!(server.home.join("state/dc2/raft").is_dir());

    let manual = code_block("relocate-data")
        .replace("sudo ", "")
        .replace("/etc/causeway/dc1", "dc2")
        .replace("/var/lib/causeway/dc1", "$PWD/state/dc2");
    for (change, is_in_state_directory) in [
        ("", true),
        // The configuration directory is deployed again.
        ("rm dc2/data", true),
        // The server was first started by hand, or by the unit of release 0.2.0.
        ("rm dc2/data; mv state/dc2 dc2/data", false),
        (manual.as_str(), true),
    ] {
        server.kill();
        server.shell(change).unwrap();
        prepare_as_the_unit(server);
        server.start();
        let value = wait("the key", TEST_TIMEOUT, || {
            server.get("/v1/kv/order?raw", token).ok()
        });
        assert_eq!(value.text(), "1", "{change}");
        assert_eq!(
            server.home.join("state/dc2").exists(),
            is_in_state_directory,
            "{change}"
        );
    }
}

#[test]
fn a_datacenter_is_restored_from_nothing_but_its_backups() {
    let deployment = Deployment::start("backup");
    crate::disasters::rotate_secrets(&deployment);
    let (server, token) = (deployment.server("dc2"), &deployment.token("dc2"));
    let backups = server.home.join("backups");
    fs::create_dir(&backups).unwrap();
    let unit = include_str!("../../packaging/causeway-backup@.service");
    // The fixture has loaded `env` already.
    let (_, command) = setting(unit, "ExecStart")
        .trim_end_matches('\'')
        .split_once("&& ")
        .unwrap();
    let back_up = || server.shell(&format!("RETAIN=2 STATE_DIRECTORY=backups\n{command}"));
    for value in ["1", "2", "3"] {
        wait("a write", TEST_TIMEOUT, || {
            server.put("/v1/kv/order", token, value).ok()
        });
        back_up().unwrap();
    }
    let metrics = || fs::read_to_string(backups.join("causeway.prom")).unwrap();
    let last_success = metrics();
    assert!(
        last_success
            .contains("\ncauseway_backup_last_success_timestamp_seconds{target=\"backups\"} 1"),
        "{last_success}"
    );

    server.kill();
    assert!(back_up().is_err());
    assert_eq!(metrics(), last_success);
    assert_eq!(
        fs::read_dir(&backups).unwrap().count(),
        3,
        "two snapshots and the metrics"
    );

    fs::remove_dir_all(server.config_dir.join("data")).unwrap();
    server.start();
    let restore = &code_block("restore-latest");
    wait("the restore", TEST_TIMEOUT, || server.shell(restore));

    let (other, root) = (deployment.agent("dc3"), &deployment.token("dc1"));
    let value = wait("the key from another datacenter", TEST_TIMEOUT, || {
        other.get("/v1/kv/order?raw&dc=dc2", root).ok()
    });
    assert_eq!(value.text(), "3");
    assert_eq!(
        wait("a connection", TEST_TIMEOUT, || other
            .connect("web.service.dc2.consul")),
        "dc2-agent"
    );
}
