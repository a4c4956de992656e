//! Puts the obstacles to failovers into words, each with the line that removes it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use causeway_proto::findings::trouble::{Blocked, taken_port};
use causeway_proto::findings::{Kind, some_of};
use causeway_proto::verdict::{Finding, Obstacle, Severity};
use causeway_util::shell;

use super::AffectedTarget;

/// The number of values that a line of configuration spells out.
const MAX_VALUES: usize = 20;

/// The reason why callers do not reach a target. A catalog supplies the first two as an [`Obstacle`],
/// and the others follow from the rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    /// The obstacle affects all instances of the target.
    Obstacle(Obstacle),
    /// The obstacle affects only some instances.
    SomeInstances(Obstacle),
    /// The route to the target is only assumed, so callers stay with an earlier target to which no route
    /// is known.
    Outranked,
    /// The federation has no datacenter with the target's name.
    Unknown,
    /// This datacenter's `imports` leave the target out.
    Imports,
}

/// A list in the syntax of the configuration.
fn list(values: &[String]) -> String {
    let mut quoted = Vec::from_iter(
        values
            .iter()
            .take(MAX_VALUES)
            .map(|value| format!("{value:?}")),
    );
    if values.len() > MAX_VALUES {
        quoted.push("...".to_owned());
    }
    format!("[{}]", quoted.join(", "))
}

fn network(address: &str) -> String {
    match address.parse() {
        Ok(IpAddr::V4(ip)) => format!("{ip}/32"),
        Ok(IpAddr::V6(ip)) => format!("{ip}/128"),
        Err(_) => format!("<the network of {address}>"),
    }
}

fn sorted(values: impl Iterator<Item = String>) -> Vec<String> {
    BTreeSet::from_iter(values).into_iter().collect()
}

/// The finding on targets with the same cause and datacenter.
pub(super) fn of_cause(own: &str, targets: &[&AffectedTarget<'_>]) -> Option<Finding> {
    let worst = targets.iter().min_by_key(|target| target.severity.rank())?;
    let there = &*worst.datacenter;
    let services = sorted(targets.iter().map(|target| target.service.to_string()));
    let names = list(&services);
    let export = |more: &str| {
        format!(
            "Add `exports {{ to = {own:?} services = {names} operations = [\"connect\"]{more} }}` on \
             every server of {there}, and run `causeway reload` there"
        )
    };
    let or_route = format!(
        ". If {own} has a route to {there}, set `federation {{ routed_datacenters = [{there:?}] }}` \
         on its agents instead, and restart them"
    );
    let grant = |rule: &str, whose: &str| {
        format!(
            "Grant `{rule} {{ policy = \"read\" }} node_prefix \"\" {{ policy = \"read\" }}` to the DNS \
             token of {whose}, in a policy that applies in {there}"
        )
    };
    let global = ". Replace a local token with a global one, because it counts as anonymous there";
    let service_rule = match services.as_slice() {
        [only] => format!("service {only:?}"),
        _ => "service_prefix \"\"".to_owned(),
    };

    let (reason, mut advice) = match worst.cause {
        Cause::Obstacle(Obstacle::None) => return None,
        Cause::Obstacle(Obstacle::ReadExport) => (
            format!("no export of {there} lets {own} read"),
            export("") + ". Where callers have a route, use \"read\" as the operation",
        ),
        Cause::Obstacle(Obstacle::ConnectExport) => (
            format!("no export of {there} lets {own} connect"),
            export("") + &or_route,
        ),
        Cause::Obstacle(Obstacle::Overlap) | Cause::SomeInstances(Obstacle::Overlap) => (
            format!(
                "its address {} belongs to a machine in {own}, so the networks overlap",
                worst.address
            ),
            export("") + &or_route,
        ),
        Cause::Obstacle(Obstacle::Networks) | Cause::SomeInstances(_) => {
            let networks = sorted(targets.iter().map(|target| network(target.address)));
            (
                "an instance without an agent lies outside the export's \"networks\"".to_owned(),
                export(&format!(" networks = {}", list(&networks))) + &or_route,
            )
        }
        Cause::Obstacle(Obstacle::ServiceRead) => (
            format!("the DNS token of {own} lacks service:read there"),
            grant(&service_rule, own) + global,
        ),
        Cause::Obstacle(Obstacle::NodeRead) => (
            format!("the DNS token of {own} lacks node:read there"),
            grant(&service_rule, own) + global,
        ),
        Cause::Obstacle(Obstacle::OwnToken) => (
            format!("the DNS token of {there} lacks service:read or node:read"),
            grant(&service_rule, there),
        ),
        Cause::Outranked => (
            format!("a route to {there} is only assumed, so callers keep to an earlier target"),
            export("") + &or_route,
        ),
        Cause::Unknown => (
            "the federation has no such datacenter".to_owned(),
            "Correct the name in the service-resolver. `causeway federation list` shows the \
             datacenters"
                .to_owned(),
        ),
        Cause::Imports => (
            format!("the imports of {own} do not allow it"),
            format!(
                "Add `imports {{ from = {there:?} services = {names} }}` on every server of {own}, \
                 and run `causeway reload` there"
            ),
        ),
    };
    if services.len() > MAX_VALUES {
        advice += ". `causeway health -format json` lists all names";
    }
    let impact = match worst.severity {
        Severity::Failure => format!("Requests from {own} should go to {there} now, and cannot"),
        _ => format!("In an outage or a drain, their callers in {own} could not use {there}"),
    };
    let is_partial = matches!(worst.cause, Cause::SomeInstances(_));
    let part = if is_partial { "some instances in " } else { "" };
    let summary = format!(
        "{} cannot fail over from {own} to {part}{there}",
        some_of(&services)
    );
    let finding = Finding::new(Kind::Failover, worst.severity, there, summary);
    Some(Finding {
        // Servers of 0.6.0 and earlier check only this one.
        service: worst.service.to_string(),
        served_by: if is_partial { there } else { "" }.to_owned(),
        services,
        ..finding.because(reason).costs(impact, advice)
    })
}

/// The finding on failing connections that no setting explains.
pub(super) fn of_report(blocked: &Blocked, nodes: &[String], severity: Severity) -> Finding {
    let Blocked {
        datacenter,
        service,
        port,
    } = blocked;
    let node = nodes.first().cloned().unwrap_or_default();
    // The names of further nodes could be hidden from the reader.
    let callers = match nodes.len() {
        0 | 1 => node.clone(),
        count => format!("{node} and {} more", count - 1),
    };
    if let Some(port) = port {
        return Finding {
            node,
            ..taken_port(severity, &callers, &port.to_string())
        };
    }
    let summary = format!("connections from {callers} to {service} in {datacenter} fail");
    let impact = match severity {
        Severity::Failure => "Programs there have no other target",
        _ => "Lookups there avoid that datacenter until a connection succeeds",
    };
    let advice = format!(
        "`causeway resolve {}` on {node} shows the error, and the next attempt",
        shell::word(service)
    );
    let finding = Finding::new(Kind::Failover, severity, datacenter, summary);
    Finding {
        service: service.clone(),
        node,
        ..finding.costs(impact, advice).rooted_in(datacenter)
    }
}
