//! Tells the other members, by gossip, what they cannot learn from this node's answers.

use std::sync::Arc;
use std::time::Duration;

use causeway_agent::sync::AntiEntropy;
use causeway_gossip::Gossip;
use causeway_proto::member::{Member, tag};
use causeway_server::Server;
use futures::StreamExt;
use tokio::time::{sleep, timeout};

use crate::shared::Shared;

/// A catalog that refuses one registration must not keep all services of the node out for ever.
const MAX_UNCHECKED_TIME: Duration = Duration::from_secs(30);
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Announces the server's restores and its standing, and the departure of replaced servers.
pub(super) fn of_server(shared: &Shared, server: &Server, gossip: Gossip) {
    let mut restores = Box::pin(server.restores());
    let (mut behind, mut replaced) = (server.stays_behind(), server.replaced_servers());
    behind.mark_changed();
    shared.spawn(async move {
        loop {
            tokio::select! {
                Some(index) = restores.next() => gossip.set_tag(tag::RESTORED, &index.to_string()),
                Ok(()) = behind.changed() => match *behind.borrow() {
                    true => gossip.set_tag(tag::BEHIND, "1"),
                    false => gossip.remove_tag(tag::BEHIND),
                },
                Ok(()) = replaced.changed() => {
                    let names = replaced.borrow().clone();
                    for server in names {
                        // After a failure, the leader names it again.
                        if gossip.force_leave(&server, false).await.is_ok() {
                            tracing::info!(server, "marked a replaced server as left");
                        }
                    }
                }
                else => return,
            }
        }
    });
}

/// Removes [`tag::UNCHECKED`] once the catalog has the agent's present state.
pub(super) async fn end_unchecked(sync: Arc<AntiEntropy>, gossip: Gossip) {
    let synced = async {
        while !sync.in_sync() {
            sleep(SYNC_POLL_INTERVAL).await;
        }
    };
    let _ = gossip
        .members()
        .wait_for(|all| all.iter().any(is_current_server))
        .await;
    let _ = timeout(MAX_UNCHECKED_TIME, synced).await;
    gossip.remove_tag(tag::UNCHECKED);
}

pub(super) fn is_current_server(member: &Member) -> bool {
    member.is_alive() && member.is_server() && !member.tags.contains_key(tag::BEHIND)
}
