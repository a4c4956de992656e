//! Routes through the siblings of a gateway, which are the other gateways of its datacenter.
//!
//! A gateway without a usable link to a datacenter passes calls, views, flows and relayed links to
//! a sibling that reports one. It calls the sibling's `gateway.lan_port` as a server does, so a
//! sibling of an earlier release serves all but relayed links too. Each request is marked, and a
//! marked request is never passed on again: outdated reports cannot cause a loop.

pub(crate) mod client;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use causeway_proto::channel::{Channel, Request, Response, TransportError};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};
use tonic::body::Body;

/// Marks a request from a sibling. The value is the name of our datacenter, since gateways of
/// earlier releases send the header on to others.
const SIBLING_HEADER: HeaderName = HeaderName::from_static("causeway-sibling-of");

/// Connections to a sibling for flows and relayed links, so that a bulk transfer delays neither
/// calls nor all other flows.
const BULK_CONNECTIONS: usize = 8;

/// Whether a sibling passed this request to us. `own`: our datacenter.
pub(crate) fn is_from_sibling(headers: &HeaderMap, own: &str) -> bool {
    headers
        .get(SIBLING_HEADER)
        .is_some_and(|datacenter| datacenter == own)
}

/// The connections to a sibling. Each is opened by its first request.
#[derive(Debug)]
pub(crate) struct Sibling {
    /// Its node name.
    pub(crate) name: String,
    mark: HeaderValue,
    calls: Channel,
    lanes: [Channel; BULK_CONNECTIONS],
    next_lane: AtomicUsize,
    unanswered_streams: AtomicUsize,
}

impl Sibling {
    /// `connect` returns a channel with a connection of its own.
    pub(crate) fn new(name: &str, datacenter: &str, connect: impl Fn() -> Channel) -> Arc<Self> {
        Arc::new(Self {
            name: name.to_owned(),
            // A gateway does not start with a datacenter name that is not valid in a header.
            mark: HeaderValue::from_str(datacenter).unwrap_or(HeaderValue::from_static("")),
            calls: connect(),
            lanes: std::array::from_fn(|_| connect()),
            next_lane: AtomicUsize::new(0),
            unanswered_streams: AtomicUsize::new(0),
        })
    }

    /// Passes a call or a subscription to the sibling.
    pub(crate) async fn call(&self, mut request: Request) -> Result<Response, TransportError> {
        request
            .headers_mut()
            .insert(SIBLING_HEADER, self.mark.clone());
        self.calls.call(request).await
    }

    /// Passes a flow or a relayed link to the sibling.
    pub(crate) async fn open_stream(
        &self,
        path: &'static str,
        headers: HeaderMap,
        body: Body,
    ) -> Result<Response, TransportError> {
        let mut request = Request::new(body);
        *request.method_mut() = Method::POST;
        *request.uri_mut() = Uri::from_static(path);
        *request.headers_mut() = headers;
        request
            .headers_mut()
            .insert(SIBLING_HEADER, self.mark.clone());

        let lane = &self.lanes[self.next_lane.fetch_add(1, Ordering::Relaxed) % BULK_CONNECTIONS];
        self.unanswered_streams.fetch_add(1, Ordering::Relaxed);
        let response = lane.call(request).await?;
        self.unanswered_streams.store(0, Ordering::Relaxed);
        Ok(response)
    }

    /// Number of streams that were opened since the sibling last answered one. It lets a retry
    /// avoid a sibling that has died unnoticed.
    pub(crate) fn unanswered_streams(&self) -> usize {
        self.unanswered_streams.load(Ordering::Relaxed)
    }
}
