//! Names of other datacenters resolve and connect in the shared deployment.

use causeway_testkit::deployment::Deployment;
use causeway_testkit::harness::{TEST_TIMEOUT, wait};

#[test]
fn the_primary_connects_to_datacenters_that_only_dial_out() {
    let deployment = Deployment::shared();
    for datacenter in ["dc2", "dc3"] {
        let name = format!("web.service.{datacenter}.consul");
        let answered = wait(&name, TEST_TIMEOUT, || {
            deployment.agent("dc1").connect(&name)
        });
        assert_eq!(answered, format!("{datacenter}-agent"));
    }
}
