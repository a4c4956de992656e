//! Congestion control of QUIC connections: connects quinn to [`model`].
//!
//! quinn's own BBR allows two windows, paced at two and a half times the rate, so that a router
//! with a queue of 50 ms drops a third of the packets.

pub(super) mod acknowledged;
mod cross_traffic;
mod model;
#[cfg(test)]
mod simulation;

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use model::Model;
use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics};

/// Creates a controller for each path.
#[derive(Debug)]
pub(crate) struct PathModel {
    epoch: Instant,
}

impl PathModel {
    /// `now` and `since_epoch` are the same moment. Gateways whose clocks agree drain the queues
    /// that they share at the same times.
    pub(crate) fn new(now: Instant, since_epoch: Duration) -> Self {
        Self {
            epoch: Model::epoch(now, since_epoch),
        }
    }
}

impl ControllerFactory for PathModel {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let model = Model::new(now, current_mtu, self.epoch);
        Box::new(PathController {
            initial: model.window(),
            model,
        })
    }
}

#[derive(Clone)]
struct PathController {
    initial: u64,
    model: Model,
}

impl Controller for PathController {
    fn on_sent(&mut self, now: Instant, _bytes: u64, _last_packet_number: u64) {
        self.model.sent(now);
    }

    fn on_ack(
        &mut self,
        _now: Instant,
        sent: Instant,
        bytes: u64,
        _app_limited: bool,
        _rtt: &quinn_proto::RttEstimator,
    ) {
        self.model.acknowledged(sent, bytes);
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        app_limited: bool,
        _largest: Option<u64>,
    ) {
        self.model.end_batch(now, in_flight, app_limited);
    }

    fn on_congestion_event(
        &mut self,
        _now: Instant,
        _sent: Instant,
        is_persistent_congestion: bool,
        lost_bytes: u64,
    ) {
        self.model.lost(lost_bytes, is_persistent_congestion);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.model.set_mtu(new_mtu);
    }

    fn window(&self) -> u64 {
        self.model.window()
    }

    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = ControllerMetrics::default();
        metrics.congestion_window = self.window();
        metrics.pacing_rate = Some(self.model.rate().saturating_mul(8));
        metrics
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.initial
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
