//! Registry of this process's background jobs: state, runs, last error, and queue length. `/v1/operator/jobs` lists them.
//!
//! One registry for the process, as with metrics: jobs are identified by name, and the code that runs one holds a [`Job`]. A run takes an
//! uncontended lock once; requests never do.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Maximum length of a stored error, in characters.
const MAX_ERROR: usize = 500;

static ALL: LazyLock<Mutex<Vec<Arc<Cell>>>> = LazyLock::new(Mutex::default);

#[derive(Debug)]
struct Cell {
    name: &'static str,
    about: &'static str,
    /// 0: no queue.
    bound: u64,
    /// Number of runners; more than one where a process has several servers, as in tests.
    turns: AtomicUsize,
    queue: AtomicU64,
    past: Mutex<JobHistory>,
}

#[derive(Debug, Default)]
struct JobHistory {
    runs: u64,
    failures: u64,
    last_run: Option<Instant>,
    last_error: Option<(Instant, String)>,
}

/// Handle for the code that runs a job. Clones are the same job.
#[derive(Debug, Clone)]
pub struct Job(Arc<Cell>);

/// Marks a job as running until dropped.
#[derive(Debug)]
pub struct RunGuard(Job);

/// Status of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobStatus {
    /// Unique name.
    pub name: &'static str,
    /// What it does.
    pub about: &'static str,
    /// `running`: it works or waits for work; `idle`: it is not started, as a leader's job on a follower.
    pub state: &'static str,
    /// Successful runs.
    pub runs: u64,
    /// Failed runs.
    pub failures: u64,
    /// Time since the last successful run.
    pub last_run: Option<Duration>,
    /// Time since the last failed run, and its error.
    pub last_error: Option<(Duration, String)>,
    /// Current queue length.
    pub queue: u64,
    /// Maximum queue length; 0: no queue.
    pub bound: u64,
}

/// Returns the job of this name, registering it if needed. `about` says what it does, `bound` is the maximum queue length (0: no queue).
pub fn job(name: &'static str, about: &'static str, bound: u64) -> Job {
    let mut all = ALL.lock();
    if let Some(cell) = all.iter().find(|cell| cell.name == name) {
        return Job(Arc::clone(cell));
    }
    let cell = Arc::new(Cell {
        name,
        about,
        bound,
        turns: AtomicUsize::new(0),
        queue: AtomicU64::new(0),
        past: Mutex::default(),
    });
    all.push(Arc::clone(&cell));
    Job(cell)
}

/// All jobs, sorted by name.
pub fn list(now: Instant) -> Vec<JobStatus> {
    let all: Vec<_> = ALL.lock().clone();
    let mut shown: Vec<_> = all.iter().map(|cell| cell.show(now)).collect();
    shown.sort_by_key(|job| job.name);
    shown
}

impl Cell {
    fn show(&self, now: Instant) -> JobStatus {
        let past = self.past.lock();
        let ago = |at: Instant| now.saturating_duration_since(at);
        JobStatus {
            name: self.name,
            about: self.about,
            state: if self.turns.load(Ordering::Relaxed) > 0 { "running" } else { "idle" },
            runs: past.runs,
            failures: past.failures,
            last_run: past.last_run.map(ago),
            last_error: past.last_error.as_ref().map(|(at, reason)| (ago(*at), reason.clone())),
            queue: self.queue.load(Ordering::Relaxed),
            bound: self.bound,
        }
    }
}

impl Job {
    /// Marks the job as running until the guard is dropped.
    #[must_use = "the job is idle again when this is dropped"]
    pub fn begin(&self) -> RunGuard {
        self.0.turns.fetch_add(1, Ordering::Relaxed);
        RunGuard(self.clone())
    }

    /// Runs `work` and marks the job as running meanwhile.
    pub async fn during<F: Future>(&self, work: F) -> F::Output {
        let _turn = self.begin();
        work.await
    }

    /// Records a successful run.
    pub fn ran(&self, now: Instant) {
        let mut past = self.0.past.lock();
        past.runs = past.runs.saturating_add(1);
        past.last_run = Some(now);
    }

    /// Records a failed run. `reason` must hold no secret.
    pub fn failed(&self, now: Instant, reason: &str) {
        let mut past = self.0.past.lock();
        past.failures = past.failures.saturating_add(1);
        past.last_error = Some((now, reason.chars().take(MAX_ERROR).collect()));
    }

    /// Records the queue length.
    pub fn queued(&self, now: u64) {
        self.0.queue.store(now, Ordering::Relaxed);
    }
}

impl Drop for RunGuard {
    fn drop(&mut self) {
        self.0.0.turns.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a test needs some instant to count from")]
mod tests {
    use super::*;

    fn shown(name: &str, now: Instant) -> JobStatus {
        list(now).into_iter().find(|job| job.name == name).unwrap()
    }

    #[test]
    fn a_job_is_listed_with_its_past() {
        let (began, second) = (Instant::now(), Duration::from_secs(1));
        let one = job("test-past", "tested", 7);
        let new = JobStatus {
            name: "test-past",
            about: "tested",
            state: "idle",
            runs: 0,
            failures: 0,
            last_run: None,
            last_error: None,
            queue: 0,
            bound: 7,
        };
        assert_eq!(shown("test-past", began), new);
        let turn = one.begin();
        one.ran(began);
        one.failed(began + second, &"x".repeat(2 * MAX_ERROR));
        one.queued(3);
        let now = shown("test-past", began + 3 * second);
        let error = Some((2 * second, "x".repeat(MAX_ERROR)));
        let wanted = JobStatus {
            state: "running",
            runs: 1,
            failures: 1,
            last_run: Some(3 * second),
            last_error: error,
            queue: 3,
            ..new
        };
        assert_eq!(now, wanted);
        drop(turn);
        assert_eq!(shown("test-past", began).state, "idle");
    }

    #[test]
    fn one_name_is_one_job() {
        let (a, b) = (job("test-one", "", 0), job("test-one", "", 0));
        let (first, second) = (a.begin(), b.begin());
        drop(first);
        assert_eq!(shown("test-one", Instant::now()).state, "running");
        drop(second);
        assert_eq!(shown("test-one", Instant::now()).state, "idle");
        assert_eq!(list(Instant::now()).iter().filter(|job| job.name == "test-one").count(), 1);
    }
}
