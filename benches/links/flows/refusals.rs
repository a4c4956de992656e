//! Connections that must be refused or closed.

use std::io::{ErrorKind, Read};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::Instant;

use causeway_testkit::harness::{self, short_poll_delay, wait};
use serde_json::json;

use super::load::{RESET, connect, round_trip};
use super::table::{Goal, Table};
use super::{FLOW_TIMEOUT, PORT, Route, exports, number, virtual_address};
use crate::subject::Subject;

/// Concurrent lookups.
const CONCURRENCY: usize = 16;

/// Returns the milliseconds until a connection is refused, or `None` if it is not.
fn refusal(at: SocketAddr) -> Option<f64> {
    let began = Instant::now();
    let refused = TcpStream::connect(at).is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused);
    refused.then(|| began.elapsed().as_secs_f64() * 1000.0)
}

/// Connections to ports without a service, and to services that were deregistered.
pub(super) fn refused(subject: &Subject, route: &Route, table: &mut Table) {
    let nothing = SocketAddr::new(route.at.ip(), PORT + 1);
    let took = subject
        .within("dc1", || refusal(nothing))
        .unwrap_or(f64::NAN);
    table.add(
        Goal(11, "1"),
        "nothing there: refused after, ms",
        route,
        took,
    );

    subject.register("dc2-agent", "web", PORT);
    let web = SocketAddr::new(virtual_address(subject, "web.service.dc2.consul."), PORT);
    let agent = subject.node("dc2-agent");
    subject
        .within("dc2", || agent.put("/v1/agent/service/deregister/web", ""))
        .ok()
        .unwrap();
    let began = Instant::now();
    while subject.within("dc1", || refusal(web)).is_none() && began.elapsed() < FLOW_TIMEOUT {
        short_poll_delay();
    }
    table.add(
        Goal(11, "2"),
        "the last instance gone: refused after, s",
        route,
        began.elapsed().as_secs_f64(),
    );
}

fn rule(subject: &Subject, verb: &str) {
    let done = subject
        .within("dc1", || {
            Command::new(harness::causeway())
                .args(["reach", verb])
                .status()
        })
        .unwrap();
    assert!(done.success(), "reach {verb}");
}

/// With the firewall rule, an application can listen on a port of all addresses, even if many
/// remote services use the same port.
pub(super) fn beside_local(subject: &Subject, route: &Route, table: &mut Table) {
    let names: Vec<String> = (0..number("SERVICES", 1000))
        .map(|n| format!("service-{n}"))
        .collect();
    std::thread::scope(|scope| {
        for part in names.chunks(names.len().div_ceil(CONCURRENCY).max(1)) {
            scope.spawn(move || {
                for name in part {
                    subject.register("dc2-agent", name, PORT);
                    virtual_address(subject, &format!("{name}.service.dc2.consul."));
                }
            });
        }
    });
    rule(subject, "enable");
    let own = wait("the port of all addresses", FLOW_TIMEOUT, || {
        subject
            .within("dc1", || TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)))
            .map_err(|e| e.to_string())
    });
    let carried = subject.within("dc1", || round_trip(&mut connect(route.at)).is_ok());
    let name = format!(
        "a local server at the port of {} services: 1 if both work",
        names.len()
    );
    table.add(Goal(15, "1"), &name, route, f64::from(u8::from(carried)));
    drop(own);
    rule(subject, "disable");
}

/// Opens a connection, and waits for a response.
fn open_connection(subject: &Subject, route: &Route) -> TcpStream {
    wait("a connection", FLOW_TIMEOUT, || {
        subject.within("dc1", || {
            let mut stream = TcpStream::connect(route.at).map_err(|e| e.to_string())?;
            stream.set_read_timeout(Some(FLOW_TIMEOUT)).unwrap();
            round_trip(&mut stream)
                .map(|_| stream)
                .map_err(|e| e.to_string())
        })
    })
}

/// Returns the seconds until the connection is closed.
fn ends(mut stream: TcpStream) -> f64 {
    let began = Instant::now();
    match stream.read(&mut [0]) {
        Err(e) if e.kind() == ErrorKind::WouldBlock => f64::NAN,
        _ => began.elapsed().as_secs_f64(),
    }
}

/// Open connections are closed when the service is no longer exported.
pub(super) fn withdrawn(subject: &Subject, route: &Route, table: &mut Table) {
    let stream = open_connection(subject, route);
    subject.configure("dc2", "exports", &json!([]));
    subject.reload("dc2");
    table.add(
        Goal(12, "5"),
        "export withdrawn: a running connection ends after, s",
        route,
        ends(stream),
    );
    subject.configure("dc2", "exports", &exports());
    subject.reload("dc2");
}

/// The service's end of a connection is closed when the certificate of the client's gateway is
/// revoked.
pub(super) fn revoked(subject: &Subject, route: &Route, table: &mut Table) {
    let stream = open_connection(subject, route);
    let before = RESET.load(Ordering::SeqCst);
    subject.revoke("dc1-gateway-consul-0.pem");
    let began = Instant::now();
    while RESET.load(Ordering::SeqCst) == before && began.elapsed() < FLOW_TIMEOUT {
        short_poll_delay();
    }
    let took = began.elapsed().as_secs_f64();
    table.add(
        Goal(12, "5"),
        "certificate revoked: a running connection ends after, s",
        route,
        took,
    );
    drop(stream);
}
