//! A hub and two spokes that can only dial out: the spokes reach each other by DNS and HTTP through
//! the hub.

use std::net::SocketAddr;
use std::time::Duration;

use causeway_testkit::harness::{Federation, TEST_TIMEOUT, wait};
use causeway_testkit::wan::Wan;
use hickory_proto::rr::RecordType;
use serde_json::json;

/// Starts dc1 as the hub, and dc2 and dc3 with one address of the hub each. The spokes have no
/// address that could be dialled.
pub(crate) fn hub_and_spokes(
    name: &str,
    addresses: impl FnOnce(SocketAddr) -> [SocketAddr; 2],
) -> Federation {
    let mut federation = Federation::prepare(name, 3, 1);
    let addresses = addresses(SocketAddr::from((
        [127, 0, 0, 1],
        federation.node("dc1-gateway").wan,
    )));
    let hub = federation.node("dc1-gateway");
    let mut config = hub.config();
    config["gateway"]["advertise"] = json!(["127.0.0.1:1"]);
    config["gateway"]["peers"] = json!([]);
    hub.write_config(&config);
    for (spoke, address) in ["dc2-gateway", "dc3-gateway"].into_iter().zip(addresses) {
        let node = federation.node(spoke);
        node.edit_config(|config| {
            config["gateway"] =
                json!({"listen": "none", "lan_port": node.lan, "peers": [address.to_string()]})
        });
    }
    for node in &mut federation.nodes {
        node.start();
    }
    federation.settle();
    federation
}

#[test]
fn spokes_answer_each_other_through_the_hub() {
    let mut federation = hub_and_spokes("relay", |hub| [hub, hub]);
    let two = federation.agent("dc2");
    let three = federation.agent("dc3");
    let service = |name: &str, port: u16| {
        format!(r#"{{"Name":"{name}","Address":"127.0.0.9","Port":{port}}}"#)
    };
    two.put("/v1/agent/service/register", &service("db", 52))
        .ok()
        .unwrap();
    three
        .put("/v1/agent/service/register", &service("web", 53))
        .ok()
        .unwrap();
    for (agent, name, port) in [
        (two, "web.service.dc3.consul.", 53),
        (three, "db.service.dc2.consul.", 52),
    ] {
        wait(name, TEST_TIMEOUT, || {
            match agent.dig(name, RecordType::SRV)?.ports() {
                ports if ports == [port] => Ok(()),
                ports => Err(format!("{ports:?}")),
            }
        });
    }
    assert_eq!(two.put("/v1/kv/where?dc=dc3", "there").text(), "true");
    assert_eq!(three.get("/v1/kv/where?raw").text(), "there");
    assert_eq!(two.get("/v1/kv/where?raw&dc=dc3").text(), "there");
    assert_eq!(
        two.get("/v1/catalog/service/web?dc=dc3")
            .json()
            .unwrap()
            .as_array()
            .unwrap()
            .len(),
        1
    );

    // The path is shown, with the reasons against others.
    wait("the way to be shown", TEST_TIMEOUT, || {
        let list = two.cli(&["federation", "list"]).1;
        let reason = two.cli(&["federation", "why", "dc3"]).1;
        let words = [
            "dc3 is reached by relay via dc1",
            "* relay via dc1",
            "it advertises no address",
        ];
        let all = list.contains("relay via dc1") && words.iter().all(|word| reason.contains(word));
        if all {
            Ok(())
        } else {
            Err(format!("{list}\n{reason}"))
        }
    });
    wait("the way back to be shown", TEST_TIMEOUT, || {
        let datacenters = three.get("/v1/federation/sites").json()?;
        let dc2 = datacenters
            .as_array()
            .into_iter()
            .flatten()
            .find(|s| s["Datacenter"] == "dc2")
            .ok_or("no dc2")?;
        let first = &dc2["Candidates"][0];
        let shown = (
            &dc2["Path"],
            &first["Via"],
            &first["Chosen"],
            &first["Links"],
        );
        let expected = (
            &json!("relay via dc1"),
            &json!("dc1"),
            &json!(true),
            &json!(2),
        );
        if shown == expected {
            Ok(())
        } else {
            Err(dc2.to_string())
        }
    });

    // The hub's gateway dies: DNS still answers for known names, and current reads fail instead of
    // hanging.
    federation.node_mut("dc1-gateway").kill();
    let two = federation.agent("dc2");
    assert_eq!(
        two.dig("web.service.dc3.consul.", RecordType::SRV)
            .unwrap()
            .ports(),
        [53]
    );
    wait("a current read to be refused", TEST_TIMEOUT, || {
        let answer = two.get("/v1/kv/where?raw&dc=dc3");
        if answer.code == 500 {
            Ok(())
        } else {
            Err(format!("{}", answer.code))
        }
    });

    federation.node_mut("dc1-gateway").start();
    let two = federation.agent("dc2");
    wait(
        "the spokes to be linked again",
        TEST_TIMEOUT,
        || match two.get("/v1/kv/where?raw&dc=dc3") {
            answer if answer.code == 200 && answer.text() == "there" => Ok(()),
            answer => Err(format!("{} {}", answer.code, answer.text())),
        },
    );
}

/// Each spoke's link is cut and restored. A datacenter that is cut off keeps working and answers
/// from its views; the others are not affected.
#[test]
fn each_cable_is_pulled_in_turn() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let mut cables = Vec::new();
    let federation = hub_and_spokes("cables", |hub| {
        [(); 2].map(|()| {
            let wan = runtime.block_on(Wan::to(hub));
            wan.delay(Duration::from_millis(20), Duration::ZERO);
            cables.push(wan);
            cables[cables.len() - 1].addr
        })
    });
    let datacenters = ["dc1", "dc2", "dc3"];
    let key = |from: &str, to: &str| {
        federation
            .agent(from)
            .get(&format!("/v1/kv/own?raw&dc={to}"))
    };
    let name = |from: &str, to: &str| {
        federation
            .agent(from)
            .dig(&format!("{to}-web.service.{to}.consul."), RecordType::SRV)
    };
    for dc in datacenters {
        federation.agent(dc).put("/v1/kv/own", dc).ok().unwrap();
        let service =
            json!({"Name": format!("{dc}-web"), "Address": "127.0.0.9", "Port": 80}).to_string();
        federation
            .agent(dc)
            .put("/v1/agent/service/register", &service)
            .ok()
            .unwrap();
    }

    let answers = |from: &str, to: &str| {
        let found = key(from, to);
        let ports = name(from, to)?.ports();
        if found.text() == to && ports == [80] {
            Ok(())
        } else {
            Err(format!("{} {} {ports:?}", found.code, found.text()))
        }
    };
    let all = |what: &str| {
        for from in datacenters {
            for to in datacenters {
                wait(&format!("{what}: {from} to ask {to}"), TEST_TIMEOUT, || {
                    answers(from, to)
                });
            }
        }
    };
    all("at the start");

    for (cable, cut) in cables.iter().zip(["dc2", "dc3"]) {
        let other = if cut == "dc2" { "dc3" } else { "dc2" };
        cable.blackout(true);
        // Both sides of the cut refuse with a clear error and do not hang. Reads between all others
        // go on.
        for (from, to) in [("dc1", cut), (other, cut), (cut, "dc1"), (cut, other)] {
            wait(&format!("{from} to refuse for {to}"), TEST_TIMEOUT, || {
                answers("dc1", other).expect("the other cable is in its place");
                answers(other, "dc1").expect("the other cable is in its place");
                answers(cut, cut).expect("its own datacenter needs no cable");
                let answer = key(from, to);
                let clear = answer
                    .text()
                    .starts_with("Remote DC has no server currently reachable");
                if answer.code == 500 && clear {
                    Ok(())
                } else {
                    Err(format!("{} {}", answer.code, answer.text()))
                }
            });
            assert_eq!(
                name(from, to).unwrap().ports(),
                [80],
                "{from} knows {to} still"
            );
        }
        cable.blackout(false);
        all(&format!("after the cable of {cut}"));
    }
}
