//! A lock-out ends the connections that a machine has, at servers and at separate gateways.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};

use causeway_testkit::deployment::{Deployment, Machine, Options, copy_directory};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::json;

use super::{assert_says, await_instances, boot, create, join, start};

/// Moves the gateway of dc2 from its server to the machine `dc2-gateway`.
fn separate_gateway(deployment: &mut Deployment) {
    let address = Ipv4Addr::from(u32::from(deployment.server("dc2").address) + 30);
    deployment.add_machine("dc2-gateway", "dc2", address);
    let (server, gateway) = (deployment.server("dc2"), deployment.machine("dc2-gateway"));
    let token = create(
        deployment.server("dc1"),
        "causeway federation token create -gateway -datacenter dc2",
    );
    copy_directory(
        &server.config_dir.join("agent"),
        &gateway.home.join("agent"),
    );
    gateway.run(&[
        "federation",
        "join",
        "-settings",
        "agent",
        "-out",
        ".",
        token.trim(),
    ]);
    gateway.write_config("zz.json", &json!({"gateway": {"listen": "none"}}));
    deployment.boot(gateway, &Options::default());

    server.terminate();
    for file in ["server.json", "this-machine.json"] {
        server.edit_config(file, |config| {
            drop(config.as_object_mut().unwrap().remove("gateway"))
        });
    }
    server.start();
}

/// Whether a gateway starts HTTP/2 with a client that has this certificate and key of `auto_encrypt`.
fn accepts(gateway: &Machine, server: &Machine, pem: &[u8]) -> bool {
    let mut roots = RootCertStore::empty();
    let authority = CertificateDer::from_pem_file(server.config_dir.join("consul-agent-ca.pem"));
    roots.add(authority.unwrap()).unwrap();
    let certificate = CertificateDer::from_pem_slice(pem).unwrap();
    let mut config = ClientConfig::builder_with_provider(causeway_certs::verify::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(
            vec![certificate],
            PrivateKeyDer::from_pem_slice(pem).unwrap(),
        )
        .unwrap();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let tls = ClientConnection::new(config.into(), "gateway.dc2.consul".try_into().unwrap());
    let tcp = TcpStream::connect((gateway.address, 8303)).unwrap();
    tcp.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let mut stream = StreamOwned::new(tls.unwrap(), tcp);
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    stream.write_all(preface).is_ok() && stream.read_exact(&mut [0; 9]).is_ok()
}

/// Connects to a new service in dc1 through the gateways, and returns both ends. On loopback, two agents
/// cannot offer the same one.
fn connect(deployment: &Deployment, machine: &Machine) -> [TcpStream; 2] {
    let (hub, name) = (deployment.server("dc1"), format!("db-{}", machine.name));
    let db = TcpListener::bind((hub.address, 0)).unwrap();
    db.set_nonblocking(true).unwrap();
    let service = json!({"Name": name, "Port": db.local_addr().unwrap().port()}).to_string();
    hub.put(
        "/v1/agent/service/register",
        &deployment.token("dc1"),
        &service,
    )
    .ok()
    .unwrap();
    wait("a connection to db", TEST_TIMEOUT, || {
        let address = machine.resolve(&format!("{name}.service.dc1.consul"))?;
        if address == db.local_addr().unwrap() {
            return Err("db has no virtual address yet".to_owned());
        }
        let near = TcpStream::connect(address).map_err(|error| error.to_string())?;
        let far = wait("its outcome", TEST_TIMEOUT, || {
            near.set_nonblocking(true).unwrap();
            match (db.accept(), near.peek(&mut [0])) {
                (Ok((far, _)), _) => Ok(Some(far)),
                (_, Err(error)) if error.kind() == ErrorKind::WouldBlock => Err(error.to_string()),
                _ => Ok(None),
            }
        });
        near.set_nonblocking(false).unwrap();
        let ends = [near, far.ok_or("it was refused")?];
        for end in &ends {
            end.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        }
        Ok(ends)
    })
}

fn carries([near, far]: &mut [TcpStream; 2]) -> bool {
    near.write_all(b"?").is_ok() && far.read_exact(&mut [0]).is_ok()
}

/// Whether a connection carries a byte while another one with the same way carries a thousand, one
/// after the other. The ends of a dead connection wait for its return, so no event shows that it is dead.
fn carries_beside([near, far]: &mut [TcpStream; 2], working: &mut [TcpStream; 2]) -> bool {
    let is_sent = near.write_all(b"?").is_ok();
    for _ in 0..1000 {
        assert!(carries(working));
    }
    far.set_nonblocking(true).unwrap();
    is_sent && far.read_exact(&mut [0]).is_ok()
}

#[test]
fn a_lock_out_ends_connections_and_streams_before_the_command_returns() {
    let mut deployment = start("lock-out-connections", &[1, 1], 2);
    separate_gateway(&mut deployment);
    let [server, gateway, machine, other] =
        ["dc2-server-1", "dc2-gateway", "web-1", "web-2"].map(|name| deployment.machine(name));
    let token = create(
        server,
        "causeway federation token create -node 'web-*' -service web",
    );
    for one in [machine, other] {
        assert_says(
            join(one, &token, &format!("-node {}", one.name)),
            true,
            "has joined",
        );
        boot(&deployment, one);
    }
    await_instances(machine, 2);
    let [mut stolen, mut honest] = [machine, other].map(|one| connect(&deployment, one));
    assert!(carries(&mut stolen) && carries_beside(&mut stolen, &mut honest));
    let certificate = std::fs::read(machine.config_dir.join("data/auto-encrypt.pem")).unwrap();
    assert!(accepts(gateway, server, &certificate));

    let register = |name: &str| {
        let service = json!({"Name": "news", "ID": name, "Port": 80}).to_string();
        server
            .put(
                "/v1/agent/service/register",
                &deployment.token("dc1"),
                &service,
            )
            .ok()
            .unwrap();
    };
    let news = |one: &Machine| one.get("/v1/health/service/news?cached", "").text();
    let await_news = |one: &Machine, name: &str| {
        wait(name, TEST_TIMEOUT, || {
            Some(news(one))
                .filter(|text| text.contains(name))
                .ok_or_else(|| news(one))
        })
    };
    register("news-before");
    for one in [machine, other] {
        await_news(one, "news-before");
    }

    server.run(&["federation", "lock-out", "web-1"]);
    let is_accepted = accepts(gateway, server, &certificate);
    register("news-after");
    await_news(other, "news-after");
    let is_informed = news(machine).contains("news-after");
    let is_carried = carries_beside(&mut stolen, &mut honest);
    assert_eq!([is_accepted, is_informed, is_carried], [false; 3]);
}
