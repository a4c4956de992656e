//! Certificates that servers issue to the agents of their datacenter (`auto_encrypt`).
//!
//! A separate authority of the servers issues them, not that of the federation. Servers trust it
//! for clients, and only as agents ([`AgentRoots`]). No client trusts it, so such a certificate
//! cannot impersonate a server, whatever names it has.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use causeway_proto::peer::Role;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{CertificateError, Error, OtherError, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, UnixTime};

use crate::error::LoadError;
use crate::issue::authority::{BACKDATE_DURATION, IssueError};
use crate::issue::certificates::{Kind, Subject, node_mark};
use crate::verify::{self, NameMismatch};

/// ALPN protocol of an agent that requests its certificate without having one.
pub const SIGN_ALPN: &[u8] = b"causeway-agents/1";
/// Maximum number of additional names and addresses of an agent.
pub const MAX_NAMES: usize = 32;

/// Begins the line of a former authority. Its end in Unix seconds and its certificate follow. Readers of PEM
/// skip such a line, so earlier releases store it and pass it on.
const RETIRED: &str = "retired ";

/// Begins the line of a machine that is locked out. Its end, the time of the lock-out and the node's mark follow.
const LOCKED_OUT: &str = "locked-out ";

/// Refuses the certificates that a node has got so far. Times are Unix seconds.
struct LockOut {
    /// By this time, those certificates have expired.
    end: u64,
    time: u64,
    mark: String,
}

impl LockOut {
    fn parse(line: &str) -> Option<Self> {
        let mut words = line.strip_prefix(LOCKED_OUT)?.split(' ');
        Some(Self {
            end: words.next()?.parse().ok()?,
            time: words.next()?.parse().ok()?,
            mark: words.next()?.to_owned(),
        })
    }

    fn covers(&self, holder: &Holder) -> bool {
        holder.issued <= self.time && holder.mark == self.mark.as_bytes()
    }
}

/// The node to which a certificate was issued.
pub(crate) struct Holder {
    mark: Vec<u8>,
    /// Unix seconds.
    pub(crate) issued: u64,
}

impl Holder {
    /// `None`: the certificate names no node.
    pub(crate) fn of(leaf: &CertificateDer<'_>) -> Option<Self> {
        let (_, certificate) = x509_parser::parse_x509_certificate(leaf).ok()?;
        let start = u64::try_from(certificate.validity().not_before.timestamp()).unwrap_or(0);
        let unit = certificate.subject().iter_organizational_unit().next()?;
        Some(Self {
            mark: unit.as_slice().to_vec(),
            issued: start + BACKDATE_DURATION.as_secs(),
        })
    }
}

/// The text of an authority, with a line that refuses the certificates which a node has got until `now`.
pub fn lock_out(text: &str, node: &str, now: u64, end: u64) -> String {
    let mark = node_mark(node);
    let end = end.max(last_lock_out(text) + 1);
    let stays = |line: &&str| {
        LockOut::parse(line).is_none_or(|lock_out| now < lock_out.end && lock_out.mark != mark)
    };
    let lines = text.lines().filter(stays).flat_map(|line| [line, "\n"]);
    String::from_iter(lines) + &format!("{LOCKED_OUT}{end} {now} {mark}\n")
}

/// The serial number of the last lock-out in the text of an authority; 0: there is none.
///
/// It is the end of that lock-out, which [`lock_out`] puts after all others.
pub fn last_lock_out(text: &str) -> u64 {
    let all = text.lines().filter_map(LockOut::parse);
    all.map(|lock_out| lock_out.end).max().unwrap_or(0)
}

/// The former authorities in the text of one, each with its end and its certificate in base64.
fn retired(text: &str) -> impl Iterator<Item = (u64, &str)> {
    text.lines().filter_map(|line| {
        let (end, certificate) = line.strip_prefix(RETIRED)?.split_once(' ')?;
        Some((end.parse().ok()?, certificate))
    })
}

/// The lines that follow the certificate of a successor, so that the certificates of `old` are accepted
/// until `end`. Times are Unix seconds.
pub fn retire(old: &str, now: u64, end: u64) -> String {
    let body = String::from_iter(
        old.split("-----")
            .nth(2)
            .unwrap_or_default()
            .split_whitespace(),
    );
    let all = retired(old)
        .filter(|(end, _)| now < *end)
        .chain([(end, &*body)]);
    let lock_outs = old
        .lines()
        .filter(|line| LockOut::parse(line).is_some_and(|lock_out| now < lock_out.end));
    all.map(|(end, certificate)| format!("{RETIRED}{end} {certificate}\n"))
        .chain(lock_outs.map(|line| format!("{line}\n")))
        .collect()
}

fn verifier(pem: &str) -> Result<Arc<dyn ClientCertVerifier>, LoadError> {
    let unusable =
        |e: &dyn std::fmt::Display| LoadError(format!("the CA of agents cannot be used: {e}"));
    let mut roots = RootCertStore::empty();
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|e| unusable(&e))?;
    roots.add(der).map_err(|e| unusable(&e))?;
    WebPkiClientVerifier::builder_with_provider(roots.into(), verify::provider())
        .build()
        .map_err(|e| unusable(&e))
}

/// Verifies certificates of the authority for agents.
pub struct AgentRoots {
    verifier: Arc<dyn ClientCertVerifier>,
    /// Those of former authorities, each with its end.
    retired: Vec<(u64, Arc<dyn ClientCertVerifier>)>,
    lock_outs: Vec<LockOut>,
    last_lock_out: u64,
    refused: AtomicBool,
}

impl std::fmt::Debug for AgentRoots {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AgentRoots")
    }
}

impl AgentRoots {
    /// Loads the authority's certificate in PEM, and the lines of [`retire`] and [`lock_out`].
    pub fn from_pem(pem: &str) -> Result<Self, LoadError> {
        let former = |(end, body)| {
            let pem = format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n");
            Ok((end, verifier(&pem)?))
        };
        Ok(Self {
            verifier: verifier(pem)?,
            retired: retired(pem).map(former).collect::<Result<_, LoadError>>()?,
            lock_outs: pem.lines().filter_map(LockOut::parse).collect(),
            last_lock_out: last_lock_out(pem),
            refused: AtomicBool::new(false),
        })
    }

    /// Whether a certificate was rejected: a later authority may have issued it.
    pub fn has_refused(&self) -> bool {
        self.refused.load(Ordering::Relaxed)
    }

    /// See [`last_lock_out`].
    pub fn last_lock_out(&self) -> u64 {
        self.last_lock_out
    }

    pub(crate) fn locks_out(&self, holder: &Holder) -> bool {
        self.lock_outs
            .iter()
            .any(|lock_out| lock_out.covers(holder))
    }

    /// Verifies that a certificate is valid and names agents only.
    pub(crate) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        domain: &str,
    ) -> Result<(), Error> {
        let verify_with = |verifier: &Arc<dyn ClientCertVerifier>| {
            verify::with_tolerance(now, |now| {
                verifier
                    .verify_client_cert(leaf, intermediates, now)
                    .map(drop)
            })
        };
        let mut former = self.retired.iter().filter(|(end, _)| now.as_secs() < *end);
        verify_with(&self.verifier)
            .or_else(|error| {
                former
                    .find_map(|(_, one)| verify_with(one).ok())
                    .ok_or(error)
            })
            .inspect_err(|_| self.refused.store(true, Ordering::Relaxed))?;
        if Holder::of(leaf).is_some_and(|holder| self.locks_out(&holder)) {
            return Err(CertificateError::Revoked.into());
        }
        let names = verify::identities_of(leaf, domain);
        if !names.is_empty() && names.iter().all(|name| name.role == Role::Agent) {
            return Ok(());
        }
        let has = names
            .iter()
            .map(causeway_proto::peer::Identity::dns_name)
            .collect::<Vec<_>>()
            .join(", ");
        let mismatch = NameMismatch {
            has,
            needed: format!("agent.<datacenter>.{domain}, and no other role,"),
        };
        Err(Error::InvalidCertificate(CertificateError::Other(
            OtherError(Arc::new(mismatch)),
        )))
    }
}

/// Subject of an agent's certificate: its datacenter, and additional names and addresses for its
/// own HTTPS. Names in the federation's domain are refused.
pub fn subject(
    datacenter: &str,
    domain: &str,
    names: &[String],
    ips: &[String],
) -> Result<Subject, IssueError> {
    if names.len() + ips.len() > MAX_NAMES {
        return Err(IssueError(format!(
            "auto_encrypt.dns_san and ip_san together may hold {MAX_NAMES} names and addresses"
        )));
    }

    for name in names {
        let lower = name.trim_end_matches('.').to_ascii_lowercase();
        let under = lower == domain
            || lower
                .strip_suffix(domain)
                .is_some_and(|rest| rest.ends_with('.'));
        if lower.is_empty() || lower.contains('*') || under {
            return Err(IssueError(format!(
                "auto_encrypt.dns_san names {name:?}: neither wildcards nor names of the domain \
                 {domain} are given to agents"
            )));
        }
    }

    let address = |text: &String| {
        text.parse::<IpAddr>().map_err(|_| {
            IssueError(format!(
                "auto_encrypt.ip_san names {text:?}, which is no address"
            ))
        })
    };
    Ok(Subject {
        kind: Kind::Client,
        datacenter: datacenter.to_owned(),
        domain: domain.to_owned(),
        node: None,
        additional_dns: names.to_vec(),
        additional_ips: ips.iter().map(address).collect::<Result<_, _>>()?,
    })
}

/// Time to renew a certificate: after two thirds of its lifetime. `not_before` is
/// [`BACKDATE_DURATION`] before its issue.
pub fn renewal_time(not_before: SystemTime, not_after: SystemTime) -> SystemTime {
    let issued = not_before + BACKDATE_DURATION;
    let lifetime = not_after.duration_since(issued).unwrap_or(Duration::ZERO);
    issued + lifetime / 3 * 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_an_agent_may_be_called() {
        let subject_with = |names: &[&str], ips: &[&str]| {
            let owned = |all: &[&str]| all.iter().map(|t| (*t).to_owned()).collect::<Vec<_>>();
            subject("dc1", "consul", &owned(names), &owned(ips))
        };
        let issued = subject_with(&["web.example.net"], &["10.0.0.1", "::1"]).unwrap();
        assert_eq!(
            issued.dns_names(),
            [
                "web.example.net",
                "client.dc1.consul",
                "agent.dc1.consul",
                "localhost"
            ],
            "as Consul names its client, and as our own links do"
        );
        assert_eq!(issued.additional_ips.len(), 2);
        for name in [
            "server.dc1.consul",
            "Gateway.dc2.CONSUL.",
            "x.server.dc1.consul",
            "consul",
            "*.example.net",
            "",
        ] {
            assert!(subject_with(&[name], &[]).is_err(), "{name}");
        }
        assert!(subject_with(&["notconsul", "a.notconsul"], &[]).is_ok());
        assert!(
            subject_with(&[], &["10.0.0.256"])
                .unwrap_err()
                .to_string()
                .contains("ip_san")
        );
        assert!(subject_with(&["a"; MAX_NAMES + 1], &[]).is_err());
    }

    #[test]
    fn each_former_authority_is_accepted_until_its_own_end() {
        const NOW: u64 = 1_800_000_000;
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(NOW);
        let all = [(); 3].map(|()| crate::authority::Authority::create(10, &[], now).unwrap());
        let second = all[1].cert_pem().to_owned() + &retire(all[0].cert_pem(), NOW, NOW + 10);
        let third = all[2].cert_pem().to_owned() + &retire(&second, NOW + 5, NOW + 15);
        let roots = AgentRoots::from_pem(&third).unwrap();
        let csr = crate::requests::KeyRequest::new(None).unwrap().csr;
        let subject = subject("dc1", "consul", &[], &[]).unwrap();
        for (after, expected) in [
            (9, [true; 3]),
            (10, [false, true, true]),
            (15, [false, false, true]),
        ] {
            let accepted = all.each_ref().map(|authority| {
                let pem = authority
                    .sign_for(&csr, &subject, Duration::from_secs(3600), now)
                    .unwrap();
                let leaf = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
                let then = UnixTime::since_unix_epoch(Duration::from_secs(NOW + after));
                roots.verify(&leaf, &[], then, "consul").is_ok()
            });
            assert_eq!(accepted, expected, "after {after} s");
        }
        assert_eq!(retire(&third, NOW + 15, NOW + 25).lines().count(), 1);
    }

    #[test]
    fn a_lock_out_refuses_the_earlier_certificates_of_one_node_also_under_the_next_authority() {
        const NOW: u64 = 1_800_000_000;
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let [first, next] =
            [(); 2].map(|()| crate::authority::Authority::create(10, &[], at(NOW)).unwrap());
        let locked = lock_out(first.cert_pem(), "web-1", NOW + 5, NOW + 100);
        let replaced = next.cert_pem().to_owned() + &retire(&locked, NOW + 6, NOW + 100);
        let csr = crate::requests::KeyRequest::new(None).unwrap().csr;
        for text in [&locked, &replaced] {
            let roots = AgentRoots::from_pem(text).unwrap();
            let is_accepted = |(node, issued): (&str, u64)| {
                let subject = Subject {
                    node: Some(node.to_owned()),
                    ..subject("dc1", "consul", &[], &[]).unwrap()
                };
                let pem = first.sign_for(&csr, &subject, Duration::from_secs(90), at(NOW + issued));
                let leaf = CertificateDer::from_pem_slice(pem.unwrap().as_bytes()).unwrap();
                let then = UnixTime::since_unix_epoch(Duration::from_secs(NOW + 10));
                roots.verify(&leaf, &[], then, "consul").is_ok()
            };
            assert_eq!(
                [("Web-1", 0), ("web-1", 5), ("web-1", 6), ("web-2", 0)].map(is_accepted),
                [false, false, true, true]
            );
        }
        let later = lock_out(&locked, "web-2", NOW + 100, NOW + 200);
        assert!(later.contains(&node_mark("web-2")) && !later.contains(&node_mark("web-1")));
        let repeated = lock_out(&later, "web-2", NOW + 100, NOW + 200);
        assert!(last_lock_out(&repeated) > last_lock_out(&later));
    }

    #[test]
    fn renewed_after_two_thirds() {
        let issued = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let day = Duration::from_secs(86_400);
        assert_eq!(
            renewal_time(issued - BACKDATE_DURATION, issued + 3 * day),
            issued + 2 * day
        );
        assert_eq!(
            renewal_time(issued, issued),
            issued + BACKDATE_DURATION,
            "a life of none does not panic"
        );
    }
}
