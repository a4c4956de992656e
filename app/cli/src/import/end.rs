//! One end of an import, and the proof that its token sees everything there.
//!
//! Lists omit what a token may not read, and Consul before 1.11 does not say when they do. The
//! proof therefore reads the token's rules.

use causeway_api::documents::acl::{Link, Policy, Role, Token};
use causeway_consul::moving::items::lacks_auth_methods;
use causeway_proto::access::{
    Access, GLOBAL_MANAGEMENT, GLOBAL_MANAGEMENT_ID, Kind as Resource, Ruleset,
};
use serde_json::Value;

use super::error::ImportError;
use crate::client::{Api, ApiError, escape};

/// The source or the destination.
pub(crate) struct End<'a> {
    pub(crate) api: &'a Api,
    pub(super) is_source: bool,
    /// The flag that sets this end's token.
    flag: &'static str,
    pub(crate) datacenter: String,
    pub(crate) is_causeway: bool,
    /// The token of the requests; `None`: ACLs are disabled.
    pub(crate) token: Option<Token>,
}

impl<'a> End<'a> {
    /// Identifies the agent and proves that the token sees everything. `datacenter`: the one that
    /// `-datacenter` names for this end.
    pub(crate) fn open(
        api: &'a Api,
        is_source: bool,
        flag: &'static str,
        datacenter: Option<&str>,
    ) -> Result<Self, ImportError> {
        let mut end = Self {
            api,
            is_source,
            flag,
            datacenter: String::new(),
            is_causeway: false,
            token: None,
        };
        end.token = match api.read("/v1/acl/token/self") {
            Err(ApiError::Refused { code: 401, .. }) => None,
            token => Some(token.map_err(|error| end.denied("itself", error))?),
        };

        let agent = api
            .agent_config()
            .map_err(|error| end.denied("the agent's configuration", error))?;
        let own = agent.datacenter.to_lowercase();
        end.is_causeway = agent.revision.starts_with("causeway");
        end.datacenter = datacenter
            .filter(|name| !name.is_empty())
            .map_or_else(|| own.clone(), str::to_lowercase);
        if is_source && end.is_causeway && end.datacenter != own {
            return Err(ImportError::RemoteSource(end.datacenter));
        }

        if let Some(token) = &end.token {
            let rules = end
                .rules_of(token)
                .map_err(|error| end.denied("its own policies", error))?;
            let missing = missing_permissions(&rules);
            if !missing.is_empty() {
                return Err(end.unproven(format!(
                    "in {} it lacks {}",
                    end.datacenter,
                    missing.join(", ")
                )));
            }
        }
        Ok(end)
    }

    fn name(&self) -> &'static str {
        if self.is_source {
            "source"
        } else {
            "destination"
        }
    }

    fn unproven(&self, reason: String) -> ImportError {
        ImportError::Unproven {
            end: self.name(),
            flag: self.flag,
            reason,
        }
    }

    /// Explains a refusal to read `what`.
    fn denied(&self, what: &str, error: ApiError) -> ImportError {
        match error {
            ApiError::Refused { code: 403, body } => {
                self.unproven(format!("it cannot read {what} ({})", body.trim()))
            }
            other => other.into(),
        }
    }

    /// The error for a response that omits items or secrets.
    pub(crate) fn hidden(&self, path: &str) -> ImportError {
        ImportError::Hidden {
            end: self.name(),
            flag: self.flag,
            path: path.to_owned(),
        }
    }

    /// The merged rules of a token's policies and roles in this datacenter.
    fn rules_of(&self, token: &Token) -> Result<Ruleset, ApiError> {
        let path = |kind: &str, link: &Link| format!("/v1/acl/{kind}/{}", escape(&link.id, false));
        let parse = |rules: &str| {
            Ruleset::parse(rules).map_err(|error| ApiError::Unreadable(error.to_string()))
        };
        let mut links = token.policies.clone();
        for role in &token.roles {
            links.extend(self.api.read::<Role>(&path("role", role))?.policies);
        }

        let mut rules = Ruleset::default();
        for link in &links {
            if link.id == GLOBAL_MANAGEMENT_ID {
                rules.merge(&parse(GLOBAL_MANAGEMENT)?);
                continue;
            }
            let policy: Policy = self.api.read(&path("policy", link))?;
            let datacenters = policy.datacenters();
            let is_here = |name: &String| name.eq_ignore_ascii_case(&self.datacenter);
            if datacenters.is_empty() || datacenters.iter().any(is_here) {
                rules.merge(&parse(policy.rules.as_deref().unwrap_or_default())?);
            }
        }
        Ok(rules)
    }

    /// The primary datacenter of this end, if that is another one.
    pub(crate) fn primary(&self) -> Result<Option<String>, ApiError> {
        let agent = self.api.get("/v1/agent/self")?;
        // Consul 1.8 has it only in the second place.
        let mut places = ["Config", "DebugConfig"].into_iter();
        let name = places.find_map(|place| agent[place]["PrimaryDatacenter"].as_str());
        Ok(name
            .map(str::to_lowercase)
            .filter(|name| !name.is_empty() && *name != self.datacenter))
    }

    /// Reads a list, and fails if the agent says that it omitted something.
    pub(crate) fn list(&self, path: &str) -> Result<Vec<Value>, ImportError> {
        let answer = self.api.request("GET", path, "")?;
        if answer.is_filtered {
            return Err(self.hidden(path));
        }
        if lacks_auth_methods(answer.code, &answer.body) {
            return Ok(Vec::new());
        }
        // A prefix without keys.
        if answer.code == 404 && answer.body.is_empty() && path.starts_with("/v1/kv/") {
            return Ok(Vec::new());
        }

        match answer.json()? {
            Value::Array(all) => Ok(all),
            Value::Null => Ok(Vec::new()),
            _ => Err(ImportError::NotAList {
                end: self.name(),
                path: path.to_owned(),
            }),
        }
    }
}

/// The permissions that these rules lack for reading everything that is copied. Only
/// `acl = "write"` shows secrets.
fn missing_permissions(rules: &Ruleset) -> Vec<String> {
    let mut missing = Vec::new();
    if rules.acl != Some(Access::Write) {
        missing.push("acl = \"write\"".to_owned());
    }
    if !rules
        .operator
        .is_some_and(|access| access.grants(Access::Read))
    {
        missing.push("operator = \"read\"".to_owned());
    }
    for resource in [
        Resource::Key,
        Resource::Node,
        Resource::Service,
        Resource::Query,
        Resource::Session,
    ] {
        if !rules.can_read_all(resource) {
            missing.push(format!("read access to every {}", resource.as_str()));
        }
    }
    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_denied_name_fails_the_proof() {
        let missing = |rules: &str| missing_permissions(&Ruleset::parse(rules).unwrap());
        assert!(missing(GLOBAL_MANAGEMENT).is_empty());
        assert_eq!(
            missing(&GLOBAL_MANAGEMENT.replace("write", "read")),
            ["acl = \"write\""]
        );
        for denial in ["key \"a\"", "key_prefix \"a/\""] {
            let rules = format!("{GLOBAL_MANAGEMENT}\n{denial} {{ policy = \"deny\" }}");
            assert_eq!(missing(&rules), ["read access to every key"]);
        }
        assert_eq!(
            missing("acl = \"write\" key_prefix \"app/\" { policy = \"read\" }").len(),
            6
        );
    }
}
