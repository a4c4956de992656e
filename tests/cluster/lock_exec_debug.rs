//! `lock`, `exec`, `debug` and shell completion. Consul's commands and ours also run in all
//! combinations, since they must use the same keys.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use causeway_testkit::harness::{
    Dir, Federation, Node, TEST_TIMEOUT, causeway, consul, printed, wait, wait_for_exit,
};
use serde_json::{Value, json};

fn command(binary: &Path, http: u16, args: &[&str]) -> Command {
    let mut command = Command::new(binary);
    command
        .args(args)
        .env("CONSUL_HTTP_ADDR", format!("127.0.0.1:{http}"))
        .env("SHELL", "/bin/sh");
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

fn run(binary: &Path, http: u16, args: &[&str], stdin: &str) -> (i32, String) {
    let mut child = command(binary, http, args)
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    child
        .stdin
        .take()
        .unwrap()
        .write_all(stdin.as_bytes())
        .unwrap();
    let out = child.wait_with_output().unwrap();
    let text = printed(&out);
    (out.status.code().unwrap_or(-1), text)
}

fn signal(child: &Child, name: &str) {
    assert!(
        Command::new("kill")
            .args([&format!("-{name}"), &child.id().to_string()])
            .status()
            .unwrap()
            .success()
    );
}

/// Waits for the exit, and returns the code.
fn code(child: &mut Child, what: &str) -> i32 {
    wait_for_exit(what, child).code().unwrap_or(-1)
}

fn lives(pid: &str) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| {
        !stat
            .rsplit(')')
            .next()
            .unwrap_or_default()
            .trim_start()
            .starts_with('Z')
    })
}

/// Waits for a process ID in a file.
fn pid(file: &Path) -> String {
    wait(
        "a pid to be written",
        TEST_TIMEOUT,
        || match fs::read_to_string(file) {
            Ok(text) if text.ends_with('\n') => Ok(text.trim().to_owned()),
            other => Err(format!("{other:?}")),
        },
    )
}

fn dies(pid: &str, what: &str) {
    wait(what, TEST_TIMEOUT, || {
        if lives(pid) {
            Err(format!("{pid} lives"))
        } else {
            Ok(())
        }
    });
}

fn sessions(agent: &Node) -> Vec<Value> {
    agent
        .get("/v1/session/list")
        .json()
        .unwrap()
        .as_array()
        .unwrap()
        .clone()
}

/// Starts a command that acquires the lock and holds it.
fn holder(binary: &Path, http: u16, flag: &str, key: &str) -> Child {
    let child = ["lock", flag, key, "echo held; exec sleep 600"];
    let mut child = command(binary, http, &child).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().unwrap())
        .read_line(&mut line)
        .unwrap();
    if line != "held\n" {
        let mut reported = String::new();
        child
            .stderr
            .take()
            .unwrap()
            .read_to_string(&mut reported)
            .unwrap();
        panic!("{line:?}, {:?}: {reported}", child.wait());
    }
    child
}

#[test]
fn locks_exclude_each_other() {
    locks_of(&[causeway().into()]);
}

#[test]
#[ignore = "needs Consul"]
fn our_locks_and_consuls_exclude_each_other() {
    locks_of(&[causeway().into(), consul().into()]);
}

fn locks_of(all: &[PathBuf]) {
    let federation = Federation::start("lock", 1, 1);
    let agent = federation.agent("dc1");
    for first in all {
        for second in all {
            for slots in [1, 2] {
                let flag = format!("-n={slots}");
                let mut holders: Vec<Child> = (0..slots)
                    .map(|_| holder(first, agent.http, &flag, "locks/one"))
                    .collect();
                let late = ["lock", &flag, "-timeout=300ms", "locks/one", "echo got it"];
                let (exit, reported) = run(second, agent.http, &late, "");
                let expected = (1, "Shutdown triggered or timeout during lock acquisition\n");
                assert_eq!(
                    (exit, reported.as_str()),
                    expected,
                    "{first:?} {second:?} {slots}"
                );
                // A lock cannot be used as a semaphore, nor a semaphore as a lock.
                let other = if slots == 1 { "-n=2" } else { "-n=1" };
                let (exit, reported) = run(
                    second,
                    agent.http,
                    &["lock", other, "locks/one", "true"],
                    "",
                );
                assert!(
                    exit == 1 && reported.contains("Existing key does not match"),
                    "{reported}"
                );
                for mut child in holders.drain(..) {
                    signal(&child, "TERM");
                    assert_eq!(code(&mut child, "the holder to end"), 0);
                }
                let free = ["lock", &flag, "locks/one", "echo got it"];
                let (exit, reported) = run(second, agent.http, &free, "");
                assert_eq!(
                    (exit, reported.as_str()),
                    (0, "got it\n"),
                    "{first:?} {second:?} {slots}"
                );
            }
        }
    }

    // Consul's command may exit before its session ends, which then lives for twice its TTL of 15
    // s.
    wait("nothing to be left of them", TEST_TIMEOUT, || {
        match (agent.get("/v1/kv/locks?keys").code, sessions(agent)) {
            (404, sessions) if sessions.is_empty() => Ok(()),
            left => Err(format!("{left:?}")),
        }
    });
}

#[test]
fn a_lock_that_is_lost_ends_its_child() {
    let federation = Federation::start("lost", 1, 1);
    let agent = federation.agent("dc1");
    let dir = &federation.dir.0;
    let heeds = dir.join("heeds");
    let stubborn = dir.join("stubborn");
    let line = |file: &Path, trap: &str| {
        format!(
            "trap '{trap}' TERM; sleep 600 & echo $! > {}; while true; do wait; done",
            file.display()
        )
    };
    let all = [(&heeds, "a", "echo told; exit 0"), (&stubborn, "b", "")];
    let mut locks: Vec<Child> = all
        .iter()
        .map(|(file, key, trap)| {
            let args = ["lock", "-verbose", key, &line(file, trap)];
            command(Path::new(causeway()), agent.http, &args)
                .spawn()
                .unwrap()
        })
        .collect();
    let children = [pid(&heeds), pid(&stubborn)];
    for session in sessions(agent) {
        let id = session["ID"].as_str().unwrap();
        assert!(
            session["Name"]
                .as_str()
                .unwrap()
                .starts_with("Consul lock for 'trap"),
            "{session}"
        );
        agent.put(&format!("/v1/session/destroy/{id}"), "");
    }

    let reported = |child: &mut Child| {
        assert_eq!(code(child, "the command to end"), 0);
        let mut text = String::new();
        child
            .stdout
            .as_mut()
            .unwrap()
            .read_to_string(&mut text)
            .unwrap();
        text
    };
    let polite = reported(&mut locks[0]);
    assert!(
        polite.contains("Lock lost, killing child\n") && polite.contains("told\n"),
        "{polite}"
    );

    let killed = reported(&mut locks[1]);
    assert!(
        killed.contains("Child did not exit after grace period of 5s\nKilling child pid "),
        "{killed}"
    );
    for child in children {
        dies(&child, "what the child started to end");
    }
}

/// Runs `exec` until exit code and output are as expected. It ends after `-wait` without output,
/// which is too short on a busy machine: each attempt doubles it. `line` gets the current value, in
/// milliseconds.
fn exec(
    binary: &Path,
    http: u16,
    line: impl Fn(u32) -> Vec<String>,
    stdin: &str,
    exit: i32,
    excerpts: &[&str],
) {
    let mut quiet = 400;
    wait(&format!("exec {:?}", line(quiet)), TEST_TIMEOUT, || {
        let wait_flag = format!("-wait={quiet}ms");
        let rest = line(quiet);
        let args: Vec<&str> = ["exec", &wait_flag]
            .into_iter()
            .chain(rest.iter().map(String::as_str))
            .collect();
        quiet *= 2;
        match run(binary, http, &args, stdin) {
            (code, reported)
                if code == exit && excerpts.iter().all(|excerpt| reported.contains(excerpt)) =>
            {
                Ok(())
            }
            other => Err(format!("{other:?}")),
        }
    });
}

#[test]
fn commands_run_on_the_nodes_that_allow_it() {
    commands_of(vec![causeway().into()]);
}

#[test]
#[ignore = "needs Consul"]
fn consuls_exec_runs_commands_on_our_nodes() {
    commands_of(vec![consul().into()]);
}

fn commands_of(binaries: Vec<PathBuf>) {
    let mut federation = Federation::prepare("exec", 1, 1);
    // The servers keep the default: off.
    federation.configure(|node| match node.name.as_str() {
        "dc1-agent" => json!({"disable_remote_exec": false}),
        _ => json!({}),
    });
    for node in &mut federation.nodes {
        node.start();
    }
    federation.settle();
    let agent = federation.agent("dc1");

    for binary in binaries {
        let runs = |args: &[&str], stdin: &str, exit: i32, excerpts: &[&str]| {
            let args: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
            exec(&binary, agent.http, |_| args.clone(), stdin, exit, excerpts);
        };
        let excerpts = [
            "==> dc1-agent: acknowledged\n",
            "    dc1-agent: hi\n",
            "    dc1-agent: there\n",
            "==> dc1-agent: finished with exit code 4\n",
            "1 / 1 node(s) completed / acknowledged\n",
        ];
        runs(
            &["-verbose", "echo hi; echo there >&2; exit 4"],
            "",
            2,
            &excerpts,
        );
        let (exit, reported) = run(
            &binary,
            agent.http,
            &["exec", "-wait=500ms", "-node=server", "echo hi"],
            "",
        );
        assert_eq!(
            (exit, reported.as_str()),
            (0, "0 / 0 node(s) completed / acknowledged\n")
        );
        runs(
            &["-shell=false", "printf", "%s|", "a b", "$HOME"],
            "",
            0,
            &["    dc1-agent: a b|$HOME|\n"],
        );
        runs(
            &["-"],
            "#!/bin/sh\nprintf script; exit 0\n",
            0,
            &["    dc1-agent: script\n"],
        );
        runs(
            &["-shell=false", "/nonexistent"],
            "",
            2,
            &["finished with exit code 255"],
        );
        // Runs silently for longer than `-wait`: heartbeats keep the job.
        let late = |quiet: u32| vec![format!("sleep {}; echo late", f64::from(quiet) / 200.0)];
        exec(&binary, agent.http, late, "", 0, &["    dc1-agent: late\n"]);
    }

    // The command is terminated: its job is killed, and session and keys are deleted.
    let file = federation.dir.0.join("pid");
    let line = format!("sleep 600 & echo $! > {}; wait", file.display());
    let mut completion = command(
        Path::new(causeway()),
        agent.http,
        &["exec", "-wait=15s", &line],
    )
    .spawn()
    .unwrap();
    let sleeper = pid(&file);
    assert!(lives(&sleeper));

    signal(&completion, "TERM");
    assert_eq!(code(&mut completion, "the command to end"), 1);
    dies(&sleeper, "the job to be killed");
    assert_eq!(sessions(agent), Vec::<Value>::new());
    wait("the keys to go", TEST_TIMEOUT, || {
        match agent.get("/v1/kv/_rexec?keys").code {
            404 => Ok(()),
            other => Err(other.to_string()),
        }
    });
    wait("the word on it", TEST_TIMEOUT, || match agent.log() {
        log if log.contains("remote exec: job started")
            && log.contains("the job's session has ended") =>
        {
            Ok(())
        }
        log => Err(log),
    });
}

#[test]
fn an_archive_tells_of_an_agent_and_gives_no_secret_away() {
    const TOKEN: &str = "6ac6bd21-1d2c-4f0c-a2f7-2f2e6a5d6f11";
    let federation = Federation::start("debug", 1, 1);
    let agent = federation.agent("dc1");
    let config = agent.config();
    let key = config["encrypt"].as_str().unwrap();
    let output = federation.dir.0.join("seen");
    let flag = format!("-output={}", output.display());
    let token = format!("-token={TOKEN}");
    let args = ["debug", "-duration=10s", "-interval=5s", &token, &flag];
    let (exit, reported) = run(Path::new(causeway()), agent.http, &args, "");
    assert_eq!(exit, 0, "{reported}");

    let archive = format!("{}.tar.gz", output.display());
    assert!(
        reported.contains("Unable to capture pprof")
            && reported.contains(&format!("Saved debug archive: {archive}")),
        "{reported}"
    );
    assert!(!output.exists(), "the directory is packed");

    let unpacked = Command::new("tar")
        .args(["xzf", &archive])
        .current_dir(&federation.dir.0)
        .status()
        .unwrap();
    assert!(unpacked.success());
    let json = |name: &str| -> Value {
        serde_json::from_slice(&fs::read(output.join(name)).unwrap()).unwrap()
    };
    assert_eq!(json("agent.json")["Config"]["NodeName"], "dc1-agent");
    assert_eq!(
        json("index.json")["Targets"],
        json!(["metrics", "logs", "host", "agent", "cluster"])
    );
    assert!(json("cluster.json").is_array() && json("host.json").is_object());

    let mut intervals = 0;
    for entry in fs::read_dir(&output)
        .unwrap()
        .map(|e| e.unwrap().path())
        .filter(|p| p.is_dir())
    {
        intervals += 1;
        let log = fs::read_to_string(entry.join("consul.log")).unwrap();
        let metrics: Value =
            serde_json::from_slice(&fs::read(entry.join("metrics.json")).unwrap()).unwrap();
        assert!(metrics["Counters"].is_array(), "{metrics}");
        assert!(!log.contains(TOKEN) && !log.contains(key));
    }
    assert_eq!(intervals, 2);

    for name in ["agent.json", "cluster.json", "host.json", "index.json"] {
        let text = fs::read_to_string(output.join(name)).unwrap();
        assert!(!text.contains(TOKEN) && !text.contains(key), "{name}");
    }
    let (exit, reported) = run(
        Path::new(causeway()),
        agent.http,
        &["debug", "-duration=1s"],
        "",
    );
    assert_eq!(
        (exit, reported.as_str()),
        (
            1,
            "==> Capture validation failed: duration must be longer than 10s\n"
        )
    );
}

#[test]
fn shells_complete_our_commands() {
    let dir = Dir::new("completion");
    let rc = dir.0.join(".bashrc");
    fs::write(&rc, "alias x=y").unwrap();
    let install = |flag: &str| {
        let mut command = Command::new(causeway());
        let status = command
            .arg(flag)
            .env("HOME", &dir.0)
            .env_remove("XDG_CONFIG_HOME")
            .status()
            .unwrap();
        assert!(status.success());
        fs::read_to_string(&rc).unwrap()
    };
    let once = install("-autocomplete-install");
    assert!(
        once.starts_with("alias x=y\ncomplete -C ") && once.lines().count() == 2,
        "{once}"
    );
    assert_eq!(install("-autocomplete-install"), once);
    // As bash calls `complete -C`: with the line in the environment.
    let complete = |line: &str| {
        let completed = Command::new(causeway())
            .env("COMP_LINE", line)
            .env("COMP_POINT", line.len().to_string())
            .output();
        String::from_utf8(completed.unwrap().stdout).unwrap()
    };
    assert_eq!(complete("causeway kv g"), "get\n");
    assert_eq!(complete("causeway kv get -keys -rec"), "-recurse\n");
    assert_eq!(install("-autocomplete-uninstall"), "alias x=y\n");
}
