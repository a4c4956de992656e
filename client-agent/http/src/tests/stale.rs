//! Reads that accept old data, and the agent's views.

use causeway_agent::resolver::runtime::fake::stage;
use causeway_agent::views::fake::instance;
use causeway_proto::meta::{Meta, ResponseMeta};

use super::*;

#[tokio::test]
async fn the_leader_is_asked_only_if_a_follower_lags_behind_the_view() {
    const LEADER_INDEX: u64 = 900;
    let stage = stage();
    let mut one = instance("n1", "10.0.0.1", "exts", "exts", 80);
    one.service.as_mut().unwrap().modify_index = 2;
    stage.fake.put("dc1", one);
    let deadline = stage.resolver.deadline(TEST_TIMEOUT);
    stage
        .views
        .live_service("dc1", "exts", deadline)
        .await
        .unwrap();

    for (follower_index, expected) in [(1, LEADER_INDEX), (800, 800)] {
        let servers = Servers::new();
        let (mut context, registry) = context(&servers);
        let channel = context.channel.clone();
        context.resolver = Some(stage.resolver.clone());
        context.channel = Channel::from_fn(move |request| {
            let is_stale = Meta::read(request.headers()).consistency == Consistency::Stale;
            let answer = ResponseMeta {
                index: if is_stale {
                    follower_index
                } else {
                    LEADER_INDEX
                },
                last_contact: Duration::from_millis(is_stale.into()),
                ..ResponseMeta::default()
            };
            let channel = channel.clone();
            async move {
                let mut response = channel.call(request).await?;
                answer.write(response.headers_mut());
                Ok(response)
            }
        });
        let agent = Agent {
            router: Api::new(context),
            servers,
            registry,
        };
        for kind in ["health", "catalog"] {
            let answer = agent
                .request("GET", &format!("/v1/{kind}/service/exts?stale"), "")
                .await;
            assert_eq!(
                answer.headers["x-consul-index"],
                expected.to_string(),
                "{kind}"
            );
        }
    }
}

#[tokio::test]
async fn a_cached_read_comes_from_the_view_also_during_an_outage() {
    let (stage, servers) = (stage(), Servers::new());
    let (mut context, registry) = context(&servers);
    context.resolver = Some(stage.resolver.clone());
    let agent = Agent {
        router: Api::new(context),
        servers,
        registry,
    };
    let get = async |query: &str| {
        let path = format!("/v1/health/service/web?dc=dc2&cached{query}");
        agent.request("GET", &path, "").await
    };
    assert_eq!(get("").await.header("x-cache"), "MISS");
    assert_eq!(get("&tag=zz").await.text(), "[]");

    stage
        .fake
        .refuse("dc2", Some(causeway_proto::rejection::Reason::Unreachable));
    stage
        .views
        .wait_for_service("dc2", "web", |live| !live.up)
        .await;
    let answer = get("").await;
    assert_eq!(
        (
            answer.header("x-cache"),
            answer.header("x-consul-knownleader")
        ),
        ("HIT", "false")
    );
    assert_eq!(answer.json()[0]["Service"]["Port"], 82);
    assert!(agent.servers.seen.lock().unwrap().is_empty());
}
