//! Instances of a service that accept connections, and their addresses.

use std::collections::BTreeSet;

use causeway_proto::catalog::{Service, ServiceHealth};

/// The check that the leader keeps for each member.
const MEMBER_CHECK: &str = "serfHealth";

/// Whether the node of an instance is a member, and not only an entry of the catalog.
pub(crate) fn has_agent(instance: &ServiceHealth) -> bool {
    instance.checks.iter().any(|check| check.id == MEMBER_CHECK)
}

/// The node of an instance, in lower case, and one of its ports.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    pub(crate) node: String,
    pub(crate) port: u16,
}

impl Place {
    pub(crate) fn new(node: &str, port: u16) -> Self {
        Self {
            node: node.to_ascii_lowercase(),
            port,
        }
    }
}

/// Host and port of an instance.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Endpoint {
    /// IP address or host name.
    pub(crate) host: String,
    /// TCP port.
    pub(crate) port: u16,
}

fn port(instance: &ServiceHealth) -> Option<u16> {
    instance
        .service
        .as_ref()
        .and_then(|service| u16::try_from(service.port).ok())
        .filter(|port| *port > 0)
}

/// The service's default port and its named ones.
pub(crate) fn registered_ports(service: &Service) -> impl Iterator<Item = u16> {
    let named = service.ports.iter().map(|port| port.port);
    std::iter::once(service.port)
        .chain(named)
        .filter_map(|port| u16::try_from(port).ok())
        .filter(|port| *port > 0)
}

fn ports_of(instance: &ServiceHealth) -> impl Iterator<Item = u16> {
    instance.service.iter().flat_map(registered_ports)
}

/// The port, if the instance has it.
pub(crate) fn listens_at(instance: &ServiceHealth, port: u32) -> Option<u16> {
    ports_of(instance).find(|own| u32::from(*own) == port)
}

/// The ports of those instances that have a default port.
pub(crate) fn ports<'a>(instances: impl IntoIterator<Item = &'a ServiceHealth>) -> BTreeSet<u16> {
    let listening = instances
        .into_iter()
        .filter(|instance| port(instance).is_some());
    listening.flat_map(ports_of).collect()
}

/// Where the instance listens; `None`: it has no address or port.
pub(crate) fn endpoint(instance: &ServiceHealth) -> Option<Endpoint> {
    let service = instance.service.as_ref()?;
    let on = instance.node.as_ref()?;
    let host = if service.address.is_empty() {
        &on.address
    } else {
        &service.address
    };
    Some(Endpoint {
        host: host.clone(),
        port: port(instance)?,
    })
    .filter(|endpoint| !endpoint.host.is_empty())
}

#[cfg(test)]
mod tests {
    use causeway_agent::views::fake::instance;
    use causeway_proto::catalog::ServicePort;

    use super::*;

    #[test]
    fn an_instance_without_a_port_takes_no_connections() {
        let with = |port| instance("n", "10.0.0.1", "db", "db", port);
        assert_eq!(ports(&[with(1), with(2), with(0)]), BTreeSet::from([1, 2]));
    }

    #[test]
    fn instances_listen_at_ports_with_names_too() {
        let mut one = instance("n", "10.0.0.1", "db", "db", 80);
        let grpc = ServicePort {
            name: "grpc".into(),
            port: 81,
            default: false,
        };
        one.service.as_mut().unwrap().ports.push(grpc);
        assert_eq!(
            [80, 81, 82].map(|port| listens_at(&one, port)),
            [Some(80), Some(81), None]
        );
        assert_eq!(ports([&one]), BTreeSet::from([80, 81]));
    }

    #[test]
    fn a_service_without_an_address_has_that_of_its_node() {
        let mut one = instance("db-1", "10.0.0.1", "db", "db", 5432);
        assert_eq!(
            endpoint(&one),
            Some(Endpoint {
                host: "10.0.0.1".into(),
                port: 5432
            })
        );
        one.service.as_mut().unwrap().address = "db.internal".into();
        assert_eq!(
            endpoint(&one),
            Some(Endpoint {
                host: "db.internal".into(),
                port: 5432
            })
        );
    }
}
