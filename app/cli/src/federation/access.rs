//! Creates and deletes the ACL tokens of a joining datacenter or gateway, with the permissions of
//! the operator who creates the join token.

use causeway_api::documents::acl::{Policy, Token};
use serde_json::json;

use super::directory::{TokenSpec, Tokens};
use crate::client::{Api, ApiError};

/// Tokens to create for a new datacenter, or for another gateway of one. Their secrets are chosen
/// before they are created.
///
/// All requests carry the query of `-datacenter`, which is the new datacenter here. The preceding
/// empty `dc=` overrides it.
pub(super) struct TokenPlan {
    datacenter: String,
    /// Whether only a gateway joins, which needs only the token of servers and gateways.
    gateway: bool,
    tokens: Tokens,
    /// Existing policies.
    policies: Vec<Policy>,
}

impl TokenPlan {
    /// Prepares the tokens, and changes nothing. `None`: access control is off.
    pub(super) fn new(
        api: &Api,
        datacenter: &str,
        gateway: bool,
    ) -> Result<Option<Self>, ApiError> {
        match api.read("/v1/acl/policies?dc=") {
            Ok(policies) => Ok(Some(Self {
                datacenter: datacenter.to_owned(),
                gateway,
                tokens: Tokens::new(),
                policies,
            })),
            // Consul's status if access control is off.
            Err(ApiError::Refused { code: 401, .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn specs(&self) -> impl Iterator<Item = TokenSpec<'_>> {
        let all = self.tokens.specs(&self.datacenter).into_iter();
        all.filter(|token| !self.gateway || token.secret == self.tokens.agent)
    }

    /// Secrets of the tokens, that of the operators first.
    pub(super) fn secrets(&self) -> Vec<&str> {
        self.specs().map(|token| token.secret).collect()
    }

    fn has_policy(&self, name: &str) -> bool {
        self.policies.iter().any(|policy| policy.name == name)
    }

    /// Whether such tokens were created before: their policies remain after deletion.
    fn is_known(&self) -> bool {
        self.specs().any(|token| self.has_policy(&token.name))
    }

    /// Creates all tokens, or none.
    pub(super) fn make(&self, api: &Api) -> Result<(), ApiError> {
        let mut made = Vec::new();
        for TokenSpec {
            name,
            secret,
            rules,
            datacenters,
        } in self.specs()
        {
            // It may exist from an earlier join token.
            if !self.has_policy(&name) {
                let policy = json!({ "Name": name, "Rules": rules, "Datacenters": datacenters });
                api.put("/v1/acl/policy?dc=", policy.to_string())
                    .inspect_err(|_| forget(api, &made))?;
            }
            // Recorded first, since it may be created even if the response is lost.
            made.push(secret);
            let token =
                json!({ "SecretID": secret, "Description": name, "Policies": [{ "Name": name }] });
            api.put("/v1/acl/token?dc=", token.to_string())
                .inspect_err(|_| forget(api, &made))?;
        }
        Ok(())
    }
}

/// Whether a token was created for the machines or operators of a datacenter: it has such a
/// description, and the policy of that name. Operators may use the same description for other
/// tokens.
fn is_of(datacenter: &str, token: &Token) -> bool {
    // The description of a token that a rotation replaces.
    let name = token
        .description
        .split(", replaced by ")
        .next()
        .unwrap_or_default();
    let whose = name
        .strip_prefix(datacenter)
        .and_then(|rest| rest.strip_prefix('-'));
    matches!(whose, Some("operators" | "servers" | "replication"))
        && token.policies.iter().any(|policy| policy.name == name)
}

/// Accessor IDs of the tokens that were created for a datacenter. `None`: access control is off.
fn made(api: &Api, datacenter: &str) -> Result<Option<Vec<String>>, ApiError> {
    let tokens: Vec<Token> = match api.read("/v1/acl/tokens?dc=") {
        Err(ApiError::Refused { code: 401, .. }) => return Ok(None),
        tokens => tokens?,
    };
    let own = tokens.into_iter().filter(|token| is_of(datacenter, token));
    Ok(Some(own.map(|token| token.accessor_id).collect()))
}

/// Deletes the tokens that were created for a datacenter, and returns their number.
pub(super) fn delete(api: &Api, datacenter: &str) -> Result<usize, ApiError> {
    let tokens = made(api, datacenter)?.unwrap_or_default();
    for accessor in &tokens {
        api.request("DELETE", &format!("/v1/acl/token/{accessor}?dc="), "")?
            .ok()?;
    }
    Ok(tokens.len())
}

/// Creates new tokens for a datacenter whose tokens were deleted. `None`: they still exist, there
/// never were any, or access control is off.
pub(super) fn renew(api: &Api, datacenter: &str) -> Result<Option<Tokens>, ApiError> {
    if made(api, datacenter)?.is_none_or(|tokens| !tokens.is_empty()) {
        return Ok(None);
    }
    let Some(plan) = TokenPlan::new(api, datacenter, false)?.filter(TokenPlan::is_known) else {
        return Ok(None);
    };
    plan.make(api)?;
    Ok(Some(plan.tokens))
}

/// Deletes tokens whose secrets nobody will get.
pub(super) fn forget(api: &Api, tokens: &[&str]) {
    for secret in tokens {
        // Best effort: their secrets were never published.
        let own = api
            .get_as(secret, "/v1/acl/token/self?dc=")
            .and_then(|answer| answer.document::<Token>());
        let accessor = own.unwrap_or_default().accessor_id;
        if !accessor.is_empty() {
            let _ = api.request("DELETE", &format!("/v1/acl/token/{accessor}?dc="), "");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::document;

    #[test]
    fn tokens_of_a_datacenter_are_known_by_what_they_are_for() {
        let token = |description: &str, policy: &str| {
            document(
                &json!({ "Description": description, "Policies": [{ "ID": "p", "Name": policy }] }),
            )
            .unwrap()
        };
        for own in ["dc3-operators", "dc3-servers", "dc3-replication"] {
            assert!(is_of("dc3", &token(own, own)), "{own}");
            assert!(
                is_of("dc3", &token(&format!("{own}, replaced by 9f2b7c1e"), own)),
                "{own}"
            );
            assert!(
                !is_of("dc3", &token(own, "global-management")),
                "an operator's own {own}"
            );
        }
        for other in [
            "dc33-servers",
            "dc3-servers of mine",
            "dc3",
            "dc3-web",
            "Initial Management Token",
            "",
        ] {
            assert!(!is_of("dc3", &token(other, other)), "{other}");
        }
        assert!(!is_of(
            "dc3",
            &document(&json!({ "Description": "dc3-servers", "Policies": null })).unwrap()
        ));
    }

    #[test]
    fn a_datacenter_that_never_had_tokens_of_a_join_is_given_none() {
        for (policy, is_known) in [
            ("dc3-servers", true),
            ("dc33-servers", false),
            ("global-management", false),
        ] {
            let datacenter = "dc3".to_owned();
            let policies = document(&json!([{ "Name": policy }])).unwrap();
            let plan = TokenPlan {
                datacenter,
                gateway: false,
                tokens: Tokens::new(),
                policies,
            };
            assert_eq!(plan.is_known(), is_known, "{policy}");
        }
    }
}
