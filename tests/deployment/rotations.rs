//! A rotation finishes the job, whatever happens to the configuration files.

use std::fs;

use causeway_certs::in_force;
use causeway_testkit::deployment::{Deployment, Machine, Options, copy_directory};
use causeway_testkit::harness::{self, TEST_TIMEOUT, wait};
use causeway_testkit::manual::code_block;
use serde_json::json;

use crate::ageing::await_words;
use crate::verdict::await_green;

const CA_KEY: &str = "consul-agent-ca-key.pem";

/// dc2 is the standby.
fn start(name: &str, prepare: &dyn Fn(&Machine)) -> Deployment {
    let deployment = Deployment::on_loopback(name, &[1, 1]);
    let [first, second] = ["dc1", "dc2"].map(|name| deployment.server(name).address);
    let options = Options {
        prepare,
        ..Options::default()
    };
    deployment.create(
        &format!("causeway federation create -standby dc2 dc1={first}:8443 dc2={second}:8443"),
        &options,
    );
    deployment.start_agents(&options);
    await_green(&deployment);
    deployment
}

fn rotate(machine: &Machine, words: &str) -> String {
    machine
        .shell(&format!("causeway federation rotate {words} 2>&1"))
        .unwrap()
}

fn restart(deployment: &Deployment) {
    deployment.machines.iter().for_each(Machine::kill);
    deployment.machines.iter().for_each(Machine::start);
    for (from, to) in [("dc1", "dc2"), ("dc2", "dc1")] {
        wait("a read across the link", TEST_TIMEOUT, || {
            deployment
                .agent(from)
                .get(&format!("/v1/catalog/nodes?dc={to}&consistent"), "")
                .ok()
        });
    }
    await_green(deployment);
}

#[test]
#[ignore = "needs root"]
fn rotations_hold_with_read_only_files_and_with_old_ones_copied_back() {
    let deployment = start("read-only", &|machine| match &*machine.datacenter {
        "dc1" => {
            machine.write_config("checks.json", &json!({"enable_agent_tls_for_checks": true}));
            machine.make_read_only();
        }
        _ => machine.run_playbook(),
    });
    let (hub, client) = (deployment.server("dc1"), deployment.agent("dc2"));
    hub.shell("touch dc1/file").unwrap_err();
    for what in ["gossip", "tokens", "authority"].repeat(2) {
        let done = rotate(hub, what);
        if let Some((_, files)) = done.split_once("The new CA is in ") {
            let named = files.split(' ').next().unwrap();
            assert!(
                named.ends_with("data/current-config/consul-agent-ca.pem"),
                "{done}"
            );
        }
        deployment.server("dc2").run_playbook();
        client.run_playbook();
    }
    // Checks present the new certificate and trust the new CA, without a reload.
    let url = format!(
        "{}/v1/status/leader",
        hub.shell("echo $CONSUL_HTTP_ADDR").unwrap().trim()
    );
    let check =
        json!({"Name": "api", "HTTP": url, "TLSServerName": "server.dc1.consul", "Interval": "1s"});
    let definition = json!({"service": {"name": "api", "check": check}});
    hub.shell(&format!(
        "echo '{definition}' >api.json; causeway services register api.json"
    ))
    .unwrap();
    await_words(hub, "causeway watch -type checks -service api", "passing");
    restart(&deployment);
    hub.shell("causeway validate dc1 && causeway reload && causeway snapshot save backup.snap")
        .unwrap();
    for machine in &deployment.machines {
        await_words(
            hub,
            "causeway health -format=json",
            &format!("{} ignores retired secrets", machine.name),
        );
    }

    // A machine is built again from its first files, and then as its log says.
    client.kill();
    client
        .shell("find dc2/data -type f -not -name node-id -delete")
        .unwrap();
    client.start();
    harness::wait_for_log("from before a rotation", || client.log());
    client.kill();
    let mut token = json!(null);
    client.edit_config("agent.json", |config| token = config["acl"].clone());
    copy_directory(
        &deployment
            .server("dc2")
            .config_dir
            .join("data/current-config/agent"),
        &client.config_dir,
    );
    client.edit_config("agent.json", |config| config["acl"] = token);

    // The backup of the files is complete without the ledger.
    hub.kill();
    copy_directory(&hub.config_dir.join("data/current-config"), &hub.config_dir);
    hub.shell("rm dc1/data/rotated-secrets").unwrap();
    restart(&deployment);

    let standby = deployment.server("dc2");
    let key = fs::read_to_string(hub.config_dir.join(CA_KEY)).unwrap();
    let search = format!(
        "grep -rlF -e '{}' dc2 || echo nowhere",
        key.lines().nth(2).unwrap()
    );
    await_words(standby, &search, "rotated-secrets");
    standby.kill();
    fs::remove_file(standby.config_dir.join(CA_KEY)).unwrap();
    standby.start();
    harness::wait_for_log("remove gateway.ca_key_file", || standby.log());
    await_words(standby, &search, "rotated-secrets");
    standby.kill();
    standby.edit_config("server.json", |config| {
        drop(
            config["gateway"]
                .as_object_mut()
                .unwrap()
                .remove("ca_key_file"),
        )
    });
    standby.start();
    await_words(standby, &search, "nowhere");
}

#[test]
fn nothing_in_a_stolen_directory_is_accepted_after_the_runbook() {
    let deployment = start("theft", &|_| {});
    let (hub, standby) = (deployment.server("dc1"), deployment.server("dc2"));
    hub.shell("mkdir stolen; tar c -C dc1 --exclude=./data . | tar x -C stolen; cd stolen; causeway tls cert create -cli -dc dc1").unwrap();
    let names = [
        "server-consul-0",
        "gateway-consul-0",
        "cli-consul-0",
        "cli-consul-1",
    ];
    let with = |directory: &str, name: &str| {
        hub.shell(&format!("causeway members -client-cert {directory}/dc1-{name}.pem -client-key stolen/dc1-{name}-key.pem"))
    };
    let settings = fs::read_to_string(hub.home.join("stolen/server.json")).unwrap();
    let (tokens, others): (Vec<_>, Vec<_>) =
        in_force::secrets(&settings).partition(|one| one.len() == 36 && one.contains('-'));
    let gossip_key = others.into_iter().find(|one| one.ends_with('=')).unwrap();
    let accepted = || {
        let mut all = Vec::from_iter(
            names
                .into_iter()
                .filter(|name| with("stolen", name).is_ok()),
        );
        // Every handshake shows the current certificate.
        all.extend(names.into_iter().filter(|name| with("dc1", name).is_ok()));
        all.extend(
            tokens
                .iter()
                .filter(|token| hub.get("/v1/acl/token/self", token).code != 403),
        );
        all.extend(
            hub.run(&["keyring", "-list"])
                .contains(gossip_key)
                .then_some(gossip_key),
        );
        all
    };
    assert_eq!(accepted().len(), 4 + 3 + tokens.len() + 1);

    standby.run_playbook();
    // The command gives up on the standby, and is repeated there.
    await_words(
        hub,
        "causeway federation rotate authority -key-stolen -timeout 2s",
        "dc1: 2 members have certificates of the new CA",
    );
    await_words(
        hub,
        "causeway health",
        "dc1-server-1 trusts more than one CA",
    );
    fs::copy(hub.config_dir.join(CA_KEY), standby.config_dir.join(CA_KEY)).unwrap();
    standby.run(&["reload"]);
    let done = rotate(
        standby,
        &format!("authority -token-file {}/token", hub.config_dir.display()),
    );
    assert!(!done.contains("kept their private keys"), "{done}");
    // This also brings back the key that was replaced by hand.
    standby.run_playbook();
    restart(&deployment);
    let join_token = "causeway federation token create -node '*' >join-token";
    standby.shell(&format!("{join_token}; causeway federation join -node sleeper -out sleeper -join-token-file join-token")).unwrap();
    hub.shell(&code_block("after-theft")).unwrap();
    assert_eq!(accepted(), [""; 0]);
    for name in ["sleeper", "new"] {
        let refusal = standby
            .shell(&format!(
                "causeway federation join -node {name} -out {name} -join-token-file join-token"
            ))
            .unwrap_err();
        assert!(refusal.contains("used or revoked"), "{refusal}");
    }
    let assert_one_ca = || {
        let files = deployment.machines.iter().map(|machine| {
            fs::read_to_string(machine.config_dir.join("consul-agent-ca.pem")).unwrap()
        });
        files.for_each(|text| assert_eq!(text.matches("BEGIN").count(), 1, "{text}"));
    };
    assert_one_ca();

    // The first machine still has the file of its unfinished rotation.
    let before = fs::read(hub.config_dir.join(CA_KEY)).unwrap();
    rotate(hub, "authority");
    assert_ne!(fs::read(hub.config_dir.join(CA_KEY)).unwrap(), before);
    assert_one_ca();

    // A former standby gets no key.
    hub.edit_config("server.json", |config| {
        config["acl"]["standby_datacenters"] = json!(["dc1"])
    });
    hub.run(&["reload"]);
    await_words(
        hub,
        "causeway federation rotate authority -timeout 2s",
        "The new CA key is in",
    );
    assert_ne!(
        fs::read(hub.config_dir.join(CA_KEY)).unwrap(),
        fs::read(standby.config_dir.join(CA_KEY)).unwrap()
    );
}

#[test]
fn a_rotation_finishes_after_another_machine_has_begun_a_later_one() {
    let deployment = start("overtaken", &|_| {});
    let (hub, standby) = (deployment.server("dc1"), deployment.server("dc2"));
    let stop_at_the_standby = |flags: &str| {
        let command = format!("causeway federation rotate authority -timeout 2s {flags}");
        await_words(
            hub,
            &command,
            "dc1: 2 members have certificates of the new CA",
        );
    };
    stop_at_the_standby("-key-stolen");
    // Another server has the same keys, but not the file of this rotation.
    hub.shell("mv dc1/*.rotation .").unwrap();
    stop_at_the_standby("");
    hub.shell("mv *.rotation dc1").unwrap();
    stop_at_the_standby("");

    fs::copy(hub.config_dir.join(CA_KEY), standby.config_dir.join(CA_KEY)).unwrap();
    standby.run(&["reload"]);
    let done = rotate(hub, "authority");
    assert!(!done.contains("kept their private keys"), "{done}");

    // A rotation of tokens stops half way too.
    standby.kill();
    hub.shell("causeway federation rotate tokens -timeout 1s")
        .unwrap_err();
    standby.start();
    await_words(
        hub,
        "causeway health",
        "a rotation of tokens has not finished",
    );
    rotate(hub, "tokens");
    restart(&deployment);
}

/// Makes a client certificate with the CA of agents from a server's data.
fn with_stolen_data(name: &str) -> Deployment {
    let deployment = start(name, &|machine| {
        if machine.name == "dc1-server-1" {
            machine.write_config(
                "ttl.json",
                &json!({"auto_encrypt": {"certificate_ttl": "20s"}}),
            );
        }
    });
    let hub = deployment.server("dc1");
    hub.shell(
        r#"find_block() { LC_ALL=C grep -rahzoP "(?s)-----BEGIN $1-----.*?END $1-----\n" dc1/data/raft | tr -d '\0'; }
        find_block CERTIFICATE >consul-agent-ca.pem; find_block 'PRIVATE KEY' >consul-agent-ca-key.pem
        causeway tls cert create -client -dc dc1
        cat consul-agent-ca.pem dc1/consul-agent-ca.pem >both.pem"#,
    ).unwrap();
    deployment
}

#[test]
fn the_ca_of_agents_in_stolen_data_ends_and_agents_get_its_successor() {
    let deployment = with_stolen_data("stolen-data");
    let hub = deployment.server("dc1");
    let thief = "causeway members -ca-file both.pem -client-cert dc1-client-consul-0.pem -client-key dc1-client-consul-0-key.pem";
    hub.shell(thief).unwrap();
    hub.shell(&code_block("after-theft")).unwrap();
    await_words(hub, thief, "UnknownCA");
    restart(&deployment);
}

#[test]
#[ignore = "needs root"]
fn the_ca_of_agents_ends_at_a_gateway_that_no_other_agent_calls() {
    let deployment = with_stolen_data("stolen-data-gateway");
    let (hub, gateway) = (deployment.server("dc1"), deployment.agent("dc1"));
    gateway.kill();
    let settings = json!({"gateway": {
        "listen": format!("{}:8443", gateway.address),
        "cert_file": hub.config_dir.join("dc1-gateway-consul-0.pem"),
        "key_file": hub.config_dir.join("dc1-gateway-consul-0-key.pem"),
    }});
    gateway.write_config("gateway.json", &settings);
    gateway.start();

    let thief = format!(
        "curl -sSk --noproxy '*' -m 10 --cert dc1-client-consul-0.pem --key dc1-client-consul-0-key.pem https://{}:8303/",
        gateway.address
    );
    wait("the gateway to accept agents", TEST_TIMEOUT, || {
        hub.shell(&thief)
    });
    hub.run(&["federation", "token", "revoke", "-all"]);
    await_words(hub, &thief, "unknown ca");
}

#[test]
fn a_rotation_right_after_a_restore_waits_for_an_absent_member() {
    let deployment = start("restored-roster", &|_| {});
    let hub = deployment.server("dc1");
    // The stored list of members, in base64.
    await_words(
        hub,
        "causeway snapshot save backup.snap && causeway snapshot decode backup.snap",
        "\"ZGMy\"",
    );
    deployment.machines.iter().for_each(Machine::kill);
    hub.shell("rm -r dc1/data").unwrap();
    hub.start();
    wait("the empty datacenter", TEST_TIMEOUT, || {
        hub.shell("causeway federation token create -datacenter dc9")
    });
    hub.shell("causeway snapshot restore backup.snap").unwrap();
    let refusal = hub
        .shell("causeway federation rotate authority -timeout 8s")
        .unwrap_err();
    assert!(
        refusal.contains("dc2") && !refusal.contains("Renewing"),
        "{refusal}"
    );
}
