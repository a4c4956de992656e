//! Any datacenter can be drained or lost, and the runbooks of `docs/disasters.md` work as they are
//! written. This file has the steps that several tests share; `promotion` uses them, too.

mod each_in_turn;
mod load;
mod lost_key;

use std::fs;
use std::time::{Duration, SystemTime};

use causeway_certs::authority::Authority;
use causeway_certs::certificates::Kind;
use causeway_certs::material::Material;
use causeway_testkit::deployment::{Deployment, Machine};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::manual::code_block;

use crate::federation_state::{files, issue};

const CA_KEY: &str = "consul-agent-ca-key.pem";

/// Adapts a command of the page, in which dc1 is the primary and dc2 the standby.
fn with_names(command: &str, primary: &str, standby: &str) -> String {
    let parts = command
        .split("dc1")
        .map(|part| part.replace("dc2", standby));
    parts.collect::<Vec<_>>().join(primary)
}

/// Brings the copy of the token to a machine.
fn bring_token(machine: &Machine, token: &str) {
    fs::write(machine.home.join("admin-token"), token).unwrap();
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
    for datacenter in [primary, standby] {
        for server in deployment.servers(datacenter) {
            fs::write(server.config_dir.join(CA_KEY), key).unwrap();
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
