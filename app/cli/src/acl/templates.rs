//! `acl templated-policy list | preview | read`, and the flags for templated policies of tokens and
//! roles.

use std::collections::BTreeMap;

use causeway_api::documents::acl::{Policy, Template};
use serde_json::{Value, json};

use super::format::AclObject;
use super::print_response;
use crate::args::{Command, FORMAT, Flag, Input, Outcome, Rest, flag};
use crate::client;
use crate::client::escape;

/// Selects a templated policy.
pub(super) const TEMPLATE: Flag = flag(
    "templated-policy",
    "string",
    "Templated policy, such as builtin/dns.",
);
/// Sets the variable of the templated policy.
pub(super) const VARIABLE: Flag = flag(
    "var",
    "name:value",
    "Variable of the templated policy, where it has one, such as name:web.",
);

const NAME: Flag = flag("name", "string", "Name of the templated policy.");

/// `acl templated-policy list`.
pub static LIST: Command = Command {
    name: "acl templated-policy list",
    operands: "",
    rest: Rest::Flags,
    about: "List templated policies",
    more: "",
    flags: &[FORMAT],
    http: true,
    run: list,
};
/// `acl templated-policy preview`.
pub static PREVIEW: Command = Command {
    name: "acl templated-policy preview",
    operands: "",
    rest: Rest::Flags,
    about: "Show the policy that a templated policy gives",
    more: "",
    flags: &[NAME, VARIABLE, FORMAT],
    http: true,
    run: preview,
};
/// `acl templated-policy read`.
pub static READ: Command = Command {
    name: "acl templated-policy read",
    operands: "",
    rest: Rest::Flags,
    about: "Show a templated policy",
    more: "",
    flags: &[NAME, FORMAT],
    http: true,
    run: read,
};

/// Value of the variable `name`; empty: not given.
fn variable(input: &Input) -> Result<&str, String> {
    let argument = match input.values("var") {
        [] => return Ok(""),
        [argument] => argument,
        _ => return Err("-var is given more than once: there is one variable, name".into()),
    };
    match argument.split_once(':') {
        Some((name, value)) if name.eq_ignore_ascii_case("name") => Ok(value),
        _ => Err(format!("invalid -var {argument:?}: write name:VALUE")),
    }
}

fn variables(name: &str) -> Value {
    if name.is_empty() {
        json!({})
    } else {
        json!({ "Name": name })
    }
}

/// The templated policy in the flags, in the API's format.
pub(super) fn of_flags(input: &Input) -> Result<Vec<Value>, String> {
    let Some(name) = input.value("templated-policy") else {
        return Ok(Vec::new());
    };
    Ok(vec![
        json!({ "TemplateName": name, "TemplateVariables": variables(variable(input)?) }),
    ])
}

fn show(template: &Template) -> String {
    let variables = if template.schema.is_empty() {
        "None"
    } else {
        "\n\tName: String - Required"
    };
    format!(
        "Name:            {}\nDescription:     {}\nInput variables: {variables}\nRaw Template:\n{}\n",
        template.template_name, template.description, template.template,
    )
}

fn list(input: &Input) -> Outcome {
    client::run(
        input,
        "Failed to retrieve the templated policies list",
        |api| {
            let found = api.get("/v1/acl/templated-policies")?;
            let names = |all: &BTreeMap<String, Template>| {
                all.keys()
                    .map(|name| format!("{name}\n"))
                    .collect::<String>()
            };
            print_response(input, &found, names)
        },
    )
}

fn read(input: &Input) -> Outcome {
    let name = input
        .value("name")
        .ok_or("Must specify the -name parameter")?;
    client::run(
        input,
        &format!("Error reading templated policy {name:?}"),
        |api| {
            let found = api.get(&format!(
                "/v1/acl/templated-policy/name/{}",
                escape(name, true)
            ))?;
            print_response(input, &found, show)
        },
    )
}

fn preview(input: &Input) -> Outcome {
    let name = input
        .value("name")
        .ok_or("Must specify the -name parameter")?;
    let value = variable(input)?;
    client::run(
        input,
        "Failed to generate the templated policy preview",
        |api| {
            let path = format!("/v1/acl/templated-policy/preview/{}", escape(name, true));
            let made = api
                .request("POST", &path, variables(value).to_string())?
                .json()?;
            print_response(input, &made, |policy: &Policy| policy.format(false, false))
        },
    )
}
