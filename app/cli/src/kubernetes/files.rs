//! The configuration, certificates and tokens of a datacenter, which its servers share through a
//! Secret.

use std::path::Path;

use causeway_kubernetes::Files;
use causeway_util::files;

/// The servers' configuration. A directory or a Secret that has it is complete.
pub(super) const SETTINGS: &str = "server.json";

/// Reads the shared files of a datacenter's directory.
pub(super) fn read(dir: &Path) -> Result<Files, String> {
    let failed = |error: std::io::Error| format!("cannot read {}: {error}", dir.display());
    let mut all = Files::new();
    for entry in std::fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name == SETTINGS || name == "token" || name.ends_with(".pem") {
            all.insert(
                name,
                causeway_certs::in_force::read_pem(entry.path())
                    .map_err(failed)?
                    .into_bytes(),
            );
        }
    }
    if !all.contains_key(SETTINGS) {
        return Err(format!("{} has no {SETTINGS}", dir.display()));
    }
    Ok(all)
}

/// Writes the files into a directory, the configuration last.
pub(super) fn write(dir: &Path, all: &Files) -> Result<(), String> {
    let mut all = Vec::from_iter(all);
    all.sort_by_key(|(name, _)| *name == SETTINGS);
    for (name, bytes) in all {
        let path = dir.join(name);
        files::replace(&path, bytes, files::PRIVATE)
            .map_err(|error| format!("cannot write {}: {error}", path.display()))?;
    }
    Ok(())
}

/// Refuses the files of another datacenter, which an earlier installation may have left.
pub(super) fn check_owner(
    all: &Files,
    place: &str,
    datacenter: &str,
    domain: &str,
) -> Result<(), String> {
    if all.contains_key(&format!("{datacenter}-server-{domain}-0.pem")) {
        return Ok(());
    }
    Err(format!(
        "{place} does not belong to the datacenter {datacenter} in the domain {domain}; restore \
         the earlier names, or delete the Secret and the volumes to start again"
    ))
}
