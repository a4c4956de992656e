//! The agent of a joined machine gets back into its datacenter by itself, unless it is locked out.

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;

use causeway_proto::machines::acl_accessor;
use causeway_testkit::deployment::{Machine, Options, copy_directory};
use causeway_testkit::harness::{TEST_TIMEOUT, wait, wait_for_log};
use causeway_testkit::manual::code_block;
use serde_json::{Value, json};

use super::{WEB_1_TOKEN, assert_says, await_instances, await_tokens, boot, create, join, start};
use crate::ageing::await_words;
use crate::verdict::await_green;

const PATTERN: &str = "causeway federation token create -node 'web-*' -service web";

fn settings(machine: &Machine) -> Value {
    serde_json::from_slice(&fs::read(machine.config_dir.join("agent.json")).unwrap()).unwrap()
}

#[test]
fn an_agent_catches_up_with_rotations_and_with_servers_that_are_all_new() {
    let mut deployment = start("healing", &[1], 1);
    let address = Ipv4Addr::from(u32::from(deployment.server("dc1").address) + 1);
    deployment.add_machine("dc1-server-2", "dc1", address);
    let [first, second, machine] =
        ["dc1-server-1", "dc1-server-2", "web-1"].map(|name| deployment.machine(name));
    let token = create(first, PATTERN);
    assert_says(join(machine, &token, "-node web-1"), true, "has joined");
    boot(&deployment, machine);
    await_instances(machine, 1);
    machine.run_playbook();

    // It dies, and holds up no rotation. Gossip still works when it returns.
    machine.kill();
    first.shell("causeway federation rotate authority").unwrap();
    machine.start();
    await_instances(machine, 1);

    // It was off during the last step of each rotation.
    machine.kill();
    let unfinished = r#"cat first/*-ca.pem >>dc1/consul-agent-ca.pem; rm dc1/data/rotated-secrets
        sed -i "s|\"$|\", \"$(causeway keygen)\"|" dc1/data/serf/local.keyring"#;
    machine.shell(unfinished).unwrap();
    let count =
        r#"echo $(grep -c BEGIN dc1/*-ca.pem) $(grep -o = dc1/data/serf/local.keyring | wc -l)"#;
    assert_eq!(machine.shell(count).unwrap(), "2 2\n");
    machine.start();
    await_words(machine, count, "1 1");

    // Its files name only the first server, which the second replaces.
    first
        .shell("causeway export-config dc1 ../dc1.tar")
        .unwrap();
    first.shell("ln -s absent.tar link.tar").unwrap();
    for file in ["dc1/server.json", "link.tar", "absent/dc1.tar"] {
        let export = format!("causeway export-config dc1 {file}");
        assert!(first.shell(&export).unwrap_err().contains(file));
    }
    second.shell("mkdir dc1; tar xf ../dc1.tar -C dc1").unwrap();
    second.write_config("zz.json", &json!({"retry_join": [first.address]}));
    deployment.boot(second, &Options::default());
    await_words(
        first,
        "causeway operator raft list-peers | grep -c ' true '",
        "2",
    );
    await_words(machine, "cat dc1/data/known-servers", &address.to_string());
    first.run(&["leave"]);
    first.await_exit();
    let on_second = |script: &str| wait(script, TEST_TIMEOUT, || second.shell(script));
    on_second("causeway force-leave -prune dc1-server-1");
    machine.terminate();
    on_second("for what in gossip authority; do causeway federation rotate $what; done");
    // Configuration management puts its first files back.
    machine.run_playbook();
    machine.start();
    await_instances(machine, 1);
    wait_for_log("caught up with a rotation", || machine.log());

    // A unit that repeats the join waits only briefly, and the agent says what it has tried.
    second.kill();
    assert_says(join(machine, &token, ""), false, "for up to 4 s");
    await_words(
        machine,
        "causeway health",
        "If all servers have new addresses",
    );
}

#[test]
fn neither_an_earlier_start_nor_a_rotation_keeps_a_new_machine_out_at_any_port() {
    let deployment = start("earlier-start", &[1, 1], 1);
    let [server, machine] = ["dc2-server-1", "web-1"].map(|name| deployment.machine(name));
    server.terminate();
    server.write_config("zz.json", &json!({"ports": {"server": 8310}}));
    server.start();

    // With these settings alone, it runs under the host's name in dc1.
    let defaults = json!({
        "data_dir": machine.config_dir.join("data"),
        "bind_addr": machine.address, "client_addr": machine.address,
    });
    machine.write_config("defaults.json", &defaults);
    machine.start();
    machine.terminate();
    assert_says(
        join(machine, &create(server, WEB_1_TOKEN), ""),
        true,
        "has joined",
    );
    create(server, "causeway federation rotate gossip -datacenter dc2");
    boot(&deployment, machine);
    await_instances(machine, 1);

    // Now that its name is known, the data directory is bound to it, even after it has left.
    machine.terminate();
    let renamed = machine.shell("causeway agent -config-dir dc2 -node web-2");
    assert_says(renamed, false, "belongs to node \"web-1\"");
}

#[test]
fn a_machine_reclaims_its_name_and_a_second_one_of_that_name_is_refused() {
    let deployment = start("names", &[1], 2);
    let [server, machine, clone] =
        ["dc1-server-1", "web-1", "web-2"].map(|name| deployment.machine(name));
    let token = create(server, PATTERN);
    machine.write_config("agent.json", &json!({"log_level": "info"}));
    assert_says(
        join(machine, &token, "-node web-1"),
        true,
        "may register web",
    );
    let mode = machine
        .config_dir
        .join("agent.json")
        .metadata()
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o007, 0);
    assert_says(
        join(clone, &token, "-node web-1"),
        false,
        "another machine has just joined",
    );
    boot(&deployment, machine);
    await_instances(machine, 1);

    // A restore of an earlier snapshot has the same effect.
    server.run(&[
        "acl",
        "token",
        "delete",
        "-id",
        &acl_accessor("dc1", "web-1"),
    ]);
    machine.kill();
    machine.start();
    let verdict = await_words(machine, "causeway health", "web-1 is shut out of dc1");
    assert!(
        verdict.contains("token create -readmit -node web-1"),
        "{verdict}"
    );
    assert_says(join(clone, &token, "-node web-1"), false, "a live node");
    assert_says(join(machine, &token, ""), true, "machine-key");
    wait("the end of the finding", TEST_TIMEOUT, || {
        let (Ok(text) | Err(text)) = machine.shell("causeway health");
        (!text.contains("shut out")).then_some(()).ok_or(text)
    });
    await_green(&deployment);

    // The successor of a dead machine waits only for gossip.
    machine.kill();
    await_words(server, "causeway health", "force-leave -prune web-1");
    assert_says(join(clone, &token, "-node web-1"), true, "has joined");
}

#[test]
fn nothing_in_the_copy_of_a_live_machine_is_accepted_after_its_lock_out() {
    let deployment = start("lock-out", &[1], 3);
    let [server, machine, other, thief] =
        ["dc1-server-1", "web-1", "web-2", "web-3"].map(|name| deployment.machine(name));
    let token = create(server, PATTERN);
    for one in [machine, other] {
        assert_says(
            join(one, &token, &format!("-node {}", one.name)),
            true,
            "has joined",
        );
        boot(&deployment, one);
    }
    await_instances(machine, 2);
    await_tokens(&deployment, "dc1", [0, 2]);
    copy_directory(&machine.config_dir, &thief.config_dir);
    assert_says(
        join(thief, &token, "-node web-sleeper -out sleeper"),
        true,
        "has joined",
    );

    let stolen = settings(thief);
    let certificate = thief.config_dir.join("data/auto-encrypt.pem");
    let with_certificate = format!(
        "awk '/BEGIN/ {{ n++ }} n == 2' {0} | cat dc1/consul-agent-ca.pem - >both.pem
        causeway catalog datacenters -ca-file both.pem -client-cert {0} -client-key {0}",
        certificate.display()
    );
    let accepted = || {
        let acl_token = stolen["acl"]["tokens"]["agent"].as_str().unwrap();
        let keys = server.run(&["keyring", "-list"]);
        let all = [
            (
                "ACL token",
                server.get("/v1/acl/token/self", acl_token).code != 403,
            ),
            (
                "gossip key",
                keys.contains(stolen["encrypt"].as_str().unwrap()),
            ),
            ("certificate", server.shell(&with_certificate).is_ok()),
            ("machine key", join(thief, &token, "").is_ok()),
            ("sleeper", join(thief, &token, "-out sleeper").is_ok()),
            (
                "join token",
                join(thief, &token, "-node web-new -out new").is_ok(),
            ),
        ];
        Vec::from_iter(
            all.into_iter()
                .filter_map(|(name, works)| works.then_some(name)),
        )
    };
    assert_eq!(accepted().len(), 6);

    assert_says(
        server.shell("causeway force-leave -prune web-1 2>&1"),
        true,
        "stays a member",
    );
    assert_says(
        server.shell("causeway federation lock-out web-11"),
        false,
        "no machine named",
    );
    let weak = deployment.create_token(
        r#"acl = "read" operator = "write" keyring = "write" agent_prefix "" { policy = "write" }"#,
    );
    let lock_out = code_block("lock-out");
    let refused =
        server.shell(&lock_out.replace("lock-out", &format!("lock-out -token {}", weak.secret)));
    assert_says(refused, false, "acl:write");
    assert_eq!(accepted().len(), 6);

    server.run(&["snapshot", "save", "before.snap"]);
    let report = server.shell(&lock_out).unwrap();
    for words in [
        "token: web-new, web-sleeper\n",
        "keep their ACL tokens: web-2\n",
    ] {
        assert!(report.contains(words), "{report}");
    }
    assert_eq!(accepted(), [""; 0]);
    await_instances(other, 1);
    await_words(machine, "causeway health", "web-1 is shut out of dc1");
    assert_eq!(settings(machine)["encrypt"], stolen["encrypt"]);
    let spared = server.run(&["federation", "token", "revoke", "-all"]);
    assert!(
        spared.contains("keep their ACL tokens: web-2\n"),
        "{spared}"
    );

    server.run(&["snapshot", "restore", "before.snap"]);
    assert_eq!(accepted(), [""; 0]);
    assert_says(join(thief, &token, ""), false, "revoked");
    // The snapshot's catalog has the machine, until the leader finds that gossip has not.
    await_words(
        server,
        "causeway catalog nodes | grep -c web-1 || true",
        "0",
    );
    await_tokens(&deployment, "dc1", [0, 1]);

    // Automation gets it no way back in.
    assert_says(server.shell(WEB_1_TOKEN), false, "web-1 is locked out");
    let of_group = create(server, PATTERN);
    assert_says(join(machine, &of_group, ""), false, "web-1 is locked out");

    // The real machine follows the advice, while its agent runs.
    let token = create(server, &code_block("readmit-machine"));
    assert_says(join(machine, &token, ""), true, "machine-key");
    await_instances(machine, 2);
    assert_eq!(accepted(), [""; 0]);
    await_green(&deployment);
}
