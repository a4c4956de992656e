//! The output of an import: a line for each difference or problem, a table of counts, and the exit
//! code.

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Write as _};
use std::process::ExitCode;

use super::item::Kind;
use crate::args::printable::cell;
use crate::args::{columns, print_out};

/// Numbers of items of one kind.
#[derive(Default)]
pub(super) struct Counts {
    pub(super) same: usize,
    pub(super) new: usize,
    pub(super) changed: usize,
    /// Items that only the destination has.
    pub(super) extra: usize,
    refused: usize,
    conflicts: usize,
}

/// Collects the results, and prints problems as they are found.
pub(super) struct Report {
    diff: bool,
    counts: BTreeMap<Kind, Counts>,
}

impl Report {
    pub(super) fn new(diff: bool) -> Self {
        Self {
            diff,
            counts: BTreeMap::new(),
        }
    }

    pub(super) fn counts(&mut self, kind: Kind) -> &mut Counts {
        self.counts.entry(kind).or_default()
    }

    /// Prints a difference, if `-diff` asks for them.
    pub(super) fn difference(&self, mark: char, kind: Kind, name: &str) {
        if self.diff {
            print_out(&format!("{mark} {}: {}\n", kind.name(), cell(name)));
        }
    }

    pub(super) fn conflict(&mut self, kind: Kind, name: &str, reason: &str) {
        self.counts(kind).conflicts += 1;
        if self.diff {
            self.difference('!', kind, &format!("{name}: {reason}"));
        } else {
            eprintln!(
                "{}: {}: conflict: {}",
                kind.name(),
                cell(name),
                cell(reason)
            );
        }
    }

    pub(super) fn refused(&mut self, kind: Kind, name: &str, reason: &str) {
        self.counts(kind).refused += 1;
        eprintln!("{}: {}: {}", kind.name(), cell(name), cell(reason));
    }

    /// Prints the table and returns the exit code. The column of conflicts appears only if there
    /// are some.
    pub(super) fn finish(&self, kinds: &[Kind]) -> ExitCode {
        let any =
            |count: fn(&Counts) -> usize| self.counts.values().any(|counts| count(counts) > 0);
        let has_conflicts = any(|counts| counts.conflicts);
        let head = [
            "",
            "Same",
            "New",
            "Changed",
            "Only there",
            "Refused",
            "Conflicts",
        ];
        let mut rows = vec![head.map(str::to_owned).to_vec()];
        for kind in kinds {
            let cells = match self.counts.get(kind) {
                Some(n) => [n.same, n.new, n.changed, n.extra, n.refused, n.conflicts]
                    .map(|n| n.to_string())
                    .to_vec(),
                None => vec!["access control is off at the source".to_owned()],
            };
            rows.push([vec![kind.name().to_owned()], cells].concat());
        }
        if !has_conflicts {
            rows.iter_mut().for_each(|row| row.truncate(head.len() - 1));
        }
        print_out(&columns(&rows));

        if has_conflicts {
            eprintln!(
                "Items in conflict were left as they are. Make both ends agree, rename the item \
                 at the source, or use -overwrite to let the source win."
            );
            if self
                .counts
                .iter()
                .any(|(kind, counts)| kind.is_shared() && counts.conflicts > 0)
            {
                eprintln!(
                    "Policies, roles, tokens and config entries need -overwrite-shared instead, \
                     since a change of them affects every datacenter."
                );
            }
        }

        if any(|counts| counts.refused) || has_conflicts && !self.diff {
            ExitCode::FAILURE
        } else if self.diff && (has_conflicts || any(|counts| counts.new + counts.changed)) {
            ExitCode::from(2)
        } else {
            ExitCode::SUCCESS
        }
    }
}

/// Updates a progress line on a terminal.
pub(super) fn progress(kind: Kind, done: usize, total: usize) {
    let mut out = std::io::stderr();
    if total > 1 && out.is_terminal() {
        let end = if done == total { "\n" } else { "" };
        // Continues if the terminal is gone.
        let _ = write!(out, "\r{}: {done} of {total}{end}", kind.name()).and_then(|()| out.flush());
    }
}
