//! Coalesces equal reads into one request to the servers, whose response is rendered once for all:
//! those that wait for a change, large ones, and at a client agent all of its own datacenter. Ten
//! thousand clients that watch a service cost the servers as much as one.
//!
//! A response serves the clients that were waiting when it was requested. A later client may know a
//! newer index, so the next request is made for it ([`in_flight`]).

pub(crate) mod in_flight;

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use causeway_proto::meta::Consistency;
use causeway_proto::trace::Trace;
use causeway_rpc::transfer::MAX_TRANSFER_TIME;
use causeway_tunnel::Origin;

use crate::call::Call;
use crate::message::failure::Failure;
use crate::message::params::{CALL_TIMEOUT, Options, Params};
use crate::message::reply::Reply;

/// How long a small read waits for an earlier equal one to end, before it asks the servers itself.
const SHARE_TIMEOUT: Duration = Duration::from_millis(20);

/// Identifies a read. Equal reads get the same response.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct QueryKey {
    /// Path of the endpoint, and the rest of the request's path.
    endpoint: &'static str,
    rest: String,
    /// All parameters except `wait`.
    params: Params,
    /// Part of the key, since responses depend on its rights.
    token: Option<String>,
    /// The index that the client has; 0: the read does not block.
    index: u64,
    /// Decides which addresses the response has.
    origin: Origin,
}

impl QueryKey {
    /// The key of a read, with how long it waits for others. `None`: it is not coalesced. A small
    /// read that does not block is cheaper than its key at a server, would wait for a whole round
    /// trip if it is of another datacenter, and would lose a trace of the client's.
    pub(crate) fn of(
        call: &Call<'_>,
        endpoint: &'static str,
        large: bool,
    ) -> Option<(Self, Duration)> {
        let may_share = !call.ctx.info.server && Trace::from_headers(call.headers).is_none();
        if !large && !may_share && call.params.get("index").is_empty() {
            return None;
        }
        let meta = call
            .options()
            .ok()
            .filter(|options| !options.cached || options.meta.min_index > 0)?
            .meta;
        let wait = match meta.min_index {
            // The read that it waits for has a timeout of its own, unless it makes progress.
            0 if large && meta.datacenter.is_some() => MAX_TRANSFER_TIME,
            0 if large => meta.timeout.unwrap_or(CALL_TIMEOUT),
            0 if may_share && meta.datacenter.is_none() => SHARE_TIMEOUT,
            0 => return None,
            _ => meta.wait?,
        };
        let rest = call.rest.clone();
        let params = call.params.without(&["wait"]);
        let origin = call.asker().origin;
        Some((
            Self {
                endpoint,
                rest,
                params,
                token: meta.token,
                index: meta.min_index,
                origin,
            },
            wait,
        ))
    }

    /// The key of a read of another datacenter, regardless of index and consistency, with the
    /// maximum age of a stored response that the client accepts. Zero: it accepts none.
    pub(crate) fn of_remote(call: &Call<'_>, endpoint: &'static str) -> Option<(Self, Duration)> {
        if call.params.get("dc").is_empty() {
            return None;
        }
        let options = call.options().ok().filter(Options::remote)?;
        let oldest = match options.meta.consistency {
            Consistency::Stale => options.max_stale.unwrap_or(Duration::MAX),
            Consistency::Default | Consistency::Consistent => Duration::ZERO,
        };
        let params = call.params.without(&[
            "consistent",
            "index",
            "leader",
            "max_stale",
            "stale",
            "wait",
        ]);
        let rest = call.rest.clone();
        let token = options.meta.token;
        let origin = call.asker().origin;
        Some((
            Self {
                endpoint,
                rest,
                params,
                token,
                index: 0,
                origin,
            },
            oldest,
        ))
    }

    /// The key of a response for `?cached` that has no addresses. `variant` names all that it depends
    /// on, however the request has spelled that.
    pub(crate) fn of_cached(
        endpoint: &'static str,
        variant: String,
        token: Option<String>,
    ) -> Self {
        Self {
            endpoint,
            rest: variant,
            params: Params::default(),
            token,
            index: 0,
            origin: Origin::Elsewhere,
        }
    }

    /// Names the read in a file, without revealing its token.
    pub(crate) fn digest(&self) -> String {
        let fields = (
            self.endpoint,
            &self.rest,
            &self.params,
            &self.token,
            self.origin == Origin::ThisMachine,
        );
        let mut text = serde_json::json!(fields).to_string();
        // Only the instances of a service have the addresses of listeners.
        if let (Origin::Admitted(client), "/v1/health/service/") = (self.origin, self.endpoint) {
            text += &client.to_string();
        }
        STANDARD_NO_PAD.encode(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()))
    }

    pub(crate) fn token(&self) -> Option<&str> {
        self.token.as_deref()
    }

    #[cfg(test)]
    pub(crate) fn test(endpoint: &'static str, rest: &str, params: Params) -> Self {
        Self {
            endpoint,
            rest: rest.into(),
            params,
            token: None,
            index: 0,
            origin: Origin::Elsewhere,
        }
    }

    /// Whether the response is worth returning: a higher index, or an error. A lower index is a
    /// change only if a server ended the wait for it, and not if the wait `timed_out` or the
    /// response is a stored one.
    fn has_change(&self, answer: &Result<Reply, Failure>, timed_out: bool) -> bool {
        let Ok(reply) = answer else { return true };
        match reply.index() {
            Some(index) if index < self.index => reply.is_current() && !timed_out,
            index => index != Some(self.index),
        }
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "any instant does")]
mod tests {
    use std::sync::Arc;
    use std::time::Instant;

    use bytes::Bytes;
    use causeway_agent::views::{Limits, Views};
    use causeway_tunnel::{LocalPorts, Tunnel, TunnelParts};
    use http::{HeaderMap, Method};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Context;
    use crate::testing::{Servers, context};

    /// Keys of a blocking read and of its stored response, for a client with this address.
    fn keys(ctx: &Context, from: [u8; 4]) -> [QueryKey; 2] {
        let call = Call {
            ctx,
            method: &Method::GET,
            headers: &HeaderMap::new(),
            params: Params::parse("dc=dc2&index=7"),
            rest: "web".into(),
            body: Bytes::new(),
            now: Instant::now(),
            trace: Trace::new(1, 2),
            from: Some(from.into()),
            identity: None,
            discovery: true,
            left: None,
        };
        let endpoint = "/v1/health/service/";
        [
            QueryKey::of(&call, endpoint, false).unwrap().0,
            QueryKey::of_remote(&call, endpoint).unwrap().0,
        ]
    }

    #[tokio::test]
    async fn other_machines_get_no_response_with_virtual_addresses() {
        let (mut context, _) = context(&Servers::new());
        let here = [127, 0, 0, 1];
        let elsewhere = [192, 0, 2, 1];
        assert_eq!(
            keys(&context, here),
            keys(&context, elsewhere),
            "there are none"
        );

        let stop = CancellationToken::new();
        let parts = TunnelParts {
            views: Views::start(
                context.channel.clone(),
                "dc1".into(),
                Limits::default(),
                stop.clone(),
            ),
            channel: context.channel.clone(),
            gateways: Arc::new(Vec::new),
            node: "s1".into(),
            routed: Vec::new(),
            listeners: Vec::new(),
            names_file: None,
            resolver: causeway_agent::resolver::runtime::fake::stage().resolver,
            files: causeway_tunnel::FileBudget::new(100),
            members: tokio::sync::watch::channel(Arc::default()).1,
            local_ports: Arc::new(LocalPorts::new),
        };
        context.tunnel = Some(Tunnel::start(parts, stop.clone()));
        let local = keys(&context, here);
        let remote = keys(&context, elsewhere);
        assert!(
            local
                .iter()
                .zip(&remote)
                .all(|(local, remote)| local != remote),
            "{local:?} {remote:?}"
        );
        stop.cancel();
    }
}
