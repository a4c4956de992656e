//! Decides on which ports to listen for a remote service.

use std::collections::BTreeSet;

/// Change of a service's listeners.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) open: Vec<u16>,
    /// Ports to close, so that connections are refused at once.
    pub(super) close: Vec<u16>,
}

/// Maximum number of TCP ports and of UDP ports for one service or node, since the other datacenter
/// determines their number.
pub(super) const MAX_PORTS: usize = 1024;

/// Whether a name has too many ports to listen on. It then gets no address.
pub(super) fn are_too_many(tcp: usize, udp: usize) -> bool {
    tcp.max(udp) > MAX_PORTS
}

/// Compares the open listeners with the wanted ones. `healthy`: ports of healthy instances; `None`:
/// the datacenter cannot be asked now. Listeners then stay open, since the path may soon be
/// restored.
pub(super) fn change(
    listening: &BTreeSet<u16>,
    exported: bool,
    healthy: Option<&BTreeSet<u16>>,
) -> Change {
    let none = BTreeSet::new();
    let desired = match healthy {
        _ if !exported => &none,
        None => listening,
        Some(healthy) => healthy,
    };
    Change {
        open: desired.difference(listening).copied().collect(),
        close: listening.difference(desired).copied().collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_datacenter_has_an_agent_open_so_many_ports_at_most() {
        assert!(!are_too_many(MAX_PORTS, MAX_PORTS));
        assert!(are_too_many(MAX_PORTS + 1, 0) && are_too_many(0, MAX_PORTS + 1));
    }

    #[test]
    fn listeners_follow_exports_and_health() {
        let now = BTreeSet::from([80, 81]);
        let healthy = BTreeSet::from([80, 443]);
        assert_eq!(
            change(&now, true, Some(&healthy)),
            Change {
                open: vec![443],
                close: vec![81]
            }
        );
        assert_eq!(
            change(&now, false, Some(&healthy)),
            Change {
                open: vec![],
                close: vec![80, 81]
            }
        );
        assert_eq!(
            change(&now, true, Some(&BTreeSet::new())),
            Change {
                open: vec![],
                close: vec![80, 81]
            }
        );
        assert_eq!(
            change(&now, true, None),
            Change::default(),
            "the way to the datacenter may be back in a moment"
        );
        assert_eq!(
            change(&now, false, None),
            Change {
                open: vec![],
                close: vec![80, 81]
            }
        );
    }
}
