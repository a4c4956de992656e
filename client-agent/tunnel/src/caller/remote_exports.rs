//! Reads what other datacenters export to this one. The last answer stays valid during an outage.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::sync::Arc;
use std::time::Duration;

use causeway_proto::meta::Meta;
use causeway_proto::rejection::Reason;
use causeway_proto::status::ExportsRequest;
use causeway_proto::status::status_client::StatusClient;
use causeway_util::backoff;
use tokio::time::{Instant, timeout_at};
use tokio::time::{sleep, timeout};

use super::EXPORTS_TIMEOUT;
use super::{Datacenter, Inner, REFRESH_INTERVAL};
use crate::exports::{Exports, MAX_EXPORTS_BYTES};

/// Upper limit of [`REFRESH_INTERVAL`].
const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Interval at which a datacenter is asked for its exports until it has answered once.
const FIRST_EXPORTS_INTERVAL: Duration = Duration::from_secs(1);

/// Interval at which exports are read that no lookup has needed yet.
const PREFETCH_INTERVAL: Duration = Duration::from_secs(600);

impl Inner {
    /// A datacenter's exports. If they are not known, it is asked, unless that has failed before
    /// and `retries` is not set.
    pub(super) async fn await_exports(
        &self,
        datacenter: &str,
        deadline: std::time::Instant,
        retries: bool,
    ) -> Option<Arc<Exports>> {
        let known = || {
            self.published
                .load()
                .get(datacenter)
                .map(|names| names.exports())
        };
        if let Some(exports) = known().filter(|exports| exports.is_some() || !retries) {
            return exports;
        }
        if timeout_at(deadline.into(), self.read_exports(datacenter, false))
            .await
            .is_err()
        {
            // Remembers the failure, so that the next lookups do not wait for a silent datacenter.
            self.record_exports(datacenter, None);
        }
        known().flatten()
    }

    /// Reads a datacenter's exports; `again`: even if they are known.
    pub(super) async fn read_exports(&self, datacenter: &str, again: bool) {
        let request_lock = {
            let mut state = self.state.lock();
            let new = || Datacenter::new(Instant::now() + REFRESH_INTERVAL);
            state
                .datacenters
                .entry(datacenter.to_owned())
                .or_insert_with(new)
                .request_lock
                .clone()
        };
        let _one = request_lock.lock().await;
        if !again
            && self
                .state
                .lock()
                .datacenters
                .get(datacenter)
                .is_some_and(|known| known.was_asked && known.exports.is_some())
        {
            return;
        }

        self.record_exports(datacenter, self.fetch_exports(datacenter).await);
    }

    /// Reads the exports of the datacenters that the agent follows, but for which no lookup has needed
    /// an address yet. If one is cut off before that, its last known instances must not be given out
    /// at the catalog's addresses.
    pub(super) async fn prefetch_exports(&self) {
        let views = &self.parts.views;
        loop {
            for name in views
                .datacenters()
                .into_iter()
                .filter(|name| name != views.datacenter() && !self.parts.routed.contains(name))
            {
                let is_due =
                    |known: &Datacenter| !known.was_asked && Instant::now() >= known.refresh_at;
                if !self.state.lock().datacenters.get(&name).is_none_or(is_due)
                    || !views.hears(&name)
                {
                    continue;
                }
                let answer = timeout(EXPORTS_TIMEOUT * 5, self.fetch_exports(&name)).await;
                let mut state = self.state.lock();
                let known = state
                    .datacenters
                    .entry(name)
                    .or_insert_with(|| Datacenter::new(Instant::now()));
                if !known.was_asked {
                    known.exports = answer.ok().flatten().map(Arc::new).or(known.exports.take());
                    known.refresh_at = Instant::now()
                        + if known.exports.is_some() {
                            PREFETCH_INTERVAL
                        } else {
                            MAX_REFRESH_INTERVAL
                        };
                }
            }
            sleep(FIRST_EXPORTS_INTERVAL).await;
        }
    }

    async fn fetch_exports(&self, datacenter: &str) -> Option<Exports> {
        let meta = Meta {
            datacenter: Some(datacenter.to_owned()),
            ..Meta::default()
        };
        let mut client = StatusClient::new(self.parts.channel.clone())
            .max_decoding_message_size(MAX_EXPORTS_BYTES);
        match client
            .exports(meta.request(ExportsRequest::default()))
            .await
        {
            Ok(reply) => Some(Exports::of(reply.get_ref())),
            Err(status) => {
                tracing::debug!(
                    datacenter,
                    why = status.message(),
                    "cannot list the services that a datacenter exports"
                );
                // Datacenters that run Consul know no exports.
                let is_refusal = status.code() == tonic::Code::Unimplemented
                    || matches!(
                        Reason::from_status(&status),
                        Reason::Refused | Reason::Denied | Reason::Invalid | Reason::NotFound
                    );
                let is_first = self
                    .state
                    .lock()
                    .datacenters
                    .get(datacenter)
                    .is_none_or(|known| known.exports.is_none());
                (is_refusal && is_first).then(Exports::default)
            }
        }
    }

    /// Records a datacenter's exports; `None`: no answer, so the last ones remain valid.
    fn record_exports(&self, datacenter: &str, exports: Option<Exports>) {
        let mut state = self.state.lock();
        let Some(known) = state.datacenters.get_mut(datacenter) else {
            return;
        };
        // Thousands of lookups may time out together, and publishing copies all names.
        let mut has_changed = !std::mem::replace(&mut known.was_asked, true);
        if let Some(exports) = exports {
            has_changed |= known.exports.as_deref() != Some(&exports);
            known.exports = Some(Arc::new(exports));
        }
        let is_empty = known
            .exports
            .as_ref()
            .is_some_and(|exports| exports.is_empty());
        known.empty_answers = if is_empty {
            known.empty_answers.saturating_add(1)
        } else {
            0
        };
        let interval = match known.exports {
            None => FIRST_EXPORTS_INTERVAL,
            Some(_) => backoff::delay_without_jitter(
                REFRESH_INTERVAL,
                MAX_REFRESH_INTERVAL,
                known.empty_answers,
            ),
        };
        known.refresh_at = Instant::now() + interval;
        if has_changed {
            self.publish(&state);
        }
    }
}
