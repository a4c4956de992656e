//! Turns a reply into an HTTP response: compression and configured headers.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use flate2::Compression;
use http::{HeaderMap, HeaderName, HeaderValue, Response, header};
use tokio::runtime::Handle;
use tokio::sync::OnceCell;

use crate::call::backend::Context;
use crate::message::body::ResponseBody;
use crate::message::reply::{INDEX, NOTICE, Reply, gzip};

/// Smaller bodies are not worth compressing for a response.
const MIN_COMPRESS_BYTES: usize = 1024;
/// Larger bodies are compressed on a separate thread.
const MAX_INLINE_COMPRESS_BYTES: usize = 128 * 1024;
/// Set where nodes of other datacenters are shown with their WAN addresses.
const TRANSLATE: HeaderName = HeaderName::from_static("x-consul-translate-addresses");
/// The default policy of access control (Consul 1.17).
const DEFAULT_POLICY: HeaderName = HeaderName::from_static("x-consul-default-acl-policy");

/// Values of [`DEFAULT_POLICY`].
const POLICIES: [&str; 2] = ["allow", "deny"];

/// Makes the response. `request`: headers of the request.
pub(super) async fn of(
    context: &Context,
    request: &HeaderMap,
    reply: Reply,
) -> Response<ResponseBody> {
    let Reply {
        status,
        mut headers,
        mut body,
        lines,
        until,
        compressed: shared,
        token_version: _,
    } = reply;
    headers.insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));

    let is_archive = || {
        headers
            .get(header::CONTENT_TYPE)
            .is_some_and(|t| t == "application/x-gzip")
    };
    // The files of the web interface are compressed in advance.
    let ready = shared.as_ref().and_then(|cell| cell.get());
    let is_worthwhile =
        body.len() > MIN_COMPRESS_BYTES || ready.is_some_and(|gzipped| gzipped.len() < body.len());
    // If compression fails, as it does while the runtime shuts down, the body is sent uncompressed.
    if is_worthwhile
        && !is_archive()
        && accepts_gzip(request)
        && let Ok(compressed) = compressed(&body, shared, context.large_reads.as_ref()).await
    {
        body = compressed;
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }

    if let Some(notice) = &*context.notice.load() {
        headers
            .entry(NOTICE)
            .or_insert_with(|| HeaderValue::clone(notice));
    }
    if context.translate_wan_addrs {
        headers.insert(TRANSLATE, HeaderValue::from_static("true"));
    }
    if let Some(policy) = POLICIES
        .into_iter()
        .find(|policy| *policy == context.info.acl_default_policy)
        && headers.contains_key(INDEX)
    {
        headers.insert(DEFAULT_POLICY, HeaderValue::from_static(policy));
    }
    for (name, value) in &context.response_headers {
        headers.insert(name.clone(), value.clone());
    }

    let body = lines.map_or_else(
        || ResponseBody::whole(body),
        |lines| ResponseBody::lines(lines, until),
    );
    let mut response = Response::new(body);
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    response
}

fn accepts_gzip(headers: &HeaderMap) -> bool {
    headers
        .get_all(header::ACCEPT_ENCODING)
        .iter()
        .filter_map(|v| v.to_str().ok())
        .flat_map(|v| v.split(','))
        .any(|coding| {
            let mut parts = coding.split(';').map(str::trim);
            parts
                .next()
                .is_some_and(|name| name.eq_ignore_ascii_case("gzip"))
                && !parts.any(|q| {
                    q.strip_prefix("q=")
                        .is_some_and(|q| q.parse::<f32>().is_ok_and(|q| q <= 0.0))
                })
        })
}

/// Compresses a body; once for all clients that share it.
async fn compressed(
    body: &Bytes,
    shared: Option<Arc<OnceCell<Bytes>>>,
    threads: Option<&Handle>,
) -> io::Result<Bytes> {
    let compress = async || {
        if body.len() <= MAX_INLINE_COMPRESS_BYTES {
            return gzip(body, Compression::fast());
        }
        let body = body.clone();
        let packed = match threads {
            Some(threads) => threads.spawn(async move { gzip(&body, Compression::fast()) }),
            None => tokio::task::spawn_blocking(move || gzip(&body, Compression::fast())),
        };
        packed.await.map_err(io::Error::other)?
    };
    match shared {
        Some(shared) => shared.get_or_try_init(compress).await.cloned(),
        None => compress().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings() {
        for (text, expected) in [
            ("gzip", true),
            ("deflate, GZIP;q=0.5", true),
            ("gzip;q=0", false),
            ("br", false),
            ("", false),
        ] {
            let headers =
                HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static(text))]);
            assert_eq!(accepts_gzip(&headers), expected, "{text}");
        }
    }
}
