//! Dispatches requests to several gRPC services.
//!
//! Replaces tonic's `Routes`, which needs axum's router and doubles the time to compile tonic.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::{Future, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tonic::server::NamedService;
use tower::Service;

use super::channel::{Request, Response};

/// Response of a generated service.
type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response, Infallible>> + Send>>;
type Handler = Arc<dyn Fn(Request) -> ResponseFuture + Send + Sync>;

/// Generated services by name. Requests for others are answered with `UNIMPLEMENTED`.
#[derive(Clone, Default)]
pub struct Services(Arc<BTreeMap<&'static str, Handler>>);

impl Services {
    /// Adds a service.
    #[must_use]
    pub fn with<S>(mut self, service: S) -> Self
    where
        S: Service<Request, Response = Response, Error = Infallible, Future = ResponseFuture>,
        S: NamedService + Clone + Send + Sync + 'static,
    {
        // Generated services are always ready.
        let call: Handler = Arc::new(move |request| service.clone().call(request));
        Arc::make_mut(&mut self.0).insert(S::NAME, call);
        self
    }
}

impl std::fmt::Debug for Services {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl Service<Request> for Services {
    type Response = Response;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> ResponseFuture {
        let path = request.uri().path();
        let name = path
            .strip_prefix('/')
            .and_then(|path| path.split_once('/'))
            .map(|(name, _)| name);
        match name.and_then(|name| self.0.get(name)) {
            Some(call) => call(request),
            None => Box::pin(ready(Ok(tonic::Status::unimplemented("").into_http()))),
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::body::Body;
    use tonic::{Code, Status};

    use super::*;
    use crate::event::events_server::{Events, EventsServer};
    use crate::event::{FireReply, FireRequest};

    struct NoEvents;

    #[tonic::async_trait]
    impl Events for NoEvents {
        async fn fire(
            &self,
            _: tonic::Request<FireRequest>,
        ) -> Result<tonic::Response<FireReply>, Status> {
            Err(Status::not_found("nobody hears it"))
        }
    }

    #[test]
    fn service_is_chosen_by_its_whole_name() {
        let mut services = Services::default().with(EventsServer::new(NoEvents));
        let mut code = |path: &str| {
            let frame = Body::new("\0".repeat(5));
            let request = http::Request::post(path)
                .header("content-type", "application/grpc")
                .body(frame)
                .unwrap();
            let mut response = services.call(request);
            match response
                .as_mut()
                .poll(&mut Context::from_waker(std::task::Waker::noop()))
            {
                Poll::Ready(Ok(response)) => {
                    Status::from_header_map(response.headers()).map(|status| status.code())
                }
                Poll::Pending => panic!("it waits"),
            }
        };
        assert_eq!(code("/causeway.event.v1.Events/Fire"), Some(Code::NotFound));
        for other in [
            "/causeway.event.v1.Events",
            "/causeway.event.v1.Event/Fire",
            "/",
            "/x/causeway.event.v1.Events/Fire",
        ] {
            assert_eq!(code(other), Some(Code::Unimplemented), "{other}");
        }
    }
}
