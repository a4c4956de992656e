//! Names of other datacenters that programs connect to.

use std::fmt;

use causeway_agent::resolver::{Target, UNRESOLVED};
use causeway_proto::selector::Selector;
use prost::Message;

/// Kind of a remote name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// Any selected instance of a service: `db.service.dc2.consul`.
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

/// The part of a lookup that selects among a service's instances.
///
/// It has only what the lookup names. Redirects, the default subset and the health rules are
/// applied for each connection, so an address stays the same when they change.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Message)]
pub struct Scope {
    /// The subset, as in a [`Request`](causeway_agent::resolver::Request).
    #[prost(string, tag = "1")]
    pub subset: String,
    /// The lookup's own conditions.
    #[prost(message, required, tag = "2")]
    pub selector: Selector,
}

/// A node of another datacenter, or a selection of a service's instances there. Each has a virtual
/// address of its own.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Host {
    /// Its datacenter, in lower case.
    pub datacenter: String,
    /// Whether it is a service or a node.
    pub kind: Kind,
    /// Its name in that datacenter, in lower case.
    pub name: String,
    /// `None` for a node, and for the plain name of a service.
    pub scope: Option<Box<Scope>>,
}

impl Host {
    /// A node, or the plain name of a service. Converts the names to lower case.
    pub fn new(datacenter: &str, kind: Kind, name: &str) -> Self {
        Self {
            datacenter: datacenter.to_lowercase(),
            kind,
            name: name.to_lowercase(),
            scope: None,
        }
    }

    /// The instances of a service that a subset and a selector leave.
    pub fn selection(datacenter: &str, service: &str, subset: &str, selector: Selector) -> Self {
        let scope = Scope {
            subset: subset.to_owned(),
            selector,
        };
        Self {
            scope: (scope != Scope::default()).then(|| Box::new(scope)),
            ..Self::new(datacenter, Kind::Service, service)
        }
    }

    /// The target of a request that has these conditions of its own.
    pub fn of_target(target: &Target, selector: Selector) -> Self {
        Self::selection(
            &target.id.datacenter,
            &target.id.service,
            &target.named_subset,
            selector,
        )
    }

    /// Describes the scope for operators. It is empty for a plain name.
    pub fn describe_scope(&self) -> String {
        let Some(scope) = &self.scope else {
            return String::new();
        };
        let subset = match scope.subset.as_str() {
            "" => String::new(),
            UNRESOLVED => "all subsets".to_owned(),
            name => format!("subset {name}"),
        };
        let parts = [subset, scope.selector.to_string()];
        let parts: Vec<String> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        parts.join(", ")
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
        )?;
        if self.scope.is_some() {
            write!(f, " ({})", self.describe_scope())?;
        }
        Ok(())
    }
}
