//! An agent serves the zone file of `docs/dns.md`, whose CNAMEs lead to services of the federation.

use std::fs;

use causeway_testkit::deployment::{Deployment, Machine, Options, succeeded};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::manual::code_block;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{RData, RecordType};
use serde_json::json;

/// Waits until `shop.corp.example` is a CNAME for `web` in the datacenter of `provider`, with its
/// virtual address.
fn await_shop_in(agent: &Machine, provider: &Machine) {
    let service = format!("web.service.{}.consul", provider.datacenter);
    wait(&format!("shop to be {service}"), TEST_TIMEOUT, || {
        let direct = agent.dig(&service, RecordType::A)?.answers;
        match agent
            .dig("shop.corp.example", RecordType::A)?
            .answers
            .as_slice()
        {
            [RData::CNAME(target), RData::A(address)]
                if target.0.to_ascii() == format!("{service}.")
                    && direct == [RData::A(*address)]
                    && address.0.is_loopback()
                    && address.0 != provider.address =>
            {
                Ok(())
            }
            answers => Err(format!("{answers:?}, and directly {direct:?}")),
        }
    });
    assert_eq!(agent.connect(&service), Ok(provider.name.clone()));
}

#[test]
fn a_zone_leads_to_a_remote_service_and_follows_reloads() {
    let zone = &code_block("zone-file");
    let prepare = |machine: &Machine| {
        if machine.name == "dc1-agent" {
            let file = machine.config_dir.join("corp.zone");
            fs::write(&file, zone).unwrap();
            let zones = json!([{ "name": "corp.example", "file": file }]);
            machine.write_config(
                "zones.json",
                &json!({ "dns_config": { "zones": zones }, "log_level": "debug", "log_json": true }),
            );
        }
    };
    let deployment = Deployment::start_with(
        "zones",
        &Options {
            prepare: &prepare,
            ..Options::default()
        },
    );
    let agent = deployment.agent("dc1");
    let file = agent.config_dir.join("corp.zone");
    let reload = || {
        agent
            .put("/v1/agent/reload", &deployment.token("dc1"), "")
            .ok()
            .map(drop)
    };
    await_shop_in(agent, deployment.agent("dc2"));

    fs::write(&file, zone.replace("dc2", "dc3")).unwrap();
    reload().unwrap();
    await_shop_in(agent, deployment.agent("dc3"));

    // A bad file fails validation and the reload, and none of its records is served.
    fs::write(&file, format!("{zone}new A 192.0.2.1\nbad A 192.0.2\n")).unwrap();
    let location = format!("corp.zone:{}:", zone.lines().count() + 2);
    let validation = succeeded(&agent.cli(&["validate", agent.config_dir.to_str().unwrap()]));
    for error in [validation.unwrap_err(), reload().unwrap_err()] {
        assert!(error.contains(&location), "{error}");
    }
    await_shop_in(agent, deployment.agent("dc3"));
    assert_eq!(
        agent.dig("new.corp.example", RecordType::A).unwrap().code,
        ResponseCode::NXDomain
    );

    // After a restart only that zone fails, and the agent's domain inside it still answers.
    agent.terminate();
    agent.write_config(
        "alt.json",
        &json!({ "alt_domain": "consul.sd.corp.example" }),
    );
    agent.start();
    let code = |name| agent.dig(name, RecordType::A).unwrap().code;
    assert_eq!(code("mail.corp.example"), ResponseCode::ServFail);
    wait("the inner domain", TEST_TIMEOUT, || {
        agent.connect("web.service.consul.sd.corp.example")
    });
    causeway_testkit::harness::wait_for_log("the zone answers SERVFAIL", || agent.log());
    fs::write(&file, zone.as_bytes()).unwrap();
    wait("the reload", TEST_TIMEOUT, reload);
    assert_eq!(
        ["mail.corp.example", "sd.corp.example"].map(code),
        [ResponseCode::NoError; 2]
    );

    let log = agent.log();
    assert!(log.contains("DEBUG") && !log.contains("hickory"), "{log}");
}
