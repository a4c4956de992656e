//! `/v1/agent/services` and `/v1/agent/service/*`: services of this agent.

use std::net::IpAddr;
use std::sync::Arc;

use causeway_agent::registry::{Local, LocalService};
use causeway_api::content_hash::content_hash;
use causeway_api::definition::ServiceDefinition;
use causeway_api::render::{AgentServiceJson, Object};
use causeway_api::values;
use causeway_api::{decode, filter_fields};
use causeway_proto::access::{Access, Authorizer, Kind, Permission};
use causeway_proto::catalog::ServiceAddress;
use causeway_proto::meta::{MAX_WAIT, Meta};
use http::HeaderName;

use crate::call::{Call, allowed, filtered_by_name};
use crate::message::failure::Failure;
use crate::message::reply::Reply;
use crate::v1::no_effect;

const CONTENT_HASH: HeaderName = HeaderName::from_static("x-consul-contenthash");

pub(crate) fn list(call: &Call<'_>) -> Result<Reply, Failure> {
    let options = call.options()?;
    let local = call.ctx.registry.snapshot();
    let seen = |name: &str| call.may(|authorizer| authorizer.service(name, Access::Read));
    let left_out = local
        .services
        .values()
        .any(|local| !seen(&local.service.name));
    let entries = local
        .services
        .iter()
        .map(|(id, local)| (id, &local.service))
        .filter(|(_, service)| seen(&service.name))
        .map(|(id, service)| {
            (
                id,
                AgentServiceJson {
                    service,
                    hash: None,
                    datacenter: &call.ctx.info.datacenter,
                },
            )
        });
    match &options.filter {
        None => call.json(&Object(entries)),
        Some(filter) => {
            filter.check(&filter_fields::SERVICE)?;
            let matching = filtered_by_name(entries, filter)?;
            call.json(&Object(matching.iter().map(|(id, value)| (id, value))))
        }
    }
    .map(|reply| reply.filtered(left_out))
}

/// The requested service, if it exists, with its hash.
fn hashed(call: &Call<'_>) -> (Option<Arc<LocalService>>, String) {
    let service = call
        .ctx
        .registry
        .snapshot()
        .services
        .get(&call.rest)
        .cloned();
    let hash = service
        .as_ref()
        .map(|local| content_hash(&local.service))
        .unwrap_or_default();
    (service, hash)
}

pub(crate) async fn one(call: &Call<'_>) -> Result<Reply, Failure> {
    let options = call.options()?;
    let known = call.params.get("hash");
    let wait = Meta {
        wait: options.meta.wait,
        ..Meta::default()
    }
    .wait_time(0.0)
    .min(MAX_WAIT);

    let look = async {
        loop {
            // Subscribe before reading, so that no change is missed.
            let changed = call.ctx.registry.changed();
            let (service, hash) = hashed(call);
            if known.is_empty() || known != hash {
                return (service, hash);
            }
            changed.await;
        }
    };

    let registry = &call.ctx.registry;
    let read = |authorizer: &Authorizer, name: &str| {
        allowed(
            authorizer,
            Permission::Of(Kind::Service, name, Access::Read),
        )
    };
    let seen = |authorizer: &Authorizer| match registry.snapshot().services.get(&call.rest) {
        Some(local) => read(authorizer, &local.service.name),
        None => Ok(()),
    };
    if let Some(identity) = &call.identity {
        seen(&identity.authorizer)?;
    }

    let (found, identity) = call
        .while_allowed(tokio::time::timeout(wait, look), seen)
        .await?;
    let (service, hash) = found.unwrap_or_else(|_| hashed(call));

    match service {
        Some(local) => {
            let service = &local.service;
            if let Some(identity) = identity {
                read(&identity.authorizer, &service.name)?;
            }
            let datacenter = &call.ctx.info.datacenter;
            Ok(call
                .json(&AgentServiceJson {
                    service,
                    hash: Some(&hash),
                    datacenter,
                })?
                .header(CONTENT_HASH, &hash))
        }
        None => Err(Failure::not_found(format!(
            "unknown service ID: {}",
            call.rest
        ))),
    }
}

/// Refuses clients that may not change this service.
fn may_change(call: &Call<'_>, id: &str) -> Result<(), Failure> {
    match call.ctx.registry.snapshot().services.get(id) {
        Some(local) => call.must_write_service(&local.service.name),
        None if call.identity.is_some() => {
            Err(Failure::internal(format!("Unknown service {id:?}")))
        }
        None => Ok(()),
    }
}

/// Adds tagged addresses as Consul's agent does: `lan_ipv4` and `wan_ipv4`, or the IPv6 ones, if
/// the address is an IP address.
fn tag_addresses(service: &mut ServiceDefinition) {
    let family = match service.address.parse() {
        Ok(IpAddr::V4(_)) => "ipv4",
        Ok(IpAddr::V6(_)) => "ipv6",
        Err(_) => return,
    };
    for net in ["lan", "wan"] {
        service
            .tagged_addresses
            .entry(format!("{net}_{family}"))
            .or_insert_with(|| ServiceAddress {
                address: service.address.clone(),
                port: service.port,
            });
    }
}

/// IDs of the registered checks that a registration of this service replaces. They include
/// generated IDs: `service:a:1` belongs to the first of several checks of `a`, or to the only one
/// of `a:1`.
fn replaced_checks(known: &Local, mut service: ServiceDefinition) -> Vec<String> {
    service.complete();
    service
        .checks
        .into_iter()
        .map(|check| check.id)
        .filter(|id| known.checks.contains_key(id))
        .collect()
}

/// The agent adds its datacenter to the services that it shows, and scripts write those back. Another
/// datacenter stays in the body and is refused, because the service would not be registered there.
fn without_own_datacenter(mut body: serde_json::Value, own: &str) -> serde_json::Value {
    if let Some(fields) = body.as_object_mut() {
        fields.retain(|key, value| !(key.eq_ignore_ascii_case("Datacenter") && *value == own));
    }
    body
}

pub(crate) async fn register(call: &Call<'_>) -> Result<Reply, Failure> {
    let token = super::token(call)?;
    let (mut service, body) = decode::parse(&call.body)
        .map(|body| without_own_datacenter(body, &call.ctx.info.datacenter))
        .and_then(|body| Ok((decode::service(&body)?, body)))
        .map_err(|error| match error.0.as_str() {
            decode::BAD_SERVICE_CHECK_STATUS
            | decode::BAD_SERVICE_CHECK_TTL
            | decode::BAD_OUTPUT_SIZE => Failure::bad(error.0),
            text => Failure::bad(format!("Request decode failed: {text}")),
        })?;

    if service.name.is_empty() {
        return Err(Failure::bad("Missing service name"));
    }
    if service
        .address
        .parse::<IpAddr>()
        .is_ok_and(|ip| ip.is_unspecified())
    {
        return Err(Failure::bad("Invalid service address"));
    }
    values::service(&service)
        .and_then(|()| values::service_body(&body))
        .map_err(|error| Failure::bad(format!("Invalid service: {error}")))?;

    tag_addresses(&mut service);
    if service.token.get().is_none() {
        service.token = token;
    }

    let id = if service.id.is_empty() {
        &service.name
    } else {
        &service.id
    };
    call.must_write_service(&service.name)?;
    // The ID may belong to another service, which the client must be allowed to change, too.
    if let Some(old) = call.ctx.registry.snapshot().services.get(id) {
        call.must_write_service(&old.service.name)?;
    }
    // So may the IDs of its checks.
    for id in replaced_checks(&call.ctx.registry.snapshot(), service.clone()) {
        super::checks::may_change(call, &id)?;
    }

    let replace = call.params.flag("replace-existing-checks")?;
    let name = service.name.clone();
    call.ctx.registry.add_service(service, replace).await?;
    let reply = no_effect::report(Reply::empty(), &name, no_effect::of_service(&body));
    let notice = no_effect::of_checks(&values::checks_in(&body));
    Ok(no_effect::report(reply, &name, notice))
}

pub(crate) async fn deregister(call: &Call<'_>) -> Result<Reply, Failure> {
    super::token(call)?;
    if call.rest.is_empty() {
        return Err(Failure::internal("ServiceID missing"));
    }
    may_change(call, &call.rest)?;
    call.ctx.registry.remove_service(call.rest.clone()).await?;
    Ok(Reply::empty())
}

pub(crate) async fn maintenance(call: &Call<'_>) -> Result<Reply, Failure> {
    let token = super::token(call)?;
    let id = call.named("Missing service ID")?.to_owned();
    let reason = super::maintenance(call)?;
    if !call.ctx.registry.snapshot().services.contains_key(&id) {
        return Err(Failure::not_found(format!(
            "No service registered with ID {id:?}"
        )));
    }
    may_change(call, &id)?;
    call.ctx
        .registry
        .service_maintenance(id, reason, token)
        .await?;
    Ok(Reply::empty())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use causeway_agent::registry::LocalCheck;
    use causeway_api::definition::CheckDefinition;
    use causeway_proto::catalog::Check;

    use super::*;

    #[test]
    fn generated_ids_of_checks_may_belong_to_other_services() {
        let other = Check {
            id: "service:a:1".into(),
            service_id: "a:1".into(),
            ..Check::default()
        };
        let mut known = Local::default();
        known
            .checks
            .insert(other.id.clone(), Arc::new(LocalCheck::of(other)));
        let check = CheckDefinition {
            ttl: Duration::from_secs(9),
            ..CheckDefinition::default()
        };
        for (number, replaced) in [(1, vec![]), (2, vec!["service:a:1".to_owned()])] {
            let checks = vec![check.clone(); number];
            let service = ServiceDefinition {
                name: "a".into(),
                checks,
                ..ServiceDefinition::default()
            };
            assert_eq!(replaced_checks(&known, service), replaced);
        }
    }
}
