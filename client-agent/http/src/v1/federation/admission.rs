//! Permissions for the endpoints that issue certificates or make them valid again.
//!
//! A server's certificate gives access to all data of its datacenter, including the secrets of
//! tokens. So these endpoints need `acl:write`, as a snapshot does. That also applies to a name
//! that looks new: a gateway does not know datacenters that have not linked yet, or that have been
//! cut off for days.

use causeway_proto::access::{Access, DENIED, DefaultPolicy, Permission, compile};
use causeway_proto::acl::acl_client::AclClient;
use causeway_proto::acl::{ResolveReply, ResolveRequest};
use causeway_proto::meta::Meta;
use causeway_proto::rejection::Reason;

use crate::call::{Call, call_once};
use crate::message::failure::Failure;

/// Refuses a token that may not write ACLs in this datacenter.
pub(super) fn must_admit(call: &Call<'_>) -> Result<(), Failure> {
    call.must(Permission::Acl(Access::Write))
        .map_err(|failure| {
            tracing::warn!(
                "refused a join token or a readmission: both lead to certificates, so the \
                 caller's ACL token needs acl = \"write\" in addition to operator = \"write\""
            );
            let text = format!(
                "{}: join tokens and readmissions lead to certificates of servers",
                failure.text
            );
            Failure { text, ..failure }
        })
}

/// Refuses a token that may not have certificates issued for this datacenter. The operators of a
/// secondary datacenter administer only that one, even if its gateway has the key of the CA.
pub(super) async fn must_certify(call: &Call<'_>, datacenter: &str) -> Result<(), Failure> {
    must_admit(call)?;
    let own = &call.ctx.info.datacenter;
    let Some(acls) = call
        .ctx
        .acls
        .as_ref()
        .filter(|_| !datacenter.eq_ignore_ascii_case(own))
    else {
        return Ok(());
    };

    let unknown =
        || Failure::internal("no server says which datacenter is the primary one; try again");
    let primary = acls.primary().await.ok_or_else(unknown)?;
    if primary.eq_ignore_ascii_case(own) {
        return Ok(());
    }

    let meta = Meta {
        datacenter: None,
        ..call.meta()?
    };
    let (token, _) = call_once!(call, meta, AclClient<_>, resolve, ResolveRequest::default())?;
    if writes_acls_in(&primary, &token) {
        return Ok(());
    }
    let text = format!(
        "{DENIED}: a join token for another datacenter than {own} needs a global token with \
         'acl:write' in the primary datacenter {primary}"
    );
    Err(Failure::of(Reason::Denied, text))
}

/// Whether a token may write ACLs in another datacenter.
fn writes_acls_in(datacenter: &str, token: &ResolveReply) -> bool {
    let services = &token.service_identities;
    let nodes = &token.node_identities;
    let rights = compile(
        datacenter,
        &token.policies,
        services,
        nodes,
        DefaultPolicy::Deny,
    );
    !token.local && rights.is_ok_and(|rights| rights.acl(Access::Write))
}

#[cfg(test)]
mod tests {
    use causeway_proto::acl::Policy;

    use super::*;

    #[test]
    fn only_a_global_token_whose_policy_applies_there_writes_acls_in_the_primary_datacenter() {
        for (rules, datacenters, local, allowed) in [
            (r#"acl = "write""#, &[][..], false, true),
            (r#"acl = "write""#, &["dc1", "dc2"][..], false, true),
            (r#"acl = "write""#, &["dc2"][..], false, false),
            (r#"acl = "write""#, &[][..], true, false),
            (r#"acl = "read" operator = "write""#, &[][..], false, false),
        ] {
            let datacenters = datacenters.iter().map(|name| (*name).to_owned()).collect();
            let policy = Policy {
                rules: rules.to_owned(),
                datacenters,
                ..Policy::default()
            };
            let token = ResolveReply {
                local,
                policies: vec![policy],
                ..ResolveReply::default()
            };
            assert_eq!(writes_acls_in("dc1", &token), allowed, "{token:?}");
        }
    }
}
