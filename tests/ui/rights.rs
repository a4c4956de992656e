//! Tokens in several tabs and datacenters, and the interface behind a reverse proxy.

use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use causeway_testkit::harness::{Federation, Node, TEST_TIMEOUT, free_port, wait};
use causeway_testkit::manual::code_block;
use serde_json::{Value, json};

use super::address;
use super::browser::{Browser, PROXY_HOST, UNNAMED_HOST};
use super::drafts::{edit, export, has_draft};

const ROOT: &str = "6a1253d2-1785-24fd-91c2-f8e78c745511";

fn put(node: &Node, path: &str, body: &Value) -> Value {
    wait(path, TEST_TIMEOUT, || {
        node.request("PUT", path, ROOT, &body.to_string())
            .ok()?
            .json()
    })
}

/// Creates a global token whose one policy applies in one datacenter, and waits until dc2 knows it.
fn token(federation: &Federation, name: &str, dc: &str, rules: &str) -> Value {
    let primary = federation.node("dc1-server-1");
    let policy = json!({"Name": name, "Datacenters": [dc], "Rules": rules});
    put(primary, "/v1/acl/policy", &policy);
    let token = json!({"Description": name, "Policies": [{"Name": name}]});
    let token = put(primary, "/v1/acl/token", &token);
    wait("the copy of the token", TEST_TIMEOUT, || {
        let (secondary, secret) = (federation.node("dc2-server-1"), token["SecretID"].as_str());
        secondary
            .request("GET", "/v1/acl/token/self", secret.unwrap(), "")
            .ok()
    });
    token
}

fn sign_in(browser: &Browser, secret: &str, name: &str) {
    browser.click("document.querySelector('.who')");
    browser.write("dialog input[type=password]", secret);
    browser.press("Use token");
    is_signed_in(browser, name);
}

fn is_signed_in(browser: &Browser, name: &str) {
    browser.see(&format!(
        "document.querySelector('.who')?.innerText.includes({})",
        json!(name)
    ));
}

/// Waits until "Check permissions" says so about writing keys.
fn may_write_keys(browser: &Browser, expected: &str) {
    browser.press("Check permissions");
    browser.see(&format!(
        "document.querySelector('[aria-label=Permissions] tbody')?.rows[1].cells[3].innerText === '{expected}'"
    ));
}

#[test]
#[ignore = "needs a browser"]
fn rights_are_those_of_the_datacenter_on_the_page() {
    let browser = Browser::start();
    let mut federation = Federation::prepare("ui-rights", 2, 1);
    let hub = format!("127.0.0.1:{}", federation.node("dc1-server-1").wan);
    federation.one_process_each(|node| match node.dc.as_str() {
        "dc1" => json!({"listen": hub}),
        _ => json!({"listen": "none", "peers": [hub]}),
    });
    federation.configure(|node| {
        let mut tokens = json!({"agent": ROOT, "replication": ROOT});
        if node.dc == "dc1" {
            tokens["master"] = ROOT.into();
        }
        json!({
            "primary_datacenter": "dc1",
            "acl": {"enabled": true, "default_policy": "deny", "enable_token_replication": true, "tokens": tokens},
            "http_config": {"allowed_hosts": [PROXY_HOST]},
        })
    });
    federation.nodes.iter_mut().for_each(Node::start);
    let one = federation.node("dc1-server-1");
    for key in ["app/a", "app/secret"] {
        put(one, &format!("/v1/kv/{key}?dc=dc2"), &json!(1));
    }
    let rules = r#"acl = "write" operator = "read" key_prefix "" { policy = "write" } key "app/secret" { policy = "deny" }"#;
    let operators = token(&federation, "dc2-operators", "dc2", rules);

    signing_out_reaches_every_tab(&browser, one);
    buttons_follow_the_datacenter(&browser, one, &operators);
    a_secondary_offers_only_local_tokens(&browser, federation.node("dc2-server-1"), &operators);
    a_proxy_over_plain_http_is_enough(&browser, one);
    a_deleted_token_leaves_the_draft(&browser, &federation);
    a_token_says_where_it_has_rights(&browser, one, &operators);

    // An agent that is down has not said "no".
    browser.follow("dc1/acls/tokens");
    browser.read("New token");
    federation.node_mut("dc1-server-1").kill();
    browser.press("Check permissions");
    browser.see("document.querySelector('form [role=alert]') && !document.querySelector('[aria-label=Permissions]')");
    federation.node_mut("dc1-server-1").start();
    browser.read("New token");
    may_write_keys(&browser, "yes");
}

fn signing_out_reaches_every_tab(browser: &Browser, agent: &Node) {
    browser.go(&address(agent, "dc1/kv/"));
    browser.click("document.querySelector('.who')");
    browser.write("dialog input[type=password]", &format!("“{ROOT}”"));
    browser.press("Use token");
    browser.read("No token contains the character");
    browser.write("dialog input[type=password]", ROOT);
    browser.press("Use token");
    is_signed_in(browser, "Management");

    let first = browser.this_tab();
    browser.tab();
    browser.go(&address(agent, "dc1/kv/"));
    is_signed_in(browser, "no token");
    browser.click("document.querySelector('.who')");
    browser.click("document.querySelector('dialog [type=checkbox]')");
    browser.write("dialog input[type=password]", ROOT);
    browser.press("Use token");
    browser.go(&address(agent, "dc1/kv/"));
    is_signed_in(browser, "Management");
    browser.click("document.querySelector('.who')");
    browser.see("document.querySelector('dialog [type=checkbox]')?.checked");
    browser.press("Sign out");
    is_signed_in(browser, "no token");
    browser.close();

    browser.switch(&first);
    is_signed_in(browser, "no token");
    let stored = browser.run("return JSON.stringify([{...sessionStorage}, {...localStorage}])");
    assert!(!stored.to_string().contains(ROOT), "{stored}");
}

fn buttons_follow_the_datacenter(browser: &Browser, agent: &Node, operators: &Value) {
    browser.go(&address(agent, "dc1/acls/tokens"));
    sign_in(browser, ROOT, "Management");
    may_write_keys(browser, "yes");
    sign_in(
        browser,
        operators["SecretID"].as_str().unwrap(),
        "dc2-operators",
    );
    browser.see("!document.querySelector('[aria-label=Permissions]')");
    may_write_keys(browser, "no");
    browser.follow("dc2/acls/tokens");
    browser.read("Permissions in dc2");
    may_write_keys(browser, "yes");

    browser.follow("dc2/kv/app/");
    browser.press("Copy or rename");
    browser.write("dialog input", "copy");
    browser.press("Copy");
    browser.read(
        "Copied 1 key from app/ to copy/. Keys that your permissions hide are still only in app/",
    );

    browser.follow("dc2/kv/app/");
    browser.see("document.querySelector('.panel h2')?.innerText.startsWith('app/')");
    assert_eq!(export(browser).as_array().map(Vec::len), Some(1));
    browser.read("Keys that your permissions hide are missing from it");
}

fn a_secondary_offers_only_local_tokens(browser: &Browser, agent: &Node, operators: &Value) {
    browser.go(&address(agent, "dc2/acls/policies"));
    sign_in(
        browser,
        operators["SecretID"].as_str().unwrap(),
        "dc2-operators",
    );
    browser.read("Policies are written in the primary, dc1");
    browser.see("!document.body.innerText.includes('New policy')");

    browser.press("Tokens");
    browser.press("New token");
    browser.write("dialog [name=service]", "report");
    browser.press("Create token");
    browser.read("The token was created");
    let secret = browser.run("return document.querySelector('dialog code').textContent");
    let made = agent.request("GET", "/v1/acl/token/self", secret.as_str().unwrap(), "");
    assert_eq!(made.json().unwrap()["Local"], true);
}

fn a_deleted_token_leaves_the_draft(browser: &Browser, federation: &Federation) {
    let agent = federation.node("dc1-server-1");
    let rules = r#"key_prefix "" { policy = "write" }"#;
    let writer = token(federation, "writer", "dc1", rules);
    put(agent, "/v1/kv/notes", &json!(1));
    browser.go(&address(agent, "dc1/kv/notes/edit"));
    sign_in(browser, writer["SecretID"].as_str().unwrap(), "writer");
    edit(browser);
    browser.keys("half an hour of work");

    let path = format!("/v1/acl/token/{}", writer["AccessorID"].as_str().unwrap());
    agent.request("DELETE", &path, ROOT, "").ok().unwrap();
    browser.read("Your text is kept");
    has_draft(browser, "half an hour of work");

    sign_in(browser, ROOT, "Management");
    browser.press("Review the change");
    browser.press("Save");
    browser.see("document.querySelector('pre.value:not(.diff)')");
    let saved = agent.request("GET", "/v1/kv/notes?raw", ROOT, "").text();
    assert!(saved.contains("half an hour of work"), "{saved}");
}

fn a_token_says_where_it_has_rights(browser: &Browser, agent: &Node, operators: &Value) {
    let accessor = operators["AccessorID"].as_str().unwrap();
    browser.go(&address(agent, &format!("dc1/acls/tokens/{accessor}")));
    sign_in(browser, ROOT, "Management");
    browser.read("Has rights in\ndc2");
    browser.screenshot("token");
    browser.press("dc2-operators");
    browser.read("Applies in\ndc2");

    let role = json!({"Name": "shift", "Policies": [{"Name": "dc2-operators"}]});
    let role = put(agent, "/v1/acl/role", &role);
    browser.follow(&format!("dc1/acls/roles/{}", role["ID"].as_str().unwrap()));
    browser.read("All roles");
    browser.read("Has rights in\ndc2");

    browser.follow("dc1/acls/tokens/11111111-2222-3333-4444-555555555555");
    browser.read("There is no such token in dc1");
    browser.follow("dc1/acls/policies");
    browser.see("document.querySelector('[type=search]')");
    browser.keys("/");
    browser.see("document.activeElement.matches('[type=search]')");
}

struct Nginx(Child);

impl Drop for Nginx {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Over plain HTTP a browser neither says that a request is of the same origin, nor offers a clipboard.
fn a_proxy_over_plain_http_is_enough(browser: &Browser, agent: &Node) {
    let (port, dir) = (free_port(), agent.dir.display());
    let location = code_block("nginx-ui").replace("8500", &agent.http.to_string());
    let config = agent.dir.join("nginx.conf");
    let text = format!(
        "daemon off; master_process off; pid {dir}/nginx.pid; error_log stderr; events {{}}\n\
         http {{ access_log off; server {{ listen 127.0.0.1:{port}; {location} }} }}"
    );
    std::fs::write(&config, text).unwrap();
    let nginx = Command::new("nginx")
        .arg("-c")
        .arg(config)
        .stdin(Stdio::null())
        .spawn();
    let _nginx = Nginx(nginx.expect("this test needs nginx: apt-get install nginx"));
    wait("nginx to listen", TEST_TIMEOUT, || {
        TcpStream::connect(("127.0.0.1", port)).map_err(|error| error.to_string())
    });

    // This name of the proxy is not in `allowed_hosts`, and the page says so.
    browser.go(&format!("http://{UNNAMED_HOST}:{port}/ui/dc1/kv/"));
    browser.read("name its host in http_config.allowed_hosts");

    browser.go(&format!("http://{PROXY_HOST}:{port}/ui/dc1/acls/tokens"));
    browser.see("!navigator.clipboard");
    sign_in(browser, ROOT, "Management");
    browser.press("New token");
    browser.write("dialog [name=service]", "behind");
    browser.press("Create token");
    browser.read("The token was created");
    let secret = browser.run("return document.querySelector('dialog code').textContent");
    browser.click_by_hand("dialog .copy button");
    browser.press("Close");
    browser.click_by_hand("form input");
    browser.paste();
    browser.see(&format!("document.activeElement.value === {secret}"));
}
