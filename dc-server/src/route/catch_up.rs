//! Shortens a view for a link, as [`causeway_rpc::view`] describes. This happens after all filters,
//! so digests reveal nothing that the subscriber may not read.
#![allow(clippy::disallowed_methods, reason = "reads the clock for heartbeats")]

use bytes::Bytes;
use causeway_proto::channel::Response;
use causeway_proto::rejection::Reason;
use causeway_rpc::transfer::BULK_BYTES;
use causeway_rpc::view::{Content, Decoder, Digests, Event, MAY_BUNDLE_LATER, Update, compressed};
use futures::{Stream, StreamExt, stream};
use http::HeaderValue;
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use crate::heartbeat::{self, Staleness};

/// Smaller changes are not worth the time that compression takes.
const MIN_COMPRESSED_BYTES: usize = 2 << 10;
/// A larger change would hold up the other views of its bundle. It ends its view instead, which
/// then catches up on a stream of its own.
const MAX_BUNDLED_CHANGE_BYTES: usize = 4 * BULK_BYTES;

/// Replaces the snapshot of a response by the part that the subscriber lacks. `reserve` counts
/// those bytes until they are sent.
pub(super) async fn shorten(
    response: Response,
    have: &Digests,
    reserve: impl FnOnce(Bytes) -> Result<Bytes, Status>,
) -> Result<Response, Status> {
    if response.headers().contains_key(Status::GRPC_STATUS) {
        return Ok(response);
    }
    let (mut parts, mut events) = response.into_parts();
    let content = read_snapshot(&mut events).await?;
    let mut missing = Vec::new();
    for event in content.snapshot(have) {
        // A gateway that shares views and knows no digests refuses any compressed event.
        missing.extend_from_slice(&compressed(event));
        tokio::task::yield_now().await;
    }

    if missing.len() > BULK_BYTES
        && let Some(staleness) = parts.extensions.remove::<Staleness>()
    {
        parts.headers.insert(MAY_BUNDLE_LATER, HeaderValue::from(1));
        events = Body::new(StreamBody::new(with_heartbeats(events, staleness)));
    }
    let is_bundled = parts.extensions.get::<Staleness>().is_some();
    let changes = BodyStream::new(events).map(move |frame| {
        let frame = frame?.map_data(|event| match event.len() {
            ..MIN_COMPRESSED_BYTES => event,
            _ => compressed(event),
        });
        if is_bundled && frame.data_ref().map_or(0, Bytes::len) > MAX_BUNDLED_CHANGE_BYTES {
            return Err(Reason::Draining.status("the view has a large change; subscribe again"));
        }
        Ok(frame)
    });
    let snapshot = stream::iter([Ok(Frame::data(reserve(missing.into())?))]);
    let body = Body::new(StreamBody::new(snapshot.chain(changes)));
    Ok(Response::from_parts(parts, body))
}

/// Publishers and filters put one event into each frame, so nothing is read beyond the snapshot.
async fn read_snapshot(events: &mut Body) -> Result<Content, Status> {
    let mut decoder = Decoder::default();
    while let Some(Ok(event)) = events.frame().await.transpose()?.map(Frame::into_data) {
        decoder.push(&event);
        if let Some(Update::Snapshot(content, _)) = decoder.take()? {
            return Ok(content);
        }
        tokio::task::yield_now().await;
    }
    Err(Reason::Draining.status("the view ended during its snapshot; retry"))
}

/// Adds the heartbeats that a bundle would have sent.
fn with_heartbeats(
    events: Body,
    staleness: Staleness,
) -> impl Stream<Item = Result<Frame<Bytes>, Status>> {
    let now = Instant::now();
    let timer = heartbeat::timer(now, now, heartbeat::INTERVAL);
    stream::unfold((events, timer, staleness), |mut state| async {
        let (events, timer, Staleness(lag)) = &mut state;
        let frame = tokio::select! {
            biased;
            frame = events.frame() => frame?,
            _ = timer.tick() => Ok(Frame::data(Event::heartbeat(lag()).to_bytes())),
        };
        Some((frame, state))
    })
}
