#![allow(
    clippy::disallowed_methods,
    reason = "this file draws random numbers and owns tasks"
)]
//! Random numbers, and the tasks behind views: subscribers of a subject share one publisher.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use causeway_proto::rejection::Reason;
use causeway_proto::snapshot::Piece;
use futures::Stream;
use futures::future::OptionFuture;
use http::HeaderMap;
use http_body::Frame;
use http_body_util::StreamBody;
use parking_lot::Mutex;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc};
use tokio::time::{Instant, Interval};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use tonic::body::Body;

use super::Random;
use super::view::{Subject, SubjectState, heartbeat};
use crate::access::frame;
use crate::heartbeat::{INTERVAL as HEARTBEAT_INTERVAL, Staleness, timer};
use crate::store::{State, Store, Watch};

/// Deltas by which a subscriber may lag; beyond that it gets a new snapshot.
const MAX_BACKLOG_DELTAS: usize = 64;
/// After a change, a publisher rests a millisecond for this many subscribers, and merges the changes
/// of that time. So a subject that all agents follow cannot take up the server.
const SUBSCRIBERS_PER_REST_MS: u64 = 10;
const MAX_REST: Duration = Duration::from_millis(250);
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

/// The index of an event, and the event with its gRPC prefix.
type Delta = (u64, Bytes);

#[derive(Debug)]
struct Published {
    state: SubjectState,
    /// Its encoded snapshot, if that is a single event and a second subscriber has asked for it. After
    /// a restart, thousands of agents ask for the same ones.
    snapshot: Option<Bytes>,
}

/// The events with which a subscriber starts.
type FirstEvents = Box<dyn Iterator<Item = Bytes> + Send>;

/// A subject with subscribers.
#[derive(Debug)]
struct Channel {
    subject: Subject,
    /// The state to which the deltas sent so far lead. Locked while sending and subscribing, so
    /// that a subscriber's snapshot and its deltas fit without a gap.
    state: Mutex<Published>,
    deltas: broadcast::Sender<Delta>,
    /// Stops the publisher.
    stop: CancellationToken,
}

impl Channel {
    /// Computes and encodes the latest changes, once for all subscribers.
    fn advance(&self, store: &Store) {
        let mut current = self.state.lock();
        let state = SubjectState::at(&store.state(), &self.subject);
        let events = state.since(&current.state);
        if !events.is_empty() || state.index != current.state.index {
            current.snapshot = None;
        }
        for event in events {
            // Fails without subscribers at this moment; the next one starts with the current state.
            let _ = self.deltas.send((event.index, frame::body(&event)));
        }
        current.state = state;
    }

    /// Returns the current index, the snapshot at that index, and the deltas after it.
    fn join(&self) -> (u64, FirstEvents, broadcast::Receiver<Delta>) {
        let Published { state, snapshot } = &mut *self.state.lock();
        if snapshot.is_none() && self.deltas.receiver_count() > 0 && state.is_small() {
            let whole = state.snapshot().next().filter(|event| event.complete);
            *snapshot = whole.as_ref().map(frame::body);
        }
        let events: FirstEvents = match snapshot {
            Some(encoded) => Box::new(std::iter::once(encoded.clone())),
            None => Box::new(state.snapshot().map(|event| frame::body(&event))),
        };
        (state.index, events, self.deltas.subscribe())
    }
}

type Channels = BTreeMap<Subject, (Arc<Channel>, usize)>;

/// Publishes the changes of subjects to their subscribers, and owns the publishers' tasks.
#[derive(Debug)]
pub struct ViewPublishers {
    store: Arc<Store>,
    /// Channels with their numbers of subscribers.
    channels: Mutex<Channels>,
    /// Origin of the timers for heartbeats.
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

    /// Number of subjects with subscribers.
    #[cfg(test)]
    pub(super) fn followed(&self) -> usize {
        self.channels.lock().len()
    }

    /// Publishes the changes of a subject now, so that the next snapshot has them.
    pub(super) fn flush(&self, subject: &Subject) {
        let found = self.channels.lock().get(subject).cloned();
        if let Some((channel, _)) = found {
            channel.advance(&self.store);
        }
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
                let state = Mutex::new(Published {
                    state: SubjectState::at(&self.store.state(), &subject),
                    snapshot: None,
                });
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
        let (index, snapshot, deltas) = channel.join();
        Ok(Subscriber {
            publishers: Arc::clone(self),
            channel,
            deltas,
            index,
            snapshot: Some(snapshot),
            begins: true,
            beat: None,
        })
    }
}

fn draining() -> Status {
    Reason::Draining.status("this server is shutting down; use another server")
}

async fn publish(store: Arc<Store>, channel: Arc<Channel>, mut watch: Watch) {
    loop {
        tokio::select! {
            () = channel.stop.cancelled() => return,
            () = watch.changed() => {}
        }
        channel.advance(&store);
        let rest = channel.deltas.receiver_count() as u64 / SUBSCRIBERS_PER_REST_MS;
        if rest > 0 {
            tokio::time::sleep(Duration::from_millis(rest).min(MAX_REST)).await;
        }
    }
}

/// A subscriber's view. Dropping it unsubscribes; the last one stops the publisher.
pub(super) struct Subscriber {
    publishers: Arc<ViewPublishers>,
    channel: Arc<Channel>,
    deltas: broadcast::Receiver<Delta>,
    /// Index of the last event returned.
    index: u64,
    /// The snapshot, whose rest is returned first.
    snapshot: Option<FirstEvents>,
    /// Whether only the snapshot was returned so far.
    begins: bool,
    /// `None`: a bundle sends the heartbeats.
    beat: Option<Interval>,
}

impl Subscriber {
    /// The endless stream of events, one in each frame. When the server stops, it ends with an
    /// error.
    pub(super) fn events(mut self, staleness: Staleness, is_bundled: bool) -> Body {
        if !is_bundled {
            self.beat = Some(timer(
                self.publishers.began,
                Instant::now(),
                HEARTBEAT_INTERVAL,
            ));
        }
        let frames = futures::stream::unfold(Some(Box::new((self, staleness))), |state| async {
            let mut state = state?;
            let (subscriber, staleness) = &mut *state;
            if let Some(event) = subscriber.next(staleness).await {
                return Some((Ok(Frame::data(event)), Some(state)));
            }
            let mut trailers = HeaderMap::new();
            let added = draining().add_header(&mut trailers);
            Some((added.map(|()| Frame::trailers(trailers)), None))
        });
        Body::new(StreamBody::new(frames))
    }

    async fn next(&mut self, Staleness(last_contact): &Staleness) -> Option<Bytes> {
        loop {
            match self.snapshot.as_mut().and_then(Iterator::next) {
                Some(event) => return Some(event),
                // It would keep an old state of the store in memory.
                None => self.snapshot = None,
            }
            // A server without contact to its leader reports that at once; until then the
            // subscriber takes the snapshot for current.
            if std::mem::take(&mut self.begins) && last_contact() > HEARTBEAT_INTERVAL {
                return Some(frame::body(&heartbeat(self.index, last_contact())));
            }

            tokio::select! {
                biased;
                () = self.channel.stop.cancelled() => return None,
                delta = self.deltas.recv() => match delta {
                    Ok((index, event)) => {
                        self.index = index;
                        return Some(event);
                    }
                    // Too slow for the deltas: start again with a snapshot instead of buffering
                    // without limit.
                    Err(RecvError::Lagged(_)) => {
                        let (index, snapshot, deltas) = self.channel.join();
                        self.index = index;
                        self.deltas = deltas;
                        self.snapshot = Some(snapshot);
                    }
                    Err(RecvError::Closed) => return None,
                },
                Some(_) = OptionFuture::from(self.beat.as_mut().map(Interval::tick)) => {
                    return Some(frame::body(&heartbeat(self.index, last_contact())));
                }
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
