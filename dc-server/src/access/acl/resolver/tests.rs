//! Tests the replication of tokens, with a mock as the primary datacenter.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use causeway_proto::access::{DefaultPolicy, Tokens};
use causeway_proto::acl::{Item, ItemsReply, ListRequest};
use causeway_proto::channel::{Channel, Request};
use causeway_proto::command::{Command, command};
use causeway_proto::query::{ApplyRequest, PreparedQuery, Verb};
use http_body_util::BodyExt;

use super::super::copies::copy_for_datacenter;
use super::filter::answer;
use super::replication::Comparison;
use super::*;
use crate::access::frame;

mod convergence;

const SECRET: &str = "9f2b7c1e-0000-4000-8000-000000000001";

fn settings() -> Settings {
    Settings {
        default: DefaultPolicy::Deny,
        down: DownPolicy::Extend,
        ttl: Duration::ZERO,
        key_list: false,
        initial_management: Default::default(),
        initial_tokens: Default::default(),
        standbys: Vec::new(),
        reset_file: None,
        tokens: Tokens::default(),
        proxy: Default::default(),
    }
}

/// Gateways to a primary datacenter.
fn gateways(primary: Channel) -> Gateways {
    Gateways {
        members: tokio::sync::watch::Sender::new(Arc::default()).subscribe(),
        dial: Arc::new(|_| {
            Channel::from_fn(|_: Request| async { Ok(Reason::Unreachable.status("").into_http()) })
        }),
        local: Some(primary),
    }
}

/// Release 0.1.0 has stored its copies with their secrets.
#[tokio::test]
async fn stored_copies_lose_their_secrets() {
    let primary = Channel::from_fn(|request: Request| async {
        let body = request.into_body().collect().await.unwrap().to_bytes();
        let list: ListRequest = frame::message(&body).unwrap();
        assert!(list.derived, "the secrets were requested");
        let token = Token {
            accessor_id: "a".into(),
            secret_id: SECRET.into(),
            ..Token::default()
        };
        let token = copy_for_datacenter(token, "dc2", false);
        let items = vec![Item {
            item: Some(AclItem::Token(token)),
        }];
        Ok(answer(frame::body(&ItemsReply {
            items,
            ..ItemsReply::default()
        })))
    });
    let gateways = gateways(primary);
    let (store, acls, propose) = copying(&gateways);
    let secret = || {
        store
            .state()
            .acl_by_secret(SECRET)
            .unwrap()
            .secret_id
            .clone()
    };

    let before = Token {
        accessor_id: "a".into(),
        secret_id: SECRET.into(),
        origin: "dc1".into(),
        ..Token::default()
    };
    let set = vec![Item {
        item: Some(AclItem::Token(before)),
    }];
    let change = Change {
        set,
        copied: true,
        ..Change::default()
    };
    propose(Command {
        call: None,
        command: Some(command::Command::Acl(change)),
    })
    .await;
    assert_eq!(secret(), SECRET);

    acls.copy_once("dc1", &gateways, &Comparison::default(), &propose)
        .await
        .unwrap();
    assert_eq!(secret(), "");
}

/// A datacenter that replicates from dc1, and a function that writes to its log.
fn copying(gateways: &Gateways) -> (Arc<Store>, Acls, impl Fn(Command) -> std::future::Ready<()>) {
    let store = Arc::new(Store::of("dc2"));
    let acls = Acls::new(
        settings(),
        "dc2".into(),
        Some("dc1".into()),
        Arc::clone(&store),
        gateways.clone(),
    );
    let log = Arc::clone(&store);
    let index = AtomicU64::new(5);
    let propose = move |command: Command| {
        log.apply(index.fetch_add(1, Ordering::SeqCst), &command);
        std::future::ready(())
    };
    (store, acls, propose)
}

/// dc2, with a copy of a token of its primary dc1 and a local token. What is written in another
/// datacenter may have one in the body.
#[tokio::test]
async fn tokens_in_bodies_are_sent_to_the_primary_datacenter_alone() {
    const LOCAL: &str = "9f2b7c1e-0000-4000-8000-000000000002";
    for (primary, unknown_may_leave) in [(Reason::Denied, true), (Reason::Unreachable, false)] {
        let gateways = gateways(Channel::from_fn(move |_: Request| async move {
            Ok(primary.status("").into_http())
        }));
        let (_, acls, propose) = copying(&gateways);
        let derived = DerivedToken::new(SECRET, "dc2").as_bytes().to_vec();
        let copy = Token {
            accessor_id: "a".into(),
            derived,
            origin: "dc1".into(),
            ..Token::default()
        };
        let local = Token {
            accessor_id: "b".into(),
            secret_id: LOCAL.into(),
            local: true,
            ..Token::default()
        };
        for (token, copied) in [(copy, true), (local, false)] {
            let change = Change {
                set: vec![Item {
                    item: Some(AclItem::Token(token)),
                }],
                copied,
                ..Change::default()
            };
            propose(Command {
                call: None,
                command: Some(command::Command::Acl(change)),
            })
            .await;
        }

        for (token, to_primary, to_another) in [
            ("", true, true),
            ("anonymous", true, true),
            (SECRET, true, false),
            (LOCAL, false, false),
            ("of dc3", true, unknown_may_leave),
        ] {
            let query = PreparedQuery {
                token: token.to_owned(),
                ..PreparedQuery::default()
            };
            let query = frame::body(&ApplyRequest {
                verb: Verb::Create.into(),
                query: Some(query),
            });
            let item = Item {
                item: Some(AclItem::Token(Token {
                    secret_id: token.to_owned(),
                    ..Token::default()
                })),
            };
            let item = frame::body(&SetRequest {
                item: Some(item),
                ..SetRequest::default()
            });
            for (path, body) in [
                ("/causeway.query.v1.Queries/Apply", query),
                ("/causeway.acl.v1.Acl/Set", item),
            ] {
                for (to, may_leave) in [("dc1", to_primary), ("dc3", to_another)] {
                    let checked = acls.check_body(to, path, &body).await;
                    assert_eq!(
                        checked.is_ok(),
                        may_leave,
                        "{token:?} to {to} by {path}, {primary:?}"
                    );
                }
            }
        }
    }
}

/// A copy that is kept out must not be requested over and over, but must be once its obstacle is gone.
#[tokio::test]
async fn copies_that_lack_something_are_not_sent_again_while_nothing_changes() {
    let whole = Arc::new(AtomicU32::new(0));
    let count = Arc::clone(&whole);
    let gateways = gateways(Channel::from_fn(move |request: Request| {
        let count = Arc::clone(&count);
        async move {
            let body = request.into_body().collect().await.unwrap().to_bytes();
            let list: ListRequest = frame::message(&body).unwrap();
            let mut reply = ItemsReply {
                same: list.unless_same,
                ..ItemsReply::default()
            };
            if !list.unless_same {
                count.fetch_add(1, Ordering::SeqCst);
                let token = Token {
                    accessor_id: "a".into(),
                    secret_id: SECRET.into(),
                    ..Token::default()
                };
                let token = copy_for_datacenter(token, "dc2", false);
                reply.items.push(Item {
                    item: Some(AclItem::Token(token)),
                });
            }
            Ok(answer(frame::body(&reply)))
        }
    }));
    let (store, acls, propose) = copying(&gateways);
    let write = |change| {
        propose(Command {
            call: None,
            command: Some(command::Command::Acl(change)),
        })
    };
    let local_token = |accessor: &str, secret: &str| Change {
        set: vec![Item {
            item: Some(AclItem::Token(Token {
                accessor_id: accessor.into(),
                secret_id: secret.into(),
                local: true,
                ..Token::default()
            })),
        }],
        ..Change::default()
    };
    write(local_token("a", "9f2b7c1e-0000-4000-8000-00000000000e")).await;

    let mut last = Comparison::default();
    for _ in 0..3 {
        last = acls
            .copy_once("dc1", &gateways, &last, &propose)
            .await
            .unwrap();
        assert!(last.lacks.contains("a local token"), "{}", last.lacks);
    }
    assert_eq!(whole.load(Ordering::SeqCst), 1);

    let obstacle = causeway_proto::acl::Ref {
        kind: causeway_proto::acl::Kind::Token.into(),
        id: "a".into(),
    };
    write(Change {
        delete: vec![obstacle],
        ..Change::default()
    })
    .await;
    last = acls
        .copy_once("dc1", &gateways, &last, &propose)
        .await
        .unwrap();
    assert_eq!((whole.load(Ordering::SeqCst), last.lacks.as_str()), (2, ""));
    assert!(store.state().acl_by_secret(SECRET).is_some());

    // A login here is no reason either.
    write(local_token("login", "9f2b7c1e-0000-4000-8000-00000000000f")).await;
    assert!(store.state().acl_token("login").is_some());
    acls.copy_once("dc1", &gateways, &last, &propose)
        .await
        .unwrap();
    assert_eq!(whole.load(Ordering::SeqCst), 2);
}

/// dc3, where dc2 executes prepared queries copied from dc1. dc3 has copies of dc1's tokens without
/// secrets.
#[tokio::test]
async fn what_was_lent_of_a_token_is_taken_from_its_borrower() {
    let gateways = Gateways {
        members: tokio::sync::watch::Sender::new(Arc::default()).subscribe(),
        dial: Arc::new(|_| {
            Channel::from_fn(|_: Request| async { Ok(Reason::Unreachable.status("").into_http()) })
        }),
        local: None,
    };
    let store = Arc::new(Store::of("dc3"));
    let acls = Acls::new(
        settings(),
        "dc3".into(),
        Some("dc1".into()),
        Arc::clone(&store),
        gateways,
    );
    let derived = DerivedToken::new(SECRET, "dc3");
    let copy = Token {
        accessor_id: "a".into(),
        derived: derived.as_bytes().to_vec(),
        origin: "dc1".into(),
        ..Token::default()
    };
    let set = vec![Item {
        item: Some(AclItem::Token(copy)),
    }];
    let change = Change {
        set,
        copied: true,
        ..Change::default()
    };
    store.apply(
        5,
        &Command {
            call: None,
            command: Some(command::Command::Acl(change)),
        },
    );

    // As it arrives through a gateway, which derives a key from it.
    let credential = DerivedToken::new(&derived.for_prepared_queries_of("dc2").to_text(), "dc3");
    assert_eq!(acls.lent("dc2", &credential).unwrap().accessor, "a");
    assert!(
        acls.lent("dc4", &credential).is_none(),
        "dc4 shows what was lent to dc2"
    );
    assert!(acls.lent("dc2", &derived).is_none());
    assert!(
        acls.resolve(Credential::Derived(credential)).await.is_err(),
        "it is no token"
    );
}

/// The leader creates it at the first start. Nobody is told to bootstrap access control meanwhile.
#[tokio::test(start_paused = true)]
async fn calls_wait_for_the_first_token_of_the_configuration() {
    let gateways = gateways(Channel::from_fn(|_: Request| async {
        Ok(Reason::Unreachable.status("").into_http())
    }));
    let store = Arc::new(Store::of("dc1"));
    let settings = settings();
    settings.initial_management.set(Some(SECRET.to_owned()));
    let acls = Acls::new(settings, "dc1".into(), None, Arc::clone(&store), gateways);
    let early = acls.resolve(Credential::Secret(SECRET)).await.unwrap_err();
    assert_eq!(Reason::from_status(&early), Reason::NoLeader, "{early}");
    let index = AtomicU64::new(5);
    let leading = acls.maintain(Default::default(), |command| {
        store.apply(index.fetch_add(1, Ordering::SeqCst), &command);
        std::future::ready(())
    });
    let identity = tokio::select! {
        biased;
        identity = acls.resolve(Credential::Secret(SECRET)) => identity,
        () = leading => return,
    };
    assert!(identity.is_ok(), "{identity:?}");
    let unknown = acls
        .resolve(Credential::Secret("another"))
        .await
        .unwrap_err();
    assert_eq!(
        (Reason::from_status(&unknown), unknown.message()),
        (Reason::Denied, NOT_FOUND)
    );
}

/// The settings of servers differ while they are changed. A leader without this one never creates
/// the token.
#[tokio::test(start_paused = true)]
async fn no_call_waits_for_a_first_token_that_the_leader_does_not_set() {
    let store = Arc::new(Store::of("dc1"));
    let server = |first: Option<&str>| {
        let gateways = gateways(Channel::from_fn(|_: Request| async {
            Ok(Reason::Unreachable.status("").into_http())
        }));
        let settings = settings();
        settings.initial_management.set(first.map(str::to_owned));
        Acls::new(settings, "dc1".into(), None, Arc::clone(&store), gateways)
    };
    let leader = server(None);
    let follower = server(Some(SECRET));
    let index = AtomicU64::new(5);
    let leading = leader.maintain(Default::default(), |command| {
        store.apply(index.fetch_add(1, Ordering::SeqCst), &command);
        std::future::ready(())
    });
    let unknown = tokio::select! {
        biased;
        unknown = follower.resolve(Credential::Secret("unknown")) => unknown.unwrap_err(),
        () = leading => return,
    };
    assert_eq!(
        unknown.message(),
        acl_not_bootstrapped().message(),
        "it waited until its timeout"
    );
}

/// A refused replication is shown as a failed job, and differs from one that is cut off.
#[tokio::test]
async fn a_replication_that_is_refused_is_a_failed_job() {
    use causeway_proto::jobs;
    for (reason, refused) in [(Reason::Denied, true), (Reason::Unreachable, false)] {
        let gateways = gateways(Channel::from_fn(move |_: Request| async move {
            Ok(reason.status("ACL not found").into_http())
        }));
        let store = Arc::new(Store::of("dc2"));
        let acls = Acls::new(
            settings(),
            "dc2".into(),
            Some("dc1".into()),
            store,
            gateways.clone(),
        );
        let job = jobs::job(reason.as_str(), "tested", 0);
        let continuity =
            crate::continuity::Continuity::new(Arc::clone(&acls.0.store), Default::default());
        let notified = async {
            while acls.replication().error.is_empty() {
                tokio::task::yield_now().await;
            }
        };
        let copying = async {
            tokio::select! {
                () = acls.copy(&continuity, &gateways, &job, |_| std::future::ready(())) => {}
                () = notified => {}
            }
        };
        tokio::time::timeout(Duration::from_secs(60), copying)
            .await
            .unwrap();

        let says = acls.replication();
        assert_eq!(says.refused, refused, "{says:?}");
        let credential = jobs::list(std::time::Instant::now())
            .into_iter()
            .find(|job| job.name == reason.as_str())
            .unwrap();
        assert!(
            credential.failures > 0 && credential.runs == 0,
            "{credential:?}"
        );
        assert_eq!(credential.last_error.unwrap().1, says.error);
    }
}

/// A secondary that has no copy of a token which the primary confirmed `age` ago. The primary now
/// responds as `primary` does.
async fn with_unreplicated_token(age: Duration, primary: Channel) -> Acls {
    let gateways = gateways(primary);
    let (store, _, propose) = copying(&gateways);
    let change = Change {
        set: vec![super::super::write::global_management()],
        copied: true,
        ..Change::default()
    };
    propose(Command {
        call: None,
        command: Some(command::Command::Acl(change)),
    })
    .await;
    let index = store.state().acl_index(Kind::Unspecified);
    let settings = Settings {
        ttl: Duration::from_secs(3600),
        down: DownPolicy::Deny,
        ..settings()
    };
    let acls = Acls::new(
        settings,
        "dc2".into(),
        Some("dc1".into()),
        store,
        gateways.clone(),
    );

    let at = Instant::now().checked_sub(age).unwrap();
    let earlier = PrimaryAnswer {
        identity: Some(acls.anonymous()),
        at,
        asked_at: at,
        index,
    };
    let key = DerivedToken::new(SECRET, "dc2");
    acls.0.primary_answers.lock().put(key, earlier);
    acls
}

#[tokio::test]
async fn a_token_that_is_deleted_before_its_copy_arrives_soon_stops_working() {
    let acls = with_unreplicated_token(Duration::ZERO, Channel::closed(not_found())).await;
    let (credential, identity) = (Credential::Secret(SECRET), acls.anonymous());
    tokio::time::timeout(
        crate::TEST_TIMEOUT,
        acls.until_changed(credential, &identity),
    )
    .await
    .expect("a blocking query must notice the deletion");
    assert!(acls.resolve(credential).await.is_err());
}

#[tokio::test]
async fn an_unreplicated_token_keeps_its_ttl_while_the_primary_is_unreachable() {
    let cut = Reason::Unreachable.status("cut");
    let acls = with_unreplicated_token(TOKEN_RECHECK_INTERVAL, Channel::closed(cut)).await;
    assert!(acls.resolve(Credential::Secret(SECRET)).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_token_that_expires_while_the_primary_is_asked_is_refused() {
    let silent = Channel::from_fn(|_: Request| std::future::pending());
    let acls = with_unreplicated_token(TOKEN_RECHECK_INTERVAL, silent).await;
    for (_, answer) in acls.0.primary_answers.lock().iter_mut() {
        let identity = Arc::get_mut(answer.identity.as_mut().unwrap()).unwrap();
        identity.deadline = Some(tokio::time::Instant::now() + LOOKUP_TIMEOUT / 2);
    }
    assert!(acls.resolve(Credential::Secret(SECRET)).await.is_err());
}
