//! `what-if -connect`: has the agent open and close one connection to each target that would take load.

use std::time::{Duration, Instant};

use causeway_api::documents::forecast::TrialTarget;
use causeway_api::documents::resolve::Rehearsal;
use causeway_util::percent;
use futures::StreamExt;
use tokio::time::{MissedTickBehavior, interval};

use crate::client::{Answer, Api, ApiError};

/// The time between two connections.
const PACE: Duration = Duration::from_millis(50);
/// Maximum number of connections that wait at the same time.
const MAX_PARALLEL: usize = 32;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The connections that need a line in the report.
#[derive(Default)]
pub(super) struct Results {
    pub(super) failed: Vec<String>,
    /// Those that prove less than they should.
    pub(super) doubtful: Vec<String>,
    /// The number of those that had nothing to connect to.
    pub(super) untried: usize,
}

async fn connect(api: &Api, target: &TrialTarget) -> Result<Rehearsal, ApiError> {
    let path = format!(
        "/v1/internal/connect/{}?dc={}&subset={}",
        percent::encode(&target.service, true),
        percent::encode(&target.datacenter, false),
        percent::encode(&target.subset, false)
    );
    let answer = api.request_async("POST", &path, "").await;
    answer.and_then(Answer::document)
}

pub(super) fn run(api: &Api, targets: &[TrialTarget]) -> Results {
    let mut all = Results::default();
    api.block_on(async {
        let mut pace = interval(PACE);
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let ticks = futures::stream::poll_fn(|context| pace.poll_tick(context).map(Some));
        let paced = futures::stream::iter(targets).zip(ticks);
        let attempts =
            paced.map(|(target, _)| async move { (&target.name, connect(api, target).await) });
        let mut results = attempts
            .buffer_unordered(MAX_PARALLEL)
            .zip(futures::stream::iter(1..));

        let mut reported_at = Instant::now();
        while let Some(((name, result), count)) = results.next().await {
            match result {
                Ok(Rehearsal { error, .. }) if !error.is_empty() => {
                    all.failed.push(format!("{name}: {error}"))
                }
                Ok(Rehearsal { doubt, untried, .. }) if !doubt.is_empty() => {
                    all.doubtful.push(format!("{name}: {doubt}"));
                    all.untried += usize::from(untried);
                }
                Ok(_) => {}
                Err(error) => all.failed.push(format!("{name}: {error}")),
            }
            if reported_at.elapsed() >= PROGRESS_INTERVAL {
                reported_at = Instant::now();
                eprintln!(
                    "Tried {count} of {} connections, of which {} failed",
                    targets.len(),
                    all.failed.len()
                );
            }
        }
    });
    all.failed.sort();
    all.doubtful.sort();
    all
}
