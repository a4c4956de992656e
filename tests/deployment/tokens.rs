//! Every kind of token gets what it is granted, and nothing once it is revoked.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use causeway_testkit::deployment::{Deployment, Machine, Options, Token};
use causeway_testkit::harness::http::Answer;
use causeway_testkit::harness::wait;
use hickory_proto::rr::RecordType;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use serde_json::{Value, json};

/// Timeout for a change to take effect everywhere.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(60);

fn expect(holds: bool, otherwise: impl std::fmt::Debug) -> Result<(), String> {
    if holds {
        Ok(())
    } else {
        Err(format!("{otherwise:?}"))
    }
}

/// Writes to the primary datacenter with the management token.
fn write(deployment: &Deployment, method: &str, path: &str, body: &Value) -> Value {
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    deployment
        .server("dc1")
        .http(method, path, &deployment.token("dc1"), &body)
        .json()
        .unwrap()
}

/// Changes some fields of a token's policy.
fn edit_policy(deployment: &Deployment, token: &Token, changes: &Value) {
    let path = format!("/v1/acl/policy/{}", token.policy_id);
    let old = write(deployment, "GET", &path, &Value::Null);
    let mut policy = json!({ "Name": old["Name"], "Rules": old["Rules"] });
    policy
        .as_object_mut()
        .unwrap()
        .extend(changes.as_object().unwrap().clone());
    write(deployment, "PUT", &path, &policy);
}

#[test]
fn replication_catches_up_after_policies_exchanged_their_names() {
    let deployment = Deployment::start("renamed-policies");
    let management = deployment.token("dc1");
    let second = deployment.server("dc2");
    let rules = r#"key_prefix "" { policy = "write" }"#;
    let [blue, green] = ["blue", "green"].map(|name| {
        let token = deployment.create_token(rules);
        edit_policy(&deployment, &token, &json!({ "Name": name }));
        wait("the name in dc2", PROPAGATION_TIMEOUT, || {
            second
                .get(&format!("/v1/acl/policy/name/{name}"), &management)
                .ok()
        });
        token
    });
    let secret = "7d1c9f00-0000-4000-8000-00000000000a";
    let local = json!({ "Local": true, "SecretID": secret }).to_string();
    let local = second
        .put("/v1/acl/token", &management, &local)
        .json()
        .unwrap();
    second.put("/v1/kv/a", &blue.secret, "1").ok().unwrap();

    second.kill();
    edit_policy(&deployment, &blue, &json!({ "Name": "spare" }));
    edit_policy(&deployment, &green, &json!({ "Name": "blue" }));
    edit_policy(&deployment, &blue, &json!({ "Name": "green", "Rules": "" }));
    let twin = write(
        &deployment,
        "PUT",
        "/v1/acl/token",
        &json!({ "SecretID": secret }),
    );
    second.start();

    wait(
        "the withdrawn permission to end in dc2",
        PROPAGATION_TIMEOUT,
        || {
            let answer = second.put("/v1/kv/a", &blue.secret, "2");
            expect(answer.code == 403, answer.text())
        },
    );
    assert_eq!(
        second
            .get("/v1/acl/policy/name/blue", &management)
            .json()
            .unwrap()["ID"],
        green.policy_id.as_str()
    );

    // Only the token with a local token's secret is left out, and both are named until one is
    // deleted.
    let [twin, local] = [&twin, &local].map(|token| token["AccessorID"].as_str().unwrap());
    let named = format!("token {twin} (local token {local})");
    wait(
        "the conflict in the status and the log",
        PROPAGATION_TIMEOUT,
        || {
            let status = second.get("/v1/acl/replication", &management).text();
            expect(
                status.contains(&named) && second.log().contains(&named),
                &status,
            )
        },
    );

    second
        .http("DELETE", &format!("/v1/acl/token/{local}"), &management, "")
        .ok()
        .unwrap();
    wait("the last token", PROPAGATION_TIMEOUT, || {
        let tokens = second.get("/v1/acl/tokens", &management).text();
        expect(tokens.contains(twin), &tokens)
    });
}

#[test]
fn no_endpoint_of_a_server_honours_a_deleted_or_emptied_policy() {
    let deployment = Deployment::shared();
    let paths = [
        "/v1/operator/raft/configuration",
        "/v1/agent/self",
        "/v1/agent/metrics",
    ];
    for is_deleted in [true, false] {
        let token = deployment.create_token(
            r#"operator = "read" agent_prefix "" { policy = "read" } key "x" { policy = "read" }"#,
        );
        let servers = [deployment.servers("dc1"), deployment.servers("dc2")].concat();
        for server in &servers {
            assert_eq!(
                paths.map(|path| server.get(path, &token.secret).code),
                [200; 3],
                "{}",
                server.name
            );
        }

        if is_deleted {
            write(
                &deployment,
                "DELETE",
                &format!("/v1/acl/policy/{}", token.policy_id),
                &Value::Null,
            );
        } else {
            edit_policy(&deployment, &token, &json!({ "Rules": "" }));
        }
        for server in &servers {
            wait(
                "the change to reach this server's store",
                PROPAGATION_TIMEOUT,
                || {
                    let answer = server.get("/v1/kv/x?stale", &token.secret);
                    expect(answer.code == 403, answer.code)
                },
            );
            assert_eq!(
                paths.map(|path| server.get(path, &token.secret).code),
                [403; 3],
                "{}",
                server.name
            );
        }
    }
}

const READ_CATALOG: &str =
    r#"service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }"#;
const ANONYMOUS: &str = "/v1/acl/token/00000000-0000-0000-0000-000000000002";
const STALE_READ: &str = "/v1/health/service/web?dc=dc3&stale";

/// Whether an agent gives out `web` of dc3 by HTTP and by DNS, with its default token.
fn serves_dc3(machine: &Machine) -> [bool; 2] {
    let by_dns = machine
        .dig("web.service.dc3.consul", RecordType::SRV)
        .unwrap();
    [
        machine.get(STALE_READ, "").text().contains("dc3-agent"),
        !by_dns.answers.is_empty(),
    ]
}

fn wait_until_served(machine: &Machine, is_served: bool) {
    wait(
        &format!("{} to serve dc3: {is_served}", machine.name),
        PROPAGATION_TIMEOUT,
        || {
            let found = serves_dc3(machine);
            expect(found == [is_served; 2], found)
        },
    );
}

/// Restarts an agent without its saved views, so that only a gateway can have a copy.
fn restart_without_copies(machine: &Machine) {
    machine.terminate();
    assert_eq!(
        machine
            .shell("find . -name remote-views -print -delete")
            .unwrap()
            .lines()
            .count(),
        1
    );
    machine.start();
}

#[test]
fn revoked_permissions_read_no_copies_of_a_datacenter_that_is_cut_off() {
    let deployment = Deployment::start("revoked-copies");
    let anonymous = deployment.agent("dc1");
    let server = deployment.server("dc2");
    let agent = deployment.agent("dc2");
    let [default, shrinks, stays] = [(); 3].map(|()| deployment.create_token(READ_CATALOG));
    let body = json!({ "Token": default.secret }).to_string();
    server
        .put("/v1/agent/token/default", &deployment.token("dc1"), &body)
        .ok()
        .unwrap();
    agent.terminate();
    agent.edit_config("agent.json", |config| {
        config["acl"]["tokens"]["default"] = json!(default.secret)
    });
    agent.start();
    [anonymous, server, agent]
        .into_iter()
        .for_each(|machine| wait_until_served(machine, true));
    let reads = |token: &Token| {
        agent
            .get(STALE_READ, &token.secret)
            .text()
            .contains("dc3-agent")
    };
    wait("the reads of clients", PROPAGATION_TIMEOUT, || {
        expect(reads(&shrinks) && reads(&stays), "no instance")
    });

    // As long as the tokens are valid, the agents' copies are served.
    deployment.server("dc3").kill();
    for machine in [anonymous, server, agent] {
        wait("dc3 to be unreachable", PROPAGATION_TIMEOUT, || {
            let answer = machine.get(STALE_READ, "");
            expect(
                answer.header("x-causeway-reason") == Some("unreachable"),
                answer.text(),
            )
        });
        wait_until_served(machine, true);
    }

    // A client's token keeps its permissions in dc2 and loses those in the others. The agent has it
    // in its cache.
    wait("the last response", PROPAGATION_TIMEOUT, || {
        let answer = agent.get(STALE_READ, &shrinks.secret);
        expect(
            answer.code == 200 && answer.header("x-causeway-reason") == Some("unreachable"),
            answer.text(),
        )
    });
    edit_policy(&deployment, &shrinks, &json!({ "Datacenters": ["dc2"] }));
    wait("the change in dc2", PROPAGATION_TIMEOUT, || {
        let policy = server
            .get(
                &format!("/v1/acl/policy/{}", shrinks.policy_id),
                &deployment.token("dc1"),
            )
            .json()?;
        expect(policy["Datacenters"] == json!(["dc2"]), &policy)
    });
    assert!(!reads(&shrinks));
    wait(
        "the last response for an unchanged token",
        PROPAGATION_TIMEOUT,
        || expect(reads(&stays), "no instance"),
    );

    // The gateway has a copy for an agent that has none.
    restart_without_copies(agent);
    wait_until_served(agent, true);
    agent.terminate();

    // A deleted token: in memory, on disk and at the gateway.
    write(
        &deployment,
        "DELETE",
        &format!("/v1/acl/token/{}", default.accessor),
        &Value::Null,
    );
    wait_until_served(server, false);
    agent.start();
    assert_eq!(
        serves_dc3(agent),
        [false; 2],
        "from disk, before the agent has found its servers"
    );
    wait("the servers", PROPAGATION_TIMEOUT, || {
        agent.get("/v1/catalog/nodes", &stays.secret).ok()
    });
    assert_eq!(serves_dc3(agent), [false; 2], "from disk");

    restart_without_copies(agent);
    wait("the servers", PROPAGATION_TIMEOUT, || {
        agent.get("/v1/catalog/nodes", &stays.secret).ok()
    });
    assert_eq!(serves_dc3(agent), [false; 2], "from the gateway");

    // The anonymous token loses its policy.
    write(&deployment, "PUT", ANONYMOUS, &json!({ "Policies": [] }));
    wait_until_served(anonymous, false);
    restart_without_copies(anonymous);
    wait("the servers", PROPAGATION_TIMEOUT, || {
        anonymous.get("/v1/catalog/nodes", &stays.secret).ok()
    });
    assert_eq!(serves_dc3(anonymous), [false; 2], "from the gateway");
}

/// Logs in to dc1 with a JWT, and returns a token with a service identity. `locality` is `local` or
/// `global`.
fn log_in(deployment: &Deployment, locality: &str) -> String {
    // The DER encoding of a P-256 public key begins with these bytes.
    const KEY_PREFIX: &[u8] =
        b"\x30\x59\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00";
    let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
    let random = SystemRandom::new();
    let pkcs8 = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
    let key = EcdsaKeyPair::from_pkcs8(algorithm, pkcs8.as_ref(), &random).unwrap();
    let public = STANDARD.encode([KEY_PREFIX, key.public_key().as_ref()].concat());
    let pem = format!("-----BEGIN PUBLIC KEY-----\n{public}\n-----END PUBLIC KEY-----\n");

    let config = json!({ "JWTValidationPubKeys": [pem] });
    let method =
        json!({ "Name": locality, "Type": "jwt", "TokenLocality": locality, "Config": config });
    write(deployment, "PUT", "/v1/acl/auth-method", &method);
    let rule = json!({ "AuthMethod": locality, "BindType": "service", "BindName": "job" });
    write(deployment, "PUT", "/v1/acl/binding-rule", &rule);

    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_secs();
    let parts = [
        json!({ "alg": "ES256" }),
        json!({ "sub": "job", "iat": now - 10, "exp": now + 600 }),
    ];
    let signed = parts
        .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()))
        .join(".");
    let jwt = format!(
        "{signed}.{}",
        URL_SAFE_NO_PAD.encode(key.sign(&random, signed.as_bytes()).unwrap())
    );
    let login = json!({ "AuthMethod": locality, "BearerToken": jwt }).to_string();
    let token = deployment
        .agent("dc1")
        .http("POST", "/v1/acl/login", "", &login)
        .json()
        .unwrap();
    token["SecretID"].as_str().unwrap().to_owned()
}

/// The node of the first instance in a response, `nothing`, or the status code of a refusal.
fn found(answer: &Answer) -> String {
    match answer.json() {
        Ok(instances) => instances[0]["Node"]["Node"]
            .as_str()
            .unwrap_or("nothing")
            .to_owned(),
        Err(_) => answer.code.to_string(),
    }
}

/// Waits until lookups at an agent and at a server of dc1 are answered from another datacenter, or
/// else with `instead`.
fn wait_for_lookups(deployment: &Deployment, kind: &str, token: &str, instead: Option<&str>) {
    let queries: [(&str, &[&str]); 4] = [
        ("", &["dc2-agent"]),
        ("&dc=any", &["dc2-agent", "dc3-agent"]),
        ("&dc=dc2", &["dc2-agent"]),
        ("&dc=dc2&cached", &["dc2-agent"]),
    ];
    for machine in [deployment.agent("dc1"), deployment.server("dc1")] {
        for (query, nodes) in queries {
            wait(
                &format!("{kind} token at {}, ?passing{query}", machine.name),
                PROPAGATION_TIMEOUT,
                || {
                    let found = found(
                        &machine.get(&format!("/v1/health/service/web?passing{query}"), token),
                    );
                    expect(
                        instead.map_or_else(
                            || nodes.contains(&found.as_str()),
                            |instead| instead == found,
                        ),
                        &found,
                    )
                },
            );
        }
    }
}

#[test]
fn failover_and_any_work_with_every_kind_of_token() {
    let deployment = Deployment::start_with(
        "failover-tokens",
        &Options {
            published: false,
            ..Options::default()
        },
    );
    let agent = deployment.agent("dc1");
    let management = deployment.token("dc1");
    let create = |body: Value| {
        write(&deployment, "PUT", "/v1/acl/token", &body)["SecretID"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let global = deployment.create_token(READ_CATALOG);
    let deleted = deployment.create_token(READ_CATALOG);
    let local = create(json!({ "Local": true, "Policies": [{ "ID": global.policy_id }] }));
    let valid_everywhere = [
        ("management", management.clone()),
        ("global", global.secret.clone()),
        (
            "service identity",
            create(json!({ "ServiceIdentities": [{ "ServiceName": "api" }] })),
        ),
        ("global login", log_in(&deployment, "global")),
    ];
    let anonymous_elsewhere = [
        ("no", String::new()),
        ("local", local.clone()),
        ("local login", log_in(&deployment, "local")),
    ];

    let failover = json!({ "*": { "Datacenters": ["dc2"] } });
    let rule = json!({ "Kind": "service-resolver", "Name": "*", "Failover": failover, "Hysteresis": "1s" });
    write(&deployment, "PUT", "/v1/config", &rule);
    let lookup = |token: &str, more: &str| {
        agent.get(&format!("/v1/health/service/web?passing{more}"), token)
    };
    let index = wait("the rule at the agent", PROPAGATION_TIMEOUT, || {
        let answer = lookup(&management, "");
        expect(
            answer.header("x-causeway-datacenter") == Some("dc1"),
            found(&answer),
        )
        .map(|()| answer.index())
    });

    // The anonymous token may read nothing. A blocking query gets no empty list in between.
    agent.set_healthy("web", false);
    let mut answer = lookup(&management, &format!("&index={index}&wait=30s"));
    while found(&answer) == "dc1-agent" && answer.index() != index {
        let index = answer.index();
        answer = lookup(&management, &format!("&index={index}&wait=30s"));
        assert_ne!(answer.index(), index, "the instance did not fail");
    }
    assert_eq!(found(&answer), "dc2-agent");
    wait_for_lookups(&deployment, "not yet deleted", &deleted.secret, None);

    write(
        &deployment,
        "DELETE",
        &format!("/v1/acl/token/{}", deleted.accessor),
        &Value::Null,
    );
    wait_for_lookups(&deployment, "deleted", &deleted.secret, Some("403"));
    valid_everywhere
        .iter()
        .for_each(|(kind, token)| wait_for_lookups(&deployment, kind, token, None));
    anonymous_elsewhere
        .iter()
        .for_each(|(kind, token)| wait_for_lookups(&deployment, kind, token, Some("nothing")));

    // It may read `web`, but not the entry for all services.
    let web = deployment
        .create_token(r#"service "web" { policy = "read" } node_prefix "" { policy = "read" }"#);
    write(
        &deployment,
        "PUT",
        ANONYMOUS,
        &json!({ "Policies": [{ "ID": web.policy_id }] }),
    );
    for (kind, token) in anonymous_elsewhere.iter().chain(&valid_everywhere) {
        wait_for_lookups(&deployment, kind, token, None);
    }
    wait_for_lookups(&deployment, "deleted", &deleted.secret, Some("403"));
    assert_eq!(
        agent.get("/v1/config/service-resolver", "").json(),
        Ok(json!([]))
    );

    let blind = deployment.create_token("");
    assert_eq!(
        lookup(&blind.secret, "").header("x-causeway-datacenter"),
        None,
        "it may not know of the service"
    );

    // DNS, and cached responses, with each kind as the agent's default token.
    let set_default = |token: &str| {
        agent
            .put(
                "/v1/agent/token/default",
                &management,
                &json!({ "Token": token }).to_string(),
            )
            .ok()
            .unwrap()
    };
    let resolves = |kind: &str, is_found: bool| {
        for name in [
            "web.service.consul",
            "web.service.any.consul",
            "web.service.dc2.consul",
        ] {
            wait(
                &format!("{name} with {kind} token"),
                PROPAGATION_TIMEOUT,
                || {
                    let reply = agent.dig(name, RecordType::SRV)?;
                    expect(reply.answers.is_empty() != is_found, &reply)
                },
            );
        }
    };

    for (kind, token) in anonymous_elsewhere.iter().chain(&valid_everywhere) {
        set_default(token);
        resolves(kind, true);
        wait("a cached response", PROPAGATION_TIMEOUT, || {
            let found = found(&lookup("", "&dc=dc2&cached"));
            expect(found == "dc2-agent", &found)
        });
    }

    set_default(&deleted.secret);
    resolves("a deleted", false);

    // The rule still applies to others, and returns them to dc1.
    wait_for_lookups(&deployment, "global", &global.secret, None);
    agent.set_healthy("web", true);
    for token in [&management, &local] {
        wait("the return to dc1", PROPAGATION_TIMEOUT, || {
            let found = found(&lookup(token, ""));
            expect(found == "dc1-agent", &found)
        });
    }
}
