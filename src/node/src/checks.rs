//! Settings of health checks.

use std::path::PathBuf;

use causeway_agent::checks::{self, AgentTls, StagedTls, TlsInUse};
use causeway_certs::material::Files;
use causeway_config::options::{ConfigError, table as t};
use causeway_config::plan::Plan;

/// Maximum size of a check's stored output, in bytes.
pub fn output_max_size(plan: &Plan) -> Result<usize, ConfigError> {
    let max = plan
        .settings
        .integer_in(&t::CHECK_OUTPUT_MAX_SIZE, 1..=i64::from(i32::MAX))?;
    Ok(usize::try_from(max).unwrap_or_default())
}

/// Certificate that checks present; `None` without one, or if checks are not to use it.
pub fn agent_tls(plan: &Plan, files: Option<Files>) -> Option<AgentTls> {
    let files = files.filter(|_| plan.settings.bool(&t::ENABLE_AGENT_TLS_FOR_CHECKS))?;
    let server_name = plan.settings.string(&t::SERVER_NAME);
    Some(AgentTls {
        cert: files.cert?,
        key: files.key?,
        server_name,
    })
}

/// Loads the TLS settings of checks, without putting them into use.
pub fn tls(plan: &Plan, files: Option<Files>) -> Result<StagedTls, checks::StartError> {
    TlsInUse::read(&plan.authorities, agent_tls(plan, files).as_ref())
}

/// Socket of Docker; `env` reads an environment variable.
pub fn docker_socket(env: impl Fn(&str) -> Option<String>) -> PathBuf {
    let named =
        env("DOCKER_HOST").and_then(|host| Some(PathBuf::from(host.strip_prefix("unix://")?)));
    named.unwrap_or_else(|| PathBuf::from("/var/run/docker.sock"))
}
