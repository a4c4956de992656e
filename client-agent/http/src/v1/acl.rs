//! `/v1/acl/*`, `/v1/internal/acl/authorize` and `/v1/agent/token/*`. The endpoints of Consul
//! before 1.4 (`create`, `update`, `destroy`, `info`, `clone`, `list`, `rules/translate`) answer
//! 410, as in Consul from 1.11 on.

mod effect;
pub(super) mod json;
mod login;
pub(crate) mod path;
pub(crate) mod templates;

use std::collections::BTreeSet;
use std::time::Duration;

use causeway_api::decode;
use causeway_api::decode::{DecodeError, Fields};
use causeway_api::documents::acl::ExpandedToken;
use causeway_api::render::Seq;
use causeway_proto::access::{Access, Authorizer, DISABLED, NOT_FOUND, TokenKind};
use causeway_proto::acl::acl_client::AclClient;
use causeway_proto::acl::item::Item as Of;
use causeway_proto::acl::{
    BootstrapRequest, DeleteRequest, GetRequest, Item, Kind, Link, ListRequest, OwnRequest, Ref,
    ReplicationRequest, SetRequest, Token,
};
use causeway_util::{duration, time};
use http::{Method, StatusCode};
use serde::Serialize;
use serde_json::Value;

use self::json::{TokenDetail, policy_document, role_document, token_document};
use self::login::{method_document, rule_document};
use self::path::AclRequest;
use crate::call::{Call, acl_failure, call_once, read};
use crate::message::access;
use crate::message::failure::Failure;
use crate::message::reply::Reply;

fn refused_as(word: &'static str) -> impl Fn(DecodeError) -> Failure {
    move |error| Failure::bad(format!("Bad request: {word} decoding failed: {error}"))
}

fn word(kind: Kind) -> &'static str {
    match kind {
        Kind::Token => "Token",
        Kind::Role => "Role",
        Kind::AuthMethod => "AuthMethod",
        Kind::BindingRule => "BindingRule",
        _ => "Policy",
    }
}

/// What Consul calls a missing ID.
fn missing(kind: Kind) -> &'static str {
    match kind {
        Kind::Token => "token ID",
        Kind::Role => "role ID",
        Kind::AuthMethod => "auth method name",
        Kind::BindingRule => "binding rule ID",
        _ => "policy ID",
    }
}

fn not_found() -> Failure {
    Failure::new(StatusCode::FORBIDDEN, NOT_FOUND)
}

/// Handles everything below `/v1/acl/`.
pub(crate) async fn answer(call: &Call<'_>) -> Result<Reply, Failure> {
    if call.ctx.acls.is_none() {
        return Err(Failure::new(StatusCode::UNAUTHORIZED, DISABLED));
    }

    let Some((route, _)) = path::find(&call.rest) else {
        return Err(Failure::not_found(""));
    };
    access::no_namespace(&call.params, call.headers)?;
    let route = match route {
        // With other methods, `ID/clone` is an ID, as in Consul.
        AclRequest::Clone(_) if *call.method != Method::PUT => AclRequest::One(
            Kind::Token,
            call.rest.strip_prefix("token/").unwrap_or_default(),
        ),
        route => route,
    };

    match (route, call.method.as_str()) {
        (AclRequest::Bootstrap, _) => bootstrap(call).await,
        (AclRequest::Replication, _) => replication(call).await,
        (AclRequest::Primary, _) => super::primary::promote(call).await,
        (AclRequest::Own, _) => own(call).await,
        (AclRequest::Clone(id), _) => clone(call, id).await,
        (AclRequest::New(kind), _) => {
            let item = decode_body(call, kind)?;
            if kind == Kind::BindingRule && !id_of(&item).is_empty() {
                return Err(Failure::bad(
                    "Bad request: BindingRule ID in URL and payload do not match",
                ));
            }
            if matches!(kind, Kind::Policy | Kind::Role) && !id_of(&item).is_empty() {
                let kind = word(kind).to_lowercase();
                return Err(Failure::bad(format!(
                    "Bad request: Cannot specify the ID when creating a new {kind}"
                )));
            }
            set(call, item, true).await
        }
        (AclRequest::All(kind), _) => all(call, kind).await,
        // As in Consul, PUT without an ID creates an item.
        (AclRequest::One(kind, ""), "PUT") => set(call, decode_body(call, kind)?, true).await,
        (AclRequest::One(kind, ""), _) => Err(Failure::bad(format!(
            "Bad request: Missing {}",
            missing(kind)
        ))),
        (AclRequest::One(kind, id), "PUT") => change(call, kind, id).await,
        (AclRequest::One(kind, id), "DELETE") => delete(call, kind, id).await,
        (AclRequest::One(kind, id), _) => {
            one(
                call,
                GetRequest {
                    kind: kind.into(),
                    id: id.to_owned(),
                    name: String::new(),
                },
            )
            .await
        }
        (AclRequest::Named(kind, name), _) => {
            one(
                call,
                GetRequest {
                    kind: kind.into(),
                    id: String::new(),
                    name: name.to_owned(),
                },
            )
            .await
        }
        (AclRequest::Login, _) => match login::login(call).await {
            Ok(item) => shown(call, &item, TokenDetail::Whole),
            Err(failure) => Err(failure),
        },
        (AclRequest::Logout, _) => login::logout(call).await,
        (AclRequest::Gone, _) => Err(Failure::new(
            StatusCode::GONE,
            format!(
                "Endpoint /v1/acl/{} for the legacy ACL system was removed in Consul 1.11.",
                call.rest
            ),
        )),
    }
}

fn id_of(item: &Item) -> &str {
    match &item.item {
        Some(Of::Token(token)) => &token.accessor_id,
        Some(Of::Policy(policy)) => &policy.id,
        Some(Of::Role(role)) => &role.id,
        Some(Of::AuthMethod(method)) => &method.name,
        Some(Of::BindingRule(rule)) => &rule.id,
        None => "",
    }
}

fn decode_body(call: &Call<'_>, kind: Kind) -> Result<Item, Failure> {
    let refused = refused_as(word(kind));
    let value = decode::parse(&call.body).map_err(&refused)?;
    let content = match kind {
        Kind::Token => Of::Token(json::token(&value).map_err(&refused)?),
        Kind::Role => Of::Role(json::role(&value).map_err(&refused)?),
        Kind::AuthMethod => Of::AuthMethod(login::method(&value).map_err(&refused)?),
        Kind::BindingRule => Of::BindingRule(login::rule(&value).map_err(&refused)?),
        _ => Of::Policy(json::policy(&value).map_err(&refused)?),
    };
    if let Of::Token(_) = content
        && let Some(ttl) = Fields::of(&value, false)
            .and_then(|f| f.text("ExpirationTTL"))
            .ok()
            .and_then(|ttl| duration::parse(ttl.strip_prefix('-')?).ok())
    {
        let ttl = duration::format(ttl);
        return Err(Failure::internal(format!(
            "Token Expiration TTL '-{ttl}' should be > 0"
        )));
    }
    Ok(Item {
        item: Some(content),
    })
}

/// An item as JSON, with its secret.
pub(crate) fn document(item: &Of) -> serde_json::Result<Value> {
    match item {
        Of::Token(token) => serde_json::to_value(token_document(token, TokenDetail::Whole)),
        Of::Policy(policy) => serde_json::to_value(policy_document(policy, false)),
        Of::Role(role) => serde_json::to_value(role_document(role)),
        Of::AuthMethod(method) => serde_json::to_value(method_document(method, false)),
        Of::BindingRule(rule) => serde_json::to_value(rule_document(rule)),
    }
}

fn shown(call: &Call<'_>, item: &Item, shown: TokenDetail) -> Result<Reply, Failure> {
    match &item.item {
        Some(Of::Token(token)) => call.json(&token_document(token, shown)),
        Some(Of::Policy(policy)) => call.json(&policy_document(policy, false)),
        Some(Of::Role(role)) => call.json(&role_document(role)),
        Some(Of::AuthMethod(method)) => call.json(&method_document(method, false)),
        Some(Of::BindingRule(rule)) => call.json(&rule_document(rule)),
        None => Err(Failure::internal("the servers gave an empty answer")),
    }
}

/// The secret for the first token; empty: the servers generate one.
fn bootstrap_secret(body: &[u8]) -> Result<String, DecodeError> {
    if body.is_empty() {
        return Ok(String::new());
    }
    let value = decode::parse(body)?;
    let fields = Fields::of(&value, false)?;
    fields.only(&["BootstrapSecret"])?;
    fields.text("BootstrapSecret")
}

async fn bootstrap(call: &Call<'_>) -> Result<Reply, Failure> {
    let secret = bootstrap_secret(&call.body).map_err(refused_as("Bootstrap"))?;
    // There is no token yet.
    let meta = causeway_proto::meta::Meta {
        token: None,
        ..call.meta()?
    };
    let (reply, _) = call_once!(
        call,
        meta,
        AclClient<_>,
        bootstrap,
        BootstrapRequest { secret }
    )?;
    shown(call, &reply.item.unwrap_or_default(), TokenDetail::First)
}

/// Number of templated policies of an item.
fn templated(item: &Item) -> usize {
    match &item.item {
        Some(Of::Token(token)) => token.templated_policies.len(),
        Some(Of::Role(role)) => role.templated_policies.len(),
        _ => 0,
    }
}

async fn set(call: &Call<'_>, mut item: Item, create: bool) -> Result<Reply, Failure> {
    let meta = call.meta()?;
    Box::pin(effect::prepare(call, &mut item)).await?;
    let requested = templated(&item);
    let request = SetRequest {
        item: Some(item),
        create,
        handed_on: false,
    };
    let (reply, _) = call_once!(call, meta, AclClient<_>, set, request)?;
    let written = reply.item.unwrap_or_default();
    // The release of the servers that write is unknown here: they may be in another datacenter.
    if requested > 0 && templated(&written) == 0 {
        return Err(Failure::internal(format!(
            "{} was written without its templated policies, which the release of the primary \
             datacenter's servers does not know: upgrade them, and write it again",
            id_of(&written)
        )));
    }
    shown(call, &written, TokenDetail::Whole)
}

async fn change(call: &Call<'_>, kind: Kind, id: &str) -> Result<Reply, Failure> {
    let mut item = decode_body(call, kind)?;
    let body_id = id_of(&item);
    if !body_id.is_empty() && body_id != id {
        let what = match kind {
            Kind::Token => "Token Accessor ID".to_owned(),
            Kind::AuthMethod => "AuthMethod Name".to_owned(),
            kind => format!("{} ID", word(kind)),
        };
        return Err(Failure::bad(format!(
            "Bad request: {what} in URL and payload do not match"
        )));
    }
    match &mut item.item {
        Some(Of::Token(token)) => id.clone_into(&mut token.accessor_id),
        Some(Of::Policy(policy)) => id.clone_into(&mut policy.id),
        Some(Of::Role(role)) => id.clone_into(&mut role.id),
        Some(Of::AuthMethod(method)) => id.clone_into(&mut method.name),
        Some(Of::BindingRule(rule)) => id.clone_into(&mut rule.id),
        None => {}
    }
    set(call, item, false).await
}

async fn clone(call: &Call<'_>, id: &str) -> Result<Reply, Failure> {
    let refused = refused_as("Token");
    let value = decode::parse(&call.body).map_err(&refused)?;
    let description = json::token(&value).map_err(&refused)?.description;
    let meta = call.meta()?;
    let request = GetRequest {
        kind: Kind::Token.into(),
        id: id.to_owned(),
        name: String::new(),
    };
    let (reply, _) = call_once!(call, meta, AclClient<_>, get, request)?;
    let Some(Item {
        item: Some(Of::Token(old)),
    }) = reply.item
    else {
        return Err(not_found());
    };
    if !old.auth_method.is_empty() {
        return Err(Failure::internal(
            "Cannot clone a token created from an auth method",
        ));
    }
    let description = if description.is_empty() {
        old.description
    } else {
        description
    };
    let accessor_id = String::new();
    let secret_id = String::new();
    let origin = String::new();
    let token = Token {
        accessor_id,
        secret_id,
        description,
        origin,
        ..old
    };
    set(
        call,
        Item {
            item: Some(Of::Token(token)),
        },
        true,
    )
    .await
}

async fn delete(call: &Call<'_>, kind: Kind, id: &str) -> Result<Reply, Failure> {
    let meta = call.meta()?;
    let request = DeleteRequest {
        r#ref: Some(Ref {
            kind: kind.into(),
            id: id.to_owned(),
        }),
        handed_on: false,
    };
    call_once!(call, meta, AclClient<_>, delete, request)?;
    call.json(&true)
}

async fn one(call: &Call<'_>, request: GetRequest) -> Result<Reply, Failure> {
    let mut options = call.options()?;
    let kind = request.kind();
    let (reply, answer) = read!(call, &mut options, AclClient<_>, get, request)?;
    match reply.item {
        Some(Item {
            item: Some(Of::Token(token)),
        }) if call.params.flag("expanded")? => Ok(expanded(call, &token).await?.meta(&answer)),
        Some(item) => Ok(shown(call, &item, TokenDetail::Whole)?.meta(&answer)),
        None if matches!(kind, Kind::Role | Kind::AuthMethod | Kind::BindingRule) => {
            Ok(Reply::empty().status(StatusCode::NOT_FOUND))
        }
        // Clients of Consul 1.8 look for the last words, later ones for the status.
        None if kind == Kind::Policy => Err(Failure::not_found(
            "Requested policy does not exist: ACL not found",
        )),
        None => Err(not_found()),
    }
}

async fn own(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut options = call.options()?;
    let (reply, answer) = read!(call, &mut options, AclClient<_>, own, OwnRequest {})?;
    if let Some(Item {
        item: Some(Of::Token(token)),
    }) = &reply.item
        && call.params.flag("expanded")?
    {
        return Ok(expanded(call, token).await?.meta(&answer));
    }
    Ok(shown(call, &reply.item.unwrap_or_default(), TokenDetail::Whole)?.meta(&answer))
}

/// The policies or roles behind these links.
async fn linked(
    call: &Call<'_>,
    kind: Kind,
    links: impl Iterator<Item = &Link>,
) -> Result<Vec<Of>, Failure> {
    let mut found = Vec::new();
    for id in links.map(|link| link.id.as_str()).collect::<BTreeSet<_>>() {
        let meta = call.meta()?;
        let request = GetRequest {
            kind: kind.into(),
            id: id.to_owned(),
            name: String::new(),
        };
        let (reply, _) = call_once!(call, meta, AclClient<_>, get, request)?;
        found.extend(reply.item.and_then(|item| item.item));
    }
    Ok(found)
}

/// A token with its policies and roles, and the policies of its roles.
async fn expanded(call: &Call<'_>, token: &Token) -> Result<Reply, Failure> {
    let roles = linked(call, Kind::Role, token.roles.iter()).await?;
    let roles = || {
        roles.iter().filter_map(|content| {
            if let Of::Role(role) = content {
                Some(role)
            } else {
                None
            }
        })
    };
    let links = token
        .policies
        .iter()
        .chain(roles().flat_map(|role| &role.policies));
    let policies = linked(call, Kind::Policy, links).await?;
    let policies = policies.iter().filter_map(|content| {
        if let Of::Policy(policy) = content {
            Some(policy)
        } else {
            None
        }
    });
    let info = &call.ctx.info;
    call.json(&ExpandedToken {
        token: token_document(token, TokenDetail::Whole),
        expanded_policies: policies
            .map(|policy| policy_document(policy, false))
            .collect(),
        expanded_roles: roles().map(role_document).collect(),
        namespace_default_policies: None,
        namespace_default_roles: None,
        default_policy: info.setting("ACLDefaultPolicy").to_owned(),
        down_policy: info.setting("ACLDownPolicy").to_owned(),
        resolved_by_agent: info.node_name.to_owned(),
    })
}

async fn all(call: &Call<'_>, kind: Kind) -> Result<Reply, Failure> {
    let mut options = call.options()?;

    let is_set = |name: &&str| !call.params.get(name).is_empty();
    if kind == Kind::Token
        && ["authmethod", "policy", "role", "servicename"]
            .iter()
            .filter(|name| is_set(name))
            .count()
            > 1
    {
        // Consul 1.8 cannot filter by service.
        let service = if call.params.get("servicename").is_empty() {
            ""
        } else {
            "serviceName, "
        };
        let text =
            format!("can only filter by one of policy, role, {service}or methodName at a time");
        return Err(Failure::internal(text));
    }

    let request = ListRequest {
        kind: kind.into(),
        policy: call.params.get("policy").to_owned(),
        role: call.params.get("role").to_owned(),
        auth_method: call.params.get("authmethod").to_owned(),
        ..ListRequest::default()
    };
    let (reply, answer) = read!(call, &mut options, AclClient<_>, list, request)?;

    let service = call.params.get("servicename");
    let of_service = |item: &&Of| match item {
        Of::Token(token) => {
            let templated = token
                .templated_policies
                .iter()
                .filter(|policy| policy.template == "builtin/service");
            let of_identities = token.service_identities.iter().map(|i| &i.service_name);
            service.is_empty()
                || of_identities
                    .chain(templated.map(|policy| &policy.name))
                    .any(|name| name == service)
        }
        _ => true,
    };
    let items = reply
        .items
        .iter()
        .filter_map(|item| item.item.as_ref())
        .filter(of_service);

    let shown = match kind {
        Kind::Token => call.json(&Seq(items.filter_map(|item| match item {
            Of::Token(token) => Some(token_document(token, TokenDetail::Listed)),
            _ => None,
        }))),
        Kind::Role => call.json(&Seq(items.filter_map(|item| match item {
            Of::Role(role) => Some(role_document(role)),
            _ => None,
        }))),
        Kind::AuthMethod => call.json(&Seq(items.filter_map(|item| match item {
            Of::AuthMethod(method) => Some(method_document(method, true)),
            _ => None,
        }))),
        Kind::BindingRule => call.json(&Seq(items.filter_map(|item| match item {
            Of::BindingRule(rule) => Some(rule_document(rule)),
            _ => None,
        }))),
        _ => call.json(&Seq(items.filter_map(|item| match item {
            Of::Policy(policy) => Some(policy_document(policy, true)),
            _ => None,
        }))),
    };
    Ok(shown?.meta(&answer))
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ReplicationJson<'a> {
    enabled: bool,
    running: bool,
    source_datacenter: &'a str,
    replication_type: &'a str,
    replicated_index: u64,
    replicated_role_index: u64,
    replicated_token_index: u64,
    last_success: String,
    last_error: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    last_error_message: &'a str,
    /// Milliseconds since the replica was last known to be equal. Not a field of Consul's.
    #[serde(skip_serializing_if = "Option::is_none")]
    lag_milliseconds: Option<u64>,
    /// The primary datacenter, and the number of moves of that role. Not fields of Consul's; absent
    /// at a primary that was never moved.
    #[serde(skip_serializing_if = "str::is_empty")]
    primary_datacenter: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    primary_term: Option<u64>,
}

async fn replication(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut options = call.options()?;
    let (reply, _) = read!(
        call,
        &mut options,
        AclClient<_>,
        replication,
        ReplicationRequest::default()
    )?;
    call.json(&ReplicationJson {
        enabled: reply.enabled,
        running: reply.running,
        source_datacenter: &reply.source,
        replication_type: if reply.enabled { "tokens" } else { "" },
        replicated_index: reply.index,
        replicated_role_index: reply.role_index,
        replicated_token_index: reply.token_index,
        last_success: time::format(reply.success_ms.saturating_mul(1_000_000)),
        last_error: time::format(reply.error_ms.saturating_mul(1_000_000)),
        last_error_message: &reply.error,
        lag_milliseconds: reply.running.then_some(reply.lag_ms),
        primary_datacenter: if reply.enabled || reply.term > 0 {
            &reply.primary
        } else {
            ""
        },
        primary_term: (reply.term > 0).then_some(reply.term),
    })
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct AuthorizationJson<'a> {
    resource: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    segment: &'a str,
    access: &'a str,
    allow: bool,
}

fn allowed(authorizer: &Authorizer, resource: &str, segment: &str, access: Access) -> Option<bool> {
    Some(match resource {
        "acl" => authorizer.acl(access),
        "agent" => authorizer.agent(segment, access),
        "event" => authorizer.event(segment, access),
        "intention" => authorizer.intention(segment, access),
        "key" => authorizer.key(segment, access),
        "keyring" => authorizer.keyring(access),
        "node" => authorizer.node(segment, access),
        "operator" => authorizer.operator(access),
        "query" => authorizer.query(segment, access),
        "service" => authorizer.service(segment, access),
        "session" => authorizer.session(segment, access),
        _ => return None,
    })
}

/// Maximum number of questions in one request, as in Consul.
const MAX_AUTHORIZE_REQUESTS: usize = 64;

/// Answers which permissions the client's token has in the requested datacenter.
pub(crate) async fn authorize(call: &Call<'_>) -> Result<Reply, Failure> {
    let (Some(acls), Some(identity)) = (&call.ctx.acls, &call.identity) else {
        return Err(Failure::new(StatusCode::UNAUTHORIZED, DISABLED));
    };
    let meta = call.meta()?;
    let elsewhere;
    let authorizer = match &meta.datacenter {
        None => &identity.authorizer,
        Some(datacenter) => {
            let permissions = acls.permissions(meta.token.as_deref(), Duration::MAX);
            let permissions = permissions.await.map_err(acl_failure)?;
            elsewhere = permissions
                .authorizer(&call.ctx.info.datacenter, &datacenter.to_lowercase())
                .map_err(|error| Failure::internal(error.to_string()))?;
            &elsewhere
        }
    };

    let bad = |e: DecodeError| Failure::bad(format!("Failed to decode request body: {e}"));
    let value = decode::parse(&call.body).map_err(bad)?;
    let Value::Array(requests) = &value else {
        return Err(Failure::bad(
            "Failed to decode request body: a list of questions is expected",
        ));
    };
    if requests.len() > MAX_AUTHORIZE_REQUESTS {
        let text = format!(
            "Refusing to process more than {MAX_AUTHORIZE_REQUESTS} authorizations at once"
        );
        return Err(Failure::bad(text));
    }

    let mut questions = Vec::new();
    for question in requests {
        let fields = Fields::of(question, false).map_err(bad)?;
        let resource = fields.text("Resource").map_err(bad)?;
        let segment = fields.text("Segment").map_err(bad)?;
        let access = fields.text("Access").map_err(bad)?;
        let level = match access.as_str() {
            "read" => Some(Access::Read),
            "list" if resource == "key" => Some(Access::List),
            "write" => Some(Access::Write),
            _ => None,
        };
        let allow = level.and_then(|level| allowed(authorizer, &resource, &segment, level));
        let allow = allow.ok_or_else(|| {
            Failure::internal(format!(
                "Invalid access level or resource: {access:?} of {resource:?}"
            ))
        })?;
        questions.push((resource, segment, access, allow));
    }

    call.json(&Seq(questions.iter().map(
        |(resource, segment, access, allow)| AuthorizationJson {
            resource,
            segment,
            access,
            allow: *allow,
        },
    )))
}

/// Sets one of the agent's tokens.
pub(crate) async fn agent_token(call: &Call<'_>) -> Result<Reply, Failure> {
    let (Some(port), Some(_)) = (&call.ctx.tokens, &call.ctx.acls) else {
        return Err(Failure::new(StatusCode::UNAUTHORIZED, DISABLED));
    };
    let value = decode::parse(&call.body)
        .map_err(|e| Failure::bad(format!("Request decode failed: {e}")))?;
    let secret = Fields::of(&value, false)
        .and_then(|fields| fields.only(&["Token"]).and_then(|()| fields.text("Token")))
        .map_err(|e| Failure::bad(format!("Request decode failed: {e}")))?;
    let Some(token_kind) = TokenKind::parse(&call.rest) else {
        return Err(Failure::not_found(format!(
            "Token {:?} is unknown",
            call.rest
        )));
    };
    port.tokens.set_from_http(token_kind, &secret);
    (port.changed)().await.map_err(Failure::internal)?;
    Ok(Reply::empty())
}
