//! A lookup leaves a datacenter only when a trial has failed there, and never for a guess.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use causeway_testkit::deployment::{Deployment, Machine, Options, printed};
use causeway_testkit::harness::{TEST_TIMEOUT, http, wait, wait_for_log};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};

use super::callers::{rows, until};
use super::{
    PORT, Responder, ask_by_tcp, ask_by_udp, register, set_status, start_with, udp_socket,
    write_resolver,
};
use crate::manual::virtual_address;

fn fail_over(deployment: &Deployment, service: &str, datacenters: &[&str]) {
    let failover = json!({"*": {"Datacenters": datacenters}});
    write_resolver(deployment, json!({"Name": service, "Failover": failover}));
}

/// Starts and registers an instance whose check passes, whatever becomes of it.
fn run(deployment: &Deployment, machine: &Machine, service: &str, mut fields: Value) -> SocketAddr {
    let address = machine.listen(fields["ID"].as_str().unwrap());
    fields["Port"] = address.port().into();
    register(deployment, machine, service, "passing", fields);
    address
}

/// The machine that answers a request.
fn request(caller: &Machine, address: SocketAddr) -> Result<String, String> {
    let answer = caller.within(|| http::request_at(address, |tcp| tcp, "GET", "/", &[], b""));
    Ok(answer.ok()?.text())
}

/// The endpoints that a load balancer gets.
fn endpoints(caller: &Machine, service: &str) -> Result<Vec<SocketAddr>, String> {
    let list = caller.get(&format!("/v1/health/service/{service}?passing"), "");
    let endpoint = |row: &Value| {
        let (address, port) = (&row["Service"]["Address"], &row["Service"]["Port"]);
        let text = format!("{}:{port}", address.as_str().unwrap());
        text.parse().map_err(|_| text)
    };
    list.json()?
        .as_array()
        .unwrap()
        .iter()
        .map(endpoint)
        .collect()
}

fn await_endpoints(caller: &Machine, service: &str, count: usize) -> Vec<SocketAddr> {
    wait("virtual addresses", TEST_TIMEOUT, || {
        let all = endpoints(caller, service)?;
        let is_ready = all.len() == count && all.iter().all(|it| it.ip().is_loopback());
        is_ready.then(|| all.clone()).ok_or(format!("{all:?}"))
    })
}

fn cli(deployment: &Deployment, machine: &Machine, command: &str) -> String {
    let args = Vec::from_iter(command.split(' '));
    printed(&machine.cli_as(&deployment.token("dc1"), &args))
}

fn await_text(deployment: &Deployment, machine: &Machine, command: &str, text: &str) {
    wait(text, TEST_TIMEOUT, || {
        let output = cli(deployment, machine, command);
        output.contains(text).then_some(()).ok_or(output)
    });
}

fn one_dead_instance_fails_no_request_and_undoes_no_drain(deployment: &Deployment) {
    let (caller, there) = (deployment.agent("dc1"), deployment.agent("dc2"));
    run(deployment, caller, "api", json!({"ID": "api"}));
    for (machine, id) in [(there, "a"), (there, "b"), (deployment.server("dc2"), "c")] {
        run(deployment, machine, "api", json!({"ID": id}));
    }
    fail_over(deployment, "api", &["dc2"]);
    deployment
        .server("dc1")
        .run(&["federation", "drain", "-service", "api", "dc1"]);
    let before = await_endpoints(caller, "api", 3);

    there.stop_listening("a");
    deployment.server("dc2").stop_listening("c");
    for _ in 0..20 {
        for address in &before {
            assert_eq!(request(caller, *address).as_deref(), Ok("dc2-agent"));
        }
        assert_eq!(endpoints(caller, "api").as_ref(), Ok(&before));
    }

    there.stop_listening("b");
    until("dc1-agent", || caller.connect("api.service.consul"));
}

fn a_row_without_a_substitute_is_left_out_while_it_refuses(deployment: &Deployment) {
    let (caller, there) = (deployment.agent("dc1"), deployment.agent("dc2"));
    let start = |id| {
        run(
            deployment,
            there,
            "pg",
            json!({"ID": id, "Meta": {"role": id}}),
        )
    };
    let [_, writer] = ["reader", "writer"].map(start);
    fail_over(deployment, "pg", &["dc2"]);
    let listed = || rows(&caller.get("/v1/health/service/pg?passing", ""));
    let address = await_endpoints(caller, "pg", 2)[1];

    there.stop_listening("writer");
    assert!(request(caller, address).is_err(), "a reader has stood in");
    until("reader", listed);
    let named = rows(&caller.get("/v1/health/service/pg?passing&dc=dc2", ""));
    assert_eq!(named.as_deref(), Ok("reader writer"));
    there.listen_at("writer", writer.port());
    until("reader writer", listed);
}

fn a_tcp_connection_does_not_eject_a_udp_service(deployment: &Deployment) {
    let caller = deployment.agent("dc1");
    let sockets = ["dc2", "dc3"].map(|datacenter| {
        let machine = deployment.agent(datacenter);
        register(deployment, machine, "log", "passing", json!({"ID": "log"}));
        let socket = machine.within(|| std::net::UdpSocket::bind((machine.address, PORT)));
        socket.unwrap()
    });
    fail_over(deployment, "log", &["dc2", "dc3"]);
    let name = "log.service.consul";
    let address = wait(name, TEST_TIMEOUT, || virtual_address(caller, name));
    for _ in 0..5 {
        assert!(request(caller, address).is_err());
    }
    assert_eq!(caller.resolve(name), Ok(address));

    sockets[0].set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let (_, from) = sockets[0].recv_from(&mut [0; 16]).unwrap();
            sockets[0].send_to(b"dc2", from).unwrap();
        });
        let client = udp_socket(caller);
        until("dc2", || ask_by_udp(&client, address));
    });
}

fn a_dead_service_with_both_protocols_is_left(deployment: &Deployment) {
    let caller = deployment.agent("dc1");
    for datacenter in ["dc2", "dc3"] {
        let machine = deployment.server(datacenter);
        machine.listen_at("dns", PORT);
        register(deployment, machine, "dns", "passing", json!({"ID": "dns"}));
    }
    fail_over(deployment, "dns", &["dc2", "dc3"]);
    until("dc2-server-1", || caller.connect("dns.service.consul"));
    deployment.server("dc2").stop_listening("dns");
    until("dc3-server-1", || caller.connect("dns.service.consul"));
}

fn health_calls_no_blocked_name_served(deployment: &Deployment) {
    let caller = deployment.agent("dc1");
    let names = ["one", "two", "three"];
    for (name, port) in names.into_iter().zip(7001..) {
        for (datacenter, status, port) in [("dc1", "critical", 0), ("dc3", "passing", port)] {
            let fields = json!({"ID": name, "Port": port});
            register(
                deployment,
                deployment.agent(datacenter),
                name,
                status,
                fields,
            );
        }
        fail_over(deployment, name, &["dc3"]);
        let name = format!("{name}.service.consul");
        let address = wait(&name, TEST_TIMEOUT, || virtual_address(caller, &name));
        drop(caller.within(|| TcpStream::connect(address)));
        assert!(request(caller, address).is_err());
    }
    let server = deployment.server("dc1");
    wait("three qualified rows", TEST_TIMEOUT, || {
        let verdict = cli(deployment, server, "health -datacenter dc1");
        let is_right = verdict.matches("dc3 could serve it, but").count() == names.len();
        is_right.then_some(()).ok_or(verdict)
    });
}

#[test]
#[ignore = "needs root"]
fn only_a_failed_trial_moves_lookups() {
    let deployment = &start_with("evidence", |machine| {
        machine.write_config("rack.json", &json!({"node_meta": {"rack": machine.name}}));
    });
    one_dead_instance_fails_no_request_and_undoes_no_drain(deployment);
    a_row_without_a_substitute_is_left_out_while_it_refuses(deployment);
    a_tcp_connection_does_not_eject_a_udp_service(deployment);
    a_dead_service_with_both_protocols_is_left(deployment);
    health_calls_no_blocked_name_served(deployment);
}

/// dc2 and dc3 have the same private addresses, and here dc2 exports nothing with `connect`.
#[test]
#[ignore = "needs root"]
fn a_plain_name_never_leads_to_an_unrelated_local_machine() {
    let deployment = &start_with("overlap", |_| {});
    let [server, here] = ["dc2", "dc3"].map(|datacenter| deployment.server(datacenter));
    server.write_config("exports.json", &json!({}));
    server.run(&["reload"]);
    let (caller, there) = (deployment.agent("dc3"), deployment.agent("dc2"));
    assert_eq!(caller.address, there.address);
    register(deployment, here, "db", "passing", json!({"ID": "db"}));
    register(deployment, there, "db", "passing", json!({"ID": "db"}));
    fail_over(deployment, "db", &["dc2"]);
    let addresses = |name: &str| {
        let reply = caller.dig(name, RecordType::A)?;
        let all = reply.answers.iter().filter_map(|it| it.ip_addr());
        Ok(Vec::from_iter(all.map(|it| it.to_string())).join(" "))
    };

    let finding = format!(
        "db cannot fail over from dc3 to dc2: its address {}",
        there.address
    );
    await_text(deployment, here, "health -datacenter dc3", &finding);
    deployment
        .server("dc1")
        .run(&["federation", "drain", "-service", "db", "dc3"]);
    await_text(
        deployment,
        caller,
        "resolve db",
        "belongs to a machine of this datacenter",
    );
    assert_eq!(addresses("db.service.consul"), Ok(here.address.to_string()));

    set_status(deployment, here, "db", "fail");
    until("", || addresses("db.service.consul"));
    until("", || {
        rows(&caller.get("/v1/health/service/db?passing", ""))
    });
    until(there.address.to_string(), || {
        addresses("db.service.dc2.consul")
    });

    let apart = Ipv4Addr::new(10, 99, 0, 1);
    register(
        deployment,
        there,
        "db",
        "passing",
        json!({"ID": "apart", "Address": apart}),
    );
    until(apart.to_string(), || addresses("db.service.consul"));
    until("apart", || {
        rows(&caller.get("/v1/health/service/db?passing", ""))
    });
    await_text(
        deployment,
        caller,
        "resolve db",
        "A route to dc2 is assumed",
    );

    // The first lookup of a service that is only redirected waits for its local registrations.
    for machine in [caller, there] {
        register(
            deployment,
            machine,
            "mail",
            "passing",
            json!({"ID": "mail"}),
        );
    }
    let redirect = json!({"Service": "mail", "Datacenter": "dc2"});
    write_resolver(deployment, json!({"Name": "post", "Redirect": redirect}));
    until("mail", || {
        rows(&here.get("/v1/health/service/mail?dc=dc2", ""))
    });
    until(true, || {
        let local = here.get("/v1/catalog/service/mail", "").text();
        let rule = here.get("/v1/config/service-resolver/post", "");
        Ok(local.contains("mail") && rule.code == 200)
    });
    let first = wait("the rule", TEST_TIMEOUT, || {
        let reply = here.dig("post.service.consul", RecordType::A)?;
        let is_known = reply.code != ResponseCode::NXDomain;
        is_known.then_some(reply).ok_or_else(String::new)
    });
    assert_eq!(first.answers.len(), 1, "{first:?}");

    // A waiting query loses a row when a machine with that address joins.
    let path = "/v1/health/service/db?passing";
    caller.terminate();
    let mut index = wait("both rows", TEST_TIMEOUT, || {
        let answer = here.get(path, "");
        let ids = rows(&answer)?;
        ids.contains("db").then(|| answer.index()).ok_or(ids)
    });
    std::thread::scope(|scope| {
        scope.spawn(|| caller.start());
        wait("the shorter list", TEST_TIMEOUT, || {
            let answer = here.get(&format!("{path}&index={index}&wait=10m"), "");
            let ids = rows(&answer)?;
            index = answer.index();
            (ids == "apart").then_some(()).ok_or(ids)
        });
    });
}

#[test]
#[ignore = "needs root"]
fn a_fallback_without_servers_accepts_connections_until_its_gateway_restarts() {
    let mut deployment = start_with("serverless", |_| {});
    let [a, b, c, _] = deployment.server("dc2").address.octets();
    deployment.add_machine("dc2-gateway", "dc2", Ipv4Addr::new(a, b, c, 77));
    let gateway = deployment.machine("dc2-gateway");
    deployment.join_gateway(gateway, &Options::default());
    let (caller, server) = (deployment.agent("dc1"), deployment.server("dc2"));
    server.terminate();
    server.edit_config("server.json", |config| {
        config.as_object_mut().unwrap().remove("gateway");
    });
    server.start();

    let name = "web.service.dc2.consul";
    until("dc2-agent", || caller.connect(name));
    let address = caller.resolve(name).unwrap();
    server.kill();
    wait("the outage", TEST_TIMEOUT, || {
        let answer = request(caller, address);
        let log = deployment.agent("dc2").log();
        answer.and(log.contains("last known exports").then_some(()).ok_or(log))
    });
    for _ in 0..20 {
        assert_eq!(request(caller, address).as_deref(), Ok("dc2-agent"));
    }

    gateway.kill();
    gateway.start();
    assert!(request(caller, address).is_err());
    server.start();
    until("dc2-agent", || request(caller, address));
}

#[test]
#[ignore = "needs root"]
fn gateways_without_servers_stand_in_for_one_that_dies_or_restarts() {
    let mut deployment = start_with("two-serverless", |_| {});
    let [a, b, c, _] = deployment.server("dc2").address.octets();
    let names = ["dc2-gateway-1", "dc2-gateway-2"];
    for (name, last) in names.into_iter().zip(77..) {
        deployment.add_machine(name, "dc2", Ipv4Addr::new(a, b, c, last));
    }
    let [first, second] = names.map(|name| deployment.machine(name));
    deployment.join_gateway(first, &Options::default());
    let (caller, server) = (deployment.agent("dc1"), deployment.server("dc2"));
    server.terminate();
    server.edit_config("server.json", |config| {
        config.as_object_mut().unwrap().remove("gateway");
    });
    server.start();
    let name = "web.service.dc2.consul";
    until("dc2-agent", || caller.connect(name));
    let address = caller.resolve(name).unwrap();

    // Only the instance's agent has served the service, and not this gateway.
    deployment.join_gateway(second, &Options::default());
    first.kill();
    run(
        &deployment,
        deployment.agent("dc2"),
        "other",
        json!({"ID": "other"}),
    );
    until("dc2-agent", || caller.connect("other.service.dc2.consul"));
    server.kill();
    until("dc2-agent", || request(caller, address));

    // The callers may choose the gateway that has forgotten everything.
    first.start();
    for news in ["link established", "member alive member=dc2-gateway-2"] {
        wait_for_log(news, || {
            let log = first.log();
            log.rsplit("starting").next().unwrap().to_owned()
        });
    }
    for _ in 0..20 {
        assert_eq!(request(caller, address).as_deref(), Ok("dc2-agent"));
    }
}

#[test]
#[ignore = "needs root"]
fn an_agent_that_keeps_its_address_takes_connections_when_its_route_has_another_source() {
    let deployment = &start_with("other-source", |_| {});
    let (caller, host) = (deployment.agent("dc1"), deployment.agent("dc2"));
    // Only its own agent can reach this instance.
    let _running = Responder::start(host, Ipv4Addr::LOCALHOST, "local");
    let fields = json!({"ID": "local", "Address": "127.0.0.1"});
    register(deployment, host, "local", "passing", fields);
    wait_for_log("so the node keeps it", || host.log());

    host.terminate();
    let (space, server) = (host.space.as_ref().unwrap(), deployment.server("dc2"));
    let [a, b, c, _] = host.address.octets();
    let other = Ipv4Addr::new(a, b, c, 77);
    space.ip(&format!("addr add {other}/32 dev eth0"));
    space.ip(&format!(
        "route add {} dev eth0 src {other}",
        server.address
    ));
    host.start();
    until("local", || {
        ask_by_tcp(caller, virtual_address(caller, "local.service.dc2.consul")?)
    });
}
