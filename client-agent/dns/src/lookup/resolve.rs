//! Resolves a question: from views in memory, or after waiting for them.

use std::net::IpAddr;
use std::time::Instant;

use causeway_agent::resolver::RuleError;
use causeway_agent::resolver::runtime::{Guard, Resolver, Selection};
use causeway_agent::views::{LiveValue, Lookup, ServiceView, ViewError, ViewVersion, Views};
use causeway_proto::name::ANY;
use causeway_tunnel::Addressing;
use causeway_tunnel::Remote;
use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::{DNSClass, RecordType};
use rand::RngExt;

use super::answer::{self, QueryContext, ServiceLookup, Setup};
use super::chain::Chain;
use super::question::{Question, parse};
use super::recursor;
use super::service_name::ServiceName;
use super::steering::Client;
use super::steering::{asker, remote_node, remote_service};
use crate::message::reply::{Reply, ede};
use crate::zones::Match;

/// Maximum TTL, in seconds, of a response that may be out of date (RFC 8767, section 4).
const MAX_STALE_TTL: u32 = 30;
/// The service whose instances are the servers.
const SERVERS_SERVICE: &str = "consul";

/// The data that a reply was made from. Tells whether the reply is still valid.
#[derive(Debug)]
pub struct Source {
    pub view_version: std::sync::Arc<ViewVersion>,
    /// Version of the view when the reply was made.
    pub version: u64,
    /// Number of instances that can come first.
    pub orders: usize,
    /// The choice of datacenter by failover, which may change.
    pub guard: Option<Guard>,
    /// Addressing of services in other datacenters, with its version when the reply was made.
    pub addressing: Option<(std::sync::Arc<ViewVersion>, u64)>,
    /// The same for the local view of a service, if a member has the address of a remote instance.
    pub local: Option<(std::sync::Arc<ViewVersion>, u64)>,
}

impl Source {
    /// Whether the reply is still valid.
    pub fn is_current(&self) -> bool {
        let mut others = self.addressing.iter().chain(&self.local);
        self.view_version.version() == self.version
            && self.guard.as_ref().is_none_or(Guard::is_valid)
            && others.all(|(other, version)| other.version() == *version)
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
        if let Some((local, _)) = &self.local {
            local.touch(now);
        }
    }
}

/// A reply made from memory.
#[derive(Debug)]
pub struct ImmediateReply {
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
    if !cacheable {
        return ImmediateReply {
            reply,
            source: None,
        };
    }
    let source = Some(Source {
        view_version: live.view_version,
        version: live.version,
        orders,
        guard: None,
        addressing: None,
        local: None,
    });
    ImmediateReply { reply, source }
}

/// Only clients on this machine get virtual addresses, so a resolver must not give them its cached
/// reply about another datacenter, or theirs to others.
fn by_client(setup: &Setup, datacenter: &str, mut reply: Reply) -> Reply {
    reply.by_client |=
        setup.tunnel.is_some() && !datacenter.eq_ignore_ascii_case(&setup.config.datacenter);
    reply
}

/// Makes the reply for a service. `first`: see [`answer::service`].
fn service(
    setup: &Setup,
    context: &QueryContext,
    (resolver, selection, addressing): (Option<&Resolver>, &Selection, &Addressing),
    mut live: LiveValue<ServiceView>,
    now: Instant,
    first: Option<usize>,
    rng: &mut impl RngExt,
) -> ImmediateReply {
    let matcher = selection
        .plan
        .answer_matcher(&selection.target, &live.value);
    // Read first, so that a change during the following step invalidates the reply.
    let mut local = None;
    if let Some(resolver) = resolver
        && selection.is_chosen()
        && let Lookup::Warm(view) = resolver
            .views()
            .cached_service(resolver.datacenter(), &selection.target.id.service)
    {
        local = Some((view.view_version, view.version));
    }
    let usable = asker(setup, context).without_neighbours(selection, &live.value, addressing);
    let is_cacheable = usable.is_none() || local.is_some();
    match usable {
        Some(Ok(rest)) => live.value = rest.into(),
        Some(Err(overlap)) => return answer::unavailable(&overlap).into(),
        // No address overlaps, so the reply does not depend on the local view.
        None => local = None,
    }
    let lookup = ServiceLookup {
        name: &selection.plan.request.service,
        matcher: &matcher,
        addressing,
        dc: &selection.target.id.datacenter,
        reports_datacenter: selection.change_count.is_some(),
    };
    let orders = live.value.instances.len();
    let mut ready = from_live(setup, live, now, orders, |view| {
        let mut reply = answer::service(setup, context, lookup, view, first, rng);
        reply.by_client |= selection.steering.is_some();
        by_client(setup, lookup.dc, reply)
    });
    if !is_cacheable {
        ready.source = None;
    } else if let Some(source) = &mut ready.source {
        source.local = local;
    }
    if ready.reply.code != ResponseCode::NXDomain || !selection.plan.can_fail_over() {
        return ready;
    }
    // Neither reply is cached, because no version changes when a limit refuses a view.
    match resolver.and_then(|resolver| resolver.limit(selection)) {
        Some(refusal) => answer::unavailable(&refusal).into(),
        None => ready.reply.into(),
    }
}

/// Makes the reply for a service from memory; `None`: the query must wait.
fn cached_service(
    setup: &Setup,
    (views, resolver): (&Views, Option<&Resolver>),
    selection: Selection,
    context: &QueryContext,
    now: Instant,
    first: Option<usize>,
    rng: &mut impl RngExt,
) -> Option<ImmediateReply> {
    // The way to a target depends on its exports and on the members here, even for a client without
    // virtual addresses.
    let mut exports = None;
    if let Some(tunnel) = setup.tunnel.as_ref()
        && (selection.steering.is_some() || selection.is_chosen())
    {
        let view_version = tunnel.view_version();
        exports = Some((view_version.clone(), view_version.version()));
    }
    let client = Client {
        setup,
        views,
        context,
    };
    client.asker().note(&selection);
    let selection = selection.for_known_caller(|to| client.cached_way(to, now))?;
    let id = &selection.target.id;
    let live = match in_memory(views.cached_service(&id.datacenter, &id.service))? {
        Ok(live) => live,
        Err(error) => return Some(answer::failed(setup, context, &error).into()),
    };
    if client.asker().awaits_local_view(&selection, &live.value) {
        return None;
    }
    let remote = remote_service(setup, context, &selection, &live, now);
    let version = exports.or_else(|| remote.as_ref().map(Remote::version));
    let addressing = remote.map_or(Some(Addressing::Direct), |remote| remote.cached())?;

    let mut ready = service(
        setup,
        context,
        (resolver, &selection, &addressing),
        live,
        now,
        first,
        rng,
    );
    // Without a guard, the answer must not be cached.
    if selection.guard.is_none() {
        ready.source = None;
    } else if let Some(source) = &mut ready.source {
        source.addressing = version;
        source.guard = selection.guard;
    }
    Some(ready)
}

/// Makes the reply for a node from memory; `None`: the query must wait.
fn cached_node(
    setup: &Setup,
    views: &Views,
    context: &QueryContext,
    (dc, name): (&str, &str),
    now: Instant,
) -> Option<ImmediateReply> {
    let live = match in_memory(views.cached_node(dc, name))? {
        Ok(live) => live,
        Err(error) => return Some(answer::failed(setup, context, &error).into()),
    };
    let remote = remote_node(setup, context, dc, &live, now);
    let version = remote.as_ref().map(Remote::version);
    let addressing = remote.map_or(Some(Addressing::Direct), |remote| remote.cached())?;

    let mut ready = from_live(setup, live, now, 1, |view| {
        by_client(
            setup,
            dc,
            answer::node(setup, context, dc, view, &addressing),
        )
    });
    ready.source = ready.source.map(|source| Source {
        addressing: version,
        ..source
    });
    Some(ready)
}

/// Waits for the target of a name and for its view. The error is the reply.
#[expect(
    clippy::result_large_err,
    reason = "the error is the reply, which the caller returns as it is"
)]
async fn live_target(
    setup: &Setup,
    (views, resolver): (&Views, Option<&Resolver>),
    context: &QueryContext,
    name: ServiceName<'_>,
    deadline: Instant,
    clock: fn() -> Instant,
) -> Result<(Selection, LiveValue<ServiceView>), Reply> {
    let selection = name.select(setup, resolver, deadline).await;
    let selection = selection.map_err(|error| match error {
        RuleError::NotKnown => answer::unreachable(&error),
        error => answer::unavailable(&error),
    })?;
    let client = Client {
        setup,
        views,
        context,
    };
    client.asker().note(&selection);
    let selection = selection
        .for_caller(|to| client.way(to, clock(), deadline))
        .await;
    let id = &selection.target.id;
    let live = views
        .live_service(&id.datacenter, &id.service, deadline)
        .await;
    let live = live.map_err(|error| answer::failed(setup, context, &error))?;
    Ok((selection, live))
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
    resolver: Option<&Resolver>,
    context: &QueryContext,
    now: Instant,
    first: Option<usize>,
    rng: &mut impl RngExt,
) -> Option<ImmediateReply> {
    let ready = cached_step(setup, views, resolver, context, now, first, rng)?;
    if ready.reply.follow.is_none() {
        return Some(ready);
    }

    let mut chain = Chain::new(setup, context, ready.reply);
    while let Some(next) = chain.next_query() {
        chain.append(cached_step(setup, views, resolver, &next, now, None, rng)?.reply);
    }
    Some(chain.finish().into())
}

/// Makes the reply for one name from memory, without following its CNAME.
fn cached_step(
    setup: &Setup,
    views: &Views,
    resolver: Option<&Resolver>,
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
        Question::Service { name, tag, dc } => {
            let name = ServiceName {
                service: name,
                tag: tag.as_deref(),
                datacenter: dc.as_deref(),
            };
            match name.cached_selection(setup, resolver, now) {
                Ok(selection) => cached_service(
                    setup,
                    (views, resolver),
                    selection?,
                    context,
                    now,
                    first,
                    rng,
                )?,
                Err(error) => answer::unavailable(&error).into(),
            }
        }
        Question::Node { name, dc: in_dc } => cached_node(
            setup,
            views,
            context,
            (dc(setup, in_dc.as_deref()), name),
            now,
        )?,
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
    // The agent's domains go before a zone that contains them.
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
    resolver: Option<&Resolver>,
    context: &QueryContext,
    tcp: bool,
    deadline: Instant,
    clock: fn() -> Instant,
) -> Reply {
    let reply = resolve_step(setup, views, resolver, context, tcp, deadline, clock).await;
    let mut chain = Chain::new(setup, context, reply);
    while let Some(next) = chain.next_query() {
        chain.append(
            Box::pin(resolve_step(
                setup, views, resolver, &next, tcp, deadline, clock,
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
    resolver: Option<&Resolver>,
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
        Question::Service { name, tag, dc } => {
            let name = ServiceName {
                service: name,
                tag: tag.as_deref(),
                datacenter: dc.as_deref(),
            };
            let (selection, live) =
                match live_target(setup, (views, resolver), context, name, deadline, clock).await {
                    Ok(found) => found,
                    Err(reply) => return reply,
                };
            let remote = remote_service(setup, context, &selection, &live, clock());
            let addressing = Remote::decide(remote, deadline).await;
            let asker = asker(setup, context);
            asker.read_local_view(&selection, &live.value).await;
            service(
                setup,
                context,
                (resolver, &selection, &addressing),
                live,
                clock(),
                None,
                &mut rng(context, clock()),
            )
            .reply
        }
        Question::Node { name, dc: in_dc } => {
            let dc = dc(setup, in_dc.as_deref());
            let live = match views.live_node(dc, name, deadline).await {
                Ok(live) => live,
                Err(error) => return failed(error),
            };
            let addressing =
                Remote::decide(remote_node(setup, context, dc, &live, clock()), deadline).await;
            from_live(setup, live, clock(), 1, |view| {
                by_client(
                    setup,
                    dc,
                    answer::node(setup, context, dc, view, &addressing),
                )
            })
            .reply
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
        Question::Virtual { name: service, dc } => {
            let name = ServiceName {
                service,
                tag: None,
                datacenter: Some(dc),
            };
            let (selection, live) =
                match live_target(setup, (views, resolver), context, name, deadline, clock).await {
                    Ok(found) => found,
                    Err(reply) => return reply,
                };
            let remote = remote_service(setup, context, &selection, &live, clock());
            let addressing = Remote::decide_virtual(remote, deadline).await;
            from_live(setup, live, clock(), 1, |_| {
                by_client(
                    setup,
                    dc,
                    answer::at_virtual_name(setup, context, service, &addressing),
                )
            })
            .reply
        }
        Question::Query { name, dc: in_dc } => {
            let in_dc = in_dc.as_deref().filter(|dc| *dc != setup.config.datacenter);
            let client = Client {
                setup,
                views,
                context,
            };
            match client.execute(in_dc, name, deadline, clock).await {
                Ok(Some((result, addressing))) => Reply {
                    by_client: !result.instances.is_empty(),
                    ..answer::prepared(setup, context, &result, &addressing)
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
        return match failure {
            Some(failure) if failure.code == ResponseCode::ServFail => failure,
            _ => reply,
        };
    }
    if setup.config.recursors.is_empty() {
        return failure.unwrap_or_else(|| answer::missing(setup, context));
    }
    let reply = recurse(setup, context, tcp, deadline).await;
    // No other resolver knows the addresses of this datacenter.
    if reply.code == ResponseCode::NXDomain {
        return failure.unwrap_or(reply);
    }
    reply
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
    let payload = match context.udp {
        Some(size) if context.edns => u16::try_from(size).ok(),
        _ => None,
    };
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
