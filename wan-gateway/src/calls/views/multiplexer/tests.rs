use std::cell::Cell;

use causeway_proto::meta::{ResponseMeta, last_known};
use causeway_proto::view::view_event::Change;
use causeway_proto::view::{Heartbeat, NamesChange, ViewEvent};
use prost::Message;
use tokio::sync::{mpsc, oneshot};

use super::*;

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

thread_local! {
    /// A test and its tasks have one thread.
    static NOW: Cell<Instant> = Cell::new(Instant::now());
}

/// Advances the clock and runs no timer, as a pause of the process does.
fn pause(time: Duration) {
    NOW.set(NOW.get() + time);
}

async fn soon<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_TIMEOUT, work)
        .await
        .expect("it happens")
}

/// Subscriptions that arrive at the other datacenter.
struct Server(mpsc::Receiver<oneshot::Sender<Response>>);

/// The other datacenter's end of a stream.
struct Events(mpsc::Sender<Bytes>);

impl Server {
    /// Responds to the next subscription, which takes this long to arrive.
    async fn accept(&mut self, delay: Duration) -> Events {
        let respond = soon(self.0.recv()).await.unwrap();
        let (events, sent) = mpsc::channel(4);
        let frames = futures::stream::unfold(sent, |mut sent| async move {
            Some((Ok::<_, Status>(Frame::data(sent.recv().await?)), sent))
        });
        let response = http::Response::new(Body::new(StreamBody::new(frames)));
        assert!(respond.send(response).is_ok());
        pause(delay);
        Events(events)
    }
}

impl Events {
    /// Returns once the gateway has read the event.
    async fn send(&self, reset: bool, complete: bool, change: Change) {
        let event = ViewEvent {
            filtered: false,
            index: 1,
            reset,
            complete,
            change: Some(change),
        }
        .encode_to_vec();
        let length = u32::try_from(event.len()).unwrap().to_be_bytes();
        self.0
            .try_send([&[0][..], &length, &event].concat().into())
            .unwrap();
        // Fails if the gateway has closed the stream.
        drop(soon(self.0.reserve_many(self.0.max_capacity())).await);
    }

    async fn snapshot(&self, reset: bool, complete: bool) {
        self.send(reset, complete, Change::Names(NamesChange::default()))
            .await;
    }

    async fn heartbeat(&self, last_contact_ms: u64) {
        self.send(
            false,
            false,
            Change::Heartbeat(Heartbeat {
                last_contact_ms,
                ..Default::default()
            }),
        )
        .await;
    }
}

fn gateway() -> (ViewMultiplexer, Server) {
    let (request_body, requested_at) = mpsc::channel(4);
    let away = Channel::from_fn(move |_: Request| {
        let (respond, response) = oneshot::channel();
        assert!(request_body.try_send(respond).is_ok());
        async move { Ok(response.await.unwrap()) }
    });
    let bounds = Bounds {
        topics: 1,
        subscribers: 4,
        bytes: 1 << 20,
    };
    let views = ViewMultiplexer::with_clock(
        away,
        None,
        bounds,
        Tasks::new(),
        CancellationToken::new(),
        || NOW.get(),
    );
    (views, Server(requested_at))
}

async fn subscribe(views: &ViewMultiplexer) -> Response {
    let mut request = http::Request::new(Body::new(Full::new(Bytes::from_static(b"\0\0\0\0\0"))));
    Meta {
        datacenter: Some("dc2".into()),
        ..Meta::default()
    }
    .write(request.headers_mut());
    let answer = soon(views.call(request)).await;
    assert!(Status::from_header_map(answer.headers()).is_none());
    answer
}

#[tokio::test]
async fn a_view_that_took_long_to_begin_is_current() {
    let (views, mut server) = gateway();
    let (answer, _events) = tokio::join!(subscribe(&views), server.accept(Duration::from_secs(3)));
    assert_eq!(last_known(answer.headers()), None);
}

/// A new subscriber gets no heartbeat before the next one.
#[tokio::test]
async fn a_new_subscriber_learns_how_stale_the_server_is() {
    let (views, mut server) = gateway();
    let (_first, events) = tokio::join!(subscribe(&views), server.accept(Duration::ZERO));
    events.snapshot(true, true).await;
    for last_contact_ms in [60_000, 10] {
        events.heartbeat(last_contact_ms).await;
        let head_changes = ResponseMeta::read(subscribe(&views).await.headers()).last_contact;
        assert_eq!(head_changes, Duration::from_millis(last_contact_ms));
    }
}

/// The snapshot behind the response may be as old as the request.
#[tokio::test]
async fn a_response_that_waited_through_a_pause_is_requested_again() {
    let (views, mut server) = gateway();
    let both = async {
        let late = server.accept(TEST_TIMEOUT).await;
        late.snapshot(true, true).await;
        (late, server.accept(Duration::ZERO).await)
    };
    let (answer, (late, timely)) = tokio::join!(subscribe(&views), both);
    assert!(late.0.is_closed() && !timely.0.is_closed());
    assert_eq!(last_known(answer.headers()), None);
}

#[tokio::test]
async fn events_that_waited_through_a_pause_confirm_nothing() {
    let (views, mut server) = gateway();
    let age = async || last_known(subscribe(&views).await.headers());
    let (_first, events) = tokio::join!(subscribe(&views), server.accept(Duration::ZERO));
    events.snapshot(true, true).await;
    assert_eq!(age().await, None);
    pause(TEST_TIMEOUT);
    events.heartbeat(0).await;
    assert_eq!(age().await, Some(TEST_TIMEOUT));
    let events = server.accept(Duration::ZERO).await;
    events.snapshot(true, false).await;
    assert_eq!(
        age().await,
        Some(TEST_TIMEOUT),
        "subscribers still get the old snapshot"
    );
    events.snapshot(false, true).await;
    assert_eq!(age().await, None);
}
