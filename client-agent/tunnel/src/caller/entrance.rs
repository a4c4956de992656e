//! Connects a running flow with the name at which it has begun.

use std::sync::Arc;

use causeway_agent::resolver::Request;

use super::Inner;
use super::outliers::Fate;
use crate::frame::Target;
use crate::host::{Host, Kind};
use crate::instances::Place;

/// The address at which a flow has begun.
pub(super) struct Entrance {
    inner: Arc<Inner>,
    host: Arc<Host>,
    port: u16,
    /// The lookup that has led the program there, unless it may have named the datacenter.
    plain_name: Option<Request>,
}

impl Entrance {
    pub(super) fn new(inner: &Arc<Inner>, host: &Arc<Host>, port: u16) -> Self {
        Self {
            inner: inner.clone(),
            host: host.clone(),
            port,
            plain_name: inner.plain_name_of(host),
        }
    }

    pub(super) fn record(&self, fate: Fate<'_>) {
        self.inner.record_connection(&self.host, self.port, fate);
    }

    /// The target in place of one that was the address's own, and has been withdrawn since.
    pub(super) fn successor(&self, last: &Target) -> Option<Target> {
        let next = self.inner.destination(&self.host, self.port, false)?.ok()?;
        let is_own = |target: &Target| {
            target.port == u32::from(self.port)
                && target.node.is_empty() == self.host.row().is_none()
        };
        if self.host.kind != Kind::Service || !is_own(last) || is_own(&next) {
            return None;
        }
        Some(Target {
            from_port: last.from_port,
            ..next
        })
    }

    /// The target in place of those that have not accepted the flow.
    pub(super) fn substitute(&self, last: &Target, refused: &[Place]) -> Option<Target> {
        let next = self.inner.substitute(&self.host, self.port, refused)?;
        Some(Target {
            from_port: last.from_port,
            ..next
        })
    }

    pub(super) fn has_moved(&self) -> bool {
        let name = self.plain_name.as_ref();
        name.is_some_and(|name| self.inner.has_left(name, &self.host.datacenter))
    }
}
