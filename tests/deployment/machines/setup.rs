//! `causeway setup` on machines that run systemd, as `docs/deploying.md` and `docs/automation.md` say.
//!
//! Only SSH is replaced, by a script that enters the machine with that address.

mod container;

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use causeway_testkit::deployment::{Deployment, Uplink, printed};
use causeway_testkit::harness::{TEST_TIMEOUT, causeway, wait};
use causeway_testkit::manual::code_block;

use self::container::Container;
use super::assert_says;
use crate::manual::private;

const UNCHANGED: &str = "Nothing has changed";
const REFUSED: &str = "Nothing was changed";

/// The containers come first, so that they end before their networks.
struct Company {
    containers: BTreeMap<String, Container>,
    deployment: Deployment,
}

impl Company {
    /// Lays out the networks of dc1, dc2 and so on, each with this number of servers.
    fn new(name: &str, hubs: &[u8], branches: u8) -> Self {
        let mut deployment = Deployment::empty(name);
        let mut numbers = 1..;
        for (servers, number) in hubs.iter().zip(&mut numbers) {
            let servers = private(number, *servers);
            let uplink = Uplink::Forwarded(servers.clone());
            deployment.add_datacenter(&format!("dc{number}"), &servers, &uplink);
        }
        for number in numbers.take(branches.into()) {
            let name = format!("dc{number}");
            deployment.add_datacenter(&name, &private(number, 1), &Uplink::DialsOut);
        }
        deployment.add_public_networks();
        for machine in &deployment.machines {
            let link = deployment.dir.0.join(machine.address.to_string());
            std::os::unix::fs::symlink(&machine.home, link).unwrap();
        }
        fs::create_dir(deployment.dir.0.join("workstation")).unwrap();
        Self {
            containers: BTreeMap::new(),
            deployment,
        }
    }

    /// Gives a machine a new disk with the package.
    fn install(&mut self, name: &str) -> &Container {
        self.containers.remove(name);
        let container = Container::with_package(self.deployment.machine(name));
        self.containers.entry(name.to_owned()).or_insert(container)
    }

    fn machine(&self, name: &str) -> &Container {
        &self.containers[name]
    }

    fn write(&self, file: &str, text: &str) {
        fs::write(self.deployment.dir.0.join("workstation").join(file), text).unwrap();
    }

    /// Runs lines on the operator's machine, and returns all that they print.
    fn run(&self, lines: &str) -> Result<String, String> {
        let script = format!(
            "causeway() {{ \"$0\" \"$@\"; }}\nssh() {{ sh \"../$1/enter\" \"${{@:2}}\"; }}\n{}{lines}",
            code_block("deploy-function")
        );
        let mut command = Command::new("bash");
        command.args(["-e", "-o", "pipefail", "-c", &script, causeway()]);
        command.current_dir(self.deployment.dir.0.join("workstation"));
        let output = command.output().unwrap();
        let text = printed(&output);
        eprintln!("$ {lines}\n{text}");
        if output.status.success() {
            Ok(text)
        } else {
            Err(text)
        }
    }

    #[track_caller]
    fn follow(&self, block: &str) -> String {
        self.run(&code_block(block)).unwrap()
    }

    /// Runs a line that must say something, and leave a machine exactly as it is.
    #[track_caller]
    fn assert_leaves(&self, name: &str, line: &str, is_success: bool, words: &str) {
        let before = self.machine(name).state();
        assert_says(self.run(line), is_success, words);
        assert_eq!(self.machine(name).state(), before, "{line}");
    }

    fn await_health(&self) {
        wait("a good verdict", TEST_TIMEOUT, || {
            self.run("on 10.1.0.1 health")
        });
    }

    /// One server in dc1, with the directory left on the operator's machine.
    fn with_one_hub(name: &str, branches: u8) -> Self {
        let mut company = Self::new(name, &[1], branches);
        company.install("dc1-server-1");
        let create =
            "causeway federation create -publish-dns -public dc1=198.51.100.1 dc1=10.1.0.1";
        company
            .run(&format!("{create} | tail -n 1 >line; . ./line"))
            .unwrap();
        company
    }
}

/// Requests of both branches succeed throughout a drain, and move to the other hub.
fn requests_survive_a_drain(company: &Company) {
    let branches = ["dc3-server-1", "dc4-server-1"].map(|name| company.machine(name));
    let request =
        |branch: &Container| branch.must("curl -sS --max-time 30 http://web.service.consul/");
    assert_eq!(branches.map(request), ["dc1-agent"; 2]);
    let is_drained = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for branch in branches {
            let is_drained = &is_drained;
            scope.spawn(move || {
                wait("requests to reach dc2", TEST_TIMEOUT, || {
                    let answer = request(branch);
                    let has_moved = answer == "dc2-agent" && is_drained.load(Ordering::SeqCst);
                    has_moved.then_some(()).ok_or(answer)
                });
            });
        }
        company.follow("deploy-drain");
        is_drained.store(true, Ordering::SeqCst);
    });
    assert_eq!(branches.map(request), ["dc2-agent"; 2]);
}

#[test]
#[ignore = "on request: .ci/nightly setup"]
fn the_page_leads_from_packages_to_a_failover_and_rebuilds_a_server() {
    let mut company = Company::new("deploying", &[3, 3], 2);
    let proxy = Ipv4Addr::new(10, 4, 0, 100);
    company.deployment.namespaces().require_proxy("dc4", proxy);
    let names = company.deployment.machines.iter().map(|it| it.name.clone());
    for name in Vec::from_iter(names.filter(|it| it != "dc3-agent" && it != "dc4-agent")) {
        company.install(&name);
    }
    assert_eq!(company.containers.len(), 10);
    for name in ["dc1-agent", "dc2-agent"] {
        company
            .deployment
            .machine(name)
            .listen_everywhere("web", 80);
    }
    let own_resolver = "ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf";
    company.machine("dc3-server-1").must(own_resolver);
    company.machine("dc4-server-1").must(
        "systemctl disable --now systemd-resolved; rm -f /etc/resolv.conf; \
         echo nameserver 127.0.0.1 >/etc/resolv.conf; systemctl restart dnsmasq",
    );

    let created = company.follow("deploy-create");
    let lines = code_block("deploy-servers");
    assert!(
        created.ends_with(&lines.replace(" -backups", "")),
        "{created}"
    );
    company.follow("deploy-exports");
    let wrong = "tar -c dc2 | ssh 10.1.0.2 sudo causeway setup -";
    company.assert_leaves("dc1-server-2", wrong, false, "is for the servers of dc2");
    let first = lines.lines().next().unwrap();
    let dry_run = first.replace("setup", "setup -dry-run");
    company.assert_leaves("dc1-server-1", &dry_run, true, "Would start causeway\n");

    let output = company.follow("deploy-servers");
    assert_eq!(output.matches("waits for other servers").count(), 4);
    assert_eq!(output.matches("is a healthy voter").count(), 2);
    company.write("web.json", &code_block("agent-service"));
    assert_eq!(
        company
            .follow("deploy-machines")
            .matches("is a healthy member")
            .count(),
        2
    );
    assert_eq!(
        company
            .follow("deploy-branches")
            .matches("is a healthy voter")
            .count(),
        2
    );
    company.write("web.hcl", &code_block("deploy-rule"));
    company.follow("deploy-rehearsal");
    company.await_health();
    requests_survive_a_drain(&company);

    company.assert_leaves("dc1-server-1", first, true, UNCHANGED);
    company.assert_leaves("dc1-server-2", wrong, false, "set up as a server of dc1");
    let again = "ssh 10.4.0.1 sudo causeway setup -reach -resolver dnsmasq /etc/causeway/dc4";
    company.assert_leaves("dc4-server-1", again, true, UNCHANGED);
    let server = company.machine("dc1-server-1");
    assert_eq!(
        server.must("find /etc/causeway/dc1/ ! -user causeway -o -type f -perm /077"),
        ""
    );
    server.must(
        "systemctl start causeway-backup@dc1 && systemctl is-enabled causeway-backup@dc1.timer",
    );

    let rotate =
        "for what in gossip tokens authority; do on 10.1.0.1 federation rotate $what; done";
    company.run(rotate).unwrap();
    company.assert_leaves("dc1-server-1", first, true, UNCHANGED);
    company.install("dc1-server-2");
    let outdated = "tar -c dc1 | ssh 10.1.0.2 sudo causeway setup -timeout 5s -";
    assert_says(company.run(outdated), false, "from before a rotation");
    company.install("dc1-server-2");
    assert!(
        company
            .follow("deploy-rebuild")
            .contains("is a healthy voter")
    );
    company.await_health();
}

#[test]
#[ignore = "on request: .ci/nightly setup"]
fn a_machine_without_the_package_resumes_with_the_credentials_of_its_token() {
    let mut company = Company::with_one_hub("interrupted", 1);
    let branch = Container::boot(company.deployment.machine("dc2-server-1"));
    branch.upload(causeway().as_ref(), "/root/causeway");
    // The command is killed after it has redeemed the token, when it first changes a unit.
    branch.must(
        "chmod +x /root/causeway; printf '#!/bin/sh\\n[ $1 != enable ] || exec kill -KILL $PPID\\nexec /usr/bin/systemctl \"$@\"' \
         >/usr/local/sbin/systemctl; chmod +x /usr/local/sbin/systemctl",
    );
    company.containers.insert("dc2-server-1".to_owned(), branch);
    company
        .run("on 10.1.0.1 federation token create -datacenter dc2 >token")
        .unwrap();
    let setup = "ssh 10.2.0.1 'umask 077;' /root/causeway setup -reach -backups - <token";
    let dry_run = setup.replace("setup", "setup -dry-run");
    company.assert_leaves("dc2-server-1", &dry_run, true, "Would redeem the token");
    assert_says(company.run(setup), false, "dc2 has joined");

    company
        .machine("dc2-server-1")
        .must("rm /usr/local/sbin/systemctl");
    assert_says(company.run(setup), true, "is a healthy voter");
    company.assert_leaves("dc2-server-1", setup, true, UNCHANGED);
    let branch = company.machine("dc2-server-1");
    branch.must("systemctl start causeway-backup@dc2 && nft list table ip causeway_reach");
    assert_eq!(branch.must("ls /etc/causeway"), "dc2\n");

    let certificate =
        || branch.must("cat /etc/causeway/dc2/dc2-gateway-consul-0.pem; pgrep -x causeway");
    let before = certificate();
    company
        .run("on 10.1.0.1 federation token create -renew -datacenter dc2 >token")
        .unwrap();
    assert_says(company.run(setup), true, "has new certificates");
    assert!(certificate() != before && certificate().lines().last() == before.lines().last());
    company.assert_leaves("dc2-server-1", setup, true, UNCHANGED);

    // A further gateway, on a machine whose packaged unit has been running with its defaults.
    company
        .install("dc2-agent")
        .must("systemctl enable --now causeway");
    let gateway = "ssh 10.2.0.1 tar -c -C /etc/causeway/dc2 agent | ssh 10.2.0.11 tar -x -C /root
        on 10.1.0.1 federation token create -gateway -datacenter dc2 | ssh 10.2.0.11 causeway setup -settings /root/agent -";
    assert_says(company.run(gateway), true, "is a healthy member of dc2");

    // So has that of a client, whose name and datacenter then change.
    company
        .install("dc2-agent")
        .must("systemctl enable --now causeway");
    company
        .run("on 10.2.0.1 federation token create -node till-1 >token")
        .unwrap();
    let client = "ssh 10.2.0.11 causeway setup - <token";
    assert_says(
        company.run(client),
        true,
        "till-1 is a healthy member of dc2",
    );
    company.assert_leaves("dc2-agent", client, true, UNCHANGED);
    // It takes a further service while it runs, and its files again after it has lost them.
    company
        .machine("dc2-agent")
        .must(r#"umask 077; echo '{"service": {"name": "till"}}' >/etc/causeway/till.json"#);
    let further = "on 10.2.0.1 federation token create -node till-1 -service till | ssh 10.2.0.11 causeway setup -";
    assert_says(company.run(further), true, "reload causeway");
    let restore = "causeway export-config /etc/causeway /root/own.tar && systemctl kill --signal INT causeway && \
        flock /var/lib/causeway/LOCK true && systemctl stop causeway && \
        find /etc/causeway -type f ! -name causeway.hcl -delete && causeway setup /root/own.tar";
    assert_says(
        company.machine("dc2-agent").run(restore),
        true,
        "till-1 is a healthy member of dc2",
    );
    for other in [
        "on 10.2.0.1 federation token create -node till-2 | ssh 10.2.0.11 causeway setup -",
        "on 10.1.0.1 federation token create -node till-1 | ssh 10.2.0.11 causeway setup -",
        "tar -c dc1 | ssh 10.2.0.11 causeway setup -new-address -",
    ] {
        company.assert_leaves("dc2-agent", other, false, REFUSED);
    }
}

#[test]
#[ignore = "on request: .ci/nightly setup"]
fn a_server_waits_for_its_primary_and_one_with_flags_is_left_alone() {
    let mut company = Company::new("order", &[3], 1);
    for name in ["dc1-server-1", "dc2-server-1"] {
        company.install(name);
    }
    let steps = "causeway federation create -public dc1=198.51.100.1 dc1=10.1.0.1,10.1.0.2,10.1.0.3 dc2=10.2.0.1
        tar -c dc1 | ssh 10.1.0.1 causeway setup -
        tar -c dc2 | ssh 10.2.0.1 causeway setup -";
    assert_says(company.run(steps), true, "waits for the servers of dc1");

    company.install("dc1-agent").must(
        "sed 's|^ExecStart=.*|& -server -bootstrap -data-dir=/var/lib/causeway/own|' /lib/systemd/system/causeway.service \
         >/etc/systemd/system/causeway.service; systemctl daemon-reload; systemctl start causeway",
    );
    let setup = "ssh 10.1.0.11 causeway setup /etc/causeway";
    company.assert_leaves("dc1-agent", setup, false, "other flags");
}

#[test]
#[ignore = "on request: .ci/nightly setup"]
fn every_file_of_an_archive_is_placed_or_refused() {
    let mut company = Company::with_one_hub("archive", 0);
    company.machine("dc1-server-1").must(
        "cd /etc/causeway/dc1; mv dc1-gateway-consul-0-key.pem /etc/ssl/gateway.key
         sed -i 's|{{ ConfigDir }}/dc1-gateway-consul-0-key.pem|/etc/ssl/gateway.key|' server.json",
    );
    let export = "ssh 10.1.0.1 causeway export-config /etc/causeway/dc1 - >dc1.tar";
    company.run(export).unwrap();

    company.install("dc1-agent");
    for (source, words) in [
        ("cat dc1.tar", "/etc/ssl/gateway.key. Add -other-files"),
        ("head -c 5120 dc1.tar", "incomplete"),
        ("true", "it is empty"),
        ("tar -c dc1/agent", "no ACL token"),
        (
            "echo '{ \"log_levl\": 1 }' >dc1/a.json; tar -c dc1",
            "a.json",
        ),
    ] {
        let line = format!("{source} | ssh 10.1.0.11 causeway setup -");
        company.assert_leaves("dc1-agent", &line, false, words);
    }
    let setup = "gzip <dc1.tar | ssh 10.1.0.11 causeway setup -other-files -";
    assert_says(company.run(setup), true, "is a healthy voter");
    let voters = company.run("on 10.1.0.1 operator raft list-peers | grep -c ' true '");
    assert_eq!(voters.unwrap(), "2\n");
}

#[test]
#[ignore = "on request: .ci/nightly setup"]
fn the_recipe_for_cloud_init_survives_a_reboot_before_the_join() {
    let mut company = Company::with_one_hub("cloud-init", 0);
    let create = code_block("group-token")
        .replace("causeway", "on 10.1.0.1")
        .replace("'web-*'", "dc1-\\\\*")
        .replace("servers.dc1.example.com", "10.1.0.1");
    let token = company
        .run(&format!("{} 2>/dev/null", create.trim()))
        .unwrap();
    company.write(
        "user-data",
        &code_block("cloud-init").replace("TOKEN", token.trim()),
    );
    company
        .machine("dc1-server-1")
        .must("systemctl stop causeway");

    let seed = "/var/lib/cloud/seed/nocloud";
    let user_data = company.deployment.dir.0.join("workstation/user-data");
    let image = company.install("dc1-agent");
    image.upload(&user_data, &format!("{seed}/user-data"));
    image.must(&format!(
        "echo 'instance-id: first' >{seed}/meta-data; echo 'config: disabled' >{seed}/network-config"
    ));
    company.containers.remove("dc1-agent");
    let machine = company.deployment.machine("dc1-agent");
    machine.listen_everywhere("web", 80);
    let first_boot = Container::boot(machine);
    wait("an attempt to join", TEST_TIMEOUT, || {
        first_boot.run("journalctl -u causeway-setup | grep 'No server has answered'")
    });
    drop(first_boot);

    let second_boot = Container::boot(machine);
    company
        .machine("dc1-server-1")
        .must("systemctl start causeway");
    wait("the join", TEST_TIMEOUT, || {
        second_boot.run("test ! -e /etc/causeway/join-token")
    });
    second_boot.must("systemctl is-enabled causeway && nft list table ip causeway_reach");
    let nodes = company
        .run("on 10.1.0.1 catalog nodes -service web")
        .unwrap();
    assert!(nodes.contains("dc1-agent"), "{nodes}");
}
