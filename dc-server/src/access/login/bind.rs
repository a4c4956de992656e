//! Binding rules: a selector (in the filter language) chooses logins, and a template such as
//! `web-${value.x}` names what they are granted. Pure.

use std::collections::BTreeSet;

use causeway_proto::access::{Template, TemplateError as TemplatedError};
use causeway_proto::acl::{
    AuthMethod, BindingRule, NodeIdentity, ServiceIdentity, TemplatedPolicy,
};
use causeway_util::filter::{Filter, FilterError};
use serde_json::json;

use super::claims::Claims;
use super::config::{Config, Subject};
use crate::access::names::{is_name, is_plain_name};

/// Bind type for templated policies: `bind_name` is the template, `bind_variable` its variable.
const TEMPLATED: &str = "templated-policy";
/// Longest name or selector, bytes.
const MAX_TEXT_BYTES: usize = 8 * 1024;

/// Why a binding rule is invalid or cannot be applied, in Consul's words.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BindError {
    #[error("Invalid Binding Rule: no BindType is set")]
    NoType,
    #[error("Invalid Binding Rule: unknown BindType {0:?}")]
    Type(String),
    #[error("Invalid Binding Rule: no BindName is set")]
    NoName,
    #[error("Invalid Binding Rule: invalid BindName")]
    Name,
    #[error("Invalid Binding Rule: invalid BindName: {0}")]
    Template(TemplateError),
    #[error("invalid Binding Rule: Selector is invalid: {0}")]
    Selector(#[from] FilterError),
    #[error("Invalid Binding Rule: BindVars cannot be set when bind type is not templated-policy")]
    Variable,
    #[error("Invalid Binding Rule: {0}")]
    Templated(#[from] TemplatedError),
    #[error("computed {kind:?} bind name for bind target is invalid: {name:?}")]
    Computed { kind: String, name: String },
}

/// Why a template is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    #[error("parse error: syntax error")]
    Syntax,
    #[error("1:{at}: unknown variable accessed: {name}")]
    Variable { at: usize, name: String },
    #[error("1:{at}: unknown function called: {name}")]
    Function { at: usize, name: String },
}

/// Replaces the variables in a template. `value`: looks up a variable; `None`: unknown.
fn fill(template: &str, value: impl Fn(&str) -> Option<String>) -> Result<String, TemplateError> {
    let mut out = String::new();
    let mut rest = template;
    while let Some(start) = rest.find("${") {
        let (before, behind) = rest.split_at(start);
        out.push_str(before);
        // `$${` is an escaped `${`.
        if before.ends_with('$') {
            out.push('{');
            rest = &behind[2..];
            continue;
        }

        let inner = &behind[2..];
        let end = inner.find('}').ok_or(TemplateError::Syntax)?;
        let at = template.len() - inner.len() + 1;
        let expression = inner[..end].trim();
        let name_end =
            expression.find(|c: char| !(c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-')));
        match name_end {
            None if expression.is_empty() => return Err(TemplateError::Syntax),
            None => {
                let unknown = || TemplateError::Variable {
                    at,
                    name: expression.to_owned(),
                };
                out.push_str(&value(expression).ok_or_else(unknown)?);
            }
            Some(end)
                if end > 0 && expression[end..].starts_with('(') && expression.ends_with(')') =>
            {
                return Err(TemplateError::Function {
                    at,
                    name: expression[..end].to_owned(),
                });
            }
            Some(_) => return Err(TemplateError::Syntax),
        }
        rest = &inner[end + 1..];
    }
    out.push_str(rest);
    Ok(out)
}

fn is_valid_name(kind: &str, name: &str) -> bool {
    if matches!(kind, "role" | "policy") {
        is_name(name, 256)
    } else {
        is_plain_name(name, 256)
    }
}

fn selector(rule: &BindingRule, subject: Subject) -> Result<Option<Filter>, FilterError> {
    if rule.selector.is_empty() {
        return Ok(None);
    }
    let filter = Filter::parse(&rule.selector)?;
    filter.check(subject.shape())?;
    Ok(Some(filter))
}

/// Validates a rule for an auth method with this configuration.
pub fn check(rule: &BindingRule, config: &Config) -> Result<(), BindError> {
    selector(rule, config.subject)?;
    match rule.bind_type.as_str() {
        "" => return Err(BindError::NoType),
        "service" | "node" | "role" | "policy" | TEMPLATED => {}
        other => return Err(BindError::Type(other.to_owned())),
    }
    if rule.bind_name.is_empty() {
        return Err(BindError::NoName);
    }

    let nobody = Claims::default();
    let known = |name: &str| nobody.variable(config, name).map(|_| "fake".to_owned());
    if rule.bind_name.len().max(rule.bind_variable.len()) > MAX_TEXT_BYTES {
        return Err(BindError::Name);
    }
    if rule.bind_type == TEMPLATED {
        let name = fill(&rule.bind_variable, known).map_err(BindError::Template)?;
        return Ok(Template::find(&rule.bind_name)?.rules(&name).map(drop)?);
    }
    if !rule.bind_variable.is_empty() {
        return Err(BindError::Variable);
    }
    let name = fill(&rule.bind_name, known).map_err(BindError::Template)?;
    if is_valid_name(&rule.bind_type, &name) {
        Ok(())
    } else {
        Err(BindError::Name)
    }
}

/// Everything that a login is granted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LoginGrants {
    /// Service identities.
    pub services: Vec<ServiceIdentity>,
    /// Node identities, in this datacenter.
    pub nodes: Vec<NodeIdentity>,
    /// Names of roles, which may not exist.
    pub roles: Vec<String>,
    /// Names of policies, which may not exist.
    pub policies: Vec<String>,
    /// Templated policies.
    pub templated: Vec<TemplatedPolicy>,
}

/// The name of the token that an auth method creates for these claims.
pub fn token_name(
    method: &AuthMethod,
    config: &Config,
    claims: &Claims,
) -> Result<String, TemplateError> {
    fill(&method.token_name_format, |name| match name {
        "auth_method_type" => Some(method.r#type.clone()),
        "auth_method_name" => Some(method.name.clone()),
        _ => claims.variable(config, name).map(str::to_owned),
    })
}

/// Applies the rules of an auth method to these claims.
pub fn bind<'a>(
    rules: impl Iterator<Item = &'a BindingRule>,
    claims: &Claims,
    config: &Config,
    datacenter: &str,
) -> Result<LoginGrants, BindError> {
    let seen = match config.subject {
        Subject::Claims => json!({ "value": &claims.values, "list": &claims.lists }),
        Subject::ServiceAccount => json!({ "serviceaccount": &claims.values }),
    };
    let mut unique_bindings = BTreeSet::new();
    let mut bound = LoginGrants::default();

    for rule in rules {
        // A rule that is no longer valid matches nothing.
        let Ok(filter) = selector(rule, config.subject) else {
            continue;
        };
        if !filter.is_none_or(|filter| filter.matches(&seen)) {
            continue;
        }

        // Lower-cased as in Consul, since service names are lower case.
        let value = |name: &str| claims.variable(config, name).map(str::to_lowercase);
        if rule.bind_type == TEMPLATED {
            let name = fill(&rule.bind_variable, value).map_err(BindError::Template)?;
            let policy = TemplatedPolicy {
                template: rule.bind_name.clone(),
                name,
                datacenters: Vec::new(),
            };
            policy.policy()?;
            if !bound.templated.contains(&policy) {
                bound.templated.push(policy);
            }
            continue;
        }

        let name = fill(&rule.bind_name, value).map_err(BindError::Template)?;
        if !is_valid_name(&rule.bind_type, &name) {
            return Err(BindError::Computed {
                kind: rule.bind_type.clone(),
                name,
            });
        }
        if !unique_bindings.insert((rule.bind_type.as_str(), name.clone())) {
            continue;
        }
        match rule.bind_type.as_str() {
            "service" => bound.services.push(ServiceIdentity {
                service_name: name,
                datacenters: Vec::new(),
            }),
            "node" => bound.nodes.push(NodeIdentity {
                node_name: name,
                datacenter: datacenter.to_owned(),
            }),
            "policy" => bound.policies.push(name),
            _ => bound.roles.push(name),
        }
    }
    Ok(bound)
}
