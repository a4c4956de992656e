//! Remembers the certificates and keys with which this node entered a rotation of the CA. That shows
//! whether it has kept a key, and retires those that an operator has replaced by hand.
//!
//! The first line of the file has the fingerprint of the new CA. Each other one has a kind of secret, its
//! fingerprint and its file. All functions block.

use std::io;
use std::path::{Path, PathBuf};

use causeway_certs::in_force::{self, fingerprint};
use causeway_util::files;

/// The name of the file in the data directory.
pub(super) const FILE: &str = "rotation-outset";
pub(super) const CERTIFICATE: &str = "certificate";
pub(super) const KEY: &str = "key";

/// The first secret of this kind that is in force for a file.
fn current(kind: &str, path: &Path) -> Option<String> {
    let text = in_force::read_pem(path).ok()?;
    let end = if kind == KEY {
        "PRIVATE KEY-----"
    } else {
        "CERTIFICATE-----"
    };
    in_force::secrets(&text)
        .find(|block| block.ends_with(end))
        .map(str::to_owned)
}

fn read(file: &Path) -> io::Result<String> {
    match files::read_text(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        other => other,
    }
}

/// Each recorded secret's kind and fingerprint, with the one that is in its place now.
fn entries(text: &str) -> impl Iterator<Item = (&str, &str, String)> {
    text.lines().filter_map(|line| {
        let (kind, rest) = line.split_once(' ')?;
        let (before, path) = rest.split_once(' ')?;
        Some((kind, before, current(kind, Path::new(path))?))
    })
}

/// Records the secrets of these files, once for each new CA. `continues`: the last rotation is
/// unfinished, so its entries stay.
pub(super) fn begin(
    file: &Path,
    new_ca: &str,
    secrets: &[(&str, PathBuf)],
    continues: bool,
) -> io::Result<()> {
    let (earlier, head) = (read(file)?, fingerprint(new_ca));
    if earlier.starts_with(&head) {
        return Ok(());
    }
    let mut lines = vec![head];
    lines.extend(
        earlier
            .lines()
            .skip(1)
            .filter(|_| continues)
            .map(str::to_owned),
    );
    lines.extend(secrets.iter().filter_map(|(kind, path)| {
        Some(format!(
            "{kind} {} {}",
            fingerprint(&current(kind, path)?),
            path.display()
        ))
    }));
    files::replace(file, lines.join("\n"), files::PRIVATE)
}

/// Whether all private keys are known to differ from those at the outset.
pub(super) fn has_new_keys(file: &Path, new_ca: &str) -> io::Result<bool> {
    let text = read(file)?;
    Ok(text.starts_with(&fingerprint(new_ca))
        && entries(&text).all(|(kind, before, now)| kind != KEY || before != fingerprint(&now)))
}

/// Retires the secrets of the outset for those that have taken their places.
pub(super) fn finish(file: &Path) -> io::Result<()> {
    let text = read(file)?;
    let all = Vec::from_iter(entries(&text));
    let is_in_use = |before: &str| all.iter().any(|(_, _, now)| fingerprint(now) == before);
    in_force::replace([], |ledger| {
        all.iter()
            .filter(|(_, before, _)| !is_in_use(before))
            .for_each(|(_, before, now)| ledger.record_gone(before, now));
    })
}
