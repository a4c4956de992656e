//! A stale read is never older than the agent's view.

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
