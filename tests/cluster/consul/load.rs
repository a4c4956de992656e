//! The gateway of a Consul datacenter serves many names and watchers, and leaves connections of the
//! Consul agent to the other programs of its machine.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use causeway_testkit::harness::{Federation, Node, TEST_TIMEOUT, consul, wait};
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};

use super::{srv, start};

/// The most connections that the manual allows the gateway, of the 200 that Consul accepts.
const MAX_CONNECTIONS: usize = 120;
/// The interval at which the gateway reads a name again although it has seen no change.
const MAX_READ_INTERVAL: Duration = Duration::from_secs(120);

/// The server of the Consul datacenter and an agent of dc1, once that can read from it.
fn ends(federation: &Federation) -> (&Node, &Node) {
    let (theirs, ours) = (federation.node("dc2-server-1"), federation.agent("dc1"));
    wait("a leader", TEST_TIMEOUT, || {
        theirs.put("/v1/kv/a", "1").ok()
    });
    wait("a link", TEST_TIMEOUT, || ours.get("/v1/kv/a?dc=dc2").ok());
    (theirs, ours)
}

/// Asserts that the server has connections to spare, counting those that only its client closed.
fn is_open_to_others(theirs: &Node, ours: &Node) {
    const ESTABLISHED: &str = "01";
    const CLOSE_WAIT: &str = "08";
    let local = format!("0100007F:{:04X}", theirs.http);
    let sockets = std::fs::read_to_string("/proc/net/tcp").unwrap();
    // A socket may be listed twice while the table changes.
    let clients: std::collections::BTreeSet<&str> = sockets
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>())
        .filter(|row| row[1] == local && [ESTABLISHED, CLOSE_WAIT].contains(&row[3]))
        .map(|row| row[2])
        .collect();
    assert!(
        (1..=MAX_CONNECTIONS).contains(&clients.len()),
        "{} connections",
        clients.len()
    );
    assert_eq!(theirs.get("/v1/kv/a?raw").text(), "1");
    assert_eq!(ours.get("/v1/kv/a?raw&dc=dc2").text(), "1");
}

fn node_of(service: usize) -> String {
    format!("host-{}", service / 20)
}

fn instance(service: usize, port: u16) -> Value {
    let name = format!("s{service}");
    json!({"Service": {"Verb": "set", "Node": node_of(service), "Service": {"ID": name, "Service": name, "Port": port}}})
}

fn check(node: &str, service_id: &str, status: &str) -> Value {
    let id = format!("up-{service_id}");
    let check =
        json!({"Node": node, "CheckID": id, "Name": id, "ServiceID": service_id, "Status": status});
    json!({"Check": {"Verb": "set", "Check": check}})
}

fn apply(at: &Node, operations: &[Value]) {
    for part in operations.chunks(64) {
        at.put("/v1/txn", &json!(part).to_string()).ok().unwrap();
    }
}

fn serves_services(name: &str, consul: Option<&str>, count: usize) {
    let federation = start(name, consul);
    let (theirs, ours) = ends(&federation);
    let mut operations = Vec::new();
    for n in 0..count {
        if n % 20 == 0 {
            operations.push(json!({"Node": {"Verb": "set", "Node": {"Node": node_of(n), "Address": "192.0.2.1"}}}));
        }
        operations.extend([
            instance(n, 80),
            check(&node_of(n), &format!("s{n}"), "passing"),
        ]);
    }
    apply(theirs, &operations);

    let dns_name = |n: usize| format!("s{n}.service.dc2.consul");
    // One agent keeps at most 4,096 views, so the gateway's own DNS port takes the first names.
    let gateway = federation.node("dc2-gateway");
    let asker = |n: usize| if n + 1200 < count { gateway } else { ours };
    let began = Instant::now();
    std::thread::scope(|scope| {
        srv(asker(0), &dns_name(0), 1);
        for first in 0..4 {
            scope.spawn(move || {
                (first..count)
                    .step_by(4)
                    .for_each(|n| srv(asker(n), &dns_name(n), 1))
            });
        }
    });
    println!("{count} names were resolved in {:?}", began.elapsed());
    is_open_to_others(theirs, ours);

    // The first names have a blocking query each, and the last ones do not.
    for n in [0, count - 21, count - 1] {
        let (node, id, began) = (node_of(n), format!("s{n}"), Instant::now());
        apply(theirs, &[instance(n, 81)]);
        wait("the new port", TEST_TIMEOUT, || {
            let ports = asker(n).dig(&dns_name(n), RecordType::SRV)?.ports();
            (ports == [81]).then_some(()).ok_or(format!("{ports:?}"))
        });
        for service_id in [id.as_str(), ""] {
            for (status, answers) in [("critical", 0), ("passing", 1)] {
                apply(theirs, &[check(&node, service_id, status)]);
                srv(asker(n), &dns_name(n), answers);
            }
        }
        println!("five changes of {id} arrived in {:?}", began.elapsed());
        assert!(
            began.elapsed() < MAX_READ_INTERVAL,
            "no change woke the view"
        );
    }

    let path = format!("/v1/health/service/s{}?dc=dc2", count - 2);
    let blocking = format!("{path}&wait=10m&index={}", ours.get(&path).index());
    let mut watcher = send(ours, &blocking, Duration::from_millis(500));
    assert!(watcher.read(&mut [0]).is_err(), "nothing has changed");
    apply(theirs, &[instance(count - 2, 4711)]);
    assert!(response(watcher).contains("4711"));
    is_open_to_others(theirs, ours);
}

/// Sends a request, whose response is awaited for `patience`.
fn send(to: &Node, path: &str, patience: Duration) -> TcpStream {
    let mut stream = TcpStream::connect(("127.0.0.1", to.http)).unwrap();
    stream.set_read_timeout(Some(patience)).unwrap();
    let head = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    stream.write_all(head.as_bytes()).unwrap();
    stream
}

fn response(mut stream: TcpStream) -> String {
    let mut text = String::new();
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    stream.read_to_string(&mut text).unwrap();
    text
}

fn missing_keys_are_awaited(name: &str, consul: Option<&str>) {
    let federation = start(name, consul);
    let (theirs, ours) = ends(&federation);
    for path in ["/v1/kv/new?", "/v1/kv/new/?recurse", "/v1/kv/new/?keys"] {
        let index = ours.get(&format!("{path}&dc=dc2")).index();
        let began = Instant::now();
        let answer = ours.get(&format!("{path}&dc=dc2&index={index}&wait=300ms"));
        assert_eq!(
            (answer.code, answer.index()),
            (404, theirs.get(path).index()),
            "{path}"
        );
        assert!(began.elapsed() >= Duration::from_millis(300), "{path}");
    }

    // These are more watchers than the gateway has connections for.
    let index = ours.get("/v1/kv/new?dc=dc2").index();
    let path = |n| format!("/v1/kv/new/{n}?dc=dc2&raw&index={index}&wait=10m");
    let mut watchers: Vec<_> = (0..160)
        .map(|n| send(ours, &path(n), Duration::from_millis(10)))
        .collect();
    for watcher in &mut watchers {
        assert!(watcher.read(&mut [0]).is_err(), "nothing has changed");
    }
    is_open_to_others(theirs, ours);

    let set = |n| json!({"KV": {"Verb": "set", "Key": format!("new/{n}"), "Value": "aGVyZQ=="}});
    apply(theirs, &(0..160).map(set).collect::<Vec<_>>());
    for watcher in watchers {
        // Any write ends the wait for a missing key, in Consul as well.
        let text = response(watcher);
        assert!(
            text.ends_with("here") || text.starts_with("HTTP/1.1 404"),
            "{text}"
        );
    }
}

#[test]
fn more_names_than_connections_are_followed() {
    serves_services("consul-names", None, 300);
}

#[test]
#[ignore = "needs Consul"]
fn five_thousand_services_of_consul_are_followed() {
    serves_services("consul-names-real", Some(&consul()), 5000);
}

#[test]
fn watchers_of_missing_keys_wait() {
    missing_keys_are_awaited("consul-missing", None);
}

#[test]
#[ignore = "needs Consul"]
fn watchers_of_keys_that_consul_lacks_wait() {
    missing_keys_are_awaited("consul-missing-real", Some(&consul()));
}

#[test]
#[ignore = "needs Consul"]
fn abandoned_queries_lock_nobody_out_of_consul() {
    let federation = start("consul-abandoned", Some(&consul()));
    let (theirs, ours) = ends(&federation);
    let index = theirs.get("/v1/kv/a").index();
    // Each has its own key, since an agent combines equal queries.
    let path = |n| format!("/v1/kv/absent/{n}?dc=dc2&wait=10m&index={index}");
    for first in (0..300).step_by(50) {
        let watchers: Vec<_> = (first..first + 50)
            .map(|n| send(ours, &path(n), Duration::from_millis(10)))
            .collect();
        for mut watcher in &watchers {
            assert!(watcher.read(&mut [0]).is_err(), "nothing has changed");
        }
        drop(watchers);
        is_open_to_others(theirs, ours);
    }
}
