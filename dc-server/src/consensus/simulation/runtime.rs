//! openraft's runtime for simulations: deterministic by seed, and with tasks that are paused and
//! killed together with their server.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::FutureExt as _;
use openraft::rt::deterministic_rng::DeterministicRng;
use openraft::rt::{AsyncRuntime, OptionalSend};
use openraft_rt_tokio::TokioRuntime;
use parking_lot::{Mutex, MutexGuard};
use tokio::task::{AbortHandle, JoinHandle};

use super::clock::{self, Clock, Elapsed, Instant, Sleep, Timeout};

thread_local! {
    /// State of the random number generator while a simulation runs on this thread.
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
}

tokio::task_local! {
    /// The process to which a task belongs.
    static PROCESS: Arc<Process>;
}

/// Starts a simulation on this thread.
pub(super) fn seed(seed: u64) {
    SEED.set(Some(seed));
}

/// The next random number: of the simulation, or outside of one of the system.
pub(super) fn draw() -> u64 {
    let Some(seed) = SEED.get() else {
        return rand::random();
    };
    // SplitMix64.
    let next = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    SEED.set(Some(next));
    let z = (next ^ (next >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// A random number in `from..to`.
pub(super) fn between(from: u64, to: u64) -> u64 {
    from + draw() % (to - from)
}

/// Tokio's runtime with the simulation's random numbers and clocks.
#[derive(Debug)]
#[allow(unreachable_pub, reason = "a public type is configured with it")]
pub struct Runtime(TokioRuntime);

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = Instant;
    type TimeoutError = Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = Timeout<T>;
    type ThreadLocalRng = <DeterministicRng<TokioRuntime> as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        match Process::current() {
            Some(process) => process.spawn(future),
            None => TokioRuntime::spawn(future),
        }
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        clock::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        clock::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        Timeout {
            future: Box::pin(future),
            over: clock::sleep(duration),
        }
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        Timeout {
            future: Box::pin(future),
            over: clock::sleep_until(deadline),
        }
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        let rng = async { DeterministicRng::<TokioRuntime>::thread_rng() };
        DeterministicRng::<TokioRuntime>::scope(draw(), rng)
            .now_or_never()
            .expect("it waits for nothing")
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

/// The tasks of one server from its start to its end.
#[derive(Debug)]
pub(super) struct Process {
    pub(super) clock: Clock,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    paused: bool,
    dead: bool,
    /// Tasks that were woken during a pause.
    parked: Vec<Waker>,
    tasks: Vec<AbortHandle>,
}

/// Total time for which the current process's machine was suspended, milliseconds.
pub(super) fn suspended_ms() -> u64 {
    let suspended = Process::current().map_or(Duration::ZERO, |process| process.clock.suspended());
    u64::try_from(suspended.as_millis()).unwrap_or(u64::MAX)
}

impl Process {
    /// A process on a machine whose clock has this speed.
    pub(super) fn new(speed: f64) -> Arc<Self> {
        Arc::new(Self {
            clock: Clock::new(speed),
            state: Mutex::default(),
        })
    }

    /// The process of the current task.
    pub(super) fn current() -> Option<Arc<Self>> {
        PROCESS.try_with(Arc::clone).ok()
    }

    /// Runs a function as a task of this process would.
    pub(super) fn enter<T>(self: &Arc<Self>, call: impl FnOnce() -> T) -> T {
        PROCESS.sync_scope(Arc::clone(self), call)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Spawns a task in this process, which whatever it spawns through openraft belongs to as well.
    pub(super) fn spawn<T>(self: &Arc<Self>, future: T) -> JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        let task = Task {
            future: Box::pin(future),
            process: Arc::clone(self),
        };
        let handle = tokio::spawn(PROCESS.scope(Arc::clone(self), task));
        let mut state = self.state();
        if state.dead {
            handle.abort();
        }
        if state.tasks.len() >= 64 && state.tasks.len().is_power_of_two() {
            state.tasks.retain(|task| !task.is_finished());
        }
        state.tasks.push(handle.abort_handle());
        handle
    }

    /// SIGSTOP: timers run on, but no task reacts.
    pub(super) fn pause(&self) {
        self.state().paused = true;
    }

    /// Suspends the machine, and with it the clock.
    pub(super) fn suspend(&self) {
        self.pause();
        self.clock.stop();
    }

    /// SIGCONT, or the machine resumes.
    pub(super) fn resume(&self) {
        self.clock.go_on();
        let parked = {
            let mut state = self.state();
            state.paused = false;
            std::mem::take(&mut state.parked)
        };
        parked.into_iter().for_each(Waker::wake);
    }

    /// SIGKILL.
    pub(super) fn kill(&self) {
        let tasks = {
            let mut state = self.state();
            state.dead = true;
            std::mem::take(&mut state.tasks)
        };
        tasks.iter().for_each(AbortHandle::abort);
    }
}

/// A future that is not polled while its process is paused.
struct Task<F> {
    future: Pin<Box<F>>,
    process: Arc<Process>,
}

impl<F: Future> Future for Task<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        {
            let mut state = self.process.state();
            if state.paused {
                state.parked.push(cx.waker().clone());
                return Poll::Pending;
            }
        }
        self.future.as_mut().poll(cx)
    }
}
