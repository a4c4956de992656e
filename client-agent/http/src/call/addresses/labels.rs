//! The tags and metadata by which a program chooses among the rows of a list.

use std::collections::{BTreeMap, BTreeSet};

use causeway_agent::sync::VERSION_META;
use causeway_proto::catalog::ServiceHealth;

#[derive(Debug, Default, PartialEq)]
pub(super) struct Labels<'a> {
    tags: BTreeSet<&'a String>,
    of_service: BTreeSet<(&'a String, &'a String)>,
    of_node: BTreeSet<(&'a String, &'a String)>,
}

/// Whether no program would prefer one row to the other.
pub(super) fn are_alike(a: &ServiceHealth, b: &ServiceHealth) -> bool {
    // Most rows are plainly equal, which shows without building their sets.
    fn plain(row: &ServiceHealth) -> impl PartialEq {
        let service = row.service.as_ref().map(|it| (&it.tags, &it.meta));
        (service, row.node.as_ref().map(|node| &node.meta))
    }
    plain(a) == plain(b) || Labels::of(a) == Labels::of(b)
}

impl<'a> Labels<'a> {
    fn of(row: &'a ServiceHealth) -> Self {
        let of_node = row.node.iter().flat_map(|node| &node.meta);
        Self {
            tags: row.service.iter().flat_map(|it| &it.tags).collect(),
            of_service: row.service.iter().flat_map(|it| &it.meta).collect(),
            // An upgrade must not change addresses.
            of_node: of_node.filter(|(key, _)| *key != VERSION_META).collect(),
        }
    }

    /// Those that all rows have.
    pub(super) fn common(rows: &[&'a ServiceHealth]) -> Self {
        let both = |a: Self, b: Self| Self {
            tags: &a.tags & &b.tags,
            of_service: &a.of_service & &b.of_service,
            of_node: &a.of_node & &b.of_node,
        };
        rows.iter()
            .map(|row| Self::of(row))
            .reduce(both)
            .unwrap_or_default()
    }

    /// Removes all others from a row whose address may lead to any of the instances.
    pub(super) fn replace_those_of(&self, row: &mut ServiceHealth) {
        let keep = |meta: &mut BTreeMap<String, String>, common: &BTreeSet<(&String, &String)>| {
            meta.retain(|key, value| key == VERSION_META || common.contains(&(key, value)));
        };
        if let Some(service) = &mut row.service {
            service.tags.retain(|tag| self.tags.contains(tag));
            keep(&mut service.meta, &self.of_service);
        }
        if let Some(node) = &mut row.node {
            keep(&mut node.meta, &self.of_node);
        }
        for check in &mut row.checks {
            check.service_tags.retain(|tag| self.tags.contains(tag));
        }
    }
}
