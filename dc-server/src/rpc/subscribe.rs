//! Service `Views`. The generated server would encode every change once for each subscriber, and
//! keep a buffer of 8 KiB for each.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use causeway_proto::channel::{Request, Response};
use causeway_proto::meta::Meta;
use causeway_proto::view::views_server::SERVICE_NAME;
use causeway_rpc::bundle::SUBSCRIBE;
use causeway_rpc::view::HAVE;
use futures::future::BoxFuture;
use http::HeaderValue;
use http::header::CONTENT_TYPE;
use http_body_util::BodyExt;
use tonic::Status;
use tonic::server::NamedService;

use super::view::Subject;
use super::{Handlers, Log, catch_up};
use crate::access::frame;
use crate::heartbeat::{MayBundle, Staleness};
use crate::store::State;

/// The most instances of a service that shares a stream with a gateway of release 0.4.0. For later
/// ones, the router keeps large snapshots out of bundles by their bytes.
const MAX_BUNDLED_INSTANCES: usize = 256;

pub(super) struct Views<L>(pub(super) Arc<Handlers<L>>);

impl<L> Clone for Views<L> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<L> NamedService for Views<L> {
    const NAME: &'static str = SERVICE_NAME;
}

impl<L: Log> tower::Service<Request> for Views<L> {
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        let handlers = Arc::clone(&self.0);
        Box::pin(async move {
            let response = subscribe(&handlers, request).await;
            Ok(response.unwrap_or_else(Status::into_http))
        })
    }
}

async fn subscribe<L: Log>(handlers: &Handlers<L>, request: Request) -> Result<Response, Status> {
    if request.uri().path() != SUBSCRIBE {
        return Err(Status::unimplemented(""));
    }
    // The router has limited the body.
    let (parts, body) = request.into_parts();
    let subject = Subject::parse(&frame::message(&body.collect().await?.to_bytes())?)?;
    let meta = Meta::read(&parts.headers);
    let is_bundled = parts.extensions.get::<MayBundle>().is_some()
        && (meta.from.is_none()
            || shares_a_link(
                &handlers.store.state(),
                &subject,
                parts.headers.contains_key(HAVE),
            ));

    // An agent must see its own writes, which may have gone through another server.
    if meta.min_index > 0 {
        catch_up::wait_for_index(&handlers.store, subject.topic(), meta.min_index).await;
    }
    // An agent that comes from another server must not go back to what a resting publisher has.
    handlers.publishers.flush(&subject);
    let subscriber = handlers
        .publishers
        .follow(subject, handlers.limits.max_topics)?;
    let log = Arc::clone(&handlers.log);
    let staleness = Staleness(Arc::new(move || log.contact().last_contact));

    let mut response = Response::new(subscriber.events(staleness.clone(), is_bundled));
    handlers.answer(0).write(response.headers_mut());
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(CONTENT_TYPE, grpc);
    if is_bundled {
        response.extensions_mut().insert(staleness);
    }
    Ok(response)
}

/// Whether another datacenter's view may be bundled.
fn shares_a_link(state: &State, subject: &Subject, catches_up: bool) -> bool {
    match subject {
        Subject::Names => true,
        Subject::Service(_) if catches_up => true,
        Subject::Service(name) => state
            .service(name)
            .is_none_or(|row| row.instances().len() <= MAX_BUNDLED_INSTANCES),
        // Each of its own heartbeats makes the router check that the node is still exported.
        Subject::Node(_) => false,
    }
}
