//! Tests of the streams that carry views.

use super::*;

#[tokio::test]
async fn a_view_of_a_service() {
    let bench = bench();
    let mut stream = bench.view(TopicKind::ServiceHealth, "Web").await;
    let mut seen = BTreeMap::new();
    assert_eq!(
        follow(&mut stream, &mut seen).await,
        (true, 1),
        "an unknown name is an empty topic"
    );
    assert!(seen.is_empty());
    bench.register("a", "web", &[]).await;
    assert_eq!(follow(&mut stream, &mut seen).await, (false, 1));
    bench.register("b", "db", &[]).await;
    bench.register("a", "", &[("n", "passing")]).await;
    assert_eq!(
        follow(&mut stream, &mut seen).await,
        (false, 3),
        "only what bears on it"
    );
    assert_eq!(seen, BTreeMap::from([("a".to_owned(), 1)]));
    bench.deregister("a", "").await;
    assert!(!follow(&mut stream, &mut seen).await.0);
    assert!(seen.is_empty());
}

#[tokio::test]
async fn followers_of_a_topic_share_its_publisher_which_ends_with_the_last() {
    let bench = bench();
    let mut streams = Vec::new();
    for _ in 0..3 {
        streams.push(bench.view(TopicKind::ServiceHealth, "web").await);
    }
    assert_eq!(
        (bench.publishers.followed(), bench.log.store.watched()),
        (1, 1)
    );
    let mut seen = BTreeMap::new();
    for stream in &mut streams {
        follow(stream, &mut seen).await;
    }
    bench.register("a", "web", &[]).await;
    for stream in &mut streams {
        assert_eq!(follow(stream, &mut seen).await, (false, 1));
    }
    drop(streams);
    let deadline = async {
        while bench.publishers.followed() + bench.log.store.watched() > 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(crate::TEST_TIMEOUT, deadline)
        .await
        .expect("the publisher ends");
}

#[tokio::test]
async fn a_large_snapshot_comes_in_pieces() {
    let bench = bench();
    let commands: Vec<_> = (1..=2000_u64)
        .map(|n| {
            let request = RegisterRequest {
                node: Some(Node {
                    name: format!("n{n:04}"),
                    address: "x".repeat(700),
                    ..Node::default()
                }),
                service: Some(Instance {
                    name: "web".into(),
                    ..Instance::default()
                }),
                ..RegisterRequest::default()
            };
            (
                n,
                command::Command {
                    call: None,
                    command: Some(command::command::Command::Register(request)),
                },
            )
        })
        .collect();
    bench.log.store.apply_batch(&commands);

    let mut stream = bench.view(TopicKind::ServiceHealth, "web").await;
    let mut chunks = 0;
    let mut instances = 0;
    loop {
        let event = next(&mut stream).await.unwrap();
        assert_eq!(event.reset, chunks == 0);
        assert!(prost::Message::encoded_len(&event) < 520 << 10);
        chunks += 1;
        let Some(Change::ServiceHealth(change)) = event.change else {
            panic!("{event:?}")
        };
        instances += change.upsert.len();
        if event.complete {
            break;
        }
    }

    assert_eq!(instances, 2000);
    assert!(chunks >= 3, "{chunks}");
    // One of two thousand instances changes: the delta contains only that one.
    bench.log.index.store(2000, Ordering::SeqCst);
    bench.register("n0007", "", &[("n", "critical")]).await;
    let event = next(&mut stream).await.unwrap();
    let Some(Change::ServiceHealth(change)) = event.change else {
        panic!("{event:?}")
    };
    assert_eq!(
        (change.upsert.len(), change.remove.len(), event.index),
        (1, 0, 2001)
    );
}

#[tokio::test]
async fn who_is_too_slow_begins_anew() {
    let bench = bench();
    let mut stream = bench.view(TopicKind::ServiceHealth, "web").await;
    let mut seen = BTreeMap::new();
    follow(&mut stream, &mut seen).await;
    // Far more than the buffers and the backlog hold. The publisher processes each change before
    // the next one is written.
    let mut pacer = bench.view(TopicKind::ServiceHealth, "web").await;
    let mut other = BTreeMap::new();
    follow(&mut pacer, &mut other).await;
    for n in 0..500 {
        bench.register(&format!("n{n}"), "web", &[]).await;
        follow(&mut pacer, &mut other).await;
    }
    let mut reset = false;
    while seen.len() < 500 {
        reset |= follow(&mut stream, &mut seen).await.0;
    }
    assert!(reset);
    assert_eq!(seen, other);
}

#[tokio::test]
async fn views_of_names_and_nodes() {
    let bench = bench();
    bench.register("Alpha", "Web", &[]).await;
    let mut names = bench.view(TopicKind::ServiceNames, "").await;
    let mut node = bench.view(TopicKind::Node, "alpha").await;
    let mut none = bench.view(TopicKind::Node, "none").await;
    let Some(Change::Names(change)) = next(&mut names).await.unwrap().change else {
        panic!()
    };
    assert_eq!(change.upsert, ["Web"]);
    let event = next(&mut node).await.unwrap();
    assert!(event.reset && event.complete);
    let Some(Change::Node(change)) = event.change else {
        panic!()
    };
    assert_eq!(change.node.unwrap().name, "Alpha");
    let Some(Change::Node(change)) = next(&mut none).await.unwrap().change else {
        panic!()
    };
    assert_eq!(change.node, None);
    bench.deregister("alpha", "").await;
    let Some(Change::Names(change)) = next(&mut names).await.unwrap().change else {
        panic!()
    };
    assert_eq!(
        (change.upsert.len(), change.remove.as_slice()),
        (0, &["Web".to_owned()][..])
    );
    let Some(Change::Node(change)) = next(&mut node).await.unwrap().change else {
        panic!()
    };
    assert_eq!(change.node, None);
}

#[tokio::test]
async fn a_quiet_view_beats() {
    let bench = bench();
    let mut stream = bench.view(TopicKind::ServiceNames, "").await;
    next(&mut stream).await.unwrap();
    let event = next(&mut stream).await.unwrap();
    let Some(Change::Heartbeat(beat)) = event.change else {
        panic!("{event:?}")
    };
    assert_eq!((beat.last_contact_ms, event.index), (3, 1));
}

/// Otherwise the first heartbeat would come only after a second.
#[tokio::test(start_paused = true)]
async fn who_is_cut_off_says_so_with_the_snapshot() {
    let bench = bench();
    bench.log.contact_ms.store(60_000, Ordering::SeqCst);
    let mut stream = bench.view(TopicKind::ServiceNames, "").await;
    let began = tokio::time::Instant::now();
    assert!(next(&mut stream).await.unwrap().complete);
    let event = next(&mut stream).await.unwrap();
    let Some(Change::Heartbeat(beat)) = event.change else {
        panic!("{event:?}")
    };
    assert_eq!(
        (beat.last_contact_ms, began.elapsed()),
        (60_000, Duration::ZERO)
    );
}

#[tokio::test]
async fn a_stopping_server_sends_its_views_elsewhere() {
    let bench = bench();
    let mut stream = bench.view(TopicKind::ServiceNames, "").await;
    next(&mut stream).await.unwrap();
    bench.publishers.stop().await;
    let status = next(&mut stream).await.unwrap_err();
    assert_eq!(Reason::from_status(&status), Reason::Draining);
    let request = SubscribeRequest {
        kind: TopicKind::ServiceNames.into(),
        key: String::new(),
    };
    let status = ViewsClient::new(bench.channel.clone())
        .subscribe(request)
        .await
        .unwrap_err();
    assert_eq!(Reason::from_status(&status), Reason::Draining);
}

#[tokio::test]
async fn topics_are_bounded_and_kinds_checked() {
    let store = Arc::new(Store::new());
    let publishers = Arc::new(ViewPublishers::new(store, CancellationToken::new()));
    let subject = |name: &str| crate::rpc::view::Subject::Service(name.into());
    let first = publishers.follow(subject("a"), 1).unwrap();
    let again = publishers.follow(subject("a"), 1).unwrap();
    let status = publishers.follow(subject("b"), 1).err().unwrap();
    assert_eq!(Reason::from_status(&status), Reason::Overloaded);
    drop((first, again));
    publishers.follow(subject("b"), 1).unwrap();
    let bench = bench();
    for request in [
        SubscribeRequest {
            kind: 99,
            key: "x".into(),
        },
        SubscribeRequest {
            kind: 1,
            key: String::new(),
        },
    ] {
        let status = ViewsClient::new(bench.channel.clone())
            .subscribe(request)
            .await
            .unwrap_err();
        assert_eq!(Reason::from_status(&status), Reason::Invalid);
    }
}

#[tokio::test]
async fn many_names_come_in_pieces() {
    let bench = bench();
    let commands: Vec<_> = (1..=3000_u64)
        .map(|n| {
            let request = RegisterRequest {
                node: Some(Node {
                    name: format!("n{}", n % 100),
                    address: "::1".into(),
                    ..Node::default()
                }),
                service: Some(Instance {
                    name: format!("{n:0>400}"),
                    ..Instance::default()
                }),
                ..RegisterRequest::default()
            };
            (
                n,
                command::Command {
                    call: None,
                    command: Some(command::command::Command::Register(request)),
                },
            )
        })
        .collect();
    bench.log.store.apply_batch(&commands);

    let mut stream = bench.view(TopicKind::ServiceNames, "").await;
    let mut names = BTreeSet::new();
    let mut chunks = 0;
    loop {
        let event = next(&mut stream).await.unwrap();
        assert!(prost::Message::encoded_len(&event) < 520 << 10);
        chunks += 1;
        let Some(Change::Names(change)) = event.change else {
            panic!("{event:?}")
        };
        names.extend(change.upsert);
        if event.complete {
            break;
        }
    }
    assert_eq!((names.len(), chunks), (3000, 3));
}

#[tokio::test]
async fn a_shared_snapshot_is_not_sent_after_a_change() {
    let bench = bench();
    let mut streams = Vec::new();
    for (node, count) in ["a", "b", "c", "d"].into_iter().zip(1..) {
        bench.register(node, "web", &[]).await;
        let mut stream = bench.view(TopicKind::ServiceHealth, "web").await;
        let mut seen = BTreeMap::new();
        assert_eq!(follow(&mut stream, &mut seen).await, (true, count));
        assert!(seen.contains_key(node));
        streams.push(stream);
    }
}
