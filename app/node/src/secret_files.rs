//! The files that hold this node's secrets. [`in_force`] decides what they mean.
//!
//! Once one of them has a retired secret, the node keeps a current copy of all in its data directory,
//! for backups, new machines and other programs. It never reads that copy.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use causeway_certs::authority::Authority;
use causeway_certs::in_force::{self, COPY_DIRECTORY, Ledger};
use causeway_config::plan::Plan;
use causeway_config::plan::sources::Sources;
use causeway_util::files;
use parking_lot::Mutex;

use crate::acl;

/// Maximum size of files that are searched for secrets.
const MAX_FILE_BYTES: u64 = 1 << 20;
const REVIEW_INTERVAL: Duration = Duration::from_secs(3);

/// All methods but [`SecretFiles::outdated`] and [`SecretFiles::keep`] block.
pub(super) struct SecretFiles {
    sources: Sources,
    plan: Plan,
    /// The names of the files with retired secrets.
    outdated: Mutex<String>,
    /// The ledger and the files as of the last review. It is held during one.
    reviewed: Mutex<(Ledger, ChangeTimes)>,
}

type ChangeTimes = BTreeMap<PathBuf, Option<(i64, i64)>>;

impl SecretFiles {
    pub(super) fn new(sources: Sources, plan: Plan) -> Self {
        Self {
            sources,
            plan,
            outdated: Mutex::default(),
            reviewed: Mutex::default(),
        }
    }

    fn paths(&self) -> BTreeSet<PathBuf> {
        let is_small = |path: &PathBuf| {
            path.metadata()
                .is_ok_and(|file| file.is_file() && file.len() <= MAX_FILE_BYTES)
        };
        files_with_secrets(&self.sources, &self.plan)
            .into_iter()
            .filter(is_small)
            .collect()
    }

    /// The texts of the files, as they are in force.
    pub(super) fn texts(&self) -> Vec<String> {
        self.paths().iter().flat_map(in_force::read_pem).collect()
    }

    /// Retires the first secret of each pair for the second. A node does not keep the successor of a
    /// secret that it never had.
    pub(super) fn replace(&self, pairs: &[(String, String)]) -> io::Result<()> {
        let mut paths = self.paths();
        paths.extend(other_roles(&self.sources, &self.plan.datacenter));
        let texts = Vec::from_iter(paths.iter().flat_map(in_force::read_pem));
        in_force::replace(&paths, |ledger| {
            for (old, new) in pairs {
                if texts
                    .iter()
                    .any(|text| in_force::contains(text, old) || in_force::contains(text, new))
                {
                    ledger.record(old, new);
                }
            }
        })?;
        self.review()
    }

    /// The names of the files whose retired secrets are ignored.
    pub(super) fn outdated(&self) -> Option<String> {
        Some(self.outdated.lock().clone()).filter(|names| !names.is_empty())
    }

    /// Follows renewals and the operator's changes.
    pub(super) async fn keep(self: Arc<Self>) {
        let mut is_first = true;
        let mut is_failing = false;
        loop {
            let this = self.clone();
            let review = move || {
                if is_first {
                    this.forget_removed_ca_key()?;
                }
                this.review()
            };
            let result = tokio::task::spawn_blocking(review)
                .await
                .unwrap_or_else(|error| Err(error.into()));
            if let (Err(error), false) = (&result, is_failing) {
                tracing::warn!(%error, "cannot keep the current copy of the configuration; retrying");
            }
            is_failing = result.is_err();
            is_first &= is_failing;
            tokio::time::sleep(REVIEW_INTERVAL).await;
        }
    }

    /// An operator who takes the CA key away means its successor too.
    fn forget_removed_ca_key(&self) -> io::Result<()> {
        // The ledger may have the only copy, which a late mount must not destroy.
        if let Some(file) = self
            .plan
            .gateway
            .as_ref()
            .and_then(|gateway| gateway.ca_key.as_ref())
            && self
                .plan
                .data_dir
                .as_ref()
                .is_some_and(|data| data.join(COPY_DIRECTORY).exists())
        {
            if !file.exists() {
                tracing::warn!(
                    "the data directory may hold a rotated CA key; to delete it, remove gateway.ca_key_file and restart"
                );
            }
            return Ok(());
        }
        in_force::replace([], |ledger| {
            if !ledger.is_empty() {
                let texts = self.texts();
                let is_ca_key = |key: &str| {
                    texts
                        .iter()
                        .any(|text| Authority::from_pem(text.as_bytes(), key.as_bytes()).is_ok())
                };
                ledger.forget(|secret| {
                    !texts.iter().any(|text| in_force::contains(text, secret)) && is_ca_key(secret)
                });
            }
        })
    }

    fn review(&self) -> io::Result<()> {
        use std::os::unix::fs::MetadataExt;

        let Some(copy) = self
            .plan
            .data_dir
            .as_ref()
            .map(|data| data.join(COPY_DIRECTORY))
        else {
            return Ok(());
        };
        let mut reviewed = self.reviewed.lock();
        let ledger = in_force::ledger_of(&copy)?;
        if ledger.is_empty() && !copy.exists() {
            return Ok(());
        }
        // Tools that copy files may keep their modification time, but cannot keep this one.
        let changed_at = |path: &Path| {
            path.metadata()
                .ok()
                .map(|file| (file.ctime(), file.ctime_nsec()))
        };
        let now: (_, ChangeTimes) = (
            ledger,
            self.paths()
                .into_iter()
                .map(|path| (path.clone(), changed_at(&path)))
                .collect(),
        );
        if *reviewed == now {
            return Ok(());
        }

        let mut outdated = Vec::new();
        let mut current = BTreeMap::new();
        for path in now
            .1
            .keys()
            .filter(|path| !path.ends_with(acl::TOKENS_FILE))
        {
            // The node uses no file that it cannot read.
            let Ok(mut bytes) = std::fs::read(path) else {
                continue;
            };
            let name = self.short_name(path);
            if let Some(text) = now.0.apply(&String::from_utf8_lossy(&bytes)) {
                outdated.push(name.display().to_string());
                bytes = text.into_bytes();
            }
            current.insert(copy.join(name), bytes);
        }
        outdated.sort();
        outdated.dedup();
        let names = outdated.join(", ");
        if std::mem::replace(&mut *self.outdated.lock(), names.clone()) != names
            && !names.is_empty()
        {
            tracing::info!(files = names, current = %copy.display(), "ignoring retired secrets in configuration files");
        }
        if !names.is_empty() || copy.exists() {
            write_copy(&copy, &current)?;
        }
        *reviewed = now;
        Ok(())
    }

    /// The path of a file within its configuration directory. Files from elsewhere go below `other`.
    fn short_name(&self, path: &Path) -> PathBuf {
        let absolute = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let path = absolute(path);
        let first = self.sources.paths.iter().find(|source| source.is_dir());
        let inside = first.and_then(|directory| path.strip_prefix(absolute(directory)).ok());
        match inside.filter(|name| name.iter().count() <= 2 && !name.starts_with("..")) {
            Some(name) => name.to_owned(),
            None => name_elsewhere(&path),
        }
    }
}

/// The name under which a copy of the configuration has a file from another directory.
pub fn name_elsewhere(path: &Path) -> PathBuf {
    Path::new("other").join(path.to_string_lossy().replace('/', "_"))
}

fn write_copy(directory: &Path, current: &BTreeMap<PathBuf, Vec<u8>>) -> io::Result<()> {
    let (mut there, below) = entries(directory);
    there.extend(below.iter().flat_map(|directory| entries(directory).0));
    there
        .iter()
        .filter(|path| !current.contains_key(*path))
        .try_for_each(std::fs::remove_file)?;
    let mut changed = current
        .iter()
        .filter(|(path, bytes)| !files::read(path).is_ok_and(|old| old == **bytes));
    changed.try_for_each(|(path, bytes)| files::replace(path, bytes, files::PRIVATE))
}

/// Files and subdirectories of a directory, without hidden ones; empty if it is unreadable.
fn entries(dir: &Path) -> (Vec<PathBuf>, Vec<PathBuf>) {
    let entries = std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .filter_map(Result::ok)
        .map(|entry| entry.path());
    let hidden = |path: &PathBuf| {
        path.file_name().is_some_and(|name| {
            name.to_string_lossy().starts_with('.')
                || name == COPY_DIRECTORY
                || name == in_force::LEDGER_FILE
        })
    };
    entries
        .filter(|path| !hidden(path))
        .partition(|path| !path.is_dir())
}

/// Files that may hold secrets of this node: its configuration, files beside and one directory
/// below it, and files that it names.
pub fn files_with_secrets(sources: &Sources, plan: &Plan) -> BTreeSet<PathBuf> {
    let mut all = BTreeSet::new();

    for path in &sources.paths {
        if path.is_dir() {
            let (files, directories) = entries(path);
            all.extend(files);
            let data = plan
                .data_dir
                .as_deref()
                .and_then(|dir| dir.canonicalize().ok());
            let below = directories
                .iter()
                .filter(|dir| dir.canonicalize().ok() != data);
            all.extend(below.flat_map(|dir| entries(dir).0));
        } else {
            all.insert(path.clone());
        }
    }

    for path in named_files(plan) {
        if path.is_dir() {
            all.extend(entries(&path).0);
        } else {
            all.insert(path);
        }
    }
    all.extend(plan.data_dir.as_ref().map(|dir| dir.join(acl::TOKENS_FILE)));
    all
}

/// The certificates, keys and directories of CAs that a configuration names.
pub fn named_files(plan: &Plan) -> BTreeSet<PathBuf> {
    let gateway = plan.gateway.as_ref();
    let https = plan.https_tls.as_ref().map(|https| &https.files);
    let mut all = BTreeSet::from_iter(gateway.and_then(|gateway| gateway.ca_key.clone()));
    for files in plan
        .tls
        .iter()
        .chain(gateway.map(|gateway| &gateway.tls))
        .chain(https)
    {
        all.extend(
            files
                .ca
                .iter()
                .chain(&files.cert)
                .chain(&files.key)
                .cloned(),
        );
    }
    all
}

/// Settings and authorities for a gateway, a server or an agent alone, which `federation join`
/// writes beside the datacenter's directory.
fn other_roles(sources: &Sources, datacenter: &str) -> BTreeSet<PathBuf> {
    let directories = sources
        .paths
        .iter()
        .filter_map(|path| path.canonicalize().ok());
    let outputs = directories
        .filter(|dir| dir.ends_with(datacenter))
        .filter_map(|dir| dir.parent().map(Path::to_owned));
    let files = [
        "gateway.json",
        "ca.pem",
        "server/server.json",
        "server/ca.pem",
        "agent/agent.json",
        "agent/ca.pem",
    ];
    let is_of_join = |out: &PathBuf| out.join("gateway.json").is_file();
    outputs
        .filter(is_of_join)
        .flat_map(|out| files.map(|file| out.join(file)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_join_wrote_beside_the_folder_are_found() {
        let out = tempfile::tempdir().unwrap();
        let out = out.path().canonicalize().unwrap();
        let write = |name: &str| files::replace(&out.join(name), "{}", 0o600).unwrap();
        let found = |datacenter| {
            other_roles(
                &Sources {
                    paths: vec![out.join("dc3")],
                    ..Sources::default()
                },
                datacenter,
            )
        };
        write("dc3/server.json");
        write("agent/agent.json");
        assert!(found("dc3").is_empty(), "not written by join");
        write("gateway.json");
        assert!(found("dc3").contains(&out.join("agent/agent.json")) && found("dc4").is_empty());
    }

    #[test]
    fn secrets_are_replaced_wherever_settings_have_them() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let write =
            |name: &str, text: &str, mode| files::replace(&dir.join(name), text, mode).unwrap();
        write(
            "server.json",
            r#"{"data_dir": "DIR/data", "encrypt": "oldAAAAAAAAAAAAAAAAAAA=="}"#,
            0o600,
        );
        write("token", "oldAAAAAAAAAAAAAAAAAAA==\n", 0o640);
        write(
            "agent/agent.json",
            r#"{"encrypt": "oldAAAAAAAAAAAAAAAAAAA=="}"#,
            0o600,
        );
        write("data/kept", "oldAAAAAAAAAAAAAAAAAAA==", 0o600);
        write("other.hcl", "datacenter = \"dc1\"", 0o644);
        let mut settings = causeway_config::options::Settings::default();
        let text = format!(
            r#"{{"data_dir": "{}", "bind_addr": "127.0.0.1"}}"#,
            dir.join("data").display()
        );
        settings.read_text("t", &text, false).unwrap();
        let plan = causeway_config::plan::plan(&settings).unwrap();
        let sources = Sources {
            paths: vec![dir.to_owned()],
            ..Sources::default()
        };
        let (files, pairs) = (
            SecretFiles::new(sources, plan),
            [(
                "oldAAAAAAAAAAAAAAAAAAA==".into(),
                "newAAAAAAAAAAAAAAAAAAA==".into(),
            )],
        );
        files.replace(&pairs).unwrap();
        let read = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap();
        assert_eq!(
            (
                read("token").as_str(),
                read("agent/agent.json").contains("newAAAAAAAAAAAAAAAAAAA==")
            ),
            ("newAAAAAAAAAAAAAAAAAAA==\n", true)
        );
        assert!(
            read("server.json").contains("newAAAAAAAAAAAAAAAAAAA==")
                && read("data/kept") == "oldAAAAAAAAAAAAAAAAAAA=="
        );
        let mode = std::os::unix::fs::PermissionsExt::mode(
            &std::fs::metadata(dir.join("token")).unwrap().permissions(),
        );
        assert_eq!(mode & 0o777, 0o640);
        // Without a ledger, a link cannot be replaced: its tool would restore the old secret.
        std::os::unix::fs::symlink(dir.join("data/kept"), dir.join("linked.json")).unwrap();
        let error = files.replace(&pairs).unwrap_err().to_string();
        assert!(
            error.contains("linked.json") && error.contains("symbolic link"),
            "{error}"
        );
    }
}
