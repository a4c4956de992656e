//! The requests of real programs arrive through drains, stops, crashes and cuts.

use causeway_testkit::company::READS_CATALOG;
use causeway_testkit::harness::http;
use causeway_testkit::traffic::{self, Program, Site};
use serde_json::json;

use super::callers::until;
use super::{PORT, register, start_with, write_resolver};

fn assert_requests_arrive(site: Site, programs: &[Program]) {
    let mut faults = traffic::run(site, programs);
    faults.retain(|one| !one.wrong.is_empty() || !one.may_fail && !one.failed.is_empty());
    assert!(faults.is_empty(), "{faults:#?}");
}

#[test]
#[ignore = "needs root"]
fn dns_clients_reach_a_site_with_a_route() {
    assert_requests_arrive(Site::Routed, &[Program::Plain, Program::HaProxy]);
}

#[test]
#[ignore = "needs root"]
fn dns_clients_reach_a_site_that_only_dials_out() {
    assert_requests_arrive(Site::DialsOut, &[Program::Plain, Program::HaProxy]);
}

#[test]
#[ignore = "needs clients and root"]
fn all_programs_reach_a_site_with_a_route() {
    assert_requests_arrive(Site::Routed, &Program::ALL);
}

#[test]
#[ignore = "needs clients and root"]
fn all_programs_reach_a_site_that_only_dials_out() {
    assert_requests_arrive(Site::DialsOut, &Program::ALL);
}

#[test]
#[ignore = "needs clients and root"]
fn traefik_loses_no_request_when_an_instance_in_another_rack_dies() {
    const REQUESTS: usize = 200;
    let deployment = &start_with("racks", |machine| {
        machine.write_config("rack.json", &json!({"node_meta": {"rack": machine.name}}));
    });
    let (dying, staying) = (deployment.agent("dc2"), deployment.server("dc2"));
    for machine in [dying, staying] {
        machine.listen_at("shop", PORT);
        let tags = ["traefik.http.routers.shop.rule=Path(`/shop`)"];
        let fields = json!({"ID": "shop", "Tags": tags});
        register(deployment, machine, "shop", "passing", fields);
    }
    let failover = json!({"*": {"Datacenters": ["dc2"]}});
    let rule = json!({"Name": "shop", "Listed": true, "Failover": failover});
    write_resolver(deployment, rule);

    let caller = deployment.agent("dc1");
    let token = deployment.create_token(READS_CATALOG).secret;
    let _traefik = Program::Traefik.start(caller, "127.0.0.1", &token);
    let request = || {
        let address = caller.local(Program::Traefik.port());
        let answer =
            caller.within(|| http::request_at(address, |tcp| tcp, "GET", "/shop", &[], b""));
        Ok(answer.ok()?.text())
    };
    until(dying.name.as_str(), request);
    until(staying.name.as_str(), request);

    // Its check still passes.
    dying.stop_listening("shop");
    let failed = Vec::from_iter((0..REQUESTS).filter_map(|_| request().err()));
    assert!(
        failed.is_empty(),
        "{} of {REQUESTS} requests failed: {:?}",
        failed.len(),
        failed.first()
    );
}
