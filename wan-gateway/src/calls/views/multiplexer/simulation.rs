//! Runs the multiplexer and the agent's state machine in virtual time, behind a line with a limited
//! rate and one queue. The line and the server are models.

use std::sync::atomic::AtomicBool;

use causeway_agent::views::view::{Machine, NamesContent, STREAM_TIMEOUT};
use causeway_proto::view::view_event::Change;
use causeway_proto::view::views_client::ViewsClient;
use causeway_proto::view::{NamesChange, SubscribeRequest, ViewEvent};
use causeway_rpc::view::{Content, Digests, Event, PREFIX_BYTES};
use futures::future::join_all;
use futures::{StreamExt, stream};
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{sleep, sleep_until, timeout};

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const PACKET_BYTES: usize = 1200;

fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// The other datacenter, and the line to it.
struct Line {
    contents: Vec<Content>,
    /// Whether the server is of a release that knows no digests.
    is_old: bool,
    bytes_per_second: f64,
    free_at: Mutex<Instant>,
    carried: AtomicUsize,
    is_cut: AtomicBool,
}

impl Line {
    async fn carry(&self, packet: Bytes) -> Result<Frame<Bytes>, Status> {
        if self.is_cut.load(Ordering::Relaxed) {
            return Err(Reason::Unreachable.status("the line is cut"));
        }
        self.carried.fetch_add(packet.len(), Ordering::Relaxed);
        let time = Duration::from_secs_f64(packet.len() as f64 / self.bytes_per_second);
        let arrives = now().max(*self.free_at.lock()) + time;
        *self.free_at.lock() = arrives;
        sleep_until(arrives.into()).await;
        Ok(Frame::data(packet))
    }

    async fn serve(self: Arc<Self>, request: Request) -> Response {
        let (mut head, body) = request.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        let key = SubscribeRequest::decode(&body[PREFIX_BYTES..]).unwrap().key;
        if let Err(status) = self.carry(Bytes::from_static(&[0; 100])).await {
            return status.into_http();
        }
        let have = head.extensions.remove::<Digests>().filter(|_| !self.is_old);
        let content = &self.contents[key.parse::<usize>().unwrap()];
        let snapshot = content
            .snapshot(&have.unwrap_or_default())
            .collect::<Vec<_>>()
            .concat();
        let packets: Vec<_> = snapshot
            .chunks(PACKET_BYTES)
            .map(Bytes::copy_from_slice)
            .collect();
        let heartbeats = stream::repeat(())
            .then(|()| sleep(SECOND))
            .map(|()| Event::heartbeat(Duration::ZERO).to_bytes());
        let frames = stream::iter(packets).chain(heartbeats).then(move |packet| {
            let line = Arc::clone(&self);
            async move { line.carry(packet).await }
        });
        http::Response::new(Body::new(StreamBody::new(frames)))
    }
}

/// Follows a view with the timeouts of an agent, and says whether it is current.
async fn follow_view(gateway: Channel, number: usize, is_current: &AtomicBool) {
    let meta = Meta {
        datacenter: Some("dc2".into()),
        ..Meta::default()
    };
    let (mut client, mut view) = (ViewsClient::new(gateway), Machine::<NamesContent>::new());
    loop {
        let request = meta.request(SubscribeRequest {
            kind: 2,
            key: number.to_string(),
        });
        if let Ok(Ok(response)) = timeout(2 * SECOND, client.subscribe(request)).await {
            let mut events = response.into_inner();
            view.opened(now(), Duration::ZERO, Duration::ZERO);
            while let Ok(Ok(Some(event))) = timeout(STREAM_TIMEOUT, events.message()).await {
                view.handle(now(), event).unwrap();
                is_current.store(view.state().age(now()).is_none(), Ordering::Relaxed);
            }
        }
        view.broken(Reason::Unreachable);
        is_current.store(false, Ordering::Relaxed);
        sleep(SECOND).await;
    }
}

fn names(count: usize) -> Content {
    let upsert = (0..count).map(|n| format!("{n:2000}")).collect();
    let change = Some(Change::Names(NamesChange {
        upsert,
        remove: vec![],
    }));
    let event = ViewEvent {
        change,
        ..ViewEvent::default()
    }
    .encode_to_vec();
    let mut content = Content::default();
    content.apply(Event::decode(&*event).unwrap()).unwrap();
    content
}

#[tokio::test(start_paused = true)]
async fn each_byte_crosses_a_thin_line_once_and_a_cut_costs_none_again() {
    for seed in 0..8 {
        let mut rng = StdRng::seed_from_u64(seed);
        let sizes = (0..rng.random_range(20..150)).map(|_| [1, 1, 5, 30][rng.random_range(0..4)]);
        let sizes: Vec<usize> = sizes.chain([300]).collect();
        let bytes = 2000 * sizes.iter().sum::<usize>();
        let line = Arc::new(Line {
            contents: sizes.iter().copied().map(names).collect(),
            is_old: seed % 4 == 0,
            bytes_per_second: [16e3, 32e3, 250e3][rng.random_range(0..3)],
            free_at: Mutex::new(now()),
            carried: AtomicUsize::new(0),
            is_cut: AtomicBool::new(false),
        });

        let server = Arc::clone(&line);
        let away = Channel::from_fn(move |request| {
            let response = Arc::clone(&server).serve(request);
            async move { Ok(response.await) }
        });
        let bounds = Bounds {
            topics: 1000,
            subscribers: 1000,
            bytes: 1 << 30,
        };
        let views = ViewMultiplexer::with_clock(
            away,
            None,
            bounds,
            Tasks::new(),
            CancellationToken::new(),
            now,
        );
        let gateway = Channel::from_fn(move |request| {
            let views = views.clone();
            async move { Ok(views.call(request).await) }
        });

        let flags: Vec<_> = sizes.iter().map(|_| AtomicBool::new(false)).collect();
        let agents = flags
            .iter()
            .enumerate()
            .map(|(number, flag)| follow_view(gateway.clone(), number, flag));
        let converge = async |allowed: usize| {
            line.carried.store(0, Ordering::Relaxed);
            let end = now() + SECOND.mul_f64(allowed as f64 / line.bytes_per_second) + 5 * SECOND;
            while !flags.iter().all(|flag| flag.load(Ordering::Relaxed)) {
                sleep(SECOND / 10).await;
                let carried = line.carried.load(Ordering::Relaxed);
                assert!(
                    carried <= allowed && now() < end,
                    "seed {seed}: {carried} bytes for {bytes}"
                );
            }
        };
        let script = async {
            converge(bytes * 11 / 10).await;
            line.is_cut.store(true, Ordering::Relaxed);
            sleep(8 * SECOND).await;
            assert!(flags.iter().all(|flag| !flag.load(Ordering::Relaxed)));
            line.is_cut.store(false, Ordering::Relaxed);
            converge(if line.is_old {
                bytes * 11 / 10
            } else {
                200 * flags.len()
            })
            .await;
        };
        tokio::select! {
            () = script => {}
            _ = join_all(agents) => {}
        }
    }
}
