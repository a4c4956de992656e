#![allow(
    clippy::disallowed_methods,
    reason = "this file draws random numbers and owns tasks"
)]
//! Random numbers, and the tasks behind views: subscribers of a subject share one publisher.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::rejection::Reason;
use causeway_proto::snapshot::Piece;
use causeway_proto::view::ViewEvent;
use futures::Stream;
use parking_lot::Mutex;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc};
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;

use super::Random;
use super::view::{Snapshot, Subject, SubjectState, heartbeat};
use crate::store::{State, Store, Watch};

/// Deltas by which a subscriber may lag; beyond that it gets a new snapshot.
const MAX_BACKLOG_DELTAS: usize = 64;
/// Interval of heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Heartbeats fall on multiples of this time, so that those of many views share their wake-ups and
/// packets.
const HEARTBEAT_GRID: Duration = Duration::from_millis(50);
/// Timeout for the tasks to end when stopped.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The system's random number generator.
pub fn random() -> Random {
    Arc::new(rand::random::<u128>)
}

/// A state's snapshot as a stream of chunks up to `size` bytes, created on a separate thread as
/// fast as they are consumed.
pub(super) fn chunks(state: Arc<State>, size: usize) -> impl Stream<Item = Piece> + Send {
    let (chunks, taken) = mpsc::channel(4);
    tokio::task::spawn_blocking(move || {
        let mut out = ChunkWriter {
            chunks,
            chunk: Vec::with_capacity(size),
            size,
        };
        let written =
            Store::write_snapshot(&state, &mut out).and_then(|size| out.send().map(|()| size));
        // Fails if the stream was dropped.
        if let Ok(size) = written {
            let _ = out.chunks.blocking_send(Piece {
                size,
                ..Piece::default()
            });
        }
    });
    futures::stream::unfold(taken, |mut taken| async move {
        Some((taken.recv().await?, taken))
    })
}

struct ChunkWriter {
    chunks: mpsc::Sender<Piece>,
    chunk: Vec<u8>,
    size: usize,
}

impl ChunkWriter {
    fn send(&mut self) -> io::Result<()> {
        let chunk = std::mem::replace(&mut self.chunk, Vec::with_capacity(self.size));
        if chunk.is_empty() {
            return Ok(());
        }
        self.chunks
            .blocking_send(Piece {
                bytes: chunk,
                ..Piece::default()
            })
            .map_err(io::Error::other)
    }
}

impl io::Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(self.size - self.chunk.len());
        self.chunk
            .extend_from_slice(bytes.get(..taken).unwrap_or_default());
        if self.chunk.len() >= self.size {
            self.send()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A subject with subscribers.
#[derive(Debug)]
struct Channel {
    subject: Subject,
    /// The state to which the deltas sent so far lead. Locked while sending and subscribing, so
    /// that a subscriber's snapshot and its deltas fit without a gap.
    state: Mutex<SubjectState>,
    deltas: broadcast::Sender<Arc<ViewEvent>>,
    /// Stops the publisher.
    stop: CancellationToken,
}

impl Channel {
    fn join(&self) -> (SubjectState, broadcast::Receiver<Arc<ViewEvent>>) {
        let state = self.state.lock();
        (state.clone(), self.deltas.subscribe())
    }
}

type Channels = BTreeMap<Subject, (Arc<Channel>, usize)>;

/// Publishes the changes of subjects to their subscribers, and owns the publishers' tasks.
#[derive(Debug)]
pub struct ViewPublishers {
    store: Arc<Store>,
    /// Channels with their numbers of subscribers.
    channels: Mutex<Channels>,
    /// Origin of [`HEARTBEAT_GRID`].
    began: Instant,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl ViewPublishers {
    /// Without subscribers yet. `stop` ends all tasks.
    pub fn new(store: Arc<Store>, stop: CancellationToken) -> Self {
        Self {
            store,
            channels: Mutex::default(),
            began: Instant::now(),
            tasks: TaskTracker::new(),
            stop,
        }
    }

    /// Ends every view and waits for the tasks, at most [`STOP_TIMEOUT`].
    pub async fn stop(&self) {
        self.stop.cancel();
        self.tasks.close();
        // Tasks that do not end in time are dropped with the runtime.
        let _ = tokio::time::timeout(STOP_TIMEOUT, self.tasks.wait()).await;
    }

    /// Number of subjects with subscribers, for statistics.
    pub fn followed(&self) -> usize {
        self.channels.lock().len()
    }

    pub(super) fn follow(
        self: &Arc<Self>,
        subject: Subject,
        max: usize,
    ) -> Result<Subscriber, Status> {
        if self.stop.is_cancelled() {
            return Err(draining());
        }
        let mut channels = self.channels.lock();
        let followed = channels.len();
        let channel = match channels.get_mut(&subject) {
            Some((channel, followers)) => {
                *followers += 1;
                Arc::clone(channel)
            }
            None if followed >= max => {
                let text = format!(
                    "this server has reached its limit of {max} views; use another server, or retry later"
                );
                return Err(Reason::Overloaded.status(text));
            }
            None => {
                // Registered before the state is read, so that no change is missed.
                let watch = self.store.watch(&[subject.topic()]);
                let state = Mutex::new(SubjectState::at(&self.store.state(), &subject));
                let deltas = broadcast::Sender::new(MAX_BACKLOG_DELTAS);
                let stop = self.stop.child_token();
                let channel = Arc::new(Channel {
                    subject: subject.clone(),
                    state,
                    deltas,
                    stop,
                });
                self.tasks.spawn(publish(
                    Arc::clone(&self.store),
                    Arc::clone(&channel),
                    watch,
                ));
                channels.insert(subject, (Arc::clone(&channel), 1));
                channel
            }
        };

        drop(channels);
        let (state, deltas) = channel.join();
        let now = Instant::now();
        let beyond = u64::try_from((now - self.began).as_nanos() % HEARTBEAT_GRID.as_nanos())
            .unwrap_or_default();
        let mut beat = tokio::time::interval_at(
            now + HEARTBEAT_INTERVAL - Duration::from_nanos(beyond),
            HEARTBEAT_INTERVAL,
        );
        beat.set_missed_tick_behavior(MissedTickBehavior::Skip);
        Ok(Subscriber {
            publishers: Arc::clone(self),
            channel,
            deltas,
            index: state.index,
            snapshot: state.snapshot(),
            begins: true,
            beat,
            ended: false,
        })
    }
}

fn draining() -> Status {
    Reason::Draining.status("this server is shutting down; use another server")
}

/// Computes each change once for all subscribers.
async fn publish(store: Arc<Store>, channel: Arc<Channel>, mut watch: Watch) {
    loop {
        tokio::select! {
            () = channel.stop.cancelled() => return,
            () = watch.changed() => {}
        }
        let state = SubjectState::at(&store.state(), &channel.subject);
        let before = channel.state.lock().clone();
        let events: Vec<_> = state.since(&before).into_iter().map(Arc::new).collect();
        let mut current = channel.state.lock();
        *current = state;
        for event in events {
            // Fails without subscribers at this moment; the next one starts with the current state.
            let _ = channel.deltas.send(event);
        }
    }
}

/// A subscriber's view. Dropping it unsubscribes; the last one stops the publisher.
pub(super) struct Subscriber {
    publishers: Arc<ViewPublishers>,
    channel: Arc<Channel>,
    deltas: broadcast::Receiver<Arc<ViewEvent>>,
    /// Index of the last event returned.
    index: u64,
    /// The snapshot, whose rest is returned first.
    snapshot: Snapshot,
    /// Whether only the snapshot was returned so far.
    begins: bool,
    beat: Interval,
    ended: bool,
}

impl Subscriber {
    /// The endless stream of events. When the server stops, it ends with an error.
    pub(super) fn events(
        self,
        last_contact: impl Fn() -> Duration + Send + Sync + 'static,
    ) -> impl Stream<Item = Result<ViewEvent, Status>> + Send + 'static {
        futures::stream::unfold(
            (self, last_contact),
            |(mut follower, last_contact)| async move {
                let event = follower.next(&last_contact).await?;
                Some((event, (follower, last_contact)))
            },
        )
    }

    async fn next(
        &mut self,
        last_contact: &(impl Fn() -> Duration + Send + Sync),
    ) -> Option<Result<ViewEvent, Status>> {
        if self.ended {
            return None;
        }
        loop {
            if let Some(event) = self.snapshot.next() {
                return Some(Ok(event));
            }
            // A server without contact to its leader reports that at once; until then the
            // subscriber takes the snapshot for current.
            if std::mem::take(&mut self.begins) && last_contact() > HEARTBEAT_INTERVAL {
                return Some(Ok(heartbeat(self.index, last_contact())));
            }

            tokio::select! {
                biased;
                () = self.channel.stop.cancelled() => {
                    self.ended = true;
                    return Some(Err(draining()));
                }
                delta = self.deltas.recv() => match delta {
                    Ok(event) => {
                        self.index = event.index;
                        return Some(Ok(ViewEvent::clone(&event)));
                    }
                    // Too slow for the deltas: start again with a snapshot instead of buffering
                    // without limit.
                    Err(RecvError::Lagged(_)) => {
                        let (state, deltas) = self.channel.join();
                        self.index = state.index;
                        self.deltas = deltas;
                        self.snapshot = state.snapshot();
                    }
                    Err(RecvError::Closed) => {
                        self.ended = true;
                        return Some(Err(draining()));
                    }
                },
                _ = self.beat.tick() => return Some(Ok(heartbeat(self.index, last_contact()))),
            }
        }
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        let mut channels = self.publishers.channels.lock();
        if let Some((channel, followers)) = channels.get_mut(&self.channel.subject) {
            *followers -= 1;
            if *followers == 0 {
                channel.stop.cancel();
                channels.remove(&self.channel.subject);
            }
        }
    }
}

/// A point in time by which something must be done.
#[derive(Debug, Clone, Copy)]
pub(super) struct Deadline(Instant);

/// The deadline after this time.
pub(super) fn deadline(left: Duration) -> Deadline {
    Deadline(Instant::now() + left)
}

impl Deadline {
    /// Remaining time.
    pub(super) fn left(self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn heartbeats_of_many_views_come_together_and_in_time() {
        let publishers = Arc::new(ViewPublishers::new(
            Arc::new(Store::new()),
            CancellationToken::new(),
        ));
        let mut views = Vec::new();
        for _ in 0..200 {
            views.push((
                Instant::now(),
                publishers.follow(Subject::Names, 1).unwrap(),
            ));
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        let mut moments = BTreeSet::new();
        for (opened, view) in &mut views {
            let beat = view.beat.tick().await;
            assert!(beat <= *opened + HEARTBEAT_INTERVAL);
            moments.insert(beat);
        }
        assert_eq!(moments.len(), 4, "one for every 50 ms");
    }
}
