//! Names of other datacenters that programs connect to.

use std::fmt;

/// Kind of a remote name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// Any healthy instance of a service: `db.service.dc2.consul`.
    Service,
    /// A certain node, whatever its health: `db-1.node.dc2.consul`. Members of a cluster find each
    /// other this way.
    Node,
}

impl Kind {
    /// As in DNS names, metrics and files.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Service => "service",
            Self::Node => "node",
        }
    }
}

/// A service or node of another datacenter, in lower case.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Host {
    /// Its datacenter.
    pub datacenter: String,
    /// Whether it is a service or a node.
    pub kind: Kind,
    /// Its name in that datacenter.
    pub name: String,
}

impl Host {
    /// Converts the names to lower case.
    pub fn new(datacenter: &str, kind: Kind, name: &str) -> Self {
        Self {
            datacenter: datacenter.to_lowercase(),
            kind,
            name: name.to_lowercase(),
        }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}.{}.{}",
            self.name,
            self.kind.as_str(),
            self.datacenter
        )
    }
}
