//! The faults that come when time meets a second event. The clocks move with libfaketime, which
//! `.ci/tools` installs for root.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

use causeway_testkit::deployment::{Deployment, Machine, Options, printed};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::manual::code_block;

use crate::disasters::{await_last_check, bring_token, empty_data_directory, rotate_secrets};
use crate::verdict::await_green;

/// Waits until a command prints these words, whether or not it succeeds.
pub(crate) fn await_words(machine: &Machine, script: &str, words: &str) -> String {
    wait(&format!("{words:?} from {script}"), TEST_TIMEOUT, || {
        let (Ok(text) | Err(text)) = machine.shell(script);
        if text.contains(words) {
            Ok(text)
        } else {
            Err(text)
        }
    })
}

/// The command between backticks that has these words.
pub(crate) fn advised<'a>(text: &'a str, words: &str) -> &'a str {
    text.split('`')
        .find(|part| part.starts_with("causeway ") && part.contains(words))
        .unwrap_or_else(|| panic!("{text}"))
}

/// dc2 is the standby, and dc3 has no CA key.
fn start(name: &str) -> Deployment {
    let deployment = Deployment::on_loopback(name, &[1, 1, 1]);
    set_day(&deployment, 0);
    let sites = ["dc1", "dc2", "dc3"]
        .map(|name| format!("{name}={}:8443", deployment.server(name).address));
    deployment.create(
        &format!(
            "causeway federation create -standby dc2 {}",
            sites.join(" ")
        ),
        &Options::default(),
    );
    deployment.start_agents(&Options::default());
    await_green(&deployment);
    deployment
}

fn set_day(deployment: &Deployment, day: u32) {
    deployment
        .machines
        .iter()
        .for_each(|machine| machine.set_clock(&format!("+{day}d")));
}

#[test]
#[ignore = "needs root"]
fn a_branch_that_is_away_for_days_stays_a_member() {
    let deployment = start("branch-away");
    let (hub, branch) = (deployment.server("dc1"), deployment.server("dc3"));
    // The servers' list has dc2 and dc3, in Base64.
    await_words(
        hub,
        "causeway snapshot save - | causeway snapshot decode -",
        "ZGMyCmRjMw==",
    );
    branch.kill();
    set_day(&deployment, 4);
    // Only the servers' list is left.
    hub.kill();
    hub.shell("rm -f dc1/data/wan-*.pb").unwrap();
    hub.start();

    await_words(hub, "causeway federation list | grep ^dc3", "unreachable");
    await_words(hub, "causeway catalog datacenters", "dc3");
    let answer = hub.resolve("other.service.dc3.consul").unwrap_err();
    assert!(answer.contains("ServFail"), "{answer}");
    let refusal = hub
        .shell("causeway federation rotate authority -timeout 2s")
        .unwrap_err();
    assert!(refusal.contains("dc3: not done"), "{refusal}");

    // The standby needs no step of its own.
    branch.start();
    hub.run(&["federation", "rotate", "authority"]);
    let [ours, theirs] = ["dc1", "dc2"].map(|name| {
        fs::read(
            deployment
                .server(name)
                .config_dir
                .join("consul-agent-ca-key.pem"),
        )
        .unwrap()
    });
    assert_eq!(ours, theirs);
    await_green(&deployment);
}

#[test]
#[ignore = "needs root"]
fn old_directories_start_on_day_400_and_a_wrong_clock_leaves_no_damage() {
    let deployment = start("day-400");
    rotate_secrets(&deployment);
    let [hub, standby, branch] = ["dc1", "dc2", "dc3"].map(|name| deployment.server(name));
    deployment.machines.iter().for_each(Machine::kill);
    hub.set_clock("+3650d");
    await_words(hub, "causeway validate dc1", "Check this machine's clock");

    // The empty standby dates its certificates and the CA of its agents in the future.
    empty_data_directory(standby);
    standby.set_clock("+700d");
    standby.start();
    await_words(standby, "grep -c 'creating the CA for agent' log", "2");
    standby.kill();

    set_day(&deployment, 400);
    hub.start();
    standby.start();
    let refusal = printed(&branch.cli(&["agent", "-config-dir", "dc3"]));
    let token = wait("a join token", TEST_TIMEOUT, || {
        hub.shell(advised(&refusal, "token create"))
    });
    branch
        .shell(&advised(&refusal, "join").replace("TOKEN", token.trim()))
        .unwrap();
    branch.start();

    for name in deployment.datacenters() {
        deployment.agent(name).start();
        wait("a read through the servers", TEST_TIMEOUT, || {
            deployment
                .agent(name)
                .get("/v1/catalog/nodes?dc=dc1&consistent", "")
                .ok()
        });
    }
    // The standby has lost its data in this test, which is another runbook's matter.
    bring_token(standby, &deployment.token("dc1"));
    wait("the loss to be accepted", TEST_TIMEOUT, || {
        standby.shell(&code_block("accept"))
    });
    await_last_check(hub, &deployment.token("dc1"));
}

#[test]
#[ignore = "needs root"]
fn a_rotation_resets_no_open_connection() {
    let deployment = Deployment::start("rotation-flows");
    let (caller, name) = (deployment.agent("dc2"), "web.service.dc1.consul");
    let gateway = deployment.server("dc2");
    wait("a connection for flows", TEST_TIMEOUT, || {
        caller.connect(name)?;
        gateway.shell("grep 'flow connection established' log")
    });
    let address = caller.resolve(name).unwrap();
    let mut open = caller.within(|| TcpStream::connect(address)).unwrap();
    open.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    open.write_all(b"GET / HTTP/1.1\r\n").unwrap();

    deployment
        .server("dc1")
        .run(&["federation", "rotate", "authority"]);
    await_words(
        gateway,
        "grep -h 'flow connection closed' ../*/log",
        "this gateway closed it",
    );
    open.write_all(b"\r\n").unwrap();
    let mut answer = String::new();
    open.read_to_string(&mut answer).unwrap();
    assert!(answer.ends_with("dc1-agent"), "{answer}");
}
