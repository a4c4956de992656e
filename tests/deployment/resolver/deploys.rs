//! An address keeps its meaning while the instances behind it differ, are replaced, or are cut off.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};

use causeway_testkit::deployment::{Deployment, Machine};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use serde_json::json;

use super::callers::until;
use super::{PORT, Responder, ask_by_tcp, register, set_status, write_resolver};

fn start(name: &str) -> Deployment {
    let deployment = super::start_with(name, |machine| {
        machine.write_config("wan.json", &json!({"translate_wan_addrs": true}));
    });
    let failover = json!({"*": {"Datacenters": ["dc2", "dc3"]}});
    write_resolver(&deployment, json!({"Name": "*", "Failover": failover}));
    deployment
}

/// The address of each row of a health list, by the ID of its instance.
fn addresses(caller: &Machine, query: &str) -> Result<BTreeMap<String, SocketAddr>, String> {
    let list = caller
        .get(&format!("/v1/health/service/{query}"), "")
        .json()?;
    let services = list.as_array().unwrap().iter().map(|row| &row["Service"]);
    let entry = |it: &serde_json::Value| {
        let address = format!("{}:{}", it["Address"].as_str()?, it["Port"]);
        Some((it["ID"].as_str()?.to_owned(), address.parse().ok()?))
    };
    Ok(services.filter_map(entry).collect())
}

fn await_rows(caller: &Machine, query: &str, count: usize) -> BTreeMap<String, SocketAddr> {
    wait(query, TEST_TIMEOUT, || {
        let rows = addresses(caller, query)?;
        let is_whole = rows.len() == count && rows.values().all(|it| it.ip().is_loopback());
        is_whole.then_some(rows.clone()).ok_or(format!("{rows:?}"))
    })
}

fn is_refused(caller: &Machine, address: SocketAddr) -> bool {
    let error = caller.within(|| TcpStream::connect(address)).err();
    error.is_some_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

#[track_caller]
fn assert_always_reaches(caller: &Machine, address: SocketAddr, expected: &str) {
    for _ in 0..20 {
        assert_eq!(ask_by_tcp(caller, address).as_deref(), Ok(expected));
    }
}

#[test]
#[ignore = "needs root"]
fn a_row_leads_to_an_instance_with_its_tags() {
    let deployment = start("rows");
    let caller = deployment.agent("dc1");
    let nodes = [
        ("a", deployment.server("dc2")),
        ("b", deployment.agent("dc2")),
    ];
    let _running = nodes.map(|(id, machine)| Responder::start(machine, machine.address, id));
    let set_tags = |tags: [&str; 2]| {
        for ((id, machine), tag) in nodes.into_iter().zip(tags) {
            register(
                &deployment,
                machine,
                "db",
                "passing",
                json!({"ID": id, "Tags": [tag]}),
            );
        }
    };

    set_tags(["any", "any"]);
    let alike = await_rows(caller, "db?passing", 2);
    assert_eq!(alike["a"], alike["b"]);
    // Monitoring keeps even those apart, and still reaches one that fails.
    let monitored = await_rows(caller, "db?dc=dc2", 2);
    set_status(&deployment, nodes[0].1, "a", "fail");
    await_rows(caller, "db?passing", 1);
    for id in ["a", "b"] {
        assert_always_reaches(caller, monitored[id], id);
    }

    set_status(&deployment, nodes[0].1, "a", "pass");
    set_tags(["primary", "replica"]);
    for tag in ["primary", "replica"] {
        await_rows(caller, &format!("db?passing&tag={tag}"), 1);
    }
    let rows = await_rows(caller, "db?passing", 2);
    for id in ["a", "b"] {
        assert_always_reaches(caller, rows[id], id);
    }

    // The old primary steps down first, so for a moment there is none.
    set_tags(["replica", "replica"]);
    until(true, || Ok(is_refused(caller, rows["a"])));
    // A program that has not seen the promotion yet still gets the primary.
    set_tags(["replica", "primary"]);
    until("b", || ask_by_tcp(caller, rows["a"]));
    assert_always_reaches(caller, rows["a"], "b");
}

#[test]
#[ignore = "needs root"]
fn a_watch_returns_when_a_row_gets_its_own_address() {
    let deployment = start("row-watch");
    let caller = deployment.agent("dc1");
    let set = |machine, tag: &str, port: u16| {
        let more = json!({"ID": tag, "Tags": [tag], "Port": port});
        register(&deployment, machine, "db", "passing", more);
    };
    set(deployment.server("dc2"), "primary", PORT);
    set(deployment.agent("dc2"), "replica", PORT);
    let own = await_rows(caller, "db?passing", 2)["primary"].ip();

    let squatter = caller.within(|| TcpListener::bind((own, PORT + 1)).unwrap());
    set(deployment.server("dc2"), "primary", PORT + 1);
    until(PORT + 1, || {
        Ok(await_rows(caller, "db?passing", 2)["primary"].port())
    });
    let before = caller.get("/v1/health/service/db?passing", "");
    assert_ne!(await_rows(caller, "db?passing", 2)["primary"].ip(), own);

    drop(squatter);
    let (index, seconds) = (before.index(), TEST_TIMEOUT.as_secs() / 2);
    let path = format!("/v1/health/service/db?passing&wait={seconds}s&index={index}");
    assert_ne!(caller.get(&path, "").index(), index);
    assert_eq!(await_rows(caller, "db?passing", 2)["primary"].ip(), own);
}

#[test]
#[ignore = "needs root"]
fn the_first_failover_of_a_stopped_local_service_gets_its_port_even_after_a_restart() {
    let deployment = start("shared-port");
    let (caller, owner) = (deployment.agent("dc1"), deployment.agent("dc2"));
    let [local, _remote] = [caller, owner].map(|machine| {
        register(&deployment, machine, "db", "passing", json!({}));
        Responder::start(machine, machine.address, &machine.datacenter)
    });
    wait("the saved port", TEST_TIMEOUT, || {
        caller.shell(&format!("grep -x {PORT} dc1/data/shared-ports"))
    });

    drop(local);
    set_status(&deployment, caller, "db", "fail");
    let ask = || ask_by_tcp(caller, caller.resolve("db.service.consul")?);
    until("dc2", ask);
    caller.kill();
    caller.start();
    until("dc2", ask);
}

#[test]
#[ignore = "needs root"]
fn a_withdrawn_port_leads_to_the_next_instance_and_a_connection_leaves_a_dead_site() {
    let deployment = start("deploys");
    let (caller, owner) = (deployment.agent("dc1"), deployment.agent("dc2"));
    let token = deployment.token("dc2");
    let _old = Responder::start(owner, owner.address, "old");
    register(&deployment, owner, "db", "passing", json!({"ID": "old"}));
    let stored = await_rows(caller, "db?passing", 1)["old"];
    until("old", || ask_by_tcp(caller, stored));

    let new = owner
        .within(|| TcpListener::bind((owner.address, PORT + 1)))
        .unwrap();
    let limit = socket2::SockRef::from(&new).set_read_timeout(Some(TEST_TIMEOUT));
    limit.unwrap();
    for (id, name) in [("new", "db"), ("named", "ledger")] {
        let definition = json!({"ID": id, "Name": name, "Port": PORT + 1}).to_string();
        owner
            .put("/v1/agent/service/register", &token, &definition)
            .ok()
            .unwrap();
    }
    await_rows(caller, "db?passing", 2);
    owner
        .put("/v1/agent/service/deregister/old", &token, "")
        .ok()
        .unwrap();
    await_rows(caller, "db?passing", 1);

    let connect = |address: SocketAddr| {
        let mut program = caller.within(|| TcpStream::connect(address)).unwrap();
        program.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        let (mut service, _) = new.accept().unwrap();
        service.write_all(b"?").unwrap();
        program.read_exact(&mut [0]).unwrap();
        (program, service)
    };
    let named = wait("ledger", TEST_TIMEOUT, || {
        caller.resolve("ledger.service.dc2.consul")
    });
    let (mut by_datacenter, mut its_service) = connect(named);
    let (mut by_plain_name, _service) = connect(stored);

    let third = deployment.agent("dc3");
    register(&deployment, third, "db", "passing", json!({"ID": "third"}));
    deployment.cut("dc2");
    let ended = by_plain_name.read(&mut [0]).unwrap_err();
    assert_eq!(ended.kind(), ErrorKind::ConnectionReset);
    until(true, || Ok(is_refused(caller, stored)));

    deployment.heal("dc2");
    its_service.write_all(b"!").unwrap();
    by_datacenter.read_exact(&mut [0]).unwrap();
}
