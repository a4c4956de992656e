//! Issues certificates for each role and datacenter.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, SystemTime};

use causeway_util::clock::since_epoch;
use rcgen::{
    CertificateParams, CustomExtension, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    KeyUsagePurpose, SanType,
};
use rustls_pki_types::{CertificateDer, UnixTime};

use super::authority::{self, Authority, IssueError, set_validity};
use super::encoding::{CERTIFICATE, to_pem};
use crate::{issue_time, verify};

/// Purpose of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Kind {
    Server,
    /// An agent; `client` in its file's name and its first DNS name, as in Consul.
    Client,
    /// An operator's command line.
    Cli,
    /// A gateway between datacenters.
    Gateway,
}

impl Kind {
    /// Name in files, and first label of the certificate's common name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Client => "client",
            Self::Cli => "cli",
            Self::Gateway => "gateway",
        }
    }
}

/// Names and addresses of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject {
    pub kind: Kind,
    pub datacenter: String,
    pub domain: String,
    /// A server also gets the name `<node>.server.<datacenter>.<domain>`, and a client the [`node_mark`].
    pub node: Option<String>,
    /// DNS names in addition to those of the kind.
    pub additional_dns: Vec<String>,
    /// IP addresses in addition to those of the kind.
    pub additional_ips: Vec<IpAddr>,
}

impl Subject {
    /// All DNS names, additional ones first, as in Consul.
    pub fn dns_names(&self) -> Vec<String> {
        let name_for_role = |role: &str| format!("{role}.{}.{}", self.datacenter, self.domain);
        let mut names = self.additional_dns.clone();
        if self.kind == Kind::Server
            && let Some(node) = &self.node
        {
            names.push(format!("{node}.{}", name_for_role("server")));
        }
        names.push(name_for_role(self.kind.as_str()));
        if self.kind == Kind::Client {
            // The name that Causeway's connections verify; Consul has only `client`.
            names.push(name_for_role("agent"));
        }
        names.push("localhost".to_owned());
        let mut seen = std::collections::BTreeSet::new();
        names.retain(|n| seen.insert(n.clone()));
        names
    }

    /// All IP addresses. A command line never listens, so it gets only additional ones.
    pub fn ips(&self) -> Vec<IpAddr> {
        let mut ips = self.additional_ips.clone();
        if self.kind != Kind::Cli {
            ips.extend([
                IpAddr::V4(Ipv4Addr::LOCALHOST),
                IpAddr::V6(Ipv6Addr::LOCALHOST),
            ]);
        }
        let mut seen = std::collections::BTreeSet::new();
        ips.retain(|ip| seen.insert(*ip));
        ips
    }
}

/// Stands for a node in its certificates. Unlike the name, it always fits the 64 characters of a field.
pub fn node_mark(node: &str) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, node.to_lowercase().as_bytes());
    let first = digest.as_ref().iter().take(16);
    first.map(|byte| format!("{byte:02x}")).collect()
}

/// A certificate and its key.
pub struct Issued {
    /// The certificate, PEM.
    pub cert_pem: String,
    /// The private key, PEM (PKCS #8). A secret.
    pub key_pem: String,
}

impl std::fmt::Debug for Issued {
    /// Never shows the key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Issued")
            .field("cert_pem", &self.cert_pem)
            .finish_non_exhaustive()
    }
}

impl Authority {
    /// Issues a certificate with a new key, valid for `days` from `now` (and from
    /// [`super::authority::BACKDATE_DURATION`] before), and checks that peers that trust this
    /// authority accept it.
    pub fn issue(
        &self,
        subject: &Subject,
        days: u32,
        now: SystemTime,
    ) -> Result<Issued, IssueError> {
        let key = super::generate_key()?;
        Ok(Issued {
            cert_pem: self.certify(&key, subject, authority::days(days)?, now)?,
            key_pem: key.serialize_pem(),
        })
    }

    /// Issues a certificate for this key, in PEM format.
    pub(super) fn certify(
        &self,
        key: &impl rcgen::PublicKeyData,
        subject: &Subject,
        lifetime: Duration,
        now: SystemTime,
    ) -> Result<String, IssueError> {
        if self.not_after()? < now {
            return Err(IssueError(
                "the CA has expired by this machine's clock: replace it with `causeway federation \
                 rotate authority`"
                    .to_owned(),
            ));
        }
        let cert = params(subject, lifetime, now)?.signed_by(key, &self.issuer)?;
        let der = CertificateDer::from(self.as_issuer_of(cert.der())?);
        self.accepts(&der, now).map_err(|error| {
            if self.constrains_directory_names() {
                return IssueError(
                    "the CA has name constraints on directory names, which Causeway cannot \
                     verify: ask for one without them"
                        .to_owned(),
                );
            }
            let mut names = subject.dns_names();
            names.extend(subject.ips().iter().map(IpAddr::to_string));
            let names = names.join(", ");
            IssueError(format!("{error}: its name constraints must permit {names}"))
        })?;
        Ok(to_pem(CERTIFICATE, &der))
    }

    /// Checks that a company's CA can serve a federation with this domain and these servers, and
    /// returns it without its chain.
    pub fn adopt(
        self,
        domain: &str,
        servers: Vec<IpAddr>,
        now: SystemTime,
    ) -> Result<Self, IssueError> {
        if self.is_root() {
            let text = "it is a root CA, so all certificates below it would be members: name an \
                        intermediate CA";
            return Err(IssueError(text.to_owned()));
        }
        if self.not_after()? <= now {
            return Err(IssueError(
                "the CA has expired: ask for a new one".to_owned(),
            ));
        }
        if !self.is_valid_at(now) {
            return Err(IssueError(
                "the CA is not valid yet by this machine's clock: check that, or wait until it \
                 begins"
                    .to_owned(),
            ));
        }
        let example = Subject {
            kind: Kind::Server,
            datacenter: "any".to_owned(),
            domain: domain.to_owned(),
            node: None,
            additional_dns: Vec::new(),
            additional_ips: servers,
        };
        self.issue(&example, 1, now)?;
        Ok(self.alone())
    }

    /// Verifies a certificate as peers do. Finds errors that issuing does not: names outside the
    /// authority's constraints, a key that is not the authority's.
    pub(super) fn accepts(
        &self,
        der: &CertificateDer<'_>,
        now: SystemTime,
    ) -> Result<(), IssueError> {
        let unusable = |e: &dyn std::fmt::Display| {
            IssueError(format!(
                "the CA's own certificate does not allow this one ({e})"
            ))
        };

        let mut roots = rustls::RootCertStore::empty();
        roots.add(self.der.clone()).map_err(|e| unusable(&e))?;
        let verifier = rustls::server::WebPkiClientVerifier::builder_with_provider(
            roots.into(),
            verify::provider(),
        )
        .build()
        .map_err(|e| unusable(&e))?;

        let now = since_epoch(now);
        rustls::server::danger::ClientCertVerifier::verify_client_cert(
            &*verifier,
            der,
            &[],
            UnixTime::since_unix_epoch(now),
        )
        .map_err(|e| unusable(&e))?;
        Ok(())
    }
}

/// Contents of a certificate for this subject, except its key.
pub(crate) fn params(
    subject: &Subject,
    lifetime: Duration,
    now: SystemTime,
) -> Result<CertificateParams, IssueError> {
    let mut params = CertificateParams::default();
    set_validity(&mut params, lifetime, now);
    params.distinguished_name = DistinguishedName::new();
    let common = format!(
        "{}.{}.{}",
        subject.kind.as_str(),
        subject.datacenter,
        subject.domain
    );
    params.distinguished_name.push(DnType::CommonName, common);
    if let (Kind::Client, Some(node)) = (subject.kind, &subject.node) {
        let name = &mut params.distinguished_name;
        name.push(DnType::OrganizationalUnitName, node_mark(node));
    }

    for name in subject.dns_names() {
        let unfit = || IssueError(format!("{name:?} is not a DNS name"));
        rustls_pki_types::DnsName::try_from(name.trim_start_matches("*.")).map_err(|_| unfit())?;
        params.subject_alt_names.push(SanType::DnsName(
            name.as_str().try_into().map_err(|_| unfit())?,
        ));
    }
    params
        .subject_alt_names
        .extend(subject.ips().into_iter().map(SanType::IpAddress));

    params.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyEncipherment,
    ];
    params.extended_key_usages = match subject.kind {
        Kind::Cli => vec![ExtendedKeyUsagePurpose::ClientAuth],
        // Servers, gateways and agents are both clients and servers.
        _ => vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ],
    };

    params.use_authority_key_identifier_extension = true;
    let issued = issue_time::encode(authority::seconds(now));
    params
        .custom_extensions
        .push(CustomExtension::from_oid_content(&issue_time::OID, issued));
    Ok(params)
}
