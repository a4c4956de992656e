//! Views of another datacenter: one shared stream for each topic, changes that need no request, and
//! stale answers while that datacenter is cut off or frozen or the own one has no quorum.
//! `benches/links` measures the latencies.

use std::net::{SocketAddr, UdpSocket};
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};

use causeway_testkit::harness::target::resident_kib;
use causeway_testkit::harness::{Federation, Node, StopOnDrop, TEST_TIMEOUT, http, wait};
use causeway_testkit::wan::{Direction, Wan};
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::opt::{EdnsCode, EdnsOption};
use hickory_proto::rr::{Name, RecordType};
use serde_json::json;

const WEB_PATH: &str = "/v1/health/service/web?dc=dc2";
const NO_LINK_ERROR: &str = "Remote DC has no server currently reachable: no link to dc2 for ";

/// A DNS response: code, TTLs, and the extended DNS error (RFC 8914) with its text.
struct DnsResponse {
    code: ResponseCode,
    ttls: Vec<u32>,
    ede: Option<(u16, String)>,
}

fn dig(node: &Node, name: &str) -> Result<DnsResponse, String> {
    let fail = |e: &dyn std::fmt::Display| e.to_string();
    let mut message = Message::new(7, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(
        Name::from_str(name).map_err(|e| fail(&e))?,
        RecordType::SRV,
    ));
    let mut edns = Edns::new();
    edns.set_max_payload(1232);
    message.edns = Some(edns);
    let socket = UdpSocket::bind(("127.0.0.1", 0)).map_err(|e| fail(&e))?;
    socket
        .set_read_timeout(Some(TEST_TIMEOUT))
        .map_err(|e| fail(&e))?;
    socket
        .connect(("127.0.0.1", node.dns))
        .map_err(|e| fail(&e))?;
    socket
        .send(&message.to_vec().map_err(|e| fail(&e))?)
        .map_err(|e| fail(&e))?;
    let mut buffer = [0u8; 65_535];
    let n = socket.recv(&mut buffer).map_err(|e| fail(&e))?;
    let reply = Message::from_vec(&buffer[..n]).map_err(|e| fail(&e))?;
    let ede = reply
        .edns
        .as_ref()
        .and_then(|edns| match edns.option(EdnsCode::from(15)) {
            Some(EdnsOption::Unknown(_, value)) if value.len() >= 2 => Some((
                u16::from_be_bytes([value[0], value[1]]),
                String::from_utf8_lossy(&value[2..]).into_owned(),
            )),
            _ => None,
        });
    Ok(DnsResponse {
        code: reply.metadata.response_code,
        ttls: reply.answers.iter().map(|r| r.ttl).collect(),
        ede,
    })
}

/// A metric in the Prometheus format; `name` includes the labels.
fn metric(node: &Node, name: &str) -> Option<f64> {
    let text = node.get("/v1/agent/metrics?format=prometheus").text();
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.trim().parse().ok()
}

fn register(node: &Node, instance: usize) {
    let body = json!({
        "Node": "ext", "Address": "10.9.9.9",
        "Service": {"ID": format!("web{instance}"), "Service": "web", "Port": 1000 + instance},
    });
    node.put("/v1/catalog/register", &body.to_string())
        .ok()
        .unwrap();
}

#[test]
fn remote_answers_cost_one_stream_come_in_one_way_and_go_on_through_a_cut() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let mut federation = Federation::prepare("views", 2, 1);
    let target = SocketAddr::from(([127, 0, 0, 1], federation.node("dc1-gateway").wan));
    let wan = runtime.block_on(Wan::to(target));

    // dc2 can only dial out, and only through the WAN emulator.
    federation
        .node("dc1-gateway")
        .edit_config(|c| c["gateway"]["advertise"] = json!([wan.addr.to_string()]));
    federation.node("dc2-gateway").edit_config(|c| {
        c["gateway"]["listen"] = json!("none");
        c["gateway"]["peers"] = json!([wan.addr.to_string()]);
    });
    for node in &mut federation.nodes {
        node.launch(if node.name == "dc2-gateway" {
            "debug"
        } else {
            "warn"
        });
    }
    federation.settle();
    let here = federation.agent("dc1");
    let there = federation.node("dc2-server-1");
    register(there, 0);

    // All three agents of the datacenter share one stream for each topic.
    let requesters: Vec<&Node> = federation.nodes.iter().filter(|n| n.dc == "dc1").collect();
    for node in &requesters {
        wait("the remote service by DNS", TEST_TIMEOUT, || {
            match node
                .dig("web.service.dc2.consul.", RecordType::SRV)?
                .ports()
            {
                ports if ports == [1000] => Ok(()),
                ports => Err(format!("{ports:?}")),
            }
        });
    }

    let gateway = federation.node("dc1-gateway");
    wait("views shared at the gateway", TEST_TIMEOUT, || {
        let views = metric(gateway, "causeway_gateway_views ");
        let all = metric(gateway, "causeway_gateway_view_subscribers ");
        // The service and the list of names, which the first query needs; three subscribers each.
        if (views, all) == (Some(2.0), Some(6.0)) {
            Ok(())
        } else {
            Err(format!("{views:?} {all:?}"))
        }
    });

    // A change is pushed to a view and to a blocking query, even while nothing from dc1 reaches
    // dc2.
    let index = here.get(WEB_PATH).ok().unwrap().index();
    // Only a consistent query waits in dc2. Other calls cross the link as well, so it is recognised
    // by its trace.
    let trace = "0af7651916cd43dd8448eb211c80319c";
    let path = format!("{WEB_PATH}&index={index}&wait=10m");
    let parent = format!("00-{trace}-b7ad6b7169203331-01");
    std::thread::scope(|scope| {
        let blocked = scope.spawn(|| {
            let path = format!("{path}&consistent");
            http::request_with(here.http, "GET", &path, &[("traceparent", &parent)], b"")
        });
        let on_view = scope.spawn(|| here.get(&path));
        wait("the blocking query at dc2", TEST_TIMEOUT, || {
            if federation.node("dc2-gateway").log().contains(trace) {
                Ok(())
            } else {
                Err("no such line".into())
            }
        });
        wan.block_direction(Some(Direction::Back));
        register(there, 1);
        let instances = |answer: &http::Answer| answer.json().unwrap().as_array().map(Vec::len);
        assert_eq!(instances(&blocked.join().unwrap()), Some(2));
        assert_eq!(instances(&on_view.join().unwrap()), Some(2));
        wait("the change in the view", TEST_TIMEOUT, || {
            match instances(&here.get(&format!("{WEB_PATH}&stale"))) {
                Some(2) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        wan.block_direction(None);
    });
    wait("a view that hears of its datacenter", TEST_TIMEOUT, || {
        let warm = here.get(&format!("{WEB_PATH}&stale"));
        let shown = (warm.header("x-cache"), warm.header("x-causeway-view-age"));
        if shown == (None, Some("0")) {
            Ok(())
        } else {
            Err(format!("{shown:?}"))
        }
    });

    // The link is cut: current reads are refused, stale ones continue and report their age. DNS
    // keeps its stale warning, also when the silence is recognised as a cut.
    wan.blackout(true);
    wait("some silence", TEST_TIMEOUT, || {
        let age: u64 = here
            .get(&format!("{WEB_PATH}&stale"))
            .header("x-causeway-view-age")
            .unwrap_or("0")
            .parse()
            .unwrap();
        if age >= 3000 {
            Ok(())
        } else {
            Err(format!("{age} ms"))
        }
    });

    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let ends = StopOnDrop(&over);
        scope.spawn(|| {
            while !over.load(Ordering::SeqCst) {
                let response = dig(here, "web.service.dc2.consul.").unwrap();
                assert_eq!(response.ede.map(|(code, _)| code), Some(3));
                causeway_testkit::harness::poll_delay();
            }
        });
        wait("the cut to be known", TEST_TIMEOUT, || {
            let answer = here.get(WEB_PATH);
            let known = answer.code == 500 && answer.text().starts_with(NO_LINK_ERROR);
            if known {
                Ok(())
            } else {
                Err(format!("{} {}", answer.code, answer.text()))
            }
        });
        wait("the reason", TEST_TIMEOUT, || {
            match here
                .get(&format!("{WEB_PATH}&stale"))
                .header("x-causeway-reason")
            {
                Some("unreachable") => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        drop(ends);
    });

    for path in [
        format!("{WEB_PATH}&stale"),
        "/v1/catalog/service/web?dc=dc2&stale".into(),
        format!("{WEB_PATH}&cached"),
    ] {
        let old = wait("an old answer that says so", TEST_TIMEOUT, || {
            let old = here.get(&path).ok()?;
            let age: u64 = old
                .header("x-causeway-view-age")
                .unwrap_or("0")
                .parse()
                .unwrap();
            if age > 0 {
                Ok(old)
            } else {
                Err(format!("{:?}", old.headers))
            }
        });
        assert_eq!(
            old.json().unwrap().as_array().map(Vec::len),
            Some(2),
            "{path}"
        );
        assert_eq!(old.header("x-consul-knownleader"), Some("false"));
        assert_eq!(
            old.header("x-cache"),
            path.contains("cached").then_some("HIT")
        );
        wait("the reason", TEST_TIMEOUT, || {
            match here.get(&path).header("x-causeway-reason") {
                Some("unreachable") => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    }

    let response = dig(here, "web.service.dc2.consul.").unwrap();
    let (code, reason) = response.ede.unwrap();
    assert_eq!(
        (response.code, response.ttls.len(), code),
        (ResponseCode::NoError, 2, 3),
        "{reason}"
    );
    assert!(
        response.ttls.iter().all(|ttl| *ttl <= 30) && reason.contains("last heard from"),
        "{reason}"
    );

    // An agent that starts now gets the views of the other agents.
    let mut late = super::identity::another(&federation, "late", "dc1-late", &json!({}));
    late.start_quietly();
    let response = wait("what the others know", TEST_TIMEOUT, || {
        match dig(&late, "web.service.dc2.consul.")? {
            response if response.ttls.len() == 2 => Ok(response),
            response => Err(format!("{} {:?}", response.code, response.ede)),
        }
    });
    assert_eq!(response.ede.map(|(code, _)| code), Some(3));

    late.kill();
    wait("the age among the metrics", TEST_TIMEOUT, || {
        match metric(
            here,
            "causeway_views_oldest_age_seconds{datacenter=\"dc2\"}",
        ) {
            Some(age) if age > 0.0 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });

    // Beyond `stale_if_unreachable`.
    here.edit_config(|c| c["federation"] = json!({"stale_if_unreachable": "1s"}));
    here.put("/v1/agent/reload", "").ok().unwrap();
    let old = wait("too old for HTTP", TEST_TIMEOUT, || {
        let old = here.get(&format!("{WEB_PATH}&stale"));
        if old.code == 500 {
            Ok(old)
        } else {
            Err(format!("{} {:?}", old.code, old.headers))
        }
    });
    assert_eq!(old.header("x-causeway-reason"), Some("unreachable"));
    assert!(
        old.text().contains("stale_if_unreachable"),
        "{}",
        old.text()
    );

    let response = dig(here, "web.service.dc2.consul.").unwrap();
    assert_eq!(
        (response.code, response.ede.map(|(code, _)| code)),
        (ResponseCode::ServFail, Some(23))
    );
    here.edit_config(|c| c["federation"] = json!({"stale_if_unreachable": "72h"}));
    here.put("/v1/agent/reload", "").ok().unwrap();
    assert_eq!(
        dig(here, "web.service.dc2.consul.").unwrap().code,
        ResponseCode::NoError
    );

    // The link returns.
    wan.blackout(false);
    wait("current answers again", TEST_TIMEOUT, || {
        let live = here.get(&format!("{WEB_PATH}&stale")).ok()?;
        let current = here.get(WEB_PATH).ok()?.json()?.as_array().map(Vec::len);
        let age = live.header("x-causeway-view-age");
        if (age, current) == (Some("0"), Some(2)) {
            Ok(())
        } else {
            Err(format!("{age:?} {current:?}"))
        }
    });
    wait("DNS without a warning", TEST_TIMEOUT, || {
        match dig(here, "web.service.dc2.consul.")?.ede {
            None => Ok(()),
            warning => Err(format!("{warning:?}")),
        }
    });
}

/// Takes up to 10 s, the timeout of calls to a frozen datacenter.
#[test]
fn a_frozen_datacenter_costs_the_others_nothing() {
    let mut federation = Federation::prepare("frozen", 2, 1);
    for node in &mut federation.nodes {
        node.start_quietly();
    }
    federation.settle();
    let here = federation.agent("dc1");
    for name in ["consul.service.consul.", "consul.service.dc2.consul."] {
        wait("warm names", TEST_TIMEOUT, || match dig(here, name)? {
            response if response.ttls.len() == 1 => Ok(()),
            response => Err(format!("{}", response.code)),
        });
    }

    let near: Vec<&Node> = federation.nodes.iter().filter(|n| n.dc == "dc1").collect();
    let frozen = federation.node("dc2-server-1");
    // Local names are answered throughout.
    let flood = |calls: usize| -> Vec<(u16, String)> {
        std::thread::scope(|scope| {
            let calls: Vec<_> = (0..calls)
                .map(|i| {
                    scope.spawn(move || {
                        let answer = here.get(&format!("/v1/kv/key{i}?dc=dc2"));
                        (answer.code, answer.text())
                    })
                })
                .collect();
            while calls.iter().any(|c| !c.is_finished()) {
                assert_eq!(dig(here, "consul.service.consul.").unwrap().ttls.len(), 1);
                causeway_testkit::harness::poll_delay();
            }
            calls.into_iter().map(|c| c.join().unwrap()).collect()
        })
    };

    // A first round, so that the second one measures growth without warm-up.
    let answers = flood(150);
    assert!(answers.iter().all(|(code, _)| *code == 404), "{answers:?}");
    let before: Vec<u64> = near.iter().map(|n| resident_kib(n)).collect();
    let child = frozen.child.as_ref().unwrap();
    causeway_testkit::harness::signal(child, "STOP");

    // A thread stops when it is next scheduled.
    wait("every thread to stand still", TEST_TIMEOUT, || {
        let Ok(threads) = std::fs::read_dir(format!("/proc/{}/task", child.id())) else {
            return Ok(());
        };
        let runs = threads.flatten().any(|thread| {
            let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
            stat.rsplit(") ")
                .next()
                .is_some_and(|state| !state.starts_with('T'))
        });
        if runs { Err("not yet".into()) } else { Ok(()) }
    });

    let answers = flood(150);
    let after: Vec<u64> = near.iter().map(|n| resident_kib(n)).collect();
    // The remote view is still served, although the server went silent.
    let far = dig(here, "consul.service.dc2.consul.").unwrap();
    assert_eq!((far.code, far.ttls.len()), (ResponseCode::NoError, 1));
    causeway_testkit::harness::signal(frozen.child.as_ref().unwrap(), "CONT");
    for (code, text) in &answers {
        assert_eq!(*code, 500, "{text}");
    }
    for (before, after) in before.iter().zip(&after) {
        assert!(
            *after < before + 16_384,
            "memory of those who ask: {before} to {after} KiB"
        );
    }
    wait(
        "the datacenter to answer again",
        TEST_TIMEOUT,
        || match here.get("/v1/kv/key?dc=dc2").code {
            404 => Ok(()),
            code => Err(format!("{code}")),
        },
    );
}

#[test]
fn without_a_quorum_here_remote_and_cached_reads_go_on() {
    let mut federation = Federation::prepare("quorum", 2, 2);
    // Consul's default multiplier: a pause of a busy machine must not trigger an election in the
    // datacenter that is read.
    federation.configure(|node| match node.dc.as_str() {
        "dc2" => json!({"performance": {"raft_multiplier": 5}}),
        _ => json!({}),
    });
    for node in &mut federation.nodes {
        node.start_quietly();
    }
    federation.settle();
    let leader = federation.leader("dc1");
    wait(
        "a warm name of this datacenter",
        TEST_TIMEOUT,
        || match federation
            .agent("dc1")
            .dig("consul.service.consul.", RecordType::SRV)?
        {
            reply if reply.answers.len() == 2 => Ok(()),
            reply => Err(format!("{reply:?}")),
        },
    );

    federation.node_mut(&leader).kill();
    let here = federation.agent("dc1");
    wait("the quorum to be lost", TEST_TIMEOUT, || {
        let answer = http::request(here.http, "GET", "/v1/kv/a", b"");
        // On a busy machine, a read may time out before the server knows that it has no leader.
        let lost = answer.code == 500 && answer.text().contains("leader");
        if lost {
            Ok(())
        } else {
            Err(format!("{} {}", answer.code, answer.text()))
        }
    });

    // Remote reads: current, cold and warm. Local reads: only stale ones.
    assert_eq!(here.get("/v1/kv/a?dc=dc2").code, 404);
    assert_eq!(
        here.get("/v1/health/service/consul?dc=dc2&consistent")
            .json()
            .unwrap()
            .as_array()
            .map(Vec::len),
        Some(2)
    );
    assert_eq!(
        here.lookup("consul.service.dc2.consul.", RecordType::SRV)
            .answers
            .len(),
        2
    );
    assert!(
        !here
            .dig("consul.service.consul.", RecordType::A)
            .unwrap()
            .answers
            .is_empty()
    );

    for path in [
        "/v1/health/service/consul?stale",
        "/v1/health/service/consul?cached",
        "/v1/kv/a?stale",
    ] {
        let answer = here.get(path);
        assert!(
            matches!(answer.code, 200 | 404),
            "{path}: {} {}",
            answer.code,
            answer.text()
        );
    }
}

#[test]
fn a_setting_turns_streamed_queries_off() {
    let mut federation = Federation::prepare("streamed", 1, 1);
    federation.configure(|node| json!({"use_streaming_backend": node.name != "dc1-agent"}));
    federation.extend_rpc_timeouts();
    federation.nodes.iter_mut().for_each(Node::start_quietly);
    federation.settle();
    let (on, off) = (federation.node("dc1-server-1"), federation.agent("dc1"));
    (0..8).for_each(|instance| register(on, instance));
    let is_streamed = |node: &Node| -> Result<bool, String> {
        let answer = node.get("/v1/health/service/web?index=1");
        assert_eq!(answer.json()?.as_array().unwrap().len(), 8);
        Ok(answer.header("x-consul-query-backend") == Some("streaming"))
    };
    wait("a response from a view", TEST_TIMEOUT, || {
        is_streamed(on)?
            .then_some(())
            .ok_or("the server answered".to_owned())
    });
    assert!(!wait("a response", TEST_TIMEOUT, || is_streamed(off)));
}
