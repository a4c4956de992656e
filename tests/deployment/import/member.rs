//! Tokens, `exports` and certificates protect a member datacenter that still runs Consul.

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::Arc;

use causeway_testkit::deployment::{Deployment, Machine, Options};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::manual::code_block;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::{Value, json};

use super::key;
use super::mock_consul::MockConsul;
use crate::ageing::await_words;

/// Starts the gateway of the Consul datacenter `old`. Its file sets nothing about access control,
/// as those for release 0.2.0 did not.
fn start_gateway(deployment: &Deployment, machine: &Machine, consul: &MockConsul) {
    let dc1 = deployment.server("dc1");
    dc1.shell("cd dc1; causeway tls cert create -gateway -dc old")
        .unwrap();
    let joined: Value = serde_json::from_slice(
        &fs::read(deployment.server("dc3").config_dir.join("server.json")).unwrap(),
    )
    .unwrap();
    let file = |name: &str| dc1.config_dir.join(name);
    let config = json!({
        "datacenter": "old", "node_name": machine.name, "data_dir": machine.home.join("data"),
        "bind_addr": machine.address, "client_addr": machine.local(0).ip(),
        "ca_file": file("consul-agent-ca.pem"),
        "cert_file": file("old-gateway-consul-0.pem"), "key_file": file("old-gateway-consul-0-key.pem"),
        "gateway": {"listen": "none", "peers": joined["gateway"]["peers"], "consul": consul.url},
    });
    machine.write_config("gateway.json", &config);
    machine.start();
}

/// Whether port 8303 starts HTTP/2 with a client that has no certificate.
fn answers_without_certificate(deployment: &Deployment, machine: &Machine) -> bool {
    let mut roots = RootCertStore::empty();
    let ca = deployment
        .server("dc1")
        .config_dir
        .join("consul-agent-ca.pem");
    roots
        .add(CertificateDer::from_pem_file(ca).unwrap())
        .unwrap();
    let mut config = ClientConfig::builder_with_provider(causeway_certs::verify::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let tls = ClientConnection::new(
        Arc::new(config),
        ServerName::try_from("gateway.old.consul").unwrap(),
    )
    .unwrap();

    let tcp = machine
        .within(|| TcpStream::connect((machine.address, 8303)))
        .unwrap();
    tcp.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let (mut stream, mut frame) = (StreamOwned::new(tls, tcp), [0; 9]);
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    stream.write_all(preface).is_ok() && stream.read_exact(&mut frame).is_ok() && frame[3] == 4
}

#[test]
fn tokens_exports_and_certificates_protect_a_consul_datacenter() {
    let mut deployment = Deployment::start("consul-member");
    let address = Ipv4Addr::from(u32::from(deployment.agent("dc3").address) + 1);
    deployment.add_machine("old-gateway", "dc3", address);
    let gateway = deployment.machine("old-gateway");
    let consul = MockConsul::start(gateway, "old");
    consul.set(
        "/v1/kv/secret/password",
        json!([key("secret/password", "hunter2")]),
    );
    consul.set(
        "/v1/kv/",
        json!([key("app/a", "1"), key("secret/password", "hunter2")]),
    );
    consul.set("/v1/catalog/services", json!({"mail": [], "payroll": []}));
    let instance = json!({"Node": {"Node": "n", "Address": "192.0.2.1"}, "Service": {"ID": "mail", "Service": "mail", "Port": 25}});
    consul.set("/v1/health/service/mail", json!([instance]));
    start_gateway(&deployment, gateway, &consul);

    // dc2 is a secondary datacenter, and reaches the gateway through dc1.
    let management = deployment.token("dc1");
    let password = "/v1/kv/secret/password?dc=old&raw";
    let app = deployment.create_token(r#"key_prefix "app/" { policy = "read" }"#);
    for caller in [deployment.agent("dc1"), deployment.agent("dc2")] {
        assert_eq!(
            wait("the Consul datacenter", TEST_TIMEOUT, || caller
                .get(password, &management)
                .ok())
            .text(),
            "hunter2"
        );
        for token in [
            "",
            "11111111-2222-4333-8444-555555555555",
            &app.secret,
            &deployment.token("dc2"),
        ] {
            assert_eq!(
                caller.get(password, token).code,
                403,
                "{} with {token:?}",
                caller.name
            );
        }
        let seen = caller
            .get("/v1/kv/?recurse&dc=old", &app.secret)
            .json()
            .unwrap();
        assert_eq!(
            (seen.as_array().unwrap().len(), &seen[0]["Key"]),
            (1, &json!("app/a"))
        );
        wait("DNS to find Consul's service", TEST_TIMEOUT, || {
            caller.resolve("mail.service.old.consul")
        });
    }

    assert!(!answers_without_certificate(&deployment, gateway));
    let exports = json!({"to": "*", "services": ["mail"], "kv": ["app/"], "operations": ["read"]});
    gateway.write_config(
        "more.json",
        &json!({"exports": exports, "verify_incoming_rpc": false}),
    );
    gateway.run(&["reload"]);
    assert!(
        answers_without_certificate(&deployment, gateway),
        "an explicit setting is followed"
    );
    let caller = deployment.agent("dc1");
    assert_eq!(caller.get(password, &management).code, 403);
    assert_eq!(
        caller
            .get("/v1/catalog/services?dc=old", &management)
            .json(),
        Ok(json!({"mail": []}))
    );

    // Revocations reach reads, and views that are already open.
    let dc1 = deployment.server("dc1");
    dc1.run(&["acl", "token", "delete", "-id", &app.accessor]);
    wait(
        "the deleted token to be refused",
        TEST_TIMEOUT,
        || match dc1.get("/v1/kv/app/a?dc=old", &app.secret).code {
            403 => Ok(()),
            code => Err(code.to_string()),
        },
    );
    wait("DNS to find the exported service", TEST_TIMEOUT, || {
        caller.resolve("mail.service.old.consul")
    });

    dc1.run(&[
        "acl",
        "policy",
        "update",
        "-name",
        "dns",
        "-valid-datacenter",
        "dc1",
    ]);
    wait("DNS to lose Consul's service", TEST_TIMEOUT, || {
        let reply = caller.dig("mail.service.old.consul", hickory_proto::rr::RecordType::A)?;
        if reply.answers.is_empty() {
            Ok(())
        } else {
            Err(format!("{reply:?}"))
        }
    });
}

/// The operation, outcome, accessor ID and datacenter of each complete line in a node's audit log.
fn audit_lines(machine: &Machine) -> Vec<Value> {
    let command = format!("cat {}/audit-*.json", machine.home.display());
    let fields = [
        "/Operation",
        "/Outcome",
        "/Author/AccessorID",
        "/Author/Datacenter",
    ];
    let text = machine.shell(&command).unwrap_or_default();
    text.lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok())
        .map(|line| json!(fields.map(|field| line.pointer(field))))
        .collect()
}

fn await_audit(machines: &[&Machine], expected: &Value) {
    wait(&format!("the audit line {expected}"), TEST_TIMEOUT, || {
        let lines = Vec::from_iter(machines.iter().flat_map(|it| audit_lines(it)));
        lines
            .contains(expected)
            .then_some(())
            .ok_or_else(|| json!(lines).to_string())
    });
}

#[test]
fn the_gateways_of_a_consul_datacenter_take_part_in_rotations() {
    // The machines of dc2 become the gateways.
    let deployment = Deployment::on_loopback("consul-rotations", &[1, 2]);
    let (hub, gateways) = (deployment.server("dc1"), deployment.servers("dc2"));
    let address = format!("{}:8443", hub.address);
    let create = format!("causeway federation create dc1={address}");
    deployment.create(&create, &Options::default());
    let weak = deployment.create_token(r#"operator = "write" keyring = "write""#);
    let consul = MockConsul::start(hub, "old");
    consul.set("/v1/catalog/services", json!({"mail": []}));
    let gossip_key = hub.run(&["keygen"]).trim().to_owned();
    let files = [
        "consul-agent-ca.pem",
        "old-gateway-consul-0.pem",
        "old-gateway-consul-0-key.pem",
    ];
    for machine in &gateways {
        let [ca, cert, key] = files.map(|name| machine.config_dir.join(name));
        let config = json!({
            "datacenter": "old", "node_name": machine.name, "data_dir": machine.home.join("data"),
            "bind_addr": machine.address, "client_addr": machine.address, "encrypt": gossip_key,
            "ca_file": ca, "cert_file": cert, "key_file": key,
            "audit": {"path": machine.home.join("audit.json")},
            "gateway": {"listen": "none", "peers": [address], "consul": consul.url},
        });
        machine.write_config("gateway.json", &config);
        let to = machine.config_dir.display();
        hub.shell(&format!(
            "cd dc1; causeway tls cert create -gateway -dc old; mv old-* {to}; cp consul-agent-ca.pem {to}"
        ))
        .unwrap();
    }
    let secrets = || {
        let paths = gateways
            .iter()
            .flat_map(|it| files.map(|name| it.config_dir.join(name)));
        Vec::from_iter(paths.map(|path| fs::read_to_string(path).unwrap()))
    };
    let old = secrets();

    // Without a primary, any datacenter could vouch for its own token.
    gateways[0].start();
    let rotate = "causeway federation rotate gossip -datacenter old -timeout 0s";
    await_words(hub, rotate, "the keyring of gossip");
    gateways[0].kill();
    for machine in &gateways {
        machine.write_config("primary.json", &json!({"primary_datacenter": "dc1"}));
        machine.start();
    }
    for machine in &gateways {
        for other in &gateways {
            await_words(
                machine,
                "causeway federation list -format=json",
                &other.name,
            );
        }
    }
    await_words(hub, rotate, "does not gossip with the others");
    let without_acl_write = format!("{rotate} -token {}", weak.secret);
    await_words(hub, &without_acl_write, "Permission denied");
    await_audit(
        &gateways,
        &json!(["Keyrings/Rotate", "denied", weak.accessor, "dc1"]),
    );
    await_words(
        hub,
        "causeway keyring -list -datacenter old",
        "the keyring of gossip",
    );
    let local = gateways[0]
        .shell("causeway keyring -list -local-only")
        .unwrap_err();
    assert!(local.contains("runs Consul"), "{local}");

    gateways[0].run(&["join", &gateways[1].address.to_string()]);
    let done = hub
        .shell("causeway federation rotate authority -key-stolen 2>&1")
        .unwrap();
    assert!(
        done.contains("old: 2 members trust the new CA alone") && !done.contains("have kept"),
        "{done}"
    );
    for (old, new) in old.iter().zip(secrets()) {
        assert!(!new.contains(old.trim()));
    }

    let all = || gateways.iter().copied().chain([hub]);
    all().for_each(Machine::kill);
    all().for_each(Machine::start);
    gateways[0].run(&["join", &gateways[1].address.to_string()]);
    await_words(hub, "causeway catalog services -datacenter old", "mail");
    hub.shell(&code_block("after-theft")).unwrap();
    // Calls that wait for each other are hedged, and so reach both gateways.
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| hub.run(&["federation", "rotate", "gossip", "-datacenter", "old"]));
        }
    });
    for machine in &gateways {
        let config = fs::read_to_string(machine.config_dir.join("gateway.json")).unwrap();
        assert!(!config.contains(&gossip_key));
        let exports = json!([
            {"to": "dc1", "services": ["*"]},
            {"to": "dc1", "methods": ["keyring"], "operations": ["read", "write"]},
        ]);
        machine.write_config("exports.json", &json!({ "exports": exports }));
        machine.run(&["reload"]);
    }

    // A dead node of Consul does not need the gateways' key.
    let dead = json!({"Node": "n", "CheckID": "serfHealth", "Status": "critical"});
    consul.set("/v1/health/state/critical", json!([dead]));
    await_words(
        hub,
        "causeway keyring -rotate keys.json -datacenter old",
        "all 2 members use the new key",
    );

    let operator = hub.get("/v1/acl/token/self", &deployment.token("dc1"));
    let operator = operator.json().unwrap()["AccessorID"].clone();
    await_audit(
        &gateways,
        &json!(["Keyrings/Rotate", "ok", operator, "dc1"]),
    );
    await_audit(
        &gateways,
        &json!(["Keyrings/Operate", "ok", operator, "dc1"]),
    );
    let use_unknown_key = format!("causeway keyring -use {gossip_key} -datacenter old");
    hub.shell(&use_unknown_key).unwrap_err();
    await_audit(
        &gateways,
        &json!(["Keyrings/Operate", "failed", operator, "dc1"]),
    );
    consul.refuse("/v1/catalog/nodes", "403 Forbidden", "Permission denied");
    await_words(
        hub,
        "causeway catalog nodes -datacenter old",
        "Permission denied",
    );
    await_audit(
        &gateways,
        &json!(["Catalog/ListNodes", "denied", operator, "dc1"]),
    );
}
