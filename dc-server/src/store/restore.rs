//! Restores a saved state through the log, in chunks. The last chunk replaces the whole state, on
//! every server alike.
//!
//! Nothing changes before that. Chunks that are out of order, too large, damaged or of a newer
//! version are refused, and the pending restore is dropped. An abandoned one is dropped after
//! [`MAX_IDLE_ENTRIES`] log entries.
//!
//! Servers of all releases apply these entries, so their effect can never change. The leader
//! therefore decides what a restore keeps ([`plan`]), and writes the result as the saved state.

pub(crate) mod plan;
mod summary;
mod tokens;

use std::sync::Arc;

use causeway_proto::moving::Phase;
use causeway_proto::snapshot::RestoreRequest;

use super::state::{PendingRestore, Refusal, State, Writer};
use super::{Event, snapshot};

/// Longest chunk, bytes.
pub const MAX_CHUNK_BYTES: usize = 512 << 10;
/// Largest state that can be restored, bytes: it is held in memory completely, and for a moment
/// twice.
pub const MAX_STATE_BYTES: u64 = 1 << 30;
/// Highest index of a state that can be restored: the log continues from there.
pub(super) const MAX_INDEX: u64 = 1 << 61;
/// Log entries after which an unfinished restore is dropped.
const MAX_IDLE_ENTRIES: u64 = 16_384;

/// Reads the chunks as one stream.
struct ChunkReader<'a> {
    chunks: &'a [Arc<[u8]>],
    at: usize,
}

impl std::io::Read for ChunkReader<'_> {
    fn read(&mut self, out: &mut [u8]) -> std::io::Result<usize> {
        while let Some((first, rest)) = self.chunks.split_first() {
            let left = first.get(self.at..).unwrap_or_default();
            if left.is_empty() {
                (self.chunks, self.at) = (rest, 0);
                continue;
            }
            let n = left.len().min(out.len());
            if let (Some(to), Some(from)) = (out.get_mut(..n), left.get(..n)) {
                to.copy_from_slice(from);
            }
            self.at += n;
            return Ok(n);
        }
        Ok(0)
    }
}

/// Drops an abandoned restore.
pub(super) fn drop_abandoned(state: &mut State) {
    if state
        .staged
        .as_ref()
        .is_some_and(|s| state.index.saturating_sub(s.index) > MAX_IDLE_ENTRIES)
    {
        state.staged = None;
    }
}

/// Refuses a restore that conflicts with a move from Consul.
fn check_move(live: &State, saved: Option<&State>) -> Result<(), Refusal> {
    let reason = if live.is_moving() {
        // The saved state would end the move, and both products would grant locks.
        "a move from Consul is in progress; finish or abort it first"
    } else if saved.is_some_and(State::is_moving) && live.move_phase() == Phase::Finished {
        "it was saved during the move from Consul, and so lacks the keys; use one that was saved \
         after `causeway move finish`"
    } else {
        return Ok(());
    };
    Err(Refusal::Restore(reason.to_owned()))
}

/// Adds a chunk; `Ok(Some(..))`: it was the last, and the state was replaced. `index`: of the log
/// entry, shifted.
pub(super) fn add_chunk(
    state: &mut State,
    index: u64,
    chunk: &RestoreRequest,
) -> Result<Option<Vec<Event>>, Refusal> {
    check_move(state, None)?;
    let mut staged = match state.staged.take() {
        _ if chunk.offset == 0 => PendingRestore {
            id: chunk.id.clone(),
            ..PendingRestore::default()
        },
        Some(staged) if staged.id == chunk.id => PendingRestore::clone(&staged),
        other => {
            // Keep the other restore.
            state.staged = other;
            return Err(Refusal::Restore(
                "another restore has started; start again".to_owned(),
            ));
        }
    };

    if staged.bytes != chunk.offset {
        let reason = format!(
            "a chunk is missing: {} bytes arrived, the next one starts at {}",
            staged.bytes, chunk.offset
        );
        return Err(Refusal::Restore(reason));
    }
    staged.bytes += chunk.bytes.len() as u64;
    if chunk.bytes.len() > MAX_CHUNK_BYTES || staged.bytes > MAX_STATE_BYTES {
        return Err(Refusal::Restore(format!(
            "it is too large: {} MiB are allowed",
            MAX_STATE_BYTES >> 20
        )));
    }

    staged.chunks.push(chunk.bytes.as_slice().into());
    staged.index = index;
    if !chunk.last {
        state.staged = Some(Arc::new(staged));
        return Ok(None);
    }

    let mut new = snapshot::read(
        &mut ChunkReader {
            chunks: &staged.chunks,
            at: 0,
        },
        &state.acls.datacenter,
    )
    .map_err(|error| Refusal::Restore(error.to_string()))?;
    // The first chunk raised the level, unless the leader is of a release without levels, which
    // refuses this state as well.
    if new.feature_level() > state.feature_level() {
        return Err(Refusal::Restore(format!(
            "it has feature level {}, and this datacenter {}; upgrade the servers",
            new.feature_level(),
            state.feature_level()
        )));
    }

    check_move(state, Some(&new))?;

    new.feature_level = state.feature_level;
    if new.index > MAX_INDEX {
        return Err(Refusal::Restore(format!(
            "its index {} is one that no log gets to",
            new.index
        )));
    }

    // Indexes never decrease: the saved state may come from a log that was far ahead of this one.
    let ahead = (new.index + 1).saturating_sub(index);
    (new.index, new.shift, new.staged) = (index + ahead, state.shift + ahead, None);
    new.restored = new.index;
    // Keep this log's records of writes: a late duplicate must not be applied again.
    new.calls = std::mem::take(&mut state.calls);

    // Keep this log's journal.
    new.journal = std::mem::take(&mut state.journal);
    // Keep the record of the primary: a datacenter that handed this role over must not get it back.
    new.acls.primary = state.acls.primary.take().or(new.acls.primary);
    // Keep the drains: a restore is often part of the maintenance that one is for.
    new.drains = std::mem::take(&mut state.drains);
    // Keep the authority: running agents have its certificates.
    new.authority = state.authority.take().or(new.authority);

    let restored_at = new.index;
    Writer::new(&mut new, restored_at, 0).federation_migrate();
    // Keep the federation's table if the state is another datacenter's: with that one's identity,
    // others would refuse this one.
    let origin = snapshot::origin(&mut ChunkReader {
        chunks: &staged.chunks,
        at: 0,
    });
    if origin.is_some_and(|origin| origin != state.datacenter()) {
        new.federation = std::mem::take(&mut state.federation);
    }

    let gone = state
        .sessions
        .keys()
        .filter(|id| !new.sessions.contains_key(*id));
    let mut events: Vec<Event> = gone
        .map(|id| Event::SessionDestroyed {
            id: id.as_ref().to_owned(),
        })
        .collect();
    events.extend(new.sessions.values().map(|s| Event::SessionCreated {
        id: s.id.clone(),
        ttl_ms: s.ttl_ms,
    }));
    *state = new;
    Ok(Some(events))
}
