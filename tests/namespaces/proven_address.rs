//! Hosts with more than one address and no `advertise_addr`. Interfaces, routes and members come and go,
//! and a node must stay where its datacenter reaches it.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use causeway_testkit::harness::{Dir, Federation, TEST_TIMEOUT, poll_delay, wait, wait_for_log};
use causeway_testkit::lab::{self, Space, cable};
use serde_json::{Value, json};

use crate::roaming::{Machine, SERVER, machine};

/// The time for which a node is watched after a harmless event. It reviews its address twice meanwhile.
const OBSERVATION: Duration = Duration::from_secs(5);

fn server() -> Value {
    json!({"server": true, "bootstrap_expect": 1})
}

fn client() -> Value {
    json!({"retry_join": [SERVER], "retry_interval": "1s"})
}

/// A machine at 10.9.N.2 that reaches all others by its default route.
fn routed(n: usize, router: &Space) -> Space {
    let space = machine(n, router);
    space.ip("route del 10.9.0.0/16");
    space.ip(&format!("route add default via 10.9.{n}.1"));
    space
}

/// Gives a machine a further interface at 10.9.N.2, which leads to the router.
fn connect(space: &Space, interface: &str, n: usize, router: &Space) {
    let [own, far] = [2, 1].map(|last| format!("10.9.{n}.{last}/24"));
    cable(space, interface, &own, router, &format!("to{n}"), &far);
}

/// Gives a machine an interface that leads nowhere.
fn add_interface(space: &Space, name: &str, address: &str) {
    space.ip(&format!("link add {name} type veth peer name {name}-p"));
    space.ip(&format!("addr add {address} dev {name}"));
    space.ip(&format!("link set {name} up"));
    space.ip(&format!("link set {name}-p up"));
}

impl Machine {
    /// A text in this node's own entry among the members.
    fn own(&self, pointer: &str) -> String {
        let own = wait("the agent to answer", TEST_TIMEOUT, || {
            self.get("/v1/agent/self")
        });
        let text = own["Member"].pointer(pointer).and_then(Value::as_str);
        text.unwrap_or_default().to_owned()
    }

    fn shows(&self, pointer: &str, expected: &str) {
        wait(&format!("{pointer} to be {expected}"), TEST_TIMEOUT, || {
            let found = self.own(pointer);
            (found == expected).then_some(()).ok_or(found)
        });
    }

    #[track_caller]
    fn stays_at(&self, address: &str) {
        let since = Instant::now();
        while since.elapsed() < OBSERVATION {
            assert_eq!(self.own("/Addr"), address);
            poll_delay();
        }
    }

    fn proves(&self, address: &str) {
        wait(&format!("{address} to be proven"), TEST_TIMEOUT, || {
            let file = self.node.dir.join("data/proven-addresses");
            let text = std::fs::read_to_string(file).unwrap_or_default();
            text.contains(address).then_some(()).ok_or(text)
        });
    }

    fn restart(&mut self) {
        self.node.kill();
        self.space.within(|| self.node.start());
    }
}

/// A server, and a client whose address 10.9.2.2 is proven.
fn datacenter(dir: &Dir, router: &Space) -> (Machine, Machine) {
    let server = Machine::start("server", dir, routed(1, router), &server());
    let agent = Machine::start("box", dir, routed(2, router), &client());
    agent.register("web");
    server.resolves("web", &["10.9.2.2"]);
    agent.proves("10.9.2.2");
    (server, agent)
}

#[test]
#[ignore = "needs root"]
fn a_second_network_moves_nothing_until_an_operator_asks() {
    lab::require();
    let (dir, router) = (Dir::new("second-network"), Space::router("switch"));
    let (server, mut agent) = datacenter(&dir, &router);
    connect(&agent.space, "backup", 7, &router);
    agent.space.ip("route add 10.9.1.0/24 via 10.9.7.1");
    agent.stays_at("10.9.2.2");
    agent.restart();
    assert_eq!(agent.own("/Addr"), "10.9.2.2");
    server.resolves("web", &["10.9.2.2"]);

    // The node does not go back when the key is removed again.
    for address in ["10.9.7.2", ""] {
        let edit = |config: &mut Value| config["advertise_addr"] = json!(address);
        agent.node.edit_config(edit);
        agent.restart();
        assert_eq!(agent.own("/Addr"), "10.9.7.2");
    }
}

#[test]
#[ignore = "needs root"]
fn a_node_leaves_an_address_while_a_second_network_breaks_its_connections() {
    lab::require();
    let (dir, router) = (Dir::new("one-way"), Space::router("switch"));
    let (server, agent) = datacenter(&dir, &router);
    // Gossip still arrives, and only TCP shows the fault.
    router.nft(
        r#"table ip check {
            chain sources {
                type filter hook forward priority 0;
                iifname "to7" ip saddr != 10.9.7.2 ip protocol tcp drop;
            }
        }"#,
    );
    connect(&agent.space, "backup", 7, &router);
    agent.space.ip("route add 10.9.1.0/24 via 10.9.7.1");
    server.resolves("web", &["10.9.7.2"]);

    router.nft("delete table ip check");
    server.resolves("web", &["10.9.2.2"]);
}

#[test]
#[ignore = "needs root"]
fn a_route_over_a_vpn_moves_nothing() {
    lab::require();
    let (dir, router) = (Dir::new("vpn-route"), Space::router("switch"));
    let (server, agent) = datacenter(&dir, &router);
    add_interface(&agent.space, "tailscale0", "100.101.0.5/32");
    agent.space.ip("route add 10.9.1.0/24 dev tailscale0");
    agent.stays_at("10.9.2.2");
    agent.space.ip("route del 10.9.1.0/24");
    server.resolves("web", &["10.9.2.2"]);
}

#[test]
#[ignore = "needs root"]
fn a_node_returns_to_its_address_from_a_network_that_stood_in() {
    lab::require();
    let (dir, router) = (Dir::new("stand-in"), Space::router("switch"));
    let (server, mut agent) = datacenter(&dir, &router);
    connect(&agent.space, "backup", 7, &router);
    agent.space.ip("route add default via 10.9.7.1 metric 9");
    agent.space.ip("addr del 10.9.2.2/24 dev lan");
    server.resolves("web", &["10.9.7.2"]);
    agent.proves("10.9.7.2");
    agent.restart();
    agent.space.ip("addr add 10.9.2.2/24 dev lan");
    server.resolves("web", &["10.9.2.2"]);
}

#[test]
#[ignore = "needs root"]
fn clients_move_no_server_to_a_bridge_or_a_vpn() {
    lab::require();
    let (dir, router) = (Dir::new("container"), Space::router("switch"));
    let server = Machine::start("server", &dir, routed(1, &router), &server());
    let _clients = [("docker0", "172.17.0"), ("wg0", "10.8.0")].map(|(interface, network)| {
        let space = Space::new(interface);
        let [own, far] = [2, 1].map(|last| format!("{network}.{last}/24"));
        cable(&space, "eth0", &own, &server.space, interface, &far);
        space.ip(&format!("route add default via {network}.1"));
        let client = Machine::start(interface, &dir, space, &client());
        server.finds(interface, &format!("{network}.2"));
        client
    });
    server.stays_at(SERVER);

    let agent = Machine::start("box", &dir, routed(2, &router), &client());
    agent.register("web");
    server.resolves("web", &["10.9.2.2"]);
    server.proves(SERVER);
}

#[test]
#[ignore = "needs root"]
fn a_server_moves_to_a_vpn_if_its_clients_reach_nothing_else() {
    lab::require();
    let (dir, router) = (Dir::new("only-vpn"), Space::router("switch"));
    let (hub, branch) = (routed(1, &router), Space::new("branch"));
    cable(&branch, "wg0", "10.8.0.2/24", &hub, "wg0", "10.8.0.1/24");
    let server = Machine::start("server", &dir, hub, &server());
    let agent = Machine::start("box", &dir, branch, &json!({"retry_join": ["10.8.0.1"]}));
    agent.register("web");
    server.resolves("web", &["10.8.0.2"]);
    server.proves("10.8.0.1");
}

#[test]
#[ignore = "needs root"]
fn a_gateway_announces_its_configuration_or_the_current_address() {
    const ANNOUNCED: &str = "/Tags/gw_wan";
    lab::require();
    let mut federation = Federation::prepare("announced", 2, 1);
    let listed = format!("{SERVER}:443");
    federation.one_process_each(|_| json!({"listen": "0.0.0.0:443", "advertise": [listed]}));
    federation.configure(|_| json!({"bind_addr": "0.0.0.0"}));
    let router = Space::router("switch");
    let (mut node, space) = (federation.nodes.remove(0), routed(1, &router));
    add_interface(&space, "docker0", "172.17.0.1/16");
    space.within(|| node.start());
    let mut hub = Machine { node, space };

    // The network restarts, and the agent too.
    hub.space.ip("addr del 10.9.1.2/24 dev lan");
    hub.stays_at(SERVER);
    hub.restart();
    assert_eq!(hub.own("/Addr"), SERVER);
    assert_eq!(hub.own(ANNOUNCED), listed);

    // Another network stands in.
    connect(&hub.space, "backup", 7, &router);
    hub.shows("/Addr", "10.9.7.2");
    assert_eq!(hub.own(ANNOUNCED), listed);

    // A start would choose this further network, but the node that runs does not.
    connect(&hub.space, "third", 8, &router);
    hub.space.ip("route add default via 10.9.8.1");
    hub.node
        .edit_config(|config| config["gateway"]["advertise"] = json!([]));
    let reloaded = hub.space.within(|| hub.node.put("/v1/agent/reload", ""));
    reloaded.ok().unwrap();
    hub.shows(ANNOUNCED, "10.9.7.2:443");

    hub.space.ip("addr add 10.9.1.2/24 dev lan");
    hub.shows("/Addr", SERVER);
    hub.shows(ANNOUNCED, &listed);
}

#[test]
#[ignore = "needs root"]
fn a_lone_server_prefers_its_public_address_to_bridges_and_vpns() {
    lab::require();
    let (dir, space) = (Dir::new("public"), Space::new("public"));
    add_interface(&space, "wan", "203.0.1.2/24");
    space.ip("route add default via 203.0.1.1");
    for (n, name) in ["nomad", "incusbr0", "tunl1", "wg0"].iter().enumerate() {
        add_interface(&space, name, &format!("10.8.{n}.1/24"));
    }
    let server = Machine::start("server", &dir, space, &server());
    assert_eq!(server.own("/Addr"), "203.0.1.2");
}

#[test]
#[ignore = "needs root"]
fn the_shared_address_of_a_service_is_not_the_nodes_own() {
    lab::require();
    let (dir, router) = (Dir::new("shared"), Space::router("switch"));
    let space = routed(2, &router);
    add_interface(&space, "kube-ipvs0", "10.96.0.7/32");
    space.ip("link set kube-ipvs0 down");
    let agent = Machine::start("box", &dir, space, &json!({"retry_join": ["10.96.0.7"]}));
    assert_eq!(agent.own("/Addr"), "10.9.2.2");
}

#[test]
#[ignore = "needs root"]
fn a_stable_ipv6_address_is_preferred_to_a_temporary_one() {
    lab::require();
    let (dir, space) = (Dir::new("temporary"), Space::new("temporary"));
    for (key, value) in [
        ("all/disable_ipv6", "0"),
        ("default/accept_dad", "0"),
        ("default/use_tempaddr", "2"),
    ] {
        let set = || std::fs::write(format!("/proc/sys/net/ipv6/conf/{key}"), value);
        space.within(set).unwrap();
    }
    add_interface(&space, "lan", "fd00:9::2/64 mngtmpaddr");
    space.ip("route add default via fd00:9::1");
    wait(
        "the host to send from a temporary address",
        TEST_TIMEOUT,
        || {
            let source = space.within(|| {
                let socket = UdpSocket::bind("[::]:0")?;
                socket.connect("[fd00:9::7]:9")?;
                socket.local_addr()
            });
            let source = source.map_err(|error| error.to_string())?.ip().to_string();
            let is_temporary = source.starts_with("fd00:9:") && source != "fd00:9::2";
            is_temporary.then_some(()).ok_or(source)
        },
    );
    let agent = Machine::start("box", &dir, space, &json!({"retry_join": ["fd00:9::7"]}));
    assert_eq!(agent.own("/Addr"), "fd00:9::2");
}

#[test]
#[ignore = "needs root"]
fn health_names_an_address_behind_a_nat_until_the_real_network_comes() {
    lab::require();
    let (dir, router) = (Dir::new("unreached"), Space::router("switch"));
    let server = Machine::start("server", &dir, machine(1, &router), &server());
    let space = Space::new("late");
    cable(&space, "nat", "10.0.2.15/24", &router, "nat", "10.0.2.2/24");
    space.ip("route add default via 10.0.2.2");
    router.nft(
        "table ip nat {
            chain out { type nat hook postrouting priority 100; ip saddr 10.0.2.15 masquerade; }
        }",
    );
    let agent = Machine::start("box", &dir, space, &client());
    agent.register("web");
    server.finds("box", "10.0.2.15");
    let reports = |expected: bool| {
        wait("health to judge the address", TEST_TIMEOUT, || {
            let (code, text) = server.space.within(|| server.node.cli(&["health"]));
            let is_reported = text.contains("the members do not reach box at 10.0.2.15");
            let is_right = is_reported == expected && (code == Some(0)) != expected;
            is_right.then_some(()).ok_or(text)
        });
    };
    reports(true);

    // The join through the NAT has proven nothing.
    connect(&agent.space, "lan", 2, &router);
    agent.space.ip("route add 10.9.0.0/16 via 10.9.2.1");
    server.resolves("web", &["10.9.2.2"]);
    wait_for_log("so the node keeps it", || agent.node.log());
    reports(false);
}
