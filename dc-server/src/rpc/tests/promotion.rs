//! Announcements of a new primary: only its sender's role, or an operator's proof, moves it.

use causeway_proto::access::DefaultPolicy;
use causeway_proto::acl::{
    AnnounceRequest, Change, Item, Link, Policy, PrimaryRecord, Token, item,
};

use super::*;
use crate::access::acl::{DownPolicy, Settings};
use crate::access::neighbour::Neighbour;
use crate::gateways::Gateways;
use crate::primary::{Parts, record};

/// A server of dc3, whose primary is dc1. Its tokens `write` and `read` have that permission for
/// ACLs.
async fn server(has_acls: bool) -> super::super::Service<AtOnce> {
    let store = Arc::new(Store::of("dc3"));
    let log = AtOnce::over(&store);
    let items = ["write", "read"].into_iter().flat_map(|name| {
        let policy = Policy {
            id: name.into(),
            name: name.into(),
            rules: format!("acl = {name:?}"),
            ..Policy::default()
        };
        let token = Token {
            accessor_id: name.into(),
            secret_id: secret(name),
            policies: vec![Link {
                id: name.into(),
                name: name.into(),
            }],
            ..Token::default()
        };
        [item::Item::Policy(policy), item::Item::Token(token)].map(|item| Item { item: Some(item) })
    });
    let change = Change {
        set: items.collect(),
        ..Change::default()
    };
    let command = Some(command::command::Command::Acl(change));
    log.propose(command::Command {
        call: None,
        command,
    })
    .await
    .unwrap();

    let gateways = Gateways {
        members: tokio::sync::watch::Sender::new(Arc::default()).subscribe(),
        dial: Arc::new(|_| Channel::closed(Status::unavailable("there is no gateway"))),
        local: None,
    };
    let settings = Settings {
        default: DefaultPolicy::Deny,
        down: DownPolicy::Extend,
        ttl: Duration::ZERO,
        key_list: false,
        initial_management: Default::default(),
        initial_tokens: Default::default(),
        standbys: Vec::new(),
        reset_file: None,
        tokens: Default::default(),
        proxy: Default::default(),
    };
    let mut handlers = Handlers::new(
        Arc::clone(&store),
        log,
        "dc3".into(),
        CancellationToken::new(),
    );
    handlers.acls = has_acls.then(|| {
        Acls::new(
            settings,
            "dc3".into(),
            Some("dc1".into()),
            Arc::clone(&store),
            gateways.clone(),
        )
    });
    handlers.primary = Some(Arc::new(Primary::new(
        Parts {
            datacenter: "dc3".into(),
            configured: Some("dc1".into()),
            copies_queries: true,
            store,
            acls: handlers.acls.clone(),
            gateways: gateways.clone(),
            replication: gateways,
        },
        Default::default(),
    )));
    super::super::Service(Arc::new(handlers))
}

fn secret(token: &str) -> String {
    format!("the secret of {token}")
}

/// The record of the first move, with the proofs of a token.
fn promotion(to: &str, forced: bool, token: Option<&str>) -> PrimaryRecord {
    let configured = PrimaryRecord {
        datacenter: "dc1".into(),
        ..PrimaryRecord::default()
    };
    let mut next = record::next(to, forced, &[&configured]);
    if let Some(token) = token {
        record::sign(&mut next, token, &secret(token), &["dc3".into()]);
    }
    next
}

/// The primary of a new server after an announcement, or the reason of the refusal.
async fn announce(
    has_acls: bool,
    from: Option<&str>,
    record: PrimaryRecord,
) -> Result<String, Reason> {
    let server = server(has_acls).await;
    let mut request = Request::new(AnnounceRequest {
        primary_record: Some(record),
    });
    if let Some(from) = from {
        request.extensions_mut().insert(Neighbour {
            datacenter: from.into(),
        });
    }
    let outcome = Box::pin(server.receive_announcement(request)).await;
    let primary = server.primary().unwrap().record().datacenter;
    assert!(
        outcome.is_ok() || primary == "dc1",
        "a refusal moved the primary to {primary}"
    );
    outcome
        .map(|()| primary)
        .map_err(|status| Reason::from_status(&status))
}

#[tokio::test]
async fn an_announcement_needs_the_current_primary_or_the_proof_of_an_operator() {
    for (from, to, token, expected) in [
        (Some("dc2"), "dc2", Some("write"), Ok("dc2")),
        (Some("dc1"), "dc3", None, Ok("dc3")),
        (Some("dc2"), "dc2", None, Err(Reason::Denied)),
        (Some("dc2"), "dc3", None, Err(Reason::Denied)),
        (Some("dc2"), "dc2", Some("read"), Err(Reason::Denied)),
        (Some("dc2"), "dc2", Some("unknown"), Err(Reason::Denied)),
        // A third datacenter cannot pass a proof on, and neither can a client of this one.
        (Some("dc4"), "dc2", Some("write"), Err(Reason::Invalid)),
        (None, "dc3", Some("write"), Err(Reason::Denied)),
    ] {
        let found = announce(true, from, promotion(to, true, token)).await;
        assert_eq!(
            found,
            expected.map(str::to_owned),
            "{from:?} announces {to} with {token:?}"
        );
    }
}

#[tokio::test]
async fn without_access_control_only_the_current_primary_hands_its_role_over() {
    let handover = promotion("dc3", false, None);
    assert_eq!(
        announce(false, Some("dc2"), handover).await,
        Err(Reason::Denied)
    );
}
