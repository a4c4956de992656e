//! Follows the catalog summary of our own servers.
#![allow(
    clippy::disallowed_methods,
    reason = "asks the servers, and counts the time"
)]

use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::catalog::SummaryRequest;
use causeway_proto::catalog::catalog_client::CatalogClient;
use causeway_proto::channel::Channel;
use causeway_proto::federation::v1::{CatalogSummary, GatewayStatus};
use causeway_proto::meta::{Consistency, Meta, ResponseMeta};
use causeway_proto::rejection::Reason;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::{AnnouncementLimiter, Due, ExportedSummary};

/// Pause between blocking queries.
const QUERY_INTERVAL: Duration = Duration::from_secs(1);
/// Longest wait of a blocking query.
const MAX_QUERY_WAIT: Duration = Duration::from_secs(60);
/// Extra time for its response.
const RESPONSE_GRACE: Duration = Duration::from_secs(10);
/// Pause after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// Follows the summary until `stop`. Passes announcements to `report`, and ends when that returns
/// `false`.
pub(crate) async fn follow<F: Future<Output = bool>>(
    servers: Channel,
    datacenters: watch::Receiver<Arc<Vec<GatewayStatus>>>,
    report: impl Fn(ExportedSummary) -> F,
    stop: CancellationToken,
) {
    let (answers, mut answered) = mpsc::channel(1);
    let querying = query_servers(servers, answers);
    let telling = async {
        let mut pace = AnnouncementLimiter::default();
        loop {
            let count = datacenters.borrow().len();
            if let Some(catalog) = pace.take(Instant::now(), count)
                && !report(ExportedSummary::Summary(catalog)).await
            {
                return;
            }
            let next = pace.due(count);
            let due = async {
                match next {
                    Some(Due::At(at)) => tokio::time::sleep_until(at.into()).await,
                    Some(Due::Now) => {}
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                Some(status) = answered.recv() => match status {
                    ExportedSummary::Summary(catalog) => pace.update(catalog),
                    ExportedSummary::Servers | ExportedSummary::Nothing => {
                        pace = AnnouncementLimiter::default();
                        if !report(status).await {
                            return;
                        }
                    }
                },
                () = due => {}
            }
        }
    };

    tokio::select! {
        () = stop.cancelled() => {}
        () = querying => {}
        () = telling => {}
    }
}

async fn query_servers(servers: Channel, answers: mpsc::Sender<ExportedSummary>) {
    let mut index = 0;
    loop {
        // Stale reads are fine, since the summary is delayed anyway.
        let meta = Meta {
            min_index: index,
            wait: Some(MAX_QUERY_WAIT),
            consistency: Consistency::Stale,
            ..Meta::default()
        };
        let mut client = CatalogClient::new(servers.clone());
        let request = client.summary(meta.request(SummaryRequest {}));
        let delay = match tokio::time::timeout(
            MAX_QUERY_WAIT + MAX_QUERY_WAIT / 16 + RESPONSE_GRACE,
            request,
        )
        .await
        {
            Ok(Ok(reply)) => {
                let answer = ResponseMeta::from_response(&reply).index;
                let summary = reply.into_inner();
                // A lower index comes from another server.
                index = if answer < index { 0 } else { answer };
                let catalog = CatalogSummary {
                    index: summary.index,
                    digest: summary.digest,
                    services: summary.services,
                    instances: summary.instances,
                    passing: summary.passing,
                    warning: summary.warning,
                    critical: summary.critical,
                    number: 0,
                };
                if answers
                    .send(ExportedSummary::Summary(catalog))
                    .await
                    .is_err()
                {
                    return;
                }
                QUERY_INTERVAL
            }
            Ok(Err(status)) => {
                tracing::debug!(
                    error = status.message(),
                    "cannot get the catalog summary from the servers"
                );
                index = 0;
                let outcome = match Reason::from_status(&status) {
                    Reason::Denied => Some(ExportedSummary::Nothing),
                    // Servers that run Consul have no summary.
                    Reason::Refused => Some(ExportedSummary::Servers),
                    _ => None,
                };
                if let Some(outcome) = outcome
                    && answers.send(outcome).await.is_err()
                {
                    return;
                }
                RETRY_DELAY
            }
            Err(_) => RETRY_DELAY,
        };
        tokio::time::sleep(delay.mul_f64(1.0 + rand::random::<f64>() / 4.0)).await;
    }
}
