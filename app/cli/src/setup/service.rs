//! The units of systemd: the agent's, the firewall rule's and the backups'.

use std::io;
use std::path::{Path, PathBuf};

use super::account::USER;
use super::changes::{Changes, at, run};
use super::occupant::{CONFIG_ROOT, Occupant, Target, UNIT_FILE};
use crate::args::Input;
use crate::args::printable::printable;
use crate::federation::directory;

/// The directories of units, by precedence. The first is the administrator's.
const UNIT_DIRECTORIES: [&str; 3] = [
    "/etc/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];
/// The places at which systemd finds the executable, by precedence.
const EXECUTABLES: [&str; 2] = ["/usr/local/bin/causeway", "/usr/bin/causeway"];

const AGENT: &str = include_str!("../../../../packaging/causeway.service");
const REACH: &str = include_str!("../../../../packaging/causeway-reach.service");
const BACKUP: &str = include_str!("../../../../packaging/causeway-backup@.service");
const BACKUP_TIMER: &str = include_str!("../../../../packaging/causeway-backup@.timer");

pub(super) struct Service {
    /// Whether systemd runs this machine.
    pub(super) has_systemd: bool,
    /// The configuration directory that the installed unit names.
    directory: Option<PathBuf>,
    /// A drop-in with a command, which would also override that of a new unit.
    drop_in: Option<PathBuf>,
}

fn find_unit(name: &str) -> Option<PathBuf> {
    let mut paths = UNIT_DIRECTORIES
        .iter()
        .map(|directory| Path::new(directory).join(name));
    paths.find(|path| path.exists())
}

fn own_unit(name: &str) -> PathBuf {
    Path::new(UNIT_DIRECTORIES[0]).join(name)
}

/// The directory with which the text of a unit starts the agent. `None`: the agent has flags that
/// may change what it is, so the files alone do not show that.
fn config_directory(unit: &str) -> Option<PathBuf> {
    let unit = unit.replace("\\\n", " ");
    let command = unit.lines().rfind(|line| line.starts_with("ExecStart="))?;
    let mut words = command.split_whitespace().skip(1);
    if words.next()? != "agent" {
        return None;
    }
    let mut directory = None;
    while let Some(word) = words.next() {
        let (flag, attached) = match word.split_once('=') {
            Some((flag, value)) => (flag, Some(value)),
            None => (word, None),
        };
        let mut value = || attached.or_else(|| words.next());
        match flag {
            "-config-dir" if directory.is_none() => directory = Some(value()?),
            "-hcl" if attached == Some("skip_leave_on_interrupt=true") => {}
            "-log-json" | "-syslog" | "-ui" => {}
            _ if flag.starts_with("-log-") => _ = value()?,
            _ => return None,
        }
    }
    let directory = Path::new(directory?.trim_matches('"'));
    Some(directory.components().collect())
}

pub(super) fn systemctl(arguments: &[&str]) -> io::Result<()> {
    run("systemctl", arguments).map(drop)
}

pub(super) fn is_active(unit: &str) -> bool {
    systemctl(&["is-active", unit]).is_ok()
}

/// Writes a unit of the package, unless the machine has it.
fn provide(name: &str, packaged: &str, changes: &mut Changes) -> Result<(), String> {
    if find_unit(name).is_some() {
        return Ok(());
    }
    changes.write(
        &own_unit(name),
        &packaged.replace("=/usr/bin/causeway", "=causeway"),
    )
}

/// Copies this executable to a place where the unit finds it, unless one is there.
fn provide_executable(changes: &mut Changes) -> Result<(), String> {
    let own =
        std::env::current_exe().map_err(|error| format!("cannot find this executable: {error}"))?;
    let mut places = EXECUTABLES.into_iter().map(Path::new);
    let Some(installed) = places.find(|path| path.exists()) else {
        let what = format!("copy this executable to {}", EXECUTABLES[0]);
        return changes.make(&what, || {
            causeway_util::files::replace(Path::new(EXECUTABLES[0]), std::fs::read(own)?, 0o755)
        });
    };
    let size = |path: &Path| path.metadata().map(|metadata| metadata.len()).ok();
    if size(installed) != size(&own) {
        eprintln!(
            "Note: the service runs {}, which is not this executable.",
            installed.display()
        );
    }
    Ok(())
}

impl Service {
    pub(super) fn find() -> Result<Self, String> {
        let mut service = Self {
            has_systemd: Path::new("/run/systemd/system").is_dir(),
            directory: None,
            drop_in: None,
        };
        let Some(unit) = find_unit(UNIT_FILE) else {
            return Ok(service);
        };
        let drop_ins = std::fs::read_dir(own_unit("causeway.service.d"))
            .into_iter()
            .flatten();
        let mut drop_ins = Vec::from_iter(drop_ins.flatten().map(|entry| entry.path()));
        drop_ins.retain(|path| {
            path.extension()
                .is_some_and(|extension| extension == "conf")
        });
        drop_ins.sort();
        let mut text = String::new();
        for path in [&unit].into_iter().chain(&drop_ins) {
            let part = std::fs::read_to_string(path).map_err(at(path))?;
            if *path != unit && part.lines().any(|line| line.starts_with("ExecStart=")) {
                service.drop_in = Some(path.clone());
            }
            text += &(part + "\n");
        }
        service.directory = Some(config_directory(&text).ok_or_else(|| {
            format!(
                "{} is masked, or it or a drop-in gives the agent other flags than one -config-dir and \
                 those for logging. `systemctl cat causeway` shows them. Move those settings into the \
                 configuration files",
                unit.display()
            )
        })?);
        Ok(service)
    }

    pub(super) fn directory(&self) -> Option<&Path> {
        self.directory.as_deref()
    }

    /// The place for the generated directory of a datacenter. `parent` is the value of `-dir`.
    pub(super) fn directory_of(&self, datacenter: &str, parent: Option<PathBuf>) -> PathBuf {
        if let Some(parent) = parent {
            return parent.join(datacenter);
        }
        if let Some(installed) = self.directory()
            && installed.ends_with(datacenter)
            && installed != Path::new(CONFIG_ROOT)
        {
            return installed.to_owned();
        }
        Path::new(CONFIG_ROOT).join(datacenter)
    }

    /// Refuses what would fail after the files are installed.
    pub(super) fn check(&self, target: &Target, input: &Input) -> Result<(), String> {
        if let Some(flag) = ["reach", "backups"]
            .into_iter()
            .find(|flag| input.bool(flag))
            && !self.has_systemd
        {
            return Err(format!(
                "-{flag} needs systemd. Without it, run `causeway reach enable` at each boot, and \
                 `causeway snapshot save -retain 48 DIRECTORY` from cron"
            ));
        }
        if let Some(drop_in) = &self.drop_in
            && self.has_systemd
            && self.directory() != Some(&target.directory)
        {
            return Err(format!(
                "{} would start the agent with another directory. Remove its ExecStart lines, and run \
                 this again. You can then put them back with the -config-dir {}",
                drop_in.display(),
                target.directory.display()
            ));
        }
        if input.bool("reach") && run("nft", &["--version"]).is_err() {
            return Err("-reach needs the program nft. Install the package nftables".to_owned());
        }
        let is_standard = target.directory.parent() == Some(Path::new(CONFIG_ROOT));
        if input.bool("backups") && !(target.is_server && is_standard) {
            return Err(format!(
                "-backups needs a server with a generated directory in {CONFIG_ROOT}. Leave the flag \
                 out on this machine"
            ));
        }
        if !self.has_systemd || is_active("causeway") {
            return Ok(());
        }
        // The unit is not active yet while its agent starts.
        let state = run("systemctl", &["show", "causeway", "--property=ActiveState"]);
        if Occupant::read(&target.directory)?.is_running
            && !state.is_ok_and(|state| state.contains("activating"))
        {
            return Err(format!(
                "an agent that systemd has not started runs with {}. Stop it first",
                target.directory.display()
            ));
        }
        Ok(())
    }

    /// Installs and starts the agent's unit, and those that the flags ask for.
    pub(super) fn start(
        &self,
        target: &Target,
        input: &Input,
        changes: &mut Changes,
    ) -> Result<(), String> {
        provide_executable(changes)?;
        if !self.has_systemd {
            return Ok(());
        }
        let stops = self.stop_lone_client(changes)?;
        if self.directory() != Some(&target.directory) {
            install_agent_unit(target, changes)?;
        }
        if input.bool("reach") {
            provide("causeway-reach.service", REACH, changes)?;
            self.enable("causeway-reach", false, changes)?;
        }
        self.enable("causeway", stops, changes)?;
        if input.bool("backups") {
            provide("causeway-backup@.service", BACKUP, changes)?;
            provide("causeway-backup@.timer", BACKUP_TIMER, changes)?;
            self.enable(
                &format!("causeway-backup@{}.timer", target.datacenter),
                false,
                changes,
            )?;
        }
        Ok(())
    }

    /// Stops a client that the packaged unit runs, if it has never met another member. It may have
    /// been started before it had its files. Returns whether there was one.
    fn stop_lone_client(&self, changes: &mut Changes) -> Result<bool, String> {
        if self.directory() != Some(Path::new(CONFIG_ROOT)) || !is_active("causeway") {
            return Ok(false);
        }
        let running = Occupant::read(Path::new(CONFIG_ROOT))?;
        if !running.is_running
            || running.is_member
            || running
                .settings
                .bool(&causeway_config::options::table::SERVER)
        {
            return Ok(false);
        }
        let what = "stop the running agent, which has never met another member";
        changes.make(what, || systemctl(&["stop", "causeway"]))?;
        Ok(true)
    }

    /// `was_stopped` tells a dry run that an active unit would not be so now.
    fn enable(&self, unit: &str, was_stopped: bool, changes: &mut Changes) -> Result<(), String> {
        if systemctl(&["is-enabled", unit]).is_err() {
            changes.make(&format!("start {unit} at each boot"), || {
                systemctl(&["enable", unit])
            })?;
        }
        if is_active(unit) && !was_stopped {
            return Ok(());
        }
        changes.make(&format!("start {unit}"), || {
            systemctl(&["daemon-reload"])?;
            systemctl(&["start", unit])
                .map_err(|_| io::Error::other(format!("it has failed.{}", log_tail(unit))))
        })
    }

    /// Makes a running client read the definitions that were added since its start, and sync them.
    pub(super) fn reload(&self, changes: &mut Changes) -> Result<(), String> {
        if !self.has_systemd {
            return Ok(());
        }
        changes.make("reload causeway", || systemctl(&["reload", "causeway"]))
    }

    /// The end of the agent's log, for the message of a failure.
    pub(super) fn log_tail(&self) -> String {
        if self.has_systemd {
            log_tail("causeway")
        } else {
            String::new()
        }
    }

    /// The instructions for a machine without systemd.
    pub(super) fn start_by_hand(target: &Target) -> String {
        format!(
            "The files are installed. This machine does not run systemd, so let its service manager run:\n\n  \
             setpriv --reuid {USER} --regid {USER} --init-groups --inh-caps +net_bind_service \
             --ambient-caps +net_bind_service causeway agent -config-dir {}",
            target.directory.display()
        )
    }
}

fn log_tail(unit: &str) -> String {
    let arguments = [
        "--unit",
        unit,
        "--lines",
        "10",
        "--output",
        "cat",
        "--no-pager",
    ];
    let lines = run("journalctl", &arguments).unwrap_or_else(|error| error.to_string());
    let lines = String::from_iter(lines.lines().map(|line| format!("\n  {}", printable(line))));
    format!("\n`journalctl -u {unit}` ends with:{lines}")
}

/// Writes this release's unit. The one in the directory is not used, because the agent's user on
/// another machine could have changed it, and systemd would run its commands as root.
fn install_agent_unit(target: &Target, changes: &mut Changes) -> Result<(), String> {
    if !target.is_generated() {
        return provide(UNIT_FILE, AGENT, changes);
    }
    let file = target.directory.join(UNIT_FILE);
    let brought = std::fs::read_to_string(&file).ok();
    let [with_link, without_link] =
        [true, false].map(|links_data| directory::unit(&target.directory, links_data));
    let unit = if brought.as_ref() == Some(&without_link) {
        without_link
    } else {
        with_link
    };
    if brought.is_some_and(|brought| brought != unit) {
        eprintln!(
            "Note: {} differs from this release's unit, and is not used. Add your own settings with \
             `systemctl edit causeway`.",
            file.display()
        );
    }
    changes.write(&own_unit(UNIT_FILE), &unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drop_in_that_would_override_the_new_unit_is_refused() {
        let service = Service {
            has_systemd: true,
            directory: Some(CONFIG_ROOT.into()),
            drop_in: Some("logging.conf".into()),
        };
        let target = Target {
            directory: "/srv/dc1".into(),
            datacenter: "dc1".to_owned(),
            is_server: true,
            is_member: false,
        };
        let error = service.check(&target, &Input::default()).unwrap_err();
        assert!(error.contains("logging.conf"), "{error}");
        assert!(error.contains("-config-dir /srv/dc1"), "{error}");
    }

    #[test]
    fn the_last_command_of_a_unit_names_its_directory() {
        let generated = directory::unit(Path::new("/srv/dc1"), true);
        let changed = format!(
            "{AGENT}\nExecStart=\nExecStart=causeway agent \\\n -config-dir /etc/consul.d/"
        );
        for (unit, expected) in [
            (AGENT, Some(CONFIG_ROOT)),
            (&generated, Some("/srv/dc1")),
            (&changed, Some("/etc/consul.d")),
            (
                "ExecStart=causeway agent -config-dir=/etc/causeway -server",
                None,
            ),
            (
                "ExecStart=causeway agent -log-level warn -config-dir=/srv/dc1 -log-json -ui",
                Some("/srv/dc1"),
            ),
            (
                "ExecStart=causeway agent -config-dir=/a -config-dir=/b",
                None,
            ),
            ("", None),
        ] {
            assert_eq!(config_directory(unit), expected.map(PathBuf::from));
        }
    }
}
