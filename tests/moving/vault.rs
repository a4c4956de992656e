//! Two servers of Vault that keep their secrets in Consul, and elect their leader there.

use std::path::PathBuf;
use std::sync::Mutex;

use causeway_testkit::harness::http::{self, Answer};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use serde_json::{Value, json};

use crate::load::Load;
use crate::machine::Machine;
use crate::site::{APP, ROOT};

pub(crate) struct Vault {
    servers: [Machine; 2],
    root: String,
    /// The secrets whose writes were acknowledged.
    pub(crate) written: Mutex<Vec<String>>,
}

fn call(server: &Machine, method: &str, path: &str, token: &str, body: &Value) -> Answer {
    let (headers, body) = ([("X-Vault-Token", token)], body.to_string());
    http::request_at(
        server.at(8200),
        |it| it,
        method,
        path,
        &headers,
        body.as_bytes(),
    )
}

impl Vault {
    /// Starts and unseals a server beside each of these agents.
    pub(crate) fn start(agents: [&Machine; 2]) -> Self {
        let default = || causeway_testkit::repository().join("target/clients");
        let clients = std::env::var_os("CLIENTS_DIR").map_or_else(default, PathBuf::from);
        let program = clients.join("conda/bin/vault");
        assert!(program.is_file(), "this test needs Vault: run .ci/clients");

        let servers = agents.map(|agent| {
            let server = Machine::new(&agent.home, "vault", agent.address);
            let config = json!({
                "disable_mlock": true, "api_addr": format!("http://{}", server.at(8200)),
                "listener": {"tcp": {"address": server.at(8200), "tls_disable": true}},
                "storage": {"consul": {"address": agent.at(8500), "path": "vault/", "token": APP}},
            });
            server.write("vault.json", &config);
            server.start(&format!("{} server -config vault.json", program.display()));
            server
        });

        let shares = json!({"secret_shares": 1, "secret_threshold": 1});
        let keys = wait("Vault's keys", TEST_TIMEOUT, || {
            call(&servers[0], "PUT", "/v1/sys/init", "", &shares).json()
        });
        for server in &servers {
            let key = json!({"key": keys["keys"][0]});
            wait("Vault to unseal", TEST_TIMEOUT, || {
                call(server, "PUT", "/v1/sys/unseal", "", &key).ok()
            });
        }
        let vault = Self {
            servers,
            root: keys["root_token"].as_str().unwrap().to_owned(),
            written: Mutex::default(),
        };
        wait("an active Vault", TEST_TIMEOUT, || {
            vault.send("POST", "/v1/sys/mounts/secret", &json!({"type": "kv"}))
        });
        vault
    }

    fn is_active(&self, at: usize) -> bool {
        call(&self.servers[at], "GET", "/v1/sys/health", "", &json!({})).code == 200
    }

    /// The position of the active server.
    pub(crate) fn active(&self) -> Result<usize, String> {
        (0..2)
            .find(|at| self.is_active(*at))
            .ok_or_else(|| "no server is active".to_owned())
    }

    /// The time since which the active server leads, which changes with every handover.
    pub(crate) fn active_since(&self) -> Value {
        let leader = wait("Vault's leader", TEST_TIMEOUT, || {
            self.send("GET", "/v1/sys/leader", &json!({}))?.json()
        });
        assert!(leader["active_time"].is_string(), "{leader}");
        leader["active_time"].clone()
    }

    fn send(&self, method: &str, path: &str, body: &Value) -> Result<Answer, String> {
        let answer = call(
            &self.servers[self.active()?],
            method,
            path,
            &self.root,
            body,
        );
        if answer.code == 204 {
            Ok(answer)
        } else {
            answer.ok()
        }
    }

    /// Mounts the Consul secrets engine, with a role for the policy of programs.
    pub(crate) fn enable_consul_secrets(&self, agent: &Machine) {
        for (path, body) in [
            ("/v1/sys/mounts/consul", json!({"type": "consul"})),
            (
                "/v1/consul/config/access",
                json!({"address": agent.at(8500), "token": ROOT}),
            ),
            ("/v1/consul/roles/app", json!({"consul_policies": ["app"]})),
        ] {
            self.send("POST", path, &body).unwrap();
        }
    }

    /// Returns the lease of a new ACL token.
    pub(crate) fn issue_token(&self) -> Value {
        self.send("GET", "/v1/consul/creds/app", &json!({}))
            .unwrap()
            .json()
            .unwrap()
    }

    pub(crate) fn revoke(&self, lease: &Value) {
        let body = json!({"lease_id": lease["lease_id"], "sync": true});
        self.send("PUT", "/v1/sys/leases/revoke", &body).unwrap();
    }

    /// Writes secrets, and checks that the servers are never both active.
    pub(crate) fn work(&self, load: &Load<'_>) {
        let mut number = 0;
        load.repeat(|| {
            if [0, 1, 0].into_iter().all(|at| self.is_active(at)) {
                load.violate("both servers of Vault are active");
            }
            number += 1;
            let path = format!("/v1/secret/{number}");
            if self.send("PUT", &path, &json!({"path": path})).is_ok() {
                self.written.lock().unwrap().push(path);
            }
        });
    }

    /// Checks that every acknowledged secret is in the storage, past Vault's cache.
    pub(crate) fn verify(&self) {
        let list = || self.send("LIST", "/v1/secret/", &json!({}))?.json();
        let listed = wait("Vault's secrets", TEST_TIMEOUT, list);
        let listed = listed["data"]["keys"].as_array().unwrap();
        for path in self.written.lock().unwrap().iter() {
            let name = path.rsplit('/').next().unwrap();
            assert!(listed.iter().any(|it| it == name), "Vault has lost {path}");
        }
    }
}
