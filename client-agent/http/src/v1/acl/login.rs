//! `/v1/acl/auth-method`, `binding-rule`, `login` and `logout`.

use causeway_api::decode;
use causeway_api::decode::{DecodeError, Fields};
use causeway_api::documents::acl as documents;
use causeway_proto::acl::acl_client::AclClient;
use causeway_proto::acl::{AuthMethod, BindingRule, LoginRequest, LogoutRequest};
use causeway_proto::meta::Meta;
use causeway_util::duration;
use http::StatusCode;
use serde_json::Value;

use super::json::{read_variable, variables_document};
use crate::call::{Call, call_once};
use crate::message::failure::Failure;
use crate::message::reply::Reply;

/// Refuses unknown fields, in Consul's words.
fn only(fields: &Fields<'_>, known: &[&str]) -> Result<(), DecodeError> {
    match fields.unknown(known) {
        Some(field @ "Namespace") => Err(DecodeError(format!(
            "json: unknown field {field:?} - Namespaces are a Consul Enterprise feature"
        ))),
        _ => fields.only(known),
    }
}

/// A duration as Go prints it; `None`: zero.
fn go_duration(ns: i64) -> Option<String> {
    let text = duration::format(std::time::Duration::from_nanos(ns.unsigned_abs()));
    (ns != 0).then(|| if ns < 0 { format!("-{text}") } else { text })
}

/// `listed`: in a list, without the configuration.
pub(super) fn method_document(method: &AuthMethod, listed: bool) -> documents::AuthMethod {
    documents::AuthMethod {
        max_token_ttl: go_duration(method.max_token_ttl_ns),
        name: method.name.clone(),
        r#type: method.r#type.clone(),
        display_name: method.display_name.clone(),
        description: method.description.clone(),
        token_locality: method.token_locality.clone(),
        token_name_format: method.token_name_format.clone(),
        // It was checked when it was written.
        config: (!listed).then(|| serde_json::from_str(&method.config).unwrap_or_default()),
        create_index: method.create_index,
        modify_index: method.modify_index,
    }
}

pub(super) fn rule_document(rule: &BindingRule) -> documents::BindingRule {
    documents::BindingRule {
        id: rule.id.clone(),
        description: rule.description.clone(),
        auth_method: rule.auth_method.clone(),
        selector: rule.selector.clone(),
        bind_type: rule.bind_type.clone(),
        bind_name: rule.bind_name.clone(),
        bind_vars: variables_document(&rule.bind_variable),
        create_index: rule.create_index,
        modify_index: rule.modify_index,
    }
}

/// Sorts the keys of all objects, as Go does, so that equal configurations have equal texts.
fn sorted(value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            let mut all: Vec<_> = fields
                .iter()
                .map(|(key, value)| (key.clone(), sorted(value)))
                .collect();
            all.sort_by(|a, b| a.0.cmp(&b.0));
            Value::Object(all.into_iter().collect())
        }
        Value::Array(all) => Value::Array(all.iter().map(sorted).collect()),
        other => other.clone(),
    }
}

pub(super) fn method(value: &Value) -> Result<AuthMethod, DecodeError> {
    let fields = Fields::of(value, false)?;
    only(
        &fields,
        &[
            "Name",
            "Type",
            "DisplayName",
            "Description",
            "MaxTokenTTL",
            "TokenLocality",
            "TokenNameFormat",
            "Config",
            "CreateIndex",
            "ModifyIndex",
        ],
    )?;

    let config = match fields.get("Config") {
        None => "{}".to_owned(),
        Some(config @ Value::Object(_)) => sorted(config).to_string(),
        Some(_) => return Err(DecodeError("Config must be an object".to_owned())),
    };
    Ok(AuthMethod {
        name: fields.text("Name")?,
        r#type: fields.text("Type")?,
        display_name: fields.text("DisplayName")?,
        description: fields.text("Description")?,
        max_token_ttl_ns: fields.nanos("MaxTokenTTL")?,
        token_locality: fields.text("TokenLocality")?,
        token_name_format: fields.text("TokenNameFormat")?,
        config,
        ..AuthMethod::default()
    })
}

pub(super) fn rule(value: &Value) -> Result<BindingRule, DecodeError> {
    let fields = Fields::of(value, false)?;
    let known = [
        "ID",
        "Description",
        "AuthMethod",
        "Selector",
        "BindType",
        "BindName",
        "BindVars",
        "CreateIndex",
        "ModifyIndex",
    ];
    only(&fields, &known)?;
    Ok(BindingRule {
        id: fields.text("ID")?,
        description: fields.text("Description")?,
        auth_method: fields.text("AuthMethod")?,
        selector: fields.text("Selector")?,
        bind_type: fields.text("BindType")?,
        bind_name: fields.text("BindName")?,
        bind_variable: read_variable(&fields, "BindVars")?,
        ..BindingRule::default()
    })
}

/// Parses the body of a login.
fn request(value: &Value) -> Result<LoginRequest, DecodeError> {
    let fields = Fields::of(value, false)?;
    only(&fields, &["AuthMethod", "BearerToken", "Meta"])?;
    Ok(LoginRequest {
        auth_method: fields.text("AuthMethod")?,
        bearer_token: fields.text("BearerToken")?,
        meta: fields.text_map("Meta")?,
    })
}

/// Returns the token that the servers created.
pub(super) async fn login(call: &Call<'_>) -> Result<causeway_proto::acl::Item, Failure> {
    let refused =
        |e: DecodeError| Failure::bad(format!("Bad request: Failed to decode request body: {e}"));
    let request = decode::parse(&call.body)
        .and_then(|value| request(&value))
        .map_err(refused)?;
    // The JWT authenticates the client, which has no token yet.
    let meta = Meta {
        token: None,
        ..call.meta()?
    };
    let (reply, _) = call_once!(call, meta, AclClient<_>, login, request)?;
    Ok(reply.item.unwrap_or_default())
}

pub(super) async fn logout(call: &Call<'_>) -> Result<Reply, Failure> {
    let meta = call.meta()?;
    if meta.token.is_none() {
        return Err(Failure::new(
            StatusCode::FORBIDDEN,
            causeway_proto::access::NOT_FOUND,
        ));
    }
    call_once!(call, meta, AclClient<_>, logout, LogoutRequest::default())?;
    call.json(&true)
}
