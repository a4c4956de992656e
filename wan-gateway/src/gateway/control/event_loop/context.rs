//! The handles and helpers that all parts of the control loop share.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwap;
use causeway_proto::federation::v1::{GatewayRecord, GatewayStatus, GossipFrame, Notice};
use causeway_proto::member::Members;
use causeway_util::clock::{millis, unix_ms};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use rustls_pki_types::UnixTime;
use tokio::sync::{mpsc, watch};

use super::effect::Effect;
use crate::calls::routes::Routes;
use crate::config::Config;
use crate::directory::Anomalies;
use crate::federation::membership::persistence::RemovedDatacenters;
use crate::gateway::control::log_limiter::LogLimiter;
use crate::link::connection::handle::{Link, LinkEvent};
use crate::link::connection::message::LinkMessage;
use crate::link::peer_limits::{self, Bound, SlowedAddresses};
use crate::transport::pki::Pki;

/// Delay before updates are published, so that many datacenters that appear at once are published
/// together.
pub(super) const BATCH_DELAY: Duration = Duration::from_millis(20);
/// Longest interval between rebuilds of routes and paths, however long they take, because calls
/// need them.
pub(super) const MAX_ROUTES_INTERVAL: Duration = Duration::from_secs(2);
/// Most notices of removal in one frame.
const MAX_NOTICES_PER_FRAME: usize = 512;

/// The time of the control loop. It is not an argument of each step, because the loop measures how
/// long its own computations take, and repeats the costly ones less often.
pub(crate) trait Clock: Send + Sync {
    fn now(&self) -> Instant;
    /// The wall clock, which may jump.
    fn wall(&self) -> SystemTime;
}

/// The dependencies and outputs of the control loop.
pub(crate) struct Context {
    pub(crate) config: Arc<Config>,
    /// Addresses for other datacenters to dial. [`super::Command::AddressesChanged`] reports a
    /// change.
    pub(crate) advertised: Arc<ArcSwap<Vec<String>>>,
    pub(crate) pki: Arc<dyn Pki>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) rng: Mutex<StdRng>,
    /// The effects that the owner of the loop has not taken yet.
    pub(crate) effects: Mutex<Vec<Effect>>,
    /// The members of our datacenter, from LAN gossip.
    pub(crate) members: watch::Receiver<Members>,
    /// The published table of routes.
    pub(crate) routes: Arc<ArcSwap<Routes>>,
    /// The published status of all datacenters.
    pub(crate) statuses: watch::Sender<Arc<Vec<GatewayStatus>>>,
    /// The published anomalies of the directory, which the doctor reports.
    pub(crate) anomalies: Arc<ArcSwap<Anomalies>>,
    /// The way back to the loop, which it hands to links and to the table of routes.
    pub(crate) events: mpsc::Sender<LinkEvent>,
    /// Client addresses that are slowed down for having too many links.
    pub(crate) slowed: Arc<SlowedAddresses>,
    /// Datacenters that were removed from the federation.
    pub(crate) removed: Arc<ArcSwap<BTreeSet<String>>>,
    /// The signed notices of those removals.
    pub(crate) removals: Arc<RemovedDatacenters>,
    /// Limits repeated log lines to one a minute. Only the control loop locks it.
    pub(crate) log_limiter: Mutex<LogLimiter>,
    /// A random number by which peers tell this process from a clone. It is never 0.
    pub(crate) process: u64,
    /// When this process established its first link since it started or was refused as a clone.
    pub(crate) first_linked_at: Mutex<Option<Instant>>,
}

impl Context {
    /// Whether a line about this subject may be logged now.
    pub(super) fn may_log(&self, now: Instant, subject: &str) -> bool {
        self.log_limiter.lock().due(now, subject)
    }

    /// Counts a datacenter's breach of a limit, and logs it once a minute.
    pub(super) fn limit_exceeded(&self, now: Instant, datacenter: &str, bound: Bound) {
        peer_limits::count(datacenter, bound);
        if self.may_log(now, &format!("{} {datacenter}", bound.as_str())) {
            tracing::warn!(
                datacenter,
                limit = bound.as_str(),
                refused = bound.subject(),
                "refused what another datacenter sent or requested beyond a limit; logged once a minute"
            );
        }
    }

    /// A frame from this gateway with these records, without signatures.
    pub(super) fn frame(&self, records: Vec<GatewayRecord>) -> GossipFrame {
        let linked_for = self
            .first_linked_at
            .lock()
            .map_or(Duration::ZERO, |at| self.now() - at);
        GossipFrame {
            process: self.process,
            linked_for_ms: millis(linked_for),
            from_datacenter: self.config.datacenter.clone(),
            from_gateway: self.config.node_name.clone(),
            sent_unix_ms: self.unix_ms(),
            records,
            ..GossipFrame::default()
        }
    }

    /// Frames that hold these notices of removal and nothing else.
    pub(super) fn notice_frames(&self, notices: &[Notice]) -> Vec<GossipFrame> {
        let frame = |chunk: &[Notice]| GossipFrame {
            notices: chunk.to_vec(),
            ..self.frame(Vec::new())
        };
        notices.chunks(MAX_NOTICES_PER_FRAME).map(frame).collect()
    }

    /// Queues an effect for the owner of the loop.
    pub(super) fn emit(&self, effect: Effect) {
        self.effects.lock().push(effect);
    }

    /// Sends messages or frames reliably and in order.
    pub(super) fn send(
        &self,
        link: &Arc<Link>,
        messages: impl IntoIterator<Item = impl Into<LinkMessage>>,
    ) {
        self.emit(Effect::Send {
            link: Arc::clone(link),
            messages: messages.into_iter().map(Into::into).collect(),
            receipt: None,
        });
    }

    pub(super) fn random(&self) -> u64 {
        self.rng.lock().random()
    }

    pub(super) fn now(&self) -> Instant {
        self.clock.now()
    }

    pub(super) fn unix_ms(&self) -> u64 {
        unix_ms(self.clock.wall())
    }

    /// The time at which certificates are checked, which is that of our own clock.
    pub(super) fn certificate_time(&self) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_millis(self.unix_ms()))
    }

    /// When a computation that began at `started` and has just ended may run again. The interval is
    /// long enough for the computation to take a tenth of our time at most, but it lies between
    /// `min` and `max`.
    pub(super) fn next_due(&self, started: Instant, min: Duration, max: Duration) -> Instant {
        started + min.max(((self.now() - started) * 10).min(max))
    }
}
