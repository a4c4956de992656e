//! Documents in which an agent describes itself, its members and its events.

use std::collections::BTreeMap;

use causeway_proto::member::MemberStatus;
use serde::{Deserialize, Serialize};

use super::nullable;

/// The response of `/v1/agent/self`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AgentSelf {
    /// The stable part of the configuration.
    #[serde(deserialize_with = "nullable")]
    pub config: AgentConfig,
    /// The running configuration.
    #[serde(deserialize_with = "nullable")]
    pub debug_config: DebugConfig,
    /// Statistics by section and name.
    #[serde(deserialize_with = "nullable")]
    pub stats: BTreeMap<String, BTreeMap<String, String>>,
}

/// The part of an agent's configuration that clients may rely on.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AgentConfig {
    /// The date of the build.
    pub build_date: String,
    /// The name of the datacenter.
    pub datacenter: String,
    /// The primary datacenter; empty if none is set.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub primary_datacenter: String,
    /// The name of the node.
    pub node_name: String,
    /// The node ID.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The revision of the source. Causeway's begins with `causeway`.
    pub revision: String,
    /// Whether the agent is a server.
    pub server: bool,
    /// The version of Consul whose interfaces the agent offers.
    pub version: String,
}

/// The running configuration of an agent, whose fields differ between releases.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DebugConfig {
    /// Whether the agent offers profiles.
    pub enable_debug: Option<bool>,
}

/// An entry of `/v1/agent/members`. [`crate::render::MemberJson`] writes it.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Member {
    /// The name of the node; `node.datacenter` in the WAN pool.
    pub name: String,
    /// The IP address for gossip.
    pub addr: String,
    /// The port for gossip.
    pub port: u16,
    /// The tags, by the names in [`causeway_proto::member::tag`].
    #[serde(deserialize_with = "nullable")]
    pub tags: BTreeMap<String, String>,
    /// Serf's code for its status.
    pub status: u8,
}

impl Member {
    /// The value of a tag; empty if the member does not have it.
    pub fn tag(&self, name: &str) -> &str {
        self.tags.get(name).map_or("", String::as_str)
    }

    /// The status; `None` for a code without one.
    pub fn status(&self) -> Option<MemberStatus> {
        use MemberStatus::{Alive, Failed, Leaving, Left};
        [Alive, Leaving, Left, Failed]
            .into_iter()
            .find(|status| status.code() == self.status)
    }
}

/// The response of `/v1/event/fire`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FiredEvent {
    /// The ID of the event.
    #[serde(rename = "ID")]
    pub id: String,
}
