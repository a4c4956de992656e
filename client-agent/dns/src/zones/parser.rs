//! Parses a zone file into record sets, and checks that they form a valid zone.
//!
//! hickory has a parser too, but its errors name no line, and it misreads common files without an
//! error: it keeps the quotes of strings in parentheses (as in DKIM keys), decodes `\DDD` wrongly,
//! ignores surplus fields, and lets a second CNAME replace the first. It also rejects `@` as a
//! target, and names such as `my_host` and `0/25`.

use std::collections::{BTreeMap, HashMap};

use hickory_proto::rr::{LowerName, Name, RData, Record, RecordSet, RecordType, RrKey};
use hickory_proto::serialize::binary::BinEncodable;

use super::lexer::{Entry, Lexer, LineError, Problem};
use super::rdata::Fields;

/// Maximum encoded size of a record set in bytes. It leaves room for the question and EDNS in a
/// message over TCP.
const MAX_SET_BYTES: usize = 64_000;
/// Encoded size of a record without its data, if its owner is compressed.
const RECORD_HEADER_BYTES: usize = 12;

/// Parses the file of the zone at `apex`. `domains` are the agent's own.
pub(super) fn parse(
    text: &[u8],
    apex: &Name,
    domains: &[Name],
) -> Result<BTreeMap<RrKey, RecordSet>, LineError> {
    let mut lexer = Lexer::new(text)?;
    let mut defaults = Defaults {
        origin: apex.clone(),
        owner: None,
        default_ttl: None,
        last_ttl: None,
    };
    let mut zone = ZoneBuilder {
        apex,
        domains,
        sets: BTreeMap::new(),
        set_bytes: HashMap::new(),
    };

    while let Some(entry) = lexer.next_entry()? {
        if let Some(record) = defaults.read(&entry)? {
            zone.add(record).map_err(|problem| problem.at(entry.line))?;
        }
    }

    if !zone
        .sets
        .contains_key(&RrKey::new(LowerName::new(apex), RecordType::SOA))
    {
        let reason = "has no SOA record: begin the file with one such as \"@ IN SOA ns hostmaster \
                      1 1h 10m 1d 1m\"";
        return Err(invalid_record(apex, reason).at(1));
    }
    Ok(zone.sets)
}

/// What earlier entries determine for later ones.
struct Defaults {
    /// The value of `$ORIGIN`.
    origin: Name,
    /// The owner of the previous record.
    owner: Option<Name>,
    /// The value of `$TTL`.
    default_ttl: Option<u32>,
    /// The last explicit TTL, which applies in files without `$TTL` (RFC 1035, section 5.1).
    last_ttl: Option<u32>,
}

impl Defaults {
    /// Reads an entry; `None`: it is a directive.
    fn read(&mut self, entry: &Entry<'_>) -> Result<Option<Record>, LineError> {
        let origin = self.origin.clone();
        let mut fields = Fields::new(&entry.tokens, &origin, entry.line);
        let record = if fields
            .peek()
            .is_some_and(|token| token.text.starts_with(b"$"))
        {
            self.read_directive(&mut fields)?;
            None
        } else {
            Some(self.read_record(entry, &mut fields)?)
        };
        fields.finish()?;
        Ok(record)
    }

    fn read_directive(&mut self, fields: &mut Fields<'_>) -> Result<(), LineError> {
        let directive = fields.token("a directive")?;
        match directive.to_text().to_ascii_uppercase().as_str() {
            "$ORIGIN" => self.origin = fields.name()?,
            "$TTL" => self.default_ttl = Some(fields.seconds()?),
            other => {
                let hint =
                    "the directives are $ORIGIN and $TTL, so write all records into this file";
                return Err(Problem::Unsupported {
                    name: other.to_owned(),
                    hint,
                }
                .at(directive.line));
            }
        }
        Ok(())
    }

    fn read_record(
        &mut self,
        entry: &Entry<'_>,
        fields: &mut Fields<'_>,
    ) -> Result<Record, LineError> {
        if !entry.indented {
            self.owner = Some(fields.name()?);
        }
        let no_owner =
            Problem::Syntax("the first record needs a name, or @, at the very start of its line");
        let owner = self.owner.clone().ok_or(no_owner.at(entry.line))?;

        // The TTL and the class are optional, and may come in either order.
        let mut ttl = None;
        while let Some(token) = fields.peek() {
            match token.text.to_ascii_uppercase().as_slice() {
                [b'0'..=b'9', ..] if ttl.is_none() => ttl = Some(fields.seconds()?),
                b"IN" => {
                    fields.token("a class")?;
                }
                b"CH" | b"CHAOS" | b"CS" | b"HS" => {
                    let name = format!("the class {}", token.to_text());
                    return Err(Problem::Unsupported {
                        name,
                        hint: "the only class is IN",
                    }
                    .at(token.line));
                }
                _ => break,
            }
        }
        let data = fields.rdata()?;

        self.last_ttl = ttl.or(self.last_ttl);
        // As in BIND, the minimum of the SOA record is the default in a file that has given no TTL
        // so far.
        if let (RData::SOA(soa), None, None) = (&data, self.default_ttl, self.last_ttl) {
            self.default_ttl = Some(soa.minimum);
        }
        let no_ttl = Problem::Syntax(
            "the record has no TTL: begin the file with a line such as \"$TTL 5m\"",
        );
        let ttl = ttl
            .or(self.default_ttl)
            .or(self.last_ttl)
            .ok_or(no_ttl.at(entry.line))?;
        Ok(Record::from_rdata(owner, ttl, data))
    }
}

/// The records that have been read so far.
struct ZoneBuilder<'a> {
    apex: &'a Name,
    domains: &'a [Name],
    sets: BTreeMap<RrKey, RecordSet>,
    /// The encoded size of each set.
    set_bytes: HashMap<RrKey, usize>,
}

impl ZoneBuilder<'_> {
    fn add(&mut self, mut record: Record) -> Result<(), Problem> {
        let record_type = record.record_type();
        let key = RrKey::new(LowerName::new(&record.name), record_type);
        if let Some(set) = self.sets.get(&key) {
            // A repeated record counts once, like the SOA record at the end of a transferred zone.
            if set
                .records_without_rrsigs()
                .any(|earlier| earlier.data == record.data)
            {
                return Ok(());
            }
            // All records of a set have one TTL (RFC 2181, section 5.2). As in BIND, it is that of
            // the first.
            record.ttl = set.ttl();
        }
        self.check_owner(&record.name, &key)?;
        self.check_target(&record.data)?;

        let data = record
            .data
            .to_bytes()
            .map_err(|error| Problem::InvalidData(error.to_string()))?;
        let set_bytes = self.set_bytes.entry(key.clone()).or_default();
        *set_bytes += RECORD_HEADER_BYTES + data.len();
        if *set_bytes > MAX_SET_BYTES {
            return Err(invalid_record(
                &record.name,
                "has more records of one type than fit into a DNS message",
            ));
        }

        self.sets
            .entry(key)
            .or_insert_with(|| RecordSet::new(record.name.clone(), record_type, 0))
            .insert(record, 0);
        Ok(())
    }

    /// Checks that a name may have another record of the key's type.
    fn check_owner(&self, owner: &Name, key: &RrKey) -> Result<(), Problem> {
        let bound = |code| RrKey::new(key.name.clone(), RecordType::Unknown(code));
        let mut earlier_types = self
            .sets
            .range(bound(0)..=bound(u16::MAX))
            .map(|(key, _)| key.record_type);
        let is_cname = key.record_type == RecordType::CNAME;

        let reason = match key.record_type {
            _ if !self.apex.zone_of(owner) => {
                "is outside of the zone that the configuration names for this file"
            }
            RecordType::SOA if owner != self.apex => {
                "has an SOA record, but is not the name of the zone"
            }
            RecordType::SOA if self.sets.contains_key(key) => "has a second SOA record",
            RecordType::NS if owner.is_wildcard() => "is a wildcard, which cannot have NS records",
            _ if earlier_types.any(|earlier| is_cname || earlier == RecordType::CNAME) => {
                "has a CNAME and another record, but a CNAME must be the only record of its name"
            }
            _ => return Ok(()),
        };
        Err(invalid_record(owner, reason))
    }

    /// Rejects a target such as `db.service.consul` without its trailing dot, which would silently
    /// name something in this zone.
    fn check_target(&self, data: &RData) -> Result<(), Problem> {
        let target = match data {
            RData::CNAME(cname) => &cname.0,
            RData::MX(mx) => &mx.exchange,
            RData::SRV(srv) => &srv.target,
            _ => return Ok(()),
        };
        let is_below = |domain: &Name| {
            let Ok(completed) = domain.clone().append_domain(self.apex) else {
                return false;
            };
            // Names of services and nodes have at least two labels before the domain, so
            // `ui.consul` may well be a host of the zone.
            completed.zone_of(target) && target.iter().count() >= completed.iter().count() + 2
        };
        if self.domains.iter().any(is_below) {
            return Err(invalid_record(
                target,
                "is the target, because its name does not end with a dot: add the dot",
            ));
        }
        Ok(())
    }
}

fn invalid_record(name: &Name, reason: &'static str) -> Problem {
    Problem::InvalidRecord {
        name: name.to_ascii(),
        reason,
    }
}
