//! The forecast of `/v1/internal/what-if/`, and the plan of `/v1/internal/rehearsal/`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::verdict::Finding;

/// The consequences of the loss or the drain of one datacenter. Each text is one line.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Forecast {
    /// The datacenters whose services are not known in full, each with the reason.
    pub unknown: BTreeMap<String, String>,
    /// The datacenters whose failovers were not checked, each with the reason.
    pub unchecked: BTreeMap<String, String>,
    /// The services whose lookups would go elsewhere, each with its targets.
    pub moved: BTreeMap<String, String>,
    /// The services whose lookups in that datacenter go elsewhere even without a drain, each with its targets.
    pub away: BTreeMap<String, String>,
    /// The services that would stay for lack of a rule or a target, each with the reason.
    pub unmoved: BTreeMap<String, String>,
    /// The services that would stay although they have a healthy target, each with the reason.
    pub held: BTreeMap<String, String>,
    /// Those of the moved services that a clean stop would remove from the list of services.
    pub unlisted: Vec<String>,
    /// The names that have an answer now, and would have none.
    pub unanswered: Vec<String>,
    /// The services that no other datacenter has.
    pub only_there: Vec<String>,
    /// The groups of datacenters that would lose their path to each other.
    pub separated: Vec<String>,
    /// The clusters across datacenters that would have no majority.
    pub quorums: Vec<String>,
    /// The faults that would keep lookups from going elsewhere.
    pub broken: Vec<Finding>,
    /// The faults that would keep the standby from replacing this datacenter as the primary.
    pub promotions: Vec<Finding>,
    /// The obstacles that may be intended, and may have no instance behind them.
    pub doubts: Vec<String>,
    /// What the author of a drain should know, in the words of `federation drain`.
    pub warnings: Vec<String>,
    /// The same for what needs no action.
    pub notes: Vec<String>,
    /// Whether it is certain that a drain would move no service.
    pub moves_nothing: bool,
}

/// The connections that a rehearsal should try, and what stands in the way of the agent's datacenter.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Trials {
    /// The datacenter of the agent.
    pub datacenter: String,
    pub targets: Vec<TrialTarget>,
    /// The services that no other target would take over, although their rule counts on one.
    pub without_standby: BTreeSet<String>,
    /// See [`Forecast::broken`].
    pub broken: Vec<Finding>,
    /// See [`Forecast::doubts`].
    pub doubts: Vec<String>,
    /// The datacenters that these failovers need and that are not known in full, each with the reason.
    pub unknown: BTreeMap<String, String>,
    /// The same for the other datacenters, whose outage changes nothing.
    pub unneeded: BTreeMap<String, String>,
    /// The names that have a rule of their own, but no instance anywhere.
    pub unused_rules: Vec<String>,
    /// The moves that only other datacenters can try.
    pub untried: Vec<String>,
}

/// The instances to one of which a rehearsal connects.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct TrialTarget {
    /// Its DNS name without the domain.
    pub name: String,
    pub datacenter: String,
    pub service: String,
    /// Empty for all instances.
    pub subset: String,
}
