//! Metrics for the flows of one service, also shown by `reach list`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use causeway_util::series::Series;
use parking_lot::Mutex;

use super::outcome::Outcome;
use crate::host::Host;

/// Which end of the flows this process is.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Side {
    /// The caller's end.
    Caller,
    /// The service's end.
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
    /// Names that differ only in their selection share these.
    shown_open: Series,
    shown_total: Series,
    shown_sent: Series,
    shown_received: Series,
    shown_refused: Mutex<BTreeMap<&'static str, Series>>,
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
        Self {
            open: AtomicU64::new(0),
            total: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            received: AtomicU64::new(0),
            error: Mutex::default(),
            shown_open: Series::new("causeway_flows_open", &labels),
            shown_total: Series::new("causeway_flows_total", &labels),
            shown_sent: Series::new("causeway_flow_sent_bytes_total", &labels),
            shown_received: Series::new("causeway_flow_received_bytes_total", &labels),
            shown_refused: Mutex::default(),
            labels,
        }
    }

    /// Shows or hides the series. The counts are kept, because the service may return.
    pub(crate) fn show(&self, is_shown: bool) {
        let refused = self.shown_refused.lock();
        let all = [
            &self.shown_open,
            &self.shown_total,
            &self.shown_sent,
            &self.shown_received,
        ];
        (all.into_iter().chain(refused.values())).for_each(|series| series.show(is_shown));
    }

    pub(crate) fn begin(&self) {
        self.open.fetch_add(1, Ordering::Relaxed);
        self.total.fetch_add(1, Ordering::Relaxed);
        self.shown_open.add(1.0);
        self.shown_total.increment(1);
    }

    pub(crate) fn end(&self, ended: &Outcome) {
        self.open.fetch_sub(1, Ordering::Relaxed);
        self.shown_open.add(-1.0);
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
        (self.shown_refused.lock().entry(reason).or_insert_with(new)).increment(1);
        *self.error.lock() = Some(text);
    }

    /// Counts bytes sent by the local program.
    pub(crate) fn sent(&self, bytes: usize) {
        self.sent.fetch_add(bytes as u64, Ordering::Relaxed);
        self.shown_sent.increment(bytes as u64);
    }

    /// Counts bytes received by the local program.
    pub(crate) fn received(&self, bytes: usize) {
        self.received.fetch_add(bytes as u64, Ordering::Relaxed);
        self.shown_received.increment(bytes as u64);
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
