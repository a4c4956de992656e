//! JSON of tokens, policies and roles.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use causeway_api::decode::{DecodeError, Fields};
use causeway_proto::access::HIDDEN;
use causeway_proto::acl::{Link, NodeIdentity, Policy, Role, ServiceIdentity, TemplatedPolicy, Token};
use causeway_util::time;
use prost::Message;
use ring::digest::{SHA256, digest};
use serde::Serialize;
use serde_json::Value;

/// Digest of an item, by which clients notice changes. It differs from Consul's, which clients cannot recompute either.
fn hash(said: &impl Message) -> String {
    STANDARD.encode(digest(&SHA256, &said.encode_to_vec()))
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct LinkJson<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    name: &'a str,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceIdentityJson<'a> {
    service_name: &'a str,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    datacenters: &'a [String],
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeIdentityJson<'a> {
    node_name: &'a str,
    datacenter: &'a str,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct TemplatedPolicyJson<'a> {
    template_name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    template_variables: Option<VariablesJson<'a>>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    datacenters: &'a [String],
}

/// Variables of a templated policy.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct VariablesJson<'a> {
    name: &'a str,
}

impl<'a> VariablesJson<'a> {
    /// `None`: the template has no variable.
    pub(super) fn new(name: &'a str) -> Option<Self> {
        (!name.is_empty()).then_some(Self { name })
    }
}

fn templated(all: &[TemplatedPolicy]) -> Vec<TemplatedPolicyJson<'_>> {
    let shown = all.iter().map(|of| TemplatedPolicyJson {
        template_name: &of.template,
        template_variables: VariablesJson::new(&of.name),
        datacenters: &of.datacenters,
    });
    shown.collect()
}

fn links(links: &[Link]) -> Vec<LinkJson<'_>> {
    links.iter().map(|link| LinkJson { id: &link.id, name: &link.name }).collect()
}

fn services(all: &[ServiceIdentity]) -> Vec<ServiceIdentityJson<'_>> {
    all.iter().map(|i| ServiceIdentityJson { service_name: &i.service_name, datacenters: &i.datacenters }).collect()
}

fn nodes(all: &[NodeIdentity]) -> Vec<NodeIdentityJson<'_>> {
    all.iter().map(|i| NodeIdentityJson { node_name: &i.node_name, datacenter: &i.datacenter }).collect()
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct TokenJson<'a> {
    #[serde(rename = "ID", skip_serializing_if = "Option::is_none")]
    id: Option<&'a str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(rename = "AccessorID")]
    accessor_id: &'a str,
    #[serde(rename = "SecretID")]
    secret_id: &'a str,
    description: &'a str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    policies: Vec<LinkJson<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    roles: Vec<LinkJson<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    service_identities: Vec<ServiceIdentityJson<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    node_identities: Vec<NodeIdentityJson<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    templated_policies: Vec<TemplatedPolicyJson<'a>>,
    local: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    auth_method: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    expiration_time: Option<String>,
    create_time: String,
    hash: String,
    create_index: u64,
    modify_index: u64,
}

/// Which fields a token's JSON has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TokenDetail {
    /// In a list: a secret that the client may not read, or that is not stored here, is hidden.
    Listed,
    /// A single token.
    Whole,
    /// The response to a bootstrap, with the secret also under its name from before Consul 1.4.
    First,
}

impl<'a> TokenJson<'a> {
    pub(super) fn new(token: &'a Token, shown: TokenDetail) -> Self {
        let said = Token { create_index: 0, modify_index: 0, secret_id: String::new(), ..token.clone() };
        Self {
            id: (shown == TokenDetail::First).then_some(token.secret_id.as_str()),
            name: &token.name,
            accessor_id: &token.accessor_id,
            secret_id: match token.secret_id.as_str() {
                "" if shown == TokenDetail::Listed => HIDDEN,
                secret => secret,
            },
            description: &token.description,
            policies: links(&token.policies),
            roles: links(&token.roles),
            service_identities: services(&token.service_identities),
            node_identities: nodes(&token.node_identities),
            templated_policies: templated(&token.templated_policies),
            local: token.local,
            auth_method: &token.auth_method,
            expiration_time: (token.expiration_time_ms > 0)
                .then(|| time::format(token.expiration_time_ms.saturating_mul(1_000_000))),
            create_time: time::format(token.create_time_ns),
            hash: hash(&said),
            create_index: token.create_index,
            modify_index: token.modify_index,
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct PolicyJson<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    name: &'a str,
    description: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    rules: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    datacenters: Option<Option<&'a [String]>>,
    hash: String,
    create_index: u64,
    modify_index: u64,
}

impl<'a> PolicyJson<'a> {
    /// `listed`: in a list, without the rules.
    pub(super) fn new(policy: &'a Policy, listed: bool) -> Self {
        let said = Policy { create_index: 0, modify_index: 0, ..policy.clone() };
        let datacenters = Some(policy.datacenters.as_slice()).filter(|list| !list.is_empty());
        Self {
            id: &policy.id,
            name: &policy.name,
            description: &policy.description,
            rules: (!listed).then_some(policy.rules.as_str()),
            // As in Consul: `null` in a list, absent in a single policy.
            datacenters: if listed { Some(datacenters) } else { datacenters.map(Some) },
            hash: hash(&said),
            create_index: policy.create_index,
            modify_index: policy.modify_index,
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct RoleJson<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    name: &'a str,
    description: &'a str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    policies: Vec<LinkJson<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    service_identities: Vec<ServiceIdentityJson<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    node_identities: Vec<NodeIdentityJson<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    templated_policies: Vec<TemplatedPolicyJson<'a>>,
    hash: String,
    create_index: u64,
    modify_index: u64,
}

impl<'a> RoleJson<'a> {
    pub(super) fn new(role: &'a Role) -> Self {
        let said = Role { create_index: 0, modify_index: 0, ..role.clone() };
        Self {
            id: &role.id,
            name: &role.name,
            description: &role.description,
            policies: links(&role.policies),
            service_identities: services(&role.service_identities),
            node_identities: nodes(&role.node_identities),
            templated_policies: templated(&role.templated_policies),
            hash: hash(&said),
            create_index: role.create_index,
            modify_index: role.modify_index,
        }
    }
}

/// A token with the policies and roles that it refers to, and this agent's defaults.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ExpandedJson<'a> {
    #[serde(flatten)]
    pub(super) token: TokenJson<'a>,
    pub(super) expanded_policies: Vec<PolicyJson<'a>>,
    pub(super) expanded_roles: Vec<RoleJson<'a>>,
    #[serde(rename = "NamespaceDefaultPolicyIDs")]
    pub(super) namespace_default_policies: Option<&'a [String]>,
    #[serde(rename = "NamespaceDefaultRoleIDs")]
    pub(super) namespace_default_roles: Option<&'a [String]>,
    #[serde(rename = "AgentACLDefaultPolicy")]
    pub(super) default_policy: &'a str,
    #[serde(rename = "AgentACLDownPolicy")]
    pub(super) down_policy: &'a str,
    pub(super) resolved_by_agent: &'a str,
}

fn each<T>(
    fields: &Fields<'_>,
    name: &str,
    known: &[&str],
    read: impl Fn(&Fields<'_>) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    let one = |value| {
        let fields = Fields::of(value, false)?;
        fields.only(known)?;
        read(&fields)
    };
    fields.list(name)?.iter().map(one).collect()
}

fn read_links(fields: &Fields<'_>, name: &str) -> Result<Vec<Link>, DecodeError> {
    each(fields, name, &["ID", "Name"], |f| Ok(Link { id: f.text("ID")?, name: f.text("Name")? }))
}

fn read_services(fields: &Fields<'_>) -> Result<Vec<ServiceIdentity>, DecodeError> {
    each(fields, "ServiceIdentities", &["ServiceName", "Datacenters"], |f| {
        Ok(ServiceIdentity { service_name: f.text("ServiceName")?, datacenters: f.texts("Datacenters")? })
    })
}

fn read_nodes(fields: &Fields<'_>) -> Result<Vec<NodeIdentity>, DecodeError> {
    each(fields, "NodeIdentities", &["NodeName", "Datacenter"], |f| {
        Ok(NodeIdentity { node_name: f.text("NodeName")?, datacenter: f.text("Datacenter")? })
    })
}

fn read_templated(fields: &Fields<'_>) -> Result<Vec<TemplatedPolicy>, DecodeError> {
    each(fields, "TemplatedPolicies", &["TemplateName", "TemplateID", "TemplateVariables", "Datacenters"], |f| {
        let (name, id) = (f.text("TemplateName")?, f.text("TemplateID")?);
        Ok(TemplatedPolicy {
            template: if name.is_empty() { id } else { name },
            name: read_variable(f, "TemplateVariables")?,
            datacenters: f.texts("Datacenters")?,
        })
    })
}

/// The variable of a templated policy; empty: it has none.
pub(super) fn read_variable(fields: &Fields<'_>, name: &str) -> Result<String, DecodeError> {
    let Some(variables) = fields.object(name)? else { return Ok(String::new()) };
    variables.only(&["Name"])?;
    variables.text("Name")
}

pub(super) fn token(value: &Value) -> Result<Token, DecodeError> {
    let fields = Fields::of(value, false)?;
    fields.understood(&[
        // The response to a bootstrap repeats the secret here.
        "ID",
        "Name",
        "AccessorID",
        "SecretID",
        "Description",
        "Policies",
        "Roles",
        "ServiceIdentities",
        "NodeIdentities",
        "TemplatedPolicies",
        "Local",
        "AuthMethod",
        "ExpirationTime",
        "ExpirationTTL",
    ])?;
    let at = fields.text("ExpirationTime")?;
    let bad = || DecodeError(format!("parsing time {at:?} as \"2006-01-02T15:04:05Z07:00\": cannot parse it"));
    let expiration_time_ms = match at.as_str() {
        "" | "0001-01-01T00:00:00Z" => 0,
        at => (time::parse(at).ok_or_else(bad)? / 1_000_000).max(1),
    };
    Ok(Token {
        name: fields.text("Name")?,
        accessor_id: fields.text("AccessorID")?,
        secret_id: fields.text("SecretID")?,
        description: fields.text("Description")?,
        policies: read_links(&fields, "Policies")?,
        roles: read_links(&fields, "Roles")?,
        service_identities: read_services(&fields)?,
        node_identities: read_nodes(&fields)?,
        templated_policies: read_templated(&fields)?,
        local: fields.flag("Local")?,
        auth_method: fields.text("AuthMethod")?,
        expiration_time_ms,
        expiration_ttl_ns: u64::try_from(fields.duration("ExpirationTTL")?.as_nanos()).unwrap_or(u64::MAX),
        ..Token::default()
    })
}

pub(super) fn policy(value: &Value) -> Result<Policy, DecodeError> {
    let fields = Fields::of(value, false)?;
    fields.understood(&["ID", "Name", "Description", "Rules", "Datacenters"])?;
    Ok(Policy {
        id: fields.text("ID")?,
        name: fields.text("Name")?,
        description: fields.text("Description")?,
        rules: fields.text("Rules")?,
        datacenters: fields.texts("Datacenters")?,
        ..Policy::default()
    })
}

pub(super) fn role(value: &Value) -> Result<Role, DecodeError> {
    let fields = Fields::of(value, false)?;
    let known = ["ID", "Name", "Description", "Policies", "ServiceIdentities", "NodeIdentities", "TemplatedPolicies"];
    fields.understood(&known)?;
    Ok(Role {
        id: fields.text("ID")?,
        name: fields.text("Name")?,
        description: fields.text("Description")?,
        policies: read_links(&fields, "Policies")?,
        service_identities: read_services(&fields)?,
        node_identities: read_nodes(&fields)?,
        templated_policies: read_templated(&fields)?,
        ..Role::default()
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn templated_policies_come_back_as_they_were_written() {
        let templated = json!([
            { "TemplateName": "builtin/service", "TemplateVariables": { "Name": "web" }, "Datacenters": ["dc1"] },
            { "TemplateName": "builtin/dns" },
        ]);
        let token = token(&json!({ "Name": "ci", "TemplatedPolicies": templated })).unwrap();
        let shown = serde_json::to_value(TokenJson::new(&token, TokenDetail::Whole)).unwrap();
        assert_eq!((&shown["TemplatedPolicies"], &shown["Name"]), (&templated, &json!("ci")));
        let role = role(&json!({ "Name": "ci", "TemplatedPolicies": templated })).unwrap();
        assert_eq!(serde_json::to_value(RoleJson::new(&role)).unwrap()["TemplatedPolicies"], templated);
        let misspelt = json!([{ "TemplateName": "builtin/node", "TemplateVariables": { "Node": "web" } }]);
        assert!(super::token(&json!({ "TemplatedPolicies": misspelt })).is_err());
    }
}
