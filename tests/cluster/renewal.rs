//! Automatic renewal of certificates in all datacenters by the one gateway that has the CA key.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use causeway_certs::authority::Authority;
use causeway_certs::certificates::{Kind, Subject};
use causeway_certs::material::{Files, Material};
use causeway_testkit::harness::{Federation, Node, TEST_TIMEOUT, causeway, wait, wait_for_log};
use serde_json::json;

const HOUR: Duration = Duration::from_secs(3600);

/// Replaces a certificate by one that is valid for 48 hours and 36 hours old; renewal is due after 32.
/// Returns its files and its key.
fn aged(certs: &Path, datacenter: &str, kind: Kind) -> (Files, String) {
    let (ca, ca_key) = (
        certs.join("consul-agent-ca.pem"),
        certs.join("consul-agent-ca-key.pem"),
    );
    let authority =
        Authority::from_pem(&fs::read(&ca).unwrap(), &fs::read(&ca_key).unwrap()).unwrap();
    let subject = Subject {
        kind,
        datacenter: datacenter.into(),
        domain: "consul".into(),
        node: None,
        additional_dns: Vec::new(),
        additional_ips: Vec::new(),
    };
    let made = authority
        .issue(&subject, 2, SystemTime::now() - HOUR * 36)
        .unwrap();
    let name = format!("{datacenter}-{}-consul-0", kind.as_str());
    let cert = certs.join(format!("{name}.pem"));
    let key = certs.join(format!("{name}-key.pem"));
    fs::write(&cert, made.cert_pem).unwrap();
    fs::write(&key, &made.key_pem).unwrap();
    (
        Files {
            ca: vec![ca],
            cert: Some(cert),
            key: Some(key),
        },
        made.key_pem,
    )
}

#[test]
fn certificates_renew_themselves() {
    let mut federation = Federation::prepare("renewal", 2, 1);
    let certs = federation.dir.0.join("certs");
    let ca_key = certs.join("consul-agent-ca-key.pem");
    federation.configure(|node| {
        if node.name != "dc1-gateway" {
            return json!({});
        }
        let listen = format!("127.0.0.1:{}", node.wan);
        json!({"gateway": {"listen": listen, "lan_port": node.lan, "ca_key_file": ca_key}})
    });
    let now = SystemTime::now();
    let mut all = Vec::new();
    for datacenter in ["dc1", "dc2"] {
        all.extend(
            [Kind::Server, Kind::Gateway, Kind::Client].map(|kind| aged(&certs, datacenter, kind)),
        );
    }
    for node in &mut federation.nodes {
        node.start();
    }
    federation.settle();

    for (files, key) in &all {
        wait("a renewed certificate", TEST_TIMEOUT, || {
            let material = Material::load(files.clone(), "consul").map_err(|e| e.to_string())?;
            let left = material.not_after().duration_since(now).unwrap_or_default();
            if left > HOUR * 47 {
                Ok(())
            } else {
                Err(format!("{material:?} ends in {left:?}"))
            }
        });
        assert_eq!(
            &fs::read_to_string(files.key.as_ref().unwrap()).unwrap(),
            key,
            "the key stays"
        );
    }

    federation.settle();

    // Without the CA key file, a reload keeps the loaded key, and the next start goes on without
    // it.
    fs::remove_file(&ca_key).unwrap();
    let admits = |gateway: &Node| {
        let args = ["federation", "token", "create", "-datacenter=dc9"];
        let address = format!("-http-addr=127.0.0.1:{}", gateway.http);
        let out = Command::new(causeway())
            .args(args)
            .arg(address)
            .output()
            .unwrap();
        (
            out.status.success(),
            String::from_utf8_lossy(&out.stderr).into_owned(),
        )
    };
    let gateway = federation.node_mut("dc1-gateway");
    gateway.put("/v1/agent/reload", "").ok().unwrap();
    wait(
        "a token for another datacenter",
        TEST_TIMEOUT,
        || match admits(gateway) {
            (true, _) => Ok(()),
            (false, output) => Err(output),
        },
    );

    gateway.terminate();
    gateway.start();
    federation.settle();
    let gateway = federation.node("dc1-gateway");
    assert!(
        gateway
            .log()
            .contains("which is not there: until it is back"),
        "{}",
        gateway.log()
    );
    wait(
        "the refusal of a gateway without the key",
        TEST_TIMEOUT,
        || match admits(gateway) {
            (false, output) if output.contains("this gateway cannot sign certificates") => Ok(()),
            other => Err(format!("{other:?}")),
        },
    );
}

/// Without a CA key anywhere, the last line of every command, the log and the metrics warn of the
/// expiry.
#[test]
fn an_end_is_told_wherever_operators_look() {
    let mut federation = Federation::prepare("ends", 1, 1);
    aged(&federation.dir.0.join("certs"), "dc1", Kind::Client);
    for node in &mut federation.nodes {
        node.start();
    }
    let agent = federation.agent("dc1");
    let words = "a certificate in use, which was not renewed, expires in 11 hours: issue another";
    wait("the last line of a command", TEST_TIMEOUT, || {
        let address = format!("-http-addr=127.0.0.1:{}", agent.http);
        let out = Command::new(causeway())
            .args(["members", &address])
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&out.stderr).into_owned();
        let last = text.lines().last().unwrap_or_default();
        if last.starts_with(&format!("Warning: dc1-agent: {words}")) {
            Ok(())
        } else {
            Err(text)
        }
    });
    wait_for_log(words, || agent.log());
    wait("the metrics", TEST_TIMEOUT, || {
        let text = agent.get("/v1/agent/metrics?format=prometheus").text();
        let named = [
            "causeway_certificate_seconds_left",
            "causeway_authority_seconds_left",
        ];
        if named.iter().all(|name| text.contains(name)) {
            Ok(())
        } else {
            Err(text)
        }
    });
}
