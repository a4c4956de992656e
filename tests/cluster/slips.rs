//! A slip in a command is refused, or gets a warning if the name may exist later.

use std::fs;
use std::process::Command;

use causeway_testkit::harness::target::Target;
use causeway_testkit::harness::{Dir, Node, TEST_TIMEOUT, causeway, printed, run_cli, wait};
use serde_json::{Value, json};

/// Asserts the exit code, and that there is a warning only if one is expected.
fn assert_outcome((code, shown): (Option<i32>, String), expected: (i32, &str)) {
    let warns = |text: &str| text.contains("Warning");
    assert!(
        code == Some(expected.0)
            && shown.contains(expected.1)
            && warns(&shown) == warns(expected.1),
        "expected {expected:?}, got {code:?}: {shown}"
    );
}

fn write_rule(node: &Node, name: &str, mut entry: Value) -> (Option<i32>, String) {
    (entry["Kind"], entry["Name"]) = (json!("service-resolver"), json!(name));
    let file = node.dir.join("rule.json");
    fs::write(&file, entry.to_string()).unwrap();
    node.cli(&["config", "write", file.to_str().unwrap()])
}

/// Slips in files: the command that reads the file, its text, and the exit code and words expected.
const IN_FILES: &[(&str, &str, i32, &str)] = &[
    ("validate", "verify_outgoing = true", 1, "verify_outgoing"),
    (
        "validate",
        r#"acl { default_policy = "deny" }"#,
        1,
        "acl.enabled",
    ),
    (
        "validate",
        r#"exports { to = "*" kv = [""] }"#,
        1,
        "exports.kv",
    ),
    (
        "validate",
        r#"exports { to = "*" services = ["web,db"] }"#,
        1,
        "web,db",
    ),
    (
        "validate",
        r#"federation { routed_datacenters = ["hub,dr"] }"#,
        1,
        "hub,dr",
    ),
    (
        "validate",
        r#"{"service": {"name": "a"}, "service": {"name": "b"}}"#,
        1,
        "\"service\"",
    ),
    (
        "validate",
        r#"services = [{ name = "a" port = 1 }, { name = "a" port = 2 }]"#,
        1,
        "the ID \"a\"",
    ),
    (
        "validate",
        r#"service { name = "a" checks = [{ id = "c" ttl = "1s" }, { id = "c" ttl = "2s" }] }"#,
        1,
        "the ID \"c\"",
    ),
    (
        "validate",
        r#"service { name = "a" address = "10.1.0.11:80" }"#,
        1,
        "has a port",
    ),
    (
        "validate",
        r#"service { name = "a" address = "http://10.1.0.11" }"#,
        1,
        "is a URL",
    ),
    (
        "validate",
        r#"service { name = "a" address = "10.1.0.300" }"#,
        1,
        "10.1.0.300",
    ),
    (
        "validate",
        r#"check { name = "a" http = "http://a/" tcp = "a:1" interval = "9s" }"#,
        1,
        "HTTP and TCP",
    ),
    (
        "validate",
        r#"check { name = "a" tcp = "a:1" method = "HEAD" interval = "9s" }"#,
        0,
        "\"check.method\" has no effect",
    ),
    (
        "validate",
        r#"check { name = "a" alias_service = "wbe" }"#,
        0,
        "\"alias_service\" is \"wbe\"",
    ),
    (
        "config write",
        r#"Kind = "service-resolver" Name = "a" Kind = "service-resolver" Name = "b""#,
        1,
        "Name",
    ),
    (
        "config write",
        r#"Kind = "service-resolver" Name = "a" Meta { causeway-min-healty = "2" }"#,
        1,
        "causeway-min-healty",
    ),
    (
        "config write",
        r#"Kind = "service-resolver" Name = "web-*""#,
        1,
        "is a pattern",
    ),
    (
        "config write",
        r#"Kind = "service-resolver" Name = "web.service.consul""#,
        1,
        "is a DNS name",
    ),
    (
        "config write",
        r#"Kind = "service-resolver" Name = "wbe""#,
        0,
        "found no service",
    ),
    (
        "services register",
        r#"{"service": {"name": "a"}, "service": {"name": "b"}}"#,
        1,
        "\"service\"",
    ),
    (
        "services register",
        r#"service { name = "a" check { tcp = "127.0.0.1:1" method = "HEAD" interval = "1h" } }"#,
        0,
        "has no effect",
    ),
];

#[test]
fn each_slip_in_a_file_is_refused_or_named() {
    let target = Target::start("file-slips", None);
    let node = &target.node;
    let own = node.config_path();
    let mut unnoticed = Vec::new();
    for &(command, text, expected, words) in IN_FILES {
        let extension = if text.starts_with('{') { "json" } else { "hcl" };
        let file = node.dir.join("slip").with_extension(extension);
        fs::write(&file, text).unwrap();
        let (code, shown) = if command == "validate" {
            let output = run_cli(&[command, own.to_str().unwrap(), file.to_str().unwrap()]);
            (output.status.code(), printed(&output))
        } else {
            node.cli_line(&format!("{command} {}", file.display()))
        };
        if code != Some(expected) || !shown.contains(words) {
            unnoticed.push(format!("{command} of {text}: {code:?} {shown}"));
        }
    }
    assert!(unnoticed.is_empty(), "{}", unnoticed.join("\n"));
}

#[test]
fn a_request_is_told_of_the_options_that_its_check_does_not_have() {
    let target = Target::start("check-options", None);
    let notice = |path: &str, body: Value| {
        let answer = target.node.put(path, &body.to_string()).ok().unwrap();
        answer.header("x-causeway-notice").map(str::to_owned)
    };
    let mut check = json!({"Name": "a", "TCP": "127.0.0.1:1", "Interval": "1h",
        "Method": "", "Header": null, "GRPCUseTLS": false, "TLSSkipVerify": true});
    assert_eq!(notice("/v1/agent/check/register", check.clone()), None);

    (check["Method"], check["GRPCUseTLS"]) = (json!("HEAD"), json!(true));
    let service = json!({"Name": "web", "Checks": [check]});
    for (path, body) in [
        ("/v1/agent/check/register", check),
        ("/v1/agent/service/register", service),
    ] {
        let text = notice(path, body).unwrap_or_default();
        assert!(text.starts_with("GRPCUseTLS, Method have no"), "{text}");
    }
}

#[test]
fn a_rule_that_cannot_apply_is_refused_or_named() {
    let nine = Vec::from_iter((2..=10).map(|n| format!("dc{n}")));
    let long = json!({"Failover": {"*": {"Datacenters": nine}}});
    let stored = json!({"Kind": "service-resolver", "Name": "old-*", "Failover": long["Failover"]});
    let for_dc2 = json!({"Kind": "service-resolver", "Name": "web", "Failover": long["Failover"]});
    let target = Target::start_with(
        "rule-slips",
        &json!({"config_entries": {"bootstrap": [stored]}}),
    );
    let node = &target.node;
    let web = json!({"Node": "n1", "Address": "10.0.0.1", "Service": {"Service": "Web"}});
    node.put("/v1/catalog/register", &web.to_string())
        .ok()
        .unwrap();

    let redirect = |service| json!({"Redirect": {"Service": service}});
    for (name, entry, expected) in [
        ("web", long, (1, "lists 9 targets")),
        ("web-*", json!({}), (1, "is a pattern")),
        ("web.service.consul", json!({}), (1, "is a DNS name")),
        ("wbe", json!({}), (0, "Warning: found no service \"wbe\"")),
        (
            "shop",
            redirect("ewb"),
            (0, "Warning: found no service \"ewb\""),
        ),
        ("shop", redirect("web"), (0, "written")),
        ("web", json!({}), (0, "written")),
        ("*", json!({}), (0, "written")),
    ] {
        assert_outcome(write_rule(node, name, entry), expected);
    }

    // The list names dc2, which does not count there. So the request is only refused on its way.
    let answer = node.put("/v1/config?dc=dc2", &for_dc2.to_string()).text();
    assert!(answer.contains("No path to datacenter"), "{answer}");

    // An entry in the files of an earlier release stops no start, and can be read and deleted.
    let path = "/v1/config/service-resolver/old-*";
    wait("the stored entry", TEST_TIMEOUT, || node.get(path).ok());
    node.request("DELETE", path, "", "").ok().unwrap();
    assert_eq!(node.get(path).code, 404);
}

#[test]
fn an_unknown_datacenter_in_a_grant_is_refused_or_named() {
    const ROOT: &str = "9f2b7c1e-0000-4000-8000-000000000001";
    let acl = json!({"enabled": true, "tokens": {"initial_management": ROOT}});
    let target = Target::start_with(
        "grant-slips",
        &json!({"primary_datacenter": "dc1", "acl": acl}),
    );
    let node = &target.node;
    wait("the first token", TEST_TIMEOUT, || {
        node.request("GET", "/v1/acl/token/self", ROOT, "").ok()
    });
    for command in [
        "policy create -name=NAME -valid-datacenter=",
        "token create -service-identity=web:",
        "role create -name=NAME -node-identity=n1:",
    ] {
        for (name, datacenter, expected) in [
            (
                "unknown",
                "cd1",
                (0, "Warning: the federation has no datacenter \"cd1\""),
            ),
            ("malformed", "dc1;dc2", (1, "\"dc1;dc2\" is not allowed")),
            ("known", "DC1", (0, "dc1")),
        ] {
            let command = command.replace("NAME", name);
            let line = format!("acl {command}{datacenter} -token={ROOT}");
            assert_outcome(node.cli_line(&line), expected);
        }
    }

    // A copy keeps such a name, and can be written back.
    let policy = json!({"Name": "copied", "Datacenters": ["dc1", "dc2,dc3"]}).to_string();
    let write = |path: &str| node.request("PUT", path, ROOT, &policy);
    assert_eq!(write("/v1/acl/policy").code, 400);
    write("/v1/acl/policy?verbatim").ok().unwrap();
    let line = format!("acl policy update -name=copied -description=x -token={ROOT}");
    let warning = "Warning: the federation has no datacenter \"dc2,dc3\"";
    assert_outcome(node.cli_line(&line), (0, warning));
    let external = json!({"Node": "old", "Address": "db.example.test:5432"}).to_string();
    let register = |path: &str| node.request("PUT", path, ROOT, &external).code;
    assert_eq!(register("/v1/catalog/register"), 400);
    assert_eq!(register("/v1/catalog/register?verbatim"), 200);
}

#[test]
fn keys_are_imported_below_their_prefix() {
    let target = Target::start("import-prefix", None);
    assert_outcome(target.node.cli_line("kv delete alive"), (0, "Deleted"));
    let export = r#"[{"key": "a/b"}, {"key": "c/"}]"#;
    for prefix in ["-prefix=p", "-prefix=q/", "-prefix=/r", "-prefix="] {
        let imported = target.node.cli(&["kv", "import", prefix, export]);
        assert_outcome(imported, (0, "Imported"));
    }
    assert_eq!(
        target.node.get("/v1/kv/?keys").json().unwrap(),
        json!([
            "a/b", "c/", "p/a/b", "p/c/", "q/a/b", "q/c/", "r/a/b", "r/c/"
        ])
    );
}

#[test]
fn a_federation_that_lists_a_server_twice_is_not_created() {
    let dir = Dir::new("server-twice");
    let create = |datacenters: &str| {
        let output = Command::new(causeway())
            .args(["federation", "create"])
            .args(datacenters.split(' '))
            .current_dir(&dir.0)
            .output()
            .unwrap();
        (output.status.code(), printed(&output))
    };
    for (datacenters, refusal) in [
        ("dc1=10.1.0.1,10.1.0.2,10.1.0.1:443", "10.1.0.1 twice"),
        ("dc1=a.example dc2=A.example", "dc1 and dc2 both list"),
    ] {
        assert_outcome(create(datacenters), (1, refusal));
    }
    assert_eq!(fs::read_dir(&dir.0).unwrap().count(), 0);
    // Forwarded ports share an address, and private networks overlap.
    let shared = "dc1=198.51.100.1:443,198.51.100.1:444 dc2=10.1.0.1 dc3=10.1.0.1";
    assert_outcome(create(shared), (0, "dc3"));
}
