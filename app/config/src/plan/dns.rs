//! Settings of DNS: its listeners for TLS, HTTPS and QUIC, and its zone files.

use std::net::SocketAddr;
use std::path::PathBuf;

use causeway_certs::material::Files;

use super::Plan;
use super::address::Checker;
use super::reader::{Reader, for_each_object};
use crate::options::{ConfigError, Def, table as t};

/// Listeners of encrypted DNS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EncryptedDns {
    /// DNS over TLS.
    pub tls: Vec<SocketAddr>,
    /// DNS over HTTPS.
    pub https: Vec<SocketAddr>,
    /// DNS over QUIC.
    pub quic: Vec<SocketAddr>,
    /// Its certificate and key.
    pub files: Files,
}

/// Reads the settings; `None`: no port is set. `common`: the agent's certificate; `asks`: the
/// servers issue it.
pub(super) fn encrypted(
    check: &Checker<'_>,
    common: &Files,
    asks: bool,
) -> Result<Option<EncryptedDns>, ConfigError> {
    let s = check.0;
    let ports: [&'static Def; 3] = [&t::PORTS_DNS_TLS, &t::PORTS_DNS_HTTPS, &t::PORTS_DNS_QUIC];
    let listen = |port: &Def| check.sockets(&t::ADDRESSES_DNS, check.port(port)?);
    let [tls, https, quic] = [listen(ports[0])?, listen(ports[1])?, listen(ports[2])?];
    let path = |def: &Def| s.optional_string(def).map(PathBuf::from);
    let files = match (path(&t::TLS_DNS_CERT_FILE), path(&t::TLS_DNS_KEY_FILE)) {
        (None, None) => common.clone(),
        // Any authority may have issued it, as long as clients trust it.
        (cert @ Some(_), key @ Some(_)) => Files {
            ca: Vec::new(),
            cert,
            key,
        },
        _ => {
            return Err(s.error(
                &t::TLS_DNS_CERT_FILE,
                "and \"tls.dns.key_file\" go together: set both or none",
            ));
        }
    };
    let open = [&tls, &https, &quic]
        .into_iter()
        .zip(ports)
        .find(|(addrs, _)| !addrs.is_empty());
    let Some((_, port)) = open else {
        return Ok(None);
    };
    if files.cert.is_none() && !asks {
        let needs = "needs \"cert_file\" and \"key_file\", or \"tls.dns.cert_file\" and \"tls.dns.key_file\"";
        return Err(s.error(port, needs));
    }
    Ok(Some(EncryptedDns {
        tls,
        https,
        quic,
        files,
    }))
}

/// A block of `dns_config.zones`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ZoneFile {
    pub name: String,
    pub file: PathBuf,
    /// The configuration file that has the block.
    pub origin: String,
}

impl Plan {
    /// The blocks of `dns_config.zones` in all configuration files. The zone files are not read.
    pub fn zone_files(&self) -> Result<Vec<ZoneFile>, ConfigError> {
        let mut zones = Vec::new();
        for (value, origin) in self.settings.raw(&t::DNS_ZONES) {
            for_each_object(value, origin, t::DNS_ZONES.key, &mut |object| {
                let reader = Reader::new(origin, t::DNS_ZONES.key, object);
                reader.reject_unknown_keys(&["name", "file"])?;
                let required = |key: &str| match reader.string(key)? {
                    text if text.is_empty() => Err(reader.error(
                        key,
                        r#"is missing: write { name = "corp.example", file = "corp.zone" }"#,
                    )),
                    text => Ok(text),
                };
                zones.push(ZoneFile {
                    name: required("name")?,
                    file: required("file")?.into(),
                    origin: origin.into(),
                });
                Ok(())
            })?;
        }
        Ok(zones)
    }
}
