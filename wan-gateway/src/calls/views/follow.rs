//! Keeps one shared topic current: opens its remote stream, and replaces that when it breaks, when
//! its link drains, or when it can join a bundle.
#![allow(
    clippy::disallowed_methods,
    reason = "follows a stream, under deadlines"
)]

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use causeway_proto::channel::{Channel, Request};
use causeway_proto::meta::{GRPC_TIMEOUT, LAST_KNOWN};
use causeway_proto::rejection::{Reason, UNREACHABLE};
use causeway_proto::trace::TRACEPARENT;
use causeway_rpc::transfer::{MAX_SILENCE, MAX_TRANSFER_TIME};
use causeway_rpc::view::{Content, Update};
use http_body_util::Full;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Status;
use tonic::body::Body;

use super::freshness::{HEARTBEAT_TIMEOUT, STALE_AFTER};
use super::lane::Lane;
use super::memory::{Account, ByteCount};
use super::remote::Remote;
use super::shared::Shared;
use crate::calls::forward::{LinkState, OneOfMany};
use crate::link::State;

/// Timeout for the first stream, for which a link may have to be dialled.
const FIRST_OPEN_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest wait of a subscription while others of its datacenter make progress.
const MAX_QUEUE_TIME: Duration = Duration::from_secs(300);
/// Interval at which a silent view is examined. Agents wait two seconds for a response.
const CHECK_INTERVAL: Duration = Duration::from_millis(1340);
/// A subscription that gets nothing for this long lets the next one have its turn.
const MAX_TURN_TIME: Duration = Duration::from_secs(2);
/// A stream that breaks within this time of its start is not reopened.
const MIN_STABLE_STREAM_AGE: Duration = Duration::from_secs(1);
/// The number of such streams in a row that are reopened anyway, if their server asks for it.
const MAX_UNSTABLE_STREAMS: u32 = 2;
/// Interval between attempts to move a view into a bundle. Each may cost a part of its snapshot.
const MOVE_INTERVAL: Duration = Duration::from_secs(30);

/// A new stream, with its snapshot and the age of that.
type Opened<'a> = (Remote<'a>, Content, Duration);

/// The task of a topic.
pub(super) struct Follower<'a> {
    pub(super) away: &'a Channel,
    pub(super) shared: &'a Shared,
    pub(super) lane: Arc<Lane>,
    pub(super) account: Account<'a>,
    /// Counts suspensions of the machine, unlike timers.
    pub(super) clock: fn() -> std::time::Instant,
    /// The request of the first subscriber.
    pub(super) head: Mutex<http::request::Parts>,
    pub(super) body: Bytes,
}

fn timed_out() -> Status {
    Reason::Unreachable.status(format!("{UNREACHABLE}: the view stream timed out"))
}

impl<'a> Follower<'a> {
    /// Follows the topic until that fails, with the status for all subscribers. `base`: the content
    /// of an earlier view of it.
    pub(super) async fn run(&self, base: Option<Arc<Content>>) -> Result<Infallible, Status> {
        let mut memory = ByteCount::new(self.account);
        let mut opened = self.open(base, FIRST_OPEN_TIMEOUT).await?;
        let mut unstable_streams = 0;
        let mut may_move_at = Instant::now();

        loop {
            let (mut stream, content, lag) = opened;
            let began = (self.clock)();
            memory.set(content.bytes())?;
            memory.set(self.shared.update(began, Update::Snapshot(content, lag))?)?;

            let move_at = stream.may_bundle.then_some(may_move_at);
            let link = stream.link.take();
            let broken = tokio::select! {
                broken = self.pass_on(&mut stream, &mut memory) => broken?,
                better = self.open_better(link, move_at) => {
                    may_move_at = Instant::now() + MOVE_INTERVAL;
                    self.shared.lapse((self.clock)());
                    opened = self.overtake(better).await?;
                    continue;
                }
            };
            drop(stream);
            self.shared.lapse((self.clock)());

            // Another link or server may continue the view, unnoticed by subscribers.
            if (self.clock)().saturating_duration_since(began) >= MIN_STABLE_STREAM_AGE {
                unstable_streams = 0;
            } else if Reason::from_status(&broken) == Reason::Draining
                && unstable_streams < MAX_UNSTABLE_STREAMS
            {
                unstable_streams += 1;
            } else {
                return Err(broken);
            }
            opened = self.reopen().await?;
            tracing::debug!(
                why = broken.message(),
                "view of another datacenter failed; resubscribing"
            );
            metrics::counter!("causeway_gateway_view_reopened_total").increment(1);
        }
    }

    /// Applies the updates of a stream, and returns why it broke. An error ends the topic.
    async fn pass_on(
        &self,
        stream: &mut Remote<'_>,
        memory: &mut ByteCount<'_>,
    ) -> Result<Status, Status> {
        loop {
            if let Some(pulse) = stream.standing() {
                self.shared.stand(pulse, stream.lag);
            }
            match self.read(stream).await {
                Ok(Update::Standing(_)) => {}
                Ok(update) => memory.set(self.shared.update((self.clock)(), update)?)?,
                Err(broken) => return Ok(broken),
            }
        }
    }

    /// Opens another stream beside the current one, when its link drains or at `move_at`.
    async fn open_better(
        &self,
        mut link: Option<LinkState>,
        mut move_at: Option<Instant>,
    ) -> Opened<'a> {
        loop {
            let drains = async {
                let LinkState(state) = link.as_mut()?;
                state
                    .wait_for(|state| *state == State::Draining)
                    .await
                    .ok()
                    .map(drop)
            };
            let is_due = async {
                sleep_until(move_at?).await;
                Some(())
            };
            tokio::select! {
                Some(()) = drains => link = None,
                Some(()) = is_due => move_at = Some(Instant::now() + MOVE_INTERVAL),
                else => std::future::pending().await,
            }
            if let Ok(opened) = self.reopen().await {
                return opened;
            }
        }
    }

    /// Reads a new stream until it has the changes that the old one has passed on meanwhile, so
    /// that subscribers do not go back.
    async fn overtake(
        &self,
        (mut stream, mut content, lag): Opened<'a>,
    ) -> Result<Opened<'a>, Status> {
        let shown = self.content().map_or(0, |shown| shown.index());
        let mut memory = ByteCount::new(self.account);
        while content.index() < shown {
            match self.read(&mut stream).await? {
                Update::Delta(event) => content.apply(event)?,
                Update::Snapshot(newer, _) => content = newer,
                _ => break,
            }
            memory.set(content.bytes())?;
        }
        Ok((stream, content, lag))
    }

    fn content(&self) -> Option<Arc<Content>> {
        self.shared.topic.lock().content()
    }

    async fn reopen(&self) -> Result<Opened<'a>, Status> {
        self.open(self.content(), HEARTBEAT_TIMEOUT).await
    }

    /// Opens a stream, and reads its snapshot.
    async fn open(
        &self,
        base: Option<Arc<Content>>,
        patience: Duration,
    ) -> Result<Opened<'a>, Status> {
        let mut first = None;
        // The snapshot behind a response that waited through a pause may be as old as the request.
        for _ in 0..2 {
            // Boxed, so that a view that is open does not keep this memory.
            first = self
                .wait(
                    patience,
                    MAX_QUEUE_TIME,
                    Box::pin(self.subscribe(base.clone())),
                )
                .await?;
            if first.is_some() {
                break;
            }
        }
        let (mut stream, mut update, began) = first.ok_or_else(timed_out)??;
        if update == Update::Partial {
            update = self.read(&mut stream).await?;
        }
        let Update::Snapshot(content, lag) = update else {
            return Err(causeway_rpc::view::EventError::NoSnapshot.into());
        };
        let transfer = (self.clock)().saturating_duration_since(began);
        let lag = lag.max(stream.lag.saturating_add(transfer));
        Ok((stream, content, lag))
    }

    /// Subscribes in this view's turn. Returns the stream, its first update, and when it began.
    async fn subscribe(
        &self,
        base: Option<Arc<Content>>,
    ) -> Result<(Remote<'a>, Update, std::time::Instant), Status> {
        let turn = self.lane.enter().await;
        let (sent, mut request) = (Instant::now(), self.request());
        if turn.is_one_of_many() {
            request.extensions_mut().insert(OneOfMany);
        }
        let mut first = pin!(async {
            let memory = ByteCount::new(self.account);
            let mut stream = Remote::open(self.away, request, base, memory).await?;
            let began = (self.clock)();
            self.shared.respond(Ok(()));
            let update = stream.next().await?;
            self.lane.record_progress();
            Ok((stream, update, began))
        });
        tokio::select! {
            // A refusal may be this gateway's own, and says nothing about the link.
            result = &mut first => return result.inspect(|_| turn.finish(sent.elapsed())),
            () = sleep(MAX_TURN_TIME) => turn.finish(MAX_TURN_TIME),
        }
        first.await
    }

    fn request(&self) -> Request {
        let mut head = self.head.lock();
        // The deadline of one subscriber does not apply to all, nor the staleness that it accepts.
        head.headers.remove(GRPC_TIMEOUT);
        head.headers.remove(LAST_KNOWN);
        head.extensions.clear();
        let request = Request::from_parts(head.clone(), Body::new(Full::new(self.body.clone())));
        // Later requests do not belong to its trace.
        head.headers.remove(TRACEPARENT);
        request
    }

    /// Reads the next update that is not partial, however long that takes while bytes arrive.
    async fn read(&self, stream: &mut Remote<'_>) -> Result<Update, Status> {
        if let Some(pulse) = stream.standing() {
            // The bundle keeps the time, unless the process is paused.
            let update = stream.next().await?;
            if (self.clock)().saturating_duration_since(pulse.last()) >= HEARTBEAT_TIMEOUT {
                return Err(timed_out());
            }
            if update != Update::Partial {
                return Ok(update);
            }
            self.shared.lapse((self.clock)());
        }
        let began = Instant::now();
        let (mut reported, mut first_bytes) = (began, None);
        while began.elapsed() < MAX_TRANSFER_TIME {
            let update = self
                .wait(HEARTBEAT_TIMEOUT, MAX_SILENCE, stream.next())
                .await?;
            match update.ok_or_else(timed_out)?? {
                Update::Partial => {
                    first_bytes.get_or_insert_with(Instant::now);
                    self.lane.record_progress();
                }
                Update::Snapshot(content, lag) => {
                    let transfer = first_bytes.map_or(Duration::ZERO, |at| at.elapsed());
                    return Ok(Update::Snapshot(
                        content,
                        lag.max(stream.lag.saturating_add(transfer)),
                    ));
                }
                update => return Ok(update),
            }
            if reported.elapsed() >= CHECK_INTERVAL / 2 {
                reported = Instant::now();
                self.shared.report_wait((self.clock)());
            }
        }
        Err(timed_out())
    }

    /// Waits for the other datacenter. It times out once no snapshot of that datacenter has made
    /// progress for the time `patience`.
    ///
    /// `None`: the process was paused. It then reads what has waited for it before its timers run,
    /// so the result could have any age.
    async fn wait<T>(
        &self,
        patience: Duration,
        at_most: Duration,
        work: impl Future<Output = T>,
    ) -> Result<Option<T>, Status> {
        let began = Instant::now();
        let mut work = pin!(work);
        loop {
            let before = (self.clock)();
            let result = timeout(CHECK_INTERVAL, &mut work).await;
            let now = (self.clock)();
            if now.saturating_duration_since(before) >= HEARTBEAT_TIMEOUT {
                return Ok(None);
            }
            if let Ok(value) = result {
                return Ok(Some(value));
            }
            let silence = self.lane.silence();
            if silence.min(began.elapsed()) >= patience || began.elapsed() >= at_most {
                return Err(timed_out());
            }
            if silence < STALE_AFTER {
                self.shared.report_wait(now);
            }
        }
    }
}
