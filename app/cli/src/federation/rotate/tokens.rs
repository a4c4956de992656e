//! `federation rotate tokens`: replaces the tokens that `federation create` and `federation join`
//! created. First it creates a token's successor, then all servers and gateways of its datacenter
//! switch to it, then the old one is deleted, unless it has other users. The old token's
//! description names the successor.

use std::collections::BTreeMap;

use causeway_api::documents::acl::Token;
use causeway_api::documents::agent::AgentConfig;
use causeway_api::documents::verdict::Verdict;
use causeway_proto::access::REPLACED_BY;
use causeway_proto::findings::Kind;
use causeway_util::uuid;
use serde_json::{Value, json};

use super::retries::{Retries, is_transient};
use super::{RotationError, request_rotation};
use crate::args::Input;
use crate::args::printable::printable;
use crate::client::{Api, ApiError, text};

/// Description of the initial management token, which the operators of the primary datacenter use.
const FIRST: &str = "Initial Management Token";

/// Tokens of a datacenter to delete, and the new secret for each old one.
#[derive(Default)]
struct Successors {
    /// Accessor IDs of the old tokens.
    old: Vec<String>,
    secrets: BTreeMap<String, String>,
}

/// The tokens with a given description.
#[derive(Debug, Default, PartialEq)]
struct Matches<'a> {
    /// Tokens without a successor.
    current: Vec<&'a Value>,
    /// Tokens with the successor that an earlier attempt created.
    replaced: Vec<[&'a Value; 2]>,
}

/// Description of a token with a successor.
fn marked(name: &str, successor: &str) -> String {
    format!("{name}{REPLACED_BY}{successor}")
}

/// Finds the tokens with this description. Operators may have created others with the same one,
/// each of which gets its own successor. Tokens that expire are not replaced.
fn matching<'a>(tokens: &'a [Value], name: &str) -> Matches<'a> {
    let mut found = Matches::default();
    for token in tokens
        .iter()
        .filter(|token| text(token, "ExpirationTime").is_empty())
    {
        let description = text(token, "Description");
        let successor = tokens
            .iter()
            .find(|new| description == marked(name, &text(new, "AccessorID")));
        match successor {
            Some(new) => found.replaced.push([token, new]),
            // Includes tokens whose successor was deleted.
            None if description == name || description.starts_with(&marked(name, "")) => {
                found.current.push(token)
            }
            None => {}
        }
    }
    found
        .current
        .retain(|token| !found.replaced.iter().any(|[_, new]| new == token));
    found
}

fn secret(api: &Api, token: &Value) -> Result<String, ApiError> {
    let secret = api
        .read::<Token>(&format!("/v1/acl/token/{}?dc=", text(token, "AccessorID")))?
        .secret_id;
    if uuid::is_valid(&secret) {
        return Ok(secret);
    }
    let reason = format!(
        "the secret of {:?} cannot be read here: ask an agent of the primary datacenter, with the \
         token of its operators",
        text(token, "Description")
    );
    Err(ApiError::Settings(reason))
}

/// A new token with the same permissions.
fn with_same_grants(token: &Value) -> Value {
    const COPIED_FIELDS: [&str; 8] = [
        "Description",
        "Name",
        "Local",
        "Policies",
        "Roles",
        "ServiceIdentities",
        "NodeIdentities",
        "TemplatedPolicies",
    ];
    let present = COPIED_FIELDS
        .into_iter()
        .filter(|key| !token[*key].is_null());
    present
        .map(|key| (key.to_owned(), token[key].clone()))
        .collect()
}

/// Accessor ID of a token's successor: recorded by an earlier attempt, or new.
fn successor(token: &Value, name: &str) -> String {
    let noted = text(token, "Description")
        .strip_prefix(&marked(name, ""))
        .map(str::to_owned);
    noted
        .filter(|id| uuid::is_valid(id))
        .unwrap_or_else(|| uuid::v4_from_bits(rand::random()))
}

/// Creates a successor for a token, and returns its secret. The old token records the successor
/// first, so that a lost response leaves no unknown token.
fn succeed(api: &Api, token: &Value, name: &str) -> Result<String, ApiError> {
    let accessor = successor(token, name);
    let mut body = with_same_grants(token);
    body["Description"] = marked(name, &accessor).into();
    api.put(
        &format!("/v1/acl/token/{}?dc=", text(token, "AccessorID")),
        body.to_string(),
    )?;
    body["Description"] = name.into();
    body["AccessorID"] = accessor.into();
    let made = api.put("/v1/acl/token?dc=", body.to_string())?;
    let new: Value =
        serde_json::from_slice(&made).map_err(|e| ApiError::Unreadable(e.to_string()))?;
    secret(api, &new)
}

/// Creates successors for the tokens with these descriptions, or continues an earlier attempt.
/// `own`: secret used by this command, whose token is deleted last.
fn successors(
    api: &Api,
    own: &str,
    tokens: &[Value],
    names: &[String],
) -> Result<Successors, ApiError> {
    let mut all = Successors::default();
    let mut last = None;
    for name in names {
        let found = matching(tokens, name);
        let begun = found
            .replaced
            .into_iter()
            .map(|[old, new]| Ok::<_, ApiError>((old, secret(api, new)?)));
        let made = found
            .current
            .into_iter()
            .map(|old| Ok((old, succeed(api, old, name)?)));
        for pair in begun.chain(made) {
            let (old, new): (&Value, String) = pair?;
            let known = secret(api, old)?;
            let accessor = text(old, "AccessorID");
            if known == own {
                last = Some(accessor);
            } else {
                all.old.push(accessor);
            }
            all.secrets.insert(known, new);
        }
    }
    all.old.extend(last);
    Ok(all)
}

/// Deletes the old tokens, using the successor of this command's token if that is among them.
fn delete(
    api: &Api,
    retries: &Retries<'_>,
    own: &str,
    successors: &Successors,
) -> Result<(), ApiError> {
    let own = successors.secrets.get(own).map_or(own, String::as_str);
    // Some servers may not have the new token yet.
    let passes = |error: &ApiError| {
        is_transient(error) || matches!(error, ApiError::Refused { code: 403, .. })
    };
    for accessor in &successors.old {
        let path = format!("/v1/acl/token/{accessor}?dc=");
        retries.retry("the old tokens", passes, || {
            api.request_as(own, "DELETE", &path)?.ok()
        })?;
    }
    Ok(())
}

/// Replaces the token in the file given by flags or environment, unless a server already did. Also
/// if `-token` was used instead.
fn update_token_file(input: &Input, successors: &Successors) -> Result<(), ApiError> {
    let named = input.value("token-file").map(str::to_owned);
    let Some(path) = named
        .or_else(|| std::env::var("CONSUL_HTTP_TOKEN_FILE").ok())
        .filter(|path| !path.is_empty())
    else {
        return Ok(());
    };
    let path = std::path::Path::new(&path);
    let fail = |e: std::io::Error| {
        ApiError::Settings(format!("{} has the old token: {e}", path.display()))
    };
    let there = match causeway_certs::in_force::read_new_pem(path) {
        // Without a file there is nothing to replace.
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        there => there.map_err(fail)?,
    };
    match successors.secrets.get(there.trim()) {
        Some(new) => super::super::rewrite(path, &format!("{new}\n")).or_else(|e| {
            match causeway_certs::in_force::read(path) {
                // The node has the successor of a read-only file.
                Ok(current) if current.trim() == new => Ok(()),
                _ => Err(ApiError::Settings(format!(
                    "{e}. On a server with read-only files, set CAUSEWAY_DATA_DIR"
                ))),
            }
        }),
        None => Ok(()),
    }
}

/// The datacenters with a special part in a rotation.
struct Roles {
    /// The current primary, which stores the tokens.
    primary: String,
    /// The first primary. Its configuration has the initial management token and all tokens of
    /// `federation create`. Once it has been removed, this is the current primary.
    founder: String,
}

/// Asks for the roles. The agent's own datacenter must have one of them.
fn roles(api: &Api) -> Result<Roles, ApiError> {
    let AgentConfig {
        datacenter: own,
        primary_datacenter: configured,
        ..
    } = api.agent_config()?;
    let replication = api.get("/v1/acl/replication?dc=")?;
    let named = ["PrimaryDatacenter", "SourceDatacenter"].map(|key| text(&replication, key));
    let primary = named
        .into_iter()
        .find(|name| !name.is_empty())
        .unwrap_or_else(|| own.clone());

    let founder = if replication["PrimaryTerm"].is_null() {
        None
    } else {
        let tokens: Vec<Value> = api.read("/v1/acl/tokens?dc=")?;
        founder(&tokens, api.datacenters()?, &configured)
    };
    let founder = founder.unwrap_or_else(|| primary.clone());
    if own != primary && own != founder {
        return Err(ApiError::Settings(format!(
            "{primary} keeps the tokens: run this there, with a token that may write ACLs in all \
             datacenters"
        )));
    }
    Ok(Roles { primary, founder })
}

/// Finds the first primary, whose operators got no token of their own. A datacenter that joined
/// after a promotion has a later primary in its configuration.
fn founder(tokens: &[Value], datacenters: Vec<String>, configured: &str) -> Option<String> {
    let has = |name: &str, purpose: &str| {
        matching(tokens, &format!("{name}-{purpose}")) != Matches::default()
    };
    datacenters
        .into_iter()
        .filter(|name| name == configured || has(name, "servers") && !has(name, "operators"))
        .min_by_key(|name| (has(name, "operators"), name != configured))
}

/// The reason why a datacenter would never learn of new tokens, so that they would lock it out.
fn obstacle(verdict: &Verdict, primary: &str) -> Option<String> {
    let datacenter = &verdict.datacenter;
    if !verdict.primary.is_empty() && verdict.primary != primary {
        return Some(format!(
            "{datacenter} follows the primary {} instead of {primary}",
            verdict.primary
        ));
    }
    let mut findings = verdict.findings.iter();
    let failure = findings.find(|finding| {
        finding.name == Kind::AclReplication.name() && finding.severity == "failure"
    });
    failure.map(|finding| finding.text())
}

fn check_replica(api: &Api, datacenter: &str, primary: &str) -> Result<(), RotationError> {
    // A datacenter that gives no verdict has shown no obstacle, and the next step reports an outage.
    let verdicts = api.read::<Vec<Verdict>>(&format!("/v1/health/verdict?dc={datacenter}"));
    let mut verdicts = verdicts
        .iter()
        .flatten()
        .filter(|verdict| verdict.datacenter == datacenter);
    match verdicts.find_map(|verdict| obstacle(verdict, primary)) {
        Some(reason) => Err(RotationError::Failed(format!(
            "new tokens would lock it out, because {}. It keeps its old ones until `causeway health` \
             no longer reports that",
            printable(&reason)
        ))),
        None => Ok(()),
    }
}

/// Replaces the tokens of a datacenter, continuing an earlier attempt.
fn replace(
    api: &Api,
    input: &Input,
    retries: &Retries<'_>,
    Roles { primary, founder }: &Roles,
    datacenter: &str,
) -> Result<String, RotationError> {
    let mut names: Vec<String> = ["operators", "servers", "replication"]
        .iter()
        .map(|purpose| format!("{datacenter}-{purpose}"))
        .collect();
    if datacenter == founder {
        names.push(FIRST.to_owned());
    }

    let own = api.token().unwrap_or_default();
    let tokens = api.get("/v1/acl/tokens?dc=")?;
    let tokens = tokens.as_array().map_or(&[][..], Vec::as_slice);
    let has_tokens = names
        .iter()
        .any(|name| matching(tokens, name) != Matches::default());
    if has_tokens && datacenter != primary {
        check_replica(api, datacenter, primary)?;
    }
    let found = successors(api, own, tokens, &names)?;
    if found.old.is_empty() {
        return Ok("has no token that `federation create` or `join` made".to_owned());
    }

    let body = json!({ "Secrets": found.secrets }).to_string();
    let valid = |reason: RotationError| {
        reason.with(|reason| format!("{reason}\n  Its old tokens stay valid"))
    };
    let servers = request_rotation(api, "secrets", datacenter, body.clone()).map_err(valid)?;
    let mut note = String::new();
    if datacenter != founder
        && let Err(reason) = request_rotation(api, "secrets", founder, body)
    {
        if founder == primary {
            return Err(valid(
                reason.with(|reason| format!("{founder} keeps them, too: {reason}")),
            ));
        }
        // A former primary that is down must not keep leaked tokens valid.
        note = format!(
            ". Delete them from acl.initial_tokens in {founder}, which failed to: {reason}"
        );
    }
    if datacenter == founder || datacenter == primary {
        update_token_file(input, &found)?;
    }

    let deleted = delete(api, retries, own, &found).map_err(RotationError::from);
    deleted.map_err(|reason| {
        reason.with(|reason| format!("the old tokens are still valid: {reason}"))
    })?;
    if datacenter == founder && matching(tokens, FIRST) != Matches::default() {
        eprintln!(
            "The generated management token was replaced too. Update its copies from the file \
             `token` of a server in {founder}."
        );
    }
    Ok(format!(
        "{servers} servers and gateways use new tokens; the old ones are deleted{note}"
    ))
}

/// Rotates the tokens; see the module. The first primary is last, since this command uses a
/// token of its operators.
pub(super) fn rotate(
    api: &Api,
    input: &Input,
    datacenters: &[String],
    retries: &Retries<'_>,
) -> Result<bool, ApiError> {
    let roles = retries.retry("the primary datacenter", is_transient, || roles(api))?;
    let (first, others): (Vec<_>, Vec<_>) = datacenters
        .iter()
        .cloned()
        .partition(|datacenter| *datacenter == roles.founder);
    let part = |datacenter: &str| replace(api, input, retries, &roles, datacenter);
    let failed = [others, first].map(|datacenters| retries.everywhere(&datacenters, &part));
    Ok(failed.iter().all(Vec::is_empty))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_primary_is_found_from_every_datacenter() {
        let tokens = ["dc1-servers", "dc2-servers", "dc2-operators"]
            .map(|name| json!({ "Description": name }));
        for (members, configured, expected) in [
            ("dc2 dc1", "dc1", Some("dc1")),
            ("dc2 dc1 dc3", "dc2", Some("dc1")),
            ("dc2 dc3", "dc1", None),
        ] {
            let members = members.split(' ').map(str::to_owned).collect();
            assert_eq!(founder(&tokens, members, configured).as_deref(), expected);
        }
    }

    #[test]
    fn a_datacenter_that_gets_no_new_tokens_keeps_its_old_ones() {
        for (follows, severity, is_kept) in [
            ("dc1", "pass", false),
            ("", "unknown", false),
            ("dc3", "pass", true),
            ("dc1", "failure", true),
        ] {
            let finding = json!({ "Name": Kind::AclReplication.name(), "Severity": severity });
            let verdict = json!({ "Datacenter": "dc3", "Primary": follows, "Findings": [finding] });
            let found = obstacle(&crate::client::document(&verdict).unwrap(), "dc1");
            assert_eq!(found.is_some(), is_kept, "{verdict}");
        }
    }

    /// Two tokens may have the same description: neither is mistaken for the other's successor.
    #[test]
    fn each_token_of_a_name_has_its_own_successor() {
        let token = |id: &str, name: &str| json!({ "AccessorID": id, "Description": name });
        let mut all = vec![
            token("a", "dc1-servers"),
            token("b", "dc1-servers"),
            token("c", "dc2-servers"),
            token("d", "dc1-servers, replaced by e"),
            token("e", "dc1-servers"),
            token("f", "dc1-servers, replaced by gone"),
            token("g", "dc1-servers of mine"),
        ];
        all.push(json!({ "AccessorID": "h", "Description": "dc1-servers", "ExpirationTime": "2030-01-01T00:00:00Z" }));
        let found = matching(&all, "dc1-servers");
        assert_eq!(
            found,
            Matches {
                current: vec![&all[0], &all[1], &all[5]],
                replaced: vec![[&all[3], &all[4]]]
            }
        );
        assert_eq!(matching(&all, "dc3-servers"), Matches::default());
    }

    /// An attempt that stopped before creating the successor continues with the recorded accessor
    /// ID.
    #[test]
    fn a_successor_that_was_noted_is_the_one_that_is_made() {
        let noted = "9f2b7c1e-0000-4000-8000-000000000001";
        let token = |description: String| json!({ "AccessorID": "a", "Description": description });
        assert_eq!(
            successor(&token(marked("dc1-servers", noted)), "dc1-servers"),
            noted
        );
        for other in ["dc1-servers".to_owned(), marked("dc1-servers", "gone")] {
            let made = successor(&token(other), "dc1-servers");
            assert!(uuid::is_valid(&made) && made != noted, "{made}");
        }
    }

    #[test]
    fn a_successor_grants_what_operators_added() {
        let mut token = json!({
            "Description": "dc1-servers", "Local": false, "Policies": [{ "ID": "p" }], "Roles": [{ "ID": "r" }],
            "ServiceIdentities": [{ "ServiceName": "web" }], "AccessorID": "a", "SecretID": "s", "CreateIndex": 4,
        });
        let made = with_same_grants(&token);
        for own in ["AccessorID", "SecretID", "CreateIndex"] {
            token.as_object_mut().unwrap().remove(own);
        }
        assert_eq!(made, token);
    }
}
