//! Static zones: the operator's own zone files (`dns_config.zones`), served from hickory-server's
//! [`Catalog`].
//!
//! The catalog selects the zone of a name, and the zone's handler supplies record sets, with the
//! addresses of their targets and the glue of delegations. Which name of the zone answers a query
//! is decided here, from an index of the zone's names, because the handler
//!
//! * applies a wildcard even to names that exist with other types, and below them, which RFC 4592
//!   forbids;
//! * reports NXDOMAIN where a wildcard matches without the requested type, so that a query for AAAA
//!   would deny the name;
//! * scans the whole zone for each negative response.
//!
//! A lookup ends at the first CNAME. The resolver follows it, since its target may be in another
//! zone or in the agent's domain.
//!
//! The catalog's own request handling is not used: it logs single requests at INFO and above, and
//! passes each response through hickory's encoder. The functions that are called here log at DEBUG
//! at most, which is off for libraries.
//!
//! Zones are immutable. A reload loads all of them again, and replaces them together.

mod lexer;
mod load;
mod parser;
mod rdata;

#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;

use futures::FutureExt;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{LowerName, Name, RData, Record, RecordType, RrKey};
use hickory_server::store::in_memory::InMemoryZoneHandler;
use hickory_server::zone_handler::{
    AuthLookup, AxfrPolicy, Catalog, LookupOptions, ZoneHandler, ZoneType,
};

pub use self::lexer::{LineError, Problem};
pub use self::load::{MAX_FILE_BYTES, ZoneError};
use crate::message::reply::Reply;

/// All static zones of an agent.
#[derive(Default)]
pub struct StaticZones {
    catalog: Catalog,
    /// The index of each zone, by its origin.
    indexes: HashMap<LowerName, NameIndex>,
    /// Number of labels of the longest origin.
    max_origin_labels: usize,
    /// The agent's domains. Their names belong to no zone, even if one contains them.
    domains: Vec<Name>,
}

impl std::fmt::Debug for StaticZones {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set()
            .entries(self.indexes.keys().map(ToString::to_string))
            .finish()
    }
}

/// How a name matches the names of its zone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Match {
    /// The name has records, or names below it have.
    Exact,
    /// A wildcard stands for the name.
    Wildcard,
    /// The name is at or below a delegation to other name servers.
    Delegated,
    /// The name does not exist.
    Missing,
}

impl StaticZones {
    /// Reads a zone file and adds its zone. `domains` are the agent's `domain` and `alt_domain`,
    /// in which the zone must not lie. If the file cannot be used, the zone answers SERVFAIL.
    pub fn load(&mut self, name: &str, path: &Path, domains: &[&str]) -> Result<(), ZoneError> {
        let domains: Vec<Name> = domains
            .iter()
            .filter_map(|domain| load::parse_origin(domain))
            .collect();
        let origin =
            load::parse_origin(name).ok_or_else(|| ZoneError::InvalidName(name.to_owned()))?;
        if self.catalog.contains(&LowerName::new(&origin)) {
            return Err(ZoneError::Duplicate(name.to_owned()));
        }
        if let Some(domain) = domains.iter().find(|domain| domain.zone_of(&origin)) {
            return Err(ZoneError::Overlap {
                zone: name.to_owned(),
                domain: domain.to_ascii(),
            });
        }

        let invalid = |error| ZoneError::Invalid {
            path: path.to_owned(),
            error,
        };
        let parsed = load::read_file(path)
            .and_then(|text| parser::parse(&text, &origin, &domains).map_err(invalid));
        let (sets, result) = match parsed {
            Ok(sets) => (sets, Ok(())),
            Err(error) => (Default::default(), Err(error)),
        };

        let mut index = NameIndex::new(&origin, sets.keys());
        // NXDOMAIN for a name above a domain would deny that domain too (RFC 8020).
        for domain in domains.iter().filter(|domain| origin.zone_of(domain)) {
            index.add_ancestors(domain);
        }
        let mut handler: InMemoryZoneHandler =
            InMemoryZoneHandler::empty(origin.clone(), ZoneType::Primary, AxfrPolicy::Deny);
        handler
            .records_get_mut()
            .extend(sets.into_iter().map(|(key, set)| (key, Arc::new(set))));

        self.max_origin_labels = self.max_origin_labels.max(origin.iter().count());
        self.indexes.insert(LowerName::new(&origin), index);
        self.catalog
            .upsert(LowerName::new(&origin), vec![Arc::new(handler)]);
        self.domains = domains;
        result
    }

    /// Whether a name belongs to one of the zones.
    pub(crate) fn contains(&self, name: &Name) -> bool {
        self.find(name).is_some()
    }

    /// Answers a question; `None`: the name belongs to none of the zones. If the reply is a CNAME,
    /// [`Reply::follow`] is its target.
    pub(crate) fn lookup(&self, name: &Name, qtype: RecordType) -> Option<(Match, Reply)> {
        let zone = self.find(name)?;
        let (matched, source) = zone.index.locate(name);
        let reply = match matched {
            Match::Exact | Match::Wildcard => zone.answer(name, &source, qtype),
            Match::Delegated => zone.referral(&source),
            Match::Missing => zone.negative(ResponseCode::NXDomain),
        };
        // A zone whose file could not be used has no SOA record.
        let reply = reply.unwrap_or_else(|| Reply::empty(ResponseCode::ServFail));
        Some((
            matched,
            Reply {
                indivisible: true,
                ..reply
            },
        ))
    }

    /// The most specific zone that contains a name.
    fn find(&self, name: &Name) -> Option<Zone<'_>> {
        if self.indexes.is_empty() || self.domains.iter().any(|domain| domain.zone_of(name)) {
            return None;
        }
        // The catalog tries every suffix of the name, and a query may have 127 labels.
        let suffix = LowerName::new(&name.trim_to(self.max_origin_labels));
        let handler = self.catalog.find(&suffix)?.first()?.as_ref();
        Some(Zone {
            handler,
            index: self.indexes.get(handler.origin())?,
        })
    }
}

/// The names that exist in a zone, each with its record types. An empty non-terminal has none.
struct NameIndex {
    origin: Name,
    types: HashMap<Name, BTreeSet<RecordType>>,
}

impl NameIndex {
    fn new<'a>(origin: &Name, keys: impl Iterator<Item = &'a RrKey>) -> Self {
        let mut index = Self {
            origin: origin.clone(),
            types: HashMap::new(),
        };
        for key in keys {
            let name = Name::from(&key.name);
            index.add_ancestors(&name);
            index.types.entry(name).or_default().insert(key.record_type);
        }
        index
    }

    fn add_ancestors(&mut self, name: &Name) {
        for depth in self.origin.iter().count()..name.iter().count() {
            self.types.entry(name.trim_to(depth)).or_default();
        }
    }

    fn has(&self, name: &Name, record_type: RecordType) -> bool {
        self.types
            .get(name)
            .is_some_and(|types| types.contains(&record_type))
    }

    /// Descends from the origin to a name (RFC 1034, section 4.3.2). Returns the match, and the
    /// name whose records apply.
    fn locate(&self, name: &Name) -> (Match, Name) {
        let mut encloser = self.origin.clone();
        for depth in self.origin.iter().count() + 1..=name.iter().count() {
            let ancestor = name.trim_to(depth);
            if !self.types.contains_key(&ancestor) {
                // Only the wildcard directly below the closest existing name applies (RFC 4592,
                // section 3.3.1).
                return match encloser.prepend_label(&b"*"[..]) {
                    Ok(wildcard) if self.types.contains_key(&wildcard) => {
                        (Match::Wildcard, wildcard)
                    }
                    _ => (Match::Missing, encloser),
                };
            }
            if self.has(&ancestor, RecordType::NS) {
                return (Match::Delegated, ancestor);
            }
            encloser = ancestor;
        }
        (Match::Exact, encloser)
    }
}

/// One zone of the catalog.
struct Zone<'a> {
    handler: &'a dyn ZoneHandler,
    index: &'a NameIndex,
}

impl Zone<'_> {
    /// Answers for `owner` with the records of `source`, which is the same name or its wildcard.
    fn answer(&self, owner: &Name, source: &Name, qtype: RecordType) -> Option<Reply> {
        let types = self.index.types.get(source)?;
        let applies = |record_type: &&RecordType| {
            qtype == RecordType::ANY || **record_type == qtype || **record_type == RecordType::CNAME
        };

        let mut reply = Reply::empty(ResponseCode::NoError);
        for record_type in types.iter().filter(applies) {
            let found = self.record_set(source, *record_type)?;
            reply.glue.extend(self.glue(&found));
            for record in found.iter() {
                // The owner is spelled as in the question.
                reply.answers.push(Record::from_rdata(
                    owner.clone(),
                    record.ttl,
                    record.data.clone(),
                ));
            }
        }

        match reply.answers.first().map(|record| &record.data) {
            None => return self.negative(ResponseCode::NoError),
            Some(RData::CNAME(target)) if !matches!(qtype, RecordType::CNAME | RecordType::ANY) => {
                reply.follow = Some(target.0.clone());
            }
            Some(_) => {}
        }
        Some(reply)
    }

    /// Refers the client to the name servers of a child zone.
    fn referral(&self, child: &Name) -> Option<Reply> {
        let found = self.record_set(child, RecordType::NS)?;
        Some(Reply {
            authoritative: false,
            authorities: found.iter().cloned().collect(),
            glue: self.glue(&found),
            ..Reply::empty(ResponseCode::NoError)
        })
    }

    /// NXDOMAIN or NODATA, with the SOA record, whose TTL says how long it may be cached (RFC 2308,
    /// section 3).
    fn negative(&self, code: ResponseCode) -> Option<Reply> {
        let mut soa = self
            .record_set(&self.index.origin, RecordType::SOA)?
            .iter()
            .next()?
            .clone();
        if let RData::SOA(data) = &soa.data {
            soa.ttl = soa.ttl.min(data.minimum);
        }
        Some(Reply {
            authorities: vec![soa],
            ..Reply::empty(code)
        })
    }

    /// The addresses that the handler found for the targets of a record set, except those that it
    /// made from wildcards.
    fn glue(&self, found: &AuthLookup) -> Vec<(usize, Record)> {
        let is_address = |record: &&Record| {
            matches!(record.data, RData::A(_) | RData::AAAA(_))
                && self.index.has(&record.name, record.record_type())
        };
        found
            .additionals()
            .into_iter()
            .flatten()
            .filter(is_address)
            .map(|record| (0, record.clone()))
            .collect()
    }

    /// Gets a record set that the index lists.
    fn record_set(&self, name: &Name, record_type: RecordType) -> Option<AuthLookup> {
        let name = LowerName::new(name);
        let lookup = self
            .handler
            .lookup(&name, record_type, None, LookupOptions::default());
        // The lookup only awaits a read lock that is always free. But tokio makes even that yield
        // once a task has used up its budget.
        tokio::task::unconstrained(lookup)
            .now_or_never()?
            .map_result()?
            .ok()
    }
}
