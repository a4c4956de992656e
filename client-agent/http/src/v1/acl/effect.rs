//! Refuses the parts of a new policy, role or token that would have no effect. The servers accept
//! every item that some release has stored, because replication, restores and imports bring such items.

use causeway_proto::access::{RuleError, Ruleset};
use causeway_proto::acl::acl_client::AclClient;
use causeway_proto::acl::item::Item as Of;
use causeway_proto::acl::{GetRequest, Item, Kind};
use causeway_proto::name;

use crate::call::{Call, call_once};
use crate::message::failure::Failure;

/// The datacenters to which an item limits its grants.
fn datacenters(item: &Of) -> Vec<&String> {
    let (services, nodes, templated) = match item {
        Of::Policy(policy) => return policy.datacenters.iter().collect(),
        Of::Token(token) => (
            &token.service_identities,
            &token.node_identities,
            &token.templated_policies,
        ),
        Of::Role(role) => (
            &role.service_identities,
            &role.node_identities,
            &role.templated_policies,
        ),
        _ => return Vec::new(),
    };
    let mut all = Vec::from_iter(services.iter().flat_map(|identity| &identity.datacenters));
    all.extend(templated.iter().flat_map(|policy| &policy.datacenters));
    // The servers refuse an empty one as Consul does.
    let of_nodes = nodes.iter().map(|identity| &identity.datacenter);
    all.extend(of_nodes.filter(|name| !name.is_empty()));
    all
}

/// The version that the write replaces.
async fn stored(call: &Call<'_>, item: &Of) -> Result<Option<Of>, Failure> {
    let (kind, id) = match item {
        Of::Policy(policy) => (Kind::Policy, &policy.id),
        Of::Role(role) => (Kind::Role, &role.id),
        Of::Token(token) => (Kind::Token, &token.accessor_id),
        _ => return Ok(None),
    };
    if id.is_empty() {
        return Ok(None);
    }
    let meta = call.meta()?;
    let request = GetRequest {
        kind: kind.into(),
        id: id.clone(),
        name: String::new(),
    };
    let (reply, _) = call_once!(call, meta, AclClient<_>, get, request)?;
    Ok(reply.item.and_then(|item| item.item))
}

async fn check_datacenters(call: &Call<'_>, item: &Of) -> Result<(), Failure> {
    for datacenter in datacenters(item) {
        let Err(error) = name::own_datacenter(datacenter) else {
            continue;
        };
        let stored = stored(call, item).await?;
        if !stored.is_some_and(|stored| datacenters(&stored).contains(&datacenter)) {
            return Err(Failure::bad(format!("Bad request: {error}")));
        }
    }
    Ok(())
}

/// Gives a new item the form in which all of it takes effect, or refuses it. A part that is only
/// written back, as when a client changes the description, keeps its text and its meaning. So does a
/// copy (`?verbatim`).
pub(super) async fn prepare(call: &Call<'_>, item: &mut Item) -> Result<(), Failure> {
    let Some(item) = &mut item.item else {
        return Ok(());
    };
    if call.params.flag("verbatim")? {
        return Ok(());
    }
    check_datacenters(call, item).await?;

    let Of::Policy(policy) = &*item else {
        return Ok(());
    };
    let prepared = Ruleset::prepare(&policy.rules);
    let has_rules = |stored| matches!(stored, Of::Policy(stored) if stored.rules == policy.rules);
    if prepared.as_ref() == Ok(&policy.rules) || stored(call, item).await?.is_some_and(has_rules) {
        return Ok(());
    }
    match (prepared, item) {
        (Ok(rules), Of::Policy(policy)) => policy.rules = rules,
        // The servers refuse invalid rules as Consul does.
        (Err(error), Of::Policy(policy))
            if matches!(error, RuleError::Flaw(_)) || Ruleset::parse(&policy.rules).is_ok() =>
        {
            return Err(Failure::bad(format!("Bad request: {error}")));
        }
        _ => {}
    }
    Ok(())
}
