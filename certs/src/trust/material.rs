//! Certificate, key and trusted authorities of a process, reloaded when their files change.

mod loader;
mod parse;
pub(crate) mod pinned;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwap;
use causeway_proto::peer::{Identity, Role};
use causeway_util::clock::since_epoch;
pub use loader::{read_authorities, save_or_keep, system_bundles};
pub(crate) use parse::Current;
use rustls_pki_types::{CertificateDer, TrustAnchor, UnixTime};
use tokio::sync::{Notify, watch};

use super::agents::{AgentRoots, Holder};
use super::expiry::Validity;
use super::refused_callers::{self, RefusedCallers};
use super::revocation;
use super::tls_builders::TlsBuilders;
pub use crate::error::LoadError;
use crate::issue::renewal;
use crate::issue_time;
use crate::verify::{DatacenterMismatch, datacenters_of, verify_datacenter};

/// Maximum wait for the first certificate of an agent whose servers issue it. Connections made
/// earlier would be closed without a reason. Servers that do not require certificates may issue
/// none, hence the limit.
const FIRST_CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(10);

/// Paths of certificate, key and authorities.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Files {
    /// PEM files, or directories of them, with trusted authorities and their revocation lists.
    /// Empty: no peer is trusted, as for listeners that request no client certificates.
    pub ca: Vec<PathBuf>,
    /// PEM file with our certificate and intermediates; `None`: no certificate.
    pub cert: Option<PathBuf>,
    /// PEM file with the private key.
    pub key: Option<PathBuf>,
}

/// Validated files that are not in use yet: see [`Material::stage`].
pub struct StagedMaterial {
    files: Files,
    domain: String,
    current: Current,
}

/// Our certificate and the authorities that we trust. Cheap to read; [`Material::reload`] replaces
/// the contents atomically, for later connections.
pub struct Material {
    files: ArcSwap<Files>,
    domain: String,
    current: ArcSwap<Current>,
    changes: watch::Sender<u64>,
    builders: TlsBuilders,
    /// Whether a trusted authority must have issued our certificate.
    own_is_trusted: bool,
    /// End of the wait for a first certificate.
    awaits_until: OnceLock<Instant>,
    agents: watch::Sender<Option<Arc<AgentRoots>>>,
    unknown_client: Notify,
    datacenter: OnceLock<String>,
    /// Time of readmission in Unix seconds, by datacenter.
    readmitted: ArcSwap<BTreeMap<String, u64>>,
    refused_callers: RefusedCallers,
    /// See [`Material::set_renewal_obstacle`].
    renewal_obstacle: parking_lot::Mutex<Option<String>>,
}

impl Material {
    /// Accepts agents certified by this authority wherever any certificate of ours is accepted.
    ///
    /// It replaces the earlier one, and ends the connections of the machines that it locks out.
    pub fn trust_agents(&self, roots: Arc<AgentRoots>) {
        self.agents.send_replace(Some(roots));
    }

    /// The authority of [`Material::trust_agents`], and its changes.
    pub fn trusted_agents(&self) -> watch::Receiver<Option<Arc<AgentRoots>>> {
        self.agents.subscribe()
    }

    /// Completes when a client has shown a certificate that only the authority for agents can verify.
    pub async fn unknown_client(&self) {
        self.unknown_client.notified().await;
    }

    /// Sets the datacenter of the listeners: those of RPC and HTTPS refuse certificates of other
    /// datacenters.
    pub fn set_datacenter(&self, datacenter: &str) {
        // Set only once, at startup.
        let _ = self.datacenter.set(datacenter.to_owned());
    }

    /// Sets the times (Unix seconds) at which removed datacenters were readmitted: their earlier
    /// certificates are refused.
    pub fn set_readmitted(&self, readmitted: BTreeMap<String, u64>) {
        if **self.readmitted.load() != readmitted {
            self.readmitted.store(Arc::new(readmitted));
            self.changes.send_modify(|count| *count += 1);
        }
    }

    /// Time at which a datacenter was readmitted, in Unix seconds.
    pub fn readmitted(&self, datacenter: &str) -> Option<u64> {
        self.readmitted.load().get(datacenter).copied()
    }

    /// Refuses a certificate that was issued before its datacenter was readmitted.
    pub(crate) fn verify_issue_time(&self, leaf: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        issue_time::verify(leaf, &self.domain, &self.readmitted.load())
    }

    /// Records whether a dialling gateway was accepted; `reason`: reason of a refusal.
    pub(crate) fn record_caller(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        reason: Option<&rustls::Error>,
    ) {
        let is_ours = |at| match self.current.load().verify_client(leaf, intermediates, at) {
            Ok(()) => true,
            Err(error) => error == rustls::CertificateError::Revoked.into(),
        };
        match reason {
            None if self.refused_callers.is_empty() => {}
            None => {
                datacenters_of(leaf, &self.domain)
                    .iter()
                    .for_each(|named| self.refused_callers.accepted(named));
            }
            Some(reason) => {
                if refused_callers::would_be_ours(reason, now).is_some_and(is_ours) {
                    let since_1970 = Duration::from_secs(now.as_secs());
                    for named in datacenters_of(leaf, &self.domain) {
                        self.refused_callers.refused(named, since_1970, reason);
                    }
                }
            }
        }
    }

    /// Reason why a gateway of this datacenter was recently refused, with a certificate of our
    /// authority; `None`: no refusal, or one was accepted since.
    pub fn refused_caller(&self, datacenter: &str, now: SystemTime) -> Option<rustls::Error> {
        self.refused_callers
            .reason(datacenter, now.duration_since(SystemTime::UNIX_EPOCH).ok()?)
    }

    pub(crate) fn datacenter(&self) -> Option<&str> {
        self.datacenter.get().map(String::as_str)
    }

    /// Reason why listeners in this datacenter would refuse our certificate; `None`: they accept
    /// it, or there is none.
    pub fn refused_in(&self, datacenter: &str) -> Option<DatacenterMismatch> {
        let current = self.current.load();
        let leaf = current.key.as_ref()?.cert.first()?;
        verify_datacenter(leaf, &self.domain, datacenter).err()
    }

    /// The authority for agents, for a client whose certificate no other authority has issued.
    pub(crate) fn agents(&self) -> Option<Arc<AgentRoots>> {
        self.unknown_client.notify_one();
        self.agents.borrow().clone()
    }

    /// Puts staged files into use; `true`: they differ from the current ones.
    pub fn commit(&self, staged: StagedMaterial) -> bool {
        self.files.store(Arc::new(staged.files));
        self.replace_current(staged.current)
    }

    fn replace_current(&self, new: Current) -> bool {
        if new.digest == self.current.load().digest {
            return false;
        }
        self.current.store(Arc::new(new));
        self.changes.send_modify(|count| *count += 1);
        true
    }

    /// Number of changes so far; subscribers are notified of each.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Completes when a certificate of this chain is revoked or its machine is locked out, now or
    /// later. For open connections, since handshakes check only the lists of that moment.
    pub fn wait_until_revoked(
        self: &Arc<Self>,
        chain: &[CertificateDer<'_>],
    ) -> impl Future<Output = ()> + Send + use<> {
        let this = self.clone();
        let ids = revocation::certificate_ids(chain);
        let mut changes = this.changes();
        let locked_out = self.wait_until_locked_out(chain);
        let listed = async move {
            while !this.current.load().revoked.any(&ids) {
                if ids.is_empty() || changes.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        async move {
            tokio::select! {
                () = listed => {}
                () = locked_out => {}
            }
        }
    }

    fn wait_until_locked_out(
        &self,
        chain: &[CertificateDer<'_>],
    ) -> impl Future<Output = ()> + Send + use<> {
        // As in a handshake, a lock-out concerns only the certificates that the servers have issued.
        let holder = chain.split_first().and_then(|(leaf, intermediates)| {
            let holder = Holder::of(leaf)?;
            let issued = UnixTime::since_unix_epoch(Duration::from_secs(holder.issued));
            let verified = self.current().verify_client(leaf, intermediates, issued);
            verified.is_err().then_some(holder)
        });
        let mut agents = self.trusted_agents();
        async move {
            if let Some(holder) = holder {
                let covers = |roots: &Option<Arc<AgentRoots>>| {
                    roots.as_ref().is_some_and(|roots| roots.locks_out(&holder))
                };
                if agents.wait_for(covers).await.is_ok() {
                    return;
                }
            }
            std::future::pending().await
        }
    }

    /// Our certificate, DER; empty: none.
    pub fn certificate_der(&self) -> Vec<u8> {
        let current = self.current.load();
        current
            .key
            .as_ref()
            .and_then(|key| key.cert.first())
            .map_or_else(Vec::new, |cert| cert.to_vec())
    }

    /// Our certificate and its intermediates; empty: none.
    pub fn chain(&self) -> Vec<CertificateDer<'static>> {
        self.current
            .load()
            .key
            .as_ref()
            .map_or_else(Vec::new, |key| key.cert.clone())
    }

    /// Names of our certificate of the form `role.datacenter.domain`.
    pub fn identities(&self) -> Vec<Identity> {
        self.current.load().identities.clone()
    }

    /// Start of our certificate's validity; without one, that of the latest authority.
    pub fn not_before(&self) -> SystemTime {
        self.current.load().not_before
    }

    /// Expiry of our certificate and its intermediates; without one, that of the last authority.
    pub fn not_after(&self) -> SystemTime {
        self.current.load().not_after
    }

    /// Expiry of our certificate's authority; without one, that of the last trusted one.
    pub fn authority_not_after(&self) -> SystemTime {
        self.current.load().authorities_end
    }

    /// Notice that our certificate expires soon, and the remedy; `None`: nothing to do. From 60
    /// days before, or a quarter of a shorter lifetime.
    pub fn expiry_notice(&self, now: SystemTime) -> Option<String> {
        self.validity()?
            .explain(now, self.renewal_obstacle.lock().as_deref())
    }

    /// Sets the reason for which renewals fail although a gateway may have the CA key.
    pub fn set_renewal_obstacle(&self, reason: Option<String>) {
        *self.renewal_obstacle.lock() = reason;
    }

    /// The time until our certificate is due for renewal. One from the future is due at once.
    pub fn until_renewal(&self, now: SystemTime) -> Duration {
        let due = super::agents::renewal_time(self.not_before(), self.not_after());
        if self.not_before() > now + crate::verify::CLOCK_SKEW_TOLERANCE {
            return Duration::ZERO;
        }
        due.duration_since(now).unwrap_or_default()
    }

    /// `None`: our certificate comes from the servers, and the agent renews it.
    fn validity(&self) -> Option<Validity> {
        let current = self.current.load();
        let from = current.not_before;
        let to = current.not_after;
        let authority = current.authorities_end;
        self.own_is_trusted.then_some(Validity {
            from,
            to,
            authority,
        })
    }

    /// The command that creates a certificate like ours; `None`: there is none, or it has no role
    /// in the federation.
    pub fn create_command(&self) -> Option<String> {
        renewal::command(
            self.current.load().key.as_ref()?.cert.first()?,
            &self.domain,
        )
    }

    /// Whether we have a certificate.
    pub fn has_certificate(&self) -> bool {
        self.current.load().key.is_some()
    }

    /// End of the wait for [`Material::first_certificate`]. Counted once from the first connection,
    /// so that later ones do not wait again if the servers issue no certificates.
    pub fn first_certificate_deadline(&self, now: Instant) -> Instant {
        *self
            .awaits_until
            .get_or_init(|| now + FIRST_CERTIFICATE_TIMEOUT)
    }

    /// Completes when the servers have issued our first certificate; at once if they do not issue
    /// it.
    pub async fn first_certificate(&self) {
        let mut changes = self.changes();
        while !self.own_is_trusted && !self.has_certificate() {
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Whether any authority is trusted.
    pub fn has_authorities(&self) -> bool {
        !self.current.load().roots.is_empty()
    }

    /// Whether handshakes accept this client certificate: issued by a trusted authority, valid, not
    /// revoked, and not older than a readmission of its datacenter.
    pub fn accepts(&self, certificate: &CertificateDer<'_>, now: SystemTime) -> bool {
        let now = UnixTime::since_unix_epoch(since_epoch(now));
        self.current
            .load()
            .verify_client(certificate, &[], now)
            .is_ok()
            && self.verify_issue_time(certificate).is_ok()
    }

    pub fn trusts(&self, authority: &CertificateDer<'_>) -> bool {
        let Ok(anchor) = webpki::anchor_from_trusted_cert(authority) else {
            return false;
        };
        let same = |root: &TrustAnchor<'_>| {
            (&root.subject, &root.subject_public_key_info)
                == (&anchor.subject, &anchor.subject_public_key_info)
        };
        self.current.load().roots.roots.iter().any(same)
    }

    /// Whether our certificate or an intermediate names this authority as its issuer.
    pub fn is_issued_by(&self, authority: &CertificateDer<'_>) -> bool {
        self.chain()
            .iter()
            .any(|own| own != authority && crate::verify::names_issuer(own, authority))
    }

    /// The certificates of the trusted authorities.
    pub fn authorities(&self) -> Vec<CertificateDer<'static>> {
        self.current.load().authorities.clone()
    }

    /// Those certificates and the revocation lists as PEM, without a key that their files may hold.
    pub fn authorities_pem(&self) -> String {
        self.current.load().authorities_pem.clone()
    }

    /// The files in use.
    pub fn files(&self) -> Files {
        Files::clone(&self.files.load())
    }

    /// Domain of the federation.
    pub fn domain(&self) -> &str {
        &self.domain
    }

    /// Checks that our certificate has this role in this datacenter, so that a wrong file is
    /// reported at startup and not as refused handshakes.
    pub fn require(&self, role: Role, datacenter: &str) -> Result<(), LoadError> {
        let required = Identity {
            role,
            datacenter: datacenter.to_owned(),
            domain: self.domain.clone(),
        };
        require(
            &required,
            &self.current.load().identities,
            &self.files.load(),
        )
    }

    pub(crate) fn builders(&self) -> &TlsBuilders {
        &self.builders
    }

    pub(crate) fn current(&self) -> arc_swap::Guard<Arc<Current>> {
        self.current.load()
    }
}

impl StagedMaterial {
    /// As [`Material::require`], for staged files.
    pub fn require(&self, role: Role, datacenter: &str) -> Result<(), LoadError> {
        let required = Identity {
            role,
            datacenter: datacenter.to_owned(),
            domain: self.domain.clone(),
        };
        require(&required, &self.current.identities, &self.files)
    }
}

fn require(required: &Identity, has: &[Identity], files: &Files) -> Result<(), LoadError> {
    let datacenter = &required.datacenter;
    if has.contains(required) {
        return Ok(());
    }

    let kind = match required.role {
        Role::Server => "-server",
        Role::Gateway => "-gateway",
        Role::Agent => "-client",
    };
    let Some(cert) = &files.cert else {
        return Err(LoadError(format!(
            "no certificate is configured, and one for {} is needed",
            required.dns_name()
        )));
    };

    let has: Vec<_> = has.iter().map(Identity::dns_name).collect();
    Err(LoadError(format!(
        "{}: speaks for [{}], and {} is needed: issue one with `causeway tls cert create {kind} \
         -dc {datacenter}`",
        cert.display(),
        has.join(", "),
        required.dns_name(),
    )))
}

impl std::fmt::Display for Material {
    /// Names the certificate by its file, for logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.files.load().cert {
            Some(cert) => write!(f, "{}", cert.display()),
            None => f.write_str("CAs without a certificate"),
        }
    }
}

impl std::fmt::Debug for Material {
    /// Shows files and identities, never keys.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names: Vec<_> = self
            .current
            .load()
            .identities
            .iter()
            .map(Identity::dns_name)
            .collect();
        f.debug_struct("Material")
            .field("files", &self.files.load())
            .field("identities", &names)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The wait for a first certificate happens once, not for each server.
    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn a_first_certificate_is_waited_for_once() {
        let none = Files {
            ca: Vec::new(),
            cert: None,
            key: None,
        };
        let material = Material::for_agent(none, "consul").unwrap();
        let now = Instant::now();
        let until = material.first_certificate_deadline(now);
        assert_eq!(until, now + FIRST_CERTIFICATE_TIMEOUT);
        assert_eq!(
            material.first_certificate_deadline(now + FIRST_CERTIFICATE_TIMEOUT),
            until
        );
    }
}
