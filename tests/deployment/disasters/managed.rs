//! The runbooks work after a rotation, although configuration management copies the first files
//! back. Only the data directories then have the current secrets, so a step that loses them locks
//! a server out.
//!
//! These tests use only the command line, because other clients cannot use the retired files.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use causeway_certs::in_force;
use causeway_testkit::deployment::{Deployment, Machine, Options, copy_directory};
use causeway_testkit::harness::{TEST_TIMEOUT, wait, wait_for_log};
use causeway_testkit::lab::Space;
use causeway_testkit::manual::code_block;
use serde_json::json;

use super::{await_last_check, bring_token, empty_data_directory, rotate_secrets, without_systemd};
use crate::ageing::await_words;

const OPTIONS: Options<'static> = Options {
    published: true,
    prepare: &|machine| {
        if machine.is_server() {
            let own = json!({
                "gateway": { "listen": format!("{}:8443", machine.address) },
                "autopilot": { "server_stabilization_time": "1s" },
            });
            machine.write_config("with-links.json", &own);
        }
        machine.run_playbook();
    },
};

/// Creates dc1 and its standby dc2, each with a client agent.
fn start(name: &str, servers: u8) -> Deployment {
    let deployment = Deployment::on_loopback(name, &[servers, 1]);
    let [first, second] = ["dc1", "dc2"].map(|name| {
        let servers = deployment.servers(name).into_iter();
        Vec::from_iter(servers.map(|server| format!("{}:8443", server.address))).join(",")
    });
    let create = format!("causeway federation create -standby dc2 dc1={first} dc2={second}");
    deployment.create(&create, &OPTIONS);
    deployment.start_agents(&OPTIONS);
    must(deployment.server("dc1"), "causeway kv put kept 1");
    deployment
}

/// Rotates all secrets, and copies the first files back. Returns the new management token.
fn rotate_and_revert(deployment: &Deployment) -> String {
    rotate_secrets(deployment);
    let token = deployment.token("dc1");
    for machine in &deployment.machines {
        machine.run_playbook();
    }
    token
}

/// Repeats a command that needs a leader or a link until it succeeds.
fn must(machine: &Machine, script: &str) -> String {
    wait(script, TEST_TIMEOUT, || machine.shell(script))
}

/// Copies a server's configuration as "Schedule backups" says, and returns the place.
fn save_configuration(server: &Machine) -> PathBuf {
    follow("export-config", server);
    server.home.join("dc1.tar")
}

/// Follows "Restore the configuration".
fn restore_configuration(server: &Machine, saved: &Path) {
    fs::write(server.home.join("dc1.tar"), fs::read(saved).unwrap()).unwrap();
    follow("restore-config", server);
}

/// Runs a block of the manual on a server's own directory, which has no other owner.
fn follow(block: &str, server: &Machine) {
    let steps = without_systemd(block, server).replace("/etc/causeway/dc1", &server.datacenter);
    let steps = Vec::from_iter(steps.lines().filter(|line| !line.starts_with("chown")));
    server.shell(&steps.join("\n")).unwrap();
}

/// Adds a machine to dc1 that has the configuration of a server, and does not start it.
fn add_server(deployment: &mut Deployment, number: u8, source: &str) {
    let saved = save_configuration(deployment.machine(source));
    let first = u32::from(deployment.server("dc1").address);
    let address = Ipv4Addr::from(first + u32::from(number) - 1);
    let new = deployment.add_machine(&format!("dc1-server-{number}"), "dc1", address);
    restore_configuration(new, &saved);
}

/// Waits until exactly these servers of dc1 vote, and the first has the data.
fn await_voters(deployment: &Deployment, numbers: &[u8]) {
    let names = Vec::from_iter(numbers.iter().map(|number| format!("dc1-server-{number}")));
    let server = deployment.machine(&names[0]);
    wait(&format!("the voters {names:?}"), TEST_TIMEOUT, || {
        let peers = server.shell("causeway operator raft list-peers")?;
        let votes = |name: &String| {
            let mut lines = peers.lines();
            lines.any(|line| line.starts_with(name) && line.contains(" true "))
        };
        (names.iter().all(votes) && peers.lines().count() == names.len() + 1)
            .then_some(())
            .ok_or(peers.clone())
    });
    await_words(server, "causeway kv get -stale -keys", "kept");
}

/// Waits for a good verdict, and until both client agents work with their servers.
fn await_recovery(deployment: &Deployment, server: &Machine, token: &str) {
    await_last_check(server, token);
    for (from, to) in [("dc1", "dc2"), ("dc2", "dc1")] {
        wait(&format!("web of {to} in {from}"), TEST_TIMEOUT, || {
            let path = format!("/v1/health/service/web?passing&consistent&dc={to}");
            let found = deployment.agent(from).get(&path, "").ok()?.text();
            found.contains("-agent").then_some(()).ok_or(found)
        });
    }
}

/// Follows step 2 of "Recover a datacenter that lost most servers" for one remaining server.
fn name_as_only_peer(server: &Machine, address: Ipv4Addr) {
    let data = server.config_dir.join("data");
    let id = fs::read_to_string(data.join("node-id")).unwrap();
    let peers =
        json!([{ "id": id.trim(), "address": format!("{address}:8300"), "non_voter": false }]);
    fs::write(data.join("raft/peers.json"), peers.to_string()).unwrap();
}

#[test]
fn a_datacenter_starts_from_a_snapshot_and_keeps_its_secrets() {
    let deployment = start("managed-snapshot", 1);
    let [one, two] = ["dc1", "dc2"].map(|name| deployment.server(name));
    let back_up = "mkdir -p backups; causeway snapshot save -retain 48 backups";
    let retired = deployment.token("dc1");
    // The snapshot of the primary is older than the rotation, and that of the standby is newer.
    must(one, back_up);
    let token = &rotate_and_revert(&deployment);
    must(two, back_up);

    for server in [two, one] {
        server.terminate();
        empty_data_directory(server);
        if server.name == two.name {
            // An operator may keep this too.
            fs::create_dir(server.config_dir.join("data/current-config")).unwrap();
        }
        server
            .shell(&without_systemd("restore-into-directory", server))
            .unwrap();
        server.start();
        await_recovery(&deployment, server, token);
    }
    await_words(one, "causeway kv get kept", "1");

    one.shell("causeway federation rotate tokens -token-file admin-token")
        .unwrap();
    let read = format!("causeway acl token read -self -token {retired}");
    for server in [one, two] {
        await_words(server, &read, "ACL not found");
    }
}

#[test]
fn datacenters_that_lost_their_current_secrets_are_repaired_and_one_is_readmitted() {
    let deployment = start("managed-disks", 1);
    let [one, two] = ["dc1", "dc2"].map(|name| deployment.server(name));
    two.signal("STOP");
    two.shell("cp -a dc2/data old-disk").unwrap();
    two.signal("CONT");
    let token = &rotate_and_revert(&deployment);
    let saved = [one, two].map(save_configuration);
    for server in [one, two] {
        must(
            server,
            "mkdir -p backups; causeway snapshot save -retain 48 backups",
        );
        bring_token(server, token);
    }

    // The standby runs with a disk from before the rotation.
    two.kill();
    two.shell("rm -r dc2/data; mv old-disk dc2/data").unwrap();
    two.start();
    two.terminate();
    restore_configuration(two, &saved[1]);
    two.shell("rm dc2/data/serf/local.keyring").unwrap();
    two.start();
    must(two, &code_block("restore-latest"));
    await_recovery(&deployment, two, token);

    // The primary runs with an empty disk, and so with its first secrets.
    one.kill();
    one.shell("rm -r dc1/data").unwrap();
    one.start();
    must(one, "causeway kv put with-retired-secrets 1");
    one.terminate();
    restore_configuration(one, &saved[0]);
    empty_data_directory(one);
    one.start();
    await_words(two, &code_block("primary-gone-show"), "its replicas hold");
    must(two, &code_block("primary-gone-promote"));
    must(one, &code_block("restore-preview"));
    one.shell(&code_block("restore-latest")).unwrap();
    await_recovery(&deployment, one, token);
    two.shell(&code_block("primary-returns-promote")).unwrap();
    await_words(one, "causeway kv get kept", "1");

    // "Readmit a datacenter" follows a removal by mistake.
    must(one, "causeway federation remove dc2");
    let printed = one
        .shell("causeway federation remove -undo -old-certificates dc2")
        .unwrap();
    let [agent, replication, operators] = Vec::from_iter(in_force::secrets(&printed))[..] else {
        panic!("three tokens are missing in {printed}")
    };
    two.edit_config("server.json", |config| {
        config["acl"]["tokens"]["agent"] = json!(agent);
        config["acl"]["tokens"]["replication"] = json!(replication);
    });
    fs::write(two.config_dir.join("token"), operators).unwrap();
    two.signal("HUP");
    await_recovery(&deployment, two, token);
    must(two, "causeway kv put readmitted 1");
}

#[test]
fn servers_are_reset_and_replaced() {
    let mut deployment = start("managed-servers", 3);
    let token = &rotate_and_revert(&deployment);
    await_voters(&deployment, &[1, 2, 3]);

    // This follows "Reset one server".
    let second = deployment.machine("dc1-server-2");
    second.terminate();
    empty_data_directory(second);
    second.start();
    await_voters(&deployment, &[2, 1, 3]);
    await_last_check(second, token);

    // This follows "Replace a server".
    deployment.machine("dc1-server-3").kill();
    add_server(&mut deployment, 4, "dc1-server-1");
    deployment.boot(deployment.machine("dc1-server-4"), &OPTIONS);
    let first = deployment.server("dc1");
    await_words(first, "causeway members | grep dc1-server-3", "failed");
    first.run(&["force-leave", "-prune", "dc1-server-3"]);
    must(first, "causeway federation gateway remove dc1-server-3");
    await_voters(&deployment, &[4, 1, 2]);
    await_words(
        first,
        "causeway operator autopilot state | tr -s ' '",
        "Failure Tolerance: 1",
    );
    await_recovery(&deployment, first, token);

    // A server with a copy of the configuration founds a second cluster, and meets the first.
    add_server(&mut deployment, 5, "dc1-server-1");
    let [first, stray] = ["dc1-server-1", "dc1-server-5"].map(|name| deployment.machine(name));
    stray.edit_config("server.json", |config| {
        config["bootstrap_expect"] = json!(1);
        config["retry_join"] = json!([]);
    });
    deployment.boot(stray, &OPTIONS);
    must(stray, "causeway kv put stray 1");
    stray.run(&["join", &first.address.to_string()]);
    await_words(first, "causeway health", "has the data of another cluster");

    // This follows "Two clusters share a datacenter".
    for server in [first, stray] {
        must(
            server,
            "causeway snapshot save own.snap && causeway snapshot inspect own.snap",
        );
    }
    stray.terminate();
    stray.shell("cp -a dc1/data safe-place").unwrap();
    empty_data_directory(stray);
    stray.edit_config("server.json", |config| {
        config["retry_join"] = json!([first.address])
    });
    stray.start();
    await_voters(&deployment, &[5, 1, 2, 4]);
    await_recovery(&deployment, first, token);
}

#[test]
#[ignore = "needs root"]
fn a_lost_majority_is_recovered_and_the_writes_that_it_lacks_are_found() {
    let mut deployment = start("managed-majority", 3);
    let token = &rotate_and_revert(&deployment);
    await_voters(&deployment, &[1, 2, 3]);
    add_server(&mut deployment, 4, "dc1-server-1");
    let [remaining, witness, lost, new] =
        [1, 2, 3, 4].map(|number| deployment.machine(&format!("dc1-server-{number}")));

    // The remaining server misses a key, and a policy that reaches the standby.
    let standby = deployment.server("dc2");
    let read_policy = "causeway acl policy list | grep missed";
    remaining.kill();
    must(witness, "causeway kv put missed 1");
    witness.run(&["acl", "policy", "create", "-name", "missed"]);
    must(standby, read_policy);
    await_words(witness, "causeway kv get -stale -keys", "missed");
    lost.kill();
    // It saves its commit index as it ends.
    witness.terminate();

    // This follows "Recover a datacenter that lost most servers".
    name_as_only_peer(remaining, remaining.address);
    remaining.start();
    deployment.boot(new, &OPTIONS);
    must(remaining, "causeway kv put later 1");

    // One of the lost servers returns after all.
    witness.start();
    assert_eq!(witness.await_exit(), Some(1));
    wait_for_log("may have the only copy", || witness.log());

    // This follows "A server has writes that the leader lacks".
    let mut alone = witness.beside("alone", 8501);
    alone.space = Some(Arc::new(Space::new("alone")));
    copy_directory(&witness.config_dir, &alone.config_dir);
    empty_data_directory(witness);
    witness.start();
    await_voters(&deployment, &[2, 1, 4]);

    let loopback = Ipv4Addr::LOCALHOST;
    let own =
        json!({ "bind_addr": loopback, "client_addr": loopback, "gateway": { "listen": "none" } });
    alone.write_config("without-network.json", &own);
    name_as_only_peer(&alone, loopback);
    alone.start();
    must(&alone, "causeway snapshot save ../lost.snap");
    alone.kill();
    let differences = must(
        witness,
        "causeway snapshot restore -dry-run lost.snap | tr -s ' '",
    );
    assert!(differences.contains("keys 1 0 1"), "{differences}");

    // The last two steps of the first runbook are still open.
    remaining.run(&["force-leave", "-prune", &lost.name]);
    bring_token(standby, token);
    await_words(
        standby,
        "causeway health -token-file admin-token",
        "dc1 has lost data",
    );
    let promote = code_block("primary-gone-promote");
    await_words(standby, &promote, "If dc2 has the latest copy");
    must(standby, &promote.replace("-force", "-force -accept-loss"));
    must(remaining, read_policy);
    await_recovery(&deployment, remaining, token);
}
