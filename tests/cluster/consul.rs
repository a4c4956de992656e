//! A datacenter that still runs Consul as a member of the federation, behind its gateway. One of
//! our servers stands in for Consul; if `CONSUL_BIN` is set, Consul 1.8.7 is tested as well.

mod load;

use causeway_testkit::harness::{Federation, Node, TEST_TIMEOUT, http, signal, wait};
use hickory_proto::rr::RecordType;
use serde_json::json;

fn srv(at: &Node, name: &str, answers: usize) {
    wait(
        &format!("{answers} answers for {name}"),
        TEST_TIMEOUT,
        || {
            let reply = at.dig(name, RecordType::SRV)?;
            if reply.answers.len() == answers {
                Ok(())
            } else {
                Err(format!("{} {:?}", reply.code, reply.answers))
            }
        },
    );
}

/// Starts dc1, and dc2 with a gateway in front of its only server.
fn start(name: &str, consul: Option<&str>) -> Federation {
    let mut federation = Federation::prepare(name, 2, 1);
    federation.nodes.retain(|node| node.name != "dc2-agent");
    let api = federation.node("dc2-server-1").http;
    federation.configure(|node| match node.name.as_str() {
        "dc2-gateway" => {
            let config = node.config();
            let mut gateway = config["gateway"].clone();
            gateway["consul"] = format!("http://127.0.0.1:{api}").into();
            gateway["consul_services"] = json!(["db.service.dc1"]);
            json!({"gateway": gateway, "retry_join": []})
        }
        _ => json!({}),
    });
    let other = federation.node_mut("dc2-server-1");
    let mut ports =
        json!({"http": other.http, "dns": other.dns, "serf_lan": other.serf, "server": other.rpc});
    if consul.is_some() {
        ports["serf_wan"] = other.wan.into();
    }
    other.write_config(&json!({
        "node_name": "theirs", "datacenter": "dc2", "data_dir": other.dir.join("data"), "bind_addr": "127.0.0.1",
        "server": true, "bootstrap_expect": 1, "ports": ports,
    }));
    match consul {
        Some(binary) => other.start_consul(binary, "warn"),
        None => other.start(),
    }

    federation
        .nodes
        .iter_mut()
        .filter(|node| node.child.is_none())
        .for_each(Node::start);
    federation
}

fn is_a_member(name: &str, consul: Option<&str>) {
    let federation = start(name, consul);
    let theirs = federation.node("dc2-server-1");
    let ours = federation.agent("dc1");
    let put = |at: &Node, path: &str, body: &str| {
        wait(path, TEST_TIMEOUT, || at.put(path, body).ok());
    };
    put(
        theirs,
        "/v1/agent/service/register",
        r#"{"Name": "web", "Port": 81, "Tags": ["v1"], "Check": {"TTL": "1h"}}"#,
    );
    put(theirs, "/v1/agent/check/pass/service:web", "");
    put(theirs, "/v1/kv/app/x", "1");
    let query = r#"{"Name": "nearest", "Service": {"Service": "web"}}"#;
    wait("a prepared query", TEST_TIMEOUT, || {
        http::request(theirs.http, "POST", "/v1/query", query.as_bytes()).ok()
    });

    put(
        ours,
        "/v1/agent/service/register",
        r#"{"Name": "db", "Port": 5432}"#,
    );

    // DNS here follows the service's health there.
    srv(ours, "web.service.dc2.consul", 1);
    put(theirs, "/v1/agent/check/fail/service:web", "");
    srv(ours, "web.service.dc2.consul", 0);
    put(theirs, "/v1/agent/check/pass/service:web", "");
    srv(ours, "v1.web.service.dc2.consul", 1);
    srv(ours, "nearest.query.dc2.consul", 1);

    let get = |path: &str| wait(path, TEST_TIMEOUT, || ours.get(path).json());
    let health = get("/v1/health/service/web?dc=dc2&passing&tag=v1");
    assert_eq!(
        (
            health[0]["Node"]["Node"].as_str(),
            health[0]["Service"]["Port"].as_u64()
        ),
        (Some("theirs"), Some(81))
    );
    assert_eq!(
        get("/v1/catalog/node/theirs?dc=dc2")["Services"]["web"]["Tags"],
        json!(["v1"])
    );
    assert_eq!(get("/v1/catalog/service/web?dc=dc2")[0]["ServicePort"], 81);
    assert_eq!(
        get("/v1/health/state/passing?dc=dc2")
            .as_array()
            .map(|all| all.len() >= 2),
        Some(true)
    );
    assert_eq!(
        get("/v1/query/nearest/execute?dc=dc2")["Nodes"][0]["Service"]["Port"],
        81
    );
    assert_eq!(get("/v1/kv/app/?keys&dc=dc2"), json!(["app/x"]));

    // A blocking query returns on a change there.
    let index = ours.get("/v1/kv/app/x?dc=dc2").index();
    let changed = std::thread::scope(|scope| {
        let waiting =
            scope.spawn(|| ours.get(&format!("/v1/kv/app/x?dc=dc2&raw&wait=60s&index={index}")));
        put(theirs, "/v1/kv/app/x", "2");
        waiting.join().unwrap()
    });
    assert_eq!(
        (changed.text().as_str(), changed.index() > index),
        ("2", true)
    );

    // Failover to that datacenter, as used during a migration.
    put(
        ours,
        "/v1/config",
        r#"{"Kind": "service-resolver", "Name": "*", "Failover": {"*": {"Datacenters": ["dc2"]}}}"#,
    );
    srv(ours, "web.service.consul", 1);

    // Writes from here are refused.
    let refused = ours.put("/v1/kv/app/x?dc=dc2", "3");
    assert!(
        refused.code == 500 && refused.text().contains("dc2 runs Consul"),
        "{} {}",
        refused.code,
        refused.text()
    );
    assert_eq!(theirs.get("/v1/kv/app/x?raw").text(), "2");

    // In the other direction: the gateway's DNS, to which Consul can forward our zone, and an
    // external service in Consul's catalog.
    srv(federation.node("dc2-gateway"), "db.service.dc1.consul", 1);
    srv(federation.node("dc2-gateway"), "web.service.consul", 1);
    srv(theirs, "db.service.consul", 1);
    put(ours, "/v1/agent/service/deregister/db", "");
    srv(theirs, "db.service.consul", 0);
}

#[test]
fn datacenter_behind_its_http_api_is_a_member() {
    is_a_member("consul-member", None);
}

#[test]
#[ignore = "needs Consul"]
fn datacenter_of_consul_is_a_member() {
    is_a_member(
        "consul-member-real",
        Some(&causeway_testkit::harness::consul()),
    );
}

#[test]
#[ignore = "needs Consul"]
fn views_of_a_consul_that_hangs_are_marked_stale() {
    let federation = start("consul-hangs", Some(&causeway_testkit::harness::consul()));
    let (theirs, ours) = (federation.node("dc2-server-1"), federation.agent("dc1"));
    let view_is = |what: &str, is_expected: fn(u64) -> bool| {
        wait(what, TEST_TIMEOUT, || {
            let answer = ours.get("/v1/health/service/consul?dc=dc2&cached").ok()?;
            let age = answer.header("x-causeway-view-age").ok_or("no view")?;
            is_expected(age.parse().unwrap())
                .then_some(())
                .ok_or(format!("{age} ms old"))
        });
    };
    srv(ours, "consul.service.dc2.consul", 1);
    view_is("a current view", |age| age == 0);

    let process = theirs.child.as_ref().unwrap();
    signal(process, "STOP");
    // The view must stay stale while the gateways try to open it again.
    view_is("a stale view", |age| age > 8000);
    signal(process, "CONT");
    view_is("a current view again", |age| age == 0);
}
