//! What is planned, what is degraded and what is an outage: drains, single points of failure, and
//! the use of red.

use causeway_testkit::harness::{Federation, Node, TEST_TIMEOUT, wait};
use serde_json::{Value, json};

use super::browser::Browser;
use super::{address, behind_a_network_where, reached, register};

/// Elements in the colour of an outage, apart from buttons, legends and what shows the past.
const RED: &str = "(() => { const probe = document.body.appendChild(document.createElement('i')); probe.className = 'bad'; \
    const red = getComputedStyle(probe).color; probe.remove(); \
    return [...document.querySelectorAll('main *:not(button)')].filter(e => getComputedStyle(e).color === red \
    && !e.closest('.legend, .timeline, li:has(.when)')); })()";

/// Waits until a page shows a text and nothing in red.
fn shows_without_red(browser: &Browser, agent: &Node, path: &str, text: &str) {
    browser.go(&address(agent, path));
    browser.read(text);
    browser.see(&format!("{RED}.length === 0"));
}

fn put(agent: &Node, path: &str, body: &Value) {
    agent.put(path, &body.to_string()).ok().unwrap();
}

/// Ends with a healthy catalog.
pub fn red_is_for_outages(browser: &Browser, agent: &Node) {
    let instance = |id: &str, status: &str| {
        let check = json!({"CheckID": id, "Name": "alive", "TTL": "1h", "Status": status});
        register(agent, &json!({"ID": id, "Name": "api", "Check": check}));
    };
    instance("api-1", "critical");
    instance("api-2", "passing");
    for (path, text) in [
        ("", "api is degraded in dc1"),
        ("~datacenters", "1 critical"),
        ("~datacenters/dc1", "1 critical"),
        ("dc1/services", "1 critical"),
        ("dc1/services/api", "api-1"),
        ("dc1/nodes", "api: critical"),
        ("dc1/nodes/dc1-agent", "api-1"),
    ] {
        shows_without_red(browser, agent, path, text);
    }

    let critical = json!({"Status": "critical"});
    put(agent, "/v1/agent/check/update/api-2", &critical);
    for path in ["dc1/services", "dc1/services/api", ""] {
        browser.go(&address(agent, path));
        browser.see(&format!("{RED}.length > 0"));
    }
    browser.read("api is down in dc1");
    browser.see("document.querySelector('.map .here.warn')");

    // The API counts maintenance as critical.
    for id in ["api-1", "api-2"] {
        let path = format!("/v1/agent/service/maintenance/{id}?enable=true");
        agent.put(&path, "").ok().unwrap();
    }
    shows_without_red(browser, agent, "dc1/services", "2 maintenance");
    shows_without_red(browser, agent, "~datacenters", "2 maintenance");
    browser.see("document.querySelector('.map .here.good')");
    for id in ["api-1", "api-2"] {
        let path = format!("/v1/agent/service/deregister/{id}");
        agent.put(&path, "").ok().unwrap();
    }

    // A node that fails is an outage only if it takes the last instance of a service with it.
    let check = json!({"CheckID": "disk", "Name": "disk", "Status": "critical"});
    let on_node = |node: &str, service: &str| json!({"Node": node, "Address": "192.0.2.7", "Service": {"Service": service}, "Check": check});
    put(agent, "/v1/catalog/register", &on_node("old-1", "web"));
    shows_without_red(browser, agent, "", "The node old-1 is failing in dc1");
    put(
        agent,
        "/v1/catalog/register",
        &on_node("old-2", "only-there"),
    );
    browser.read("only-there is down in dc1");
    for node in ["old-1", "old-2"] {
        put(agent, "/v1/catalog/deregister", &json!({"Node": node}));
    }
    browser.read("All is well");
}

#[test]
#[ignore = "needs a browser"]
fn a_link_that_never_had_quic_is_no_warning() {
    let browser = Browser::start();
    let (_runtime, _wan, federation) =
        behind_a_network_where("ui-tcp", &[1, 1], |wan| wan.block_udp(true));
    let agent = federation.agent("dc2");
    wait("the gateway to report a fallback", TEST_TIMEOUT, || {
        let text = agent.get("/v1/internal/federation").text();
        text.contains("FallbackMs").then_some(()).ok_or(text)
    });
    browser.go(&address(agent, ""));
    // The strip comes from the same history that tells whether the link ever had QUIC.
    browser.see("document.querySelector('.timeline rect.tcp')");
    browser.see(&reached("tcp"));
    browser.read("All is well");
    browser.see("document.querySelector('.map line.own.good.tcp')");
}

/// Three datacenters, of which only dc1 accepts links and has the CA key, and dc3 refuses drains
/// from the others.
fn hub_and_spokes() -> Federation {
    let mut federation = Federation::prepare("ui-drain", 3, 1);
    let key = federation.dir.0.join("certs/consul-agent-ca-key.pem");
    let hub = format!("127.0.0.1:{}", federation.node("dc1-gateway").wan);
    federation.configure(|node| match node.name.as_str() {
        "dc1-gateway" => {
            json!({"gateway": {"listen": hub, "lan_port": node.lan, "ca_key_file": key}})
        }
        "dc2-gateway" | "dc3-gateway" => {
            json!({"gateway": {"listen": "none", "lan_port": node.lan, "peers": [hub]}})
        }
        _ => json!({}),
    });
    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();

    let server = federation.node("dc2-server-1");
    server.edit_config(|config| {
        config["exports"] = json!([
            {"to": "*", "services": ["*"], "operations": ["read"]},
            {"to": "*", "methods": ["operator", "status"], "operations": ["read", "write"]},
        ]);
    });
    server.put("/v1/agent/reload", "").ok().unwrap();
    federation
}

/// The drains that a datacenter follows, without their times.
fn drains(federation: &Federation, dc: &str) -> Value {
    let all = federation.agent(dc).get("/v1/operator/drain").json();
    let fields = |drain: &Value| {
        json!(["Datacenter", "Service", "Reason", "KeepPercent"].map(|name| &drain[name]))
    };
    all.unwrap()
        .as_array()
        .unwrap()
        .iter()
        .map(fields)
        .collect()
}

#[test]
#[ignore = "needs a browser"]
fn a_drain_is_written_everywhere_and_shown_as_planned() {
    let browser = Browser::start();
    let mut federation = hub_and_spokes();
    single_points_of_failure_are_listed(&browser, federation.agent("dc1"));
    a_drain_begins(&browser, &federation);
    a_drain_ends_where_it_can(&browser, &mut federation);
    one_service_is_drained_in_part(&browser, &federation);
    a_drain_that_moves_nothing_says_so(&browser, federation.agent("dc1"));
}

fn a_drain_that_moves_nothing_says_so(browser: &Browser, agent: &Node) {
    browser.go(&address(agent, "~datacenters/dc1"));
    browser.press("Drain");
    for (service, reason) in [
        ("wbe", "Check the name"),
        ("web, batch", "Start one drain for each service"),
        ("batch", "batch stays, because it has no failover rule"),
    ] {
        browser.write("dialog [name=service]", service);
        browser.read(reason);
    }
    browser.press("Start the drain anyway");
    browser.read("dc1 avoids batch in dc1");
    browser.read("The drain moves nothing");
    browser.go(&address(agent, ""));
    browser.read("The drain of batch in dc1 moves nothing");

    agent.cli_line("federation drain -keep 75% -service wbe dc1");
    let (_, printed) = agent.cli_line("federation drain -service wbe dc1");
    assert!(
        printed.contains("replaces a drain that keeps 75%"),
        "{printed}"
    );
    assert!(
        printed.contains("Warning: the drain moves nothing"),
        "{printed}"
    );
}

fn single_points_of_failure_are_listed(browser: &Browser, agent: &Node) {
    wait("doctor to know both", TEST_TIMEOUT, || {
        let text = agent.get("/v1/federation/doctor/dc1").text();
        let knows = text.contains("single-ca-key") && text.contains("single-hub");
        knows.then_some(()).ok_or(text)
    });
    shows_without_red(browser, agent, "", "Only dc1 has the CA key");
    browser.read("Some datacenters reach each other only through dc1");
    browser.read("dc1, dc2 and dc3 have one gateway each");
    browser.read("All is well");
}

fn a_drain_begins(browser: &Browser, federation: &Federation) {
    let agent = federation.agent("dc1");
    for dc in ["dc1", "dc2"] {
        register(federation.agent(dc), &json!({"Name": "web", "Port": 80}));
    }
    let rule = json!({"Kind": "service-resolver", "Name": "web", "Failover": {"*": {"Datacenters": ["dc2"]}}});
    put(agent, "/v1/config", &rule);
    register(agent, &json!({"Name": "batch"}));
    wait("a forecast with both services", TEST_TIMEOUT, || {
        let (_, text) = agent.cli_line("federation what-if dc1");
        let has_both = text.contains("web: from") && text.contains("batch: it");
        has_both.then_some(()).ok_or(text)
    });

    browser.go(&address(agent, "~datacenters/dc1"));
    browser.press("Drain");
    browser.write("dialog [name=reason]", "new <switches>");
    browser.write("dialog [name=duration]", "2h");
    // The dialog lists what the command does, although nobody has looked these names up.
    let (_, printed) = agent.cli_line("federation what-if dc1");
    for line in [
        "web: from 1 healthy instances to 1 in web.service.dc2",
        "batch: it has no failover rule",
    ] {
        browser.read(line);
        assert!(printed.contains(line), "{printed}");
    }
    browser.read("A clean stop in dc1 removes these services");
    browser.screenshot("drain");
    browser.press("Start the drain");
    browser.read("dc1 avoids dc1 for 2h");
    browser.read("dc2 avoids dc1 for 2h");
    browser.read("1 of 3 datacenters failed");
    browser.see("/dc3 failed: .*is not exported/.test(document.querySelector('dialog').innerText)");
    let expected = json!([["dc1", "", "new <switches>", 0]]);
    assert_eq!(
        ["dc1", "dc2", "dc3"].map(|dc| drains(federation, dc)),
        [expected.clone(), expected, json!([])]
    );

    browser.press("Close");
    browser.read("dc1 is drained, 1 h 5");
    browser.read("Moved: 1 service\nweb: from 1 healthy instances");
    browser.see("document.activeElement !== document.body");
    browser.screenshot("moved");
    for (path, text) in [
        ("~datacenters", "drained, 1 h 5"),
        ("", "Nothing is failing. dc1 is drained as planned."),
    ] {
        shows_without_red(browser, agent, path, text);
        browser.see("document.querySelector('.map .here.off')?.textContent.includes('min left')");
    }
    browser.read("new <switches>");
    browser.read("In effect in dc1 and dc2. Not confirmed for dc3.");
    browser.read("Moved: 1 service");
    browser.read("Open connections through the gateways: ");
    browser.screenshot("drained");
}

fn a_drain_ends_where_it_can(browser: &Browser, federation: &mut Federation) {
    let page = address(federation.agent("dc1"), "~datacenters/dc1");
    federation.node_mut("dc2-gateway").kill();
    browser.read("dc2 is unreachable");
    browser.go(&page);
    browser.press("End drain");
    browser.press("End the drain");
    browser.read("dc1 uses dc1 again");
    browser.read("dc2 failed: ");
    browser.read("2 of 3 datacenters failed");
    assert_eq!(drains(federation, "dc1"), json!([]));

    // The datacenter that missed the end still has the drain, and the page says so.
    browser.press("Close");
    federation.node_mut("dc2-gateway").start();
    browser.read("In effect in dc2.");
    browser.read("Not in effect in dc1.");
    browser.press("End drain");
    browser.press("End the drain");
    browser.read("dc1 had no such drain");
    browser.read("dc2 uses dc1 again");
    browser.see("!document.querySelector('.drains')");
    assert_eq!(drains(federation, "dc2"), json!([]));
}

fn one_service_is_drained_in_part(browser: &Browser, federation: &Federation) {
    let agent = federation.agent("dc1");
    let rule = json!({"Kind": "service-resolver", "Name": "web", "Failover": {"*": {"Datacenters": ["dc1", "dc2"]}}});
    put(agent, "/v1/config", &rule);
    browser.go(&address(agent, "~datacenters/dc2"));
    browser.press("Drain");
    browser.write("dialog [name=service]", "web");
    browser.write("dialog [name=keep]", "10");
    browser.write("dialog [name=reason]", "a trial");
    browser.write("dialog [name=duration]", "soon");
    browser.read("The duration must be between 1s and 72h");
    browser.write("dialog [name=duration]", "5m");
    browser.read("Will move: 1 service");
    browser.press("Start the drain");
    browser.read("1 of 3 datacenters failed");
    assert_eq!(
        drains(federation, "dc1"),
        json!([["dc2", "web", "a trial", 10]])
    );

    browser.press("Close");
    browser.read("keeps 10% of its lookups");
    browser.read("Moved: 1 service");
    // Whoever extends it changes nothing else.
    browser.press("Drain");
    browser.see("document.querySelector('dialog [name=service]')?.value === ''");
    browser.press("Cancel");
    browser.press("Change");
    browser.write("dialog [name=duration]", "1h30m");
    browser.press("Change the drain");
    browser.read("dc1 avoids web in dc2 for 1h30m");
    assert_eq!(
        drains(federation, "dc1"),
        json!([["dc2", "web", "a trial", 10]])
    );
    browser.press("Close");
    browser.press("End drain");
    browser.press("End the drain");
    browser.read("dc1 uses web in dc2 again");
    assert_eq!(drains(federation, "dc1"), json!([]));
}

#[test]
#[ignore = "needs a browser"]
fn findings_on_causeway_itself_come_first() {
    let browser = Browser::start();
    let mut federation = Federation::prepare("ui-findings", 2, 1);
    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();
    let check = json!({"Name": "alive", "TTL": "1h", "Status": "critical"});
    register(
        federation.agent("dc1"),
        &json!({"Name": "api", "Check": check}),
    );
    browser.go(&address(federation.agent("dc1"), ""));
    browser.read("Causeway itself is healthy. api is down in dc1");

    federation.node_mut("dc1-gateway").kill();
    browser.read("No gateway of dc1 answers: the servers have tried dc1-gateway");
    browser.see("[...document.querySelectorAll('h2')].slice(0, 2).map(it => it.textContent).join() === 'Causeway itself,Applications'");
    browser.screenshot("findings");
}
