//! Export policy for other datacenters' calls. Pure.

use causeway_proto::imports::matches_datacenter;
use causeway_proto::status::{ExportRule, ExportsReply};
use causeway_proto::tunnel::{CONNECT, CONNECT_FROM_NODES};
use causeway_util::network::{self, Network};

use crate::store::fold;

/// Kind of access.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Op {
    /// Read only.
    Read,
    /// Any change.
    Write,
}

/// Families of methods, as named in the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    /// Tokens, policies and roles. A caller may always ask about the token that it presents.
    Acl,
    /// Nodes and services.
    Catalog,
    /// Config entries, which secondary datacenters replicate.
    Config,
    /// Network coordinates of nodes; needs the whole catalog.
    Coordinate,
    /// User events; those of `exec` must be granted by name.
    Event,
    /// Health of services and checks.
    Health,
    /// Gossip keys; must be granted by name.
    Keyring,
    /// Keys and values.
    Kv,
    /// Operation of the servers; changes must be granted by name.
    Operator,
    /// Prepared queries.
    Query,
    Session,
    /// The whole state; must be granted by name.
    Snapshot,
    /// The leader and the servers.
    Status,
    Txn,
    /// Views, from which DNS queries for other datacenters are answered.
    View,
}

impl Family {
    /// All families.
    pub const ALL: [Self; 15] = [
        Self::Acl,
        Self::Catalog,
        Self::Config,
        Self::Coordinate,
        Self::Event,
        Self::Health,
        Self::Keyring,
        Self::Kv,
        Self::Operator,
        Self::Query,
        Self::Session,
        Self::Snapshot,
        Self::Status,
        Self::Txn,
        Self::View,
    ];

    /// The name in the configuration, which is also the package of its methods.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Acl => "acl",
            Self::Catalog => "catalog",
            Self::Config => "config",
            Self::Coordinate => "coordinate",
            Self::Event => "event",
            Self::Health => "health",
            Self::Keyring => "keyring",
            Self::Kv => "kv",
            Self::Operator => "operator",
            Self::Query => "query",
            Self::Session => "session",
            Self::Snapshot => "snapshot",
            Self::Status => "status",
            Self::Txn => "txn",
            Self::View => "view",
        }
    }

    /// Finds a family by name.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|f| f.as_str() == name)
    }
}

/// A grant. The grants of a datacenter add up.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rule {
    /// The datacenter's name, or a prefix that ends in `*`.
    pub datacenter: String,
    /// Service names, or prefixes that end in `*`.
    pub services: Vec<String>,
    /// Key prefixes; an empty one matches every key.
    pub kv: Vec<String>,
    pub sessions: bool,
    /// Whether it grants read access.
    pub read: bool,
    /// Whether it grants write access.
    pub write: bool,
    /// Method families; empty: all that need not be granted by name.
    pub methods: Vec<Family>,
    /// Calls a second at each server, of any kind, for each such datacenter; 0: unlimited.
    pub rate: u32,
    /// Whether replication and promotions need their methods, whatever other grants say.
    pub withholds_replication: bool,
}

impl Rule {
    fn is_for(&self, datacenter: &str) -> bool {
        matches_datacenter(&self.datacenter, datacenter)
    }

    fn grants(&self, family: Family, op: Op) -> bool {
        let op = match op {
            Op::Read => self.read,
            Op::Write => self.write,
        };
        op && (self.methods.is_empty() || self.methods.contains(&family))
    }

    fn names(&self, family: Family, op: Op) -> bool {
        self.methods.contains(&family) && self.grants(family, op)
    }

    fn names_service(&self, name: &str) -> bool {
        let name = fold(name);
        self.services.iter().any(|pattern| {
            let pattern = fold(pattern);
            match pattern.strip_suffix('*') {
                Some(beginning) => name.starts_with(beginning),
                None => *name == *pattern,
            }
        })
    }

    fn names_key(&self, key: &str) -> bool {
        self.kv
            .iter()
            .any(|prefix| key.starts_with(prefix.as_str()))
    }

    fn shown(&self) -> ExportRule {
        let operations = [(self.read, "read"), (self.write, "write")];
        ExportRule {
            datacenter: self.datacenter.clone(),
            services: self.services.clone(),
            kv: self.kv.clone(),
            sessions: self.sessions,
            operations: operations
                .iter()
                .filter(|(on, _)| *on)
                .map(|(_, name)| (*name).to_owned())
                .collect(),
            methods: self.methods.iter().map(|f| f.as_str().to_owned()).collect(),
            rate: self.rate,
            withholds_replication: self.withholds_replication,
            ..ExportRule::default()
        }
    }

    /// Reverses [`Rule::shown`]. `None`: only a later release knows its methods.
    fn from_shown(shown: &ExportRule) -> Option<Self> {
        let methods = Vec::from_iter(shown.methods.iter().filter_map(|name| Family::parse(name)));
        // An empty list would grant all ordinary methods.
        if methods.is_empty() && !shown.methods.is_empty() {
            return None;
        }
        Some(Self {
            datacenter: shown.datacenter.clone(),
            services: shown.services.clone(),
            kv: shown.kv.clone(),
            sessions: shown.sessions,
            read: shown.operations.iter().any(|name| name == "read"),
            write: shown.operations.iter().any(|name| name == "write"),
            methods,
            rate: shown.rate,
            withholds_replication: shown.withholds_replication,
        })
    }
}

/// Services to which clients of another datacenter may connect.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Connect {
    /// The datacenter's name, or a prefix that ends in `*`.
    pub datacenter: String,
    /// Service names, or prefixes that end in `*`.
    pub services: Vec<String>,
    /// Additional ports of the nodes with these services.
    pub ports: Vec<u16>,
    /// UDP ports of these nodes.
    pub udp_ports: Vec<u16>,
    /// Networks in which instances may be, although no agent confirms their address.
    pub networks: Vec<Network>,
    /// Concurrent connections from one such datacenter to one service, at each node that terminates
    /// them; 0: the default.
    pub flows: u32,
    /// Concurrent connections from one node of such a datacenter; 0: unlimited.
    pub flows_per_client: u32,
    /// New connections a second from one such datacenter to one service, at each node that
    /// terminates them; 0: unlimited.
    pub rate: u32,
    /// Whether services receive the client's address by the PROXY protocol.
    pub proxy_protocol: bool,
    /// Whether agents of such a datacenter may offer the services to whole networks.
    pub listeners: bool,
    /// Names of the nodes that may connect, or prefixes that end in `*`; empty: all.
    pub from_nodes: Vec<String>,
}

impl Connect {
    /// Whether it applies to this datacenter.
    pub(crate) fn is_for(&self, datacenter: &str) -> bool {
        matches_datacenter(&self.datacenter, datacenter)
    }

    /// Read access to these services, without which the other datacenter's agents could not find
    /// them.
    fn visibility(&self) -> Rule {
        let methods = vec![Family::Catalog, Family::Health, Family::View];
        Rule {
            datacenter: self.datacenter.clone(),
            services: self.services.clone(),
            read: true,
            methods,
            ..Rule::default()
        }
    }

    fn shown(&self) -> ExportRule {
        let operation = if self.from_nodes.is_empty() {
            CONNECT
        } else {
            CONNECT_FROM_NODES
        };
        ExportRule {
            datacenter: self.datacenter.clone(),
            services: self.services.clone(),
            operations: vec![operation.to_owned()],
            from_nodes: self.from_nodes.clone(),
            ports: self.ports.iter().map(|port| u32::from(*port)).collect(),
            udp_ports: self.udp_ports.iter().map(|port| u32::from(*port)).collect(),
            networks: self.networks.iter().map(Network::to_string).collect(),
            flows: self.flows,
            flows_per_client: self.flows_per_client,
            rate: self.rate,
            proxy_protocol: self.proxy_protocol,
            listeners: self.listeners,
            ..ExportRule::default()
        }
    }

    /// Reverses [`Connect::shown`].
    fn from_shown(shown: &ExportRule) -> Self {
        let ports = |all: &[u32]| Vec::from_iter(all.iter().flat_map(|port| u16::try_from(*port)));
        Self {
            datacenter: shown.datacenter.clone(),
            services: shown.services.clone(),
            ports: ports(&shown.ports),
            udp_ports: ports(&shown.udp_ports),
            networks: Vec::from_iter(
                shown
                    .networks
                    .iter()
                    .filter_map(|text| network::parse(text)),
            ),
            flows: shown.flows,
            flows_per_client: shown.flows_per_client,
            rate: shown.rate,
            proxy_protocol: shown.proxy_protocol,
            listeners: shown.listeners,
            from_nodes: shown.from_nodes.clone(),
        }
    }
}

/// Everything that this datacenter exports.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Policy {
    /// `None`: not configured. Then every linked datacenter may read and write all data, as in
    /// Consul, but has no control over this one: gossip keys, servers, snapshots and `exec` must be
    /// granted by name ([`Rights::named`]).
    pub rules: Option<Vec<Rule>>,
    /// Never implied by [`Policy::rules`]. While those are not configured, other datacenters cannot
    /// write these services ([`Rights::is_protected`]).
    pub connect: Vec<Connect>,
}

impl Policy {
    /// Reads the fields of a reply of [`Policy::to_reply`].
    pub(crate) fn from_shown(is_open: bool, shown: &[ExportRule]) -> Self {
        let mut rules = Vec::new();
        let mut connect = Vec::new();
        for rule in shown {
            let mut operations = rule.operations.iter();
            if operations.any(|name| name == CONNECT || name == CONNECT_FROM_NODES) {
                connect.push(Connect::from_shown(rule));
            } else {
                rules.extend(Rule::from_shown(rule));
            }
        }
        Self {
            rules: (!is_open).then_some(rules),
            connect,
        }
    }

    /// The grants of a datacenter; `None`: not configured.
    fn matching(&self, datacenter: &str) -> Option<Vec<Rule>> {
        let rules = self.rules.as_ref()?;
        Some(
            rules
                .iter()
                .filter(|r| r.is_for(datacenter))
                .cloned()
                .collect(),
        )
    }

    /// The rights of a call. `from`: the chain of callers, from [`causeway_proto::meta::FROM`].
    /// `own`: this datacenter, which is in the chain if a query returns to its origin.
    pub fn rights(&self, from: &str, own: &str) -> Rights {
        let rights = |datacenter: &str| {
            let mut rules = self.matching(datacenter)?;
            // Blocks for connections do not count here.
            let is_covered = !rules.is_empty();
            rules.extend(
                self.connect
                    .iter()
                    .filter(|c| c.is_for(datacenter))
                    .map(Connect::visibility),
            );
            Some(Grants { rules, is_covered })
        };
        let datacenters: Vec<_> = from
            .split(',')
            .map(str::trim)
            .filter(|datacenter| *datacenter != own)
            .map(rights)
            .collect();
        let protected = match self.rules.is_none() && !datacenters.is_empty() {
            true => self
                .connect
                .iter()
                .flat_map(|connect| &connect.services)
                .cloned()
                .collect(),
            false => Vec::new(),
        };
        Rights {
            datacenters,
            protected,
            tokens: false,
        }
    }

    /// Calls a second that a datacenter may make: the lowest rate in its grants; `None`: unlimited.
    pub fn rate(&self, datacenter: &str) -> Option<u32> {
        let rules = self.rules.iter().flatten().filter(|r| r.is_for(datacenter));
        rules.map(|r| r.rate).filter(|rate| *rate > 0).min()
    }

    /// Whether every datacenter may read the whole catalog, and thus its published summary.
    pub fn shows_catalog(&self) -> bool {
        let all = |r: &Rule| {
            r.datacenter == "*"
                && r.grants(Family::Catalog, Op::Read)
                && r.services.iter().any(|s| s == "*")
        };
        self.rules
            .as_ref()
            .is_none_or(|rules| rules.iter().any(all))
    }

    /// The policy as shown to the datacenter `from`; `None`: to a caller of this datacenter.
    pub fn to_reply(&self, datacenter: &str, from: Option<&str>) -> ExportsReply {
        let caller = from
            .and_then(|chain| chain.rsplit(',').next())
            .map(str::trim);
        let rules = match caller {
            None => self.rules.clone(),
            Some(caller) => self.matching(caller),
        };
        let connect = self
            .connect
            .iter()
            .filter(|c| caller.is_none_or(|caller| c.is_for(caller)));
        ExportsReply {
            datacenter: datacenter.to_owned(),
            open: rules.is_none(),
            honours_selectors: causeway_proto::previous_release::HONOURS_SELECTORS,
            rules: rules
                .into_iter()
                .flatten()
                .map(|rule| rule.shown())
                .chain(connect.map(Connect::shown))
                .collect(),
            ..ExportsReply::default()
        }
    }
}

/// What a policy that limits requests grants to one datacenter.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Grants {
    rules: Vec<Rule>,
    /// Whether a block with `read` or `write` is for it.
    is_covered: bool,
}

impl Grants {
    fn withholds_replication(&self) -> bool {
        self.rules.iter().any(|rule| rule.withholds_replication)
    }
}

/// Rights of a call: those that all datacenters in the chain of callers have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rights {
    /// The grants of each datacenter; `None`: not configured. Empty: a call from this datacenter.
    datacenters: Vec<Option<Grants>>,
    /// Patterns of the services that [`Rights::is_protected`].
    protected: Vec<String>,
    /// Whether calls also need a token.
    tokens: bool,
}

impl Rights {
    /// Sets whether calls also need a token.
    pub fn behind_tokens(self, tokens: bool) -> Self {
        Self { tokens, ..self }
    }

    /// Keeps only what the other rights allow as well.
    pub(super) fn and(mut self, other: Self) -> Self {
        self.datacenters.extend(other.datacenters);
        self.protected.extend(other.protected);
        self
    }

    /// Whether a block with `read` or `write` is for the caller, if any block limits requests.
    pub(super) fn is_covered(&self) -> bool {
        let mut limited = self.datacenters.iter().flatten();
        limited.all(|grants| grants.is_covered)
    }

    /// Whether one of those blocks has `replication = false`.
    pub(super) fn withholds_replication(&self) -> bool {
        let mut limited = self.datacenters.iter().flatten();
        limited.any(Grants::withholds_replication)
    }

    /// Whether, with access control, replication and promotions need no method.
    pub fn implies_replication(&self) -> bool {
        self.is_covered() && !self.withholds_replication()
    }

    /// Adds the methods that [`Rights::implies_replication`] stands for. They allow more than
    /// replication does, so the caller must have checked the call and its token.
    pub fn for_replication(mut self, is_standby: bool) -> Self {
        let mut methods = vec![Family::Acl, Family::Config];
        // A standby that lacked some prepared queries would delete them everywhere when promoted.
        if is_standby {
            methods.push(Family::Query);
        }
        let rule = Rule {
            services: vec!["*".to_owned()],
            read: true,
            write: true,
            methods,
            ..Rule::default()
        };
        for grants in self.datacenters.iter_mut().flatten() {
            if grants.is_covered && !grants.withholds_replication() {
                grants.rules.push(rule.clone());
            }
        }
        self
    }

    /// Whether calls also need a token.
    pub fn are_behind_tokens(&self) -> bool {
        self.tokens
    }

    /// Whether all data may be read and written, since nothing is configured.
    pub fn is_open(&self) -> bool {
        self.datacenters.iter().all(Option::is_none)
    }

    /// Whether a service must not be written although calls are open, since some datacenter may
    /// connect to it. Whoever writes the service decides where those connections lead, so only a
    /// block with `write` allows it.
    pub fn is_protected(&self, service: &str) -> bool {
        causeway_proto::imports::matches_any(&self.protected, service)
    }

    /// Whether any service [`Rights::is_protected`].
    pub fn protects_services(&self) -> bool {
        !self.protected.is_empty()
    }

    fn every(&self, granted: impl Fn(&Rule) -> bool) -> bool {
        let mut limited = self.datacenters.iter().flatten();
        limited.all(|grants| grants.rules.iter().any(&granted))
    }

    /// Whether the family is granted by name (`methods`), which control over a datacenter requires.
    pub fn named(&self, family: Family, op: Op) -> bool {
        self.datacenters.iter().all(Option::is_some) && self.named_where_limited(family, op)
    }

    /// Whether the family is granted by name, or by the lack of any block that limits requests.
    pub fn named_where_limited(&self, family: Family, op: Op) -> bool {
        self.every(|rule| rule.names(family, op))
    }

    /// Whether another datacenter may move the primary.
    pub fn allows_promotion(&self) -> bool {
        if self.tokens {
            return self.named_where_limited(Family::Acl, Op::Write);
        }
        self.named(Family::Acl, Op::Write)
    }

    /// Whether all config entries may be read.
    pub fn shows_config_entries(&self) -> bool {
        self.every(|rule| {
            let has_all_services = rule.services.iter().any(|name| name == "*");
            rule.names(Family::Config, Op::Read)
                || (rule.grants(Family::Config, Op::Read) && has_all_services)
        })
    }

    /// Whether the family may be used for anything at all.
    pub fn any(&self, family: Family, op: Op) -> bool {
        self.every(|r| r.grants(family, op))
    }

    /// Whether a service may be accessed.
    pub fn service(&self, family: Family, op: Op, name: &str) -> bool {
        self.every(|r| r.grants(family, op) && r.names_service(name))
    }

    /// Whether all services may be accessed, and so the whole catalog.
    pub fn services(&self, family: Family, op: Op) -> bool {
        self.every(|r| r.grants(family, op) && r.services.iter().any(|s| s == "*"))
    }

    /// Whether a key, or all keys with this prefix, may be accessed.
    pub fn key(&self, family: Family, op: Op, key: &str) -> bool {
        self.every(|r| r.grants(family, op) && r.names_key(key))
    }

    /// Whether any keys with this prefix are exported, by any method.
    pub fn meets_keys(&self, op: Op, tree: &str) -> bool {
        let meets = |r: &Rule| {
            r.kv.iter()
                .any(|prefix| prefix.starts_with(tree) || tree.starts_with(prefix.as_str()))
        };
        self.every(|r| r.grants(Family::Kv, op) && meets(r))
    }

    /// Whether sessions may be accessed.
    pub fn sessions(&self, family: Family, op: Op) -> bool {
        self.every(|r| r.grants(family, op) && r.sessions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(datacenter: &str) -> Rule {
        Rule {
            datacenter: datacenter.into(),
            read: true,
            ..Rule::default()
        }
    }

    fn policy() -> Policy {
        let web = Rule {
            services: vec!["Web".into(), "api-*".into()],
            kv: vec!["shared/".into()],
            ..rule("dc2")
        };
        let inbox = Rule {
            kv: vec!["inbox/".into()],
            write: true,
            ..rule("dc2")
        };
        let all = Rule {
            services: vec!["public".into()],
            methods: vec![Family::Health],
            ..rule("*")
        };
        Policy {
            rules: Some(vec![web, inbox, all]),
            ..Policy::default()
        }
    }

    #[test]
    fn grants_add_up_and_names_fold() {
        let rights = policy().rights("dc2", "dc1");
        let read = |name| rights.service(Family::Health, Op::Read, name);
        assert!(read("web") && read("WEB") && read("api-x") && read("public"));
        assert!(!read("api") && !read("webx") && !read(""));
        assert!(
            !rights.service(Family::View, Op::Read, "public"),
            "by health alone"
        );
        assert!(!rights.service(Family::Health, Op::Write, "web"));
        let key = |op, key| rights.key(Family::Kv, op, key);
        assert!(key(Op::Read, "shared/a") && key(Op::Write, "inbox/a") && key(Op::Read, "inbox/a"));
        assert!(!key(Op::Write, "shared/a") && !key(Op::Read, "share") && !key(Op::Read, ""));
        assert!(
            !rights.sessions(Family::Session, Op::Read)
                && !rights.services(Family::Catalog, Op::Read)
        );
    }

    #[test]
    fn the_least_rate_of_a_site_holds() {
        let limited_to = |datacenter, rate| Rule {
            rate,
            ..rule(datacenter)
        };
        let rules = vec![
            limited_to("*", 9),
            limited_to("dc2", 0),
            limited_to("DC2", 5),
            limited_to("dc3", 20),
        ];
        let policy = Policy {
            rules: Some(rules),
            ..Policy::default()
        };
        assert_eq!(
            ["dc2", "dc3", "dc4"].map(|datacenter| policy.rate(datacenter)),
            [Some(5), Some(9), Some(9)]
        );
        let unlimited = Policy {
            rules: Some(vec![limited_to("*", 0)]),
            ..Policy::default()
        };
        assert_eq!(
            (Policy::default().rate("dc2"), unlimited.rate("dc2")),
            (None, None)
        );
    }

    #[test]
    fn nobody_gains_by_a_name() {
        let policy = policy();
        let read = |from: &str, name| {
            policy
                .rights(from, "dc1")
                .service(Family::Health, Op::Read, name)
        };
        assert!(read("dc9", "public") && !read("dc9", "web") && !read("", "web"));
        // dc9 claims to call for dc2, or for us: its own rights remain the limit. dc2 calls for
        // dc9: dc9's rights are the limit.
        for chain in ["dc2,dc9", "dc1,dc9", "dc9,dc2", "?,dc2", ",dc9"] {
            assert!(!read(chain, "web") && read(chain, "public"), "{chain}");
        }
        assert!(read("dc1,dc2", "web"));
        assert!(Policy::default().rights("dc9", "dc1").is_open());
        let closed = Policy {
            rules: Some(Vec::new()),
            ..Policy::default()
        };
        assert!(!closed.rights("dc9", "dc1").is_open());
    }

    #[test]
    fn what_rules_a_site_is_granted_by_name_alone() {
        let keys = |policy: &Policy, from: &str| {
            [Op::Read, Op::Write].map(|op| policy.rights(from, "dc1").named(Family::Keyring, op))
        };
        let all = Rule {
            services: vec!["*".into()],
            kv: vec![String::new()],
            sessions: true,
            write: true,
            ..rule("*")
        };
        let reads = Rule {
            methods: vec![Family::Keyring],
            ..rule("dc2")
        };
        let writes = Rule {
            write: true,
            ..reads.clone()
        };
        for (rules, dc2) in [
            (None, [false; 2]),
            (Some(vec![]), [false; 2]),
            (Some(vec![all.clone()]), [false; 2]),
            (Some(vec![all.clone(), reads]), [true, false]),
            (Some(vec![writes]), [true; 2]),
        ] {
            let policy = Policy {
                rules,
                ..Policy::default()
            };
            assert_eq!(keys(&policy, "dc2"), dc2, "{policy:?}");
            assert_eq!(keys(&policy, "dc9"), [false; 2], "{policy:?}");
            assert_eq!(keys(&policy, "dc9,dc2"), [false; 2], "{policy:?}");
            assert_eq!(keys(&policy, "dc1"), [true; 2], "our own");
        }
    }

    #[test]
    fn connecting_is_granted_by_itself_and_brings_no_more_than_sight() {
        let connect = vec![Connect {
            datacenter: "dc2".into(),
            services: vec!["db".into()],
            ..Connect::default()
        }];
        let open = Policy {
            rules: None,
            connect: connect.clone(),
        };
        assert!(
            open.rights("dc2", "dc1").is_open() && open.rights("dc3", "dc1").is_open(),
            "nothing is closed by it"
        );
        let shown = |policy: &Policy, from| {
            let reply = policy.to_reply("dc1", from);
            (
                reply.open,
                reply
                    .rules
                    .into_iter()
                    .flat_map(|rule| rule.operations)
                    .collect::<Vec<_>>(),
            )
        };
        assert_eq!(
            shown(&open, Some("dc2")),
            (true, vec!["connect".to_owned()])
        );
        assert_eq!(shown(&open, Some("dc3")), (true, vec![]));
        let closed = Policy {
            rules: Some(Vec::new()),
            connect,
        };
        let rights = closed.rights("dc2", "dc1");
        assert!(
            rights.service(Family::View, Op::Read, "db")
                && rights.service(Family::Health, Op::Read, "db")
        );
        assert!(
            !rights.service(Family::View, Op::Read, "web")
                && !rights.services(Family::Catalog, Op::Read)
        );
        assert!(!rights.service(Family::Health, Op::Write, "db"));
        assert!(
            !closed
                .rights("dc3", "dc1")
                .service(Family::View, Op::Read, "db")
        );
    }

    #[test]
    fn what_is_shown_is_what_concerns_the_asker() {
        let shown = policy().to_reply("dc1", Some("dc9"));
        assert_eq!(
            (
                shown.open,
                shown.rules.len(),
                shown.rules[0].datacenter.as_str()
            ),
            (false, 1, "*")
        );
        assert_eq!(policy().to_reply("dc1", None).rules.len(), 3);
        assert!(Policy::default().to_reply("dc1", Some("dc9")).open);
    }
}
