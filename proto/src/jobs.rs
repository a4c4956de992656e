//! Registry of this process's background jobs: state, runs, last error, and queue length.
//! `/v1/operator/jobs` lists them.
//!
//! One registry for the process, as with metrics: jobs are identified by name, and the code that
//! runs one holds a [`Job`]. A run takes an uncontended lock once; requests never do.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Maximum length of a stored error, in characters.
const MAX_ERROR_CHARS: usize = 500;

static REGISTRY: LazyLock<Mutex<Vec<Arc<JobState>>>> = LazyLock::new(Mutex::default);

#[derive(Debug)]
struct JobState {
    name: &'static str,
    about: &'static str,
    /// 0: no queue.
    bound: u64,
    /// Number of runners; more than one where a process has several servers, as in tests.
    runners: AtomicUsize,
    queue: AtomicU64,
    history: Mutex<JobHistory>,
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
pub struct Job(Arc<JobState>);

/// Marks a job as running until dropped.
#[derive(Debug)]
pub struct RunGuard(Job);

/// Status of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobStatus {
    /// Unique name.
    pub name: &'static str,
    /// What it does.
    pub description: &'static str,
    /// `running`: it works or waits for work; `idle`: it is not started, as a leader's job on a
    /// follower.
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
    pub max_queue_len: u64,
}

/// Returns the job of this name, registering it if needed. `about` says what it does, `bound` is
/// the maximum queue length (0: no queue).
pub fn job(name: &'static str, about: &'static str, bound: u64) -> Job {
    let mut all = REGISTRY.lock();
    if let Some(job_state) = all.iter().find(|job_state| job_state.name == name) {
        return Job(Arc::clone(job_state));
    }
    let job_state = Arc::new(JobState {
        name,
        about,
        bound,
        runners: AtomicUsize::new(0),
        queue: AtomicU64::new(0),
        history: Mutex::default(),
    });
    all.push(Arc::clone(&job_state));
    Job(job_state)
}

/// All jobs, sorted by name.
pub fn list(now: Instant) -> Vec<JobStatus> {
    let all: Vec<_> = REGISTRY.lock().clone();
    let mut statuses: Vec<_> = all.iter().map(|job_state| job_state.status(now)).collect();
    statuses.sort_by_key(|job| job.name);
    statuses
}

impl JobState {
    fn status(&self, now: Instant) -> JobStatus {
        let history = self.history.lock();
        let ago = |at: Instant| now.saturating_duration_since(at);
        JobStatus {
            name: self.name,
            description: self.about,
            state: if self.runners.load(Ordering::Relaxed) > 0 {
                "running"
            } else {
                "idle"
            },
            runs: history.runs,
            failures: history.failures,
            last_run: history.last_run.map(ago),
            last_error: history
                .last_error
                .as_ref()
                .map(|(at, reason)| (ago(*at), reason.clone())),
            queue: self.queue.load(Ordering::Relaxed),
            max_queue_len: self.bound,
        }
    }
}

impl Job {
    /// Marks the job as running until the guard is dropped.
    #[must_use = "the job is idle again when this is dropped"]
    pub fn begin(&self) -> RunGuard {
        self.0.runners.fetch_add(1, Ordering::Relaxed);
        RunGuard(self.clone())
    }

    /// Runs `work` and marks the job as running meanwhile.
    pub async fn run<F: Future>(&self, work: F) -> F::Output {
        let _guard = self.begin();
        work.await
    }

    /// Records a successful run.
    pub fn record_success(&self, now: Instant) {
        let mut history = self.0.history.lock();
        history.runs = history.runs.saturating_add(1);
        history.last_run = Some(now);
    }

    /// Records a failed run. `reason` must hold no secret.
    pub fn record_failure(&self, now: Instant, reason: &str) {
        let mut history = self.0.history.lock();
        history.failures = history.failures.saturating_add(1);
        history.last_error = Some((now, reason.chars().take(MAX_ERROR_CHARS).collect()));
    }

    /// Records the queue length.
    pub fn set_queue_len(&self, len: u64) {
        self.0.queue.store(len, Ordering::Relaxed);
    }
}

impl Drop for RunGuard {
    fn drop(&mut self) {
        self.0.0.runners.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
#[allow(
    clippy::disallowed_methods,
    reason = "a test needs some instant to count from"
)]
mod tests {
    use super::*;

    fn status_of(name: &str, now: Instant) -> JobStatus {
        list(now).into_iter().find(|job| job.name == name).unwrap()
    }

    #[test]
    fn a_job_is_listed_with_its_past() {
        let began = Instant::now();
        let second = Duration::from_secs(1);
        let one = job("test-past", "tested", 7);
        let new = JobStatus {
            name: "test-past",
            description: "tested",
            state: "idle",
            runs: 0,
            failures: 0,
            last_run: None,
            last_error: None,
            queue: 0,
            max_queue_len: 7,
        };
        assert_eq!(status_of("test-past", began), new);
        let guard = one.begin();
        one.record_success(began);
        one.record_failure(began + second, &"x".repeat(2 * MAX_ERROR_CHARS));
        one.set_queue_len(3);
        let now = status_of("test-past", began + 3 * second);
        let error = Some((2 * second, "x".repeat(MAX_ERROR_CHARS)));
        let expected = JobStatus {
            state: "running",
            runs: 1,
            failures: 1,
            last_run: Some(3 * second),
            last_error: error,
            queue: 3,
            ..new
        };
        assert_eq!(now, expected);
        drop(guard);
        assert_eq!(status_of("test-past", began).state, "idle");
    }

    #[test]
    fn one_name_is_one_job() {
        let a = job("test-one", "", 0);
        let b = job("test-one", "", 0);
        let first = a.begin();
        let second = b.begin();
        drop(first);
        assert_eq!(status_of("test-one", Instant::now()).state, "running");
        drop(second);
        assert_eq!(status_of("test-one", Instant::now()).state, "idle");
        assert_eq!(
            list(Instant::now())
                .iter()
                .filter(|job| job.name == "test-one")
                .count(),
            1
        );
    }
}
