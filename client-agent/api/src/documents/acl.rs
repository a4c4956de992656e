//! Documents of `/v1/acl`: tokens, policies, roles, auth methods and binding rules.

pub use causeway_proto::acl::{Link, NodeIdentity, ServiceIdentity};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::nullable;

/// A token.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Token {
    /// The secret under its name from before Consul 1.4; only in the response to a bootstrap.
    #[serde(rename = "ID", skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The name; usually empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The public ID.
    #[serde(rename = "AccessorID")]
    pub accessor_id: String,
    /// The secret, or a placeholder if the client may not read it.
    #[serde(rename = "SecretID")]
    pub secret_id: String,
    /// A description for people.
    pub description: String,
    /// The policies that it grants.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub policies: Vec<Link>,
    /// The roles that it grants.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub roles: Vec<Link>,
    /// The service identities that it grants.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub service_identities: Vec<ServiceIdentity>,
    /// The node identities that it grants.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub node_identities: Vec<NodeIdentity>,
    /// The templated policies that it grants.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub templated_policies: Vec<TemplatedPolicy>,
    /// Whether it is valid in its own datacenter only.
    pub local: bool,
    /// The auth method whose login created it; empty for other tokens.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub auth_method: String,
    /// The time at which it expires, in RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiration_time: Option<String>,
    /// The time at which it was created, in RFC 3339.
    pub create_time: String,
    /// A digest of the contents, by which clients notice changes.
    #[serde(deserialize_with = "nullable")]
    pub hash: String,
    /// The Raft index at which it was created.
    pub create_index: u64,
    /// The Raft index of its last change.
    pub modify_index: u64,
}

/// A token with the policies and roles that it refers to, and the defaults of the agent.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExpandedToken {
    /// The token itself.
    #[serde(flatten)]
    pub token: Token,
    /// Its policies, and those of its roles.
    #[serde(deserialize_with = "nullable")]
    pub expanded_policies: Vec<Policy>,
    /// Its roles.
    #[serde(deserialize_with = "nullable")]
    pub expanded_roles: Vec<Role>,
    /// A field of Consul Enterprise; `null` here.
    #[serde(rename = "NamespaceDefaultPolicyIDs")]
    pub namespace_default_policies: Option<Vec<String>>,
    /// A field of Consul Enterprise; `null` here.
    #[serde(rename = "NamespaceDefaultRoleIDs")]
    pub namespace_default_roles: Option<Vec<String>>,
    /// The agent's `acl.default_policy`.
    #[serde(rename = "AgentACLDefaultPolicy")]
    pub default_policy: String,
    /// The agent's `acl.down_policy`.
    #[serde(rename = "AgentACLDownPolicy")]
    pub down_policy: String,
    /// The node name of the agent.
    pub resolved_by_agent: String,
}

/// A policy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Policy {
    /// The ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name.
    pub name: String,
    /// A description for people.
    pub description: String,
    /// The rules; absent in a list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rules: Option<String>,
    /// See [`Self::datacenters()`]. As in Consul, an empty list is written as `null` in a list of
    /// policies, and is absent in a single one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub datacenters: Option<Option<Vec<String>>>,
    /// A digest of the contents, by which clients notice changes.
    #[serde(deserialize_with = "nullable")]
    pub hash: String,
    /// The Raft index at which it was created.
    pub create_index: u64,
    /// The Raft index of its last change.
    pub modify_index: u64,
}

impl Policy {
    /// The datacenters in which it is valid; empty means all.
    pub fn datacenters(&self) -> &[String] {
        self.datacenters
            .as_ref()
            .and_then(Option::as_deref)
            .unwrap_or_default()
    }
}

/// A role.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Role {
    /// The ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name.
    pub name: String,
    /// A description for people.
    pub description: String,
    /// The policies that it grants.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub policies: Vec<Link>,
    /// The service identities that it grants.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub service_identities: Vec<ServiceIdentity>,
    /// The node identities that it grants.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub node_identities: Vec<NodeIdentity>,
    /// The templated policies that it grants.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub templated_policies: Vec<TemplatedPolicy>,
    /// A digest of the contents, by which clients notice changes.
    #[serde(deserialize_with = "nullable")]
    pub hash: String,
    /// The Raft index at which it was created.
    pub create_index: u64,
    /// The Raft index of its last change.
    pub modify_index: u64,
}

/// A policy that is generated from a [`Template`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TemplatedPolicy {
    /// The name of the template.
    pub template_name: String,
    /// The values of its variables, if it has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub template_variables: Option<TemplateVariables>,
    /// The datacenters in which it is valid; empty means all.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub datacenters: Vec<String>,
}

/// The variables of a templated policy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TemplateVariables {
    /// The value of the only variable, `name`.
    pub name: String,
}

/// An auth method.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AuthMethod {
    /// The time to live of its tokens as a duration; absent if it is unlimited.
    #[serde(rename = "MaxTokenTTL", skip_serializing_if = "Option::is_none")]
    pub max_token_ttl: Option<String>,
    /// The name.
    pub name: String,
    /// `jwt` or `kubernetes`.
    pub r#type: String,
    /// The name for user interfaces.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub display_name: String,
    /// A description for people.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// `local` or `global`; empty means `local`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub token_locality: String,
    /// The template for the names of its tokens.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub token_name_format: String,
    /// The configuration, whose fields depend on the type; absent in a list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config: Option<Value>,
    /// The Raft index at which it was created.
    pub create_index: u64,
    /// The Raft index of its last change.
    pub modify_index: u64,
}

/// A binding rule, which says what a login grants.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BindingRule {
    /// The ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// A description for people.
    pub description: String,
    /// The name of its auth method.
    pub auth_method: String,
    /// A filter over the claims of a login; empty matches all.
    pub selector: String,
    /// The kind of grant, such as `service` or `role`.
    pub bind_type: String,
    /// The template for the name to grant.
    pub bind_name: String,
    /// The variables, if it grants a templated policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bind_vars: Option<TemplateVariables>,
    /// The Raft index at which it was created.
    pub create_index: u64,
    /// The Raft index of its last change.
    pub modify_index: u64,
}

/// A template of policies.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Template {
    /// The name, such as `builtin/service`.
    pub template_name: String,
    /// The JSON schema of its variables; empty if it has none.
    pub schema: String,
    /// The rules, with placeholders for the variables.
    pub template: String,
    /// A description for people.
    pub description: String,
}

/// The response of `/v1/acl/primary`, which Consul does not have.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PrimaryMove {
    /// The current or future primary.
    pub datacenter: String,
    /// Number of moves.
    pub term: u64,
    /// Whether the move is complete.
    pub done: bool,
    /// The writes that a promotion by force undoes. With the status 409 nothing was changed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub losses: Vec<LostWrite>,
    /// The datacenters whose copies could not be compared before a promotion by force.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub not_compared: Vec<PrimaryView>,
}

/// A write that a datacenter has and the new primary lacks.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LostWrite {
    /// The datacenter that has it.
    pub datacenter: String,
    /// `added`, `changed` or `deleted`.
    pub change: String,
    /// `token`, `policy`, `role`, `config entry` or `prepared query`.
    pub kind: String,
    /// The item.
    pub name: String,
}

/// The primary as one datacenter knows it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PrimaryView {
    /// The datacenter that was asked.
    pub datacenter: String,
    /// Its primary; empty: unknown.
    pub primary: String,
    /// Number of moves that it knows of.
    pub term: u64,
    /// Why it could not be asked, or does not follow.
    pub error: String,
    /// A fault that needs an operator, with its repair: replicas hold, or there are two primaries.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub problem: String,
    /// Whether its exports refuse the question, and it is not known to follow. The error says what
    /// to do.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub refuses: bool,
}

/// The response of `GET /v1/federation/primary`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PrimaryStatus {
    /// All datacenters, this one first.
    pub datacenters: Vec<PrimaryView>,
    /// The writes that only this datacenter had when it last yielded to a new primary.
    pub dropped: Vec<LostWrite>,
}
