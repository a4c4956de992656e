//! `from_nodes` holds for TCP and UDP, for every kind of name, on direct and relayed links.

use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use serde_json::json;

use super::{
    PORT, Responder, ask_by_tcp, ask_by_udp, await_instance, register, udp_socket, write_resolver,
};

#[test]
#[ignore = "needs root"]
fn only_listed_nodes_reach_a_service_by_any_name_and_protocol() {
    let deployment = super::start("from-nodes-names");
    let (host, server) = (deployment.agent("dc3"), deployment.server("dc3"));
    let _instance = Responder::start(host, host.address, "db-1");
    register(
        &deployment,
        host,
        "db",
        "passing",
        json!({ "ID": "db-1", "Tags": ["primary"] }),
    );
    write_resolver(
        &deployment,
        json!({ "Name": "db", "Failover": { "*": { "Datacenters": ["dc3"] } } }),
    );

    // dc1 has a link to dc3, and relays that of dc2.
    let mut paths = Vec::new();
    for caller in ["dc1-agent", "dc1-server-2", "dc2-agent", "dc2-server-1"] {
        let caller = deployment.machine(caller);
        for name in [
            "db.service.dc3.consul",
            "primary.db.service.dc3.consul",
            "db.service.consul",
        ] {
            let address = await_instance(caller, name, "db-1");
            let session = udp_socket(caller);
            wait(name, TEST_TIMEOUT, || ask_by_udp(&session, address));
            paths.push((caller, name, address, session));
        }
    }

    let listed = ["dc1-agent", "dc2-server-1"];
    server.write_config("exports.json", &json!({ "exports": {
        "to": "*", "services": ["db"], "operations": ["connect"], "udp_ports": [PORT], "from_nodes": listed,
    } }));
    server.run(&["reload"]);

    let (allowed, refused): (Vec<_>, Vec<_>) = paths
        .into_iter()
        .partition(|(caller, ..)| listed.contains(&&*caller.name));
    // Each refusal of a datagram takes a timeout.
    std::thread::scope(|scope| {
        for (caller, name, address, session) in refused {
            scope.spawn(move || {
                let what = format!("the refusal of {name} on {}", caller.name);
                wait(&what, TEST_TIMEOUT, || {
                    ask_by_udp(&session, address).map_or(Ok(()), Err)
                });
                assert!(ask_by_udp(&udp_socket(caller), address).is_err(), "{what}");
                assert!(ask_by_tcp(caller, address).is_err(), "{what}");
            });
        }
    });
    for (caller, name, address, session) in allowed {
        await_instance(caller, name, "db-1");
        for socket in [session, udp_socket(caller)] {
            wait(name, TEST_TIMEOUT, || ask_by_udp(&socket, address));
        }
    }
}
