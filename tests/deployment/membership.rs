//! Datacenters are cloned, lost and replaced, and commands follow the primary when it moves.

use std::fs;
use std::net::Ipv4Addr;

use causeway_testkit::deployment::{
    Deployment, Machine, Options, copy_directory, printed, succeeded,
};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::manual::code_block;
use serde_json::json;

/// Waits until the doctor's verdict on the name dc3 is a failure because of a clone, or is not.
fn await_clone(at: &Machine, is_expected: bool) {
    wait(&format!("the doctor on {}", at.name), TEST_TIMEOUT, || {
        let output = at.cli(&["federation", "doctor", "dc3"]);
        let text = printed(&output);
        let is_found = text
            .lines()
            .any(|line| line.contains("FAIL") && line.contains("a clone"));
        (output.status.code() != Some(1) && is_found == is_expected)
            .then_some(())
            .ok_or(text)
    });
}

#[test]
fn a_clone_does_not_answer_and_a_lost_name_is_used_again() {
    let mut deployment = Deployment::start("clone");
    crate::disasters::rotate_secrets(&deployment);
    let address = Ipv4Addr::from(u32::from(deployment.server("dc3").address) + 1);
    deployment.add_machine("copy", "dc3", address);
    let root = &deployment.token("dc1");
    let [operator, original, copy] =
        ["dc1-server-1", "dc3-server-1", "copy"].map(|name| deployment.machine(name));
    let write = |at: &Machine, value| {
        wait("a write", TEST_TIMEOUT, || {
            at.put("/v1/kv/who", root, value).ok()
        });
    };
    let read = || {
        wait("a read", TEST_TIMEOUT, || {
            operator.get("/v1/kv/who?raw&dc=dc3", root).ok()
        })
        .text()
    };

    // A copy from before the datacenter has its identity would be another datacenter, not a clone.
    crate::ageing::await_words(
        original,
        "causeway snapshot save - | causeway snapshot decode -",
        "causeway/federation/identity",
    );
    deployment.agent("dc3").kill();
    original.kill();
    copy_directory(&original.config_dir, &copy.config_dir);
    original.start();
    write(original, "original");
    assert_eq!(read(), "original");
    assert!(!operator.log().contains("a clone"), "{}", operator.log());

    copy.edit_config("this-machine.json", |config| {
        if copy.space.is_none() {
            config["bind_addr"] = json!(address);
            config["client_addr"] = json!(address);
        }
    });
    copy.start();
    write(copy, "copy");
    await_clone(original, true);
    await_clone(copy, true);
    crate::verdict::await_finding(original, root, "name", "failure");
    for _ in 0..20 {
        assert_eq!(read(), "original");
    }
    copy.kill();
    await_clone(original, false);

    let old_token = deployment.token("dc3");
    original.kill();
    fs::remove_dir_all(&original.config_dir).unwrap();
    fs::remove_dir_all(original.home.join("joined")).unwrap();
    let is_taken = || {
        operator
            .shell("causeway federation token create -datacenter dc3")
            .is_err_and(|text| text.contains("free its name"))
    };
    assert!(is_taken());
    operator.shell(&code_block("free-name")).unwrap();
    let join = format!(
        "causeway federation join -servers {} TOKEN",
        original.address
    );
    deployment.join("dc3", &join, &Options::default());
    write(original, "new");
    assert_eq!(read(), "new");
    assert_eq!(original.get("/v1/kv/who", &old_token).code, 403);
    wait("the name to be taken again", TEST_TIMEOUT, || {
        is_taken().then_some(()).ok_or_else(String::new)
    });
}

#[test]
fn commands_follow_a_promoted_primary() {
    let deployment = Deployment::start("promoted-commands");
    let old = deployment.token("dc1");
    let [one, two, three] = ["dc1", "dc2", "dc3"].map(|name| deployment.server(name));
    wait("the promotion", TEST_TIMEOUT, || {
        one.shell("causeway federation promote dc2")
    });

    let refusal = one.shell("causeway federation remove dc2").unwrap_err();
    assert!(refusal.contains("dc2 is the primary"), "{refusal}");
    let refusal = succeeded(&three.cli_as(&old, &["federation", "rotate", "tokens"])).unwrap_err();
    assert!(refusal.contains("dc2 keeps the tokens"), "{refusal}");

    let of_branch = deployment.token("dc3");
    fs::write(two.home.join("admin-token"), &old).unwrap();
    two.shell("causeway federation rotate tokens -token-file admin-token")
        .unwrap();
    let new = deployment.token("dc1");
    assert_eq!(
        fs::read_to_string(two.home.join("admin-token"))
            .unwrap()
            .trim(),
        new
    );
    for (server, replaced) in [(one, &old), (two, &old), (three, &of_branch)] {
        wait("the end of an old token", TEST_TIMEOUT, || {
            server.get("/v1/acl/tokens", &new).ok()?;
            let answer = server.get("/v1/acl/tokens", replaced);
            (answer.code == 403)
                .then_some(())
                .ok_or_else(|| answer.text())
        });
    }

    // dc3 lacks the CA key.
    let token = deployment.token("dc3");
    let remove =
        |flags: &[&str]| three.cli_as(&token, &[&["federation", "remove", "dc2"], flags].concat());
    let knows_dc2 = || printed(&three.cli_as(&token, &["catalog", "datacenters"])).contains("dc2");
    let output = remove(&["-force"]);
    assert_eq!(output.status.code(), Some(1), "{}", printed(&output));
    assert!(
        printed(&output).contains("add -local") && knows_dc2(),
        "{}",
        printed(&output)
    );
    succeeded(&remove(&["-force", "-local"])).unwrap();
    wait("dc3 to forget dc2", TEST_TIMEOUT, || {
        (!knows_dc2()).then_some(()).ok_or_else(String::new)
    });

    // A primary that has lost all others may be the one that is cut off, or was removed unnoticed.
    for server in [deployment.servers("dc1"), deployment.servers("dc3")].concat() {
        server.kill();
    }
    wait("dc2 to doubt its own line", TEST_TIMEOUT, || {
        let report = printed(&two.cli_as(&new, &["health"]));
        let is_right =
            report.contains("Check the line of dc2") && !report.contains("federation remove dc");
        is_right.then_some(()).ok_or(report)
    });
}
