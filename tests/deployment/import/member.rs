//! Tokens, `exports` and certificates protect a member datacenter that still runs Consul.

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::Arc;

use causeway_testkit::deployment::{Deployment, Machine};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::{Value, json};

use super::key;
use super::mock_consul::MockConsul;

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
    let mut config = ClientConfig::builder()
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
