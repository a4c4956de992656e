//! Access control for a datacenter that runs Consul, and so has no servers that would apply tokens
//! and `exports`.
//!
//! Its gateway applies both with the rules of the servers. It has no copy of the tokens, and asks
//! the primary datacenter about each. Its audit log records refusals and rotations.

mod tokens;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use causeway_proto::access::DENIED;
use causeway_proto::audit::{self, Event, Outcome, Pending, Record};
use causeway_proto::channel::{Channel, Request, Response};
use causeway_proto::journal::Author;
use causeway_proto::meta::Meta;
use causeway_proto::method::{self, Kind, Method};
use causeway_proto::rejection::Reason;
use futures::StreamExt as _;
use http::HeaderMap;
use http_body::Frame;
use http_body_util::{BodyExt as _, BodyStream, Full, StreamBody};
use tonic::Status;
use tonic::body::Body;

use self::tokens::{CACHE_TTL, Caller, Tokens};
use crate::access::acl::authorize::{AccessDecision, Need, ReplyFilter, VisibleInstances};
use crate::access::acl::{self, DownPolicy, Identity};
use crate::access::audit::{author, changes_secrets, denial, finish_by_reply, short_name};
use crate::access::exports::enforcer::Exports;
use crate::access::exports::{self, Rights};
use crate::access::frame::{put, take};
use crate::store::Store;

/// Settings of a [`Bridge`].
pub struct Settings {
    /// The name of the Consul datacenter in the federation. Policies that are limited to other
    /// datacenters grant nothing here.
    pub datacenter: String,
    /// The datacenter that is asked about tokens; `None`: the calling one.
    pub primary: Option<String>,
    /// The treatment of known tokens while that datacenter is unreachable.
    pub down: DownPolicy,
    /// The gateway, for calls to other datacenters.
    pub gateway: Channel,
}

/// Access control in front of a Consul datacenter.
pub struct Bridge {
    datacenter: String,
    tokens: Tokens,
    exports: Exports,
    /// An empty store. Rules that look a node up in it hide that node, unless all services are
    /// exported.
    store: Arc<Store>,
}

impl Bridge {
    /// Wraps the channel that answers for Consul. Calls of this process pass unchanged.
    pub fn guard(settings: Settings, exports: Exports, consul: Channel) -> Channel {
        let datacenter = settings.datacenter.clone();
        let bridge = Arc::new(Self {
            datacenter,
            tokens: Tokens::new(settings),
            exports,
            store: Arc::new(Store::new()),
        });
        Channel::from_fn(move |request: Request| {
            let bridge = Arc::clone(&bridge);
            let consul = consul.clone();
            async move {
                let meta = Meta::read(request.headers());
                let Some(from) = meta.from.clone() else {
                    return consul.call(request).await;
                };
                let Some(method) = method::find(request.uri().path()) else {
                    return Ok(Reason::Denied.status(DENIED).into_http());
                };
                // Consul does not serve this question, and has no part in promotions. A refusal by
                // the exports would make it look like a datacenter that has to follow.
                if method.path == method::ACL_REPLICATION {
                    return consul.call(request).await;
                }
                let answer = Box::pin(bridge.answer(&consul, method, request, &meta, &from)).await;
                Ok(answer.unwrap_or_else(|status| {
                    if Reason::from_status(&status) == Reason::Denied {
                        audit::record(|| denial(method, bridge.author(&meta), status.message()));
                    }
                    status.into_http()
                }))
            }
        })
    }

    fn author(&self, meta: &Meta) -> Author {
        author(meta, &self.datacenter, self.tokens.known_accessor(meta))
    }

    async fn answer(
        self: &Arc<Self>,
        consul: &Channel,
        method: &Method,
        request: Request,
        meta: &Meta,
        from: &str,
    ) -> Result<Response, Status> {
        let (parts, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        self.exports.count(from)?;
        let is_rotation = method::ROTATIONS.contains(&method.path);
        let is_behind_tokens = is_rotation && self.tokens.are_verified(meta).await?;

        loop {
            let mut changes = self.exports.watch();
            let rights: Rights = changes.borrow_and_update().rights(from, &self.datacenter);
            let rights = rights.behind_tokens(is_behind_tokens);
            let admitted =
                exports::authorize::authorize(method.path, &rights, &body, &self.store.state())?;
            let (identity, filter) = self.authorize(method.path, meta, &admitted.body).await?;
            let sent = match filter {
                Some(ReplyFilter::Inventory) => exports::authorize::itemized(&admitted.body)?,
                _ => admitted.body.clone(),
            };

            let pending = Pending::begin(|| {
                let name = short_name(method);
                changes_secrets(name, &sent)
                    .then(|| Record::new(Event::Write, name, Vec::new(), self.author(meta)))
            });
            let request = Request::from_parts(parts.clone(), Body::new(Full::new(sent)));
            let mut response = consul
                .call(request)
                .await
                .map_err(|error| Reason::Unreachable.status(error.to_string()))?;
            let refusal = Status::from_header_map(response.headers())
                .filter(|status| status.code() != tonic::Code::Ok);
            match refusal.as_ref().map(Reason::from_status) {
                None => response = finish_by_reply(pending, method, response).await?,
                Some(Reason::OutcomeUnknown | Reason::Deadline) => drop(pending),
                Some(Reason::Denied) => {
                    pending.discard();
                    // Consul's own message could quote a secret.
                    let reason = "the gateway's own credentials do not permit it";
                    audit::record(|| denial(method, self.author(meta), reason));
                }
                Some(_) => pending.finish(|record| record.outcome = Outcome::Failed),
            }
            // A rotation has taken effect, so it is neither repeated nor denied afterwards.
            if is_rotation || refusal.is_some() {
                return Ok(response);
            }
            if method.kind == Kind::Stream {
                let store = Arc::clone(&self.store);
                let response = match identity {
                    Some(identity) => {
                        response.map(|body| Arc::clone(self).follow(body, meta.clone(), identity))
                    }
                    None => response,
                };
                return Ok(exports::enforcer::follow(
                    response, admitted, rights, changes, store,
                ));
            }

            // A blocking query may have waited for minutes, so the permissions of now decide.
            if changes.has_changed().unwrap_or(false) {
                continue;
            }
            let response = match self.authorize(method.path, meta, &admitted.body).await? {
                (Some(identity), Some(filter)) => {
                    acl::resolver::filter::filtered(response, filter, &identity.authorizer).await?
                }
                _ => response,
            };
            return exports::enforcer::filtered(response, &admitted, &rights, &self.store).await;
        }
    }

    /// Checks the token of a call. Returns its identity, and the filter for the response.
    async fn authorize(
        &self,
        path: &str,
        meta: &Meta,
        body: &Bytes,
    ) -> Result<(Caller, Option<ReplyFilter>), Status> {
        let need =
            acl::authorize::need_of(path, body).ok_or_else(|| Reason::Denied.status(DENIED))?;
        if need == Need::Open {
            return Ok((None, None));
        }
        let Some(identity) = self.tokens.resolve(meta).await? else {
            return Ok((None, None));
        };
        if identity.authorizer.allows_everything() {
            return Ok((Some(identity), None));
        }

        let decision = acl::authorize::authorize(
            need,
            &identity.authorizer,
            body,
            &self.store.state(),
            false,
        )?;
        match decision {
            AccessDecision::Whole => Ok((Some(identity), None)),
            AccessDecision::Part(filter) => Ok((Some(identity), Some(filter))),
            AccessDecision::Answer(_) => Err(Reason::Denied.status(DENIED)),
        }
    }

    /// Filters a view by a token. The view ends when the token's permissions change, so that its
    /// client subscribes again.
    fn follow(self: Arc<Self>, body: Body, meta: Meta, identity: Arc<Identity>) -> Body {
        let was = Arc::clone(&identity);
        let changed = async move {
            loop {
                tokio::time::sleep(CACHE_TTL).await;
                if !self
                    .tokens
                    .resolve(&meta)
                    .await
                    .is_ok_and(|now| now.is_some_and(|now| now.is(&was)))
                {
                    return;
                }
            }
        };

        let mut buffer = BytesMut::new();
        let mut visible = VisibleInstances::default();
        let filter = move |frame: Result<Frame<Bytes>, Status>| -> Result<Frame<Bytes>, Status> {
            match frame?.into_data() {
                Ok(data) => buffer.extend_from_slice(&data),
                Err(trailers) => return Ok(trailers),
            }
            let mut out = BytesMut::new();
            while let Some(event) = take(&mut buffer)? {
                put(&mut out, &visible.filter(&identity.authorizer, event)?.0);
            }
            Ok(Frame::data(out.freeze()))
        };

        let frames = BodyStream::new(body)
            .map(filter)
            .take_until(Box::pin(changed));
        Body::new(StreamBody::new(futures::stream::unfold(
            Some(frames),
            |frames| async move {
                let mut frames = frames?;
                match frames.next().await {
                    Some(frame) => Some((frame, Some(frames))),
                    None if frames.take_result().is_some() => Some((Ok(retry_trailers()), None)),
                    None => None,
                }
            },
        )))
    }
}

/// Trailers that make the client of a view subscribe again.
fn retry_trailers() -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    // This fails only for text that is invalid in a header.
    let _ = Reason::Draining
        .status("the permissions of the token changed; retry")
        .add_header(&mut trailers);
    Frame::trailers(trailers)
}
