//! Controls which tokens leave this datacenter.

use causeway_proto::access::{NOT_FOUND, TokenKind};
use causeway_proto::body_token::BodyToken;
use causeway_proto::channel::{Channel, Request};
use causeway_proto::meta::{FILTERED, Meta, TOKEN};
use causeway_proto::rejection::Reason;
use http::HeaderValue;
use tonic::Status;

use super::{Acls, Credential};

impl Acls {
    /// For clients' calls: removes tokens that are valid only in this datacenter, so that the other
    /// one sees an anonymous call, as in Consul.
    pub fn for_clients(&self, channel: Channel) -> Channel {
        let acls = self.clone();
        Channel::from_fn(move |mut request: Request| {
            let channel = channel.clone();
            let acls = acls.clone();
            async move {
                let secret = request.headers().get(TOKEN).and_then(|v| v.to_str().ok());
                if let Some(secret) = secret.filter(|secret| acls.is_local(secret)) {
                    // It has expired.
                    if acls.local_identity(Credential::Secret(secret)).is_none() {
                        return Ok(Reason::Denied.status(NOT_FOUND).into_http());
                    }
                    request.headers_mut().remove(TOKEN);
                }
                channel.call(request).await
            }
        })
    }

    /// Refuses to send a token that is valid in this datacenter to another one in the body of a
    /// call, which gateways forward unread. The primary datacenter knows all tokens but local ones.
    pub(crate) async fn check_body(&self, to: &str, path: &str, body: &[u8]) -> Result<(), Status> {
        let Some(token) = BodyToken::read(path, body)? else {
            return Ok(());
        };
        let knows_it = self.is_primary(to) && !self.is_local(&token.secret);
        if knows_it || !self.may_be_valid(&token.secret).await {
            Ok(())
        } else {
            Err(token.refusal(to))
        }
    }

    /// For this server's replications: adds `acl.tokens.replication` to calls to the primary
    /// datacenter, and only to those.
    pub fn for_replication(&self, channel: Channel) -> Channel {
        let acls = self.clone();
        Channel::from_fn(move |mut request: Request| {
            let channel = channel.clone();
            let acls = acls.clone();
            async move {
                if !request.headers().contains_key(TOKEN)
                    && Meta::read(request.headers())
                        .datacenter
                        .is_some_and(|to| acls.is_primary(&to))
                    && let Some(secret) = acls.settings().tokens.get(TokenKind::Replication)
                    && let Ok(mut value) = HeaderValue::from_bytes(secret.as_bytes())
                {
                    value.set_sensitive(true);
                    request.headers_mut().insert(TOKEN, value);
                }
                channel.call(request).await
            }
        })
    }
}

/// Refuses filtered responses: a replica would take hidden items for deleted ones.
pub fn require_complete(channel: Channel) -> Channel {
    Channel::from_fn(move |request: Request| {
        let channel = channel.clone();
        async move {
            let response = channel.call(request).await?;
            if response.headers().contains_key(FILTERED) {
                let text = "the token for copying may not read all of what is copied, or there is \
                            none; nothing is copied: give the token a policy that may \
                            (acl.tokens.replication; for keys kv_replication.token)";
                return Ok(Reason::Denied.status(text).into_http());
            }
            Ok(response)
        }
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use causeway_proto::access::{DefaultPolicy, Tokens};
    use causeway_proto::acl::{Change, PrimaryRecord};
    use causeway_proto::command::{Command, command};
    use causeway_proto::member::Members;
    use parking_lot::Mutex;
    use tokio::sync::watch;

    use super::super::{DownPolicy, Settings};
    use super::*;
    use crate::gateways::Gateways;
    use crate::store::Store;

    #[tokio::test]
    async fn replication_token_goes_to_the_primary_datacenter_alone() {
        let tokens = Tokens::default();
        tokens.set(TokenKind::Replication, "for-copying");
        let settings = Settings {
            default: DefaultPolicy::Deny,
            down: DownPolicy::Extend,
            ttl: Duration::ZERO,
            key_list: false,
            initial_management: Default::default(),
            initial_tokens: Default::default(),
            standbys: Vec::new(),
            reset_file: None,
            tokens,
            proxy: Default::default(),
        };

        let nowhere = Gateways {
            members: watch::Sender::new(Members::default()).subscribe(),
            dial: Arc::new(|_| {
                Channel::from_fn(|_: Request| async {
                    Ok(Reason::Unreachable.status("").into_http())
                })
            }),
            local: None,
        };
        let store = Arc::new(Store::new());
        let acls = Acls::new(
            settings,
            "dc2".into(),
            Some("dc1".into()),
            Arc::clone(&store),
            nowhere,
        );
        let arrived = Arc::new(Mutex::new(Vec::new()));
        let record = arrived.clone();
        let channel = acls.for_replication(Channel::from_fn(move |request: Request| {
            let meta = Meta::read(request.headers());
            record
                .lock()
                .push((meta.datacenter.unwrap_or_default(), meta.token));
            async { Ok(Reason::Internal.status("").into_http()) }
        }));
        for (to, own) in [
            ("dc1", None),
            ("dc3", None),
            ("dc3", Some("of dc3")),
            ("", None),
        ] {
            let to = Some(to.to_owned()).filter(|to| !to.is_empty());
            let meta = Meta {
                datacenter: to,
                token: own.map(str::to_owned),
                ..Meta::default()
            };
            let mut request = Request::new(tonic::body::Body::empty());
            meta.write(request.headers_mut());
            channel.call(request).await.unwrap();
        }

        let expected = [
            ("dc1", Some("for-copying")),
            ("dc3", None),
            ("dc3", Some("of dc3")),
            ("", None),
        ];
        let expected = expected.map(|(to, token)| (to.to_owned(), token.map(str::to_owned)));
        assert_eq!(*arrived.lock(), expected);

        // The configured primary counts after a move by release 0.2.0, and not after a promotion.
        for (index, governs_all) in [(1, false), (2, true)] {
            let change = Change {
                primary_record: Some(PrimaryRecord {
                    term: 1,
                    datacenter: "dc3".into(),
                    governs_all,
                    ..PrimaryRecord::default()
                }),
                ..Change::default()
            };
            let command = Command {
                call: None,
                command: Some(command::Command::Acl(change)),
            };
            assert_eq!(store.apply(index, &command).outcome.error, "");
            assert!(acls.is_primary("dc3"));
            assert_eq!(acls.is_primary("dc1"), !governs_all);
        }
    }
}
