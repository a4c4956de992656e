//! A federation whose CA key is lost gets a new CA, by files on each machine and in no other way.

use std::fs;

use causeway_certs::authority::Authority;
use causeway_certs::certificates::Kind;
use causeway_testkit::deployment::{Deployment, Machine, succeeded};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::manual::code_block;

use super::{CA_KEY, await_renewal, bring_token, restart_servers, rotate_secrets};

const CA: &str = "consul-agent-ca.pem";

/// Reloads a machine as `systemctl reload` does, and waits until that is done.
fn reload(machine: &Machine) {
    let reloads = || machine.log().matches("configuration reloaded").count();
    let before = reloads();
    machine.signal("HUP");
    wait(&format!("{} to reload", machine.name), TEST_TIMEOUT, || {
        (reloads() > before)
            .then_some(())
            .ok_or_else(|| machine.log())
    });
}

/// Waits until every agent connects to `web` in every datacenter.
fn await_connections(deployment: &Deployment) {
    for from in deployment.datacenters() {
        for to in deployment.datacenters() {
            wait(&format!("{from} to reach {to}"), TEST_TIMEOUT, || {
                deployment
                    .agent(from)
                    .connect(&format!("web.service.{to}.consul"))
            });
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_lost_ca_key_is_replaced_on_the_machines_and_not_remotely() {
    let deployment = Deployment::start("lost-key");
    deployment.namespaces();
    rotate_secrets(&deployment);
    let [create, trust, install, distrust, check] = [
        "lost-key-create",
        "lost-key-trust",
        "lost-key-install",
        "lost-key-distrust",
        "lost-key-check",
    ]
    .map(code_block);
    let operator = deployment.server("dc1");
    for server in deployment.servers("dc1") {
        server.kill();
        fs::remove_file(server.config_dir.join(CA_KEY)).unwrap();
    }
    deployment
        .servers("dc1")
        .into_iter()
        .for_each(Machine::start);
    await_connections(&deployment);
    let admit =
        || succeeded(&operator.cli(&["federation", "token", "create", "-datacenter", "dc4"]));
    wait("the refusal of a join token", TEST_TIMEOUT, || {
        let refused = admit().unwrap_err();
        refused.contains("ca_key_file").then_some(()).ok_or(refused)
    });

    operator.shell(&create).unwrap();
    let made = |file: &str| fs::read(operator.home.join("new-ca").join(file)).unwrap();

    // A token with all permissions does not replace the CA, with the new key or without one.
    let old_ca = fs::read(operator.config_dir.join(CA)).unwrap();
    for (flags, reason) in [
        ("", "the CA key is needed"),
        ("-key new-ca/consul-agent-ca-key.pem", "does not match"),
    ] {
        let refused = operator
            .shell(&format!("causeway federation rotate authority {flags}"))
            .unwrap_err();
        assert!(refused.contains(reason), "{refused}");
    }
    for machine in &deployment.machines {
        assert_eq!(
            fs::read(machine.config_dir.join(CA)).unwrap(),
            old_ca,
            "{}",
            machine.name
        );
    }

    let run_and_reload = |machine: &Machine, step: &str| {
        machine
            .shell(&format!("cd {}\n{step}", machine.datacenter))
            .unwrap();
        reload(machine);
    };
    for machine in &deployment.machines {
        fs::write(machine.config_dir.join("new-ca.pem"), made(CA)).unwrap();
        run_and_reload(machine, &trust);
    }
    await_connections(&deployment);

    for server in deployment
        .machines
        .iter()
        .filter(|machine| machine.is_server())
    {
        let datacenter = &server.datacenter;
        let brought = server.config_dir.join("new");
        fs::create_dir(&brought).unwrap();
        for kind in ["server", "gateway", "cli"] {
            for file in
                ["", "-key"].map(|suffix| format!("{datacenter}-{kind}-consul-0{suffix}.pem"))
            {
                fs::write(brought.join(&file), made(&file)).unwrap();
            }
        }
        run_and_reload(server, &install);
    }
    await_connections(&deployment);

    for machine in &deployment.machines {
        run_and_reload(machine, &distrust);
        assert_eq!(fs::read(machine.config_dir.join(CA)).unwrap(), made(CA));
    }
    await_connections(&deployment);

    for server in deployment.servers("dc1") {
        fs::write(server.config_dir.join(CA_KEY), made(CA_KEY)).unwrap();
    }
    restart_servers(&deployment, "dc1");
    bring_token(operator, &deployment.token("dc1"));
    wait("all links", TEST_TIMEOUT, || {
        let list = operator.shell(&check)?;
        (list.matches("linked").count() == 3)
            .then_some(())
            .ok_or(list)
    });

    // The new key admits and renews, and machines that start again need nothing of the old CA.
    wait("a join token", TEST_TIMEOUT, admit);
    let authority = Authority::from_pem(&made(CA), &made(CA_KEY)).unwrap();
    await_renewal(deployment.server("dc3"), &authority, Kind::Gateway);
    deployment.agent("dc2").kill();
    deployment.agent("dc2").start();
    await_connections(&deployment);
}
