//! Runs the same scenarios directly and through the gateways, and requires the same bytes and
//! endings. Also covers instances that refuse or die.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use causeway_testkit::deployment::{Machine, printed};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use serde_json::json;
use socket2::SockRef;

use super::{
    ATTEMPT_TIMEOUT, PORT, Responder, ask_by_tcp, ask_by_udp, await_instance, register, set_status,
    udp_socket, write_resolver,
};
use crate::manual::virtual_address;

/// The bytes that one side has read, and the error that followed them.
type Seen = (Vec<u8>, Option<ErrorKind>);
type Side = fn(TcpStream) -> Seen;

fn read_all(mut socket: &TcpStream) -> Seen {
    let mut bytes = Vec::new();
    let ending = socket.read_to_end(&mut bytes).err();
    (bytes, ending.map(|error| error.kind()))
}

fn pattern(len: usize) -> Vec<u8> {
    (0..len).map(|n| (n % 251) as u8).collect()
}

fn send_then_read(mut socket: TcpStream) -> Seen {
    socket.write_all(&pattern(600_000)).unwrap();
    socket.shutdown(Shutdown::Write).unwrap();
    read_all(&socket)
}

fn read_then_send(mut socket: TcpStream) -> Seen {
    let seen = read_all(&socket);
    socket.write_all(&pattern(300_000)).unwrap();
    seen
}

fn request(mut socket: TcpStream) -> Seen {
    socket.write_all(b"a request").unwrap();
    read_all(&socket)
}

/// Closing with unread input resets the connection.
fn refuse_unread(mut socket: TcpStream) -> Seen {
    socket.peek(&mut [0]).unwrap();
    socket.write_all(b"too many connections").unwrap();
    Seen::default()
}

fn write_then_abort(mut socket: TcpStream) -> Seen {
    socket.read_exact(&mut [0; 9]).unwrap();
    socket.write_all(&pattern(8000)).unwrap();
    SockRef::from(&socket)
        .set_linger(Some(Duration::ZERO))
        .unwrap();
    Seen::default()
}

/// Name, caller and service.
const SCENARIOS: [(&str, Side, Side); 6] = [
    (
        "the caller closes its half first",
        send_then_read,
        read_then_send,
    ),
    (
        "the service closes its half first",
        read_then_send,
        send_then_read,
    ),
    (
        "the service refuses without reading",
        request,
        refuse_unread,
    ),
    ("the caller leaves without reading", refuse_unread, request),
    ("the service aborts", request, write_then_abort),
    ("the caller aborts", write_then_abort, request),
];

fn run(
    listener: &TcpListener,
    machine: &Machine,
    address: SocketAddr,
    caller: Side,
    service: Side,
) -> (Seen, Seen) {
    let prepare = |socket: TcpStream| {
        socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        socket.set_nodelay(true).unwrap();
        socket
    };
    let calling = prepare(machine.within(|| TcpStream::connect(address)).unwrap());
    std::thread::scope(|scope| {
        let served = scope.spawn(|| service(prepare(listener.accept().unwrap().0)));
        (caller(calling), served.join().unwrap())
    })
}

/// The numbers of the datagrams of a burst that arrive, in each direction.
fn burst(service: &UdpSocket, machine: &Machine, address: SocketAddr) -> [Vec<u8>; 2] {
    const COUNT: u8 = 150;
    let receive = |socket: &UdpSocket| {
        let mut datagram = [0];
        let one = |_| {
            socket
                .recv_from(&mut datagram)
                .ok()
                .map(|(_, from)| (datagram[0], from))
        };
        (0..COUNT)
            .map_while(one)
            .unzip::<_, _, Vec<u8>, Vec<SocketAddr>>()
    };
    let send = |socket: &UdpSocket, to| {
        (0..COUNT).for_each(|n| assert_eq!(socket.send_to(&[n], to).unwrap(), 1))
    };

    let caller = udp_socket(machine);
    caller.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    send(&caller, address);
    let (there, from) = receive(service);
    send(service, from[0]);
    [there, receive(&caller).0]
}

#[test]
#[ignore = "needs root"]
fn connections_behave_like_the_network() {
    let deployment = super::start("sockets");
    let (caller, host) = (deployment.agent("dc3"), deployment.agent("dc2"));

    // Only the agent beside it can reach this address, and it has not registered with the gateway
    // for this service yet.
    let direct = SocketAddr::from(([127, 0, 0, 10], PORT));
    let (listener, datagrams) = host.within(|| {
        (
            TcpListener::bind(direct).unwrap(),
            UdpSocket::bind(direct).unwrap(),
        )
    });
    SockRef::from(&listener)
        .set_read_timeout(Some(TEST_TIMEOUT))
        .unwrap();
    datagrams.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    register(
        &deployment,
        host,
        "echo",
        "passing",
        json!({"ID": "echo", "Address": direct.ip()}),
    );
    let tunnelled = wait("the address", TEST_TIMEOUT, || {
        caller.resolve("echo.service.dc2.consul")
    });

    for (name, calling, serving) in SCENARIOS {
        let expected = run(&listener, host, direct, calling, serving);
        for _ in 0..10 {
            let found = run(&listener, caller, tunnelled, calling, serving);
            let summary = |(a, b): &(Seen, Seen)| (a.0.len(), a.1, b.0.len(), b.1);
            assert!(
                found == expected,
                "{name}: {:?} instead of {:?}",
                summary(&found),
                summary(&expected)
            );
        }
    }
    assert_eq!(
        burst(&datagrams, caller, tunnelled),
        burst(&datagrams, host, direct)
    );

    // Two instances on different nodes. Their checks notice nothing.
    let machines = [host, deployment.server("dc2")];
    let mut responders =
        machines.map(|machine| Some(Responder::start(machine, machine.address, &machine.name)));
    for machine in machines {
        register(&deployment, machine, "log", "passing", json!({"ID": "log"}));
    }
    let address =
        machines.map(|machine| await_instance(caller, "log.service.dc2.consul", &machine.name))[0];
    for dead in 0..2 {
        responders[dead] = None;
        for _ in 0..20 {
            assert_eq!(
                ask_by_tcp(caller, address).as_ref(),
                Ok(&machines[1 - dead].name)
            );
        }
        responders[dead] = Some(Responder::start(
            machines[dead],
            machines[dead].address,
            &machines[dead].name,
        ));
    }

    // A UDP session leaves an instance that is no longer healthy.
    let socket = udp_socket(caller);
    let first = wait("an answer", TEST_TIMEOUT, || ask_by_udp(&socket, address));
    set_status(&deployment, deployment.machine(&first), "log", "fail");
    wait("the other instance", TEST_TIMEOUT, || {
        match ask_by_udp(&socket, address)? {
            name if name == first => Err(name),
            _ => Ok(()),
        }
    });

    // A port is named only once it accepts connections.
    for port in 6000..6005 {
        let _listener = host
            .within(|| TcpListener::bind((Ipv4Addr::LOCALHOST, port)))
            .unwrap();
        let service =
            json!({"ID": port.to_string(), "Name": "log", "Address": "127.0.0.1", "Port": port});
        host.put(
            "/v1/agent/service/register",
            &deployment.token("dc2"),
            &service.to_string(),
        )
        .ok()
        .unwrap();
        wait("the port", TEST_TIMEOUT, || {
            let ports = caller
                .dig("log.service.dc2.consul", hickory_proto::rr::RecordType::SRV)?
                .ports();
            if ports.contains(&port) {
                Ok(())
            } else {
                Err(format!("{ports:?}"))
            }
        });
        caller
            .within(|| TcpStream::connect((address.ip(), port)))
            .unwrap();
    }
}

#[test]
#[ignore = "needs root"]
fn a_udp_service_on_any_address_answers() {
    let deployment = &super::start("udp-any");
    let (caller, host) = (deployment.agent("dc1"), deployment.agent("dc2"));
    // The host's agent has the port at a virtual address, until a local service registers it.
    let elsewhere = deployment.server("dc1");
    register(
        deployment,
        elsewhere,
        "other",
        "passing",
        json!({"ID": "other"}),
    );
    wait("a virtual address", TEST_TIMEOUT, || {
        virtual_address(host, "other.service.dc1.consul")
    });
    let bind = || host.within(|| UdpSocket::bind(("0.0.0.0", PORT)));
    assert!(bind().is_err());
    register(deployment, host, "echo", "passing", json!({"ID": "echo"}));
    let service = wait("the port", TEST_TIMEOUT, || {
        bind().map_err(|error| error.to_string())
    });
    service.set_read_timeout(Some(ATTEMPT_TIMEOUT)).unwrap();
    let (stranger, program) = (udp_socket(host), udp_socket(caller));

    let mut buffer = [0; 16];
    let size = wait("a response", TEST_TIMEOUT, || {
        let address = virtual_address(caller, "echo.service.dc2.consul")?;
        program.send_to(b"ping", address).unwrap();
        let (_, from) = service.recv_from(&mut buffer).map_err(|e| e.to_string())?;
        stranger.send_to(b"of another port", from).unwrap();
        service.send_to(b"pong", from).unwrap();
        program.recv(&mut buffer).map_err(|e| e.to_string())
    });
    assert_eq!(&buffer[..size], b"pong");
}

#[test]
#[ignore = "needs root"]
fn a_local_udp_service_fails_over_or_health_names_its_port() {
    let deployment = &super::start("udp-local");
    let (caller, there) = (deployment.agent("dc1"), deployment.agent("dc2"));
    caller.run(&["reach", "enable"]);
    let _remote = Responder::start(there, there.address, "dc2");
    for machine in [there, caller] {
        register(deployment, machine, "log", "passing", json!({"ID": "log"}));
    }
    let listen = |address: Ipv4Addr| {
        wait("the port", TEST_TIMEOUT, || {
            let bound = caller.within(|| UdpSocket::bind((address, PORT)));
            bound.map_err(|error| error.to_string())
        })
    };
    let local = listen(Ipv4Addr::UNSPECIFIED);
    let failover = json!({"*": {"Datacenters": ["dc2"]}});
    write_resolver(deployment, json!({"Name": "log", "Failover": failover}));
    let finding = format!("dc1-agent cannot offer port {PORT}");
    let await_text = |part: &str, is_expected: bool| {
        wait(part, TEST_TIMEOUT, || {
            caller.resolve("log.service.consul")?;
            let text = printed(&deployment.server("dc1").cli(&["health"]));
            let is_right = text.contains(part) == is_expected;
            is_right.then_some(()).ok_or(text)
        });
    };
    await_text(&finding, true);
    set_status(deployment, caller, "log", "fail");
    await_text("dc2 could serve it, but not every machine", true);
    set_status(deployment, caller, "log", "pass");

    drop(local);
    let local = listen(caller.address);
    await_text(&finding, false);
    drop(local);
    set_status(deployment, caller, "log", "fail");
    let program = udp_socket(caller);
    let answer = wait("a response", TEST_TIMEOUT, || {
        ask_by_udp(&program, virtual_address(caller, "log.service.consul")?)
    });
    assert_eq!(answer, "dc2");
}
