//! Merges the heartbeats of views that this server passes on from other datacenters.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use bytes::Bytes;
use causeway_proto::view::{Batch, Heartbeat, HeartbeatKind, Part};
use causeway_rpc::bundle::runs;
use causeway_rpc::dial::{PING_INTERVAL, PING_TIMEOUT};
use causeway_rpc::view::standing::STALE_AFTER;
use causeway_rpc::view::{Event, Splitter};
use causeway_util::clock::millis;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::time::{Instant, Sleep, sleep_until};
use tonic::Status;
use tonic::body::Body;

use super::HEARTBEAT_INTERVAL;

/// Time for which heartbeats are collected. Those of one bundle on a link arrive together.
const COLLECT_TIME: Duration = Duration::from_millis(50);

/// Longer events are no heartbeats, and are not decoded.
const MAX_HEARTBEAT_BYTES: usize = 32;

fn as_heartbeat(event: &[u8]) -> Option<(HeartbeatKind, Duration)> {
    let event = Some(event).filter(|event| event.len() <= MAX_HEARTBEAT_BYTES)?;
    Event::from_bytes(event).ok()?.beat()
}

/// The views that the bundle's next heartbeat confirms.
#[derive(Default)]
pub(super) struct Confirmations {
    /// Their heartbeats have arrived since the last one.
    once: BTreeSet<u64>,
    /// Their last event was a standing heartbeat.
    standing: BTreeSet<u64>,
    lag: Duration,
    due: Option<Pin<Box<Sleep>>>,
}

impl Confirmations {
    /// Returns whether the part is a heartbeat that a later batch will stand for.
    pub(super) fn absorb(&mut self, part: &Part) -> bool {
        self.standing.remove(&part.view);
        let Some((kind, lag)) = as_heartbeat(&part.events) else {
            return false;
        };
        // An age is passed on by itself, so that it makes no other view stale. An earlier heartbeat
        // must not follow it.
        if kind == HeartbeatKind::Lapsed || lag > STALE_AFTER {
            self.once.remove(&part.view);
            return false;
        }
        self.once.insert(part.view);
        if kind == HeartbeatKind::Standing {
            self.standing.insert(part.view);
        }
        self.lag = self.lag.max(lag);
        self.send_within(COLLECT_TIME);
        true
    }

    fn send_within(&mut self, time: Duration) {
        let at = Instant::now() + time;
        if self.due.as_ref().is_none_or(|due| due.deadline() > at) {
            self.due = Some(Box::pin(sleep_until(at)));
        }
    }

    /// Adds a heartbeat to a batch once that is due. `behind` returns the views with unsent events.
    pub(super) fn poll_into(
        &mut self,
        cx: &mut Context<'_>,
        batch: &mut Batch,
        is_open: impl Fn(&u64) -> bool,
        behind: impl Fn() -> BTreeSet<u64>,
    ) {
        while self
            .due
            .take_if(|due| due.as_mut().poll(cx).is_ready())
            .is_some()
        {
            self.standing.retain(&is_open);
            let mut views = &self.standing - &behind();
            views.append(&mut self.once);
            let lag = std::mem::take(&mut self.lag);
            if !views.is_empty() {
                let last_contact_ms = millis(lag);
                batch.heartbeat = Some(Heartbeat {
                    last_contact_ms,
                    ..Heartbeat::default()
                });
                batch.confirmed = runs::encode(&views);
            }
            if !self.standing.is_empty() {
                self.send_within(HEARTBEAT_INTERVAL);
            }
        }
    }
}

/// The stream of one view from a gateway.
#[derive(Default)]
struct Relayed {
    body: Body,
    splitter: Splitter,
    stands: bool,
    /// The failure of the connection, which follows the lapse that it causes.
    failure: Option<Status>,
}

impl Relayed {
    async fn next(&mut self) -> Result<Option<Frame<Bytes>>, Status> {
        self.failure.take().map_or(Ok(()), Err)?;
        loop {
            if let Some(event) = self.splitter.take()? {
                self.stands = matches!(as_heartbeat(&event), Some((HeartbeatKind::Standing, _)));
                return Ok(Some(Frame::data(event)));
            }
            match self
                .body
                .frame()
                .await
                .map(|frame| frame.map(Frame::into_data))
            {
                Some(Ok(Ok(data))) => self.splitter.push(&data),
                Some(Ok(Err(trailers))) => return Ok(Some(trailers)),
                Some(Err(status)) if self.stands => {
                    self.failure = Some(status);
                    // The gateway may have been dead for as long as pings need to find that out.
                    let lapse =
                        Event::heartbeat_of(HeartbeatKind::Lapsed, PING_INTERVAL + PING_TIMEOUT);
                    return Ok(Some(Frame::data(lapse.to_bytes())));
                }
                Some(Err(status)) => return Err(status),
                None => return Ok(None),
            }
        }
    }
}

/// The same stream with one event in each frame. A connection divides and joins them as it likes.
pub(super) fn whole_events(body: Body) -> Body {
    let next = |mut view: Relayed| async move {
        Ok::<_, Status>(view.next().await?.map(|frame| (frame, view)))
    };
    let frames = futures::stream::try_unfold(
        Relayed {
            body,
            ..Relayed::default()
        },
        next,
    );
    Body::new(StreamBody::new(frames))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::Relaxed;

    use causeway_proto::channel::{Channel, Request, Response};
    use causeway_proto::meta::DATACENTER;
    use causeway_proto::rejection::Reason;
    use causeway_rpc::bundle::{SUBSCRIBE, Scope, bundled};
    use causeway_rpc::view::standing::MayStand;
    use futures::FutureExt;
    use tokio::sync::mpsc;
    use tokio::time::sleep;
    use tokio_stream::wrappers::ReceiverStream;

    use super::*;
    use crate::route::bundles::Bundles;

    /// A view's end at the gateway, and that at the agent.
    type View = (mpsc::Sender<Result<Frame<Bytes>, Status>>, Response);

    /// Opens 200 views through a server, and returns them with the count of the bytes that it sends.
    async fn open_views(may_stand: bool) -> (Vec<View>, Arc<AtomicUsize>) {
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
            let mut request = http::Request::post(SUBSCRIBE).header(DATACENTER, "dc2");
            if may_stand {
                request = request.extension(MayStand);
            }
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

        (views, sent)
    }

    /// The heartbeats that a view has received since the last call.
    fn beats((_, view): &mut View) -> Vec<(HeartbeatKind, Duration)> {
        let next = || {
            let frame = tokio::task::coop::unconstrained(view.frame()).now_or_never()??;
            as_heartbeat(frame.unwrap().data_ref()?)
        };
        std::iter::from_fn(next).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn quiet_views_are_not_woken_until_their_heartbeat_lapses() {
        use HeartbeatKind::{Lapsed, Once, Standing};
        let (mut views, sent) = open_views(true).await;
        let send = |view: &View, kind, seconds| {
            let beat = Event::heartbeat_of(kind, Duration::from_secs(seconds));
            view.0.try_send(Ok(Frame::data(beat.to_bytes()))).unwrap();
        };
        views.iter().for_each(|view| send(view, Standing, 0));
        sent.store(0, Relaxed);
        sleep(Duration::from_secs(60)).await;
        for view in &mut views {
            assert_eq!(beats(view), [(Standing, Duration::ZERO)]);
        }
        assert!(sent.load(Relaxed) < 1000, "{sent:?}");

        // The gateway withdraws one, falls silent about the next, and is lost for the third.
        send(&views[0], Lapsed, 2);
        send(&views[1], Once, 0);
        views[2]
            .0
            .try_send(Err(Status::unavailable("lost")))
            .unwrap();
        sleep(Duration::from_secs(3)).await;
        for (view, seconds) in views.iter_mut().zip([2, 2, 3]) {
            let found =
                Vec::from_iter(beats(view).iter().map(|(kind, age)| (*kind, age.as_secs())));
            assert_eq!(found, [(Lapsed, seconds)]);
        }
        assert!(views.iter_mut().all(|view| beats(view).is_empty()));

        send(&views[0], Standing, 0);
        sleep(Duration::from_secs(10)).await;
        assert_eq!(beats(&mut views[0]), [(Standing, Duration::ZERO)]);
    }

    #[tokio::test(start_paused = true)]
    async fn remote_views_share_one_heartbeat_but_keep_their_own_age_and_end() {
        let (mut views, sent) = open_views(false).await;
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
