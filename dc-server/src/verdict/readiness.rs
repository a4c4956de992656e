//! Tells another datacenter which services its lookups and connections would reach here. Pure.
//!
//! The answer follows from the catalog, the exports and the tokens, so no packet goes to a service. It
//! shows nothing that the caller's token and the exports would hide from a lookup.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use causeway_proto::access::{Access, Authorizer, Kind};
use causeway_proto::findings;
use causeway_proto::imports::matches_any;
use causeway_proto::verdict::{
    Finding, Obstacle, ReadinessReply, ReadinessRequest, ServiceReadiness, Severity,
};
use causeway_util::network::Network;

use crate::access::exports::in_force::InForce;
use crate::access::exports::{Connect, Family, Op, Rights};
use crate::store::{Instance, SERF_CHECK, State};

/// The servers' own service, which never fails over.
const SERVERS_SERVICE: &str = "consul";
/// The number of a service's addresses that another datacenter gets, to find out whether the networks overlap.
const SAMPLED_ADDRESSES: usize = 3;

/// The facts that decide what one caller reaches.
pub(super) struct Question<'a> {
    pub(super) request: &'a ReadinessRequest,
    pub(super) state: &'a State,
    pub(super) exports: &'a InForce,
    /// The calling datacenter; `None`: it is this one.
    pub(super) from: Option<&'a str>,
    /// The permissions of its token; `None`: access control is off.
    pub(super) token: Option<&'a Authorizer>,
    /// The same for this datacenter's DNS token, with which its nodes find the instances.
    pub(super) own_token: Option<&'a Authorizer>,
}

fn reads_service(token: Option<&Authorizer>, name: &str) -> bool {
    token.is_none_or(|token| token.service(name, Access::Read))
}

fn reads_node(token: Option<&Authorizer>, instance: &Instance) -> bool {
    token.is_none_or(|token| token.node(&instance.node.name, Access::Read))
}

fn address(instance: &Instance) -> &str {
    match instance.service.address.as_str() {
        "" => &instance.node.address,
        own => own,
    }
}

fn has_wan_address(instance: &Instance) -> bool {
    let Instance { node, service, .. } = instance;
    let wan = |tag: &str| match service.tagged_addresses.get(tag) {
        Some(tagged) => Some(&tagged.address),
        None if service.address.is_empty() => node.tagged_addresses.get(tag),
        None => None,
    };
    let mut all = ["wan", "wan_ipv4"].into_iter().filter_map(wan);
    all.any(|wan| !wan.is_empty() && wan != address(instance))
}

/// Whether connections may lead to an instance, as far as the catalog tells. Only an agent knows the
/// addresses of its machine, and only a connection resolves a host name.
fn may_be_allowed(instance: &Instance, networks: &[Network]) -> bool {
    instance.checks.iter().any(|check| check.id == SERF_CHECK)
        || match address(instance).parse::<std::net::IpAddr>() {
            Ok(ip) => networks
                .iter()
                .any(|network| network.contains(&ip.to_canonical())),
            Err(_) => !networks.is_empty(),
        }
}

impl Question<'_> {
    pub(super) fn answer(&self) -> ReadinessReply {
        let own = self.state.datacenter();
        let rights = self.exports.rights(self.from.unwrap_or(own), own);
        let mut connect: Vec<&Connect> = Vec::new();
        if let Some(from) = self.from
            && !self.request.has_route
        {
            connect.extend(
                self.exports
                    .connect
                    .iter()
                    .filter(|export| export.is_for(from)),
            );
        }

        let mut services = Vec::new();
        for (key, name) in self.state.service_names().0 {
            if &**key != SERVERS_SERVICE && self.hiding(&rights, name).is_none() {
                services.extend(self.of_service(name, &connect));
            }
        }
        let hides = !rights.services(Family::View, Op::Read)
            || self
                .token
                .is_some_and(|token| !token.can_read_all(Kind::Service));

        // The permissions count too, since they decide which of the unlisted names are hidden.
        let mut hasher = DefaultHasher::new();
        (&services, self.token, format!("{rights:?}")).hash(&mut hasher);
        let version = hasher.finish();
        if version == self.request.known {
            let hidden = |name: &String| Some(readiness(name, self.hiding(&rights, name)?));
            services = self.request.unlisted.iter().filter_map(hidden).collect();
        }
        ReadinessReply {
            version,
            services,
            hides,
        }
    }

    /// The reason why a lookup finds nothing under this name, whether or not it exists.
    fn hiding(&self, rights: &Rights, name: &str) -> Option<Obstacle> {
        if !rights.service(Family::View, Op::Read, name) {
            return Some(Obstacle::ReadExport);
        }
        if !reads_service(self.token, name) {
            return Some(Obstacle::ServiceRead);
        }
        None
    }

    fn gives_wan_address(&self, instances: &[&Instance]) -> bool {
        self.request.uses_wan_addresses
            && instances.iter().any(|instance| has_wan_address(instance))
    }

    /// The addresses from which a caller without exports learns whether the networks overlap.
    fn addresses(&self, instances: &[&Instance]) -> Vec<String> {
        if self.from.is_none() {
            let of_nodes =
                BTreeSet::from_iter(instances.iter().map(|instance| &instance.node.address));
            return of_nodes.into_iter().cloned().collect();
        }
        if self.request.has_route || self.gives_wan_address(instances) {
            return Vec::new();
        }
        let all =
            BTreeSet::from_iter(instances.iter().map(|instance| address(instance))).into_iter();
        all.take(SAMPLED_ADDRESSES).map(str::to_owned).collect()
    }

    /// `connect`: the exports through which the caller connects. Without any, it needs a route.
    fn of_service(&self, name: &str, connect: &[&Connect]) -> Option<ServiceReadiness> {
        let mut visible: Vec<&Instance> = Vec::new();
        for instance in self.state.service(name)?.instances().values() {
            if reads_node(self.token, instance) {
                visible.push(instance);
            }
        }
        if visible.is_empty() {
            return Some(readiness(name, Obstacle::NodeRead));
        }
        if connect.is_empty() {
            return Some(ServiceReadiness {
                addresses: self.addresses(&visible),
                ..readiness(name, Obstacle::None)
            });
        }

        let mut exports = connect.to_vec();
        exports.retain(|export| matches_any(&export.services, name));
        if exports.is_empty() {
            let obstacle = if self.gives_wan_address(&visible) {
                Obstacle::None
            } else {
                Obstacle::ConnectExport
            };
            return Some(readiness(name, obstacle));
        }

        let is_found_here = reads_service(self.own_token, name)
            && visible
                .iter()
                .any(|instance| reads_node(self.own_token, instance));
        if !is_found_here {
            return Some(readiness(name, Obstacle::OwnToken));
        }

        let networks = Vec::from_iter(exports.iter().flat_map(|export| &export.networks).copied());
        let Some(refused) = visible
            .iter()
            .find(|instance| !may_be_allowed(instance, &networks))
        else {
            return Some(readiness(name, Obstacle::None));
        };
        Some(ServiceReadiness {
            address: address(refused).to_owned(),
            is_partial: visible
                .iter()
                .any(|instance| may_be_allowed(instance, &networks)),
            ..readiness(name, Obstacle::Networks)
        })
    }
}

/// Names the datacenters of `connect` exports that are not among the `others`. The datacenter that
/// was meant cannot notice such a typo, because it takes the lack of any export for a route. It is
/// only a note, since a datacenter may join later.
pub(super) fn unknown_importers(
    exports: &InForce,
    own: &str,
    others: &[String],
) -> Option<Finding> {
    let mut names = BTreeSet::new();
    for export in &exports.connect {
        if !export.is_for(own) && !others.iter().any(|name| export.is_for(name)) {
            names.insert(export.datacenter.as_str());
        }
    }
    // Without a gateway that answers, no other datacenter is known.
    if names.is_empty() || others.is_empty() {
        return None;
    }
    let summary = format!("{own} exports services to a datacenter that is not in the federation");
    let finding = Finding::new(findings::Kind::Failover, Severity::Note, own, summary);
    Some(finding.because(Vec::from_iter(names).join(", ")).costs(
        "If the name is misspelt, the intended datacenter gets addresses that it may not reach",
        "Correct \"to\" in the block of \"exports\" on every server, and run `causeway reload`",
    ))
}

fn readiness(name: &str, obstacle: Obstacle) -> ServiceReadiness {
    ServiceReadiness {
        name: name.to_lowercase(),
        obstacle: obstacle.into(),
        ..ServiceReadiness::default()
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::access::{DefaultPolicy, Ruleset};
    use causeway_proto::catalog::{Check, Node, RegisterRequest, Service};
    use causeway_proto::command::{Command, command};
    use causeway_util::network;

    use super::*;
    use crate::access::exports::{Policy, Rule};
    use crate::store::Store;

    /// `web` runs beside an agent, `db` and `rds` without one, and `mixed` in both ways.
    fn catalog() -> Store {
        let store = Store::of("dc2");
        for (index, (node, address, service)) in (1..).zip([
            ("member", "10.2.0.1", "web"),
            ("member", "10.2.0.1", "mixed"),
            ("external", "10.2.0.7", "mixed"),
            ("external", "10.2.0.7", "DB"),
            ("cloud", "db.example.com", "rds"),
        ]) {
            let agent = (node == "member").then(|| Check {
                node: node.into(),
                id: SERF_CHECK.into(),
                ..Check::default()
            });
            let request = RegisterRequest {
                node: Some(Node {
                    name: node.into(),
                    address: address.into(),
                    tagged_addresses: [("wan".into(), "10.2.0.1".into())].into(),
                    ..Node::default()
                }),
                service: Some(Service {
                    id: service.into(),
                    name: service.into(),
                    ..Service::default()
                }),
                checks: agent.into_iter().collect(),
                ..RegisterRequest::default()
            };
            let command = Some(command::Command::Register(request));
            let call = None;
            store.apply(index, &Command { call, command });
        }
        store
    }

    fn connect(services: &[&str], networks: &[&str]) -> Policy {
        let connect = vec![Connect {
            datacenter: "dc1".into(),
            services: services.iter().map(|it| (*it).to_owned()).collect(),
            networks: networks
                .iter()
                .filter_map(|it| network::parse(it))
                .collect(),
            ..Connect::default()
        }];
        let rules = None;
        Policy { rules, connect }
    }

    /// A token that reads the services and the nodes with these prefixes.
    fn reader(services: &str, nodes: &str) -> Authorizer {
        let mut rules = Ruleset::default();
        rules.add_rule(Kind::Service, true, services, Access::Read);
        rules.add_rule(Kind::Node, true, nodes, Access::Read);
        Authorizer::new(&rules, DefaultPolicy::Deny)
    }

    fn ask(
        exports: &Policy,
        [token, own_token]: [Option<&Authorizer>; 2],
        request: &ReadinessRequest,
    ) -> ReadinessReply {
        let (state, from) = (&catalog().state(), Some("dc1"));
        let question = Question {
            request,
            state,
            exports: &exports.clone().into(),
            from,
            token,
            own_token,
        };
        question.answer()
    }

    fn obstacles(reply: &ReadinessReply) -> String {
        let blocked = reply.services.iter().filter(|it| it.obstacle > 0);
        let text = |it: &ServiceReadiness| {
            let some = if it.is_partial { " for some" } else { "" };
            format!("{} {:?}{some}", it.name, it.obstacle())
        };
        Vec::from_iter(blocked.map(text)).join(", ")
    }

    #[test]
    fn each_missing_setting_is_an_obstacle_unless_a_route_makes_it_needless() {
        let usual = ReadinessRequest::default();
        let of = |exports, tokens, request| obstacles(&ask(&exports, tokens, request));
        let all = || connect(&["*"], &["10.2.0.0/24"]);
        assert_eq!(of(all(), [None; 2], &usual), "");
        assert_eq!(of(Policy::default(), [None; 2], &usual), "");
        assert_eq!(
            of(connect(&["*"], &[]), [None; 2], &usual),
            "db Networks, mixed Networks for some, rds Networks"
        );
        assert_eq!(
            of(
                connect(&["w*", "rds", "mixed"], &["10.9.0.0/16"]),
                [None; 2],
                &usual
            ),
            "db ConnectExport, mixed Networks for some"
        );
        let members = reader("", "member");
        assert_eq!(
            of(all(), [Some(&members), None], &usual),
            "db NodeRead, rds NodeRead"
        );
        assert_eq!(
            of(all(), [None, Some(&members)], &usual),
            "db OwnToken, rds OwnToken"
        );

        let [mut routed, mut translating] = [usual.clone(), usual.clone()];
        (routed.has_route, translating.uses_wan_addresses) = (true, true);
        assert_eq!(of(connect(&["other"], &[]), [None; 2], &routed), "");
        assert_eq!(
            of(connect(&["other"], &[]), [None; 2], &translating),
            "web ConnectExport"
        );
    }

    #[test]
    fn an_export_to_an_unknown_datacenter_is_named() {
        let named = |others: &[&str]| {
            let others = Vec::from_iter(others.iter().map(|it| (*it).to_owned()));
            unknown_importers(&connect(&["web"], &[]).into(), "dc2", &others).map(|it| it.detail)
        };
        assert_eq!(named(&["dc11"]).as_deref(), Some("dc1"));
        assert_eq!([named(&["dc1", "dc3"]), named(&[])], [None, None]);
    }

    #[test]
    fn a_hidden_service_looks_like_one_that_does_not_exist() {
        let exports = Policy {
            rules: Some(vec![Rule::default()]),
            ..connect(&["w*", "mixed"], &[])
        };
        let token = reader("w", "");
        let mut request = ReadinessRequest::default();
        let listed = ask(&exports, [Some(&token), None], &request);
        assert!(listed.hides);
        assert_eq!(listed.services, [readiness("web", Obstacle::None)]);

        request.known = listed.version;
        request.unlisted = ["db", "none", "mixed", "www"].map(str::to_owned).into();
        assert_eq!(
            obstacles(&ask(&exports, [Some(&token), None], &request)),
            "db ReadExport, none ReadExport, mixed ServiceRead"
        );
        let stricter = reader("we", "");
        let other = ask(&exports, [Some(&stricter), None], &request);
        assert_eq!(other.services, listed.services);
        assert_ne!(other.version, listed.version);
    }
}
