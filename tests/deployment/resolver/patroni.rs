//! A client in dc1 writes to the primary of a Patroni cluster in dc2, across a switchover.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use causeway_testkit::deployment::{Daemon, Machine, succeeded};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use serde_json::json;

use super::PORT;
use crate::postgres;

fn start_member(machine: &Machine, directory: &Path, name: &str, ip: &str, token: &str) -> Daemon {
    let config = json!({
        "scope": "pg", "name": name,
        "restapi": {"listen": format!("{ip}:8008"), "connect_address": format!("{ip}:8008")},
        "consul": {"url": "http://127.0.0.1:8500", "token": token, "register_service": true, "service_check_interval": "1s"},
        "bootstrap": {
            "dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 5},
            "initdb": [{"locale": "C"}],
            "pg_hba": ["host all all 127.0.0.0/8 trust", "host replication all 127.0.0.0/8 trust"],
        },
        "postgresql": {
            "listen": format!("{ip}:{PORT}"), "connect_address": format!("{ip}:{PORT}"),
            "data_dir": directory.join(name), "bin_dir": postgres::programs(), "pgpass": directory.join(format!("{name}.pgpass")),
            "authentication": {"superuser": {"username": "postgres", "password": "none"}, "replication": {"username": "copy", "password": "none"}},
            "parameters": {"unix_socket_directories": "", "shared_buffers": "16MB", "fsync": "off"},
        },
    });
    postgres::start_patroni(machine, directory, name, &config)
}

#[test]
#[ignore = "needs clients and root"]
fn writes_reach_the_primary_across_a_switchover() {
    let deployment = super::start("patroni");
    let (caller, host) = (deployment.agent("dc1"), deployment.agent("dc2"));
    let directory = tempfile::tempdir().unwrap();
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o777)).unwrap();
    let token = deployment.token("dc2");

    let sql = |role: &str, statement: &str| {
        let address = caller.resolve(&format!("{role}.pg.service.dc2.consul"))?;
        let mut command = caller.command(postgres::programs().join("psql"));
        command.args([
            "-h",
            &address.ip().to_string(),
            "-U",
            "postgres",
            "-XAtqc",
            statement,
        ]);
        succeeded(&caller.within(|| command.output()).unwrap()).map(|text| text.trim().to_owned())
    };
    let await_role = |role: &str, ip: &str| {
        wait(
            &format!("{ip} to be the {role}"),
            TEST_TIMEOUT,
            || match sql(role, "select inet_server_addr()")? {
                found if found == ip => Ok(()),
                found => Err(found),
            },
        );
    };
    let write = || {
        (0..20).for_each(|_| {
            assert_eq!(
                sql("primary", "insert into t values (1)"),
                Ok(String::new())
            )
        })
    };

    let _first = start_member(host, directory.path(), "pg1", "127.0.0.21", &token);
    await_role("primary", "127.0.0.21");
    let _second = start_member(host, directory.path(), "pg2", "127.0.0.22", &token);
    await_role("replica", "127.0.0.22");
    sql("primary", "create table t (v int)").unwrap();
    write();

    let mut switch = host.command("patronictl");
    switch
        .arg("-c")
        .arg(directory.path().join("pg1.yml"))
        .args(["switchover", "--candidate", "pg2", "--force", "pg"]);
    succeeded(&host.within(|| switch.output()).unwrap()).unwrap();
    await_role("replica", "127.0.0.21");
    await_role("primary", "127.0.0.22");
    write();
    assert_eq!(
        sql("primary", "select count(*) from t").as_deref(),
        Ok("40")
    );
}
