//! Runs every row of "Which command" in `docs/layouts.md`, with the commands taken from the page,
//! in a network like the one that the row describes. The shared deployment gets the same checks.

use std::net::{Ipv4Addr, SocketAddr};

use causeway_testkit::deployment::{
    Deployment, Machine, Options, PUBLIC, Uplink, copy_directory, section,
};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::manual::code_block;
use serde_json::{Value, json};

/// The situation and the instruction of each row.
fn rows() -> Vec<(String, String)> {
    let table = section("layouts.md", "## Which command");
    let lines = table
        .lines()
        .skip_while(|line| !line.starts_with("|---"))
        .skip(1)
        .take_while(|line| line.starts_with('|'));
    let cells = lines.map(|line| line.trim_matches('|').split_once('|').unwrap());
    cells
        .map(|(situation, instruction)| {
            (situation.trim().to_owned(), instruction.trim().to_owned())
        })
        .collect()
}

/// The first command in the row of this situation.
fn command(situation: &str) -> String {
    let (_, instruction) = rows()
        .into_iter()
        .find(|row| row.0 == situation)
        .unwrap_or_else(|| panic!("no row {situation:?}"));
    instruction.split('`').nth(1).unwrap().to_owned()
}

/// The addresses of the first `count` machines in 10.`network`.0.0/24.
pub(crate) fn private(network: u8, count: u8) -> Vec<Ipv4Addr> {
    (1..=count)
        .map(|host| Ipv4Addr::new(10, network, 0, host))
        .collect()
}

/// The situations of the table, each of which has a test below.
const RECOMMENDED: &str = "**recommended:** two hubs and a standby";
const ROUTED: &str = "the datacenters reach each other";
const ONE_PUBLIC: &str = "only dc1 has a public address";
const FORWARDED_TO_ONLY: &str = "the public address forwards port 443 to the only server";
const FORWARDED_TO_ONE: &str = "the public address forwards port 443 to one of three servers";
const BALANCED: &str = "a load balancer before three gateways";
const ADDED_LATER: &str = "a datacenter is added later";
const PROXY_ONLY: &str = "a datacenter gets out through an HTTP proxy only";
const BY_HAND: &str = "keys are made on a machine of their own";
/// These two have their tests in `proxies.rs` and `company_ca.rs`.
const INSPECTED: &str = "TLS is inspected, or only a reverse proxy may publish the hub";
const COMPANY_CA: &str = "certificates must come from the company's PKI";

#[test]
fn every_row_has_a_test() {
    let situations: Vec<String> = rows().into_iter().map(|row| row.0).collect();
    assert_eq!(
        situations,
        [
            RECOMMENDED,
            ROUTED,
            ONE_PUBLIC,
            FORWARDED_TO_ONLY,
            FORWARDED_TO_ONE,
            BALANCED,
            ADDED_LATER,
            PROXY_ONLY,
            INSPECTED,
            COMPANY_CA,
            BY_HAND
        ]
    );
}

/// Every server, and the agent of dc1.
fn callers(deployment: &Deployment) -> Vec<&Machine> {
    deployment
        .machines
        .iter()
        .filter(|machine| machine.is_server() || machine.name == "dc1-agent")
        .collect()
}

/// The virtual address of a name. Until the agent listens for it, DNS answers with a private
/// address, to which a connection would hang.
pub(crate) fn virtual_address(caller: &Machine, name: &str) -> Result<SocketAddr, String> {
    let address = caller.resolve(name)?;
    if address.ip().is_loopback() {
        Ok(address)
    } else {
        Err(format!("{name} is at {address}"))
    }
}

/// Waits until connections to a name reach one of these datacenters. From then on, every connection
/// must.
fn reaches(caller: &Machine, name: &str, datacenters: &[&str]) {
    let connect = || match caller.connect(name)? {
        machine
            if datacenters
                .iter()
                .any(|datacenter| machine == format!("{datacenter}-agent")) =>
        {
            Ok(())
        }
        machine => Err(format!("{machine} answered")),
    };
    wait(
        &format!("{} to reach {name} in {datacenters:?}", caller.name),
        TEST_TIMEOUT,
        || {
            virtual_address(caller, name)?;
            connect()
        },
    );
    for attempt in 1..=10 {
        connect().unwrap_or_else(|error| {
            panic!("connection {attempt} of {} to {name}: {error}", caller.name)
        });
    }
}

fn datacenters_are_listed_and_reached(deployment: &Deployment) {
    let datacenters = deployment.datacenters();
    for caller in callers(deployment) {
        wait(
            &format!("{} to list all datacenters", caller.name),
            TEST_TIMEOUT,
            || {
                let mut listed: Vec<String> =
                    serde_json::from_value(caller.get("/v1/catalog/datacenters", "").json()?)
                        .unwrap();
                listed.sort();
                if listed == datacenters {
                    Ok(())
                } else {
                    Err(format!("{listed:?}"))
                }
            },
        );
        for remote in datacenters
            .iter()
            .filter(|datacenter| **datacenter != caller.datacenter)
        {
            reaches(caller, &format!("web.service.{remote}.consul"), &[remote]);
        }
    }
}

/// Writes the entry of `docs/resolving.md`, and lets `web` fail in one datacenter after the other.
fn web_fails_over(deployment: &Deployment) {
    let operator = deployment.server("dc1");
    std::fs::write(
        operator.home.join("web.hcl"),
        // Each round would wait for the hysteresis, which `tests/cluster/failover.rs` checks.
        code_block("resolver-failover").replace("\"10s\"", "\"1s\""),
    )
    .unwrap();
    operator.run(&["config", "write", "web.hcl"]);

    let datacenters = deployment.datacenters();
    for failed in &datacenters {
        let others: Vec<&str> = datacenters
            .iter()
            .copied()
            .filter(|other| other != failed)
            .collect();
        // Only one other instance stays healthy, so that the choice does not move between two
        // lookups.
        let spare = others[0];
        for datacenter in &datacenters {
            deployment
                .agent(datacenter)
                .set_healthy("web", *datacenter == spare);
        }
        for caller in callers(deployment)
            .into_iter()
            .filter(|caller| caller.datacenter == *failed)
        {
            reaches(caller, "web.service.consul", &[spare]);
        }
    }
}

fn works(deployment: &Deployment) {
    datacenters_are_listed_and_reached(deployment);
    crate::verdict::await_green(deployment);
    web_fails_over(deployment);
}

/// Runs the `federation create` of a row on these datacenters.
fn created(situation: &str, datacenters: &[(Vec<Ipv4Addr>, Uplink)]) -> Deployment {
    let mut deployment = Deployment::empty("manual");
    for (number, (servers, uplink)) in (1..).zip(datacenters) {
        deployment.add_datacenter(&format!("dc{number}"), servers, uplink);
    }
    deployment.add_public_networks();
    deployment.create(&command(situation), &Options::default());
    deployment
}

fn row_works(situation: &str, datacenters: &[(Vec<Ipv4Addr>, Uplink)]) {
    let deployment = created(situation, datacenters);
    deployment.start_agents(&Options::default());
    works(&deployment);
}

#[test]
fn the_shared_deployment_connects_all_datacenters() {
    datacenters_are_listed_and_reached(&Deployment::shared());
}

#[test]
fn the_fixture_fails_over_and_logs_plain_text() {
    let deployment = Deployment::start("failover");
    web_fails_over(&deployment);
    crate::diagnosis::the_log_has_no_rust_syntax(&deployment);
}

#[test]
#[ignore = "needs root"]
fn the_recommended_layout_survives_the_loss_of_its_primary() {
    let hub = |network| (private(network, 3), Uplink::Forwarded(private(network, 3)));
    let deployment = created(
        RECOMMENDED,
        &[hub(1), hub(2), (private(3, 3), Uplink::DialsOut)],
    );
    for (situation, expected) in [(RECOMMENDED, 0), (ONE_PUBLIC, 3)] {
        let script = format!("mkdir {expected}; cd {expected}; {}", command(situation));
        let text = deployment.agent("dc1").shell(&script).unwrap();
        assert_eq!(
            text.matches("Single point of failure").count(),
            expected,
            "{text}"
        );
    }
    deployment.start_agents(&Options::default());
    let branch = deployment.server("dc3");
    wait("the doctor to find no single point", TEST_TIMEOUT, || {
        let text = branch.shell("causeway federation doctor dc3")?;
        (!text.contains("single-")).then_some(()).ok_or(text)
    });

    deployment
        .servers("dc1")
        .into_iter()
        .for_each(Machine::kill);
    reaches(branch, "web.service.dc2.consul", &["dc2"]);
}

#[test]
#[ignore = "needs root"]
fn datacenters_that_reach_each_other() {
    row_works(
        ROUTED,
        &[
            (private(1, 1), Uplink::Routed),
            (private(2, 1), Uplink::Routed),
        ],
    );
}

#[test]
#[ignore = "needs root"]
fn one_datacenter_with_a_public_address() {
    let public = (vec![PUBLIC.parse().unwrap()], Uplink::Routed);
    row_works(
        ONE_PUBLIC,
        &[
            public,
            (private(2, 1), Uplink::DialsOut),
            (private(3, 1), Uplink::DialsOut),
        ],
    );
}

#[test]
#[ignore = "needs root"]
fn a_port_forwarded_to_the_only_server() {
    row_works(
        FORWARDED_TO_ONLY,
        &[
            (private(1, 1), Uplink::Forwarded(private(1, 1))),
            (private(2, 1), Uplink::DialsOut),
        ],
    );
}

#[test]
#[ignore = "needs root"]
fn a_port_forwarded_to_one_of_three_servers() {
    row_works(
        FORWARDED_TO_ONE,
        &[
            (private(1, 3), Uplink::Forwarded(private(1, 1))),
            (private(2, 1), Uplink::DialsOut),
        ],
    );
}

#[test]
#[ignore = "needs root"]
fn a_load_balancer() {
    row_works(
        BALANCED,
        &[
            (private(1, 3), Uplink::Forwarded(private(1, 3))),
            (private(2, 1), Uplink::DialsOut),
        ],
    );
}

/// dc1 and dc2 run, and the machines of dc3 wait.
fn before_a_join() -> Deployment {
    let mut deployment = created(
        FORWARDED_TO_ONLY,
        &[
            (private(1, 1), Uplink::Forwarded(private(1, 1))),
            (private(2, 1), Uplink::DialsOut),
        ],
    );
    deployment.add_datacenter("dc3", &private(2, 1), &Uplink::DialsOut);
    deployment.add_public_networks();
    deployment
}

#[test]
#[ignore = "needs root"]
fn a_datacenter_that_is_added_later() {
    let deployment = before_a_join();
    let steps = code_block("add-datacenter");
    let step = |words: &str| {
        steps
            .lines()
            .find(|line| line.contains(words))
            .unwrap()
            .split('#')
            .next()
            .unwrap()
    };

    deployment.join(
        "dc3",
        &step("federation join").replace("-out /etc/causeway", ""),
        &Options::default(),
    );
    deployment.start_agents(&Options::default());
    wait("the doctor to find no fault", TEST_TIMEOUT, || {
        deployment.server("dc3").shell(step("federation doctor"))
    });
    works(&deployment);
}

#[test]
#[ignore = "needs root"]
fn a_datacenter_behind_an_http_proxy() {
    let deployment = before_a_join();
    let address = Ipv4Addr::new(10, 2, 0, 100);
    deployment.namespaces().require_proxy("dc3", address);

    let join = format!(
        "causeway federation join{}",
        // `setup` has the same flags, and needs a machine of its own.
        command(PROXY_ONLY)
            .replace("setup", "")
            .replace("//proxy:", &format!("//{address}:"))
    );
    deployment.join("dc3", &join, &Options::default());
    deployment.start_agents(&Options::default());
    works(&deployment);
}

#[test]
#[ignore = "needs root"]
fn keys_that_are_made_by_hand() {
    let mut deployment = Deployment::empty("by-hand");
    deployment.add_datacenter("dc1", &private(1, 3), &Uplink::Routed);
    deployment.add_datacenter("dc2", &private(2, 3), &Uplink::Routed);
    deployment.add_public_networks();
    let [keys, server, gateway] =
        ["by-hand-keys", "by-hand-server", "by-hand-gateway"].map(code_block);
    let safe = deployment.server("dc1");
    safe.shell(&format!(
        "mkdir keys; cd keys; {keys}\nrm consul-agent-ca-key.pem"
    ))
    .unwrap();

    for (number, datacenter) in [(1, "dc1"), (2, "dc2")] {
        let gossip_key = safe.run(&["keygen"]);
        // The page shows the files of dc1's first machine, with placeholders.
        let adapted = |file: &str, machine: &Machine, certificate: &str| -> Value {
            let text = file
                .replace("THE GOSSIP KEY OF dc1", gossip_key.trim())
                .replace("dc1-server-consul-0", &format!("dc1-{certificate}"))
                .replace("dc1-", &format!("{datacenter}-"))
                .replace(
                    r#""datacenter": "dc1""#,
                    &format!(r#""datacenter": "{datacenter}""#),
                )
                .replace("10.1.0.", &format!("10.{number}.0."))
                .replace("gw1.example.net", &format!("10.{number}.0.1"))
                .replace("gw2.example.net", &format!("10.{}.0.1", 3 - number))
                .replace("/etc/causeway", machine.config_dir.to_str().unwrap())
                .replace(
                    "/var/lib/causeway",
                    machine.home.join("data").to_str().unwrap(),
                );
            serde_json::from_str(&text).unwrap()
        };

        for (index, machine) in deployment.servers(datacenter).into_iter().enumerate() {
            copy_directory(&safe.home.join("keys"), &machine.config_dir);
            machine.write_config(
                "server.json",
                &adapted(&server, machine, &format!("server-consul-{index}")),
            );
            if index == 0 {
                machine.write_config("gateway.json", &adapted(&gateway, machine, ""));
            }
            deployment.boot(machine, &Options::default());
        }

        let agent = deployment.agent(datacenter);
        let mut config = adapted(&server, agent, "client-consul-0");
        config
            .as_object_mut()
            .unwrap()
            .retain(|key, _| key != "server" && key != "bootstrap_expect");
        copy_directory(&safe.home.join("keys"), &agent.config_dir);
        agent.write_config("server.json", &config);
        deployment.start_web(agent, &json!(""));
        deployment.boot(agent, &Options::default());
    }

    deployment.leader("dc1");
    works(&deployment);
}
