//! Follows the stream of one view: subscribes, applies changes, and subscribes again when it fails.
//!
//! Content is dated by [`boot_clock::now`], so that it ages while the machine is suspended.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use causeway_proto::meta::{self, Consistency, Meta, ResponseMeta};
use causeway_proto::rejection::{self, Reason};
use causeway_proto::trace::Trace;
use causeway_proto::view::view_event::Change;
use causeway_proto::view::{HeartbeatKind, SubscribeRequest, TopicKind, ViewEvent};
use causeway_rpc::view::standing::{MayStand, Pulse};
use causeway_util::boot_clock;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::task::coop;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tracing::Instrument;

use super::super::ViewError;
use super::super::table::Slot;
use super::super::view::{Effect, Machine, STALE_THRESHOLD, STREAM_TIMEOUT, Violation, backoff};
use super::codec::Events;
use super::outage::{MAX_RETRY_INTERVAL, Outage};
use super::saving::{Saving, forget_copy, is_forgotten, save_copy};
use super::token::recheck;
use super::view_tasks::ViewTask;
use super::{Inner, Topic, Views, fact_key};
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

/// What a view is about, and who reads it.
struct Subject<C: Topic> {
    /// Their trace is that of the lookup which has opened the view, until the first stream takes it.
    views: Views,
    /// The datacenter, `/`, and the name in lower case.
    key: String,
    /// The service's or node's name as it is registered.
    spelled: Box<str>,
    slot: Arc<Slot<C::Value>>,
    /// The state of the token when the stream was opened; `None`: the view is of this datacenter.
    token: Option<TokenState>,
}

/// A view ends with its task, also after a panic or a shutdown.
impl<C: Topic> Drop for Subject<C> {
    fn drop(&mut self) {
        let is_answer = self.slot.status().is_some() && is_forgotten(&self.slot);
        C::table(self.inner()).remove(&self.key, &self.slot);
        // Those who wait for an absent subject still get its empty content.
        match is_answer {
            true => self.slot.invalidate(),
            false => self.slot.fail(ViewError::Stopped),
        }
    }
}

impl<C: Topic> Subject<C> {
    fn inner(&self) -> &Inner {
        &self.views.0
    }

    fn dc(&self) -> &str {
        self.key.split_once('/').map_or("", |(dc, _)| dc)
    }

    /// Runs some work, unless the slot is closed or the token changes first.
    fn attend<'a, T>(
        &'a self,
        mut work: Pin<&'a mut (impl Future<Output = T> + ?Sized)>,
    ) -> impl Future<Output = Result<T, Interruption>> {
        poll_fn(move |cx: &mut Context<'_>| {
            // All view tasks share one driver. Waking this one makes the driver yield at once, where
            // it would otherwise poll each of the others in vain.
            if !coop::has_budget_remaining() {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            if self.slot.is_closed(cx.waker()) {
                return Poll::Ready(Err(Interruption::Closed));
            }
            if let Some(token) = &self.token
                && !token.is_same(&self.inner().token_state.borrow())
            {
                return Poll::Ready(Err(Interruption::Token));
            }
            work.as_mut().poll(cx).map(Ok)
        })
    }
}

enum Interruption {
    Closed,
    Token,
}

/// What decides when a view subscribes again, and when it gives up.
struct Retries {
    started: Instant,
    last_event_at: Instant,
    /// The streams that have failed in a row, and the attempts during an outage.
    failed: u32,
    unanswered: u32,
    outage: Option<Arc<Outage>>,
}

/// The state of one [`ViewTask`].
pub(super) struct Follower<C: Topic> {
    subject: Subject<C>,
    machine: Machine<C>,
    retries: Retries,
}

/// The events of a view, and the pulse of their bundle if they have one.
struct Stream {
    events: Events,
    pulse: Option<Pulse>,
}

impl<C: Topic> Follower<C> {
    pub(super) fn new(views: Views, key: String, spelled: &str, slot: Arc<Slot<C::Value>>) -> Self {
        let mut subject = Subject {
            views,
            key,
            spelled: spelled.into(),
            slot,
            token: None,
        };
        if subject.dc() != subject.inner().datacenter {
            subject.token = Some(TokenState::Pending);
        }
        Self {
            subject,
            machine: Machine::new(),
            retries: Retries {
                started: Instant::now(),
                last_event_at: boot_clock::now(),
                failed: 0,
                unanswered: 0,
                outage: None,
            },
        }
    }

    /// All waits but that for the next event are boxed, so that a quiet view task is small.
    pub(super) fn into_task(mut self) -> ViewTask {
        Box::pin(async move {
            loop {
                match self.attempt().await {
                    Ok(None) => return,
                    Ok(Some(())) => {}
                    // `follow_token` has decoded the content, as all other view tasks are about to.
                    Err(Interruption::Token) if self.follow_token() => coop::consume_budget().await,
                    Err(Interruption::Token) => return self.subject.slot.fail(ViewError::Denied),
                    Err(Interruption::Closed) => {
                        let Subject { key, slot, .. } = &self.subject;
                        return save_copy::<C>(self.subject.inner(), key, slot, Saving::WithAge);
                    }
                }
            }
        })
    }

    /// Takes up a new state of the token, and returns whether the view may go on. It then subscribes
    /// again, because gateways keep their copies for one version of the permissions.
    fn follow_token(&mut self) -> bool {
        let Self {
            subject,
            machine,
            retries,
        } = self;
        let token = subject.inner().token_state.borrow().clone();
        let is_first = subject.token.replace(token.clone()) == Some(TokenState::Pending)
            && !machine.has_content();
        let (inner, slot) = (subject.inner(), &subject.slot);
        if !is_first {
            // The bundle's heartbeats no longer apply to it.
            if let Some(time) = slot.view_version.end_standing() {
                machine.stood_until(time);
                retries.last_event_at = time;
            }
            return recheck(&token, subject.dc(), slot, machine);
        }

        (retries.started, retries.last_event_at) = (Instant::now(), boot_clock::now());
        if let Some((event, confirmed_at, permissions)) =
            (inner.saved).recall(C::KIND, &subject.key, inner.stale_limit())
        {
            *machine = Machine::restored(event, confirmed_at);
            slot.set_permissions(permissions);
        }
        if !recheck(&token, subject.dc(), slot, machine) {
            *machine = Machine::new();
            slot.set_permissions(token.version().unwrap_or_default());
        }
        true
    }

    /// Follows one stream, and waits until the next one is due; `None`: the view has ended.
    async fn attempt(&mut self) -> Result<Option<()>, Interruption> {
        let trace = self
            .subject
            .views
            .1
            .take_if(|_| self.subject.token != Some(TokenState::Pending));
        let Self {
            subject,
            machine,
            retries,
        } = self;
        if subject.token == Some(TokenState::Pending) {
            return subject.attend(pin!(std::future::pending())).await;
        }

        let began = boot_clock::now();
        let age_before = machine.max_replacement_age(began).unwrap_or_default();
        let opened = {
            let mut open = Box::pin(subscribe(subject, trace, machine, &mut retries.outage));
            subject.attend(open.as_mut()).await?
        };
        let end = match opened {
            Err(end) => end,
            Ok(mut stream) => {
                let opened_at = boot_clock::now();
                let end = follow_stream(subject, machine, &mut stream).await?;
                let lasted_until = machine.last_event().unwrap_or(opened_at);
                retries.last_event_at = retries.last_event_at.max(lasted_until);
                // A stream that ends soon after its snapshot does not make the next one come sooner.
                if lasted_until.saturating_duration_since(opened_at) >= 2 * STREAM_TIMEOUT {
                    retries.failed = 0;
                }
                end
            }
        };

        // If a gateway had a newer copy of this view, it may have those of the others. The same
        // copy again changes nothing.
        let age_after = machine.max_replacement_age(began).unwrap_or_default();
        let is_newer = age_before.saturating_sub(age_after) > STALE_THRESHOLD;
        let Some(mut pause) = self.after(end, is_newer) else {
            return Ok(None);
        };
        self.subject.attend(pause.as_mut()).await.map(Some)
    }

    /// Handles the end of a stream. Returns the pause before the next one; `None`: the view has ended.
    fn after(&mut self, end: StreamEnd, is_newer: bool) -> Option<BoxFuture<'static, ()>> {
        let Self {
            subject,
            machine,
            retries,
        } = self;
        let (inner, dc) = (subject.inner(), subject.dc());
        let Subject { key, slot, .. } = &*subject;
        let is_remote = subject.token.is_some();
        let (error, is_removed) = match end {
            StreamEnd::Absent => {
                let (name, index) = (fact_key::<C>(key), machine.state().index);
                (inner.absences.lock()).insert(Instant::now(), &name, index, ABSENCE_TTL);
                forget_copy::<C>(inner, key, slot);
                return None;
            }
            StreamEnd::Removed => (ViewError::NoPath(dc.to_owned()), true),
            StreamEnd::Broken(error) => (error, false),
        };

        if is_removed || error == ViewError::Denied {
            forget_copy::<C>(inner, key, slot);
        }
        if is_remote && error.reason() == Reason::Overloaded {
            inner.record_limit("remote_views", dc, &error);
        }
        let is_outage =
            is_remote && matches!(error.reason(), Reason::Unreachable | Reason::Deadline);
        if let Some(outage) = retries.outage.take_if(|_| !is_outage || is_newer) {
            outage.answered();
        }

        let effect = machine.broken(error.reason());
        let has_content = machine.has_content();
        let is_permanent = match &error {
            ViewError::Denied => true,
            // Without a valid token, content is served only as long as its stream is up.
            _ if has_content
                && subject
                    .token
                    .as_ref()
                    .is_some_and(|it| !it.may_read_copies()) =>
            {
                true
            }
            ViewError::NoPath(_) => {
                is_removed
                    || !has_content
                    || boot_clock::now() > retries.last_event_at + NO_PATH_TIMEOUT
            }
            ViewError::Unreachable(_) => !has_content,
            _ => !has_content && retries.started.elapsed() > FIRST_SNAPSHOT_TIMEOUT,
        };
        if is_permanent {
            let whole_dc = matches!(error, ViewError::NoPath(_) | ViewError::Unreachable(_));
            for name in [&*fact_key::<C>(key)]
                .into_iter()
                .chain(whole_dc.then_some(dc))
            {
                (inner.failures.lock()).insert(Instant::now(), name, error.clone(), FAILURE_TTL);
            }
            C::table(inner).remove(key, slot);
            slot.fail(error);
            return None;
        }
        if effect == Effect::Publish {
            tracing::debug!(datacenter = dc, topic = &*subject.spelled, %error, "view stream failed; serving its last content");
            subject.slot.publish(machine.state());
        }

        let delay = if retries.outage.is_some() {
            // The turns limit the cost of these retries: a long delay, now or after the next
            // stream, would only delay the return.
            retries.unanswered = retries.unanswered.saturating_add(1);
            backoff(retries.unanswered, rand::random()).min(MAX_RETRY_INTERVAL / 2)
        } else {
            retries.failed = retries.failed.saturating_add(1);
            retries.unanswered = 0;
            backoff(retries.failed, rand::random())
        };
        // A view without content does not queue, since a lookup waits for it.
        if !(is_outage && has_content) {
            return Some(sleep(delay).boxed());
        }
        let outage = Arc::clone(retries.outage.get_or_insert_with(|| inner.outages.of(dc)));
        Some(async move { outage.wait(delay, rand::random()).await }.boxed())
    }
}

/// Opens a stream. `outage`: the one that this view waited for, which current content ends.
async fn subscribe<C: Topic>(
    subject: &Subject<C>,
    trace: Option<Trace>,
    machine: &mut Machine<C>,
    outage: &mut Option<Arc<Outage>>,
) -> Result<Box<Stream>, StreamEnd> {
    let (inner, dc, is_remote) = (subject.inner(), subject.dc(), subject.token.is_some());
    // The list of names shows whether a datacenter answers, so it does not wait behind services.
    let _place = match C::KIND {
        TopicKind::ServiceNames => None,
        // A saved copy is served only after its first attempt.
        _ if machine.has_content() && subject.slot.status().is_none() => None,
        _ => inner.windows.enter(dc).await,
    };
    let trace = trace
        .unwrap_or_else(|| Trace::new(rand::random(), rand::random()))
        .child(rand::random());
    let span = tracing::debug_span!("view", trace = %trace.id(), span = %trace.span(), kind = ?C::KIND, datacenter = dc, name = &*subject.spelled);
    let takes_copies = subject
        .token
        .as_ref()
        .is_some_and(TokenState::may_read_copies);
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
        min_index: match C::KIND {
            TopicKind::ServiceHealth => inner.written(&subject.key),
            _ => 0,
        },
        ..Meta::default()
    };

    let mut request = meta.request(SubscribeRequest {
        kind: C::KIND.into(),
        key: subject.spelled.to_string(),
    });
    request.extensions_mut().insert(MayStand);
    let subscribe = super::codec::subscribe(inner.channel.clone(), request);
    let requested_at = boot_clock::now();
    let result = timeout(SUBSCRIBE_TIMEOUT, subscribe.instrument(span.clone())).await;
    let _entered = span.enter();
    match result {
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
    subject: &Subject<C>,
    machine: &mut Machine<C>,
    events: &mut Events,
    silence: Duration,
) -> Option<Result<Option<ViewEvent>, Status>> {
    if let Ok(event) = timeout(STALE_THRESHOLD.saturating_sub(silence), events.message()).await {
        return Some(event);
    }
    if machine.silent() == Effect::Publish {
        subject.slot.publish(machine.state());
    }
    let left = STREAM_TIMEOUT.saturating_sub(STALE_THRESHOLD.max(silence));
    timeout(left, events.message()).await.ok()
}

/// Follows one stream to its end.
async fn follow_stream<C: Topic>(
    subject: &Subject<C>,
    machine: &mut Machine<C>,
    stream: &mut Stream,
) -> Result<StreamEnd, Interruption> {
    // `None` while a heartbeat stands.
    let mut silence = Some(Duration::ZERO);
    let mut unlisted: Option<BoxFuture<'_, ()>> = None;
    loop {
        let event = {
            let events = &mut stream.events;
            let mut next = match silence {
                Some(silence) => {
                    Box::pin(timed_event(subject, machine, events, silence)).left_future()
                }
                None => poll_fn(|cx| events.poll_message(cx).map(Some)).right_future(),
            };
            let mut either = poll_fn(|cx| match (next.poll_unpin(cx), &mut unlisted) {
                (Poll::Pending, Some(unlisted)) => unlisted.poll_unpin(cx).map(|()| None),
                (event, _) => event.map(Some),
            });
            subject.attend(Pin::new(&mut either)).await?
        };
        if let Some(time) = subject.slot.view_version.end_standing() {
            machine.stood_until(time);
        }
        let handled = match event {
            None => Err(StreamEnd::Absent),
            Some(Some(Ok(Some(event)))) => handle(subject, machine, event, stream.pulse.as_ref()),
            Some(Some(Ok(None))) => Err(StreamEnd::Broken(other(
                Reason::Draining,
                "the server ended the stream",
            ))),
            Some(Some(Err(status))) => Err(StreamEnd::of(subject.dc(), &status)),
            Some(None) => Err(StreamEnd::Broken(unusable(Violation::Late))),
        };
        silence = match handled {
            Ok(silence) => silence,
            Err(end) => return Ok(end),
        };

        // The tunnel holds the view of a remote service for days, so it would not end by being idle.
        if C::KIND == TopicKind::ServiceHealth && subject.token.is_some() && machine.is_empty() {
            let wait = || {
                subject
                    .views
                    .until_unlisted(subject.dc(), &subject.spelled)
                    .boxed()
            };
            unlisted.get_or_insert_with(wait);
        } else {
            unlisted = None;
        }
    }
}

/// Applies one event. Returns how long the stream has been silent; `None`: a heartbeat stands.
fn handle<C: Topic>(
    subject: &Subject<C>,
    machine: &mut Machine<C>,
    event: ViewEvent,
    pulse: Option<&Pulse>,
) -> Result<Option<Duration>, StreamEnd> {
    let (now, slot) = (boot_clock::now(), &subject.slot);
    let is_standing = matches!(&event.change, Some(Change::Heartbeat(beat)) if beat.kind() == HeartbeatKind::Standing);
    // A gateway sends empty events while the snapshot waits for its link.
    let shows_saved_copy =
        event.change.is_none() && machine.has_content() && slot.status().is_none();
    let names = match &event.change {
        Some(Change::Names(names)) if machine.is_steady() && !event.reset => {
            let all = names.upsert.iter().chain(&names.remove);
            Some(Vec::from_iter(all.map(|name| name.to_lowercase())))
        }
        _ => None,
    };
    let effect =
        (machine.handle(now, event)).map_err(|error| StreamEnd::Broken(unusable(error)))?;

    let pulse = pulse.filter(|_| is_standing).cloned();
    let alive_at = machine.last_event().unwrap_or(now);
    let silence = pulse
        .is_none()
        .then(|| now.saturating_duration_since(alive_at));
    // Before the content is published, so that readers take it for current.
    slot.view_version.record_standing(alive_at, pulse);
    if effect == Effect::Publish || shows_saved_copy {
        match names.filter(|_| machine.is_steady()) {
            Some(names) => slot.publish_names(machine.state(), &names),
            None => slot.publish(machine.state()),
        }
    }
    // A listed service may be empty, because the token sees none of its nodes. Only its own view can say
    // so, and when that changes.
    let is_listed = || {
        C::KIND == TopicKind::ServiceHealth && subject.inner().lists(subject.dc(), &subject.spelled)
    };
    match machine.is_absent() && !is_listed() {
        true => Err(StreamEnd::Absent),
        false => Ok(silence),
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
