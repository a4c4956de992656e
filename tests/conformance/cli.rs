//! The CLI of the product under test: exit code, stdout and stderr of a command, without values
//! that differ between runs.

use std::fs;
use std::io::Write;
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;

use causeway_testkit::harness;
use causeway_testkit::harness::{Node, wait_for_exit};
use causeway_testkit::subject::{self, Subject};
use regex::Regex;

use crate::client::{TIMES, VERSION, refusal};
use crate::script;

/// Splits a command line into arguments, as a shell does: a quoted string is a single argument.
fn words(line: &str) -> Vec<String> {
    let mut out = Vec::new();
    let mut word = String::new();
    let mut quote = None;
    for c in line.chars() {
        match (quote, c) {
            (None, '\'' | '"') => quote = Some(c),
            (Some(q), c) if q == c => quote = None,
            (None, ' ') if !word.is_empty() => out.push(std::mem::take(&mut word)),
            (None, ' ') => {}
            (_, c) => word.push(c),
        }
    }
    if !word.is_empty() {
        out.push(word);
    }
    out
}

/// Patterns of values that differ between runs: large numbers, indexes and sizes, timestamps,
/// durations and keys.
static VOLATILE: LazyLock<Vec<(Regex, &str)>> = LazyLock::new(|| {
    [
        (r"[A-Za-z0-9+/]{43}=", "<key>"),
        (
            r"\b\d{4}-\d\d-\d\d[T ][0-9:.]+( ?[+-]\d{4} UTC|Z)?",
            "<time>",
        ),
        (r"\b\d+(\.\d+)?(µs|ms|s)\b", "<duration>"),
        (r"\b\d+\.\d+ ms\b", "<duration>"),
        (
            r"((?:[Ii]ndex|LTime|Session|Term|Size|Version)\W+)\d+\b",
            "${1}<n>",
        ),
        (r"\b\d+-\d+-\d{10,}\b", "<id>"),
        // Difference `later-fields`.
        (r", consul-version=[0-9.]+", ""),
        // HTTP status codes are significant, although they have three digits.
        (r"(code: \d+)|\b\d{3,}(\.\d+)?\b", "${1}<n>"),
        (r"(code: \d+)<n>", "${1}"),
    ]
    .map(|(pattern, by)| (Regex::new(pattern).unwrap(), by))
    .into()
});

/// Runs one command line; leading `NAME=value` words set environment variables. The commands of a
/// script share a working directory.
pub fn run(subject: &Subject, node: &Node, line: &str, input: &str) -> String {
    let dir = subject.federation.dir.0.join("cli");
    fs::create_dir_all(&dir).unwrap();
    let binary = subject::consul().unwrap_or_else(|| harness::causeway().to_owned());
    let mut command = Command::new(binary);
    command
        .env("CONSUL_HTTP_ADDR", format!("127.0.0.1:{}", node.http))
        .env("SHELL", "/bin/sh")
        .current_dir(&dir);
    for name in [
        "CONSUL_HTTP_TOKEN",
        "CONSUL_HTTP_SSL",
        "HTTP_PROXY",
        "http_proxy",
    ] {
        command.env_remove(name);
    }
    let mut all = words(line).into_iter().peekable();
    while let Some((name, value)) = all
        .peek()
        .and_then(|w| w.split_once('='))
        .filter(|(n, _)| n.chars().all(|c| c.is_ascii_uppercase() || c == '_'))
    {
        command.env(name, value.replace("{http}", &node.http.to_string()));
        all.next();
    }

    command.args(all.map(|w| {
        w.replace("{http}", &node.http.to_string())
            .replace("{serf}", &node.serf.to_string())
    }));
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut running = Running(command.spawn().unwrap());
    let child = &mut running.0;
    let mut stdin = child.stdin.take().unwrap();

    // Fails if the command exits without reading stdin.
    let _ = stdin.write_all(input.as_bytes());
    drop(stdin);
    let streams = [
        read(child.stdout.take().unwrap()),
        read(child.stderr.take().unwrap()),
    ];
    let code = wait_for_exit(line, child).code();

    // Difference `later-fields`.
    let later: &[&str] = match line.contains("auth-method list") {
        true => &["MaxTokenTTL", "TokenLocality"],
        false => &[VERSION],
    };
    let mut out = format!(
        "exit {}\n",
        code.map_or("by a signal".to_owned(), |code| code.to_string())
    );
    for (number, stream) in streams.into_iter().enumerate() {
        // Ports before other numbers, as `plain` would replace them too.
        let text = script::ports(subject, &stream.join().unwrap());
        // Usage texts differ between the products.
        let help = |line: &&str| !line.starts_with("Usage:") && !line.ends_with("lists the flags.");
        let lines: Vec<&str> = text.lines().take_while(help).collect();
        let last_line = lines
            .iter()
            .rposition(|line| !line.trim().is_empty())
            .map_or(0, |last| last + 1);
        for line in lines.iter().take(last_line) {
            let is_later = later
                .iter()
                .any(|name| line.trim_start_matches([' ', '"']).starts_with(name));
            if is_later
                || TIMES
                    .iter()
                    .any(|name| line.trim_start().starts_with(&format!("\"{name}\":")))
            {
                // Remove the comma before a removed last field of an object.
                if let Some(before) = out.strip_suffix(",\n").filter(|_| !line.ends_with(',')) {
                    out = format!("{before}\n");
                }
                continue;
            }
            out.push_str(&format!(
                "{} {}\n",
                number + 1,
                plain(line, &dir.display().to_string())
            ));
        }
    }
    out
}

/// A child process that is killed when the test ends.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn read(mut from: impl std::io::Read + Send + 'static) -> std::thread::JoinHandle<String> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        // Truncated output shows up as a difference.
        let _ = from.read_to_end(&mut bytes);
        String::from_utf8_lossy(&bytes).into_owned()
    })
}

fn plain(line: &str, dir: &str) -> String {
    let mut line = refusal(line)
        .replace(dir, "<dir>")
        .replace("Causeway", "Consul")
        .replace("causeway", "consul");
    line = line
        .replace("127.0.0.1", "<ip>")
        .replace("rpc error making call: ", "");
    line = script::anonymous(&line);
    for (pattern, by) in VOLATILE.iter() {
        line = pattern.replace_all(&line, *by).into_owned();
    }
    line.split(' ')
        .filter(|w| !w.is_empty())
        .collect::<Vec<_>>()
        .join(" ")
}
