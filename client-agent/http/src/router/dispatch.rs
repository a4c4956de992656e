//! The life of a request, in one function: configured access, endpoint, token, body, handler.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use causeway_agent::acl::{AclError, Acls};
use causeway_proto::access::{Access, Kind, Permission};
use causeway_proto::meta::ResponseMeta;
use causeway_proto::rejection::Reason;
use causeway_proto::trace::Trace;
use causeway_util::quota::Quotas;
use http::request::Parts;
use http::{Method, StatusCode};
use parking_lot::Mutex;

use super::audit;
use super::endpoints::{BodyLimit, Endpoint, EndpointMatch, Right};
use super::large_reads::LargeReads;
use super::request_body::{self, RequestBody};
use crate::call::backend::Context;
use crate::call::coalesce::QueryKey;
use crate::call::coalesce::in_flight::{Coalescer, Next};
use crate::call::{Call, acl_failure, headed, timed_out};
use crate::message::failure::Failure;
use crate::message::params;
use crate::message::reply::Reply;

/// Snapshot archives in flight: the maximum for one client address, and in total. Each is as large
/// as the whole state.
const ARCHIVE_LIMITS: (usize, usize) = (2, 4);

/// State shared by all requests.
pub(super) struct Shared {
    pub(super) context: Arc<Context>,
    pub(super) coalescer: Coalescer,
    pub(super) large: LargeReads,
    /// Datacenters, in lower case, that have answered a request with `?peer=`.
    pub(super) peers: Mutex<BTreeSet<String>>,
    /// Archives in flight, by client address.
    pub(super) archives: Arc<Quotas<Option<IpAddr>>>,
}

/// A request before its body.
pub(super) struct Head<'a> {
    pub(super) parts: &'a Parts,
    /// `None`: no endpoint matches its path.
    pub(super) found: Option<EndpointMatch<'a>>,
    /// Address of the client; `None`: a process of this machine, by a UNIX socket.
    pub(super) from: Option<IpAddr>,
    /// When the request arrived.
    pub(super) now: Instant,
    pub(super) trace: Trace,
}

/// Answers a request. The body is read last, after every check that can refuse the request.
pub(super) async fn answer<B: RequestBody>(
    shared: &Shared,
    head: Head<'_>,
    body: B,
) -> Result<Reply, Failure> {
    let Head {
        parts,
        found,
        from,
        now,
        trace,
    } = head;
    let ctx = &*shared.context;
    let method = &parts.method;
    let headers = &parts.headers;
    let path = parts.uri.path();

    let blocked = |failure: &Failure| {
        audit::blocked(
            ctx,
            method,
            found.map(|found| found.endpoint),
            from,
            failure,
        )
    };
    ctx.access.admit(method, path, from).inspect_err(blocked)?;
    let browsers = &ctx.access.browsers;
    browsers.admit_host(headers).inspect_err(blocked)?;
    // The files of the web interface are public, so it can load and show why the API refuses it.
    if let Some(ui) = &ctx.web_ui
        && let Some(reply) = ui.answer(method, path, headers).await
    {
        return reply;
    }
    browsers
        .admit_origin(method, headers)
        .inspect_err(blocked)?;

    let Some(found) = found else {
        return Err(no_endpoint(path));
    };
    let endpoint = found.endpoint;
    let params = found.params(parts.uri.query().unwrap_or_default());
    if let Some(reply) = found.check(method, &params, headers)? {
        return Ok(reply);
    }

    let rest = String::new();
    let body_to_come = Bytes::new();
    let discovery = endpoint.discovery();
    let mut call = Call {
        ctx,
        method,
        headers,
        params,
        rest,
        body: body_to_come,
        now,
        trace,
        from,
        identity: None,
        discovery,
        left: None,
    };
    if let Err(refused) = admit(&mut call, found).await {
        audit::not_admitted(&call, endpoint, &refused);
        // A client that is still sending does not read the response before it has sent the whole
        // body.
        request_body::discard(parts, body).await;
        return Err(refused);
    }

    let _archive = match endpoint.body {
        BodyLimit::Archive => Some(
            shared
                .archives
                .try_reserve(from, 1, ARCHIVE_LIMITS.0, ARCHIVE_LIMITS.1)
                .ok_or_else(|| {
                    Failure::new(
                        StatusCode::TOO_MANY_REQUESTS,
                        "too many snapshots are in progress: retry when they have finished",
                    )
                })?,
        ),
        _ => None,
    };
    if request_body::expected(parts, &body) {
        call.body = Box::pin(request_body::read(
            parts,
            body,
            &ctx.body_limits,
            endpoint.body,
        ))
        .await?;
    }

    let pending = audit::begin(&call, endpoint);
    let result = if endpoint.coalesces(method) {
        coalesced(shared, &mut call, endpoint, path).await
    } else {
        respond(&call, endpoint).await
    };
    audit::finish(pending, &call, endpoint, &result);
    result
}

fn no_endpoint(path: &str) -> Failure {
    Failure::not_found(match path.strip_prefix("/v1/") {
        Some(name) => format!("/v1/{name} is not an endpoint of this agent\n"),
        None => "not found: the API is below /v1/\n".to_owned(),
    })
}

/// Decodes the path, and checks the client's token where this agent can.
async fn admit(call: &mut Call<'_>, found: EndpointMatch<'_>) -> Result<(), Failure> {
    call.rest = params::unescape(found.rest, false)
        .ok_or_else(|| Failure::bad("Invalid path: not UTF-8, or a damaged %-escape"))?;
    if call.rest.contains(char::is_control) && !call.ctx.any_character {
        return Err(Failure::bad("Invalid path: it has control characters"));
    }
    let ctx = call.ctx;
    match &ctx.acls {
        Some(acls) => Box::pin(authorize(call, acls, found.endpoint.right)).await,
        None => Ok(()),
    }
}

/// Resolves the client's token, and checks the right that the endpoint needs.
async fn authorize(call: &mut Call<'_>, acls: &Acls, right: Right) -> Result<(), Failure> {
    let access = if *call.method == Method::GET {
        Access::Read
    } else {
        Access::Write
    };

    let by_servers = match right {
        Right::Open | Right::Servers => true,
        Right::Snapshot => access == Access::Read,
        _ => false,
    };
    if by_servers {
        return Ok(());
    }

    let meta = call.meta()?;
    // Another datacenter has tokens of its own, and checks them itself.
    if right == Right::Snapshot && meta.datacenter.is_some() {
        return Ok(());
    }
    let allows_anybody = || meta.token.is_none() && call.ctx.info.acl_default_policy == "allow";
    call.identity = match acls.resolve(meta.token.as_deref()).await {
        Ok(identity) => Some(identity),
        Err(AclError::Unanswered(..)) if right == Right::Doctor && allows_anybody() => {
            return Ok(());
        }
        Err(error) => return Err(acl_failure(error)),
    };

    let node = &call.ctx.info.node_name;
    match right {
        Right::Open | Right::Servers | Right::Known => Ok(()),
        Right::Agent => call.must(Permission::Of(Kind::Agent, node, access)),
        Right::Operator | Right::Doctor => call.must(Permission::Operator(access)),
        Right::Node => call.must(Permission::Of(Kind::Node, node, access)),
        Right::Snapshot => call.must(Permission::Acl(Access::Write)),
        Right::Keyring if call.may(|authorizer| authorizer.keyring(access)) => Ok(()),
        // Text and status code are Consul's.
        Right::Keyring if access == Access::Read => {
            Err(Failure::internal("Reading keyring denied by ACLs"))
        }
        Right::Keyring => Err(Failure::internal("Modifying keyring denied due to ACLs")),
    }
}

async fn respond(call: &Call<'_>, endpoint: &'static Endpoint) -> Result<Reply, Failure> {
    endpoint
        .handler
        .run(call)
        .await
        .map_err(|failure| as_read(failure, endpoint))
}

/// Marks a refusal by the servers or a filter as a failed read where Consul does, so that it gets
/// the headers of one.
fn as_read(failure: Failure, endpoint: &Endpoint) -> Failure {
    Failure {
        read: endpoint.fails_as_read && failure.code == StatusCode::INTERNAL_SERVER_ERROR,
        ..failure
    }
}

/// Coalesces equal reads into one request to the servers.
async fn coalesced(
    shared: &Shared,
    call: &mut Call<'_>,
    endpoint: &'static Endpoint,
    path: &str,
) -> Result<Reply, Failure> {
    let large = endpoint.large || shared.large.expects(path);
    let how = (endpoint, path, large);
    let Some((key, wait)) = QueryKey::of(call, endpoint.path, large) else {
        return read(shared, call, how).await;
    };
    let waiter = shared.coalescer.join(key, wait);
    let leader = match waiter.next().await {
        Next::Response(answer) => return answer,
        Next::Lead(leader) => Some(leader),
        Next::TimedOut if waiter.is_blocking() || !large => None,
        Next::TimedOut => return Err(timed_out(wait)),
    };
    let mut tries = 0;
    let answer = loop {
        call.left = Some(waiter.left());
        // Boxed to keep the future small: most waiting clients get the leader's response and never
        // run this.
        let answer = Box::pin(read(shared, call, how)).await;
        let Some(delay) = waiter.retry_delay(&answer, tries) else {
            break answer;
        };
        tokio::time::sleep(delay).await;
        tries += 1;
    };
    if let Some(leader) = leader {
        leader.publish(&answer);
    }
    answer
}

/// Makes one read; a large one on its own threads. While the datacenter is unreachable, the last
/// response may stand in.
async fn read(
    shared: &Shared,
    call: &Call<'_>,
    (endpoint, path, large): (&'static Endpoint, &str, bool),
) -> Result<Reply, Failure> {
    let answer = if large {
        let read = call.detached(Arc::clone(&shared.context), endpoint.handler);
        Box::pin(shared.large.run(read))
            .await
            .map_err(|failure| as_read(failure, endpoint))
    } else {
        respond(call, endpoint).await
    };
    shared.large.learn(path, &answer);
    let answer = call
        .ctx
        .responses
        .or_last(call, endpoint.path, answer)
        .await;
    if !call.discovery || !call.params.is_of_peer() {
        return answer;
    }
    let was_there = is_known_peer(&shared.peers, call, answer.is_ok());
    match answer {
        Err(failure) if !was_there && failure.reason == Some(NO_PATH) => {
            unknown_peer(call, endpoint.path).await
        }
        answer => answer,
    }
}

/// Whether the datacenter in `?peer=` has ever answered, as far as this agent or its client knows.
/// `answers`: it answers now. A datacenter whose gateways restart may be unknown for a moment: an
/// empty list would make clients drop all its instances.
fn is_known_peer(peers: &Mutex<BTreeSet<String>>, call: &Call<'_>, answers: bool) -> bool {
    let name = call.params.get("dc").to_ascii_lowercase();
    let mut peers = peers.lock();
    if answers {
        peers.insert(name);
        return true;
    }
    // Responses about an unknown peer have index 1.
    peers.contains(&name) || !matches!(call.params.get("index"), "" | "0" | "1")
}

/// Rejection reason for an unknown datacenter.
const NO_PATH: &str = Reason::NoPath.as_str();

/// Consul's response about an unknown peer: nothing is imported from it. The reason in the header
/// makes blocking queries retry until the peer is linked.
async fn unknown_peer(call: &Call<'_>, path: &str) -> Result<Reply, Failure> {
    let options = call.options()?;
    // Without `left` the read is not coalesced, and nothing else waits until the blocking query
    // times out.
    if call.left.is_none() && options.meta.min_index > 0 {
        tokio::time::sleep(options.meta.wait_time(0.0)).await;
    }
    let reply = match path {
        "/v1/catalog/services" => call.json(&BTreeMap::<String, ()>::new()),
        "/v1/catalog/node/" | "/v1/catalog/node-services/" => call.json(&()),
        _ => call.json(&[(); 0]),
    }?;
    let answer = ResponseMeta {
        known_leader: true,
        ..ResponseMeta::default()
    };
    Ok(headed(reply, &answer, &options).reason(NO_PATH))
}
