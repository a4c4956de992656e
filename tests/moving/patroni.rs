//! Two PostgreSQL servers, among which Patroni elects a primary.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Mutex;

use causeway_testkit::harness::{Dir, TEST_TIMEOUT, http, printed, wait};
use serde_json::json;

use crate::load::Load;
use crate::machine::{Machine, run};
use crate::site::APP;

const PORT: u16 = 15432;

pub(crate) struct Patroni {
    servers: [Machine; 2],
    /// The directory of PostgreSQL's programs.
    bin: PathBuf,
    /// The rows whose writes were acknowledged.
    written: Mutex<BTreeSet<String>>,
    _dir: Dir,
}

impl Patroni {
    /// Starts the primary beside the first agent, and its standby beside the second.
    pub(crate) fn start(agents: [&Machine; 2]) -> Self {
        let dir = Dir::new("move-patroni");
        let bin = run(&dir.0, "hash patroni; ls -d /usr/lib/postgresql/*/bin")
            .expect("this test needs Patroni: run .ci/clients");
        let bin = PathBuf::from(bin.split_whitespace().last().unwrap());
        let servers = agents.map(|agent| {
            let server = Machine::new(&dir.0, &agent.name, agent.address);
            let config = json!({
                "scope": "pg", "name": server.name,
                "restapi": {"listen": server.at(8008), "connect_address": server.at(8008)},
                "consul": {"host": agent.at(8500), "token": APP, "register_service": true},
                "bootstrap": {
                    "dcs": {"ttl": 30, "loop_wait": 2, "retry_timeout": 10},
                    "initdb": ["no-sync", {"encoding": "UTF8"}, {"locale": "C"}],
                    "pg_hba": ["host all all 127.0.0.0/8 trust", "host replication all 127.0.0.0/8 trust"],
                },
                "postgresql": {
                    "listen": server.at(PORT), "connect_address": server.at(PORT), "bin_dir": bin,
                    "data_dir": server.home.join("data"), "pgpass": server.home.join("pgpass"),
                    "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator", "password": "none"}},
                    "parameters": {"unix_socket_directories": server.home, "shared_buffers": "16MB", "fsync": "off"},
                    "basebackup": {"checkpoint": "fast"},
                },
            });
            server.write("patroni.yml", &config);
            server
        });
        // PostgreSQL refuses to run as root.
        let user = if rustix::process::geteuid().is_root() {
            run(&dir.0, "chown -R postgres: .").unwrap();
            "setpriv --reuid postgres --regid postgres --clear-groups --reset-env"
        } else {
            ""
        };

        let patroni = Self {
            servers,
            bin,
            written: Mutex::default(),
            _dir: dir,
        };
        for (at, statement) in [
            (0, "create table if not exists rows (n int)"),
            (1, "table rows"),
        ] {
            patroni.servers[at].start(&format!("{user} patroni patroni.yml"));
            wait("PostgreSQL", TEST_TIMEOUT, || patroni.sql(at, statement));
        }
        patroni
    }

    fn sql(&self, at: usize, statement: &str) -> Result<String, String> {
        let url = format!(
            "postgresql://postgres@{}/postgres?connect_timeout=10",
            self.servers[at].at(PORT)
        );
        let output = Command::new(self.bin.join("psql"))
            .args(["-XAtqc", statement, &url])
            .output()
            .unwrap();
        if output.status.success() {
            Ok(printed(&output))
        } else {
            Err(printed(&output))
        }
    }

    /// Writes rows, and checks that the servers are never both writable.
    pub(crate) fn work(&self, load: &Load<'_>) {
        let mut number = 0;
        load.repeat(|| {
            let accepted = [0, 1, 0].map(|at| {
                number += 1;
                self.sql(at, &format!("insert into rows values ({number})"))
                    .is_ok()
                    && self.written.lock().unwrap().insert(number.to_string())
            });
            if accepted == [true; 3] {
                load.violate("both servers of PostgreSQL are writable");
            }
        });
    }

    /// Makes the standby the primary.
    pub(crate) fn switch_over(&self) {
        let [primary, standby] = &self.servers;
        let body = json!({"leader": primary.name, "candidate": standby.name}).to_string();
        wait("the switchover", TEST_TIMEOUT, || {
            let answer = http::request_at(
                primary.at(8008),
                |it| it,
                "POST",
                "/switchover",
                &[],
                body.as_bytes(),
            );
            self.sql(1, "insert into rows values (0)")
                .map_err(|_| answer.text())
        });
    }

    /// Checks that the switchover was the only promotion, and that no row is lost. Returns the number of rows.
    pub(crate) fn verify(&self) -> usize {
        let file = self
            .sql(1, "select pg_walfile_name(pg_current_wal_lsn())")
            .unwrap();
        assert!(file.starts_with("00000002"), "another timeline: {file}");
        let rows = self.sql(1, "table rows").unwrap();
        let rows = BTreeSet::from_iter(rows.lines().map(str::to_owned));
        let written = self.written.lock().unwrap();
        assert!(!written.is_empty());
        assert_eq!(written.difference(&rows).next(), None);
        written.len()
    }
}

impl Drop for Patroni {
    /// PostgreSQL outlives a Patroni that is killed.
    fn drop(&mut self) {
        for server in &mut self.servers {
            server.kill();
            if fs::exists(server.home.join("data/postmaster.pid")).unwrap_or(false) {
                let _ = run(&server.home, "kill -QUIT $(head -1 data/postmaster.pid)");
            }
        }
    }
}
