//! Settings of certificates that servers issue to agents (`auto_encrypt`).

use std::path::PathBuf;
use std::time::Duration;

use causeway_certs::agents;
use causeway_certs::material::Files;

use crate::options::{ConfigError, Settings, table as t};

/// File in `data_dir` with the certificate and key.
const FILE: &str = "auto-encrypt.pem";
/// Allowed lifetimes of certificates.
const CERTIFICATE_TTL_RANGE: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(10)..=Duration::from_secs(8760 * 3600);

/// The certificate that an agent requests from the servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateRequest {
    /// Additional DNS names.
    pub names: Vec<String>,
    /// Additional IP addresses.
    pub ips: Vec<String>,
    /// File for the certificate and its key.
    pub file: PathBuf,
}

/// The certificate to request; `None`: the agent has one, or does not use `auto_encrypt`. Also
/// returns a warning if it cannot request one.
pub fn certificate_request(
    s: &Settings,
    server: bool,
    (datacenter, domain): (&str, &str),
    files: &Files,
    data_dir: Option<&PathBuf>,
) -> Result<(Option<CertificateRequest>, Option<String>), ConfigError> {
    if !s.bool(&t::AUTO_ENCRYPT_TLS) {
        return Ok((None, None));
    }
    if server {
        return Err(s.error(
            &t::AUTO_ENCRYPT_TLS,
            "is for agents that are no servers: a server needs cert_file and key_file",
        ));
    }
    let names = s.list(&t::AUTO_ENCRYPT_DNS_SAN);
    let ips = s.list(&t::AUTO_ENCRYPT_IP_SAN);
    agents::subject(datacenter, domain, &names, &ips)
        .map_err(|e| ConfigError::new("configuration", e.to_string()))?;
    let (Some(dir), None) = (data_dir, &files.cert) else {
        return Ok((None, None));
    };
    if files.ca.is_empty() {
        let text = "needs \"ca_file\" (or \"ca_path\"), by which the servers are known: no \
                    certificate is asked for";
        return Ok((None, Some(s.error(&t::AUTO_ENCRYPT_TLS, text).to_string())));
    }
    Ok((
        Some(CertificateRequest {
            names,
            ips,
            file: dir.join(FILE),
        }),
        None,
    ))
}

/// Lifetime of the certificates that a server issues; `None`: it issues none. Also returns a
/// warning if it cannot.
pub fn agent_certificate_ttl(
    s: &Settings,
    server: bool,
    tls: bool,
) -> Result<(Option<Duration>, Option<String>), ConfigError> {
    if !s.bool(&t::AUTO_ENCRYPT_ALLOW_TLS) {
        return Ok((None, None));
    }
    if !server {
        return Err(s.error(
            &t::AUTO_ENCRYPT_ALLOW_TLS,
            "is for servers: an agent asks for its certificate with auto_encrypt.tls",
        ));
    }
    let ttl = s.duration(&t::AUTO_ENCRYPT_CERTIFICATE_TTL);
    if !CERTIFICATE_TTL_RANGE.contains(&ttl) {
        return Err(s.error(
            &t::AUTO_ENCRYPT_CERTIFICATE_TTL,
            "must be from 10s to 8760h",
        ));
    }
    if !tls {
        let text =
            "needs \"ca_file\", \"cert_file\" and \"key_file\": agents are given no certificates";
        return Ok((
            None,
            Some(s.error(&t::AUTO_ENCRYPT_ALLOW_TLS, text).to_string()),
        ));
    }
    Ok((Some(ttl), None))
}
