//! Resolvers on port 53 that forward `consul` to an agent, unencrypted and over TLS: configured
//! with the files of `docs/dns.md` unchanged.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use causeway_testkit::harness::{Dir, TEST_TIMEOUT, causeway, wait};
use causeway_testkit::{manual, recursor};

use crate::encrypted_dns::certificate_command;
use crate::machine::Machine;
use crate::nameservers::DigOutput;
use crate::tools::{Daemon, find, missing, need, output};

/// One section of the page.
struct Resolver {
    /// Its heading.
    section: &'static str,
    /// The names of the code blocks with its files.
    files: &'static [&'static str],
    /// The program and its package.
    program: &'static str,
    brings: &'static str,
    /// Starts the program (`$0`) as its unit does.
    start: &'static str,
    /// Whether other names resolve, by the network's name server or by the agent's recursor.
    others: bool,
}

const RESOLVED: Resolver = Resolver {
    section: "systemd-resolved",
    files: &["resolved-config", "resolved-anchors"],
    program: "systemd-resolved",
    brings: ".ci/clients unpacks it, since installing it changes this machine's DNS",
    start: r#"
        getent passwd systemd-resolve >/dev/null || useradd --system --no-create-home systemd-resolve
        ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
        # What systemd-networkd says of a network whose name server is 192.0.2.53.
        eth0=$(ip -oneline link show eth0 | cut -d: -f1)
        mkdir -p /run/systemd/netif/links
        printf 'ADMIN_STATE=configured\nOPER_STATE=routable\nNETWORK_FILE=/eth0.network\nDNS=192.0.2.53:5300\n' \
          >"/run/systemd/netif/links/$eth0"
        cp "/run/systemd/netif/links/$eth0" /run/systemd/netif/state
        SYSTEMD_LOG_LEVEL=debug exec "$0"
    "#,
    others: true,
};

const UNBOUND: Resolver = Resolver {
    section: "unbound",
    files: &["unbound-config"],
    program: "unbound",
    brings: "apt-get install unbound",
    start: r#"/usr/libexec/unbound-helper root_trust_anchor_update; exec "$0" -d -p"#,
    others: false,
};

const BIND: Resolver = Resolver {
    section: "BIND",
    files: &["bind-options", "bind-zones"],
    program: "named",
    brings: "apt-get install bind9",
    start: r#"install -d -o bind /run/named; exec "$0" -g -u bind"#,
    others: false,
};

const DNSMASQ: Resolver = Resolver {
    section: "dnsmasq",
    files: &["dnsmasq-config"],
    program: "dnsmasq",
    brings: "apt-get install dnsmasq-base",
    start: r#"exec "$0" -k -u dnsmasq -x /run/dnsmasq.pid -7 /etc/dnsmasq.d,.dpkg-dist,.dpkg-old,.dpkg-new --local-service"#,
    others: false,
};

/// In this order, since later ones replace files of earlier ones.
const RESOLVERS: [Resolver; 7] = [
    RESOLVED,
    UNBOUND,
    BIND,
    DNSMASQ,
    Resolver {
        section: "systemd-resolved over TLS",
        files: &["resolved-tls"],
        ..RESOLVED
    },
    Resolver {
        section: "unbound over TLS",
        files: &["unbound-tls"],
        ..UNBOUND
    },
    Resolver {
        section: "BIND over TLS",
        files: &["bind-tls"],
        ..BIND
    },
];

/// More instances than fit a UDP response.
const LARGE_SERVICE_INSTANCES: usize = 100;

/// Arguments of `dig`, expected status and answers.
const QUERIES: &[(&str, &str, &[&str])] = &[
    ("web.service.consul A", "NOERROR", &["A 10.6.0.1"]),
    ("web.service.consul AAAA", "NOERROR", &[]),
    (
        "web.service.dc1.consul SRV",
        "NOERROR",
        &["SRV 1 1 80 0a060001.addr.dc1.consul."],
    ),
    ("one.node.consul A", "NOERROR", &["A 192.0.2.10"]),
    ("nobody.service.consul A", "NXDOMAIN", &[]),
    ("-x 10.6.0.1", "NOERROR", &["PTR web.service.dc1.consul."]),
    ("-x 10.6.9.9", "NXDOMAIN", &[]),
];

/// Writes code blocks to their documented paths.
fn install(machine: &Machine, names: &[&str]) {
    for name in names {
        let block = manual::find(name);
        machine.write(&block.path.expect("a path in the fence"), &block.text);
    }
}

/// Starts an agent with the page's configuration and certificate, and services.
fn agent(machine: &Machine, dir: &Path) -> Daemon {
    install(machine, &["encrypted-dns-config"]);
    let causeway = causeway();
    // The agent's own certificate, here that of a server.
    let create = certificate_command().replace("-client", "-server");
    machine.run(&format!(
        "cd /etc/causeway; {causeway} tls ca create; {causeway} {create}"
    ));
    let mut services = r#"{"name": "web", "address": "10.6.0.1", "port": 80}"#.to_owned();
    for n in 1..=LARGE_SERVICE_INSTANCES {
        let _ = write!(
            services,
            r#", {{"name": "many", "id": "many-{n}", "address": "10.7.0.{n}"}}"#
        );
    }
    machine.write(
        "/etc/causeway/server.json",
        &format!(
            r#"{{
                "node_name": "one", "data_dir": "/var/lib/causeway", "server": true, "bootstrap": true, "bind_addr": "192.0.2.10",
                "ca_file": "/etc/causeway/consul-agent-ca.pem", "cert_file": "/etc/causeway/dc1-server-consul-0.pem",
                "key_file": "/etc/causeway/dc1-server-consul-0-key.pem",
                "dns_config": {{"enable_truncate": true}}, "services": [{services}]
            }}"#
        ),
    );
    let mut command = machine.command(causeway);
    command.args(["agent", "-config-dir", "/etc/causeway"]);
    Daemon::start(command, &dir.join("agent.log"))
}

/// A resolver's program.
fn program(resolver: &Resolver) -> PathBuf {
    let [program] = need(resolver.section, [resolver.program], resolver.brings);
    if resolver.section != "BIND over TLS" {
        return program;
    }
    let speaks_tls = |named: &PathBuf| {
        let version = output(named, ["-v"]);
        let minor = version
            .strip_prefix("BIND 9.")
            .and_then(|v| v.split('.').next()?.parse::<u32>().ok());
        minor.is_some_and(|minor| minor >= 20)
    };
    let found = find("named-tls")
        .into_iter()
        .chain([program])
        .find(speaks_tls);
    found.unwrap_or_else(|| {
        missing(
            resolver.section,
            "no BIND 9.20 or later; .ci/clients unpacks one",
        )
    })
}

#[test]
#[ignore = "needs clients"]
fn resolvers_forward_as_the_page_says() {
    need(
        "port 53",
        ["dig", "nsenter"],
        "apt-get install bind9-dnsutils util-linux",
    );
    let dir = Dir::new("port-53");
    let machine = Machine::start("port 53", &dir.0);
    machine.within(|| recursor::start("192.0.2.53:5300"));
    let agent = agent(&machine, &dir.0);
    let dig = |words: &str| {
        DigOutput::of(
            machine
                .command("dig")
                .args(["+tries=1", "+time=5"])
                .args(words.split(' ')),
        )
    };
    let hears = |query: &str, status: &str, answers: &[&str], log: &Daemon| {
        wait(query, TEST_TIMEOUT, || match dig(query) {
            reply if reply.status == status && reply.answers == answers => Ok(()),
            reply => Err(format!("{reply:?}\n{}", log.log())),
        });
    };
    hears(
        "@127.0.0.1 -p 8600 web.service.consul A",
        "NOERROR",
        &["A 10.6.0.1"],
        &agent,
    );

    for resolver in &RESOLVERS {
        let program = program(resolver);
        wait("port 53 to be free", TEST_TIMEOUT, || {
            match machine.run("ss -Hlntu sport = :53") {
                none if none.is_empty() => Ok(()),
                some => Err(some),
            }
        });
        machine.run("rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 >/etc/resolv.conf");
        install(&machine, resolver.files);
        if resolver.section == "systemd-resolved over TLS" {
            machine.run(
                "mkdir -p /usr/local/share/ca-certificates
                cp /etc/causeway/consul-agent-ca.pem /usr/local/share/ca-certificates/consul-agent-ca.crt
                update-ca-certificates --hooksdir /run/none",
            );
            // The agent resolves all names.
            machine.write(
                "/etc/causeway/recursors.json",
                r#"{"recursors": ["192.0.2.53:5300"]}"#,
            );
            machine.run(&format!("{} reload", causeway()));
        }
        let mut command = machine.command("sh");
        command.args(["-ec", resolver.start]).arg(program);
        let running = Daemon::start(command, &dir.0.join(resolver.section));
        for (query, status, answers) in QUERIES {
            hears(query, status, answers, &running);
        }
        if resolver.others {
            hears("a.example.com A", "NOERROR", &["A 192.0.2.1"], &running);
        }
        // Truncated over UDP, retried over TCP.
        wait("all instances", TEST_TIMEOUT, || {
            match dig("many.service.consul A").answers.len() {
                LARGE_SERVICE_INSTANCES => Ok(()),
                some => Err(format!("{some}\n{}", running.log())),
            }
        });
        let found = machine.run("getent ahostsv4 web.service.consul");
        assert!(
            found.starts_with("10.6.0.1 "),
            "{}: {found}",
            resolver.section
        );
    }
}

/// A container whose host runs an agent on port 53.
struct Container {
    machine: Machine,
    agent: Daemon,
    dir: Dir,
}

impl Container {
    fn start(name: &str) -> Self {
        need(
            name,
            ["dig", "nsenter"],
            "apt-get install bind9-dnsutils util-linux",
        );
        let dir = Dir::new("container");
        let machine = Machine::start(name, &dir.0);
        machine.run(
            "ip netns add container
            ip link add bridge type veth peer name eth0 netns container
            ip link set bridge up
            ip -n container link set lo up
            ip -n container link set eth0 up
            ip address add 10.9.0.1/24 dev bridge
            ip -n container address add 10.9.0.2/24 dev eth0
            ip -n container route add default via 10.9.0.1",
        );
        machine.write(
            "/etc/causeway/server.json",
            r#"{
                "node_name": "one", "data_dir": "/var/lib/causeway", "server": true, "bootstrap": true, "bind_addr": "192.0.2.10",
                "client_addr": "::", "ports": {"dns": 53}, "alt_domain": "consul.example.test",
                "service": {"name": "web", "address": "10.6.0.1", "port": 80}
            }"#,
        );
        let mut command = machine.command(causeway());
        command.args(["agent", "-config-dir", "/etc/causeway"]);
        let agent = Daemon::start(command, &dir.0.join("agent.log"));
        Self {
            machine,
            agent,
            dir,
        }
    }

    /// A command inside the container.
    fn command(&self, program: &str) -> Command {
        let mut command = self.machine.command("ip");
        command.args(["netns", "exec", "container", program]);
        command
    }

    /// Waits until `dig` with these arguments returns this status and these answers.
    fn hears(&self, words: &str, status: &str, answers: &[&str]) {
        wait(words, TEST_TIMEOUT, || {
            match DigOutput::of(
                self.command("dig")
                    .args(["+tries=1", "+time=5"])
                    .args(words.split(' ')),
            ) {
                reply if reply.status == status && reply.answers == answers => Ok(()),
                reply => Err(format!("{reply:?}\n{}", self.agent.log())),
            }
        });
    }
}

/// BIND with strict QNAME minimisation, by a static-stub zone and by delegation: it queries each
/// label, and its name servers.
#[test]
#[ignore = "needs clients"]
fn bind_finds_names_label_by_label() {
    let [named] = need("BIND", ["named"], "apt-get install bind9");
    let container = Container::start("BIND");
    container.hears("@10.9.0.1 web.service.consul A", "NOERROR", &["A 10.6.0.1"]);
    container.machine.write(
        "/etc/bind/named.conf",
        r#"
        options {
          directory "/var/cache/bind"; listen-on { 127.0.0.1; }; listen-on-v6 { none; };
          dnssec-validation no; empty-zones-enable no; qname-minimization strict;
        };
        zone "consul" { type static-stub; server-addresses { 10.9.0.1; }; };
        zone "10.in-addr.arpa" { type static-stub; server-addresses { 10.9.0.1; }; };
        zone "example.test" { type primary; file "/etc/bind/example.test"; };
        "#,
    );
    container.machine.write(
        "/etc/bind/example.test",
        "$TTL 5\n@ SOA ns hostmaster 1 60 60 60 5\n@ NS ns\nns A 127.0.0.1\nconsul NS agent\nagent A 10.9.0.1\n",
    );
    container.machine.run("install -d -o bind /run/named");
    let mut command = container.command("sh");
    command.args(["-c", r#"exec "$0" -g -u bind"#]).arg(named);
    let _running = Daemon::start(command, &container.dir.0.join("named.log"));

    for domain in ["consul", "consul.example.test"] {
        for (name, status, answers) in [
            ("web.service", "NOERROR", &["A 10.6.0.1"][..]),
            ("web.service.dc1", "NOERROR", &["A 10.6.0.1"]),
            ("one.node", "NOERROR", &["A 192.0.2.10"]),
            ("nobody.service", "NXDOMAIN", &[]),
        ] {
            container.hears(&format!("@127.0.0.1 {name}.{domain} A"), status, answers);
        }
        container.hears(
            &format!("@127.0.0.1 one.node.{domain} AAAA"),
            "NOERROR",
            &[],
        );
    }
    container.hears(
        "@127.0.0.1 -x 10.6.0.1",
        "NOERROR",
        &["PTR web.service.dc1.consul."],
    );
}
