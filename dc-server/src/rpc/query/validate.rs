//! Validates prepared queries. The texts are Consul's (measured on 1.8.7).

use causeway_proto::query::PreparedQuery;
use causeway_util::duration;

use super::template;
use crate::store::query::is_template;

/// Longest text in a query, bytes, since it is read at every execution.
const MAX_TEXT_BYTES: usize = 4096;
/// Upper bound on the entries of a list, such as datacenters, targets or tags.
const MAX_ENTRIES: usize = 256;

/// Why a query was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum QueryError {
    /// An invalid field.
    #[error("Invalid prepared query: {0}")]
    Field(String),
    /// An invalid template.
    #[error("failed compiling template: {0}")]
    Template(#[from] template::TemplateError),
}

fn field(text: impl Into<String>) -> QueryError {
    QueryError::Field(text.into())
}

/// Validates a query.
pub(crate) fn check(query: &PreparedQuery) -> Result<(), QueryError> {
    let service = query.service.clone().unwrap_or_default();
    if query.name.is_empty() && query.session.is_empty() && !is_template(query) {
        return Err(field("Must be bound to a session"));
    }
    if service.service.is_empty() {
        return Err(field("Must provide a Service name to query"));
    }
    if service.connect {
        return Err(field(
            "Service.Connect is not supported: there is no mesh here; leave it out",
        ));
    }

    let failover = service.failover.clone().unwrap_or_default();
    if failover.nearest_n < 0 {
        return Err(field(format!(
            "Bad NearestN '{}', must be >= 0",
            failover.nearest_n
        )));
    }

    let datacenters = failover
        .datacenters
        .map(|list| list.values)
        .unwrap_or_default();
    if !failover.targets.is_empty() && (failover.nearest_n > 0 || !datacenters.is_empty()) {
        return Err(field(
            "Targets cannot be populated with NearestN or Datacenters",
        ));
    }

    let lists = [&service.tags, &service.ignore_check_ids]
        .map(|list| list.as_ref().map_or(0, |l| l.values.len()));
    if lists
        .into_iter()
        .chain([datacenters.len(), failover.targets.len()])
        .any(|entries| entries > MAX_ENTRIES)
    {
        return Err(field(format!("a list may have {MAX_ENTRIES} entries")));
    }
    for (key, value) in service.node_meta.iter().flat_map(|map| &map.values) {
        if key.is_empty() {
            return Err(field(format!(
                "Couldn't load metadata pair ('{key}', '{value}'): Key cannot be blank"
            )));
        }
    }
    if let Some(regexp) = query
        .template
        .as_ref()
        .map(|t| &t.regexp)
        .filter(|text| text.len() > MAX_TEXT_BYTES)
    {
        return Err(field(format!(
            "Template.Regexp may have {MAX_TEXT_BYTES} bytes, not {}",
            regexp.len()
        )));
    }

    check_ttl(&query.dns_ttl)?;
    template::check(query)?;
    Ok(())
}

fn check_ttl(text: &str) -> Result<(), QueryError> {
    if text.is_empty() {
        return Ok(());
    }
    match duration::parse_nanos(text) {
        Ok(0..) => Ok(()),
        Ok(nanos) => Err(field(format!("DNS TTL '{nanos}', must be >=0"))),
        Err(error) => Err(field(format!("Bad DNS TTL '{text}': {error}"))),
    }
}
