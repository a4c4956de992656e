//! The node that a configuration directory of this machine holds, and the one that `setup` installs.

use std::path::{Path, PathBuf};

use causeway_certs::in_force;
use causeway_config::options::{Settings, table as t};
use causeway_config::plan::own_directory;
use causeway_node::datadir::history::{self, Identity};
use causeway_node::machine::KEY_FILE;

/// The directory of the packaged unit, and the parent of generated directories.
pub(super) const CONFIG_ROOT: &str = "/etc/causeway";
/// The name of the unit's file, which each generated directory has too.
pub(super) const UNIT_FILE: &str = "causeway.service";

pub(super) struct Occupant {
    pub(super) directory: PathBuf,
    pub(super) settings: Settings,
    pub(super) data_dir: Option<PathBuf>,
    /// The name under which an agent has run with these files.
    pub(super) identity: Option<Identity>,
    /// Whether it has been part of a datacenter. A client that has only run alone has not.
    pub(super) is_member: bool,
    pub(super) is_running: bool,
}

impl Occupant {
    /// A directory that is missing or empty gives a node that has never run.
    pub(super) fn read(directory: &Path) -> Result<Self, String> {
        let mut settings = Settings::default();
        if directory.is_dir() {
            settings
                .read(directory, None)
                .map_err(|error| error.to_string())?;
        }
        let configured = settings.optional_string(&t::DATA_DIR);
        // The service resolves relative paths from the root.
        let data_dir = configured.map(|path| own_directory(Path::new("/").join(path)));
        let data = data_dir.as_deref();
        let identity = data.and_then(history::identity);
        let could_meet_others = settings.bool(&t::SERVER)
            || settings.is_set(&t::RETRY_JOIN)
            || settings.is_set(&t::START_JOIN)
            || data.is_some_and(|data| data.join("raft").exists())
            || data.is_some_and(|data| !history::saved_members(data).is_empty());
        Ok(Self {
            directory: directory.to_owned(),
            is_member: identity.is_some()
                && could_meet_others
                && !data.is_some_and(history::is_alone),
            is_running: data.is_some_and(history::is_in_use),
            settings,
            data_dir,
            identity,
        })
    }

    /// Whether it has the credentials of a machine that has joined.
    pub(super) fn has_joined(&self) -> bool {
        self.directory.join(KEY_FILE).exists()
    }

    /// Whether it is a member that has its configuration, which must then stay as it is. After the loss
    /// of the files alone, the data is still that of a member.
    pub(super) fn is_complete(&self) -> bool {
        let is_root = self.directory == Path::new(CONFIG_ROOT);
        let has_files = self.settings.is_set(&t::DATACENTER)
            || self.settings.bool(&t::SERVER)
            || is_root
                && (self.settings.is_set(&t::RETRY_JOIN) || self.settings.is_set(&t::START_JOIN));
        self.is_member && (has_files || self.is_running)
    }

    pub(super) fn datacenter(&self) -> String {
        if let Some(identity) = &self.identity
            && self.is_member
        {
            return identity.datacenter.clone();
        }
        let name = self.settings.string_or_default(&t::DATACENTER);
        name.to_ascii_lowercase()
    }

    /// The CAs that it trusts, as PEM. `None`: it has no such file.
    pub(super) fn authorities(&self) -> Option<String> {
        in_force::read_pem(self.settings.optional_string(&t::CA_FILE)?).ok()
    }

    /// Says what this node is, for a refusal.
    pub(super) fn description(&self) -> String {
        let role = match self.settings.bool(&t::SERVER) {
            true => "a server",
            false => "an agent",
        };
        let directory = self.directory.display();
        format!("{role} of {}, in {directory}", self.datacenter())
    }

    /// The steps that free the machine for another node.
    pub(super) fn removal(&self) -> String {
        let directory = self.directory.display();
        let mut paths = Vec::new();
        if let Some(data) = &self.data_dir
            && let Ok(data) = data.canonicalize()
        {
            paths.push(data.display().to_string());
        }
        if self.directory == Path::new(CONFIG_ROOT) {
            paths.push(format!(
                "this node's settings and credentials in {directory}"
            ));
        } else {
            paths.push(format!("{directory} and /etc/systemd/system/{UNIT_FILE}"));
        }
        format!(
            "To add a flag or a service to that node, use {directory} as the source, and put definitions \
             there. Only if you mean to replace it, run `causeway leave` and `systemctl disable --now \
             causeway`, and move away {}",
            paths.join(", and ")
        )
    }
}

/// The node that the machine is to run.
pub(super) struct Target {
    pub(super) directory: PathBuf,
    pub(super) datacenter: String,
    pub(super) is_server: bool,
    /// Whether that directory has a member with its configuration, whose files stay as they are.
    pub(super) is_member: bool,
}

impl Target {
    /// Whether it has a directory named after its datacenter, with a unit of its own.
    pub(super) fn is_generated(&self) -> bool {
        self.directory != Path::new(CONFIG_ROOT)
    }
}

/// Refuses a machine that runs or has joined as a node with another directory. `of_unit` is the
/// directory that the installed unit names.
pub(super) fn check_others(
    own: &Occupant,
    datacenter: &str,
    of_unit: Option<&Path>,
) -> Result<(), String> {
    if own.is_member && of_unit == Some(&own.directory) {
        return Ok(());
    }
    let root = Path::new(CONFIG_ROOT);
    let below = std::fs::read_dir(root).into_iter().flatten().flatten();
    let generated = below
        .map(|entry| entry.path())
        .filter(|path| path.join(UNIT_FILE).exists());
    let all = of_unit.into_iter().chain([root]).map(Path::to_owned);
    for directory in all.chain(generated).filter(|path| *path != own.directory) {
        let other = Occupant::read(&directory)?;
        let has_own_unit = of_unit == Some(&directory) && directory != root;
        if other.is_member || other.has_joined() || has_own_unit {
            return Err(format!(
                "this machine is set up as {}, and the source is for a further node, of {datacenter}. {}",
                other.description(),
                other.removal()
            ));
        }
    }
    // The agent's user may write to the parent, and could lead root's changes anywhere.
    if !own.is_complete() && own.directory != root && own.directory.is_symlink() {
        return Err(format!(
            "{} is a symbolic link. Remove it, or name the parent of its target with -dir",
            own.directory.display()
        ));
    }
    Ok(())
}
