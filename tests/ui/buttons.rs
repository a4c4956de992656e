//! Buttons that change something: pressed in a browser, and judged by the API.

use std::path::Path;

use causeway_testkit::harness::{Federation, Node, TEST_TIMEOUT, wait};
use serde_json::{Value, json};

use super::browser::Browser;
use super::{address, register};

#[test]
#[ignore = "needs a browser"]
fn buttons_do_what_they_say() {
    let browser = Browser::start();
    let mut federation = Federation::prepare("ui-buttons", 2, 1);
    let authority = federation.dir.0.join("certs/consul-agent-ca-key.pem");
    // Of the two gateways, this one may decide for all.
    federation.configure(|node| match node.name.as_str() {
        "dc1-gateway" => {
            let listen = format!("127.0.0.1:{}", node.wan);
            json!({"gateway": {"listen": listen, "lan_port": node.lan, "ca_key_file": authority}})
        }
        _ => json!({}),
    });
    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();
    let agent = federation.agent("dc1");
    what_is_gone_is_deregistered(&browser, agent);
    a_name_is_explained(&browser, agent);
    checks_run_and_maintenance_begins(&browser, agent);
    the_doctor_is_asked(&browser, agent);
    keys_are_made_copied_and_deleted(&browser, agent);
    folders_are_moved_and_brought_back(&browser, agent, &federation.dir.0);
    datacenters_are_added_and_removed(&browser, &federation);
}

/// Presses the button that the open dialog is about, once it can be pressed.
fn confirm(browser: &Browser) {
    browser.click("document.querySelector('dialog footer button:not(:disabled)')");
}

fn list(agent: &Node, path: &str) -> Vec<Value> {
    agent.get(path).json().unwrap().as_array().unwrap().clone()
}

fn what_is_gone_is_deregistered(browser: &Browser, agent: &Node) {
    register(agent, &json!({"ID": "old-1", "Name": "old"}));
    // A node without an agent.
    let other = json!({"Node": "gone", "Address": "192.0.2.9", "Service": {"ID": "old-2", "Service": "old"}});
    agent
        .put("/v1/catalog/register", &other.to_string())
        .ok()
        .unwrap();
    for (id, left) in [("old-1", 1), ("old-2", 0)] {
        browser.go(&address(agent, "dc1/services/old"));
        let own = format!(
            "[...document.querySelectorAll('.instances > li')].find(e => e.innerText.includes('{id}'))"
        );
        browser.click(&format!("{own}?.querySelector('.acts .danger')"));
        confirm(browser);
        browser.see(&format!("!{own}"));
        assert_eq!(list(agent, "/v1/catalog/service/old").len(), left, "{id}");
    }
    assert_eq!(
        agent.get("/v1/agent/services").json().unwrap()["old-1"],
        Value::Null
    );
    browser.go(&address(agent, "dc1/nodes/gone"));
    browser.press("Deregister");
    confirm(browser);
    browser.see("location.pathname === '/ui/dc1/nodes'");
    assert_eq!(agent.get("/v1/catalog/node/gone").text(), "null");
}

fn a_name_is_explained(browser: &Browser, agent: &Node) {
    register(agent, &json!({"ID": "shop-1", "Name": "shop", "Port": 81}));
    let entry =
        json!({"Kind": "service-resolver", "Name": "store", "Redirect": {"Service": "shop"}});
    agent.put("/v1/config", &entry.to_string()).ok().unwrap();

    browser.go(&address(agent, "dc1/services/store"));
    browser.read("Redirected to");
    browser.click("document.querySelector('.resolution summary')");
    browser.read("The lookup is redirected to shop in dc1.");
    browser.read("shop in dc1 answers");
    browser.read("weight 1");
}

fn checks_run_and_maintenance_begins(browser: &Browser, agent: &Node) {
    let script = json!(["/bin/sh", "-c", "echo the disk is nearly full; exit 1"]);
    let check = json!({"CheckID": "disk", "Name": "disk", "Args": script, "Interval": "10h"});
    register(
        agent,
        &json!({"ID": "store-1", "Name": "store", "Check": check}),
    );
    browser.go(&address(agent, "dc1/services/store"));
    browser.press("Run now");
    browser.read("the disk is nearly full");
    let checks = || agent.get("/v1/agent/checks").json().unwrap();
    assert_eq!(checks()["disk"]["Status"], "warning");

    browser.press("Maintenance");
    // A dialog that is opened before the browser has reported the end of the last one stays.
    browser.see("document.querySelector('dialog')");
    browser.run(
        "const first = document.querySelector('dialog'); \
         const again = [...document.querySelectorAll('button')].find(e => e.textContent === 'Maintenance'); \
         first.addEventListener('close', () => { window.reported = true; }); \
         new MutationObserver((_, observer) => { if (!first.isConnected) { observer.disconnect(); again.click(); } }) \
         .observe(document.body, { subtree: true, childList: true })",
    );
    browser.press("Cancel");
    browser.see("window.reported && document.querySelector('dialog')");
    browser.write("dialog input", "new disk");
    browser.press("Start maintenance");
    browser.see("!document.querySelector('dialog')");
    browser.press("End maintenance");
    assert_eq!(
        checks()["_service_maintenance:store-1"]["Notes"],
        "new disk"
    );

    browser.press("Return to service");
    browser.see("!document.querySelector('dialog')");
    assert_eq!(checks()["_service_maintenance:store-1"], Value::Null);

    browser.go(&address(agent, "dc1/nodes/dc1-agent"));
    browser.press("Maintenance");
    browser.write("dialog input", "new fan");
    assert_eq!(checks()["_node_maintenance"], Value::Null);
    browser.press("Start maintenance");
    browser.see("!document.querySelector('dialog')");
    assert_eq!(checks()["_node_maintenance"]["Notes"], "new fan");
    browser.press("End maintenance");
    browser.press("Return to service");
    browser
        .see("[...document.querySelectorAll('button')].some(e => e.innerText === 'Maintenance')");
    assert_eq!(checks()["_node_maintenance"], Value::Null);
}

fn the_doctor_is_asked(browser: &Browser, agent: &Node) {
    browser.go(&address(agent, "~datacenters/dc2"));
    browser.press("Check");
    browser
        .see("[...document.querySelectorAll('button')].some(e => e.innerText === 'Check again')");
    let section = "[...document.querySelectorAll('section')].find(e => e.querySelector('h2')?.innerText === 'Doctor')";
    let shown = browser
        .run(&format!("return {section}.innerText"))
        .as_str()
        .unwrap()
        .to_owned();
    assert!(!shown.contains(": ·"), "a row has no value: {shown}");
    // The other end answers once a minute, and the health of servers and services may have changed.
    let mut findings = list(agent, "/v1/federation/doctor/dc2");
    findings.retain(|finding| {
        !["far end", "server", "servers", "service", "node"]
            .iter()
            .any(|name| finding["Check"] == *name)
    });
    assert!(findings.len() > 4, "{findings:?}");
    for finding in &findings {
        let words = format!(
            "{} {}",
            finding["Check"].as_str().unwrap(),
            finding["Subject"].as_str().unwrap()
        );
        assert!(
            shown.contains(words.trim_end_matches(" -")),
            "{words} is missing in {shown}"
        );
    }
}

fn keys_are_made_copied_and_deleted(browser: &Browser, agent: &Node) {
    browser.go(&address(agent, "dc1/kv/app/"));
    browser.press("New key");
    browser.write(".panel input", "app/a new one");
    browser.write(".panel textarea", "größer");
    browser.press("Save");
    browser.see("document.querySelector('pre.value')?.textContent === 'größer'");
    assert_eq!(agent.get("/v1/kv/app/a%20new%20one?raw").text(), "größer");

    let clipboard = json!({"permissions": ["clipboardReadWrite", "clipboardSanitizedWrite"]});
    browser.devtools("Browser.grantPermissions", &clipboard);
    // The word is shown for a moment only.
    browser.run(
        "new MutationObserver(() => { window.said ||= document.body.innerText.includes('copied'); }) \
         .observe(document.body, { subtree: true, childList: true, characterData: true })",
    );
    browser.press("copy the value");
    browser.see("window.said");
    assert_eq!(
        browser.run("return navigator.clipboard.readText()"),
        "größer"
    );

    browser.press("Copy or rename");
    browser.write("dialog input", "app/other");
    browser.press("Copy");
    browser.see("location.pathname === '/ui/dc1/kv/app/other/edit'");
    assert_eq!(
        agent.get("/v1/kv/app/?keys").json().unwrap(),
        json!(["app/a new one", "app/other"])
    );
    browser.press("Delete");
    confirm(browser);
    browser.see("location.pathname === '/ui/dc1/kv/app/'");
    assert_eq!(agent.get("/v1/kv/app/other").code, 404);
}

fn folders_are_moved_and_brought_back(browser: &Browser, agent: &Node, dir: &Path) {
    let keys = |prefix: &str| {
        agent
            .get(&format!("/v1/kv/{prefix}?keys"))
            .json()
            .unwrap_or_default()
    };
    // More than a transaction takes.
    for n in 0..70 {
        assert_eq!(
            agent
                .put(
                    &format!("/v1/kv/many/{n:02}?flags={n}"),
                    &format!("value {n}")
                )
                .code,
            200
        );
    }
    browser.go(&address(agent, "dc1/kv/many/"));
    browser.press("Copy or rename");
    browser.write("dialog input", "moved");
    browser.run("document.querySelector('dialog [type=checkbox]').click()");

    // The connection breaks after the first transaction.
    browser.run(
        "const ask = fetch; let sent = 0; \
         window.fetch = (path, how) => path.startsWith('/v1/txn') && ++sent === 2 ? Promise.reject(new TypeError()) : ask(path, how)",
    );
    browser.press("Rename");
    browser.read("64 of 70 keys were copied");
    assert_eq!(
        ["many/", "moved/"].map(|prefix| keys(prefix).as_array().map(Vec::len)),
        [Some(70), Some(64)]
    );

    browser.press("Rename");
    browser.see("location.pathname === '/ui/dc1/kv/moved/'");
    assert_eq!(
        (keys("many/"), keys("moved/").as_array().map(Vec::len)),
        (Value::Null, Some(70))
    );

    browser.devtools(
        "Browser.setDownloadBehavior",
        &json!({"behavior": "allow", "downloadPath": dir}),
    );
    browser.press("Export");
    let file = dir.join("moved-keys.json");
    wait(
        "the file of the folder",
        TEST_TIMEOUT,
        || match std::fs::read_to_string(&file) {
            Ok(text) if text.ends_with("]\n") => Ok(()),
            other => Err(format!("{other:?}")),
        },
    );

    browser.press("Delete");
    browser.write("dialog input", "moved/");
    confirm(browser);
    browser.see("location.pathname === '/ui/dc1/kv/'");
    assert_eq!(keys("moved/"), Value::Null);

    browser.press("Import");
    browser.choose("dialog input", &file);
    browser.read("None of them exists yet");
    browser.press("Write");
    browser.see("!document.querySelector('dialog')");
    let entry = &list(agent, "/v1/kv/moved/69")[0];
    assert_eq!(
        (&entry["Flags"], &entry["Value"]),
        (&json!(69), &json!("dmFsdWUgNjk="))
    );
}

/// The browser must use a management token, and the key `app/config` must exist.
pub fn policies_and_tokens_are_created(browser: &Browser, agent: &Node) {
    browser.go(&address(agent, "dc1/acls/policies"));
    browser.press("New policy");
    browser.write("dialog [name=name]", "app-reader");
    browser.write("dialog [name=rules]", "key_prefix \"app/\" {");
    browser.press("Create policy");
    browser.read("Failed to parse ACL rules");
    let rules = r#"key_prefix "app/" { policy = "read" }"#;
    browser.write("dialog [name=rules]", rules);
    browser.press("Create policy");
    browser.see("!document.querySelector('dialog')");
    browser.read(rules);

    browser.press("Tokens");
    browser.press("New token");
    browser.write("dialog [name=description]", "Report job");
    browser.write("dialog [name=service]", "report");
    browser.run("const list = document.querySelector('[name=expiry]'); list.value = '1h'; list.dispatchEvent(new Event('change'))");
    browser.click("[...document.querySelectorAll('dialog label')].find(e => e.innerText === 'app-reader')?.control");
    browser.press("Create token");
    browser.read("The token was created");
    let secret = browser.run("return document.querySelector('dialog code').textContent");
    let ask = |method, path| agent.request(method, path, secret.as_str().unwrap(), "");
    assert_eq!(ask("GET", "/v1/kv/app/config").code, 200);
    assert_eq!(ask("PUT", "/v1/kv/app/config").code, 403);
    let token = ask("GET", "/v1/acl/token/self").json().unwrap();
    assert_eq!(token["ServiceIdentities"][0]["ServiceName"], "report");
    assert!(token["ExpirationTime"].is_string(), "{token}");

    browser.press("Close");
    browser.see("document.querySelector('.rows')?.innerText.includes('Report job')");
}

fn datacenters_are_added_and_removed(browser: &Browser, federation: &Federation) {
    let one = federation.node("dc1-gateway");
    let two = federation.node("dc2-gateway");
    browser.go(&address(one, "~datacenters"));
    browser.press("Add a datacenter");
    browser.write("dialog input", "dc3");
    browser.press("Create a join token");
    browser.read("sudo causeway setup causeway1.");

    let remove = |gateway: &Node, name: &str| {
        browser.go(&address(gateway, &format!("~datacenters/{name}")));
        browser.press("Remove");
        browser.write("dialog input", name);
        confirm(browser);
    };
    let known = |gateway: &Node| list(gateway, "/v1/federation/sites").len();

    // A gateway without the authority's key refuses, and says where to go.
    remove(two, "dc1");
    browser.read("this gateway does not have the CA key");
    assert_eq!((known(one), known(two)), (2, 2));

    remove(one, "dc2");
    browser.see("location.pathname === '/ui/~datacenters'");
    assert_eq!(known(one), 1);
}
