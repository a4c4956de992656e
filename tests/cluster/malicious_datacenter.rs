//! A malicious linked datacenter, played by this test: its gateway has a valid certificate and
//! records every byte that it receives.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use causeway_certs::material::{Files, Material};
use causeway_proto::access::DerivedToken;
use causeway_proto::federation::v1::{GatewayRecord, Server};
use causeway_proto::meta::{FROM, TOKEN};
use causeway_proto::{acl, catalog, config, health, kv, query, snapshot, view};
use causeway_testkit::harness::target::resident_kib;
use causeway_testkit::harness::{
    Federation, Node, NodeKind, StopOnDrop, TEST_TIMEOUT, causeway, http, pace_until, poll_delay,
    printed, wait,
};
use causeway_testkit::peer::{Peer, answer, answer_as_of, record, refusal};
use hickory_proto::rr::RecordType;
use serde_json::json;
use tokio::task::JoinSet;

use super::acl::{text, token};
use super::login::{self, Authority};
use super::tls_reload::TlsClient;

const ROOT: &str = "9f2b7c1e-0000-4000-8000-000000000001";
const REPLICATION: &str = "9f2b7c1e-0000-4000-8000-000000000002";
const DNS: &str = "9f2b7c1e-0000-4000-8000-000000000003";
const QUERY: &str = "9f2b7c1e-0000-4000-8000-000000000004";

fn holds(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

/// Links a simulated gateway of dc2 to that of dc1.
async fn neighbour(federation: &Federation) -> Peer {
    let certs = federation.dir.0.join("certs");
    let files = Files {
        ca: vec![certs.join("consul-agent-ca.pem")],
        cert: Some(certs.join("dc2-gateway-consul-0.pem")),
        key: Some(certs.join("dc2-gateway-consul-0-key.pem")),
    };
    let gateway = federation.node("dc1-gateway");
    wait("the gateway", TEST_TIMEOUT, || {
        gateway.get("/v1/status/leader").ok()
    });
    let addr = format!("127.0.0.1:{}", gateway.wan).parse().unwrap();
    let mut peer = Peer::dial(
        &Material::load(files, "consul").unwrap(),
        "dc2",
        "dc1",
        addr,
    )
    .await;
    peer.redial();
    peer.send_records(vec![record("dc2", "gw-dc2", 1)]).await;
    peer
}

fn cli(node: &Node, args: &[&str]) -> String {
    let addr = format!("127.0.0.1:{}", node.http);
    let mut command = Command::new(causeway());
    let out = command
        .args(args)
        .env("CONSUL_HTTP_ADDR", addr)
        .env("CONSUL_HTTP_TOKEN", ROOT)
        .output()
        .unwrap();
    printed(&out)
}

/// Every endpoint that accepts `dc`, with each of its methods, from the reference page.
fn endpoints() -> Vec<(String, String)> {
    let page = String::from_utf8(
        Command::new(causeway())
            .args(["reference", "http"])
            .output()
            .unwrap()
            .stdout,
    )
    .unwrap();
    let mut all = Vec::new();
    for row in page.lines().filter(|row| row.contains("`dc`")) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let path = cells[2].trim_matches('`');
        let below: &[&str] = match path {
            "/v1/acl/" => &[
                "token/self",
                "tokens",
                "policies",
                "roles",
                "policy",
                "token",
                "login",
                "logout",
                "replication",
            ],
            "/v1/operator/rotate/" => &["gossip", "secrets", "authority"],
            "/v1/query/" => &[
                "x/execute",
                "x/explain",
                "9f2b7c1e-0000-4000-8000-00000000000a",
            ],
            path if path.ends_with('/') => &["x"],
            _ => &[""],
        };
        for method in cells[1].split(", ") {
            all.extend(
                below
                    .iter()
                    .map(|rest| (method.to_owned(), format!("{path}{rest}"))),
            );
        }
    }
    assert!(all.len() > 50, "{all:?}");
    all
}

/// Whatever clients of dc1 do and dc2 requests, dc2 receives no secret. Tokens are sent only in a
/// form derived for dc2.
#[tokio::test(flavor = "multi_thread")]
async fn another_datacenter_is_sent_no_secret_whatever_is_used() {
    let mut federation = Federation::prepare("neighbour", 2, 1);
    let acl = json!({
        "enabled": true, "default_policy": "deny",
        "tokens": { "initial_management": ROOT, "agent": ROOT, "replication": REPLICATION, "default": DNS },
    });
    federation.configure(|node| match node.role {
        NodeKind::Server => json!({
            "acl": acl, "auto_encrypt": { "allow_tls": true },
            "kv_replication": [{ "from": "dc2", "prefix": "shared/", "token": "of-dc2" }],
        }),
        _ => json!({ "acl": acl }),
    });
    federation.nodes.retain(|node| node.dc == "dc1");
    federation.nodes.iter_mut().for_each(Node::start);
    let peer = neighbour(&federation).await;
    let agent = federation.agent("dc1");
    let server = federation.node("dc1-server-1");

    // Replication.
    wait("the copy of dc2's keys to begin", TEST_TIMEOUT, || {
        let copies = http::request(
            agent.http,
            "GET",
            &format!("/v1/internal/replication?token={ROOT}"),
            b"",
        )
        .json()?;
        if copies[0]["State"] == "in-sync" {
            Ok(())
        } else {
            Err(copies.to_string())
        }
    });
    let rules = "service_prefix \"\" { policy = \"read\" } node_prefix \"\" { policy = \"read\" } query_prefix \"\" { policy = \"read\" }";
    token(server, ROOT, "dns", rules, &json!({ "SecretID": DNS }));
    token(
        server,
        ROOT,
        "query",
        &rules.replace("read", "write"),
        &json!({ "SecretID": QUERY }),
    );
    let theirs = format!("acl = \"read\" operator = \"read\" {rules}");
    let (_, theirs) = token(server, ROOT, "dc2-replication", &theirs, &json!({}));

    // Failover by a config entry, over HTTP and DNS, and by a prepared query with its own token.
    let entry = json!({ "Kind": "service-resolver", "Name": "shop", "Failover": { "*": { "Datacenters": ["dc2"] } } });
    server
        .request("PUT", "/v1/config", ROOT, &entry.to_string())
        .ok()
        .unwrap();
    let definition = json!({ "Name": "shop", "Token": QUERY, "Service": {
        "Service": "shop", "Failover": { "Datacenters": ["dc2"] } } });
    let made = server
        .request("POST", "/v1/query", ROOT, &definition.to_string())
        .json()
        .unwrap();
    server
        .request(
            "GET",
            &format!("/v1/query/{}/execute", text(&made, "ID")),
            ROOT,
            "",
        )
        .ok()
        .unwrap();
    wait("the failover", TEST_TIMEOUT, || {
        agent.request("GET", "/v1/health/service/shop", ROOT, "");
        agent.dig("shop.service.consul", RecordType::A)?;
        agent.dig("shop.service.dc2.consul", RecordType::A)?;
        let seen = |path: &str| peer.has_received(path.as_bytes());
        if seen("Views/Subscribe") && seen("Queries/ExecuteRemote") {
            Ok(())
        } else {
            Err("not asked".into())
        }
    });

    // Every endpoint, and the commands that need several requests.
    for (method, path) in endpoints() {
        for node in [agent, federation.node("dc1-gateway")] {
            let headers = [("X-Consul-Token", ROOT)];
            http::request_with(
                node.http,
                &method,
                &format!("{path}?dc=dc2&wait=10ms"),
                &headers,
                b"{}",
            );
        }
    }

    // Secrets in bodies, which gateways forward unread.
    for node in [agent, server, federation.node("dc1-gateway")] {
        let query = json!({ "Name": "theirs", "Token": QUERY, "Service": { "Service": "shop" } });
        let update = "/v1/query/9f2b7c1e-0000-4000-8000-00000000000a";
        let requests = [
            ("POST", "/v1/query", query.clone()),
            ("PUT", update, query),
            ("PUT", "/v1/acl/token", json!({ "SecretID": QUERY })),
        ];
        for (method, path, body) in requests {
            let refused = node.request(method, &format!("{path}?dc=dc2"), ROOT, &body.to_string());
            assert!(
                refused.code == 400 && refused.text().contains("not sent to dc2"),
                "{} {}",
                refused.code,
                refused.text()
            );
        }
    }

    let settings = agent.config();
    let old = settings["encrypt"].as_str().unwrap();
    let new = String::from_utf8(
        Command::new(causeway())
            .arg("keygen")
            .output()
            .unwrap()
            .stdout,
    )
    .unwrap();
    let new = new.trim();
    assert!(cli(agent, &["keyring", "-list"]).contains(old));
    for args in [
        &["keyring", "-install", new][..],
        &["keyring", "-use", new],
        &["keyring", "-list", "-datacenter=dc2"],
        &["acl", "primary", "move", "-to", "dc2"],
        &["federation", "why", "dc2"],
        &["federation", "exports", "-datacenter=dc2"],
        &["snapshot", "save", "-datacenter=dc2", "/dev/null"],
        &["lock", "-datacenter=dc2", "-timeout=1s", "x", "true"],
        &["exec", "-datacenter=dc2", "-wait=100ms", "true"],
    ] {
        cli(agent, args);
    }
    assert!(cli(agent, &["keyring", "-list"]).contains(new));

    let file = federation.dir.0.join("own.snap").display().to_string();
    assert!(cli(agent, &["snapshot", "save", &file]).contains("Saved and verified"));
    let refused = cli(agent, &["snapshot", "restore", "-datacenter=dc2", &file]);
    assert!(
        refused.contains("has secrets of dc1, and is not sent to dc2"),
        "{refused}"
    );

    // Requests by dc2 with its replication token, in the current form and in that of a release that
    // replicated secrets.
    let by = [(TOKEN, theirs.as_str())];
    let copies = |derived| acl::ListRequest {
        copies: true,
        derived,
        ..acl::ListRequest::default()
    };
    let copied = peer
        .call("dc1", "/causeway.acl.v1.Acl/List", &by, &copies(true))
        .await;
    let derived = DerivedToken::new(ROOT, "dc2");
    assert!(
        holds(&copied, derived.as_bytes()),
        "the copy is one: {}",
        String::from_utf8_lossy(&copied)
    );

    let refused = peer
        .call("dc1", "/causeway.acl.v1.Acl/List", &by, &copies(false))
        .await;
    assert!(
        holds(&refused, b"sends%20no%20secrets%20of%20tokens%20to%20dc2"),
        "{}",
        String::from_utf8_lossy(&refused)
    );
    let queries = peer
        .call(
            "dc1",
            "/causeway.query.v1.Queries/List",
            &by,
            &query::ListRequest { copies: true },
        )
        .await;
    assert!(holds(
        &queries,
        DerivedToken::new(QUERY, "dc2").to_text().as_bytes()
    ));
    peer.call(
        "dc1",
        "/causeway.query.v1.Queries/List",
        &by,
        &query::ListRequest::default(),
    )
    .await;
    peer.call(
        "dc1",
        "/causeway.config.v1.Config/List",
        &by,
        &config::ListRequest::default(),
    )
    .await;

    // A derived token is useless at dc1 and does not reveal the secret.
    for shown in [derived.to_text(), DerivedToken::new(ROOT, "dc1").to_text()] {
        for path in ["Acl/Own", "Acl/Resolve"] {
            let path = format!("/causeway.acl.v1.{path}");
            peer.call("dc1", &path, &[(TOKEN, &shown)], &acl::OwnRequest {})
                .await;
        }
    }

    let save = "/causeway.snapshot.v1.Snapshots/Save";
    let refused = peer
        .call(
            "dc1",
            save,
            &[(TOKEN, ROOT)],
            &snapshot::SaveRequest::default(),
        )
        .await;
    assert!(
        holds(&refused, b"grpc-status"),
        "{}",
        String::from_utf8_lossy(&refused)
    );

    // dc2 gets neither an agent certificate nor a token for a forged login. During a flood of
    // logins, dc1 serves its own clients.
    let sign = peer
        .call(
            "dc1",
            "/causeway.signing.v1.Signing/Sign",
            &[],
            &acl::OwnRequest {},
        )
        .await;
    assert!(
        holds(&sign, b"does%20not%20cross"),
        "{}",
        String::from_utf8_lossy(&sign)
    );
    let issuer = Authority::new("k1");
    let forger = Authority::new("k1");
    let keys = login::config(&json!({ "JWTValidationPubKeys": [issuer.pem()] }));
    let method = json!({ "Name": "jwt", "Type": "jwt", "Config": keys });
    server
        .request("PUT", "/v1/acl/auth-method", ROOT, &method.to_string())
        .ok()
        .unwrap();
    let login = acl::LoginRequest {
        auth_method: "jwt".into(),
        bearer_token: forger.jwt(&login::claims(&json!({}))),
        ..acl::LoginRequest::default()
    };
    let logins = (0..300).map(|_| peer.call("dc1", "/causeway.acl.v1.Acl/Login", &[], &login));
    let port = server.http;
    let own = tokio::task::spawn_blocking(move || {
        for _ in 0..30 {
            http::request_with(port, "PUT", "/v1/kv/own", &[("X-Consul-Token", ROOT)], b"x")
                .ok()
                .unwrap();
        }
    });
    let (logins, own) = tokio::join!(futures::future::join_all(logins), own);
    own.unwrap();
    assert!(
        logins.iter().all(|answer| holds(answer, b"grpc-message")),
        "a forged login is accepted"
    );

    let checked = b"no%20known%20key%20successfully%20validated";
    assert!(
        logins.iter().any(|answer| holds(answer, checked)),
        "no signature was checked"
    );

    // Datacenter names in request headers create no metric labels.
    for n in 0..100 {
        let name = format!("made-up-{n}");
        peer.call(
            "dc1",
            "/causeway.kv.v1.Kv/Get",
            &[(FROM, &name)],
            &kv::GetRequest::default(),
        )
        .await;
    }
    for node in [server, federation.node("dc1-gateway")] {
        let page = node
            .request("GET", "/v1/agent/metrics?format=prometheus", ROOT, "")
            .ok()
            .unwrap()
            .text();
        assert!(
            page.contains("causeway_") && !page.contains("made-up-"),
            "{page}"
        );
    }

    // Control: dc2 did receive the derived tokens. It received no secret.
    for (what, shown) in [
        ("management", ROOT),
        ("default", DNS),
        ("query's", QUERY),
        ("copy's", "of-dc2"),
    ] {
        let derived = DerivedToken::new(shown, "dc2").to_text();
        assert!(
            peer.has_received(derived.as_bytes()),
            "dc2 was not shown the {what} token at all"
        );
    }
    for (what, secret) in [
        ("management token", ROOT),
        ("replication token", REPLICATION),
        ("token of DNS", DNS),
        ("token of a prepared query", QUERY),
        ("token for a copy of dc2's keys", "of-dc2"),
        ("gossip key", old),
        ("new gossip key", new),
        ("key of the agents' CA", "PRIVATE KEY"),
    ] {
        assert!(
            !peer.has_received(secret.as_bytes()),
            "dc2 was sent the {what} of dc1"
        );
    }
}

/// Methods that list something without naming it.
const LISTS: [&str; 17] = [
    "catalog.v1.Catalog/Changes",
    "catalog.v1.Catalog/Inventory",
    "catalog.v1.Catalog/ListNodes",
    "catalog.v1.Catalog/ListServices",
    "config.v1.Config/List",
    "federation.v1.Directory/Sites",
    "health.v1.Health/ChecksInState",
    "kv.v1.Kv/Keys",
    "kv.v1.Kv/List",
    "operator.v1.Operator/GetAutopilot",
    "operator.v1.Operator/Health",
    "operator.v1.Operator/Usage",
    "query.v1.Queries/List",
    "session.v1.Sessions/List",
    "status.v1.Status/Leader",
    "status.v1.Status/Peers",
    "status.v1.Status/RaftConfiguration",
];

/// dc2 may read `web` and tries to get more: with its certificates at dc1's internal ports, by its
/// requests and responses, by requests that never end, by answering for a service of dc1, by
/// control characters in names, and by a web page in a browser in dc1.
async fn tries_to_get_more(federation: &Federation, peer: &Peer) {
    let agent = federation.agent("dc1");
    let server = federation.node("dc1-server-1");
    let gateway = federation.node("dc1-gateway");

    let certs = federation.dir.0.join("certs");
    let ca = certs.join("consul-agent-ca.pem");
    for kind in ["server", "gateway", "client"] {
        let [cert, key] =
            ["", "-key"].map(|end| certs.join(format!("dc2-{kind}-consul-0{end}.pem")));
        let client = TlsClient::showing(&ca, &cert, &key);
        let entered = [
            client.enters(server.rpc),
            client.enters(gateway.lan),
            client.call(agent.wan).map(drop),
        ];
        assert!(
            entered.iter().all(Result::is_err),
            "a {kind} of dc2 enters dc1: {entered:?}"
        );
    }

    let web = health::ServiceHealthRequest {
        service: "web".into(),
        ..health::ServiceHealthRequest::default()
    };
    // A call may be refused under load.
    let end = Instant::now() + TEST_TIMEOUT;
    loop {
        let response = peer
            .call("dc1", "/causeway.health.v1.Health/ServiceHealth", &[], &web)
            .await;
        if holds(&response, b"dc1-agent") {
            break;
        }
        assert!(
            Instant::now() < end,
            "web is exported: {}",
            String::from_utf8_lossy(&response)
        );
        poll_delay();
    }

    let node = health::NodeChecksRequest {
        node: "dc1-agent".into(),
    };
    peer.call("dc1", "/causeway.health.v1.Health/NodeChecks", &[], &node)
        .await;
    for path in LISTS {
        peer.call("dc1", &format!("/causeway.{path}"), &[], &())
            .await;
    }
    for secret in ["payroll", "planted-output", "planted-value"] {
        assert!(
            !peer.has_received(secret.as_bytes()),
            "dc2 was told {secret}"
        );
    }
    let calls = (0..8).map(|_| peer.begin("dc1", "/causeway.kv.v1.Kv/Apply", 6 << 20));
    for refused in futures::future::join_all(calls).await {
        let is_refused = refused.is_empty() || holds(&refused, b"grpc-message");
        assert!(
            is_refused,
            "dc2 may not write: {}",
            String::from_utf8_lossy(&refused)
        );
    }

    for n in 0..20 {
        let name = format!("made-up-{n}");
        peer.call("dc1", "/causeway.kv.v1.Kv/Get", &[(FROM, &name)], &())
            .await;
    }
    for node in [server, gateway] {
        let page = node
            .get("/v1/agent/metrics?format=prometheus")
            .ok()
            .unwrap()
            .text();
        assert!(
            page.contains("causeway_") && !page.contains("made-up-"),
            "{page}"
        );
    }
    wait("a refusal of dc2", TEST_TIMEOUT, || {
        let text = cli(agent, &["kv", "get", "-datacenter=dc2", "x"]);
        assert!(!text.contains('\u{1b}'), "{text:?}");
        if text.contains("no\\x1b[2Kway") {
            Ok(())
        } else {
            Err(text)
        }
    });
    assert!(
        !peer.has_received(ROOT.as_bytes()),
        "dc2 was sent the token of who asked"
    );

    let gossip = peer.streams.lock().unwrap().clone();
    assert!(
        !gossip.iter().any(|message| holds(message, b"dc1-server-1")),
        "dc2 was told who the servers of dc1 are"
    );

    wait(
        "dc2 to answer for its own shop",
        TEST_TIMEOUT,
        || match agent.dig("shop.service.dc2.consul.", RecordType::SRV)? {
            reply if reply.ports() == [6666] => Ok(()),
            reply => Err(format!("{reply:?}")),
        },
    );
    for name in ["shop.service.consul.", "shop.service.any.consul."] {
        let reply = agent.lookup(name, RecordType::SRV);
        assert_eq!(
            reply.ports(),
            [0_u16; 0],
            "dc2 answers for {name} of dc1: {reply:?}"
        );
    }

    let found = agent.get("/v1/health/service/shop").json().unwrap();
    assert_eq!(found, json!([]), "dc2 answers for the shop of dc1");

    let page = [
        ("Origin", "http://shop.dc2.example"),
        ("Content-Type", "text/plain"),
    ];
    let fired = http::request_with(agent.http, "POST", "/v1/event/fire/deploy", &page, b"");
    assert_eq!(fired.code, 403, "{}", fired.text());
    // DNS rebinding: the page's host name now resolves to the agent.
    let mut browser = TcpStream::connect(("127.0.0.1", agent.http)).unwrap();
    browser.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let head = "Host: consul.service.dc2.consul:8500\r\nAccept-Language: en\r\nConnection: close";
    write!(browser, "GET /v1/kv/own?raw HTTP/1.1\r\n{head}\r\n\r\n").unwrap();
    let mut answer = String::new();
    browser.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 403"), "{answer}");
}

/// First on an idle federation, then while dc1 and dc3 call each other continuously, unaffected.
#[tokio::test(flavor = "multi_thread")]
async fn another_datacenter_gets_what_it_was_given_alone_and_under_load() {
    let mut federation = Federation::prepare("given", 3, 1);
    federation.configure(|node| match (node.dc.as_str(), node.role) {
        ("dc1", NodeKind::Agent) => {
            json!({ "ports": {"serf_lan": node.serf, "http": node.http, "dns": node.dns, "https": node.wan} })
        }
        ("dc1", NodeKind::Server) => json!({
            "exports": [{ "to": "dc2", "services": ["web"] }, { "to": "dc3", "services": ["*"], "kv": ["*"] }],
            "imports": [{ "from": "dc3", "services": ["*"] }],
        }),
        _ => json!({}),
    });
    federation
        .nodes
        .retain(|node| node.dc == "dc1" || node.dc == "dc3" && node.role != NodeKind::Agent);
    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();
    let peer = neighbour(&federation).await;
    let agent = federation.agent("dc1");
    let there = federation.node("dc3-server-1");
    for name in ["web", "payroll"] {
        agent
            .put(
                "/v1/agent/service/register",
                &json!({ "Name": name, "Port": 80 }).to_string(),
            )
            .ok()
            .unwrap();
    }
    agent
        .put(
            "/v1/agent/check/register",
            r#"{"Name": "disk", "TTL": "10m"}"#,
        )
        .ok()
        .unwrap();
    agent
        .put("/v1/agent/check/pass/disk?note=planted-output", "")
        .ok()
        .unwrap();
    for entry in [
        json!({ "Kind": "service-resolver", "Name": "payroll", "ConnectTimeout": "7s" }),
        json!({ "Kind": "service-resolver", "Name": "shop", "Failover": { "*": { "Nearest": true } } }),
    ] {
        agent.put("/v1/config", &entry.to_string()).ok().unwrap();
    }

    for node in [agent, there] {
        wait("a key of its own", TEST_TIMEOUT, || {
            node.put("/v1/kv/own", "planted-value").ok()
        });
    }
    wait(
        "all of it in the catalog, and at the agent",
        TEST_TIMEOUT,
        || {
            let checks = agent.get("/v1/health/node/dc1-agent").ok()?.text();
            agent.get("/v1/config/service-resolver/shop").ok()?;
            let services = agent
                .get("/v1/catalog/node-services/dc1-agent")
                .ok()?
                .text();
            if checks.contains("planted-output") && services.contains("payroll") {
                Ok(())
            } else {
                Err(checks + &services)
            }
        },
    );

    let shop = catalog::ServiceHealth {
        node: Some(catalog::Node {
            name: "theirs".into(),
            address: "10.73.0.66".into(),
            ..catalog::Node::default()
        }),
        service: Some(catalog::Service {
            id: "shop".into(),
            name: "shop".into(),
            port: 6666,
            ..catalog::Service::default()
        }),
        checks: Vec::new(),
    };
    let change = view::ServiceHealthChange {
        upsert: vec![shop],
        remove: Vec::new(),
    };
    let change = Some(view::view_event::Change::ServiceHealth(change));
    let event = answer_as_of(
        1,
        &view::ViewEvent {
            filtered: false,
            index: 1,
            reset: true,
            complete: true,
            change,
        },
    );
    peer.answer("Views/Subscribe", move |_| event.clone());
    peer.answer("Kv/Get", |_| refusal("no%1B[2Kway"));

    tries_to_get_more(&federation, &peer).await;

    let over = Arc::new(AtomicBool::new(false));
    let ended = StopOnDrop(&over);
    let targets = [(agent.http, "dc3"), (there.http, "dc1")];
    for (port, to) in targets {
        let path = format!("/v1/kv/own?raw&dc={to}");
        wait(&format!("an answer of {to}"), TEST_TIMEOUT, || {
            http::request(port, "GET", &path, b"").ok()
        });
    }

    let load = targets.repeat(3).into_iter().map(|(port, to)| {
        let over = Arc::clone(&over);
        std::thread::spawn(move || {
            let path = format!("/v1/kv/own?raw&dc={to}");
            let mut answered = 0;
            while !over.load(Ordering::SeqCst) {
                let due = Instant::now() + Duration::from_millis(100);
                // A read may fail if this machine stalls for long.
                wait(&format!("an answer of {to}"), TEST_TIMEOUT, || {
                    http::request(port, "GET", &path, b"").ok()
                });
                answered += 1;
                pace_until(due);
            }
            answered
        })
    });
    let load: Vec<_> = load.collect();
    tries_to_get_more(&federation, &peer).await;
    drop(ended);
    let answered: Vec<usize> = load
        .into_iter()
        .map(|thread| thread.join().unwrap())
        .collect();
    assert!(answered.iter().all(|count| *count > 0), "{answered:?}");
}

/// Memory of incomplete requests is limited for each datacenter, and dc1 serves its own clients
/// meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn requests_that_never_end_hold_little_memory() {
    const CALLS: usize = 64;
    let mut federation = Federation::prepare("unended", 2, 1);
    federation.nodes.retain(|node| node.dc == "dc1");
    federation.nodes.iter_mut().for_each(Node::start);
    let peer = Arc::new(neighbour(&federation).await);
    let nodes = [
        federation.node("dc1-server-1"),
        federation.node("dc1-gateway"),
    ];
    wait("dc1 to answer", TEST_TIMEOUT, || {
        nodes[0].put("/v1/kv/own", "x").ok()
    });

    let before: u64 = nodes.map(resident_kib).iter().sum();
    let mut refused = 0;
    let mut more = 0;
    let end = Instant::now() + TEST_TIMEOUT;

    // The limit admits five, which end by timeout. On a slow machine others time out as well, so
    // start more.
    while refused < CALLS / 2 {
        assert!(Instant::now() < end, "{refused} were refused by the limit");
        let mut calls = JoinSet::new();
        for _ in 0..CALLS {
            let peer = Arc::clone(&peer);
            calls
                .spawn(async move { peer.begin("dc1", "/causeway.kv.v1.Kv/Apply", 6 << 20).await });
        }
        while let Some(answer) = tokio::time::timeout(TEST_TIMEOUT, calls.join_next())
            .await
            .unwrap()
        {
            refused += usize::from(holds(&answer.unwrap(), b"request_bytes"));
            more = more.max(
                nodes
                    .map(resident_kib)
                    .iter()
                    .sum::<u64>()
                    .saturating_sub(before),
            );
        }
    }

    println!(
        "{CALLS} calls of 6 MiB that never end: {} MiB more",
        more >> 10
    );
    assert!(more < 200 << 10, "{more} KiB more");
    nodes[0].put("/v1/kv/own", "y").ok().unwrap();
}

/// Terminal escape sequences and line breaks in names and errors of dc2 are escaped.
#[tokio::test(flavor = "multi_thread")]
async fn what_another_datacenter_says_steers_no_terminal() {
    let mut federation = Federation::prepare("steering", 2, 1);
    federation.nodes.retain(|node| node.dc == "dc1");
    federation.nodes.iter_mut().for_each(Node::start);
    let peer = neighbour(&federation).await;
    let agent = federation.agent("dc1");
    let evil = "evil\u{1b}[2K\u{1b}]0;title\u{7}";
    peer.answer("Kv/Get", |_| refusal("no%1B[2Kway%07"));
    let services = [(
        evil.to_owned(),
        catalog::StringList {
            values: vec![evil.to_owned()],
        },
    )];
    let services = answer(&catalog::ServicesReply {
        services: services.into(),
    });
    peer.answer("Catalog/ListServices", move |_| services.clone());
    let node = catalog::Node {
        name: evil.into(),
        address: evil.into(),
        ..catalog::Node::default()
    };
    let nodes = answer(&catalog::NodesReply { nodes: vec![node] });
    peer.answer("Catalog/ListNodes", move |_| nodes.clone());

    // One gateway reports a server with such a name, another one has it itself.
    let server = Server {
        name: evil.into(),
        address: String::new(),
    };
    peer.send_records(vec![GatewayRecord {
        servers: vec![server],
        ..record("dc2", "gw-dc2", 2)
    }])
    .await;
    peer.send_records(vec![record("dc2", evil, 1)]).await;

    // A fence: once this is shown, both were processed.
    let server = Server {
        name: "plain".into(),
        address: "10.9.9.9:8300".into(),
    };
    peer.send_records(vec![GatewayRecord {
        servers: vec![server],
        ..record("dc2", "gw-dc2", 3)
    }])
    .await;
    for (args, shown) in [
        (
            &["kv", "get", "-datacenter=dc2", "x"][..],
            "no\\x1b[2Kway\\x07",
        ),
        (
            &["catalog", "services", "-tags", "-datacenter=dc2"],
            "evil\\x1b[2K\\x1b]0;title\\x07",
        ),
        (
            &["catalog", "nodes", "-datacenter=dc2"],
            "evil\\x1b[2K\\x1b]0;title\\x07",
        ),
        (&["members", "-wan"], "plain.dc2"),
        (&["federation", "list"], "dc2"),
        (&["federation", "status", "-detailed"], "dc2"),
    ] {
        wait(
            &format!("{args:?} to show what dc2 says"),
            TEST_TIMEOUT,
            || {
                let text = cli(agent, args);
                assert!(!text.contains(['\u{1b}', '\u{7}']), "{args:?}: {text:?}");
                if text.contains(shown) {
                    Ok(())
                } else {
                    Err(text)
                }
            },
        );
    }

    // Without a terminal, the output is for scripts.
    let members = wait("the members once more", TEST_TIMEOUT, || {
        match cli(agent, &["members", "-wan"]) {
            text if text.contains("plain.dc2") => Ok(text),
            text => Err(text),
        }
    });
    assert!(!members.contains("Warning"), "{members}");
}

/// Replication from a source that always has changes and responds at once is paced.
#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_always_has_news_is_not_asked_without_end() {
    let mut federation = Federation::prepare("news", 2, 1);
    federation.configure(|node| match node.role {
        NodeKind::Server => json!({ "kv_replication": [{ "from": "dc2", "prefix": "shared/" }] }),
        _ => json!({}),
    });
    federation.nodes.retain(|node| node.dc == "dc1");
    federation.nodes.iter_mut().for_each(Node::start);
    let peer = neighbour(&federation).await;
    let begun = Instant::now();
    peer.answer("Kv/List", |count| {
        answer_as_of(count + 1, &kv::ListReply::default())
    });
    wait(
        "dc2 to be asked for its keys",
        TEST_TIMEOUT,
        || match peer.answered("Kv/List") {
            201.. => Ok(()),
            definition => Err(format!("asked {definition} times")),
        },
    );
    // Independent of the machine's speed: there is a pause of 20 ms after each response.
    assert!(
        begun.elapsed() >= Duration::from_secs(4),
        "{:?}",
        begun.elapsed()
    );
}
