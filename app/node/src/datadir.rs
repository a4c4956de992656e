//! Data directory: checks which node it belongs to, and locks it against other processes. Nothing
//! is written before the checks.

mod consul;
pub mod history;
pub(crate) mod state;

use std::fs;
use std::path::{Path, PathBuf};

use causeway_config::options::table as t;
use causeway_config::plan::Plan;
use causeway_config::plan::advertise::Basis;
use causeway_config::plan::advertise::records::{MACHINE_FILE, machine_text};
use causeway_util::{files, uuid};

use self::history::Identity;

/// Reason why a data directory cannot be used. It is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// An I/O error.
    #[error(
        "data_dir {path}: {what}: {source}; check that it exists on a writable disk and belongs \
         to the user causeway runs as"
    )]
    Io {
        /// File or directory.
        path: PathBuf,
        /// The failed operation.
        what: &'static str,
        source: std::io::Error,
    },
    /// This user may not read a part of the saved state.
    #[error(
        "{path} holds saved state, but this user may not read it, as happens after a run as root: \
         run `sudo chown -R {user} {dir}`, and check the file's mode"
    )]
    Forbidden {
        path: PathBuf,
        /// The data directory.
        dir: PathBuf,
        /// The ID of this user.
        user: u32,
    },
    /// It belongs to another node.
    #[error(
        "data_dir {path} belongs to node {has:?} of datacenter {has_dc:?}, and this configuration \
         is of node {wants:?} of {wants_dc:?}: set another data_dir, or correct node_name and \
         datacenter. If it was copied from the machine of {has:?}, empty {path} except for \
         rotated-secrets; to rename the node for good, remove {path}/identity"
    )]
    Foreign {
        path: PathBuf,
        /// The node it belongs to.
        has: String,
        /// That node's datacenter.
        has_dc: String,
        /// The node that is configured.
        wants: String,
        /// Its datacenter.
        wants_dc: String,
    },
    /// The node's UUID differs.
    #[error(
        "data_dir {path} belongs to node ID {has}, and the configuration says node_id {wants}: \
         set another data_dir or correct node_id"
    )]
    OtherId {
        path: PathBuf,
        /// Its ID.
        has: String,
        /// The configured one.
        wants: String,
    },
    /// It belongs to a Consul server.
    #[error(
        "data_dir {path} holds the Raft store of HashiCorp Consul (raft/raft.db), which Causeway \
         cannot read: set another data_dir"
    )]
    Consul { path: PathBuf },
    /// Damaged.
    #[error(
        "{path} is damaged ({what}): restore it from a backup, or move everything but \
         rotated-secrets out of the data directory to start as a new node"
    )]
    Damaged {
        path: PathBuf,
        /// Description of the damage.
        what: String,
    },
    /// Another process uses it.
    #[error("data_dir {path} is in use by another process: stop it, or set another data_dir")]
    InUse { path: PathBuf },
}

/// A data directory that passed the checks, or none.
pub struct DataDir {
    dir: Option<PathBuf>,
    /// The node's UUID.
    pub node_id: String,
    identity: String,
    /// The content of [`MACHINE_FILE`], which tells a renamed machine from a copy of its disk. It has the
    /// address too, since clones often keep the machine's ID.
    machine: String,
    /// The name that the node had before its host was renamed.
    former_name: Option<String>,
    /// Whether it runs neither a server nor a gateway, so that only gossip can make its name known.
    is_client: bool,
    /// Whether it replaces the identity of a client that has never met another member.
    starts_anew: bool,
    /// Whether the configuration has a gossip key.
    has_gossip_key: bool,
    lock: Option<fs::File>,
    consul: Option<ConsulDir>,
}

/// The data directory of the Consul agent that this node replaces.
struct ConsulDir {
    path: PathBuf,
    node_name: String,
    /// Whether its gossip keys are needed. A configured key is that of the new datacenter.
    keyring: bool,
}

fn read(path: &Path) -> Result<Option<String>, DataDirError> {
    match files::read_text(path) {
        Ok(text) => Ok(Some(text)),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) if e.kind() == std::io::ErrorKind::InvalidData => Err(DataDirError::Damaged {
            path: path.to_owned(),
            what: "it is not text".into(),
        }),
        Err(source) => Err(DataDirError::Io {
            path: path.to_owned(),
            what: "cannot be read",
            source,
        }),
    }
}

/// ID of the host: the mainboard's UUID, else the machine ID.
fn host_id() -> Option<String> {
    if let Ok(text) = fs::read_to_string("/sys/class/dmi/id/product_uuid") {
        let board = text.trim().to_ascii_lowercase();
        if uuid::is_valid(&board) {
            return Some(board);
        }
    }
    let machine = fs::read_to_string("/etc/machine-id").ok()?;
    let hex = machine.trim();
    if hex.len() != 32 {
        return None;
    }
    u128::from_str_radix(hex, 16).ok().map(uuid::format)
}

/// Derives a node's UUID from the host's, as Consul does: a digest, since hosts of one batch have
/// similar IDs.
fn derive_node_id(host: &str) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA512, host.as_bytes());
    uuid::format(
        digest
            .as_ref()
            .iter()
            .take(16)
            .fold(0, |id, byte| id << 8 | u128::from(*byte)),
    )
}

/// The UUID of a node that has none in its data directory.
fn new_node_id(plan: &Plan) -> String {
    if let Some(id) = &plan.node_id {
        return id.clone();
    }
    if plan.host_node_id
        && let Some(host) = host_id()
    {
        return derive_node_id(&host);
    }
    uuid::v4_from_bits(rand::random())
}

/// The content of [`MACHINE_FILE`] for this host.
pub(crate) fn machine_record(address: std::net::IpAddr, basis: Option<Basis>) -> String {
    machine_text(
        &derive_node_id(&host_id().unwrap_or_default()),
        address,
        basis,
    )
}

/// Checks that the directory belongs to this node. Writes nothing.
pub fn inspect(plan: &Plan) -> Result<DataDir, DataDirError> {
    let identity = format!(
        "node_name {}\ndatacenter {}\n",
        plan.node_name, plan.datacenter
    );
    let choice = plan.detection.as_ref().map(|detection| &detection.choice);
    let machine = machine_record(plan.advertise, choice.map(|choice| choice.basis));
    let mut former_name = None;
    let is_client = !plan.server && plan.gateway.is_none();
    let has_gossip_key = !plan.gossip_keys.is_empty();

    let Some(dir) = &plan.data_dir else {
        return Ok(DataDir {
            dir: None,
            node_id: new_node_id(plan),
            identity,
            machine,
            former_name,
            is_client,
            starts_anew: false,
            has_gossip_key,
            lock: None,
            consul: None,
        });
    };

    if dir.join("raft/raft.db").exists() {
        return Err(DataDirError::Consul { path: dir.clone() });
    }
    if dir.exists() && !dir.is_dir() {
        let source = std::io::Error::from(std::io::ErrorKind::NotADirectory);
        return Err(DataDirError::Io {
            path: dir.clone(),
            what: "is no directory",
            source,
        });
    }

    state::check_readable(dir)?;

    let other_identity = read(&dir.join("identity"))?.filter(|text| *text != identity);
    let is_other_id = plan.node_id.is_some() && plan.node_id != history::node_id(dir);
    let starts_anew = (other_identity.is_some() || is_other_id) && history::is_alone(dir);
    if !starts_anew && let Some(text) = other_identity {
        let Some(Identity {
            node_name: has,
            datacenter: has_dc,
        }) = Identity::parse(&text)
        else {
            return Err(DataDirError::Damaged {
                path: dir.join("identity"),
                what: "it names no node".into(),
            });
        };
        let follows_host = !plan.server && plan.settings.optional_string(&t::NODE_NAME).is_none();
        let is_this_machine = |text: String| {
            // The first two words are the host's ID and its address.
            let before = text.split_whitespace().take(2);
            let now = machine.split_whitespace().take(2);
            // A copy of the disk would wait for the address of the original.
            before.eq(now) && !choice.is_some_and(|choice| choice.is_awaited)
        };
        if !follows_host
            || has_dc != plan.datacenter
            || !read(&dir.join(MACHINE_FILE))?.is_some_and(is_this_machine)
        {
            return Err(DataDirError::Foreign {
                path: dir.clone(),
                has,
                has_dc,
                wants: plan.node_name.clone(),
                wants_dc: plan.datacenter.clone(),
            });
        }
        former_name = Some(has);
    }

    let configured = plan
        .settings
        .optional_string(&t::DATA_DIR)
        .map(PathBuf::from);
    let consul = configured
        .filter(|configured| configured != dir)
        .map(|path| ConsulDir {
            path,
            node_name: plan.node_name.clone(),
            keyring: plan.settings.optional_string(&t::ENCRYPT).is_none(),
        });

    let id_file = match &consul {
        Some(consul) if !dir.join("node-id").exists() => consul.path.join("node-id"),
        _ => dir.join("node-id"),
    };

    let node_id = match read(&id_file)? {
        None => new_node_id(plan),
        // The directory may be part of an image, whose machines must not share an ID.
        Some(_) if starts_anew => new_node_id(plan),
        Some(text) => {
            let has = text.trim().to_ascii_lowercase();
            if !uuid::is_valid(&has) {
                return Err(DataDirError::Damaged {
                    path: id_file,
                    what: "it holds no UUID".into(),
                });
            }
            if let Some(wants) = plan.node_id.as_ref().filter(|w| **w != has) {
                return Err(DataDirError::OtherId {
                    path: dir.clone(),
                    has,
                    wants: wants.clone(),
                });
            }
            has
        }
    };

    Ok(DataDir {
        dir: Some(dir.clone()),
        node_id,
        identity,
        machine,
        former_name,
        is_client,
        starts_anew,
        has_gossip_key,
        lock: None,
        consul,
    })
}

impl DataDir {
    /// Whether it lies in the data directory of a Consul agent.
    pub fn is_in_consuls(&self) -> bool {
        self.consul.is_some()
    }

    /// Creates and locks the directory, records the node's name and ID in it, and takes over the
    /// state of a Consul agent.
    pub fn claim(&mut self) -> Result<(), DataDirError> {
        let Some(dir) = self.dir.clone() else {
            return Ok(());
        };
        let io = |path: &Path, what| {
            let path = path.to_owned();
            move |source| DataDirError::Io { path, what, source }
        };

        fs::create_dir_all(&dir).map_err(io(&dir, "cannot be created"))?;
        let lock_path = dir.join("LOCK");
        let lock = fs::OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&lock_path)
            .map_err(io(&lock_path, "cannot be opened"))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(fs::TryLockError::WouldBlock) => return Err(DataDirError::InUse { path: dir }),
            Err(fs::TryLockError::Error(source)) => {
                return Err(DataDirError::Io {
                    path: lock_path,
                    what: "cannot be locked",
                    source,
                });
            }
        }
        self.lock = Some(lock);

        if self.is_client && self.consul.is_none() && !dir.join("node-id").exists() {
            history::mark_alone(&dir).map_err(io(&dir, "cannot be written"))?;
        }
        // The agent prefers this file to the configured key, which is that of the new datacenter.
        if self.starts_anew && self.has_gossip_key {
            let keyring = dir.join("serf/local.keyring");
            history::remove(&keyring).map_err(io(&keyring, "cannot be deleted"))?;
        }

        // An identity without this file is taken for that of an old release, so it comes first.
        let path = dir.join(MACHINE_FILE);
        if files::read_text(&path).ok().as_ref() != Some(&self.machine)
            && let Err(error) = files::replace(&path, &self.machine, files::PUBLIC)
        {
            tracing::warn!(file = %path.display(), %error, "cannot record this machine; the agent would not start under another host name");
        }
        for (name, text) in [
            ("node-id", format!("{}\n", self.node_id)),
            ("identity", self.identity.clone()),
        ] {
            let path = dir.join(name);
            if path.exists() && self.former_name.is_none() && !self.starts_anew {
                continue;
            }
            files::replace(&path, text, files::PUBLIC).map_err(io(&path, "cannot be written"))?;
        }

        if !self.is_client {
            history::unmark_alone(&dir).map_err(io(&dir, "cannot be written"))?;
        }

        if let Some(former_name) = &self.former_name {
            tracing::warn!(
                former_name,
                "the host was renamed, and so is this node; its token must permit the new name"
            );
        }

        match &self.consul {
            Some(predecessor) => consul::take_over(
                &predecessor.path,
                &dir,
                &predecessor.node_name,
                predecessor.keyring,
            ),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use causeway_config::options::Settings;

    use super::*;

    fn plan(dir: &Path, more: &str) -> Plan {
        let mut settings = Settings::default();
        settings
            .read_text(
                "t",
                &format!(r#"{{"data_dir":{dir:?},"bind_addr":"127.0.0.1"{more}}}"#),
                false,
            )
            .unwrap();
        causeway_config::plan::plan(&settings).ok().unwrap()
    }

    #[test]
    fn a_directory_stays_its_nodes() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("data");
        let mut first = inspect(&plan(&dir, r#","node_name":"a""#)).unwrap();
        assert!(!dir.exists(), "looking writes nothing");
        first.claim().unwrap();
        let again = inspect(&plan(&dir, r#","node_name":"a""#)).unwrap();
        assert_eq!(again.node_id, first.node_id);
        history::unmark_alone(&dir).unwrap();
        let other = inspect(&plan(&dir, r#","node_name":"b""#)).err().unwrap();
        assert!(matches!(other, DataDirError::Foreign { .. }), "{other}");
        let mut second = inspect(&plan(&dir, r#","node_name":"a""#)).unwrap();
        assert!(matches!(second.claim(), Err(DataDirError::InUse { .. })));
        let id = inspect(&plan(
            &dir,
            r#","node_name":"a","node_id":"00000000-0000-4000-8000-000000000000""#,
        ))
        .err()
        .unwrap();
        assert!(matches!(id, DataDirError::OtherId { .. }), "{id}");
    }

    #[test]
    fn only_a_client_that_has_never_met_a_member_takes_another_identity() {
        let next = r#","node_name":"b","datacenter":"dc2""#;
        for (first, has_met, is_free) in [
            ("", false, true),
            ("", true, false),
            (r#","server":true"#, false, false),
        ] {
            let temp = tempfile::tempdir().unwrap();
            let dir = temp.path();
            let mut before = inspect(&plan(dir, &format!(r#","node_name":"a"{first}"#))).unwrap();
            before.claim().unwrap();
            let former_id = before.node_id.clone();
            drop(before);
            if has_met {
                history::unmark_alone(dir).unwrap();
            }
            let after = inspect(&plan(dir, next));
            assert_eq!(after.is_ok(), is_free, "{first} {has_met}");
            let Ok(mut after) = after else { continue };
            after.claim().unwrap();
            assert_ne!(after.node_id, former_id);
            assert_eq!(history::node_id(dir).as_ref(), Some(&after.node_id));
            assert_eq!(history::identity(dir).unwrap().datacenter, "dc2");
        }
    }

    #[test]
    fn damage_is_named() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("data");
        fs::create_dir_all(dir.join("raft")).unwrap();
        fs::write(dir.join("node-id"), "xx").unwrap();
        assert!(matches!(
            inspect(&plan(&dir, "")),
            Err(DataDirError::Damaged { .. })
        ));
        fs::write(dir.join("raft/raft.db"), "").unwrap();
        assert!(matches!(
            inspect(&plan(&dir, "")),
            Err(DataDirError::Consul { .. })
        ));
    }
}
