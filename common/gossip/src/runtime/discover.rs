//! Runs the programs of `retry_join = ["exec=PROGRAM ARGS"]`, which print addresses to join.
//!
//! Only the configuration can name a program. The addresses of the HTTP API never come here.
#![allow(clippy::disallowed_methods, reason = "starts programs")]

use std::io;
use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_OUTPUT_BYTES: usize = 64 << 10;
const MAX_REASON_CHARS: usize = 500;
/// Shorter arguments, such as `-q`, are not hidden in an error.
const MIN_SECRET_BYTES: usize = 4;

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
        let output =
            tokio::time::timeout(TIMEOUT, run(Command::new(program).args(words.clone()))).await;
        match output.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(output) => found.extend(
                output
                    .split_whitespace()
                    .map(|word| word.trim_matches(['"', '\u{feff}']).to_owned()),
            ),
            Err(error) => {
                // A program may repeat its arguments.
                let values =
                    words.map(|word| word.split_once('=').map_or(word, |(_, value)| value));
                let reason = values
                    .filter(|value| value.len() >= MIN_SECRET_BYTES)
                    .fold(error.to_string(), |text, value| {
                        text.replace(value, "<hidden>")
                    });
                failures.push((
                    format!("exec={program}"),
                    reason.chars().take(MAX_REASON_CHARS).collect(),
                ));
            }
        }
    }
    (found, failures)
}

async fn run(command: &mut Command) -> io::Result<String> {
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let (mut output, mut errors) = (String::new(), Vec::new());
    let (stdout, mut stderr) = child
        .stdout
        .take()
        .zip(child.stderr.take())
        .ok_or(io::ErrorKind::BrokenPipe)?;
    let mut ended = pin!(async {
        stdout
            .take(MAX_OUTPUT_BYTES as u64 + 1)
            .read_to_string(&mut output)
            .await?;
        if output.len() > MAX_OUTPUT_BYTES {
            return Err(io::Error::other("it printed more than 64 KiB"));
        }
        Ok((child.wait().await?, output))
    });
    let complaints = async {
        (&mut stderr)
            .take(MAX_OUTPUT_BYTES as u64)
            .read_to_end(&mut errors)
            .await?;
        tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await
    };
    // A process that the program leaves behind may keep its standard error open.
    let (status, output) = tokio::select! {
        biased;
        _ = complaints => ended.await?,
        result = &mut ended => result?,
    };

    if !status.success() || output.trim().is_empty() {
        return Err(io::Error::other(format!(
            "it failed or printed no address ({status}): {}",
            String::from_utf8_lossy(&errors).trim()
        )));
    }
    Ok(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn quotes_are_dropped_and_errors_are_shown_without_arguments() {
        let entries = [r#"exec=echo "10.0.0.1""#, "exec=ls /no/such/key=hunter2"];
        let (found, failures) = addresses(&entries.map(String::from)).await;
        assert_eq!(found, ["10.0.0.1"]);
        assert!(
            failures[0].1.contains("/no/such/key=<hidden>"),
            "{failures:?}"
        );
    }
}
