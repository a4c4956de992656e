//! Reads from a data directory which node has used it, and whether that has met other members.

use std::fs::{File, TryLockError};
use std::io;
use std::net::SocketAddr;
use std::path::Path;

use causeway_util::files;

/// An empty file that exists from a client's first start until it meets another member. Until then,
/// nobody knows the client's name, so there is no identity to protect.
const ALONE_FILE: &str = "alone";
/// The members that gossip knew, unless the node has left.
pub(crate) const MEMBERS_FILE: &str = "serf/members";

/// The content of the file `identity`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    pub node_name: String,
    pub datacenter: String,
}

impl Identity {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let field = |name: &str| {
            let mut lines = text.lines();
            let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            value.map(str::to_owned)
        };
        Some(Self {
            node_name: field("node_name")?,
            datacenter: field("datacenter")?,
        })
    }
}

/// `None`: no agent has run with this directory, or the file is damaged.
pub fn identity(dir: &Path) -> Option<Identity> {
    Identity::parse(&files::read_text(dir.join("identity")).ok()?)
}

/// The UUID of the node that has run with this directory.
pub fn node_id(dir: &Path) -> Option<String> {
    let text = files::read_text(dir.join("node-id")).ok()?;
    Some(text.trim().to_ascii_lowercase())
}

/// Whether an agent runs with this directory now.
pub fn is_in_use(dir: &Path) -> bool {
    let lock = File::open(dir.join("LOCK"));
    lock.is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// The gossip addresses of the other members that the node last saved.
pub fn saved_members(dir: &Path) -> Vec<SocketAddr> {
    let text = files::read_text(dir.join(MEMBERS_FILE)).unwrap_or_default();
    causeway_gossip::runtime::saved_addresses(&text)
}

/// Whether only a client has run here, which has never met another member.
pub fn is_alone(dir: &Path) -> bool {
    // Release 0.7.0 leaves the mark in place when it meets others.
    dir.join(ALONE_FILE).exists() && !dir.join("raft").exists() && saved_members(dir).is_empty()
}

/// Lets the next start take another name and datacenter, unless the agent meets a member first.
pub fn mark_alone(dir: &Path) -> io::Result<()> {
    files::replace(&dir.join(ALONE_FILE), "", files::PUBLIC)
}

/// Binds the directory to its identity.
pub(crate) fn unmark_alone(dir: &Path) -> io::Result<()> {
    remove(&dir.join(ALONE_FILE))
}

/// Deletes a file that need not exist.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
