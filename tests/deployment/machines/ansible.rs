//! The real Ansible runs the playbook of `packaging` with the manual's inventory.
//!
//! Each machine has namespaces with its own `/etc`, `/var/lib` and host name, which Ansible enters through
//! its Python interpreter. Only systemd is replaced, by a script that runs the units' commands.

use std::fs;
use std::process::Command;

use causeway_testkit::deployment::{Deployment, Machine, Uplink, succeeded};
use causeway_testkit::harness::{TEST_TIMEOUT, causeway, wait};
use causeway_testkit::manual::code_block;
use causeway_testkit::repository;
use serde_json::json;

use crate::manual::private;

/// Installs what the package would, and returns the pipe whose end stops the machine's agent.
fn prepare(machine: &Machine) -> fs::File {
    let mut command = Command::new("bash");
    command
        .arg(repository().join("tests/deployment/machines/prepare.sh"))
        .current_dir(&machine.home);
    command
        .args([&machine.name, &machine.space.as_ref().unwrap().name])
        .arg(causeway())
        .arg(repository());
    succeeded(&command.output().unwrap()).unwrap();
    fs::File::options()
        .read(true)
        .write(true)
        .open(machine.home.join("lib/stdin"))
        .unwrap()
}

fn run_on(machine: &Machine, script: &str) -> Result<String, String> {
    let script =
        format!("for env in /etc/causeway/*/env; do [ ! -e $env ] || . $env; done; {script}");
    succeeded(
        &machine
            .command(machine.home.join("enter"))
            .args(["bash", "-ec", &script])
            .output()
            .unwrap(),
    )
}

#[test]
#[ignore = "on request: .ci/nightly automation"]
fn the_playbook_deploys_once_and_survives_rotations() {
    let mut deployment = Deployment::empty("ansible");
    deployment.add_datacenter("dc1", &private(1, 3), &Uplink::Routed);
    deployment.add_datacenter("dc2", &private(2, 1), &Uplink::Routed);
    let _pipes = Vec::from_iter(deployment.machines.iter().map(prepare));
    let (hub, control) = (deployment.server("dc1"), &deployment.dir.0);
    let inventory = code_block("ansible-inventory");
    fs::create_dir(control.join("host_vars")).unwrap();
    for machine in &deployment.machines {
        let variables = json!({"ansible_connection": "local", "ansible_python_interpreter": machine.home.join("python")});
        fs::write(
            control.join(format!("host_vars/{}.json", machine.name)),
            variables.to_string(),
        )
        .unwrap();
    }
    std::os::unix::fs::symlink(repository().join("packaging"), control.join("packaging")).unwrap();
    std::os::unix::fs::symlink(causeway(), control.join("causeway")).unwrap();

    // Returns the number of machines on which something has changed.
    let play = |inventory: &str| {
        fs::write(control.join("inventory.yml"), inventory).unwrap();
        let script = format!(
            "cd {}; export PATH=$PWD:$PATH ANSIBLE_HOME=$PWD/ansible ANSIBLE_REMOTE_TMP=$PWD/ansible/tmp LC_ALL=C.UTF-8\n{}",
            control.display(),
            code_block("ansible-run")
        );
        let output = hub
            .shell(&script)
            .unwrap_or_else(|output| panic!("{output}"));
        let recap = output.split_once("PLAY RECAP").unwrap().1;
        assert_eq!(
            recap.matches("failed=0").count(),
            deployment.machines.len(),
            "{output}"
        );
        eprintln!("{output}");
        deployment.machines.len() - recap.matches("changed=0 ").count()
    };
    let await_service = |name: &str| {
        wait(name, TEST_TIMEOUT, || {
            let nodes = run_on(
                hub,
                &format!(
                    "causeway health; causeway catalog nodes -service {name}; causeway catalog nodes -datacenter dc2"
                ),
            )?;
            (nodes.contains("dc1-agent") && nodes.contains("dc2-agent"))
                .then_some(())
                .ok_or(nodes)
        });
    };

    assert_eq!(play(&inventory), 6);
    await_service("web");
    assert_eq!(play(&inventory), 0);
    run_on(
        hub,
        "for what in gossip tokens authority; do causeway federation rotate $what; done",
    )
    .unwrap();
    assert_eq!(play(&inventory), 0);

    // The settings restart the servers, and the new service needs a new join token.
    let changed = inventory.replace("name: web", "name: shop").replace(
        "  vars:\n",
        "  vars:\n    causeway_settings: { log_level: warn }\n",
    );
    assert_eq!(play(&changed), 5);
    await_service("shop");

    // The runbook for a theft deletes the ACL token of a running machine.
    let accessor = causeway_proto::machines::acl_accessor("dc1", "dc1-agent");
    run_on(hub, &format!("causeway acl token delete -id {accessor}")).unwrap();
    assert_eq!(play(&changed), 1);
    run_on(hub, &format!("causeway acl token read -id {accessor}")).unwrap();
    await_service("shop");
}
