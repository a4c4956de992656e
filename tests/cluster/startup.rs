//! Startup checks: each invalid configuration is refused with one clear line, and the data
//! directory stays untouched.

use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Instant;

use causeway_testkit::harness::{
    Dir, Federation, NodeKind, TEST_TIMEOUT, causeway, free_port, printed, wait,
};
use serde_json::{Value, json};

fn agent(config: &Path) -> Output {
    let began = Instant::now();
    let mut child = Command::new(causeway())
        .args(["agent", "-config-file"])
        .arg(config)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // Kill an agent that does start, so that the test fails instead of hanging.
    while child.try_wait().unwrap().is_none() && began.elapsed() < TEST_TIMEOUT {
        causeway_testkit::harness::poll_delay();
    }
    let _ = child.kill();
    child.wait_with_output().unwrap()
}

fn base(dir: &Path) -> Value {
    json!({
        "node_name": "a", "data_dir": dir.join("data"), "bind_addr": "127.0.0.1",
        "ports": {"dns": free_port(), "http": free_port(), "serf_lan": free_port(), "server": free_port()},
    })
}

fn refused(dir: &Path, config: &Value, expected: &[&str]) {
    let path = dir.join("x.json");
    fs::write(&path, config.to_string()).unwrap();
    let before = listing(&dir.join("data"));
    let out = agent(&path);
    let text =
        String::from_utf8_lossy(&out.stderr).into_owned() + &String::from_utf8_lossy(&out.stdout);
    assert!(!out.status.success(), "it started: {config}");
    let lines: Vec<&str> = text.lines().filter(|l| !l.is_empty()).collect();
    assert_eq!(lines.len(), 1, "one line: {text}");
    for word in expected {
        assert!(text.contains(word), "{word:?} is not in {text:?}");
    }
    assert_eq!(
        listing(&dir.join("data")),
        before,
        "the data directory was touched"
    );
}

/// All files below a directory, with size and hash.
fn listing(dir: &Path) -> Vec<String> {
    use std::hash::{DefaultHasher, Hash, Hasher};
    let mut out = Vec::new();
    let Ok(entries) = fs::read_dir(dir) else {
        return out;
    };
    for entry in entries {
        let path = entry.unwrap().path();
        if path.is_dir() {
            out.extend(listing(&path));
        }
        let bytes = fs::read(&path).unwrap_or_default();
        let mut hasher = DefaultHasher::new();
        bytes.hash(&mut hasher);
        out.push(format!(
            "{} {} {:x}",
            path.display(),
            bytes.len(),
            hasher.finish()
        ));
    }
    out.sort();
    out
}

#[test]
fn a_wrong_configuration_ends_at_once_with_one_line() {
    let dir = Dir::new("refusals");
    let with = |key: &str, value: Value| {
        let mut config = base(&dir.0);
        config[key] = value;
        config
    };
    refused(
        &dir.0,
        &with("datacentre", json!("x")),
        &["x.json", "datacentre", "datacenter"],
    );
    refused(
        &dir.0,
        &with("encrypt", json!("AAAA")),
        &["x.json", "encrypt", "keygen"],
    );
    refused(
        &dir.0,
        &with("bind_addr", json!("300.1.1.1")),
        &["x.json", "bind_addr"],
    );
    refused(
        &dir.0,
        &with("ca_file", json!("/nonexistent/ca.pem")),
        &["/nonexistent/ca.pem"],
    );
    refused(
        &dir.0,
        &with("service", json!({"name": "a", "check": {"tcp": "x:1"}})),
        &["service.check.interval"],
    );
    assert!(!dir.0.join("data").exists(), "nothing was created");

    let tcp = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let mut config = base(&dir.0);
    config["ports"]["http"] = json!(tcp.local_addr().unwrap().port());
    refused(
        &dir.0,
        &config,
        &[&tcp.local_addr().unwrap().port().to_string(), "ports.http"],
    );
    let udp = UdpSocket::bind(("127.0.0.1", 0)).unwrap();
    let mut config = base(&dir.0);
    config["ports"]["serf_lan"] = json!(udp.local_addr().unwrap().port());
    refused(
        &dir.0,
        &config,
        &[
            &udp.local_addr().unwrap().port().to_string(),
            "ports.serf_lan",
        ],
    );
    assert!(!dir.0.join("data").exists(), "nothing was created");
}

/// systemd readiness notification. Units written for Consul have `Type=notify`: without it, systemd
/// would restart the agent forever.
#[test]
fn systemd_is_told_when_the_agent_is_ready_and_when_it_stops() {
    let dir = Dir::new("notify");
    let config = dir.0.join("x.json");
    fs::write(&config, base(&dir.0).to_string()).unwrap();
    let socket = UnixDatagram::bind(dir.0.join("notify")).unwrap();
    socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let mut buffer = [0; 64];
    let mut notification = || {
        let length = socket.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    };
    let mut child = Command::new(causeway())
        .args(["agent", "-config-file"])
        .arg(&config)
        .env("NOTIFY_SOCKET", dir.0.join("notify"))
        .env("CAUSEWAY_END_WITH_STDIN", "1")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    assert_eq!(notification(), "READY=1");

    let http = base_port(&config, "http");
    std::net::TcpStream::connect(("127.0.0.1", http))
        .expect("the API listens once systemd is told so");
    drop(child.stdin.take());
    assert_eq!(notification(), "STOPPING=1");
    child.wait().unwrap();
}

fn base_port(config: &Path, name: &str) -> u16 {
    let config: Value = serde_json::from_slice(&fs::read(config).unwrap()).unwrap();
    u16::try_from(config["ports"][name].as_u64().unwrap()).unwrap()
}

#[test]
fn a_data_directory_of_another_node_or_a_damaged_one_is_refused_untouched() {
    let mut federation = Federation::start("datadir", 1, 1);
    let server = federation
        .nodes
        .iter()
        .position(|n| n.role == NodeKind::Server)
        .unwrap();
    let dir = federation.nodes[server].dir.clone();
    let config_path = federation.nodes[server].config_path();
    for i in 0..50 {
        federation
            .agent("dc1")
            .put(&format!("/v1/kv/fill/{i}"), "some text that fills the log")
            .ok()
            .unwrap();
    }
    federation
        .agent("dc1")
        .put("/v1/kv/kept", "yes")
        .ok()
        .unwrap();
    federation.nodes[server].kill();
    let config: Value = serde_json::from_slice(&fs::read(&config_path).unwrap()).unwrap();

    let mut other = config.clone();
    other["node_name"] = json!("somebody-else");
    refused(&dir, &other, &["data_dir", "somebody-else"]);
    let mut other = config.clone();
    other["datacenter"] = json!("dc7");
    refused(&dir, &other, &["dc7"]);

    // A flipped bit in the log: the error names the file, and nothing is changed. With the bit
    // restored, the server starts with all its data.
    let wal = dir.join("data/raft/wal");
    let used = |bytes: &[u8]| bytes.iter().rposition(|b| *b != 0).unwrap_or(0);
    let segments = fs::read_dir(&wal)
        .unwrap()
        .map(|e| e.unwrap().path())
        .filter(|p| p.is_file());
    let segment = segments
        .max_by_key(|p| used(&fs::read(p).unwrap()))
        .unwrap();
    let good = fs::read(&segment).unwrap();
    let mut bad = good.clone();
    bad[used(&good) / 2] ^= 1;
    fs::write(&segment, &bad).unwrap();
    refused(
        &dir,
        &config,
        &[&segment.file_name().unwrap().to_string_lossy()],
    );
    fs::write(&segment, &good).unwrap();
    let id = fs::read(dir.join("data/node-id")).unwrap();
    fs::write(dir.join("data/node-id"), "garbage").unwrap();
    refused(&dir, &config, &["node-id"]);
    fs::write(dir.join("data/node-id"), id).unwrap();
    federation.nodes[server].start();
    wait("the server with its data", TEST_TIMEOUT, || {
        let answer = federation.agent("dc1").get("/v1/kv/kept?raw").ok()?;
        if answer.text() == "yes" {
            Ok(())
        } else {
            Err(answer.text())
        }
    });
}

#[test]
fn two_processes_never_share_a_data_directory() {
    let federation = Federation::start("shared", 1, 1);
    let server = federation
        .nodes
        .iter()
        .find(|n| n.role == NodeKind::Server)
        .unwrap();
    let mut config = server.config();
    config["ports"] = json!({"dns": free_port(), "http": free_port(), "serf_lan": free_port(), "server": free_port()});
    let path = server.dir.join("second.json");
    fs::write(&path, config.to_string()).unwrap();
    let out = agent(&path);
    let text =
        String::from_utf8_lossy(&out.stderr).into_owned() + &String::from_utf8_lossy(&out.stdout);
    assert!(
        !out.status.success() && text.contains("in use by another process"),
        "{text}"
    );
}

/// `validate` resolves relative paths as an agent started in the same directory does.
#[test]
fn relative_paths_are_looked_for_where_an_agent_would() {
    let dir = Dir::new("relative-paths");
    let made = Command::new(causeway())
        .args(["tls", "ca", "create"])
        .current_dir(&dir.0)
        .output()
        .unwrap();
    assert!(
        made.status.success(),
        "{}",
        String::from_utf8_lossy(&made.stderr)
    );
    let settings = json!({"data_dir": "data", "ca_file": "consul-agent-ca.pem"});
    fs::write(dir.0.join("settings.json"), settings.to_string()).unwrap();
    let validate = |place: &Path, settings: &str| {
        let out = Command::new(causeway())
            .args(["validate", settings])
            .current_dir(place)
            .output()
            .unwrap();
        let output = String::from_utf8_lossy(&out.stderr).into_owned();
        assert!(out.status.success(), "{output}");
        output
    };
    let output = validate(&dir.0, "settings.json");
    assert!(!output.contains("not there"), "{output}");
    let elsewhere = dir.0.join("elsewhere");
    fs::create_dir_all(&elsewhere).unwrap();
    let output = validate(&elsewhere, "../settings.json");
    let place = format!(" in {}: ", elsewhere.canonicalize().unwrap().display());
    assert!(
        output.contains("which are not there: consul-agent-ca.pem") && output.contains(&place),
        "{output}"
    );
}

/// Published configuration files for Consul work unchanged.
#[test]
fn configurations_from_the_field_work() {
    let dir = Dir::new("field");
    let files = [
        (
            "check_elasticsearch.json",
            r#"{"service": {"name": "elasticsearch", "port": 9200, "check": {"script": "exit 1", "interval": "10s"}}}"#,
        ),
        (
            "galera-agent.json",
            r#"{"server": false, "datacenter": "foo", "encrypt": "", "log_level": "INFO", "enable_syslog": true, "start_join": ["127.0.0.1:9", "127.0.0.1:10"]}"#,
        ),
        (
            "galera.json",
            r#"{"service": {"name": "galeradb", "tags": ["icinga-galera"], "check": {"id": "mysql", "name": "Check mysql port listening", "tcp": "localhost:1", "interval": "10s", "timeout": "1s"}}}"#,
        ),
        (
            "marathon.json",
            r#"{"service": {"name": "marathon", "tags": ["admin"], "port": 8080, "check": {"script": "true", "interval": "10s"}}}"#,
        ),
    ];
    let config = dir.0.join("consul.d");
    fs::create_dir_all(&config).unwrap();
    for (name, text) in files {
        fs::write(config.join(name), text).unwrap();
    }
    let out = Command::new(causeway())
        .arg("validate")
        .arg(&config)
        .output()
        .unwrap();
    assert!(
        out.status.success(),
        "{}",
        String::from_utf8_lossy(&out.stderr)
    );

    let mut node = causeway_testkit::harness::Node::new("field", "foo", NodeKind::Agent, &dir.0);
    let http = node.http.to_string();
    let dns = node.dns.to_string();
    let serf = node.serf.to_string();
    let child = Command::new(causeway())
        .args([
            "agent",
            "-bind",
            "127.0.0.1",
            "-node",
            "field",
            "-http-port",
            &http,
            "-dns-port",
            &dns,
            "-serf-lan-port",
            &serf,
            "-enable-local-script-checks",
            "-config-dir",
        ])
        .arg(&config)
        .arg("--data-dir")
        .arg(node.dir.join("data"))
        .env("CAUSEWAY_END_WITH_STDIN", "1")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    node.child = Some(child);
    wait(
        "the services with their checks' first results",
        TEST_TIMEOUT,
        || {
            let checks = node.get("/v1/agent/checks").json()?;
            let status = |id: &str| checks[id]["Status"].as_str().unwrap_or("absent").to_owned();
            let found = [
                status("service:elasticsearch"),
                status("mysql"),
                status("service:marathon"),
            ];
            if found == ["warning", "critical", "passing"] {
                Ok(())
            } else {
                Err(format!("{found:?}"))
            }
        },
    );
    node.terminate();
}

/// Script checks run only if the configuration allows them, separately for files and for the HTTP
/// API, local requests included.
#[test]
fn scripts_run_only_where_the_configuration_says_so() {
    let dir = Dir::new("scripts");
    let ran = dir.0.join("ran");
    let touch = json!(["touch", ran]);
    let mut node = causeway_testkit::harness::Node::new("one", "dc1", NodeKind::Agent, &dir.0);
    let config_with = |node: &causeway_testkit::harness::Node, more: Value| {
        let mut config = json!({
            "node_name": "one", "data_dir": node.dir.join("data"), "bind_addr": "127.0.0.1", "client_addr": "127.0.0.1",
            "ports": {"serf_lan": node.serf, "http": node.http, "dns": node.dns},
        });
        for (key, value) in more.as_object().unwrap() {
            config[key] = value.clone();
        }
        config
    };
    let check = json!({"check": {"id": "s", "name": "s", "args": touch, "interval": "100ms"}});
    let text = "Scripts are disabled on this agent; to enable, configure 'enable_script_checks' or 'enable_local_script_checks' to true";
    node.write_config(&config_with(&node, check.clone()));
    let out = agent(&node.config_path());
    let output = String::from_utf8_lossy(&out.stderr).into_owned();
    assert!(!out.status.success() && output.contains(text), "{output}");

    // `validate` agrees with the agent.
    for (flags, code) in [(&[][..], 1), (&["-enable-local-script-checks"], 0)] {
        let out = Command::new(causeway())
            .arg("validate")
            .args(flags)
            .arg(node.config_path())
            .output()
            .unwrap();
        assert_eq!(out.status.code(), Some(code), "{out:?}");
    }

    // `enable_local_script_checks`: allowed in files, refused over the API.
    let mut local = check;
    local["enable_local_script_checks"] = json!(true);
    node.write_config(&config_with(&node, local));
    node.start_quietly();
    wait("the check's first run", TEST_TIMEOUT, || {
        if ran.exists() {
            Ok(())
        } else {
            Err("not yet".into())
        }
    });

    // Checks start before the API accepts requests.
    wait("the API", TEST_TIMEOUT, || {
        node.get("/v1/agent/self").ok().map(|_| ())
    });
    let body = json!({"Name": "api", "Args": touch, "Interval": "100ms"}).to_string();
    let service = json!({"Name": "web", "Check": {"Args": touch, "Interval": "100ms"}}).to_string();
    let text = "Scripts are disabled on this agent from remote calls; to enable, configure 'enable_script_checks' to true";
    for (path, body) in [
        ("/v1/agent/check/register", &body),
        ("/v1/agent/service/register", &service),
    ] {
        let refused = node.put(path, body);
        assert!(
            refused.code == 500 && refused.text().contains(text),
            "{path}: {} {}",
            refused.code,
            refused.text()
        );
    }
    assert_eq!(
        node.get("/v1/agent/services").text().trim(),
        "{}",
        "nothing was registered"
    );

    node.terminate();
    node.write_config(&config_with(&node, json!({"enable_script_checks": true})));
    node.start_quietly();
    wait("the API", TEST_TIMEOUT, || {
        node.put("/v1/agent/check/register", &body).ok().map(|_| ())
    });
    assert!(
        node.log()
            .contains("lets any client of the HTTP API run commands"),
        "{}",
        node.log()
    );
}

#[test]
fn flags_work_with_one_dash_and_two_and_errors_help() {
    let run = |args: &[&str]| {
        let out = Command::new(causeway()).args(args).output().unwrap();
        let text = printed(&out);
        (out.status.code().unwrap(), text)
    };
    assert_eq!(run(&["version"]).0, 0);
    assert_eq!(run(&["--version"]).0, 0);
    let (code, text) = run(&["memberz"]);
    assert!(
        code == 127 && text.contains("did you mean \"members\""),
        "{text}"
    );
    for (words, status, near) in [
        (&["federaton", "list"], 127, "federation"),
        (&["federation", "stauts"], 1, "status"),
    ] {
        let (code, text) = run(words);
        assert!(
            code == status && text.ends_with(&format!("did you mean {near:?}?\n")),
            "{text}"
        );
    }
    assert_eq!(run(&["help", "federation"]), run(&["federation", "-help"]));
    assert_eq!(run(&["help", "exec", "uptime"]), run(&["exec", "-help"]));
    assert!(run(&["help", "kv", "get"]).1.contains("-recurse"));
    let (code, text) = run(&["agent", "-nonsense"]);
    assert!(
        code == 1 && text.contains("flag provided but not defined: -nonsense"),
        "{text}"
    );
    let (code, text) = run(&["agent", "--bind"]);
    assert!(
        code == 1 && text.contains("flag needs an argument: -bind"),
        "{text}"
    );
    let (code, text) = run(&["members", "-http-addr=127.0.0.1:1"]);
    assert!(code == 1 && text.contains("127.0.0.1:1"), "{text}");
    let (code, text) = run(&["kv", "get", "--http-addr", "http://127.0.0.1:1", "x"]);
    assert!(
        code == 1 && text.contains("cannot reach the agent"),
        "{text}"
    );
    assert!(run(&["agent", "-help"]).1.contains("-retry-join"));
    assert!(
        run(&["reference", "config"])
            .1
            .contains("`dns_config.service_ttl`")
    );
}

/// Typical files for Consul 1.8, which `consul validate` of 1.8.7 accepts.
#[test]
fn a_directory_of_consul_starts_without_an_edit() {
    start_on_consuls_directory(None);
}

#[test]
#[ignore = "needs Consul"]
fn consul_accepts_the_directory_that_we_start_on() {
    start_on_consuls_directory(Some(causeway_testkit::harness::consul()));
}

fn start_on_consuls_directory(consul: Option<String>) {
    let dir = Dir::new("consul-d");
    let etc = dir.0.join("consul.d");
    fs::create_dir_all(&etc).unwrap();
    let [dns, http, serf, server] = [0; 4].map(|_| free_port());
    let data = dir.0.join("data");
    let socket = dir.0.join("http.sock");
    let file = |name: &str, text: String| fs::write(etc.join(name), text).unwrap();
    file(
        "consul.hcl",
        format!(
            r#"# The main file.
"datacenter" = "Old-DC", "node_name" = "old"
data_dir = "{data}"
server = true bootstrap_expect = 1
bind_addr = "{{{{ GetAllInterfaces | include \"type\" \"ipv4\" | include \"flags\" \"loopback\" | attr \"address\" }}}}"
addresses {{ http = "127.0.0.1 unix://{socket}" }}
unix_sockets {{ mode = "0703" }}
ports {{ dns = {dns} http = {http} serf_lan = {serf} serf_wan = -1 server = {server} grpc = -1 }}
node_meta {{ "rack" = "r1", "room" = "b" }}
/* tuning */
performance {{ raft_multiplier = 1, rpc_hold_timeout = "5s" }}
session_ttl_min = "1s"
connect {{ enabled = true }}
enable_central_service_config = true
acl {{ enabled = false, tokens {{ agent = "" }} }}
telemetry {{ prometheus_retention_time = "60s" disable_hostname = true }}
retry_join = ["provider=aws tag_key=a tag_value=b"]
config_entries {{ bootstrap = [ {{ kind = "proxy-defaults" name = "global" config {{ protocol = "http" }} }} ] }}
"#,
            data = data.display(),
            socket = socket.display(),
        ),
    );
    file(
        "services.hcl",
        r#"services { id = "web1" name = "web" port = 80
  check = { id = "up" name = "up" ttl = "10m" status = "passing" notes = <<-EOF
      two
      lines
      EOF
  }
}
services { name = "db" port = 0x1538 connect { native = false } weights { passing = 3 warning = 1 } }
"#
        .to_owned(),
    );
    file(
        "check.json",
        r#"{"check":{"Name":"disk","TTL":"10m","DeregisterCriticalServiceAfter":"1h"}}"#.to_owned(),
    );
    file(
        "http.json",
        r#"{"http_config":{"use_cache":false,"response_headers":{"X-Own":"yes","X-Site":"Zürich"}},"disable_update_check":true}"#
            .to_owned(),
    );
    file("empty.hcl", "# nothing\n".to_owned());
    file("README.txt", "not read".to_owned());

    if let Some(consul) = consul {
        let out = Command::new(consul)
            .arg("validate")
            .arg(&etc)
            .output()
            .unwrap();
        assert!(out.status.success(), "{out:?}");
    }
    let log = dir.0.join("log");
    let mut child = Command::new(causeway())
        .args(["agent", "-config-dir"])
        .arg(&etc)
        .stdin(Stdio::null())
        .stdout(fs::File::create(&log).unwrap())
        .stderr(Stdio::inherit())
        .spawn()
        .unwrap();
    let get = |path: &str| causeway_testkit::harness::http::request(http, "GET", path, b"");
    let outcome = std::panic::catch_unwind(|| {
        wait("the services are in the catalog", TEST_TIMEOUT, || {
            let services = get("/v1/catalog/services").ok()?.json()?;
            if services["web"].is_array() && services["db"].is_array() {
                Ok(())
            } else {
                Err(services.to_string())
            }
        });
        let own = get("/v1/agent/self").json().unwrap();
        assert_eq!(own["Config"]["Datacenter"], "old-dc");
        assert_eq!(
            (&own["Meta"]["rack"], &own["Meta"]["room"]),
            (&json!("r1"), &json!("b"))
        );
        let web = get("/v1/health/service/web?cached");
        assert_eq!(
            (web.header("x-cache"), web.header("x-own")),
            (None, Some("yes"))
        );
        assert_eq!(web.header("x-site"), Some("Zürich"));
        wait("the check in the catalog", TEST_TIMEOUT, || {
            let web = get("/v1/health/service/web").json()?;
            let mut checks = web[0]["Checks"].as_array().into_iter().flatten();
            if checks.any(|c| c["Notes"] == "two\nlines\n") {
                Ok(())
            } else {
                Err(web.to_string())
            }
        });
        assert_eq!(
            get("/v1/catalog/service/db").json().unwrap()[0]["ServicePort"],
            5432
        );
        // The default configuration refuses so short a TTL. Sessions also need a node that is known
        // to be healthy.
        wait("a session of 2 s", TEST_TIMEOUT, || {
            causeway_testkit::harness::http::request(
                http,
                "PUT",
                "/v1/session/create",
                br#"{"TTL":"2s"}"#,
            )
            .ok()
        });
        let mode =
            std::os::unix::fs::PermissionsExt::mode(&fs::metadata(&socket).unwrap().permissions());
        assert_eq!(mode & 0o777, 0o703);
        let main = fs::read_to_string(etc.join("consul.hcl")).unwrap();
        fs::write(etc.join("consul.hcl"), main.replace("\"r1\"", "\"r2\"")).unwrap();
        causeway_testkit::harness::http::request(http, "PUT", "/v1/agent/reload", b"")
            .ok()
            .unwrap();
        assert_eq!(get("/v1/agent/self").json().unwrap()["Meta"]["rack"], "r2");
        wait("the catalog has the new metadata", TEST_TIMEOUT, || {
            let node = get("/v1/catalog/node/old").ok()?.json()?;
            if node["Node"]["Meta"]["rack"] == "r2" {
                Ok(())
            } else {
                Err(node.to_string())
            }
        });
        let log = fs::read_to_string(&log).unwrap();
        for key in [
            "connect",
            "enable_central_service_config",
            "retry_join",
            "proxy-defaults",
            "services.connect",
        ] {
            assert!(
                log.lines()
                    .any(|line| line.contains("WARN") && line.contains(key)),
                "{key}: {log}"
            );
        }
    });
    let _ = child.kill();
    let _ = child.wait();
    if let Err(panic) = outcome {
        std::panic::resume_unwind(panic);
    }
}
