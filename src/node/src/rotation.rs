//! Rotation of secrets at this node: replaces them in configuration files, and changes the trusted
//! certificate authority.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use causeway_certs::material::{Files, LoadError, Material};
use causeway_certs::signed_statement::Signature;
use causeway_certs::succession;
use causeway_config::options::{ConfigError, table as t};
use causeway_config::plan::Plan;
use causeway_config::plan::sources::Sources;
use causeway_gossip::keyring::KeyringError;
use causeway_gossip::settings::{SettingsBackend, SettingsError};
use causeway_gossip::successor;
use causeway_proto::access::{Secret, TokenKind};
use causeway_proto::channel::Channel;
use causeway_proto::keyring::{AuthorityChange, Step};
use causeway_proto::member::{Member, Members};
use causeway_proto::peer::Role;
use causeway_util::files;
use futures::future::BoxFuture;
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;
use tokio::time::timeout;

use super::reload::Reloader;
use super::renewal::{CommandLine, RenewError};
use super::{acl, gateway, renewal};

/// Interval at which the gateway's authority key is checked, besides after each reload.
const KEY_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum size of files that are searched for secrets.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Reason why a step of a rotation failed at this node.
#[derive(Debug, thiserror::Error)]
enum RotationError {
    /// One message for each file that could not be changed.
    #[error("{}", .0.join("; "))]
    Rewrite(Vec<String>),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Rotates secrets of a running node.
pub(super) struct Rotation {
    reloader: Arc<Reloader>,
    members: watch::Receiver<Members>,
    /// Channel to the servers, and to other datacenters.
    channel: Channel,
    /// Whether a renewal is in progress.
    renewing: Arc<AtomicBool>,
    /// Whether the last renewal found no gateway with the authority's key.
    without_key: Arc<AtomicBool>,
}

impl Rotation {
    pub(super) fn new(
        reloader: Arc<Reloader>,
        members: watch::Receiver<Members>,
        channel: Channel,
    ) -> Self {
        Self {
            reloader,
            members,
            channel,
            renewing: Arc::default(),
            without_key: Arc::default(),
        }
    }

    /// Edits the configuration files, on a blocking thread.
    async fn rewrite(
        &self,
        change: impl Fn(&str) -> Option<String> + Send + 'static,
    ) -> Result<(), RotationError> {
        let sources = self.reloader.sources.clone();
        let plan = self.reloader.shared.plan.clone();
        let all = move || {
            // This node does not use them, and the unit lets it write only to its own directory.
            if let Err(error) = rewrite(&other_roles(&sources, &plan.datacenter), &change) {
                tracing::warn!(%error, "settings for other roles keep what was replaced: remove them, or edit them before they are used");
            }
            rewrite(&files_with_secrets(&sources, &plan), &change)
        };
        tokio::task::spawn_blocking(all).await?
    }

    /// Names and channels of the other live members that have such an address.
    fn others(
        &self,
        role: Role,
        address: impl Fn(&Member) -> Option<SocketAddr>,
    ) -> Vec<(String, Channel)> {
        let shared = &self.reloader.shared;
        let members = self.members.borrow().clone();
        let others = members
            .iter()
            .filter(|m| m.is_alive() && m.name != shared.plan.node_name);
        others
            .filter_map(|m| Some((m.name.clone(), shared.dialer.channel(address(m)?, role))))
            .collect()
    }

    fn materials(&self) -> Vec<Arc<Material>> {
        let all = &self.reloader.shared.materials;
        [&all.rpc, &all.gateway, &all.https, &all.dns]
            .into_iter()
            .flatten()
            .cloned()
            .collect()
    }

    /// Materials whose certificate this authority issued. They must be renewed before it is
    /// removed, by hand if no gateway can: without the authority they no longer load. Excludes
    /// agents' certificates from the servers, which have another authority.
    async fn issued_by(&self, authority: &CertificateDer<'_>) -> Vec<Arc<Material>> {
        let mut all = self.materials();
        if let Some(command_line) = CommandLine::of(&self.reloader.shared) {
            all.extend(command_line.load().await);
        }

        let issued_file = self
            .reloader
            .shared
            .plan
            .certificate_request
            .as_ref()
            .map(|request| &request.file);
        let counts = |material: &Arc<Material>| {
            material.is_issued_by(authority)
                && (!material.identities().is_empty() || material.trusts(authority))
                && material.files().cert.as_ref() != issued_file
        };
        all.into_iter().filter(counts).collect()
    }

    /// Reloads changed files of authorities.
    async fn reload_authorities(&self) -> Result<(), RotationError> {
        let materials = self.materials();
        let reload = move || {
            materials
                .iter()
                .try_for_each(|material| material.reload().map(drop))
        };
        tokio::task::spawn_blocking(reload).await??;
        if let (Some(running), Some(plan)) =
            (&self.reloader.gateway, &self.reloader.shared.plan.gateway)
            && let Some(authority) = gateway::authority(plan)?
        {
            running.set_authority(authority);
        }
        Ok(())
    }

    /// Notifies operators that this node's gateway still signs with the old key and blocks the
    /// rotation: in the log, and with every command until that is resolved.
    fn report_old_key(&self, old: CertificateDer<'static>) {
        let shared = &self.reloader.shared;
        let key = shared
            .plan
            .gateway
            .as_ref()
            .and_then(|gateway| gateway.ca_key.as_ref());
        let key = key.map_or_else(String::new, |path| path.display().to_string());
        let text = format!(
            "its gateway signs with the key of the old CA, which holds up the rotation: put the \
             new key into {key} (gateway.ca_key_file) and run `causeway reload`, or restart it \
             without that file"
        );

        let is_new = shared
            .to_do
            .send_if_modified(|known| known.replace(text.clone()).as_ref() != Some(&text));
        if !is_new {
            return;
        }
        tracing::warn!(to_do = %text, "this node needs an operator");

        let reloader = Arc::clone(&self.reloader);
        let mut reloaded = reloader.reloaded.subscribe();
        shared.spawn(async move {
            // If the key is unreadable, assume the old one.
            while signs_with(&reloader, &old).await.unwrap_or(true) {
                // Checks again after a reload or the interval.
                let _ = timeout(KEY_POLL_INTERVAL, reloaded.changed()).await;
            }
            reloader.shared.to_do.send_replace(None);
        });
    }

    /// Renews certificates in the background, unless a renewal is in progress.
    fn renew(&self, materials: Vec<Arc<Material>>, voucher: Vec<u8>) {
        if self.renewing.swap(true, Ordering::AcqRel) {
            return;
        }

        let channel = self.channel.clone();
        let renewing = self.renewing.clone();
        let all = self.materials();
        let without_key = self.without_key.clone();
        self.reloader.shared.spawn(async move {
            let mut known = BTreeSet::new();
            let mut is_key_missing = false;
            for material in materials.into_iter().filter(|material| known.insert(material.files().cert)) {
                match renewal::renew(&material, &channel, Some(&voucher)).await {
                    Ok(()) => tracing::info!(%material, "renewed a certificate for the new CA"),
                    Err(reason) => {
                        is_key_missing |= matches!(reason, RenewError::NoKey(_));
                        tracing::warn!(%material, why = %reason, "cannot renew a certificate for the new CA");
                    }
                }
            }
            for material in all {
                let _ = tokio::task::spawn_blocking(move || material.reload()).await;
            }
            without_key.store(is_key_missing, Ordering::Release);
            renewing.store(false, Ordering::Release);
        });
    }

    /// Error while certificates are not renewed yet: to retry, or with the manual steps.
    fn pending(&self, materials: &[Arc<Material>]) -> KeyringError {
        if !self.without_key.load(Ordering::Acquire) {
            return KeyringError::Pending;
        }
        let shown = |path: &Path| {
            std::path::absolute(path)
                .unwrap_or_else(|_| path.to_owned())
                .display()
                .to_string()
        };
        let mut known = BTreeSet::new();
        let lines = materials.iter().filter_map(|material| {
            let Files {
                cert: Some(cert),
                key: Some(key),
                ..
            } = material.files()
            else {
                return None;
            };
            let command = material
                .create_command()
                .unwrap_or_else(|| "another certificate of the new CA".to_owned());
            let line = format!(
                "\n    {command}\n      for {} and {}",
                shown(&cert),
                shown(&key)
            );
            known.insert(cert).then_some(line)
        });
        KeyringError::ByHand(
            format!("certificates to make by hand:{}", lines.collect::<String>()).into(),
        )
    }

    async fn step(&self, change: &AuthorityChange) -> Result<(), KeyringError> {
        let certificate = |pem: &[u8]| succession::certificate(pem).ok_or(KeyringError::Unsigned);
        let old = certificate(&change.old)?;
        let new = certificate(&change.new)?;
        if change.step() == Step::Trust {
            // A new rotation starts, and a gateway may have the key now.
            self.without_key.store(false, Ordering::Release);
        }

        let trusting: Vec<_> = self
            .materials()
            .into_iter()
            .filter(|material| material.trusts(&old))
            .collect();
        let step = change.step();
        let done = match step {
            Step::Unspecified => return Err(KeyringError::Unsigned),
            Step::Trust => trusting.iter().all(|material| material.trusts(&new)),
            Step::Renew => self.issued_by(&old).await.is_empty(),
            Step::Retire => trusting.is_empty(),
        };
        if done {
            return Ok(());
        }

        let signature = Signature {
            scheme: u16::try_from(change.scheme).unwrap_or_default(),
            bytes: change.signature.clone(),
        };
        let signed = |m: &Arc<Material>| {
            succession::verify(m, change.step, &change.old, &change.new, &signature)
        };
        if !trusting.iter().any(signed) {
            return Err(KeyringError::Unsigned);
        }

        if !causeway_certs::verify::is_timely(&new, std::time::SystemTime::now()) {
            let text = "the new CA is not valid by its clock: check that, and the clock of the \
                        machine that runs the rotation";
            return Err(KeyringError::ByHand(text.into()));
        }

        if step != Step::Trust {
            let signs = signs_with(&self.reloader, &old).await.map_err(|error| {
                tracing::error!(%error, "cannot look for the key of the old CA");
                KeyringError::Settings
            })?;
            if signs {
                self.report_old_key(old.clone());
                return Err(KeyringError::OldKey);
            }
        }

        let outdated = self.issued_by(&old).await;
        let rewritten = match step {
            Step::Trust => {
                let pem =
                    String::from_utf8(change.new.clone()).map_err(|_| KeyringError::Unsigned)?;
                self.rewrite(move |text| succession::add(text, &old, &new, &pem))
                    .await
            }
            Step::Retire if outdated.is_empty() => {
                self.rewrite(move |text| succession::remove(text, &old))
                    .await
            }
            _ => {
                let pending = self.pending(&outdated);
                self.renew(outdated, change.voucher.clone());
                return Err(pending);
            }
        };

        let applied = match rewritten {
            Ok(()) => self.reload_authorities().await,
            Err(error) => Err(error),
        };
        applied.map_err(|error| {
            tracing::error!(%error, "cannot change the CA file");
            KeyringError::Settings
        })?;
        let step = if step == Step::Trust {
            "trust the new CA"
        } else {
            "retire the old CA"
        };
        tracing::info!(step, "changed the CAs");
        Ok(())
    }
}

/// Whether a node's gateway signs with this authority, or would after a restart. Reads the
/// configuration, on a blocking thread. The error is for operators.
async fn signs_with(
    reloader: &Reloader,
    authority: &CertificateDer<'static>,
) -> Result<bool, RotationError> {
    if reloader
        .gateway
        .as_ref()
        .is_some_and(|running| running.signs_with(authority))
    {
        return Ok(true);
    }
    let sources = reloader.sources.clone();
    let read = move || {
        let plan = sources.read()?;
        plan.gateway.as_ref().map(gateway::authority).transpose()
    };
    let own = tokio::task::spawn_blocking(read).await??;
    Ok(own
        .flatten()
        .is_some_and(|own| own.der() == authority.as_ref()))
}

impl SettingsBackend for Rotation {
    fn replace(&self, secrets: Vec<(Secret, Secret)>) -> BoxFuture<'_, Result<(), SettingsError>> {
        Box::pin(async move {
            self.rewrite(move |text| replaced(text, &secrets))
                .await
                .map_err(SettingsError::new)?;
            self.reloader
                .reload()
                .await
                .map(drop)
                .map_err(SettingsError::new)
        })
    }

    fn replace_gossip_key(
        &self,
        old: Secret,
        new: Secret,
    ) -> BoxFuture<'_, Result<(), SettingsError>> {
        Box::pin(async move {
            // The configuration may hold a key that is in no keyring, after a manual replacement.
            let settings = self
                .reloader
                .sources
                .read()
                .map_err(SettingsError::new)?
                .settings;
            let written = settings
                .optional_string(&t::ENCRYPT)
                .map(|text| (Secret(text), new.clone()));
            let secrets: Vec<_> = std::iter::once((old, new)).chain(written).collect();
            self.rewrite(move |text| replaced(text, &secrets))
                .await
                .map_err(SettingsError::new)
        })
    }

    fn change_authority(
        &self,
        change: Arc<AuthorityChange>,
    ) -> BoxFuture<'_, Result<(), KeyringError>> {
        Box::pin(async move { self.step(&change).await })
    }

    fn secrets(&self) -> BoxFuture<'_, Vec<Secret>> {
        Box::pin(async move {
            let shared = &self.reloader.shared;
            let in_use = TokenKind::ALL
                .into_iter()
                .filter_map(|kind| shared.acl.tokens.get(kind));
            let in_use: Vec<_> = in_use.map(|secret| Secret(secret.to_string())).collect();
            let sources = self.reloader.sources.clone();
            let plan = shared.plan.clone();
            let written = tokio::task::spawn_blocking(move || {
                let texts = files_with_secrets(&sources, &plan)
                    .into_iter()
                    .filter_map(|path| text(&path));
                texts.flat_map(|text| successor::find(&text)).collect()
            });
            let written: Vec<_> = written.await.unwrap_or_else(|error| {
                tracing::error!(%error, "cannot look for secrets in settings files");
                Vec::new()
            });
            in_use.into_iter().chain(written).collect()
        })
    }

    fn servers(&self) -> Vec<(String, Channel)> {
        self.others(Role::Server, Member::rpc_addr)
    }

    fn gateways(&self) -> Vec<(String, Channel)> {
        self.others(Role::Gateway, |member| {
            member.gateway_addr().filter(|_| !member.is_server())
        })
    }
}

/// Replaces old secrets in a text; `None`: it has none of them.
fn replaced(text: &str, secrets: &[(Secret, Secret)]) -> Option<String> {
    let mut out = text.to_owned();
    for (old, new) in secrets {
        let old = old.0.trim();
        let new = new.0.trim();
        if !old.is_empty() && old != new && out.contains(old) {
            out = out.replace(old, new);
        }
    }
    (out != text).then_some(out)
}

/// Reads a file that may hold secrets; `None`: too large or no text.
fn text(path: &Path) -> Option<String> {
    let small =
        std::fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() <= MAX_FILE_BYTES);
    small.then(|| std::fs::read_to_string(path).ok()).flatten()
}

/// Files and subdirectories of a directory, without hidden ones; empty if it is unreadable.
fn entries(dir: &Path) -> (Vec<PathBuf>, Vec<PathBuf>) {
    let entries = std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .filter_map(Result::ok)
        .map(|entry| entry.path());
    let hidden = |path: &PathBuf| {
        path.file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with('.'))
    };
    entries
        .filter(|path| !hidden(path))
        .partition(|path| !path.is_dir())
}

/// Files that may hold secrets of this node: its configuration, files beside and one directory
/// below it, and files that it names.
fn files_with_secrets(sources: &Sources, plan: &Plan) -> BTreeSet<PathBuf> {
    let mut all = BTreeSet::new();

    for path in &sources.paths {
        if path.is_dir() {
            let (files, directories) = entries(path);
            all.extend(files);
            let data = plan
                .data_dir
                .as_deref()
                .and_then(|dir| dir.canonicalize().ok());
            let below = directories
                .iter()
                .filter(|dir| dir.canonicalize().ok() != data);
            all.extend(below.flat_map(|dir| entries(dir).0));
        } else {
            all.insert(path.clone());
        }
    }

    let gateway = plan.gateway.as_ref();
    let https = plan.https_tls.as_ref().map(|https| &https.files);
    let tls = plan
        .tls
        .iter()
        .chain(gateway.map(|gateway| &gateway.tls))
        .chain(https);
    for file in tls.flat_map(|files| &files.ca) {
        all.extend(if file.is_dir() {
            entries(file).0
        } else {
            vec![file.clone()]
        });
    }
    all.extend(gateway.and_then(|gateway| gateway.ca_key.clone()));
    all.extend(plan.data_dir.as_ref().map(|dir| dir.join(acl::TOKENS_FILE)));
    all
}

/// Settings and authorities for a gateway, a server or an agent alone, which `federation join`
/// writes beside the datacenter's directory.
fn other_roles(sources: &Sources, datacenter: &str) -> BTreeSet<PathBuf> {
    let directories = sources
        .paths
        .iter()
        .filter_map(|path| path.canonicalize().ok());
    let outputs = directories
        .filter(|dir| dir.ends_with(datacenter))
        .filter_map(|dir| dir.parent().map(Path::to_owned));
    let files = [
        "gateway.json",
        "ca.pem",
        "server/server.json",
        "server/ca.pem",
        "agent/agent.json",
        "agent/ca.pem",
    ];
    let is_of_join = |out: &PathBuf| out.join("gateway.json").is_file();
    outputs
        .filter(is_of_join)
        .flat_map(|out| files.map(|file| out.join(file)))
        .collect()
}

/// Edits files as text, and continues after errors. Owner and mode are kept; symbolic links are
/// reported and left to the tool that manages them.
fn rewrite(
    files: &BTreeSet<PathBuf>,
    change: impl Fn(&str) -> Option<String>,
) -> Result<(), RotationError> {
    let mut failed = Vec::new();
    for path in files {
        let Some(new) = text(path).and_then(|text| change(&text)) else {
            continue;
        };
        if let Err(error) = files::update(path, new) {
            failed.push(format!("{} cannot be changed: {error}", path.display()));
        }
    }
    if failed.is_empty() {
        Ok(())
    } else {
        Err(RotationError::Rewrite(failed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_join_wrote_beside_the_folder_are_found() {
        let out = tempfile::tempdir().unwrap();
        let out = out.path().canonicalize().unwrap();
        let write = |name: &str| files::replace(&out.join(name), "{}", 0o600).unwrap();
        let found = |datacenter| {
            other_roles(
                &Sources {
                    paths: vec![out.join("dc3")],
                    ..Sources::default()
                },
                datacenter,
            )
        };
        write("dc3/server.json");
        write("agent/agent.json");
        assert!(found("dc3").is_empty(), "not written by join");
        write("gateway.json");
        assert!(found("dc3").contains(&out.join("agent/agent.json")) && found("dc4").is_empty());
    }

    #[test]
    fn secrets_are_replaced_wherever_settings_have_them() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let write =
            |name: &str, text: &str, mode| files::replace(&dir.join(name), text, mode).unwrap();
        write(
            "server.json",
            r#"{"data_dir": "DIR/data", "encrypt": "old="}"#,
            0o600,
        );
        write("token", "old=\n", 0o640);
        write("agent/agent.json", r#"{"encrypt": "old="}"#, 0o600);
        write("data/kept", "old=", 0o600);
        write("other.hcl", "datacenter = \"dc1\"", 0o644);
        let mut settings = causeway_config::options::Settings::default();
        let text = format!(
            r#"{{"data_dir": "{}", "bind_addr": "127.0.0.1"}}"#,
            dir.join("data").display()
        );
        settings.read_text("t", &text, false).unwrap();
        let plan = causeway_config::plan::plan(&settings).unwrap();
        let sources = Sources {
            paths: vec![dir.to_owned()],
            ..Sources::default()
        };
        let secrets = [(Secret("old=".into()), Secret("new=".into()))];
        rewrite(&files_with_secrets(&sources, &plan), |text| {
            replaced(text, &secrets)
        })
        .unwrap();
        let read = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap();
        assert_eq!(
            (
                read("token").as_str(),
                read("agent/agent.json").contains("new=")
            ),
            ("new=\n", true)
        );
        assert!(read("server.json").contains("new=") && read("data/kept") == "old=");
        let mode = std::os::unix::fs::PermissionsExt::mode(
            &std::fs::metadata(dir.join("token")).unwrap().permissions(),
        );
        assert_eq!(mode & 0o777, 0o640);
        // The tool that manages a link would restore the old secret.
        std::os::unix::fs::symlink(dir.join("data/kept"), dir.join("linked.json")).unwrap();
        let error = rewrite(&files_with_secrets(&sources, &plan), |text| {
            replaced(text, &secrets)
        })
        .unwrap_err()
        .to_string();
        assert!(
            error.contains("linked.json") && error.contains("symbolic link"),
            "{error}"
        );
    }
}
