//! Rows 14, 16 and 17 of the printed table: ten thousand blocking queries, the failure of one of
//! thirty agents, and a hundred thousand instances.

use std::time::{Duration, Instant};

use causeway_testkit::bare::Bare;
use causeway_testkit::harness::http::Answer;
use causeway_testkit::harness::{NodeKind, wait};
use causeway_testkit::table::{Table, quantile};
use causeway_testkit::usage::{self, rss_kb as kb};
use serde_json::json;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::setting;
use crate::subject::Datacenter;
use causeway_testkit::client::{Conn, put_all};

const SINGLE_WAITER_ROW: &str = "14 memory of one who waits for a key of its own, at all servers";

fn server_ports(datacenter: &Datacenter) -> Vec<u16> {
    datacenter
        .nodes()
        .iter()
        .filter(|n| n.role == NodeKind::Server)
        .map(|n| n.http)
        .collect()
}

/// Starts this number of blocking queries, distributed among these ports, each on its own
/// connection. The tasks return the time and the size of the response.
async fn wait_all(
    ports: &[u16],
    count: usize,
    path: impl Fn(usize) -> String,
) -> JoinSet<(Instant, usize)> {
    let mut tasks = JoinSet::new();
    for n in 0..count {
        let path = path(n);
        let port = ports[n % ports.len()];
        tasks.spawn(async move {
            let mut conn = Conn::open(port).await.expect("a connection");
            let first = conn.call("GET", &path, b"").await.expect("an answer").index;
            let answer = conn
                .call("GET", &format!("{path}?index={first}&wait=300s"), b"")
                .await;
            (Instant::now(), answer.expect("an answer").bytes)
        });
        // Open connections in batches, so that the backlog of the listener does not overflow.
        if tasks.len() % 64 == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    // Wait until all blocking queries have reached the servers.
    tokio::time::sleep(Duration::from_secs(4)).await;
    tasks
}

/// Row 14: the latency of a change, and the memory per blocking query, if all of them wait for the
/// same service.
pub fn readers(runtime: &Runtime, table: &mut Table, datacenter: &Datacenter) {
    let count = setting("READERS", 10_000);
    let servers = datacenter.server_pids();
    let path = "/v1/health/service/watched";
    let change = |port: u16| {
        json!({"Node": "watched", "Address": "10.0.0.1", "Service": {"Service": "watched", "Port": port}}).to_string()
    };
    datacenter
        .leader()
        .put("/v1/catalog/register", &change(1))
        .ok()
        .unwrap();
    let before = kb(&servers);
    let (times, bytes, waiting) = runtime.block_on(async {
        let mut tasks = wait_all(&server_ports(datacenter), count, |_| path.to_owned()).await;
        let waiting = kb(&servers);
        let at = Instant::now();
        let mut writer = Conn::open(datacenter.leader().http)
            .await
            .expect("a connection");
        let body = change(2);
        let written = writer
            .call("PUT", "/v1/catalog/register", body.as_bytes())
            .await
            .expect("an answer");
        assert_eq!(written.code, 200);
        let mut times = Vec::new();
        let mut bytes = 0;
        while let Some(done) = tasks.join_next().await {
            let (when, size) = done.expect("a reader");
            times.push(when.saturating_duration_since(at).as_secs_f64());
            bytes += size;
        }
        (times, bytes, waiting)
    });
    let row = format!("14 one change to {count} waiting readers");
    table.add(
        &format!("{row}: the last"),
        "s",
        false,
        datacenter.kind(),
        quantile(&times, 1.0),
    );
    table.add(
        "14 bytes a reader",
        "bytes",
        false,
        datacenter.kind(),
        bytes as f64 / count as f64,
    );
    let each = (waiting - before) / count as f64;
    table.add(
        "14 memory of one who waits, at all servers",
        "kB",
        false,
        datacenter.kind(),
        each,
    );
}

/// The second part of row 14: the memory per blocking query if each waits for a different key, so
/// that nothing can be shared. Requires a new datacenter.
pub fn loners(runtime: &Runtime, table: &mut Table, datacenter: &Datacenter) {
    table.add(
        SINGLE_WAITER_ROW,
        "kB",
        false,
        datacenter.kind(),
        loner_kb(
            runtime,
            &datacenter.server_pids(),
            &server_ports(datacenter),
        ),
    );
}

/// The limit of that: the memory of a connection to bare hyper whose request waits.
pub fn bare_waiters(runtime: &Runtime, table: &mut Table) {
    let absent = Answer {
        code: 404,
        headers: Vec::new(),
        body: Vec::new(),
    };
    let servers = [(); 3].map(|()| Bare::http(&absent));
    let pids = servers.each_ref().map(Bare::pid);
    let ports = servers.each_ref().map(|server| server.addr.port());
    table.add(
        SINGLE_WAITER_ROW,
        "kB",
        false,
        "floor",
        loner_kb(runtime, &pids, &ports),
    );
}

fn loner_kb(runtime: &Runtime, servers: &[u32], ports: &[u16]) -> f64 {
    let count = setting("READERS", 10_000);
    let before = kb(servers);
    let waiting = runtime.block_on(async {
        // Dropping the tasks closes their connections.
        let _tasks = wait_all(ports, count, |n| format!("/v1/kv/own/{n}")).await;
        kb(servers)
    });
    (waiting - before) / count as f64
}

/// A thousand services that an agent subscribes to: the memory of each on the agent and servers,
/// and the latency of a change.
pub fn views(runtime: &Runtime, table: &mut Table, datacenter: &Datacenter) {
    let count = setting("VIEWS", 1_000);
    let service = move |n: usize, port: usize| {
        let body = json!({
            "Node": "viewed", "Address": "10.0.0.1",
            "Service": {"ID": format!("viewed-{n}"), "Service": format!("viewed-{n}"), "Port": port},
        });
        (
            "/v1/catalog/register".to_owned(),
            body.to_string().into_bytes(),
        )
    };
    runtime.block_on(put_all(datacenter.leader().http, 16, count, move |n| {
        service(n, 1)
    }));
    let agent = datacenter.agent();
    let servers = datacenter.server_pids();
    let before = [kb(&[agent.pid()]), kb(&servers)];
    let shown = async |conn: &mut Conn, n: usize| {
        let path = format!("/v1/health/service/viewed-{n}?cached");
        conn.call("GET", &path, b"").await.expect("an answer")
    };
    runtime.block_on(async {
        let mut conn = Conn::open(agent.http).await.expect("a connection");
        for n in 0..count {
            shown(&mut conn, n).await;
        }
    });
    let after = [kb(&[agent.pid()]), kb(&servers)];

    for (name, (after, before)) in ["the agent", "all servers"]
        .into_iter()
        .zip(after.into_iter().zip(before))
    {
        table.add(
            &format!("memory of a view at {name}"),
            "kB",
            false,
            datacenter.kind(),
            (after - before) / count as f64,
        );
    }

    let times: Vec<f64> = runtime.block_on(async {
        let mut conn = Conn::open(agent.http).await.expect("a connection");
        let mut writer = Conn::open(datacenter.leader().http)
            .await
            .expect("a connection");
        let mut times = Vec::new();
        for n in (0..count).step_by(10) {
            let old = shown(&mut conn, n).await.index;
            let ((path, body), at) = (service(n, 2), Instant::now());
            assert_eq!(
                writer
                    .call("PUT", &path, &body)
                    .await
                    .expect("an answer")
                    .code,
                200
            );
            while shown(&mut conn, n).await.index == old {
                assert!(
                    at.elapsed() < Duration::from_secs(20),
                    "a view does not change"
                );
            }
            times.push(at.elapsed().as_secs_f64() * 1e3);
        }
        times
    });
    let row = format!("a change to one of {count} views of an agent, from the write's start, p50");
    table.add(&row, "ms", false, datacenter.kind(), quantile(&times, 0.5));
}

/// Row 17.
pub fn registrations(runtime: &Runtime, table: &mut Table, datacenter: &Datacenter) {
    let count = setting("INSTANCES", 100_000);
    let leader = datacenter.leader();
    for (name, pid) in [
        ("agent", datacenter.agent().pid()),
        ("leader", leader.pid()),
    ] {
        let row = format!("17 memory of an idle {name}");
        table.add(&row, "MB", false, datacenter.kind(), kb(&[pid]) / 1024.0);
        let own = usage::status_kb(pid, "RssAnon") / 1024.0;
        table.add(
            &format!("{row}, without pages of files"),
            "MB",
            false,
            datacenter.kind(),
            own,
        );
    }

    let disk = usage::disk_mb(&leader.dir.join("data"));
    table.add(
        "17 data directory of an idle leader",
        "MB",
        false,
        datacenter.kind(),
        disk,
    );

    let before = kb(&[leader.pid()]);
    let registration = |n: usize| {
        let body = json!({
            "Node": format!("node-{}", n % 1000), "Address": format!("10.{}.{}.1", n % 1000 / 250, n % 250), "SkipNodeUpdate": n >= 1000,
            "Service": {"ID": format!("s-{n}"), "Service": format!("service-{}", n % 500), "Port": 1 + n % 60_000, "Tags": ["v1"]},
            "Check": {"CheckID": format!("c-{n}"), "Name": "alive", "Status": "passing", "ServiceID": format!("s-{n}")},
        });
        (
            "/v1/catalog/register".to_owned(),
            body.to_string().into_bytes(),
        )
    };
    let load = || runtime.block_on(put_all(leader.http, 64, count, registration));
    let ((rate, cpu), busy) = usage::busy(|| usage::measured(&datacenter.server_pids(), load));
    table.add(
        "17 registrations of an instance with a check",
        "registrations/s",
        true,
        datacenter.kind(),
        rate,
    );
    table.add(
        "17 CPU of all servers for one",
        "ms",
        false,
        datacenter.kind(),
        cpu * 1e3 / count as f64,
    );
    table.add("17 the cores are busy", "%", false, datacenter.kind(), busy);
    let growth = kb(&[leader.pid()]) - before;
    table.add(
        "17 memory of the leader for an instance",
        "kB",
        false,
        datacenter.kind(),
        growth / count as f64,
    );
    table.add(
        "17 memory of the leader then",
        "MB",
        false,
        datacenter.kind(),
        kb(&[leader.pid()]) / 1024.0,
    );
    let disk = usage::disk_mb(&leader.dir.join("data"));
    table.add(
        "17 data directory of the leader then",
        "MB",
        false,
        datacenter.kind(),
        disk,
    );
}

/// Row 16: the time until all nodes have detected the failure of an agent, and have removed its
/// service from DNS.
pub fn failure(table: &mut Table, consul: Option<&str>) {
    let agents = setting("AGENTS", 30);
    let mut datacenters = vec![Datacenter::causeway("failure-ours", agents)];
    if let Some(bin) = consul {
        datacenters.push(Datacenter::consul(bin, "failure-consul", agents));
    }
    for mut datacenter in datacenters {
        datacenter.start();
        let name = datacenter.last_mut().name.clone();
        let definition =
            json!({"Name": "mortal", "Port": 80, "Check": {"TTL": "1h", "Status": "passing"}});
        for node in datacenter.nodes().iter().rev().take(2) {
            node.put("/v1/agent/service/register", &definition.to_string())
                .ok()
                .unwrap();
        }
        wait("both instances in DNS", Duration::from_secs(20), || {
            let reply = datacenter
                .agent()
                .dig("mortal.service.consul.", hickory_proto::rr::RecordType::SRV)?;
            if reply.answers.len() == 2 {
                Ok(())
            } else {
                Err(format!("{reply:?}"))
            }
        });
        datacenter.last_mut().kill();
        let began = Instant::now();
        let mut left: Vec<usize> = (0..datacenter.nodes().len() - 1).collect();
        let mut first = None;
        while !left.is_empty() {
            assert!(
                began.elapsed() < Duration::from_secs(60),
                "{} do not know after a minute",
                left.len()
            );
            left.retain(|n| {
                let members = datacenter.nodes()[*n]
                    .get("/v1/agent/members")
                    .json()
                    .unwrap_or_default();
                let dead = |m: &serde_json::Value| m["Name"] == name.as_str() && m["Status"] == 4;
                !members.as_array().is_some_and(|m| m.iter().any(dead))
            });
            if first.is_none() && left.len() < datacenter.nodes().len() - 1 {
                first = Some(began.elapsed());
            }
        }
        let last = began.elapsed();
        let kind = datacenter.kind();
        table.add(
            "16 agent killed to the first observer",
            "s",
            false,
            kind,
            first.unwrap_or(last).as_secs_f64(),
        );
        table.add(
            "16 agent killed to the last observer",
            "s",
            false,
            kind,
            last.as_secs_f64(),
        );
        for node in datacenter
            .nodes()
            .iter()
            .filter(|n| n.child.is_some() && n.role == NodeKind::Agent)
        {
            wait("one instance in DNS", Duration::from_secs(60), || {
                let reply =
                    node.dig("mortal.service.consul.", hickory_proto::rr::RecordType::SRV)?;
                if reply.answers.len() == 1 {
                    Ok(())
                } else {
                    Err(format!("{reply:?}"))
                }
            });
        }
        table.add(
            "16 agent killed to out of DNS everywhere",
            "s",
            false,
            kind,
            began.elapsed().as_secs_f64(),
        );
    }
}
