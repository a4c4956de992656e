//! The requests of real programs arrive through drains, stops, crashes and cuts.

use causeway_testkit::traffic::{self, Program, Site};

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
