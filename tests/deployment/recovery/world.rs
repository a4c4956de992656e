//! A small generated federation, the faults that strike it, and the promises that it must keep.
//!
//! dc1 begins as the primary, and dc2 as its standby. dc3 is never touched, and also replicates the
//! keys below `shared/` from dc1. dc4 may join. All secrets have been rotated once.

use std::sync::atomic::{AtomicU32, Ordering};

use causeway_testkit::deployment::{Deployment, Machine, Options, printed};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::manual::code_block;
use serde_json::json;

use crate::disasters::{bring_token, empty_data_directory, rotate_secrets, without_systemd};

pub(super) fn until<T>(what: &str, check: impl FnMut() -> Result<T, String>) -> T {
    wait(what, TEST_TIMEOUT, check)
}

pub(super) fn contains(text: &str, part: &str) -> Result<(), String> {
    text.contains(part)
        .then_some(())
        .ok_or_else(|| format!("{part:?} is not in {text}"))
}

/// Lets every gateway accept links, as the generated files say.
pub(super) const OPTIONS: Options<'static> = Options {
    published: true,
    prepare: &|machine| {
        machine.edit_config("this-machine.json", |config| {
            config["gateway"] = json!({ "listen": format!("{}:8443", machine.address) });
        });
    },
};

pub(super) struct World {
    pub(super) deployment: Deployment,
    pub(super) primary: &'static str,
    pub(super) members: Vec<&'static str>,
    /// The token with all permissions in all datacenters.
    pub(super) admin: String,
    /// Secrets that must not work anywhere.
    pub(super) revoked: Vec<String>,
    /// The number of the last probe that reached all replicas.
    probes: AtomicU32,
}

impl World {
    pub(super) fn start(name: &str) -> Self {
        Self::create(Deployment::on_loopback(name, &[1, 1, 1, 1]))
    }

    pub(super) fn create(deployment: Deployment) -> Self {
        Self::create_with(deployment, rotate_secrets)
    }

    /// `past` is what happens to the new federation before it gets its data.
    pub(super) fn create_with(deployment: Deployment, past: fn(&Deployment)) -> Self {
        let members = vec!["dc1", "dc2", "dc3"];
        let mut command = "causeway federation create -standby dc2".to_owned();
        for name in &members {
            let servers = deployment.servers(name).into_iter();
            let addresses: Vec<_> = servers
                .map(|server| format!("{}:8443", server.address))
                .collect();
            command += &format!(" {name}={}", addresses.join(","));
        }
        deployment.create(&command, &OPTIONS);
        deployment.publish();
        past(&deployment);
        let world = Self {
            admin: deployment.token("dc1"),
            deployment,
            primary: "dc1",
            members,
            revoked: Vec::new(),
            probes: AtomicU32::new(0),
        };

        // A token of the primary's configuration exists in an empty primary, too.
        let three = world.server("dc3");
        let reader = world
            .deployment
            .create_token("key_prefix \"shared/\" { policy = \"read\" }");
        three.write_config("keys.json", &json!({ "kv_replication": { "from": "dc1", "prefix": "shared/", "token": reader.secret } }));
        until("a reload", || world.run("dc3", "causeway reload"));
        for server in world.deployment.servers("dc1") {
            let token = json!({ "name": "keys", "secret": reader.secret, "rules": "key_prefix \"shared/\" { policy = \"read\" }" });
            server.edit_config("server.json", |config| {
                config["acl"]["initial_tokens"]
                    .as_array_mut()
                    .unwrap()
                    .push(token)
            });
        }

        let query = json!({ "Name": "kept", "Service": { "Service": "consul" } });
        world
            .server("dc1")
            .http("POST", "/v1/query", &world.admin, &query.to_string())
            .ok()
            .unwrap();
        world.run("dc1", "causeway kv put shared/kept 1").unwrap();
        world.write_rule("kept", 1);
        world.await_health();
        until("the first replicas", || world.check_replicas());
        world
    }

    pub(super) fn server(&self, datacenter: &str) -> &Machine {
        self.deployment.server(datacenter)
    }

    /// Runs commands on a server, with the token in `admin-token`.
    pub(super) fn run(&self, datacenter: &str, script: &str) -> Result<String, String> {
        let script = format!("export CONSUL_HTTP_TOKEN_FILE=admin-token\n{script}");
        self.run_as_written(datacenter, &script)
    }

    /// Runs commands as the manual does: they use the server's own token, unless they name
    /// `admin-token`.
    pub(super) fn run_as_written(&self, datacenter: &str, script: &str) -> Result<String, String> {
        let server = self.server(datacenter);
        bring_token(server, &self.admin);
        server.shell(script)
    }

    /// Runs the manual's code block with this name.
    pub(super) fn step(&self, datacenter: &str, name: &str) -> Result<String, String> {
        self.run_as_written(datacenter, &code_block(name))
    }

    pub(super) fn write_rule(&self, name: &str, version: u32) {
        let rule = json!({ "Kind": "service-resolver", "Name": name, "Meta": { "version": format!("v{version}.") } });
        until("a rule", || {
            self.server(self.primary)
                .put("/v1/config", &self.admin, &rule.to_string())
                .ok()
        });
    }

    pub(super) fn back_up(&self, datacenter: &str) {
        until("a backup", || {
            self.run_as_written(
                datacenter,
                "mkdir -p backups; causeway snapshot save -retain 1 backups",
            )
        });
    }

    pub(super) fn restart(&self, datacenter: &str) {
        self.server(datacenter).kill();
        self.server(datacenter).start();
    }

    /// Kills the servers, and destroys their data disks. This is a fault, and no runbook's step.
    pub(super) fn lose_disks(&self, datacenter: &str) {
        for server in self.deployment.servers(datacenter) {
            server.kill();
            server.shell(&format!("rm -rf {datacenter}/data")).unwrap();
        }
    }

    /// Follows step 1 of "Start a datacenter from a snapshot". The configuration is intact.
    pub(super) fn stop_and_empty(&self, datacenter: &str) {
        let servers = self.deployment.servers(datacenter);
        let running = servers.iter().filter(|server| server.is_running());
        running.for_each(|server| server.terminate());
        servers.into_iter().for_each(empty_data_directory);
    }

    /// Follows step 2.
    pub(super) fn prepare_from_backup(&self, datacenter: &str) -> Result<String, String> {
        let server = self.server(datacenter);
        server.shell(&without_systemd("restore-into-directory", server))
    }

    /// Follows steps 1 to 3.
    pub(super) fn rebuild(&self, datacenter: &str) {
        self.stop_and_empty(datacenter);
        self.prepare_from_backup(datacenter).unwrap();
        self.deployment
            .servers(datacenter)
            .into_iter()
            .for_each(Machine::start);
    }

    /// Waits until both commands report in dc3 that its replicas hold.
    pub(super) fn await_hold(&self) {
        for command in [&["health", "-datacenter=dc3"], &["federation", "primary"]] {
            until("the verdict to fail", || {
                let output = self.server("dc3").cli_as(&self.admin, command);
                contains(&printed(&output), "its replicas hold")?;
                assert_eq!(output.status.code(), Some(2));
                Ok(())
            });
        }
    }

    pub(super) fn check_replicas(&self) -> Result<(), String> {
        for name in ["dc2", "dc3"] {
            let server = self.server(name);
            server.resolve("consul.service.consul")?;
            server
                .get("/v1/config/service-resolver/kept", &self.admin)
                .ok()?;
            server.get("/v1/query/kept/execute", &self.admin).ok()?;
        }
        self.server("dc3")
            .get("/v1/kv/shared/kept", &self.admin)
            .ok()
            .map(drop)
    }

    pub(super) fn assert_replicas_are_whole(&self) {
        self.deployment.leader("dc2");
        self.check_replicas().unwrap();
    }

    /// Checks that a datacenter has the last writes that [`Self::await_health`] made.
    pub(super) fn check_probe(&self, datacenter: &str) -> Result<(), String> {
        let (server, number) = (self.server(datacenter), self.probes.load(Ordering::Relaxed));
        let has = |path: &str, part: String| contains(&server.get(path, &self.admin).text(), &part);
        has("/v1/config/service-resolver/probe", format!("v{number}."))?;
        has("/v1/acl/tokens", format!("probe {number}."))?;
        if datacenter == "dc3" {
            has("/v1/kv/shared/probe?raw", format!("v{number}."))?;
        }
        Ok(())
    }

    /// Waits as [`Self::await_replication`] does, and then for a good verdict.
    pub(super) fn await_health(&self) {
        self.await_replication();
        until("a good verdict", || self.run("dc3", "causeway health"));
    }

    /// Waits until there is one primary whose writes reach every replica, and exactly the right tokens work.
    pub(super) fn await_replication(&self) {
        let number = self.probes.fetch_add(1, Ordering::Relaxed) + 1;
        self.write_rule("probe", number);
        let token = json!({ "Description": format!("probe {number}.") }).to_string();
        until("a token", || {
            self.server(self.primary)
                .put("/v1/acl/token", &self.admin, &token)
                .ok()
        });
        until("a key", || {
            self.server("dc1")
                .put("/v1/kv/shared/probe", &self.admin, &format!("v{number}."))
                .ok()
        });

        for name in &self.members {
            until(&format!("the probe in {name}"), || self.check_probe(name));
            let accepts =
                |secret: &str| self.server(name).get("/v1/acl/token/self", secret).code == 200;
            let own = self.deployment.token(name);
            assert_eq!(
                accepts(&own),
                !self.revoked.contains(&own),
                "the operators' token of {name}"
            );
            assert!(
                !self.revoked.iter().any(|secret| accepts(secret)),
                "{name} accepts a revoked token"
            );
        }
        until("one primary", || {
            let status = self
                .server("dc3")
                .get("/v1/federation/primary", &self.admin)
                .json()?;
            let views = status["Datacenters"].as_array().unwrap();
            let agrees = views.len() == self.members.len()
                && views
                    .iter()
                    .all(|view| view["Primary"] == self.primary && view["Problem"].is_null());
            agrees.then_some(()).ok_or(status.to_string())
        });
    }
}
