//! Templated policies (Consul 1.17): built-in rules that tokens and roles refer to like policies;
//! some have a variable.

use crate::acl::{Policy, TemplatedPolicy};

/// A templated policy.
#[derive(Debug, PartialEq, Eq)]
pub struct Template {
    /// Unique name.
    pub name: &'static str,
    /// ID in Consul, accepted in place of the name.
    pub id: &'static str,
    /// Purpose.
    pub description: &'static str,
    /// Rules, with `{{.Name}}` for the variable.
    pub rules: &'static str,
}

/// Why a templated policy gives no rules.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    /// Unknown name.
    #[error(
        "no such ACL templated policy with Name {0:?}: `causeway acl templated-policy list` shows \
         them"
    )]
    Unknown(String),
    /// The value has characters that could inject rules.
    #[error("{template}: the variable Name must be of letters, digits, '-' and '_', not {name:?}")]
    Name {
        /// The templated policy.
        template: &'static str,
        /// The rejected value.
        name: String,
    },
    /// The template has no variable.
    #[error("{0} has no variables")]
    NoVariable(&'static str),
}

const VARIABLE: &str = "{{.Name}}";

/// All templates, sorted by name.
pub const TEMPLATES: [Template; 6] = [
    Template {
        name: "builtin/api-gateway",
        id: "00000000-0000-0000-0000-000000000008",
        description: "Gives the token or role permissions for a Consul api gateway",
        rules: r#"mesh = "read"
node_prefix "" {
	policy = "read"
}
service_prefix "" {
	policy = "read"
}
service "{{.Name}}" {
	policy = "write"
}"#,
    },
    Template {
        name: "builtin/dns",
        id: "00000000-0000-0000-0000-000000000005",
        description: "Gives the token or role permissions for the Consul DNS to query services in \
                      the network",
        rules: r#"node_prefix "" {
	policy = "read"
}
service_prefix "" {
	policy = "read"
}
query_prefix "" {
	policy = "read"
}"#,
    },
    Template {
        name: "builtin/node",
        id: "00000000-0000-0000-0000-000000000004",
        description: "Gives the token or role permissions to register a node and to discover \
                      services",
        rules: r#"node "{{.Name}}" {
	policy = "write"
}
service_prefix "" {
	policy = "read"
}"#,
    },
    Template {
        name: "builtin/nomad-client",
        id: "00000000-0000-0000-0000-000000000009",
        description: "Gives the token or role permissions required for integration with a nomad \
                      client",
        rules: r#"agent "{{.Name}}" {
	policy = "read"
}
node "{{.Name}}" {
	policy = "write"
}
service_prefix "" {
	policy = "write"
}"#,
    },
    Template {
        name: "builtin/nomad-server",
        id: "00000000-0000-0000-0000-000000000006",
        description: "Gives the token or role permissions required for integration with a nomad \
                      server",
        rules: r#"acl = "write"
agent_prefix "" {
	policy = "read"
}
node_prefix "" {
	policy = "read"
}
service_prefix "" {
	policy = "write"
}"#,
    },
    Template {
        name: "builtin/service",
        id: "00000000-0000-0000-0000-000000000003",
        description: "Gives the token or role permissions to register a service and to discover \
                      services and nodes",
        rules: r#"service "{{.Name}}" {
	policy = "write"
}
service "{{.Name}}-sidecar-proxy" {
	policy = "write"
}
service_prefix "" {
	policy = "read"
}
node_prefix "" {
	policy = "read"
}"#,
    },
];

impl Template {
    /// Looks a template up by name or ID.
    pub fn find(name: &str) -> Result<&'static Self, TemplateError> {
        let found = TEMPLATES
            .iter()
            .find(|template| template.name == name || template.id == name);
        found.ok_or_else(|| TemplateError::Unknown(name.to_owned()))
    }

    /// Whether the template has the variable `Name`.
    pub fn has_variable(&self) -> bool {
        self.rules.contains(VARIABLE)
    }

    /// Renders the rules with this value of the variable, which must be empty for templates without
    /// one.
    pub fn rules(&self, name: &str) -> Result<String, TemplateError> {
        if !self.has_variable() {
            return if name.is_empty() {
                Ok(self.rules.to_owned())
            } else {
                Err(TemplateError::NoVariable(self.name))
            };
        }
        let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        if name.is_empty() || !name.chars().all(is_plain) {
            return Err(TemplateError::Name {
                template: self.name,
                name: name.to_owned(),
            });
        }
        Ok(self.rules.replace(VARIABLE, name))
    }
}

impl TemplatedPolicy {
    /// The equivalent policy.
    pub fn policy(&self) -> Result<Policy, TemplateError> {
        let template = Template::find(&self.template)?;
        Ok(Policy {
            name: format!("synthetic-policy-{}", self.name),
            description: format!(
                "synthetic policy generated from templated policy: {}",
                template.name
            ),
            rules: template.rules(&self.name)?,
            datacenters: self.datacenters.clone(),
            ..Policy::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Ruleset, node_identity, service_identity};
    use super::*;

    fn policy(template: &str, name: &str) -> Result<Ruleset, TemplateError> {
        let templated = TemplatedPolicy {
            template: template.into(),
            name: name.into(),
            datacenters: vec![],
        };
        Ok(Ruleset::parse(&templated.policy()?.rules).unwrap())
    }

    #[test]
    fn templates_give_rules() {
        for template in &TEMPLATES {
            let name = if template.has_variable() { "web" } else { "" };
            assert_eq!(policy(template.name, name), policy(template.id, name));
            assert_ne!(
                policy(template.name, name),
                Ok(Ruleset::default()),
                "{}",
                template.name
            );
        }
        assert!(TEMPLATES.is_sorted_by_key(|template| template.name));
        assert_eq!(
            policy("builtin/service", "web"),
            Ok(service_identity("web"))
        );
        assert_eq!(policy("builtin/node", "web"), Ok(node_identity("web")));
    }

    #[test]
    fn names_cannot_add_rules() {
        assert!(matches!(
            policy("builtin/node", "a\" { policy"),
            Err(TemplateError::Name { .. })
        ));
        assert!(matches!(
            policy("builtin/node", ""),
            Err(TemplateError::Name { .. })
        ));
        assert_eq!(
            policy("builtin/dns", "a"),
            Err(TemplateError::NoVariable("builtin/dns"))
        );
        assert_eq!(
            policy("builtin/x", "a"),
            Err(TemplateError::Unknown("builtin/x".into()))
        );
    }
}
