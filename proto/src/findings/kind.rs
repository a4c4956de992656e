//! The kinds of findings, and which of them explain others.

use crate::verdict::{Finding, Severity};

macro_rules! kinds {
    ($($kind:ident = $name:literal,)*) => {
        /// The kind of a finding. `docs/reference/findings.md` has the meaning of those in the verdict.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Kind {
            $(#[doc = concat!("`", $name, "`")] $kind,)*
        }

        impl Kind {
            /// Its name in the API and in metrics.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)*
                }
            }

            /// The kind with this name; `None`: only a later release knows it.
            pub fn named(name: &str) -> Option<Self> {
                match name {
                    $($name => Some(Kind::$kind),)*
                    _ => None,
                }
            }
        }
    };
}

kinds! {
    AclReplication = "acl-replication",
    Address = "address",
    Agent = "agent",
    Authority = "authority",
    Certificate = "certificate",
    Clock = "clock",
    ConfigReplication = "config-replication",
    Configuration = "configuration",
    Definition = "definition",
    Disk = "disk",
    Drain = "drain",
    Exports = "exports",
    Failover = "failover",
    Gateways = "gateways",
    Hidden = "hidden",
    Hold = "hold",
    Kubernetes = "kubernetes",
    KvReplication = "kv-replication",
    Line = "line",
    Link = "link",
    Lookups = "lookups",
    Name = "name",
    Node = "node",
    Policy = "policy",
    Primary = "primary",
    QueryReplication = "query-replication",
    Quorum = "quorum",
    Redundancy = "redundancy",
    Release = "release",
    Restore = "restore",
    Retired = "retired",
    Role = "role",
    Rotation = "rotation",
    Server = "server",
    Servers = "servers",
    Service = "service",
    Standby = "standby",
    State = "state",

    // Only the doctor reports these.
    Connections = "connections",
    Datacenters = "datacenters",
    FarEnd = "far end",
    Membership = "membership",
    Mtu = "mtu",
    Names = "names",
    Proxy = "proxy",
    Renewal = "renewal",
    Request = "request",
    SingleCaKey = "single-ca-key",
    SingleGateway = "single-gateway",
    SingleHub = "single-hub",
    StandbyPath = "standby-path",
    Tcp = "tcp",
    Udp = "udp",
}

impl Kind {
    /// Whether it reports the health checks of users' programs and machines, and not Causeway itself.
    pub fn is_application(self) -> bool {
        matches!(self, Self::Node | Self::Role | Self::Service)
    }
}

impl Finding {
    /// See [`Kind::is_application`].
    pub fn is_application(&self) -> bool {
        self.hides_applications || self.kind().is_some_and(Kind::is_application)
    }

    /// Whether something is wrong or could not be checked, for another reason than permissions.
    pub fn is_fault(&self) -> bool {
        self.severity().rank() <= Severity::Unknown.rank() && !self.is(Kind::Hidden)
    }

    /// Its kind; `None`: only a later release knows it.
    pub fn kind(&self) -> Option<Kind> {
        Kind::named(&self.name)
    }

    /// Whether it is of this kind.
    pub fn is(&self, kind: Kind) -> bool {
        self.name == kind.name()
    }

    /// The datacenter in which its cause lies, if `reporter` reported it.
    pub fn origin<'a>(&'a self, reporter: &'a str) -> &'a str {
        match self.kind() {
            _ if !self.source.is_empty() => &self.source,
            Some(
                Kind::Link
                | Kind::AclReplication
                | Kind::ConfigReplication
                | Kind::QueryReplication
                | Kind::KvReplication,
            ) => &self.subject,
            _ => reporter,
        }
    }

    /// Its place among the outages that concern a whole datacenter, with the most basic first; `None`: it is no such outage.
    pub fn outage_rank(&self) -> Option<usize> {
        let outages = [Kind::Link, Kind::Servers, Kind::Hold, Kind::Restore];
        outages
            .iter()
            .position(|kind| self.is(*kind) && self.severity() == Severity::Failure)
    }

    /// Whether an outage of its [origin](Self::origin) explains it.
    pub fn follows_from(&self, outage: &Self) -> bool {
        match self.kind() {
            Some(Kind::Link) => outage.is(Kind::Link),
            Some(Kind::Failover) => outage.is(Kind::Link) && !self.source.is_empty(),
            Some(Kind::Agent) => self.severity() == Severity::Failure,
            Some(Kind::Gateways) => self.severity() == Severity::Unknown,
            Some(Kind::Server) => outage.is(Kind::Servers),
            Some(
                Kind::AclReplication
                | Kind::ConfigReplication
                | Kind::QueryReplication
                | Kind::KvReplication
                | Kind::Hold
                | Kind::Restore
                | Kind::Lookups,
            ) => true,
            _ => false,
        }
    }
}
