//! A task of Nomad in bridge mode follows a drain with the settings of `docs/clients.md`.

use std::fs;

use causeway_testkit::deployment::{Daemon, installed_in, succeeded};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::manual::code_block;
use serde_json::json;

use super::{Responder, register, write_resolver};

/// The machine's address in the manual.
const MACHINE: &str = "10.0.1.5";

/// The task appends the answer of each request to a file.
const JOB: &str = r#"
job "shop" {
  group "shop" {
    network {
      mode = "bridge"
    }
    task "shop" {
      driver = "raw_exec"
      config {
        command = "/bin/bash"
        args    = ["-c", "for n in $(seq 6000); do echo $(cat <$(head -n 1 local/db) || echo failed) >>OUTPUT; sleep 0.1; done"]
      }
      template {
        destination = "local/db"
        change_mode = "noop"
        data        = "{{ range service \"db\" }}/dev/tcp/{{ .Address }}/{{ .Port }}\n{{ end }}"
      }
    }
  }
}
"#;

#[test]
#[ignore = "needs clients and root"]
fn a_task_in_bridge_mode_loses_no_request_in_a_drain() {
    let nomad = installed_in("conda/bin", "nomad");
    let deployment = super::start("nomad-bridge");
    let (host, owner) = (deployment.agent("dc1"), deployment.agent("dc2"));
    let _running = [(host, "dc1"), (owner, "dc2")].map(|(machine, id)| {
        register(&deployment, machine, "db", "passing", json!({"ID": id}));
        Responder::start(machine, machine.address, id)
    });
    let failover = json!({"*": {"Datacenters": ["dc2"]}});
    write_resolver(&deployment, json!({"Name": "db", "Failover": failover}));
    let exporter = deployment.server("dc2");
    fs::write(
        exporter.config_dir.join("listeners.hcl"),
        code_block("listener-export"),
    )
    .unwrap();
    exporter.run(&["reload"]);

    let of_manual = |name| code_block(name).replace(MACHINE, &host.address.to_string());
    fs::write(
        host.config_dir.join("nomad.hcl"),
        of_manual("client-nomad-agent"),
    )
    .unwrap();
    host.terminate();
    host.start();

    let config = json!({
        "data_dir": host.home.join("nomad"), "disable_update_check": true, "log_level": "INFO",
        "client": {
            "cpu_total_compute": 1000, "cni_path": "/usr/lib/cni",
            "options": {"fingerprint.denylist": "env_aws,env_gce,env_azure,env_digitalocean"},
        },
        "consul": {"auto_advertise": false, "server_auto_join": false, "client_auto_join": false},
    });
    fs::write(host.home.join("nomad.json"), config.to_string()).unwrap();
    fs::write(host.home.join("consul.hcl"), of_manual("client-nomad")).unwrap();
    let command = |line: &str| {
        let mut command = host.command(&nomad);
        command.args(line.split(' ')).env("CHECKPOINT_DISABLE", "1");
        command
    };
    let run = |line: &str| succeeded(&host.within(|| command(line).output()).unwrap());
    let agent = command("agent -dev -config nomad.json -config consul.hcl");
    let _nomad = Daemon::start(host, agent, "nomad.log");

    let output = host.home.join("answers");
    let job = JOB.replace("OUTPUT", output.to_str().unwrap());
    fs::write(host.home.join("shop.nomad"), job).unwrap();
    wait("Nomad", TEST_TIMEOUT, || run("job run -detach shop.nomad"));
    let answers = || fs::read_to_string(&output).unwrap_or_default();
    let await_answers = |expected: &str| {
        wait(expected, TEST_TIMEOUT, || {
            let (all, last) = (answers(), format!("{expected}\n").repeat(10));
            assert!(!all.contains("failed"), "{all}");
            all.ends_with(&last)
                .then_some(())
                .ok_or("see nomad.log".to_owned())
        });
    };

    await_answers("dc1");
    let operator = deployment.server("dc1");
    operator.run(&["federation", "drain", "dc1"]);
    await_answers("dc2");
    operator.run(&["federation", "drain", "-undo", "dc1"]);
    await_answers("dc1");
    assert!(answers().lines().all(|line| ["dc1", "dc2"].contains(&line)));

    // Nomad removes the task's network namespace only when the task stops.
    run("job stop shop").unwrap();
    wait("the task to stop", TEST_TIMEOUT, || {
        let text = run("job allocs shop")?;
        text.contains("complete").then_some(()).ok_or(text)
    });
}
