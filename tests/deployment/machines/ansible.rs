//! The real Ansible runs the playbook of `packaging` with the manual's inventory.
//!
//! Each machine has namespaces with its own `/etc`, `/var/lib` and host name, which Ansible enters through
//! its shell. Only systemd is replaced, by a script that runs the units' commands.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::process::Command;

use causeway_testkit::deployment::{Deployment, Machine, Uplink, succeeded};
use causeway_testkit::harness::{TEST_TIMEOUT, causeway, wait};
use causeway_testkit::manual::code_block;
use causeway_testkit::repository;
use serde_json::{Value, json};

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

/// Three servers in dc1, one in dc2, and a client in each, which the playbook has deployed.
struct Fleet {
    _pipes: Vec<fs::File>,
    deployment: Deployment,
}

impl Fleet {
    fn deploy(name: &str) -> Self {
        let mut deployment = Deployment::empty(name);
        deployment.add_datacenter("dc1", &private(1, 3), &Uplink::Routed);
        deployment.add_datacenter("dc2", &private(2, 1), &Uplink::Routed);
        deployment.add_public_networks();
        let control = &deployment.dir.0;
        fs::create_dir(control.join("host_vars")).unwrap();
        for machine in &deployment.machines {
            let variables = json!({
                "ansible_connection": "local",
                "ansible_shell_executable": machine.home.join("shell"),
                "ansible_python_interpreter": "python3",
            });
            let path = control.join(format!("host_vars/{}.json", machine.name));
            fs::write(path, variables.to_string()).unwrap();
        }
        symlink(repository().join("packaging"), control.join("packaging")).unwrap();
        symlink(causeway(), control.join("causeway")).unwrap();

        let fleet = Self {
            _pipes: deployment.machines.iter().map(prepare).collect(),
            deployment,
        };
        assert_eq!(fleet.play(&inventory()), 6);
        fleet.await_service("web");
        fleet
    }

    fn run(&self, inventory: &str, arguments: &str) -> Result<String, String> {
        let control = &self.deployment.dir.0;
        fs::write(control.join("inventory.yml"), inventory).unwrap();
        let script = format!(
            "cd {}; export PATH=$PWD:$PATH ANSIBLE_HOME=$PWD/ansible ANSIBLE_REMOTE_TMP=$PWD/ansible/tmp LC_ALL=C.UTF-8\n{} {arguments}",
            control.display(),
            code_block("ansible-run").trim_end()
        );
        let result = self.deployment.server("dc1").shell(&script);
        let (Ok(output) | Err(output)) = &result;
        eprintln!("{output}");
        result
    }

    /// Returns the number of machines on which something has changed.
    fn play(&self, inventory: &str) -> usize {
        let output = self
            .run(inventory, "--diff")
            .unwrap_or_else(|_| panic!("the playbook failed"));
        assert!(!output.contains("PRIVATE KEY") && !output.contains("initial_management"));
        let recap = output.split_once("PLAY RECAP").unwrap().1;
        let machines = self.deployment.machines.len();
        assert_eq!(recap.matches("failed=0").count(), machines);
        machines - recap.matches("changed=0 ").count()
    }

    /// Returns the output of a run that must fail.
    fn fail(&self, inventory: &str, arguments: &str) -> String {
        self.run(inventory, arguments)
            .expect_err("the playbook succeeded")
    }

    fn on(&self, machine: &str, script: &str) -> String {
        run_on(self.deployment.machine(machine), script).unwrap()
    }

    /// The names of the machines on which a script succeeds.
    fn those(&self, script: &str) -> Vec<&str> {
        let machines = self.deployment.machines.iter();
        machines
            .filter(|machine| run_on(machine, script).is_ok())
            .map(|machine| machine.name.as_str())
            .collect()
    }

    fn stopped(&self) -> Vec<&str> {
        self.those("! systemctl is-active causeway")
    }

    /// The machines whose agents were started since the last call, even without success.
    fn started(&self) -> Vec<&str> {
        self.those("test -s /var/lib/starts; : >/var/lib/starts")
    }

    /// The machines that have this text in the settings that their next start would read.
    fn configured_with(&self, text: &str) -> Vec<&str> {
        self.those(&format!(
            "grep -rq --include settings.json {text} /etc/causeway"
        ))
    }

    fn await_service(&self, name: &str) {
        let script = format!(
            "causeway health; causeway catalog nodes -service {name}; causeway catalog nodes -datacenter dc2"
        );
        wait(name, TEST_TIMEOUT, || {
            let nodes = run_on(self.deployment.server("dc1"), &script)?;
            (nodes.contains("dc1-agent") && nodes.contains("dc2-agent"))
                .then_some(())
                .ok_or(nodes)
        });
    }

    /// The services that a server exports. No change of them may be waiting.
    fn exported(&self, server: &str) -> Vec<String> {
        let exports = self.on(server, "causeway federation exports -format=json");
        let exports: Value = serde_json::from_str(&exports).unwrap();
        assert_eq!(exports["Pending"], Value::Null);
        let rules = exports["Rules"].as_array().unwrap().iter();
        let services = rules.flat_map(|rule| rule["Services"].as_array().unwrap());
        services
            .map(|name| name.as_str().unwrap().to_owned())
            .collect()
    }

    /// Occupies a port of a machine.
    fn occupy(&self, machine: &str, port: u16) -> TcpListener {
        let machine = self.deployment.machine(machine);
        machine.within(|| TcpListener::bind(("127.0.0.1", port)).unwrap())
    }
}

const NONE: [&str; 0] = [];
const SERVERS: [&str; 4] = [
    "dc1-server-1",
    "dc1-server-2",
    "dc1-server-3",
    "dc2-server-1",
];
/// For runs that are expected to wait in vain.
const IMPATIENT: &str = "-e causeway_health_timeout=20";

fn inventory() -> String {
    code_block("ansible-inventory")
}

fn with_server_settings(settings: &str) -> String {
    let heading = "    causeway_servers:\n";
    let variables = format!("      vars: {{ causeway_settings: {{ {settings} }} }}\n");
    inventory().replace(heading, &format!("{heading}{variables}"))
}

/// Replaces the manual's `causeway_exports` with another variable.
fn in_place_of_exports(variable: &str) -> String {
    let inventory = inventory();
    let mut lines = inventory.lines();
    let exports = lines.find(|line| line.contains("causeway_exports:"));
    inventory.replace(exports.unwrap().trim_start(), variable)
}

fn exporting(service: &str) -> String {
    in_place_of_exports(&format!(
        "causeway_exports: [{{ to: '*', services: [{service}], operations: [connect] }}]"
    ))
}

#[test]
#[ignore = "on request: .ci/nightly automation"]
fn the_playbook_deploys_once_and_survives_rotations() {
    let fleet = Fleet::deploy("ansible");
    let hub = "dc1-server-1";
    assert_eq!(fleet.play(&inventory()), 0);
    fleet.on(
        hub,
        "for what in gossip tokens authority; do causeway federation rotate $what; done",
    );
    assert_eq!(fleet.play(&inventory()), 0);

    // The settings restart the servers, and the new service needs a new join token.
    let changed = inventory().replace("name: web", "name: shop").replace(
        "  vars:\n",
        "  vars:\n    causeway_settings: { log_level: warn }\n",
    );
    fleet.started();
    fleet.run(&changed, "--check").unwrap();
    assert_eq!(fleet.started(), NONE);
    assert_eq!(fleet.play(&changed), 5);
    fleet.await_service("shop");

    // The runbook for a theft deletes the ACL token of a running machine.
    let accessor = causeway_proto::machines::acl_accessor("dc1", "dc1-agent");
    fleet.on(hub, &format!("causeway acl token delete -id {accessor}"));
    assert_eq!(fleet.play(&changed), 1);
    fleet.on(hub, &format!("causeway acl token read -id {accessor}"));
    fleet.await_service("shop");
}

#[test]
#[ignore = "on request: .ci/nightly automation"]
fn the_playbook_prints_no_token_and_drops_no_setting() {
    const SECRET: &str = "5ec2e700-0000-4000-8000-000000000002";
    let fleet = Fleet::deploy("ansible-secrets");
    let with_settings = |settings: &str| {
        let variable = format!("  vars:\n    causeway_settings: {{ {settings} }}\n");
        inventory().replace("  vars:\n", &variable)
    };

    let with_tokens = with_settings(&format!("acl: {{ tokens: {{ default: {SECRET} }} }}"))
        .replace("port: 80", &format!("port: 80, token: {SECRET}"));
    let output = fleet.run(&with_tokens, "--check --diff").unwrap();
    assert!(output.contains("changed: [dc1-server-1]") && output.contains("changed: [dc1-agent]"));
    assert!(!output.contains(SECRET));

    fleet.started();
    for (settings, refusal) in [
        (
            "services: [{ name: lost }]",
            "of dc1-agent has the key services",
        ),
        (
            "exports: [{ to: dc2, services: [lost] }]",
            "of dc1-server-1 has the key exports",
        ),
    ] {
        assert!(fleet.fail(&with_settings(settings), "").contains(refusal));
        assert_eq!(fleet.started(), NONE);
        assert_eq!(fleet.configured_with("lost"), NONE);
    }
}

#[test]
#[ignore = "on request: .ci/nightly automation"]
fn the_playbook_admits_a_locked_out_machine_only_by_name() {
    let fleet = Fleet::deploy("ansible-lock-out");
    let hub = "dc1-server-1";
    fleet.on(hub, "causeway federation lock-out dc1-agent");
    let accessor = causeway_proto::machines::acl_accessor("dc1", "dc1-agent");
    let with_its_token = || fleet.those(&format!("causeway acl token read -id {accessor}"));

    let readmit = |name: &str| format!("--limit dc1-agent -e causeway_readmit={name}");
    for arguments in ["--limit dc1-agent", &readmit("dc1-agent-2")] {
        let output = fleet.fail(&inventory(), arguments);
        assert!(output.contains("dc1-agent is locked out"));
        assert!(output.contains("-e causeway_readmit=dc1-agent."));
        assert_eq!(with_its_token(), NONE);
    }

    fleet.run(&inventory(), &readmit("dc1-agent")).unwrap();
    assert!(with_its_token().contains(&hub));
    fleet.await_service("web");
}

#[test]
#[ignore = "on request: .ci/nightly automation"]
fn a_fresh_checkout_rebuilds_a_server_after_all_rotations() {
    let fleet = Fleet::deploy("ansible-rebuilt");
    let (hub, rebuilt) = ("dc1-server-1", "dc1-server-2");
    let is_on = |unit: &str| fleet.those(&format!("ls /var/lib/{unit}.{{enabled,started}}"));
    assert_eq!(is_on("causeway-backup@dc?.timer"), SERVERS);
    assert_eq!(is_on("causeway-reach"), ["dc1-agent", "dc2-agent"]);
    let exports = fleet.on(hub, "causeway federation exports");
    assert!(exports.contains("connect"), "{exports}");

    // The client is off, and so misses the rotations.
    fleet.on(
        "dc1-agent",
        "kill -TERM $(cat /var/lib/pid); flock /var/lib/lock true",
    );
    fleet.on(
        hub,
        "for what in gossip tokens authority; do causeway federation rotate $what; done",
    );
    let erase = "systemctl stop causeway; rm -r /etc/causeway/dc? /var/lib/causeway/* /var/lib/causeway-playbook";
    fleet.on(rebuilt, erase);
    assert_eq!(fleet.play(&inventory()), 2);
    fleet.await_service("web");

    // The first files are of no use to a datacenter without any server.
    fleet.on(
        "dc2-server-1",
        "causeway export-config /etc/causeway/dc2 /var/lib/backup.tar",
    );
    fleet.on("dc2-server-1", "cp -a /var/lib/causeway/dc2 /var/lib/data");
    fleet.on("dc2-server-1", erase);
    let output = fleet.fail(&inventory(), IMPATIENT);
    assert!(output.contains("does not reach all of"));

    let generated = fleet.deployment.dir.0.join("federation");
    fs::remove_dir_all(&generated).unwrap();
    fleet.on("dc2-server-1", erase);
    assert!(
        fleet
            .fail(&inventory(), "")
            .contains("Restore its configuration")
    );
    fleet.on(
        "dc2-server-1",
        "mkdir -p /etc/causeway/dc2; tar xf /var/lib/backup.tar -C /etc/causeway/dc2; mv /var/lib/data /var/lib/causeway/dc2",
    );
    fleet.on(rebuilt, erase);
    assert_eq!(fleet.play(&inventory()), 2);
    assert!(!generated.exists());
    fleet.await_service("web");

    let output = fleet.fail(&inventory().replace("name: web", "name: billing.api"), "");
    assert!(output.contains("is no name for a service"));
}

#[test]
#[ignore = "on request: .ci/nightly automation"]
fn a_server_is_rebuilt_with_its_own_ca_file_and_a_service_whose_token_does_not_exist_yet() {
    let fleet = Fleet::deploy("ansible-own-files");
    for server in SERVERS {
        let copy = "install -m 644 /etc/causeway/dc?/consul-agent-ca.pem /etc/clients.pem";
        fleet.on(server, copy);
    }
    let own_ca = "tls: { https: { ca_file: /etc/clients.pem } }";
    assert_eq!(fleet.play(&with_server_settings(own_ca)), SERVERS.len());

    let rebuilt = "dc1-server-2";
    fleet.on(
        rebuilt,
        "systemctl stop causeway; rm -r /etc/causeway/dc? /var/lib/causeway/* /var/lib/causeway-playbook
         echo '# its own' >>/etc/clients.pem",
    );
    let service = "{ name: exporter, port: 9100, token: 5ec2e700-0000-4000-8000-000000000002 }";
    fleet.play(&with_server_settings(&format!(
        "{own_ca}, services: [{service}]"
    )));
    fleet.on(rebuilt, "grep 'its own' /etc/clients.pem");
}

#[test]
#[ignore = "on request: .ci/nightly automation"]
fn a_typo_in_the_settings_of_servers_restarts_nothing() {
    let fleet = Fleet::deploy("ansible-typo");
    fleet.started();
    for (settings, key) in [
        ("log_levl: debug", "log_levl"),
        // This port is wrong only because the generated file uses it for HTTPS.
        ("ports: { dns: 8501 }", "8501"),
    ] {
        let output = fleet.fail(&with_server_settings(settings), "");
        assert_eq!(fleet.stopped(), NONE);
        assert_eq!(fleet.started(), NONE);
        assert_eq!(fleet.configured_with(key), NONE);
        assert!(output.contains(key) && output.contains("were not installed"));
    }
    fleet.play(&inventory());
    assert_eq!(fleet.started(), NONE);
}

#[test]
#[ignore = "on request: .ci/nightly automation"]
fn a_mistake_in_the_services_stops_no_client() {
    let fleet = Fleet::deploy("ansible-clients");
    fleet.started();
    let clients = "--limit causeway_clients";
    let output = fleet.fail(&inventory().replace("port: 80", "prot: 80"), clients);
    assert_eq!(fleet.stopped(), NONE);
    assert_eq!(fleet.started(), NONE);
    assert_eq!(fleet.configured_with("prot"), NONE);
    assert!(output.contains("services.prot"));

    // These settings are valid, but the first client cannot start with them.
    let _taken = fleet.occupy("dc1-agent", 8700);
    let moved = inventory()
        .replace("node_meta:", "ports: { dns: 8700 }, node_meta:")
        .replace(
            "causeway_services:",
            "causeway_settings: { ports: { dns: 8700 } }, causeway_services:",
        );
    let output = fleet.fail(&moved, clients);
    assert_eq!(fleet.stopped(), NONE);
    assert_eq!(fleet.started(), ["dc1-agent"]);
    assert_eq!(fleet.configured_with("8700"), NONE);
    assert!(output.contains("The previous files are back"));

    // A client in the same batch finishes its restart.
    fleet.fail(&moved, &format!("{clients} -e causeway_client_batch=2"));
    assert_eq!(fleet.stopped(), NONE);
    assert_eq!(fleet.configured_with("8700"), ["dc2-agent"]);
    fleet.await_service("web");
}

#[test]
#[ignore = "on request: .ci/nightly automation"]
fn a_server_that_fails_with_valid_settings_gets_the_previous_ones_back() {
    let fleet = Fleet::deploy("ansible-start");
    fleet.started();
    let _taken = fleet.occupy("dc1-server-2", 8700);
    let output = fleet.fail(&with_server_settings("ports: { dns: 8700 }"), "");
    assert_eq!(fleet.stopped(), NONE);
    assert_eq!(fleet.started(), SERVERS[..2]);
    assert_eq!(fleet.configured_with("8700"), SERVERS[..1]);
    assert!(output.contains("in use") && output.contains("The previous files are back"));
    fleet.await_service("web");

    // With this setting, a server starts, but does not answer where the operator's commands ask.
    let output = fleet.fail(&with_server_settings("ports: { https: 8702 }"), IMPATIENT);
    assert_eq!(fleet.started(), SERVERS[..1]);
    assert_eq!(fleet.configured_with("8702"), NONE);
    assert!(output.contains("did not become a healthy voter"));
    fleet.await_service("web");
}

/// Changes the exports by reloads alone, despite a failure, an interruption and a server that is down.
fn change_exports(fleet: &Fleet) {
    let [first, second, third, _] = SERVERS;
    let two = format!("--limit {first},{second}");
    fleet.started();

    // Only root can read this file, so the settings are valid but the first server cannot reload them.
    // The run is interrupted on the second, just before its reload.
    let unreadable = "/etc/causeway/dc1/unreadable.json";
    fleet.on(first, &format!("umask 077; echo {{}} >{unreadable}"));
    let interrupt = r#"if [ "${1:-}" = reload ]; then kill -KILL $$; exit; fi"#;
    fleet.on(
        second,
        &format!("printf '\\n%s\\n' '{interrupt}' >>/etc/causeway/dc1/env"),
    );
    let output = fleet.fail(&exporting("shop"), &two);
    assert!(output.contains(unreadable) && output.contains("The previous settings are back"));
    assert_eq!(fleet.configured_with("shop"), [second]);
    assert_eq!(fleet.exported(second), ["*"]);
    fleet.on(first, &format!("rm {unreadable}"));
    fleet.on(second, "sed -i '$d' /etc/causeway/dc1/env");

    let output = fleet.fail(&exporting("shop"), &format!("{IMPATIENT} {two}"));
    assert!(output.contains(&format!(
        "The files of {first}, {second} have other exports or imports, which wait for {third}."
    )));

    // Without its shell, the machine is unreachable for Ansible.
    fleet.on(third, "systemctl stop causeway");
    let shell = fleet.deployment.machine(third).home.join("shell");
    let working_shell = fs::read(&shell).unwrap();
    fs::write(&shell, "#!/bin/sh\nexit 255\n").unwrap();
    assert!(fleet.fail(&inventory(), "").contains("unreachable=1"));
    assert_eq!(fleet.configured_with("shop"), [first, second]);
    let others = format!("--limit '!{third}'");
    fleet.run(&in_place_of_exports(""), &others).unwrap();
    assert_eq!(fleet.exported(first), NONE);
    let with_imports = exporting("billing").replace(
        "    causeway_servers:\n",
        "    causeway_servers:\n      vars: { causeway_settings: { imports: [{ from: '*', services: [web] }] } }\n",
    );
    fleet.run(&with_imports, &two).unwrap();
    assert_eq!(fleet.exported(first), ["billing"]);
    assert_eq!(fleet.configured_with("imports"), [first, second]);
    assert_eq!(fleet.started(), NONE);

    // The machine returns, and its server is still stopped.
    fs::write(&shell, working_shell).unwrap();
    assert_eq!(fleet.play(&exporting("web")), 4);
    assert_eq!(fleet.started(), [third]);
    for server in SERVERS {
        assert_eq!(fleet.exported(server), ["web"]);
    }
    assert_eq!(fleet.those("ls /var/lib/causeway-playbook/unloaded"), NONE);
}

#[test]
#[ignore = "on request: .ci/nightly automation"]
fn the_next_run_finishes_an_interrupted_one_but_only_reloads_while_a_server_is_down() {
    let fleet = Fleet::deploy("ansible-interrupted");
    change_exports(&fleet);

    // The exports change again, but the other setting needs restarts.
    let changed = with_server_settings("log_level: warn");
    fleet.on("dc1-server-1", "touch /var/lib/interrupt");
    fleet.fail(&changed, "");
    assert_eq!(fleet.configured_with("warn"), SERVERS[..1]);
    assert_eq!(fleet.started(), NONE);

    // The third server is down and cannot start, whether or not the run includes it.
    fleet.on("dc1-server-3", "systemctl stop causeway");
    let taken = fleet.occupy("dc1-server-3", 8600);
    assert!(fleet.fail(&changed, "").contains("so it is down"));
    assert_eq!(fleet.started(), ["dc1-server-3"]);
    let output = fleet.fail(&changed, &format!("{IMPATIENT} --limit '!dc1-server-3'"));
    assert!(output.contains("does not have 3 healthy voters"));
    assert_eq!(fleet.started(), NONE);

    drop(taken);
    assert_eq!(fleet.play(&changed), 4);
    assert_eq!(fleet.started(), SERVERS);
    assert_eq!(fleet.play(&changed), 0);
}

#[test]
#[ignore = "on request: .ci/nightly automation"]
fn the_playbook_repairs_a_datacenter_without_a_leader() {
    const ISOLATED: &str = r#"{"bind_addr": "127.0.0.1"}"#;
    let fleet = Fleet::deploy("ansible-repair");
    let hub = &SERVERS[..3];
    for server in hub {
        fleet.on(server, "systemctl stop causeway");
    }
    // Two servers run but cannot reach each other, and the third cannot start.
    for (server, settings) in hub
        .iter()
        .zip([ISOLATED, ISOLATED, r#"{"log_levl": "warn"}"#])
    {
        let script = format!("echo '{settings}' >/etc/causeway/dc1/settings.json");
        fleet.on(
            server,
            &format!("{script}; systemctl start causeway || true"),
        );
    }
    assert_eq!(fleet.stopped(), ["dc1-server-3"]);
    fleet.started();

    assert_eq!(fleet.play(&inventory()), 3);
    assert_eq!(fleet.started(), hub);
    fleet.await_service("web");
}
