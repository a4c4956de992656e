//! Client libraries, each driven by a script in its own language in `scripts/`, which prints `ok`
//! for each part.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use causeway_testkit::subject::Subject;

use crate::tools;

const SCRIPT_TIMEOUT: Duration = Duration::from_secs(240);

fn script(name: &str) -> String {
    format!("{}/clients/scripts/{name}", env!("CARGO_MANIFEST_DIR"))
}

fn drive(client: &str, interpreter: &Path, script_name: &str, env: &[(&str, &Path)], parts: usize) {
    let subject = Subject::start(client);
    let mut command = Command::new(interpreter);
    command
        .arg(script(script_name))
        .arg(subject.node("agent").http.to_string());
    command.envs(env.iter().copied());
    let output = tools::run(client, command, &subject.federation.dir.0, SCRIPT_TIMEOUT);
    assert_eq!(
        output
            .lines()
            .filter(|line| line.starts_with("ok "))
            .count(),
        parts,
        "{output}"
    );
}

/// Consul's current Go library, on which its own tools and most others are built.
#[test]
#[ignore = "needs clients"]
fn consuls_go_library() {
    let [program] = tools::need(
        "consul/api",
        ["go-consul"],
        "go build in tests/clients/scripts/go_consul",
    );
    let subject = Subject::start("go-consul");
    let agent = subject.node("agent");
    let mut command = Command::new(program);
    command.args([agent.http, agent.dns].map(|port| format!("127.0.0.1:{port}")));
    let output = tools::run(
        "go-consul",
        command,
        &subject.federation.dir.0,
        SCRIPT_TIMEOUT,
    );
    assert_eq!(
        output
            .lines()
            .filter(|line| line.starts_with("ok "))
            .count(),
        12,
        "{output}"
    );
}

/// Version of a Python package, if installed.
fn python_package(python: &Path, package: &str) -> Option<String> {
    let version_script =
        format!("import consul, importlib.metadata as m; print('version', m.version('{package}'))");
    let output = tools::output(python, ["-c", &version_script]);
    output
        .lines()
        .find_map(|line| line.strip_prefix("version ").map(str::to_owned))
}

#[test]
#[ignore = "needs clients"]
fn debians_python3_consul() {
    let python = Path::new("/usr/bin/python3");
    match python
        .is_file()
        .then(|| python_package(python, "python-consul"))
        .flatten()
    {
        None => tools::missing(
            "python3-consul",
            "apt-get install python3-consul, or .ci/clients",
        ),
        Some(_) => drive("python3-consul", python, "python_consul.py", &[], 8),
    }
}

#[test]
#[ignore = "needs clients"]
fn py_consul_of_pypi() {
    let python = tools::clients_dir().join("venv/bin/python");
    match python
        .is_file()
        .then(|| python_package(&python, "py-consul"))
        .flatten()
    {
        None => tools::missing(
            "py-consul",
            "pip install py-consul into CLIENTS_DIR/venv, or .ci/clients",
        ),
        Some(_) => drive("py-consul", &python, "python_consul.py", &[], 9),
    }
}

#[test]
#[ignore = "needs clients"]
fn consul_of_npm() {
    let [node] = tools::need("npm consul", ["node"], "apt-get install nodejs");
    let modules = tools::clients_dir().join("npm/node_modules");
    if !modules.join("consul").is_dir() {
        tools::missing(
            "npm consul",
            "npm install consul in CLIENTS_DIR/npm, or .ci/clients",
        );
    }
    drive(
        "npm-consul",
        &node,
        "npm_consul.js",
        &[("NODE_PATH", &modules)],
        5,
    );
}
