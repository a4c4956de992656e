//! Metrics for the flows of one service, also shown by `reach list`.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use causeway_util::series::Series;
use parking_lot::{MappedRwLockWriteGuard, Mutex, RwLock, RwLockWriteGuard};
use tokio::time::Instant;

use super::outcome::Outcome;
use crate::host::Host;

/// Which end of the flows this process is.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Side {
    Caller,
    Service,
}

/// Metrics of the flows to one remote service, or from one datacenter to a local service.
pub(crate) struct Metrics {
    labels: [(&'static str, String); 3],
    open: AtomicU64,
    total: AtomicU64,
    refused: AtomicU64,
    sent: AtomicU64,
    received: AtomicU64,
    /// Why the last failed flow was refused or lost.
    error: Mutex<Option<String>>,
    /// `None`: they have ended, and begin again at 0 with the next flow.
    shown: RwLock<Option<Shown>>,
}

/// The series of [`Metrics`]. Names that differ only in their selection share them.
struct Shown {
    open: Series,
    total: Series,
    sent: Series,
    received: Series,
    refused: BTreeMap<&'static str, Series>,
    /// When a flow last began, ended or was refused.
    used_at: Instant,
}

/// Current values of the metrics.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Counts {
    /// Open flows.
    pub open: u64,
    /// Started flows.
    pub total: u64,
    /// Flows that were refused or lost.
    pub refused: u64,
    /// Bytes sent by local programs.
    pub sent: u64,
    /// Bytes received by local programs.
    pub received: u64,
    /// Why the last failed flow was refused or lost.
    pub error: Option<String>,
}

impl Metrics {
    /// `host`: the target service or node; at the service's end, with the datacenter of the
    /// callers.
    pub(crate) fn new(side: Side, host: &Host) -> Self {
        let side = match side {
            Side::Caller => "caller",
            Side::Service => "service",
        };
        let labels = [
            ("side", side.to_owned()),
            ("datacenter", host.datacenter.clone()),
            (host.kind.as_str(), host.name.clone()),
        ];
        let metrics = Self {
            open: AtomicU64::new(0),
            total: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            received: AtomicU64::new(0),
            error: Mutex::default(),
            shown: RwLock::default(),
            labels,
        };
        metrics.show();
        metrics
    }

    /// The series, which are in use from now on.
    fn shown(&self) -> MappedRwLockWriteGuard<'_, Shown> {
        let (labels, now) = (&self.labels, Instant::now());
        RwLockWriteGuard::map(self.shown.write(), |shown| {
            let shown = shown.get_or_insert_with(|| Shown {
                open: Series::new("causeway_flows_open", labels),
                total: Series::new("causeway_flows_total", labels),
                sent: Series::new("causeway_flow_sent_bytes_total", labels),
                received: Series::new("causeway_flow_received_bytes_total", labels),
                refused: BTreeMap::new(),
                used_at: now,
            });
            shown.used_at = now;
            shown
        })
    }

    /// Starts the series, if they have ended.
    pub(crate) fn show(&self) {
        drop(self.shown());
    }

    /// Ends the series if nothing has used them for this long. Returns whether they have ended.
    pub(crate) fn end_if_idle(&self, time: Duration) -> bool {
        let mut shown = self.shown.write();
        shown.take_if(|it| it.used_at.elapsed() >= time && self.open.load(Ordering::Relaxed) == 0);
        shown.is_none()
    }

    pub(crate) fn begin(&self) {
        let shown = self.shown();
        self.open.fetch_add(1, Ordering::Relaxed);
        self.total.fetch_add(1, Ordering::Relaxed);
        shown.open.add(1.0);
        shown.total.increment(1);
    }

    pub(crate) fn end(&self, ended: &Outcome) {
        self.shown().open.add(-1.0);
        self.open.fetch_sub(1, Ordering::Relaxed);
        let (reason, text) = match ended {
            Outcome::Regular | Outcome::Reset => return,
            Outcome::Refused(refusal, text) => (refusal.as_str(), text.clone()),
            Outcome::Withdrawn => (
                "withdrawn",
                "ended: not exported any more, or this process stops".to_owned(),
            ),
            Outcome::NoGateway(text) => ("no-gateway", text.clone()),
            Outcome::Lost(text) => ("lost", text.clone()),
        };
        self.refuse(reason, text);
    }

    /// Counts a flow that was refused or lost.
    pub(crate) fn refuse(&self, reason: &'static str, text: String) {
        self.refused.fetch_add(1, Ordering::Relaxed);
        let [side, datacenter, name] = self.labels.clone();
        let labels = [side, datacenter, name, ("why", reason.to_owned())];
        let new = || Series::new("causeway_flows_refused_total", &labels);
        (self.shown().refused.entry(reason).or_insert_with(new)).increment(1);
        *self.error.lock() = Some(text);
    }

    /// Counts bytes sent by the local program.
    pub(crate) fn sent(&self, bytes: usize) {
        self.sent.fetch_add(bytes as u64, Ordering::Relaxed);
        if let Some(shown) = &*self.shown.read() {
            shown.sent.increment(bytes as u64);
        }
    }

    /// Counts bytes received by the local program.
    pub(crate) fn received(&self, bytes: usize) {
        self.received.fetch_add(bytes as u64, Ordering::Relaxed);
        if let Some(shown) = &*self.shown.read() {
            shown.received.increment(bytes as u64);
        }
    }

    pub(crate) fn read(&self) -> Counts {
        let load = |figure: &AtomicU64| figure.load(Ordering::Relaxed);
        Counts {
            open: load(&self.open),
            total: load(&self.total),
            refused: load(&self.refused),
            sent: load(&self.sent),
            received: load(&self.received),
            error: self.error.lock().clone(),
        }
    }
}
