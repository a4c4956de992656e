//! The reference company passes its judge after each fault. `SCALE` sets its size.

mod ordinary_day;
mod sick_machines;

use std::io::{Read, Write};
use std::net::TcpStream;

use causeway_testkit::company::{Company, READS_CATALOG, Size};
use causeway_testkit::deployment::{Daemon, Machine, installed_in};
use causeway_testkit::harness::{TEST_TIMEOUT, http, wait};
use serde_json::json;

use crate::manual::virtual_address;

type Fault = fn(&mut Company);

/// The faults, in their order. A new kind of fault is one more row.
const FAULTS: &[(&str, Fault)] = &[
    ("two lost services", lose_services),
    ("a cut", cut),
    ("a killed gateway", |company| kill(company, false)),
    ("a killed leader", |company| kill(company, true)),
    ("a drain", |company| drain(company, true)),
    ("the end of the drain", |company| drain(company, false)),
    ("a stalled hub", stall),
];

/// Waits until the branches know that their views are old.
fn await_stale_views(company: &Company) {
    for branch in &company.branches {
        let agent = company.deployment.agent(branch.name);
        wait("a view to end", TEST_TIMEOUT, || {
            let answer = agent.get("/v1/health/service/s1?dc=dc1&stale", "").ok()?;
            answer
                .header("x-causeway-reason")
                .map(drop)
                .ok_or_else(|| "it is up".to_owned())
        });
    }
}

fn lose_services(company: &mut Company) {
    let catalog = &company.catalog;
    catalog.lose_services();
    company.await_plain_names(|service| catalog.losable().contains(service));
    company.await_verdict("dc1", 2, "critical");
    catalog.restore_services();
}

fn cut(company: &mut Company) {
    let branches = || company.branches.iter().map(|branch| branch.name);
    let token = company.deployment.create_token(READS_CATALOG).secret;
    branches().for_each(|branch| company.deployment.cut(branch));
    company.catalog.move_service();
    await_stale_views(company);
    // An application that starts during the cut gets the last known instances of a plain name.
    let answer = company
        .deployment
        .agent("dc3")
        .get("/v1/health/service/s1?passing", &token);
    assert_ne!(answer.json().unwrap(), json!([]));
    company.await_verdict("dc1", 2, "dc3 is unreachable");
    branches().for_each(|branch| company.deployment.heal(branch));
}

/// Kills a server of dc1, which is a gateway too, under an open connection from a branch.
fn kill(company: &mut Company, is_leader: bool) {
    let deployment = &company.deployment;
    let caller = deployment.agent("dc3");
    let address = wait("web", TEST_TIMEOUT, || {
        virtual_address(caller, "web.service.dc1.consul")
    });
    let mut connection = caller.within(|| TcpStream::connect(address)).unwrap();
    connection.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    connection.write_all(b"GET / HTTP/1.1\r\n").unwrap();
    // A later connection has passed, so this one is under way.
    wait("web", TEST_TIMEOUT, || {
        caller.connect("web.service.dc1.consul")
    });

    let leader = deployment.leader("dc1");
    let mut servers = deployment.servers("dc1").into_iter();
    let victim = servers
        .find(|server| (server.name == leader.name) == is_leader)
        .unwrap();
    victim.kill();
    let port = company.catalog.move_service();
    wait("a change without it", TEST_TIMEOUT, || {
        company.has_port("dc3", port)
    });

    let mut response = String::new();
    connection.write_all(b"\r\n").unwrap();
    connection.read_to_string(&mut response).unwrap();
    assert!(response.ends_with("dc1-agent"), "{response}");
    company.await_verdict("dc1", 2, &victim.name);
    victim.start();
}

fn drain(company: &mut Company, begins: bool) {
    let (flag, serving) = if begins {
        ("", "dc2")
    } else {
        ("-undo", "dc1")
    };
    let line = format!("causeway federation drain {flag} dc1");
    wait(&line, TEST_TIMEOUT, || {
        company.deployment.server("dc1").shell(&line)
    });
    if begins {
        company.await_verdict("dc1", 0, "dc1 is drained");
    }
    company.serving = serving;
}

fn stall(company: &mut Company) {
    let servers = company.deployment.servers("dc1");
    servers.iter().for_each(|server| server.signal("STOP"));
    await_stale_views(company);
    company.await_verdict("dc2", 2, "dc1 is unreachable");
    servers.iter().for_each(|server| server.signal("CONT"));
}

fn endures(faults: &[(&str, Fault)], scale: f64, prepare: &dyn Fn(&Machine)) {
    let mut company = Company::start("company", Size::at_scale(scale), prepare);
    company.watch("dc1", 1, company.catalog.size.services, true);
    company.look_up_plain_names();
    company.endure("empty branches", |company| {
        for branch in ["dc3", "dc4"] {
            company.open_branch(branch, prepare);
            company.look_up_names(branch);
        }
        company.watch("dc3", 1, 3, false);
    });
    for (name, fault) in faults {
        company.endure(name, fault);
    }
}

#[test]
#[ignore = "needs root"]
fn the_reference_company_converges_after_every_fault() {
    // At this scale, the keys still take the thinnest line longer than any deadline.
    let scale = std::env::var("SCALE").map_or(0.3, |scale| scale.parse().unwrap());
    endures(FAULTS, scale, &|_| {});
}

#[test]
#[ignore = "needs clients and root"]
fn traefik_follows_a_drain_of_500_services_with_its_own_token() {
    let size = Size {
        instances: 2,
        large: 2,
        ..Size::at_scale(1.0)
    };
    let mut company = Company::start("traefik", size, &|_| {});
    // The company's rules lead from dc2 to this branch.
    company.open_branch("dc3", &|_| {});
    let token = company.deployment.create_token(READS_CATALOG).secret;
    let host = company.deployment.agent("dc1");
    let mut traefik = host.command(installed_in("traefik/bin", "traefik"));
    traefik.args([
        "--global.checknewversion=false",
        "--global.sendanonymoususage=false",
        "--api.insecure",
        "--entrypoints.traefik.address=127.0.0.1:8080",
        "--entrypoints.web.address=127.0.0.1:8000",
        "--providers.consulcatalog.endpoint.address=127.0.0.1:8500",
        &format!("--providers.consulcatalog.endpoint.token={token}"),
        "--providers.consulcatalog.refreshinterval=1s",
    ]);
    let _traefik = Daemon::start(host, traefik, "traefik.log");

    let expect = |company: &Company, prefix: &str| {
        wait(&format!("all services at {prefix}"), TEST_TIMEOUT, || {
            let read = || http::request(8080, "GET", "/api/rawdata", b"");
            let all = company.deployment.agent("dc1").within(read).json()?;
            (0..size.services).try_for_each(|number| {
                let servers =
                    &all["services"][format!("s{number}@consulcatalog")]["loadBalancer"]["servers"];
                let urls = servers.as_array().filter(|_| *servers != json!([]));
                urls.filter(|urls| urls.iter().all(|url| url.to_string().contains(prefix)))
                    .map(drop)
                    .ok_or_else(|| format!("s{number} has {servers}"))
            })
        });
    };
    expect(&company, "//192.0.2.");
    drain(&mut company, true);
    // dc2 exports its services for connections, so each has a virtual address.
    expect(&company, "//127.");
    drain(&mut company, false);
    expect(&company, "//192.0.2.");
}
