//! Runs every command of `docs/tutorial.md` in one shell, and compares the output that the page shows.
//!
//! The page tells its reader to sleep. Here those pauses are cut short, and a command is repeated
//! until it has its result.

use std::fs;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use causeway_testkit::harness::{Dir, TEST_TIMEOUT, causeway, wait};
use causeway_testkit::lab::{self, Space};

/// Output that the page describes in words, in the order of its commands.
const DESCRIBED: [(&str, &str); 3] = [
    ("causeway federation list", "quic"),
    ("causeway health", "shop cannot fail over from dc1 to dc2"),
    ("causeway federation what-if dc1", "CA key"),
];
/// No request may fail from this command on, so the load balancer must work before it.
const LOAD: &str = "while sleep";

struct Step {
    command: String,
    /// The lines that a `console` block shows below the command.
    shown: Vec<String>,
}

fn steps(page: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let mut lines = page.lines();
    while let Some(fence) = lines.next() {
        let Some((indent, language)) = fence.split_once("```") else {
            continue;
        };
        let mut script = String::new();
        for line in lines.by_ref().take_while(|line| line.trim() != "```") {
            let line = line.strip_prefix(indent).unwrap_or(line);
            match (language, line.strip_prefix("$ ")) {
                ("sh", _) | ("console", Some(_)) => {
                    script += line.trim_start_matches("$ ");
                    script.push('\n');
                }
                ("console", None) => steps.last_mut().unwrap().shown.push(line.to_owned()),
                _ => panic!("the tutorial has a block in {language:?}, which no test runs"),
            }
            if !script.is_empty() && is_complete(&script) {
                let command = std::mem::take(&mut script).trim_end().to_owned();
                let shown = Vec::new();
                steps.push(Step { command, shown });
            }
        }
        assert_eq!(script, "", "a block ends within a command");
    }
    steps
}

/// Bash only warns of a here-document without its end.
fn is_complete(script: &str) -> bool {
    let checked = Command::new("bash").args(["-n", "-c", script]).output();
    let checked = checked.unwrap();
    checked.status.success() && checked.stderr.is_empty()
}

/// A Bash session, whose background jobs end with it.
struct Shell {
    bash: Child,
    directory: PathBuf,
}

impl Shell {
    fn start(space: &Space, directory: PathBuf) -> Self {
        let programs = directory.join("bin");
        fs::create_dir(&programs).unwrap();
        std::os::unix::fs::symlink(causeway(), programs.join("causeway")).unwrap();
        let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap());
        let mut bash = Command::new("bash");
        bash.env_clear().env("PATH", path).current_dir(&directory);
        bash.stdin(Stdio::piped()).process_group(0);
        let bash = space.within(|| bash.spawn().unwrap());
        let mut shell = Self { bash, directory };
        // The page's load generator needs a short pause, and no other step needs one.
        shell.run("function sleep { command sleep 0.1; }");
        shell
    }

    /// Returns whether the command has succeeded, and its output.
    fn run(&mut self, command: &str) -> (bool, String) {
        let output = self.directory.join("output");
        let status = self.directory.join("status");
        fs::write(&status, "").unwrap();
        let input = self.bash.stdin.as_mut().unwrap();
        writeln!(
            input,
            "{{ {command}\n}} >{output:?} 2>&1 </dev/null; echo $? >{status:?}"
        )
        .unwrap();
        let code = wait(command, TEST_TIMEOUT, || {
            let text = fs::read_to_string(&status).unwrap();
            let code = text.trim().parse::<u8>();
            code.map_err(|_| "it still runs".to_owned())
        });
        (code == 0, fs::read_to_string(output).unwrap())
    }

    fn repeat_until(&mut self, command: &str, is_right: impl Fn(bool, &str) -> bool) {
        wait(command, TEST_TIMEOUT, || {
            let (has_succeeded, output) = self.run(command);
            if is_right(has_succeeded, &output) {
                return Ok(());
            }
            Err(output)
        });
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let group = format!("-{}", self.bash.id());
        let _ = Command::new("kill").args(["-KILL", "--", &group]).status();
        let _ = self.bash.wait();
    }
}

/// Datacenters may respond in either order.
fn sorted_lines(text: &str) -> Vec<&str> {
    let mut lines = Vec::from_iter(text.lines().map(str::trim_end));
    lines.sort_unstable();
    lines
}

#[test]
#[ignore = "needs root"]
fn the_tutorial_works_as_written() {
    lab::require();
    let page = causeway_testkit::repository().join("docs/tutorial.md");
    let directory = Dir::new("tutorial");
    let space = Space::new("tutorial");
    let mut shell = Shell::start(&space, directory.0.clone());

    let mut described = DESCRIBED.iter().peekable();
    for Step { command, shown } in steps(&fs::read_to_string(page).unwrap()) {
        if command.starts_with(LOAD) {
            let request = "curl -sf http://127.0.1.1:8000";
            shell.repeat_until(request, |has_succeeded, _| has_succeeded);
        }
        let shown = shown.join("\n");
        let description = described.next_if(|(described, _)| *described == command);
        shell.repeat_until(&command, |has_succeeded, output| {
            if let Some((_, text)) = description {
                return output.contains(text);
            }
            has_succeeded && (shown.is_empty() || sorted_lines(output) == sorted_lines(&shown))
        });
    }
    assert_eq!(described.next(), None, "the page has lost a command");
    assert!(!directory.0.join("causeway-tutorial").exists());
}
