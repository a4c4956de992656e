use super::*;
use crate::transport::Congestion;

async fn pair() -> (Tcp, Tcp) {
    let (here, there) = tokio::io::duplex(1 << 20);
    over(here, there).await
}

async fn over(here: DuplexStream, there: DuplexStream) -> (Tcp, Tcp) {
    let settings = Settings {
        domain: String::new(),
        transports: crate::transport::Transports::default(),
        congestion: Congestion::default(),
        stream_window: 2 << 20,
        receive_window: 16 << 20,
    };

    let tasks = Tasks::new();
    let stop = CancellationToken::new();
    let peer = |dialler| TcpPeer {
        remote: SocketAddr::from(([127, 0, 0, 1], 1)),
        kind: TransportKind::Tcp,
        via: None,
        dialler,
        handshake_time: None,
        chain: Vec::new(),
    };

    tokio::try_join!(
        Tcp::start(here, peer(true), &settings, &tasks, &stop),
        Tcp::start(there, peer(false), &settings, &tasks, &stop)
    )
    .unwrap()
}

async fn check_call(from: &Tcp, by: &Tcp) {
    let call = async {
        let (send, mut recv) = from.open_bi().await.unwrap();
        send.write(&mut [Bytes::from_static(b"a question")])
            .await
            .unwrap();
        send.finish();
        recv.read().await
    };

    let answer = async {
        // Cancelled calls may be queued before it.
        loop {
            let (send, mut recv) = by.accept_bi().await.unwrap();
            if let Ok(Some(question)) = recv.read().await {
                send.write(&mut [question]).await.unwrap();
                send.finish();
                return;
            }
        }
    };
    let ((call, ()), _) = tokio::time::timeout(Duration::from_secs(60), async {
        tokio::join!(call, answer)
    })
    .await
    .map(|both| (both, ()))
    .expect("no answer");
    assert!(
        matches!(&call, Ok(Some(bytes)) if bytes == &b"a question"[..]),
        "{call:?}"
    );
}

#[test]
fn a_silence_is_no_round_trip() {
    let mut rtt = 40_000;
    let mut was_leap = false;
    let mut after = |new| {
        (rtt, was_leap) = smoothed(rtt, new, false, was_leap);
        rtt
    };
    assert_eq!(
        [after(60_000), after(40_000)],
        [60_000, 50_000],
        "up at once, down by and by"
    );
    // A blackout, and a queue that stays.
    assert_eq!(
        [after(1_100_000), after(40_000), after(40_000)],
        [1_100_000, 40_000, 40_000]
    );
    assert_eq!(
        [after(1_100_000), after(900_000), after(800_000)],
        [1_100_000, 900_000, 850_000]
    );
}

#[tokio::test]
async fn calls_given_up_before_they_came_harm_no_others() {
    let (one, two) = pair().await;
    for round in 0..20 {
        let calls: Vec<_> = {
            let mut calls = Vec::new();
            for _ in 0..40 {
                calls.push(one.open_bi().await.unwrap());
            }
            calls
        };
        for (send, _) in &calls {
            send.reset();
        }
        drop(calls);
        check_call(&one, &two).await;
        assert!(
            two.end.borrow().is_none() && one.end.borrow().is_none(),
            "round {round}: {:?}",
            two.end.borrow()
        );
    }
    check_call(&two, &one).await;
}

/// A client that opens many connections and sends data that is not read takes up this much memory
/// with each.
#[tokio::test]
async fn little_is_taken_ahead_until_a_connection_is_widened() {
    let (one, two) = pair().await;
    let writer = async {
        let mut open = Vec::new();
        for _ in 0..4 {
            let (send, recv) = one.open_bi().await.unwrap();
            send.write(&mut [Bytes::from(vec![0; 1 << 20])])
                .await
                .unwrap();
            open.push((send, recv));
        }
        open
    };

    let reader = async {
        let mut open = Vec::new();
        for _ in 0..3 {
            open.push(two.accept_bi().await.unwrap());
        }
        // Everything that can make progress does: there is one thread, and no network.
        let meanwhile = async {
            for _ in 0..10_000 {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            _ = two.accept_bi() => panic!("more than 2 MiB are taken ahead"),
            () = meanwhile => {}
        }
        two.widen(16 << 20);
        open.push(two.accept_bi().await.unwrap());
        open
    };
    tokio::time::timeout(Duration::from_secs(60), async {
        tokio::join!(writer, reader)
    })
    .await
    .unwrap();
}

/// A network that holds back bytes from the second end to the first while the gate is closed.
struct Gate {
    open: watch::Sender<bool>,
    buffered: watch::Receiver<usize>,
}

impl Gate {
    async fn pair() -> (Self, Tcp, Tcp) {
        let (here, near) = tokio::io::duplex(1 << 20);
        let (far, there) = tokio::io::duplex(1 << 20);
        let (open, mut opened) = watch::channel(true);
        let (count, buffered) = watch::channel(0);
        let (mut near_in, mut near_out) = tokio::io::split(near);
        let (mut far_in, mut far_out) = tokio::io::split(far);
        tokio::spawn(async move { tokio::io::copy(&mut near_in, &mut far_out).await });
        tokio::spawn(async move {
            let mut bytes = Vec::new();
            loop {
                tokio::select! {
                    Ok(1..) = far_in.read_buf(&mut bytes) => {}
                    Ok(()) = opened.changed() => {}
                    else => return,
                }
                if *opened.borrow() {
                    if near_out.write_all(&bytes).await.is_err() {
                        return;
                    }
                    bytes.clear();
                }
                count.send_replace(bytes.len());
            }
        });

        let (one, two) = over(here, there).await;
        (Self { open, buffered }, one, two)
    }
}

/// Many calls time out while the other datacenter is slow, and its responses arrive afterwards.
#[tokio::test]
async fn responses_to_thousands_of_calls_given_up_harm_no_others() {
    const CALLS: usize = 250;
    let (mut gate, one, two) = Gate::pair().await;
    for round in 0..20 {
        let mut calls = Vec::new();
        let mut served = Vec::new();
        for _ in 0..CALLS {
            let (send, mut recv) = one.open_bi().await.unwrap();
            send.write(&mut [Bytes::from_static(b"a question")])
                .await
                .unwrap();
            let (answer, call) = two.accept_bi().await.unwrap();
            // The response has begun: its headers have arrived.
            if let RecvHalf::Requested(answer) = recv {
                recv = RecvHalf::Open(answer.await.unwrap().into_body());
            }
            calls.push((send, recv));
            served.push((answer, call));
        }
        gate.open.send_replace(false);
        for (answer, _) in &served {
            answer
                .write(&mut [Bytes::from(vec![7; 400])])
                .await
                .unwrap();
        }
        tokio::time::timeout(
            Duration::from_secs(60),
            gate.buffered.wait_for(|bytes| *bytes >= CALLS * 400),
        )
        .await
        .expect("responses under way")
        .unwrap();
        for (send, _) in &calls {
            send.reset();
        }
        drop(calls);
        gate.open.send_replace(true);
        drop(served);
        check_call(&one, &two).await;
        assert!(
            two.end.borrow().is_none() && one.end.borrow().is_none(),
            "round {round}: {:?}",
            one.end.borrow()
        );
    }
    check_call(&two, &one).await;
}
