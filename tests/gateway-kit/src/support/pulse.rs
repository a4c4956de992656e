//! Detects when this machine stalled the runtimes of tests. Gateways rightly give up a silent peer,
//! so a test whose calls or links failed during a stall is repeated.

use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use causeway_testkit::disturbance;

use super::exclusive_machine;

/// Links survive stalls up to this length.
const MAX_HARMLESS_STALL: Duration = Duration::from_millis(500);

/// Time between two beats.
const BEAT_INTERVAL: Duration = Duration::from_millis(100);

/// Logs of all runtimes that tests of this process watch.
static ALL: Mutex<Vec<Weak<Mutex<StallLog>>>> = Mutex::new(Vec::new());

struct StallLog {
    last: Instant,
    /// Arrival and delay of the late beats.
    late: Vec<(Instant, Duration)>,
}

/// Watches one runtime for as long as that lives.
pub struct StallMonitor(Arc<Mutex<StallLog>>);

impl StallMonitor {
    /// Watches the current runtime.
    pub fn start() -> Self {
        let beats = Arc::new(Mutex::new(StallLog {
            last: Instant::now(),
            late: Vec::new(),
        }));
        ALL.lock().unwrap().push(Arc::downgrade(&beats));
        let own = Arc::clone(&beats);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(BEAT_INTERVAL).await;
                let mut beats = own.lock().unwrap();
                let now = Instant::now();
                let late = beats.last.elapsed().saturating_sub(BEAT_INTERVAL);
                beats.last = now;
                if late > BEAT_INTERVAL {
                    beats.late.push((now, late));
                }
            }
        });
        Self(beats)
    }

    /// Longest stall of the runtime since then.
    pub fn longest_stall(&self, since: Instant) -> Duration {
        let beats = self.0.lock().unwrap();
        let now = beats.last.elapsed().saturating_sub(BEAT_INTERVAL);
        beats
            .late
            .iter()
            .filter(|(at, _)| *at >= since)
            .map(|(_, late)| *late)
            .fold(now, Duration::max)
    }
}

/// Runs a test by the rules of [`disturbance`], each time on a new runtime. No other test of this
/// process runs beside a repetition.
pub fn repeat_if_stalled(test: impl AsyncFn()) {
    repeat_on_threads(2, test);
}

/// As [`repeat_if_stalled`], with this number of worker threads.
pub fn repeat_on_threads(threads: usize, test: impl AsyncFn()) {
    disturbance::repeat(|is_repetition| {
        let _machine = is_repetition.then(exclusive_machine);
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(threads)
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            // The emulated network runs here.
            StallMonitor::start();
            Box::pin(test()).await;
        });
    });
}

/// Whether a runtime has stalled since then for longer than links survive.
pub fn has_stalled(since: Instant) -> bool {
    longest_stall(since) > MAX_HARMLESS_STALL
}

/// Longest stall of any watched runtime since then.
pub fn longest_stall(since: Instant) -> Duration {
    let mut all = ALL.lock().unwrap();
    all.retain(|beats| beats.strong_count() > 0);
    all.iter()
        .filter_map(Weak::upgrade)
        .map(|beats| StallMonitor(beats).longest_stall(since))
        .max()
        .unwrap_or_default()
}
