//! Client for the HTTP API of a Consul agent.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use causeway_proto::meta::{Consistency, Meta, ResponseMeta, direct_caller};
use causeway_proto::rejection::Reason;
use causeway_util::quota::{QuotaGuard, RequestBytes};
use http::{HeaderName, HeaderValue, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde::de::DeserializeOwned;
use tonic::Status;

use super::connections::{Connections, MAX_READS, Place};
use super::read::Read;
use super::{MAX_MESSAGE_BYTES, over_limit};

/// Maximum bytes of responses in memory: for each datacenter that asks, and for all.
const MAX_RESPONSE_BYTES_PER_DATACENTER: usize = 4 * MAX_MESSAGE_BYTES;
const MAX_RESPONSE_BYTES: usize = 16 * MAX_MESSAGE_BYTES;
/// Timeout for a response, in addition to the wait of a blocking query.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait of one blocking query. It bounds how long an abandoned query keeps its connection
/// and, together with the timeout, how late an agent that hangs is detected.
pub(super) const MAX_QUERY_WAIT: Duration = Duration::from_secs(10);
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
    pub(super) answers: Arc<RequestBytes<String>>,
    pub(super) connections: Connections,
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

/// The body of a response; `None`: not found.
pub(super) type Found = ConsulResponse<Option<Bytes>>;

/// Makes a read a blocking query.
pub(super) struct Blocking {
    /// The index that the caller has.
    pub(super) index: u64,
    pub(super) wait: Duration,
}

/// The datacenter whose limits a call counts against; empty: this one.
pub(super) fn caller(meta: &Meta) -> &str {
    direct_caller(meta.from.as_deref().unwrap_or_default())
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
            client: Client::builder(TokioExecutor::new())
                .pool_max_idle_per_host(MAX_READS)
                .build_http(),
            answers: Arc::new(RequestBytes::new(
                MAX_RESPONSE_BYTES_PER_DATACENTER,
                MAX_RESPONSE_BYTES,
            )),
            connections: Connections::default(),
        })
    }

    /// Reads without blocking, as soon as a connection is free.
    pub(super) async fn read(&self, read: &Read, meta: &Meta) -> Result<Found, Status> {
        let place = self.connections.for_read(caller(meta)).await?;
        self.read_on(place, read, meta, None).await
    }

    /// Reads on the connection that `place` stands for.
    pub(super) async fn read_on(
        &self,
        place: Place,
        read: &Read,
        meta: &Meta,
        blocking: Option<Blocking>,
    ) -> Result<Found, Status> {
        let mut uri = format!("{}{}", self.base, read.target());
        let mut timeout = RESPONSE_TIMEOUT;
        match meta.consistency {
            Consistency::Default => {}
            Consistency::Consistent => uri.push_str("&consistent"),
            Consistency::Stale => uri.push_str("&stale"),
        }
        if let Some(Blocking { index, wait }) = blocking {
            // Consul takes a wait of zero for its default of five minutes.
            let wait = wait.clamp(Duration::from_millis(1), MAX_QUERY_WAIT);
            uri.push_str(&format!("&index={index}&wait={}ms", wait.as_millis()));
            // Consul adds jitter of up to a sixteenth.
            timeout += wait + wait / 16;
        }

        let request = http::Request::get(uri);
        let (head, body, reserved) = self
            .exchange(place, request, Bytes::new(), timeout, caller(meta))
            .await?;
        let content = match head.status {
            StatusCode::OK => Some(body),
            // It has an index, too, with which a caller waits for a missing key.
            StatusCode::NOT_FOUND => None,
            status => return Err(refusal(status, &body)),
        };

        let number = |name: &str| {
            head.headers
                .get(name)
                .and_then(|v| v.to_str().ok()?.parse().ok())
                .unwrap_or(0)
        };
        let meta = ResponseMeta {
            index: number("x-consul-index"),
            known_leader: head
                .headers
                .get("x-consul-knownleader")
                .is_none_or(|known| known == "true"),
            last_contact: Duration::from_millis(number("x-consul-lastcontact")),
            filtered: false,
        };
        Ok(ConsulResponse {
            content,
            meta,
            reserved,
        })
    }

    /// Sends a `PUT` request.
    pub(super) async fn put(&self, path: &str, body: &serde_json::Value) -> Result<(), Status> {
        let place = self.connections.for_read("").await?;
        let request = http::Request::put(format!("{}{path}", self.base));
        match self
            .exchange(
                place,
                request,
                body.to_string().into(),
                RESPONSE_TIMEOUT,
                "",
            )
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
        place: Place,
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

        let agent = format!("the Consul agent of {} at {}", self.datacenter, self.base);
        let lost = move |reason: String| Reason::Unreachable.status(format!("{agent}: {reason}"));
        let response = self.client.request(request);
        let (from, answers) = (from.to_owned(), Arc::clone(&self.answers));

        let exchange = async move {
            let receive = async {
                let (head, body) = response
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
                    if !answers.grow(&from, size, &mut reserved) {
                        return Err(over_limit(&from, "answer_bytes"));
                    }
                    chunks.push(data);
                }
                // Most responses are a single chunk, which needs no copy.
                let body = <[Bytes; 1]>::try_from(chunks)
                    .map_or_else(|chunks| chunks.concat().into(), |[one]| one);
                Ok((head, body, Arc::new(reserved)))
            };
            tokio::time::timeout(timeout, receive)
                .await
                .map_err(|_| lost("no answer in time".to_owned()))?
        };
        self.connections.complete(place, exchange).await
    }

    /// Reads without blocking, and decodes the JSON.
    pub(super) async fn get<T: DeserializeOwned + Default>(
        &self,
        read: &Read,
    ) -> Result<T, Status> {
        self.parse(self.read(read, &Meta::default()).await?.content)
    }

    /// Decodes a body. One that was not found, or is `null`, gives the default.
    pub(super) fn parse<T: DeserializeOwned + Default>(
        &self,
        body: Option<Bytes>,
    ) -> Result<T, Status> {
        let read: Result<Option<T>, _> =
            body.map_or(Ok(None), |body| serde_json::from_slice(&body));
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
}
