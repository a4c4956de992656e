//! Reads `peers.json` and appends the configuration that it asks for to the log.
#![allow(
    clippy::disallowed_methods,
    reason = "this file reads the operator's file and removes it"
)]

use std::io::Read as _;
use std::path::Path;

use openraft::storage::{IOFlushed, RaftLogStorage as _};
use openraft::type_config::TypeConfigExt as _;
use openraft::vote::RaftLeaderId as _;
use openraft::{EntryPayload, RaftLogReader as _, StorageHelper};

use super::{FILE, MAX_FILE_BYTES, RecoveryError, parse, plan};
use crate::consensus::OpenError;
use crate::consensus::log::Log;
use crate::consensus::log::writer::sync_dir;
use crate::consensus::machine::Machine;
use crate::consensus::types::{Entry, LeaderId, LogId, Types, Vote};

/// Makes the servers in `peers.json`, if that exists, the voters. Call it before Raft starts. `id`,
/// `uuid`: this server's Raft ID and node ID. On an error nothing was changed.
pub async fn recover(
    dir: &Path,
    log: &mut Log,
    machine: &mut Machine,
    id: u64,
    uuid: &str,
) -> Result<(), OpenError> {
    let path = dir.join(FILE);
    let io = |what| {
        let path = path.clone();
        move |source| OpenError::Io { what, path, source }
    };
    let Some(text) = read(&path).map_err(io("read"))? else {
        return Ok(());
    };
    tracing::info!(file = %path.display(), "found peers.json, recovering the Raft configuration");
    let refused = |reason| {
        OpenError::Recovery(RecoveryError {
            path: path.clone(),
            reason,
        })
    };
    let raft = |reason: String| OpenError::Raft {
        dir: dir.to_owned(),
        reason,
    };
    let named = parse(&text).map_err(refused)?;
    let known = StorageHelper::<Types, _, _>::new(log, machine)
        .get_membership()
        .await
        .map_err(|e| raft(e.to_string()))?;
    let membership = plan(&named, known.effective().membership(), (id, uuid)).map_err(refused)?;

    let state = log.get_log_state().await.map_err(io("read the log for"))?;
    let last = state.last_log_id.max(machine.applied());
    let vote = log.read_vote().await.map_err(io("read the vote for"))?;
    let log_id = position_after(last, id);
    let term = vote.map_or(0, |v| v.leader_id.term).saturating_add(1);
    log.save_vote(&Vote {
        leader_id: LeaderId::new(term, id).max(log_id.leader_id),
        committed: false,
    })
    .await
    .map_err(io("record the vote for"))?;
    let (done, written) = Types::oneshot();
    let entry = Entry {
        log_id,
        payload: EntryPayload::Membership(membership.clone()),
    };
    log.append([entry], IOFlushed::<Types>::signal(done))
        .await
        .map_err(io("append to the log for"))?;
    match written.await {
        Ok(result) => result.map_err(io("append to the log for"))?,
        Err(_) => return Err(raft("the log's thread ended".to_owned())),
    }

    // If the file remains after a crash here, the next start repeats the recovery, which is
    // harmless.
    std::fs::remove_file(&path).map_err(io("remove"))?;
    sync_dir(dir).map_err(io("sync the directory of"))?;
    let voters: Vec<String> = membership
        .voter_ids()
        .filter_map(|id| {
            membership
                .get_node(&id)
                .map(|p| format!("{} {}", p.node, p.address))
        })
        .collect();
    tracing::warn!(
        voters = voters.join(", "),
        index = log_id.index,
        "deleted peers.json after successful recovery"
    );
    Ok(())
}

/// The position of the new configuration in the log of the server `id`.
///
/// Every remaining server appends such an entry, and the one with the highest position wins the
/// election. Positions are compared by term and leader first. So the leader's ID is made of the
/// index, which keeps the order of the logs, and of some bits of the Raft ID, which keep it unique.
fn position_after(last: Option<LogId>, id: u64) -> LogId {
    const ID_BITS: u32 = 20;
    let index = last.map_or(0, |last| last.index.saturating_add(1));
    let term = last.map_or(0, |last| last.leader_id.term).saturating_add(1);
    LogId {
        leader_id: LeaderId::new(term, (index << ID_BITS) | (id % (1 << ID_BITS))),
        index,
    }
}

fn read(path: &Path) -> std::io::Result<Option<String>> {
    let file = match std::fs::File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let mut text = String::new();
    file.take(MAX_FILE_BYTES).read_to_string(&mut text)?;
    Ok(Some(text))
}
