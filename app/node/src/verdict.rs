//! Connects the server's health verdict to this process: adds the findings on its configuration and
//! its certificates, and keeps the metric `causeway_findings`.

use std::sync::Arc;
use std::time::Duration;

use causeway_http::call::backend::Notice;
use causeway_proto::findings::Kind;
use causeway_proto::findings::trouble::Outcome;
use causeway_proto::verdict::{Finding, ReportRequest, Severity};
use causeway_server::verdict::{Inspector, Process};
use causeway_util::series::Counts;
use tokio::sync::Notify;

use super::failovers::Failovers;
use super::reload::Reloader;
use super::telemetry;

/// Shortest time between two updates of the metric.
const MIN_UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of updates if metrics are pushed, so that nobody asks for them.
const PUSH_UPDATE_INTERVAL: Duration = Duration::from_secs(30);

/// `metrics_read` is notified when a client reads the metrics.
pub(super) fn start(
    inspector: Arc<Inspector>,
    reloader: &Arc<Reloader>,
    failovers: Arc<Failovers>,
    notice: Notice,
    metrics_read: Arc<Notify>,
    is_pushed: bool,
) {
    // The reloader holds a channel to the server, which holds the inspector.
    let weak = Arc::downgrade(reloader);
    // `Failovers` holds such a channel too.
    let weak_failovers = Arc::downgrade(&failovers);
    let gateway = reloader.shared.plan.gateway.as_ref();
    let process = Process {
        failovers: Box::new(move |report, request| {
            let failovers = weak_failovers.upgrade();
            Box::pin(async move {
                match failovers {
                    Some(failovers) => failovers.amend(report, request).await,
                    None => report,
                }
            })
        }),
        has_ca_key: gateway.is_some_and(|gateway| gateway.ca_key.is_some()),
        expected_servers: reloader.expected_servers.clone(),
        findings: Box::new(move || {
            let reloader = weak.upgrade();
            let notice = notice.clone();
            Box::pin(async move {
                match reloader {
                    Some(reloader) => of_process(&reloader, &notice).await,
                    None => Vec::new(),
                }
            })
        }),
    };
    reloader.shared.spawn(async move {
        tokio::join!(
            inspector.run(process),
            Box::pin(keep_metric(&inspector, &metrics_read, is_pushed))
        );
        drop(failovers);
    });
}

async fn of_process(reloader: &Reloader, notice: &Notice) -> Vec<Finding> {
    let node = &reloader.shared.plan.node_name;
    let invalid = reloader.validate().await.err();
    let configuration = invalid
        .and_then(|error| Outcome::Configuration.finding(node, &error.place()))
        // Unlike a client's, it needs no right to read the node.
        .map(|finding| Finding {
            node: String::new(),
            ..finding
        });
    let certificate = notice
        .load_full()
        .map(|text| Finding::certificate(node, &String::from_utf8_lossy(text.as_bytes())));
    let mut outcomes = crate::trouble::of_secrets(&reloader.shared);
    outcomes.extend(crate::trouble::of_definitions(&reloader.shared, &reloader.agent).await);
    configuration
        .into_iter()
        .chain(certificate)
        .chain(
            outcomes
                .iter()
                .filter_map(|(outcome, reason)| outcome.finding(node, reason)),
        )
        .collect()
}

/// Updates the metric after each read, so that no scrape waits for a server that is down.
async fn keep_metric(inspector: &Inspector, metrics_read: &Notify, is_pushed: bool) {
    let mut kinds = Counts::new("causeway_findings", ["name", "severity"]).keeping_zeros();
    let mut subjects = Counts::new("causeway_finding", ["name", "severity", "subject"]);
    let mut moved = telemetry::moved_names();
    loop {
        tokio::select! {
            () = metrics_read.notified() => {}
            () = tokio::time::sleep(PUSH_UPDATE_INTERVAL), if is_pushed => {}
        }
        let mut findings = match inspector.whole(ReportRequest::default()).await {
            Ok(report) => report.findings,
            Err(_) => vec![Finding::new(Kind::Release, Severity::Unknown, "", "")],
        };
        findings.retain(|finding| finding.severity() != Severity::Pass);
        let now = std::time::Instant::now();
        subjects.set(
            now,
            findings
                .iter()
                .map(|finding| [&finding.name, finding.severity().word(), &finding.subject]),
        );
        kinds.set(
            now,
            findings
                .iter()
                .map(|finding| [&finding.name, finding.severity().word()]),
        );
        let served = findings
            .iter()
            .filter(|finding| finding.is(Kind::Service) && !finding.served_by.is_empty());
        moved.set(
            now,
            served.map(|finding| ["verdict", "down", &finding.served_by, &finding.service]),
        );
        tokio::time::sleep(MIN_UPDATE_INTERVAL).await;
    }
}
