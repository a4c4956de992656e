//! `/v1/acl/templated-policies` and `/v1/acl/templated-policy/`.

use std::collections::BTreeMap;

use causeway_api::decode;
use causeway_api::decode::{DecodeError, Fields};
use causeway_proto::access::{Access, DISABLED, Permission, TEMPLATES, Template};
use causeway_proto::acl::TemplatedPolicy;
use http::StatusCode;
use serde::Serialize;

use super::json::PolicyJson;
use crate::call::Call;
use crate::message::failure::Failure;
use crate::message::reply::Reply;

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct TemplateJson {
    template_name: &'static str,
    schema: &'static str,
    template: &'static str,
    description: &'static str,
}

/// Schema of templates with the variable `Name`.
const SCHEMA: &str = r#"{"type":"object","properties":{"name":{"type":"string","minLength":1}},"required":["name"]}"#;

impl TemplateJson {
    fn new(template: &'static Template) -> Self {
        Self {
            template_name: template.name,
            schema: if template.has_variable() { SCHEMA } else { "" },
            template: template.rules,
            description: template.description,
        }
    }
}

fn admitted(call: &Call<'_>) -> Result<(), Failure> {
    if call.ctx.acls.is_none() {
        return Err(Failure::new(StatusCode::UNAUTHORIZED, DISABLED));
    }
    call.must(Permission::Acl(Access::Read))
}

pub(crate) fn list(call: &Call<'_>) -> Result<Reply, Failure> {
    admitted(call)?;
    let all = TEMPLATES.iter().map(|template| (template.name, TemplateJson::new(template)));
    call.json(&all.collect::<BTreeMap<_, _>>())
}

pub(crate) fn one(call: &Call<'_>) -> Result<Reply, Failure> {
    admitted(call)?;
    let template = Template::find(call.named("Bad request: Missing templated policy Name")?);
    let invalid = |_| Failure::bad(format!("Invalid templated policy Name: {}", call.rest));
    call.json(&TemplateJson::new(template.map_err(invalid)?))
}

/// The policy that a template produces with the variables in the body.
pub(crate) fn preview(call: &Call<'_>) -> Result<Reply, Failure> {
    admitted(call)?;
    let template = call.named("Bad request: Missing templated policy Name")?.to_owned();
    let refused = |e: DecodeError| Failure::bad(format!("Bad request: Failed to decode request body: {e}"));
    let name = match call.body.is_empty() {
        true => String::new(),
        false => {
            let value = decode::parse(&call.body).map_err(refused)?;
            Fields::of(&value, false).and_then(|fields| fields.text("Name")).map_err(refused)?
        }
    };
    let policy = TemplatedPolicy { template, name, datacenters: Vec::new() }.policy();
    call.json(&PolicyJson::new(&policy.map_err(|error| Failure::bad(error.to_string()))?, false))
}
