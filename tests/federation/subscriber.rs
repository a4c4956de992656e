//! An agent's view of a service in any datacenter: the server that publishes it, the gateways that
//! forward it, and the agent's state machine.
//!
//! Streams advance step by step and imitate the runtime: a silent stream is closed and reopened at
//! any server that answers, and so is one at a server that stays behind while another is current. A
//! link has a limited rate, and a new stream on it sends only what the gateway lacks.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes, BytesMut};
use causeway_agent::views::State;
use causeway_agent::views::view::{
    Effect, Machine, STALE_THRESHOLD, STREAM_TIMEOUT, ServiceContent, ServiceView, Violation,
    backoff,
};
use causeway_gateway::calls::views::topic::{Next, Position, Topic};
use causeway_gateway_testkit::world::World;
use causeway_proto::rejection::Reason;
use causeway_proto::view::ViewEvent;
use causeway_rpc::view::{Content, Decoder, PREFIX_BYTES, Update, compressed};
use causeway_server::rpc::view::{Subject, SubjectState, heartbeat};
use causeway_server::store::Watch;
use futures::FutureExt;
use prost::Message;

use crate::datacenter::{AGENT, Datacenter, SERVER_COUNT, SERVICE};
use crate::route::Route;

/// Interval between steps.
pub(crate) const STEP_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between a server's heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Longest time for which a change may be missing in a view that claims to be current: the last
/// event may have been in flight for almost [`SILENCE`], the stream may have been silent since for
/// [`BEHIND`], and its server may have heard no leader for as long, which it reports each second.
const MAX_UNSEEN_CHANGE_AGE: Duration = Duration::from_secs(10);

/// The time without a leader after which a server's notice has reached the agents, and they have moved.
const LAGGARD_TIMEOUT: Duration = Duration::from_secs(5);

/// Bytes a second that a link leaves for one view. Services are small here, so this is too.
const LINK_RATE: f64 = 2000.0;

/// The stream of one view.
struct Stream {
    /// The path to the publishing server.
    route: Route,
    watch: Watch,
    subject_state: SubjectState,
    index: u64,
    next_heartbeat: Duration,
    /// Events in flight, with the time at which their last byte leaves.
    in_flight: VecDeque<(Duration, Bytes)>,
    is_remote: bool,
    decoder: Decoder,
    topic: Topic,
    position: Position,
}

fn encoded(event: &ViewEvent) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(event.encoded_len()).expect("events are short"));
    event.encode(&mut bytes).expect("memory takes an event");
    bytes.freeze()
}

impl Stream {
    fn send(&mut self, now: Duration, event: &ViewEvent) {
        self.send_bytes(now, encoded(event));
    }

    fn send_bytes(&mut self, now: Duration, bytes: Bytes) {
        let mut leaves = self
            .in_flight
            .back()
            .map_or(now, |(last, _)| now.max(*last));
        if self.is_remote {
            leaves += Duration::from_secs_f64(bytes.len() as f64 / LINK_RATE);
        }
        self.in_flight.push_back((leaves, bytes));
    }

    /// The server sends the part of its snapshot that the gateway's copy lacks.
    fn send_snapshot(&mut self, now: Duration, copy: Option<&Content>) {
        let have = copy.map(Content::digests).unwrap_or_default();
        let mut decoder = Decoder::default();
        for event in self.subject_state.snapshot() {
            decoder.push(&encoded(&event));
            if let Some(Update::Snapshot(content, _)) = decoder.take().expect("an event") {
                for event in content.snapshot(&have) {
                    self.send_bytes(now, compressed(event));
                }
            }
        }
    }

    /// The server publishes changes, of which only its watch informs it, and heartbeats.
    fn publish(&mut self, now: Duration, datacenter: &Datacenter) {
        let Some(store) = datacenter.store(self.route.host()) else {
            return;
        };
        if self.watch.changed().now_or_never().is_some() {
            let subject_state = SubjectState::at(&store.state(), &subject());
            for event in subject_state.since(&self.subject_state) {
                self.index = event.index;
                self.send(now, &event);
            }
            self.subject_state = subject_state;
        }
        if self.next_heartbeat <= now {
            self.next_heartbeat = now + HEARTBEAT_INTERVAL;
            self.send(
                now,
                &heartbeat(self.index, datacenter.contact(self.route.host())),
            );
        }
    }

    /// Events that have arrived by now, as the agent's gateway forwards them.
    fn arrived(&mut self, now: Duration, wan: &World) -> Vec<ViewEvent> {
        let delay = self.route.delay(wan);
        while self
            .in_flight
            .front()
            .is_some_and(|(sent, _)| *sent + delay <= now)
        {
            let Some((_, bytes)) = self.in_flight.pop_front() else {
                break;
            };
            self.decoder.push(&bytes);
            while let Some(event) = self
                .decoder
                .take()
                .expect("a gateway reads what a server sends")
            {
                self.topic
                    .take(event)
                    .expect("a stream begins with a snapshot");
            }
        }
        let mut events = Vec::new();
        while let Next::Event(bytes) = self.topic.next(&mut self.position) {
            events.push(
                ViewEvent::decode(bytes.slice(PREFIX_BYTES..))
                    .expect("an agent reads what a gateway sends"),
            );
        }
        events
    }
}

/// Whether a server stays behind while another one is current.
fn is_laggard(datacenter: &Datacenter, server: usize) -> bool {
    let is_current = |other| datacenter.runs(other) && datacenter.contact(other) < STALE_THRESHOLD;
    datacenter.contact(server) > LAGGARD_TIMEOUT && (0..SERVER_COUNT).any(is_current)
}

fn subject() -> Subject {
    Subject::Service(SERVICE.into())
}

/// One agent's subscription to the service in one datacenter.
pub(crate) struct Subscriber {
    own: usize,
    source: usize,
    /// Which start of the agent has this view.
    incarnation: u64,
    view: Machine<ServiceContent>,
    /// The published state, as readers see it.
    seen: State<ServiceView>,
    stream: Option<Stream>,
    /// The content that the gateway has kept from the last stream.
    copy: Option<Arc<Content>>,
    last_received: Duration,
    /// Next attempt to open a stream, after `attempt` failures.
    retry_at: Duration,
    attempt: u32,
}

impl Subscriber {
    /// An agent of datacenter `own` that subscribes to [`SERVICE`] of datacenter `source`.
    pub(crate) fn new(own: usize, source: usize) -> Self {
        let view = Machine::new();
        let seen = view.state();
        let last_received = Duration::ZERO;
        let retry_at = Duration::ZERO;
        Self {
            own,
            source,
            incarnation: 0,
            view,
            seen,
            stream: None,
            copy: None,
            last_received,
            retry_at,
            attempt: 0,
        }
    }

    /// Advances by one step. `start`: origin of the simulated clock; `random`: random, 0 to 1.
    pub(crate) fn step(
        &mut self,
        (start, now): (Instant, Duration),
        datacenters: &[Datacenter],
        wan: &mut World,
        random: f64,
    ) {
        let own = &datacenters[self.own];
        let source = &datacenters[self.source];
        if !own.runs(AGENT) {
            return;
        }
        if self.incarnation != own.incarnation(AGENT) {
            *self = Self {
                incarnation: own.incarnation(AGENT),
                ..Self::new(self.own, self.source)
            };
        }
        if self.stream.is_none() && self.retry_at <= now {
            let first = (random * SERVER_COUNT as f64) as usize;
            self.stream = (first..first + SERVER_COUNT)
                .map(|server| server % SERVER_COUNT)
                .filter(|server| !is_laggard(source, *server))
                .find_map(|server| self.open(now, server, datacenters, wan, random));
            let contact = self
                .stream
                .as_ref()
                .map(|stream| source.contact(stream.route.host()));
            self.view
                .opened(start + now, Duration::ZERO, contact.unwrap_or_default());
            self.last_received = now;
        }

        let Some(stream) = self
            .stream
            .as_mut()
            .filter(|stream| stream.route.is_intact(datacenters, wan))
            .filter(|stream| !is_laggard(source, stream.route.host()))
        else {
            if self.retry_at <= now {
                self.fail(now, random);
            }
            return self.check_staleness(start + now, now, source);
        };
        if source.runs(stream.route.host()) {
            stream.publish(now, source);
        }
        let events = if stream.route.passes_in(datacenters, wan) {
            stream.arrived(now, wan)
        } else {
            Vec::new()
        };

        for event in events {
            match self.view.handle(start + now, event) {
                // The agent was paused. The stream is closed below, since it has been silent.
                Err(Violation::Late) => break,
                effect => {
                    self.last_received = now;
                    if effect.expect("a view takes what its server sends") == Effect::Publish {
                        self.seen = self.view.state();
                        self.attempt = 0;
                        // A reader may run between two events.
                        self.check_staleness(start + now, now, source);
                    }
                }
            }
        }

        if self.view.is_absent() {
            // The service does not exist yet, and no view is kept for it.
            *self = Self {
                incarnation: self.incarnation,
                retry_at: now + HEARTBEAT_INTERVAL,
                ..Self::new(self.own, self.source)
            };
        } else if now >= self.last_received + STREAM_TIMEOUT {
            self.fail(now, random);
        } else if now >= self.last_received + STALE_THRESHOLD
            && self.view.silent() == Effect::Publish
        {
            self.seen = self.view.state();
        }
        self.check_staleness(start + now, now, source);
    }

    fn open(
        &self,
        now: Duration,
        server: usize,
        datacenters: &[Datacenter],
        wan: &mut World,
        random: f64,
    ) -> Option<Stream> {
        let source = &datacenters[self.source];
        let route = Route::find(self.own, (self.source, server), datacenters, wan, random)?;
        // Without a response, the call goes to the next server.
        if !route.passes_in(datacenters, wan) {
            return None;
        }
        // A server that has heard no leader since its start does not know its own staleness, and
        // its view does not report one.
        let is_dated = source.contact(server) < Duration::MAX;
        let store = source
            .store(server)
            .filter(|_| is_dated && source.runs(server))?;
        // Registered before the first read, so that no change is missed in between.
        let watch = store.watch(&[subject().topic()]);
        let subject_state = SubjectState::at(&store.state(), &subject());
        let mut stream = Stream {
            route,
            watch,
            index: subject_state.index,
            subject_state,
            // A server that is cut off reports this at once.
            next_heartbeat: if source.contact(server) > HEARTBEAT_INTERVAL {
                now
            } else {
                now + HEARTBEAT_INTERVAL
            },
            in_flight: VecDeque::new(),
            is_remote: self.own != self.source,
            decoder: Decoder::new(self.copy.clone()),
            topic: Topic::default(),
            position: Position::default(),
        };
        stream.send_snapshot(now, self.copy.as_deref());
        Some(stream)
    }

    /// The stream broke, or could not be opened.
    fn fail(&mut self, now: Duration, random: f64) {
        let last = self.stream.take().and_then(|stream| stream.topic.content());
        self.copy = last.or(self.copy.take());
        self.attempt += 1;
        self.retry_at = now + backoff(self.attempt, random);
        if self.view.broken(Reason::Unreachable) == Effect::Publish {
            self.seen = self.view.state();
        }
    }

    /// Asserts that the view is no staler than it claims.
    fn check_staleness(&self, instant: Instant, now: Duration, source: &Datacenter) {
        let Some(value) = &self.seen.value else {
            return;
        };
        let age = self.seen.age(instant).unwrap_or_default();
        let newest = source.registered_before(
            now.saturating_sub(age)
                .saturating_sub(MAX_UNSEEN_CHANGE_AGE),
        );
        let reader = self.own;
        let name = source.name();
        let index = self.seen.index;
        assert!(
            index >= newest,
            "an agent of dc{reader} says that its view of {name} is {age:?} old: it has index {index}, and {newest} was acknowledged before that"
        );
        let ports: Vec<i32> = value
            .get()
            .unwrap()
            .instances
            .iter()
            .filter_map(|i| Some(i.service.as_ref()?.port))
            .collect();
        assert_eq!(
            ports,
            source.ports_at(index),
            "an agent of dc{reader} has another {SERVICE} than {name} at {index}"
        );
    }

    /// The view as readers see it.
    pub(crate) fn seen(&self) -> &State<ServiceView> {
        &self.seen
    }

    /// The agent's datacenter, and the one to which it subscribes.
    pub(crate) fn between(&self) -> [usize; 2] {
        [self.own, self.source]
    }

    /// Why the view is not current yet.
    pub(crate) fn unrecovered(&self, now: Instant, datacenters: &[Datacenter]) -> Option<String> {
        let newest = datacenters[self.source].registered_before(Duration::MAX);
        let age = self.seen.age(now);
        let own = self.own;
        let source = self.source;
        let index = self.seen.index;
        // A service that was never registered has no view.
        (newest > 0 && (age.is_some() || index < newest)).then(|| {
            format!(
                "an agent of dc{own} has index {index} of dc{source}, which is at {newest}; age {age:?}"
            )
        })
    }
}
