//! The three servers of dc1 give dc2 the same answers, whatever the files of a single one say.

use std::fs;

use causeway_testkit::deployment::{Deployment, Machine, Options, printed};
use causeway_testkit::harness::{TEST_TIMEOUT, causeway, earlier_release, wait};
use serde_json::{Value, json};

use super::expect;
use crate::disasters::{empty_data_directory, without_systemd};
use crate::verdict::await_finding;

const SERVICES: [&str; 3] = ["a", "b", "c"];

/// Writes blocks that share these services with dc2 in every way. Each letter is a service.
fn share(server: &Machine, services: &str) {
    let names = Vec::from_iter(services.chars().map(String::from));
    let blocks = json!({
        "exports": { "to": "dc2", "services": names, "kv": names, "operations": ["read", "connect"] },
        "imports": { "from": "dc2", "services": names },
    });
    server.write_config("exports.json", &blocks);
}

fn omit_blocks(server: &Machine) {
    fs::remove_file(server.config_dir.join("exports.json")).unwrap();
}

fn restart(server: &Machine) {
    server.terminate();
    server.start();
}

/// Returns all that the command prints.
fn reload(server: &Machine) -> String {
    let output = server.cli(&["reload"]);
    assert!(output.status.success(), "{}", printed(&output));
    printed(&output)
}

struct Stage {
    deployment: Deployment,
    token: String,
}

impl Stage {
    /// Both datacenters have all services. Those of dc1 fail, so that its queries fail over.
    fn start(name: &str, services: &str) -> Self {
        let deployment = Deployment::on_loopback(name, &[3, 1]);
        let prepare = |machine: &Machine| {
            let own = json!({
                "gateway": { "listen": format!("{}:8443", machine.address) },
                "autopilot": { "server_stabilization_time": "1s" },
            });
            machine.write_config("with-links.json", &own);
            if machine.datacenter == "dc1" {
                share(machine, services);
            }
        };
        let options = Options {
            published: true,
            prepare: &prepare,
        };
        let [first, second] = ["dc1", "dc2"].map(|name| {
            let servers = deployment.servers(name).into_iter();
            Vec::from_iter(servers.map(|server| format!("{}:8443", server.address))).join(",")
        });
        let create = format!("causeway federation create dc1={first} dc2={second}");
        deployment.create(&create, &options);
        deployment.leader("dc1");
        deployment.publish();

        let token = deployment.token("dc1");
        let stage = Self { deployment, token };
        for name in SERVICES {
            for (datacenter, status) in [("dc1", "critical"), ("dc2", "passing")] {
                let service = json!({
                    "Node": "external", "Address": "192.0.2.1", "Service": { "Service": name },
                    "Check": { "Name": name, "ServiceID": name, "Status": status },
                });
                stage.write(datacenter, "PUT", "/v1/catalog/register", &service);
            }
            stage.write("dc1", "PUT", &format!("/v1/kv/{name}"), &json!(1));
            let query = json!({ "Name": name, "Service": { "Service": name, "Failover": { "Datacenters": ["dc2"] } } });
            stage.write("dc1", "POST", "/v1/query", &query);
        }
        stage
    }

    fn write(&self, datacenter: &str, method: &str, path: &str, body: &Value) {
        let server = self.deployment.server(datacenter);
        wait(path, TEST_TIMEOUT, || {
            server
                .http(method, path, &self.token, &body.to_string())
                .ok()
        });
    }

    fn servers(&self) -> [&Machine; 3] {
        self.deployment.servers("dc1").try_into().ok().unwrap()
    }

    /// The first answer that is not an outage. A refusal is `null`.
    fn read(&self, at: &Machine, path: &str) -> Value {
        wait(&format!("{path} at {}", at.name), TEST_TIMEOUT, || {
            let answer = at.get(path, &self.token);
            if answer.code == 403 && answer.text().contains("is not exported") {
                return Ok(Value::Null);
            }
            if answer.header("x-causeway-reason").is_some() {
                return Err(answer.text());
            }
            answer.json()
        })
    }

    /// The services to which a server tells the agents that dc2 may connect.
    fn connectable(&self, server: &Machine) -> String {
        let exports = self.read(server, "/v1/internal/exports");
        let mut services = String::new();
        for rule in exports["Rules"].as_array().unwrap() {
            if rule["Operations"] == json!(["connect"]) {
                let names = rule["Services"].as_array().unwrap().iter();
                services.extend(names.map(|name| name.as_str().unwrap()));
            }
        }
        services
    }

    /// Waits until a change has reached every running server.
    fn await_shared(&self, services: &str) {
        for server in self.servers().into_iter().filter(|it| it.is_running()) {
            wait(
                &format!("{services} at {}", server.name),
                TEST_TIMEOUT,
                || {
                    let found = self.connectable(server);
                    (found == services).then_some(()).ok_or(found)
                },
            );
        }
        self.assert_shared(services);
    }

    /// Asks in every way, and waits for no answer to become right.
    fn assert_shared(&self, services: &str) {
        let running = Vec::from_iter(self.servers().into_iter().filter(|it| it.is_running()));
        let other = self.deployment.server("dc2");
        for server in &running {
            assert_eq!(self.connectable(server), services, "{}", server.name);
        }
        for name in SERVICES {
            let is_shared = services.contains(name);
            for mode in ["consistent", "stale"] {
                let instances =
                    self.read(other, &format!("/v1/catalog/service/{name}?dc=dc1&{mode}"));
                assert_eq!(instances != json!([]), is_shared, "{name}: {instances}");
                let key = self.read(other, &format!("/v1/kv/{name}?dc=dc1&{mode}"));
                assert_eq!(!key.is_null(), is_shared, "{name}: {key}");
            }
            for server in &running {
                let found = self.read(server, &format!("/v1/query/{name}/execute?stale"));
                assert_eq!(
                    found["Nodes"] != json!([]),
                    is_shared,
                    "{}: {found}",
                    server.name
                );
            }
        }
    }

    fn elect(&self, server: &Machine) {
        let id = fs::read_to_string(server.config_dir.join("data/node-id")).unwrap();
        wait(&format!("{} to lead", server.name), TEST_TIMEOUT, || {
            if self.deployment.leader("dc1").name == server.name {
                return Ok(());
            }
            let transfer = ["operator", "raft", "transfer-leader", "-id", id.trim()];
            Err(printed(&server.cli(&transfer)))
        });
    }

    /// Waits until the leader has compared the files, and has left those of this server out.
    fn await_named(&self, server: &Machine) {
        let finding = format!("in the files of {} differ", server.name);
        expect(
            server,
            &self.token,
            "health -ignore-applications",
            2,
            &[&finding],
        );
    }
}

#[test]
fn no_single_server_changes_what_its_datacenter_shares() {
    let stage = Stage::start("one-policy", "bc");
    let [first, second, third] = stage.servers();
    stage.await_shared("bc");
    first
        .shell("mkdir backups; causeway snapshot save -retain 1 backups")
        .unwrap();
    for server in stage.servers() {
        share(server, "ab");
        reload(server);
    }
    stage.await_shared("ab");

    for server in stage.servers() {
        for has_old_copy in [false, true] {
            if has_old_copy {
                share(server, "bc");
            } else {
                omit_blocks(server);
            }
            restart(server);
            stage.assert_shared("ab");
            stage.elect(server);
            stage.await_named(server);
            assert!(reload(server).contains("do not apply yet"));
            stage.assert_shared("ab");
        }
        share(server, "ab");
        assert_eq!(reload(server), "Configuration reload triggered\n");
    }

    // A server is rebuilt without the blocks, and restores a snapshot with the old ones.
    first.terminate();
    empty_data_directory(first);
    omit_blocks(first);
    first.start();
    stage.assert_shared("ab");
    await_finding(second, &stage.token, "exports", "warning");
    stage.elect(first);
    first.run(&["snapshot", "restore", "backups"]);
    stage.assert_shared("ab");

    // After a restore into empty servers, the files decide, but not those that lack the blocks.
    for server in stage.servers() {
        server.terminate();
        empty_data_directory(server);
    }
    share(second, "a");
    share(third, "a");
    first
        .shell(&without_systemd("restore-into-directory", first))
        .unwrap();
    for server in stage.servers() {
        server.start();
    }
    stage.await_shared("a");
    stage.await_named(first);
}

#[test]
fn exports_change_by_reload_and_by_restart_also_with_a_server_down() {
    let stage = Stage::start("changed-exports", "ab");
    let [first, second, third] = stage.servers();
    stage.await_shared("ab");

    share(first, "bc");
    let notice = reload(first);
    assert!(
        notice.contains("wait for dc1-server-2, dc1-server-3. "),
        "{notice}"
    );
    assert_eq!([first, second].map(|it| stage.connectable(it)), ["b", "ab"]);
    share(second, "bc");
    let notice = reload(second);
    assert!(notice.contains("wait for dc1-server-3. "), "{notice}");
    let pending = "The files of dc1-server-1, dc1-server-2 have other exports or imports, which wait for dc1-server-3.";
    expect(third, &stage.token, "federation exports", 0, &[pending]);
    share(third, "bc");
    assert_eq!(reload(third), "Configuration reload triggered\n");
    assert_eq!(stage.connectable(third), "bc");
    stage.await_shared("bc");

    for server in stage.servers() {
        share(server, "ac");
        restart(server);
        stage.deployment.leader("dc1");
    }
    stage.await_shared("ac");

    third.kill();
    for server in [first, second] {
        share(server, "ab");
        reload(server);
    }
    stage.await_shared("ab");
    for server in [first, second] {
        share(server, "bc");
        restart(server);
    }
    stage.await_shared("bc");

    // Without a leader, the last server still withdraws a grant.
    second.kill();
    share(first, "b");
    assert!(reload(first).contains("has already ended on this server"));
    let other = stage.deployment.server("dc2");
    assert_eq!(stage.read(other, "/v1/kv/c?dc=dc1&stale"), Value::Null);
    assert_ne!(stage.read(other, "/v1/kv/b?dc=dc1&stale"), Value::Null);

    // So does a reload after a restart with the edited files.
    restart(first);
    assert!(reload(first).contains("has already ended on this server"));
    assert_eq!(stage.read(other, "/v1/kv/c?dc=dc1&stale"), Value::Null);

    // The server that has missed the changes applies them, and is named.
    share(second, "b");
    second.start();
    stage.await_shared("b");
    third.start();
    stage.await_shared("b");
    stage.await_named(third);
    share(third, "b");
    reload(third);
    expect(third, &stage.token, "health -ignore-applications", 0, &[]);

    // The reload that opens the datacenter says so.
    let notices = stage.servers().map(|server| {
        omit_blocks(server);
        reload(server).contains("no export limits requests any more")
    });
    assert_eq!(notices, [false, false, true]);
}

#[test]
#[ignore = "needs an earlier release"]
fn the_files_decide_after_a_rollback_and_the_next_upgrade() {
    let stage = Stage::start("rolled-back-exports", "ab");
    stage.await_shared("ab");
    for server in stage.servers() {
        server.install(earlier_release());
        restart(server);
        stage.deployment.leader("dc1");
    }
    for server in stage.servers() {
        share(server, "bc");
        reload(server);
    }
    stage.await_shared("bc");

    // Each server's log still has the policy from before the rollback.
    for server in stage.servers() {
        server.install(causeway());
        restart(server);
        stage.deployment.leader("dc1");
        stage.await_shared("bc");
    }
    let [first, ..] = stage.servers();
    omit_blocks(first);
    restart(first);
    stage.elect(first);
    stage.assert_shared("bc");

    // No server sees one of the other release, and one has other files than the rest.
    for (executable, files) in [
        (earlier_release(), ["a"; 3]),
        (causeway().into(), ["a", "a", "ab"]),
    ] {
        stage.servers().into_iter().for_each(Machine::terminate);
        for (server, services) in stage.servers().into_iter().zip(files) {
            server.install(&executable);
            share(server, services);
            server.start();
            assert!(!stage.connectable(server).contains('c'), "{}", server.name);
        }
        stage.await_shared("a");
    }
}
