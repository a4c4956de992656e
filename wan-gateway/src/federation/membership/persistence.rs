//! Persists removed datacenters, and shares them with the other gateways of ours.
#![allow(
    clippy::disallowed_methods,
    reason = "keeps notices on disk and with the datacenter's servers"
)]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwap;
use causeway_certs::authority::{Authority, CurrentAuthority};
use causeway_certs::signed_statement::{self, Signature};
use causeway_proto::previous_release;
use causeway_util::clock::unix_ms;
use causeway_util::files;
use parking_lot::Mutex;
use prost::Message;
use rand::RngExt;
use rustls_pki_types::CertificateDer;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    BOUND_PURPOSE, Membership, Notice, PURPOSE, Readmission, RemoveError, body, bound_body,
};
use crate::federation::shared_state::{ROOT, SharedState, StoreError, StoredEntry};
use crate::transport::pki::Pki;

/// Forged notices in one frame after which the rest is not read.
const MAX_FORGED_NOTICES: usize = 16;
/// Longest wait of a blocking query.
const QUERY_WAIT: Duration = Duration::from_secs(60);
/// Average delay after a failed query.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The removed datacenters known to this gateway.
pub(crate) struct RemovedDatacenters {
    /// Our own datacenter, for whose certificates no bound applies here.
    own: String,
    pki: Arc<dyn Pki>,
    authority: Option<CurrentAuthority>,
    dir: Option<PathBuf>,
    /// Locked only briefly.
    all: Mutex<Membership>,
    /// Locked on threads that may block.
    disk: Mutex<()>,
    removed: Arc<ArcSwap<BTreeSet<String>>>,
    changes: watch::Sender<u64>,
}

impl std::fmt::Debug for RemovedDatacenters {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RemovedDatacenters")
    }
}

/// Path of the file.
pub(crate) fn file(dir: &Path) -> PathBuf {
    dir.join("federation").join("removed")
}

/// Loads the file. If it is unreadable the gateway does not start, since removed datacenters must
/// not return by accident.
pub(crate) fn load(dir: &Path) -> std::io::Result<Membership> {
    match std::fs::read(file(dir)) {
        Ok(bytes) => Membership::decode(bytes.as_slice()).map_err(std::io::Error::other),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Membership::default()),
        Err(error) => Err(error),
    }
}

/// Result of received notices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NoticeOutcome {
    /// Whether any notice was new.
    pub(crate) changed: bool,
    /// Notices that no trusted authority signed.
    pub(crate) forged: usize,
}

impl RemovedDatacenters {
    pub(crate) fn new(
        own: &str,
        all: Membership,
        dir: Option<PathBuf>,
        pki: Arc<dyn Pki>,
        authority: Option<CurrentAuthority>,
    ) -> Self {
        let removed = Arc::new(ArcSwap::from_pointee(all.removed()));
        let own = own.to_owned();
        let changes = watch::Sender::new(0);
        let disk = Mutex::new(());
        let new = Self {
            own,
            pki,
            authority,
            dir,
            all: Mutex::new(all.clone()),
            disk,
            removed,
            changes,
        };
        new.set_readmission_bounds(&all);
        new
    }

    /// Makes TLS refuse certificates from before a readmission.
    fn set_readmission_bounds(&self, all: &Membership) {
        let mut bounds = all.bounds();
        bounds.remove(&self.own);
        self.pki.set_readmitted(bounds);
    }

    /// Datacenters that are refused.
    pub(crate) fn removed(&self) -> Arc<ArcSwap<BTreeSet<String>>> {
        Arc::clone(&self.removed)
    }

    /// Whether an operator ever removed or readmitted a datacenter.
    pub(crate) fn remembers(&self, datacenter: &str) -> bool {
        self.all.lock().remembers(datacenter)
    }

    /// Whether this gateway has the key that makes its decisions count everywhere.
    pub(crate) fn can_sign(&self) -> bool {
        self.authority.is_some()
    }

    /// Notifies of changes.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// All signed notices.
    pub(crate) fn notices(&self) -> Vec<Notice> {
        self.all.lock().notices.clone()
    }

    fn publish(&self, all: &Membership) {
        // Set first: otherwise old certificates would be accepted for a moment.
        self.set_readmission_bounds(all);
        self.removed.store(Arc::new(all.removed()));
        self.changes.send_modify(|count| *count += 1);
    }

    /// Applies received notices. Call [`RemovedDatacenters::save`] if any was new.
    pub(crate) fn apply_notices(&self, notices: &[Notice]) -> NoticeOutcome {
        let mut all = self.all.lock();
        let mut changed = false;
        let mut forged = 0;
        for notice in notices {
            if forged >= MAX_FORGED_NOTICES {
                break;
            }

            let is_verified = |n: &Notice| {
                let good = self.is_signed(n);
                forged += usize::from(!good);
                good
            };
            let content = |n: &Notice| (n.removed, n.issued_after, n.issued_after_before);
            let known = all.notice(&notice.datacenter).map(content);
            if all.apply_notice(notice, is_verified) {
                changed = true;
                if known == Some(content(notice)) {
                    // Only the signature is new.
                    continue;
                }
                tracing::warn!(
                    datacenter = notice.datacenter,
                    removed = notice.removed,
                    "a holder of the CA key changed the federation's datacenters"
                );
            }
        }

        if forged > 0 {
            metrics::counter!("causeway_gateway_notices_refused_total")
                .increment(u64::try_from(forged).unwrap_or(0));
        }
        if changed {
            self.publish(&all);
        }
        NoticeOutcome { changed, forged }
    }

    /// Whether a trusted authority signed all parts of a notice.
    fn is_signed(&self, notice: &Notice) -> bool {
        is_signed(notice, |purpose, body, signature| {
            self.pki.is_signed_by_authority(purpose, body, signature)
        })
    }

    /// Renews signatures of a previous authority, which may soon be distrusted: datacenters that
    /// join later would consider them forged. Without the authority's key nothing happens. Blocks.
    pub(crate) fn renew_signatures(&self) {
        let Some(authority) = self
            .authority
            .as_ref()
            .map(|authority| authority.load_full())
        else {
            return;
        };
        let mut signed = Vec::new();
        for notice in self
            .notices()
            .into_iter()
            .filter(|notice| !is_signed_by(&authority, notice))
        {
            let datacenter = notice.datacenter.clone();
            // Use the next version, not the time: an operator's decision that has not arrived here
            // yet must take precedence.
            let next = Notice {
                version: notice.version.saturating_add(1),
                ..notice
            };
            match sign(&authority, next) {
                Ok(next) if self.is_signed(&next) => signed.push(next),
                Ok(_) => {
                    tracing::warn!(
                        "cannot renew the signatures of removed datacenters: this gateway does \
                         not trust the CA of its own key (gateway.ca_key_file); add its \
                         certificate to ca_file and run `causeway reload`"
                    );
                    return;
                }
                Err(error) => {
                    tracing::warn!(datacenter, %error, "cannot renew the signature of a removed datacenter");
                    return;
                }
            }
        }

        let mut all = self.all.lock();
        let renewed = signed
            .iter()
            .filter(|notice| all.apply_notice(notice, |_| true))
            .count();
        if renewed == 0 {
            return;
        }
        self.publish(&all);
        drop(all);
        tracing::info!(renewed, "signed the removed datacenters with the new CA");
        self.save_or_log();
    }

    /// Saves the notices. Blocks.
    pub(crate) fn save(&self) -> std::io::Result<()> {
        let _disk_guard = self.disk.lock();
        let all = self.all.lock().clone();
        self.write(&all)
    }

    fn write(&self, all: &Membership) -> std::io::Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        files::replace(&file(dir), all.encode_to_vec(), files::PRIVATE)
    }

    /// [`RemovedDatacenters::save`] for received notices: a failure is logged, and the notices stay
    /// in effect.
    pub(crate) fn save_or_log(&self) {
        if let Err(error) = self.save() {
            tracing::error!(%error, "cannot save the removed datacenters; after a restart other gateways send them again");
        }
    }

    /// Applies an operator's decision after saving it. `true`: signed, for all datacenters;
    /// `false`: for this gateway only. `readmission`: `None` removes the datacenter. A member may
    /// get its old certificates back. Blocks.
    pub(crate) fn set(
        &self,
        datacenter: &str,
        readmission: Option<Readmission>,
        known: bool,
    ) -> Result<bool, RemoveError> {
        let _disk_guard = self.disk.lock();
        let mut next = self.all.lock().clone();
        let remove = readmission.is_none();
        let now = unix_ms(SystemTime::now());

        let was_removed = next.removed().contains(datacenter);
        if !was_removed && !known && !next.remembers(datacenter) {
            return Err(RemoveError::Unknown(datacenter.to_owned()));
        }
        // A repeated command must not invalidate the new certificates that the first one required.
        let is_misdated = [next.bound(datacenter), next.local_bound(datacenter)]
            .iter()
            .any(|bound| bound.is_in_future(now / 1000));
        if !was_removed && !is_misdated && readmission == Some(Readmission::NewCertificates) {
            return Err(RemoveError::Member(datacenter.to_owned()));
        }

        let takes_back = !was_removed && !remove;
        let local = next.set_local(datacenter, remove && self.authority.is_none());
        if takes_back || self.authority.is_none() {
            let bound = next
                .local_bound(datacenter)
                .after(readmission, was_removed, now / 1000);
            next.set_local_bound(datacenter, bound);
        }

        let bound = next
            .bound(datacenter)
            .after(readmission, was_removed, now / 1000);
        let mut signed = false;
        match &self.authority {
            Some(authority)
                if next.removed().contains(datacenter) != remove
                    || local
                    || next.bound(datacenter) != bound =>
            {
                let version = now.max(next.version(datacenter) + 1);
                let notice = Notice {
                    datacenter: datacenter.to_owned(),
                    removed: remove,
                    version,
                    issued_after: bound.issued_after,
                    issued_after_before: bound.before,
                    ..Notice::default()
                };
                let notice = sign(&authority.load(), notice)
                    .map_err(|e| RemoveError::Disk(e.to_string()))?;
                signed = next.apply_notice(&notice, |_| true);
            }
            Some(_) => signed = true,
            None => {}
        }

        if next.removed().contains(datacenter) != remove
            || takes_back && next.bound(datacenter) != bound
        {
            return Err(RemoveError::Signed(datacenter.to_owned()));
        }

        self.write(&next).map_err(|e| {
            RemoveError::Disk(format!(
                "the list of removed datacenters cannot be written: {e}"
            ))
        })?;
        tracing::warn!(
            datacenter,
            remove,
            signed,
            "an operator changed the federation's datacenters"
        );
        let mut all = self.all.lock();
        *all = next;
        self.publish(&all);
        Ok(signed)
    }
}

/// Whether all signatures of a notice are valid; `verify` checks one, given its purpose and signed
/// bytes.
fn is_signed(notice: &Notice, verify: impl Fn(&str, &[u8], &Signature) -> bool) -> bool {
    let scheme = u16::try_from(notice.scheme).unwrap_or(0);
    let signature = |bytes: &[u8]| Signature {
        scheme,
        bytes: bytes.to_vec(),
    };
    if !verify(PURPOSE, &body(notice), &signature(&notice.signature)) {
        return false;
    }
    if previous_release::may_be_signed_in_part(notice) {
        return true;
    }
    let whole = signature(&notice.bound_signature);
    verify(BOUND_PURPOSE, &bound_body(notice), &whole)
}

/// Whether this authority signed all parts of a notice.
fn is_signed_by(authority: &Authority, notice: &Notice) -> bool {
    let certificate = CertificateDer::from(authority.der());
    is_signed(notice, |purpose, body, signature| {
        signed_statement::signed_by_certificate(&certificate, purpose, body, signature)
    })
}

/// Signs all parts of a notice.
fn sign(
    authority: &Authority,
    mut notice: Notice,
) -> Result<Notice, causeway_certs::authority::IssueError> {
    let signature = signed_statement::sign(authority, PURPOSE, &body(&notice))?;
    notice.scheme = u32::from(signature.scheme);
    notice.signature = signature.bytes;
    notice.bound_signature =
        signed_statement::sign(authority, BOUND_PURPOSE, &bound_body(&notice))?.bytes;
    Ok(notice)
}

fn key_of(datacenter: &str) -> String {
    format!("{ROOT}sites/{datacenter}")
}

/// Exchanges notices with the other gateways of this datacenter, through its servers, until
/// stopped.
pub(crate) async fn share(
    removals: Arc<RemovedDatacenters>,
    shared_state: SharedState,
    stop: CancellationToken,
) {
    let mut changes = removals.changes();
    let mut after = 0;
    let mut written = 0;
    loop {
        changes.mark_unchanged();
        let round = async {
            let (entries, index) = shared_state.list(&key_of(""), after, QUERY_WAIT).await?;
            exchange(&removals, &shared_state, entries)
                .await
                .map(|wrote| (wrote, index))
        };
        let result = tokio::select! {
            () = stop.cancelled() => return,
            // Our notices have changed: write them at once.
            changed = changes.changed() => {
                if changed.is_err() {
                    return;
                }
                after = 0;
                continue;
            }
            result = round => result,
        };

        match result {
            Ok((wrote, index)) => {
                after = index;
                // One write is normal. Repeated ones mean that another gateway here keeps writing
                // something else.
                written = if wrote { written + 1 } else { 0 };
                if written < 3 {
                    continue;
                }
            }
            Err(error) => {
                tracing::debug!(
                    error = error.to_string(),
                    "cannot ask the servers for the removed datacenters"
                );
                after = 0;
            }
        }

        let delay = RETRY_DELAY.mul_f64(rand::rng().random_range(0.5..1.5));
        if stop
            .run_until_cancelled(tokio::time::sleep(delay))
            .await
            .is_none()
        {
            return;
        }
    }
}

/// Applies stored notices, and writes newer ones of ours; returns whether anything was written.
async fn exchange(
    removals: &Arc<RemovedDatacenters>,
    shared_state: &SharedState,
    entries: Vec<StoredEntry>,
) -> Result<bool, StoreError> {
    let mut wrote = false;
    let stored: Vec<(Notice, StoredEntry)> = entries
        .into_iter()
        .filter_map(|k| Some((Notice::decode(k.value.as_slice()).ok()?, k)))
        .collect();
    let has_right_key = |(n, k): &&(Notice, StoredEntry)| key_of(&n.datacenter) == k.key;
    let notices: Vec<Notice> = stored
        .iter()
        .filter(has_right_key)
        .map(|(n, _)| n.clone())
        .collect();
    if removals.apply_notices(&notices).changed {
        let saved = Arc::clone(removals);
        // A panic has been logged already.
        let _ = tokio::task::spawn_blocking(move || saved.save_or_log()).await;
    }

    for ours in removals.notices() {
        let key = key_of(&ours.datacenter);
        let existing = stored.iter().find(|(_, k)| k.key == key);
        // Of two notices with the same version, either will do.
        if existing
            .is_some_and(|(n, _)| (n.version, n.issued_after) == (ours.version, ours.issued_after))
        {
            continue;
        }
        // If another gateway was faster, the next round shows its notice.
        wrote |= shared_state
            .put(
                &key,
                ours.encode_to_vec(),
                existing.map_or(0, |(_, k)| k.index),
            )
            .await?;
    }
    Ok(wrote)
}

#[cfg(test)]
mod tests {
    use causeway_certs::material::{Files, Material};

    use super::*;

    #[test]
    fn every_notice_is_signed_whole_and_those_of_the_previous_release_still_count() {
        let authority = Authority::create(30, &[], SystemTime::now()).unwrap();
        let replaced = Authority::create(30, &[], SystemTime::now()).unwrap();
        for issued_after in [0, 100] {
            let readmission = Notice {
                datacenter: "b".to_owned(),
                version: 2,
                issued_after,
                ..Notice::default()
            };
            let signed = sign(&authority, readmission).unwrap();
            assert!(!signed.bound_signature.is_empty() && is_signed_by(&authority, &signed));

            let with_another_time = Notice {
                issued_after: 50,
                ..signed.clone()
            };
            assert!(!is_signed_by(&authority, &with_another_time));

            // Release 0.7.0 makes no second signature, and keeps that of a replaced authority.
            let outdated = sign(&replaced, signed.clone()).unwrap().bound_signature;
            for bound_signature in [Vec::new(), outdated] {
                let in_part = Notice {
                    bound_signature,
                    ..signed.clone()
                };
                assert_eq!(is_signed_by(&authority, &in_part), issued_after == 0);
            }
        }
    }

    #[test]
    fn removals_are_signed_anew_after_the_authority_was_replaced() {
        let [old, new] =
            [(); 2].map(|()| Arc::new(Authority::create(30, &[], SystemTime::now()).unwrap()));
        let trusting = |authorities: &[&Authority]| {
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join("ca.pem");
            std::fs::write(
                &file,
                authorities
                    .iter()
                    .map(|authority| authority.cert_pem())
                    .collect::<String>(),
            )
            .unwrap();
            Material::load(
                Files {
                    ca: vec![file],
                    cert: None,
                    key: None,
                },
                "consul",
            )
            .unwrap()
        };
        let gateway = |material, authority| {
            let pki = Arc::new(crate::transport::tls::Tls::new(material, "consul", None));
            RemovedDatacenters::new("a", Membership::default(), None, pki, authority)
        };
        let current: CurrentAuthority = Arc::new(ArcSwap::new(Arc::clone(&old)));
        let signs = gateway(trusting(&[&old, &new]), Some(Arc::clone(&current)));
        assert!(signs.set("b", None, true).unwrap() && signs.set("c", None, true).unwrap());
        assert!(
            signs
                .set("c", Some(Readmission::NewCertificates), true)
                .unwrap()
        );
        let before = signs.notices();
        signs.renew_signatures();
        assert_eq!(signs.notices(), before, "they are of this CA");
        let newcomer = gateway(trusting(&[&new]), None);
        assert_eq!(
            newcomer.apply_notices(&before),
            NoticeOutcome {
                changed: false,
                forged: 2
            }
        );

        current.store(Arc::clone(&new));
        signs.renew_signatures();
        assert_eq!(
            newcomer.apply_notices(&signs.notices()),
            NoticeOutcome {
                changed: true,
                forged: 0
            }
        );
        assert_eq!(
            **newcomer.removed().load(),
            BTreeSet::from(["b".to_owned()])
        );
        let bounds = |gateway: &RemovedDatacenters| gateway.all.lock().bounds();
        assert!(bounds(&newcomer).contains_key("c") && bounds(&newcomer) == bounds(&signs));
        // A gateway that knows the old signatures replaces them, and forwards the new ones.
        let neighbour = gateway(trusting(&[&old, &new]), None);
        assert!(
            neighbour.apply_notices(&before).changed
                && neighbour.apply_notices(&signs.notices()).changed
        );
        assert_eq!(neighbour.notices(), signs.notices());
    }
}
