//! The peer of an accepted connection. Listeners add a [`Peer`] to the extensions of each request.

use std::net::SocketAddr;

/// Role that a certificate authenticates: the first label of its name, `server.dc1.consul`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Role {
    /// A server of a datacenter.
    Server,
    /// A gateway of a datacenter.
    Gateway,
    /// An agent.
    Agent,
}

impl Role {
    /// Label in the certificate's name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Gateway => "gateway",
            Self::Agent => "agent",
        }
    }
}

/// Name in a certificate: role, datacenter and domain (`server.dc1.consul`).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Identity {
    /// Role.
    pub role: Role,
    /// Datacenter.
    pub datacenter: String,
    /// Domain of the federation, without a trailing dot.
    pub domain: String,
}

impl Identity {
    /// The DNS name in the certificate.
    pub fn dns_name(&self) -> String {
        format!("{}.{}.{}", self.role.as_str(), self.datacenter, self.domain)
    }

    /// Parses a DNS name of a certificate; `None` if it is not `role.datacenter.domain`.
    pub fn parse(dns_name: &str, domain: &str) -> Option<Self> {
        let rest = dns_name.strip_suffix(domain)?.strip_suffix('.')?;
        let (role, datacenter) = rest.split_once('.')?;
        let role = match role {
            "server" => Role::Server,
            "gateway" => Role::Gateway,
            "agent" => Role::Agent,
            _ => return None,
        };
        if datacenter.is_empty() || datacenter.contains('.') {
            return None;
        }
        Some(Self {
            role,
            datacenter: datacenter.to_owned(),
            domain: domain.to_owned(),
        })
    }
}

/// The remote end of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Address; `None`: this process.
    pub addr: Option<SocketAddr>,
    /// Identities in its certificate; empty without TLS, or if no name has the form
    /// `role.datacenter.domain`.
    pub identities: Vec<Identity>,
    /// Whether the connection is encrypted and the peer has a certificate of our authority.
    pub verified: bool,
}

impl Peer {
    /// The peer of calls within this process.
    pub fn in_process() -> Self {
        Self {
            addr: None,
            identities: Vec::new(),
            verified: true,
        }
    }

    /// Whether its certificate has this role in this datacenter.
    pub fn has_role(&self, role: Role, datacenter: &str) -> bool {
        self.identities
            .iter()
            .any(|i| i.role == role && i.datacenter == datacenter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_certificates() {
        let id = Identity::parse("server.dc1.consul", "consul").unwrap();
        assert_eq!((id.role, id.datacenter.as_str()), (Role::Server, "dc1"));
        assert_eq!(id.dns_name(), "server.dc1.consul");
        for bad in [
            "server.dc1.other",
            "king.dc1.consul",
            "server.consul",
            "server.a.b.consul",
            "server..consul",
            "xserver.dc1.consul",
        ] {
            assert_eq!(Identity::parse(bad, "consul"), None, "{bad}");
        }
    }
}
