//! The web interface with a large catalog: what is drawn and sent does not grow with it.
//! `FIGURES=1` takes the full sizes, for the figures that `-- figures --nocapture` prints. Times
//! are not asserted, since machines differ.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use causeway_testkit::harness::{Dir, Federation, Node, NodeKind, TEST_TIMEOUT, wait};
use serde_json::{Value, json};

use super::browser::Browser;
use super::{address, behind_a_network, reached, register};

const NODES: usize = 100;
/// Operations in one transaction.
const OPS: usize = 64;
/// Services whose check fails.
const FAILING: usize = 50;

struct Size {
    services: usize,
    /// Pages that are open at once.
    pages: usize,
    /// Changes that are timed.
    changes: usize,
    /// Loads of a page that are timed after the first.
    loads: usize,
}

static SIZE: LazyLock<Size> = LazyLock::new(|| match std::env::var_os("FIGURES") {
    Some(_) => Size {
        services: 5000,
        pages: 50,
        changes: 30,
        loads: 5,
    },
    None => Size {
        services: 500,
        pages: 5,
        changes: 10,
        loads: 1,
    },
});

/// Registers the services on [`NODES`] nodes.
fn fill(server: &Node) {
    let node = |n: usize| format!("node-{}", n % NODES);
    let nodes = (0..NODES).map(|n| {
        let address = format!("10.1.0.{}", n + 1);
        json!({"Node": {"Verb": "set", "Node": {"Node": node(n), "Address": address}}})
    });
    let services = (0..SIZE.services).map(|n| {
        let service = json!({"ID": format!("s{n}"), "Service": format!("service-{n}"), "Port": 80, "Tags": ["v1"]});
        json!({"Service": {"Verb": "set", "Node": node(n), "Service": service}})
    });
    let checks = (0..SIZE.services).map(|n| {
        let status = if n % (SIZE.services / FAILING) == 0 { "critical" } else { "passing" };
        let check = json!({"Node": node(n), "CheckID": format!("c{n}"), "Name": "alive", "Status": status, "ServiceID": format!("s{n}")});
        json!({"Check": {"Verb": "set", "Check": check}})
    });
    let all: Vec<Value> = nodes.chain(services).chain(checks).collect();
    for ops in all.chunks(OPS) {
        server.put("/v1/txn", &json!(ops).to_string()).ok().unwrap();
    }
}

/// Seconds of processor time that the page's main thread has used.
fn worked(browser: &Browser) -> f64 {
    let found = browser.devtools("Performance.getMetrics", &json!({}));
    let metrics = found["metrics"].as_array().unwrap();
    metrics
        .iter()
        .find(|metric| metric["name"] == "TaskDuration")
        .unwrap()["value"]
        .as_f64()
        .unwrap()
}

fn unix_ms() -> f64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_secs_f64()
        * 1000.0
}

/// Browsers that follow what a page follows, each for itself.
struct Browsers(Child);

impl Browsers {
    /// Opens many copies of the page that the browser shows at once, and returns when all are
    /// answered; `None`: there is no Node.
    fn open(browser: &Browser, agent: &Node) -> Self {
        // A page says what it wants whenever it is seen again.
        let wants = browser.run(
            "return new Promise((done) => { const post = MessagePort.prototype.postMessage; \
             MessagePort.prototype.postMessage = function (wants) { MessagePort.prototype.postMessage = post; \
             done(wants.map(({ have, ...want }) => want)); post.call(this, wants); }; \
             document.dispatchEvent(new Event('visibilitychange')); })",
        );
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/ui/browsers.mjs");
        let args = [
            script,
            &format!("http://127.0.0.1:{}", agent.http),
            &SIZE.pages.to_string(),
            &wants.to_string(),
        ];
        let child = Command::new("node")
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let mut browsers = Self(child.expect("this test needs Node: apt-get install nodejs"));
        wait("all pages to be answered", TEST_TIMEOUT, || {
            let come = browsers.come();
            if come["known"] == SIZE.pages {
                Ok(())
            } else {
                Err(come.to_string())
            }
        });
        browsers
    }

    /// Milliseconds from the first request until the last answer, and until one thread had decoded
    /// them all; and how many were errors.
    fn opened(&mut self) -> String {
        let come = self.come();
        format!(
            "{}; decoded {}; {} errors",
            come["answered"], come["decoded"], come["errors"]
        )
    }

    /// What has come to all of them.
    fn come(&mut self) -> Value {
        self.0.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
        let mut line = String::new();
        BufReader::new(self.0.stdout.as_mut().unwrap())
            .read_line(&mut line)
            .unwrap();
        serde_json::from_str(&line).unwrap()
    }
}

impl Drop for Browsers {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Seconds of processor time that a process has used.
fn used(node: &Node) -> f64 {
    let id = node.child.as_ref().unwrap().id();
    let text = std::fs::read_to_string(format!("/proc/{id}/stat")).unwrap_or_default();
    let fields: Vec<&str> = text
        .rsplit(')')
        .next()
        .unwrap_or_default()
        .split_whitespace()
        .collect();
    // Hundredths of a second, of the program and of the system for it.
    [11, 12]
        .iter()
        .filter_map(|at| fields.get(*at)?.parse::<f64>().ok())
        .sum::<f64>()
        / 100.0
}

/// Milliseconds of the agent's processor for each of some changes that no page shows.
fn work(agent: &Node) -> f64 {
    let before = used(agent);
    (0..SIZE.changes).for_each(|n| change_another(agent, n));
    1000.0 * (used(agent) - before) / SIZE.changes as f64
}

/// Milliseconds until the page shows what this does.
fn shows(browser: &Browser, expression: &str, act: impl FnOnce()) -> String {
    let began = Instant::now();
    act();
    browser.see(expression);
    began.elapsed().as_millis().to_string()
}

fn print(title: &str, table: &[(&str, String)]) {
    println!("\n| {title} | |\n|---|---|");
    for (what, figure) in table {
        println!("| {what} | {figure} |");
    }
}

/// Changes a check that no page shows, and waits until the agent tells of it: at once, as its
/// status is another one.
fn change_another(agent: &Node, n: usize) {
    let mark = format!("nobody looks at {n}");
    let status = ["warning", "passing"][n % 2];
    let update = json!({"Status": status, "Output": mark}).to_string();
    assert_eq!(agent.put("/v1/agent/check/update/other", &update).code, 200);
    wait(&mark, TEST_TIMEOUT, || {
        let text = agent.get("/v1/health/checks/other").text();
        if text.contains(&mark) {
            Ok(())
        } else {
            Err(text)
        }
    });
}

/// What open pages cost while something changes that none of them shows. `None`: there is no Node.
/// `alone`: the agent's [`work`] without them.
fn cost(
    browser: &Browser,
    agent: &Node,
    alone: f64,
    table: &mut Vec<(&str, String)>,
    words: [&'static str; 3],
) -> u64 {
    let mut browsers = Browsers::open(browser, agent);
    table.push((words[0], browsers.opened()));
    let bytes = |browsers: &mut Browsers| browsers.come()["bytes"].as_u64().unwrap();
    let before = bytes(&mut browsers);
    // Ten milliseconds for one change a second are a percent.
    let more = (work(agent) - alone) / 10.0;
    let each = (bytes(&mut browsers) - before) / (SIZE.pages * SIZE.changes) as u64;
    table.push((words[1], each.to_string()));
    table.push((words[2], format!("{more:.1}")));
    each
}

/// Milliseconds from a write to its text on the screen, sorted.
fn changes(browser: &Browser, agent: &Node) -> Vec<f64> {
    let check = json!({"CheckID": "told", "Name": "told", "TTL": "1h", "Status": "passing"});
    register(
        agent,
        &json!({"ID": "timed", "Name": "timed", "Check": check}),
    );
    browser.go(&address(agent, "dc1/services/timed"));
    browser.see("document.querySelector('.instances')");
    browser.run("document.querySelectorAll('details').forEach(one => one.open = true)");
    let mut times: Vec<f64> = (0..SIZE.changes)
        .map(|n| {
            let mark = format!("change {n} of {}", SIZE.changes);
            browser.run(&format!(
                "window.shown = 0; const look = new MutationObserver(() => {{ \
                 if (document.body.textContent.includes({})) {{ window.shown = Date.now(); look.disconnect(); }} }}); \
                 look.observe(document.body, {{ subtree: true, childList: true, characterData: true }});",
                json!(mark)
            ));
            let began = unix_ms();
            let status = if n % 2 == 0 { "warning" } else { "passing" };
            let update = json!({"Status": status, "Output": mark}).to_string();
            assert_eq!(agent.put("/v1/agent/check/update/told", &update).code, 200);
            browser.see("window.shown");
            browser.run("return window.shown").as_f64().unwrap() - began
        })
        .collect();
    times.sort_by(f64::total_cmp);
    times
}

/// Loads a page with an empty cache until it shows a text. Returns the milliseconds until its first
/// paint.
fn paint(browser: &Browser, address: &str, shown: &str) -> f64 {
    browser.go("about:blank");
    browser.devtools("Network.clearBrowserCache", &json!({}));
    browser.go(address);
    browser.read(shown);
    let first = "performance.getEntriesByName('first-contentful-paint')[0]";
    browser.see(first);
    browser
        .run(&format!("return {first}.startTime"))
        .as_f64()
        .unwrap()
}

/// First paints of a page in ms: as the first page of a browser, which also starts its own parts
/// then; and the median of the next ones.
fn paints(browser: &Browser, address: &str, shown: &str) -> String {
    let first = paint(browser, address, shown);
    let mut next: Vec<f64> = (0..SIZE.loads)
        .map(|_| paint(browser, address, shown))
        .collect();
    next.sort_by(f64::total_cmp);
    format!("{first:.0}; {:.0}", next[SIZE.loads / 2])
}

/// The same services in the web interface of Consul 1.8.7: its [`paints`], and the main thread's
/// work until they are listed, in ms.
fn consuls(binary: &str) -> (String, f64) {
    let browser = &Browser::start();
    let dir = Dir::new("ui-consul");
    let mut node = Node::new("dc1-server-1", "dc1", NodeKind::Server, &dir.0);
    let ports = json!({"http": node.http, "dns": node.dns, "serf_lan": node.serf, "serf_wan": node.wan, "server": node.rpc});
    node.write_config(&json!({
        "node_name": node.name, "data_dir": node.dir.join("data"), "bind_addr": "127.0.0.1", "server": true,
        "bootstrap_expect": 1, "ui": true, "ports": ports,
    }));
    node.start_consul(binary, "err");
    wait("a leader of Consul", TEST_TIMEOUT, || {
        node.put("/v1/kv/a", "b").ok()
    });
    fill(&node);
    let painted = paints(browser, &address(&node, "dc1/kv"), "Key/Value");
    browser.devtools("Performance.enable", &json!({"timeDomain": "threadTicks"}));
    let before = worked(browser);
    browser.run("document.querySelector('nav a[href$=\"/services\"]').click()");
    browser.read("service-");
    (painted, 1000.0 * (worked(browser) - before))
}

#[test]
#[ignore = "needs a browser and Node"]
fn figures_of_a_large_catalog() {
    let browser = Browser::start();
    let control = std::env::var_os("FIGURES").map(|_| Browser::start());
    let federation = Federation::start_quietly("ui-figures", 1, 1);
    let agent = federation.agent("dc1");
    fill(federation.node("dc1-server-1"));
    wait("all services at the agent", TEST_TIMEOUT, || {
        let count = agent
            .get("/v1/internal/ui/services")
            .json()?
            .as_array()
            .map_or(0, Vec::len);
        if count > SIZE.services {
            Ok(())
        } else {
            Err(count.to_string())
        }
    });

    let mut table: Vec<(&str, String)> = Vec::new();

    if let Some(control) = control {
        let painted = paints(
            &control,
            &format!("http://127.0.0.1:{}/nothing", agent.http),
            "not found",
        );
        table.push((
            "first paint of one line of text, ms: in a new browser; later",
            painted,
        ));
    }
    table.push((
        "first paint, ms: in a new browser; later",
        paints(&browser, &address(agent, ""), " in dc1, and "),
    ));

    let files = "return performance.getEntries().filter(e => e.encodedBodySize && !e.name.includes('/v1/')).reduce((sum, e) => sum + e.encodedBodySize, 0)";
    table.push((
        "files of the first page, bytes",
        browser.run(files).to_string(),
    ));

    // From another page of this site, so that its scripts are there and the list alone is counted.
    browser.devtools("Performance.enable", &json!({"timeDomain": "threadTicks"}));
    let before = worked(&browser);
    browser.run("document.querySelector('nav a[href$=services]').click()");
    browser.see(&format!(
        "parseInt(document.querySelector('.search [role=status]')?.innerText) >= {} && document.querySelector('.rows .bad')",
        SIZE.services
    ));
    table.push((
        "all services listed, ms of the main thread",
        format!("{:.0}", 1000.0 * (worked(&browser) - before)),
    ));
    let drawn = browser
        .run("return document.querySelectorAll('.rows tbody tr').length")
        .as_u64()
        .unwrap();
    assert!(
        drawn < 200,
        "{drawn} rows are drawn, far more than are seen"
    );

    // The worst come first.
    browser.see("document.querySelector('.rows tbody tr:not([aria-hidden]) .sign').classList.contains('bad')");
    table.push((
        "pages of all services opened at once, ms until all are answered",
        Browsers::open(&browser, agent).opened(),
    ));

    let times = changes(&browser, agent);
    table.push((
        "a change on the screen, ms: median",
        format!("{:.0}", times[times.len() / 2]),
    ));
    table.push((
        "a change on the screen, ms: the slowest",
        format!("{:.0}", times[times.len() - 1]),
    ));

    let check = json!({"CheckID": "other", "Name": "other", "TTL": "1h", "Status": "passing"});
    register(
        agent,
        &json!({"ID": "other", "Name": "other", "Check": check}),
    );
    let alone = work(agent);
    browser.go(&address(agent, ""));
    browser.read(" in dc1, and ");
    let words = [
        "pages of what fails opened at once, ms until all are answered",
        "a change of one check, bytes to each",
        "percent of a core that the agent uses more for one change a second",
    ];

    // Fifty checks fail, in a list of some 20 KB: of that, only what changed is sent.
    let bytes = cost(&browser, agent, alone, &mut table, words);
    assert!(
        bytes <= 4096,
        "{bytes} bytes to each page of what fails for one change"
    );
    browser.go(&address(agent, "dc1/services/timed"));
    browser.see("document.querySelector('.instances')");
    let words = [
        "pages of a service opened at once, ms until all are answered",
        "a change of another service, bytes to each",
        "percent of a core that the agent uses more for one change a second",
    ];

    // However large the catalog is, it is not sent to who looks at one service.
    let bytes = cost(&browser, agent, alone, &mut table, words);
    assert!(
        bytes <= 2048,
        "{bytes} bytes to each page for a change that it does not show"
    );

    if let Ok(binary) = std::env::var("CONSUL_BIN") {
        drop(browser);
        let (painted, listed) = consuls(&binary);
        table.push(("Consul: first paint, ms: in a new browser; later", painted));
        table.push((
            "Consul: all services listed, ms of the main thread",
            format!("{listed:.0}"),
        ));
    }
    print(
        &format!(
            "web interface, {} services, {} pages",
            SIZE.services, SIZE.pages
        ),
        &table,
    );
}

/// Times only: that the pages show these states is tested elsewhere.
#[test]
#[ignore = "on request: a benchmark"]
fn figures_of_broken_links() {
    let browser = Browser::start();
    let (_runtime, wan, mut federation) = behind_a_network("ui-figures-links");
    let now = address(federation.agent("dc2"), "");
    let services = address(federation.agent("dc2"), "dc1/services");
    browser.go(&now);
    browser.see(&reached("quic"));
    wait("a TCP link that stands by", TEST_TIMEOUT, || {
        if wan.tcp_connections() > 0 {
            Ok(())
        } else {
            Err("none".into())
        }
    });
    let blocked = shows(&browser, &reached("tcp"), || wan.block_udp(true));
    let mut table = vec![("UDP blocked, ms until the map says so", blocked)];
    table.push((
        "allowed again",
        shows(&browser, &reached("quic"), || wan.block_udp(false)),
    ));
    let kill = |federation: &mut Federation| federation.node_mut("dc1-gateway").kill();
    table.push((
        "gateway killed",
        shows(&browser, &reached("unreachable"), || kill(&mut federation)),
    ));
    table.push((
        "started again",
        shows(&browser, &reached("quic"), || {
            federation.node_mut("dc1-gateway").start()
        }),
    ));
    browser.go(&services);
    browser.see("document.querySelector('.rows')");
    let aged = "document.body.innerText.includes('This data is')";
    table.push((
        "gateway killed, until its services have an age",
        shows(&browser, aged, || kill(&mut federation)),
    ));
    print("web interface, broken links", &table);
}
