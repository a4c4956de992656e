//! Decides which certificates, keys and tokens are in force.
//!
//! Configuration files belong to the operator, who may make them read-only or copy old ones back. So a
//! node records each renewal and rotation in a [`Ledger`] in its data directory, and [`read`] applies
//! that to a file. A retired secret gives way to its successor, and anything else stays as written.
//!
//! [`replace`] saves the ledger before it updates any file, and readers take the files before the
//! ledger. A certificate and its key therefore change together, also in a crash.

mod ledger;

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use causeway_util::{files, text};

pub use self::ledger::{Ledger, contains, fingerprint, secrets};

/// The name of the ledger in the data directory.
pub const LEDGER_FILE: &str = "rotated-secrets";
/// The directory with current copies of the configuration files, in the data directory.
pub const COPY_DIRECTORY: &str = "current-config";

static DATA_DIR: OnceLock<PathBuf> = OnceLock::new();

/// Names the data directory of the node that this process runs. Only the first call has an effect.
pub fn set_data_dir(directory: &Path) {
    DATA_DIR.get_or_init(|| directory.to_owned());
}

/// The data directory whose ledger applies to a file. A command finds it beside the file, as in a
/// generated directory, unless `CAUSEWAY_DATA_DIR` names it.
pub fn data_dir(file: &Path) -> PathBuf {
    let named = || std::env::var_os("CAUSEWAY_DATA_DIR").map(PathBuf::from);
    DATA_DIR
        .get()
        .cloned()
        .or_else(named)
        .unwrap_or_else(|| file.with_file_name("data"))
}

fn load(path: &Path) -> io::Result<Ledger> {
    let failed = |reason: &dyn std::fmt::Display| {
        io::Error::other(format!(
            "{} has the renewed and rotated secrets, and {reason}. Repair it, or delete it once the \
             configuration files are current",
            path.display()
        ))
    };
    match files::read_text(path) {
        Ok(text) => Ledger::parse(&text).ok_or_else(|| failed(&"is damaged")),
        Err(error) => match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory => Ok(Ledger::default()),
            // A user may have access to the files alone, which are current where the node can write them.
            ErrorKind::PermissionDenied if DATA_DIR.get().is_none() => Ok(Ledger::default()),
            _ => Err(failed(&format!("cannot be read: {error}"))),
        },
    }
}

/// The ledger that applies to a file.
pub fn ledger_of(file: &Path) -> io::Result<Ledger> {
    ledger_in(&data_dir(file))
}

/// The ledger of a data directory.
pub fn ledger_in(directory: &Path) -> io::Result<Ledger> {
    load(&directory.join(LEDGER_FILE))
}

/// Reads a text file as it is in force, without a byte order mark.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    let bytes = files::read(&path)?;
    let text = text::decode(&bytes).map_err(|error| io::Error::other(format!("it {error}")))?;
    Ok(ledger_of(path.as_ref())?
        .apply(text)
        .unwrap_or_else(|| text.to_owned()))
}

/// The text of a PEM file, whose comments may have any encoding.
pub(crate) fn decode_pem(bytes: &[u8]) -> io::Result<String> {
    match (bytes, text::decode(bytes)) {
        ([0x30, 0x80..=0xff, ..], _) => Err(io::Error::other(
            "it is DER: convert it to PEM with `openssl x509 -inform der` or `openssl pkey -inform der`",
        )),
        (_, Err(error @ text::TextError::Utf16)) => Err(io::Error::other(format!("it {error}"))),
        // Files that were joined with `cat` may each have had a mark, or no final line break.
        _ => Ok(String::from_utf8_lossy(bytes)
            .replace('\u{feff}', "")
            .replace("----------BEGIN", "-----\n-----BEGIN")),
    }
}

/// Reads a PEM file as it is written, for material that the operator brings.
pub fn read_new_pem(path: impl AsRef<Path>) -> io::Result<String> {
    decode_pem(&files::read(path)?)
}

/// Reads a PEM file as it is in force.
pub fn read_pem(path: impl AsRef<Path>) -> io::Result<String> {
    let text = read_new_pem(&path)?;
    Ok(ledger_of(path.as_ref())?.apply(&text).unwrap_or(text))
}

/// Changes this node's ledger, and then updates those of these files that can be written. Scripts,
/// backups and earlier releases read them. A node without a data directory must write them all.
pub fn replace<'a>(
    paths: impl IntoIterator<Item = &'a PathBuf>,
    change: impl FnOnce(&mut Ledger),
) -> io::Result<()> {
    static WRITER: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    let _one = WRITER.lock();
    let named = |path: &Path, error| {
        io::Error::other(format!("{} cannot be changed: {error}", path.display()))
    };
    let file = DATA_DIR.get().map(|directory| directory.join(LEDGER_FILE));
    let before = file.as_deref().map(load).transpose()?.unwrap_or_default();
    let mut ledger = before.clone();
    change(&mut ledger);
    if let Some(file) = &file
        && ledger != before
    {
        files::replace(file, ledger.encode(), files::PRIVATE)
            .map_err(|error| named(file, error))?;
    }
    for path in paths {
        let text = files::read_text(path)
            .ok()
            .and_then(|text| ledger.apply(&text));
        match text.map(|text| files::update(path, text)) {
            Some(Err(error)) if file.is_none() => return Err(named(path, error)),
            Some(Err(error)) => {
                tracing::info!(file = %path.display(), %error, "a file keeps its retired secret; the data directory has the new one")
            }
            Some(Ok(())) | None => {}
        }
    }
    Ok(())
}
