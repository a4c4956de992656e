//! An address in an answer leads to the right service, or is not given out.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpListener};

use causeway_testkit::company::READS_CATALOG;
use causeway_testkit::deployment::Machine;
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use serde_json::{Value, json};

use super::{PORT, Responder, await_instance, register, set_status, write_resolver};

/// A program that learns of changes only by blocking queries.
pub(super) struct Watcher<'a> {
    agent: &'a Machine,
    path: &'a str,
    token: &'a str,
    summarize: fn(Value) -> Value,
    index: u64,
}

impl<'a> Watcher<'a> {
    pub(super) fn new(
        agent: &'a Machine,
        path: &'a str,
        token: &'a str,
        summarize: fn(Value) -> Value,
    ) -> Self {
        Self {
            agent,
            path,
            token,
            summarize,
            index: 0,
        }
    }

    /// Makes a change while it waits, and returns the reason of the expected response.
    pub(super) fn sees(
        &mut self,
        expected: &Value,
        change: impl FnOnce() + Send,
    ) -> Option<String> {
        std::thread::scope(|scope| {
            scope.spawn(change);
            wait(
                &format!("{expected} at {}", self.path),
                TEST_TIMEOUT,
                || {
                    let answer = self.agent.get(
                        &format!("{}&index={}&wait=1m", self.path, self.index),
                        self.token,
                    );
                    let found = (self.summarize)(answer.json().unwrap());
                    let before = std::mem::replace(&mut self.index, answer.index());
                    assert!(self.index >= before, "the index has fallen");
                    let reason = answer.header("x-causeway-reason").map(str::to_owned);
                    (found == *expected && self.index > before)
                        .then_some(reason)
                        .ok_or(found.to_string())
                },
            )
        })
    }
}

/// The datacenter of each row, with the kind of its address.
fn kinds(list: Value) -> Value {
    let kind = |row: &Value| {
        let is_virtual = row["Service"]["Address"]
            .as_str()
            .unwrap()
            .starts_with("127.");
        format!(
            "{} {}",
            row["Node"]["Datacenter"].as_str().unwrap(),
            if is_virtual { "virtual" } else { "catalog" }
        )
    };
    list.as_array().unwrap().iter().map(kind).collect()
}

#[test]
#[ignore = "needs root"]
fn http_gives_only_addresses_that_the_caller_can_reach() {
    let deployment = super::start("http-addresses");
    let (caller, root) = (deployment.agent("dc1"), deployment.token("dc1"));
    let (here, there) = (deployment.server("dc1"), deployment.server("dc2"));
    let token = deployment.create_token(READS_CATALOG).secret;
    let read = |path: &str| caller.get(path, &token).json().unwrap();
    write_resolver(
        &deployment,
        json!({"Name": "*", "Failover": {"*": {"Datacenters": ["dc2"]}}}),
    );
    // Both datacenters were built from one template, and their nodes have no ID.
    for (server, status) in [(there, "passing"), (here, "critical")] {
        let entry = json!({
            "Node": "db-1", "Address": "10.1.0.99", "Service": {"ID": "db", "Service": "db", "Port": PORT},
            "Check": {"Name": "up", "ServiceID": "db", "Status": status},
        });
        server
            .put("/v1/catalog/register", &root, &entry.to_string())
            .ok()
            .unwrap();
    }
    let mut watcher = Watcher::new(caller, "/v1/health/service/db?stale", &token, kinds);
    watcher.sees(&json!(["dc2 virtual", "dc1 catalog"]), || {});
    let list = read("/v1/health/service/db?filter=Service.ID%3D%3Ddb");
    assert_eq!(
        list[0]["Service"]["TaggedAddresses"]["catalog"]["Address"],
        "10.1.0.99"
    );
    assert_eq!(
        [
            &list[0]["Service"]["ID"],
            &list[0]["Checks"][0]["ServiceID"],
            &list[1]["Service"]["ID"]
        ],
        ["db@dc2", "db@dc2", "db"]
    );
    assert_eq!(
        read("/v1/health/service/db?passing")[0]["Service"]["ID"],
        "db"
    );

    let query =
        json!({"Name": "db", "Service": {"Service": "db", "Failover": {"Datacenters": ["dc2"]}}});
    here.http("POST", "/v1/query", &root, &query.to_string())
        .ok()
        .unwrap();
    assert_eq!(
        kinds(read("/v1/query/db/execute")["Nodes"].take()),
        json!(["dc2 virtual"])
    );
    write_resolver(
        &deployment,
        json!({"Name": "alias", "Redirect": {"Service": "db", "Datacenter": "dc2"}}),
    );
    for (name, kind) in [
        ("db?dc=any&passing", "dc2 virtual"),
        ("alias?stale", "dc2 virtual"),
        ("db?dc=dc2", "dc2 catalog"),
    ] {
        Watcher::new(caller, &format!("/v1/health/service/{name}"), &token, kinds)
            .sees(&json!([kind]), || {});
    }

    // The address changes while the instances stay the same.
    let export = |service: &str| {
        there.edit_config("exports.json", |config| {
            config["exports"]["services"] = json!([service])
        });
        there.run(&["reload"]);
    };
    watcher.sees(&json!(["dc2 catalog", "dc1 catalog"]), || export("web"));
    let _rival = wait("the port to be free", TEST_TIMEOUT, || {
        caller
            .within(|| TcpListener::bind(("0.0.0.0", PORT)))
            .map_err(|error| error.to_string())
    });
    let reason = watcher.sees(&json!(["dc1 catalog"]), || export("*"));
    assert_eq!(reason.as_deref(), Some("no-address"));

    // The link is cut before the first failover to dc3, which has the private network of dc2.
    let caller = deployment.agent("dc2");
    write_resolver(
        &deployment,
        json!({"Name": "mail", "Failover": {"*": {"Datacenters": ["dc3"]}}}),
    );
    for server in [there, deployment.server("dc3")] {
        register(
            &deployment,
            server,
            "mail",
            "passing",
            json!({"ID": "mail"}),
        );
    }
    wait(
        "dc3's exports and instances to be saved",
        TEST_TIMEOUT,
        || {
            caller.resolve("mail.service.consul")?;
            caller.shell("grep -q ^dc3 dc2/data/remote-exports && grep -q dc3-server-1 dc2/data/remote-views")
        },
    );
    deployment.cut("dc3");
    caller.kill();
    caller.start();
    set_status(&deployment, there, "mail", "fail");
    let found = wait("the last known instance", TEST_TIMEOUT, || {
        let found = kinds(caller.get("/v1/health/service/mail?passing", "").json()?);
        found
            .to_string()
            .contains("dc3")
            .then_some(found.clone())
            .ok_or(found.to_string())
    });
    assert_eq!(found, json!(["dc3 virtual"]));
}

#[test]
#[ignore = "needs root"]
fn two_services_with_one_hash_and_port_get_the_same_two_addresses_everywhere() {
    let deployment = super::start("collision");
    let services = [
        ("pricing-gateway", deployment.server("dc2")),
        ("ledger-worker-eu", deployment.agent("dc2")),
    ];
    let callers = [deployment.agent("dc1"), deployment.agent("dc3")];
    let address_of = |caller: &Machine, name: &str| {
        await_instance(caller, &format!("{name}.service.dc2.consul"), name)
    };
    let start = |(name, machine): (&str, &Machine)| {
        register(&deployment, machine, name, "passing", json!({"ID": name}));
        Responder::start(machine, machine.address, name)
    };
    let _older = start(services[0]);
    let usual = address_of(callers[0], services[0].0);
    let _younger = start(services[1]);
    // Each caller has now met another one of them first.
    address_of(callers[1], services[1].0);

    let both = |caller| services.map(|(name, _)| address_of(caller, name));
    let agreed: [SocketAddr; 2] = wait("both callers to agree", TEST_TIMEOUT, || {
        let [first, second] = callers.map(both);
        (first == second)
            .then_some(first)
            .ok_or(format!("{first:?}, {second:?}"))
    });
    assert_eq!(BTreeSet::from([usual, agreed[0], agreed[1]]).len(), 3);

    // A program may have stored the address, which outlasts the collision and a restart.
    let path = "/v1/agent/service/deregister/ledger-worker-eu";
    services[1]
        .1
        .put(path, &deployment.token("dc2"), "")
        .ok()
        .unwrap();
    callers[0].terminate();
    callers[0].start();
    assert_eq!(address_of(callers[0], services[0].0), agreed[0]);
}
