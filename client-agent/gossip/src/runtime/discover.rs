//! Runs the programs of `retry_join = ["exec=PROGRAM ARGS"]`, which print addresses to join.
//!
//! Only the configuration can name a program. The addresses of the HTTP API never come here.
#![allow(clippy::disallowed_methods, reason = "starts programs")]

use std::io;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_OUTPUT_BYTES: usize = 64 << 10;

/// Replaces each program by the addresses that it prints. Also returns the programs that failed, with
/// their reasons, and without their arguments, which may be secrets.
pub(super) async fn addresses(entries: &[String]) -> (Vec<String>, Vec<(String, String)>) {
    let (mut found, mut failures) = (Vec::new(), Vec::new());
    for entry in entries {
        let Some(line) = entry.strip_prefix("exec=") else {
            found.push(entry.clone());
            continue;
        };
        let mut words = line.split_whitespace();
        let program = words.next().unwrap_or_default();
        let output = tokio::time::timeout(TIMEOUT, run(Command::new(program).args(words))).await;
        match output.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(output) => found.extend(output.split_whitespace().map(str::to_owned)),
            Err(error) => failures.push((format!("exec={program}"), error.to_string())),
        }
    }
    (found, failures)
}

async fn run(command: &mut Command) -> io::Result<String> {
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    let mut output = String::new();
    if let Some(pipe) = child.stdout.take() {
        pipe.take(MAX_OUTPUT_BYTES as u64 + 1)
            .read_to_string(&mut output)
            .await?;
    }
    if output.len() > MAX_OUTPUT_BYTES {
        return Err(io::Error::other("it printed more than 64 KiB"));
    }

    let status = child.wait().await?;
    if !status.success() || output.trim().is_empty() {
        return Err(io::Error::other(format!(
            "it failed or printed no address ({status}); run it as the agent's user to see why"
        )));
    }
    Ok(output)
}
