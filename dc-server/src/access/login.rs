//! Login: exchanges a JWT (RFC 7519) of another authority for one of our tokens, by an auth method
//! and its binding rules. Tokens of a Kubernetes cluster can be reviewed by its API instead
//! ([`kubernetes`]).
//!
//! Untrusted input is validated in this order, and refused at the first error: length and form
//! ([`jws`]), signature ([`key`]), times, issuer and audience ([`claims`]). Only then are the
//! binding rules applied ([`bind`]). All of this is pure, with time and keys as arguments;
//! [`remote_keys`] fetches remote keys. JWTs and their content are never logged.

pub mod bind;
pub mod claims;
pub mod config;
mod json;
pub mod jws;
pub mod key;
pub mod kubernetes;
pub mod remote_keys;

use std::collections::BTreeMap;

use causeway_proto::access::{DENIED, NOT_FOUND};
use causeway_proto::acl::{AuthMethod, BindingRule, Kind, Link, Token};

use self::bind::{BindError, LoginGrants};
use self::claims::{ClaimError, Claims};
use self::config::{Config, ConfigError};
use self::jws::{Jws, JwsError};
use self::key::Key;
use self::kubernetes::ReviewError;
use self::remote_keys::FetchError;
use crate::store::State;

/// Longest metadata of a login, bytes.
const MAX_META_BYTES: usize = 4 * 1024;

/// Why a login failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LoginError {
    /// Consul's text if the auth method does not exist.
    #[error("{NOT_FOUND}")]
    NoMethod,
    /// Consul's text if no rule grants anything.
    #[error("{DENIED}")]
    Nothing,
    #[error("Meta is longer than {MAX_META_BYTES} bytes")]
    Meta,
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Jws(#[from] JwsError),
    #[error("error verifying token: {0}")]
    Fetch(#[from] FetchError),
    #[error(transparent)]
    Claims(#[from] ClaimError),
    #[error(transparent)]
    Review(#[from] ReviewError),
    #[error(transparent)]
    Bind(#[from] BindError),
}

/// Verifies a JWT's signature and claims. `now`: Unix time in seconds.
pub fn verify(
    config: &Config,
    jws: &Jws<'_>,
    keys: &[Key],
    now: i64,
) -> Result<Claims, LoginError> {
    let payload = jws.signed_by(&config.algs, keys)?;
    let claims = claims::check(config, payload, now)?;
    Ok(claims::mapped(config, &claims)?)
}

/// Description of a token created by a login, with its metadata as JSON in Go's format.
fn description(meta: &BTreeMap<String, String>) -> Result<String, LoginError> {
    if meta.is_empty() {
        return Ok("token created via login".to_owned());
    }
    let text = serde_json::to_string(meta).unwrap_or_default();
    let text = text
        .replace('<', "\\u003c")
        .replace('>', "\\u003e")
        .replace('&', "\\u0026");
    if text.len() > MAX_META_BYTES {
        Err(LoginError::Meta)
    } else {
        Ok(format!("token created via login: {text}"))
    }
}

/// The token that a login creates, with everything that the binding rules grant.
pub fn token(
    state: &State,
    method: &AuthMethod,
    config: &Config,
    claims: &Claims,
    meta: &BTreeMap<String, String>,
    datacenter: &str,
) -> Result<Token, LoginError> {
    let rules = state.acl_rules_of(&method.name);
    let rules = rules.iter().map(|rule| -> &BindingRule { rule });
    let LoginGrants {
        services,
        nodes,
        roles,
        policies,
        templated,
    } = bind::bind(rules, claims, config, datacenter)?;
    let links = |kind, names: &[String]| -> Vec<Link> {
        let items = names.iter().filter_map(|name| state.acl(kind, "", name).0);
        items
            .map(|item| Link {
                id: crate::store::acl_reference(&item).id,
                name: String::new(),
            })
            .collect()
    };
    let roles = links(Kind::Role, &roles);
    let policies = links(Kind::Policy, &policies);
    if services.is_empty()
        && nodes.is_empty()
        && roles.is_empty()
        && policies.is_empty()
        && templated.is_empty()
    {
        return Err(LoginError::Nothing);
    }

    Ok(Token {
        name: bind::token_name(method, config, claims).map_err(BindError::Template)?,
        description: description(meta)?,
        roles,
        policies,
        service_identities: services,
        node_identities: nodes,
        templated_policies: templated,
        local: method.token_locality != "global",
        auth_method: method.name.clone(),
        expiration_ttl_ns: u64::try_from(method.max_token_ttl_ns).unwrap_or(0),
        ..Token::default()
    })
}

#[cfg(test)]
mod tests;
