//! Client for the HTTP API of a Consul agent.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use causeway_proto::meta::{Consistency, Meta, ResponseMeta, direct_caller};
use causeway_proto::rejection::Reason;
use causeway_util::percent::encode as escape;
use causeway_util::quota::{QuotaGuard, RequestBytes};
use http::{HeaderName, HeaderValue, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde::de::DeserializeOwned;
use tonic::Status;

use super::{MAX_MESSAGE_BYTES, over_limit};

/// Maximum bytes of responses in memory: for each datacenter that asks, and for all.
const MAX_RESPONSE_BYTES_PER_DATACENTER: usize = 4 * MAX_MESSAGE_BYTES;
const MAX_RESPONSE_BYTES: usize = 16 * MAX_MESSAGE_BYTES;
/// Timeout for a response, in addition to the wait of a blocking query.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const TOKEN: HeaderName = HeaderName::from_static("x-consul-token");

/// Error in the address or token.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    /// Unsupported or missing scheme.
    #[error(
        "write it as http://127.0.0.1:8500: the gateway asks an agent of Consul on its own machine, without TLS"
    )]
    Address,
    /// The token has characters that are invalid in headers.
    #[error("the token cannot be sent")]
    Token,
}

/// Client for a Consul agent.
#[derive(Debug)]
pub struct Consul {
    /// Datacenter of the agent.
    pub(super) datacenter: String,
    base: String,
    token: Option<HeaderValue>,
    client: Client<HttpConnector, Full<Bytes>>,
    /// Bytes of responses in memory, by the datacenter that asked.
    pub(super) answers: RequestBytes<String>,
}

/// Memory reserved for a response until the last clone is dropped.
pub(super) type Reserved = Arc<Option<QuotaGuard<String>>>;

/// A response.
pub(super) struct ConsulResponse<T> {
    pub(super) content: T,
    pub(super) meta: ResponseMeta,
    pub(super) reserved: Reserved,
}

impl<T> ConsulResponse<T> {
    /// Converts it to a gRPC response, which has the reservation among its extensions.
    pub(super) fn response<U>(self, message: impl FnOnce(T) -> U) -> tonic::Response<U> {
        let mut response = self.meta.response(message(self.content));
        response.extensions_mut().insert(self.reserved);
        response
    }

    /// Decodes the content.
    pub(super) fn decode<U>(
        self,
        content: impl FnOnce(T) -> Result<U, Status>,
    ) -> Result<ConsulResponse<U>, Status> {
        Ok(ConsulResponse {
            content: content(self.content)?,
            meta: self.meta,
            reserved: self.reserved,
        })
    }
}

/// Builder for a URL query.
#[derive(Default)]
pub(super) struct Query(String);

impl Query {
    pub(super) fn add(mut self, name: &str, value: &str) -> Self {
        self.0
            .push_str(&format!("&{name}={}", escape(value, false)));
        self
    }

    /// Adds a parameter, unless empty.
    pub(super) fn add_nonempty(self, name: &str, value: &str) -> Self {
        if value.is_empty() {
            self
        } else {
            self.add(name, value)
        }
    }

    pub(super) fn add_each<'a>(
        self,
        name: &str,
        values: impl IntoIterator<Item = &'a str>,
    ) -> Self {
        values
            .into_iter()
            .fold(self, |query, value| query.add(name, value))
    }
}

impl Consul {
    /// Creates a client for this address and token.
    pub fn new(datacenter: &str, address: &str, token: Option<&str>) -> Result<Self, AddressError> {
        let base = address.trim_end_matches('/');
        let uri: Uri = base.parse().map_err(|_| AddressError::Address)?;
        if uri.scheme_str() != Some("http") || uri.authority().is_none() || uri.path() != "/" {
            return Err(AddressError::Address);
        }
        let secret = |token: &str| {
            let mut value = HeaderValue::try_from(token).map_err(|_| AddressError::Token)?;
            value.set_sensitive(true);
            Ok(value)
        };
        Ok(Self {
            datacenter: datacenter.to_owned(),
            base: base.to_owned(),
            token: token.map(secret).transpose()?,
            client: Client::builder(TokioExecutor::new()).build_http(),
            answers: RequestBytes::new(MAX_RESPONSE_BYTES_PER_DATACENTER, MAX_RESPONSE_BYTES),
        })
    }

    /// Reads a path; `None`: not found.
    pub(super) async fn bytes(
        &self,
        path: &str,
        query: Query,
        meta: &Meta,
    ) -> Result<Option<ConsulResponse<Bytes>>, Status> {
        let mut uri = format!("{}{path}?", self.base);
        let mut timeout = RESPONSE_TIMEOUT;
        match meta.consistency {
            Consistency::Default => {}
            Consistency::Consistent => uri.push_str("&consistent"),
            Consistency::Stale => uri.push_str("&stale"),
        }
        if meta.min_index > 0 {
            let wait = meta.wait_time(0.0);
            uri.push_str(&format!(
                "&index={}&wait={}ms",
                meta.min_index,
                wait.as_millis()
            ));
            // Consul adds jitter of up to a sixteenth.
            timeout += wait + wait / 16;
        }
        uri.push_str(&query.0);

        let from = direct_caller(meta.from.as_deref().unwrap_or_default());
        let (head, body, reserved) = self
            .exchange(http::Request::get(uri), Bytes::new(), timeout, from)
            .await?;

        let number = |name: &str| {
            head.headers
                .get(name)
                .and_then(|v| v.to_str().ok()?.parse().ok())
                .unwrap_or(0)
        };
        match head.status {
            StatusCode::OK => {
                let meta = ResponseMeta {
                    index: number("x-consul-index"),
                    known_leader: head
                        .headers
                        .get("x-consul-knownleader")
                        .is_none_or(|known| known == "true"),
                    last_contact: Duration::from_millis(number("x-consul-lastcontact")),
                    filtered: false,
                };
                Ok(Some(ConsulResponse {
                    content: body,
                    meta,
                    reserved,
                }))
            }
            StatusCode::NOT_FOUND => Ok(None),
            status => Err(refusal(status, &body)),
        }
    }

    /// Sends a `PUT` request.
    pub(super) async fn put(&self, path: &str, body: &serde_json::Value) -> Result<(), Status> {
        let request = http::Request::put(format!("{}{path}", self.base));
        match self
            .exchange(request, body.to_string().into(), RESPONSE_TIMEOUT, "")
            .await?
        {
            (head, ..) if head.status == StatusCode::OK => Ok(()),
            (head, body, _) => Err(refusal(head.status, &body)),
        }
    }

    /// Sends a request. `from`: the datacenter to which the memory for the response is counted;
    /// empty: this one.
    async fn exchange(
        &self,
        mut request: http::request::Builder,
        body: Bytes,
        timeout: Duration,
        from: &str,
    ) -> Result<(http::response::Parts, Bytes, Reserved), Status> {
        if let Some(token) = &self.token {
            request = request.header(TOKEN, token);
        }
        let request = request
            .body(Full::new(body))
            .map_err(|e| Reason::Invalid.status(e.to_string()))?;

        let lost = |reason: String| {
            Reason::Unreachable.status(format!(
                "the Consul agent of {} at {}: {reason}",
                self.datacenter, self.base
            ))
        };
        let from = from.to_owned();

        let exchange = async {
            let (head, body) = self
                .client
                .request(request)
                .await
                .map_err(|e| lost(e.to_string()))?
                .into_parts();
            let mut body = Limited::new(body, MAX_MESSAGE_BYTES);
            let mut chunks = Vec::new();
            let mut size = 0;
            let mut reserved = None;
            while let Some(frame) = body.frame().await {
                let Ok(data) = frame.map_err(|e| lost(e.to_string()))?.into_data() else {
                    continue;
                };
                size += data.len();
                if !self.answers.grow(&from, size, &mut reserved) {
                    return Err(over_limit(&from, "answer_bytes"));
                }
                chunks.push(data);
            }
            // Most responses are a single chunk, which needs no copy.
            let body = <[Bytes; 1]>::try_from(chunks)
                .map_or_else(|chunks| chunks.concat().into(), |[one]| one);
            Ok((head, body, Arc::new(reserved)))
        };
        tokio::time::timeout(timeout, exchange)
            .await
            .map_err(|_| lost("no answer in time".to_owned()))?
    }

    /// Reads a path, and decodes its JSON.
    pub(super) async fn get<T: DeserializeOwned + Default>(
        &self,
        path: &str,
        query: Query,
        meta: &Meta,
    ) -> Result<ConsulResponse<T>, Status> {
        let Some(answer) = self.bytes(path, query, meta).await? else {
            let meta = ResponseMeta {
                known_leader: true,
                ..ResponseMeta::default()
            };
            return Ok(ConsulResponse {
                content: T::default(),
                meta,
                reserved: Reserved::default(),
            });
        };
        answer.decode(|body| self.parse(&body))
    }

    pub(super) fn parse<T: DeserializeOwned + Default>(&self, body: &[u8]) -> Result<T, Status> {
        let read: Result<Option<T>, _> = serde_json::from_slice(body);
        read.map(Option::unwrap_or_default).map_err(|e| {
            Reason::Internal.status(format!(
                "the answer of the Consul agent of {} cannot be read: {e}",
                self.datacenter
            ))
        })
    }
}

/// Prefix of Consul's errors, repeated for each server that forwarded the request.
const FORWARDED: &str = "rpc error making call: ";

/// Converts an error response to a status.
fn refusal(status: StatusCode, body: &[u8]) -> Status {
    let reason = match status {
        StatusCode::BAD_REQUEST => Reason::Invalid,
        StatusCode::FORBIDDEN => Reason::Denied,
        StatusCode::TOO_MANY_REQUESTS => Reason::Overloaded,
        _ => Reason::Refused,
    };
    let text = String::from_utf8_lossy(body);
    reason.status(text.trim().trim_start_matches(FORWARDED))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_of_an_agent_without_tls() {
        for (address, good) in [
            ("http://127.0.0.1:8500", true),
            ("http://127.0.0.1:8500/", true),
            ("https://127.0.0.1:8501", false),
            ("127.0.0.1:8500", false),
            ("http://127.0.0.1:8500/v1", false),
            ("", false),
        ] {
            assert_eq!(Consul::new("dc3", address, None).is_ok(), good, "{address}");
        }
        let shown = format!(
            "{:?}",
            Consul::new("dc3", "http://127.0.0.1:8500", Some("hunter2")).unwrap()
        );
        assert!(!shown.contains("hunter2"), "{shown}");
    }

    #[test]
    fn refusals_lose_the_prefixes_of_forwarding() {
        let body = b"rpc error making call: rpc error making call: Permission denied\n";
        let refusal = refusal(StatusCode::FORBIDDEN, body);
        assert_eq!(
            (Reason::from_status(&refusal), refusal.message()),
            (Reason::Denied, "Permission denied")
        );
    }

    #[test]
    fn queries_are_escaped() {
        let query = Query::default()
            .add("tag", "a&b=c")
            .add_nonempty("near", "")
            .add_each("node-meta", ["k:v"]);
        assert_eq!(query.0, "&tag=a%26b%3Dc&node-meta=k%3Av");
    }
}
