//! Makes and reports the changes to a machine, or only lists them in a dry run.

use std::io;
use std::path::Path;
use std::process::{Command, Stdio};

use causeway_util::files;

use crate::args::print_out;
use crate::args::printable::printable;

pub(super) struct Changes {
    is_dry_run: bool,
    count: usize,
}

impl Changes {
    pub(super) fn new(is_dry_run: bool) -> Self {
        Self {
            is_dry_run,
            count: 0,
        }
    }

    pub(super) fn is_dry_run(&self) -> bool {
        self.is_dry_run
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Prints a change. `what` begins with a verb in its plain form, such as "write".
    pub(super) fn report(&mut self, what: &str) {
        self.count += 1;
        let mood = if self.is_dry_run { "Would" } else { "==>" };
        print_out(&format!("{mood} {}\n", printable(what)));
    }

    /// Reports a change and makes it, unless this is a dry run.
    pub(super) fn make(
        &mut self,
        what: &str,
        change: impl FnOnce() -> io::Result<()>,
    ) -> Result<(), String> {
        self.report(what);
        if self.is_dry_run {
            return Ok(());
        }
        change().map_err(|error| {
            format!("cannot {what}: {error}\nRemove the cause, and run this command again")
        })
    }

    /// Writes a file that has no secrets.
    pub(super) fn write(&mut self, path: &Path, text: &str) -> Result<(), String> {
        let what = format!("write {}", path.display());
        self.make(&what, || files::replace(path, text, files::PUBLIC))
    }
}

/// Runs a program of the system, and returns its output. The error has what the program has said.
pub(super) fn run(program: &str, arguments: &[&str]) -> io::Result<String> {
    let mut command = Command::new(program);
    command.args(arguments).env("LC_ALL", "C");
    let output = command
        .stdin(Stdio::null())
        .output()
        .map_err(|error| io::Error::new(error.kind(), format!("{program}: {error}")))?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!(
            "{program} ended with {}. {}",
            output.status,
            said.trim()
        )));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Puts the path of a file before an error.
pub(super) fn at(path: &Path) -> impl FnOnce(io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}
