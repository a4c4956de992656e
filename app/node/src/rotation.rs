//! Rotation of secrets at this node: replaces them, and changes the trusted
//! certificate authority.

mod outset;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use causeway_certs::in_force;
use causeway_certs::material::{Files, LoadError, Material};
use causeway_certs::signed_statement::Signature;
use causeway_certs::succession;
use causeway_config::options::{ConfigError, table as t};
use causeway_gossip::keyring::KeyringError;
use causeway_gossip::settings::{SettingsBackend, SettingsError};
use causeway_gossip::successor;
use causeway_proto::access::{Secret, TokenKind};
use causeway_proto::channel::Channel;
use causeway_proto::keyring::{AuthorityChange, Step};
use causeway_proto::member::{Member, Members};
use causeway_proto::peer::Role;
use futures::future::BoxFuture;
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;

use super::reload::Reloader;
use super::renewal::{CommandLine, RenewError};
use super::{gateway, renewal};

/// Reason why a step of a rotation failed at this node.
#[derive(Debug, thiserror::Error)]
enum RotationError {
    #[error(transparent)]
    Files(#[from] std::io::Error),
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

    /// Retires the first secret of each pair for the second.
    async fn retire(&self, pairs: Vec<(String, String)>) -> Result<(), RotationError> {
        let files = self.reloader.shared.secret_files.clone();
        Ok(tokio::task::spawn_blocking(move || files.replace(&pairs)).await??)
    }

    /// Runs a function of [`outset`]; `None`: the node has no data directory.
    async fn with_outset<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> std::io::Result<T> + Send + 'static,
    ) -> Result<Option<T>, RotationError> {
        let file = self
            .reloader
            .shared
            .plan
            .data_dir
            .as_ref()
            .map(|data| data.join(outset::FILE));
        Ok(tokio::task::spawn_blocking(move || file.as_deref().map(work).transpose()).await??)
    }

    /// Trusts the new CA beside the first outgoing one.
    async fn trust(
        &self,
        outgoing: &[CertificateDer<'static>],
        new: &CertificateDer<'static>,
        pem: String,
    ) -> Result<(), RotationError> {
        let gateway = self.reloader.shared.plan.gateway.as_ref();
        let mut secrets = Vec::new();
        if let Some(gateway) = gateway
            && let Some(ca_key) = &gateway.ca_key
        {
            secrets.push((outset::KEY, ca_key.clone()));
        }
        for material in self
            .issued_by(&[outgoing, std::slice::from_ref(new)].concat())
            .await
        {
            let Files { cert, key, .. } = material.files();
            secrets.extend(cert.map(|path| (outset::CERTIFICATE, path)));
            secrets.extend(key.map(|path| (outset::KEY, path)));
        }
        let pair = outgoing
            .first()
            .map(|old| (succession::pem(old), succession::pem(old) + &pem));
        let continues = outgoing.len() > 1;
        self.with_outset(move |file| outset::begin(file, &pem, &secrets, continues))
            .await?;
        self.retire(Vec::from_iter(pair)).await
    }

    /// Trusts the new CA instead of the outgoing ones.
    async fn distrust(
        &self,
        outgoing: &[CertificateDer<'static>],
        pem: &str,
    ) -> Result<(), RotationError> {
        self.with_outset(outset::finish).await?;
        self.retire(
            outgoing
                .iter()
                .map(|old| (succession::pem(old), pem.to_owned()))
                .collect(),
        )
        .await
    }

    /// Completes the record of a CA that another process has already taken out of a shared file.
    async fn confirm_retired(
        &self,
        old: &CertificateDer<'static>,
        new: &CertificateDer<'static>,
    ) -> Result<(), RotationError> {
        let [old_pem, new_pem] = [old, new].map(|der| succession::pem(der));
        let both = self
            .with_outset(in_force::ledger_of)
            .await?
            .and_then(|ledger| ledger.apply(&old_pem))
            .unwrap_or_default();
        if in_force::contains(&both, &old_pem) && in_force::contains(&both, &new_pem) {
            self.distrust(std::slice::from_ref(old), &new_pem).await?;
        }
        Ok(())
    }

    /// The CAs that give way to `new`: `old`, and those that unfinished rotations have left beside it.
    /// Any other one is for the operator to remove, so that a rotation ends with exactly one.
    fn outgoing(
        &self,
        old: &CertificateDer<'static>,
        new: &CertificateDer<'_>,
    ) -> Result<Vec<CertificateDer<'static>>, KeyringError> {
        let materials = &self.reloader.shared.materials;
        let mut all = vec![old.clone()];
        for material in materials
            .rpc
            .iter()
            .chain(&materials.gateway)
            .filter(|material| material.trusts(old))
        {
            let file = material.files().ca.into_iter().next().unwrap_or_default();
            let ledger = in_force::ledger_of(&file).map_err(|_| KeyringError::Settings)?;
            for other in material.authorities() {
                if other == *new || all.contains(&other) {
                    continue;
                }
                if !succession::is_predecessor(&other, old)
                    && !ledger.has_in_force(&succession::pem(&other))
                {
                    let text = format!(
                        "it also trusts {:?}, whose certificates count as members: remove that from {}",
                        succession::name(&other),
                        file.display()
                    );
                    return Err(KeyringError::ByHand(text.into()));
                }
                all.push(other);
            }
        }
        Ok(all)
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

    /// Materials whose certificate one of these authorities issued. They must be renewed before it is
    /// removed, by hand if no gateway can: without the authority they no longer load. Excludes
    /// agents' certificates from the servers, which have another authority.
    async fn issued_by(&self, authorities: &[CertificateDer<'_>]) -> Vec<Arc<Material>> {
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
            authorities.iter().any(|authority| {
                material.is_issued_by(authority)
                    && (!material.identities().is_empty() || material.trusts(authority))
            }) && material.files().cert.as_ref() != issued_file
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
                // The successor of a key replaces it everywhere, so a key with two certificates must stay.
                let is_shared = all.iter().any(|other| renewal::share_a_key(&material, other));
                let succession = renewal::Succession { voucher: &voucher, keeps_key: is_shared };
                match renewal::renew(&material, &channel, Some(succession)).await {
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
        let outgoing = self.outgoing(&old, &new)?;
        let pem = String::from_utf8(change.new.clone()).map_err(|_| KeyringError::Unsigned)?;
        let failed = |error: RotationError| {
            tracing::error!(%error, "cannot change the CA file");
            KeyringError::Settings
        };
        let done = match step {
            Step::Unspecified => return Err(KeyringError::Unsigned),
            Step::Confirm if self.issued_by(std::slice::from_ref(&new)).await.is_empty() => true,
            Step::Confirm => {
                return match self
                    .with_outset(move |file| outset::has_new_keys(file, &pem))
                    .await
                    .map_err(failed)?
                {
                    Some(true) => Ok(()),
                    _ => Err(KeyringError::ByHand("it has kept a private key".into())),
                };
            }
            Step::Trust => trusting.is_empty(),
            Step::Renew => self.issued_by(&outgoing).await.is_empty(),
            Step::Retire if trusting.is_empty() => {
                return self.confirm_retired(&old, &new).await.map_err(failed);
            }
            Step::Retire => false,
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
            for old in &outgoing {
                let signs = self.reloader.signs_with(old).await.map_err(|error| {
                    tracing::error!(%error, "cannot look for the key of the old CA");
                    KeyringError::Settings
                })?;
                if signs {
                    self.reloader.certificate_notice.report_old_key(old.clone());
                    return Err(KeyringError::OldKey);
                }
            }
        }

        let outdated = self.issued_by(&outgoing).await;

        let rewritten = match step {
            Step::Trust => self.trust(&outgoing, &new, pem).await,
            Step::Retire if outdated.is_empty() => self.distrust(&outgoing, &pem).await,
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
        applied.map_err(failed)?;
        let step = if step == Step::Trust {
            "trust the new CA"
        } else {
            "retire the old CA"
        };
        tracing::info!(step, "changed the CAs");
        Ok(())
    }
}

impl SettingsBackend for Rotation {
    fn replace(&self, secrets: Vec<(Secret, Secret)>) -> BoxFuture<'_, Result<(), SettingsError>> {
        Box::pin(async move {
            self.retire(
                secrets
                    .into_iter()
                    .map(|(old, new)| (old.0, new.0))
                    .collect(),
            )
            .await
            .map_err(SettingsError::new)?;
            self.reloader
                .reload_secrets()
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
            self.retire(
                secrets
                    .into_iter()
                    .map(|(old, new)| (old.0, new.0))
                    .collect(),
            )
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
            let files = shared.secret_files.clone();
            let written = tokio::task::spawn_blocking(move || {
                files
                    .texts()
                    .iter()
                    .flat_map(|text| successor::find(text))
                    .collect()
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
            if member.is_server() {
                None
            } else {
                member.gateway_addr()
            }
        })
    }
}
