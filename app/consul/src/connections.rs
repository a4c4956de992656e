//! Limits the connections to the Consul agent, and divides them among their uses.
//!
//! The agent accepts 200 connections from one address (`http_max_conns_per_client`), which all
//! programs of this machine share. The limits here add up to 97. No calling datacenter gets more
//! than three quarters of any kind.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use causeway_proto::rejection::Reason;
use causeway_util::quota::Quotas;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinSet;
use tonic::Status;

use super::over_limit;
use super::read::Subject;

/// Maximum requests that do not block. Blocking queries never take these connections.
pub(super) const MAX_READS: usize = 16;
/// Maximum blocking queries for parts of the catalog. One more follows the whole catalog.
const MAX_CATALOG_QUERIES: usize = 32;
/// Maximum blocking queries for keys.
const MAX_KEY_QUERIES: usize = 48;
/// Maximum time that a request waits for a connection.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// The part of a limit that one datacenter may use.
const fn share(limit: usize) -> usize {
    limit * 3 / 4
}

/// The right to use one connection, until it is dropped.
pub(super) struct Place {
    _guard: Box<dyn Send>,
}

impl Place {
    fn new(guard: impl Send + 'static) -> Self {
        Self {
            _guard: Box::new(guard),
        }
    }

    /// The place of the only task that follows the whole catalog.
    pub(super) fn for_changes() -> Self {
        Self::new(())
    }
}

/// A share of [`MAX_READS`] for each datacenter that is using one.
#[derive(Debug, Default)]
struct Shares(Mutex<HashMap<String, Weak<Semaphore>>>);

impl Shares {
    fn of(&self, from: &str) -> Arc<Semaphore> {
        let mut shares = self.0.lock();
        if let Some(own) = shares.get(from).and_then(Weak::upgrade) {
            return own;
        }
        shares.retain(|_, other| other.strong_count() > 0);
        let own = Arc::new(Semaphore::new(share(MAX_READS)));
        shares.insert(from.to_owned(), Arc::downgrade(&own));
        own
    }
}

/// The connections in use.
#[derive(Debug)]
pub(super) struct Connections {
    reads: Arc<Semaphore>,
    read_shares: Shares,
    /// These two limit the requests that wait for `read_shares` and `reads`.
    queued_reads: Shares,
    queued_watches: Shares,
    catalog_queries: Arc<Quotas<String>>,
    key_queries: Arc<Quotas<String>>,
    requests: Mutex<JoinSet<()>>,
}

impl Default for Connections {
    fn default() -> Self {
        Self {
            reads: Arc::new(Semaphore::new(MAX_READS)),
            read_shares: Shares::default(),
            queued_reads: Shares::default(),
            queued_watches: Shares::default(),
            catalog_queries: Arc::default(),
            key_queries: Arc::default(),
            requests: Mutex::default(),
        }
    }
}

impl Connections {
    /// Waits for a place for a request that does not block.
    pub(super) async fn for_read(&self, from: &str) -> Result<Place, Status> {
        self.queue(&self.queued_reads, from).await
    }

    /// Waits for a place for the read of a watch.
    pub(super) async fn for_watch(&self, from: &str) -> Result<Place, Status> {
        self.queue(&self.queued_watches, from).await
    }

    /// Only a few requests of each kind join the common queue at a time. So the renewal of a session
    /// does not wait behind thousands of watches, and each kind gets at least half of the turns.
    async fn queue(&self, kind: &Shares, from: &str) -> Result<Place, Status> {
        let queue = async {
            let _queued = kind.of(from).acquire_owned().await.ok()?;
            let own = self.read_shares.of(from).acquire_owned().await.ok()?;
            Some((own, Arc::clone(&self.reads).acquire_owned().await.ok()?))
        };
        match tokio::time::timeout(QUEUE_TIMEOUT, queue).await {
            Ok(Some(permits)) => Ok(Place::new(permits)),
            _ => Err(over_limit(from, "consul")),
        }
    }

    /// Takes a place for a blocking query, if one is free.
    pub(super) fn for_blocking(&self, subject: &Subject, from: &str) -> Option<Place> {
        let (queries, limit) = match subject {
            Subject::Keys => (&self.key_queries, MAX_KEY_QUERIES),
            _ => (&self.catalog_queries, MAX_CATALOG_QUERIES),
        };
        queries
            .try_reserve(from.to_owned(), 1, share(limit), limit)
            .map(Place::new)
    }

    /// Runs a request to its end and keeps its place until then, even if the caller gives up.
    /// Consul counts a closed connection for as long as its query runs.
    pub(super) async fn complete<T: Send + 'static>(
        &self,
        place: Place,
        request: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Result<T, Status> {
        let (sender, outcome) = oneshot::channel();
        {
            let mut requests = self.requests.lock();
            while requests.try_join_next().is_some() {}
            requests.spawn(async move {
                let outcome = request.await;
                drop(place);
                // This fails if the caller has given up.
                let _ = sender.send(outcome);
            });
        }
        outcome
            .await
            .map_err(|_| Reason::Internal.status("a request to Consul ended without a result"))?
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn each_datacenter_and_each_use_leaves_connections_to_the_others() {
        let connections = Connections::default();
        let take_all = |from: &str| -> [Vec<Place>; 3] {
            let blocking =
                |subject| std::iter::from_fn(|| connections.for_blocking(&subject, from)).collect();
            let read = || connections.for_read(from).now_or_never()?.ok();
            [
                blocking(Subject::Keys),
                blocking(Subject::Catalog),
                std::iter::from_fn(read).collect(),
            ]
        };
        let taken = ["dc2", "dc3", "dc4"].map(take_all);
        assert_eq!(
            taken.each_ref().map(|kinds| kinds.each_ref().map(Vec::len)),
            [[36, 24, 12], [12, 8, 4], [0, 0, 0]]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn watches_can_use_all_connections_and_wait_no_longer_than_other_reads() {
        let connections = Connections::default();
        let take = || connections.for_watch("").now_or_never()?.ok();
        let places = Vec::from_iter(std::iter::from_fn(take));
        assert_eq!(places.len(), share(MAX_READS));

        let began = tokio::time::Instant::now();
        let burst = (0..100).map(|_| connections.for_watch(""));
        for result in futures::future::join_all(burst).await {
            assert_eq!(
                result.err().unwrap().message(),
                r#"this datacenter has reached the limit "consul" of this node; try again later"#
            );
        }
        assert_eq!(began.elapsed(), QUEUE_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_of_reads_leaves_half_of_the_turns_to_watches() {
        let (connections, turns) = (Connections::default(), Mutex::new(Vec::new()));
        let request = async |is_watch| {
            let place = match is_watch {
                true => connections.for_watch("").await,
                false => connections.for_read("").await,
            };
            let _place = place.unwrap();
            turns.lock().push(is_watch);
            tokio::time::sleep(Duration::from_millis(1)).await;
        };
        futures::future::join_all((0..600).map(|n| request(n >= 500))).await;
        let last = turns.lock().iter().rposition(|is_watch| *is_watch);
        assert!(last.unwrap() <= 200 + 2 * MAX_READS, "{last:?}");
    }

    #[tokio::test]
    async fn an_abandoned_request_keeps_its_place_until_consul_answers() {
        let connections = Connections::default();
        let place = connections.for_blocking(&Subject::Keys, "dc2").unwrap();
        let (answer, answered) = oneshot::channel::<()>();
        let request = connections.complete(place, answered.map(Ok));
        assert!(request.now_or_never().is_none());
        assert_eq!(connections.key_queries.total(), 1);

        answer.send(()).unwrap();
        let mut requests = std::mem::take(&mut *connections.requests.lock());
        requests.join_next().await.unwrap().unwrap();
        assert_eq!(connections.key_queries.total(), 0);
    }
}
