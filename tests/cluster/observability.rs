//! What operators see: one trace ID across all hops, JSON logs, metrics, links, and renewed
//! certificates without a restart.

use std::process::Command;

use causeway_testkit::harness::{Federation, Node, TEST_TIMEOUT, causeway, wait, wait_for_log};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::Value;

/// Log lines of a node with this trace ID.
fn lines(node: &Node, trace: &str) -> Vec<String> {
    node.log()
        .lines()
        .filter(|l| l.contains(trace))
        .map(str::to_owned)
        .collect()
}

/// Waits until each node has logged the trace in a line with this text.
fn seen(federation: &Federation, trace: &str, what: &[(&str, &str)]) {
    for (name, word) in what {
        wait(
            &format!("trace {trace} at {name}, with {word:?}"),
            TEST_TIMEOUT,
            || {
                let found = lines(federation.node(name), trace);
                if found.iter().any(|l| l.contains(word)) {
                    Ok(())
                } else {
                    Err(format!("{found:#?}"))
                }
            },
        );
    }
}

/// An HTTP request and a cold DNS query each have one trace ID at the agent, the servers and the
/// gateways of both datacenters. One server logs JSON.
#[test]
fn one_trace_id_goes_through_both_datacenters() {
    let mut federation = Federation::prepare("trace", 2, 1);
    let server = federation.node("dc2-server-1");
    server.edit_config(|config| config["log_json"] = Value::from(true));
    for node in &mut federation.nodes {
        node.start();
    }
    federation.settle();
    let agent = federation.agent("dc1");

    for (i, path) in ["/v1/kv/a?dc=dc2", "/v1/health/service/consul?dc=dc2"]
        .iter()
        .enumerate()
    {
        let trace = format!("0af7651916cd43dd8448eb211c8031{i:02x}");
        let parent = format!("00-{trace}-b7ad6b7169203331-01");
        let answer = causeway_testkit::harness::http::request_with(
            agent.http,
            "GET",
            path,
            &[("traceparent", &parent)],
            b"",
        );
        assert!(
            matches!(answer.code, 200 | 404),
            "{path}: {} {}",
            answer.code,
            answer.text()
        );
        let method = if i == 0 { "Kv" } else { "Health" };
        seen(
            &federation,
            &trace,
            &[
                ("dc1-agent", "request answered"),
                ("dc1-server-1", "Away(\"dc2\")"),
                ("dc1-gateway", "forward{"),
                ("dc2-gateway", "accept{"),
                ("dc2-server-1", method),
            ],
        );
        let spans: std::collections::BTreeSet<String> = federation
            .nodes
            .iter()
            .flat_map(|n| lines(n, &trace))
            .flat_map(|l| {
                l.split("span=")
                    .skip(1)
                    .map(|s| s.chars().take(16).collect())
                    .collect::<Vec<String>>()
            })
            .collect();
        assert!(
            spans.len() >= 4 && !spans.contains("b7ad6b7169203331"),
            "a span of its own at each hop: {spans:?}"
        );
    }

    // A name that was never queried, so that the agent subscribes to it. If the response takes too
    // long, the subscription continues without the query; then another name is needed.
    let mut questions = 0;
    let name = wait("an answer about a new name", TEST_TIMEOUT, || {
        questions += 1;
        let name = format!("nobody-{questions}.node.dc2.consul.");
        match agent.dig(&name, RecordType::A)?.code {
            ResponseCode::NXDomain => Ok(name),
            code => Err(format!("{name}: {code}")),
        }
    });
    let answered = |name: &str| -> Vec<String> {
        agent
            .log()
            .lines()
            .filter(|l| l.contains("DNS query answered") && l.contains(name))
            .map(str::to_owned)
            .collect()
    };
    let trace = wait("the question in the agent's log", TEST_TIMEOUT, || {
        let id = |line: &String| {
            Some(
                line.split("trace=")
                    .nth(1)?
                    .chars()
                    .take(32)
                    .collect::<String>(),
            )
        };
        answered(&name)
            .first()
            .and_then(id)
            .ok_or_else(|| "no such line".to_owned())
    });
    seen(
        &federation,
        &trace,
        &[
            ("dc1-agent", "subscribed"),
            ("dc1-server-1", "Away(\"dc2\")"),
            ("dc1-gateway", "forward{"),
            ("dc2-gateway", "accept{"),
            ("dc2-server-1", "Subscribe"),
        ],
    );

    // A warm query calls nobody and has no trace.
    let name = "dc2-agent.node.dc2.consul.";
    // The log is written later, but in order, so a later query's line shows that it is complete.
    let count_before = |later: &str| {
        agent.lookup(later, RecordType::A);
        wait_for_log(later, || agent.log());
        answered(name).len()
    };
    assert_eq!(
        agent.lookup(name, RecordType::A).code,
        ResponseCode::NoError
    );
    let before = count_before("first-mark.node.dc2.consul.");
    assert_eq!(
        agent.dig(name, RecordType::A).unwrap().code,
        ResponseCode::NoError
    );
    let after = count_before("second-mark.node.dc2.consul.");
    assert_eq!((before > 0, after), (true, before));

    let log = federation.node("dc2-server-1").log();
    let mut parsed = 0;
    // The last line may be incomplete.
    for line in log.lines().rev().skip(1) {
        let line: Value = serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {line}"));
        assert!(
            line["level"].is_string() && line["timestamp"].is_string(),
            "{line}"
        );
        parsed += 1;
    }
    assert!(parsed > 10, "{parsed} lines");
}

fn names(metrics: &Value, kind: &str) -> Vec<String> {
    metrics[kind]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|m| m["Name"].as_str().map(str::to_owned))
        .collect()
}

/// Metrics in both formats, for gateways, HTTP and DNS, with Prometheus only if enabled; and the
/// clock skew between datacenters.
#[test]
fn metrics_and_clocks_are_shown() {
    let mut federation = Federation::prepare("metrics", 2, 1);
    let agent = federation.agent("dc2");
    let mut config = agent.config();
    config.as_object_mut().unwrap().remove("telemetry");
    agent.write_config(&config);
    for node in &mut federation.nodes {
        node.start();
    }
    federation.settle();

    let agent = federation.agent("dc1");
    // Queries that were answered too late count as well.
    let mut questions = 0;
    for (name, code) in [
        ("dc1-agent.node.consul.", ResponseCode::NoError),
        ("dc1-agent.node.consul.", ResponseCode::NoError),
        ("nothing.service.consul.", ResponseCode::NXDomain),
    ] {
        wait(name, TEST_TIMEOUT, || {
            questions += 1;
            let reply = agent.dig(name, RecordType::A)?;
            if reply.code == code {
                Ok(())
            } else {
                Err(format!("{reply:?}"))
            }
        });
    }

    let questions = format!("consul_dns_domain_query_count {questions}");
    assert_eq!(agent.get("/v1/kv/a?dc=dc2").code, 404);
    wait("the agent's figures", TEST_TIMEOUT, || {
        let text = agent
            .get("/v1/agent/metrics?format=prometheus")
            .ok()?
            .text();
        let expected = [
            "consul_http_requests{",
            "consul_http_request_seconds",
            "consul_dns_queries{rcode=\"NOERROR\"} 2",
            "consul_dns_queries{rcode=\"NXDOMAIN\"} 1",
            "consul_dns_query_seconds_count{from=\"memory\"}",
            "consul_dns_query_seconds_count{from=\"waited\"}",
        ];
        match expected.iter().find(|w| !text.contains(**w)) {
            None => Ok(()),
            Some(missing) => Err(format!("no {missing} in\n{text}")),
        }
    });

    // The JSON contains the last complete interval.
    wait("the interval with the questions", 2 * TEST_TIMEOUT, || {
        let json = agent.get("/v1/agent/metrics").json()?;
        let counters = names(&json, "Counters");
        let samples = names(&json, "Samples");
        let has = |all: &[String], name: &str| all.iter().any(|n| n == name);
        // The interval may have ended between two queries, so look for metrics of continuous
        // activity.
        if has(&samples, "consul.http.GET.v1.agent.metrics")
            && has(&counters, "consul_http_requests")
        {
            Ok(())
        } else {
            Err(json.to_string())
        }
    });

    let server = federation.node("dc1-server-1");
    let host = server.get("/v1/agent/host").json().unwrap()["Host"]["hostname"]
        .as_str()
        .unwrap()
        .to_owned();
    wait(
        "a server's figures under Consul's names",
        2 * TEST_TIMEOUT,
        || {
            assert_eq!(agent.put("/v1/kv/measured", "x").code, 200);
            let text = agent
                .get("/v1/agent/metrics?format=prometheus")
                .ok()?
                .text();
            assert!(
                text.contains(
                    "# HELP consul_http_requests HTTP requests that this agent answered.\n# TYPE"
                ),
                "{text}"
            );
            assert!(text.contains(&questions), "{questions}: {text}");
            let json = server.get("/v1/agent/metrics").json()?;
            let gauges = names(&json, "Gauges");
            let has = |all: &[String], name: &str| all.iter().any(|n| n == name);
            let autopilot = |name: &str| {
                let name = format!("consul.{host}.autopilot.{name}");
                let mut all = json["Gauges"].as_array()?.iter();
                all.find(|gauge| gauge["Name"] == name.as_str())?["Value"].as_f64()
            };
            let whole = has(&names(&json, "Counters"), "consul.raft.apply")
                && has(&names(&json, "Counters"), "consul.rpc.request")
                && has(&names(&json, "Samples"), "consul.kvs.apply")
                && has(&names(&json, "Samples"), "consul.raft.commitTime")
                && has(&gauges, &format!("consul.{host}.runtime.alloc_bytes"))
                && autopilot("healthy") == Some(1.0)
                && autopilot("failure_tolerance") == Some(0.0)
                && has(&gauges, &format!("consul.{host}.raft.applied_index"));
            let dated = json["Timestamp"]
                .as_str()
                .is_some_and(|t| t.ends_with("0 +0000 UTC"));
            if whole && dated {
                Ok(())
            } else {
                Err(json.to_string())
            }
        },
    );
    wait("the gateway's figures", TEST_TIMEOUT, || {
        let text = federation
            .node("dc1-gateway")
            .get("/v1/agent/metrics?format=prometheus")
            .ok()?
            .text();
        if text.contains("causeway_gateway_") && text.contains("dc2") {
            Ok(())
        } else {
            Err(text)
        }
    });

    // Without a retention time, Prometheus is refused as in Consul.
    let other = federation.agent("dc2");
    let refused = other.get("/v1/agent/metrics?format=prometheus");
    assert_eq!(
        (refused.code, refused.text().as_str()),
        (
            415,
            "Prometheus is not enabled since its retention time is not positive"
        )
    );
    wait("gauges", TEST_TIMEOUT, || {
        let json = other.get("/v1/agent/metrics").json()?;
        if json["Gauges"].as_array().is_some_and(|g| !g.is_empty()) {
            Ok(())
        } else {
            Err(json.to_string())
        }
    });

    // Both clocks are this machine's, but a busy one delays single measurements. A gateway may
    // learn its servers only after the link is up.
    let own = wait(
        "the servers of both datacenters, and no skew",
        TEST_TIMEOUT,
        || {
            let out = Command::new(causeway())
                .args([
                    "members",
                    "-wan",
                    "-detailed",
                    &format!("-http-addr=127.0.0.1:{}", agent.http),
                ])
                .output()
                .unwrap();
            let text = String::from_utf8(out.stdout).unwrap();
            let skew = |dc: &str| {
                let line = text.lines().find(|l| l.contains(&format!(".{dc} ")))?;
                Some(
                    line.split("clock_skew_ms=")
                        .nth(1)
                        .map(|rest| rest.split(',').next().unwrap().trim().to_owned()),
                )
            };
            match (skew("dc1"), skew("dc2")) {
                (Some(own), Some(Some(other))) if other.parse::<i64>().unwrap().abs() < 2000 => {
                    Ok(own)
                }
                _ => Err(text),
            }
        },
    );
    assert_eq!(own, None);
}

/// An agent's log is followed at a more verbose level than its own, by HTTP and on the command
/// line. Header names have Go's spelling.
#[test]
fn the_log_is_followed() {
    use std::io::{BufRead, BufReader, Read, Write};
    let mut federation = Federation::prepare("monitor", 1, 1);
    for node in &mut federation.nodes {
        node.start_quietly();
    }
    federation.settle();
    let agent = federation.agent("dc1");

    let refused = agent.get("/v1/agent/monitor?loglevel=loud");
    assert_eq!(
        (refused.code, refused.text().as_str()),
        (400, "Bad request: Unknown log level: loud")
    );

    let mut child = Command::new(causeway())
        .args([
            "monitor",
            "-log-level=debug",
            "-log-json",
            &format!("-http-addr=127.0.0.1:{}", agent.http),
        ])
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut raw = std::net::TcpStream::connect(("127.0.0.1", agent.http)).unwrap();
    raw.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    raw.write_all(b"GET /v1/agent/monitor?loglevel=debug HTTP/1.1\r\nHost: a\r\n\r\n")
        .unwrap();
    let mut head = [0u8; 64];
    assert!(
        raw.read(&mut head).unwrap() > 12 && head.starts_with(b"HTTP/1.1 200"),
        "{head:?}"
    );

    // Both followers start at some later moment, so send requests until each has reported one.
    let json_follower = std::thread::spawn(move || {
        lines
            .by_ref()
            .map_while(Result::ok)
            .find(|l| l.contains("request answered"))
    });
    let text = std::thread::spawn(move || {
        let mut seen = String::new();
        let mut chunk = [0u8; 4096];
        while !seen.contains("request answered") {
            match raw.read(&mut chunk) {
                Ok(n) if n > 0 => seen.push_str(&String::from_utf8_lossy(&chunk[..n])),
                other => panic!("{other:?} after {seen}"),
            }
        }
        seen
    });
    wait("both followers hear of a request", TEST_TIMEOUT, || {
        let _ = agent.get("/v1/status/leader");
        if json_follower.is_finished() && text.is_finished() {
            Ok(())
        } else {
            Err("not yet".to_owned())
        }
    });

    let line: Value = serde_json::from_str(&json_follower.join().unwrap().unwrap()).unwrap();
    assert_eq!(
        (&line["@level"], &line["@message"]),
        (&"debug".into(), &"request answered".into()),
        "{line}"
    );
    let text = text.join().unwrap();
    let line = regex::Regex::new(r" \[DEBUG\] causeway\.http: request answered: code=200").unwrap();
    assert!(line.is_match(&text), "{text}");
    assert!(
        !agent.log().contains("request answered"),
        "the agent's own log keeps its level"
    );

    let _ = child.kill();
    let _ = child.wait();

    let spelled = agent.get("/v1/catalog/nodes").headers;
    for name in [
        "X-Consul-Index",
        "X-Consul-Knownleader",
        "X-Consul-Lastcontact",
        "X-Consul-Effective-Consistency",
    ] {
        assert!(
            spelled.iter().any(|(k, _)| k == name),
            "{name} in {spelled:?}"
        );
    }
}

/// The link in use to a datacenter, in the JSON of `/v1/internal/federation`.
fn chosen<'a>(found: &'a Value, dc: &str) -> Result<&'a Value, String> {
    let datacenters = found["Sites"].as_array().into_iter().flatten();
    let mut links = datacenters
        .filter(|s| s["Datacenter"] == dc)
        .flat_map(|s| s["Links"].as_array().into_iter().flatten());
    links
        .find(|l| l["Chosen"] == true)
        .ok_or_else(|| format!("no link to {dc}: {found}"))
}

/// Details of each link, by HTTP from a gateway and from an agent without one, and on the command
/// line. A reload switches qlog traces on.
#[test]
fn each_link_is_shown() {
    let federation = Federation::start("links", 2, 1);
    let agent = federation.agent("dc1");
    let gateway = federation.node("dc1-gateway");
    let look = |node: &Node, dc: &str| -> Result<Value, String> {
        let found = node.get("/v1/internal/federation").ok()?.json()?;
        chosen(&found, dc)?;
        Ok(found)
    };
    let received =
        |link: &Value, class: &str| link["Bytes"][class]["Received"].as_u64().unwrap_or(0);
    let before = wait("a link with all its figures", TEST_TIMEOUT, || {
        let found = look(agent, "dc2")?;
        let link = chosen(&found, "dc2")?;
        let whole = link["MtuBytes"].as_u64() > Some(1200)
            && link["RttUs"].is_u64()
            && link["ClockSkewMs"].is_i64();
        let whole = whole && link["State"] == "up";
        if whole && received(link, "Gossip") > 0 {
            Ok(found)
        } else {
            Err(link.to_string())
        }
    });
    assert_eq!(before["Gateway"], "dc1-gateway");

    let link = chosen(&before, "dc2").unwrap();
    assert_eq!(
        (&link["Transport"], &link["Gateway"]),
        (&"quic".into(), &"dc2-gateway".into())
    );
    // On a busy machine TCP may have won the first race, and says so. dc2 dials dc1; the reverse
    // happens only if all links timed out meanwhile. Both ends must agree.
    assert_eq!(
        link["Fallbacks"] != 0,
        link["FallbackReason"].is_string(),
        "{link}"
    );
    let ours = link["Dialled"] == true;
    let dialled = "the other gateway dialled it by quic";
    assert_eq!(ours, link["Reason"] != dialled, "{link}");
    assert!(
        link["LostPackets"].is_u64() && link["SentPackets"].as_u64() > Some(0),
        "{link}"
    );

    // The two responses are not simultaneous, and the link may have been replaced in between.
    wait("both ends to tell of one link", TEST_TIMEOUT, || {
        let near = look(gateway, "dc2")?;
        let far = look(federation.node("dc2-gateway"), "dc1")?;
        let near = chosen(&near, "dc2")?;
        let far = chosen(&far, "dc1")?;
        let dials = |link: &Value| (link["Dialled"] == true, link["Reason"] != dialled);
        let ours = dials(near);
        let theirs = dials(far);
        let dialler = if ours.0 { near } else { far };
        let explains = dialler["Reason"]
            .as_str()
            .is_some_and(|reason| reason.starts_with("UDP answer"));
        let one = ours == (ours.0, ours.0) && theirs == (!ours.0, !ours.0) && explains;
        if one {
            Ok(())
        } else {
            Err(format!("{near} and {far}"))
        }
    });

    // Calls count as RPC traffic.
    let mut first: Option<Value> = None;
    wait("bytes of calls", TEST_TIMEOUT, || {
        assert_eq!(agent.get("/v1/kv/a?dc=dc2").code, 404);
        let found = look(gateway, "dc2")?;
        let now = chosen(&found, "dc2")?;
        // Counters are updated once a second. On a busy machine, another link may take over
        // meanwhile.
        let before = first
            .take_if(|f| f["ID"] == now["ID"])
            .unwrap_or_else(|| now.clone());
        let before = first.insert(before);
        let grown = received(now, "RPC") > received(before, "RPC")
            && now["Calls"].as_u64() > before["Calls"].as_u64();
        if grown { Ok(()) } else { Err(now.to_string()) }
    });

    // The TCP standby. Its packets are the kernel's, so there are no statistics of them.
    let tcp = wait("a TCP link that stands by", TEST_TIMEOUT, || {
        let found = look(gateway, "dc2")?;
        let datacenters = found["Sites"].as_array().into_iter().flatten();
        let mut links = datacenters.flat_map(|s| s["Links"].as_array().into_iter().flatten());
        links
            .find(|l| l["Transport"] == "tcp")
            .cloned()
            .ok_or_else(|| found.to_string())
    });
    for key in [
        "LostPackets",
        "SentPackets",
        "MtuBytes",
        "CwndBytes",
        "Migrations",
    ] {
        assert!(tcp.get(key).is_none(), "{key}: {tcp}");
    }

    let out = Command::new(causeway())
        .args([
            "federation",
            "status",
            "-detailed",
            &format!("-http-addr=127.0.0.1:{}", agent.http),
        ])
        .output()
        .unwrap();
    let text = String::from_utf8(out.stdout).unwrap();
    for word in ["Links of the gateway dc1-gateway", "dc2-gateway", "quic"] {
        assert!(text.contains(word), "no {word:?} in\n{text}");
    }

    // Either side may have dialled the link, as above.
    assert!(
        [dialled, "UDP answer"]
            .iter()
            .any(|reason| text.contains(reason)),
        "{text}"
    );
    println!("{text}");

    // qlog traces, enabled by a reload.
    let traces = federation.dir.0.join("qlog");
    gateway.edit_config(|config| {
        config["gateway"]["qlog_dir"] = Value::from(traces.to_str().unwrap())
    });
    assert_eq!(gateway.put("/v1/agent/reload", "").code, 200);
    wait(
        "a trace of the link that was made anew",
        TEST_TIMEOUT,
        || {
            let files = std::fs::read_dir(&traces).map_err(|e| e.to_string())?;
            let longest = files
                .flatten()
                .filter_map(|f| f.metadata().ok())
                .map(|m| m.len())
                .max();
            if longest > Some(2000) {
                Ok(())
            } else {
                Err(format!("{longest:?}"))
            }
        },
    );
    assert_eq!(agent.get("/v1/kv/a?dc=dc2").code, 404);
}

/// The first certificate of a PEM file, without white space.
fn first_certificate(pem: &str) -> Option<String> {
    let body = pem
        .split("-----BEGIN CERTIFICATE-----")
        .nth(1)?
        .split("-----END CERTIFICATE-----")
        .next()?;
    Some(body.split_whitespace().collect())
}

/// The certificate that a server presents, read by openssl as an independent client.
fn shown(port: u16) -> Result<String, String> {
    let out = Command::new("openssl")
        .args([
            "s_client",
            "-connect",
            &format!("127.0.0.1:{port}"),
            "-alpn",
            "h2",
            "-showcerts",
        ])
        .stdin(std::process::Stdio::null())
        .output()
        .map_err(|e| e.to_string())?;
    first_certificate(&String::from_utf8_lossy(&out.stdout))
        .ok_or_else(|| String::from_utf8_lossy(&out.stderr).into_owned())
}

/// Replaced certificate files of a server and a gateway are loaded within 15 s, while calls between
/// the datacenters continue.
#[test]
#[ignore = "needs openssl"]
fn renewed_certificates_are_taken_up_without_a_restart() {
    Command::new("openssl")
        .arg("version")
        .output()
        .expect("this test needs openssl");
    let federation = Federation::start("renewed", 2, 1);
    let certs = federation.dir.0.join("certs");
    let agent = federation.agent("dc1");
    for (node, kind) in [("dc2-server-1", "server"), ("dc2-gateway", "gateway")] {
        let node = federation.node(node);
        let port = if kind == "server" { node.rpc } else { node.lan };
        let file =
            |number: u32, end: &str| certs.join(format!("dc2-{kind}-consul-{number}{end}.pem"));
        let old = first_certificate(&std::fs::read_to_string(file(0, "")).unwrap()).unwrap();
        assert_eq!(shown(port).unwrap(), old);
        let out = Command::new(causeway())
            .args(["tls", "cert", "create", &format!("-{kind}"), "-dc", "dc2"])
            .current_dir(&certs)
            .output()
            .unwrap();
        assert!(
            out.status.success(),
            "{}",
            String::from_utf8_lossy(&out.stderr)
        );
        let new = first_certificate(&std::fs::read_to_string(file(1, "")).unwrap()).unwrap();
        assert_ne!(new, old);
        std::fs::rename(file(1, "-key"), file(0, "-key")).unwrap();
        std::fs::rename(file(1, ""), file(0, "")).unwrap();
        // Files are checked every 10 s. A check may fall between the two renames.
        wait(
            &format!("the renewed certificate of the {kind}"),
            TEST_TIMEOUT,
            || {
                let answer = agent.get("/v1/kv/a?dc=dc2");
                assert_eq!(answer.code, 404, "calls go on meanwhile: {}", answer.text());
                if shown(port)? == new {
                    Ok(())
                } else {
                    Err("still the old one".into())
                }
            },
        );
    }
}
