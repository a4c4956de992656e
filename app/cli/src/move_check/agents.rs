//! Inspects Consul's agents: their network segments and their operating systems.
//!
//! Neither gossip nor the catalog has the operating system, so only an agent itself can tell. The
//! token is sent to no agent that the operator has not named.

use std::collections::BTreeMap;

use causeway_api::documents::agent::{AgentSelf, Member};
use causeway_proto::member::MemberStatus;
use serde_json::Value;

use super::findings::{Findings, Topic};
use crate::args::Input;
use crate::client::{Api, document, text};
use crate::import::end::End;
use crate::import::error::ImportError;
use crate::import::item::list;

/// `nodes`: the entries of `/v1/internal/ui/nodes`.
pub(super) fn inspect(
    input: &Input,
    consul: &End<'_>,
    own: &AgentSelf,
    nodes: &[Value],
    findings: &mut Findings,
) -> Result<(), ImportError> {
    let mut systems = BTreeMap::from_iter(system(own));
    for address in input.values("agent") {
        // The token travels in plain text only if the operator asks for that.
        let inherits_tls = consul.api.has_tls() && !address.contains("://");
        let url = format!("{}{address}", if inherits_tls { "https://" } else { "" });
        let api = Api::other(input, &url, consul.api.token().map(str::to_owned))?;
        match api.read::<AgentSelf>("/v1/agent/self") {
            Ok(other)
                if other
                    .config
                    .datacenter
                    .eq_ignore_ascii_case(&consul.datacenter) =>
            {
                systems.extend(system(&other))
            }
            Ok(other) => {
                let datacenter = other.config.datacenter;
                findings.add(
                    Topic::UnknownSystem,
                    format!("-agent {address}: it is in {datacenter}"),
                );
            }
            Err(error) => findings.add(Topic::UnknownSystem, format!("-agent {address}: {error}")),
        }
    }

    // A client agent lists only its own segment. The catalog has the agents of all.
    let mut agents = BTreeMap::new();
    for member in consul.list("/v1/agent/members")? {
        let member: Member = document(&member)?;
        if member.status() != Some(MemberStatus::Left) {
            agents.insert(member.name, &[][..]);
        }
    }
    for node in nodes
        .iter()
        .filter(|node| text(node, "PeerName").is_empty())
    {
        let checks = list(&node["Checks"]);
        if checks.iter().any(|check| check["CheckID"] == "serfHealth") {
            agents.insert(text(node, "Node"), checks);
        }
        let segment = text(&node["Meta"], "consul-network-segment");
        if !segment.is_empty() {
            findings.add(Topic::Tenancy, format!("segment {segment}"));
        }
    }

    for (name, checks) in agents {
        match systems.get(&name).map(String::as_str) {
            Some("windows") => findings.add(Topic::Windows, name),
            Some(_) => {}
            None if checks.iter().any(has_windows_error) => {
                findings.add(
                    Topic::Windows,
                    format!("{name}, judging by the output of a check"),
                );
            }
            None => findings.add(Topic::UnknownSystem, name),
        }
    }
    Ok(())
}

/// The name of an agent and its operating system, if it tells that.
fn system(agent: &AgentSelf) -> Option<(String, String)> {
    let system = agent.stats.get("runtime")?.get("os")?;
    Some((agent.config.node_name.clone(), system.clone()))
}

/// Whether the agent's own attempt to connect failed in a system call that only Windows has. The
/// output of a check that got a response may quote the error of another machine.
fn has_windows_error(check: &Value) -> bool {
    let output = text(check, "Output");
    ["http", "tcp"].contains(&text(check, "Type").as_str())
        && !output.starts_with("HTTP ")
        && output.contains("connectex: ")
}
