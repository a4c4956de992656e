//! The address of a gateway: `host:port`, or `wss://host/path` behind a reverse proxy.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::time::Duration;

use rustls_pki_types::ServerName;

const WEBSOCKET_SCHEME: &str = "wss://";
/// Gateways of every release refuse a record with a longer address.
const MAX_BYTES: usize = 262;

/// An address at which a gateway can be dialled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    text: String,
    /// An IPv6 address keeps its brackets.
    host: String,
    port: u16,
}

/// A text is not the address of a gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("write host:port, or wss://host/path without a login, a query or a comma")]
pub struct AddressError;

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let (host, port) = match text.strip_prefix(WEBSOCKET_SCHEME) {
            Some(rest) => {
                // Gossip separates addresses by commas.
                let is_plain = |c: char| c.is_ascii_graphic() && !"@?#,".contains(c);
                if !rest.chars().all(is_plain) || text.parse::<http::Uri>().is_err() {
                    return Err(AddressError);
                }
                let authority = rest.split('/').next().unwrap_or_default();
                let with_port = authority.rsplit_once(':');
                with_port
                    .filter(|_| !authority.ends_with(']'))
                    .unwrap_or((authority, "443"))
            }
            None => text.rsplit_once(':').ok_or(AddressError)?,
        };
        let address = Self {
            text: text.to_owned(),
            host: host.to_owned(),
            port: port.parse().map_err(|_| AddressError)?,
        };
        let lacks_name = address.is_websocket() && address.server_name().is_none();
        if host.is_empty() || text.len() > MAX_BYTES || lacks_name {
            return Err(AddressError);
        }
        Ok(address)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl Address {
    /// The host name or the IP address, without brackets.
    pub fn host(&self) -> &str {
        self.host.trim_start_matches('[').trim_end_matches(']')
    }

    /// The port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The host, unless it is a name.
    pub fn ip(&self) -> Option<IpAddr> {
        self.host().parse().ok()
    }

    /// Whether the link runs inside a WebSocket.
    pub fn is_websocket(&self) -> bool {
        is_websocket(&self.text)
    }

    /// The `host:port` to connect to.
    pub(crate) fn authority(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    /// The host as TLS needs it. For an IP address, TLS sends no server name.
    pub(crate) fn server_name(&self) -> Option<ServerName<'static>> {
        ServerName::try_from(self.host().to_owned()).ok()
    }
}

/// Whether a link to this address runs inside a WebSocket.
pub fn is_websocket(address: &str) -> bool {
    address.starts_with(WEBSOCKET_SCHEME)
}

/// The time for a dial of these addresses. A WebSocket needs twice as many round trips as TCP.
pub(crate) fn dial_timeout(addresses: &[String], usual: Duration) -> Duration {
    let has_websocket = addresses.iter().any(|address| is_websocket(address));
    usual * if has_websocket { 2 } else { 1 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_names_a_host_and_a_port() {
        for (text, authority) in [
            ("hub.test:8443", "hub.test:8443"),
            ("[fe80::1%2]:443", "[fe80::1%2]:443"),
            ("wss://hub.test", "hub.test:443"),
            ("wss://hub.test/a:1", "hub.test:443"),
            ("wss://hub.test:8443/causeway", "hub.test:8443"),
            ("wss://[2001:db8::1]/causeway", "[2001:db8::1]:443"),
        ] {
            assert_eq!(text.parse::<Address>().unwrap().authority(), authority);
        }
        let bad = "hub.test :443 hub:65536 ws://hub/a wss:// wss:///a wss://hub:/a wss://hub:99999 \
                   wss://joe:x@hub/a wss://hub/a?b wss://hub/a,b wss://hub/\r\n wss://hüb";
        for text in bad.split(' ') {
            assert_eq!(text.parse::<Address>(), Err(AddressError), "{text}");
        }
    }
}
