//! Finds the path that last worked to an unreachable datacenter, and the time at which it failed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use causeway_proto::federation::v1::{GatewayState, PathChange};
use causeway_proto::verdict::Finding;
use causeway_util::time;

use crate::transport::happy_eyeballs::is_private;
use crate::transport::path::first_relay;

/// After a cut, the gateway briefly switches to standby links that are just as dead. The last
/// working path is therefore the one that was in use for most of this time before the outage.
const LOOKBACK_MS: u64 = 60_000;

/// The current outage of the link to a datacenter.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Outage {
    /// The last working path, such as `quic` or `relay via dc1`.
    path: String,
    /// The start of the outage, in Unix milliseconds.
    since_ms: u64,
}

impl Outage {
    /// Searches the history, which has the oldest change first. Returns `None` if the datacenter is
    /// linked, or if the history has no link to it.
    pub(super) fn find(history: &[PathChange], datacenter: &str) -> Option<Self> {
        let mut changes = history
            .iter()
            .rev()
            .filter(|change| change.datacenter == datacenter);
        let loss = changes
            .by_ref()
            .take_while(|change| change.state() != GatewayState::Linked)
            .find(|change| change.was() == GatewayState::Linked)?;

        let start = loss.time_ms.saturating_sub(LOOKBACK_MS);
        let mut used_ms: BTreeMap<&str, u64> = BTreeMap::new();
        let mut end = loss;
        for change in changes.take_while(|change| change.time_ms > start) {
            *used_ms.entry(&end.was_path).or_default() +=
                end.time_ms.saturating_sub(change.time_ms);
            end = change;
        }
        *used_ms.entry(&end.was_path).or_default() += end.time_ms.saturating_sub(start);
        used_ms.remove("");
        let (path, _) = used_ms.into_iter().max_by_key(|(_, ms)| *ms)?;
        Some(Self {
            path: path.to_owned(),
            since_ms: loss.time_ms,
        })
    }

    /// The first datacenter that relayed the link, unless the link was direct.
    pub(super) fn relay(&self) -> Option<&str> {
        first_relay(&self.path)
    }

    /// Adds the outage to a failed `link` check. `addresses` are those of earlier direct links, and
    /// `linked` are the datacenters that are linked now.
    pub(super) fn explain(
        &self,
        finding: &mut Finding,
        addresses: Option<&BTreeSet<IpAddr>>,
        linked: &BTreeSet<String>,
    ) {
        let mut path = self.path.clone();
        if let Some(addresses) = addresses.filter(|_| matches!(self.path.as_str(), "quic" | "tcp"))
        {
            // Beside a public address, a private one is usually a local gateway that forwarded a link.
            let has_public = addresses.iter().any(|ip| !is_private(*ip));
            let remote = addresses
                .iter()
                .filter(|ip| !has_public || !is_private(**ip));
            let addresses: Vec<String> = remote.map(IpAddr::to_string).collect();
            path = format!("{path} with {}", addresses.join(" or "));
        }
        let since = time::format((self.since_ms / 1000).saturating_mul(1_000_000_000));
        finding.summary += &format!("; the last working path was {path}, down since {since}");
        if let Some(relay) = self.relay().filter(|relay| !linked.contains(*relay)) {
            finding.advice =
                format!("restore the link to {relay} first, because {relay} relayed this link");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each step has its second and the new path, which is empty while there is no link.
    fn outage(first: &str, steps: &[(u64, &str)]) -> Option<String> {
        let state = |path: &str| match path {
            "" => GatewayState::Unreachable as i32,
            _ => GatewayState::Linked as i32,
        };
        let mut history = Vec::new();
        let mut before = first;
        for (second, path) in steps {
            history.push(PathChange {
                datacenter: "dc2".to_owned(),
                time_ms: second * 1000,
                was: state(before),
                was_path: before.to_owned(),
                state: state(path),
                path: (*path).to_owned(),
                ..PathChange::default()
            });
            before = path;
        }
        assert_eq!(Outage::find(&history, "dc3"), None);
        Outage::find(&history, "dc2")
            .map(|found| format!("{} until {}", found.path, found.since_ms / 1000))
    }

    #[test]
    fn a_dead_standby_is_not_the_last_working_path() {
        assert_eq!(
            outage("quic", &[(500, "tcp"), (503, "")]).unwrap(),
            "quic until 503"
        );
        assert_eq!(
            outage("quic", &[(400, "tcp"), (503, "")]).unwrap(),
            "tcp until 503"
        );
        assert_eq!(
            outage("", &[(500, "quic"), (503, ""), (900, "")]).unwrap(),
            "quic until 503"
        );
    }

    #[test]
    fn a_link_that_is_back_or_never_worked_has_no_outage() {
        assert_eq!(outage("quic", &[(500, ""), (600, "quic")]), None);
        assert_eq!(outage("", &[(500, "")]), None);
    }
}
