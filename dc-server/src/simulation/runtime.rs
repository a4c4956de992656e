//! The clock, the random numbers and the tasks of a run, all of which follow from its seed.
//!
//! Tokio wakes the receivers of a channel in a random order. So the tasks here are polled in the
//! order in which they started, whatever the order in which they were woken.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, SystemTime};

use causeway_util::clock::unix_ms;
use futures::future::BoxFuture;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

thread_local! {
    static SPAWNED: RefCell<Vec<BoxFuture<'static, ()>>> = const { RefCell::new(Vec::new()) };
    static RNG: RefCell<SmallRng> = RefCell::new(SmallRng::seed_from_u64(0));
    /// The start of this thread's run, and its Unix time in milliseconds.
    static BEGAN: Cell<Option<(Instant, u64)>> = const { Cell::new(None) };
}

pub(super) fn below(end: u64) -> u64 {
    RNG.with_borrow_mut(|rng| rng.random_range(0..end))
}

pub(super) fn elapsed_ms() -> u64 {
    BEGAN.get().unwrap().0.elapsed().as_millis() as u64
}

/// The virtual Unix time.
pub(super) fn now_ms() -> u64 {
    BEGAN.get().unwrap().1 + elapsed_ms()
}

pub(super) async fn pause(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

/// A new UUID, which its first eight digits identify.
pub(super) fn uuid() -> String {
    format!(
        "{:08x}-0000-4000-8000-{:012x}",
        below(1 << 32),
        elapsed_ms()
    )
}

pub(super) fn spawn(task: BoxFuture<'static, ()>) {
    SPAWNED.with_borrow_mut(|tasks| tasks.push(task));
}

struct Alarm {
    has_rung: AtomicBool,
    run: Waker,
}

impl Wake for Alarm {
    fn wake(self: Arc<Self>) {
        self.has_rung.store(true, Ordering::SeqCst);
        self.run.wake_by_ref();
    }
}

/// Runs the script and the tasks that it starts, until the script ends.
pub(super) fn run<T>(seed: u64, script: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    let _entered = runtime.enter();
    RNG.set(SmallRng::seed_from_u64(!seed));
    BEGAN.set(Some((Instant::now(), unix_ms(SystemTime::now()))));

    let (mut script, mut tasks) = (Box::pin(script), Vec::new());
    runtime.block_on(tokio::task::unconstrained(std::future::poll_fn(
        |context| {
            if let Poll::Ready(result) = script.as_mut().poll(context) {
                SPAWNED.take();
                return Poll::Ready(result);
            }
            tasks.retain_mut(|(alarm, task): &mut (Arc<Alarm>, BoxFuture<'static, ()>)| {
                !alarm.has_rung.swap(false, Ordering::SeqCst)
                    || task
                        .as_mut()
                        .poll(&mut Context::from_waker(&Arc::clone(alarm).into()))
                        .is_pending()
            });
            for task in SPAWNED.take() {
                let alarm = Arc::new(Alarm {
                    has_rung: AtomicBool::new(false),
                    run: context.waker().clone(),
                });
                alarm.wake_by_ref();
                tasks.push((alarm, task));
            }
            Poll::Pending
        },
    )))
}
