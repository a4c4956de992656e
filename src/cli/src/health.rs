//! `health`: lists the failing checks of all datacenters. A datacenter is reported as healthy only
//! if its leader answered and nothing can have been left out of the answer.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::SystemTime;

use causeway_api::documents::acl::PrimaryStatus;
use causeway_api::documents::catalog::Check;
use causeway_api::documents::exports::Exports;
use causeway_api::documents::federation::DatacenterStatus;
use causeway_util::{clock, time};
use futures::StreamExt;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::args::{Command, FORMAT, Input, Rest, columns, fail, print_out};
use super::client::{self, Answer, Api, ApiError};
use super::federation::links::age;

/// The command.
pub static COMMAND: Command = Command {
    name: "health",
    operands: "",
    rest: Rest::Flags,
    about: "Show the failing health checks of all datacenters",
    more: "Each datacenter is healthy, failing (a check is critical or has a warning, replicas hold, or there are two primaries),\n\
           unavailable (it is unreachable or has no leader),\n\
           or hidden (ACLs or exports may hide failing checks). Maintenance is listed, but is not a failure. -datacenter selects one\n\
           datacenter. With ACLs, the token needs node:read and service:read in every datacenter, and operator:read. The exit code is 2\n\
           unless every datacenter is healthy.",
    flags: &[FORMAT],
    http: true,
    run,
};

/// The number of datacenters that are queried at the same time.
const MAX_CONCURRENT_DATACENTERS: usize = 16;
/// The number of characters of a check's output that the table shows.
const MAX_OUTPUT_CHARS: usize = 100;
/// The name of the row which says that the list of datacenters may be incomplete.
const UNLISTED: &str = "(others)";
/// The status of the checks of a node or an instance that is out of service by plan.
const MAINTENANCE: &str = "maintenance";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(into = "&str")]
enum State {
    Healthy,
    Failing,
    Unavailable,
    Hidden,
}

impl From<State> for &str {
    fn from(state: State) -> Self {
        match state {
            State::Healthy => "healthy",
            State::Failing => "failing",
            State::Unavailable => "unavailable",
            State::Hidden => "hidden",
        }
    }
}

/// The result for one datacenter.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Report {
    datacenter: String,
    state: State,
    /// The reason why `checks` may be incomplete.
    incomplete: Option<String>,
    /// A fault of its replication, with the repair.
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<String>,
    checks: Vec<FailingCheck>,
}

impl Report {
    fn failed(datacenter: &str, error: &ApiError) -> Self {
        let (state, reason) = match error {
            ApiError::Refused { code: 403, body } => (State::Hidden, body.clone()),
            ApiError::Refused { body, .. } => (State::Unavailable, body.clone()),
            other => (State::Unavailable, other.to_string()),
        };
        Self {
            datacenter: datacenter.to_owned(),
            state,
            incomplete: Some(reason),
            problem: None,
            checks: Vec::new(),
        }
    }
}

/// An entry of `/v1/health/state`.
#[derive(Deserialize)]
struct TimedCheck {
    #[serde(flatten)]
    check: Check,
    #[serde(rename = "StatusTime")]
    since: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct FailingCheck {
    status: String,
    node: String,
    service_name: String,
    #[serde(rename = "ServiceID")]
    service_id: String,
    #[serde(rename = "CheckID")]
    check_id: String,
    /// The time of the last change of its status, which a Consul datacenter does not report.
    since: Option<String>,
    output: String,
}

/// The sender of the requests, whose token and datacenter decide what the answers contain.
struct Caller<'a> {
    api: &'a Api,
    /// The agent's own datacenter; empty if it is not known.
    datacenter: String,
    /// Without a token, responses do not say whether ACLs removed results.
    lacks_token: bool,
}

fn run(input: &Input) -> ExitCode {
    if !input.operands.is_empty() {
        return fail("Usage: causeway health [-datacenter NAME] [-format json]");
    }
    if input.bool("stale") {
        return fail(
            "`causeway health` does not support -stale, because old data cannot show that a datacenter is healthy. Remove the flag",
        );
    }
    let is_json = match input.value("format") {
        None | Some("pretty") => false,
        Some("json") => true,
        Some(other) => return fail(&format!("-format must be pretty or json, not {other:?}")),
    };
    client::run(input, "Error reading the health checks", |api| {
        let reports = collect(api, input.value("datacenter"))?;
        print_out(&if is_json {
            format!("{:#}\n", json!(reports))
        } else {
            describe(&reports, clock::unix_ms(SystemTime::now()))
        });
        let is_healthy = reports.iter().all(|report| report.state == State::Healthy);
        Ok(ExitCode::from(if is_healthy { 0 } else { 2 }))
    })
}

fn collect(api: &Api, selected: Option<&str>) -> Result<Vec<Report>, ApiError> {
    // The empty `dc=` overrides the query of `-datacenter`. Without a gateway there are no links.
    let links = api
        .request("GET", "/v1/federation/sites?dc=", "")?
        .document();
    let mut unlisted = match &links {
        Err(error @ ApiError::Refused { code: 403, .. }) if selected.is_none() => {
            Some(Report::failed(UNLISTED, error))
        }
        _ => None,
    };
    let links: Vec<DatacenterStatus> = links.unwrap_or_default();
    let own = links
        .iter()
        .find(|status| status.local)
        .map(|status| status.datacenter.clone());
    let own = own.or_else(|| {
        Some(
            api.read::<Exports>("/v1/internal/exports?dc=")
                .ok()?
                .datacenter,
        )
    });
    let caller = Caller {
        api,
        datacenter: own.unwrap_or_default(),
        // The status 401 means that ACLs are disabled.
        lacks_token: api.token().is_none_or(str::is_empty)
            && api.request("GET", "/v1/acl/token/self?dc=", "")?.code != 401,
    };

    let names = match selected {
        Some(name) => vec![name.to_lowercase()],
        // Unlike the catalog, the gateway also lists the datacenters that were shut down.
        None if !links.is_empty() => links.into_iter().map(|status| status.datacenter).collect(),
        None => match api.datacenters() {
            Ok(names) => names,
            Err(error) if caller.datacenter.is_empty() => return Err(error),
            Err(error) => {
                unlisted = Some(Report::failed(UNLISTED, &error));
                vec![caller.datacenter.clone()]
            }
        },
    };

    let caller = &caller;
    let reports = futures::stream::iter(names)
        .map(|name| async move {
            caller
                .report(&name)
                .await
                .unwrap_or_else(|error| Report::failed(&name, &error))
        })
        .buffer_unordered(MAX_CONCURRENT_DATACENTERS);
    let mut reports: Vec<Report> = api.block_on(reports.collect());
    reports.sort_by(|a, b| a.datacenter.cmp(&b.datacenter));
    reports.extend(unlisted);
    Ok(reports)
}

impl Caller<'_> {
    async fn get(&self, path: &str, datacenter: &str) -> Result<Answer, ApiError> {
        let path = format!("{path}?consistent&dc={}", client::escape(datacenter, false));
        self.api.request_async("GET", &path, "").await
    }

    async fn report(&self, datacenter: &str) -> Result<Report, ApiError> {
        let mut found = Vec::new();
        let mut is_filtered = false;
        for path in ["/v1/health/state/critical", "/v1/health/state/warning"] {
            let answer = self.get(path, datacenter).await?;
            is_filtered |= answer.is_filtered;
            found.extend(answer.document::<Vec<TimedCheck>>()?);
        }
        let incomplete = if is_filtered {
            Some("ACLs hide checks that are not passing; use a token with node:read and service:read in this datacenter".to_owned())
        } else {
            match self.silent_restriction(datacenter).await {
                Ok(restriction) => restriction.map(str::to_owned),
                Err(error) => Some(format!(
                    "cannot confirm that all checks are visible: {error}"
                )),
            }
        };

        let checks = classify(&found);
        let problem = self.problem(datacenter).await;
        let state = if problem.is_some() || checks.iter().any(|check| check.status != MAINTENANCE) {
            State::Failing
        } else if incomplete.is_some() {
            State::Hidden
        } else {
            State::Healthy
        };
        Ok(Report {
            datacenter: datacenter.to_owned(),
            state,
            incomplete,
            problem,
            checks,
        })
    }

    /// Asks for holds and for a second primary. Consul, earlier releases and datacenters with narrow
    /// exports do not answer, but a fault that concerns the caller's datacenter is reported there, too.
    async fn problem(&self, datacenter: &str) -> Option<String> {
        let path = format!(
            "/v1/federation/primary?own&dc={}",
            client::escape(datacenter, false)
        );
        let status: PrimaryStatus = self
            .api
            .request_async("GET", &path, "")
            .await
            .ok()?
            .document()
            .ok()?;
        let own = status.datacenters.into_iter().next()?;
        Some(own.problem).filter(|problem| !problem.is_empty())
    }

    /// Describes a restriction that removes checks from a response without a header that says so.
    async fn silent_restriction(&self, datacenter: &str) -> Result<Option<&'static str>, ApiError> {
        if self.lacks_token {
            return Ok(Some(
                "ACLs may hide checks from a request without a token; pass -token or -token-file",
            ));
        }
        if datacenter == self.datacenter {
            return Ok(None);
        }
        let exports = self
            .get("/v1/internal/exports", datacenter)
            .await?
            .document()?;
        if !exports_all_checks(&exports, &self.datacenter) {
            return Ok(Some(
                "the datacenter does not export the health of all services; run the command in that datacenter",
            ));
        }
        // That datacenter may have ACLs although this one has none. Its servers are always a service.
        let services: Map<String, Value> = self
            .get("/v1/catalog/services", datacenter)
            .await?
            .document()?;
        Ok((!services.contains_key("consul")).then_some(
            "ACLs hide services; use a token with node:read and service:read in this datacenter",
        ))
    }
}

fn exports_all_checks(exports: &Exports, caller: &str) -> bool {
    let has = |list: &[String], wanted: &str| list.iter().any(|item| item == wanted);
    exports.open
        || exports.rules.iter().any(|rule| {
            (rule.to == "*" || rule.to.eq_ignore_ascii_case(caller))
                && has(&rule.services, "*")
                && has(&rule.operations, "read")
                && (rule.methods.is_empty() || has(&rule.methods, "health"))
        })
}

/// Marks every check of a node or an instance in maintenance, and puts those checks last.
fn classify(found: &[TimedCheck]) -> Vec<FailingCheck> {
    let planned: BTreeSet<(&str, &str)> = found
        .iter()
        .map(|timed| &timed.check)
        .filter(|check| {
            check.check_id == "_node_maintenance"
                || check.check_id.starts_with("_service_maintenance:")
        })
        .map(|check| (check.node.as_str(), check.service_id.as_str()))
        .collect();
    let mut checks = Vec::new();
    for TimedCheck { check, since } in found {
        let is_planned = ["", check.service_id.as_str()]
            .into_iter()
            .any(|service| planned.contains(&(check.node.as_str(), service)));
        let output = if check.output.is_empty() {
            &check.notes
        } else {
            &check.output
        };
        checks.push(FailingCheck {
            status: if is_planned {
                MAINTENANCE.to_owned()
            } else {
                check.status.clone()
            },
            node: check.node.clone(),
            service_name: check.service_name.clone(),
            service_id: check.service_id.clone(),
            check_id: check.check_id.clone(),
            since: since.clone(),
            output: output.clone(),
        });
    }
    checks.sort_by_key(|check| check.status == MAINTENANCE);
    checks
}

/// Formats the checks and then the datacenters, because a terminal shows the end of a long text.
fn describe(reports: &[Report], now_ms: u64) -> String {
    let row = |cells: &[&str]| -> Vec<String> {
        cells
            .iter()
            .map(|cell| if cell.is_empty() { "-" } else { cell }.to_owned())
            .collect()
    };
    let mut checks = vec![row(&[
        "Datacenter",
        "Status",
        "For",
        "Node",
        "Service",
        "Check",
        "Output",
    ])];
    let mut datacenters = vec![row(&["Datacenter", "State", "Details"])];
    for report in reports {
        for check in &report.checks {
            let since = check.since.as_deref().and_then(time::parse);
            let duration = since
                .map(|ns| age(now_ms.saturating_sub(ns / 1_000_000)))
                .unwrap_or_default();
            checks.push(row(&[
                &report.datacenter,
                &check.status,
                &duration,
                &check.node,
                &check.service_name,
                &check.check_id,
                &shorten(&check.output),
            ]));
        }
        let counts = ["critical", "warning", MAINTENANCE]
            .into_iter()
            .filter_map(|status| {
                let count = report
                    .checks
                    .iter()
                    .filter(|check| check.status == status)
                    .count();
                (count > 0).then(|| format!("{count} {status}"))
            });
        let details: Vec<String> = counts
            .chain(report.incomplete.clone())
            .chain(report.problem.clone())
            .collect();
        datacenters.push(row(&[
            &report.datacenter,
            report.state.into(),
            &details.join(", "),
        ]));
    }
    if checks.len() == 1 {
        return columns(&datacenters);
    }
    format!("{}\n{}", columns(&checks), columns(&datacenters))
}

fn shorten(output: &str) -> String {
    let output = output.trim();
    let line = output.lines().next().unwrap_or_default();
    let mut short: String = line.chars().take(MAX_OUTPUT_CHARS).collect();
    if short.len() < output.len() {
        short.push('…');
    }
    short
}
