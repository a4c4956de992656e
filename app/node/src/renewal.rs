//! Renews the certificates of this node through a gateway that has the authority's key.
//!
//! The private key stays, unless the CA is rotated. [`in_force`] stores the result. If
//! no gateway has the authority's key, the log warns before the expiry
//! ([`causeway_certs::material::Material::watch`]).

pub(super) mod own_key;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use causeway_certs::authority::IssueError;
use causeway_certs::in_force;
use causeway_certs::material::{Files, LoadError, Material};
use causeway_certs::requests::KeyRequest;
use causeway_certs::succession;
use causeway_config::plan::Plan;
use causeway_proto::channel::Channel;
use causeway_proto::federation::directory_client::DirectoryClient;
use causeway_proto::federation::{DirectoryRequest, RenewRequest};
use causeway_proto::meta::Meta;
use causeway_proto::rejection::Reason;
use causeway_util::backoff;
use causeway_util::clock::sleep_by_wall;
use tokio::time::timeout;

use super::shared::Shared;

/// Timeout for a request to one datacenter.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(12);
/// Interval at which a valid certificate is checked.
const CERTIFICATE_POLL_INTERVAL: Duration = Duration::from_secs(3600);
/// Delay after the first failed attempt; it doubles with each further one.
const INITIAL_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Maximum delay between attempts.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3600);

/// Keeps the certificates of this node valid until it stops, except those issued by its servers
/// (`auto_encrypt`). `channel`: to the servers, and to other datacenters.
pub(super) fn start(shared: &Shared, channel: &Channel) {
    let materials = &shared.materials;
    let plan = &shared.plan;
    let issued_file = plan
        .certificate_request
        .as_ref()
        .map(|request| &request.file);

    // Several purposes may share a file.
    let mut known = BTreeSet::new();
    for material in [&materials.rpc, &materials.gateway, &materials.https]
        .into_iter()
        .flatten()
    {
        let Some(file) = material
            .files()
            .cert
            .filter(|file| Some(file) != issued_file)
        else {
            continue;
        };
        // Certificates without a role in the federation are managed by other tools.
        if !material.identities().is_empty() && known.insert(file) {
            shared.spawn(renew_forever(
                Certificate::InUse(Arc::clone(material)),
                channel.clone(),
            ));
        }
    }
    if let Some(command_line) = CommandLine::of(shared) {
        shared.spawn(renew_forever(
            Certificate::CommandLine(command_line),
            channel.clone(),
        ));
    }

    if plan
        .gateway
        .as_ref()
        .is_some_and(|gateway| gateway.ca_key.is_some())
    {
        let plan = Arc::new(plan.clone());
        shared.spawn(async move {
            loop {
                sleep_by_wall(CERTIFICATE_POLL_INTERVAL).await;
                let plan = Arc::clone(&plan);
                // A panic has been logged already.
                let _ = tokio::task::spawn_blocking(move || own_key::renew_untimely(&plan)).await;
            }
        });
    }
}

/// The command line's certificate, which `federation create` and `federation join` write beside
/// that of the servers.
#[derive(Clone)]
pub(super) struct CommandLine {
    server: Arc<Material>,
    plan: Arc<Plan>,
}

impl CommandLine {
    /// `None`: this node is no server, or has no certificate.
    pub(super) fn of(shared: &Shared) -> Option<Self> {
        let plan = &shared.plan;
        if !plan.server {
            return None;
        }
        let server = shared.materials.rpc.clone()?;
        Some(Self {
            server,
            plan: Arc::new(plan.clone()),
        })
    }

    /// Reads its files, which the node does not need, and which operators may add or remove at any
    /// time. `None`: they are missing or cannot be used.
    pub(super) async fn load(&self) -> Option<Arc<Material>> {
        let Self { server, plan } = self.clone();
        let load = move || {
            let files = own_key::command_line_files(&plan, &server.files())?;
            files.cert.as_ref().filter(|file| file.exists())?;
            Material::load(files, server.domain())
                .inspect_err(
                    |error| tracing::warn!(%error, "cannot read the command line's certificate, so it is not renewed"),
                )
                .ok()
        };
        tokio::task::spawn_blocking(load).await.ok().flatten()
    }
}

/// A certificate that this node keeps valid.
enum Certificate {
    InUse(Arc<Material>),
    CommandLine(CommandLine),
}

async fn renew_forever(certificate: Certificate, channel: Channel) {
    let mut failures = 0;
    let mut last_error = String::new();

    loop {
        let material = match &certificate {
            Certificate::InUse(material) => Some(Arc::clone(material)),
            Certificate::CommandLine(command_line) => command_line.load().await,
        };
        let Some(material) = material else {
            sleep_by_wall(CERTIFICATE_POLL_INTERVAL).await;
            continue;
        };

        let now = SystemTime::now();
        let end = material.not_after().min(material.authority_not_after());
        let valid = end.duration_since(now).unwrap_or_default();
        let file = material
            .files()
            .cert
            .unwrap_or_default()
            .display()
            .to_string();
        metrics::gauge!("causeway_certificate_seconds_left", "file" => file)
            .set(valid.as_secs_f64());

        let left = material.until_renewal(now);
        if !left.is_zero() {
            failures = 0;
            material.set_renewal_obstacle(None);
            sleep_by_wall(left.min(CERTIFICATE_POLL_INTERVAL)).await;
            continue;
        }

        let outcome = renew(&material, &channel, None).await;
        let obstacle = outcome
            .as_ref()
            .err()
            .filter(|error| !matches!(error, RenewError::NoKey(_)));
        material.set_renewal_obstacle(obstacle.map(|error| {
            // The text becomes a header, and may quote every datacenter.
            let printable = |c: &char| c.is_ascii() && !c.is_control();
            let reason = String::from_iter(error.to_string().chars().filter(printable).take(400));
            format!(
                "the renewal is tried every hour and at each start, and fails with \"{reason}\""
            )
        }));
        match outcome {
            Ok(()) => tracing::info!(%material, "renewed a certificate"),
            Err(reason) => {
                let reason = reason.to_string();
                if reason != last_error {
                    tracing::warn!(%material, why = reason, "cannot renew a certificate that is due; retrying");
                }
                last_error = reason;
            }
        }
        failures = u32::saturating_add(failures, 1);
        sleep_by_wall(backoff::delay(
            INITIAL_RETRY_DELAY,
            MAX_RETRY_DELAY,
            failures,
            rand::random(),
        ))
        .await;
    }
}

/// Reason of a failed renewal.
#[derive(Debug, thiserror::Error)]
pub(super) enum RenewError {
    /// No gateway has the authority's key, or none renews such a certificate: an operator must do
    /// it.
    #[error("{0}")]
    NoKey(String),
    /// No datacenter renewed the certificate, but one that is unreachable may have the key.
    #[error("{0}")]
    Unavailable(String),
    #[error("no certificate is configured")]
    NoCertificate,
    #[error("{0}: {1}")]
    File(PathBuf, std::io::Error),
    #[error("{0}: {1}")]
    Key(PathBuf, IssueError),
    #[error("the gateway's certificate is not for this node's key, or no trusted CA has issued it")]
    Unusable,
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// A renewal by the next authority.
#[derive(Clone, Copy)]
pub(super) struct Succession<'a> {
    /// See [`succession`].
    pub(super) voucher: &'a [u8],
    pub(super) keeps_key: bool,
}

/// The private key that is in force for a file.
fn private_key(path: &Path) -> Result<String, RenewError> {
    let text = in_force::read_pem(path).map_err(|e| RenewError::File(path.to_owned(), e))?;
    let key = in_force::secrets(&text).find(|block| block.ends_with("PRIVATE KEY-----"));
    Ok(key.unwrap_or_default().to_owned())
}

/// Whether two different certificates have the same key.
pub(super) fn share_a_key(one: &Material, other: &Material) -> bool {
    let key = |material: &Material| private_key(&material.files().key?).ok();
    one.certificate_der() != other.certificate_der()
        && one.files().cert != other.files().cert
        && key(one) == key(other)
}

/// Renews a certificate, and puts it into force.
pub(super) async fn renew(
    material: &Arc<Material>,
    channel: &Channel,
    next: Option<Succession<'_>>,
) -> Result<(), RenewError> {
    let Files {
        cert: Some(cert),
        key: Some(key),
        ..
    } = material.files()
    else {
        return Err(RenewError::NoCertificate);
    };
    let certificate = material.certificate_der();
    let old_key = private_key(&key)?;
    let request_for = |pem| KeyRequest::new(pem).map_err(|e| RenewError::Key(key.clone(), e));
    let same = request_for(Some(&old_key))?;
    let new = request_for(None)?;
    let mut request = RenewRequest {
        certificate: certificate.clone(),
        csr: same.csr.clone(),
        ..RenewRequest::default()
    };
    if let Some(next) = next {
        request.proof = succession::proof(next.voucher, &certificate);
        if !next.keeps_key {
            request.new_proof =
                succession::proof(next.voucher, &[&*certificate, &new.csr].concat());
            request.new_csr.clone_from(&new.csr);
        }
    }

    let renewed = request_renewal(channel, &request).await?;
    let renewed = succession::certificate(renewed.as_bytes())
        .filter(|renewed| material.accepts(renewed, SystemTime::now()))
        .ok_or(RenewError::Unusable)?;
    let mut pairs = vec![(succession::pem(&certificate), succession::pem(&renewed))];
    if new.is_certified_by(&renewed) {
        pairs.push((old_key, new.key_pem));
    } else if !same.is_certified_by(&renewed) {
        return Err(RenewError::Unusable);
    }
    let material = Arc::clone(material);
    tokio::task::spawn_blocking(move || {
        install(&[cert.clone(), key], &pairs).map_err(|e| RenewError::File(cert, e))?;
        Ok(material.reload().map(drop)?)
    })
    .await?
}

/// Sends the request to one datacenter after the other, starting with the own one.
async fn request_renewal(channel: &Channel, request: &RenewRequest) -> Result<String, RenewError> {
    let mut directory = DirectoryClient::new(channel.clone());
    let datacenters = timeout(
        REQUEST_TIMEOUT,
        directory.sites(Meta::default().request(DirectoryRequest::default())),
    )
    .await;

    // Without a list of datacenters, an unknown one may have the key.
    let mut is_key_missing = match &datacenters {
        Ok(Ok(_)) => true,
        Ok(Err(status)) => Reason::from_status(status) == Reason::NoPath,
        Err(_) => false,
    };
    let datacenters = datacenters
        .ok()
        .and_then(Result::ok)
        .map(|reply| reply.into_inner().gateways)
        .unwrap_or_default();
    let others = datacenters
        .into_iter()
        .filter(|status| !status.local)
        .filter_map(|status| Some(status.record?.datacenter));

    let mut refused = Vec::new();
    for datacenter in std::iter::once(None).chain(others.map(Some)) {
        let at = datacenter.clone().unwrap_or_else(|| "here".to_owned());
        let meta = Meta {
            datacenter,
            ..Meta::default()
        };
        match timeout(
            REQUEST_TIMEOUT,
            directory.renew(meta.request(request.clone())),
        )
        .await
        {
            Ok(Ok(reply)) => return Ok(reply.into_inner().certificate),
            Ok(Err(status)) => {
                is_key_missing &= Reason::from_status(&status) == Reason::NoPath;
                refused.push(format!("{at}: {}", status.message()));
            }
            Err(_) => {
                is_key_missing = false;
                refused.push(format!(
                    "{at}: no answer within {} s",
                    REQUEST_TIMEOUT.as_secs()
                ));
            }
        }
    }

    let refused = refused.join("; ");
    Err(if is_key_missing {
        RenewError::NoKey(refused)
    } else {
        RenewError::Unavailable(refused)
    })
}

/// Replaces secrets in the files of a certificate and its key, unless those have changed meanwhile.
fn install(paths: &[PathBuf; 2], pairs: &[(String, String)]) -> std::io::Result<()> {
    // Two processes that share the files must not leave one's certificate with the other's key. Where
    // the file cannot be locked at all, the comparison must do.
    let file = std::fs::File::open(&paths[1])?;
    if let Err(busy @ std::fs::TryLockError::WouldBlock) = file.try_lock() {
        return Err(busy.into());
    }
    let both = in_force::read_pem(&paths[0])? + &in_force::read_pem(&paths[1])?;
    if !pairs.iter().all(|(old, _)| in_force::contains(&both, old)) {
        return Ok(());
    }
    in_force::replace(paths, |ledger| {
        pairs.iter().for_each(|(old, new)| ledger.record(old, new))
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use causeway_proto::channel::Request;
    use causeway_proto::method::LIST_DATACENTERS;

    use super::*;

    #[tokio::test]
    async fn nobody_has_the_key_only_where_all_that_there_are_said_so() {
        for (list_error, is_known) in [(Reason::NoPath, true), (Reason::Unreachable, false)] {
            let channel = Channel::from_fn(move |request: Request| async move {
                let reason = if request.uri().path() == LIST_DATACENTERS {
                    list_error
                } else {
                    Reason::NoPath
                };
                Ok(reason.status("").into_http())
            });
            let error = request_renewal(&channel, &RenewRequest::default())
                .await
                .unwrap_err();
            assert_eq!(
                matches!(error, RenewError::NoKey(_)),
                is_known,
                "{list_error:?}"
            );
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn a_renewed_file_keeps_its_group() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let issued = causeway_certs::tls_command::issue_for_dev(dir, "consul", &["dc1"])
            .unwrap()
            .remove(0)
            .agent;
        let cert = issued.cert.clone().unwrap();
        let group = 12_345;
        std::os::unix::fs::chown(&cert, None, Some(group))
            .expect("only root can give a file to any group");
        let [old, renewed] =
            [&cert, &issued.ca[0]].map(|path| std::fs::read_to_string(path).unwrap());
        install(
            &[cert.clone(), issued.key.unwrap()],
            &[(old, renewed.clone())],
        )
        .unwrap();
        assert_eq!(std::fs::read_to_string(&cert).unwrap(), renewed);
        assert_eq!(std::fs::metadata(&cert).unwrap().gid(), group);
    }
}
