//! `acl auth-method`, `acl binding-rule`, `login`, `logout`. Texts, columns and exit codes are
//! Consul's.

use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

use causeway_api::documents::acl::{AuthMethod, BindingRule, Token};
use causeway_util::files;
use serde_json::{Map, Value, json};

use super::format::AclObject;
use super::{DESCRIPTION, FORMAT, META, NO_MERGE, format_list, print_response};
use crate::args::{Command, Failure, Flag, Input, NAMESPACE, Outcome, Rest, fail, flag, print_out};
use crate::client;
use crate::client::{Api, ApiError, document, escape};

const NAME: Flag = flag("name", "string", "Name.");
const TYPE: Flag = flag("type", "jwt|kubernetes", "Type.");
const DISPLAY: Flag = flag("display-name", "string", "Name for user interfaces.");
const TTL: Flag = flag(
    "max-token-ttl",
    "duration",
    "Maximum time to live of its tokens. Default: unlimited.",
);
const LOCALITY: Flag = flag(
    "token-locality",
    "local|global",
    "Validity of its tokens: this datacenter, or all (only in the primary). Default: local.",
);
const NAME_FORMAT: Flag = flag(
    "token-name-format",
    "template",
    "Names of its tokens: ${auth_method_type}, ${auth_method_name} and ${value.x} are replaced. \
     Default: none.",
);
const CONFIG: Flag = flag(
    "config",
    "json",
    "Configuration for verifying tokens; @FILE reads a file, - standard input.",
);
const ID: Flag = flag("id", "string", "ID or unique prefix of one.");
const METHOD: Flag = flag("method", "string", "Name of the auth method.");
const BIND_TYPE: Flag = flag(
    "bind-type",
    "service|node|role|policy|templated-policy",
    "Kind of grant. Default: service.",
);
const BIND_NAME: Flag = flag(
    "bind-name",
    "string",
    "Name to grant; ${value.x} is replaced by the claim x.",
);
const BIND_VARS: Flag = flag(
    "bind-vars",
    "name:value",
    "Variable of a templated policy; ${value.x} is replaced by the claim x.",
);
const SELECTOR: Flag = flag(
    "selector",
    "filter",
    "Filter over value.x and list.x. Default: all logins.",
);
const K8S_HOST: Flag = flag(
    "kubernetes-host",
    "string",
    "Address of the API of the cluster.",
);
const K8S_CA: Flag = flag(
    "kubernetes-ca-cert",
    "string",
    "CA certificate of that API, in PEM; @FILE reads a file, - standard input.",
);
const K8S_JWT: Flag = flag(
    "kubernetes-service-account-jwt",
    "string",
    "Service account that may review tokens.",
);

macro_rules! rows {
    ($($name:ident = $command:literal, $about:literal, [$($flag:expr),*], $run:expr;)*) => {$(
        /// As in `about`.
        pub static $name: Command = Command {
            name: $command, operands: "", rest: Rest::Flags, about: $about, more: "",
            flags: &[$($flag),*], http: true, run: $run,
        };
    )*};
}

rows! {
    METHOD_CREATE = "acl auth-method create", "Create an auth method",
        [NAME, TYPE, DESCRIPTION, DISPLAY, TTL, LOCALITY, NAME_FORMAT, CONFIG, FORMAT, META, K8S_HOST, K8S_CA, K8S_JWT, NAMESPACE], method_create;
    METHOD_LIST = "acl auth-method list", "List auth methods", [FORMAT, META, NAMESPACE], |input| list::<AuthMethod>(input);
    METHOD_READ = "acl auth-method read", "Show an auth method", [NAME, FORMAT, META, NAMESPACE], method_read;
    METHOD_UPDATE = "acl auth-method update", "Change an auth method",
        [NAME, DESCRIPTION, DISPLAY, TTL, LOCALITY, NAME_FORMAT, CONFIG, NO_MERGE, FORMAT, META, K8S_HOST, K8S_CA, K8S_JWT, NAMESPACE], method_update;
    METHOD_DELETE = "acl auth-method delete", "Delete an auth method, its rules and its tokens", [NAME, NAMESPACE], method_delete;
    RULE_CREATE = "acl binding-rule create", "Create a binding rule",
        [METHOD, DESCRIPTION, SELECTOR, BIND_TYPE, BIND_NAME, BIND_VARS, FORMAT, META, NAMESPACE], rule_create;
    RULE_LIST = "acl binding-rule list", "List binding rules", [METHOD, FORMAT, META, NAMESPACE], |input| list::<BindingRule>(input);
    RULE_READ = "acl binding-rule read", "Show a binding rule", [ID, FORMAT, META, NAMESPACE], rule_read;
    RULE_UPDATE = "acl binding-rule update", "Change a binding rule",
        [ID, DESCRIPTION, SELECTOR, BIND_TYPE, BIND_NAME, BIND_VARS, NO_MERGE, FORMAT, META, NAMESPACE], rule_update;
    RULE_DELETE = "acl binding-rule delete", "Delete a binding rule", [ID, NAMESPACE], rule_delete;
    LOGIN = "login", "Exchange a JWT for a token",
        [
            METHOD, flag("type", "string", "Ignored."),
            flag("bearer-token-file", "path", "File with the JWT."),
            flag("token-sink-file", "path", "File for the SecretID, readable by its owner only."),
            flag("meta", "KEY=VALUE", "Metadata for the token's description; repeatable."), NAMESPACE
        ],
        login;
    LOGOUT = "logout", "Delete the token that a login created", [NAMESPACE], logout;
}

fn nonempty_flag<'a>(input: &'a Input, name: &str) -> Option<&'a str> {
    input.value(name).filter(|value| !value.is_empty())
}

fn list<T: AclObject>(input: &Input) -> Outcome {
    client::run(
        input,
        &format!("Failed to retrieve the {} list", T::SINGULAR),
        |api| {
            let query = nonempty_flag(input, "method")
                .map(|m| format!("?authmethod={}", escape(m, false)))
                .unwrap_or_default();
            let all = api.get(&format!("/v1/acl/{}{query}", T::PLURAL))?;
            print_response(input, &all, |objects: &Vec<T>| {
                format_list(objects, input.bool("meta"))
            })
        },
    )
}

/// Reads an object; `None`: not found.
fn get(api: &Api, path: &str) -> Result<Option<Value>, ApiError> {
    let answer = api.request("GET", path, "")?;
    if answer.code == 404 {
        Ok(None)
    } else {
        answer.json().map(Some)
    }
}

fn put<T: AclObject>(input: &Input, api: &Api, path: &str, body: &Value) -> Outcome {
    let made = api.request("PUT", path, body.to_string())?.json()?;
    print_response(input, &made, |object: &T| {
        object.format(false, input.bool("meta"))
    })
}

fn method_path(name: &str) -> String {
    format!("/v1/acl/auth-method/{}", escape(name, false))
}

fn no_method(name: &str) -> Outcome {
    fail(&format!("Auth method not found with name {name:?}"))
}

/// Error for an unreadable file, worded like Go's if it does not exist.
fn unread(path: &str, error: &std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::NotFound => format!("open {path}: no such file or directory"),
        _ => format!("open {path}: {error}"),
    }
}

/// Resolves a flag's value: the text itself, a file or standard input.
fn loaded(argument: &str) -> Result<String, String> {
    match (argument, argument.strip_prefix('@')) {
        ("-", _) => std::io::read_to_string(std::io::stdin()).map_err(|e| e.to_string()),
        (_, Some(file)) => causeway_certs::in_force::read(file)
            .map_err(|e| format!("Failed to read file: {}", unread(file, &e))),
        (_, None) => Ok(argument.to_owned()),
    }
}

/// Flags for a Kubernetes cluster, with their keys in the configuration.
const CLUSTER: &[(&str, &str)] = &[
    ("kubernetes-host", "Host"),
    ("kubernetes-ca-cert", "CACert"),
    ("kubernetes-service-account-jwt", "ServiceAccountJWT"),
];

/// Applies the flags for a Kubernetes cluster to a configuration.
fn set_cluster(into: &mut Value, input: &Input) -> Result<(), String> {
    set(into, input, CLUSTER);
    if let Some(argument) = nonempty_flag(input, "kubernetes-ca-cert") {
        into["CACert"] = json!(
            loaded(argument).map_err(|e| format!("Invalid '-kubernetes-ca-cert' value: {e}"))?
        );
    }
    Ok(())
}

/// Parses `-config`; `None`: not given.
fn config(input: &Input) -> Result<Option<Value>, String> {
    let Some(argument) = nonempty_flag(input, "config") else {
        return Ok(None);
    };
    if CLUSTER
        .iter()
        .any(|(flag, _)| nonempty_flag(input, flag).is_some())
    {
        return Err("Cannot use command line arguments with '-config' flags".to_owned());
    }
    let loaded = loaded(argument).map_err(|e| format!("Error loading configuration file: {e}"))?;
    match causeway_api::decode::parse(loaded.as_bytes()) {
        Ok(config @ Value::Object(_)) => Ok(Some(config)),
        Ok(_) => Err("Error parsing JSON configuration file: it is no object".to_owned()),
        Err(e) => Err(format!("Error parsing JSON configuration file: {e}")),
    }
}

fn set(into: &mut Value, input: &Input, flags: &[(&str, &str)]) {
    for (flag, key) in flags {
        if let Some(value) = nonempty_flag(input, flag) {
            into[key] = json!(value);
        }
    }
}

const METHOD_FIELDS: &[(&str, &str)] = &[
    ("description", "Description"),
    ("display-name", "DisplayName"),
    ("max-token-ttl", "MaxTokenTTL"),
    ("token-locality", "TokenLocality"),
    ("token-name-format", "TokenNameFormat"),
];

fn method_create(input: &Input) -> Outcome {
    if nonempty_flag(input, "type").is_none() {
        return fail("Missing required '-type' flag");
    }
    if nonempty_flag(input, "name").is_none() {
        return fail("Missing required '-name' flag");
    }

    let config = config(input)?;
    if config.is_none()
        && nonempty_flag(input, "type") == Some("kubernetes")
        && let Some((flag, _)) = CLUSTER
            .iter()
            .find(|(flag, _)| nonempty_flag(input, flag).is_none())
    {
        return fail(&format!("Missing required '-{flag}' flag"));
    }
    let mut config = config.unwrap_or(Value::Object(Map::new()));
    set_cluster(&mut config, input)?;

    let mut body = json!({ "Config": config });
    set(&mut body, input, &[("name", "Name"), ("type", "Type")]);
    set(&mut body, input, METHOD_FIELDS);

    client::run(input, "Failed to create new auth method", |api| {
        put::<AuthMethod>(input, api, "/v1/acl/auth-method", &body)
    })
}

fn method_read(input: &Input) -> Outcome {
    let name = nonempty_flag(input, "name").ok_or("Must specify the -name parameter")?;
    client::run(
        input,
        &format!("Error reading auth method {name:?}"),
        |api| {
            let found = get(api, &method_path(name))?;
            match found {
                Some(it) => print_response(input, &it, |method: &AuthMethod| {
                    method.format(false, input.bool("meta"))
                }),
                None => no_method(name),
            }
        },
    )
}

fn method_update(input: &Input) -> Outcome {
    let name = nonempty_flag(input, "name")
        .ok_or("Cannot update an auth method without specifying the -name parameter")?;
    let config = config(input)?;
    client::run(
        input,
        &format!("Error updating auth method {name:?}"),
        |api| {
            let Some(mut it) = get(api, &method_path(name))? else {
                return no_method(name);
            };
            if input.bool("no-merge") {
                it = json!({ "Name": it["Name"], "Type": it["Type"] });
            }
            set(&mut it, input, METHOD_FIELDS);
            if let Some(config) = config {
                it["Config"] = config;
            }
            set_cluster(&mut it["Config"], input)?;
            let path = method_path(&document::<AuthMethod>(&it)?.name);
            put::<AuthMethod>(input, api, &path, &it)
        },
    )
}

fn method_delete(input: &Input) -> Outcome {
    let name = nonempty_flag(input, "name").ok_or("Must specify the -name parameter")?;
    client::run(
        input,
        &format!("Error deleting auth method {name:?}"),
        |api| {
            api.request("DELETE", &method_path(name), "")?.ok()?;
            print_out(&format!("Auth method {name:?} deleted successfully\n"));
            Ok(ExitCode::SUCCESS)
        },
    )
}

/// Resolves an ID or a unique prefix of one.
fn rule_id(api: &Api, id: &str) -> Result<String, Failure> {
    if id.len() == 36 {
        return Ok(id.to_owned());
    }
    let all: Vec<BindingRule> = api.read("/v1/acl/binding-rules")?;
    let mut found = all
        .iter()
        .map(BindingRule::id)
        .filter(|candidate| candidate.starts_with(id));
    let reason = match (found.next(), found.next()) {
        (Some(only), None) => return Ok(only.to_owned()),
        (None, _) => format!("No such rule ID with prefix: {id}"),
        _ => "Binding rule ID is not unique".to_owned(),
    };
    fail(&format!("Error determining binding rule ID: {reason}"))
}

fn rule_path(id: &str) -> String {
    format!("/v1/acl/binding-rule/{}", escape(id, false))
}

fn no_rule(id: &str) -> Outcome {
    fail(&format!("Binding rule not found with ID {id:?}"))
}

const RULE_FIELDS: &[(&str, &str)] = &[
    ("description", "Description"),
    ("selector", "Selector"),
    ("bind-type", "BindType"),
    ("bind-name", "BindName"),
];

/// Applies the flags to a binding rule.
fn set_rule(into: &mut Value, input: &Input) -> Result<(), String> {
    set(into, input, RULE_FIELDS);
    match nonempty_flag(input, "bind-vars")
        .map(|argument| (argument, argument.split_once([':', '='])))
    {
        None => {}
        Some((_, Some((name, value)))) if name.eq_ignore_ascii_case("name") => {
            into["BindVars"] = json!({ "Name": value })
        }
        Some((argument, _)) => {
            return Err(format!("invalid -bind-vars {argument:?}: write name:VALUE"));
        }
    }
    Ok(())
}

fn rule_create(input: &Input) -> Outcome {
    for name in ["method", "bind-name"] {
        if nonempty_flag(input, name).is_none() {
            return fail(&format!("Missing required '-{name}' flag"));
        }
    }
    let mut body = json!({ "BindType": "service" });
    set(&mut body, input, &[("method", "AuthMethod")]);
    set_rule(&mut body, input)?;
    client::run(input, "Failed to create new binding rule", |api| {
        put::<BindingRule>(input, api, "/v1/acl/binding-rule", &body)
    })
}

fn rule_read(input: &Input) -> Outcome {
    let id = nonempty_flag(input, "id").ok_or("Must specify the -id parameter.")?;
    client::run(
        input,
        &format!("Error reading binding rule {id:?}"),
        |api| {
            let id = rule_id(api, id)?;
            match get(api, &rule_path(&id))? {
                Some(it) => print_response(input, &it, |rule: &BindingRule| {
                    rule.format(false, input.bool("meta"))
                }),
                None => no_rule(&id),
            }
        },
    )
}

fn rule_update(input: &Input) -> Outcome {
    let id = nonempty_flag(input, "id")
        .ok_or("Cannot update a binding rule without specifying the -id parameter")?;
    if input.bool("no-merge") && nonempty_flag(input, "bind-name").is_none() {
        return fail("Missing required '-bind-name' flag");
    }
    client::run(
        input,
        &format!("Error updating binding rule {id:?}"),
        |api| {
            let id = rule_id(api, id)?;
            let Some(mut it) = get(api, &rule_path(&id))? else {
                return no_rule(&id);
            };
            if input.bool("no-merge") {
                it = json!({ "ID": it["ID"], "AuthMethod": it["AuthMethod"], "BindType": "service" });
            }
            set_rule(&mut it, input)?;
            put::<BindingRule>(input, api, &rule_path(&id), &it)
        },
    )
}

fn rule_delete(input: &Input) -> Outcome {
    let id = nonempty_flag(input, "id").ok_or("Must specify the -id parameter")?;
    client::run(
        input,
        &format!("Error deleting binding rule {id:?}"),
        |api| {
            let id = rule_id(api, id)?;
            api.request("DELETE", &rule_path(&id), "")?.ok()?;
            print_out(&format!("Binding rule {id:?} deleted successfully\n"));
            Ok(ExitCode::SUCCESS)
        },
    )
}

/// Writes a secret atomically to a file that only its owner may read.
fn sink(path: &Path, secret: &str) -> std::io::Result<()> {
    // Pipes and terminals are written to, not replaced.
    if std::fs::metadata(path).is_ok_and(|found| !found.is_file()) {
        return std::fs::OpenOptions::new()
            .write(true)
            .open(path)?
            .write_all(secret.as_bytes());
    }
    files::replace(path, secret, files::PRIVATE)
}

fn login(input: &Input) -> Outcome {
    if !input.operands.is_empty() {
        return fail("Should have no non-flag arguments.");
    }
    for name in ["method", "token-sink-file", "bearer-token-file"] {
        if nonempty_flag(input, name).is_none() {
            return fail(&format!("Missing required '-{name}' flag"));
        }
    }
    let [method, into, from] = ["method", "token-sink-file", "bearer-token-file"]
        .map(|name| nonempty_flag(input, name).unwrap_or_default());

    let mut meta = Map::new();
    for pair in input.values("meta") {
        let Some((key, value)) = pair.split_once('=') else {
            return fail(&format!(
                "invalid value {pair:?} for flag -meta: Missing \"=\" value in argument: {pair}"
            ));
        };
        meta.insert(key.to_owned(), json!(value));
    }

    let jwt = match causeway_certs::in_force::read(from) {
        Ok(text) => text.trim().to_owned(),
        Err(e) => return fail(&unread(from, &e)),
    };
    if jwt.is_empty() {
        return fail(&format!("No bearer token found in {from}"));
    }

    let mut body = json!({ "AuthMethod": method, "BearerToken": jwt });
    if !meta.is_empty() {
        body["Meta"] = Value::Object(meta);
    }
    client::run(input, "Error logging in", |api| {
        let token: Token = api
            .request("POST", "/v1/acl/login", body.to_string())?
            .document()?;
        sink(Path::new(into), &token.secret_id)
            .map_err(|e| format!("Error writing token to file sink {into}: {e}"))?;
        Ok(ExitCode::SUCCESS)
    })
}

fn logout(input: &Input) -> Outcome {
    if !input.operands.is_empty() {
        return fail("Should have no non-flag arguments.");
    }
    client::run(input, "Error destroying token", |api| {
        api.request("POST", "/v1/acl/logout", "")?.ok()?;
        Ok(ExitCode::SUCCESS)
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// The exact output of Consul 1.8.7.
    #[test]
    fn shown_as_consul_shows_them() {
        let method = json!({
            "Name": "cm", "Type": "jwt", "DisplayName": "D", "Description": "d", "MaxTokenTTL": "5m0s",
            "TokenLocality": "local", "Config": { "ClaimMappings": { "name": "name" } }, "CreateIndex": 1, "ModifyIndex": 2,
        });
        assert_eq!(
            document::<AuthMethod>(&method).unwrap().format(false, true),
            "Name:          cm\nType:          jwt\nDisplayName:   D\nDescription:   \
             d\nMaxTokenTTL:   5m0s\nTokenLocality: local\nCreate Index:  1\nModify Index:  \
             2\nConfig:\n{\n  \"ClaimMappings\": {\n    \"name\": \"name\"\n  }\n}\n"
        );
        let listed = json!({ "Name": "cm", "Type": "jwt", "CreateIndex": 1, "ModifyIndex": 2 });
        assert_eq!(
            document::<AuthMethod>(&listed).unwrap().format(true, true),
            "cm:\n   Type:         jwt\n   Description:  \n   Create Index: 1\n   Modify Index: \
             2\n"
        );
        let rule = json!({ "ID": "x", "AuthMethod": "cm", "BindType": "service", "BindName": "b", "Selector": "" });
        assert_eq!(
            document::<BindingRule>(&rule).unwrap().format(false, false),
            "ID:           x\nAuthMethod:   cm\nDescription:  \nBindType:     service\nBindName:     b\nSelector:     \n\n"
        );
        assert!(
            document::<BindingRule>(&rule)
                .unwrap()
                .format(true, false)
                .starts_with("x:\n   AuthMethod:   cm\n")
        );
    }

    #[test]
    fn a_sink_is_its_owners_alone_even_where_a_file_of_everybody_was() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path();
        let path = dir.join("deep/sink");
        sink(&path, "one").unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o666)).unwrap();
        sink(&path, "two").unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "two");
        assert_eq!(
            std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert_eq!(
            std::fs::read_dir(dir.join("deep")).unwrap().count(),
            1,
            "nothing is left beside it"
        );
        sink(Path::new("/dev/null"), "gone").unwrap();
        assert!(!std::fs::metadata("/dev/null").unwrap().is_file());
    }
}
