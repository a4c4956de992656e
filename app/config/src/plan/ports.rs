//! The IP addresses and ports on which a process listens.

use std::net::SocketAddr;

use super::{Listen, Plan};

/// Transport protocol of a listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Tcp,
    Udp,
}

/// A socket on which the process listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Socket {
    /// The configuration key that sets its port.
    pub key: &'static str,
    pub addr: SocketAddr,
    pub protocol: Protocol,
}

impl Socket {
    /// The configuration keys that set its address, for an error message.
    pub fn address_keys(&self) -> &'static str {
        match self.key {
            "ports.serf_lan" => r#""bind_addr" or "serf_lan""#,
            "ports.server" | "gateway.lan_port" => r#""bind_addr""#,
            "gateway.listen" => r#""gateway.listen""#,
            "ports.http" => r#""client_addr" or "addresses.http""#,
            "ports.https" => r#""client_addr" or "addresses.https""#,
            _ => r#""client_addr" or "addresses.dns""#,
        }
    }
}

impl Plan {
    /// All configured listeners, except UNIX sockets.
    pub fn sockets(&self) -> Vec<Socket> {
        use Protocol::{Tcp, Udp};
        let mut all = Vec::new();
        let mut add = |key, addrs: &[SocketAddr], protocols: &[Protocol]| {
            for &addr in addrs {
                all.extend(protocols.iter().map(|&protocol| Socket {
                    key,
                    addr,
                    protocol,
                }));
            }
        };

        add("ports.serf_lan", &[self.gossip_bind], &[Tcp, Udp]);
        if self.server {
            add(
                "ports.server",
                &[SocketAddr::new(self.bind, self.rpc_port)],
                &[Tcp],
            );
        }

        add("ports.dns", &self.dns, &[Tcp, Udp]);
        if let Some(encrypted) = &self.encrypted_dns {
            add("ports.dns_tls", &encrypted.tls, &[Tcp]);
            add("ports.dns_https", &encrypted.https, &[Tcp]);
            add("ports.dns_quic", &encrypted.quic, &[Udp]);
        }

        for listen in &self.http {
            if let Listen::Tcp(addr) = listen {
                add("ports.http", &[*addr], &[Tcp]);
            }
        }
        add("ports.https", &self.https, &[Tcp]);

        if let Some(gateway) = &self.gateway {
            add(
                "gateway.lan_port",
                &[SocketAddr::new(self.bind, gateway.lan_port)],
                &[Tcp],
            );
            add("gateway.listen", gateway.listen.as_slice(), &[Udp, Tcp]);
        }
        all
    }
}
