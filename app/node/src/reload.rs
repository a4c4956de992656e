//! Reloads the configuration: on SIGHUP, `PUT /v1/agent/reload`, `causeway reload`, and changes of
//! its files (`auto_reload_config`).
//!
//! Everything is read and validated first: an invalid file changes nothing. Options that need a
//! restart keep their values, because the components get a plan that has those of the start.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::{Duration, SystemTime};

use causeway_agent::metrics::Metrics;
use causeway_agent::metrics::names::MetricNames;
use causeway_agent::servers::Servers;
use causeway_agent::watches::Watches;
use causeway_config::options::{ConfigError, table as t};
use causeway_config::plan::sources::Sources;
use causeway_config::plan::{Plan, exports};
use causeway_gateway::Gateway;
use causeway_http::call::backend::Action;
use causeway_server::access::exports::enforcer::Exports;
use causeway_server::leader::agreement::Agreement;
use causeway_server::replicate::keys::ReplicatedPrefixes;
use rustls::pki_types::CertificateDer;

use super::address::Announcer;
use super::agent::Agent;
use super::certificate_notice::CertificateNotice;
use super::certificates::{self, TlsRules};
use super::rate_limits::LimitSettings;
use super::shared::Shared;
use super::{acl, agent, check, checks, dns, gateway, server, telemetry, watches};

/// Explains why the configuration could not be reloaded.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReloadError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The files have mistakes with which the agent would still start.
    #[error(transparent)]
    Mistakes(ConfigError),
    #[error(transparent)]
    Certificates(#[from] causeway_certs::material::LoadError),
    #[error(transparent)]
    Checks(#[from] causeway_agent::checks::StartError),
    #[error(transparent)]
    Definition(#[from] causeway_agent::registry::DefinitionError),
    #[error(transparent)]
    Dns(#[from] causeway_dns::ConfigError),
    #[error(transparent)]
    LogLevel(#[from] crate::log::LevelError),
    #[error(transparent)]
    Registration(#[from] agent::RegistrationError),
}

impl ReloadError {
    /// The file and the key, for readers who may not see the values in it.
    pub(super) fn place(&self) -> String {
        let Self::Config(ConfigError { origin, what }) = self else {
            return String::new();
        };
        let key = what
            .trim_start_matches("unknown ")
            .strip_prefix("key \"")
            .and_then(|rest| rest.split_once('"'));
        key.map_or_else(
            || origin.clone(),
            |(key, _)| format!("{origin}, key {key:?}"),
        )
    }
}

/// The purpose for which the configuration is read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// To learn whether the agent would start with it.
    Validation,
    /// To apply an operator's changes.
    Reload,
    /// To take up new secrets, which an old mistake in the files must not prevent.
    Secrets,
}

/// The size and the modification time of each configuration file.
type Files = BTreeMap<PathBuf, (u64, Option<SystemTime>)>;

/// Components that a reload changes.
pub(super) struct Reloader {
    pub(super) sources: Sources,
    pub(super) shared: Arc<Shared>,
    pub(super) agent: Arc<Agent>,
    pub(super) level: crate::log::Level,
    /// The exports and imports of a server.
    pub(super) agreement: Option<Arc<Agreement>>,
    /// The exports of the gateway of a Consul datacenter, which follow its files alone.
    pub(super) consul_exports: Option<Exports>,
    pub(super) copies: Option<ReplicatedPrefixes>,
    pub(super) gateway: Option<Arc<Gateway>>,
    pub(super) metrics: Option<Arc<Metrics>>,
    /// Settings at startup, for the parts of metric names that a reload does not change.
    pub(super) naming: MetricNames,
    /// The client whose calls are limited, if this process is no server.
    pub(super) calls: Option<Servers>,
    pub(super) meta: Arc<RwLock<BTreeMap<String, String>>>,
    pub(super) key_recipients: Arc<RwLock<Vec<String>>>,
    pub(super) expected_servers: Arc<AtomicUsize>,
    pub(super) announcer: Option<Arc<Announcer>>,
    /// Set after the start of the HTTP API, which watches query.
    pub(super) watches: OnceLock<Watches>,
    /// Serialises reloads.
    pub(super) turn: tokio::sync::Mutex<()>,
    /// The files that were last found valid; `None`: they must be validated again.
    pub(super) valid_files: tokio::sync::Mutex<Option<Files>>,
    /// Changed keys that need a restart, as last logged.
    pub(super) waiting: Mutex<Vec<&'static str>>,
    pub(super) certificate_notice: CertificateNotice,
}

impl Reloader {
    /// Reads the configuration and applies the reloadable settings. The error names the file or
    /// key. Returns a warning about the new settings.
    pub(super) async fn reload(&self) -> Result<Option<String>, ReloadError> {
        let was_open = self
            .agreement
            .as_ref()
            .is_some_and(|agreement| agreement.is_open());
        let warning = self.apply(Purpose::Reload).await?;
        let Some(agreement) = &self.agreement else {
            return Ok(warning);
        };
        let notice = match agreement.await_files().await {
            Some(notice) => notice,
            None if !was_open && agreement.is_open() => {
                "no export limits requests any more, so other datacenters may read and write all services and keys".to_owned()
            }
            None => return Ok(warning),
        };
        tracing::warn!(warning = %notice, "check the configuration");
        Ok(Some(match warning {
            Some(warning) => format!("{warning}; {notice}"),
            None => notice,
        }))
    }

    /// As [`Reloader::reload`], after the agent's secrets have changed. It goes on despite
    /// the mistakes with which the agent has started.
    pub(super) async fn reload_secrets(&self) -> Result<Option<String>, ReloadError> {
        self.apply(Purpose::Secrets).await
    }

    async fn apply(&self, purpose: Purpose) -> Result<Option<String>, ReloadError> {
        let result = Box::pin(self.load(purpose)).await;
        *self.shared.failed_reload.lock() = match &result {
            Ok(_) | Err(ReloadError::Mistakes(_)) => None,
            Err(error) => Some(error.place()),
        };
        // It may have met a fault in a file that the configuration only names.
        *self.valid_files.lock().await = None;
        result
    }

    /// Checks that this process could start with its configuration as it is on disk. A valid one is
    /// read again only after a change or a reload.
    pub(super) async fn validate(&self) -> Result<(), ReloadError> {
        let mut valid = self.valid_files.lock().await;
        let current = Some(files(&self.sources.paths));
        if *valid != current {
            Box::pin(self.load(Purpose::Validation)).await?;
            *valid = current;
        }
        Ok(())
    }

    async fn load(&self, purpose: Purpose) -> Result<Option<String>, ReloadError> {
        let applies = purpose != Purpose::Validation;
        let _turn = self.turn.lock().await;
        let shared = &*self.shared;
        let agent = &*self.agent;
        let mut on_disk = self.sources.read()?;
        let mistakes = on_disk.settings.refuse_mistakes();
        shared
            .has_mistakes
            .store(mistakes.is_err(), Ordering::Relaxed);
        let is_old = |mistake| shared.plan.settings.mistakes().contains(mistake);
        let goes_on = match purpose {
            Purpose::Validation => true,
            Purpose::Reload => false,
            Purpose::Secrets => on_disk.settings.mistakes().iter().all(is_old),
        };
        if !goes_on {
            mistakes.map_err(ReloadError::Mistakes)?;
        }
        let _ = certificates::disable_rpc_tls_if_https_only(&mut on_disk);
        server::check_entries(&on_disk)?;
        let waiting = self.keys_needing_restart(&on_disk);
        let standbys = on_disk.settings.list(&t::ACL_STANDBY_DATACENTERS);
        let plan = if applies && !waiting.is_empty() {
            match causeway_config::plan::plan(&on_disk.settings.for_reload(&shared.plan.settings)) {
                Ok(mut plan) => {
                    let _ = certificates::disable_rpc_tls_if_https_only(&mut plan);
                    plan
                }
                Err(error) => {
                    tracing::warn!(%error, "reloaded nothing: the changes only work together");
                    let restart = self.note_waiting(waiting).unwrap_or_default();
                    return Ok(Some(format!(
                        "{restart}; nothing was reloaded, because the other changes depend on those"
                    )));
                }
            }
        } else {
            on_disk
        };
        let (dns, broken_zones) = dns::resolved(&plan).await?;
        if let Some(error) = broken_zones.into_iter().next() {
            return Err(error.into());
        }
        let filter = crate::log::filter(&plan.settings)?;
        let naming = telemetry::naming(&plan)?;
        let desired = LimitSettings::of(&plan)?;
        let tokens = shared.acl.stage(&plan)?;
        let staged = shared.materials.stage(&plan)?;
        let https = TlsRules::https(&plan)?;
        let own = plan
            .tls
            .as_ref()
            .map(|files| certificates::files(&plan, files));
        let checks_tls = checks::tls(&plan, own)?;
        let authority = plan
            .gateway
            .as_ref()
            .map(gateway::authority)
            .transpose()?
            .flatten();
        agent
            .registry
            .dry_run(&plan.definitions.services, &plan.definitions.checks)?;
        if let Some(running) = &agent.dns {
            running.check(&dns)?;
        }

        if !applies {
            check::without_zones(&plan)?;
            return Ok(None);
        }

        // From here on only I/O errors can occur.
        self.level.set(filter)?;
        for (material, staged) in staged {
            material.commit(staged);
        }
        shared.tls_rules.set(&plan, https);
        agent.checks_tls.set(&plan, checks_tls);
        if let Some(running) = &agent.dns {
            running.reload(dns)?;
        }
        if let Some(metrics) = &self.metrics {
            metrics.set_naming(MetricNames {
                default: naming.default,
                rules: naming.rules,
                ..self.naming.clone()
            });
        }
        shared.limits.set(&desired, self.calls.as_ref());
        shared.acl.commit(&tokens, &agent.views, &agent.sync);
        agent
            .views
            .set_stale_limit(plan.settings.duration(&t::FEDERATION_STALE_IF_UNREACHABLE));
        if let Some(agreement) = &self.agreement {
            agreement.reload(plan.sharing.clone());
        }
        if let Some(exports) = &self.consul_exports {
            exports.reload(plan.sharing.clone());
        }
        if let Some(copies) = &self.copies {
            copies.set(plan.kv_replication.clone());
        }
        if let Some(gateway) = &self.gateway {
            gateway.set_qlog(plan.gateway.as_ref().and_then(|g| g.qlog_dir.clone()));
            if let Some(desired) = &plan.gateway {
                gateway.set_egress(gateway::egress(desired));
                if let Some(announcer) = &self.announcer {
                    announcer.configure(&desired.configured_addresses).await;
                }
            }
            if let Some(authority) = authority {
                gateway.set_authority(authority);
            } else if plan
                .gateway
                .as_ref()
                .is_some_and(|desired| desired.ca_key.is_some())
            {
                tracing::warn!(
                    "gateway.ca_key_file is gone: a key that was read from it stays in use until \
                     this gateway stops"
                );
            }
        }
        self.meta
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .clone_from(&plan.node_meta);
        // A removed standby must not get the next CA key, even before the restart.
        self.key_recipients
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .retain(|name| standbys.contains(name));
        agent
            .sync
            .set_meta(agent::node(&plan, &shared.node_id).meta);
        let paused = agent.sync.pause();
        agent
            .registry
            .set_discard_output(plan.settings.bool(&t::DISCARD_CHECK_OUTPUT));
        agent::register_definitions(&agent.registry, &plan).await?;
        drop(paused);
        if let Some(watches) = self.watches.get() {
            watches::set(watches, &plan.watches);
        }
        self.expected_servers
            .store(plan.bootstrap_expect, Ordering::Relaxed);
        let restart = self.note_waiting(waiting);
        // The response carries the notice, which this reload may have ended.
        self.update_notice().await;
        let mut warnings = Vec::from_iter(exports::replication_warning(
            &plan.settings,
            &plan.sharing.exports,
        ));
        // A response's header has room for one, and `validate` lists the others.
        warnings.extend(acl::definitions_without_token(&plan).into_iter().next());
        for warning in &warnings {
            tracing::warn!(%warning, "check the configuration");
        }
        tracing::info!("configuration reloaded");
        Ok(restart
            .into_iter()
            .chain(warnings)
            .reduce(|first, second| format!("{first}; {second}")))
    }

    /// Whether the gateway signs with this CA, or would after a restart.
    pub(super) async fn signs_with(&self, ca: &CertificateDer<'static>) -> std::io::Result<bool> {
        if self
            .gateway
            .as_ref()
            .is_some_and(|gateway| gateway.signs_with(ca))
        {
            return Ok(true);
        }
        let sources = self.sources.clone();
        let read = move || {
            let plan = sources.read()?;
            plan.gateway.as_ref().map(gateway::authority).transpose()
        };
        let own = tokio::task::spawn_blocking(read).await?;
        let own = own.map_err(std::io::Error::other)?.flatten();
        Ok(own.is_some_and(|own| own.der() == ca.as_ref()))
    }

    async fn update_notice(&self) {
        let notice = &self.certificate_notice;
        // An unreadable key counts as the old one.
        if let Some(old) = notice.old_authority()
            && !self.signs_with(&old).await.unwrap_or(true)
        {
            notice.forget_old_key();
        }
        notice.update();
    }

    pub(super) async fn keep_notice_current(self: Arc<Self>) {
        loop {
            self.update_notice().await;
            self.certificate_notice.due().await;
        }
    }

    /// The keys that have changed since the start, and that no reload applies.
    fn keys_needing_restart(&self, new: &Plan) -> Vec<&'static str> {
        let started = &self.shared.plan;
        let changed = started.settings.changes_needing_restart(&new.settings);
        // After the first start, the keyring file has the gossip key.
        let keys = changed.into_iter().map(|def| def.key);
        let mut keys = Vec::from_iter(keys.filter(|key| *key != t::ENCRYPT.key));
        // A reload replaces certificates and keys, but it starts and stops nothing that uses them.
        keys.extend(self.shared.materials.toggled_keys(new));
        let signs = |plan: &Plan| {
            plan.gateway
                .as_ref()
                .map(|gateway| gateway.ca_key.is_some())
        };
        match (signs(started), signs(new)) {
            (before, after) if before == after => {}
            (Some(_), Some(_)) => keys.push(t::GATEWAY_CA_KEY_FILE.key),
            _ => keys.push("gateway"),
        }
        keys
    }

    /// Logs the keys that need a restart, and returns a warning that names them.
    fn note_waiting(&self, keys: Vec<&'static str>) -> Option<String> {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        if *waiting != keys && !keys.is_empty() {
            tracing::warn!(keys = %keys.join(", "), "restart to apply changes of these keys");
        }
        *waiting = keys;
        let names = waiting.join(", ");
        if names.is_empty() {
            return None;
        }
        Some(format!("restart the agent to apply the changes of {names}"))
    }
}

/// Handler for reloads over HTTP.
pub(super) fn action(reloader: Arc<Reloader>) -> Action<Option<String>> {
    Arc::new(move || {
        let reloader = reloader.clone();
        Box::pin(async move { reloader.reload().await.map_err(|e| e.to_string()) })
    })
}

/// Interval at which configuration files are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Reloads when configuration files change (`auto_reload_config`), after two equal checks in a row,
/// so that no file is half written.
pub(super) async fn follow_files(reloader: Arc<Reloader>) {
    let scan = || {
        let paths = reloader.sources.paths.clone();
        tokio::task::spawn_blocking(move || files(&paths))
    };
    let mut applied = scan().await.unwrap_or_default();
    let mut last = applied.clone();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Ok(now) = scan().await else { continue };
        if now != applied && now == last {
            applied.clone_from(&now);
            if let Err(error) = reloader.reload().await {
                tracing::error!(%error, "cannot reload the configuration; keeping the current one");
            }
        }
        last = now;
    }
}

/// Files at these paths and in these directories, with size and modification time.
pub(super) fn files(paths: &[PathBuf]) -> Files {
    let inside = |path: &PathBuf| -> Vec<PathBuf> {
        match std::fs::read_dir(path) {
            Ok(listing) => listing
                .filter_map(|entry| entry.ok().map(|entry| entry.path()))
                .collect(),
            Err(_) => vec![path.clone()],
        }
    };
    let all = paths.iter().flat_map(inside);
    all.filter_map(|path| {
        // Skips subdirectories: one may be the data directory, which changes all the time.
        let meta = std::fs::metadata(&path)
            .ok()
            .filter(std::fs::Metadata::is_file)?;
        Some((path, (meta.len(), meta.modified().ok())))
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_files_are_noticed() {
        let dir = std::env::temp_dir().join(format!("causeway-files-{}", std::process::id()));
        let file = dir.join("a.json");
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(&file, "{}").unwrap();
        let paths = [dir.clone(), file.clone(), dir.join("none")];
        let before = files(&paths);
        assert_eq!((before.len(), &before), (1, &files(&paths)));
        std::fs::write(&file, "{ }").unwrap();
        let changed = files(&paths);
        assert_ne!(before, changed);
        std::fs::create_dir(dir.join("data")).unwrap();
        assert_eq!(changed, files(&paths));
        std::fs::write(dir.join("b.json"), "").unwrap();
        assert_ne!(changed, files(&paths));
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
