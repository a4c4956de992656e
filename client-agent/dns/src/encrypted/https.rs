//! Requests and responses of DNS over HTTPS (RFC 8484, section 4).

use base64::Engine;
use base64::alphabet::URL_SAFE;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use http::header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode};
use http_body_util::Full;

use crate::server::shared::Answer;

/// Path for queries.
const PATH: &str = "/dns-query";
/// Media type of DNS messages.
const MEDIA_TYPE: &str = "application/dns-message";
/// Base64url with optional padding.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &URL_SAFE,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Location of the query in a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Query {
    /// In the URL.
    Whole(Vec<u8>),
    /// In the body.
    InBody,
}

/// Status code and text for a request without a valid query.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct QueryError(pub(super) StatusCode, pub(super) &'static str);

/// Extracts the query from a request.
pub(super) fn query(parts: &Parts) -> Result<Query, QueryError> {
    if parts.uri.path() != PATH {
        return Err(QueryError(
            StatusCode::NOT_FOUND,
            "DNS is queried at /dns-query",
        ));
    }
    if parts.method == Method::POST {
        let kind = parts
            .headers
            .get(CONTENT_TYPE)
            .and_then(|kind| kind.to_str().ok())
            .unwrap_or_default();
        let kind = kind.split(';').next().unwrap_or_default().trim();
        let message = kind.eq_ignore_ascii_case(MEDIA_TYPE);
        let other = QueryError(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "the body must be application/dns-message",
        );
        return if message {
            Ok(Query::InBody)
        } else {
            Err(other)
        };
    }
    if parts.method != Method::GET {
        return Err(QueryError(
            StatusCode::METHOD_NOT_ALLOWED,
            "query by GET or POST",
        ));
    }
    let mut parameters = parts.uri.query().unwrap_or_default().split('&');
    let encoded = parameters.find_map(|parameter| parameter.strip_prefix("dns="));
    let bytes = encoded
        .and_then(|encoded| BASE64.decode(encoded).ok())
        .filter(|bytes| !bytes.is_empty());
    bytes.map(Query::Whole).ok_or(QueryError(
        StatusCode::BAD_REQUEST,
        "parameter dns must be a DNS message in base64url",
    ))
}

/// The response with a DNS message. HTTP caches may store it for its TTL (section 5.1).
pub(super) fn answered(answer: Answer) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(answer.message.into()));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
    if let Ok(age) = HeaderValue::try_from(format!("max-age={}", answer.ttl)) {
        headers.insert(CACHE_CONTROL, age);
    }
    response
}

/// The refusal of a request without a query.
pub(super) fn refused(reason: &QueryError) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from_static(reason.1.as_bytes())));
    *response.status_mut() = reason.0;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    if reason.0 == StatusCode::METHOD_NOT_ALLOWED {
        response
            .headers_mut()
            .insert(ALLOW, HeaderValue::from_static("GET, POST"));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(method: &str, uri: &str, kind: &str) -> Result<Query, StatusCode> {
        let request = http::Request::builder()
            .method(method)
            .uri(uri)
            .header(CONTENT_TYPE, kind)
            .body(())
            .unwrap();
        query(&request.into_parts().0).map_err(|refused| refused.0)
    }

    #[test]
    fn queries_are_found() {
        // Example of RFC 8484, section 4.1.1.
        let example = "AAABAAABAAAAAAAAA3d3dwdleGFtcGxlA2NvbQAAAQAB";
        let Ok(Query::Whole(bytes)) =
            of("GET", &format!("https://h/dns-query?ct&dns={example}"), "")
        else {
            panic!()
        };
        assert_eq!((bytes.len(), &bytes[13..16]), (33, &b"www"[..]));
        assert!(
            matches!(of("GET", "/dns-query?dns=AAA=", ""), Ok(Query::Whole(_))),
            "with padding"
        );
        assert_eq!(
            of("POST", "/dns-query", "application/dns-message"),
            Ok(Query::InBody)
        );
        for (method, uri, kind, code) in [
            ("GET", "/", "", 404),
            ("GET", "/dns-query", "", 400),
            ("GET", "/dns-query?dns=", "", 400),
            ("GET", "/dns-query?dns=%2b", "", 400),
            ("POST", "/dns-query", "application/json", 415),
            ("PUT", "/dns-query", "application/dns-message", 405),
        ] {
            assert_eq!(
                of(method, uri, kind).map_err(|code| code.as_u16()),
                Err(code),
                "{method} {uri}"
            );
        }
    }

    #[test]
    fn caches_keep_no_answer_for_longer_than_it_holds() {
        let response = answered(Answer {
            message: vec![1, 2],
            ttl: 30,
        });
        assert_eq!(response.headers()[CACHE_CONTROL], "max-age=30");
        assert_eq!(
            refused(&QueryError(StatusCode::METHOD_NOT_ALLOWED, "")).headers()[ALLOW],
            "GET, POST"
        );
    }
}
