//! The fields of the catalog's messages by the names that `?filter=` uses.
//!
//! Servers leave out the rows that cannot match, and the agent filters the rest as it renders them.
//! A field is unknown here if the agent may show another value, such as a translated address.

use causeway_util::filter::{Comparison, Row};

use crate::catalog::{Check, Node, Service, ServiceHealth};

fn split(path: &[String]) -> Option<(&str, &[String])> {
    path.split_first().map(|(name, rest)| (name.as_str(), rest))
}

impl Row for Node {
    fn compare(&self, path: &[String], to: Comparison<'_>) -> Option<bool> {
        let is_fixed = || {
            self.tagged_addresses
                .get("wan")
                .is_none_or(|wan| *wan == self.address)
        };
        match split(path)? {
            ("ID", []) => to.text(&self.id),
            ("Node", []) => to.text(&self.name),
            ("Address", []) if is_fixed() => to.text(&self.address),
            ("TaggedAddresses", rest) => to.map(&self.tagged_addresses, rest),
            ("Meta", rest) => to.map(&self.meta, rest),
            _ => None,
        }
    }
}

impl Service {
    fn compare_field(&self, name: &str, rest: &[String], to: Comparison<'_>) -> Option<bool> {
        let is_fixed = || {
            let mut all = self.tagged_addresses.values();
            all.all(|it| it.address == self.address && it.port == self.port)
        };
        match (name, rest) {
            ("ID", []) => to.text(&self.id),
            ("Service", []) => to.text(&self.name),
            ("Tags", []) => to.list(&self.tags),
            ("Address", []) if is_fixed() => to.text(&self.address),
            ("Port", []) if is_fixed() => to.number(self.port),
            ("Meta", rest) => to.map(&self.meta, rest),
            ("EnableTagOverride", []) => to.flag(self.enable_tag_override),
            _ => None,
        }
    }
}

impl Row for Check {
    fn compare(&self, path: &[String], to: Comparison<'_>) -> Option<bool> {
        match split(path)? {
            ("Node", []) => to.text(&self.node),
            ("CheckID", []) => to.text(&self.id),
            ("Name", []) => to.text(&self.name),
            ("Status", []) => to.text(&self.status),
            ("Notes", []) => to.text(&self.notes),
            ("Output", []) => to.text(&self.output),
            ("ServiceID", []) => to.text(&self.service_id),
            ("ServiceName", []) => to.text(&self.service_name),
            ("ServiceTags", []) => to.list(&self.service_tags),
            ("Type", []) => to.text(&self.r#type),
            _ => None,
        }
    }
}

impl Row for ServiceHealth {
    fn compare(&self, path: &[String], to: Comparison<'_>) -> Option<bool> {
        match split(path)? {
            ("Node", rest) => self.node.as_ref()?.compare(rest, to),
            ("Service", rest) => {
                let (name, rest) = split(rest)?;
                self.service.as_ref()?.compare_field(name, rest, to)
            }
            ("Checks", rest) => to.any(&self.checks, rest),
            _ => None,
        }
    }
}

/// An entry of `/v1/catalog/service`, which has the fields of the node and the service side by side.
#[derive(Debug, Clone, Copy)]
pub struct CatalogRow<'a>(pub &'a Node, pub &'a Service);

impl Row for CatalogRow<'_> {
    fn compare(&self, path: &[String], to: Comparison<'_>) -> Option<bool> {
        let Self(node, service) = self;
        match split(path)? {
            ("NodeMeta", rest) => to.map(&node.meta, rest),
            ("ServiceName", []) => to.text(&service.name),
            (name, rest) => match name.strip_prefix("Service") {
                Some(name) => service.compare_field(name, rest, to),
                None => node.compare(path, to),
            },
        }
    }
}
