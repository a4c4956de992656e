//! Bridge to a datacenter that still runs Consul: answers its gateway's calls in place of
//! Causeway's servers.
//!
//! Each call becomes a request to a Consul agent's HTTP API ([`client`]), and the JSON is converted
//! back ([`causeway_api::documents`]). Views ([`view`]) and blocking calls wait for changes
//! ([`watch`]) on a bounded number of connections ([`connections`]). Read-only: other
//! datacenters can change nothing, and see at most what one configured token may read. Optionally,
//! services of other datacenters are registered in its catalog ([`external`]).
//!
//! During a move from Consul, Causeway's servers use the same client through [`moving`].
#![allow(clippy::disallowed_methods, reason = "it calls Consul under deadlines")]
#![allow(
    unreachable_pub,
    reason = "pub marks what a module offers to the others"
)]

mod changes;
mod client;
mod connections;
mod connector;
pub mod external;
mod health;
pub mod moving;
mod read;
mod service;
mod view;
mod watch;

use std::sync::Arc;

use bytes::Bytes;
use causeway_proto::catalog::catalog_server::CatalogServer;
use causeway_proto::channel::{Channel, Request};
use causeway_proto::health::health_server::HealthServer;
use causeway_proto::kv::kv_server::KvServer;
use causeway_proto::meta::{Meta, direct_caller};
use causeway_proto::method::{RENEW, ROTATIONS};
use causeway_proto::query::queries_server::QueriesServer;
use causeway_proto::rejection::{Reason, limit_reached};
use causeway_proto::services::Services;
use causeway_proto::status::status_server::StatusServer;
use causeway_proto::view::views_server::ViewsServer;
use causeway_util::quota::{Quotas, RequestBytes};
use client::Reserved;
pub use client::{AddressError, Consul};
use http_body_util::{BodyExt, Full, StreamBody};
use tonic::Status;
use tonic::body::Body;

/// Maximum message size, as for servers.
const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// Maximum calls and views in flight: in total, and for each datacenter. They share the
/// connections to Consul's agent.
const MAX_CALLS: usize = 32_768;
const MAX_CALLS_PER_DATACENTER: usize = 8192;

/// Supported methods, by path prefix.
const SUPPORTED_METHODS: [&str; 6] = [
    "/causeway.catalog.v1.Catalog/",
    "/causeway.health.v1.Health/",
    "/causeway.kv.v1.Kv/",
    "/causeway.query.v1.Queries/",
    "/causeway.status.v1.Status/",
    "/causeway.view.v1.Views/",
];

/// Error for unsupported methods.
fn refused(datacenter: &str) -> Status {
    Reason::Refused.status(format!(
        "{datacenter} runs Consul, and its gateway answers reads of services, nodes, health, keys \
         and prepared queries only: ask an agent there for anything else"
    ))
}

/// Refuses a call of a datacenter that has reached a limit, and counts the refusal.
fn over_limit(datacenter: &str, limit: &'static str) -> Status {
    let labels = [
        ("datacenter", datacenter.to_owned()),
        ("limit", limit.to_owned()),
    ];
    metrics::counter!("causeway_gateway_refused_total", &labels).increment(1);
    match datacenter {
        // The request is the gateway's own, or that of a server during a move.
        "" => limit_reached("this datacenter", limit, "node"),
        _ => limit_reached(datacenter, limit, "gateway"),
    }
}

/// A channel that replaces the servers of a datacenter. `guard` adds access control and answers
/// [`ROTATIONS`]. It runs inside the limits, which so cover the responses that it filters.
pub fn channel(consul: Consul, guard: impl FnOnce(Channel) -> Channel) -> Channel {
    let consul = Arc::new(consul);
    let service = service::Service(Arc::new(watch::Watches::new(Arc::clone(&consul))));

    macro_rules! limited {
        ($server:ident) => {
            $server::new(service.clone())
                .max_decoding_message_size(MAX_MESSAGE_BYTES)
                .max_encoding_message_size(MAX_MESSAGE_BYTES)
        };
    }
    let services = Services::default()
        .with(limited!(CatalogServer))
        .with(limited!(HealthServer))
        .with(limited!(KvServer))
        .with(limited!(QueriesServer))
        .with(limited!(StatusServer))
        .with(limited!(ViewsServer));
    let answered = guard(Channel::new(services));

    let calls: Arc<Quotas<String>> = Arc::default();
    let requests: Arc<RequestBytes<String>> = Arc::default();

    Channel::from_fn(move |request: Request| {
        let (path, from) = (request.uri().path(), Meta::read(request.headers()).from);
        // Local calls need no token, so they must not reach the keyring.
        let is_answered = SUPPORTED_METHODS.iter().any(|it| path.starts_with(it))
            || from.is_some() && ROTATIONS.contains(&path);
        let requests = Arc::clone(&requests);
        let answered = answered.clone();
        let consul = Arc::clone(&consul);
        let from = direct_caller(&from.unwrap_or_default()).to_owned();
        let slot = calls.try_reserve(from.clone(), 1, MAX_CALLS_PER_DATACENTER, MAX_CALLS);

        async move {
            if request.uri().path() == RENEW {
                // With any other reason, the caller would keep hoping for the CA key here.
                let text = "it runs Consul, and renews no certificates";
                return Ok(Reason::NoPath.status(text).into_http());
            }
            if !is_answered {
                return Ok(refused(&consul.datacenter).into_http::<Body>());
            }
            let Some(slot) = slot else {
                return Ok(over_limit(&from, "consul").into_http());
            };
            let (head, mut body) = request.into_parts();
            let mut chunks = Vec::new();
            let mut size = 0;
            let mut counted = None;
            while let Some(frame) = body.frame().await {
                let frame = match frame {
                    Ok(frame) => frame,
                    Err(status) => return Ok(status.into_http::<Body>()),
                };
                let Ok(data) = frame.into_data() else {
                    continue;
                };
                size += data.len();
                if !requests.grow(&from, size, &mut counted) {
                    return Ok(over_limit(&from, "request_bytes").into_http());
                }
                chunks.push(data);
            }
            let request =
                Request::from_parts(head, Body::new(Full::new(Bytes::from(chunks.concat()))));
            let mut response = answered.call(request).await?;
            // Holds the slot and the bytes of request and response until the response ends, as
            // views are streams.
            let guards = (
                slot,
                counted,
                response.extensions_mut().remove::<Reserved>(),
            );
            let hold = |body: Body| {
                futures::stream::unfold((body, guards), |(mut body, guards)| async move {
                    let frame = body.frame().await?;
                    Some((frame, (body, guards)))
                })
            };
            Ok(response.map(|body| Body::new(StreamBody::new(hold(body)))))
        }
    })
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::Poll;

    use causeway_proto::meta::FROM;
    use causeway_proto::view::views_client::ViewsClient;
    use causeway_proto::view::{SubscribeRequest, TopicKind};
    use futures::StreamExt;
    use hyper::body::Frame;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::task::JoinSet;

    use super::*;

    /// The channel without access control.
    fn channel(consul: Consul) -> Channel {
        super::channel(consul, std::convert::identity)
    }

    /// Otherwise a rotation without a CA key at any gateway never lists the certificates to create.
    #[tokio::test]
    async fn a_renewal_learns_that_the_ca_key_is_not_here() {
        let channel = channel(Consul::new("dc3", "http://127.0.0.1:1", None).unwrap());
        let request = http::Request::post(RENEW).header(FROM, "dc1");
        let response = channel.call(request.body(Body::empty()).unwrap()).await;
        let status = Status::from_header_map(response.unwrap().headers()).unwrap();
        assert_eq!(Reason::from_status(&status), Reason::NoPath);
    }

    /// Requests that never end, of 20 MiB each.
    #[tokio::test]
    async fn requests_of_one_datacenter_have_their_part_of_the_memory() {
        let agent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let channel = channel(
            Consul::new(
                "dc9",
                &format!("http://{}", agent.local_addr().unwrap()),
                None,
            )
            .unwrap(),
        );
        let begin = |from: &'static str| {
            let chunks = futures::stream::iter(vec![Bytes::from(vec![0; 1 << 20]); 20]);
            let frames = chunks
                .map(|chunk| Ok::<_, Status>(Frame::data(chunk)))
                .chain(futures::stream::pending());
            let mut request = Request::new(Body::new(StreamBody::new(frames)));
            *request.uri_mut() = http::Uri::from_static("/causeway.kv.v1.Kv/Apply");
            request
                .headers_mut()
                .insert(FROM, http::HeaderValue::from_static(from));
            channel.call(request)
        };
        let mut first = pin!(begin("dc2"));
        assert!(futures::poll!(first.as_mut()).is_pending());
        let Poll::Ready(refused) = futures::poll!(pin!(begin("dc2"))) else {
            panic!("dc2 may send any amount")
        };
        let refused = Status::from_header_map(refused.unwrap().headers()).unwrap();
        assert!(
            refused
                .message()
                .starts_with("dc2 has reached the limit \"request_bytes\""),
            "{refused}"
        );
        assert!(
            futures::poll!(pin!(begin("dc3"))).is_pending(),
            "dc3 has a part of its own"
        );
    }

    /// A fake Consul agent: answers with this JSON, and never returns from blocking queries.
    async fn agent(json: String) -> (String, JoinSet<()>) {
        async fn answer(mut client: TcpStream, reply: Bytes) {
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                if client.read_buf(&mut head).await.is_ok_and(|read| read > 0) {
                    continue;
                }
                return;
            }
            if String::from_utf8_lossy(&head).contains("&index=") {
                std::future::pending::<()>().await;
            }
            // Fails where the gateway refuses the response.
            let _ = client.write_all(&reply).await;
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let head = format!(
            "HTTP/1.1 200 OK\r\nx-consul-index: 7\r\nconnection: close\r\ncontent-length: {}",
            json.len()
        );
        let reply = Bytes::from(format!("{head}\r\n\r\n{json}"));
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut clients = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                clients.spawn(answer(client, reply.clone()));
            }
        });
        (address, tasks)
    }

    #[tokio::test]
    async fn answers_for_one_datacenter_have_their_part_of_the_memory() {
        let names: Vec<String> = (0..100)
            .map(|n| format!("\"web-{n}-{}\": []", "x".repeat(7000)))
            .collect();
        let (address, _agent) = agent(format!("{{{}}}", names.join(","))).await;
        let mut consul = Consul::new("dc9", &address, None).unwrap();
        consul.answers = Arc::new(RequestBytes::new(1 << 20, 8 << 20));
        let channel = channel(consul);
        let list = async |from: &'static str| {
            let mut request = Request::new(Body::new(Full::new(Bytes::from_static(&[0; 5]))));
            *request.uri_mut() =
                http::Uri::from_static("/causeway.catalog.v1.Catalog/ListServices");
            request
                .headers_mut()
                .insert(FROM, http::HeaderValue::from_static(from));
            let response = channel.call(request).await.unwrap();
            match Status::from_header_map(response.headers()) {
                Some(refused) => Err(refused.message().to_owned()),
                None => Ok(response),
            }
        };
        let follow = async || {
            let request = SubscribeRequest {
                kind: TopicKind::ServiceNames.into(),
                key: String::new(),
            };
            let meta = Meta {
                from: Some("dc2".to_owned()),
                ..Meta::default()
            };
            ViewsClient::new(channel.clone())
                .subscribe(meta.request(request))
                .await
                .map(tonic::Response::into_inner)
        };
        let limit = "dc2 has reached the limit \"answer_bytes\"";
        let unread = list("dc2").await.unwrap();
        let refused = list("dc2").await.unwrap_err();
        assert!(refused.starts_with(limit), "{refused}");
        let refused = follow().await.unwrap_err();
        assert!(refused.message().starts_with(limit), "{refused}");
        assert!(list("dc3").await.is_ok(), "dc3 has a part of its own");
        drop(unread);
        // Views that were read keep no copy.
        let mut views = Vec::new();
        for _ in 0..2 {
            let mut view = follow().await.unwrap();
            assert!(view.message().await.unwrap().unwrap().complete);
            assert!(
                !view.message().await.unwrap().unwrap().complete,
                "a heartbeat"
            );
            views.push(view);
        }
        assert!(list("dc2").await.is_ok());
    }

    #[tokio::test]
    async fn one_datacenter_leaves_calls_to_others() {
        let (address, _agent) = agent("{}".to_owned()).await;
        let channel = channel(Consul::new("dc9", &address, None).unwrap());
        let follow = async |from: &str| {
            let request = SubscribeRequest {
                kind: TopicKind::ServiceNames.into(),
                key: String::new(),
            };
            let meta = Meta {
                from: Some(from.to_owned()),
                ..Meta::default()
            };
            ViewsClient::new(channel.clone())
                .subscribe(meta.request(request))
                .await
        };
        let mut guards = Vec::new();
        for _ in 0..MAX_CALLS_PER_DATACENTER {
            guards.push(follow("dc2").await.unwrap());
        }
        let refused = follow("dc2").await.unwrap_err();
        assert_eq!(Reason::from_status(&refused), Reason::Overloaded);
        assert!(
            refused
                .message()
                .starts_with("dc2 has reached the limit \"consul\""),
            "{refused}"
        );
        assert!(
            follow("dc3").await.is_ok() && follow("dc2,dc3").await.is_ok(),
            "it is the neighbour that counts"
        );
        guards.pop();
        assert!(follow("dc2").await.is_ok());
    }
}
