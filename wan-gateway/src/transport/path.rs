//! The name of a relayed path. The API and the stored history of all releases have paths only by name.

use std::fmt::Display;

const RELAYED: &str = "relay via ";

/// The name of the path through these datacenters.
pub(crate) fn relayed_path(via: impl Display) -> String {
    format!("{RELAYED}{via}")
}

/// The first datacenter that relays a path; `None`: the path is direct.
pub(crate) fn first_relay(path: &str) -> Option<&str> {
    path.strip_prefix(RELAYED)?.split([' ', ',']).next()
}
