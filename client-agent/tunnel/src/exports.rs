//! Services that another datacenter may connect to, from the `exports` that its servers report.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::imports::{matches_any, matches_datacenter};
use causeway_proto::status::{ExportRule, ExportsReply};
use causeway_proto::tunnel::{CONNECT, CONNECT_FROM_NODES};
use causeway_util::network;
use causeway_util::network::Network;

/// Maximum size of a datacenter's exports, in bytes. Each lookup of a name searches them.
pub(crate) const MAX_EXPORTS_BYTES: usize = 256 << 10;
/// Maximum age of the last known exports and permissions while no server answers.
pub(crate) const MAX_OUTAGE: Duration = Duration::from_secs(15 * 60);
/// Default limit of connections from one datacenter to a service, at each node that accepts them.
const DEFAULT_MAX_FLOWS: usize = 10_000;

/// Limits on a datacenter's connections to a service, at each node that accepts them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Limits {
    /// Connections from all its nodes.
    pub(crate) flows: usize,
    /// Connections from one of its nodes.
    pub(crate) flows_per_client: usize,
    /// New connections per second.
    pub(crate) rate: usize,
}

/// Rules for services that are exported with `connect`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Exports {
    rules: Vec<ExportRule>,
    contested: Vec<u32>,
}

impl Exports {
    /// Reads the response of `Status.Exports`, which contains only the rules for the calling
    /// datacenter.
    pub(crate) fn of(reply: &ExportsReply) -> Self {
        let connects = |rule: &&ExportRule| {
            rule.operations
                .iter()
                .any(|operation| operation == CONNECT || operation == CONNECT_FROM_NODES)
        };
        Self {
            rules: reply.rules.iter().filter(connects).cloned().collect(),
            contested: reply.contested.clone(),
        }
    }

    /// A response that gives these exports.
    pub(crate) fn to_reply(&self) -> ExportsReply {
        ExportsReply {
            rules: self.rules.clone(),
            honours_selectors: causeway_proto::previous_release::HONOURS_SELECTORS,
            contested: self.contested.clone(),
            ..ExportsReply::default()
        }
    }

    /// The part for one datacenter of the exports to all.
    pub(crate) fn to_datacenter(&self, name: &str) -> Self {
        let mut exports = self.clone();
        exports
            .rules
            .retain(|rule| matches_datacenter(&rule.datacenter, name));
        exports
    }

    /// The exports to one calling node; `None`: its gateway does not vouch for its name.
    pub(crate) fn of_node(self: &Arc<Self>, node: Option<&str>) -> Arc<Self> {
        let applies = |rule: &ExportRule| {
            rule.from_nodes.is_empty()
                || node.is_some_and(|node| matches_any(&rule.from_nodes, node))
        };
        if self.rules.iter().all(applies) {
            return self.clone();
        }
        let mut exports = Self::clone(self);
        exports.rules.retain(applies);
        Arc::new(exports)
    }

    fn rules_for<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a ExportRule> {
        self.rules
            .iter()
            .filter(move |rule| matches_any(&rule.services, service))
    }

    /// Whether connections to the service are allowed.
    pub(crate) fn allow(&self, service: &str) -> bool {
        self.rules_for(service).next().is_some()
    }

    /// Ports that are exported in addition to the service's own.
    pub(crate) fn ports(&self, service: &str) -> BTreeSet<u16> {
        self.rules_for(service)
            .flat_map(|rule| &rule.ports)
            .filter_map(|port| u16::try_from(*port).ok())
            .collect()
    }

    /// UDP ports that are exported with the service.
    pub(crate) fn udp_ports(&self, service: &str) -> BTreeSet<u16> {
        self.rules_for(service)
            .flat_map(|rule| &rule.udp_ports)
            .filter_map(|port| u16::try_from(*port).ok())
            .collect()
    }

    /// Networks in which instances of the service may be, although no agent confirms their address.
    pub(crate) fn networks(&self, service: &str) -> Vec<Network> {
        self.rules_for(service)
            .flat_map(|rule| &rule.networks)
            .filter_map(|text| network::parse(text))
            .collect()
    }

    /// Limits for the service. If several rules apply, the highest values count.
    pub(crate) fn limits(&self, service: &str) -> Limits {
        let highest = |figure: fn(&ExportRule) -> u32, unset: usize| {
            let limit = |rule| {
                Some(figure(rule))
                    .filter(|n| *n > 0)
                    .map_or(unset, |n| usize::try_from(n).unwrap_or(unset))
            };
            self.rules_for(service).map(limit).max().unwrap_or(unset)
        };
        Limits {
            flows: highest(|rule| rule.flows, DEFAULT_MAX_FLOWS),
            flows_per_client: highest(|rule| rule.flows_per_client, usize::MAX),
            rate: highest(|rule| rule.rate, usize::MAX),
        }
    }

    /// Whether the service expects the caller's address in a PROXY protocol header.
    pub(crate) fn proxy_protocol(&self, service: &str) -> bool {
        self.rules_for(service).any(|rule| rule.proxy_protocol)
    }

    /// Whether the service may be offered to whole networks.
    pub(crate) fn allow_listeners(&self, service: &str) -> bool {
        self.rules_for(service).any(|rule| rule.listeners)
    }

    /// Whether two of the services have this virtual address and the same port.
    pub(crate) fn is_contested(&self, address: std::net::Ipv4Addr) -> bool {
        self.contested.contains(&address.into())
    }

    /// Whether no service is exported.
    pub(crate) fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(operations: &[&str], services: &[&str]) -> ExportRule {
        ExportRule {
            operations: operations.iter().map(|o| (*o).to_owned()).collect(),
            services: services.iter().map(|s| (*s).to_owned()).collect(),
            ..ExportRule::default()
        }
    }

    #[test]
    fn connections_are_granted_by_name_only() {
        let rules = vec![
            rule(&["read", "write"], &["*"]),
            rule(&["read", "connect"], &["DB", "api-*"]),
        ];
        let exports = Exports::of(&ExportsReply {
            open: true,
            rules,
            ..ExportsReply::default()
        });
        assert!(
            exports.allow("db")
                && exports.allow("api-1")
                && !exports.allow("web")
                && !exports.is_empty()
        );
        let open = ExportsReply {
            open: true,
            ..ExportsReply::default()
        };
        assert!(
            Exports::of(&open).is_empty(),
            "what may be read may not be connected to"
        );
    }

    #[test]
    fn a_rule_for_some_nodes_grants_nothing_to_others() {
        let named = ExportRule {
            from_nodes: vec!["app-*".into()],
            ports: vec![22],
            ..rule(&[CONNECT_FROM_NODES], &["db", "web"])
        };
        let exports = Arc::new(Exports::of(&ExportsReply {
            rules: vec![named, rule(&[CONNECT], &["web"])],
            ..ExportsReply::default()
        }));
        for (node, is_named) in [(Some("APP-1"), true), (Some("ci"), false), (None, false)] {
            let exports = exports.of_node(node);
            assert!(exports.allow("web"));
            assert_eq!(exports.allow("db"), is_named, "{node:?}");
            assert_eq!(exports.ports("web").contains(&22), is_named, "{node:?}");
        }
    }

    #[test]
    fn rules_for_a_service_add_up() {
        let galera = ExportRule {
            ports: vec![4567, 4568],
            flows: 200,
            rate: 7,
            ..rule(&["connect"], &["db"])
        };
        let all = ExportRule {
            ports: vec![4444, 70_000],
            flows: 50,
            flows_per_client: 5,
            ..rule(&["connect"], &["*"])
        };
        let reads = ExportRule {
            ports: vec![22],
            ..rule(&["read"], &["*"])
        };
        let exports = Exports::of(&ExportsReply {
            rules: vec![galera, all, reads],
            ..ExportsReply::default()
        });
        assert_eq!(exports.ports("db"), BTreeSet::from([4444, 4567, 4568]));
        assert_eq!(exports.ports("web"), BTreeSet::from([4444]));
        assert_eq!(
            exports.limits("db"),
            Limits {
                flows: 200,
                flows_per_client: usize::MAX,
                rate: usize::MAX
            }
        );
        assert_eq!(
            exports.limits("web"),
            Limits {
                flows: 50,
                flows_per_client: 5,
                rate: usize::MAX
            }
        );
        let limited = ExportRule {
            rate: 50,
            ..rule(&["connect"], &["db"])
        };
        let exports = Exports::of(&ExportsReply {
            rules: vec![limited],
            ..ExportsReply::default()
        });
        assert_eq!(exports.limits("db").rate, 50);
    }
}
