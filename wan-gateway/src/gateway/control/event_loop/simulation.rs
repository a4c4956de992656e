//! Lets the simulation read the state of the control loop.

use super::ControlLoop;
use crate::directory::Directory;
use crate::directory::path::Table;
use crate::link::Links;

impl ControlLoop {
    pub(crate) fn links(&self) -> &Links {
        &self.connections.links
    }

    pub(crate) fn directory(&self) -> &Directory {
        &self.records.directory
    }

    /// The paths of the last turn.
    pub(crate) fn paths(&self) -> Option<&Table> {
        self.relays.tracked.as_ref().map(|paths| &paths.table)
    }

    /// Checks the invariants of links and relays.
    pub(crate) fn check_invariants(&self) {
        self.connections.links.check_invariants();
        self.relays.selection.check_invariants();
    }
}
