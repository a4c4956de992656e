//! A branch is a full member behind each set-up of `docs/networks.md`. Where a rule is wrong, the
//! doctor and `health` name it.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Instant;

use causeway_testkit::deployment::{Deployment, Machine, Options, Uplink, printed, succeeded};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::middleboxes::{HUB, Names, Proxied, Setup};
use serde_json::{Value, json};

/// A wrong rule: the text that is replaced, its replacement, the cause, and the doctor's advice.
type Mistake = [&'static str; 4];

const ALLOW_TLS: &str = "Please allow TLS over TCP from our Causeway gateways to hub.example.com port 443, through the proxy";
const ALLOW_WEBSOCKETS: &str = "Please allow HTTPS with WebSockets";

fn setup(squid: Option<&'static str>, front: &'static str) -> Setup {
    let names = if squid.is_some() {
        Names::Internal
    } else {
        Names::All
    };
    Setup {
        squid,
        front,
        names,
        ..Setup::default()
    }
}

#[test]
#[ignore = "needs root"]
fn squid_and_nginx_decide_by_the_server_name() {
    let mistakes = [
        [
            "ssl_bump splice hub",
            "",
            "TLS handshake for hub.example.com was cut off",
            ALLOW_TLS,
        ],
        [
            "splice hub",
            "bump all",
            "inspect",
            "give its gateways a wss:// address",
        ],
    ];
    check(
        "server-name",
        setup(Some("squid-server-name"), "nginx-server-name"),
        &mistakes,
    );
}

#[test]
#[ignore = "needs root"]
fn squid_inspects_and_nginx_ends_tls() {
    let mistakes = [
        [
            "websocket allow",
            "websocket deny",
            "removes the header Upgrade",
            ALLOW_WEBSOCKETS,
        ],
        [
            "inspection.pem",
            "stranger.pem",
            "CA that this machine does not trust",
            "gateway.websocket_ca_file",
        ],
        [
            "= /causeway",
            "= /other",
            "passes this path to no gateway",
            ALLOW_WEBSOCKETS,
        ],
    ];
    let mut proxied = check(
        "inspection",
        setup(Some("squid-inspection"), "nginx-websocket"),
        &mistakes,
    );

    proxied.reconfigure(Some(("websocket allow", "websocket deny")));
    let deployment = &proxied.deployment;
    let create = [
        "federation",
        "token",
        "create",
        "-datacenter",
        "dc3",
        "-format=json",
    ];
    let token: Value = serde_json::from_str(&deployment.server("dc1").run(&create)).unwrap();
    let join = proxied
        .join_command()
        .replace("TOKEN", token["Token"].as_str().unwrap());
    let refused = deployment.agent("dc2").shell(&join).unwrap_err();
    assert!(refused.contains(ALLOW_WEBSOCKETS), "{refused}");
}

#[test]
#[ignore = "needs root"]
fn squid_wants_a_login_and_haproxy_passes_tls() {
    let mistakes = [
        [
            "port 443",
            "port 444",
            "does not allow this address or port (403)",
            ALLOW_TLS,
        ],
        [
            "check inter",
            "send-proxy-v2 check inter",
            "PROXY protocol",
            "turn the PROXY protocol off",
        ],
        [
            "bind :443",
            "bind :444",
            "cannot reach it (503)",
            "check that a gateway runs in dc1",
        ],
    ];
    let mut proxied = check(
        "login",
        setup(Some("squid-login"), "balancer-haproxy"),
        &mistakes,
    );

    let began = Instant::now();
    proxied.reconfigure(Some(("/passwords", "/new-passwords")));
    let gateway = proxied.deployment.server("dc2");
    await_words(gateway, &["health"], &["refuses the user or password"]);
    assert!(gateway.log().contains("(407)") && !gateway.log().contains("Fsecret"));
    // The configured address and the three gateways may have been dialled at once.
    let logins = proxied.answered_with(407) as u64;
    assert!(
        (1..=4 + began.elapsed().as_secs() / 60).contains(&logins),
        "{logins}"
    );

    gateway.edit_config("server.json", |it| {
        it["gateway"]["proxy"] = json!("http://joe:new@proxy.example.com:3128")
    });
    gateway.signal("HUP");
    await_links(gateway, "proxy");
}

#[test]
#[ignore = "on request: .ci/nightly proxies"]
fn the_other_set_ups_work_too() {
    let by_name = setup(Some("squid-server-name"), "nginx-server-name");
    let only_consul = ("requested hub.example.com", "requested .consul");
    let rows: [(&str, Setup, &[Mistake]); 5] = [
        (
            "transparent",
            Setup {
                is_transparent: true,
                names: Names::All,
                ..by_name
            },
            &[[
                "splice hub",
                "bump all",
                "inspect",
                "The TLS server name is hub.example.com",
            ]],
        ),
        (
            "consul-names",
            Setup {
                edit: Some(only_consul),
                front: "balancer-haproxy",
                ..by_name
            },
            &[],
        ),
        (
            "haproxy-websocket",
            setup(None, "haproxy-websocket"),
            &[[
                "path /causeway",
                "path /other",
                "refuses the WebSocket (403)",
                ALLOW_WEBSOCKETS,
            ]],
        ),
        (
            "slow-names",
            Setup {
                names: Names::Slow,
                ..setup(None, "nginx-server-name")
            },
            &[[
                HUB,
                "www.example.com",
                "was cut off",
                "does not allow this TLS server name",
            ]],
        ),
        (
            "two-squids",
            Setup {
                has_broken_squid: true,
                ..setup(Some("squid-login"), "balancer-haproxy")
            },
            &[],
        ),
    ];
    std::thread::scope(|scope| {
        for (name, setup, mistakes) in rows {
            let thread = std::thread::Builder::new().name(name.to_owned());
            thread
                .spawn_scoped(scope, move || drop(check(name, setup, mistakes)))
                .unwrap();
        }
    });
}

fn check(name: &str, setup: Setup, mistakes: &[Mistake]) -> Proxied {
    let mut proxied = Proxied::start(name, setup, &Uplink::DialsOut);
    let transport = match (setup.is_websocket(), setup.names_proxy()) {
        (true, _) => "websocket",
        (_, true) => "proxy",
        _ => "tcp",
    };
    await_links(proxied.deployment.server("dc2"), transport);
    check_membership(&proxied);

    for [from, to, cause, advice] in mistakes {
        proxied.reconfigure(Some((from, to)));
        let gateway = proxied.deployment.server("dc2");
        // A reload ends the pause after the previous refusal.
        gateway.signal("HUP");
        await_words(gateway, &["health"], &[cause]);
        let report = await_words(gateway, &["federation", "doctor"], &[cause, advice]);
        assert!(
            !report.contains("cable") && !report.contains("correct the name"),
            "{report}"
        );
    }
    proxied.reconfigure(None);
    proxied.deployment.server("dc2").signal("HUP");
    await_links(proxied.deployment.server("dc2"), transport);
    proxied
}

fn check_membership(proxied: &Proxied) {
    let deployment = &proxied.deployment;
    let (hub, gateway) = (deployment.server("dc1"), deployment.server("dc2"));
    wait("the doctor to pass", TEST_TIMEOUT, || {
        succeeded(&gateway.cli(&["federation", "doctor"]))
    });

    let certificate =
        || std::fs::read(gateway.config_dir.join("dc2-gateway-consul-0.pem")).unwrap();
    let before = certificate();
    // The directory was moved after the join, and the rotation changes only the files in use.
    gateway.shell("sed -i 's#/joined/#/#g' dc2/env").unwrap();
    hub.run(&["federation", "rotate", "authority"]);
    assert_ne!(certificate(), before);

    let reaches = |from: &str, name: &str, expected: &str| {
        wait(&format!("{name} from {from}"), TEST_TIMEOUT, || {
            let answer = deployment.agent(from).connect(name)?;
            (answer == expected).then_some(()).ok_or(answer)
        });
    };
    reaches("dc1", "web.service.dc2.consul", "dc2-agent");
    reaches("dc2", "web.service.dc1.consul", "dc1-agent");

    let rule = json!({ "Kind": "service-resolver", "Name": "web", "Failover": { "*": { "Datacenters": ["dc1"] } } });
    hub.put("/v1/config", &deployment.token("dc1"), &rule.to_string())
        .ok()
        .unwrap();
    deployment.agent("dc2").set_healthy("web", false);
    reaches("dc2", "web.service.consul", "dc1-agent");
    deployment.agent("dc2").set_healthy("web", true);
}

/// Waits until the branch has a link to each of the hub's gateways.
fn await_links(gateway: &Machine, transport: &str) {
    wait("links to all gateways", TEST_TIMEOUT, || {
        let table = printed(&gateway.cli(&["federation", "status", "-detailed"]));
        let has = |words: [&str; 3]| {
            table.lines().any(|line| {
                words
                    .iter()
                    .all(|word| line.split(' ').any(|it| it == *word))
            })
        };
        let is_linked = (1..=3).all(|n| has([&format!("dc1-server-{n}"), transport, "up"]));
        is_linked.then_some(()).ok_or(table)
    });
}

/// Waits until a command fails with all these words.
fn await_words(machine: &Machine, command: &[&str], words: &[&str]) -> String {
    let text = wait(
        &format!("{command:?} to say {words:?}"),
        TEST_TIMEOUT,
        || {
            let output = machine.cli(command);
            let text = printed(&output);
            let has_all = !output.status.success() && words.iter().all(|word| text.contains(word));
            if has_all { Ok(text) } else { Err(text) }
        },
    );
    println!("{text}");
    text
}

/// nginx takes a close without a response for a failed gateway, and then avoids it for all callers.
#[test]
fn a_gateway_answers_every_request_that_it_refuses() {
    let deployment = Deployment::on_loopback("refusals", &[1]);
    let hub = deployment.server("dc1");
    let prepare = |machine: &Machine| {
        machine.edit_config("server.json", |config| {
            config["gateway"]["advertise"] = json!(["wss://hub.example.com/causeway"]);
        });
    };
    deployment.create(
        &format!("causeway federation create dc1={}:8443", hub.address),
        &Options {
            prepare: &prepare,
            ..Options::default()
        },
    );
    deployment.leader("dc1");

    let send = |headers: &str| {
        let mut stream = TcpStream::connect((hub.address, 8443)).unwrap();
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        let request = format!(
            "GET /causeway HTTP/1.1\r\nHost: hub\r\nConnection: upgrade\r\nUpgrade: websocket\r\n{headers}\r\n"
        );
        stream.write_all(request.as_bytes()).unwrap();
        let mut head = [0; 12];
        let status = match stream.read_exact(&mut head) {
            Ok(()) => String::from_utf8_lossy(&head[9..]).into_owned(),
            Err(error) => error.to_string(),
        };
        (status, stream)
    };
    let valid = "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n";
    assert_eq!(send(valid).0, "101");
    for invalid in [
        String::new(),
        valid.replace("13", "8"),
        format!("{valid}Content-Length: 4\r\n\r\nbo"),
        format!("{valid}no header\r\n"),
        format!("{valid}{}", "A: b\r\n".repeat(200)),
        format!("{valid}Cookie: {}\r\n", "c".repeat(30_000)),
    ] {
        assert_eq!(send(&invalid).0, "400", "{invalid:.120}");
    }

    // One caller behind the proxy uses up its own limit, and nobody else's.
    let from = |address: &str| send(&format!("{valid}X-Forwarded-For: {address}\r\n"));
    let mut unfinished = Vec::new();
    let status = loop {
        let (status, stream) = from(&format!("192.0.2.7:{}", 40_000 + unfinished.len()));
        unfinished.push(stream);
        if status != "101" || unfinished.len() > 900 {
            break status;
        }
    };
    assert_eq!(status, "429");
    assert_eq!(from("192.0.2.8:40000").0, "101");
}
