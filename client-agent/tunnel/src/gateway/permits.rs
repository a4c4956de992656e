//! Permissions of tokens to connect to services of other datacenters.
//!
//! A token may connect to a service if it may read it. The service's datacenter is asked, as for
//! any read, so that policies that are limited to some datacenters have their usual meaning. Flows
//! with the same token and service share the answer, and one task keeps it current.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::access::Secret;
use causeway_proto::channel::Channel;
use causeway_proto::meta::{Consistency, Meta};
use causeway_proto::rejection::Reason;
use causeway_proto::status::ExportsRequest;
use causeway_proto::status::status_client::StatusClient;
use causeway_util::tasks::Tasks;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::future::FutureExt;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::exports::{MAX_EXPORTS_BYTES, MAX_OUTAGE};

/// Interval at which a granted permission is checked again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Delay after a request without an answer, and the time for which a refusal is remembered.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Timeout of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a permission is kept current without a flow, so that the next flow need not wait
/// for the other datacenter.
const PERMIT_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of permissions that are kept current.
const MAX_PERMITS: usize = 20_000;

/// The question whether a token may connect to a service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Question {
    /// Empty: the anonymous token.
    pub(super) token: Secret,
    pub(super) datacenter: String,
    pub(super) service: String,
}

/// The latest answer to a [`Question`].
#[derive(Debug, Clone)]
pub(super) enum Verdict {
    /// The first request is under way.
    Pending,
    /// The datacenter has not answered yet, for this reason.
    Unanswered(Status),
    /// The token may connect. This holds while the datacenter does not answer.
    Allowed,
    /// The token may not connect, for this reason.
    Denied(String),
}

/// A permission that is kept current while somebody holds it.
pub(super) struct Permit {
    verdict: watch::Sender<Verdict>,
    used: Mutex<Instant>,
    denied: CancellationToken,
}

impl Permit {
    /// The verdict, which is only pending if the first request takes longer than `within`.
    pub(super) async fn verdict(&self, within: Duration) -> Verdict {
        let mut verdicts = self.verdict.subscribe();
        let _ = timeout(
            within,
            verdicts.wait_for(|verdict| !matches!(verdict, Verdict::Pending)),
        )
        .await;
        self.verdict.borrow().clone()
    }

    /// Completes when the permission is denied.
    pub(super) async fn denied(self: Arc<Self>) {
        self.denied.cancelled().await;
    }
}

/// The permissions that flows through this gateway use.
pub(super) struct Permits {
    channel: Channel,
    permits: Mutex<BTreeMap<Question, Arc<Permit>>>,
    tasks: Tasks,
    stop: CancellationToken,
}

impl Permits {
    /// `channel` leads to other datacenters, and adds no token of its own.
    pub(super) fn new(channel: Channel, tasks: Tasks, stop: CancellationToken) -> Arc<Self> {
        Arc::new(Self {
            channel,
            permits: Mutex::default(),
            tasks,
            stop,
        })
    }

    /// The permission for a question; `None`: too many are in use.
    pub(super) fn get(self: &Arc<Self>, question: Question) -> Option<Arc<Permit>> {
        let mut permits = self.permits.lock();
        if let Some(permit) = permits.get(&question) {
            *permit.used.lock() = Instant::now();
            return Some(permit.clone());
        }
        if permits.len() >= MAX_PERMITS {
            return None;
        }

        let permit = Arc::new(Permit {
            verdict: watch::Sender::new(Verdict::Pending),
            used: Mutex::new(Instant::now()),
            denied: CancellationToken::new(),
        });
        permits.insert(question.clone(), permit.clone());
        let follow = self.clone().follow(question, permit.clone());
        self.tasks
            .spawn(follow.with_cancellation_token_owned(self.stop.clone()));
        Some(permit)
    }

    /// Keeps a permission current until it is denied or no longer used.
    async fn follow(self: Arc<Self>, question: Question, permit: Arc<Permit>) {
        let mut confirmed_at = Instant::now();
        loop {
            let was_allowed = matches!(*permit.verdict.borrow(), Verdict::Allowed);
            let answer = Box::pin(self.check_permission(&question)).await;
            if answer.is_ok() {
                confirmed_at = Instant::now();
            }
            // A permission that is dropped during an outage could not be had again.
            let is_last_known =
                was_allowed && answer.is_err() && confirmed_at.elapsed() < MAX_OUTAGE;
            let verdict = match answer {
                Ok(()) => Verdict::Allowed,
                Err(status) if Reason::from_status(&status) == Reason::Denied => {
                    Verdict::Denied(status.message().to_owned())
                }
                Err(_) if was_allowed => Verdict::Allowed,
                Err(status) => Verdict::Unanswered(status),
            };
            let is_allowed = matches!(verdict, Verdict::Allowed);
            let is_denied = matches!(verdict, Verdict::Denied(_));
            permit.verdict.send_replace(verdict);
            if is_denied {
                permit.denied.cancel();
            }

            sleep(if is_allowed {
                RECHECK_INTERVAL
            } else {
                RETRY_DELAY
            })
            .await;
            let mut permits = self.permits.lock();
            // The table and this task hold it; every other holder is a flow.
            let is_unused = Arc::strong_count(&permit) == 2
                && !is_last_known
                && (!is_allowed || permit.used.lock().elapsed() > PERMIT_IDLE_TIMEOUT);
            if is_denied || is_unused {
                permits.remove(&question);
                return;
            }
        }
    }

    /// Asks for the readers of the service, which takes `service:read` and nothing else.
    async fn check_permission(&self, question: &Question) -> Result<(), Status> {
        let meta = Meta {
            datacenter: Some(question.datacenter.clone()),
            token: question.token.get().map(str::to_owned),
            consistency: Consistency::Stale,
            ..Meta::default()
        };
        let request = meta.request(ExportsRequest {
            readers_of: question.service.clone(),
            alone: true,
            with_pending: false,
        });
        let mut client =
            StatusClient::new(self.channel.clone()).max_decoding_message_size(MAX_EXPORTS_BYTES);
        match timeout(REQUEST_TIMEOUT, client.exports(request)).await {
            Ok(answer) => answer.map(drop),
            Err(_) => {
                Err(Reason::Unreachable.status(format!("{} does not answer", question.datacenter)))
            }
        }
    }
}
