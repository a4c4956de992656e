//! Clients of the simulated cluster, which write and read at the server that leads, or says so.

use std::time::Duration;

use causeway_proto::command::command::Command;
use causeway_proto::command::{self};
use causeway_proto::kv::{ApplyRequest, Verb};

use super::cluster::Member;
use super::history::History;
use super::runtime::between;
use super::{KEYS, key};
use crate::consensus::Leadership;

/// Writes and reads until the cluster is to rest.
pub(super) async fn run(client: usize, history: History) {
    for n in 0.. {
        tokio::time::sleep(Duration::from_micros(between(500, 40_000))).await;
        if !history.begin() {
            return;
        }
        let members = history.members();
        let at = usize::try_from(between(0, members.len() as u64)).unwrap_or_default();
        if let Some(at) = leader(&members, at) {
            // From 4 ms to 2 s. If all clients waited for a leader that is cut off, its successor
            // would have nothing to acknowledge.
            let timeout = Duration::from_millis(1 << between(2, 12));
            let _ = tokio::time::timeout(timeout, act(client, n, at, &members, &history)).await;
        }
        history.judge();
        history.end();
    }
}

/// The leader according to the server `requested`.
fn leader(members: &[Option<Member>], requested: usize) -> Option<usize> {
    match members[requested].as_ref()?.consensus.leadership() {
        Leadership::There(leader) => members.iter().position(|member| {
            member
                .as_ref()
                .is_some_and(|member| member.consensus.id() == leader)
        }),
        Leadership::Here(_) | Leadership::Unknown => Some(requested),
    }
}

async fn act(client: usize, n: u64, at: usize, members: &[Option<Member>], history: &History) {
    let Some(member) = members[at].clone() else {
        return;
    };
    let key = key(between(0, KEYS));
    match between(if history.is_written(at) { 0 } else { 5 }, 10) {
        0..4 => write(member, key, format!("{client}/{n}"), at, history).await,
        4 => {
            write(
                member,
                format!("once/{client}/{n}"),
                String::new(),
                at,
                history,
            )
            .await
        }
        kind => read(member, key, kind < 7, at, history).await,
    }
}

async fn write(member: Member, key: String, value: String, at: usize, history: &History) {
    let once = value.is_empty();
    let request = ApplyRequest {
        verb: Verb::Set.into(),
        key: key.clone(),
        value: value.into(),
        ..ApplyRequest::default()
    };
    let command = command::Command {
        call: None,
        command: Some(Command::Kv(request)),
    };
    let consensus = member.consensus;
    let answer = member
        .process
        .spawn(async move { consensus.propose(&command).await })
        .await;
    match answer {
        Ok(Ok(outcome)) => history.wrote(at, key, outcome.index, once),
        Ok(Err(status)) => history.note(format_args!(
            "server {at} did not write {key}: {}",
            status.message()
        )),
        Err(_) => history.note(format_args!("server {at} died while it wrote {key}")),
    }
}

/// Reads as the router does at the leader: current by the lease, or confirmed by a quorum.
async fn read(member: Member, key: String, quorum: bool, at: usize, history: &History) {
    let known = history.known(&key);
    let consensus = member.consensus;
    let store = member.store;
    let requested = key.clone();
    let reading = async move {
        consensus.make_current(quorum).await.ok()?;
        Some(
            store
                .state()
                .kv_get(&requested)
                .0
                .map_or(0, |entry| entry.modify_index),
        )
    };
    let Ok(Some(index)) = member.process.spawn(reading).await else {
        return;
    };
    history.read(
        at,
        &key,
        if quorum { "consistent" } else { "default" },
        index,
        known,
    );
}
