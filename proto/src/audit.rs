//! Records for the audit log.
//!
//! A process has one sink, as it has one log and one registry of metrics. Without a sink, no record
//! is built. A record names objects, and never holds a value or a secret.

use std::sync::OnceLock;

use crate::journal::Author;

static SINK: OnceLock<Box<dyn Fn(Record) + Send + Sync>> = OnceLock::new();

/// The subject of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// A request to change something, or a change that a leader makes by itself.
    Write,
    /// A request that changes nothing. Only denied ones are recorded.
    Read,
    /// A connection between datacenters.
    Connection,
}

/// The result of an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// It succeeded.
    Ok,
    /// It was permitted, but did not succeed. The error is left out, since it may quote a value.
    Failed,
    /// It may or may not have taken effect.
    Unknown,
    /// It was not permitted, for this reason.
    Denied(String),
}

/// One line of the audit log.
#[derive(Debug, Clone, PartialEq)]
pub struct Record {
    /// The subject.
    pub event: Event,
    /// The command, RPC method or HTTP endpoint.
    pub operation: String,
    /// The names of the objects that the operation concerns.
    pub objects: Vec<String>,
    /// The token and the source.
    pub author: Author,
    /// The result.
    pub outcome: Outcome,
    /// The index of a write in the Raft log; 0: none.
    pub index: u64,
}

impl Record {
    /// A record whose outcome is not known yet.
    pub fn new(event: Event, operation: &str, objects: Vec<String>, author: Author) -> Self {
        Self {
            event,
            operation: operation.to_owned(),
            objects,
            author,
            outcome: Outcome::Unknown,
            index: 0,
        }
    }
}

/// Sets the sink of this process, which must never block. Only the first call has an effect.
pub fn install(sink: impl Fn(Record) + Send + Sync + 'static) {
    let _ = SINK.set(Box::new(sink));
}

/// Whether this process has an audit log.
pub fn is_enabled() -> bool {
    SINK.get().is_some()
}

/// Reports an operation that has ended.
pub fn record(build: impl FnOnce() -> Record) {
    if let Some(sink) = SINK.get() {
        sink(build());
    }
}

/// The record of an operation in progress. It is reported when dropped, so that a client cannot
/// keep its write out of the log by disconnecting before the response.
#[derive(Debug, Default)]
pub struct Pending(Option<Box<Record>>);

impl Pending {
    /// Begins an operation. `build` returns `None` for one that is not audited.
    pub fn begin(build: impl FnOnce() -> Option<Record>) -> Self {
        Self(is_enabled().then(build).flatten().map(Box::new))
    }

    /// Whether the operation is audited.
    pub fn is_audited(&self) -> bool {
        self.0.is_some()
    }

    /// Reports the operation with the result that `complete` sets.
    pub fn finish(mut self, complete: impl FnOnce(&mut Record)) {
        if let Some(record) = &mut self.0 {
            complete(record);
        }
    }

    /// Reports nothing, since the operation has another record.
    pub fn discard(mut self) {
        self.0 = None;
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        if let Some(pending) = self.0.take() {
            record(|| *pending);
        }
    }
}
