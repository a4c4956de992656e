//! Loads certificate files and watches them for changes.
#![allow(
    clippy::disallowed_methods,
    reason = "this is the file that reads the disk and the clock for material"
)]

use std::collections::BTreeMap;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwap;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use super::parse::{self, Current, FileContents};
use super::{Files, LoadError, Material, StagedMaterial};
use crate::in_force;
use crate::issue::encoding::{CERTIFICATE, to_pem};
use crate::trust::expiry::ExpiryLog;
use crate::trust::tls_builders::TlsBuilders;

/// Where operating systems keep their CA bundle.
const SYSTEM_BUNDLES: &[&str] = &[
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
    "/usr/local/etc/ssl/cert.pem",
];

/// The CA bundle that `SSL_CERT_FILE` names, if it is set, then that of the operating system, if
/// there is one.
pub fn system_bundles() -> impl Iterator<Item = PathBuf> {
    let named = std::env::var_os("SSL_CERT_FILE")
        .filter(|name| !name.is_empty())
        .map(PathBuf::from);
    named.into_iter().chain(
        SYSTEM_BUNDLES
            .iter()
            .map(PathBuf::from)
            .find(|path| path.is_file()),
    )
}

/// Reads the certificates of a PEM file, and leaves out whatever else it holds, such as a key.
pub fn read_authorities(path: &Path) -> Result<String, LoadError> {
    let bytes = read_file(path)?;
    let found = CertificateDer::pem_slice_iter(&bytes).flatten();
    let text: String = found.map(|der| to_pem(CERTIFICATE, &der)).collect();
    if text.is_empty() {
        let advice = "convert it with `openssl x509 -inform der`";
        return Err(LoadError(format!(
            "{} holds no certificate in PEM form: {advice}",
            path.display()
        )));
    }
    Ok(text)
}

pub(super) fn system_bundle() -> Result<PathBuf, LoadError> {
    system_bundles().next().ok_or_else(|| {
        LoadError(
            "this system has no bundle of CAs in a known place: install ca-certificates, or name \
             one in SSL_CERT_FILE"
                .to_owned(),
        )
    })
}

pub(super) fn load(
    files: &Files,
    domain: &str,
    own_is_trusted: bool,
) -> Result<Current, LoadError> {
    parse::parse(&read(files)?, domain, own_is_trusted, SystemTime::now())
}

/// Loads the files if their digest differs from `known`.
pub(super) fn load_changed(
    files: &Files,
    domain: &str,
    own_is_trusted: bool,
    known: &[u8; 32],
) -> Result<Option<Current>, LoadError> {
    let raw = read(files)?;
    if parse::digest(&raw) == *known {
        return Ok(None);
    }
    parse::parse(&raw, domain, own_is_trusted, SystemTime::now()).map(Some)
}

fn read(files: &Files) -> Result<FileContents, LoadError> {
    let mut ca = Vec::new();
    for path in &files.ca {
        if path.is_dir() {
            ca.extend(read_directory(path)?);
        } else {
            ca.push((path.clone(), read_file(path)?));
        }
    }
    if ca.is_empty() && !files.ca.is_empty() {
        let named: Vec<_> = files.ca.iter().map(|p| p.display().to_string()).collect();
        return Err(LoadError(format!(
            "{}: the file contains no CA certificate",
            named.join(", ")
        )));
    }
    let one = |path: &Option<PathBuf>| {
        path.as_ref()
            .map(|p| read_file(p).map(|bytes| (p.clone(), bytes)))
            .transpose()
    };
    let mut cert = one(&files.cert)?;
    let mut key = one(&files.key)?;
    // Files with one data directory share one reading of its ledger. That of the CAs comes last.
    let mut ledger = in_force::Ledger::default();
    let mut ledger_directory = None;
    for (path, bytes) in cert.iter_mut().chain(&mut key).chain(&mut ca) {
        let directory = Some(in_force::data_dir(path));
        if directory != ledger_directory {
            ledger_directory = directory;
            ledger = in_force::ledger_of(path).map_err(|error| LoadError(error.to_string()))?;
        }
        if let Some(text) = ledger.apply(&String::from_utf8_lossy(bytes)) {
            *bytes = text.into_bytes();
        }
    }
    Ok(FileContents {
        ca,
        cert,
        key,
        ledger,
    })
}

/// Reads all regular files in a directory, sorted by name. Skips sub-directories and dot files
/// (Kubernetes keeps old versions there).
fn read_directory(path: &Path) -> Result<Vec<(PathBuf, Vec<u8>)>, LoadError> {
    let unreadable =
        |e: std::io::Error| LoadError(format!("{}: cannot be listed: {e}", path.display()));
    let mut names = Vec::new();
    for entry in std::fs::read_dir(path).map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
        let file = entry.path();
        if !entry.file_name().to_string_lossy().starts_with('.') && file.is_file() {
            names.push(file);
        }
    }
    names.sort();
    names
        .into_iter()
        .map(|file| read_file(&file).map(|bytes| (file, bytes)))
        .collect()
}

/// The contents that [`save_or_keep`] could not write.
static UNSAVED: parking_lot::Mutex<BTreeMap<PathBuf, String>> =
    parking_lot::Mutex::new(BTreeMap::new());

/// Writes a certificate with its key. If that fails, this process still reads the new content at
/// that path, so that a full disk does not let its certificate expire.
pub fn save_or_keep(path: &Path, text: String) -> std::io::Result<()> {
    let saved = causeway_util::files::replace(path, &text, causeway_util::files::PRIVATE);
    match saved {
        Ok(()) => UNSAVED.lock().remove(path),
        Err(_) => UNSAVED.lock().insert(path.to_owned(), text),
    };
    saved
}

fn read_file(path: &Path) -> Result<Vec<u8>, LoadError> {
    if let Some(text) = UNSAVED.lock().get(path) {
        return Ok(text.clone().into_bytes());
    }
    let unreadable = |e: std::io::Error| {
        let hint = match e.kind() {
            std::io::ErrorKind::NotFound => ": look at the path in the configuration",
            std::io::ErrorKind::PermissionDenied => ": let the user that causeway runs as read it",
            _ => "",
        };
        LoadError(format!("{}: cannot be read: {e}{hint}", path.display()))
    };
    let bytes = causeway_util::files::read(path).map_err(unreadable)?;
    in_force::decode_pem(&bytes)
        .map(String::into_bytes)
        .map_err(unreadable)
}

impl Material {
    /// Loads and validates the files: the key matches the certificate, which a trusted authority
    /// signed and which has not expired.
    ///
    /// Reads the disk. Clocks may be off by an hour ([`crate::verify::CLOCK_SKEW_TOLERANCE`]).
    /// Expired authorities are skipped.
    pub fn load(files: Files, domain: &str) -> Result<Arc<Self>, LoadError> {
        Self::new(files, domain, true)
    }

    /// As [`Material::load`], for an agent whose certificate comes from its servers
    /// ([`crate::trust::agents`]): only they trust its authority.
    pub fn for_agent(files: Files, domain: &str) -> Result<Arc<Self>, LoadError> {
        Self::new(files, domain, false)
    }

    /// Trusts the authorities in a text, and has no certificate. It cannot be reloaded.
    pub fn trusting(pem: &str, domain: &str) -> Result<Arc<Self>, LoadError> {
        let raw = FileContents {
            ca: vec![("the servers' CA file".into(), pem.into())],
            cert: None,
            key: None,
            ledger: in_force::Ledger::default(),
        };
        let current = parse::parse(&raw, domain, true, SystemTime::now())?;
        Self::with(
            Files {
                ca: Vec::new(),
                cert: None,
                key: None,
            },
            domain,
            true,
            current,
        )
    }

    fn new(files: Files, domain: &str, own_is_trusted: bool) -> Result<Arc<Self>, LoadError> {
        let current = load(&files, domain, own_is_trusted)?;
        Self::with(files, domain, own_is_trusted, current)
    }

    fn with(
        files: Files,
        domain: &str,
        own_is_trusted: bool,
        current: Current,
    ) -> Result<Arc<Self>, LoadError> {
        Ok(Arc::new(Self {
            files: ArcSwap::from_pointee(files),
            domain: domain.to_owned(),
            current: ArcSwap::from_pointee(current),
            changes: tokio::sync::watch::Sender::new(0),
            builders: TlsBuilders::new()?,
            own_is_trusted,
            awaits_until: OnceLock::new(),
            agents: Default::default(),
            unknown_client: Default::default(),
            datacenter: OnceLock::new(),
            readmitted: ArcSwap::default(),
            refused_callers: Default::default(),
            renewal_obstacle: Default::default(),
        }))
    }

    /// Trusts the operating system's authorities and has no certificate: for commands that connect
    /// outside the federation.
    pub fn system() -> Result<Arc<Self>, LoadError> {
        Self::load(
            Files {
                ca: vec![system_bundle()?],
                cert: None,
                key: None,
            },
            "",
        )
    }

    /// Reloads the files; `Ok(true)`: they changed. On an error the current contents stay in use.
    pub fn reload(&self) -> Result<bool, LoadError> {
        let files = self.files.load_full();
        let known = self.current.load().digest;
        let changed = load_changed(&files, &self.domain, self.own_is_trusted, &known)?;
        Ok(changed.is_some_and(|new| self.replace_current(new)))
    }

    /// Loads and validates other files without using them until [`Material::commit`], so that
    /// several materials can change together.
    pub fn stage(&self, files: Files) -> Result<StagedMaterial, LoadError> {
        let current = load(&files, &self.domain, self.own_is_trusted)?;
        Ok(StagedMaterial {
            files,
            domain: self.domain.clone(),
            current,
        })
    }

    /// Reloads changed files at this interval, until `stop` completes. Errors are logged once, and
    /// the current contents stay in use. Warns from 60 days before our certificate expires.
    ///
    /// Compares contents, not modification times, which may be coarse or wrong; the files are
    /// small.
    pub async fn watch(self: Arc<Self>, interval: Duration, stop: impl Future<Output = ()> + Send) {
        let mut stop = pin!(stop);
        let mut last_error = String::new();
        let mut expiry = ExpiryLog::default();

        loop {
            if let Some(notice) = self
                .validity()
                .and_then(|validity| expiry.due(validity, SystemTime::now()))
            {
                tracing::warn!(material = %self, %notice, "renew a certificate");
            }
            tokio::select! {
                () = &mut stop => return,
                () = tokio::time::sleep(interval) => {}
            }

            let this = self.clone();
            let outcome = tokio::select! {
                () = &mut stop => return,
                outcome = tokio::task::spawn_blocking(move || this.reload()) => outcome,
            };

            match outcome {
                Ok(Ok(changed)) => {
                    last_error.clear();
                    if changed {
                        tracing::info!(material = %self, "certificates reloaded");
                    }
                }
                Ok(Err(LoadError(text))) if text != last_error => {
                    tracing::error!(error = %text, "cannot use the renewed certificates; keeping the current ones");
                    last_error = text;
                }
                Ok(Err(_)) => {}
                Err(error) => tracing::error!(%error, "cannot read certificates"),
            }
        }
    }
}
