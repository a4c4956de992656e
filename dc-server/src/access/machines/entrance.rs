//! Lets callers without a certificate make the two calls with which a machine joins. It limits their
//! size and rate before anything else looks at them, and drops their headers.
#![allow(
    clippy::disallowed_methods,
    reason = "this file reads the clock for its rate limit"
)]

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Instant;

use causeway_proto::channel::{Channel, Request, Response, TransportError};
use causeway_proto::method::{GREET, JOIN};
use causeway_proto::peer::Peer;
use causeway_proto::rejection::Reason;
use causeway_util::rate::{Bucket, Rate};
use http::header::CONTENT_TYPE;
use http_body_util::{BodyExt, Full, Limited};
use parking_lot::Mutex;
use tonic::body::Body;

const MAX_REQUEST_BYTES: usize = 1024;
/// The rate for each group of addresses. A join takes up to three calls.
const RATE: Rate = Rate {
    per_second: 10.0,
    burst: 60,
};
/// Addresses are hashed into this many groups. That bounds the memory and the total rate, and one
/// caller can use up only its own group.
const GROUPS: usize = 64;

struct Entrance {
    router: Channel,
    hasher: RandomState,
    buckets: [Mutex<Bucket>; GROUPS],
}

impl Entrance {
    async fn pass(&self, request: Request) -> Result<Response, TransportError> {
        let (mut head, body) = request.into_parts();
        let from = head
            .extensions
            .get::<Peer>()
            .and_then(|peer| peer.addr)
            .map(|address| address.ip());
        let group = self.hasher.hash_one(from) as usize % GROUPS;
        if !self.buckets[group].lock().try_acquire(Instant::now()) {
            return Ok(Reason::Overloaded
                .status("too many requests to join; retry in a moment")
                .into_http());
        }
        let Ok(body) = Limited::new(body, MAX_REQUEST_BYTES).collect().await else {
            return Ok(Reason::TooLarge
                .status(format!(
                    "a request to join is incomplete, or has more than {MAX_REQUEST_BYTES} bytes"
                ))
                .into_http());
        };
        head.headers = http::HeaderMap::from_iter([(
            CONTENT_TYPE,
            http::HeaderValue::from_static("application/grpc"),
        )]);
        self.router
            .call(Request::from_parts(
                head,
                Body::new(Full::new(body.to_bytes())),
            ))
            .await
    }
}

/// Passes those calls to `router`, and all others to `signing`.
pub(crate) fn channel(router: Channel, signing: Channel) -> Channel {
    let entrance = Arc::new(Entrance {
        router,
        hasher: RandomState::new(),
        buckets: std::array::from_fn(|_| Mutex::new(Bucket::new(RATE))),
    });
    Channel::from_fn(move |request: Request| {
        let (entrance, signing) = (entrance.clone(), signing.clone());
        async move {
            match request.uri().path() {
                GREET | JOIN => entrance.pass(request).await,
                _ => signing.call(request).await,
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use causeway_proto::acl::machines_client::MachinesClient;
    use causeway_proto::acl::{JoinRequest, ListTokensRequest};
    use causeway_proto::meta::Meta;

    use super::*;

    #[tokio::test]
    async fn strangers_reach_two_methods_within_a_size_and_a_rate() {
        let router = Channel::from_fn(|request: Request| async move {
            assert_eq!(Meta::read(request.headers()).datacenter, None);
            Ok(Reason::Denied.status("the router").into_http())
        });
        let mut client = MachinesClient::new(channel(
            router,
            Channel::closed(Reason::NotFound.status("signing")),
        ));
        let other = client.list_tokens(ListTokensRequest {}).await.unwrap_err();
        assert_eq!(other.message(), "signing");

        let meta = Meta {
            datacenter: Some("dc2".into()),
            ..Meta::default()
        };
        let mut join = async |length| {
            let request = meta.request(JoinRequest {
                node: "a".repeat(length),
                ..JoinRequest::default()
            });
            Reason::from_status(&client.join(request).await.unwrap_err())
        };
        assert_eq!(
            [join(128).await, join(MAX_REQUEST_BYTES).await],
            [Reason::Denied, Reason::TooLarge]
        );
        for _ in 0..100_000 {
            if join(1).await == Reason::Overloaded {
                return;
            }
        }
        panic!("no call was refused for its rate");
    }
}
