//! Builds the records of a response from views. Randomness and time are arguments.

use std::collections::{BTreeMap, HashSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use causeway_agent::resolver::Matcher;
use causeway_agent::sync::VERSION_META;
use causeway_agent::views::{NodeView, ServiceView, ViewError};
use causeway_api::wan_address::{address_of_family, node_address, service_address};
use causeway_proto::catalog::{Node, Service, ServiceHealth};
use causeway_proto::name::is_dns;
use causeway_proto::query::ExecuteReply;
use causeway_proto::selector::{Selector, named_port};
use causeway_tunnel::{Addressing, Tunnel};
use causeway_util::duration;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::{A, AAAA, CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use rand::RngExt;
use rand::seq::SliceRandom;

use super::question::{Domains, address_label};
use super::recursor::{Connections, Dnssec};
use crate::config::Config;
use crate::message::reply::{Reply, Style, ede};

/// Maximum number of addresses in a response, before it is truncated to the message size.
const MAX_ADDRESSES: usize = 4096;
/// Maximum number of SRV records in a response, before it is truncated to the message size.
const MAX_SRV_RECORDS: usize = 1024;

/// Maximum length of the reason in a response, which must fit into 512 bytes with the question.
const MAX_REASON_BYTES: usize = 200;

/// Configuration and values derived from it.
#[derive(Debug, Clone)]
pub struct Setup {
    pub config: Config,
    /// The agent's `domain` and `alt_domain`.
    pub domains: Domains,
    pub domain: Name,
    /// Connections to encrypted upstream resolvers.
    pub connections: Arc<Connections>,
    /// The tunnel to services of other datacenters; `None`: off.
    pub tunnel: Option<Tunnel>,
    ns: Name,
    hostmaster: Name,
}

/// A configured domain that is not a DNS name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("domain {0:?} is not a DNS name: use letters, digits and - in labels of at most 63 bytes")]
pub struct DomainError(pub String);

impl Setup {
    /// Validates a configuration.
    pub fn new(mut config: Config) -> Result<Self, DomainError> {
        config.datacenter = config.datacenter.to_lowercase();
        let plain = config.domain.trim_end_matches('.').to_lowercase();
        let bad = || DomainError(config.domain.clone());
        if !is_dns(&plain) {
            return Err(bad());
        }
        if !config.alt_domain.is_empty() && !is_dns(config.alt_domain.trim_end_matches('.')) {
            return Err(DomainError(config.alt_domain.clone()));
        }
        let name = |s: String| Name::from_ascii(s).map_err(|_| bad());
        Ok(Self {
            domains: Domains::new(&[&config.domain, &config.alt_domain]),
            domain: name(format!("{plain}."))?,
            connections: Arc::default(),
            tunnel: None,
            ns: name(format!("ns.{plain}."))?,
            hostmaster: name(format!("hostmaster.{plain}."))?,
            config,
        })
    }

    /// Options for encoding responses.
    pub fn style(&self) -> Style {
        Style {
            compress: !self.config.disable_compression,
            truncate: self.config.enable_truncate,
            recursion_available: !self.config.recursors.is_empty(),
        }
    }

    /// Start of the zone that contains this name.
    fn apex(&self, name: &Name) -> Name {
        self.domains
            .apex(name)
            .unwrap_or_else(|| self.domain.clone())
    }

    fn soa(&self, context: &QueryContext) -> Record {
        let soa = &self.config.soa;
        let number = |n: u32| i32::try_from(n).unwrap_or(i32::MAX);
        let serial = u32::try_from(context.unix & u64::from(u32::MAX)).unwrap_or(0);
        let data = SOA::new(
            self.ns.clone(),
            self.hostmaster.clone(),
            serial,
            number(soa.refresh),
            number(soa.retry),
            number(soa.expire),
            soa.min_ttl,
        );
        Record::from_rdata(self.apex(&context.owner), soa.min_ttl, RData::SOA(data))
    }

    /// Whether addresses of this datacenter are replaced by their `wan` ones.
    fn translates(&self, dc: &str) -> bool {
        self.config.translate_wan_addrs && !dc.eq_ignore_ascii_case(&self.config.datacenter)
    }

    fn below(&self, prefix: &str) -> Option<Name> {
        Name::from_ascii(prefix)
            .ok()?
            .append_domain(&self.domain)
            .ok()
    }

    fn node_name(&self, node: &str, dc: &str) -> Option<Name> {
        if is_dns(node) {
            self.below(&format!("{node}.node.{dc}"))
        } else {
            None
        }
    }

    fn addr_name(&self, ip: IpAddr, dc: &str) -> Option<Name> {
        self.below(&format!("{}.addr.{dc}", address_label(ip)))
    }
}

/// Name, type, transport and client of a query.
#[derive(Debug, Clone)]
pub struct QueryContext {
    /// Name in the question, with the client's case.
    pub owner: Name,
    pub qtype: RecordType,
    /// For UDP, the maximum size of the response; `None`: any other transport.
    pub udp: Option<usize>,
    /// Whether the client supports EDNS.
    pub edns: bool,
    /// Unix time in seconds, which is the serial number of the SOA record.
    pub unix: u64,
    /// Whether the client runs on this machine.
    pub local: bool,
    /// Client address: the EDNS subnet, else the source of the query; `None`: not determined yet.
    pub from: Option<IpAddr>,
    /// DNSSEC flags for upstream resolvers.
    pub dnssec: Dnssec,
}

impl QueryContext {
    /// Maximum number of answers. Further ones count as left out.
    fn max_answers(&self, config: &Config, limit: usize) -> usize {
        match self.udp {
            None => limit,
            // Also for clients that request the minimum size with EDNS.
            Some(size) if size <= 512 => config.udp_answer_limit.clamp(1, 8),
            Some(size) => limit.min(size / 12 + 1),
        }
    }
}

/// The name does not exist (NXDOMAIN).
pub fn missing(setup: &Setup, context: &QueryContext) -> Reply {
    let mut reply = Reply::empty(ResponseCode::NXDomain);
    reply.authorities.push(setup.soa(context));
    reply
}

/// The name exists without records of this type (NODATA).
pub fn no_data(setup: &Setup, context: &QueryContext) -> Reply {
    let mut reply = Reply::empty(ResponseCode::NoError);
    reply.authorities.push(setup.soa(context));
    reply
}

/// The data is not available.
pub fn failed(setup: &Setup, context: &QueryContext, error: &ViewError) -> Reply {
    match error {
        ViewError::NoPath(_) => missing(setup, context),
        ViewError::Denied => Reply {
            ede: Some(ede::PROHIBITED),
            ..missing(setup, context)
        },
        ViewError::TooOld { .. } => Reply {
            ede: Some(ede::NETWORK_ERROR),
            ede_text: error.to_string(),
            ..Reply::empty(ResponseCode::ServFail)
        },
        ViewError::Unreachable(_)
        | ViewError::Deadline
        | ViewError::Stopped
        | ViewError::Other { .. } => Reply {
            ede: Some(ede::NO_REACHABLE_AUTHORITY),
            ..Reply::empty(ResponseCode::ServFail)
        },
    }
}

/// The name cannot be answered, for a reason that an operator has to remove. Clients would cache
/// NXDOMAIN.
pub fn unavailable(reason: &impl ToString) -> Reply {
    let mut ede_text = reason.to_string();
    while ede_text.len() > MAX_REASON_BYTES {
        ede_text.pop();
    }
    Reply {
        ede: Some(ede::OTHER),
        ede_text,
        ..Reply::empty(ResponseCode::ServFail)
    }
}

/// The name cannot be answered until the agent reaches somebody.
pub fn unreachable(reason: &impl ToString) -> Reply {
    Reply {
        ede: Some(ede::NO_REACHABLE_AUTHORITY),
        ..unavailable(reason)
    }
}

/// The name belongs to another zone, and there are no upstream resolvers.
pub fn refused() -> Reply {
    Reply {
        authoritative: false,
        ..Reply::empty(ResponseCode::Refused)
    }
}

/// The address in an `.addr.` name. As in Consul 1.8, the record is returned for any type.
pub fn addr(setup: &Setup, context: &QueryContext, ip: Option<IpAddr>) -> Reply {
    let mut reply = Reply::empty(ResponseCode::NoError);
    reply.answers.extend(ip.map(|ip| {
        Record::from_rdata(
            context.owner.clone(),
            setup.config.node_ttl(),
            address_rdata(ip),
        )
    }));
    reply
}

/// Names with an address; NXDOMAIN if there are none.
pub fn ptr(
    setup: &Setup,
    context: &QueryContext,
    nodes: &[(String, String)],
    services: &[(String, String)],
) -> Reply {
    let names = nodes
        .iter()
        .filter_map(|(node, dc)| setup.node_name(node, dc));
    let names = names.chain(
        services
            .iter()
            .filter_map(|(s, dc)| setup.below(&format!("{s}.service.{dc}"))),
    );
    let mut reply = Reply::empty(ResponseCode::NoError);
    reply.answers = names
        .map(|n| Record::from_rdata(context.owner.clone(), 0, RData::PTR(PTR(n))))
        .collect();
    if reply.answers.is_empty() {
        missing(setup, context)
    } else {
        reply
    }
}

/// The zone's SOA record, with its name servers in the authority section.
pub fn soa(
    setup: &Setup,
    context: &QueryContext,
    servers: &ServiceView,
    dc: &str,
    rng: &mut impl RngExt,
) -> Reply {
    let mut reply = ns(setup, context, servers, dc, rng);
    reply.authorities = std::mem::replace(&mut reply.answers, vec![setup.soa(context)]);
    for (answer_index, _) in &mut reply.glue {
        *answer_index = 0;
    }
    reply
}

/// The zone's name servers: up to three servers of the datacenter.
pub fn ns(
    setup: &Setup,
    context: &QueryContext,
    servers: &ServiceView,
    dc: &str,
    rng: &mut impl RngExt,
) -> Reply {
    let ttl = setup.config.node_ttl();
    let domain = setup
        .domains
        .domain(&context.owner)
        .unwrap_or_else(|| setup.domain.clone());
    let healthy = Matcher::default();
    let mut up: Vec<_> = healthy
        .select(dc, servers)
        .map(|server| server.instance)
        .collect();
    up.shuffle(rng);
    let mut reply = Reply::empty(ResponseCode::NoError);
    for node in up.iter().filter_map(|i| i.node.as_ref()) {
        let Some(target) = setup.node_name(&node.name.to_lowercase(), dc) else {
            continue;
        };
        if reply.answers.len() == 3 {
            break;
        }
        if let Addr::Ip(ip) = parse_address(node_address(node, setup.translates(dc))) {
            reply.glue.push((
                reply.answers.len(),
                Record::from_rdata(target.clone(), ttl, address_rdata(ip)),
            ));
        }
        reply.answers.push(Record::from_rdata(
            domain.clone(),
            ttl,
            RData::NS(NS(target)),
        ));
    }
    reply
}

pub fn node(
    setup: &Setup,
    context: &QueryContext,
    dc: &str,
    view: &NodeView,
    addressing: &Addressing,
) -> Reply {
    let Some(node) = &view.node else {
        return missing(setup, context);
    };
    let ttl = setup.config.node_ttl();
    let mut reply = Reply::empty(ResponseCode::NoError);
    if context.qtype == RecordType::SRV {
        return reply;
    }

    let is_requested = |t: RecordType| context.qtype == t || context.qtype == RecordType::ANY;
    let found = match addressing {
        Addressing::Virtual(address) => Addr::Ip((*address).into()),
        Addressing::Listener(address) => Addr::Ip((*address.ip()).into()),
        Addressing::Direct => address_for(context.qtype, node, None, setup.translates(dc)),
        Addressing::Unavailable(_) | Addressing::Unknown(_) if context.qtype == RecordType::TXT => {
            Addr::Nowhere
        }
        Addressing::Unavailable(reason) => return unavailable(reason),
        Addressing::Unknown(reason) => return unreachable(reason),
    };
    match found {
        Addr::Ip(ip) if is_requested(kind(ip)) => {
            reply.answers.push(Record::from_rdata(
                context.owner.clone(),
                ttl,
                address_rdata(ip),
            ));
        }
        Addr::Host(host)
            if [RecordType::A, RecordType::AAAA, RecordType::CNAME]
                .into_iter()
                .any(is_requested) =>
        {
            reply.answers.push(Record::from_rdata(
                context.owner.clone(),
                ttl,
                RData::CNAME(CNAME(host.clone())),
            ));
            reply.follow = (context.qtype != RecordType::CNAME).then_some(host);
        }
        Addr::Ip(_) | Addr::Host(_) | Addr::Nowhere => {}
    }

    let records = metadata_records(node, &context.owner, ttl);
    if is_requested(RecordType::TXT) {
        reply.answers.extend(records);
    } else if setup.config.enable_additional_node_meta_txt {
        reply.glue.extend(records.map(|t| (0, t)));
    }
    reply
}

#[derive(Debug, Clone, Copy)]
pub struct ServiceLookup<'a> {
    /// Name, in lower case.
    pub name: &'a str,
    /// The conditions on its instances.
    pub matcher: &'a Matcher,
    pub addressing: &'a Addressing,
    pub dc: &'a str,
    /// Whether TXT queries return the datacenter, because failover chose it.
    pub reports_datacenter: bool,
}

impl ServiceLookup<'_> {
    /// The port that the tag names, if any.
    fn named_port(&self, service: &Service) -> Option<i32> {
        named_port(service, &self.matcher.selector().port_name)
    }

    fn port(&self, service: &Service) -> i32 {
        self.named_port(service).unwrap_or(service.port)
    }
}

/// A selected instance with its weight.
type Weighted<'a> = (&'a ServiceHealth, u16);

/// Records of a service. `first`: index of the instance that comes first, modulo their number;
/// `None`: random.
pub fn service(
    setup: &Setup,
    context: &QueryContext,
    lookup: ServiceLookup<'_>,
    view: &ServiceView,
    first: Option<usize>,
    rng: &mut impl RngExt,
) -> Reply {
    let config = &setup.config;
    let selected = lookup.matcher.select(lookup.dc, view);
    let mut instances: Vec<Weighted<'_>> =
        selected.map(|one| (&**one.instance, one.weight)).collect();
    if instances.is_empty() {
        return if is_above_others(lookup, view) {
            no_data(setup, context)
        } else {
            missing(setup, context)
        };
    }

    if lookup.reports_datacenter && context.qtype == RecordType::TXT {
        let mut reply = Reply::empty(ResponseCode::NoError);
        // Fails for texts over 255 bytes. Names of datacenters are shorter.
        let text = TXT::try_from(format!("datacenter={}", lookup.dc)).ok();
        let record = |text| {
            Record::from_rdata(
                context.owner.clone(),
                config.ttl_of(lookup.name),
                RData::TXT(text),
            )
        };
        reply.answers.extend(text.map(record));
        return reply;
    }

    let count = instances.len();
    instances.swap(
        0,
        first.map_or_else(|| rng.random_range(0..count), |first| first % count),
    );
    instances[1..].shuffle(rng);

    let ttl = config.ttl_of(lookup.name);
    if let Some(reply) = through_tunnel(setup, context, lookup, &instances, ttl) {
        return reply;
    }
    if context.qtype == RecordType::SRV {
        srv(setup, context, lookup, &instances, None)
    } else {
        addresses(setup, context, lookup, &instances, None)
    }
}

/// Records of a selection with a virtual address, which serves all its instances. `None`: it keeps
/// the addresses of the catalog.
fn through_tunnel(
    setup: &Setup,
    context: &QueryContext,
    lookup: ServiceLookup<'_>,
    instances: &[Weighted<'_>],
    ttl: u32,
) -> Option<Reply> {
    match lookup.addressing {
        Addressing::Direct => None,
        Addressing::Virtual(address) => Some(at_address(
            setup,
            context,
            lookup,
            (*address, None),
            instances,
            ttl,
        )),
        Addressing::Listener(at) => Some(at_address(
            setup,
            context,
            lookup,
            (*at.ip(), Some(at.port())),
            instances,
            ttl,
        )),
        Addressing::Unavailable(reason) => Some(unavailable(reason)),
        Addressing::Unknown(reason) => Some(unreachable(reason)),
    }
}

/// `only_port`: the port that serves all instances, whatever their own.
fn at_address(
    setup: &Setup,
    context: &QueryContext,
    lookup: ServiceLookup<'_>,
    (address, only_port): (Ipv4Addr, Option<u16>),
    instances: &[Weighted<'_>],
    ttl: u32,
) -> Reply {
    let mut reply = Reply::empty(ResponseCode::NoError);
    let record = RData::A(A(address));
    match context.qtype {
        RecordType::A | RecordType::ANY => {
            reply
                .answers
                .push(Record::from_rdata(context.owner.clone(), ttl, record));
        }
        RecordType::SRV => {
            let Some(target) = setup.addr_name(address.into(), lookup.dc) else {
                return no_data(setup, context);
            };
            // A port has the weight of all instances behind it, and the place of the first one.
            let mut ports = Vec::new();
            let mut weights = BTreeMap::<u16, u32>::new();
            for (instance, weight) in instances {
                let port = instance
                    .service
                    .as_ref()
                    .and_then(|service| u16::try_from(lookup.port(service)).ok());
                if let Some(port) = port.filter(|port| *port > 0) {
                    let port = only_port.unwrap_or(port);
                    if !weights.contains_key(&port) {
                        ports.push(port);
                    }
                    *weights.entry(port).or_default() += u32::from(*weight);
                }
            }
            let divisor = weights
                .values()
                .max()
                .map_or(1, |max| max.div_ceil(u16::MAX.into()).max(1));
            for port in ports {
                let weight = u16::try_from(weights[&port].div_ceil(divisor)).unwrap_or(u16::MAX);
                let data = RData::SRV(SRV::new(1, weight, port, target.clone()));
                reply
                    .answers
                    .push(Record::from_rdata(context.owner.clone(), ttl, data));
            }
            reply
                .glue
                .push((0, Record::from_rdata(target, ttl, record)));
        }
        _ => return no_data(setup, context),
    }
    reply
}

/// Records of a `.virtual.` name, which exists only if the service can be connected to.
pub fn at_virtual_name(
    setup: &Setup,
    context: &QueryContext,
    service: &str,
    addressing: &Addressing,
) -> Reply {
    let address = match addressing {
        Addressing::Virtual(address) => *address,
        Addressing::Listener(address) => *address.ip(),
        Addressing::Direct => return missing(setup, context),
        Addressing::Unavailable(reason) => return unavailable(reason),
        Addressing::Unknown(reason) => return unreachable(reason),
    };
    if !matches!(context.qtype, RecordType::A | RecordType::ANY) {
        return no_data(setup, context);
    }
    let record = Record::from_rdata(
        context.owner.clone(),
        setup.config.ttl_of(service),
        RData::A(A(address)),
    );
    Reply {
        answers: vec![record],
        ..Reply::empty(ResponseCode::NoError)
    }
}

/// Whether other names exist below this one although the service or tag does not: `_tcp.service` is
/// above the names of RFC 2782, and `ary.web.service` above those of the tag `prim.ary`.
fn is_above_others(lookup: ServiceLookup<'_>, view: &ServiceView) -> bool {
    let selector = lookup.matcher.selector();
    let Some(tag) = selector.tags.first().map(String::as_str) else {
        return selector.port_name.is_empty() && lookup.name.starts_with('_');
    };
    let has_suffix = |full: &String| {
        full.to_lowercase()
            .strip_suffix(tag)
            .is_some_and(|rest| rest.ends_with('.'))
    };
    view.instances
        .iter()
        .filter_map(|i| i.service.as_ref())
        .any(|service| service.tags.iter().any(has_suffix))
}

/// Result of a prepared query: all instances in its order, with its TTL. If it is empty because a
/// datacenter was unreachable, that does not prove that the name does not exist.
pub fn prepared(
    setup: &Setup,
    context: &QueryContext,
    found: &ExecuteReply,
    addressing: &Addressing,
) -> Reply {
    if found.instances.is_empty() {
        if found.unreachable {
            return Reply {
                ede: Some(ede::NO_REACHABLE_AUTHORITY),
                ..Reply::empty(ResponseCode::ServFail)
            };
        }
        return missing(setup, context);
    }
    let selector = found.query.as_ref().map(Selector::from).unwrap_or_default();
    let weight = |instance: &ServiceHealth| {
        let service = instance.service.as_ref()?;
        // A server of an earlier release does not say which checks its query ignores.
        let by_health = selector.check_health(service, &instance.checks);
        by_health
            .or_else(|_| selector.check_health(service, []))
            .ok()
    };
    let instances: Vec<_> = found
        .instances
        .iter()
        .map(|instance| (instance, weight(instance).unwrap_or(1)))
        .collect();
    let name = found.service.to_lowercase();
    let lookup = ServiceLookup {
        name: &name,
        matcher: &Matcher::default(),
        addressing,
        dc: &found.datacenter,
        reports_datacenter: false,
    };
    let ttl = duration::parse(&found.dns_ttl)
        .ok()
        .map(|ttl| u32::try_from(ttl.as_secs()).unwrap_or(u32::MAX));
    let ttl = ttl.filter(|_| !found.dns_ttl.is_empty());
    let virtual_ttl = ttl.unwrap_or_else(|| setup.config.ttl_of(&name));
    if let Some(reply) = through_tunnel(setup, context, lookup, &instances, virtual_ttl) {
        return reply;
    }
    if context.qtype == RecordType::SRV {
        srv(setup, context, lookup, &instances, ttl)
    } else {
        addresses(setup, context, lookup, &instances, ttl)
    }
}

/// `ttl`: from a prepared query; `None`: as configured for the service.
fn addresses(
    setup: &Setup,
    context: &QueryContext,
    lookup: ServiceLookup<'_>,
    instances: &[Weighted<'_>],
    ttl: Option<u32>,
) -> Reply {
    let config = &setup.config;
    let ttl = ttl.unwrap_or_else(|| config.ttl_of(lookup.name));
    let any = context.qtype == RecordType::ANY;
    let mut limit = context.max_answers(config, MAX_ADDRESSES);
    let limited = config.a_record_limit > 0 && config.a_record_limit <= limit;
    if limited {
        limit = config.a_record_limit;
    }

    let mut reply = Reply::empty(ResponseCode::NoError);
    let translate = setup.translates(lookup.dc);
    let mut seen = HashSet::new();
    let mut host = None;
    for (instance, _) in instances {
        let (Some(service), Some(node)) = (&instance.service, &instance.node) else {
            continue;
        };
        match address_for(context.qtype, node, Some(service), translate) {
            Addr::Ip(ip) if (any || kind(ip) == context.qtype) && seen.insert(ip) => {
                if reply.answers.len() == limit {
                    reply.truncated = !limited;
                    break;
                }
                reply.answers.push(Record::from_rdata(
                    context.owner.clone(),
                    ttl,
                    address_rdata(ip),
                ));
            }
            Addr::Host(name) if host.is_none() => host = Some(name),
            Addr::Ip(_) | Addr::Host(_) | Addr::Nowhere => {}
        }
    }

    let addresses = [
        RecordType::A,
        RecordType::AAAA,
        RecordType::ANY,
        RecordType::CNAME,
    ];
    if reply.answers.is_empty()
        && addresses.contains(&context.qtype)
        && let Some(host) = host
    {
        reply.answers.push(Record::from_rdata(
            context.owner.clone(),
            ttl,
            RData::CNAME(CNAME(host.clone())),
        ));
        reply.follow = (context.qtype != RecordType::CNAME).then_some(host);
    }
    if reply.answers.is_empty() {
        no_data(setup, context)
    } else {
        reply
    }
}

fn srv(
    setup: &Setup,
    context: &QueryContext,
    lookup: ServiceLookup<'_>,
    instances: &[Weighted<'_>],
    ttl: Option<u32>,
) -> Reply {
    let config = &setup.config;
    let (ttl, node_ttl) = ttl.map_or_else(
        || (config.ttl_of(lookup.name), config.node_ttl()),
        |ttl| (ttl, ttl),
    );
    let limit = context.max_answers(config, MAX_SRV_RECORDS);
    let mut reply = Reply::empty(ResponseCode::NoError);
    let translate = setup.translates(lookup.dc);
    let mut seen = HashSet::new();
    let mut glued = HashSet::new();

    for (instance, weight) in instances {
        let (Some(service), Some(node)) = (&instance.service, &instance.node) else {
            continue;
        };
        if !seen.insert((&node.name, &service.address, lookup.port(service))) {
            continue;
        }

        let (own, port) = service_address(service, translate);
        let port = lookup.named_port(service).unwrap_or(port);
        let (target, glue) = if own.is_empty() {
            match parse_address(node_address(node, translate)) {
                // A node whose name is not a DNS name has a name made from its address.
                Addr::Ip(ip) => (
                    setup
                        .node_name(&node.name, lookup.dc)
                        .or_else(|| setup.addr_name(ip, lookup.dc)),
                    Some(ip),
                ),
                Addr::Host(host) => (Some(host), None),
                Addr::Nowhere => (None, None),
            }
        } else {
            match parse_address(own) {
                Addr::Ip(ip) => (setup.addr_name(ip, lookup.dc), Some(ip)),
                Addr::Host(host) => (Some(host), None),
                Addr::Nowhere => (None, None),
            }
        };
        let Some(target) = target else { continue };
        if reply.answers.len() == limit {
            reply.truncated = true;
            break;
        }

        let at = reply.answers.len();
        let port = u16::try_from(port).unwrap_or(0);
        let data = SRV::new(1, *weight, port, target.clone());
        reply.answers.push(Record::from_rdata(
            context.owner.clone(),
            ttl,
            RData::SRV(data),
        ));

        if let Some(ip) = glue
            && glued.insert(target.clone())
        {
            reply
                .glue
                .push((at, Record::from_rdata(target, node_ttl, address_rdata(ip))));
        }
        if config.enable_additional_node_meta_txt
            && !node.meta.is_empty()
            && let Some(name) = setup.node_name(&node.name, lookup.dc)
            && glued.insert(
                Name::from_ascii("txt")
                    .ok()
                    .and_then(|t| t.append_domain(&name).ok())
                    .unwrap_or_default(),
            )
        {
            reply
                .glue
                .extend(metadata_records(node, &name, node_ttl).map(|t| (at, t)));
        }
    }

    if reply.answers.is_empty() {
        no_data(setup, context)
    } else {
        reply
    }
}

enum Addr {
    Ip(IpAddr),
    Host(Name),
    Nowhere,
}

fn parse_address(address: &str) -> Addr {
    if let Ok(ip) = address.parse::<IpAddr>() {
        return Addr::Ip(ip);
    }
    let plain = address.trim_end_matches('.');
    if !is_dns(plain) {
        return Addr::Nowhere;
    }
    match Name::from_ascii(plain) {
        Ok(mut name) => {
            name.set_fqdn(true);
            Addr::Host(name)
        }
        Err(_) => Addr::Nowhere,
    }
}

/// The main address of a node or an instance, or a tagged one if only that fits the question.
fn address_for(qtype: RecordType, node: &Node, service: Option<&Service>, translate: bool) -> Addr {
    let own = service
        .map(|service| service_address(service, translate).0)
        .filter(|own| !own.is_empty());
    let main = parse_address(own.unwrap_or_else(|| node_address(node, translate)));
    if !qtype.is_ip_addr() || !matches!(main, Addr::Ip(ip) if kind(ip) != qtype) {
        return main;
    }
    let tagged = address_of_family(node, service, translate, qtype == RecordType::AAAA);
    tagged.map_or(main, parse_address)
}

fn kind(ip: IpAddr) -> RecordType {
    if ip.is_ipv4() {
        RecordType::A
    } else {
        RecordType::AAAA
    }
}

fn address_rdata(ip: IpAddr) -> RData {
    match ip {
        IpAddr::V4(ip) => RData::A(A(ip)),
        IpAddr::V6(ip) => RData::AAAA(AAAA(ip)),
    }
}

/// A node's metadata as TXT records. The version is left out: it takes space in every response and
/// helps no client.
fn metadata_records<'a>(
    node: &'a Node,
    owner: &'a Name,
    ttl: u32,
) -> impl Iterator<Item = Record> + 'a {
    node.meta
        .iter()
        .filter(|(key, _)| *key != VERSION_META)
        .filter_map(move |(key, value)| {
            let text = if key.starts_with("rfc1035-") {
                value.clone()
            } else {
                rfc1464(key, value)
            };
            // Maximum length of a string in a TXT record.
            let parts: Vec<&[u8]> = if text.is_empty() {
                vec![b""]
            } else {
                text.as_bytes().chunks(255).collect()
            };
            let text = TXT::try_new(parts.into_iter()).ok()?;
            Some(Record::from_rdata(owner.clone(), ttl, RData::TXT(text)))
        })
}

/// `key=value`, with backquotes before special characters (RFC 1464).
fn rfc1464(key: &str, value: &str) -> String {
    let mut text = String::with_capacity(key.len() + value.len() + 1);
    let inner = key.trim_matches([' ', '\t']);
    let start = key.find(inner).unwrap_or(0);
    for (at, c) in key.char_indices() {
        let outer = at < start || at >= start + inner.len();
        if c == '`' || c == '=' || (outer && matches!(c, ' ' | '\t')) {
            text.push('`');
        }
        text.push(c);
    }
    text.push('=');
    text.push_str(&value.replace('`', "``"));
    text
}
