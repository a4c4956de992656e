//! Limits the subscriptions that await a response. Thousands at once would all pass their timeout
//! together, and be repeated for ever.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The limit for each datacenter, so that a silent one delays no other. A larger burst of new names takes
/// one more round trip for each such number of them.
const MAX_UNANSWERED: usize = 256;

#[derive(Default)]
pub(super) struct Windows(Mutex<HashMap<String, Arc<Semaphore>>>);

impl Windows {
    /// Waits for earlier subscriptions, each of which has a timeout.
    pub(super) async fn enter(&self, datacenter: &str) -> Option<OwnedSemaphorePermit> {
        let window = {
            let mut all = self.0.lock();
            if !all.contains_key(datacenter) {
                all.retain(|_, window| Arc::strong_count(window) > 1);
            }
            let new = || Arc::new(Semaphore::new(MAX_UNANSWERED));
            Arc::clone(all.entry(datacenter.to_owned()).or_insert_with(new))
        };
        window.acquire_owned().await.ok()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_full_window_delays_only_its_own_datacenter() {
        let windows = Windows::default();
        let enter = |datacenter| windows.enter(datacenter).now_or_never();
        let mut held: Vec<_> = (0..1000).map_while(|_| enter("dc2")).collect();
        assert_eq!(held.len(), MAX_UNANSWERED);
        assert!(enter("dc3").is_some() && enter("dc2").is_none());
        held.pop();
        assert!(enter("dc2").is_some());
    }
}
