//! Serves the requests that only siblings make: our report, and relayed links.
#![allow(
    clippy::disallowed_methods,
    reason = "waits for changes, under deadlines"
)]

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use causeway_proto::channel::{Request, Response};
use causeway_proto::meta::{Meta, ResponseMeta};
use causeway_proto::peer::{Peer, Role};
use causeway_proto::rejection::Reason;
use http::HeaderMap;
use http_body_util::Full;
use prost::Message;
use tokio::sync::{mpsc, oneshot, watch};
use tonic::Status;
use tonic::body::Body;

use crate::calls::relay;
use crate::calls::routes::Routes;
use crate::config::Config;
use crate::diagnostics::history::History;
use crate::gateway::control::event_loop::Command;
use crate::gateway::control::sibling_report::{self, KNOWN_DIGEST};
use crate::link::FederationSize;
use crate::transport::dialler::TcpContext;

/// A report grows with the federation, so the shortest interval between two reports does too. The
/// answering side waits, because an open query shows the death of its gateway at once.
const INTERVAL_PER_DATACENTER: Duration = Duration::from_millis(1);
const MAX_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct SiblingService {
    pub(super) config: Arc<Config>,
    pub(super) routes: Arc<ArcSwap<Routes>>,
    pub(super) history: watch::Receiver<History>,
    pub(super) commands: mpsc::Sender<Command>,
    pub(super) context: TcpContext,
}

impl SiblingService {
    /// Whether requests with this path are for this service.
    pub(super) fn serves(path: &str) -> bool {
        path == sibling_report::PATH || path == relay::PATH
    }

    pub(super) async fn call(&self, request: Request) -> Response {
        let own = &self.config.datacenter;
        if !request
            .extensions()
            .get::<Peer>()
            .is_some_and(|peer| peer.has_role(Role::Gateway, own))
        {
            return Reason::Denied
                .status(format!(
                    "this request needs the certificate of a gateway of {own}"
                ))
                .into_http();
        }

        let response = if request.uri().path() == relay::PATH {
            Box::pin(relay::streams::forward_for_sibling(
                &self.config,
                &self.routes,
                &self.context,
                request,
            ))
            .await
        } else {
            self.report(request.into_parts().0.headers).await
        };
        response.unwrap_or_else(Status::into_http)
    }

    /// Answers a blocking query for our report.
    async fn report(&self, headers: HeaderMap) -> Result<Response, Status> {
        let meta = Meta::read(&headers);
        let mut history = self.history.clone();
        if meta.min_index > 0 {
            let size = FederationSize(self.routes.load().datacenters());
            tokio::time::sleep(size.times(INTERVAL_PER_DATACENTER, MAX_INTERVAL)).await;
            let changed = history.wait_for(|history| history.index() != meta.min_index);
            // On timeout the current report is sent, with current round trip times.
            let _ = tokio::time::timeout(meta.wait_time(rand::random()), changed).await;
        }
        // The report is made after the index is read, so that it is never older.
        let index = history.borrow().index();

        let stopping = || Reason::Draining.status("the gateway is shutting down");
        let known_digest = headers
            .get(KNOWN_DIGEST)
            .and_then(|value| value.to_str().ok()?.parse().ok())
            .unwrap_or(0);
        let (done, report) = oneshot::channel();
        self.commands
            .send(Command::Report { known_digest, done })
            .await
            .map_err(|_| stopping())?;
        let report = report.await.map_err(|_| stopping())?;

        let mut response = Response::new(Body::new(Full::new(Bytes::from(report.encode_to_vec()))));
        ResponseMeta {
            index,
            ..ResponseMeta::default()
        }
        .write(response.headers_mut());
        Ok(response)
    }
}
