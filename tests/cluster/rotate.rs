//! Rotation of gossip keys, tokens and the CA in two datacenters, each by one command in the first.
//! No configuration file keeps an old secret, and everything continues to work.
#![cfg(target_os = "linux")]

use std::fs;
use std::path::{Path, PathBuf};

use causeway_testkit::harness::dns::query_at;
use causeway_testkit::harness::{Dir, TEST_TIMEOUT, causeway, printed, wait, wait_for_log};
use causeway_testkit::manual::code_block;
use hickory_proto::rr::RecordType;
use serde_json::Value;

use crate::secure_setup::{Running, agent, ip, shell};

/// All configuration files below a directory, with their text.
fn settings(dir: &Path) -> Vec<(PathBuf, String)> {
    let mut all = Vec::new();
    for path in fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        if path.is_dir() && !path.ends_with("data") {
            all.extend(settings(&path));
        } else if let Ok(text) = fs::read_to_string(&path) {
            all.push((path, text));
        }
    }
    all
}

/// The gossip key and the tokens in a server's configuration.
fn secrets(directory: &Path) -> [Vec<String>; 2] {
    let config: Value =
        serde_json::from_slice(&fs::read(directory.join("server.json")).unwrap()).unwrap();
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let tokens = config["acl"]["tokens"]
        .as_object()
        .unwrap()
        .values()
        .map(text);
    let own = fs::read_to_string(directory.join("token"))
        .unwrap()
        .trim()
        .to_owned();
    [
        vec![text(&config["encrypt"])],
        tokens.chain([own]).collect(),
    ]
}

#[test]
fn secrets_of_all_datacenters_are_replaced_from_one_place() {
    let dir = Dir::new("rotate");
    let place = |name: &str| {
        let place = dir.0.join(name);
        fs::create_dir_all(&place).unwrap();
        place
    };
    let bin = place("bin");
    let one = place("one");
    let two = place("two");
    std::os::unix::fs::symlink(causeway(), bin.join("causeway")).unwrap();
    let create = format!(
        "causeway federation create dc1={}:8443 dc2={}:8443",
        ip(11),
        ip(12)
    );
    let made = shell(&bin, &one, &create).output().unwrap();
    assert!(made.status.success(), "{}", printed(&made));

    fs::rename(one.join("dc2"), two.join("dc2")).unwrap();
    let first = Running::start(&bin, &one, "causeway agent -config-dir dc1");
    let second = Running::start(&bin, &two, "causeway agent -config-dir dc2");
    let cli = |line: &str| {
        shell(&bin, &one, &format!(". dc1/env && {line}"))
            .output()
            .unwrap()
    };

    // Repeats a command until it succeeds: after any interruption it continues where it stopped.
    let run = |line: &str| {
        wait(line, TEST_TIMEOUT, || match cli(line) {
            out if out.status.success() => Ok(printed(&out)),
            out => Err(format!(
                "{}\n{}\n{}",
                printed(&out),
                first.log(),
                second.log()
            )),
        })
    };
    let works = || {
        run("causeway kv put -datacenter dc2 hello world && causeway kv get -datacenter dc2 hello")
    };
    works();
    let web = agent(&bin, &one, &dir.0, &ip(13), &|line| printed(&cli(line)));
    run("causeway catalog nodes -service web | grep web-1");

    // As docs/deploying.md describes.
    for line in code_block("publish-dns").lines() {
        run(line);
    }
    let dns = format!("{}:8600", ip(11)).parse().unwrap();
    wait("DNS to answer those without a token", TEST_TIMEOUT, || {
        let reply = query_at(dns, "consul.service.consul.", RecordType::A, TEST_TIMEOUT)?;
        if reply.answers.len() == 1 {
            Ok(())
        } else {
            Err(format!("{reply:?}"))
        }
    });

    let folders = [one.join("dc1"), two.join("dc2"), dir.0.join("services")];
    let gone = |old: &[String]| {
        for (path, text) in folders.iter().flat_map(|directory| settings(directory)) {
            assert!(
                !old.iter().any(|secret| text.contains(secret)),
                "{} has an old secret",
                path.display()
            );
        }
    };
    let before = [secrets(&folders[0]), secrets(&folders[1])];
    let old = |which: usize| {
        before
            .iter()
            .flat_map(|secrets| secrets[which].clone())
            .collect::<Vec<_>>()
    };

    // A server's tokens have only the rights that it needs.
    for token in &before[1][1][..2] {
        let more = format!(
            "CONSUL_HTTP_TOKEN={token} causeway acl token create -policy-name global-management"
        );
        wait("it to be refused", TEST_TIMEOUT, || {
            match printed(&cli(&format!("unset CONSUL_HTTP_TOKEN_FILE; {more}"))) {
                text if text.contains("Permission denied") => Ok(()),
                text => Err(text),
            }
        });
    }

    let done = run("causeway federation rotate gossip");
    assert!(
        done.contains("dc1: 2 members use a new gossip key") && done.contains("dc2: 1 members"),
        "{done}"
    );
    gone(&old(0));
    assert_ne!(
        secrets(&folders[0])[0],
        secrets(&folders[1])[0],
        "each datacenter made its own"
    );

    let done = run("causeway federation rotate tokens");
    let new = "1 servers and gateways use new tokens";
    assert!(
        ["dc1", "dc2"]
            .iter()
            .all(|dc| done.contains(&format!("{dc}: {new}"))),
        "{done}"
    );
    assert!(done.contains("management token was replaced too"), "{done}");
    gone(&old(1));
    for token in old(1) {
        let script = format!(
            "unset CONSUL_HTTP_TOKEN_FILE; CONSUL_HTTP_TOKEN={token} causeway kv get hello"
        );
        wait(
            "an old token to be refused",
            TEST_TIMEOUT,
            || match printed(&cli(&script)) {
                text if text.contains("403") => Ok(()),
                text => Err(text),
            },
        );
    }

    works();

    let files =
        ["consul-agent-ca.pem", "consul-agent-ca-key.pem"].map(|name| folders[0].join(name));
    let authority = files
        .each_ref()
        .map(|path| fs::read_to_string(path).unwrap());
    let done = run("causeway federation rotate authority");
    assert!(
        done.contains("dc1: 2 members trust the new CA alone"),
        "{done}\n{}",
        web.log()
    );
    gone(&authority.map(|text| text.trim().to_owned()));
    works();
    run("causeway catalog nodes -service web | grep web-1");
    run("causeway federation token create -datacenter dc3");

    // The old tokens were not created again either.
    let tokens = run("causeway acl token list");
    assert_eq!(
        tokens.matches("Initial Management Token").count(),
        1,
        "{tokens}"
    );
    // The files are complete for the next start.
    drop(second);
    let second = Running::start(&bin, &two, "causeway agent -config-dir dc2");
    wait("the second datacenter", TEST_TIMEOUT, || {
        match cli("causeway kv get -datacenter dc2 hello") {
            out if out.status.success() => Ok(()),
            out => Err(format!("{}\n{}", printed(&out), second.log())),
        }
    });
}

/// A datacenter of one server, set up by documented commands in a directory of its own.
pub(super) struct Datacenter {
    server: Running,
    pub(super) bin: PathBuf,
    pub(super) dir: Dir,
}

impl Datacenter {
    pub(super) fn start(name: &str, create: &str) -> Self {
        let dir = Dir::new(name);
        let bin = dir.0.join("bin");
        fs::create_dir_all(&bin).unwrap();
        std::os::unix::fs::symlink(causeway(), bin.join("causeway")).unwrap();
        let made = shell(&bin, &dir.0, create).output().unwrap();
        assert!(made.status.success(), "{}", printed(&made));
        let server = Running::start(&bin, &dir.0, "causeway agent -config-dir dc1");
        let datacenter = Self { server, bin, dir };
        datacenter.run("causeway kv put hello world");
        datacenter
    }

    /// Runs a command with the operator's credentials. Returns its output, as an error if it
    /// failed.
    pub(super) fn cli(&self, line: &str) -> Result<String, String> {
        let out = shell(&self.bin, &self.dir.0, &format!(". dc1/env && {line}"))
            .output()
            .unwrap();
        if out.status.success() {
            Ok(printed(&out))
        } else {
            Err(printed(&out))
        }
    }

    /// As [`Datacenter::cli`], repeated until it succeeds.
    pub(super) fn run(&self, line: &str) -> String {
        wait(line, TEST_TIMEOUT, || {
            self.cli(line)
                .map_err(|reason| format!("{reason}\n{}", self.server.log()))
        })
    }

    /// Prepares the configuration of another machine in a directory with its node name: that of
    /// agents, with this token and more keys.
    fn machine(&self, name: &str, token: &Value, more: &Value) -> PathBuf {
        let place = self.dir.0.join(name);
        fs::create_dir_all(place.join("agent")).unwrap();
        for (path, text) in settings(&self.dir.0.join("dc1/agent")) {
            fs::write(place.join("agent").join(path.file_name().unwrap()), text).unwrap();
        }
        let file = place.join("agent/agent.json");
        let mut config = json(&file);
        config["acl"]["tokens"]["agent"] = token.clone();
        config
            .as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        fs::write(file, config.to_string()).unwrap();
        place
    }

    fn launch(&self, name: &str, ip: &str) -> Running {
        let line = format!("causeway agent -config-dir agent -node {name} -bind {ip} -client {ip}");
        Running::start(&self.bin, &self.dir.0.join(name), &line)
    }
}

fn json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

/// A gateway in a process of its own, with the CA key and the servers' token, receives the new ones
/// and restarts with them. An agent that shares that token keeps its rights until an operator gives
/// it a token of its own.
#[test]
fn nobody_loses_what_it_needs_by_a_rotation() {
    let server = ip(21);
    let gateway = ip(22);
    let agent = ip(23);
    let datacenter = Datacenter::start(
        "rotate-others",
        &format!("causeway federation create dc1={server}:8443"),
    );
    let token = json(&datacenter.dir.0.join("dc1/server.json"))["acl"]["tokens"]["agent"].clone();
    let block = serde_json::json!({
        "listen": format!("{gateway}:8443"), "cert_file": "agent/gateway.pem", "key_file": "agent/gateway-key.pem",
        "ca_key_file": "agent/ca-key.pem",
    });
    let place = datacenter
        .machine("gate-1", &token, &serde_json::json!({ "gateway": block }))
        .join("agent");
    for (from, to) in [
        ("dc1-gateway-consul-0.pem", "gateway.pem"),
        ("dc1-gateway-consul-0-key.pem", "gateway-key.pem"),
        ("consul-agent-ca-key.pem", "ca-key.pem"),
    ] {
        fs::copy(datacenter.dir.0.join("dc1").join(from), place.join(to)).unwrap();
    }

    let shares = datacenter
        .machine("web-1", &token, &serde_json::json!({}))
        .join("agent/agent.json");
    let gate = datacenter.launch("gate-1", &gateway);
    let mut web = datacenter.launch("web-1", &agent);
    for name in ["gate-1", "web-1"] {
        datacenter.run(&format!("causeway catalog nodes | grep {name}"));
    }

    let output = wait("the agent to be named", TEST_TIMEOUT, || {
        match datacenter.cli("causeway federation rotate tokens") {
            // A busy member may be named as well, since it did not answer in time.
            Err(reason)
                if reason.contains("web-1: it uses a token of the servers, which ends")
                    && !reason.contains("gate-1:") =>
            {
                Ok(reason)
            }
            other => Err(format!("{other:?}\n{}", gate.log())),
        }
    });
    assert!(output.contains("Its old tokens stay valid"), "{output}");

    let still = format!(
        "unset CONSUL_HTTP_TOKEN_FILE; CONSUL_HTTP_TOKEN={} causeway catalog nodes",
        token.as_str().unwrap()
    );
    assert!(
        datacenter.run(&still).contains("web-1"),
        "its token is as good as before"
    );
    // As the command's output says.
    let own = datacenter.run("causeway acl token create -node-identity web-1:dc1 -format json");
    let mut config = json(&shares);
    config["acl"]["tokens"]["agent"] =
        serde_json::from_str::<Value>(&own).unwrap()["SecretID"].clone();
    fs::write(&shares, config.to_string()).unwrap();
    drop(web);
    web = datacenter.launch("web-1", &agent);
    datacenter.run("causeway members | grep 'web-1.*alive'");
    datacenter.run("causeway federation rotate tokens");
    let new = |path: &Path| json(path)["acl"]["tokens"]["agent"].clone();
    assert_eq!(
        new(&place.join("agent.json")),
        new(&datacenter.dir.0.join("dc1/server.json"))
    );
    assert_ne!(new(&place.join("agent.json")), token);
    wait(
        "the old token to be refused",
        TEST_TIMEOUT,
        || match datacenter.cli(&still) {
            Err(reason) if reason.contains("403") => Ok(()),
            other => Err(format!("{other:?}")),
        },
    );

    let done = datacenter.run("causeway federation rotate authority");
    assert!(
        done.contains("dc1: 3 members trust the new CA alone"),
        "{done}\n{}",
        web.log()
    );
    let key = |path: PathBuf| fs::read_to_string(path).unwrap().trim().to_owned();
    assert_eq!(
        key(place.join("ca-key.pem")),
        key(datacenter.dir.0.join("dc1/consul-agent-ca-key.pem"))
    );
    drop(gate);
    let gate = datacenter.launch("gate-1", &gateway);
    wait(
        "the gateway to start again",
        TEST_TIMEOUT,
        || match std::net::TcpStream::connect((gateway.as_str(), 8500)) {
            Ok(_) => Ok(()),
            Err(error) => Err(format!("{error}\n{}", gate.log())),
        },
    );
}

/// A restarted server knows a machine from the catalog alone, until that machine gossips again.
#[test]
fn a_rotation_waits_for_a_machine_that_gossip_has_forgotten() {
    let create = format!("causeway federation create dc1={}:8443", ip(25));
    let mut datacenter = Datacenter::start("rotate-forgotten", &create);
    let machines = [("web-1", 26), ("web-2", 27)].map(|(name, host)| {
        let create = format!("causeway acl token create -node-identity {name}:dc1 -format json");
        let token: Value = serde_json::from_str(&datacenter.run(&create)).unwrap();
        datacenter.machine(name, &token["SecretID"], &serde_json::json!({}));
        let running = datacenter.launch(name, &ip(host));
        datacenter.run(&format!(
            "causeway watch -type checks | grep -A1 {name} | grep serfHealth"
        ));
        running
    });

    drop(machines);
    drop(datacenter.server);
    let start = "causeway agent -config-dir dc1";
    datacenter.server = Running::start(&datacenter.bin, &datacenter.dir.0, start);
    datacenter.run("causeway kv put hello again");
    datacenter.cli("causeway force-leave -prune web-2").unwrap();
    wait("the keyring to name the machine", TEST_TIMEOUT, || {
        let rotate = "causeway keyring -rotate keys.json";
        let refusal = datacenter.cli(rotate).expect_err("web-1 is locked out");
        let is_named = refusal.contains("could not come back without it: web-1");
        is_named.then_some(()).ok_or(refusal)
    });
    for secret in ["authority", "gossip", "tokens"] {
        let rotate = format!("causeway federation rotate {secret} -timeout 5s");
        wait("the machine to be named", TEST_TIMEOUT, || {
            let refusal = datacenter.cli(&rotate).expect_err("web-1 is locked out");
            let is_named = refusal.contains("causeway force-leave -prune web-1");
            is_named.then_some(()).ok_or(refusal)
        });
    }

    let _web = datacenter.launch("web-1", &ip(26));
    let done = datacenter.run("causeway federation rotate authority");
    assert!(done.contains("2 members trust the new CA alone"), "{done}");
}

/// No gateway has the CA key: the command lists the certificates to create, with commands and
/// target files, and continues once they exist.
#[test]
fn an_authority_whose_key_is_kept_elsewhere_is_replaced_as_the_command_says() {
    let datacenter = Datacenter::start(
        "rotate-offline",
        &format!("causeway federation create -offline-ca dc1={}:8443", ip(31)),
    );
    let rotate = "causeway federation rotate authority -key consul-agent-ca-key.pem";
    let output = wait("what is to be done", TEST_TIMEOUT, || {
        match datacenter.cli(rotate) {
            Err(reason) if reason.contains("No gateway has the CA key") => Ok(reason),
            other => Err(format!("{other:?}\n{}", datacenter.server.log())),
        }
    });
    let made = datacenter.dir.0.join("made");
    fs::create_dir_all(&made).unwrap();
    let lines: Vec<&str> = output.lines().map(str::trim).collect();
    let flags = lines
        .iter()
        .find(|line| line.starts_with("-ca "))
        .unwrap()
        .replace("-key ", "-key ../");
    let mut count = 0;

    for pair in lines
        .windows(2)
        .filter(|pair| pair[0].starts_with("causeway tls cert create"))
    {
        let out = shell(&datacenter.bin, &made, &format!("{} {flags}", pair[0]))
            .output()
            .unwrap();
        assert!(out.status.success(), "{}", printed(&out));
        let out = printed(&out);
        let files = out
            .lines()
            .filter_map(|line| line.strip_prefix("==> Saved "));
        let places = pair[1].strip_prefix("for ").unwrap().split(" and ");
        for (file, place) in files.zip(places) {
            fs::copy(made.join(file), datacenter.dir.0.join(place)).unwrap();
            count += 1;
        }
    }
    assert_eq!(
        count, 6,
        "of the server, the gateway and the command line, with their keys: {output}"
    );

    let done = datacenter.run(rotate);
    assert!(
        done.contains("dc1: 1 members trust the new CA alone"),
        "{done}"
    );
    datacenter.run("causeway kv get hello");
}

/// The gateway of another datacenter has a copy of the old CA key, which the rotation does not
/// replace. Its operators are told while the rotation waits for them.
#[test]
fn a_gateway_that_holds_up_the_rotation_says_so_at_once() {
    let datacenter = Datacenter::start(
        "rotate-held",
        &format!(
            "causeway federation create dc1={}:8443 dc2={}:8443",
            ip(41),
            ip(42)
        ),
    );
    let two = datacenter.dir.0.join("two");
    fs::create_dir_all(&two).unwrap();
    fs::rename(datacenter.dir.0.join("dc2"), two.join("dc2")).unwrap();
    let new = datacenter.dir.0.join("dc1/consul-agent-ca-key.pem");
    let copy = two.join("dc2/ca-key.pem");
    fs::copy(&new, &copy).unwrap();
    let settings = two.join("dc2/server.json");
    let mut config = json(&settings);
    config["gateway"]["ca_key_file"] = "dc2/ca-key.pem".into();
    fs::write(&settings, config.to_string()).unwrap();
    let second = Running::start(&datacenter.bin, &two, "causeway agent -config-dir dc2");
    datacenter.run("causeway kv put -datacenter dc2 hello world");

    let rotate = "causeway federation rotate authority";
    let log = datacenter.dir.0.join("rotation");
    fs::create_dir_all(&log).unwrap();
    let mut rotation = Running::start(
        &datacenter.bin,
        &log,
        &format!("sh -c 'cd .. && . dc1/env && exec {rotate}'"),
    );
    let there = |line: &str| {
        printed(
            &shell(&datacenter.bin, &two, &format!(". dc2/env && {line}"))
                .output()
                .unwrap(),
        )
    };
    for line in [
        "causeway federation status",
        "causeway federation doctor dc1",
    ] {
        wait("its operators to be told", TEST_TIMEOUT, || {
            match there(line) {
                text if text.contains("signs with the key of the old CA") => Ok(()),
                text => Err(format!("{text}\n{}", second.log())),
            }
        });
    }
    wait_for_log("put the new key into dc2/ca-key.pem", || second.log());

    // As the messages say.
    fs::copy(&new, &copy).unwrap();
    let reloaded = wait("the new key to be taken up", TEST_TIMEOUT, || {
        match there("causeway reload") {
            text if text.contains("Configuration reload triggered") => Ok(text),
            text => Err(text),
        }
    });
    assert!(!reloaded.contains("key of the old CA"), "{reloaded}");

    let ended = wait("the rotation to end", 3 * TEST_TIMEOUT, || {
        rotation
            .ended()
            .ok_or_else(|| format!("{}\n{}", rotation.log(), second.log()))
    });
    if !ended.success() {
        // The command timed out: repeat it.
        datacenter.run(rotate);
    }
    wait("nothing to be left to do", TEST_TIMEOUT, || {
        match there("causeway federation status") {
            text if text.contains("signs with the key") => Err(text),
            _ => Ok(()),
        }
    });
}
