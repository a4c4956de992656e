//! Takes over the state of a Consul agent from its data directory, without changing its files. It
//! does so again if Consul has run there since, as it does during a rollback.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use causeway_agent::registry::consul_registration::consul_registration;
use causeway_agent::registry::{self, Subdirectory};
use causeway_util::clock::since_epoch;
use causeway_util::files;
use ring::digest::{SHA256, digest};
use serde_json::Value;

use super::DataDirError;

/// The file that marks the takeover as complete, and lists the digests of Consul's files at that
/// time. It keeps a service that is deregistered later from coming back.
const COMPLETION_FILE: &str = "taken-over";
const COMPLETION_HEADING: &str =
    "# The SHA-256 digests of Consul's files when they were taken over";
/// The line that [`COMPLETION_FILE`] has from the backup to the end of a repeated takeover. While
/// it is there, this agent's registrations are only partial copies of Consul's.
const IN_PROGRESS: &str = "# A repeated takeover is in progress";
/// The file to which every run of a Consul agent appends.
const GOSSIP_LOG: &str = "serf/local.snapshot";
/// The file with the persisted agent tokens, in both products.
const TOKENS_FILE: &str = "acl-tokens.json";
/// The file with the gossip keys, in both products.
const KEYRING_FILE: &str = "serf/local.keyring";
/// The directory for this agent's registrations and tokens from before a rollback.
const REPLACED_DIRECTORY: &str = "before-rollback";
/// The directories that hold all registrations.
const REGISTRATIONS: [Subdirectory; 2] = [Subdirectory::Services, Subdirectory::Checks];

fn failed(path: &Path, what: &'static str) -> impl FnOnce(io::Error) -> DataDirError + use<> {
    let path = path.to_owned();
    move |source| DataDirError::Io { path, what, source }
}

/// The contents of a file; `None`: it does not exist.
fn read(path: &Path) -> Result<Option<Vec<u8>>, DataDirError> {
    match files::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        bytes => bytes.map(Some).map_err(failed(path, "cannot be read")),
    }
}

fn write(path: &Path, contents: impl AsRef<[u8]>) -> Result<(), DataDirError> {
    files::replace(path, contents.as_ref(), files::PRIVATE)
        .map_err(failed(path, "cannot be written"))
}

/// Removes a directory, if it exists.
fn remove(path: &Path) -> Result<(), DataDirError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(failed(path, "cannot be removed")),
    }
}

fn has_line(text: &str, line: &str) -> bool {
    text.lines().any(|other| other == line)
}

fn hex_digest(bytes: &[u8]) -> String {
    let digest = digest(&SHA256, bytes);
    digest
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

/// Consul's registrations, and the evidence of its runs.
struct ConsulFiles {
    saved: Vec<(Subdirectory, PathBuf, Vec<u8>)>,
    digests: BTreeSet<String>,
}

impl ConsulFiles {
    fn read(consul: &Path) -> Result<Self, DataDirError> {
        let mut saved = Vec::new();
        for subdirectory in Subdirectory::ALL {
            for file in saved_files(&consul.join(subdirectory.name()))? {
                saved.extend(read(&file)?.map(|bytes| (subdirectory, file, bytes)));
            }
        }
        let log = read(&consul.join(GOSSIP_LOG))?;
        let contents = saved.iter().map(|(_, _, bytes)| bytes).chain(&log);
        let digests = contents.map(|bytes| hex_digest(bytes)).collect();
        Ok(Self { saved, digests })
    }

    /// The contents of [`COMPLETION_FILE`]. `tokens`: those of Consul's [`TOKENS_FILE`].
    fn completion(self, tokens: Option<&[u8]>) -> String {
        let lines = Vec::from_iter(self.digests.into_iter().chain(tokens.map(hex_digest)));
        format!("{COMPLETION_HEADING}\n{}\n", lines.join("\n"))
    }

    /// Whether Consul wrote anything after a takeover. Files that are gone do not count, since
    /// operators delete them after the move.
    fn is_newer_than(&self, completion: &str) -> bool {
        let known: BTreeSet<&str> = completion.lines().collect();
        self.digests
            .iter()
            .any(|digest| !known.contains(digest.as_str()))
    }
}

/// The namespace of Consul Enterprise that a file belongs to, unless it is the default one.
fn other_namespace(bytes: &[u8]) -> Option<String> {
    let file: Value = serde_json::from_slice(bytes).ok()?;
    let name = [&file["Service"], &file["Check"], &file]
        .into_iter()
        .find_map(|part| part["Namespace"].as_str())?;
    (!["", "default"].contains(&name)).then(|| name.to_owned())
}

/// Moves this agent's registrations out of the way, and keeps a copy of its tokens with them.
fn set_aside(own: &Path) -> Result<PathBuf, DataDirError> {
    let aside = own.join(REPLACED_DIRECTORY);
    fs::create_dir_all(&aside).map_err(failed(&aside, "cannot be created"))?;
    for name in REGISTRATIONS.map(Subdirectory::name) {
        let (from, to) = (own.join(name), aside.join(name));
        if !from.exists() {
            continue;
        }
        remove(&to)?;
        fs::rename(&from, &to).map_err(failed(&from, "cannot be moved"))?;
    }
    if let Some(tokens) = read(&own.join(TOKENS_FILE))? {
        write(&aside.join(TOKENS_FILE), tokens)?;
    }
    Ok(aside)
}

/// Copies Consul's registrations and persisted tokens into `own`, unless that was done after Consul
/// last ran. `keyring`: also copy its gossip keys, the first time.
pub(super) fn take_over(
    consul: &Path,
    own: &Path,
    node: &str,
    keyring: bool,
) -> Result<(), DataDirError> {
    let done = own.join(COMPLETION_FILE);
    let completion = read(&done)?.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    let found = match (ConsulFiles::read(consul), &completion) {
        (Ok(found), None) => found,
        (Err(error), None) => return Err(error),
        (found, Some(completion)) if has_line(completion, IN_PROGRESS) => {
            let found = found?;
            for name in REGISTRATIONS.map(Subdirectory::name) {
                remove(&own.join(name))?;
            }
            found
        }
        // Earlier releases left the file empty. Consul's files as they are now count as taken over.
        (Ok(found), Some(completion)) if completion.is_empty() => {
            let recorded = read(&consul.join(TOKENS_FILE))
                .and_then(|tokens| write(&done, found.completion(tokens.as_deref())));
            if let Err(error) = recorded {
                tracing::warn!(%error, "cannot record the state of Consul's files; a rollback to Consul before the next start will not be noticed");
            }
            return Ok(());
        }
        (Ok(found), Some(completion)) if found.is_newer_than(completion) => {
            let aside = set_aside(own)?;
            write(&done, format!("{IN_PROGRESS}\n{completion}"))?;
            tracing::warn!(earlier = %aside.display(), "Consul has run in this data directory since the last start; its services and checks replace those that were registered with Causeway before");
            found
        }
        (Ok(_), Some(_)) => return Ok(()),
        (Err(error), Some(_)) => {
            tracing::warn!(%error, "cannot tell whether Consul has run since the last start; keeping the services and checks of that start");
            return Ok(());
        }
    };

    let unix = since_epoch(SystemTime::now());
    let mut registrations = Vec::new();
    for (subdirectory, file, bytes) in &found.saved {
        // It would otherwise answer for a service of the same name in the default namespace.
        if let Some(namespace) = other_namespace(bytes) {
            tracing::warn!(file = %file.display(), namespace, "cannot take over a registration of Consul, since Causeway has no namespaces; register it again without one");
            continue;
        }
        match consul_registration(*subdirectory, bytes, unix) {
            Ok(registration) => registrations.push(registration),
            Err(error) => {
                tracing::warn!(file = %file.display(), %error, "cannot take over a registration of Consul; register it again");
                // The copy becomes a finding.
                let name = file.file_name().unwrap_or_default();
                write(
                    &files::aside(&own.join(subdirectory.name()).join(name)),
                    bytes,
                )?;
            }
        }
    }
    registry::save_all(own, node, registrations).map_err(failed(own, "cannot be written"))?;

    // Tokens that Consul has not changed since the last takeover may have been replaced here.
    let tokens = read(&consul.join(TOKENS_FILE))?;
    let known = completion.as_deref().unwrap_or_default();
    let new_tokens = tokens
        .clone()
        .filter(|bytes| !has_line(known, &hex_digest(bytes)));
    let keys = if keyring && completion.is_none() {
        read(&consul.join(KEYRING_FILE))?
    } else {
        None
    };
    for (name, bytes) in [(TOKENS_FILE, new_tokens), (KEYRING_FILE, keys)] {
        let to = own.join(name);
        if let Some(bytes) = bytes {
            fs::create_dir_all(to.parent().unwrap_or(own))
                .map_err(failed(&to, "cannot be created"))?;
            write(&to, bytes)?;
        }
    }

    write(&done, found.completion(tokens.as_deref()))?;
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

#[cfg(test)]
mod tests {
    use causeway_agent::registry::{Policy, Registry};
    use serde_json::json;

    use super::*;

    /// The data directory of a Consul agent.
    struct Machine(tempfile::TempDir);

    impl Machine {
        fn write(&self, name: &str, contents: &str) {
            let file = self.0.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, contents).unwrap();
        }

        fn register(&self, id: &str, namespace: &str) {
            let service = json!({"Service": {"ID": id, "Service": id, "Namespace": namespace}});
            self.write(&format!("services/{id}"), &service.to_string());
        }

        /// Starts Causeway, and asserts the IDs of its services.
        #[track_caller]
        fn start(&self, expected: &[&str]) -> Registry {
            let own = self.0.path().join("causeway");
            take_over(self.0.path(), &own, "node", true).unwrap();
            let registry = Registry::open(Some(own), "node", Policy::default()).unwrap();
            let mut ids: Vec<_> = registry
                .snapshot()
                .services
                .values()
                .map(|it| it.service.id.clone())
                .collect();
            ids.sort();
            assert_eq!(ids, expected);
            registry
        }
    }

    #[tokio::test]
    async fn the_program_that_ran_last_has_the_registrations() {
        let machine = Machine(tempfile::tempdir().unwrap());
        machine.register("db", "default");
        machine.register("web", "");
        machine.register("tenant", "shop");
        machine.write(GOSSIP_LOG, "leave\n");
        machine.write("serf/local.keyring", "of Consul");
        machine
            .start(&["db", "web"])
            .remove_service("db")
            .await
            .unwrap();
        machine.start(&["web"]);

        // Consul runs again, and its service "web" is deregistered.
        machine.write("causeway/serf/local.keyring", "rotated");
        fs::remove_file(machine.0.path().join("services/web")).unwrap();
        machine.write(GOSSIP_LOG, "leave\nleave\n");
        machine.start(&["db"]);
        let own = machine.0.path().join("causeway");
        assert_eq!(
            fs::read(own.join("serf/local.keyring")).unwrap(),
            b"rotated"
        );
        assert_eq!(
            saved_files(&own.join("before-rollback/services"))
                .unwrap()
                .len(),
            1
        );

        // The operator deletes Consul's files.
        for name in ["services", "serf"] {
            fs::remove_dir_all(machine.0.path().join(name)).unwrap();
            machine.start(&["db"]);
        }
    }

    #[test]
    fn a_repeated_takeover_that_fails_keeps_its_backup() {
        let machine = Machine(tempfile::tempdir().unwrap());
        let (consul, own) = (machine.0.path(), machine.0.path().join("causeway"));
        machine.register("db", "");
        machine.start(&["db"]);
        machine.write("causeway/services/mine", "of Causeway");

        // The start fails after it has copied the registrations, since it cannot read the tokens.
        machine.register("web", "");
        fs::create_dir(consul.join("acl-tokens.json")).unwrap();
        assert!(take_over(consul, &own, "node", true).is_err());
        assert_eq!(saved_files(&own.join("services")).unwrap().len(), 2);

        fs::remove_dir(consul.join("acl-tokens.json")).unwrap();
        fs::remove_file(consul.join("services/db")).unwrap();
        machine.start(&["web"]);
        assert!(own.join("before-rollback/services/mine").exists());
    }

    #[test]
    fn tokens_are_taken_over_again_only_if_consul_changed_them() {
        let machine = Machine(tempfile::tempdir().unwrap());
        let own = machine.0.path().join("causeway");
        let tokens_in = |directory: &Path| fs::read_to_string(directory.join(TOKENS_FILE)).unwrap();
        machine.register("db", "");
        machine.write(TOKENS_FILE, "first");
        machine.start(&["db"]);
        assert_eq!(tokens_in(&own), "first");

        machine.write("causeway/acl-tokens.json", "rotated");
        machine.write(GOSSIP_LOG, "leave\n");
        machine.start(&["db"]);
        assert_eq!(tokens_in(&own), "rotated");

        machine.write(TOKENS_FILE, "second");
        machine.write(GOSSIP_LOG, "leave\nleave\n");
        machine.start(&["db"]);
        assert_eq!(tokens_in(&own), "second");
        assert_eq!(tokens_in(&own.join(REPLACED_DIRECTORY)), "rotated");
    }

    #[test]
    fn a_rollback_is_noticed_after_a_takeover_that_listed_no_digests() {
        let machine = Machine(tempfile::tempdir().unwrap());
        machine.register("db", "");
        machine.write("causeway/taken-over", "");
        machine.start(&[]);
        machine.start(&[]);

        machine.write(GOSSIP_LOG, "leave\n");
        machine.start(&["db"]);
    }
}
