//! Reads and writes the cluster's node in the catalog, through an agent's HTTP API.

use std::collections::{BTreeMap, BTreeSet};

use causeway_api::documents::catalog::NodeInventory;
use causeway_util::percent;
use serde_json::{Value, json};

use crate::instances::{Instance, SOURCE};

/// The metadata that the node has while its instances may be out of date.
const STALE: (&str, &str) = ("external-k8s-stale", "true");

/// Explains why the catalog was not read or written.
#[derive(Debug, thiserror::Error)]
pub enum CatalogError {
    /// The servers refused the content of a transaction, and applied none of it.
    #[error("the servers refuse it: {0}")]
    Refused(String),
    /// The request failed for another reason. A write may have been applied.
    #[error("{0}")]
    Failed(String),
    /// The node was not created by a sync.
    #[error("the node {0:?} exists and does not belong to a sync; choose another name with -node")]
    ForeignNode(String),
}

/// A change of the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Creates the node, or changes its mark.
    Node {
        /// Whether its instances may be out of date.
        is_stale: bool,
    },
    /// Registers the instance with this ID, and its check.
    Put(String, Instance),
    /// Deregisters the instance with this ID.
    Delete(String),
}

/// The content of the node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Registered {
    /// The node's mark; `None`: the node does not exist.
    pub(crate) is_stale: Option<bool>,
    /// The instances that a sync wrote, by ID.
    pub(crate) own: BTreeMap<String, Instance>,
    /// The IDs of the instances that others wrote.
    pub(crate) foreign: BTreeSet<String>,
}

impl Registered {
    /// Records a change that the catalog has accepted.
    pub(crate) fn record(&mut self, change: &Change) {
        match change {
            Change::Node { is_stale } => self.is_stale = Some(*is_stale),
            Change::Put(id, instance) => drop(self.own.insert(id.clone(), instance.clone())),
            Change::Delete(id) => drop(self.own.remove(id)),
        }
    }

    fn of(inventory: NodeInventory) -> Result<Self, CatalogError> {
        let has = |meta: &BTreeMap<String, String>, (key, value): (&str, &str)| {
            meta.get(key).is_some_and(|found| found == value)
        };
        if !has(&inventory.node.meta, SOURCE) {
            return Err(CatalogError::ForeignNode(inventory.node.node));
        }
        let mut registered = Self {
            is_stale: Some(has(&inventory.node.meta, STALE)),
            ..Self::default()
        };
        let checks = inventory.checks.into_iter();
        let mut checks = BTreeMap::from_iter(checks.map(|check| (check.check_id.clone(), check)));
        for service in inventory.services {
            if !has(&service.meta, SOURCE) {
                registered.foreign.insert(service.id);
                continue;
            }
            let check = checks.remove(&check_id(&service.id)).unwrap_or_default();
            let instance = Instance {
                name: service.service,
                address: service.address,
                port: service.port,
                tags: service.tags,
                meta: service.meta,
                weight: service.weights.map_or(1, |weights| weights.passing),
                status: check.status,
                output: check.output,
            };
            registered.own.insert(service.id, instance);
        }
        Ok(registered)
    }
}

/// The cluster's node in the catalog.
pub trait Catalog {
    /// Reads all of it.
    fn read(&mut self) -> Result<Registered, CatalogError>;

    /// Applies all of these changes or none, up to [`MAX_CHANGES`] of them.
    fn apply(&mut self, changes: &[Change]) -> Result<(), CatalogError>;
}

/// The changes in one transaction. Each takes up to two of its 128 operations.
pub const MAX_CHANGES: usize = 64;

/// The response of an agent.
pub struct Response {
    /// The HTTP status.
    pub code: u16,
    /// Whether the agent left out what the token may not read.
    pub is_filtered: bool,
    /// The body.
    pub body: Vec<u8>,
}

impl Response {
    fn text(&self) -> String {
        let body = String::from_utf8_lossy(&self.body);
        format!("status {}: {}", self.code, body.trim())
    }
}

/// A node behind the HTTP API.
pub struct HttpCatalog<F> {
    /// The name of the node.
    pub node: String,
    /// Sends a request with a method, a path and a body.
    pub request: F,
}

impl<F: FnMut(&str, &str, String) -> Result<Response, String>> Catalog for HttpCatalog<F> {
    fn read(&mut self) -> Result<Registered, CatalogError> {
        // This is the only endpoint that returns services and checks of the same moment.
        let node = percent::encode(&self.node, false);
        let path = format!("/v1/internal/ui/node/{node}?consistent");
        let response = (self.request)("GET", &path, String::new()).map_err(CatalogError::Failed)?;
        if response.is_filtered {
            return Err(CatalogError::Failed(format!(
                "the token may not read all of the node {node}; it needs node:write for it, and \
                 service:write for all services"
            )));
        }
        match response.code {
            404 => Ok(Registered::default()),
            200 => serde_json::from_slice::<Option<NodeInventory>>(&response.body)
                .map_err(|error| CatalogError::Failed(format!("cannot decode the node: {error}")))?
                .map_or_else(|| Ok(Registered::default()), Registered::of),
            _ => Err(CatalogError::Failed(response.text())),
        }
    }

    fn apply(&mut self, changes: &[Change]) -> Result<(), CatalogError> {
        let operations = changes
            .iter()
            .flat_map(|change| operations(&self.node, change));
        let body = Value::from_iter(operations).to_string();
        let response = (self.request)("PUT", "/v1/txn", body).map_err(CatalogError::Failed)?;
        match response.code {
            200 => Ok(()),
            400 | 403 | 409 | 413 => {
                let document: Value = serde_json::from_slice(&response.body).unwrap_or_default();
                let reason = document["Errors"][0]["What"].as_str();
                let reason = reason.map_or_else(|| response.text(), str::to_owned);
                Err(CatalogError::Refused(reason))
            }
            _ => Err(CatalogError::Failed(response.text())),
        }
    }
}

fn check_id(instance: &str) -> String {
    format!("service:{instance}")
}

/// The operations of a transaction that make a change.
fn operations(node: &str, change: &Change) -> Vec<Value> {
    match change {
        Change::Node { is_stale } => {
            let meta = BTreeMap::from_iter([SOURCE].into_iter().chain(is_stale.then_some(STALE)));
            // Each instance has its own address. That of the node is the one of consul-k8s.
            let node = json!({ "Node": node, "Address": "127.0.0.1", "Meta": meta });
            vec![json!({ "Node": { "Verb": "set", "Node": node } })]
        }
        Change::Put(id, instance) => {
            let service = json!({
                "ID": id, "Service": instance.name, "Address": instance.address, "Port": instance.port,
                "Tags": instance.tags, "Meta": instance.meta, "Weights": { "Passing": instance.weight, "Warning": 1 },
            });
            let check = json!({
                "Node": node, "CheckID": check_id(id), "ServiceID": id, "Name": "Kubernetes readiness",
                "Status": instance.status, "Output": instance.output,
            });
            vec![
                json!({ "Service": { "Verb": "set", "Node": node, "Service": service } }),
                json!({ "Check": { "Verb": "set", "Check": check } }),
            ]
        }
        Change::Delete(id) => {
            vec![json!({ "Service": { "Verb": "delete", "Node": node, "Service": { "ID": id } } })]
        }
    }
}
