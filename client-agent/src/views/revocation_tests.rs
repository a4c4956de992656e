//! Tests that copies of an unreachable datacenter follow the permissions of their token.

use std::path::Path;
use std::sync::Arc;

use causeway_proto::access::ResolvedToken;
use causeway_proto::acl::{Policy, ResolveReply};
use causeway_proto::rejection::Reason;
use tokio_util::sync::CancellationToken;

use super::fake::{Fake, instance};
use super::tests::soon;
use super::{Limits, Views};
use crate::acl::{Authorizers, Permissions, TokenState};
use crate::until;

/// A token that reads all nodes and these services in these datacenters.
fn reading(services: &[&str], datacenters: &[&str]) -> TokenState {
    let mut rules = String::from(r#"node_prefix "" { policy = "read" }"#);
    rules.extend(
        services
            .iter()
            .map(|name| format!(r#" service "{name}" {{ policy = "read" }}"#)),
    );
    let datacenters = datacenters.iter().map(|name| (*name).to_owned()).collect();
    let policies = vec![Policy {
        rules,
        datacenters,
        ..Policy::default()
    }];
    let token = Arc::new(ResolvedToken::new(ResolveReply {
        policies,
        ..ResolveReply::default()
    }));
    let permissions = Permissions {
        here: Arc::clone(&token),
        elsewhere: token,
    };
    TokenState::Valid(Arc::new(Authorizers::new(&permissions, "dc1").unwrap()))
}

struct Agent {
    views: Views,
    stop: CancellationToken,
}

impl Agent {
    async fn start(fake: &Fake, file: &Path, token: TokenState) -> Self {
        let stop = CancellationToken::new();
        let views = Views::start(
            fake.channel(),
            "dc1".into(),
            Limits::default(),
            stop.clone(),
        );
        views.set_token_state(token);
        views.save_in(file.to_owned()).await;
        Self { views, stop }
    }

    /// Whether it answers for `web` and for `db` of dc2.
    async fn answers(&self) -> [bool; 2] {
        let mut found = [false; 2];
        for (found, name) in found.iter_mut().zip(["web", "db"]) {
            let view = self.views.service(Some("dc2"), name, soon()).await;
            *found = view.is_ok_and(|view| !view.value.instances.is_empty());
        }
        found
    }

    async fn stop(self) {
        self.stop.cancel();
        self.views.stopped().await;
    }
}

/// An agent that has read both services with this token before dc2 was cut off.
async fn cut_off(file: &Path, token: TokenState) -> (Fake, Agent) {
    let fake = Fake::new();
    fake.put("dc2", instance("n1", "10.2.0.1", "w", "web", 80));
    fake.put("dc2", instance("n1", "10.2.0.1", "d", "db", 81));
    let agent = Agent::start(&fake, file, token).await;
    assert_eq!(agent.answers().await, [true; 2]);
    fake.refuse("dc2", Some(Reason::Unreachable));
    (fake, agent)
}

#[tokio::test]
async fn a_change_of_the_token_ends_the_copies_that_it_may_no_longer_read() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("views");
    for (changed, left) in [
        (reading(&["web"], &[]), [true, false]),
        (reading(&["web", "db"], &["dc1"]), [false; 2]),
        (TokenState::Unknown, [false; 2]),
    ] {
        let (fake, agent) = cut_off(&file, reading(&["web", "db"], &[])).await;
        agent.views.set_token_state(changed);
        let is_open = |name| agent.views.peek_service("dc2", name).is_some();
        until("the views end", || ["web", "db"].map(is_open) == left).await;
        assert_eq!(agent.answers().await, left);
        agent.stop().await;

        let without_servers = Agent::start(&fake, &file, TokenState::Unchecked).await;
        assert_eq!(
            without_servers.answers().await,
            left,
            "they are gone from the file"
        );
        without_servers.stop().await;
        std::fs::remove_file(&file).unwrap();
    }
}

#[tokio::test]
async fn saved_copies_are_checked_against_the_permissions_at_the_next_start() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("views");
    let both = || reading(&["web", "db"], &[]);
    for (before, after, left) in [
        (both(), reading(&["web", "db", "more"], &[]), [true; 2]),
        (both(), reading(&["web"], &["dc2"]), [true, false]),
        (both(), TokenState::Unknown, [false; 2]),
        (both(), TokenState::Unconfirmed, [false; 2]),
        // The other datacenter allows more than the rules here do.
        (reading(&[], &[]), reading(&[], &[]), [true; 2]),
        // Files of earlier releases name no permissions.
        (TokenState::Unchecked, reading(&["web"], &[]), [true, false]),
    ] {
        let (fake, agent) = cut_off(&file, before).await;
        agent.stop().await;

        let agent = Agent::start(&fake, &file, after.clone()).await;
        assert_eq!(agent.answers().await, left, "{after:?}");
        agent.stop().await;
        std::fs::remove_file(&file).unwrap();
    }
}
