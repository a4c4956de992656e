//! The five lines of the README, executed literally in an empty directory: a federation of two
//! datacenters with all security on, which refuses an unknown token, an unknown certificate and an
//! unknown gossip key.
//!
//! Each datacenter has a loopback address of its own and the default ports.
#![cfg(target_os = "linux")]

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use causeway_testkit::harness::{Dir, TEST_TIMEOUT, causeway, printed, wait, wait_for_log};
use causeway_testkit::manual::code_block;
use serde_json::Value;

/// Port of the gateways; 443 needs root.
const GATEWAY: u16 = 8443;

/// A process that is killed on drop.
pub(super) struct Running(Child, PathBuf);

impl Running {
    /// Starts a shell command that becomes an agent.
    pub(super) fn start(bin: &Path, dir: &Path, line: &str) -> Self {
        let log = dir.join("log");
        let out = fs::File::create(&log).unwrap();
        let mut command = shell(bin, dir, &format!("exec {line}"));
        command
            .env("CAUSEWAY_END_WITH_STDIN", "1")
            .stdin(Stdio::piped());
        Self(
            command
                .stdout(out.try_clone().unwrap())
                .stderr(out)
                .spawn()
                .unwrap(),
            log,
        )
    }

    pub(super) fn log(&self) -> String {
        fs::read_to_string(&self.1).unwrap_or_default()
    }

    /// Exit status; `None` while it runs.
    pub(super) fn ended(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().unwrap()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(super) fn shell(bin: &Path, dir: &Path, line: &str) -> Command {
    let mut command = Command::new("sh");
    let path = format!(
        "{}:{}",
        bin.display(),
        std::env::var("PATH").unwrap_or_default()
    );
    command
        .args(["-c", line])
        .current_dir(dir)
        .env("PATH", path);
    for name in ["ADDR", "TOKEN", "TOKEN_FILE"] {
        command.env_remove(format!("CONSUL_HTTP_{name}"));
    }
    command
}

/// A loopback address that only this test process uses.
pub(super) fn ip(host: u32) -> String {
    format!(
        "127.{}.{}.{host}",
        1 + std::process::id() / 250 % 250,
        1 + std::process::id() % 250
    )
}

/// The five lines of the README, without their comments.
fn lines() -> Vec<String> {
    code_block("readme-two-datacenters")
        .lines()
        .map(|line| line.split(" #").next().unwrap().trim().to_owned())
        .collect()
}

#[test]
fn five_lines_of_the_readme_let_nobody_in_who_does_not_belong() {
    let lines = lines();
    let [create, first, second, env, last] = lines.as_slice() else {
        panic!("no five lines: {lines:?}")
    };
    let dir = Dir::new("five-lines");
    let place = |name: &str| {
        let place = dir.0.join(name);
        fs::create_dir_all(&place).unwrap();
        place
    };
    let bin = place("bin");
    let one = place("one");
    let two = place("two");
    let strange = place("strange");
    std::os::unix::fs::symlink(causeway(), bin.join("causeway")).unwrap();
    let run = |dir: &Path, line: &str| shell(&bin, dir, line).output().unwrap();

    let at = |host| format!("{}:{GATEWAY}", ip(host));
    let made = run(
        &one,
        &create
            .replace("10.1.0.1", &at(1))
            .replace("10.2.0.1", &at(2)),
    );
    assert!(made.status.success(), "{}", printed(&made));
    // Certificates that no configuration names would never be renewed.
    let text = |name: &str| fs::read_to_string(one.join("dc1").join(name)).unwrap();
    let settings = text("server.json") + &text("env");
    let names = fs::read_dir(one.join("dc1"))
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let unused: Vec<String> = names
        .filter(|name| name.ends_with(".pem") && !settings.contains(name))
        .collect();
    assert!(
        unused.is_empty(),
        "neither the settings nor `env` name {unused:?}"
    );

    fs::rename(one.join("dc2"), two.join("dc2")).unwrap();
    let _secondary = Running::start(&bin, &two, second);
    // Before its first link dc2 knows no token, and is told how to find out why there is none.
    let doctor = "causeway federation doctor -config-dir";
    let refused = wait("a refusal", TEST_TIMEOUT, || {
        match printed(&run(&two, ". dc2/env && causeway federation doctor")) {
            text if text.contains("403") => Ok(text),
            text => Err(text),
        }
    });
    assert!(refused.contains(doctor), "{refused}");

    let alone = run(&two, &format!("{doctor} dc2"));
    let text = printed(&alone);
    assert!(
        alone.status.code() == Some(2)
            && text.contains(&at(1))
            && text.contains("no gateway listens"),
        "{text}"
    );
    let primary = Running::start(&bin, &one, first);
    wait("the way to dc1 to pass", TEST_TIMEOUT, || {
        match run(&two, &format!("{doctor} dc2")) {
            out if out.status.success() => Ok(()),
            out => Err(printed(&out)),
        }
    });

    let done = wait("the last line", TEST_TIMEOUT, || {
        match run(&one, &format!("{env} && {last}")) {
            out if out.status.success() => Ok(printed(&out)),
            out => Err(format!("{}\n{}", printed(&out), primary.log())),
        }
    });
    assert!(done.contains("Success"), "{done}");
    let https = format!("https={}:8501", ip(1));
    wait_for_log(&https, || primary.log());

    // Control: the federation's own credentials work.
    let here = |dir: &Path, dc: &str, line: &str| run(dir, &format!(". {dc}/env && {line}"));
    let request = |more: &str| {
        ["dc1", "dc2"].map(|dc| {
            printed(&here(
                &one,
                "dc1",
                &format!("{more} causeway kv get -datacenter {dc} hello"),
            ))
        })
    };
    assert_eq!(request("")[1], "world\n");
    wait(
        "dc2 to know its own token",
        TEST_TIMEOUT,
        || match printed(&here(&two, "dc2", "causeway kv get hello")) {
            text if text == "world\n" => Ok(()),
            text => Err(text),
        },
    );

    let elsewhere = format!(
        "bash -c '. {}/dc2/env && causeway kv get hello'",
        two.display()
    );
    assert_eq!(
        printed(&run(&strange, &elsewhere)),
        "world\n",
        "from another directory"
    );
    // An unknown token, then none.
    let made_up =
        "unset CONSUL_HTTP_TOKEN_FILE; CONSUL_HTTP_TOKEN=9f2b7c1e-0000-4000-8000-000000000001";
    assert!(
        request(made_up)
            .iter()
            .all(|text| text.contains("403") && text.contains("ACL not found")),
        "{:?}",
        request(made_up)
    );

    let none = "unset CONSUL_HTTP_TOKEN_FILE;";
    assert!(
        request(none)
            .iter()
            .all(|text| text.contains("403") && text.contains("Permission denied")),
        "{:?}",
        request(none)
    );

    // No certificate, then one of another authority. Plain HTTP is closed.
    let made = run(
        &strange,
        &format!("causeway federation create dc3={} dc1={}", at(4), at(1)),
    );
    assert!(made.status.success(), "{}", printed(&made));
    let no_certificate = "unset CONSUL_CLIENT_CERT CONSUL_CLIENT_KEY;";
    let file = |name: &str| {
        strange
            .join(format!("dc1/dc1-cli-consul-0{name}.pem"))
            .display()
            .to_string()
    };
    let other = format!(
        "CONSUL_CLIENT_CERT={} CONSUL_CLIENT_KEY={}",
        file(""),
        file("-key")
    );
    for how in [no_certificate, other.as_str()] {
        for text in request(how) {
            assert!(
                !text.contains("world") && !text.contains("403") && text.contains("ertificate"),
                "{how}: {text}"
            );
        }
    }

    for host in [1, 2] {
        let clear: SocketAddr = format!("{}:8500", ip(host)).parse().unwrap();
        assert!(
            TcpStream::connect(clear).is_err(),
            "HTTP in clear at {clear}"
        );
    }

    // An agent with another gossip key, and a datacenter of another authority that tries to link.
    let other_key = Running::start(
        &bin,
        &strange.join("dc1"),
        &format!(
            "causeway agent -config-dir agent -node stranger -bind {0} -client {0}",
            ip(3)
        ),
    );
    let _other_site = Running::start(&bin, &strange, "causeway agent -config-dir dc3");

    // Meanwhile a legitimate agent joins, with its directory and a token.
    let agents = self::agent(&bin, &one, &dir.0, &ip(5), &|line| {
        printed(&here(&one, "dc1", line))
    });
    for list in ["causeway catalog nodes", "causeway members"] {
        wait("the agent that belongs", TEST_TIMEOUT, || {
            match printed(&here(&one, "dc1", list)) {
                text if text.contains(&ip(5)) => Ok(()),
                text => Err(format!("{text}\n{}", agents.log())),
            }
        });
    }
    wait("its service", TEST_TIMEOUT, || {
        match printed(&here(&one, "dc1", "causeway catalog nodes -service web")) {
            text if text.contains(&ip(5)) => Ok(()),
            text => Err(format!("{text}\n{}", agents.log())),
        }
    });
    wait_for_log("No installed keys could decrypt the message", || {
        other_key.log()
    });
    wait(
        "the word that its CA is not known",
        TEST_TIMEOUT,
        || match printed(&here(&strange, "dc3", "causeway federation doctor")) {
            text if text.contains("FAIL") && text.contains("UnknownIssuer") => Ok(()),
            text => Err(text),
        },
    );

    let members = printed(&here(&one, "dc1", "causeway members"));
    assert!(
        !members.contains(&ip(3)) && members.contains(&ip(1)),
        "{members}"
    );
    let datacenters = printed(&here(&one, "dc1", "causeway federation list"));
    assert!(
        !datacenters.contains("dc3") && datacenters.contains("dc2"),
        "{datacenters}"
    );
}

/// Sets up a machine for services as docs/layouts.md describes: the agent's directory, a token
/// for its node and service, and the service's file.
pub(super) fn agent(
    bin: &Path,
    one: &Path,
    dir: &Path,
    ip: &str,
    cli: &dyn Fn(&str) -> String,
) -> Running {
    let place = dir.join("services");
    fs::create_dir_all(&place).unwrap();
    fs::rename(one.join("dc1/agent"), place.join("agent")).unwrap();
    // The first one is for the first datacenter.
    let tokens = code_block("agent-tokens");
    let (create, _) = tokens.split_once("  #").unwrap();
    assert!(create.starts_with("causeway acl token create"), "{create}");
    let made = cli(&format!("{create} -format json"));
    let made: Value = serde_json::from_str(&made).unwrap_or_else(|_| panic!("{made}"));
    let fill = code_block("agent-secret").replace("SECRET", made["SecretID"].as_str().unwrap());
    assert!(
        std::process::Command::new("sh")
            .args(["-c", &fill])
            .current_dir(&place)
            .status()
            .unwrap()
            .success()
    );
    let service = code_block("agent-service");
    fs::write(place.join("agent/web.json"), service).unwrap();
    // The directory works at any path and from any working directory.
    let elsewhere = dir.join("elsewhere");
    fs::create_dir_all(&elsewhere).unwrap();
    let line = format!(
        "causeway agent -config-dir {}/agent -node web-1 -bind {ip} -client {ip}",
        place.display()
    );
    Running::start(bin, &elsewhere, &line)
}
