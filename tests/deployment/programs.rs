//! Nomad and Vault run unchanged on the deployment. `.ci/clients` installs both.

use std::fs;
use std::path::PathBuf;

use causeway_testkit::deployment::{Daemon, Deployment, Machine, installed_in, succeeded};
use causeway_testkit::harness::{TEST_TIMEOUT, http, wait};
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};

fn installed(program: &str) -> PathBuf {
    installed_in("conda/bin", program)
}

fn await_address(machine: &Machine, name: &str) {
    wait(
        &format!("{name} at {}", machine.name),
        TEST_TIMEOUT,
        || match machine.dig(name, RecordType::A)? {
            reply if reply.answers.is_empty() => Err(format!("{reply:?}")),
            _ => Ok(()),
        },
    );
}

const JOB: &str = r#"
job "shop" {
  group "shop" {
    network {
      port "http" {}
    }
    service {
      name = "shop"
      port = "http"
    }
    task "shop" {
      driver = "raw_exec"
      consul {}
      config {
        command = "/bin/sh"
        args    = ["-c", "cp local/upstreams OUTPUT && sleep 600"]
      }
      template {
        destination = "local/upstreams"
        data        = "{{ range service \"web@dc3\" }}{{ .Node }}{{ end }}"
      }
    }
  }
}
"#;

/// Workloads log in with their identities and get local tokens, which count as anonymous in other
/// datacenters.
#[test]
#[ignore = "needs clients and root"]
fn a_nomad_template_reads_another_datacenter() {
    let nomad = installed("nomad");
    let deployment = Deployment::start("nomad");
    deployment.namespaces();
    // The servers fetch Nomad's keys by plain HTTP only from their own machine.
    let machine = deployment.server("dc2");
    let variables = machine.environment();
    let token = deployment.token("dc1");
    let command = |args: &[&str]| {
        let mut command = machine.command(&nomad);
        command
            .args(args)
            .envs(&variables)
            .env_remove("CONSUL_HTTP_TOKEN_FILE")
            .env("CONSUL_HTTP_TOKEN", &token);
        command
            .env("CHECKPOINT_DISABLE", "1")
            .env("NOMAD_CLI_SHOW_HINTS", "0");
        command
    };
    let run = |args: &[&str]| {
        let mut command = command(args);
        succeeded(&machine.within(|| command.output()).unwrap())
    };

    let identity = json!({ "aud": ["consul.io"], "ttl": "1h" });
    let config = json!({
        "data_dir": machine.home.join("nomad"), "disable_update_check": true, "log_level": "INFO",
        "client": { "cpu_total_compute": 1000, "options": { "fingerprint.denylist": "env_aws,env_gce,env_azure,env_digitalocean" } },
        "consul": {
            "address": "127.0.0.1:8501", "ssl": true, "token": token, "ca_file": variables["CONSUL_CACERT"],
            "cert_file": variables["CONSUL_CLIENT_CERT"], "key_file": variables["CONSUL_CLIENT_KEY"],
            "service_identity": identity, "task_identity": identity,
        },
    });
    fs::write(machine.home.join("nomad.json"), config.to_string()).unwrap();
    let _running = Daemon::start(
        machine,
        command(&["agent", "-dev", "-config", "nomad.json"]),
        "nomad.log",
    );
    wait("Nomad to use its client", TEST_TIMEOUT, || {
        run(&["node", "status"]).and_then(|text| {
            if text.contains("ready") {
                Ok(())
            } else {
                Err(text)
            }
        })
    });
    wait("the setup", TEST_TIMEOUT, || {
        run(&[
            "setup",
            "consul",
            "-y",
            "-jwks-url",
            "http://127.0.0.1:4646/.well-known/jwks.json",
        ])
    });
    wait("the role in dc2", TEST_TIMEOUT, || {
        machine
            .get("/v1/acl/role/name/nomad-default-tasks", &token)
            .ok()
    });

    let output = machine.home.join("upstreams");
    fs::write(
        machine.home.join("shop.nomad"),
        JOB.replace("OUTPUT", output.to_str().unwrap()),
    )
    .unwrap();
    run(&["job", "run", "-detach", "shop.nomad"]).unwrap();
    wait(
        "the rendered template",
        TEST_TIMEOUT,
        || match fs::read_to_string(&output).unwrap_or_default().as_str() {
            "dc3-agent" => Ok(()),
            other => Err(format!("{other:?}; see nomad.log")),
        },
    );
    await_address(deployment.agent("dc1"), "shop.service.dc2.consul");
}

/// The policy that Vault needs for its storage and its service.
const VAULT_RULES: &str = r#"
key_prefix "vault/" { policy = "write" }
service "vault" { policy = "write" }
agent_prefix "" { policy = "read" }
session_prefix "" { policy = "write" }
"#;

#[test]
#[ignore = "needs clients and root"]
fn vault_keeps_its_secrets_when_the_leader_dies() {
    let vault = installed("vault");
    let deployment = Deployment::start("vault");
    deployment.namespaces();
    let machine = deployment.agent("dc1");
    let config = json!({
        "disable_mlock": true, "api_addr": format!("http://{}:8200", machine.address),
        "listener": { "tcp": { "address": "0.0.0.0:8200", "tls_disable": true } },
        "storage": { "consul": { "address": "127.0.0.1:8500", "path": "vault/", "token": deployment.create_token(VAULT_RULES).secret } },
    });
    fs::write(machine.home.join("vault.json"), config.to_string()).unwrap();
    let mut command = machine.command(vault);
    command.args(["server", "-config", "vault.json"]);
    let _running = Daemon::start(machine, command, "vault.log");

    let call = |method: &str, path: &str, token: &str, body: Value| {
        let answer = machine.within(|| {
            http::request_with(
                8200,
                method,
                path,
                &[("X-Vault-Token", token)],
                body.to_string().as_bytes(),
            )
        });
        if answer.code == 204 {
            Ok(Value::Null)
        } else {
            answer.json()
        }
    };
    let keys = wait("Vault's keys", TEST_TIMEOUT, || {
        call(
            "PUT",
            "/v1/sys/init",
            "",
            json!({ "secret_shares": 1, "secret_threshold": 1 }),
        )
    });
    let root = keys["root_token"].as_str().unwrap();
    call(
        "PUT",
        "/v1/sys/unseal",
        "",
        json!({ "key": keys["keys"][0] }),
    )
    .unwrap();
    wait("an active Vault", TEST_TIMEOUT, || {
        call(
            "POST",
            "/v1/sys/mounts/secret",
            root,
            json!({ "type": "kv" }),
        )
    });

    call("PUT", "/v1/secret/before", root, json!({ "value": "one" })).unwrap();
    await_address(deployment.agent("dc3"), "active.vault.service.dc1.consul");

    deployment.leader("dc1").kill();
    wait("a write under the next leader", TEST_TIMEOUT, || {
        call("PUT", "/v1/secret/after", root, json!({ "value": "two" }))
    });
    for (name, value) in [("before", "one"), ("after", "two")] {
        assert_eq!(
            call("GET", &format!("/v1/secret/{name}"), root, json!({})).unwrap()["data"]["value"],
            value
        );
    }
    assert_eq!(
        machine
            .get("/v1/kv/vault/logical/?keys", &deployment.token("dc1"))
            .code,
        200
    );
}
