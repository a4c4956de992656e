//! Reconciles the catalog with gossip: compares members with registered nodes. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;

use causeway_proto::catalog::{Check, DeregisterRequest, Node, RegisterRequest, Service, Weights};
use causeway_proto::command::{Command, command};
use causeway_proto::member::{Member, MemberStatus, tag};

/// Health check that shows a node's gossip status. The ID is Consul's, on which clients rely.
pub const SERF_HEALTH: &str = "serfHealth";
const SERF_NAME: &str = "Serf Health Status";
const ALIVE: &str = "Agent alive and reachable";
const FAILED: &str = "Agent not live or unreachable";
/// The service under which servers are registered.
const CONSUL: &str = "consul";

/// A node's entry in the catalog, as far as it matters here.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct CatalogNode {
    /// The node.
    pub node: Node,
    /// Status of its [`SERF_HEALTH`] check, if it has one.
    pub serf: Option<String>,
    /// Its `consul` service.
    pub server: Option<Service>,
}

/// Commands, in order, after which the catalog agrees with gossip about this member.
///
/// `own`: name of this node, which never leaves the catalog.
pub fn member(
    member: &Member,
    members: &[Member],
    known: Option<&CatalogNode>,
    own: &str,
) -> Vec<Command> {
    match known {
        // Another machine has taken over the name. The old machine's services are gone, and its
        // entry would keep the name reserved. That may be this server, if it lost its data and
        // restored a snapshot.
        Some(last) if member.is_alive() && replaced(member, members, last) => {
            let new = follow_status(member, None, own);
            std::iter::once(deregister(&last.node.name))
                .chain(new)
                .collect()
        }
        // If one name exists in two spellings, the live member counts.
        _ if !member.is_alive()
            && members
                .iter()
                .any(|m| m.is_alive() && m.name.eq_ignore_ascii_case(&member.name)) =>
        {
            Vec::new()
        }
        _ => follow_status(member, known, own).into_iter().collect(),
    }
}

/// Whether the catalog's node is a different machine than the member with its name, and no longer a
/// live member.
fn replaced(member: &Member, members: &[Member], last: &CatalogNode) -> bool {
    let id = last.node.id.as_str();
    let is_another =
        !id.is_empty() && !member.id().is_empty() && id != member.id() && last.serf.is_some();
    is_another && !members.iter().any(|m| m.is_alive() && m.id() == id)
}

fn follow_status(member: &Member, known: Option<&CatalogNode>, own: &str) -> Option<Command> {
    match member.status {
        // Its services would return with the results from before its failure.
        MemberStatus::Alive
            if member.tags.contains_key(tag::UNCHECKED)
                && known.is_some_and(|it| it.serf.as_deref() == Some("critical")) =>
        {
            None
        }
        MemberStatus::Alive => alive(member, known),
        MemberStatus::Failed => failed(&member.name, known?),
        MemberStatus::Left if member.name != own => known.map(|known| deregister(&known.node.name)),
        MemberStatus::Left | MemberStatus::Leaving => None,
    }
}

/// Deregisters nodes that were members and are unknown to gossip now. Nodes that were only
/// registered through the catalog API have no [`SERF_HEALTH`] check and stay.
pub fn vanished<'a>(
    members: &[Member],
    known: impl IntoIterator<Item = &'a CatalogNode>,
    own: &str,
) -> Vec<Command> {
    known
        .into_iter()
        .filter(|k| k.serf.is_some() && k.node.name != own)
        .filter(|k| {
            !members
                .iter()
                .any(|m| m.name.eq_ignore_ascii_case(&k.node.name))
        })
        .map(|k| deregister(&k.node.name))
        .collect()
}

/// Marks a node as failed where a command would deregister it, if `with_sessions` returns its
/// entry. Its sessions then last until their TTL ends, and another machine can take over its name.
pub fn spare_sessions(
    commands: &mut Vec<Command>,
    with_sessions: impl Fn(&str) -> Option<CatalogNode>,
) {
    let spare = |command: Command| match &command.command {
        Some(command::Command::Deregister(request)) => match with_sessions(&request.node) {
            Some(known) => failed(&known.node.name, &known),
            None => Some(command),
        },
        _ => Some(command),
    };
    *commands = std::mem::take(commands)
        .into_iter()
        .filter_map(spare)
        .collect();
}

fn alive(member: &Member, known: Option<&CatalogNode>) -> Option<Command> {
    let address = member.ip().to_string();
    let server = server(member);
    if let Some(known) = known
        && known.node.address == address
        && known.node.id == member.id()
        && known.serf.as_deref() == Some("passing")
        && same_server(known.server.as_ref(), server.as_ref())
    {
        return None;
    }

    // Keep what the node's own agent registered; only a new node gets values from gossip.
    let (tagged_addresses, meta) = match known {
        Some(known) if known.node.address == address => {
            (known.node.tagged_addresses.clone(), known.node.meta.clone())
        }
        Some(known) => (tagged_addresses(member.ip()), known.node.meta.clone()),
        None => (
            tagged_addresses(member.ip()),
            BTreeMap::from([("consul-network-segment".to_owned(), String::new())])
                .into_iter()
                .collect(),
        ),
    };

    let node = Node {
        id: member.id().to_owned(),
        name: member.name.clone(),
        address,
        tagged_addresses,
        meta,
        locality: known.and_then(|known| known.node.locality.clone()),
        ..Node::default()
    };

    // The agent may register itself before this write is applied. Overwrite its data only if gossip
    // has a newer address or ID; otherwise the agent would not notice until its next sync, a minute
    // later.
    let moved = known.is_some_and(|k| k.node.address != node.address || k.node.id != node.id);
    Some(register(
        node,
        server,
        serf_check(&member.name, "passing", ALIVE),
        !moved,
    ))
}

/// Marks a node as failed, unless it is already.
pub(super) fn failed(name: &str, known: &CatalogNode) -> Option<Command> {
    if known.serf.as_deref() == Some("critical") {
        return None;
    }
    Some(register(
        known.node.clone(),
        None,
        serf_check(name, "critical", FAILED),
        true,
    ))
}

fn server(member: &Member) -> Option<Service> {
    let port = i32::from(member.rpc_addr()?.port());
    Some(Service {
        id: CONSUL.into(),
        name: CONSUL.into(),
        port,
        meta: [("build".to_owned(), member.tag(tag::BUILD).to_owned())]
            .into_iter()
            .filter(|(_, v)| !v.is_empty())
            .collect(),
        weights: Some(Weights {
            passing: 1,
            warning: 1,
        }),
        ..Service::default()
    })
}

fn same_server(known: Option<&Service>, desired: Option<&Service>) -> bool {
    match (known, desired) {
        (_, None) => true,
        (Some(known), Some(desired)) => known.port == desired.port && known.meta == desired.meta,
        (None, Some(_)) => false,
    }
}

fn tagged_addresses<M: FromIterator<(String, String)>>(ip: IpAddr) -> M {
    let family = if ip.is_ipv4() { "ipv4" } else { "ipv6" };
    [
        "lan".to_owned(),
        format!("lan_{family}"),
        "wan".to_owned(),
        format!("wan_{family}"),
    ]
    .into_iter()
    .map(|name| (name, ip.to_string()))
    .collect()
}

fn serf_check(node: &str, status: &str, output: &str) -> Check {
    Check {
        node: node.to_owned(),
        id: SERF_HEALTH.into(),
        name: SERF_NAME.into(),
        status: status.into(),
        output: output.into(),
        ..Check::default()
    }
}

fn register(node: Node, service: Option<Service>, check: Check, skip_node_update: bool) -> Command {
    let request = RegisterRequest {
        node: Some(node),
        service,
        checks: vec![check],
        skip_node_update,
    };
    Command {
        call: None,
        command: Some(command::Command::Register(request)),
    }
}

fn deregister(node: &str) -> Command {
    let request = DeregisterRequest {
        node: node.to_owned(),
        ..DeregisterRequest::default()
    };
    Command {
        call: None,
        command: Some(command::Command::Deregister(request)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, status: MemberStatus, server: bool) -> Member {
        let mut tags = BTreeMap::from([(tag::ID.to_owned(), format!("id-{name}"))]);
        if server {
            tags.extend([
                (tag::ROLE.to_owned(), "consul".to_owned()),
                (tag::PORT.to_owned(), "8300".to_owned()),
            ]);
        }
        Member {
            name: name.into(),
            addr: "10.0.0.1:8301".parse().unwrap(),
            tags,
            status,
        }
    }

    /// The catalog's entry after a command.
    fn after(command: Command, known: Option<CatalogNode>) -> Option<CatalogNode> {
        match command.command.unwrap() {
            command::Command::Register(r) => {
                let mut known = known.unwrap_or_default();
                if !r.skip_node_update || known.node.name.is_empty() {
                    known.node = r.node.unwrap();
                }
                known.serf = Some(r.checks[0].status.clone());
                known.server = r.service.or(known.server);
                Some(known)
            }
            command::Command::Deregister(_) => None,
            _ => panic!("unexpected"),
        }
    }

    fn member(m: &Member, known: Option<&CatalogNode>, own: &str) -> Option<Command> {
        let mut commands = super::member(m, std::slice::from_ref(m), known, own);
        assert!(commands.len() < 2, "{commands:?}");
        commands.pop()
    }

    /// A machine that died and was rebuilt under the same name before its failure was noticed.
    #[test]
    fn another_machine_takes_the_name_of_one_that_is_gone() {
        let last = node("a", MemberStatus::Alive, false);
        let known = after(member(&last, None, "own").unwrap(), None).unwrap();
        let mut new = node("a", MemberStatus::Alive, false);
        new.tags.insert(tag::ID.to_owned(), "id-new".to_owned());
        new.addr = "10.0.0.2:8301".parse().unwrap();
        let commands = super::member(&new, std::slice::from_ref(&new), Some(&known), "own");
        assert_eq!(commands[0], deregister("a"));
        let now = after(commands[1].clone(), None).unwrap();
        assert_eq!(
            (now.node.id.as_str(), now.node.address.as_str()),
            ("id-new", "10.0.0.2")
        );
        assert_eq!(member(&new, Some(&now), "own"), None);
        assert_eq!(
            super::member(&new, std::slice::from_ref(&new), Some(&known), "a"),
            commands,
            "the leader itself"
        );

        // The same name in capitals, while the first machine is still alive: that one keeps its
        // entry.
        new.name = "A".to_owned();
        let both = [new.clone(), last.clone()];
        assert!(!super::member(&new, &both, Some(&known), "own").contains(&deregister("a")));
        // Once that fails, the new machine gets the name, and the old one's failure does not affect
        // it.
        let both = [
            new.clone(),
            Member {
                status: MemberStatus::Failed,
                ..last.clone()
            },
        ];
        assert_eq!(
            super::member(&new, &both, Some(&known), "own")[0],
            deregister("a")
        );
        assert_eq!(super::member(&both[1], &both, Some(&now), "own"), []);
    }

    #[test]
    fn every_status_settles_after_one_write() {
        use MemberStatus::{Alive, Failed, Leaving, Left};
        for server in [false, true] {
            for first in [Alive, Failed, Left, Leaving] {
                for second in [Alive, Failed, Left, Leaving] {
                    let mut known = None;
                    for status in [first, second] {
                        let m = node("a", status, server);
                        if let Some(command) = member(&m, known.as_ref(), "own") {
                            known = after(command, known);
                            assert_eq!(
                                member(&m, known.as_ref(), "own"),
                                None,
                                "{first:?} {second:?} at {status:?}"
                            );
                        }
                    }
                    match second {
                        Alive => assert_eq!(known.unwrap().serf.as_deref(), Some("passing")),
                        Left => assert!(known.is_none()),
                        Failed => {
                            assert!(known.is_none_or(|k| k.serf.as_deref() == Some("critical")))
                        }
                        Leaving => {}
                    }
                }
            }
        }
    }

    #[test]
    fn a_server_is_a_service_and_a_new_port_is_written() {
        let m = node("a", MemberStatus::Alive, true);
        let known = after(member(&m, None, "own").unwrap(), None);
        assert_eq!(known.as_ref().unwrap().server.as_ref().unwrap().port, 8300);
        let mut moved = m;
        moved.tags.insert(tag::PORT.into(), "8400".into());
        assert!(member(&moved, known.as_ref(), "own").is_some());
        moved.addr = "10.0.0.2:8301".parse().unwrap();
        let known = after(member(&moved, known.as_ref(), "own").unwrap(), known).unwrap();
        assert_eq!(known.node.address, "10.0.0.2");
        assert_eq!(known.node.tagged_addresses["lan"], "10.0.0.2");
    }

    #[test]
    fn what_the_agent_registers_meanwhile_stays() {
        let a = node("a", MemberStatus::Alive, false);
        let meant = member(&a, None, "own").unwrap();
        // The node was new when the leader looked; its own registration was applied before the
        // leader's write.
        let mut own = after(member(&a, None, "own").unwrap(), None).unwrap();
        own.node.meta.insert("env".into(), "prod".into());
        own.serf = None;
        let known = after(meant, Some(own)).unwrap();
        assert_eq!(
            (known.node.meta["env"].as_str(), known.serf.as_deref()),
            ("prod", Some("passing"))
        );
        // Gossip has another address than the catalog: it is newer, and the agent's other data
        // stays.
        let mut moved = a;
        moved.addr = "10.0.0.2:8301".parse().unwrap();
        let known = after(member(&moved, Some(&known), "own").unwrap(), Some(known)).unwrap();
        assert_eq!(
            (known.node.address.as_str(), known.node.meta["env"].as_str()),
            ("10.0.0.2", "prod")
        );
    }

    #[test]
    fn what_the_agent_registered_stays() {
        let m = node("a", MemberStatus::Alive, false);
        let mut known = after(member(&m, None, "own").unwrap(), None).unwrap();
        known.node.meta.insert("rack".into(), "7".into());
        known.serf = Some("critical".into());
        let known = after(member(&m, Some(&known), "own").unwrap(), Some(known)).unwrap();
        assert_eq!(known.node.meta["rack"], "7");
    }

    #[test]
    fn own_node_and_nodes_of_the_catalog_api_are_left_alone() {
        let own = CatalogNode {
            node: Node {
                name: "own".into(),
                ..Node::default()
            },
            serf: Some("passing".into()),
            server: None,
        };
        let external = CatalogNode {
            node: Node {
                name: "ext".into(),
                ..Node::default()
            },
            serf: None,
            server: None,
        };
        let gone = CatalogNode {
            node: Node {
                name: "gone".into(),
                ..Node::default()
            },
            serf: Some("critical".into()),
            server: None,
        };
        let commands = vanished(
            &[node("a", MemberStatus::Alive, false)],
            [&own, &external, &gone],
            "own",
        );
        assert_eq!(commands, [deregister("gone")]);
        assert_eq!(
            member(&node("own", MemberStatus::Left, true), Some(&own), "own"),
            None
        );
    }
}
