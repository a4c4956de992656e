use std::pin::pin;

use bytes::Bytes;
use futures::FutureExt;
use http_body_util::{BodyExt, StreamBody};

use super::*;
use crate::calls::testing::{link, pipe, table};
use crate::transport::connection::Tcp;
use crate::transport::quic::endpoint::KEEP_ALIVE_INTERVAL;

/// Adds a connection for flows, and returns its other end.
async fn add(peer: &mut Peer, kind: TransportKind) -> Tcp {
    let (transport, far) = pipe(kind).await;
    let datacenter = "dc2".to_owned();
    let stream_permits = Arc::new(Semaphore::new(1));
    let (serving, busy, is_closing, traffic) = Default::default();
    peer.connections.push(Arc::new(Connection {
        number: 0,
        is_detour: false,
        transport,
        datacenter,
        stream_permits,
        serving,
        busy,
        is_closing,
        traffic,
    }));
    far
}

fn routes(up: &[Arc<Link>]) -> Arc<Routes> {
    Arc::new(table(up, &BTreeMap::new()))
}

#[tokio::test]
async fn flows_leave_a_silent_link_once_another_one_answers() {
    let ((one, _far), (two, _further)) = (
        link(1, TransportKind::Quic).await,
        link(2, TransportKind::Tcp).await,
    );
    one.set_state(State::Up);
    let table = ArcSwap::new(routes(std::slice::from_ref(&one)));
    let mut left = pin!(replaceable(&one, &table));
    assert!(left.as_mut().now_or_never().is_none(), "it answers");
    one.set_state(State::Suspected);
    assert!(
        left.as_mut().now_or_never().is_none(),
        "there is no other link"
    );
    two.set_state(State::Up);
    table.swap(routes(&[Arc::clone(&one), two])).retire();
    timeout(Duration::from_secs(60), left)
        .await
        .expect("they stay");
    one.set_state(State::Lost);
    let alone = ArcSwap::new(routes(&[]));
    timeout(Duration::from_secs(60), replaceable(&one, &alone))
        .await
        .expect("they stay on a lost link");
}

#[tokio::test(start_paused = true)]
async fn a_connection_over_tcp_is_closed_if_its_gateway_does_not_respond() {
    let mut peer = Peer::default();
    let _frozen = add(&mut peer, TransportKind::Tcp).await;
    let connection = Arc::clone(&peer.connections[0]);
    let (path, began) = (FlowPath::Own(Arc::clone(&connection)), Instant::now());
    timeout(Duration::from_secs(60), path.unanswered())
        .await
        .expect("the flow waits on");
    assert!(began.elapsed() > SILENCE_TIMEOUT);
    assert!(!connection.takes_new_flows());
}

#[test]
fn only_a_settled_link_over_tcp_keeps_quic_out_of_the_race() {
    use TransportKind::{Quic, Tcp};

    for (link, age, expected) in [
        (Quic, 60, &[(Quic, 0), (Tcp, 700)][..]),
        (Tcp, 1, &[(Quic, 0), (Tcp, 0)]),
        (Tcp, 60, &[(Tcp, 0)]),
    ] {
        let race = transports_beside(link, Duration::from_secs(age), Duration::from_millis(700));
        let starts = Vec::from_iter(race.iter().map(|it| (it.kind, it.after.as_millis())));
        assert_eq!(starts, expected, "{link:?} after {age} s");
    }
}

#[tokio::test]
async fn udp_is_lost_where_links_over_tcp_still_answer() {
    let ((quic, _far), (tcp, _further)) = (
        link(1, TransportKind::Quic).await,
        link(2, TransportKind::Tcp).await,
    );
    let table = routes(&[Arc::clone(&quic), Arc::clone(&tcp)]);
    let is_lost = |states: [State; 2]| {
        [&quic, &tcp]
            .into_iter()
            .zip(states)
            .for_each(|(link, state)| link.set_state(state));
        table.answer_without_udp("dc2")
    };
    quic.doubt(quic.conn.progress());
    assert!(
        !is_lost([State::Up, State::Up]),
        "one late answer proves nothing"
    );
    assert!(is_lost([State::Suspected, State::Up]));
    assert!(
        !is_lost([State::Suspected, State::Suspected]),
        "nothing gets through"
    );
}

#[tokio::test]
async fn udp_is_tried_again_however_many_connections_there_are_over_tcp() {
    let mut peer = Peer::default();
    let mut ends = Vec::new();
    let mut now = Instant::now();
    for count in 1..=MAX_TCP_CONNECTIONS + 2 {
        ends.push(add(&mut peer, TransportKind::Tcp).await);
        assert_eq!(
            peer.desired_connections(now, TransportKind::Tcp, true),
            (count < MAX_TCP_CONNECTIONS).then_some(MAX_TCP_CONNECTIONS)
        );
        assert_eq!(
            peer.desired_connections(now, TransportKind::Tcp, false),
            None
        );
        let enough = peer
            .desired_connections(now, TransportKind::Quic, false)
            .expect("flows stay on TCP");
        assert!(
            peer.best(enough).is_none(),
            "the dial is skipped beside {count} connections"
        );
        assert_eq!(
            peer.desired_connections(now + REDIAL_DELAY / 2, TransportKind::Quic, true),
            None,
            "TCP won just now"
        );
        now += REDIAL_DELAY;
    }
    ends.push(add(&mut peer, TransportKind::Quic).await);
    assert!(
        peer.best(1)
            .is_some_and(|best| best.transport.kind().is_quic())
    );
}

#[test]
fn a_connection_is_given_up_sooner_where_only_udp_is_lost() {
    let ms = Duration::from_millis;
    let rtt = Duration::from_millis(80);
    let is_dead = |silence, rtt, only_tcp| is_dead(silence, silence, rtt, only_tcp);
    assert!(
        !is_dead(ms(1200), rtt, Some(ms(0))),
        "a keepalive may be under way"
    );
    assert!(is_dead(ms(1250), rtt, Some(LIVENESS_INTERVAL)) && !is_dead(ms(1250), rtt, None));
    assert!(!is_dead(ms(2500), rtt, None) && is_dead(ms(2501), rtt, None));
}

#[test]
fn an_idle_connection_lives_while_either_end_sends_the_keepalives() {
    let (long, recent, rtt) = (SILENCE_TIMEOUT * 2, KEEP_ALIVE_INTERVAL, Duration::ZERO);
    assert!(!is_dead(long, recent, rtt, None));
    assert!(!is_dead(recent, long, rtt, None));
    assert!(
        is_dead(long, recent, rtt, Some(Duration::ZERO)),
        "UDP is lost in one direction"
    );
}

#[test]
fn a_link_that_is_still_up_in_a_blackout_closes_no_connection() {
    let began = Instant::now();
    let rtt = Duration::from_millis(80);
    // The check at which the connection is closed, with this progress of the links over TCP.
    let closed = |progress: fn(u32) -> u32| {
        let mut links = Silence::new(began);
        (0..).find(|poll| {
            let without_udp =
                links.measure(began + LIVENESS_INTERVAL * *poll, progress(*poll).into());
            let silence = LIVENESS_INTERVAL * *poll;
            is_dead(silence, silence, rtt, Some(without_udp))
        })
    };
    assert_eq!(closed(|poll| poll), Some(5), "only UDP is lost");
    assert_eq!(closed(|poll| poll.min(1)), Some(11));
    assert_eq!(
        closed(|poll| if poll < 5 { 9 } else { 4 }),
        Some(11),
        "a link was removed"
    );
}

/// A stream on which `after` arrived with the head, and its connection.
async fn stream(after: &[u8]) -> (Outgoing, Incoming, impl Sized + use<>) {
    let (near, far) = pipe(TransportKind::Tcp).await;
    let (send, recv) = near.open_bi().await.unwrap();
    let mut out = Outgoing::new(send, 0, Arc::default());
    let head = frame::request_head(tunnel::OPEN, &HeaderMap::new()).unwrap();
    out.write(&mut [Bytes::from([&head[..], after].concat())])
        .await
        .unwrap();
    let (back, arriving) = far.accept_bi().await.unwrap();
    let mut incoming = Incoming::new(RecvHalf::Tcp(arriving), Arc::default());
    assert!(matches!(incoming.next().await, Ok(Some(Item::Head { .. }))));
    (out, incoming, (near, far, recv, back))
}

async fn data(body: &mut Body) -> Bytes {
    timeout(Duration::from_secs(60), body.frame())
        .await
        .unwrap()
        .unwrap()
        .unwrap()
        .into_data()
        .unwrap()
}

#[tokio::test]
async fn a_frame_is_forwarded_whole_unless_its_rest_is_late() {
    let frames = ["select 1", "commit"]
        .map(|text| frame::data(text.into()).concat())
        .concat();
    let (first_part, rest) = frames.split_at(11);
    let (mut out, incoming, _connection) = stream(first_part).await;
    let mut body = pass::body(
        incoming,
        Box::pin(std::future::pending()),
        std::future::pending::<()>,
    );
    assert!(
        body.frame().now_or_never().is_none(),
        "a part was forwarded"
    );
    out.write(&mut [Bytes::copy_from_slice(&rest[..rest.len() - 3])])
        .await
        .unwrap();
    assert_eq!(
        data(&mut body).await,
        "select 1com",
        "it does not wait for the next frame"
    );

    let (_out, incoming, _connection) = stream(first_part).await;
    let mut body = pass::body(incoming, Box::pin(std::future::pending()), || {
        std::future::ready(())
    });
    assert_eq!(data(&mut body).await, "select");
}

#[tokio::test]
async fn available_chunks_are_written_as_one_frame_before_the_end() {
    let (out, mut incoming, _connection) = stream(&[]).await;
    let chunks =
        ["sel", "", "ect 1"].map(|text| Ok::<_, Status>(http_body::Frame::data(Bytes::from(text))));
    pass::write(
        Body::new(StreamBody::new(futures::stream::iter(chunks))),
        out,
    )
    .await;
    assert!(matches!(incoming.next().await, Ok(Some(Item::Data(data))) if data == "select 1"));
    assert!(matches!(incoming.next().await, Ok(None)));
}

#[test]
fn more_connections_get_no_more_refusals() {
    assert_eq!(
        [0, 1, MAX_CONNECTIONS].map(|connections| refusal_delay(connections).as_millis()),
        [1, 1, 16]
    );
}

/// TCP connections stay open when UDP works again, but new flows use the QUIC connection.
#[test]
fn connections_over_tcp_leave_large_windows_to_those_over_udp() {
    let mut are_quic = vec![false, false, false, false, false, true];
    assert_eq!(wide(&are_quic), [true, true, true, true, false, true]);
    are_quic.remove(0);
    assert_eq!(wide(&are_quic), [true; 5], "another one takes its place");
    assert_eq!(wide(&[true; 6]), [true, true, true, true, false, false]);
}
