//! A new datacenter joins with one command and one token; limits of join tokens.

use std::collections::HashSet;
use std::fs;
use std::path::Path;
use std::process::Output;
use std::time::SystemTime;
#[cfg(target_os = "linux")]
use std::{
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::mpsc::{self, Receiver, Sender},
};

use causeway_testkit::harness::{Federation, Node, NodeKind, TEST_TIMEOUT, printed, run_cli, wait};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};

use crate::acl;

fn addr(node: &Node) -> String {
    format!("-http-addr=127.0.0.1:{}", node.http)
}

fn create(gateway: &Node, more: &[&str]) -> Output {
    let addr = addr(gateway);
    run_cli(&[&["federation", "token", "create", addr.as_str()], more].concat())
}

fn token(gateway: &Node, datacenter: &str, more: &[&str]) -> String {
    let out = create(gateway, &[&["--datacenter", datacenter], more].concat());
    assert!(out.status.success(), "{}", printed(&out));
    String::from_utf8(out.stdout).unwrap().trim().to_owned()
}

fn join(token: &str, out: &Path, more: &[&str]) -> Output {
    let out = format!("-out={}", out.display());
    run_cli(&[&["federation", "join", token, out.as_str()], more].concat())
}

/// Asserts that the command failed with this text and left no directory behind.
fn refused(outcome: &Output, out: &Path, words: &str) {
    assert!(
        !outcome.status.success() && printed(outcome).contains(words),
        "{words}: {}",
        printed(outcome)
    );
    assert!(!out.exists(), "{} was left behind", out.display());
}

/// Starts a datacenter of one server and a gateway that has the CA key.
fn first_site(name: &str) -> Federation {
    first_site_with(name, &json!({}), "")
}

/// As [`first_site`], with more configuration; `root`: a token that may read nodes.
fn first_site_with(name: &str, more: &Value, root: &str) -> Federation {
    let mut federation = Federation::prepare(name, 1, 1);
    federation.configure(|_| more.clone());
    let certs = federation.dir.0.join("certs");
    let gateway = Node::new("dc1-gateway", "dc1", NodeKind::Gateway, &federation.dir.0);
    let mut config = federation.agent("dc1").config();
    config["node_name"] = json!(gateway.name);
    config["data_dir"] = json!(gateway.dir.join("data"));
    config["cert_file"] = json!(certs.join("dc1-gateway-consul-0.pem"));
    config["key_file"] = json!(certs.join("dc1-gateway-consul-0-key.pem"));
    config["ports"] = json!({"serf_lan": gateway.serf, "http": gateway.http, "dns": gateway.dns, "server": gateway.rpc});
    config["retry_join"] = json!([format!("127.0.0.1:{}", federation.nodes[0].serf)]);
    config["gateway"] = json!({
        "listen": format!("127.0.0.1:{}", gateway.wan), "lan_port": gateway.lan,
        "ca_key_file": certs.join("consul-agent-ca-key.pem"),
    });
    gateway.write_config(&config);
    federation.nodes.push(gateway);
    for node in &mut federation.nodes {
        node.start();
    }
    wait("dc1", TEST_TIMEOUT, || {
        let nodes = acl::get(federation.agent("dc1"), "/v1/catalog/nodes", root)
            .ok()?
            .json()?;
        if nodes.as_array().is_some_and(|n| n.len() == 3) {
            Ok(())
        } else {
            Err(nodes.to_string())
        }
    });
    federation.node("dc1-gateway").wait_until_serving(root);
    federation
}

/// In a federation with access control, a new datacenter denies by default from the start, and the
/// federation's tokens are valid there.
#[test]
fn a_datacenter_joins_a_federation_that_denies() {
    let root = "5e0b7a52-6d1c-4f0e-9a53-0d7a4b1f2c3d";
    let tokens = json!({ "initial_management": root, "agent": root });
    let rules = json!({ "acl": { "enabled": true, "default_policy": "deny", "token_ttl": "1s", "tokens": tokens } });
    let mut federation = first_site_with("join-denies", &rules, root);
    let dir = federation.dir.0.clone();
    let out = dir.join("dc2");
    let as_root = format!("-token={root}");
    let gateway = federation.node("dc1-gateway");

    // A mistyped name creates no tokens.
    let mistyped = create(gateway, &["-gateway", "-datacenter", "dc11", &as_root]);
    assert!(
        !mistyped.status.success() && printed(&mistyped).contains("unknown datacenter dc11"),
        "{}",
        printed(&mistyped)
    );

    let made = |node: &Node, datacenter: &str| {
        let tokens = acl::get(node, "/v1/acl/tokens", root).json().unwrap();
        let own = |token: &&Value| {
            token["Description"]
                .as_str()
                .unwrap()
                .starts_with(datacenter)
        };
        tokens.as_array().unwrap().iter().filter(own).count()
    };
    token(gateway, "dc3", &["-expires=30s", &as_root]);
    assert_eq!(made(gateway, "dc3-"), 3);

    let text = token(gateway, "dc2", &[&as_root]);
    let policies = acl::get(gateway, "/v1/acl/policies", root)
        .json()
        .unwrap()
        .to_string();
    assert!(
        policies.contains("dc2-servers") && !policies.contains("dc11"),
        "{policies}"
    );
    let outcome = join(&text, &out, &[]);
    assert!(outcome.status.success(), "{}", printed(&outcome));

    // The directory is complete. Only what separates parallel tests is added.
    let mut server = Node::new("dc2-server", "dc2", NodeKind::Server, &dir);
    let more = json!({ "ports": { "https": -1 }, "gateway": { "lan_port": server.lan } });
    server.start_joined(&out.join("dc2/server.json"), server.serf, &more);
    federation.nodes.push(server);

    let there = federation.node("dc2-server");
    wait("a token of dc1 to be known in dc2", TEST_TIMEOUT, || {
        let nodes = acl::get(there, "/v1/catalog/nodes", root).ok()?.json()?;
        if nodes.as_array().is_some_and(|n| n.len() == 1) {
            Ok(())
        } else {
            Err(nodes.to_string())
        }
    });
    let operators = fs::read_to_string(out.join("dc2/token")).unwrap();
    wait("the operators' token in dc2", TEST_TIMEOUT, || {
        there.request("PUT", "/v1/kv/b", operators.trim(), "1").ok()
    });
    assert_eq!(
        there
            .request("PUT", "/v1/kv/b?dc=dc1", operators.trim(), "1")
            .code,
        403
    );

    there.request("PUT", "/v1/kv/a", root, "1").ok().unwrap();
    for (token, dc) in [
        ("", "dc2"),
        ("", "dc1"),
        ("9f2b7c1e-0000-4000-8000-000000000001", "dc2"),
    ] {
        assert_eq!(
            acl::get(there, &format!("/v1/kv/a?dc={dc}"), token).code,
            403,
            "{token:?} in {dc}"
        );
    }

    // The tokens of an unused join token are deleted when it expires, those of a datacenter when it
    // is removed.
    let gateway = federation.node("dc1-gateway");
    wait(
        "the tokens of dc3 to be gone",
        TEST_TIMEOUT,
        || match made(gateway, "dc3-") {
            0 => Ok(()),
            n => Err(format!("{n}\n{}", gateway.log())),
        },
    );

    let change = |gateway: &Node, flags: &[&str], code| {
        let out = run_cli(
            &[
                &["federation", "remove", "dc2", &addr(gateway), &as_root],
                flags,
            ]
            .concat(),
        );
        assert_eq!(out.status.code(), Some(code), "{}", printed(&out));
        printed(&out)
    };
    assert_eq!(made(gateway, "dc2-"), 3);

    let response = change(gateway, &[], 0);
    assert!(
        response.contains("Deleted 3 ACL tokens") && made(gateway, "dc2-") == 0,
        "{response}"
    );
    let response = change(gateway, &["-undo", "-old-certificates"], 0);
    assert!(
        response.contains("\"replication\": ") && made(gateway, "dc2-") == 3,
        "{response}"
    );

    // A gateway without the CA key removes a datacenter for itself only, and only on request.
    // Elsewhere dc2 is still a member and needs its tokens.
    let gateway = federation.node_mut("dc1-gateway");
    gateway.kill();
    gateway.edit_config(|config| {
        config["gateway"]
            .as_object_mut()
            .unwrap()
            .remove("ca_key_file");
    });
    gateway.start();
    let gateway = federation.node("dc1-gateway");
    gateway.wait_until_serving(root);
    assert!(change(gateway, &[], 1).contains("add -local"));
    for flag in ["-local", "-undo"] {
        let response = change(gateway, &[flag], 0);
        assert!(
            response.contains("at this gateway alone") && made(gateway, "dc2-") == 3,
            "{response}"
        );
    }
}

/// The datacenter joins, both sides answer each other's DNS and HTTP queries, and it is listed,
/// removed and readmitted.
#[test]
fn a_datacenter_joins_with_one_command() {
    let mut federation = first_site("join");
    let dir = federation.dir.0.clone();
    let out = dir.join("dc2");
    let text = token(federation.node("dc1-gateway"), "dc2", &[]);
    let outcome = join(&text, &out, &[]);
    assert!(outcome.status.success(), "{}", printed(&outcome));
    assert!(!out.join("pending").exists());

    for file in [
        "gateway-key.pem",
        "gateway.pem",
        "ca.pem",
        "gateway.json",
        "server/server-key.pem",
        "agent/agent.pem",
    ] {
        use std::os::unix::fs::PermissionsExt;
        assert_eq!(
            fs::metadata(out.join(file)).unwrap().permissions().mode() & 0o777,
            0o600,
            "{file}"
        );
    }

    // Gossip in the new datacenter is encrypted from the first packet.
    let key = |file: &str| {
        let config: Value = serde_json::from_slice(&fs::read(out.join(file)).unwrap()).unwrap();
        config["encrypt"].as_str().unwrap_or_default().to_owned()
    };
    let own = key("agent/agent.json");
    assert!(key("gateway.json") == own && key("server/server.json") == own);
    assert_eq!(own.len(), 44, "32 bytes in base64");

    let mut server = Node::new("dc2-server", "dc2", NodeKind::Server, &dir);
    let mut gateway = Node::new("dc2-gateway", "dc2", NodeKind::Gateway, &dir);
    let serf = server.serf;
    server.start_joined(
        &out.join("server/server.json"),
        serf,
        &json!({"server": true, "bootstrap_expect": 1}),
    );
    let lan = json!({"gateway": {"lan_port": gateway.lan}});
    gateway.start_joined(&out.join("gateway.json"), serf, &lan);
    federation.nodes.push(server);
    federation.nodes.push(gateway);
    let joined = out;

    let here = federation.agent("dc1");
    let there = federation.node("dc2-gateway");
    wait("dc1 to answer for dc2", TEST_TIMEOUT, || {
        let nodes = here.get("/v1/catalog/nodes?dc=dc2").ok()?.json()?;
        if nodes.as_array().is_some_and(|n| n.len() == 2) {
            Ok(())
        } else {
            Err(nodes.to_string())
        }
    });
    wait("dc2 to answer for dc1", TEST_TIMEOUT, || {
        there.get("/v1/catalog/nodes?dc=dc1").ok().map(|_| ())
    });

    for (node, name) in [
        (here, "dc2-server.node.dc2.consul."),
        (there, "dc1-agent.node.dc1.consul."),
    ] {
        wait("DNS of the other datacenter", TEST_TIMEOUT, || {
            match node.dig(name, RecordType::A)?.answers.len() {
                1 => Ok(()),
                n => Err(format!("{n} answers for {name}")),
            }
        });
    }

    // `list`, `status` and `reason`. Each is a snapshot, and a busy machine may have delayed a
    // gateway's probes.
    let addr1 = addr(federation.node("dc1-gateway"));
    wait("dc2 to be shown as linked", TEST_TIMEOUT, || {
        let listed = printed(&run_cli(&["federation", "list", &addr1]));
        let shown = run_cli(&["federation", "status", "-format=json", &addr1]);
        let datacenters: Value =
            serde_json::from_slice(&shown.stdout).map_err(|_| printed(&shown))?;
        let reason = printed(&run_cli(&["federation", "why", "dc2", &addr1]));
        let linked = |dc: &Value| dc["Datacenter"] == "dc2" && dc["State"] == "linked";
        let all = listed
            .lines()
            .any(|l| l.starts_with("dc2") && l.contains("linked"))
            && datacenters
                .as_array()
                .is_some_and(|all| all.iter().any(linked))
            && reason.contains("dc2 is reached by");
        if all {
            Ok(())
        } else {
            Err(format!("{listed}\n{datacenters}\n{reason}"))
        }
    });

    let addr2 = addr(federation.node("dc2-gateway"));
    let examined = |at: &str, datacenter: &str, checks: &[&str]| {
        wait(
            &format!("{datacenter} to be found well"),
            TEST_TIMEOUT,
            || {
                let out = run_cli(&["federation", "doctor", "-json", at, datacenter]);
                let found: Value =
                    serde_json::from_slice(&out.stdout).map_err(|_| printed(&out))?;
                let findings = found.as_array().ok_or_else(|| printed(&out))?;
                let passes = |check: &&str| {
                    findings
                        .iter()
                        .any(|f| f["Check"] == **check && f["Verdict"] == "PASS")
                };
                if out.status.success() && checks.iter().all(passes) {
                    Ok(())
                } else {
                    Err(found.to_string())
                }
            },
        );
    };
    examined(&addr2, "dc1", &["udp", "mtu", "certificate", "clock"]);

    // The name is taken.
    let at_first = federation.node("dc1-gateway");
    let taken = create(at_first, &["--datacenter", "dc2"]);
    assert!(
        !taken.status.success() && printed(&taken).contains("there is a datacenter dc2 already"),
        "{}",
        printed(&taken)
    );

    for purpose in ["-gateway", "-renew"] {
        assert!(
            create(at_first, &["--datacenter", "dc2", purpose])
                .status
                .success()
        );
    }
    // `doctor` works through any agent.
    let agent = addr(federation.agent("dc1"));
    examined(&agent, "dc2", &["certificate", "clock"]);
    let unknown = run_cli(&["federation", "doctor", &agent, "dc9"]);
    assert!(
        !unknown.status.success() && printed(&unknown).contains("unknown datacenter dc9"),
        "{}",
        printed(&unknown)
    );

    let await_metric = |value: &str| {
        let line = format!("causeway_gateway_site_linked{{datacenter=\"dc2\"}} {value}\n");
        wait(&line, TEST_TIMEOUT, || {
            let text = at_first
                .get("/v1/agent/metrics?format=prometheus")
                .ok()?
                .text();
            if text.contains(&line) {
                Ok(())
            } else {
                Err(text)
            }
        });
    };
    await_metric("1");

    // After its removal the link stays closed, also after a restart. Then the datacenter is
    // readmitted.
    let out = run_cli(&["federation", "remove", "dc2", &addr1]);
    assert!(out.status.success(), "{}", printed(&out));
    await_metric("NaN");
    let gone = |federation: &Federation| {
        wait("dc2 to be gone", TEST_TIMEOUT, || {
            let answer = federation.agent("dc1").get("/v1/catalog/nodes?dc=dc2");
            if answer.code == 500 {
                Ok(())
            } else {
                Err(format!("{} {}", answer.code, answer.text()))
            }
        });
    };
    gone(&federation);
    wait("dc2 to report its removal", TEST_TIMEOUT, || {
        let report = printed(&run_cli(&["health", &addr2]));
        let is_right = report.contains("remove -undo dc2") && !report.contains("remove dc1");
        is_right.then_some(()).ok_or(report)
    });
    wait("its names to be gone", TEST_TIMEOUT, || {
        match federation
            .agent("dc1")
            .dig("consul.service.dc2.consul.", RecordType::SRV)?
        {
            reply if reply.code == ResponseCode::NXDomain => Ok(()),
            reply => Err(format!("{reply:?}")),
        }
    });

    let out = create(federation.node("dc1-gateway"), &["--datacenter", "dc2"]);
    assert!(printed(&out).contains("was removed"), "{}", printed(&out));
    // No log contains a part of the token.
    let parts: HashSet<&[u8]> = text.as_bytes().windows(24).skip(10).collect();
    for node in &federation.nodes {
        let log = fs::read_to_string(node.dir.join("log.1")).unwrap_or_default();
        let shown = log
            .as_bytes()
            .windows(24)
            .find(|part| parts.contains(*part));
        assert!(
            shown.is_none(),
            "{} logs a part of the token: {shown:?}",
            node.name
        );
    }

    federation.node_mut("dc1-gateway").kill();
    federation.node_mut("dc1-gateway").start();
    federation.node("dc1-gateway").wait_until_serving("");
    gone(&federation);

    // The time of issue in certificates has a resolution of one second.
    let issued = fs::metadata(joined.join("gateway.pem"))
        .unwrap()
        .modified()
        .unwrap();
    wait(
        "certificates to be from before",
        TEST_TIMEOUT,
        || match issued.elapsed() {
            Ok(age) if age.as_millis() > 1100 => Ok(()),
            age => Err(format!("{age:?}")),
        },
    );

    let undone = run_cli(&["federation", "remove", "-undo", "dc2", &addr1]);
    assert!(
        undone.status.success() && printed(&undone).contains("token create -renew -datacenter dc2"),
        "{}",
        printed(&undone)
    );
    wait(
        "dc2 to be told that its certificates are too old",
        TEST_TIMEOUT,
        || {
            let response = printed(&run_cli(&["federation", "status", &addr2]));
            if response.contains("before dc2 was readmitted") {
                Ok(())
            } else {
                Err(response)
            }
        },
    );

    gone(&federation);
    // New certificates are written to the files in use, and loaded there.
    let text = token(federation.node("dc1-gateway"), "dc2", &["-renew"]);
    let outcome = join(&text, &joined, &[]);
    let response = printed(&outcome);
    let file = joined.join("gateway.pem").display().to_string();
    assert!(
        outcome.status.success() && response.contains(&file) && !response.contains("-config-dir"),
        "{response}"
    );
    wait("dc2 to be back", TEST_TIMEOUT, || {
        federation
            .agent("dc1")
            .get("/v1/catalog/nodes?dc=dc2")
            .ok()
            .map(|_| ())
    });

    let old = run_cli(&[
        "federation",
        "remove",
        "-undo",
        "-old-certificates",
        "dc2",
        &addr1,
    ]);
    assert!(
        old.status.success() && printed(&old).contains("old certificates are accepted again"),
        "{}",
        printed(&old)
    );
    let again = run_cli(&["federation", "remove", "-undo", "dc2", &addr1]);
    assert!(
        !again.status.success() && printed(&again).contains("dc2 is not removed"),
        "{}",
        printed(&again)
    );
    assert!(
        printed(&again).contains("causeway acl token read"),
        "how to get its tokens: {}",
        printed(&again)
    );
}

/// Another gateway for the datacenter that created the token, and new certificates for its
/// machines.
#[cfg(target_os = "linux")]
#[test]
fn a_datacenter_gets_another_gateway_and_new_certificates() {
    use crate::rotate::Datacenter;
    use crate::secure_setup::{Running, ip};

    let server = ip(51);
    let gateway = ip(52);
    let dc = Datacenter::start(
        "join-more",
        &format!("causeway federation create dc1={server}:8443"),
    );
    let token = |arguments: &str| {
        let made = dc.run(&format!("causeway federation token create {arguments}"));
        made.lines()
            .find(|line| line.starts_with("causeway1."))
            .unwrap_or_else(|| panic!("{made}"))
            .to_owned()
    };
    let unknown = dc
        .cli("causeway federation token create -renew dc11")
        .unwrap_err();
    assert!(
        unknown.contains("unknown datacenter dc11; did you mean dc1? Known: dc1."),
        "{unknown}"
    );

    let join = format!(
        "causeway federation join -out new -listen {gateway}:8443 {}",
        token("-gateway dc1")
    );
    let response = dc.cli(&join).unwrap_err();
    assert!(
        response.contains("repeat the command with -settings agent. The token was not used"),
        "{response}"
    );
    let response = dc.run(&format!("{join} -settings dc1/agent"));
    let new = dc.dir.0.join("new");
    assert!(
        response.contains(&format!(
            "causeway agent -config-dir {}/dc1\n",
            new.display()
        )),
        "{response}"
    );

    let start =
        format!("causeway agent -config-dir dc1 -node gate-2 -bind {gateway} -client {gateway}");
    let gate = Running::start(&dc.bin, &new, &start);
    for (line, words) in [
        ("causeway catalog nodes", "gate-2"),
        ("causeway federation list", "gate-2"),
    ] {
        wait(line, TEST_TIMEOUT, || match dc.cli(line) {
            Ok(text) if text.contains(words) => Ok(()),
            other => Err(format!("{other:?}\n{}", gate.log())),
        });
    }

    let peers = dc.run("causeway operator raft list-peers");
    assert_eq!(
        peers.lines().count(),
        2,
        "a title, and the server that there was: {peers}"
    );

    let certificate = dc.dir.0.join("dc1/dc1-server-consul-0.pem");
    let old = fs::read(&certificate).unwrap();
    let response = dc.run(&format!("causeway federation join {}", token("-renew dc1")));
    assert!(
        response.contains(&certificate.display().to_string()) && !response.contains("-config-dir"),
        "{response}"
    );
    assert_ne!(fs::read(&certificate).unwrap(), old);
    dc.run("causeway kv get hello");
}

/// Serves one client of [`proxy`].
#[cfg(target_os = "linux")]
fn tunnel(mut client: TcpStream, sender: &Sender<String>, to: &str) -> std::io::Result<()> {
    let mut head = Vec::new();
    let mut byte = [0];
    while !head.ends_with(b"\r\n\r\n") {
        client.read_exact(&mut byte)?;
        head.push(byte[0]);
    }
    // The test may have ended.
    let _ = sender.send(String::from_utf8_lossy(&head).into_owned());
    let mut server = TcpStream::connect(to)?;
    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
    let mut from_client = client.try_clone()?;
    let mut to_server = server.try_clone()?;
    std::thread::spawn(move || std::io::copy(&mut server, &mut client));
    std::io::copy(&mut from_client, &mut to_server)?;
    to_server.shutdown(Shutdown::Write)
}

/// Starts an HTTP proxy that leads each tunnel to this address. Returns its own address, and the
/// requests that it receives.
#[cfg(target_os = "linux")]
fn proxy(at: &str, to: String) -> (SocketAddr, Receiver<String>) {
    let listener = TcpListener::bind((at, 0)).unwrap();
    let (addr, (sender, requests)) = (listener.local_addr().unwrap(), mpsc::channel());
    std::thread::spawn(move || {
        while let Ok((client, _)) = listener.accept() {
            let sender = sender.clone();
            let to = to.clone();
            std::thread::spawn(move || tunnel(client, &sender, &to));
        }
    });
    (addr, requests)
}

/// A datacenter of three servers that reaches the others by an HTTP proxy only. One directory
/// serves all three machines.
#[cfg(target_os = "linux")]
#[test]
fn three_servers_join_through_a_proxy() {
    use crate::rotate::Datacenter;
    use crate::secure_setup::{Running, ip, shell};

    let first = ip(61);
    let hidden = ip(63);
    let servers = [64, 65, 66].map(ip);
    let dc = Datacenter::start(
        "join-proxy",
        &format!("causeway federation create dc1={first}:8443"),
    );
    let (proxy, requests) = proxy(&ip(62), format!("{first}:8443"));

    // Nothing listens at the token's address: only the proxy leads to the gateway.
    let made = dc.run(&format!(
        "causeway federation token create -address {hidden}:8443 dc2"
    ));
    let token = made
        .lines()
        .find(|line| line.starts_with("causeway1."))
        .unwrap_or_else(|| panic!("{made}"));
    let url = format!("http://user:secret@{proxy}");
    let join = format!(
        "causeway federation join -out new -servers {} -proxy {url} {token}",
        servers.join(",")
    );
    let response = dc.cli(&join).unwrap();
    assert!(response.contains("Joined by proxy"), "{response}");

    let request = requests.recv_timeout(TEST_TIMEOUT).unwrap();
    assert!(
        request.starts_with(&format!("CONNECT {hidden}:8443 ")),
        "{request}"
    );
    assert!(
        request.contains("Proxy-Authorization: Basic dXNlcjpzZWNyZXQ="),
        "{request}"
    );

    let read = |file: &str| -> Value {
        serde_json::from_slice(&fs::read(dc.dir.0.join("new").join(file)).unwrap()).unwrap()
    };
    let server = read("dc2/server.json");
    let agent = read("dc2/agent/agent.json");
    let gateway = read("gateway.json");
    assert_eq!(
        (&server["bootstrap_expect"], &server["retry_join"]),
        (&json!(3), &json!(servers))
    );
    assert_eq!(agent["retry_join"], json!(servers));
    assert_eq!(
        [&server, &gateway].map(|config| &config["gateway"]["proxy"]),
        [&json!(url); 2]
    );

    let _running = servers.each_ref().map(|ip| {
        let name = format!("s{}", ip.rsplit('.').next().unwrap());
        let place = dc.dir.0.join(&name);
        fs::create_dir(&place).unwrap();
        assert!(
            shell(&dc.bin, &place, "cp -r ../new/dc2 .")
                .status()
                .unwrap()
                .success()
        );
        Running::start(
            &dc.bin,
            &place,
            &format!("causeway agent -config-dir dc2 -node {name} -bind {ip} -client {ip}"),
        )
    });
    wait("a cluster of three servers", TEST_TIMEOUT, || {
        let peers = shell(
            &dc.bin,
            &dc.dir.0,
            ". new/dc2/env && causeway operator raft list-peers",
        )
        .output()
        .unwrap();
        let text = printed(&peers);
        if peers.status.success() && servers.iter().all(|ip| text.contains(ip)) {
            Ok(())
        } else {
            Err(text)
        }
    });
    dc.run("causeway kv put -datacenter dc2 hello world");

    // A renewal takes the stored proxy, in the directory of the join and in a server's copy.
    for out in ["new", "s64/dc2"] {
        let response = dc
            .cli(&format!(
                "causeway federation token create -renew -address {hidden}:8443 dc2 | causeway \
                 federation join -out {out} -join-token-file -"
            ))
            .unwrap();
        assert!(response.contains("Joined by proxy"), "{response}");
    }
}

/// Tokens that are used (also after a restart), expired, altered or for another datacenter are
/// refused, each with its own reason, and leave no files.
#[test]
fn what_a_token_does_not_do() {
    let mut federation = first_site("tokens");
    let dir = federation.dir.0.clone();
    let out = dir.join("new");
    let gateway = federation.node("dc1-gateway");

    let text = token(gateway, "dc2", &[]);
    refused(
        &join(&text, &out, &["-datacenter", "dc7"]),
        &out,
        "the token is for datacenter dc2",
    );
    let mut altered = text.clone().into_bytes();
    let middle = altered.len() / 2;
    altered[middle] = if altered[middle] == b'A' { b'B' } else { b'A' };
    refused(
        &join(&String::from_utf8(altered).unwrap(), &out, &[]),
        &out,
        "incomplete or altered",
    );
    refused(
        &join(&text[..text.len() - 3], &out, &[]),
        &out,
        "incomplete or altered",
    );
    refused(&join("nonsense", &out, &[]), &out, "no join token");

    // Refused attempts do not use up the token.
    let first = dir.join("first");
    let outcome = join(&text, &first, &[]);
    assert!(outcome.status.success(), "{}", printed(&outcome));
    assert!(printed(&join(&text, &first, &[])).contains("already exists"));
    refused(&join(&text, &out, &[]), &out, "the token was used");

    let made = create(
        gateway,
        &["--datacenter", "dc3", "-expires", "1s", "-format=json"],
    );
    let short: Value = serde_json::from_slice(&made.stdout).unwrap();
    wait("the token to expire", TEST_TIMEOUT, || {
        let now = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap()
            .as_secs();
        if Some(now) > short["Expires"].as_u64() {
            Ok(())
        } else {
            Err(format!("{now}"))
        }
    });

    refused(
        &join(short["Token"].as_str().unwrap(), &out, &[]),
        &out,
        "the token expired",
    );

    // The servers store it, so that any gateway of the datacenter can redeem it. Only a hash of its
    // secret is stored.
    let agent = federation.agent("dc1");
    let snapshot = dir.join("state.snap");
    fs::write(&snapshot, agent.get("/v1/snapshot").body).unwrap();
    let records = run_cli(&["snapshot", "decode", snapshot.to_str().unwrap()]).stdout;
    let records = serde_json::Deserializer::from_slice(&records)
        .into_iter::<Value>()
        .map(Result::unwrap);
    let is_token = |key: &str| key.starts_with("causeway/federation/tokens/");
    let tokens = records.filter(|record| record["Data"]["Key"].as_str().is_some_and(is_token));
    let values = tokens.filter_map(|record| record["Data"]["Value"].as_str().map(str::to_owned));
    let stored: Vec<Vec<u8>> = values
        .map(|value| causeway_util::base64::decode(value).unwrap())
        .collect();
    assert!(
        stored
            .iter()
            .any(|stored| stored.windows(3).any(|w| w == b"dc2")),
        "{stored:?}"
    );
    assert!(!stored.iter().any(|stored| {
        stored
            .windows(10)
            .any(|w| text.as_bytes().windows(10).any(|t| t == w))
    }));

    federation.node_mut("dc1-gateway").kill();
    federation.node_mut("dc1-gateway").start();
    // The servers remember used tokens.
    federation.node("dc1-gateway").wait_until_serving("");
    refused(&join(&text, &out, &[]), &out, "the token was used");

    // Invalid requests fail with one line that says what to do.
    let gateway = federation.node("dc1-gateway");
    for (args, words) in [
        (&["--datacenter", "dc1"][..], "own datacenter"),
        (
            &["--datacenter", "dc9", "-gateway"],
            "unknown datacenter dc9",
        ),
        (&["--datacenter", "dc9", "-renew"], "Known: dc1."),
        (
            &["--datacenter", "dc9", "-forgotten"],
            "-forgotten goes with",
        ),
        (&["--datacenter", "a.b"], "a.b"),
        (&["--datacenter", "dc9", "-expires", "1000h"], "seven days"),
        (
            &["--datacenter", "dc9", "-address", "nonsense"],
            "host:port",
        ),
    ] {
        let out = create(gateway, args);
        assert!(
            !out.status.success() && printed(&out).contains(words),
            "{args:?}: {}",
            printed(&out)
        );
    }
    let out = create(federation.agent("dc1"), &["--datacenter", "dc9"]);
    assert!(printed(&out).contains("is no gateway"), "{}", printed(&out));
}
