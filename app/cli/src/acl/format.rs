//! Formats ACL objects as Consul's commands do.

use causeway_api::documents::acl::{
    AuthMethod, BindingRule, Link, NodeIdentity, Policy, Role, ServiceIdentity, TemplatedPolicy,
    Token,
};

use crate::args::printable::cell;
use crate::client::Document;

/// A kind of ACL object, for the code that all kinds share.
pub(super) trait AclObject: Document {
    /// The name of the kind in messages. For tokens, policies and roles it is also that in paths.
    const SINGULAR: &'static str;
    /// The last segment of the path of the list.
    const PLURAL: &'static str;

    /// The ID by which paths address the object.
    fn id(&self) -> &str;

    /// The name; empty if the object has none.
    fn name(&self) -> &str;

    /// Formats the object alone or as an entry of a list (`listed`), with its indexes if `meta`.
    fn format(&self, listed: bool, meta: bool) -> String;
}

/// Lines of titles and values.
struct Lines {
    text: String,
    indent: &'static str,
    /// The width of the column of titles.
    width: usize,
}

impl Lines {
    fn new(width: usize) -> Self {
        Self {
            text: String::new(),
            indent: "",
            width,
        }
    }

    /// Begins an entry of a list, whose fields are indented below its heading.
    fn below(heading: &str) -> Self {
        Self {
            text: format!("{heading}:\n"),
            indent: "   ",
            width: 14,
        }
    }

    /// Begins a policy or role.
    fn named(id: &str, name: &str, listed: bool) -> Self {
        let mut lines = if listed {
            Self::below(name)
        } else {
            Self::new(14)
        };
        lines.field("ID:", id);
        if !listed {
            lines.field("Name:", name);
        }
        lines
    }

    fn field(&mut self, title: &str, value: &str) {
        let value = cell(value);
        self.text.push_str(&format!(
            "{}{title:width$}{value}\n",
            self.indent,
            width = self.width
        ));
    }

    /// Adds a field unless its value is empty.
    fn optional_field(&mut self, title: &str, value: &str) {
        if !value.is_empty() {
            self.field(title, value);
        }
    }

    fn indexes(&mut self, create_index: u64, modify_index: u64) {
        self.field("Create Index:", &create_index.to_string());
        self.field("Modify Index:", &modify_index.to_string());
    }

    /// Adds a title with a line for each item, unless there are no items.
    fn section<T>(&mut self, title: &str, items: &[T], format: fn(&T) -> String) {
        if !items.is_empty() {
            self.text.push_str(&format!("{}{title}:\n", self.indent));
        }
        for item in items {
            self.text
                .push_str(&format!("{}   {}\n", self.indent, format(item)));
        }
    }

    fn identities(
        &mut self,
        services: &[ServiceIdentity],
        nodes: &[NodeIdentity],
        templated: &[TemplatedPolicy],
    ) {
        self.section("Service Identities", services, |service| {
            format!(
                "{} (Datacenters: {})",
                service.service_name,
                datacenters_or_all(&service.datacenters)
            )
        });
        self.section("Node Identities", nodes, |node| {
            format!("{} (Datacenter: {})", node.node_name, node.datacenter)
        });
        self.section("Templated Policies", templated, |policy| {
            let variables = policy
                .template_variables
                .as_ref()
                .filter(|variables| !variables.name.is_empty());
            let name = variables
                .map(|variables| format!("Name: {}, ", variables.name))
                .unwrap_or_default();
            format!(
                "{} ({name}Datacenters: {})",
                policy.template_name,
                datacenters_or_all(&policy.datacenters)
            )
        });
    }
}

fn format_link(link: &Link) -> String {
    format!("{} - {}", link.id, link.name)
}

fn datacenters_or_all(datacenters: &[String]) -> String {
    if datacenters.is_empty() {
        "all".to_owned()
    } else {
        datacenters.join(", ")
    }
}

/// Formats a time as Go does.
fn go_time(rfc3339: &str) -> String {
    format!(
        "{} +0000 UTC",
        rfc3339.trim_end_matches('Z').replace('T', " ")
    )
}

impl AclObject for Token {
    const SINGULAR: &'static str = "token";
    const PLURAL: &'static str = "tokens";

    fn id(&self) -> &str {
        &self.accessor_id
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn format(&self, listed: bool, meta: bool) -> String {
        let mut lines = Lines::new(18);
        lines.field("AccessorID:", &self.accessor_id);
        if !listed {
            lines.field("SecretID:", &self.secret_id);
        }
        lines.field("Description:", &self.description);
        lines.field("Local:", &self.local.to_string());
        lines.optional_field("Auth Method:", &self.auth_method);
        lines.field("Create Time:", &go_time(&self.create_time));
        if let Some(time) = &self.expiration_time {
            lines.field("Expiration Time:", &go_time(time));
        }
        if listed {
            lines.field("Legacy:", "false");
        }
        if meta {
            lines.field("Hash:", &self.hash);
            lines.indexes(self.create_index, self.modify_index);
        }

        lines.section("Policies", &self.policies, format_link);
        lines.section("Roles", &self.roles, format_link);
        lines.identities(
            &self.service_identities,
            &self.node_identities,
            &self.templated_policies,
        );
        lines.text + "\n"
    }
}

impl AclObject for Policy {
    const SINGULAR: &'static str = "policy";
    const PLURAL: &'static str = "policies";

    fn id(&self) -> &str {
        &self.id
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn format(&self, listed: bool, meta: bool) -> String {
        let mut lines = Lines::named(&self.id, &self.name, listed);
        lines.field("Description:", &self.description);
        lines.field("Datacenters:", &self.datacenters().join(", "));
        if meta {
            lines.field("Hash:", &self.hash);
            lines.indexes(self.create_index, self.modify_index);
        }

        let rules = self.rules.as_deref().unwrap_or_default();
        if listed {
            lines.text
        } else {
            format!("{}Rules:\n{rules}\n", lines.text)
        }
    }
}

impl AclObject for Role {
    const SINGULAR: &'static str = "role";
    const PLURAL: &'static str = "roles";

    fn id(&self) -> &str {
        &self.id
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn format(&self, listed: bool, meta: bool) -> String {
        let mut lines = Lines::named(&self.id, &self.name, listed);
        lines.field("Description:", &self.description);
        if meta {
            lines.field("Hash:", &self.hash);
            lines.indexes(self.create_index, self.modify_index);
        }

        lines.section("Policies", &self.policies, format_link);
        lines.identities(
            &self.service_identities,
            &self.node_identities,
            &self.templated_policies,
        );
        if listed {
            lines.text
        } else {
            lines.text + "\n"
        }
    }
}

impl AclObject for AuthMethod {
    const SINGULAR: &'static str = "auth method";
    const PLURAL: &'static str = "auth-methods";

    fn id(&self) -> &str {
        &self.name
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn format(&self, listed: bool, meta: bool) -> String {
        let mut lines = if listed {
            Lines::below(&self.name)
        } else {
            Lines::new(15)
        };
        if !listed {
            lines.field("Name:", &self.name);
        }
        lines.field("Type:", &self.r#type);
        lines.optional_field("DisplayName:", &self.display_name);
        lines.field("Description:", &self.description);
        lines.optional_field(
            "MaxTokenTTL:",
            self.max_token_ttl.as_deref().unwrap_or_default(),
        );
        lines.optional_field("TokenLocality:", &self.token_locality);
        lines.optional_field("NameFormat:", &self.token_name_format);
        if meta {
            lines.indexes(self.create_index, self.modify_index);
        }
        if listed {
            return lines.text;
        }

        let config = serde_json::to_string_pretty(&self.config).unwrap_or_default();
        format!("{}Config:\n{config}\n", lines.text)
    }
}

impl AclObject for BindingRule {
    const SINGULAR: &'static str = "binding rule";
    const PLURAL: &'static str = "binding-rules";

    fn id(&self) -> &str {
        &self.id
    }

    fn name(&self) -> &str {
        ""
    }

    fn format(&self, listed: bool, meta: bool) -> String {
        let mut lines = if listed {
            Lines::below(&self.id)
        } else {
            Lines::new(14)
        };
        if !listed {
            lines.field("ID:", &self.id);
        }
        lines.field("AuthMethod:", &self.auth_method);
        lines.field("Description:", &self.description);
        lines.field("BindType:", &self.bind_type);
        lines.field("BindName:", &self.bind_name);
        lines.field("Selector:", &self.selector);
        if let Some(variables) = self
            .bind_vars
            .as_ref()
            .filter(|variables| !variables.name.is_empty())
        {
            lines.field("BindVars:", &format!("Name: {}", variables.name));
        }
        if meta {
            lines.indexes(self.create_index, self.modify_index);
        }
        if listed {
            lines.text
        } else {
            lines.text + "\n"
        }
    }
}
