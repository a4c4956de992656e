//! Sends one HTTP/1 request on a connection of its own.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper_util::rt::TokioIo;
use tokio::task::JoinSet;

use crate::stream::{AnyStream, Stream};

/// Go limits only the size of all headers, and hyper's default of 100 is too few for some services.
const MAX_HEADERS: usize = 1000;

/// The body of a response. Dropping it closes the connection.
#[derive(Debug)]
pub struct ResponseBody {
    body: Incoming,
    _connection: JoinSet<()>,
}

/// Sends a request and waits for the response headers. The stream must be connected, with its TLS
/// handshake complete.
///
/// # Errors
///
/// The connection failed, or the peer does not speak HTTP.
pub async fn request(
    stream: impl Stream,
    request: Request<Full<Bytes>>,
) -> Result<Response<ResponseBody>, hyper::Error> {
    send(Box::new(stream), request).await
}

async fn send(
    stream: AnyStream,
    request: Request<Full<Bytes>>,
) -> Result<Response<ResponseBody>, hyper::Error> {
    // Some small servers understand only what Go and browsers send, and are as careless themselves.
    let (mut sender, connection) = hyper::client::conn::http1::Builder::new()
        .title_case_headers(true)
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .ignore_invalid_headers_in_responses(true)
        .max_headers(MAX_HEADERS)
        .handshake(TokioIo::new(stream))
        .await?;
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        // The request fails with the connection's error.
        let _ = connection.await;
    });
    let response = sender.send_request(request).await?;
    Ok(response.map(|body| ResponseBody {
        body,
        _connection: tasks,
    }))
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
