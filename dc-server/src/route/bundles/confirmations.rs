//! Merges the heartbeats of views that this server passes on from other datacenters.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use causeway_proto::view::{Batch, Heartbeat, Part};
use causeway_rpc::bundle::runs;
use causeway_rpc::view::{Event, Splitter};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::time::{Sleep, sleep};
use tonic::Status;
use tonic::body::Body;

/// Time for which heartbeats are collected. Those of one bundle on a link arrive together.
const COLLECT_TIME: Duration = Duration::from_millis(50);
/// A heartbeat of older data is passed on by itself, so that it makes no other view stale.
const MAX_MERGED_LAG: Duration = Duration::from_secs(1);
/// Longer events are no heartbeats, and are not decoded.
const MAX_HEARTBEAT_BYTES: usize = 32;

/// The views whose heartbeats have arrived and are not passed on yet.
#[derive(Default)]
pub(super) struct Confirmations {
    views: BTreeSet<u64>,
    lag: Duration,
    due: Option<Pin<Box<Sleep>>>,
}

impl Confirmations {
    /// Returns whether the part is a heartbeat that a later batch will stand for.
    pub(super) fn absorb(&mut self, part: &Part) -> bool {
        let lag = (part.events.len() <= MAX_HEARTBEAT_BYTES)
            .then(|| Event::from_bytes(&part.events).ok()?.lag())
            .flatten();
        let Some(lag) = lag else { return false };
        if lag > MAX_MERGED_LAG {
            // An earlier heartbeat must not follow this one.
            self.views.remove(&part.view);
            return false;
        }
        self.views.insert(part.view);
        self.lag = self.lag.max(lag);
        self.due
            .get_or_insert_with(|| Box::pin(sleep(COLLECT_TIME)));
        true
    }

    /// Adds the collected heartbeats to a batch once they are due.
    pub(super) fn poll_into(&mut self, cx: &mut Context<'_>, batch: &mut Batch) {
        if self
            .due
            .as_mut()
            .is_none_or(|due| due.as_mut().poll(cx).is_pending())
        {
            return;
        }
        let Self { views, lag, .. } = std::mem::take(self);
        if !views.is_empty() {
            let last_contact_ms = u64::try_from(lag.as_millis()).unwrap_or(u64::MAX);
            batch.heartbeat = Some(Heartbeat { last_contact_ms });
            batch.confirmed = runs::encode(&views);
        }
    }
}

/// The same stream with one event in each frame. A connection divides and joins them as it likes.
pub(super) fn whole_events(body: Body) -> Body {
    let next = |(mut body, mut splitter): (Body, Splitter)| async move {
        let frame = loop {
            if let Some(event) = splitter.take()? {
                break Frame::data(event);
            }
            match body.frame().await.transpose()?.map(Frame::into_data) {
                Some(Ok(data)) => splitter.push(&data),
                Some(Err(trailers)) => break trailers,
                None => return Ok::<_, Status>(None),
            }
        };
        Ok(Some((frame, (body, splitter))))
    };
    let frames = futures::stream::try_unfold((body, Splitter::default()), next);
    Body::new(StreamBody::new(frames))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use bytes::Bytes;
    use causeway_proto::channel::{Channel, Request, Response};
    use causeway_proto::meta::DATACENTER;
    use causeway_proto::rejection::Reason;
    use causeway_rpc::bundle::{SUBSCRIBE, Scope, bundled};
    use futures::FutureExt;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::ReceiverStream;

    use super::*;
    use crate::route::bundles::Bundles;

    #[tokio::test(start_paused = true)]
    async fn remote_views_share_one_heartbeat_but_keep_their_own_age_and_end() {
        let (bundles, sent) = (Arc::new(Bundles::new()), Arc::new(AtomicUsize::new(0)));
        let (opened, mut gateway) = mpsc::channel(1);
        let counter = Arc::clone(&sent);
        let server = Channel::from_fn(move |mut request: Request| {
            let place = bundles.admit_relayed(request.headers_mut()).unwrap();
            let (events, stream) = mpsc::channel::<Result<Frame<Bytes>, Status>>(4);
            opened.try_send(events).unwrap();
            let view = Response::new(Body::new(StreamBody::new(ReceiverStream::new(stream))));
            let counter = Arc::clone(&counter);
            let count = move |frame: Frame<Bytes>| {
                counter.fetch_add(frame.data_ref().map_or(0, Bytes::len), Relaxed);
                frame
            };
            let response = bundles.join(place.unwrap(), view);
            std::future::ready(Ok(response.map(|body| Body::new(body.map_frame(count)))))
        });

        let (agent, mut views) = (bundled(server, Scope::Local), Vec::new());
        for _ in 0..200 {
            let request = http::Request::post(SUBSCRIBE).header(DATACENTER, "dc2");
            let mut view = agent
                .call(request.body(Body::empty()).unwrap())
                .await
                .unwrap();
            let events = gateway.recv().await.unwrap();
            events
                .try_send(Ok(Frame::data(Event::start().to_bytes())))
                .unwrap();
            view.frame().await.unwrap().unwrap();
            views.push((events, view));
        }

        // One view is silent, and one is old.
        let lag =
            |number| (number != 7).then(|| Duration::from_secs(if number == 9 { 60 } else { 0 }));
        sent.store(0, Relaxed);
        for (number, (events, _)) in views.iter().enumerate() {
            if let Some(mut beat) = lag(number).map(|lag| Event::heartbeat(lag).to_bytes()) {
                events.try_send(Ok(Frame::data(beat.split_to(3)))).unwrap();
                events.try_send(Ok(Frame::data(beat))).unwrap();
            }
        }
        sleep(2 * COLLECT_TIME).await;
        for (number, (_, view)) in views.iter_mut().enumerate() {
            let frame = tokio::task::coop::unconstrained(view.frame()).now_or_never();
            let event = frame.map(|frame| frame.unwrap().unwrap().into_data().unwrap());
            assert_eq!(
                event,
                lag(number).map(|lag| Event::heartbeat(lag).to_bytes())
            );
        }
        assert!(sent.load(Relaxed) < 64, "{sent:?}");

        let (events, view) = &mut views[0];
        events
            .try_send(Err(Reason::Unreachable.status("cut")))
            .unwrap();
        let end = view
            .frame()
            .await
            .unwrap()
            .unwrap()
            .into_trailers()
            .unwrap();
        assert_eq!(
            Reason::from_status(&Status::from_header_map(&end).unwrap()),
            Reason::Unreachable
        );
    }
}
