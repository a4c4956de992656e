//! Channels for gRPC calls. Behind a channel is a service in this process, a TLS connection to a
//! server, or the gateway; callers cannot tell and need not.
//!
//! Generated clients accept it: `KvClient::new(channel)`.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use tonic::body::Body;
use tower::util::BoxCloneSyncService;
use tower::{Service, ServiceExt};

use super::rejection::Reason;

/// Maximum message size in bytes: a full transaction has 64 values of 512 KiB, a list of 10,000
/// instances about ten megabytes.
pub const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// Request of a channel.
pub type Request = http::Request<Body>;
/// Response of a channel. A gRPC error is a response too, with a `grpc-status` header.
pub type Response = http::Response<Body>;

/// Transport failure before the response started.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{text}")]
pub struct TransportError {
    /// Description for operators.
    pub text: String,
    /// Whether the request may have reached the peer. If so, only idempotent calls may be retried.
    pub sent: bool,
}

impl TransportError {
    /// A failure after which the request may have arrived.
    pub fn in_flight(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            sent: true,
        }
    }

    /// A failure before any of the request was sent.
    pub fn unsent(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            sent: false,
        }
    }
}

/// A cheap, clonable channel for gRPC calls.
#[derive(Clone)]
pub struct Channel(BoxCloneSyncService<Request, Response, TransportError>);

impl Channel {
    /// Wraps a tower service, whose errors must mean that no response started.
    pub fn new<S, E>(service: S) -> Self
    where
        S: Service<Request, Response = Response, Error = E> + Clone + Send + Sync + 'static,
        S::Future: Send + 'static,
        E: std::fmt::Display + 'static,
    {
        Self(BoxCloneSyncService::new(
            service.map_err(|e: E| TransportError::in_flight(e.to_string())),
        ))
    }

    /// Wraps an async function.
    pub fn from_fn<F, Fut>(f: F) -> Self
    where
        F: FnMut(Request) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output = Result<Response, TransportError>> + Send + 'static,
    {
        Self(BoxCloneSyncService::new(tower::service_fn(f)))
    }

    /// A channel that fails every request with this status.
    pub fn closed(status: tonic::Status) -> Self {
        Self::from_fn(move |_| {
            let response = status.clone().into_http::<Body>();
            async move { Ok(response) }
        })
    }

    /// Makes one call.
    pub async fn call(&self, request: Request) -> Result<Response, TransportError> {
        self.0.clone().oneshot(request).await
    }
}

impl std::fmt::Debug for Channel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Channel")
    }
}

/// For generated clients: a transport failure becomes the status [`Reason::Unreachable`], with its
/// text.
impl Service<Request> for Channel {
    type Response = Response;
    type Error = tonic::Status;
    type Future = Pin<Box<dyn Future<Output = Result<Response, tonic::Status>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), tonic::Status>> {
        self.0
            .poll_ready(cx)
            .map_err(|error| Reason::Unreachable.status(error.text))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        let response = self.0.call(request);
        Box::pin(async move {
            response
                .await
                .map_err(|error| Reason::Unreachable.status(error.text))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients must tell an unreachable server from an internal error.
    #[test]
    fn a_broken_channel_is_unreachable_to_a_client() {
        let channel =
            Channel::from_fn(|_| async { Err(TransportError::unsent("connect: refused")) });
        let mut client = crate::status::status_client::StatusClient::new(channel);
        let call = client.leader(crate::status::LeaderRequest {});
        let mut call = std::pin::pin!(call);
        let waker = std::task::Waker::noop();
        let Poll::Ready(outcome) = call.as_mut().poll(&mut Context::from_waker(waker)) else {
            panic!("it waits")
        };
        let status = outcome.unwrap_err();
        assert_eq!(Reason::from_status(&status), Reason::Unreachable);
        assert_eq!(status.message(), "connect: refused");
    }
}
