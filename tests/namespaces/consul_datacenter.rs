//! Two Causeway datacenters and one of Consul discover each other's services. The second and third
//! are each behind two NATs and reach nothing but port 443 of the first.

use std::time::Duration;

use causeway_testkit::harness::{Federation, Node, TEST_TIMEOUT, wait};
use causeway_testkit::lab::{Lab, Space};
use hickory_proto::rr::RecordType;
use serde_json::json;

const ONE_WAY_DELAY: Duration = Duration::from_millis(40);

struct World {
    // First, so that the processes end before their namespaces are deleted.
    federation: Federation,
    lab: Lab,
}

/// Namespace of a datacenter.
fn space<'a>(lab: &'a Lab, dc: &str) -> &'a Space {
    match dc {
        "dc1" => &lab.hub,
        "dc2" => &lab.spokes[0].datacenter,
        _ => &lab.spokes[1].datacenter,
    }
}

impl World {
    /// Runs `work` in the namespace of a node.
    fn at<T: Send>(&self, name: &str, work: impl FnOnce(&Node) -> T + Send) -> T {
        let node = self.federation.node(name);
        space(&self.lab, &node.dc).within(|| work(node))
    }

    fn put(&self, name: &str, path: &str, body: &str) {
        wait(&format!("{name} to take {path}"), TEST_TIMEOUT, || {
            self.at(name, |node| node.put(path, body)).ok()
        });
    }

    /// Waits until a node's DNS returns exactly one instance of this service.
    fn finds(&self, from: &str, service: &str) {
        wait(&format!("{from} to find {service}"), TEST_TIMEOUT, || {
            let reply = self.at(from, |node| node.dig(service, RecordType::SRV))?;
            if reply.answers.len() == 1 {
                Ok(())
            } else {
                Err(format!("{} {:?}", reply.code, reply.answers))
            }
        });
    }
}

pub(crate) fn run(consul: &str) {
    let lab = Lab::new(2, ONE_WAY_DELAY);
    let mut federation = Federation::prepare("consul-behind-nats", 3, 1);
    federation
        .nodes
        .retain(|node| !matches!(node.name.as_str(), "dc2-agent" | "dc3-agent"));
    let api = federation.node("dc3-server-1").http;
    federation.configure(|node| {
        let dials = json!({"listen": "none", "lan_port": node.lan, "peers": [Lab::HUB]});
        match node.name.as_str() {
            "dc1-gateway" => json!({"gateway": {"listen": Lab::HUB, "lan_port": node.lan}}),
            "dc2-gateway" => json!({"gateway": dials}),
            "dc3-gateway" => {
                let mut gateway = dials;
                gateway["consul"] = format!("http://127.0.0.1:{api}").into();
                gateway["consul_services"] = json!(["db.service.dc2"]);
                json!({"gateway": gateway, "retry_join": []})
            }
            _ => json!({}),
        }
    });
    let theirs = federation.node("dc3-server-1");
    theirs.write_config(&json!({
        "node_name": "theirs", "datacenter": "dc3", "data_dir": theirs.dir.join("data"), "bind_addr": "127.0.0.1",
        "server": true, "bootstrap_expect": 1,
        "ports": {
            "http": theirs.http, "dns": theirs.dns, "serf_lan": theirs.serf, "serf_wan": theirs.wan, "server": theirs.rpc,
        },
    }));
    for node in &mut federation.nodes {
        space(&lab, &node.dc).within(|| {
            if node.name == "dc3-server-1" {
                node.start_consul(consul, "warn")
            } else {
                node.start()
            }
        });
    }

    let world = World { federation, lab };
    for (node, service) in [
        ("dc1-agent", "web"),
        ("dc2-server-1", "db"),
        ("dc3-server-1", "mail"),
    ] {
        world.put(
            node,
            "/v1/agent/service/register",
            &format!(r#"{{"Name": "{service}", "Port": 80}}"#),
        );
    }

    // Consul's own DNS answers for services that the gateway copied into Consul's catalog.
    for (from, service) in [
        ("dc1-agent", "db.service.dc2.consul"),
        ("dc1-agent", "mail.service.dc3.consul"),
        ("dc2-server-1", "web.service.dc1.consul"),
        ("dc2-server-1", "mail.service.dc3.consul"),
        ("dc3-gateway", "web.service.dc1.consul"),
        ("dc3-gateway", "db.service.dc2.consul"),
        ("dc3-server-1", "db.service.consul"),
    ] {
        world.finds(from, service);
    }

    for spoke in &world.lab.spokes {
        assert_eq!(
            spoke.refused(),
            0,
            "a datacenter tried something other than port 443"
        );
    }
}
