//! Collects changed records into batches, and selects the part of a batch that each peer needs.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use causeway_proto::federation::v1::GatewayRecord;

use super::gossip;
use crate::link::{ConnId, FederationSize};

/// Delay of an update, so that those that follow it are sent with it.
const DELAY: Duration = Duration::from_millis(20);
/// In a large federation, the shortest interval between two batches for each datacenter, and its
/// maximum. Each batch makes every peer compute its paths again.
const INTERVAL_PER_DATACENTER: Duration = Duration::from_millis(4);
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// The newest changed record of each gateway, with the link over which it arrived. A record without
/// a link was written by this gateway.
#[derive(Debug, Default)]
pub(super) struct Batch(BTreeMap<(String, String), (Option<ConnId>, GatewayRecord)>);

impl Batch {
    /// The records for a peer in this datacenter. `has_sent` says whether that peer has what
    /// arrived over a link.
    pub(super) fn for_peer(
        &self,
        datacenter: &str,
        has_sent: impl Fn(ConnId) -> bool,
    ) -> Vec<GatewayRecord> {
        let needed = self.0.values().filter(|(source, record)| {
            source
                .is_none_or(|link| !has_sent(link) && gossip::needs_forwarding(record, datacenter))
        });
        needed.map(|(_, record)| record.clone()).collect()
    }
}

/// The updates that wait to be sent.
#[derive(Debug, Default)]
pub(super) struct UpdateQueue {
    batch: Batch,
    due_at: Option<Instant>,
    /// The earliest time for the next batch.
    next_batch: Option<Instant>,
}

impl UpdateQueue {
    /// Adds records. `source` is the link over which they arrived, if any.
    pub(super) fn push(
        &mut self,
        now: Instant,
        source: Option<ConnId>,
        records: Vec<GatewayRecord>,
    ) {
        for record in records {
            let key = (record.datacenter.clone(), record.gateway.clone());
            self.batch.0.insert(key, (source, record));
        }
        self.due_at = self.due_at.or(self.next_batch.max(Some(now + DELAY)));
    }

    /// The time of the next batch, if there are updates.
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.due_at
    }

    /// Takes the batch if it is due.
    pub(super) fn take(&mut self, now: Instant, size: FederationSize) -> Option<Batch> {
        self.due_at.take_if(|at| now >= *at)?;
        if !size.gossips_eagerly() {
            self.next_batch = Some(now + size.times(INTERVAL_PER_DATACENTER, MAX_INTERVAL));
        }
        Some(std::mem::take(&mut self.batch))
    }
}
