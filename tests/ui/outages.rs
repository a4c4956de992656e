//! Each kind of outage, after which every page must agree with `causeway health`.

use causeway_testkit::harness::{Federation, Node, TEST_TIMEOUT, wait};
use causeway_testkit::wan::Wan;
use serde_json::{Value, json};

use super::browser::Browser;
use super::{address, behind_a_network_where, register};

const PAGES: [&str; 14] = [
    "",
    "~datacenters",
    "~datacenters/dc1",
    "~datacenters/dc2",
    "any/services",
    "dc1/services/web",
    "dc1/services",
    "dc2/services",
    "dc1/nodes",
    "dc2/nodes",
    "dc1/nodes/dc1-agent",
    "dc2/nodes/dc2-agent",
    "dc2/kv/",
    "dc2/acls/tokens",
];

/// The output of `causeway health`; an empty list if the agent does not answer.
fn health(agent: &Node) -> Value {
    let (_, text) = agent.cli(&["health", "-format", "json"]);
    serde_json::from_str(&text).unwrap_or(json!([]))
}

/// The state of each datacenter, with the names of its failures that have no other cause.
fn summary(verdicts: &Value) -> String {
    let mut words = Vec::new();
    for verdict in verdicts.as_array().unwrap() {
        let text = |name: &str| verdict[name].as_str().unwrap();
        words.push(format!("{} {}", text("Datacenter"), text("State")));
        for finding in verdict["Findings"].as_array().unwrap() {
            if finding["Severity"] == "failure"
                && finding["Cause"].is_null()
                && finding["Application"] == false
            {
                words.push(finding["Name"].as_str().unwrap().to_owned());
            }
        }
    }
    words.join(", ")
}

fn await_health(agent: &Node, expected: &str) -> Value {
    wait(expected, TEST_TIMEOUT, || {
        let verdicts = health(agent);
        if summary(&verdicts) != expected {
            return Err(verdicts.to_string());
        }
        Ok(verdicts)
    })
}

/// Opens each page, with a reload or by a link, and waits until it agrees with the command.
fn compare(browser: &Browser, agent: &Node, mut verdicts: Value, reloads: bool) {
    for path in PAGES {
        if reloads {
            browser.go(&address(agent, path));
        } else {
            browser.follow(path);
        }
        let what = format!("/ui/{path} to agree with {}", summary(&verdicts));
        let mut attempts = 0;
        wait(&what, TEST_TIMEOUT, || {
            let script = format!(
                "const verdicts = {verdicts};\n{}",
                include_str!("compare.js")
            );
            let wrong = browser.run(&script);
            if wrong == json!([]) {
                return Ok(());
            }
            // Further findings appear during an outage, but the command can take seconds.
            attempts += 1;
            if attempts % 30 == 0 {
                verdicts = health(agent);
            }
            let text = browser.run("return document.body.innerText");
            Err(format!("{wrong} in {text}, for {verdicts}"))
        });
    }
}

struct Stage {
    browser: Browser,
    federation: Federation,
    wan: Wan,
    _runtime: tokio::runtime::Runtime,
}

impl Stage {
    fn start(name: &str, servers: &[usize]) -> Self {
        let (runtime, wan, federation) = behind_a_network_where(name, servers, |_| {});
        for dc in ["dc1", "dc2"] {
            register(federation.agent(dc), &json!({"Name": "web", "Port": 80}));
        }
        let browser = Browser::start();
        browser.go(&address(federation.agent("dc1"), ""));
        let stage = Self {
            browser,
            federation,
            wan,
            _runtime: runtime,
        };
        stage.recovers();
        stage
    }

    /// Also fills the tab with healthy answers, which the next outage must not leave on the page.
    fn recovers(&self) {
        let agent = self.federation.agent("dc1");
        let verdicts = await_health(agent, "dc1 healthy, dc2 healthy");
        compare(&self.browser, agent, verdicts, false);
    }

    fn shows(&self, name: &str, expected: &str) {
        let agent = self.federation.agent("dc1");
        let verdicts = await_health(agent, expected);
        compare(&self.browser, agent, verdicts.clone(), false);
        for path in ["", "~datacenters", "dc1/services/web"] {
            self.browser.follow(path);
            self.browser
                .screenshot(&format!("{name}-{}", path.replace('/', "-")));
        }
        // A page without an agent cannot be loaded.
        if !expected.is_empty() {
            // A reload would still find the answers from before the outage in the shared worker.
            compare(&Browser::start(), agent, verdicts, true);
        }
    }

    fn without(&mut self, nodes: &[&str], expected: &str) {
        for name in nodes {
            self.federation.node_mut(name).kill();
        }
        self.shows(&nodes.join("-"), expected);
        for name in nodes {
            self.federation.node_mut(name).start();
        }
        self.recovers();
    }
}

#[test]
#[ignore = "needs a browser"]
fn every_page_agrees_with_health_while_another_datacenter_fails() {
    let mut stage = Stage::start("ui-remote", &[1, 2]);
    let leaderless = "dc1 healthy, dc2 unavailable, servers";
    stage.without(&["dc2-server-1", "dc2-server-2"], leaderless);
    stage.without(&["dc2-server-2"], leaderless);

    let unreachable = "dc1 healthy, dc2 unavailable, link";
    stage.without(&["dc2-gateway"], unreachable);
    stage.wan.blackout(true);
    stage.shows("link", unreachable);
}

#[test]
#[ignore = "needs a browser"]
fn every_page_agrees_with_health_while_its_own_datacenter_fails() {
    let mut stage = Stage::start("ui-local", &[2, 1]);
    // Each server learns the names of the datacenters when it reports.
    for name in ["dc1-server-1", "dc1-server-2"] {
        await_health(stage.federation.node(name), "dc1 healthy, dc2 healthy");
    }
    stage.without(&["dc1-gateway"], "dc1 failing, gateways, dc2 unavailable");
    // The time without that gateway must not appear as one in which dc2 was linked.
    stage.browser.follow("~datacenters/dc2");
    stage.browser.read("was not watched for");
    stage.without(&["dc1-server-2"], "dc1 unavailable, servers, dc2 healthy");
    stage.without(
        &["dc1-server-1", "dc1-server-2"],
        "dc1 unavailable, servers, (others) unavailable",
    );
    stage.without(&["dc1-agent"], "");
}

#[test]
#[ignore = "needs a browser"]
fn a_service_says_only_what_is_known_of_it() {
    let browser = Browser::start();
    let mut federation = Federation::start("ui-service", 2, 1);
    let one = federation.agent("dc1");
    let check = json!({"CheckID": "alive", "Name": "alive", "TTL": "1h", "Status": "passing"});
    register(one, &json!({"Name": "web", "Port": 80, "Check": check}));
    for name in ["web", "store"] {
        register(federation.agent("dc2"), &json!({"Name": name, "Port": 80}));
    }
    for rule in [
        json!({"Kind": "service-resolver", "Name": "*", "Failover": {"*": {"Datacenters": ["dc2"]}}}),
        json!({"Kind": "service-resolver", "Name": "shop", "Redirect": {"Service": "store", "Datacenter": "dc2"}}),
    ] {
        one.put("/v1/config", &rule.to_string()).ok().unwrap();
    }
    browser.go(&address(one, "dc1/services/web"));
    browser.read("dc2 by the entry *");

    // An instance passes since its last check has recovered.
    let output = format!("{}the disk is full", "a long preface; ".repeat(30));
    let report = |status: &str| {
        let body = json!({"Status": status, "Output": output}).to_string();
        one.put("/v1/agent/check/update/alive", &body).ok().unwrap();
    };
    report("critical");
    browser.see("document.querySelector('.instances summary .sign.bad')");
    report("passing");
    browser.see(
        "(([first, ...checks]) => document.querySelector('.instances summary .sign.good') && new Set(checks).size > 1 && first === checks.sort().at(-1))\
         ([...document.querySelector('.instances').querySelectorAll('time')].map(e => e.dateTime))",
    );

    one.put("/v1/agent/service/maintenance/web?enable=true", "")
        .ok()
        .unwrap();
    browser.follow("");
    browser.read("Nothing is failing. 1 instance is in maintenance");
    browser.read("shop is redirected to dc2");
    one.put("/v1/agent/service/maintenance/web?enable=false", "")
        .ok()
        .unwrap();

    report("critical");
    browser.read("web is answered by dc2");
    browser.see("[...document.querySelectorAll('.output')].some(e => e.innerText.endsWith('is full') && e.scrollWidth <= e.clientWidth)");
    federation.node_mut("dc2-gateway").kill();
    browser.read("dc2 is unreachable");
    browser.see("!document.body.innerText.includes('is answered by')");
    browser.follow("dc1/services/web");
    browser.see("/^(no datacenter|not known)/.test(document.querySelector('dd')?.innerText)");

    // The first page and the service's own agree on a failover that would not work.
    federation.node_mut("dc2-gateway").start();
    let one = federation.agent("dc1");
    one.put("/v1/agent/check/pass/alive", "").ok().unwrap();
    let server = federation.node("dc2-server-1");
    server.edit_config(|config| {
        config["exports"] =
            json!([{"to": "dc1", "services": ["store"], "operations": ["connect"]}]);
    });
    server.put("/v1/agent/reload", "").ok().unwrap();
    browser.see("document.querySelector('h1 .sign.warn')?.title === 'cannot fail over'");
    browser.see(
        "[...document.querySelectorAll('.note.warn')].some(e => e.innerText.includes('connect'))",
    );
}
