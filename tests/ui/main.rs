//! The web interface in a real browser, against a real federation. `.ci/tools` installs the
//! browser, and `.ci/run` runs these tests. What is decided without a page is tested by Node.

#![allow(unreachable_pub, reason = "a test is a crate of its own")]
#![allow(clippy::disallowed_methods, reason = "tests touch the world")]

mod browser;
mod buttons;
mod drafts;
mod figures;
mod keyboard;
mod outages;
mod rights;
mod states;

use std::net::SocketAddr;
use std::process::Command;

use browser::Browser;
use causeway_testkit::harness::{Federation, Node, TEST_TIMEOUT, http, wait};
use causeway_testkit::wan::Wan;
use serde_json::{Value, json};

/// Keys without a character, as WebDriver writes them.
const TAB: char = '\u{e004}';
const ENTER: char = '\u{e007}';
const ESCAPE: char = '\u{e00c}';

/// Width of a small telephone in pixels.
const PHONE_WIDTH: u32 = 360;

/// Every page, with what it shows once its answers are there.
const PAGES: [(&str, &str); 9] = [
    ("", "Datacenters"),
    ("~datacenters", "this datacenter"),
    ("~datacenters/dc2", "dc2-server-1"),
    ("any/services", "web"),
    ("dc1/services/web", "web-1"),
    ("dc1/nodes", "dc1-server-1"),
    ("dc1/nodes/dc1-agent", "web-1"),
    ("dc1/kv/app/config/edit", "colour"),
    ("dc1/acls/tokens", "Access control is off"),
];

fn address(node: &Node, path: &str) -> String {
    format!("http://127.0.0.1:{}/ui/{path}", node.http)
}

fn register(agent: &Node, definition: &Value) {
    let answer = agent.put("/v1/agent/service/register", &definition.to_string());
    assert_eq!(answer.code, 200, "{}", answer.text());
}

#[test]
#[ignore = "needs Node"]
fn modules_decide_rightly() {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../client-agent/ui/tests");
    let done = Command::new("node")
        .arg("--test")
        .arg(directory)
        .output()
        .expect("this test needs Node: apt-get install nodejs");
    assert!(
        done.status.success(),
        "{}",
        String::from_utf8_lossy(&done.stdout)
    );
}

#[test]
#[ignore = "needs a browser"]
fn pages_show_a_federation_and_change_it() {
    let browser = Browser::start();
    let mut federation = Federation::start("ui", 2, 1);
    {
        let agent = federation.agent("dc1");
        for dc in ["dc1", "dc2"] {
            register(
                federation.agent(dc),
                &json!({"ID": "web-1", "Name": "web", "Port": 80, "Tags": ["v1"]}),
            );
        }
        assert_eq!(agent.put("/v1/kv/app/config", "colour = red").code, 200);
        wait("both instances of web", TEST_TIMEOUT, || {
            let found = |dc| {
                agent
                    .get(&format!("/v1/health/service/web?dc={dc}"))
                    .json()
                    .map(|all| all[0].is_object())
            };
            if found("dc1")? && found("dc2")? {
                Ok(())
            } else {
                Err("not both".into())
            }
        });
        looking_only_reads(&browser, agent);
        the_first_page_is_small_and_asks_nobody_else(&browser, agent);
        the_frame_is_in_place_before_the_modules_are(&browser, agent);
        everything_can_be_read(&browser, agent);
        no_labels_touch(&browser);
        browser.go(&address(agent, "dc1/nodes"));
        browser.see(concat!(
            "document.querySelector('main tbody')?.innerText.includes('",
            env!("CARGO_PKG_VERSION"),
            "+dev')"
        ));
        a_change_is_seen_in_every_tab(&browser, agent);
        keyboard::tab_reaches_everything(&browser, agent);
        keyboard::names_and_roles_are_kept(&browser, agent);
        keys_alone_are_enough(&browser, agent);
        nobody_writes_over_another(&browser, agent);
        texts_stay_texts(&browser, agent);
        states::red_is_for_outages(&browser, agent);
    }
    what_was_known_of_a_datacenter_is_shown_while_it_is_cut_off(&browser, &mut federation);
}

/// Addresses of Consul's web interface, from 1.8 to 1.18, with the heading of the page that means
/// the same.
const OLD_LINKS: [(&str, &str); 16] = [
    ("dc1/services?status=critical", "Services"),
    ("dc1/services/web/instances", "web"),
    (
        "dc1/services/web/instances/dc1-agent/web-1/health-checks",
        "web",
    ),
    ("dc1/services/web/topology", "web"),
    ("dc1/nodes/dc1-agent/health-checks", "dc1-agent"),
    ("dc1/nodes/dc1-agent/round-trip-time", "dc1-agent"),
    ("dc1/kv", "KV entries"),
    ("dc1/kv/app/", "KV entries"),
    ("dc1/intentions", "Page not found"),
    ("dc1/acls/policies", "Access"),
    ("dc1/acls/auth-methods", "Access"),
    ("dc1/overview/server-status", "dc1"),
    ("dc1/overview/catalog-health", "All is well"),
    ("dc1/peers/dc2/imported-services", "dc2"),
    // Consul's first web interface had its pages behind a #.
    ("#/dc1/nodes/dc1-agent", "dc1-agent"),
    ("_default/dc1/services/web", "web"),
];

/// Requests that are no reads, as the agent counts them. The question what a token may do is a
/// POST.
fn writes(agent: &Node) -> f64 {
    let text = agent.get("/v1/agent/metrics?format=prometheus").text();
    let written = |line: &&str| {
        line.contains("_http_requests")
            && ["PUT", "POST", "DELETE"]
                .iter()
                .any(|m| line.contains(&format!("method=\"{m}\"")))
    };
    let lines = text
        .lines()
        .filter(written)
        .filter(|line| !line.contains("acl/authorize"));
    lines
        .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
        .sum()
}

fn looking_only_reads(browser: &Browser, agent: &Node) {
    let before = writes(agent);
    assert!(before > 0.0, "they are counted");
    for (path, shown) in PAGES {
        browser.go(&address(agent, path));
        browser.read(shown);
    }
    for (path, heading) in OLD_LINKS {
        // Of two addresses that differ behind the #, the second would load nothing.
        browser.go("about:blank");
        browser.go(&address(agent, path));
        browser.see(&format!(
            "document.querySelector('h1')?.innerText.includes({})",
            json!(heading)
        ));
    }
    assert_eq!(writes(agent), before);
}

fn the_first_page_is_small_and_asks_nobody_else(browser: &Browser, agent: &Node) {
    browser.go(&format!("http://127.0.0.1:{}/", agent.http));
    browser.read("All is well: 2 datacenters are linked");
    browser.read("dc1 tolerates no server failure");
    let files = "performance.getEntriesByType('resource')";
    let strangers = browser.run(&format!(
        "return {files}.filter(e => !e.name.startsWith(location.origin)).map(e => e.name)"
    ));
    assert_eq!(strangers, json!([]));
    let bytes = browser
        .run(&format!(
            // The page repeats some requests for as long as it is open.
"return [...new Map({files}.map(e => [e.name, e.encodedBodySize])).values()].reduce((sum, size) => sum + size, 0)"
        ))
        .as_u64()
        .unwrap();
    let each = browser.run(&format!(
        "return {files}.map(e => `${{e.encodedBodySize}} ${{new URL(e.name).pathname}}`)"
    ));
    assert!(
        (10_000..60_000).contains(&bytes),
        "{bytes} bytes for the first page: {each}"
    );
}

/// The page has a frame of its own, and nothing of it moves when the modules draw theirs.
fn the_frame_is_in_place_before_the_modules_are(browser: &Browser, agent: &Node) {
    let frame = |blocked: &[&str], shown: &str| {
        browser.devtools("Network.setBlockedURLs", &json!({"urls": blocked}));
        browser.go(&address(agent, ""));
        browser.read(shown);
        browser
            .run("return [...document.querySelectorAll('.bar a')].map(e => [e.innerText, e.offsetLeft, e.offsetTop])")
    };
    browser.devtools("Network.enable", &json!({}));
    for width in [Some(PHONE_WIDTH), None] {
        browser.width(width);
        let early = frame(&["*/main.js"], "Services");
        assert_eq!(
            browser.run("return document.querySelectorAll('h1').length"),
            0,
            "no module has run"
        );
        assert_eq!(early, frame(&[], "All is well"), "width {width:?}");
    }
}

fn everything_can_be_read(browser: &Browser, agent: &Node) {
    for (themes, width) in [
        (&["light", "dark"][..], None),
        (&["light"][..], Some(PHONE_WIDTH)),
    ] {
        browser.width(width);
        for (path, shown) in PAGES {
            browser.go(&address(agent, path));
            browser.read(shown);
            for theme in themes {
                browser.theme(theme);
                browser.see(&format!(
                    "matchMedia('(prefers-color-scheme: {theme})').matches"
                ));
                let wrong = browser.run(include_str!("look.js"));
                assert_eq!(wrong, json!([]), "/ui/{path}, {theme}, width {width:?}");
            }
        }
    }
    browser.width(None);
}

fn no_labels_touch(browser: &Browser) {
    let script = format!("return (async () => {{ {} }})()", include_str!("labels.js"));
    for width in [None, Some(PHONE_WIDTH)] {
        browser.width(width);
        assert_eq!(browser.run(&script), json!([]), "width {width:?}");
    }
    browser.width(None);
}

/// A browser has six connections to an agent: tabs that each waited for changes would keep the
/// seventh from loading.
fn a_change_is_seen_in_every_tab(browser: &Browser, agent: &Node) {
    let first = browser.this_tab();
    let tabs: Vec<String> = (0..11).map(|_| browser.tab()).collect();
    for tab in &tabs {
        browser.switch(tab);
        browser.go(&address(agent, "dc1/services/web"));
        browser.read("1 passing");
        browser.run("window.before = true");
    }
    assert_eq!(
        agent
            .put(
                "/v1/agent/service/maintenance/web-1?enable=true&reason=new%20disk",
                ""
            )
            .code,
        200
    );
    for tab in &tabs {
        browser.switch(tab);
        browser.read("new disk");
        assert_eq!(
            browser.run("return window.before"),
            true,
            "it was not loaded again"
        );
        browser.close();
    }
    browser.switch(&first);
    browser.go(&address(agent, "dc1/services/web"));
    browser.press("End maintenance");
    browser.press("Return to service");
    browser.read("1 passing");
}

fn keys_alone_are_enough(browser: &Browser, agent: &Node) {
    browser.go(&address(agent, "dc1/services"));
    for (key, page) in [
        ("2", "~datacenters"),
        ("1", ""),
        ("4", "dc1/nodes"),
        ("5", "dc1/kv/"),
        ("6", "dc1/acls/tokens"),
        ("3", "dc1/services"),
    ] {
        browser.see("document.querySelector('h1')");
        browser.keys(key);
        browser.see(&format!("location.pathname === '/ui/{page}'"));
    }

    browser.see("document.querySelector('.rows')");
    browser.keys("/we");
    browser.see("location.search === '?filter=we'");
    browser.see("document.querySelectorAll('.rows tbody tr').length === 1");
    for _ in 0..20 {
        if browser.run("return document.activeElement.textContent") == "web" {
            break;
        }
        browser.keys(&TAB.to_string());
    }

    browser.keys(&ENTER.to_string());
    browser.see("location.pathname === '/ui/dc1/services/web'");
    browser.read("web-1");
    browser.keys("t");
    browser.see("document.querySelector('dialog[open] input')");
}

fn nobody_writes_over_another(browser: &Browser, agent: &Node) {
    let value = || agent.get("/v1/kv/app/config?raw").text();
    browser.go(&address(agent, "dc1/kv/app/config/edit"));
    browser.press("Edit");
    browser.write("textarea", "colour = blue");
    browser.press("Review the change");
    browser.read("- colour = red");
    browser.press("Save");
    browser.see("document.querySelector('pre.value:not(.diff)')?.textContent === 'colour = blue'");
    assert_eq!(value(), "colour = blue");
    browser.press("Edit");
    browser.write("textarea", "colour = green");
    assert_eq!(agent.put("/v1/kv/app/config", "colour = white").code, 200);
    browser.read("Somebody else changed the value");
    browser.read("- colour = white");
    assert_eq!(value(), "colour = white");
    browser.press("Keep my version");
    browser.press("Save");
    browser.see("document.querySelector('pre.value:not(.diff)')?.textContent === 'colour = green'");
    assert_eq!(value(), "colour = green");
}

/// Elements that a text became, and whether a script in it has run.
const INJECTED_ELEMENTS: &str =
    "return [document.querySelectorAll('img, script:not([src])').length, window.run ?? 0]";

fn texts_stay_texts(browser: &Browser, agent: &Node) {
    let mark = "<img src=x onerror=window.run=1>";
    let script = "<script>window.run=1</script>";
    let check =
        json!({"CheckID": "odd", "Name": script, "Notes": mark, "TTL": "1h", "Status": "critical"});
    register(
        agent,
        &json!({"ID": "odd", "Name": format!("a{mark}"), "Tags": [script], "Meta": {"text": mark}, "Check": check}),
    );
    let output = json!({"Status": "critical", "Output": mark}).to_string();
    assert_eq!(agent.put("/v1/agent/check/update/odd", &output).code, 200);

    let escaped: String = mark.bytes().map(|byte| format!("%{byte:02X}")).collect();
    assert_eq!(agent.put(&format!("/v1/kv/{escaped}"), mark).code, 200);
    let node =
        json!({"Node": format!("n{mark}"), "Address": "192.0.2.1", "NodeMeta": {"rack": script}});
    assert_eq!(
        agent.put("/v1/catalog/register", &node.to_string()).code,
        200
    );
    let session = json!({"Name": format!("s{mark}")}).to_string();
    wait("a session", TEST_TIMEOUT, || {
        agent.put("/v1/session/create", &session).ok()
    });

    browser.complaints();
    for (path, shown) in [
        ("", mark),
        ("dc1/services", script),
        (format!("dc1/services/a{escaped}").as_str(), mark),
        ("dc1/nodes", format!("n{mark}").as_str()),
        ("dc1/nodes", format!("rack={script}").as_str()),
        (format!("dc1/nodes/n{escaped}").as_str(), script),
        ("dc1/nodes/dc1-agent", format!("s{mark}").as_str()),
        ("dc1/kv/", mark),
        (format!("dc1/kv/{escaped}/edit").as_str(), mark),
    ] {
        browser.go(&address(agent, path));
        browser.read(shown);
        assert_eq!(browser.run(INJECTED_ELEMENTS), json!([0, 0]), "{path}");
    }

    let gone = json!({"Node": node["Node"]}).to_string();
    assert_eq!(agent.put("/v1/catalog/deregister", &gone).code, 200);
    let policy: Vec<String> = browser
        .complaints()
        .into_iter()
        .filter(|text| text.contains("Content Security"))
        .collect();
    assert_eq!(policy, Vec::<String>::new());
    assert_eq!(agent.put("/v1/agent/service/deregister/odd", "").code, 200);
}

fn what_was_known_of_a_datacenter_is_shown_while_it_is_cut_off(
    browser: &Browser,
    federation: &mut Federation,
) {
    let services = address(federation.agent("dc1"), "dc2/services");
    let now = address(federation.agent("dc1"), "");
    let check = json!({"Name": "alive", "TTL": "1h", "Status": "critical"});
    register(
        federation.agent("dc2"),
        &json!({"ID": "late", "Name": "late", "Check": check}),
    );
    browser.go(&now);
    browser.read("check “alive” is critical");
    browser.go(&services);
    browser.see("document.querySelector('.rows')?.innerText.includes('web')");
    federation.node_mut("dc2-gateway").kill();
    browser.read("This data is");
    browser.see("document.querySelector('.rows')?.innerText.includes('web')");
    browser.go(&now);
    browser.read("dc2 is unreachable");
    browser.see(
        "document.querySelector('.map .spot:not(.here)')?.getAttribute('aria-label').startsWith('dc2, unreachable ')",
    );
    browser.read("check “alive” is critical");
    browser.read("as of");
    federation.node_mut("dc2-gateway").start();
    assert_eq!(
        federation
            .agent("dc2")
            .put("/v1/agent/service/deregister/late", "")
            .code,
        200
    );
    browser.read("All is well: 2 datacenters are linked");
    an_outage_is_still_to_be_read_when_it_is_over(browser, federation.agent("dc1"));
}

fn an_outage_is_still_to_be_read_when_it_is_over(browser: &Browser, agent: &Node) {
    for page in ["", "~datacenters/dc2", "~datacenters"] {
        browser.go(&address(agent, page));
        browser.read("reconnected over");
        browser.read("became unreachable");
        browser.see("document.querySelector('.timeline rect.unreachable') && document.querySelector('.timeline rect.quic')");
        browser.see("/^M[\\d. ]+h/.test(document.querySelector('.trips path')?.getAttribute('d'))");
    }
    // The map as it was then; and as it is seen from the other end, which has no outage of its own
    // in it.
    let cut = "[...document.querySelectorAll('.causes li')].find(e => e.innerText.includes('became unreachable'))";
    browser.run(&format!("{cut}.querySelector('button').click()"));
    browser.read("This is the state at");
    browser.see("document.querySelector('.map .away')?.getAttribute('aria-label').startsWith('dc2, unreachable')");
    browser.press("Show the current state");
    browser.see("document.querySelector('.map') && !document.querySelector('.map .away')");
    browser.go(&address(agent, "~datacenters?from=dc2"));
    browser.see("document.querySelector('.map .here')?.getAttribute('aria-label') === 'dc2, seen from here'");
}

/// Who reads a name from afar, and who answers for it now.
#[test]
#[ignore = "needs a browser"]
fn a_service_says_who_reads_it_and_who_answers_for_it() {
    let federation = Federation::start("ui-afar", 2, 1);
    let one = federation.agent("dc1");
    let two = federation.agent("dc2");
    for agent in [one, two] {
        register(agent, &json!({"ID": "web-1", "Name": "web", "Port": 80}));
    }
    for dc in ["dc1", "dc2"] {
        wait(&format!("web of {dc}"), TEST_TIMEOUT, || {
            let all = one
                .get(&format!("/v1/health/service/web?passing&dc={dc}"))
                .json()?;
            if all[0].is_object() {
                Ok(())
            } else {
                Err(all.to_string())
            }
        });
    }

    let resolver = json!({"Kind": "service-resolver", "Name": "web", "Failover": {"*": {"Datacenters": ["dc2"]}}});
    assert_eq!(one.put("/v1/config", &resolver.to_string()).code, 200);
    wait("dc1 among the readers of web in dc2", TEST_TIMEOUT, || {
        let readers = two.get("/v1/internal/readers/web").json()?;
        if readers[0]["Datacenter"] == "dc1" {
            Ok(())
        } else {
            Err(readers.to_string())
        }
    });
    wait(
        "its own instance, which passes, to answer",
        TEST_TIMEOUT,
        || {
            let found = one.get("/v1/internal/elsewhere").json()?;
            if found == json!([]) {
                Ok(())
            } else {
                Err(found.to_string())
            }
        },
    );
    assert_eq!(
        one.put("/v1/agent/service/maintenance/web-1?enable=true", "")
            .code,
        200
    );

    let expected = json!([{"Service": "web", "Datacenter": "dc2"}]);
    wait("web to be answered by dc2", TEST_TIMEOUT, || {
        let found = one.get("/v1/internal/elsewhere").json()?;
        if found == expected {
            Ok(())
        } else {
            Err(found.to_string())
        }
    });
    let browser = Browser::start();
    browser.go(&address(one, ""));
    browser.read("is answered by dc2");
    browser.go(&address(two, "dc2/services/web"));
    browser.see("[...document.querySelectorAll('dt')].some(e => e.innerText === 'Read by' && e.nextElementSibling.innerText.includes('dc1'))");
}

/// Requests of Consul's web interface (1.8.7), page by page, and where in the answer is what it
/// shows.
const CONSUL_UI_REQUESTS: [(&str, u16, &str); 14] = [
    ("/v1/catalog/datacenters", 200, "/0"),
    ("/v1/internal/ui/services?dc=dc1", 200, "/0/ChecksPassing"),
    ("/v1/health/service/web?dc=dc1", 200, "/0/Service/ID"),
    ("/v1/discovery-chain/web?dc=dc1", 200, "/Chain/ServiceName"),
    ("/v1/catalog/connect/web?dc=dc1", 200, ""),
    (
        "/v1/connect/intentions?dc=dc1&filter=SourceName%20%3D%3D%20%22web%22%20or%20DestinationName%20%3D%3D%20%22web%22",
        200,
        "",
    ),
    ("/v1/internal/ui/nodes?dc=dc1", 200, "/0/Checks/0/Status"),
    ("/v1/status/leader?dc=dc1", 200, ""),
    (
        "/v1/internal/ui/node/dc1-agent?dc=dc1",
        200,
        "/Services/0/ID",
    ),
    ("/v1/coordinate/nodes?dc=dc1", 200, ""),
    ("/v1/session/node/dc1-agent?dc=dc1", 200, "/0/ID"),
    ("/v1/kv/?keys&dc=dc1&separator=%2F", 200, "/0"),
    ("/v1/kv/app/config?dc=dc1", 200, "/0/Value"),
    ("/v1/acl/tokens?dc=dc1", 401, ""),
];

/// `ui_config.dir`, with files that are no part of the project, as Consul's are: the page is filled
/// in, its scripts run, and the API answers what such a page asks.
#[test]
#[ignore = "needs a browser"]
fn another_web_interface_is_served_and_answered() {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/ui/theirs");
    let mut federation = Federation::prepare("ui-dir", 1, 1);
    federation.configure(
        |_| json!({"ui_config": {"enabled": true, "dir": directory, "content_path": "/consul/"}}),
    );
    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();
    let agent = federation.agent("dc1");
    register(agent, &json!({"ID": "web-1", "Name": "web", "Port": 80}));
    assert_eq!(agent.put("/v1/kv/app/config", "colour = red").code, 200);
    wait("a session", TEST_TIMEOUT, || {
        agent
            .put("/v1/session/create", r#"{"Name": "holder"}"#)
            .ok()
    });
    for (path, code, shown) in CONSUL_UI_REQUESTS {
        wait(path, TEST_TIMEOUT, || {
            let answer = agent.get(path);
            let found =
                answer.code == code && (code != 200 || answer.json()?.pointer(shown).is_some());
            if found {
                Ok(())
            } else {
                Err(format!("{}: {}", answer.code, answer.text()))
            }
        });
    }
    let page = agent.get("/consul/dc1/services/web/instances");
    assert!(
        page.code == 200
            && page
                .text()
                .contains(r#"data-root="/consul/" data-acls="false""#),
        "{}",
        page.text()
    );
    assert!(
        agent
            .get("/consul/assets/page.js")
            .text()
            .starts_with("// Draws")
    );
    let browser = Browser::start();
    browser.go(&format!(
        "http://127.0.0.1:{}/consul/dc1/services",
        agent.http
    ));
    browser.read("dc1/services: consul, web; access control false; inline runs");
}

/// Buttons that change something.
const WRITE_BUTTONS: &str = "[...document.querySelectorAll('main button, main .button')].map(e => e.innerText.trim())\
    .filter(name => /Edit|Delete|rename|New (key|token|policy)|[Dd]rain|Maintenance|Deregister|Add|Remove|Import|Run/.test(name))";

#[test]
#[ignore = "needs a browser"]
fn buttons_are_there_for_who_may_use_them() {
    let browser = Browser::start();
    let mut federation = Federation::prepare("ui-acl", 1, 1);
    let root = "6a1253d2-1785-24fd-91c2-f8e78c745511";
    let acl = json!({"enabled": true, "default_policy": "deny", "tokens": {"master": root, "agent": root}});
    federation.configure(|_| json!({"acl": acl}));
    federation.node_mut("dc1-server-1").start();
    let server = federation.node("dc1-server-1");
    let put = |path: &str, body: &str| {
        let answer = http::request_with(
            server.http,
            "PUT",
            path,
            &[("X-Consul-Token", root)],
            body.as_bytes(),
        );
        if answer.code == 200 {
            Ok(answer)
        } else {
            Err(answer.text())
        }
    };
    wait("a leader that writes", TEST_TIMEOUT, || {
        put("/v1/kv/app/config", "colour = red")
    });

    let rules = "operator = \"read\" key_prefix \"\" { policy = \"read\" } service_prefix \"\" { policy = \"read\" } \
                 node_prefix \"\" { policy = \"read\" }";
    let mark = "<img src=x onerror=window.run=1>";
    put(
        "/v1/acl/policy",
        &json!({"Name": "look", "Description": mark, "Rules": rules}).to_string(),
    )
    .unwrap();
    let made = put(
        "/v1/acl/token",
        &json!({"Description": "Guest", "Policies": [{"Name": "look"}]}).to_string(),
    )
    .unwrap();
    let guest = made.json().unwrap()["SecretID"]
        .as_str()
        .unwrap()
        .to_owned();
    put(
        "/v1/agent/service/register",
        &json!({"ID": "web-1", "Name": "web"}).to_string(),
    )
    .unwrap();

    // Nobody is shown an empty list without a word, or a way to a token, nor told that all is well.
    browser.go(&address(server, ""));
    browser.read("No failure is visible with your permissions");
    for path in ["dc1/services", "dc1/kv", "~datacenters"] {
        browser.go(&address(server, path));
        browser.see("[...document.querySelectorAll('main button')].some(e => e.innerText === 'Enter a token')");
        browser.see("!document.querySelector('main').textContent.includes('All keys')");
        assert_eq!(
            browser.run(&format!("return {WRITE_BUTTONS}")),
            json!([]),
            "{path}"
        );
    }

    // A token that the agent does not know is not taken, and a dialog that closes gives the focus
    // back.
    let opener =
        "[...document.querySelectorAll('main button')].find(e => e.innerText === 'Enter a token')";
    browser.run(&format!("{opener}.focus()"));
    browser.keys(&ENTER.to_string());
    browser.write(
        "dialog input[type=password]",
        "11111111-2222-3333-4444-555555555555",
    );
    browser.keys(&ENTER.to_string());
    browser.read("The agent does not know this token");
    browser.press("Sign out");
    browser.see("document.activeElement.innerText === 'Enter a token'");
    let pages = [
        ("dc1/kv/app/config/edit", "colour"),
        ("dc1/kv/app/", "config"),
        ("dc1/services/web", "web-1"),
        ("~datacenters", "this datacenter"),
        ("~datacenters/dc1", "dc1 is drained"),
        ("dc1/acls/tokens", "Your token"),
    ];
    let drain = json!({"Datacenter": "dc1", "Duration": "1h"});
    put("/v1/operator/drain", &drain.to_string()).unwrap();

    for (token, name, writes) in [
        (guest.as_str(), "Guest", false),
        (root, "Initial Management", true),
    ] {
        browser.press("Enter a token");
        browser.write("dialog input[type=password]", token);
        browser.press("Use token");
        browser.see(&format!(
            "document.querySelector('.who').innerText.includes({})",
            json!(name)
        ));
        for (path, shown) in pages {
            browser.go(&address(server, path));
            browser.read(shown);
            // What is folded has no text.
            browser
                .run("document.querySelectorAll('main details').forEach(one => one.open = true)");
            if writes {
                browser.see(&format!("{WRITE_BUTTONS}.length > 0"));
            } else {
                // What the token may do was asked by now, and nothing came of it.
                browser.see("performance.getEntriesByType('resource').some(e => e.name.includes('/authorize?') && e.responseEnd > 0)");
                assert_eq!(
                    browser.run(&format!("return {WRITE_BUTTONS}")),
                    json!([]),
                    "{path}"
                );
            }
        }
        if writes {
            browser.go(&address(server, "~datacenters"));
            browser.read("No gateway runs in dc1");
            browser.go(&address(server, "dc1/acls/policies"));
            browser.read(mark);
            assert_eq!(browser.run(INJECTED_ELEMENTS), json!([0, 0]));
            buttons::policies_and_tokens_are_created(&browser, server);
        }
        browser.go(&address(server, "dc1/kv"));
        browser.read("app/");
        browser.run("document.querySelector('.who').click()");
        browser.press("Sign out");
    }
}

/// Two datacenters, and a network between them that can block UDP; the runtime carries it.
fn behind_a_network(name: &str) -> (tokio::runtime::Runtime, Wan, Federation) {
    behind_a_network_where(name, &[1, 1], |_| {})
}

/// The same with a number of servers for each; `prepare` changes the network before anything is linked.
fn behind_a_network_where(
    name: &str,
    servers: &[usize],
    prepare: impl FnOnce(&Wan),
) -> (tokio::runtime::Runtime, Wan, Federation) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let mut federation = Federation::prepare_each(name, servers);
    let wan = runtime.block_on(Wan::to(SocketAddr::from((
        [127, 0, 0, 1],
        federation.node("dc1-gateway").wan,
    ))));
    prepare(&wan);
    let between = wan.addr.to_string();
    federation.configure(|node| match node.name.as_str() {
        "dc1-gateway" => {
            let listen = format!("127.0.0.1:{}", node.wan);
            json!({"gateway": {"listen": listen, "lan_port": node.lan, "advertise": [between]}})
        }
        "dc2-gateway" => {
            json!({"gateway": {"listen": "none", "lan_port": node.lan, "peers": [between]}})
        }
        _ => json!({}),
    });
    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();
    (runtime, wan, federation)
}

/// That a map shows dc1 as reached in this way.
fn reached(path: &str) -> String {
    format!(
        "document.querySelector('.map .spot:not(.here)')?.getAttribute('aria-label').startsWith('dc1, {path} ')"
    )
}

/// UDP is blocked between two datacenters and allowed again. Then the gateway is restarted, and
/// what it saw is still to be read.
#[test]
#[ignore = "needs a browser"]
fn a_link_on_its_fallback_says_why_and_that_is_remembered() {
    let browser = Browser::start();
    let (_runtime, wan, mut federation) = behind_a_network("ui-udp");
    let map = address(federation.agent("dc2"), "~datacenters");
    browser.go(&map);
    browser.see(&reached("quic"));
    wait("a TCP link that stands by", TEST_TIMEOUT, || {
        if wan.tcp_connections() > 0 {
            Ok(())
        } else {
            Err("none".into())
        }
    });

    wan.block_udp(true);
    browser.see(&reached("tcp"));
    browser.see("document.querySelector('.map line.own.warn.tcp')");
    let reason = "[...document.querySelectorAll('.causes li')]\
               .some(e => e.innerText.includes('switched from quic to tcp') && e.querySelector('.output')?.innerText)";
    browser.see(reason);
    browser.go(&address(federation.agent("dc2"), ""));
    browser.read("The link to dc1 is worse than usual");
    wan.block_udp(false);
    browser.read("returned from tcp to quic");

    let gateway = federation.node_mut("dc2-gateway");
    gateway.terminate();
    gateway.start();
    browser.go(&map);
    browser.see(&reached("quic"));
    browser.see(reason);
    let agent = federation.agent("dc2");
    wait("the fallback among the changes", TEST_TIMEOUT, || {
        let response = agent.get("/v1/changes?kind=link").json()?;
        let fell = |change: &Value| {
            change["WasPath"] == "quic" && change["Path"] == "tcp" && change["Reason"] != ""
        };
        if response["Changes"].as_array().unwrap().iter().any(fell) {
            Ok(())
        } else {
            Err(response.to_string())
        }
    });
}
