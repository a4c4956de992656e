//! The time after the last action, and a model of an operator who follows `docs/disasters.md`.
//!
//! The operator acts only on problems that the servers report, so a silent fault fails the run. In
//! the end there is one primary, a write there has reached every replica, the operators' token works
//! everywhere, and no server reports a problem.

use std::sync::Arc;

use super::disk::Item;
use super::operator::{accept, create_replication_token, perform, set_key, write};
use super::plan::Action;
use super::process::Process;
use super::promises::primary_of;
use super::runtime::{below, elapsed_ms, pause, uuid};
use super::world::World;
use super::{ADMIN, ALL, BRANCH, Dc, FOUNDER, NAMES, STANDBY};

/// Longer than the minute for which a server remembers a second primary.
const RECOVERY_TIMEOUT_MS: u64 = 90_000;
/// The operator's first wait for a problem to go away by itself. It doubles with each repair.
const PATIENCE_MS: u64 = 400;

type Servers = [Arc<Process>; 3];

/// The term and the primary that a server follows.
fn followed(server: &Process) -> (u64, Dc) {
    let state = server.state();
    (state.primary_term(), primary_of(&state))
}

/// The first thing that is still wrong.
fn fault(world: &World, servers: &Servers) -> Option<String> {
    let primary = &servers[followed(&servers[FOUNDER]).1];
    let mut without_secrets = world.judge.lock().without_secrets.clone();
    without_secrets.retain(|token| primary.items().contains(token));
    let differ = |one: &Process, other: &Process, in_keys: bool| {
        let is_compared =
            |item: &&Item| item.is_key() == in_keys && !without_secrets.contains(item);
        one.items()
            .iter()
            .filter(is_compared)
            .ne(other.items().iter().filter(is_compared))
    };
    servers.iter().find_map(|server| {
        let problem = server.primary.standing(false).problem;
        let fault = if followed(server) != followed(primary) {
            "follows another primary"
        } else if !problem.is_empty() {
            "reports a problem"
        } else if differ(server, primary, false) {
            "differs from the primary"
        } else if world.has_all_lists
            && server.dc == BRANCH
            && differ(server, &servers[FOUNDER], true)
        {
            "has other keys than their source"
        } else if !server.knows(ADMIN) {
            "lacks the operators' token"
        } else {
            return None;
        };
        Some(format!(
            "{} {fault} ({problem:?}, {:?})",
            NAMES[server.dc],
            server.acls().replication().error
        ))
    })
}

/// Waits until the federation is whole, also after one more write.
pub(super) async fn recover(world: &World, may_repair: bool) {
    let began = elapsed_ms();
    let (mut repairs, mut repaired_at, mut has_written) = (0, began, false);
    while world.judge.lock().failure().is_none() {
        pause(50 + (elapsed_ms() - repaired_at) / 3).await;
        let servers = ALL.map(|dc| world.server(dc));
        let fault = match fault(world, &servers) {
            Some(fault) => fault,
            None if has_written => return,
            None => match Box::pin(probe(world, &servers)).await {
                Ok(()) => {
                    has_written = true;
                    continue;
                }
                Err(status) => format!("a write fails: {}", status.message()),
            },
        };

        if elapsed_ms() - began > RECOVERY_TIMEOUT_MS {
            world
                .judge
                .lock()
                .fail(format!("after {repairs} repairs, {fault}"));
        } else if may_repair
            && elapsed_ms() - repaired_at > PATIENCE_MS << repairs
            && Box::pin(repair(world, &servers, repairs == 0)).await
        {
            (repairs, repaired_at, has_written) = (repairs + 1, elapsed_ms(), false);
        }
    }
}

async fn probe(world: &World, servers: &Servers) -> Result<(), tonic::Status> {
    let (_, primary) = followed(&servers[FOUNDER]);
    if world.has_all_lists && primary != FOUNDER {
        set_key(&servers[FOUNDER]).await?;
    }
    write(world, &servers[primary]).await
}

/// Follows the runbook for one reported problem, and returns whether there was one.
async fn repair(world: &World, servers: &Servers, is_first: bool) -> bool {
    let latest = servers.iter().map(|server| followed(server)).max().unwrap();
    let primary = &servers[latest.1];
    let has_holders = |server: &Process| !server.primary.continuity.holders().is_empty();

    // `federation primary` shows whom each datacenter follows.
    if servers.iter().any(|server| followed(server) != latest)
        && !(followed(primary) == latest && has_holders(primary))
    {
        let fullest = [FOUNDER, STANDBY]
            .into_iter()
            .max_by_key(|dc| servers[*dc].items().len())
            .unwrap();
        let to = if followed(primary) == latest {
            primary.dc
        } else {
            fullest
        };
        perform(world, Action::Force { at: to, to }).await;
        pause(PATIENCE_MS).await;
        for at in ALL
            .into_iter()
            .filter(|at| followed(&servers[*at]) != followed(&servers[to]))
        {
            perform(world, Action::Force { at, to }).await;
        }
        return true;
    }

    if let Some(source) = [primary, &servers[FOUNDER]]
        .into_iter()
        .find(|it| has_holders(it))
    {
        // A snapshot may be too old to help, but an acceptance always must.
        match below(4) {
            0 if is_first => perform(world, Action::Restore(source.dc)).await,
            1 if is_first => perform(world, Action::Rebuild(source.dc)).await,
            2 if is_first => {
                perform(
                    world,
                    Action::Force {
                        at: STANDBY,
                        to: STANDBY,
                    },
                )
                .await
            }
            _ => {
                let result = accept(source)
                    .await
                    .map_err(|status| status.message().to_owned());
                world.note(format!("Accept({}): {result:?}", source.dc));
            }
        }
        return true;
    }

    let is_locked_out = |dc: &Dc| {
        servers[*dc].acls().replication().refused && !primary.knows(&world.replication_secret(*dc))
    };
    let Some(dc) = ALL.into_iter().find(is_locked_out) else {
        return false;
    };
    let result = create_replication_token(primary, dc, uuid(), world.replication_secret(dc)).await;
    world.note(format!(
        "The token of {} is created again: {result:?}",
        NAMES[dc]
    ));
    true
}
