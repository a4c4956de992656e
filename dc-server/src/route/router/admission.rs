//! Admits calls: concurrency limits, and limits on the bytes of requests and unread responses.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use causeway_proto::channel::Response;
use causeway_proto::meta::Meta;
use causeway_proto::method::{Kind, Method};
use causeway_proto::rejection::Reason;
use http_body::Frame;
use http_body_util::{BodyExt, Limited};
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;
use tonic::body::Body;

use super::Router;
use super::body::prepend_frame;
use crate::route::client_limits::{self, Sender};
use crate::route::decide::{DEFAULT_CALL_TIMEOUT, is_long};

/// Timeout for receiving a request's body, independent of the call's deadline.
pub(super) const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// Divisor: one remote datacenter gets this part of all call slots.
pub(super) const REMOTE_SHARE: usize = 4;

/// A call's slots: among all calls, and among those of its sender.
pub(super) type CallSlots = (OwnedSemaphorePermit, client_limits::CallSlot);

/// Concurrency and size limits of a server.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Short calls in flight.
    pub calls: usize,
    /// Blocking queries and streams in flight. A bundle of views is one stream.
    pub waits: usize,
    /// Bytes of a request's body.
    pub body: usize,
    /// Timeout for calls that wait for a leader (`rpc_hold_timeout`).
    pub hold: Duration,
    /// Longest timeout of calls, except blocking queries (`rpc_client_timeout`).
    pub call: Duration,
    /// Whether other datacenters get no data until a move has brought Consul's (`await_move`).
    pub await_move: bool,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            calls: 8192,
            waits: 131_072,
            body: 8 << 20,
            hold: Duration::from_secs(7),
            call: DEFAULT_CALL_TIMEOUT,
            await_move: false,
        }
    }
}

/// The methods that use the data that a move brings, by the start of their paths.
const MOVED_DATA: [&str; 7] = [
    "/causeway.catalog.",
    "/causeway.health.",
    "/causeway.kv.",
    "/causeway.query.v1.Queries/Execute",
    "/causeway.session.",
    "/causeway.txn.",
    "/causeway.view.",
];

impl Router {
    /// Refuses another datacenter's call while these servers wait for Consul's data. The caller keeps
    /// its last answers, which an empty response would replace.
    pub(super) fn check_has_data(&self, method: &Method) -> Result<(), Status> {
        if self.limits.await_move
            && MOVED_DATA
                .iter()
                .any(|start| method.path.starts_with(start))
            && !self.store.state().has_data_of_consul()
        {
            return Err(Reason::Unreachable.status(format!(
                "the servers of {} have no data yet; run `causeway move start` there, or restart \
                 them without await_move",
                self.datacenter
            )));
        }
        Ok(())
    }

    /// Whether another server of this datacenter has this address. Without TLS, that is how
    /// forwarded calls are recognised.
    pub(super) fn is_server_address(&self, from: IpAddr) -> bool {
        let membership = self.consensus.membership();
        let network = self.consensus.network();
        let others = membership
            .nodes()
            .filter(|(id, _)| **id != self.consensus.id());
        let mut addresses = others.filter_map(|(id, node)| network.address(*id, Some(node)));
        addresses.any(|address| address.ip().to_canonical() == from)
    }

    /// Receives a request's body and counts it to its sender.
    pub(super) async fn read_body(&self, body: Body, sender: &mut Sender) -> Result<Bytes, Status> {
        let mut body = Limited::new(body, self.limits.body);
        let mut chunks = Vec::new();
        let mut size = 0;
        while let Some(frame) = body.frame().await {
            let frame =
                frame.map_err(
                    |error| match error.is::<http_body_util::LengthLimitError>() {
                        true => Reason::TooLarge.status(format!(
                            "the request is larger than {} bytes",
                            self.limits.body
                        )),
                        false => Reason::Invalid
                            .status(format!("the request body is incomplete: {error}")),
                    },
                )?;
            let Ok(data) = frame.into_data() else {
                continue;
            };
            size += data.len();
            chunks.push(data);
            self.clients.grow(sender, size)?;
        }
        // Most bodies are one chunk, which is not copied.
        Ok(
            <[Bytes; 1]>::try_from(chunks)
                .map_or_else(|chunks| chunks.concat().into(), |[one]| one),
        )
    }

    /// Reserves the response's bytes for its receiver until they are read.
    pub(super) async fn reserve_response(
        &self,
        to: &Sender,
        response: Response,
    ) -> Result<Response, Status> {
        let (parts, mut body) = response.into_parts();
        let Some(first) = body.frame().await.transpose()? else {
            return Ok(Response::from_parts(parts, body));
        };
        let first = match first.into_data() {
            Ok(data) => Frame::data(self.clients.reserve_response(to, data)?),
            Err(trailers) => trailers,
        };
        Ok(Response::from_parts(parts, prepend_frame(first, body)))
    }

    /// Takes the call's slots: among this datacenter's calls, or among those to the remote
    /// datacenter.
    pub(super) fn acquire_slots(
        &self,
        method: &Method,
        meta: &Meta,
        from: &Sender,
    ) -> Result<CallSlots, Status> {
        let long = is_long(method, meta);
        let to = meta
            .datacenter
            .as_deref()
            .filter(|to| *to != self.datacenter);
        let limit = if long {
            self.limits.waits
        } else {
            self.limits.calls
        };
        // A sender has one allowance for its views, wherever they come from.
        let remote = to.is_some() && method.kind != Kind::Stream;
        let limit = if remote { limit / REMOTE_SHARE } else { limit };
        let class = client_limits::CallClass { long, remote };
        let own = self.clients.enter(from, class, limit)?;

        if let Some(to) = to {
            let slot = self.remote.enter(to, long).ok_or_else(|| {
                metrics::counter!("causeway_route_away_refused_total").increment(1);
                Reason::Overloaded.status(format!(
                    "too many calls to {to} are in flight on this server; {to} may be unresponsive"
                ))
            })?;
            return Ok((slot, own));
        }

        let slots = if long { &self.waits } else { &self.calls };
        let text = "too many calls are in flight on this server; try again later";
        slots
            .clone()
            .try_acquire_owned()
            .map(|slot| (slot, own))
            .map_err(|_| Reason::Overloaded.status(text))
    }
}
