//! File operations of `causeway tls`.
#![allow(
    clippy::disallowed_methods,
    reason = "this is the file that touches the disk and the clock for `causeway tls`"
)]

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use causeway_util::files;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use super::{
    CaOptions, CertOptions, Kind, TlsError, ca_files, cert_files, check, check_label, permitted,
    warning,
};
use crate::issue::authority::Authority;
use crate::issue::certificates::Subject;
use crate::trust::material::Files;

/// Runs `tls ca create` in this directory; returns the lines to print.
pub fn create_ca(dir: &Path, options: &CaOptions) -> Result<Vec<String>, TlsError> {
    check_label("-domain", &options.domain, true)?;
    let (cert, key) = ca_files(&options.domain);
    for name in [&cert, &key] {
        if dir.join(name).exists() {
            return Err(TlsError::Exists(name.clone()));
        }
    }
    let authority = Authority::create(options.days, &permitted(options), SystemTime::now())?;
    write_new(&dir.join(&key), authority.key_pem(), true)?;
    write_new(&dir.join(&cert), authority.cert_pem(), false)?;
    Ok(vec![
        format!("==> Saved {cert}"),
        format!("==> Saved {key}"),
    ])
}

/// Runs `tls cert create` in this directory; returns the lines to print. Files get the first free
/// number.
pub fn create_cert(dir: &Path, options: &CertOptions) -> Result<Vec<String>, TlsError> {
    let (mut lines, cert, key) = issue(dir, options)?;
    lines.extend([cert, key].map(|name| format!("==> Saved {name}")));
    Ok(lines)
}

/// Issues a certificate; returns the lines to print before the names of the new files, and those of
/// certificate and key.
fn issue(dir: &Path, options: &CertOptions) -> Result<(Vec<String>, String, String), TlsError> {
    let options = &check(options)?;
    let (ca, ca_key, authority) = authority(dir, options)?;

    let subject = Subject {
        kind: options.kind,
        datacenter: options.datacenter.clone(),
        domain: options.domain.clone(),
        node: options.node.clone(),
        additional_dns: options.additional_dnsnames.clone(),
        additional_ips: options.additional_ipaddresses.clone(),
    };
    let issued = authority.issue(&subject, options.days, SystemTime::now())?;

    let mut lines = warning(options.kind);
    lines.push(format!(
        "==> Using {} and {}",
        ca.display(),
        ca_key.display()
    ));
    for number in 0..10_000 {
        let (cert, key) = cert_files(options, number);
        if dir.join(&cert).exists() || dir.join(&key).exists() {
            continue;
        }
        write_new(&dir.join(&key), &issued.key_pem, true)?;
        write_new(&dir.join(&cert), &issued.cert_pem, false)?;
        return Ok((lines, cert, key));
    }
    Err(TlsError::Usage(
        "there are 10000 files of this name already: use another directory".to_owned(),
    ))
}

/// Runs `tls cert revoke` in this directory: adds the certificates to the revocation list in the
/// authority's file; returns the lines to print.
pub fn revoke(
    dir: &Path,
    options: &CertOptions,
    certificates: &[PathBuf],
) -> Result<Vec<String>, TlsError> {
    let (ca, _, authority) = authority(dir, options)?;
    let path = dir.join(&ca);
    let text = crate::in_force::read_pem(&path)
        .map_err(|source| file("Error reading CA:", &path, source))?;
    let mut chains = Vec::new();
    for name in certificates {
        // The file may be a stolen one that has been replaced since.
        let pem = crate::in_force::read_new_pem(dir.join(name))
            .map_err(|source| file("Error reading certificate:", &dir.join(name), source))?
            .into_bytes();
        let der = CertificateDer::from_pem_slice(&pem).map_err(|e| {
            TlsError::Usage(format!(
                "{}: holds no certificate in PEM form: {e}",
                name.display()
            ))
        })?;
        // A renewal has the same key, and a read-only file still holds the certificate before it.
        let current =
            CertificateDer::from_pem_slice(&read("Error reading certificate:", &dir.join(name))?)
                .ok();
        let key = |der: &[u8]| {
            x509_parser::parse_x509_certificate(der)
                .ok()
                .map(|(_, it)| it.public_key().raw.to_vec())
        };
        chains.extend(current.filter(|current| *current != der && key(current) == key(&der)));
        chains.push(der);
    }
    let text = authority.revoke(&chains, &text, SystemTime::now())?;
    files::replace(&path, text, files::PUBLIC)
        .map_err(|source| file("Error writing", &path, source))?;
    let mut lines: Vec<String> = certificates
        .iter()
        .map(|name| format!("==> Revoked {}", name.display()))
        .collect();
    lines.push(format!(
        "==> Saved {}: copy it to every machine that has it as ca_file",
        ca.display()
    ));
    Ok(lines)
}

/// Loads the authority in the options; returns the paths of its certificate and key, too.
fn authority(dir: &Path, options: &CertOptions) -> Result<(PathBuf, PathBuf, Authority), TlsError> {
    let (ca, key) = ca_files(&options.domain);
    let ca = options.ca.clone().unwrap_or_else(|| PathBuf::from(ca));
    let key = options.key.clone().unwrap_or_else(|| PathBuf::from(key));
    let ca_pem = read("Error reading CA:", &dir.join(&ca))?;
    let key_pem = read("Error reading CA key:", &dir.join(&key))?;
    Ok((ca, key, Authority::from_pem(&ca_pem, &key_pem)?))
}

/// Certificate files of one datacenter from [`issue_for_dev`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DevFiles {
    /// The datacenter.
    pub datacenter: String,
    /// For its servers.
    pub server: Files,
    /// For its gateways.
    pub gateway: Files,
    /// For its agents.
    pub agent: Files,
}

/// For `causeway dev` and tests: creates an authority, unless there is one, and certificates for a
/// server, a gateway and an agent of each datacenter, valid for a year. Each call issues new ones
/// with the next number.
pub fn issue_for_dev(
    dir: &Path,
    domain: &str,
    datacenters: &[&str],
) -> Result<Vec<DevFiles>, TlsError> {
    std::fs::create_dir_all(dir).map_err(|source| file("Error creating", dir, source))?;
    let ca = CaOptions {
        domain: domain.to_owned(),
        ..CaOptions::default()
    };
    match create_ca(dir, &ca) {
        Ok(_) | Err(TlsError::Exists(_)) => {}
        Err(e) => return Err(e),
    }

    let make = |kind, datacenter: &str| -> Result<Files, TlsError> {
        let options = CertOptions {
            datacenter: datacenter.to_owned(),
            domain: domain.to_owned(),
            ..CertOptions::new(kind)
        };
        let (_, cert, key) = issue(dir, &options)?;
        Ok(Files {
            ca: vec![dir.join(ca_files(domain).0)],
            cert: Some(dir.join(cert)),
            key: Some(dir.join(key)),
        })
    };

    datacenters
        .iter()
        .map(|dc| {
            Ok(DevFiles {
                datacenter: (*dc).to_owned(),
                server: make(Kind::Server, dc)?,
                gateway: make(Kind::Gateway, dc)?,
                agent: make(Kind::Client, dc)?,
            })
        })
        .collect()
}

fn read(what: &'static str, path: &Path) -> Result<Vec<u8>, TlsError> {
    crate::in_force::read_pem(path)
        .map(String::into_bytes)
        .map_err(|source| file(what, path, source))
}

/// Creates a file and never overwrites one. Secrets are readable only by their owner from the
/// start.
fn write_new(path: &Path, text: &str, secret: bool) -> Result<(), TlsError> {
    let mut options = std::fs::OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, if secret { 0o600 } else { 0o644 });
    let mut out = options.open(path).map_err(|source| match source.kind() {
        std::io::ErrorKind::AlreadyExists => TlsError::Exists(path.display().to_string()),
        _ => file("Error writing", path, source),
    })?;
    out.write_all(text.as_bytes())
        .and_then(|()| out.sync_all())
        .map_err(|source| file("Error writing", path, source))
}

fn file(what: &'static str, path: &Path, source: std::io::Error) -> TlsError {
    TlsError::File {
        what,
        path: path.display().to_string(),
        source,
    }
}
