//! Takes over the state of a Consul agent from its data directory, once, and without changing its
//! files.

use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use causeway_agent::registry::consul_registration::consul_registration;
use causeway_agent::registry::{self, Subdirectory};
use causeway_util::files;

use super::DataDirError;

/// The file that marks the takeover as complete. It keeps a service that is deregistered later from
/// coming back.
const COMPLETION_FILE: &str = "taken-over";

fn failed(path: &Path, what: &'static str) -> impl FnOnce(io::Error) -> DataDirError + use<> {
    let path = path.to_owned();
    move |source| DataDirError::Io { path, what, source }
}

/// Copies Consul's registrations and persisted tokens into `own`, unless that was done. `keyring`:
/// also copy its gossip keys.
pub(super) fn take_over(
    consul: &Path,
    own: &Path,
    node: &str,
    keyring: bool,
) -> Result<(), DataDirError> {
    let done = own.join(COMPLETION_FILE);
    if done.exists() {
        return Ok(());
    }

    let unix = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    let mut registrations = Vec::new();
    for folder in Subdirectory::ALL {
        for file in saved_files(&consul.join(folder.name()))? {
            match consul_registration(
                folder,
                &fs::read(&file).map_err(failed(&file, "cannot be read"))?,
                unix,
            ) {
                Ok(registration) => registrations.push(registration),
                Err(error) => {
                    tracing::warn!(file = %file.display(), %error, "cannot take over a registration of Consul; register it again");
                }
            }
        }
    }
    registry::save_all(own, node, registrations).map_err(failed(own, "cannot be written"))?;

    for name in ["acl-tokens.json"]
        .into_iter()
        .chain(keyring.then_some("serf/local.keyring"))
    {
        let from = consul.join(name);
        let to = own.join(name);
        if from.exists() {
            let bytes = fs::read(&from).map_err(failed(&from, "cannot be read"))?;
            fs::create_dir_all(to.parent().unwrap_or(own))
                .map_err(failed(&to, "cannot be created"))?;
            files::replace(&to, bytes, files::PRIVATE).map_err(failed(&to, "cannot be written"))?;
        }
    }

    files::replace(&done, "", files::PUBLIC).map_err(failed(&done, "cannot be written"))?;
    tracing::info!(from = %consul.display(), to = %own.display(), "took over the services and checks of Consul, whose files stay unchanged");
    Ok(())
}

/// The complete files in one of Consul's directories. Those that it was still writing have a
/// suffix.
fn saved_files(directory: &Path) -> Result<Vec<PathBuf>, DataDirError> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.and_then(Iterator::collect::<io::Result<Vec<_>>>),
    };
    let paths = entries
        .map_err(failed(directory, "cannot be read"))?
        .into_iter()
        .map(|entry| entry.path());
    Ok(paths
        .filter(|path| path.is_file() && path.extension().is_none())
        .collect())
}
