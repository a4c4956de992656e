//! Names of other datacenters that programs connect to.

use std::fmt;

use causeway_agent::resolver::{Target, UNRESOLVED};
use causeway_proto::query::ExecuteReply;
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
    /// Set for the address of one row of an HTTP health response.
    #[prost(message, optional, tag = "3")]
    pub row: Option<Row>,
}

/// One row of an HTTP health response (`/v1/health/service/NAME`), for a program that chooses among
/// the rows itself. The row's virtual address leads to the service's instances on one node.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Message)]
pub struct Row {
    /// The node, in lower case.
    #[prost(string, tag = "1")]
    pub node: String,
    /// The tags that set the row apart, in lower case. Once the node has no healthy instance with
    /// them, another one that has them stands in for a moment.
    #[prost(string, repeated, tag = "2")]
    pub tags: Vec<String>,
    /// Whether it leads to the node's instances whatever their health, and never to others.
    #[prost(bool, tag = "3")]
    pub is_exact: bool,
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
            row: None,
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

    /// The instances of a prepared query; `None`: its server does not report the conditions.
    pub fn of_query(result: &ExecuteReply) -> Option<Self> {
        let selector = result.query.as_ref()?.into();
        Some(Self::selection(
            &result.datacenter,
            &result.service,
            UNRESOLVED,
            selector,
        ))
    }

    /// The row that it stands for, if it is not the whole selection.
    pub fn row(&self) -> Option<&Row> {
        self.scope.as_ref()?.row.as_ref()
    }

    /// One row of the same selection, or with `None` all of it.
    #[must_use]
    pub fn with_row(&self, row: Option<Row>) -> Self {
        let scope = Scope {
            row,
            ..self.scope.as_deref().cloned().unwrap_or_default()
        };
        Self {
            scope: (scope != Scope::default()).then(|| Box::new(scope)),
            ..self.clone()
        }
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
        let row = scope.row.as_ref().map(|row| match row.tags.as_slice() {
            [] => format!("node {}", row.node),
            tags => format!("node {} as {}", row.node, tags.join(" ")),
        });
        let parts = [subset, scope.selector.to_string(), row.unwrap_or_default()];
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
