//! HTTP CONNECT proxies: settings, request and response.

use std::fmt;
use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use causeway_util::{network, percent};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::fault::{DialError, Fault};

/// Longest response to a CONNECT request, in bytes.
const MAX_RESPONSE_BYTES: usize = 8 << 10;

/// An HTTP CONNECT proxy. `Debug` hides the password.
#[derive(Clone, PartialEq, Eq)]
pub struct Proxy {
    /// Address, `host:port`.
    address: String,
    /// `user:password`, decoded.
    credentials: Option<String>,
    /// Hosts, domains and networks to dial without the proxy (`NO_PROXY`).
    except: Vec<String>,
    /// The setting as it was written, with the password.
    url: String,
    /// The option or variable that it came from.
    source: &'static str,
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxy")
            .field("address", &self.address)
            .field("credentials", &self.credentials.as_ref().map(|_| "hidden"))
            .field("except", &self.except)
            .finish()
    }
}

/// Error of a proxy setting. Never holds the text, which may contain a password.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProxyError {
    /// Unsupported scheme.
    #[error("only http:// proxies are supported (CONNECT; the link inside is encrypted)")]
    Scheme,
    /// Not a host and port.
    #[error(
        "write the proxy as \"http://host:port\" or \"http://user:password@host:port\", with / as \
         %2F and % as %25 in the login"
    )]
    Form,
}

/// The host of `host:port`, without brackets.
fn host(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

impl Proxy {
    /// Parses `http://user:password@host:port` and a comma-separated `NO_PROXY`.
    pub fn parse(text: &str, no_proxy: &str) -> Result<Self, ProxyError> {
        let rest = match text.split_once("://") {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => rest,
            Some(_) => return Err(ProxyError::Scheme),
            None => text,
        };
        let (rest, path) = rest.split_once('/').unwrap_or((rest, ""));
        // The start of a password with a slash must not be taken for a port.
        if path.contains('@') {
            return Err(ProxyError::Form);
        }
        let decoded = |escaped: &str| String::from_utf8(percent::decode(escaped, false)?).ok();
        let (credentials, address) = match rest.rsplit_once('@') {
            Some((credentials, address)) => {
                (Some(decoded(credentials).ok_or(ProxyError::Form)?), address)
            }
            None => (None, rest),
        };

        let credentials = credentials.map(|c| if c.contains(':') { c } else { c + ":" });
        let address = match address.rsplit_once(':') {
            Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => {
                address.to_owned()
            }
            _ if address.is_empty() || address.contains(':') => return Err(ProxyError::Form),
            _ => format!("{address}:80"),
        };
        if address.chars().any(|c| c.is_whitespace() || c.is_control()) {
            return Err(ProxyError::Form);
        }
        let proxy = Self {
            address,
            credentials,
            except: Vec::new(),
            url: text.to_owned(),
            source: "gateway.proxy",
        };
        Ok(proxy.except(no_proxy))
    }

    /// Adds hosts, domains and networks to dial without the proxy, separated by commas.
    pub fn except(mut self, no_proxy: &str) -> Self {
        let entries = no_proxy
            .split(',')
            .map(|entry| entry.trim().to_ascii_lowercase());
        self.except
            .extend(entries.filter(|entry| !entry.is_empty()));
        self
    }

    /// The values of `gateway.proxy` and `gateway.no_proxy` for it. The first has the password.
    pub fn settings(&self) -> (&str, &[String]) {
        (&self.url, &self.except)
    }

    /// The option or variable that names it.
    pub(crate) fn source(&self) -> &'static str {
        self.source
    }

    /// Reads `HTTPS_PROXY` and `NO_PROXY`; `env` looks up an environment variable.
    pub fn of_environment(
        env: impl Fn(&str) -> Option<String>,
    ) -> Option<Result<Self, ProxyError>> {
        let either = |upper, lower| {
            env(upper)
                .or_else(|| env(lower))
                .filter(|value| !value.is_empty())
        };
        let except = either("NO_PROXY", "no_proxy").unwrap_or_default();
        let proxy = Self::parse(&either("HTTPS_PROXY", "https_proxy")?, &except);
        Some(proxy.map(|proxy| Self {
            source: "HTTPS_PROXY",
            ..proxy
        }))
    }

    /// Address of the proxy, `host:port`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Whether to dial `host:port` through the proxy.
    pub fn serves(&self, target: &str) -> bool {
        let host = host(target).to_ascii_lowercase();
        let address: Option<IpAddr> = host.parse().ok();
        let port = target
            .rfind(':')
            .and_then(|at| target.get(at..))
            .unwrap_or_default();
        !self.except.iter().any(|except| {
            // An entry with another port then matches no host.
            let is_with_port = |host: &&str| !host.contains(':') || host.ends_with(']');
            let except = except
                .strip_suffix(port)
                .filter(is_with_port)
                .unwrap_or(except);
            let except = except.trim_start_matches('[').trim_end_matches(']');
            if let (Some(address), Some(network)) = (address, network::parse(except)) {
                return network.contains(&address);
            }
            let except = except.trim_start_matches("*.").trim_start_matches('.');
            except == "*"
                || host == except
                || host
                    .strip_suffix(except)
                    .is_some_and(|rest| rest.ends_with('.'))
        })
    }

    /// The error for a proxy that cannot be reached.
    pub(crate) fn unreachable(&self, reason: impl fmt::Display) -> DialError {
        DialError::new(
            Fault::ProxyDown,
            format!("the proxy {}: {reason}", self.address),
        )
    }

    /// Turns a connection to the proxy into one to `host:port`.
    pub(crate) async fn open_tunnel(
        &self,
        stream: &mut TcpStream,
        target: &str,
    ) -> Result<(), DialError> {
        let invalid = || DialError::new(Fault::Name, format!("{target:?} is no address"));
        let request = self.request(target).ok_or_else(invalid)?;
        stream
            .write_all(request.as_bytes())
            .await
            .map_err(|error| self.unreachable(error))?;
        let mut answer = Vec::new();
        // TLS begins directly after the head, so no byte more may be read.
        while !answer.ends_with(b"\r\n\r\n") && answer.len() < MAX_RESPONSE_BYTES {
            match stream.read_u8().await {
                Ok(byte) => answer.push(byte),
                Err(_) if !answer.is_empty() => break,
                Err(error) => return Err(self.unreachable(DialError::from(error))),
            }
        }
        self.judge(&String::from_utf8_lossy(&answer))
    }

    /// The CONNECT request for `host:port`; `None`: invalid address.
    fn request(&self, target: &str) -> Option<String> {
        if target.chars().any(|c| c.is_whitespace() || c.is_control()) {
            return None;
        }
        let authorization = self
            .credentials
            .as_ref()
            .map(|c| format!("Proxy-Authorization: Basic {}\r\n", STANDARD.encode(c)))
            .unwrap_or_default();
        Some(format!(
            "CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{authorization}\r\n"
        ))
    }

    /// Checks the head of the proxy's response.
    fn judge(&self, answer: &str) -> Result<(), DialError> {
        let line = answer.lines().next().unwrap_or_default();
        let mut words = line.split_whitespace();
        let version = words.next().unwrap_or_default();
        let status = words.next().and_then(|s| s.parse::<u16>().ok());
        let fault =
            |fault, what: &str| DialError::new(fault, format!("the proxy {} {what}", self.address));
        match status {
            Some(status) if version.starts_with("HTTP/1.") => match status {
                200..=299 => Ok(()),
                407 => Err(self.login(answer)),
                300..=406 => Err(fault(
                    Fault::ProxyDenied,
                    &format!("does not allow this address or port ({status})"),
                )),
                502..=504 => Err(fault(
                    Fault::BeyondProxy,
                    &format!("cannot reach it ({status})"),
                )),
                _ => Err(fault(Fault::Other, &format!("answered {status}"))),
            },
            _ => Err(DialError::new(
                Fault::ProxyDown,
                format!("{} answers, but is no HTTP proxy", self.address),
            )),
        }
    }

    /// Error for a rejected login. The response lists the accepted schemes (RFC 9110, 11.7.1).
    fn login(&self, answer: &str) -> DialError {
        let schemes = answer.lines().filter_map(|line| {
            let (name, value) = line.split_once(':')?;
            name.trim()
                .eq_ignore_ascii_case("Proxy-Authenticate")
                .then(|| value.split_whitespace().next())?
        });
        let schemes: Vec<&str> = schemes.map(|scheme| scheme.trim_end_matches(',')).collect();
        let (fault, what) =
            if !schemes.is_empty() && !schemes.iter().any(|s| s.eq_ignore_ascii_case("Basic")) {
                (
                    Fault::ProxyScheme,
                    format!(
                        "takes logins by {} only, and not by Basic",
                        schemes.join(" and ")
                    ),
                )
            } else if self.credentials.is_some() {
                (
                    Fault::ProxyLogin,
                    format!("refuses the user or password of {}", self.source),
                )
            } else {
                (
                    Fault::ProxyLogin,
                    format!("wants a user and password: set them in {}", self.source),
                )
            };
        DialError::new(fault, format!("the proxy {} {what} (407)", self.address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_read_and_passwords_never_shown() {
        let proxy = Proxy::parse("http://joe:s%40cret@proxy.corp:3128/", "").unwrap();
        assert_eq!(proxy.address(), "proxy.corp:3128");
        let request = proxy.request("gw.example:443").unwrap();
        assert!(
            request.starts_with("CONNECT gw.example:443 HTTP/1.1\r\nHost: gw.example:443\r\n"),
            "{request}"
        );
        assert!(
            request.contains(&format!("Basic {}\r\n\r\n", STANDARD.encode("joe:s@cret"))),
            "{request}"
        );
        assert!(!format!("{proxy:?}").contains("cret"));
        assert_eq!(Proxy::parse("proxy", "").unwrap().address(), "proxy:80");
        assert_eq!(Proxy::parse("https://p:1", ""), Err(ProxyError::Scheme));
        for bad in [
            "http://",
            "http://:80",
            "http://h:x",
            "http://a%zz@h:1",
            "http://h h:1",
            "http://joe:12/34@h:1",
        ] {
            assert_eq!(Proxy::parse(bad, ""), Err(ProxyError::Form), "{bad}");
        }
        assert_eq!(proxy.request("a b:1"), None);
    }

    #[test]
    fn exceptions_are_dialled_directly() {
        let proxy = Proxy::parse(
            "http://p:1",
            "local, .corp.example,10.0.0.1,10.1.0.0/16,fd00::/8,hub:443,[2001:db8::1]:443",
        )
        .unwrap();
        for (target, through) in [
            ("local:443", false),
            ("hub:443", false),
            ("hub:8443", true),
            ("[2001:db8::1]:443", false),
            ("gw.corp.example:443", false),
            ("corp.example:443", false),
            ("notcorp.example:443", true),
            ("10.0.0.1:443", false),
            ("10.0.0.2:443", true),
            ("10.1.7.7:443", false),
            ("10.2.0.1:443", true),
            ("[fd00::1]:443", false),
        ] {
            assert_eq!(proxy.serves(target), through, "{target}");
        }
        assert!(!Proxy::parse("http://p:1", "*").unwrap().serves("a:1"));
    }

    #[test]
    fn refusals_are_named() {
        let open = Proxy::parse("http://p:1", "").unwrap();
        let with = Proxy::parse("http://u:secret@p:1", "").unwrap();
        assert_eq!(
            open.judge("HTTP/1.1 200 Connection established\r\n\r\n"),
            Ok(())
        );
        for (proxy, answer, says) in [
            (
                &open,
                "HTTP/1.1 407 Proxy Authentication Required\r\n\r\n",
                "set them in gateway.proxy",
            ),
            (
                &with,
                "HTTP/1.0 407 No\r\n\r\n",
                "refuses the user or password",
            ),
            (&open, "HTTP/1.1 403 Forbidden\r\n\r\n", "does not allow"),
            (&open, "HTTP/1.1 502 Bad\r\n\r\n", "cannot reach"),
            (&open, "SSH-2.0-x\r\n\r\n", "no HTTP proxy"),
            (&open, "", "no HTTP proxy"),
        ] {
            let reason = proxy.judge(answer).unwrap_err().text;
            assert!(
                reason.contains(says) && !reason.contains("secret"),
                "{reason}"
            );
        }

        let ntlm =
            "HTTP/1.1 407 No\r\nProxy-Authenticate: NTLM\r\nProxy-Authenticate: Negotiate\r\n\r\n";
        let error = with.judge(ntlm).unwrap_err();
        assert_eq!(error.fault, Fault::ProxyScheme);
        assert!(error.text.contains("NTLM and Negotiate only"), "{error}");

        let basic = with
            .judge("HTTP/1.1 407 No\r\nproxy-authenticate: Basic realm=\"x\"\r\n\r\n")
            .unwrap_err();
        assert_eq!(basic.fault, Fault::ProxyLogin);
    }
}
