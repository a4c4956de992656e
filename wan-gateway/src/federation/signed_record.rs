//! Signed gateway records: the signature by the key of the gateway's certificate proves the author,
//! whoever forwards the record.
//!
//! A record has an expiry time, and its gateway renews it: the record of a gateway that is gone
//! expires everywhere at the same time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use causeway_certs::signed_statement::Signature;
use causeway_proto::federation::v1::{CertificateChain, GatewayRecord, SignedRecord};
use prost::Message;
use rustls_pki_types::{CertificateDer, UnixTime};

use crate::transport::pki::Pki;

/// Purpose that is signed with each record.
const PURPOSE: &str = "gateway record";
/// Validity of a record after its last renewal; a datacenter may be cut off over a weekend.
pub(crate) const RECORD_LIFETIME: Duration = Duration::from_secs(72 * 3600);
/// Tolerated clock skew, as for certificates.
pub(crate) const CLOCK_SKEW_TOLERANCE: Duration = Duration::from_secs(3600);
/// Certificates remembered: an old and a renewed one for each record of a full directory.
const MAX_CERTIFICATES: usize = 8192;
/// Certificates remembered for one datacenter, the latest ones. A gateway has two for a while after
/// a renewal.
const MAX_CERTIFICATES_PER_DATACENTER: usize = 128;
/// Cached signatures: of our record, and of our datacenter's name with its identity.
const MAX_CACHED_SIGNATURES: usize = 2;
/// Invalid certificates in one frame after which the rest is not read.
const MAX_INVALID_CHAINS: usize = 16;

/// SHA-256 of a certificate.
pub(crate) type Fingerprint = Vec<u8>;

pub(crate) fn fingerprint(certificate: &[u8]) -> Fingerprint {
    ring::digest::digest(&ring::digest::SHA256, certificate)
        .as_ref()
        .to_vec()
}

/// Whether a record has expired.
pub(crate) fn expired(until: u64, now: UnixTime) -> bool {
    until > 0 && now.as_secs() > until.saturating_add(CLOCK_SKEW_TOLERANCE.as_secs())
}

/// Whether a record is valid now, and its validity not too long.
pub(crate) fn is_timely(record: &GatewayRecord, now: UnixTime) -> bool {
    let longest = now
        .as_secs()
        .saturating_add((RECORD_LIFETIME + CLOCK_SKEW_TOLERANCE).as_secs());
    record.until > 0 && record.until <= longest && !expired(record.until, now)
}

/// Whether our clock may decide that records have expired: a linked gateway must agree with it.
/// `skews`: their clocks minus ours, in milliseconds. With a clock that is days ahead, all records
/// would expire.
pub(crate) fn clock_agrees(mut skews: impl Iterator<Item = i64>) -> bool {
    skews.any(|skew| Duration::from_millis(skew.unsigned_abs()) <= CLOCK_SKEW_TOLERANCE)
}

/// Times at which records are written and checked, in Unix milliseconds. New records use the first;
/// a received one must be valid at either. Both are our time, unless our clock differs greatly from
/// those of all linked gateways: then the other one is the nearest clock. `skews`: their clocks
/// minus ours, in milliseconds, with their datacenters.
///
/// Of two datacenters, the one whose clock is ahead writes with the other's time. The one that is
/// behind follows only if a second datacenter is ahead too; otherwise each would use the other's
/// time, and reject the other's records. A neighbour's own records show the same: it writes with
/// our time if it follows us, and with its own if others confirm that. `written_ms`: the latest
/// time with which a neighbour writes, if known.
pub(crate) fn record_times<'a>(
    our_ms: u64,
    skews: impl Iterator<Item = (&'a str, i64)>,
    written_ms: Option<u64>,
) -> [u64; 2] {
    let skews: Vec<(&str, i64)> = skews.collect();
    let nearest = skews.iter().min_by_key(|(_, skew)| skew.unsigned_abs());
    let Some((datacenter, skew)) = nearest
        .filter(|(_, skew)| Duration::from_millis(skew.unsigned_abs()) > CLOCK_SKEW_TOLERANCE)
    else {
        return [our_ms; 2];
    };

    let theirs = our_ms.saturating_add_signed(*skew);
    let is_later =
        |ms: u64| Duration::from_millis(ms.saturating_sub(our_ms)) > CLOCK_SKEW_TOLERANCE;
    let follows = *skew < 0
        || written_ms.is_some_and(is_later)
        || skews
            .iter()
            .any(|(other, skew)| other != datacenter && *skew > 0);
    if follows {
        [theirs, our_ms]
    } else {
        [our_ms, theirs]
    }
}

/// A gateway with its certificate chain.
struct Author {
    datacenter: String,
    /// Order in which certificates were added.
    number: u64,
    chain: Vec<CertificateDer<'static>>,
}

/// Signs our records, and verifies those of others.
pub(crate) struct RecordSigner {
    pki: Arc<dyn Pki>,
    authors: BTreeMap<Fingerprint, Author>,
    /// Number of certificates added so far.
    added: u64,
    /// The latest signatures, as records are sent more often than they change.
    last: VecDeque<(Fingerprint, GatewayRecord, SignedRecord)>,
}

/// Why a signed record was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordError {
    /// The certificate is unknown; its chain comes with the next whole directory.
    Unknown,
    /// Expired, or valid for too long.
    Time,
    /// Not signed by a gateway of its datacenter.
    Forged,
}

impl RecordSigner {
    pub(crate) fn new(pki: Arc<dyn Pki>) -> Self {
        Self {
            pki,
            authors: BTreeMap::new(),
            added: 0,
            last: VecDeque::new(),
        }
    }

    /// Signs a record of our own datacenter. `None`: our certificate has no suitable key.
    pub(crate) fn sign(&mut self, record: &GatewayRecord) -> Option<SignedRecord> {
        let certificate = fingerprint(&self.pki.certificate_der());
        if let Some((.., signed)) = self
            .last
            .iter()
            .find(|(by, last, _)| *by == certificate && last == record)
        {
            return Some(signed.clone());
        }

        let body = record.encode_to_vec();
        let Signature { scheme, bytes } = self.pki.sign(PURPOSE, &body)?;
        let signed = SignedRecord {
            record: body,
            certificate: certificate.clone(),
            scheme: u32::from(scheme),
            signature: bytes,
        };
        self.last.truncate(MAX_CACHED_SIGNATURES - 1);
        self.last
            .push_front((certificate, record.clone(), signed.clone()));
        Some(signed)
    }

    /// Adds certificate chains of other gateways; returns how many were invalid.
    pub(crate) fn learn(&mut self, chains: Vec<CertificateChain>, now: UnixTime) -> usize {
        let mut invalid = 0;
        for chain in chains {
            let Some(leaf) = chain.certificates.first().map(|leaf| fingerprint(leaf)) else {
                continue;
            };
            if self.authors.contains_key(&leaf) {
                continue;
            }
            if invalid >= MAX_INVALID_CHAINS || self.authors.len() >= MAX_CERTIFICATES {
                break;
            }

            let chain: Vec<CertificateDer<'static>> = chain
                .certificates
                .into_iter()
                .map(CertificateDer::from)
                .collect();
            match self.pki.named_datacenter(&chain) {
                Some(datacenter) if self.pki.verify_gateway(&chain, &datacenter, now).is_ok() => {
                    self.make_room(&datacenter);
                    self.added += 1;
                    self.authors.insert(
                        leaf,
                        Author {
                            datacenter,
                            number: self.added,
                            chain,
                        },
                    );
                }
                _ => invalid += 1,
            }
        }
        invalid
    }

    /// Evicts the oldest certificate of a datacenter that has reached its share.
    fn make_room(&mut self, datacenter: &str) {
        let theirs = || {
            self.authors
                .iter()
                .filter(|(_, author)| author.datacenter == datacenter)
        };
        if theirs().count() < MAX_CERTIFICATES_PER_DATACENTER {
            return;
        }
        if let Some(oldest) = theirs()
            .min_by_key(|(_, author)| author.number)
            .map(|(leaf, _)| leaf.clone())
        {
            self.authors.remove(&oldest);
        }
    }

    /// Removes certificates that are no longer valid, and returns them.
    pub(crate) fn review(&mut self, now: UnixTime) -> BTreeSet<Fingerprint> {
        let valid = |a: &Author| {
            self.pki
                .verify_gateway(&a.chain, &a.datacenter, now)
                .is_ok()
        };
        let invalid: BTreeSet<Fingerprint> = self
            .authors
            .iter()
            .filter(|(_, a)| !valid(a))
            .map(|(leaf, _)| leaf.clone())
            .collect();
        self.authors.retain(|leaf, _| !invalid.contains(leaf));
        invalid
    }

    /// The chains of these certificates, as far as known.
    pub(crate) fn chains(&self, wanted: &BTreeSet<Fingerprint>) -> Vec<CertificateChain> {
        let own = self.pki.chain();
        let own = own.first().map(|leaf| (fingerprint(leaf), &own));
        let known = wanted
            .iter()
            .filter_map(|leaf| Some((leaf.clone(), &self.authors.get(leaf)?.chain)));
        let mut found: BTreeMap<Fingerprint, CertificateChain> = BTreeMap::new();
        for (leaf, chain) in known.chain(own).filter(|(leaf, _)| wanted.contains(leaf)) {
            let certificates = chain
                .iter()
                .map(|certificate| certificate.to_vec())
                .collect();
            found.insert(leaf, CertificateChain { certificates });
        }
        found.into_values().collect()
    }

    /// Decodes a signed record, and verifies it if `is_needed` holds for it, since a verification
    /// takes a tenth of a millisecond. `Ok(None)`: not needed. `times`: the record must be valid at
    /// one of them.
    pub(crate) fn read(
        &self,
        signed: &SignedRecord,
        times: &[UnixTime],
        is_needed: impl FnOnce(&GatewayRecord) -> bool,
    ) -> Result<Option<GatewayRecord>, RecordError> {
        let record =
            GatewayRecord::decode(signed.record.as_slice()).map_err(|_| RecordError::Forged)?;
        if !is_needed(&record) {
            return Ok(None);
        }
        if !times.iter().any(|time| is_timely(&record, *time)) {
            return Err(RecordError::Time);
        }
        self.verify(signed, record).map(Some)
    }

    /// Decodes and verifies a signed record, regardless of its validity period.
    pub(crate) fn read_ignoring_time(
        &self,
        signed: &SignedRecord,
    ) -> Result<GatewayRecord, RecordError> {
        let record =
            GatewayRecord::decode(signed.record.as_slice()).map_err(|_| RecordError::Forged)?;
        self.verify(signed, record)
    }

    fn verify(
        &self,
        signed: &SignedRecord,
        record: GatewayRecord,
    ) -> Result<GatewayRecord, RecordError> {
        let author = self
            .authors
            .get(&signed.certificate)
            .ok_or(RecordError::Unknown)?;
        let scheme = u16::try_from(signed.scheme).unwrap_or(0);
        let signature = Signature {
            scheme,
            bytes: signed.signature.clone(),
        };
        let proven = author.datacenter == record.datacenter
            && author.chain.first().is_some_and(|leaf| {
                self.pki
                    .is_signed_by(leaf, PURPOSE, &signed.record, &signature)
            });
        if proven {
            Ok(record)
        } else {
            Err(RecordError::Forged)
        }
    }
}

#[cfg(test)]
#[allow(
    clippy::disallowed_methods,
    reason = "makes certificates, and reads the clock"
)]
mod tests {
    use causeway_certs::material::Material;
    use causeway_certs::tls_command::issue_for_dev;

    use super::*;
    use crate::transport::tls::Tls;

    fn signers(datacenters: &[&str]) -> Vec<RecordSigner> {
        let dir = tempfile::tempdir().unwrap();
        let issued = issue_for_dev(dir.path(), "consul", datacenters).unwrap();
        let signers = issued.into_iter().map(|files| {
            let material = Material::load(files.gateway, "consul").unwrap();
            RecordSigner::new(Arc::new(Tls::new(material, "consul", None)))
        });
        signers.collect()
    }

    #[test]
    fn a_record_is_proven_by_a_gateway_of_its_datacenter_and_for_a_time() {
        let mut all = signers(&["a", "b", "c"]);
        let mut stranger = signers(&["a"]);
        let now = UnixTime::now();
        let later =
            |time: Duration| UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs()) + time);
        let until = later(RECORD_LIFETIME).as_secs();
        let record = |dc: &str| GatewayRecord {
            datacenter: dc.into(),
            gateway: "g".into(),
            until,
            ..GatewayRecord::default()
        };
        let signed = all[0].sign(&record("a")).unwrap();
        assert_eq!(
            all[0].sign(&record("a")).as_ref(),
            Some(&signed),
            "signed once"
        );
        let certificates = |signer: &RecordSigner, signed: &SignedRecord| {
            signer.chains(&BTreeSet::from([signed.certificate.clone()]))
        };
        let chains = certificates(&all[0], &signed);
        assert_eq!(
            all[2].read(&signed, &[now], |_| true),
            Err(RecordError::Unknown)
        );
        assert_eq!(all[2].learn(chains, now), 0);
        assert_eq!(
            all[2].read(&signed, &[now], |_| true),
            Ok(Some(record("a")))
        );
        assert_eq!(all[2].read(&signed, &[now], |_| false), Ok(None));

        // A gateway that forwards a record also forwards its certificate.
        let passed_on = certificates(&all[2], &signed);
        all[1].learn(passed_on, now);
        assert_eq!(
            all[1].read(&signed, &[now], |_| true),
            Ok(Some(record("a")))
        );

        // Altered, signed by another datacenter, or with a certificate of another authority.
        let altered = SignedRecord {
            record: GatewayRecord {
                left: true,
                ..record("a")
            }
            .encode_to_vec(),
            ..signed.clone()
        };
        let other = all[1].sign(&record("a")).unwrap();
        let theirs = certificates(&all[1], &other);
        all[2].learn(theirs, now);
        for forged in [altered, other] {
            assert_eq!(
                all[2].read(&forged, &[now], |_| true),
                Err(RecordError::Forged)
            );
        }

        let strange = stranger[0].sign(&record("a")).unwrap();
        assert_eq!(all[2].learn(certificates(&stranger[0], &strange), now), 1);
        assert_eq!(
            all[2].read(&strange, &[now], |_| true),
            Err(RecordError::Unknown)
        );

        // Expired, or valid for too long.
        assert!(
            all[2]
                .read(
                    &signed,
                    &[later(RECORD_LIFETIME + CLOCK_SKEW_TOLERANCE / 2)],
                    |_| true
                )
                .is_ok()
        );
        assert_eq!(
            all[2].read(
                &signed,
                &[later(RECORD_LIFETIME + CLOCK_SKEW_TOLERANCE * 2)],
                |_| true
            ),
            Err(RecordError::Time)
        );
        let endless = all[0]
            .sign(&GatewayRecord {
                until: u64::MAX,
                ..record("a")
            })
            .unwrap();
        assert_eq!(
            all[2].read(&endless, &[now], |_| true),
            Err(RecordError::Time)
        );
    }

    #[test]
    fn a_clock_that_nobody_confirms_ends_no_record() {
        let days = |days: i64| days * 86_400_000;
        assert!(
            !clock_agrees(std::iter::empty()) && !clock_agrees([days(-3), days(-4)].into_iter())
        );
        assert!(clock_agrees([days(-3), 1500].into_iter()));
        let now = 1_800_000_000_000;
        for (skews, difference) in [
            (vec![], 0),
            (vec![("b", days(-3)), ("c", days(-4))], days(-3)),
            (vec![("b", days(-3)), ("c", 1500)], 0),
            (vec![("b", days(5)), ("c", days(4))], days(4)),
            (vec![("b", days(5)), ("b", days(4))], 0),
        ] {
            let [written, _] = record_times(now, skews.iter().copied(), None);
            assert_eq!(written, now.saturating_add_signed(difference), "{skews:?}");
        }
        // The only neighbour is two hours ahead. It writes with our time, or with its own if others
        // confirm that.
        let hours = |hours: u64| hours * 3_600_000;
        let follows = |written| record_times(now, [("b", 7_200_000)].into_iter(), written)[0];
        assert_eq!(
            [None, Some(now), Some(now + hours(2))].map(follows),
            [now, now, now + hours(2)]
        );
    }

    /// Whichever clock is right: with two datacenters, and with a hub to which all others are
    /// linked.
    #[test]
    fn gateways_with_different_clocks_read_what_each_other_writes() {
        let hours = |hours: i64| hours * 3_600_000;
        let now = 1_800_000_000_000_u64;
        let reads = |times: [u64; 2], written: [u64; 2]| {
            let record = GatewayRecord {
                until: written[0] / 1000 + RECORD_LIFETIME.as_secs(),
                ..GatewayRecord::default()
            };
            times.iter().any(|ms| {
                is_timely(
                    &record,
                    UnixTime::since_unix_epoch(Duration::from_millis(*ms)),
                )
            })
        };
        for ahead in [-100, -2, 0, 2, 100].map(hours) {
            let hub = now.saturating_add_signed(ahead);
            let other = record_times(now, [("hub", ahead)].into_iter(), None);
            for others in [&["b"][..], &["b", "c"]] {
                let hub = record_times(hub, others.iter().map(|name| (*name, -ahead)), None);
                assert!(
                    reads(hub, other) && reads(other, hub),
                    "{ahead} ms, {others:?}"
                );
            }
            assert!(
                ahead < 0 || other[0] == now,
                "others need not know the clock of the hub"
            );
        }
    }

    #[test]
    fn one_datacenter_has_a_share_of_the_certificates() {
        let mut signer = signers(&["a"]).remove(0);
        let author = |datacenter: &str, number| Author {
            datacenter: datacenter.into(),
            number,
            chain: Vec::new(),
        };
        signer.authors.insert(vec![0; 4], author("b", 0));
        for number in 0..2 * MAX_CERTIFICATES_PER_DATACENTER as u64 {
            signer.make_room("c");
            signer
                .authors
                .insert(number.to_be_bytes().to_vec(), author("c", number));
        }
        assert_eq!(
            signer.authors.len(),
            MAX_CERTIFICATES_PER_DATACENTER + 1,
            "what others have stays"
        );
        assert!(
            signer.authors.contains_key(
                (2 * MAX_CERTIFICATES_PER_DATACENTER as u64 - 1)
                    .to_be_bytes()
                    .as_slice()
            ),
            "the latest are known"
        );
    }
}
