//! Floods: the process survives, grows by at most 64 MiB, keeps answering local DNS clients, and
//! serves all requests afterwards. The row `floods` of `benches/figures` measures latencies.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use causeway_testkit::floods::*;
use causeway_testkit::harness::target::{Target, resident_kib};
use causeway_testkit::harness::{Federation, TEST_TIMEOUT, wait};
use hickory_proto::op::Message;
use hickory_proto::rr::RecordType;
use hickory_proto::rr::rdata::opt::{EdnsCode, EdnsOption};
use serde_json::{Value, json};

/// Allowed growth of the process's memory during a flood.
const MAX_GROWTH_KIB: u64 = 64 << 10;

fn light(what: &str, seen: &FloodImpact) {
    assert!(
        seen.more_kib <= MAX_GROWTH_KIB,
        "{what}: {} KiB more than before",
        seen.more_kib
    );
}

#[test]
fn floods_of_http2_frames_end_their_connection_and_nothing_else() {
    let mut target = Target::start_with("flood-http2", &json!({}));
    type Flood = fn(&Target) -> Vec<std::net::TcpStream>;
    for (what, flood) in [
        ("rapid reset", rapid_reset as Flood),
        ("CONTINUATION", endless_headers),
        ("empty frames", empty_frames),
    ] {
        let (connections, seen) = during(&target, || flood(&target));
        light(what, &seen);
        drop(connections);
        target.answers();
    }
    target.stands(64);
}

#[test]
fn calls_that_are_cancelled_together_do_not_end_their_connection() {
    let target = Target::start_with("cancelled", &json!({}));
    assert!(survives_cancelled_calls(&target, 1000));
}

#[test]
fn thousands_of_idle_and_slow_connections_leave_room_for_others() {
    let mut target = Target::start_with("flood-idle", &json!({}));
    let (connections, seen) = during(&target, || {
        let connections = idle_connections(&target, 4000);
        // The limits do not apply to local clients.
        target.answers();
        connections
    });
    light("idle and slow connections", &seen);
    drop(connections);
    target.stands(64);
}

#[test]
fn a_storm_of_handshakes_passes() {
    let federation = Federation::start_quietly("flood-tls", 2, 1);
    let hello = client_hello();
    for name in ["dc1-server-1", "dc1-gateway"] {
        let node = federation.node(name);
        let before = resident_kib(node);
        let port = if node.wan != 0 && name.ends_with("gateway") {
            node.wan
        } else {
            node.rpc
        };
        let mut max = 0;
        let mut begun = 0;
        let mut connections = Vec::new();
        for n in 0..2000_usize {
            let ip = Ipv4Addr::new(127, 0, 2, 1 + u8::try_from(n % 50).unwrap());
            let Some(mut stream) = from(ip, port) else {
                continue;
            };
            if stream.write_all(&hello).is_ok() {
                begun += 1;
            }
            connections.push(stream);
            // Most connections are closed before the server answers, some wait.
            if connections.len() > 200 {
                connections.drain(..150);
            }
            max = max.max(if n % 100 == 0 { resident_kib(node) } else { 0 });
        }
        // The kernel has queued most of them, and the node accepts them in their order.
        wait("the answer to a last handshake", TEST_TIMEOUT, || {
            let mut last = from(Ipv4Addr::new(127, 0, 3, 1), port).ok_or("no connection")?;
            last.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
            let answer = last.write_all(&hello).and_then(|()| last.read(&mut [0]));
            answer.map_err(|error| error.to_string())
        });
        max = max.max(resident_kib(node));
        drop(connections);
        wait("the other datacenter's answer", TEST_TIMEOUT, || {
            let answer = federation
                .agent("dc1")
                .get("/v1/catalog/nodes?dc=dc2")
                .ok()?;
            if answer
                .json()?
                .as_array()
                .is_some_and(|nodes| !nodes.is_empty())
            {
                Ok(())
            } else {
                Err(answer.text())
            }
        });
        wait("a write", TEST_TIMEOUT, || {
            federation.agent("dc1").put("/v1/kv/after", "x").ok()
        });
        wait("the process itself", TEST_TIMEOUT, || {
            federation.node(name).get("/v1/agent/self").ok()
        });
        let more = max.saturating_sub(before);
        assert!(
            begun > 1000 && more <= MAX_GROWTH_KIB,
            "{name}: {begun} handshakes, {more} KiB more"
        );
    }
}

fn query(socket: &UdpSocket, question: &Message) -> (Message, usize) {
    socket.send(&question.to_vec().unwrap()).unwrap();
    let mut buffer = [0; 65_535];
    let len = socket.recv(&mut buffer).unwrap();
    (Message::from_vec(&buffer[..len]).unwrap(), len)
}

fn metric(target: &Target, name: &str) -> f64 {
    let text = target
        .node
        .get("/v1/agent/metrics?format=prometheus")
        .text();
    text.lines()
        .filter(|l| l.starts_with(name))
        .filter_map(|l| l.rsplit(' ').next()?.parse::<f64>().ok())
        .sum()
}

/// DNS reflection: queries with spoofed addresses. 127.0.3.0/24 is the victim, since only 127.0.0.1
/// is trusted here.
#[test]
fn questions_in_others_names_bring_them_next_to_nothing() {
    let mut target = Target::start_with(
        "flood-dns",
        &json!({
            "dns_config": {"udp_trusted": ["127.0.0.1/32"], "udp_rate_limit": 200},
            "telemetry": {"prometheus_retention_time": "60s"},
        }),
    );
    for n in 0..50 {
        let service = json!({"Name": "web", "ID": format!("web-{n}"), "Port": 8000 + n, "Address": format!("10.0.0.{n}")});
        target
            .node
            .put("/v1/agent/service/register", &service.to_string())
            .ok()
            .unwrap();
    }
    wait("all fifty in the catalog", TEST_TIMEOUT, || {
        match target.node.get("/v1/health/service/web").json()? {
            Value::Array(all) if all.len() == 50 => Ok(()),
            other => Err(other.to_string().len().to_string()),
        }
    });
    assert!(
        !target
            .node
            .lookup("web.service.consul.", RecordType::SRV)
            .answers
            .is_empty()
    );

    // Single queries: large responses are truncated to ten times the query, ANY gets no records,
    // TCP gets everything.
    let one = victim(&target, 1);
    let large = question("web.service.consul.", RecordType::SRV, None);
    for (request, times) in [
        (&large, 10),
        (&question("web.service.consul.", RecordType::ANY, None), 1),
    ] {
        let (answer, len) = query(&one, request);
        assert!(
            answer.metadata.truncation && answer.answers.is_empty() == (times == 1),
            "{answer:?}"
        );
        assert!(
            len <= request.to_vec().unwrap().len() * times,
            "{len} bytes"
        );
    }

    let (small, _) = query(&one, &question("one.node.consul.", RecordType::A, None));
    assert_eq!((small.answers.len(), small.metadata.truncation), (1, false));
    let mut tcp = from(Ipv4Addr::new(127, 0, 3, 1), target.node.dns).unwrap();
    let bytes = large.to_vec().unwrap();
    tcp.write_all(
        &[
            &u16::try_from(bytes.len()).unwrap().to_be_bytes()[..],
            &bytes,
        ]
        .concat(),
    )
    .unwrap();
    let mut length = [0; 2];
    tcp.read_exact(&mut length).unwrap();
    let mut whole = vec![0; usize::from(u16::from_be_bytes(length))];
    tcp.read_exact(&mut whole).unwrap();
    assert_eq!(Message::from_vec(&whole).unwrap().answers.len(), 50);

    // A DNS cookie proves the source address: its client gets all that fits a packet.
    let request = question("web.service.consul.", RecordType::SRV, Some(&[3; 8]));
    let (first, _) = query(&one, &request);
    let cookie = match first
        .edns
        .as_ref()
        .and_then(|edns| edns.option(EdnsCode::Cookie))
    {
        Some(EdnsOption::Unknown(_, cookie)) if first.metadata.truncation => cookie.clone(),
        other => panic!("no cookie: {other:?} {first:?}"),
    };
    assert_eq!((cookie.len(), &cookie[..8]), (24, &[3; 8][..]));

    let known = question("web.service.consul.", RecordType::SRV, Some(&cookie));
    let (answer, len) = query(&one, &known);
    assert!(
        answer.answers.len() > 5 && len <= 1232,
        "{} answers, {len} bytes",
        answer.answers.len()
    );
    let (stolen, len) = query(&victim(&target, 2), &known);
    let max = known.to_vec().unwrap().len() * 10 + 28;
    assert!(
        len <= max && stolen.metadata.truncation,
        "of another address it is none: {len} bytes"
    );

    target.resident_kib = resident_kib(&target.node);
    // A server that is short of processor time reads only a part of a flood: the system drops the
    // rest.
    wait("a thousand questions to be limited", TEST_TIMEOUT, || {
        let (flood, seen) = during(&target, || spoofed_questions(&target));
        light("spoofed DNS", &seen);
        assert!(flood.bytes_out <= flood.bytes_in * 2, "{flood:?}");
        // The rate limit is 200 a second for each network, with a burst of one second at either
        // end.
        let max = 200 * (usize::try_from(flood.time.as_secs()).unwrap() + 2);
        assert!(
            flood.questions > 2000 && flood.whole <= max,
            "{max} whole answers may be: {flood:?}"
        );
        let limited = metric(&target, "causeway_dns_udp_limited_total");
        if limited > 1000.0 {
            Ok(())
        } else {
            Err(format!("{limited} of {flood:?}"))
        }
    });

    // The server's socket buffer may still be full and drop queries.
    let proven = wait(
        "an answer for who shows a cookie while its network is flooded",
        TEST_TIMEOUT,
        || {
            let again = victim(&target, 1);
            again
                .set_read_timeout(Some(Duration::from_secs(2)))
                .unwrap();
            again.send(&known.to_vec().unwrap()).unwrap();
            let mut buffer = [0; 65_535];
            let len = again.recv(&mut buffer).map_err(|e| e.to_string())?;
            Message::from_vec(&buffer[..len]).map_err(|e| e.to_string())
        },
    );
    assert!(proven.answers.len() > 5, "{proven:?}");
    target.stands(64);
}
