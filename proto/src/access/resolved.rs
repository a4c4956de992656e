//! A token as the servers resolve it: its permissions in every datacenter, and a version by which
//! copies of data are tied to them.

use std::collections::BTreeSet;

use prost::Message;
use ring::digest::{SHA256, digest};

use super::{Authorizer, DefaultPolicy, RuleError, compile};
use crate::acl::ResolveReply;

/// The policies and identities of a token at one time.
#[derive(Debug)]
pub struct ResolvedToken {
    reply: ResolveReply,
    version: u64,
}

impl ResolvedToken {
    /// Takes the servers' reply.
    pub fn new(reply: ResolveReply) -> Self {
        let reply = ResolveReply {
            expires_in_ms: 0,
            ..reply
        };
        let hash = digest(&SHA256, &reply.encode_to_vec());
        let version = hash
            .as_ref()
            .iter()
            .take(8)
            .fold(0, |all, byte| all << 8 | u64::from(*byte));
        Self {
            reply,
            version: version.max(1),
        }
    }

    /// Changes with each change of the token, its roles or its policies, and is never 0. Since it
    /// covers their modify indexes, undoing a change does not bring the earlier version back.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The accessor ID.
    pub fn accessor(&self) -> &str {
        &self.reply.accessor_id
    }

    /// Whether the token is valid in its own datacenter only.
    pub fn is_local(&self) -> bool {
        self.reply.local
    }

    /// The permissions in one datacenter. The empty name stands for all that are not among
    /// [`Self::named_datacenters`].
    pub fn authorizer(&self, datacenter: &str) -> Result<Authorizer, RuleError> {
        let reply = &self.reply;
        let default = if reply.default_allow {
            DefaultPolicy::Allow
        } else {
            DefaultPolicy::Deny
        };
        let rules = compile(
            datacenter,
            &reply.policies,
            &reply.service_identities,
            &reply.node_identities,
            default,
        )?;
        Ok(rules.with_accessor(&reply.accessor_id))
    }

    /// The datacenters, in lower case, to which some of its policies or identities are limited.
    pub fn named_datacenters(&self) -> BTreeSet<String> {
        let policies = self
            .reply
            .policies
            .iter()
            .flat_map(|policy| &policy.datacenters);
        let services = self
            .reply
            .service_identities
            .iter()
            .flat_map(|identity| &identity.datacenters);
        let nodes = self
            .reply
            .node_identities
            .iter()
            .map(|identity| &identity.datacenter);
        policies
            .chain(services)
            .chain(nodes)
            .map(|name| name.to_ascii_lowercase())
            .collect()
    }

    /// Whether both are the same token, with the same permissions in every datacenter.
    pub fn has_same_permissions(&self, other: &Self) -> bool {
        if self.version == other.version {
            return true;
        }
        let mut datacenters = self.named_datacenters();
        datacenters.extend(other.named_datacenters());
        datacenters.insert(String::new());
        datacenters
            .iter()
            .all(|name| matches!((self.authorizer(name), other.authorizer(name)), (Ok(a), Ok(b)) if a == b))
    }
}

#[cfg(test)]
mod tests {
    use super::super::Kind;
    use super::*;
    use crate::acl::Policy;

    fn reply(rules: &str, datacenters: &[&str]) -> ResolveReply {
        let datacenters = datacenters.iter().map(|name| (*name).to_owned()).collect();
        let policies = vec![Policy {
            rules: rules.to_owned(),
            datacenters,
            ..Policy::default()
        }];
        ResolveReply {
            accessor_id: "a".into(),
            policies,
            ..ResolveReply::default()
        }
    }

    const NODES: &str = r#"node_prefix "" { policy = "read" }"#;

    #[test]
    fn permissions_are_compared_in_every_datacenter() {
        let token = ResolvedToken::new(reply(NODES, &["dc2"]));
        let older = ResolvedToken::new(ResolveReply {
            expires_in_ms: 5,
            ..reply(NODES, &["dc2"])
        });
        assert_eq!(token.version(), older.version());

        let rewritten = ResolvedToken::new(ResolveReply {
            modify_index: 9,
            ..reply(NODES, &["DC2"])
        });
        assert!(token.version() != rewritten.version() && token.has_same_permissions(&rewritten));

        let another = ResolveReply {
            accessor_id: "b".into(),
            ..reply(NODES, &["dc2"])
        };
        for other in [
            reply("", &["dc2"]),
            reply(NODES, &["dc3"]),
            reply(NODES, &[]),
            another,
        ] {
            assert!(!token.has_same_permissions(&ResolvedToken::new(other)));
        }
    }

    #[test]
    fn one_denied_name_is_enough_not_to_read_all() {
        let reads_all = |rules: &str, default_allow| {
            let token = ResolvedToken::new(ResolveReply {
                default_allow,
                ..reply(rules, &[])
            });
            token.authorizer("dc1").unwrap().can_read_all(Kind::Node)
        };
        assert!(reads_all(NODES, false) && reads_all("", true));
        assert!(
            !reads_all("", false) && !reads_all(r#"node_prefix "a" { policy = "write" }"#, false)
        );
        assert!(!reads_all(
            &format!(r#"{NODES} node "a" {{ policy = "deny" }}"#),
            true
        ));
    }
}
