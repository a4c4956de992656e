//! Checks and writes drains, and holds them while the datacenter has no leader.
//!
//! A held order is an operator's call that this server repeats with the caller's own credentials:
//! to the other servers, which hold it too, and finally to a leader, which writes it.
#![allow(clippy::disallowed_methods, reason = "drains end by the clock")]

mod ledger;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use causeway_proto::channel::Channel;
use causeway_proto::command::command::Command;
use causeway_proto::config::Drain;
use causeway_proto::drain::{MAX_DRAINS, MAX_DURATION, MAX_TEXT_BYTES};
use causeway_proto::journal::Kind;
use causeway_proto::journal::change::Change;
use causeway_proto::meta::{Consistency, Meta};
use causeway_proto::name;
use causeway_proto::operator::SetDrainRequest;
use causeway_proto::operator::operator_client::OperatorClient;
use causeway_proto::rejection::Reason;
use causeway_util::boot_clock;
use causeway_util::clock::unix_ms;
use futures::future::join_all;
use http::HeaderMap;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

use self::ledger::{Ledger, Now};
use super::{Handlers, Log, call_id};
use crate::store::State;

/// Interval at which held orders are passed on, and the clock is checked for steps.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of one attempt to pass an order on, or to write a correction.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

fn now() -> Now {
    Now {
        steady: boot_clock::now(),
        unix_ms: unix_ms(SystemTime::now()),
    }
}

/// The state of drains that is not in the log.
#[derive(Default)]
pub(super) struct Drains {
    ledger: Mutex<Ledger>,
    held_version: watch::Sender<u64>,
    /// Held during a write, so that an older order or a correction cannot overtake it.
    turn: tokio::sync::Mutex<()>,
}

impl Drains {
    /// The drains that are in effect now.
    pub(super) fn active(&self, state: &State) -> Vec<Drain> {
        self.ledger.lock().active(state.drains(0), now())
    }

    /// A number that changes with the held orders.
    pub(super) fn held_version(&self) -> watch::Receiver<u64> {
        self.held_version.subscribe()
    }

    fn change<T>(&self, change: impl FnOnce(&mut Ledger) -> T) -> T {
        let mut ledger = self.ledger.lock();
        let result = change(&mut ledger);
        let new = ledger.held_version();
        self.held_version
            .send_if_modified(|old| std::mem::replace(old, new) != new);
        result
    }
}

async fn repeat(
    to: Channel,
    consistency: Consistency,
    (order, mut headers): (SetDrainRequest, HeaderMap),
) -> Result<(), Status> {
    let meta = Meta {
        consistency,
        hops: 0,
        idempotency_key: None,
        timeout: Some(ATTEMPT_TIMEOUT),
        ..Meta::read(&headers)
    };
    meta.write(&mut headers);
    headers.remove(http::header::CONTENT_LENGTH);
    let mut request = Request::new(order);
    *request.metadata_mut() = MetadataMap::from_headers(headers);
    let reply = timeout(ATTEMPT_TIMEOUT, OperatorClient::new(to).set_drain(request)).await;
    reply
        .map_err(|_| Reason::Deadline.status("the request timed out"))?
        .map(drop)
}

impl<L: Log> Handlers<L> {
    /// The drains in effect, with the connections that still lead from here to what they avoid.
    pub(super) async fn listed_drains(&self) -> Vec<Drain> {
        let active = || self.drains.active(&self.store.state());
        let flows = match &self.primary {
            Some(primary) if !active().is_empty() => primary.parts.gateways.open_flows().await,
            _ => None,
        };
        // A drain may have ended while the gateways were asked.
        let mut drains = active();
        if let Some(flows) = flows {
            for drain in &mut drains {
                let into = flows.iter().filter(|flow| {
                    flow.datacenter == drain.datacenter
                        && (drain.service.is_empty() || flow.service == drain.service)
                });
                drain.open_flows = Some(into.map(|flow| flow.open).sum());
            }
        }
        drains
    }

    /// Starts, changes or ends a drain. Returns whether there was one.
    pub(super) async fn order_drain(
        &self,
        request: Request<SetDrainRequest>,
    ) -> Result<bool, Status> {
        let call = call_id(&request);
        let (metadata, _, request) = request.into_parts();
        let headers = metadata.into_headers();
        let is_held = Meta::read(&headers).consistency == Consistency::Stale;
        let held_at = Some(request.now_ms).filter(|ms| *ms > 0);
        let drain = checked(request.drain.unwrap_or_default())?;

        // A write that has lost its quorum keeps the turn until it times out.
        let _turn = if is_held {
            None
        } else {
            Some(self.drains.turn.lock().await)
        };
        let Some(stamp) = self
            .drains
            .ledger
            .lock()
            .stamp(&drain, held_at, is_held, now())
        else {
            return Ok(false);
        };
        // An earlier leader may have written a later order.
        let has_stamp = is_held || self.drains.ledger.lock().has_settled(&drain);
        if !has_stamp
            && held_at.is_some_and(|at| was_written_after(&self.store.state(), &drain, at))
        {
            return Ok(false);
        }
        let active = self.drains.active(&self.store.state());
        let mut existed = active
            .iter()
            .any(|old| (&old.datacenter, &old.service) == (&drain.datacenter, &drain.service));
        if is_held {
            if !self
                .drains
                .change(|ledger| ledger.hold(&drain, stamp, headers, now()))
            {
                return Err(Reason::Refused.status(format!(
                    "a datacenter without a leader holds at most {MAX_DRAINS} drains; restore its \
                     quorum"
                )));
            }
        } else {
            existed |= self.write(call, command(drain.clone())).await?.done;
            self.drains.change(|ledger| ledger.settle(&drain, stamp));
        }
        tracing::info!(
            datacenter = drain.datacenter,
            service = drain.service,
            reason = drain.reason,
            seconds = drain.remaining_ms / 1000,
            in_memory = is_held,
            "an operator has started, changed or ended a drain"
        );
        Ok(existed)
    }

    /// Passes held orders on, and corrects the stored ends after a step of the clock.
    pub(crate) async fn keep_drains(self: Arc<Self>) {
        let upkeep = async {
            loop {
                let held = self.drains.ledger.lock().held(now());
                let done = join_all(held.into_iter().map(|order| self.pass_on(order))).await;
                // This also gives the store time to apply what the leader has just written.
                sleep(UPKEEP_INTERVAL).await;
                for SetDrainRequest { drain, now_ms } in done.into_iter().flatten() {
                    self.drains
                        .change(|ledger| ledger.settle(&drain.unwrap_or_default(), now_ms));
                }
                if let Ok(Err(status)) = timeout(ATTEMPT_TIMEOUT, self.correct_ends()).await {
                    tracing::warn!(
                        error = status.message(),
                        "cannot correct the end of a drain after a step of the clock; retrying"
                    );
                }
            }
        };
        self.stop.run_until_cancelled(upkeep).await;
    }

    /// Returns the order if this server need not hold it any longer.
    async fn pass_on(&self, order: (SetDrainRequest, HeaderMap)) -> Option<SetDrainRequest> {
        let Some(leader) = self.log.leader_channel() else {
            let servers = self.log.server_channels().into_iter();
            join_all(servers.map(|to| repeat(to, Consistency::Stale, order.clone()))).await;
            return None;
        };
        if let Err(status) = repeat(leader, Consistency::Default, order.clone()).await {
            if !matches!(
                Reason::from_status(&status),
                Reason::Denied | Reason::Refused
            ) {
                return None;
            }
            tracing::warn!(
                error = status.message(),
                "the leader refused a drain that was ordered without a leader; repeat the command"
            );
        }
        Some(order.0)
    }

    async fn correct_ends(&self) -> Result<(), Status> {
        let _turn = self.drains.turn.lock().await;
        let stored = self.store.state().drains(0);
        let mistimed = self.drains.ledger.lock().mistimed(stored, now());
        if !mistimed.is_empty() && self.log.contact().is_leader {
            self.log.current().await?;
            for drain in mistimed {
                self.write(None, command(drain)).await?;
            }
        }
        Ok(())
    }
}

fn was_written_after(state: &State, drain: &Drain, time_ms: u64) -> bool {
    let (changes, ..) = state.changes(&[Kind::Drain.into()], 0, 0);
    changes.iter().any(|change| change.time_ms > time_ms && matches!(&change.change, Some(Change::Drain(it)) if it.datacenter == drain.datacenter && it.service_name == drain.service))
}

fn command(drain: Drain) -> Command {
    Command::Drain(SetDrainRequest {
        drain: Some(drain),
        now_ms: now().unix_ms,
    })
}

/// Validates a drain, and normalizes its names.
fn checked(mut drain: Drain) -> Result<Drain, Status> {
    let refuse = |text: String| Reason::Invalid.status(text);
    drain.datacenter = name::own_datacenter(&drain.datacenter)
        .map_err(|error| refuse(format!("the drain needs a valid datacenter: {error}")))?;
    drain.service = drain.service.to_lowercase();
    drain.open_flows = None;

    if Duration::from_millis(drain.remaining_ms) > MAX_DURATION {
        let hours = MAX_DURATION.as_secs() / 3600;
        return Err(refuse(format!(
            "a drain lasts {hours}h at most; repeat it to prolong it"
        )));
    }
    if drain.keep_percent > 99 {
        return Err(refuse(
            "a drained datacenter can keep 0 to 99% of the lookups".to_owned(),
        ));
    }
    if drain.reason.len().max(drain.service.len()) > MAX_TEXT_BYTES {
        return Err(refuse(format!(
            "the reason and the service of a drain may have {MAX_TEXT_BYTES} bytes each"
        )));
    }
    Ok(drain)
}
