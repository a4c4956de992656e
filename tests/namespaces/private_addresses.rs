//! Gateways advertise private addresses that others cannot reach. They are linked by a configured
//! address. `federation doctor` names the setting to change where the datacenter is asked for, and
//! finds no fault otherwise.

use std::process::Command;
use std::time::Duration;

use causeway_testkit::harness::{Federation, TEST_TIMEOUT, causeway, wait};
use causeway_testkit::lab::{Pair, Space, cable};
use serde_json::{Value, json};

pub(crate) fn run() {
    let pair = Pair::new("private", Duration::ZERO);
    let mut federation = Federation::prepare("private", 2, 1);
    let at = format!("{}:443", Pair::ADDRESSES[0]);
    federation.configure(|node| match node.name.as_str() {
        "dc1-gateway" => {
            json!({"gateway": {"listen": at, "lan_port": node.lan, "advertise": ["10.1.0.2:443"]}})
        }
        "dc2-gateway" => {
            json!({"gateway": {"listen": "none", "lan_port": node.lan, "peers": [at]}})
        }
        _ => json!({}),
    });
    for (space, name) in pair.datacenters.iter().zip(["dc1-gateway", "dc2-gateway"]) {
        space.within(|| federation.node_mut(name).start());
    }
    let gateway = federation.node("dc2-gateway");
    wait("dc2 to know where dc1 says it is", TEST_TIMEOUT, || {
        let datacenters = pair.datacenters[1]
            .within(|| gateway.get("/v1/federation/sites"))
            .json()?;
        let dc1 = datacenters
            .as_array()
            .into_iter()
            .flatten()
            .find(|datacenter| datacenter["Datacenter"] == "dc1");
        let is_reported = |datacenter: &&Value| {
            datacenter["State"] == "linked"
                && datacenter["Gateways"].to_string().contains("10.1.0.2")
        };
        dc1.filter(is_reported)
            .map(|_| ())
            .ok_or_else(|| datacenters.to_string())
    });

    let mut doctor = Command::new(causeway());
    doctor
        .args(["federation", "doctor", "dc1"])
        .arg(format!("-http-addr=127.0.0.1:{}", gateway.http));
    let out = pair.datacenters[1].within(|| doctor.output()).unwrap();
    let text = String::from_utf8_lossy(&out.stdout);
    assert_eq!(out.status.code(), Some(2), "{text}");
    assert!(
        text.contains("10.1.0.2:443 is a private address")
            && text.contains("set gateway.advertise there"),
        "{text}"
    );
    assert!(!text.contains("cable"), "its own line is in order: {text}");
}

/// Three datacenters of which one has a public address, as `federation create dc1=203.0.1.2
/// dc2=10.2.0.1 dc3=10.3.0.1` configures them. The private addresses lead nowhere and nobody needs
/// them, so `federation doctor` finds no fault.
pub(crate) fn run_unneeded() {
    let inet = Space::router("inet");
    let datacenters = [1, 2, 3].map(|n| {
        let datacenter = Space::new(&format!("unneeded{n}"));
        cable(
            &datacenter,
            "wan",
            &format!("203.0.{n}.2/24"),
            &inet,
            &format!("site{n}"),
            &format!("203.0.{n}.1/24"),
        );
        datacenter.ip(&format!("route add default via 203.0.{n}.1"));
        datacenter
    });
    let public = "203.0.1.2:443";
    let mut federation = Federation::prepare("unneeded", 3, 1);
    federation.one_process_each(|node| match node.dc.as_str() {
        "dc1" => json!({"listen": public, "advertise": [public]}),
        "dc2" => json!({"listen": "0.0.0.0:443", "advertise": ["10.2.0.1:443"], "peers": [public]}),
        _ => json!({"listen": "0.0.0.0:443", "advertise": ["10.3.0.1:443"], "peers": [public]}),
    });
    for (datacenter, node) in datacenters.iter().zip(&mut federation.nodes) {
        datacenter.within(|| node.start());
    }

    // dc2 reaches dc3 through dc1.
    for (datacenter, node) in datacenters.iter().zip(&federation.nodes).take(2) {
        wait(
            &format!("the doctor to find no fault in {}", node.dc),
            TEST_TIMEOUT,
            || {
                let mut doctor = Command::new(causeway());
                doctor
                    .args(["federation", "doctor"])
                    .arg(format!("-http-addr=127.0.0.1:{}", node.http));
                let out = datacenter.within(|| doctor.output()).unwrap();
                let text = String::from_utf8_lossy(&out.stdout).into_owned();
                let linked = text.matches("PASS  link ").count();
                let skipped = text.matches("not needed while ").count();
                if out.status.success() && linked == 2 && skipped >= 2 {
                    Ok(())
                } else {
                    Err(text)
                }
            },
        );
    }
}
