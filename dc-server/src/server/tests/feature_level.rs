//! Tests when a leader raises the feature level, and what waits for that.

use super::*;

const IDENTITY: &str = "causeway/federation/identity";

impl Datacenter {
    /// Changes the level that gossip reports for a server.
    fn announce_level(&self, i: usize, level: u32) {
        let mut list = self.list.lock();
        let tags = &mut list.get_mut(&i).unwrap().tags;
        tags.insert(tag::FEATURE_LEVEL.to_owned(), level.to_string());
    }

    /// Starts a server that gossip reports with this level.
    async fn start_with_level(&mut self, i: usize, expect: usize, level: u32) {
        let any = "127.0.0.1:0".parse().unwrap();
        let member = self.start_at(any, i, expect).await;
        self.list.lock().insert(i, member);
        self.announce_level(i, level);
        self.publish();
    }

    fn level(&self, i: usize) -> u32 {
        self.running[&i].server.store().state().feature_level()
    }

    async fn await_baseline(&self, i: usize) {
        let is_raised = || (self.level(i) == feature::BASELINE).then_some(());
        until("the feature level", is_raised).await;
    }

    async fn apply(&self, i: usize, verb: Verb, key: &str) -> Result<(), tonic::Status> {
        let request = ApplyRequest {
            verb: verb.into(),
            key: key.into(),
            ..ApplyRequest::default()
        };
        self.client(i).apply(request).await.map(drop)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_live_server_without_the_level_prevents_the_raise_and_an_absent_one_does_not() {
    let mut datacenter = Datacenter::new(3, |_| {});
    for i in 0..3 {
        datacenter.start_with_level(i, 3, 3).await;
    }
    let leader = datacenter.wait_leader().await;
    datacenter.apply(leader, Verb::Cas, IDENTITY).await.unwrap();
    datacenter.put(leader, "app/name", "shop").await.unwrap();
    for prefix in ["", "causeway/"] {
        let deletion = datacenter.apply(leader, Verb::DeleteTree, prefix).await;
        let refused = deletion.unwrap_err();
        assert!(
            refused.message().contains("knows 3: upgrade it"),
            "{refused}"
        );
    }
    let deletion = datacenter.apply(leader, Verb::DeleteTree, "other/").await;
    deletion.unwrap();
    assert_eq!(datacenter.level(leader), feature::FIRST);

    let absent = datacenter.follower();
    datacenter.kill(absent).await;
    for i in (0..3).filter(|i| *i != absent) {
        datacenter.announce_level(i, feature::KNOWN);
    }
    datacenter.mark(absent, MemberStatus::Failed);
    let leader = datacenter.wait_leader().await;
    datacenter.await_baseline(leader).await;

    let get = |key| datacenter.get(leader, key, Consistency::Default);
    assert_eq!(get("app/name").await.unwrap().as_deref(), Some("shop"));
    datacenter
        .apply(leader, Verb::DeleteTree, "")
        .await
        .unwrap();
    assert_eq!(get("app/name").await.unwrap(), None);
    assert!(get(IDENTITY).await.unwrap().is_some());

    datacenter.start(absent, 3).await;
    datacenter.await_baseline(absent).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_datacenter_gets_the_level_and_keeps_servers_without_it_out() {
    let mut datacenter = Datacenter::new(3, |c| {
        c.snapshot_threshold = 20;
        c.snapshot_interval = Duration::ZERO;
        c.trailing_logs = 5;
    });
    datacenter.start(0, 1).await;
    datacenter.await_baseline(0).await;
    for i in 0..50 {
        datacenter.put(0, &format!("k{i}"), "v").await.unwrap();
    }
    let is_in = |datacenter: &Datacenter, name: &str| {
        let membership = datacenter.running[&0].server.consensus().membership();
        membership.nodes().any(|(_, peer)| peer.node == name)
    };

    // The outdated server is first in the list. The other one gets a snapshot with the level.
    datacenter.start_with_level(1, 0, 3).await;
    datacenter.start(2, 0).await;
    datacenter.await_baseline(2).await;
    assert!(is_in(&datacenter, "s2") && !is_in(&datacenter, "s1"));

    datacenter.announce_level(1, feature::KNOWN);
    datacenter.publish();
    datacenter.await_baseline(1).await;
}
