//! A real Prometheus scrapes dc1 as `docs/monitoring.md` says. Every query of the dashboard returns
//! data, and a real fault fires each alert. Only the rules' `for` delays are removed.

use std::collections::BTreeSet;
use std::fs;
use std::net::TcpStream;

use causeway_testkit::deployment::{Daemon, Deployment, Machine, Options, installed_in};
use causeway_testkit::harness::{TEST_TIMEOUT, free_port, http, wait};
use causeway_testkit::manual::code_block;
use causeway_util::percent;
use regex::Regex;
use serde_json::{Value, json};

const RULES: &str = include_str!("../../docs/monitoring/alerts.yml");
const DASHBOARD: &str = include_str!("../../docs/monitoring/dashboard.json");
const CONNECTION_LIMIT: usize = 20;

/// Prometheus, and a node exporter that reads the directory `backups`.
struct Prometheus<'a> {
    machine: &'a Machine,
    port: u16,
    fired: BTreeSet<&'static str>,
    process: Option<Daemon>,
    _exporter: Daemon,
}

fn launch(machine: &Machine, program: &str, flags: &str) -> Daemon {
    let mut command = machine.command(installed_in("monitoring/usr/bin", program));
    command.args(flags.split(' '));
    Daemon::start(machine, command, &format!("{program}.log"))
}

/// Runs the manual's script on the files of a client agent.
fn copy_certificates(deployment: &Deployment) {
    let (server, agent) = (deployment.server("dc1"), deployment.agent("dc1"));
    let config = agent.config_dir.to_str().unwrap();
    let script = code_block("prometheus-certificates")
        .replace("/etc/prometheus/causeway", "prometheus")
        .replace("/var/lib/causeway", &format!("{config}/data"))
        .replace("/etc/causeway", config)
        .replace("-o prometheus ", "");
    server.shell(&script).unwrap();
}

impl<'a> Prometheus<'a> {
    fn start(deployment: &'a Deployment) -> Self {
        let machine = deployment.server("dc1");
        let files = machine.home.join("prometheus");
        fs::create_dir(&files).unwrap();
        copy_certificates(deployment);
        let created = machine.shell(&code_block("prometheus-token")).unwrap();
        let token = created
            .lines()
            .find_map(|line| line.strip_prefix("SecretID:"))
            .unwrap();
        fs::write(files.join("token"), token.trim()).unwrap();
        let rules = Regex::new(r"for: \w+")
            .unwrap()
            .replace_all(RULES, "for: 0m");
        fs::write(files.join("alerts.yml"), rules.as_bytes()).unwrap();

        let (port, exporter) = (free_port(), machine.local(free_port()));
        let targets: Vec<String> = deployment
            .servers("dc1")
            .iter()
            .map(|server| format!("{}:8501", server.address))
            .collect();
        let job = code_block("prometheus-config")
            .replace("/etc/prometheus/causeway", files.to_str().unwrap())
            .replace(r#"["10.1.0.1:8501"]"#, &json!(targets).to_string());
        let node = json!({ "job_name": "node", "static_configs": [{ "targets": [exporter], "labels": { "dc": "dc1" } }] });
        let config = format!(
            "{}\n  - {node}\nglobal: {{ scrape_interval: 2s, evaluation_interval: 1s }}\n",
            job.trim()
        );
        fs::write(files.join("prometheus.yml"), config).unwrap();

        let flags = format!(
            "--web.listen-address={exporter} --collector.disable-defaults --collector.textfile --collector.textfile.directory=backups"
        );
        let mut this = Self {
            machine,
            port,
            fired: BTreeSet::new(),
            process: None,
            _exporter: launch(machine, "prometheus-node-exporter", &flags),
        };
        this.start_afresh();
        this
    }

    fn start_afresh(&mut self) {
        self.process = None;
        self.machine.shell("rm -rf prometheus/data").unwrap();
        let flags = format!(
            "--web.listen-address={} --config.file=prometheus/prometheus.yml --storage.tsdb.path=prometheus/data",
            self.machine.local(self.port)
        );
        self.process = Some(launch(self.machine, "prometheus", &flags));
    }

    /// Succeeds if the query returns a number.
    fn query(&self, query: &str) -> Result<(), String> {
        let path = format!("/api/v1/query?query={}", percent::encode(query, false));
        let address = self.machine.local(self.port);
        let response = self
            .machine
            .within(|| http::request_at(address, |tcp| tcp, "GET", &path, &[], b""))
            .json()?;
        let mut series = response["data"]["result"].as_array().into_iter().flatten();
        series
            .any(|one| one["value"][1] != "NaN")
            .then_some(())
            .ok_or_else(|| response.to_string())
    }

    fn await_data(&self, query: &str) {
        println!("waiting for {query}");
        wait(query, TEST_TIMEOUT, || self.query(query));
    }

    /// Checks that the alerts are silent before the fault, and fire after it. A name in lower case
    /// stands for the alert on that finding.
    fn expect(&mut self, alerts: &[&'static str], fault: impl FnOnce()) {
        let mut labels = Vec::new();
        for alert in alerts {
            let (rule, name) = if alert.starts_with("Causeway") {
                (*alert, "")
            } else {
                ("CausewayFinding", *alert)
            };
            self.fired.insert(rule);
            labels.push(format!(r#"alertname="{rule}", name="{name}""#));
        }
        for labels in &labels {
            self.await_data(&format!("absent(ALERTS{{{labels}}})"));
        }
        fault();
        for labels in &labels {
            self.await_data(&format!(
                r#"ALERTS{{{labels}, alertstate="firing", dc="dc1"}}"#
            ));
        }
    }
}

fn prepare(machine: &Machine) {
    if !machine.name.starts_with("dc1-server") {
        return;
    }
    let mut config = json!({
        "raft_snapshot_threshold": 20, "raft_snapshot_interval": "1s",
        "audit": { "path": machine.home.join("audit/audit.json") },
        "limits": { "http_max_conns_per_client": CONNECTION_LIMIT },
    });
    let token = std::fs::read_to_string(machine.config_dir.join("token")).unwrap();
    config["kv_replication"] = json!({ "from": "dc3", "prefix": "of-dc3/", "token": token.trim() });
    if machine.space.is_some() {
        config["addresses"] = json!({ "https": "0.0.0.0" });
    }
    machine.write_config("monitoring.json", &config);
}

#[test]
#[ignore = "needs clients"]
fn the_dashboard_has_data_and_a_fault_fires_each_alert() {
    let deployment = Deployment::start_with(
        "monitoring",
        &Options {
            prepare: &prepare,
            ..Options::default()
        },
    );
    let [first, second, third] = deployment.servers("dc1")[..] else {
        panic!("dc1 has three servers")
    };
    let token = &deployment.token("dc1");
    first.shell("mkdir backups; causeway snapshot save -retain 1 -metrics-file backups/causeway.prom backups").unwrap();
    let mut prometheus = Prometheus::start(&deployment);
    prometheus.await_data("sum(up) == 4");

    // New connections need the certificates of the new CA.
    first.run(&["federation", "rotate", "authority"]);
    third.kill();
    prometheus.await_data("sum(up) < 4");
    third.start();
    wait(
        "all targets with the new certificates",
        TEST_TIMEOUT,
        || {
            copy_certificates(&deployment);
            prometheus.query("sum(up) == 4")
        },
    );

    prometheus.await_data("absent(ALERTS)");

    let agent = deployment.agent("dc1");
    prometheus.expect(&["CausewayFailedOver"], || {
        let rule = json!({"Kind": "service-resolver", "Name": "web", "Failover": {"*": {"Datacenters": ["dc2"]}}});
        first.put("/v1/config", token, &rule.to_string()).ok().unwrap();
        agent.set_healthy("web", false);
    });
    prometheus.expect(&["CausewayConnectionsRefused"], || {
        let closed = json!({"Name": "closed", "Port": free_port()}).to_string();
        let (path, there) = ("/v1/agent/service/register", deployment.agent("dc2"));
        there
            .put(path, &deployment.token("dc2"), &closed)
            .ok()
            .unwrap();
        let name = "closed.service.dc2.consul";
        wait(name, TEST_TIMEOUT, || {
            crate::manual::virtual_address(first, name)
        });
        assert!(first.connect(name).is_err());
    });

    let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
    for panel in dashboard["panels"].as_array().unwrap() {
        for target in panel["targets"].as_array().unwrap() {
            let query = target["expr"].as_str().unwrap().replace("$dc", "dc1");
            wait(&query, TEST_TIMEOUT, || {
                first.resolve("web.service.dc2.consul")?;
                first.put("/v1/kv/traffic", token, "").ok()?;
                prometheus.query(&query)
            });
        }
    }
    agent.set_healthy("web", true);

    prometheus.await_data("causeway_replication_index > 0");
    prometheus.expect(&["hold"], || {
        let source = deployment.server("dc3");
        source.kill();
        source.shell("rm -r dc3/data").unwrap();
        source.start();
    });

    // The view of dc2 takes a minute to become old enough, so its alert is awaited later.
    prometheus.expect(&["link", "CausewayDatacenterUnreachable"], || {
        deployment.server("dc2").kill()
    });
    prometheus.expect(&["CausewayBackupMissing"], || {
        first.shell("rm backups/*").unwrap();
    });
    prometheus.expect(&["CausewayAuditLinesLost"], || {
        first
            .shell("mv audit moved; touch audit; rm -r moved; causeway reload")
            .unwrap();
    });
    prometheus.expect(&["CausewayConnectionsDropped"], || {
        let connect = |_| second.within(|| TcpStream::connect(second.local(8501)));
        let _held: Vec<_> = (0..2 * CONNECTION_LIMIT).map(connect).collect();
        wait("a dropped connection", TEST_TIMEOUT, || {
            let log = second.log();
            log.contains("dropped a connection at a limit")
                .then_some(())
                .ok_or(log)
        });
    });
    prometheus.expect(&["CausewayRaftSnapshotFails"], || {
        second
            .shell("cd dc1/data/raft; mv snapshots moved; touch snapshots")
            .unwrap();
        wait("a failed snapshot", TEST_TIMEOUT, || {
            first.put("/v1/kv/traffic", token, "").ok()?;
            let log = second.log();
            log.contains("cannot write a snapshot")
                .then_some(())
                .ok_or(log)
        });
    });
    prometheus.expect(
        &["CausewayProcessDown", "server", "CausewayServerUnhealthy"],
        || third.kill(),
    );
    prometheus.expect(
        &[
            "certificate",
            "CausewayCertificateExpires",
            "CausewayCAExpires",
        ],
        || {
            // The gateway gets its certificate from a second CA, and both expire soon.
            third
                .shell(
                    "causeway tls ca create -days 20
             causeway tls cert create -gateway -days 20
             cat consul-agent-ca.pem >> dc1/consul-agent-ca.pem
             mv dc1-gateway-consul-0*.pem dc1/",
                )
                .unwrap();
            third.start();
        },
    );
    prometheus.await_data(
        r#"ALERTS{alertname="CausewayStaleAnswers", alertstate="firing", datacenter="dc2"}"#,
    );
    prometheus.fired.insert("CausewayStaleAnswers");
    prometheus.expect(&["servers", "CausewayNoLeader"], || {
        second.kill();
        third.kill();
    });

    first.shell("rm prometheus/*.pem").unwrap();
    prometheus.start_afresh();
    prometheus.await_data(r#"ALERTS{alertname="CausewayNoTargets", alertstate="firing"}"#);
    prometheus.fired.insert("CausewayNoTargets");

    let all = RULES
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- alert: "));
    assert_eq!(prometheus.fired, all.collect());
}

#[test]
#[ignore = "needs clients"]
fn each_subject_has_its_own_alert() {
    let mut promtool = std::process::Command::new(installed_in("monitoring/usr/bin", "promtool"));
    promtool.args([
        "test",
        "rules",
        concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/deployment/monitoring/alerts.test.yml"
        ),
    ]);
    causeway_testkit::deployment::succeeded(&promtool.output().unwrap()).unwrap();
}
