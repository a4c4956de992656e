//! A name never leads to the wrong machine, and the tunnel leaves the rest of its host alone.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};

use causeway_testkit::deployment::{Machine, printed};
use causeway_testkit::harness::{TEST_TIMEOUT, free_ports, wait};
use causeway_testkit::lab::{Space, cable};
use hickory_proto::op::{Edns, Message, Query, ResponseCode};
use hickory_proto::rr::rdata::opt::{ClientSubnet, EdnsCode, EdnsOption};
use hickory_proto::rr::{RData, RecordType};
use serde_json::json;

use super::{PORT, Responder, ask_by_tcp, await_instance, register, udp_socket};

/// The address that a resolver on the machine gets for a client.
fn resolve_for(machine: &Machine, name: &str, client: Ipv4Addr) -> Ipv4Addr {
    let mut edns = Edns::new();
    edns.options_mut()
        .insert(EdnsOption::Subnet(ClientSubnet::new(client.into(), 32, 0)));
    let mut query = Message::query();
    query.add_query(Query::query(name.parse().unwrap(), RecordType::A));
    query.set_edns(edns);

    let socket = udp_socket(machine);
    socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    socket
        .send_to(&query.to_vec().unwrap(), machine.local(8600))
        .unwrap();
    let mut response = [0; 1500];
    let len = socket.recv(&mut response).unwrap();
    let response = Message::from_vec(&response[..len]).unwrap();
    let echo = ClientSubnet::new(client.into(), 32, 32);
    assert_eq!(
        response.edns.as_ref().unwrap().option(EdnsCode::Subnet),
        Some(&EdnsOption::Subnet(echo)),
        "the resolver would cache the answer for all its clients"
    );
    match &response.answers[0].data {
        RData::A(address) => address.0,
        other => panic!("{other:?}"),
    }
}

#[test]
#[ignore = "needs root"]
fn a_name_never_leads_to_the_wrong_machine() {
    let deployment = super::start("wrong-machine");
    // These two have the same private address.
    let (caller, host) = (deployment.agent("dc3"), deployment.agent("dc2"));
    let token = deployment.token("dc1");
    let name = "db.service.dc2.consul";
    let _service = Responder::start(host, host.address, "dc2");
    let _own = caller
        .within(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)))
        .unwrap();
    register(&deployment, host, "db", "passing", json!({"ID": "db"}));

    let code = wait("the service", TEST_TIMEOUT, || {
        match caller.dig(name, RecordType::A)?.code {
            ResponseCode::NXDomain => Err("not registered yet".to_owned()),
            code => Ok(code),
        }
    });
    assert_eq!(code, ResponseCode::ServFail, "the agent cannot listen");
    let doctor = printed(&caller.cli_as(&token, &["federation", "doctor"]));
    assert!(
        doctor.contains("cannot listen on") && doctor.contains("reach enable"),
        "{doctor}"
    );

    // The firewall rule cures that, and must not cut off a service in the network of the tunnel.
    let local = SocketAddr::from(([127, 78, 0, 101], 7000));
    let _local = caller.within(|| TcpListener::bind(local)).unwrap();
    let refused = caller.cli(&["reach", "enable"]);
    assert!(
        !refused.status.success() && printed(&refused).contains("-except 127.78.0.101"),
        "{}",
        printed(&refused)
    );
    caller.run(&["reach", "enable", "-except", "127.78.0.0/24"]);
    let address = await_instance(caller, name, "dc2");
    caller.within(|| TcpStream::connect(local)).unwrap();
    assert!(
        caller
            .within(|| TcpStream::connect((local.ip(), 7001)))
            .is_err(),
        "a stopped service looks alive"
    );

    // A name within an exception needs its own listener, which the local program is in the way of.
    caller.run(&[
        "reach",
        "enable",
        "-except",
        "127.78.0.0/24",
        "-except",
        &address.ip().to_string(),
    ]);
    caller.terminate();
    caller.start();
    wait("the reason", TEST_TIMEOUT, || {
        let text = printed(&caller.cli_as(&token, &["resolve", name]));
        assert!(!text.contains("leads through the gateways"), "{text}");
        if text.contains("cannot listen") {
            Ok(())
        } else {
            Err(text)
        }
    });
    caller.run(&["reach", "enable", "-except", "127.78.0.0/24"]);
    caller.terminate();
    caller.start();
    await_instance(caller, name, "dc2");

    // A resolver on this machine names the client that it asks for.
    assert_eq!(resolve_for(caller, name, Ipv4Addr::LOCALHOST), address.ip());
    assert_eq!(
        resolve_for(caller, name, Ipv4Addr::new(192, 0, 2, 7)),
        host.address
    );

    // After a restart during an outage, the agent has its saved exports, or does not answer.
    let never_real = || {
        let answers = caller.dig(name, RecordType::A)?.answers;
        assert!(
            !answers.contains(&RData::A(host.address.into())),
            "the real address was given"
        );
        if answers.is_empty() {
            Err("no address".to_owned())
        } else {
            Ok(())
        }
    };
    wait("the saved exports", TEST_TIMEOUT, || {
        caller.shell("find . -name remote-exports | grep .")
    });
    deployment.cut("dc2");
    caller.terminate();
    caller.start();
    wait("the saved address", TEST_TIMEOUT, never_real);

    caller.terminate();
    caller.shell("find . -name remote-exports -delete").unwrap();
    caller.start();
    for _ in 0..3 {
        assert!(never_real().is_err());
    }
    deployment.heal("dc2");
    wait("the virtual address", TEST_TIMEOUT, never_real);
    assert_eq!(ask_by_tcp(caller, address).unwrap(), "dc2");
}

#[test]
#[ignore = "needs root"]
fn the_tunnel_works_beside_containers_and_leaves_ports_to_other_programs() {
    let deployment = super::start("neighbours");
    let (caller, host) = (deployment.agent("dc1"), deployment.agent("dc2"));
    let space = host.space.as_ref().unwrap();
    let set = |key: &str, value: &str| {
        host.within(|| std::fs::write(format!("/proc/sys/net/ipv4/{key}"), value))
            .unwrap()
    };
    set("ip_nonlocal_bind", "1");

    // A container whose port is published as Docker does it.
    let container = Space::new("container");
    cable(
        space,
        "docker0",
        "172.17.0.1/24",
        &container,
        "eth0",
        "172.17.0.2/24",
    );
    container.ip("route add default via 172.17.0.1");
    space.nft(&format!(
        "table ip docker {{ chain output {{ type nat hook output priority -100; ip daddr {} tcp dport {PORT} dnat to 172.17.0.2:80; }}; }}",
        host.address
    ));
    let published = container
        .within(|| TcpListener::bind("172.17.0.2:80"))
        .unwrap();
    socket2::SockRef::from(&published)
        .set_read_timeout(Some(TEST_TIMEOUT))
        .unwrap();
    register(&deployment, host, "box", "passing", json!({"ID": "box"}));
    let address = wait("the address", TEST_TIMEOUT, || {
        caller.resolve("box.service.dc2.consul")
    });
    let _connection = caller.within(|| TcpStream::connect(address)).unwrap();
    published.accept().unwrap();

    // That setting must neither make another machine's address local, nor hide a secondary one.
    space.ip("addr add 172.17.0.9/24 dev docker0");
    deployment
        .server("dc2")
        .edit_config("exports.json", |config| {
            config["exports"]["networks"] = json!(["172.17.0.0/24", "127.0.0.0/8"])
        });
    deployment.server("dc2").run(&["reload"]);
    let far = container.within(|| TcpListener::bind(("172.17.0.2", PORT)));
    let floating = host.within(|| TcpListener::bind(("172.17.0.9", PORT)));
    for (name, listener, sees_caller) in [
        ("far", far.unwrap(), false),
        ("floating", floating.unwrap(), true),
    ] {
        let at = listener.local_addr().unwrap().ip();
        socket2::SockRef::from(&listener)
            .set_read_timeout(Some(super::ATTEMPT_TIMEOUT))
            .unwrap();
        register(
            &deployment,
            host,
            name,
            "passing",
            json!({"ID": name, "Address": at}),
        );
        let from = wait(name, TEST_TIMEOUT, || {
            let address = caller.resolve(&format!("{name}.service.dc2.consul"))?;
            let connect = || TcpStream::connect(address).and_then(|_open| listener.accept());
            caller
                .within(connect)
                .map(|(_, from)| from)
                .map_err(|error| error.to_string())
        });
        assert_eq!(from.ip().is_loopback(), sees_caller, "{name} saw {from}");
    }

    // Callers that close first leave the agent's sockets in TIME_WAIT.
    let listener = host
        .within(|| TcpListener::bind((Ipv4Addr::LOCALHOST, PORT)))
        .unwrap();
    socket2::SockRef::from(&listener)
        .set_read_timeout(Some(TEST_TIMEOUT))
        .unwrap();
    register(
        &deployment,
        host,
        "busy",
        "passing",
        json!({"ID": "busy", "Address": "localhost"}),
    );
    let address = wait("the address", TEST_TIMEOUT, || {
        caller.resolve("busy.service.dc2.consul")
    });
    // The connections need every port of the range, so no service may listen in it.
    let first = free_ports(40);
    let last = first + 39;
    set("ip_local_port_range", &format!("{first} {last}"));
    for _ in first..=last {
        drop(caller.within(|| TcpStream::connect(address)).unwrap());
        let (mut socket, from) = listener.accept().unwrap();
        assert_ne!(from.ip(), Ipv4Addr::LOCALHOST);
        std::io::copy(&mut socket, &mut std::io::sink()).unwrap();
    }
    host.within(|| TcpStream::connect(host.local(8500)))
        .expect("a port for another program");
}
