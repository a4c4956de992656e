//! The user as which the agent runs, and the directories and files that it must own.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};

use super::bundle::is_config;
use super::changes::{Changes, run};
use super::occupant::{CONFIG_ROOT, Target};

pub(super) const USER: &str = "causeway";
pub(super) const STATE_DIRECTORY: &str = "/var/lib/causeway";

pub(super) struct Account {
    /// In a dry run, the user may not exist, and then owns nothing.
    user: Option<u32>,
    group: Option<u32>,
}

fn id(flag: &str) -> Option<u32> {
    run("id", &[flag, USER]).ok()?.trim().parse().ok()
}

/// Adds a directory and all below it, without following links.
fn walk(path: PathBuf, found: &mut Vec<PathBuf>) {
    if path
        .symlink_metadata()
        .is_ok_and(|metadata| metadata.is_dir())
    {
        for entry in fs::read_dir(&path).into_iter().flatten().flatten() {
            walk(entry.path(), found);
        }
    }
    found.push(path);
}

impl Account {
    /// Creates the user and the directories that the package would have created, and the target's.
    pub(super) fn prepare(target: &Target, changes: &mut Changes) -> Result<Self, String> {
        if id("-u").is_none() {
            let arguments = [
                "--system",
                "--user-group",
                "--home-dir",
                STATE_DIRECTORY,
                "--no-create-home",
                "--shell",
                "/usr/sbin/nologin",
                USER,
            ];
            let create = || run("useradd", &arguments).map(drop);
            changes.make(&format!("create the user and the group {USER}"), create)?;
        }
        let account = Self {
            user: id("-u"),
            group: id("-g"),
        };
        if target.is_member {
            return Ok(account);
        }
        account.own(Path::new(STATE_DIRECTORY), account.user, 0o750, changes)?;
        if target.directory.starts_with(CONFIG_ROOT) {
            account.own(Path::new(CONFIG_ROOT), Some(0), 0o770, changes)?;
        }
        if target.is_generated() {
            account.own(&target.directory, account.user, 0o750, changes)?;
        }
        Ok(account)
    }

    /// Makes a directory that only the agent and root can enter, unless the agent has it already.
    fn own(
        &self,
        directory: &Path,
        owner: Option<u32>,
        mode: u32,
        changes: &mut Changes,
    ) -> Result<(), String> {
        let is_ours = |it: Metadata| {
            Some(it.uid()) == self.user || Some(it.gid()) == self.group && it.mode() & 0o020 != 0
        };
        if directory.metadata().is_ok_and(is_ours) {
            return Ok(());
        }
        let verb = if directory.exists() { "open" } else { "create" };
        let what = format!("{verb} {} for the user {USER}", directory.display());
        changes.make(&what, || {
            fs::create_dir_all(directory)?;
            fs::set_permissions(directory, Permissions::from_mode(mode))?;
            std::os::unix::fs::chown(directory, owner, self.group)
        })
    }

    fn can_read(&self, file: &Metadata) -> bool {
        file.mode() & 0o004 != 0 || Some(file.gid()) == self.group && file.mode() & 0o040 != 0
    }

    /// Gives the agent the configuration files that it could not read. A new node also gets all of a
    /// generated directory. The packaged one may have other secrets, such as a join token, so there it
    /// gets only the entries in `placed`.
    pub(super) fn hand_over(
        &self,
        target: &Target,
        placed: &[&Path],
        changes: &mut Changes,
    ) -> Result<(), String> {
        let mut paths = Vec::new();
        for entry in fs::read_dir(&target.directory)
            .into_iter()
            .flatten()
            .flatten()
        {
            let name = PathBuf::from(entry.file_name());
            let is_unreadable = entry
                .metadata()
                .is_ok_and(|metadata| !self.can_read(&metadata));
            let is_placed = placed.iter().any(|path| path.starts_with(&name));
            let is_new = !target.is_member && (target.is_generated() || is_placed);
            if is_new || is_config(&name) && is_unreadable {
                walk(entry.path(), &mut paths);
            }
        }
        // A further name of a file may be anywhere, so its owner stays.
        let is_due = |metadata: Metadata| {
            Some(metadata.uid()) != self.user && (metadata.is_dir() || metadata.nlink() == 1)
        };
        paths.retain(|path| path.symlink_metadata().is_ok_and(is_due));
        if paths.is_empty() {
            return Ok(());
        }
        let what = format!(
            "give the files in {} to the user {USER}",
            target.directory.display()
        );
        changes.make(&what, || paths.iter().try_for_each(|path| self.give(path)))
    }

    pub(super) fn give(&self, path: &Path) -> io::Result<()> {
        lchown(path, self.user, self.group)
    }
}
