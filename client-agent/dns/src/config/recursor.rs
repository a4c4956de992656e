//! Parses addresses of upstream resolvers.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use tokio_rustls::rustls::pki_types::ServerName;

/// An upstream resolver for names outside this agent's zones.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Recursor {
    /// Address of the resolver.
    pub addr: SocketAddr,
    /// Transport of queries.
    pub transport: Transport,
}

/// Transport of queries to an upstream resolver.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Transport {
    /// Over UDP and TCP, unencrypted.
    Clear,
    /// DNS over TLS.
    Tls {
        /// Name in the resolver's certificate.
        name: String,
    },
    /// DNS over HTTPS.
    Https {
        /// Name in the resolver's certificate.
        name: String,
        /// Path of the URL.
        path: String,
    },
}

impl Recursor {
    /// Whether queries are encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.transport != Transport::Clear
    }
}

impl From<SocketAddr> for Recursor {
    fn from(addr: SocketAddr) -> Self {
        Self {
            addr,
            transport: Transport::Clear,
        }
    }
}

/// Invalid address of an upstream resolver.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecursorError {
    /// It is not an address.
    #[error(
        "write an IP address, with :port where it is not 53; or tls://ADDRESS#NAME, https://ADDRESS/dns-query#NAME"
    )]
    Address,
    /// A host name instead of an address.
    #[error(
        "use the IP address of {0}, since no resolver could look it up, and append its name: #{0}"
    )]
    Host(String),
    /// The name cannot be in a certificate.
    #[error("{0:?} behind # is no name that a certificate may have")]
    Name(String),
}

impl FromStr for Recursor {
    type Err = RecursorError;

    /// Parses `ADDRESS[:PORT]`, `tls://ADDRESS[:PORT][#NAME]` or
    /// `https://ADDRESS[:PORT][/PATH][#NAME]`. Without a name, the certificate must contain the
    /// address.
    fn from_str(text: &str) -> Result<Self, RecursorError> {
        let Some((scheme, rest)) = text.split_once("://") else {
            return address(text, 53)
                .map(Self::from)
                .ok_or(RecursorError::Address);
        };
        let (rest, name) = rest
            .split_once('#')
            .map_or((rest, None), |(rest, name)| (rest, Some(name)));
        let (authority, path) = rest.find('/').map_or((rest, ""), |at| rest.split_at(at));
        let port = match scheme {
            "tls" if path.is_empty() => 853,
            "https" => 443,
            _ => return Err(RecursorError::Address),
        };
        let host = || {
            authority
                .rsplit_once(':')
                .map_or(authority, |(host, _)| host)
                .to_owned()
        };
        let addr = address(authority, port).ok_or_else(|| match ServerName::try_from(host()) {
            Ok(ServerName::DnsName(_)) => RecursorError::Host(host()),
            _ => RecursorError::Address,
        })?;
        let name = name.map_or_else(|| addr.ip().to_string(), str::to_owned);
        if ServerName::try_from(name.as_str()).is_err() {
            return Err(RecursorError::Name(name));
        }
        let path = if path.is_empty() { "/dns-query" } else { path }.to_owned();
        let transport = if scheme == "tls" {
            Transport::Tls { name }
        } else {
            Transport::Https { name, path }
        };
        Ok(Self { addr, transport })
    }
}

fn address(text: &str, port: u16) -> Option<SocketAddr> {
    let bare = || {
        text.trim_matches(['[', ']'])
            .parse::<IpAddr>()
            .ok()
            .map(|ip| SocketAddr::new(ip, port))
    };
    text.parse().ok().or_else(bare)
}

impl fmt::Display for Recursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.transport {
            Transport::Clear => write!(f, "{}", self.addr),
            Transport::Tls { name } => write!(f, "tls://{}#{name}", self.addr),
            Transport::Https { name, path } => write!(f, "https://{}{path}#{name}", self.addr),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recursors_are_read() {
        for (text, shown) in [
            ("192.0.2.53", "192.0.2.53:53"),
            ("[2001:db8::53]:5353", "[2001:db8::53]:5353"),
            ("2001:db8::53", "[2001:db8::53]:53"),
            ("tls://192.0.2.53", "tls://192.0.2.53:853#192.0.2.53"),
            (
                "tls://[2001:db8::53]#dns.example.com",
                "tls://[2001:db8::53]:853#dns.example.com",
            ),
            (
                "https://192.0.2.53",
                "https://192.0.2.53:443/dns-query#192.0.2.53",
            ),
            (
                "https://192.0.2.53:8443/q#dns.example.com",
                "https://192.0.2.53:8443/q#dns.example.com",
            ),
        ] {
            let recursor: Recursor = text.parse().unwrap();
            assert_eq!(recursor.to_string(), shown);
            assert_eq!(shown.parse(), Ok(recursor));
        }
        for (text, error) in [
            ("dns.example.com", RecursorError::Address),
            ("", RecursorError::Address),
            ("quic://192.0.2.53", RecursorError::Address),
            ("tls://192.0.2.53/dns-query", RecursorError::Address),
            (
                "https://dns.example.com/dns-query",
                RecursorError::Host("dns.example.com".into()),
            ),
            ("tls://192.0.2.53#a b", RecursorError::Name("a b".into())),
        ] {
            assert_eq!(text.parse::<Recursor>(), Err(error), "{text}");
        }
    }
}
