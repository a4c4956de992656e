//! Checks the files of a directory or an archive against this machine, and installs them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use causeway_certs::in_force;
use causeway_config::options::{ConfigError, Settings, table as t};
use causeway_config::plan::Plan;
use causeway_config::plan::sockaddr::{self, Interface, is_private};
use causeway_config::plan::sources::Sources;
use causeway_node::{name_elsewhere, named_files};
use causeway_util::files;
use causeway_util::network::Network;
use regex::bytes::{NoExpand, Regex};
use tempfile::TempDir;

use super::account::Account;
use super::bundle::{Bundle, File, is_config};
use super::changes::{Changes, at};
use super::occupant::{self, CONFIG_ROOT, Occupant, Target, UNIT_FILE};
use super::service::Service;
use super::wait::lacks_token;
use crate::args::Input;
use crate::args::printable::printable;
use crate::federation::{directory, join};

/// The package's `causeway.hcl`, which has no setting of the operator.
pub(super) const PACKAGED_CONFIG: &str = include_str!("../../../../packaging/causeway.hcl");

pub(super) struct Placement {
    pub(super) target: Target,
    /// The files that are missing, by their absolute paths.
    missing: BTreeMap<PathBuf, File>,
    /// The relative paths of all files of the source.
    names: Vec<PathBuf>,
}

/// The checks of `validate`. Returns its warnings.
pub(super) fn check(plan: &mut Plan) -> Result<Vec<String>, ConfigError> {
    let mut warnings = causeway_node::check(plan)?;
    causeway_node::check_scripts(plan)?;
    warnings.extend(causeway_node::check_machine(plan)?);
    Ok(warnings)
}

fn replace(bytes: &[u8], old: &str, new: &str) -> Vec<u8> {
    match Regex::new(&regex::escape(old)) {
        Ok(old) => old
            .replace_all(bytes, NoExpand(new.as_bytes()))
            .into_owned(),
        Err(_) => bytes.to_vec(),
    }
}

/// A private directory in which the files are read before they are installed.
struct Stage(TempDir);

impl Stage {
    /// Holds these files of a source. Their absolute paths into `directory` lead here instead.
    fn of<'a>(
        files: impl IntoIterator<Item = (&'a PathBuf, &'a File)>,
        directory: Option<&Path>,
    ) -> Result<Self, String> {
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        let stage = tempfile::Builder::new().permissions(private).tempdir();
        let stage = stage.map_err(|error| format!("cannot make a temporary directory: {error}"))?;
        for (name, file) in files {
            let mut bytes = file.bytes.clone();
            if let Some(directory) = directory
                && is_config(name)
            {
                let old = format!("\"{}/", directory.display());
                let new = format!("\"{}/", stage.path().display());
                bytes = replace(&bytes, &old, &new);
            }
            let path = stage.path().join(name);
            std::fs::create_dir_all(path.with_file_name(""))
                .and_then(|()| std::fs::write(&path, bytes))
                .map_err(at(&path))?;
        }
        Ok(Self(stage))
    }

    /// Adds the entries that a directory has already.
    fn link_to(&self, directory: &Path) -> Result<(), String> {
        for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
            let path = self.0.path().join(entry.file_name());
            if !path.exists() {
                std::os::unix::fs::symlink(entry.path(), &path).map_err(at(&path))?;
            }
        }
        Ok(())
    }

    /// The text of an error, with the files' names alone.
    fn explain(&self, error: &ConfigError) -> String {
        let prefix = format!("{}/", self.0.path().display());
        format!("the files are not valid: {error}").replace(&prefix, "")
    }
}

/// Makes `env` and the unit name the directory in which they will be.
fn relocate(bundle: &mut Bundle, directory: &Path) {
    let new = directory.display().to_string();
    let mut former = None;
    for (name, before, after) in [
        ("env", "CONSUL_CACERT=\"", '"'),
        (UNIT_FILE, "-config-dir=", ' '),
    ] {
        let Some(file) = bundle.files.get_mut(Path::new(name)) else {
            continue;
        };
        let text = String::from_utf8_lossy(&file.bytes).into_owned();
        let value = text
            .split_once(before)
            .and_then(|(_, rest)| rest.split(after).next());
        let old = match name {
            "env" => value.and_then(|file| Some(file.rsplit_once('/')?.0)),
            _ => value,
        };
        if let Some(old) = old.filter(|old| old.starts_with('/') && *old != new) {
            // The generated unit has further lines below /etc.
            file.bytes = match text == directory::unit(Path::new(old), true) {
                true => directory::unit(directory, true).into_bytes(),
                false => replace(&file.bytes, old, &new),
            };
            former = Some(old.to_owned());
        }
    }
    if let Some(former) = former {
        let former = printable(&former);
        eprintln!(
            "Note: the files were made for {former}, and go to {new}. -dir chooses another place."
        );
    }
}

/// The listed servers, if their addresses show that this machine is none of them. Public addresses
/// and names show nothing, because a router may forward them.
fn foreign_servers(join: &[String], interfaces: &[Interface], is_export: bool) -> Option<String> {
    if join.is_empty() {
        return None;
    }
    for entry in join {
        let ip = match entry.parse::<SocketAddr>() {
            Ok(address) => address.ip(),
            Err(_) => entry.parse::<IpAddr>().ok()?,
        };
        if !is_private(ip) || ip.is_loopback() {
            return None;
        }
        for own in interfaces {
            let is_near = Network::new(own.ip, own.bits).is_ok_and(|network| network.contains(&ip));
            // An export is meant for further servers too, which the list cannot have yet.
            if own.ip == ip || is_export && is_near {
                return None;
            }
        }
    }
    Some(join.join(", "))
}

/// Refuses to make this machine a server if the datacenter has its servers at other addresses.
pub(super) fn check_address(
    datacenter: &str,
    servers: &[String],
    is_export: bool,
) -> Result<(), String> {
    let interfaces = sockaddr::host(None);
    let Some(listed) = foreign_servers(servers, &interfaces, is_export) else {
        return Ok(());
    };
    let own = interfaces.iter().map(|interface| interface.ip);
    let own = own.filter(|ip| !ip.is_loopback() && !sockaddr::link_local(*ip));
    Err(format!(
        "the source is for the servers of {datacenter} at {listed}, and this machine has {}. Use \
         the files of its own datacenter. If it is a new server of {datacenter}, add -new-address",
        Vec::from_iter(own.map(|ip| ip.to_string())).join(", "),
    ))
}

/// Refuses a source for another datacenter or federation than the files that are there.
fn check_same_node(there: &Occupant, source: &Settings, datacenter: &str) -> Result<(), String> {
    let is_configured = there.is_member || there.settings.is_set(&t::DATACENTER);
    if is_configured && there.datacenter() != datacenter {
        return Err(format!(
            "this machine is set up as {}, and the source is for {datacenter}. {}",
            there.description(),
            there.removal()
        ));
    }
    let file = source.optional_string(&t::CA_FILE);
    let theirs = file.and_then(|file| in_force::read_new_pem(file).ok());
    let (Some(ours), Some(theirs)) = (there.authorities(), theirs) else {
        return Ok(());
    };
    // The ledger knows the CAs that this node has seen retired.
    let ledger = there
        .data_dir
        .as_deref()
        .map(in_force::ledger_in)
        .transpose();
    let ledger = ledger
        .map_err(|error| error.to_string())?
        .unwrap_or_default();
    let theirs = ledger.apply(&theirs).unwrap_or(theirs);
    if in_force::secrets(&theirs).any(|one| in_force::contains(&ours, one)) {
        return Ok(());
    }
    Err(format!(
        "this machine is set up as {}, and the source has another CA. One of the two is of another \
         federation, or from before a rotation. {}",
        there.description(),
        there.removal()
    ))
}

/// Takes the files out of the source that `export-config` has fetched from other directories, and
/// returns them by their original paths.
fn take_other_files(bundle: &mut Bundle, plan: &Plan) -> BTreeMap<PathBuf, File> {
    let mut found = BTreeMap::new();
    for path in named_files(plan) {
        for name in Vec::from_iter(bundle.files.keys().cloned()) {
            if let Some(original) = original_path(&name, &path)
                && let Some(file) = bundle.files.remove(&name)
            {
                found.insert(original, file);
            }
        }
    }
    found
}

/// The path from which `export-config` took the file `name`, if that is `configured` or a file in it.
fn original_path(name: &Path, configured: &Path) -> Option<PathBuf> {
    let prefix = name_elsewhere(configured).display().to_string();
    let rest = name.to_str()?.strip_prefix(&prefix)?;
    if rest.is_empty() {
        return Some(configured.to_owned());
    }
    // `ca_path` names a directory, whose files follow its name.
    if configured.extension().is_some() {
        return None;
    }
    Some(configured.join(rest.strip_prefix('_')?))
}

fn listed(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> String {
    let names = paths
        .into_iter()
        .map(|path| path.as_ref().display().to_string());
    printable(&Vec::from_iter(names).join(", ")).into_owned()
}

/// Whether nothing, or only the package's template, is at a path.
fn is_free(path: &Path) -> bool {
    path.symlink_metadata().is_err()
        || std::fs::read(path).is_ok_and(|bytes| bytes == PACKAGED_CONFIG.as_bytes())
}

fn has_content(path: &Path, file: &File) -> bool {
    std::fs::read(path).is_ok_and(|bytes| bytes == file.bytes)
}

impl Placement {
    /// `parent`: the value of `-dir`.
    pub(super) fn check(
        mut bundle: Bundle,
        input: &Input,
        parent: Option<PathBuf>,
        service: &Service,
    ) -> Result<Self, String> {
        if let Some(flag) = join::SHARED_FLAGS
            .iter()
            .find(|flag| input.value(flag).is_some())
        {
            return Err(format!("-{flag} applies only to a join token"));
        }
        let stage = Stage::of(&bundle.files, None)?;
        let mut settings = Settings::default();
        let read = settings.read(stage.0.path(), None);
        read.map_err(|error| stage.explain(&error))?;
        let datacenter = settings.string_or_default(&t::DATACENTER);
        let datacenter =
            causeway_proto::name::own_datacenter(&datacenter).map_err(|error| error.to_string())?;
        if bundle.has(&format!("causeway-{datacenter}.service")) {
            return Err(format!(
                "the source is for a member of the quorum {datacenter}, which runs beside this \
                 machine's agent. Install it as docs/quorum.md says"
            ));
        }

        let directory = if bundle.has(UNIT_FILE) || bundle.has("env") {
            service.directory_of(&datacenter, parent)
        } else if parent.is_some() {
            return Err(
                "-dir applies only to the generated directory of a server or gateway".to_owned(),
            );
        } else {
            CONFIG_ROOT.into()
        };
        let there = Occupant::read(&directory)?;
        occupant::check_others(&there, &datacenter, service.directory())?;
        check_same_node(&there, &settings, &datacenter)?;
        relocate(&mut bundle, &directory);

        let mut placement = Self {
            target: Target {
                directory,
                datacenter,
                is_server: there.settings.bool(&t::SERVER),
                is_member: there.is_complete(),
            },
            missing: BTreeMap::new(),
            names: Vec::new(),
        };
        if !placement.target.is_member {
            placement.plan_files(&mut bundle, input)?;
        }
        if bundle.origin != placement.target.directory.canonicalize().ok()
            || bundle.origin.is_none()
        {
            placement.report_unused(&bundle);
        }
        Ok(placement)
    }

    /// Validates the source together with the files that are there, and notes the missing ones.
    fn plan_files(&mut self, bundle: &mut Bundle, input: &Input) -> Result<(), String> {
        let directory = &self.target.directory;
        let is_new = |name: &PathBuf| is_free(&directory.join(name));
        let stage = Stage::of(
            bundle.files.iter().filter(|(name, _)| is_new(name)),
            Some(directory),
        )?;
        stage.link_to(directory)?;
        let sources = Sources {
            paths: vec![stage.0.path().to_owned()],
            ..Sources::default()
        };
        let mut plan = sources.read().map_err(|error| stage.explain(&error))?;
        check(&mut plan).map_err(|error| stage.explain(&error))?;
        self.target.is_server = plan.server;
        if !plan.server && lacks_token(&plan) {
            return Err(
                "the agent would have no ACL token. Use a join token of `causeway federation \
                        token create -node`, or set acl.tokens.agent"
                    .to_owned(),
            );
        }
        // Only a generated directory is known to list all of its servers.
        if plan.server && self.target.is_generated() && !input.bool("new-address") {
            check_address(&plan.datacenter, &plan.join, bundle.is_export)?;
        }

        let mut others = take_other_files(bundle, &plan);
        others.retain(|path, file| !has_content(path, file));
        // Such a file may belong to this machine alone, or be a newer bundle of CAs.
        let kept = BTreeMap::from_iter(others.extract_if(.., |path, _| !is_free(path)));
        if !kept.is_empty() {
            eprintln!(
                "Note: this machine keeps its own {}. To use the archive's, unpack them from its \
                 directory \"other\", and restart the agent.",
                listed(kept.keys())
            );
        }
        if !others.is_empty() && !input.bool("other-files") {
            return Err(format!(
                "the archive has files that belong outside {}: {}. Add -other-files to put them there",
                directory.display(),
                listed(others.keys())
            ));
        }
        self.missing = others;
        self.names = bundle.files.keys().cloned().collect();
        for (name, file) in &bundle.files {
            let path = directory.join(name);
            if !is_new(name) || has_content(&path, file) {
                continue;
            }
            let mut parents = path.ancestors().take_while(|parent| parent != directory);
            if let Some(link) = parents.find(|parent| parent.is_symlink()) {
                return Err(format!("{} is a symbolic link. Remove it", link.display()));
            }
            self.missing.insert(path, file.clone());
        }

        let mut lacking = named_files(&plan);
        lacking.retain(|path| {
            !path.exists() && !self.missing.keys().any(|file| file.starts_with(path))
        });
        if !lacking.is_empty() {
            let names = lacking
                .iter()
                .map(|path| path.strip_prefix(stage.0.path()).unwrap_or(path));
            return Err(format!(
                "the source lacks {}, which its configuration names",
                listed(names)
            ));
        }
        Ok(())
    }

    /// Names the parts of the source that will not be installed.
    fn report_unused(&self, bundle: &Bundle) {
        if !bundle.data_directories.is_empty() {
            eprintln!(
                "Note: {} of the source is not copied, because a data directory belongs to one machine.",
                listed(&bundle.data_directories)
            );
        }
        let directory = &self.target.directory;
        let differing = bundle.files.iter().filter(|(name, file)| {
            let path = directory.join(name);
            !self.missing.contains_key(&path) && !has_content(&path, file)
        });
        let differing = listed(differing.map(|(name, _)| name));
        if differing.is_empty() {
            return;
        }
        let advice = match self.target.is_member {
            true => {
                "Rotations and renewals change files. To change the node, edit its own, and reload it"
            }
            false => "To use the source's, delete those files, and run this command again",
        };
        eprintln!(
            "Note: the source's {differing} will not be installed, because {} differs in them. {advice}.",
            directory.display()
        );
    }

    pub(super) fn apply(&self, account: &Account, changes: &mut Changes) -> Result<(), String> {
        // Other programs take the presence of a configuration file to mean that the rest is there.
        let mut missing = Vec::from_iter(&self.missing);
        missing
            .sort_by_key(|(path, _)| (path.ends_with("server.json"), path.ends_with("agent.json")));
        for (path, file) in missing {
            let mode = if file.is_executable {
                0o700
            } else {
                files::PRIVATE
            };
            changes.make(&format!("write {}", path.display()), || {
                files::replace(path, &file.bytes, mode)?;
                account.give(path)
            })?;
        }
        let names = Vec::from_iter(self.names.iter().map(PathBuf::as_path));
        account.hand_over(&self.target, &names, changes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_private_addresses_show_that_a_source_is_for_other_machines() {
        let own = [Interface {
            name: "eth0".to_owned(),
            ip: [10, 1, 0, 9].into(),
            bits: 24,
            up: true,
            default: true,
        }];
        for (listed, [as_directory, as_export]) in [
            ("10.1.0.1 10.1.0.9:8301", [false, false]),
            ("10.1.0.1 10.1.0.2", [true, false]),
            ("10.2.0.1 10.2.0.2", [true, true]),
            ("10.2.0.1 servers.example", [false, false]),
            ("11.0.0.1 11.0.0.2", [false, false]),
            ("", [false, false]),
        ] {
            let join = Vec::from_iter(listed.split_whitespace().map(str::to_owned));
            let found =
                [false, true].map(|is_export| foreign_servers(&join, &own, is_export).is_some());
            assert_eq!(found, [as_directory, as_export], "{listed}");
        }
    }
}
