//! Runs all views of a token in one Tokio task, the *driver*.
//!
//! Each view has a [`ViewTask`], which is a future inside the driver and is not spawned. It is polled
//! only after its stream has an event, or after [`Slot::wake`](crate::views::table::Slot::wake). The
//! driver watches the token, the time and the shutdown for all of them, so a quiet view waits for
//! nothing but its stream.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};

use super::Inner;
use crate::views::table::{Slot, Table};

/// The future that follows one view to its end.
pub(super) type ViewTask = BoxFuture<'static, ()>;

/// The driver, which runs until the views stop. `opened` holds at most one view task for each slot
/// of the tables.
pub(super) async fn run(inner: Arc<Inner>, mut opened: mpsc::UnboundedReceiver<ViewTask>) {
    // The panic hook reports a defect in one view, and the others go on.
    let contained = |task: ViewTask| AssertUnwindSafe(task).catch_unwind();
    let mut running = FuturesUnordered::new();
    let mut token_state = inner.token_state.subscribe();
    let mut sweeps =
        interval((inner.limits.idle / 4).clamp(Duration::from_millis(50), Duration::from_secs(30)));
    sweeps.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut stop = std::pin::pin!(inner.stop.cancelled());
    loop {
        tokio::select! {
            biased;
            () = &mut stop => break,
            _ = token_state.changed() => inner.wake_all(),
            _ = sweeps.tick() => inner.drop_idle(Instant::now()),
            Some(task) = opened.recv() => running.push(contained(task)),
            Some(_) = running.next() => {}
        }
    }

    opened.close();
    while let Some(task) = opened.recv().await {
        running.push(contained(task));
    }
    // The views stay in their tables until they are saved, so that the last write of the file misses
    // none.
    inner.services.for_each(|_, slot| slot.close());
    inner.nodes.for_each(|_, slot| slot.close());
    inner.names.for_each(|_, slot| slot.close());
    while running.next().await.is_some() {}
}

impl Inner {
    fn wake_all(&self) {
        self.services.for_each(|_, slot| slot.wake());
        self.nodes.for_each(|_, slot| slot.wake());
        self.names.for_each(|_, slot| slot.wake());
    }

    pub(super) fn close_all(&self) {
        self.services.drop_where(|_| true);
        self.nodes.drop_where(|_| true);
        self.names.drop_where(|_| true);
    }

    fn drop_idle(&self, now: Instant) {
        self.drop_idle_of(&self.services, now);
        self.drop_idle_of(&self.nodes, now);
        self.drop_idle_of(&self.names, now);
    }

    fn drop_idle_of<T>(&self, table: &Table<T>, now: Instant) {
        let second = now.saturating_duration_since(self.started).as_secs();
        table.drop_where(|slot: &Slot<T>| {
            let view = &slot.view_version;
            // The idle time begins when the last holder has let go.
            if view.is_pinned() {
                view.touch(now);
                return false;
            }
            // A view of an unreachable datacenter cannot be fetched again, so it stays for as long as
            // it may be served.
            let is_served_stale = || {
                let age = slot.status().and_then(|live| live.age(now));
                age.is_some_and(|age| age <= self.stale_limit())
            };
            let touched = u64::from(view.touched.load(Ordering::Relaxed));
            touched + self.limits.idle.as_secs() < second && !is_served_stale()
        });
    }
}
