//! In-process calls to a server: no encoding, queue or timer.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tonic::Status;

use super::meta::{Meta, ResponseMeta};
use crate::catalog::{RegisterRequest, WriteReply};
use crate::health::{ServiceHealthReply, ServiceHealthRequest};
use crate::kv::{ApplyReply, ApplyRequest, Entry};

/// A call in progress; `None`: not possible in this process, and nothing was done.
pub type Attempt<'a, T> = Pin<Box<dyn Future<Output = Option<T>> + Send + 'a>>;

/// How recent the data of a server is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// The index of the last entry that it has applied.
    pub index: u64,
    /// It has everything that was committed this long ago.
    pub age: Duration,
}

/// Fast path for calls within this process. It returns exactly what the server's
/// [`super::channel::Channel`] would, or `None` for calls that must go through the channel: those
/// that block, are for another datacenter, need another server, or are not permitted.
pub trait InProcess: Send + Sync + 'static {
    /// How recent the data of the server is now.
    fn progress(&self) -> Progress;

    /// Reads a key; without an entry if it does not exist.
    fn kv_get<'a>(
        &'a self,
        meta: &'a Meta,
        key: &'a str,
    ) -> Attempt<'a, (Option<Arc<Entry>>, ResponseMeta)>;

    /// Reads the instances of a service with their nodes and checks.
    fn service_health<'a>(
        &'a self,
        meta: &'a Meta,
        request: &'a ServiceHealthRequest,
    ) -> Attempt<'a, (ServiceHealthReply, ResponseMeta)>;

    /// Writes a key, or deletes a tree.
    fn kv_apply<'a>(
        &'a self,
        meta: &'a Meta,
        request: &'a ApplyRequest,
    ) -> Attempt<'a, Result<ApplyReply, Status>>;

    /// Registers a node, and a service and checks on it.
    fn register<'a>(
        &'a self,
        meta: &'a Meta,
        request: &'a RegisterRequest,
    ) -> Attempt<'a, Result<WriteReply, Status>>;
}
