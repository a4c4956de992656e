//! Clients of encrypted DNS, with the commands and files of `docs/dns.md`. Only addresses, ports
//! and paths are the test's.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use causeway_testkit::harness::{Dir, Node, NodeKind, TEST_TIMEOUT, causeway, free_port, wait};
use causeway_testkit::manual::code_block;
use serde_json::{Value, json};

use crate::tools::{Daemon, need, output};

const PAGE: &str = include_str!("../../docs/dns.md");

/// One server with the page's configuration and certificate.
struct Stage {
    node: Node,
    ca: PathBuf,
    tls: u16,
    https: u16,
    dir: Dir,
}

/// Arguments of the page's command that creates a certificate.
pub fn certificate_command() -> String {
    let (_, command) = PAGE.split_once("`causeway tls cert create").unwrap();
    format!(
        "tls cert create{}",
        command.split_once('`').unwrap().0.replace('\n', " ")
    )
}

/// Creates a CA and a certificate by the page's commands. Returns their directory.
fn certify(dir: &Dir, address: &str) -> PathBuf {
    let certs = dir.0.join("certs");
    fs::create_dir_all(&certs).unwrap();
    let create = certificate_command().replace("192.0.2.10", address);
    for args in [
        vec!["tls", "ca", "create"],
        create.split_whitespace().collect(),
    ] {
        let done = Command::new(causeway())
            .args(&args)
            .current_dir(&certs)
            .output()
            .unwrap();
        assert!(
            done.status.success(),
            "{args:?}: {}",
            String::from_utf8_lossy(&done.stderr)
        );
    }
    certs
}

/// The page's configuration for a single server, with a service `web`.
fn config(node: &Node, certs: &Path, address: &str) -> Value {
    let mut config: Value = serde_json::from_str(&code_block("encrypted-dns-config")).unwrap();
    let own = json!({
        "node_name": "one", "data_dir": node.dir.join("data"), "server": true, "bootstrap": true, "bind_addr": "127.0.0.1",
        "tls": {"dns": {
            "cert_file": certs.join("dc1-client-consul-0.pem"), "key_file": certs.join("dc1-client-consul-0-key.pem"),
        }},
        "service": {"name": "web", "address": address, "port": node.http},
    });
    config
        .as_object_mut()
        .unwrap()
        .extend(own.as_object().unwrap().clone());
    config
}

fn stage(name: &str) -> Stage {
    let dir = Dir::new(name);
    let certs = certify(&dir, "127.0.0.1");
    let mut node = Node::new("one", "dc1", NodeKind::Server, &dir.0);
    let tls = free_port();
    let https = free_port();
    let mut config = config(&node, &certs, "127.0.0.1");
    config["client_addr"] = json!("127.0.0.1");
    config["ports"] = json!({
        "dns_tls": tls, "dns_quic": tls, "dns_https": https,
        "serf_lan": node.serf, "http": node.http, "dns": node.dns, "server": node.rpc,
    });
    node.write_config(&config);
    node.start();
    wait("the service", TEST_TIMEOUT, || {
        let found = node.dig("web.service.consul.", hickory_proto::rr::RecordType::A)?;
        if found.answers.len() == 1 {
            Ok(())
        } else {
            Err(format!("{found:?}"))
        }
    });
    Stage {
        node,
        ca: certs.join("consul-agent-ca.pem"),
        tls,
        https,
        dir,
    }
}

#[test]
#[ignore = "needs clients"]
fn kdig_and_curl_over_tls_https_and_quic() {
    let brings = "apt-get install knot-dnsutils curl";
    let [kdig, curl] = need("kdig", ["kdig", "curl"], brings);
    let s = stage("kdig");
    let mut query_count = 0;
    let ca = s.ca.display().to_string();
    for line in code_block("encrypted-dns-queries").lines() {
        let line = line.split(" #").next().unwrap();
        let port = if line.contains("https") {
            s.https
        } else {
            s.tls
        };
        let line = line
            .replace("consul-agent-ca.pem", &ca)
            .replace("@192.0.2.10", &format!("@127.0.0.1 -p {port} +time=10"))
            .replace("192.0.2.10", &format!("127.0.0.1:{port}"))
            .replace(
                "web.service.consul/",
                &format!("web.service.consul:{}/v1/agent/self", s.node.http),
            );
        let words: Vec<&str> = line.split_whitespace().collect();
        let (program, answer) = if words[0] == "kdig" {
            (&kdig, "127.0.0.1\n")
        } else {
            (&curl, "\"one\"")
        };
        let text = output(program, &words[1..]);
        assert!(text.contains(answer), "{line}\n{text}");
        query_count += 1;
    }
    assert_eq!(query_count, 4);

    // A client that expects another name refuses the certificate.
    let port = s.tls.to_string();
    let wrong = [
        "@127.0.0.1",
        "-p",
        &port,
        &format!("+tls-ca={ca}"),
        "+tls-hostname=other.example.com",
        "+retry=0",
    ];
    let refused = Command::new(&kdig)
        .args(wrong)
        .arg("web.service.consul")
        .output()
        .unwrap();
    assert!(!String::from_utf8_lossy(&refused.stdout).contains("127.0.0.1\n"));
}

/// Starts unbound with these additional settings. Returns it and its port.
fn unbound(program: &Path, dir: &Path, part: &str) -> (Daemon, u16) {
    let port = free_port();
    fs::create_dir_all(dir).unwrap();
    let own = format!(
        "server:\n  interface: 127.0.0.1\n  port: {port}\n  username: \"\"\n  chroot: \"\"\n  directory: \"{dir}\"\n  pidfile: \"\"\n  \
         use-syslog: no\n  verbosity: 2\nremote-control:\n  control-enable: no\n",
        dir = dir.display()
    );
    fs::write(dir.join("unbound.conf"), own + part).unwrap();
    let mut command = Command::new(program);
    command
        .args(["-d", "-p", "-c"])
        .arg(dir.join("unbound.conf"));
    (Daemon::start(command, &dir.join("log")), port)
}

fn addresses(kdig: &Path, port: u16, name: &str) -> String {
    output(
        kdig,
        [
            "@127.0.0.1",
            "-p",
            &port.to_string(),
            "+short",
            "+time=5",
            name,
            "A",
        ],
    )
}

/// A resolver with strict QNAME minimisation (RFC 9156), which treats NXDOMAIN as valid for all
/// names below.
#[test]
#[ignore = "needs clients"]
fn unbound_finds_names_label_by_label() {
    let brings = "apt-get install unbound knot-dnsutils";
    let [program, kdig] = need("unbound", ["unbound", "kdig"], brings);
    let s = stage("labels");
    let part = format!(
        "server:\n  domain-insecure: \"consul\"\n  do-not-query-localhost: no\n  qname-minimisation: yes\n  \
         qname-minimisation-strict: yes\nstub-zone:\n  name: \"consul\"\n  stub-addr: 127.0.0.1@{}\n",
        s.node.dns
    );
    let (running, port) = unbound(&program, &s.dir.0.join("unbound"), &part);
    for name in [
        "web.service.consul",
        "web.service.dc1.consul",
        "one.node.dc1.consul",
        "_web._tcp.service.consul",
    ] {
        wait(name, TEST_TIMEOUT, || match addresses(&kdig, port, name) {
            text if text == "127.0.0.1\n" => Ok(()),
            text => Err(format!("{text}\n{}", running.log())),
        });
    }
}

/// `validate` accepts the page's recursors.
#[test]
fn recursors_are_taken() {
    let dir = Dir::new("recursors");
    let path = dir.0.join("recursors.json");
    let mut config: Value = serde_json::from_str(&code_block("recursors-config")).unwrap();
    config["data_dir"] = json!(dir.0.join("data"));
    fs::write(&path, config.to_string()).unwrap();
    let text = output(Path::new(causeway()), [Path::new("validate"), &path]);
    assert!(text.contains("Configuration is valid!"), "{text}");
    config["recursors"] = json!(["https://dns.example.com/dns-query"]);
    fs::write(&path, config.to_string()).unwrap();
    let text = output(Path::new(causeway()), [Path::new("validate"), &path]);
    assert!(
        text.contains("\"recursors\"") && text.contains("#dns.example.com"),
        "{text}"
    );
}
