//! Resolves a question: from views in memory, or after waiting for them.

use std::net::IpAddr;
use std::time::Instant;

use causeway_agent::failover::{Failover, FailoverQuery, Guard, Selection};
use causeway_agent::tunnel::Tunnel;
use causeway_agent::tunnel::host::{Host, Kind};
use causeway_agent::views::{
    LiveValue, Lookup, NodeView, ServiceView, ViewError, ViewVersion, Views,
};
use causeway_proto::name::ANY;
use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::{DNSClass, RecordType};
use rand::RngExt;

use super::answer::{self, QueryContext, ServiceLookup, Setup};
use super::chain::Chain;
use super::question::{Question, parse};
use super::recursor;
use crate::message::reply::{Reply, ede};
use crate::zones::Match;

/// Maximum TTL, in seconds, of a response that may be out of date (RFC 8767, section 4).
const MAX_STALE_TTL: u32 = 30;
/// The service whose instances are the servers.
const SERVERS_SERVICE: &str = "consul";

/// The data that a reply was made from. Tells whether the reply is still valid.
#[derive(Debug)]
pub struct Source {
    /// Current version of the view.
    pub view_version: std::sync::Arc<ViewVersion>,
    /// Version of the view when the reply was made.
    pub version: u64,
    /// Number of instances that can come first.
    pub orders: usize,
    /// The choice of datacenter by failover, which may change.
    pub guard: Option<Guard>,
    /// Addressing of services in other datacenters, with its version when the reply was made.
    pub addressing: Option<(std::sync::Arc<ViewVersion>, u64)>,
}

impl Source {
    /// Whether the reply is still valid.
    pub fn is_current(&self) -> bool {
        self.view_version.version() == self.version
            && self.guard.as_ref().is_none_or(Guard::is_valid)
            && self
                .addressing
                .as_ref()
                .is_none_or(|(addressing, version)| addressing.version() == *version)
    }

    /// Whether the view's stream is silent, so that a reply must say how old it is.
    pub fn is_silent(&self, now: Instant) -> bool {
        self.view_version.silence(now).is_some()
    }

    /// Marks the view and the choice of failover as used.
    pub fn touch(&self, now: Instant) {
        self.view_version.touch(now);
        if let Some(guard) = &self.guard {
            guard.touch(now);
        }
    }
}

/// A reply made from memory.
#[derive(Debug)]
pub struct ImmediateReply {
    /// The reply.
    pub reply: Reply,
    /// Set if the reply may be cached until the source changes.
    pub source: Option<Source>,
}

impl From<Reply> for ImmediateReply {
    fn from(reply: Reply) -> Self {
        Self {
            reply,
            source: None,
        }
    }
}

fn dc<'a>(setup: &'a Setup, dc: Option<&'a str>) -> &'a str {
    dc.unwrap_or(&setup.config.datacenter)
}

/// Whether a view may be used: it is connected, or not too old.
fn is_usable<T>(setup: &Setup, live: &LiveValue<T>, now: Instant) -> bool {
    let config = &setup.config;
    live.up || (config.allow_stale && live.age(now).is_none_or(|age| age <= config.max_stale))
}

fn too_old() -> Reply {
    Reply {
        ede: Some(ede::NO_REACHABLE_AUTHORITY),
        ..Reply::empty(ResponseCode::ServFail)
    }
}

/// The content of a view, or the reason for its absence.
type LookupResult<T> = Result<LiveValue<T>, ViewError>;

/// The content in memory; `None`: the query must wait for it.
fn in_memory<T>(result: Lookup<T>) -> Option<LookupResult<T>> {
    match result {
        Lookup::Warm(live) => Some(Ok(live)),
        Lookup::Failed(error) => Some(Err(error)),
        Lookup::Cold => None,
    }
}

fn from_live<T>(
    setup: &Setup,
    live: LiveValue<T>,
    now: Instant,
    orders: usize,
    make: impl FnOnce(&T) -> Reply,
) -> ImmediateReply {
    if !is_usable(setup, &live, now) {
        return too_old().into();
    }

    let mut reply = make(&live.value);
    if let Some(age) = live.age(now) {
        let reason = if live.up {
            "are silent"
        } else {
            "cannot be reached now"
        };
        let text = format!(
            "its servers {reason}; last heard from {} s ago",
            age.as_secs()
        );
        // The name may exist by now. After a failure, clients ask their next name server; after
        // NXDOMAIN they do not.
        if reply.code == ResponseCode::NXDomain {
            let code = ResponseCode::ServFail;
            return Reply {
                ede: Some(ede::NO_REACHABLE_AUTHORITY),
                ede_text: text,
                ..Reply::empty(code)
            }
            .into();
        }
        if reply.ede.is_none() {
            reply.ede = Some(ede::STALE_ANSWER);
            reply.ede_text = text;
        }
        let records = reply.answers.iter_mut().chain(&mut reply.authorities);
        for record in records.chain(reply.glue.iter_mut().map(|(_, record)| record)) {
            record.ttl = record.ttl.min(MAX_STALE_TTL);
        }
        return reply.into();
    }

    let cacheable = reply.code == ResponseCode::NoError
        && reply.authorities.is_empty()
        && reply.follow.is_none();
    let source = cacheable.then_some(Source {
        view_version: live.view_version,
        version: live.version,
        orders,
        guard: None,
        addressing: None,
    });
    ImmediateReply { reply, source }
}

/// Input for failover; `None`: the question names a datacenter.
fn failover_query<'a>(
    setup: &Setup,
    name: &'a str,
    tags: &'a [String],
    dc: Option<&str>,
) -> Option<FailoverQuery<'a>> {
    let any = dc == Some(ANY);
    (any || dc.is_none()).then_some(FailoverQuery {
        name,
        tags,
        strict: setup.config.only_passing,
        any,
    })
}

/// The service, with the datacenter to ask.
fn lookup<'a>(
    setup: &'a Setup,
    question: &'a Question,
    selection: Option<&'a Selection>,
) -> Option<ServiceLookup<'a>> {
    let Question::Service {
        name,
        tag,
        dc: named,
    } = question
    else {
        return None;
    };
    let selected = selection.and_then(|selection| selection.datacenter.as_deref());
    let named = named.as_deref().filter(|_| selection.is_none());
    let reports_datacenter = selection.is_some_and(|selection| selection.change_count.is_some());
    Some(ServiceLookup {
        name,
        tag: tag.as_deref(),
        dc: dc(setup, selected.or(named)),
        reports_datacenter,
    })
}

/// The tunnel to other datacenters, if the client runs on this machine and the name exists there.
fn tunnel_to<'a, T>(
    setup: &'a Setup,
    context: &QueryContext,
    dc: &str,
    found: &LookupResult<T>,
    exists: impl Fn(&T) -> bool,
) -> Option<&'a Tunnel> {
    let any = found.as_ref().is_ok_and(|live| exists(&live.value));
    setup
        .tunnel
        .as_ref()
        .filter(|_| context.local && any && dc != setup.config.datacenter)
}

fn has_instances(view: &ServiceView) -> bool {
    !view.instances.is_empty()
}

fn node_exists(view: &NodeView) -> bool {
    view.node.is_some()
}

/// Version of the addressing that a reply depends on.
fn addressing_version(tunnel: Option<&Tunnel>) -> Option<(std::sync::Arc<ViewVersion>, u64)> {
    tunnel.map(|tunnel| {
        (
            tunnel.view_version().clone(),
            tunnel.view_version().version(),
        )
    })
}

/// Makes the reply for a service. `first`: see [`answer::service`].
fn service(
    setup: &Setup,
    context: &QueryContext,
    of: ServiceLookup<'_>,
    found: LookupResult<ServiceView>,
    now: Instant,
    first: Option<usize>,
    rng: &mut impl RngExt,
) -> ImmediateReply {
    match found {
        Ok(live) => {
            let orders = live.value.instances.len();
            from_live(setup, live, now, orders, |view| {
                answer::service(setup, context, of, view, first, rng)
            })
        }
        Err(error) => answer::failed(setup, context, &error).into(),
    }
}

/// Makes the reply for a node.
fn node(
    setup: &Setup,
    context: &QueryContext,
    dc: &str,
    found: LookupResult<NodeView>,
    now: Instant,
) -> ImmediateReply {
    match found {
        Ok(live) => from_live(setup, live, now, 1, |view| {
            answer::node(setup, context, dc, view)
        }),
        Err(error) => answer::failed(setup, context, &error).into(),
    }
}

/// Makes the reply for the zone. Without a view of the servers, only the SOA record is available.
fn zone(
    setup: &Setup,
    context: &QueryContext,
    question: &Question,
    servers: LookupResult<ServiceView>,
    now: Instant,
    rng: &mut impl RngExt,
) -> ImmediateReply {
    let dc = &setup.config.datacenter;
    let mut make = |servers: &ServiceView| match question {
        Question::Soa => answer::soa(setup, context, servers, dc, rng),
        _ => answer::ns(setup, context, servers, dc, rng),
    };
    match servers {
        Ok(live) => from_live(setup, live, now, 1, make).reply.into(),
        Err(_) => make(&ServiceView::default()).into(),
    }
}

/// Makes a reply from memory; `None`: the query must wait. `first`: see [`answer::service`].
pub fn cached(
    setup: &Setup,
    views: &Views,
    failover: Option<&Failover>,
    context: &QueryContext,
    now: Instant,
    first: Option<usize>,
    rng: &mut impl RngExt,
) -> Option<ImmediateReply> {
    let ready = cached_step(setup, views, failover, context, now, first, rng)?;
    if ready.reply.follow.is_none() {
        return Some(ready);
    }

    let mut chain = Chain::new(setup, context, ready.reply);
    while let Some(next) = chain.next_query() {
        chain.append(cached_step(setup, views, failover, &next, now, None, rng)?.reply);
    }
    Some(chain.finish().into())
}

/// Makes the reply for one name from memory, without following its CNAME.
fn cached_step(
    setup: &Setup,
    views: &Views,
    failover: Option<&Failover>,
    context: &QueryContext,
    now: Instant,
    first: Option<usize>,
    rng: &mut impl RngExt,
) -> Option<ImmediateReply> {
    let question = parse(&context.owner, context.qtype, &setup.domains);
    if let Some(reply) = without_views(setup, context, &question) {
        return reply.map(ImmediateReply::from);
    }

    let ready = match &question {
        Question::Service {
            name,
            tag,
            dc: in_dc,
        } => {
            let request = failover.and_then(|f| {
                Some((
                    f,
                    failover_query(setup, name, tag.as_slice(), in_dc.as_deref())?,
                ))
            });
            let selection = match request {
                None => None,
                Some((failover, request)) => Some(failover.cached_selection(request, now)?),
            };
            let of = lookup(setup, &question, selection.as_ref())?;
            let found = in_memory(views.cached_service(of.dc, name))?;
            let tunnel = tunnel_to(setup, context, of.dc, &found, has_instances);
            let addressing = addressing_version(tunnel);
            if tunnel.is_some_and(|tunnel| {
                tunnel
                    .cached_addressing(of.dc, Kind::Service, name)
                    .is_none()
            }) {
                return None;
            }
            let mut ready = service(setup, context, of, found, now, first, rng);
            ready.source = ready.source.map(|source| Source {
                addressing,
                ..source
            });
            match selection.map(|selection| selection.guard) {
                // Not cacheable.
                Some(None) => ready.source = None,
                Some(guard) => ready.source = ready.source.map(|source| Source { guard, ..source }),
                None => {}
            }
            ready
        }
        Question::Node { name, dc: in_dc } => {
            let dc = dc(setup, in_dc.as_deref());
            let found = in_memory(views.cached_node(dc, name))?;
            let tunnel = tunnel_to(setup, context, dc, &found, node_exists);
            let addressing = addressing_version(tunnel);
            if tunnel.is_some_and(|tunnel| tunnel.cached_addressing(dc, Kind::Node, name).is_none())
            {
                return None;
            }
            let mut ready = node(setup, context, dc, found, now);
            ready.source = ready.source.map(|source| Source {
                addressing,
                ..source
            });
            ready
        }
        Question::Soa | Question::Ns => {
            let servers =
                in_memory(views.cached_service(&setup.config.datacenter, SERVERS_SERVICE))?;
            zone(setup, context, &question, servers, now, rng)
        }
        _ => return None,
    };
    Some(ready)
}

/// Replies without views; `Some(None)`: the query must wait.
fn without_views(
    setup: &Setup,
    context: &QueryContext,
    question: &Question,
) -> Option<Option<Reply>> {
    if matches!(context.qtype, RecordType::AXFR | RecordType::IXFR)
        && !matches!(question, Question::Outside)
    {
        return Some(Some(Reply::empty(ResponseCode::NotImp)));
    }
    if let Some((matched, reply)) = in_static_zone(setup, context, question) {
        return Some(match (question, matched) {
            // The catalog may know an address that the file does not list.
            (Question::Ptr(_), Match::Wildcard | Match::Delegated | Match::Missing) => None,
            // For the same reason, names above addresses exist (RFC 8020).
            (Question::AboveAddresses, Match::Missing) => Some(Reply {
                code: ResponseCode::NoError,
                ..reply
            }),
            _ => Some(reply),
        });
    }

    Some(match question {
        Question::Missing => Some(answer::missing(setup, context)),
        Question::Empty { dc }
            if dc
                .as_ref()
                .is_none_or(|dc| *dc == setup.config.datacenter || dc == ANY) =>
        {
            Some(answer::no_data(setup, context))
        }
        Question::Empty { .. } => None,
        Question::Addr(ip) => Some(answer::addr(setup, context, *ip)),
        Question::AboveAddresses if setup.config.recursors.is_empty() => {
            Some(answer::no_data(setup, context))
        }
        Question::Outside if setup.config.recursors.is_empty() => Some(answer::refused()),
        Question::Outside | Question::AboveAddresses | Question::Ptr(_) => None,
        Question::Query { .. } | Question::Virtual { .. } => None,
        Question::Service { .. } | Question::Node { .. } | Question::Soa | Question::Ns => {
            return None;
        }
    })
}

/// The reply of a static zone; `None`: the name is in none, or it is delegated and recursors can
/// resolve it.
fn in_static_zone(
    setup: &Setup,
    context: &QueryContext,
    question: &Question,
) -> Option<(Match, Reply)> {
    // Static zones never overlap the agent's domains.
    if !matches!(
        question,
        Question::Outside | Question::AboveAddresses | Question::Ptr(_)
    ) {
        return None;
    }
    let found = setup.config.zones.lookup(&context.owner, context.qtype);
    found.filter(|(matched, _)| *matched != Match::Delegated || setup.config.recursors.is_empty())
}

/// Resolves a question until the deadline; SERVFAIL if the data is not available by then.
pub async fn resolve(
    setup: &Setup,
    views: &Views,
    failover: Option<&Failover>,
    context: &QueryContext,
    tcp: bool,
    deadline: Instant,
    clock: fn() -> Instant,
) -> Reply {
    let reply = resolve_step(setup, views, failover, context, tcp, deadline, clock).await;
    let mut chain = Chain::new(setup, context, reply);
    while let Some(next) = chain.next_query() {
        chain.append(
            Box::pin(resolve_step(
                setup, views, failover, &next, tcp, deadline, clock,
            ))
            .await,
        );
    }
    chain.finish()
}

/// Resolves one name, without following its CNAME.
async fn resolve_step(
    setup: &Setup,
    views: &Views,
    failover: Option<&Failover>,
    context: &QueryContext,
    tcp: bool,
    deadline: Instant,
    clock: fn() -> Instant,
) -> Reply {
    let question = parse(&context.owner, context.qtype, &setup.domains);
    if let Some(Some(reply)) = without_views(setup, context, &question) {
        return reply;
    }

    let failed = |error: ViewError| answer::failed(setup, context, &error);
    match &question {
        Question::Service {
            name,
            tag,
            dc: in_dc,
        } => {
            let request = failover.and_then(|f| {
                Some((
                    f,
                    failover_query(setup, name, tag.as_slice(), in_dc.as_deref())?,
                ))
            });
            let selection = match request {
                None => None,
                Some((failover, request)) => Some(failover.decide(request, deadline).await),
            };
            let Some(of) = lookup(setup, &question, selection.as_ref()) else {
                return answer::missing(setup, context);
            };
            let found = views.live_service(of.dc, name, deadline).await;
            if let Some(tunnel) = tunnel_to(setup, context, of.dc, &found, has_instances) {
                // The reply looks up the result.
                let _ = tunnel
                    .decide(&Host::new(of.dc, Kind::Service, name), deadline)
                    .await;
            }
            service(
                setup,
                context,
                of,
                found,
                clock(),
                None,
                &mut rng(context, clock()),
            )
            .reply
        }
        Question::Node { name, dc: in_dc } => {
            let dc = dc(setup, in_dc.as_deref());
            let found = views.live_node(dc, name, deadline).await;
            if let Some(tunnel) = tunnel_to(setup, context, dc, &found, node_exists) {
                let _ = tunnel
                    .decide(&Host::new(dc, Kind::Node, name), deadline)
                    .await;
            }
            node(setup, context, dc, found, clock()).reply
        }
        Question::Soa | Question::Ns => {
            let servers = views
                .live_service(&setup.config.datacenter, SERVERS_SERVICE, deadline)
                .await;
            zone(
                setup,
                context,
                &question,
                servers,
                clock(),
                &mut rng(context, clock()),
            )
            .reply
        }
        Question::Virtual { name, dc } => {
            let found = views.live_service(dc, name, deadline).await;
            let address = match tunnel_to(setup, context, dc, &found, has_instances) {
                Some(tunnel) => {
                    tunnel
                        .virtual_address(&Host::new(dc, Kind::Service, name), deadline)
                        .await
                }
                None => Ok(None),
            };
            match found {
                Ok(live) => {
                    from_live(setup, live, clock(), 1, |_| {
                        answer::at_virtual_name(setup, context, name, address)
                    })
                    .reply
                }
                Err(error) => failed(error),
            }
        }
        Question::Query { name, dc: in_dc } => {
            let in_dc = in_dc.as_deref().filter(|dc| *dc != setup.config.datacenter);
            match views
                .prepared(
                    in_dc,
                    name,
                    (&setup.config.node_name, context.from),
                    clock(),
                    deadline,
                )
                .await
            {
                Ok(Some(reply)) => Reply {
                    by_client: !reply.instances.is_empty(),
                    ..answer::prepared(setup, context, &reply)
                },
                Ok(None) => answer::missing(setup, context),
                Err(error) => failed(error),
            }
        }
        Question::Empty { dc } => match views.service_names(dc.as_deref(), deadline).await {
            Err(
                error @ (ViewError::NoPath(_)
                | ViewError::Deadline
                | ViewError::Stopped
                | ViewError::Other { .. }),
            ) => failed(error),
            // An unreachable datacenter exists as well.
            Ok(_)
            | Err(ViewError::Unreachable(_) | ViewError::TooOld { .. } | ViewError::Denied) => {
                answer::no_data(setup, context)
            }
        },
        Question::Ptr(ip) => reverse(setup, views, context, *ip, tcp, deadline).await,
        Question::AboveAddresses => match recurse(setup, context, tcp, deadline).await {
            // Resolvers that query one label at a time would conclude that no address exists below
            // it (RFC 8020).
            reply if reply.code == ResponseCode::NXDomain => answer::no_data(setup, context),
            reply => reply,
        },
        _ => recurse(setup, context, tcp, deadline).await,
    }
}

/// Resolves an address that no zone file lists by name: from the catalog, else from its static
/// zone, else by the recursors.
async fn reverse(
    setup: &Setup,
    views: &Views,
    context: &QueryContext,
    ip: IpAddr,
    tcp: bool,
    deadline: Instant,
) -> Reply {
    let failure = match views.reverse_lookup(ip, deadline).await {
        Ok(owners) if !owners.is_empty() => {
            let in_dc = |names: &[String]| -> Vec<(String, String)> {
                names
                    .iter()
                    .map(|n| (n.clone(), setup.config.datacenter.clone()))
                    .collect()
            };
            return answer::ptr(
                setup,
                context,
                &in_dc(&owners.nodes),
                &in_dc(&owners.services),
            );
        }
        Ok(_) => None,
        Err(error) => Some(answer::failed(setup, context, &error)),
    };

    if let Some((_, reply)) = in_static_zone(setup, context, &Question::Ptr(ip)) {
        // While the catalog is unreachable, neither a wildcard nor NXDOMAIN is known to be right.
        return failure
            .filter(|failure| failure.code == ResponseCode::ServFail)
            .unwrap_or(reply);
    }
    if setup.config.recursors.is_empty() {
        return failure.unwrap_or_else(|| answer::missing(setup, context));
    }
    let reply = recurse(setup, context, tcp, deadline).await;
    // No other resolver knows the addresses of this datacenter.
    failure
        .filter(|_| reply.code == ResponseCode::NXDomain)
        .unwrap_or(reply)
}

/// Seeds the shuffle. It needs no cryptographic randomness.
fn rng(context: &QueryContext, now: Instant) -> rand::rngs::SmallRng {
    use std::hash::{BuildHasher, RandomState};

    use rand::SeedableRng;
    rand::rngs::SmallRng::seed_from_u64(RandomState::new().hash_one((context.unix, now)))
}

async fn recurse(setup: &Setup, context: &QueryContext, tcp: bool, deadline: Instant) -> Reply {
    let mut query = Query::query(context.owner.clone(), context.qtype);
    query.set_query_class(DNSClass::IN);
    let payload = context
        .udp
        .filter(|_| context.edns)
        .and_then(|size| u16::try_from(size).ok());
    let request = recursor::forward(
        &setup.config,
        &setup.connections,
        &query,
        payload,
        context.dnssec,
        tcp,
    );
    let answer = tokio::time::timeout_at(deadline.into(), request)
        .await
        .ok()
        .flatten();
    let mut reply = Reply {
        authoritative: false,
        ..Reply::empty(ResponseCode::ServFail)
    };
    if let Some(answer) = answer {
        reply.code = answer.metadata.response_code;
        reply.truncated = answer.metadata.truncation;
        reply.authentic = answer.metadata.authentic_data;
        reply.answers = answer.answers;
        reply.authorities = answer.authorities;
        reply.glue = answer.additionals.into_iter().map(|r| (0, r)).collect();
    }
    reply
}
