//! Machines join with one command, return after rotations, and go.

mod ansible;
mod healing;
mod lock_out;
mod setup;

use std::fs;
use std::net::Ipv4Addr;

use causeway_proto::join_token::Token;
use causeway_proto::kv::kv_client::KvClient;
use causeway_proto::kv::{ApplyRequest, GetRequest, ListRequest, Verb};
use causeway_proto::machines::{token_hash, token_id};
use causeway_proto::meta::Meta;
use causeway_testkit::deployment::{Deployment, Machine, Options, printed};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::manual::code_block;
use serde_json::{Value, json};

use crate::ageing::{advised, await_words};
use crate::federation_state::{call, files};
use crate::verdict::await_green;

const WEB_1_TOKEN: &str = "causeway federation token create -node web-1 -service web";

/// Starts the servers, and adds empty machines `web-1` and so on to the last datacenter.
fn start(name: &str, servers: &[u8], machines: u32) -> Deployment {
    let mut deployment = Deployment::on_loopback(name, servers);
    let site = |name: &str| {
        let servers = deployment
            .servers(name)
            .into_iter()
            .map(|server| format!("{}:8443", server.address));
        format!("{name}={}", Vec::from_iter(servers).join(","))
    };
    let sites = Vec::from_iter(deployment.datacenters().into_iter().map(site)).join(" ");
    let prepare = |server: &Machine| {
        server.write_config(
            "audit.json",
            &json!({"audit": {"path": server.home.join("audit.json")}}),
        )
    };
    deployment.create(
        &format!("causeway federation create {sites}"),
        &Options {
            prepare: &prepare,
            ..Options::default()
        },
    );
    let datacenter = format!("dc{}", servers.len());
    let first = u32::from(deployment.server(&datacenter).address) + 20;
    for number in 1..=machines {
        deployment.add_machine(
            &format!("web-{number}"),
            &datacenter,
            Ipv4Addr::from(first + number),
        );
    }
    deployment.publish();
    await_green(&deployment);
    deployment
}

fn create(server: &Machine, command: &str) -> String {
    wait("a join token", TEST_TIMEOUT, || server.shell(command))
}

/// Joins by the manual, with further flags.
fn join(machine: &Machine, token: &str, flags: &str) -> Result<String, String> {
    fs::write(machine.home.join("FILE"), token).unwrap();
    let command = code_block("machine-join").replace("/etc/causeway", &machine.datacenter);
    machine.shell(&format!("{} {flags}", command.trim()))
}

#[track_caller]
fn assert_says(result: Result<String, String>, is_success: bool, words: &str) {
    let (Ok(text) | Err(text)) = &result;
    assert!(
        result.is_ok() == is_success && text.contains(words),
        "{result:?}"
    );
}

/// Starts the agent, with a service whose definition has no token.
fn boot(deployment: &Deployment, machine: &Machine) {
    machine.write_config(
        "web.json",
        &json!({"service": {"name": "web", "port": machine.listen("web").port()}}),
    );
    deployment.boot(machine, &Options::default());
}

fn await_instances(machine: &Machine, count: usize) {
    wait(
        &format!("{count} instances at {}", machine.name),
        TEST_TIMEOUT,
        || {
            let all = machine
                .get("/v1/health/service/web?passing&consistent", "")
                .json()?;
            (all.as_array().unwrap().len() == count)
                .then_some(())
                .ok_or(all.to_string())
        },
    );
}

/// Waits until this many ACL tokens of machines expire, and this many do not.
fn await_tokens(deployment: &Deployment, datacenter: &str, expected: [usize; 2]) {
    wait("the tokens of machines", TEST_TIMEOUT, || {
        let all = deployment
            .leader(datacenter)
            .get("/v1/acl/tokens", &deployment.token(datacenter))
            .json()?;
        let of_machines = all.as_array().unwrap().iter().filter(|token| {
            token["Description"]
                .as_str()
                .unwrap()
                .starts_with("Machine ")
        });
        let (lasting, expiring): (Vec<&Value>, Vec<_>) =
            of_machines.partition(|token| token["ExpirationTime"].is_null());
        ([expiring.len(), lasting.len()] == expected)
            .then_some(())
            .ok_or(all.to_string())
    });
}

#[test]
fn a_machine_joins_a_lone_branch_and_returns_after_rotations() {
    let deployment = start("machine", &[1, 1], 2);
    let (hub, branch) = (deployment.server("dc1"), deployment.server("dc2"));
    let (machine, other) = (deployment.machine("web-1"), deployment.machine("web-2"));
    create(branch, "causeway federation token list");
    hub.kill();
    let token = create(branch, WEB_1_TOKEN);

    // The first attempt fails after the servers have answered.
    assert_says(
        join(machine, &token, "-out /proc/unwritable"),
        false,
        "/proc/unwritable",
    );
    assert_says(
        join(machine, &token, ""),
        true,
        "web-1 has joined dc2, and may register web",
    );
    assert_says(join(other, &token, ""), false, "it was used or revoked");
    assert!(!other.config_dir.exists());
    boot(&deployment, machine);
    await_instances(machine, 1);
    assert_eq!(
        wait("web", TEST_TIMEOUT, || machine
            .connect("web.service.consul")),
        "web-1"
    );
    await_tokens(&deployment, "dc2", [0, 1]);

    let listing = || {
        machine
            .shell("stat -c '%n %i %Z' dc2/*.* dc2/machine-key")
            .unwrap()
    };
    let before = listing();
    assert_says(join(machine, &token, ""), true, "Nothing has changed");
    let pattern = create(
        branch,
        "causeway federation token create -node '*-1' -service db -expires 2160h",
    );
    assert_says(join(other, &pattern, "-node web-1"), false, "a live node");
    assert_says(
        join(other, &pattern, "-node dc2-server-1"),
        false,
        "a server",
    );
    assert_says(
        join(machine, &pattern, ""),
        true,
        "may now register web, db",
    );
    assert_eq!(listing(), before);

    hub.start();
    machine.terminate();
    await_tokens(&deployment, "dc2", [1, 0]);
    for what in ["gossip", "authority"] {
        assert_says(
            hub.shell(&format!("causeway federation rotate {what} 2>&1")),
            true,
            "to return: web-1",
        );
    }
    // These files are valid only with a flag that overrides the address.
    machine.write_config("zz.json", &json!({"bind_addr": "see the unit"}));
    assert_says(join(machine, &token, ""), true, "local.keyring");
    machine.write_config("zz.json", &json!({}));
    machine.start();
    await_instances(machine, 1);
    await_tokens(&deployment, "dc2", [0, 1]);
    assert_says(join(other, &pattern, "-node late-1"), true, "has joined");

    // A running agent has updated its own files.
    hub.shell("for what in gossip tokens authority; do causeway federation rotate $what; done")
        .unwrap();
    assert_says(join(machine, &token, ""), true, "Nothing has changed");

    machine.kill();
    let verdict = await_words(hub, "causeway health", "force-leave -prune web-1");
    branch.shell(advised(&verdict, "force-leave")).unwrap();
    await_green(&deployment);
}

#[test]
fn join_tokens_are_guarded_listed_audited_and_revoked() {
    let deployment = start("machine-tokens", &[1], 1);
    let (server, machine) = (deployment.server("dc1"), deployment.machine("web-1"));
    let weak = deployment
        .create_token(r#"acl = "read" operator = "write" node_prefix "" { policy = "write" }"#);
    for words in ["create -node web-1", "revoke -all"] {
        let words = Vec::from_iter(["federation", "token"].into_iter().chain(words.split(' ')));
        let refusal = printed(&server.cli_as(&weak.secret, &words));
        assert!(refusal.contains("acl:write"), "{refusal}");
    }
    for (flags, refusal) in [
        ("-node 'a*b*'", "no name for a node"),
        ("-node a -service 'b c'", "no name for a service"),
        ("-node a -expires 9000h", "at most 8784h"),
        ("-node a -expires -1h", "validity"),
        ("-node a -renew", "-renew does not apply"),
        ("-node a -address a/b", "no address"),
    ] {
        assert_says(
            server.shell(&format!("causeway federation token create {flags}")),
            false,
            refusal,
        );
    }

    let text = create(
        server,
        "causeway federation token create -node 'web-*' -service web",
    );
    let token = Token::parse(&text).unwrap();
    let id = token_id(&token.secret);
    assert_says(server.shell("causeway federation token list"), true, &id);
    server
        .shell("causeway snapshot save backup.snap; tar xf backup.snap state.bin")
        .unwrap();
    let state = fs::read(server.home.join("state.bin")).unwrap();
    let is_stored = |bytes: &[u8]| state.windows(bytes.len()).any(|window| window == bytes);
    assert!(is_stored(&token_hash(&token.secret)) && !is_stored(&token.secret));

    let key = format!("causeway/federation/machines/{id}");
    let meta = Meta {
        token: Some(deployment.token("dc1")),
        ..Meta::default()
    };
    call(server, &files(server, "gateway"), async |channel| {
        let mut client = KvClient::new(channel);
        let listed = client
            .list(meta.request(ListRequest {
                prefix: "causeway/federation/".into(),
            }))
            .await?;
        assert!(
            listed
                .get_ref()
                .entries
                .iter()
                .all(|entry| entry.key != key)
        );
        client
            .get(meta.request(GetRequest { key: key.clone() }))
            .await
            .unwrap_err();
        client
            .apply(meta.request(ApplyRequest {
                verb: Verb::Cas.into(),
                key: key.clone() + "0",
                ..ApplyRequest::default()
            }))
            .await
            .unwrap_err();
        Ok::<_, tonic::Status>(())
    })
    .unwrap();

    // To a machine with this token, the server is an impostor.
    let foreign = Token {
        secret: vec![7; 32],
        ..token.clone()
    };
    assert_says(
        join(machine, &foreign.render(), "-node web-1"),
        false,
        "unknown there",
    );
    assert_says(
        join(machine, &text, "-node db-1"),
        false,
        "is for \"web-*\"",
    );
    assert_says(join(machine, &text, "-node web-1"), true, "has joined");
    let uses = format!(
        "cat audit*.json | grep Machines/Join | grep 'join-token {id}' | grep '\"node web-1\"'"
    );
    await_words(server, &uses, r#""Outcome":"ok""#);
    let log = server.shell("cat audit*.json").unwrap();
    assert!(
        log.contains(r#"this machine is \"db-1\""#) && !log.contains(&token_id(&foreign.secret)),
        "{log}"
    );

    // A machine that has joined takes no other CA on the word of a token that many have.
    machine
        .shell("cp -r dc1 moved; cd moved; rm *.pem; causeway tls ca create")
        .unwrap();
    fs::write(machine.home.join("moved/machine-key"), "A".repeat(43) + "=").unwrap();
    assert_says(join(machine, &text, "-out moved"), false, "nor its CA");

    server
        .shell(&format!(
            "causeway federation token revoke {id}; causeway snapshot restore backup.snap"
        ))
        .unwrap();
    assert_says(
        join(machine, &text, "-out second -node web-2"),
        false,
        "used or revoked",
    );
    assert_says(
        server.shell(&format!("causeway federation token revoke {id}")),
        false,
        "no join token with that ID",
    );
}

#[test]
#[ignore = "on request: .ci/nightly automation"]
fn fifty_machines_come_and_go_with_one_token() {
    let deployment = start("waves", &[3], 50);
    let servers = deployment.servers("dc1");
    let addresses = Vec::from_iter(servers.iter().map(|server| server.address.to_string()));
    let token = create(
        servers[0],
        &code_block("group-token")
            .replace("servers.dc1.example.com", &addresses.join(" -address ")),
    );
    let machines = Vec::from_iter(
        deployment
            .machines
            .iter()
            .filter(|machine| machine.name.starts_with("web-")),
    );
    let all_at_once = |wave: &[&Machine], work: &(dyn Fn(&Machine) + Sync)| {
        std::thread::scope(|scope| {
            wave.iter()
                .for_each(|machine| drop(scope.spawn(|| work(machine))))
        });
    };

    let mut running: &[&Machine] = &[];
    for (number, wave) in machines.chunks(10).enumerate() {
        let killed = (number == 3)
            .then(|| deployment.leader("dc1"))
            .inspect(|leader| leader.kill());
        all_at_once(wave, &|machine| {
            // The machines of a test share their host name.
            machine.write_config("name.json", &json!({"node_name": machine.name}));
            // The unit of the recipe for cloud-init repeats a failed attempt too.
            wait("the join", TEST_TIMEOUT, || join(machine, &token, ""));
            boot(&deployment, machine);
        });
        all_at_once(running, &Machine::terminate);
        running = wave;
        wave.iter()
            .for_each(|machine| await_instances(machine, wave.len()));
        killed.inspect(|leader| leader.start());
        if number == 1 {
            servers[0].shell("for what in gossip tokens authority; do causeway federation rotate $what; done").unwrap();
        }
    }
    await_tokens(&deployment, "dc1", [40, 10]);
    await_green(&deployment);
}
