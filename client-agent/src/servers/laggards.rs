//! Leaves a server that stays behind, if another one is current.
//!
//! Such a server says so in gossip, which reaches it through the agents. During an ordinary election
//! none does, and without a majority all do. Gossip takes seconds to notice a dead server, so an
//! agent first asks the other one itself. The [`Floor`] decides when stale reads return to the
//! server in this process.
#![allow(
    clippy::disallowed_methods,
    reason = "draws the times at which agents move, and dates answers"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use causeway_proto::channel::{Channel, Request, Response, TransportError};
use causeway_proto::in_process::InProcess;
use causeway_proto::member::{Member, Members, tag};
use causeway_proto::meta;
use causeway_proto::status::LeaderRequest;
use causeway_proto::status::status_client::StatusClient;
use futures::StreamExt;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::Body as _;

use super::floor::Floor;

/// Agents move at a random moment within this time, and ask again after it if they cannot.
const MOVE_SPREAD: Duration = Duration::from_secs(2);
/// The interval at which they move the calls that have fallen back to such a server.
const REVIEW_INTERVAL: Duration = Duration::from_secs(30);
/// A view that has nothing to send for this long is between two heartbeats, and not within a snapshot.
const MIN_PAUSE: Duration = Duration::from_millis(200);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Stale reads wait for the server in this process if it is less than this behind. Without a wait,
/// steady writes would keep the other server ahead for ever.
const CATCH_UP_TIME: Duration = Duration::from_secs(1);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The address of a server, or `None` for the one in this process.
pub(super) type ServerKey = Option<SocketAddr>;

#[derive(Default)]
pub(super) struct Laggards {
    /// The server in this process, with its node name.
    pub(super) own: OnceLock<(String, Arc<dyn InProcess>)>,
    floor: RwLock<Option<Floor>>,
    is_stranded: AtomicBool,
    avoided: RwLock<BTreeSet<ServerKey>>,
    /// Each token ends the views and the waiting reads at a server.
    departures: RwLock<BTreeMap<ServerKey, CancellationToken>>,
}

impl Laggards {
    /// Whether the other servers are to be asked first.
    pub(super) fn is_avoided(&self, server: ServerKey) -> bool {
        self.avoided.read().contains(&server)
    }

    /// The server in this process, unless another one is to be asked first.
    pub(super) fn preferred_own(&self) -> Option<&dyn InProcess> {
        let (_, own) = self.own.get()?;
        if self.is_avoided(None) || self.unreached_floor().is_some() {
            return None;
        }
        Some(&**own)
    }

    /// Records that another server has answered a stale read with this index.
    pub(super) fn raise_floor(&self, server: SocketAddr, index: u64) {
        if self.own.get().is_some() && index > 0 {
            let mut floor = self.floor.write();
            let answer = Floor::new(server, index, Instant::now());
            *floor = Some(floor.map_or(answer, |floor| floor.raised(answer)));
        }
    }

    /// Suspends or resumes the floor, if it names this server.
    pub(super) fn set_silent(&self, server: SocketAddr, is_silent: bool) {
        if let Some(floor) = self.floor.write().as_mut()
            && floor.server == server
        {
            floor.is_silent = is_silent;
        }
    }

    /// The floor, if it applies and the server in this process is still below it.
    fn unreached_floor(&self) -> Option<Floor> {
        let floor = (*self.floor.read())?;
        let now = Instant::now();
        if !floor.is_reached(self.own.get()?.1.progress(), now) {
            return (!floor.is_silent).then_some(floor);
        }
        // Another answer may have raised it meanwhile.
        self.floor.write().take_if(|current| *current == floor);
        None
    }

    /// The server that a stale read should ask before the one in this process. This takes up to
    /// [`CATCH_UP_TIME`], after which a server has either reached the floor or is too old.
    pub(super) async fn server_ahead(&self) -> Option<SocketAddr> {
        let floor = self.unreached_floor()?;
        loop {
            let now = Instant::now();
            let progress = self.own.get()?.1.progress();
            if floor.is_reached(progress, now) {
                return None;
            }
            if progress.age >= CATCH_UP_TIME {
                return Some(floor.server);
            }
            sleep(CATCH_UP_POLL_INTERVAL).await;
        }
    }

    /// Asks the server of the floor. Clients with short timeouts never find it silent, and no read
    /// finds that it is back.
    async fn review_floor(&self, servers: Vec<(ServerKey, Channel)>) {
        let Some(Floor { server, .. }) = *self.floor.read() else {
            return;
        };
        let is_silent = match servers.into_iter().find(|(key, _)| *key == Some(server)) {
            Some((_, channel)) => has_leader(channel).await.is_none(),
            None => true,
        };
        self.set_silent(server, is_silent);
    }

    /// Whether this process reaches no current server, although another gateway is one. Other datacenters should then ask there, if they have a link to it.
    pub(super) fn is_stranded(&self) -> bool {
        self.is_stranded.load(Ordering::Relaxed)
    }

    fn set_stranded(&self, is_stranded: bool) {
        if !self.is_stranded.swap(is_stranded, Ordering::Relaxed) && is_stranded {
            let departures = std::mem::take(&mut *self.departures.write());
            departures.values().for_each(CancellationToken::cancel);
        }
    }

    /// Makes a call that may last, and ends it when the server is left.
    ///
    /// A stranded process serves another datacenter's view only because that has no other link at the
    /// moment. So the view also ends after [`REVIEW_INTERVAL`], and its gateway chooses a link again.
    pub(super) fn call(
        &self,
        server: ServerKey,
        channel: Channel,
        request: Request,
        is_stream: bool,
    ) -> impl Future<Output = Result<Response, TransportError>> + use<> {
        let left = self.departures.write().entry(server).or_default().clone();
        // Read after the token, so that one of the two has seen the process become stranded.
        let is_last_resort = self.is_stranded() && request.headers().contains_key(meta::FROM);
        async move {
            let response = left.run_until_cancelled(channel.call(request)).await;
            let response =
                response.ok_or_else(|| TransportError::unsent("the server is behind"))??;
            if !is_stream || response.body().is_end_stream() {
                return Ok(response);
            }
            let until_left = |mut body| {
                if is_last_resort {
                    body = end_in_pause(body, Instant::now() + REVIEW_INTERVAL);
                }
                BodyStream::new(body).take_until(left.cancelled_owned())
            };
            Ok(response.map(|body| Body::new(StreamBody::new(until_left(body)))))
        }
    }

    /// The living servers, each with whether it stays behind.
    fn notices(&self, members: &[Member]) -> BTreeMap<ServerKey, bool> {
        let mut all = BTreeMap::new();
        for server in members
            .iter()
            .filter(|member| member.is_alive() && member.is_server())
        {
            let is_own = self.own.get().is_some_and(|(name, _)| *name == server.name);
            let is_behind = server.tags.contains_key(tag::BEHIND);
            // The server in this process has two keys: `None` and its address.
            if is_own {
                all.insert(None, is_behind);
            }
            if let Some(address) = server.rpc_addr() {
                all.insert(Some(address), is_behind);
            }
        }
        all
    }

    /// Runs until gossip ends. `servers` lists the servers in the order of preference.
    pub(super) async fn follow(
        &self,
        mut members: watch::Receiver<Members>,
        servers: impl Fn() -> Vec<(ServerKey, Channel)>,
    ) {
        loop {
            let notices = self.notices(&members.borrow_and_update());
            let behind = BTreeSet::from_iter(
                notices
                    .iter()
                    .filter(|(_, is_behind)| **is_behind)
                    .map(|(key, _)| *key),
            );
            self.avoided.write().retain(|key| behind.contains(key));
            self.departures.write().retain(|key, _| {
                key.is_none()
                    || members
                        .borrow()
                        .iter()
                        .any(|member| member.is_server() && member.rpc_addr() == *key)
            });
            let is_current_gateway = |member: &Member| {
                member.is_alive()
                    && member.is_server()
                    && member.tags.contains_key(tag::GATEWAY)
                    && !member.tags.contains_key(tag::BEHIND)
            };
            let has_deputy =
                behind.contains(&None) && members.borrow().iter().any(is_current_gateway);
            self.set_stranded(has_deputy && self.is_stranded());
            let review = async {
                loop {
                    sleep(MOVE_SPREAD.mul_f64(rand::random())).await;
                    let mut others = servers();
                    others.retain(|(key, _)| !behind.contains(key));
                    let reaches_one = is_any_current(others).await;
                    self.set_stranded(has_deputy && !reaches_one);
                    if reaches_one {
                        self.leave(&behind);
                        sleep(REVIEW_INTERVAL).await;
                    } else {
                        self.avoided.write().clear();
                        self.review_floor(servers()).await;
                        sleep(MOVE_SPREAD).await;
                    }
                }
            };
            let changed = async {
                members
                    .wait_for(|now| self.notices(now) != notices)
                    .await
                    .is_ok()
            };
            tokio::select! {
                is_open = changed => if !is_open { return },
                () = review, if !behind.is_empty() => {}
            }
        }
    }

    fn leave(&self, behind: &BTreeSet<ServerKey>) {
        let before = std::mem::replace(&mut *self.avoided.write(), behind.clone());
        for server in behind.difference(&before).flatten() {
            tracing::info!(%server, "avoiding a server whose data is not current");
        }
        let mut departures = self.departures.write();
        behind
            .iter()
            .filter_map(|key| departures.remove(key))
            .for_each(|left| left.cancel());
    }
}

/// Ends a stream in its first pause after this time, so that a long snapshot still arrives.
fn end_in_pause(body: Body, not_before: Instant) -> Body {
    let frames = futures::stream::unfold(body, move |mut body| async move {
        let deadline = not_before.max(Instant::now() + MIN_PAUSE);
        let frame = timeout_at(deadline, body.frame()).await.ok()??;
        Some((frame, body))
    });
    Body::new(StreamBody::new(frames))
}

/// Whether one of these servers answers, and has a leader with a majority.
async fn is_any_current(servers: Vec<(ServerKey, Channel)>) -> bool {
    for (_, channel) in servers {
        if has_leader(channel).await == Some(true) {
            return true;
        }
    }
    false
}

/// Whether a server has a leader with a majority, or `None` if it does not answer.
pub(super) async fn has_leader(channel: Channel) -> Option<bool> {
    let mut client = StatusClient::new(channel);
    let reply = timeout(ANSWER_TIMEOUT, client.leader(LeaderRequest {})).await;
    Some(!reply.ok()?.ok()?.get_ref().address.is_empty())
}
