//! A datacenter that comes back empty, old or wrong harms no other, and the runbooks of
//! `docs/disasters.md` repair it.

mod causes;
mod pairs;
mod world;

use std::fs;

use causeway_testkit::deployment::{Deployment, Machine, Options, printed};
use causeway_testkit::manual::code_block;
use serde_json::json;

use self::world::{World, contains, until};
use crate::disasters::{CA_KEY, await_last_check, bring_token, rotate_secrets};

#[test]
fn replicas_hold_against_an_empty_primary_until_it_is_accepted() {
    let mut world = World::start("empty-primary");
    let token = world.deployment.create_token("");
    let [one, three] = ["dc1", "dc3"].map(|name| world.server(name));

    // The empty primary accepts writes until it has a link.
    let others = ["dc2", "dc3"].map(|name| world.server(name));
    world.back_up("dc1");
    others.iter().for_each(|server| server.kill());
    world.lose_disks("dc1");
    one.start();
    for n in 0..60 {
        world.write_rule(&format!("lonely-{}", n % 2), n);
    }
    // Its scheduled backups do not displace the last good one.
    world.back_up("dc1");
    world.back_up("dc1");
    let kept = world
        .run(
            "dc1",
            "cat backups/before-loss-* | causeway snapshot decode -",
        )
        .unwrap();
    assert!(kept.contains(&token.accessor));
    others.iter().for_each(|server| server.start());

    world.await_hold();
    world.assert_replicas_are_whole();
    three.get("/v1/acl/token/self", &token.secret).ok().unwrap();
    // The first hold may be that of dc3's keys, before dc2 has a link.
    until("the primary to refuse writes", || {
        contains(
            &one.put("/v1/acl/token", &world.admin, "{}").text(),
            "waiting for a restore",
        )
    });
    until("the reason against a handover", || {
        contains(
            &world
                .run("dc1", "causeway federation promote dc2")
                .unwrap_err(),
            "has lost its data",
        )
    });
    until("the doctor's finding", || {
        let findings = three
            .get("/v1/federation/doctor/dc3", &world.admin)
            .json()?;
        let is_found = findings
            .as_array()
            .unwrap()
            .iter()
            .any(|it| it["Check"] == "hold" && it["Verdict"] == "FAIL");
        is_found.then_some(()).ok_or(findings.to_string())
    });

    until("the warning of a restore's losses elsewhere", || {
        let preview = "cat backups/before-loss-* | causeway snapshot restore -dry-run -";
        contains(
            &world.run("dc1", preview)?,
            "replicas in dc2, dc3 hold data",
        )
    });
    until("the list of losses", || {
        let listed = world.step("dc1", "accept-preview").unwrap_err();
        let rule = listed.lines().find(|line| line.contains("resolver/kept"));
        contains(rule.unwrap_or(&listed), " delete ")?;
        let generated_again = r#"token "dc2-replication""#;
        [
            "service-resolver/kept",
            "keys shared/",
            &token.accessor,
            generated_again,
        ]
        .iter()
        .try_for_each(|name| contains(&listed, name))
    });
    world.assert_replicas_are_whole();

    world.step("dc1", "accept").unwrap();
    for path in ["/v1/config/service-resolver/kept", "/v1/kv/shared/kept"] {
        until("the deletion", || {
            (three.get(path, &world.admin).code == 404)
                .then_some(())
                .ok_or(path.to_owned())
        });
    }
    // The policy for DNS was among the losses.
    crate::verdict::await_finding(three, &world.admin, "lookups", "failure");
    world.deployment.publish();
    world.revoked.push(token.secret);
    world.await_health();
}

#[test]
fn an_empty_primary_follows_the_standby_and_is_restored_as_a_secondary() {
    let mut world = World::start("empty-follows");
    // Until its promotion, the standby hides the secrets that it has from its own operators.
    let (standby, operators) = (world.server("dc2"), world.deployment.token("dc2"));
    let own = standby
        .get("/v1/acl/token/self", &world.admin)
        .json()
        .unwrap();
    for path in [
        "/v1/acl/tokens".to_owned(),
        format!("/v1/acl/token/{}", own["AccessorID"].as_str().unwrap()),
    ] {
        let shows = |server: &causeway_testkit::deployment::Machine, token: &str| {
            until(&path, || server.get(&format!("{path}?dc=dc2"), token).ok())
                .text()
                .contains(&world.admin)
        };
        assert!(
            shows(standby, &world.admin) && !shows(standby, &operators),
            "{path}"
        );
        assert!(!shows(world.server("dc3"), &world.admin), "{path}");
    }

    world.back_up("dc1");
    world.lose_disks("dc1");
    world.server("dc1").start();
    world.await_hold();

    until("the empty primary to refuse a backup", || {
        let (Ok(shown) | Err(shown)) = world.run("dc1", "causeway snapshot save empty.snap");
        contains(&shown, "waiting for a restore")
    });

    // The operators of dc2 have no permissions elsewhere.
    let refused = printed(&world.server("dc2").cli(&[
        "federation",
        "promote",
        "-force",
        "-accept-loss",
        "dc2",
    ]));
    assert!(
        refused.contains("there would be two primaries"),
        "{refused}"
    );
    until("the promotion", || {
        world.step("dc2", "primary-gone-promote")
    });
    world.primary = "dc2";
    let shown = until("dc1 to follow", || {
        let shown = world
            .server("dc1")
            .get("/v1/federation/primary", &world.admin)
            .json()?;
        (shown["Datacenters"][0]["Primary"] == "dc2")
            .then(|| shown["Dropped"].to_string())
            .ok_or(shown.to_string())
    });
    assert!(!shown.contains("deleted"), "{shown}");
    until("the preview", || world.step("dc1", "restore-preview"));
    world.step("dc1", "restore-latest").unwrap();
    world.await_health();
    world.assert_replicas_are_whole();

    world.step("dc2", "primary-returns-promote").unwrap();
    world.primary = "dc1";
    world.await_health();
    world.back_up("dc1");
}

#[test]
fn a_restore_in_a_former_primary_names_what_stays_missing_and_how_to_get_it() {
    let mut world = World::start("skipped-items");
    let token = world.deployment.create_token("");
    let create_role =
        |name: &str| format!("causeway acl role create -name {name} -service-identity web");
    let create_local_token = "causeway acl token create -local -service-identity web".to_owned();
    for command in [
        create_role("gone"),
        create_role("again"),
        create_local_token,
    ] {
        until(&command, || world.run("dc1", &command));
    }
    world.back_up("dc1");
    let one = world.server("dc1");
    let queries = until("the queries", || one.get("/v1/query", &world.admin).json());
    let query = queries[0]["ID"].as_str().unwrap();
    until("the query's deletion", || {
        one.http("DELETE", &format!("/v1/query/{query}"), &world.admin, "")
            .ok()
    });
    for command in [
        "causeway acl role delete -name gone".to_owned(),
        "causeway acl role delete -name again".to_owned(),
        create_role("again"),
        format!("causeway acl token delete -id {}", token.accessor),
        format!("causeway acl policy delete -id {}", token.policy_id),
        "causeway config delete -kind service-resolver -name kept".to_owned(),
        "causeway federation promote dc2".to_owned(),
    ] {
        until(&command, || world.run("dc1", &command));
    }
    world.primary = "dc2";
    world.await_replication();

    let restore = |world: &World, flag: &str| {
        let command = format!("causeway snapshot restore {flag} backups 2>&1");
        until("the restore", || world.run("dc1", &command))
    };
    // The list needs neither the primary nor anything that a restart loses.
    world.server("dc2").kill();
    world.restart("dc1");
    for flag in ["-dry-run", ""] {
        let shown = restore(&world, flag);
        let (_, list) = shown
            .split_once("stay missing:\n")
            .unwrap_or_else(|| panic!("no list of skipped items: {shown}"));
        assert_eq!(list.lines().count(), 6, "{shown}");
        contains(&shown, "undoes all later changes").unwrap();
        for item in [
            &token.accessor,
            "policy test-",
            "role gone",
            query,
            "config entry service-resolver/kept",
            "the earlier content of config entry service-resolver/probe",
        ] {
            contains(list, item).unwrap();
        }
    }

    world.server("dc2").start();
    world.await_replication();
    until("the handover", || {
        world.run("dc2", "causeway federation promote dc1")
    });
    world.primary = "dc1";
    world.await_replication();
    let shown = restore(&world, "");
    assert!(!shown.contains("stay missing"), "{shown}");
    world.await_health();
    world.assert_replicas_are_whole();
    until("the token", || {
        world
            .server("dc3")
            .get("/v1/acl/token/self", &token.secret)
            .ok()
    });
}

#[test]
fn backups_after_a_promotion_do_not_hide_the_keys_of_an_empty_primary() {
    const NOT_RESTORED: &str = "dc1 started empty, and has not been restored";
    let mut world = World::start("empty-backups");
    let verdict = |world: &World| printed(&world.server("dc1").cli_as(&world.admin, &["health"]));
    // Without a replica of its keys, nothing holds after the promotion.
    world
        .run("dc3", "rm dc3/keys.json; causeway reload")
        .unwrap();
    world.run("dc1", "causeway kv put own value").unwrap();
    world.back_up("dc1");
    world.lose_disks("dc1");
    world.server("dc1").start();
    world.await_hold();
    until("a verdict without advice that would be refused", || {
        let shown = verdict(&world);
        contains(&shown, "dc1 has lost data")?;
        assert!(!shown.contains("published by DNS in dc1"), "{shown}");
        Ok(())
    });

    let promote = format!("exec 2>&1\n{}", code_block("primary-gone-promote"));
    let shown = until("the promotion", || world.run_as_written("dc2", &promote));
    contains(&shown, "run `causeway snapshot restore` there").unwrap();
    world.primary = "dc2";
    crate::verdict::await_finding(world.server("dc1"), &world.admin, "restore", "failure");
    contains(&verdict(&world), NOT_RESTORED).unwrap();

    world.back_up("dc1");
    let list = "ls backups/before-loss-*";
    let good = world.run("dc1", list).unwrap();
    let refused = world.step("dc1", "restore-latest").unwrap_err();
    contains(&refused, good.trim()).unwrap();
    let by_name = "causeway snapshot inspect backups/causeway-*.snap 2>&1";
    contains(&world.run("dc1", by_name).unwrap(), good.trim()).unwrap();

    until("the restore", || {
        world.run("dc1", &format!("causeway snapshot restore {good}"))
    });
    let shown = until("a good verdict", || world.run("dc1", "causeway health"));
    assert!(!shown.contains(NOT_RESTORED), "{shown}");
    world.back_up("dc1");
    assert_eq!(world.run("dc1", list).unwrap(), good);
    world.step("dc1", "restore-latest").unwrap();
    assert_eq!(
        world.run("dc1", "causeway kv get own").unwrap().trim(),
        "value"
    );
}

#[test]
fn a_primary_from_before_its_handover_revives_no_token_and_is_replaced_without_a_loss() {
    let mut world = World::start("forgotten-handover");
    let token = world.deployment.create_token("");
    world.await_replication();
    world.back_up("dc2");
    until("the handover", || {
        world.run("dc1", "causeway federation promote dc2")
    });
    world.primary = "dc2";
    let revoke = format!("causeway acl token delete -id {}", token.accessor);
    until("the revocation", || world.run("dc2", &revoke));
    world.await_replication();
    for name in ["dc1", "dc3"] {
        until("the replica to lose the token", || {
            let listed = world
                .server(name)
                .get("/v1/acl/tokens?stale", &world.admin)
                .ok()?
                .text();
            (!listed.contains(&token.accessor))
                .then_some(())
                .ok_or(listed)
        });
    }

    world.rebuild("dc2");
    until("the hold", || {
        let (Ok(shown) | Err(shown)) = world.run("dc3", "causeway federation primary");
        contains(&shown, "dc2 has forgotten its promotion")
    });
    for name in ["dc1", "dc3"] {
        for path in ["/v1/acl/token/self", "/v1/acl/token/self?stale"] {
            let answer = world.server(name).get(path, &token.secret).text();
            assert!(answer.contains("ACL not found"), "{name} {path}: {answer}");
        }
    }

    until("the promotion", || {
        world.run("dc1", "causeway federation promote -force dc1")
    });
    world.primary = "dc1";
    world.await_health();
    world.assert_replicas_are_whole();
}

#[test]
fn three_empty_servers_start_from_a_snapshot_on_one_of_them() {
    let world = World::create(Deployment::on_loopback("from-file", &[3, 1, 1]));
    world.back_up("dc1");
    world.back_up("dc2");
    let refused = world.prepare_from_backup("dc1").unwrap_err();
    contains(&refused, "it is not empty").unwrap();
    contains(&refused, "everything but rotated-secrets").unwrap();

    world.stop_and_empty("dc1");
    let wrong = "causeway snapshot restore -data-dir dc1/data ../dc2-server-1/backups/*.snap
        causeway agent -config-dir dc1";
    let refused = world.run("dc1", wrong).unwrap_err();
    assert!(refused.contains("it was saved in dc2"), "{refused}");
    contains(&refused, "except for rotated-secrets").unwrap();

    world.rebuild("dc1");
    world.await_health();
    world.assert_replicas_are_whole();
    until("three voters", || {
        let peers = world
            .server("dc1")
            .get("/v1/operator/raft/configuration", &world.admin)
            .text();
        (peers.matches("\"Voter\":true").count() == 3)
            .then_some(())
            .ok_or(peers)
    });
    assert!(
        !world
            .server("dc1")
            .config_dir
            .join("data/restore.state")
            .exists()
    );
}

#[test]
fn a_restore_is_shown_first_and_locks_nobody_out() {
    let mut world = World::start("dry-run");
    let revoked = world.deployment.create_token("");
    world.back_up("dc1");
    world.back_up("dc2");
    let delete = format!(
        "causeway acl token delete -id {}\ncauseway kv put later 1",
        revoked.accessor
    );
    world.run("dc1", &delete).unwrap();

    let piped = "causeway snapshot save - | causeway snapshot restore -dry-run -";
    contains(&world.run("dc1", piped).unwrap(), "Nothing was changed").unwrap();
    let shown = world.step("dc1", "restore-preview").unwrap();
    let words = shown.split_whitespace().collect::<Vec<_>>().join(" ");
    for expected in [
        "Datacenter dc1",
        "Role primary",
        "Saved 20",
        "keys 0 0 1",
        &format!("revoked: {}", revoked.accessor),
    ] {
        contains(&words, expected).unwrap();
    }
    assert_eq!(world.run("dc1", "causeway kv get later").unwrap(), "1\n");

    // The first token is replaced by hand, and neither the leader nor a restore brings it back.
    let one = world.server("dc1");
    let second = json!({ "Description": "dc1-operators", "Policies": [{ "Name": "global-management" }, { "Name": "dc1-operators" }] });
    one.put(
        "/v1/acl/policy",
        &world.admin,
        r#"{"Name": "dc1-operators"}"#,
    )
    .ok()
    .unwrap();
    let second = one
        .put("/v1/acl/token", &world.admin, &second.to_string())
        .json()
        .unwrap();
    let first = one.get("/v1/acl/token/self", &world.admin).json().unwrap();
    world.revoked.push(std::mem::replace(
        &mut world.admin,
        second["SecretID"].as_str().unwrap().to_owned(),
    ));
    fs::write(world.server("dc1").config_dir.join("token"), &world.admin).unwrap();
    world
        .run(
            "dc1",
            &format!("causeway acl token delete -id {}", first["AccessorID"]),
        )
        .unwrap();

    world
        .run(
            "dc1",
            "causeway snapshot restore -force ../dc2-server-1/backups/*.snap",
        )
        .unwrap();
    world.step("dc1", "restore-latest").unwrap();
    world.restart("dc1");
    world.await_health();
    until("the revived token", || {
        world
            .server("dc3")
            .get("/v1/acl/token/self", &revoked.secret)
            .ok()
    });
}

#[test]
fn the_only_hub_is_replaced_and_its_successor_is_promoted_without_a_standby() {
    let deployment = Deployment::on_loopback("only-hub", &[1, 1, 1]);
    let [one, two, three] = ["dc1", "dc2", "dc3"].map(|name| deployment.server(name));
    let prepare = |machine: &Machine| {
        if machine.datacenter != "dc1" {
            machine.edit_config("this-machine.json", |config| {
                config["gateway"] = json!({ "listen": "none" })
            });
            machine.edit_config("server.json", |config| {
                config["gateway"]["peers"] = json!([format!("{}:8443", one.address)])
            });
        }
    };
    let create = format!(
        "causeway federation create dc1={}:8443 dc2={}:8444 dc3={}:8444",
        one.address, two.address, three.address
    );
    deployment.create(
        &create,
        &Options {
            prepare: &prepare,
            ..Options::default()
        },
    );
    deployment.publish();
    rotate_secrets(&deployment);
    deployment.create_token("");
    // The operator keeps these outside all datacenters.
    let admin = &deployment.token("dc1");
    let key = fs::read(one.config_dir.join(CA_KEY)).unwrap();
    one.kill();

    let address = format!("{}:8443", two.address);
    for (server, step) in [(two, "new-hub-listen"), (three, "new-hub-dial")] {
        let step = code_block(step)
            .replace("0.0.0.0:443", &address)
            .replace("198.51.100.5:443", &address);
        server
            .shell(&format!("cd {}; {step}", server.datacenter))
            .unwrap();
        server.terminate();
        server.start();
    }
    until("a link", || two.get("/v1/catalog/nodes?dc=dc3", admin).ok());
    bring_token(two, admin);
    until("the other datacenter to respond", || {
        contains(&two.shell(&code_block("primary-gone-show"))?, "dc3")
    });
    until("the promotion", || {
        two.shell(&code_block("primary-gone-promote"))
    });
    until("a write", || three.put("/v1/acl/token", admin, "{}").ok());

    // The new primary gets the CA key, so that it can remove the old one.
    fs::write(two.config_dir.join(CA_KEY), key).unwrap();
    two.shell(&format!("cd dc2\n{}", code_block("standby-configure")))
        .unwrap();
    two.terminate();
    two.start();
    until("a link", || two.get("/v1/catalog/nodes?dc=dc3", admin).ok());
    two.shell(&code_block("primary-gone-remove")).unwrap();
    two.edit_config("server.json", |config| {
        config["gateway"]["peers"] = json!([])
    });
    two.edit_config("standby.json", |config| {
        config["acl"]["standby_datacenters"] = json!(["dc2"])
    });
    three.edit_config("server.json", |config| {
        config["gateway"]["peers"] = json!([])
    });
    for server in [two, three] {
        server.terminate();
        server.start();
    }
    let successor = json!({ "Policies": [{ "Name": "global-management" }] }).to_string();
    let successor = until("a new management token", || {
        two.put("/v1/acl/token", admin, &successor).json()
    });
    await_last_check(two, successor["SecretID"].as_str().unwrap());
}
