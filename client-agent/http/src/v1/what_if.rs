//! `/v1/internal/what-if/` and `/v1/internal/rehearsal/`: what the loss or the drain of a datacenter
//! would change. The commands and the web interface only present these responses.
//!
//! Each leader answers for its datacenter: the numbers of its instances, the obstacles before its
//! callers, and its distances. This agent puts those answers together.

mod collect;
mod drain;
mod forecast;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use causeway_api::documents::forecast::{Forecast, TrialTarget, Trials};
use causeway_api::documents::verdict::Finding;
use http::StatusCode;
use serde::Serialize;
use tokio::sync::Semaphore;

use self::collect::{Gaps, collect};
use self::forecast::{Federation, NO_RULE};
use crate::call::Call;
use crate::message::failure::Failure;
use crate::message::reply::Reply;

/// A forecast resolves every name in every datacenter. One at a time leaves the other processors to
/// the agent's real lookups.
static TURN: Semaphore = Semaphore::const_new(1);
/// The longest wait for that turn, which is enough for dozens of forecasts of thousands of services.
const TURN_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn forecast(call: &Call<'_>) -> Result<Reply, Failure> {
    let lost = call.named("Missing the name of the datacenter")?;
    let lost = lost.to_lowercase();
    let service = call.params.get("service").to_lowercase();
    let (federation, gaps) = Box::pin(collect(call, Some(&lost))).await?;
    respond(call, move || {
        let mut forecast = of_loss(&federation, gaps, &lost);
        if !service.is_empty() {
            drain::keep_only(&mut forecast, &service);
        }
        drain::add_warnings(&mut forecast, &lost, &service);
        forecast
    })
    .await
}

pub(crate) async fn rehearsal(call: &Call<'_>) -> Result<Reply, Failure> {
    let lost = Some(call.rest.to_lowercase()).filter(|name| !name.is_empty());
    let (federation, gaps) = Box::pin(collect(call, lost.as_deref())).await?;
    respond(call, move || trials(&federation, gaps, lost.as_deref())).await
}

/// Computes the response on a thread on which no request is served.
async fn respond<T: Serialize + Send + 'static>(
    call: &Call<'_>,
    compute: impl FnOnce() -> T + Send + 'static,
) -> Result<Reply, Failure> {
    let Ok(turn) = tokio::time::timeout(TURN_TIMEOUT, TURN.acquire()).await else {
        return Err(Failure::new(
            StatusCode::TOO_MANY_REQUESTS,
            "this agent is busy with other forecasts; try again, or ask another agent",
        ));
    };
    // The thread holds the turn, because it goes on if the client hangs up.
    let task = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        compute()
    });
    match task.await {
        Ok(document) => call.json(&document),
        Err(error) => Err(Failure::internal(format!("the forecast failed: {error}"))),
    }
}

fn findings(by_text: BTreeMap<String, Arc<Finding>>) -> Vec<Finding> {
    by_text.into_values().map(Arc::unwrap_or_clone).collect()
}

fn of_loss(federation: &Federation, gaps: Gaps, lost: &str) -> Forecast {
    let mut loss = federation.without(lost);
    // A target that cannot be read may be healthy.
    if gaps.unknown.keys().any(|name| name != lost) {
        for reason in loss
            .unmoved
            .values_mut()
            .filter(|reason| *reason != NO_RULE)
        {
            "no other target is known to have a healthy instance".clone_into(reason);
        }
    }
    let promotions = federation.standby_faults.get(lost);
    Forecast {
        unknown: gaps.unknown,
        unchecked: gaps.unchecked,
        moved: loss.moved,
        away: loss.away,
        unmoved: loss.unmoved,
        held: loss.held,
        unlisted: loss.unlisted,
        unanswered: loss.unanswered,
        only_there: loss.only_there,
        separated: loss.separated,
        quorums: loss.quorums,
        broken: findings(loss.broken),
        promotions: promotions.cloned().unwrap_or_default(),
        doubts: Vec::from_iter(loss.doubts),
        ..Forecast::default()
    }
}

fn trials(federation: &Federation, gaps: Gaps, lost: Option<&str>) -> Trials {
    let trials = federation.trials(lost);
    let (unknown, unneeded) = gaps
        .unknown
        .into_iter()
        .partition(|(name, _)| trials.needed.contains(name));
    let targets = trials.targets.iter().map(|id| TrialTarget {
        name: id.to_string(),
        datacenter: id.datacenter.to_string(),
        service: id.service.to_string(),
        subset: id.subset.to_string(),
    });
    Trials {
        datacenter: federation.own.clone(),
        targets: targets.collect(),
        without_standby: trials.without_standby,
        broken: findings(trials.broken),
        doubts: Vec::from_iter(trials.doubts),
        unknown,
        unneeded,
        unused_rules: trials.unused_rules,
        untried: lost.map_or_else(Vec::new, |lost| federation.without(lost).untried),
    }
}
