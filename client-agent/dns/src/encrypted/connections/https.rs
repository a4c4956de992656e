//! Serves connections of DNS over HTTPS: HTTP/2, and HTTP/1.1 for clients that support nothing
//! else.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use causeway_util::tasks::Tasks;
use hickory_net::xfer::Protocol;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::rt::Executor;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;

use super::Traffic;
use crate::encrypted::https::{Query, QueryError, answered, query, refused};
use crate::server::shared::Shared;
use crate::server::tcp::connections::Slot;
use crate::server::tcp::{MAX_IN_FLIGHT, MAX_QUERY_BYTES, QUERY_TIMEOUT};

/// Maximum size of a request's head in bytes. It holds the query in the URL, and headers.
const MAX_HEAD_BYTES: usize = 16 << 10;

/// Spawns the tasks of HTTP/2 streams, which end with their connection.
#[derive(Clone)]
struct Streams(Tasks);

impl<F: Future<Output: Send> + Send + 'static> Executor<F> for Streams {
    fn execute(&self, stream: F) {
        self.0.spawn(stream);
    }
}

/// Serves a connection until it ends or has been idle for too long.
pub(crate) async fn serve(
    stream: TlsStream<TcpStream>,
    client: SocketAddr,
    shared: Arc<Shared>,
    slot: Slot,
    tasks: Tasks,
) {
    let http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
    let traffic = Traffic::new(slot);
    let service_traffic = traffic.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        let shared = shared.clone();
        let traffic = service_traffic.clone();
        async move { Ok::<_, Infallible>(answer(request, client, &shared, &traffic).await) }
    });

    let io = TokioIo::new(stream);
    let connection = async {
        if http2 {
            let mut builder = http2::Builder::new(Streams(tasks));
            builder
                .max_concurrent_streams(MAX_IN_FLIGHT as u32)
                .max_header_list_size(MAX_HEAD_BYTES as u32);
            builder.serve_connection(io, service).await
        } else {
            // The idle timeout also covers heads.
            http1::Builder::new()
                .header_read_timeout(None)
                .max_buf_size(MAX_HEAD_BYTES)
                .serve_connection(io, service)
                .await
        }
    };

    tokio::select! {
        ended = connection => if let Err(error) = ended {
            tracing::debug!(%error, "DNS over HTTPS connection closed");
        },
        () = traffic.idle() => {}
    }
}

async fn answer(
    request: Request<Incoming>,
    client: SocketAddr,
    shared: &Shared,
    traffic: &Arc<Traffic>,
) -> Response<Full<Bytes>> {
    let (parts, body) = request.into_parts();
    let found = match query(&parts) {
        Ok(Query::Whole(bytes)) if bytes.len() > MAX_QUERY_BYTES => Err(TOO_LONG),
        Ok(Query::Whole(bytes)) => Ok(bytes),
        Ok(Query::InBody) => {
            match timeout(QUERY_TIMEOUT, Limited::new(body, MAX_QUERY_BYTES).collect()).await {
                Ok(Ok(body)) => Ok(body.to_bytes().into()),
                Ok(Err(error)) if error.is::<LengthLimitError>() => Err(TOO_LONG),
                Ok(Err(_)) => Err(QueryError(
                    StatusCode::BAD_REQUEST,
                    "the body could not be read",
                )),
                Err(_) => Err(QueryError(
                    StatusCode::REQUEST_TIMEOUT,
                    "the body did not arrive in time",
                )),
            }
        }
        Err(reason) => Err(reason),
    };
    let bytes = match found {
        Ok(bytes) => bytes,
        Err(reason) => return refused(&reason),
    };

    let _in_flight = traffic.begin();
    match shared.over_stream(&bytes, client, Protocol::Https).await {
        Some(answer) => answered(answer),
        None => refused(&QueryError(
            StatusCode::BAD_REQUEST,
            "the message is no query",
        )),
    }
}

const TOO_LONG: QueryError = QueryError(
    StatusCode::PAYLOAD_TOO_LARGE,
    "a query has 4096 bytes at most",
);
