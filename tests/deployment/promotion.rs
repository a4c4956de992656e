//! The federation survives the loss of its primary datacenter, as `docs/disasters.md` says.

use std::fs;
use std::net::Ipv4Addr;

use causeway_certs::certificates::Kind;
use causeway_testkit::deployment::{
    Deployment, Machine, Options, PUBLIC, Uplink, printed, succeeded,
};
use causeway_testkit::harness::{TEST_TIMEOUT, wait, wait_for_log};
use causeway_testkit::manual::code_block;
use serde_json::{Value, json};

use crate::disasters::{add_standby, await_renewal, current_authority, rotate_secrets};

/// dc1, the primary, is behind a forwarded port. dc2 accepts links, too. dc3 only dials out.
fn three_datacenters(name: &str, flags: &str) -> Deployment {
    let mut deployment = Deployment::empty(name);
    let server = |number| [Ipv4Addr::new(10, number, 0, 1)];
    deployment.add_datacenter("dc1", &server(1), &Uplink::Forwarded(server(1).to_vec()));
    deployment.add_datacenter("dc2", &server(2), &Uplink::Routed);
    deployment.add_datacenter("dc3", &server(3), &Uplink::DialsOut);
    deployment.create(
        &format!("causeway federation create {flags} -public dc1={PUBLIC} dc1=10.1.0.1 dc2=10.2.0.1 dc3=10.3.0.1"),
        &Options::default(),
    );
    deployment.start_agents(&Options::default());
    rotate_secrets(&deployment);
    deployment
}

fn write_rule(at: &Machine, token: &str, service: &str) {
    let rule = json!({ "Kind": "service-resolver", "Name": service, "Failover": { "*": { "Datacenters": ["dc3"] } } });
    wait(
        &format!("{} to write {service}", at.name),
        TEST_TIMEOUT,
        || at.put("/v1/config", token, &rule.to_string()).ok(),
    );
}

/// Waits until a machine's datacenter has exactly these failover rules.
fn await_rules(at: &Machine, token: &str, services: &[&str]) {
    wait(
        &format!("{} to have {services:?}", at.name),
        TEST_TIMEOUT,
        || {
            let all = at.get("/v1/config/service-resolver", token).json()?;
            let names: Vec<&Value> = all
                .as_array()
                .unwrap()
                .iter()
                .map(|rule| &rule["Name"])
                .collect();
            (json!(names) == json!(services))
                .then_some(())
                .ok_or_else(|| all.to_string())
        },
    );
}

/// Waits until the query `geo` has this TTL, and finds `web` with its own token.
fn await_query(at: &Machine, ttl: &str, reader: &str) {
    wait(
        &format!("{} to run the query", at.name),
        TEST_TIMEOUT,
        || {
            let found = at.get("/v1/query/geo/execute", reader).json()?;
            let is_good = found["DNS"]["TTL"] == ttl
                && found["Nodes"].as_array().is_some_and(|all| all.len() == 1);
            is_good.then_some(()).ok_or_else(|| found.to_string())
        },
    );
}

/// The checks and subjects of the notes of `doctor`.
fn notes(at: &Machine, token: &str) -> Result<Vec<String>, String> {
    let found = at
        .get(&format!("/v1/federation/doctor/{}", at.datacenter), token)
        .json()?;
    let notes = found
        .as_array()
        .unwrap()
        .iter()
        .filter(|finding| finding["Verdict"] == "NOTE");
    Ok(notes
        .map(|note| format!("{} {}", note["Check"], note["Subject"]).replace('"', ""))
        .collect())
}

fn await_notes(at: &Machine, token: &str, expected: &[&str]) {
    wait(&format!("the notes {expected:?}"), TEST_TIMEOUT, || {
        let found = notes(at, token)?;
        (found == expected)
            .then_some(())
            .ok_or_else(|| format!("{found:?}"))
    });
}

#[test]
#[ignore = "needs root"]
fn the_primary_is_lost_and_returns() {
    let mut deployment = three_datacenters("promotion", "-standby dc2");
    deployment.add_datacenter("dc4", &[Ipv4Addr::new(10, 4, 0, 1)], &Uplink::DialsOut);
    let root = &deployment.token("dc1");
    let [one, two, three, four] = ["dc1", "dc2", "dc3", "dc4"].map(|name| deployment.server(name));
    await_notes(three, root, &["single-gateway dc3"]);

    let nobody = &deployment.create_token("").secret;
    let revoked = deployment.create_token("");
    let query = json!({ "Name": "geo", "Token": root, "Service": { "Service": "web" }, "DNS": { "TTL": "7s" } });
    one.http("POST", "/v1/query", root, &query.to_string())
        .ok()
        .unwrap();
    write_rule(one, root, "before");
    for server in [two, three] {
        await_rules(server, root, &["before"]);
        await_query(server, "7s", nobody);
    }

    // dc2 misses a write that dc3 gets. Then dc1 accepts writes that nobody gets, and fails.
    two.kill();
    write_rule(one, root, "lagging");
    await_rules(three, root, &["before", "lagging"]);
    deployment.cut("dc1");
    write_rule(one, root, "lonely");
    one.http(
        "DELETE",
        &format!("/v1/acl/token/{}", revoked.accessor),
        root,
        "",
    )
    .ok()
    .unwrap();
    one.kill();
    two.start();
    wait("dc2 to reach dc3", TEST_TIMEOUT, || {
        two.get("/v1/config/service-resolver?dc=dc3", root).ok()
    });

    let handover = succeeded(&two.cli_as(root, &["federation", "promote", "dc2"])).unwrap_err();
    assert!(handover.contains("add -force"), "{handover}");
    fs::write(two.home.join("admin-token"), root).unwrap();
    // The tests in `disasters` run the other steps.
    let promote = code_block("primary-gone-promote");
    let refused = two.shell(&promote).unwrap_err();
    let has_row = |text: &str, row: &str| {
        text.lines()
            .any(|line| line.split_whitespace().collect::<Vec<_>>().join(" ") == row)
    };
    assert!(
        has_row(&refused, "dc3 added config entry service-resolver/lagging"),
        "{refused}"
    );
    assert!(
        !refused.contains("before") && !refused.contains("token"),
        "{refused}"
    );

    let promoted = two
        .shell(&promote.replace("-force", "-force -accept-loss"))
        .unwrap();
    assert!(
        promoted.starts_with("dc2 is the primary datacenter now (move 1)"),
        "{promoted}"
    );
    assert!(has_row(&promoted, "dc3 dc2 1 -"), "{promoted}");

    // Rules and tokens are written again, also through another datacenter.
    write_rule(three, root, "after");
    await_rules(three, root, &["after", "before"]);
    let token = three
        .put("/v1/acl/token", root, r#"{"Description": "after"}"#)
        .json()
        .unwrap();
    let after = token["SecretID"].as_str().unwrap();
    await_query(two, "7s", nobody);
    await_query(three, "7s", nobody);

    // A datacenter joins, and gets what was written before and after the loss.
    deployment.join_at(
        "dc2",
        "dc4",
        "causeway federation join TOKEN",
        &Options::default(),
    );
    await_rules(four, root, &["after", "before"]);
    wait("dc4 to publish services", TEST_TIMEOUT, || {
        let services = four.get("/v1/catalog/services", "").json()?;
        services
            .get("consul")
            .map(drop)
            .ok_or_else(|| services.to_string())
    });

    await_renewal(three, &current_authority(one), Kind::Cli);

    // dc1 returns, yields by itself, and names what only it had.
    let [list, revoke, hand_back] = [
        "primary-returns-show",
        "primary-returns-revoke",
        "primary-returns-promote",
    ]
    .map(code_block);
    deployment.heal("dc1");
    one.start();
    await_rules(one, root, &["after", "before"]);
    await_query(one, "7s", nobody);
    wait("one primary", TEST_TIMEOUT, || {
        let shown = one.shell(&list)?;
        let rows = [
            "dc1 dc2 1 -",
            "dc2 dc2 1 -",
            "dc3 dc2 1 -",
            "dc4 dc2 1 -",
            "dc1 added config entry service-resolver/lonely",
            &format!("dc1 deleted token {}", revoked.accessor),
        ];
        let is_complete = rows.iter().all(|row| has_row(&shown, row));
        assert!(
            !shown.contains("after") && !shown.contains("before"),
            "{shown}"
        );
        is_complete.then_some(()).ok_or(shown)
    });
    wait_for_log("service-resolver/lonely", || one.log());
    one.get("/v1/acl/token/self", after).ok().unwrap();
    write_rule(one, root, "back");
    await_rules(two, root, &["after", "back", "before"]);

    // The revocation is repeated, and dc1 gets its role back.
    two.get("/v1/acl/token/self", &revoked.secret).ok().unwrap();
    two.shell(&revoke.replace("ACCESSOR", &revoked.accessor))
        .unwrap();
    assert_eq!(two.get("/v1/acl/token/self", &revoked.secret).code, 403);
    wait("the handover", TEST_TIMEOUT, || {
        let moved = two.shell(&hand_back)?;
        has_row(&moved, "dc4 dc1 2 -").then_some(()).ok_or(moved)
    });
    write_rule(four, root, "again");
    for server in [one, two, three, four] {
        await_rules(server, root, &["after", "again", "back", "before"]);
        wait("a token of the time in between", TEST_TIMEOUT, || {
            server.get("/v1/acl/token/self", after).ok()
        });
    }
}

#[test]
#[ignore = "needs root"]
fn a_secondary_cannot_take_over_alone_and_a_standby_is_added() {
    let deployment = three_datacenters("standby", "");
    let root = &deployment.token("dc1");
    let [one, two, three] = ["dc1", "dc2", "dc3"].map(|name| deployment.server(name));
    await_notes(three, root, &["single-ca-key dc1", "single-gateway dc3"]);

    let key = fs::read(one.config_dir.join("consul-agent-ca-key.pem")).unwrap();
    add_standby(&deployment, "dc2", "dc1", &key, root);
    wait("dc2 to admit datacenters", TEST_TIMEOUT, || {
        succeeded(&two.cli_as(
            root,
            &["federation", "token", "create", "-datacenter", "dc4"],
        ))
    });
    wait("dc3 to reach dc2", TEST_TIMEOUT, || {
        three.get("/v1/catalog/nodes?dc=dc2", root).ok()
    });
    await_notes(three, root, &["single-gateway dc3"]);

    // The operators of dc2 have all permissions there, and none elsewhere.
    let refused = succeeded(&two.cli(&["federation", "promote", "-force", "dc2"])).unwrap_err();
    assert!(
        refused.contains("there would be two primaries"),
        "{refused}"
    );
    let refused = succeeded(&two.cli(&["federation", "promote", "-force", "-accept-split", "dc2"]))
        .unwrap_err();
    assert!(refused.contains("cannot be compared"), "{refused}");
    let promote_in_part = |server: &Machine, flags: &[&str], lagging: &str| {
        let output = server.cli(&[&["federation", "promote"], flags, &["dc2"]].concat());
        let text = printed(&output);
        assert_eq!(output.status.code(), Some(2), "{text}");
        assert!(
            text.contains(&format!("do not follow dc2: {lagging}. ")),
            "{text}"
        );
        text
    };
    let promoted = promote_in_part(
        two,
        &["-force", "-accept-loss", "-accept-split"],
        "dc1, dc3",
    );
    for other in ["dc1", "dc3"] {
        assert!(
            promoted.contains(&format!(
                "is unknown in {other}, or lacks 'acl:write' there"
            )),
            "{promoted}"
        );
    }
    let primary_of = |server: &Machine| {
        let status = server.get("/v1/federation/primary", root).json().unwrap();
        status["Datacenters"][0]["Primary"].clone()
    };
    assert_eq!([one, two, three].map(primary_of), ["dc1", "dc2", "dc1"]);

    for command in [&["federation", "primary"][..], &["health"]] {
        let output = wait("the split to be named", TEST_TIMEOUT, || {
            let output = one.cli(command);
            let shown = printed(&output);
            shown
                .contains("both dc1 and dc2 count as the primary")
                .then_some(output)
                .ok_or(shown)
        });
        assert_eq!(output.status.code(), Some(2));
    }

    // The operators of dc3 may follow it, and those of dc1 may take the role back.
    promote_in_part(three, &["-force"], "dc1");
    assert_eq!([one, two, three].map(primary_of), ["dc1", "dc2", "dc2"]);
    one.run(&["federation", "promote", "-force", "-accept-loss", "dc1"]);
    assert_eq!([one, two, three].map(primary_of), ["dc1"; 3]);

    // A promotion that the others refuse is repeated with a token that they accept.
    promote_in_part(
        two,
        &["-force", "-accept-loss", "-accept-split"],
        "dc1, dc3",
    );
    let alias = two.cli(&["acl", "primary", "move", "-force", "-to", "dc2"]);
    assert_eq!(alias.status.code(), Some(2), "{alias:?}");
    assert_eq!([one, two, three].map(primary_of), ["dc1", "dc2", "dc1"]);
    succeeded(&two.cli_as(root, &["federation", "promote", "-force", "dc2"])).unwrap();
    wait("all to follow dc2", TEST_TIMEOUT, || {
        let found = [one, two, three].map(primary_of);
        (found == ["dc2"; 3])
            .then_some(())
            .ok_or_else(|| format!("{found:?}"))
    });
}

#[test]
#[ignore = "needs root"]
fn the_doctor_notes_single_points_of_failure_and_succeeds() {
    let deployment = Deployment::shared();
    deployment.namespaces();
    let root = &deployment.token("dc1");
    await_notes(
        deployment.server("dc1"),
        root,
        &["single-ca-key dc1", "single-hub dc1"],
    );
    await_notes(
        deployment.agent("dc3"),
        root,
        &["single-ca-key dc1", "single-hub dc1", "single-gateway dc3"],
    );
    wait("the doctor to succeed", TEST_TIMEOUT, || {
        let text = succeeded(
            &deployment
                .server("dc3")
                .cli(&["federation", "doctor", "dc3"]),
        )?;
        (text.contains("NOTE") && text.ends_with("No check failed\n"))
            .then_some(())
            .ok_or(text)
    });
}
