#![allow(clippy::disallowed_methods, reason = "reads the clock")]
//! The handles and helpers that all parts of the control loop share.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwap;
use causeway_proto::channel::Channel;
use causeway_proto::federation::v1::{GatewayRecord, GatewayStatus, GossipFrame, Notice};
use causeway_proto::member::Members;
use causeway_util::clock::unix_ms;
use causeway_util::tasks::Tasks;
use parking_lot::Mutex;
use quinn::Endpoint;
use rustls_pki_types::UnixTime;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::calls::routes::Routes;
use crate::calls::tunnel::connections::Tunnel;
use crate::config::Config;
use crate::directory::Anomalies;
use crate::federation::membership::persistence::RemovedDatacenters;
use crate::gateway::control::log_limiter::LogLimiter;
use crate::link::connection::handle::{Link, LinkEvent};
use crate::link::connection::send_gossip;
use crate::link::peer_limits::{self, Bound, SlowedAddresses};
use crate::transport::happy_eyeballs::race::Dialler;
use crate::transport::tls::Tls;

/// Delay before updates are published, so that many datacenters that appear at once are published
/// together.
pub(super) const BATCH_DELAY: Duration = Duration::from_millis(20);
/// Longest interval between rebuilds of routes and paths, however long they take, because calls
/// need them.
pub(super) const MAX_ROUTES_INTERVAL: Duration = Duration::from_secs(2);
/// Most notices of removal in one frame.
const MAX_NOTICES_PER_FRAME: usize = 512;

/// The dependencies and outputs of the control loop.
pub(crate) struct Context {
    pub(crate) config: Arc<Config>,
    /// Addresses for other datacenters to dial. [`super::Command::AddressesChanged`] reports a
    /// change.
    pub(crate) advertised: Arc<ArcSwap<Vec<String>>>,
    pub(crate) tls: Tls,
    pub(crate) servers: Channel,
    pub(crate) members: watch::Receiver<Members>,
    pub(crate) endpoint: Endpoint,
    pub(crate) dialler: Dialler,
    /// The published table of routes.
    pub(crate) routes: Arc<ArcSwap<Routes>>,
    /// The published status of all datacenters.
    pub(crate) statuses: watch::Sender<Arc<Vec<GatewayStatus>>>,
    /// The published anomalies of the directory, which the doctor reports.
    pub(crate) anomalies: Arc<ArcSwap<Anomalies>>,
    pub(crate) events: mpsc::Sender<LinkEvent>,
    pub(crate) tasks: Tasks,
    pub(crate) stop: CancellationToken,
    /// Client addresses that are slowed down for having too many links.
    pub(crate) slowed: Arc<SlowedAddresses>,
    /// Datacenters that receive ACL tokens themselves.
    pub(crate) secrets: Arc<ArcSwap<BTreeSet<String>>>,
    /// Datacenters that were removed from the federation.
    pub(crate) removed: Arc<ArcSwap<BTreeSet<String>>>,
    /// The signed notices of those removals.
    pub(crate) removals: Arc<RemovedDatacenters>,
    pub(crate) tunnel: Tunnel,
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
            .map_or(Duration::ZERO, |at| at.elapsed());
        GossipFrame {
            process: self.process,
            linked_for_ms: u64::try_from(linked_for.as_millis()).unwrap_or(u64::MAX),
            from_datacenter: self.config.datacenter.clone(),
            from_gateway: self.config.node_name.clone(),
            sent_unix_ms: unix_ms(SystemTime::now()),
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

    /// Sends frames reliably and in order, in a task of their own.
    pub(super) fn send_frames(&self, link: &Arc<Link>, frames: Vec<GossipFrame>) {
        self.tasks.spawn(send_gossip(Arc::clone(link), frames));
    }
}

/// The time at which certificates are checked, which is that of our own clock.
pub(super) fn certificate_time() -> UnixTime {
    UnixTime::now()
}

/// When a computation that began at `started` and has just ended may run again. The interval is
/// long enough for the computation to take a tenth of our time at most, but it lies between `min`
/// and `max`.
pub(super) fn next_due(started: Instant, min: Duration, max: Duration) -> Instant {
    started + min.max((started.elapsed() * 10).min(max))
}
