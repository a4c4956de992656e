//! HTTP checks, and the requests of watch handlers.

use std::time::Duration;

use bytes::Bytes;
use causeway_rpc::dial::http1;
use causeway_rpc::dial::target::{Target, UrlError};
use causeway_util::redact;
use http::{HeaderName, HeaderValue, Method, Request, header};
use http_body_util::{BodyExt, Full};
use tokio::net::TcpStream;
use tokio::time::timeout;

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
    #[error(transparent)]
    Url(#[from] UrlError),
    #[error("context deadline exceeded (Client.Timeout exceeded while awaiting headers)")]
    Timeout,
    #[error("invalid method {0:?}")]
    Method(String),
    #[error("invalid header field name {0:?}")]
    HeaderName(String),
    /// Holds the name of the header, since its value may be a secret.
    #[error("invalid header field value for {0:?}")]
    HeaderValue(String),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("{0}")]
    Exchange(#[from] hyper::Error),
    #[error("stopped after {MAX_REDIRECTS} redirects")]
    TooManyRedirects,
}

type Response = http::Response<http1::ResponseBody>;

fn method_name(check: &HttpCheck) -> &str {
    if check.method.is_empty() {
        "GET"
    } else {
        &check.method
    }
}

fn method(check: &HttpCheck) -> Result<Method, HttpError> {
    method_name(check)
        .parse()
        .map_err(|_| HttpError::Method(check.method.clone()))
}

/// Fails if no request can ever be made of this definition.
pub(super) fn validate(check: &HttpCheck) -> Result<(), HttpError> {
    request(
        check,
        &method(check)?,
        Bytes::new(),
        &Target::parse(&check.url)?,
        true,
    )
    .map(drop)
}

/// Sends the request. 2xx is passing, 429 a warning, anything else critical. The status counts even
/// if the body does not end in time.
pub(crate) async fn run(check: &HttpCheck, limit: usize, tls: &Tls, within: Duration) -> Outcome {
    let mut answer = Err(HttpError::Timeout);
    let mut output = Tail::new(limit);
    let exchange = async {
        match fetch(check, tls).await {
            Ok(response) => {
                answer = Ok(response.status());
                read_body(response, &mut output).await;
            }
            Err(error) => answer = Err(error),
        }
    };
    let _ = timeout(within, exchange).await;

    let method = method_name(check);
    let url = redact::url(&check.url);
    match answer {
        Err(error) => Outcome::critical(format!("{} {url:?}: {error}", go_method(method))),
        Ok(answer) => {
            let code = answer.as_u16();
            let reason = answer.canonical_reason().unwrap_or_default();
            let status = match code {
                200..300 => Status::Passing,
                429 => Status::Warning,
                _ => Status::Critical,
            };
            Outcome::new(
                status,
                format!(
                    "HTTP {method} {url}: {code} {reason} Output: {}",
                    output.text()
                ),
            )
        }
    }
}

async fn fetch(check: &HttpCheck, tls: &Tls) -> Result<Response, HttpError> {
    let mut method = method(check)?;
    let mut body = Bytes::from(check.body.clone());
    let mut to = Target::parse(&check.url)?;
    let host = to.host.clone();
    let port = to.port();
    for _ in 0..=MAX_REDIRECTS {
        // Credentials are not forwarded to other servers in a redirect.
        let trusted = to.host == host && to.port() == port;
        let request = request(check, &method, body.clone(), &to, trusted)?;
        let response = exchange(&to, request, tls, check).await?;
        if check.disable_redirects {
            return Ok(response);
        }
        let Some(location) = response.headers().get(header::LOCATION) else {
            return Ok(response);
        };
        match response.status().as_u16() {
            301..=303 => {
                if method != Method::HEAD {
                    method = Method::GET;
                }
                body = Bytes::new();
            }
            307 | 308 => {}
            _ => return Ok(response),
        }
        to = to.follow(&String::from_utf8_lossy(location.as_bytes()))?;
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
    let mut request = to.request(method.clone(), body);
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

    for (name, values) in &check.header {
        let name =
            HeaderName::try_from(name.as_str()).map_err(|_| HttpError::HeaderName(name.clone()))?;
        let secret = [header::AUTHORIZATION, header::COOKIE, header::HOST].contains(&name);
        // The body alone decides how it is framed, and an empty value leaves a default in place.
        let is_framing = [header::CONTENT_LENGTH, header::TRANSFER_ENCODING].contains(&name);
        let is_unset = headers.contains_key(&name) && values.iter().all(String::is_empty);
        if (secret && !trusted) || is_framing || is_unset {
            continue;
        }
        headers.remove(&name);
        for value in values {
            let value = HeaderValue::from_bytes(value.as_bytes());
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
    tls: &Tls,
    check: &HttpCheck,
) -> Result<Response, HttpError> {
    let tcp = TcpStream::connect((to.host.as_str(), to.port()))
        .await
        .map_err(|e| ConnectError::dial(&format!("{}:{}", to.host, to.port()), e))?;
    if !to.is_https() {
        return Ok(http1::request(tcp, request).await?);
    }
    let name = tls
        .server_name(&check.tls_server_name, &to.host)
        .map_err(ConnectError::from)?;
    let tls = tls
        .connector(check.tls_skip_verify, false)
        .connect(name, tcp)
        .await
        .map_err(ConnectError::Handshake)?;
    Ok(http1::request(tls, request).await?)
}

/// Reads a body until it ends, breaks or is too long.
pub(super) async fn read_body(mut response: Response, output: &mut Tail) {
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
