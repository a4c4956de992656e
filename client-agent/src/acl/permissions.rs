//! The read permissions of a token in other datacenters, as far as this one knows them. While those
//! datacenters are unreachable, these permissions decide who gets copies of their data.

use std::collections::BTreeMap;
use std::sync::Arc;

use causeway_proto::access::{Access, Authorizer, Kind, ResolvedToken, RuleError};
use causeway_proto::catalog::ServiceHealth;
use causeway_proto::view::view_event::Change;

/// The permissions of a token in this datacenter and in the others.
#[derive(Debug, Clone)]
pub struct Permissions {
    pub here: Arc<ResolvedToken>,
    /// The anonymous token if the token is a local one, else the token itself.
    pub elsewhere: Arc<ResolvedToken>,
}

impl Permissions {
    /// The permissions in a datacenter. `own` is this one.
    pub fn authorizer(&self, own: &str, datacenter: &str) -> Result<Authorizer, RuleError> {
        let token = if datacenter == own {
            &self.here
        } else {
            &self.elsewhere
        };
        token.authorizer(datacenter)
    }

    /// Whether both allow the same in every datacenter.
    pub fn are_same(&self, other: &Self) -> bool {
        self.here.has_same_permissions(&other.here)
            && self.elsewhere.has_same_permissions(&other.elsewhere)
    }
}

/// [`Permissions`], compiled for each datacenter.
#[derive(Debug, PartialEq, Eq)]
pub struct Authorizers {
    /// Version of the token that applies in other datacenters.
    version: u64,
    here: Authorizer,
    /// For the datacenters that its policies and identities name, and for all others.
    named: BTreeMap<String, Authorizer>,
    others: Authorizer,
    /// Version of the token in this datacenter.
    pub(crate) own_version: u64,
}

impl Authorizers {
    /// Compiles permissions; `own` is this datacenter.
    pub fn new(permissions: &Permissions, own: &str) -> Result<Self, RuleError> {
        let Permissions { here, elsewhere } = permissions;
        let mut named = BTreeMap::new();
        for datacenter in elsewhere.named_datacenters() {
            let authorizer = elsewhere.authorizer(&datacenter)?;
            named.insert(datacenter, authorizer);
        }
        Ok(Self {
            version: elsewhere.version(),
            here: here.authorizer(own)?,
            named,
            others: elsewhere.authorizer("")?,
            own_version: here.version(),
        })
    }

    /// The permissions in a datacenter; `None`: in the agent's own.
    pub(crate) fn at(&self, datacenter: Option<&str>) -> &Authorizer {
        datacenter.map_or(&self.here, |name| {
            self.named.get(name).unwrap_or(&self.others)
        })
    }

    /// Whether they allow reading every instance of a service, or with `None` of all services, in
    /// every datacenter.
    pub(crate) fn read_everywhere(&self, service: Option<&str>) -> bool {
        let reads_all = |authorizer: &Authorizer| {
            let reads = |name| authorizer.reads_service_as_spelt(name);
            authorizer.can_read_all(Kind::Node)
                && service.map_or_else(|| authorizer.can_read_all(Kind::Service), reads)
        };
        reads_all(&self.here) && reads_all(&self.others) && self.named.values().all(reads_all)
    }

    /// A number that changes with the permissions in any datacenter.
    pub(crate) fn whole_version(&self) -> u64 {
        self.own_version ^ self.version << 1
    }

    fn may_read(&self, datacenter: &str, content: &Change) -> bool {
        let authorizer = self.at(Some(datacenter));
        let node = |name: &str| authorizer.node(name, Access::Read);
        let service = |name: &str| authorizer.service(name, Access::Read);
        let instance = |instance: &ServiceHealth| {
            instance.node.iter().all(|entry| node(&entry.name))
                && instance.service.iter().all(|entry| service(&entry.name))
        };
        match content {
            Change::ServiceHealth(change) => change.upsert.iter().all(instance),
            Change::Names(change) => change.upsert.iter().all(|name| service(name)),
            Change::Node(change) => change.node.iter().all(|entry| node(&entry.name)),
            Change::Heartbeat(_) => true,
        }
    }
}

/// What the servers of this datacenter last said about the token with which views are read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenState {
    /// Their first answer is awaited.
    Pending,
    /// Access control is off, or no server has answered since the start and `acl.down_policy`
    /// extends what was valid.
    Unchecked,
    Valid(Arc<Authorizers>),
    /// The token does not exist here.
    Unknown,
    /// No server answers, and `acl.down_policy` is `deny`.
    Unconfirmed,
}

impl TokenState {
    /// The version of the permissions in other datacenters, if they are known.
    pub fn version(&self) -> Option<u64> {
        match self {
            Self::Valid(authorizers) => Some(authorizers.version),
            _ => None,
        }
    }

    /// As `==`, but it compares versions in place of rules.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Valid(one), Self::Valid(other)) => {
                (one.version, one.own_version) == (other.version, other.own_version)
            }
            _ => self == other,
        }
    }

    /// Whether the token may get any data of a datacenter that cannot check it now.
    pub fn may_read_copies(&self) -> bool {
        matches!(self, Self::Unchecked | Self::Valid(_))
    }

    /// Whether the token may still read the copy of a view that was read at this version of its
    /// permissions. An unchanged token may, whatever the rules say here: the other datacenter may
    /// have another default policy, or no access control.
    pub fn may_read_copy(
        &self,
        datacenter: &str,
        version: u64,
        content: impl FnOnce() -> Option<Change>,
    ) -> bool {
        match self {
            Self::Valid(now) => {
                now.version == version
                    || content().is_some_and(|all| now.may_read(datacenter, &all))
            }
            other => other.may_read_copies(),
        }
    }
}
