//! A datacenter of Consul with access control, and the new servers beside it.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child, Stdio};

use causeway_testkit::harness::{self, Dir, TEST_TIMEOUT, wait};
use causeway_testkit::manual::code_block;
use serde_json::{Value, json};

use crate::machine::{Machine, column, run, shell, until};
use crate::mock::Mock;

/// Consul's management token.
pub(crate) const ROOT: &str = "5ec2e700-0000-4000-8000-000000000001";
const AGENT: &str = "5ec2e700-0000-4000-8000-000000000002";
/// The token of programs.
pub(crate) const APP: &str = "5ec2e700-0000-4000-8000-000000000003";

const AGENT_RULES: &str =
    r#"node_prefix "" { policy = "write" } service_prefix "" { policy = "read" }"#;
const APP_RULES: &str = r#"key_prefix "" { policy = "write" } key_prefix "secret/" { policy = "deny" }
    session_prefix "" { policy = "write" } service_prefix "" { policy = "write" }
    node_prefix "" { policy = "read" } agent_prefix "" { policy = "read" }"#;
pub(crate) const DNS_RULES: &str =
    r#"node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }"#;

/// A code block of the manual, to which arguments can be appended.
pub(crate) fn block(name: &str) -> String {
    code_block(name).trim().to_owned()
}

/// The numbers of machines.
pub(crate) struct Size {
    pub(crate) old_servers: u8,
    pub(crate) new_servers: u8,
    pub(crate) agents: u8,
}

/// A size with one server of Consul.
pub(crate) fn size(new_servers: u8, agents: u8) -> Size {
    Size {
        old_servers: 1,
        new_servers,
        agents,
    }
}

pub(crate) struct Site {
    pub(crate) datacenter: &'static str,
    /// Consul's servers in its primary datacenter, if that is another one.
    wan: Vec<Ipv4Addr>,
    pub(crate) old: Vec<Machine>,
    pub(crate) new: Vec<Machine>,
    pub(crate) agents: Vec<Machine>,
    /// `None`: the real Consul runs, with TLS.
    pub(crate) mock: Option<Mock>,
    /// The server of the primary datacenter, if that is another one.
    pub(crate) primary: Option<Machine>,
    pub(crate) dir: Dir,
}

impl Site {
    pub(crate) fn with_consul(name: &str, size: &Size) -> Self {
        Self::start(name, size, false, false)
    }

    pub(crate) fn with_mock(name: &str, size: &Size) -> Self {
        Self::start(name, size, true, false)
    }

    /// As [`Site::with_mock`], with new servers that join a federation and only dial out.
    pub(crate) fn in_federation(name: &str, size: &Size) -> Self {
        Self::start(name, size, true, true)
    }

    /// Two datacenters of the real Consul in one WAN federation, of which the first is the primary.
    pub(crate) fn wan_federation(name: &str, size: &Size) -> [Self; 2] {
        let [first, mut second] = [(); 2].map(|()| Self::stopped(name, size, false, false));
        second.datacenter = "dc2";
        second.wan = first.old.iter().map(|it| it.address).collect();
        let create = block("move-create-all")
            .replace(
                "10.1.0.11,10.1.0.12,10.1.0.13",
                &first.new_addresses(":8443"),
            )
            .replace(
                "10.2.0.11,10.2.0.12,10.2.0.13",
                &second.new_addresses(":8443"),
            );
        run(&first.dir.0, &create).unwrap();
        first.start_new_servers();
        first.start_consul();
        let copy = format!("cp -r consul dc1 dc2 {}", second.dir.0.display());
        run(&first.dir.0, &copy).unwrap();
        second.start_new_servers();
        second.start_consul();
        [first, second]
    }

    fn start(name: &str, size: &Size, is_mock: bool, is_federated: bool) -> Self {
        let site = Self::stopped(name, size, is_mock, is_federated);
        site.start_primary();
        site.create_new_servers();
        site.start_new_servers();
        site.start_consul();
        site.wait_for_good_status();
        site
    }

    /// The machines, on which nothing runs yet.
    pub(crate) fn stopped(name: &str, size: &Size, is_mock: bool, is_federated: bool) -> Self {
        let dir = Dir::new(name);
        let (b, c): (u8, u8) = (rand::random_range(128..255), rand::random());
        let machine = |name: &str, d| Machine::new(&dir.0, name, Ipv4Addr::new(127, b, c, d));
        let machines = |prefix: &str, first: u8, count: u8| -> Vec<Machine> {
            let one = |n| machine(&format!("{prefix}{n}"), first + n);
            (1..=count).map(one).collect()
        };
        let old = machines("old", 0, size.old_servers);
        Self {
            datacenter: "dc1",
            wan: Vec::new(),
            mock: is_mock.then(|| Mock::start(old[0].at(8500))),
            old,
            new: machines("new", 10, size.new_servers),
            agents: machines("agent", 20, size.agents),
            primary: is_federated.then(|| machine("primary", 100)),
            dir,
        }
    }

    pub(crate) fn start_consul(&self) {
        fs::write(self.dir.0.join("consul-token"), ROOT).unwrap();
        let certificates = "mkdir consul; cd consul; causeway tls ca create
            for kind in server client cli; do for dc in dc1 dc2; do causeway tls cert create -$kind -dc $dc; done; done";
        if self.mock.is_none() && self.wan.is_empty() {
            run(&self.dir.0, certificates).unwrap();
        }
        for machine in &self.old {
            self.configure_consul(machine, "server");
            self.start_consul_on(machine);
        }

        let server = &self.old[0];
        if self.wan.is_empty() {
            Self::create_tokens(server);
        } else {
            until(server, "/v1/acl/replication", ROOT, |it| {
                // The policies may arrive after the tokens.
                ["ReplicatedIndex", "ReplicatedTokenIndex"]
                    .iter()
                    .all(|list| it[list].as_u64() > Some(0))
            });
        }

        for machine in &self.agents {
            self.configure_consul(machine, "client");
            self.start_consul_on(machine);
        }
        if self.mock.is_none() {
            for machine in &self.agents {
                let check = json!({"TTL": "1h"});
                let web =
                    json!({"Name": "web", "Port": 80, "Tags": [machine.name], "Check": check});
                machine.put("/v1/agent/service/register", APP, &web);
                machine.put("/v1/agent/check/pass/service:web", APP, &"");
            }
        }
        self.wait_for_instances(server);
    }

    fn create_tokens(server: &Machine) {
        for (name, rules, secret) in [("agent", AGENT_RULES, AGENT), ("app", APP_RULES, APP)] {
            server.put(
                "/v1/acl/policy",
                ROOT,
                &json!({"Name": name, "Rules": rules}),
            );
            let token = json!({"SecretID": secret, "Policies": [{"Name": name}]});
            server.put("/v1/acl/token", ROOT, &token);
        }
        server.put(
            "/v1/acl/policy",
            ROOT,
            &json!({"Name": "dns", "Rules": DNS_RULES}),
        );
        let anonymous = json!({"Description": "Anonymous Token", "Policies": [{"Name": "dns"}]});
        server.put(
            "/v1/acl/token/00000000-0000-0000-0000-000000000002",
            ROOT,
            &anonymous,
        );
    }

    fn configure_consul(&self, machine: &Machine, kind: &str) {
        let servers: Vec<_> = self.old.iter().map(|it| it.address).collect();
        let datacenter = self.datacenter;
        let mut config = json!({
            "limits": {"http_max_conns_per_client": 4000},
            "datacenter": datacenter, "primary_datacenter": "dc1", "node_name": machine.name,
            "bind_addr": machine.address, "client_addr": machine.address,
            "retry_join": servers, "retry_interval": "1s", "disable_update_check": true,
            "encrypt": "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=",
            "acl": {"enabled": true, "default_policy": "deny", "tokens": {"agent": AGENT}},
        });
        if kind == "server" {
            config["server"] = true.into();
            config["bootstrap_expect"] = self.old.len().into();
            config["acl"]["tokens"] = json!({"master": ROOT, "agent": ROOT});
            if !self.wan.is_empty() {
                config["retry_join_wan"] = json!(self.wan);
                config["acl"]["enable_token_replication"] = true.into();
                config["acl"]["tokens"] = json!({"replication": ROOT, "agent": ROOT});
            }
        }

        if self.mock.is_some() {
            // The mock's agents have no data directory that could be taken over.
            if kind == "client" {
                config["service"] =
                    json!({"name": "web", "port": 80, "tags": [machine.name], "token": APP});
            }
        } else {
            for (key, from, to) in [
                ("ca_file", "consul-agent-ca.pem".to_owned(), "ca.pem"),
                (
                    "cert_file",
                    format!("{datacenter}-{kind}-consul-0.pem"),
                    "agent.pem",
                ),
                (
                    "key_file",
                    format!("{datacenter}-{kind}-consul-0-key.pem"),
                    "agent-key.pem",
                ),
            ] {
                let text = fs::read_to_string(self.dir.0.join("consul").join(from)).unwrap();
                machine.write(&format!("etc/consul.d/{to}"), &text);
                config[key] = json!(machine.home.join("etc/consul.d").join(to));
            }
            config["ports"] = json!({"https": 8501});
            config["verify_incoming"] = (kind == "server").into();
            config["verify_outgoing"] = true.into();
            config["verify_server_hostname"] = true.into();
        }
        machine.write("etc/consul.d/consul.json", &config);
    }

    pub(crate) fn start_consul_on(&self, machine: &Machine) {
        machine.start(&match self.mock {
            Some(_) => "causeway agent -config-dir etc/consul.d -data-dir mock".to_owned(),
            None => format!(
                "{} agent -config-dir etc/consul.d -data-dir opt/consul",
                harness::consul()
            ),
        });
    }

    /// Follows step 1.
    pub(crate) fn prepare_consul(&self) {
        for machine in &self.agents {
            machine.write("etc/consul.d/dns-cache.json", &block("move-dns-cache"));
            machine.put("/v1/agent/reload", ROOT, &"");
        }
        let (server, agent) = (&self.old[0], &self.agents[0]);
        let check = block("move-check").replace("127.0.0.1", &server.address.to_string());
        run(&self.dir.0, &below(&agent.home, &check)).unwrap();
    }

    fn start_server(machine: &Machine, datacenter: &str, listens: bool) {
        run(&machine.home, &format!("cp -r ../{datacenter} .")).unwrap();
        let mut own = json!({
            "node_name": machine.name, "bind_addr": machine.address, "client_addr": machine.address,
            "ports": {"http": 8500}, "retry_interval": "1s", "data_dir": machine.home.join("data"),
        });
        if listens {
            own["gateway"] = json!({"listen": machine.at(8443)});
        }
        machine.write(&format!("{datacenter}/this-machine.json"), &own);
        machine.start(&format!("causeway agent -config-dir {datacenter}"));
    }

    /// Starts a federation of the datacenter dc0, if the site has a machine for it.
    pub(crate) fn start_primary(&self) {
        let Some(primary) = &self.primary else { return };
        let create = format!("causeway federation create dc0={}", primary.at(8443));
        run(&self.dir.0, &create).unwrap();
        Self::start_server(primary, "dc0", true);
    }

    /// Runs a command with the management token of dc0.
    pub(crate) fn at_primary(&self, command: &str) -> Result<String, String> {
        let address = self.primary.as_ref().unwrap().at(8501);
        run(
            &self.dir.0,
            &format!(". dc0/env; export CONSUL_HTTP_ADDR=https://{address}; {command}"),
        )
    }

    fn join_token(&self) -> String {
        let create = "causeway federation token create -datacenter dc1 -format=json >join-token";
        wait("a join token", TEST_TIMEOUT, || self.at_primary(create));
        let printed = fs::read(self.dir.0.join("join-token")).unwrap();
        let printed: Value = serde_json::from_slice(&printed).unwrap();
        printed["Token"].as_str().unwrap().to_owned()
    }

    fn new_addresses(&self, port: &str) -> String {
        let servers: Vec<_> = self
            .new
            .iter()
            .map(|it| format!("{}{port}", it.address))
            .collect();
        servers.join(",")
    }

    /// Writes the directory of step 2. The gateways get a port that needs no privileges.
    pub(crate) fn create_new_servers(&self) {
        let (line, port) = match &self.primary {
            Some(_) => (block("move-join").replace("TOKEN", &self.join_token()), ""),
            None => (block("move-create"), ":8443"),
        };
        let line = line.replace("10.1.0.11,10.1.0.12,10.1.0.13", &self.new_addresses(port));
        run(&self.dir.0, &line).unwrap();
    }

    /// Follows the rest of step 2, and step 4.
    pub(crate) fn start_new_servers(&self) {
        let datacenter = self.datacenter;
        for machine in &self.new {
            Self::start_server(machine, datacenter, self.primary.is_none());
        }

        run(
            &self.dir.0,
            &block("move-agent-directory").replace("dc1", datacenter),
        )
        .unwrap();

        for machine in &self.agents {
            run(&machine.home, &format!("cp -r ../{datacenter}/agent .")).unwrap();
            if self.mock.is_none() {
                machine.write(
                    "agent/move.json",
                    &below(&machine.home, &block("move-agent-config")),
                );
            }
        }
    }

    /// The script that runs a command with the variables of step 3, at a new server that is up.
    fn script(&self, command: &str) -> String {
        let step = block("move-start");
        let mut variables = step
            .rsplit_once('\n')
            .unwrap()
            .0
            .replace("dc1", self.datacenter);
        match &self.mock {
            Some(mock) => {
                variables += &format!(
                    "\nconsul='-from {} -other-token-file consul-token'",
                    mock.url
                );
            }
            None => {
                for (number, machine) in (1..=3).zip(self.old.iter().cycle()) {
                    variables = variables.replace(
                        &format!("10.1.0.{number}:"),
                        &format!("{}:", machine.address),
                    );
                }
            }
        }
        if self.primary.is_some() {
            variables += "\nconsul=\"$consul -token-file dc0/token\"";
        } else if !self.wan.is_empty() {
            variables += "\nconsul=\"$consul -token-file dc1/token\"";
        }
        format!(
            "{variables}\nexport CONSUL_HTTP_ADDR=https://{}\nexec {command}",
            self.console().at(8501)
        )
    }

    /// A new server for the commands: a follower if there is one, since tests kill the leader.
    pub(crate) fn console(&self) -> &Machine {
        let leader = Self::leader(&self.new);
        let mut followers = self.new.iter().filter(|it| it.name != leader.name);
        let is_up = |it: &&Machine| it.http("GET", "/v1/status/leader", "", "").code == 200;
        followers.find(is_up).unwrap_or(leader)
    }

    pub(crate) fn command(&self, command: &str) -> Result<String, String> {
        self.prepared(command)()
    }

    /// A command whose server is chosen now, while all of them respond.
    pub(crate) fn prepared(&self, command: &str) -> impl Fn() -> Result<String, String> + use<> {
        let (directory, script) = (self.dir.0.clone(), self.script(command));
        move || run(&directory, &script)
    }

    /// The line of the manual with `move start` or `move finish`.
    pub(crate) fn line(verb: &str) -> String {
        let step = block(match verb {
            "start" => "move-start",
            "finish" => "move-finish",
            _ => panic!("the manual has no step {verb}"),
        });
        step.lines().last().unwrap().trim().to_owned()
    }

    /// Runs `move start` or `move finish` until it succeeds.
    pub(crate) fn step(&self, verb: &str) -> String {
        wait(verb, TEST_TIMEOUT, || self.command(&Self::line(verb)))
    }

    /// Waits until `move status` exits with 0.
    pub(crate) fn wait_for_good_status(&self) {
        wait("a good status", TEST_TIMEOUT, || {
            self.command("causeway move status")
        });
    }

    /// Waits until `move status` fails with this text.
    pub(crate) fn wait_for_warning(&self, text: &str) {
        wait(text, TEST_TIMEOUT, || {
            match self.command("causeway move status") {
                Err(output) if output.contains(text) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    }

    /// Waits until `move start` or `move finish` fails with this text. It must not succeed.
    pub(crate) fn expect_refusal(&self, verb: &str, text: &str) {
        wait(text, TEST_TIMEOUT, || {
            let output = self.command(&Self::line(verb)).unwrap_err();
            output.contains(text).then_some(()).ok_or(output)
        });
    }

    /// Follows step 8.
    pub(crate) fn stop_consul(&self) {
        wait("the last minute", TEST_TIMEOUT, || {
            match self.command("causeway move status")? {
                text if text.contains("Stop Consul's servers now") => Ok(()),
                text => Err(text),
            }
        });
        self.old.iter().for_each(|server| server.stop("KILL"));
    }

    /// Starts `move start` or `move finish` in the background.
    pub(crate) fn begin(&self, verb: &str) -> Child {
        let mut command = shell(&self.dir.0, &self.script(&Self::line(verb)));
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().unwrap()
    }

    /// The management token of the new servers.
    pub(crate) fn token(&self) -> String {
        let token = fs::read_to_string(self.dir.0.join("dc1/token")).unwrap();
        token.trim().to_owned()
    }

    /// The server that says of itself that it leads.
    pub(crate) fn leader(servers: &[Machine]) -> &Machine {
        wait("a leader", TEST_TIMEOUT, || {
            let leads = |it: &&Machine| {
                it.http("GET", "/v1/status/leader", "", "").json() == Ok(json!(it.at(8300)))
            };
            servers.iter().find(leads).ok_or_else(String::new)
        })
    }

    pub(crate) fn start_causeway_on(&self, machine: &Machine) {
        machine.start(&below(&machine.home, &block("move-agent")));
    }

    /// Follows step 5. `signal` stops Consul.
    pub(crate) fn switch(&self, machine: &Machine, signal: &str) {
        machine.stop(signal);
        self.start_causeway_on(machine);
        self.wait_until_listed(machine, false);
    }

    pub(crate) fn switch_back(&self, machine: &Machine, signal: &str) {
        machine.stop(signal);
        self.start_consul_on(machine);
        self.wait_until_listed(machine, true);
    }

    /// Waits until `move status` has a machine under one product alone, and both products have all
    /// instances.
    fn wait_until_listed(&self, machine: &Machine, runs_consul: bool) {
        until(&self.new[0], "/v1/operator/move", &self.token(), |status| {
            let all = status["Machines"].as_array().unwrap().iter();
            let rows: Vec<_> = all.filter(|it| it["Name"] == machine.name).collect();
            matches!(rows[..], [row] if row["RunsConsul"] == runs_consul && row["Status"] == "alive")
        });
        let (owner, other) = match runs_consul {
            true => (&self.old[0], &self.new[0]),
            false => (&self.new[0], &self.old[0]),
        };
        let path = format!("/v1/health/node/{}", machine.name);
        for (server, has, lacks) in [
            (owner, "serfHealth", "mirroredSerfHealth"),
            (other, "mirroredSerfHealth", "serfHealth"),
        ] {
            until(server, &path, ROOT, |checks| {
                let ids = column(checks, "/CheckID");
                ids.contains(&has) && !ids.contains(&lacks)
            });
            self.wait_for_instances(server);
        }
        self.wait_for_instances(machine);
    }

    /// Waits until a machine sees a healthy `web` on every agent.
    pub(crate) fn wait_for_instances(&self, at: &Machine) {
        let all: Vec<&str> = self.agents.iter().map(|it| it.name.as_str()).collect();
        until(at, "/v1/health/service/web?passing", APP, |found| {
            column(found, "/Node/Node") == all
        });
    }

    /// Switches Consul's ACLs off, and moves a datacenter that has one machine of each kind.
    pub(crate) fn move_without_acls(&self) {
        let (old, new, agent) = (&self.old[0], &self.new[0], &self.agents[0]);
        for machine in [old, agent] {
            machine.stop("KILL");
            let path = machine.home.join("etc/consul.d/consul.json");
            let mut config: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
            config.as_object_mut().unwrap().remove("acl");
            fs::write(path, config.to_string().replace(APP, "")).unwrap();
            machine.restart();
        }
        if self.mock.is_none() {
            agent.put(
                "/v1/agent/service/register",
                "",
                &json!({"Name": "web", "Port": 80}),
            );
            agent.put("/v1/agent/check/deregister/service:web", "", &"");
        }
        agent.put("/v1/kv/open", "", &"1");
        self.expect_refusal("start", "acl.default_policy");

        new.stop("KILL");
        run(&new.home, &block("move-allow")).unwrap();
        new.restart();
        self.step("start");
        agent.stop("TERM");
        self.start_causeway_on(agent);
        until(old, "/v1/health/service/web?passing", "", |found| {
            found.to_string().contains("mirroredSerfHealth")
        });
        agent.put("/v1/kv/open", "", &"2");
        self.step("finish");
        assert_eq!(agent.get("/v1/kv/open?raw", ""), 2);
        until(agent, "/v1/health/service/web?passing", "", |found| {
            column(found, "/Node/Node") == ["agent1"]
        });
    }

    pub(crate) fn mock(&self) -> &Mock {
        self.mock.as_ref().unwrap()
    }
}

/// Moves the absolute paths of the manual below a directory.
fn below(home: &Path, text: &str) -> String {
    let home = home.display();
    text.replace("/etc/consul.d", &format!("{home}/etc/consul.d"))
        .replace("/opt/consul", &format!("{home}/opt/consul"))
}
