//! psql connects to a PostgreSQL of another datacenter by name, with TLS that verifies the name.
//! The server identifies it by its address. The connection survives the restart of both gateways.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use causeway_testkit::harness::{Federation, NodeKind, TEST_TIMEOUT, causeway, free_port, wait};
use hickory_proto::rr::{RData, RecordType};
use serde_json::json;

use crate::patroni::user;
use crate::tools::{Daemon, missing, need, output, run};

#[test]
#[ignore = "needs clients"]
fn psql_connects_to_another_datacenter() {
    let [initdb, postgres, psql] = need(
        "psql",
        ["initdb", "postgres", "psql"],
        "apt-get install postgresql",
    );
    let mut federation = Federation::prepare("psql", 2, 1);
    let exports = json!([{"to": "dc1", "services": ["db"], "operations": ["connect"]}]);
    federation.configure(|node| match node.role {
        NodeKind::Server if node.dc == "dc2" => json!({"exports": exports}),
        _ => json!({}),
    });
    let dir = federation.dir.0.join("pg");
    fs::create_dir_all(&dir).unwrap();
    let Some(user) = user(&dir) else {
        missing(
            "psql",
            "running as root, and there is no user postgres to run PostgreSQL as",
        );
    };
    let as_user = |program: &Path, args: &[&str]| {
        let mut command = Command::new(program);
        command.args(args).current_dir(&dir).env("HOME", &dir);
        if let Some((user, group)) = user {
            command.uid(user).gid(group);
        }
        command
    };

    // A certificate for the service's DNS name, by the federation's CA.
    let certs = federation.dir.0.join("certs");
    let name = "db.service.dc2.consul";
    let made = Command::new(causeway())
        .args([
            "tls",
            "cert",
            "create",
            "-server",
            "-dc",
            "dc2",
            "-additional-dnsname",
            name,
        ])
        .current_dir(&certs)
        .output()
        .unwrap();
    assert!(
        made.status.success(),
        "{}",
        String::from_utf8_lossy(&made.stderr)
    );

    for (from, to) in [
        ("dc2-server-consul-1.pem", "cert.pem"),
        ("dc2-server-consul-1-key.pem", "key.pem"),
    ] {
        fs::copy(certs.join(from), dir.join(to)).unwrap();
        fs::set_permissions(dir.join(to), fs::Permissions::from_mode(0o600)).unwrap();
        if let Some((user, group)) = user {
            std::os::unix::fs::chown(dir.join(to), Some(user), Some(group)).unwrap();
        }
    }

    run(
        "initdb",
        as_user(
            &initdb,
            &[
                "-D",
                "data",
                "-U",
                "postgres",
                "-E",
                "UTF8",
                "--locale=C",
                "-N",
            ],
        ),
        &dir,
        TEST_TIMEOUT,
    );
    // Accepts only TLS connections from other datacenters, and no local ones.
    fs::write(
        dir.join("data/pg_hba.conf"),
        "hostssl all all 127.64.0.0/10 trust\n",
    )
    .unwrap();
    let port = free_port().to_string();
    let settings = [
        "ssl=on",
        "ssl_cert_file=../cert.pem",
        "ssl_key_file=../key.pem",
        "fsync=off",
        "shared_buffers=16MB",
    ];
    let socket = format!("unix_socket_directories={}", dir.display());
    let mut args = vec![
        "-D",
        "data",
        "-p",
        &port,
        "-c",
        "listen_addresses=127.0.0.1",
        "-c",
        &socket,
    ];
    settings
        .iter()
        .for_each(|setting| args.extend(["-c", setting]));
    let _postgres = Daemon::start(
        as_user(&postgres, &args),
        &federation.dir.0.join("postgres.log"),
    );

    for node in &mut federation.nodes {
        node.start();
    }
    federation.settle();
    let service = json!({"Name": "db", "Address": "127.0.0.1", "Port": port.parse::<u16>().unwrap(),
        "Check": {"TCP": format!("127.0.0.1:{port}"), "Interval": "1s", "Timeout": "1s"}});
    federation
        .agent("dc2")
        .put("/v1/agent/service/register", &service.to_string())
        .ok()
        .unwrap();
    let at = wait("a virtual address", TEST_TIMEOUT, || {
        match federation
            .agent("dc1")
            .dig("db.service.dc2.consul.", RecordType::A)?
            .answers
            .as_slice()
        {
            [RData::A(a)] if a.0.octets()[1] >= 64 => Ok(a.0.to_string()),
            other => Err(format!("{other:?}")),
        }
    });

    // `hostaddr` replaces a resolver that queries the agent; the name is verified.
    let authority = certs.join("consul-agent-ca.pem");
    let target = format!(
        "host={name} hostaddr={at} port={port} user=postgres dbname=postgres sslmode=verify-full sslrootcert={}",
        authority.display()
    );
    let sql = |statement: &str| {
        output(&psql, [&target, "-XAtqc", statement])
            .trim()
            .to_owned()
    };
    wait("an answer", TEST_TIMEOUT, || {
        match sql("select 6 * 7").as_str() {
            "42" => Ok(()),
            text => Err(text.to_owned()),
        }
    });

    let seen = sql("select inet_client_addr()");
    assert!(
        seen.starts_with("127.") && !seen.starts_with("127.0."),
        "a caller of its own: {seen}"
    );
    assert_eq!(
        sql("select ssl from pg_stat_ssl where pid = pg_backend_pid()"),
        "t"
    );

    // One session across restarts of the gateways. The flow must end at the agent beside the
    // database, which first has to offer it.
    wait("a flow that ends beside the database", TEST_TIMEOUT, || {
        sql("select 1");
        let figures = federation
            .agent("dc2")
            .get("/v1/agent/metrics?format=prometheus")
            .text();
        figures
            .contains("causeway_flows_total{")
            .then_some(())
            .ok_or_else(|| "none yet".to_owned())
    });

    let mut session = Command::new(&psql)
        .args([&target, "-XAtq"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = session.stdin.take().unwrap();
    let mut send =
        |statement: &str| std::io::Write::write_all(&mut input, statement.as_bytes()).unwrap();
    send("create table t (n int); begin; insert into t values (1);\n");
    wait("the transaction to be open", TEST_TIMEOUT, || {
        match sql("select count(*) from pg_stat_activity where state = 'idle in transaction'")
            .as_str()
        {
            "1" => Ok(()),
            text => Err(text.to_owned()),
        }
    });

    for gateway in ["dc1-gateway", "dc2-gateway"] {
        let gateway = federation.node_mut(gateway);
        gateway.kill();
        gateway.start();
    }
    send("insert into t values (2); commit; select sum(n) from t;\n\\q\n");
    let text = session.wait_with_output().unwrap();
    assert_eq!(
        String::from_utf8_lossy(&text.stdout).trim(),
        "3",
        "{}",
        String::from_utf8_lossy(&text.stderr)
    );
}
