//! The command line under the name `consul`, as scripts call it. If `CONSUL_BIN` is set, Consul
//! 1.8.7 runs the same commands against our agent, and output and exit code must match.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use causeway_testkit::harness::{
    Dir, Federation, Node, TEST_TIMEOUT, causeway, run_cli, wait_for_log,
};
use serde_json::json;

#[derive(Debug, PartialEq, Eq)]
struct CommandOutput {
    code: i32,
    out: String,
    err: String,
}

fn run(binary: &Path, http: u16, args: &[&str]) -> CommandOutput {
    let out = Command::new(binary)
        .args(args)
        .env("CONSUL_HTTP_ADDR", format!("127.0.0.1:{http}"))
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    CommandOutput {
        code: out.status.code().unwrap_or(-1),
        out: text(&out.stdout),
        err: text(&out.stderr),
    }
}

/// A link to the executable with the name `consul`.
fn named_consul(dir: &Path) -> PathBuf {
    let link = dir.join("consul");
    std::os::unix::fs::symlink(causeway(), &link).unwrap();
    link
}

#[test]
fn commands_say_what_consuls_say() {
    commands_say(None);
}

#[test]
#[ignore = "needs Consul"]
fn consuls_commands_say_what_ours_say() {
    commands_say(Some(causeway_testkit::harness::consul().into()));
}

/// Each row: arguments, exit code, and a part of the output (stdout and stderr together).
fn commands_say(real: Option<PathBuf>) {
    let mut federation = Federation::prepare("cli", 1, 1);
    // `-near` needs coordinates, which are reported every 15 s by default.
    federation.configure(|_| json!({"sync_coordinate_interval_min": "1s"}));
    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();
    let ours = named_consul(&federation.dir.0);
    let http = federation.agent("dc1").http;
    let server = format!("127.0.0.1:{}", federation.node("dc1-server-1").serf);
    let bad = federation.dir.0.join("bad.json");
    std::fs::write(&bad, r#"{"no_such_option": 1}"#).unwrap();
    let good = federation.dir.0.join("good.json");
    std::fs::write(
        &good,
        r#"{"datacenter": "dc1", "data_dir": "/tmp/never-written"}"#,
    )
    .unwrap();
    let bad = bad.to_str().unwrap();
    let good = good.to_str().unwrap();

    let rows: Vec<(Vec<&str>, i32, &str)> = vec![
        (vec!["kv", "get", "a/b"], 1, "Error! No key exists at: a/b"),
        (
            vec!["kv", "put", "a/b", "one"],
            0,
            "Success! Data written to: a/b",
        ),
        (vec!["kv", "get", "a/b"], 0, "one"),
        (vec!["kv", "get", "-base64", "a/b"], 0, "b25l"),
        (
            vec!["kv", "get", "-detailed", "a/b"],
            0,
            "Flags            0",
        ),
        (vec!["kv", "get", "-recurse", "a"], 0, "a/b:one"),
        (vec!["kv", "get", "-recurse", "none"], 0, ""),
        (vec!["kv", "get", "one", "two"], 1, "Too many arguments"),
        (vec!["kv", "delete", "one", "two"], 1, "Too many arguments"),
        (
            vec!["kv", "put", "one", "two", "three"],
            1,
            "Too many arguments",
        ),
        (vec!["kv", "get", "-keys", "a"], 0, "a/"),
        (
            vec!["kv", "put", "-cas", "-modify-index=1", "a/b", "two"],
            1,
            "CAS failed",
        ),
        (vec!["kv", "export", "a"], 0, "\"value\": \"b25l\""),
        (vec!["kv", "delete", "a/b"], 0, "Success! Deleted key: a/b"),
        (
            vec!["kv", "delete", "-recurse", "a"],
            0,
            "Success! Deleted keys with prefix: a",
        ),
        (vec!["kv", "get"], 1, "Error! Missing KEY argument"),
        (vec!["members"], 0, "dc1-server-1"),
        (vec!["members", "-wan"], 0, "dc1-server-1.dc1"),
        (vec!["members", "-detailed"], 0, "role=node"),
        (vec!["members", "-status=failed"], 2, ""),
        (
            vec!["members", "-http-addr=127.0.0.1:1"],
            1,
            "Error retrieving members",
        ),
        (vec!["catalog", "datacenters"], 0, "dc1"),
        (vec!["catalog", "nodes"], 0, "dc1-agent"),
        (
            vec!["catalog", "nodes", "-service=consul"],
            0,
            "dc1-server-1",
        ),
        (
            vec!["catalog", "nodes", "-service=none"],
            0,
            "No nodes match the given query - try expanding your search",
        ),
        (vec!["catalog", "nodes", "-detailed"], 0, "lan=127.0.0.1"),
        (vec!["catalog", "services"], 0, "consul"),
        (vec!["catalog", "services", "-tags"], 0, "consul"),
        (
            vec!["join", &server],
            0,
            "Successfully joined cluster by contacting 1 nodes.",
        ),
        (
            vec!["join"],
            1,
            "At least one address to join must be specified.",
        ),
        (
            vec!["join", "127.0.0.1:1"],
            1,
            "Error joining address '127.0.0.1:1'",
        ),
        (vec!["reload"], 0, "Configuration reload triggered"),
        (vec!["validate", good], 0, "Configuration is valid!"),
        (vec!["validate", bad], 1, "no_such_option"),
        (
            vec!["validate"],
            1,
            "Must specify at least one config file or directory",
        ),
        (vec!["kv", "export", "a", "b"], 1, "Too many arguments"),
        (vec!["info"], 0, "agent:"),
        (vec!["version"], 0, "Consul v1.8.7"),
        (vec!["no-such-command"], 127, ""),
    ];

    // Rows whose output must match Consul's. The others contain versions or texts of our own.
    let alike = |args: &[&str]| {
        !matches!(args, ["version" | "info" | "no-such-command", ..] | ["join", "127.0.0.1:1"])
            && args != ["validate", bad]
            // System error texts for a refused connection; modify indexes.
            && !args.contains(&"-http-addr=127.0.0.1:1")
            && args != ["kv", "get", "-detailed", "a/b"]
            // The build of other datacenters' servers is unknown, which Consul shows as "< 0.3".
            && args != ["members", "-wan"]
            // Consul has no such flag.
            && !args.contains(&"-release")
    };
    let mut wrong = Vec::new();

    for (args, code, excerpt) in &rows {
        let output = run(&ours, http, args);
        let all = format!("{}{}", output.out, output.err);
        if output.code != *code || !all.contains(excerpt) {
            wrong.push(format!(
                "{args:?}: wanted {code} {excerpt:?}, got {output:?}"
            ));
        }
        if let Some(real) = &real {
            if matches!(args.as_slice(), ["kv", "delete", ..]) {
                run(real, http, &["kv", "put", "a/b", "one"]);
            }
            let theirs = run(real, http, args);
            // Consul may append its help to an error, and the help names Consul.
            let first = |text: &str| text.lines().next().unwrap_or_default().to_owned();
            let same = output.out == theirs.out && first(&output.err) == first(&theirs.err);
            if output.code != theirs.code || (alike(args) && !same) {
                wrong.push(format!(
                    "{args:?}:\n  ours   {output:?}\n  theirs {theirs:?}"
                ));
            }
        }
    }

    // A backup that a full disk has cut short must not look like a success.
    run(&ours, http, &["kv", "put", "saved", "one"]);
    for command in ["export", "get saved"] {
        let script = format!("trap '' XFSZ; ulimit -f 0; exec \"$0\" kv {command} >\"$0.out\"");
        let output = run(
            Path::new("sh"),
            http,
            &["-c", &script, ours.to_str().unwrap()],
        );
        if output.code != 1 || !output.err.contains("incomplete") {
            wrong.push(format!("kv {command}: {output:?}"));
        }
    }

    // Consul has no such commands, flags or messages.
    for (args, code, excerpt) in [
        (&["changes", "-kind=key"][..], 0, "removed   key a/b\n"),
        (
            &["config", "read"],
            1,
            "-kind parameter\nMust specify the -name",
        ),
        (&["changes", "-kind=value"], 1, "unknown kind \"value\""),
        (
            &["members", "-release"],
            0,
            concat!("<default>  ", env!("CARGO_PKG_VERSION"), "+dev"),
        ),
        (&["members", "-wan", "-release"], 1, "in each datacenter"),
    ] {
        let output = run(&ours, http, args);
        if output.code != code || !format!("{}{}", output.out, output.err).contains(excerpt) {
            wrong.push(format!("{args:?}: {output:?}"));
        }
    }

    for list in [
        &["catalog", "nodes", "-changes"][..],
        &["catalog", "services", "-tags", "-changes"],
    ] {
        let output = run(&ours, http, list);
        let mut rows = output
            .out
            .lines()
            .skip(usize::from(list[1] == "nodes"))
            .peekable();
        if output.code != 0 || rows.peek().is_none() || !rows.all(|row| row.ends_with('Z')) {
            wrong.push(format!("{list:?}: {output:?}"));
        }
    }

    // Its name sorts first and its distance is unknown. All other nodes are on this machine,
    // equally near.
    let far = r#"{"Node": "a-far", "Address": "192.0.2.1"}"#;
    causeway_testkit::harness::wait("a node to be registered", TEST_TIMEOUT, || {
        federation
            .agent("dc1")
            .put("/v1/catalog/register", far)
            .ok()
            .map(|_| ())
    });
    causeway_testkit::harness::wait("nodes to come by their distance", TEST_TIMEOUT, || {
        let output = run(&ours, http, &["catalog", "nodes", "-near=dc1-server-1"]);
        let first = output.out.lines().nth(1).unwrap_or("a-far ");
        if output.code != 0 || first.starts_with("a-far ") {
            Err(format!("{output:?}"))
        } else {
            Ok(())
        }
    });

    // Last, since the agent then ends.
    let output = run(&ours, http, &["leave"]);
    if (output.code, output.out.as_str()) != (0, "Graceful leave complete\n") {
        wrong.push(format!("leave: {output:?}"));
    }
    let agent = federation.node_mut("dc1-agent");
    causeway_testkit::harness::wait("the agent to end", TEST_TIMEOUT, || {
        match agent.child.as_mut().unwrap().try_wait().unwrap() {
            Some(status) if status.success() => Ok(()),
            Some(status) => panic!("{status}"),
            None => Err("still running".to_owned()),
        }
    });

    let output = run(&ours, http, &["members"]);
    if output.code != 1 || !output.err.contains("Error retrieving members") {
        wrong.push(format!("members of nobody: {output:?}"));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// `changes -follow` retries: a restarting gateway refuses requests at first, or is not known yet.
#[cfg(target_os = "linux")]
#[test]
fn links_that_are_refused_at_first_are_followed() {
    let dir = Dir::new("follow");
    std::os::unix::fs::symlink(causeway(), dir.0.join("causeway")).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();

    // Ends with the test process.
    std::thread::spawn(move || {
        let mut links = 0;
        let mut waiting = Vec::new();
        for mut stream in listener.incoming().flatten() {
            // Requests here have no body.
            let lines = BufReader::new(stream.try_clone().unwrap())
                .lines()
                .map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let command_name = head.first().map_or("", String::as_str);
            // Clients without an index send 1.
            if command_name.contains("index=") && !command_name.contains("index=1&") {
                // No changes yet: hold the request.
                waiting.push(stream);
                continue;
            }
            let link = r#"{"Index": 9, "Kind": "link", "Gateway": "g", "Datacenter": "dc2", "Path": "quic"}"#;
            links += u32::from(command_name.contains("kind=link"));
            let (status, index, changes) = match links {
                0 => ("200 OK", 3, ""),
                1 => ("503 Service Unavailable", 1, ""),
                2 => ("200 OK", 1, ""),
                _ => ("200 OK", 9, link),
            };
            let body = format!(r#"{{"CompleteAfter": 0, "Changes": [{changes}]}}"#);
            let head = format!(
                "X-Consul-Index: {index}\r\nContent-Length: {}\r\nConnection: close",
                body.len()
            );
            // The client may be gone.
            let _ = write!(stream, "HTTP/1.1 {status}\r\n{head}\r\n\r\n{body}");
        }
    });
    let follow = format!("causeway changes -follow -http-addr={addr}");
    let follows = crate::secure_setup::Running::start(&dir.0, &dir.0, &follow);
    wait_for_log("link of g to dc2", || follows.log());
}

#[test]
fn validate_warns_about_a_directory_without_configuration() {
    let dir = Dir::new("validate-empty");
    let warns = || {
        let output = run_cli(&["validate", dir.0.to_str().unwrap()]);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).contains("has no .json or .hcl file")
    };
    assert!(warns());
    std::fs::write(dir.0.join("agent.json"), "{}").unwrap();
    assert!(!warns());
}
