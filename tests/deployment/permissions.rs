//! A smaller permission must not lead to a greater one: where connections lead, who may make them,
//! and which secrets are shown.

mod entry_points;
mod filters;

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;

use causeway_testkit::deployment::{Deployment, Machine, Options};
use causeway_testkit::harness::{TEST_TIMEOUT, free_port, http, wait, wait_for_log};
use serde_json::{Value, json};

/// Waits until the caller's agent listens for a name, and returns the address.
fn virtual_address(caller: &Machine, name: &str) -> SocketAddr {
    wait(
        &format!("a virtual address for {name}"),
        TEST_TIMEOUT,
        || match caller.resolve(name)? {
            SocketAddr::V4(at)
                if at.ip().octets()[0] == 127 && at.ip().octets()[1] & 0xc0 == 64 =>
            {
                Ok(at.into())
            }
            real => Err(real.to_string()),
        },
    )
}

/// Sends a request, and returns whatever answers it.
fn answer(caller: &Machine, at: SocketAddr) -> Result<String, String> {
    let answer = caller.within(|| http::request_at(at, |tcp| tcp, "GET", "/", &[], b""));
    if answer.code == 0 {
        Err(answer.text())
    } else {
        Ok(answer.text())
    }
}

/// Connects until `causeway reach list` has this reason. No connection may be answered.
fn assert_refused(deployment: &Deployment, caller: &Machine, at: SocketAddr, reason: &str) {
    wait(&format!("the refusal {reason:?}"), TEST_TIMEOUT, || {
        let answered = answer(caller, at);
        assert!(
            answered.is_err(),
            "{at} on {} answered {answered:?}",
            caller.name
        );
        let listed = caller
            .get("/v1/internal/reach", &deployment.token("dc1"))
            .json()?;
        let row = listed
            .as_array()
            .into_iter()
            .flatten()
            .find(|row| row["Address"] == at.ip().to_string());
        if row.is_some_and(|row| row.to_string().contains(reason)) {
            Ok(())
        } else {
            Err(listed.to_string())
        }
    });
}

/// Waits until the other end has closed or reset a connection.
fn assert_ends(stream: &mut TcpStream, what: &str) {
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let read = stream.read(&mut [0]).map_err(|error| error.kind());
    assert!(
        matches!(read, Ok(0) | Err(ErrorKind::ConnectionReset)),
        "{what} goes on: {read:?}"
    );
}

/// Connects to a listener of the test through the gateways, and returns both ends.
fn connect(caller: &Machine, at: SocketAddr, listener: &TcpListener) -> (TcpStream, TcpStream) {
    listener.set_nonblocking(true).unwrap();
    let mut near = wait("a listener", TEST_TIMEOUT, || {
        caller
            .within(|| TcpStream::connect(at))
            .map_err(|e| e.to_string())
    });
    let (mut far, _) = wait("the connection to arrive", TEST_TIMEOUT, || {
        listener.accept().map_err(|e| e.to_string())
    });
    far.write_all(b"!").unwrap();
    near.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    near.read_exact(&mut [0]).unwrap();
    (near, far)
}

/// Sets the token with which an agent resolves names, and finds the instances to which it connects
/// other datacenters.
fn set_dns_token(deployment: &Deployment, machine: &Machine, token: &str) {
    let body = json!({ "Token": token }).to_string();
    machine
        .put("/v1/agent/token/dns", &deployment.token("dc1"), &body)
        .ok()
        .unwrap();
}

fn export(deployment: &Deployment, exports: &Value) {
    let server = deployment.server("dc2");
    server.write_config("exports.json", &json!({ "exports": exports }));
    server.run(&["reload"]);
}

#[test]
fn registering_an_exported_service_opens_nothing_else() {
    let deployment = Deployment::start("destinations");
    let caller = deployment.agent("dc1");
    let server = deployment.server("dc2");
    let agent = deployment.agent("dc2");
    let rules =
        r#"service_prefix "db-" { policy = "write" } node_prefix "db-" { policy = "write" }"#;
    let token = deployment.create_token(rules).secret;
    let instance = |name: &str, at: SocketAddr| {
        json!({"Node": name, "Address": at.ip(), "Service": {"Service": name, "Port": at.port()}})
            .to_string()
    };

    // The agent's own API, in its own registry.
    let api = agent.local(8500);
    let service = json!({"Name": "db-api", "Address": api.ip(), "Port": api.port()});
    agent
        .put("/v1/agent/service/register", &token, &service.to_string())
        .ok()
        .unwrap();
    assert_refused(
        &deployment,
        caller,
        virtual_address(caller, "db-api.service.dc2.consul"),
        "a port of Causeway itself",
    );

    // A listener that only programs on the gateway's machine can reach.
    let private = server
        .within(|| TcpListener::bind((Ipv4Addr::LOCALHOST, free_port())))
        .unwrap();
    let body = instance("db-private", private.local_addr().unwrap());
    server
        .put("/v1/catalog/register", &token, &body)
        .ok()
        .unwrap();
    let to_private = virtual_address(caller, "db-private.service.dc2.consul");
    assert_refused(
        &deployment,
        caller,
        to_private,
        "does not belong to an agent",
    );

    // An external service. The log says how to allow it.
    let elsewhere = server
        .within(|| TcpListener::bind((server.address, free_port())))
        .unwrap();
    let body = instance("db-external", elsewhere.local_addr().unwrap());
    server
        .put("/v1/catalog/register", &token, &body)
        .ok()
        .unwrap();
    let to_elsewhere = virtual_address(caller, "db-external.service.dc2.consul");
    assert_refused(
        &deployment,
        caller,
        to_elsewhere,
        "does not belong to an agent",
    );
    wait_for_log("networks", || server.log());

    // No other datacenter writes these services, whatever its token.
    let refused = caller.put(
        "/v1/catalog/register?dc=dc2",
        &deployment.token("dc1"),
        &body,
    );
    assert!(
        refused.code == 403 && refused.text().contains("\"write\""),
        "{} {}",
        refused.code,
        refused.text()
    );

    // The port of a service that has another owner, and is not exported.
    export(
        &deployment,
        &json!({"to": "dc1", "services": ["db-*"], "operations": ["connect"]}),
    );
    let alias = json!({"Name": "db-alias", "Port": agent.service_address("web").port()});
    agent
        .put("/v1/agent/service/register", &token, &alias.to_string())
        .ok()
        .unwrap();
    let to_alias = virtual_address(caller, "db-alias.service.dc2.consul");
    // The agent of the service may learn of the export later than the caller's.
    wait("a refusal", TEST_TIMEOUT, || {
        match answer(caller, to_alias) {
            Ok(text) => Err(text),
            Err(_) => caller
                .get("/v1/internal/reach", &deployment.token("dc1"))
                .ok()
                .and_then(|listed| {
                    listed
                        .text()
                        .contains("another service of that agent")
                        .then_some(())
                        .ok_or(listed.text())
                }),
        }
    });

    // A block says otherwise.
    let network = format!("{}/32", server.address);
    let mut block = json!({"to": "dc1", "services": ["*"], "operations": ["read", "write", "connect"], "networks": [network]});
    export(&deployment, &block);
    caller
        .put(
            "/v1/catalog/register?dc=dc2",
            &deployment.token("dc1"),
            &body,
        )
        .ok()
        .unwrap();
    elsewhere.set_nonblocking(true).unwrap();
    wait("the network to be allowed", TEST_TIMEOUT, || {
        let mut attempt = caller
            .within(|| TcpStream::connect(to_elsewhere))
            .map_err(|e| e.to_string())?;
        attempt
            .set_read_timeout(Some(std::time::Duration::from_millis(500)))
            .unwrap();
        let _ = attempt.read(&mut [0]);
        elsewhere.accept().map_err(|e| e.to_string())
    });

    while elsewhere.accept().is_ok() {}
    let (mut running, _far) = connect(caller, to_elsewhere, &elsewhere);
    assert_refused(
        &deployment,
        caller,
        to_private,
        "does not belong to an agent",
    );

    block["networks"] = json!([]);
    export(&deployment, &block);
    assert_ends(&mut running, "a connection to a network that was withdrawn");
}

#[test]
fn connections_need_the_token_of_the_agent_and_end_with_its_permission() {
    let deployment = Deployment::start_with(
        "flow-tokens",
        &Options {
            published: false,
            ..Options::default()
        },
    );
    let far = deployment.agent("dc2");
    let management = deployment.token("dc1");
    let listener = far
        .within(|| TcpListener::bind((far.address, free_port())))
        .unwrap();
    let service = json!({"Name": "DB", "Port": listener.local_addr().unwrap().port()});
    far.put(
        "/v1/agent/service/register",
        &management,
        &service.to_string(),
    )
    .ok()
    .unwrap();
    for machine in [far, deployment.server("dc2")] {
        set_dns_token(&deployment, machine, &management);
    }

    // An agent reaches its gateway over the network, and a server has one in its process. dc3
    // reaches dc2 through a relay.
    let token = deployment
        .create_token(r#"service "DB" { policy = "read" } node_prefix "" { policy = "read" }"#);
    let mut callers = vec![deployment.agent("dc1"), deployment.server("dc3")];
    // On loopback, machines share the virtual addresses.
    callers.truncate(if far.space.is_some() { 2 } else { 1 });
    let mut connections = Vec::new();
    for caller in callers {
        set_dns_token(&deployment, caller, &token.secret);
        connections.push(connect(
            caller,
            virtual_address(caller, "db.service.dc2.consul"),
            &listener,
        ));
    }

    let policy = json!({"Name": "nodes-only", "Rules": r#"node_prefix "" { policy = "read" }"#});
    deployment
        .server("dc1")
        .put(
            &format!("/v1/acl/policy/{}", token.policy_id),
            &management,
            &policy.to_string(),
        )
        .ok()
        .unwrap();
    for (mut near, mut far) in connections {
        assert_ends(&mut near, "the program's connection");
        assert_ends(&mut far, "the service's connection");
    }
    // The agent records the reason after it has closed the socket.
    wait("the reason in the agent's list", TEST_TIMEOUT, || {
        let listed = deployment
            .agent("dc1")
            .get("/v1/internal/reach", &management)
            .text();
        if listed.contains("service:read") {
            Ok(())
        } else {
            Err(listed)
        }
    });
}

#[test]
fn gateways_limit_the_machines_that_connect() {
    let prepare = |machine: &Machine| {
        if machine.name == "dc2-server-1" {
            machine.write_config(
                "callers.json",
                &json!({"gateway": {"connect_from": ["192.0.2.0/24"]}}),
            );
        }
    };
    let deployment = Deployment::start_with(
        "flow-callers",
        &Options {
            prepare: &prepare,
            ..Options::default()
        },
    );
    let caller = deployment.agent("dc2");
    assert_refused(
        &deployment,
        caller,
        virtual_address(caller, "web.service.dc1.consul"),
        "gateway.connect_from",
    );
}

#[test]
fn secrets_of_the_configuration_are_shown_nowhere() {
    const SECRET: &str = "hunter2";
    let prepare = |machine: &Machine| {
        if machine.name != "dc1-agent" {
            return;
        }
        let failing = machine.listen("hook");
        machine.set_healthy("hook", false);
        let hook = json!({"path": format!("http://me:{SECRET}@{failing}/health/{SECRET}"), "header": {"Authorization": [SECRET]}});
        let url = format!(
            "http://me:{SECRET}@{}/health?key={SECRET}",
            machine.service_address("web")
        );
        let check =
            json!({"id": "with-password", "name": "with password", "http": url, "interval": "1s"});
        let config = json!({
            "watches": [{"type": "nodes", "handler_type": "http", "http_handler_config": hook}],
            "retry_join": [format!("provider=aws secret_access_key={SECRET}")],
            "check": check,
        });
        machine.write_config("with-secrets.json", &config);
    };
    let deployment = Deployment::start_with(
        "secrets",
        &Options {
            prepare: &prepare,
            ..Options::default()
        },
    );
    let agent = deployment.agent("dc1");
    let management = deployment.token("dc1");
    let containing = |what: &str, read: &dyn Fn() -> String| {
        wait(what, TEST_TIMEOUT, || {
            Some(read())
                .filter(|text| text.contains(what))
                .ok_or_else(read)
        })
    };

    let recorded = agent.cli_as(
        &management,
        &["debug", "-capture", "agent", "-output", "recorded"],
    );
    causeway_testkit::deployment::succeeded(&recorded).unwrap();
    let shown = [
        (
            "agent/self",
            containing("http_handler_config", &|| {
                agent.get("/v1/agent/self", &management).text()
            }),
        ),
        (
            "the check",
            containing("http://me:", &|| {
                agent.get("/v1/agent/checks", &management).text()
            }),
        ),
        (
            "the log",
            containing("failed to run watch handler", &|| agent.log()),
        ),
        (
            "the archive",
            containing("RetryJoinLAN", &|| {
                agent.shell("tar -xzOf recorded.tar.gz").unwrap()
            }),
        ),
    ];
    let leaks: Vec<&str> = shown
        .iter()
        .filter(|(_, text)| text.contains(SECRET))
        .map(|(place, _)| *place)
        .collect();
    let mode = std::fs::metadata(agent.home.join("recorded.tar.gz"))
        .unwrap()
        .permissions()
        .mode()
        & 0o777;
    assert_eq!((leaks, mode), (Vec::new(), 0o600));

    agent.write_config(
        "wrong.json",
        &json!({"recursors": [format!("ftp://me:{SECRET}@127.0.0.1/")]}),
    );
    let error = agent.put("/v1/agent/reload", &management, "").text();
    assert!(
        error.contains("recursors") && !error.contains(SECRET),
        "{error}"
    );
}

#[test]
fn a_rotation_takes_no_part_of_a_key_for_a_key() {
    let deployment = Deployment::shared();
    let server = deployment.server("dc1");
    let keys = || server.shell("cat dc1/*-key.pem").unwrap();
    let before = keys();
    let body = json!({"Secrets": {"-----BEGIN PRIVATE KEY-----": "-----BEGIN PRIVATE KEY-----\nx\n-----END PRIVATE KEY-----"}});
    let refused = server.put(
        "/v1/operator/rotate/secrets",
        &deployment.token("dc1"),
        &body.to_string(),
    );
    assert!(keys() == before, "the key files have changed");
    assert!(
        refused.text().contains("only UUIDs and private keys"),
        "{} {}",
        refused.code,
        refused.text()
    );
}
