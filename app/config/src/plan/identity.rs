//! Settings of a node's identity: names, ID and data directory.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use causeway_proto::name;
use causeway_util::{files, uuid};

use super::host_name;
use crate::options::{ConfigError, Settings, table as t};

/// Identity of a node.
pub(super) struct Identity {
    pub(super) datacenter: String,
    pub(super) node_name: String,
    /// The configured UUID.
    pub(super) node_id: Option<String>,
    /// `None`: no persistent state (`-dev`).
    pub(super) data_dir: Option<PathBuf>,
}

pub(super) fn identity(s: &Settings) -> Result<Identity, ConfigError> {
    let datacenter =
        name::own_datacenter(&s.string(&t::DATACENTER)).map_err(|e| s.error(&t::DATACENTER, e))?;
    let node_name = s
        .optional_string(&t::NODE_NAME)
        .or_else(|| kept_node_name(s))
        .unwrap_or_else(host_name);
    name::node(&node_name).map_err(|e| s.error(&t::NODE_NAME, e))?;
    let node_id = s
        .optional_string(&t::NODE_ID)
        .map(|id| id.to_ascii_lowercase());
    if let Some(id) = &node_id
        && !uuid::is_valid(id)
    {
        return Err(s.error(
            &t::NODE_ID,
            format!("is {id:?}; it must be a UUID of 36 characters"),
        ));
    }
    let data_dir = s
        .optional_string(&t::DATA_DIR)
        .map(|dir| own_directory(dir.into()));
    if data_dir.is_none() && !s.bool(&t::DEV_MODE) {
        return Err(ConfigError::new(
            "configuration",
            "key \"data_dir\" is missing: say where state is kept (-data-dir DIR)",
        ));
    }
    Ok(Identity {
        datacenter,
        node_name,
        node_id,
        data_dir,
    })
}

/// The name in the data directory, if the environment asks for it. The container image does, since
/// each new container has another host name. On a machine, another host name suggests a copied disk.
fn kept_node_name(s: &Settings) -> Option<String> {
    std::env::var_os("CAUSEWAY_KEEP_NODE_NAME").filter(|value| value == "1")?;
    let directory = own_directory(s.optional_string(&t::DATA_DIR)?.into());
    let identity = files::read_text(directory.join("identity")).ok()?;
    identity
        .lines()
        .find_map(|line| line.strip_prefix("node_name "))
        .map(str::to_owned)
}

/// The directory for this node's state. In the data directory of a Consul agent it is a
/// subdirectory, since both programs use the same file names, and a rollback needs Consul's files
/// unchanged.
pub fn own_directory(configured: PathBuf) -> PathBuf {
    let inner = configured.join("causeway");
    // The directory of a Consul server is refused later.
    if configured.join("identity").exists() || configured.join("raft/raft.db").exists() {
        return configured;
    }
    if inner.join("taken-over").exists() || is_of_consul(&configured) {
        inner
    } else {
        configured
    }
}

/// Whether a directory has files that only Consul writes.
fn is_of_consul(dir: &Path) -> bool {
    let is_json = |file: fs::DirEntry| {
        let mut first = [0];
        fs::File::open(file.path())
            .and_then(|mut file| file.read_exact(&mut first))
            .is_ok()
            && first == *b"{"
    };
    let has_json =
        |name: &str| fs::read_dir(dir.join(name)).is_ok_and(|files| files.flatten().any(is_json));
    dir.join("serf/local.snapshot").exists()
        || ["services", "checks", "checks/state"]
            .into_iter()
            .any(has_json)
}
