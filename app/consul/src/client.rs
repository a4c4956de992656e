//! Client for the HTTP API of a Consul agent.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use causeway_certs::tls_config::https_client_from_pem;
use causeway_proto::meta::{Consistency, Meta, ResponseMeta, direct_caller};
use causeway_proto::moving::Source;
use causeway_proto::rejection::{Reason, unavailable};
use causeway_util::quota::{QuotaGuard, RequestBytes};
use http::response::Parts;
use http::{HeaderName, HeaderValue, Method, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use serde::de::DeserializeOwned;
use tonic::Status;

use super::connections::{Connections, MAX_READS, Place};
use super::connector::Connector;
use super::read::Read;
use super::{MAX_MESSAGE_BYTES, over_limit};

/// Maximum bytes of responses in memory: for each datacenter that asks, and for all.
const MAX_RESPONSE_BYTES_PER_DATACENTER: usize = 4 * MAX_MESSAGE_BYTES;
const MAX_RESPONSE_BYTES: usize = 16 * MAX_MESSAGE_BYTES;
/// Timeout for a response, in addition to the wait of a blocking query.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait of one blocking query. It bounds how long an abandoned query keeps its connection
/// and, together with the timeout, how late an agent that hangs is detected.
pub(super) const MAX_QUERY_WAIT: Duration = Duration::from_secs(10);
const TOKEN: HeaderName = HeaderName::from_static("x-consul-token");

/// Error in the address or token.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    /// Unsupported or missing scheme.
    #[error(
        "write it as http://127.0.0.1:8500: the gateway asks an agent of Consul on its own \
         machine, without TLS"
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
    /// Addresses of agents that can replace each other.
    bases: Arc<[String]>,
    /// Position of the address in use. It moves on when that fails.
    current: Arc<AtomicUsize>,
    token: Option<HeaderValue>,
    client: Client<Connector, Full<Bytes>>,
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
    /// Whether Consul says that it removed what the token may not read.
    pub(super) is_incomplete: bool,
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
            is_incomplete: self.is_incomplete,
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
        let base = base(address, &["http"]).ok_or(AddressError::Address)?;
        Self::with(datacenter, vec![base], token, Connector::default())
    }

    /// Creates a client for the servers from which a datacenter moves.
    pub(super) fn of_servers(datacenter: &str, source: &Source) -> Result<Self, Status> {
        let invalid = |text: String| Reason::Invalid.status(text);
        let parse = |address: &String| {
            base(address, &["http", "https"]).ok_or_else(|| {
                invalid(format!("{address:?} is not the address of a Consul server; write it as https://10.0.0.1:8501 or http://10.0.0.1:8500"))
            })
        };
        let bases: Vec<String> = source
            .addresses
            .iter()
            .map(parse)
            .collect::<Result<_, _>>()?;
        if bases.is_empty() {
            return Err(invalid(
                "a move needs the address of a Consul server".to_owned(),
            ));
        }

        let mut connector = Connector {
            tls: None,
            server_name: source.server_name.clone(),
        };
        if bases.iter().any(|base| base.starts_with("https:")) {
            if source.ca_pem.is_empty() {
                return Err(invalid(
                    "the servers need Consul's CA certificate for HTTPS; name it with \
                     -other-ca-file"
                        .to_owned(),
                ));
            }
            let tls = https_client_from_pem(&source.ca_pem, &source.cert_pem, &source.key_pem);
            connector.tls = Some(tls.map_err(|error| invalid(error.to_string()))?);
        }
        let token = Some(source.token.as_str()).filter(|token| !token.is_empty());
        Self::with(datacenter, bases, token, connector).map_err(|error| invalid(error.to_string()))
    }

    fn with(
        datacenter: &str,
        bases: Vec<String>,
        token: Option<&str>,
        connector: Connector,
    ) -> Result<Self, AddressError> {
        let secret = |token: &str| {
            let mut value =
                HeaderValue::from_bytes(token.as_bytes()).map_err(|_| AddressError::Token)?;
            value.set_sensitive(true);
            Ok(value)
        };
        Ok(Self {
            datacenter: datacenter.to_owned(),
            bases: bases.into(),
            current: Arc::default(),
            token: token.map(secret).transpose()?,
            client: Client::builder(TokioExecutor::new())
                .pool_max_idle_per_host(MAX_READS)
                .build(connector),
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
        let mut uri = read.target().to_owned();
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

        let request = self.request(Method::GET, uri, Bytes::new(), timeout, caller(meta));
        let (head, body, reserved) = self.exchange(place, request).await?;
        let content = match head.status {
            StatusCode::OK => Some(body),
            // It has an index, too, with which a caller waits for a missing key.
            StatusCode::NOT_FOUND => None,
            status => return Err(refusal(status, &body)),
        };

        let filtered = head.headers.get("x-consul-results-filtered-by-acls");
        Ok(ConsulResponse {
            content,
            meta: response_meta(&head),
            reserved,
            is_incomplete: filtered.is_some_and(|value| value == "true"),
        })
    }

    /// Sends a `PUT` request.
    pub(super) async fn put(&self, path: &str, body: &serde_json::Value) -> Result<(), Status> {
        match self
            .send(Method::PUT, path, body.to_string().into())
            .await?
        {
            (head, _) if head.status == StatusCode::OK => Ok(()),
            (head, body) => Err(refusal(head.status, &body)),
        }
    }

    /// Sends a request that does not block, and returns the response whatever its status.
    pub(super) async fn send(
        &self,
        method: Method,
        target: &str,
        body: Bytes,
    ) -> Result<(Parts, Bytes), Status> {
        let place = self.connections.for_read("").await?;
        let request = self.request(method, target.to_owned(), body, RESPONSE_TIMEOUT, "");
        let (head, body, _) = self.exchange(place, request).await?;
        Ok((head, body))
    }

    /// Sends a request without a body to all addresses, and returns the response of each that
    /// accepts it in time. It fails if none does.
    pub(super) async fn of_each<T: DeserializeOwned + Default>(
        &self,
        method: Method,
        target: &str,
        timeout: Duration,
    ) -> Result<Vec<(&str, T)>, Status> {
        let request = self.request(method, target.to_owned(), Bytes::new(), timeout, "");
        let attempts = self.bases.iter().map(|base| request.send_to(base));
        let responses = futures::future::join_all(attempts).await;

        let mut documents = Vec::new();
        let mut error = None;
        for (base, response) in self.bases.iter().zip(responses) {
            match response {
                Ok((head, body, _)) if head.status == StatusCode::OK => {
                    let body = Some(body).filter(|body| !body.is_empty());
                    documents.push((base.as_str(), self.parse(body)?));
                }
                Ok((head, body, _)) => error = Some(refusal(head.status, &body)),
                Err(failure) => error = error.or(Some(failure.status)),
            }
        }
        error
            .filter(|_| documents.is_empty())
            .map_or(Ok(documents), Err)
    }

    fn request(
        &self,
        method: Method,
        target: String,
        body: Bytes,
        timeout: Duration,
        from: &str,
    ) -> Request {
        Request {
            client: self.client.clone(),
            datacenter: self.datacenter.clone(),
            token: self.token.clone(),
            answers: Arc::clone(&self.answers),
            method,
            target,
            body,
            timeout,
            from: from.to_owned(),
        }
    }

    /// Sends a request to the address in use, and to the others in turn as long as that is safe.
    async fn exchange(&self, place: Place, request: Request) -> Result<Response, Status> {
        let (bases, current) = (Arc::clone(&self.bases), Arc::clone(&self.current));
        let exchange = async move {
            let first = current.load(Ordering::Relaxed);
            let mut last = Reason::Internal.status("no address of Consul is known");
            for (at, base) in bases
                .iter()
                .enumerate()
                .cycle()
                .skip(first)
                .take(bases.len())
            {
                let result = request.send_to(base).await;
                let is_limited = result
                    .as_ref()
                    .is_ok_and(|(head, ..)| head.status == StatusCode::TOO_MANY_REQUESTS);
                // A server that is cut off from its leader answers with status 500.
                if is_limited
                    || !result
                        .as_ref()
                        .is_ok_and(|(head, ..)| !head.status.is_server_error())
                {
                    current.store((at + 1) % bases.len(), Ordering::Relaxed);
                }
                match result {
                    // The request had no effect, and the limit is that server's own.
                    Ok((head, body, _)) if is_limited => last = refusal(head.status, &body),
                    Ok(response) => return Ok(response),
                    Err(failure) if failure.may_repeat => last = failure.status,
                    Err(failure) => return Err(failure.status),
                }
            }
            Err(last)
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

/// A response with its whole body.
type Response = (Parts, Bytes, Reserved);

/// A request, and what its task needs to send it.
struct Request {
    client: Client<Connector, Full<Bytes>>,
    datacenter: String,
    token: Option<HeaderValue>,
    answers: Arc<RequestBytes<String>>,
    method: Method,
    /// The path and the query.
    target: String,
    body: Bytes,
    timeout: Duration,
    /// The datacenter to which the memory for the response is counted; empty: this one.
    from: String,
}

/// A request without a response.
struct Failure {
    status: Status,
    /// Whether it is a read, or certainly was not sent.
    may_repeat: bool,
}

impl Request {
    async fn send_to(&self, base: &str) -> Result<Response, Failure> {
        let fatal = |status| Failure {
            status,
            may_repeat: false,
        };
        let lost = |reason: String, was_sent: bool| {
            let text = format!(
                "the Consul agent of {} at {base}: {reason}",
                self.datacenter
            );
            if was_sent && self.method != Method::GET {
                let text = format!("{text}; the write may or may not have happened");
                return fatal(Reason::OutcomeUnknown.status(text));
            }
            Failure {
                status: Reason::Unreachable.status(text),
                may_repeat: true,
            }
        };

        let mut request = http::Request::builder()
            .method(self.method.clone())
            .uri(format!("{base}{}", self.target));
        if let Some(token) = &self.token {
            request = request.header(TOKEN, token);
        }
        let request = request
            .body(Full::new(self.body.clone()))
            .map_err(|e| fatal(Reason::Invalid.status(e.to_string())))?;

        let receive = async {
            let response = self.client.request(request).await;
            let (head, body) = response
                .map_err(|e| lost(root_cause(&e), !e.is_connect()))?
                .into_parts();
            let mut body = Limited::new(body, MAX_MESSAGE_BYTES);
            let mut chunks = Vec::new();
            let mut size = 0;
            let mut reserved = None;
            while let Some(frame) = body.frame().await {
                let Ok(data) = frame.map_err(|e| lost(e.to_string(), true))?.into_data() else {
                    continue;
                };
                size += data.len();
                if !self.answers.grow(&self.from, size, &mut reserved) {
                    return Err(fatal(over_limit(&self.from, "answer_bytes")));
                }
                chunks.push(data);
            }
            // Most responses are a single chunk, which needs no copy.
            let body = <[Bytes; 1]>::try_from(chunks)
                .map_or_else(|chunks| chunks.concat().into(), |[one]| one);
            Ok((head, body, Arc::new(reserved)))
        };
        tokio::time::timeout(self.timeout, receive)
            .await
            .map_err(|_| lost("no answer in time".to_owned(), true))?
    }
}

/// The text of the innermost error, since hyper's own only names the step that failed.
fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    causes.last().unwrap_or(error).to_string()
}

/// An address without its final slash; `None`: it has another scheme, or a path.
fn base(address: &str, schemes: &[&str]) -> Option<String> {
    let base = address.trim_end_matches('/');
    let uri: Uri = base.parse().ok()?;
    let is_valid = schemes.contains(&uri.scheme_str()?) && uri.authority().is_some();
    (is_valid && uri.path() == "/").then(|| base.to_owned())
}

/// The index and the staleness in the headers of a response.
pub(super) fn response_meta(head: &Parts) -> ResponseMeta {
    let number = |name: &str| {
        head.headers
            .get(name)
            .and_then(|v| v.to_str().ok()?.parse().ok())
            .unwrap_or(0)
    };
    ResponseMeta {
        index: number("x-consul-index"),
        known_leader: head
            .headers
            .get("x-consul-knownleader")
            .is_none_or(|known| known == "true"),
        last_contact: Duration::from_millis(number("x-consul-lastcontact")),
        filtered: false,
        token_version: None,
    }
}

/// Prefix of Consul's errors, repeated for each server that forwarded the request.
const FORWARDED: &str = "rpc error making call: ";

/// Converts an error response to a status.
pub(super) fn refusal(status: StatusCode, body: &[u8]) -> Status {
    let text = String::from_utf8_lossy(body);
    let text = text.trim().trim_start_matches(FORWARDED);
    let reason = match status {
        StatusCode::SERVICE_UNAVAILABLE => return unavailable(text),
        StatusCode::BAD_REQUEST => Reason::Invalid,
        StatusCode::FORBIDDEN => Reason::Denied,
        StatusCode::PAYLOAD_TOO_LARGE => Reason::TooLarge,
        StatusCode::TOO_MANY_REQUESTS => Reason::Overloaded,
        _ => Reason::Refused,
    };
    reason.status(text)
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
