//! A Patroni cluster with a member in each datacenter never has two writable primaries.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use causeway_testkit::deployment::{Daemon, Machine, copy_directory, printed, succeeded};
use causeway_testkit::harness::{StopOnDrop, TEST_TIMEOUT, poll_delay, wait};
use causeway_testkit::manual::code_block;
use serde_json::json;
use tempfile::TempDir;

use super::{DATACENTERS, PORT, Quorum};
use crate::postgres;

fn start_member(quorum: &Quorum, machine: &Machine, directory: &Path) -> Daemon {
    let name = &machine.datacenter;
    // The manual has the name, but these machines have no resolver on port 53. These are the
    // virtual addresses of `pg`, which no release may change.
    let own = match name.as_str() {
        "dc1" => "127.98.139.212",
        "dc2" => "127.73.149.203",
        "dc3" => "127.89.204.3",
        other => panic!("{other} has no member"),
    };
    let config = json!({
        "scope": "pg", "name": name,
        "restapi": {"listen": "127.0.0.1:8008", "connect_address": format!("{own}:8008")},
        "consul": {
            "url": format!("https://127.0.0.1:{PORT}"), "token": quorum.token, "verify": true,
            "cacert": directory.join("consul-agent-ca.pem"),
            "cert": directory.join("global-cli-consul-0.pem"), "key": directory.join("global-cli-consul-0-key.pem"),
        },
        "bootstrap": {
            "dcs": {"ttl": 20, "loop_wait": 2, "retry_timeout": 5, "postgresql": {"use_pg_rewind": true, "parameters": {"wal_keep_size": "512MB"}}},
            "initdb": [{"locale": "C"}, "data-checksums", "no-sync"],
            "pg_hba": ["host all all 127.0.0.0/8 trust", "host replication all 127.0.0.0/8 trust"],
        },
        "postgresql": {
            "listen": "127.0.0.1:5432", "connect_address": format!("{own}:5432"),
            "basebackup": {"checkpoint": "fast"},
            "data_dir": directory.join(name), "bin_dir": postgres::programs(), "pgpass": directory.join(format!("{name}.pgpass")),
            "authentication": {"superuser": {"username": "postgres", "password": "none"}, "replication": {"username": "copy", "password": "none"}},
            "parameters": {"unix_socket_directories": "", "shared_buffers": "16MB", "fsync": "off"},
        },
    });
    postgres::start_patroni(machine, directory, name, &config)
}

fn sql(machine: &Machine, host: &str, statement: &str) -> Result<String, String> {
    let mut command = machine.command(postgres::programs().join("psql"));
    command
        .args(["-h", host, "-U", "postgres", "-XAtqc", statement])
        .env("PGCONNECT_TIMEOUT", "5");
    succeeded(&machine.within(|| command.output()).unwrap()).map(|text| text.trim().to_owned())
}

/// The machine that accepts a write. It fails the test if one accepts a write both before and after
/// another.
fn primary(machines: &[&Machine; 3]) -> Result<usize, String> {
    let accepts = |at: &usize| {
        let statement = "create table if not exists t (v int); insert into t values (1)";
        sql(machines[*at], "127.0.0.1", statement).is_ok()
    };
    let writable: Vec<usize> = (0..3).filter(accepts).collect();
    match writable[..] {
        [] => Err("no database is writable".to_owned()),
        [one] => Ok(one),
        [first, ..] => {
            assert!(!accepts(&first), "two writable primaries: {writable:?}");
            Err("the primary has just changed".to_owned())
        }
    }
}

/// Starts a quorum, and defines the services of the manual. The directory is for the databases.
fn prepare(name: &str) -> (Quorum, TempDir) {
    let quorum = Quorum::start(name, ["dc1-agent", "dc2-agent", "dc3-agent"], &|host| {
        drop(host.run(&["reach", "enable"]))
    });
    let deployment = &quorum.deployment;
    deployment.publish();
    let directory = tempfile::tempdir().unwrap();
    copy_directory(&quorum.directory.join("client.d"), directory.path());
    for file in fs::read_dir(directory.path()).unwrap() {
        fs::set_permissions(file.unwrap().path(), fs::Permissions::from_mode(0o644)).unwrap();
    }
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o777)).unwrap();

    let machines = DATACENTERS.map(|name| deployment.agent(name));
    let token = deployment.create_token(r#"service_prefix "" { policy = "write" }"#);
    for machine in machines {
        let server = deployment.server(&machine.datacenter);
        fs::write(
            server.config_dir.join("pg.hcl"),
            code_block("patroni-export"),
        )
        .unwrap();
        server.signal("HUP");
        fs::write(
            machine.config_dir.join("pg.hcl"),
            code_block("patroni-service").replace("TOKEN", &token.secret),
        )
        .unwrap();
        machine.signal("HUP");
    }
    (quorum, directory)
}

#[test]
#[ignore = "needs clients and root"]
fn an_empty_primary_and_drains_fail_no_write_and_no_lookup() {
    let (quorum, directory) = prepare("quorum-wipe");
    let deployment = &quorum.deployment;
    let (one, two, three) = (
        deployment.server("dc1"),
        deployment.agent("dc2"),
        deployment.agent("dc3"),
    );
    let root = &deployment.token("dc1");
    let _database = start_member(&quorum, two, directory.path());
    let rule = json!({ "Kind": "service-resolver", "Name": "*", "Failover": { "*": { "Nearest": true } } });
    one.put("/v1/config", root, &rule.to_string()).ok().unwrap();
    // That rule also applies to `web`, which has no route to the other datacenters.
    let export = json!({"exports": {"to": "*", "services": ["web"], "operations": ["connect"]}});
    for server in DATACENTERS.map(|name| deployment.server(name)) {
        server.write_config("web-export.json", &export);
        server.signal("HUP");
    }
    one.shell("mkdir backups; causeway snapshot save -retain 1 backups")
        .unwrap();

    let probe = || {
        for machine in [two, three] {
            for name in [
                "web.service.consul",
                "web.service.dc2.consul",
                "web.service.dc3.consul",
            ] {
                machine.resolve(name)?;
            }
            let member = machine.resolve("quorum-global.service.consul")?;
            if member.ip() != machine.address {
                return Err(format!(
                    "the quorum's name leads {} to {member}",
                    machine.name
                ));
            }
            let database = machine.resolve("pg-primary.service.any.consul")?;
            sql(
                machine,
                &database.ip().to_string(),
                "create table if not exists t (v int); insert into t values (1)",
            )?;
        }
        Ok(())
    };
    wait("the database", TEST_TIMEOUT, probe);
    let verdict = crate::verdict::await_green(deployment);
    assert!(verdict.contains("pg-primary is held in dc2"), "{verdict}");

    // Patroni gives up a lock that it cannot renew before a session of the same TTL ends.
    let outlast_the_lock = || {
        let path = format!(
            "/v1/session/info/{}",
            quorum.session(1, std::time::Duration::from_secs(10))
        );
        wait("a session to expire", TEST_TIMEOUT, || {
            let found = quorum.members[1].get(&path, &quorum.token).json()?;
            (found == json!([])).then_some(()).ok_or(found.to_string())
        });
    };
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _ends = StopOnDrop(&stop);
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                probe().unwrap();
                poll_delay();
            }
        });

        one.kill();
        one.shell("rm -r dc1/data").unwrap();
        one.start();
        wait("the replicas to hold", TEST_TIMEOUT, || {
            let shown = printed(&one.cli(&["federation", "primary"]));
            shown
                .contains("in dc2, dc3 hold")
                .then_some(())
                .ok_or(shown)
        });
        outlast_the_lock();
        one.shell(&code_block("restore-latest")).unwrap();

        for name in DATACENTERS {
            one.run(&["federation", "drain", "-for", "1h", name]);
            outlast_the_lock();
            one.run(&["federation", "drain", "-undo", name]);
        }
    });
}

/// `CUTS` sets another number of cuts.
#[test]
#[ignore = "needs clients and root"]
fn one_primary_is_writable_through_twenty_cuts() {
    let (quorum, directory) = prepare("quorum-patroni");
    let deployment = &quorum.deployment;
    let machines = DATACENTERS.map(|name| deployment.agent(name));
    let _members = machines.map(|machine| start_member(&quorum, machine, directory.path()));

    // Returns the primary once it has two replicas, and every datacenter finds it by name.
    let settle = || {
        wait("a primary with two replicas", TEST_TIMEOUT, || {
            let at = primary(&machines)?;
            let replicas = sql(
                machines[at],
                "127.0.0.1",
                "select count(*) from pg_stat_replication where state = 'streaming' and application_name like 'dc_'",
            )?;
            if replicas != "2" {
                return Err(format!("{} has {replicas} replicas", DATACENTERS[at]));
            }
            for machine in machines {
                let address = machine.resolve("pg-primary.service.any.consul")?;
                sql(
                    machine,
                    &address.ip().to_string(),
                    "insert into t values (2)",
                )?;
            }
            Ok(at)
        })
    };

    let cuts = std::env::var("CUTS").map_or(20, |count| count.parse().unwrap());
    for number in 1..=cuts {
        let old = settle();
        deployment.cut(DATACENTERS[old]);
        let cut = Instant::now();
        let new = wait("another primary", TEST_TIMEOUT, || {
            match primary(&machines)? {
                at if at == old => Err("the old one is still writable".to_owned()),
                at => Ok(at),
            }
        });
        println!(
            "cut {number}: {} took over from {} after {:?}",
            DATACENTERS[new],
            DATACENTERS[old],
            cut.elapsed()
        );
        assert_ne!(primary(&machines), Ok(old));
        deployment.heal(DATACENTERS[old]);
    }
    settle();
}
