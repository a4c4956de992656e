//! Conformance tests, which are black-box tests: they send the same HTTP and DNS requests to
//! Causeway or, with `SUBJECT=/path/to/consul`, to Consul; both must pass. The files in `scripts/`
//! have the requests and the responses of Consul, as recorded with
//! `RECORD=1 SUBJECT=/path/to/consul`. Where Causeway differs on purpose, the step refers to an
//! entry of `differences.rs` and has the response of Causeway as well (recorded with `RECORD=1`).

#![allow(unreachable_pub, reason = "a test is a crate of its own")]
#![allow(clippy::disallowed_methods, reason = "tests touch the world")]

mod blocking;
mod check_requests;
mod cli;
mod client;
mod coverage;
mod differences;
mod script;
mod snapshot;
mod target;

use causeway_testkit::subject::Subject;
use causeway_testkit::{harness, recursor};

#[test]
fn key_value() {
    let subject = Subject::start("kv");
    script::run(&subject, &["session", "kv", "txn"]);
}

#[test]
fn catalog_and_agent() {
    let subject = Subject::start("catalog");
    script::run(&subject, &["errors", "catalog", "health", "agent", "event"]);
}

#[test]
fn checks_that_run() {
    let subject = Subject::start("check");
    script::run(&subject, &["check"]);
}

#[test]
fn operators() {
    let subject = Subject::start("operator");
    script::run(&subject, &["operator"]);
}

#[test]
fn distances_and_keys() {
    let subject = Subject::start("distance");
    script::run(&subject, &["coordinate"]);
}

#[test]
fn dns() {
    let subject = Subject::start("dns");
    script::run(&subject, &["dns"]);
}

#[test]
fn address_families() {
    script::run(&Subject::start("families"), &["families"]);
}

#[test]
fn prepared_queries() {
    let subject = Subject::start("query");
    script::run(&subject, &["query"]);
}

/// What tokens, policies and roles permit, and how requests are denied.
#[test]
fn access_control() {
    let subject = Subject::start_guarded("acl");
    script::run(&subject, &["acl"]);
}

/// The CLI of the product under test, with its own agents.
#[test]
fn command_line() {
    let subject = Subject::start("cli");
    script::run(&subject, &["cli"]);
}

/// Values as people and tools write them in requests and files: applied as they are, or rejected
/// with the name of the field.
#[test]
fn small_inputs() {
    let subject = Subject::start("input");
    script::run(&subject, &["input"]);
}

/// Recursors, over IPv4 and IPv6.
#[test]
fn names_of_others() {
    let dead = harness::free_port();
    let alive = harness::free_port();
    recursor::start(("127.0.0.1", alive));
    let subject = Subject::start_resolving("recursor", &[dead, alive]);
    script::run(&subject, &["recursor"]);
    let agent = subject.node("agent");
    let over_v6 = client::get_v6(agent.http, "/v1/status/leader").unwrap();
    assert!(
        over_v6.starts_with("HTTP/1.1 200") && over_v6.contains("127.0.0.1"),
        "{over_v6}"
    );
}

#[test]
fn archives() {
    let subject = Subject::start("archives");
    snapshot::run(&subject);
}

#[test]
fn agents_and_overviews() {
    let subject = Subject::start("itself");
    script::run(&subject, &["http", "itself"]);
}

#[test]
fn waiting_and_locks() {
    let subject = Subject::start("timing");
    blocking::run(&subject);
}

#[test]
fn two_datacenters() {
    let subject = Subject::start_two("two");
    script::run(&subject, &["federation"]);
}
