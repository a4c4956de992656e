//! LAN gossip: membership of the datacenter and failure detection.
//!
//! SWIM over UDP; joins, anti-entropy and fallback probes over TCP on the same port; both in an
//! [`envelope`]. The [`machine`] is pure and makes all decisions; [`runtime`] has the sockets, the
//! clock and the tasks.
//!
//! A node is identified by its name. A node that restarts under its name, at the old or another
//! address, replaces the old one at once. If the old one is still alive at another address, the new
//! one is refused with an explanation.

pub mod broadcast;
pub mod envelope;
pub mod event;
mod fingerprint;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
pub mod intents;
mod key;
pub mod keyring;
pub mod machine;
pub mod retry_join;
pub mod runtime;
pub mod settings;
pub mod successor;
pub mod table;
pub mod wire;

#[cfg(test)]
mod simulation;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use causeway_util::network::Network;
pub use event::{Event, FireError};
pub use key::{Key, KeyError};
pub use machine::{ForceLeaveError, Timing};
pub use runtime::Gossip;
pub use runtime::join::{RetryJoin, RetryJoinError};

/// Configuration of gossip.
#[derive(Debug, Clone)]
pub struct Config {
    /// Node name, unique in the datacenter.
    pub name: String,
    /// Address to listen on, UDP and TCP. Port 0: any free port.
    pub bind: SocketAddr,
    /// Address where other members reach this node. Port 0: the bound port.
    pub advertise: SocketAddr,
    /// Tags; at most 512 bytes in all, with 3 bytes of overhead for each.
    pub tags: BTreeMap<String, String>,
    /// Keys. The first one encrypts, all decrypt. Empty: no encryption.
    pub keys: Vec<Key>,
    /// Keyring file. It takes precedence over `keys` if it exists. `None`: keys are kept only in
    /// memory.
    pub keyring: Option<PathBuf>,
    /// Networks from which gossip is accepted; empty: all.
    pub allowed: Vec<Network>,
    /// Timing of the protocol.
    pub timing: Timing,
    /// File with the known members, for rejoining after a restart.
    pub snapshot: Option<PathBuf>,
    /// Whether that file keeps the members after this node left, so that a later start rejoins
    /// them; default false.
    pub rejoin_after_leave: bool,
    /// With keys: whether to refuse unencrypted gossip; default true.
    pub encrypt_verify_incoming: bool,
    /// With keys: whether to encrypt outgoing gossip; default true.
    pub encrypt_verify_outgoing: bool,
}

impl Config {
    /// Defaults for a node.
    pub fn new(name: impl Into<String>, bind: SocketAddr, advertise: SocketAddr) -> Self {
        Self {
            name: name.into(),
            bind,
            advertise,
            tags: BTreeMap::new(),
            keys: Vec::new(),
            keyring: None,
            allowed: Vec::new(),
            timing: Timing::default(),
            snapshot: None,
            rejoin_after_leave: false,
            encrypt_verify_incoming: true,
            encrypt_verify_outgoing: true,
        }
    }
}

/// Why gossip could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The port is in use.
    #[error("{0} is in use by another process: stop it or set ports.serf_lan")]
    InUse(SocketAddr),
    /// The address does not belong to this machine.
    #[error("{0} is not an address of this machine: set bind_addr")]
    NotOurs(SocketAddr),
    /// Any other error while binding.
    #[error("cannot listen on {addr} for gossip: {source}")]
    Bind {
        /// The address.
        addr: SocketAddr,
        /// The error.
        source: std::io::Error,
    },
    /// Other nodes cannot reach the advertised address.
    #[error("{0} cannot be advertised to others: set advertise_addr to an address of this machine")]
    Advertise(SocketAddr),
    /// Invalid node name.
    #[error("{0}; set node_name")]
    Name(#[from] causeway_proto::name::NameError),
    /// Too many tags.
    #[error("the tags need {0} bytes; {max} are allowed: shorten node_meta or advertised addresses", max = wire::MAX_TAGS_BYTES)]
    Tags(usize),
    /// The keyring file is unusable.
    #[error(
        "the gossip keyring {path} cannot be used: {reason}; put back a good copy, or remove it \
         and set \"encrypt\""
    )]
    Keyring {
        /// The file.
        path: String,
        /// The reason; never contains a key.
        reason: String,
    },
    /// The operating system returned no random numbers.
    #[error("the operating system's random number generator failed")]
    Chance,
}

/// No node could be joined: each address with its reason, in Consul's wording.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinError {
    /// Each address that was tried, with the reason of its failure.
    pub failures: Vec<(String, String)>,
}

impl std::fmt::Display for JoinError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let n = self.failures.len();
        write!(f, "{n} error{} occurred:", if n == 1 { "" } else { "s" })?;
        for (addr, reason) in &self.failures {
            write!(f, "\n\t* Failed to join {addr}: {reason}")?;
        }
        f.write_str("\n\n")
    }
}

impl std::error::Error for JoinError {}

/// Timeout of tests that wait for a condition. It is generous, since it does not measure speed.
#[cfg(test)]
const TEST_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);
