//! `/v1/internal/connect/SERVICE`: opens and closes one connection to a service, for `what-if -connect`.

use std::time::Duration;

use causeway_api::documents::resolve::Rehearsal;
use causeway_proto::access::Access;
use causeway_tunnel::Doubt;
use http::StatusCode;

use super::resolve::require_read;
use super::sight::Sight;
use crate::call::Call;
use crate::message::failure::Failure;
use crate::message::reply::Reply;
use crate::v1::health;

/// Timeout for the rules and the instances.
const VIEW_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn rehearse(call: &Call<'_>) -> Result<Reply, Failure> {
    let denied = |needed: &str| {
        Failure::new(
            StatusCode::FORBIDDEN,
            format!("Permission denied: the token needs {needed}"),
        )
    };
    // It changes nothing, so the token of a monitoring system is enough.
    if !call.may(|token| token.operator(Access::Read)) {
        return Err(denied("operator:read"));
    }
    let (Some(resolver), Some(tunnel)) = (&call.ctx.resolver, &call.ctx.tunnel) else {
        return Err(Failure::not_found(
            "this node resolves no names; ask another agent",
        ));
    };
    let mut request = health::request(call, &call.options()?)?;
    request.matcher = request
        .matcher
        .with_only_passing(resolver.dns_only_passing());
    require_read(call, &request.service)?;

    let deadline = resolver.deadline(VIEW_TIMEOUT);
    resolver.require_rules(deadline).await?;
    let target = resolver.rules().plan(&request)?.first;
    require_read(call, &target.id.service)?;
    let live = resolver
        .views()
        .live_service(&target.id.datacenter, &target.id.service, deadline);
    let outcome = match live.await {
        Err(error) => Err(format!("its instances are not known: {error}")),
        Ok(live) => {
            // The connection uses the agent's token, and an error would show the instances' addresses.
            let sight = Sight::of(call, resolver, &target.id, &live).await?;
            if !sight.is_whole(&live.value) {
                return Err(denied(&format!(
                    "service:read, and node:read on all nodes of the service, in {}",
                    target.id.datacenter
                )));
            }
            let connection = tunnel.rehearse(&target, &live.value, call.ctx.translate_wan_addrs);
            Box::pin(connection)
                .await
                .map_err(|error| error.to_string())
        }
    };
    call.json(&Rehearsal {
        doubt: outcome.iter().flatten().map(ToString::to_string).collect(),
        untried: outcome == Ok(Some(Doubt::NoPort)),
        error: outcome.err().unwrap_or_default(),
    })
}
