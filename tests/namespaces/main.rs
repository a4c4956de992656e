//! Federation over Linux network namespaces: datacenters behind two symmetric NATs each, with
//! firewalls that allow only outbound UDP and TCP to port 443, and 40 ms of delay to the hub. No
//! read may fail, whatever the network does. Durations are printed beside their targets and not
//! asserted. Needs root, `ip` and `nft`.
#![cfg(target_os = "linux")]
#![allow(clippy::disallowed_methods, reason = "tests touch the world")]

mod consul_datacenter;
mod dns_source_address;
mod double_nat;
mod instances;
mod outage;
mod private_addresses;
mod proven_address;
mod roaming;
mod segments;
mod tutorial;

use causeway_testkit::{disturbance, harness, lab};

#[test]
#[ignore = "needs root"]
fn dns_answers_from_the_address_that_was_asked() {
    lab::require();
    dns_source_address::run();
}

#[test]
#[ignore = "needs Consul and root"]
fn datacenter_of_consul_behind_two_nats() {
    lab::require();
    consul_datacenter::run(&harness::consul());
}

#[test]
#[ignore = "needs root"]
fn a_private_address_of_another_datacenter_is_named() {
    lab::require();
    private_addresses::run();
}

#[test]
#[ignore = "needs root"]
fn private_addresses_that_nobody_needs_are_no_fault() {
    lab::require();
    private_addresses::run_unneeded();
}

#[test]
#[ignore = "needs root"]
fn connections_outlive_their_path() {
    lab::require();
    outage::run();
}

#[test]
#[ignore = "needs root"]
fn a_connection_to_a_dead_machine_is_reset_and_a_quiet_one_is_not() {
    lab::require();
    instances::run_dead_machine();
}

#[test]
#[ignore = "needs root"]
fn a_datacenter_in_two_segments() {
    lab::require();
    segments::run();
}

#[test]
#[ignore = "needs root"]
fn machines_without_a_default_route_whose_addresses_change() {
    lab::require();
    roaming::run();
}

#[test]
#[ignore = "needs root"]
fn machines_with_two_networks_advertise_that_of_their_datacenter() {
    lab::require();
    roaming::run_with_two_networks();
}

#[test]
#[ignore = "needs root"]
fn datacenters_behind_two_nats_each() {
    lab::require();
    disturbance::repeat(|_| double_nat::run());
}
