//! The task that follows all choices of one token. It sleeps until an input of a decision changes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::choice::Choice;
use super::{FIRST_LOOKUP_TIMEOUT, Inner, REOPEN_DELAY};
use crate::resolver::Target;
use crate::views::Inputs;

/// Idle time after which a choice is dropped.
const CHOICE_IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// The number of choices that are handled before other tasks run. A drain ends thousands. If all
/// their queries were woken together, the heartbeats of views would wait behind them.
const CHOICES_PER_YIELD: usize = 8;

/// Work for a choice. It yields that choice if it has to be handled again.
type Work<'a> = BoxFuture<'a, Option<Arc<Choice>>>;

/// The choices that have entered the table, and that the follower has not seen yet.
#[derive(Default)]
pub(super) struct NewChoices {
    queue: Mutex<Vec<Arc<Choice>>>,
    added: Notify,
}

impl NewChoices {
    pub(super) fn push(&self, choice: Arc<Choice>) {
        self.queue.lock().push(choice);
        self.added.notify_one();
    }
}

impl Inner {
    /// Follows the choices until the resolver stops.
    pub(super) async fn follow(self: Arc<Self>) {
        let all = futures::future::join(self.follow_choices(), self.renew_choices());
        self.stop.run_until_cancelled(all).await;
    }

    async fn renew_choices(&self) {
        loop {
            let mut rules = Inputs::default();
            rules.add(&self.rules_version);
            self.replace_outdated(&mut self.choices.write(), Instant::now());
            rules.changed().await;
        }
    }

    async fn follow_choices(&self) {
        let mut work = FuturesUnordered::<Work<'_>>::new();
        for count in (0..CHOICES_PER_YIELD).cycle() {
            tokio::select! {
                () = self.new_choices.added.notified() => {
                    let new = std::mem::take(&mut *self.new_choices.queue.lock());
                    work.extend(new.into_iter().map(|one| std::future::ready(Some(one)).boxed()));
                }
                Some(due) = work.next() => {
                    if let Some(choice) = due {
                        self.handle(choice, &work);
                    }
                }
            }
            if count == 0 {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Decides for a choice, and adds the work that follows from the decision.
    fn handle<'a>(&'a self, choice: Arc<Choice>, work: &FuturesUnordered<Work<'a>>) {
        let now = Instant::now();
        if choice.moves.is_pinned() {
            choice.view_version.touch(now);
        } else if choice.view_version.idle_time(now) > CHOICE_IDLE_TIMEOUT {
            self.choices.write().remove(&choice);
        }
        if !choice.is_retired() {
            self.update_decision(&choice, now);
        }
        // After the decision, whose inputs would otherwise hide an end that came in between.
        if choice.is_retired() {
            return choice.moves.invalidate();
        }

        let decided = choice.decided.load_full();
        for target in &decided.unknown {
            let mut opening = choice.opening.lock();
            if !opening.contains(&target.id) {
                opening.push(target.id.clone());
                work.push(self.open(choice.clone(), target.clone()).boxed());
            }
        }
        work.push(Box::pin(async move {
            if let Some(inputs) = &decided.inputs {
                let _ = timeout(CHOICE_IDLE_TIMEOUT / 4, inputs.changed()).await;
            }
            Some(choice)
        }));
    }

    /// Makes one attempt to open a view that a decision lacked.
    async fn open(&self, choice: Arc<Choice>, target: Arc<Target>) -> Option<Arc<Choice>> {
        let deadline = Instant::now() + 2 * FIRST_LOOKUP_TIMEOUT;
        drop(Box::pin(self.live_view(&target, deadline)).await);
        choice.control.invalidate();
        sleep(REOPEN_DELAY).await;
        choice.opening.lock().retain(|id| *id != target.id);
        if !choice.decided.load().unknown.is_empty() {
            choice.control.invalidate();
        }
        None
    }
}
