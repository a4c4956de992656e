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
use crate::issue::certificates::{Kind, Subject};
use crate::verify::{self, NameMismatch};

/// ALPN protocol of an agent that requests its certificate without having one.
pub const SIGN_ALPN: &[u8] = b"causeway-agents/1";
/// Maximum number of additional names and addresses of an agent.
pub const MAX_NAMES: usize = 32;

/// Verifies certificates of the authority for agents.
pub struct AgentRoots {
    verifier: Arc<dyn ClientCertVerifier>,
    refused: AtomicBool,
}

impl std::fmt::Debug for AgentRoots {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AgentRoots")
    }
}

/// Returns the current authority for agents; called at each handshake with a client whose
/// certificate no other authority issued.
pub type Agents = Arc<dyn Fn() -> Option<Arc<AgentRoots>> + Send + Sync>;

impl AgentRoots {
    /// Loads the authority's certificate, PEM.
    pub fn from_pem(pem: &str) -> Result<Self, LoadError> {
        let unusable =
            |e: &dyn std::fmt::Display| LoadError(format!("the CA of agents cannot be used: {e}"));
        let mut roots = RootCertStore::empty();
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|e| unusable(&e))?;
        roots.add(der).map_err(|e| unusable(&e))?;
        let verifier =
            WebPkiClientVerifier::builder_with_provider(roots.into(), verify::provider()).build();
        Ok(Self {
            verifier: verifier.map_err(|e| unusable(&e))?,
            refused: AtomicBool::new(false),
        })
    }

    /// Whether a certificate was rejected: a later authority may have issued it.
    pub fn has_refused(&self) -> bool {
        self.refused.load(Ordering::Relaxed)
    }

    /// Verifies that a certificate is valid and names agents only.
    pub(crate) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        domain: &str,
    ) -> Result<(), Error> {
        verify::with_tolerance(now, |now| {
            self.verifier
                .verify_client_cert(leaf, intermediates, now)
                .map(drop)
        })
        .inspect_err(|_| self.refused.store(true, Ordering::Relaxed))?;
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
