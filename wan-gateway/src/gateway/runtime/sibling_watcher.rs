//! Follows the report of each sibling by blocking queries, and passes it to the control loop.
#![allow(
    clippy::disallowed_methods,
    reason = "queries the other gateways, and waits between queries"
)]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::channel::{Channel, MAX_MESSAGE_BYTES, Request};
use causeway_proto::member::Members;
use causeway_proto::meta::{Meta, ResponseMeta};
use causeway_proto::peer::Role;
use causeway_proto::rejection::Reason;
use causeway_rpc::dial::Dialer;
use causeway_util::backoff;
use http::{HeaderValue, Method, Uri};
use http_body_util::{BodyExt, Limited};
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::DropGuard;
use tonic::Status;
use tonic::body::Body;

use crate::calls::siblings::Sibling;
use crate::config::Config;
use crate::gateway::control::event_loop::Command;
use crate::gateway::control::sibling_report::{self, KNOWN_DIGEST, SiblingReport};
use crate::transport::dialler::TcpContext;

/// Longest wait of a query, and thus the greatest age of round trip times.
const QUERY_WAIT: Duration = Duration::from_secs(5);
/// Timeout of a query. The connection detects a dead sibling sooner.
const QUERY_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay between two queries. It doubles after each failure, up to [`MAX_QUERY_DELAY`].
const QUERY_DELAY: Duration = Duration::from_millis(100);
const MAX_QUERY_DELAY: Duration = Duration::from_secs(2);
/// Failures in a row that are logged as a warning. Gossip reports a dead sibling before that, which
/// ends the queries.
const FAILURES_BEFORE_WARNING: u32 = 15;

#[derive(Clone)]
pub(super) struct SiblingWatcher {
    pub(super) config: Arc<Config>,
    /// Presents the certificate of this gateway.
    pub(super) dialer: Dialer,
    pub(super) commands: mpsc::Sender<Command>,
    pub(super) context: TcpContext,
}

/// What a query says about the previous response.
#[derive(Clone, Copy, Default)]
struct Known {
    index: u64,
    digest: u64,
}

impl SiblingWatcher {
    /// Follows each sibling while it is alive, until the gateway stops.
    pub(super) async fn run(self, mut members: watch::Receiver<Members>) {
        let mut followed: BTreeMap<(String, SocketAddr), DropGuard> = BTreeMap::new();
        loop {
            let current = Arc::clone(&members.borrow_and_update());
            let alive = current
                .iter()
                .filter(|member| member.is_alive() && member.name != self.config.node_name);
            let desired: Vec<(String, SocketAddr)> = alive
                .filter_map(|member| Some((member.name.clone(), member.gateway_addr()?)))
                .collect();

            followed.retain(|sibling, _| desired.contains(sibling));
            for (name, address) in desired {
                followed
                    .entry((name.clone(), address))
                    .or_insert_with(|| self.spawn(name, address));
            }

            tokio::select! {
                () = self.context.stop.cancelled() => return,
                changed = members.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Follows a sibling until the returned guard is dropped.
    fn spawn(&self, name: String, address: SocketAddr) -> DropGuard {
        let stop = self.context.stop.child_token();
        let watcher = self.clone();
        let until = stop.clone();
        self.context.tasks.spawn(async move {
            until
                .run_until_cancelled(Box::pin(watcher.follow(name, address)))
                .await
        });
        stop.drop_guard()
    }

    async fn follow(&self, name: String, address: SocketAddr) {
        let sibling = Sibling::new(&name, &self.config.datacenter, || {
            self.dialer.dedicated_channel(address, Role::Gateway)
        });
        let channel = self.dialer.dedicated_channel(address, Role::Gateway);
        let mut known = Known::default();
        let mut failures = 0_u32;
        loop {
            let answer =
                tokio::time::timeout(QUERY_TIMEOUT, Box::pin(query(&channel, known))).await;
            let command = match answer
                .unwrap_or_else(|_| Err(Reason::Deadline.status("the query timed out")))
            {
                Ok((index, report)) => {
                    known = Known {
                        index,
                        digest: report.digest,
                    };
                    failures = 0;
                    Command::SiblingReported(Arc::clone(&sibling), report)
                }
                Err(status) => {
                    known = Known::default();
                    failures = failures.saturating_add(1);
                    let error = status.message().to_owned();
                    if failures == FAILURES_BEFORE_WARNING {
                        tracing::warn!(
                            gateway = name,
                            %address,
                            error,
                            "cannot use the links of another gateway of this datacenter; allow TCP to gateway.lan_port between the gateways"
                        );
                    }
                    Command::SiblingFailed {
                        name: name.clone(),
                        error,
                        is_blocked: failures >= FAILURES_BEFORE_WARNING,
                    }
                }
            };

            if self.commands.send(command).await.is_err() {
                return;
            }
            let delay = if failures == 0 {
                QUERY_DELAY
            } else {
                backoff::delay(QUERY_DELAY, MAX_QUERY_DELAY, failures, rand::random())
            };
            tokio::time::sleep(delay).await;
        }
    }
}

/// Returns the next report of a sibling, with its index.
async fn query(channel: &Channel, known: Known) -> Result<(u64, SiblingReport), Status> {
    let meta = Meta {
        min_index: known.index,
        wait: Some(QUERY_WAIT),
        ..Meta::default()
    };
    let mut request = Request::new(Body::empty());
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static(sibling_report::PATH);
    meta.write(request.headers_mut());
    request
        .headers_mut()
        .insert(KNOWN_DIGEST, HeaderValue::from(known.digest));

    let response = channel
        .call(request)
        .await
        .map_err(|error| Reason::Unreachable.status(error.text))?;
    if let Some(status) = Status::from_header_map(response.headers()) {
        return Err(status);
    }

    let index = ResponseMeta::read(response.headers()).index;
    let body = Limited::new(response.into_body(), MAX_MESSAGE_BYTES)
        .collect()
        .await;
    let body = body
        .map_err(|error| Reason::Unreachable.status(error.to_string()))?
        .to_bytes();
    let report =
        SiblingReport::decode(body).map_err(|error| Reason::Internal.status(error.to_string()))?;
    Ok((index, report))
}
