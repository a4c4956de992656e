//! Tells whether exports let a datacenter replicate or announce a promotion, and which line they
//! lack otherwise. Pure.
//!
//! See [`Rights::implies_replication`]. The router decides which calls that covers.

use causeway_proto::status::ExportsReply;

use super::policy::{Family, Op, Policy, Rights};

/// Whether a datacenter with access control would follow the promotion of one with these rights.
pub(crate) fn accepts_promotion(rights: &Rights) -> bool {
    let rights = rights.clone().behind_tokens(true).for_replication(false);
    rights.allows_promotion()
}

/// Whether the datacenter that sent this reply to `asker` would let it replicate.
pub(crate) fn serves_replica(reply: &ExportsReply, asker: &str) -> bool {
    let rights = rights_in(reply, asker);
    let has_methods =
        rights.named_where_limited(Family::Acl, Op::Read) && rights.shows_config_entries();
    reply.implies_replication || has_methods
}

/// The rights that the rules of a reply give to the datacenter that asked for it.
pub(crate) fn rights_in(reply: &ExportsReply, asker: &str) -> Rights {
    Policy::from_shown(reply.open, &reply.rules).rights(asker, &reply.datacenter)
}

/// Says how the servers of `granter` can let `grantee`, which has these rights, replicate and
/// announce promotions.
pub(crate) fn advice(rights: &Rights, granter: &str, grantee: &str, has_acls: bool) -> String {
    let add = format!("On the servers of {granter}, add");
    if has_acls && !rights.is_covered() {
        return format!(r#"{add} exports {{ to = "{grantee}" }} and run `causeway reload`"#);
    }
    if rights.withholds_replication() && has_acls {
        return format!(
            "On the servers of {granter}, remove replication = false from the exports to \
             {grantee}, and run `causeway reload`"
        );
    }
    let block = format!(
        r#"exports {{ to = "{grantee}" methods = ["acl", "config"] operations = ["read", "write"] }}"#
    );
    if rights.is_open() {
        return format!(
            "{add} {block} and run `causeway reload`. That block is the first to limit requests, \
             so also export what the other datacenters use"
        );
    }
    format!("{add} {block} and run `causeway reload`")
}
