//! Real clients keep what they need during failovers and drains, and under the default DNS limits.

use std::fs;

use causeway_testkit::deployment::container;
use causeway_testkit::deployment::{Daemon, Deployment, Machine, installed_in, succeeded};
use causeway_testkit::harness::http;
use serde_json::{Value, json};

use super::callers::until;
use super::{Responder, ask_by_tcp, register, write_resolver};

fn get(machine: &Machine, port: u16, path: &str) -> Result<Value, String> {
    machine
        .within(|| http::request(port, "GET", path, b""))
        .json()
}

/// The nodes of the targets of Prometheus, each with its health.
fn targets(machine: &Machine) -> Result<String, String> {
    let all = get(machine, 9090, "/api/v1/targets?state=active")?;
    let describe = |target: &Value| {
        ["__meta_consul_node", "__meta_consul_health"]
            .map(|label| {
                target["discoveredLabels"][label]
                    .as_str()
                    .unwrap_or_default()
            })
            .join(":")
    };
    let mut found: Vec<String> = all["data"]["activeTargets"]
        .as_array()
        .into_iter()
        .flatten()
        .map(describe)
        .collect();
    found.sort();
    Ok(found.join(" "))
}

/// Starts Prometheus beside the agent of dc1, with these settings of its discovery.
fn start_prometheus(deployment: &Deployment, mut discovery: Value) -> Daemon {
    let host = deployment.agent("dc1");
    discovery["server"] = "127.0.0.1:8500".into();
    discovery["token"] = deployment.token("dc1").into();
    discovery["refresh_interval"] = "1s".into();
    let config = json!({"scrape_configs": [{"job_name": "web", "consul_sd_configs": [discovery]}]});
    fs::write(host.home.join("prometheus.yml"), config.to_string()).unwrap();
    let mut prometheus = host.command(installed_in("bullseye/usr/bin", "prometheus"));
    prometheus.args([
        "--config.file=prometheus.yml",
        "--storage.tsdb.path=series",
        "--web.listen-address=127.0.0.1:9090",
    ]);
    Daemon::start(host, prometheus, "prometheus.log")
}

#[test]
#[ignore = "needs clients and root"]
fn prometheus_with_a_datacenter_keeps_the_instances_apart() {
    let deployment = super::start_with("scrapes", |machine| {
        machine.write_config("wan.json", &json!({"translate_wan_addrs": true}));
    });
    let _running = [deployment.server("dc2"), deployment.agent("dc2")].map(|machine| {
        register(&deployment, machine, "db", "passing", json!({}));
        Responder::start(machine, machine.address, &machine.name)
    });
    let discovery = json!({"services": ["db"], "datacenter": "dc2"});
    let _prometheus = start_prometheus(&deployment, discovery);

    let host = deployment.agent("dc1");
    until(2, || {
        targets(host).map(|all| all.split_whitespace().count())
    });
    let all = get(host, 9090, "/api/v1/targets?state=active").unwrap();
    for target in all["data"]["activeTargets"].as_array().unwrap() {
        let label = |name: &str| target["discoveredLabels"][name].as_str().unwrap();
        for _ in 0..20 {
            let reached = ask_by_tcp(host, label("__address__").parse().unwrap());
            assert_eq!(reached.as_deref(), Ok(label("__meta_consul_node")));
        }
    }
}

#[test]
#[ignore = "needs clients and root"]
fn prometheus_without_a_datacenter_keeps_its_local_targets() {
    let deployment = super::start("inventory");
    let (host, operator) = (deployment.agent("dc1"), deployment.server("dc1"));
    write_resolver(
        &deployment,
        json!({"Name": "*", "Hysteresis": "0s", "Failover": {"*": {"Datacenters": ["dc2"]}}}),
    );

    let _prometheus = start_prometheus(&deployment, json!({"services": ["web"]}));
    let expect = |watched: &str| until(watched, || targets(host));
    expect("dc1-agent:passing");
    host.set_healthy("web", false);
    expect("dc1-agent:critical dc2-agent:passing");
    operator.run(&["federation", "drain", "dc1"]);
    host.set_healthy("web", true);
    expect("dc1-agent:maintenance dc2-agent:passing");
    operator.run(&["federation", "drain", "-undo", "dc1"]);
    expect("dc1-agent:passing");
}

/// Prints how many of 2,000 lookups without a pause have failed.
const LOOKUPS: &str = r#"
#include <netdb.h>
#include <stdio.h>
int main(void) {
    int failed = 0;
    for (int n = 0; n < 2000; n++) {
        struct addrinfo hints = {0}, *found;
        if (getaddrinfo("web.service.consul", 0, &hints, &found)) failed++;
        else freeaddrinfo(found);
    }
    printf("%d", failed);
}
"#;

#[test]
#[ignore = "needs clients and root"]
fn glibc_and_musl_lose_no_lookup_in_a_container() {
    let deployment = super::start_with("c-libraries", super::serve_containers);
    let host = deployment.agent("dc1");
    let container = container(host, 17);
    host.space.as_ref().unwrap().nft(
        "add table ip dns
         add chain ip dns inward { type nat hook prerouting priority -100; }
         add rule ip dns inward udp dport 53 redirect to :8600",
    );
    until("dc1-agent", || host.connect("web.service.consul"));
    fs::write(host.home.join("lookups.c"), LOOKUPS).unwrap();
    fs::write(host.home.join("nsswitch.conf"), "hosts: dns\n").unwrap();

    for compiler in ["cc", "musl-gcc"] {
        host.shell(&format!("{compiler} -o lookups lookups.c"))
            .unwrap();
        for options in ["", "search a.node.consul b.node.consul\noptions ndots:5\n"] {
            fs::write(
                host.home.join("resolv.conf"),
                format!("nameserver 172.17.0.1\n{options}"),
            )
            .unwrap();
            // The mounts exist only for this command.
            let script =
                "for file in resolv.conf nsswitch.conf; do mount --bind $file /etc/$file; done
                 if [ -d /run/nscd ]; then mount -t tmpfs none /run/nscd; fi
                 ./lookups";
            let mut command = host.command("unshare");
            command.args(["--mount", "sh", "-ec", script]);
            let failed = succeeded(&container.within(|| command.output()).unwrap());
            assert_eq!(failed.as_deref(), Ok("0"), "{compiler} with {options:?}");
        }
    }
}
