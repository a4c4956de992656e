//! Selectors: the conditions that decide which instances of a service a lookup means.
//!
//! DNS, the HTTP API, prepared queries and connections all express their conditions as a
//! [`Selector`], so they cannot disagree about a tag or about health. Connections carry it to the
//! service's datacenter. Filter expressions need the JSON form of an instance, so only agents
//! evaluate them (`resolver::Matcher` in `causeway-agent`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use causeway_util::filter::MAX_PATTERNS;
use prost::Message;

use crate::catalog::{Check, Node, Service};
use crate::query::{ServiceQuery, StringMap};

/// The key of a service's metadata that lists the datacenters of its peers, separated by commas.
pub const PEERS_KEY: &str = "causeway-peers";
/// Maximum size of a connection's encoded selector, in bytes. It must fit into the first frame.
const MAX_SELECTOR_BYTES: usize = 2048;
/// Maximum number of filters in a connection's selector: that of the lookup, and that of a subset.
const MAX_FILTERS: usize = 2;

/// The limit that keeps connections from carrying a selector.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LimitError {
    /// Its encoding is too long.
    #[error("its tags and filters take more than {MAX_SELECTOR_BYTES} bytes; shorten them")]
    Bytes,
    /// It has too many filters.
    #[error("it has more than {MAX_FILTERS} filters; join them with \"and\"")]
    Filters,
    /// Its filters have too many regular expressions together.
    #[error("its filters use \"matches\" more than {MAX_PATTERNS} times; join the patterns")]
    Patterns,
}

/// Conditions on instances. The default selects every instance that has no critical check.
///
/// Virtual addresses are derived from the encoding, so the numbers of the fields must not change.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Message)]
pub struct Selector {
    /// Tags that an instance must have. They are in lower case and sorted ([`normalized`]).
    #[prost(string, repeated, tag = "1")]
    pub tags: Vec<String>,
    /// Tags that an instance must not have, in the same form.
    #[prost(string, repeated, tag = "2")]
    pub excluded_tags: Vec<String>,
    /// Metadata that its node must have.
    #[prost(btree_map = "string, string", tag = "3")]
    pub node_meta: BTreeMap<String, String>,
    /// Metadata that the instance must have.
    #[prost(btree_map = "string, string", tag = "4")]
    pub service_meta: BTreeMap<String, String>,
    /// Expressions that must hold for its entry in `/v1/health/service`.
    #[prost(string, repeated, tag = "5")]
    pub filters: Vec<String>,
    /// An expression that must hold for its entry in `/v1/catalog/service`, or empty.
    #[prost(string, tag = "6")]
    pub catalog_filter: String,
    /// The name of a port that it must have, or empty. The tag `NAME.port` counts as well, since
    /// DNS spells both alike.
    #[prost(string, tag = "7")]
    pub port_name: String,
    /// Whether a warning excludes an instance.
    #[prost(bool, tag = "8")]
    pub only_passing: bool,
    /// The IDs of checks that do not count.
    #[prost(string, repeated, tag = "9")]
    pub ignored_checks: Vec<String>,
}

/// The reason why an instance is not selected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Exclusion<'a> {
    /// It lacks a required tag.
    #[error("it lacks the tag {0:?}")]
    MissingTag(&'a str),
    /// It has an excluded tag.
    #[error("it has the tag {0:?}")]
    ExcludedTag(&'a str),
    /// Its node has another value for this key, or none.
    #[error("its node's metadata {0:?} differs")]
    NodeMeta(&'a str),
    /// It has another value for this key, or none.
    #[error("its metadata {0:?} differs")]
    ServiceMeta(&'a str),
    /// It has no port of this name.
    #[error("it has no port named {0:?}")]
    MissingPort(&'a str),
    /// This expression does not hold.
    #[error("it does not match the filter {0}")]
    Filter(&'a str),
    /// The check with this ID is critical.
    #[error("its check {0:?} is critical")]
    Critical(&'a str),
    /// The check with this ID has a warning.
    #[error("its check {0:?} has a warning, and only passing instances count")]
    Warning(&'a str),
    /// The record lacks its node or its service.
    #[error("its record is incomplete")]
    Incomplete,
}

/// Converts tags to the form of a [`Selector`], so that equal conditions are equal values.
pub fn normalized<T: AsRef<str>>(tags: impl IntoIterator<Item = T>) -> Vec<String> {
    let lower = tags.into_iter().map(|tag| tag.as_ref().to_lowercase());
    lower.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Whether a service has a tag, which is given in lower case.
pub fn has_tag(service: &Service, tag: &str) -> bool {
    let is_same = |own: &String| {
        own.eq_ignore_ascii_case(tag) || !own.is_ascii() && own.to_lowercase() == tag
    };
    service.tags.iter().any(is_same)
}

/// The number of the service's port with this name.
pub fn named_port(service: &Service, name: &str) -> Option<i32> {
    let mut ports = service.ports.iter();
    let port = ports.find(|port| port.name.eq_ignore_ascii_case(name))?;
    Some(port.port)
}

/// Removes the details of checks that other datacenters must not learn: definitions may contain
/// credentials, and the output of a node's check may reveal anything that runs there.
pub fn hide_details<'a>(checks: impl IntoIterator<Item = &'a mut Check>) {
    for check in checks {
        check.definition = None;
        if check.service_name.is_empty() {
            check.output.clear();
        }
    }
}

fn first_difference<'a>(
    required: &'a BTreeMap<String, String>,
    actual: &BTreeMap<String, String>,
) -> Option<&'a str> {
    let mut required = required.iter();
    let (key, _) = required.find(|(key, value)| actual.get(*key) != Some(value))?;
    Some(key)
}

impl Selector {
    /// Whether it can exclude a healthy instance. Release 0.2.0 cannot honour such a selector.
    pub fn is_narrow(&self) -> bool {
        !(self.tags.is_empty()
            && self.excluded_tags.is_empty()
            && self.node_meta.is_empty()
            && self.service_meta.is_empty()
            && self.port_name.is_empty()
            && !self.has_filters())
    }

    /// Whether it has filter expressions.
    pub fn has_filters(&self) -> bool {
        !self.filters.is_empty() || !self.catalog_filter.is_empty()
    }

    fn expressions(&self) -> impl Iterator<Item = &String> {
        let catalog_filter = Some(&self.catalog_filter).filter(|text| !text.is_empty());
        self.filters.iter().chain(catalog_filter)
    }

    /// An upper bound of the number of its regular expressions, found without compiling any.
    pub fn max_patterns(&self) -> usize {
        let operators = |text: &String| text.matches("matches").count();
        self.expressions().map(operators).sum()
    }

    /// Checks that a connection may carry it. Both ends do so, since the caller chooses how much
    /// work it is for the service's datacenter.
    pub fn check_limits(&self) -> Result<(), LimitError> {
        if self.encoded_len() > MAX_SELECTOR_BYTES {
            Err(LimitError::Bytes)
        } else if self.expressions().count() > MAX_FILTERS {
            Err(LimitError::Filters)
        } else if self.max_patterns() > MAX_PATTERNS {
            Err(LimitError::Patterns)
        } else {
            Ok(())
        }
    }

    /// Checks the conditions on tags, metadata and ports.
    pub fn check_labels(&self, node: &Node, service: &Service) -> Result<(), Exclusion<'_>> {
        if let Some(tag) = self.tags.iter().find(|tag| !has_tag(service, tag)) {
            return Err(Exclusion::MissingTag(tag));
        }
        if let Some(tag) = self.excluded_tags.iter().find(|tag| has_tag(service, tag)) {
            return Err(Exclusion::ExcludedTag(tag));
        }
        if let Some(key) = first_difference(&self.node_meta, &node.meta) {
            return Err(Exclusion::NodeMeta(key));
        }
        if let Some(key) = first_difference(&self.service_meta, &service.meta) {
            return Err(Exclusion::ServiceMeta(key));
        }

        let name = &self.port_name;
        if !name.is_empty()
            && named_port(service, name).is_none()
            && !has_tag(service, &format!("{name}.port"))
        {
            return Err(Exclusion::MissingPort(name));
        }
        Ok(())
    }

    /// Checks the health of an instance, and returns the weight that it has in that state.
    pub fn check_health<'a>(
        &self,
        service: &Service,
        checks: impl IntoIterator<Item = &'a Check>,
    ) -> Result<u16, Exclusion<'a>> {
        let mut warning = None;
        for check in checks {
            match check.status.as_str() {
                "passing" => {}
                _ if self.ignored_checks.contains(&check.id) => {}
                _ if is_left_to_peers(service, check) => {}
                "warning" => warning = warning.or(Some(check.id.as_str())),
                _ => return Err(Exclusion::Critical(&check.id)),
            }
        }

        let weight = match (warning, &service.weights) {
            (Some(id), _) if self.only_passing => return Err(Exclusion::Warning(id)),
            (_, None) => 1,
            (Some(_), Some(weights)) => weights.warning,
            (None, Some(weights)) => weights.passing,
        };
        Ok(u16::try_from(weight.max(0)).unwrap_or(u16::MAX))
    }
}

/// Whether a check of its node does not count for a service. The members of a cluster must go on
/// reaching each other while a machine is in maintenance or short of disk space.
fn is_left_to_peers(service: &Service, check: &Check) -> bool {
    check.service_id.is_empty() && check.id != "serfHealth" && service.meta.contains_key(PEERS_KEY)
}

impl From<&ServiceQuery> for Selector {
    /// The conditions of a prepared query.
    fn from(query: &ServiceQuery) -> Self {
        let tags = || query.tags.iter().flat_map(|list| &list.values);
        let map = |map: &Option<StringMap>| map.clone().unwrap_or_default().values;
        Self {
            tags: normalized(tags().filter(|tag| !tag.starts_with('!'))),
            excluded_tags: normalized(tags().filter_map(|tag| tag.strip_prefix('!'))),
            node_meta: map(&query.node_meta),
            service_meta: map(&query.service_meta),
            only_passing: query.only_passing,
            ignored_checks: query.ignore_check_ids.clone().unwrap_or_default().values,
            ..Self::default()
        }
    }
}

impl fmt::Display for Selector {
    /// Lists the conditions for operators, separated by commas.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        parts.extend(self.tags.iter().map(|tag| format!("tag {tag}")));
        parts.extend(self.excluded_tags.iter().map(|tag| format!("no tag {tag}")));
        for (kind, meta) in [("node", &self.node_meta), ("service", &self.service_meta)] {
            parts.extend(
                meta.iter()
                    .map(|(key, value)| format!("{kind}-meta {key}:{value}")),
            );
        }
        let filters = self.filters.iter().chain([&self.catalog_filter]);
        parts.extend(
            filters
                .filter(|text| !text.is_empty())
                .map(|text| format!("filter {text}")),
        );
        if !self.port_name.is_empty() {
            parts.push(format!("port {}", self.port_name));
        }
        if self.only_passing {
            parts.push("only passing".to_owned());
        }
        parts.extend(
            self.ignored_checks
                .iter()
                .map(|id| format!("ignoring check {id}")),
        );
        f.write_str(&parts.join(", "))
    }
}
