//! `setup`: turns a machine with the executable into a running member.
//!
//! It checks everything that it can before it changes anything. Each later step looks at the machine
//! and does only what is missing, so a repeated run resumes, and no state of its own is needed.

mod account;
mod bundle;
mod changes;
mod files;
mod occupant;
mod resolver;
mod service;
mod source;
mod token;
mod wait;

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use causeway_config::plan::Plan;
use causeway_config::plan::sources::Sources;

use self::account::Account;
use self::changes::Changes;
use self::occupant::{Occupant, Target};
use self::resolver::Resolver;
use self::service::Service;
use self::source::Source;
use crate::args::{Command, Input, Rest, fail, flag, print_out};
use crate::federation::directory::is_plain;
use crate::federation::join;

pub static COMMAND: Command = Command {
    name: "setup",
    operands: "SOURCE",
    rest: Rest::Flags,
    about: "Install this machine's files, start its agent as a service, and wait until it is a member",
    more: "SOURCE is a directory of `federation create`, an archive of `export-config`, a join token, or a file with a token. \"-\" reads a token\n\
           or an archive from standard input. Run it as root. It overwrites no configuration file, copies no data directory, and never restarts\n\
           a member, so you can repeat it after a failure. Without systemd, it prints the command that starts the agent.",
    flags: &[
        flag("dry-run", "", "List the changes, and make none."),
        flag(
            "reach",
            "",
            "Enable the firewall rule for connections to other datacenters. It needs nftables.",
        ),
        flag("backups", "", "On a server: save a snapshot every hour."),
        flag(
            "resolver",
            "systemd-resolved|dnsmasq",
            "Make this running resolver forward the federation's domain to the agent, and restart it.",
        ),
        flag(
            "timeout",
            "duration",
            "Longest wait for the node to become a healthy member. Default: 2m.",
        ),
        flag(
            "dir",
            "path",
            "Parent of the directory of a server or gateway. Default: /etc/causeway.",
        ),
        flag(
            "new-address",
            "",
            "Make this machine a server although SOURCE lists the servers at other private addresses.",
        ),
        flag(
            "other-files",
            "",
            "Put the files that an archive has below \"other\" at their original paths.",
        ),
        join::NODE,
        join::DATACENTER,
        join::SERVERS,
        join::SETTINGS,
        join::LISTEN,
        join::PUBLIC,
        join::PROXY,
        join::WEBSOCKET_CA_FILE,
    ],
    http: false,
    run: |input| match set_up(input) {
        Ok(text) => {
            print_out(&format!("{text}\n"));
            Ok(ExitCode::SUCCESS)
        }
        Err(reason) => fail(&format!("Setup failed: {reason}")),
    },
};

const DEFAULT_TIMEOUT_NS: i64 = 120_000_000_000;
const LOCK_FILE: &str = "/run/causeway-setup.lock";

/// A source that has passed the checks.
enum Installation {
    Files(files::Placement),
    Token(Box<token::Redemption>),
}

impl Installation {
    fn target(&self) -> &Target {
        match self {
            Self::Files(placement) => &placement.target,
            Self::Token(redemption) => &redemption.target,
        }
    }
}

/// Keeps a second run out for as long as the file is open.
fn lock() -> Result<File, String> {
    let file = File::create(LOCK_FILE).map_err(|error| format!("{LOCK_FILE}: {error}"))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            Err("another `causeway setup` is running on this machine. Wait for its end".to_owned())
        }
        Err(TryLockError::Error(error)) => Err(format!("{LOCK_FILE}: {error}")),
    }
}

fn parent_directory(input: &Input) -> Result<Option<PathBuf>, String> {
    match input.value("dir") {
        Some(dir) if !is_plain(dir) => Err(format!(
            "-dir {dir:?}: write an absolute path of letters, digits, ., _ and -"
        )),
        dir => Ok(dir.map(|dir| Path::new(dir).components().collect())),
    }
}

/// Reads and checks the installed files, with the secrets that are in force.
fn installed_plan(directory: &Path) -> Result<Plan, String> {
    let sources = Sources {
        paths: vec![directory.to_owned()],
        ..Sources::default()
    };
    let checked = sources.read_as_node().and_then(|mut plan| {
        for warning in files::check(&mut plan)? {
            eprintln!("Warning: {warning}");
        }
        Ok(plan)
    });
    checked.map_err(|error| format!("{error}. Correct that, and run this command again"))
}

/// Returns the text that ends the output.
fn set_up(input: &Input) -> Result<String, String> {
    let [operand] = input.operands.as_slice() else {
        return Err(
            "name one source: a generated directory, an archive, a join token, or \"-\" for standard input. \
             On a machine that is set up, name its directory, such as /etc/causeway"
                .to_owned(),
        );
    };
    let timeout = u64::try_from(input.duration("timeout", DEFAULT_TIMEOUT_NS)?)
        .map_err(|_| "-timeout must not be negative")?;
    let resolver = input.value("resolver").map(Resolver::parse).transpose()?;
    let parent = parent_directory(input)?;
    let source = Source::read(operand)?;
    if !rustix::process::geteuid().is_root() {
        return Err("it installs a service, so run it as root, for example with sudo".to_owned());
    }

    // The agent and the resolver must be able to enter new directories. Secrets have modes of their own.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    let mut changes = Changes::new(input.bool("dry-run"));
    let _lock = (!changes.is_dry_run()).then(lock).transpose()?;
    let service = Service::find()?;
    let unchanged = |reason| format!("{reason}. Nothing was changed");
    let checked = match source {
        Source::Files(bundle) => {
            files::Placement::check(bundle, input, parent, &service).map(Installation::Files)
        }
        Source::Token(token) => token::Redemption::check(token, input, parent, &service)
            .map(|redemption| Installation::Token(Box::new(redemption))),
    };
    let installation = checked.map_err(unchanged)?;
    let target = installation.target();
    service.check(target, input).map_err(unchanged)?;
    if let Some(resolver) = resolver {
        resolver.check(&service).map_err(unchanged)?;
    }

    let account = Account::prepare(target, &mut changes)?;
    match &installation {
        Installation::Files(placement) => placement.apply(&account, &mut changes)?,
        Installation::Token(redemption) => redemption.apply(&account, &mut changes)?,
    }
    if changes.is_dry_run() {
        service.start(target, input, &mut changes)?;
        if let Some(resolver) = resolver {
            resolver.list(&mut changes);
        }
        let text = match changes.is_empty() {
            true => "Nothing would change.",
            false => "This was a dry run, so nothing has changed, and no other machine was asked.",
        };
        return Ok(text.to_owned());
    }

    let plan = installed_plan(&target.directory)?;
    service.start(target, input, &mut changes)?;
    let is_running = Occupant::read(&target.directory)?.is_running;
    if !service.has_systemd && !is_running {
        return Ok(Service::start_by_hand(target));
    }
    let limit = Duration::from_nanos(timeout);
    let state = wait::until_member(&plan, &target.directory, limit, || {
        service.reload(&mut changes)
    })
    .map_err(|reason| format!("{reason}{}", service.log_tail()))?;
    if let Some(resolver) = resolver {
        resolver.forward(&plan, &mut changes)?;
    }
    if changes.is_empty() {
        return Ok(format!("{state}\nNothing has changed."));
    }
    Ok(state)
}
