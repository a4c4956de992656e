//! MariaDB with Galera across three datacenters behind three firewalls each, without routes between
//! them. The nodes find each other by name; applications find the database by name, through BIND on
//! port 53. A node is killed, and a datacenter is cut off and returns.
//!
//! Takes minutes, so it runs only on request: `GALERA=1 cargo test --test clients galera`, as root.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use causeway_testkit::harness::{Federation, Node, causeway, wait};
use causeway_testkit::lab::{Space, Walled, require};
use hickory_proto::rr::{RData, RecordType};
use serde_json::{Value, json};

use crate::tools::{Daemon, missing, need, run};

/// For a start of MariaDB with a full state transfer, on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(240);
const DATACENTER_COUNT: usize = 3;

/// The machine of one datacenter: a server that is the gateway as well, BIND, and a Galera node.
struct Datacenter {
    // First, so that it ends before its namespace is deleted.
    database: Option<Daemon>,
    _bind: Daemon,
    walled: Walled,
    dir: PathBuf,
    number: usize,
}

struct World {
    datacenters: Vec<Datacenter>,
    federation: Federation,
    _inet: Space,
    mariadbd: PathBuf,
    client: PathBuf,
}

/// DNS name of the machine with a datacenter's database.
fn name(number: usize) -> String {
    format!("dc{number}-server-1.node.dc{number}.consul")
}

/// The Galera library.
fn provider() -> Option<PathBuf> {
    let places = [
        "/usr/lib/galera",
        "/usr/lib/galera-4",
        "/usr/lib64/galera-4",
    ];
    places
        .map(|place| Path::new(place).join("libgalera_smm.so"))
        .into_iter()
        .find(|file| file.is_file())
}

/// A command that uses the DNS server of its own machine, by its own `/etc/resolv.conf`.
fn resolving(dir: &Path, program: &Path) -> Command {
    let mut command = Command::new("unshare");
    let script = r#"mount --bind "$0" /etc/resolv.conf && exec "$@""#;
    command
        .args(["--mount", "sh", "-c", script])
        .arg(dir.join("resolv.conf"))
        .arg(program);
    command
}

fn bind(machine: &Space, dir: &Path, dns: u16, named: &Path) -> Daemon {
    fs::write(dir.join("resolv.conf"), "nameserver 127.0.0.1\n").unwrap();
    let config = format!(
        r#"options {{
  directory "{dir}"; pid-file "{dir}/named.pid"; session-keyfile "{dir}/session.key"; lock-file none;
  listen-on port 53 {{ 127.0.0.1; }}; listen-on-v6 {{ none; }};
  recursion yes; dnssec-validation no;
}};
controls {{ }};
zone "consul" {{ type forward; forward only; forwarders {{ 127.0.0.1 port {dns}; }}; }};
"#,
        dir = dir.display()
    );
    fs::write(dir.join("named.conf"), config).unwrap();
    let mut command = Command::new(named);
    command
        .args(["-g", "-n", "1", "-c"])
        .arg(dir.join("named.conf"));
    machine.within(|| Daemon::start(command, &dir.join("named.log")))
}

impl Datacenter {
    fn socket(&self) -> PathBuf {
        self.dir.join("socket")
    }

    /// Starts MariaDB; `first`: bootstraps the cluster.
    fn start(&mut self, program: &Path, first: bool) {
        let mut command = resolving(&self.dir, program);
        command.arg(format!(
            "--defaults-file={}",
            self.dir.join("my.cnf").display()
        ));
        command.args(first.then_some("--wsrep-new-cluster"));
        let log = self.dir.join("mariadbd.log");
        self.database = Some(
            self.walled
                .datacenter
                .within(|| Daemon::start(command, &log)),
        );
    }

    /// Runs a statement with `mariadb`, at a host name or at the own node.
    fn sql(&self, client: &Path, host: Option<&str>, statement: &str) -> Result<String, String> {
        let mut command = resolving(&self.dir, client);
        command.args([
            "--no-defaults",
            "-BN",
            "-uapp",
            "-psecret",
            "--connect-timeout=10",
        ]);
        match host {
            Some(host) => command.args(["-h", host]),
            None => command.arg("-S").arg(self.socket()),
        };
        command.args(["-e", statement]).stdin(Stdio::null());
        let Output {
            status,
            stdout,
            stderr,
        } = self.walled.datacenter.within(|| command.output()).unwrap();
        let output = String::from_utf8_lossy(&stdout).trim().to_owned();
        if status.success() {
            Ok(output)
        } else {
            Err(format!(
                "{output} {}",
                String::from_utf8_lossy(&stderr).trim()
            ))
        }
    }
}

impl World {
    fn agent(&self, number: usize) -> &Node {
        self.federation.node(&format!("dc{number}-server-1"))
    }

    fn get(&self, number: usize, path: &str) -> Result<Value, String> {
        self.datacenters[number - 1]
            .walled
            .datacenter
            .within(|| self.agent(number).get(path))
            .ok()?
            .json()
    }

    fn sql(&self, number: usize, statement: &str) -> Result<String, String> {
        self.datacenters[number - 1].sql(&self.client, None, statement)
    }

    /// Runs a statement as an application, which knows only the database's name.
    fn application(&self, number: usize, statement: &str) -> Result<String, String> {
        self.datacenters[number - 1].sql(&self.client, Some("galeradb.service.consul"), statement)
    }

    /// Waits until this node is ready in a cluster of this size.
    fn await_size(&self, number: usize, size: usize) {
        let expected = format!("wsrep_cluster_size\t{size}\nwsrep_ready\tON");
        wait(
            &format!("node {number} to be one of {size}"),
            START_TIMEOUT,
            || {
                let status =
                    "show status where variable_name in ('wsrep_cluster_size', 'wsrep_ready')";
                match self.sql(number, status)? {
                    output if output == expected => Ok(()),
                    output => Err(output),
                }
            },
        );
    }

    /// Waits until a datacenter's catalog has this status for its own database.
    fn await_health(&self, number: usize, status: &str) {
        wait(
            &format!("the database of dc{number} to be {status}"),
            START_TIMEOUT,
            || {
                let checks = self.get(number, "/v1/health/checks/galeradb")?;
                match checks[0]["Status"].as_str() {
                    Some(now) if now == status => Ok(()),
                    _ => Err(checks.to_string()),
                }
            },
        );
    }

    /// Creates the application's user at the first node, from which the others copy it.
    fn create_users(&self) {
        let mut root = Command::new(&self.client);
        root.args(["--no-defaults", "-uroot", "-S"])
            .arg(self.datacenters[0].socket());
        let user = |host: &str| {
            format!(
                "create or replace user app@{host} identified by 'secret'; grant all on *.* to app@{host};"
            )
        };
        root.arg("-e")
            .arg(user("'%'") + &user("localhost"))
            .stdin(Stdio::null());
        wait("the first node to take statements", START_TIMEOUT, || {
            let Output { status, stderr, .. } = root.output().unwrap();
            if status.success() {
                Ok(())
            } else {
                Err(String::from_utf8_lossy(&stderr).into_owned())
            }
        });
    }

    fn restart(&mut self, number: usize, first: bool) {
        let program = self.mariadbd.clone();
        self.datacenters[number - 1].start(&program, first);
    }
}

/// Starts three datacenters without their databases. Only the first accepts dials.
fn prepare([mariadbd, client, install, named]: [PathBuf; 4]) -> World {
    let inet = Space::router("walled-inet");
    let mut federation = Federation::prepare("galera", DATACENTER_COUNT, 1);
    let exports = json!([{"to": "*", "services": ["galeradb"], "operations": ["connect"], "ports": [4444, 4567, 4568]}]);
    let dialled = format!("{}:443", Walled::outside(1));
    federation.one_process_each(|node| match node.dc.as_str() {
        "dc1" => json!({"listen": format!("{}:443", Walled::INSIDE), "advertise": [dialled]}),
        _ => json!({"listen": "none", "peers": [dialled]}),
    });
    federation.configure(|_| json!({"bind_addr": Walled::INSIDE, "exports": exports}));
    let mut datacenters = Vec::new();

    for number in 1..=DATACENTER_COUNT {
        let walled = Walled::new(number, &inet, number == 1);
        let dir = federation.dir.0.join(format!("site{number}"));
        fs::create_dir_all(&dir).unwrap();
        let dns = federation.node(&format!("dc{number}-server-1")).dns;
        let bind = bind(&walled.datacenter, &dir, dns, &named);
        datacenters.push(Datacenter {
            database: None,
            _bind: bind,
            walled,
            dir,
            number,
        });
    }

    for node in &mut federation.nodes {
        let machine = &datacenters[usize::from(node.dc.as_bytes()[2] - b'1')];
        machine.walled.datacenter.within(|| node.start());
    }
    let mut install = Command::new(install);
    let data = datacenters[0].dir.join("data");
    install.args([
        "--no-defaults",
        "--user=mysql",
        "--auth-root-authentication-method=normal",
        "--skip-test-db",
    ]);

    // Small files, since every new node copies them.
    install.args(["--innodb-log-file-size=4M", "--innodb-undo-tablespaces=0"]);
    install.arg(format!("--datadir={}", data.display()));
    run(
        "mariadb-install-db",
        install,
        &federation.dir.0,
        START_TIMEOUT,
    );
    for machine in &datacenters[1..] {
        // The contents come by state transfer.
        let copied = Command::new("cp")
            .arg("-a")
            .arg(&data)
            .arg(machine.dir.join("data"))
            .status()
            .unwrap();
        assert!(copied.success());
    }
    World {
        datacenters,
        federation,
        _inet: inet,
        mariadbd,
        client,
    }
}

fn configure(machine: &Datacenter, provider: &Path) {
    let dir = machine.dir.display();
    let provider = provider.display();
    let members = (1..=DATACENTER_COUNT)
        .map(name)
        .collect::<Vec<_>>()
        .join(",");
    let config = format!(
        "[mysqld]
user=mysql
datadir={dir}/data
socket={dir}/socket
pid-file={dir}/pid
port=3306
bind-address=0.0.0.0
binlog_format=ROW
innodb_autoinc_lock_mode=2
innodb_buffer_pool_size=32M
innodb_log_file_size=4M
innodb_undo_tablespaces=0
innodb_flush_log_at_trx_commit=0
performance_schema=OFF
skip_name_resolve=ON
wsrep_on=ON
wsrep_provider={provider}
wsrep_provider_options=gcache.size=4M
wsrep_cluster_name=three
wsrep_cluster_address=gcomm://{members}
wsrep_node_name=n{number}
wsrep_node_address={own}
wsrep_sst_method=rsync
",
        number = machine.number,
        own = name(machine.number),
    );
    fs::write(machine.dir.join("my.cnf"), config).unwrap();

    // rsync transfers the state, and drops its privileges if it runs as root.
    let owned = Command::new("chown")
        .args(["-R", "mysql:"])
        .arg(&machine.dir)
        .status()
        .unwrap();
    assert!(owned.success(), "there is no user mysql");
}

#[test]
#[ignore = "needs clients"]
fn galera_runs_over_three_datacenters() {
    let brings = "apt-get install mariadb-server galera-4 rsync bind9";
    let programs = [
        "mariadbd",
        "mariadb",
        "mariadb-install-db",
        "named",
        "rsync",
    ];
    let [mariadbd, client, install, named, _rsync] = need("Galera", programs, brings);
    let Some(provider) = provider() else {
        missing("Galera", &format!("no libgalera_smm.so; {brings}"))
    };
    require();
    let mut world = prepare([mariadbd, client, install, named]);
    for number in 1..=DATACENTER_COUNT {
        for other in 1..=DATACENTER_COUNT {
            wait(
                &format!("dc{number} to see dc{other}"),
                START_TIMEOUT,
                || {
                    let nodes = world.get(number, &format!("/v1/catalog/nodes?dc=dc{other}"))?;
                    if nodes.as_array().map_or(0, Vec::len) == 1 {
                        Ok(())
                    } else {
                        Err(nodes.to_string())
                    }
                },
            );
        }
        let machine = &world.datacenters[number - 1];
        let enabled = machine
            .walled
            .datacenter
            .within(|| Command::new(causeway()).args(["reach", "enable"]).status())
            .unwrap();
        assert!(enabled.success());
        configure(machine, &provider);
        // Exit code 1 would be a warning, with which the service is still returned.
        let ready = format!(
            "{} --no-defaults -BN -uapp -psecret -S {} -e \"show status like 'wsrep_ready'\" | grep ON || exit 2",
            world.client.display(),
            machine.socket().display()
        );
        let service = json!({"Name": "galeradb", "Port": 3306,
            "Check": {"Args": ["sh", "-c", ready], "Interval": "1s", "Timeout": "5s"}});
        let registered = machine.walled.datacenter.within(|| {
            world
                .agent(number)
                .put("/v1/agent/service/register", &service.to_string())
        });
        registered.ok().unwrap();
        // If the own database fails, the nearest other one answers.
        let resolver = json!({"Kind": "service-resolver", "Name": "galeradb", "Failover": {"*": {"Nearest": true}}});
        let written = machine
            .walled
            .datacenter
            .within(|| world.agent(number).put("/v1/config", &resolver.to_string()));
        written.ok().unwrap();
    }

    // All datacenters have the same private addresses, so a node that used another's real address
    // would reach itself.
    for number in 1..=DATACENTER_COUNT {
        for other in (1..=DATACENTER_COUNT).filter(|other| *other != number) {
            wait(
                &format!("dc{number} to reach the node of dc{other}"),
                START_TIMEOUT,
                || {
                    let query = || {
                        world
                            .agent(number)
                            .dig(&format!("{}.", name(other)), RecordType::A)
                    };
                    match world.datacenters[number - 1]
                        .walled
                        .datacenter
                        .within(query)?
                        .answers
                        .as_slice()
                    {
                        [RData::A(a)] if a.0.is_loopback() => Ok(()),
                        found => Err(format!("{found:?}")),
                    }
                },
            );
        }
    }

    // The nodes start one after the other; each new one gets a full state transfer through the
    // gateways.
    for number in 1..=DATACENTER_COUNT {
        world.restart(number, number == 1);
        if number == 1 {
            world.create_users();
        }
        world.await_size(number, number);
        world.await_health(number, "passing");
    }

    let created = "create database shop; create table shop.orders (id int auto_increment primary key, text varchar(99))";
    world.application(3, created).unwrap();
    let insert = |text: &str| format!("insert into shop.orders (text) values ('{text}')");
    let orders = "select group_concat(text order by id) from shop.orders";
    let await_orders = |world: &World, number: usize, expected: &str| {
        wait(
            &format!("dc{number} to have {expected}"),
            START_TIMEOUT,
            || match world.sql(number, orders)? {
                output if output == expected => Ok(()),
                output => Err(output),
            },
        );
    };
    world.application(2, &insert("first")).unwrap();
    for number in 1..=DATACENTER_COUNT {
        await_orders(&world, number, "first");
    }

    // The own node is killed: the application reaches another datacenter's by the same name, and
    // the node catches up later.
    world.datacenters[2].database = None;
    world.await_health(3, "critical");
    wait(
        "the application of dc3 to write elsewhere",
        START_TIMEOUT,
        || world.application(3, &insert("second")),
    );
    await_orders(&world, 1, "first,second");
    world.restart(3, false);
    world.await_size(3, 3);
    await_orders(&world, 3, "first,second");
    world.await_health(3, "passing");

    // A datacenter is cut off: the others continue, its own node refuses writes, and afterwards it
    // catches up.
    world.datacenters[1].walled.cut(true);
    world.await_size(1, 2);
    world.await_health(2, "critical");
    world.application(1, &insert("third")).unwrap();
    assert!(
        world.sql(2, &insert("lost")).is_err(),
        "a node without a majority took a write"
    );

    world.datacenters[1].walled.cut(false);
    world.await_size(2, 3);
    await_orders(&world, 2, "first,second,third");
    world.await_health(2, "passing");
    world.application(2, &insert("fourth")).unwrap();
    await_orders(&world, 3, "first,second,third,fourth");
}
