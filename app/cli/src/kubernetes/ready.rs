//! `kubernetes ready`: the probes of a server's pod.

use std::process::ExitCode;

use causeway_api::documents::operator::AutopilotState;

use crate::args::{Command, Input, Rest, fail, flag};
use crate::client::{Api, ApiError};

/// The command.
pub static COMMAND: Command = Command {
    name: "kubernetes ready",
    operands: "",
    rest: Rest::Flags,
    about: "Probe a server's pod; the Helm chart runs this",
    more: "The startup probe passes once the leader counts this server as a healthy voter. The \
           readiness probe fails if the server does\nnot answer, or if the leader says otherwise. \
           It passes while there is no leader, because the server still answers DNS queries\nand \
           carries connections then. The liveness probe passes if the server answers.",
    flags: &[flag(
        "probe",
        "startup|readiness|liveness",
        "Kind of probe. Default: startup.",
    )],
    http: true,
    run: |input| match probe(input) {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(reason) => fail(&format!("Not ready: {reason}")),
    },
};

fn probe(input: &Input) -> Result<(), String> {
    let probe = input.value("probe").unwrap_or("startup");
    if !["startup", "readiness", "liveness"].contains(&probe) {
        return Err(format!(
            "-probe is {probe:?}; it must be startup, readiness or liveness"
        ));
    }
    let api = Api::new(input).map_err(|error| error.to_string())?;
    // This request needs neither a token nor a leader.
    let leader = api.request("GET", "/v1/status/leader", "");
    let leader = leader.map_err(|error| error.to_string())?;
    if probe == "liveness" {
        return Ok(());
    }

    let verdict = match leader.document::<String>() {
        Ok(leader) if leader.is_empty() => Err("the datacenter has no leader".to_owned()),
        leader => leader
            .and_then(|_| is_healthy_voter(&api))
            .map_err(|error| error.to_string()),
    };
    match verdict {
        Ok(true) => Ok(()),
        Ok(false) => Err(
            "the leader does not count this server as a healthy voter; see `causeway operator \
             autopilot state`"
                .to_owned(),
        ),
        Err(_) if probe == "readiness" => Ok(()),
        Err(reason) => Err(reason),
    }
}

fn is_healthy_voter(api: &Api) -> Result<bool, ApiError> {
    let own = api.agent_config()?.node_name;
    let state: AutopilotState = api.read("/v1/operator/autopilot/state")?;
    let mut servers = state.servers.values();
    Ok(servers.any(|server| server.name == own && server.healthy && server.status != "non-voter"))
}
