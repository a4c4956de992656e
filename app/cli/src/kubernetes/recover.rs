//! Prepares a pod's volume for the recovery of its datacenter, from a snapshot or from one survivor.
//!
//! All pods get the same flags, and keep them across restarts. A mark on the volume therefore lets a
//! recovery happen only once: a survivor that recovered again would lead a second cluster.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use causeway_api::archive;
use causeway_util::files;
use serde_json::json;

use crate::args::{Flag, Input, flag};
use crate::snapshot::restore;

pub(super) const SNAPSHOT: Flag = flag(
    "snapshot",
    "path",
    "Snapshot from which the datacenter starts. All volumes must be empty.",
);
pub(super) const SURVIVOR: Flag = flag(
    "survivor",
    "pod",
    "Pod from whose data the datacenter starts. All other volumes must be empty.",
);

/// The file that names the recovery for which this volume was prepared.
const MARK: &str = "recovered";
const RPC_PORT: u16 = 8300;
/// The number of snapshots that an error lists.
const MAX_LISTED: usize = 100;

/// Reads and verifies a snapshot. If it is missing, the error lists those beside it, because the
/// image has no program that could.
pub(super) fn read_snapshot(path: &Path) -> Result<Vec<u8>, String> {
    let bytes = fs::read(path).map_err(|error| {
        let entries = path.parent().and_then(|parent| fs::read_dir(parent).ok());
        let mut names = Vec::from_iter(
            entries
                .into_iter()
                .flatten()
                .flatten()
                .filter_map(|entry| entry.file_name().into_string().ok()),
        );
        // The newest comes first, whatever prefix its name has.
        names.sort_by(|one, other| other.rsplit("causeway-").cmp(one.rsplit("causeway-")));
        names.truncate(MAX_LISTED);
        format!(
            "cannot read {}: {error}. Set recover.snapshot to one of these:\n{}",
            path.display(),
            names.join("\n")
        )
    })?;
    archive::unpack_ours(&bytes[..]).map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(bytes)
}

/// Carries out the flags for the server's directory `dir`.
pub(super) fn prepare(input: &Input, dir: &Path) -> Result<(), String> {
    let (mark, data) = (dir.join(MARK), dir.join("data"));
    let failed = |error: std::io::Error| format!("cannot write to {}: {error}", dir.display());
    let (snapshot, survivor) = (input.value(SNAPSHOT.name), input.value(SURVIVOR.name));
    let source = match (snapshot, survivor) {
        (None, None) if mark.exists() => return fs::remove_file(&mark).map_err(failed),
        (None, None) => return Ok(()),
        (Some(source), None) | (None, Some(source)) => source,
        (Some(_), Some(_)) => return Err("give either -snapshot or -survivor".to_owned()),
    };
    if fs::read_to_string(&mark).is_ok_and(|done| done == source) {
        return Ok(());
    }

    let pod = input.value("pod").unwrap_or_default();
    if survivor == Some(pod) {
        let id = fs::read_to_string(data.join("node-id")).map_err(|error| {
            format!(
                "{pod} has no data to recover ({error}); name another survivor, or recover from a \
                 snapshot"
            )
        })?;
        let address = input
            .value("address")
            .and_then(|text| text.parse().ok())
            .ok_or("-address must be an IP address")?;
        let peers =
            json!([{ "id": id.trim(), "address": SocketAddr::new(address, RPC_PORT).to_string() }]);
        files::replace(
            &data.join("raft/peers.json"),
            peers.to_string(),
            files::PRIVATE,
        )
        .map_err(failed)?;
    } else if data.join("raft").exists() {
        return Err(format!(
            "{pod} still has data, which would conflict with the recovery from {source}. Delete \
             its claim and the pod, or remove the value `recover`"
        ));
    } else if let Some(path) = snapshot.filter(|_| pod.ends_with("-0")) {
        fs::create_dir_all(&data).map_err(failed)?;
        eprint!(
            "{}",
            restore::prepare(&data, &read_snapshot(Path::new(path))?)?
        );
    }
    files::replace(&mark, source, files::PRIVATE).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_survivor_recovers_once_and_no_other_data_takes_part() {
        let volume = tempfile::tempdir().unwrap();
        let (dir, peers) = (volume.path(), volume.path().join("data/raft/peers.json"));
        let recover = |survivor| {
            prepare(
                &Input::of(
                    &[
                        ("pod", "s-1"),
                        ("address", "10.0.0.1"),
                        ("survivor", survivor),
                    ],
                    &[],
                ),
                dir,
            )
        };
        assert!(recover("s-1").unwrap_err().contains("no data"));
        fs::create_dir_all(dir.join("data/raft")).unwrap();
        fs::write(dir.join("data/node-id"), "id\n").unwrap();
        assert!(recover("s-2").unwrap_err().contains("still has data"));

        for _ in 0..2 {
            recover("s-1").unwrap();
            fs::remove_file(&peers).unwrap();
            recover("s-1").unwrap();
            assert!(!peers.exists());
            prepare(&Input::of(&[], &[]), dir).unwrap();
        }
    }
}
