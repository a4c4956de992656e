//! Checks that are skipped for a datacenter to which links are opened on demand.

use causeway_proto::federation::v1::{GatewayState, GatewayStatus, LinkStatus};
use causeway_proto::findings::Kind;
use causeway_proto::verdict::{Finding, Severity};

use super::has_link;
use crate::link::{FederationSize, State};
use crate::transport::TransportKind;

/// Whether a datacenter is reached through a relay in a federation that opens direct links on
/// demand. Its gateway may then be one that dials out, without dialling us at present.
pub(super) fn is_on_demand(status: &GatewayStatus, all: &[GatewayStatus]) -> bool {
    let members = all.iter().filter(|s| s.state() != GatewayState::Left);
    let is_direct = |link: &LinkStatus| {
        link.state == State::Up.as_str() && link.transport != TransportKind::Relay.as_str()
    };
    !FederationSize(members.count()).is_full_mesh()
        && status.state() == GatewayState::Linked
        && !status.links.iter().any(is_direct)
}

/// Says that the gateways of a datacenter were not compared, if it has several and no link.
pub(super) fn not_compared(status: &GatewayStatus) -> Option<Finding> {
    let record = status.record.as_ref()?;
    let is_skipped =
        status.state() == GatewayState::Linked && !has_link(status) && record.gateways.len() > 1;
    let found = "no link is open: not checked whether two clusters use its name, or whether one \
                 of its gateways was retired";
    is_skipped.then(|| {
        Finding::new(
            Kind::Name,
            Severity::Unknown,
            &record.datacenter,
            found.to_owned(),
        )
    })
}

#[cfg(test)]
mod tests {
    use causeway_proto::federation::v1::{Gateway, GatewayRecord};

    use super::super::{Address, tcp, udp};
    use super::*;
    use crate::transport::fault::{DialError, Fault};

    #[test]
    fn checks_that_need_a_link_are_skipped_for_an_idle_datacenter() {
        let idle = GatewayStatus {
            record: Some(GatewayRecord {
                gateways: vec![Gateway::default(); 2],
                ..GatewayRecord::default()
            }),
            state: GatewayState::Linked.into(),
            ..GatewayStatus::default()
        };
        assert_eq!(not_compared(&idle).unwrap().severity(), Severity::Unknown);
        for (size, expected) in [(20, Severity::Failure), (21, Severity::Unknown)] {
            let address = Address {
                is_on_demand: is_on_demand(&idle, &vec![idle.clone(); size]),
                ..Address::default()
            };
            let silent = Err(DialError::new(Fault::Silent, "why"));
            assert_eq!(udp(&address, &silent).severity(), expected);
            assert_eq!(tcp(&address, &silent, false).severity(), expected);
        }
    }
}
