//! `Listed` keeps a name in `/v1/catalog/services` while another datacenter answers for it.

use causeway_testkit::company::READS_CATALOG;
use causeway_testkit::deployment::{Deployment, Options, printed};
use serde_json::{Value, json};

use super::addresses::Watcher;
use super::{register, write_resolver};

#[test]
fn a_listed_name_stays_with_the_tags_of_its_target() {
    let deployment = Deployment::on_loopback("listed", &[1, 1]);
    let (here, there) = (deployment.server("dc1"), deployment.server("dc2"));
    let create = format!(
        "causeway federation create dc1={}:8443 dc2={}:8443",
        here.address, there.address
    );
    deployment.create(&create, &Options::default());
    deployment.start_agents(&Options::default());
    let (agent, root) = (deployment.agent("dc1"), deployment.token("dc1"));
    let add = |machine, name: &str, tag: &str| {
        register(
            &deployment,
            machine,
            name,
            "passing",
            json!({"ID": name, "Tags": [tag]}),
        )
    };
    let remove = |machine: &causeway_testkit::deployment::Machine, name: &str| {
        machine
            .put(&format!("/v1/agent/service/deregister/{name}"), &root, "")
            .ok()
            .unwrap();
    };
    let rule = |name: &str, is_listed: bool| {
        write_resolver(
            &deployment,
            json!({"Name": name, "Listed": is_listed, "Failover": {"*": {"Nearest": true}}}),
        );
    };
    let names = |mut list: Value| {
        list.as_object_mut()
            .unwrap()
            .retain(|name, _| name != "consul" && name != "web");
        list
    };
    let token = deployment.create_token(READS_CATALOG).secret;
    let mut watcher = Watcher::new(agent, "/v1/catalog/services?stale", &token, names);
    for name in ["Shop", "mail", "vault"] {
        add(there, name, "far");
    }
    watcher.sees(&json!({"Shop": ["near"]}), || add(here, "Shop", "near"));

    rule("shop", false);
    let forecast = || printed(&here.cli(&["federation", "what-if", "dc1"]));
    assert!(
        forecast().contains("would remove:\n  shop\n"),
        "{}",
        forecast()
    );
    let drained = printed(&here.cli(&["federation", "drain", "dc1"]));
    assert!(drained.contains("Listed = true: shop"), "{drained}");
    watcher.sees(&json!({}), || remove(here, "Shop"));
    watcher.sees(&json!({"Shop": ["far"]}), || rule("shop", true));
    watcher.sees(&json!({"Shop": ["new"]}), || add(there, "Shop", "new"));

    write_resolver(&deployment, json!({"Name": "vault"}));
    let both = json!({"Shop": ["new"], "mail": ["far"]});
    watcher.sees(&both, || rule("*", true));
    assert!(!forecast().contains("would remove"), "{}", forecast());
    let narrow = deployment
        .create_token(r#"service "mail" { policy = "read" } node_prefix "" { policy = "read" }"#);
    for (query, token, expected) in [
        ("", &token, both.clone()),
        ("cached", &token, both),
        ("", &narrow.secret, json!({"mail": ["far"]})),
        ("dc=dc1", &token, json!({})),
        ("node-meta=rack:none", &token, json!({})),
        (
            "filter=ServiceName%3D%3Dmail",
            &token,
            json!({"mail": ["far"]}),
        ),
        (
            "filter=new+in+ServiceTags",
            &token,
            json!({"Shop": ["new"]}),
        ),
    ] {
        Watcher::new(
            agent,
            &format!("/v1/catalog/services?{query}"),
            token,
            names,
        )
        .sees(&expected, || {});
    }
    assert_eq!(agent.get("/v1/catalog/services", "no-such-token").code, 403);
    watcher.sees(&json!({"Shop": ["new"]}), || remove(there, "mail"));

    there.kill();
    watcher.sees(&json!({"Shop": ["new"], "news": ["near"]}), || {
        add(here, "news", "near")
    });
}
