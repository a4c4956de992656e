//! The task that sends the coordinate.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock and draws jitter"
)]

use std::time::Duration;

use causeway_gossip::Gossip;
use causeway_proto::channel::Channel;
use causeway_proto::coordinate::coordinates_client::CoordinatesClient;
use causeway_proto::coordinate::{NodeCoordinate, UpdateRequest};
use causeway_proto::meta::Meta;
use tokio_util::sync::CancellationToken;

use super::Pace;
use crate::registry::Secret;

/// Timeout of an update. The next one replaces it.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends this node's coordinate to the servers behind `channel` from time to time, until `stop`.
/// Returns at once if coordinates are disabled.
pub async fn send_updates(
    channel: Channel,
    gossip: Gossip,
    node: String,
    token: Secret,
    pace: Pace,
    stop: CancellationToken,
) {
    let mut last_sent = None;
    while let Some(coord) = gossip.coordinate() {
        let members = gossip.members().borrow().len();
        let delay = tokio::time::sleep(pace.next(members, rand::random()));
        if stop.run_until_cancelled(delay).await.is_none() {
            return;
        }

        let coord = gossip.coordinate().unwrap_or(coord);
        if last_sent.as_ref() == Some(&coord) {
            continue;
        }

        let update = NodeCoordinate {
            node: node.clone(),
            segment: String::new(),
            coord: Some(coord.clone()),
        };
        let meta = Meta {
            token: Some(token.0.clone()).filter(|t| !t.is_empty()),
            ..Meta::default()
        };
        let mut client = CoordinatesClient::new(channel.clone());
        let call = client.update(meta.request(UpdateRequest {
            update: Some(update),
        }));
        match stop
            .run_until_cancelled(tokio::time::timeout(UPDATE_TIMEOUT, call))
            .await
        {
            None => return,
            Some(Ok(Ok(_))) => last_sent = Some(coord),
            Some(Ok(Err(status))) => tracing::debug!(
                error = status.message(),
                "cannot send the network coordinate"
            ),
            Some(Err(_)) => tracing::debug!("sending the network coordinate timed out"),
        }
    }
}
