//! Finds the items that a secondary datacenter of Consul has only as replicas.
//!
//! They come with the copy of Consul's primary. A replica may be old, and would then bring back
//! what was revoked since.

use std::collections::{BTreeMap, BTreeSet};

use causeway_proto::name::IMPORT_PREFIX;

use super::end::End;
use super::error::ImportError;
use super::item::{Item, Items, Kind};
use super::record::Record;
use crate::client::{Api, ApiError, escape};

/// Whether the federation has servers of this name. An unreachable datacenter counts as having them.
pub(crate) fn has_servers(own: &Api, datacenter: &str) -> Result<bool, ApiError> {
    let is_member = own.datacenters()?.iter().any(|name| name == datacenter);
    Ok(is_member && !own.block_on(own.is_consul_gateway(datacenter)))
}

/// The primary of the source, if the shared items come from there.
pub(super) fn owner(
    source: &End<'_>,
    destination: &End<'_>,
    is_for_move: bool,
) -> Result<Option<String>, ImportError> {
    if source.is_causeway || !destination.is_causeway {
        return Ok(None);
    }
    let Some(primary) = source.primary()? else {
        return Ok(None);
    };
    // An import may rename datacenters, so only its record shows that the names mean the same.
    let record = format!(
        "/v1/kv/{IMPORT_PREFIX}from/{0}/?keys&dc={0}",
        escape(&primary, false)
    );
    let is_owner = has_servers(destination.api, &primary)?
        && (is_for_move || !destination.list(&record)?.is_empty());
    Ok(is_owner.then_some(primary))
}

/// The keys of the replicas among the adapted items.
pub(super) fn keys(desired: &BTreeMap<Kind, Items>) -> BTreeSet<(Kind, String)> {
    let tokens = desired
        .get(&Kind::Token)
        .into_iter()
        .flat_map(Items::values);
    let local = tokens.filter(|token| !token.is_shared(Kind::Token));
    let needed: BTreeSet<_> = local.flat_map(Item::references).collect();

    let mut replicas = BTreeSet::new();
    for (kind, items) in desired {
        for (key, item) in items {
            let key = (*kind, key.clone());
            // A policy without an ID was made for a token, and is in no other copy if that is local.
            if item.is_shared(*kind) && !(item.id.is_empty() && needed.contains(&key)) {
                replicas.insert(key);
            }
        }
    }
    replicas
}

/// The policies and roles whose names mean something else at the destination: they differ, and did
/// not come from the primary. A local token must not get their permissions.
pub(super) fn namesakes(
    desired: &BTreeMap<Kind, Items>,
    existing: &BTreeMap<Kind, Items>,
    of_primary: &Record,
) -> BTreeSet<(Kind, String)> {
    let mut found = BTreeSet::new();
    for kind in [Kind::Policy, Kind::Role] {
        for (key, item) in desired[&kind]
            .iter()
            .filter(|(_, item)| !item.id.is_empty())
        {
            let differs = |other: &Item| match kind {
                Kind::Policy => item.body["Rules"] != other.body["Rules"],
                _ => {
                    !item.equals(other) || item.references().iter().any(|link| found.contains(link))
                }
            };
            if of_primary.get(kind, key).is_none() && existing[&kind].get(key).is_some_and(differs)
            {
                found.insert((kind, key.clone()));
            }
        }
    }
    found
}
