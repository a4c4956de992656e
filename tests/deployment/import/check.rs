//! `move check` reports what will not carry over, and never takes what is hidden for absent.

use causeway_testkit::harness::{Dir, Node, NodeKind, TEST_TIMEOUT, printed, run_cli, wait};
use serde_json::{Value, json};

use super::mock_consul::{MANAGEMENT, MockConsul};
use super::{add_policy, add_token, secret};

/// The exit code and the output of one run.
struct Report(Option<i32>, String);

impl Report {
    fn of(address: &str, token: &str, more: &[&str]) -> Self {
        let output = run_cli(
            &[
                &["move", "check", "-http-addr", address, "-token", token],
                more,
            ]
            .concat(),
        );
        Self(output.status.code(), printed(&output))
    }

    /// The items below the headings with this label.
    fn items(&self, label: &str) -> Vec<&str> {
        let sections = self
            .1
            .split("\n\n")
            .filter(|section| section.starts_with(label));
        sections
            .flat_map(|section| section.lines().skip(1))
            .map(str::trim)
            .collect()
    }

    /// Asserts that there are just these items, of which a part is given each.
    #[track_caller]
    fn has(&self, label: &str, parts: &[&str]) {
        let items = self.items(label);
        let is_found = |part: &&str| items.iter().any(|item| item.contains(part));
        assert!(
            items.len() == parts.len() && parts.iter().all(is_found),
            "{label} {parts:?}:\n{}",
            self.1
        );
    }

    #[track_caller]
    fn failed(&self, reason: &str) {
        assert!(
            self.0 == Some(1) && self.1.contains(reason) && !self.1.contains("Blockers:"),
            "{:?} {}",
            self.0,
            self.1
        );
    }
}

fn agent(name: &str, system: &str) -> MockConsul {
    let consul = MockConsul::start_here("dc1");
    let config = json!({"Datacenter": "dc1", "NodeName": name, "Version": "1.22.0+ent"});
    consul.set(
        "/v1/agent/self",
        json!({"Config": config, "Stats": {"runtime": {"os": system}}}),
    );
    consul
}

fn node(name: &str, output: &str, services: Value) -> Value {
    let checks =
        json!([{"CheckID": "serfHealth"}, {"CheckID": "up", "Type": "http", "Output": output}]);
    json!({"Node": name, "PeerName": "", "Meta": {"consul-network-segment": ""}, "Checks": checks, "Services": services})
}

#[test]
fn the_features_of_a_recent_consul_are_reported() {
    let consul = agent("a", "linux");
    consul.set(
        "/v1/namespaces",
        json!([{"Name": "default"}, {"Name": "shop"}]),
    );
    consul.set(
        "/v1/partitions",
        json!([{"Name": "default"}, {"Name": "team"}]),
    );
    consul.set(
        "/v1/peerings",
        json!([{"Name": "partner", "State": "ACTIVE"}]),
    );
    consul.set("/v1/catalog/datacenters", json!(["dc1", "dc2"]));
    consul.set(
        "/v1/kv/causeway/",
        json!(["causeway/federation/x", "causeway/mine"]),
    );
    consul.set(
        "/v1/config/service-defaults",
        json!([{"Kind": "service-defaults", "Name": "web", "Hash": 1}]),
    );
    consul.set(
        "/v1/config/service-resolver",
        json!([
            {"Kind": "service-resolver", "Name": "db", "Hash": 2, "Failover": {"*": {"Datacenters": ["dc2"]}}},
            {"Kind": "service-resolver", "Name": "far", "Redirect": {"Service": "x", "Namespace": "shop"}},
        ]),
    );
    consul.add(
        "/v1/acl/auth-methods",
        "/v1/acl/auth-method/sso",
        json!({"Name": "sso", "Type": "oidc"}),
    );
    add_policy(&consul, "good", r#"key_prefix "" { policy = "read" }"#);
    add_policy(
        &consul,
        "tenant",
        r#"namespace "shop" { key_prefix "" { policy = "read" } }"#,
    );
    add_policy(&consul, "odd", r#"key "a" { policy = "later" }"#);
    add_token(&consul, 1, json!({}));

    let refused = "dial tcp 192.0.2.1:80: connectex: No connection could be made";
    let mut far = node("far", "", json!([]));
    far["Meta"]["consul-network-segment"] = json!("alpha");
    let edge =
        json!([{"Service": "edge", "Kind": "api-gateway"}, {"Service": "web", "Connect": {}}]);
    consul.set(
        "/v1/internal/ui/nodes",
        json!([
            node("a", "", edge),
            node("asked", "", json!(null)),
            node("guessed", &format!("Get \"http://192.0.2.1/\": {refused}"), json!([])),
            node("quoting", &format!("HTTP GET http://192.0.2.2/: 502 Bad Gateway Output: {refused}"), json!([])),
            far,
            {"Node": "external", "Checks": []},
        ]),
    );
    consul.set(
        "/v1/agent/members",
        json!([{"Name": "new", "Status": 1}, {"Name": "gone", "Status": 3}]),
    );

    let windows = agent("asked", "windows");
    let report = Report::of(&consul.url, "any", &["-agent", &windows.url]);
    assert_eq!(report.0, Some(2), "{}", report.1);
    report.has(
        "BLOCKER",
        &[
            "service edge (api-gateway)",
            "namespace shop",
            "partition team",
            "segment alpha",
            "partner",
            "asked",
            "guessed",
            "auth method sso",
            "policy tenant",
            "policy odd",
            "config entry service-resolver/far",
            "key causeway/federation/x",
        ],
    );
    report.has("NOTE", &["config entry service-defaults/web", "dc2"]);
    report.has(
        "NOT CHECKED",
        &["quoting", "far", "new", "no file or directory"],
    );
    assert!(!report.1.contains(&secret(1)), "{}", report.1);
    assert_eq!([consul.methods(), windows.methods()], [["GET"]; 2]);
}

#[test]
fn keys_and_values_above_the_limits_are_reported() {
    let consul = agent("a", "linux");
    // These are 524,286 bytes in Base64, two fewer than the default limit.
    let most = "AAAA".repeat(174_762);
    consul.set(
        "/v1/kv/",
        json!([
            {"Key": "a".repeat(4096), "Value": format!("{most}AAA=")},
            {"Key": "b".repeat(4097), "Value": null},
            {"Key": "large", "Value": format!("{most}AAAA")},
        ]),
    );
    let report = Report::of(&consul.url, "any", &[]);
    report.has("BLOCKER", &["bbb...: its name has 4097 bytes"]);
    report.has(
        "NOT CHECKED",
        &["key large: 524289 bytes", "no file or directory"],
    );
}

#[test]
fn only_a_feature_that_is_missing_or_disabled_counts_as_unused() {
    const ERROR: &str = "500 Internal Server Error";
    let dir = Dir::new("move-check");
    let config = dir.0.join("consul.hcl");
    std::fs::write(&config, "data_dir = \"/opt/consul\"").unwrap();
    let consul = agent("a", "linux");
    let check = || Report::of(&consul.url, "any", &[config.to_str().unwrap()]);

    consul.refuse("/v1/namespaces", "404 Not Found", "Invalid URL path");
    consul.refuse(
        "/v1/connect/intentions",
        ERROR,
        "Connect must be enabled in order to use this endpoint",
    );
    let disabled =
        "rpc error: code = FailedPrecondition desc = peering must be enabled to use this endpoint";
    consul.refuse("/v1/peerings", ERROR, disabled);
    let report = check();
    assert!(
        report.0 == Some(0) && report.1.contains("Blockers: 0. Notes: 0. Not checked: 0."),
        "{}",
        report.1
    );

    std::fs::write(&config, "data_dir = \"/opt/consul\"\nno_such_key = 1").unwrap();
    consul.refuse("/v1/peerings", "403 Forbidden", "Permission denied");
    let policies = json!([{"ID": MANAGEMENT}, {"ID": "id-of-more"}]);
    add_policy(
        &consul,
        "more",
        r#"service "web" { policy = "read" intentions = "deny" }"#,
    );
    consul.set("/v1/acl/token/self", json!({"Policies": policies}));
    let report = check();
    report.has("BLOCKER", &["no_such_key"]);
    report.has(
        "NOT CHECKED",
        &["/v1/peerings: Permission denied", "intentions"],
    );

    for path in [
        "/v1/partitions",
        "/v1/internal/ui/nodes",
        "/v1/agent/members",
    ] {
        consul.filter(path);
        check().failed(&format!("hides part of {path}"));
    }
    consul.refuse("/v1/peerings", ERROR, "No cluster leader");
    check().failed("No cluster leader");
    Report::of(&consul.url, "any", &["-datacenter", "dc2"]).failed("instead of using -datacenter");
}

#[test]
#[ignore = "needs Consul"]
fn an_agent_without_a_scheme_is_asked_over_tls_like_the_first() {
    let consul = causeway_testkit::harness::consul();
    let dir = Dir::new("move-check-tls");
    for args in [&["ca", "create"][..], &["cert", "create", "-server"]] {
        let mut command = std::process::Command::new(&consul);
        let made = command
            .arg("tls")
            .args(args)
            .current_dir(&dir.0)
            .output()
            .unwrap();
        assert!(made.status.success(), "{}", printed(&made));
    }
    let ca = dir.0.join("consul-agent-ca.pem");
    let mut server = Node::new("server", "dc1", NodeKind::Server, &dir.0);
    let mut config = json!({
        "bind_addr": "127.0.0.1", "server": true, "bootstrap_expect": 1, "ca_file": ca,
        "cert_file": dir.0.join("dc1-server-consul-0.pem"), "key_file": dir.0.join("dc1-server-consul-0-key.pem"),
    });
    server.set_identity(&mut config);
    config["ports"]["serf_wan"] = json!(-1);
    config["ports"]["https"] = json!(server.wan);
    server.write_config(&config);
    server.start_consul(&consul, "warn");
    wait("a leader", TEST_TIMEOUT, || {
        server.put("/v1/kv/a", "1").ok()
    });

    // The first address speaks only TLS, and the second one does not.
    let secure = format!("127.0.0.1:{}", server.wan);
    let plain = format!("http://127.0.0.1:{}", server.http);
    let flags = [
        "-ca-file",
        ca.to_str().unwrap(),
        "-agent",
        &secure,
        "-agent",
        &plain,
    ];
    Report::of(&format!("https://{secure}"), "any", &flags)
        .has("NOT CHECKED", &["no file or directory"]);
}

#[test]
#[ignore = "needs Consul"]
fn a_real_consul_is_checked() {
    let dir = Dir::new("move-check-real");
    let mut server = Node::new("server", "dc1", NodeKind::Server, &dir.0);
    let management = secret(1);
    let mut config = json!({
        "bind_addr": "127.0.0.1", "server": true, "bootstrap_expect": 1, "connect": {"enabled": true},
        "acl": {"enabled": true, "default_policy": "deny", "tokens": {"master": management}},
    });
    server.set_identity(&mut config);
    config["ports"]["serf_wan"] = json!(-1);
    server.write_config(&config);
    server.start_consul(&causeway_testkit::harness::consul(), "warn");

    let send = |method: &str, path: &str, body: Value| {
        wait(path, TEST_TIMEOUT, || {
            server
                .request(method, path, &management, &body.to_string())
                .ok()
        });
    };
    let address = format!("127.0.0.1:{}", server.http);
    let files = server.config_path();
    let check = |token: &str| Report::of(&address, token, &[files.to_str().unwrap()]);
    let rules = r#"acl = "write" operator = "read" agent_prefix "" { policy = "read" }"#;
    send(
        "PUT",
        "/v1/acl/policy",
        json!({"Name": "part", "Rules": rules}),
    );
    send(
        "PUT",
        "/v1/acl/token",
        json!({"SecretID": secret(2), "Policies": [{"Name": "part"}]}),
    );

    let report = check(&management);
    assert_eq!(report.0, Some(0), "{}", report.1);
    report.has("NOTE", &["key \"connect\" has no effect"]);
    report.has("NOT CHECKED", &[]);

    let rules = r#"key "app/" { policy = "read" }"#;
    for (id, name) in [(secret(3).as_str(), "old"), ("hunter2", "named")] {
        send(
            "PUT",
            "/v1/acl/create",
            json!({"ID": id, "Name": name, "Type": "client", "Rules": rules}),
        );
    }
    for (name, connect) in [
        ("web", json!({"Native": true})),
        ("db", json!({"SidecarService": {}})),
    ] {
        send(
            "PUT",
            "/v1/agent/service/register",
            json!({"Name": name, "Port": 81, "Connect": connect}),
        );
    }
    send(
        "POST",
        "/v1/connect/intentions",
        json!({"SourceName": "web", "DestinationName": "db", "Action": "deny"}),
    );
    send(
        "POST",
        "/v1/query",
        json!({"Name": "meshed", "Service": {"Service": "db", "Connect": true}}),
    );
    send("PUT", "/v1/session/create", json!({"Name": "patroni"}));

    // Consul adds the services to the catalog, and gives legacy tokens their IDs, in the
    // background.
    let report = wait("the services and tokens", TEST_TIMEOUT, || {
        let report = check(&management);
        let is_complete =
            report.items("BLOCKER: These use").len() == 3 && !report.1.contains("accessor ID yet");
        if is_complete {
            Ok(report)
        } else {
            Err(report.1)
        }
    });
    println!("{}", report.1);
    assert!(
        report.0 == Some(2) && !report.1.contains("hunter2"),
        "{}",
        report.1
    );
    report.has(
        "BLOCKER",
        &[
            "service web (native)",
            "service db-sidecar-proxy (connect-proxy)",
            "prepared query meshed",
            "\"named\": its secret is not a UUID",
        ],
    );
    report.has(
        "NOTE",
        &[
            "\"connect\"",
            "intention from web to db",
            "\"old\"",
            "\"patroni\" on node server",
        ],
    );

    // Consul 1.8 shows this token an empty catalog, and does not say that it hides anything.
    check(&secret(2)).failed("read access to every service");
    check("").failed("is not proven to see everything");
}
