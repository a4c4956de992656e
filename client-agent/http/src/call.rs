//! One request as its handler sees it: parameters, client, token, and calls to the servers.

pub(crate) mod addresses;
pub mod backend;
pub(crate) mod coalesce;
pub(crate) mod epochs;
mod noticed;
pub(crate) mod responses;
pub(crate) mod view;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use causeway_agent::acl::{AclError, TokenIdentity};
use causeway_api::filter_fields::Shape;
use causeway_api::render::{Rendering, Seq};
use causeway_proto::access::{self, Access, Authorizer, Permission, TokenKind};
use causeway_proto::audit;
use causeway_proto::channel::Channel;
use causeway_proto::meta::{Consistency, MAX_WAIT, Meta, ResponseMeta, Source};
use causeway_proto::rejection::Reason;
use causeway_proto::trace::Trace;
use causeway_rpc::transfer::Transfer;
use causeway_tunnel::Origin;
use causeway_tunnel::{Asker, Family};
use causeway_util::percent;
use futures::future::BoxFuture;
use http::{HeaderMap, Method, StatusCode};
use serde::Serialize;
use tokio::time::error::Elapsed;

use self::backend::Context;
use super::message::failure::Failure;
use super::message::filter::Filter;
use super::message::params::{self, CALL_TIMEOUT, Options, Params};
use super::message::reply::{EndSignal, FILTERED, Reply};

/// Maximum size of a server's response.
pub(crate) const MAX_RESPONSE_BYTES: usize = 256 << 20;

/// The handler of an endpoint.
#[derive(Clone, Copy)]
pub(crate) enum Handler {
    /// Answers from this agent's memory.
    Now(fn(&Call<'_>) -> Result<Reply, Failure>),
    /// Asks a server or waits.
    Later(for<'a> fn(&'a Call<'a>) -> BoxFuture<'a, Result<Reply, Failure>>),
}

impl Handler {
    pub(crate) async fn run(self, call: &Call<'_>) -> Result<Reply, Failure> {
        let mut reply = match self {
            Self::Now(answer) => answer(call),
            Self::Later(answer) => answer(call).await,
        }?;
        // As in Consul: with this header, filters would tell a client without a token what exists.
        if reply.headers.contains_key(FILTERED)
            && !call.meta().is_ok_and(|meta| meta.token.is_some())
        {
            reply.headers.remove(FILTERED);
        }
        Ok(reply)
    }
}

/// One request in flight.
pub(crate) struct Call<'a> {
    pub(crate) ctx: &'a Context,
    pub(crate) method: &'a Method,
    pub(crate) headers: &'a HeaderMap,
    pub(crate) params: Params,
    /// The rest of the path, decoded.
    pub(crate) rest: String,
    pub(crate) body: Bytes,
    /// When the request arrived.
    pub(crate) now: Instant,
    pub(crate) trace: Trace,
    /// Address of the client; `None`: a process of this machine, by a UNIX socket.
    pub(crate) from: Option<IpAddr>,
    /// The client's identity; `None`: access control is off, or the servers check the token.
    pub(crate) identity: Option<Arc<TokenIdentity>>,
    /// Whether it reads the catalog or health, to which `discovery_max_stale` applies.
    pub(crate) discovery: bool,
    /// Time left of a blocking read that is retried; `None`: as its parameters say.
    pub(crate) left: Option<Duration>,
}

impl Call<'_> {
    pub(crate) fn pretty(&self) -> bool {
        self.params.has("pretty")
    }

    pub(crate) fn json<T: Serialize + ?Sized>(&self, value: &T) -> Result<Reply, Failure> {
        Reply::json(value, self.pretty())
    }

    pub(crate) fn channel(&self) -> Channel {
        self.ctx.channel.clone()
    }

    /// The ID of the request's trace.
    pub(crate) fn trace_id(&self) -> String {
        self.trace.id().to_string()
    }

    /// Metadata of a call that is not a read: datacenter, token and trace.
    pub(crate) fn meta(&self) -> Result<Meta, Failure> {
        let meta = params::meta(&self.params, self.headers, &self.ctx.info.datacenter)?;
        Ok(Meta {
            trace: Some(self.trace),
            source: self.source(),
            token: self.or_default(meta.token),
            timeout: self.timeout(),
            ..meta
        })
    }

    /// The origin of the request. That of a read is only needed for the audit log, if it is denied.
    fn source(&self) -> Option<Box<Source>> {
        if self.method == Method::GET && !audit::is_enabled() {
            return None;
        }
        Some(Box::new(Source {
            address: self.from.map(|ip| ip.to_canonical()),
            node: self.ctx.info.node_name.clone(),
        }))
    }

    /// The configured timeout of calls that do not block; `None`: the default one.
    fn timeout(&self) -> Option<Duration> {
        Some(self.ctx.reads.call_timeout).filter(|timeout| *timeout != CALL_TIMEOUT)
    }

    /// The client's token, else the agent's default token.
    fn or_default(&self, token: Option<String>) -> Option<String> {
        let default = || {
            self.ctx
                .tokens
                .as_ref()?
                .tokens
                .get(TokenKind::Default)
                .map(|token| token.to_string())
        };
        token.or_else(default)
    }

    /// Whether the client's token allows this, for data of this agent.
    pub(crate) fn may(&self, rule: impl FnOnce(&Authorizer) -> bool) -> bool {
        self.identity
            .as_ref()
            .is_none_or(|identity| rule(&identity.authorizer))
    }

    /// Refuses a client whose token lacks this permission.
    pub(crate) fn must(&self, needed: Permission<'_>) -> Result<(), Failure> {
        self.identity
            .as_ref()
            .map_or(Ok(()), |identity| allowed(&identity.authorizer, needed))
    }

    /// [`Self::must`] for reading a service.
    pub(crate) fn must_read_service(&self, name: &str) -> Result<(), Failure> {
        self.must(Permission::Of(access::Kind::Service, name, Access::Read))
    }

    /// [`Self::must`] for changing a service.
    pub(crate) fn must_write_service(&self, name: &str) -> Result<(), Failure> {
        self.must(Permission::Of(access::Kind::Service, name, Access::Write))
    }

    /// [`Self::must`] for changing this node.
    pub(crate) fn must_write_node(&self) -> Result<(), Failure> {
        self.must(Permission::Of(
            access::Kind::Node,
            &self.ctx.info.node_name,
            Access::Write,
        ))
    }

    /// Waits while the client's token is valid and allows `still`. Returns the outcome and the
    /// client's current identity, whose rights may have changed.
    pub(crate) async fn while_allowed<T>(
        &self,
        wait: impl Future<Output = T>,
        still: impl Fn(&Authorizer) -> Result<(), Failure>,
    ) -> Result<(T, Option<Arc<TokenIdentity>>), Failure> {
        let (Some(acls), Some(identity)) = (&self.ctx.acls, &self.identity) else {
            return Ok((wait.await, None));
        };
        let secret = self.meta()?.token;
        let mut identity = identity.clone();
        let mut wait = std::pin::pin!(wait);
        tracing::trace!("blocking query started");
        loop {
            let done = tokio::select! {
                biased;
                done = &mut wait => Some(done),
                () = acls.revoked(secret.as_deref(), &identity) => None,
            };
            identity = acls.resolve(secret.as_deref()).await.map_err(acl_failure)?;
            still(&identity.authorizer)?;
            if let Some(done) = done {
                return Ok((done, Some(identity)));
            }
        }
    }

    /// Completes when the client's token is revoked or changed; `None`: access control is off.
    pub(crate) fn revoked(&self) -> Result<Option<EndSignal>, Failure> {
        let (Some(acls), Some(identity)) = (self.ctx.acls.clone(), self.identity.clone()) else {
            return Ok(None);
        };
        let secret = self.meta()?.token;
        tracing::trace!("blocking query started");
        Ok(Some(EndSignal(Box::pin(async move {
            acls.revoked(secret.as_deref(), &identity).await
        }))))
    }

    /// Address of the client: the one that a proxy forwarded, else that of the connection.
    pub(crate) fn client(&self) -> Option<IpAddr> {
        let forwarded = self
            .headers
            .get("x-forwarded-for")
            .and_then(|v| v.to_str().ok());
        match forwarded.and_then(|list| list.split(',').next()) {
            Some(first) => first.trim().parse().ok(),
            None => self.from,
        }
    }

    /// The node to sort by distance from (`near`); empty: none. Only prepared queries know `_ip`.
    pub(crate) fn near(&self) -> String {
        match self.params.get("near") {
            "_agent" => self.ctx.info.node_name.clone(),
            node => node.to_owned(),
        }
    }

    /// Runs a handler on a copy of this request, in a future that another task can own.
    pub(crate) fn detached(
        &self,
        ctx: Arc<Context>,
        handler: Handler,
    ) -> impl Future<Output = Result<Reply, Failure>> + Send + use<> {
        let method = self.method.clone();
        let headers = self.headers.clone();
        let params = self.params.clone();
        let rest = self.rest.clone();
        let body = self.body.clone();
        let identity = self.identity.clone();
        let Call {
            now,
            trace,
            from,
            discovery,
            left,
            ..
        } = *self;
        async move {
            let ctx = &*ctx;
            let method = &method;
            let headers = &headers;
            let call = Call {
                ctx,
                method,
                headers,
                params,
                rest,
                body,
                now,
                trace,
                from,
                identity,
                discovery,
                left,
            };
            handler.run(&call).await
        }
    }

    /// A read by the same client with other parameters, for a handler that needs several.
    pub(crate) fn with_query(&self, query: &str) -> Call<'_> {
        let mut query = query.to_owned();
        if self.params.has("token") {
            query += &format!(
                "&token={}",
                percent::encode(self.params.get("token"), false)
            );
        }
        Call {
            params: Params::parse(&query),
            rest: String::new(),
            body: Bytes::new(),
            identity: self.identity.clone(),
            ..*self
        }
    }

    /// Options of a read.
    pub(crate) fn options(&self) -> Result<Options, Failure> {
        let ctx = self.ctx;
        let mut options = params::options(
            &self.params,
            self.headers,
            &ctx.info.datacenter,
            &ctx.reads,
            self.discovery,
        )?;
        let is_blocking = options.meta.min_index > 0;
        options.meta.trace = Some(self.trace);
        options.meta.source = self.source();
        options.meta.timeout = if is_blocking { None } else { self.timeout() };
        options.meta.token = self.or_default(options.meta.token.take());
        if is_blocking && let Some(left) = self.left {
            options.meta.wait = Some(left);
            // Calls count milliseconds, and 0 means the default.
            if left < Duration::from_millis(1) {
                options.meta.min_index = 0;
            }
        }
        Ok(options)
    }

    /// The request's filter, with which servers leave out most rows that the agent would drop.
    pub(crate) fn filter_text(&self) -> Option<Box<str>> {
        Some(self.params.get("filter"))
            .filter(|text| !text.is_empty())
            .map(Into::into)
    }

    /// Options of a read whose response has the same rows as the server's.
    pub(crate) fn list_options(&self) -> Result<Options, Failure> {
        let mut options = self.options()?;
        options.meta.filter = self.filter_text();
        Ok(options)
    }

    /// The name in the path, or Consul's refusal if it is missing.
    pub(crate) fn named(&self, missing: &str) -> Result<&str, Failure> {
        if self.rest.is_empty() {
            Err(Failure::bad(missing))
        } else {
            Ok(&self.rest)
        }
    }

    /// How to show nodes and services of the requested datacenter.
    pub(crate) fn rendering<'b>(&'b self, meta: &'b Meta) -> Rendering<'b> {
        Rendering {
            datacenter: meta
                .datacenter
                .as_deref()
                .unwrap_or(&self.ctx.info.datacenter),
            translate: meta.datacenter.is_some() && self.ctx.translate_wan_addrs,
            virtual_address: None,
        }
    }

    /// The circumstances that decide which targets and addresses the client can use.
    pub(crate) fn asker(&self) -> Asker<'_> {
        let tunnel = self.ctx.tunnel.as_ref();
        let is_here = self
            .from
            .is_none_or(|from| from.to_canonical().is_loopback());
        Asker {
            tunnel,
            own: &self.ctx.info.datacenter,
            origin: Origin::of(tunnel, is_here, self.from),
            family: Family::Any,
            assumes_port: false,
            names_passing: self.params.flag("passing").is_ok_and(|is_set| is_set),
            translates: self.ctx.translate_wan_addrs,
        }
    }

    /// The same for a program on the agent's machine, which reports to operators are about.
    pub(crate) fn local_asker(&self) -> Asker<'_> {
        Asker {
            origin: Origin::ThisMachine,
            ..self.asker()
        }
    }

    /// A deadline that never comes first, since the tunnel has timeouts of its own.
    pub(crate) fn tunnel_deadline(&self) -> Instant {
        self.now + MAX_WAIT * 2
    }

    /// Renders the entries that pass the filter. Without a filter, no JSON value is built.
    pub(crate) fn list<I>(
        &self,
        entries: I,
        filter: Option<&Filter>,
        shape: &Shape,
    ) -> Result<Reply, Failure>
    where
        I: Iterator + Clone,
        I::Item: Serialize,
    {
        match filter {
            None => self.json(&Seq(entries)),
            Some(filter) => {
                filter.check(shape)?;
                self.json(&filtered(entries, filter)?)
            }
        }
    }
}

/// The entries that pass the filter, as JSON values.
fn filtered<I>(entries: I, filter: &Filter) -> Result<Vec<serde_json::Value>, Failure>
where
    I: Iterator,
    I::Item: Serialize,
{
    let mut all = Vec::new();
    for entry in entries {
        let value = serde_json::to_value(entry)
            .map_err(|e| Failure::internal(format!("the answer could not be rendered: {e}")))?;
        if filter.matches(&value) {
            all.push(value);
        }
    }
    Ok(all)
}

/// The entries of an object that pass the filter, with their names.
pub(crate) fn filtered_by_name<'a, I, V>(
    entries: I,
    filter: &Filter,
) -> Result<Vec<(&'a String, serde_json::Value)>, Failure>
where
    I: Iterator<Item = (&'a String, V)>,
    V: Serialize,
{
    let mut all = Vec::new();
    for (name, entry) in entries {
        all.extend(
            filtered(std::iter::once(entry), filter)?
                .pop()
                .map(|value| (name, value)),
        );
    }
    Ok(all)
}

/// Makes one call with a timeout, which a blocking read has in addition to its `wait`.
pub(crate) async fn once<T, F>(meta: &Meta, call: F) -> Result<(T, ResponseMeta), Failure>
where
    F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
{
    outcome(meta, tokio::time::timeout(call_timeout(meta), call).await)
}

fn call_timeout(meta: &Meta) -> Duration {
    match meta.min_index {
        0 => meta.timeout.unwrap_or(CALL_TIMEOUT),
        _ => meta.wait_time(1.0).min(MAX_WAIT + MAX_WAIT / 16) + CALL_TIMEOUT,
    }
}

fn outcome<T>(
    meta: &Meta,
    result: Result<Result<tonic::Response<T>, tonic::Status>, Elapsed>,
) -> Result<(T, ResponseMeta), Failure> {
    match result {
        Ok(Ok(response)) => {
            let answer = ResponseMeta::from_response(&response);
            Ok((response.into_inner(), answer))
        }
        Ok(Err(status)) => Err(Failure::from_status(&status, meta.datacenter.is_some())),
        Err(_) => Err(timed_out(call_timeout(meta))),
    }
}

pub(crate) fn timed_out(deadline: Duration) -> Failure {
    let text = format!(
        "rpc error: deadline exceeded: no answer within {} s",
        deadline.as_secs_f64()
    );
    Failure::of(Reason::Deadline, text)
}

/// Makes a read. If a stale response is older than `max_stale`, repeats the read at the leader.
/// The response of another datacenter only has to begin in time.
pub(crate) async fn current<T, F, Fut>(
    channel: &Channel,
    options: &mut Options,
    call: F,
) -> Result<(T, ResponseMeta), Failure>
where
    F: Fn(Channel, &Meta) -> Fut,
    Fut: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
{
    loop {
        let meta = &options.meta;
        let transfer = Transfer::default();
        let channel = match meta.datacenter {
            Some(_) => transfer.watch(channel.clone()),
            None => channel.clone(),
        };
        let result = transfer
            .timeout(call_timeout(meta), call(channel, meta))
            .await;
        let (reply, answer) = outcome(meta, result)?;
        let is_too_old = options
            .max_stale
            .is_some_and(|max| answer.last_contact > max);
        if meta.consistency != Consistency::Stale || !is_too_old {
            return Ok((reply, answer));
        }
        options.meta.consistency = Consistency::Default;
    }
}

/// Refuses a token that lacks this permission.
pub(crate) fn allowed(authorizer: &Authorizer, needed: Permission<'_>) -> Result<(), Failure> {
    if authorizer.allows(needed) {
        Ok(())
    } else {
        Err(Failure::new(
            StatusCode::FORBIDDEN,
            authorizer.refusal(needed),
        ))
    }
}

/// The failure for a token that cannot be resolved.
pub(crate) fn acl_failure(error: AclError) -> Failure {
    let code = match error {
        AclError::NotFound | AclError::NotBootstrapped => StatusCode::FORBIDDEN,
        AclError::Disabled => StatusCode::UNAUTHORIZED,
        AclError::Unanswered(reason, text) => return Failure::of(reason, text),
    };
    Failure::new(code, error.to_string())
}

/// Adds the headers of reads of the catalog and of health.
pub(crate) fn headed(reply: Reply, answer: &ResponseMeta, options: &Options) -> Reply {
    reply.meta(answer).effective(options.meta.consistency)
}

/// Calls a method of a generated client as a read, with [`current`].
macro_rules! read {
    ($call:expr, $options:expr, $client:ty, $method:ident, $request:expr) => {{
        let request = $request;
        $crate::call::current(&$call.ctx.channel, $options, |channel, meta| {
            let mut client =
                <$client>::new(channel).max_decoding_message_size($crate::call::MAX_RESPONSE_BYTES);
            let request = meta.request(request.clone());
            // Boxed, since each layer of timeouts above it would hold a copy of its size.
            Box::pin(async move { client.$method(request).await })
        })
        .await
    }};
}
/// Calls a method of a generated client once, with [`once`].
macro_rules! call_once {
    ($call:expr, $meta:expr, $client:ty, $method:ident, $request:expr) => {{
        let mut client = <$client>::new($call.channel())
            .max_decoding_message_size($crate::call::MAX_RESPONSE_BYTES);
        let request = $meta.request($request);
        $crate::call::once(&$meta, client.$method(request)).await
    }};
}
pub(crate) use call_once;
pub(crate) use read;
