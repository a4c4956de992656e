//! Services with several named ports (Consul 1.22). `port` of such a service is the default one.

use std::collections::BTreeSet;

use causeway_proto::catalog::ServicePort;

/// Why the named ports of a service are refused, in Consul's words.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PortsError {
    /// A port has no name.
    #[error("Ports.Name cannot be empty")]
    EmptyName,
    /// A port is not between 1 and 65535.
    #[error("Ports.Port must be non-zero")]
    OutOfRange,
    /// Two ports have this name.
    #[error("Ports.Name {0:?} has to be unique")]
    DuplicateName(String),
    /// More than one port is the default.
    #[error("only one port can be marked as default")]
    SeveralDefaults,
    /// No port is the default.
    #[error("one of the Ports must be marked as Default")]
    NoDefault,
    /// The service's own port is not the default one.
    #[error("Port is {port}, and the default of Ports is {default}: leave Port out")]
    Conflict {
        /// The service's own port.
        port: i32,
        /// The default of its named ports.
        default: i32,
    },
}

/// The default port of a service with these ports, and with `port` as its own.
///
/// # Errors
/// The first invalid port and the reason.
pub fn default_port(port: i32, ports: &[ServicePort]) -> Result<i32, PortsError> {
    let mut default = None;
    let mut names = BTreeSet::new();

    for one in ports {
        if one.name.trim().is_empty() {
            return Err(PortsError::EmptyName);
        }
        if !(1..=65535).contains(&one.port) {
            return Err(PortsError::OutOfRange);
        }
        if !names.insert(one.name.as_str()) {
            return Err(PortsError::DuplicateName(one.name.clone()));
        }
        if one.default && default.replace(one.port).is_some() {
            return Err(PortsError::SeveralDefaults);
        }
    }

    match default {
        _ if ports.is_empty() => Ok(port),
        None => Err(PortsError::NoDefault),
        Some(default) if port != 0 && port != default => {
            Err(PortsError::Conflict { port, default })
        }
        Some(default) => Ok(default),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(name: &str, port: i32, default: bool) -> ServicePort {
        ServicePort {
            name: name.into(),
            port,
            default,
        }
    }

    /// Comparing each name with all before it would take many minutes.
    #[test]
    fn many_ports_are_checked_in_one_pass() {
        let mut ports: Vec<_> = (0..300_000)
            .map(|n| port(&n.to_string(), 80, n == 0))
            .collect();
        ports.push(port("7", 81, false));
        assert_eq!(
            default_port(0, &ports),
            Err(PortsError::DuplicateName("7".to_owned()))
        );
    }

    #[test]
    fn one_port_is_the_default() {
        let http = port("http", 80, true);
        let grpc = port("grpc", 81, false);
        for (own, ports, expected) in [
            (7, vec![], Ok(7)),
            (0, vec![http.clone(), grpc.clone()], Ok(80)),
            (80, vec![grpc.clone(), http.clone()], Ok(80)),
            (
                81,
                vec![http.clone(), grpc.clone()],
                Err("Port is 81, and the default of Ports is 80: leave Port out"),
            ),
            (
                0,
                vec![grpc.clone()],
                Err("one of the Ports must be marked as Default"),
            ),
            (
                0,
                vec![http.clone(), port("x", 1, true)],
                Err("only one port can be marked as default"),
            ),
            (
                0,
                vec![http.clone(), port("http", 1, false)],
                Err("Ports.Name \"http\" has to be unique"),
            ),
            (
                0,
                vec![port(" ", 1, true)],
                Err("Ports.Name cannot be empty"),
            ),
            (
                0,
                vec![port("a", 0, true)],
                Err("Ports.Port must be non-zero"),
            ),
        ] {
            assert_eq!(
                default_port(own, &ports).map_err(|error| error.to_string()),
                expected.map_err(str::to_owned),
                "{own} {ports:?}"
            );
        }
    }
}
