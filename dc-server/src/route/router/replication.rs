//! Recognises the calls of replication and promotions, for which `exports` need name no method.
//!
//! | call | qualifies with |
//! |---|---|
//! | A replica's read of ACLs, config entries or prepared queries | the replication token |
//! | The question which primary a datacenter follows | the replication token |
//! | The comparison before a promotion | a token that could prove the promotion |
//! | The announcement of a promotion | the proof in it, which its handler verifies |
//!
//! Only servers make these calls, so no request to the HTTP API qualifies. A datacenter cannot know
//! which token another one has configured for replication. Any token that may read ACLs therefore
//! counts as that, except the anonymous one.

use causeway_proto::access::{ANONYMOUS, Access};
use causeway_proto::acl::{DescribeRequest, ListRequest, ReplicationRequest};
use causeway_proto::meta::direct_caller;
use causeway_proto::method::{ACL_REPLICATION, ANNOUNCE_PRIMARY, Method};
use causeway_proto::rejection::{is_not_exported, not_exported_because};
use tonic::Status;

use super::Router;
use super::call::Call;
use crate::access::acl::{Acls, Credential};
use crate::access::exports::{Rights, replication};
use crate::access::frame::message;
use crate::continuity::read_header;
use crate::store::history::Progress;

const DESCRIBE_PRIMARY: &str = "/causeway.acl.v1.Acl/DescribePrimary";
const LIST_ACLS: &str = "/causeway.acl.v1.Acl/List";
const LIST_CONFIG_ENTRIES: &str = "/causeway.config.v1.Config/List";
const LIST_QUERIES: &str = "/causeway.query.v1.Queries/List";

/// Whether some calls of this method qualify.
pub(super) fn may_be_replication(method: &Method) -> bool {
    matches!(
        method.path,
        ACL_REPLICATION
            | ANNOUNCE_PRIMARY
            | DESCRIBE_PRIMARY
            | LIST_ACLS
            | LIST_CONFIG_ENTRIES
            | LIST_QUERIES
    )
}

fn qualifies(acls: &Acls, call: &Call) -> bool {
    match call.method.path {
        ANNOUNCE_PRIMARY => true,
        ACL_REPLICATION => {
            message::<ReplicationRequest>(&call.body).is_ok_and(|request| request.standing)
                && has_token(acls, call, Access::Read)
        }
        DESCRIBE_PRIMARY => {
            message::<DescribeRequest>(&call.body).is_ok_and(|request| request.items)
                && has_token(acls, call, Access::Write)
        }
        LIST_ACLS => {
            message::<ListRequest>(&call.body).is_ok_and(|request| request.copies)
                && is_read_of_replica(acls, call)
        }
        LIST_CONFIG_ENTRIES | LIST_QUERIES => is_read_of_replica(acls, call),
        _ => false,
    }
}

/// Whether this server knows the call's token, and that has this access to ACLs.
fn has_token(acls: &Acls, call: &Call, access: Access) -> bool {
    let Some(identity) = acls.local_identity(Credential::of(&call.meta)) else {
        return false;
    };
    let permissions = identity.replicator.as_ref().unwrap_or(&identity.authorizer);
    identity.accessor != ANONYMOUS && permissions.acl(access)
}

fn is_read_of_replica(acls: &Acls, call: &Call) -> bool {
    let credential = Credential::of(&call.meta);
    if credential == Credential::Anonymous || read_header::<Progress>(&call.parts.headers).is_none()
    {
        return false;
    }
    // A primary that has lost its data has lost the token too, and must still learn of that from
    // the replica's position. The check of the token follows, and refuses the read.
    if acls.primary().is_none() && acls.local_identity(credential).is_none() {
        return true;
    }
    has_token(acls, call, Access::Read)
}

impl Router {
    /// Adds the methods of replication and promotions, if the call qualifies for them.
    pub(super) fn with_replication(&self, rights: Rights, call: &Call, from: &str) -> Rights {
        match &self.acls {
            Some(acls) if qualifies(acls, call) => {
                rights.for_replication(acls.is_standby(direct_caller(from)))
            }
            _ => rights,
        }
    }

    /// Adds the line that the exports lack to the refusal of a promotion.
    pub(super) fn with_advice(&self, method: &Method, from: &str, status: Status) -> Status {
        if !matches!(method.path, ACL_REPLICATION | ANNOUNCE_PRIMARY) || !is_not_exported(&status) {
            return status;
        }
        let (own, caller) = (&self.datacenter, direct_caller(from));
        let rights = self.exports.in_force().rights(from, own);
        if self.acls.is_some() && rights.implies_replication() {
            let reason = format!(
                "The call has no replication token that {own} knows. If the two share their ACLs, \
                 set acl.tokens.replication on the servers of {caller}"
            );
            return not_exported_because(&status, &reason);
        }
        let advice = replication::advice(&rights, own, caller, self.acls.is_some());
        not_exported_because(&status, &advice)
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "any instant does")]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use bytes::Bytes;
    use causeway_proto::access::{
        ANONYMOUS_SECRET, DefaultPolicy, DerivedToken, REPLICATION_RULES, Secret, Tokens,
    };
    use causeway_proto::acl::Change;
    use causeway_proto::acl::item::Item;
    use causeway_proto::channel::Channel;
    use causeway_proto::command::{Command, command};
    use causeway_proto::member::Members;
    use causeway_proto::meta::Meta;
    use causeway_proto::method::find;
    use tokio::sync::watch;
    use tokio::time::Instant;

    use super::*;
    use crate::access::acl::{DownPolicy, InitialToken, Settings, write};
    use crate::access::frame::body;
    use crate::continuity::write_header;
    use crate::gateways::Gateways;
    use crate::route::decide::Caller;
    use crate::store::Store;

    /// The access control of dc1, in which each token's secret is its name. Even the anonymous token
    /// may write ACLs.
    fn acls(primary: Option<&str>) -> Acls {
        let mut set = Vec::new();
        for (number, name, rules) in [
            (1, "dc2-replication", REPLICATION_RULES),
            (2, "reader", r#"service_prefix "" { policy = "read" }"#),
            (3, "operator", r#"acl = "write""#),
            (4, ANONYMOUS_SECRET, r#"acl = "write""#),
        ] {
            let token = InitialToken {
                name: name.to_owned(),
                secret: Secret(name.to_owned()),
                rules: rules.to_owned(),
                datacenters: Vec::new(),
            };
            let ids = [number, number + 10].map(causeway_util::uuid::v4_from_bits);
            let [one, other] = ids;
            set.extend(write::initial(&token, one, other, 1));
        }
        for item in &mut set {
            if let Some(Item::Token(token)) = &mut item.item
                && token.secret_id == ANONYMOUS_SECRET
            {
                ANONYMOUS.clone_into(&mut token.accessor_id);
            }
        }
        let store = Arc::new(Store::of("dc1"));
        let change = Change {
            set,
            ..Change::default()
        };
        let command = Command {
            call: None,
            command: Some(command::Command::Acl(change)),
        };
        assert_eq!(store.apply(1, &command).outcome.error, "");

        let settings = Settings {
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
        };
        let gateways = Gateways {
            members: watch::Sender::new(Members::default()).subscribe(),
            dial: Arc::new(|_| Channel::closed(Status::unavailable("no gateway"))),
            local: None,
        };
        let primary = primary.map(str::to_owned);
        Acls::new(settings, "dc1".into(), primary, store, gateways)
    }

    /// The tokens with which this call of dc2 qualifies. An empty name stands for no token.
    fn tokens(acls: &Acls, path: &str, body: Bytes, has_position: bool) -> Vec<&'static str> {
        let mut names = vec![
            "",
            ANONYMOUS_SECRET,
            "unknown",
            "reader",
            "dc2-replication",
            "operator",
        ];
        names.retain(|name| {
            let (mut parts, ()) = http::Request::new(()).into_parts();
            if has_position {
                write_header(&mut parts.headers, &Progress::default());
            }
            let call = Call {
                method: find(path).unwrap(),
                meta: Meta {
                    from: Some("dc2".into()),
                    token: (!name.is_empty()).then(|| DerivedToken::new(name, "dc1").to_text()),
                    ..Meta::default()
                },
                caller: Caller::Gateway,
                parts,
                body: body.clone(),
                digest: None,
                identity: None,
                start: Instant::now(),
                deadline: Instant::now(),
                hold_until: Instant::now(),
            };
            qualifies(acls, &call)
        });
        names
    }

    #[tokio::test]
    async fn only_the_calls_of_servers_with_their_tokens_qualify() {
        let (primary, secondary) = (acls(None), acls(Some("dc9")));
        let none = Vec::<&str>::new();
        let list = |copies| {
            body(&ListRequest {
                copies,
                ..ListRequest::default()
            })
        };
        for path in [LIST_ACLS, LIST_CONFIG_ENTRIES, LIST_QUERIES] {
            let known = ["dc2-replication", "operator"];
            assert_eq!(tokens(&secondary, path, list(true), true), known);
            // The check of the token then refuses the unknown one.
            let with_unknown = ["unknown", "dc2-replication", "operator"];
            assert_eq!(tokens(&primary, path, list(true), true), with_unknown);
            assert_eq!(tokens(&primary, path, list(true), false), none);
        }
        assert_eq!(tokens(&primary, LIST_ACLS, list(false), true), none);

        for (is_for_promotion, askers, comparers) in [
            (true, vec!["dc2-replication", "operator"], vec!["operator"]),
            (false, none.clone(), none.clone()),
        ] {
            let question = body(&ReplicationRequest {
                standing: is_for_promotion,
                baseline: false,
            });
            assert_eq!(tokens(&primary, ACL_REPLICATION, question, false), askers);
            let comparison = body(&DescribeRequest {
                items: is_for_promotion,
            });
            assert_eq!(
                tokens(&primary, DESCRIBE_PRIMARY, comparison, false),
                comparers
            );
        }
        let handover = "/causeway.acl.v1.Acl/MovePrimary";
        assert_eq!(tokens(&primary, handover, list(true), true), none);
    }
}
