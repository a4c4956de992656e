//! `federation drain`: tells every datacenter to avoid one of them for a while.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use causeway_api::documents::operator::Drain;
use causeway_proto::drain::MAX_DURATION;
use causeway_util::{duration, percent, shell};
use futures::StreamExt;
use serde_json::json;

use crate::args::printable::cell;
use crate::args::{Command, Input, Outcome, Rest, columns, fail, flag, print_out};
use crate::client::{self, Answer, Api, ApiError};

const PATH: &str = "/v1/operator/drain";
const DEFAULT_DURATION_NS: i64 = 3600 * 1_000_000_000;
/// Maximum number of datacenters that are asked at the same time.
const MAX_PARALLEL: usize = 64;

pub static DRAIN: Command = Command {
    name: "federation drain",
    operands: "[DATACENTER]",
    rest: Rest::Flags,
    about: "Move lookups away from a datacenter for a while, or list the drains",
    more: "Every service that can fail over is answered from elsewhere, if it has a healthy \
           instance there. Names that spell out the\ndatacenter, and open connections, stay. The \
           command writes to each datacenter, and needs operator:write there. Without\na \
           datacenter it lists the drains, and counts the connections that are still open through the gateways. Exit code 2 if\nonly some datacenters answered; repeat \
           the command for the others.",
    flags: &[
        flag(
            "for",
            "duration",
            "End the drain after this time, 72h at most. Default: 1h.",
        ),
        flag("reason", "TEXT", "Show this text with the drain."),
        flag("service", "NAME", "Drain only this service."),
        flag(
            "keep",
            "PERCENT",
            "Leave this part of the lookups there, such as 10%.",
        ),
        flag("undo", "", "End the drain now."),
    ],
    http: true,
    run,
};

/// A change that is sent to every datacenter.
struct Order {
    method: &'static str,
    params: String,
    body: String,
    /// The result in words, for a datacenter that responds with `true`.
    result: String,
}

impl Order {
    fn of(input: &Input, drained: &str) -> Result<Self, String> {
        let service = input.value("service");
        if matches!(service, Some("" | "*")) {
            return Err("-service needs a name; leave it out to drain all services".to_owned());
        }
        let subject = service.map_or(drained.to_owned(), |name| format!("{name} in {drained}"));
        if input.bool("undo") {
            refuse_flags(input, &["for", "reason", "keep"], "with -undo")?;
            let service = percent::encode(service.unwrap_or_default(), false);
            return Ok(Self {
                method: "DELETE",
                params: format!(
                    "&drained={}&service={service}",
                    percent::encode(drained, false)
                ),
                body: String::new(),
                result: format!("uses {subject} again"),
            });
        }

        let nanoseconds = input.duration("for", DEFAULT_DURATION_NS)?;
        let time = Duration::from_nanos(u64::try_from(nanoseconds).unwrap_or(0));
        if !(Duration::from_secs(1)..=MAX_DURATION).contains(&time) {
            return Err("-for must be between 1s and 72h, such as 30m or 24h".to_owned());
        }
        let time = duration::format(time);
        let keep = input.value("keep").unwrap_or("0").trim_end_matches('%');
        let keep = keep.parse::<u32>().ok().filter(|keep| *keep < 100);
        let keep = keep.ok_or("-keep must be a whole percentage below 100, such as 10%")?;
        let body = json!({
            "Datacenter": drained, "Service": service, "Reason": input.value("reason"), "KeepPercent": keep, "Duration": time,
        });
        let mut result = format!("avoids {subject} for {time}");
        if keep > 0 {
            result += &format!(", except for {keep}% of the lookups");
        }
        Ok(Self {
            method: "PUT",
            params: String::new(),
            body: body.to_string(),
            result,
        })
    }
}

fn refuse_flags(input: &Input, names: &[&str], when: &str) -> Result<(), String> {
    match names.iter().find(|name| input.value(name).is_some()) {
        Some(name) => Err(format!("-{name} has no meaning {when}")),
        None => Ok(()),
    }
}

/// Sends a request to all datacenters at once, so that an unreachable one delays no other. Returns
/// the exit code.
fn ask_all(
    api: &Api,
    datacenters: &[String],
    (method, params, body): (&str, &str, &str),
    mut take: impl FnMut(&str, Answer) -> Result<(), ApiError>,
) -> ExitCode {
    let requests = datacenters.iter().map(|datacenter| async move {
        let path = format!("{PATH}?dc={}{params}", percent::encode(datacenter, false));
        let answer = api.request_async(method, &path, body.to_owned()).await;
        let runs_consul = answer.as_ref().is_ok_and(|answer| answer.is_refused)
            && api.is_consul_gateway(datacenter).await;
        (datacenter, answer, runs_consul)
    });
    let mut answers = futures::stream::iter(requests).buffer_unordered(MAX_PARALLEL);

    let mut failures = 0;
    let mut is_denied = false;
    api.block_on(async {
        while let Some((datacenter, answer, runs_consul)) = answers.next().await {
            if runs_consul {
                eprintln!(
                    "{}: runs Consul, whose lookups follow no drains",
                    cell(datacenter)
                );
            } else if let Err(error) = answer.and_then(|answer| take(datacenter, answer)) {
                failures += 1;
                is_denied |= error.is_denied();
                eprintln!("{}", cell(&format!("{datacenter}: failed: {error}")));
            }
        }
    });
    if is_denied {
        eprintln!(
            "Every datacenter checks the token, so pass one with rights in all of them with -token-file"
        );
    }
    match failures {
        0 => ExitCode::SUCCESS,
        _ if failures == datacenters.len() => ExitCode::FAILURE,
        _ => {
            eprintln!(
                "{failures} of {} datacenters failed; remove the cause, and repeat the command",
                datacenters.len()
            );
            ExitCode::from(2)
        }
    }
}

/// Each drain has its own end, so the operator may have ended less than intended.
fn warn_of_other_drains(api: &Api, drained: &str) {
    let drains = match api.read::<Vec<Drain>>(PATH) {
        Ok(drains) => drains,
        Err(error) => return eprintln!("Warning: cannot check for other drains: {error}"),
    };
    for drain in drains.iter().filter(|drain| drain.datacenter == drained) {
        eprintln!("{}", cell(&still_drained(drained, &drain.service)));
    }
}

/// The warning about a remaining drain. `service` is empty for that of a whole datacenter.
fn still_drained(datacenter: &str, service: &str) -> String {
    let mut subject = datacenter.to_owned();
    let mut command = "causeway federation drain -undo".to_owned();
    if !service.is_empty() {
        subject = format!("{service} in {datacenter}");
        command += &format!(" -service {}", shell::word(service));
    }
    format!("Warning: {subject} is still drained; `{command} {datacenter}` ends that")
}

/// A command that only meant to extend a drain would otherwise move more lookups without a word.
fn warn_of_replaced_share(api: &Api, drained: &str, service: &str) {
    // The order itself will say why the servers do not answer.
    let Ok(drains) = api.read::<Vec<Drain>>(&format!("{PATH}?stale")) else {
        return;
    };
    for drain in drains {
        let is_same = drain.datacenter == drained && drain.service.eq_ignore_ascii_case(service);
        if is_same && drain.keep_percent > 0 {
            let keep = drain.keep_percent;
            eprintln!(
                "Warning: this replaces a drain that keeps {keep}% of the lookups. To keep them, \
                 repeat the command with -keep {keep}%"
            );
        }
    }
}

/// The drain holds all the same: a rule may follow, and prepared queries need none.
fn warn_of_consequences(api: &Api, drained: &str, service: &str) {
    match super::what_if::forecast(api, drained, service) {
        Ok(forecast) => {
            for warning in &forecast.warnings {
                eprintln!("Warning: {}", cell(warning));
            }
            for note in &forecast.notes {
                eprintln!("Note: {}", cell(note));
            }
        }
        Err(error) => eprintln!("Warning: cannot tell which services stay in {drained}: {error}"),
    }
}

/// Says how many connections still lead into what is drained. `counts` has those of each datacenter
/// that follows the drain, and `is_whole` is set if all datacenters do.
fn describe_connections(
    subject: &str,
    counts: &BTreeMap<String, Option<u64>>,
    is_whole: bool,
) -> String {
    let total: u64 = counts.values().flatten().sum();
    let parts = counts.iter().filter_map(|(name, count)| match count {
        Some(0) => None,
        Some(count) => Some(format!("{count} from {name}")),
        None => Some(format!("unknown from {name}")),
    });
    let mut parts = Vec::from_iter(parts);
    if !is_whole {
        parts.push("unknown from the datacenters that are not listed".to_owned());
    }
    let bound = if is_whole && counts.values().all(Option::is_some) {
        ""
    } else {
        "at least "
    };
    let detail = if parts.is_empty() {
        String::new()
    } else {
        format!(" ({})", parts.join(", "))
    };
    format!("Open connections through the gateways into {subject}: {bound}{total}{detail}")
}

fn list(api: &Api, datacenters: &[String]) -> ExitCode {
    let mut rows = Vec::new();
    let mut connections = BTreeMap::<_, BTreeMap<_, _>>::new();
    let code = ask_all(api, datacenters, ("GET", "", ""), |datacenter, answer| {
        let row = |drain: Drain| {
            let subject = match drain.service.as_str() {
                "" => drain.datacenter.clone(),
                service => format!("{service} in {}", drain.datacenter),
            };
            // No gateway carries the connections of the drained datacenter's own programs.
            let count = match drain.open_connections {
                None if drain.datacenter == datacenter => Some(0),
                count => count,
            };
            connections
                .entry(subject)
                .or_default()
                .insert(datacenter.to_owned(), count);
            vec![
                drain.datacenter,
                if drain.service.is_empty() {
                    "(all)".to_owned()
                } else {
                    drain.service
                },
                datacenter.to_owned(),
                duration::format(Duration::from_secs(drain.remaining_ms.div_ceil(1000))),
                format!("{}%", drain.keep_percent),
                drain.reason,
            ]
        };
        rows.extend(answer.document::<Vec<Drain>>()?.into_iter().map(row));
        Ok(())
    });

    if !rows.is_empty() {
        rows.sort();
        let head = [
            "Drained",
            "Service",
            "Avoided by",
            "Ends in",
            "Keeps",
            "Reason",
        ];
        rows.insert(0, head.map(str::to_owned).to_vec());
        print_out(&columns(&rows));
        // Programs parse the table, so these lines are no part of it.
        eprintln!();
        for (subject, counts) in &connections {
            let is_whole = counts.len() == datacenters.len();
            eprintln!("{}", cell(&describe_connections(subject, counts, is_whole)));
        }
        eprintln!("Connections over a route, and those within a datacenter, are not counted.");
    } else if code == ExitCode::SUCCESS {
        print_out("No datacenter is drained\n");
    }
    code
}

fn run(input: &Input) -> Outcome {
    let order = match input.operands.as_slice() {
        [] => refuse_flags(
            input,
            &["for", "reason", "service", "keep", "undo"],
            "without a datacenter",
        )
        .map(|()| None),
        [drained] => Order::of(input, &drained.to_lowercase()).map(|order| Some((drained, order))),
        _ => Err("Name one datacenter, after the flags".to_owned()),
    };
    let order = refuse_flags(
        input,
        &["datacenter"],
        "here: the command asks every datacenter",
    )
    .and(order)?;

    client::run(input, "Error listing the datacenters", |api| {
        let datacenters = api.datacenters()?;
        let Some((drained, order)) = &order else {
            return Ok(list(api, &datacenters));
        };
        // A datacenter that was removed meanwhile may still be drained.
        if !input.bool("undo") && !datacenters.contains(&drained.to_lowercase()) {
            let known = datacenters.join(", ");
            return fail(&format!(
                "There is no datacenter {drained:?}; the federation has {known}"
            ));
        }

        let service = input.value("service").unwrap_or_default();
        if !input.bool("undo") && input.value("keep").is_none() {
            warn_of_replaced_share(api, &drained.to_lowercase(), service);
        }

        let request = (order.method, order.params.as_str(), order.body.as_str());
        let code = ask_all(api, &datacenters, request, |datacenter, answer| {
            if answer.code == 202 {
                eprintln!(
                    "Warning: {} has no leader, so its servers keep the change in memory until it \
                     has one; repeat the command if they all restart",
                    cell(datacenter)
                );
            }
            let result = if answer.document::<bool>()? {
                order.result.as_str()
            } else {
                "had no such drain"
            };
            print_out(&format!("{}\n", cell(&format!("{datacenter}: {result}"))));
            Ok(())
        });
        if code == ExitCode::SUCCESS && input.bool("undo") {
            warn_of_other_drains(api, &drained.to_lowercase());
        } else if code != ExitCode::FAILURE && !input.bool("undo") {
            warn_of_consequences(api, &drained.to_lowercase(), service);
        }
        Ok(code)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_that_ends_a_drain_can_be_pasted() {
        assert_eq!(
            still_drained("dc2", ""),
            "Warning: dc2 is still drained; `causeway federation drain -undo dc2` ends that"
        );
        assert_eq!(
            still_drained("dc2", "a b"),
            "Warning: a b in dc2 is still drained; `causeway federation drain -undo -service 'a b' \
             dc2` ends that"
        );
    }
}
