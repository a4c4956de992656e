//! Notes when a QUIC connection last had a packet acknowledged for the first time.
//!
//! quinn counts only the ACK frames that arrive. A peer that no longer hears us keeps repeating its
//! old ones, so they do not prove that both directions work. Only a congestion controller learns
//! of new acknowledgements.

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics};

/// Wraps the controllers of another factory.
pub(crate) struct Observed {
    pub(crate) factory: Arc<dyn ControllerFactory + Send + Sync>,
    /// A time before all connections. A connection gets a new controller when the peer moves, so
    /// a count of packets would start again.
    pub(crate) origin: Instant,
}

impl ControllerFactory for Observed {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        Box::new(Observer {
            inner: Arc::clone(&self.factory).build(now, current_mtu),
            origin: self.origin,
            progress: 0,
        })
    }
}

struct Observer {
    inner: Box<dyn Controller>,
    origin: Instant,
    /// The microseconds from `origin` to the last new acknowledgement, but at least one more than
    /// at the one before.
    progress: u64,
}

/// A number that grows with each newly acknowledged packet. It is zero on a path without any.
pub(crate) fn progress(conn: &quinn::Connection) -> u64 {
    match conn.congestion_state().into_any().downcast::<Observer>() {
        Ok(observer) => observer.progress,
        // A connection with other settings than those of a gateway.
        Err(_) => conn.stats().frame_rx.acks,
    }
}

impl Controller for Observer {
    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &quinn_proto::RttEstimator,
    ) {
        let micros = now.saturating_duration_since(self.origin).as_micros();
        self.progress = (self.progress + 1).max(micros.try_into().unwrap_or_default());
        self.inner.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.inner.on_sent(now, bytes, last_packet_number);
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        app_limited: bool,
        largest: Option<u64>,
    ) {
        self.inner.on_end_acks(now, in_flight, app_limited, largest);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost: u64) {
        self.inner
            .on_congestion_event(now, sent, is_persistent, lost);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.inner.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.inner.window()
    }

    fn metrics(&self) -> ControllerMetrics {
        self.inner.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            inner: self.inner.clone_box(),
            ..*self
        })
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
