//! Turns a user's URL into a request, as Go's HTTP client does. Checks, watch handlers and auth
//! methods all begin here, and send the request with [`super::http1`].

use std::net::Ipv6Addr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderValue, Method, Request, Uri, header};
use http_body_util::Full;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use url::{ParseError, Url};

/// The address that an empty host stands for.
pub const THIS_MACHINE: &str = "127.0.0.1";

/// Stands for the host in [`Target::url`]. The library applies a browser's rules to hosts, which
/// refuse `web.1` and `[127.0.0.1]`.
const PLACEHOLDER: &str = "host.invalid";

const ESCAPED_IN_QUERY: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>');
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED_IN_QUERY
    .add(b'`')
    .add(b'{')
    .add(b'}')
    .add(b'|')
    .add(b'^')
    .add(b'\\');

/// Why a URL can never be called. The text does not quote it, since it may hold a password.
#[derive(Debug, thiserror::Error)]
pub enum UrlError {
    /// It begins with neither `http://` nor `https://`.
    #[error("unsupported protocol scheme {0:?}")]
    Scheme(String),
    /// It has neither a host nor a port.
    #[error("no Host in request URL")]
    NoHost,
    /// Its host or port is invalid.
    #[error(transparent)]
    Syntax(#[from] ParseError),
    /// HTTP cannot carry it.
    #[error(transparent)]
    Http(#[from] http::Error),
}

/// A URL that can be called.
#[derive(Clone)]
pub struct Target {
    url: Url,
    /// The name or address to dial, without brackets.
    pub host: String,
    /// These two are sent as they were written, whereas `url` is normalised.
    authority: HeaderValue,
    path: Uri,
}

impl std::fmt::Debug for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.authority.fmt(f)
    }
}

impl Target {
    /// Parses an absolute URL.
    pub fn parse(text: &str) -> Result<Self, UrlError> {
        let (scheme, rest) = text.split_once("://").unwrap_or_default();
        if !["http", "https"]
            .iter()
            .any(|known| scheme.eq_ignore_ascii_case(known))
        {
            return Err(UrlError::Scheme(scheme.to_owned()));
        }
        let rest = rest.split('#').next().unwrap_or_default();
        let (origin, rest) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let (user, authority) = origin.split_at(origin.rfind('@').map_or(0, |at| at + 1));
        let (path, query) = rest.split_at(rest.find('?').unwrap_or(rest.len()));
        let path = format!(
            "{}{}",
            utf8_percent_encode(if path.is_empty() { "/" } else { path }, ESCAPED_IN_PATH),
            utf8_percent_encode(query, ESCAPED_IN_QUERY)
        );

        let zone = authority
            .find('%')
            .zip(authority.find(']'))
            .and_then(|(from, to)| authority.get(from..to))
            .unwrap_or_default();
        let authority = authority.replacen(zone, "", 1);
        let (host, port) = host_and_port(&authority)?;
        // The library would end the host at a backslash, as in DOMAIN\user.
        let user = user.replace('\\', "%5C");
        // Servers may refuse a `Host` with brackets around anything but an IPv6 address.
        let authority = if host.contains(':') {
            authority.clone()
        } else {
            authority.replace(['[', ']'], "")
        };
        Ok(Self {
            url: Url::parse(&format!("{scheme}://{user}{PLACEHOLDER}{port}{path}"))?,
            host: host + &zone.replacen("%25", "%", 1),
            authority: authority.try_into().map_err(http::Error::from)?,
            path: path.try_into().map_err(http::Error::from)?,
        })
    }

    /// The target of a redirect. A relative one keeps the user and the password.
    pub fn follow(&self, location: &str) -> Result<Self, UrlError> {
        let has_scheme = location
            .split_once("://")
            .is_some_and(|(scheme, _)| !scheme.contains(['/', '?', '#']));
        let (base, rest) = if location.starts_with("//") {
            let scheme = self.url.scheme();
            (Self::parse(&format!("{scheme}:{location}"))?, "")
        } else if has_scheme {
            (Self::parse(location)?, "")
        } else {
            (self.clone(), location)
        };
        let mut next = Self::parse(base.url.join(rest)?.as_str())?;
        if next.host == PLACEHOLDER {
            (next.host, next.authority) = (base.host, base.authority);
        }
        Ok(next)
    }

    /// Whether the connection needs TLS.
    pub fn is_https(&self) -> bool {
        self.url.scheme() == "https"
    }

    /// The port to dial.
    pub fn port(&self) -> u16 {
        self.url.port_or_known_default().unwrap_or_default()
    }

    /// Whether the URL has a user or a password.
    pub fn has_credentials(&self) -> bool {
        !self.url.username().is_empty() || self.url.password().is_some()
    }

    /// A request with the headers that follow from the URL and the body.
    pub fn request(&self, method: Method, body: Bytes) -> Request<Full<Bytes>> {
        let needs_length =
            body.is_empty() && matches!(method, Method::POST | Method::PUT | Method::PATCH);
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = method;
        *request.uri_mut() = self.path.clone();
        let headers = request.headers_mut();
        headers.insert(header::HOST, self.authority.clone());
        if needs_length {
            headers.insert(header::CONTENT_LENGTH, 0_u16.into());
        }
        if self.has_credentials() {
            let pair = format!(
                "{}:{}",
                self.url.username(),
                self.url.password().unwrap_or_default()
            );
            let pair = STANDARD.encode(Vec::from_iter(percent_decode_str(&pair)));
            headers.extend(
                HeaderValue::try_from(format!("Basic {pair}"))
                    .map(|value| (header::AUTHORIZATION, value)),
            );
        }
        request
    }
}

/// Splits an authority into the host to dial and the rest, which is empty or begins with a colon.
fn host_and_port(authority: &str) -> Result<(String, &str), UrlError> {
    let (host, port) = match authority.strip_prefix('[') {
        Some(rest) => rest
            .split_once(']')
            .filter(|(_, port)| port.is_empty() || port.starts_with(':'))
            .ok_or(ParseError::InvalidIpv6Address)?,
        None => authority.split_at(authority.find(':').unwrap_or(authority.len())),
    };
    let host = percent_decode_str(host).decode_utf8_lossy().to_lowercase();
    let is_allowed = |c: char| c.is_ascii_graphic() && !"#%/<>?@[\\]^|".contains(c);
    match host.as_str() {
        "" if port.is_empty() => Err(UrlError::NoHost),
        "" => Ok((THIS_MACHINE.to_owned(), port)),
        _ if host.contains(':') && host.parse::<Ipv6Addr>().is_err() => {
            Err(ParseError::InvalidIpv6Address.into())
        }
        _ if host.chars().all(is_allowed) => Ok((host, port)),
        _ => Err(ParseError::IdnaError.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_and_ports() {
        for (url, host, port) in [
            ("https://[::1]/", "::1", 443),
            ("HTTP://My_Host", "my_host", 80),
            ("http://[127.0.0.1]:8080/", "127.0.0.1", 8080),
            ("http://[web]/", "web", 80),
            ("http://web.1:8080/", "web.1", 8080),
            ("http://web.0x1f/", "web.0x1f", 80),
            ("http://[fe80::1%25eth0]:81/", "fe80::1%eth0", 81),
            ("http://corp\\me:a@b@c:1/d@e", "c", 1),
        ] {
            let first = Target::parse(url).unwrap();
            let relative = first.follow("/login?next=https://b/").unwrap();
            let absolute = Target::parse("http://a/").unwrap().follow(url).unwrap();
            for target in [relative, absolute, first] {
                assert_eq!((target.host.as_str(), target.port()), (host, port), "{url}");
            }
        }
        let first = Target::parse("http://me:secret@a/").unwrap();
        assert!(!first.follow("//b/c").unwrap().has_credentials());
        first.follow("file:///etc/passwd").unwrap_err();
        for url in ["a b", "[::1", "[::1]1", "[1:2]", "a:b", "a:70000", "::1"] {
            Target::parse(&format!("http://{url}/")).unwrap_err();
        }
    }
}
