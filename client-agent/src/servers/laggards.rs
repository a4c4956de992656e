//! Leaves a server that stays behind, if another one is current.
//!
//! Such a server says so in gossip, which reaches it through the agents. During an ordinary election
//! none does, and without a majority all do. Gossip takes seconds to notice a dead server, so an
//! agent first asks the other one itself.
#![allow(
    clippy::disallowed_methods,
    reason = "draws the times at which agents move"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use causeway_proto::channel::{Channel, Request, Response, TransportError};
use causeway_proto::member::{Member, Members, tag};
use causeway_proto::status::LeaderRequest;
use causeway_proto::status::status_client::StatusClient;
use futures::StreamExt;
use http_body_util::{BodyStream, StreamBody};
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::Body as _;

/// Agents move at a random moment within this time, and ask again after it if they cannot.
const MOVE_SPREAD: Duration = Duration::from_secs(2);
/// The interval at which they move the calls that have fallen back to such a server.
const REVIEW_INTERVAL: Duration = Duration::from_secs(30);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The address of a server, or `None` for the one in this process.
pub(super) type ServerKey = Option<SocketAddr>;

#[derive(Default)]
pub(super) struct Laggards {
    /// The node name of the server in this process.
    pub(super) own_name: OnceLock<String>,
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
    pub(super) fn call(
        &self,
        server: ServerKey,
        channel: Channel,
        request: Request,
        is_stream: bool,
    ) -> impl Future<Output = Result<Response, TransportError>> + use<> {
        let left = self.departures.write().entry(server).or_default().clone();
        async move {
            let response = left.run_until_cancelled(channel.call(request)).await;
            let response =
                response.ok_or_else(|| TransportError::unsent("the server is behind"))??;
            if !is_stream || response.body().is_end_stream() {
                return Ok(response);
            }
            let until_left = |body| BodyStream::new(body).take_until(left.cancelled_owned());
            Ok(response.map(|body| Body::new(StreamBody::new(until_left(body)))))
        }
    }

    /// The living servers, each with whether it stays behind.
    fn notices(&self, members: &[Member]) -> BTreeMap<ServerKey, bool> {
        let mut all = BTreeMap::new();
        for server in members.iter().filter(|it| it.is_alive() && it.is_server()) {
            let own = (self.own_name.get() == Some(&server.name)).then_some(None);
            let keys = own.into_iter().chain(server.rpc_addr().map(Some));
            all.extend(keys.map(|key| (key, server.tags.contains_key(tag::BEHIND))));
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
            let behind =
                BTreeSet::from_iter(notices.iter().filter(|(_, is)| **is).map(|(key, _)| *key));
            self.avoided.write().retain(|key| behind.contains(key));
            self.departures.write().retain(|key, _| {
                key.is_none()
                    || members
                        .borrow()
                        .iter()
                        .any(|it| it.is_server() && it.rpc_addr() == *key)
            });
            let is_current_gateway = |it: &Member| {
                it.is_alive()
                    && it.is_server()
                    && it.tags.contains_key(tag::GATEWAY)
                    && !it.tags.contains_key(tag::BEHIND)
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

/// Whether one of these servers answers, and has a leader with a majority.
async fn is_any_current(servers: Vec<(ServerKey, Channel)>) -> bool {
    for (_, channel) in servers {
        let reply = timeout(
            ANSWER_TIMEOUT,
            StatusClient::new(channel).leader(LeaderRequest {}),
        )
        .await;
        if matches!(reply, Ok(Ok(reply)) if !reply.get_ref().address.is_empty()) {
            return true;
        }
    }
    false
}
