//! JSON of tokens, policies and roles.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use causeway_api::decode::{DecodeError, Fields};
use causeway_api::documents::acl as documents;
use causeway_proto::access::HIDDEN;
use causeway_proto::acl::{
    Link, NodeIdentity, Policy, Role, ServiceIdentity, TemplatedPolicy, Token,
};
use causeway_util::time;
use prost::Message;
use ring::digest::{SHA256, digest};
use serde_json::Value;

/// Digest of an item, by which clients notice changes. It differs from Consul's, which clients
/// cannot recompute either.
fn hash(contents: &impl Message) -> String {
    STANDARD.encode(digest(&SHA256, &contents.encode_to_vec()))
}

/// The variables of a templated policy; `None` if the template has no variable.
pub(super) fn variables_document(name: &str) -> Option<documents::TemplateVariables> {
    if name.is_empty() {
        return None;
    }
    Some(documents::TemplateVariables {
        name: name.to_owned(),
    })
}

fn templated(all: &[TemplatedPolicy]) -> Vec<documents::TemplatedPolicy> {
    let shown = all.iter().map(|policy| documents::TemplatedPolicy {
        template_name: policy.template.clone(),
        template_variables: variables_document(&policy.name),
        datacenters: policy.datacenters.clone(),
    });
    shown.collect()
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

pub(super) fn token_document(token: &Token, shown: TokenDetail) -> documents::Token {
    let contents = Token {
        create_index: 0,
        modify_index: 0,
        secret_id: String::new(),
        ..token.clone()
    };
    documents::Token {
        id: (shown == TokenDetail::First).then(|| token.secret_id.clone()),
        name: token.name.clone(),
        accessor_id: token.accessor_id.clone(),
        secret_id: match token.secret_id.as_str() {
            "" if shown == TokenDetail::Listed => HIDDEN.to_owned(),
            secret => secret.to_owned(),
        },
        description: token.description.clone(),
        policies: token.policies.clone(),
        roles: token.roles.clone(),
        service_identities: token.service_identities.clone(),
        node_identities: token.node_identities.clone(),
        templated_policies: templated(&token.templated_policies),
        local: token.local,
        auth_method: token.auth_method.clone(),
        expiration_time: (token.expiration_time_ms > 0)
            .then(|| time::format(token.expiration_time_ms.saturating_mul(1_000_000))),
        create_time: time::format(token.create_time_ns),
        hash: hash(&contents),
        create_index: token.create_index,
        modify_index: token.modify_index,
    }
}

/// `listed`: in a list, without the rules.
pub(super) fn policy_document(policy: &Policy, listed: bool) -> documents::Policy {
    let contents = Policy {
        create_index: 0,
        modify_index: 0,
        ..policy.clone()
    };
    let datacenters = Some(policy.datacenters.clone()).filter(|list| !list.is_empty());
    documents::Policy {
        id: policy.id.clone(),
        name: policy.name.clone(),
        description: policy.description.clone(),
        rules: (!listed).then(|| policy.rules.clone()),
        // As in Consul: `null` in a list, absent in a single policy.
        datacenters: if listed {
            Some(datacenters)
        } else {
            datacenters.map(Some)
        },
        hash: hash(&contents),
        create_index: policy.create_index,
        modify_index: policy.modify_index,
    }
}

pub(super) fn role_document(role: &Role) -> documents::Role {
    let contents = Role {
        create_index: 0,
        modify_index: 0,
        ..role.clone()
    };
    documents::Role {
        id: role.id.clone(),
        name: role.name.clone(),
        description: role.description.clone(),
        policies: role.policies.clone(),
        service_identities: role.service_identities.clone(),
        node_identities: role.node_identities.clone(),
        templated_policies: templated(&role.templated_policies),
        hash: hash(&contents),
        create_index: role.create_index,
        modify_index: role.modify_index,
    }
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
    each(fields, name, &["ID", "Name"], |f| {
        Ok(Link {
            id: f.text("ID")?,
            name: f.text("Name")?,
        })
    })
}

fn read_services(fields: &Fields<'_>) -> Result<Vec<ServiceIdentity>, DecodeError> {
    each(
        fields,
        "ServiceIdentities",
        &["ServiceName", "Datacenters"],
        |f| {
            Ok(ServiceIdentity {
                service_name: f.text("ServiceName")?,
                datacenters: f.texts("Datacenters")?,
            })
        },
    )
}

fn read_nodes(fields: &Fields<'_>) -> Result<Vec<NodeIdentity>, DecodeError> {
    each(fields, "NodeIdentities", &["NodeName", "Datacenter"], |f| {
        Ok(NodeIdentity {
            node_name: f.text("NodeName")?,
            datacenter: f.text("Datacenter")?,
        })
    })
}

fn read_templated(fields: &Fields<'_>) -> Result<Vec<TemplatedPolicy>, DecodeError> {
    each(
        fields,
        "TemplatedPolicies",
        &[
            "TemplateName",
            "TemplateID",
            "TemplateVariables",
            "Datacenters",
        ],
        |f| {
            let name = f.text("TemplateName")?;
            let id = f.text("TemplateID")?;
            Ok(TemplatedPolicy {
                template: if name.is_empty() { id } else { name },
                name: read_variable(f, "TemplateVariables")?,
                datacenters: f.texts("Datacenters")?,
            })
        },
    )
}

/// The variable of a templated policy; empty: it has none.
pub(super) fn read_variable(fields: &Fields<'_>, name: &str) -> Result<String, DecodeError> {
    let Some(variables) = fields.object(name)? else {
        return Ok(String::new());
    };
    variables.only(&["Name"])?;
    variables.text("Name")
}

pub(crate) fn token(value: &Value) -> Result<Token, DecodeError> {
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
    let bad = || {
        DecodeError(format!(
            "parsing time {at:?} as \"2006-01-02T15:04:05Z07:00\": cannot parse it"
        ))
    };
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
        expiration_ttl_ns: u64::try_from(fields.duration("ExpirationTTL")?.as_nanos())
            .unwrap_or(u64::MAX),
        ..Token::default()
    })
}

pub(crate) fn policy(value: &Value) -> Result<Policy, DecodeError> {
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

pub(crate) fn role(value: &Value) -> Result<Role, DecodeError> {
    let fields = Fields::of(value, false)?;
    let known = [
        "ID",
        "Name",
        "Description",
        "Policies",
        "ServiceIdentities",
        "NodeIdentities",
        "TemplatedPolicies",
    ];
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
        let shown = serde_json::to_value(token_document(&token, TokenDetail::Whole)).unwrap();
        assert_eq!(
            (&shown["TemplatedPolicies"], &shown["Name"]),
            (&templated, &json!("ci"))
        );
        let role = role(&json!({ "Name": "ci", "TemplatedPolicies": templated })).unwrap();
        assert_eq!(
            serde_json::to_value(role_document(&role)).unwrap()["TemplatedPolicies"],
            templated
        );
        let misspelt =
            json!([{ "TemplateName": "builtin/node", "TemplateVariables": { "Node": "web" } }]);
        assert!(super::token(&json!({ "TemplatedPolicies": misspelt })).is_err());
    }
}
