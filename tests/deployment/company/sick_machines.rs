//! One machine of the primary is rolled back, wiped or isolated, and no answer is wrong.

use std::fs;

use causeway_testkit::company::Company;
use causeway_testkit::deployment::{Machine, copy_directory};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};

use super::{Fault, endures};

const ON_EVERY_RUN: &[(&str, Fault)] = &[
    ("a follower that was rolled back", |it| {
        roll_back(it, follower(it))
    }),
    ("a wiped follower", |it| wipe(it, follower(it))),
    ("an isolated leader", |it| isolate(it, leader(it))),
];
const NIGHTLY: &[(&str, Fault)] = &[
    ("a leader that was rolled back", |it| {
        roll_back(it, leader(it))
    }),
    ("a wiped leader", |it| wipe(it, leader(it))),
    ("an isolated follower", |it| isolate(it, follower(it))),
    ("a client that was rolled back", |it| {
        roll_back(it, it.deployment.agent("dc2"))
    }),
    ("a wiped client", |it| wipe(it, it.deployment.agent("dc2"))),
];

#[test]
#[ignore = "needs root"]
fn one_sick_server_causes_no_wrong_answer() {
    endures(ON_EVERY_RUN, 0.05, &|_| {});
}

#[test]
#[ignore = "on request: .ci/nightly company"]
fn the_reference_company_endures_the_other_sick_machines() {
    endures(NIGHTLY, 0.05, &|_| {});
}

fn leader(company: &Company) -> &Machine {
    company.deployment.leader("dc1")
}

fn follower(company: &Company) -> &Machine {
    others(company, leader(company))[0]
}

fn others<'a>(company: &'a Company, machine: &Machine) -> Vec<&'a Machine> {
    let mut servers = company.deployment.servers("dc1");
    servers.retain(|server| server.name != machine.name);
    servers
}

fn roll_back(company: &Company, sick: &Machine) {
    let (data, copy) = (sick.config_dir.join("data"), sick.home.join("copy"));
    sick.kill();
    copy_directory(&data, &copy);
    sick.start();
    await_change(company, sick);
    sick.kill();
    fs::remove_dir_all(&data).unwrap();
    fs::rename(copy, data).unwrap();
    sick.start();
    use_tolerance(company, sick);
}

/// The machine returns while its firewall still keeps the leader out.
fn wipe(company: &Company, sick: &Machine) {
    sick.kill();
    fs::remove_dir_all(sick.config_dir.join("data")).unwrap();
    behind_firewall(sick, "tcp dport 8300", || {
        sick.start();
        await_change(company, sick);
        if sick.is_server() {
            company.await_verdict("dc2", 2, &sick.name);
        }
    });
    use_tolerance(company, sick);
}

/// The agents still reach all servers.
fn isolate(company: &Company, sick: &Machine) {
    await_change(company, sick);
    let addresses = Vec::from_iter(
        others(company, sick)
            .iter()
            .map(|it| it.address.to_string()),
    );
    behind_firewall(
        sick,
        &format!("ip saddr {{ {} }}", addresses.join(", ")),
        || {
            await_change(company, company.deployment.agent("dc1"));
            company.await_verdict("dc2", 2, &sick.name);
        },
    );
    use_tolerance(company, sick);
}

fn behind_firewall(machine: &Machine, packets: &str, work: impl FnOnce()) {
    let space = machine.space.as_ref().unwrap();
    space.nft(&format!("table ip sick {{\nchain input {{\ntype filter hook input priority 0\n{packets} drop\n}}\n}}"));
    work();
    space.nft("delete table ip sick");
}

/// Moves a service, and waits until this machine and all agents have the new port. Meanwhile, none
/// may say that the service has no instances.
fn await_change(company: &Company, machine: &Machine) {
    let port = company.catalog.move_service();
    let datacenters = company.deployment.datacenters();
    let agents = datacenters
        .iter()
        .map(|name| company.deployment.agent(name));
    for reader in agents.chain([machine]) {
        for path in [
            "catalog/service/s1?dc=dc1&stale",
            "health/service/s1?dc=dc1&cached",
        ] {
            wait(&format!("{path} at {}", reader.name), TEST_TIMEOUT, || {
                let list = reader.get(&format!("/v1/{path}"), "").json()?.to_string();
                assert_ne!(list, "[]", "{path} at {}", reader.name);
                list.contains(&format!("Port\":{port},"))
                    .then_some(())
                    .ok_or(list)
            });
        }
    }
}

/// Once autopilot says that a server may fail, another one does, and writes must go on.
fn use_tolerance(company: &Company, sick: &Machine) {
    let token = company.deployment.token("dc1");
    let await_tolerance = || {
        let port = company.catalog.move_service();
        wait("the change", TEST_TIMEOUT, || company.has_port("dc1", port));
        let written = leader(company).get("/v1/catalog/service/s1", &token);
        let index: u64 = written.header("x-consul-index").unwrap().parse().unwrap();
        wait("a failure tolerance of 1", TEST_TIMEOUT, || {
            let health = leader(company)
                .get("/v1/operator/autopilot/health", &token)
                .json()?;
            // An earlier poll of autopilot may predate the fault.
            let is_recent = health["Servers"]
                .as_array()
                .into_iter()
                .flatten()
                .any(|it| it["LastIndex"].as_u64() >= Some(index));
            (is_recent && health["FailureTolerance"] == 1)
                .then_some(())
                .ok_or(health.to_string())
        });
    };
    await_tolerance();
    // A new leader would cure a follower that the old one has given up.
    let mut victims = others(company, sick);
    victims.retain(|server| server.name != leader(company).name);
    victims[0].kill();
    await_change(company, sick);
    victims[0].start();
    await_tolerance();
}
