//! One working link is enough for all gateways of a datacenter.

use std::io::{Read, Write};
use std::net::TcpStream;

use causeway_testkit::deployment::{
    Deployment, Machine, Options, PUBLIC, Uplink, printed, succeeded,
};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use serde_json::{Value, json};

use crate::manual::{private, virtual_address};

/// The row of a datacenter in `federation status`.
fn status(deployment: &Deployment, machine: &Machine, datacenter: &str) -> Result<Value, String> {
    let found = machine
        .get("/v1/internal/federation", &deployment.token("dc1"))
        .json()?;
    let row = found["Sites"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|dc| dc["Datacenter"] == datacenter);
    row.cloned()
        .ok_or_else(|| format!("{datacenter} is unknown"))
}

fn wait_for_state(
    deployment: &Deployment,
    machine: &Machine,
    datacenter: &str,
    state: &str,
) -> Value {
    wait(
        &format!("{} to show {datacenter} as {state}", machine.name),
        TEST_TIMEOUT,
        || {
            let row = status(deployment, machine, datacenter)?;
            if row["State"] == state {
                Ok(row)
            } else {
                Err(row.to_string())
            }
        },
    )
}

/// Waits until a machine lists a datacenter and connects to its `web`. From then on, every
/// connection and every read must succeed.
fn reaches(caller: &Machine, datacenter: &str) {
    let name = format!("web.service.{datacenter}.consul");
    let listed = || caller.get("/v1/catalog/datacenters", "").json();
    wait(
        &format!("{} to reach {name}", caller.name),
        TEST_TIMEOUT,
        || match listed()? {
            all if all.as_array().unwrap().contains(&json!(datacenter)) => {
                virtual_address(caller, &name).and_then(|_| caller.connect(&name))
            }
            all => Err(all.to_string()),
        },
    );

    for _ in 0..10 {
        assert_eq!(
            caller.connect(&name),
            Ok(format!("{datacenter}-agent")),
            "on {}",
            caller.name
        );
        let instances = caller
            .get(&format!("/v1/catalog/service/web?dc={datacenter}"), "")
            .json()
            .unwrap();
        assert_eq!(
            instances[0]["Node"],
            format!("{datacenter}-agent"),
            "on {}",
            caller.name
        );
    }
}

/// The addresses in a new join token of this gateway.
fn token_addresses(gateway: &Machine) -> Value {
    let create = [
        "federation",
        "token",
        "create",
        "-datacenter",
        "dc9",
        "-format=json",
    ];
    let token = wait("a join token", TEST_TIMEOUT, || {
        succeeded(&gateway.cli(&create))
    });
    serde_json::from_str::<Value>(&token).unwrap()["Addresses"].clone()
}

const FORWARDED_TO_FIRST: &str =
    "causeway federation create dc1=198.51.100.1,10.1.0.2,10.1.0.3 dc2=10.2.0.1";

/// The machines of dc1, with the public port forwarded to its first server, and of dc2, which dials
/// out.
fn one_forwarded_port(name: &str) -> Deployment {
    let mut deployment = Deployment::empty(name);
    deployment.add_datacenter("dc1", &private(1, 3), &Uplink::Forwarded(private(1, 1)));
    deployment.add_datacenter("dc2", &private(2, 1), &Uplink::DialsOut);
    deployment
}

/// Leaves each gateway of dc1 with its private address, as release 0.2.0 configured them. Only the
/// first one gets a link then.
fn forget_public_address(machine: &Machine) {
    if machine.is_server() && machine.datacenter == "dc1" {
        machine.edit_config("server.json", |config| {
            drop(
                config["gateway"]
                    .as_object_mut()
                    .unwrap()
                    .remove("advertise"),
            )
        });
    }
}

#[test]
#[ignore = "needs root"]
fn a_gateway_without_a_link_vouches_for_its_callers() {
    let deployment = one_forwarded_port("vouching-sibling");
    let prepare = |machine: &Machine| {
        forget_public_address(machine);
        if machine.is_server() {
            machine.edit_config("exports.json", |config| {
                config["exports"]["from_nodes"] = json!(["dc1-server-2"])
            });
        }
    };
    let options = Options {
        prepare: &prepare,
        ..Options::default()
    };
    deployment.create(FORWARDED_TO_FIRST, &options);
    deployment.start_agents(&options);
    reaches(deployment.machine("dc1-server-2"), "dc2");
}

#[test]
#[ignore = "needs root"]
fn gateways_without_links_use_the_one_that_has_them() {
    let mut deployment = one_forwarded_port("one-link");
    deployment.add_datacenter("dc3", &private(2, 1), &Uplink::DialsOut);
    let options = Options {
        prepare: &forget_public_address,
        ..Options::default()
    };
    deployment.create(&format!("{FORWARDED_TO_FIRST} dc3=10.2.0.1"), &options);
    deployment.start_agents(&options);
    let [first, second, third] = deployment.servers("dc1")[..] else {
        panic!("three servers")
    };
    let agent = deployment.agent("dc1");

    for caller in [second, third, agent] {
        reaches(caller, "dc2");
    }
    let reason = second.run(&["federation", "why", "dc2"]);
    assert!(
        reason.contains("through the gateway dc1-server-1 of this datacenter"),
        "{reason}"
    );

    // dc1 cannot dial the private address of dc2, which is no error of dc1.
    wait("a failed dial", TEST_TIMEOUT, || {
        match status(&deployment, second, "dc2")?["Candidates"].to_string() {
            candidates if candidates.contains("10.2.0.1:443") => Ok(()),
            candidates => Err(candidates),
        }
    });
    let table = printed(&second.cli(&["federation", "status"]));
    assert!(!table.contains("10.2.0.1"), "{table}");

    deployment.cut("dc3");
    for machine in [first, second, third, agent] {
        wait_for_state(&deployment, machine, "dc3", "unreachable");
    }
    deployment.heal("dc3");
    reaches(second, "dc3");

    // Without the gateway that has the links, the others know that the datacenters are unreachable,
    // after a restart too.
    first.kill();
    let row = wait_for_state(&deployment, second, "dc2", "unreachable");
    assert!(
        row["LastError"]
            .to_string()
            .contains("the gateway dc1-server-1 of this datacenter does not answer"),
        "{row}"
    );

    second.terminate();
    second.start();
    wait_for_state(&deployment, second, "dc2", "unreachable");

    first.start();
    reaches(second, "dc2");
}

#[test]
#[ignore = "needs root"]
fn a_reloaded_address_reaches_join_tokens_and_other_datacenters() {
    let deployment = one_forwarded_port("reloaded-address");
    deployment.create(
        FORWARDED_TO_FIRST,
        &Options {
            prepare: &forget_public_address,
            ..Options::default()
        },
    );
    let [first, second, third] = deployment.servers("dc1")[..] else {
        panic!("three servers")
    };
    let public = format!("{PUBLIC}:443");
    wait_for_state(&deployment, first, "dc2", "linked");

    for gateway in [first, second] {
        gateway.edit_config("server.json", |config| {
            config["gateway"]["advertise"] = json!([public])
        });
        gateway.run(&["reload"]);
    }
    wait(
        "dc2 to link to the second gateway through the first",
        TEST_TIMEOUT,
        || {
            let links = status(&deployment, deployment.server("dc2"), "dc1")?["Links"].clone();
            let is_wanted = |link: &Value| link["Gateway"] == second.name && link["State"] == "up";
            if links.as_array().into_iter().flatten().any(is_wanted) {
                Ok(())
            } else {
                Err(links.to_string())
            }
        },
    );

    wait(
        "the third gateway to learn the address",
        TEST_TIMEOUT,
        || {
            let members = third
                .get("/v1/agent/members", &deployment.token("dc1"))
                .ok()?
                .text();
            if members.contains(&public) {
                Ok(())
            } else {
                Err(members)
            }
        },
    );
    assert_eq!(token_addresses(third)[0], public);
}

#[test]
#[ignore = "needs root"]
fn a_public_address_among_private_ones_is_in_join_tokens() {
    let mut deployment = Deployment::empty("public-address");
    deployment.add_datacenter("dc1", &private(1, 3), &Uplink::Forwarded(private(1, 1)));
    deployment.add_datacenter("dc3", &private(3, 1), &Uplink::DialsOut);
    deployment.create(FORWARDED_TO_FIRST, &Options::default());

    assert_eq!(
        token_addresses(deployment.machine("dc1-server-3"))[0],
        format!("{PUBLIC}:443")
    );
    deployment.join("dc3", "causeway federation join TOKEN", &Options::default());
    wait_for_state(
        &deployment,
        deployment.machine("dc1-server-3"),
        "dc3",
        "linked",
    );
}

#[test]
#[ignore = "needs root"]
fn a_link_is_relayed_between_two_gateways_of_a_datacenter() {
    let mut deployment = Deployment::empty("relay-across");
    deployment.add_datacenter("dc1", &private(1, 2), &Uplink::Routed);
    for (number, blocked) in [(2, "10.1.0.2"), (3, "10.1.0.1")] {
        let datacenter = format!("dc{number}");
        deployment.add_datacenter(&datacenter, &private(number, 1), &Uplink::DialsOut);
        deployment
            .namespaces()
            .filter(&datacenter, &format!("ip daddr {blocked} drop"));
    }
    deployment.create(
        "causeway federation create dc1=10.1.0.1,10.1.0.2 dc2=10.2.0.1 dc3=10.3.0.1",
        &Options::default(),
    );
    deployment.start_agents(&Options::default());

    for (caller, datacenter) in [
        ("dc2-agent", "dc3"),
        ("dc3-agent", "dc2"),
        ("dc1-server-1", "dc3"),
        ("dc1-server-2", "dc2"),
    ] {
        reaches(deployment.machine(caller), datacenter);
    }
    assert_eq!(
        status(&deployment, deployment.server("dc2"), "dc3").unwrap()["Path"],
        "relay via dc1"
    );
}

#[test]
#[ignore = "needs root"]
fn a_killed_gateway_is_one_event() {
    let mut deployment = Deployment::empty("killed-gateway");
    for number in 1..=3 {
        deployment.add_datacenter(&format!("dc{number}"), &private(number, 1), &Uplink::Routed);
    }
    deployment.create(
        "causeway federation create dc1=10.1.0.1 dc2=10.2.0.1 dc3=10.3.0.1",
        &Options::default(),
    );
    let observer = deployment.server("dc1");
    let events_up_to = |field: &str, value: &str| {
        wait(
            &format!("an event with the {field} {value}"),
            TEST_TIMEOUT,
            || {
                let found = observer
                    .get(
                        "/v1/internal/federation?changes=100",
                        &deployment.token("dc1"),
                    )
                    .json()?;
                let all = found["History"]["Changes"].as_array().into_iter().flatten();
                let events: Vec<Value> = all
                    .filter(|change| change["Datacenter"] == "dc3")
                    .cloned()
                    .collect();
                if events.last().is_some_and(|last| last[field] == value) {
                    Ok(events)
                } else {
                    Err(format!("{events:?}"))
                }
            },
        )
    };

    // dc2 offers a relay path to dc3 for as long as it names it as a neighbour.
    let wait_for_relay_path = |expected: bool| {
        wait("dc1 to learn the links of dc2", TEST_TIMEOUT, || {
            let row = status(&deployment, observer, "dc2")?;
            let has_path = row["Neighbours"]
                .as_array()
                .unwrap()
                .contains(&json!("dc3"));
            if has_path == expected {
                Ok(())
            } else {
                Err(row.to_string())
            }
        });
    };

    wait_for_relay_path(true);
    wait(
        "a standby over TCP, whose end reveals the kill at once, and no relayed link of the start",
        TEST_TIMEOUT,
        || {
            let links = status(&deployment, observer, "dc3")?["Links"].clone();
            let is_standby = |link: &Value| link["Transport"] == "tcp" && link["State"] == "up";
            let all = || links.as_array().into_iter().flatten();
            if all().any(is_standby) && all().all(|link| link["Transport"] != "relay") {
                Ok(())
            } else {
                Err(links.to_string())
            }
        },
    );

    let before = events_up_to("Path", "quic").len();

    // dc2 does not see the connections close, so it notices the loss a second after dc1.
    deployment
        .namespaces()
        .filter("dc3", "ip daddr 10.2.0.1 drop");
    deployment.server("dc3").kill();

    wait_for_relay_path(false);
    let after = events_up_to("State", "unreachable");
    assert_eq!(after.len(), before + 1, "{after:#?}");
}

#[test]
#[ignore = "needs root"]
fn gateways_behind_a_balancer_get_connections_for_flows_and_can_crash() {
    let deployment = Deployment::start("balanced-flows");
    deployment.namespaces();
    let (caller, name) = (deployment.agent("dc1"), "web.service.dc2.consul");
    let gateways = deployment.servers("dc1");
    for gateway in &gateways {
        wait("a connection for flows", TEST_TIMEOUT, || {
            caller.connect(name)?;
            gateway.shell("grep 'flow connection established datacenter=.dc2.*quic' log")
        });
    }

    // One of the gateways forwards the packets of the other two.
    let address = caller.resolve(name).unwrap();
    for gateway in gateways {
        let connections = [(); 6].map(|()| {
            let mut open = caller.within(|| TcpStream::connect(address)).unwrap();
            open.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
            open.write_all(b"GET / HTTP/1.1\r\n").unwrap();
            open
        });
        reaches(caller, "dc2");
        gateway.kill();
        for mut open in connections {
            open.write_all(b"\r\n").unwrap();
            let mut answer = String::new();
            open.read_to_string(&mut answer).unwrap();
            assert!(answer.ends_with("dc2-agent"), "{answer}");
        }
        gateway.start();
        reaches(gateway, "dc2");
    }
}
