//! HTTP client for an agent's API, with Consul's flags and environment variables.

pub(crate) mod store;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use causeway_api::documents::agent::{AgentConfig, AgentSelf, Member};
use causeway_api::documents::federation::FederationStatus;
use causeway_api::documents::nullable;
use causeway_certs::material::{Files, Material};
use causeway_proto::member::{MemberStatus, tag};
use causeway_proto::rejection::Reason;
use causeway_rpc::dial::http1;
use causeway_util::boolean;
pub use causeway_util::percent::encode as escape;
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::args::printable::printable;
use super::args::{Failure, Input, Outcome, fail, report};

/// The endpoints that read all datacenters.
const FORECASTS: [&str; 2] = ["/v1/internal/what-if/", "/v1/internal/rehearsal/"];

#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    /// Invalid flags or environment variables.
    #[error("{0}")]
    Settings(String),
    /// No response.
    #[error("cannot reach the agent at {addr}: {reason}")]
    Unreachable {
        /// Address of the agent.
        addr: String,
        /// The cause, and what to do.
        reason: String,
    },
    /// An error response. Worded like Consul's client, since scripts match on it.
    #[error("Unexpected response code: {code} ({body})")]
    Refused {
        /// HTTP status.
        code: u16,
        body: String,
    },
    /// An invalid response.
    #[error("cannot decode the agent's response: {0}")]
    Unreadable(String),
}

impl ApiError {
    /// Whether the token was refused. Only then may a command go on with a lesser result, since
    /// any other error may be gone with the next attempt.
    pub fn is_denied(&self) -> bool {
        matches!(self, Self::Refused { code: 403, .. })
    }
}

pub struct Answer {
    /// HTTP status.
    pub code: u16,
    /// `X-Consul-Index`; 0: none.
    pub index: u64,
    /// Whether the agent says that it omitted what the token may not read.
    pub is_filtered: bool,
    /// Whether a rule has refused the request, by `X-Causeway-Reason`.
    pub is_refused: bool,
    pub body: Bytes,
}

impl Answer {
    /// The body, if the status is 2xx.
    pub fn ok(self) -> Result<Bytes, ApiError> {
        if (200..300).contains(&self.code) {
            return Ok(self.body);
        }
        Err(ApiError::Refused {
            code: self.code,
            body: printable(&String::from_utf8_lossy(&self.body)).into_owned(),
        })
    }

    /// The body as JSON, if the status is 2xx.
    pub fn json(self) -> Result<Value, ApiError> {
        serde_json::from_slice(&self.ok()?).map_err(|e| ApiError::Unreadable(e.to_string()))
    }

    /// The body as a typed document, if the status is 2xx.
    pub fn document<T: Document>(self) -> Result<T, ApiError> {
        document(&self.json()?)
    }
}

/// A type of [`causeway_api::documents`], or a collection of them.
pub trait Document: DeserializeOwned + Default {}

impl<T: DeserializeOwned + Default> Document for T {}

/// Reads the typed document of a response. Commands that print the response as JSON, or write it
/// back, keep the value, since the document drops the fields that it does not know.
pub fn document<T: Document>(response: &Value) -> Result<T, ApiError> {
    nullable(response).map_err(|error| ApiError::Unreadable(error.to_string()))
}

#[derive(Debug, PartialEq, Eq)]
enum Target {
    Tcp {
        host: String,
        tls: bool,
        /// The path below which a reverse proxy serves the API, such as `/consul`. It may be empty,
        /// and never ends with a slash.
        path_prefix: String,
    },
    Unix(PathBuf),
}

impl Target {
    /// Parses the address of an agent. `ssl`: use HTTPS if there is no scheme.
    fn parse(addr: &str, ssl: bool) -> Result<Self, ApiError> {
        if let Some(path) = addr.strip_prefix("unix://") {
            return Ok(Self::Unix(PathBuf::from(path)));
        }
        let (tls, rest) = match addr.split_once("://") {
            Some(("https", rest)) => (true, rest),
            Some(("http", rest)) => (false, rest),
            Some(_) => return Err(Self::invalid(addr)),
            None => (ssl, addr),
        };
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        // A query or a fragment would swallow the path of each request.
        if host.is_empty() || rest.contains(['?', '#']) {
            return Err(Self::invalid(addr));
        }
        // `:8500` means localhost.
        let own = host
            .strip_prefix(':')
            .map(|port| format!("127.0.0.1:{port}"));
        let host = own.as_deref().unwrap_or(host);
        let has_port = host
            .rsplit_once(':')
            .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let host = if has_port {
            host.to_owned()
        } else {
            format!("{host}:{}", if tls { 443 } else { 80 })
        };
        Ok(Self::Tcp {
            host,
            tls,
            path_prefix: path.trim_end_matches('/').to_owned(),
        })
    }

    fn invalid(addr: &str) -> ApiError {
        ApiError::Settings(format!(
            "{addr:?} is not an address: use host:port, http://, https:// or unix://"
        ))
    }

    fn path_prefix(&self) -> &str {
        match self {
            Self::Tcp { path_prefix, .. } => path_prefix,
            Self::Unix(_) => "",
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum TokenSource {
    File(String),
    Value(String),
}

impl TokenSource {
    /// Flags take precedence over the environment, and files over values.
    fn of(input: &Input, env: impl Fn(&str) -> Option<String>) -> Option<Self> {
        let flag = |name: &str| input.value(name).map(str::to_owned);
        flag("token-file")
            .map(Self::File)
            .or_else(|| flag("token").map(Self::Value))
            .or_else(|| env("CONSUL_HTTP_TOKEN_FILE").map(Self::File))
            .or_else(|| env("CONSUL_HTTP_TOKEN").map(Self::Value))
    }
}

/// Client for one agent.
pub struct Api {
    target: Target,
    shown: String,
    token: Option<String>,
    auth: Option<String>,
    query: String,
    tls: Option<(Arc<rustls::ClientConfig>, String)>,
    /// Client certificate and trusted authorities.
    material: Option<Arc<Material>>,
    /// Notice for operators, about the client certificate or from the agent.
    notice: Mutex<Option<String>>,
    runtime: tokio::runtime::Runtime,
}

impl Api {
    /// Reads flags and environment.
    pub fn new(input: &Input) -> Result<Self, ApiError> {
        let env = |name: &str| std::env::var(name).ok().filter(|v| !v.is_empty());
        let choose =
            |flag: &str, var: &str| input.value(flag).map(str::to_owned).or_else(|| env(var));
        let addr =
            choose("http-addr", "CONSUL_HTTP_ADDR").unwrap_or_else(|| "127.0.0.1:8500".to_owned());

        let token = match TokenSource::of(input, env) {
            Some(TokenSource::File(path)) => {
                let text = causeway_certs::in_force::read(&path)
                    .map_err(|e| ApiError::Settings(format!("token file {path}: {e}")))?;
                if text.trim().is_empty() {
                    eprintln!(
                        "Warning: the token file {path} is empty, so this command has no token."
                    );
                }
                Some(text.trim().to_owned())
            }
            Some(TokenSource::Value(token)) => Some(token),
            None => None,
        };
        let auth = env("CONSUL_HTTP_AUTH").map(|pair| {
            use base64::Engine;
            format!(
                "Basic {}",
                base64::engine::general_purpose::STANDARD.encode(pair)
            )
        });

        let mut query = String::new();
        if let Some(dc) = input.value("datacenter") {
            query.push_str(&format!("&dc={}", escape(dc, false)));
        }
        if input.bool("stale") {
            query.push_str("&stale");
        }
        if let Some(name) = choose("namespace", "CONSUL_NAMESPACE").filter(|n| !n.is_empty()) {
            query.push_str(&format!("&ns={}", escape(&name, false)));
        }

        Ok(Self {
            auth,
            query,
            ..Self::other(input, &addr, token)?
        })
    }

    /// A client for another agent than the one in the flags, with the same TLS settings.
    pub fn other(input: &Input, addr: &str, token: Option<String>) -> Result<Self, ApiError> {
        let env = |name: &str| std::env::var(name).ok().filter(|v| !v.is_empty());
        let choose =
            |flag: &str, var: &str| input.value(flag).map(str::to_owned).or_else(|| env(var));
        Self::with_tls(addr, token, &choose)
    }

    /// A client whose TLS settings `choose` looks up, by the names of their flags and variables.
    pub fn with_tls(
        addr: &str,
        token: Option<String>,
        choose: &dyn Fn(&str, &str) -> Option<String>,
    ) -> Result<Self, ApiError> {
        let env = |name: &str| std::env::var(name).ok().filter(|v| !v.is_empty());
        let switch = |name: &str| match env(name) {
            Some(text) => boolean::parse(&text).map(Some).ok_or_else(|| {
                ApiError::Settings(format!("{name} is {text:?}; it must be true or false"))
            }),
            None => Ok(None),
        };

        let target = Target::parse(addr, switch("CONSUL_HTTP_SSL")?.unwrap_or(false))?;

        let mut notice = None;
        let mut trusted = None;
        let tls = match &target {
            Target::Tcp {
                host, tls: true, ..
            } => {
                let ca = [
                    choose("ca-file", "CONSUL_CACERT"),
                    choose("ca-path", "CONSUL_CAPATH"),
                ];
                let ca: Vec<PathBuf> = ca.into_iter().flatten().map(PathBuf::from).collect();
                let cert = choose("client-cert", "CONSUL_CLIENT_CERT").map(PathBuf::from);
                let key = choose("client-key", "CONSUL_CLIENT_KEY").map(PathBuf::from);
                let failed = |e: &dyn std::fmt::Display| ApiError::Settings(e.to_string());
                let name =
                    choose("tls-server-name", "CONSUL_TLS_SERVER_NAME").unwrap_or_else(|| {
                        host.rsplit_once(':')
                            .map_or(host.as_str(), |(h, _)| h)
                            .to_owned()
                    });
                let config = if switch("CONSUL_HTTP_SSL_VERIFY")? == Some(false) {
                    causeway_certs::tls_config::https_client_unverified().map_err(|e| failed(&e))?
                } else {
                    let material = if ca.is_empty() && cert.is_none() {
                        Material::system().map_err(|e| failed(&e))?
                    } else if ca.is_empty() {
                        let text = "a client certificate needs -ca-file (CONSUL_CACERT), too, to \
                                    verify the agent with";
                        return Err(ApiError::Settings(text.to_owned()));
                    } else {
                        Material::load(Files { ca, cert, key }, "consul").map_err(|e| failed(&e))?
                    };
                    if material.has_certificate()
                        && let Some(text) = material.expiry_notice(SystemTime::now())
                    {
                        notice = Some(format!("-client-cert (CONSUL_CLIENT_CERT): {text}"));
                    }
                    trusted = Some(Arc::clone(&material));
                    causeway_certs::tls_config::https_client(&material, Some(name.as_str()))
                };
                Some((config, name))
            }
            _ => None,
        };

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| ApiError::Settings(format!("cannot start: {e}")))?;
        Ok(Self {
            target,
            shown: addr.to_owned(),
            token,
            auth: None,
            query: String::new(),
            tls,
            material: trusted,
            notice: Mutex::new(notice),
            runtime,
        })
    }

    /// Whether the connection uses TLS.
    pub fn has_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Runs a future on this client's runtime.
    pub fn block_on<T>(&self, what: impl Future<Output = T>) -> T {
        self.runtime.block_on(what)
    }

    /// Sends a request; `path` starts with `/v1/` and may have a query.
    pub fn request(
        &self,
        method: &str,
        path: &str,
        body: impl Into<Bytes>,
    ) -> Result<Answer, ApiError> {
        self.block_on(self.request_async(method, path, body))
    }

    /// As [`Api::request`], asynchronous.
    pub async fn request_async(
        &self,
        method: &str,
        path: &str,
        body: impl Into<Bytes>,
    ) -> Result<Answer, ApiError> {
        self.send_buffered(self.build(method, path, body.into())?)
            .await
    }

    /// Reloads certificate files, after a command replaced them.
    pub fn reload_certificates(&self) {
        // On errors the current ones stay in use.
        let _ = self.material.as_ref().map(|material| material.reload());
    }

    /// The token from flags or environment.
    pub fn token(&self) -> Option<&str> {
        self.token.as_deref()
    }

    /// `GET` with another token.
    pub fn get_as(&self, token: &str, path: &str) -> Result<Answer, ApiError> {
        self.request_as(token, "GET", path)
    }

    /// A request without a body, with another token.
    pub fn request_as(&self, token: &str, method: &str, path: &str) -> Result<Answer, ApiError> {
        let mut request = self.build(method, path, Bytes::new())?;
        let token = http::HeaderValue::from_bytes(token.as_bytes()).map_err(|_| {
            ApiError::Settings("a token has characters that cannot be sent".to_owned())
        })?;
        request.headers_mut().insert("x-consul-token", token);
        self.block_on(self.send_buffered(request))
    }

    /// The time that the whole response to a request may take.
    fn time_limit(&self, request: &http::Request<Full<Bytes>>) -> Duration {
        let path = request.uri().path();
        let path = path.strip_prefix(self.target.path_prefix()).unwrap_or(path);
        let mut limit = Duration::from_secs(60);
        if path.starts_with("/v1/snapshot") {
            limit += causeway_proto::method::RESTORE_TIMEOUT;
        }
        // The agent ends a read of another datacenter that makes no progress.
        let mut parameters = request.uri().query().unwrap_or_default().split('&');
        let is_remote = parameters.any(|one| one.starts_with("dc="))
            || FORECASTS.iter().any(|start| path.starts_with(start));
        if request.method() == http::Method::GET && is_remote {
            limit += causeway_rpc::transfer::MAX_TRANSFER_TIME;
        }
        limit
    }

    async fn send_buffered(&self, request: http::Request<Full<Bytes>>) -> Result<Answer, ApiError> {
        let limit = self.time_limit(&request);
        let answer = async {
            buffer_response(self.exchange(request).await?)
                .await
                .map_err(|e| self.unreachable(e))
        };
        match tokio::time::timeout(limit, answer).await {
            Ok(answer) => answer,
            Err(_) => Err(self.unreachable(format!("no answer within {} s", limit.as_secs()))),
        }
    }

    fn build(
        &self,
        method: &str,
        path: &str,
        body: Bytes,
    ) -> Result<http::Request<Full<Bytes>>, ApiError> {
        let joiner = if path.contains('?') { "" } else { "?" };
        let prefix = self.target.path_prefix();
        let uri = format!("{prefix}{path}{joiner}{}", self.query);
        let uri = uri.trim_end_matches('?').replacen("?&", "?", 1);
        let mut request = http::Request::builder()
            .method(method)
            .uri(&uri)
            .header(http::header::HOST, self.host());
        if let Some(token) = &self.token {
            request = request.header("X-Consul-Token", token.as_bytes());
        }
        if let Some(auth) = &self.auth {
            request = request.header(http::header::AUTHORIZATION, auth);
        }
        request
            .body(Full::new(body))
            .map_err(|e| ApiError::Settings(format!("{uri:?} cannot be asked for: {e}")))
    }

    /// `GET` of a streamed response; calls `chunk` for each chunk.
    pub fn follow(&self, path: &str, chunk: &mut dyn FnMut(&[u8])) -> Result<(), ApiError> {
        self.block_on(self.stream(path, chunk))
    }

    /// As [`Api::follow`], asynchronous.
    pub async fn stream(&self, path: &str, chunk: &mut dyn FnMut(&[u8])) -> Result<(), ApiError> {
        let request = self.build("GET", path, Bytes::new())?;
        let answer = tokio::time::timeout(Duration::from_secs(60), self.exchange(request));
        let answer = answer
            .await
            .map_err(|_| self.unreachable("no answer within 60 s"))??;
        if answer.status() != http::StatusCode::OK {
            let refused = buffer_response(answer)
                .await
                .map_err(|e| self.unreachable(e))?;
            return Err(refused
                .ok()
                .err()
                .unwrap_or(ApiError::Unreadable("no log".into())));
        }
        let mut body = answer.into_body();
        while let Some(Ok(frame)) = body.frame().await {
            if let Some(data) = frame.data_ref() {
                chunk(data);
            }
        }
        Ok(())
    }

    /// Credentials in use, which output must not contain.
    pub fn secrets(&self) -> Vec<String> {
        let auth = self
            .auth
            .iter()
            .filter_map(|a| a.strip_prefix("Basic ").map(str::to_owned));
        self.token.iter().cloned().chain(auth).collect()
    }

    /// `GET` as JSON.
    pub fn get(&self, path: &str) -> Result<Value, ApiError> {
        self.request("GET", path, Bytes::new())?.json()
    }

    /// `GET` as a typed document.
    pub fn read<T: Document>(&self, path: &str) -> Result<T, ApiError> {
        document(&self.get(path)?)
    }

    pub fn agent_config(&self) -> Result<AgentConfig, ApiError> {
        Ok(self.read::<AgentSelf>("/v1/agent/self")?.config)
    }

    /// Names of all datacenters, for operations that must not miss one. Without a reachable
    /// gateway, servers list only their own datacenter. Then this asks the gateways, and fails if
    /// they do not respond.
    pub fn datacenters(&self) -> Result<Vec<String>, ApiError> {
        let listed: Vec<String> = self.read("/v1/catalog/datacenters")?;
        if listed.len() > 1 {
            return Ok(listed);
        }
        self.members_where("", |state| state != "left")
    }

    /// Names of the federation's members that have such a state. Fails if no gateway responds.
    pub fn members_where(
        &self,
        query: &str,
        counts: fn(&str) -> bool,
    ) -> Result<Vec<String>, ApiError> {
        let members: Vec<Member> = self.read("/v1/agent/members")?;
        let is_gateway = |member: &Member| {
            member.tags.contains_key(tag::GATEWAY) && member.status() != Some(MemberStatus::Left)
        };
        if !members.iter().any(is_gateway) {
            return self.read("/v1/catalog/datacenters");
        }

        let federation: FederationStatus = self.read(&format!("/v1/internal/federation{query}"))?;
        let known = federation
            .datacenters
            .into_iter()
            .map(|datacenter| datacenter.status);
        Ok(known
            .filter(|status| counts(&status.state))
            .map(|status| status.datacenter)
            .collect())
    }

    /// Whether a datacenter is known to run Consul. Only the gateway of such a one refuses to list drains.
    pub async fn is_consul_gateway(&self, datacenter: &str) -> bool {
        let path = format!("/v1/operator/drain?dc={}", escape(datacenter, false));
        self.request_async("GET", &path, "")
            .await
            .is_ok_and(|answer| answer.is_refused)
    }

    /// `PUT`.
    pub fn put(&self, path: &str, body: impl Into<Bytes>) -> Result<Bytes, ApiError> {
        self.request("PUT", path, body)?.ok()
    }

    fn host(&self) -> &str {
        match &self.target {
            Target::Tcp { host, .. } => host,
            Target::Unix(_) => "localhost",
        }
    }

    fn unreachable(&self, reason: impl std::fmt::Display) -> ApiError {
        self.advise(format!(
            "{reason}; is it running? set -http-addr or CONSUL_HTTP_ADDR to use another"
        ))
    }

    /// As [`Self::unreachable`], for a reason that ends with advice of its own.
    fn advise(&self, reason: impl std::fmt::Display) -> ApiError {
        ApiError::Unreachable {
            addr: self.shown.clone(),
            reason: reason.to_string(),
        }
    }

    async fn exchange(
        &self,
        request: http::Request<Full<Bytes>>,
    ) -> Result<StreamedResponse, ApiError> {
        let begun = self.dial(request).await?;
        if let Some(notice) = begun
            .headers()
            .get("x-causeway-notice")
            .and_then(|text| text.to_str().ok())
        {
            *self.notice.lock() = Some(printable(notice).into_owned());
        }
        Ok(begun)
    }

    async fn dial(
        &self,
        request: http::Request<Full<Bytes>>,
    ) -> Result<StreamedResponse, ApiError> {
        let fail = |e: &dyn std::fmt::Display| self.unreachable(e);
        match &self.target {
            Target::Unix(path) => {
                let stream = tokio::net::UnixStream::connect(path)
                    .await
                    .map_err(|e| fail(&e))?;
                self.send(stream, request).await
            }
            Target::Tcp { host, .. } => {
                let stream = tokio::net::TcpStream::connect(host)
                    .await
                    .map_err(|e| fail(&e))?;
                match &self.tls {
                    None => self.send(stream, request).await,
                    Some((config, name)) => {
                        let name = rustls::pki_types::ServerName::try_from(name.clone())
                            .map_err(|e| fail(&e))?;
                        let stream = tokio_rustls::TlsConnector::from(config.clone())
                            .connect(name, stream)
                            .await
                            .map_err(|error| match handshake_advice(&error) {
                                Some(advice) => self.advise(advice),
                                None => fail(&error),
                            })?;
                        self.send(stream, request).await
                    }
                }
            }
        }
    }

    async fn send<S>(
        &self,
        stream: S,
        request: http::Request<Full<Bytes>>,
    ) -> Result<StreamedResponse, ApiError>
    where
        S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
    {
        http1::request(stream, request).await.map_err(|e| {
            let cause =
                std::error::Error::source(&e).map_or_else(|| e.to_string(), ToString::to_string);
            match self.tls {
                // The alert arrives after the handshake, and may be lost when the agent closes the
                // connection.
                Some(_) => self.advise(format!("{cause}: {}", certificate_advice(&e))),
                None => self.unreachable(e),
            }
        })
    }
}

const NO_TLS: &str = "the agent does not speak TLS on this port: use http:// \
                      (CONSUL_HTTP_SSL=false), or its HTTPS port";

/// Hint for a connection that the agent closed after the handshake, as it does for unacceptable
/// certificates.
fn certificate_advice(error: &(dyn std::error::Error + 'static)) -> &'static str {
    let mut causes = std::iter::successors(Some(error), |error| (*error).source());
    let is_unknown_authority = causes.any(|cause| {
        let inner = cause
            .downcast_ref::<std::io::Error>()
            .and_then(std::io::Error::get_ref);
        let tls = inner.and_then(|inner| inner.downcast_ref::<rustls::Error>());
        matches!(
            tls,
            Some(rustls::Error::AlertReceived(
                rustls::AlertDescription::UnknownCA
            ))
        )
    });
    if is_unknown_authority {
        "the agent does not know the CA of the client certificate. If certificates were just \
         replaced, it may not have loaded them yet: try again in 10 s. Otherwise compare the CA \
         that issued -client-cert (CONSUL_CLIENT_CERT) with those in the agent's ca_file"
    } else {
        "it may require a client certificate: set -client-cert and -client-key \
         (CONSUL_CLIENT_CERT, CONSUL_CLIENT_KEY)"
    }
}

/// Explains a handshake that failed although the agent answered.
fn handshake_advice(error: &std::io::Error) -> Option<String> {
    match error.get_ref()?.downcast_ref()? {
        rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType) => {
            Some(NO_TLS.to_owned())
        }
        rustls::Error::InvalidCertificate(_) => Some(format!(
            "{error}; check that the agent's certificate is current, comes from the CA in \
             -ca-file (CONSUL_CACERT), and names this address or -tls-server-name"
        )),
        _ => None,
    }
}

/// A response with a streamed body.
type StreamedResponse = http::Response<http1::ResponseBody>;

async fn buffer_response(begun: StreamedResponse) -> Result<Answer, hyper::Error> {
    let (head, body) = begun.into_parts();
    let index = head
        .headers
        .get("x-consul-index")
        .and_then(|v| v.to_str().ok()?.parse().ok())
        .unwrap_or(0);
    let is_filtered = head
        .headers
        .get("x-consul-results-filtered-by-acls")
        .is_some_and(|value| value == "true");
    Ok(Answer {
        code: head.status.as_u16(),
        index,
        is_filtered,
        is_refused: head
            .headers
            .get("x-causeway-reason")
            .is_some_and(|reason| reason == Reason::Refused.as_str()),
        body: body.collect().await?.to_bytes(),
    })
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        Self::Request(error.to_string())
    }
}

/// Runs a command's body. The error of a request is printed after `words`.
pub fn run(input: &Input, words: &str, body: impl FnOnce(&Api) -> Outcome) -> Outcome {
    run_any(input, words, Box::new(body))
}

/// As [`run`], compiled once for all commands.
fn run_any(input: &Input, words: &str, body: Box<dyn FnOnce(&Api) -> Outcome + '_>) -> Outcome {
    let api = Api::new(input).map_err(|error| format!("{words}: {error}"))?;
    let code = report(match body(&api) {
        Err(Failure::Request(error)) => fail(&format!("{words}: {error}")),
        other => other,
    });
    // This follows any error.
    if let Some(notice) = &*api.notice.lock() {
        eprintln!("Warning: {notice}");
    }
    Ok(code)
}

/// A field of a JSON object as text, for objects that have no typed document.
pub fn text(v: &Value, key: &str) -> String {
    match &v[key] {
        Value::String(s) => s.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use super::*;

    #[test]
    fn a_token_that_is_typed_is_used_whatever_the_environment_has() {
        let file = |path: &str| Some(TokenSource::File(path.to_owned()));
        let value = |token: &str| Some(TokenSource::Value(token.to_owned()));
        let both = &["CONSUL_HTTP_TOKEN_FILE", "CONSUL_HTTP_TOKEN"][..];
        for (flags, set, expected) in [
            (&[("token", "typed")][..], both, value("typed")),
            (&[("token-file", "typed")], both, file("typed")),
            (
                &[("token", "typed"), ("token-file", "typed too")],
                both,
                file("typed too"),
            ),
            (&[], both, file("CONSUL_HTTP_TOKEN_FILE")),
            (&[], &both[1..], value("CONSUL_HTTP_TOKEN")),
            (&[], &[], None),
        ] {
            let env = |name: &str| set.contains(&name).then(|| name.to_owned());
            assert_eq!(
                TokenSource::of(&Input::of(flags, &[]), env),
                expected,
                "{flags:?} {set:?}"
            );
        }
    }

    #[test]
    fn addresses_of_agents() {
        for (addr, ssl, expected) in [
            (":8500", false, Some(("127.0.0.1:8500", false))),
            ("agent:8500", true, Some(("agent:8500", true))),
            ("http://agent:8500/", true, Some(("agent:8500", false))),
            ("https://agent", false, Some(("agent:443", true))),
            ("agent", false, Some(("agent:80", false))),
            ("[::1]:8500", false, Some(("[::1]:8500", false))),
            ("ftp://agent", false, None),
            ("/run/agent", false, None),
            ("http://agent/consul?dc=dc2", false, None),
        ] {
            let expected = expected.map(|(host, tls)| Target::Tcp {
                host: host.to_owned(),
                tls,
                path_prefix: String::new(),
            });
            assert_eq!(Target::parse(addr, ssl).ok(), expected, "{addr}");
        }
        assert_eq!(
            Target::parse("unix:///run/agent", false).ok(),
            Some(Target::Unix("/run/agent".into()))
        );
    }

    #[test]
    fn the_path_of_an_address_precedes_each_request() {
        for (addr, host, prefix) in [
            ("http://127.0.0.1:8080/consul", "127.0.0.1:8080", "/consul"),
            ("http://proxy/a/b:1/", "proxy:80", "/a/b:1"),
            ("http://[::1]:8500/", "[::1]:8500", ""),
        ] {
            let api = Api::with_tls(addr, None, &|_, _| None).unwrap();
            let request = api
                .build("GET", "/v1/snapshot?stale", Bytes::new())
                .unwrap();
            assert_eq!(
                request.uri().to_string(),
                format!("{prefix}/v1/snapshot?stale")
            );
            assert_eq!(request.headers()["host"], host);
            assert_eq!(
                api.time_limit(&request),
                Duration::from_secs(60) + causeway_proto::method::RESTORE_TIMEOUT
            );
        }
    }

    /// A connection on which the agent sends only this alert.
    struct AlertStream(rustls::AlertDescription);

    impl tokio::io::AsyncRead for AlertStream {
        fn poll_read(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &mut tokio::io::ReadBuf<'_>,
        ) -> Poll<std::io::Result<()>> {
            // Wrapped like errors of `tokio_rustls`.
            let error = rustls::Error::AlertReceived(self.0);
            Poll::Ready(Err(std::io::Error::new(
                std::io::ErrorKind::InvalidData,
                error,
            )))
        }
    }

    #[test]
    fn an_unknown_authority_is_told_from_a_missing_certificate() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        for (alert, words) in [
            (rustls::AlertDescription::UnknownCA, "try again in 10 s"),
            (
                rustls::AlertDescription::CertificateRequired,
                "set -client-cert and -client-key",
            ),
        ] {
            let stream = tokio::io::join(AlertStream(alert), tokio::io::sink());
            let error = runtime
                .block_on(http1::request(stream, http::Request::default()))
                .unwrap_err();
            let advice = certificate_advice(&error);
            assert!(advice.contains(words), "{error:?}: {advice}");
        }
    }
}
