//! All certificates of a federation expire at once (the wall clocks of all machines jump by 400
//! days), links break meanwhile, and the certificates become valid again (the clocks jump back).
//! Each datacenter keeps answering for itself.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use causeway_testkit::harness::{self, Federation, Node, TEST_TIMEOUT, wait};
use hickory_proto::rr::RecordType;

use crate::datacenter::{Knob, shim};

const CLOCK_JUMP_NS: i64 = 400 * 24 * 3600 * 1_000_000_000;

fn turn_all(control: &Path, value: i64) {
    let file = fs::File::options().write(true).open(control).unwrap();
    file.write_all_at(&value.to_ne_bytes(), Knob::Day as u64 * 8)
        .unwrap();
}

fn read(node: &Node, path: &str, expected: &str) -> Result<(), String> {
    let answer = harness::http::request(node.http, "GET", path, b"");
    if answer.code == 200 && answer.text() == expected {
        Ok(())
    } else {
        Err(format!("{} {}", answer.code, answer.text()))
    }
}

/// Asserts a datacenter's own answers: DNS from a view, HTTP from its agent and its server.
fn local(federation: &Federation, dc: &str) -> Result<(), String> {
    for node in [
        federation.agent(dc),
        federation.node(&format!("{dc}-server-1")),
    ] {
        read(node, "/v1/kv/own?raw", dc).map_err(|e| format!("{}: {e}", node.name))?;
    }
    let reply = federation
        .agent(dc)
        .dig("web.service.consul.", RecordType::SRV)?;
    if reply.ports() == [80] {
        Ok(())
    } else {
        Err(format!("{reply:?}"))
    }
}

/// Indexes of a datacenter's catalog and keys, which change with each write.
fn indexes(federation: &Federation, dc: &str) -> [u64; 3] {
    let server = federation.node(&format!("{dc}-server-1"));
    ["/v1/catalog/nodes", "/v1/health/service/web", "/v1/kv/own"]
        .map(|path| server.get(path).index())
}

#[test]
fn all_certificates_expire_at_once_and_come_back() {
    let mut federation = Federation::prepare("expiry", 2, 1);
    let library = shim(&federation.dir.0).unwrap();
    let control = federation.dir.0.join("control");
    fs::write(&control, [0; 48]).unwrap();
    for node in &mut federation.nodes {
        let data = node.dir.join("data");
        for (name, value) in [
            ("LD_PRELOAD", &library),
            ("FAULTS_CONTROL", &control),
            ("FAULTS_DIR", &data),
        ] {
            node.env
                .push((name.to_owned(), value.to_string_lossy().into_owned()));
        }
        node.launch("info");
    }

    federation.settle();
    for dc in ["dc1", "dc2"] {
        let agent = federation.agent(dc);
        agent.put("/v1/kv/own", dc).ok().unwrap();
        agent
            .put("/v1/agent/service/register", r#"{"Name":"web","Port":80}"#)
            .ok()
            .unwrap();
        wait("the datacenter's own answers", TEST_TIMEOUT, || {
            local(&federation, dc)
        });
    }

    let far =
        |federation: &Federation| read(federation.agent("dc1"), "/v1/kv/own?raw&dc=dc2", "dc2");
    wait("the other datacenter's answer", TEST_TIMEOUT, || {
        far(&federation)
    });
    let before = ["dc1", "dc2"].map(|dc| indexes(&federation, dc));

    // They expire, and the link breaks, so that it has to be established again. A frozen gateway's
    // links time out within 8 s.
    turn_all(&control, CLOCK_JUMP_NS);
    let gateway = federation.node("dc2-gateway").child.as_ref().unwrap();
    harness::signal(gateway, "STOP");
    let mut rounds = 0;
    let mut refused = false;
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(15) || !refused {
        assert!(
            began.elapsed() < TEST_TIMEOUT,
            "the link does not break: nothing is tried"
        );
        if began.elapsed() > Duration::from_secs(8) && !refused {
            refused = far(&federation).is_err();
            harness::signal(gateway, "CONT");
        }
        for dc in ["dc1", "dc2"] {
            rounds += 1;
            local(&federation, dc)
                .unwrap_or_else(|e| panic!("{rounds}: {dc} ceased to answer of itself: {e}"));
        }
        harness::pace_until(Instant::now() + Duration::from_millis(100));
    }
    wait("a handshake that is refused", TEST_TIMEOUT, || {
        let refusals = |dc: &str| {
            let page = federation
                .node(&format!("{dc}-gateway"))
                .get("/v1/agent/metrics?format=prometheus")
                .text();
            page.lines()
                .any(|line| line.starts_with("causeway_gateway_handshakes_refused_total"))
        };
        if ["dc1", "dc2"].into_iter().any(refusals) {
            Ok(())
        } else {
            Err("no gateway refused any".to_owned())
        }
    });
    assert!(
        far(&federation).is_err(),
        "datacenters are linked by certificates that have expired"
    );
    assert_eq!(
        ["dc1", "dc2"].map(|dc| indexes(&federation, dc)),
        before,
        "something was written meanwhile"
    );

    turn_all(&control, 0);
    let began = Instant::now();
    wait("the link to be up again", TEST_TIMEOUT, || far(&federation));
    println!(
        "{rounds} rounds of local reads with all certificates expired; linked again after {:?}",
        began.elapsed()
    );
    for dc in ["dc1", "dc2"] {
        wait("the datacenter's own answers", TEST_TIMEOUT, || {
            local(&federation, dc)
        });
    }
    assert_eq!(
        ["dc1", "dc2"].map(|dc| indexes(&federation, dc)),
        before,
        "something was written when all came back"
    );
}
