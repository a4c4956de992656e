//! `export-config`: archives a node's configuration with the secrets that are in force.

mod owners;

use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use causeway_certs::in_force::{self, Ledger};
use causeway_config::options::table as t;
use causeway_config::plan::Plan;
use causeway_config::plan::sources::Sources;
use causeway_gossip::keyring::Ring;
use causeway_util::files;

use self::owners::Owners;
use super::args::{Command, Input, Outcome, Rest, fail, flag};
use super::backup;

pub static COMMAND: Command = Command {
    name: "export-config",
    operands: "DIRECTORY FILE",
    rest: Rest::Flags,
    about: "Save a node's configuration directory with its current secrets, as a tar archive",
    more: "Use it for backups and new servers, because the files themselves may hold secrets that \
           a renewal or rotation has retired. It needs\nno running agent, but must read the data \
           directory, which it leaves out. Certificates and keys from other directories are below\n\
           \"other\". FILE gets mode 600, and \"-\" is standard output.",
    flags: &[flag(
        "data-dir",
        "dir",
        "The node's data directory, if its files do not name it.",
    )],
    http: false,
    run,
};

pub(crate) const MAX_BYTES: u64 = 256 << 20;
/// This also ends a loop of symbolic links.
const MAX_DEPTH: usize = 16;

fn run(input: &Input) -> Outcome {
    let [directory, file] = input.operands.as_slice() else {
        return fail("Usage: causeway export-config DIRECTORY FILE");
    };
    if file == "-" && io::stdout().is_terminal() {
        return fail("The archive has secrets: name a file, or pass the output to another program");
    }
    match export(Path::new(directory), file, input.value("data-dir")) {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(error) => fail(&format!("Cannot export {directory}: {error}")),
    }
}

/// Writes the archive to `file`, which is `-` for standard output.
fn export(directory: &Path, file: &str, data_dir: Option<&str>) -> io::Result<()> {
    if file == "-" {
        let bytes = archive(directory, data_dir, None)?;
        io::stdout().write_all(&bytes)?;
        return io::stdout().flush();
    }
    let path = Path::new(file);
    let replaced = if path.is_file() { Some(file) } else { None };
    let bytes = archive(directory, data_dir, replaced)?;
    check_destination(path, directory).map_err(named(path))?;
    files::replace(path, bytes, files::PRIVATE).map_err(named(path))
}

/// Refuses a place where the archive would destroy something, or would not be where it is expected.
fn check_destination(file: &Path, directory: &Path) -> io::Result<()> {
    backup::check_directory_of(file)?;
    let parent = std::path::absolute(file)?.with_file_name("");
    let fault = if file.is_symlink() {
        "it is a symbolic link: name the file itself, or \"-\" for standard output"
    } else if parent
        .canonicalize()?
        .starts_with(directory.canonicalize()?)
    {
        "it is inside the configuration directory: name a file elsewhere"
    } else {
        return Ok(());
    };
    Err(io::Error::other(fault))
}

fn named(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::other(format!("{}: {error}", path.display()))
}

/// Adds all below a directory by its name in the archive, except for the data.
pub(crate) fn collect(
    directory: &Path,
    name: &Path,
    data: Option<&Path>,
    found: &mut BTreeMap<PathBuf, PathBuf>,
) -> io::Result<()> {
    if name.iter().count() > MAX_DEPTH {
        let text = format!("it is nested more than {MAX_DEPTH} levels deep");
        return Err(named(directory)(io::Error::other(text)));
    }
    for entry in std::fs::read_dir(directory).map_err(named(directory))? {
        let entry = entry.map_err(named(directory))?;
        let path = entry.path();
        let name = name.join(entry.file_name());
        // Kubernetes keeps the files of a mount in such directories, and links to each.
        let is_of_mount = entry.file_name().as_encoded_bytes().starts_with(b"..");
        if is_of_mount || data.is_some() && path.canonicalize().ok().as_deref() == data {
            continue;
        }
        if path.is_dir() {
            collect(&path, &name, data, found)?;
        }
        if path.is_dir() || path.is_file() {
            found.insert(name, path);
        }
    }
    Ok(())
}

/// The node's ledger, and the gossip key of its keyring if `causeway keyring` has removed the configured one.
fn current_secrets(plan: &Plan, data: &Path) -> io::Result<Ledger> {
    let mut ledger = in_force::ledger_of(data)?;
    let path = data.join("serf/local.keyring");
    let ring = match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(ledger),
        text => text
            .and_then(|text| Ring::parse(&text).map_err(io::Error::other))
            .map_err(named(&path))?,
    };
    let keys = Vec::from_iter(ring.keys().iter().map(|key| key.base64()));
    if let (Some(configured), Some(primary)) =
        (plan.settings.optional_string(&t::ENCRYPT), keys.first())
        && !keys.contains(&configured)
    {
        ledger.record(&configured, primary);
    }
    Ok(ledger)
}

/// Refuses an export whose secrets may be retired ones, because the data directory is not there.
/// Only the files of a node that has never run are current by themselves. That looks like an empty
/// mount point, so they may not replace an earlier archive.
fn check_data(data: &Path, is_from_flag: bool, replaced: Option<&str>) -> io::Result<()> {
    if data.join("identity").try_exists().map_err(named(data))? {
        return Ok(());
    }
    let refuse = |text: String| Err(io::Error::other(text));
    if let Some(link) = data
        .ancestors()
        .find(|path| path.is_symlink() && !path.exists())
    {
        return refuse(format!(
            "the link {} leads nowhere, so the current secrets are not known: mount the disk \
             with the data directory",
            link.display()
        ));
    }
    let fault = format!(
        "no agent has run with the data directory {}",
        data.display()
    );
    if is_from_flag {
        return refuse(format!("{fault}: correct -data-dir"));
    }
    if let Some(file) = replaced {
        return refuse(format!(
            "{fault}, and {file} may have later secrets than the files: mount that directory, \
             pass the agent's with -data-dir, or name a new file"
        ));
    }
    eprintln!(
        "Warning: {fault}, so the files are exported as they are. If the agent uses another one, \
         pass that with -data-dir."
    );
    Ok(())
}

/// `replaced`: the existing file that the archive is meant for.
fn archive(
    directory: &Path,
    data_dir: Option<&str>,
    replaced: Option<&str>,
) -> io::Result<Vec<u8>> {
    let directory = directory.canonicalize()?;
    let sources = Sources {
        paths: vec![directory.clone()],
        flags: Vec::from_iter(data_dir.map(|path| ("data-dir", path.to_owned()))),
        ..Sources::default()
    };
    let plan = sources.read_as_node().map_err(|error| {
        io::Error::other(format!(
            "its files are not a node's whole configuration: {error}"
        ))
    })?;
    let data = plan
        .data_dir
        .as_ref()
        .and_then(|path| path.canonicalize().ok());
    if let Some(path) = &plan.data_dir {
        check_data(path, data_dir.is_some(), replaced)?;
    }
    let ledger = match &plan.data_dir {
        Some(data) => current_secrets(&plan, data)?,
        None => Ledger::default(),
    };

    let mut found = BTreeMap::new();
    collect(&directory, Path::new(""), data.as_deref(), &mut found)?;
    for path in causeway_node::files_with_secrets(&sources, &plan) {
        let path = std::path::absolute(path)?;
        let is_data = plan
            .data_dir
            .as_ref()
            .is_some_and(|data| path.starts_with(data));
        if !path.starts_with(&directory) && !is_data && path.is_file() {
            found.insert(causeway_node::name_elsewhere(&path), path);
        }
    }

    let inside = found.values().filter(|path| path.starts_with(&directory));
    let owners = Owners::of(&directory, inside.chain(&data))?;
    let mut archive = tar::Builder::new(Vec::new());
    let mut total = 0;
    for (name, path) in found {
        let file = owners.open(&path).map_err(named(&path))?;
        let metadata = file.metadata().map_err(named(&path))?;
        total += metadata.len();
        if total > MAX_BYTES {
            let text = format!("with it, the files have more than {} MiB", MAX_BYTES >> 20);
            return Err(named(&path)(io::Error::other(text)));
        }
        let mut bytes = Vec::new();
        if metadata.is_file() {
            let mut file = file.take(MAX_BYTES);
            file.read_to_end(&mut bytes).map_err(named(&path))?;
        }
        if let Some(text) = ledger.apply(&String::from_utf8_lossy(&bytes)) {
            bytes = text.into_bytes();
        }
        let mut header = tar::Header::new_gnu();
        header.set_metadata(&metadata);
        header.set_size(bytes.len() as u64);
        archive.append_data(&mut header, name, bytes.as_slice())?;
    }
    archive.into_inner()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_missing_directory_of_an_archive_is_named() {
        let directory = tempfile::tempdir().unwrap();
        let share = directory.path().join("share");
        let error = check_destination(&share.join("dc1.tar"), directory.path()).unwrap_err();
        assert_eq!(
            error.to_string(),
            format!(
                "the directory {} does not exist. Create it, or check that its disk is mounted",
                share.display()
            )
        );
    }
}
