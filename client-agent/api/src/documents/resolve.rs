//! The response of `/v1/internal/resolve`, which explains the instances behind a name. Consul has
//! no such document.

use serde::{Deserialize, Serialize};

/// The decision for one lookup.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Resolution {
    /// The rules that apply, in sentences.
    pub rules: Vec<String>,
    /// The targets that were considered, in the order of preference.
    pub targets: Vec<ConsideredTarget>,
    /// The reasons why further targets of the rules cannot be used.
    pub skipped: Vec<String>,
    /// The addresses and ports that a program on the agent's machine gets.
    pub addresses: Vec<String>,
    /// Whether those are virtual, so that connections pass through the gateways.
    pub is_virtual: bool,
    /// The reason why a program gets no address, or empty.
    pub error: String,
}

/// A service, or a subset of it, in one datacenter.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ConsideredTarget {
    pub datacenter: String,
    pub service: String,
    /// The subset, or empty.
    pub subset: String,
    /// Whether it answers the lookup.
    pub chosen: bool,
    /// The reason why it answers, or why it does not.
    pub reason: String,
    /// The time since its datacenter confirmed the instances. It is 0 while they are current, and
    /// absent if they are not known.
    pub age_ms: Option<u64>,
    pub instances: Vec<ConsideredInstance>,
    /// The number of further instances, which the token may not read.
    pub hidden: usize,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ConsideredInstance {
    pub node: String,
    #[serde(rename = "ID")]
    pub id: String,
    /// Its address and port in the catalog.
    pub address: String,
    /// Its weight, or 0 if it is left out.
    pub weight: u16,
    /// The reason why it is left out, or empty.
    pub left_out: String,
}

/// The response of `/v1/internal/connect`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Rehearsal {
    /// The reason why the attempt proves less than it should, or empty.
    pub doubt: String,
    /// The reason why it has failed, or empty.
    pub error: String,
    /// Whether there was nothing to connect to.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub untried: bool,
}
