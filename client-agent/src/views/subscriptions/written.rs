//! Keeps views at least as new as the writes of this agent.

use std::time::{Duration, Instant};

use super::{Inner, Views, key};

/// How long a write is remembered. Servers that lag further behind their leader serve no views.
const WRITE_INDEX_TTL: Duration = Duration::from_secs(10);

/// How long to wait until a name with capitals is in the list of names.
const SPELLING_TIMEOUT: Duration = Duration::from_millis(250);

impl Views {
    /// Records that the catalog took a write about this service at this index. Views opened from
    /// now on are at least as new.
    pub fn record_write(&self, service: &str, index: u64) {
        let inner = &*self.0;
        let now = Instant::now();
        let key = key(&inner.datacenter, &service.to_lowercase());
        inner
            .written
            .lock()
            .insert(now, &key, index, WRITE_INDEX_TTL);
        // Ends a cached absence of the service.
        inner
            .absences
            .lock()
            .insert(now, &key, index, Duration::ZERO);
    }

    /// Waits until the open views of these services include the writes recorded by
    /// [`Views::record_write`].
    pub async fn wait_for_writes(&self, services: impl IntoIterator<Item = &str>) {
        let inner = &*self.0;
        for service in services {
            let lower = service.to_lowercase();
            let key = key(&inner.datacenter, &lower);
            let index = inner.written(&key);
            if index == 0 {
                continue;
            }
            // Without a view, the next lookup opens one that is new enough.
            if let Some(slot) = inner.services.get(&key) {
                slot.wait_until(|live| live.index >= index).await;
            } else if let Some(names) = inner
                .names
                .get(&self::key(&inner.datacenter, ""))
                .filter(|_| lower != service)
            {
                // That lookup needs the registered spelling. ACLs may keep the name out of the list
                // for ever, hence the timeout.
                let spelled = names
                    .wait_until(|live| live.index >= index || live.value.find(&lower).is_some());
                let _ = tokio::time::timeout(SPELLING_TIMEOUT, spelled).await;
            }
        }
    }
}

impl Inner {
    /// Index of this agent's last write about a service; 0 without a recent one.
    pub(super) fn written(&self, key: &str) -> u64 {
        self.written
            .lock()
            .get(Instant::now(), key)
            .unwrap_or_default()
    }
}
