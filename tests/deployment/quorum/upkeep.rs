//! A quorum outlives its certificates and the datacenter of a member, and keeps its locks.

use std::fs;
use std::net::Ipv4Addr;
use std::time::Duration;

use causeway_testkit::deployment::{Options, Uplink, copy_directory};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::manual::code_block;

use super::{Quorum, install};
use crate::verdict::{await_finding, await_green};

/// Gives one member a certificate whose CA expires soon.
fn let_certificates_age(quorum: &Quorum) {
    let first = &quorum.members[0];
    first
        .shell(
            "causeway tls ca create -days 20; causeway tls cert create -server -dc global -days 20",
        )
        .unwrap();
    for member in &quorum.members {
        let (from, to) = (first.home.display(), member.config_dir.display());
        member
            .shell(&format!(
                "cat {from}/consul-agent-ca.pem >> {to}/consul-agent-ca.pem; causeway reload"
            ))
            .unwrap();
    }
    first
        .shell(&format!(
            "mv global-server-* {}; causeway reload",
            first.config_dir.display()
        ))
        .unwrap();
    let deployment = &quorum.deployment;
    await_finding(
        deployment.server("dc1"),
        &deployment.token("dc1"),
        "quorum",
        "warning",
    );
}

pub(super) fn renew_certificates(quorum: &Quorum) {
    let safe = quorum.deployment.agent("dc1");
    safe.shell(&format!(
        "rm -rf renewed consul-agent-ca*\n{}",
        code_block("quorum-renew-create")
    ))
    .unwrap();
    for member in &quorum.members {
        copy_directory(
            &safe.home.join("renewed"),
            &member.config_dir.join("renewed"),
        );
    }
    let first = &quorum.members[0];
    first
        .shell(&format!("cp {}/global-cli-* .", first.config_dir.display()))
        .unwrap();
    let client = first.home.join("global-cli-consul-0");
    let with_old_certificate = format!(
        "causeway kv get -client-cert {0}.pem -client-key {0}-key.pem ready",
        client.display()
    );
    wait("a read", TEST_TIMEOUT, || {
        quorum.members[0].shell(&with_old_certificate)
    });

    for step in [
        "quorum-renew-trust",
        "quorum-renew-switch",
        "quorum-renew-finish",
    ] {
        for member in &quorum.members {
            let script = format!("cd {}\n{}", member.config_dir.display(), code_block(step));
            member.shell(&script).unwrap();
            wait("a write", TEST_TIMEOUT, || {
                member.shell(&format!("causeway kv put step {step}"))
            });
        }
    }
    quorum.members[0].shell(&with_old_certificate).unwrap_err();
    wait("a read by the name that programs use", TEST_TIMEOUT, || {
        quorum.members[0]
            .shell("causeway kv get -tls-server-name quorum-global.service.consul ready")
    });
}

fn replace_datacenter(quorum: &mut Quorum) {
    let deployment = &mut quorum.deployment;
    quorum.members[2].kill();
    deployment.server("dc3").kill();
    deployment.agent("dc3").kill();
    deployment.add_datacenter("dc4", &[Ipv4Addr::new(10, 4, 0, 1)], &Uplink::DialsOut);
    deployment.join(
        "dc4",
        "causeway federation join TOKEN",
        &Options {
            published: false,
            prepare: &|server| fs::remove_file(server.config_dir.join("exports.json")).unwrap(),
        },
    );

    fs::remove_dir_all(&quorum.directory).unwrap();
    let operator = deployment.server("dc1");
    let installed = quorum.members[0].config_dir.to_str().unwrap();
    let command = code_block("quorum-replace").replace("/etc/causeway/global", installed);
    for (pair, reason) in [("dc9 dc4", "dc9 has no member"), ("dc3 dc2", "named twice")] {
        let refusal = operator
            .shell(&command.replace("dc3 dc4", pair))
            .unwrap_err();
        assert!(refusal.contains(reason), "{refusal}");
    }
    wait("links to dc4", TEST_TIMEOUT, || operator.shell(&command));
    let [_, _, new] = ["dc1", "dc2", "dc4"]
        .map(|name| install(deployment, &quorum.directory, deployment.server(name)));
    new.start();
    quorum.members[2] = new;
    wait("dc4 in the place of dc3", TEST_TIMEOUT, || {
        let peers = quorum.members[0].shell("causeway operator raft list-peers")?;
        (peers.contains("\ndc4 ") && !peers.contains("\ndc3 "))
            .then_some(())
            .ok_or(peers)
    });
    quorum.await_voters(0);
}

#[test]
#[ignore = "needs root"]
fn a_lock_outlives_new_certificates_and_a_new_datacenter() {
    let hosts = ["dc1-server-1", "dc2-server-1", "dc3-server-1"];
    let mut quorum = Quorum::start("quorum-upkeep", hosts, &|_| {});
    quorum.await_voters(0);
    crate::disasters::rotate_secrets(&quorum.deployment);
    let holder = quorum.session(0, Duration::from_secs(3600));
    quorum.write(0, &format!("lock?acquire={holder}"), "");

    let_certificates_age(&quorum);
    renew_certificates(&quorum);
    await_green(&quorum.deployment);
    replace_datacenter(&mut quorum);

    quorum.members[1].kill();
    quorum.write(2, "with", "the new member");
    let lock = wait("the lock", TEST_TIMEOUT, || {
        quorum.members[2].get("/v1/kv/lock", &quorum.token).json()
    });
    assert_eq!(lock[0]["Session"], holder);
}
