//! Parses names into questions: service, node, prepared query, address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hickory_proto::rr::{Name, RecordType};

/// A parsed question. Names are in lower case.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Question {
    /// Addresses or ports of a service.
    Service {
        name: String,
        /// Required tag.
        tag: Option<String>,
        /// Datacenter; `None`: the local one.
        dc: Option<String>,
    },
    Node {
        /// Name of the node; may contain dots.
        name: String,
        /// Datacenter; `None`: the local one.
        dc: Option<String>,
    },
    /// The virtual address of a service of another datacenter.
    Virtual { name: String, dc: String },
    /// Result of a prepared query.
    Query {
        /// Name or ID of the query; may contain dots.
        name: String,
        /// Datacenter; `None`: the local one.
        dc: Option<String>,
    },
    /// An address in hexadecimal digits; `None`: the digits are not an address.
    Addr(Option<IpAddr>),
    /// Names with this address.
    Ptr(IpAddr),
    /// A reverse name above those of addresses, such as `0.0.10.in-addr.arpa`. It has no records of
    /// its own.
    AboveAddresses,
    /// SOA record of the zone, for any name in it.
    Soa,
    /// Name servers of the zone.
    Ns,
    /// An empty non-terminal: a name without records above others with some. It must exist (RFC
    /// 8020), since resolvers that query one label at a time stop at a name that does not.
    Empty {
        /// Datacenter, which must exist; `None`: the name always exists.
        dc: Option<String>,
    },
    /// A name in the zone that cannot exist.
    Missing,
    /// A name in another zone.
    Outside,
}

/// A form of names that DNS answers.
pub struct Form {
    /// Syntax for users. Parts in `[]` are optional.
    pub form: &'static str,
    /// An example in the domain `consul`.
    pub example: &'static str,
    /// Record types that it may have.
    pub types: &'static [RecordType],
    /// Meaning of the response.
    pub description: &'static str,
}

const fn form(
    form: &'static str,
    example: &'static str,
    types: &'static [RecordType],
    description: &'static str,
) -> Form {
    Form {
        form,
        example,
        types,
        description,
    }
}

const ADDRESSES: &[RecordType] = &[
    RecordType::A,
    RecordType::AAAA,
    RecordType::SRV,
    RecordType::CNAME,
];

/// All forms that [`parse`] knows, for the reference page. A test queries each example.
pub const FORMS: &[Form] = &[
    form(
        "[<tag>.]<service>.service[.<datacenter>[.dc]].<domain>",
        "v1.web.service.dc2.consul.",
        ADDRESSES,
        "Instances of a service that are not critical (`only_passing`: none in warning), in \
         random order. A tag may hold dots. `any` as the datacenter: the nearest with healthy \
         ones.",
    ),
    form(
        "<port>.port.<service>.service[.<datacenter>[.dc]].<domain>",
        "http.port.web.service.consul.",
        ADDRESSES,
        "The port of that name, of a service that has several.",
    ),
    form(
        "<subset>.subset.<service>.service[.<datacenter>[.dc]].<domain>",
        "v1.subset.web.service.consul.",
        ADDRESSES,
        "The instances in a subset of the service's `service-resolver`. Without a subset of that \
         name, the labels are a tag.",
    ),
    form(
        "_<service>._<tag>[.service][.<datacenter>[.dc]].<domain>",
        "_web._tcp.service.consul.",
        ADDRESSES,
        "The same in RFC 2782's spelling; the tag `_tcp` means none. Without `.service` SRV alone.",
    ),
    form(
        "<node>.node[.<datacenter>[.dc]].<domain>",
        "web-1.node.consul.",
        &[
            RecordType::A,
            RecordType::AAAA,
            RecordType::CNAME,
            RecordType::TXT,
        ],
        "A node's address, and its metadata as TXT (`key=value`; `rfc1035-` keys as the value \
         alone).",
    ),
    form(
        "<query>.query[.<datacenter>[.dc]].<domain>",
        "nearest-web.query.consul.",
        ADDRESSES,
        "What a prepared query finds, by name, ID or template; the TTL is the query's own, if it \
         has one.",
    ),
    form(
        "_<query>._tcp.query[.<datacenter>[.dc]].<domain>",
        "_nearest-web._tcp.query.consul.",
        ADDRESSES,
        "The same in RFC 2782's spelling.",
    ),
    form(
        "<service>.virtual.<datacenter>[.dc].<domain>",
        "db.virtual.dc2.consul.",
        &[RecordType::A],
        "The address on this machine at which programs connect to a service of another \
         datacenter, where that exports it with `connect`.",
    ),
    form(
        "<name>.service, .node or .query.<datacenter>.peer.<domain>",
        "web.service.dc2.peer.consul.",
        ADDRESSES,
        "Consul's names of cluster peering: a linked datacenter is a peer.",
    ),
    form(
        "<hexadecimal digits>.addr.<datacenter>.<domain>",
        "0a000001.addr.dc1.consul.",
        &[RecordType::A, RecordType::AAAA],
        "The address that the digits spell: the target of an SRV record of an instance with an \
         address of its own.",
    ),
    form(
        "<reversed address>.in-addr.arpa, .ip6.arpa",
        "1.0.0.10.in-addr.arpa.",
        &[RecordType::PTR],
        "The nodes of this datacenter with this address, or else its services. Tagged addresses do not count. Failed ones are left out if a live one has it.",
    ),
    form(
        "service, node, query, addr and [.<datacenter>[.dc]].<domain>",
        "service.dc2.consul.",
        &[],
        "NOERROR without records: names stand below it.",
    ),
    form(
        "<part of a reversed address>.in-addr.arpa, .ip6.arpa",
        "0.10.in-addr.arpa.",
        &[],
        "NOERROR without records, unless a recursor knows more: names of addresses stand below it.",
    ),
    form(
        "<domain>",
        "consul.",
        &[RecordType::SOA, RecordType::NS],
        "The zone: its SOA, which is given for any name below it, too; its name servers (three at \
         most) with addresses.",
    ),
];

/// The agent's `domain` and `alt_domain`, as labels in lower case from left to right.
#[derive(Debug, Clone, Default)]
pub struct Domains(Vec<Vec<String>>);

/// Labels that names end in before the datacenter.
const KINDS: [&str; 4] = ["service", "node", "query", "addr"];

impl Domains {
    /// Creates the list from `domain` and `alt_domain`. Trailing dots are ignored, and empty
    /// domains left out.
    pub fn new(domains: &[&str]) -> Self {
        Self(
            domains
                .iter()
                .map(|d| {
                    d.to_lowercase()
                        .split('.')
                        .filter(|l| !l.is_empty())
                        .map(str::to_owned)
                        .collect::<Vec<_>>()
                })
                .filter(|z| !z.is_empty())
                .collect(),
        )
    }

    /// Start of the zone that contains a name, for its SOA record. Resolvers refuse the SOA record
    /// of a zone above the one that they delegate or forward to this agent, so the lowest possible
    /// zone is used. `None`: the name is in no zone.
    pub fn apex(&self, name: &Name) -> Option<Name> {
        let lower = lower(name);
        let labels: Vec<&str> = lower.iter().map(String::as_str).collect();
        let below = match self.strip(&labels) {
            Some(head) => head
                .iter()
                .rposition(|label| KINDS.contains(label))
                .unwrap_or(head.len()),
            None if is_above_addresses(&labels) => 0,
            None => {
                reverse(&labels)?;
                1
            }
        };
        Some(name.trim_to(labels.len() - below))
    }

    /// The domain that contains the name, with the name's case.
    pub fn domain(&self, name: &Name) -> Option<Name> {
        let lower = lower(name);
        let labels: Vec<&str> = lower.iter().map(String::as_str).collect();
        self.strip(&labels)
            .map(|below| name.trim_to(labels.len() - below.len()))
    }

    /// Labels before the zone; `None`: the name is in no zone.
    fn strip<'a, 'b>(&self, labels: &'a [&'b str]) -> Option<&'a [&'b str]> {
        self.0.iter().find_map(|zone| {
            let cut = labels.len().checked_sub(zone.len())?;
            let (head, tail) = labels.split_at_checked(cut)?;
            tail.iter().eq(zone.iter()).then_some(head)
        })
    }
}

fn lower(name: &Name) -> Vec<String> {
    name.iter()
        .map(|l| String::from_utf8(l.to_ascii_lowercase()).unwrap_or_else(|_| ".".into()))
        .collect()
}

/// Parses a name that a person has typed, as for an SRV query. Its domain may be left out.
pub fn parse_typed(name: &str, domains: &[&str]) -> Question {
    let question = |text: &str| {
        let name = Name::from_labels(text.trim_end_matches('.').split('.').map(str::as_bytes));
        name.map_or(Question::Missing, |name| {
            parse(&name, RecordType::SRV, &Domains::new(domains))
        })
    };
    match (question(name), domains.first()) {
        (Question::Outside, Some(domain)) => question(&format!("{name}.{domain}")),
        (found, _) => found,
    }
}

pub fn parse(name: &Name, qtype: RecordType, domains: &Domains) -> Question {
    let lower = lower(name);
    let labels: Vec<&str> = lower.iter().map(String::as_str).collect();
    let Some(labels) = domains.strip(&labels) else {
        return match reverse(&labels) {
            Some(ip) => Question::Ptr(ip),
            None if is_above_addresses(&labels) => Question::AboveAddresses,
            None => Question::Outside,
        };
    };
    match qtype {
        RecordType::SOA => return Question::Soa,
        // At other names, NS records would mean that a child zone begins there.
        RecordType::NS if labels.is_empty() => return Question::Ns,
        _ => {}
    }
    // Such a label would later be taken for two.
    if labels
        .iter()
        .any(|l| l.contains(['.', '/']) || l.contains(char::is_control))
    {
        return Question::Missing;
    }
    in_zone(labels, qtype)
}

fn in_zone(labels: &[&str], qtype: RecordType) -> Question {
    let kind = labels.iter().rposition(|l| {
        matches!(
            *l,
            "service" | "connect" | "virtual" | "ingress" | "node" | "query" | "addr"
        )
    });
    let Some(at) = kind else {
        return without_kind(labels, qtype);
    };
    let (before, rest) = labels.split_at(at);
    let dc = match rest {
        [_] => None,
        [_, dc] | [_, dc, "dc" | "peer"] => Some((*dc).to_owned()),
        _ => return Question::Missing,
    };

    let Some((last, tags)) = before.split_last() else {
        return if rest
            .first()
            .is_some_and(|kind| KINDS.contains(kind) || *kind == "virtual" && dc.is_some())
        {
            Question::Empty { dc }
        } else {
            Question::Missing
        };
    };

    match rest.first().copied() {
        Some("service") => {
            if let [service, tag] = before
                && let Some(question) = rfc2782(service, tag, dc.clone())
            {
                return question;
            }
            let tag = (!tags.is_empty()).then(|| tags.join("."));
            Question::Service {
                name: (*last).to_owned(),
                tag,
                dc,
            }
        }
        Some("node") => Question::Node {
            name: before.join("."),
            dc,
        },
        Some("virtual") if tags.is_empty() => match dc {
            Some(dc) => Question::Virtual {
                name: (*last).to_owned(),
                dc,
            },
            None => Question::Missing,
        },
        Some("query") => match before {
            // As in RFC 2782. The first underscore is optional.
            [name, "_tcp"] => Question::Query {
                name: name.strip_prefix('_').unwrap_or(name).to_owned(),
                dc,
            },
            _ => Question::Query {
                name: before.join("."),
                dc,
            },
        },
        // Invalid digits with the length of an address cannot be a name.
        Some("addr") if tags.is_empty() => match address(last) {
            None if [8, 32].contains(&last.len()) => Question::Missing,
            ip => Question::Addr(ip),
        },
        _ => Question::Missing,
    }
}

/// Names without a label such as `service` or `node`: the zone, datacenters, and those of RFC 2782
/// without `.service`.
fn without_kind(labels: &[&str], qtype: RecordType) -> Question {
    let (before, dc) = match labels {
        [] | ["dc" | "peer"] => return Question::Empty { dc: None },
        [before @ .., last] if last.starts_with('_') && before.len() < 2 => (labels, None),
        [before @ .., dc, "dc" | "peer"] | [before @ .., dc] => (before, Some((*dc).to_owned())),
    };
    match before {
        [] => Question::Empty { dc },
        [tag] if tag.starts_with('_') => Question::Empty { dc },
        [service, tag] => match rfc2782(service, tag, dc.clone()) {
            // The name exists, with SRV records only.
            Some(_) if qtype != RecordType::SRV => Question::Empty { dc },
            Some(question) => question,
            None => Question::Missing,
        },
        _ => Question::Missing,
    }
}

fn rfc2782(service: &str, tag: &str, dc: Option<String>) -> Option<Question> {
    let name = service
        .strip_prefix('_')
        .filter(|n| !n.is_empty())?
        .to_owned();
    let tag = tag.strip_prefix('_')?;
    Some(Question::Service {
        name,
        tag: (tag != "tcp").then(|| tag.to_owned()),
        dc,
    })
}

fn address(hex: &str) -> Option<IpAddr> {
    if !hex.bytes().all(|b| b.is_ascii_hexdigit()) {
        return None;
    }
    match hex.len() {
        8 => u32::from_str_radix(hex, 16)
            .ok()
            .map(|n| Ipv4Addr::from(n).into()),
        32 => u128::from_str_radix(hex, 16)
            .ok()
            .map(|n| Ipv6Addr::from(n).into()),
        _ => None,
    }
}

/// First label of the `.addr.` name of an address.
pub fn address_label(ip: IpAddr) -> String {
    match ip {
        IpAddr::V4(ip) => format!("{:08x}", ip.to_bits()),
        IpAddr::V6(ip) => format!("{:032x}", ip.to_bits()),
    }
}

fn octet(label: &str) -> Option<u8> {
    // `parse` would accept a sign, and any number of leading zeros.
    if label.len() > 3 || label.starts_with('+') {
        return None;
    }
    label.parse().ok()
}

/// Whether the name is a part of a reverse name, so that names of addresses may exist below it.
fn is_above_addresses(labels: &[&str]) -> bool {
    match labels {
        [octets @ .., "in-addr", "arpa"] => {
            (1..4).contains(&octets.len()) && octets.iter().all(|l| octet(l).is_some())
        }
        [nibbles @ .., "ip6", "arpa"] => {
            let is_nibble =
                |label: &&str| label.len() == 1 && label.bytes().all(|b| b.is_ascii_hexdigit());
            (1..32).contains(&nibbles.len()) && nibbles.iter().all(is_nibble)
        }
        _ => false,
    }
}

fn reverse(labels: &[&str]) -> Option<IpAddr> {
    match labels {
        [d, c, b, a, "in-addr", "arpa"] => {
            Some(Ipv4Addr::new(octet(a)?, octet(b)?, octet(c)?, octet(d)?).into())
        }
        [nibbles @ .., "ip6", "arpa"] if nibbles.len() == 32 => {
            let mut bits = 0_u128;
            for nibble in nibbles.iter().rev() {
                if nibble.len() != 1 {
                    return None;
                }
                let digit = u128::from_str_radix(nibble, 16).ok()?;
                bits = bits << 4 | digit;
            }
            Some(Ipv6Addr::from(bits).into())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_name(name: &str, qtype: RecordType) -> Question {
        let domains = Domains::new(&["consul.", "alt.example"]);
        parse(&Name::from_ascii(name).unwrap(), qtype, &domains)
    }
    fn service(name: &str, tag: Option<&str>, dc: Option<&str>) -> Question {
        Question::Service {
            name: name.into(),
            tag: tag.map(Into::into),
            dc: dc.map(Into::into),
        }
    }
    fn empty(dc: Option<&str>) -> Question {
        Question::Empty {
            dc: dc.map(Into::into),
        }
    }
    fn node(name: &str, dc: Option<&str>) -> Question {
        Question::Node {
            name: name.into(),
            dc: dc.map(Into::into),
        }
    }

    #[test]
    fn the_forms_of_the_page_are_understood() {
        for form in FORMS {
            if form.types.is_empty() {
                let question = parse_name(form.example, RecordType::A);
                assert!(
                    matches!(question, Question::Empty { .. } | Question::AboveAddresses),
                    "{}",
                    form.example
                );
            }
            for qtype in form.types {
                let question = parse_name(form.example, *qtype);
                let known = !matches!(
                    question,
                    Question::Missing | Question::Outside | Question::Addr(None)
                );
                assert!(known, "{} {qtype}: {question:?}", form.example);
            }
        }
    }

    #[test]
    fn every_form() {
        use RecordType::{A, NS, SOA, SRV};
        let table = [
            ("web.service.consul.", A, service("web", None, None)),
            ("WEB.Service.ConSul.", A, service("web", None, None)),
            ("web.service.alt.example.", A, service("web", None, None)),
            (
                "web.service.dc2.consul.",
                A,
                service("web", None, Some("dc2")),
            ),
            (
                "web.service.dc2.dc.consul.",
                A,
                service("web", None, Some("dc2")),
            ),
            (
                "web.service.dc2.peer.consul.",
                A,
                service("web", None, Some("dc2")),
            ),
            ("n1.node.dc2.peer.consul.", A, node("n1", Some("dc2"))),
            ("dc2.peer.consul.", A, empty(Some("dc2"))),
            (
                "v1.web.service.consul.",
                A,
                service("web", Some("v1"), None),
            ),
            (
                "Prim.ary.web.service.dc1.consul.",
                A,
                service("web", Some("prim.ary"), Some("dc1")),
            ),
            (
                "web.node.service.consul.",
                A,
                service("node", Some("web"), None),
            ),
            ("_web._tcp.service.consul.", SRV, service("web", None, None)),
            (
                "_web._tcp.service.dc2.consul.",
                A,
                service("web", None, Some("dc2")),
            ),
            (
                "_web._udp.service.consul.",
                SRV,
                service("web", Some("udp"), None),
            ),
            ("_web._v1.consul.", SRV, service("web", Some("v1"), None)),
            ("_web._tcp.consul.", SRV, service("web", None, None)),
            (
                "_web._tcp.dc2.consul.",
                SRV,
                service("web", None, Some("dc2")),
            ),
            ("_web._tcp.consul.", A, empty(None)),
            ("_web._tcp.dc2.dc.consul.", A, empty(Some("dc2"))),
            ("_tcp.consul.", SRV, empty(None)),
            ("_tcp.dc2.consul.", SRV, empty(Some("dc2"))),
            ("web.tcp.consul.", SRV, Question::Missing),
            ("www.example.com.consul.", A, Question::Missing),
            ("web.service.dc1.extra.consul.", A, Question::Missing),
            ("service.consul.", A, empty(None)),
            ("NODE.consul.", A, empty(None)),
            ("query.consul.", A, empty(None)),
            ("service.dc1.consul.", A, empty(Some("dc1"))),
            ("addr.dc1.dc.consul.", A, empty(Some("dc1"))),
            ("dc2.consul.", A, empty(Some("dc2"))),
            ("dc2.dc.consul.", A, empty(Some("dc2"))),
            ("dc.consul.", A, empty(None)),
            ("connect.consul.", A, Question::Missing),
            ("n1.node.consul.", A, node("n1", None)),
            ("dot.ted.node.dc1.consul.", A, node("dot.ted", Some("dc1"))),
            (
                "a.b.query.consul.",
                A,
                Question::Query {
                    name: "a.b".into(),
                    dc: None,
                },
            ),
            (
                "_a._tcp.query.consul.",
                SRV,
                Question::Query {
                    name: "a".into(),
                    dc: None,
                },
            ),
            (
                "a._tcp.query.dc2.consul.",
                SRV,
                Question::Query {
                    name: "a".into(),
                    dc: Some("dc2".into()),
                },
            ),
            (
                "0a000001.addr.consul.",
                A,
                Question::Addr(Some([10, 0, 0, 1].into())),
            ),
            (
                "0a000001.addr.dc9.consul.",
                A,
                Question::Addr(Some([10, 0, 0, 1].into())),
            ),
            ("zz.addr.consul.", A, Question::Addr(None)),
            ("zz000001.addr.consul.", A, Question::Missing),
            ("x.0a000001.addr.consul.", A, Question::Missing),
            ("x.connect.consul.", A, Question::Missing),
            ("x.virtual.consul.", A, Question::Missing),
            (
                "x.virtual.dc2.consul.",
                A,
                Question::Virtual {
                    name: "x".into(),
                    dc: "dc2".into(),
                },
            ),
            ("virtual.dc2.consul.", A, empty(Some("dc2"))),
            ("x.ingress.consul.", A, Question::Missing),
            ("consul.", A, empty(None)),
            ("consul.", SOA, Question::Soa),
            ("anything.below.consul.", SOA, Question::Soa),
            ("consul.", NS, Question::Ns),
            ("service.consul.", NS, empty(None)),
            ("web.service.consul.", NS, service("web", None, None)),
            ("www.example.com.", A, Question::Outside),
            ("www.example.com.", SOA, Question::Outside),
            ("notconsul.", A, Question::Outside),
            (".", A, Question::Outside),
            (
                "1.0.0.10.in-addr.arpa.",
                RecordType::PTR,
                Question::Ptr([10, 0, 0, 1].into()),
            ),
            (
                "256.0.0.10.in-addr.arpa.",
                RecordType::PTR,
                Question::Outside,
            ),
            (
                "0.0.10.in-addr.arpa.",
                RecordType::PTR,
                Question::AboveAddresses,
            ),
            ("10.in-addr.arpa.", A, Question::AboveAddresses),
            ("0.0.d.f.ip6.arpa.", A, Question::AboveAddresses),
            ("in-addr.arpa.", A, Question::Outside),
            ("0-127.0.0.10.in-addr.arpa.", A, Question::Outside),
            ("0-127.0.10.in-addr.arpa.", A, Question::Outside),
            ("10.ip6.arpa.", A, Question::Outside),
        ];
        for (name, qtype, want) in table {
            assert_eq!(parse_name(name, qtype), want, "{name} {qtype}");
        }
    }

    /// Each result is below every zone that may be forwarded to this agent, and contains the name.
    #[test]
    fn zones_of_negative_answers() {
        let domains = Domains::new(&["consul.", "alt.example"]);
        for (name, want) in [
            ("web.service.consul.", Some("service.consul.")),
            ("v1.Web.SERVICE.dc2.Consul.", Some("SERVICE.dc2.Consul.")),
            (
                "web.service.dc2.dc.alt.example.",
                Some("service.dc2.dc.alt.example."),
            ),
            ("service.consul.", Some("service.consul.")),
            ("a.service.node.consul.", Some("node.consul.")),
            ("x.connect.consul.", Some("consul.")),
            ("nothing.alt.example.", Some("alt.example.")),
            ("consul.", Some("consul.")),
            ("1.0.0.10.in-addr.arpa.", Some("0.0.10.in-addr.arpa.")),
            ("0.10.in-addr.arpa.", Some("0.10.in-addr.arpa.")),
            ("www.example.com.", None),
        ] {
            let apex = domains
                .apex(&Name::from_ascii(name).unwrap())
                .map(|name| name.to_ascii());
            assert_eq!(apex.as_deref(), want, "{name}");
        }
    }

    #[test]
    fn ipv6_addresses_are_parsed() {
        let ip: Ipv6Addr = "fd00::1".parse().unwrap();
        let name = format!("{}.addr.consul.", address_label(ip.into()));
        assert_eq!(
            parse_name(&name, RecordType::AAAA),
            Question::Addr(Some(ip.into()))
        );
        let reverse = format!("1.{}0.0.d.f.ip6.arpa.", "0.".repeat(27));
        assert_eq!(
            parse_name(&reverse, RecordType::PTR),
            Question::Ptr(ip.into())
        );
        assert_eq!(address_label([10, 0, 0, 1].into()), "0a000001");
    }

    #[test]
    fn labels_with_dots_and_garbage_are_missing() {
        let domains = Domains::new(&["consul"]);
        for bad in [&b"we.b"[..], b"\xff\xfe", b"a/b", b"a\0b"] {
            let name = Name::from_labels([bad, b"service", b"consul"]).unwrap();
            assert_eq!(
                parse(&name, RecordType::A, &domains),
                Question::Missing,
                "{bad:?}"
            );
        }
    }
}
