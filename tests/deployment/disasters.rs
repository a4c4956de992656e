//! Any datacenter can be drained or lost, and the runbooks of `docs/disasters.md` work as they are
//! written. This file has the steps that several tests share; other modules use them, too.

mod each_in_turn;
mod load;
mod lost_key;
mod managed;

use std::fs;
use std::time::{Duration, SystemTime};

use causeway_certs::authority::Authority;
use causeway_certs::certificates::Kind;
use causeway_certs::material::Material;
use causeway_testkit::deployment::{Deployment, Machine};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::manual::code_block;

use crate::federation_state::{files, issue};

pub(crate) const CA_KEY: &str = "consul-agent-ca-key.pem";

/// Adapts a command of the page, in which dc1 is the primary and dc2 the standby.
fn with_names(command: &str, primary: &str, standby: &str) -> String {
    let parts = command
        .split("dc1")
        .map(|part| part.replace("dc2", standby));
    parts.collect::<Vec<_>>().join(primary)
}

/// Brings the copy of the token to a machine.
pub(crate) fn bring_token(machine: &Machine, token: &str) {
    fs::write(machine.home.join("admin-token"), token).unwrap();
}

/// Follows "Rotate secrets" for all three kinds, because few disasters strike a new federation.
pub(crate) fn rotate_secrets(deployment: &Deployment) {
    let operator = deployment.server("dc1");
    let rotations =
        ["gossip", "tokens", "authority"].map(|kind| format!("causeway federation rotate {kind}"));
    let reads = deployment
        .machines
        .iter()
        .filter(|machine| machine.is_running())
        .map(|machine| {
            let (datacenter, name) = (&machine.datacenter, &machine.name);
            format!("causeway catalog nodes -datacenter {datacenter} | grep {name}")
        });
    // A machine that has not joined yet would miss the rotations.
    for command in reads.chain(rotations) {
        wait(&command, TEST_TIMEOUT, || operator.shell(&command));
    }
}

/// The CA of a server that has its key, and whose files are current.
pub(crate) fn current_authority(server: &Machine) -> Authority {
    let read = |name: &str| fs::read(server.config_dir.join(name)).unwrap();
    Authority::from_pem(&read("consul-agent-ca.pem"), &read(CA_KEY)).unwrap()
}

/// Adapts a step for a server under systemd to one that runs from its home as the test's user.
pub(crate) fn without_systemd(name: &str, server: &Machine) -> String {
    code_block(name)
        .replace("sudo -u causeway ", "")
        .replace("sudo ", "")
        .replace(
            "/var/lib/causeway/dc1",
            &format!("{}/data", server.datacenter),
        )
}

/// Follows "Empty a data directory" on a stopped server.
pub(crate) fn empty_data_directory(server: &Machine) {
    server
        .shell(&without_systemd("empty-data", server))
        .unwrap();
}

/// Waits until the check passes with which most runbooks end.
pub(crate) fn await_last_check(server: &Machine, token: &str) {
    bring_token(server, token);
    wait("a good verdict", TEST_TIMEOUT, || {
        server.shell("causeway health -ignore-applications -token-file admin-token")
    });
}

/// Restarts the servers of a datacenter one after another.
fn restart_servers(deployment: &Deployment, datacenter: &str) {
    for server in deployment.servers(datacenter) {
        server.terminate();
        server.start();
        deployment.leader(datacenter);
    }
}

/// Follows "Add a standby".
pub(crate) fn add_standby(
    deployment: &Deployment,
    standby: &str,
    primary: &str,
    key: &[u8],
    token: &str,
) {
    let [configure, check] = ["standby-configure", "standby-check"]
        .map(code_block)
        .map(|step| with_names(&step, primary, standby));
    for server in deployment.servers(standby) {
        fs::write(server.config_dir.join(CA_KEY), key).unwrap();
    }
    for datacenter in [primary, standby] {
        for server in deployment.servers(datacenter) {
            server
                .shell(&format!("cd {datacenter}\n{configure}"))
                .unwrap();
        }
        restart_servers(deployment, datacenter);
    }

    let server = deployment.server(standby);
    bring_token(server, token);
    wait("a second holder of the CA key", TEST_TIMEOUT, || {
        // Services that exist only there make the command exit with 2.
        let (Ok(forecast) | Err(forecast)) = server.shell(&check);
        let is_good = forecast.contains("it is the primary")
            && ["CA key", "Paths that", "Not known"]
                .iter()
                .all(|words| !forecast.contains(words));
        is_good.then_some(()).ok_or(forecast)
    });
}

/// Restarts a server with a certificate that is due, and waits until that is renewed.
pub(crate) fn await_renewal(server: &Machine, authority: &Authority, kind: Kind) {
    const DAY: Duration = Duration::from_secs(24 * 3600);
    let files = files(server, if kind == Kind::Cli { "cli" } else { "gateway" });
    server.kill();
    issue(authority, kind, &server.datacenter, DAY * 300, &files);
    server.start();
    wait(
        &format!("a renewal for {}", server.name),
        TEST_TIMEOUT,
        || {
            let material =
                Material::load(files.clone(), "consul").map_err(|error| error.to_string())?;
            (material.not_after() > SystemTime::now() + DAY * 360)
                .then_some(())
                .ok_or_else(|| server.log())
        },
    );
}
