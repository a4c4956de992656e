//! Standing heartbeats, with which a quiet view costs nothing.
//!
//! A subscriber that sets [`MayStand`] gets one standing heartbeat in place of one every second. It
//! holds until the view's next event, so the subscriber needs no timer meanwhile. The sender has
//! taken over that duty: once it cannot vouch for the view, it sends a *lapse* with the view's age.
//!
//! | hop | how the death of the sender is noticed |
//! |---|---|
//! | a bundle's reader to a view in the same process | the bundle's heartbeats stop |
//! | a gateway to a server of its datacenter | the connection's pings are not answered |
//!
//! A paused process sends no lapse before its other tasks run, so these also read the [`Pulse`].

use std::time::{Duration, Instant};

use http::HeaderName;
use tokio::sync::watch;

/// A view that nothing has confirmed for this long no longer counts as current. Servers send a
/// heartbeat at least once a second.
pub const STALE_AFTER: Duration = Duration::from_secs(2);
/// After this long, its stream counts as broken.
pub const BROKEN_AFTER: Duration = Duration::from_secs(4);

/// As an extension of a subscription: the caller understands standing heartbeats.
#[derive(Debug, Clone, Copy)]
pub struct MayStand;

/// The same as a header, from a server to its gateway.
pub const MAY_STAND: HeaderName = HeaderName::from_static("causeway-view-standing");

/// As an extension of a response: the time of the last heartbeat of the view's bundle, by
/// [`causeway_util::boot_clock`]. It applies to the view only while a heartbeat stands.
#[derive(Debug, Clone)]
pub struct Pulse(watch::Receiver<Instant>);

impl Pulse {
    /// The pulse that follows these times.
    pub fn of(times: &watch::Sender<Instant>) -> Self {
        Self(times.subscribe())
    }

    /// The time of the last heartbeat.
    pub fn last(&self) -> Instant {
        *self.0.borrow()
    }

    /// Completes with the next heartbeat, and never once the bundle has ended.
    pub async fn next(mut self) {
        self.0.mark_unchanged();
        if self.0.changed().await.is_err() {
            std::future::pending().await
        }
    }
}
