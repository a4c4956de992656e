//! Tests that ACL replication reaches the primary's state from any state of the copy.

use causeway_proto::acl::{Link, Policy, Ref, Role};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::store::acl_reference;

/// The primary datacenter dc1, and dc2, which replicates from it when a test says so.
struct Pair {
    primary: Arc<Store>,
    copy: Arc<Store>,
    acls: Acls,
    gateways: Gateways,
    index: AtomicU64,
}

impl Pair {
    fn new() -> Self {
        let primary = Arc::new(Store::of("dc1"));
        let copy = Arc::new(Store::of("dc2"));
        let source = Arc::clone(&primary);
        let channel = Channel::from_fn(move |_: Request| {
            let mut items = credential(&source);
            for item in &mut items {
                if let Some(AclItem::Token(token)) = &mut item.item {
                    *token = copy_for_datacenter(std::mem::take(token), "dc2", false);
                }
            }
            let response = answer(frame::body(&ItemsReply {
                items,
                ..ItemsReply::default()
            }));
            async move { Ok(response) }
        });
        let gateways = gateways(channel);
        let acls = Acls::new(
            settings(),
            "dc2".into(),
            Some("dc1".into()),
            Arc::clone(&copy),
            gateways.clone(),
        );
        Self {
            primary,
            copy,
            acls,
            gateways,
            index: AtomicU64::new(5),
        }
    }

    /// Applies a change, and returns whether the store accepted it.
    fn write(&self, store: &Store, change: Change) -> bool {
        let command = Command {
            call: None,
            command: Some(command::Command::Acl(change)),
        };
        store
            .apply(self.index.fetch_add(1, Ordering::SeqCst), &command)
            .outcome
            .error
            .is_empty()
    }

    fn set(&self, store: &Store, items: &[Item]) {
        assert!(
            self.write(
                store,
                Change {
                    set: items.to_vec(),
                    ..Change::default()
                }
            ),
            "{items:?}"
        );
    }

    /// One round of replication, and what it reports. The log of dc2 takes the entries for which
    /// `accepts` is true.
    async fn replicate_if(&self, accepts: impl Fn(&Change) -> bool) -> String {
        let propose = |command: Command| {
            if let Some(command::Command::Acl(change)) = command.command
                && accepts(&change)
            {
                self.write(&self.copy, change);
            }
            std::future::ready(())
        };
        match self
            .acls
            .copy_once("dc1", &self.gateways, &Comparison::default(), &propose)
            .await
        {
            Ok(comparison) => comparison.lacks,
            Err(status) => status.message().to_owned(),
        }
    }

    async fn replicate(&self) -> String {
        self.replicate_if(|_| true).await
    }

    /// The next of a random series of edits at the primary, which refuses some. Names and secrets
    /// are few, so that they change hands.
    fn edit(&self, rng: &mut StdRng) {
        let [id, name, linked] = [(); 3].map(|()| rng.random_range(0..6_u32).to_string());
        let name = if rng.random_bool(0.5) {
            format!("name-{name}")
        } else {
            format!("NAME-{name}")
        };
        let policies = vec![Link {
            id: linked,
            ..Link::default()
        }];
        let change = match rng.random_range(0..8) {
            0..=2 => policy(&id, &name, &rng.random_range(0..100_u32).to_string()),
            3 | 4 => Item {
                item: Some(AclItem::Role(Role {
                    id,
                    name,
                    policies,
                    ..Role::default()
                })),
            },
            5 | 6 => item(Token {
                policies,
                ..token(&id, &name.to_lowercase())
            }),
            _ => {
                let kind = [Kind::Policy, Kind::Role, Kind::Token][rng.random_range(0..3_usize)];
                self.write(
                    &self.primary,
                    Change {
                        delete: vec![Ref {
                            kind: kind.into(),
                            id,
                        }],
                        ..Change::default()
                    },
                );
                return;
            }
        };
        self.write(
            &self.primary,
            Change {
                set: vec![change],
                ..Change::default()
            },
        );
    }

    /// Compares all items, and the indexes by which they are found.
    fn assert_equal(&self, context: &str) {
        assert_eq!(content(&self.copy), content(&self.primary), "{context}");
        let ours = self.copy.state();
        let theirs = self.primary.state();
        for name in (0..6).map(|n| format!("name-{n}")) {
            let found = |state: &State| {
                let id = |kind| {
                    state
                        .acl(kind, "", &name)
                        .0
                        .map(|item| acl_reference(&item).id)
                };
                (
                    id(Kind::Policy),
                    id(Kind::Role),
                    state
                        .acl_by_secret(&name)
                        .map(|token| token.accessor_id.clone()),
                )
            };
            assert_eq!(found(&ours), found(&theirs), "{context}: {name}");
        }
    }
}

fn credential(store: &Store) -> Vec<Item> {
    [Kind::Policy, Kind::Role, Kind::Token]
        .map(|kind| store.state().acls(kind).0)
        .concat()
}

/// The items without what differs between an original and its copy.
fn content(store: &Store) -> Vec<String> {
    let describe = |item: Item| match item.item.unwrap() {
        AclItem::Policy(policy) => format!(
            "policy {} {} {}",
            policy.id, policy.name, policy.description
        ),
        AclItem::Role(role) => format!("role {} {} {:?}", role.id, role.name, role.policies),
        AclItem::Token(token) => format!("token {} {:?}", token.accessor_id, token.policies),
        other => panic!("{other:?}"),
    };
    credential(store).into_iter().map(describe).collect()
}

fn policy(id: &str, name: &str, description: &str) -> Item {
    let policy = Policy {
        id: id.into(),
        name: name.into(),
        description: description.into(),
        ..Policy::default()
    };
    Item {
        item: Some(AclItem::Policy(policy)),
    }
}

fn token(accessor: &str, secret: &str) -> Token {
    Token {
        accessor_id: accessor.into(),
        secret_id: secret.into(),
        ..Token::default()
    }
}

fn item(token: Token) -> Item {
    Item {
        item: Some(AclItem::Token(token)),
    }
}

#[tokio::test]
async fn replication_converges_after_random_edits_during_a_cut() {
    for seed in 0..100 {
        let pair = Pair::new();
        let mut rng = StdRng::seed_from_u64(seed);
        for cut in 0..6 {
            for _ in 0..rng.random_range(1..60) {
                pair.edit(&mut rng);
            }

            // The first batch is lost, and then the leader fails after a few single writes.
            if rng.random_bool(0.3) {
                let entries = AtomicU32::new(0);
                let last = rng.random_range(1..5);
                pair.replicate_if(|_| (1..=last).contains(&entries.fetch_add(1, Ordering::SeqCst)))
                    .await;
                continue;
            }

            let context = format!("seed {seed}, cut {cut}");
            let entries = AtomicU32::new(0);
            let report = pair
                .replicate_if(|_| entries.fetch_add(1, Ordering::SeqCst) == 0)
                .await;
            assert_eq!(report, "", "{context}: one log entry is enough");
            pair.assert_equal(&context);
        }
    }
}

/// A policy that is missing for a moment would grant what its rules deny.
#[tokio::test]
async fn names_rotate_over_several_batches_and_no_policy_is_ever_missing() {
    const COUNT: usize = 300;
    let pair = Pair::new();
    let named = |prefix: &str, shift: usize| -> Vec<Item> {
        (0..COUNT)
            .map(|n| {
                policy(
                    &n.to_string(),
                    &format!("{prefix}{}", (n + shift) % COUNT),
                    "",
                )
            })
            .collect()
    };
    pair.set(&pair.primary, &named("p", 0));
    assert_eq!(pair.replicate().await, "");

    pair.set(&pair.primary, &named("old", 0));
    pair.set(&pair.primary, &named("p", 1));
    assert_eq!(
        pair.replicate_if(|change| change.delete.is_empty() && change.set.len() > 1)
            .await,
        ""
    );
    pair.assert_equal("rotated");
}

#[tokio::test]
async fn an_item_that_is_refused_is_named_and_holds_up_no_other() {
    let pair = Pair::new();
    pair.set(&pair.primary, &[item(token("revoked", "r"))]);
    assert_eq!(pair.replicate().await, "");

    let delete = vec![Ref {
        kind: Kind::Token.into(),
        id: "revoked".into(),
    }];
    let set = vec![
        policy("1", "stuck", ""),
        policy("2", "fine", ""),
        item(token("new", "n")),
    ];
    assert!(pair.write(
        &pair.primary,
        Change {
            delete,
            set,
            ..Change::default()
        }
    ));
    let report = pair
        .replicate_if(|change| change.set.iter().all(|item| acl_reference(item).id != "1"))
        .await;
    assert!(
        report.contains("did not write policy \"stuck\";"),
        "{report}"
    );
    assert_eq!(content(&pair.copy), content(&pair.primary)[1..]);

    assert_eq!(pair.replicate().await, "");
    pair.assert_equal("accepted later");
}

#[tokio::test]
async fn local_tokens_are_never_overwritten_and_conflicts_with_them_are_named() {
    let pair = Pair::new();
    pair.set(&pair.primary, &[item(token("a", "earlier"))]);
    assert_eq!(pair.replicate().await, "");

    let local = |accessor, secret| {
        item(Token {
            local: true,
            ..token(accessor, secret)
        })
    };
    pair.set(&pair.copy, &[local("x", "same"), local("b", "of dc2")]);
    pair.set(
        &pair.primary,
        &[
            item(token("a", "same")),
            item(token("b", "of dc1")),
            item(token("c", "other")),
        ],
    );
    let report = pair.replicate().await;
    assert!(
        report.contains("token a (local token x), token b (local token b);"),
        "{report}"
    );
    let accessor = |secret: &str| {
        pair.copy
            .state()
            .acl_by_secret(secret)
            .map(|token| token.accessor_id.clone())
    };
    let found =
        ["same", "of dc2", "other", "earlier"].map(|secret| accessor(secret).unwrap_or_default());
    assert_eq!(found, ["x", "b", "c", ""]);

    let delete = ["x", "b"]
        .map(|id| Ref {
            kind: Kind::Token.into(),
            id: id.into(),
        })
        .to_vec();
    assert!(pair.write(
        &pair.copy,
        Change {
            delete,
            ..Change::default()
        }
    ));
    assert_eq!(pair.replicate().await, "");
    pair.assert_equal("without the local tokens");
}
