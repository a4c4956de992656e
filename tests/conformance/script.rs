//! Scripts: each step is a request with the expected response. The comment at the top of
//! `scripts/kv.txt` describes the format.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use causeway_testkit::harness::{self, TEST_TIMEOUT, http};
use causeway_testkit::subject::Subject;

use crate::client::{self, Dig};
use crate::differences::{self, DIFFERENCES};
use crate::{cli, target};

/// A request with its expected responses.
#[derive(Default)]
struct Step {
    /// Comments and blank lines before the step, verbatim.
    before: Vec<String>,
    /// `[@node] METHOD /path`, `[@node] DIG name type [tcp] [v6] [edns=size] [count]` or `[@node]
    /// CLI [NAME=value] words`.
    request: String,
    /// The lines below the request that modify it, verbatim: `> body`, `^ header`, `until text`,
    /// `absent text`, `set name from`, or `pick pointers`, which reduces the response to its first
    /// line and the values at these JSON pointers.
    modifiers: Vec<String>,
    /// The response of Consul.
    theirs: Vec<String>,
    /// The response of Causeway, and the ID of the difference that explains it.
    ours: Option<(String, Vec<String>)>,
}

pub fn path(name: &str) -> PathBuf {
    causeway_testkit::repository()
        .join("tests/conformance/scripts")
        .join(format!("{name}.txt"))
}

fn parse(text: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let mut before = Vec::new();
    for line in text.lines() {
        if let Some(request) = line.strip_prefix("== ") {
            steps.push(Step {
                before: std::mem::take(&mut before),
                request: request.to_owned(),
                ..Step::default()
            });
            continue;
        }
        let Some(step) = steps
            .last_mut()
            .filter(|_| !line.is_empty() && !line.starts_with('#'))
        else {
            before.push(line.to_owned());
            continue;
        };
        if let Some(line) = line.strip_prefix("| ") {
            step.theirs.push(line.to_owned());
        } else if let Some(line) = line.strip_prefix("/ ") {
            step.ours
                .as_mut()
                .unwrap_or_else(|| panic!("{}: our answer without `differs`", step.request))
                .1
                .push(line.to_owned());
        } else if let Some(id) = line.strip_prefix("differs ") {
            step.ours = Some((id.to_owned(), Vec::new()));
        } else {
            step.modifiers.push(line.to_owned());
        }
    }
    steps
}

fn write(steps: &[Step]) -> String {
    let mut out = String::new();
    let mut line = |prefix: &str, text: &str| {
        out.push_str(prefix);
        out.push_str(text);
        out.push('\n');
    };
    for step in steps {
        step.before.iter().for_each(|l| line("", l));
        line("== ", &step.request);
        step.modifiers.iter().for_each(|l| line("", l));
        step.theirs.iter().for_each(|l| line("| ", l));
        if let Some((id, lines)) = &step.ours {
            line("differs ", id);
            lines.iter().for_each(|l| line("/ ", l));
        }
    }
    out
}

/// Values from earlier responses, for use in later requests: name and value.
type Variables = Vec<(String, String)>;

/// Runs scripts one after the other; reports all differences at the end.
pub fn run(subject: &Subject, names: &[&str]) {
    let record = std::env::var("RECORD").is_ok_and(|v| !v.is_empty());
    let only = std::env::var("ONLY").unwrap_or_default();
    let mut failures = Vec::new();
    for name in names
        .iter()
        .filter(|n| only.is_empty() || only.split(',').any(|o| o == **n))
    {
        let mut steps = parse(&fs::read_to_string(path(name)).unwrap());
        let mut variables = Variables::new();
        let began = Instant::now();
        for step in &mut steps {
            let found = settle(subject, step, &mut variables, record);
            let explained = step.ours.is_some();
            let expected = match &mut step.ours {
                Some((id, ours)) if !subject.consul => {
                    assert!(
                        DIFFERENCES.iter().any(|d| d.id == *id),
                        "{name}: no difference {id}"
                    );
                    ours
                }
                _ => &mut step.theirs,
            };
            if record && (subject.consul || explained) {
                *expected = found;
            } else if *expected != found {
                failures.push(format!(
                    "{name}: {}\n{}",
                    step.request,
                    compare(expected, &found)
                ));
            }
        }
        println!("{name}: {} steps in {:?}", steps.len(), began.elapsed());
        if record {
            fs::write(path(name), write(&steps)).unwrap();
        }
    }
    assert!(
        failures.is_empty(),
        "{} steps differ\n\n{}",
        failures.len(),
        failures.join("\n\n")
    );
}

fn compare(expected: &[String], found: &[String]) -> String {
    let mut out: Vec<String> = Vec::new();
    out.extend(
        expected
            .iter()
            .filter(|l| !found.contains(l))
            .map(|l| format!("  wanted {l}")),
    );
    out.extend(
        found
            .iter()
            .filter(|l| !expected.contains(l))
            .map(|l| format!("  found  {l}")),
    );
    if out.is_empty() {
        out.push(format!(
            "  other order or number: wanted {expected:?}, found {found:?}"
        ));
    }
    out.join("\n")
}

/// Repeats the request until the step's conditions hold and, unless recording, the response is the
/// expected one; returns the last response.
fn settle(subject: &Subject, step: &Step, variables: &mut Variables, record: bool) -> Vec<String> {
    let conditions: Vec<&String> = step
        .modifiers
        .iter()
        .filter(|l| l.starts_with("until ") || l.starts_with("absent "))
        .collect();
    let expected = match &step.ours {
        Some((_, ours)) if !subject.consul => ours,
        _ => &step.theirs,
    };
    let began = Instant::now();
    loop {
        let found = request(subject, step, variables);
        let text = found.join("\n");
        let holds = conditions.iter().all(|c| match c.split_once(' ') {
            Some(("until", what)) => text.contains(what),
            Some((_, what)) => !text.contains(what),
            None => true,
        });
        // An agent that does not know a name yet may return SERVFAIL if the servers respond too
        // late; retry, as resolvers do.
        let fails = |lines: &[String]| {
            lines
                .first()
                .is_some_and(|line| line.starts_with("ServFail"))
        };
        let late = fails(&found) && !fails(expected) && began.elapsed() <= TEST_TIMEOUT;
        // Other steps are repeated only if they have a condition.
        if (conditions.is_empty() && !late)
            || (holds && (record || *expected == found))
            || began.elapsed() > TEST_TIMEOUT
        {
            if !holds {
                println!("{}: {conditions:?} never held", step.request);
            }
            return found;
        }
        harness::poll_delay();
    }
}

fn request(subject: &Subject, step: &Step, variables: &mut Variables) -> Vec<String> {
    let fill = |text: &str| {
        let mut text = text.replace("{target}", &target::port().to_string());
        for (name, value) in variables.iter() {
            text = text.replace(&format!("{{{name}}}"), value);
        }
        text
    };
    let filled = fill(&step.request);
    let mut words = filled.split(' ').peekable();
    let node = match words.peek().and_then(|w| w.strip_prefix('@')) {
        Some(name) => {
            let _ = words.next();
            subject.node(name)
        }
        None => subject.node("agent"),
    };
    let words: Vec<&str> = words.collect();
    let body: Vec<String> = step
        .modifiers
        .iter()
        .filter_map(|l| l.strip_prefix("> "))
        .map(&fill)
        .collect();
    if words[0] == "CLI" {
        let line = filled.split_once("CLI ").map_or("", |(_, line)| line);
        let found = cli::run(subject, node, line, &body.join("\n"));
        return found.lines().map(str::to_owned).collect();
    }

    if words[0] == "DIG" {
        let extra: BTreeSet<&str> = words[3..].iter().copied().collect();
        let dig = Dig {
            name: words[1],
            kind: words[2],
            tcp: extra.contains("tcp"),
            edns: extra
                .iter()
                .find_map(|e| e.strip_prefix("edns=")?.parse().ok()),
            count: extra.contains("count"),
            v6: extra.contains("v6"),
        };
        let found = client::dig(node.dns, &dig).unwrap_or_else(|e| vec![e]);
        let named = |line: String| {
            let ids = variables.iter().filter(|(_, value)| value.len() > 30);
            ids.fold(line, |line, (name, value)| {
                line.replace(value, &format!("{{{name}}}"))
            })
        };
        return found.into_iter().map(named).collect();
    }

    let body = match body.join("\n") {
        big if big.starts_with("{big:") => {
            let size: usize = big[5..].trim_end_matches('}').parse().unwrap();
            "x".repeat(size)
        }
        body => body,
    };
    let headers: Vec<String> = step
        .modifiers
        .iter()
        .filter_map(|l| l.strip_prefix("^ "))
        .map(fill)
        .collect();
    let headers: Vec<(&str, &str)> = headers.iter().filter_map(|h| h.split_once(": ")).collect();
    let answer = http::request_with(node.http, words[0], words[1], &headers, body.as_bytes());

    for line in step.modifiers.iter().filter_map(|l| l.strip_prefix("set ")) {
        let (name, from) = line.split_once(' ').unwrap();
        let value = if from == "index" {
            answer.index().to_string()
        } else {
            let value: serde_json::Value = serde_json::from_slice(&answer.body).unwrap_or_default();
            match value.pointer(from) {
                Some(serde_json::Value::String(s)) => s.clone(),
                Some(other) => other.to_string(),
                None => String::new(),
            }
        };
        variables.retain(|(n, _)| n != name);
        variables.push((name.to_owned(), value));
    }

    let replace = |text: &str| {
        let mut text = text.to_owned();
        for (name, value) in variables.iter().filter(|(_, v)| v.len() > 30) {
            text = text.replace(value, &format!("{{{name}}}"));
        }
        anonymous(&replace_number(
            &ports(subject, &text),
            &format!(":{}", target::port()),
            ":<target>",
        ))
    };

    // With an unknown node as `near`, the order is random.
    let near = words[1].contains("near=") && !words[1].contains("near=nobody");
    let ordered = near
        || ["/v1/kv", "/v1/txn"]
            .iter()
            .any(|p| words[1].starts_with(p));
    let shown = client::show(&answer, ordered, &replace);
    let Some(picked) = step.modifiers.iter().find_map(|l| l.strip_prefix("pick")) else {
        return shown;
    };
    let body: serde_json::Value = serde_json::from_slice(&answer.body).unwrap_or_default();
    let at = |place: &str| {
        format!(
            "{place} {}",
            body.pointer(place)
                .map_or("-".into(), |v| replace(&v.to_string()))
        )
    };
    shown
        .into_iter()
        .take(1)
        .chain(picked.split_whitespace().map(at))
        .collect()
}

/// Replaces the ports of the nodes by their names.
pub fn ports(subject: &Subject, text: &str) -> String {
    let mut text = text.to_owned();
    for node in &subject.federation.nodes {
        for (port, name) in [(node.rpc, "rpc"), (node.serf, "serf"), (node.http, "http")] {
            text = replace_number(
                &text,
                &format!("\":{port}"),
                &format!("\":\"<{} {name}>\"", node.name),
            );
            text = replace_number(
                &text,
                &format!(":{port}"),
                &format!(":<{} {name}>", node.name),
            );
        }
    }
    text
}

/// Replaces `what`, which ends with a number, but not where more digits follow: port 18446 does not
/// occur in `18446744073709551615`.
fn replace_number(text: &str, what: &str, by: &str) -> String {
    let mut parts = text.split(what);
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        out.push_str(if part.starts_with(|c: char| c.is_ascii_digit()) {
            what
        } else {
            by
        });
        out.push_str(part);
    }
    out
}

#[test]
fn a_port_is_no_part_of_a_longer_number() {
    assert_eq!(
        replace_number("a:80,b:8080,c:80", ":80", ":<http>"),
        "a:<http>,b:8080,c:<http>"
    );
}

/// Replaces UUIDs.
pub fn anonymous(text: &str) -> String {
    let bytes = text.as_bytes();
    let mut out = String::new();
    let mut at = 0;
    while at < bytes.len() {
        let uuid = bytes.get(at..at + 36).is_some_and(|w| {
            w.iter().enumerate().all(|(i, b)| {
                if [8, 13, 18, 23].contains(&i) {
                    *b == b'-'
                } else {
                    b.is_ascii_hexdigit()
                }
            })
        });
        if uuid {
            out.push_str("<uuid>");
            at += 36;
        } else {
            let next = text[at..].chars().next().unwrap_or_default();
            out.push(next);
            at += next.len_utf8();
        }
    }
    out
}

/// `docs/reference/differences.md` is generated from the list.
#[test]
fn the_docs_show_every_difference() {
    let page =
        fs::read_to_string(causeway_testkit::repository().join("docs/reference/differences.md"))
            .unwrap();
    let expected = differences::page();
    assert!(
        page.starts_with(&expected),
        "docs/reference/differences.md is to begin so:\n\n{expected}"
    );
}

/// Every difference is used by a step and has all its texts.
#[test]
fn every_difference_is_shown_by_a_step() {
    let mut used = BTreeSet::new();
    for entry in fs::read_dir(path("kv").parent().unwrap()).unwrap() {
        let text = fs::read_to_string(entry.unwrap().path()).unwrap();
        used.extend(parse(&text).into_iter().filter_map(|s| Some(s.ours?.0)));
    }
    let listed: BTreeSet<String> = DIFFERENCES
        .iter()
        .filter(|d| !d.general)
        .map(|d| d.id.to_owned())
        .collect();
    assert_eq!(used, listed);
    assert!(
        DIFFERENCES
            .iter()
            .all(|d| !d.consul.is_empty() && !d.ours.is_empty() && !d.reason.is_empty())
    );
}
