//! Findings of `doctor` on connections to services and nodes of other datacenters.

use std::collections::BTreeMap;

use causeway_proto::findings::Kind;
use causeway_proto::verdict::{Finding, Severity};
use causeway_tunnel::NameStatus;

/// One finding for each datacenter that programs of this machine connect to, or only for the one in
/// `selected`.
pub(super) fn findings(own: &str, listed: &[NameStatus], selected: Option<&str>) -> Vec<Finding> {
    let mut datacenters: BTreeMap<&str, Vec<&NameStatus>> = BTreeMap::new();
    for status in listed.iter().filter(|status| {
        selected.is_none_or(|selected| selected.eq_ignore_ascii_case(&status.host.datacenter))
    }) {
        datacenters
            .entry(&status.host.datacenter)
            .or_default()
            .push(status);
    }

    let finding = |severity, subject: &str, found: String, advice: &str| {
        Finding::new(Kind::Connections, severity, subject, found)
            .advises(advice)
            .found_at(own)
    };

    let mut findings = Vec::new();
    for (datacenter, statuses) in datacenters {
        let failed = statuses
            .iter()
            .flat_map(|status| &status.failed)
            .map(|(_, reason)| reason.as_str())
            .collect::<Vec<_>>();
        // Programs look a selection up again, and do not pass its address on.
        for status in statuses
            .iter()
            .filter(|status| status.is_displaced && status.host.scope.is_none())
        {
            let found = format!(
                "{} has the address {} on this machine only, because another name has its usual one",
                status.host, status.address
            );
            let advice = "if programs pass these addresses between machines, give one of the services another name or port";
            findings.push(finding(Severity::Warning, datacenter, found, advice));
        }
        findings.push(if failed.is_empty() {
            let open: u64 = statuses.iter().map(|status| status.counts.open).sum();
            let found = format!(
                "programs of this machine use {} names of it, with {open} connections now",
                statuses.len()
            );
            finding(Severity::Pass, datacenter, found, "")
        } else {
            let has_failed_port = statuses
                .iter()
                .flat_map(|status| &status.failed)
                .any(|(port, _)| *port > 0);
            let advice = match has_failed_port {
                true => {
                    "run `causeway reach enable` as root, which needs no listener for each address"
                }
                false => {
                    "these names get no address; `causeway resolve NAME` shows the \
                     details"
                }
            };
            finding(Severity::Failure, datacenter, failed.join("; "), advice)
        });
    }
    findings
}

/// The finding for a service of this machine whose connections the firewall rule takes.
pub(super) fn captured(own: &str, address: std::net::SocketAddrV4) -> Finding {
    let found = "the firewall rule for virtual addresses takes the connections of the service \
                 that is registered there";
    Finding::new(
        Kind::Connections,
        Severity::Failure,
        &address.to_string(),
        found,
    )
    .advises(format!(
        "run `causeway reach enable -except {}` as root",
        address.ip()
    ))
    .found_at(own)
}

#[cfg(test)]
mod tests {
    use causeway_tunnel::host::{Host, Kind};
    use causeway_tunnel::{Counts, address};

    use super::*;

    #[test]
    fn a_failed_port_and_a_remaining_collision_are_findings() {
        let listed = |datacenter: &str, failed: &[(u16, &str)]| {
            let host = Host::new(datacenter, Kind::Service, "db");
            let failed = failed
                .iter()
                .map(|(port, reason)| (*port, (*reason).to_owned()))
                .collect();
            let counts = Counts {
                open: 2,
                ..Counts::default()
            };
            NameStatus {
                address: address::of(&host),
                is_displaced: false,
                host,
                ports: vec![5432],
                udp_ports: vec![],
                failed,
                counts,
            }
        };
        let all = [
            listed("dc2", &[]),
            listed(
                "dc3",
                &[(80, "cannot listen on 127.1.2.3:80: Permission denied")],
            ),
        ];
        let found = findings("dc1", &all, None);
        let verdicts: Vec<_> = found
            .iter()
            .map(|f| (f.subject.as_str(), f.severity()))
            .collect();
        assert_eq!(
            verdicts,
            [("dc2", Severity::Pass), ("dc3", Severity::Failure)]
        );
        assert!(
            found[1].summary.contains("Permission denied")
                && found[1].advice.contains("reach enable")
        );
        assert_eq!(findings("dc1", &all, Some("DC2")).len(), 1);

        let displaced = NameStatus {
            is_displaced: true,
            ..listed("dc2", &[])
        };
        let found = findings("dc1", &[displaced], None);
        assert_eq!(found[0].severity(), Severity::Warning);
        assert!(found[0].summary.contains("another name has its usual one"));
        assert_eq!(findings("dc1", &[], None), []);
    }
}
