//! Follows the stream of one view: subscribes, applies changes, and subscribes again when it fails.
//!
//! Content is dated by [`boot_clock::now`], so that it ages while the machine is suspended.

use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::meta::{self, Consistency, Meta, ResponseMeta};
use causeway_proto::rejection::{self, Reason};
use causeway_proto::trace::Trace;
use causeway_proto::view::view_event::Change;
use causeway_proto::view::{HeartbeatKind, SubscribeRequest, TopicKind, ViewEvent};
use causeway_rpc::view::standing::{MayStand, Pulse};
use causeway_util::boot_clock;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tracing::Instrument;

use super::super::ViewError;
use super::super::table::Slot;
use super::super::view::{Effect, Machine, STALE_THRESHOLD, STREAM_TIMEOUT, Violation, backoff};
use super::codec::Events;
use super::outage::{MAX_RETRY_INTERVAL, Outage};
use super::saving::{Saving, forget_copy, save_copy};
use super::token::recheck;
use super::{Inner, Topic, fact_key, key};
use crate::acl::TokenState;

/// How long the absence of a name is cached.
pub(super) const ABSENCE_TTL: Duration = Duration::from_secs(1);
/// How long the failure of a datacenter or view is cached, so that a flood of lookups does not
/// become a flood of calls.
const FAILURE_TTL: Duration = Duration::from_millis(250);
/// Without a path, a datacenter counts as gone after this silence, and its views are dropped.
const NO_PATH_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for opening a stream.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a view without content retries after transient failures.
const FIRST_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(2);

enum StreamEnd {
    /// No service or node has this name.
    Absent,
    /// The stream broke.
    Broken(ViewError),
    /// The datacenter was removed from the federation.
    Removed,
}

impl StreamEnd {
    fn of(dc: &str, status: &Status) -> Self {
        match rejection::is_removed(status) {
            true => Self::Removed,
            false => Self::Broken(ViewError::of(dc, status)),
        }
    }
}

/// What a view is about.
pub(super) struct Subject {
    pub(super) dc: String,
    pub(super) key: String,
    /// The service's or node's name as it is registered.
    pub(super) spelled: String,
}

/// Runs the stream of one view until it is dropped. `trace`: that of the lookup which opened it.
pub(super) async fn run_view<C: Topic>(
    inner: Arc<Inner>,
    subject: Subject,
    slot: Arc<Slot<C::Value>>,
    mut trace: Option<Trace>,
) {
    let Subject { dc, key, spelled } = subject;
    let is_remote = dc != inner.datacenter;
    let mut token_state = inner.token_state.subscribe();
    let mut token = TokenState::Unchecked;
    let mut machine = Machine::<C>::new();
    if is_remote {
        let resolved = async {
            drop(
                token_state
                    .wait_for(|state| *state != TokenState::Pending)
                    .await,
            )
        };
        slot.cancel.run_until_cancelled(resolved).await;
        token = token_state.borrow_and_update().clone();
        if let Some((event, confirmed_at, permissions)) =
            inner.saved.recall(C::KIND, &key, inner.stale_limit())
        {
            machine = Machine::restored(event, confirmed_at);
            slot.set_permissions(permissions);
        }
        if !recheck(&token, &dc, &slot, &machine) {
            machine = Machine::new();
            slot.set_permissions(token.version().unwrap_or_default());
        }
    }

    let mut attempt = 0_u32;
    let mut unanswered = 0_u32;
    let started = Instant::now();
    let mut last_event_at = boot_clock::now();
    let mut outage: Option<Arc<Outage>> = None;

    loop {
        if is_remote && *token_state.borrow() != token {
            token = token_state.borrow_and_update().clone();
            if !recheck(&token, &dc, &slot, &machine) {
                C::table(&inner).remove(&key, &slot);
                slot.fail(ViewError::Denied);
                return;
            }
        }

        // Only the first stream belongs to the trace of that lookup.
        let trace = trace
            .take()
            .unwrap_or_else(|| Trace::new(rand::random(), rand::random()))
            .child(rand::random());
        let id = trace.id();
        let own = trace.span();
        let span = tracing::debug_span!("view", trace = %id, span = %own, kind = ?C::KIND, datacenter = dc, name = spelled);
        let began = boot_clock::now();
        let age_then =
            |machine: &Machine<C>| machine.max_replacement_age(began).unwrap_or_default();
        let age_before = age_then(&machine);
        let follow = async {
            // Boxed, like the other waits, to keep the task small while its view is quiet.
            let open = Box::pin(subscribe(
                &inner,
                (&dc, &spelled),
                trace,
                &slot,
                &mut machine,
                &mut outage,
            ));
            let mut stream = match open.await {
                Ok(stream) => stream,
                Err(end) => return end,
            };
            let opened_at = boot_clock::now();
            let end =
                follow_stream(&inner, (&dc, &spelled), &slot, &mut machine, &mut stream).await;
            let lasted_until = machine.last_event().unwrap_or(opened_at);
            last_event_at = last_event_at.max(lasted_until);
            // A stream that ends soon after its snapshot does not make the next one come sooner.
            if lasted_until.saturating_duration_since(opened_at) >= 2 * STREAM_TIMEOUT {
                attempt = 0;
            }
            end
        };
        let end = tokio::select! {
            biased;
            () = slot.cancel.cancelled() => {
                save_copy::<C>(&inner, &key, &slot, Saving::WithAge);
                C::table(&inner).remove(&key, &slot);
                slot.fail(ViewError::Stopped);
                return;
            }
            // It subscribes again, since gateways keep their copies for one version of the
            // permissions.
            _ = token_state.changed(), if is_remote => {
                // The bundle's heartbeats no longer apply to it.
                if let Some(time) = slot.view_version.end_standing() {
                    machine.stood_until(time);
                    last_event_at = time;
                }
                continue;
            }
            end = follow.instrument(span) => end,
        };

        let (error, removed) = match end {
            StreamEnd::Absent => {
                inner.absences.lock().insert(
                    Instant::now(),
                    &fact_key::<C>(&key),
                    machine.state().index,
                    ABSENCE_TTL,
                );
                forget_copy::<C>(&inner, &key, &slot);
                C::table(&inner).remove(&key, &slot);
                // Invalidates responses that were cached from this view.
                slot.view_version.invalidate();
                return;
            }
            StreamEnd::Removed => {
                forget_copy::<C>(&inner, &key, &slot);
                (ViewError::NoPath(dc.clone()), true)
            }
            StreamEnd::Broken(error) => (error, false),
        };

        if error == ViewError::Denied {
            forget_copy::<C>(&inner, &key, &slot);
        }
        if is_remote && error.reason() == Reason::Overloaded {
            crate::limits::reached("remote_views", &error.to_string());
        }
        let is_outage =
            is_remote && matches!(error.reason(), Reason::Unreachable | Reason::Deadline);
        // If a gateway had a newer copy of this view, it may have those of the others. The same
        // copy again changes nothing.
        let is_newer = age_before.saturating_sub(age_then(&machine)) > STALE_THRESHOLD;
        if let Some(outage) = outage.take_if(|_| !is_outage || is_newer) {
            outage.answered();
        }

        if machine.broken(error.reason()) == Effect::Publish {
            tracing::debug!(datacenter = dc, topic = spelled, %error, "view stream failed; serving its last content");
            slot.publish(machine.state());
        }

        let is_permanent = match &error {
            ViewError::Denied => true,
            // Without a valid token, content is served only as long as its stream is up.
            _ if !token.may_read_copies() && machine.has_content() => true,
            ViewError::NoPath(_) => {
                removed
                    || !machine.has_content()
                    || boot_clock::now() > last_event_at + NO_PATH_TIMEOUT
            }
            ViewError::Unreachable(_) => !machine.has_content(),
            _ => !machine.has_content() && started.elapsed() > FIRST_SNAPSHOT_TIMEOUT,
        };
        if is_permanent {
            let whole_dc = matches!(error, ViewError::NoPath(_) | ViewError::Unreachable(_));
            for name in [fact_key::<C>(&key)].iter().chain(whole_dc.then_some(&dc)) {
                inner
                    .failures
                    .lock()
                    .insert(Instant::now(), name, error.clone(), FAILURE_TTL);
            }
            C::table(&inner).remove(&key, &slot);
            slot.fail(error);
            return;
        }

        let delay = if outage.is_some() {
            // The turns limit the cost of these retries: a long delay, now or after the next
            // stream, would only delay the return.
            unanswered = unanswered.saturating_add(1);
            backoff(unanswered, rand::random()).min(MAX_RETRY_INTERVAL / 2)
        } else {
            attempt = attempt.saturating_add(1);
            unanswered = 0;
            backoff(attempt, rand::random())
        };

        // A view without content does not queue, since a lookup waits for it.
        let queue = (is_outage && machine.has_content())
            .then(|| &*outage.get_or_insert_with(|| inner.outages.of(&dc)));
        let retry = async {
            match queue {
                Some(outage) => outage.wait(delay, rand::random()).await,
                None => sleep(delay).await,
            }
        };
        tokio::select! {
            () = slot.cancel.cancelled() => {}
            _ = token_state.changed(), if is_remote => {}
            () = Box::pin(retry) => {}
        }
    }
}

/// The events of a view, and the pulse of their bundle if they have one.
struct Stream {
    events: Events,
    pulse: Option<Pulse>,
}

/// Opens a stream. `outage`: the one that this view waited for, which current content ends.
async fn subscribe<C: Topic>(
    inner: &Inner,
    (dc, spelled): (&str, &str),
    trace: Trace,
    slot: &Slot<C::Value>,
    machine: &mut Machine<C>,
    outage: &mut Option<Arc<Outage>>,
) -> Result<Box<Stream>, StreamEnd> {
    let is_remote = dc != inner.datacenter;
    // The list of names shows whether a datacenter answers, so it does not wait behind services.
    let _place = match C::KIND {
        TopicKind::ServiceNames => None,
        // A saved copy is served only after its first attempt.
        _ if machine.has_content() && slot.status().is_none() => None,
        _ => inner.windows.enter(dc).await,
    };
    let takes_copies = is_remote && inner.token_state.borrow().may_read_copies();
    let meta = Meta {
        datacenter: is_remote.then(|| dc.to_owned()),
        // Content cached by the gateways is better than none, and than older content.
        last_known: machine
            .max_replacement_age(boot_clock::now())
            .filter(|_| takes_copies)
            .map(|age| age.min(inner.stale_limit())),
        token: inner.token.load().as_deref().cloned(),
        consistency: Consistency::Stale,
        trace: Some(trace),
        min_index: if C::KIND == TopicKind::ServiceHealth {
            inner.written(&key(dc, &spelled.to_lowercase()))
        } else {
            0
        },
        ..Meta::default()
    };

    let mut request = meta.request(SubscribeRequest {
        kind: C::KIND.into(),
        key: spelled.to_owned(),
    });
    request.extensions_mut().insert(MayStand);
    let subscribe = super::codec::subscribe(inner.channel.clone(), request);
    let requested_at = boot_clock::now();
    match timeout(SUBSCRIBE_TIMEOUT, subscribe).await {
        // The process was paused: the response, and the snapshot behind it, may be as old as the
        // request.
        Ok(Ok(_))
            if boot_clock::now().saturating_duration_since(requested_at) >= STREAM_TIMEOUT =>
        {
            Err(StreamEnd::Broken(ViewError::Deadline))
        }
        Ok(Ok(response)) => {
            tracing::debug!("subscribed");
            let age = meta::last_known(response.metadata().as_ref()).unwrap_or_default();
            if let Some(outage) = outage.take_if(|_| age.is_zero()) {
                outage.answered();
            }
            machine.opened(
                boot_clock::now(),
                age,
                ResponseMeta::from_response(&response).last_contact,
            );
            let (_, events, mut extensions) = response.into_parts();
            Ok(Box::new(Stream {
                events,
                pulse: extensions.remove(),
            }))
        }
        Ok(Err(status)) => {
            tracing::debug!(code = ?status.code(), why = status.message(), "cannot subscribe to a view");
            Err(StreamEnd::of(dc, &status))
        }
        Err(_) => Err(StreamEnd::Broken(ViewError::Deadline)),
    }
}

/// Reads the next event of a stream that has been silent for this long; `None`: it stays silent.
async fn timed_event<C: Topic>(
    slot: &Slot<C::Value>,
    machine: &mut Machine<C>,
    events: &mut Events,
    silence: Duration,
) -> Option<Result<Option<ViewEvent>, Status>> {
    if let Ok(event) = timeout(STALE_THRESHOLD.saturating_sub(silence), events.message()).await {
        return Some(event);
    }
    if machine.silent() == Effect::Publish {
        slot.publish(machine.state());
    }
    let left = STREAM_TIMEOUT.saturating_sub(STALE_THRESHOLD.max(silence));
    timeout(left, events.message()).await.ok()
}

/// Follows one stream to its end.
async fn follow_stream<C: Topic>(
    inner: &Inner,
    (dc, spelled): (&str, &str),
    slot: &Slot<C::Value>,
    machine: &mut Machine<C>,
    stream: &mut Stream,
) -> StreamEnd {
    let (mut stands, mut silence) = (false, Duration::ZERO);
    loop {
        let event = match stands {
            true => Some(stream.events.message().await),
            false => Box::pin(timed_event(slot, machine, &mut stream.events, silence)).await,
        };
        if let Some(time) = slot.view_version.end_standing() {
            machine.stood_until(time);
        }
        let event = match event {
            Some(Ok(Some(event))) => event,
            Some(Ok(None)) => {
                return StreamEnd::Broken(other(Reason::Draining, "the server ended the stream"));
            }
            Some(Err(status)) => return StreamEnd::of(dc, &status),
            None => return StreamEnd::Broken(unusable(Violation::Late)),
        };

        let now = boot_clock::now();
        let is_standing = matches!(&event.change, Some(Change::Heartbeat(beat)) if beat.kind() == HeartbeatKind::Standing);
        // A gateway sends empty events while the snapshot waits for its link.
        let shows_saved_copy =
            event.change.is_none() && machine.has_content() && slot.status().is_none();
        let effect = match machine.handle(now, event) {
            Ok(effect) => effect,
            Err(violation) => return StreamEnd::Broken(unusable(violation)),
        };

        let pulse = stream.pulse.clone().filter(|_| is_standing);
        let alive_at = machine.last_event().unwrap_or(now);
        (stands, silence) = (pulse.is_some(), now.saturating_duration_since(alive_at));

        // Before the content is published, so that readers take it for current.
        slot.view_version.record_standing(alive_at, pulse);
        if effect == Effect::Publish || shows_saved_copy {
            slot.publish(machine.state());
        }
        // A listed service may be empty, because the token sees none of its nodes. Only its own
        // view can say so, and when that changes.
        if machine.is_absent() && !(C::KIND == TopicKind::ServiceHealth && inner.lists(dc, spelled))
        {
            return StreamEnd::Absent;
        }
    }
}

fn other(reason: Reason, text: &str) -> ViewError {
    ViewError::Other {
        reason,
        text: text.to_owned(),
    }
}

fn unusable(violation: Violation) -> ViewError {
    other(violation.reason(), &violation.to_string())
}
