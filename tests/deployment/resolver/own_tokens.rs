//! Every token gets cached and last known answers, and none sees more through the agent's views than
//! the servers would show it.

use std::panic::{AssertUnwindSafe, catch_unwind};

use causeway_testkit::company::READS_CATALOG;
use causeway_testkit::deployment::{Deployment, Options, Token};
use causeway_testkit::harness::http::Answer;
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use serde_json::{Value, json};

use super::callers::{rows, until};
use super::write_resolver;

const READS_DB: &str = r#"service "db" { policy = "read" } node_prefix "" { policy = "read" }"#;
const READS_SOME_NODES: &str =
    r#"service_prefix "" { policy = "read" } node_prefix "a-" { policy = "read" }"#;

pub(super) struct Stage {
    pub(super) deployment: Deployment,
    /// The DNS token of the agent in dc1. The anonymous token reads nothing.
    pub(super) dns: Token,
}

impl Stage {
    /// Both datacenters have `db` on the nodes `a-DATACENTER` and `b-DATACENTER`.
    pub(super) fn start(name: &str) -> Self {
        let deployment = Deployment::on_loopback(name, &[1, 1]);
        let [first, second] = ["dc1", "dc2"].map(|name| deployment.server(name).address);
        let options = Options {
            published: false,
            ..Options::default()
        };
        let create = format!("causeway federation create dc1={first}:8443 dc2={second}:8443");
        deployment.create(&create, &options);
        deployment.start_agents(&options);
        let dns = deployment.create_token(READS_CATALOG);
        let agent = deployment.agent("dc1");
        agent.write_config("dns.json", &json!({"acl": {"tokens": {"dns": dns.secret}}}));
        agent.terminate();
        agent.start();

        let failover = json!({"*": {"Datacenters": ["dc2"]}});
        write_resolver(
            &deployment,
            json!({"Name": "*", "Hysteresis": "0s", "Failover": failover}),
        );
        let stage = Self { deployment, dns };
        for datacenter in ["dc1", "dc2"] {
            stage.set(datacenter, "db", "passing");
        }
        stage
    }

    pub(super) fn write(&self, datacenter: &str, path: &str, body: &Value) -> Answer {
        let (server, token) = (
            self.deployment.server(datacenter),
            self.deployment.token("dc1"),
        );
        wait(path, TEST_TIMEOUT, || {
            server.put(path, &token, &body.to_string()).ok()
        })
    }

    pub(super) fn set(&self, datacenter: &str, service: &str, status: &str) {
        for node in ["a", "b"].map(|letter| format!("{letter}-{datacenter}")) {
            let body = json!({
                "Node": node, "Address": "192.0.2.1",
                "Service": {"ID": format!("{service}-{node}"), "Service": service, "Port": 5432},
                "Check": {"Name": service, "ServiceID": format!("{service}-{node}"), "Status": status},
            });
            self.write(datacenter, "/v1/catalog/register", &body);
        }
    }

    pub(super) fn get(&self, path: &str, token: &str) -> Answer {
        self.deployment
            .agent("dc1")
            .get(&format!("/v1/{path}"), token)
    }

    /// The status or the instances of a response, with the headers that say where it comes from.
    pub(super) fn describe(&self, path: &str, token: &str) -> String {
        let mut answer = self.get(&path.replace("WATCH", ""), token);
        if path.contains("WATCH") && answer.code == 200 {
            let blocking = format!("index={}&wait=100ms", answer.index());
            answer = self.get(&path.replace("WATCH", &blocking), token);
        }
        let Ok(rows) = rows(&answer) else {
            return answer.code.to_string();
        };
        let flags = [
            ("x-consul-query-backend", "streaming", "view"),
            ("x-cache", "HIT", "hit"),
            ("x-consul-results-filtered-by-acls", "true", "filtered"),
            ("x-causeway-reason", "unreachable", "unreachable"),
        ];
        let flags = flags
            .iter()
            .filter(|(name, value, _)| answer.header(name) == Some(value));
        let words = [rows.replace("db-", "")]
            .into_iter()
            .filter(|rows| !rows.is_empty());
        Vec::from_iter(words.chain(flags.map(|flag| flag.2.to_owned()))).join(" ")
    }

    /// Waits until each way of asking for `db` gives each token the expected response.
    fn expect<const N: usize>(&self, tokens: [&str; N], table: &[(&str, [&str; N])]) {
        wait("the table of responses", TEST_TIMEOUT, || {
            let differences = table.iter().filter_map(|(query, expected)| {
                let path = format!("health/service/db?passing&{query}");
                let found = tokens.map(|token| self.describe(&path, token));
                (found != *expected).then(|| format!("\n{query}: {found:?}"))
            });
            let differences = String::from_iter(differences);
            differences.is_empty().then_some(()).ok_or(differences)
        });
    }
}

#[test]
fn each_kind_of_token_gets_its_instances_in_each_way_of_asking() {
    let stage = Stage::start("own-tokens");
    let [application, narrow, unused] =
        [READS_DB, READS_SOME_NODES, READS_DB].map(|rules| stage.deployment.create_token(rules));
    let local = json!({"Local": true, "Policies": [{"ID": application.policy_id}]});
    let local = stage.write("dc1", "/v1/acl/token", &local).json().unwrap();
    let local = local["SecretID"].as_str().unwrap();
    let tokens = [
        &stage.dns.secret,
        &application.secret,
        &narrow.secret,
        local,
        "",
        "00000000-0000-0000-0000-00000000dead",
    ];

    // The columns are those tokens. The local one is anonymous in dc2.
    #[rustfmt::skip]
    stage.expect(tokens, &[
        ("", ["a-dc1 b-dc1", "a-dc1 b-dc1", "a-dc1 filtered", "a-dc1 b-dc1", "", "403"]),
        ("cached", ["a-dc1 b-dc1 view hit", "a-dc1 b-dc1 view hit", "a-dc1 view hit filtered", "a-dc1 b-dc1 view hit", "view hit", "403"]),
        ("WATCH", ["a-dc1 b-dc1 view", "a-dc1 b-dc1 view", "a-dc1 view filtered", "a-dc1 b-dc1 view", "view", "403"]),
        ("consistent&WATCH", ["a-dc1 b-dc1", "a-dc1 b-dc1", "a-dc1 filtered", "a-dc1 b-dc1", "", "403"]),
        ("dc=dc2", ["a-dc2 b-dc2", "a-dc2 b-dc2", "a-dc2 filtered", "filtered", "", "403"]),
        ("dc=dc2&stale", ["a-dc2 b-dc2 view", "a-dc2 b-dc2 view", "a-dc2 filtered", "filtered", "view", "403"]),
        ("dc=dc2&WATCH", ["a-dc2 b-dc2 view", "a-dc2 b-dc2 view", "a-dc2 filtered", "filtered", "", "403"]),
    ]);

    stage.set("dc1", "db", "critical");
    let tokens = [
        &stage.dns.secret,
        &application.secret,
        &narrow.secret,
        local,
    ];
    #[rustfmt::skip]
    stage.expect(tokens, &[
        ("", ["a-dc2 b-dc2 view hit", "a-dc2 b-dc2 view hit", "a-dc2 filtered", "filtered"]),
        ("WATCH", ["a-dc2 b-dc2 view", "a-dc2 b-dc2 view", "a-dc2 filtered", "filtered"]),
    ]);

    // The last token has never read dc2.
    stage.deployment.server("dc2").kill();
    let tokens = [
        &stage.dns.secret,
        &application.secret,
        &narrow.secret,
        &unused.secret,
    ]
    .map(String::as_str);
    let (all, some) = (
        "a-dc2 b-dc2 view hit unreachable",
        "a-dc2 view hit unreachable",
    );
    let (all_stale, some_stale) = ("a-dc2 b-dc2 view unreachable", "a-dc2 view unreachable");
    stage.expect(
        tokens,
        &[
            ("", [all, all, some, all]),
            ("WATCH", [all_stale, all_stale, some_stale, all_stale]),
            ("consistent", ["500"; 4]),
            ("dc=dc2", ["500"; 4]),
            ("dc=dc2&stale", [all_stale, all_stale, some_stale, "500"]),
        ],
    );
    // Nothing is known of this service in dc2, so its failing local instances are listed.
    stage.set("dc1", "other", "critical");
    until("other-a-dc1: filtered unreachable", || {
        Ok(stage.describe("health/service/other", &narrow.secret))
    });

    // A redirect has no local list, and nothing is known of its target.
    write_resolver(
        &stage.deployment,
        json!({"Name": "moved", "Redirect": {"Datacenter": "dc2"}}),
    );
    let stranger = stage.deployment.create_token(READS_SOME_NODES);
    until(500, || {
        Ok(stage.get("health/service/moved", &stranger.secret).code)
    });
}

fn a_revocation_ends_cached_reads_and_blocking_queries(stage: &Stage) {
    let token = stage.deployment.create_token(READS_DB);
    let cached = [
        "health/service/db?cached",
        "catalog/service/db?cached&dc=dc2",
        "catalog/services?cached",
    ];
    for path in cached {
        until(true, || {
            Ok(stage.get(path, &token.secret).header("x-cache") == Some("HIT"))
        });
    }
    std::thread::scope(|scope| {
        let watchers = ["", "&dc=dc2"].map(|place| {
            let (path, secret) = (format!("health/service/db?passing{place}"), &token.secret);
            let index = stage.get(&path, secret).index();
            scope.spawn(move || {
                stage
                    .get(&format!("{path}&index={index}&wait=9m"), secret)
                    .code
            })
        });
        let server = stage.deployment.server("dc1");
        server.run(&["acl", "token", "delete", "-id", &token.accessor]);
        assert_eq!(watchers.map(|one| one.join().unwrap()), [403; 2]);
    });
    for path in cached {
        until(403, || Ok(stage.get(path, &token.secret).code));
    }
}

fn a_query_that_is_due_at_once_sees_the_write_before_it(stage: &Stage) {
    for port in 1..200 {
        let instance = json!({"Node": "busy", "Address": "192.0.2.1", "Service": {"Service": "busy", "Port": port}});
        stage.write("dc2", "/v1/catalog/register", &instance);
        let list = wait("a response", TEST_TIMEOUT, || {
            stage
                .get("health/service/busy?dc=dc2&index=1", &stage.dns.secret)
                .json()
        });
        assert_eq!(list[0]["Service"]["Port"], port);
    }
}

fn a_watch_without_passing_notices_a_restore_between_its_queries(stage: &Stage) {
    let (server, token) = (stage.deployment.server("dc1"), &stage.dns.secret);
    let file = server.home.join("before.snap").display().to_string();
    let await_rows = |expected: &str| {
        wait(expected, TEST_TIMEOUT, || {
            let answer = stage.get("health/service/db", token);
            let found = rows(&answer)?;
            found
                .ends_with(expected)
                .then_some(answer.index())
                .ok_or(found)
        })
    };
    server.run(&["federation", "drain", "dc1"]);
    await_rows("db-b-dc1:maintenance");
    server.run(&["snapshot", "save", &file]);
    stage.set("dc1", "db", "critical");
    let index = await_rows("db-b-dc1:");
    server.run(&["snapshot", "restore", &file]);
    await_rows("db-b-dc1:maintenance");

    let answer = stage.get(&format!("health/service/db?index={index}&wait=20s"), token);
    assert!(answer.index() > index, "{} after {index}", answer.index());
    server.run(&["federation", "drain", "-undo", "dc1"]);
}

fn a_watch_on_a_view_notices_a_restore_that_no_change_follows(stage: &Stage) {
    let (server, token) = (stage.deployment.server("dc2"), &stage.dns.secret);
    let file = server.home.join("before.snap").display().to_string();
    let register = |port: u16| {
        let instance = json!({"Node": "kept", "Address": "192.0.2.1", "Service": {"Service": "kept", "Port": port}});
        stage.write("dc2", "/v1/catalog/register", &instance);
    };
    let mut index = 1;
    let mut await_port = |port: u16| {
        wait(&format!("the port {port}"), TEST_TIMEOUT, || {
            let answer = stage.get(
                &format!("health/service/kept?dc=dc2&stale&index={index}&wait=5s"),
                token,
            );
            let list = answer.json()?;
            // Like consul-template, this ignores a response with the same index.
            let is_new = std::mem::replace(&mut index, answer.index()) != index;
            (is_new && list[0]["Service"]["Port"] == port)
                .then_some(())
                .ok_or(list.to_string())
        });
    };
    register(1);
    server.run(&["snapshot", "save", &file]);
    register(2);
    await_port(2);
    server.run(&["snapshot", "restore", &file]);
    await_port(1);
}

fn a_removed_service_does_not_come_back_after_a_restart_in_an_outage(stage: &Stage) {
    let token = &stage.dns.secret;
    let count = |query: &str| {
        let list = stage
            .get(&format!("catalog/service/gone?dc=dc2{query}"), token)
            .json()?;
        Ok(list.as_array().unwrap().len())
    };
    stage.set("dc2", "gone", "passing");
    until(2, || count(""));
    until(2, || count("&stale"));
    for node in ["a-dc2", "b-dc2"] {
        let instance = json!({"Node": node, "ServiceID": format!("gone-{node}")});
        stage.write("dc2", "/v1/catalog/deregister", &instance);
    }
    until(0, || count("&stale"));

    stage.deployment.server("dc2").kill();
    let agent = stage.deployment.agent("dc1");
    agent.terminate();
    agent.start();
    until("a-dc2 b-dc2 view unreachable", || {
        Ok(stage.describe("health/service/db?dc=dc2&stale", token))
    });
    assert_eq!(count("&stale").unwrap_or(0), 0);
}

#[test]
fn an_answer_from_memory_follows_revocations_restores_and_removals() {
    let stage = Stage::start("from-memory");
    let steps = [
        a_revocation_ends_cached_reads_and_blocking_queries,
        a_query_that_is_due_at_once_sees_the_write_before_it,
        a_watch_without_passing_notices_a_restore_between_its_queries,
        a_watch_on_a_view_notices_a_restore_that_no_change_follows,
        a_removed_service_does_not_come_back_after_a_restart_in_an_outage,
    ];
    // The steps share only the deployment, so each reports its own failure.
    let passed = steps.map(|step| catch_unwind(AssertUnwindSafe(|| step(&stage))).is_ok());
    assert_eq!(passed, [true; 5]);
}
