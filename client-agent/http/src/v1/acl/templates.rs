//! `/v1/acl/templated-policies` and `/v1/acl/templated-policy/`.

use std::collections::BTreeMap;

use causeway_api::decode;
use causeway_api::decode::{DecodeError, Fields};
use causeway_api::documents::acl as documents;
use causeway_proto::access::{Access, DISABLED, Permission, TEMPLATES, Template};
use causeway_proto::acl::TemplatedPolicy;
use http::StatusCode;

use super::json::policy_document;
use crate::call::Call;
use crate::message::failure::Failure;
use crate::message::reply::Reply;

/// Schema of templates with the variable `Name`.
const SCHEMA: &str = r#"{"type":"object","properties":{"name":{"type":"string","minLength":1}},"required":["name"]}"#;

fn template_document(template: &Template) -> documents::Template {
    documents::Template {
        template_name: template.name.to_owned(),
        schema: if template.has_variable() { SCHEMA } else { "" }.to_owned(),
        template: template.rules.to_owned(),
        description: template.description.to_owned(),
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
    let all = TEMPLATES
        .iter()
        .map(|template| (template.name, template_document(template)));
    call.json(&all.collect::<BTreeMap<_, _>>())
}

pub(crate) fn one(call: &Call<'_>) -> Result<Reply, Failure> {
    admitted(call)?;
    let template = Template::find(call.named("Bad request: Missing templated policy Name")?);
    let invalid = |_| Failure::bad(format!("Invalid templated policy Name: {}", call.rest));
    call.json(&template_document(template.map_err(invalid)?))
}

/// The policy that a template produces with the variables in the body.
pub(crate) fn preview(call: &Call<'_>) -> Result<Reply, Failure> {
    admitted(call)?;
    let template = call
        .named("Bad request: Missing templated policy Name")?
        .to_owned();
    let refused =
        |e: DecodeError| Failure::bad(format!("Bad request: Failed to decode request body: {e}"));
    let name = match call.body.is_empty() {
        true => String::new(),
        false => {
            let value = decode::parse(&call.body).map_err(refused)?;
            Fields::of(&value, false)
                .and_then(|fields| fields.text("Name"))
                .map_err(refused)?
        }
    };
    let policy = TemplatedPolicy {
        template,
        name,
        datacenters: Vec::new(),
    }
    .policy();
    call.json(&policy_document(
        &policy.map_err(|error| Failure::bad(error.to_string()))?,
        false,
    ))
}
