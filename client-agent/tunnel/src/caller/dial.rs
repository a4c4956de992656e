//! Streams of flows that start here: opened through the gateways of this datacenter, and reopened
//! when one breaks.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use causeway_proto::channel::Channel;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};

use super::answer::{RETRY_DELAY, first_answer, silence};
use super::dial_queue::DialQueue;
use super::entrance::Entrance;
use super::holders::{Drawn, Holders};
use super::outliers::Fate;
use crate::carrier::flow_task::{
    ACCEPT_TIMEOUT, NextStream, OPEN_TIMEOUT, ReplacementStream, StreamSource,
};
use crate::carrier::outcome::Outcome;
use crate::carrier::recency::LastUse;
use crate::carrier::stream::{StreamError, TunnelStream};
use crate::frame::{FlowId, Frame, Miss, Position, Receipt, Refusal, Target};
use crate::instances::Place;

/// Maximum number of flows to one datacenter that open streams concurrently.
const MAX_CONCURRENT_DIALS: usize = 256;
/// After every gateway has refused a datacenter for this long, its flows end.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of nodes that a flow passes over at one port, and of substitutes that it tries.
const MAX_AVOIDED_NODES: usize = 3;
/// A flow is slow if it waits a quarter longer than any recent one, but not before this time. That starts
/// a trial, so it is a part of the gap after a fault.
const MIN_SLOW_TIME: Duration = Duration::from_millis(500);

/// Channels to the gateways of this datacenter, in the order to try them.
pub type Gateways = Arc<dyn Fn() -> Vec<Channel> + Send + Sync>;

/// State of the path to a datacenter, shared by its flows.
pub(super) struct Path {
    /// Whether the last attempt failed. Then one flow at a time probes the path, and the others
    /// wait for it.
    broken: AtomicBool,
    probe: Semaphore,
    dial_queue: DialQueue,
    /// Counts streams that were opened successfully.
    restored: watch::Sender<u64>,
    /// Why the last attempt through all gateways failed; `None`: it succeeded.
    last_error: Mutex<Option<StreamError>>,
    holders: Mutex<Holders>,
    /// The longest of the recent waits of new flows for their acceptance.
    usual_wait: Mutex<Duration>,
}

impl Default for Path {
    fn default() -> Self {
        Self {
            broken: AtomicBool::new(false),
            probe: Semaphore::new(1),
            dial_queue: DialQueue::new(MAX_CONCURRENT_DIALS),
            restored: watch::Sender::new(0),
            last_error: Mutex::default(),
            holders: Mutex::default(),
            usual_wait: Mutex::default(),
        }
    }
}

impl Path {
    /// The nodes that may take the early bytes of a new flow.
    pub(super) fn early_holders(
        &self,
        service: &str,
        drawn: Option<&Drawn>,
        started: Instant,
    ) -> Vec<String> {
        let usual_wait = *self.usual_wait.lock();
        let mut holders = self.holders.lock();
        holders.expected(service, drawn, started, usual_wait)
    }

    fn set_last_error(&self, error: Option<StreamError>) {
        *self.last_error.lock() = error;
    }

    /// Lets the flows that wait for the path try again.
    fn set_restored(&self) {
        self.set_last_error(None);
        self.broken.store(false, Ordering::Relaxed);
        self.restored
            .send_modify(|count| *count = count.wrapping_add(1));
    }
}

/// The source of the replacement streams of one flow that starts here.
///
/// It tries the gateways in order, again and again, until the other end answers, the gateways have
/// refused for [`REFUSAL_TIMEOUT`], or the flow's task gives up. Each stream begins with `Open`
/// until the flow has been accepted. After that it begins with `Resume`, which names the `holder`,
/// so that any gateway of the other datacenter can pass the stream to that node.
///
/// While the early bytes of the first stream may have arrived, `Open` seeks their possible holders
/// one by one, and cannot start the flow anywhere. See [`super::holders`].
#[derive(Clone)]
pub(super) struct Dial {
    pub(super) gateways: Gateways,
    pub(super) datacenter: Arc<str>,
    pub(super) path: Arc<Path>,
    pub(super) id: FlowId,
    pub(super) target: Target,
    /// The node where the flow ends, once known.
    pub(super) holder: Arc<Mutex<String>>,
    /// The nodes that may have taken the early bytes.
    pub(super) possible_holders: Vec<String>,
    /// Whether the drawn node has an agent, according to the catalog.
    pub(super) expects_agent: bool,
    /// The address that the program has connected to.
    pub(super) entrance: Option<Arc<Entrance>>,
    /// When the program has connected.
    pub(super) started: Instant,
    /// The places that have not accepted the flow. One without a node stands for all with its port.
    pub(super) refused: Vec<Place>,
}

impl Dial {
    async fn open_stream(
        self,
        at: Position,
        accepted: bool,
        mut used: watch::Receiver<Instant>,
    ) -> Result<ReplacementStream, Outcome> {
        let first = if accepted {
            Frame::Resume(self.id, at, self.holder.lock().clone())
        } else {
            let target = Target {
                sought_holder: self.possible_holders.last().cloned().unwrap_or_default(),
                ..self.target.clone()
            };
            Frame::Open(self.id, target, at)
        };
        let mut refused_since = None;
        let mut failures = 0_u32;

        loop {
            let mut restored = self.path.restored.subscribe();
            let mut probe = None;
            if self.path.broken.load(Ordering::Relaxed) {
                tokio::select! {
                    permit = self.path.probe.acquire() => probe = permit.ok(),
                    // The sender is part of the path, so this does not fail.
                    _ = restored.changed() => {}
                }
            }

            // One failure is excused: the path may have come back during that attempt.
            let dial_permit = self
                .path
                .dial_queue
                .acquire(failures.saturating_sub(1), &mut used)
                .await;
            restored.mark_unchanged();
            let mut refusal = None;
            let mut last_error = StreamError::NoGateway("none is a live member".to_owned());

            for channel in (self.gateways)() {
                let attempt = self.attempt(&channel, &first).await;
                match &attempt {
                    // Another gateway did answer, so this agent is not the cause.
                    Err(StreamError::NoGateway(_))
                        if !matches!(last_error, StreamError::NoGateway(_)) => {}
                    Err(error) => last_error = error.clone(),
                    Ok(_) => {}
                }

                match attempt {
                    Ok(Ok(joined)) => {
                        self.path.set_restored();
                        return Ok(joined);
                    }
                    Ok(Err(ended @ Outcome::Refused(Refusal::NoInstance(_), _))) => {
                        self.path.set_restored();
                        return Err(ended);
                    }
                    Ok(Err(ended)) => return Err(ended),
                    Err(StreamError::NoPath(text) | StreamError::Refused(text)) => {
                        refusal = Some(text)
                    }
                    Err(StreamError::NoGateway(reason) | StreamError::Broken(reason)) => {
                        tracing::trace!(datacenter = %self.datacenter, why = reason, "no connection for a flow yet; retrying");
                        refused_since = None;
                    }
                }
            }

            if let Some(text) = refusal {
                // A gateway that has just started knows no other datacenter yet.
                if refused_since.get_or_insert_with(Instant::now).elapsed() > REFUSAL_TIMEOUT {
                    return Err(Outcome::Refused(Refusal::Other, text));
                }
            }

            failures = failures.saturating_add(restored.has_changed().unwrap_or(false).into());
            self.path.set_last_error(Some(last_error));
            self.path.broken.store(true, Ordering::Relaxed);
            drop(dial_permit);
            sleep(RETRY_DELAY).await;
            drop(probe);
        }
    }

    /// The inner error comes from the other end, the outer one from the path to it.
    async fn attempt(
        &self,
        channel: &Channel,
        first: &Frame,
    ) -> Result<Result<ReplacementStream, Outcome>, StreamError> {
        let mut stream = TunnelStream::open(channel, &self.datacenter, &self.target.service, first);
        let mut uptime = None;
        let note = |frame| match frame {
            Frame::Holder(node) => self.set_holder(node),
            Frame::Uptime(time) => uptime = Some(time),
            _ => {}
        };
        let answer = first_answer(&mut stream, Instant::now() + OPEN_TIMEOUT, note).await;
        if uptime.is_some_and(|uptime| uptime <= self.started.elapsed()) {
            let holder = first.sought_holder().unwrap_or_default();
            let text = format!(
                "{holder} has restarted while the connection was being opened, and its first bytes \
                 may have reached an instance, so they are not sent again"
            );
            return Ok(Err(Outcome::Refused(Refusal::Unknown, text)));
        }
        let answer = answer.unwrap_or_else(|| Err(silence(OPEN_TIMEOUT)))?;
        Ok(answer.map(|at| ReplacementStream {
            stream,
            at,
            announce_as: None,
        }))
    }

    fn report(&self, fate: Fate<'_>) {
        if let Some(entrance) = &self.entrance {
            entrance.record(fate);
        }
    }

    /// Turns to another instance than the one that has just been missed. `holder`: its node, if
    /// instances on other nodes are left to try.
    fn pass_over(&mut self, holder: String) -> bool {
        let entrance = self.entrance.as_ref();
        // The instance may have been withdrawn while the flow was on its way.
        if let Some(next) = entrance.and_then(|entrance| entrance.successor(&self.target)) {
            self.target = next;
            return true;
        }
        if !holder.is_empty() && self.target.avoided_nodes.len() < MAX_AVOIDED_NODES {
            self.target.avoided_nodes.push(holder);
            return true;
        }
        if self.refused.len() >= MAX_AVOIDED_NODES {
            return false;
        }
        let port = u16::try_from(self.target.port).unwrap_or_default();
        self.refused.push(Place::new(&self.target.node, port));
        let Some(next) =
            entrance.and_then(|entrance| entrance.substitute(&self.target, &self.refused))
        else {
            return false;
        };
        self.target = next;
        true
    }

    fn set_holder(&self, node: String) {
        *self.holder.lock() = node;
    }
}

impl StreamSource for Dial {
    fn next(&mut self, at: Position, accepted: bool, used: &mut LastUse) -> NextStream {
        Box::pin(self.clone().open_stream(at, accepted, used.watch()))
    }

    fn is_passive(&self) -> bool {
        false
    }

    fn set_remote_node(&mut self, node: String) {
        self.set_holder(node);
    }

    fn set_receipt(&mut self, receipt: &Receipt) {
        let wait = self.started.elapsed();
        let mut usual = self.path.usual_wait.lock();
        *usual = wait.max(*usual * 7 / 8);
        let mut holders = self.path.holders.lock();
        holders.learn_wait(self.started, wait);
        holders.learn(&self.target.service, self.expects_agent, receipt);
    }

    fn set_undelivered(&mut self) {
        self.possible_holders.clear();
    }

    fn try_another(&mut self, refused: &Outcome) -> bool {
        let holder = std::mem::take(&mut *self.holder.lock());
        let Outcome::Refused(Refusal::NoInstance(miss), _) = refused else {
            return false;
        };
        // The sought holder has not taken the early bytes, and no longer will.
        if self.possible_holders.pop().is_some() || self.pass_over(holder) {
            return true;
        }
        // A port with a full backlog is silent too, and TCP would keep trying it.
        let has_time = self.started.elapsed() + ACCEPT_TIMEOUT < OPEN_TIMEOUT;
        if *miss != Miss::Silent || !has_time || self.has_moved() {
            return false;
        }
        self.report(Fate::Failed(&self.target, refused));
        self.target.avoided_nodes.clear();
        true
    }

    fn slow_at(&self) -> Option<Instant> {
        let usual = *self.path.usual_wait.lock();
        Some(self.started + (usual * 5 / 4).clamp(MIN_SLOW_TIME, ACCEPT_TIMEOUT))
    }

    fn set_slow(&mut self) {
        self.report(Fate::Slow(self.started));
    }

    fn set_accepted(&mut self) {
        self.report(Fate::Accepted);
    }

    fn set_failed(&mut self, ended: &Outcome) {
        self.report(Fate::Failed(&self.target, ended));
    }

    fn has_moved(&self) -> bool {
        self.entrance
            .as_ref()
            .is_some_and(|entrance| entrance.has_moved())
    }

    fn last_error(&self) -> Option<StreamError> {
        self.path.last_error.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::channel::TransportError;
    use causeway_proto::rejection::Reason;
    use tokio::net::{TcpListener, TcpStream};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::carrier::flow_task::FlowTask;
    use crate::carrier::memory_budget::Budgets;
    use crate::carrier::metrics::{Metrics, Side};
    use crate::carrier::stream::outgoing;
    use crate::flow::Flow;
    use crate::host::{Host, Kind};

    /// How a flow ends whose gateways are these.
    async fn end_through(gateways: Vec<Channel>) -> Outcome {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _program = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (socket, _) = listener.accept().await.unwrap();
        let (mut flow, id, target) = (Flow::new(0), FlowId([1; 16]), Target::default());
        let stream = TunnelStream::open(
            &gateways[0],
            "dc2",
            "db",
            &Frame::Open(id, target.clone(), flow.open()),
        );
        let gateways = Arc::new(move || gateways.clone());
        let path = Arc::default();
        let streams = Dial {
            gateways,
            datacenter: "dc2".into(),
            path,
            id,
            target,
            holder: Arc::default(),
            possible_holders: Vec::new(),
            expects_agent: false,
            entrance: None,
            started: Instant::now(),
            refused: Vec::new(),
        };
        let withdrawn = CancellationToken::new();
        let is_connected = Arc::default();
        let budget = Budgets::default().for_datacenter("dc2");
        let end = FlowTask {
            flow,
            streams,
            accepted: false,
            started: Instant::now(),
            withdrawn,
            is_connected,
            budget,
        };
        end.run(
            socket,
            stream,
            &Metrics::new(Side::Caller, &Host::new("dc2", Kind::Service, "db")),
        )
        .await
    }

    /// A gateway whose streams reach dc2 after this time, and are refused there.
    fn linked_after(delay: Duration) -> Channel {
        Channel::from_fn(move |_| async move {
            sleep(delay).await;
            let (out, body) = outgoing();
            let mut frames = bytes::BytesMut::new();
            Frame::Refuse(Refusal::NotExported, "from dc2".to_owned()).encode(&mut frames);
            out.try_send(frames.freeze()).unwrap();
            Ok(http::Response::new(body))
        })
    }

    #[tokio::test(start_paused = true)]
    async fn a_second_stream_is_kept_while_its_gateway_restores_the_path() {
        let lost = Channel::closed(Reason::Unreachable.status("connection lost"));
        let restoring = linked_after(ACCEPT_TIMEOUT + Duration::from_secs(1));
        let began = Instant::now();
        assert_eq!(
            end_through(vec![lost, restoring]).await,
            Outcome::Refused(Refusal::NotExported, "from dc2".to_owned())
        );
        assert!(began.elapsed() < 2 * ACCEPT_TIMEOUT, "it was opened again");
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_flow_passes_by_a_gateway_that_has_just_started() {
        let starting = || Channel::closed(Reason::NoPath.status("no path"));
        let linked = linked_after(Duration::ZERO);
        assert_eq!(
            end_through(vec![starting(), linked]).await,
            Outcome::Refused(Refusal::NotExported, "from dc2".to_owned())
        );
        assert_eq!(
            end_through(vec![starting(), starting()]).await,
            Outcome::Refused(Refusal::Other, "no path".to_owned())
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_flow_without_a_connection_says_whose_fault_it_is() {
        let rejecting = || {
            Channel::from_fn(|_| async {
                Err(TransportError::unsent(
                    "the peer may reject our certificate",
                ))
            })
        };
        let unlinked = || Channel::closed(Reason::Unreachable.status("dc2 is not linked"));
        let Outcome::NoGateway(text) = end_through(vec![rejecting(), rejecting()]).await else {
            panic!("not told")
        };
        assert!(
            text.contains("may reject our certificate") && text.contains("auto_encrypt.tls"),
            "{text}"
        );
        // The gateway that does answer knows more than the one that does not.
        let Outcome::Lost(text) = end_through(vec![unlinked(), rejecting()]).await else {
            panic!("not told")
        };
        assert!(
            text.contains("dc2 is not linked") && text.contains("federation doctor"),
            "{text}"
        );
    }
}
