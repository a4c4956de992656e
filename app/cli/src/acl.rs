//! `acl bootstrap`, `acl token`, `acl policy`, `acl role`, `acl set-agent-token`. Texts, columns
//! and exit codes are Consul's.

mod format;
pub mod login;
pub(crate) mod templates;
pub(crate) mod translate;

use std::process::ExitCode;

use causeway_api::documents::acl::{ExpandedToken, Policy, Role, Token};
use causeway_proto::access::ANONYMOUS;
use serde_json::{Value, json};

use self::format::AclObject;
use super::args::printable::printable;
use super::args::{
    Command, Flag, Input, NAMESPACE, Outcome, Rest, fail, flag, pretty, print_out, rejected_flag,
};
use super::client::{self, Api, ApiError, Document, document, escape};

/// The description of the flags for legacy tokens.
const LEGACY_FLAG_DOC: &str = "Rejected: tokens have no rules of their own any more.";

pub(super) const FORMAT: Flag = flag("format", "pretty|json", "Output format. Default: pretty.");
pub(super) const META: Flag = flag("meta", "", "Show indexes and the hash.");
const ID: Flag = flag("id", "string", "ID or unique prefix of one.");
const NAME: Flag = flag("name", "string", "Name.");
pub(super) const DESCRIPTION: Flag = flag("description", "string", "Description.");
const POLICY_ID: Flag = flag("policy-id", "string", "ID of a policy; repeatable.");
const POLICY_NAME: Flag = flag("policy-name", "string", "Name of a policy; repeatable.");
const ROLE_ID: Flag = flag("role-id", "string", "ID of a role; repeatable.");
const ROLE_NAME: Flag = flag("role-name", "string", "Name of a role; repeatable.");
const SERVICE: Flag = flag(
    "service-identity",
    "NAME[:DC,DC...]",
    "Service identity; repeatable.",
);
const NODE: Flag = flag("node-identity", "NAME:DC", "Node identity; repeatable.");
const RULES: Flag = flag(
    "rules",
    "text",
    "Rules; @FILE reads a file, - standard input.",
);
const VALID: Flag = flag(
    "valid-datacenter",
    "name",
    "Datacenter in which it is valid; repeatable. Default: all.",
);
pub(super) const NO_MERGE: Flag = flag("no-merge", "", "Clear fields that are not given.");

macro_rules! rows {
    ($($name:ident = $command:literal, $operands:literal, $about:literal, [$($flag:expr),*], $run:expr;)*) => {$(
        /// As in `about`.
        pub static $name: Command = Command {
            name: $command, operands: $operands, rest: Rest::Flags, about: $about, more: "",
            flags: &[$($flag),*], http: true, run: $run,
        };
    )*};
}

rows! {
    BOOTSTRAP = "acl bootstrap", "[FILE]", "Create the first token, which may do everything; FILE (- for standard input) holds its secret, a UUID", [FORMAT], bootstrap;
    SET_AGENT_TOKEN = "acl set-agent-token", "TYPE TOKEN", "Set a token of the agent: default, agent, recovery, replication, dns, config_file_service_registration", [], set_agent_token;
    TOKEN_CREATE = "acl token create", "", "Create a token",
        [
            flag("accessor", "uuid", "AccessorID. Default: random."), flag("secret", "uuid", "SecretID. Default: random."),
            flag("local", "", "Valid in this datacenter only; not replicated."),
            flag("expires-ttl", "duration", "Time to live. Default: unlimited."),
            DESCRIPTION, POLICY_ID, POLICY_NAME, ROLE_ID, ROLE_NAME, SERVICE, NODE, templates::TEMPLATE, templates::VARIABLE, FORMAT, META,
            NAMESPACE
        ],
        |input| token_create(input);
    TOKEN_LIST = "acl token list", "", "List tokens, without secrets", [FORMAT, META, NAMESPACE], |input| list::<Token>(input);
    TOKEN_READ = "acl token read", "", "Show a token", [ID, flag("self", "", "Use the token of the request."), flag("expanded", "", "Show its policies and roles, too."), FORMAT, META, NAMESPACE], token_read;
    TOKEN_UPDATE = "acl token update", "", "Change a token",
        [
            ID, DESCRIPTION, POLICY_ID, POLICY_NAME, ROLE_ID, ROLE_NAME, SERVICE, NODE, templates::TEMPLATE, templates::VARIABLE, FORMAT, META,
            flag("merge-policies", "", "Add to the policies instead of replacing them."),
            flag("merge-roles", "", "Add to the roles."),
            flag("merge-service-identities", "", "Add to the service identities."),
            flag("merge-node-identities", "", "Add to the node identities."),
            rejected_flag("upgrade-legacy", "", LEGACY_FLAG_DOC), NAMESPACE
        ],
        token_update;
    TOKEN_CLONE = "acl token clone", "", "Clone a token", [ID, DESCRIPTION, FORMAT, META, NAMESPACE], token_clone;
    TOKEN_DELETE = "acl token delete", "", "Delete a token", [ID, NAMESPACE], |input| delete::<Token>(input);
    POLICY_CREATE = "acl policy create", "", "Create a policy",
        [
            NAME, DESCRIPTION, RULES, VALID, FORMAT, META, NAMESPACE,
            rejected_flag("from-token", "string", LEGACY_FLAG_DOC), rejected_flag("token-secret", "", LEGACY_FLAG_DOC)
        ],
        policy_create;
    POLICY_LIST = "acl policy list", "", "List policies", [FORMAT, META, NAMESPACE], |input| list::<Policy>(input);
    POLICY_READ = "acl policy read", "", "Show a policy", [ID, NAME, FORMAT, META, NAMESPACE], |input| read::<Policy>(input);
    POLICY_UPDATE = "acl policy update", "", "Change a policy", [ID, NAME, DESCRIPTION, RULES, VALID, NO_MERGE, FORMAT, META, NAMESPACE], policy_update;
    POLICY_DELETE = "acl policy delete", "", "Delete a policy", [ID, NAME, NAMESPACE], |input| delete::<Policy>(input);
    ROLE_CREATE = "acl role create", "", "Create a role", [NAME, DESCRIPTION, POLICY_ID, POLICY_NAME, SERVICE, NODE, FORMAT, META, NAMESPACE], role_create;
    ROLE_LIST = "acl role list", "", "List roles", [FORMAT, META, NAMESPACE], |input| list::<Role>(input);
    ROLE_READ = "acl role read", "", "Show a role", [ID, NAME, FORMAT, META, NAMESPACE], |input| read::<Role>(input);
    ROLE_UPDATE = "acl role update", "", "Change a role", [ID, NAME, DESCRIPTION, POLICY_ID, POLICY_NAME, SERVICE, NODE, NO_MERGE, FORMAT, META, NAMESPACE], role_update;
    ROLE_DELETE = "acl role delete", "", "Delete a role", [ID, NAME, NAMESPACE], |input| delete::<Role>(input);
}

/// Formats a response as requested: by `format`, or as JSON with all its fields.
fn format_response<T: Document>(
    input: &Input,
    response: &Value,
    format: impl Fn(&T) -> String,
) -> Result<String, String> {
    match input.value("format").unwrap_or("pretty") {
        "pretty" => {
            let object = document(response).map_err(|error| error.to_string())?;
            Ok(printable(&format(&object)).into_owned())
        }
        "json" => Ok(format!("{}\n", pretty(response, b"    "))),
        other => Err(format!(
            "Unknown format: {other}\n\nValid formats are: pretty, json"
        )),
    }
}

/// Prints a response in the requested format.
fn print_response<T: Document>(
    input: &Input,
    response: &Value,
    format: impl Fn(&T) -> String,
) -> Outcome {
    match format_response(input, response, format) {
        Ok(text) => print_out(&text),
        Err(text) => return fail(&text),
    }
    Ok(ExitCode::SUCCESS)
}

/// Formats the entries of a list.
fn format_list<T: AclObject>(objects: &[T], meta: bool) -> String {
    let text: String = objects
        .iter()
        .map(|object| object.format(true, meta))
        .collect();
    // Each token already ends with an empty line.
    if T::SINGULAR == Token::SINGULAR || text.is_empty() {
        text
    } else {
        text + "\n"
    }
}

fn bootstrap(input: &Input) -> Outcome {
    let read = |file: &str| match file {
        "-" => std::io::read_to_string(std::io::stdin()).map_err(|e| e.to_string()),
        file => std::fs::read_to_string(file).map_err(|e| format!("{file}: {e}")),
    };
    let body = match input.operands.as_slice() {
        [] => String::new(),
        [file] => match read(file) {
            Ok(secret) => json!({ "BootstrapSecret": secret.trim() }).to_string(),
            Err(e) => return fail(&format!("Error loading the secret: {e}")),
        },
        more => {
            return fail(&format!(
                "Too many arguments (expected at most 1, got {})",
                more.len()
            ));
        }
    };
    client::run(input, "Failed ACL bootstrapping", |api| {
        let made = api.request("PUT", "/v1/acl/bootstrap", body)?.json()?;
        print_response(input, &made, |token: &Token| token.format(false, false))
    })
}

fn set_agent_token(input: &Input) -> Outcome {
    let [kind, secret] = input.operands.as_slice() else {
        return fail("Incorrect number of arguments");
    };
    let path = match kind.as_str() {
        "default" | "agent" | "replication" | "dns" | "config_file_service_registration" => {
            kind.as_str()
        }
        "master" | "recovery" => "agent_master",
        _ => return fail("Unknown token type; `causeway acl set-agent-token -help` lists them"),
    };
    client::run(input, &format!("Failed to set ACL token {kind:?}"), |api| {
        api.put(
            &format!("/v1/agent/token/{path}"),
            json!({ "Token": secret }).to_string(),
        )?;
        print_out(&format!("ACL token {kind:?} set successfully\n"));
        Ok(ExitCode::SUCCESS)
    })
}

/// Links to policies or roles from flags, by ID and by name.
fn links(input: &Input, what: &str) -> Vec<Value> {
    let (id, name) = if what == "role" {
        ("role-id", "role-name")
    } else {
        ("policy-id", "policy-name")
    };
    let names = input
        .values(name)
        .iter()
        .map(|name| json!({ "Name": name }));
    names
        .chain(input.values(id).iter().map(|id| json!({ "ID": id })))
        .collect()
}

fn services(input: &Input) -> Vec<Value> {
    let one = |text: &String| match text.split_once(':') {
        None => json!({ "ServiceName": text }),
        Some((name, dcs)) => {
            json!({ "ServiceName": name, "Datacenters": dcs.split(',').collect::<Vec<_>>() })
        }
    };
    input.values("service-identity").iter().map(one).collect()
}

fn nodes(input: &Input) -> Result<Vec<Value>, String> {
    let one = |text: &String| match text.split_once(':') {
        Some((name, dc)) => Ok(json!({ "NodeName": name, "Datacenter": dc })),
        None => Err(format!("Malformed -node-identity argument: {text:?}")),
    };
    input.values("node-identity").iter().map(one).collect()
}

/// Reads `-rules`: the text itself, a file or standard input.
fn rules(input: &Input) -> Result<Option<String>, String> {
    let text = input.value("rules").map(read_rules).transpose();
    text.map_err(|e| format!("Error loading rules: {e}"))
}

pub(super) fn read_rules(text: &str) -> Result<String, String> {
    match (text, text.strip_prefix('@')) {
        ("-", _) => std::io::read_to_string(std::io::stdin()).map_err(|e| e.to_string()),
        (_, Some(file)) => std::fs::read_to_string(file).map_err(|e| format!("{file}: {e}")),
        (text, None) => Ok(text.to_owned()),
    }
}

fn list<T: AclObject>(input: &Input) -> Outcome {
    client::run(
        input,
        &format!("Failed to retrieve the {} list", T::SINGULAR),
        |api| {
            let all = api.get(&format!("/v1/acl/{}", T::PLURAL))?;
            print_response(input, &all, |objects: &Vec<T>| {
                format_list(objects, input.bool("meta"))
            })
        },
    )
}

/// Error when resolving an ID or name.
enum LookupError {
    Words(String),
    Api(ApiError),
}

/// A complete ID; for tokens also the word `anonymous`, as in Consul.
fn known_id<T: AclObject>(id: &str) -> Option<&str> {
    if T::SINGULAR == "token" && id == "anonymous" {
        Some(ANONYMOUS)
    } else {
        Some(id).filter(|id| id.len() == 36)
    }
}

/// Resolves an ID, a unique prefix of one, or a name.
fn find<T: AclObject>(api: &Api, input: &Input) -> Result<String, LookupError> {
    if let Some(id) = input.value("id").filter(|id| !id.is_empty()) {
        if let Some(id) = known_id::<T>(id) {
            return Ok(id.to_owned());
        }
        let all: Vec<T> = api
            .read(&format!("/v1/acl/{}", T::PLURAL))
            .map_err(LookupError::Api)?;
        let mut found = all.iter().map(T::id).filter(|found| found.starts_with(id));
        return match (found.next(), found.next()) {
            (Some(only), None) => Ok(only.to_owned()),
            (None, _) => Err(LookupError::Words(format!(
                "No such {} ID with prefix: {id}",
                T::SINGULAR
            ))),
            _ => Err(LookupError::Words(format!(
                "{} ID is not unique",
                T::SINGULAR
            ))),
        };
    }
    let name = input.value("name").unwrap_or_default();
    let all: Vec<T> = api
        .read(&format!("/v1/acl/{}", T::PLURAL))
        .map_err(LookupError::Api)?;
    let found = all
        .iter()
        .find(|object| object.name() == name)
        .map(|object| object.id().to_owned());
    found.ok_or_else(|| LookupError::Words(format!("No such {} with name {name}", T::SINGULAR)))
}

/// Resolves the object in the flags, and runs `body` with its ID.
fn with_object<T: AclObject>(
    input: &Input,
    words: &str,
    body: impl FnOnce(&Api, &str) -> Outcome,
) -> Outcome {
    let is_set = |name: &str| input.value(name).is_some_and(|v| !v.is_empty());
    if T::SINGULAR == "token" && !is_set("id") {
        return fail("Must specify the -id parameter");
    }
    if !is_set("id") && !is_set("name") {
        return fail("Must specify either the -id or -name parameters");
    }
    client::run(input, words, |api| match find::<T>(api, input) {
        Ok(id) => body(api, &id),
        Err(LookupError::Api(error)) => Err(error.into()),
        Err(LookupError::Words(text)) => {
            fail(&format!("Error determining {} ID: {text}", T::SINGULAR))
        }
    })
}

fn read<T: AclObject>(input: &Input) -> Outcome {
    with_object::<T>(
        input,
        &format!("Error reading {}", T::SINGULAR),
        |api, id| {
            let it = api.get(&format!("/v1/acl/{}/{}", T::SINGULAR, escape(id, false)))?;
            print_response(input, &it, |object: &T| {
                object.format(false, input.bool("meta"))
            })
        },
    )
}

fn delete<T: AclObject>(input: &Input) -> Outcome {
    with_object::<T>(
        input,
        &format!("Error deleting {}", T::SINGULAR),
        |api, id| {
            api.request(
                "DELETE",
                &format!("/v1/acl/{}/{}", T::SINGULAR, escape(id, false)),
                "",
            )?
            .ok()?;
            let mut what = T::SINGULAR.to_owned();
            what[..1].make_ascii_uppercase();
            print_out(&format!("{what} {id:?} deleted successfully\n"));
            Ok(ExitCode::SUCCESS)
        },
    )
}

fn put<T: AclObject>(input: &Input, api: &Api, id: &str, body: &Value) -> Outcome {
    let path = if id.is_empty() {
        String::new()
    } else {
        format!("/{}", escape(id, false))
    };
    let made = api
        .request(
            "PUT",
            &format!("/v1/acl/{}{path}", T::SINGULAR),
            body.to_string(),
        )?
        .json()?;
    super::spelling::check_acl_object(api, body);
    print_response(input, &made, |object: &T| {
        object.format(false, input.bool("meta"))
    })
}

fn token_create(input: &Input) -> Outcome {
    let nodes = nodes(input)?;
    let templated = templates::of_flags(input)?;

    let policies = links(input, "policy");
    let roles = links(input, "role");
    let services = services(input);
    if [&policies, &roles, &services, &nodes, &templated]
        .iter()
        .all(|grants| grants.is_empty())
    {
        return fail(
            "Cannot create a token without specifying -policy-name, -policy-id, -role-name, \
             -role-id, -service-identity, or -node-identity at least once",
        );
    }

    let mut body = json!({
        "Description": input.value("description").unwrap_or_default(), "Local": input.bool("local"), "Policies": policies,
        "Roles": roles, "ServiceIdentities": services, "NodeIdentities": nodes, "TemplatedPolicies": templated,
    });
    for (flag, key) in [
        ("accessor", "AccessorID"),
        ("secret", "SecretID"),
        ("expires-ttl", "ExpirationTTL"),
    ] {
        if let Some(value) = input.value(flag) {
            body[key] = json!(value);
        }
    }

    client::run(input, "Failed to create new token", |api| {
        put::<Token>(input, api, "", &body)
    })
}

fn token_read(input: &Input) -> Outcome {
    let expanded = if input.bool("expanded") {
        "?expanded=true"
    } else {
        ""
    };
    let show = |response: &ExpandedToken| {
        let mut out = response.token.format(false, input.bool("meta"));
        let mut append = |title: &str, name: &str, text: String| {
            out.push_str(&format!("=== {title}: {name} ===\n{}\n", text.trim_end()));
        };
        for policy in &response.expanded_policies {
            append("Policy", &policy.name, policy.format(false, false));
        }
        for role in &response.expanded_roles {
            append("Role", &role.name, role.format(false, false));
        }
        out
    };

    if input.bool("self") {
        return client::run(input, "Error reading token", |api| {
            print_response(
                input,
                &api.get(&format!("/v1/acl/token/self{expanded}"))?,
                show,
            )
        });
    }
    with_object::<Token>(input, "Error reading token", |api, id| {
        print_response(
            input,
            &api.get(&format!("/v1/acl/token/{}{expanded}", escape(id, false)))?,
            show,
        )
    })
}

/// Replaces a list in an object, or appends to it (`merge`).
fn update_list(value: &mut Value, key: &str, items: Vec<Value>, merge: bool) {
    let mut all = if merge {
        value[key].as_array().cloned().unwrap_or_default()
    } else {
        Vec::new()
    };
    all.extend(items);
    value[key] = Value::Array(all);
}

fn token_update(input: &Input) -> Outcome {
    if input.bool("upgrade-legacy") {
        return fail("Can't use -upgrade-legacy on a non-legacy token");
    }

    let nodes = nodes(input)?;
    let templated = templates::of_flags(input)?;

    with_object::<Token>(input, "Failed to update token", |api, id| {
        let mut it = api.get(&format!("/v1/acl/token/{}", escape(id, false)))?;
        if let Some(text) = input.value("description") {
            it["Description"] = json!(text);
        }
        update_list(
            &mut it,
            "Policies",
            links(input, "policy"),
            input.bool("merge-policies"),
        );
        update_list(
            &mut it,
            "Roles",
            links(input, "role"),
            input.bool("merge-roles"),
        );
        update_list(
            &mut it,
            "ServiceIdentities",
            services(input),
            input.bool("merge-service-identities"),
        );
        update_list(
            &mut it,
            "NodeIdentities",
            nodes,
            input.bool("merge-node-identities"),
        );
        if !templated.is_empty() {
            update_list(&mut it, "TemplatedPolicies", templated, false);
        }
        put::<Token>(input, api, id, &it)
    })
}

fn token_clone(input: &Input) -> Outcome {
    with_object::<Token>(input, "Error cloning token", |api, id| {
        let body = json!({ "Description": input.value("description").unwrap_or_default() });
        let path = format!("/v1/acl/token/{}/clone", escape(id, false));
        let made = api.request("PUT", &path, body.to_string())?.json()?;
        print_response(input, &made, |token: &Token| {
            token.format(false, input.bool("meta"))
        })
    })
}

fn policy_create(input: &Input) -> Outcome {
    let name = input
        .value("name")
        .filter(|n| !n.is_empty())
        .ok_or("Missing require '-name' flag")?;
    if input.value("from-token").is_some() || input.bool("token-secret") {
        return fail(&format!(
            "Error loading rules: {}",
            self::translate::NO_RULES
        ));
    }
    let rules = match rules(input) {
        Ok(rules) => rules.unwrap_or_default(),
        Err(e) => return fail(&e),
    };
    let body = json!({
        "Name": name, "Description": input.value("description").unwrap_or_default(), "Rules": rules,
        "Datacenters": input.values("valid-datacenter"),
    });
    client::run(input, "Failed to create new policy", |api| {
        put::<Policy>(input, api, "", &body)
    })
}

/// The current object, or with `-no-merge` an empty one, with the name and description from the
/// flags.
fn read_for_update<T: AclObject>(input: &Input, api: &Api, id: &str) -> Result<Value, ApiError> {
    let mut it = api.get(&format!("/v1/acl/{}/{}", T::SINGULAR, escape(id, false)))?;
    if input.bool("no-merge") {
        it = json!({ "Name": it["Name"] });
    }
    for (flag, key) in [("name", "Name"), ("description", "Description")] {
        if let Some(text) = input.value(flag).filter(|text| !text.is_empty()) {
            it[key] = json!(text);
        }
    }
    Ok(it)
}

fn policy_update(input: &Input) -> Outcome {
    let rules = rules(input)?;
    with_object::<Policy>(input, "Error updating policy", |api, id| {
        let mut it = read_for_update::<Policy>(input, api, id)?;
        if let Some(rules) = rules {
            it["Rules"] = json!(rules);
        }
        if !input.values("valid-datacenter").is_empty() {
            it["Datacenters"] = json!(input.values("valid-datacenter"));
        }
        put::<Policy>(input, api, id, &it)
    })
}

fn role_create(input: &Input) -> Outcome {
    let name = input
        .value("name")
        .filter(|n| !n.is_empty())
        .ok_or("Missing require '-name' flag")?;
    let nodes = nodes(input)?;
    let templated = templates::of_flags(input)?;
    let policies = links(input, "policy");
    let services = services(input);
    if [&policies, &services, &nodes, &templated]
        .iter()
        .all(|grants| grants.is_empty())
    {
        return fail(
            "Cannot create a role without specifying -policy-name, -policy-id, -service-identity, \
             or -node-identity at least once",
        );
    }
    let body = json!({
        "Name": name, "Description": input.value("description").unwrap_or_default(), "Policies": policies,
        "ServiceIdentities": services, "NodeIdentities": nodes, "TemplatedPolicies": templated,
    });
    client::run(input, "Failed to create new role", |api| {
        put::<Role>(input, api, "", &body)
    })
}

fn role_update(input: &Input) -> Outcome {
    if input.value("id").is_none_or(str::is_empty) {
        return fail("Cannot update a role without specifying the -id parameter");
    }
    let nodes = nodes(input)?;
    let templated = templates::of_flags(input)?;
    with_object::<Role>(input, "Error updating role", |api, id| {
        let mut it = read_for_update::<Role>(input, api, id)?;
        let merge = !input.bool("no-merge");
        update_list(&mut it, "Policies", links(input, "policy"), merge);
        update_list(&mut it, "ServiceIdentities", services(input), merge);
        update_list(&mut it, "NodeIdentities", nodes, merge);
        update_list(&mut it, "TemplatedPolicies", templated, merge);
        put::<Role>(input, api, id, &it)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_anonymous_token_is_known_by_its_name() {
        assert_eq!(
            known_id::<Token>("anonymous"),
            Some("00000000-0000-0000-0000-000000000002")
        );
        assert_eq!(
            (known_id::<Policy>("anonymous"), known_id::<Token>("0000")),
            (None, None)
        );
    }

    /// Rules may not hide a part of themselves from the reader.
    #[test]
    fn rules_steer_no_terminal() {
        let policy = json!({ "Name": "web", "Rules": "operator = \"write\"\rkey \"\" {}\r\n" });
        let text = format_response(&Input::default(), &policy, |policy: &Policy| {
            policy.format(false, false)
        })
        .unwrap();
        assert!(
            text.ends_with("operator = \"write\"\\x0dkey \"\" {}\r\n\n"),
            "{text}"
        );
    }

    /// The exact output of Consul 1.8.7.
    #[test]
    fn shown_as_consul_shows_them() {
        let policy = json!({ "ID": "1", "Name": "cli", "Description": "d", "Datacenters": ["dc1"], "Rules": "r" });
        let whole =
            "ID:           1\nName:         cli\nDescription:  d\nDatacenters:  dc1\nRules:\nr\n";
        assert_eq!(
            document::<Policy>(&policy).unwrap().format(false, false),
            whole
        );
        assert_eq!(
            document::<Policy>(&policy).unwrap().format(true, false),
            "cli:\n   ID:           1\n   Description:  d\n   Datacenters:  dc1\n"
        );
        let role = json!({
            "ID": "2", "Name": "clir", "Description": "", "Policies": [{ "ID": "1", "Name": "cli" }],
            "ServiceIdentities": [{ "ServiceName": "web", "Datacenters": ["dc1"] }],
            "NodeIdentities": [{ "NodeName": "n1", "Datacenter": "dc1" }],
        });
        assert_eq!(
            document::<Role>(&role).unwrap().format(false, false),
            "ID:           2\nName:         clir\nDescription:  \nPolicies:\n   1 - cli\nService \
             Identities:\n   web (Datacenters: dc1)\nNode Identities:\n   n1 (Datacenter: dc1)\n\n"
        );
        let token = json!({
            "AccessorID": "a", "SecretID": "s", "Description": "t", "Local": false, "CreateTime": "2026-11-22T02:18:38.380136768Z",
            "ExpirationTime": "2026-11-22T03:18:38.380136768Z", "ServiceIdentities": [{ "ServiceName": "web" }],
        });
        assert_eq!(
            document::<Token>(&token).unwrap().format(false, false),
            "AccessorID:       a\nSecretID:         s\nDescription:      t\nLocal:            \
             false\nCreate Time:      2026-11-22 02:18:38.380136768 +0000 UTC\nExpiration Time:  \
             2026-11-22 03:18:38.380136768 +0000 UTC\nService Identities:\n   web (Datacenters: \
             all)\n\n"
        );
    }
}
