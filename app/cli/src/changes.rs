//! `changes`: shows the journal of a datacenter and the history of its links, optionally following
//! them.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use causeway_api::documents::changes::{Author, Authors, Change, Journal};
use causeway_util::backoff;

use super::args::{Command, Input, Outcome, Rest, columns, fail, flag, print_out};
use super::client::{self, Api, ApiError};

pub static COMMAND: Command = Command {
    name: "changes",
    operands: "",
    rest: Rest::Flags,
    about: "Show what changed lately in a datacenter",
    more: "Shows checks whose status changed, nodes and services that were registered or \
           deregistered, keys that were written (without\nvalues), changes of ACLs, config \
           entries and drains, new leaders, and links to other datacenters that went up, down or \
           to\nanother transport, with the reason. The servers keep the last few thousand \
           changes; each gateway keeps those of its links\nfor a day.",
    flags: &[
        flag(
            "authors",
            "",
            "Add the accessor ID of the token that made each change, and its source. Needs \
             acl:read.",
        ),
        flag("follow", "", "Go on with new changes. Stop with Ctrl-C."),
        flag(
            "kind",
            "kind",
            "Only changes of this kind: health, registration, key, leader, acl, config, drain or \
             link; repeatable.",
        ),
        flag(
            "limit",
            "number",
            "Newest changes to begin with; 0: all that are kept. Default: 100.",
        ),
    ],
    http: true,
    run,
};

/// The query for the history of links.
const LINKS: &str = "&kind=link";
/// Maximum wait of a blocking query.
const MAX_QUERY_WAIT: &str = "45s";
/// Backoff after failures: first and longest delay.
const RETRY_DELAY_RANGE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(15));

fn run(input: &Input) -> Outcome {
    if !input.operands.is_empty() {
        return fail(&format!(
            "Too many arguments (expected 0, got {})",
            input.operands.len()
        ));
    }
    let limit = input.integer("limit", 100).map_err(|e| e.to_string())?;

    let with_authors = input.bool("authors");
    let kinds = input.values("kind");
    let (links, others): (Vec<_>, Vec<_>) = kinds.iter().partition(|kind| **kind == "link");
    let mut queries = Vec::new();
    if kinds.is_empty() {
        queries.push("&all=true".to_owned());
    } else if !others.is_empty() {
        queries.push(
            others
                .iter()
                .map(|kind| format!("&kind={}", client::escape(kind, false)))
                .collect::<String>(),
        );
    }
    // Gateways keep the history of links, with its own index.
    if kinds.is_empty() || !links.is_empty() {
        queries.push(LINKS.to_owned());
    }

    client::run(input, "Error reading changes", |api| {
        api.block_on(async {
            let mut followed = Vec::new();
            let mut changes = Vec::new();
            for query in queries {
                match read(api, &format!("limit={limit}{query}"), 0).await {
                    Ok((index, found, authors)) => {
                        if with_authors && query != LINKS {
                            explain_missing(authors);
                        }
                        followed.push((query, index));
                        changes.extend(found);
                    }
                    // Links were not requested explicitly, so the other changes are shown.
                    Err(ApiError::Refused { code, body })
                        if !followed.is_empty() && kinds.is_empty() =>
                    {
                        eprintln!("Links are not shown: {body}");
                        // The gateway may be restarting.
                        if code >= 500 {
                            followed.push((query, 0));
                        }
                    }
                    Err(error) => return Err(error.into()),
                }
            }

            let changes = merge_by_time(changes);
            // 0: unlimited.
            let max_changes = usize::try_from(limit)
                .ok()
                .filter(|max_changes| *max_changes > 0)
                .unwrap_or(usize::MAX);
            let older = changes.len().saturating_sub(max_changes);
            print_out(&table(changes.iter().skip(older), with_authors));

            if !input.bool("follow") {
                return Ok(ExitCode::SUCCESS);
            }
            let follows = followed
                .iter()
                .map(|(query, index)| Box::pin(follow(api, query, *index, limit, with_authors)));
            Err(futures::future::select_all(follows).await.0.into())
        })
    })
}

/// Merges several histories by time; changes without a time stay after their predecessor.
fn merge_by_time(changes: Vec<Change>) -> Vec<Change> {
    let mut last = String::new();
    let dated = changes.into_iter().map(|change| {
        // Without the Z, times with a fraction sort after the full second.
        let time = change.time.trim_end_matches('Z').to_owned();
        if !time.is_empty() {
            last = time;
        }
        (last.clone(), change)
    });
    let mut dated: Vec<_> = dated.collect();
    dated.sort_by(|(a, _), (b, _)| a.cmp(b));
    dated.into_iter().map(|(_, change)| change).collect()
}

/// Delay after a response that took this long. `none`: number of responses in a row without an
/// index, since no gateway keeps a history.
fn poll_delay(index: u64, next: u64, none: u32, took: Duration) -> Duration {
    // An agent that cannot reach the datacenter may repeat its last response at once.
    let least = if next == index {
        backoff::delay(RETRY_DELAY_RANGE.0, RETRY_DELAY_RANGE.1, none, 1.0)
    } else {
        Duration::ZERO
    };
    least.saturating_sub(took)
}

/// Prints new changes until a request is refused. Retries during outages. `limit`: number of
/// changes to start with, as long as there is no index.
async fn follow(
    api: &Api,
    kinds: &str,
    mut index: u64,
    limit: i64,
    with_authors: bool,
) -> ApiError {
    let mut failures = 0_u32;
    let mut none = 0_u32;
    loop {
        // Without an index, waits for a gateway that keeps a history.
        let from = match index {
            0 => format!("wait={MAX_QUERY_WAIT}&index=1&limit={limit}"),
            _ => format!("wait={MAX_QUERY_WAIT}&index={index}"),
        };

        let started = Instant::now();
        match read(api, &format!("{from}{kinds}"), index).await {
            Ok((next, changes, _)) => {
                print_out(&table(changes.iter(), with_authors));
                none = if next == 0 { none.saturating_add(1) } else { 0 };
                tokio::time::sleep(poll_delay(index, next, none, started.elapsed())).await;
                index = next;
                failures = 0;
            }
            Err(error @ (ApiError::Unreachable { .. } | ApiError::Refused { code: 500.., .. })) => {
                failures = failures.saturating_add(1);
                let delay = backoff::delay(RETRY_DELAY_RANGE.0, RETRY_DELAY_RANGE.1, failures, 1.0);
                eprintln!("{error}; retry in {} s", delay.as_secs());
                tokio::time::sleep(delay).await;
            }
            Err(error) => return error,
        }
    }
}

/// Sends one query. `after`: last known index; 0: none. Returns the next index (0: no history is
/// kept yet), the changes since, and whether they have their authors.
async fn read(
    api: &Api,
    query: &str,
    after: u64,
) -> Result<(u64, Vec<Change>, Option<Authors>), ApiError> {
    let answer = api
        .request_async("GET", &format!("/v1/changes?{query}"), "")
        .await?;
    let index = answer.index;
    let Journal {
        complete_after,
        mut changes,
        authors,
    }: Journal = answer.document()?;
    if after > 0 && complete_after > after {
        eprintln!("Some changes are missing: there were more than are kept");
    }
    changes.retain(|change| change.index > after);
    // Agents return 1 if there is no index.
    Ok((
        if index == 1 && changes.is_empty() {
            0
        } else {
            index
        },
        changes,
        authors,
    ))
}

/// Says why a response has no authors, if it has none.
fn explain_missing(authors: Option<Authors>) {
    let reason = match authors {
        Some(Authors::Shown) => return,
        Some(Authors::Hidden) => {
            "the token needs acl:read, and another datacenter with exports must grant the method \
             \"acl\""
        }
        None => "the agent or the server runs an earlier release; upgrade it",
    };
    eprintln!("Authors are not shown: {reason}");
}

fn table<'a>(changes: impl Iterator<Item = &'a Change>, with_authors: bool) -> String {
    let rows = changes.map(|change| {
        let mut cells = row(change);
        // In a column of its own, one long row would push all authors off the screen.
        if with_authors && let Some(last) = cells.last_mut() {
            last.push_str("  ");
            last.push_str(&change.author.as_ref().map_or("-".to_owned(), author));
        }
        cells
    });
    columns(&rows.collect::<Vec<_>>())
}

fn author(author: &Author) -> String {
    if author.is_internal {
        return "by the leader".to_owned();
    }
    phrase(&[
        ("by ", &author.accessor_id),
        ("from ", &author.address),
        ("via ", &author.node),
        ("in ", &author.datacenter),
    ])
}

/// Joins the values that are not empty, each after its prefix.
fn phrase(parts: &[(&str, &str)]) -> String {
    let known = parts.iter().filter(|(_, value)| !value.is_empty());
    let words: Vec<_> = known
        .map(|(prefix, value)| format!("{prefix}{value}"))
        .collect();
    words.join(" ")
}

/// Formats a change as cells: time, action, object. The first two have a fixed width, so that later
/// tables align.
fn row(change: &Change) -> Vec<String> {
    let Change { node, action, .. } = change;
    let place = match change.service_name.as_str() {
        "" => format!("node {node}"),
        service => format!("service {service} on {node}"),
    };
    let optional = |prefix: &str, text: &str| {
        if text.is_empty() {
            String::new()
        } else {
            format!("{prefix}{text}")
        }
    };

    let (event, subject) = match change.kind.as_str() {
        "health" => {
            let name = if change.check_name.is_empty() {
                &change.check_id
            } else {
                &change.check_name
            };
            let output = change
                .output
                .lines()
                .next()
                .map(|line| format!(": {line}"))
                .unwrap_or_default();
            // New checks have no previous status, and removed ones no current one.
            let was = optional(", was ", &change.was);
            let status = if change.status.is_empty() {
                "removed"
            } else {
                &change.status
            };
            (status.to_owned(), format!("{place}{was}; {name}{output}"))
        }
        "registration" => (action.clone(), place),
        "key" => (action.clone(), format!("key {}", change.key)),
        "acl" | "config" => (
            action.clone(),
            phrase(&[("", &change.r#type), ("", &change.name), ("", &change.id)]),
        ),
        "drain" => (
            action.clone(),
            phrase(&[
                ("drain of ", &change.datacenter),
                ("for service ", &change.service_name),
            ]),
        ),
        "leader" => ("leader".to_owned(), format!("server {node}")),
        "link" => {
            let path_or_state = |path: &str, state: &str| match path {
                "" => state.replace("unreachable", "down"),
                path => path.to_owned(),
            };
            let was = optional(", was ", &path_or_state(&change.was_path, &change.was));
            let reason = optional("; ", &change.reason);
            let subject = format!(
                "link of {} to {}{was}{reason}",
                change.gateway, change.datacenter
            );
            (path_or_state(&change.path, &change.state), subject)
        }
        unknown => (unknown.to_owned(), String::new()),
    };

    vec![
        format!("{:<24}", change.time),
        format!("{event:<8}"),
        subject,
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A datacenter without a gateway has no history of links, and no index.
    #[test]
    fn polls_back_off_while_there_is_no_history() {
        let seconds = |index, next, none, took| {
            poll_delay(index, next, none, Duration::from_secs(took)).as_secs()
        };
        assert_eq!(
            [1, 2, 3, 9].map(|none| seconds(0, 0, none, 0)),
            [1, 2, 4, 15]
        );
        assert_eq!(
            [
                seconds(7, 7, 0, 0),
                seconds(7, 8, 0, 0),
                seconds(0, 8, 0, 0)
            ],
            [1, 0, 0]
        );
        // No delay after a response that was held.
        assert_eq!(seconds(0, 0, 9, 45), 0);
    }

    #[test]
    fn changes_as_lines() {
        let web = json!({
            "Index": 9, "Time": "2026-01-02T03:04:05.6Z", "Kind": "health", "Node": "a", "CheckID": "c", "CheckName": "HTTP",
            "ServiceID": "w", "ServiceName": "web", "Was": "passing", "Status": "critical", "Output": "refused\nmore",
        });
        let off = |was: &str, status: &str| {
            json!({
                "Index": 9, "Kind": "health", "Node": "a", "CheckID": "_node_maintenance", "CheckName": "Node Maintenance Mode",
                "ServiceName": "", "Was": was, "Status": status, "Output": "",
            })
        };
        let (off, on) = (off("", "critical"), off("critical", ""));
        let node = json!({ "Index": 9, "Kind": "registration", "Action": "removed", "Node": "a", "ServiceName": "" });
        let key = json!({ "Index": 9, "Kind": "key", "Action": "added", "Key": "app/\u{1b}" });
        let link = json!({
            "Index": 7, "Time": "2026-01-02T03:04:05Z", "Kind": "link", "Gateway": "g", "Datacenter": "dc2", "Was": "linked",
            "WasPath": "quic", "State": "unreachable", "Path": "", "Reason": "connection refused",
        });
        assert_eq!(
            columns(
                &merge_by_time(client::document(&json!([web, off, on, node, key, link])).unwrap())
                    .iter()
                    .map(row)
                    .collect::<Vec<_>>()
            ),
            "2026-01-02T03:04:05Z      down      link of g to dc2, was quic; connection refused\n\
             2026-01-02T03:04:05.6Z    critical  service web on a, was passing; HTTP: refused\n\
             \x20                         critical  node a; Node Maintenance Mode\n\
             \x20                         removed   node a, was critical; Node Maintenance Mode\n\
             \x20                         removed   node a\n\
             \x20                         added     key app/\\x1b\n"
        );
    }
}
