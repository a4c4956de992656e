//! Certificate revocation with `tls cert revoke` and the CA file: RPC, HTTPS and gateways refuse a
//! revoked certificate and close its open connections. Other clients are not affected.

use std::io::{ErrorKind, Read};
use std::net::{TcpListener, TcpStream};

use causeway_testkit::harness::{Federation, Node, TEST_TIMEOUT, http, poll_delay, wait};
use hickory_proto::rr::{RData, RecordType};
use serde_json::json;

use super::tls_reload::{TlsClient, make};

/// Connects a program of another datacenter to a service beside this node's agent, with the agent
/// as the end of the flow. Returns both ends.
fn connected(service: &Node, program: &Node) -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let port = listener.local_addr().unwrap().port();
    let db = json!({"Name": "db", "Address": "127.0.0.1", "Port": port}).to_string();
    service.put("/v1/agent/service/register", &db).ok().unwrap();
    wait(
        "a connection that ends beside the service",
        TEST_TIMEOUT,
        || {
            let at = match program
                .dig(&format!("db.service.{}.consul.", service.dc), RecordType::A)?
                .answers
                .as_slice()
            {
                [RData::A(a)] if a.0.octets()[1] >= 64 => a.0,
                other => return Err(format!("{other:?}")),
            };
            let near = TcpStream::connect((at, port)).map_err(|e| e.to_string())?;
            near.set_nonblocking(true).unwrap();
            let far = loop {
                match (listener.accept(), near.peek(&mut [0])) {
                    (Ok((far, _)), _) => break far,
                    (Err(_), Err(e)) if e.kind() == ErrorKind::WouldBlock => poll_delay(),
                    (Err(_), ended) => return Err(format!("{ended:?}")),
                }
            };
            far.set_nonblocking(false).unwrap();
            far.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
            let figures = service.get("/v1/agent/metrics?format=prometheus").text();
            let open = figures
                .lines()
                .any(|line| line.starts_with("causeway_flows_open{"));
            if open {
                Ok((near, far))
            } else {
                Err("it ends at the gateway".to_owned())
            }
        },
    )
}

#[test]
fn whoever_shows_a_revoked_certificate_is_cut_off_and_nobody_else() {
    let mut federation = Federation::prepare("revoked", 2, 1);
    let certs = federation.dir.0.join("certs");
    make(&certs, "tls cert create -cli");
    make(&certs, "tls cert create -cli");
    federation.configure(|node| {
        let ports =
            json!({"serf_lan": node.serf, "http": node.http, "dns": node.dns, "server": node.rpc, "https": node.wan});
        match node.name.as_str() {
            "dc1-server-1" => {
                let exports = json!([{"to": "dc2", "services": ["db"], "operations": ["connect"]}]);
                json!({ "ports": ports, "verify_incoming": true, "exports": exports })
            }
            _ => json!({}),
        }
    });
    for node in &mut federation.nodes {
        node.start();
    }
    federation.settle();
    let at = |name: &str| certs.join(name);
    let server = federation.node("dc1-server-1");
    let agent = federation.agent("dc1");
    let other = federation.agent("dc2");
    let ca = at("consul-agent-ca.pem");
    let files = ["dc1-cli-consul-0", "dc1-cli-consul-1"]
        .map(|name| (at(&format!("{name}.pem")), at(&format!("{name}-key.pem"))));
    let [taken, valid] = files
        .each_ref()
        .map(|(cert, key)| TlsClient::showing(&ca, cert, key));
    let mut revoked_connection = taken.call(server.wan).unwrap();
    let mut well = valid.call(server.wan).unwrap();

    // A blocking query of an agent whose certificate gets revoked.
    assert_eq!(agent.put("/v1/kv/a", "1").code, 200);
    let port = agent.http;
    let index = agent.get("/v1/kv/a").index();
    let before = server.calls("Kv/Get");
    let waiting = std::thread::spawn(move || {
        http::request(
            port,
            "GET",
            &format!("/v1/kv/a?index={index}&wait=10m"),
            b"",
        )
        .code
    });
    wait("the read that waits", TEST_TIMEOUT, || {
        if server.calls("Kv/Get") > before {
            Ok(())
        } else {
            Err("not seen in the log".into())
        }
    });

    let (_program, mut service) = connected(server, other);
    make(
        &certs,
        "tls cert revoke dc1-cli-consul-0.pem dc1-client-consul-0.pem dc2-gateway-consul-0.pem",
    );
    wait("the end of the connection by HTTPS", TEST_TIMEOUT, || {
        revoked_connection.ends()
    });
    assert!(taken.call(server.wan).is_err(), "was let in again");
    well.get("/v1/status/leader").unwrap();
    assert_eq!(waiting.join().unwrap(), 500, "an agent's read went on");
    wait(
        "the end of the agent's calls",
        TEST_TIMEOUT,
        || match agent.get("/v1/kv/a").code {
            500 => Ok(()),
            code => Err(code.to_string()),
        },
    );
    assert_eq!(server.get("/v1/kv/a?raw").text(), "1");
    wait("the end of the link", TEST_TIMEOUT, || {
        match server.get("/v1/kv/a?dc=dc2").code {
            500 => Ok(()),
            code => Err(code.to_string()),
        }
    });

    let end = service.read(&mut [0]).map_err(|e| e.kind());
    assert_eq!(
        end,
        Err(ErrorKind::ConnectionReset),
        "a program of dc2 stayed connected"
    );
    assert_eq!(other.get("/v1/kv/a").code, 404, "dc2 itself goes on");
    // The gateway refuses to start with it, and logs the reason.
    let gateway = federation.node_mut("dc2-gateway");
    gateway.kill();
    gateway.start();
    let log = wait("the refusal to start", TEST_TIMEOUT, || {
        match gateway.child.as_mut().unwrap().try_wait() {
            Ok(Some(_)) => Ok(gateway.log()),
            other => Err(format!("{other:?}")),
        }
    });
    assert!(log.contains("was revoked by its CA"), "{log}");
}
