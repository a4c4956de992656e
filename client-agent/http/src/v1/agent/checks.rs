//! `/v1/agent/checks` and `/v1/agent/check/*`: checks of this agent.

use causeway_api::decode::Fields;
use causeway_api::definition::{DEFAULT_OUTPUT_MAX_SIZE, Status};
use causeway_api::render::{CheckJson, Object};
use causeway_api::values;
use causeway_api::{decode, filter_fields};
use causeway_proto::access::{Access, Authorizer};
use causeway_proto::catalog::Check;
use serde::Serialize;

use crate::call::{Call, filtered_by_name};
use crate::message::failure::Failure;
use crate::message::reply::Reply;
use crate::v1::no_effect;

pub(crate) fn list(call: &Call<'_>) -> Result<Reply, Failure> {
    let options = call.options()?;
    let local = call.ctx.registry.snapshot();
    let seen = |check: &Check| call.may(|authorizer| may(call, authorizer, check, Access::Read));
    let left_out = local.checks.values().any(|local| !seen(&local.check));
    let entries = local.checks.iter().map(|(id, local)| (id, &local.check));
    let entries = entries
        .filter(|(_, check)| seen(check))
        .map(|(id, check)| (id, CheckJson::new(check)));
    match &options.filter {
        None => call.json(&Object(entries)),
        Some(filter) => {
            filter.check(&filter_fields::CHECK)?;
            let matching = filtered_by_name(entries, filter)?;
            call.json(&Object(matching.iter().map(|(id, value)| (id, value))))
        }
    }
    .map(|reply| reply.filtered(left_out))
}

/// Whether the token has this access to the check's service, or to this node if it belongs to none.
fn may(call: &Call<'_>, authorizer: &Authorizer, check: &Check, access: Access) -> bool {
    match check.service_name.as_str() {
        "" => authorizer.node(&call.ctx.info.node_name, access),
        service => authorizer.service(service, access),
    }
}

/// Refuses clients that may not change this check.
pub(super) fn may_change(call: &Call<'_>, id: &str) -> Result<(), Failure> {
    match call.ctx.registry.snapshot().checks.get(id) {
        Some(local) if local.check.service_name.is_empty() => call.must_write_node(),
        Some(local) => call.must_write_service(&local.check.service_name),
        None if call.identity.is_some() => Err(Failure::internal(format!("Unknown check {id:?}"))),
        None => Ok(()),
    }
}

pub(crate) async fn register(call: &Call<'_>) -> Result<Reply, Failure> {
    let token = super::token(call)?;
    let (mut check, body) = decode::parse(&call.body)
        .and_then(|body| Ok((decode::check(&body, decode::BAD_CHECK_STATUS)?, body)))
        .map_err(|error| match error.0.as_str() {
            decode::BAD_CHECK_STATUS | decode::BAD_OUTPUT_SIZE => Failure::bad(error.0),
            text => Failure::bad(format!("Request decode failed: {text}")),
        })?;
    if check.name.is_empty() {
        return Err(Failure::bad("Missing check name"));
    }
    values::check_body(&body).map_err(|error| Failure::bad(format!("Invalid check: {error}")))?;

    let local = call.ctx.registry.snapshot();
    let service = local
        .services
        .get(check.service_id.as_str())
        .map(|local| local.service.name.as_str());
    // If the service does not exist, the registry refuses the check.
    service.map_or_else(
        || call.must_write_node(),
        |name| call.must_write_service(name),
    )?;
    let id = if check.id.is_empty() {
        &check.name
    } else {
        &check.id
    };
    values::check_id(id).map_err(|error| Failure::bad(format!("Invalid check: {error}")))?;
    if local.checks.contains_key(id) {
        may_change(call, id)?;
    }
    drop(local);

    if check.token.get().is_none() {
        check.token = token;
    }
    let name = check.name.clone();
    call.ctx.registry.add_check(check).await?;
    let notice = no_effect::of_checks(&[&body]);
    Ok(no_effect::report(Reply::empty(), &name, notice))
}

pub(crate) async fn deregister(call: &Call<'_>) -> Result<Reply, Failure> {
    super::token(call)?;
    if call.rest.is_empty() {
        return Err(Failure::internal("CheckID missing"));
    }
    may_change(call, &call.rest)?;
    call.ctx.registry.remove_check(call.rest.clone()).await?;
    Ok(Reply::empty())
}

async fn set(call: &Call<'_>, status: Status) -> Result<Reply, Failure> {
    super::token(call)?;
    may_change(call, &call.rest)?;
    let note = call.params.get("note").to_owned();
    call.ctx
        .registry
        .update_ttl(call.rest.clone(), status, note)
        .await?;
    Ok(Reply::empty())
}

pub(crate) async fn pass(call: &Call<'_>) -> Result<Reply, Failure> {
    set(call, Status::Passing).await
}

pub(crate) async fn warn(call: &Call<'_>) -> Result<Reply, Failure> {
    set(call, Status::Warning).await
}

pub(crate) async fn fail(call: &Call<'_>) -> Result<Reply, Failure> {
    set(call, Status::Critical).await
}

/// Result of a run.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct RunJson<'a> {
    status: &'a str,
    output: &'a str,
}

pub(crate) async fn run(call: &Call<'_>) -> Result<Reply, Failure> {
    super::token(call)?;
    may_change(call, &call.rest)?;
    let (status, output) = call.ctx.registry.run_check(call.rest.clone()).await?;
    call.json(&RunJson {
        status: status.as_str(),
        output: &output,
    })
}

/// Truncates the output to [`DEFAULT_OUTPUT_MAX_SIZE`] at a character boundary, with a note.
fn cut(output: String) -> String {
    let total = output.len();
    if total <= DEFAULT_OUTPUT_MAX_SIZE {
        return output;
    }
    let end = (0..=DEFAULT_OUTPUT_MAX_SIZE)
        .rev()
        .find(|at| output.is_char_boundary(*at))
        .unwrap_or(0);
    let truncated = output.get(..end).unwrap_or_default();
    format!(
        "{truncated} ... (captured {} of {total} bytes)",
        truncated.len()
    )
}

pub(crate) async fn update(call: &Call<'_>) -> Result<Reply, Failure> {
    super::token(call)?;
    let malformed = |error| Failure::bad(format!("Request decode failed: {error}"));
    let value = decode::parse(&call.body).map_err(malformed)?;
    let fields = Fields::of(&value, false).map_err(malformed)?;
    fields.only(&["Status", "Output"]).map_err(malformed)?;
    let status = fields.text("Status").map_err(malformed)?;
    let output = fields.text("Output").map_err(malformed)?;
    let status = Status::parse(&status)
        .ok_or_else(|| Failure::bad(format!("Invalid check status: '{status}'")))?;
    may_change(call, &call.rest)?;
    call.ctx
        .registry
        .update_ttl(call.rest.clone(), status, cut(output))
        .await?;
    Ok(Reply::empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_output_is_cut_between_characters() {
        assert_eq!(cut("ok".into()), "ok");
        let long = cut("é".repeat(4000));
        assert!(
            long.starts_with(&"é".repeat(2048)) && long.ends_with("(captured 4096 of 8000 bytes)")
        );
    }
}
