//! Batches the agents' network coordinates for the log.
//!
//! Coordinates change all the time, and a write for each update would dominate the log. Agents send
//! them up to four times a minute. So updates that a leader loses are simply sent again.

use std::collections::BTreeMap;

use causeway_proto::coordinate::{Batch, Coordinate, NodeCoordinate};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// Coordinates in one command (Consul's `CoordinateUpdateBatchSize`).
const MAX_BATCH_COORDINATES: usize = 128;
/// Commands in one round (Consul's `CoordinateUpdateMaxBatches`). Updates beyond that are dropped,
/// and sent again by the agents.
const MAX_BATCHES: usize = 5;
/// Upper bound on the coordinates that wait for a round.
const MAX_PENDING_COORDINATES: usize = 16_384;

/// Latest coordinate of each node and segment since the last round.
#[derive(Debug, Default)]
pub(crate) struct PendingCoordinates {
    pending: Mutex<Pending>,
    arrived: Notify,
}

#[derive(Debug, Default)]
struct Pending {
    waiting: BTreeMap<(String, String), Coordinate>,
    /// The first node and segment that the last round dropped. The next one begins there, so that
    /// each gets its turn.
    next: (String, String),
}

impl PendingCoordinates {
    fn lock(&self) -> MutexGuard<'_, Pending> {
        self.pending.lock()
    }

    /// Adds an update, or drops it if there is no room: its agent sends it again.
    pub(crate) fn add_update(&self, update: NodeCoordinate) {
        let NodeCoordinate {
            node,
            segment,
            coord,
        } = update;
        let (Some(coord), key) = (coord, (node, segment)) else {
            return;
        };
        let mut pending = self.lock();
        let waiting = &mut pending.waiting;
        if waiting.len() < MAX_PENDING_COORDINATES || waiting.contains_key(&key) {
            waiting.insert(key, coord);
            self.arrived.notify_one();
        }
    }

    /// Waits for an update that no round has taken yet. May complete without one.
    pub(crate) async fn arrived(&self) {
        self.arrived.notified().await;
    }

    /// Drops everything: another leader received updates meanwhile.
    pub(crate) fn clear(&self) {
        self.lock().waiting.clear();
    }

    /// Takes the commands for this round, and the number of dropped updates.
    pub(crate) fn take(&self) -> (Vec<Batch>, usize) {
        let (mut waiting, next) = {
            let mut pending = self.lock();
            (
                std::mem::take(&mut pending.waiting),
                std::mem::take(&mut pending.next),
            )
        };
        let dropped = waiting
            .len()
            .saturating_sub(MAX_BATCH_COORDINATES * MAX_BATCHES);
        let first = waiting.split_off(&next);
        let mut all = first.into_iter().chain(waiting);
        let mut updates = all
            .by_ref()
            .map(|((node, segment), coord)| NodeCoordinate {
                node,
                segment,
                coord: Some(coord),
            })
            .take(MAX_BATCH_COORDINATES * MAX_BATCHES)
            .peekable();
        let mut batches = Vec::new();
        while updates.peek().is_some() {
            batches.push(Batch {
                updates: updates.by_ref().take(MAX_BATCH_COORDINATES).collect(),
            });
        }
        if let Some((next, _)) = all.next() {
            self.lock().next = next;
        }
        (batches, dropped)
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::vivaldi;

    use super::*;

    fn update(node: &str, height: f64) -> NodeCoordinate {
        let coord = Some(Coordinate {
            height,
            ..vivaldi::unknown()
        });
        NodeCoordinate {
            node: node.into(),
            segment: String::new(),
            coord,
        }
    }

    #[test]
    fn every_node_gets_its_turn() {
        let pending = PendingCoordinates::default();
        let mut written = std::collections::BTreeSet::new();
        for _ in 0..2 {
            (0..1000).for_each(|n| pending.add_update(update(&format!("n{n:03}"), 1.0)));
            let (batches, dropped) = pending.take();
            assert_eq!(dropped, 1000 - MAX_BATCH_COORDINATES * MAX_BATCHES);
            written.extend(
                batches
                    .into_iter()
                    .flat_map(|batch| batch.updates)
                    .map(|update| update.node),
            );
        }
        assert_eq!(written.len(), 1000);
    }

    #[test]
    fn the_newest_of_each_node_in_batches() {
        let pending = PendingCoordinates::default();
        assert_eq!(pending.take(), (vec![], 0));
        for n in 0..300 {
            pending.add_update(update(&format!("n{n:03}"), 1.0));
            pending.add_update(update(&format!("n{n:03}"), 2.0));
        }
        pending.add_update(NodeCoordinate::default());
        let (batches, dropped) = pending.take();
        assert_eq!(
            batches.iter().map(|b| b.updates.len()).collect::<Vec<_>>(),
            [128, 128, 44]
        );
        assert_eq!((&batches[0].updates[0], dropped), (&update("n000", 2.0), 0));
        for n in 0..MAX_PENDING_COORDINATES + 10 {
            pending.add_update(update(&n.to_string(), 1.0));
        }
        let (batches, dropped) = pending.take();
        assert_eq!(
            (batches.len(), dropped),
            (
                MAX_BATCHES,
                MAX_PENDING_COORDINATES - MAX_BATCH_COORDINATES * MAX_BATCHES
            )
        );
        pending.add_update(update("a", 1.0));
        pending.clear();
        assert_eq!(pending.take().0.len(), 0);
    }

    #[tokio::test]
    async fn a_round_waits_for_an_update() {
        let pending = PendingCoordinates::default();
        let mut arrived = std::pin::pin!(pending.arrived());
        assert!(futures::poll!(&mut arrived).is_pending());
        pending.add_update(update("a", 1.0));
        assert!(futures::poll!(&mut arrived).is_ready());
    }
}
