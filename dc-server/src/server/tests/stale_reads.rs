//! Tests of reads while there is no quorum.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_only_stale_reads_are_answered() {
    let mut datacenter = Datacenter::new(3, |c| c.limits.hold = Duration::from_secs(4));
    for i in 0..3 {
        datacenter.start(i, 3).await;
    }

    let leader = datacenter.wait_leader().await;
    datacenter.put(leader, "a", "1").await.unwrap();
    let node = format!("s{leader}");
    until("the leader in the catalog", || {
        datacenter.running[&leader]
            .server
            .store()
            .state()
            .node(&node)
            .map(|_| ())
    })
    .await;
    let channel = client().channel(datacenter.running[&leader].addr, Role::Server);
    let mut sessions = SessionsClient::new(channel);
    let session = Session {
        node,
        ttl_ms: 600_000,
        behavior: "release".into(),
        ..Session::default()
    };
    let id = sessions
        .create(CreateRequest {
            session: Some(session),
        })
        .await
        .unwrap()
        .into_inner()
        .id;
    sessions
        .renew(RenewRequest { id: id.clone() })
        .await
        .unwrap();
    for i in 0..3 {
        if i != leader {
            datacenter.kill(i).await;
        }
    }

    assert_eq!(
        datacenter
            .get(leader, "a", Consistency::Stale)
            .await
            .unwrap()
            .as_deref(),
        Some("1")
    );
    let killed = Instant::now();
    loop {
        // The lease may last a moment longer. The time of the request counts, not that of the
        // response.
        let delay = killed.elapsed();
        match datacenter.get(leader, "a", Consistency::Default).await {
            Ok(_) => assert!(
                delay < LEASE_EXPIRY,
                "asked {delay:?} after its quorum was gone, a leader answers"
            ),
            Err(status) => {
                assert_eq!(Reason::from_status(&status), Reason::NoLeader, "{status:?}");
                break;
            }
        }
    }

    let refused = datacenter
        .get(leader, "a", Consistency::Consistent)
        .await
        .unwrap_err();
    assert_eq!(
        (Reason::from_status(&refused), refused.message()),
        (Reason::NoLeader, "No cluster leader")
    );
    // Another server may lead by now, and end the session.
    let refused = sessions.renew(RenewRequest { id }).await.unwrap_err();
    assert_eq!(
        Reason::from_status(&refused),
        Reason::NoLeader,
        "{refused:?}"
    );
}

/// The other servers may have elected another leader, and continue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_hears_only_a_leader_without_a_quorum_grows_old() {
    let mut datacenter = Datacenter::new(4, |_| {});
    for i in 0..4 {
        datacenter.start(i, 4).await;
    }

    let leader = datacenter.wait_leader().await;
    datacenter.put(leader, "a", "1").await.unwrap();
    let follower = datacenter.follower();
    // The write needed only three servers. A follower without data would ask the leader.
    let consensus = datacenter.running[&follower].server.consensus();
    until("the follower's data", || consensus.has_data().then_some(())).await;
    let client = datacenter.client(follower);
    let stale = Meta {
        consistency: Consistency::Stale,
        ..Meta::default()
    };
    let age = async || {
        let request = stale.request(GetRequest { key: "a".into() });
        let reply = client.clone().get(request).await.expect("a stale read");
        ResponseMeta::read(reply.metadata().as_ref()).last_contact
    };
    let end = Instant::now() + TEST_TIMEOUT;
    while age().await > Duration::from_millis(300) {
        assert!(
            Instant::now() < end,
            "a follower of a leader with a quorum stays old"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    for i in (0..4).filter(|i| ![leader, follower].contains(i)) {
        datacenter.kill(i).await;
    }

    let killed = Instant::now();
    // By then the lease has expired several times over.
    while killed.elapsed() < LEASE_EXPIRY {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let age = age().await;
    assert!(
        age >= Duration::from_secs(1),
        "2 s after the quorum was gone it says {age:?}"
    );
}

/// In-process calls respond like the channel, or not at all.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_vouches_only_for_what_is_proven() {
    // The leader must keep its quorum on a busy machine.
    let mut datacenter = Datacenter::new(3, |c| c.raft_multiplier = 4);
    for i in 0..3 {
        datacenter.start(i, 3).await;
    }
    let leader = datacenter.wait_leader().await;
    let follower = datacenter.follower();
    let meta = |consistency| Meta {
        consistency,
        ..Meta::default()
    };
    for round in 0..5 {
        let value = round.to_string();
        datacenter.put(follower, "a", &value).await.unwrap();
        // Many consistent reads share ReadIndex rounds, and each sees every write acknowledged
        // before it.
        let memory = datacenter.running[&leader].server.in_process();
        let consistent = meta(Consistency::Consistent);
        let reads = (0..64).map(|_| memory.kv_get(&consistent, "a"));
        for read in futures::future::join_all(reads).await {
            let (entry, answer) = read.expect("it leads, and can prove it");
            assert_eq!(entry.unwrap().value, value.as_bytes());
            assert!(answer.known_leader && answer.last_contact.is_zero());
        }
        let (entry, answer) = memory
            .kv_get(&meta(Consistency::Default), "a")
            .await
            .unwrap();
        assert_eq!(
            (entry.unwrap().value.as_slice(), answer.index > 1),
            (value.as_bytes(), true)
        );
    }
    let memory = datacenter.running[&leader].server.in_process();
    assert!(
        memory
            .kv_get(&meta(Consistency::Default), "none")
            .await
            .unwrap()
            .0
            .is_none()
    );
    for not_here in [
        Meta {
            min_index: 7,
            ..Meta::default()
        },
        Meta {
            datacenter: Some("dc9".into()),
            ..Meta::default()
        },
        Meta {
            datacenter: Some("dc9".into()),
            ..meta(Consistency::Stale)
        },
    ] {
        assert!(
            memory.kv_get(&not_here, "a").await.is_none(),
            "{not_here:?}"
        );
    }
    let request_for = |service: &str| ServiceHealthRequest {
        service: service.to_owned(),
        ..ServiceHealthRequest::default()
    };
    let web = request_for("web");
    let none = request_for("");
    let (found, answer) = memory
        .service_health(&meta(Consistency::Default), &web)
        .await
        .expect("it leads");
    assert!(found.instances.is_empty() && answer.known_leader && answer.index > 0);
    assert!(
        memory
            .service_health(&meta(Consistency::Default), &none)
            .await
            .is_none(),
        "refusals are the channel's"
    );
    assert!(
        memory
            .service_health(
                &Meta {
                    min_index: 7,
                    ..Meta::default()
                },
                &web
            )
            .await
            .is_none()
    );

    let other = datacenter.running[&follower].server.in_process();
    assert!(
        other
            .service_health(&meta(Consistency::Default), &web)
            .await
            .is_none()
    );
    assert!(
        other
            .service_health(&meta(Consistency::Stale), &web)
            .await
            .is_some()
    );
    assert!(
        other
            .kv_get(&meta(Consistency::Default), "a")
            .await
            .is_none()
    );
    assert!(
        other
            .kv_get(&meta(Consistency::Consistent), "a")
            .await
            .is_none()
    );
    assert!(other.kv_get(&meta(Consistency::Stale), "a").await.is_some());

    // Without a quorum the leader answers no in-process reads once its lease has expired.
    for i in (0..3).filter(|i| *i != leader) {
        datacenter.kill(i).await;
    }
    assert!(
        memory
            .kv_get(&meta(Consistency::Consistent), "a")
            .await
            .is_none()
    );
    let killed = Instant::now();
    loop {
        let delay = killed.elapsed();
        if memory
            .kv_get(&meta(Consistency::Default), "a")
            .await
            .is_none()
        {
            break;
        }
        assert!(
            delay < LEASE_EXPIRY,
            "asked {delay:?} after its quorum was gone, a leader's memory answers"
        );
    }
    assert!(
        memory
            .kv_get(&meta(Consistency::Stale), "a")
            .await
            .is_some()
    );
}
