//! Fetches and caches remote keys of auth methods, and reviews tokens at the API of Kubernetes
//! clusters.
#![allow(
    clippy::disallowed_methods,
    reason = "this file asks servers of others, and reads the clock"
)]

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use causeway_certs::material::Material;
use causeway_certs::tls_config::https_client;
use causeway_certs::tls_config::verifier::HostVerifier;
use causeway_rpc::dial::http1;
use causeway_rpc::dial::target::Target;
use causeway_util::redact;
use futures::future::BoxFuture;
use http::{HeaderValue, Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use parking_lot::Mutex;
use rustls_pki_types::ServerName;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tower::BoxError;

use super::claims::Claims;
use super::config::{Cluster, Config, KeySource, Source, fetchable};
use super::jws::{Jws, JwsError};
use super::key::{self, Key};
use super::kubernetes::{self, Account};
use super::{LoginError, json, verify};

/// How long keys are cached.
const CACHE_TTL: Duration = Duration::from_secs(300);
/// How long cached keys are used if fetching fails.
const MAX_STALE_AGE: Duration = Duration::from_secs(3600);
/// Minimum interval of fetches for tokens that no cached key has signed.
const MIN_REFETCH_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a fetch.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest response, bytes.
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// Upper bound on the cached key sets.
const MAX_KEY_SETS: usize = 64;
/// Concurrent fetches.
const MAX_CONCURRENT_FETCHES: usize = 4;

/// Why keys could not be fetched.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("fetching keys: {url:?}: {reason}")]
pub struct FetchError {
    url: String,
    reason: String,
}

/// Why the keys of a new configuration could not be fetched.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("error checking {field}: {cause}")]
pub struct CheckError {
    /// The field of the configuration that has the URL.
    field: &'static str,
    cause: FetchError,
}

/// Why an HTTP request failed.
#[derive(Debug, thiserror::Error)]
enum HttpError {
    #[error("it answered {0}; redirects are not followed: name the place that they lead to")]
    Redirect(StatusCode),
    #[error("it answered {0}")]
    Status(StatusCode),
    #[error("{0} ({MAX_RESPONSE_BYTES} bytes are the most)")]
    Body(BoxError),
    /// TLS could not be configured, or the connection failed.
    #[error(transparent)]
    Transport(BoxError),
}

impl HttpError {
    fn transport(error: impl Into<BoxError>) -> Self {
        Self::Transport(error.into())
    }
}

fn failed(url: &str, reason: impl std::fmt::Display) -> FetchError {
    FetchError {
        url: redact::url(url),
        reason: redact::text(&reason.to_string()),
    }
}

type Connect = dyn Fn(&str) -> Option<BoxFuture<'static, io::Result<TcpStream>>> + Send + Sync;

/// Connects to `host:port` through an HTTP proxy, if one applies. By default there is none.
#[derive(Clone)]
pub struct Proxy(Arc<Connect>);

impl Proxy {
    /// `connect` returns `None` for hosts that are reached directly.
    pub fn new(
        connect: impl Fn(&str) -> Option<BoxFuture<'static, io::Result<TcpStream>>>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        Self(Arc::new(connect))
    }

    /// Connects to this machine directly, as Go's clients do, including Consul.
    async fn connect(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        let is_here =
            host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
        let target = if host.contains(':') {
            format!("[{host}]:{port}")
        } else {
            format!("{host}:{port}")
        };
        match (self.0)(&target).filter(|_| !is_here) {
            Some(through) => through.await,
            None => TcpStream::connect((host, port)).await,
        }
    }
}

impl Default for Proxy {
    fn default() -> Self {
        Self::new(|_| None)
    }
}

impl std::fmt::Debug for Proxy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Proxy")
    }
}

#[derive(Clone)]
struct CachedKeys {
    keys: Arc<Vec<Key>>,
    /// When their fetch began.
    at: Instant,
    /// When the last fetch for an unknown key began. Logins that need one take turns on this lock.
    refetched: Arc<tokio::sync::Mutex<Option<Instant>>>,
}

/// Cached keys by their source.
pub struct Keys {
    cache: Mutex<HashMap<KeySource, CachedKeys>>,
    fetches: Semaphore,
    proxy: Proxy,
}

impl std::fmt::Debug for Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keys").finish_non_exhaustive()
    }
}

impl Keys {
    /// An empty cache.
    pub fn new(proxy: Proxy) -> Self {
        Self {
            cache: Mutex::default(),
            fetches: Semaphore::new(MAX_CONCURRENT_FETCHES),
            proxy,
        }
    }

    /// Validates a token and returns its claims. `now`: Unix time in seconds. If no cached key
    /// signed it, the keys may have been rotated and are fetched again.
    pub async fn login(
        &self,
        config: &Config,
        token: &str,
        now: i64,
    ) -> Result<Claims, LoginError> {
        let jws = Jws::parse(token)?;
        let key_source = match &config.source {
            Source::Static(keys) => return verify(config, &jws, keys, now),
            Source::Cluster(cluster) => return self.review(cluster, token).await,
            Source::Set(key_source)
            | Source::Discovery {
                place: key_source, ..
            } => key_source,
        };
        let arrived = Instant::now();
        let cached_keys = self.get(key_source, &config.source, CACHE_TTL).await?;
        match verify(config, &jws, &cached_keys, now) {
            Err(LoginError::Jws(JwsError::NoKey)) => {
                let newer = self
                    .fetched_since(key_source, &config.source, arrived)
                    .await?;
                if Arc::ptr_eq(&newer, &cached_keys) {
                    Err(JwsError::NoKey.into())
                } else {
                    verify(config, &jws, &newer, now)
                }
            }
            done => done,
        }
    }

    /// Keys from a fetch that began after `since`, if they can be fetched. Waits until
    /// [`MIN_REFETCH_INTERVAL`] has passed since the last fetch; one fetch then serves all logins
    /// that waited.
    async fn fetched_since(
        &self,
        key_source: &KeySource,
        source: &Source,
        since: Instant,
    ) -> Result<Arc<Vec<Key>>, FetchError> {
        let cached = || self.cache.lock().get(key_source).cloned();
        let Some(first) = cached() else {
            return self.get(key_source, source, MIN_REFETCH_INTERVAL).await;
        };
        let mut refetched = first.refetched.lock().await;

        let current = cached().unwrap_or_else(|| first.clone());
        let last = refetched.map_or(current.at, |attempt| attempt.max(current.at));
        if last >= since {
            return Ok(current.keys);
        }

        tokio::time::sleep_until((last + MIN_REFETCH_INTERVAL).into()).await;
        let began = Instant::now();
        let keys = self.get(key_source, source, MIN_REFETCH_INTERVAL).await;
        *refetched = Some(began);
        keys
    }

    /// Has the cluster's API review a token, and returns the service account.
    async fn review(&self, cluster: &Cluster, token: &str) -> Result<Claims, LoginError> {
        let key_source = |url| KeySource {
            url,
            authorities: cluster.authorities.clone(),
        };
        let reviews = key_source(cluster.reviews());
        let bearer = cluster.token.get();
        let requested = async {
            let _one = self
                .fetches
                .acquire()
                .await
                .map_err(|_| failed(&reviews.url, "the server stops"))?;
            let review = send_request(
                &reviews,
                &self.proxy,
                bearer,
                Some(kubernetes::review(token)),
            )
            .await?;
            let account = Account::read(&review)?;
            let described = send_request(
                &key_source(cluster.account(&account)),
                &self.proxy,
                bearer,
                None,
            )
            .await?;
            Ok(account.claims(&described)?)
        };
        let late = |_| {
            Err(failed(
                &reviews.url,
                format!("no answer within {} s", FETCH_TIMEOUT.as_secs()),
            )
            .into())
        };
        tokio::time::timeout(FETCH_TIMEOUT, requested)
            .await
            .unwrap_or_else(late)
    }

    /// Checks that the keys for a new configuration can be fetched.
    pub async fn check(&self, config: &Config) -> Result<(), CheckError> {
        let (field, key_source) = match &config.source {
            Source::Static(_) | Source::Cluster(_) => return Ok(()),
            Source::Set(key_source) => ("JWKSURL", key_source),
            Source::Discovery {
                place: key_source, ..
            } => ("OIDCDiscoveryURL", key_source),
        };
        self.get(key_source, &config.source, Duration::ZERO)
            .await
            .map_err(|cause| CheckError { field, cause })?;
        Ok(())
    }

    fn cached(&self, key_source: &KeySource, age: Duration) -> Option<Arc<Vec<Key>>> {
        let cache = self.cache.lock();
        cache
            .get(key_source)
            .filter(|cached| cached.at.elapsed() < age)
            .map(|cached| cached.keys.clone())
    }

    /// The keys of a source, at most `age` old if they can be fetched.
    async fn get(
        &self,
        key_source: &KeySource,
        source: &Source,
        age: Duration,
    ) -> Result<Arc<Vec<Key>>, FetchError> {
        if let Some(keys) = self.cached(key_source, age) {
            return Ok(keys);
        }
        let fetched = async {
            let _one = self
                .fetches
                .acquire()
                .await
                .map_err(|_| failed(&key_source.url, "the server stops"))?;
            // A previous holder of the permit may have fetched them.
            if let Some(keys) = self.cached(key_source, age) {
                return Ok(keys);
            }
            let at = Instant::now();
            let keys = Arc::new(keys_of(key_source, source, &self.proxy).await?);
            let mut cache = self.cache.lock();
            if cache.len() >= MAX_KEY_SETS {
                cache.clear();
            }
            let refetched = cache
                .get(key_source)
                .map(|old| Arc::clone(&old.refetched))
                .unwrap_or_default();
            cache.insert(
                key_source.clone(),
                CachedKeys {
                    keys: keys.clone(),
                    at,
                    refetched,
                },
            );
            Ok(keys)
        };

        let late = |_| {
            Err(failed(
                &key_source.url,
                format!("no answer within {} s", FETCH_TIMEOUT.as_secs()),
            ))
        };
        let done = tokio::time::timeout(FETCH_TIMEOUT, fetched)
            .await
            .unwrap_or_else(late);
        done.or_else(|error| {
            // When an auth method is being written, cached keys do not count.
            let old = if age == Duration::ZERO { None } else { self.cached(key_source, MAX_STALE_AGE) };
            tracing::warn!(%error, known = old.is_some(), "cannot fetch the keys of an auth method");
            old.ok_or(error)
        })
    }
}

async fn keys_of(
    key_source: &KeySource,
    source: &Source,
    proxy: &Proxy,
) -> Result<Vec<Key>, FetchError> {
    let Source::Discovery { url, .. } = source else {
        return parse_key_set(&key_source.url, fetch(key_source, proxy).await?);
    };
    let document = json::object(&fetch(key_source, proxy).await?)
        .ok_or_else(|| failed(&key_source.url, "the answer is no JSON object"))?;
    let text = |name: &str| {
        document
            .get(name)
            .and_then(Value::as_str)
            .unwrap_or_default()
    };
    let issuer = text("issuer");
    if issuer != url {
        let reason = format!(
            "oidc: issuer did not match the issuer returned by provider, expected {url:?} got {issuer:?}"
        );
        return Err(failed(&key_source.url, reason));
    }
    let keys = KeySource {
        url: text("jwks_uri").to_owned(),
        authorities: key_source.authorities.clone(),
    };
    fetchable(&keys.url).map_err(|error| failed(&key_source.url, format!("jwks_uri: {error}")))?;
    parse_key_set(&keys.url, fetch(&keys, proxy).await?)
}

fn parse_key_set(url: &str, body: Bytes) -> Result<Vec<Key>, FetchError> {
    key::from_jwks(&body).ok_or_else(|| {
        failed(
            url,
            "the answer is no JSON Web Key Set: an object with \"keys\"",
        )
    })
}

/// GETs a URL and returns the body of a successful response.
async fn fetch(key_source: &KeySource, proxy: &Proxy) -> Result<Bytes, FetchError> {
    send_request(key_source, proxy, None, None).await
}

/// Sends a request with an optional bearer token. `body`: JSON to POST.
async fn send_request(
    key_source: &KeySource,
    proxy: &Proxy,
    bearer: Option<&str>,
    body: Option<String>,
) -> Result<Bytes, FetchError> {
    let fail = |reason: &dyn std::fmt::Display| failed(&key_source.url, reason);
    let target = Target::parse(&key_source.url).map_err(|e| fail(&e))?;
    let host = target.host.clone();
    let port = target.port();
    let request = request(&target, bearer, body).map_err(|reason| fail(&reason))?;
    if !target.is_https() {
        let stream = TcpStream::connect((host.as_str(), port))
            .await
            .map_err(|e| fail(&e))?;
        return exchange(stream, request)
            .await
            .map_err(|reason| fail(&reason));
    }
    let stream = proxy.connect(&host, port).await.map_err(|e| fail(&e))?;
    let config = tls_config(&key_source.authorities)
        .await
        .map_err(|reason| fail(&reason))?;
    let name = ServerName::try_from(host).map_err(|e| fail(&e))?;
    let stream = TlsConnector::from(config)
        .connect(name, stream)
        .await
        .map_err(|e| fail(&e))?;
    exchange(stream, request)
        .await
        .map_err(|reason| fail(&reason))
}

fn request(
    target: &Target,
    bearer: Option<&str>,
    body: Option<String>,
) -> Result<Request<Full<Bytes>>, http::Error> {
    let json = HeaderValue::from_static("application/json");
    let has_body = body.is_some();
    let mut request = match body {
        Some(body) => target.request(Method::POST, body.into()),
        None => target.request(Method::GET, Bytes::new()),
    };
    let headers = request.headers_mut();
    headers.insert(header::ACCEPT, json.clone());
    if has_body {
        headers.insert(header::CONTENT_TYPE, json);
    }
    if let Some(token) = bearer {
        headers.insert(header::AUTHORIZATION, format!("Bearer {token}").try_into()?);
    }
    Ok(request)
}

/// TLS configuration that trusts these CA certificates (PEM), or the system's.
async fn tls_config(authorities: &str) -> Result<Arc<ClientConfig>, HttpError> {
    if authorities.is_empty() {
        let system = tokio::task::spawn_blocking(Material::system)
            .await
            .map_err(HttpError::transport)?;
        return Ok(https_client(&system.map_err(HttpError::transport)?, None));
    }
    let verifier = Arc::new(HostVerifier::trusting([authorities.as_bytes()]));
    let config = ClientConfig::builder_with_provider(causeway_certs::verify::provider())
        .with_safe_default_protocol_versions()
        .map_err(HttpError::transport)?;
    Ok(Arc::new(
        config
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_no_client_auth(),
    ))
}

async fn exchange<S>(stream: S, request: Request<Full<Bytes>>) -> Result<Bytes, HttpError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let response = http1::request(stream, request)
        .await
        .map_err(HttpError::transport)?;
    match response.status() {
        StatusCode::OK | StatusCode::CREATED => {}
        code if code.is_redirection() => return Err(HttpError::Redirect(code)),
        code => return Err(HttpError::Status(code)),
    }
    let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES)
        .collect()
        .await;
    body.map(http_body_util::Collected::to_bytes)
        .map_err(HttpError::Body)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn keys_are_fetched_through_a_proxy() {
        let requested = Arc::new(Mutex::new(Vec::new()));
        let noted = Arc::clone(&requested);
        let proxy = Proxy::new(move |target| {
            noted.lock().push(target.to_owned());
            Some(Box::pin(async {
                Err(io::Error::other("the proxy is away"))
            }))
        });
        let key_source = |url: &str| KeySource {
            url: url.to_owned(),
            authorities: String::new(),
        };
        let error = fetch(&key_source("https://login.example/keys"), &proxy)
            .await
            .unwrap_err();
        assert_eq!(
            (error.reason.as_str(), requested.lock().as_slice()),
            ("the proxy is away", &["login.example:443".to_owned()][..])
        );
        let error = fetch(&key_source("https://127.0.0.1:1/keys"), &proxy)
            .await
            .unwrap_err();
        assert!(!error.reason.contains("proxy"), "{error}");
    }

    /// A mock of a cluster's API that knows one token. Returns its URL and the requests it
    /// receives.
    async fn cluster() -> (String, tokio::sync::mpsc::UnboundedReceiver<String>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (sender, requests) = tokio::sync::mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = Vec::new();
                let whole = |request: &[u8]| {
                    let text = String::from_utf8_lossy(request).into_owned();
                    let (head, body) = text.split_once("\r\n\r\n")?;
                    let length = head.to_lowercase().split_once("content-length: ").map_or(
                        0,
                        |(_, rest)| {
                            rest.lines()
                                .next()
                                .and_then(|length| length.trim().parse().ok())
                                .unwrap_or(0)
                        },
                    );
                    (body.len() >= length).then(|| text.clone())
                };

                let text = loop {
                    if stream.read_buf(&mut request).await.unwrap() == 0 {
                        break String::new();
                    }
                    if let Some(text) = whole(&request) {
                        break text;
                    }
                };

                let user = serde_json::json!({ "username": "system:serviceaccount:shop:web", "uid": "u1" });
                let known = text.contains("\"good\"");
                let (code, body) = match text
                    .starts_with("POST /apis/authentication.k8s.io/v1/tokenreviews ")
                {
                    true => (
                        201,
                        serde_json::json!({ "status": { "authenticated": known, "user": user } }),
                    ),
                    false => (200, serde_json::json!({ "metadata": { "name": "web" } })),
                };
                let body = body.to_string();
                let head = format!(
                    "HTTP/1.1 {code} OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
                    body.len()
                );
                stream.write_all((head + &body).as_bytes()).await.unwrap();
                let _ = sender.send(text);
            }
        });
        (url, requests)
    }

    #[tokio::test]
    async fn clusters_say_whose_a_token_is() {
        let (url, mut requests) = cluster().await;
        let cluster = Cluster {
            url,
            authorities: String::new(),
            token: "ours".into(),
        };
        let keys = Keys::new(Proxy::default());
        let claims = keys.review(&cluster, "good").await.unwrap();
        assert_eq!(
            (
                claims.values["namespace"].as_str(),
                claims.values["name"].as_str()
            ),
            ("shop", "web")
        );
        for path in [
            "POST /apis/authentication.k8s.io/v1/tokenreviews ",
            "GET /api/v1/namespaces/shop/serviceaccounts/web ",
        ] {
            let request = requests.recv().await.unwrap();
            assert!(
                request.starts_with(path) && request.contains("Bearer ours"),
                "{request}"
            );
        }
        let refused = keys.review(&cluster, "bad").await.unwrap_err().to_string();
        assert_eq!(refused, "lookup failed: service account jwt not valid");
    }
}
