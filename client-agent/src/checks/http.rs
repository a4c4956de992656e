//! HTTP checks. The runner enforces the timeout.

use base64::Engine;
use bytes::Bytes;
use causeway_rpc::dial::http1;
use causeway_util::redact;
use http::{HeaderName, HeaderValue, Method, Request, Uri, header};
use http_body_util::{BodyExt, Full};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::Outcome;
use super::error::ConnectError;
use super::tls::Tls;
use crate::process::Tail;
use crate::registry::{HttpCheck, Status};

/// Maximum number of redirects, as in Go.
const MAX_REDIRECTS: usize = 10;
/// Maximum number of bytes read from a response.
const MAX_BODY_BYTES: u64 = 16 << 20;

/// Why a request got no response. URLs in it are redacted.
#[derive(Debug, thiserror::Error)]
pub(super) enum HttpError {
    #[error("parse {url:?}: {source}")]
    Url {
        url: String,
        source: http::uri::InvalidUri,
    },
    #[error("unsupported protocol scheme {0:?}")]
    Scheme(String),
    #[error("no Host in request URL")]
    NoHost,
    #[error("invalid method {0:?}")]
    Method(String),
    #[error("path {path:?}: {source}")]
    Path {
        path: String,
        source: http::uri::InvalidUri,
    },
    #[error("host {host:?}: {source}")]
    Host {
        host: String,
        source: header::InvalidHeaderValue,
    },
    #[error("invalid header field name {0:?}")]
    HeaderName(String),
    /// Holds the name of the header, since its value may be a secret.
    #[error("invalid header field value for {0:?}")]
    HeaderValue(String),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("{0}")]
    Exchange(hyper::Error),
    #[error("stopped after {MAX_REDIRECTS} redirects")]
    TooManyRedirects,
}

/// A parsed URL.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Target {
    https: bool,
    host: String,
    port: u16,
    /// `host` or `host:port`, for the `Host` header.
    authority: String,
    /// `user:password`, if the URL contains them.
    user: Option<String>,
    path: String,
}

fn target(url: &str) -> Result<Target, HttpError> {
    let uri: Uri = url.parse().map_err(|source| HttpError::Url {
        url: redact::url(url),
        source,
    })?;
    let https = match uri.scheme_str() {
        Some("http") => false,
        Some("https") => true,
        other => return Err(HttpError::Scheme(other.unwrap_or_default().to_owned())),
    };
    let authority = uri
        .authority()
        .map(http::uri::Authority::as_str)
        .unwrap_or_default();
    let (user, authority) = match authority.rsplit_once('@') {
        Some((user, rest)) => (Some(user.to_owned()), rest.to_owned()),
        None => (None, authority.to_owned()),
    };
    let host = uri
        .host()
        .unwrap_or_default()
        .trim_start_matches('[')
        .trim_end_matches(']')
        .to_owned();
    if host.is_empty() {
        return Err(HttpError::NoHost);
    }
    let port = uri.port_u16().unwrap_or(if https { 443 } else { 80 });
    let path = uri.path_and_query().map_or("/", |p| p.as_str()).to_owned();
    Ok(Target {
        https,
        host,
        port,
        authority,
        user,
        path,
    })
}

/// Resolves a `Location` header relative to a URL.
fn follow(from: &Target, location: &str) -> String {
    let scheme = if from.https { "https" } else { "http" };
    // A path or query may contain another URL.
    let is_absolute = location
        .split_once("://")
        .is_some_and(|(scheme, _)| scheme.bytes().all(|b| b.is_ascii_alphanumeric()));
    if is_absolute {
        location.to_owned()
    } else if location.starts_with("//") {
        format!("{scheme}:{location}")
    } else if location.starts_with('/') {
        format!("{scheme}://{}{location}", from.authority)
    } else {
        let path = from.path.split('?').next().unwrap_or("/");
        let directory = path.rsplit_once('/').map_or("", |(directory, _)| directory);
        format!("{scheme}://{}{directory}/{location}", from.authority)
    }
}

pub(super) struct Answer {
    pub(super) status: http::StatusCode,
    location: Option<String>,
    pub(super) output: Tail,
}

/// Sends the request. 2xx is passing, 429 a warning, anything else critical.
pub(crate) async fn run(check: &HttpCheck, limit: usize, tls: &Tls) -> Outcome {
    let method = if check.method.is_empty() {
        Method::GET.as_str()
    } else {
        &check.method
    };
    let url = redact::url(&check.url);
    match fetch(check, method, limit, tls).await {
        Err(error) => Outcome::critical(format!("{} {url:?}: {error}", go_method(method))),
        Ok(answer) => {
            let status = match answer.status.as_u16() {
                200..300 => Status::Passing,
                429 => Status::Warning,
                _ => Status::Critical,
            };
            let reason = answer.status.canonical_reason().unwrap_or_default();
            let code = answer.status.as_u16();
            let output = format!(
                "HTTP {method} {url}: {code} {reason} Output: {}",
                answer.output.text()
            );
            Outcome::new(status, output)
        }
    }
}

/// Output of a check that timed out.
pub(crate) fn timed_out(check: &HttpCheck) -> String {
    let method = if check.method.is_empty() {
        "GET"
    } else {
        &check.method
    };
    format!(
        "{} {:?}: context deadline exceeded (Client.Timeout exceeded while awaiting headers)",
        go_method(method),
        redact::url(&check.url)
    )
}

async fn fetch(
    check: &HttpCheck,
    method: &str,
    limit: usize,
    tls: &Tls,
) -> Result<Answer, HttpError> {
    let mut method =
        Method::from_bytes(method.as_bytes()).map_err(|_| HttpError::Method(method.to_owned()))?;
    let mut body = Bytes::from(check.body.clone());
    let mut to = target(&check.url)?;
    let first = (to.host.clone(), to.port);
    for _ in 0..=MAX_REDIRECTS {
        // Credentials are not forwarded to other servers in a redirect.
        let trusted = (to.host.clone(), to.port) == first;
        let request = request(check, &method, body.clone(), &to, trusted)?;
        let answer = exchange(&to, request, limit, tls, check).await?;
        let Some(location) = answer
            .location
            .as_deref()
            .filter(|_| !check.disable_redirects)
        else {
            return Ok(answer);
        };
        match answer.status.as_u16() {
            301..=303 => {
                if method != Method::HEAD {
                    method = Method::GET;
                }
                body = Bytes::new();
            }
            307 | 308 => {}
            _ => return Ok(answer),
        }
        to = target(&follow(&to, location))?;
    }
    Err(HttpError::TooManyRedirects)
}

fn request(
    check: &HttpCheck,
    method: &Method,
    body: Bytes,
    to: &Target,
    trusted: bool,
) -> Result<Request<Full<Bytes>>, HttpError> {
    let mut request = Request::new(Full::new(body));
    *request.method_mut() = method.clone();
    *request.uri_mut() = to.path.parse().map_err(|source| HttpError::Path {
        path: redact::url(&to.path),
        source,
    })?;
    let headers = request.headers_mut();
    headers.insert(
        header::USER_AGENT,
        HeaderValue::from_static("Consul Health Check"),
    );
    headers.insert(
        header::ACCEPT,
        HeaderValue::from_static("text/plain, text/*, */*"),
    );
    headers.insert(header::CONNECTION, HeaderValue::from_static("close"));

    let host = HeaderValue::try_from(to.authority.as_str()).map_err(|source| HttpError::Host {
        host: to.authority.clone(),
        source,
    })?;
    headers.insert(header::HOST, host);
    if let Some(user) = &to.user {
        let value = format!(
            "Basic {}",
            base64::engine::general_purpose::STANDARD.encode(user)
        );
        headers.extend(
            HeaderValue::try_from(value)
                .ok()
                .map(|v| (header::AUTHORIZATION, v)),
        );
    }

    for (name, values) in &check.header {
        let name =
            HeaderName::try_from(name.as_str()).map_err(|_| HttpError::HeaderName(name.clone()))?;
        let secret = [header::AUTHORIZATION, header::COOKIE, header::HOST].contains(&name);
        if secret && !trusted {
            continue;
        }
        headers.remove(&name);
        for value in values {
            let value = HeaderValue::try_from(value.as_str());
            headers.append(
                &name,
                value.map_err(|_| HttpError::HeaderValue(name.to_string()))?,
            );
        }
    }
    Ok(request)
}

async fn exchange(
    to: &Target,
    request: Request<Full<Bytes>>,
    limit: usize,
    tls: &Tls,
    check: &HttpCheck,
) -> Result<Answer, HttpError> {
    let shown = format!("{}:{}", to.host, to.port);
    let tcp = TcpStream::connect((to.host.as_str(), to.port))
        .await
        .map_err(|e| ConnectError::dial(&shown, e))?;
    if !to.https {
        return send_over(tcp, request, limit).await;
    }
    let name = tls
        .server_name(&check.tls_server_name, &to.host)
        .map_err(ConnectError::from)?;
    let tls = tls
        .connector(check.tls_skip_verify, false)
        .connect(name, tcp)
        .await
        .map_err(ConnectError::Handshake)?;
    send_over(tls, request, limit).await
}

/// Sends one request over an established connection.
pub(super) async fn send_over(
    io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Full<Bytes>>,
    limit: usize,
) -> Result<Answer, HttpError> {
    let mut response = http1::request(io, request)
        .await
        .map_err(HttpError::Exchange)?;
    let mut output = Tail::new(limit);
    while output.total() < MAX_BODY_BYTES
        && let Some(frame) = response.body_mut().frame().await
    {
        match frame {
            Ok(frame) => output.write(frame.data_ref().map_or(&[][..], |d| d)),
            Err(error) => {
                output.write(error.to_string().as_bytes());
                break;
            }
        }
    }
    let location = response
        .headers()
        .get(header::LOCATION)
        .and_then(|v| v.to_str().ok())
        .map(str::to_owned);
    Ok(Answer {
        status: response.status(),
        location,
        output,
    })
}

/// A method as in Go's errors: `Get`.
fn go_method(method: &str) -> String {
    let mut chars = method.chars();
    chars.next().map_or_else(
        || "Get".to_owned(),
        |first| format!("{first}{}", chars.as_str().to_ascii_lowercase()),
    )
}

#[cfg(test)]
mod tests;
