//! The fields of Services and EndpointSlices that the sync reads. It keeps these objects for a
//! whole cluster, so it leaves the other fields out.

use std::collections::BTreeMap;

use causeway_api::documents::nullable;
use serde::Deserialize;

/// The namespace and the name of an object.
pub(crate) type Key = (String, String);

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Metadata {
    pub(crate) namespace: String,
    pub(crate) name: String,
    /// In RFC 3339 and UTC, so that earlier times sort first.
    #[serde(deserialize_with = "nullable")]
    pub(crate) creation_timestamp: String,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) annotations: BTreeMap<String, String>,
    #[cfg(feature = "client")]
    pub(crate) resource_version: String,
}

/// An object of the API server.
#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct Object<T> {
    pub(crate) metadata: Metadata,
    #[serde(flatten)]
    pub(crate) body: T,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Service {
    pub(crate) spec: ServiceSpec,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ServiceSpec {
    #[serde(rename = "type")]
    pub(crate) kind: String,
    pub(crate) ports: Vec<Port>,
    pub(crate) ip_families: Vec<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Port {
    #[serde(deserialize_with = "nullable")]
    pub(crate) name: String,
    pub(crate) port: Option<i32>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct EndpointSlice {
    pub(crate) address_type: String,
    #[serde(deserialize_with = "nullable")]
    pub(crate) endpoints: Vec<Endpoint>,
    #[serde(deserialize_with = "nullable")]
    pub(crate) ports: Vec<Port>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Endpoint {
    pub(crate) addresses: Vec<String>,
    pub(crate) conditions: Conditions,
    pub(crate) node_name: Option<String>,
    pub(crate) target_ref: Option<Reference>,
}

/// The conditions of an endpoint. One that is unset does not count against it.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Conditions {
    pub(crate) ready: Option<bool>,
    pub(crate) serving: Option<bool>,
    pub(crate) terminating: Option<bool>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Reference {
    pub(crate) name: String,
}
