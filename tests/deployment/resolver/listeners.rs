//! A container reaches a service of another datacenter as `docs/containers.md` says.

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use causeway_testkit::deployment::Machine;
use causeway_testkit::deployment::container;
use causeway_testkit::harness::{TEST_TIMEOUT, dns, wait, wait_for_log};
use causeway_testkit::lab::Space;
use causeway_testkit::manual::code_block;
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::RecordType;
use serde_json::json;

use super::{Responder, register, set_status, write_resolver};

const LISTENER: &str = "172.17.0.1:15432";
const NAME: &str = "db.service.dc2.consul";

/// The name of the instance that answers.
fn ask(container: &Space, address: &str) -> Result<String, String> {
    let ask = || {
        let mut socket = TcpStream::connect(address)?;
        socket.set_read_timeout(Some(TEST_TIMEOUT))?;
        let mut name = String::new();
        socket.read_to_string(&mut name).map(|_| name)
    };
    container.within(ask).map_err(|error| error.to_string())
}

fn dig(container: &Space, name: &str, kind: RecordType) -> Result<dns::Reply, String> {
    let server = SocketAddr::from((Ipv4Addr::new(172, 17, 0, 1), 53));
    container.within(|| dns::query_at(server, name, kind, TEST_TIMEOUT))
}

fn await_address(container: &Space, name: &str, expected: &str) {
    wait(&format!("{name} at {expected}"), TEST_TIMEOUT, || {
        let found = format!("{:?}", dig(container, name, RecordType::A)?.answers);
        if found.contains(expected) {
            Ok(())
        } else {
            Err(found)
        }
    });
}

fn await_refusal(host: &Machine, container: &Space, token: &str, reason: &str) {
    wait(reason, TEST_TIMEOUT, || {
        if let Ok(name) = ask(container, LISTENER) {
            return Err(format!("{name} answered"));
        }
        let listed = causeway_testkit::deployment::printed(&host.cli_as(token, &["reach", "list"]));
        if listed.contains(reason) {
            Ok(())
        } else {
            Err(listed)
        }
    });
}

#[test]
#[ignore = "needs root"]
fn a_wait_pauses_between_its_probes_in_a_namespace() {
    let space = Space::new("polling");
    let (began, mut probes) = (Instant::now(), 0);
    wait("eleven probes", TEST_TIMEOUT, || {
        space.within(|| probes += 1);
        (probes > 10).then_some(()).ok_or_else(String::new)
    });
    assert!(began.elapsed() >= Duration::from_millis(100));
}

#[test]
#[ignore = "needs root"]
fn a_listener_serves_the_networks_that_both_datacenters_allow() {
    let deployment = super::start("listeners");
    let (host, owner) = (deployment.agent("dc1"), deployment.agent("dc2"));
    let root = &deployment.token("dc1");
    let (allowed, stranger) = (container(host, 17), container(host, 18));
    let _instances = [("replica", 21), ("primary", 22)].map(|(tag, number)| {
        let address = Ipv4Addr::new(127, 0, 0, number);
        register(
            &deployment,
            owner,
            "db",
            "passing",
            json!({ "ID": tag, "Tags": [tag], "Address": address }),
        );
        Responder::start(owner, address, tag)
    });

    fs::write(
        host.config_dir.join("listeners.hcl"),
        code_block("listener-config"),
    )
    .unwrap();
    let tagged = json!({ "service": "primary.db.service.dc2", "address": "172.17.0.1:25432", "allow_from": ["172.17.0.0/24"] });
    // Only the target of this name is exported for listeners.
    let redirected = json!({ "service": "old.service.dc2", "address": "172.17.0.1:35432", "allow_from": ["172.17.0.0/24"] });
    write_resolver(
        &deployment,
        json!({ "Name": "old", "Redirect": { "Service": "db" } }),
    );
    // At this address, the port of the replicas leads to another service.
    let [replicas, rival] = [("replica.db", 15432), ("web", 5432)].map(|(name, port)| {
        json!({ "service": format!("{name}.service.dc2"), "address": format!("172.18.0.1:{port}"), "allow_from": ["172.17.0.0/24"] })
});
    let slip = json!({ "service": "db.service.consul", "address": "172.17.0.1:15433", "allow_from": ["172.17.0.0/24"] });
    host.write_config(
        "more.json",
        &json!({ "listeners": [tagged, redirected, replicas, rival, slip], "dns_config": { "tcp_idle_timeout": "10m" } }),
    );
    host.terminate();
    host.start();

    // The export for `connect` is not enough.
    await_refusal(host, &allowed, root, "listeners = true");
    assert_eq!(dig(&allowed, NAME, RecordType::A).unwrap().answers, []);
    wait_for_log("a listener ends in the domain", || host.log());
    let export = deployment.server("dc2").config_dir.join("listeners.hcl");
    fs::write(&export, code_block("listener-export")).unwrap();
    deployment.server("dc2").signal("HUP");

    // The stranger's answer is cached first.
    await_address(&stranger, NAME, "127.0.0.2");
    await_address(&allowed, NAME, "172.17.0.1");
    await_address(&stranger, NAME, "127.0.0.2");
    assert_eq!(
        dig(&allowed, NAME, RecordType::SRV).unwrap().ports(),
        [15432]
    );
    // A client with a public address would be sent to TCP for this type.
    assert_eq!(
        dig(&allowed, NAME, RecordType::ANY).unwrap().answers.len(),
        1
    );
    // Each listener learns of the export by itself.
    let tagged_name = format!("primary.{NAME}");
    await_address(&allowed, &tagged_name, "172.17.0.1");
    assert_eq!(
        dig(&allowed, &tagged_name, RecordType::SRV)
            .unwrap()
            .ports(),
        [25432]
    );
    let shadowed = |kind| dig(&allowed, &format!("replica.{NAME}"), kind);
    wait("the listener of the replicas", TEST_TIMEOUT, || {
        let ports = shadowed(RecordType::SRV)?.ports();
        (ports == [15432])
            .then_some(())
            .ok_or_else(|| format!("{ports:?}"))
    });
    assert_eq!(shadowed(RecordType::A).unwrap().answers, []);
    // The same holds while any other program has the service's port.
    let program = Responder::start(host, Ipv4Addr::new(172, 17, 0, 1), "local");
    assert_eq!(dig(&allowed, NAME, RecordType::A).unwrap().answers, []);
    drop(program);
    await_address(&allowed, NAME, "172.17.0.1");

    // A load balancer has more connections than a public address may have.
    allowed.within(|| {
        let mut query = Message::query();
        query.add_query(Query::query(NAME.parse().unwrap(), RecordType::A));
        let query = query.to_vec().unwrap();
        let framed = [
            &u16::try_from(query.len()).unwrap().to_be_bytes()[..],
            &query,
        ]
        .concat();
        let sockets: Vec<_> = (0..200)
            .map(|_| TcpStream::connect("172.17.0.1:53").unwrap())
            .collect();
        for mut socket in sockets.iter().rev() {
            socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
            socket.write_all(&framed).unwrap();
            socket.read_exact(&mut [0; 2]).unwrap();
        }
    });
    let local = host
        .within(|| dns::query_at(host.local(53), NAME, RecordType::A, TEST_TIMEOUT))
        .unwrap();
    assert!(
        format!("{:?}", local.answers).contains("127.79.46.247"),
        "{local:?}"
    );

    for expected in ["replica", "primary"] {
        wait(expected, TEST_TIMEOUT, || {
            ask(&allowed, LISTENER)
                .and_then(|name| if name == expected { Ok(()) } else { Err(name) })
        });
    }
    wait("the tagged listener", TEST_TIMEOUT, || {
        ask(&allowed, "172.17.0.1:25432")
    });
    (0..20).for_each(|_| assert_eq!(ask(&allowed, "172.17.0.1:25432").unwrap(), "primary"));
    wait("the redirected listener", TEST_TIMEOUT, || {
        ask(&allowed, "172.17.0.1:35432")
    });
    assert!(ask(&stranger, LISTENER).is_err());
    await_refusal(host, &stranger, root, "172.18.0.2 is not in");

    write_resolver(
        &deployment,
        json!({ "Name": "db", "Failover": { "*": { "Datacenters": ["dc2"] } } }),
    );
    await_address(&allowed, "db.service.consul", "172.17.0.1");

    set_status(&deployment, owner, "primary", "fail");
    wait("the failed primary", TEST_TIMEOUT, || {
        ask(&allowed, "172.17.0.1:25432").map_or(Ok(()), Err)
    });
    assert_eq!(ask(&allowed, LISTENER).unwrap(), "replica");

    fs::remove_file(export).unwrap();
    deployment.server("dc2").signal("HUP");
    await_refusal(host, &allowed, root, "listeners = true");
}
