//! Settings of health checks.

use std::path::PathBuf;
use std::sync::Arc;

use causeway_agent::checks::{self, AgentTls, StagedTls, TlsInUse};
use causeway_certs::material::Files;
use causeway_config::options::{ConfigError, table as t};
use causeway_config::plan::Plan;
use parking_lot::Mutex;

use crate::shared::Shared;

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

/// The TLS settings of running checks.
pub(super) struct ChecksTls {
    in_use: TlsInUse,
    /// The plan of the last reload. It is locked while the settings change.
    plan: Mutex<Plan>,
}

impl ChecksTls {
    /// Keeps the certificate and the CAs current through renewals and rotations.
    pub(super) fn follow(shared: &Shared, in_use: TlsInUse) -> Arc<Self> {
        let plan = Mutex::new(shared.plan.clone());
        let this = Arc::new(Self { in_use, plan });
        if let Some(material) = shared.materials.rpc.clone() {
            let (this, mut changes) = (this.clone(), material.changes());
            shared.spawn(async move {
                while changes.changed().await.is_ok() {
                    this.refresh(material.files());
                }
            });
        }
        this
    }

    fn refresh(&self, files: Files) {
        let plan = self.plan.lock();
        match tls(&plan, Some(files)) {
            Ok(staged) => self.in_use.set(staged),
            Err(error) => tracing::warn!(%error, "cannot use the new certificates for checks"),
        }
    }

    /// Applies the settings that a reload has loaded for a plan.
    pub(super) fn set(&self, plan: &Plan, staged: StagedTls) {
        let mut last = self.plan.lock();
        last.clone_from(plan);
        self.in_use.set(staged);
    }
}

/// Socket of Docker; `env` reads an environment variable.
pub fn docker_socket(env: impl Fn(&str) -> Option<String>) -> PathBuf {
    let named =
        env("DOCKER_HOST").and_then(|host| Some(PathBuf::from(host.strip_prefix("unix://")?)));
    named.unwrap_or_else(|| PathBuf::from("/var/run/docker.sock"))
}
