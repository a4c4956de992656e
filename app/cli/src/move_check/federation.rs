//! Checks the order in which the datacenters of a WAN federation move.
//!
//! All start their moves, the primary first, and none finishes while another has a Consul agent. In
//! between, each product has the catalog of every datacenter.

use std::collections::BTreeSet;

use causeway_proto::consul::MIRROR_META;

use super::findings::{Findings, Topic};
use crate::client::{Api, ApiError, escape, text};
use crate::import::end::End;
use crate::import::error::ImportError;
use crate::import::replicas::has_servers;

/// The other datacenters of Consul's federation.
pub(super) fn others(consul: &End<'_>) -> Result<Vec<String>, ApiError> {
    let mut names: Vec<String> = consul.api.read("/v1/catalog/datacenters")?;
    names.retain(|name| !name.eq_ignore_ascii_case(&consul.datacenter));
    Ok(names)
}

pub(super) fn inspect_start(
    consul: &End<'_>,
    own: &Api,
    findings: &mut Findings,
) -> Result<(), ImportError> {
    let members = own.datacenters()?;
    let missing = others(consul)?
        .into_iter()
        .filter(|name| !members.contains(name));
    findings.extend(Topic::MissingDatacenters, missing);

    if let Some(primary) = consul.primary()? {
        let mirrored = consul.list(&format!(
            "/v1/catalog/nodes?dc={}&node-meta={MIRROR_META}:causeway",
            escape(&primary, false)
        ));
        // Consul's servers there are stopped after their move. Nothing of theirs is copied from here
        // in that case, so it does no harm if they are only cut off.
        if !has_servers(own, &primary)? || mirrored.is_ok_and(|nodes| nodes.is_empty()) {
            findings.add(Topic::PrimaryFirst, primary);
        }
    }
    Ok(())
}

pub(super) fn inspect_finish(consul: &End<'_>, findings: &mut Findings) -> Result<(), ApiError> {
    for name in others(consul)? {
        let found = match agents(consul, &name) {
            Ok(agents) => agents
                .first()
                .map(|first| format!("{name}: {}, such as {first}", agents.len())),
            Err(error) => Some(format!("{name}: its agents are unknown: {error}")),
        };
        findings.extend(Topic::AgentsElsewhere, found);
    }
    Ok(())
}

/// The client agents of Consul in another datacenter.
fn agents(consul: &End<'_>, datacenter: &str) -> Result<BTreeSet<String>, ImportError> {
    let list = |path: &str| consul.list(&format!("{path}?dc={}", escape(datacenter, false)));
    let checks = list("/v1/health/state/any")?;
    let of_agents = checks
        .iter()
        .filter(|check| check["CheckID"] == "serfHealth");
    let mut agents: BTreeSet<String> = of_agents.map(|check| text(check, "Node")).collect();
    // The servers always have this check.
    if agents.is_empty() {
        return Err(consul.hidden("its catalog"));
    }
    for server in list("/v1/catalog/service/consul")? {
        agents.remove(&text(&server, "Node"));
    }
    Ok(agents)
}
