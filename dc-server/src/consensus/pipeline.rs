//! Pipelines AppendEntries messages to one follower on a stream.
//!
//! openraft identifies a message by the log ID at which it ends, and takes a response as one to
//! *every* message in flight that ends there or before. Leases and quorum reads depend on the time
//! at which the answered message was issued. A message that only carries a new commit index ends
//! where the one before it ended. If the response to the first vouched for the second, which may
//! never have arrived, a leader that was cut off would go on believing that it leads.
//!
//! openraft prevents that by taking the time of the earliest such message. Independently of it, two
//! rules tie each response to its own message:
//!
//! - Of the messages in flight that end at the same log ID, openraft gets only the response to the
//!   last one.
//! - A single stream both takes messages from openraft and returns responses to it, so no message
//!   is taken between the choice of a response and its use.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::raft as wire;
use futures::{Stream, StreamExt as _};
use openraft::base::BoxStream;
use openraft::errors::NetworkError;
use openraft::raft::AppendEntriesRequest;
use tokio::sync::mpsc;
use tonic::Streaming;

use super::messages::{AppendResult, Clock, InFlight, append_in, append_out, failure, malformed};
use super::promises::Promises;
use super::types::{LogId, MessageError, Types};

/// Messages in flight to a follower: one with entries, one with their commit index, and the next
/// one with entries. More would only split the entries into smaller messages, each at the cost of a
/// large one.
pub(super) const MAX_IN_FLIGHT: usize = 3;

/// The AppendEntries stream to one follower.
pub(super) struct Pipeline<S> {
    /// Messages from openraft.
    input: S,
    /// Messages to the follower; `None`: openraft sends no more.
    requests: Option<mpsc::Sender<wire::AppendRequest>>,
    replies: Streaming<wire::AppendReply>,
    in_flight: VecDeque<InFlight>,
    /// The follower's Raft ID and name.
    to: (u64, String),
    clock: Clock,
    promises: Arc<Promises>,
    /// Timeout for each response.
    timeout: Duration,
    overdue: Pin<Box<tokio::time::Sleep>>,
}

impl<S> Pipeline<S>
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
{
    /// `requests` has a capacity of [`MAX_IN_FLIGHT`]; `replies` are the responses to it.
    pub(super) fn new(
        input: S,
        requests: mpsc::Sender<wire::AppendRequest>,
        replies: Streaming<wire::AppendReply>,
        to: (u64, String),
        clock: Clock,
        promises: Arc<Promises>,
        timeout: Duration,
    ) -> Self {
        let overdue = Box::pin(tokio::time::sleep(timeout));
        let in_flight = VecDeque::with_capacity(MAX_IN_FLIGHT);
        Self {
            input,
            requests: Some(requests),
            replies,
            in_flight,
            to,
            clock,
            promises,
            timeout,
            overdue,
        }
    }

    /// The responses for openraft, up to the first rejected message.
    pub(super) fn answers(self) -> BoxStream<'static, AppendResult> {
        let next = |pipeline: Option<Self>| async move {
            let mut pipeline = pipeline?;
            let answer = pipeline.next().await?;
            let goes_on = matches!(answer, Ok(Ok(_)));
            Some((answer, goes_on.then_some(pipeline)))
        };
        futures::stream::unfold(Some(self), next).boxed()
    }

    /// The next response for openraft; `None`: the stream has ended.
    async fn next(&mut self) -> Option<AppendResult> {
        loop {
            if self.requests.is_none() && self.in_flight.is_empty() {
                return None;
            }
            let has_room = self.requests.is_some() && self.in_flight.len() < MAX_IN_FLIGHT;

            tokio::select! {
                biased;
                reply = self.replies.next() => match reply? {
                    Ok(reply) => {
                        let answer = self.answer(&reply);
                        if let Ok(Ok(matching)) = &answer && self.is_answered_again(matching.as_ref()) {
                            continue;
                        }
                        return Some(answer);
                    }
                    Err(status) => return Some(Err(failure(&status))),
                },
                // Taken only when there is room, so that the next message contains all entries
                // written meanwhile.
                message = self.input.next(), if has_room => match message {
                    Some(message) => self.send(&message).await,
                    None => self.requests = None,
                },
                () = &mut self.overdue, if !self.in_flight.is_empty() => {
                    let text = format!("{} did not answer in {:?}", self.to.1, self.timeout);
                    return Some(Err(NetworkError::from_string(text).into()));
                }
            }
        }
    }

    async fn send(&mut self, message: &AppendEntriesRequest<Types>) {
        if self.in_flight.is_empty() {
            self.overdue.set(tokio::time::sleep(self.timeout));
        }
        self.in_flight.push_back(InFlight::of(message));
        if let Some(requests) = &self.requests {
            // If the stream is closed, `replies` returns the reason.
            let _ = requests
                .send(append_out(message, self.to.0, (self.clock)()))
                .await;
        }
    }

    /// Matches a response to the oldest message in flight.
    fn answer(&mut self, reply: &wire::AppendReply) -> AppendResult {
        let message = self
            .in_flight
            .pop_front()
            .ok_or_else(|| malformed(MessageError("an answer to nothing")))?;
        self.overdue.set(tokio::time::sleep(self.timeout));
        self.promises.record_lease(self.to.0, reply.lease_ms);
        append_in(reply, &message)
    }

    /// Whether another message in flight ends at or before this log ID: its response will say the
    /// same, for itself.
    fn is_answered_again(&self, matching: Option<&LogId>) -> bool {
        self.in_flight
            .front()
            .is_some_and(|next| next.last.as_ref() <= matching)
    }
}
