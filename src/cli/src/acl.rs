//! `acl bootstrap`, `acl token`, `acl policy`, `acl role`, `acl set-agent-token`. Texts, columns and exit codes are Consul's.

pub mod login;
pub(crate) mod primary;
pub(crate) mod templates;
pub(crate) mod translate;

use std::process::ExitCode;

use causeway_proto::access::ANONYMOUS;
use serde_json::{Value, json};

use super::args::printable::printable;
use super::args::{Command, Flag, Input, NAMESPACE, flag, print_out};
use super::client::{self, Api, ApiError, escape};

pub(super) const FORMAT: Flag = flag("format", "pretty|json", "Output format. Default: pretty.");
pub(super) const META: Flag = flag("meta", "", "Show indexes and the hash.");
const ID: Flag = flag("id", "string", "ID or unique prefix of one.");
const NAME: Flag = flag("name", "string", "Name.");
pub(super) const DESCRIPTION: Flag = flag("description", "string", "Description.");
const POLICY_ID: Flag = flag("policy-id", "string", "ID of a policy; repeatable.");
const POLICY_NAME: Flag = flag("policy-name", "string", "Name of a policy; repeatable.");
const ROLE_ID: Flag = flag("role-id", "string", "ID of a role; repeatable.");
const ROLE_NAME: Flag = flag("role-name", "string", "Name of a role; repeatable.");
const SERVICE: Flag = flag("service-identity", "NAME[:DC,DC...]", "Service identity; repeatable.");
const NODE: Flag = flag("node-identity", "NAME:DC", "Node identity; repeatable.");
const RULES: Flag = flag("rules", "text", "Rules; @FILE reads a file, - standard input.");
const VALID: Flag = flag("valid-datacenter", "name", "Datacenter in which it is valid; repeatable. Default: all.");
pub(super) const NO_MERGE: Flag = flag("no-merge", "", "Clear fields that are not given.");

macro_rules! rows {
    ($($name:ident = $command:literal, $operands:literal, $about:literal, [$($flag:expr),*], $run:expr;)*) => {$(
        /// As in `about`.
        pub static $name: Command = Command {
            name: $command, operands: $operands, about: $about, more: "", flags: &[$($flag),*], http: true, run: $run,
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
    TOKEN_LIST = "acl token list", "", "List tokens, without secrets", [FORMAT, META, NAMESPACE], |input| list(input, &TOKEN);
    TOKEN_READ = "acl token read", "", "Show a token", [ID, flag("self", "", "Use the token of the request."), flag("expanded", "", "Show its policies and roles, too."), FORMAT, META, NAMESPACE], token_read;
    TOKEN_UPDATE = "acl token update", "", "Change a token",
        [
            ID, DESCRIPTION, POLICY_ID, POLICY_NAME, ROLE_ID, ROLE_NAME, SERVICE, NODE, templates::TEMPLATE, templates::VARIABLE, FORMAT, META,
            flag("merge-policies", "", "Add to the policies instead of replacing them."),
            flag("merge-roles", "", "Add to the roles."),
            flag("merge-service-identities", "", "Add to the service identities."),
            flag("merge-node-identities", "", "Add to the node identities."),
            flag("upgrade-legacy", "", "Rejected: tokens have no rules of their own any more."), NAMESPACE
        ],
        token_update;
    TOKEN_CLONE = "acl token clone", "", "Clone a token", [ID, DESCRIPTION, FORMAT, META, NAMESPACE], token_clone;
    TOKEN_DELETE = "acl token delete", "", "Delete a token", [ID, NAMESPACE], |input| delete(input, &TOKEN);
    POLICY_CREATE = "acl policy create", "", "Create a policy",
        [
            NAME, DESCRIPTION, RULES, VALID, FORMAT, META, NAMESPACE,
            flag("from-token", "string", "Rejected: tokens have no rules of their own any more."), flag("token-secret", "", "Rejected.")
        ],
        policy_create;
    POLICY_LIST = "acl policy list", "", "List policies", [FORMAT, META, NAMESPACE], |input| list(input, &POLICY);
    POLICY_READ = "acl policy read", "", "Show a policy", [ID, NAME, FORMAT, META, NAMESPACE], |input| read(input, &POLICY);
    POLICY_UPDATE = "acl policy update", "", "Change a policy", [ID, NAME, DESCRIPTION, RULES, VALID, NO_MERGE, FORMAT, META, NAMESPACE], policy_update;
    POLICY_DELETE = "acl policy delete", "", "Delete a policy", [ID, NAME, NAMESPACE], |input| delete(input, &POLICY);
    ROLE_CREATE = "acl role create", "", "Create a role", [NAME, DESCRIPTION, POLICY_ID, POLICY_NAME, SERVICE, NODE, FORMAT, META, NAMESPACE], role_create;
    ROLE_LIST = "acl role list", "", "List roles", [FORMAT, META, NAMESPACE], |input| list(input, &ROLE);
    ROLE_READ = "acl role read", "", "Show a role", [ID, NAME, FORMAT, META, NAMESPACE], |input| read(input, &ROLE);
    ROLE_UPDATE = "acl role update", "", "Change a role", [ID, NAME, DESCRIPTION, POLICY_ID, POLICY_NAME, SERVICE, NODE, NO_MERGE, FORMAT, META, NAMESPACE], role_update;
    ROLE_DELETE = "acl role delete", "", "Delete a role", [ID, NAME, NAMESPACE], |input| delete(input, &ROLE);
}

/// Kind of object, for code that all three kinds share.
struct ObjectKind {
    /// Singular, in paths and texts.
    one: &'static str,
    many: &'static str,
    id: &'static str,
    /// Formats an object: (object, as a list entry, with metadata).
    show: fn(&Value, bool, bool) -> String,
}

static TOKEN: ObjectKind = ObjectKind { one: "token", many: "tokens", id: "AccessorID", show: show_token };
static POLICY: ObjectKind = ObjectKind { one: "policy", many: "policies", id: "ID", show: show_policy };
static ROLE: ObjectKind = ObjectKind { one: "role", many: "roles", id: "ID", show: show_role };

pub(super) fn misuse(text: &str) -> ExitCode {
    eprintln!("{text}");
    ExitCode::FAILURE
}

pub(super) fn text<'a>(value: &'a Value, key: &str) -> &'a str {
    value[key].as_str().unwrap_or_default()
}

fn entries<'a>(value: &'a Value, key: &str) -> impl Iterator<Item = &'a Value> {
    value[key].as_array().into_iter().flatten()
}

/// Appends the links and identities of a token or role, with this indentation.
fn show_links(value: &Value, before: &str, out: &mut String) {
    let mut part = |title: &str, lines: Vec<String>| {
        if !lines.is_empty() {
            out.push_str(&format!("{before}{title}:\n"));
            lines.iter().for_each(|line| out.push_str(&format!("{before}   {line}\n")));
        }
    };
    let links = |key: &str| entries(value, key).map(|l| format!("{} - {}", text(l, "ID"), text(l, "Name"))).collect();
    part("Policies", links("Policies"));
    part("Roles", links("Roles"));
    let services = entries(value, "ServiceIdentities").map(|identity| {
        let dcs: Vec<&str> = entries(identity, "Datacenters").filter_map(Value::as_str).collect();
        let dcs = if dcs.is_empty() { "all".to_owned() } else { dcs.join(", ") };
        format!("{} (Datacenters: {dcs})", text(identity, "ServiceName"))
    });
    part("Service Identities", services.collect());
    let nodes = entries(value, "NodeIdentities");
    part(
        "Node Identities",
        nodes.map(|n| format!("{} (Datacenter: {})", text(n, "NodeName"), text(n, "Datacenter"))).collect(),
    );
    let templated = entries(value, "TemplatedPolicies").map(|of| {
        let dcs: Vec<&str> = entries(of, "Datacenters").filter_map(Value::as_str).collect();
        let dcs = if dcs.is_empty() { "all".to_owned() } else { dcs.join(", ") };
        let name = text(&of["TemplateVariables"], "Name");
        let name = if name.is_empty() { String::new() } else { format!("Name: {name}, ") };
        format!("{} ({name}Datacenters: {dcs})", text(of, "TemplateName"))
    });
    part("Templated Policies", templated.collect());
}

fn show_meta(value: &Value, before: &str, width: usize, out: &mut String) {
    for (title, shown) in [
        ("Hash:", text(value, "Hash").to_owned()),
        ("Create Index:", value["CreateIndex"].to_string()),
        ("Modify Index:", value["ModifyIndex"].to_string()),
    ] {
        out.push_str(&format!("{before}{title:width$}{shown}\n"));
    }
}

/// Formats a time as Go does.
fn go_time(rfc3339: &str) -> String {
    format!("{} +0000 UTC", rfc3339.trim_end_matches('Z').replace('T', " "))
}

fn show_token(value: &Value, listed: bool, meta: bool) -> String {
    let mut out = format!("AccessorID:       {}\n", text(value, "AccessorID"));
    if !listed {
        out.push_str(&format!("SecretID:         {}\n", text(value, "SecretID")));
    }
    out.push_str(&format!("Description:      {}\n", text(value, "Description")));
    out.push_str(&format!("Local:            {}\n", value["Local"].as_bool().unwrap_or_default()));
    if !text(value, "AuthMethod").is_empty() {
        out.push_str(&format!("Auth Method:      {}\n", text(value, "AuthMethod")));
    }
    out.push_str(&format!("Create Time:      {}\n", go_time(text(value, "CreateTime"))));
    if let Some(at) = value["ExpirationTime"].as_str() {
        out.push_str(&format!("Expiration Time:  {}\n", go_time(at)));
    }
    if listed {
        out.push_str("Legacy:           false\n");
    }
    if meta {
        show_meta(value, "", 18, &mut out);
    }
    show_links(value, "", &mut out);
    out.push('\n');
    out
}

fn datacenters(value: &Value) -> String {
    entries(value, "Datacenters").filter_map(Value::as_str).collect::<Vec<_>>().join(", ")
}

fn show_policy(value: &Value, listed: bool, meta: bool) -> String {
    let before = if listed { "   " } else { "" };
    let mut out = String::new();
    if listed {
        out.push_str(&format!("{}:\n   ID:           {}\n", text(value, "Name"), text(value, "ID")));
    } else {
        out.push_str(&format!("ID:           {}\nName:         {}\n", text(value, "ID"), text(value, "Name")));
    }
    out.push_str(&format!("{before}Description:  {}\n", text(value, "Description")));
    out.push_str(&format!("{before}Datacenters:  {}\n", datacenters(value)));
    if meta {
        show_meta(value, before, 14, &mut out);
    }
    if !listed {
        out.push_str(&format!("Rules:\n{}\n", text(value, "Rules")));
    }
    out
}

fn show_role(value: &Value, listed: bool, meta: bool) -> String {
    let before = if listed { "   " } else { "" };
    let mut out = String::new();
    if listed {
        out.push_str(&format!("{}:\n   ID:           {}\n", text(value, "Name"), text(value, "ID")));
    } else {
        out.push_str(&format!("ID:           {}\nName:         {}\n", text(value, "ID"), text(value, "Name")));
    }
    out.push_str(&format!("{before}Description:  {}\n", text(value, "Description")));
    if meta {
        show_meta(value, before, 14, &mut out);
    }
    show_links(value, before, &mut out);
    if !listed {
        out.push('\n');
    }
    out
}

/// Formats an object as requested.
fn formatted(input: &Input, value: &Value, show: impl Fn(&Value) -> String) -> Result<String, String> {
    match input.value("format").unwrap_or("pretty") {
        "pretty" => Ok(printable(&show(value)).into_owned()),
        "json" => match indented(value) {
            Some(text) => Ok(format!("{text}\n")),
            None => Err("the answer cannot be shown".to_owned()),
        },
        other => Err(format!("Unknown format: {other}\n\nValid formats are: pretty, json")),
    }
}

/// Prints an object in the requested format.
pub(super) fn shown(input: &Input, value: &Value, show: impl Fn(&Value) -> String) -> ExitCode {
    match formatted(input, value, show) {
        Ok(text) => print_out(&text),
        Err(text) => return misuse(&text),
    }
    ExitCode::SUCCESS
}

fn indented(value: &Value) -> Option<String> {
    use serde::Serialize;
    let mut out = Vec::new();
    let formatter = serde_json::ser::PrettyFormatter::with_indent(b"    ");
    value.serialize(&mut serde_json::Serializer::with_formatter(&mut out, formatter)).ok()?;
    String::from_utf8(out).ok()
}

fn bootstrap(input: &Input) -> ExitCode {
    let read = |file: &str| match file {
        "-" => std::io::read_to_string(std::io::stdin()).map_err(|e| e.to_string()),
        file => std::fs::read_to_string(file).map_err(|e| format!("{file}: {e}")),
    };
    let body = match input.operands.as_slice() {
        [] => String::new(),
        [file] => match read(file) {
            Ok(secret) => json!({ "BootstrapSecret": secret.trim() }).to_string(),
            Err(e) => return misuse(&format!("Error loading the secret: {e}")),
        },
        more => return misuse(&format!("Too many arguments (expected at most 1, got {})", more.len())),
    };
    client::run(input, "Failed ACL bootstrapping", |api| {
        let made = api.request("PUT", "/v1/acl/bootstrap", body)?.json()?;
        Ok(shown(input, &made, |it| show_token(it, false, false)))
    })
}

fn set_agent_token(input: &Input) -> ExitCode {
    let [of, secret] = input.operands.as_slice() else { return misuse("Incorrect number of arguments") };
    let path = match of.as_str() {
        "default" | "agent" | "replication" | "dns" | "config_file_service_registration" => of.as_str(),
        "master" | "recovery" => "agent_master",
        _ => return misuse("Unknown token type"),
    };
    client::run(input, &format!("Failed to set ACL token {of:?}"), |api| {
        api.put(&format!("/v1/agent/token/{path}"), json!({ "Token": secret }).to_string())?;
        print_out(&format!("ACL token {of:?} set successfully\n"));
        Ok(ExitCode::SUCCESS)
    })
}

/// Links to policies or roles from flags, by ID and by name.
fn links(input: &Input, what: &str) -> Vec<Value> {
    let (id, name) = if what == "role" { ("role-id", "role-name") } else { ("policy-id", "policy-name") };
    let names = input.values(name).iter().map(|name| json!({ "Name": name }));
    names.chain(input.values(id).iter().map(|id| json!({ "ID": id }))).collect()
}

fn services(input: &Input) -> Vec<Value> {
    let one = |text: &String| match text.split_once(':') {
        None => json!({ "ServiceName": text }),
        Some((name, dcs)) => json!({ "ServiceName": name, "Datacenters": dcs.split(',').collect::<Vec<_>>() }),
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

fn list(input: &Input, sort: &ObjectKind) -> ExitCode {
    client::run(input, &format!("Failed to retrieve the {} list", sort.one), |api| {
        let all = api.get(&format!("/v1/acl/{}", sort.many))?;
        let show = |all: &Value| -> String {
            let items = all.as_array().into_iter().flatten().map(|it| (sort.show)(it, true, input.on("meta")));
            let text = items.collect::<String>();
            // Each token already ends with an empty line.
            if sort.one == "token" || text.is_empty() { text } else { text + "\n" }
        };
        Ok(shown(input, &all, show))
    })
}

/// Error when resolving an ID or name.
enum LookupError {
    Words(String),
    Api(ApiError),
}

/// A complete ID; for tokens also the word `anonymous`, as in Consul.
fn known_id<'a>(sort: &ObjectKind, id: &'a str) -> Option<&'a str> {
    if sort.one == "token" && id == "anonymous" { Some(ANONYMOUS) } else { Some(id).filter(|id| id.len() == 36) }
}

/// Resolves an ID, a unique prefix of one, or a name.
fn find(api: &Api, input: &Input, sort: &ObjectKind) -> Result<String, LookupError> {
    if let Some(id) = input.value("id").filter(|id| !id.is_empty()) {
        if let Some(id) = known_id(sort, id) {
            return Ok(id.to_owned());
        }
        let all = api.get(&format!("/v1/acl/{}", sort.many)).map_err(LookupError::Api)?;
        let all = all.as_array().cloned().unwrap_or_default();
        let mut found = all.iter().map(|it| text(it, sort.id)).filter(|found| found.starts_with(id));
        return match (found.next(), found.next()) {
            (Some(only), None) => Ok(only.to_owned()),
            (None, _) => Err(LookupError::Words(format!("No such {} ID with prefix: {id}", sort.one))),
            _ => Err(LookupError::Words(format!("{} ID is not unique", sort.one))),
        };
    }
    let name = input.value("name").unwrap_or_default();
    let all = api.get(&format!("/v1/acl/{}", sort.many)).map_err(LookupError::Api)?;
    let found = entries_of(&all).find(|it| text(it, "Name") == name).map(|it| text(it, sort.id).to_owned());
    found.ok_or_else(|| LookupError::Words(format!("No such {} with name {name}", sort.one)))
}

fn entries_of(all: &Value) -> impl Iterator<Item = &Value> {
    all.as_array().into_iter().flatten()
}

/// Resolves the object in the flags, and runs `body` with its ID.
fn with(
    input: &Input,
    sort: &ObjectKind,
    words: &str,
    body: impl FnOnce(&Api, &str) -> Result<ExitCode, ApiError>,
) -> ExitCode {
    let said = |name: &str| input.value(name).is_some_and(|v| !v.is_empty());
    if sort.one == "token" && !said("id") {
        return misuse("Must specify the -id parameter");
    }
    if !said("id") && !said("name") {
        return misuse("Must specify either the -id or -name parameters");
    }
    client::run(input, words, |api| match find(api, input, sort) {
        Ok(id) => body(api, &id),
        Err(LookupError::Api(error)) => Err(error),
        Err(LookupError::Words(text)) => Ok(misuse(&format!("Error determining {} ID: {text}", sort.one))),
    })
}

fn read(input: &Input, sort: &ObjectKind) -> ExitCode {
    with(input, sort, &format!("Error reading {}", sort.one), |api, id| {
        let it = api.get(&format!("/v1/acl/{}/{}", sort.one, escape(id, false)))?;
        Ok(shown(input, &it, |it| (sort.show)(it, false, input.on("meta"))))
    })
}

fn delete(input: &Input, sort: &ObjectKind) -> ExitCode {
    with(input, sort, &format!("Error deleting {}", sort.one), |api, id| {
        api.request("DELETE", &format!("/v1/acl/{}/{}", sort.one, escape(id, false)), "")?.ok()?;
        let mut what = sort.one.to_owned();
        what[..1].make_ascii_uppercase();
        print_out(&format!("{what} {id:?} deleted successfully\n"));
        Ok(ExitCode::SUCCESS)
    })
}

fn put(input: &Input, api: &Api, sort: &ObjectKind, id: &str, body: &Value) -> Result<ExitCode, ApiError> {
    let path = if id.is_empty() { String::new() } else { format!("/{}", escape(id, false)) };
    let made = api.request("PUT", &format!("/v1/acl/{}{path}", sort.one), body.to_string())?.json()?;
    Ok(shown(input, &made, |it| (sort.show)(it, false, input.on("meta"))))
}

fn token_create(input: &Input) -> ExitCode {
    let nodes = match nodes(input) {
        Ok(nodes) => nodes,
        Err(e) => return misuse(&e),
    };
    let templated = match templates::of_flags(input) {
        Ok(templated) => templated,
        Err(e) => return misuse(&e),
    };
    let (policies, roles, services) = (links(input, "policy"), links(input, "role"), services(input));
    if [&policies, &roles, &services, &nodes, &templated].iter().all(|given| given.is_empty()) {
        return misuse(
            "Cannot create a token without specifying -policy-name, -policy-id, -role-name, -role-id, -service-identity, or -node-identity at least once",
        );
    }
    let mut body = json!({
        "Description": input.value("description").unwrap_or_default(), "Local": input.on("local"), "Policies": policies,
        "Roles": roles, "ServiceIdentities": services, "NodeIdentities": nodes, "TemplatedPolicies": templated,
    });
    for (flag, key) in [("accessor", "AccessorID"), ("secret", "SecretID"), ("expires-ttl", "ExpirationTTL")] {
        if let Some(value) = input.value(flag) {
            body[key] = json!(value);
        }
    }
    client::run(input, "Failed to create new token", |api| put(input, api, &TOKEN, "", &body))
}

fn token_read(input: &Input) -> ExitCode {
    let expanded = if input.on("expanded") { "?expanded=true" } else { "" };
    let show = |it: &Value| {
        let mut out = show_token(it, false, input.on("meta"));
        for (title, key, one) in [
            ("Policy", "ExpandedPolicies", show_policy as fn(&Value, bool, bool) -> String),
            ("Role", "ExpandedRoles", show_role),
        ] {
            for item in entries(it, key) {
                out.push_str(&format!(
                    "=== {title}: {} ===\n{}\n",
                    text(item, "Name"),
                    one(item, false, false).trim_end()
                ));
            }
        }
        out
    };
    if input.on("self") {
        return client::run(input, "Error reading token", |api| {
            Ok(shown(input, &api.get(&format!("/v1/acl/token/self{expanded}"))?, show))
        });
    }
    with(input, &TOKEN, "Error reading token", |api, id| {
        Ok(shown(input, &api.get(&format!("/v1/acl/token/{}{expanded}", escape(id, false)))?, show))
    })
}

/// Replaces a list in an object, or appends to it (`merge`).
fn changed(value: &mut Value, key: &str, said: Vec<Value>, merge: bool) {
    let mut all = if merge { value[key].as_array().cloned().unwrap_or_default() } else { Vec::new() };
    all.extend(said);
    value[key] = Value::Array(all);
}

fn token_update(input: &Input) -> ExitCode {
    if input.on("upgrade-legacy") {
        return misuse("Can't use -upgrade-legacy on a non-legacy token");
    }
    let nodes = match nodes(input) {
        Ok(nodes) => nodes,
        Err(e) => return misuse(&e),
    };
    let templated = match templates::of_flags(input) {
        Ok(templated) => templated,
        Err(e) => return misuse(&e),
    };
    with(input, &TOKEN, "Failed to update token", |api, id| {
        let mut it = api.get(&format!("/v1/acl/token/{}", escape(id, false)))?;
        if let Some(text) = input.value("description") {
            it["Description"] = json!(text);
        }
        changed(&mut it, "Policies", links(input, "policy"), input.on("merge-policies"));
        changed(&mut it, "Roles", links(input, "role"), input.on("merge-roles"));
        changed(&mut it, "ServiceIdentities", services(input), input.on("merge-service-identities"));
        changed(&mut it, "NodeIdentities", nodes, input.on("merge-node-identities"));
        if !templated.is_empty() {
            changed(&mut it, "TemplatedPolicies", templated, false);
        }
        put(input, api, &TOKEN, id, &it)
    })
}

fn token_clone(input: &Input) -> ExitCode {
    with(input, &TOKEN, "Error cloning token", |api, id| {
        let body = json!({ "Description": input.value("description").unwrap_or_default() });
        let path = format!("/v1/acl/token/{}/clone", escape(id, false));
        let made = api.request("PUT", &path, body.to_string())?.json()?;
        Ok(shown(input, &made, |it| show_token(it, false, input.on("meta"))))
    })
}

fn policy_create(input: &Input) -> ExitCode {
    let Some(name) = input.value("name").filter(|n| !n.is_empty()) else {
        return misuse("Missing require '-name' flag");
    };
    if input.value("from-token").is_some() || input.on("token-secret") {
        return misuse(&format!("Error loading rules: {}", self::translate::NO_RULES));
    }
    let rules = match rules(input) {
        Ok(rules) => rules.unwrap_or_default(),
        Err(e) => return misuse(&e),
    };
    let body = json!({
        "Name": name, "Description": input.value("description").unwrap_or_default(), "Rules": rules,
        "Datacenters": input.values("valid-datacenter"),
    });
    client::run(input, "Failed to create new policy", |api| put(input, api, &POLICY, "", &body))
}

/// The current object, or with `-no-merge` an empty one, with the name and description from the flags.
fn begun(input: &Input, api: &Api, sort: &ObjectKind, id: &str) -> Result<Value, ApiError> {
    let mut it = api.get(&format!("/v1/acl/{}/{}", sort.one, escape(id, false)))?;
    if input.on("no-merge") {
        it = json!({ "Name": it["Name"] });
    }
    for (flag, key) in [("name", "Name"), ("description", "Description")] {
        if let Some(text) = input.value(flag).filter(|text| !text.is_empty()) {
            it[key] = json!(text);
        }
    }
    Ok(it)
}

fn policy_update(input: &Input) -> ExitCode {
    let rules = match rules(input) {
        Ok(rules) => rules,
        Err(e) => return misuse(&e),
    };
    with(input, &POLICY, "Error updating policy", |api, id| {
        let mut it = begun(input, api, &POLICY, id)?;
        if let Some(rules) = rules {
            it["Rules"] = json!(rules);
        }
        if !input.values("valid-datacenter").is_empty() {
            it["Datacenters"] = json!(input.values("valid-datacenter"));
        }
        put(input, api, &POLICY, id, &it)
    })
}

fn role_create(input: &Input) -> ExitCode {
    let Some(name) = input.value("name").filter(|n| !n.is_empty()) else {
        return misuse("Missing require '-name' flag");
    };
    let nodes = match nodes(input) {
        Ok(nodes) => nodes,
        Err(e) => return misuse(&e),
    };
    let templated = match templates::of_flags(input) {
        Ok(templated) => templated,
        Err(e) => return misuse(&e),
    };
    let (policies, services) = (links(input, "policy"), services(input));
    if [&policies, &services, &nodes, &templated].iter().all(|given| given.is_empty()) {
        return misuse(
            "Cannot create a role without specifying -policy-name, -policy-id, -service-identity, or -node-identity at least once",
        );
    }
    let body = json!({
        "Name": name, "Description": input.value("description").unwrap_or_default(), "Policies": policies,
        "ServiceIdentities": services, "NodeIdentities": nodes, "TemplatedPolicies": templated,
    });
    client::run(input, "Failed to create new role", |api| put(input, api, &ROLE, "", &body))
}

fn role_update(input: &Input) -> ExitCode {
    if input.value("id").is_none_or(str::is_empty) {
        return misuse("Cannot update a role without specifying the -id parameter");
    }
    let nodes = match nodes(input) {
        Ok(nodes) => nodes,
        Err(e) => return misuse(&e),
    };
    let templated = match templates::of_flags(input) {
        Ok(templated) => templated,
        Err(e) => return misuse(&e),
    };
    with(input, &ROLE, "Error updating role", |api, id| {
        let mut it = begun(input, api, &ROLE, id)?;
        let merge = !input.on("no-merge");
        changed(&mut it, "Policies", links(input, "policy"), merge);
        changed(&mut it, "ServiceIdentities", services(input), merge);
        changed(&mut it, "NodeIdentities", nodes, merge);
        changed(&mut it, "TemplatedPolicies", templated, merge);
        put(input, api, &ROLE, id, &it)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_anonymous_token_is_known_by_its_name() {
        assert_eq!(known_id(&TOKEN, "anonymous"), Some("00000000-0000-0000-0000-000000000002"));
        assert_eq!((known_id(&POLICY, "anonymous"), known_id(&TOKEN, "0000")), (None, None));
    }

    /// Rules may not hide a part of themselves from the reader.
    #[test]
    fn rules_steer_no_terminal() {
        let policy = json!({ "Name": "web", "Rules": "operator = \"write\"\rkey \"\" {}\r\n" });
        let text = formatted(&Input::default(), &policy, |it| show_policy(it, false, false)).unwrap();
        assert!(text.ends_with("operator = \"write\"\\x0dkey \"\" {}\r\n\n"), "{text}");
    }

    /// The exact output of Consul 1.8.7.
    #[test]
    fn shown_as_consul_shows_them() {
        let policy = json!({ "ID": "1", "Name": "cli", "Description": "d", "Datacenters": ["dc1"], "Rules": "r" });
        let whole = "ID:           1\nName:         cli\nDescription:  d\nDatacenters:  dc1\nRules:\nr\n";
        assert_eq!(show_policy(&policy, false, false), whole);
        assert_eq!(
            show_policy(&policy, true, false),
            "cli:\n   ID:           1\n   Description:  d\n   Datacenters:  dc1\n"
        );
        let role = json!({
            "ID": "2", "Name": "clir", "Description": "", "Policies": [{ "ID": "1", "Name": "cli" }],
            "ServiceIdentities": [{ "ServiceName": "web", "Datacenters": ["dc1"] }],
            "NodeIdentities": [{ "NodeName": "n1", "Datacenter": "dc1" }],
        });
        assert_eq!(
            show_role(&role, false, false),
            "ID:           2\nName:         clir\nDescription:  \nPolicies:\n   1 - cli\nService Identities:\n   web (Datacenters: dc1)\n\
             Node Identities:\n   n1 (Datacenter: dc1)\n\n"
        );
        let token = json!({
            "AccessorID": "a", "SecretID": "s", "Description": "t", "Local": false, "CreateTime": "2026-11-22T02:18:38.380136768Z",
            "ExpirationTime": "2026-11-22T03:18:38.380136768Z", "ServiceIdentities": [{ "ServiceName": "web" }],
        });
        assert_eq!(
            show_token(&token, false, false),
            "AccessorID:       a\nSecretID:         s\nDescription:      t\nLocal:            false\n\
             Create Time:      2026-11-22 02:18:38.380136768 +0000 UTC\nExpiration Time:  2026-11-22 03:18:38.380136768 +0000 UTC\n\
             Service Identities:\n   web (Datacenters: all)\n\n"
        );
    }
}
