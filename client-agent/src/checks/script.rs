//! Script checks: run a program and evaluate its exit status.

use std::process::Stdio;
use std::time::Duration;

use causeway_util::duration;
use tokio::process::Command;
use tokio::time::timeout;

use super::Outcome;
use crate::process::{Group, Tail, read_both};
use crate::registry::{ScriptCheck, Status};

/// Runs the script with a timeout. Exit status 0 is passing, 1 a warning, anything else critical.
pub(super) async fn run(script: &ScriptCheck, limit: usize, within: Duration) -> Outcome {
    let (program, args): (&str, &[String]) = match script {
        ScriptCheck::Shell(line) => ("/bin/sh", &["-c".to_owned(), line.clone()]),
        ScriptCheck::Args(args) => match args.split_first() {
            Some((program, args)) => (program, args),
            None => {
                return Outcome::critical("the script has no program to run; give it one in args");
            }
        },
    };

    let mut command = Command::new(program);
    command
        .args(args)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command.process_group(0).kill_on_drop(true);
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && program.contains('/') => {
            return Outcome::critical(format!("fork/exec {program}: no such file or directory"));
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Outcome::critical(format!(
                "exec: {program:?}: executable file not found in $PATH"
            ));
        }
        Err(error) => return Outcome::critical(format!("fork/exec {program}: {error}")),
    };

    let group = Group::of(&child);
    let stdout = child.stdout.take();
    let stderr = child.stderr.take();
    let mut tail = Tail::new(limit);
    let finished = timeout(within, async {
        // Child processes may still write, so the output ends when both pipes are closed.
        read_both(stdout, stderr, &mut tail).await;
        child.wait().await
    })
    .await;
    match finished {
        Err(_) => {
            drop(group);
            // The process is dead already. This collects its exit status to avoid a zombie.
            let _ = timeout(Duration::from_secs(1), child.wait()).await;
            Outcome::critical(format!(
                "Timed out ({}) running check\n\n{}",
                duration::format(within),
                tail.captured()
            ))
        }
        Ok(status) => {
            group.release();
            match status.map(|s| s.code()) {
                Ok(Some(0)) => Outcome::new(Status::Passing, tail.captured()),
                Ok(Some(1)) => Outcome::new(Status::Warning, tail.captured()),
                Ok(_) => Outcome::critical(tail.captured()),
                Err(error) => Outcome::critical(format!("waiting for {program}: {error}")),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(
        clippy::disallowed_methods,
        reason = "tests look at the clock and at real processes"
    )]

    use std::time::Instant;

    use super::*;
    use crate::TEST_TIMEOUT;

    fn shell(line: &str) -> ScriptCheck {
        ScriptCheck::Shell(line.into())
    }

    #[tokio::test]
    async fn exit_statuses() {
        for (line, status, output) in [
            ("echo fine", Status::Passing, "fine\n"),
            ("echo hm; exit 1", Status::Warning, "hm\n"),
            ("echo bad >&2; exit 2", Status::Critical, "bad\n"),
            ("kill -9 $$", Status::Critical, ""),
        ] {
            assert_eq!(
                run(&shell(line), 4096, TEST_TIMEOUT).await,
                Outcome::new(status, output),
                "{line}"
            );
        }
        let args = ScriptCheck::Args(vec!["echo".into(), "a b".into(), "$HOME".into()]);
        assert_eq!(
            run(&args, 4096, TEST_TIMEOUT).await.output,
            "a b $HOME\n",
            "no shell between"
        );
    }

    #[tokio::test]
    async fn programs_that_are_not_there() {
        let args = |p: &str| ScriptCheck::Args(vec![p.into()]);
        let missing = run(&args("/nonexist"), 4096, TEST_TIMEOUT).await;
        assert_eq!(
            missing,
            Outcome::critical("fork/exec /nonexist: no such file or directory")
        );
        assert_eq!(
            run(&args("no-such-program"), 4096, TEST_TIMEOUT)
                .await
                .status,
            Status::Critical
        );
        assert_eq!(
            run(&ScriptCheck::Args(vec![]), 4096, TEST_TIMEOUT)
                .await
                .status,
            Status::Critical
        );
    }

    #[tokio::test]
    async fn big_output_is_bounded() {
        let outcome = run(&shell("yes | head -c 5000000"), 20, TEST_TIMEOUT).await;
        assert_eq!(
            outcome.output,
            format!("Captured 20 of 5000000 bytes\n...\n{}", "y\n".repeat(10))
        );
    }

    /// Whether a process exists and has not ended.
    fn lives(pid: &str) -> bool {
        std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| {
            !stat
                .rsplit(')')
                .next()
                .unwrap_or_default()
                .trim_start()
                .starts_with('Z')
        })
    }

    async fn ends(pid: &str) {
        let start = Instant::now();
        while lives(pid) {
            assert!(start.elapsed() < TEST_TIMEOUT, "its child {pid} lives on");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    #[tokio::test]
    async fn a_hanging_script_is_killed_with_its_children() {
        // Longer on a busy machine, where the script might otherwise be killed before it prints
        // anything.
        let mut seconds = 1;
        let child = loop {
            let time = Duration::from_secs(seconds);
            let outcome = run(&shell("echo begin; sleep 600 & echo $!; wait"), 4096, time).await;
            assert_eq!(outcome.status, Status::Critical);
            let words = format!("Timed out ({seconds}s) running check\n\nbegin\n");
            if let Some(child) = outcome
                .output
                .strip_prefix(&words)
                .filter(|child| child.ends_with('\n'))
            {
                break child.trim().to_owned();
            }
            seconds *= 2;
            assert!(time < TEST_TIMEOUT, "{outcome:?}");
        };
        ends(&child).await;
    }

    #[tokio::test]
    async fn a_script_that_is_dropped_is_killed_with_its_children() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let line = format!("sleep 600 & echo $! > {}; wait", file.path().display());
        let script = shell(&line);
        let mut running = Box::pin(run(&script, 4096, TEST_TIMEOUT));
        let start = Instant::now();
        let child = loop {
            let _ = timeout(Duration::from_millis(5), &mut running).await;
            let text = std::fs::read_to_string(file.path()).unwrap();
            if text.ends_with('\n') {
                break text.trim().to_owned();
            }
            assert!(start.elapsed() < TEST_TIMEOUT, "it says nothing");
        };
        assert!(lives(&child));
        drop(running);
        ends(&child).await;
    }
}
