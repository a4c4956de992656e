//! Two hubs and two partners with the narrow exports of `SECURITY.md` replicate, rehearse their
//! failovers, and survive the loss of the primary.

use std::fs;
use std::net::Ipv4Addr;

use causeway_testkit::deployment::{Deployment, Machine, Options, PUBLIC, Uplink, printed};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::manual::code_block;
use serde_json::json;

use super::expect;
use crate::disasters::{await_last_check, bring_token};
use crate::verdict::await_finding;

const MONITORING: &str =
    r#"operator = "read" node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }"#;
const REFUSAL: &str = "dc4 may keep its old primary, because it refuses the promotion";

/// The blocks of the manual, in which dc3 and dc4 are the partners.
fn blocks(server: &Machine) -> String {
    match server.datacenter.as_str() {
        "dc1" | "dc2" => {
            code_block("exports-of-hubs").replace(r#""partner-*""#, r#"["dc3*", "dc4"]"#)
        }
        _ => code_block("exports-of-partners"),
    }
}

fn set_blocks(server: &Machine, text: &str) {
    fs::write(server.config_dir.join("exports.hcl"), text).unwrap();
    server.run(&["reload"]);
}

/// dc1 is the primary, and dc2 its standby. The partners only dial out, and dc3 has no `web` of its own.
fn start() -> Deployment {
    let mut deployment = Deployment::empty("partners");
    let server = |number| [Ipv4Addr::new(10, number, 0, 1)];
    deployment.add_datacenter("dc1", &server(1), &Uplink::Forwarded(server(1).to_vec()));
    deployment.add_datacenter("dc2", &server(2), &Uplink::Routed);
    deployment.add_datacenter("dc3", &server(3), &Uplink::DialsOut);
    deployment.add_datacenter("dc4", &server(4), &Uplink::DialsOut);
    let options = Options {
        published: true,
        prepare: &|machine| {
            if machine.is_server() {
                fs::remove_file(machine.config_dir.join("exports.json")).unwrap();
                fs::write(machine.config_dir.join("exports.hcl"), blocks(machine)).unwrap();
            } else if machine.datacenter == "dc3" {
                fs::remove_file(machine.config_dir.join("web.json")).unwrap();
            }
        },
    };
    let create = format!(
        "causeway federation create -standby dc2 -public dc1={PUBLIC} dc1=10.1.0.1 dc2=10.2.0.1 dc3=10.3.0.1 dc4=10.4.0.1"
    );
    deployment.create(&create, &options);
    deployment.leader("dc1");
    deployment.publish();
    for datacenter in deployment.datacenters() {
        deployment.start_agent(datacenter, &options);
    }
    deployment
}

/// Creates a token in the primary, deletes it, and waits until these servers refuse it.
fn revoke_a_token(primary: &Machine, others: &[&Machine], root: &str) {
    let token = primary.put("/v1/acl/token", root, "{}").json().unwrap();
    let [accessor, secret] = ["AccessorID", "SecretID"].map(|key| token[key].as_str().unwrap());
    for server in others {
        // The list has only the datacenter's own copies.
        expect(server, root, "acl token list", 0, &[accessor]);
    }
    primary.run(&["acl", "token", "delete", "-token", root, "-id", accessor]);
    for server in others {
        expect(
            server,
            secret,
            "acl token read -self",
            1,
            &["ACL not found"],
        );
    }
}

fn replication_shows_programs_nothing_more(deployment: &Deployment, root: &str) {
    let [hub, partner, other] = ["dc1", "dc3", "dc4"].map(|name| deployment.server(name));
    for name in ["web", "payroll"] {
        let rule = json!({ "Kind": "service-resolver", "Name": name, "Failover": { "*": { "Datacenters": ["dc1", "dc2"] } } });
        hub.put("/v1/config", root, &rule.to_string()).ok().unwrap();
    }
    expect(
        partner,
        root,
        "config list -kind service-resolver",
        0,
        &["payroll", "web"],
    );
    revoke_a_token(hub, &[partner, other], root);

    for path in [
        "/v1/acl/tokens",
        "/v1/acl/replication",
        "/v1/federation/primary",
    ] {
        let answer = partner.get(&format!("{path}?dc=dc1"), root);
        assert_eq!(answer.code, 403, "{path}: {}", answer.text());
    }
    let entries = partner
        .get("/v1/config/service-resolver?dc=dc1", root)
        .text();
    assert!(
        entries.contains("web") && !entries.contains("payroll"),
        "{entries}"
    );
    expect(hub, root, "catalog services -datacenter dc4", 0, &["web"]);
    for path in ["/v1/catalog/service/web?dc=dc4", "/v1/catalog/nodes?dc=dc4"] {
        let found = wait(path, TEST_TIMEOUT, || partner.get(path, root).json());
        assert_eq!(found, json!([]), "{path}");
    }
    let validate = format!("validate {}", hub.config_dir.display());
    expect(
        hub,
        root,
        &validate,
        0,
        &["to dc2, dc3*, dc4 also", "replication = false"],
    );
}

fn a_partner_rehearses_its_own_failovers(deployment: &Deployment, root: &str) {
    let (caller, standby) = (deployment.agent("dc3"), deployment.server("dc2"));
    let block = code_block("rehearse");
    let rehearse = block.trim().strip_prefix("causeway ").unwrap();
    let passed = "has passed in dc3: 0 of 2 connections failed";
    expect(
        caller,
        root,
        rehearse,
        0,
        &[passed, "no known instance:\n  payroll"],
    );
    expect(
        caller,
        root,
        &format!("{rehearse} dc3"),
        2,
        &["no connection was tried"],
    );

    let limited = blocks(standby).replace(r#"= ["web"]"#, "= [\"web\"]\nfrom_nodes = [\"other\"]");
    set_blocks(standby, &limited);
    expect(
        caller,
        root,
        rehearse,
        2,
        &["has failed in dc3", "web.service.dc2"],
    );
    set_blocks(standby, &blocks(standby));

    let other = deployment.server("dc4");
    other.terminate();
    expect(
        caller,
        root,
        rehearse,
        0,
        &[passed, "not needed for these failovers:\n  dc4"],
    );
    other.start();
}

/// Follows "The primary datacenter is gone" and "The old primary returns".
fn the_runbooks_pass(deployment: &Deployment, root: &str) {
    let [one, two, three, four] = ["dc1", "dc2", "dc3", "dc4"].map(|name| deployment.server(name));
    // The standby gets this query although its service is not exported there.
    let query = json!({ "Name": "internal", "Service": { "Service": "web" } });
    set_blocks(one, &blocks(one).replacen(r#"["*"]"#, r#"["db"]"#, 1));
    one.http("POST", "/v1/query", root, &query.to_string())
        .ok()
        .unwrap();
    for server in [two, three] {
        wait("the query", TEST_TIMEOUT, || {
            server.get("/v1/query/internal/explain", root).ok()
        });
    }
    set_blocks(one, &blocks(one));
    await_last_check(two, root);

    one.kill();
    two.shell(&code_block("primary-gone-show")).unwrap();
    two.shell(&code_block("primary-gone-promote")).unwrap();
    revoke_a_token(two, &[three, four], root);

    one.start();
    revoke_a_token(two, &[one], root);
    bring_token(two, root);
    wait("the handover", TEST_TIMEOUT, || {
        two.shell(&code_block("primary-returns-promote"))
    });
    revoke_a_token(one, &[two, three, four], root);
    await_last_check(two, root);
}

fn a_refusal_is_reported_beforehand_and_by_the_promotion(deployment: &Deployment, root: &str) {
    let [one, two, three, four] = ["dc1", "dc2", "dc3", "dc4"].map(|name| deployment.server(name));
    let withheld = r#"exports { to = "dc3" replication = false }"#;
    set_blocks(two, &format!("{}{withheld}", blocks(two)));
    let finding = "the exports of the standby dc2 would not let dc3 replicate";
    expect(
        one,
        root,
        "health",
        2,
        &[finding, "remove replication = false"],
    );
    set_blocks(two, &blocks(two));

    let only_primary = blocks(four).replace(r#"["dc1", "dc2"]"#, r#""dc1""#);
    set_blocks(four, &only_primary);
    let line = r#"exports { to = "dc2" }"#;
    let finding = "the exports of dc4 would refuse the promotion of the standby dc2";
    await_finding(four, root, "standby", "warning");
    expect(one, root, "health", 2, &[finding, line]);
    expect(one, root, "federation what-if dc1", 2, &[finding, line]);
    let monitoring = &deployment.create_token(MONITORING).secret;
    expect(
        one,
        monitoring,
        "federation what-if dc1",
        2,
        &[finding, line],
    );
    let of_partner = expect(one, monitoring, "federation what-if dc3", 0, &[]);
    assert!(!of_partner.contains(finding), "{of_partner}");

    // A handover reaches even a closed datacenter, which replicates the news from the old primary.
    set_blocks(four, "exports = []");
    one.run(&["federation", "promote", "dc2"]);
    revoke_a_token(two, &[one, four], root);
    expect(two, root, "federation promote dc1", 0, &["it follows dc1"]);
    revoke_a_token(one, &[two, three, four], root);
    set_blocks(four, &only_primary);

    one.kill();
    let refusal = two.shell(&code_block("primary-gone-promote")).unwrap_err();
    for text in ["dc2 is the primary datacenter now", REFUSAL, line] {
        assert!(refusal.contains(text), "{refusal}");
    }
    let promote = "federation promote -force dc2";
    expect(two, root, promote, 2, &[REFUSAL]);
    revoke_a_token(two, &[three], root);
    set_blocks(four, &format!("{only_primary}{line}"));
    revoke_a_token(two, &[four], root);
    expect(two, root, promote, 0, &[]);

    // Nobody needs an export to a standby that was removed.
    two.shell(&code_block("primary-gone-remove")).unwrap();
    set_blocks(four, line);
    expect(
        two,
        root,
        "health -ignore-applications -datacenter dc4",
        0,
        &[],
    );
}

fn a_rotation_spares_a_partner_with_its_own_primary(deployment: &Deployment, root: &str) {
    let [primary, partner] = ["dc2", "dc3"].map(|name| deployment.server(name));
    let promote = "causeway federation promote -force -accept-split -accept-loss dc3";
    // It exits with 2, because no other datacenter follows.
    let (Ok(text) | Err(text)) = partner.shell(promote);
    assert!(text.contains("dc3 is the primary datacenter now"), "{text}");
    let rotate = [
        "federation",
        "rotate",
        "tokens",
        "-datacenter=dc3",
        "-timeout=1s",
    ];
    let output = primary.cli_as(root, &rotate);
    let text = printed(&output);
    assert!(
        !output.status.success() && text.contains("would lock it out"),
        "{text}"
    );
    partner.run(&["reload"]);
}

#[test]
#[ignore = "needs root"]
fn narrow_exports_survive_the_loss_of_the_primary() {
    let deployment = start();
    let root = &deployment.token("dc1");
    replication_shows_programs_nothing_more(&deployment, root);
    a_partner_rehearses_its_own_failovers(&deployment, root);
    the_runbooks_pass(&deployment, root);
    a_refusal_is_reported_beforehand_and_by_the_promotion(&deployment, root);
    a_rotation_spares_a_partner_with_its_own_primary(&deployment, root);
}
